//! The Bucket: the actor that owns one worker thread's partitions and client connections.
//!
//! Each connection is served by a Session, a task on the same thread, so its commands reach this
//! Bucket without crossing threads. The Bucket also creates the state that its Sessions share
//! ([`WorkerState`]).

mod access;
mod archive;
mod clients;
mod commit_timer;
mod comparison;
mod leader_history;
mod linger;
mod long_scripts;
mod membership;
mod memory;
mod nodes;
mod pauses;
mod queries;
mod quorum;
mod raft_packets;
mod replication;
mod report;
mod scripts;
mod subscriptions;
mod table_counts;
mod turn;
mod workload;

pub use self::membership::configure_core;

use self::commit_timer::CommitTimer;
use self::leader_history::LeaderHistory;
use self::linger::Linger;
use self::long_scripts::LongPrograms;
use self::memory::MemoryMeter;
use self::quorum::{PartialBatch, QuorumReads};
use self::raft_packets::{RaftPackets, SPARE_INTERVAL};
use self::table_counts::TableCounts;
use self::turn::Deferred;
use self::workload::LargeKeyScan;
use super::drained::run_when_drained;
use super::interval::{run_interval, run_interval_while};
use crate::actors::dispatch::send_effects;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket::{
    BumpIncarnation, Fetched, ForPartitions, Granted, HandOver, Persisted, Pinned, Preferred, Raft,
    ResolveReplicas, RollReply, SetReadiness, SetSettings, SnapshotEvent,
};
use crate::actors::messages::execute::{Execute, ReplyTo, not_executed};
use crate::actors::messages::link::Seen;
use crate::actors::messages::peer::SendPacket;
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::router::Router;
use crate::actors::submission::{Served, Slot, Submitted};
use crate::actors::wal_writer::WalHandle;
use crate::actors::worker::{TICK, WorkerSetup, WorkerState};
use crate::net::frame::PIECE_BYTES;
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message};
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::receipt::RequestId;
use quorate_batch::{Batch, Replies};
use quorate_cluster::barrier::Readiness;
use quorate_cluster::presence::Period;
use quorate_commands::Redis;
use quorate_commands::archive::READ_LOG;
use quorate_commands::settings::COMPARE_RATE;
use quorate_consensus::Arena;
use quorate_partition::bucket::{self as core, Executed, Outbox, Parked, Turns};
use quorate_partition::{PartitionEffect, QUEUED_MAX_MS};
use quorate_store::waiters::RollCall;
use quorate_wire::{Packet, RaftMessage, RaftMessages};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// How often the raft groups' timers are checked.
const RAFT_TICK: Duration = Duration::from_millis(25);

/// The actor around the [`core::Bucket`].
#[derive(Debug)]
pub struct Bucket {
    core: core::Bucket<Redis>,
    /// The requester of each parked batch, indexed by the batch's parking slot.
    parked: Vec<Option<Requester>>,
    long: LongPrograms,
    out: Outbox,
    /// An empty vector that is swapped with the submission queue, to reuse its allocation.
    submissions: Vec<Submitted>,
    turns: Turns<Deferred>,
    /// The timer of the rest between two turns.
    rest: Option<Pin<Box<Sleep>>>,
    clock: fn() -> Now,
    /// The monotonic clock reading, in ms, that is time zero for the core.
    epoch: u64,
    log: Option<WalHandle>,
    setup: WorkerSetup,
    memory: MemoryMeter,
    worker: Option<Rc<WorkerState>>,
    /// This Bucket's address, for tasks that report the replies of other replicas. Set only if the
    /// Bucket holds replicas of eventual tables; `None` skips replication and quorum checks.
    own: Option<Addr<Bucket>>,
    raft_packets: RaftPackets,
    /// The memory of short incoming raft messages.
    arena: Arena,
    quorum_reads: QuorumReads,
    leader_history: LeaderHistory,
    commit_timer: CommitTimer,
    table_counts: TableCounts,
    large_keys: LargeKeyScan,
    surveyor: core::Surveyor,
    /// The holds that were last reported in the log.
    holds: BTreeSet<String>,
    failpoint: Failpoint,
}

