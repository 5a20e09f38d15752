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
//! Copying all keys at once would stall clients and double the memory. The partition instead copies
//! chunks (`Piece`), at most three ahead of the store's writes, and serves requests in between.
//! Once the snapshot is durable, the log that it covers can be discarded from memory and disk.
//!
//! A snapshot is due when the log is large, or when its replay would be slow. For example, 300 rounds of
//! `SUNIONSTORE` and `DEL` log only 40 KB, but can take 6 s. The tables' [timer](quorate_store::tables::WriteTimer)
//! provides that time. Slow writes also delay the store's acknowledgements, so a snapshot that is overdue
//! copies further ahead, in proportion to their time.

use crate::local::LocalReplica;
use crate::replica::Replica;
use bytes::Bytes;
use quorate_base::error::Damaged;
use quorate_base::ids::{Now, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_consensus::{IncomingSnapshot, OutgoingSnapshot, ReplicaId, SnapshotMeta};
use quorate_store::tables::CopyPurpose;

/// The approximate size of a snapshot chunk in bytes. Copying one takes a fraction of a
/// millisecond.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// The most bytes of old values that a chunk carries in addition. Writes save these values for the
/// snapshot. While more of them are waiting, the snapshot runs at full speed.
const BACKLOG_BYTES_MAX: usize = 2 << 20;

/// Returns the size in bytes from which a replica is freed before a snapshot that replaces it is
/// loaded. A smaller one stays, so that the node survives a snapshot that it cannot read.
pub(crate) fn vacated_bytes_min() -> usize {
    quorate_base::rules::limit(64 << 20, 1 << 10).min(quorate_base::meter::grant())
}

/// The maximum number of chunks that are copied but not yet written, unless the snapshot is overdue.
pub(crate) const PIECES_MAX: usize = 3;

/// The time of writes, in ns, for which an overdue snapshot copies one chunk more. That is about as long as
/// copying the chunk takes, so the snapshot gets up to half of the thread's time.
const WRITE_NS_PER_PIECE: u64 = 4_000_000;

/// The ratio of log size to live data at which a snapshot is taken, regardless of the configured
/// log limit. The log must also have at least `IDLE_LOG_MIN` bytes, and such snapshots are at least
/// `IDLE_LOG_EVERY_MS` apart.
const IDLE_LOG_PART: u64 = 4;
const IDLE_LOG_MIN: u64 = 1 << 20;
const IDLE_LOG_EVERY_MS: u64 = 15_000;

/// The overhead of a log entry in bytes, both in memory and on disk. It is added to each entry's
/// size when deciding whether a snapshot is due.
const ENTRY_OVERHEAD: u64 = 48;

/// The time in ns for which a node may replay its logs, unless its snapshots take longer to load.
pub const REPLAY_NS: u64 = 4_000_000_000;

/// The time in ns to read one entry at a restart, apart from the time of its writes.
const ENTRY_NS: u64 = 1_000;

/// The replay time in ns that each byte and each key of a snapshot allow. Both are estimates of its
/// loading time, because a snapshot is useful only if it loads faster than the log replays.
const REPLAY_NS_PER_BYTE: u64 = 1;
const REPLAY_NS_PER_KEY: u64 = 200;

/// The delay in ms before retrying after a snapshot could not be written.
const RETRY_AFTER_MS: u64 = 10_000;

/// The delay in ms before retrying a postponed snapshot.
const POSTPONE_MS: u64 = 1_000;

/// A request from a partition to its node's snapshot store.
#[derive(Debug)]
pub enum ToSnapshotStore {
    /// A snapshot is due. The store replies with [`FromSnapshotStore::Begin`] when the partition
    /// may start.
    Due,
    /// This follower is waiting for the snapshot that is due or in progress.
    Awaited(ReplicaId),
    /// The start of a snapshot.
    Begin {
        /// The index of the last entry that the snapshot covers.
        index: u64,
        /// The encoded metadata ([`SnapshotMeta::to_bytes`]).
        meta: Vec<u8>,
        /// Whether a split or merge has removed the keys.
        is_keyless: bool,
    },
    /// The next chunk. The store replies with [`FromSnapshotStore::Written`].
    Piece {
        /// The chunk.
        bytes: Vec<u8>,
        /// Whether the store must not pause, because the old values of changed keys pile up in memory,
        /// or because the log has become too slow to replay.
        is_urgent: bool,
    },
    /// The end of the snapshot. The store replies with [`FromSnapshotStore::Durable`].
    End,
    /// The snapshot is abandoned, or there is no state to snapshot.
    Abandon,
    /// A request to stream a snapshot to a follower, with whether it is keyless. The store replies
    /// with [`FromSnapshotStore::Sent`].
    Send(OutgoingSnapshot, bool),
    /// The next part of a diverged replica's data. The store replies with
    /// [`FromSnapshotStore::Saved`].
    Save(SavedPiece),
}

/// A part of the backup image that a replica saves after a divergence.
#[derive(Debug)]
pub struct SavedPiece {
    /// The round of the comparison, which identifies the file.
    pub round: u64,
    /// The next bytes of the image.
    pub bytes: Vec<u8>,
    /// Whether the piece starts the file.
    pub is_first: bool,
    /// Whether the piece ends the file, which must then be made durable.
    pub is_last: bool,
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
    /// The snapshot must not replace the previous one yet, because that has the keys of a split or
    /// merge.
    Postponed,
    /// A transfer to a follower has succeeded or failed.
    Sent {
        /// The follower to which the snapshot was sent.
        to: ReplicaId,
        /// Whether the follower received the snapshot.
        arrived: bool,
    },
    /// A [`SavedPiece`] has been written, or its file has been abandoned.
    Saved {
        /// The piece's round.
        round: u64,
        /// Whether the piece and all earlier ones were written.
        is_written: bool,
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
    unwritten: usize,
    /// Whether all chunks have been copied.
    copied: bool,
    is_keyless: bool,
    /// The bytes of log applied between the previous snapshot and the start of this one. They are
    /// subtracted from the log growth once this snapshot is durable.
    since: u64,
    /// The replica's [`LocalReplica::replay_ns`] at the start.
    replay_ns: u64,
    /// The value of that time up to which the copying has kept pace. See [`WRITE_NS_PER_PIECE`].
    paced_ns: u64,
}

/// The snapshot state of one partition.
#[derive(Debug)]
pub(crate) struct Snapshots<M> {
    /// Bytes of log applied since the last snapshot.
    since: u64,
    /// The replica's [`LocalReplica::replay_ns`] at the last snapshot, and at the last one before which
    /// followers can no longer get the log.
    covered_ns: u64,
    withheld_ns: u64,
    /// This partition's share of [`REPLAY_NS`].
    pub(crate) replay_share_ns: u64,
    /// The size of the last snapshot in bytes. The log normally grows by at least this much before
    /// the next snapshot.
    bytes: u64,
    /// Whether the partition is waiting for the snapshot store's permission to start.
    requested: bool,
    /// Whether a snapshot from the leader has been installed since that request, and so has fulfilled it.
    is_request_obsolete: bool,
    /// Whether the last snapshot was taken after a split or merge had removed the keys.
    pub(crate) is_keyless: bool,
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
            covered_ns: 0,
            withheld_ns: 0,
            replay_share_ns: REPLAY_NS,
            bytes: 0,
            requested: false,
            is_request_obsolete: false,
            is_keyless: false,
            not_before: 0,
            completed_at: 0,
            in_progress: None,
            arrived: None,
        }
    }
}

