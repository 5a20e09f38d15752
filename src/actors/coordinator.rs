//! The Coordinator: runs the startup barrier, and the transactions that start on this node.

mod interactive;
mod replicas;

pub use self::replicas::{LoggedReplica, ReplicaFactory, Replicas};

use self::replicas::SuspectDecisions;
use super::interval::run_interval;
use crate::actors::dispatch::Dispatch;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket;
use crate::actors::messages::coordinator::{
    Begin, BlockingAttempt, ForCoordinator, LeaderElected, LocalVerified, NodeBusy, NodeDown,
    NodeFormed, NodeProbed, NodeReady, NodeSuspected, NodeUp, Observe, Report, StaleIncarnation,
    Start, TxnEvent, Verified,
};
use crate::actors::messages::peer::{self, SendPacket};
use crate::actors::router::Router;
use crate::actors::wal_writer::{self as disk, Stop, WalWriter};
use actix::fut::{ActorFuture, ActorFutureExt, WrapFuture};
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, MessageResult};
use quorate_base::ids::{ClusterIdState, Incarnation, LastSeen, NodeId, Now};
use quorate_batch::retry::WaitLimits;
use quorate_cluster::barrier::{self, Barrier, Readiness};
use quorate_commands::stats;
use quorate_txn::coordinator::{self, ClientId, Transactions};
use quorate_txn::protocol::TxnResult;
use quorate_wal::Directory;
use quorate_wire::Packet;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// How often waiting transactions are checked for retries and timeouts.
const TICK: Duration = Duration::from_millis(20);

/// The drift between the wall clock and the monotonic clock within one tick, in ms, at which the
/// node logs a warning that the wall clock has jumped.
const DRIFT_WARNING_MS: u64 = 1_000;

/// How long a node that has lost its disk waits for peers before it chooses a new generation. The
/// peers report the generations that they have seen, so that none is reused.
const GENERATION_WAIT: Duration = Duration::from_secs(1);

/// How often the node logs the peers that the barrier is waiting for.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(3);

/// The actor around [`Barrier`] and [`Transactions`].
pub struct Coordinator {
    barrier: Barrier,
    transactions: Transactions<quorate_commands::Redis>,
    clients: BTreeMap<ClientId, oneshot::Sender<TxnResult>>,
    /// The clients of interactive transactions.
    interactive: BTreeMap<ClientId, mpsc::UnboundedSender<TxnEvent>>,
    next_client: u64,
    /// The transactions received since the last flush.
    arrivals: Vec<coordinator::ClientTxn>,
    effects: Vec<coordinator::TxnEffect>,
    dispatch: Dispatch,
    clock: fn() -> Now,
    /// The clock readings at the last tick, for detecting jumps of the wall clock.
    last_tick: Now,
    router: Option<Arc<Router>>,
    log: Option<Addr<WalWriter>>,
    last_wait_log: Instant,
    formed: Option<oneshot::Sender<()>>,
    replicas: Replicas,
    /// Whether the decision to form or rejoin the cluster is still being made durable. Until it is,
    /// the Buckets receive no readiness updates, so they do not start serving.
    joining: bool,
    /// Whether the node is waiting for peers before it chooses a new generation.
    awaits_generations: bool,
    /// The latest generation of this node's replicas that other nodes have seen. A new generation
    /// must exceed it.
    seen: u32,
    /// The data directory, which stores the incarnation and the cluster id. Set only on a node
    /// without a log.
    record: Option<Directory>,
    stop: Stop,
    failpoint: Failpoint,
}

/// Provides the router and starts the barrier.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>, pub Option<Addr<WalWriter>>);

