//! The readiness check `replicas`: whether a node has its data.
//!
//! A rolling restart stops the next node as soon as the last one is ready. A node with an empty disk can
//! forward commands within a second, but its replicas count for no quorum until they have been copied.
//! If it were ready by then, replacing two disks in a row would lose most partitions.
//!
//! | A replica that | Fails the check |
//! | --- | --- |
//! | Replaces a lost voter | Until it votes |
//! | Lags after a restart, or is an empty copy of an eventual table | Until it has caught up, while its sources are reachable |
//! | Arrives or leaves in a move, or stays a learner after `admin recover` | Never, because no quorum counts on it |
//!
//! The second row ends for good once the node has caught up. A burst of writes or a new table thus cannot
//! take all nodes out of a load balancer. Nor can a partition that has lost its quorum.

use super::{Metrics, NodeDetails, PartitionReport, unavailable_reason};
use quorate_base::ids::PartitionId;
use quorate_cluster::barrier::Readiness;

/// The node's progress since its process started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum CatchUp {
    /// The node does not serve yet.
    #[default]
    Starting,
    /// The node has served since this time, in ms of the monotonic clock.
    Since(u64),
    /// All replicas have been up to date at the same time.
    Done,
}

impl Metrics {
    /// Records the start and the end of the node's catch-up.
    pub(super) fn observe_catch_up(&mut self, details: &NodeDetails, readiness: &Readiness) {
        if *readiness != Readiness::Formed {
            return;
        }
        if self.voters(details).all(|(_, one)| !one.rebuilding && !one.is_behind) {
            self.catch_up = CatchUp::Done;
        } else if let CatchUp::Starting = self.catch_up {
            self.catch_up = CatchUp::Since((self.env.clock)().mono);
        }
    }

    /// Returns whether the check fails.
    pub(super) fn is_catching_up(&self, details: &NodeDetails) -> bool {
        let has_sources = |id: PartitionId| {
            let mut sources = std::iter::once(id).chain(self.config.peer_partitions(id));
            sources.all(|id| unavailable_reason(id, &self.router, details).is_none())
        };
        self.voters(details).any(|(id, replica)| match self.catch_up {
            _ if replica.rebuilding && !self.config.class_of(id).is_eventual() => true,
            // A node that has just started may not have found its sources yet.
            CatchUp::Since(at) if replica.rebuilding || replica.is_behind => {
                self.is_recent(at) || has_sources(id)
            }
            _ => false,
        })
    }

    /// Returns the local replicas on which the map counts.
    fn voters<'a>(
        &self,
        details: &'a NodeDetails,
    ) -> impl Iterator<Item = (PartitionId, &'a PartitionReport)> + use<'a> {
        let (map, own) = (self.router.map(), self.own.id);
        let all = details.partitions.iter().map(|one| (PartitionId(one.id), one));
        all.filter(move |(id, replica)| {
            !replica.is_spare && map.placement.replicas(*id).contains(&own) && map.is_used(*id)
        })
    }
}
