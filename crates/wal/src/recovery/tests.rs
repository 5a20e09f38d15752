//! Tears a log at every byte, flips every bit and cuts the power at every step, then compares the
//! recovered state with a model.

use super::*;
use crate::faulty::{FaultyDisk, FaultyFile};
use crate::log::{SegmentLog, remove_dropped};
use crate::options::Options;
use crate::overlap::{LayoutRule, PendingWrite};
use crate::record::{Kind, Record, Records};
use crate::segment::END;
use crate::tests::with_entries;
use quorate_base::ids::NodeId;
use quorate_base::rules::broken;
use quorate_testkit::rng::SeededRng;
use std::panic::catch_unwind;
use std::sync::Arc;

type Groups = BTreeMap<PartitionId, GroupLog>;
type Log = SegmentLog<FaultyDisk>;

const DIR: &str = "/data/log";
const SYNCED: &str = "/data/synced";
const A: PartitionId = PartitionId(1);
const B: PartitionId = PartitionId(2);

/// Returns options with segments of a few kilobytes, so that tests span several.
fn options() -> Options {
    let owner = Identity { cluster: "test".into(), node: NodeId(1) };
    Options {
        segment_bytes: 12 << 10,
        step_bytes: 3 << 10,
        retain_bytes: 20 << 10,
        ..Options::new(owner)
    }
}

fn open(disk: &FaultyDisk) -> Result<(Log, Recovered)> {
    SegmentLog::open(disk.clone(), Path::new(DIR), options()).and_then(with_entries)
}

/// Opens the log with a sync marker and a known newest segment, as a data directory does.
fn open_with_marker(disk: &FaultyDisk, newest: u32) -> Result<(Log, Recovered)> {
    let synced = Some(PathBuf::from(SYNCED));
    SegmentLog::open(disk.clone(), Path::new(DIR), Options { newest, synced, ..options() })
        .and_then(with_entries)
}

fn path(number: u32) -> PathBuf {
    segment::path(Path::new(DIR), number)
}

/// Applies a record to the reference model.
fn apply_to_model(groups: &mut Groups, record: &Record<'_>) {
    let log = groups.entry(record.group).or_default();
    let index = record.index;
    match record.kind {
        Kind::Entry => {
            log.entries.retain(|(n, _)| *n < index);
            log.entries.push((index, Bytes::copy_from_slice(record.payload)));
        }
        Kind::State => log.state = Some(record.payload.to_vec()),
        Kind::Covered => {
            log.covered = log.covered.max(index);
            log.entries.retain(|(n, _)| *n > index);
        }
        Kind::Reset => {
            log.entries.clear();
            log.covered = index;
        }
        Kind::Dropped => _ = groups.remove(&record.group),
        Kind::Copied => unreachable!("only the log writes copied entries"),
    }
}

fn model(batches: &[Records]) -> Groups {
    let mut groups = Groups::new();
    for batch in batches {
        for record in record::records(batch.as_bytes()) {
            apply_to_model(&mut groups, &record.expect("a record"));
        }
    }
    groups
}

fn entries(group: PartitionId, indexes: std::ops::Range<u64>, payload: &[u8]) -> Records {
    let mut records = Records::default();
    for index in indexes {
        records.entry(group, index, &[payload]);
    }
    records
}

/// Writes three batches and syncs the first `synced` of them. Returns the disk, the batches and
/// their boundary offsets.
fn three_batches(synced: usize) -> (FaultyDisk, Vec<Records>, Vec<u64>) {
    let disk = FaultyDisk::new(0);
    let (mut log, _) = open(&disk).expect("a log");
    let mut last = entries(B, 1..3, b"to be torn");
    last.state(A, b"term 2");
    let batches = vec![entries(A, 1..4, b"safe"), entries(A, 3..6, b"replaced"), last];
    let mut starts = vec![FIRST_BATCH];
    for (n, batch) in batches.iter().enumerate() {
        log.write(batch).expect("written");
        if n < synced {
            log.sync().expect("synced");
        }
        starts.push(starts[n] + (BATCH_HEADER + batch.bytes()) as u64);
    }
    (disk, batches, starts)
}