impl Coordinator {
    /// Creates a Coordinator that signals `formed` when the node may start serving.
    #[allow(clippy::too_many_arguments, reason = "one argument per dependency")]
    pub fn new(
        barrier: Barrier,
        transactions: Transactions<quorate_commands::Redis>,
        clock: fn() -> Now,
        formed: oneshot::Sender<()>,
        replicas: Replicas,
        record: Option<Directory>,
        stop: Stop,
        failpoint: Failpoint,
    ) -> Coordinator {
        Coordinator {
            barrier,
            transactions,
            clients: BTreeMap::new(),
            interactive: BTreeMap::new(),
            next_client: 0,
            arrivals: Vec::new(),
            effects: Vec::new(),
            dispatch: Dispatch::default(),
            clock,
            last_tick: clock(),
            router: None,
            log: None,
            last_wait_log: Instant::now(),
            formed: Some(formed),
            replicas,
            joining: false,
            awaits_generations: false,
            seen: 0,
            record,
            stop,
            failpoint,
        }
    }

    /// Starts new transactions and dispatches all effects. Runs once each time the mailbox is
    /// drained, so transactions that arrive together stay batched.
    fn flush(&mut self) {
        if !self.arrivals.is_empty() {
            let arrivals = std::mem::take(&mut self.arrivals);
            self.transactions.begin_all(arrivals, (self.clock)(), &mut self.effects);
        }
        if self.effects.is_empty() {
            return;
        }
        let Some(router) = &self.router else { return };
        self.failpoint.pass_all(&self.effects, Point::emitted_by_coordinator);
        self.failpoint.mark(|| Point::replied(&self.effects));
        for effect in self.effects.drain(..) {
            match effect {
                coordinator::TxnEffect::Partition(to, message) => {
                    self.dispatch.to_partition(router, to, message)
                }
                coordinator::TxnEffect::Reply(client, ended) => {
                    if let Some(waiting) = self.clients.remove(&client) {
                        // If the Session has gone, the result is dropped.
                        let _ = waiting.send(ended);
                    } else if let Some(waiting) = self.interactive.remove(&client) {
                        let _ = waiting.send(TxnEvent::Ended(ended));
                    }
                }
                coordinator::TxnEffect::KeysLocked(client, attempt, shown) => {
                    if let Some(waiting) = self.interactive.get(&client) {
                        let _ = waiting.send(TxnEvent::Locked(attempt, shown));
                    }
                }
            }
        }
        // A failpoint that crashes after the client replies fires on the next tick. Send nothing
        // until then.
        if !self.failpoint.is_reached() {
            self.dispatch.send(router);
        }
    }

    fn apply_barrier_effects(
        &mut self,
        effects: Vec<barrier::BarrierEffect>,
        ctx: &mut Context<Self>,
    ) {
        let Some(router) = self.router.clone() else { return };
        for effect in effects {
            match effect {
                barrier::BarrierEffect::StoreId(state) => self.store_id(state, ctx),
                barrier::BarrierEffect::Exit(reason) => return (self.stop)(&reason),
                barrier::BarrierEffect::Resume => self.serve(),
                barrier::BarrierEffect::AnnounceReady => self.announce_ready(&router, ctx),
                barrier::BarrierEffect::Form => self.form(ctx),
                barrier::BarrierEffect::Join => self.rejoin_empty(ctx),
            }
        }
        if self.joining {
            return;
        }
        let readiness = self.barrier.readiness();
        for bucket in &router.buckets {
            bucket.do_send(bucket::SetReadiness(readiness.clone()));
        }
    }

    /// Persists a new cluster id, then reconnects with it. The links stay closed during the write,
    /// because a peer would take a link as proof that this node still has its earlier id.
    fn store_id(&mut self, state: ClusterIdState, ctx: &mut Context<Self>) {
        self.announce_id(ClusterIdState::Unknown);
        if let Some(log) = &self.log {
            let stored = log.send(disk::StoreClusterId(state)).into_actor(self);
            ctx.spawn(stored.map(move |stored, coordinator, ctx| {
                if stored.unwrap_or(false) {
                    coordinator.on_id_stored(state, ctx);
                }
            }));
        } else if self.store_id_without_log(state) {
            self.on_id_stored(state, ctx);
        }
    }

    /// Persists the cluster id if the node has no log. Returns false if the node must stop.
    fn store_id_without_log(&mut self, state: ClusterIdState) -> bool {
        let Some(record) = &mut self.record else { return true };
        record.set_cluster_id(state).map_err(|error| (self.stop)(&error.to_string())).is_ok()
    }

