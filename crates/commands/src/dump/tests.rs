use super::dumped::{Dumped, unpacked_bytes};
use super::input::{BAD_FOOTER, PayloadReader};
use super::payload::PayloadWriter;
use super::stream::{DumpedConsumer, DumpedGroup, DumpedPending, DumpedStream};
use super::strings::Strings;
use super::write::dump_with;
use super::{BAD_DATA, RESTORED_BYTES_MAX, ValueEnd, ValuePart, code, sealed, write};
use proptest::prelude::*;
use quorate_base::ids::{Millis, TableIndex};
use quorate_store::collection::Thresholds;
use quorate_store::fields::Field;
use quorate_store::packed::Element;
use quorate_store::packed::intset::{IntSet, IntSetMut};
use quorate_store::stream::EntryId;
use quorate_store::tables::{Access, KeyHasher, KeyRef, Tables};
use quorate_store::value::Large;
use quorate_store::value::{Encoding, Value, ValueBuf};

/// Decodes a payload that has no footer.
fn read(body: &[u8]) -> Option<Dumped> {
    let mut payload = PayloadReader::new(body);
    payload.byte().and_then(|code| Dumped::read(code, &mut payload, KeyHasher::unseeded()))
}

fn strings<T: AsRef<[u8]>>(all: impl IntoIterator<Item = T>) -> Strings {
    let mut strings = Strings::default();
    all.into_iter().for_each(|string| strings.push(string.as_ref()).unwrap());
    strings
}

fn elements<T: AsRef<[u8]>>(all: &[T]) -> impl ExactSizeIterator<Item = Element<'_>> + Clone {
    all.iter().map(|string| Element::new(string.as_ref()))
}

fn dump_set<T: AsRef<[u8]>>(all: &[T]) -> Vec<u8> {
    dump_with(|out| write::write_set(out, all.len(), all.iter().map(AsRef::as_ref)))
}

fn dump_hash<T: AsRef<[u8]>>(all: &[T]) -> Vec<u8> {
    dump_with(|out| write::write_hash(out, all.len() / 2, all.iter().map(AsRef::as_ref)))
}

fn dump_integers(integers: impl IntoIterator<Item = i64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut set = IntSetMut::new(&mut bytes);
    integers.into_iter().for_each(|integer| assert!(set.insert(integer)));
    dump_with(|out| write::write_integers(out, IntSet::new(&bytes)))
}

/// Serialises a hash from triples of field, value and expiry time (0 for no expiry).
fn dump_expiring<T: AsRef<[u8]>>(fields: &[(T, T, u64)]) -> Vec<u8> {
    let fields = || {
        fields.iter().map(|(name, value, moment)| Field {
            name: name.as_ref(),
            value: value.as_ref(),
            expires: Some(Millis(*moment)).filter(|moment| moment.0 > 0),
        })
    };
    dump_with(|out| write::write_expiring_hash(out, fields().len(), fields))
}

const LONG: &str = "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx";
const NUMBERS: [&str; 10] =
    ["", "a", "5", "-1", "100", "-5000", "70000", "-9000000", "3000000000000", LONG];

