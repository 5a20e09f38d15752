//! A node's judgement of its own partitions: which it can serve, and whether it has their data.
//!
//! A rolling restart stops the next node as soon as the previous one is ready. A node with an empty
//! disk can forward commands within a second, but its replicas count for no quorum until they have
//! been copied. If it were ready by then, replacing two disks in a row could cost partitions their
//! quorum.
//!
//! | A replica that | Fails the readiness check `replicas` |
//! | --- | --- |
//! | Replaces a lost voter | Until it votes |
//! | Lags after a restart, or is an empty copy of an eventually consistent table | Until it has caught up, while the replicas it copies from are available |
//! | Is being moved between nodes, or stays a learner after `admin recover` | Never, because no quorum counts on it |
//!
//! The second row applies only until the node first catches up after its start. A burst of writes
//! or a new table thus cannot take all nodes out of a load balancer. Nor can a partition that has
//! lost its quorum.

use crate::status::ReplicaStatus;
use quorate_base::class::Class;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::schema::Schema;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::node_health::UnavailablePartition;
use std::collections::BTreeSet;

/// The cluster as one node sees it at one sample.
pub struct LocalView<'a> {
    /// The node.
    pub own: NodeId,
    /// The node's map.
    pub map: &'a ClusterMap,
    /// The map's schema, with the current replica counts.
    pub schema: &'a Schema,
    /// The partitions that store a table or the catalog.
    pub used: Vec<PartitionId>,
    /// Returns the node to which a partition's requests go.
    pub route: Box<dyn Fn(PartitionId) -> NodeId + 'a>,
    /// The node's replicas, ordered by partition.
    pub replicas: &'a [ReplicaStatus],
    /// The connected nodes.
    pub linked: BTreeSet<NodeId>,
    /// The connected nodes that do not respond.
    pub suspected: &'a BTreeSet<NodeId>,
}

impl LocalView<'_> {
    /// Returns whether a node is this one, or is connected and responds.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.own || self.linked.contains(&node) && !self.suspected.contains(&node)
    }

    /// Returns whether clients can use the partition. One replica of an eventual table is enough.
    pub fn is_served(&self, id: PartitionId) -> bool {
        self.schema.copies_of(id).any(|id| self.unavailable_reason(id).is_none())
    }

    /// Returns the partitions that the node cannot serve. Each replica of an eventual table is
    /// listed separately, even if another replica can serve its keys.
    pub fn unavailable(&self) -> Vec<UnavailablePartition> {
        let describe = |&id: &PartitionId| {
            let mut reason = self.unavailable_reason(id)?;
            if self.class(id).is_eventual() {
                reason = format!("its replica on node {} is unavailable", (self.route)(id));
            }
            let tables = self.schema.tables_of(self.schema.range_of(id)).iter().map(Into::into);
            Some(UnavailablePartition { partition: id.0, tables: tables.collect(), reason })
        };
        self.used.iter().filter_map(describe).collect()
    }

    /// Returns how many of the partitions that the node leads lack an up-to-date replica.
    pub fn under_replicated(&self) -> usize {
        let lacks_replica = |one: &&ReplicaStatus| {
            let configured = self.map.placement.replicas(PartitionId(one.id));
            one.leads() && is_under_replicated(one, self.own, configured, &|node| self.is_up(node))
        };
        self.replicas.iter().filter(lacks_replica).count()
    }

    /// Returns whether the node can serve any partition that is replicated like the catalog. Tables
    /// with fewer replicas prove nothing: even an isolated node serves its share of them.
    fn has_quorum(&self) -> bool {
        let level = |id| (self.class(id).is_eventual(), self.class(id).replicas);
        self.used.iter().any(|id| level(*id) == level(self.map.catalog) && self.is_served(*id))
    }

    /// Returns the local replicas on which the map counts.
    fn voters(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.replicas.iter().filter(|replica| {
            let id = PartitionId(replica.id);
            !replica.is_spare
                && self.map.placement.replicas(id).contains(&self.own)
                && self.map.is_used(id)
        })
    }

    fn class(&self, id: PartitionId) -> Class {
        self.schema.class_of(id).unwrap_or(Class::IN_MEMORY)
    }

    /// Returns the reason why this node cannot serve a partition, if any. Either the leader is
    /// unknown or unreachable, or the leader lacks a majority or is not ready.
    fn unavailable_reason(&self, id: PartitionId) -> Option<String> {
        let is_lost = |node: NodeId| node != self.own && !self.linked.contains(&node);
        let at = self.replicas.binary_search_by_key(&id.0, |one| one.id);
        let here = at.ok().map(|at| &self.replicas[at]);
        let leader = match here {
            Some(here) => here.leader.map(NodeId),
            None => Some((self.route)(id)),
        };
        match (leader, here) {
            (None, _) => Some("it has no leader".into()),
            (Some(leader), Some(here)) if leader == self.own => {
                let near = here.voters.iter().filter(|node| self.is_up(NodeId(**node))).count();
                let majority = here.voters.len() / 2 + 1;
                match here.serving {
                    _ if near < majority => {
                        let voters = here.voters.len();
                        Some(format!(
                            "{near} of {voters} replicas are reachable, {majority} needed"
                        ))
                    }
                    false => Some("its leader is not ready yet".into()),
                    true => None,
                }
            }
            (Some(leader), _) if is_lost(leader) => {
                Some(format!("its leader, node {leader}, cannot be reached"))
            }
            (Some(leader), _) if !self.is_up(leader) => {
                Some(format!("its leader, node {leader}, is not responding"))
            }
            (Some(_), Some(_)) => None,
            // A node without a replica is not notified when the leader loses its quorum.
            (Some(_), None) => {
                let replicas = self.map.placement.replicas(id);
                let near = replicas.iter().filter(|node| self.is_up(**node)).count();
                (near <= replicas.len() / 2).then(|| "most of its replicas are unreachable".into())
            }
        }
    }
}

