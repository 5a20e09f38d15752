//! Decides the fate of unverified replicas, which may have lost acknowledged writes in a machine
//! crash.
//!
//! If writes are acknowledged before they are synced, a process crash loses nothing, because the
//! kernel has the data. A machine crash loses the tail of the log, although other replicas rely on
//! this one to hold it. Such a replica takes no part in Raft until it knows how many others are
//! affected:
//!
//! - If enough **verified** replicas remain to elect a leader, this replica is *replaced*. It
//!   rejoins as a new member and catches up from them.
//! - If a majority is unverified, this replica is *trusted* and continues with its current log.
//!   Writes that only this majority held are lost, as the table's durability level permits. Waiting
//!   would not recover them.
//!
//! For example, nodes 1 and 2 acknowledge entry 10, and node 2 loses it in a power failure. If node
//! 2 voted as before, it could elect node 3, which never had the entry. As node 2 is replaced, a
//! leader needs the vote of node 1, and entry 10 survives.
//!
//! If too few nodes are reachable to decide, the partition has no quorum anyway. A replaced replica
//! counts as unverified until it becomes a voter, because its former identity still counts towards
//! the quorum until then.

use quorate_base::ids::{NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// The decision about an unverified replica, which may have lost acknowledged writes in a machine
/// crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaDecision {
    /// The replica rejoins as a new member, because a verified majority remains.
    Replace,
    /// The replica continues with its current log, because a majority is unverified and waiting
    /// would recover nothing.
    Trust,
}

/// One node's replicas that may have lost acknowledged writes, with the reports from other nodes
/// that decide whether to replace or trust each.
#[derive(Debug, Default)]
pub struct UnverifiedReplicas {
    /// For each undecided partition, the other nodes that have a replica.
    undecided: BTreeMap<PartitionId, Vec<NodeId>>,
    /// The unverified partitions of each reachable node. `None` means that all are unverified.
    known: BTreeMap<NodeId, Option<BTreeSet<PartitionId>>>,
}

impl UnverifiedReplicas {
    /// Creates the state from this node's unverified partitions, each with the other nodes that
    /// have a replica.
    pub fn new(open: impl IntoIterator<Item = (PartitionId, Vec<NodeId>)>) -> UnverifiedReplicas {
        UnverifiedReplicas { undecided: open.into_iter().collect(), known: BTreeMap::new() }
    }

    /// Updates the other nodes of the undecided partitions. `others` returns `None` for a partition
    /// that this node no longer holds.
    pub fn set_others(&mut self, others: impl Fn(PartitionId) -> Option<Vec<NodeId>>) {
        self.undecided = self.undecided.keys().filter_map(|id| Some((*id, others(*id)?))).collect();
    }

    /// Records that a node is reachable and which of its replicas are unverified. `None` means all
    /// of them, because the node started without data.
    pub fn on_connected(&mut self, node: NodeId, unverified: Option<&[PartitionId]>) {
        self.known.insert(node, unverified.map(|list| list.iter().copied().collect()));
    }

    /// Records that a reachable node's replicas of these partitions are now verified.
    pub fn on_verified(&mut self, node: NodeId, partitions: &[PartitionId]) {
        if let Some(Some(unverified)) = self.known.get_mut(&node) {
            unverified.retain(|partition| !partitions.contains(partition));
        }
    }

    /// Forgets the report of a node that has become unreachable.
    pub fn on_disconnected(&mut self, node: NodeId) {
        self.known.remove(&node);
    }

    /// Removes and returns the partitions that can be decided now: `Replace` if a majority of the
    /// replicas is known to be verified, or `Trust` if a majority is known to be unverified.
    pub fn decide(&mut self) -> Vec<(PartitionId, ReplicaDecision)> {
        let known = &self.known;
        let decided: Vec<_> = self
            .undecided
            .iter()
            .filter_map(|(&id, others)| Some((id, decision(id, others, known)?)))
            .collect();
        for (id, _) in &decided {
            self.undecided.remove(id);
        }
        decided
    }
}

fn decision(
    id: PartitionId,
    others: &[NodeId],
    known: &BTreeMap<NodeId, Option<BTreeSet<PartitionId>>>,
) -> Option<ReplicaDecision> {
    let majority = others.len().div_ceil(2) + 1;
    let met = others.iter().filter_map(|node| known.get(node));
    let verified = met.clone().filter(|list| list.as_ref().is_some_and(|list| !list.contains(&id)));
    let verified = verified.count();
    // Count this replica too.
    let unverified = met.count() - verified + 1;
    if verified >= majority {
        Some(ReplicaDecision::Replace)
    } else if unverified >= majority {
        Some(ReplicaDecision::Trust)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(7);

    fn suspects(others: &[u16]) -> UnverifiedReplicas {
        UnverifiedReplicas::new([(P, others.iter().map(|node| NodeId(*node)).collect())])
    }

    #[test]
    fn verified_majority_replaces_replica() {
        let mut suspects = suspects(&[2, 3]);
        assert_eq!(suspects.decide(), []);
        suspects.on_connected(NodeId(2), Some(&[]));
        assert_eq!(suspects.decide(), [], "one of three is not a quorum");
        suspects.on_connected(NodeId(9), Some(&[]));
        assert_eq!(suspects.decide(), [], "no replica of the partition");
        suspects.on_connected(NodeId(3), Some(&[PartitionId(1)]));
        assert_eq!(suspects.decide(), [(P, ReplicaDecision::Replace)]);
        assert_eq!(suspects.decide(), [], "once is enough");
    }

    #[test]
    fn unverified_majority_is_trusted() {
        for unverified in [Some(&[P][..]), None] {
            let mut suspects = suspects(&[2, 3]);
            suspects.on_connected(NodeId(2), unverified);
            assert_eq!(suspects.decide(), [(P, ReplicaDecision::Trust)]);
        }
    }

    #[test]
    fn promoted_learner_counts_as_verified_and_lost_node_does_not() {
        let mut suspects = suspects(&[2, 3, 4, 5]);
        suspects.on_connected(NodeId(2), Some(&[P]));
        suspects.on_connected(NodeId(3), Some(&[]));
        suspects.on_connected(NodeId(4), Some(&[]));
        assert_eq!(
            suspects.decide(),
            [],
            "two of five are not a quorum, and two unverified replicas are too few"
        );
        suspects.on_disconnected(NodeId(4));
        suspects.on_verified(NodeId(2), &[P]);
        assert_eq!(suspects.decide(), []);
        suspects.on_connected(NodeId(5), Some(&[]));
        assert_eq!(suspects.decide(), [(P, ReplicaDecision::Replace)]);
    }
}