#[test]
fn batch_torn_at_any_byte_is_discarded_and_reported() {
    let (disk, batches, starts) = three_batches(2);
    let whole = disk.bytes_of(&path(1)).expect("a segment");
    for at in starts[2]..starts[3] {
        for truncated in [false, true] {
            let mut torn = whole.clone();
            torn[at as usize..].fill(0);
            if truncated {
                torn.truncate(at as usize);
            }
            let disk = disk.copy(1);
            disk.put(&path(1), &torn);
            let (_, recovered) = open(&disk).expect("a torn tail is not corruption");
            // Zeroing changes nothing if the batch already ends in zeros.
            let is_whole = torn.get(..starts[3] as usize) == whole.get(..starts[3] as usize);
            let left = if is_whole { 3 } else { 2 };
            assert_eq!(recovered.groups, model(&batches[..left]), "torn at {at}");
            let reported = recovered.torn.map(|torn| (torn.file, torn.offset));
            let expected = (at > starts[2] && !is_whole).then(|| (path(1), starts[2]));
            assert_eq!(reported, expected, "torn at {at}");
        }
    }
}

#[test]
fn hole_is_torn_tail_if_unsynced_and_corruption_if_synced() {
    // Nothing was synced before the last batch was written, so a hole is a torn tail.
    let (disk, batches, starts) = three_batches(0);
    disk.flip(&path(1), (starts[1] + 60) * 8);
    let (_, recovered) = open(&disk).expect("a tail");
    assert_eq!(recovered.groups, model(&batches[..1]));
    let torn = recovered.torn.expect("a torn tail is reported");
    assert_eq!((torn.offset, torn.bytes), (starts[1], starts[3] - starts[1]));
    let line = format!("log tail torn at byte {} of {}, truncated", starts[1], path(1).display());
    assert_eq!(torn.to_string(), line);

    // The last batch proves that the earlier ones were synced, so a hole is corruption.
    let (disk, ..) = three_batches(2);
    disk.flip(&path(1), (starts[1] + 60) * 8);
    let error = open(&disk).err().expect("damage");
    let Error::Corrupt(corrupt) = error else { panic!("{error}") };
    assert_eq!((corrupt.file, corrupt.offset), (path(1), starts[1]));
}

#[test]
fn discarded_batch_is_never_revived() {
    let (disk, batches, starts) = three_batches(0);
    disk.flip(&path(1), (starts[1] + 60) * 8);
    let (mut log, _) = open(&disk).expect("a tail");
    // This batch exactly fits the hole. Written in place, it would revive the discarded batch after
    // it.
    log.write(&batches[1]).expect("written");
    log.sync().expect("synced");
    drop(log);
    let (_, recovered) = open(&disk).expect("a log");
    assert_eq!(recovered.groups, model(&batches[..2]));
}

/// Writes two segments, each ended by a clean shutdown.
fn finished() -> (FaultyDisk, Groups) {
    let disk = FaultyDisk::new(0);
    let mut batches = Vec::new();
    for incarnation in 0..2 {
        let (mut log, _) = open(&disk).expect("a log");
        for index in 1..4 {
            let mut batch =
                entries(A, incarnation * 3 + index..incarnation * 3 + index + 1, b"payload");
            batch.state(B, b"state");
            log.write(&batch).expect("written");
            log.sync().expect("synced");
            batches.push(batch);
        }
        log.finish().expect("finished");
    }
    (disk, model(&batches))
}

#[test]
fn every_flipped_bit_is_found_or_harmless() {
    let (disk, groups) = finished();
    let mut found = 0;
    for number in [1, 2] {
        let bytes = disk.bytes_of(&path(number)).expect("a segment");
        let batches: Vec<(u64, u64)> = segment::search(&bytes, number, FIRST_BATCH)
            .map(|batch| (batch.offset, batch.bytes()))
            .collect();
        let (last, length) = *batches.last().expect("batches");
        let end = last + length;
        // The header is mostly padding, so flip only one bit in each of its bytes.
        let header = (0..FIRST_BATCH).map(|byte| byte * 8 + byte % 8);
        let rest = FIRST_BATCH * 8..(end + 2 * END as u64) * 8;
        for bit in header.chain(rest) {
            let disk = disk.copy(bit);
            disk.flip(&path(number), bit);
            let byte = bit / 8;
            match open(&disk) {
                Err(Error::Corrupt(corrupt)) => {
                    assert_eq!(corrupt.file, path(number), "bit {bit}");
                    assert!(corrupt.offset <= byte, "bit {bit}: {corrupt:?}");
                    let limit = if number == 2 { last } else { end };
                    assert!(byte < limit, "bit {bit}: {corrupt:?}");
                    found += 1;
                }
                Err(error) => panic!("bit {bit}: {error}"),
                Ok((_, recovered)) => {
                    assert_eq!(recovered.groups, groups, "bit {bit} of segment {number}");
                    match recovered.torn {
                        // The flip hit the final empty batch or the zeros after it.
                        Some(torn) => assert!(number == 2 && torn.offset <= byte, "bit {bit}"),
                        None => assert!(byte >= end, "bit {bit} of segment {number}"),
                    }
                }
            }
        }
    }
    assert!(found > 10_000, "{found} were found");
}