/// `DUMP` replies from real Redis servers without their footers, labelled with the server version
/// and the value's format.
#[rustfmt::skip]
const SAMPLES: &[(&str, &[u8])] = &[
    ("6.2 list", b"\x0e\x01\xc3<@z\x04z\x00\x00\x000 \x03\x00\x0a \x03\x1f\x02\x01a\x03\xf6\x02\xfe\xff\x03\xfed\x03\xc0x\xec\x04\xf0p\x11\x01\x05\xd0\xc0\xabv\xff\x06\xe0\x000\xef}\x01\xba\x02 '\x02@Fx\xe0;\x00\x01x\xff"),
    ("7.0 list", b"\x12\x01\x02\xc36@u\x1fu\x00\x00\x00\x0a\x00\x80\x01\x81a\x02\x05\x01\xdf\xff\x02d\x01\xf1x\xec\x03\xf2p\x11\x01\x04\xf3\xc0\xabv\xff\x0d\x05\xf4\x000\xef}\xba\x02\x00\x00\x09\xe0Fx\xe0<\x00\x01H\xff"),
    ("7.0 set", b"\x02\x04\xc0\x05\xc0\xff\x01a\x00"),
    ("8.2 set", b"\x14\x11\x11\x00\x00\x00\x04\x00\x80\x01\x81a\x02\x05\x01\xdf\xff\x02\xff"),
    ("7.0 intset", b"\x0b\x14\x04\x00\x00\x00\x03\x00\x00\x00\xfe\xff\xff\xff\x03\x00\x00\x00p\x11\x01\x00"),
    ("6.2 hash", b"\x0d\x15\x15\x00\x00\x00\x12\x00\x00\x00\x04\x00\x00\x01f\x03\x01v\x03\xf8\x02\x00\xff"),
    ("7.0 hash", b"\x10\x11\x11\x00\x00\x00\x04\x00\x81f\x02\x81v\x02\x07\x01\x80\x01\xff"),
    ("7.0 long hash", b"\x04\x01\x01f\xc3\x09@F\x01xx\xe09\x00\x01xx"),
    ("8.2 expiring hash", b"\x19\x00@\x94R\xa3\x03\x00\x00\x1f\x1f\x00\x00\x00\x06\x00\x81f\x02\x81v\x02\xf4\x00@\x94R\xa3\x03\x00\x00\x09\x81g\x02\x81w\x02\x00\x01\xff"),
    ("8.2 long expiring hash", b"\x18\x00@\x94R\xa3\x03\x00\x00\x02\x00\x01g\x01w\x01\x01f\xc3\x09@F\x01xx\xe09\x00\x01xx"),
    ("6.2 sorted set", b"\x0c!!\x00\x00\x00\x1e\x00\x00\x00\x06\x00\x00\x01a\x03\x04-inf\x06\x01b\x03\x031.5\x05\x01c\x03\xf4\xff"),
    ("7.0 sorted set", b"\x11\x1d\x1d\x00\x00\x00\x06\x00\x81a\x02\x84-inf\x05\x81b\x02\x831.5\x04\x81c\x02\x03\x01\xff"),
    ("7.0 long sorted set", b"\x05\x02\xc3\x09@F\x01xx\xe09\x00\x01xx\x00\x00\x00\x00\x00\x00\xf8?\x01a\x00\x00\x00\x00\x00\x00\xf0\xff"),
    ("6.2 stream", b"\x0f\x01\x10\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\xc3@E@R\x12R\x00\x00\x00 \x00\x03\x01\x01\x01\x02\x01\x81f\x02\x81g\x02\x00 \x09\x00\x00 \x01\x06\x81v\x02\x81w\x02\x05`\x0d\x05\x01\x01\x82v2\x03`\x0e@(\x06\xdf\xff\x02\x01\x01\x81h \x04\x00\x06 (\x00\x03\xe0\x03\x0f\x01\x01\xff\x03\x08\x00\x01\x03grp\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x00h\xe5\xcf\x8b\x01\x00\x00\x03\x02\x03bob\x92\xaf\xb3\x89\xa2\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x04idle\x92\xaf\xb3\x89\xa2\x01\x00\x00\x00"),
    ("7.0 stream", b"\x13\x01\x10\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\xc3@E@R\x12R\x00\x00\x00 \x00\x03\x01\x01\x01\x02\x01\x81f\x02\x81g\x02\x00 \x09\x00\x00 \x01\x06\x81v\x02\x81w\x02\x05`\x0d\x05\x01\x01\x82v2\x03`\x0e@(\x06\xdf\xff\x02\x01\x01\x81h \x04\x00\x06 (\x00\x03\xe0\x03\x0f\x01\x01\xff\x03\x08\x00\x05\x01\x07\x00\x04\x01\x03grp\x00\x00\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x00h\xe5\xcf\x8b\x01\x00\x00\x03\x02\x03bob\x92\xaf\xb3\x89\xa2\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x04idle\x92\xaf\xb3\x89\xa2\x01\x00\x00\x00"),
    ("8.2 stream", b"\x15\x01\x10\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\xc3@E@R\x12R\x00\x00\x00 \x00\x03\x01\x01\x01\x02\x01\x81f\x02\x81g\x02\x00 \x09\x00\x00 \x01\x06\x81v\x02\x81w\x02\x05`\x0d\x05\x01\x01\x82v2\x03`\x0e@(\x06\xdf\xff\x02\x01\x01\x81h \x04\x00\x06 (\x00\x03\xe0\x03\x0f\x01\x01\xff\x03\x08\x00\x05\x01\x07\x00\x04\x01\x03grp\x00\x00\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x00h\xe5\xcf\x8b\x01\x00\x00\x03\x02\x03bob\x92\xaf\xb3\x89\xa2\x01\x00\x00\x92\xaf\xb3\x89\xa2\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x00\x00\x00\x01\x04idle\x92\xaf\xb3\x89\xa2\x01\x00\x00\xff\xff\xff\xff\xff\xff\xff\xff\x00"),
    // Hand-written samples of formats that only older versions produced. Redis 7.0 restores them to
    // the same values.
    ("old list", b"\x01\x02\x01a\xc0\x05"),
    ("ziplist", b"\x0a\x10\x10\x00\x00\x00\x0d\x00\x00\x00\x02\x00\x00\x01a\x03\xf6\xff"),
    ("zipmap", b"\x09\x0d\x02\x01f\x01\x02v..\x017\x00\x00\xff"),
    ("old sorted set", b"\x03\x03\x01a\xff\x01b\x031.5\x01c\x013"),
];

