//! The messages that a Peer receives from other actors.

use super::execute::Execute;
use crate::metrics::Histogram;
use actix::Message;
use quorate_base::ids::{ClusterIdState, Incarnation, PartitionId};
use quorate_cluster::barrier::Hello;
use quorate_wire::Packet;

address! {
    /// The address of a Peer.
    PeerAddress:
    Execute, HelloReceived, ObserveRoundTrips, Seen, SendPacket, SendPackets, SetClusterId,
    SetIncarnation, UpdateHello,
}

/// Reports that a raft group contains a replica of the other node with this generation. The latest
/// generation is persisted and sent in handshakes, so that the other node does not reuse it after
/// losing its disk.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Seen(pub u32);

/// Raises this node's incarnation, and re-establishes a link that was made under the old one.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetIncarnation(pub Incarnation);

/// Sets this node's cluster id, and closes a link that was made under another one.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetClusterId(pub ClusterIdState);

/// Sends a packet, or drops it if the node is unreachable.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SendPacket(pub Packet);

/// Sends packets in order. While the node is unreachable or suspected, eligible packets are also
/// relayed through other nodes.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SendPackets(pub Vec<Packet>);

/// Updates the handshake message: the cluster is formed, and this node's replicas of these
/// partitions are unverified.
#[derive(Message)]
#[rtype(result = "()")]
pub struct UpdateHello(pub Vec<PartitionId>);

/// An incoming connection on which the other node has sent its `Hello`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct HelloReceived {
    /// The other node's handshake message.
    pub hello: Hello,
    /// The remote address.
    pub from: String,
    /// The connection on which the `Hello` arrived.
    pub stream: quorate_transport::stream::Stream,
    /// The bytes that were read beyond the `Hello`.
    pub rest: Vec<u8>,
}

/// Requests the round trips to the Peer's node.
#[derive(Message)]
#[rtype(result = "Histogram")]
pub struct ObserveRoundTrips;
