//! The WAL writer: the actor that writes a node's log, on its own thread.
//!
//! Worker threads send it the records that their raft groups must persist. Records accumulate in
//! the mailbox during a sync. When the mailbox is drained, they are persisted with one write and
//! one sync (group commit), and each sender is notified. Most entries of tables with
//! `durability: interval` are acknowledged after the write, and synced within a second.
//!
//! If syncs are slow, the actor does not wait for them. It passes each batch to one of a few other threads,
//! and acknowledges the batches in order as they return.
//!
//! Between writes, the actor reads back entries for followers that need entries no longer in
//! memory.
//!
//! On a full disk, a write is retried in reserved space. If a write still fails, or a sync fails,
//! the node stops and nothing more is acknowledged.

use super::drained::run_when_drained;
use super::interval::run_interval;
use super::thread::Thread;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket::{BucketAddress, Fetched, PersistNumbers, Persisted, Pinned};
use crate::actors::messages::snapshot_store::{self, SnapshotStoreAddress};
use crate::metrics::LogCounts;
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, MessageResult};
use bytes::Bytes;
use quorate_base::error::{Error, Result};
use quorate_base::ids::{ClusterIdState, Incarnation, LastSeen, NodeId, PartitionId, ReplicaId};
use quorate_base::partition_map::PartitionMap;
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::placement::Assignment;
use quorate_cluster::watchdog::LARGE_WRITE_BYTES;
use quorate_config::Durability;
use quorate_consensus::{Fetch, Persist};
use quorate_partition::record::must_sync;
use quorate_store::tables::Stopwatch;
use quorate_sys::memory::{self, IdleDetector};
use quorate_wal::directory::HeldReplica;
use quorate_wal::log::Collected;
use quorate_wal::{Directory, Records, SegmentLog};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The interval of background syncs. `durability: interval` promises a sync within one second.
const SYNC_EVERY: Duration = Duration::from_millis(900);

/// How often old segments are garbage collected. Collection also runs when a new segment starts. A
/// log without appends for this long counts as idle.
const COLLECT_EVERY: Duration = Duration::from_secs(2);

/// The delay between dropping two segments. A snapshot can free many at once, and each drop blocks
/// writes for one or two syncs.
const DROP_EVERY: Duration = Duration::from_millis(50);

/// The minimum time budget for serving followers' fetches between two writes. If the preceding
/// write took longer, fetches get as much time as it took.
const READ_FOR: Duration = Duration::from_millis(1);

/// How long one fetch may delay writes. The next constant is the number of entries read between
/// clock checks.
const FETCH_FOR: Duration = Duration::from_millis(10);
const READ_ENTRIES: u64 = 16;

/// The mailbox capacity, in messages. Each Bucket has only a few in flight.
const MAILBOX: usize = 1 << 16;

/// The target size, in bytes, of one group commit and of one message from a Bucket. A single large
/// entry may exceed it.
const RECORDS_BYTES_MAX: usize = 32 << 20;

/// The maximum number of spare record buffers per Bucket. The Bucket fills these while another is
/// being written.
const SPARES_MAX: usize = 4;

/// The most writes in flight. More would gain little, and cloud disks limit their operations per second.
pub const WRITES_IN_FLIGHT_MAX: usize = 4;

/// Writes overlap once this many in a row have taken at least [`SLOW_SYNC_NS`] with their syncs. On a faster
/// disk, waking another thread costs more than it saves.
const SLOW_SYNCS_MIN: u32 = 16;
const SLOW_SYNC_NS: u64 = 500_000;

/// The size in bytes of the largest batch that overlaps. A larger one takes long on any disk, and already shares its
/// sync among many requests.
const OVERLAP_BYTES_MAX: u64 = 64 << 10;

/// A function that stops the node with the given reason.
pub type Stop = fn(&str);

/// The actor that owns the WAL and the data directory.
pub struct WalWriter {
    log: SegmentLog,
    directory: Directory,
    buckets: Vec<BucketAddress>,
    snapshot_store: Option<SnapshotStoreAddress>,
    records: Records,
    /// The pending acknowledgements of each Bucket.
    waiting: Vec<PendingAcks>,
    /// The acknowledgements of each write in flight, oldest first.
    in_flight: VecDeque<Vec<PendingAcks>>,
    /// The threads that run the overlapping writes. The first is next.
    syncers: VecDeque<Thread>,
    /// The number of slow syncs since the last fast one.
    slow_syncs: u32,
    stopwatch: Stopwatch,
    /// Whether a pending record requires a sync, so that the next flush must sync after writing.
    urgent: bool,
    /// The queued reads. A leader has at most one fetch per follower outstanding.
    reads: VecDeque<Read>,
    /// Whether the data directory records a clean shutdown. Nothing may be written after that.
    finished: bool,
    /// The time of the last append. Garbage collection may be deferred while appends are recent.
    appended: Instant,
    /// The active segment at the last garbage collection. Collection runs again as soon as the log
    /// moves to another segment.
    collected_in: u32,
    counts: Arc<LogCounts>,
    idle: IdleDetector,
    epoch: Instant,
    stop: Stop,
    failpoint: Failpoint,
}

