//! A Bucket's view of the other nodes.

use quorate_base::ids::{AnnouncedReplica, Incarnation, NodeId, PartitionId, ReplicaId};
use quorate_cluster::placement::Assignment;
use quorate_cluster::topology::Topology;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The local view of the cluster: topology, incarnations and reachability of nodes.
#[derive(Clone, Debug)]
pub struct Liveness {
    /// The replicas and leader of each partition, shared by the whole node.
    pub topology: Arc<Topology>,
    pub(crate) announcements: Announcements,
    /// The latest known incarnation of each node.
    pub incarnations: BTreeMap<NodeId, Incarnation>,
    /// Nodes that are currently unreachable.
    pub unreachable: BTreeSet<NodeId>,
    /// Nodes that are connected but unresponsive. Their processes may still be running.
    pub suspected: BTreeSet<NodeId>,
    /// Incarnations that are known to have exited.
    pub ended: BTreeSet<(NodeId, Incarnation)>,
}

impl Liveness {
    /// Creates a view that contains only the topology.
    pub fn new(topology: Arc<Topology>) -> Liveness {
        Liveness {
            topology,
            announcements: Announcements::default(),
            incarnations: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            suspected: BTreeSet::new(),
            ended: BTreeSet::new(),
        }
    }

    /// Returns the node that leads a partition.
    pub fn leader_of(&self, partition: PartitionId) -> Option<NodeId> {
        self.topology.leader(partition)
    }

    /// Records that this incarnation of a node is reachable. Its earlier incarnations have
    /// therefore exited.
    pub(crate) fn mark_alive(&mut self, node: NodeId, incarnation: Incarnation) {
        let known = self.incarnations.entry(node).or_insert(incarnation);
        *known = incarnation.max(*known);
        self.unreachable.remove(&node);
        self.suspected.remove(&node);
    }

    /// Returns whether a node is unreachable or unresponsive.
    pub(crate) fn is_unavailable(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node) || self.suspected.contains(&node)
    }

    /// Returns whether a node is connected and responsive. A node that has never connected is
    /// neither available nor unavailable.
    pub(crate) fn is_available(&self, node: NodeId) -> bool {
        self.incarnations.contains_key(&node) && !self.is_unavailable(node)
    }

    /// Returns the other nodes that are connected and responsive.
    pub(crate) fn available(&self) -> impl Iterator<Item = NodeId> {
        self.incarnations.keys().copied().filter(|node| !self.is_unavailable(*node))
    }

    /// Records that an incarnation of a node has exited.
    pub(crate) fn mark_exited(&mut self, node: NodeId, incarnation: Incarnation) {
        self.unreachable.insert(node);
        self.ended.insert((node, incarnation));
        // Keep only the latest incarnation. Earlier ones are recognised by their smaller numbers.
        self.ended.retain(|(other, ended)| *other != node || *ended >= incarnation);
    }

    /// Returns whether this incarnation of the node is known to have exited.
    pub(crate) fn has_exited(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.incarnations.get(&node).is_some_and(|latest| *latest > incarnation)
            || self.ended.contains(&(node, incarnation))
    }

    /// Returns whether a partition is moving, or has left the node on which the cluster placed it.
    pub(crate) fn has_moved(&self, partition: PartitionId) -> bool {
        let placement = self.topology.placement();
        placement
            .assignment(partition)
            .is_some_and(|one| one.moving.is_some() || !one.since.is_empty())
    }

    /// Returns whether `primary` has lost its decisions, because it is an in-memory partition and
    /// incarnation `primary_incarnation` of its node has exited.
    ///
    /// If the partition has moved, `primary_incarnation` may refer to its previous node, and cannot
    /// be compared with the current node's incarnations. The result is then true only if the
    /// current node's latest incarnation has exited.
    pub(crate) fn primary_lost_state(
        &self,
        primary: PartitionId,
        primary_incarnation: Incarnation,
    ) -> bool {
        let placement = self.topology.placement();
        let is_logged = primary_incarnation == Incarnation::REPLICATED
            || placement.assignment(primary).is_some_and(|one| one.moving.is_some());
        let Some(home) = self.leader_of(primary).filter(|_| !is_logged) else { return false };
        match self.has_moved(primary) {
            true => self.incarnations.get(&home).is_some_and(|last| self.has_exited(home, *last)),
            false => self.has_exited(home, primary_incarnation),
        }
    }
}

/// The latest replica that each other node has announced for each partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Announcements(BTreeMap<(PartitionId, NodeId), AnnouncedReplica>);

impl Announcements {
    pub(crate) fn record(&mut self, node: NodeId, replica: AnnouncedReplica) {
        let known = self.0.entry((replica.partition, node)).or_insert(replica);
        if replica.generation > known.generation {
            *known = replica;
        }
    }

    pub(crate) fn forget(&mut self, is_deleted: impl Fn(PartitionId) -> bool) {
        self.0.retain(|(id, _), _| !is_deleted(*id));
    }

    /// Returns whether a replica may still exist, because its node has announced no later one.
    pub(crate) fn is_current(&self, partition: PartitionId, id: ReplicaId) -> bool {
        self.0.get(&(partition, id.node())).is_none_or(|known| id.generation() >= known.generation)
    }

    /// Returns the replica that a node has announced for its place in `assignment`.
    pub(crate) fn of(
        &self,
        partition: PartitionId,
        assignment: &Assignment,
        node: NodeId,
    ) -> Option<ReplicaId> {
        let known = self.0.get(&(partition, node))?;
        (assignment.since(node) == Some(known.since))
            .then(|| ReplicaId::new(node, known.generation))
    }
}
