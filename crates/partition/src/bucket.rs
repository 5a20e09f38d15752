//! The partitions of one worker thread, and the batches that wait on them.
//!
//! A batch runs in passes: prefetch the hash slots, the items and the collection contents, then
//! execute. Its cache misses thus overlap, which is the largest single gain on the hot path. An
//! operation that waits for a lock, or whose reply waits for the log, leaves a *hole* in the batch's
//! replies. The batch is parked until all holes are closed.
//!
//! Once the mailbox is empty, [`Bucket::flush`] runs a ready cycle for each partition with pending
//! work. Requests that arrived together are therefore proposed, logged and sent together.

mod admission;
pub mod anti_entropy;
pub mod ceiling;
mod dormancy;
mod eviction;
mod failback;
mod in_place;
mod leadership;
mod membership;
pub mod memory;
mod nodes;
mod parking;
pub mod quorum;
mod recovery;
pub mod replication;
mod tombstones;

use replication::EventualReplicas;

pub use self::in_place::InPlace;
pub use crate::op::Parked;

use self::admission::{
    exceeds_copy_limit, is_too_large_to_replicate, reserve_for_message, try_reserve_memory,
};
use self::dormancy::ActiveSet;
use self::eviction::Evictor;
use self::leadership::LeaderBalancer;
use self::membership::Announcements;
use self::memory::MemoryBudget;
use self::parking::{ParkedBatch, Parking};
use crate::commit::decline;
use crate::estimates::{self, ONE_REPLY_BYTES_MAX, ReplySizeEstimator, is_repeatable};
use crate::op::{ExecuteStatus, OpOutcome, OpWaiter};
use crate::partition::ReadyOutput;
use crate::prefetch::prefetch;
use crate::replica::REPLY_BYTES_RETAINED;
use crate::snapshots::{FromSnapshotStore, ToSnapshotStore};
use crate::sweep::Sweep;
use crate::{Liveness, Partition, PartitionEffect};
use bytes::Bytes;
use quorate_base::ids::Term;
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::{StateMachine, too_long};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_cluster::topology::Topology;
use quorate_consensus::{Envelope, Fetch, Persist, ReplicaId};
use quorate_store::collection::Thresholds;
use quorate_store::events::KeyEvent;
use quorate_store::tables::Access;
use quorate_store::tables::KeyHasher;
use quorate_txn::protocol::{LockRequest, Ticket, ToPartition};
use quorate_txn::timeout_clock::TimeoutClock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The total size in bytes of a batch's replies above which the batch stops; the remaining
/// operations run when they are resubmitted. Operations that wait for the log or a lock count with
/// their estimated reply size.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 20;

/// The number of processed bytes at which a batch stops early. This corresponds to about ten
/// milliseconds in which no other client is served.
const BATCH_COST_MAX: usize = 1 << 24;

/// The maximum number of active expiry steps per partition and tick.
const EXPIRE_STEPS_MAX: usize = 16;

/// The limit on extra expiry steps per tick, shared by all partitions, while clients subscribe to
/// keyspace events. These steps take a few milliseconds.
const EXPIRE_SUBSCRIBED_STEPS_MAX: usize = 64;

/// The number of calls to [`Bucket::tick`] per second.
const TICKS_A_SECOND: usize = 10;

/// The number of items that a step of active expiry must remove for another step to follow in the
/// same tick. As in Redis, the work scales with the number of expired keys, up to a limit.
const EXPIRE_MORE: usize = 64;

/// The limit on background table work per tick, in steps of a few tens of microseconds each.
const WORK_STEPS_MAX: usize = 64;

/// The maximum number of raft messages buffered while the raft groups are paused.
const PAUSED_MESSAGES_MAX: usize = 4096;

/// The maximum number of ready cycles per flush and partition. A few normally suffice, because each
/// cycle does all available work.
const READY_CYCLES_EACH_MAX: usize = 64;

/// The result of submitting a batch.
#[derive(Debug)]
pub enum Executed {
    /// The batch is finished and is returned with its replies. If it stopped early, the operations
    /// after the last reply did not run and must be resubmitted.
    Done(Batch, Replies),
    /// The batch is waiting for the log or a lock. It will appear in [`Outbox::completed`] under
    /// this handle.
    Parked(Parked),
}

/// The progress of the batch that is running.
#[derive(Debug)]
struct BatchRun {
    /// The handle that the batch gets if it is parked.
    parked: Parked,
    /// The number of replies that wait for the log or a lock.
    holes: usize,
    /// The estimated size in bytes of the replies that are not computed yet.
    late: usize,
    waits: ReplySizeEstimator,
    /// The bytes processed so far. See `BATCH_COST_MAX`.
    cost: usize,
    /// The requester's limit on the replies in bytes, and the lower of that and the Bucket's limit.
    allowance: usize,
    bytes_max: usize,
    has_eventual: bool,
}

