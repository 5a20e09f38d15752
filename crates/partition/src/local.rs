//! This node's replica of a partition, with the log that feeds it and the clock that timestamps its
//! mutations.
//!
//! An in-memory partition has no log and applies each mutation at once. A replicated partition
//! proposes the mutation, and applies it when raft commits the entry. Expiries and evictions are
//! mutations too, so that all replicas stay identical.

mod leader_only;

use crate::clock::HybridClock;
use crate::estimates::oversized;
use crate::locks::Locks;
use crate::op::{ExecuteStatus, OpWaiter};
use crate::pending::PendingValue;
use crate::proposals::{Completion, ProposalPipeline};
use crate::record::Entry;
use crate::replica::{Applied, Mutation, Replica};
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, PartitionId, TableIndex, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_consensus::{Committed, LoggedEntry, ReportedTime};
use quorate_store::tables::{Access, KeyRef};

/// The smallest forward jump of the partition clock, in ms, that is logged as a warning.
const CLOCK_JUMP_WARN_MS: u64 = 3_600_000;

/// The number of unapplied mutations above which expiry and eviction pause.
const BACKLOG_MAX: u64 = 4096;

/// The state of a partition that every replica has, whether or not it leads.
#[derive(Debug)]
pub(crate) struct LocalReplica<M> {
    pub(crate) id: PartitionId,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The latest leader term known to this node.
    pub(crate) term: Term,
    pub(crate) replica: Replica<M>,
    /// The proposal pipeline and raft group. `None` for an unreplicated in-memory partition.
    pub(crate) pipeline: Option<Box<ProposalPipeline>>,
    /// The hybrid clock. It is not replicated, but followers track it in case they become leader.
    pub(crate) clock: HybridClock,
    /// The Lamport clock. Incoming requests advance it, and grants and votes report it to the
    /// Coordinator.
    pub(crate) lamport: u64,
    /// Whether the keys exist only in the leader's memory. See [`leader_only`].
    pub(crate) is_leader_only: bool,
}

impl<M: StateMachine> LocalReplica<M> {
    pub(crate) fn new(
        id: PartitionId,
        node: NodeId,
        incarnation: Incarnation,
        replica: Replica<M>,
        pipeline: Option<Box<ProposalPipeline>>,
    ) -> LocalReplica<M> {
        LocalReplica {
            id,
            node,
            incarnation,
            // An in-memory partition has one leader for the node's whole incarnation.
            term: Term(incarnation.0),
            replica,
            pipeline,
            clock: HybridClock::default(),
            lamport: 0,
            is_leader_only: false,
        }
    }

    /// Runs or proposes an operation whose keys are free.
    ///
    /// `may_overtake` allows a read to run ahead of unapplied proposals. It must be false for a
    /// read that waited for a lock, because earlier operations of the same client may have been
    /// proposed in previous log entries.
    #[inline(always)]
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn run(
        &mut self,
        op: &Op<'_>,
        locks: &Locks,
        now: Now,
        waiter: OpWaiter,
        may_overtake: bool,
        allowance: usize,
        reply: &mut Vec<u8>,
    ) -> ExecuteStatus {
        let reads = M::access(op.head.code) == Access::Read;
        let timestamp = self.timestamp(now);
        if self.is_leader_only && !reads && self.may_skip_log(op, now, waiter, may_overtake) {
            self.replica.run(op, timestamp, reply);
            return ExecuteStatus::Done;
        }
        let Some(pipeline) = &mut self.pipeline else {
            match reads {
                true => self.replica.read(op, timestamp, reply),
                false => self.replica.run(op, timestamp, reply),
            }
            if let Some(expired) = self.replica.expired() {
                for (table, key) in expired {
                    // The holder of a read lock may still read the key at an earlier timestamp.
                    if !locks.is_locked(table, &key) {
                        self.replica.apply(
                            Mutation::Expire(table, &key),
                            timestamp,
                            &mut Vec::new(),
                        );
                    }
                }
            }
            return ExecuteStatus::Done;
        };
        if reads && (may_overtake || pipeline.backlog() == 0) && pipeline.may_read(now, waiter) {
            let start = reply.len();
            self.replica.clear_expired();
            self.replica.read(op, timestamp, reply);
            if self.replica.expired().is_none() {
                return ExecuteStatus::Done;
            }
            // A later leader's clock may be behind this one. The expiry must therefore be logged
            // before any client observes it.
            reply.truncate(start);
        }
        if reads && let Some(status) = oversized(&mut self.replica, op, timestamp, allowance) {
            return status;
        }
        pipeline.propose(Mutation::Run(*op), Completion::Reply(waiter));
        if let Some((pending, proposed)) = pipeline.pending() {
            pending.note::<M>(op, self.replica.tables().hasher(), proposed);
        }
        ExecuteStatus::Proposed
    }

