//! Tests of streams against a simple model, with clones taken at random points and with corrupt
//! pieces.

use super::*;
use crate::varint::put_varint;
use proptest::collection::vec;
use proptest::prelude::*;
use quorate_base::error::Damaged;
use std::collections::BTreeMap;

type Row = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Clone, Debug, Default, PartialEq)]
struct GroupModel {
    last: EntryId,
    read: Option<u64>,
    consumers: BTreeMap<Vec<u8>, u64>,
    pending: BTreeMap<EntryId, (Vec<u8>, u64, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StreamModel {
    entries: BTreeMap<EntryId, Row>,
    last: EntryId,
    removed: EntryId,
    added: u64,
    groups: BTreeMap<Vec<u8>, GroupModel>,
}

fn id(ms: u64, seq: u64) -> EntryId {
    EntryId { ms, seq }
}

fn row(fields: EntryFields<'_>) -> Row {
    fields.map(|(name, value)| (name.to_vec(), value.to_vec())).collect()
}

fn fields(row: &Row) -> impl Iterator<Item = (&[u8], &[u8])> + Clone {
    row.iter().map(|(name, value)| (name.as_slice(), value.as_slice()))
}

/// Converts the stream's full contents to a model.
fn content(stream: &Stream) -> StreamModel {
    let log = stream.log();
    let everything = log.range(EntryId::MIN, EntryId::MAX);
    let groups = stream.groups().map(|group| {
        let state = group.state();
        let consumers = group.consumers().map(|c| (c.name().to_vec(), c.seen().0)).collect();
        let pending = group.pending(EntryId::MIN).map(|PendingEntry { id, delivery }| {
            let name = group.owner_name(delivery.owner).to_vec();
            (id, (name, delivery.time.0, delivery.count))
        });
        let pending = pending.collect();
        (
            group.name().to_vec(),
            GroupModel { last: state.last, read: state.read, consumers, pending },
        )
    });
    StreamModel {
        entries: everything.map(|entry| (entry.id, row(entry.fields))).collect(),
        last: log.last_id(),
        removed: log.max_removed_id(),
        added: log.added(),
        groups: groups.collect(),
    }
}

fn check(stream: &Stream) {
    stream.log.check();
    if let Some(groups) = stream.groups.as_deref() {
        groups.check();
    }
}

fn described(stream: &Stream) -> Vec<Vec<u8>> {
    let (mut shown, mut next) = (Vec::new(), Some(0));
    while let Some(at) = next {
        next = stream.describe_part(at, &mut |line| shown.push(line.to_vec()));
    }
    shown.sort();
    shown
}

fn pieces(stream: &Stream, budget: usize) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    let mut at = Some(0);
    while let Some(position) = at {
        let mut piece = Vec::new();
        at = stream.piece(position, budget, &mut piece);
        assert!(!piece.is_empty());
        pieces.push(piece);
    }
    pieces
}

fn assemble(pieces: &[Vec<u8>]) -> Result<Stream, Damaged> {
    let mut stream = Stream::new();
    pieces.iter().try_for_each(|piece| stream.take(piece)).map(|()| stream)
}

#[derive(Clone, Debug)]
enum StreamOp {
    /// Appends entries: the count, the interval in milliseconds and the field layout.
    Append(u8, u64, u8),
    Remove(prop::sample::Index),
    Trim(Trim, bool, u64),
    /// Trims with `MINID` at the id of an existing entry.
    TrimToEntry(prop::sample::Index, bool),
    Create(u8, bool),
    Destroy(u8),
    Release(u8, prop::sample::Index),
    /// Records a message of a producer.
    Record(u8, u8),
    Consumer(u8, u8),
    RemoveConsumer(u8, u8),
    /// Delivers the next entries.
    Deliver(u8, u8, u8),
    /// Assigns an id, which may not be pending yet, to a consumer.
    Claim(u8, u8, prop::sample::Index),
    Acknowledge(u8, prop::sample::Index, u8),
    Clone,
}

fn acts() -> impl Strategy<Value = StreamOp> {
    let index = any::<prop::sample::Index>;
    prop_oneof![
        8 => (1..120u8, prop_oneof![0..3u64, 0..100_000u64], 0..4u8)
            .prop_map(|(n, apart, kind)| StreamOp::Append(n, apart, kind)),
        6 => index().prop_map(StreamOp::Remove),
        1 => (0..300u64, any::<bool>(), 0..300u64)
            .prop_map(|(most, exact, limit)| StreamOp::Trim(Trim::MaxLen(most), exact, limit)),
        2 => (index(), any::<bool>()).prop_map(|(at, exact)| StreamOp::TrimToEntry(at, exact)),
        3 => (0..4u8, any::<bool>()).prop_map(|(name, end)| StreamOp::Create(name, end)),
        1 => (0..4u8).prop_map(StreamOp::Destroy),
        2 => (0..4u8, 0..40u8).prop_map(|(group, name)| StreamOp::Consumer(group, name)),
        2 => (0..4u8, 0..40u8).prop_map(|(group, name)| StreamOp::RemoveConsumer(group, name)),
        8 => (0..4u8, 0..40u8, 1..60u8).prop_map(|(g, name, n)| StreamOp::Deliver(g, name, n)),
        4 => (0..4u8, 0..40u8, index()).prop_map(|(g, name, at)| StreamOp::Claim(g, name, at)),
        4 => (0..4u8, index()).prop_map(|(g, at)| StreamOp::Release(g, at)),
        4 => (0..4u8, 0..40u8).prop_map(|(producer, name)| StreamOp::Record(producer, name)),
        6 => (0..4u8, index(), 1..40u8).prop_map(|(g, at, n)| StreamOp::Acknowledge(g, at, n)),
        3 => Just(StreamOp::Clone),
    ]
}

fn fields_of(kind: u8, number: u64) -> Row {
    let field = |name: &str, value: String| (name.into(), value.into_bytes());
    match kind {
        0 => vec![field("a", number.to_string())],
        1 => vec![field("sensor", number.to_string()), field("", String::new())],
        2 => vec![field("a", "x".repeat((number % 300) as usize))],
        _ => (0..number % 5 + 1).map(|i| field(&i.to_string(), i.to_string())).collect(),
    }
}

/// Applies one operation to both the stream and its model.
fn act(stream: &mut Stream, plain: &mut StreamModel, now: u64, act: &StreamOp) {
    let time = Millis(now);
    match act {
        StreamOp::Append(number, apart, kind) => {
            for _ in 0..*number {
                let next = match apart {
                    0 => plain.last.next().unwrap(),
                    apart => id(plain.last.ms + apart, plain.added % 3),
                };
                let row = fields_of(*kind, plain.added);
                assert!(stream.log_mut().append(next, fields(&row)));
                assert!(!stream.log_mut().append(next, fields(&row)), "not greater");
                plain.entries.insert(next, row);
                plain.last = next;
                plain.added += 1;
            }
        }
        StreamOp::Remove(index) => {
            let Some(id) = pick(plain.entries.keys(), index) else { return };
            assert!(stream.log_mut().remove(id));
            assert!(!stream.log_mut().remove(id));
            plain.entries.remove(&id);
            plain.removed = plain.removed.max(id);
        }
        StreamOp::Trim(keep, exact, limit) => trim(stream, plain, *keep, *exact, *limit),
        StreamOp::TrimToEntry(index, exact) => {
            let Some(id) = pick(plain.entries.keys(), index) else { return };
            trim(stream, plain, Trim::MinId(id), *exact, 0);
        }
        StreamOp::Create(name, end) => {
            let name = vec![*name; usize::from(*name)];
            let (last, read) =
                if *end { (plain.last, Some(plain.added)) } else { (EntryId::MIN, None) };
            let created = stream.create_group(&name, last, read);
            assert_eq!(created, !plain.groups.contains_key(&name));
            let group = GroupModel { last, read, ..GroupModel::default() };
            plain.groups.entry(name).or_insert(group);
        }
        StreamOp::Destroy(name) => {
            let name = vec![*name; usize::from(*name)];
            assert_eq!(stream.destroy_group(&name), plain.groups.remove(&name).is_some());
        }
        StreamOp::Consumer(group, name) => with(stream, plain, *group, |group, model| {
            let name = [*name];
            let known = model.consumers.contains_key(&name[..]);
            let (number, new) = group.add_consumer(&name, time);
            assert_eq!(new, !known);
            group.touch_consumer(number, time);
            model.consumers.insert(name.to_vec(), now);
        }),
        StreamOp::RemoveConsumer(group, name) => with(stream, plain, *group, |group, model| {
            let name = [*name];
            let known = model.consumers.remove(&name[..]).is_some();
            let before = model.pending.len();
            model.pending.retain(|_, (owner, ..)| *owner != name);
            let removed = known.then_some(before - model.pending.len());
            assert_eq!(group.remove_consumer(&name), removed);
        }),
        StreamOp::Deliver(group, name, number) => with(stream, plain, *group, |group, model| {
            let name = [*name];
            let (consumer, new) = group.add_consumer(&name, time);
            if new {
                model.consumers.insert(name.to_vec(), now);
            }
            let log = group.log;
            let from = group.as_ref().state().last.next().unwrap();
            for entry in log.range(from, EntryId::MAX).take(usize::from(*number)) {
                group.advance(entry.id);
                group.deliver(
                    entry.id,
                    Delivery { owner: Owner::Consumer(consumer), time, count: 1 },
                );
                model.last = entry.id;
                model.pending.insert(entry.id, (name.to_vec(), now, 1));
            }
            model.read = group.as_ref().state().read;
        }),
        StreamOp::Claim(group, name, index) => with(stream, plain, *group, |group, model| {
            let name = [*name];
            let known = model.pending.keys().chain([&EntryId::MAX]);
            let Some(id) = pick(known, index) else { return };
            let Some(consumer) = group.consumer(&name) else { return };
            let count = group.delivery(id).map_or(1, |delivery| delivery.count + 1);
            group.deliver(id, Delivery { owner: Owner::Consumer(consumer), time, count });
            let known = model.pending.insert(id, (name.to_vec(), now, count));
            assert_eq!(known.map_or(1, |(.., count)| count + 1), count);
        }),
        StreamOp::Release(group, index) => with(stream, plain, *group, |group, model| {
            let Some(id) = pick(model.pending.keys(), index) else { return };
            group.release(id, 7);
            assert_eq!(group.as_ref().released().last(), Some(id));
            model.pending.insert(id, (Vec::new(), 0, 7));
        }),
        StreamOp::Record(producer, message) => {
            let (producer, message, id) = (&[*producer], &[*message], stream.log().last_id());
            stream.producers_mut().add(MessageRecord { producer, message, id });
        }
        StreamOp::Acknowledge(group, index, number) => {
            with(stream, plain, *group, |group, model| {
                for _ in 0..*number {
                    let Some(id) = pick(model.pending.keys(), index) else { return };
                    assert!(group.acknowledge(id));
                    assert!(!group.acknowledge(id));
                    model.pending.remove(&id);
                }
            })
        }
        StreamOp::Clone => {}
    }
}

fn pick<'a>(ids: impl ExactSizeOrNot<'a>, index: &prop::sample::Index) -> Option<EntryId> {
    let ids: Vec<EntryId> = ids.copied().collect();
    (!ids.is_empty()).then(|| ids[index.index(ids.len())])
}