/// Provides the router and the WAL handle at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire {
    /// The worker's router.
    pub router: Arc<Router>,
    /// This Bucket's index in [`Router::buckets`].
    pub index: usize,
    /// The handle of the log, if the node has one.
    pub log: Option<WalHandle>,
}

/// A request to snapshot a partition to disk, if the Bucket holds a replica of it.
#[derive(Clone, Copy, Message)]
#[rtype(result = "()")]
struct Snapshot(PartitionId);

/// The recipient of a batch's replies.
#[derive(Debug)]
enum Requester {
    /// A Session on this thread, and the time at which execution started.
    SameThread(Rc<Slot>, Instant),
    /// A Session or task on another thread or node.
    Remote(ReplyTo),
    /// A requester whose batch was rewritten after a quorum read, so the replies must be
    /// reassembled.
    Partial(PartialBatch),
}

impl Requester {
    /// Returns the time from which the sending node may have abandoned the batch (the end of its
    /// serving lease), or `None` for a batch from this node.
    fn deadline(&self) -> Option<Now> {
        match self {
            Requester::SameThread(..) => None,
            Requester::Remote(answer) => answer.deadline(),
            Requester::Partial(partly) => partly.requester.deadline(),
        }
    }

    /// Returns the identity of a batch from another node, which needs receipts.
    fn request(&self) -> Option<RequestId> {
        match self {
            Requester::SameThread(..) => None,
            Requester::Remote(answer) => answer.request(),
            Requester::Partial(partly) => partly.requester.request(),
        }
    }

    /// Returns the period in which a client of this node sent the batch.
    fn period(&self) -> Period {
        match self {
            Requester::SameThread(slot, _) => slot.period.get(),
            Requester::Remote(answer) => answer.period(),
            Requester::Partial(partly) => partly.requester.period(),
        }
    }

    fn reply(self, batch: Batch, replies: Replies) {
        match self {
            Requester::SameThread(slot, begun) => {
                let took = begun.elapsed();
                slot.complete(Served { batch, replies, took, waited: took })
            }
            Requester::Remote(answer) => answer.send(batch, replies),
            Requester::Partial(partly) => partly.reply(&replies),
        }
    }
}

impl Bucket {
    /// Creates the actor for a core.
    pub fn new(
        core: core::Bucket<Redis>,
        clock: fn() -> Now,
        setup: WorkerSetup,
        failpoint: Failpoint,
    ) -> Bucket {
        Bucket {
            turns: Turns::new(core.maintenance.stopwatch.unwrap_or(|| 0)),
            rest: None,
            core,
            parked: Vec::new(),
            long: LongPrograms::default(),
            submissions: Vec::new(),
            out: Outbox::default(),
            clock,
            epoch: clock().mono,
            log: None,
            setup,
            memory: MemoryMeter::default(),
            worker: None,
            own: None,
            arena: Arena::default(),
            raft_packets: RaftPackets::default(),
            quorum_reads: QuorumReads::default(),
            leader_history: LeaderHistory::default(),
            commit_timer: CommitTimer::default(),
            table_counts: TableCounts::default(),
            large_keys: LargeKeyScan::default(),
            surveyor: core::Surveyor::default(),
            holds: BTreeSet::new(),
            failpoint,
        }
    }

    /// Records the requester of a parked batch.
    fn park(&mut self, parked: Parked, requester: Requester) {
        let place = parked.place as usize;
        if self.parked.len() <= place {
            self.parked.resize_with(place + 1, || None);
        }
        let earlier = self.parked[place].replace(requester);
        assert!(earlier.is_none(), "the slot is free after its batch was answered");
    }

