//! Compares this node's connections with those of its peers, so that leaders can avoid a broken link.
//!
//! Suppose that the link between nodes 1 and 2 fails, and node 3 still reaches both. Node 1 keeps its
//! quorum, so no election replaces it, but the clients of node 2 cannot use its partitions. Nodes 1 and 2
//! therefore pass their leaderships to node 3.
//!
//! A node's *reach* is the set of nodes that respond to it, including itself. Leadership moves only to
//! a strictly larger set, and never back to a smaller one, so it cannot go round in a circle.

use crate::Liveness;
use quorate_base::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The time in ms for which a peer must reach more nodes before it takes over. The nodes notice a
/// failure or a return at slightly different times, and that must move no leader.
pub(super) const OUTREACHED_MS: u64 = 1_000;

/// The latest reach that each peer has reported.
#[derive(Debug, Default)]
pub(super) struct Reaches {
    reported: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The peers with a larger reach than this node's, and the monotonic time in ms since which they
    /// have had it.
    larger_since: BTreeMap<NodeId, u64>,
    /// The peers with a smaller reach.
    smaller: BTreeSet<NodeId>,
}

impl Reaches {
    pub(super) fn record(&mut self, node: NodeId, reached: BTreeSet<NodeId>) {
        self.reported.insert(node, reached);
    }

    /// Compares the responsive peers with this node, `own`.
    pub(super) fn compare(&mut self, own: NodeId, liveness: &Liveness, mono: u64) {
        let reach: BTreeSet<NodeId> = liveness.available().chain([own]).collect();
        let earlier = std::mem::take(&mut self.larger_since);
        self.smaller.clear();
        for (node, theirs) in self.reported.iter().filter(|(node, _)| reach.contains(node)) {
            if theirs.len() > reach.len() && theirs.is_superset(&reach) {
                self.larger_since.insert(*node, earlier.get(node).copied().unwrap_or(mono));
            } else if theirs.len() < reach.len() && theirs.is_subset(&reach) {
                self.smaller.insert(*node);
            }
        }
    }

    /// Returns the peers that should lead instead of this node.
    pub(super) fn better(&self, mono: u64) -> Vec<NodeId> {
        let lasting = self.larger_since.iter().filter(|(_, since)| mono >= **since + OUTREACHED_MS);
        lasting.map(|(node, _)| *node).collect()
    }

    /// Returns whether a peer would be a worse leader than this node.
    pub(super) fn is_worse(&self, node: NodeId) -> bool {
        self.smaller.contains(&node)
    }
}