/// Returns the token by which raft and the snapshot store identify a snapshot.
fn token(meta: &SnapshotMeta) -> Bytes {
    Bytes::copy_from_slice(&meta.index.to_le_bytes())
}

impl<M: StateMachine> Snapshots<M> {
    /// Counts an applied entry of this size, and the time of its writes, towards the next snapshot.
    pub(crate) fn applied(&mut self, local: &mut LocalReplica<M>, bytes: usize, nanos: u64) {
        self.since += bytes as u64 + ENTRY_OVERHEAD;
        local.replay_ns = local.replay_ns.saturating_add(nanos).saturating_add(ENTRY_NS);
    }

    /// Returns the replay time in ns from which a snapshot is due. It grows with the data, so that a large
    /// partition does not spend most of its time on snapshots.
    fn replay_limit(&self, local: &LocalReplica<M>) -> u64 {
        let keys: usize =
            TableIndex::all().map(|table| local.replica.tables().keyspace.len(table)).sum();
        self.replay_share_ns.max(self.bytes * REPLAY_NS_PER_BYTE + keys as u64 * REPLAY_NS_PER_KEY)
    }

    /// Returns whether replaying the log since the last snapshot would take `percent` of the limit.
    fn replay_reaches(&self, local: &LocalReplica<M>, percent: u64) -> bool {
        let replay_ns = local.replay_ns - self.covered_ns;
        replay_ns >= self.replay_share_ns && replay_ns >= self.replay_limit(local) / 100 * percent
    }