/// One Bucket's pending acknowledgements, as (partition, persist number) in order. `written` is due
/// after the next write, and `synced` after the next sync.
#[derive(Clone, Debug, Default)]
struct PendingAcks {
    /// Empty buffers to return to the Bucket. If one thread allocated them and the other freed
    /// them, the kernel would have to zero their pages repeatedly.
    spares: SmallVec<Records, 2>,
    written: PersistNumbers,
    synced: PersistNumbers,
}

impl PendingAcks {
    fn is_empty(&self) -> bool {
        self.written.is_empty() && self.synced.is_empty()
    }

    fn add(&mut self, partition: PartitionId, number: u64, sync: bool) {
        // Acknowledgements are cumulative. Once a partition waits for the sync, its later numbers
        // must wait too.
        let waits = |(other, _): &(PartitionId, u64)| *other == partition;
        match sync || self.synced.iter().any(waits) {
            true => self.synced.push((partition, number)),
            false => self.written.push((partition, number)),
        }
    }
}

/// Appends records to the WAL.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Append {
    /// The index of the sending Bucket.
    bucket: usize,
    records: Records,
    /// For each partition: the highest persist number, and whether its acknowledgement requires a
    /// sync.
    numbers: SmallVec<(PartitionId, u64, bool), 2>,
    /// Whether any of the records requires a sync.
    sync: bool,
}

/// Reports that another thread has run a write and its sync, in this many nanoseconds.
#[derive(Message)]
#[rtype(result = "()")]
struct WriteEnded(u64);

/// Reads log entries back for a follower.
#[derive(Message)]
#[rtype(result = "()")]
struct Read {
    /// The index of the requesting Bucket.
    bucket: usize,
    partition: PartitionId,
    fetch: Fetch,
}

/// A notification of the size in bytes of a partition's new snapshot. The log uses it to estimate
/// the cost of the partition's next snapshot.
#[derive(Message)]
#[rtype(result = "()")]
struct SnapshotMade(PartitionId, u64);

/// Provides the addresses of the Buckets and the snapshot store at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Vec<BucketAddress>, pub Option<SnapshotStoreAddress>);

/// Records the cluster id durably. Returns false if that failed and the node must stop.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct StoreClusterId(pub ClusterIdState);

/// Records durably that the node is ready for cluster formation. Returns false if that failed and
/// the node must stop.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct Ready;

/// Records durably that the cluster is formed, so that later starts need only a majority. The node
/// must not acknowledge any write before the reply, or a restart would treat it as a new node.
/// Returns false if the write failed and the node must stop.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct Formed;

/// Starts a new generation of all replicas, because the cluster is formed and this node has lost
/// its data. Returns the generation, or `None` if the node must stop.
#[derive(Message)]
#[rtype(result = "Option<u32>")]
pub struct ResetReplicas {
    /// The wall-clock time, in seconds since the Unix epoch.
    pub second: u64,
    /// The latest generation that other nodes have seen.
    pub seen: u32,
}

/// Records that the replicas of these partitions are deleted, first in the data directory and then
/// in the log. Returns false if that failed and the node must stop.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct ReleaseReplicas(pub Vec<PartitionId>, pub Arc<ClusterMap>);

/// Records new, empty replicas. Returns each with its generation, or `None` if the node must stop.
#[derive(Message)]
#[rtype(result = "Option<Vec<(PartitionId, HeldReplica, u32)>>")]
pub struct AcquireReplicas {
    /// The id of this node.
    pub node: NodeId,
    /// The replicas, of which neither the log nor the snapshots contain anything.
    pub replicas: Vec<NewReplica>,
    /// The wall-clock time, in seconds since the Unix epoch.
    pub second: u64,
}

/// A replica to create.
#[derive(Clone, Debug)]
pub struct NewReplica {
    /// The partition.
    pub id: PartitionId,
    /// The revision of the cluster map that assigned the partition to this node.
    pub since: u64,
    /// Whether the replica starts a new group, because the partition has no other.
    pub is_alone: bool,
    /// The first voters of a new group with several. The replica is one of them if the list names
    /// the generation of this data directory. Otherwise it waits for a snapshot.
    pub founders: Vec<ReplicaId>,
}

/// Returns the generation of the data directory.
#[derive(Message)]
#[rtype(result = "u32")]
pub struct ReadGeneration;

/// Persists the latest incarnation and generation seen of another node. Log records that depend on
/// them arrive in later messages, so they are never durable first.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Seen(pub NodeId, pub LastSeen);

/// Handles a peer's report of a newer incarnation of this node. Returns the incarnation to use, or
/// `None` if the node must stop.
#[derive(Message)]
#[rtype(result = "Option<Incarnation>")]
pub struct RaiseIncarnation(pub NodeId, pub LastSeen);