trait ExactSizeOrNot<'a>: Iterator<Item = &'a EntryId> {}
impl<'a, I: Iterator<Item = &'a EntryId>> ExactSizeOrNot<'a> for I {}

fn with(
    stream: &mut Stream,
    plain: &mut StreamModel,
    name: u8,
    edit: impl FnOnce(&mut GroupMut<'_>, &mut GroupModel),
) {
    let name = vec![name; usize::from(name)];
    let model = plain.groups.get_mut(&name);
    let known = model.is_some();
    let edited = stream.edit_group(&name, |group| edit(group, model.unwrap()));
    assert_eq!(edited.is_some(), known);
}

fn trim(stream: &mut Stream, plain: &mut StreamModel, keep: Trim, exact: bool, limit: u64) {
    let before = stream.len();
    let removed = stream.log_mut().trim(keep, exact, limit) as usize;
    assert_eq!(before - removed, stream.len());
    let surplus = match keep {
        Trim::MaxLen(most) => before.saturating_sub(most as usize),
        Trim::MinId(id) => plain.entries.range(..id).count(),
    };
    if exact && limit == 0 {
        assert_eq!(removed, surplus);
    } else {
        assert!(removed <= surplus);
        assert!(limit == 0 || removed as u64 <= limit || exact);
    }
    for _ in 0..removed {
        plain.entries.pop_first();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn stream_and_clones_match_model(acts in vec(acts(), 1..60)) {
        let (mut stream, mut plain) = (Stream::new(), StreamModel::default());
        let mut clones = Vec::new();
        for (now, next) in acts.iter().enumerate() {
            if let StreamOp::Clone = next {
                clones.push((stream.clone(), plain.clone()));
            }
            act(&mut stream, &mut plain, now as u64, next);
            check(&stream);
            prop_assert_eq!(stream.len(), plain.entries.len());
        }
        clones.push((stream, plain));
        for (stream, plain) in &clones {
            prop_assert_eq!(&content(stream), plain);
        }
        // Each clone can be modified and freed without affecting the others.
        for (stream, plain) in &mut clones {
            act(stream, plain, 99, &StreamOp::Append(3, 1, 0));
            check(stream);
            prop_assert_eq!(&content(stream), plain);
        }
        while let Some((mut stream, _)) = clones.pop() {
            while stream.shrink() {}
            prop_assert_eq!(stream.log.bytes(), 0);
            for (stream, plain) in &clones {
                prop_assert_eq!(&content(stream), plain);
            }
        }
    }

    #[test]
    fn a_known_lag_is_the_number_of_undelivered_entries(acts in vec(acts(), 1..40)) {
        let (mut stream, mut plain) = (Stream::new(), StreamModel::default());
        for next in &acts {
            act(&mut stream, &mut plain, 0, next);
            for group in stream.groups() {
                let undelivered = plain.entries.keys().filter(|id| **id > group.state().last).count();
                let lag = stream.log().lag(group.state().last, group.state().read);
                prop_assert!(lag.is_none_or(|lag| lag == undelivered as i64), "{lag:?}, not {undelivered}");
            }
        }
    }

    #[test]
    fn ranges_match_model(
        acts in vec(acts(), 1..20),
        ends in vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), 0..3u64), 10),
    ) {
        let (mut stream, mut plain) = (Stream::new(), StreamModel::default());
        for next in &acts {
            act(&mut stream, &mut plain, 0, next);
        }
        let mut known: Vec<EntryId> = plain.entries.keys().copied().collect();
        known.extend([EntryId::MIN, plain.last, EntryId::MAX]);
        for (from, to, shift) in ends {
            let from = known[from.index(known.len())];
            let to = known[to.index(known.len())];
            let to = id(to.ms, to.seq.saturating_sub(shift));
            let inside: Vec<EntryId> = plain
                .entries
                .keys()
                .copied()
                .filter(|id| (from..=to).contains(id))
                .collect();
            let found: Vec<EntryId> = stream.log().range(from, to).map(|entry| entry.id).collect();
            prop_assert_eq!(&found, &inside);
            let mut back: Vec<EntryId> =
                stream.log().range_back(from, to).map(|entry| entry.id).collect();
            back.reverse();
            prop_assert_eq!(&back, &inside);
            let there = stream.log().get(to).map(|entry| row(entry.fields));
            prop_assert_eq!(there.as_ref(), plain.entries.get(&to));
        }
        prop_assert_eq!(stream.log().last().map(|e| e.id), plain.entries.keys().last().copied());
        prop_assert_eq!(stream.log().first().map(|e| e.id), plain.entries.keys().next().copied());
    }

    #[test]
    fn pieces_round_trip(acts in vec(acts(), 1..40), budget in 1..20_000usize) {
        let (mut stream, mut plain) = (Stream::new(), StreamModel::default());
        for next in &acts {
            act(&mut stream, &mut plain, 7, next);
        }
        let mut copy = assemble(&pieces(&stream, budget)).unwrap();
        check(&copy);
        prop_assert_eq!(&content(&copy), &plain);
        prop_assert_eq!(described(&copy), described(&stream));
        // Block boundaries are preserved, so later approximate trims remove the same entries.
        for most in [stream.len() * 2 / 3, stream.len() / 3] {
            let keep = Trim::MaxLen(most as u64);
            let removed = stream.log_mut().trim(keep, false, 0);
            prop_assert_eq!(copy.log_mut().trim(keep, false, 0), removed);
        }
    }

    #[test]
    fn corrupt_pieces_are_rejected_or_consistent(
        acts in vec(acts(), 1..12),
        at in any::<prop::sample::Index>(),
        bit in 0..8u32,
        cut in any::<prop::sample::Index>(),
    ) {
        let (mut stream, mut plain) = (Stream::new(), StreamModel::default());
        for next in &acts {
            act(&mut stream, &mut plain, 7, next);
        }
        let whole = pieces(&stream, usize::MAX).concat();
        let mut damaged = whole.clone();
        damaged[at.index(whole.len())] ^= 1 << bit;
        for bytes in [damaged, whole[..cut.index(whole.len())].to_vec()] {
            if let Ok(mut stream) = assemble(&[bytes]) {
                // The decoded stream may differ from the original, but must be consistent.
                check(&stream);
                let mut plain = content(&stream);
                prop_assert_eq!(plain.entries.len(), stream.len());
                if plain.last.ms < u64::MAX / 2 && plain.added < u64::MAX / 2 {
                    act(&mut stream, &mut plain, 9, &StreamOp::Append(2, 1, 1));
                    prop_assert_eq!(content(&stream), plain);
                }
            }
        }
    }
}

