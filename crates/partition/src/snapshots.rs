//! The snapshot lifecycle of a replicated partition: creating snapshots while serving, offering
//! them to followers, and installing them on a follower.
//!
//! The node's snapshot store owns the files and schedules one snapshot at a time. The partition
//! sends it requests ([`ToSnapshotStore`]) and receives events ([`FromSnapshotStore`]):
//!
//! ```text
//!  partition  -- Due -->             -- Begin, Piece, Piece -->      -- End -->
//!  store                 <-- Begin --        <-- Written, .. --                 <-- Durable
//! ```
//!
//! A new chunk is copied for each chunk that has been written. A request to the partition therefore
//! waits for at most one chunk, and the unwritten data is bounded. Once the snapshot is durable,
//! the log that it covers can be discarded from memory and disk.

use super::Partition;
use super::proposals::{OpOutcome, ReadyOutput, fail_completions};
use crate::replica::Replica;
use bytes::Bytes;
use quorate_base::ids::Now;
use quorate_batch::machine::StateMachine;
use quorate_consensus::{IncomingSnapshot, OutgoingSnapshot, ReplicaId, SnapshotMeta};

/// The approximate size of a snapshot chunk in bytes. Copying one takes a fraction of a
/// millisecond.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// The maximum number of chunks that are copied but not yet written.
pub(crate) const PIECES_MAX: u32 = 3;

/// The ratio of log size to live data at which a snapshot is taken, regardless of the configured
/// log limit. The log must also have at least `IDLE_LOG_MIN` bytes, and such snapshots are at least
/// `IDLE_LOG_EVERY_MS` apart.
const IDLE_LOG_PART: u64 = 4;
const IDLE_LOG_MIN: u64 = 1 << 20;
const IDLE_LOG_EVERY_MS: u64 = 15_000;

/// The overhead of a log entry in bytes, both in memory and on disk. It is added to each entry's
/// size when deciding whether a snapshot is due.
const ENTRY_OVERHEAD: u64 = 48;

/// The delay in ms before retrying after a snapshot could not be written.
const RETRY_AFTER_MS: u64 = 10_000;

/// A request from a partition to its node's snapshot store.
#[derive(Debug)]
pub enum ToSnapshotStore {
    /// A snapshot is due. The store replies with [`FromSnapshotStore::Begin`] when the partition
    /// may start.
    Due,
    /// The start of a snapshot.
    Begin {
        /// The index of the last entry that the snapshot covers.
        index: u64,
        /// The encoded metadata ([`SnapshotMeta::to_bytes`]).
        meta: Vec<u8>,
    },
    /// The next chunk. The store replies with [`FromSnapshotStore::Written`].
    Piece(Vec<u8>),
    /// The end of the snapshot. The store replies with [`FromSnapshotStore::Durable`].
    End,
    /// The snapshot is abandoned, or there is no state to snapshot.
    Abandon,
    /// A request to stream a snapshot to a follower. The store replies with
    /// [`FromSnapshotStore::Sent`].
    Send(OutgoingSnapshot),
}

/// An event from the node's snapshot store to a partition.
#[derive(Debug)]
pub enum FromSnapshotStore<M> {
    /// The partition may start its snapshot.
    Begin,
    /// A chunk has been written.
    Written,
    /// The snapshot has been synced to disk.
    Durable {
        /// The size of the snapshot file in bytes.
        bytes: u64,
    },
    /// The snapshot could not be written.
    Failed,
    /// A transfer to a follower has succeeded or failed.
    Sent {
        /// The follower to which the snapshot was sent.
        to: ReplicaId,
        /// Whether the follower received the snapshot.
        arrived: bool,
    },
    /// A snapshot from the leader has been received and synced to disk.
    ReceivedSnapshot(Box<ReceivedSnapshot<M>>),
}

impl<M> FromSnapshotStore<M> {
    /// Returns the size in bytes of the partition's newest snapshot, if this event reports one.
    pub fn snapshot_bytes(&self) -> Option<u64> {
        match self {
            FromSnapshotStore::Durable { bytes } => Some(*bytes),
            FromSnapshotStore::ReceivedSnapshot(arrived) => Some(arrived.bytes),
            _ => None,
        }
    }
}

/// A snapshot received from the leader.
#[derive(Debug)]
pub struct ReceivedSnapshot<M> {
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
    /// The replica restored from the snapshot.
    pub replica: Replica<M>,
    /// The leader's raft message that accompanies the snapshot.
    pub message: Bytes,
    /// The size of the snapshot file in bytes.
    pub bytes: u64,
}

/// A snapshot of this partition that is being written to disk.
#[derive(Debug)]
struct SnapshotInProgress {
    meta: SnapshotMeta,
    /// The number of chunks that are not written yet.
    unwritten: u32,
    /// Whether all chunks have been copied.
    copied: bool,
    /// The bytes of log applied between the previous snapshot and the start of this one. They are
    /// subtracted from the log growth once this snapshot is durable.
    since: u64,
}

