//! One partition of the key space on one node: its replica, its locks, and its role in two-phase
//! commit.
//!
//! A partition executes single operations and its parts of multi-partition transactions. All
//! replicas must reach the same state, and a prepared transaction must survive a leader change.
//! Replicated state therefore changes only through the raft log, and a new leader rebuilds its
//! locks from that state. This crate performs no I/O: callers pass in messages and the time, and
//! execute the returned effects.
//!
//! # Terms
//!
//! - An *intent* is a logged, prepared write. Its keys stay locked until the outcome is known.
//! - *Unlogged locks* exist only in the leader's memory. They are released when the term ends or
//!   the Coordinator is lost.
//! - A *voter* is a participant whose logged prepare counts as its vote. The transaction is
//!   committed once all voters have logged their prepares.
//! - The *primary* is the participant that resolves the outcome if the Coordinator fails.
//! - An *outcome marker* records a known commit or abort in the log.
//!
//! # Requests
//!
//! A single operation on unlocked keys runs immediately. Other requests arrive as a [`ToPartition`]
//! and produce [`PartitionEffect`]s:
//!
//! ```text
//!  Lock    -- take unlogged locks, read ------> Granted
//!  Prepare -- lock, log the intent -----------> Voted
//!  Votes   -- all received: same as Decide      (small transactions only)
//!  Decide  -- apply, unlock, log the marker --> Applied
//!  Poll    -- reject unless already prepared -> the missing vote
//! ```
//!
//! Each mutation is *proposed* with a [`Completion`], the action to run after it is applied. An
//! in-memory partition applies the mutation immediately. A replicated partition passes it to its
//! [`proposals`] and continues when raft commits the entry.
//!
//! # Example
//!
//! `MSET a 1 b 2` spans two partitions, both voters. Each leader locks its key, logs an intent and
//! votes. A `GET a` that arrives now waits for the lock. When the leader of `a` learns of the
//! commit, it applies the write, unlocks the key, and puts a marker in its next log entry. If that
//! leader crashes first, its successor finds the intent, locks `a` again and resolves the outcome
//! through the primary.
//!
//! # Modules
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | [`bucket`] | The partitions of one worker thread, batches, leader balancing, eventual tables |
//! | [`replica`] | The deterministic state machine |
//! | `proposals`, [`record`] | The proposal pipeline and the log entry format |
//! | `commit`, `status_query` | Two-phase commit and recovery of in-doubt transactions |
//! | [`snapshot`], [`snapshots`] | The snapshot format; creating and installing snapshots |
//! | `clock` | The hybrid clock that drives expiry |
//! | `estimates`, `pending` | Cost estimates; values of proposed but unapplied writes |
//! | `eviction`, `leader_only` | The removal of evicted keys; caches that are not replicated |
//! | `replace`, `backups` | Replica replacement; backup timeouts |

#![forbid(unsafe_code)]

mod backups;
pub mod bucket;
mod clock;
mod commit;
mod estimates;
mod eviction;
mod leader_only;
mod pending;
mod proposals;
pub mod record;
mod replace;
pub mod replica;
pub mod snapshot;
pub mod snapshots;
mod status_query;

pub use self::estimates::ReplySizeEstimator;

use crate::clock::HybridClock;
use crate::eviction::ProposedEvictions;
use crate::replica::{Applied, Mutation, Replica};
use commit::{Deferred, SentReplies, VoteExchange};
use estimates::oversized;
use proposals::{Completion, OpWaiter, ProposalPipeline};
use quorate_base::ids::Term;
use quorate_base::ids::{Age, Incarnation, Millis, NodeId, Now, PartitionId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine};
use quorate_cluster::topology::Topology;
use quorate_consensus::Group;
use quorate_store::events::KeyEvent;
use quorate_store::tables::Access;
use quorate_store::tables::{EXPIRED_NOTED_MAX, KeyHasher};
use quorate_store::waiters::{Waiter, Waiters};
use quorate_txn::coordinator::DECIDE_MAX_MS;
use quorate_txn::lock_requests::locks_for_ops;
use quorate_txn::lock_table::{LockTable, Released};
use quorate_txn::maps::TxnMap;
use quorate_txn::protocol::{
    Acquire, Decision, FollowerRead, Lock, LockKey, LockRequest, Participants, Prepare, Ticket,
    ToCoordinator, ToLocks, ToPartition, TxnStatus,
};
use status_query::StatusQuery;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The time in ms that an intent waits for its outcome before querying the primary, while its
/// Coordinator appears healthy. Long enough for a busy queue, but short enough for an interactive
/// user.
pub const RESOLVE_AFTER_MS: u64 = 3_000;

/// The time in ms that an intent from an earlier leader waits before querying the primary. It is
/// shorter than the retry interval because the Coordinator may have sent the outcome to the earlier
/// leader.
pub(crate) const RESOLVE_INHERITED_AFTER_MS: u64 = 200;