/// Persists the decisions on unverified replicas. Returns the new generations of the replaced ones,
/// or `None` if the node must stop.
#[derive(Message)]
#[rtype(result = "Option<Vec<(PartitionId, u32)>>")]
pub struct PersistDecisions {
    /// The partitions whose replica rejoins under a new generation.
    pub replaced: Vec<PartitionId>,
    /// The partitions whose replica keeps its generation.
    pub trusted: Vec<PartitionId>,
    /// The wall-clock time, in seconds since the Unix epoch.
    pub second: u64,
}

/// Syncs all records received so far. Returns false if that failed and the node must stop.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct SyncLog;

/// Flushes the log and records a clean shutdown.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Finish;

impl WalWriter {
    /// Creates the actor for an opened log and its data directory.
    pub fn new(
        log: SegmentLog,
        directory: Directory,
        counts: Arc<LogCounts>,
        syncers: Vec<Thread>,
        stopwatch: Stopwatch,
        stop: Stop,
        failpoint: Failpoint,
    ) -> WalWriter {
        let (buckets, waiting) = (Vec::new(), Vec::new());
        let records = Records::default();
        let (urgent, collected_in) = (false, log.newest());
        WalWriter {
            log,
            directory,
            buckets,
            snapshot_store: None,
            records,
            waiting,
            in_flight: VecDeque::new(),
            syncers: syncers.into(),
            slow_syncs: 0,
            stopwatch,
            urgent,
            reads: VecDeque::new(),
            finished: false,
            appended: Instant::now(),
            collected_in,
            counts,
            idle: IdleDetector::default(),
            epoch: Instant::now(),
            stop,
            failpoint,
        }
    }

    /// Publishes the log's statistics to the shared counters.
    fn publish_stats(&self) {
        let usage = self.log.usage();
        let LogCounts { segments, length, written, syncs, batches, bytes, copied, .. } =
            &*self.counts;
        segments.store(usage.segments as u64, Ordering::Relaxed);
        length.store(usage.bytes, Ordering::Relaxed);
        written.store(usage.written, Ordering::Relaxed);
        syncs.store(usage.syncs, Ordering::Relaxed);
        batches.store(usage.batches, Ordering::Relaxed);
        bytes.store(usage.appended, Ordering::Relaxed);
        copied.store(usage.copied, Ordering::Relaxed);
    }

    /// Writes all pending records, syncs if required, and acknowledges them to the Buckets.
    fn flush(&mut self) {
        if !self.finish_writes(SegmentLog::await_writes) || !self.has_work() {
            return;
        }
        let (bytes, begun) = (self.records.bytes() as u64, (self.stopwatch)());
        if bytes >= LARGE_WRITE_BYTES {
            self.counts.large_write.fetch_max(bytes, Ordering::Relaxed);
        }
        let mut batches = 0;
        let written =
            self.with_reserve(|writer| writer.log.write_rest(&writer.records, &mut batches));
        if let Err(error) = written.and_then(|()| self.with_reserve(WalWriter::note_segment)) {
            return (self.stop)(&error.to_string());
        }
        self.records.clear();
        self.acknowledge(|waiting| &mut waiting.written);
        if !enabled(Rule::AcknowledgementsFollowSync) {
            return self.acknowledge(|waiting| &mut waiting.synced);
        }
        if std::mem::take(&mut self.urgent) {
            self.failpoint.pass(|| Some(Point::LogWritten));
            if let Err(error) = self.timed_sync() {
                return (self.stop)(&error.to_string());
            }
            if bytes <= OVERLAP_BYTES_MAX {
                self.note_speed((self.stopwatch)().saturating_sub(begun));
            }
            self.failpoint.pass(|| Some(Point::LogSynced));
        }
        self.publish_stats();
        self.acknowledge(|waiting| &mut waiting.synced);
    }

    fn has_work(&self) -> bool {
        !self.records.is_empty() || !self.waiting.iter().all(PendingAcks::is_empty)
    }

    /// Like [`WalWriter::flush`], but leaves a slow sync to another thread. If all are in use, the records wait.
    fn begin_flush(&mut self, ctx: &Context<Self>) {
        if !self.has_work() {
            return;
        }
        // A write that is acknowledged before its sync must follow no hole.
        let overlaps = self.slow_syncs >= SLOW_SYNCS_MIN
            && self.urgent
            && self.records.bytes() as u64 <= OVERLAP_BYTES_MAX
            && self.waiting.iter().all(|waiting| waiting.written.is_empty());
        if !overlaps {
            return self.flush();
        } else if self.in_flight.len() >= self.syncers.len() {
            return;
        }
        let begun = self
            .with_reserve(WalWriter::note_segment)
            .and_then(|()| self.with_reserve(|writer| writer.log.begin_write(&writer.records)));
        let write = match begun {
            Ok(Some(write)) => write,
            Ok(None) => return self.flush(),
            Err(error) => return (self.stop)(&error.to_string()),
        };
        self.records.clear();
        self.urgent = false;
        self.in_flight.push_back(self.waiting.iter_mut().map(std::mem::take).collect());
        let (writer, stopwatch) = (ctx.address(), self.stopwatch);
        self.syncers[0].execute(move || {
            let begun = stopwatch();
            write.run();
            writer.do_send(WriteEnded(stopwatch().saturating_sub(begun)));
        });
        self.syncers.rotate_left(1);
    }

