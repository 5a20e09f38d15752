//! The partitions of one worker thread, and the batches of commands that wait on them.
//!
//! A [`Bucket`] routes each event to its parts. Each part owns its state, and takes the partitions
//! as an argument.
//!
//! | Part | Responsibility | Modules |
//! | --- | --- | --- |
//! | [`PartitionSet`] | The partitions, and which of them have work | `partition_set` |
//! | [`Parking`] | The batches that wait for the log or a lock | `parking` |
//! | [`Evictor`] | Memory usage, the budget for writes, and eviction | `eviction`, [`memory`] |
//! | [`Maintenance`] | Expiry, snapshots and backups | `maintenance` |
//! | [`ComparisonPace`] | The budget for comparing the replicas | `comparison` |
//! | [`TailBudget`] | The memory of log entries that are not archived yet | `tails` |
//! | [`LeaderBalancer`] | Leadership transfers, early elections | `leadership`, `failback` |
//! | [`Participation`] | The replicas that are held back from raft | `participation` |
//! | [`Succession`] | The transfer of keys in a split or merge | `succession` |
//! | [`EventualReplicas`] | Eventually consistent tables | [`replication`], [`quorum`] |
//!
//! Requests enter through `batches`, `in_place` and `long_script`, and changes of the cluster through `nodes` and
//! `membership`. After a burst of messages, [`Bucket::flush`] proposes writes and handles raft's
//! output for each partition with pending work. Requests that arrived together are therefore
//! proposed, logged and sent together.

mod admission;
mod batches;
mod comparison;
mod eviction;
mod failback;
mod in_place;
mod indexing;
mod leadership;
mod long_commit;
mod long_script;
mod maintenance;
mod membership;
pub mod memory;
mod nodes;
mod parking;
mod participation;
mod partition_set;
mod pauses;
pub mod quorum;
mod reach;
mod receipts;
mod recovery;
pub mod replication;
mod succession;
mod surveyor;
mod tails;
mod turns;

pub use self::batches::Executed;
pub use self::comparison::ComparisonPace;
pub use self::eviction::{Evictor, NodeConditions};
pub use self::in_place::InPlace;
pub use self::leadership::LeaderBalancer;
pub use self::long_commit::{CommitStatus, LongCommit, ScriptEffects};
pub use self::long_script::{LongScript, ScriptStatus};
pub use self::maintenance::Maintenance;
pub use self::parking::Parking;
pub use self::participation::Participation;
pub use self::partition_set::PartitionSet;
pub use self::replication::EventualReplicas;
pub use self::succession::Succession;
pub use self::surveyor::Surveyor;
pub use self::tails::TailBudget;
pub use self::turns::Turns;
pub use crate::op::Parked;

use self::batches::REPLY_BYTES_MAX;
use self::maintenance::{request_snapshot, run_background_work};
use crate::commit::decline;
use crate::partition::ReadyOutput;
use crate::replica::{Inheritance, Replica};
use crate::snapshots::{FromSnapshotStore, ToSnapshotStore, vacated_bytes_min};
use crate::{Liveness, Partition, PartitionEffect};
use bytes::Bytes;
use quorate_base::error::InvalidMessage;
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId, TableIndex, Term};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Replies};
use quorate_cluster::comparison::DigestReport;
use quorate_cluster::topology::Topology;
use quorate_consensus::{Envelope, Fetch, Persist, ReplicaId};
use quorate_store::events::KeyEvent;
use quorate_store::tables::KeyHasher;
use quorate_store::waiters::{PendingKeys, RollCall};
use quorate_txn::protocol::{Ticket, ToPartition};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of ready cycles per flush and partition. A few normally suffice, because each
/// cycle does all available work.
const READY_CYCLES_EACH_MAX: usize = 64;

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
    /// Partitions whose local replica must be rebuilt, because it has applied writes that its group
    /// has lost, or because a comparison has rejected it.
    pub diverged: Vec<PartitionId>,
    /// Reports on the digests of local followers, each for the leader on the given node.
    pub digest_reports: Vec<(NodeId, PartitionId, DigestReport)>,
    /// Records for the audit log, each with its action and description.
    pub audited: Vec<(&'static str, String)>,
    /// The keys that partitions pass to their children in a split or merge. Give each element to
    /// [`Bucket::inherit`] on its child's thread.
    ///
    /// Send `persists` to the WAL first. A child's first entry must not reach the disk before the
    /// entries that sealed its parents, because a restart takes it as proof of the seals.
    pub inheritances: Vec<Inheritance>,
    /// The keys that no local replica needs. Freeing them takes long.
    pub discarded: Vec<Inheritance>,
    /// The members of raft groups whose membership has changed.
    pub members: Vec<ReplicaId>,
    /// Keyspace events, in order within each partition.
    pub events: Vec<KeyEvent>,
    /// Roll calls for the blocked clients of these nodes, which may include this one. Send them
    /// after `effects`, and deliver the replies with [`Bucket::on_roll_reply`].
    pub roll_calls: Vec<(NodeId, RollCall)>,
    /// The reason that the node must stop, if its log cannot be read.
    pub fatal: Option<String>,
}

