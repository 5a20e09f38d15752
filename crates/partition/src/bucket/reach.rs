//! Compares this node's connections with those of its peers, so that leaders can avoid a broken link.
//!
//! Suppose that the link between nodes 1 and 2 fails, and node 3 still reaches both. Node 1 keeps its
//! quorum, so no election replaces it, but the clients of node 2 cannot use its partitions. Nodes 1 and 2
//! therefore pass their leaderships to node 3.
//!
//! A node's *reach* is the set of nodes that respond to it, including itself. Leadership moves only to
//! a strictly larger set, and never back to a smaller one, so it cannot go round in a circle. A node that is
//! drained or stopping reports an empty set, so that it gets no leaderships.

use crate::Liveness;
use quorate_base::ids::{NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// The time in ms for which a peer must reach more nodes before it takes over. The nodes notice a
/// failure or a return at slightly different times, and that must move no leader.
pub(super) const OUTREACHED_MS: u64 = 1_000;

/// The longest time in ms between two transfers of a partition. A transfer to a slow node blocks writes,
/// and then fails.
const BACKOFF_MS_MAX: u64 = 60_000;

/// The latest reach that each peer has reported.
#[derive(Debug, Default)]
pub(super) struct Reaches {
    reported: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The peers with a larger reach than this node's, and the monotonic time in ms since which they
    /// have had it.
    larger_since: BTreeMap<NodeId, u64>,
    /// The peers with a smaller reach.
    smaller: BTreeSet<NodeId>,
    /// For each partition, the time of its next transfer, and the delay after that one.
    attempts: BTreeMap<PartitionId, (u64, u64)>,
}

impl Reaches {
    pub(super) fn record(&mut self, node: NodeId, reached: BTreeSet<NodeId>) {
        self.reported.insert(node, reached);
    }

    /// Compares the responsive peers with this node, `own`.
    ///
    /// A node that `is_leaving` cannot return a partition to a preferred leader with a smaller reach. If
    /// there is such a peer, the others count as larger.
    pub(super) fn compare(
        &mut self,
        own: NodeId,
        is_leaving: bool,
        liveness: &Liveness,
        mono: u64,
    ) {
        let reach: BTreeSet<NodeId> = liveness.available().chain([own]).collect();
        let peers = || self.reported.iter().filter(|(node, _)| reach.contains(node));
        let smaller = peers().filter(|(_, theirs)| **theirs != reach && theirs.is_subset(&reach));
        self.smaller = smaller.map(|(node, _)| *node).collect();
        let accepts_equal = is_leaving && !self.smaller.is_empty();
        let larger = peers().filter(|(_, theirs)| {
            theirs.is_superset(&reach) && (accepts_equal || **theirs != reach)
        });
        let since = |node| self.larger_since.get(node).copied().unwrap_or(mono);
        self.larger_since = larger.map(|(node, _)| (*node, since(node))).collect();
        if self.larger_since.is_empty() {
            self.attempts.clear();
        }
    }

    /// Returns whether a transfer of the partition may begin now, and if so, delays the next one.
    pub(super) fn attempt(&mut self, id: PartitionId, mono: u64) -> bool {
        let (next, backoff) = self.attempts.entry(id).or_insert((mono, 2 * OUTREACHED_MS));
        let is_due = mono >= *next;
        if is_due {
            (*next, *backoff) = (mono + *backoff, BACKOFF_MS_MAX.min(2 * *backoff));
        }
        is_due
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
