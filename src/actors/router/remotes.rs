//! The addresses of the actors that own the connections to the other nodes. They change with the
//! cluster's members.
//!
//! A change replaces the whole table, so readers take no lock. Only the ReplicaManager makes
//! changes.

use super::Router;
use crate::actors::messages::link::LinkAddress;
use crate::actors::messages::peer::{PeerAddress, SendPacket};
use quorate_base::ids::NodeId;
use quorate_wire::Packet;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The PeerLink and the Peers of each other node.
#[derive(Clone, Debug, Default)]
pub(super) struct Remotes {
    /// The nodes by position, which determines their destination index. A new node reuses the
    /// position of a removed one. A batch that reaches it by mistake is retried like any other that
    /// reaches a node without the leader.
    pub(super) slots: Vec<Option<Remote>>,
    pub(super) positions: BTreeMap<NodeId, usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Remote {
    link: LinkAddress,
    /// The Peer on each worker thread.
    pub(super) peers: Vec<PeerAddress>,
}

impl Remotes {
    #[inline]
    fn get(&self, node: NodeId) -> Option<&Remote> {
        self.slots[*self.positions.get(&node)?].as_ref()
    }

    fn select<T>(&self, part: impl Fn(&Remote) -> T) -> Vec<(NodeId, T)> {
        let nodes = self.positions.keys();
        nodes.filter_map(|node| Some((*node, part(self.get(*node)?)))).collect()
    }
}

impl Router {
    /// Adds the actors of another node: its PeerLink, and its Peer on each worker thread.
    pub fn add_remote(&self, node: NodeId, link: LinkAddress, peers: Vec<PeerAddress>) {
        let mut remotes = Remotes::clone(&self.remotes.load());
        let position =
            remotes.slots.iter().position(Option::is_none).unwrap_or(remotes.slots.len());
        remotes.slots.resize(remotes.slots.len().max(position + 1), None);
        remotes.slots[position] = Some(Remote { link, peers });
        remotes.positions.insert(node, position);
        self.remotes.store(Arc::new(remotes));
        self.topology.bump_epoch();
    }

    /// Removes the actors of another node.
    pub fn remove_remote(&self, node: NodeId) {
        let mut remotes = Remotes::clone(&self.remotes.load());
        if let Some(position) = remotes.positions.remove(&node) {
            remotes.slots[position] = None;
        }
        self.remotes.store(Arc::new(remotes));
        self.topology.bump_epoch();
    }

    /// Returns whether the cluster has other nodes.
    #[inline]
    pub fn has_peers(&self) -> bool {
        !self.remotes.load().positions.is_empty()
    }

    /// Returns the link to a node. It carries the packets that concern the whole node.
    pub fn link(&self, node: NodeId) -> Option<LinkAddress> {
        Some(self.remotes.load().get(node)?.link.clone())
    }

    /// Returns the link to each other node, ordered by node.
    pub fn links(&self) -> Vec<(NodeId, LinkAddress)> {
        self.remotes.load().select(|remote| remote.link.clone())
    }

    /// Sends a packet that concerns the whole node to another node, if that is a member.
    pub fn send_to_link(&self, node: NodeId, packet: Packet) {
        if let Some(remote) = self.remotes.load().get(node) {
            remote.link.do_send(SendPacket(packet));
        }
    }

    /// Sends a packet that concerns the whole node to all other nodes.
    pub fn broadcast(&self, packet: &Packet) {
        self.links().iter().for_each(|(_, link)| link.do_send(SendPacket(packet.clone())));
    }

    /// Returns this worker's Peer for a node.
    #[inline]
    pub fn peer(&self, node: NodeId) -> Option<PeerAddress> {
        Some(self.remotes.load().get(node)?.peers[self.worker].clone())
    }

    /// Returns this worker's Peer for each other node, ordered by node.
    pub fn peers(&self) -> Vec<(NodeId, PeerAddress)> {
        self.remotes.load().select(|remote| remote.peers[self.worker].clone())
    }

    /// Returns the Peer that carries published messages and the acknowledgements of subscription
    /// updates: the first worker's. Client tracking needs the invalidations of all workers to
    /// arrive before the acknowledgement that follows them.
    pub fn pubsub_peer(&self, node: NodeId) -> Option<PeerAddress> {
        Some(self.remotes.load().get(node)?.peers[0].clone())
    }
}