#[test]
fn a_segment_that_is_missing_is_noticed() {
    let (disk, _) = finished();
    open(&disk).expect("three segments now");
    for gone in [1, 2] {
        let disk = disk.copy(gone);
        disk.remove(&path(gone as u32)).expect("removed");
        let error = open(&disk).err().expect("a segment is missing");
        assert!(matches!(&error, Error::Corrupt(c) if c.file == path(gone as u32)), "{error}");
    }
}

#[test]
fn a_log_of_another_node_is_refused() {
    let (disk, _) = finished();
    let owner = Identity { cluster: "test".into(), node: NodeId(2) };
    let error = SegmentLog::open(disk, Path::new(DIR), Options { owner, ..options() });
    let error = error.err().expect("refused").to_string();
    let path = path(1);
    let expected = format!(
        "{} belongs to node 1 of cluster test, not to node 2 of cluster test",
        path.display()
    );
    assert_eq!(error, expected);
}

/// The sync marker exposes damage to the last synced batch, although no later batch proves that
/// sync.
#[test]
fn damage_to_last_synced_batch_is_corruption() {
    let disk = FaultyDisk::new(0);
    let (mut log, _) = open_with_marker(&disk, 0).expect("a log");
    let batches = [entries(A, 1..4, b"safe"), entries(A, 4..6, b"last"), entries(A, 6..7, b"torn")];
    let mut starts = vec![FIRST_BATCH];
    for (n, batch) in batches.iter().enumerate() {
        log.write(batch).expect("written");
        if n < 2 {
            log.sync().expect("synced");
        }
        starts.push(starts[n] + (BATCH_HEADER + batch.bytes()) as u64);
    }
    drop(log);
    // Damage the third batch, so that it cannot prove the second one's sync.
    disk.flip(&path(1), (starts[2] + 20) * 8);
    for bit in starts[1] * 8..starts[2] * 8 {
        let disk = disk.copy(bit);
        disk.flip(&path(1), bit);
        let error = open_with_marker(&disk, 1).err().expect("damage");
        let Error::Corrupt(corrupt) = error else { panic!("bit {bit}: {error}") };
        assert_eq!((corrupt.file, corrupt.offset), (path(1), starts[1]), "bit {bit}");
    }
    let (_, recovered) = open_with_marker(&disk.copy(1), 1).expect("a tail");
    assert_eq!(recovered.groups, model(&batches[..2]));
    // A torn sync marker proves nothing.
    let other = disk.copy(2);
    other.flip(Path::new(SYNCED), 8 * 12);
    other.flip(&path(1), (starts[1] + 20) * 8);
    let (_, recovered) = open_with_marker(&other, 1).expect("treated as a torn tail");
    assert_eq!(recovered.groups, model(&batches[..1]));
}

#[test]
fn log_missing_its_newest_segment_is_rejected() {
    let disk = FaultyDisk::new(0);
    let (mut log, _) = open_with_marker(&disk, 0).expect("a log");
    for index in 1..40 {
        log.write(&entries(A, index..index + 1, &[7; 1000])).expect("written");
        log.sync().expect("synced");
    }
    let newest = log.newest();
    assert!(newest > 2, "several segments");
    drop(log);
    let names = disk.files().into_iter().filter(|path| path.starts_with(DIR));
    let names: Vec<PathBuf> = names.collect();
    for gone in [vec![path(newest)], names] {
        // Either the recorded segment number or the sync marker is enough to detect the loss.
        for remembered in [newest, 0] {
            let disk = disk.copy(1);
            gone.iter().for_each(|path| disk.remove(path).expect("removed"));
            if remembered > 0 {
                disk.remove(Path::new(SYNCED)).expect("removed");
            }
            let error = open_with_marker(&disk, remembered).err().expect("refused");
            assert!(matches!(&error, Error::Corrupt(c) if c.file == path(newest)), "{error}");
        }
    }
    open_with_marker(&disk, newest).expect("the log is complete");
}

