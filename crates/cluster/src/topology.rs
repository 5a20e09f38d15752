//! A node's single source of truth for the replicas and the leader of each partition.
//!
//! The **placement** lists the nodes that hold each partition, and its preferred leader. It is
//! computed once, when the cluster is formed, and stored in the data directory. It is never
//! recomputed, so an existing cluster's placement may differ from that of a new one.
//!
//! The **topology** adds the current leaders, as far as this node knows them. Leader announcements
//! can be late, duplicated or reordered, so only one with a later term has an effect. Every change
//! increments the **epoch**, which invalidates derived data such as cached routes.
//!
//! ```text
//!  raft groups, other nodes ── (partition, node, term) ──▶ Topology ──▶ routes, cached by epoch
//!                                                             │
//!                                    views: the Coordinator, a worker thread's partitions
//! ```
//!
//! All actors of a node share one topology. A core that makes decisions from it has a private
//! *view*, which receives the same announcements as messages. The view therefore never changes
//! while the core handles a message.

use quorate_base::ids::{NodeId, PartitionId, Term};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The nodes that hold a replica of each partition, with the preferred leader first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    replicas: Vec<Vec<NodeId>>,
}

impl Placement {
    /// Creates a placement from each partition's nodes, indexed by partition id.
    ///
    /// # Panics
    /// Panics if a partition has no node, or lists a node twice.
    pub fn new(replicas: Vec<Vec<NodeId>>) -> Placement {
        assert!(
            replicas.iter().all(|nodes| is_valid_replica_list(nodes)),
            "a partition's nodes must be non-empty and distinct"
        );
        Placement { replicas }
    }

    /// Returns the number of partitions.
    pub fn len(&self) -> usize {
        self.replicas.len()
    }

    /// Returns whether there are no partitions.
    pub fn is_empty(&self) -> bool {
        self.replicas.is_empty()
    }

    /// Returns the nodes that hold a partition, or an empty slice if it does not exist.
    #[inline]
    pub fn replicas(&self, partition: PartitionId) -> &[NodeId] {
        self.replicas.get(partition.index()).map_or(&[], Vec::as_slice)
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
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.replicas.len() as u16).map(PartitionId)
    }

    /// Returns the partitions of which a node holds a replica.
    pub fn held_by(&self, node: NodeId) -> impl Iterator<Item = PartitionId> {
        self.partitions().filter(move |id| self.replicas(*id).contains(&node))
    }

    /// Returns the index of the node's Bucket for each partition, or `None` where the node has no
    /// replica.
    ///
    /// The partitions are dealt out in the order of their preferred leaders, which spreads each
    /// node's leaders evenly. Nodes with equally many Buckets assign a partition to the same index,
    /// so its raft messages arrive on the thread that handles them.
    pub fn assign_to_buckets(&self, node: NodeId, buckets: usize) -> Vec<Option<usize>> {
        let mut order: Vec<PartitionId> = self.partitions().collect();
        order.sort_by_key(|id| self.preferred(*id));
        let mut placed = vec![None; self.len()];
        for (turn, id) in order.into_iter().enumerate() {
            placed[id.index()] = self.replicas(id).contains(&node).then_some(turn % buckets);
        }
        placed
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
    ) -> Result<(), String> {
        if self.len() != expected.len() {
            return Err(format!("found {} partitions, expected {}", self.len(), expected.len()));
        }
        for id in self.partitions() {
            let (nodes, replicas) = (self.replicas(id), expected.replicas(id).len());
            if let Some(node) = nodes.iter().find(|node| !is_node(**node)) {
                return Err(format!("node {node} is not in cluster.yaml"));
            }
            if nodes.len() != replicas {
                let found = nodes.len();
                return Err(format!("partition {id} has {found} replicas, expected {replicas}"));
            }
        }
        Ok(())
    }

    /// Parses the text that [`Placement`]'s `Display` implementation produces.
    ///
    /// # Errors
    /// Returns a short description if the text is malformed.
    pub fn parse(text: &str) -> Result<Placement, String> {
        let node =
            |word: &str| word.parse().map(NodeId).map_err(|_| format!("invalid node id {word:?}"));
        let mut replicas = Vec::new();
        for (partition, nodes) in text.split_whitespace().enumerate() {
            let nodes: Vec<NodeId> = nodes.split(',').map(node).collect::<Result<_, _>>()?;
            if !is_valid_replica_list(&nodes) {
                return Err(format!("partition {partition} has two replicas on one node"));
            }
            replicas.push(nodes);
        }
        Ok(Placement { replicas })
    }
}

fn is_valid_replica_list(nodes: &[NodeId]) -> bool {
    !nodes.is_empty() && (1..nodes.len()).all(|at| !nodes[..at].contains(&nodes[at]))
}

/// Formats each partition's nodes as they are stored in the data directory: `1,2,3 2,3,1 3,1,2`.
impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, nodes) in self.replicas.iter().enumerate() {
            let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{}", nodes.join(","))?;
        }
        Ok(())
    }
}

/// A leader and its term, packed into one number that is greater for later terms, so that an atomic
/// maximum keeps the newest leader.
#[derive(Clone, Copy)]
struct Leadership(u64);

impl Leadership {
    fn new(node: NodeId, term: Term) -> Leadership {
        Leadership(term.0 << 16 | u64::from(node.0))
    }

    fn node(self) -> NodeId {
        NodeId(self.0 as u16)
    }

    fn term(self) -> Term {
        Term(self.0 >> 16)
    }
}