#[test]
fn duplicate_or_reordered_pieces_are_rejected() {
    let (mut stream, mut plain) = (Stream::new(), StreamModel::default());
    let first =
        [StreamOp::Append(250, 1, 0), StreamOp::Create(1, false), StreamOp::Deliver(1, 1, 50)];
    for next in &first {
        act(&mut stream, &mut plain, 0, next);
    }
    let pieces = pieces(&stream, 1);
    assert!(pieces.len() > 5);
    for at in 0..pieces.len() {
        let mut twice = pieces.clone();
        twice.insert(at, pieces[at].clone());
        assert!(assemble(&twice).is_err(), "piece {at} twice");
        if at > 0 {
            let mut swapped = pieces.clone();
            swapped.swap(at - 1, at);
            assert!(assemble(&swapped).is_err(), "piece {at} too early");
        }
    }
}

#[test]
fn approximate_trim_removes_whole_blocks() {
    let mut stream = Stream::new();
    let value = [(&b"a"[..], &b"1"[..])];
    for ms in 1..=250 {
        stream.log_mut().append(id(ms, 0), value.into_iter());
    }
    assert_eq!(stream.log().blocks(), 3);
    let log = stream.log_mut();
    assert_eq!(log.trim(Trim::MaxLen(151), false, 0), 0);
    assert_eq!(log.trim(Trim::MaxLen(150), false, 99), 0);
    assert_eq!(log.trim(Trim::MaxLen(150), false, 100), 100);
    assert_eq!(log.trim(Trim::MinId(id(200, 0)), false, 0), 0);
    assert!(log.remove(id(200, 0)));
    assert_eq!(log.trim(Trim::MinId(id(200, 0)), false, 0), 0, "its last id was that");
    assert_eq!(log.trim(Trim::MinId(id(201, 0)), false, 0), 99);
    assert_eq!(log.trim(Trim::MaxLen(7), true, 0), 43);
    assert_eq!(log.first().map(|entry| entry.id), Some(id(244, 0)));
}