/// The snapshot state of one partition.
#[derive(Debug)]
pub(super) struct Snapshots<M> {
    /// Bytes of log applied since the last snapshot.
    since: u64,
    /// The size of the last snapshot in bytes. The log normally grows by at least this much before
    /// the next snapshot.
    bytes: u64,
    /// Whether the partition is waiting for the snapshot store's permission to start.
    requested: bool,
    /// The earliest monotonic time in ms for the next snapshot.
    not_before: u64,
    /// The monotonic time in ms at which the last snapshot became durable.
    completed_at: u64,
    in_progress: Option<SnapshotInProgress>,
    /// A received snapshot that is not installed yet.
    arrived: Option<Box<ReceivedSnapshot<M>>>,
}

impl<M> Default for Snapshots<M> {
    fn default() -> Snapshots<M> {
        Snapshots {
            since: 0,
            bytes: 0,
            requested: false,
            not_before: 0,
            completed_at: 0,
            in_progress: None,
            arrived: None,
        }
    }
}

impl<M> Snapshots<M> {
    /// Counts an applied entry of this size towards the next snapshot.
    pub(super) fn applied(&mut self, bytes: usize) {
        self.since += bytes as u64 + ENTRY_OVERHEAD;
    }
}

/// Returns the token by which raft and the snapshot store identify a snapshot.
fn token(meta: &SnapshotMeta) -> Bytes {
    Bytes::copy_from_slice(&meta.index.to_le_bytes())
}

impl<M: StateMachine> Partition<M> {
    /// Records the metadata and size of the snapshot from which the partition was recovered, and
    /// offers that snapshot to followers.
    pub fn recovered_from(&mut self, meta: SnapshotMeta, bytes: u64) {
        self.snapshots.bytes = bytes;
        self.offer_snapshot(meta);
    }

    /// Offers a snapshot to followers, unless the membership has changed since it was taken. A new
    /// member would reject such a snapshot on every attempt.
    fn offer_snapshot(&mut self, meta: SnapshotMeta) {
        if let Some(pipeline) = &mut self.pipeline
            && meta.members == *pipeline.group().members()
        {
            let token = token(&meta);
            pipeline.group_mut().offer_snapshot(meta, token);
        }
    }

    /// Returns the bytes of log applied since the last snapshot, which a restart would have to
    /// replay.
    pub fn log_since_snapshot(&self) -> u64 {
        self.snapshots.since
    }

    /// Returns whether a snapshot is due. It is due once the log has grown by both `after` bytes
    /// and the size of the last snapshot, or consists mostly of obsolete writes. If memory is
    /// `scarce`, the second case ignores its minimum interval.
    pub(crate) fn snapshot_is_due(&self, after: u64, mono: u64, scarce: bool) -> bool {
        // Even with a small log limit, snapshots must not write more bytes than the log does.
        let snapshot_bytes = self.snapshots.bytes;
        self.pipeline.is_some()
            && (self.snapshots.since >= after.max(snapshot_bytes).max(1)
                || self.log_is_mostly_obsolete(mono, scarce))
            && self.snapshots.not_before <= mono
    }

    /// Returns whether the log since the last snapshot is much larger than the live data. Unless
    /// memory is `scarce`, the minimum interval must also have passed.
    fn log_is_mostly_obsolete(&self, mono: u64, scarce: bool) -> bool {
        let Snapshots { since, completed_at, .. } = self.snapshots;
        since >= IDLE_LOG_MIN
            && (scarce || mono >= completed_at + IDLE_LOG_EVERY_MS)
            && since / IDLE_LOG_PART >= self.replica.tables().bytes() as u64
    }

    /// Requests a snapshot, unless one is already requested or in progress.
    pub(crate) fn request_snapshot(&mut self, requests: &mut Vec<ToSnapshotStore>) {
        if self.pipeline.is_some()
            && !self.snapshots.requested
            && self.snapshots.in_progress.is_none()
        {
            self.snapshots.requested = true;
            requests.push(ToSnapshotStore::Due);
        }
    }

    /// Handles an event from the snapshot store. When a snapshot becomes durable, returns the index
    /// up to which the log can be discarded.
    pub fn on_snapshot_event(
        &mut self,
        event: FromSnapshotStore<M>,
        now: Now,
        requests: &mut Vec<ToSnapshotStore>,
    ) -> Option<u64> {
        match event {
            FromSnapshotStore::Begin => self.begin_snapshot(requests),
            FromSnapshotStore::Written => {
                if let Some(making) = &mut self.snapshots.in_progress {
                    making.unwritten = making.unwritten.saturating_sub(1);
                }
                self.copy_chunks(requests);
            }
            FromSnapshotStore::Durable { bytes } => {
                return self.snapshot_is_durable(bytes, now.mono);
            }
            FromSnapshotStore::Failed => {
                self.replica.abandon_snapshot();
                self.snapshots.in_progress = None;
                self.snapshots.requested = false;
                self.snapshots.not_before = now.mono + RETRY_AFTER_MS;
            }
            FromSnapshotStore::Sent { to, arrived } => {
                if let Some(pipeline) = &mut self.pipeline {
                    pipeline.group_mut().report_snapshot(to, arrived);
                }
            }
            FromSnapshotStore::ReceivedSnapshot(arrived) => self.snapshot_arrived(arrived, now),
        }
        None
    }

