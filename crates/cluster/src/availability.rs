//! The nodes that clients may be sent to, as one node sees them.
//!
//! A node is *available* if its cluster has formed, it reaches a quorum, and it is not shutting
//! down. Only the node itself knows all three, so it reports its availability to its peers after
//! each change and on each new link. A report counts while its link is up and not suspected.
//!
//! Availability only directs clients. A wrong answer costs a client a retry, and never affects the
//! data.

use quorate_base::ids::NodeId;
use std::collections::BTreeMap;

/// One node's knowledge of which nodes are available.
#[derive(Debug)]
pub struct Availability {
    own: NodeId,
    quorum: usize,
    is_formed: bool,
    is_stopping: bool,
    /// The peers whose links are up.
    peers: BTreeMap<NodeId, LinkedPeer>,
}

#[derive(Debug, Default)]
struct LinkedPeer {
    is_suspected: bool,
    is_available: bool,
}

/// An event that can change the availability of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AvailabilityEvent {
    /// This node has begun to serve clients.
    Formed,
    /// This node has begun to shut down.
    Stopping,
    /// The link to a peer is up.
    Linked(NodeId),
    /// The link to a peer is down.
    Unlinked(NodeId),
    /// A peer has stopped responding (true), or responds again (false).
    Suspected(NodeId, bool),
    /// A peer has reported whether it is available.
    Reported(NodeId, bool),
}

impl Availability {
    /// Creates the state of node `own`, which must reach `quorum` nodes, including itself.
    pub fn new(own: NodeId, quorum: usize) -> Availability {
        Availability { own, quorum, is_formed: false, is_stopping: false, peers: BTreeMap::new() }
    }

    /// Applies an event, and returns the peers that need a report of this node's availability.
    pub fn apply(&mut self, event: AvailabilityEvent) -> Vec<NodeId> {
        let was_available = self.is_available(self.own);
        match event {
            AvailabilityEvent::Formed => self.is_formed = true,
            AvailabilityEvent::Stopping => self.is_stopping = true,
            AvailabilityEvent::Linked(node) => _ = self.peers.insert(node, LinkedPeer::default()),
            AvailabilityEvent::Unlinked(node) => _ = self.peers.remove(&node),
            AvailabilityEvent::Suspected(node, is_suspected) => {
                self.peers.entry(node).and_modify(|peer| peer.is_suspected = is_suspected);
            }
            AvailabilityEvent::Reported(node, is_available) => {
                self.peers.entry(node).and_modify(|peer| peer.is_available = is_available);
            }
        }
        match event {
            _ if self.is_available(self.own) != was_available => {
                self.peers.keys().copied().collect()
            }
            AvailabilityEvent::Linked(node) => vec![node],
            _ => Vec::new(),
        }
    }

    /// Returns whether this node reaches a quorum.
    pub fn has_quorum(&self) -> bool {
        1 + self.peers.values().filter(|peer| !peer.is_suspected).count() >= self.quorum
    }

    /// Returns whether clients may be sent to `node`.
    pub fn is_available(&self, node: NodeId) -> bool {
        if node == self.own {
            return self.is_formed && !self.is_stopping && self.has_quorum();
        }
        self.peers.get(&node).is_some_and(|peer| peer.is_available && !peer.is_suspected)
    }
}

#[cfg(test)]
mod tests {
    use super::AvailabilityEvent::*;
    use super::*;

    #[test]
    fn availability_follows_links_and_reports() {
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let mut availability = Availability::new(one, 2);
        // Each row has an event, the peers that receive a report, and the available nodes.
        let steps: &[(AvailabilityEvent, &[NodeId], &[NodeId])] = &[
            (Linked(two), &[two], &[]),
            (Formed, &[two], &[one]),
            (Reported(two, true), &[], &[one, two]),
            (Suspected(two, true), &[two], &[]),
            (Linked(three), &[two, three], &[one]),
            (Suspected(two, false), &[], &[one, two]),
            (Reported(two, false), &[], &[one]),
            (Reported(three, true), &[], &[one, three]),
            (Unlinked(three), &[], &[one]),
            (Reported(three, true), &[], &[one]),
            (Linked(three), &[three], &[one]),
            (Reported(three, true), &[], &[one, three]),
            (Stopping, &[two, three], &[three]),
        ];
        for (event, reports, available) in steps {
            assert_eq!(availability.apply(*event), *reports, "{event:?}");
            let mut found = vec![one, two, three];
            found.retain(|node| availability.is_available(*node));
            assert_eq!(found, *available, "{event:?}");
        }
    }
}
