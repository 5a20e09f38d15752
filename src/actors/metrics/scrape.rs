//! Turns one sample of the node into the contents of `/metrics`.

use super::{Metrics, NodeDetails};
use crate::metrics::{ClusterGauges, PeerGauges, Scrape, Snapshot};
use quorate_base::archive::ArchiveStatus;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_cluster::barrier::Readiness;
use quorate_cluster::map::{ClusterMap, Member, MemberState};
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
        self.config.archive.as_ref()?;
        let (state, status) = (self.router.role(), self.router.archive.borrow().clone());
        let is_loading = status.is_loading || state.is_empty_standby();
        Some(ArchiveStatus { role: state.role, is_loading, ..status })
    }

    fn cluster_gauges(&self, details: &NodeDetails) -> ClusterGauges {
        let view = self.view(details);
        let led = || details.partitions.iter().filter(|one| one.leads());
        let peer = |id: NodeId| {
            let replicas = led().flat_map(|one| &one.followers).filter(|one| one.node == id.0);
            (id, PeerGauges { is_up: view.is_up(id), lag: replicas.map(|one| one.lag).sum() })
        };
        let findings = || details.partitions.iter().filter_map(|one| one.comparison.as_ref());
        let placement = self.router.topology.placement();

        // The replicas of an eventual table's partition are available together, so count only one.
        let is_first = |id: &PartitionId| self.config.peer_partitions(*id).iter().all(|to| to > id);
        let all = self.config.used_partitions().filter(is_first);
        ClusterGauges {
            peers: self.router.other_nodes().map(peer).collect(),
            led: led().count() as u64,
            leaderless: all.filter(|id| !view.is_served(*id)).count() as u64,
            under_replicated: view.under_replicated() as u64,
            diverged: details.partitions.iter().filter_map(|one| one.divergence()).count() as u64,
            diverged_at: findings().filter_map(|one| one.diverged_at).max().unwrap_or_default(),
            matched_at: led()
                .filter_map(|one| Some(one.comparison.as_ref()?.matched_at.unwrap_or_default()))
                .min(),
            recovered_batches: self.router.recovered_batches.load(Ordering::Relaxed),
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
