//! The MapStore: a node's copy of the cluster map, which lists the members and their replicas.
//!
//! The MapStore exchanges revisions with the other nodes, and persists each new one before the
//! node's other actors receive it. Otherwise a node could create a replica for revision 8, crash,
//! and restart with revision 7, under which that replica must not exist.
//!
//! - [`changes`] creates new revisions.
//! - [`joins`] admits nodes.
//! - [`disk_alarm`] decides which tables are short of disk space.
//! - [`seals`] runs the transactions that split and merge partitions.

mod changes;
mod disk_alarm;
mod joins;
mod seals;

use self::changes::Changes;
use self::disk_alarm::DiskMeasured;
use super::catalog::{CatalogClient, DurableCopy, write_or_stop};
use super::env::NodeEnv;
use super::maps;
use super::thread::Thread;
use crate::actors::messages::bucket::{DisconnectClients, ReportLeaders};
use crate::actors::messages::map_store::{Formed, MapReceived, Reachable, Removed, Supports};
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::messages::users::ReadStoredRevision;
use crate::actors::metrics::LatestDiskUsage;
use crate::actors::router::Router;
use crate::actors::wal_writer::{ReadGeneration, SyncLog};
use crate::net::credentials::LatestCredentials;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, AsyncContext, Context, Handler, Message, SpawnHandle};
use futures::future::{LocalBoxFuture, join_all};
use quorate_base::error::Error;
use quorate_base::ids::{ClusterId, NodeId, PartitionId};
use quorate_cluster::map::controller::Controller;
use quorate_cluster::map::pending_split::{Repartition, SplitPhase};
use quorate_cluster::map::reports::{PollReport, ReportDetails};
use quorate_cluster::map::{ClusterMap, MapMessage, MemberState};
use quorate_commands::catalog::CatalogRecord;
use quorate_commands::node_query::ShutdownMode;
use quorate_config::{Config, Node};
use quorate_wire::Packet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

/// The interval between two rounds while no move is in progress.
const IDLE_ROUND: Duration = Duration::from_secs(1);

/// The interval at which a node that becomes the only voter checks its file of users.
const USERS_POLL: Duration = Duration::from_millis(100);

/// How long a drained or vacated node keeps its clients, so that the Sentinels can redirect them.
const REDIRECT_TIME: Duration = Duration::from_secs(1);

/// The fixed parts of a MapStore.
#[derive(Debug)]
pub struct MapStoreSetup {
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The node's own entry.
    pub own: Node,
    /// The node's clocks and hooks.
    pub env: NodeEnv,
    /// The nodes in the configuration file, which may be newer than the node's map.
    pub listed: Vec<Node>,
    /// The thread on which file I/O runs.
    pub disk: Thread,
    /// The size of the data directory, and the free space of its disk.
    pub disk_usage: LatestDiskUsage,
    /// The credentials with which the node announces a new address.
    pub credentials: LatestCredentials,
    /// The channel that stops the process.
    pub shutdown: mpsc::Sender<ShutdownMode>,
    /// The channel that announces the id of the formed cluster.
    pub cluster_id: watch::Sender<Option<ClusterId>>,
}

/// The actor that keeps a node's cluster map up to date.
pub struct MapStore {
    setup: MapStoreSetup,
    router: Option<Arc<Router>>,
    /// The latest revision known to this node.
    known: Arc<ClusterMap>,
    /// Whether `known` is a map of the cluster. A node with a new data directory has only a guess.
    is_confirmed: bool,
    /// The revision that was on disk at startup, or 0 if there was none.
    stored: u64,
    /// The revision that the other actors have received, or 0 if they have only their initial map.
    published: u64,
    is_installing: bool,
    /// The revision that each other node has last announced.
    announced: BTreeMap<NodeId, u64>,
    /// The latest revision at the first read of the catalog.
    first_read: Option<u64>,
    /// Whether `published` has been found to include every revision from before this process.
    is_current: bool,
    /// The cluster's id, once it is settled.
    cluster_id: Option<ClusterId>,
    is_formed: bool,
    /// Whether any peer has been connected since this process started.
    has_linked: bool,
    controller: Controller,
    changes: Changes,
    /// The nodes whose polls are being answered, each with whether the poll is a survey.
    polling: BTreeSet<(NodeId, bool)>,
    /// The first parents of the seals that are running.
    sealing: BTreeSet<PartitionId>,
    /// The nodes whose disks are nearly full, each with the time of its last report.
    full_disks: BTreeMap<NodeId, Instant>,
    /// When this node last requested snapshots because its disk was nearly full.
    compacted: Option<Instant>,
    /// The number of requests that the node has sent for itself.
    requests: usize,
    timer: Option<SpawnHandle>,
}

