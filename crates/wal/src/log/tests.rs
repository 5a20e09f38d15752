//! Tests of a running log: garbage collection, a full disk, failed syncs and reading entries.

use super::*;
use crate::faulty::FaultyDisk;
use crate::tests::with_entries;
use quorate_base::ids::NodeId;

const DIR: &str = "/data/log";
const BUSY: PartitionId = PartitionId(1);
const IDLE: PartitionId = PartitionId(2);

fn owner() -> Identity {
    Identity { cluster: "test".into(), node: NodeId(1) }
}

fn options() -> Options {
    let segment_bytes = 16 << 10;
    Options {
        segment_bytes,
        step_bytes: 4 << 10,
        retain_bytes: 3 * segment_bytes,
        ..Options::new(owner())
    }
}

fn open(disk: &FaultyDisk) -> Result<(SegmentLog<FaultyDisk>, Recovered)> {
    SegmentLog::open(disk.clone(), Path::new(DIR), options()).and_then(with_entries)
}

fn entry(group: PartitionId, index: u64, payload: &[u8]) -> Records {
    let mut records = Records::default();
    records.entry(group, index, &[payload]);
    records
}

/// Collects until no progress is made, and returns the number of dropped segments.
fn collect_all(log: &mut SegmentLog<FaultyDisk>, disk: &FaultyDisk) -> usize {
    let mut dropped = 0;
    loop {
        let collected = log.collect().expect("collected");
        if let Some(left) = &collected.file_to_remove {
            remove_dropped(disk, left).expect("removed");
        }
        if !collected.dropped && collected.copied == 0 {
            return dropped;
        }
        dropped += usize::from(collected.dropped);
    }
}

/// Returns a recovered group's covered index and entry indexes.
fn group(recovered: &Recovered, group: PartitionId) -> (u64, Vec<u64>) {
    let log = recovered.groups.get(&group).cloned().unwrap_or_default();
    (log.covered, log.entries.iter().map(|(index, _)| *index).collect())
}

#[test]
fn log_recovers_on_the_real_disk() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("log");
    let options = Options::new(owner());
    let (mut log, recovered) =
        SegmentLog::open(NodeDisk, &path, options.clone()).expect("a new log");
    assert_eq!(recovered.records, 0);
    let mut records = Records::default();
    records.state(BUSY, b"term 1");
    records.entry(BUSY, 1, &[b"first ", b"entry"]);
    records.entry(BUSY, 2, &[b"second"]);
    log.write(&records).expect("written");
    log.sync().expect("synced");
    drop(log);

    let (log, recovered) =
        SegmentLog::open(NodeDisk, &path, options).and_then(with_entries).expect("the same log");
    assert_eq!((recovered.torn, recovered.records), (None, 3));
    let busy = &recovered.groups[&BUSY];
    assert_eq!(busy.state.as_deref(), Some(&b"term 1"[..]));
    let entries: Vec<(u64, &[u8])> = busy.entries.iter().map(|(n, e)| (*n, &e[..])).collect();
    assert_eq!(entries, [(1, &b"first entry"[..]), (2, b"second")]);
    assert_eq!(log.read_entries(BUSY, 2, 9, 1 << 20).expect("read"), busy.entries[1..]);
}

#[test]
fn direct_and_cached_writes_produce_identical_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let written = [true, false].map(|direct| {
        let path = dir.path().join(direct.to_string());
        let options = Options { segment_bytes: 256 << 10, direct, ..Options::new(owner()) };
        let (mut log, _) = SegmentLog::open(NodeDisk, &path, options).expect("a new log");
        assert!(direct || log.direct.is_none(), "direct I/O was not requested");
        for index in 1..=200 {
            let payload = vec![index as u8; (index as usize * 97) % 10_000];
            log.write(&entry(BUSY, index, &payload)).expect("written");
            if index % 7 == 0 {
                log.sync().expect("synced");
            }
            // Reads through the page cache must see direct writes.
            let read = log.read_entries(BUSY, index, index + 1, 1).expect("read");
            assert_eq!(read, [(index, Bytes::from(payload))]);
        }
        log.sync().expect("synced");
        let number = log.segments.keys();
        let files = number.map(|number| std::fs::read(segment::path(&path, *number)));
        files.collect::<io::Result<Vec<Vec<u8>>>>().expect("read")
    });
    assert!(written[0].len() > 2, "several segments");
    assert!(written[0] == written[1], "the same files");
}

