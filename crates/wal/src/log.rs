//! A node's write-ahead log, in which all raft groups share one active file and one sync.
//!
//! By default, a client's write waits for [`SegmentLog::sync`], so the design minimises the cost of
//! a sync:
//!
//! - **Group commit.** All pending records are written together and share one sync.
//! - **Preallocation.** The log's files (*segments*) are filled with zeros ahead of the writes, or
//!   reused. Most syncs then flush only data, with no change of length or extents. Large batches
//!   skip the zeros, because writing them would take longer than flushing the metadata.
//! - **Direct I/O.** If every batch is synced, it is written in whole blocks with `O_DIRECT` (see
//!   `aligned_buffer`), so a sync only flushes the disk's cache. The page cache would help little,
//!   because the log is rarely read back.
//! - **Overlap.** On a slow disk, several batches are in flight at once (see `overlap`).
//! - **Space first.** Space is allocated before a batch is written, so [`Error::DiskFull`] never
//!   leaves a partial batch.
//!
//! # Garbage collection
//!
//! [`SegmentLog::collect`] drops the oldest segment once it has no *live* records, which recovery
//! still needs. An idle group would pin a segment forever, so if few remain, they are copied to the
//! end of the log.
//!
//! A segment with many live records stays until the log is too long. Each group then takes the
//! cheaper option. If its log is small relative to its snapshot, its records are copied too.
//! Otherwise the caller is asked to snapshot it.
//!
//! Dropping a segment only renames it. Freeing a large file can take as long as many syncs, so
//! another thread does that ([`remove_dropped`]).
//!
//! See `recovery` for replay, and `segment` and `record` for the format.

use super::aligned_buffer::AlignedBuffer;
use super::directory::Identity;
use super::disk::{BLOCK, Disk, File, NodeDisk, failed, write_failed};
use super::index::{Index, RecordLocation};
use super::overlap::{LayoutRule, PendingWrite};
use super::record::{self, Kind, RECORD_HEADER, Records};
use super::recovery::{self, Load, Recovered, Segment, read_record};
use super::segment::{
    self, BATCH_BYTES_MAX, BATCH_BYTES_TARGET, BATCH_HEADER, Batch, END, FIRST_BATCH, Header,
};
use super::synced::{SyncMarker, SyncedTo};
use crate::options::Options;
use bytes::Bytes;
use quorate_base::error::{Error, Result};
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// A log's disk usage and activity counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of segments.
    pub segments: usize,
    /// The total length of the segment files, in bytes.
    pub bytes: u64,
    /// The bytes written to the current set of segments, whether live or not.
    pub written: u64,
    /// The number of file and directory syncs since the log was opened.
    pub syncs: u64,
    /// Batches written since the log was opened.
    pub batches: u64,
    /// Bytes of batches written since the log was opened.
    pub appended: u64,
    /// Bytes of zeros written for preallocation.
    pub preallocated: u64,
    /// Bytes of live records that garbage collection has copied to the end of the log since it was
    /// opened.
    pub copied: u64,
}

/// The result of one garbage collection step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// Whether a segment was dropped. If so, another step may drop more.
    pub dropped: bool,
    /// The number of records copied to the end of the log. If nonzero, another step may make
    /// further progress.
    pub copied: usize,
    /// The dropped segment's new path, to pass to [`remove_dropped`]. `None` if no segment was
    /// dropped or the file will be reused.
    pub file_to_remove: Option<PathBuf>,
    /// The smallest set of groups whose snapshots would free the oldest segment. Each is listed
    /// with its live bytes in that segment, largest first.
    pub pinned_by: Vec<(PartitionId, usize)>,
}

