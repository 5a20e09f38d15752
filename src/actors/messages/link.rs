//! The messages that a PeerLink receives from other actors.

use super::peer::SendPacket;
use crate::metrics::Histogram;
use crate::net::connection::{Closed, Established};
use crate::net::credentials::LatestCredentials;
use actix::Message;
use quorate_base::ids::{ClusterIdState, Incarnation, PartitionId};
use quorate_cluster::barrier::Hello;
use quorate_config::Node;
use quorate_wire::Attach;

address! {
    /// The address of a PeerLink.
    LinkAddress:
    Accepted, DataEvent, ObserveRoundTrips, Retire, Seen, SendPacket, SetAddresses, SetClusterId,
    SetIncarnation, SetVersion, UpdateHello,
}

/// Reports that a raft group contains a replica of the other node with this generation. The latest
/// generation is persisted and sent in handshakes, so that the other node does not reuse it after
/// losing its disk.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Seen(pub u32);

/// The peer address of a node, and the credentials for dialling it.
#[derive(Clone, Debug)]
pub struct Address {
    /// The host.
    pub host: String,
    /// The port.
    pub port: u16,
    /// This node's certificates and secrets.
    pub credentials: LatestCredentials,
}

impl Address {
    /// Returns the peer address of `node`.
    pub fn of(node: &Node, credentials: LatestCredentials) -> Address {
        Address { host: node.host.clone(), port: node.peer, credentials }
    }
}

/// Replaces the addresses at which the other node is dialled, in turn. The list is not empty.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetAddresses(pub Vec<Address>);

/// Closes the link and stops its actors, because the other node has been removed from the cluster.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Retire;

/// Raises this node's incarnation, and re-establishes a link that was made under the old one.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetIncarnation(pub Incarnation);

/// Sets this node's cluster id, and closes a link that was made under another one.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetClusterId(pub ClusterIdState);

/// Sets the fields of the handshake that follow the cluster map. Closes a link to a node that does
/// not support the version.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetVersion {
    /// The active version.
    pub version: u32,
    /// The digest of the shared settings.
    pub digest: u64,
}

/// Updates the handshake message: the cluster is formed, and this node's replicas of these
/// partitions are unverified.
#[derive(Message)]
#[rtype(result = "()")]
pub struct UpdateHello(pub Vec<PartitionId>);

/// An incoming connection that claims to be from the PeerLink's node.
#[derive(Message)]
#[rtype(result = "()")]
pub enum Accepted {
    /// A dial for a link: its handshake message, the remote address, and the socket.
    Link(Hello, String, Established),
    /// A data connection.
    Data(Attach, Established),
}

/// A Peer's report on a data connection of the link with this number.
#[derive(Message)]
#[rtype(result = "()")]
pub struct DataEvent(pub u64, pub DataChange);

/// A change in the state of a data connection.
#[derive(Debug)]
pub enum DataChange {
    /// A connection is stalled. Repeated once per keepalive while that lasts.
    Stalled,
    /// A stalled connection delivers again.
    Recovered,
    /// A connection has ended, so the link must be closed.
    Closed(Closed),
}

/// Requests the round trips to the PeerLink's node.
#[derive(Message)]
#[rtype(result = "Histogram")]
pub struct ObserveRoundTrips;
