//! The nodes that a proxy knows, and the choice among them.
//!
//! The proxy starts with the addresses of its URL, and learns the others from any connection that has
//! logged in. It keeps a connection of its own to each address, whose heartbeats give that node's
//! health. An address that the proxy cannot reach, such as a pod's, is therefore never chosen.

use crate::protocol::{Membership, ProxyStatus};
use quorate_base::ids::ClusterId;
use std::collections::BTreeMap;

/// The most addresses that a proxy watches.
const ADDRESSES_MAX: usize = 512;

/// A host and its client port.
pub type NodeAddress = (String, u16);

/// The state of a node as a proxy sees it, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeFitness {
    /// It does not respond.
    Down,
    /// It responds, but is starting, leaving, cut off or not part of the primary.
    Unavailable,
    /// It has not been tried yet.
    Untried,
    /// It wants clients.
    Serving,
}

#[derive(Clone, Copy, Debug)]
struct KnownNode {
    condition: NodeFitness,
    /// The node's cluster and id, once a connection has logged in.
    identity: Option<(ClusterId, u16)>,
    /// Whether the address is in the proxy's URL, and so is never forgotten.
    is_seed: bool,
}

/// The wishes of a client that needs a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeWish<'a> {
    /// The cluster that knows the outcome of the client's last requests.
    pub cluster: Option<ClusterId>,
    /// The node that has just failed the client.
    pub avoid: Option<&'a NodeAddress>,
    /// The node that leads the client's keys.
    pub leader: Option<(ClusterId, u16)>,
    /// Whether a node that does not serve is better than none.
    pub accepts_any: bool,
    /// A random number, which spreads the clients over equal nodes.
    pub spread: u64,
}

/// The known nodes of one or two clusters.
#[derive(Debug)]
pub struct NodeDirectory {
    nodes: BTreeMap<NodeAddress, KnownNode>,
    /// The leader that the last status has named.
    leader: Option<(ClusterId, u16)>,
    /// The monotonic time in ms since which no node has served.
    outage_since: Option<u64>,
    /// The time in ms for which a client waits for a node before it gets errors.
    pub wait_ms: u64,
}

impl NodeDirectory {
    /// Creates a directory with the addresses of the proxy's URL, at the monotonic time `now`.
    pub fn new(seeds: Vec<NodeAddress>, wait_ms: u64, now: u64) -> NodeDirectory {
        let seed = KnownNode { condition: NodeFitness::Untried, identity: None, is_seed: true };
        let nodes = seeds.into_iter().map(|address| (address, seed)).collect();
        NodeDirectory { nodes, leader: None, outage_since: Some(now), wait_ms }
    }

    /// Returns each address with its node's condition.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeAddress, NodeFitness)> {
        self.nodes.iter().map(|(address, node)| (address, node.condition))
    }

    /// Returns a node's condition, or `None` if it has left its cluster.
    pub fn condition(&self, address: &NodeAddress) -> Option<NodeFitness> {
        self.nodes.get(address).map(|node| node.condition)
    }

    /// Returns whether any node serves.
    pub fn is_serving(&self) -> bool {
        self.outage_since.is_none()
    }

    /// Returns whether no node has served for the whole wait. Clients then get their errors at once.
    pub fn has_given_up(&self, now: u64) -> bool {
        self.outage_since.is_some_and(|since| now >= since + self.wait_ms)
    }

    /// Returns whether a node of this cluster responds.
    pub fn reaches(&self, cluster: ClusterId) -> bool {
        self.nodes.values().any(|node| node.is_in(cluster) && node.condition != NodeFitness::Down)
    }

    /// Returns whether the node with this identity serves.
    pub fn serves(&self, identity: (ClusterId, u16)) -> bool {
        let mut own = self.nodes.values().filter(|node| node.identity == Some(identity));
        own.any(|node| node.condition == NodeFitness::Serving)
    }

    /// Records a status that has arrived from `address`.
    pub fn on_status(&mut self, address: &NodeAddress, status: &ProxyStatus, now: u64) {
        let Some(node) = self.nodes.get_mut(address) else { return };
        node.condition =
            if status.is_serving { NodeFitness::Serving } else { NodeFitness::Unavailable };
        if let Some(membership) = &status.membership {
            node.identity = Some((membership.cluster, membership.node));
            if status.is_serving {
                self.leader = membership.leader.map(|leader| (membership.cluster, leader));
            }
            // A node that has been removed or cut off has an outdated list.
            if !membership.nodes.is_empty() && !status.is_cut_off {
                self.learn(membership);
            }
        }
        self.note_outage(now);
    }

    /// Records that a node has refused a connection, or has been silent.
    pub fn on_down(&mut self, address: &NodeAddress, now: u64) {
        if let Some(node) = self.nodes.get_mut(address) {
            node.condition = NodeFitness::Down;
        }
        self.note_outage(now);
    }

    /// Returns the best node for a client, or `None` if the client should wait for a better one.
    pub fn choose(&self, wish: NodeWish<'_>) -> Option<&NodeAddress> {
        let (leader, cluster) =
            (wish.leader.or(self.leader), wish.cluster.filter(|id| self.reaches(*id)));
        let least = match wish.accepts_any || cluster.is_some() {
            true => NodeFitness::Unavailable,
            false => NodeFitness::Untried,
        };
        let usable = self.nodes.iter().enumerate().filter(|(_, (_, node))| {
            node.condition >= least && cluster.is_none_or(|cluster| node.is_in(cluster))
        });
        let best = usable.max_by_key(|(index, (address, node))| {
            let turn = (*index as u64).wrapping_add(wish.spread % 1024) % self.nodes.len() as u64;
            (
                node.condition,
                wish.avoid != Some(*address),
                leader.is_some() && node.identity == leader,
                turn,
            )
        });
        best.map(|(_, (address, _))| address)
    }

    fn learn(&mut self, Membership { cluster, nodes: listed, .. }: &Membership) {
        self.nodes.retain(|(host, port), node| {
            // A list may be older than the node's own last heartbeat.
            node.is_seed
                || !node.is_in(*cluster)
                || node.condition != NodeFitness::Down
                || listed.iter().any(|one| one.host == *host && one.port == *port)
        });
        for one in listed {
            if self.nodes.len() < ADDRESSES_MAX {
                let new =
                    KnownNode { condition: NodeFitness::Untried, identity: None, is_seed: false };
                let node = self.nodes.entry((one.host.clone(), one.port)).or_insert(new);
                node.identity = Some((*cluster, one.node));
            }
        }
    }

    fn note_outage(&mut self, now: u64) {
        let is_serving = self.nodes.values().any(|node| node.condition == NodeFitness::Serving);
        self.outage_since = (!is_serving).then(|| self.outage_since.unwrap_or(now));
    }
}

