//! Turns one sample of the node into the contents of `/metrics`.

use super::console::observation;
use super::{Metrics, NodeDetails};
use crate::actors::messages::report::PartitionReport;
use crate::metrics::{ClusterGauges, PeerGauges, Scrape, Snapshot};
use quorate_base::archive::ArchiveStatus;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_cluster::barrier::Readiness;
use quorate_cluster::map::{ClusterMap, Member, MemberState};
use quorate_console::health::ReplicaObservation;
use std::sync::atomic::Ordering;

impl Metrics {
    pub(super) fn scrape(
        &self,
        snapshot: Snapshot,
        details: NodeDetails,
        readiness: &Readiness,
    ) -> Scrape {
        Scrape {
            node: self.own.id.0,
            started: self.env.started,
            is_ready: self.health(&details, readiness).is_ready(),
            cluster: self.cluster_gauges(&details),
            snapshot,
            timings: details.timings,
            errors: details.error_counts,
            blocked_clients: details.blocked,
            clients_max: details.clients_max,
            process: (self.env.usage)(),
            disk: self.disk_usage(),
            last_backup: details.last_backup,
            archive: self.archive_status(),
            certificate_expiry: self.certificate_expiry(),
        }
    }

    /// Returns the state of the archive, if the cluster has one.
    pub(super) fn archive_status(&self) -> Option<ArchiveStatus> {
        self.config.archive.as_ref().map(|_| ArchiveStatus {
            role: self.router.role().role,
            ..self.router.archive.borrow().clone()
        })
    }

    fn cluster_gauges(&self, details: &NodeDetails) -> ClusterGauges {
        let own = self.own.id;
        let is_up = |node: NodeId| {
            node == own || details.is_linked(node) && !details.suspected.contains(&node)
        };
        let led = || details.partitions.iter().filter(|one| one.role == "leader");
        let peer = |id: NodeId| {
            let replicas = led().flat_map(|one| &one.followers).filter(|one| one.node == id.0);
            (id, PeerGauges { is_up: is_up(id), lag: replicas.map(|one| one.lag).sum() })
        };
        let placement = self.router.topology.placement();
        let lacks_replica = |one: &&PartitionReport| {
            let configured = placement.replicas(PartitionId(one.id));
            is_under_replicated(&observation(one), own, configured, &is_up)
        };
        // The replicas of an eventual table's partition are available together, so count only one.
        let is_first = |id: &PartitionId| self.config.peer_partitions(*id).iter().all(|to| to > id);
        let all = self.config.used_partitions().filter(is_first);
        ClusterGauges {
            peers: self.router.other_nodes().map(peer).collect(),
            led: led().count() as u64,
            leaderless: all.filter(|id| !self.is_served(*id, details)).count() as u64,
            under_replicated: led().filter(lacks_replica).count() as u64,
            leader_changes: self.router.leader_changes.load(Ordering::Relaxed),
            members: members_by_state(&self.router.map()),
            moves: placement.iter().filter(|(_, one)| one.moving.is_some()).count() as u64,
        }
    }
}

fn members_by_state(map: &ClusterMap) -> Vec<(&'static str, u64)> {
    let state = |member: &Member| match member.state {
        _ if member.is_dead => "dead",
        MemberState::Joining => "joining",
        MemberState::Active => "active",
        MemberState::Drained => "drained",
        MemberState::Leaving => "leaving",
    };
    let count = |name| (name, map.members.values().filter(|one| state(one) == name).count() as u64);
    ["joining", "active", "drained", "leaving", "dead"].map(count).into()
}

/// Returns whether node `own`, which leads a partition, reports it as under-replicated.
///
/// Every replica of an eventual table leads a partition of its own. Only the lowest working node
/// reports a missing replica, so that a sum over the nodes counts the keys once.
fn is_under_replicated(
    leader: &ReplicaObservation,
    own: NodeId,
    configured: &[NodeId],
    is_up: &dyn Fn(NodeId) -> bool,
) -> bool {
    let eventual = || leader.peer_replicas.iter().filter_map(|one| one.node.map(NodeId));
    configured.iter().any(|node| !is_up(*node) || !leader.is_up_to_date(node.0))
        || eventual().any(|node| !is_up(node)) && !eventual().any(|node| is_up(node) && node < own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_console::health::PeerObservation;

    #[test]
    fn replica_that_is_being_replaced_does_not_count() {
        let nodes = [1, 2, 3].map(NodeId);
        let mut leader = ReplicaObservation { voters: vec![1, 2, 3], ..Default::default() };
        assert!(!is_under_replicated(&leader, NodeId(1), &nodes, &|_| true));
        leader.learners.push(3);
        assert!(is_under_replicated(&leader, NodeId(1), &nodes, &|_| true));
    }

    #[test]
    fn one_node_reports_a_missing_eventual_replica() {
        let reporters = |down: u16| {
            let reports = |own: &u16| {
                let others = (1..=3).filter(|node| node != own);
                let others = others.map(|node| PeerObservation { node: Some(node), lag_ms: 0 });
                let (voters, peer_replicas) = (vec![*own], others.collect());
                let replica = ReplicaObservation { voters, peer_replicas, ..Default::default() };
                is_under_replicated(&replica, NodeId(*own), &[NodeId(*own)], &|node| node.0 != down)
            };
            (1..=3).filter(|own| *own != down).filter(reports).collect::<Vec<_>>()
        };
        assert_eq!([0, 1, 3].map(reporters), [vec![], vec![2], vec![1]]);
    }
}