/// A randomised crash test: a log and a model of its permitted states.
struct CrashTest {
    seed: u64,
    rng: SeededRng,
    disk: FaultyDisk,
    log: Log,
    /// The newest segment, as the data directory would record it.
    newest: u32,
    /// The states that recovery may return, indexed by the number of batches written since the last
    /// restart.
    states: Vec<Groups>,
    /// The number of batches since the last restart that are synced and must survive.
    synced_batches: usize,
    /// Whether writes may overlap, and the writes that no thread has run yet.
    overlaps: bool,
    unstarted: Vec<Arc<PendingWrite<FaultyFile>>>,
    cuts: usize,
    dropped: usize,
    torn: usize,
}

impl CrashTest {
    fn new(seed: u64, overlaps: bool) -> CrashTest {
        let disk = FaultyDisk::new(seed);
        let (log, _) = open_with_marker(&disk, 0).expect("a log");
        let newest = log.newest();
        let rng = SeededRng::new(!seed);
        let (states, synced_batches) = (vec![Groups::new()], 0);
        CrashTest {
            seed,
            rng,
            disk,
            log,
            newest,
            states,
            synced_batches,
            overlaps,
            unstarted: Vec::new(),
            cuts: 0,
            dropped: 0,
            torn: 0,
        }
    }

    fn now(&self) -> &Groups {
        self.states.last().expect("there is always a state")
    }

    /// Adds a random record that is valid for the current `groups`.
    fn any_record(&mut self, groups: &Groups, records: &mut Records) {
        // Group 0 writes three entries and then stays idle.
        let idle = groups.get(&PartitionId(0)).is_some_and(|log| log.entries.len() > 2);
        let group = if idle { PartitionId(1 + self.rng.below(3) as u32) } else { PartitionId(0) };
        let log = groups.get(&group).cloned().unwrap_or_default();
        let next = log.entries.last().map_or(log.covered, |(index, _)| *index) + 1;
        match if idle { self.rng.below(20) } else { 0 } {
            0..12 => {
                let payload = vec![self.rng.below(256) as u8; self.rng.below(300)];
                records.entry(group, next, &[&payload]);
            }
            12..14 => records.entry(group, 1 + self.rng.range(log.covered..next), &[b"other"]),
            14..16 => records.state(group, &self.rng.u64().to_le_bytes()),
            16..19 => records.covered(group, self.rng.range(log.covered..next)),
            _ if self.rng.one_in(2) => records.covered(group, next + self.rng.range(0..4)),
            _ if self.rng.one_in(2) => records.dropped(group),
            _ => records.reset(group, next + self.rng.range(0..9)),
        }
    }

    fn step(&mut self) {
        match self.rng.below(40) {
            0 => self.disk.fail_after(self.rng.range(0..12)),
            1 => self.disk.fail_sync(self.rng.range(0..3)),
            _ => {}
        }
        let outcome = match self.rng.below(10) {
            _ if !self.unstarted.is_empty() && self.rng.one_in(3) => self.run_any_write(),
            0..6 => self.write(),
            6..8 => self.sync(),
            8 => self.collect(),
            _ => self.log.await_writes().map(|()| self.check_reading()),
        };
        if outcome.is_err() || self.rng.one_in(60) {
            self.crash();
        }
    }

    fn write(&mut self) -> Result<()> {
        let mut groups = self.now().clone();
        let mut records = Records::default();
        for _ in 0..=self.rng.below(5) {
            let mut one = Records::default();
            self.any_record(&groups, &mut one);
            for record in record::records(one.as_bytes()) {
                apply_to_model(&mut groups, &record.expect("a record"));
            }
            records.append(&one);
        }
        self.states.push(groups);
        let overlaps = self.overlaps && !self.rng.one_in(8);
        match if overlaps { self.log.begin_write(&records)? } else { None } {
            Some(write) => self.unstarted.push(write),
            None => self.log.write(&records)?,
        }
        self.newest = self.log.newest();
        Ok(())
    }

