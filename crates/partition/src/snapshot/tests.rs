use super::*;
use crate::replica::ApplyResults;
use crate::replica::tests::{ID, LogGenerator, hasher, replica};
use bytes::Bytes;
use quorate_base::ids::{Millis, TableIndex};
use quorate_commands::Redis;
use quorate_store::tables::CopyPurpose;

/// An upper bound in bytes on the streams in these tests.
const LENGTH: u64 = 1 << 30;

fn restore(stream: &[u8], generator: &mut LogGenerator) -> Result<Replica<Redis>, DamagedAt> {
    let mut restorer = Restorer::new(ID, hasher(), LENGTH);
    let longest = [2, 20, 1_000, 100_000][generator.rng.below(4)];
    let mut rest = stream;
    while !rest.is_empty() {
        let (piece, later) =
            rest.split_at(rest.len().min(generator.rng.range(0..longest) as usize));
        restorer.push(piece)?;
        rest = later;
    }
    assert_eq!(restorer.bytes(), stream.len() as u64);
    restorer.finish()
}

fn apply(replica: &mut Replica<Redis>, entry: &Bytes) {
    replica.apply_entry(entry, false, &mut ApplyResults::default()).unwrap();
}

/// Takes a complete snapshot without concurrent writes.
fn snapshot(replica: &mut Replica<Redis>) -> Vec<u8> {
    let mut stream = Vec::new();
    replica.begin_snapshot(&mut stream);
    while replica.snapshot_step(&mut stream, 1000) {}
    stream
}