    /// Calls `finish` on the log, and acknowledges the writes that are then no longer in flight. Returns false
    /// if the node must stop.
    fn finish_writes(&mut self, finish: fn(&mut SegmentLog) -> Result<()>) -> bool {
        if let Err(error) = finish(&mut self.log) {
            (self.stop)(&error.to_string());
            return false;
        }
        let finished = self.in_flight.len() - self.log.writes_in_flight();
        for (bucket, acks) in
            self.in_flight.drain(..finished).flat_map(|all| self.buckets.iter().zip(all))
        {
            if !acks.synced.is_empty() {
                bucket.do_send(Persisted { numbers: acks.synced, spares: acks.spares });
            }
        }
        true
    }

    fn note_speed(&mut self, sync_ns: u64) {
        self.slow_syncs =
            if sync_ns < SLOW_SYNC_NS { 0 } else { self.slow_syncs.saturating_add(1) };
    }

    fn record_sync(&self, took: Duration) {
        // The reader samples the value, so a notification would be wasted.
        self.counts.sync_durations.send_if_modified(|durations| {
            durations.record(took, 1);
            false
        });
    }

    /// Runs a write, and repeats it in the reserved space if the disk is full. That space lasts
    /// until the disk alarm rejects further data, and then for the deletions.
    fn with_reserve<T>(&mut self, mut write: impl FnMut(&mut WalWriter) -> Result<T>) -> Result<T> {
        match write(self) {
            Err(error @ Error::DiskFull(_)) if self.directory.release_reserve() => {
                log::warn!(target: "log", "{error}; using the reserved disk space");
                write(self)
            }
            outcome => outcome,
        }
    }

    /// Syncs the log, and records the duration if there was anything to sync.
    fn timed_sync(&mut self) -> Result<()> {
        let (syncs, begun) = (self.log.syncs(), Instant::now());
        self.log.sync()?;
        if self.log.syncs() > syncs {
            self.record_sync(begun.elapsed());
        }
        Ok(())
    }

    /// Flushes, then serves fetches for about as long as the flush took, so that neither starves
    /// the other.
    fn flush_and_read(&mut self) {
        let begun = Instant::now();
        self.flush();
        if !self.in_flight.is_empty() {
            // A write has failed, and the node is stopping.
            return self.reads.clear();
        }
        let until = Instant::now() + begun.elapsed().max(READ_FOR);
        while let Some(Read { bucket, partition, fetch }) = self.reads.pop_front() {
            let entries = match self.read(partition, fetch) {
                Ok(entries) => entries,
                // The entry's effect is already in the tables, so a new snapshot preserves it.
                Err(error @ Error::Corrupt { .. }) => {
                    log::error!(target: "log", "{error}; sending the follower a snapshot instead");
                    self.buckets.iter().for_each(|one| one.do_send(Pinned(vec![partition])));
                    Vec::new()
                }
                Err(error) => return (self.stop)(&error.to_string()),
            };
            if let Some(bucket) = self.buckets.get(bucket) {
                bucket.do_send(Fetched { partition, fetch, entries });
            }
            if Instant::now() >= until {
                break;
            }
        }
    }

    /// Reads as many of a fetch's entries as possible within [`FETCH_FOR`].
    fn read(&self, partition: PartitionId, fetch: Fetch) -> Result<Vec<(u64, Bytes)>> {
        let (mut entries, mut remaining, begun) =
            (Vec::new(), fetch.bytes_max as usize, Instant::now());
        loop {
            let low = fetch.low + entries.len() as u64;
            let more = self.log.read_entries(
                partition,
                low,
                fetch.high.min(low + READ_ENTRIES),
                remaining,
            )?;
            let is_last = (more.len() as u64) < READ_ENTRIES || begun.elapsed() >= FETCH_FOR;
            remaining = remaining.saturating_sub(more.iter().map(|(_, entry)| entry.len()).sum());
            entries.extend(more);
            if is_last {
                return Ok(entries);
            }
        }
    }

    /// Records the active segment's number in the data directory, so that recovery can detect a
    /// missing segment. Must precede the acknowledgement of any record in that segment.
    fn note_segment(&mut self) -> Result<()> {
        let newest = self.log.newest();
        match newest == self.directory.segment() {
            true => Ok(()),
            false => self.directory.mark_segment(newest),
        }
    }

    /// Sends the Buckets the acknowledgements in the selected list.
    fn acknowledge(&mut self, select: fn(&mut PendingAcks) -> &mut PersistNumbers) {
        for (bucket, waiting) in self.buckets.iter().zip(&mut self.waiting) {
            let numbers = std::mem::take(select(waiting));
            if !numbers.is_empty() {
                let spares = std::mem::take(&mut waiting.spares);
                bucket.do_send(Persisted { numbers, spares });
            }
        }
    }