    fn on_id_stored(&mut self, state: ClusterIdState, ctx: &mut Context<Self>) {
        if let Some(id) = state.settled() {
            log::info!(target: "barrier", "the upgraded cluster has been assigned the id {id}");
        }
        self.announce_id(state);
        let mut effects = Vec::new();
        self.barrier.id_stored(&mut effects);
        self.apply_barrier_effects(effects, ctx);
    }

    fn announce_id(&self, state: ClusterIdState) {
        for peer in self.router.iter().flat_map(|router| router.peers.values()) {
            peer.do_send(peer::SetClusterId(state));
        }
    }

    /// Records durably that this node has connected to all peers, then sends them `Ready` for the
    /// startup barrier. A node without a log sends it at once.
    fn announce_ready(&mut self, router: &Arc<Router>, ctx: &mut Context<Self>) {
        let announce = |router: &Router| {
            router.peers.values().for_each(|peer| peer.do_send(SendPacket(Packet::Ready)));
        };
        let Some(log) = &self.log else { return announce(router) };
        let marked = log.send(disk::Ready).into_actor(self);
        let router = router.clone();
        ctx.spawn(marked.map(move |marked, coordinator, _| {
            // If a peer disconnected during the write, the message is sent after it reconnects.
            if marked.unwrap_or(false) && coordinator.barrier.has_sent_ready() {
                coordinator.failpoint.pass(|| Some(Point::ReadyPersisted));
                announce(&router);
            }
        }));
    }

    /// Forms the cluster after all nodes, including this one, have become ready: records that
    /// durably if the node has a log, then starts serving.
    fn form(&mut self, ctx: &mut Context<Self>) {
        let Some(log) = self.log.clone() else {
            log::info!(target: "barrier", "all nodes are ready, serving");
            return self.serve();
        };
        self.joining = true;
        self.failpoint.pass(|| Some(Point::FormPending));
        let marked = log.send(disk::Formed).into_actor(self);
        ctx.spawn(marked.map(|marked, coordinator, ctx| {
            // If the write failed, the WAL writer has already stopped the node.
            if marked.unwrap_or(false) {
                coordinator.failpoint.pass(|| Some(Point::FormPersisted));
                log::info!(target: "barrier", "all nodes are ready, serving");
                coordinator.join(ctx);
            }
        }));
    }

    /// Joins a cluster that was formed before this data directory existed. The node's earlier votes
    /// and acknowledged writes are lost, so its replicas need a new generation.
    fn rejoin_empty(&mut self, ctx: &mut Context<Self>) {
        if self.log.is_none() {
            log::info!(target: "barrier", "the cluster is formed, serving");
            return self.serve();
        }
        self.joining = true;
        self.awaits_generations = true;
        ctx.run_later(GENERATION_WAIT, Self::choose_generation);
        if self.barrier.is_connected_to_all() {
            self.choose_generation(ctx);
        }
    }

    /// Chooses and persists the new generation of a node that has lost its disk, then replaces its
    /// replicas with empty ones and starts serving. Only the first call has an effect.
    fn choose_generation(&mut self, ctx: &mut Context<Self>) {
        let Some(log) = self.log.clone().filter(|_| std::mem::take(&mut self.awaits_generations))
        else {
            return;
        };
        let reset = disk::ResetReplicas { second: (self.clock)().wall.0 / 1000, seen: self.seen };
        let begun = log.send(reset).into_actor(self);
        ctx.spawn(begun.map(|generation, coordinator, ctx| {
            let (Ok(Some(generation)), Some(router)) = (generation, coordinator.router.clone())
            else {
                return;
            };
            log::warn!(
                target: "barrier",
                "the data directory is new but the cluster already exists: rejoining with \
                 replicas of generation {generation}"
            );
            coordinator.replicas.reset(generation, &router);
            coordinator.join(ctx);
        }));
    }