    /// Returns the partition's timestamp at `now`. Call this only on the leader.
    #[inline]
    pub(crate) fn timestamp(&mut self, now: Now) -> Millis {
        self.clock.next(now, self.replica.last_timestamp())
    }

    /// Returns the timestamp for a transaction: `pinned` if it is set, otherwise the current
    /// timestamp. A pinned timestamp also raises the partition's clock, so that later operations do
    /// not run before it.
    pub(crate) fn timestamp_for(&mut self, pinned: Option<Millis>, now: Now) -> Millis {
        let present = self.timestamp(now);
        pinned.map_or(present, |pinned| self.clock.raise(pinned))
    }

    /// Proposes a mutation, after which `completion` runs. An in-memory partition applies the
    /// mutation at once, and returns the result and the completion for the caller to run.
    pub(crate) fn propose(
        &mut self,
        mutation: Mutation<'_>,
        completion: Completion,
        now: Now,
    ) -> Option<(Completion, Applied)> {
        let Some(pipeline) = &mut self.pipeline else {
            let timestamp = self.timestamp(now);
            return Some((completion, self.replica.apply(mutation, timestamp, &mut Vec::new())));
        };
        // Some transactions must survive a power failure. An unknown one is assumed to.
        let must_sync = match &mutation {
            Mutation::Prepare(prepare, _) => prepare.synced,
            Mutation::Decide(txn, _) => {
                self.replica.intents().get(txn).is_none_or(|intent| intent.synced)
            }
            _ => false,
        };
        if must_sync {
            pipeline.sync();
        }
        pipeline.propose(mutation, completion);
        None
    }

    /// Removes an expired key that is not locked, or proposes its removal. Returns the number of
    /// mutations that this took.
    pub(crate) fn expire(&mut self, table: TableIndex, key: &[u8], timestamp: Millis) -> usize {
        let mut removed = 0;
        for _ in 0..self.replica.tables().expiry_steps(table, key, timestamp) {
            removed += usize::from(match &mut self.pipeline {
                Some(pipeline) => {
                    pipeline.propose_expiry(table, key, self.replica.tables().hasher());
                    true
                }
                None => {
                    let mutation = Mutation::Expire(table, key);
                    self.replica.apply(mutation, timestamp, &mut Vec::new()) == Applied::Done
                }
            });
        }
        removed
    }

    /// Evicts a key of `bytes` bytes that is not locked, or proposes its eviction.
    #[inline]
    pub(crate) fn evict(
        &mut self,
        table: TableIndex,
        key: &[u8],
        only_expiring: bool,
        bytes: usize,
        now: Now,
    ) {
        let mutation = Mutation::Evict { table, key, only_expiring };
        let skips_log = self.is_leader_only && self.is_absent_from_log(table, key);
        let Some(pipeline) = self.pipeline.as_mut().filter(|_| !skips_log) else {
            let timestamp = self.timestamp(now);
            self.replica.apply(mutation, timestamp, &mut Vec::new());
            return;
        };
        pipeline.propose(mutation, Completion::Nothing);
        pipeline.note_eviction(table, key, bytes, self.replica.tables().hasher());
    }

