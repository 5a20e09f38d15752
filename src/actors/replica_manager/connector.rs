//! Starts and stops the actors that connect this node to the other members of the cluster.

use crate::actors::env::NodeEnv;
use crate::actors::link::{self, Address, PeerLink};
use crate::actors::messages::link::{Retire, SetAddresses};
use crate::actors::peer::{self, Peer, PeerSetup};
use crate::actors::router::Router;
use crate::actors::thread::Thread;
use crate::net::credentials::LatestCredentials;
use actix::Addr;
use quorate_base::ids::{Incarnation, LastSeen, NodeId};
use quorate_cluster::barrier::Hello;
use quorate_cluster::link::{Link, ping_interval_ms};
use quorate_cluster::map::ClusterMap;
use quorate_config::{Config, Node};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The inputs for the PeerLink and the Peers of another node.
#[derive(Debug)]
pub struct Connector {
    /// The node's configuration, before any map is applied.
    pub config: Arc<Config>,
    /// The node's clocks and hooks.
    pub env: NodeEnv,
    /// The credentials for dialling.
    pub credentials: LatestCredentials,
    /// The thread of the PeerLinks.
    pub control: Thread,
    /// The threads of the Peers.
    pub workers: Vec<Thread>,
    /// The last incarnation and generation that the data directory has recorded for each node. The
    /// handshake carries them, so that a node can detect that its own directory is out of date.
    pub seen: BTreeMap<NodeId, LastSeen>,
    /// This node's earlier incarnations.
    pub past: Vec<Incarnation>,
}

impl Connector {
    /// Makes the router's links match the members of `map`. New links introduce this node with
    /// `hello`.
    pub fn connect(&self, map: &ClusterMap, hello: &Hello, router: &Router) {
        for (node, link) in router.links() {
            match map.members.get(&node) {
                Some(member) => link.do_send(SetAddresses(self.addresses(&member.node))),
                None => {
                    router.remove_remote(node);
                    link.do_send(Retire);
                }
            }
        }
        let is_new = |node: &&Node| node.id != router.node && router.link(node.id).is_none();
        for node in map.members.values().map(|member| &member.node).filter(is_new) {
            self.start(node, hello, router);
        }
    }

    /// Returns the addresses at which to dial a node. The file's address is tried too, because the
    /// map cannot change while a majority of the nodes has moved.
    fn addresses(&self, node: &Node) -> Vec<Address> {
        let is_other = |listed: &&Node| (&listed.host, listed.peer) != (&node.host, node.peer);
        let entries = [node].into_iter().chain(self.config.node(node.id).filter(is_other));
        entries.map(|entry| Address::of(entry, self.credentials.clone())).collect()
    }

    fn start(&self, node: &Node, hello: &Hello, router: &Router) {
        let (other, NodeEnv { clock, failpoint, .. }) = (node.id, self.env);
        let election_ms = self.config.replication.election_timeout.as_millis() as u64;
        let keepalive = Duration::from_millis(ping_interval_ms(election_ms));
        let setup = PeerSetup { workers: self.workers.len(), keepalive, clock, failpoint };
        let start_peer = |(worker, thread): (usize, &Thread)| {
            let peer: Addr<Peer> = thread.start(move || Peer::new(other, worker, setup));
            peer.do_send(peer::Wire(router.for_worker(worker)));
            peer.into()
        };
        let peers: Vec<_> = self.workers.iter().enumerate().map(start_peer).collect();
        let hello =
            Hello { seen: self.seen.get(&other).copied().unwrap_or_default(), ..hello.clone() };
        let link = Link::new(hello, other, election_ms).with_past_incarnations(self.past.clone());
        let (addresses, own_peers) = (self.addresses(node), peers.clone());
        let create = move || PeerLink::new(addresses, link, own_peers, clock, failpoint);
        let link = self.control.start(create);
        // The link must be in the router before it dials, because other actors respond through it.
        router.add_remote(other, link.clone().into(), peers);
        link.do_send(link::Wire(router.for_worker(0)));
    }
}