    /// Drops the oldest segment if no group needs it. Otherwise, if the log is too long, requests
    /// snapshots of the groups that pin it. Returns whether more work may remain.
    fn collect(&mut self) -> bool {
        if self.finished {
            return false;
        }
        let is_busy = self.appended.elapsed() < COLLECT_EVERY;
        let collected = match is_busy && self.log.may_defer_collection() {
            true => Ok(Collected::default()),
            false => self.log.collect(),
        };
        // A step that lacks space loses no record, and is repeated later.
        if let Err(Error::DiskFull(_)) = collected {
            return false;
        }
        self.collected_in = self.log.newest();
        let noted = collected.and_then(|collected| self.note_segment().map(|()| collected));
        let Ok(collected) = noted.map_err(|error| (self.stop)(&error.to_string())) else {
            return false;
        };
        let is_long = self.log.is_long();
        if is_long && !collected.pinned_by.is_empty() {
            let holders = || collected.pinned_by.iter().map(|(holder, _)| *holder).collect();
            self.buckets.iter().for_each(|bucket| bucket.do_send(Pinned(holders())));
        }
        if let Some(snapshot_store) = &self.snapshot_store {
            snapshot_store.do_send(snapshot_store::SegmentsCollected {
                obsolete: collected.file_to_remove,
                is_long,
            });
        }
        self.publish_stats();
        collected.dropped || collected.copied > 0
    }

    /// Runs periodic maintenance: collects segments, and releases memory when idle.
    fn maintain(&mut self, ctx: &mut Context<Self>) {
        let pause = if self.collect() { DROP_EVERY } else { COLLECT_EVERY };
        let mono = self.epoch.elapsed().as_millis() as u64;
        let busy = |log: &WalWriter| log.log.usage().batches;
        if self.idle.is_due(mono, false) && self.idle.check(mono, busy(self), false) {
            memory::release_free_memory();
        }
        ctx.run_later(pause, WalWriter::maintain);
    }

    /// Writes and syncs all pending records. Returns whether the sync succeeded.
    fn sync(&mut self) -> bool {
        self.flush();
        let synced = self.timed_sync().map_err(|error| (self.stop)(&error.to_string()));
        self.publish_stats();
        synced.is_ok()
    }
}

impl Actor for WalWriter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(MAILBOX);
        self.publish_stats();
        run_interval(ctx, SYNC_EVERY, |log, _| {
            log.sync();
        });
        ctx.run_later(COLLECT_EVERY, WalWriter::maintain);
        run_when_drained(ctx, |log, ctx, task| {
            match log.reads.is_empty() {
                true => log.begin_flush(ctx),
                false => log.flush_and_read(),
            }
            // The log has moved on to its spare segment.
            if log.log.newest() != log.collected_in {
                log.collect();
            }
            if !log.reads.is_empty() {
                task.waker().wake_by_ref();
            }
        });
    }
}

impl Handler<Append> for WalWriter {
    type Result = ();

    fn handle(&mut self, append: Append, _: &mut Context<Self>) {
        if self.finished {
            return;
        }
        let Append { bucket, mut records, numbers, sync } = append;
        if self.records.bytes() + records.bytes() > RECORDS_BYTES_MAX {
            self.flush();
        }
        if self.records.is_empty() {
            std::mem::swap(&mut self.records, &mut records);
        } else {
            self.records.append(&records);
            records.clear();
        }
        self.urgent |= sync && enabled(Rule::LogIsSynced);
        self.appended = Instant::now();
        if let Some(waiting) = self.waiting.get_mut(bucket) {
            if waiting.spares.len() < SPARES_MAX {
                waiting.spares.push(records);
            }
            numbers.into_iter().for_each(|(id, number, sync)| waiting.add(id, number, sync));
        }
    }
}

impl Handler<WriteEnded> for WalWriter {
    type Result = ();

    fn handle(&mut self, WriteEnded(nanos): WriteEnded, _: &mut Context<Self>) {
        self.finish_writes(SegmentLog::finish_writes);
        self.note_speed(nanos);
        self.record_sync(Duration::from_nanos(nanos));
        self.publish_stats();
    }
}

/// The bytes that are free on the log's disk before a disk alarm.
#[derive(Message)]
#[rtype(result = "()")]
pub struct FreeSpace(pub u64);

impl Handler<FreeSpace> for WalWriter {
    type Result = ();

    fn handle(&mut self, FreeSpace(bytes): FreeSpace, _: &mut Context<Self>) {
        self.log.set_free_space(bytes);
    }
}

impl Handler<SyncLog> for WalWriter {
    type Result = bool;

    fn handle(&mut self, _: SyncLog, _: &mut Context<Self>) -> bool {
        self.sync()
    }
}

impl Handler<Read> for WalWriter {
    type Result = ();

    fn handle(&mut self, read: Read, _: &mut Context<Self>) {
        self.reads.push_back(read);
    }
}

impl Handler<SnapshotMade> for WalWriter {
    type Result = ();