fn sample(name: &str) -> &'static [u8] {
    SAMPLES.iter().find(|sample| sample.0 == name).unwrap().1
}

const FIRST_EXPIRES: u64 = 4_000_000_000_000;

/// Round-trips small and large values through the Redis format, the native format, and native
/// pieces.
#[test]
fn values_round_trip_in_redis_and_native_formats() {
    let mut tables = Tables::new(KeyHasher::new(7));
    tables.begin(Millis(1), Access::Write);
    let many: Vec<String> = (0..3000).map(|number| format!("member {number}")).collect();
    let counted = (0..600).map(|number| number.to_string()).collect::<Vec<_>>();
    let of = |all: &[String]| strings(all);
    let mut values = Vec::new();
    for all in [&many[..3], &many, &counted[..9], &counted] {
        let scores: Vec<f64> = (0..all.len()).map(|at| at as f64 / 3.0).collect();
        values.extend([
            Dumped::String(all.concat().into_bytes()),
            Dumped::List(of(all)),
            Dumped::Set(of(all)),
            Dumped::SortedSet(of(all), scores),
        ]);
        if all.len() % 2 == 0 {
            values.push(Dumped::Hash(of(all)));
            let moments = (0..all.len() as u64 / 2).map(|at| if at % 2 == 0 { 0 } else { at + 9 });
            values.push(Dumped::ExpiringHash(of(all), moments.collect()));
        }
    }
    values.push(Dumped::Stream(Box::new(sampled_stream())));
    let mut long = sampled_stream();
    for (at, value) in many.iter().enumerate().take(2000) {
        long.fields.push(b"field").unwrap();
        long.fields.push(value.as_bytes()).unwrap();
        long.entries.push((id(9, at as u64), long.fields.len() as u32));
    }
    (long.last, long.added) = (id(9, 5000), 9000);
    values.push(Dumped::Stream(Box::new(long)));
    for value in values {
        let built = super::build::build(value, &tables).unwrap();
        let written = write::dump_value(built.borrow(), (tables.thresholds, Millis(1)));
        for payload in [written, super::native::payload(built.borrow())] {
            let restored =
                super::deserialise(&payload, super::Formats::RedisAndNative, &tables).unwrap();
            assert_eq!(restored.unpacked(tables.hasher()), built);
        }
        let ValueBuf::Large(large) = built else { continue };
        let key = KeyRef { table: TableIndex::default(), hash: 1, name: b"key" };
        let pieces: Vec<Vec<u8>> = super::native::pieces(&large, 500).collect();
        assert!(pieces.len() > 3 || large.len() < 9);
        let mut take = |payload: &[u8]| {
            let head = payload[2..10].first_chunk().copied().unwrap();
            let piece = &payload[10..payload.len() - 10];
            tables.take_piece(key, large.encoding(), u64::from_le_bytes(head), piece)
        };
        for (index, payload) in pieces.iter().enumerate() {
            assert_eq!(take(payload), Ok(()));
            assert_eq!(take(&pieces[index / 2]), Ok(()), "a repeated piece changes nothing");
        }
        let made =
            tables.get(key.table, key.hash, key.name).map(|item| ValueBuf::from(item.value()));
        assert_eq!(made, Some(ValueBuf::Large(large)));
        tables.remove(key.table, key.hash, key.name);
    }
}

fn id(ms: u64, seq: u64) -> EntryId {
    EntryId { ms, seq }
}

/// Returns the stream that the stream samples encode.
fn sampled_stream() -> DumpedStream {
    let delivered = DumpedPending {
        id: id(5, 1),
        consumer: 0,
        rank: 0,
        delivered: 1_700_000_000_000,
        deliveries: 3,
    };
    let seen = 1_797_606_584_210;
    let consumer = |name: &str| DumpedConsumer { name: name.into(), seen, active: Some(seen) };
    DumpedStream {
        entries: vec![(id(5, 1), 4), (id(5, 2), 8), (id(8, 0), 10)],
        fields: strings(["f", "v", "g", "w", "f", "v2", "g", "w", "h", "1"]),
        last: id(8, 0),
        max_deleted: id(7, 0),
        added: 4,
        summary: Default::default(),
        records: Vec::new(),
        groups: vec![DumpedGroup {
            name: b"grp".to_vec(),
            last: id(0, 0),
            read: None,
            pending: vec![delivered],
            consumers: vec![consumer("bob"), consumer("idle")],
        }],
    }
}