/// The retry interval in ms for unanswered outcome queries and unconfirmed decisions.
pub(crate) const REPEAT_AFTER_MS: u64 = 300;
const _: () = assert!(RESOLVE_INHERITED_AFTER_MS < REPEAT_AFTER_MS);

/// The upper bound in ms between the last confirmed contact on a prepare's link and the time at
/// which the prepare acquires its locks.
pub const PREPARE_LATE_MS: u64 = QUEUED_MAX_MS + 1_000;

/// The longest lock wait in ms for a voter's prepare. After that the voter rejects the prepare, and
/// a live Coordinator retries.
pub const QUEUED_MAX_MS: u64 = 3_000;

/// The time in ms after which an unapplied single-participant commit counts as stalled. Later reads
/// must then wait for it.
const STALLED_AFTER_MS: u64 = 1_000;

// By the time a client is told that the outcome is unknown, every prepare either blocks reads or
// has been rejected.
const _: () = assert!(PREPARE_LATE_MS + STALLED_AFTER_MS < DECIDE_MAX_MS);

/// The number of sequence numbers below a Coordinator's low watermark for which an in-memory
/// partition still retains outcomes. This covers about one second of a busy Coordinator.
const LINGER: u64 = 1 << 12;

/// The number of hash table cells scanned by one step of active expiry. A step finds at most this
/// many expired items, so the list of expired keys cannot overflow.
const EXPIRE_CELLS: usize = 1024;
/// A conservative bound in ms on the age of writes that a power failure can remove from the log.
/// The log is synced every second.
const UNSYNCED_MS: u64 = 5_000;
const _: () = assert!(EXPIRE_CELLS <= EXPIRED_NOTED_MAX);

/// The number of unapplied mutations above which active expiry pauses.
const EXPIRE_BACKLOG_MAX: u64 = 4096;

/// The position at which a scan for expired keys resumes.
#[derive(Clone, Copy, Debug, Default)]
struct SweepCursor {
    table: TableIndex,
    cursor: u64,
}

/// An action that a partition needs its caller to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum PartitionEffect {
    /// Sends a message to a node's Coordinator.
    Coordinator(NodeId, ToCoordinator),
    /// Sends a message to the leader of a partition, possibly this one.
    Partition(PartitionId, ToPartition),
    /// Sends a message to the partition's replica on a specific node, whether or not it is the
    /// leader.
    Replica(NodeId, PartitionId, ToPartition),
    /// Sends a message to this node's lock manager.
    Locks(ToLocks),
    /// Wakes a client that is blocked on a key.
    Wake(Waiter),
}

/// The local view of the cluster: topology, incarnations and reachability of nodes.
#[derive(Clone, Debug)]
pub struct Liveness {
    /// The replicas and leader of each partition, shared by the whole node.
    pub topology: Arc<Topology>,
    /// The latest known incarnation of each node.
    pub incarnations: BTreeMap<NodeId, Incarnation>,
    /// Nodes that are currently unreachable.
    pub unreachable: BTreeSet<NodeId>,
    /// Nodes that are connected but unresponsive. Their processes may still be running.
    pub suspected: BTreeSet<NodeId>,
    /// Incarnations that are known to have exited.
    pub ended: BTreeSet<(NodeId, Incarnation)>,
}

impl Liveness {
    /// Creates a view that contains only the topology.
    pub fn new(topology: Arc<Topology>) -> Liveness {
        Liveness {
            topology,
            incarnations: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            suspected: BTreeSet::new(),
            ended: BTreeSet::new(),
        }
    }

    /// Returns the node that leads a partition.
    pub fn leader_of(&self, partition: PartitionId) -> Option<NodeId> {
        self.topology.leader(partition)
    }

    /// Records that this incarnation of a node is reachable. Its earlier incarnations have
    /// therefore exited.
    pub(crate) fn mark_alive(&mut self, node: NodeId, incarnation: Incarnation) {
        let known = self.incarnations.entry(node).or_insert(incarnation);
        *known = incarnation.max(*known);
        self.unreachable.remove(&node);
        self.suspected.remove(&node);
    }

    /// Returns whether a node is unreachable or unresponsive.
    pub(crate) fn is_unavailable(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node) || self.suspected.contains(&node)
    }

    /// Records that an incarnation of a node has exited.
    pub(crate) fn mark_exited(&mut self, node: NodeId, incarnation: Incarnation) {
        self.unreachable.insert(node);
        self.ended.insert((node, incarnation));
        // Keep only the latest incarnation. Earlier ones are recognised by their smaller numbers.
        self.ended.retain(|(other, ended)| *other != node || *ended >= incarnation);
    }

    /// Returns whether this incarnation of the node is known to have exited.
    pub(crate) fn has_exited(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.incarnations.get(&node).is_some_and(|latest| *latest > incarnation)
            || self.ended.contains(&(node, incarnation))
    }

    /// Returns whether `primary` has lost its decisions, because it is an in-memory partition and
    /// incarnation `primary_incarnation` of its node has exited.
    fn primary_lost_state(&self, primary: PartitionId, primary_incarnation: Incarnation) -> bool {
        primary_incarnation != Incarnation::REPLICATED
            && self
                .leader_of(primary)
                .is_some_and(|home| self.has_exited(home, primary_incarnation))
    }
}