    /// Logs the receipts of a batch that has just been parked, if it comes from another node.
    fn log_receipts(&mut self, parked: Parked, requester: &Requester) {
        if let Some(request) = requester.request() {
            self.core.parking.log_receipts(&mut self.core.partitions, parked, request);
        }
    }

    fn now(&self) -> Now {
        let Now { wall, mono } = (self.clock)();
        Now { wall, mono: mono.saturating_sub(self.epoch) }
    }

    /// Returns whether another node's request may be past its deadline, so that its sender may have
    /// abandoned it and it must not be executed. Returns false if there is no deadline.
    fn is_past(&self, deadline: Option<Now>) -> bool {
        deadline.is_some_and(|deadline| (self.clock)().may_be_past(deadline))
            && enabled(Rule::ExpiredRequestsAreRejected)
    }

    /// Returns whether a batch may start now. If not, its client may have moved to another node, and
    /// the batch must be returned unexecuted.
    fn may_start(&self, requester: &Requester) -> bool {
        !self.is_past(requester.deadline())
            && self.worker.as_ref().is_none_or(|own| own.router.gate.admits(requester.period()))
    }

    /// Enables keyspace events in the core only while some client needs them.
    fn update_keyspace_events(&mut self) {
        let needs_events =
            self.worker.as_ref().is_some_and(|worker| worker.pubsub.needs_key_events());
        self.core.maintenance.set_events_enabled(&mut self.core.partitions, needs_events);
    }

    /// Wakes the blocked clients of this thread whose turn has come, and returns whether there were
    /// any. The flush wakes the clients of other threads.
    fn wake_own_clients(&mut self) -> bool {
        let Some(worker) = self.worker.as_ref().filter(|worker| worker.blocked.waiting() > 0)
        else {
            return false;
        };
        self.core.wake_clients(self.now(), &mut self.out);
        let before = self.out.effects.len();
        self.out.effects.retain(|effect| match effect {
            PartitionEffect::Wake(waiter) if worker.blocked.is_own(waiter) => {
                worker.blocked.wake(waiter);
                false
            }
            _ => true,
        });
        self.out.effects.len() < before
    }

    /// Flushes the partitions and dispatches their effects. Runs once each time the mailbox is
    /// drained, so requests that arrive together are logged, sent and answered together.
    fn flush(&mut self) {
        let now = self.now();
        if self.core.memory.has_caches() {
            // The settings share the lease of the users.
            let is_current =
                self.worker.as_ref().is_some_and(|worker| worker.logins.are_users_confirmed());
            self.core.memory.suspend_eviction(!is_current);
        }
        self.core.flush(now, &mut self.out);
        self.measure_if_outdated();
        let Some(worker) = &self.worker else { return };
        let router = worker.router.clone();
        let out = &mut self.out;
        if let Some(reason) = out.fatal.take() {
            match &self.log {
                Some(log) => log.stop(&reason),
                None => log::error!(target: "raft", "{reason}"),
            }
        }
        if let Some(log) = &mut self.log {
            self.commit_timer.observe(&out.persists, |id| {
                let led = self.core.partition(id).filter(|one| one.is_led_here())?;
                Some(led.pipeline()?.group().commit_index())
            });
            log.append(&mut out.persists);
            log.cover(&mut out.covered);
            log.fetch(&mut out.fetches);
        }
        for (partition, order) in out.snapshot_requests.drain(..) {
            router.send_to_snapshot_store(partition, order);
        }
        if !out.inheritances.is_empty() || !out.discarded.is_empty() {
            membership::send_inheritances(&router, out);
        }
        if !out.raft.is_empty() {
            self.raft_packets.push(out.raft.drain(..), raft_sender(&router));
        }
        for member in out.members.drain(..) {
            if let Some(link) = router.link(member.node()) {
                link.do_send(Seen(member.generation()));
            }
        }
        if !out.verified.is_empty() {
            let verified = std::mem::take(&mut out.verified);
            router.replicas.do_send(ReplicaEvent::LocalVerified(verified));
        }
        for partition in out.diverged.drain(..) {
            router.replicas.do_send(ReplicaEvent::Diverged(partition));
        }
        for (partition, node, term) in out.leaders.drain(..) {
            router.record_leader(partition, node, term);
            self.leader_history.record(router.node, partition, node, term, now.wall);
            if node == router.node {
                router.broadcast(&Packet::Leads(partition, node, term));
            }
        }
        if !out.events.is_empty() {
            worker.pubsub.publish_events(&out.events);
            worker.tracking().publish_changes(&out.events);
            out.events.clear();
        }
        self.failpoint.pass_all(&out.effects, Point::emitted_by_partition);
        send_effects(&router, &mut out.effects);
        while let Some((node, call)) = out.roll_calls.pop() {
            send_roll_call(worker, node, call);
        }
        self.reply_to_completed();
        self.replicate_writes(&router);
    }
}

