//! Turns one sample of the node into the contents of `/metrics`.

use super::{Metrics, NodeDetails};
use crate::actors::bucket::PartitionReport;
use crate::metrics::{ClusterGauges, PeerGauges, Scrape, Snapshot};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_cluster::barrier::Readiness;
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
            certificate_expiry: self.certificate_expiry(),
        }
    }

    fn cluster_gauges(&self, details: &NodeDetails) -> ClusterGauges {
        let own = self.own.id;
        let is_up = |node: NodeId| {
            let is_away = details.unreachable.contains(&node) || details.suspected.contains(&node);
            node == own || details.met.contains(&node) && !is_away
        };
        let led = || details.partitions.iter().filter(|one| one.role == "leader");
        let peer = |id: NodeId| {
            let replicas = led().flat_map(|one| &one.followers).filter(|one| one.node == id.0);
            (id, PeerGauges { is_up: is_up(id), lag: replicas.map(|one| one.lag).sum() })
        };
        let is_under_replicated = |one: &&PartitionReport| {
            let configured = self.router.topology.placement().replicas(PartitionId(one.id));
            lacks_voter(one, configured, &is_up) || lacks_eventual_replica(one, own, &is_up)
        };
        // The replicas of an eventual table's partition are available together, so count only one.
        let is_first = |id: &PartitionId| self.config.peer_partitions(*id).iter().all(|to| to > id);
        let all = (0..self.config.groups()).map(PartitionId).filter(is_first);
        ClusterGauges {
            peers: self.router.peers.keys().copied().map(peer).collect(),
            led: led().count() as u64,
            leaderless: all.filter(|id| !self.is_served(*id, details)).count() as u64,
            under_replicated: led().filter(is_under_replicated).count() as u64,
            leader_changes: self.router.leader_changes.load(Ordering::Relaxed),
        }
    }
}

/// Returns whether a leader has fewer working voters than the partition has `configured` nodes.
fn lacks_voter(
    leader: &PartitionReport,
    configured: &[NodeId],
    is_up: &dyn Fn(NodeId) -> bool,
) -> bool {
    let awaits_snapshot =
        |node: u16| leader.followers.iter().any(|one| one.node == node && one.awaits_snapshot);
    let works =
        |node: &NodeId| is_up(*node) && leader.voters.contains(&node.0) && !awaits_snapshot(node.0);
    !configured.iter().all(works)
}

/// Returns whether another replica of an eventual table's partition is down. Only the lowest
/// working node reports that, so that a sum over the nodes counts the partition once.
fn lacks_eventual_replica(
    replica: &PartitionReport,
    own: NodeId,
    is_up: &dyn Fn(NodeId) -> bool,
) -> bool {
    let others = || replica.peer_replicas.iter().filter_map(|one| one.node.map(NodeId));
    others().any(|node| !is_up(node)) && !others().any(|node| is_up(node) && node < own)
}