impl BatchRun {
    /// Leaves a hole for an operation that will run later.
    #[inline]
    fn expect_reply<M: StateMachine>(&mut self, partition: &Partition<M>, op: &Op<'_>) {
        self.holes += 1;
        let bytes = self.waits.estimate::<M>(partition.replica().tables(), op);
        self.late = self.late.saturating_add(bytes);
    }
}

/// The actions that a Bucket needs its caller to perform.
#[derive(Debug, Default)]
pub struct Outbox {
    /// Messages for Coordinators, other partitions and the lock manager, and wake-ups of blocked
    /// clients.
    pub effects: Vec<PartitionEffect>,
    /// Raft messages for replicas on other nodes.
    pub raft: Vec<(PartitionId, Envelope)>,
    /// Writes for the node's WAL. Report their completion with [`Bucket::persisted`].
    pub persists: Vec<(PartitionId, Persist)>,
    /// Reads from the node's WAL. Deliver their results with [`Bucket::fetched`].
    pub fetches: Vec<(PartitionId, Fetch)>,
    /// Parked batches that have completed, with their replies.
    pub completed: Vec<(Parked, Batch, Replies)>,
    /// The new leader and term of each partition whose leader has changed.
    pub leaders: Vec<(PartitionId, NodeId, Term)>,
    /// Requests for the node's snapshot store. Deliver its replies with
    /// [`Bucket::on_snapshot_event`].
    pub snapshot_requests: Vec<(PartitionId, ToSnapshotStore)>,
    /// The index up to which a durable snapshot covers each partition's log. The WAL may discard
    /// those entries.
    pub covered: Vec<(PartitionId, u64)>,
    /// Partitions whose local replica has become verified: it is a voter and is not suspected of
    /// data loss.
    pub verified: Vec<PartitionId>,
    /// Partitions whose local replica has applied writes that its group has lost, and must be rebuilt.
    pub diverged: Vec<PartitionId>,
    /// The members of raft groups whose membership has changed.
    pub members: Vec<ReplicaId>,
    /// Keyspace events, in order within each partition.
    pub events: Vec<KeyEvent>,
    /// The reason that the node must stop, if its log cannot be read.
    pub fatal: Option<String>,
}

/// A Bucket's counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketCounts {
    /// Operations processed in batches, including those that were rejected or redirected.
    pub operations: u64,
    /// Batches executed.
    pub batches: u64,
    /// Operations that waited for a contended key.
    pub waits: u64,
    /// Items removed because they expired.
    pub expired: u64,
    /// Items removed to free memory.
    pub evicted: u64,
    /// Keys that reads found.
    pub hits: u64,
    /// Keys that reads did not find.
    pub misses: u64,
    /// Writes from other replicas of an eventual table that were concurrent with local writes.
    pub conflicts: u64,
}

/// The partitions that one worker thread owns, and the batches that wait on them. It performs no
/// I/O: its actions go into an `Outbox`.
#[derive(Debug)]
pub struct Bucket<M> {
    incarnation: Incarnation,
    /// The partitions by index. `None` for partitions that are placed elsewhere.
    partitions: Vec<Option<Partition<M>>>,
    liveness: Liveness,
    parking: Parking,
    /// Operations that wait for a lock, each with its partition and its deadline on the
    /// `timeout_clock` clock.
    tickets: BTreeMap<Ticket, (OpWaiter, PartitionId, u64)>,
    next: u64,
    lock_wait_ms: u64,
    timeout_clock: TimeoutClock,
    replicas: EventualReplicas,
    reply_bytes_max: usize,
    /// The number of bytes by which each table may grow. At zero, operations that need memory are
    /// rejected. An operation that enlarges a value by more than the budget is rejected too.
    budget: MemoryBudget,
    evictor: Evictor,
    /// The cluster's partitions whose keys exist only in their leader's memory.
    leader_only: BTreeSet<PartitionId>,
    /// Whether expired items are removed in the background, rather than only on access.
    expires_actively: bool,
    /// Whether any client subscribes to keyspace events.
    events_enabled: bool,
    /// The size limits for the compact encodings of collections.
    thresholds: Thresholds,
    counts: BucketCounts,
    /// Partitions that need a ready cycle, without duplicates.
    dirty: Vec<PartitionId>,
    is_dirty: Vec<bool>,
    active: ActiveSet,
    /// The reusable output of a ready cycle. It is large, so it is boxed to make moving it out
    /// cheap.
    ready_output: Option<Box<ReadyOutput>>,
    balancer: LeaderBalancer,
    /// The log growth in bytes after which a partition takes a snapshot. If the last snapshot was
    /// larger, its size applies instead.
    snapshot_after: u64,
    backup_bytes_max: usize,
    snapshot_requests: Vec<ToSnapshotStore>,
    announcements: Announcements,
    /// Partitions that do not participate in raft, because their local replica may have lost data.
    suspects: BTreeSet<PartitionId>,
    /// Partitions whose local replica may have lost data or is not a voter yet.
    unverified: BTreeSet<PartitionId>,
    /// The suspects for the next [`Outbox::diverged`].
    diverged: Vec<PartitionId>,
    /// The raft messages buffered while the groups are paused. `None` while they are running.
    paused_messages: Option<Vec<(PartitionId, Bytes)>>,
}