impl Bucket {
    /// Replies to the parked batches that have completed. Their slots can be reused at once, so
    /// this must run after batches complete and before the next one is executed.
    fn reply_to_completed(&mut self) {
        let mut completed = std::mem::take(&mut self.out.completed);
        for (parked, batch, replies) in completed.drain(..) {
            if let Some(requester) =
                self.parked.get_mut(parked.place as usize).and_then(Option::take)
            {
                self.reply_after_quorum(batch, replies, requester);
            }
        }
        self.out.completed = completed;
    }
}

/// Sends a roll call on the path of this thread's wake-ups, so that it cannot overtake them.
#[cold]
fn send_roll_call(worker: &WorkerState, node: NodeId, call: RollCall) {
    if node == worker.router.node {
        let (pending, bucket) = (worker.router.call_roll(node, call), worker.bucket.clone());
        actix_rt::spawn(async move { bucket.do_send(RollReply(node, call, pending.await)) });
    } else if let Some(peer) = worker.router.peer(node) {
        peer.do_send(SendPacket(Packet::RollCall(call)));
    }
}

/// Returns the function that sends a packet of raft messages to a node.
fn raft_sender(router: &Router) -> impl Fn(NodeId, RaftMessages) {
    |node, messages| {
        if let Some(peer) = router.peer(node) {
            peer.do_send(SendPacket(Packet::Raft(messages)));
        }
    }
}

impl Actor for Bucket {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        run_interval(ctx, TICK, |bucket, _| {
            let now = bucket.now();
            bucket.core.tick(now, &mut bucket.out);
            bucket.reply_to_completed();
            bucket.report_comparisons();
            bucket.maintain_replicas();
            bucket.leader_history.log_changes();
            bucket.log_holds();
            bucket.scan_large_keys();
            bucket.measure_memory();
            bucket.report_memory(now.mono);
            bucket.release_memory(now.mono);
            if let Some(worker) = &bucket.worker {
                worker.tick();
            }
        });
        // The submissions precede the raft timer, because they may have to restart it.
        run_when_drained(ctx, Bucket::serve_turn);
        let needs_ticks = |bucket: &Bucket| bucket.core.partitions.needs_raft_ticks();
        run_interval_while(ctx, RAFT_TICK, needs_ticks, |bucket, _| {
            bucket.core.tick_raft(bucket.now());
        });
        let mut linger = Linger::default();
        run_when_drained(ctx, move |bucket, _, task| {
            let proposes = bucket.core.partitions.has_open_entry();
            if !linger.waits(proposes, || bucket.wake_own_clients(), task) {
                bucket.flush();
                if bucket.core.memory.is_evicting() {
                    task.waker().wake_by_ref();
                }
            }
        });
        // This timer follows the flush, whose appends start it.
        let is_throttled = |bucket: &Bucket| bucket.raft_packets.is_throttled();
        run_interval_while(ctx, SPARE_INTERVAL, is_throttled, |bucket, _| {
            if let Some(worker) = &bucket.worker {
                bucket.raft_packets.end_interval(raft_sender(&worker.router));
            }
        });
    }
}