/// The immediate result of submitting a single operation.
#[derive(Debug, PartialEq, Eq)]
pub enum ExecuteStatus {
    /// The operation ran, and its reply was appended to the buffer.
    Done,
    /// The operation was proposed. Its reply will be delivered to its [`OpWaiter`].
    Proposed,
    /// The operation did not run, because one of these lock requests conflicts with a holder or a
    /// waiter.
    Blocked(Vec<LockRequest>),
    /// The operation did not run, because this node is not the leader.
    NotLeader,
    /// The operation did not run. It is a read that would wait for the log, and its reply of about
    /// this many bytes would exceed the batch's allowance.
    Oversized(usize),
}

/// A request that is waiting for locks on contended keys.
#[derive(Debug)]
enum WaitingRequest {
    /// A single operation. The Bucket stores the operation itself.
    Op,
    Lock(Box<Lock>),
    Extend(Box<Lock>),
    /// A prepare and the monotonic time in ms at which it began to wait.
    Prepare(Box<Prepare>, u64),
}

/// A request that is queued at the lock manager.
#[derive(Debug)]
struct QueuedRequest {
    lock_requests: Vec<LockRequest>,
    waiting: WaitingRequest,
}

/// A transaction that holds locks in this partition.
#[derive(Debug)]
struct LockOwner {
    lock_requests: Vec<LockRequest>,
    /// The term that granted the locks, while they are unlogged. `None` once an intent has been
    /// proposed for them.
    unlogged: Option<Term>,
    /// The monotonic time in ms at which the unlogged locks were granted, or their Coordinator was
    /// last queried.
    since: u64,
    /// The timestamp at which the transaction read the whole partition. Its later grants reuse this
    /// timestamp.
    scan_timestamp: Option<Millis>,
}

/// The timers of an unresolved intent, in ms of this leader's monotonic clock. An earlier leader's
/// timestamps cannot be used to measure the intent's age.
#[derive(Clone, Copy, Debug)]
struct IntentTimer {
    /// The time at which this leader first saw the intent.
    since: u64,
    /// The earliest time for the next outcome query or repeated vote.
    next: u64,
}

/// A partition's local replica, together with the state that only its leader uses.
#[derive(Debug)]
pub struct Partition<M> {
    id: PartitionId,
    node: NodeId,
    incarnation: Incarnation,
    term: Term,
    /// The Lamport clock. Incoming requests advance it, and grants and votes report it to the
    /// Coordinator.
    clock: u64,
    replica: Replica<M>,
    /// The proposal pipeline and raft group. `None` for an unreplicated in-memory partition.
    pipeline: Option<Box<ProposalPipeline>>,
    locks: LockTable,
    held: TxnMap<LockOwner>,
    queued: BTreeMap<Ticket, QueuedRequest>,
    /// The lock manager ticket of each waiting transaction.
    tickets: BTreeMap<TxnId, Ticket>,
    /// Requests that wait for earlier mutations to be applied, or for confirmation of leadership.
    deferred: Vec<Deferred>,
    /// Reads that the leader has delegated to this replica, each with its monotonic arrival time in
    /// ms.
    follower_reads: Vec<(FollowerRead, u64)>,
    /// Transactions with a long-running script. Requests for their keys are rejected instead of
    /// queued.
    busy: BTreeSet<TxnId>,
    /// Whether the last tick found an intent that had been in doubt for longer than its client's
    /// timeout. If so, blocked requests for the whole partition are rejected instead of queued.
    is_stuck: bool,
    exchange: VoteExchange,
    sent_replies: SentReplies,
    status_queries: BTreeMap<TxnId, StatusQuery>,
    /// For each transaction that this partition polls as primary, the voters that have not replied.
    polls: BTreeMap<TxnId, Participants>,
    /// The monotonic time in ms at which unconfirmed commits are next resent.
    repeat_at: u64,
    /// Locally logged commits whose confirmations have not been sent yet, by recipient.
    confirmations: BTreeMap<PartitionId, Vec<TxnId>>,
    /// Intents that already existed when this replica became leader.
    inherited: BTreeSet<TxnId>,
    /// The timers of the intents that existed at this leader's last tick.
    intent_timers: BTreeMap<TxnId, IntentTimer>,
    /// The partition's hybrid clock. It is not replicated, but followers track it in case they
    /// become leader.
    hybrid_clock: HybridClock,
    sweep: SweepCursor,
    /// Whether any client subscribes to keyspace events.
    events_enabled: bool,
    /// The position of the scan for tombstones in eventual tables.
    tombstone_sweep: SweepCursor,
    snapshots: snapshots::Snapshots<M>,
    /// The monotonic time in ms at which a client was last seen reading this partition's backup.
    backup_pulled: u64,
    evictions: ProposedEvictions,
    /// Whether the keys exist only in the leader's memory. See [`leader_only`].
    is_leader_only: bool,
    operations: u64,
}