    fn handle(&mut self, SnapshotMade(partition, bytes): SnapshotMade, _: &mut Context<Self>) {
        self.log.set_snapshot_size(partition, bytes);
    }
}

impl Handler<Wire> for WalWriter {
    type Result = ();

    fn handle(&mut self, Wire(buckets, snapshot_store): Wire, _: &mut Context<Self>) {
        self.waiting = vec![PendingAcks::default(); buckets.len()];
        (self.buckets, self.snapshot_store) = (buckets, snapshot_store);
    }
}

impl Handler<StoreClusterId> for WalWriter {
    type Result = bool;

    fn handle(&mut self, StoreClusterId(state): StoreClusterId, _: &mut Context<Self>) -> bool {
        let stored = self.directory.set_cluster_id(state);
        stored.map_err(|error| (self.stop)(&error.to_string())).is_ok()
    }
}

impl Handler<Ready> for WalWriter {
    type Result = bool;

    fn handle(&mut self, _: Ready, _: &mut Context<Self>) -> bool {
        let marked = self.directory.mark_ready();
        marked.map_err(|error| (self.stop)(&error.to_string())).is_ok()
    }
}

impl Handler<Formed> for WalWriter {
    type Result = bool;

    fn handle(&mut self, _: Formed, _: &mut Context<Self>) -> bool {
        let marked = self.directory.mark_formed();
        marked.map_err(|error| (self.stop)(&error.to_string())).is_ok()
    }
}

impl Handler<ResetReplicas> for WalWriter {
    type Result = MessageResult<ResetReplicas>;

    fn handle(&mut self, reset: ResetReplicas, _: &mut Context<Self>) -> Self::Result {
        if !enabled(Rule::LostDisksGetNewReplicaIds) {
            return MessageResult(Some(self.directory.latest_replica()));
        }
        let generation = self.directory.reset_replicas(reset.second, reset.seen);
        MessageResult(generation.map_err(|error| (self.stop)(&error.to_string())).ok())
    }
}

impl Handler<ReleaseReplicas> for WalWriter {
    type Result = bool;

    fn handle(
        &mut self,
        ReleaseReplicas(ids, map): ReleaseReplicas,
        _: &mut Context<Self>,
    ) -> bool {
        self.directory.forget(|id| map.schema.is_deleted(id));
        if self.finished
            || self
                .directory
                .release(&ids)
                .map_err(|error| (self.stop)(&error.to_string()))
                .is_err()
        {
            return false;
        }
        self.reads.retain(|read| !ids.contains(&read.partition));
        for id in ids {
            self.records.dropped(id);
            self.log.set_snapshot_size(id, 0);
        }
        self.sync()
    }
}

impl Handler<AcquireReplicas> for WalWriter {
    type Result = MessageResult<AcquireReplicas>;

    fn handle(&mut self, request: AcquireReplicas, _: &mut Context<Self>) -> Self::Result {
        let AcquireReplicas { node, replicas, second } = request;
        let ids: Vec<PartitionId> = replicas.iter().map(|replica| replica.id).collect();
        let describe = |index: usize, generation| {
            let (replica, own) = (&replicas[index], ReplicaId::new(node, generation));
            let founders = match replica.founders.contains(&own) {
                true => replica.founders.clone(),
                false => Vec::from_iter(replica.is_alone.then_some(own)),
            };
            HeldReplica { since: replica.since, founders }
        };
        let acquired = self.directory.acquire(&ids, second, describe);
        MessageResult(acquired.map_err(|error| (self.stop)(&error.to_string())).ok())
    }
}

impl Handler<ReadGeneration> for WalWriter {
    type Result = u32;

    fn handle(&mut self, _: ReadGeneration, _: &mut Context<Self>) -> u32 {
        self.directory.generation()
    }
}

impl Handler<Seen> for WalWriter {
    type Result = ();

    fn handle(&mut self, Seen(node, seen): Seen, _: &mut Context<Self>) {
        match self.directory.mark_seen(node, seen) {
            Ok(()) => {}
            // Not fatal: if the log is full too, writing the dependent records will fail.
            Err(error @ Error::DiskFull(_)) => log::warn!(target: "log", "node {node}: {error}"),
            Err(error) => (self.stop)(&error.to_string()),
        }
    }
}

impl Handler<RaiseIncarnation> for WalWriter {
    type Result = MessageResult<RaiseIncarnation>;

    fn handle(
        &mut self,
        RaiseIncarnation(by, seen): RaiseIncarnation,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let incarnation = self.directory.bump_incarnation(by, seen);
        MessageResult(incarnation.map_err(|error| (self.stop)(&error.to_string())).ok())
    }
}

impl Handler<PersistDecisions> for WalWriter {
    type Result = MessageResult<PersistDecisions>;

    fn handle(&mut self, request: PersistDecisions, _: &mut Context<Self>) -> Self::Result {
        let PersistDecisions { replaced, trusted, second } = request;
        let resolved = self.directory.resolve_unverified(&replaced, &trusted, second);
        let resolved = resolved.map_err(|error| (self.stop)(&error.to_string())).ok();
        let generation = |id| (id, self.directory.replica_of(id));
        MessageResult(resolved.map(|()| replaced.into_iter().map(generation).collect()))
    }
}