    /// Logs a node's new incarnation, so that transactions of its earlier incarnations can no
    /// longer prepare.
    pub(crate) fn record_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        let is_follower = self.pipeline.as_ref().is_some_and(|pipeline| !pipeline.leads());
        if is_follower || self.replica.incarnation_of(node) >= Some(incarnation) {
            return;
        }
        let mutation = Mutation::Began(node, incarnation);
        match &mut self.pipeline {
            Some(pipeline) => pipeline.propose(mutation, Completion::Nothing),
            None => {
                let timestamp = self.replica.last_timestamp();
                self.replica.apply(mutation, timestamp, &mut Vec::new());
            }
        }
    }

    /// Returns the value that a key will have once all proposals are applied, if that is known.
    pub(crate) fn pending_value(&mut self, key: KeyRef<'_>) -> PendingValue<'_> {
        self.pipeline.as_mut().map_or(PendingValue::Applied, |pipeline| pipeline.pending_value(key))
    }

    /// Returns whether the backlog of unapplied proposals is long enough to pause background
    /// removals.
    pub(crate) fn has_long_backlog(&self) -> bool {
        self.pipeline.as_ref().is_some_and(|pipeline| pipeline.backlog() > BACKLOG_MAX)
    }

    /// Logs a warning if the partition clock is about to jump far ahead. Either the partition had
    /// no leader for that long, or this node's wall clock is wrong.
    pub(crate) fn warn_of_clock_jump(&self, now: Now) {
        let jump_ms = self.clock.initial_jump(now, self.replica.last_timestamp()).unwrap_or(0);
        if jump_ms >= CLOCK_JUMP_WARN_MS {
            log::warn!(
                target: "clock",
                "partition {}: no leader for {} s by this node's clock, advancing expiry time",
                self.id,
                jump_ms / 1_000
            );
        }
    }

    /// Returns whether a new leader can start issuing timestamps. It can if its own clock is
    /// initialised, if a voter has reported the time, or if no voter knows the time.
    pub(crate) fn try_init_clock(&mut self, now: Now) -> bool {
        let Some(pipeline) = &self.pipeline else { return true };
        let nothing_timestamped = self.replica.last_timestamp() == Millis(0);
        if self.clock.known().is_some()
            || nothing_timestamped
            || !enabled(Rule::NewLeadersUseClockReports)
        {
            return true;
        }
        match pipeline.group().reported_time() {
            ReportedTime::Time(timestamp) => {
                self.clock.follow(timestamp.max(self.replica.last_timestamp()), now.mono);
                true
            }
            ReportedTime::Unknown => true,
            ReportedTime::Waiting => false,
        }
    }

    /// Returns whether a leader's writes would carry its own writer id, as they always do in a strong
    /// table. Proposes that id if the log does not name it yet.
    pub(crate) fn try_claim_writer(&mut self) -> bool {
        let Some(copy) = self.replica.tables().eventual() else { return true };
        if let Some(pipeline) = &mut self.pipeline
            && copy.progress.logged_writer() != Some(copy.own)
        {
            pipeline.propose_writer(copy.own);
        }
        copy.replica == copy.own
    }

    /// Returns whether this replica follows a leader that has logged this node's current
    /// incarnation. That leader's timestamps from then on are recent.
    fn follows_recent_log(&self) -> bool {
        self.pipeline.as_ref().is_some_and(|pipeline| !pipeline.leads())
            && self.replica.incarnation_of(self.node) >= Some(self.incarnation)
    }

    /// Sets a follower's clock from entries that have just arrived. By the time that an entry is
    /// applied, its timestamp is as old as the slowest disk of the quorum makes it.
    pub(crate) fn received(&mut self, entries: &[LoggedEntry], mono: u64) {
        let Some(pipeline) = self.pipeline.as_ref().filter(|_| self.follows_recent_log()) else {
            return;
        };
        // A new leader sends entries without a timestamp, and possibly old entries. Following those
        // would put this partition's clock behind the clocks of other partitions.
        let term = pipeline.group().term();
        let proposals = entries.iter().rev().filter_map(|entry| entry.proposal_of(term));
        let mut timestamps = proposals.filter_map(|data| Some(Entry::read(data).ok()?.timestamp()));
        if let Some(timestamp) = timestamps.find(|time| *time > self.replica.last_timestamp()) {
            self.clock.follow(timestamp, mono);
        }
    }

    /// Reports to raft that `entries` are applied, and starts a follower's clock if it has no reading
    /// yet.
    pub(crate) fn applied(&mut self, entries: &[Committed], mono: u64) {
        let (Some(pipeline), Some(last)) = (&mut self.pipeline, entries.last()) else { return };
        pipeline.group_mut().applied(last.index);
        // An entry of an earlier term has waited for an election, so its timestamp is old. Without a
        // reading, this replica requests one if it becomes leader.
        let term = pipeline.group().term();
        let is_recent = |entry: &Committed| entry.term == term && !entry.data.is_empty();
        if self.clock.known().is_none()
            && self.follows_recent_log()
            && entries.iter().any(is_recent)
        {
            self.clock.follow(self.replica.last_timestamp(), mono);
        }
    }
}