#[test]
fn decodes_dumps_from_real_redis() {
    let pairs = || strings(["f", "v", "7", ""]);
    let scored = || Dumped::SortedSet(strings(["a", "b", "c"]), vec![f64::NEG_INFINITY, 1.5, 3.0]);
    let expiring =
        |all: [&str; 4], moments: [u64; 2]| Dumped::ExpiringHash(strings(all), moments.to_vec());
    let expected = [
        ("6.2 list", Dumped::List(strings(NUMBERS))),
        ("7.0 list", Dumped::List(strings(NUMBERS))),
        ("7.0 set", Dumped::Set(strings(["5", "-1", "a", ""]))),
        ("8.2 set", Dumped::Set(strings(["", "a", "5", "-1"]))),
        ("7.0 intset", Dumped::Set(strings(["-2", "3", "70000"]))),
        ("6.2 hash", Dumped::Hash(pairs())),
        ("7.0 hash", Dumped::Hash(pairs())),
        ("7.0 long hash", Dumped::Hash(strings(["f", LONG]))),
        ("8.2 expiring hash", expiring(["f", "v", "g", "w"], [FIRST_EXPIRES, 0])),
        ("8.2 long expiring hash", expiring(["g", "w", "f", LONG], [0, FIRST_EXPIRES])),
        ("6.2 sorted set", scored()),
        ("7.0 sorted set", scored()),
        (
            "7.0 long sorted set",
            Dumped::SortedSet(strings([LONG, "a"]), vec![1.5, f64::NEG_INFINITY]),
        ),
        ("old list", Dumped::List(strings(["a", "5"]))),
        ("ziplist", Dumped::List(strings(["a", "5"]))),
        ("zipmap", Dumped::Hash(pairs())),
        ("old sorted set", scored()),
    ];
    for (name, value) in expected {
        assert_eq!(read(sample(name)), Some(value), "{name}");
    }
}

#[test]
fn streams_of_all_versions_are_read() {
    let expected = sampled_stream();
    assert_eq!(read(sample("7.0 stream")), Some(Dumped::Stream(Box::new(expected.clone()))));
    let mut new = expected.clone();
    new.groups[0].consumers[1].active = None;
    assert_eq!(read(sample("8.2 stream")), Some(Dumped::Stream(Box::new(new))));
    // The old format does not record deletions, so the group's entries-read count can be derived.
    let mut old = expected;
    (old.max_deleted, old.added, old.groups[0].read) = (id(0, 0), 3, Some(0));
    assert_eq!(read(sample("6.2 stream")), Some(Dumped::Stream(Box::new(old))));
}

#[test]
fn stream_with_a_wrong_length_counter_is_read() {
    // The counter of 3 entries precedes the last id, 8-0.
    let mut body = sample("7.0 stream").to_vec();
    let at = body.windows(3).rposition(|bytes| bytes == [3, 8, 0]).unwrap();
    for counter in [0, 2, 4] {
        body[at] = counter;
        assert_eq!(read(&body), Some(Dumped::Stream(Box::new(sampled_stream()))));
    }
}

/// Payloads without footers in the formats that follow Redis 7.4 or preceded its release, each with
/// its version.
#[rustfmt::skip]
const LATER_SAMPLES: [(u16, &[u8]); 5] = [
    (80, b"\x16\x02\x01f\x01v\x00@\x94R\xa3\x03\x00\x00\x01g\x01w\xff\xff\xff\xff\xff\xff\xff\xff"),
    (12, b"\x16\x02\x81\x00\x00\x03\xa3R\x94@\x00\x01f\x01v\x00\x01g\x01w"),
    (12, b"\x17\x1f\x1f\x00\x00\x00\x06\x00\x81f\x02\x81v\x02\xf4\x00@\x94R\xa3\x03\x00\x00\x09\x81g\x02\x81w\x02\x00\x01\xff"),
    (13, b"\x1a\x00\x00\x01\x01\x00\x00\x00\x00\x01\x01\x01g\x00\x00\x00\x00\x00@d@d\x01\x02p1\x01\x02i1\x01\x01\x01\x00"),
    (14, b"\x1b\x00\x00\x01\x01\x00\x00\x00\x00\x01\x01\x01g\x00\x00\x00\x00\x00\x00@d@d\x00\x00\x00"),
];

