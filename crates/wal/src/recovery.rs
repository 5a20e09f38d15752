//! Log recovery: replays the records, and distinguishes a torn tail from corruption.
//!
//! # Torn tail or corruption?
//!
//! The log is a series of files (*segments*) with checksummed *batches* of records. Only the last
//! segment can contain unsynced data. A segment is fully synced before the next one starts, and the
//! next header records where it ends. Anything unreadable before that offset is **corruption**.
//!
//! In the last segment, each unsynced write may be present, missing or torn, so a power loss can
//! leave holes. Every batch records how far its segment was synced when the batch was written.
//! Recovery finds the first offset without a valid batch, `bad`, and scans the rest of the file for
//! valid batches:
//!
//! - If one records a sync beyond `bad`, synced data is missing. This is **corruption**, and
//!   recovery fails with the file and offset.
//! - Otherwise there is no evidence that anything from `bad` onwards was synced. This is a **torn
//!   tail**. Recovery discards it, including any valid batches after the hole, and reports the cut.
//!
//! The final batches have no later batch to prove their sync, so a separate file, the sync marker
//! (`synced`), records it. The marker is not itself synced, which leaves one blind spot. If the
//! machine crashes before the marker reaches the disk, corruption in the batches of the last sync
//! looks like a torn tail. A clean shutdown avoids this by appending an empty batch
//! ([`SegmentLog::finish`]).
//!
//! The data directory records the newest segment's number ([`Options::newest`]), so an
//! empty log directory or a missing last segment is detected too.
//!
//! # Recovered segments are never appended to
//!
//! New writes could fill a hole exactly, which would revive the discarded batches after it. An
//! opened log therefore starts a new segment, whose header records where the previous one was cut.
//! Data beyond the cut is ignored from then on.
//!
//! # Readable data may not be durable
//!
//! A read can return data that is only in the page cache: after a process crash, or after a failed
//! sync, when the kernel marks unwritten pages as clean. Recovery therefore rewrites and syncs, in
//! place, all data whose sync no later batch proves. This happens before any of that data is
//! reported to another node.

use super::directory::Identity;
use super::disk::{Disk, File, failed};
use super::index::{Index, RecordLocation};
#[cfg(doc)]
use super::log::SegmentLog;
use super::record::{self, RECORD_HEADER};
use super::segment::{self, BATCH_HEADER, BadHeader, Batch, FIRST_BATCH, Header};
use super::synced::SyncedTo;
use crate::options::Options;
use bytes::Bytes;
use quorate_base::error::{Corrupt, Error, Result};
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

/// The contents of a log when it was opened.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The recovered state of every raft group that has written to the log.
    pub groups: BTreeMap<PartitionId, GroupLog>,
    /// The torn tail that was discarded, if any.
    pub torn: Option<Torn>,
    /// The number of records read, including obsolete ones.
    pub records: u64,
    /// The number of bytes read.
    pub bytes: u64,
    /// The number of segments read.
    pub segments: usize,
}

/// One group's recovered state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLog {
    /// The latest hard state.
    pub state: Option<Vec<u8>>,
    /// The index up to which a snapshot covers the entries.
    pub covered: u64,
    /// The consecutive entries after `covered`. [`SegmentLog::open`] leaves them on disk, because
    /// they may not fit in memory: read them with [`SegmentLog::read_entries`].
    pub entries: Vec<(u64, Bytes)>,
}

/// A torn tail: unsynced writes that a power loss left incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The segment's path.
    pub file: PathBuf,
    /// The byte offset of the cut.
    pub offset: u64,
    /// The number of bytes discarded, from both complete and incomplete batches.
    pub bytes: u64,
}

impl fmt::Display for Torn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "log tail torn at byte {} of {}, truncated", self.offset, self.file.display())
    }
}

/// The records that recovery loads into memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// Only the state of each group.
    States,
    /// The states and the live entries.
    Entries,
}

/// The result of recovery: the log's contents, index and segments.
pub(super) struct RecoveryScan<F> {
    pub(super) recovered: Recovered,
    pub(super) index: Index,
    pub(super) segments: BTreeMap<u32, Segment<F>>,
}

/// A segment of the log.
pub(super) struct Segment<F> {
    /// The open file, for the current segment only. There may be more segments than file
    /// descriptors.
    pub(super) file: Option<F>,
    /// The offset at which the last batch ends.
    pub(super) end: u64,
    /// The file's length in bytes.
    pub(super) length: u64,
}

