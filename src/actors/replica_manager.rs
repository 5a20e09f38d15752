//! The ReplicaManager: keeps the node's replicas and peer connections in line with the cluster map.
//!
//! Peers trust a replica by its id, so an id must never outlive the data behind it. Suppose node 3
//! acknowledges a write, loses its disk, and returns with its old replica id. It could then elect a
//! leader that lacks the write. This actor therefore gives a replacement replica a new *generation*
//! (a number in its id), and persists that before the replica sends anything. [`Stage`] shows the
//! steps of a start.
//!
//! | Part | State |
//! | --- | --- |
//! | [`Identity`] | The node's cluster id and incarnation (the number of this run) |
//! | [`Replicas`] | The replicas and their generations |
//! | [`Connector`] | The links to the other members |

mod connector;
mod identity;
mod replicas;

pub use self::connector::Connector;
pub use self::identity::Identity;
pub use self::replicas::{LoggedReplica, ReplicaFactory, Replicas};

use self::replicas::SuspectDecisions;
use crate::actors::env::NodeEnv;
use crate::actors::failpoint::Point;
use crate::actors::messages::bucket::{SetMap, SetReadiness};
use crate::actors::messages::coordinator::ForStartup;
use crate::actors::messages::map_store;
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::router::Router;
use crate::actors::{maps, wal_writer as disk};
use actix::fut::{ActorFutureExt, wrap_future};
use actix::{Actor, AsyncContext, Context, Handler};
use quorate_base::ids::{ClusterIdState, LastSeen, NodeId};
use quorate_cluster::barrier::{BarrierEffect, Hello, Readiness};
use quorate_cluster::map::ClusterMap;
use quorate_commands::stats;
use quorate_wire::Packet;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a node that has lost its disk waits for peers before it chooses a new generation. The
/// peers report the generations that they have seen, so that none is reused.
const GENERATION_WAIT: Duration = Duration::from_secs(1);

/// The progress of a node's start. A node without a log has no replicas to persist, and serves as
/// soon as the cluster has formed.
///
/// ```text
/// a restart          Resuming ─────────────────────────────────────────────▶ Serving
/// a new cluster      Undecided ──────────────────▶ Persisting ─▶ Creating ─▶ Serving
/// a new, empty disk  Undecided ─▶ AwaitingPeers ─▶ Persisting ─▶ Creating ─▶ Serving
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The data directory is part of a cluster, whose id the barrier is comparing with the peers.
    Resuming,
    /// The data directory is not part of a cluster yet.
    Undecided,
    /// The node needs the cluster's map, and the generations that its peers have seen.
    AwaitingPeers {
        is_late: bool,
    },
    /// The data directory is being marked as part of the cluster.
    Persisting,
    /// The first replicas are being created.
    Creating,
    Serving,
}

/// The actor that creates and deletes a node's replicas.
pub struct ReplicaManager {
    router: Arc<Router>,
    env: NodeEnv,
    stage: Stage,
    identity: Identity,
    replicas: Replicas,
    connector: Connector,
    /// The channel that announces [`Stage::Serving`].
    formed: Option<oneshot::Sender<()>>,
    /// The latest map that the Buckets have received since they started, if any.
    map: Option<Arc<ClusterMap>>,
    /// Whether the map has every revision that existed when this process started.
    is_map_current: bool,
    /// Whether replicas are being deleted and created.
    is_reconciling: bool,
    connected: BTreeSet<NodeId>,
    /// The latest generation of this node's replicas that any peer has seen.
    seen: u32,
}

impl ReplicaManager {
    /// Creates the actor. It dials the other nodes when it starts, so all other actors must have
    /// their routers by then.
    pub fn new(
        router: Arc<Router>,
        env: NodeEnv,
        (identity, replicas, connector): (Identity, Replicas, Connector),
        formed: oneshot::Sender<()>,
    ) -> ReplicaManager {
        ReplicaManager {
            stage: if identity.hello().formed { Stage::Resuming } else { Stage::Undecided },
            router,
            env,
            identity,
            replicas,
            connector,
            formed: Some(formed),
            map: None,
            is_map_current: false,
            is_reconciling: false,
            connected: BTreeSet::new(),
            seen: 0,
        }
    }

    /// Returns whether peers may rely on the generations of this node's replicas.
    fn has_generations(&self) -> bool {
        matches!(self.stage, Stage::Resuming | Stage::Serving)
    }

    fn second(&self) -> u64 {
        (self.env.clock)().wall.0 / 1000
    }

    fn connect(&self, map: &ClusterMap) {
        let (formed, unverified) = (self.has_generations(), self.replicas.unverified());
        let hello = Hello { formed, unverified, ..self.identity.hello().clone() };
        self.connector.connect(map, &hello, &self.router);
    }