/// The replicas and the last known leader of each partition.
#[derive(Debug)]
pub struct Topology {
    placement: Arc<Placement>,
    /// The packed [`Leadership`] of each partition.
    leaders: Vec<AtomicU64>,
    /// A counter that increases whenever cached routes become invalid.
    epoch: AtomicU64,
}

impl Topology {
    /// Creates a topology in which each partition is assumed to be led by its preferred leader, in
    /// term 0.
    pub fn new(placement: Arc<Placement>) -> Topology {
        let first = |id| placement.preferred(id).map_or(0, |node| Leadership::new(node, Term(0)).0);
        let leaders = placement.partitions().map(|id| AtomicU64::new(first(id))).collect();
        Topology { placement, leaders, epoch: AtomicU64::new(0) }
    }

    /// Creates a topology for tests, with one unreplicated partition on each of the given nodes.
    pub fn of_leaders(nodes: impl IntoIterator<Item = NodeId>) -> Arc<Topology> {
        let replicas = nodes.into_iter().map(|node| vec![node]).collect();
        Arc::new(Topology::new(Arc::new(Placement::new(replicas))))
    }

    /// Returns an independent copy of the current state, for a core whose topology must not change
    /// while it handles a message. The copy does not follow later changes.
    pub fn view(&self) -> Topology {
        let copy = |one: &AtomicU64| AtomicU64::new(one.load(Ordering::Acquire));
        Topology {
            placement: self.placement.clone(),
            leaders: self.leaders.iter().map(copy).collect(),
            epoch: copy(&self.epoch),
        }
    }

    /// Returns the assignment of replicas to nodes.
    #[inline]
    pub fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    /// Returns the epoch, which increases with every leader change and every other event that
    /// invalidates cached routes.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Increments the epoch, which invalidates cached routes.
    pub fn bump_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::Release);
    }

    #[inline]
    fn leadership(&self, partition: PartitionId) -> Option<Leadership> {
        let leader = self.leaders.get(partition.index())?;
        Some(Leadership(leader.load(Ordering::Relaxed)))
    }

    /// Returns a partition's last known leader, initially the preferred one. Returns `None` if the
    /// partition does not exist.
    #[inline]
    pub fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.leadership(partition).map(Leadership::node)
    }

    /// Returns the term of a partition's last known leader.
    pub fn term(&self, partition: PartitionId) -> Term {
        self.leadership(partition).map_or(Term(0), Leadership::term)
    }

    /// Returns a partition's leader and term, read atomically.
    pub fn leader_and_term(&self, partition: PartitionId) -> Option<(NodeId, Term)> {
        self.leadership(partition).map(|leadership| (leadership.node(), leadership.term()))
    }

    /// Records a partition's leader in a term. Returns false and changes nothing unless the term is
    /// later than the known one.
    pub fn learn(&self, partition: PartitionId, node: NodeId, term: Term) -> bool {
        let Some(leader) = self.leaders.get(partition.index()) else { return false };
        if Leadership(leader.load(Ordering::Relaxed)).term() >= term {
            return false;
        }
        let announced = Leadership::new(node, term).0;
        let before = Leadership(leader.fetch_max(announced, Ordering::Relaxed));
        let is_newer = before.term() < term;
        if is_newer {
            // Increment the epoch last, so that a thread that sees the new epoch also sees the new
            // leader.
            self.bump_epoch();
        }
        is_newer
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
        let held: Vec<u16> = placement.held_by(NodeId(2)).map(|id| id.0).collect();
        assert_eq!(held, [0, 1]);
        assert_eq!((placement.len(), placement.replicas(PartitionId(3))), (3, &[][..]));
        for (text, reason) in [
            ("1,x", "invalid node id \"x\""),
            ("1 2,2", "partition 1 has two replicas on one node"),
        ] {
            assert_eq!(Placement::parse(text), Err(reason.to_owned()));
        }
    }

    #[test]
    fn replicas_share_a_bucket_index_and_leaders_are_spread() {
        let placement = Placement::parse("1,2 2,3 3,1 1,2 2,3 3,1").unwrap();
        let on = |node| placement.assign_to_buckets(NodeId(node), 2);
        assert_eq!(on(1), [Some(0), None, Some(0), Some(1), None, Some(1)]);
        assert_eq!(on(2), [Some(0), Some(0), None, Some(1), Some(1), None]);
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
            assert_eq!(check(text), Err(reason.to_owned()));
        }
    }

    #[test]
    fn only_later_term_changes_leader() {
        let topology = Topology::new(Arc::new(placement()));
        assert_eq!((topology.leader(P), topology.term(P)), (Some(NodeId(2)), Term(0)));
        assert!(topology.learn(P, NodeId(1), Term(4)));
        assert_eq!((topology.leader(P), topology.term(P)), (Some(NodeId(1)), Term(4)));
        assert!(!topology.learn(P, NodeId(3), Term(3)), "stale term");
        assert!(!topology.learn(P, NodeId(1), Term(4)), "duplicate");
        assert_eq!((topology.leader(P), topology.epoch()), (Some(NodeId(1)), 1));
        assert!(!topology.learn(PartitionId(9), NodeId(1), Term(5)), "no such partition");
        assert_eq!(topology.leader(PartitionId(9)), None);
    }

    #[test]
    fn view_is_updated_independently() {
        let topology = Topology::new(Arc::new(placement()));
        topology.learn(P, NodeId(3), Term(1));
        let view = topology.view();
        topology.learn(P, NodeId(1), Term(2));
        assert_eq!((view.leader(P), view.epoch()), (Some(NodeId(3)), 1));
        assert!(view.learn(P, NodeId(1), Term(2)));
        assert_eq!((view.leader(P), view.epoch()), (topology.leader(P), topology.epoch()));
    }
}
