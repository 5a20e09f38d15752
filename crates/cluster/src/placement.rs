//! The assignment of partitions to nodes, and the moves that are changing it.
//!
//! A partition's own Raft log decides its membership. The placement records the intent, and caches
//! the result. A [`Move`] replaces one replica, or changes the number of replicas:
//!
//! ```text
//!  no move ──▶ Copy ── the new voters are up to date ──▶ Switch ── the group changed ──▶ no move
//!               │                                          │
//!               └─ cancelled ─▶ no move                    └─ timed out ─▶ Abort ─▶ no move
//! ```
//!
//! No leader changes the voters during `Copy`, when the new replicas are learners, so that phase
//! can be cancelled at once. Afterwards, only the group knows its voters, so its leader must report
//! the outcome.
//!
//! The switch is one joint configuration, however many replicas change. Growing from one voter to
//! three therefore never passes through two, where the loss of either would stop the partition.

use quorate_base::error::Damaged;
use quorate_base::ids::{NodeId, PartitionId, ReplicaId, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The assignment of every partition, except the virtual ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Placement {
    pub(crate) assignments: BTreeMap<PartitionId, Assignment>,
}

/// The replicas of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The nodes of the voters, with the preferred leader first. The list changes after a move has
    /// finished.
    pub replicas: Vec<NodeId>,
    /// For each node that received the partition in a move, the [`Move::id`]. It distinguishes a
    /// replica from an earlier one on the same node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub since: BTreeMap<NodeId, u64>,
    /// The first voters of a group that was added to a running cluster, until its first move. Each
    /// has the generation of a data directory, so a node that loses its disk does not found the
    /// group twice.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub founders: Vec<ReplicaId>,
    /// The lowest term in which a node may claim to lead. It is set when an in-memory partition is
    /// abandoned, because its new node holds no election that could outrank the old node's claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lowest_term: Option<Term>,
    /// The move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
    /// The size of one replica in bytes, as of the last measurement.
    pub bytes: u64,
    /// The part of `bytes` that eviction can free.
    pub evictable: u64,
    /// The operations per second at the leader, as of the last measurement.
    pub load: u64,
}

/// A change of a partition's voters, which takes effect in one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The revision of the cluster map that started the move.
    pub id: u64,
    /// The nodes that lose their replicas.
    pub from: Vec<NodeId>,
    /// The nodes that gain a replica.
    pub to: Vec<NodeId>,
    /// The step that the partition's leader must carry out.
    pub phase: MovePhase,
    /// The term of the only leader that may switch the voters, or 0 during the copy. A later leader
    /// with an old map thus cannot carry out a move that has been aborted.
    pub term: u64,
    /// Whether one of the partition's replicas is unreachable. The move then ignores the rate
    /// limit.
    pub is_repair: bool,
}

/// A step of a [`Move`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// The new replicas join as learners, and receive the data.
    Copy,
    /// The new replicas become voters, and the old ones leave.
    Switch,
    /// The new replicas are removed, unless they are already voters.
    Abort,
}

/// The result of a [`MovePhase`], as the partition's leader reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveResult {
    /// The leader of this term is ready to switch the voters.
    Copied(u64),
    /// The group has committed its new voters.
    Switched,
    /// The group has its old voters, and no learner on a destination.
    Aborted,
}

impl Assignment {
    /// Returns the nodes that are receiving a replica.
    pub fn incoming(&self) -> &[NodeId] {
        self.moving.as_ref().map_or(&[], |moving| &moving.to)
    }

    /// Returns the revision that assigned the partition to a node, which is 0 for a founding
    /// replica. Returns `None` if the node neither holds nor receives a replica.
    pub fn since(&self, node: NodeId) -> Option<u64> {
        match self.moving.as_ref().filter(|moving| moving.to.contains(&node)) {
            Some(moving) => Some(moving.id),
            None => self.replicas.contains(&node).then(|| *self.since.get(&node).unwrap_or(&0)),
        }
    }

    /// Returns the voters that the partition has after the move in progress.
    pub fn replicas_after_move(&self) -> Vec<NodeId> {
        self.moving.as_ref().map_or(self.replicas.clone(), |moving| moving.apply(&self.replicas))
    }

    /// Returns whether there is at least one replica, and the move fits the replicas.
    pub(crate) fn is_valid(&self) -> bool {
        let is_replica = |node: &NodeId| self.replicas.contains(node);
        is_valid_replica_list(&self.replicas)
            && is_valid_replica_list(&self.replicas_after_move())
            && self.founders.iter().all(|founder| is_replica(&founder.node()))
            && self.moving.as_ref().is_none_or(|Move { from, to, .. }| {
                from.iter().all(is_replica) && !to.iter().any(is_replica)
            })
    }
}