/// Provides the router at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

impl MapStore {
    /// Creates the actor with the map that the node starts with. `cluster_id` is set if the data
    /// directory belongs to a formed cluster, and `is_stored` if the map is on disk.
    pub fn new(
        setup: MapStoreSetup,
        map: Arc<ClusterMap>,
        cluster_id: Option<ClusterId>,
        is_stored: bool,
    ) -> MapStore {
        let mut controller = Controller::default();
        controller.set_reachable(setup.own.id, true);
        controller.set_version(setup.own.id, setup.env.newest_version);
        MapStore {
            is_confirmed: cluster_id.is_some() && maps::is_stored(&setup.config),
            stored: if is_stored && cluster_id.is_some() { map.revision } else { 0 },
            setup,
            router: None,
            known: map,
            published: 0,
            is_installing: false,
            announced: BTreeMap::new(),
            first_read: None,
            is_current: false,
            cluster_id,
            is_formed: false,
            has_linked: false,
            controller,
            changes: Changes::default(),
            polling: BTreeSet::new(),
            sealing: BTreeSet::new(),
            full_disks: BTreeMap::new(),
            compacted: None,
            requests: 0,
            timer: None,
        }
    }

    fn own(&self) -> NodeId {
        self.setup.own.id
    }

    /// Returns the revision that this node reports to its peers.
    fn revision(&self) -> u64 {
        if self.is_confirmed { self.known.revision } else { 0 }
    }

    fn send(&self, node: NodeId, message: MapMessage) {
        if let Some(router) = self.router.as_ref().filter(|_| maps::is_stored(&self.setup.config)) {
            router.send_to_link(node, Packet::Map(message));
        }
    }

    fn broadcast(&self, message: &MapMessage) {
        let others = self.known.members.keys().filter(|node| **node != self.own());
        others.for_each(|node| self.send(*node, message.clone()));
    }

    /// Adopts a map if it is newer than the known one.
    fn adopt(&mut self, map: ClusterMap, ctx: &mut Context<Self>) {
        if map.revision <= self.revision() {
            return;
        }
        if map.removed.contains(&self.own()) {
            return self.leave(ctx);
        }
        let revision = map.revision;
        // A guess can have other tables than the cluster. The node then restarts with the map.
        let fits = |map: &ClusterMap| {
            map.members.contains_key(&self.own())
                && map.version <= self.setup.env.newest_version
                && (map.extends(&self.known) || map.defines_tables && !self.is_confirmed)
        };
        let Some(map) = map.with_configured(self.setup.config.schema()).filter(fits) else {
            return log::warn!(target: "map", "ignoring revision {revision}, which does not fit this node");
        };
        (self.known, self.is_confirmed) = (Arc::new(map), true);
        self.broadcast(&MapMessage::Has(self.revision()));
        self.install(ctx);
    }

    /// Notifies the ReplicaManager once the map includes every revision from before this process.
    /// The proof is a read of the catalog, or the announced revisions of all other members.
    fn check_current(&mut self) {
        let Some(router) = self.router.as_ref().filter(|_| !self.is_current) else { return };
        let is_published =
            |revision: Option<&u64>| revision.is_some_and(|one| *one <= self.published);
        let mut others = self.known.members.keys().filter(|node| **node != router.node);
        self.is_current = self.published == self.known.revision
            && (is_published(self.first_read.as_ref())
                || others.all(|node| is_published(self.announced.get(node))));
        if self.is_current {
            router.replicas.do_send(ReplicaEvent::MapIsCurrent);
        }
    }

    fn exit_if_vacated(&self) {
        if self.known.is_vacated(self.own()) {
            log::warn!(target: "map", "this node has been decommissioned, and is shutting down");
            // The send fails only if the process is already stopping.
            let _ = self.setup.shutdown.try_send(ShutdownMode::HandOver);
        }
    }

    /// Marks the data directory and stops the node, because it is no longer a member.
    fn leave(&mut self, ctx: &mut Context<Self>) {
        let dir = self.setup.config.data_dir(self.own());
        let advice = maps::removal_advice(self.own(), &dir);
        let marked = self.setup.disk.run(move || maps::mark_removed(&dir));
        // If the marker cannot be written, the peers refuse the node again at its next start.
        ctx.spawn(marked.into_actor(self).map(move |_, store, _| {
            match store.has_linked && store.known.is_vacated(store.own()) {
                true => store.exit_if_vacated(),
                false => (store.setup.env.stop)(&advice),
            }
        }));
    }