#[test]
fn later_formats_are_restored_except_from_older_log_entries() {
    let hash = Dumped::ExpiringHash(strings(["f", "v", "g", "w"]), vec![FIRST_EXPIRES, 0]);
    let groups = vec![DumpedGroup { name: b"g".to_vec(), read: Some(0), ..Default::default() }];
    let stream = DumpedStream { last: id(1, 1), added: 1, groups, ..Default::default() };
    let tables = Tables::new(KeyHasher::new(7));
    for (version, sample) in LATER_SAMPLES {
        let payload = sealed(sample.to_vec(), version);
        let mut reader = PayloadReader::open(&payload).unwrap();
        let code = reader.byte().unwrap();
        let is_hash = code < code::STREAM_4;
        let mut stream = stream.clone();
        if code == code::STREAM_4 {
            stream.records.push((b"p1".to_vec(), b"i1".to_vec(), id(1, 1)));
            stream.summary.added = 1;
        }
        let expected = if is_hash { hash.clone() } else { Dumped::Stream(Box::new(stream)) };
        assert_eq!(
            Dumped::read(code, &mut reader, KeyHasher::unseeded()),
            Some(expected),
            "{code}"
        );
        let mut reader = PayloadReader::open(&payload).unwrap();
        assert!(reader.byte().and_then(|code| unpacked_bytes(code, &mut reader)).is_some());
        assert_eq!(reader.rest().is_empty(), is_hash, "{code}");
        assert!(super::deserialise(&payload, super::Formats::Redis, &tables).is_ok(), "{code}");
    }
    for version in [15, 79, 81] {
        assert!(PayloadReader::open(&sealed(vec![0, 0], version)).is_err(), "{version}");
    }
}

#[test]
fn both_forms_of_a_trailing_length_at_a_threshold_are_read() {
    let member = vec![b'x'; 0x3fff - 5];
    for trailer in [&b"\x00\xff\xff"[..], b"\x7f\xff"] {
        let entry = [b"\xf0", &(member.len() as u32).to_le_bytes()[..], &member, trailer].concat();
        let bytes = entry.len() as u32 + 7;
        let head = [&b"\x14\x80"[..], &bytes.to_be_bytes(), &bytes.to_le_bytes(), b"\x01\x00"];
        let set = read(&[&head.concat()[..], &entry, b"\xff"].concat());
        assert_eq!(set, Some(Dumped::Set(strings([&member]))));
    }
}

/// Returns a payload without its footer.
fn body(payload: &[u8]) -> &[u8] {
    &payload[..payload.len() - 10]
}

#[test]
fn dumps_match_redis_byte_for_byte() {
    let pairs = ["f", "v", "7", ""];
    assert_eq!(
        body(&dump_with(|out| write::write_list(out, elements(&NUMBERS), -2))),
        sample("7.0 list")
    );
    assert_eq!(body(&dump_integers([-2, 3, 70_000])), sample("7.0 intset"));
    assert_eq!(body(&dump_set(&["5", "-1", "a", ""])), sample("7.0 set"));
    assert_eq!(
        body(&dump_with(|out| write::write_small_hash(out, elements(&pairs)))),
        sample("7.0 hash")
    );
    assert_eq!(body(&dump_hash(&["f", LONG])), sample("7.0 long hash"));
    let small = [("a", f64::NEG_INFINITY), ("b", 1.5), ("c", 3.0)];
    let small = small.map(|(member, score)| (Element::new(member.as_bytes()), score));
    let written = dump_with(|out| write::write_small_sorted_set(out, small.into_iter()));
    assert_eq!(body(&written), sample("7.0 sorted set"));
    let long = [(LONG.as_bytes(), 1.5), (b"a", f64::NEG_INFINITY)];
    assert_eq!(
        body(&dump_with(|out| write::write_sorted_set(out, 2, long.into_iter()))),
        sample("7.0 long sorted set")
    );
    let written = dump_expiring(&[("g", "w", 0), ("f", LONG, FIRST_EXPIRES)]);
    assert_eq!(body(&written), sample("8.2 long expiring hash"));
    assert!(PayloadReader::open(&written).is_ok());
}

/// Serialises a stream with the given limits on bytes and entries per block.
fn write_stream(stream: &DumpedStream, (bytes, entries): (usize, usize)) -> Vec<u8> {
    let limits = Thresholds {
        stream_block_bytes: bytes,
        stream_block_entries: entries,
        ..Thresholds::default()
    };
    let stream = Large::Stream(stream.build().unwrap());
    write::dump_value(Value::Large(&stream), (limits, Millis(0)))
}

#[test]
fn scores_are_written_as_redis_writes_them() {
    let texts = [
        (0.1, "0.1"),
        (1e17 + 0.5, "100000000000000000"),
        (1e300, "1e+300"),
        (5e-324, "5e-324"),
        (-1.5e-5, "-0.000015"),
        (0.0001, "0.0001"),
        (123456.789, "123456.789"),
        (f64::INFINITY, "inf"),
    ];
    for (score, text) in texts {
        assert_eq!(&crate::double::format(score)[..], text.as_bytes());
        let payload = dump_with(|out| {
            write::write_small_sorted_set(out, [(Element::new(b"m"), score)].into_iter())
        });
        let Some(Dumped::SortedSet(_, scores)) = read(body(&payload)) else { panic!("{score}") };
        assert_eq!(scores, [score]);
    }
}

