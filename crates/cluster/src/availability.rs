//! The nodes that clients may be sent to, as one node sees them.
//!
//! A node *serves* if its cluster has completed its first start, it reaches a quorum, and it is not
//! shutting down. It is *available* if it serves, is not drained by an operator, and has not
//! withdrawn. Only the node itself knows all this, so it sends an [`AvailabilityReport`] to its
//! peers after each change and on each new link. A report counts while its link is up and the peer
//! answers pings.
//!
//! A node cannot serve the partitions whose leaders it does not reach. It is *outranked* while an
//! available peer with room for clients reaches more serving nodes. If it stays outranked, it
//! *withdraws*, so that clients go elsewhere. The delay is needed because nodes are briefly
//! outranked whenever a node fails or returns.
//!
//! For example, the link between nodes 1 and 2 fails, and node 3 still reaches both. All three have
//! a quorum, but only node 3 reaches every leader, so nodes 1 and 2 withdraw. The node with the
//! greatest reach never does.
//!
//! A joining node has no replicas, so it counts neither for a quorum nor for another node's reach.
//!
//! Availability only directs clients. A wrong answer costs a client a retry, and never affects the
//! data.

use crate::link::{BACKOFF_MS_MAX, DIAL_MS_MAX};
use crate::node_health::{Fitness, NodeHealth};
use quorate_base::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest time until a node dials a peer that has returned.
pub const REDIAL_MAX: Duration = Duration::from_millis(DIAL_MS_MAX + BACKOFF_MS_MAX);

/// A set of client hosts, as a Bloom filter of 256 bits with one hash. It may contain a host that
/// was never added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostSet([u64; 4]);

impl HostSet {
    /// Returns the set with the host of a `host:port` address.
    pub fn of(address: &str) -> HostSet {
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        let bit = host.bytes().fold(0_u8, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte));
        let mut set = HostSet::default();
        set.0[usize::from(bit / 64)] = 1 << (bit % 64);
        set
    }

    /// Returns the hosts that are in either set.
    #[must_use]
    pub fn union(self, other: HostSet) -> HostSet {
        HostSet(std::array::from_fn(|at| self.0[at] | other.0[at]))
    }

    /// Returns whether all hosts of `other` may be in this set.
    pub fn contains(self, other: HostSet) -> bool {
        self.union(other) == self
    }
}

/// A node's report on itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityReport {
    /// Whether the node accepts commands. A node that Sentinel no longer offers to new clients
    /// still serves its connected ones.
    pub serves: bool,
    /// Whether clients may be sent to the node.
    pub is_available: bool,
    /// Whether the node is at or near its connection limit.
    pub is_full: bool,
    /// The number of serving peers that the node reaches.
    pub reach: usize,
    /// The hosts that are connected to the node's data ports.
    pub hosts: HostSet,
}

/// One node's knowledge of which nodes are available.
#[derive(Debug)]
pub struct Availability {
    own: NodeId,
    quorum: usize,
    joining: BTreeSet<NodeId>,
    health: NodeHealth,
    has_withdrawn: bool,
    is_full: bool,
    hosts: BTreeMap<usize, HostSet>,
    /// The peers whose links are up.
    peers: BTreeMap<NodeId, LinkedPeer>,
}

#[derive(Debug, Default)]
struct LinkedPeer {
    is_suspected: bool,
    report: AvailabilityReport,
}

/// An event that can change the availability of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AvailabilityEvent {
    /// This node has begun to serve clients.
    Formed,
    /// This node has begun to shut down.
    Stopping,
    /// The cluster map has changed.
    Reconfigured {
        /// The number of nodes that this node must reach, including itself.
        quorum: usize,
        /// The members that are still joining.
        joining: BTreeSet<NodeId>,
        /// Whether an operator has drained or is decommissioning this node.
        is_drained: bool,
    },
    /// The link to a peer is up.
    Linked(NodeId),
    /// The link to a peer is down.
    Unlinked(NodeId),
    /// A peer has stopped responding (true), or responds again (false).
    Suspected(NodeId, bool),
    /// A peer has reported on itself.
    Reported(NodeId, AvailabilityReport),
    /// This node has stayed outranked for longer than links take to recover.
    StayedOutranked,
    /// These hosts are connected to a data port, on the worker thread with this index.
    Connected(usize, HostSet),
    /// This node has counted its client connections.
    Counted {
        /// The number of open connections.
        open: usize,
        /// The connection limit.
        limit: usize,
    },
}

impl Availability {
    /// Creates the state of node `own`, which must reach `quorum` nodes, including itself.
    pub fn new(own: NodeId, quorum: usize) -> Availability {
        Availability {
            own,
            quorum,
            joining: BTreeSet::new(),
            health: NodeHealth { waiting_for: Some(Vec::new()), ..NodeHealth::default() },
            has_withdrawn: false,
            is_full: false,
            hosts: BTreeMap::new(),
            peers: BTreeMap::new(),
        }
    }