    fn on_decision(&mut self, decision: BarrierEffect, ctx: &mut Context<Self>) {
        match (decision, self.router.log.clone()) {
            (BarrierEffect::Exit(reason), _) => (self.env.stop)(&reason),
            (BarrierEffect::StoreId(state), _) => {
                // A peer would take an open link as proof that this node still has its earlier id.
                self.identity.announce_id(ClusterIdState::Unknown, &self.router);
                self.connected.clear();
                after(self.identity.store_id(state, &self.router), ctx, move |(), manager, _| {
                    // The barrier must have the id before a link comes up with it.
                    manager.router.first_coordinator().do_send(ForStartup::IdStored);
                    manager.identity.announce_id(state, &manager.router);
                });
            }
            (BarrierEffect::AnnounceReady, None) => {
                self.router.first_coordinator().do_send(ForStartup::ReadyStored)
            }
            (BarrierEffect::AnnounceReady, Some(log)) => {
                after(confirmed(log.send(disk::Ready)), ctx, |(), manager, _| {
                    manager.router.first_coordinator().do_send(ForStartup::ReadyStored);
                });
            }
            (BarrierEffect::Resume, _) => {
                self.serve();
                self.reconcile(ctx);
            }
            (BarrierEffect::Form, None) => {
                log::info!(target: "barrier", "all nodes are ready, serving");
                self.serve();
            }
            (BarrierEffect::Form, Some(log)) => {
                self.stage = Stage::Persisting;
                self.env.failpoint.pass(|| Some(Point::FormPending));
                after(confirmed(log.send(disk::Formed)), ctx, |(), manager, ctx| {
                    manager.env.failpoint.pass(|| Some(Point::FormPersisted));
                    log::info!(target: "barrier", "all nodes are ready, serving");
                    // No sole replica can have moved away from a node that has never served.
                    (manager.stage, manager.is_map_current) = (Stage::Creating, true);
                    manager.reconcile(ctx);
                });
            }
            (BarrierEffect::Join, None) => {
                log::info!(target: "barrier", "the cluster is formed, serving");
                self.serve();
            }
            (BarrierEffect::Join, Some(_)) => {
                self.stage = Stage::AwaitingPeers { is_late: false };
                ctx.run_later(GENERATION_WAIT, |manager, ctx| {
                    if let Stage::AwaitingPeers { is_late } = &mut manager.stage {
                        *is_late = true;
                    }
                    manager.choose_generation(ctx);
                });
                self.choose_generation(ctx);
            }
        }
    }

    /// Ends [`Stage::AwaitingPeers`] if it can, by persisting a generation that no peer has seen.
    fn choose_generation(&mut self, ctx: &mut Context<Self>) {
        let (Stage::AwaitingPeers { is_late }, Some(map), Some(log)) =
            (self.stage, &self.map, &self.router.log)
        else {
            return;
        };
        let has_reported =
            |node: &NodeId| *node == self.router.node || self.connected.contains(node);
        if !is_late && !map.members.keys().all(has_reported) {
            return;
        }
        self.stage = Stage::Persisting;
        let reset = log.send(disk::ResetReplicas { second: self.second(), seen: self.seen });
        after(async { reset.await.ok()? }, ctx, |generation, manager, ctx| {
            log_rejoin(&manager.router.map(), manager.router.node, generation);
            manager.replicas.reset(generation);
            manager.stage = Stage::Creating;
            manager.reconcile(ctx);
        });
    }

    /// Deletes and creates replicas until they match the map. That ends [`Stage::Creating`].
    fn reconcile(&mut self, ctx: &mut Context<Self>) {
        // A cluster without a log has no map that could change.
        let follows_map =
            matches!(self.stage, Stage::Creating | Stage::Serving) && self.router.log.is_some();
        if self.is_reconciling || !follows_map {
            return;
        }
        let map = self.map.clone().unwrap_or_else(|| self.router.map());
        let Some(changes) = self.replicas.take_changes(&map, self.is_map_current) else {
            if self.stage == Stage::Creating {
                self.serve();
            }
            return;
        };
        self.is_reconciling = true;
        after(
            changes.carry_out(self.router.clone(), self.second()),
            ctx,
            move |created, manager, ctx| {
                manager.is_reconciling = false;
                manager.replicas.place(created, &map, &manager.router);
                if manager.stage == Stage::Serving {
                    manager.replicas.update_hello(&manager.router);
                }
                manager.reconcile(ctx);
            },
        );
    }

    fn serve(&mut self) {
        let Some(state) = self.identity.settle_id() else { return };
        if let Some(id) = state.id() {
            log::info!(target: "barrier", "the cluster id is {id}");
        }
        self.stage = Stage::Serving;
        self.replicas.update_hello(&self.router);
        self.router.broadcast(&Packet::Formed);
        self.router.map_store.do_send(map_store::Formed(state.settled()));
        self.router.buckets.iter().for_each(|one| one.do_send(SetReadiness(Readiness::Formed)));
        // The caller that started the node may have stopped waiting.
        let _ = self.formed.take().map(|formed| formed.send(()));
    }

    fn on_node_up(&mut self, hello: &Hello, ctx: &mut Context<Self>) {
        self.replicas.on_node_up(hello, &self.router);
        // This node may have formed during the handshake.
        if self.stage == Stage::Serving && !hello.formed {
            self.router.send_to_link(hello.node, Packet::Formed);
        }
        if hello.cluster_id.id() == self.identity.hello().cluster_id.id() {
            self.connected.insert(hello.node);
        }
        self.seen = self.seen.max(hello.seen.generation);
        self.choose_generation(ctx);
        if self.has_generations() && self.replicas.is_older_than(self.seen) {
            self.raise_incarnation(hello.node, hello.seen, ctx);
        }
        self.resolve_unverified(ctx);
    }