/// Returns a payload whose compressed string claims a decompressed size of `length` bytes.
fn compressed(code: u8, length: u32) -> Vec<u8> {
    let mut payload = PayloadWriter::new(code, 0);
    if code != code::STRING {
        payload.length(1);
    }
    payload.raw(&[0xc3, 3, 0x80]);
    payload.raw(&length.to_be_bytes());
    payload.raw(&[1, b'a', b'b']);
    payload.finish()
}

#[test]
fn decompressed_size_is_estimated_and_limited() {
    use quorate_batch::{Batch, OpCode, OpHead};
    let reach = |payload: &[u8]| {
        let mut batch = Batch::new();
        let head = OpHead {
            code: OpCode(69),
            partition: quorate_base::ids::PartitionId(0),
            table: quorate_base::ids::TableIndex::default(),
            resp3: false,
            hash: 0,
        };
        batch.push(head, [b"key".as_slice(), b"0", payload]);
        super::expanded_len(batch.op(0).args)
    };
    let most = RESTORED_BYTES_MAX as u32;
    for code in [code::STRING, code::LIST, code::SET, code::LIST_QUICKLIST] {
        assert_eq!(reach(&compressed(code, most)), RESTORED_BYTES_MAX);
        assert_eq!(reach(&compressed(code, most + 1)), 0, "the payload is rejected");
        assert_eq!(read(body(&compressed(code, most + 1))), None);
        assert_eq!(
            read(body(&compressed(code, 3))),
            None,
            "the contents do not match the declared size"
        );
    }
    assert_eq!(
        reach(&dump_with(|out| write::write_string(out, b"short"))),
        0,
        "the value is no longer than its payload"
    );
    assert_eq!([reach(b""), reach(b"\0\xc3")], [0, 0]);
    // The size estimate must traverse every format in the same way as the decoder.
    for (name, sample) in SAMPLES {
        let mut payload = PayloadReader::new(sample);
        let code = payload.byte().unwrap();
        assert!(unpacked_bytes(code, &mut payload).is_some(), "{name}");
        let is_stream = [code::STREAM, code::STREAM_2, code::STREAM_3].contains(&code);
        assert_eq!(payload.rest().is_empty(), !is_stream, "{name}");
    }
}

#[test]
fn size_limit_applies_to_all_strings_together() {
    // Each string is within the limit, but four of them together exceed it.
    let run = dump_with(|out| write::write_string(out, &vec![b'x'; RESTORED_BYTES_MAX / 4]));
    assert!(run.len() < RESTORED_BYTES_MAX / 200);
    let list = |len: u8| [&[code::LIST, len], &body(&run)[1..].repeat(len.into())[..]].concat();
    assert!(matches!(read(&list(3)), Some(Dumped::List(list)) if list.len() == 3));
    assert_eq!(read(&list(4)), None);
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let tables = Tables::new(KeyHasher::new(7));
    let deserialise =
        |payload: &[u8]| super::deserialise(payload, super::Formats::RedisAndNative, &tables);
    let payload = dump_with(|out| write::write_string(out, b"some value that is long enough"));
    for at in 0..payload.len() * 8 {
        let mut damaged = payload.clone();
        damaged[at / 8] ^= 1 << (at % 8);
        assert!(deserialise(&damaged).is_err(), "bit {at}");
    }
    for length in 0..payload.len() {
        assert!(deserialise(&payload[..length]).is_err(), "{length} bytes");
    }
    assert_eq!(deserialise(b""), Err(BAD_FOOTER));
    assert_eq!(deserialise(&PayloadWriter::new(99, 0).finish()), Err(BAD_DATA));
}

#[test]
fn duplicates_are_rejected() {
    let tables = Tables::new(KeyHasher::new(7));
    let twice = ["a", "b", "a"];
    let scored = twice.map(|member| (member.as_bytes(), 1.0));
    let many = (0..1000).map(|number| (number % 999).to_string()).collect::<Vec<_>>();
    let payloads = [
        dump_set(&twice),
        dump_set(&many),
        dump_hash(&["a", "1", "a", "2"]),
        dump_with(|out| write::write_small_hash(out, elements(&["a", "1", "a", "2"]))),
        dump_expiring(&[("a", "1", 5), ("a", "2", 0)]),
        dump_with(|out| write::write_sorted_set(out, 3, scored.into_iter())),
        dump_with(|out| {
            write::write_sorted_set(out, 1000, many.iter().map(|member| (member.as_bytes(), 1.0)))
        }),
    ];
    for payload in payloads {
        assert!(read(body(&payload)).is_some());
        assert_eq!(
            super::deserialise(&payload, super::Formats::RedisAndNative, &tables),
            Err(BAD_DATA)
        );
    }
    assert!(
        super::deserialise(
            &dump_with(|out| write::write_list(out, elements(&twice), -2)),
            super::Formats::Redis,
            &tables
        )
        .is_ok()
    );
    let mut stream = sampled_stream();
    stream.groups.extend_from_within(..);
    assert!(stream.build().is_none(), "a group");
    let mut stream = sampled_stream();
    stream.groups[0].consumers[1].name = b"bob".to_vec();
    assert!(stream.build().is_none(), "a consumer");
}