    /// Applies an event, and returns the peers that need a report of this node's availability.
    pub fn apply(&mut self, event: AvailabilityEvent) -> Vec<NodeId> {
        let before = self.report(self.own);
        match event {
            AvailabilityEvent::Formed => self.health.waiting_for = None,
            AvailabilityEvent::Stopping => self.health.is_stopping = true,
            AvailabilityEvent::Reconfigured { quorum, ref joining, is_drained } => {
                (self.quorum, self.joining, self.health.is_drained) =
                    (quorum, joining.clone(), is_drained);
            }
            AvailabilityEvent::Linked(node) => _ = self.peers.insert(node, LinkedPeer::default()),
            AvailabilityEvent::Unlinked(node) => _ = self.peers.remove(&node),
            AvailabilityEvent::Suspected(node, is_suspected) => {
                self.peers.entry(node).and_modify(|peer| peer.is_suspected = is_suspected);
            }
            AvailabilityEvent::Reported(node, report) => {
                self.peers.entry(node).and_modify(|peer| peer.report = report);
            }
            AvailabilityEvent::StayedOutranked => self.has_withdrawn = true,
            AvailabilityEvent::Connected(worker, hosts) => _ = self.hosts.insert(worker, hosts),
            AvailabilityEvent::Counted { open, limit } => {
                // The margin keeps the answers steady while connections come and go at the limit.
                let margin = if self.is_full { limit / 10 } else { 0 };
                self.is_full = open >= limit - margin;
            }
        }
        self.health.lacks_quorum = !self.has_quorum();
        self.has_withdrawn &= self.is_outranked();
        match event {
            _ if self.report(self.own) != before => self.peers.keys().copied().collect(),
            AvailabilityEvent::Linked(node) => vec![node],
            _ => Vec::new(),
        }
    }

    /// Returns whether this node's clients should move: it has no quorum, or has withdrawn.
    pub fn is_cut_off(&self) -> bool {
        !self.has_quorum() || self.has_withdrawn
    }

    /// Returns whether a peer that can take this node's clients reaches more nodes.
    pub fn is_outranked(&self) -> bool {
        let reach = self.reach();
        self.reports().any(|peer| peer.is_available && !peer.is_full && peer.reach > reach)
    }

    /// Returns the current report of `node`. A node that is not reached counts as not serving.
    pub fn report(&self, node: NodeId) -> AvailabilityReport {
        if node != self.own {
            let peer = self.peers.get(&node).filter(|peer| !peer.is_suspected);
            return peer.map(|peer| peer.report).unwrap_or_default();
        }
        let fitness = self.health.fitness();
        AvailabilityReport {
            serves: fitness >= Fitness::Serving,
            is_available: fitness >= Fitness::Available && !self.has_withdrawn,
            is_full: self.is_full,
            reach: self.reach(),
            hosts: self.hosts.values().copied().fold(HostSet::default(), HostSet::union),
        }
    }

    fn has_quorum(&self) -> bool {
        usize::from(!self.joining.contains(&self.own)) + self.reports().count() >= self.quorum
    }

    fn reach(&self) -> usize {
        self.reports().filter(|peer| peer.serves).count()
    }

    /// Returns the reports of the peers that respond and have finished joining.
    fn reports(&self) -> impl Iterator<Item = AvailabilityReport> {
        let members = self.peers.iter().filter(|(node, _)| !self.joining.contains(node));
        members.filter(|(_, peer)| !peer.is_suspected).map(|(_, peer)| peer.report)
    }
}

#[cfg(test)]
mod tests {
    use super::AvailabilityEvent::*;
    use super::*;

    /// Nodes whose reports arrive at once.
    struct Cluster(Vec<Availability>);

    impl Cluster {
        fn healthy(size: u16) -> Cluster {
            let node = |id| Availability::new(NodeId(id), usize::from(size) / 2 + 1);
            let mut cluster = Cluster((1..=size).map(node).collect());
            for one in 1..=size {
                (1..one).for_each(|other| cluster.link(one, other, Linked));
                cluster.apply(one, Formed);
            }
            cluster
        }

        fn node(&mut self, id: u16) -> &mut Availability {
            &mut self.0[usize::from(id) - 1]
        }

        fn apply(&mut self, id: u16, event: AvailabilityEvent) {
            let recipients = self.node(id).apply(event);
            self.send(id, recipients);
        }

        fn send(&mut self, id: u16, recipients: Vec<NodeId>) {
            for peer in recipients {
                let report = self.node(id).report(NodeId(id));
                self.apply(peer.0, Reported(NodeId(id), report));
            }
        }

        /// Applies an event to both ends of a link.
        fn link(&mut self, one: u16, other: u16, event: fn(NodeId) -> AvailabilityEvent) {
            let recipients = self.node(one).apply(event(NodeId(other)));
            self.apply(other, event(NodeId(one)));
            self.send(one, recipients);
        }