impl Handler<Execute> for Bucket {
    type Result = ();

    fn handle(&mut self, execute: Execute, ctx: &mut Context<Self>) {
        match self.turns.admits() || turn::skips_queue(&execute.batch) {
            true => self.start(execute, ctx),
            false => self.turns.defer(Deferred::Remote(execute)),
        }
    }
}

impl Bucket {
    /// Starts a batch from another thread or node.
    #[inline]
    fn start(&mut self, execute: Execute, ctx: &mut Context<Self>) {
        if execute.batch.len() == 1 && execute.batch.head(0).code == READ_LOG {
            return self.serve_archiver(execute, ctx);
        }
        if self.is_past(execute.answer.deadline()) {
            actix_rt::spawn(defer_or_reject(execute, self.clock, ctx.address()));
            return;
        }
        let Execute { batch, replies, answer } = execute;
        let (period, requester) = (answer.period(), Requester::Remote(answer));
        let has_room = |request: RequestId| self.core.has_room_for_receipts(&batch, request.origin);
        if period != Period::INTERNAL && !self.may_start(&requester)
            || !requester.request().is_none_or(has_room)
        {
            let replies = not_executed(&batch);
            return requester.reply(batch, replies);
        }
        if let Some(time_max) = quorate_scripting::long::time_max(&batch) {
            return self.begin_long(batch, time_max, requester, ctx);
        }
        if let Some((batch, replies, requester)) =
            self.start_quorum_reads(batch, replies, requester)
        {
            self.execute(batch, replies, requester);
        }
    }
}

/// Handles a request from another node that has outlived its *serving lease*: the period in which
/// this node may execute that node's requests. The sender may have abandoned the request. A request
/// of at most `PIECE_BYTES` is answered as not executed, and its sender retries.
///
/// Receiving a larger request can itself outlast the lease, so every retry might fail too. Such a
/// request waits instead: it runs if a ping renews the lease, and is rejected if the lease is
/// revoked.
async fn defer_or_reject(execute: Execute, clock: fn() -> Now, bucket: Addr<Bucket>) {
    let lease = execute.answer.lease().filter(|_| execute.batch.bytes() > PIECE_BYTES).cloned();
    if let Some(mut lease) = lease
        && lease.wait_for(|until| !clock().may_be_past(*until)).await.is_ok()
    {
        return bucket.do_send(execute);
    }
    let replies = not_executed(&execute.batch);
    execute.answer.send(execute.batch, replies);
}

impl Bucket {
    /// Executes the batches that this thread's Sessions have submitted. The next submission wakes
    /// `task`.
    fn serve_submissions(&mut self, task: &std::task::Context<'_>) {
        let worker = self.worker.as_ref().filter(|worker| worker.submissions.poll(task).is_ready());
        let Some(worker) = worker.cloned() else { return };
        let now = self.refresh_budget();
        worker.clock.set_now(self.setup.steady_at(self.epoch + now.mono));
        let admitted =
            worker.router.gate.first_admitted(Now { mono: self.epoch + now.mono, ..now });
        let mut submissions = worker.submissions.swap(std::mem::take(&mut self.submissions));
        // Longer batches prefetch their own keys.
        if submissions.len() > 1 {
            let single = submissions.iter().filter(|submitted| submitted.batch.len() == 1);
            self.core.prefetch(single.map(|submitted| submitted.batch.head(0)));
        }
        // One batch's end time is the next one's start time, which saves a clock read per batch.
        let first = Instant::now();
        let mut begun = first;
        for submitted in submissions.drain(..) {
            if !self.turns.admits() {
                self.turns.defer(Deferred::SameThread(submitted));
                continue;
            }
            let Submitted { batch, replies, slot } = submitted;
            if slot.period.get() < admitted {
                let replies = not_executed(&batch);
                Requester::SameThread(slot, begun).reply(batch, replies);
                continue;
            }
            self.measure_if_outdated();
            if self.own.is_some() {
                let requester = Requester::SameThread(slot, begun);
                if let Some((batch, replies, requester)) =
                    self.start_quorum_reads(batch, replies, requester)
                {
                    self.execute(batch, replies, requester);
                }
                continue;
            }
            match self.run(batch, replies, now) {
                Executed::Done(batch, replies) => {
                    let ended = Instant::now();
                    slot.complete(Served {
                        batch,
                        replies,
                        took: ended - begun,
                        waited: ended - first,
                    });
                    begun = ended;
                }
                Executed::Parked(parked) => {
                    self.park(parked, Requester::SameThread(slot, begun));
                }
            }
        }
        self.submissions = submissions;
    }
}