/// Returns a log generator and a replica that has applied its first entries.
fn populated_replica(seed: u64, keys: u64) -> (LogGenerator, Replica<Redis>) {
    let mut generator = LogGenerator::new(seed, keys);
    let mut replica = replica();
    let bulk = generator.rng.range(0..keys);
    apply(&mut replica, &generator.bulk(bulk));
    for _ in 0..generator.rng.range(0..100) {
        let entry = generator.entry();
        apply(&mut replica, &entry);
    }
    (generator, replica)
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn snapshot_plus_later_entries_reproduces_the_replica() {
    for seed in 0..60 {
        let keys = [10, 300, 8_000][seed as usize % 3];
        let (mut generator, mut replica) = populated_replica(seed, keys);
        let mut stream = Vec::new();
        if generator.rng.one_in(3) {
            // An abandoned snapshot must leave no state behind.
            replica.begin_snapshot(&mut stream);
            for _ in 0..generator.rng.range(0..5) {
                replica.snapshot_step(&mut stream, 5_000);
                let entry = generator.entry();
                apply(&mut replica, &entry);
            }
            if generator.rng.one_in(2) {
                replica.abandon_snapshot();
                assert_eq!(replica.tables().keyspace.copy_backlog(CopyPurpose::Snapshot), 0);
            }
            stream.clear();
        }
        let (dump, digest) = (replica.dump(), replica.digest());
        replica.begin_snapshot(&mut stream);
        let mut since = Vec::new();
        let budget = 1 + generator.rng.below(30_000);
        let most = generator.rng.range(0..8);
        loop {
            for _ in 0..generator.rng.range(0..1 + most) {
                let grow = generator.rng.one_in(50);
                let entry = if grow { generator.bulk(keys) } else { generator.entry() };
                apply(&mut replica, &entry);
                since.push(entry);
            }
            if !replica.snapshot_step(&mut stream, budget) {
                break;
            }
        }
        assert!(
            !replica.is_in_snapshot()
                && replica.tables().keyspace.copy_backlog(CopyPurpose::Snapshot) == 0
        );
        let mut restored = restore(&stream, &mut generator).unwrap();
        assert!(restored.dump() == dump, "seed {seed}");
        assert_eq!(restored.digest(), digest);
        for entry in &since {
            apply(&mut restored, entry);
        }
        assert!(restored.dump() == replica.dump(), "seed {seed}, {} entries later", since.len());
        // A snapshot of the restored replica must round-trip too.
        let again = snapshot(&mut restored);
        assert!(restore(&again, &mut generator).unwrap().dump() == replica.dump());
    }
}

#[test]
fn snapshot_preserves_intents() {
    let (mut generator, mut old) = populated_replica(2, 300);
    while old.txns.intents().len() < 3 {
        let entry = generator.entry();
        apply(&mut old, &entry);
    }
    let new = restore(&snapshot(&mut old), &mut generator).unwrap();
    assert_eq!(
        format!("{:?}", old.txns.intents()),
        format!("{:?}", new.txns.intents()),
        "with replies"
    );
}

#[test]
fn every_step_is_bounded() {
    let mut generator = LogGenerator::new(1, 20_000);
    let mut replica = replica();
    apply(&mut replica, &generator.bulk(20_000));
    let mut stream = Vec::new();
    replica.begin_snapshot(&mut stream);
    let mut steps = 0;
    loop {
        let before = stream.len();
        let more = replica.snapshot_step(&mut stream, 10_000);
        // A step may exceed its budget by one segment of small items, or by one large item.
        assert!(stream.len() - before < 10_000 + 820 * 2_100, "{}", stream.len() - before);
        let entry = generator.entry();
        apply(&mut replica, &entry);
        steps += 1;
        if !more {
            break;
        }
    }
    assert!(steps > 100, "{steps}");
}

#[test]
fn snapshot_preserves_expiry_and_access_times() {
    let mut replica = replica();
    let mut generator = LogGenerator::new(9, 1_000);
    for _ in 0..400 {
        let entry = generator.entry();
        apply(&mut replica, &entry);
    }
    let restored = restore(&snapshot(&mut replica), &mut generator).unwrap();
    let used = |replica: &Replica<Redis>| {
        let mut used = Vec::new();
        for table in TableIndex::all() {
            replica.tables().keyspace.for_each(table, &mut |item| {
                used.push((
                    table,
                    item.key().to_vec(),
                    item.access_stats().last_access(),
                    item.expires(),
                ));
            });
        }
        used.sort_unstable();
        used
    };
    assert_eq!(used(&restored), used(&replica));
    let volatile =
        |replica: &Replica<Redis>| replica.tables().keyspace.volatile(TableIndex::default());
    assert!(volatile(&restored) > 0 && volatile(&restored) == volatile(&replica));
}

#[test]
fn corruption_is_detected_with_its_offset() {
    let (mut generator, mut replica) = populated_replica(8, 10);
    while replica.txns.intents().is_empty() || replica.txns.outcomes().is_empty() {
        let entry = generator.entry();
        apply(&mut replica, &entry);
    }
    let stream = snapshot(&mut replica);
    assert!(restore(&stream, &mut generator).is_ok());
    for at in (0..stream.len()).filter(|at| *at < 3_000 || at % 97 == 0) {
        let mut damaged = stream.clone();
        damaged[at] ^= 1 << generator.rng.range(0..8);
        let error = restore(&damaged, &mut generator).err();
        assert!(error.is_some_and(|error| error.at <= stream.len() as u64), "flipped at {at}");
        let error = restore(&stream[..at], &mut generator).err().unwrap();
        assert_eq!((error.at, &*error.problem), (at as u64, "truncated snapshot"));
    }
    let longer = [&stream[..], &stream[5..]].concat();
    let error = restore(&longer, &mut generator).err().unwrap();
    assert_eq!((error.at, &*error.problem), (stream.len() as u64, "block after the end marker"));
}

#[test]
fn wrong_partition_or_format_is_rejected() {
    let (_, mut replica) = populated_replica(8, 10);
    let stream = snapshot(&mut replica);
    let other = PartitionId(ID.0 + 1);
    let mut restorer = Restorer::<Redis>::new(other, hasher(), LENGTH);
    let error = restorer.push(&stream).unwrap_err();
    assert_eq!(error.to_string(), "damaged at byte 5: snapshot is for partition 3, expected 4");
    assert_eq!(restorer.push(b"").unwrap_err(), error, "and stays refused");
    assert_eq!(restorer.finish().err(), Some(error));
    let mut later = stream.clone();
    later[4] = 4;
    let error = Restorer::<Redis>::new(ID, hasher(), LENGTH).push(&later).unwrap_err();
    assert_eq!(error.to_string(), "damaged at byte 0: unsupported snapshot version 4, expected 1");
    let error = Restorer::<Redis>::new(ID, hasher(), LENGTH).push(b"*1\r\n$4\r\n").unwrap_err();
    assert_eq!(error.to_string(), "damaged at byte 0: not a snapshot");
    // An impossible block length fails immediately, without waiting for the data.
    let mut long = stream.clone();
    long[6..10].copy_from_slice(&u32::MAX.to_le_bytes());
    let error = Restorer::<Redis>::new(ID, hasher(), LENGTH).push(&long).unwrap_err();
    assert_eq!(error.to_string(), "damaged at byte 5: block exceeds the maximum length");
}

/// A head block can have a valid checksum and still claim an impossible item count.
#[test]
fn impossible_item_count_is_rejected_before_allocation() {
    for (first, length, fits) in [(10, 120, true), (11, 120, false), (u64::MAX, LENGTH, false)] {
        let mut items = [0; STORED_TABLES];
        (items[0], items[1]) = (first - 1, 1);
        let layouts = items.map(|count| vec![(quorate_base::slots::SlotRange::ALL, count)]);
        let head = SnapshotHead {
            comparison: Box::default(),
            partition: ID,
            timestamp: Millis(1),
            layouts,
            is_flat: false,
            is_keyless: false,
        };
        let mut stream = [&MAGIC[..], &[VERSION]].concat();
        pages::put_value(&mut stream, BlockKind::Head, &head);
        let taken = Restorer::<Redis>::new(ID, hasher(), length).push(&stream);
        assert_eq!(taken.is_ok(), fits, "{first} items: {taken:?}");
    }
}