#[test]
fn rejected_direct_io_falls_back_to_page_cache() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    assert!(log.direct.is_some(), "direct I/O is available");
    log.write(&entry(BUSY, 1, b"past the cache")).expect("written");
    disk.reject_direct_io();
    for index in 2..=20 {
        log.write(&entry(BUSY, index, &[7; 3000])).expect("written");
        assert!(index > 2 || log.direct.is_none(), "not tried for each write");
    }
    log.sync().expect("synced");
    disk.cut_power();
    let (_, recovered) = open(&disk).expect("the same log");
    assert_eq!(group(&recovered, BUSY), (0, (1..=20).collect()));
}

#[test]
fn reading_reports_progress_after_each_segment() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("opened");
    for index in 1..=40 {
        log.write(&entry(BUSY, index, &[7; 1_000])).expect("written");
    }
    log.sync().expect("synced");
    let mut reports = Vec::new();
    let mut progress = |done, total| reports.push((done, total));
    let found =
        SegmentLog::read_contents(&disk, Path::new(DIR), &options(), &mut progress).expect("read");
    assert!(found.segments > 1 && reports.len() == found.segments, "{reports:?}");
    assert!(reports.is_sorted() && reports.last().is_some_and(|(done, total)| done == total));
}

#[test]
fn one_idle_group_pins_nothing() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    let mut records = Records::default();
    records.state(IDLE, b"term 1");
    for index in 1..=5 {
        records.entry(IDLE, index, &[b"old"]);
    }
    records.covered(IDLE, 2);
    log.write(&records).expect("written");
    let mut dropped = 0;
    for index in 1..=2_000 {
        log.write(&entry(BUSY, index, &[7; 200])).expect("written");
        if index % 50 == 0 {
            let mut covered = Records::default();
            covered.covered(BUSY, index - 10);
            log.write(&covered).expect("written");
            log.sync().expect("synced");
            // Stale data in a recycled file is neither replayed nor mistaken for a torn batch.
            let (_, recovered) = open(&disk.copy(index)).expect("a log");
            assert_eq!(recovered.torn, None, "after {index} entries");
            dropped += collect_all(&mut log, &disk);
        }
    }
    let usage = log.usage();
    assert!(dropped > 20, "{dropped} segments were dropped");
    assert!(usage.written <= 4 * options().segment_bytes, "{usage:?}");
    // Little data is copied relative to the amount written, and files are reused.
    assert!(usage.copied * 10 < usage.appended, "{usage:?}");
    assert!(usage.preallocated * 3 < usage.appended, "{usage:?}");

    disk.cut_power();
    let (log, recovered) = open(&disk).expect("a log");
    assert_eq!(group(&recovered, IDLE), (2, vec![3, 4, 5]));
    assert_eq!(recovered.groups[&IDLE].state.as_deref(), Some(&b"term 1"[..]));
    assert_eq!(group(&recovered, BUSY), (1_990, (1_991..=2_000).collect()));
    let read = log.read_entries(IDLE, 3, 6, usize::MAX).expect("read");
    assert_eq!(read, recovered.groups[&IDLE].entries);
    // The new segment is a recycled file with no batches yet.
    let (_, again) = open(&disk).expect("a log");
    assert_eq!((again.torn, again.groups), (None, recovered.groups));
}

