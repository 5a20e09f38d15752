//! The cluster map: one versioned record of the members and of the placement of all partitions.
//!
//! `cluster.yaml` creates the first map. Later revisions are written to the catalog with a
//! compare-and-swap, and spread from node to node. Each node persists a revision before it acts on
//! it. Requests never consult the catalog, so its failure stops only changes to the map.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`edit`] | Whether a request of an operator or of a joining node is safe |
//! | [`planner`] | Where the replicas and leaders should be |
//! | [`controller`] | The next revision, from the plan and the nodes' reports |
//!
//! # Example: a fourth node
//!
//! | Revision | Change | Made by |
//! | --- | --- | --- |
//! | 2 | Node 4 is `joining`. | The node that received its request |
//! | 3 | Node 4 is `active`. | The controller, once node 4 has reported |
//! | 4 | Partition 0 is copied from node 1 to node 4. | The controller, from the plan |
//! | 5 | Partition 0 switches its voters. | The controller, once the learner has caught up |
//! | 6 | Partition 0 is on nodes 4, 2 and 3. Node 1 deletes its replica. | The controller |

pub mod controller;
pub mod edit;
pub mod planner;
#[cfg(test)]
mod tests;

use self::controller::PollReport;
use crate::placement::{Assignment, Placement};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::node::Node;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The exclusive upper bound on a revision, which leaves room to keep counting.
const REVISION_MAX: u64 = 1 << 56;

/// The members of a cluster, and the placement of its partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// A number that increases with every change. The first map has revision 1.
    pub revision: u64,
    /// The revision in which the [voters](ClusterMap::voters) last changed.
    pub voters_revision: u64,
    /// The nodes of the cluster.
    pub members: BTreeMap<NodeId, Member>,
    /// The ids of all removed nodes, which are never used again.
    pub removed: BTreeSet<NodeId>,
    /// The partition that stores the map, the users and the scripts.
    pub catalog: PartitionId,
    /// The storage classes. Each has an equal share of the partitions, in order.
    pub classes: Vec<ClassPolicy>,
    /// The replicas of each partition.
    pub placement: Placement,
    /// The operator's settings for moves.
    pub moves: MovePolicy,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's addresses and zone.
    pub node: Node,
    /// The node's stage of membership.
    pub state: MemberState,
    /// Whether the node has been unreachable for [`MovePolicy::rebuild_after_ms`].
    pub is_dead: bool,
    /// The memory limit of the node's tables in bytes, or 0 if it is unknown or unlimited.
    pub capacity: u64,
}

/// A node's stage of membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The node may connect and serve clients, but has no replicas and counts for no majority.
    Joining,
    /// The node has its share of the replicas and leaders.
    Active,
    /// The node keeps its replicas, but gives up its leaders and clients.
    Drained,
    /// The node gives up everything, and is then removed.
    Leaving,
}

/// The replication of one storage class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassPolicy {
    /// The number of replicas that each partition should have.
    pub replicas: u8,
    /// Whether the class's replicas can move to other nodes.
    pub is_movable: bool,
}

/// The operator's settings for moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePolicy {
    /// The maximum rate at which a node sends snapshots to one other node, in bytes per second.
    pub rate: u64,
    /// The time in ms after which the replicas of an unreachable node are rebuilt elsewhere.
    pub rebuild_after_ms: u64,
    /// Whether no further moves may start.
    pub is_paused: bool,
}

/// The messages that nodes exchange about the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapMessage {
    /// The sender's latest revision, or 0 if it has only the map of its own `cluster.yaml`.
    Has(u64),
    /// A map, in the format of [`ClusterMap::text`].
    Map(String),
    /// A request for a report.
    Poll,
    /// The response to a poll.
    Report(PollReport),
}

impl Member {
    /// Creates a member without measurements.
    pub fn new(node: Node, state: MemberState) -> Member {
        Member { node, state, is_dead: false, capacity: 0 }
    }