    fn begin_snapshot(&mut self, requests: &mut Vec<ToSnapshotStore>) {
        self.snapshots.requested = false;
        let meta = self.pipeline.as_ref().and_then(|pipeline| pipeline.group().snapshot_meta());
        let Some(meta) = meta else { return requests.push(ToSnapshotStore::Abandon) };
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        self.replica.begin_snapshot(&mut piece);
        requests.push(ToSnapshotStore::Begin { index: meta.index, meta: meta.to_bytes() });
        requests.push(ToSnapshotStore::Piece(piece));
        let since = self.snapshots.since;
        self.snapshots.in_progress =
            Some(SnapshotInProgress { meta, unwritten: 1, copied: false, since });
    }

    /// Copies further chunks until the limit of unwritten chunks is reached.
    fn copy_chunks(&mut self, requests: &mut Vec<ToSnapshotStore>) {
        let Some(making) = &mut self.snapshots.in_progress else { return };
        // The first chunk is small, so its acknowledgement fills the pipeline with several more.
        while !making.copied && making.unwritten < PIECES_MAX {
            let mut piece = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
            making.copied = !self.replica.snapshot_step(&mut piece, PIECE_BYTES);
            if !piece.is_empty() {
                making.unwritten += 1;
                requests.push(ToSnapshotStore::Piece(piece));
            }
            if making.copied {
                requests.push(ToSnapshotStore::End);
            }
        }
    }

    fn snapshot_is_durable(&mut self, bytes: u64, mono: u64) -> Option<u64> {
        let SnapshotInProgress { meta, since, .. } = self.snapshots.in_progress.take()?;
        (self.snapshots.bytes, self.snapshots.completed_at) = (bytes, mono);
        self.snapshots.since = self.snapshots.since.saturating_sub(since);
        let index = meta.index;
        self.pipeline.as_mut()?.group_mut().compact(index, bytes);
        self.offer_snapshot(meta);
        Some(index)
    }

    /// Abandons the snapshot in progress, if any.
    fn abort_snapshot(&mut self, requests: &mut Vec<ToSnapshotStore>) {
        if self.snapshots.in_progress.take().is_some() {
            self.replica.abandon_snapshot();
            requests.push(ToSnapshotStore::Abandon);
        }
    }

    /// Passes the leader's snapshot message to raft. [`Partition::install`] follows if raft accepts
    /// the snapshot.
    fn snapshot_arrived(&mut self, arrived: Box<ReceivedSnapshot<M>>, now: Now) {
        let id = self.id;
        let Some(pipeline) = &mut self.pipeline else { return };
        match pipeline.group_mut().step(&arrived.message, now) {
            Ok(()) => self.snapshots.arrived = Some(arrived),
            Err(reason) => log::warn!(target: "raft", "partition {id}: {reason}"),
        }
    }

    /// Replaces the replica with the received snapshot that raft has accepted.
    ///
    /// # Errors
    /// Fails if raft accepted the message but the snapshot data has not arrived.
    pub(super) fn install(
        &mut self,
        incoming: &IncomingSnapshot,
        turn: &mut ReadyOutput,
    ) -> Result<(), String> {
        let index = incoming.meta.index;
        let arrived = self.snapshots.arrived.take().filter(|arrived| arrived.meta.index == index);
        let Some(arrived) = arrived else {
            return Err(format!("partition {}: snapshot {index} has not been received", self.id));
        };
        self.abort_snapshot(&mut turn.snapshot_requests);
        let ReceivedSnapshot { meta, replica, bytes, .. } = *arrived;
        self.replica = replica;
        (self.snapshots.since, self.snapshots.bytes) = (0, bytes);
        log::info!(target: "raft", "partition {}: installed snapshot at index {index}", self.id);
        let Some(pipeline) = &mut self.pipeline else { return Ok(()) };
        // The snapshot may or may not include the entries that this node proposed as an earlier
        // leader.
        while pipeline.in_flight.front().is_some_and(|proposal| proposal.position.index <= index) {
            let Some(proposal) = pipeline.in_flight.pop_front() else { break };
            fail_completions(proposal.completions, OpOutcome::Unknown, turn);
        }
        let token = token(&meta);
        pipeline.group_mut().offer_snapshot(meta, token);
        Ok(())
    }

    /// Drops a received snapshot that raft did not install, because the log had already reached its
    /// index.
    pub(super) fn drop_arrived(&mut self) {
        self.snapshots.arrived = None;
    }
}

#[cfg(test)]
mod tests;
