//! A partition on one node: the composition of its parts, and the routing of requests to them.

mod proxied;
mod ready;
mod temporary_log;

pub(crate) use self::ready::ReadyOutput;

use crate::backups::BackupTimer;
use crate::budget::MemoryBudget;
use crate::commit::{CommitContext, Confirmations, FollowerReads, Leader};
use crate::comparer::Comparer;
use crate::effect::PartitionEffect;
use crate::liveness::Liveness;
use crate::local::{Kind, LocalReplica};
use crate::locks::{Locks, WaitingRequest};
use crate::op::{ExecuteStatus, OpWaiter};
use crate::proposals::ProposalPipeline;
use crate::replica::Replica;
use crate::snapshots::Snapshots;
use crate::sweep::Sweep;
use crate::tail::{LogEnd, LogTail};
use quorate_base::ids::{Age, Incarnation, NodeId, Now, PartitionId, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_cluster::comparison::ComparisonFindings;
use quorate_consensus::{Group, SnapshotMeta};
use quorate_store::events::KeyEvent;
use quorate_store::tables::KeyHasher;
use quorate_store::waiters::{RollCall, Waiters};
use quorate_txn::lock_requests::locks_for_ops;
use quorate_txn::protocol::{LockRequest, Ticket, ToPartition};

/// The number of sequence numbers below a Coordinator's low watermark for which an in-memory
/// partition still retains outcomes. This covers about one second of a busy Coordinator.
const LINGER: u64 = 1 << 12;

/// One partition of the key space on one node.
#[derive(Debug)]
pub struct Partition<M> {
    pub(crate) local: LocalReplica<M>,
    /// The locks and open transactions of the current term, while this node leads and is ready to
    /// serve.
    leader: Option<Leader>,
    /// This field is outside `leader`, because a deposed leader still reports on its own entries.
    confirmations: Confirmations,
    follower_reads: FollowerReads,
    pub(crate) snapshots: Snapshots<M>,
    pub(crate) backup: BackupTimer,
    pub(crate) comparer: Comparer,
    expiry: Sweep,
    pub(crate) tombstones: Sweep,
    /// Whether any client subscribes to keyspace events.
    events_enabled: bool,
    pub(crate) operations: u64,
    /// The replica's [`LocalReplica::replay_ns`] at the last report of progress, while it catches up after a start.
    replay_reported_ns: Option<u64>,
}

impl<M: StateMachine> Partition<M> {
    /// Creates an empty, unreplicated in-memory partition, served by incarnation `incarnation` of
    /// `node`.
    pub fn new(
        id: PartitionId,
        node: NodeId,
        incarnation: Incarnation,
        hasher: KeyHasher,
    ) -> Partition<M> {
        let mut replica = Replica::new(id, hasher);
        replica.engine.reset_watches(incarnation);
        replica.txns.linger(LINGER);
        let local = LocalReplica::new(id, node, incarnation, replica, Kind::InMemory);
        Partition::from_parts(local, Some(Leader::new(id)))
    }

    /// Creates a replicated partition from recovered state. It is a follower until its raft group
    /// elects this node.
    pub fn replicated(
        id: PartitionId,
        node: NodeId,
        incarnation: Incarnation,
        replica: Replica<M>,
        group: Group,
    ) -> Partition<M> {
        let kind = Kind::Replicated(Box::new(ProposalPipeline::new(group)));
        Partition::from_parts(LocalReplica::new(id, node, incarnation, replica, kind), None)
    }

    fn from_parts(local: LocalReplica<M>, leader: Option<Leader>) -> Partition<M> {
        Partition {
            local,
            leader,
            confirmations: Confirmations::default(),
            follower_reads: FollowerReads::default(),
            snapshots: Snapshots::default(),
            backup: BackupTimer::default(),
            comparer: Comparer::default(),
            expiry: Sweep::default(),
            tombstones: Sweep::default(),
            events_enabled: false,
            operations: 0,
            replay_reported_ns: None,
        }
    }

    /// Returns the entries that are kept for the archive.
    pub fn tail(&self) -> &LogTail {
        &self.local.tail
    }

    /// Describes the committed state for the archive.
    pub fn log_end(&self) -> LogEnd {
        self.local.log_end()
    }

    /// Records the metadata and size of the snapshot from which the partition was recovered, and
    /// offers that snapshot to followers.
    pub fn recovered_from(&mut self, meta: SnapshotMeta, bytes: u64) {
        self.snapshots.recovered_from(&mut self.local, meta, bytes);
    }

    /// Switches to a later incarnation of this node. Call this only before the node has served
    /// requests in its initial incarnation.
    pub(crate) fn bump_incarnation(&mut self, incarnation: Incarnation) {
        self.local.incarnation = incarnation;
        if !self.local.kind.has_log() {
            self.local.term = Term(incarnation.0);
            self.local.replica.engine.reset_watches(incarnation);
        }
    }

    /// Returns the number of operations, script calls and prepares that this replica has received.
    pub fn operations(&self) -> u64 {
        self.operations
    }

    /// Returns the partition's ID.
    pub fn id(&self) -> PartitionId {
        self.local.id
    }

    /// Returns the ID of the local node.
    pub fn node(&self) -> NodeId {
        self.local.node
    }

    /// Returns the local replica.
    pub fn replica(&self) -> &Replica<M> {
        &self.local.replica
    }

    /// Returns the proposal pipeline and its raft group, or `None` for an in-memory partition.
    pub fn pipeline(&self) -> Option<&ProposalPipeline> {
        self.local.kind.pipeline()
    }

    /// Returns the proposal pipeline mutably, or `None` for an in-memory partition.
    pub(crate) fn pipeline_mut(&mut self) -> Option<&mut ProposalPipeline> {
        self.local.kind.pipeline_mut()
    }

    /// Returns whether a client is downloading a backup of the partition.
    pub(crate) fn is_backing_up(&self) -> bool {
        self.replica().tables().backups.is_running()
    }

    /// Returns the results of the replicas' comparison, or `None` for a kind of partition whose
    /// replicas need not be equal, or that has no other replica.
    pub fn findings(&self) -> Option<&ComparisonFindings> {
        self.local.is_compared().then(|| &self.replica().comparison.findings)
    }

    /// Returns whether the replicas differ, so that another leader could show clients other data.
    pub(crate) fn has_diverged(&self) -> bool {
        self.findings().is_some_and(|findings| findings.divergence.is_some())
            && enabled(Rule::DivergedLeadersStay)
    }

    /// Returns whether moves, splits and merges must leave the leader in place for now.
    pub(crate) fn must_keep_leader(&self) -> bool {
        self.is_backing_up() || self.has_diverged()
    }

    /// Returns whether this node is the leader and is ready to serve requests.
    #[inline]
    pub fn is_led_here(&self) -> bool {
        self.leader.is_some()
    }

    /// Returns the latest leader term known to this node.
    pub fn term(&self) -> Term {
        self.local.term
    }

    /// Returns the locks, which only a leader that serves keys has.
    #[inline]
    pub(crate) fn locks(&self) -> Option<&Locks> {
        self.leader.as_ref().filter(|_| !self.local.is_sealed()).map(|leader| &leader.locks)
    }

    /// Returns a leader's locks together with its replica, for a long script.
    pub(crate) fn locks_and_replica(&mut self) -> Option<(&mut Locks, &mut LocalReplica<M>)> {
        Some((&mut self.leader.as_mut()?.locks, &mut self.local))
    }

    /// Returns the bytes of log applied since the last snapshot, which a restart would have to
    /// replay.
    pub fn log_since_snapshot(&self) -> u64 {
        self.snapshots.log_bytes()
    }

    /// Returns whether no locks, intents, unconfirmed commits or waiting requests remain.
    pub fn is_idle(&self) -> bool {
        self.leader.as_ref().is_none_or(Leader::is_idle)
            && self.confirmations.is_empty()
            && self.replica().txns.intents().is_empty()
            && self.replica().txns.outcomes().is_empty()
            && self.pipeline().is_none_or(ProposalPipeline::is_idle)
    }

    /// Returns whether this replica leads, or must still answer requests that it has accepted.
    pub(crate) fn has_waiting_requests(&self) -> bool {
        self.is_led_here()
            || !self.follower_reads.is_empty()
            || self.pipeline().is_some_and(|pipeline| !pipeline.is_idle())
    }

    /// Returns whether the raft group is quiescent, and neither a timeout nor active expiry needs
    /// [`Partition::tick`]. It is never true of an in-memory partition, whose writes are not
    /// tracked.
    pub(crate) fn may_be_dormant(&self) -> bool {
        let tables = self.replica().tables();
        self.pipeline().is_some_and(|pipeline| pipeline.group().is_quiescent())
            && self.is_idle()
            && self.follower_reads.is_empty()
            && tables.observers.waiters.is_empty()
            && tables.eventual().is_none()
            && !tables.backups.is_running()
            && !Comparer::is_busy(&self.local)
            && !(self.is_led_here() && Sweep::steps_per_round(tables) > 0)
    }

    /// Runs a single operation on behalf of `waiter`, if this node is the leader. `limits` are the
    /// most bytes that the batch's replies may have, and the Bucket's memory budget.
    ///
    /// Returns [`ExecuteStatus::Blocked`] if a key has a conflicting lock holder or waiter. If
    /// waiting is futile, as behind a long-running script, the reply is an error instead.
    #[inline]
    pub(crate) fn execute(
        &mut self,
        op: &Op<'_>,
        now: Now,
        waiter: OpWaiter,
        limits: (usize, &MemoryBudget),
        reply: &mut Vec<u8>,
    ) -> ExecuteStatus {
        let Some(Leader { locks, .. }) = &self.leader else { return ExecuteStatus::NotLeader };
        self.operations += 1;
        if locks.blocks::<M>(op) {
            let lock_requests = locks_for_ops::<M>(std::iter::once(*op));
            let Some(refusal) = locks.fail_fast_reason(&lock_requests) else {
                return ExecuteStatus::Blocked(lock_requests);
            };
            M::refuse(&refusal, reply);
            return ExecuteStatus::Done;
        }
        self.local.run(op, locks, now, waiter, true, limits, reply)
    }

    /// Removes the expired keys that a script has read, and returns whether there were any.
    pub(crate) fn remove_expired(&mut self, now: Now) -> bool {
        let timestamp = self.local.timestamp(now);
        self.leader
            .as_ref()
            .is_some_and(|leader| self.local.remove_expired(&leader.locks, timestamp))
    }

    /// Queues a single operation that [`Partition::execute`] reported as blocked. The Bucket stores
    /// the operation and later runs it through [`Partition::granted`].
    pub(crate) fn wait(
        &mut self,
        ticket: Ticket,
        lock_requests: Vec<LockRequest>,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Some(leader) = &mut self.leader else {
            unreachable!("only a leader blocks an operation")
        };
        self.local.lamport += 1;
        // Coordinator sequence numbers never set the top bit, so this tie-breaker keeps all ages
        // distinct.
        let age =
            Age { time: self.local.lamport, node: self.local.node, tie: (1 << 63) | ticket.0 };
        leader.locks.queue(ticket, age, lock_requests, WaitingRequest::Op, effects);
    }

    /// Resumes the request that the lock manager has granted. For a single operation, `op` supplies
    /// the operation and its waiter, and the result is returned.
    pub(crate) fn granted(
        &mut self,
        ticket: Ticket,
        op: Option<(&Op<'_>, OpWaiter)>,
        now: Now,
        reply: &mut Vec<u8>,
        effects: &mut Vec<PartitionEffect>,
    ) -> Option<ExecuteStatus> {
        let (leader, mut cx) = self.split(now, effects);
        let leader = leader?;
        match leader.locks.granted(ticket, cx.local.term, now.mono, cx.effects)? {
            WaitingRequest::Op => {
                let ((op, waiter), budget) = (op?, cx.local.budget);
                return Some(cx.local.run(
                    op,
                    &leader.locks,
                    now,
                    waiter,
                    false,
                    (usize::MAX, &budget),
                    reply,
                ));
            }
            WaitingRequest::Lock(lock) if cx.local.is_sealed() => leader.reject(lock.txn, &mut cx),
            WaitingRequest::Prepare(prepare, _) if cx.local.is_sealed() => {
                leader.reject(prepare.txn, &mut cx)
            }
            WaitingRequest::Lock(lock) | WaitingRequest::Extend(lock) => leader.lock(lock, &mut cx),
            WaitingRequest::Prepare(prepare, since) => {
                leader.prepare_queued(prepare, since, &mut cx)
            }
            WaitingRequest::Script(_) => {}
        }
        None
    }

    /// Cancels a single operation that waits for a lock. The caller must notify its client.
    pub(crate) fn cancel(&mut self, ticket: Ticket, effects: &mut Vec<PartitionEffect>) {
        if let Some(leader) = &mut self.leader {
            leader.locks.cancel(ticket, effects);
        }
    }

    /// Releases the unlogged locks and rejects the queued requests of a lost node's transactions.
    pub(crate) fn coordinator_lost(&mut self, node: NodeId, effects: &mut Vec<PartitionEffect>) {
        if let Some(leader) = &mut self.leader {
            leader.locks.coordinator_lost(node, effects);
        }
    }

    /// Handles one commit protocol message. `ticket` is consumed if the request has to wait for
    /// locks.
    pub(crate) fn handle(
        &mut self,
        message: ToPartition,
        ticket: Ticket,
        now: Now,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        match message {
            ToPartition::FollowerRead(read) => return self.follower_reads.push(*read, now.mono),
            // The leader rejects the prepares of a suspected node.
            ToPartition::Prepare(ref prepare)
                if !liveness.suspected.contains(&prepare.txn.node) =>
            {
                self.operations += u64::from(self.is_led_here());
            }
            _ => {}
        }
        match self.split(now, effects) {
            (Some(leader), mut cx) => leader.handle(message, ticket, liveness, &mut cx),
            (None, mut cx) => cx.reject_not_leader(&message),
        }
    }

    /// Runs periodic maintenance: sends buffered confirmations, expires watches, and runs the
    /// leader's timeouts.
    pub(crate) fn tick(
        &mut self,
        now: Now,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let local = &mut self.local;
        self.follower_reads.serve(local, now, effects);
        self.confirmations.send(local, effects);
        let (leader, mut cx) = self.split(now, effects);
        let Some(leader) = leader else {
            let timestamp = cx.local.replica.last_timestamp();
            return cx.local.replica.tables_mut().observers.watches.expire(timestamp);
        };
        let timestamp = cx.local.timestamp(now);
        cx.local.replica.tables_mut().observers.watches.expire(timestamp);
        cx.local.replica.waiters_mut().tick(timestamp);
        leader.tick(timestamp, liveness, &mut cx);
    }

    /// Runs one step of active expiry on a leader. See [`Sweep::expire`].
    pub(crate) fn expire_some(&mut self, fields: &mut usize, now: Now) -> Option<usize> {
        self.expiry.expire(&mut self.local, &self.leader.as_ref()?.locks, fields, now)
    }

    /// Returns whether a key with blocked clients has changed, so that `wake` has work to do.
    #[inline]
    pub(crate) fn has_ready_waiters(&self) -> bool {
        self.local.replica.tables().observers.waiters.has_work()
    }

    /// Appends a leader's due roll calls to `calls`. A node that is unreachable cannot reply, so its
    /// clients are dropped instead.
    pub(crate) fn call_roll(
        &mut self,
        now: Now,
        liveness: &Liveness,
        calls: &mut Vec<(NodeId, RollCall)>,
    ) {
        let (id, timestamp) = (self.id(), self.local.timestamp(now));
        let waiters = self.local.replica.waiters_mut();
        for (node, call) in waiters.take_roll_calls(id, timestamp) {
            match liveness.unreachable.contains(&node) {
                true => waiters.forget_node(node),
                false => calls.push((node, call)),
            }
        }
    }

    /// Sets whether any client subscribes to keyspace events. A leader records them.
    pub(crate) fn set_events_enabled(&mut self, enabled: bool) {
        self.events_enabled = enabled;
        self.local.replica.tables_mut().observers.record_events(enabled && self.leader.is_some());
    }

    /// Appends to `events` the keyspace events recorded since the last call.
    #[inline]
    pub(crate) fn take_events(&mut self, events: &mut Vec<KeyEvent>) {
        if let Some(recorded) = self.local.replica.tables_mut().observers.events_mut()
            && !recorded.is_empty()
        {
            events.append(&mut recorded.take());
        }
    }

    /// Wakes the blocked clients that are next in line for keys that now have data.
    pub(crate) fn wake(&mut self, now: Now, effects: &mut Vec<PartitionEffect>) {
        if !self.has_ready_waiters() {
            return;
        }
        if !self.is_led_here() {
            // A client registered as a waiter, but the request was applied after this replica lost
            // leadership.
            *self.local.replica.waiters_mut() = Waiters::default();
            return;
        }
        let timestamp = self.local.timestamp(now);
        effects.extend(
            self.local
                .replica
                .engine
                .serve_waiters(timestamp)
                .into_iter()
                .map(PartitionEffect::Wake),
        );
    }

    /// Reads the locally applied state without checking leadership. Intended for external
    /// consistency checks.
    pub fn peek(&mut self, op: &Op<'_>, reply: &mut Vec<u8>) {
        let timestamp = self.local.replica.last_timestamp();
        self.local.replica.engine.read(op, timestamp, reply);
    }

    /// Separates the leader's state from the parts that the commit protocol acts on.
    #[inline]
    fn split<'a>(
        &'a mut self,
        now: Now,
        effects: &'a mut Vec<PartitionEffect>,
    ) -> (Option<&'a mut Leader>, CommitContext<'a, M>) {
        let Partition { local, leader, confirmations, .. } = self;
        (leader.as_mut(), CommitContext { local, confirmations, now, effects })
    }
}