    /// Records the metadata and size of the snapshot from which the partition was recovered, and
    /// offers that snapshot to followers.
    pub(crate) fn recovered_from(
        &mut self,
        local: &mut LocalReplica<M>,
        meta: SnapshotMeta,
        bytes: u64,
    ) {
        local.tail.restart_at(local.position_at(meta.index, meta.term));
        (self.bytes, self.is_keyless) = (bytes, local.replica.is_keyless());
        offer(local, meta);
    }

    /// Returns the bytes of log applied since the last snapshot, which a restart would have to
    /// replay.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.since
    }

    /// Returns whether the replica has a snapshot on disk.
    pub(crate) fn exists(&self) -> bool {
        self.bytes > 0
    }

    /// Abandons a snapshot that has yet to copy some keys. Returns the request for the store, if
    /// there was one.
    pub(crate) fn abandon_copy(&mut self, local: &mut LocalReplica<M>) -> Option<ToSnapshotStore> {
        self.in_progress.take_if(|making| !making.copied)?;
        local.replica.abandon_snapshot();
        Some(ToSnapshotStore::Abandon)
    }

    /// Returns whether a snapshot is due. It is due once the log has grown by both `after` bytes
    /// and the size of the last snapshot, is slow to replay, or consists mostly of obsolete writes. If
    /// memory is `scarce`, the last case ignores its minimum interval.
    pub(crate) fn is_due(
        &self,
        local: &LocalReplica<M>,
        after: u64,
        mono: u64,
        scarce: bool,
    ) -> bool {
        // Even with a small log limit, snapshots must not write more bytes than the log does.
        let snapshot_bytes = self.bytes;
        // After a split or merge, the files of the parents stay until all sides have new snapshots.
        let has_other_keys = local.replica.is_keyless() != self.is_keyless
            || local.replica.is_inherited() && !self.exists();
        local.kind.has_log()
            && (self.since >= after.max(snapshot_bytes).max(1)
                || has_other_keys
                || self.replay_reaches(local, 100) && enabled(Rule::SlowLogsCauseSnapshots)
                || self.log_is_mostly_obsolete(local, mono, scarce))
            && self.not_before <= mono
    }

    /// Returns whether the log since the last snapshot is much larger than the live data. Unless
    /// memory is `scarce`, the minimum interval must also have passed.
    fn log_is_mostly_obsolete(&self, local: &LocalReplica<M>, mono: u64, scarce: bool) -> bool {
        let Snapshots { since, completed_at, .. } = *self;
        since >= IDLE_LOG_MIN
            && (scarce || mono >= completed_at + IDLE_LOG_EVERY_MS)
            && since / IDLE_LOG_PART >= local.replica.tables().bytes() as u64
    }

    /// Requests a snapshot, unless one is already requested or in progress.
    pub(crate) fn request(&mut self, local: &LocalReplica<M>, requests: &mut Vec<ToSnapshotStore>) {
        self.is_request_obsolete = false;
        if local.kind.has_log() && !self.requested && self.in_progress.is_none() {
            self.requested = true;
            requests.push(ToSnapshotStore::Due);
        }
    }

    /// Requests a snapshot that a follower needs, unless the last one has failed recently.
    pub(crate) fn request_for_follower(
        &mut self,
        local: &LocalReplica<M>,
        follower: ReplicaId,
        mono: u64,
        requests: &mut Vec<ToSnapshotStore>,
    ) {
        if self.not_before <= mono {
            self.request(local, requests);
            requests.push(ToSnapshotStore::Awaited(follower));
        }
    }

    /// Handles an event from the snapshot store. When a snapshot becomes durable, returns the index
    /// up to which the log can be discarded.
    pub(crate) fn handle(
        &mut self,
        local: &mut LocalReplica<M>,
        event: FromSnapshotStore<M>,
        now: Now,
        requests: &mut Vec<ToSnapshotStore>,
    ) -> Option<u64> {
        match event {
            FromSnapshotStore::Begin => self.begin(local, requests),
            FromSnapshotStore::Written
                if local.replica.tables().keyspace.is_copy_lost(CopyPurpose::Snapshot) =>
            {
                log::warn!(target: "snapshot", "partition {}: no memory for the values that changed during the snapshot, retrying", local.id);
                requests.extend(self.abandon_copy(local));
                self.not_before = now.mono + POSTPONE_MS;
            }
            FromSnapshotStore::Written => {
                if let Some(making) = &mut self.in_progress {
                    making.unwritten = making.unwritten.saturating_sub(1);
                }
                self.copy_chunks(local, requests);
            }
            FromSnapshotStore::Durable { bytes } => {
                return self.on_durable(local, bytes, now.mono);
            }
            FromSnapshotStore::Failed | FromSnapshotStore::Postponed => {
                local.replica.abandon_snapshot();
                self.in_progress = None;
                self.requested = false;
                self.not_before = now.mono
                    + if matches!(event, FromSnapshotStore::Failed) {
                        RETRY_AFTER_MS
                    } else {
                        POSTPONE_MS
                    };
            }
            FromSnapshotStore::Sent { to, arrived } => {
                if let Some(pipeline) = local.kind.pipeline_mut() {
                    pipeline.group_mut().report_snapshot(to, arrived);
                }
            }
            FromSnapshotStore::ReceivedSnapshot(arrived) => self.on_received(local, arrived, now),
            // The partition's comparer has requested that file.
            FromSnapshotStore::Saved { .. } => {}
        }
        None
    }

    fn begin(&mut self, local: &mut LocalReplica<M>, requests: &mut Vec<ToSnapshotStore>) {
        self.requested = false;
        // A second snapshot would duplicate the installed one. It would also have to keep the old value of each
        // key that changes while the replica catches up.
        if std::mem::take(&mut self.is_request_obsolete) {
            return requests.push(ToSnapshotStore::Abandon);
        }
        let meta = local.kind.pipeline().and_then(|pipeline| pipeline.group().snapshot_meta());
        let Some(meta) = meta else { return requests.push(ToSnapshotStore::Abandon) };
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        local.replica.begin_snapshot(&mut piece);
        let is_keyless = local.replica.is_keyless();
        requests.push(ToSnapshotStore::Begin {
            index: meta.index,
            meta: meta.to_bytes(),
            is_keyless,
        });
        requests.push(ToSnapshotStore::Piece { bytes: piece, is_urgent: false });
        let (since, replay_ns) = (self.since, local.replay_ns);
        self.in_progress = Some(SnapshotInProgress {
            meta,
            unwritten: 1,
            copied: false,
            is_keyless,
            since,
            replay_ns,
            paced_ns: replay_ns,
        });
    }

    /// Copies further chunks until the limit of unwritten chunks is reached.
    fn copy_chunks(&mut self, local: &mut LocalReplica<M>, requests: &mut Vec<ToSnapshotStore>) {
        let is_overdue = self.replay_reaches(local, 125);
        // The store may acknowledge a chunk of a snapshot that has been abandoned.
        let Some(making) = &mut self.in_progress else { return };
        if !is_overdue {
            making.paced_ns = local.replay_ns;
        }
        let affordable = quorate_base::meter::grant() / (PIECE_BYTES + BACKLOG_BYTES_MAX);
        // The first chunk is small, so its acknowledgement fills the pipeline with several more.
        while !making.copied && making.unwritten < PIECES_MAX + affordable {
            if making.paced_ns + WRITE_NS_PER_PIECE <= local.replay_ns {
                making.paced_ns += WRITE_NS_PER_PIECE;
            } else if making.unwritten >= PIECES_MAX {
                break;
            }
            let backlog = local.replica.tables().keyspace.copy_backlog(CopyPurpose::Snapshot);
            let is_urgent = is_overdue || backlog > BACKLOG_BYTES_MAX;
            let budget = PIECE_BYTES + if is_urgent { BACKLOG_BYTES_MAX } else { backlog };
            let mut piece = Vec::with_capacity(budget + PIECE_BYTES / 4);
            making.copied = !local.replica.snapshot_step(&mut piece, budget);
            if !piece.is_empty() {
                making.unwritten += 1;
                requests.push(ToSnapshotStore::Piece { bytes: piece, is_urgent });
            }
            if making.copied {
                requests.push(ToSnapshotStore::End);
            }
        }
    }

    fn on_durable(&mut self, local: &mut LocalReplica<M>, bytes: u64, mono: u64) -> Option<u64> {
        let SnapshotInProgress { meta, since, replay_ns, is_keyless, .. } =
            self.in_progress.take()?;
        self.is_keyless = is_keyless;
        (self.bytes, self.completed_at) = (bytes, mono);
        self.since = self.since.saturating_sub(since);
        let index = meta.index;
        self.covered_ns = replay_ns;
        // A follower that returns would otherwise replay all entries that the WAL still has.
        let is_slow = replay_ns - self.withheld_ns >= self.replay_limit(local)
            && enabled(Rule::SlowLogsAreWithheld);
        let group = local.kind.pipeline_mut()?.group_mut();
        group.compact(index, bytes);
        if is_slow && group.withhold_log(index) {
            self.withheld_ns = replay_ns;
        }
        offer(local, meta);
        Some(index)
    }

    /// Passes the leader's snapshot message to raft. [`Snapshots::install`] follows if raft accepts
    /// the snapshot.
    fn on_received(
        &mut self,
        local: &mut LocalReplica<M>,
        arrived: Box<ReceivedSnapshot<M>>,
        now: Now,
    ) {
        let id = local.id;
        // The log of a move may have been closed while the snapshot was on its way.
        let Some(pipeline) = local.kind.pipeline_mut() else { return };
        let group = pipeline.group_mut();
        let stepped = if group.resume() { Ok(()) } else { group.step(&arrived.message, now) };
        match stepped {
            Ok(()) => self.arrived = Some(arrived),
            Err(reason) => log::warn!(target: "raft", "partition {id}: {reason}"),
        }
    }

    /// Replaces the replica with the received snapshot that raft has accepted.
    ///
    /// # Errors
    /// Fails if raft accepted the message but the snapshot data has not arrived.
    pub(crate) fn install(
        &mut self,
        local: &mut LocalReplica<M>,
        incoming: &IncomingSnapshot,
        requests: &mut Vec<ToSnapshotStore>,
    ) -> Result<(), Damaged> {
        let index = incoming.meta.index;
        let arrived = self.arrived.take().filter(|arrived| arrived.meta.index == index);
        let Some(arrived) = arrived else {
            return Err(Damaged(format!(
                "partition {}: snapshot {index} has not been received",
                local.id
            )));
        };
        if self.in_progress.take().is_some() {
            local.replica.abandon_snapshot();
            requests.push(ToSnapshotStore::Abandon);
        }
        let ReceivedSnapshot { meta, replica, bytes, .. } = *arrived;
        let earlier = std::mem::replace(&mut local.replica, replica);
        local.tail.restart_at(local.position_at(meta.index, meta.term));
        if let Some(copy) = earlier.tables().eventual() {
            local.replica.begin_eventual((copy.own, copy.group), copy.rules);
        }
        (self.since, self.bytes, self.is_keyless) = (0, bytes, local.replica.is_keyless());
        (self.covered_ns, self.withheld_ns) = (local.replay_ns, local.replay_ns);
        self.is_request_obsolete = self.requested;
        log::info!(target: "raft", "partition {}: installed snapshot at index {index}", local.id);
        let pipeline = local.kind.logged();
        let token = token(&meta);
        pipeline.group_mut().offer_snapshot(meta, token);
        Ok(())
    }

    /// Drops a received snapshot that raft did not install, because the log had already reached its
    /// index.
    pub(crate) fn drop_arrived(&mut self) {
        self.arrived = None;
    }
}

/// Offers a snapshot to followers, unless the membership has changed since it was taken. A new
/// member would reject such a snapshot on every attempt.
fn offer<M>(local: &mut LocalReplica<M>, meta: SnapshotMeta) {
    if let Some(pipeline) = local.kind.pipeline_mut()
        && meta.members == *pipeline.group().members()
    {
        let token = token(&meta);
        pipeline.group_mut().offer_snapshot(meta, token);
    }
}

#[cfg(test)]
mod tests;