#[test]
fn collect_reports_group_pinning_the_oldest_segment() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    log.write(&entry(IDLE, 1, b"small")).expect("written");
    for index in 1..=400 {
        log.write(&entry(BUSY, index, &[7; 200])).expect("written");
    }
    let collected = log.collect().expect("collected");
    assert!(!collected.dropped);
    let names: Vec<PartitionId> = collected.pinned_by.iter().map(|(group, _)| *group).collect();
    assert_eq!(names, [BUSY], "the idle partition's records are copied");

    let mut covered = Records::default();
    covered.covered(BUSY, 400);
    log.write(&covered).expect("written");
    let collected = log.collect().expect("collected");
    assert!(collected.dropped && collected.copied == 1, "{collected:?}");
    assert_eq!(collected.pinned_by, []);
}

#[test]
fn a_group_that_makes_no_snapshot_does_not_keep_the_log_growing() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    log.options.long_bytes = 50_000;
    for index in 1..=40 {
        log.write(&entry(IDLE, index, &[index as u8; 200])).expect("written");
    }
    let written = log.read_entries(IDLE, 1, 41, usize::MAX).expect("read");
    for index in 1..=600 {
        let mut records = entry(BUSY, index, &[7; 1_000]);
        records.covered(BUSY, index);
        log.write(&records).expect("written");
        log.collect().expect("collected");
    }
    assert!(log.usage().written < 200_000, "{:?}", log.usage());
    assert_eq!(log.read_entries(IDLE, 1, 41, usize::MAX).expect("read"), written);
}

#[test]
fn group_with_large_snapshot_is_copied_in_steps() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    log.options.long_bytes = 0;
    log.set_snapshot_size(IDLE, 50_000);
    for index in 1..=40 {
        log.write(&entry(IDLE, index, &[index as u8; 200])).expect("written");
    }
    let written = log.read_entries(IDLE, 1, 41, usize::MAX).expect("read");
    log.sync().expect("synced");
    let mut steps = 0;
    for index in 1..=400 {
        let mut records = entry(BUSY, index, &[7; 1_000]);
        records.covered(BUSY, index);
        log.write(&records).expect("written");
        let is_long = log.is_long();
        let collected = log.collect().expect("collected");
        assert!(collected.pinned_by.is_empty() && collected.copied <= 5, "{collected:?}");
        if collected.copied > 0 && !collected.dropped {
            assert!(is_long);
            steps += 1;
            let after = disk.copy(index);
            after.cut_power();
            assert_eq!(open(&after).expect("a log").1.groups[&IDLE].entries, written);
        }
    }
    let usage = log.usage();
    assert!(steps > 20 && usage.written < 130_000, "{steps} steps, {usage:?}");
    assert_eq!(log.read_entries(IDLE, 1, 41, usize::MAX).expect("read"), written);
}

#[test]
fn segments_freed_together_are_all_recycled() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    log.set_snapshot_size(BUSY, 200_000);
    for index in 1..=2_000 {
        let mut records = entry(BUSY, index, &[7; 1_000]);
        if index % 200 == 0 {
            records.covered(BUSY, index);
        }
        log.write(&records).expect("written");
        if !log.may_defer_collection() {
            log.collect().expect("collected");
        }
    }
    let usage = log.usage();
    assert!(usage.preallocated * 5 < usage.appended && usage.written < 400_000, "{usage:?}");
}