impl Handler<ForPartitions> for Bucket {
    type Result = ();

    fn handle(&mut self, request: ForPartitions, _: &mut Context<Self>) {
        let now = self.refresh_budget();
        let ends_within =
            |ms| request.until.is_some_and(|until| (self.clock)().plus(ms).may_be_past(until));
        let is_late = ends_within(QUEUED_MAX_MS);
        let time_left = is_late && !ends_within(0);
        for (to, message) in request.messages {
            self.measure_if_outdated();
            self.failpoint.pass(|| Point::received_by_partition(&message));
            match is_late {
                true => self.core.handle_late(to, message, time_left, now, &mut self.out),
                false => self.core.handle(to, message, now, &mut self.out),
            }
        }
    }
}

impl Handler<Raft> for Bucket {
    type Result = ();

    fn handle(&mut self, raft: Raft, _: &mut Context<Self>) {
        let now = self.now();
        for (partition, message) in raft.messages {
            let message = match message {
                RaftMessage::Short(bytes) => {
                    self.arena.build(bytes.len(), |out| out.extend_from_slice(&bytes))
                }
                RaftMessage::Shared(bytes) => bytes,
            };
            if let Err(reason) = self.core.raft(partition, &message, now) {
                let from = raft.from;
                log::error!(target: "raft", "partition {partition}, from node {from}: {reason}");
            }
        }
    }
}

impl Handler<Persisted> for Bucket {
    type Result = ();

    fn handle(&mut self, persisted: Persisted, _: &mut Context<Self>) {
        let Persisted { numbers, spares } = persisted;
        if let Some(log) = &mut self.log {
            log.recycle(spares);
        }
        for (partition, number) in numbers {
            self.core.persisted(partition, number);
        }
    }
}

impl Handler<Fetched> for Bucket {
    type Result = ();

    fn handle(&mut self, fetched: Fetched, _: &mut Context<Self>) {
        self.core.fetched(fetched.partition, fetched.fetch, &fetched.entries, &mut self.out);
    }
}

impl Handler<SnapshotEvent> for Bucket {
    type Result = ();

    fn handle(&mut self, SnapshotEvent(partition, event): SnapshotEvent, _: &mut Context<Self>) {
        let now = self.now();
        if let (Some(log), Some(bytes)) = (&self.log, event.snapshot_bytes()) {
            log.note_snapshot(partition, bytes);
        }
        self.core.on_snapshot_event(partition, event, now, &mut self.out);
    }
}

impl Handler<BumpIncarnation> for Bucket {
    type Result = ();

    fn handle(&mut self, BumpIncarnation(incarnation): BumpIncarnation, _: &mut Context<Self>) {
        self.core.bump_incarnation(incarnation);
    }
}

impl Handler<ResolveReplicas> for Bucket {
    type Result = ();