    /// Handles a peer's report of a newer incarnation or generation of this node. Persists a higher
    /// incarnation and switches to it, or stops the node if it cannot continue.
    fn on_stale_incarnation(&mut self, by: NodeId, seen: LastSeen, ctx: &mut Context<Self>) {
        if let Some(log) = &self.log {
            let raised = log.send(disk::RaiseIncarnation(by, seen)).into_actor(self);
            ctx.spawn(raised.map(move |incarnation, coordinator, _| {
                if let Ok(Some(incarnation)) = incarnation {
                    coordinator.bump_incarnation(incarnation, by);
                }
            }));
        } else if let Some(record) = &mut self.record {
            match record.bump_incarnation(by, seen) {
                Ok(incarnation) => self.bump_incarnation(incarnation, by),
                Err(error) => (self.stop)(&error.to_string()),
            }
        }
    }

    /// Switches to a newer incarnation. Stops the node if it is already serving.
    fn bump_incarnation(&mut self, incarnation: Incarnation, by: NodeId) {
        let Some(router) = &self.router else { return };
        if incarnation == self.barrier.hello().incarnation {
            return;
        }
        if self.formed.is_none() {
            // A serving node cannot change its incarnation. The new one is on disk for the restart.
            (self.stop)(&format!(
                "node {by} has seen a newer incarnation of this node: restart this node"
            ));
            return;
        }
        log::warn!(
            target: "barrier",
            "node {by} has seen a newer incarnation of this node: continuing as incarnation {}", incarnation.0
        );
        self.barrier.bump_incarnation(incarnation);
        self.transactions.bump_incarnation(incarnation);
        router
            .buckets
            .iter()
            .for_each(|bucket| bucket.do_send(bucket::BumpIncarnation(incarnation)));
        router.peers.values().for_each(|peer| peer.do_send(peer::SetIncarnation(incarnation)));
    }

    fn join(&mut self, ctx: &mut Context<Self>) {
        self.joining = false;
        self.serve();
        self.apply_barrier_effects(Vec::new(), ctx);
    }

    /// Starts serving. The cluster remains formed from now on.
    fn serve(&mut self) {
        // A node with a log has settled its id together with the formation.
        let state = self.barrier.hello().cluster_id;
        if !self.store_id_without_log(state) {
            return;
        }
        if let Some(id) = state.id() {
            log::info!(target: "barrier", "the cluster id is {id}");
        }
        let Some(router) = &self.router else { return };
        self.replicas.update_hello(router);
        router.peers.values().for_each(|peer| peer.do_send(SendPacket(Packet::Formed)));
        if let Some(formed) = self.formed.take() {
            // The caller that started the node may have stopped waiting.
            let _ = formed.send(());
        }
    }

    /// Decides the local replicas that may have lost acknowledged writes, as far as the peers'
    /// reports allow: each rejoins under a new generation or is trusted. The decisions are
    /// persisted before they are applied.
    fn resolve_unverified(&mut self, ctx: &mut Context<Self>) {
        let Some(SuspectDecisions { replaced, trusted }) = self.replicas.decide() else { return };
        let Some(log) = &self.log else { return };
        let second = (self.clock)().wall.0 / 1000;
        let persist = disk::PersistDecisions { replaced, trusted: trusted.clone(), second };
        let persisted = log.send(persist).into_actor(self);
        ctx.spawn(persisted.map(move |replaced, coordinator, _| {
            let (Ok(Some(replaced)), Some(router)) = (replaced, coordinator.router.clone()) else {
                return;
            };
            if !replaced.is_empty() {
                log::warn!(
                    target: "barrier",
                    "rejoining {} with new replicas: acknowledged writes may not have been \
                     synced here, and will be copied from other nodes",
                    stats::format_partition_count(replaced.len())
                );
            }
            if !trusted.is_empty() {
                log::error!(
                    target: "barrier",
                    "{} had a majority of replicas on machines that crashed or lost power: writes \
                     acknowledged in the last second before the failure may be lost",
                    stats::format_partition_count(trusted.len())
                );
            }
            coordinator.replicas.resolve(&replaced, &trusted, &router);
        }));
    }

