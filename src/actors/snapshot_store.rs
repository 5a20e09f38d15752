//! The snapshot store: the actor that writes a node's snapshots, on its own thread.
//!
//! It writes one partition's snapshot at a time, and streams snapshots to replicas that are too far
//! behind ([`transfer`]). No actor blocks on it: a worker thread serialises pieces as fast as they
//! are written and keeps serving in between.
//!
//! Snapshots still compete for the CPU and delay the log's syncs on the same disk. The store
//! therefore pauses after each piece, in proportion to the time that the piece took
//! ([`SnapshotThrottle`]), and so slows down on a busy disk or machine. It does not pause while the
//! log exceeds its target size, or while client writes outrun the snapshot.
//!
//! A snapshot that a follower is waiting for goes first, unless the log is too long. Instead of
//! these pauses, it obeys the rate limit of its transfer, if there is one.

mod saved;
mod transfer;
mod upload;

use super::interval::run_interval;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket;
use crate::actors::messages::snapshot_store::{
    DeleteSnapshots, FreeReplicas, ReadChunk, ReadSaved, SegmentsCollected, SnapshotRequest,
};
use crate::actors::router::Router;
use crate::actors::wal_writer::Stop;
use actix::{Actor, AsyncContext, Context, Handler, Message, MessageResult};
use quorate_archive::source::Response;
use quorate_base::error::{Error, Result};
use quorate_base::ids::{PartitionId, ReplicaId};
use quorate_base::rules::{Rule, enabled};
use quorate_commands::Redis;
use quorate_partition::snapshots::{FromSnapshotStore, ToSnapshotStore};
use quorate_store::tables::KeyHasher;
use quorate_sys::memory;
use quorate_wal::log::remove_dropped;
use quorate_wal::snapshot::CHUNK_BYTES_MAX;
use quorate_wal::{DiscardedSnapshot, NodeDisk, Snapshot, SnapshotWriter, Snapshots};
use saved::SavedVersions;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use transfer::Transfers;
use upload::Upload;

/// The actor that writes, sends and receives snapshots.
pub struct SnapshotStore {
    snapshots: Snapshots,
    hasher: KeyHasher,
    stop: Stop,
    router: Option<Arc<Router>>,
    /// The partitions waiting for a snapshot, in request order.
    due: VecDeque<PartitionId>,
    /// The partitions whose due or active snapshot a follower is waiting for, each with those
    /// followers.
    awaited: BTreeMap<PartitionId, BTreeSet<ReplicaId>>,
    /// The snapshot being written.
    active: Option<ActiveSnapshot>,
    /// The files that are being deleted. The next snapshot waits for their space.
    discarded: Vec<DiscardedSnapshot>,
    throttle: SnapshotThrottle,
    transfers: Transfers,
    upload: Upload,
    saved: SavedVersions,
    failpoint: Failpoint,
}

/// Limits the share of CPU and disk time that snapshots use.
#[derive(Debug)]
struct SnapshotThrottle {
    /// The end of the current pause.
    paused_until: Instant,
    /// Whether throttling is off because the WAL exceeds its target size, and only snapshots allow
    /// it to shrink.
    is_urgent: bool,
}

impl SnapshotThrottle {
    /// Extends the pause in proportion to the work done since `begun`. Returns the remaining pause.
    fn pause(&mut self, begun: Instant) -> Duration {
        let now = Instant::now();
        self.paused_until = self.paused_until.max(now);
        if !self.is_urgent {
            self.paused_until += ((now - begun) * PAUSE_FACTOR).min(PAUSE_MAX);
        }
        self.paused_until - now
    }
}

/// A snapshot that is being written.
struct ActiveSnapshot {
    partition: PartitionId,
    begun: Instant,
    /// `None` until the Bucket has started the snapshot, and after a write has failed.
    writer: Option<SnapshotWriter>,
    index: u64,
}

/// Provides the router at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

/// How often stalled transfers are checked.
const TICK: Duration = Duration::from_secs(1);

/// The length of the throttle's pause, as a multiple of the time spent working. Snapshots thus take
/// about a quarter of the thread's time.
const PAUSE_FACTOR: u32 = 3;

/// The longest pause after a single piece of work.
const PAUSE_MAX: Duration = Duration::from_millis(200);