impl Handler<Finish> for WalWriter {
    type Result = ();

    fn handle(&mut self, _: Finish, _: &mut Context<Self>) {
        self.flush();
        // Later appends are neither written nor acknowledged.
        self.finished = true;
        let finished = self.log.finish().and_then(|()| self.note_segment());
        if let Err(error) = finished.and_then(|()| self.directory.mark_clean()) {
            log::error!(target: "log", "cannot record a clean shutdown: {error}");
        }
    }
}

/// A Bucket's handle to the WAL writer.
#[derive(Debug)]
pub struct WalHandle {
    log: Addr<WalWriter>,
    bucket: usize,
    /// The durability that is in force for each partition.
    durability: PartitionMap<Durability>,
    /// Empty buffers that the WAL writer has returned.
    spares: Vec<Records>,
    stop: Stop,
}

impl WalHandle {
    /// Creates the handle for the Bucket with index `bucket`.
    pub fn new(log: Addr<WalWriter>, bucket: usize, map: &ClusterMap, stop: Stop) -> WalHandle {
        let mut handle = WalHandle {
            log,
            bucket,
            durability: PartitionMap::default(),
            spares: Vec::new(),
            stop,
        };
        handle.set_map(map);
        handle
    }

    /// Puts the durability of each partition into force. Whatever its setting, a partition syncs
    /// every write:
    ///
    /// - while its table is being changed to `durability: sync`;
    /// - during a move, because a replica that has lost unsynced entries could block the move;
    /// - before a split or merge replaces it, because the entry that seals it must never be lost.
    pub fn set_map(&mut self, map: &ClusterMap) {
        let next = map.table_change.as_ref().map_or(&map.schema, |change| &change.next);
        let in_force = |(id, assignment): (PartitionId, &Assignment)| {
            let classes = [&map.schema, next].map(|schema| schema.class_of(id));
            let strongest = classes.into_iter().flatten().map(|class| class.durability).max();
            let is_changing = assignment.moving.is_some()
                || map.repartition_of(id).is_some_and(|one| !one.children.is_empty());
            (id, strongest.filter(|_| !is_changing).unwrap_or(Durability::Sync))
        };
        self.durability = map.placement.iter().map(in_force).collect();
    }

    /// Stores returned buffers for reuse.
    pub fn recycle(&mut self, spares: impl IntoIterator<Item = Records>) {
        let remaining = SPARES_MAX.saturating_sub(self.spares.len());
        self.spares.extend(spares.into_iter().take(remaining));
    }

    /// Sends the groups' pending log writes, in messages of bounded size.
    pub fn append(&mut self, persists: &mut Vec<(PartitionId, Persist)>) {
        let bytes = |persist: &Persist| {
            let entries = persist.entries.iter();
            entries.map(|entry| entry.head.len() + entry.data.len()).sum::<usize>()
        };
        let mut rest = &persists[..];
        while !rest.is_empty() {
            let (mut count, mut length) = (0, 0);
            while length < RECORDS_BYTES_MAX && count < rest.len() {
                length += bytes(&rest[count].1);
                count += 1;
            }
            let (taken, mut records) = (&rest[..count], self.spares.pop().unwrap_or_default());
            records.reserve((taken.iter().map(|(_, one)| one.entries.len()).sum(), length));
            self.log.do_send(encode(self.bucket, &self.durability, records, taken));
            rest = &rest[count..];
        }
        persists.clear();
    }

    /// Logs that durable snapshots cover the partitions up to these indexes, so that their earlier
    /// entries can be garbage collected. The records are not acknowledged.
    pub fn cover(&self, covered: &mut Vec<(PartitionId, u64)>) {
        if covered.is_empty() {
            return;
        }
        let mut records = Records::default();
        covered.drain(..).for_each(|(partition, index)| records.covered(partition, index));
        let append = Append { bucket: self.bucket, records, numbers: SmallVec::new(), sync: false };
        self.log.do_send(append);
    }

    /// Reports the size of a partition's new snapshot to the WAL writer, as an estimate of the cost
    /// of its next one.
    pub fn note_snapshot(&self, partition: PartitionId, bytes: u64) {
        self.log.do_send(SnapshotMade(partition, bytes));
    }

    /// Requests entries that were evicted from memory. Each fetch is answered by [`Fetched`].
    pub fn fetch(&self, fetches: &mut Vec<(PartitionId, Fetch)>) {
        for (partition, fetch) in fetches.drain(..) {
            self.log.do_send(Read { bucket: self.bucket, partition, fetch });
        }
    }

    /// Stops the whole node.
    pub fn stop(&self, reason: &str) {
        (self.stop)(reason);
    }
}

