//! A node's single source of truth for the replicas and the leader of each partition.
//!
//! The [placement](crate::placement) lists the nodes that hold each partition, and its preferred
//! leader. It is replaced whenever the node adopts a new cluster map.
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
//! All actors of a node share one topology. A *core* (a state machine without I/O, such as the
//! transaction Coordinator) has a private copy, its *view*, which receives the same announcements
//! as messages. The view therefore never changes while the core handles a message.

use crate::placement::Placement;
use arc_swap::{ArcSwap, Guard};
use quorate_base::ids::{NodeId, PartitionId, Term};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A leader and its term, packed into one number that is greater for later terms, so that an atomic
/// maximum keeps the newest leader.
#[derive(Clone, Copy)]
struct Leadership(u64);

impl Leadership {
    fn new(node: NodeId, term: Term) -> Leadership {
        Leadership(term.0 << 16 | u64::from(node.0))
    }

    /// Returns the preferred leader in term 0, or the value 0 if the partition does not exist.
    fn assumed(placement: &Placement, id: PartitionId) -> Leadership {
        Leadership(placement.preferred(id).map_or(0, |node| node.0.into()))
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
    placement: ArcSwap<Placement>,
    /// The packed [`Leadership`] of each partition, by [`PartitionId::index`].
    leaders: Vec<AtomicU64>,
    /// A counter that increases whenever cached routes become invalid.
    epoch: AtomicU64,
}

impl Topology {
    /// Creates a topology in which each partition is assumed to be led by its preferred leader, in
    /// term 0.
    pub fn new(placement: Arc<Placement>) -> Topology {
        Topology::with_capacity(placement.len(), placement)
    }

    /// Like [`Topology::new`], with room for later placements of up to `capacity` partitions.
    pub fn with_capacity(capacity: usize, placement: Arc<Placement>) -> Topology {
        let mut leaders: Vec<_> = (0..capacity).map(|_| AtomicU64::new(0)).collect();
        for id in placement.partitions() {
            leaders[id.index()] = Leadership::assumed(&placement, id).0.into();
        }
        Topology { placement: placement.into(), leaders, epoch: AtomicU64::new(0) }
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
            placement: self.placement.load_full().into(),
            leaders: self.leaders.iter().map(copy).collect(),
            epoch: copy(&self.epoch),
        }
    }

    /// Returns the current assignment of replicas to nodes.
    #[inline]
    pub fn placement(&self) -> Guard<Arc<Placement>> {
        self.placement.load()
    }

    /// Replaces the placement. A partition is assumed to be led by its new preferred leader if it
    /// has no valid announcement, or if the announced node has lost its replica.
    pub fn set_placement(&self, placement: Arc<Placement>) {
        let earlier = self.placement.load();
        for deleted in earlier.partitions().filter(|id| placement.assignment(*id).is_none()) {
            self.leaders[deleted.index()].store(0, Ordering::Relaxed);
        }
        for (id, assignment) in placement.iter() {
            let leader = &self.leaders[id.index()];
            let update = |known| {
                let known = Leadership(known);
                let has_left =
                    earlier.holds(id, known.node()) && !placement.holds(id, known.node());
                let is_announced = known.term() >= assignment.lowest_term.unwrap_or(Term(1));
                (has_left || !is_announced).then(|| Leadership::assumed(&placement, id).0)
            };
            let _ = leader.try_update(Ordering::Relaxed, Ordering::Relaxed, update);
        }
        self.placement.store(placement);
        self.bump_epoch();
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
        let leader = self.leaders.get(partition.index()).filter(|_| !partition.is_closed())?;
        Some(Leadership(leader.load(Ordering::Relaxed))).filter(|known| known.0 != 0)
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
    /// later than the known one, and the placement permits it.
    pub fn learn(&self, partition: PartitionId, node: NodeId, term: Term) -> bool {
        let Some(leader) = self.leaders.get(partition.index()) else { return false };
        if Leadership(leader.load(Ordering::Relaxed)).term() >= term {
            return false;
        }
        // The term of a deleted partition must not pass to the next partition with its index.
        let placement = self.placement.load();
        if let Some((id, assignment)) = placement.assignments.range(partition..).next()
            && (*id != partition || assignment.lowest_term > Some(term))
        {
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
