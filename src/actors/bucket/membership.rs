//! A Bucket's part in changes of the cluster: new maps, and replicas that arrive or leave.

use super::{Bucket, replication};
use crate::actors::failpoint::Point;
use crate::actors::messages::bucket::{
    DropReplicas, Inherit, PlaceReplica, ReplicasAnnounced, ReportLeaders, SetMap, Vacate,
};
use crate::actors::messages::snapshot_store::FreeReplicas;
use crate::actors::recovery::per_partition_limit;
use crate::actors::router::Router;
use actix::{Context, Handler, MessageResult};
use quorate_archive::source::archived_tables;
use quorate_base::archive::ClusterRole;
use quorate_base::governor::Memory;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_batch::machine::Quorum;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::reports::{PollReport, ReportDetails};
use quorate_cluster::map::survey::Survey;
use quorate_cluster::map::tables::TablePhase;
use quorate_commands::Redis;
use quorate_config::{Config, Table, TableMode};
use quorate_partition::replica::Replica;
use quorate_partition::snapshots::REPLAY_NS;
use quorate_partition::{Partition, bucket as core};

/// The entries that wait for the archive may take 1/n of the node's memory, up to this many bytes.
const TAILS_PART: usize = 8;
const TAILS_BYTES_MAX: usize = 4 << 30;

/// Passes the tables of a map to the core of a Bucket on node `own`. `config` results from `map`.
pub fn configure_core(
    core: &mut core::Bucket<Redis>,
    own: NodeId,
    map: &ClusterMap,
    config: &Config,
) {
    if let Some(archive) = &config.archive {
        let is_archived = |id: &PartitionId| {
            !matches!(map.role.role, ClusterRole::Standby | ClusterRole::Fenced)
                && archived_tables(&map.schema, *id, archive.caches || *id == map.catalog).is_some()
        };
        let bytes_max = Memory(config.node_memory as usize).part(TAILS_PART).min(TAILS_BYTES_MAX);
        core.tails.configure(
            &mut core.partitions,
            map.schema.stored_ids().filter(is_archived).collect(),
            (bytes_max, config.threads),
        );
    }

    let is_leader_only = |id: &PartitionId| config.class_of(*id).mode == TableMode::LeaderOnly;
    core.partitions.set_leader_only(map.placement.partitions().filter(is_leader_only));
    core.succession.set_map(map, own);
    core.leaders.is_drained = map.members.get(&own).is_some_and(|member| member.is_drained());
    core.eventual.set_partitions(map.schema.virtual_partitions());
    let quorum = |table: &Table| Quorum { read: table.read, write: table.write };
    core.eventual.set_quorums(std::array::from_fn(|index| quorum(&config.tables()[index])));
    core.maintenance.snapshot_after =
        per_partition_limit(map, own, config.replication.snapshot_after);
    core.maintenance.replay_share_ns = per_partition_limit(map, own, REPLAY_NS);
}

impl Handler<SetMap> for Bucket {
    type Result = ();

    fn handle(&mut self, SetMap { map, placement, config }: SetMap, _: &mut Context<Self>) {
        let Some(worker) = self.worker.clone() else { return };
        let (own, now) = (worker.router.node, self.now());
        if let Some(log) = &mut self.log {
            log.set_map(&map);
        }
        self.core.set_placement(placement);
        let was_drained = self.core.leaders.is_drained;
        configure_core(&mut self.core, own, &map, &config);
        worker.set_map(&map);
        if self.core.leaders.is_drained != was_drained {
            self.report_reach();
        }
        for node in &map.removed {
            if self.core.node_removed(*node, now, &mut self.out) {
                worker.on_node_down(*node, true, true);
            }
        }
        let known = &self.core.liveness.incarnations;
        for node in map.members.keys().filter(|node| **node != own && !known.contains_key(node)) {
            worker.on_node_added(*node);
        }
    }
}

impl Handler<ReplicasAnnounced> for Bucket {
    type Result = ();

    fn handle(
        &mut self,
        ReplicasAnnounced(node, replicas): ReplicasAnnounced,
        _: &mut Context<Self>,
    ) {
        self.core.record_replicas(node, &replicas);
    }
}

impl Handler<PlaceReplica> for Bucket {
    type Result = ();

