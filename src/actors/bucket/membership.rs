//! A Bucket's part in changes of the cluster: new maps, and replicas that arrive or leave.

use super::Bucket;
use crate::actors::messages::bucket::{
    DisconnectClients, DropReplicas, PlaceReplica, ReplicasAnnounced, ReportLeaders, SetMap,
};
use crate::actors::recovery::per_partition_limit;
use actix::{Context, Handler, MessageResult};
use quorate_cluster::map::controller::PollReport;

impl Handler<SetMap> for Bucket {
    type Result = ();

    fn handle(&mut self, SetMap { map, placement, config }: SetMap, _: &mut Context<Self>) {
        let Some(worker) = self.worker.clone() else { return };
        let (own, now) = (worker.router.node, self.now());
        if let Some(log) = &mut self.log {
            log.set_placement(&placement);
        }
        let snapshot_after = config.replication.snapshot_after;
        self.core.snapshot_after(per_partition_limit(&config, &placement, own, snapshot_after));
        self.core.set_placement(placement);
        for node in &map.removed {
            if self.core.node_removed(*node, now, &mut self.out) {
                worker.on_node_down(*node, true, true);
            }
        }
        let known = &self.core.liveness().incarnations;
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

    fn handle(&mut self, PlaceReplica(partition): PlaceReplica, _: &mut Context<Self>) {
        self.core.place(*partition);
    }
}

impl Handler<DropReplicas> for Bucket {
    type Result = bool;

    fn handle(&mut self, DropReplicas(partitions): DropReplicas, _: &mut Context<Self>) -> bool {
        self.flush();
        self.core.drop_replicas(&partitions)
    }
}

impl Handler<ReportLeaders> for Bucket {
    type Result = MessageResult<ReportLeaders>;

    fn handle(&mut self, ReportLeaders(own): ReportLeaders, _: &mut Context<Self>) -> Self::Result {
        let limit =
            self.worker.as_ref().map_or(0, |one| one.node.stats().settings.size("maxmemory"));
        let mut report = PollReport { capacity: limit as u64, ..PollReport::default() };
        self.core.report(own, &mut report);
        MessageResult(report)
    }
}

impl Handler<DisconnectClients> for Bucket {
    type Result = ();

    fn handle(&mut self, _: DisconnectClients, _: &mut Context<Self>) {
        self.worker.iter().for_each(|worker| worker.clients.close_all());
    }
}