#[test]
fn entries_are_readable_until_their_segment_is_dropped() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    for index in 1..=100 {
        log.write(&entry(BUSY, index, &[index as u8; 500])).expect("written");
    }
    let indexes = |read: Vec<(u64, Bytes)>| read.iter().map(|(n, _)| *n).collect::<Vec<u64>>();
    let read = |log: &SegmentLog<FaultyDisk>, low, high, bytes| {
        indexes(log.read_entries(BUSY, low, high, bytes).expect("read"))
    };
    assert_eq!(read(&log, 10, 13, usize::MAX), [10, 11, 12]);
    assert_eq!(read(&log, 10, 100, 1), [10]);
    assert_eq!(read(&log, 99, 200, usize::MAX), [99, 100]);
    assert_eq!(read(&log, 101, 200, usize::MAX), [0; 0]);
    let large = entry(BUSY, 101, &[9; 50_000]);
    log.write(&large).expect("larger than a segment");
    assert_eq!(log.read_entries(BUSY, 101, 102, 1).expect("read")[0].1.len(), 50_000);

    let mut covered = Records::default();
    covered.covered(BUSY, 90);
    log.write(&covered).expect("written");
    assert_eq!(read(&log, 10, 13, usize::MAX), [10, 11, 12]);
    collect_all(&mut log, &disk);
    let first = log.first_index(BUSY);
    assert!(first > 10 && first <= 91, "{first}");
    assert_eq!(read(&log, first - 1, first + 2, usize::MAX), [0; 0]);
    assert_eq!(read(&log, first, first + 2, usize::MAX), [first, first + 1]);
    assert_eq!(log.next_index(BUSY), 102);
}

#[test]
fn corrupt_entry_is_not_served() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    log.write(&entry(BUSY, 1, b"payload")).expect("written");
    log.sync().expect("synced");
    let path = segment::path(Path::new(DIR), 1);
    let file = disk.open(&path).expect("a segment");
    let at = FIRST_BATCH + (BATCH_HEADER + RECORD_HEADER) as u64;
    file.write_at(b"q", at).expect("flipped");
    let error = log.read_entries(BUSY, 1, 2, usize::MAX).expect_err("damage");
    assert!(matches!(error, Error::Corrupt(corrupt) if corrupt.file == path), "file and offset");
}

#[test]
fn full_disk_is_reported_and_loses_no_data() {
    // At every capacity, synced entries survive, rejected entries are absent, and the log continues
    // once space is available.
    for capacity in (0..40_000).step_by(509) {
        for restart in [false, true] {
            let disk = FaultyDisk::new(capacity);
            disk.limit(capacity);
            let (mut log, mut written) = match open(&disk) {
                Ok((log, _)) => (Some(log), 0),
                Err(error) => (assert_full(&error), 0),
            };
            while let Some(open) = &mut log {
                match open.write(&entry(BUSY, written + 1, &[1; 300])) {
                    Ok(()) => written += 1,
                    Err(error) => {
                        assert_full(&error);
                        break;
                    }
                }
                open.sync().expect("synced");
            }
            if restart || log.is_none() {
                disk.cut_power();
                disk.limit(u64::MAX);
                let (again, recovered) = open(&disk).expect("there is room");
                assert_eq!(group(&recovered, BUSY), (0, (1..=written).collect()));
                assert_eq!(recovered.torn, None);
                log = Some(again);
            }
            disk.limit(u64::MAX);
            let mut log = log.expect("a log");
            log.write(&entry(BUSY, written + 1, b"there is room")).expect("written");
            log.sync().expect("synced");
            disk.cut_power();
            let (_, recovered) = open(&disk).expect("a log");
            assert_eq!(group(&recovered, BUSY), (0, (1..=written + 1).collect()));
        }
    }
}

#[test]
fn large_write_resumes_at_the_batch_that_did_not_fit() {
    let (disk, large) = (FaultyDisk::new(1), vec![7; BATCH_BYTES_TARGET]);
    let (mut log, _) = open(&disk).expect("a log");
    let (mut records, mut written) = (entry(BUSY, 1, b"covered"), 0);
    records.covered(BUSY, 1);
    (2..=3).for_each(|index| records.append(&entry(BUSY, index, &large)));
    disk.limit(large.len() as u64 * 3 / 2);
    assert_full(&log.write_rest(&records, &mut written).unwrap_err());
    assert_eq!(written, 1);
    disk.limit(u64::MAX);
    log.write_rest(&records, &mut written).and_then(|()| log.sync()).expect("there is room");
    disk.cut_power();
    assert_eq!(group(&open(&disk).expect("a log").1, BUSY), (1, vec![2, 3]));
}