    fn handle(&mut self, ResolveReplicas(resolved): ResolveReplicas, _: &mut Context<Self>) {
        for (partition, setup) in resolved {
            if let Err(reason) = self.core.participation.resolve_unverified(
                &mut self.core.partitions,
                partition,
                setup.as_ref(),
            ) {
                self.out.fatal = Some(reason.0);
            }
        }
    }
}

impl Handler<Snapshot> for Bucket {
    type Result = ();

    fn handle(&mut self, Snapshot(partition): Snapshot, _: &mut Context<Self>) {
        self.core.snapshot(partition, &mut self.out);
    }
}

impl Handler<Pinned> for Bucket {
    type Result = ();

    fn handle(&mut self, Pinned(holders): Pinned, _: &mut Context<Self>) {
        for id in holders {
            // If nothing was applied since the last snapshot, a new one would not free any log.
            if self.core.partition(id).is_some_and(|one| one.log_since_snapshot() > 0) {
                self.core.snapshot(id, &mut self.out);
            }
        }
    }
}

impl Handler<Granted> for Bucket {
    type Result = ();

    fn handle(&mut self, granted: Granted, _: &mut Context<Self>) {
        let now = self.refresh_budget();
        let Granted { partition, ticket } = granted;
        let parked = self.core.parking.batch_of(ticket);
        let requester = parked.and_then(|one| self.parked.get(one.place as usize)?.as_ref());
        // The request may have been abandoned during the wait for the lock.
        match requester.is_some_and(|requester| !self.may_start(requester)) {
            true => self.core.parking.withdraw(&mut self.core.partitions, ticket, &mut self.out),
            false if !enabled(Rule::GrantsResumeRequests) => {}
            false => self.core.granted(partition, ticket, now, &mut self.out),
        }
        self.reply_to_completed();
    }
}

impl Handler<Wire> for Bucket {
    type Result = ();

    fn handle(&mut self, wire: Wire, ctx: &mut Context<Self>) {
        self.own = replication::own(self.core.eventual.has_replicas(), ctx);
        let worker = WorkerState::new(wire.router, wire.index, self.setup.clone());
        actix_rt::spawn(worker.clone().enforce_timeouts());
        actix_rt::spawn(worker.clone().close_after_absences());
        self.worker = Some(worker);
        self.log = wire.log;
        self.handle(SetSettings(self.setup.settings.clone(), self.setup.limits), ctx);
    }
}

impl Handler<SetSettings> for Bucket {
    type Result = ();

    fn handle(&mut self, SetSettings(settings, limits): SetSettings, _: &mut Context<Self>) {
        self.core.maintenance.set_thresholds(&mut self.core.partitions, settings.collections());
        self.core.pace.rate = settings.size(COMPARE_RATE);
        self.set_memory_limits(&settings);
        if let Some(worker) = &self.worker {
            worker.configure(settings, limits);
            let wait_ms = worker.node.limits().failover_wait.as_millis() as u64;
            worker.router.failover_wait_ms.store(wait_ms, Ordering::Relaxed);
        }
        self.update_keyspace_events();
    }
}

impl Handler<SetReadiness> for Bucket {
    type Result = ();

    fn handle(&mut self, message: SetReadiness, _: &mut Context<Self>) {
        if message.0 == Readiness::Formed {
            self.core.form(self.now());
        }
        if let Some(worker) = &self.worker {
            if message.0 == Readiness::Formed && !worker.node.serves() {
                worker.pubsub.on_serving();
            }
            worker.node.set_readiness(message.0);
        }
    }
}

impl Handler<Preferred> for Bucket {
    type Result = ();

    fn handle(&mut self, Preferred(partition, node): Preferred, _: &mut Context<Self>) {
        self.core.leaders.set_override(&mut self.core.partitions, partition, node);
    }
}

impl Handler<HandOver> for Bucket {
    type Result = usize;

    fn handle(&mut self, _: HandOver, _: &mut Context<Self>) -> usize {
        let left = self.core.hand_over();
        self.report_reach();
        left
    }
}