    /// Replaces the timer of the next round.
    fn schedule(&mut self, delay: Duration, ctx: &mut Context<Self>) {
        let timer = ctx.run_later(delay, |store, ctx| {
            store.timer = None;
            store.schedule(IDLE_ROUND, ctx);
            store.install(ctx);
            store.check_current();
            store.announce_addresses(ctx);
            store.find_cluster(ctx);
            store.control(ctx);
        });
        self.timer.replace(timer).into_iter().for_each(|earlier| _ = ctx.cancel_future(earlier));
    }

    /// Requests the reports of all nodes, including this one.
    fn poll(&mut self, ctx: &mut Context<Self>) {
        self.broadcast(&MapMessage::Poll);
        self.report_to(self.own(), None, ctx);
    }

    fn report_to(
        &mut self,
        node: NodeId,
        survey: Option<Vec<PartitionId>>,
        ctx: &mut Context<Self>,
    ) {
        let Some(router) = self.router.as_ref().filter(|_| self.is_formed) else { return };
        // A busy Bucket must not cause requests to pile up.
        let poll = (node, survey.is_some());
        if !self.polling.insert(poll) {
            return;
        }
        let members = self.known.members.keys().copied();
        let unreachable =
            members.filter(|one| !self.controller.reachable().contains(one)).collect();
        let details = ReportDetails { is_drained: true, unreachable, ..ReportDetails::default() };
        let mut report = PollReport { revision: self.published, details, ..PollReport::default() };
        let parts =
            join_all(router.buckets.iter().map(|bucket| {
                bucket.send(ReportLeaders { own: router.node, survey: survey.clone() })
            }));
        // Both changes create groups, whose first voters are named by their generations.
        let (map, gathers) = (router.map(), |one: &Repartition| one.phase == SplitPhase::Gather);
        let log = router
            .log
            .clone()
            .filter(|_| map.table_change.is_some() || map.repartitions.iter().any(gathers));
        let parts = async move {
            let parts: Result<Vec<_>, _> = parts.await.into_iter().collect();
            let Some(log) = log else { return Some((parts.ok()?, 0)) };
            // A class that is becoming `sync` may still have unsynced entries.
            log.send(SyncLog).await.ok()?.then_some(())?;
            Some((parts.ok()?, log.send(ReadGeneration).await.ok()?))
        };
        ctx.spawn(parts.into_actor(self).map(move |parts, store, _| {
            store.polling.remove(&poll);
            let Some((parts, generation)) = parts else { return };
            report.details.generation = generation;
            parts.into_iter().for_each(|part| report.merge(part));
            if let Some(disk) = *store.setup.disk_usage.borrow() {
                report.limit_capacity(disk.table_capacity());
                report.details.free_disk = Some(disk.available);
            }
            match node == store.own() {
                true => store.controller.on_report(node, report),
                false => store.send(node, MapMessage::Report(Box::new(report))),
            }
        }));
    }
}

/// Waits until the node's file of users is as new as the catalog.
///
/// The only voter trusts that file after a restart, so it must hold every change that the departed
/// voters have acknowledged. If the file cannot be written, the UserStore stops the node.
async fn await_stored_users(router: Arc<Router>) {
    let catalog = CatalogClient::once(&router);
    while let Ok(stored) = router.users.send(ReadStoredRevision).await {
        if let Some(stored) = stored
            && let Ok(None) = catalog.newer(CatalogRecord::Users, stored, |_| Some(())).await
        {
            return;
        }
        sleep(USERS_POLL).await;
    }
}

impl DurableCopy for MapStore {
    type Record = ClusterMap;

    fn is_installing(&mut self) -> &mut bool {
        &mut self.is_installing
    }

    fn uninstalled(&self) -> Option<Arc<ClusterMap>> {
        (self.published < self.revision() && self.router.is_some()).then(|| self.known.clone())
    }