/// Encodes a Bucket's log writes into the empty buffer `records`, and decides which need a sync.
fn encode(
    bucket: usize,
    durability: &PartitionMap<Durability>,
    mut records: Records,
    persists: &[(PartitionId, Persist)],
) -> Append {
    let mut numbers = SmallVec::<(PartitionId, u64, bool), 2>::with_capacity(persists.len());
    for (partition, persist) in persists {
        let partition = *partition;
        let mut sync = false;
        if let Some(snapshot) = &persist.snapshot {
            records.reset(partition, snapshot.meta.index);
            sync = true;
        }
        let relaxed = durability.get(partition) == Some(&Durability::Interval);
        if let Some(state) = &persist.state {
            records.state(partition, state);
            sync |= persist.changes_vote || !relaxed;
        }
        for entry in &persist.entries {
            records.entry(partition, entry.index, &[&entry.head[..], &entry.data]);
        }
        sync |= persist.entries.iter().any(|entry| !relaxed || must_sync(&entry.data));
        match numbers.last_mut() {
            Some((last, number, synced)) if *last == partition => {
                *number = persist.number;
                *synced |= sync;
            }
            _ => numbers.push((partition, persist.number, sync)),
        }
    }
    let sync = numbers.iter().any(|(_, _, sync)| *sync);
    Append { bucket, records, numbers, sync }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::Millis;
    use quorate_wal::{Identity, NodeDisk, Options, Recovered};
    use std::path::Path;

    const STOP: Stop = |reason| panic!("{reason}");

    /// Returns a writer for a new data directory in `dir`, and a function that reads its log.
    fn open(dir: &Path) -> (WalWriter, impl FnOnce() -> Recovered + use<>) {
        let owner = Identity { cluster: "test".into(), node: NodeId(1) };
        let mut directory = Directory::open(NodeDisk, &dir.join("node-1"), owner.clone(), &[])
            .expect("a directory");
        let options =
            Options { segment_bytes: 1 << 20, step_bytes: 1 << 20, ..Options::new(owner) };
        let path = directory.log_dir();
        let open = move || SegmentLog::open(NodeDisk, &path, options.clone()).expect("a log");
        let (log, _) = open();
        directory.mark_running("boot", Millis(1), []).expect("marked");
        let log = WalWriter::new(
            log,
            directory,
            Arc::default(),
            Vec::new(),
            || 0,
            STOP,
            Failpoint::default(),
        );
        (log, move || open().1)
    }

    /// The simulator rarely notices a forgotten vote, which matters only if the replica restarts
    /// and votes again within one election.
    #[test]
    fn vote_is_synced_even_with_relaxed_durability() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut writer, read_log) = open(dir.path());
        let state = Some(std::array::from_fn(|at| at as u8));
        let vote = Persist { number: 1, state, changes_vote: true, ..Persist::default() };
        let append = encode(
            0,
            &[(PartitionId(0), Durability::Interval)].into_iter().collect(),
            Records::default(),
            &[(PartitionId(0), vote)],
        );
        assert_eq!((append.sync, &append.numbers[..]), (true, &[(PartitionId(0), 1, true)][..]));
        writer.waiting = vec![PendingAcks::default()];
        writer.handle(append, &mut Context::new());
        writer.flush();
        drop(writer);
        assert_eq!(read_log().groups[&PartitionId(0)].state, state.map(Vec::from));
    }

    #[test]
    fn nothing_is_written_or_acknowledged_once_the_directory_is_clean() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut log, _) = open(dir.path());
        log.waiting = vec![PendingAcks::default()];
        let mut ctx = Context::new();
        let append = |number| {
            let mut records = Records::default();
            records.entry(PartitionId(1), number, &[b"x"]);
            Append {
                bucket: 0,
                records,
                numbers: [(PartitionId(1), number, false)].into(),
                sync: false,
            }
        };
        log.handle(append(1), &mut ctx);
        log.flush();
        let before = log.log.usage().batches;
        log.handle(append(2), &mut ctx);
        log.handle(Finish, &mut ctx);
        let finished = log.log.usage().batches;
        assert_eq!(finished, before + 2, "the pending records and the clean-shutdown record");
        // The test has no Bucket, so acknowledgements stay queued.
        let pending = log.waiting[0].written.len();
        log.handle(append(3), &mut ctx);
        assert!(log.records.is_empty() && log.waiting[0].written.len() == pending);
        log.sync();
        assert_eq!(log.log.usage().batches, finished);
    }

    #[test]
    fn acknowledgements_keep_partition_order() {
        let mut waiting = PendingAcks::default();
        for (partition, number, sync) in
            [(1, 1, false), (2, 1, true), (1, 2, false), (2, 2, false), (1, 3, true), (1, 4, false)]
        {
            waiting.add(PartitionId(partition), number, sync);
        }
        let of = |numbers: &[(PartitionId, u64)]| -> Vec<(u32, u64)> {
            numbers.iter().map(|(partition, number)| (partition.0, *number)).collect()
        };
        assert_eq!(of(&waiting.written), [(1, 1), (1, 2)]);
        assert_eq!(of(&waiting.synced), [(2, 1), (2, 2), (1, 3), (1, 4)]);
    }
}