/// Recovers the log in `dir`. `synced` is the sync marker's position: unreadable data before it is
/// corruption, not a torn tail. `progress` receives the bytes read and their total.
pub(super) fn read<D: Disk>(
    disk: &D,
    dir: &Path,
    options: &Options,
    synced: Option<SyncedTo>,
    load: Load,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<RecoveryScan<D::File>> {
    let mut reading = RecoveryScan {
        recovered: Recovered::default(),
        index: Index::default(),
        segments: find_segments(disk, dir, &options.owner)?,
    };
    let mut oldest = 0;
    let last = reading.segments.keys().next_back().copied();
    let newest = synced.map_or(0, |synced| synced.segment).max(options.newest);
    if last.unwrap_or_default() < newest {
        let missing = segment::path(dir, newest);
        return Err(corrupt(&missing, 0, "the file is missing, but contained log records"));
    }
    let (mut done, total) = (0, reading.segments.values().map(|segment| segment.length).sum());
    for (&number, segment) in &mut reading.segments {
        let path = segment::path(dir, number);
        if Some(number) == last {
            // Read the whole file. The real end is determined below.
            segment.end = segment.length;
        }
        let file = disk.open(&path).map_err(failed("open", &path))?;
        let bytes = file.read_range(0, segment.end).map_err(failed("read", &path))?;
        let mut at = FIRST_BATCH;
        let mut proven_synced = FIRST_BATCH;
        while let Some(batch) = Batch::after(&bytes, number, at) {
            apply(&batch, &path, &mut reading.index)?;
            at = batch.offset + batch.bytes();
            proven_synced = proven_synced.max(batch.synced);
            oldest = oldest.max(batch.oldest);
            reading.recovered.records += u64::from(batch.count);
            if at == segment.end {
                break;
            }
        }
        if Some(number) == last {
            let promised = synced.filter(|synced| synced.segment == number);
            if promised.is_some_and(|synced| synced.end > at) {
                return Err(corrupt(&path, at, "incomplete batch in synced data"));
            }
            reading.recovered.torn = classify_tail(&bytes, number, at, &path)?;
            segment.end = at;
            if !disk.is_read_only() {
                rewrite_unproven(&file, &bytes[..at as usize], proven_synced.min(at))
                    .map_err(failed("write", &path))?;
            }
        } else if at != segment.end {
            return Err(corrupt(&path, at, "incomplete batch in synced data"));
        }
        reading.recovered.bytes += at;
        reading.recovered.segments += 1;
        done += segment.length;
        progress(done, total);
    }
    if let Some(first) = reading.segments.keys().next().filter(|first| **first > oldest.max(1)) {
        let missing = segment::path(dir, first - 1);
        return Err(corrupt(&missing, 0, "the file is missing, but is required for recovery"));
    }
    if let Some((group, log)) = reading.index.groups().find(|(_, log)| log.hole().is_some()) {
        let index = log.hole().unwrap_or_default();
        let problem = format!("entry {index} of partition {group} is missing");
        return Err(corrupt(dir, 0, &problem));
    }
    reading.index.finish_recovery();
    collect_groups(&mut reading, disk, dir, load)?;
    Ok(reading)
}

/// Lists the segments in `dir` and validates their headers. Sets the end offset of every segment
/// except the last.
fn find_segments<D: Disk>(
    disk: &D,
    dir: &Path,
    owner: &Identity,
) -> Result<BTreeMap<u32, Segment<D::File>>> {
    let names = disk.list(dir).map_err(failed("list", dir))?;
    let mut segments: BTreeMap<u32, Segment<D::File>> = BTreeMap::new();
    for number in names.iter().filter_map(|name| segment::number(name)) {
        let path = segment::path(dir, number);
        let file = disk.open(&path).map_err(failed("open", &path))?;
        let block = file.read_range(0, FIRST_BATCH).map_err(failed("read", &path))?;
        let header = Header::decode(&block).map_err(|bad| match bad {
            BadHeader::Damaged(problem) => corrupt(&path, 0, problem),
            BadHeader::Format(format) => Error::Directory(format!(
                "{} has unknown format {format}; upgrade Quorate",
                path.display()
            )),
        })?;
        let found = Identity { cluster: header.cluster, node: header.node };
        if found != *owner {
            let path = path.display();
            return Err(Error::Directory(format!("{path} belongs to {found}, not to {owner}")));
        }
        if header.number != number {
            let problem = format!(
                "the file name does not match segment number {} in the header",
                header.number
            );
            return Err(corrupt(&path, 0, &problem));
        }
        if let Some((&previous, segment)) = segments.iter_mut().next_back() {
            if previous + 1 != number {
                let missing = segment::path(dir, previous + 1);
                return Err(corrupt(&missing, 0, "the file is missing"));
            }
            segment.end = header.previous_end;
        }
        let length = file.length().map_err(failed("read", &path))?;
        segments.insert(number, Segment { file: None, end: 0, length });
    }
    Ok(segments)
}

/// Adds a batch's records to the index.
fn apply(batch: &Batch<'_>, path: &Path, index: &mut Index) -> Result<()> {
    let body = batch.offset + BATCH_HEADER as u64;
    for record in record::records(batch.body) {
        let record = record.map_err(|at| {
            corrupt(path, body + at as u64, "invalid record in a batch with a valid checksum")
        })?;
        let offset = (body + record.at as u64) as u32;
        index.apply(&record, RecordLocation::of(&record, batch.segment, offset));
    }
    Ok(())
}

/// Classifies the bytes after the last segment's valid prefix, which ends at `at`. Returns `None`
/// for a clean end, the tail if it is torn, or an error for corruption.
fn classify_tail(bytes: &[u8], number: u32, at: u64, path: &Path) -> Result<Option<Torn>> {
    let mut end = at + segment::torn_length(bytes, number, at);
    for batch in segment::search(bytes, number, at) {
        if batch.synced > at {
            let problem = format!(
                "incomplete batch, which the batch at byte {} records as synced",
                batch.offset
            );
            return Err(corrupt(path, at, &problem));
        }
        end = end.max(batch.offset + batch.bytes());
    }
    let torn = Torn { file: path.to_owned(), offset: at, bytes: end - at };
    Ok((torn.bytes > 0).then_some(torn))
}

/// Rewrites and syncs the bytes from `proven_synced` onwards, which no later batch proves to be
/// durable. After a crash or a failed sync, they may exist only in the page cache.
fn rewrite_unproven<F: File>(file: &F, bytes: &[u8], proven_synced: u64) -> std::io::Result<()> {
    if enabled(Rule::RecoveryRewritesUnsyncedData) {
        file.write_at(&bytes[proven_synced as usize..], proven_synced)?;
    }
    file.sync_data()
}

/// Loads each group's state, and its live entries if `load` asks for them.
fn collect_groups<D: Disk>(
    reading: &mut RecoveryScan<D::File>,
    disk: &D,
    dir: &Path,
    load: Load,
) -> Result<()> {
    let payload = |place: RecordLocation| -> Result<Bytes> {
        let path = segment::path(dir, place.segment);
        let file = disk.open(&path).map_err(failed("open", &path))?;
        Ok(Bytes::from(read_record(&file, dir, place)?).slice(RECORD_HEADER..))
    };
    for (id, group) in reading.index.groups() {
        let state = group.state().map(payload).transpose()?.map(Vec::from);
        let entries = group.needed().filter(|_| load == Load::Entries);
        let entries = entries.map(|(index, place)| Ok((index, payload(place)?)));
        let log =
            GroupLog { state, covered: group.covered(), entries: entries.collect::<Result<_>>()? };
        reading.recovered.groups.insert(id, log);
    }
    Ok(())
}

/// Reads a record, with its header, from a segment of the log in `dir`, and verifies its checksum.
pub(super) fn read_record<F: File>(file: &F, dir: &Path, place: RecordLocation) -> Result<Vec<u8>> {
    let path = segment::path(dir, place.segment);
    let offset = u64::from(place.offset);
    let end = offset + u64::from(place.bytes);
    let bytes = file.read_range(offset, end).map_err(failed("read", &path))?;
    match record::read(&bytes) {
        Some(_) => Ok(bytes),
        None => Err(corrupt(&path, offset, "record checksum mismatch")),
    }
}

pub(super) fn corrupt(file: &Path, offset: u64, problem: &str) -> Error {
    Error::Corrupt(Corrupt { file: file.to_owned(), offset, problem: problem.to_owned() })
}

#[cfg(test)]
mod tests;