#[test]
fn empty_collections_are_rejected() {
    let empty: [&str; 0] = [];
    let payloads = [
        dump_set(&empty),
        dump_hash(&empty),
        dump_with(|out| write::write_small_hash(out, elements(&empty))),
        dump_with(|out| write::write_list(out, elements(&empty), -2)),
        dump_integers([]),
        dump_with(|out| write::write_sorted_set(out, 0, std::iter::empty::<(&[u8], f64)>())),
        dump_with(|out| write::write_small_sorted_set(out, [].into_iter())),
        dump_with(|out| write::write_small_hash(out, [Element::new(b"lone")].into_iter())),
    ];
    for payload in payloads {
        assert_eq!(read(body(&payload)), None, "{payload:?}");
    }
    // An empty stream is valid.
    let stream = DumpedStream::default();
    let payload = write_stream(&stream, (0, 0));
    assert_eq!(read(body(&payload)), Some(Dumped::Stream(Box::new(stream))));
}

/// Generates strings for every encoding: integers, runs of one byte, repetitive text and arbitrary
/// bytes.
fn string() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        any::<i64>().prop_map(|integer| integer.to_string().into_bytes()),
        (-130i64..130).prop_map(|integer| integer.to_string().into_bytes()),
        (any::<u8>(), 0usize..9000).prop_map(|(byte, length)| vec![byte; length]),
        prop::collection::vec(b'a'..b'd', 0..300),
        prop::collection::vec(any::<u8>(), 0..80),
    ]
}

fn stream() -> impl Strategy<Value = DumpedStream> {
    let entry = (0u64..3, 0u64..400, prop::collection::vec((b'a'..b'd', string()), 1..4));
    (prop::collection::vec(entry, 0..30), any::<u32>()).prop_map(|(entries, deleted)| {
        let mut stream = DumpedStream { max_deleted: id(0, deleted.into()), ..Default::default() };
        let mut last = id(1, 0);
        for (later, more, fields) in entries {
            last = match later {
                0 => id(last.ms, last.seq + more + 1),
                later => id(last.ms + later, more),
            };
            for (field, value) in fields {
                stream.fields.push(&[field]).unwrap();
                stream.fields.push(&value).unwrap();
            }
            stream.entries.push((last, stream.fields.len() as u32));
        }
        (stream.last, stream.added) = (last, stream.entries.len() as u64 + u64::from(deleted));
        let consumers = [b"one".to_vec(), b"two".to_vec()];
        let consumer = |name| DumpedConsumer {
            name,
            seen: deleted.into(),
            active: (deleted % 3).checked_sub(1).map(u64::from),
        };
        let pending = stream.entries.iter().enumerate().map(|(index, entry)| DumpedPending {
            id: entry.0,
            consumer: index as u32 % 2,
            rank: 0,
            delivered: index as u64,
            deliveries: 1 << index,
        });
        stream.groups.push(DumpedGroup {
            name: b"group".to_vec(),
            last,
            read: Some(deleted.into()),
            pending: pending.collect(),
            consumers: consumers.map(consumer).to_vec(),
        });
        stream
    })
}