    /// Logs a warning if the wall clock has jumped. Expiry uses hybrid timestamps, which follow a
    /// jump only gradually.
    fn watch_clocks(&mut self, now: Now) {
        let drift = now.drift_since(self.last_tick);
        self.last_tick = now;
        if drift >= DRIFT_WARNING_MS {
            log::warn!(
                target: "clock",
                "the wall clock jumped by {drift} ms, or this machine was paused: the expiry \
                 clock will converge at 10% of elapsed time"
            );
        }
    }

    fn log_missing_nodes(&mut self) {
        if self.last_wait_log.elapsed() < WAIT_LOG_INTERVAL {
            return;
        }
        self.last_wait_log = Instant::now();
        if let Some(disagreement) = self.barrier.disagreement() {
            log::warn!(target: "barrier", "{disagreement}");
        } else if let Readiness::Waiting(missing) = self.barrier.readiness() {
            let missing: Vec<String> = missing.iter().map(NodeId::to_string).collect();
            log::warn!(target: "barrier", "waiting for nodes {}", missing.join(", "));
        }
    }
}

/// A future that flushes the Coordinator. The actor's context polls it whenever the mailbox is
/// empty.
struct Drained;

impl ActorFuture<Coordinator> for Drained {
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        coordinator: &mut Coordinator,
        _: &mut Context<Coordinator>,
        _: &mut std::task::Context<'_>,
    ) -> Poll<()> {
        coordinator.flush();
        Poll::Pending
    }
}

impl Actor for Coordinator {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        run_interval(ctx, TICK, |coordinator, _| {
            coordinator.failpoint.strike();
            let now = (coordinator.clock)();
            coordinator.watch_clocks(now);
            coordinator.transactions.tick(now, &mut coordinator.effects);
            coordinator.log_missing_nodes();
        });
        // Spawned last, so that the effects of the timer above are included in the same flush.
        ctx.spawn(Drained);
    }
}

impl Handler<Wire> for Coordinator {
    type Result = ();

    fn handle(&mut self, wire: Wire, ctx: &mut Context<Self>) {
        (self.router, self.log) = (Some(wire.0), wire.1);
        let mut effects = Vec::new();
        self.barrier.start(&mut effects);
        self.apply_barrier_effects(effects, ctx);
    }
}

impl Handler<Begin> for Coordinator {
    type Result = ();

    fn handle(&mut self, Begin(starts): Begin, _: &mut Context<Self>) {
        for Start { work, ended } in starts {
            self.next_client += 1;
            let client = ClientId(self.next_client);
            self.clients.insert(client, ended);
            self.arrivals.push((client, work));
        }
    }
}

impl Handler<BlockingAttempt> for Coordinator {
    type Result = ();

    fn handle(&mut self, attempt: BlockingAttempt, _: &mut Context<Self>) {
        // A connection has one attempt at a time. The top bit separates these ids from the
        // counter's.
        let client = ClientId(attempt.connection | 1 << 63);
        let Some(Start { work, ended }) = attempt.start else {
            return self.transactions.cancel(client, &mut self.effects);
        };
        self.clients.insert(client, ended);
        let now = (self.clock)();
        self.transactions.begin_within(client, work, WaitLimits::BLOCKING, now, &mut self.effects);
    }
}

impl Handler<ForCoordinator> for Coordinator {
    type Result = ();

    fn handle(&mut self, ForCoordinator(messages): ForCoordinator, _: &mut Context<Self>) {
        let now = (self.clock)();
        for message in messages {
            self.failpoint.pass(|| Point::received_by_coordinator(&message));
            self.transactions.handle(message, now, &mut self.effects);
        }
    }
}