    /// Persists an incarnation above the one that node `by` has seen, and switches to it. A serving
    /// node stops instead, because its transactions and locks carry the old one.
    fn raise_incarnation(&mut self, by: NodeId, seen: LastSeen, ctx: &mut Context<Self>) {
        let stored = wrap_future(self.identity.store_incarnation(by, seen, &self.router));
        // Other messages wait, because one of them could make the node serve, and so force it to
        // stop.
        ctx.wait(stored.map(move |raised, manager: &mut Self, _| {
            let current = manager.identity.hello().incarnation;
            let Some(raised) = raised.filter(|raised| *raised > current) else { return };
            let problem = format!("node {by} has seen a newer incarnation of this node");
            if manager.stage == Stage::Serving {
                return (manager.env.stop)(&format!("{problem}: restart this node"));
            }
            log::warn!(target: "barrier", "{problem}: continuing as incarnation {}", raised.0);
            manager.identity.announce_incarnation(raised, &manager.router);
        }));
    }

    /// Decides the local replicas that may have lost acknowledged writes, as far as the peers'
    /// reports allow: each rejoins under a new generation or is trusted. The decisions are
    /// persisted before they are applied.
    fn resolve_unverified(&mut self, ctx: &mut Context<Self>) {
        let Some(SuspectDecisions { replaced, trusted }) = self.replicas.decide() else { return };
        let Some(log) = &self.router.log else { return };
        let persist = log.send(disk::PersistDecisions {
            replaced,
            trusted: trusted.clone(),
            second: self.second(),
        });
        after(async { persist.await.ok()? }, ctx, move |replaced, manager, _| {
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
            manager.replicas.resolve(&replaced, &trusted, &manager.router);
        });
    }
}

impl Actor for ReplicaManager {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Context<Self>) {
        self.connect(&self.router.map());
    }
}

impl Handler<SetMap> for ReplicaManager {
    type Result = ();

    fn handle(&mut self, SetMap { map, config, .. }: SetMap, ctx: &mut Context<Self>) {
        self.identity.announce_version(
            map.version,
            maps::shared_digest(&config, &map),
            &self.router,
        );
        self.connect(&map);
        self.map = Some(map);
        self.choose_generation(ctx);
        self.reconcile(ctx);
        self.resolve_unverified(ctx);
    }
}

impl Handler<ReplicaEvent> for ReplicaManager {
    type Result = ();

    fn handle(&mut self, event: ReplicaEvent, ctx: &mut Context<Self>) {
        match event {
            ReplicaEvent::Decided(decision) => self.on_decision(decision, ctx),
            ReplicaEvent::NodeUp(hello) => self.on_node_up(&hello, ctx),
            ReplicaEvent::NodeDown(node) => {
                self.connected.remove(&node);
                self.replicas.on_node_down(node);
            }
            ReplicaEvent::StaleIncarnation(by, seen) => self.raise_incarnation(by, seen, ctx),
            ReplicaEvent::MapIsCurrent => {
                self.is_map_current = true;
                self.reconcile(ctx);
            }
            ReplicaEvent::Diverged(partition) => {
                self.replicas.discard(partition);
                self.reconcile(ctx);
            }
            ReplicaEvent::Verified(node, partitions) => {
                self.replicas.verified(node, &partitions);
                self.resolve_unverified(ctx);
            }
            ReplicaEvent::LocalVerified(partitions) => {
                self.replicas.mark_verified(&partitions, &self.router)
            }
        }
    }
}

fn log_rejoin(map: &ClusterMap, own: NodeId, generation: u32) {
    let has_raft = |id: &_| map.schema.class_of(*id).is_some_and(|class| class.uses_raft());
    for id in map.placement.partitions().filter(has_raft) {
        if map.placement.replicas(id) == [own] && map.is_used(id) {
            log::error!(target: "log", "partition {id} had its only replica on the lost disk");
        }
    }
    match map.placement.held_by(own).next() {
        None => log::info!(target: "barrier", "joined the cluster, serving"),
        Some(_) => log::warn!(
            target: "barrier",
            "the data directory is new but the cluster already exists: rejoining with replicas of \
             generation {generation}"
        ),
    }
}

async fn confirmed<E>(write: impl Future<Output = Result<bool, E>>) -> Option<()> {
    write.await.ok()?.then_some(())
}

/// Calls `then` once a write is durable, and handles other messages meanwhile. A write that fails
/// returns `None`, and has already stopped the node.
fn after<T: 'static>(
    write: impl Future<Output = Option<T>> + 'static,
    ctx: &mut Context<ReplicaManager>,
    then: impl FnOnce(T, &mut ReplicaManager, &mut Context<ReplicaManager>) + 'static,
) {
    ctx.spawn(wrap_future(write).map(|result, manager, ctx| {
        if let Some(result) = result {
            then(result, manager, ctx);
        }
    }));
}
