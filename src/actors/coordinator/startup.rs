//! The node-wide duties of the first worker's Coordinator: the startup barrier, the node's
//! incarnation, its links, and its replicas.
//!
//! Each decision is made durable before it is announced, so most steps continue after a reply from
//! the WAL writer.

use super::Coordinator;
use super::connector::Connector;
use super::replicas::{Replicas, SuspectDecisions};
use crate::actors::env::NodeEnv;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::maps;
use crate::actors::messages::coordinator::ForStartup;
use crate::actors::messages::peer::SendPacket;
use crate::actors::messages::{bucket, link, map_store};
use crate::actors::router::Router;
use crate::actors::wal_writer::{self as disk, Stop, WalWriter};
use actix::fut::{ActorFutureExt, wrap_future};
use actix::{Addr, AsyncContext, Context};
use quorate_base::ids::{ClusterId, ClusterIdState, Incarnation, LastSeen, NodeId, Now};
use quorate_cluster::barrier::{self, Barrier, Hello, Readiness};
use quorate_cluster::map::ClusterMap;
use quorate_commands::stats;
use quorate_config::Config;
use quorate_wal::Directory;
use quorate_wire::Packet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The interval at which [`Startup::tick`] must be called.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// The drift between the wall clock and the monotonic clock within one tick, in ms, at which the
/// node logs a warning that the wall clock has jumped.
const DRIFT_WARNING_MS: u64 = 1_000;

/// How long a node that has lost its disk waits for peers before it chooses a new generation. The
/// peers report the generations that they have seen, so that none is reused.
const GENERATION_WAIT: Duration = Duration::from_secs(1);

/// How often the node logs the peers that the barrier is waiting for.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(3);

/// The state of the startup barrier and of the node's identity.
pub struct Startup {
    barrier: Barrier,
    clock: fn() -> Now,
    /// The clock readings at the last tick, for detecting jumps of the wall clock.
    last_tick: Now,
    router: Option<Arc<Router>>,
    log: Option<Addr<WalWriter>>,
    last_wait_log: Instant,
    formed: Option<oneshot::Sender<()>>,
    connector: Connector,
    replicas: Replicas,
    /// Whether replicas are being deleted and created.
    is_reconciling: bool,
    /// The latest map that the Buckets have received since they started, if any.
    map: Option<Arc<ClusterMap>>,
    /// Whether the map has every revision that existed when this process started.
    is_map_current: bool,
    /// Whether the data directory belongs to a formed cluster, so that its replicas follow the map.
    is_member: bool,
    /// Whether the decision to form or rejoin the cluster is still being made durable. Until it is,
    /// the Buckets receive no readiness updates, so they do not start serving.
    joining: bool,
    /// Whether the node is waiting for peers before it chooses a new generation.
    awaits_generations: bool,
    /// Whether [`GENERATION_WAIT`] has passed.
    has_waited: bool,
    /// The latest generation of this node's replicas that other nodes have seen. A new generation
    /// must exceed it.
    seen: u32,
    /// The data directory, which stores the incarnation and the cluster id. Set only on a node
    /// without a log.
    record: Option<Directory>,
    stop: Stop,
    failpoint: Failpoint,
}

impl Startup {
    /// Creates the state of a node that signals `formed` when it may start serving.
    pub fn new(
        barrier: Barrier,
        formed: oneshot::Sender<()>,
        connector: Connector,
        replicas: Replicas,
        record: Option<Directory>,
        NodeEnv { clock, stop, failpoint, .. }: NodeEnv,
    ) -> Startup {
        Startup {
            is_member: barrier.hello().formed,
            barrier,
            clock,
            last_tick: clock(),
            router: None,
            log: None,
            last_wait_log: Instant::now(),
            formed: Some(formed),
            connector,
            replicas,
            is_reconciling: false,
            map: None,
            is_map_current: false,
            has_waited: false,
            joining: false,
            awaits_generations: false,
            seen: 0,
            record,
            stop,
            failpoint,
        }
    }

    /// Connects to the other nodes, and starts the barrier.
    pub(super) fn start(&mut self, router: Arc<Router>, ctx: &mut Context<Coordinator>) {
        self.connector.connect(&router.map(), self.barrier.hello(), &router);
        (self.log, self.router) = (router.log.clone(), Some(router));
        let mut effects = Vec::new();
        self.barrier.start(&mut effects);
        self.apply_barrier_effects(effects, ctx);
    }