impl Move {
    /// Returns `replicas` after this move. A new replica takes the position of one that leaves.
    pub fn apply(&self, replicas: &[NodeId]) -> Vec<NodeId> {
        let mut arriving = self.to.iter().copied();
        let replace =
            |node: &NodeId| if self.from.contains(node) { arriving.next() } else { Some(*node) };
        let mut after: Vec<NodeId> = replicas.iter().filter_map(replace).collect();
        after.extend(arriving);
        after
    }
}

/// Returns the first term of the group that moves an in-memory partition, from the revision of the
/// cluster map that starts the move. It exceeds the terms of all earlier moves.
pub fn first_term_at(revision: u64) -> Term {
    Term(revision << 16)
}

/// Returns whether a group may switch from the voters `before` to the voters `after`.
///
/// Both sets need a healthy quorum. The new set must also tolerate as many further failures as the
/// old one, unless it is too small for that even when fully healthy. For example, five healthy
/// voters tolerate two failures. They can shrink to three only if all three are healthy.
pub fn is_safe_switch<T>(before: &[T], after: &[T], is_healthy: impl Fn(&T) -> bool) -> bool {
    let spare = |voters: &[T]| {
        voters.iter().filter(|voter| is_healthy(voter)).count().checked_sub(voters.len() / 2 + 1)
    };
    let most = after.len().saturating_sub(1) / 2;
    spare(before).zip(spare(after)).is_some_and(|(before, after)| after >= before.min(most))
}

impl Placement {
    /// Creates a placement from each partition's nodes, indexed by partition id.
    ///
    /// # Panics
    /// Panics if a partition has no node, or lists a node twice.
    pub fn new(replicas: Vec<Vec<NodeId>>) -> Placement {
        let assign = |replicas| Assignment { replicas, ..Assignment::default() };
        Placement::of(replicas.into_iter().map(assign).collect())
    }

    /// Creates a placement from each partition's assignment.
    ///
    /// # Panics
    /// Panics if an assignment is invalid.
    pub fn of(assignments: Vec<Assignment>) -> Placement {
        assert!(
            assignments.iter().all(Assignment::is_valid),
            "a partition's nodes must be non-empty and distinct"
        );
        Placement { assignments: (0..).map(PartitionId).zip(assignments).collect() }
    }

    /// Returns the number of partitions.
    pub fn len(&self) -> usize {
        self.assignments.len()
    }

    /// Returns whether there are no partitions.
    pub fn is_empty(&self) -> bool {
        self.assignments.is_empty()
    }

    /// Returns a partition's assignment, or `None` if the partition does not exist.
    #[inline]
    pub fn assignment(&self, partition: PartitionId) -> Option<&Assignment> {
        self.assignments.get(&partition)
    }

    /// Returns all partitions with their assignments, in order.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, &Assignment)> {
        self.assignments.iter().map(|(id, assignment)| (*id, assignment))
    }

    /// Returns the nodes of a partition's voters, or an empty slice if it does not exist.
    #[inline]
    pub fn replicas(&self, partition: PartitionId) -> &[NodeId] {
        self.assignment(partition).map_or(&[], |assignment| &assignment.replicas)
    }

    /// Returns whether a node holds or receives a replica of a partition.
    #[inline]
    pub fn holds(&self, partition: PartitionId, node: NodeId) -> bool {
        let holds =
            |one: &Assignment| one.replicas.contains(&node) || one.incoming().contains(&node);
        self.assignment(partition).is_some_and(holds)
    }

    /// Returns a partition's preferred leader.
    pub fn preferred(&self, partition: PartitionId) -> Option<NodeId> {
        self.replicas(partition).first().copied()
    }

    /// Returns whether a partition has several replicas, so that a lost leader can be replaced.
    pub fn is_replicated(&self, partition: PartitionId) -> bool {
        self.replicas(partition).len() > 1
    }

    /// Returns all partition ids in order.
    pub fn partitions(&self) -> impl DoubleEndedIterator<Item = PartitionId> + Clone + use<> {
        Vec::from_iter(self.assignments.keys().copied()).into_iter()
    }

    /// Returns the partitions of which a node holds or receives a replica.
    pub fn held_by(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + Clone {
        self.partitions().filter(move |id| self.holds(*id, node))
    }

    /// Checks that this placement has the same partition count and replica counts as `expected`,
    /// and names only existing nodes.
    ///
    /// # Errors
    /// Returns a short description of the first mismatch.
    pub fn check(
        &self,
        expected: &Placement,
        is_node: impl Fn(NodeId) -> bool,
    ) -> Result<(), Damaged> {
        if self.len() != expected.len() {
            return Err(Damaged(format!(
                "found {} partitions, expected {}",
                self.len(),
                expected.len()
            )));
        }
        for id in self.partitions() {
            let (nodes, replicas) = (self.replicas(id), expected.replicas(id).len());
            if let Some(node) = nodes.iter().find(|node| !is_node(**node)) {
                return Err(Damaged(format!("node {node} is not in cluster.yaml")));
            }
            if nodes.len() != replicas {
                let found = nodes.len();
                return Err(Damaged(format!(
                    "partition {id} has {found} replicas, expected {replicas}"
                )));
            }
        }
        Ok(())
    }

    /// Parses the text that [`Placement`]'s `Display` implementation produces.
    ///
    /// # Errors
    /// Returns a short description if the text is malformed.
    pub fn parse(text: &str) -> Result<Placement, Damaged> {
        let node =
            |word: &str| word.parse().map(NodeId).map_err(|_| format!("invalid node id {word:?}"));
        let mut replicas = Vec::new();
        for (partition, nodes) in text.split_whitespace().enumerate() {
            let nodes: Vec<NodeId> = nodes.split(',').map(node).collect::<Result<_, _>>()?;
            if !is_valid_replica_list(&nodes) {
                return Err(Damaged(format!("partition {partition} has two replicas on one node")));
            }
            replicas.push(nodes);
        }
        Ok(Placement::new(replicas))
    }
}