    fn handle(
        &mut self,
        PlaceReplica { id, group, founders }: PlaceReplica,
        ctx: &mut Context<Self>,
    ) {
        let Some(node) = self.worker.as_ref().map(|worker| worker.router.node) else { return };
        let (incarnation, hasher) = (self.core.incarnation(), self.setup.hasher);
        match group {
            Some(group) if self.core.partition(id).is_some() => self.core.open_log(id, *group),
            Some(group) => {
                let replica = Replica::new(id, hasher);
                self.core.place(Partition::replicated(id, node, incarnation, replica, *group));
            }
            None => self.core.place(Partition::new(id, node, incarnation, hasher)),
        }
        founders.into_iter().for_each(|voters| self.core.await_keys(id, voters));
        self.core.campaign_if_founder(id);
        self.own = replication::own(self.core.eventual.has_replicas(), ctx);
    }
}

impl Handler<Vacate> for Bucket {
    type Result = MessageResult<Vacate>;

    fn handle(
        &mut self,
        Vacate { snapshot, message }: Vacate,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let now = self.now();
        MessageResult(
            self.core.vacate(snapshot.partition, &message, snapshot.index, now).map(Box::new),
        )
    }
}

impl Handler<Inherit> for Bucket {
    type Result = ();

    fn handle(&mut self, Inherit(inheritance): Inherit, _: &mut Context<Self>) {
        self.failpoint.pass(|| Some(Point::Inheriting));
        self.core.inherit(inheritance, self.now(), &mut self.out);
    }
}

/// Sends the keys of sealed partitions to their children's Buckets, or to the thread that frees
/// them.
#[cold]
pub(super) fn send_inheritances(router: &Router, out: &mut core::Outbox) {
    for inheritance in out.inheritances.drain(..) {
        router.buckets[router.bucket_of(inheritance.child)].do_send(Inherit(inheritance));
    }
    if let Some(store) = router.snapshot_store.as_ref().filter(|_| !out.discarded.is_empty()) {
        store.do_send(FreeReplicas(Box::new(std::mem::take(&mut out.discarded))));
    }
}

impl Handler<DropReplicas> for Bucket {
    type Result = bool;

    fn handle(
        &mut self,
        DropReplicas { deleted, closed }: DropReplicas,
        _: &mut Context<Self>,
    ) -> bool {
        let mut are_closed = false;
        // An idle partition needs two steps, and then serves again without a pause.
        for _ in 0..2 {
            self.flush();
            are_closed = self.core.close_logs(&closed, self.now(), &mut self.out);
        }
        self.flush();
        let mut removed = Vec::new();
        let are_deleted = self.core.drop_replicas(&deleted, &mut removed);
        for partition in &removed {
            self.table_counts.forget(partition.id());
            self.leader_history.forget(partition.id());
        }
        let store = self.worker.as_ref().and_then(|worker| worker.router.snapshot_store.as_ref());
        if let Some(store) = store.filter(|_| !removed.is_empty()) {
            store.do_send(FreeReplicas(Box::new(removed)));
        }
        are_deleted && are_closed
    }
}

impl Handler<ReportLeaders> for Bucket {
    type Result = MessageResult<ReportLeaders>;

    fn handle(
        &mut self,
        ReportLeaders { own, survey }: ReportLeaders,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let limit =
            self.worker.as_ref().map_or(0, |one| one.node.stats().settings.size("maxmemory"));
        let mut report = PollReport { capacity: limit as u64, ..PollReport::default() };
        let map = self.worker.as_ref().map(|worker| worker.router.map());
        self.core.report(own, map.is_some_and(|map| map.table_change.is_some()), &mut report);
        if let Some(worker) = &self.worker {
            let (map, mut details) = (worker.router.map(), ReportDetails::default());
            let is_verifying =
                map.table_change.as_ref().is_some_and(|one| one.phase == TablePhase::Verifying);
            let checked = map.closed_tables().iter().filter(|_| is_verifying).collect();
            details.is_drained = worker
                .clients
                .have_finished_earlier_requests(map.closed_tables(), worker.setup.steady());
            self.core.report_details(checked, self.now(), &mut details);
            details.repartitions = self.core.report_succession(self.now());
            details.survey = survey.map(|oversized| {
                let survey = self.surveyor.survey(
                    &self.core,
                    &oversized,
                    (self.setup.thread_cpu_ms)(),
                    (self.clock)().mono,
                );
                Survey { requests: worker.hot_keys.requests(), ..survey }
            });
            report.details = details;
        }
        MessageResult(report)
    }
}