    /// Adapts the links and the replicas to a map that the node has persisted.
    pub(super) fn set_map(
        &mut self,
        map: &Arc<ClusterMap>,
        config: &Config,
        ctx: &mut Context<Coordinator>,
    ) {
        let Some(router) = self.router.clone() else { return };
        self.map = Some(map.clone());
        let (version, digest) = (map.version, maps::shared_digest(config, map));
        router
            .links()
            .iter()
            .for_each(|(_, link)| link.do_send(link::SetVersion { version, digest }));
        // The barrier counts as formed before the node's replicas are ready to be reported.
        let formed = self.formed.is_none() || self.barrier.is_resuming();
        let hello = Hello {
            version,
            digest,
            formed,
            unverified: self.replicas.unverified(),
            ..self.barrier.hello().clone()
        };
        self.connector.connect(map, &hello, &router);
        let others = map.members.keys().copied().filter(|node| *node != router.node);
        let mut effects = Vec::new();
        self.barrier.set_others(others.collect(), &mut effects);
        self.apply_barrier_effects(effects, ctx);
        self.choose_generation(ctx);
        self.reconcile(ctx);
        self.resolve_unverified(ctx);
    }

    /// Deletes and creates replicas until they match the placement. A joining node then starts
    /// serving.
    fn reconcile(&mut self, ctx: &mut Context<Coordinator>) {
        let Some(router) = self.router.clone().filter(|_| self.is_member) else { return };
        if self.is_reconciling || self.barrier.is_resuming() {
            return;
        }
        let map = self.map.clone().unwrap_or_else(|| router.map());
        let Some(changes) = self.replicas.take_changes(&map, self.is_map_current) else {
            if self.joining {
                self.join(ctx);
            }
            return;
        };
        self.is_reconciling = true;
        let second = (self.clock)().wall.0 / 1000;
        after(changes.carry_out(router.clone(), second), ctx, move |created, startup, ctx| {
            let Some(created) = created else { return };
            startup.is_reconciling = false;
            startup.replicas.place(created, &map, &router);
            if !startup.joining {
                startup.replicas.update_hello(&router);
            }
            startup.reconcile(ctx);
        });
    }

    /// Returns the node's readiness, and the cluster's id if it is settled.
    pub(super) fn report(&self) -> (Readiness, Option<ClusterId>) {
        (self.barrier.readiness(), self.barrier.hello().cluster_id.settled())
    }

    pub(super) fn tick(&mut self) {
        self.watch_clocks((self.clock)());
        self.log_missing_nodes();
    }

    pub(super) fn on_node_up(&mut self, hello: &Hello, ctx: &mut Context<Coordinator>) {
        if let Some(router) = &self.router {
            self.replicas.on_node_up(hello, router);
            // This node may have formed during the handshake.
            if let Some(link) = router.link(hello.node)
                && self.formed.is_none()
                && !hello.formed
            {
                link.do_send(SendPacket(Packet::Formed));
            }
        }
        self.seen = self.seen.max(hello.seen.generation);
        let mut effects = Vec::new();
        self.barrier.met(hello, &mut effects);
        self.apply_barrier_effects(effects, ctx);
        self.choose_generation(ctx);
        let has_generations = self.formed.is_none() || self.barrier.is_resuming();
        if has_generations && self.replicas.is_older_than(self.seen) {
            self.on_stale_incarnation(hello.node, hello.seen, ctx);
        }
        self.resolve_unverified(ctx);
    }

    pub(super) fn on_node_down(&mut self, node: NodeId, ctx: &mut Context<Coordinator>) {
        self.barrier.on_disconnected(node);
        self.replicas.on_node_down(node);
        self.apply_barrier_effects(Vec::new(), ctx);
    }

    pub(super) fn handle(&mut self, message: ForStartup, ctx: &mut Context<Coordinator>) {
        let mut effects = Vec::new();
        match message {
            ForStartup::NodeProbed(node, probe) => self.barrier.probed(node, probe, &mut effects),
            ForStartup::NodeReady(node, incarnation) => {
                self.barrier.ready(node, incarnation, &mut effects)
            }
            ForStartup::NodeFormed(node) => self.barrier.peer_formed(node, &mut effects),
            ForStartup::StaleIncarnation(by, seen) => {
                return self.on_stale_incarnation(by, seen, ctx);
            }
            ForStartup::MapIsCurrent => {
                self.is_map_current = true;
                return self.reconcile(ctx);
            }
            ForStartup::Verified(node, partitions) => {
                self.replicas.verified(node, &partitions);
                return self.resolve_unverified(ctx);
            }
            ForStartup::Diverged(partition) => {
                self.replicas.discard(partition);
                return self.reconcile(ctx);
            }
            ForStartup::LocalVerified(partitions) => {
                let Some(router) = &self.router else { return };
                return self.replicas.mark_verified(&partitions, router);
            }
        }
        self.apply_barrier_effects(effects, ctx);
    }