impl<M: StateMachine> Bucket<M> {
    /// Creates a Bucket with the unreplicated in-memory partitions `owned`. Tickets are numbered
    /// from `first_ticket`, so that they are unique across the node's Buckets.
    pub fn new(
        node: NodeId,
        incarnation: Incarnation,
        topology: Arc<Topology>,
        owned: &[PartitionId],
        hasher: KeyHasher,
        first_ticket: u64,
        lock_wait_ms: u64,
    ) -> Bucket<M> {
        let mut partitions: Vec<Option<Partition<M>>> =
            topology.placement().partitions().map(|_| None).collect();
        for &id in owned {
            partitions[id.index()] = Some(Partition::new(id, node, incarnation, hasher));
        }
        let balancer = LeaderBalancer::new(topology.placement().clone());
        Bucket {
            incarnation,
            is_dirty: vec![false; partitions.len()],
            active: ActiveSet::new(partitions.len()),
            partitions,
            balancer,
            liveness: Liveness::new(topology),
            parking: Parking::default(),
            tickets: BTreeMap::new(),
            next: first_ticket,
            lock_wait_ms,
            timeout_clock: TimeoutClock::default(),
            replicas: EventualReplicas::default(),
            reply_bytes_max: REPLY_BYTES_MAX,
            budget: MemoryBudget::of(usize::MAX),
            evictor: Evictor::default(),
            leader_only: BTreeSet::new(),
            expires_actively: true,
            events_enabled: false,
            thresholds: Thresholds::default(),
            counts: BucketCounts::default(),
            dirty: Vec::new(),
            ready_output: None,
            snapshot_after: u64::MAX,
            backup_bytes_max: usize::MAX,
            snapshot_requests: Vec::new(),
            announcements: Announcements::default(),
            suspects: BTreeSet::new(),
            unverified: BTreeSet::new(),
            diverged: Vec::new(),
            paused_messages: None,
        }
    }

    /// Returns the partitions in this Bucket.
    pub fn partitions(&self) -> impl Iterator<Item = &Partition<M>> {
        self.partitions.iter().flatten()
    }

    /// Returns a partition, if it is in this Bucket.
    pub fn partition(&self, id: PartitionId) -> Option<&Partition<M>> {
        self.partitions.get(id.index())?.as_ref()
    }

    /// Returns a partition mutably, and schedules it for the next [`Bucket::flush`].
    pub fn partition_mut(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.mark_dirty(id);
        self.partitions.get_mut(id.index())?.as_mut()
    }

    /// Returns the Bucket's counters, including those of its tables.
    pub fn counts(&self) -> BucketCounts {
        let mut counts = self.counts;
        for tables in self.partitions().map(|partition| partition.replica().tables()) {
            counts.expired += tables.counts.expirations;
            counts.evicted += tables.counts.evictions;
            counts.hits += tables.counts.hits;
            counts.misses += tables.counts.misses;
            counts.conflicts += tables.eventual().map_or(0, |copy| copy.conflicts);
        }
        counts
    }

    /// Sets the reply size in bytes at which a batch stops, overriding [`REPLY_BYTES_MAX`].
    pub fn reply_bytes_max(&mut self, bytes: usize) {
        self.reply_bytes_max = bytes;
    }

    /// Sets whether any client subscribes to keyspace events.
    pub fn set_events_enabled(&mut self, enabled: bool) {
        if enabled != std::mem::replace(&mut self.events_enabled, enabled) {
            self.partitions
                .iter_mut()
                .flatten()
                .for_each(|partition| partition.set_events_enabled(enabled));
        }
    }

    /// Emits notifications for prepared writes that are not applied yet, because their clients may
    /// already have a reply.
    pub fn notify_prepared_writes(&mut self) {
        for index in 0..self.partitions.len() {
            if let Some(partition) = &mut self.partitions[index] {
                partition.local.replica.announce_intents();
                if partition.has_ready() {
                    self.mark_dirty(PartitionId(index as u16));
                }
            }
        }
    }

    /// Enables or disables the background removal of expired items.
    pub fn expire_actively(&mut self, active: bool) {
        self.expires_actively = active;
    }

