//! The messages that a Peer receives from other actors.

use super::execute::{Execute, ServingLease};
use crate::net::connection::Established;
use actix::Message;
use quorate_base::ids::Incarnation;
use quorate_cluster::link::Epoch;
use quorate_wire::Packet;

address! {
    /// The address of a Peer.
    PeerAddress:
    Disconnect, Execute, LinkEvent, SendPacket, SendPackets,
}

/// Sends a packet, or drops it if the node is unreachable.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SendPacket(pub Packet);

/// Sends packets in order. While the node is unreachable or suspected, eligible packets are also
/// relayed through other nodes.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SendPackets(pub Vec<Packet>);

/// A change in the state of the link to the Peer's node.
#[derive(Message)]
#[rtype(result = "()")]
pub enum LinkEvent {
    /// The other node has been removed, and no request can reach the Peer any more.
    Retired,
    /// A link is up. Packets are queued until their connection is attached.
    Up(NewLink),
    /// The data connection with this index is established.
    Attach(u16, Established),
    /// The node is suspected. Repeated while that lasts, because the partitions' leaders change.
    Suspected,
    /// The node responds again. Later requests carry this epoch.
    Trusted(Epoch),
    /// The node is running a long command.
    Busy,
    /// The node's requests from before this epoch must not be executed. The others have this lease.
    Revoked(Epoch, ServingLease),
    /// The node can no longer execute the requests that were sent over lost links.
    Final,
}

/// The properties of a link that has come up.
#[derive(Clone, Debug)]
pub struct NewLink {
    /// The link's number among the links to this node.
    pub number: u64,
    /// This node's incarnation.
    pub incarnation: Incarnation,
    /// The number of data connections, summed over all workers.
    pub connections: u16,
    /// The lease of the node's requests in epoch 0.
    pub lease: ServingLease,
}

/// Closes the connections of a lost link. After its reply, the Peer delivers no packet of that
/// link.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Disconnect;