/// A Bucket's counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketCounts {
    /// Operations processed in batches, including any that were rejected or redirected.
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
    /// Applied mutations that their leader should have refused. See [`crate::replica`].
    pub replay_faults: u64,
    /// The current size in bytes of the replicas' receipts.
    pub receipt_bytes: u64,
}

/// The partitions that one worker thread owns, and the batches that wait on them. It performs no
/// I/O: its actions go into an `Outbox`.
#[derive(Debug)]
pub struct Bucket<M> {
    /// The partitions.
    pub partitions: PartitionSet<M>,
    /// The view of the other nodes.
    pub liveness: Liveness,
    /// The batches that wait.
    pub parking: Parking<M>,
    /// The memory limits and their enforcement.
    pub memory: Evictor,
    /// The settings of the periodic work.
    pub maintenance: Maintenance,
    /// The budget for comparing the replicas.
    pub pace: ComparisonPace,
    /// The limit on the entries that wait for the archive.
    pub tails: TailBudget,
    /// The placement of leaders.
    pub leaders: LeaderBalancer,
    /// The replicas that are held back from raft.
    pub participation: Participation,
    /// The replication of eventual tables.
    pub eventual: EventualReplicas,
    /// The splits and merges.
    pub succession: Succession,
    indexing: indexing::Indexing,
    /// The monotonic time in ms at which the `CLIENT PAUSE` of each paused node ends.
    pauses: BTreeMap<NodeId, u64>,
    node: NodeId,
    incarnation: Incarnation,
    reply_bytes_max: usize,
    counts: BucketCounts,
    /// The reusable output of a ready cycle. It is large, so it is boxed to make moving it out
    /// cheap.
    ready_output: Option<Box<ReadyOutput>>,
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
        let owned = owned.iter().map(|id| Partition::new(*id, node, incarnation, hasher));
        Bucket {
            partitions: PartitionSet::new(owned),
            parking: Parking::new(first_ticket, lock_wait_ms),
            memory: Evictor::new(topology.clone()),
            maintenance: Maintenance::default(),
            pace: ComparisonPace::default(),
            tails: TailBudget::default(),
            leaders: LeaderBalancer::new(node, topology.placement().clone()),
            participation: Participation::default(),
            eventual: EventualReplicas::default(),
            succession: Succession::default(),
            indexing: Default::default(),
            pauses: BTreeMap::new(),
            liveness: Liveness::new(topology),
            node,
            incarnation,
            reply_bytes_max: REPLY_BYTES_MAX,
            counts: BucketCounts::default(),
            ready_output: None,
        }
    }

    /// Returns the partitions in this Bucket.
    pub fn partitions(&self) -> impl Iterator<Item = &Partition<M>> {
        self.partitions.iter()
    }

    /// Returns a partition, if it is in this Bucket.
    pub fn partition(&self, id: PartitionId) -> Option<&Partition<M>> {
        self.partitions.get(id)
    }

    /// Returns a partition mutably, and schedules it for the next [`Bucket::flush`].
    pub fn partition_mut(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.partitions.touch(id)
    }

    /// Returns the Bucket's counters, including its tables' counters.
    pub fn counts(&self) -> BucketCounts {
        let mut counts = self.counts;
        for tables in self.partitions().map(|partition| partition.replica().tables()) {
            counts.expired += tables.counts.expirations;
            counts.evicted += tables.counts.evictions;
            counts.hits += tables.counts.hits;
            counts.misses += tables.counts.misses;
            counts.conflicts += tables.eventual().map_or(0, |copy| copy.conflicts);
        }
        counts.receipt_bytes = self
            .partitions()
            .map(|one| (one.replica().receipts.bytes() + one.replica().proxied.bytes()) as u64)
            .sum();
        counts.replay_faults = self.partitions().map(|one| one.replica().faults()).sum();
        counts
    }

    /// Sets the reply size in bytes at which a batch stops, instead of 1 MiB.
    pub fn reply_bytes_max(&mut self, bytes: usize) {
        self.reply_bytes_max = bytes;
    }

    /// Emits notifications for prepared writes that are not applied yet, because their clients may
    /// already have a reply.
    pub fn notify_prepared_writes(&mut self) {
        for id in self.partitions.ids() {
            if let Some(partition) = self.partitions.get_mut(id) {
                partition.local.replica.announce_intents();
                if partition.has_ready() {
                    self.partitions.mark_dirty(id);
                }
            }
        }
    }

    /// Handles a commit protocol message for one of the partitions. A lock request or prepare is
    /// rejected first if it adds data to a full table, or would wait in vain for
    /// its locks.
    pub fn handle(&mut self, to: PartitionId, message: ToPartition, now: Now, out: &mut Outbox) {
        let ticket = self.parking.next_ticket();
        if let Some(partition) = self.partitions.get_mut(to) {
            if let Some(locks) = partition.locks() {
                if let Some(answer) = locks.fail_fast_reply::<M>(&message) {
                    return out.effects.push(answer);
                }
                if let Some((txn, refusal)) =
                    admission::refusal_of::<M>(&message, &self.memory.budget)
                {
                    return out.effects.push(PartitionEffect::rejection(txn, refusal));
                }
            }
            partition.local.budget = self.memory.budget;
            partition.handle(message, ticket, now, &self.liveness, &mut out.effects);
            self.partitions.mark_dirty(to);
        } else if let ToPartition::FollowerRead(read) = message {
            // The leader does not know yet that this replica has been deleted, and holds the locks.
            out.effects.push(decline(to, *read));
        }
    }

    /// Handles a message that may have been delayed, from a node that has been out of contact.
    ///
    /// That node may already have reported an unknown outcome to its client. If the client then
    /// reads the old value, a late prepare must not commit the transaction afterwards. A voter's
    /// prepare is therefore accepted only if there is `time_left` and it can lock its keys at once,
    /// which makes such a read wait.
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
    pub fn raft(
        &mut self,
        to: PartitionId,
        message: &Bytes,
        now: Now,
    ) -> Result<(), InvalidMessage> {
        self.participation.deliver(&mut self.partitions, to, message, now)
    }

    /// Notifies a partition's raft group that its WAL writes up to `number` are persisted.
    pub fn persisted(&mut self, id: PartitionId, number: u64) {
        if let Some(partition) = self.partitions.get_mut(id)
            && let Some(pipeline) = partition.pipeline_mut()
        {
            pipeline.group_mut().persisted(number);
            self.partitions.mark_dirty(id);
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
        self.partitions
            .get_mut(id)
            .into_iter()
            .for_each(|partition| request_snapshot(partition, out));
    }

    /// Handles an event from the node's snapshot store for a partition.
    pub fn on_snapshot_event(
        &mut self,
        id: PartitionId,
        event: FromSnapshotStore<M>,
        now: Now,
        out: &mut Outbox,
    ) {
        if let Some(partition) = self.partitions.get_mut(id) {
            if let FromSnapshotStore::Saved { round, is_written } = event {
                return partition.comparer.on_saved(round, is_written);
            }
            let mut requests = Vec::new();
            let covered =
                partition.snapshots.handle(&mut partition.local, event, now, &mut requests);
            out.snapshot_requests.extend(requests.into_iter().map(|request| (id, request)));
            out.covered.extend(covered.map(|index| (id, index)));
            self.partitions.mark_dirty(id);
        }
    }

    /// Resumes a request that the lock manager has granted. A saturated partition returns a write
    /// unexecuted instead, so that it is sent again and waits for its turn.
    pub fn granted(&mut self, id: PartitionId, ticket: Ticket, now: Now, out: &mut Outbox) {
        let Some(partition) = self.partitions.touch(id) else { return };
        if partition.local.is_saturated() && self.parking.is_write(ticket) {
            return self.parking.withdraw(&mut self.partitions, ticket, out);
        }
        partition.local.budget = self.memory.budget;
        self.parking.granted(partition, ticket, now, out);
    }

    /// Wakes the blocked clients whose keys have received data, without closing the open entries.
    /// The pop of a client on this thread can then share the entry of its push.
    #[inline]
    pub fn wake_clients(&mut self, now: Now, out: &mut Outbox) {
        self.partitions.for_each_dirty(|partition| partition.wake(now, &mut out.effects));
    }

    /// Handles a node's reply to a roll call.
    pub fn on_roll_reply(&mut self, node: NodeId, call: RollCall, pending: &PendingKeys, now: Now) {
        let partition = self.partitions.get_mut(call.partition).filter(|one| one.is_led_here());
        let Some(partition) = partition else { return };
        let timestamp = partition.local.timestamp(now);
        partition.local.replica.waiters_mut().on_roll_reply(node, call, pending, timestamp);
        if partition.has_ready_waiters() {
            self.partitions.mark_dirty(call.partition);
        }
    }

    /// Measures the memory of the tables with their indexes, and updates the budget.
    pub fn measure_memory(&mut self) -> memory::MemoryUsage {
        self.indexing.catch_up(&mut self.partitions);
        self.memory.measure(&mut self.partitions)
    }

    /// Runs ready cycles until no partition has pending work. The number of cycles is limited so
    /// that other messages are not starved; remaining work continues in the next flush.
    pub fn flush(&mut self, now: Now, out: &mut Outbox) {
        self.indexing.run(&mut self.partitions, now);
        if self.memory.has_caches() {
            self.memory.evict(&mut self.partitions, now);
        }
        for _ in 0..READY_CYCLES_EACH_MAX * (self.partitions.len() + 1) {
            let Some(id) = self.partitions.pop_dirty() else { return };
            // A replica may be deleted while it is dirty.
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            if partition.pipeline().is_none() {
                partition.wake(now, &mut out.effects);
                partition.take_events(&mut out.events);
                continue;
            }
            let mut turn = self.ready_output.take().unwrap_or_default();
            if let Err(reason) = partition.handle_ready(now, &mut out.effects, &mut turn) {
                out.fatal = Some(reason.0);
                return;
            }
            partition.wake(now, &mut out.effects);
            if !turn.events.is_empty() {
                out.events.append(&mut turn.events);
            }
            partition.take_events(&mut out.events);
            if partition.replica().has_sealed_keys() {
                self.succession.pass_on(partition, now, out);
            }
            if partition.has_ready() {
                self.partitions.mark_dirty(id);
            }
            self.finish(id, &mut turn, now, out);
            self.ready_output = Some(turn);
        }
    }

    /// Moves the output of a ready cycle to the outbox, and delivers the results of completed
    /// operations.
    fn finish(&mut self, id: PartitionId, turn: &mut ReadyOutput, now: Now, out: &mut Outbox) {
        turn.messages.retain(|message| self.liveness.announcements.is_current(id, message.to));
        turn.snapshot_requests.retain(|order| match order {
            ToSnapshotStore::Send(outgoing, _) => {
                self.liveness.announcements.is_current(id, outgoing.to)
            }
            _ => true,
        });
        out.raft.extend(turn.messages.drain(..).map(|message| (id, message)));
        out.persists.extend(turn.persists.drain(..).map(|persist| (id, persist)));
        out.fetches.extend(turn.fetches.drain(..).map(|fetch| (id, fetch)));
        out.snapshot_requests.extend(turn.snapshot_requests.drain(..).map(|order| (id, order)));
        self.parking.deliver(&mut self.partitions, id, turn, out);
        match turn.leadership_change.take() {
            Some(true) => {
                if let Some(partition) = self.partitions.touch(id) {
                    let local = &mut partition.local;
                    local.replica.waiters_mut().await_clients_of(local.node);
                    for (node, incarnation) in &self.liveness.incarnations {
                        local.record_incarnation(*node, *incarnation);
                        local.replica.waiters_mut().await_clients_of(*node);
                    }
                    for node in &self.liveness.suspected {
                        local.replica.waiters_mut().suspect(*node, true);
                    }
                    partition.call_roll(now, &self.liveness, &mut out.roll_calls);
                }
            }
            // This replica no longer invalidates the keys of its intents, and another node may
            // acknowledge their writes before the next leader reports them.
            Some(false) if self.maintenance.events_enabled => {
                out.events.push(KeyEvent::table_change(TableIndex::default()));
            }
            Some(false) | None => {}
        }
        out.members.append(&mut turn.members);
        if let Some((node, term)) = turn.leader.take() {
            out.leaders.push((id, node, term));
        }
    }

    /// Takes a follower's large state out of its partition, so that the caller can free it before
    /// loading the leader's snapshot at `index`. The node may lack the memory for both.
    ///
    /// Returns `None` if the state must stay, for example because raft rejects the snapshot's
    /// `message`. Otherwise the partition is suspended until the caller delivers the snapshot.
    pub fn vacate(
        &mut self,
        id: PartitionId,
        message: &Bytes,
        index: u64,
        now: Now,
    ) -> Option<Replica<M>> {
        let partition = self.partitions.touch(id).filter(|one| !one.is_led_here())?;
        let tables = partition.replica().tables();
        let empty = Replica::new(id, tables.hasher());
        // A replica that is held back from raft may get a new group, which would not know the
        // snapshot.
        let is_held_back = self.participation.is_paused() || self.participation.is_suspect(id);
        (tables.bytes() >= vacated_bytes_min()
            && tables.eventual().is_none()
            && !is_held_back
            && partition.pipeline_mut()?.group_mut().suspend_for_snapshot(message, index, now))
        .then(|| std::mem::replace(&mut partition.local.replica, empty))
    }

    /// Advances the raft timers for elections and heartbeats. Call this frequently; the interval
    /// need not be regular.
    pub fn tick_raft(&mut self, now: Now) {
        if self.participation.is_paused() {
            return;
        }
        self.leaders.campaign_if_leaderless(&mut self.partitions, now);
        self.partitions.needs_raft_ticks = false;
        // Each tick is followed by a flush, which continues the work on the indexes.
        let mut needs_ticks = self.indexing.has_work();
        for id in self.partitions.active_ids() {
            let partition = self.partitions.listed(id);
            let Some(pipeline) = partition.pipeline_mut() else { continue };
            if self.participation.is_suspect(id) {
                continue;
            }
            let group = pipeline.group_mut();
            let ticked =
                group.tick(now) | group.quiesce_if_idle(|node| self.liveness.is_available(node));
            needs_ticks |= !pipeline.group().is_quiescent() || !pipeline.is_idle();
            let has_markers = pipeline.tick_markers();
            // A deposed leader needs ready cycles to time out its pending entries.
            if has_markers
                || ticked && pipeline.group().has_output()
                || !pipeline.leads() && !pipeline.is_idle()
            {
                self.partitions.mark_dirty(id);
            }
        }
        self.partitions.needs_raft_ticks |= needs_ticks;
    }

    /// Runs periodic maintenance, including retries, snapshots, expiry and the timeouts of lock
    /// waits.
    pub fn tick(&mut self, now: Now, out: &mut Outbox) {
        self.partitions.tick();
        self.memory.tick(now);
        self.expire_pauses(now);
        for partition in self.partitions.active_mut() {
            partition.tick(now, &self.liveness, &mut out.effects);
            partition.expire_proxy_receipts(now);
            if partition.is_led_here() && !partition.replica().tables().observers.waiters.is_empty()
            {
                partition.call_roll(now, &self.liveness, &mut out.roll_calls);
            }
            partition.local.replica.tables_mut().accesses.track(self.memory.tracked());
            self.maintenance.visit(partition, self.memory.is_full(), now, out);
        }
        self.indexing.tick(&self.partitions);
        self.compare(now, out);
        self.change_members();
        self.tick_succession(now, out);
        let Bucket { partitions, liveness, maintenance, leaders, .. } = self;
        maintenance.check_backups(partitions, now);
        self.participation.verify(partitions, out);
        leaders.avoid_broken_links(partitions, liveness, now);
        leaders.transfer_to_preferred(partitions, liveness, now);
        maintenance.expire(partitions, now);
        let busy = run_background_work(partitions);
        for id in partitions.active_ids() {
            match partitions.get(id) {
                Some(partition) if partition.has_ready() => partitions.mark_dirty(id),
                // The tick may have queued markers, which a raft tick proposes.
                Some(partition) if partition.pipeline().is_some_and(|one| !one.is_idle()) => {
                    partitions.activate(id)
                }
                Some(partition)
                    if !partition.may_be_dormant()
                        || leaders.has_work_for(partition, liveness)
                        || busy.binary_search(&id).is_ok() => {}
                _ => partitions.make_dormant(id),
            }
        }
        self.parking.time_out(partitions, now, out);
    }

    /// Returns whether no request is waiting, no key is locked, and no transaction or proposal is
    /// unfinished in any partition.
    pub fn is_idle(&self) -> bool {
        self.parking.is_empty() && self.partitions().all(Partition::is_idle)
    }

    /// Returns the incarnation of the local node.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }
}

#[cfg(test)]
mod tests;