/// Asserts that `error` names the file that could not grow and the bytes needed.
fn assert_full(error: &Error) -> Option<SegmentLog<FaultyDisk>> {
    let Error::DiskFull(full) = error else { panic!("{error}") };
    assert!(full.file.starts_with(DIR) && full.needed > 0, "{error}");
    assert!(error.to_string().starts_with("not enough disk space"), "{error}");
    None
}

#[test]
fn many_restarts_leave_few_segments() {
    let disk = FaultyDisk::new(1);
    for index in 1..=60 {
        let (mut log, _) = open(&disk).expect("a log");
        log.write(&entry(IDLE, index, b"once per run")).expect("written");
        collect_all(&mut log, &disk);
        assert!(log.usage().bytes <= options().retain_bytes, "{:?}", log.usage());
        log.finish().expect("finished");
    }
    let (_, recovered) = open(&disk).expect("a log");
    assert_eq!(group(&recovered, IDLE), (0, (1..=60).collect()));
    assert!(disk.bytes() <= 2 * options().retain_bytes, "{} bytes", disk.bytes());
}

#[test]
fn a_failed_sync_is_final() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    log.write(&entry(BUSY, 1, b"safe")).expect("written");
    log.sync().expect("synced");
    log.write(&entry(BUSY, 2, b"not safe")).expect("written");
    disk.fail_sync(0);
    let error = log.sync().expect_err("the disk fails");
    assert_eq!(error.to_string(), "cannot sync /data/log/0000000001.log: input/output error");
    // The disk would accept another sync, but the log must refuse.
    for outcome in [log.sync(), log.write(&entry(BUSY, 3, b"more")), log.collect().map(|_| ())] {
        let error = outcome.expect_err("disabled").to_string();
        assert!(
            error.starts_with(
                "the log in /data/log is disabled after an I/O error: cannot \
                     sync"
            ),
            "{error}"
        );
    }
}

#[test]
fn preallocated_batch_costs_one_write_and_one_sync() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    let mut all = Records::default();
    for index in 1..=20 {
        all.append(&entry(BUSY, index, b"entry"));
    }
    log.write(&all).expect("written");
    log.sync().expect("synced");
    let before = disk.operations();
    log.write(&entry(BUSY, 21, b"entry")).expect("written");
    log.sync().expect("synced");
    log.sync().expect("nothing to do");
    assert_eq!(disk.operations() - before, 2);
}

#[test]
fn leftover_dropped_segment_is_deleted_on_open() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a log");
    for index in 1..=400 {
        log.write(&entry(BUSY, index, &[7; 200])).expect("written");
    }
    let mut covered = Records::default();
    covered.covered(BUSY, 400);
    log.write(&covered).expect("written");
    let spare = log.collect().expect("collected");
    assert!(spare.dropped && spare.file_to_remove.is_none(), "{spare:?}");
    let left = log.collect().expect("collected").file_to_remove.expect(
        "a spare segment already \
                     exists",
    );
    assert!(disk.files().contains(&left));

    disk.cut_power();
    let (_, recovered) = open(&disk).expect("a log");
    assert_eq!(group(&recovered, BUSY), (400, vec![]));
    assert!(!disk.files().contains(&left));
}

#[test]
fn large_write_is_split_into_bounded_batches() {
    let disk = FaultyDisk::new(1);
    let (mut log, _) = open(&disk).expect("a new log");
    let mut records = Records::default();
    let payload = vec![3; BATCH_BYTES_TARGET / 4];
    for index in 1..=10 {
        records.entry(BUSY, index, &[&payload]);
    }
    let before = log.usage().batches;
    log.write(&records).expect("written");
    log.sync().expect("synced");
    assert_eq!(log.usage().batches - before, 3);
    assert!(log.frame.capacity() <= 4 << 20, "the buffer shrinks after a large batch");
    // After the buffer has shrunk, the next batch still starts where the previous one ended.
    log.write(&entry(BUSY, 11, b"more")).expect("written");
    log.sync().expect("synced");
    drop(log);
    let (_, recovered) = open(&disk).expect("the same log");
    assert_eq!(group(&recovered, BUSY), (0, (1..=11).collect()));
}

