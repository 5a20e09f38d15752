use super::*;
use crate::fields::{Fields, MemberSet};
use crate::item::Item;
use crate::key::KeyHasher;
use crate::long_list::LongList;
use crate::packed::Element;
use crate::sorted::SortedSet;
use crate::stream::{Delivery, EntryId, Owner, Stream};
use crate::table::Table;
use crate::value::Large;
use crate::value::{Value, ValueBuf};
use quorate_base::ids::Millis;

const STEP_BYTES: usize = 4 << 10;

/// Returns one collection of each type. Every tenth element is too long to be stored inline.
fn collections(elements: u64) -> [Large; 5] {
    let hasher = KeyHasher::new(1);
    let (mut hash, mut set) = (Fields::new(hasher), MemberSet::new(hasher));
    let (mut list, mut sorted, mut stream) =
        (LongList::new(), SortedSet::new(hasher), Stream::new());
    stream.create_group(b"group", EntryId::MIN, None);
    for number in 1..=elements {
        let width = if number % 10 == 0 { 300 } else { 20 };
        let (text, id) =
            (format!("e{number:0width$}").into_bytes(), EntryId { ms: number, seq: 0 });
        hash.insert(&text, &text, (number % 3 == 0).then_some(Millis(number)));
        set.insert(&text);
        list.push_back(Element::new(&text));
        sorted.insert(&text, (number % 7) as f64);
        stream.log_mut().append(id, [(&b"field"[..], &text[..])].into_iter());
        stream.edit_group(b"group", |group| {
            let (consumer, _) = group.add_consumer(b"consumer", Millis(1));
            group.deliver(
                id,
                Delivery { owner: Owner::Consumer(consumer), time: Millis(number), count: 1 },
            );
        });
    }
    let sorted = Large::SortedSet(Box::new(sorted));
    [Large::Hash(hash), Large::Set(set), Large::List(list), sorted, Large::Stream(stream)]
}

/// Runs a whole walk in small steps, and returns the bytes that it has moved.
fn walk_all<T: Relocate>(data: &mut T, mut between_steps: impl FnMut(&mut T)) -> usize {
    let mut walk = Walk::default();
    loop {
        let before = walk.moved();
        walk.resume(STEP_BYTES);
        data.relocate(&mut walk);
        assert!(walk.moved() - before < 8 * STEP_BYTES, "a step is bounded");
        if !walk.is_paused() {
            return walk.moved();
        }
        between_steps(data);
    }
}

fn encode(large: &Large) -> Vec<u8> {
    let mut bytes = Vec::new();
    large.write_whole(&mut bytes);
    bytes
}

#[test]
fn walk_moves_all_of_a_collection_once_and_changes_nothing() {
    for mut large in collections(3_000) {
        let (content, bytes) = (encode(&large), large.bytes());
        let moved = walk_all(&mut large, |_| {});
        // The recorded size also has the allocator's rounding, and the reference counts.
        assert!(moved <= bytes && moved > bytes * 8 / 10, "{large:?}: {moved} of {bytes} bytes");
        assert!(encode(&large) == content && large.bytes() == bytes, "{large:?} has changed");
    }
}

#[test]
fn shared_blocks_are_moved_unless_a_snapshot_runs_or_the_heap_is_full() {
    for mut large in collections(3_000) {
        let (clone, content, bytes) = (large.clone(), encode(&large), large.bytes());
        for (is_copying, is_heap_full) in [(true, false), (false, true)] {
            let mut walk = Walk { is_copying, is_heap_full, ..Walk::default() };
            walk.resume(usize::MAX);
            large.relocate(&mut walk);
            assert!(walk.moved() < clone.bytes() / 50, "{large:?}: {walk:?}");
            assert_eq!(walk.has_skipped(), is_copying);
        }

        let moved = walk_all(&mut large, |_| {});
        assert!(moved > clone.bytes() * 7 / 10, "{large:?}: {moved} bytes");
        assert!(encode(&large) == content && encode(&clone) == content);
        assert_eq!(large.bytes(), bytes);
        while large.shrink() {}
    }
}

#[test]
fn items_get_new_addresses_and_keep_their_contents() {
    let (hasher, mut table) = (KeyHasher::new(1), Table::new());
    let strings = (0..3_000).map(|number| ValueBuf::string(vec![b'v'; number % 200]));
    let values = strings.chain(collections(100).map(|large| ValueBuf::Large(Box::new(large))));
    for (number, value) in (0..).zip(values) {
        let key = format!("key{number}").into_bytes();
        let item = Item::of(&key, value, (number % 2 == 0).then_some(Millis(number)));
        item.as_ref().set_access_stats(crate::access_stats::AccessStats(number as u32));
        table.insert(hasher.hash(&key), item, |key| hasher.hash(key));
    }
    let describe = |table: &Table| {
        let (mut contents, mut addresses) = (Vec::new(), Vec::new());
        table.scan(0, usize::MAX, &mut |item| {
            let value = match item.value() {
                Value::Large(large) => encode(large),
                Value::Encoded(_, content) => content.to_vec(),
            };
            let head = (item.encoding(), item.expires(), item.access_stats().0, item.bytes());
            contents.push((item.key().to_vec(), head, value));
            addresses.extend((!item.encoding().is_large()).then_some(item.key().as_ptr()));
        });
        (contents, addresses)
    };
    let (contents, addresses) = describe(&table);
    walk_all(&mut table, |_| {});
    let (new_contents, new_addresses) = describe(&table);
    assert!(contents == new_contents);
    assert!(addresses.iter().zip(new_addresses).all(|(old, new)| *old != new));
}

#[test]
fn walk_ends_although_its_path_leads_to_other_data_in_each_step() {
    let values = collections(300).map(|large| ValueBuf::Large(Box::new(large)));
    let values = values.into_iter().chain([ValueBuf::string(vec![0; 2 * STEP_BYTES])]);
    let (mut items, mut steps) =
        (Vec::from_iter(values.map(|value| Item::of(b"key", value, None))), 0);
    walk_all(&mut items, |items| {
        items.rotate_left(1);
        steps += 1;
        assert!(steps < 1_000, "the walk makes no progress");
    });
    assert!(steps > 5);
}