/// Generates a payload in any of the written formats, paired with its value.
fn payload() -> impl Strategy<Value = (Vec<u8>, Dumped)> {
    let all = || prop::collection::vec(string(), 1..40);
    prop_oneof![
        string().prop_map(|string| (
            dump_with(|out| write::write_string(out, &string)),
            Dumped::String(string)
        )),
        (all(), -6i64..20).prop_map(|(all, size)| {
            (
                dump_with(|out| write::write_list(out, elements(&all), size)),
                Dumped::List(strings(&all)),
            )
        }),
        all().prop_map(|all| (dump_set(&all), Dumped::Set(strings(&all)))),
        prop::collection::btree_set(any::<i64>(), 1..40).prop_map(|all| {
            let texts = all.iter().map(i64::to_string);
            (dump_integers(all.iter().copied()), Dumped::Set(strings(texts)))
        }),
        (all(), any::<bool>()).prop_map(|(mut all, small)| {
            all.extend_from_within(..);
            let written = if small {
                dump_with(|out| write::write_small_hash(out, elements(&all)))
            } else {
                dump_hash(&all)
            };
            (written, Dumped::Hash(strings(&all)))
        }),
        (all(), any::<bool>(), -1e30..1e30).prop_map(|(all, small, score)| {
            let scores: Vec<f64> = (1..=all.len()).map(|at| score / at as f64).collect();
            let scores_of = || scores.iter().copied();
            let written = if small {
                dump_with(|out| write::write_small_sorted_set(out, elements(&all).zip(scores_of())))
            } else {
                dump_with(|out| {
                    write::write_sorted_set(
                        out,
                        all.len(),
                        all.iter().map(Vec::as_slice).zip(scores_of()),
                    )
                })
            };
            (written, Dumped::SortedSet(strings(&all), scores))
        }),
        (all(), any::<u32>()).prop_map(|(all, moment)| {
            let expires = |at| if at % 3 == 0 { 0 } else { u64::from(moment) + 9 * at as u64 };
            let moments: Vec<u64> = (0..all.len()).map(expires).collect();
            let fields = all.iter().zip(&moments).map(|(field, at)| (field, field, *at));
            let written = dump_expiring(&fields.collect::<Vec<_>>());
            let twice = all.iter().flat_map(|field| [field, field]);
            (written, Dumped::ExpiringHash(strings(twice), moments))
        }),
        (stream(), 0usize..5000, 0usize..20).prop_map(|(stream, bytes, entries)| {
            let written = write_stream(&stream, (bytes, entries));
            (written, Dumped::Stream(Box::new(stream)))
        }),
    ]
}

proptest! {
    #[test]
    fn values_round_trip((written, value) in payload()) {
        prop_assert_eq!(read(body(&written)), Some(value));
        let mut payload = PayloadReader::open(&written).unwrap();
        let code = payload.byte().unwrap();
        prop_assert!(unpacked_bytes(code, &mut payload).is_some());
    }

    /// The parts of a collection rebuild it, even if each is followed by an earlier one.
    #[test]
    fn parts_rebuild_the_value((written, _) in payload(), part_bytes in 1usize..2000) {
        let Ok(whole) = super::decode(&written) else { return Ok(()) };
        let mut parts = Vec::new();
        let end = super::decode_parts(&written, part_bytes, &mut |part| parts.push(part));
        let Ok(ValueEnd::Last(last)) = end else { panic!("{end:?}") };
        parts.push(last);
        if let Ok(string) = whole.borrow().string() {
            let chunks: Vec<&[u8]> = parts.iter().filter_map(ValuePart::string).collect();
            prop_assert!(chunks.iter().all(|chunk| chunk.len() <= part_bytes));
            prop_assert_eq!(chunks.concat(), string);
            return Ok(());
        }
        let mut tables = Tables::new(KeyHasher::unseeded());
        let key = KeyRef { table: TableIndex::default(), hash: 1, name: b"key" };
        let (mut position, mut pieces) = (0, Vec::new());
        for part in parts {
            let length = part.length();
            pieces.push((position, part.into_piece(position).unwrap()));
            position += length;
            for (position, payload) in [&pieces[pieces.len() - 1], &pieces[pieces.len() / 2]] {
                let piece = &body(payload)[10..];
                let taken = match Encoding::from_number(payload[1]).unwrap() {
                    Encoding::Stream => tables.merge_stream(key, *position, piece),
                    encoding => tables.take_piece(key, encoding, *position, piece),
                };
                prop_assert_eq!(taken, Ok(()));
            }
        }
        let rebuilt = tables.get(key.table, key.hash, key.name).unwrap().value();
        let [rebuilt, whole] = [rebuilt, whole.borrow()].map(|value| {
            let mut described = Vec::new();
            value.describe(KeyHasher::unseeded(), &mut described);
            described
        });
        prop_assert_eq!(rebuilt, whole);
    }

    /// Decoding a corrupt payload either fails or yields another value, but never panics or hangs.
    #[test]
    fn corrupt_payloads_do_not_panic(
        (written, _) in payload(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in any::<prop::sample::Index>(),
        is_cut in any::<bool>(),
    ) {
        let mut damaged = body(&written).to_vec();
        for (at, byte) in changes {
            let at = at.index(damaged.len());
            damaged[at] = byte;
        }
        if is_cut {
            damaged.truncate(cut.index(damaged.len()));
        }
        let mut payload = PayloadReader::new(&damaged);
        payload.byte().and_then(|code| unpacked_bytes(code, &mut payload));
        read(&damaged);
    }
}

#[test]
fn corrupt_samples_do_not_panic() {
    for (_, sample) in SAMPLES {
        for at in 0..sample.len() {
            for byte in 0..=u8::MAX {
                let mut damaged = sample.to_vec();
                damaged[at] = byte;
                read(&damaged);
            }
            assert_eq!(read(&sample[..at]), None, "the payload is truncated");
        }
    }
}