#[test]
fn full_disk_gets_the_spare_back_without_further_writes() {
    let (disk, options) = (FaultyDisk::new(1), Options { retain_bytes: 0, ..options() });
    let (mut log, _) = SegmentLog::open(disk.clone(), Path::new(DIR), options).expect("a log");
    while log.usage().segments < 2 {
        let index = log.next_index(BUSY);
        let mut records = entry(BUSY, index, &[1; 1000]);
        records.covered(BUSY, index);
        log.write(&records).expect("written");
    }
    for (free, has_spare) in [(u64::MAX, true), (0, false)] {
        log.set_free_space(free);
        assert_eq!(collect_all(&mut log, &disk), 1);
        assert_eq!(disk.files().iter().any(|path| path.ends_with(SPARE)), has_spare);
    }
}

#[test]
fn idle_log_shrinks() {
    let disk = FaultyDisk::new(1);
    let options = Options { retain_bytes: 0, ..options() };
    let open =
        || SegmentLog::open(disk.clone(), Path::new(DIR), options.clone()).and_then(with_entries);
    let (mut log, _) = open().expect("a new log");
    for index in 1..=20 {
        log.write(&entry(BUSY, index, &[1; 1000])).expect("written");
        if index == 1 {
            log.write(&entry(IDLE, 1, b"needed")).expect("written");
        }
        if index == 20 {
            // Cover more than one segment, so that the first segment can become the spare.
            let mut records = Records::default();
            records.covered(BUSY, 13);
            log.write(&records).expect("written");
        }
        log.sync().expect("synced");
    }
    assert!(log.collect().expect("collected").dropped);
    assert!(disk.files().iter().any(|path| path.ends_with(SPARE)));
    let long = disk.bytes();
    assert_eq!(collect_all(&mut log, &disk), 0, "the current segment is retained");

    let mut records = Records::default();
    records.covered(BUSY, 20);
    log.write(&records).expect("written");
    log.sync().expect("synced");
    assert_eq!(collect_all(&mut log, &disk), 1);
    assert!(disk.bytes() * 2 < long, "{} bytes of {long} are left", disk.bytes());
    log.write(&entry(BUSY, 21, b"more")).expect("written");
    log.sync().expect("synced");
    drop(log);
    let (_, recovered) = open().expect("the same log");
    assert_eq!(group(&recovered, BUSY), (20, vec![21]));
    assert_eq!(group(&recovered, IDLE), (0, vec![1]));
}

#[test]
fn large_batches_extend_a_real_file_without_zeros() {
    let (dir, disk) = (tempfile::tempdir().expect("a directory"), crate::disk::RealDisk);
    let options = Options { step_bytes: 8 << 10, ..Options::new(owner()) };
    let (mut log, _) = SegmentLog::open(disk, dir.path(), options.clone()).expect("a log");
    let sizes = [100_000, 10, 40_000, 9_000, 200_000];
    for (index, size) in (1..).zip(sizes) {
        log.write(&entry(BUSY, index, &vec![7; size])).expect("written");
        log.sync().expect("synced");
    }
    assert!(log.usage().preallocated < 40_000, "{:?}", log.usage());
    drop(log);
    let (log, _) = SegmentLog::open(disk, dir.path(), options).expect("the same log");
    let entries = log.read_entries(BUSY, 1, 9, usize::MAX).expect("the entries");
    assert!(entries.iter().map(|(_, entry)| entry.len()).eq(sizes));
}