#[test]
fn a_stream_of_one_entry_is_small() {
    let mut stream = Stream::new();
    stream
        .log_mut()
        .append(id(1_700_000_000_000, 0), [(&b"job"[..], &b"12345678"[..])].into_iter());
    assert!(size_of::<Stream>() + stream.bytes() <= 200, "{} bytes", stream.bytes());
    stream.create_group(b"workers", EntryId::MIN, None);
    stream.edit_group(b"workers", |group| group.add_consumer(b"worker-1", Millis(1)));
    assert!(stream.bytes() <= 1000, "{} bytes with a group", stream.bytes());
}

/// Returns the encoding of a stream with one entry, one group and one consumer, and these counters.
fn encoded(added: u64, read: u64, consumer: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let state = [0, 1, 0, 0, 0, added, 1];
    let group = [1, 1, 1, u64::from(b'g'), 0, 0, 1, read];
    let consumer = [2, 1, consumer, 1, u64::from(b'g'), 1, u64::from(b'c'), u64::MAX, u64::MAX];
    for number in [&state[..], &group, &consumer, &[4]].concat() {
        put_varint(&mut bytes, number);
    }
    block::EntryBlock::new(id(1, 0), [(&b"f"[..], &b"v"[..])].into_iter(), 0).put(&mut bytes);
    bytes
}