impl SnapshotStore {
    /// Creates the actor for a snapshot directory.
    pub fn new(
        snapshots: Snapshots,
        hasher: KeyHasher,
        stop: Stop,
        failpoint: Failpoint,
    ) -> SnapshotStore {
        SnapshotStore {
            snapshots,
            hasher,
            stop,
            router: None,
            due: VecDeque::new(),
            awaited: BTreeMap::new(),
            active: None,
            discarded: Vec::new(),
            throttle: SnapshotThrottle { paused_until: Instant::now(), is_urgent: false },
            transfers: Transfers::default(),
            upload: Upload::default(),
            saved: SavedVersions::default(),
            failpoint,
        }
    }

    fn notify(&self, partition: PartitionId, event: FromSnapshotStore<Redis>) {
        let Some(router) = &self.router else { return };
        router.buckets[router.bucket_of(partition)]
            .do_send(bucket::SnapshotEvent(partition, event));
    }

    /// Starts the snapshot of the next waiting partition, unless one is in progress.
    fn start_next(&mut self) {
        if self.active.is_some() || !self.discarded.is_empty() {
            return;
        }
        // Skip replicas that an incoming snapshot is about to replace.
        let ready = |partition: &PartitionId| !self.transfers.receives(*partition);
        // A long series of moves must not keep the log from shrinking.
        let goes_first =
            |id: &_| ready(id) && self.awaited.contains_key(id) && !self.throttle.is_urgent;
        let place =
            self.due.iter().position(goes_first).or_else(|| self.due.iter().position(ready));
        let Some(partition) = place.and_then(|place| self.due.remove(place)) else { return };
        self.active =
            Some(ActiveSnapshot { partition, begun: Instant::now(), writer: None, index: 0 });
        self.notify(partition, FromSnapshotStore::Begin);
    }

    fn begin(&mut self, partition: PartitionId, index: u64, meta: &[u8]) {
        let Some(turn) = self.active.as_mut().filter(|turn| turn.partition == partition) else {
            return;
        };
        turn.index = index;
        match self.snapshots.create(partition, index, meta) {
            Ok(writer) => turn.writer = Some(writer),
            Err(error) => self.fail(partition, &error),
        }
    }

    fn write(
        &mut self,
        partition: PartitionId,
        piece: &[u8],
        is_urgent: bool,
        ctx: &mut Context<Self>,
    ) {
        let begun = Instant::now();
        let Some(turn) = self.active.as_mut().filter(|turn| turn.partition == partition) else {
            return;
        };
        // Ignore pieces that were already in flight when a write failed.
        let Some(writer) = &mut turn.writer else { return };
        // There is almost always one chunk. Only a single huge item makes a piece longer than that.
        let written = piece.chunks(CHUNK_BYTES_MAX).try_for_each(|chunk| writer.append(chunk));
        match written {
            Ok(()) => {
                let is_limited = |(id, followers): (&PartitionId, &BTreeSet<ReplicaId>)| {
                    followers.iter().all(|follower| self.is_limited(*id, *follower))
                };
                // A repair may wait for this snapshot, or for one behind it.
                let rest = if is_urgent || !self.awaited.iter().all(is_limited) {
                    Duration::ZERO
                } else if self.awaited.contains_key(&partition) && !self.throttle.is_urgent {
                    self.pace_write(piece.len())
                } else {
                    self.throttle.pause(begun)
                };
                ctx.run_later(rest, move |snapshot_store, _| {
                    // If the snapshot was abandoned during the pause, each acknowledgement only
                    // lets the partition send one more piece ahead.
                    snapshot_store.notify(partition, FromSnapshotStore::Written);
                });
            }
            Err(error) => self.fail(partition, &error),
        }
    }