impl Handler<NodeUp> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeUp(hello): NodeUp, ctx: &mut Context<Self>) {
        let now = (self.clock)();
        self.transactions.node_up(hello.node, hello.incarnation, now, &mut self.effects);
        if let Some(router) = &self.router {
            self.replicas.on_node_up(&hello, router);
            // This node may have formed during the handshake.
            if let Some(peer) = router.peers.get(&hello.node)
                && self.formed.is_none()
                && !hello.formed
            {
                peer.do_send(SendPacket(Packet::Formed));
            }
        }
        self.seen = self.seen.max(hello.seen.generation);
        let mut effects = Vec::new();
        self.barrier.met(&hello, &mut effects);
        self.apply_barrier_effects(effects, ctx);
        if self.awaits_generations && self.barrier.is_connected_to_all() {
            self.choose_generation(ctx);
        }
        let has_generations = self.formed.is_none() || self.barrier.is_resuming();
        if has_generations && self.replicas.is_older_than(self.seen) {
            self.on_stale_incarnation(hello.node, hello.seen, ctx);
        }
        self.resolve_unverified(ctx);
    }
}

impl Handler<NodeProbed> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeProbed(node, probe): NodeProbed, ctx: &mut Context<Self>) {
        let mut effects = Vec::new();
        self.barrier.probed(node, probe, &mut effects);
        self.apply_barrier_effects(effects, ctx);
    }
}

impl Handler<NodeDown> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeDown(node): NodeDown, ctx: &mut Context<Self>) {
        let now = (self.clock)();
        self.transactions.node_down(node, now, &mut self.effects);
        self.barrier.on_disconnected(node);
        self.replicas.on_node_down(node);
        self.apply_barrier_effects(Vec::new(), ctx);
    }
}

impl Handler<StaleIncarnation> for Coordinator {
    type Result = ();

    fn handle(&mut self, StaleIncarnation(by, seen): StaleIncarnation, ctx: &mut Context<Self>) {
        self.on_stale_incarnation(by, seen, ctx);
    }
}

impl Handler<NodeBusy> for Coordinator {
    type Result = ();

    fn handle(&mut self, _: NodeBusy, _: &mut Context<Self>) {
        self.transactions.node_busy((self.clock)());
    }
}

impl Handler<NodeSuspected> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: NodeSuspected, _: &mut Context<Self>) {
        let now = (self.clock)();
        match message.suspected {
            true => self.transactions.node_suspected(message.node, now, &mut self.effects),
            false => self.transactions.node_trusted(message.node),
        }
    }
}

impl Handler<Verified> for Coordinator {
    type Result = ();

    fn handle(&mut self, Verified(node, partitions): Verified, ctx: &mut Context<Self>) {
        self.replicas.verified(node, &partitions);
        self.resolve_unverified(ctx);
    }
}

impl Handler<LocalVerified> for Coordinator {
    type Result = ();

    fn handle(&mut self, LocalVerified(partitions): LocalVerified, _: &mut Context<Self>) {
        if let Some(router) = &self.router {
            self.replicas.mark_verified(&partitions, router);
        }
    }
}

impl Handler<LeaderElected> for Coordinator {
    type Result = ();

    fn handle(
        &mut self,
        LeaderElected(partition, node, term): LeaderElected,
        _: &mut Context<Self>,
    ) {
        let now = (self.clock)();
        self.transactions.on_leader_changed(partition, node, term, now, &mut self.effects);
    }
}

impl Handler<NodeReady> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeReady(node, incarnation): NodeReady, ctx: &mut Context<Self>) {
        let mut effects = Vec::new();
        self.barrier.ready(node, incarnation, &mut effects);
        self.apply_barrier_effects(effects, ctx);
    }
}

impl Handler<NodeFormed> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeFormed(node): NodeFormed, ctx: &mut Context<Self>) {
        let mut effects = Vec::new();
        self.barrier.peer_formed(node, &mut effects);
        self.apply_barrier_effects(effects, ctx);
    }
}

impl Handler<Observe> for Coordinator {
    type Result = MessageResult<Observe>;

    fn handle(&mut self, _: Observe, _: &mut Context<Self>) -> MessageResult<Observe> {
        MessageResult(Report {
            readiness: self.barrier.readiness(),
            cluster_id: self.barrier.hello().cluster_id.settled(),
            active: self.transactions.active(),
            counts: self.transactions.counts(),
        })
    }
}