/// A node's write-ahead log.
///
/// **Write and sync errors are fatal**, except for [`Error::DiskFull`]. The data is then in an
/// unknown state, so every later write or sync fails too, and the node stops.
pub struct SegmentLog<D: Disk = NodeDisk> {
    disk: D,
    dir: PathBuf,
    options: Options,
    /// All segments by number. Writes go to the last one.
    segments: BTreeMap<u32, Segment<D::File>>,
    /// The number of the segment being written.
    current: u32,
    /// The offset up to which the current segment is synced.
    synced: u64,
    /// The sync marker, which records `synced` on disk.
    sync_marker: Option<SyncMarker<D::File>>,
    /// The number of the oldest segment that is still needed. Each batch records it, so that
    /// recovery can detect a missing segment.
    oldest: u32,
    /// The cached list of groups that pin the oldest segment, with their live bytes in it. It is
    /// discarded when a snapshot is recorded or a segment is dropped.
    pinned_by: Option<Vec<(PartitionId, usize)>>,
    /// The free space on the disk in bytes, or `u64::MAX` if it is unknown.
    free_bytes: u64,
    index: Index,
    /// The size of each group's latest snapshot, in bytes.
    snapshots: BTreeMap<PartitionId, u64>,
    /// Whether a dropped segment is available for reuse.
    has_spare: bool,
    /// A second handle to the current segment, opened for direct I/O.
    direct: Option<D::File>,
    /// The buffer for the batch being written.
    frame: AlignedBuffer,
    /// The overlapping writes that are not known to be synced, oldest first.
    in_flight: VecDeque<Arc<PendingWrite<D::File>>>,
    /// Further handles to the current segment, which no write in flight uses.
    idle_files: Vec<Arc<D::File>>,
    /// The error that disabled the log, if any.
    broken: Option<String>,
    usage: Usage,
}

/// The size in bytes from which a batch extends its segment without writing zeros first. On ext4, a
/// sync of 4 KiB took up to twice as long without the zeros, and a sync of 256 KiB took a third
/// less.
const LARGE_BATCH_BYTES: u64 = 32 << 10;

/// The current segment becomes eligible for collection once it holds the segment size divided by
/// this value.
const CURRENT_SEGMENT_DIVISOR: u64 = 4;

/// One collection step copies about the segment size divided by this value.
const COPY_STEP_DIVISOR: u64 = 16;

/// The log may grow to this multiple of the total snapshot size. Snapshots triggered by log length
/// then write at most half as many bytes as the log.
const LOG_PER_SNAPSHOTS: u64 = 2;

/// A group's live entries are cheap to copy forward if they total at most its snapshot size divided
/// by this value. Otherwise the group is asked to snapshot. The threshold is below the full size
/// because a snapshot is written once, whereas a copy recurs on every pass through the log.
const CHEAP_COPY_DIVISOR: u64 = 4;

/// Groups that fail to snapshot are copied forward instead once the log is twice its limit,
/// provided that their live entries total at most the log size divided by this value.
const FORCED_COPY_DIVISOR: u64 = 4;

/// The file name of the next segment before it is numbered: a dropped segment, or a new file being
/// prepared.
const SPARE: &str = "spare";

/// The suffix of a dropped segment that awaits deletion.
const DROPPED: &str = ".dropped";

/// Deletes a dropped segment (`Collected::file_to_remove`). The deletion is not synced: if a power
/// loss restores the file, opening the log deletes it again.
pub fn remove_dropped<D: Disk>(disk: &D, left: &Path) -> Result<()> {
    disk.remove(left).map_err(failed("remove", left))
}

impl<D: Disk> SegmentLog<D> {
    /// Opens and recovers the log in `dir`, creating the directory and the log if needed.
    ///
    /// # Errors
    /// - [`Error::Corrupt`], with the file and offset, if the log is damaged.
    /// - [`Error::Directory`] if the log belongs to another node.
    /// - [`Error::DiskFull`] if there is no space for a new segment.
    pub fn open(disk: D, dir: &Path, options: Options) -> Result<(SegmentLog<D>, Recovered)> {
        assert!(options.segment_bytes <= BATCH_BYTES_MAX as u64, "segment offsets fit in a u32");
        disk.make_dir(dir).map_err(failed("make", dir))?;
        for name in disk.list(dir).map_err(failed("list", dir))? {
            if name.ends_with(DROPPED) {
                remove_dropped(&disk, &dir.join(name))?;
            }
        }
        let opened = options.synced.as_ref().map(|path| SyncMarker::open(&disk, path));
        let (sync_marker, synced) = opened.transpose()?.unzip();
        let reading =
            recovery::read(&disk, dir, &options, synced.flatten(), Load::States, &mut |_, _| {})?;
        let last = reading.segments.iter().next_back();
        let (current, previous_end) = last.map_or((0, 0), |(number, last)| (*number, last.end));
        let first = reading.segments.keys().next();
        let mut log = SegmentLog {
            disk,
            dir: dir.to_owned(),
            oldest: first.copied().unwrap_or(1),
            pinned_by: None,
            free_bytes: u64::MAX,
            options,
            segments: reading.segments,
            current,
            synced: 0,
            sync_marker,
            index: reading.index,
            snapshots: BTreeMap::new(),
            has_spare: false,
            direct: None,
            frame: AlignedBuffer::default(),
            in_flight: VecDeque::new(),
            idle_files: Vec::new(),
            broken: None,
            usage: Usage::default(),
        };
        log.start_segment(previous_end)?;
        Ok((log, reading.recovered))
    }