    fn finish(&mut self, partition: PartitionId, ctx: &mut Context<Self>) {
        let began = Instant::now();
        if self.active.as_ref().is_none_or(|turn| turn.partition != partition) {
            return;
        }
        self.awaited.remove(&partition);
        let Some(ActiveSnapshot { writer: Some(writer), begun, index, .. }) = self.active.take()
        else {
            return self.start_next();
        };
        let named = writer.seal().and_then(|sealed| {
            self.failpoint.pass(|| Some(Point::SnapshotWritten));
            sealed.publish()
        });
        match named {
            Ok(snapshot) => {
                self.failpoint.pass(|| Some(Point::SnapshotRenamed));
                self.notify(partition, FromSnapshotStore::Durable { bytes: snapshot.bytes });
                self.remove_older(partition, index, ctx);
                let (bytes, ms) = (snapshot.bytes, begun.elapsed().as_millis());
                log::info!(
                    target: "snapshot",
                    "snapshot of partition {partition} at entry {index}: {bytes} bytes in {ms} ms"
                );
            }
            Err(error) => self.fail(partition, &error),
        }
        memory::release_free_memory();
        ctx.run_later(self.throttle.pause(began), |snapshot_store, _| snapshot_store.start_next());
    }

    /// Returns whether a child of this sealed partition has no snapshot yet. A restart would
    /// rebuild that child from the parent's files, so a snapshot without the keys must not replace
    /// them.
    fn needs_keys_of(&self, parent: PartitionId) -> bool {
        let Some((node, map)) = self.router.as_ref().map(|router| (router.node, router.map()))
        else {
            return false;
        };
        let Some(change) = map.repartition_of(parent) else { return false };
        let is_first_replica = |id| {
            map.placement.assignment(id).and_then(|one| one.since(node)) == Some(change.attempt)
        };
        let saved = self.snapshots.all().unwrap_or_default();
        change
            .children
            .iter()
            .any(|id| is_first_replica(*id) && !saved.iter().any(|one| one.partition == *id))
            && enabled(Rule::ParentsOutliveChildSnapshots)
    }

    /// Removes the selected snapshots, and starts freeing their space.
    fn discard(
        &mut self,
        is_selected: impl Fn(&Snapshot) -> bool,
        ctx: &mut Context<Self>,
    ) -> Result<()> {
        let (was_idle, mut discarded) =
            (self.discarded.is_empty(), self.snapshots.discard(is_selected)?);
        // A transfer can go on reading a deleted file, but not one that shrinks.
        discarded.retain_mut(|one| {
            !self.transfers.sends(one.snapshot) && !self.upload.reads(one.snapshot) && one.shrink()
        });
        self.discarded.extend(discarded);
        if was_idle && !self.discarded.is_empty() {
            ctx.run_later(Duration::ZERO, Self::shrink_discarded);
        }
        Ok(())
    }

    fn shrink_discarded(&mut self, ctx: &mut Context<Self>) {
        let begun = Instant::now();
        self.discarded.pop_if(|file| !file.shrink());
        if self.discarded.is_empty() {
            return self.start_next();
        }
        ctx.run_later(self.throttle.pause(begun), Self::shrink_discarded);
    }

    fn remove_older(&mut self, partition: PartitionId, index: u64, ctx: &mut Context<Self>) {
        if let Err(error) = self.discard(|one| one.partition == partition && one.index < index, ctx)
        {
            // Removal is retried after the next snapshot.
            log::warn!(target: "snapshot", "cannot delete an old snapshot of partition {partition}: {error}");
        }
    }

    /// Abandons the snapshot in progress. A full disk may recover; any other disk error stops the
    /// node.
    fn fail(&mut self, partition: PartitionId, error: &Error) {
        self.stop_if_fatal(error);
        log::warn!(target: "snapshot", "cannot take a snapshot of partition {partition}: {error}");
        self.abandon(partition);
        self.notify(partition, FromSnapshotStore::Failed);
    }

    /// Stops the node on any error except a full disk, because the disk can no longer be trusted.
    fn stop_if_fatal(&self, error: &Error) {
        if !matches!(error, Error::DiskFull(_)) {
            (self.stop)(&error.to_string());
        }
    }

    fn abandon(&mut self, partition: PartitionId) {
        self.due.retain(|due| *due != partition);
        self.awaited.remove(&partition);
        if let Some(turn) = self.active.take_if(|turn| turn.partition == partition)
            && let Some(Err(error)) = turn.writer.map(SnapshotWriter::abandon)
        {
            // The file is removed at the next start.
            log::debug!(target: "snapshot", "cannot delete an unfinished snapshot: {error}");
        }
        self.start_next();
    }
}