/// The past samples' part in a node's health. All times are ms of the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct HealthHistory {
    /// The time that an election may take.
    grace_ms: u64,
    quorum_seen_at: Option<u64>,
    catch_up: CatchUp,
}

/// The node's progress since its process started.
#[derive(Clone, Copy, Debug, Default)]
enum CatchUp {
    /// The node does not serve yet.
    #[default]
    Starting,
    /// The node has served since this time, in ms of the monotonic clock.
    Since(u64),
    /// All replicas have been up to date at the same time.
    Done,
}

impl HealthHistory {
    /// Creates the history of a new process, in which an election may take `grace_ms`.
    pub fn new(grace_ms: u64) -> HealthHistory {
        HealthHistory { grace_ms, quorum_seen_at: None, catch_up: CatchUp::default() }
    }

    /// Records a sample.
    pub fn observe(&mut self, view: &LocalView<'_>, is_formed: bool, now: u64) {
        if view.has_quorum() {
            self.quorum_seen_at = Some(now);
        }
        if !is_formed {
            return;
        }
        if view.voters().all(|one| !one.rebuilding && !one.is_behind) {
            self.catch_up = CatchUp::Done;
        } else if let CatchUp::Starting = self.catch_up {
            self.catch_up = CatchUp::Since(now);
        }
    }

    /// Returns whether the node has had no quorum for longer than an election takes. Without that
    /// delay, one election could remove all nodes from a load balancer.
    pub fn lacks_quorum(&self, now: u64) -> bool {
        self.quorum_seen_at.is_none_or(|at| now.saturating_sub(at) > self.grace_ms)
    }

    /// Returns whether the node fails the check `replicas`.
    pub fn is_catching_up(&self, view: &LocalView<'_>, now: u64) -> bool {
        view.voters().any(|replica| {
            let id = PartitionId(replica.id);
            match self.catch_up {
                _ if replica.rebuilding && !view.class(id).is_eventual() => true,
                // A node that has just started may not have found its sources yet.
                CatchUp::Since(at) if replica.rebuilding || replica.is_behind => {
                    now.saturating_sub(at) <= self.grace_ms
                        || view.schema.copies_of(id).all(|id| view.unavailable_reason(id).is_none())
                }
                _ => false,
            }
        })
    }
}

/// Returns whether node `own`, which leads a partition, reports it as under-replicated.
///
/// Every replica of an eventual table leads a partition of its own. Only the lowest working node
/// reports a missing replica, so that a sum over the nodes counts the keys once.
fn is_under_replicated(
    leader: &ReplicaStatus,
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
    use crate::status::PeerReplicaStatus;

    #[test]
    fn replica_that_is_being_replaced_does_not_count() {
        let nodes = [1, 2, 3].map(NodeId);
        let mut leader = ReplicaStatus { voters: vec![1, 2, 3], ..Default::default() };
        assert!(!is_under_replicated(&leader, NodeId(1), &nodes, &|_| true));
        leader.learners.push(3);
        assert!(is_under_replicated(&leader, NodeId(1), &nodes, &|_| true));
    }

    #[test]
    fn one_node_reports_a_missing_eventual_replica() {
        let reporters = |down: u16| {
            let reports = |own: &u16| {
                let others = (1..=3).filter(|node| node != own);
                let others = others.map(|node| PeerReplicaStatus {
                    node: Some(node),
                    lag_ms: 0,
                    ..Default::default()
                });
                let (voters, peer_replicas) = (vec![*own], others.collect());
                let replica = ReplicaStatus { voters, peer_replicas, ..Default::default() };
                is_under_replicated(&replica, NodeId(*own), &[NodeId(*own)], &|node| node.0 != down)
            };
            (1..=3).filter(|own| *own != down).filter(reports).collect::<Vec<_>>()
        };
        assert_eq!([0, 1, 3].map(reporters), [vec![], vec![2], vec![1]]);
    }
}