    fn apply_barrier_effects(
        &mut self,
        effects: Vec<barrier::BarrierEffect>,
        ctx: &mut Context<Coordinator>,
    ) {
        let Some(router) = self.router.clone() else { return };
        for effect in effects {
            match effect {
                barrier::BarrierEffect::StoreId(state) => self.store_id(state, ctx),
                barrier::BarrierEffect::Exit(reason) => return (self.stop)(&reason),
                barrier::BarrierEffect::Resume => {
                    self.serve();
                    self.reconcile(ctx);
                }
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
    fn store_id(&mut self, state: ClusterIdState, ctx: &mut Context<Coordinator>) {
        self.announce_id(ClusterIdState::Unknown);
        if let Some(log) = &self.log {
            after(log.send(disk::StoreClusterId(state)), ctx, move |stored, startup, ctx| {
                if stored.unwrap_or(false) {
                    startup.on_id_stored(state, ctx);
                }
            });
        } else if self.store_id_without_log(state) {
            self.on_id_stored(state, ctx);
        }
    }

    /// Persists the cluster id if the node has no log. Returns false if the node must stop.
    fn store_id_without_log(&mut self, state: ClusterIdState) -> bool {
        let Some(record) = &mut self.record else { return true };
        record.set_cluster_id(state).map_err(|error| (self.stop)(&error.to_string())).is_ok()
    }

    fn on_id_stored(&mut self, state: ClusterIdState, ctx: &mut Context<Coordinator>) {
        self.announce_id(state);
        let mut effects = Vec::new();
        self.barrier.id_stored(&mut effects);
        self.apply_barrier_effects(effects, ctx);
    }

    fn announce_id(&self, state: ClusterIdState) {
        for (_, link) in self.router.iter().flat_map(|router| router.links()) {
            link.do_send(link::SetClusterId(state));
        }
    }

    /// Records durably that this node has connected to all peers, then sends them `Ready` for the
    /// startup barrier. A node without a log sends it at once.
    fn announce_ready(&mut self, router: &Arc<Router>, ctx: &mut Context<Coordinator>) {
        let Some(log) = &self.log else { return router.broadcast(&Packet::Ready) };
        let router = router.clone();
        after(log.send(disk::Ready), ctx, move |marked, startup, _| {
            // If a peer disconnected during the write, the message is sent after it reconnects.
            if marked.unwrap_or(false) && startup.barrier.has_sent_ready() {
                startup.failpoint.pass(|| Some(Point::ReadyPersisted));
                router.broadcast(&Packet::Ready);
            }
        });
    }

    /// Forms the cluster after all nodes, including this one, have become ready: records that
    /// durably if the node has a log, then starts serving.
    fn form(&mut self, ctx: &mut Context<Coordinator>) {
        let Some(log) = self.log.clone() else {
            log::info!(target: "barrier", "all nodes are ready, serving");
            return self.serve();
        };
        self.joining = true;
        self.failpoint.pass(|| Some(Point::FormPending));
        after(log.send(disk::Formed), ctx, |marked, startup, ctx| {
            // If the write failed, the WAL writer has already stopped the node.
            if marked.unwrap_or(false) {
                startup.failpoint.pass(|| Some(Point::FormPersisted));
                log::info!(target: "barrier", "all nodes are ready, serving");
                // No sole replica can have moved away from a node that has never served.
                (startup.is_member, startup.is_map_current) = (true, true);
                startup.reconcile(ctx);
            }
        });
    }

    /// Joins a cluster that was formed before this data directory existed. Any earlier votes and
    /// acknowledged writes of this node are lost, so its replicas need a new generation.
    fn rejoin_empty(&mut self, ctx: &mut Context<Coordinator>) {
        if self.log.is_none() {
            log::info!(target: "barrier", "the cluster is formed, serving");
            return self.serve();
        }
        self.joining = true;
        self.awaits_generations = true;
        after(sleep(GENERATION_WAIT), ctx, |(), startup, ctx| {
            startup.has_waited = true;
            startup.choose_generation(ctx);
        });
        self.choose_generation(ctx);
    }

    /// Chooses and persists the generation of a node with a new data directory, then creates its
    /// replicas and starts serving. Does nothing until the node has the cluster's map and has waited
    /// for its peers, nor afterwards.
    fn choose_generation(&mut self, ctx: &mut Context<Coordinator>) {
        if self.map.is_none() || !self.has_waited && !self.barrier.is_connected_to_all() {
            return;
        }
        let Some(log) = self.log.clone().filter(|_| std::mem::take(&mut self.awaits_generations))
        else {
            return;
        };
        let reset = disk::ResetReplicas { second: (self.clock)().wall.0 / 1000, seen: self.seen };
        after(log.send(reset), ctx, |generation, startup, ctx| {
            let (Ok(Some(generation)), Some(router)) = (generation, startup.router.clone()) else {
                return;
            };
            let map = router.map();
            let has_raft = |id: &_| map.schema.class_of(*id).is_some_and(|class| class.uses_raft());
            for id in map.placement.partitions().filter(has_raft) {
                if map.placement.replicas(id) == [router.node] && map.is_used(id) {
                    log::error!(target: "log", "partition {id} had its only replica on the lost disk");
                }
            }
            match map.placement.held_by(router.node).next() {
                None => log::info!(target: "barrier", "joined the cluster, serving"),
                Some(_) => log::warn!(
                    target: "barrier",
                    "the data directory is new but the cluster already exists: rejoining with \
                     replicas of generation {generation}"
                ),
            }
            startup.replicas.reset(generation);
            startup.is_member = true;
            startup.reconcile(ctx);
        });
    }

    /// Handles a peer's report of a newer incarnation or generation of this node. Persists a higher
    /// incarnation and switches to it, or stops the node if it cannot continue.
    fn on_stale_incarnation(&mut self, by: NodeId, seen: LastSeen, ctx: &mut Context<Coordinator>) {
        if let Some(log) = &self.log {
            after(
                log.send(disk::RaiseIncarnation(by, seen)),
                ctx,
                move |incarnation, startup, _| {
                    if let Ok(Some(incarnation)) = incarnation {
                        startup.bump_incarnation(incarnation, by);
                    }
                },
            );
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
        router.coordinators().for_each(|one| one.do_send(bucket::BumpIncarnation(incarnation)));
        router
            .buckets
            .iter()
            .for_each(|bucket| bucket.do_send(bucket::BumpIncarnation(incarnation)));
        router.links().iter().for_each(|(_, link)| link.do_send(link::SetIncarnation(incarnation)));
    }

    fn join(&mut self, ctx: &mut Context<Coordinator>) {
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
        router.broadcast(&Packet::Formed);
        router.map_store.do_send(map_store::Formed(state.settled()));
        if let Some(formed) = self.formed.take() {
            // The caller that started the node may have stopped waiting.
            let _ = formed.send(());
        }
    }

    /// Decides the local replicas that may have lost acknowledged writes, as far as the peers'
    /// reports allow: each rejoins under a new generation or is trusted. The decisions are
    /// persisted before they are applied.
    fn resolve_unverified(&mut self, ctx: &mut Context<Coordinator>) {
        let Some(SuspectDecisions { replaced, trusted }) = self.replicas.decide() else { return };
        let Some(log) = &self.log else { return };
        let second = (self.clock)().wall.0 / 1000;
        let persist = disk::PersistDecisions { replaced, trusted: trusted.clone(), second };
        after(log.send(persist), ctx, move |replaced, startup, _| {
            let (Ok(Some(replaced)), Some(router)) = (replaced, startup.router.clone()) else {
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
            startup.replicas.resolve(&replaced, &trusted, &router);
        });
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

/// Calls `then` with the result of `future`, while the Coordinator continues with its mailbox.
fn after<T: 'static>(
    future: impl Future<Output = T> + 'static,
    ctx: &mut Context<Coordinator>,
    then: impl FnOnce(T, &mut Startup, &mut Context<Coordinator>) + 'static,
) {
    ctx.spawn(wrap_future(future).map(|result, coordinator: &mut Coordinator, ctx| {
        if let Some(startup) = &mut coordinator.startup {
            then(result, startup, ctx);
        }
    }));
}