#[test]
fn a_part_with_a_lower_limit_leaves_no_surplus_records() {
    let (mut stream, mut part) = (Stream::new(), Stream::new());
    for message in [b"a", b"b"] {
        stream.producers_mut().add(MessageRecord { producer: b"p", message, id: id(1, 0) });
    }
    part.producers_mut().set_retention(Retention { seconds: 1, records: 1 });
    stream.merge(&part);
    assert!(assemble(&pieces(&stream, 100)).is_ok());
}

#[test]
fn decoded_counters_are_repaired_and_never_wrap() {
    let wrapped = assemble(&[encoded(0, 0, 1)]).unwrap();
    assert_eq!(wrapped.log().added(), 1);

    let mut stream = assemble(&[encoded(u64::MAX, u64::MAX, u64::MAX)]).unwrap();
    assert!(stream.log_mut().append(id(2, 0), [(&b"f"[..], &b"v"[..])].into_iter()));
    assert!(stream.create_group(b"other", EntryId::MIN, None));
    stream.edit_group(b"g", |group| {
        group.add_consumer(b"d", Millis(1));
        group.add_consumer(b"e", Millis(1));
        group.advance(id(1, 0));
        group.advance(id(2, 0));
    });
    check(&stream);
    assert_eq!(stream.log().added(), COUNTER_MAX);
    assert_eq!(stream.group(b"g").unwrap().state().read, Some(COUNTER_MAX));
    assert_eq!(described(&assemble(&pieces(&stream, 1)).unwrap()), described(&stream));
}