    /// Returns the contents of the log in `dir` without opening it for appends. With a read-only
    /// `disk`, no file is changed. `progress` receives the bytes read and their total.
    ///
    /// # Errors
    /// As [`SegmentLog::open`].
    pub fn read_contents(
        disk: &D,
        dir: &Path,
        options: &Options,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Recovered> {
        let synced = options.synced.as_ref().map(|path| SyncedTo::read(disk, path)).transpose()?;
        Ok(recovery::read(disk, dir, options, synced.flatten(), Load::Entries, progress)?.recovered)
    }

    /// Appends the records as one batch, or as several if they exceed 16 MiB. Each batch is
    /// recovered entirely or not at all. The records are durable after the next
    /// [`SegmentLog::sync`].
    ///
    /// # Errors
    /// [`Error::DiskFull`] if only a prefix of the records was written.
    pub fn write(&mut self, records: &Records) -> Result<()> {
        self.write_rest(records, &mut 0)
    }

    /// Like [`SegmentLog::write`], but skips the `written` batches of an earlier attempt, and adds
    /// to their number. A repeated batch could append an entry that its own later record has
    /// covered.
    pub fn write_rest(&mut self, records: &Records, written: &mut usize) -> Result<()> {
        self.await_writes()?;
        for (body, count) in records.chunks(BATCH_BYTES_TARGET).skip(*written) {
            self.append(body, count)?;
            *written += 1;
        }
        Ok(())
    }

    /// Gives the records a place in the log, and returns their write for another thread to
    /// [run](PendingWrite::run). They are durable once [`SegmentLog::finish_writes`] has removed it.
    ///
    /// Returns `None` if the records would be a segment's first batch, or need several batches. The caller
    /// must then use [`SegmentLog::write`].
    ///
    /// # Errors
    /// [`Error::DiskFull`] if the log is unchanged.
    pub fn begin_write(&mut self, records: &Records) -> Result<Option<Arc<PendingWrite<D::File>>>> {
        self.usable()?;
        let end = self.segments[&self.current].end;
        let has_gap = !self.in_flight.is_empty() && enabled(LayoutRule::WritesInFlightShareNoBlock);
        let offset = if has_gap { segment::next_free_block(end) } else { end };
        let limit = self.options.segment_bytes.min(offset + BATCH_BYTES_TARGET as u64);
        // The first batch also shows whether the segment accepts direct I/O.
        if end == FIRST_BATCH || offset + (BATCH_HEADER + records.bytes()) as u64 > limit {
            return Ok(None);
        }
        let file = match self.idle_files.pop() {
            Some(file) => file,
            None => {
                let direct =
                    self.direct.as_ref().and_then(|_| self.disk.open_direct(&self.current_path()));
                // An ordinary write needs no further descriptor.
                let Some(file) = direct.or_else(|| self.open_segment(self.current).ok()) else {
                    return Ok(None);
                };
                Arc::new(file)
            }
        };
        self.place(records.as_bytes(), records.len() as u32, offset)?;
        let write = Arc::new(PendingWrite {
            file,
            blocks: AlignedBuffer::copy_of(self.frame.end(END)),
            offset: offset - offset % BLOCK as u64,
            end: self.segments[&self.current].end,
            outcome: OnceLock::new(),
        });
        self.in_flight.push_back(write.clone());
        Ok(Some(write))
    }

    /// Removes the writes from [`SegmentLog::begin_write`] that are synced, up to the first that is not.
    /// A failure of any write in flight fails all of them.
    pub fn finish_writes(&mut self) -> Result<()> {
        self.usable()?;
        let mut synced = 0;
        for (index, write) in self.in_flight.iter().enumerate() {
            match write.outcome.get() {
                Some(Err(error)) => {
                    let cause = io::Error::other(error.to_string());
                    let error = failed("write and sync", &self.current_path())(cause);
                    return self.disable_on_error(Err(error));
                }
                Some(Ok(()))
                    if index == synced || !enabled(Rule::OverlappingWritesFinishInOrder) =>
                {
                    synced = index + 1
                }
                _ => {}
            }
        }
        if let Some(last) = synced.checked_sub(1) {
            self.note_synced(self.in_flight[last].end)?;
        }
        self.usage.syncs += synced as u64;
        self.idle_files.extend(self.in_flight.drain(..synced).map(|write| write.file.clone()));
        Ok(())
    }

    /// Waits until no write is in flight. Runs any write that no thread has started.
    pub fn await_writes(&mut self) -> Result<()> {
        self.usable()?;
        self.in_flight.iter().for_each(|write| write.run());
        self.finish_writes()
    }

    /// Returns the number of writes from [`SegmentLog::begin_write`] that are not known to be synced.
    pub fn writes_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Makes all previous writes durable.
    pub fn sync(&mut self) -> Result<()> {
        self.await_writes()?;
        let segment = &self.segments[&self.current];
        if self.synced == segment.end {
            return Ok(());
        }
        let end = segment.end;
        let outcome = self.file().sync_data();
        let outcome = outcome.map_err(|error| failed("sync", &self.current_path())(error));
        self.usage.syncs += 1;
        if enabled(Rule::SyncErrorsStopTheLog) {
            self.disable_on_error(outcome)?;
        }
        self.note_synced(end)
    }

    fn note_synced(&mut self, end: u64) -> Result<()> {
        self.synced = end;
        let noted = self.sync_marker.as_ref().map(|file| {
            let to = SyncedTo { segment: self.current, end };
            file.write(to)
        });
        self.disable_on_error(noted.transpose()).map(drop)
    }

    /// Returns the number of the segment being written. The caller must persist this number before
    /// relying on any record in the segment.
    pub fn newest(&self) -> u32 {
        self.current
    }

    /// Syncs the log, then appends and syncs an empty batch that proves the first sync. After this
    /// clean shutdown, damage to the last records is reported as corruption rather than as a torn
    /// tail.
    ///
    /// If the disk is too full for the empty batch, the earlier records are still durable.
    pub fn finish(&mut self) -> Result<()> {
        self.sync()?;
        self.append(&[], 0)?;
        self.sync()
    }

    /// Records the size of a group's latest snapshot, as an estimate of the cost of its next one.
    /// Garbage collection uses it to choose between a snapshot and copying, and to limit the log's
    /// length.
    pub fn set_snapshot_size(&mut self, group: PartitionId, bytes: u64) {
        self.snapshots.insert(group, bytes);
        self.pinned_by = None;
    }

    /// Returns whether the log is long enough to justify snapshots and copying to free its oldest
    /// segment.
    pub fn is_long(&self) -> bool {
        self.usage().written > self.long_bytes()
    }

    /// Limits the log to half of the `bytes` that are free before a disk alarm. The snapshots that
    /// replace a log can be as large as the log, so a longer one might never be released. The limit
    /// includes the segments that are retained for followers, which could otherwise keep the alarm
    /// raised after keys have been deleted.
    pub fn set_free_space(&mut self, bytes: u64) {
        self.free_bytes = bytes;
    }

    fn long_bytes(&self) -> u64 {
        self.options.long_bytes.max(self.allowed_by_snapshots()).min(self.free_bytes / 2)
    }

    /// Returns whether to stop waiting for snapshots from `holders` and copy their records instead.
    /// A group without a leader never takes a snapshot. The wait ends once the log is twice its
    /// limit, provided that the groups' live entries are a small part of it.
    fn should_force_copy(&self, holders: &[(PartitionId, usize)]) -> bool {
        let written = self.usage().written;
        let needs_little = |(group, _): &(PartitionId, usize)| {
            let little = written / FORCED_COPY_DIVISOR / holders.len() as u64;
            self.index.group(*group).is_none_or(|log| !log.needs_more_than(little))
        };
        written / 2 > self.long_bytes() && holders.iter().all(needs_little)
    }

    /// Returns whether a busy log should postpone collection.
    ///
    /// Snapshots free many segments at once, but only one spare is kept. Dropping one segment per
    /// new segment reuses them all, whereas dropping them together means zero-filling as many new
    /// ones.
    pub fn may_defer_collection(&self) -> bool {
        self.has_spare && self.usage().written <= self.allowed_by_snapshots() && !self.is_long()
    }

    fn allowed_by_snapshots(&self) -> u64 {
        LOG_PER_SNAPSHOTS * self.snapshots.values().sum::<u64>()
    }

    /// Runs one garbage collection step, if the log is larger than [`Options::retain_bytes`] or
    /// half of the free disk space.
    ///
    /// The oldest segment is dropped if its live records total at most a sixteenth of a segment;
    /// they are copied forward first. The current segment qualifies too once it is a quarter full,
    /// so that an idle log stays small.
    ///
    /// If the log is too long, larger amounts are copied unless a snapshot is cheaper. Because
    /// writes wait for this call, it drops at most one segment and copies about a sixteenth of one.
    pub fn collect(&mut self) -> Result<Collected> {
        self.await_writes()?;
        let mut collected = Collected::default();
        let Some((&number, oldest)) = self.segments.first_key_value() else { return Ok(collected) };
        let is_current = number == self.current;
        let short_bytes = self.options.segment_bytes / CURRENT_SEGMENT_DIVISOR;
        // A full disk needs the space of a spare or a reused file back, and accepts no writes that
        // would fill it.
        let is_disk_full = self.free_bytes < self.options.segment_bytes;
        let wastes_space =
            self.has_spare || oldest.length > short_bytes + 2 * self.options.step_bytes;
        let is_short = oldest.end - FIRST_BATCH < short_bytes && !(is_disk_full && wastes_space);
        let retain_bytes = self.options.retain_bytes.min(self.free_bytes / 2);
        if is_current && is_short || self.usage().bytes <= retain_bytes {
            return Ok(collected);
        }
        // Do not copy in bulk from the current segment, whose live data is still growing.
        let allow_large_copy = self.is_long() && !is_current;
        if self.pinned_by.as_ref().is_some_and(|holders| self.should_force_copy(holders)) {
            self.pinned_by = Some(Vec::new());
        }
        if let Some(holders) = &self.pinned_by
            && !(holders.is_empty() && allow_large_copy)
        {
            collected.pinned_by.clone_from(holders);
            return Ok(collected);
        }
        let needed: Vec<(PartitionId, RecordLocation)> = self.index.needed_in(number).collect();
        let bytes: usize = needed.iter().map(|(_, place)| place.bytes as usize).sum();
        let exceeds_copy_step = bytes > self.copied_bytes_max();
        if exceeds_copy_step && self.pinned_by.is_none() {
            collected.pinned_by = self.holders(&needed);
            if self.should_force_copy(&collected.pinned_by) {
                collected.pinned_by.clear();
            }
            self.pinned_by = (!is_current).then(|| collected.pinned_by.clone());
            if !(collected.pinned_by.is_empty() && allow_large_copy) {
                return Ok(collected);
            }
        }
        let records = self.copy_some(number, needed)?;
        collected.copied = records.len();
        self.usage.copied += records.bytes() as u64;
        if exceeds_copy_step {
            self.append(records.as_bytes(), records.len() as u32)?;
            return Ok(collected);
        }
        if is_current {
            self.leave_current()?;
        }
        // Sync the batch before dropping the segment. The batch records that the segment is
        // obsolete, which lets recovery detect a segment that is missing for any other reason.
        let before = std::mem::replace(&mut self.oldest, number + 1);
        self.append(records.as_bytes(), records.len() as u32)
            .inspect_err(|_| self.oldest = before)?;
        self.sync()?;
        let outcome = self.drop_segment(number, !is_current && !is_disk_full);
        collected.file_to_remove = self.disable_on_error(outcome)?;
        collected.dropped = true;
        self.pinned_by = None;
        Ok(collected)
    }

    /// Returns the index of a group's first readable entry. Earlier entries were dropped with their
    /// segments.
    #[cfg(test)]
    pub(crate) fn first_index(&self, group: PartitionId) -> u64 {
        self.index.group(group).map_or(1, |log| log.first())
    }

    /// Returns the index of a group's next entry.
    pub fn next_index(&self, group: PartitionId) -> u64 {
        self.index.group(group).map_or(1, |log| log.next())
    }

    /// Reads a group's entries in `low..high` for a lagging follower, stopping at the end of the
    /// log or after the entry that reaches `bytes_max`. The result is empty if `low` was dropped or
    /// is not yet written. No write may be in flight.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if an entry's checksum does not match.
    pub fn read_entries(
        &self,
        group: PartitionId,
        low: u64,
        high: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>> {
        assert!(self.in_flight.is_empty(), "the index lists records that are not written yet");
        let mut entries = Vec::new();
        let mut bytes = 0;
        let Some(log) = self.index.group(group) else { return Ok(entries) };
        let mut open = None;
        for index in low..high.min(log.next()) {
            let Some(place) = log.entry(index) else { break };
            if bytes >= bytes_max {
                break;
            }
            let file = match open.take().filter(|(segment, _)| *segment == place.segment) {
                Some((_, file)) => file,
                None => self.open_segment(place.segment)?,
            };
            let record = read_record(&file, &self.dir, place)?;
            open = Some((place.segment, file));
            bytes += record.len();
            entries.push((index, Bytes::from(record).slice(RECORD_HEADER..)));
        }
        Ok(entries)
    }

    /// Returns the log's disk usage and activity counters.
    pub fn usage(&self) -> Usage {
        Usage {
            segments: self.segments.len(),
            bytes: self.segments.values().map(|segment| segment.length).sum(),
            written: self.segments.values().map(|segment| segment.end).sum(),
            ..self.usage
        }
    }

    /// Returns the number of syncs so far, which is cheaper than [`SegmentLog::usage`].
    pub fn syncs(&self) -> u64 {
        self.usage.syncs
    }

    fn usable(&self) -> Result<()> {
        match &self.broken {
            None => Ok(()),
            Some(reason) => Err(Error::Io(
                format!("the log in {} is disabled after an I/O error", self.dir.display()),
                io::Error::other(reason.clone()),
            )),
        }
    }

    /// Returns `outcome` unchanged. If it is an error, disables the log, so that every later write
    /// or sync fails.
    fn disable_on_error<T>(&mut self, outcome: Result<T>) -> Result<T> {
        outcome.inspect_err(|error| self.broken = Some(error.to_string()))
    }

    /// Appends `body`, which contains `count` records, as one batch.
    fn append(&mut self, body: &[u8], count: u32) -> Result<()> {
        let bytes = (BATCH_HEADER + body.len()) as u64;
        if bytes > BATCH_BYTES_MAX as u64 {
            let problem =
                format!("record of {} bytes exceeds the maximum of {BATCH_BYTES_MAX}", body.len());
            let outcome = Err(io::Error::other(problem));
            return self.disable_on_error(outcome.map_err(failed("write", &self.current_path())));
        }
        let end = self.segments[&self.current].end;
        if end + bytes > self.options.segment_bytes && end > FIRST_BATCH {
            self.sync()?;
            self.start_segment(end)?;
        }
        let offset = self.segments[&self.current].end;
        self.place(body, count, offset)?;
        let outcome = self.write_frame(offset - offset % BLOCK as u64);
        let outcome = outcome.map_err(|error| write_failed(&self.current_path(), bytes)(error));
        self.disable_on_error(outcome)?;
        self.frame.shrink();
        Ok(())
    }

    /// Encodes a batch for `offset` in the current segment into the write buffer, and adds it to the index.
    fn place(&mut self, body: &[u8], count: u32, offset: u64) -> Result<()> {
        let bytes = (BATCH_HEADER + body.len()) as u64;
        let gap = offset - self.segments[&self.current].end;
        self.ensure_space(gap + bytes + END as u64)?;
        let batch = Batch {
            segment: self.current,
            offset,
            gap: gap as u32,
            count,
            synced: self.synced,
            oldest: self.oldest,
            body,
        };
        batch.encode(self.frame.begin(offset, bytes as usize + END));
        for record in record::unverified(body) {
            let Ok(record) = record else {
                unreachable!("records are read as they were written");
            };
            if matches!(record.kind, Kind::Covered | Kind::Reset) {
                self.pinned_by = None;
            }
            let offset = offset as u32 + (BATCH_HEADER + record.at) as u32;
            self.index.admit(&record, RecordLocation::of(&record, self.current, offset));
        }
        self.current_mut().end = offset + bytes;
        self.usage.batches += 1;
        self.usage.appended += bytes;
        Ok(())
    }

    /// Writes the buffered blocks at `offset` in the current segment.
    fn write_frame(&mut self, offset: u64) -> io::Result<()> {
        let blocks = self.frame.end(END);
        let file = open_file(&self.segments[&self.current]);
        write_direct_or_cached(&mut self.direct, file, |file| file.write_at(blocks, offset))
    }

    fn current_path(&self) -> PathBuf {
        segment::path(&self.dir, self.current)
    }

    fn current_mut(&mut self) -> &mut Segment<D::File> {
        let Some(segment) = self.segments.get_mut(&self.current) else {
            unreachable!("the current segment is never dropped");
        };
        segment
    }

    /// Ensures that the current segment has `bytes` preallocated bytes after its last batch.
    fn ensure_space(&mut self, bytes: u64) -> Result<()> {
        let Segment { end, length, .. } = &self.segments[&self.current];
        let (needed, length) = (end + bytes, *length);
        if needed <= length {
            return Ok(());
        }
        let is_large = bytes >= LARGE_BATCH_BYTES;
        let to = if is_large {
            needed.next_multiple_of(BLOCK as u64)
        } else {
            self.preallocated_length(needed)
        };
        let extend = if is_large { File::reserve } else { File::preallocate };
        let path = segment::path(&self.dir, self.current);
        let file = open_file(&self.segments[&self.current]);
        write_direct_or_cached(&mut self.direct, file, |file| extend(file, length, to))
            .map_err(write_failed(&path, to - length))?;
        self.current_mut().length = to;
        self.usage.preallocated += if is_large { 0 } else { to - length };
        Ok(())
    }

    /// Returns the length to preallocate for a file that must hold `needed` bytes.
    fn preallocated_length(&self, needed: u64) -> u64 {
        // Round up to whole blocks, the unit of every write.
        needed.next_multiple_of(self.options.step_bytes.max(1)).next_multiple_of(BLOCK as u64)
    }

    /// Starts the next segment. The current one must be synced up to `previous_end`.
    ///
    /// The file is renamed to its number only after its header is durable, so every numbered file
    /// is a valid segment.
    fn start_segment(&mut self, previous_end: u64) -> Result<()> {
        let number = self.current + 1;
        let Identity { cluster, node } = self.options.owner.clone();
        let header = Header { number, previous_end, node, cluster };
        let mut block = header.encode();
        block.resize(block.len() + END, 0);

        let spare = self.dir.join(SPARE);
        let names = self.disk.list(&self.dir).map_err(failed("list", &self.dir))?;
        let file = if names.iter().any(|name| name == SPARE) {
            self.disk.open(&spare)
        } else {
            self.disk.create(&spare)
        };
        let file = file.map_err(write_failed(&spare, block.len() as u64))?;
        let length = file.length().map_err(failed("read", &spare))?;
        // After a full disk, the spare file may have any length.
        let to = self.preallocated_length(block.len() as u64).max(length);
        let to = to.next_multiple_of(BLOCK as u64);
        file.preallocate(length, to).map_err(write_failed(&spare, to - length))?;
        file.write_at(&block, 0).map_err(write_failed(&spare, block.len() as u64))?;

        let path = segment::path(&self.dir, number);
        let outcome = file.sync_data().map_err(failed("sync", &spare)).and_then(|()| {
            self.disk.rename(&spare, &path).map_err(failed("name", &path))?;
            if !enabled(Rule::SegmentNamesAreSynced) {
                return Ok(());
            }
            self.disk.sync_dir(&self.dir).map_err(failed("sync", &self.dir))
        });
        self.usage.syncs += 2;
        self.usage.preallocated += to - length;
        self.disable_on_error(outcome)?;
        self.direct = if self.options.direct { self.disk.open_direct(&path) } else { None };
        if let Some(before) = self.segments.get_mut(&self.current) {
            before.file = None;
        }
        self.segments.insert(number, Segment { file: Some(file), end: FIRST_BATCH, length: to });
        self.current = number;
        self.has_spare = false;
        self.idle_files.clear();
        self.synced = FIRST_BATCH;
        Ok(())
    }

    /// Starts a new segment of minimal size, so that garbage collection can drop the current one.
    /// The spare file is deleted instead of reused.
    fn leave_current(&mut self) -> Result<()> {
        self.sync()?;
        let spare = self.dir.join(SPARE);
        let names = self.disk.list(&self.dir).map_err(failed("list", &self.dir))?;
        if names.iter().any(|name| name == SPARE) {
            self.disk.remove(&spare).map_err(failed("remove", &spare))?;
        }
        let end = self.segments[&self.current].end;
        self.start_segment(end)
    }

    fn copied_bytes_max(&self) -> usize {
        (self.options.segment_bytes / COPY_STEP_DIVISOR) as usize
    }

    /// Reads the earliest of a segment's `needed` records for copying forward, up to the limit for
    /// one step.
    fn copy_some(
        &self,
        number: u32,
        mut needed: Vec<(PartitionId, RecordLocation)>,
    ) -> Result<Records> {
        needed.sort_unstable_by_key(|(_, place)| *place);
        let mut records = Records::default();
        let file = self.open_segment(number)?;
        for (group, place) in needed {
            let bytes = read_record(&file, &self.dir, place)?;
            let Some(record) = record::read(&bytes) else {
                unreachable!("a validated record is complete");
            };
            debug_assert_eq!(record.group, group);
            records.copy_forward(&record);
            if records.bytes() > self.copied_bytes_max() {
                break;
            }
        }
        Ok(records)
    }

    /// Returns the groups that must take a snapshot to free a segment with these live records.
    /// Groups that are cheap to copy are omitted, as are the smallest groups that together fit in
    /// one copy step.
    fn holders(&self, needed: &[(PartitionId, RecordLocation)]) -> Vec<(PartitionId, usize)> {
        let mut bytes: BTreeMap<PartitionId, usize> = BTreeMap::new();
        for (group, place) in needed {
            *bytes.entry(*group).or_default() += place.bytes as usize;
        }
        let is_expensive = |(group, _): &(PartitionId, usize)| {
            let cheap = self.snapshots.get(group).map_or(0, |bytes| bytes / CHEAP_COPY_DIVISOR);
            self.index.group(*group).is_some_and(|log| log.needs_more_than(cheap))
        };
        let mut holders: Vec<_> = bytes.into_iter().filter(is_expensive).collect();
        holders.sort_by_key(|(group, bytes)| (std::cmp::Reverse(*bytes), *group));
        let mut budget = self.copied_bytes_max();
        while let Some((_, bytes)) = holders.pop_if(|(_, bytes)| *bytes <= budget) {
            budget -= bytes;
        }
        holders
    }

    /// Drops the oldest segment, and returns the path to delete unless the file becomes the spare.
    /// It becomes the spare if `keep_spare` is set, no spare exists and the file is not oversized.
    ///
    /// Each drop is synced before the next, so the remaining segment numbers are always
    /// consecutive.
    fn drop_segment(&mut self, number: u32, keep_spare: bool) -> Result<Option<PathBuf>> {
        let path = segment::path(&self.dir, number);
        let spare = self.dir.join(SPARE);
        let names = self.disk.list(&self.dir).map_err(failed("list", &self.dir))?;
        let length = self.segments.remove(&number).map_or(0, |segment| segment.length);
        let usual = length <= self.preallocated_length(self.options.segment_bytes + END as u64);
        let is_spare = keep_spare && usual && !names.iter().any(|name| name == SPARE);
        let to = if is_spare { spare } else { path.with_extension(&DROPPED[1..]) };
        self.disk.rename(&path, &to).map_err(failed("rename", &path))?;
        self.disk.sync_dir(&self.dir).map_err(failed("sync", &self.dir))?;
        self.usage.syncs += 1;
        self.index.forget(number);
        self.has_spare |= is_spare;
        Ok((!is_spare).then_some(to))
    }

    /// Returns the current segment's file.
    fn file(&self) -> &D::File {
        open_file(&self.segments[&self.current])
    }

    /// Opens a segment for reading.
    fn open_segment(&self, number: u32) -> Result<D::File> {
        let path = segment::path(&self.dir, number);
        self.disk.open(&path).map_err(failed("open", &path))
    }
}

/// Returns the open file of `segment`, which must be the current segment.
fn open_file<F>(segment: &Segment<F>) -> &F {
    let Some(file) = &segment.file else { unreachable!("the current segment is open") };
    file
}

/// Runs `write` with direct I/O if available. If the disk has larger blocks or the file system
/// rejects the write, falls back to the page cache for the rest of the segment.
fn write_direct_or_cached<F: File>(
    direct: &mut Option<F>,
    cached: &F,
    write: impl Fn(&F) -> io::Result<()>,
) -> io::Result<()> {
    if let Some(file) = direct {
        match write(file) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => *direct = None,
            outcome => return outcome,
        }
    }
    write(cached)
}

#[cfg(test)]
mod tests;