    /// Returns whether the node should keep and receive replicas.
    pub fn may_hold(&self) -> bool {
        matches!(self.state, MemberState::Active | MemberState::Drained) && !self.is_dead
    }

    /// Returns whether the node gives up its leaders and clients.
    pub fn is_drained(&self) -> bool {
        matches!(self.state, MemberState::Drained | MemberState::Leaving)
    }
}

impl ClusterMap {
    /// Creates the first map of a cluster.
    pub fn new(
        nodes: &[Node],
        classes: Vec<ClassPolicy>,
        catalog: PartitionId,
        placement: Placement,
        moves: MovePolicy,
    ) -> ClusterMap {
        let member = |node: &Node| (node.id, Member::new(node.clone(), MemberState::Active));
        ClusterMap {
            revision: 1,
            voters_revision: 1,
            members: nodes.iter().map(member).collect(),
            removed: BTreeSet::new(),
            catalog,
            classes,
            placement,
            moves,
        }
    }

    /// Returns the map as one line of JSON, which is its format in the catalog and on disk.
    pub fn text(&self) -> String {
        // Serialisation fails only for map keys that are neither strings nor numbers.
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }

    /// Parses the output of [`ClusterMap::text`]. Returns `None` if the map is malformed or
    /// inconsistent.
    pub fn parse(text: &[u8]) -> Option<ClusterMap> {
        serde_json::from_slice(text).ok().filter(ClusterMap::is_valid)
    }

    fn is_valid(&self) -> bool {
        let names_members = |assignment: &Assignment| {
            let mut nodes = assignment.replicas.iter().copied().chain(assignment.incoming());
            assignment.is_valid() && nodes.all(|node| self.members.contains_key(&node))
        };
        let is_member = |(id, member): (&NodeId, &Member)| {
            member.node.id == *id && id.0 != 0 && !self.removed.contains(id)
        };
        (1..REVISION_MAX).contains(&self.revision)
            && self.members.iter().all(is_member)
            && self.voters().next().is_some()
            && (1..=usize::from(u16::MAX)).contains(&self.placement.len())
            && self.placement.len().is_multiple_of(self.classes.len())
            && self.catalog.index() < self.placement.len()
            && self.placement.assignments.iter().all(names_members)
            && self.classes.iter().all(|class| class.replicas > 0)
            && self.moves.rate > 0
    }

    /// Returns whether both maps have the same partitions, as all maps of one cluster do.
    pub fn has_layout_of(&self, other: &ClusterMap) -> bool {
        let movable = |map: &ClusterMap| -> Vec<bool> {
            map.classes.iter().map(|class| class.is_movable).collect()
        };
        (self.placement.len(), self.catalog) == (other.placement.len(), other.catalog)
            && movable(self) == movable(other)
    }

    /// Returns the nodes that count towards a majority of the cluster: all but the joining ones.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.members.values().filter(|member| member.state != MemberState::Joining);
        voters.map(|member| member.node.id)
    }

    /// Returns the number of partitions in each storage class.
    pub fn partitions_per_class(&self) -> usize {
        self.placement.len() / self.classes.len()
    }

    /// Returns the policy of a partition's storage class.
    pub fn class_of(&self, partition: PartitionId) -> ClassPolicy {
        self.classes[partition.index() / self.partitions_per_class()]
    }

    /// Returns the number of voters that every partition of a storage class currently has.
    pub fn current_replicas(&self, class: usize) -> u8 {
        let assignments = self.placement.assignments.chunks(self.partitions_per_class()).nth(class);
        assignments.into_iter().flatten().map(|one| one.replicas.len() as u8).min().unwrap_or(1)
    }

    /// Returns whether a node is being decommissioned and has no replica left.
    pub fn is_vacated(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.state == MemberState::Leaving)
            && self.placement.held_by(node).next().is_none()
    }
}