    fn persist(&self, map: Arc<ClusterMap>) -> LocalBoxFuture<'static, ()> {
        if self.stored == map.revision {
            return Box::pin(async {});
        }
        let (dir, stop) = (self.setup.config.data_dir(self.own()), self.setup.env.stop);
        // A node that has only guessed the earlier map cannot find the catalog with it.
        let has_earlier = self.stored > 0 || self.published > 0;
        let is_alone = |map: &ClusterMap| map.voters().eq([self.own()]);
        let becomes_only_voter =
            |router: &Arc<Router>| has_earlier && is_alone(&map) && !is_alone(&router.map());
        let users_stored = self.router.clone().filter(becomes_only_voter).map(await_stored_users);
        let written = write_or_stop(self.setup.disk.clone(), Some(stop), move || {
            let written = maps::write(&dir, &map);
            // Even the reserved space is used up, so waiting would not help.
            if let Err(error @ Error::DiskFull(_)) = &written {
                stop(&error.to_string());
            }
            written
        });
        Box::pin(async {
            if let Some(users_stored) = users_stored {
                users_stored.await;
            }
            written.await;
        })
    }

    /// Passes the map to the other actors.
    fn on_installed(&mut self, map: &Arc<ClusterMap>, ctx: &mut Context<Self>) {
        let Some(router) = self.router.clone() else { return };
        let (earlier, own) = (router.map(), self.own());
        self.published = map.revision;
        if !map.extends(&earlier) {
            return (self.setup.env.stop)(
                "the cluster has changed its tables, and this new node has now stored them: restart \
                 this node, or use --join to avoid this step",
            );
        }

        changes::log_differences(&earlier, map);
        self.set_map(&router, map);
        let is_drained = |map: &ClusterMap| map.members[&own].state == MemberState::Drained;
        if is_drained(map) && !is_drained(&earlier) {
            ctx.run_later(REDIRECT_TIME, move |_, _| {
                router.buckets.iter().for_each(|bucket| bucket.do_send(DisconnectClients));
            });
        }
        if map.is_vacated(own) {
            ctx.run_later(REDIRECT_TIME, |store, _| store.exit_if_vacated());
        }
        self.schedule(Duration::ZERO, ctx);
    }
}

impl Actor for MapStore {
    type Context = Context<Self>;
}

impl Handler<Wire> for MapStore {
    type Result = ();

    fn handle(&mut self, Wire(router): Wire, ctx: &mut Context<Self>) {
        self.router = Some(router);
        ctx.add_stream(futures::stream::unfold(
            self.setup.disk_usage.clone(),
            async |mut latest| latest.changed().await.ok().map(|()| (DiskMeasured, latest)),
        ));
        self.schedule(Duration::ZERO, ctx);
    }
}

impl Handler<Formed> for MapStore {
    type Result = ();

    fn handle(&mut self, Formed(cluster_id): Formed, ctx: &mut Context<Self>) {
        (self.cluster_id, self.is_formed) = (cluster_id, true);
        self.setup.cluster_id.send_replace(cluster_id);
        if let Some((router, id)) = self.router.as_ref().zip(cluster_id) {
            router.cluster_id.store(id.0, std::sync::atomic::Ordering::Relaxed);
        }
        // Only a founding node can form without a map from its peers.
        if !self.is_confirmed && maps::is_stored(&self.setup.config) {
            self.adopt(ClusterMap::clone(&self.known), ctx);
        }
        self.schedule(Duration::ZERO, ctx);
    }
}

impl Handler<Reachable> for MapStore {
    type Result = ();

    fn handle(&mut self, Reachable(node, is_reachable): Reachable, ctx: &mut Context<Self>) {
        self.controller.set_reachable(node, is_reachable);
        if is_reachable {
            self.has_linked = true;
            self.send(node, MapMessage::Has(self.revision()));
        }
        // The node may have stored a revision that it could not announce.
        self.changes.may_be_behind |= !is_reachable;
        self.schedule(Duration::ZERO, ctx);
    }
}

impl Handler<Supports> for MapStore {
    type Result = ();

    fn handle(&mut self, Supports(node, newest): Supports, _: &mut Context<Self>) {
        self.controller.set_version(node, newest);
    }
}

impl Handler<MapReceived> for MapStore {
    type Result = ();

    fn handle(&mut self, MapReceived(node, message): MapReceived, ctx: &mut Context<Self>) {
        if let MapMessage::Has(revision) = message {
            self.announced.insert(node, revision);
            self.check_current();
        }
        match message {
            MapMessage::Has(revision) if revision < self.revision() => {
                self.send(node, MapMessage::Map(self.known.text()));
            }
            MapMessage::Has(revision) if revision > self.revision() => {
                self.send(node, MapMessage::Has(self.revision()));
            }
            MapMessage::Has(_) => {}
            MapMessage::Map(text) => match ClusterMap::parse(text.as_bytes()) {
                Some(map) => self.adopt(map, ctx),
                None => log::warn!(target: "map", "node {node} sent an invalid cluster map"),
            },
            MapMessage::DiskNearlyFull => self.on_full_disk(node),
            MapMessage::Poll => self.report_to(node, None, ctx),
            MapMessage::Survey(oversized) => self.report_to(node, Some(oversized), ctx),
            MapMessage::Report(report) => self.controller.on_report(node, *report),
        }
    }
}

impl Handler<Removed> for MapStore {
    type Result = ();

    fn handle(&mut self, Removed(cluster): Removed, ctx: &mut Context<Self>) {
        if self.cluster_id.is_none() || self.cluster_id == cluster.settled() {
            self.leave(ctx);
        }
    }
}