impl Actor for SnapshotStore {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        run_interval(ctx, TICK, |snapshot_store, _| {
            snapshot_store.check_transfers();
            snapshot_store.upload.close_if_idle();
            log_error("cannot delete an unfinished file", snapshot_store.saved.close_idle());
            snapshot_store.start_next();
        });
    }
}

impl Handler<Wire> for SnapshotStore {
    type Result = ();

    fn handle(&mut self, Wire(router): Wire, _: &mut Context<Self>) {
        self.router = Some(router);
    }
}

impl Handler<SegmentsCollected> for SnapshotStore {
    type Result = ();

    fn handle(&mut self, collected: SegmentsCollected, _: &mut Context<Self>) {
        let begun = Instant::now();
        self.throttle.is_urgent = collected.is_long;
        if let Some(left) = collected.obsolete {
            // If this fails, the file is removed at the next start.
            log_error("cannot delete an obsolete log segment", remove_dropped(&NodeDisk, &left));
            self.throttle.pause(begun);
        }
    }
}

impl Handler<DeleteSnapshots> for SnapshotStore {
    type Result = bool;

    fn handle(&mut self, DeleteSnapshots(ids): DeleteSnapshots, ctx: &mut Context<Self>) -> bool {
        self.due.retain(|id| !ids.contains(id));
        for id in &ids {
            self.cancel_transfers(*id);
            self.abandon(*id);
        }
        let removed = self.discard(|one| ids.contains(&one.partition), ctx);
        removed.map_err(|error| (self.stop)(&error.to_string())).is_ok()
    }
}

impl Handler<ReadChunk> for SnapshotStore {
    type Result = MessageResult<ReadChunk>;

    fn handle(&mut self, ReadChunk(id, request): ReadChunk, _: &mut Context<Self>) -> Self::Result {
        let read = self.upload.read(&self.snapshots, id, request, request.index..);
        MessageResult(
            log_error("cannot read a snapshot for the archive", read).unwrap_or(Response::Nothing),
        )
    }
}

impl Handler<ReadSaved> for SnapshotStore {
    type Result = Result<Response>;

    fn handle(&mut self, ReadSaved(id, request): ReadSaved, _: &mut Context<Self>) -> Self::Result {
        self.saved.read(&self.snapshots, id, request)
    }
}

impl Handler<FreeReplicas> for SnapshotStore {
    type Result = ();

    fn handle(&mut self, FreeReplicas(replicas): FreeReplicas, _: &mut Context<Self>) {
        drop(replicas);
    }
}

impl Handler<SnapshotRequest> for SnapshotStore {
    type Result = ();

    fn handle(
        &mut self,
        SnapshotRequest(partition, order): SnapshotRequest,
        ctx: &mut Context<Self>,
    ) {
        match order {
            ToSnapshotStore::Due => {
                if !self.due.contains(&partition) {
                    self.due.push_back(partition);
                }
                self.start_next();
            }
            ToSnapshotStore::Awaited(follower) => {
                let is_active = self.active.as_ref().is_some_and(|one| one.partition == partition);
                if is_active || self.due.contains(&partition) {
                    self.awaited.entry(partition).or_default().insert(follower);
                }
            }
            ToSnapshotStore::Begin { is_keyless: true, .. } if self.needs_keys_of(partition) => {
                self.notify(partition, FromSnapshotStore::Postponed);
                self.abandon(partition);
            }
            ToSnapshotStore::Begin { index, meta, .. } => self.begin(partition, index, &meta),
            ToSnapshotStore::Piece { bytes, is_urgent } => {
                self.write(partition, &bytes, is_urgent, ctx)
            }
            ToSnapshotStore::End => self.finish(partition, ctx),
            ToSnapshotStore::Abandon => self.abandon(partition),
            ToSnapshotStore::Send(outgoing, is_keyless) => {
                self.send(partition, outgoing, is_keyless)
            }
            ToSnapshotStore::Save(piece) => {
                let written = self.saved.write(&self.snapshots, partition, &piece);
                let context = format!("cannot save the diverged replica of partition {partition}");
                let is_written = log_error(&context, written) == Some(true);
                self.notify(partition, FromSnapshotStore::Saved { round: piece.round, is_written });
            }
        }
    }
}

/// Logs an error that needs no other handling, and converts the result to an `Option`.
fn log_error<T>(context: &str, outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|error| log::warn!(target: "snapshot", "{context}: {error}")).ok()
}