fn is_valid_replica_list(nodes: &[NodeId]) -> bool {
    !nodes.is_empty() && (1..nodes.len()).all(|at| !nodes[..at].contains(&nodes[at]))
}

/// Formats each partition's nodes as they are stored in the data directory: `1,2,3 2,3,1 3,1,2`.
impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, assignment) in self.assignments.values().enumerate() {
            let nodes: Vec<String> = assignment.replicas.iter().map(NodeId::to_string).collect();
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{}", nodes.join(","))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(1);

    fn placement() -> Placement {
        Placement::parse("1,2,3 2,3,1 3").unwrap()
    }

    #[test]
    fn placement_parses_and_formats() {
        let placement = placement();
        assert_eq!(placement.to_string(), "1,2,3 2,3,1 3");
        assert_eq!(placement.replicas(P), [NodeId(2), NodeId(3), NodeId(1)]);
        assert_eq!(placement.preferred(P), Some(NodeId(2)));
        assert!(placement.is_replicated(P) && !placement.is_replicated(PartitionId(2)));
        let held: Vec<u32> = placement.held_by(NodeId(2)).map(|id| id.0).collect();
        assert_eq!(held, [0, 1]);
        assert_eq!((placement.len(), placement.replicas(PartitionId(3))), (3, &[][..]));
        for (text, reason) in [
            ("1,x", "invalid node id \"x\""),
            ("1 2,2", "partition 1 has two replicas on one node"),
        ] {
            assert_eq!(Placement::parse(text), Err(reason.into()));
        }
    }

    #[test]
    fn switch_never_lowers_the_number_of_failures_that_a_group_survives() {
        // A capital letter is a healthy voter.
        for (before, after, is_safe) in [
            ("A", "ABC", true),
            ("ABc", "A", true),
            ("ABc", "c", false),
            ("ABc", "DBc", true),
            ("ABCDe", "ABC", true),
            ("ABCDe", "ABe", false),
            ("ABCde", "ABe", true),
            ("Abc", "A", false),
        ] {
            let found = is_safe_switch(before.as_bytes(), after.as_bytes(), u8::is_ascii_uppercase);
            assert_eq!(found, is_safe, "{before} to {after}");
        }
    }

    #[test]
    fn check_rejects_mismatched_placement() {
        let check = |text: &str| {
            Placement::parse(text).unwrap().check(&placement(), |node| (1..=4).contains(&node.0))
        };
        assert_eq!(check("4,2,1 3,2,1 2"), Ok(()), "moved");
        for (text, reason) in [
            ("1,2,3 2,3,1", "found 2 partitions, expected 3"),
            ("1,2,3 2,3,1 5", "node 5 is not in cluster.yaml"),
            ("1,2,3 2,3 3", "partition 1 has 2 replicas, expected 3"),
            ("1,2,3 2,3,1 3,1", "partition 2 has 2 replicas, expected 1"),
        ] {
            assert_eq!(check(text), Err(reason.into()));
        }
    }
}