impl<M: StateMachine> Partition<M> {
    /// Switches to a later incarnation of this node. Call this only before the node has served
    /// requests in its initial incarnation.
    pub fn bump_incarnation(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        if self.pipeline.is_none() {
            self.term = Term(incarnation.0);
            self.replica.reset_watches(incarnation);
        }
    }

    /// Returns the number of operations, script calls and prepares that this replica has received.
    pub fn operations(&self) -> u64 {
        self.operations
    }

    /// Creates an empty, unreplicated in-memory partition, served by incarnation `incarnation` of
    /// `node`.
    pub fn new(
        id: PartitionId,
        node: NodeId,
        incarnation: Incarnation,
        hasher: KeyHasher,
    ) -> Partition<M> {
        let mut replica = Replica::new(id, hasher);
        replica.reset_watches(incarnation);
        replica.linger(LINGER);
        Partition::from_parts(id, node, incarnation, replica, None)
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
        Partition::from_parts(
            id,
            node,
            incarnation,
            replica,
            Some(Box::new(ProposalPipeline::new(group))),
        )
    }

    fn from_parts(
        id: PartitionId,
        node: NodeId,
        incarnation: Incarnation,
        replica: Replica<M>,
        pipeline: Option<Box<ProposalPipeline>>,
    ) -> Partition<M> {
        Partition {
            id,
            node,
            incarnation,
            // An in-memory partition has one leader for the node's whole incarnation.
            term: Term(incarnation.0),
            clock: 0,
            replica,
            pipeline,
            locks: LockTable::default(),
            held: TxnMap::default(),
            queued: BTreeMap::new(),
            tickets: BTreeMap::new(),
            deferred: Vec::new(),
            follower_reads: Vec::new(),
            busy: BTreeSet::new(),
            is_stuck: false,
            exchange: VoteExchange::default(),
            sent_replies: SentReplies::default(),
            status_queries: BTreeMap::new(),
            polls: BTreeMap::new(),
            repeat_at: 0,
            confirmations: BTreeMap::new(),
            inherited: BTreeSet::new(),
            intent_timers: BTreeMap::new(),
            hybrid_clock: HybridClock::default(),
            sweep: SweepCursor::default(),
            events_enabled: false,
            tombstone_sweep: SweepCursor::default(),
            snapshots: snapshots::Snapshots::default(),
            backup_pulled: 0,
            evictions: ProposedEvictions::default(),
            is_leader_only: false,
            operations: 0,
        }
    }

    /// Returns the partition's ID.
    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns the ID of the local node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the local replica.
    pub fn replica(&self) -> &Replica<M> {
        &self.replica
    }

    /// Returns the proposal pipeline and its raft group, or `None` for an in-memory partition.
    pub fn pipeline(&self) -> Option<&ProposalPipeline> {
        self.pipeline.as_deref()
    }

    /// Returns the proposal pipeline mutably, or `None` for an in-memory partition.
    pub(crate) fn pipeline_mut(&mut self) -> Option<&mut ProposalPipeline> {
        self.pipeline.as_deref_mut()
    }

    /// Returns whether this node is the leader and is ready to serve requests.
    #[inline]
    pub fn is_led_here(&self) -> bool {
        self.pipeline.as_ref().is_none_or(|pipeline| pipeline.leads())
    }

    /// Returns the latest leader term known to this node.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns whether no locks, intents, unconfirmed commits or waiting requests remain.
    pub fn is_idle(&self) -> bool {
        self.locks.is_empty()
            && self.held.is_empty()
            && self.queued.is_empty()
            && self.tickets.is_empty()
            && self.deferred.is_empty()
            && self.exchange.is_empty()
            && self.status_queries.is_empty()
            && self.polls.is_empty()
            && self.confirmations.is_empty()
            && self.intent_timers.is_empty()
            && self.replica.intents().is_empty()
            && self.replica.outcomes().is_empty()
            && self.pipeline.as_ref().is_none_or(|pipeline| pipeline.is_idle())
    }