impl KnownNode {
    fn is_in(&self, cluster: ClusterId) -> bool {
        self.identity.is_some_and(|(own, _)| own == cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::ListedNode;

    fn address(node: u16) -> NodeAddress {
        ("host".into(), node)
    }

    /// Returns the status of a node. Node 12 is the second of cluster 1, and leads it.
    fn status(node: u16, listed: &[u16], is_serving: bool) -> ProxyStatus {
        let nodes = listed.iter().map(|&node| ListedNode { node, host: "host".into(), port: node });
        let (cluster, leader) = (ClusterId((node / 10).into()), Some(node / 10 * 10 + 2));
        let membership = Some(Membership { cluster, node, leader, nodes: nodes.collect() });
        ProxyStatus { is_serving, membership, ..ProxyStatus::default() }
    }

    #[test]
    fn leader_is_chosen_only_once_it_has_responded() {
        let mut directory = NodeDirectory::new(vec![address(11)], 1_000, 0);
        directory.on_status(&address(11), &status(11, &[11, 12, 13], true), 0);
        assert_eq!(directory.choose(NodeWish::default()), Some(&address(11)));
        directory.on_status(&address(12), &status(12, &[], true), 0);
        assert_eq!(directory.choose(NodeWish::default()), Some(&address(12)));
        let avoid = Some(&address(12));
        assert_eq!(directory.choose(NodeWish { avoid, ..NodeWish::default() }), Some(&address(11)));
    }

    #[test]
    fn demoted_site_is_chosen_only_for_its_receipts_or_after_the_wait() {
        let mut directory = NodeDirectory::new(vec![address(11), address(21)], 1_000, 0);
        directory.on_status(&address(11), &status(11, &[11], true), 0);
        directory.on_status(&address(21), &status(21, &[21], false), 0);
        directory.on_status(&address(11), &status(11, &[11], false), 500);
        assert_eq!(directory.choose(NodeWish::default()), None);
        assert!(!directory.has_given_up(1_499) && directory.has_given_up(1_500));
        directory.on_status(&address(21), &status(21, &[21], true), 600);
        let doubt = NodeWish { cluster: Some(ClusterId(1)), ..NodeWish::default() };
        assert_eq!(directory.choose(doubt), Some(&address(11)));
        directory.on_down(&address(11), 700);
        assert_eq!(directory.choose(doubt), Some(&address(21)));
    }

    #[test]
    fn removed_node_is_forgotten_once_it_is_down() {
        let mut directory = NodeDirectory::new(vec![address(11)], 1_000, 0);
        directory.on_status(&address(11), &status(11, &[11, 12, 13], true), 0);
        directory.on_down(&address(13), 0);
        directory.on_status(&address(11), &status(11, &[12], true), 0);
        assert_eq!(Vec::from_iter(directory.nodes().map(|((_, port), _)| *port)), [11, 12]);
    }
}