    /// Runs one overlapping write, so that they complete in any order.
    fn run_any_write(&mut self) -> Result<()> {
        self.unstarted.swap_remove(self.rng.below(self.unstarted.len())).run();
        let before = self.log.writes_in_flight();
        self.log.finish_writes()?;
        if self.log.writes_in_flight() < before {
            self.synced_batches = self.states.len() - 1 - self.log.writes_in_flight();
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.log.sync()?;
        self.synced_batches = self.states.len() - 1;
        Ok(())
    }

    fn collect(&mut self) -> Result<()> {
        loop {
            let collected = self.log.collect()?;
            self.newest = self.log.newest();
            self.dropped += usize::from(collected.dropped);
            // Delete the file in half of the cases, and otherwise leave it for the next restart.
            if let Some(left) = collected.file_to_remove.filter(|_| self.rng.one_in(2)) {
                remove_dropped(&self.disk, &left)?;
            }
            if !collected.dropped {
                return Ok(());
            }
        }
    }

    fn check_reading(&mut self) {
        for (group, log) in self.now() {
            let read = self.log.read_entries(*group, log.covered + 1, u64::MAX, usize::MAX);
            let seed = self.seed;
            match read {
                Ok(read) => assert_eq!(read, log.entries, "seed {seed}, partition {group}"),
                Err(error) => panic!("seed {seed}: {error}"),
            }
        }
    }

    /// Crashes the process or the whole machine and recovers, sometimes crashing again during
    /// recovery.
    fn crash(&mut self) {
        let power = self.rng.below(3) > 0;
        self.unstarted.clear();
        loop {
            self.cuts += 1;
            if power {
                self.disk.cut_power()
            } else {
                self.disk.kill()
            }
            let interrupted = self.rng.one_in(3);
            if interrupted {
                self.disk.fail_after(self.rng.range(0..8));
            }
            match open_with_marker(&self.disk, self.newest) {
                Ok((log, recovered)) => {
                    self.check_recovered(recovered);
                    self.newest = log.newest();
                    self.log = log;
                    break;
                }
                Err(error) => assert!(interrupted, "seed {}: {error}", self.seed),
            }
        }
        self.disk.clear_failures();
    }

    fn check_recovered(&mut self, recovered: Recovered) {
        let seed = self.seed;
        // A dropped group may be absent or empty.
        let is_used = |(_, log): &(&PartitionId, &GroupLog)| **log != GroupLog::default();
        let matches = |groups: &Groups| {
            groups.iter().filter(is_used).eq(recovered.groups.iter().filter(is_used))
        };
        let found = self.states.iter().rposition(matches);
        let Some(found) = found else {
            panic!("seed {seed}: {:#?}\nmatches no written state", recovered.groups)
        };
        assert!(
            found >= self.synced_batches,
            "seed {seed}: {found} of {} promised",
            self.synced_batches
        );
        self.torn += usize::from(recovered.torn.is_some());
        // The caller acts on the recovered state, so it must survive all later crashes.
        self.states = vec![recovered.groups];
        self.synced_batches = 0;
    }
}

fn crash_at_random(overlaps: bool) {
    let (mut cuts, mut dropped, mut torn) = (0, 0, 0);
    for seed in 0..400 {
        let mut history = CrashTest::new(seed, overlaps);
        for _ in 0..200 {
            history.step();
        }
        history.crash();
        cuts += history.cuts;
        dropped += history.dropped;
        torn += history.torn;
    }
    // Require enough crashes, dropped segments and torn tails for the test to be meaningful.
    assert!(cuts > 2_000 && dropped > 1_000 && torn > 200, "{cuts} {dropped} {torn}");
}

#[test]
fn synced_records_survive_random_crashes() {
    crash_at_random(false);
}

#[test]
fn overlapping_writes_survive_random_crashes_only_with_each_rule() {
    crash_at_random(true);
    let loses_data = || {
        let panic = catch_unwind(|| crash_at_random(true)).expect_err("the bug is found");
        assert!(panic.downcast_ref::<String>().is_some_and(|text| text.contains("seed")));
    };
    broken(LayoutRule::WritesInFlightShareNoBlock, loses_data);
    broken(LayoutRule::GapsAreChecked, loses_data);
    broken(Rule::OverlappingWritesFinishInOrder, loses_data);
}

#[test]
fn damage_to_a_synced_batch_after_a_gap_is_corruption() {
    let disk = FaultyDisk::new(0);
    let (mut log, _) = open_with_marker(&disk, 0).expect("a log");
    log.write(&entries(A, 1..2, b"first")).expect("written");
    for index in [2, 3] {
        log.begin_write(&entries(A, index..index + 1, b"later")).expect("placed").expect("a write");
    }
    log.await_writes().expect("synced");
    drop(log);
    let (_, recovered) = open_with_marker(&disk.copy(1), 1).expect("a log");
    assert_eq!((recovered.groups[&A].entries.len(), recovered.torn), (3, None));
    disk.flip(&path(1), (2 * FIRST_BATCH + 60) * 8);
    assert!(matches!(open_with_marker(&disk, 1).err(), Some(Error::Corrupt(_))));
}