        fn wait(&mut self) {
            (1..=self.0.len() as u16).for_each(|id| self.apply(id, StayedOutranked));
        }

        /// Returns the available nodes in each node's view.
        fn views(&self) -> String {
            let view = |node: &Availability| -> String {
                let ids = 1..=self.0.len() as u16;
                let available = ids.filter(|id| node.report(NodeId(*id)).is_available);
                available.map(|id| id.to_string()).collect()
            };
            self.0.iter().map(view).collect::<Vec<_>>().join(",")
        }
    }

    #[test]
    fn availability_follows_links_and_reports() {
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let up =
            AvailabilityReport { serves: true, is_available: true, reach: 1, ..Default::default() };
        let mut availability = Availability::new(one, 2);
        // Each row has an event, the peers that receive a report, and the available nodes.
        let steps: &[(AvailabilityEvent, &[NodeId], &[NodeId])] = &[
            (Linked(two), &[two], &[]),
            (Formed, &[two], &[one]),
            (Reported(two, up), &[two], &[one, two]),
            (Reported(two, up), &[], &[one, two]),
            (Suspected(two, true), &[two], &[]),
            (Linked(three), &[two, three], &[one]),
            (Suspected(two, false), &[two, three], &[one, two]),
            (Reported(two, AvailabilityReport::default()), &[two, three], &[one]),
            (Reported(three, up), &[two, three], &[one, three]),
            (Unlinked(three), &[two], &[one]),
            (Reported(three, up), &[], &[one]),
            (Linked(three), &[three], &[one]),
            (Reported(three, up), &[two, three], &[one, three]),
            (Connected(0, HostSet::of("10.0.0.1:1")), &[two, three], &[one, three]),
            (Connected(0, HostSet::of("10.0.0.1:2")), &[], &[one, three]),
            (Stopping, &[two, three], &[three]),
        ];
        for (event, reports, available) in steps {
            assert_eq!(availability.apply(event.clone()), *reports, "{event:?}");
            let mut found = vec![one, two, three];
            found.retain(|node| availability.report(*node).is_available);
            assert_eq!(found, *available, "{event:?}");
        }
    }

    #[test]
    fn ends_of_a_cut_link_withdraw_while_a_peer_can_take_their_clients() {
        let mut cluster = Cluster::healthy(3);
        cluster.wait();
        assert_eq!(cluster.views(), "123,123,123");
        cluster.link(1, 3, Unlinked);
        assert_eq!(cluster.views(), "12,123,23");
        cluster.wait();
        assert_eq!(cluster.views(), "2,2,2");
        assert_eq!([1, 2, 3].map(|id| cluster.node(id).is_cut_off()), [true, false, true]);
        cluster.apply(2, Counted { open: 20, limit: 20 });
        assert_eq!(cluster.views(), "12,123,23");
        cluster.apply(2, Counted { open: 0, limit: 20 });
        cluster.wait();
        cluster.link(1, 3, Linked);
        assert_eq!(cluster.views(), "123,123,123");
    }

    #[test]
    fn joining_node_counts_for_no_quorum_and_outranks_no_node() {
        let mut cluster = Cluster::healthy(4);
        let map = Reconfigured { quorum: 2, joining: [NodeId(4)].into(), is_drained: false };
        (1..=4).for_each(|id| cluster.apply(id, map.clone()));
        cluster.wait();
        assert_eq!(cluster.views(), "1234,1234,1234,1234");
        (1..=2).for_each(|id| cluster.link(id, 4, Unlinked));
        cluster.wait();
        assert_eq!(cluster.views(), "123,123,123,3");
        (1..=2).for_each(|id| cluster.link(id, 3, Unlinked));
        assert_eq!(
            [1, 2, 3, 4].map(|id| cluster.node(id).is_cut_off()),
            [false, false, true, true]
        );
    }

    #[test]
    fn node_that_does_not_serve_makes_no_other_withdraw() {
        let mut cluster = Cluster::healthy(5);
        // Node 5 keeps only its link to node 1, and then loses that too.
        (2..=4).for_each(|id| cluster.link(id, 5, Unlinked));
        cluster.wait();
        assert_eq!(cluster.views(), "1234,1234,1234,1234,1");
        cluster.link(1, 5, Unlinked);
        cluster.wait();
        assert_eq!(cluster.views(), "1234,1234,1234,1234,");
    }

    #[test]
    fn node_stays_full_until_a_tenth_of_its_connections_are_free() {
        let mut cluster = Cluster::healthy(3);
        for (open, is_full) in [(99, false), (100, true), (90, true), (89, false), (99, false)] {
            cluster.apply(1, Counted { open, limit: 100 });
            assert_eq!(cluster.node(2).report(NodeId(1)).is_full, is_full, "{open}");
            assert_eq!(cluster.views(), "123,123,123");
            assert!(!cluster.node(1).is_cut_off());
        }
    }
}