    /// Sets the size limits for the compact encodings of collections.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.thresholds = thresholds;
        let partitions = self.partitions.iter_mut().flatten();
        partitions.for_each(|partition| partition.local.replica.set_thresholds(thresholds));
    }

    /// Returns whether the node's memory is exhausted. Operations that need memory are then
    /// rejected in all tables.
    pub fn is_full(&self) -> bool {
        self.budget.node_room() == Some(0)
    }

    /// Sets the log growth in bytes after which a partition takes a snapshot.
    pub fn snapshot_after(&mut self, bytes: u64) {
        self.snapshot_after = bytes;
    }

    /// Sets the maximum number of bytes that backups may retain in this Bucket. Above it, all of
    /// the Bucket's backups are abandoned.
    pub fn backup_bytes_max(&mut self, bytes: usize) {
        self.backup_bytes_max = bytes;
    }

    /// Abandons backups whose client is idle. Abandons all backups if they retain too much memory,
    /// which happens when writes outpace the client.
    fn check_backups(&mut self, now: Now) {
        let partitions = self.active.select(&mut self.partitions);
        let held: usize = partitions
            .map(|partition| partition.backup.check(&mut partition.local, now.mono))
            .sum();
        if held > self.backup_bytes_max {
            let max = self.backup_bytes_max;
            log::warn!(target: "backup", "backup aborted: {held} bytes buffered, limit is {max}");
            for partition in self.partitions.iter_mut().flatten() {
                partition.local.replica.abandon_backup();
            }
        }
    }

    /// Returns the Bucket's view of the other nodes.
    pub fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Schedules a partition for the next flush.
    #[inline]
    fn mark_dirty(&mut self, id: PartitionId) {
        if let Some(dirty) = self.is_dirty.get_mut(id.index())
            && !std::mem::replace(dirty, true)
        {
            self.dirty.push(id);
            if enabled(Rule::RequestsWakePartitions) {
                self.active.insert(id);
            }
        }
    }

    /// Runs a batch's operations in order, stopping early if the replies or the cost grow too
    /// large. The batch is parked if an operation must wait for the log or a lock. `replies` must
    /// be an empty buffer, which is reused for the result. It may have an allowance.
    pub fn execute(
        &mut self,
        batch: Batch,
        mut replies: Replies,
        now: Now,
        out: &mut Outbox,
    ) -> Executed {
        if batch.len() > 1 {
            self.prefetch(batch.heads());
        }
        let mut run = self.begin_batch(&replies);
        for op in batch.iter() {
            if !self.execute_next(&mut run, &op, &mut replies, now, out) {
                break;
            }
        }
        self.end_batch(&run, batch, replies)
    }

    #[inline(always)]
    fn begin_batch(&self, replies: &Replies) -> BatchRun {
        BatchRun {
            parked: self.parking.next(),
            holes: 0,
            late: 0,
            waits: ReplySizeEstimator::default(),
            cost: 0,
            allowance: replies.bytes_max(),
            bytes_max: replies.bytes_max().min(self.reply_bytes_max),
            has_eventual: self.has_eventual_replicas(),
        }
    }

    /// Runs the first operation of a batch that has no reply yet. Returns whether the batch may continue.
    #[inline(always)]
    fn execute_next(
        &mut self,
        run: &mut BatchRun,
        op: &Op<'_>,
        replies: &mut Replies,
        now: Now,
        out: &mut Outbox,
    ) -> bool {
        let id = self.local_replica_for(op.head.partition);
        let waiter = OpWaiter { parked: run.parked, index: replies.len() as u32 };
        match self.partitions.get_mut(id.index()) {
            Some(Some(partition))
                if run.has_eventual
                    && M::grows(op.head.code)
                    && is_too_large_to_replicate(
                        &self.budget,
                        &self.replicas,
                        partition,
                        op,
                        &mut run.cost,
                    ) =>
            {
                M::refuse(&Refusal::CopyTooLarge, &mut replies.bytes);
            }
            Some(Some(partition))
                if M::grows(op.head.code)
                    && !try_reserve_memory(&mut self.budget, partition, op, &mut run.cost) =>
            {
                let table = M::destination(op).unwrap_or(op.head.table);
                M::refuse(&self.budget.refusal(table), &mut replies.bytes);
            }
            Some(Some(partition)) => {
                if let more @ 1.. = estimates::cost::<M>(partition.replica().tables(), op) {
                    run.cost = run.cost.saturating_add(more);
                }
                let took = partition.execute(op, now, waiter, run.allowance, &mut replies.bytes);
                let touched = partition.has_ready();
                match took {
                    ExecuteStatus::Done => {}
                    ExecuteStatus::Held => run.holes += 1,
                    ExecuteStatus::Proposed => run.expect_reply::<M>(partition, op),
                    ExecuteStatus::Blocked(lock_requests) => {
                        run.expect_reply::<M>(partition, op);
                        self.wait(waiter, id, lock_requests, now, out);
                    }
                    ExecuteStatus::NotLeader => replies.not_leader.push(waiter.index),
                    ExecuteStatus::Oversized(bytes) => {
                        replies.set_needed(bytes);
                        self.mark_dirty(id);
                        return false;
                    }
                }
                if touched {
                    self.mark_dirty(id);
                }
            }
            _ => replies.not_leader.push(waiter.index),
        }
        if replies.bytes.len().saturating_add(run.late) > run.bytes_max
            && self.stop_after(op.head, replies, run.late)
        {
            return false;
        }
        replies.end();
        run.cost <= BATCH_COST_MAX
    }

    /// Returns a batch with its replies, or parks it if some of them wait.
    #[inline(always)]
    fn end_batch(&mut self, run: &BatchRun, batch: Batch, replies: Replies) -> Executed {
        self.counts.batches += 1;
        self.counts.operations += replies.len() as u64;
        if run.holes == 0 {
            return Executed::Done(batch, replies);
        }
        self.parking.put(run.parked, ParkedBatch::new(batch, replies, run.holes));
        Executed::Parked(run.parked)
    }

    /// Decides whether a batch with large replies stops. If so, finishes or drops the last reply.
    /// `late` is the estimated size in bytes of the replies of the operations that wait.
    #[cold]
    fn stop_after(&self, head: OpHead, replies: &mut Replies, late: usize) -> bool {
        let (total, allowance) = (replies.bytes.len(), replies.bytes_max());
        let last = total - replies.start(replies.len());
        let (is_read, expected) = (is_repeatable::<M>(head), total.saturating_add(late));
        // The estimates for writes are far too high: few return the value that they replace.
        let is_over_allowance = total > allowance || is_read && expected > allowance;
        if is_over_allowance {
            replies.set_needed(last);
        } else if expected <= self.reply_bytes_max {
            return false;
        }
        if last > ONE_REPLY_BYTES_MAX + REPLY_BYTES_MAX {
            replies.discard_partial();
            M::refuse(&too_long::<M>(head), &mut replies.bytes);
        } else if is_read && total > allowance && last > allowance / 2 {
            replies.discard_partial();
            replies.bytes.shrink_to_fit();
            return true;
        }
        replies.end();
        true
    }

    /// Queues an operation at the lock manager. This must happen immediately, so that later
    /// operations of the batch on the same keys queue behind it.
    fn wait(
        &mut self,
        waiter: OpWaiter,
        id: PartitionId,
        lock_requests: Vec<LockRequest>,
        now: Now,
        out: &mut Outbox,
    ) {
        self.counts.waits += 1;
        let ticket = Ticket(self.next());
        let until = self.timeout_clock.advance(now.mono).saturating_add(self.lock_wait_ms);
        self.tickets.insert(ticket, (waiter, id, until));
        if let Some(Some(partition)) = self.partitions.get_mut(id.index()) {
            partition.wait(ticket, lock_requests, &mut out.effects);
        }
    }

    /// Prefetches the operations' keys into the CPU cache, so that their cache misses overlap.
    #[inline]
    pub fn prefetch(&self, heads: impl Iterator<Item = OpHead>) {
        prefetch::<M>(heads.filter(|head| head.hash != 0).filter_map(|head| {
            let partition = self.partition(self.local_replica_for(head.partition))?;
            Some((&partition.replica().tables().keyspace, head))
        }));
    }

    /// Handles a commit protocol message for one of the partitions. A lock request or prepare is
    /// rejected first if it exceeds the cost limit or the memory budget, or would wait in vain for
    /// its locks.
    pub fn handle(&mut self, to: PartitionId, message: ToPartition, now: Now, out: &mut Outbox) {
        let ticket = Ticket(self.next());
        if let Some(Some(partition)) = self.partitions.get_mut(to.index()) {
            if let Some(locks) = partition.locks() {
                let tables = partition.replica().tables();
                if let Some(txn) = estimates::exceeds_cost_limit::<M>(tables, &message) {
                    return out.effects.push(PartitionEffect::rejection(txn, Refusal::CostLimit));
                }
                if let Some(txn) = exceeds_copy_limit(&partition.local, &message, &self.budget) {
                    return out
                        .effects
                        .push(PartitionEffect::rejection(txn, Refusal::CopyTooLarge));
                }
                if let Some(answer) = locks.fail_fast_reply::<M>(&message) {
                    return out.effects.push(answer);
                }
                if let Err((txn, table)) =
                    reserve_for_message(&mut partition.local, &message, &mut self.budget, now)
                {
                    let refusal = self.budget.refusal(table);
                    return out.effects.push(PartitionEffect::rejection(txn, refusal));
                }
            }
            partition.handle(message, ticket, now, &self.liveness, &mut out.effects);
            self.mark_dirty(to);
        } else if let ToPartition::FollowerRead(read) = message {
            // The leader does not know yet that this replica has been deleted, and holds the locks.
            out.effects.push(decline(to, *read));
        }
    }

    /// Handles a message that may have been delayed, from a node that has been out of contact.
    ///
    /// That node may have reported an unknown outcome to its client, and no vote may commit the
    /// transaction after the client's next read. A voter's prepare is therefore accepted only if
    /// there is `time_left` and it need not queue for locks.
    pub fn handle_late(
        &mut self,
        to: PartitionId,
        message: ToPartition,
        time_left: bool,
        now: Now,
        out: &mut Outbox,
    ) {
        match (&message, self.partition(to)) {
            (ToPartition::Prepare(prepare), Some(partition))
                if prepare.voters > 0
                    && (!time_left
                        || partition
                            .locks()
                            .is_some_and(|locks| locks.would_queue::<M>(prepare))) =>
            {
                out.effects.push(PartitionEffect::refusal(prepare.txn, to));
            }
            _ => self.handle(to, message, now, out),
        }
    }

    /// Handles a raft message from another node.
    ///
    /// # Errors
    /// Returns a description if the message is invalid, which indicates a faulty sender.
    pub fn raft(&mut self, to: PartitionId, message: &Bytes, now: Now) -> Result<(), String> {
        if let Some(buffered) = &mut self.paused_messages {
            // Raft resends any message that is dropped here.
            if buffered.len() < PAUSED_MESSAGES_MAX {
                buffered.push((to, message.clone()));
            }
            return Ok(());
        }
        if self.suspects.contains(&to) {
            return Ok(());
        }
        let Some(Some(partition)) = self.partitions.get_mut(to.index()) else { return Ok(()) };
        let Some(pipeline) = partition.pipeline_mut() else { return Ok(()) };
        if let Err(reason) = pipeline.group_mut().step(message, now) {
            if !pipeline.group().has_diverged() {
                return Err(reason);
            }
            log::error!(
                target: "raft",
                "partition {to}: {reason}; rebuilding this replica, because a majority has lost writes"
            );
            self.mark_unverified(to);
            self.diverged.push(to);
            return Ok(());
        }
        // Most heartbeat responses only update the leader's record of the follower, and need no
        // ready cycle.
        if partition.can_make_progress() {
            self.mark_dirty(to);
        } else {
            self.active.insert(to);
        }
        Ok(())
    }

    /// Notifies a partition's raft group that its WAL writes up to `number` are persisted.
    pub fn persisted(&mut self, id: PartitionId, number: u64) {
        if let Some(Some(partition)) = self.partitions.get_mut(id.index())
            && let Some(pipeline) = partition.pipeline_mut()
        {
            pipeline.group_mut().persisted(number);
            self.mark_dirty(id);
        }
    }

    /// Delivers the entries that were read from the WAL for a lagging follower.
    pub fn fetched(
        &mut self,
        id: PartitionId,
        fetch: Fetch,
        entries: &[(u64, Bytes)],
        out: &mut Outbox,
    ) {
        if let Some(pipeline) = self.partition_mut(id).and_then(Partition::pipeline_mut)
            && let Err(reason) = pipeline.group_mut().fetched(fetch, entries)
        {
            out.fatal = Some(format!("partition {id}: {reason}"));
        }
    }

    /// Requests a snapshot of a partition, even if none is due.
    pub fn snapshot(&mut self, id: PartitionId, out: &mut Outbox) {
        if let Some(Some(partition)) = self.partitions.get_mut(id.index()) {
            partition.snapshots.request(&partition.local, &mut self.snapshot_requests);
            out.snapshot_requests.extend(self.snapshot_requests.drain(..).map(|order| (id, order)));
        }
    }

    /// Handles an event from the node's snapshot store for a partition.
    pub fn on_snapshot_event(
        &mut self,
        id: PartitionId,
        event: FromSnapshotStore<M>,
        now: Now,
        out: &mut Outbox,
    ) {
        if let Some(Some(partition)) = self.partitions.get_mut(id.index()) {
            let (local, requests) = (&mut partition.local, &mut self.snapshot_requests);
            let covered = partition.snapshots.handle(local, event, now, requests);
            out.snapshot_requests.extend(self.snapshot_requests.drain(..).map(|order| (id, order)));
            out.covered.extend(covered.map(|index| (id, index)));
            self.mark_dirty(id);
        }
    }

    /// Resumes a request that the lock manager has granted.
    pub fn granted(&mut self, id: PartitionId, ticket: Ticket, now: Now, out: &mut Outbox) {
        let Some(Some(partition)) = self.partitions.get_mut(id.index()) else { return };
        let mut reply = Vec::new();
        let mut took = None;
        let known = self.tickets.remove(&ticket);
        match known.map(|(waiter, ..)| (waiter, self.parking.get_mut(waiter.parked))) {
            Some((waiter, Some(waiting))) => {
                let op: Op<'_> = waiting.batch.op(waiter.index as usize);
                let op = Some((&op, waiter));
                took = partition.granted(ticket, op, now, &mut reply, &mut out.effects);
            }
            _ => drop(partition.granted(ticket, None, now, &mut reply, &mut out.effects)),
        }
        self.mark_dirty(id);
        if let (Some((waiter, ..)), Some(ExecuteStatus::Done | ExecuteStatus::Held)) =
            (known, &took)
        {
            if let Some(waiting) = self.parking.get_mut(waiter.parked) {
                // The outcome of a held reply closes a second hole.
                waiting.holes += usize::from(took == Some(ExecuteStatus::Held));
            }
            self.fill(waiter, &reply, out);
        }
    }

    /// Runs ready cycles until no partition has pending work. The number of cycles is limited so
    /// that other messages are not starved; remaining work continues in the next flush.
    pub fn flush(&mut self, now: Now, out: &mut Outbox) {
        if self.has_caches() {
            self.evict(now);
        }
        for _ in 0..READY_CYCLES_EACH_MAX * self.partitions.len() {
            let Some(id) = self.dirty.pop() else { return };
            self.is_dirty[id.index()] = false;
            let Some(Some(partition)) = self.partitions.get_mut(id.index()) else { continue };
            if partition.pipeline().is_none() {
                partition.wake(now, &mut out.effects);
                partition.take_events(&mut out.events);
                continue;
            }
            let mut turn = self.ready_output.take().unwrap_or_default();
            if let Err(reason) = partition.handle_ready(now, &mut out.effects, &mut turn) {
                out.fatal = Some(reason);
                return;
            }
            partition.wake(now, &mut out.effects);
            partition.take_events(&mut out.events);
            if partition.has_ready() {
                self.mark_dirty(id);
            }
            self.finish(id, &mut turn, out);
            self.ready_output = Some(turn);
        }
    }

    /// Returns whether the next flush will propose any mutation.
    pub fn has_open_entry(&self) -> bool {
        let mut pipelines = self.dirty.iter().filter_map(|id| self.partition(*id)?.pipeline());
        pipelines.any(|pipeline| pipeline.has_open_entry())
    }

    /// Moves the output of a ready cycle to the outbox, and delivers the results of completed
    /// operations.
    fn finish(&mut self, id: PartitionId, turn: &mut ReadyOutput, out: &mut Outbox) {
        turn.messages.retain(|message| self.announcements.is_current(id, message.to));
        turn.snapshot_requests.retain(|order| match order {
            ToSnapshotStore::Send(outgoing) => self.announcements.is_current(id, outgoing.to),
            _ => true,
        });
        out.raft.extend(turn.messages.drain(..).map(|message| (id, message)));
        out.persists.extend(turn.persists.drain(..).map(|persist| (id, persist)));
        out.fetches.extend(turn.fetches.drain(..).map(|fetch| (id, fetch)));
        out.snapshot_requests.extend(turn.snapshot_requests.drain(..).map(|order| (id, order)));
        let outcomes = std::mem::take(&mut turn.outcomes);
        for &(waiter, outcome) in &outcomes {
            match outcome {
                OpOutcome::Committed(count) => self.close(waiter.parked, count as usize, out),
                OpOutcome::Replied(reply) => {
                    self.fill(waiter, turn.replies.get(reply as usize), out)
                }
                OpOutcome::Skipped => self.skip_read(waiter, out),
                OpOutcome::NotLeader => self.redirect_in_order(waiter, out),
                OpOutcome::LeadershipLost => self.refuse(waiter, &Refusal::LeadershipLost(id), out),
                OpOutcome::Unknown => {
                    let waiting = self.parking.get_mut(waiter.parked);
                    let head = waiting.map(|waiting| waiting.batch.head(waiter.index as usize));
                    let reads = head.is_some_and(|head| M::access(head.code) == Access::Read);
                    let refusal = match reads {
                        true => Refusal::LeadershipLost(id),
                        false => Refusal::Unknown(id),
                    };
                    self.refuse(waiter, &refusal, out);
                }
            }
        }
        turn.outcomes = outcomes;
        turn.outcomes.clear();
        turn.replies.clear();
        turn.replies.bytes.shrink_to(REPLY_BYTES_RETAINED);
        match turn.leadership_change.take() {
            Some(true) => {
                let incarnations: Vec<_> =
                    self.liveness.incarnations.iter().map(|(n, l)| (*n, *l)).collect();
                if let Some(Some(partition)) = self.partitions.get_mut(id.index()) {
                    incarnations.iter().for_each(|(node, incarnation)| {
                        partition.local.record_incarnation(*node, *incarnation)
                    });
                    for node in &self.liveness.suspected {
                        partition.local.replica.waiters_mut().suspect(*node, true);
                    }
                }
                self.mark_dirty(id);
            }
            Some(false) => {
                if self.events_enabled {
                    // This replica has dropped its unsent events, and may still acknowledge writes
                    // before the next leader reports the change.
                    out.events.push(KeyEvent::table_change(TableIndex::default()));
                }
                let here = self.tickets.extract_if(.., |_, (_, at, _)| *at == id);
                let waiters: Vec<OpWaiter> = here.map(|(_, (waiter, ..))| waiter).collect();
                waiters.into_iter().for_each(|waiter| self.redirect_in_order(waiter, out));
            }
            None => {}
        }
        out.members.append(&mut turn.members);
        if let Some((node, term)) = turn.leader.take() {
            out.leaders.push((id, node, term));
        }
    }

    /// Advances the raft timers for elections and heartbeats. Call this frequently; the interval
    /// need not be regular.
    pub fn tick_raft(&mut self, now: Now) {
        if self.paused_messages.is_some() {
            return;
        }
        self.campaign_if_leaderless(now);
        self.active.needs_raft_ticks = false;
        for id in self.active.ids() {
            let Some(partition) = &mut self.partitions[id.index()] else { continue };
            let Some(pipeline) = partition.pipeline_mut() else { continue };
            if self.suspects.contains(&id) {
                continue;
            }
            let group = pipeline.group_mut();
            let ticked =
                group.tick(now) | group.quiesce_if_idle(|node| self.liveness.is_available(node));
            self.active.needs_raft_ticks |= !pipeline.group().is_quiescent() || !pipeline.is_idle();
            let has_markers = pipeline.tick_markers();
            // A deposed leader needs ready cycles to time out its pending entries.
            if has_markers
                || ticked && pipeline.group().has_output()
                || !pipeline.leads() && !pipeline.is_idle()
            {
                self.mark_dirty(id);
            }
        }
    }

    /// Runs periodic maintenance, including retries, snapshots, expiry and the timeouts of lock
    /// waits.
    pub fn tick(&mut self, now: Now, out: &mut Outbox) {
        let is_full = self.is_full();
        self.active.tick();
        for partition in self.active.select(&mut self.partitions) {
            partition.tick(now, &self.liveness, &mut out.effects);
            // A replica that was restored from a snapshot starts without these settings.
            partition.local.replica.set_thresholds(self.thresholds);
            partition.local.replica.tables_mut().accesses.track(self.evictor.tracked());
            partition.set_events_enabled(self.events_enabled);
            if partition.local.is_leader_only && !partition.is_led_here() {
                partition.local.discard_keys();
            }
            let id = partition.id();
            if partition.snapshots.is_due(&partition.local, self.snapshot_after, now.mono, is_full)
            {
                partition.snapshots.request(&partition.local, &mut self.snapshot_requests);
                let orders = self.snapshot_requests.drain(..);
                out.snapshot_requests.extend(orders.map(|order| (id, order)));
            }
        }
        self.change_members();
        self.check_backups(now);
        self.verify(out);
        self.transfer_to_preferred(now);
        self.expire(now);
        let busy = self.run_background_work();
        for id in self.active.ids() {
            let partition = self.partition(id);
            if partition.is_some_and(Partition::has_ready) {
                self.mark_dirty(id);
            } else if partition.and_then(Partition::pipeline).is_some_and(|one| !one.is_idle()) {
                // The tick may have queued markers, which a raft tick proposes.
                self.active.insert(id);
            } else {
                self.make_dormant_if_idle(id, busy.binary_search(&id).is_ok());
            }
        }
        let waited = self.timeout_clock.advance(now.mono);
        let late = |(ticket, (_, _, until)): (&Ticket, &(OpWaiter, PartitionId, u64))| {
            (*until <= waited).then_some(*ticket)
        };
        let late: Vec<Ticket> = self.tickets.iter().filter_map(late).collect();
        for ticket in late {
            let Some((waiter, id, _)) = self.tickets.remove(&ticket) else { continue };
            if let Some(Some(partition)) = self.partitions.get_mut(id.index()) {
                partition.cancel(ticket, &mut out.effects);
            }
            self.refuse(waiter, &Refusal::Locked, out);
        }
    }

    /// Runs incremental background work on the tables, visiting the partitions round-robin. Returns
    /// the partitions that have work left, in order.
    fn run_background_work(&mut self) -> Vec<PartitionId> {
        let mut busy: Vec<&mut Partition<M>> = self.active.select(&mut self.partitions).collect();
        let mut steps = 0;
        while steps < WORK_STEPS_MAX && !busy.is_empty() {
            busy.retain_mut(|partition| {
                steps += 1;
                partition.local.replica.run_background_step()
            });
        }
        busy.iter().map(|partition| partition.id()).collect()
    }

    /// Runs one cycle of active expiry. The partitions are visited round-robin, so that a backlog
    /// in one does not delay the others.
    fn expire(&mut self, now: Now) {
        if !self.expires_actively {
            return;
        }
        let mut busy: Vec<&mut Partition<M>> = self.active.select(&mut self.partitions).collect();
        for _ in 0..EXPIRE_STEPS_MAX {
            busy.retain_mut(|partition| {
                partition.expire_some(now).is_some_and(|removed| removed >= EXPIRE_MORE)
            });
            if busy.is_empty() {
                break;
            }
        }
        if self.events_enabled {
            // Subscribers expect prompt expiry events, so scan all keys once per second, within the
            // step limit.
            let count = self.active.select(&mut self.partitions).count();
            let most = EXPIRE_SUBSCRIBED_STEPS_MAX / count.max(1);
            for partition in self.active.select(&mut self.partitions) {
                let round = Sweep::steps_per_round(partition.replica().tables());
                for _ in 0..round.div_ceil(TICKS_A_SECOND).min(most.max(1)) {
                    partition.expire_some(now);
                }
            }
        }
    }

    /// Returns whether no request is waiting, no key is locked, and no transaction or proposal is
    /// unfinished in any partition.
    pub fn is_idle(&self) -> bool {
        self.parking.is_empty()
            && self.tickets.is_empty()
            && self.partitions().all(Partition::is_idle)
    }

    fn next(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Returns the incarnation of the local node.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }
}

#[cfg(test)]
mod tests;