    /// Runs a single operation, or proposes it on behalf of `waiter`, if this node is the leader.
    /// Returns [`ExecuteStatus::Blocked`] if one of its keys has a conflicting lock holder or
    /// waiter. If waiting is futile, as behind a long-running script, it replies with an error
    /// instead. `allowance` is the batch's limit on its replies in bytes.
    #[inline]
    pub fn execute(
        &mut self,
        op: &Op<'_>,
        now: Now,
        waiter: OpWaiter,
        allowance: usize,
        reply: &mut Vec<u8>,
    ) -> ExecuteStatus {
        if !self.is_led_here() {
            return ExecuteStatus::NotLeader;
        }
        self.operations += 1;
        if !self.locks.is_empty() && self.blocks(op) {
            let lock_requests = locks_for_ops::<M>(std::iter::once(*op));
            let Some(refusal) = self.fail_fast_reason(&lock_requests) else {
                return ExecuteStatus::Blocked(lock_requests);
            };
            M::refuse(&refusal, reply);
            return ExecuteStatus::Done;
        }
        self.run(op, now, waiter, true, allowance, reply)
    }

    /// Runs or proposes an operation whose keys are free.
    ///
    /// `may_overtake` allows a read to run ahead of unapplied proposals. It must be false for a
    /// read that waited for a lock, because earlier operations of the same client may have been
    /// proposed in previous log entries.
    #[inline(always)]
    fn run(
        &mut self,
        op: &Op<'_>,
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
                    if !self.locks.blocks(table, &key, Access::Write) {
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
        if reads && let Some(status) = oversized::<M>(self.replica.tables(), op, allowance) {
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
    fn timestamp(&mut self, now: Now) -> Millis {
        self.hybrid_clock.next(now, self.replica.last_timestamp())
    }

    /// Returns the timestamp for a transaction: `pinned` if it is set, otherwise the current
    /// timestamp. A pinned timestamp also raises the partition's clock, so that later operations do
    /// not run before it.
    fn timestamp_for(&mut self, pinned: Option<Millis>, now: Now) -> Millis {
        let present = self.timestamp(now);
        pinned.map_or(present, |pinned| self.hybrid_clock.raise(pinned))
    }

    /// Returns whether a key with blocked clients has changed, so that `wake` has work to do.
    #[inline]
    pub(crate) fn has_ready_waiters(&self) -> bool {
        self.replica.tables().waiters().has_work()
    }

    /// Sets whether any client subscribes to keyspace events.
    pub fn set_events_enabled(&mut self, enabled: bool) {
        self.events_enabled = enabled;
        self.update_event_recording();
    }

    /// Records keyspace events only if there are subscribers and this node is the leader.
    fn update_event_recording(&mut self) {
        let enabled = self.events_enabled && self.is_led_here();
        self.replica.tables_mut().record_events(enabled);
    }

    /// Emits change notifications for keys that prepared transactions will write. The writes are
    /// not applied here yet, but their clients may already have a reply.
    pub fn notify_prepared_writes(&mut self) {
        self.replica.announce_intents();
    }

    /// Appends to `events` the keyspace events recorded since the last call.
    #[inline]
    pub(crate) fn take_events(&mut self, events: &mut Vec<KeyEvent>) {
        if let Some(recorded) = self.replica.tables_mut().events_mut()
            && !recorded.is_empty()
        {
            events.append(&mut recorded.take());
        }
    }

    /// Wakes the blocked clients that are next in line for keys that now have data.
    pub fn wake(&mut self, now: Now, effects: &mut Vec<PartitionEffect>) {
        if !self.has_ready_waiters() {
            return;
        }
        if !self.is_led_here() {
            // A client registered as a waiter, but the request was applied after this replica lost
            // leadership.
            *self.replica.waiters_mut() = Waiters::default();
            return;
        }
        let timestamp = self.timestamp(now);
        effects
            .extend(self.replica.serve_waiters(timestamp).into_iter().map(PartitionEffect::Wake));
    }

    /// Removes the blocked clients of an unreachable node. They register again when the node
    /// reconnects.
    pub(crate) fn remove_node_waiters(&mut self, node: NodeId) {
        self.replica.waiters_mut().forget_node(node);
    }

    /// Sets whether a node is unresponsive. While it is, its blocked clients are skipped.
    pub(crate) fn set_waiters_suspected(&mut self, node: NodeId, suspected: bool) {
        self.replica.waiters_mut().suspect(node, suspected);
    }

    /// Reads the locally applied state without checking leadership. Intended for external
    /// consistency checks.
    pub fn peek(&mut self, op: &Op<'_>, reply: &mut Vec<u8>) {
        let timestamp = self.replica.last_timestamp();
        self.replica.read(op, timestamp, reply);
    }

    /// Performs one step of incremental table work: lazily freeing deleted collections and
    /// computing a requested digest. Returns false if no work remains.
    pub(crate) fn run_background_step(&mut self) -> bool {
        self.replica.run_background_step()
    }

    /// Scans the next part of the eventual tables and returns the deleted or expired keys that it
    /// finds, as candidates for tombstone removal. It removes nothing itself.
    pub(crate) fn take_deleted(&mut self, now: Now) -> Vec<(TableIndex, Vec<u8>)> {
        let tables = self.replica.tables();
        let deleted =
            |table: &TableIndex| tables.rule(*table).is_some() && tables.volatile(*table) > 0;
        if !deleted(&self.tombstone_sweep.table) || self.tombstone_sweep.cursor == 0 {
            let next = self.tombstone_sweep.table.index() + 1;
            let Some(table) = TableIndex::all().chain(TableIndex::all()).skip(next).find(deleted)
            else {
                return Vec::new();
            };
            self.tombstone_sweep = SweepCursor { table, cursor: 0 };
        }
        let timestamp = self.timestamp(now);
        let SweepCursor { table, cursor } = self.tombstone_sweep;
        self.replica.clear_expired();
        self.tombstone_sweep.cursor = self.replica.sweep(table, cursor, EXPIRE_CELLS, timestamp);
        self.replica.expired().unwrap_or_default()
    }

    /// Returns whether the last [`Partition::take_deleted`] reached the end of its table.
    pub(crate) fn has_swept_deleted(&self) -> bool {
        self.tombstone_sweep.cursor == 0
    }

    /// Returns whether the backlog of unapplied proposals is long enough to pause background
    /// removals.
    pub(crate) fn has_long_backlog(&self) -> bool {
        self.pipeline.as_ref().is_some_and(|pipeline| pipeline.backlog() > EXPIRE_BACKLOG_MAX)
    }

    /// Estimates the number of active expiry steps needed for one scan of the tables that have
    /// expiring keys.
    pub(crate) fn expiry_round(&self) -> usize {
        let tables = self.replica.tables();
        let volatile = TableIndex::all().filter(|table| tables.volatile(*table) > 0);
        volatile.map(|table| tables.len(table).div_ceil(EXPIRE_CELLS / 2)).sum()
    }

    /// Runs one step of active expiry over about [`EXPIRE_CELLS`] cells of a table with expiring
    /// keys. Locked keys are skipped.
    ///
    /// Returns the number of removals, or `None` if no key can expire, this node is not the leader,
    /// or the backlog is too long.
    pub(crate) fn expire_some(&mut self, now: Now) -> Option<usize> {
        let tables = self.replica.tables();
        if !self.is_led_here() || self.has_long_backlog() || tables.is_held() {
            return None;
        }
        let volatile =
            |table: &TableIndex| tables.volatile(*table) > 0 && tables.rule(*table).is_none();
        if !volatile(&self.sweep.table) || self.sweep.cursor == 0 {
            let next = self.sweep.table.index() + 1;
            let table = TableIndex::all().chain(TableIndex::all()).skip(next).find(volatile)?;
            self.sweep = SweepCursor { table, cursor: 0 };
        }
        let timestamp = self.timestamp(now);
        let SweepCursor { table, cursor } = self.sweep;
        self.replica.clear_expired();
        self.sweep.cursor = self.replica.sweep(table, cursor, EXPIRE_CELLS, timestamp);
        let mut removed = 0;
        for (table, key) in self.replica.expired().into_iter().flatten() {
            if !self.locks.is_empty() && self.locks.blocks(table, &key, Access::Write) {
                continue;
            }
            for _ in 0..self.replica.tables().expiry_steps(table, &key, timestamp) {
                let mutation = Mutation::Expire(table, &key);
                removed += usize::from(match &mut self.pipeline {
                    Some(pipeline) => {
                        pipeline.propose(mutation, Completion::Nothing);
                        if let Some((pending, proposed)) = pipeline.pending() {
                            pending.mark_unknown(
                                table,
                                self.replica.tables().hasher().hash(&key),
                                proposed,
                            );
                        }
                        true
                    }
                    None => {
                        self.replica.apply(mutation, timestamp, &mut Vec::new()) == Applied::Done
                    }
                });
            }
        }
        Some(removed)
    }

    #[cold]
    fn blocks(&self, op: &Op<'_>) -> bool {
        let access = M::access(op.head.code);
        if access == Access::Read && !enabled(Rule::ReadsWaitOnIntents)
            || !enabled(Rule::LocksAreAuthoritative)
        {
            return false;
        }
        match M::scope(op.head.code) {
            // An acknowledged write may still be an intent here, so even a `PartitionRead`
            // operation must wait for intents.
            Scope::PartitionRead | Scope::Partition => {
                self.locks.conflicts(None, &LockRequest { key: LockKey::Whole, access })
            }
            Scope::Keys => {
                let mut blocked = false;
                M::keys(op, &mut |table, key| {
                    blocked |= self.locks.blocks(table, key, access);
                });
                blocked
            }
        }
    }

    /// Queues a single operation that [`Partition::execute`] reported as blocked. The Bucket stores
    /// the operation and later runs it through [`Partition::granted`].
    pub fn wait(
        &mut self,
        ticket: Ticket,
        lock_requests: Vec<LockRequest>,
        effects: &mut Vec<PartitionEffect>,
    ) {
        self.clock += 1;
        // Coordinator sequence numbers never set the top bit, so this tie-breaker keeps all ages
        // distinct.
        let age = Age { time: self.clock, node: self.node, tie: (1 << 63) | ticket.0 };
        self.queue(ticket, age, None, lock_requests, WaitingRequest::Op, effects);
    }

    /// Resumes the request that the lock manager has granted. For a single operation, `op` supplies
    /// the operation and its waiter, and the result is returned.
    pub fn granted(
        &mut self,
        ticket: Ticket,
        op: Option<(&Op<'_>, OpWaiter)>,
        now: Now,
        reply: &mut Vec<u8>,
        effects: &mut Vec<PartitionEffect>,
    ) -> Option<ExecuteStatus> {
        // The request may have been cancelled meanwhile. The lock manager has then already been
        // notified.
        let QueuedRequest { lock_requests, waiting } = self.queued.remove(&ticket)?;
        let mut took = None;
        match waiting {
            WaitingRequest::Op => {
                let uncontended = self.locks.remove_waiter(&lock_requests);
                took = op.map(|(op, waiter)| self.run(op, now, waiter, false, usize::MAX, reply));
                self.report_uncontended(uncontended, effects);
            }
            WaitingRequest::Lock(lock) => {
                self.hold_granted(lock.txn, lock.age, lock_requests, Some(self.term), now, effects);
                self.lock(lock, now, effects);
            }
            WaitingRequest::Extend(lock) => self.extended(lock, &lock_requests, now, effects),
            WaitingRequest::Prepare(prepare, since) => {
                self.hold_granted(prepare.txn, prepare.age, lock_requests, None, now, effects);
                match prepare.voters > 0 && now.mono >= since.saturating_add(QUEUED_MAX_MS) {
                    true => self.vote_against(prepare.txn, effects),
                    false => self.prepare(prepare, now, effects),
                }
            }
        }
        took
    }

    /// Takes the locks of a transaction that has waited for them, then removes it from the waiters.
    ///
    /// The order matters. A whole-partition request that arrived meanwhile may be waiting on one of
    /// these keys. It must keep waiting for the new holder, so the key must not be reported as
    /// uncontended.
    fn hold_granted(
        &mut self,
        txn: TxnId,
        age: Age,
        lock_requests: Vec<LockRequest>,
        unlogged: Option<Term>,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        self.tickets.remove(&txn);
        self.hold(txn, age, lock_requests, unlogged, now.mono);
        let lock_requests = self.held.get(&txn).map_or(&[][..], |held| &held.lock_requests);
        let uncontended = self.locks.remove_waiter(lock_requests);
        self.report_uncontended(uncontended, effects);
    }

    /// Cancels a request that is queued at the lock manager. It sends no reply: the caller must
    /// notify the requester.
    pub(crate) fn cancel(&mut self, ticket: Ticket, effects: &mut Vec<PartitionEffect>) {
        let Some(queued) = self.queued.remove(&ticket) else { return };
        let uncontended = self.locks.remove_waiter(&queued.lock_requests);
        effects.push(PartitionEffect::Locks(ToLocks::Cancel { ticket, partition: self.id }));
        self.report_uncontended(uncontended, effects);
    }

    /// Becomes leader in `term`. Rebuilds the locks from the logged intents, resends their direct
    /// votes, and resets the watches and blocked clients.
    fn become_leader(&mut self, term: Term, now: Now) {
        self.term = term;
        if self.is_leader_only {
            self.discard_keys();
        }
        if self.replica.tables().eventual().is_some() {
            // Other replicas may have received writes that a power failure removed from this log.
            // Their version numbers derive from timestamps, so skip past those timestamps
            // regardless of the wall clock.
            let timestamped = self.replica.last_timestamp().0;
            self.hybrid_clock.advance_past(Millis(timestamped.saturating_add(UNSYNCED_MS)));
        }
        self.update_event_recording();
        if let Some(events) = self.replica.tables_mut().events_mut() {
            // The previous leader may have left events unsent, so report that any key may have
            // changed.
            events.record_table_change(TableIndex::default());
        }
        // Watch versions from different terms must never be equal.
        self.replica.reset_watches(Incarnation(term.0 << 12));
        *self.replica.waiters_mut() = Waiters::of_new_leader(self.timestamp(now));
        let locked: Vec<(TxnId, Age, Vec<LockRequest>)> = self
            .replica
            .intents()
            .iter()
            .map(|(txn, intent)| (*txn, intent.age, intent.lock_requests()))
            .collect();
        self.inherited = locked.iter().map(|(txn, ..)| *txn).collect();
        for (txn, age, lock_requests) in locked {
            self.clock = self.clock.max(age.time);
            match self.replica.txn_status(txn) {
                // This replica applied the intent as leader of an earlier term, or was restored
                // from a snapshot of a replica that did.
                Some(TxnStatus::Committed) => self.queue_marker(txn, Decision::Commit),
                _ => {
                    self.hold(txn, age, lock_requests, None, 0);
                    // The previous leader may not have sent its replies to the Coordinator.
                    self.cast_vote(txn, true);
                }
            }
        }
    }

    /// Discards all leader-only state after this node loses leadership.
    fn step_down(&mut self, effects: &mut Vec<PartitionEffect>) {
        let waiting: Vec<Ticket> = self.queued.keys().copied().collect();
        for ticket in waiting {
            self.cancel(ticket, effects);
        }
        let holding: Vec<TxnId> = self.held.iter().map(|(txn, _)| *txn).collect();
        for txn in holding {
            self.release(txn, effects);
        }
        self.replica.tables_mut().record_events(false);
        self.replica.abandon_backup();
        *self.replica.waiters_mut() = Waiters::default();
        self.evictions = ProposedEvictions::default();
        self.tickets.clear();
        self.exchange = VoteExchange::default();
        self.status_queries.clear();
        self.polls.clear();
        self.confirmations.clear();
        self.inherited.clear();
        self.intent_timers.clear();
        for deferred in std::mem::take(&mut self.deferred) {
            self.refuse(deferred.txn(), effects);
        }
    }

    /// Sends `NotLeader` to the Coordinator, so that it retries the request. This is used for any
    /// request that was not accepted, even on a leader.
    fn refuse(&self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        let refused = ToCoordinator::NotLeader { txn, partition: self.id };
        effects.push(PartitionEffect::Coordinator(txn.node, refused));
    }

    fn conflict(&self, txn: TxnId, lock_requests: &[LockRequest]) -> bool {
        enabled(Rule::LocksAreAuthoritative)
            && lock_requests
                .iter()
                .any(|lock_request| self.locks.conflicts(Some(txn), lock_request))
    }

    fn hold(
        &mut self,
        txn: TxnId,
        age: Age,
        lock_requests: Vec<LockRequest>,
        unlogged: Option<Term>,
        since: u64,
    ) {
        for lock_request in &lock_requests {
            self.locks.hold(lock_request, txn, age);
        }
        let replaced = self
            .held
            .insert(txn, LockOwner { lock_requests, unlogged, since, scan_timestamp: None });
        assert!(replaced.is_none(), "a transaction locks a partition once");
    }

    fn queue(
        &mut self,
        ticket: Ticket,
        age: Age,
        owner: Option<TxnId>,
        lock_requests: Vec<LockRequest>,
        waiting: WaitingRequest,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let holders = self.locks.add_waiter(&lock_requests);
        if let Some(txn) = owner {
            self.tickets.insert(txn, ticket);
        }
        let acquire = Acquire {
            ticket,
            partition: self.id,
            age,
            owner,
            locks: lock_requests.clone(),
            holders,
        };
        self.queued.insert(ticket, QueuedRequest { lock_requests, waiting });
        effects.push(PartitionEffect::Locks(ToLocks::Acquire(acquire)));
    }

    /// Releases a transaction's locks and cancels its queued request, if any.
    fn release(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        self.busy.remove(&txn);
        if let Some(ticket) = self.tickets.remove(&txn) {
            self.cancel(ticket, effects);
        }
        if let Some(held) = self.held.remove(&txn) {
            if self.is_leader_only && self.inherited.contains(&txn) {
                self.discard_inherited_writes(&held.lock_requests);
            }
            self.release_requested_locks(held.lock_requests, txn, effects);
        }
    }

    fn release_requested_locks(
        &mut self,
        lock_requests: Vec<LockRequest>,
        txn: TxnId,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let (mut contended, mut uncontended) = (Vec::new(), Vec::new());
        for LockRequest { key, .. } in lock_requests {
            match self.locks.release(&key, txn) {
                Released::Untracked => {}
                Released::Contended => contended.push(key),
                Released::LastOfContended => {
                    contended.push(key.clone());
                    uncontended.push(key);
                }
            }
        }
        if !contended.is_empty() {
            let (partition, lock_keys) = (self.id, contended);
            effects.push(PartitionEffect::Locks(ToLocks::Released { partition, lock_keys, txn }));
        }
        self.report_uncontended(uncontended, effects);
    }

    fn report_uncontended(&self, uncontended: Vec<LockKey>, effects: &mut Vec<PartitionEffect>) {
        if !uncontended.is_empty() {
            let (partition, lock_keys) = (self.id, uncontended);
            effects.push(PartitionEffect::Locks(ToLocks::Uncontended { partition, lock_keys }));
        }
    }
}

#[cfg(test)]
mod golden;
