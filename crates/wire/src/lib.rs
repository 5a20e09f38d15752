//! The packets that nodes exchange, and their MessagePack encoding.
//!
//! Most packets wrap a message of a *core*, a state machine without I/O. The *link* between two
//! nodes has several connections. Requests, raft, the commit protocol and pub/sub use the worker
//! threads' data connections. Packets for the whole node use the control or snapshot connection.
//!
//! ```text
//!  sender:    Packet ─▶ encode ─▶ frame ─▶ TCP
//!  receiver:  TCP ─▶ frame ─▶ decode ─▶ Packet::check ─▶ actor
//! ```
//!
//! The cores use ids from packets as indexes, and increment terms and clocks. [`Packet::check`]
//! therefore checks ranges first, though not inside raft messages. For example, a [`Packet::Leads`]
//! with the term `u64::MAX` closes the link instead of reaching a core.
//!
//! Node and partition ids are not compared with the current membership, because the sender's view
//! may be newer or older. A message for an unknown node is dropped.

#![forbid(unsafe_code)]

mod raft;

pub use self::raft::{RaftMessage, RaftMessages};

use quorate_acl::lease::UsersGossip;
use quorate_base::error::InvalidMessage;

use core::net::SocketAddr;
use quorate_base::ids::{
    AnnouncedReplica, ClusterId, ClusterIdState, Incarnation, NodeId, PartitionId, TABLES, Term,
};
use quorate_base::node::Node;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_cluster::availability::AvailabilityReport;
use quorate_cluster::barrier::Hello;
use quorate_cluster::comparison::DigestReport;
use quorate_cluster::link::Epoch;
use quorate_cluster::map::MapMessage;
use quorate_cluster::presence::AbsenceReport;
use quorate_console::report::ConsoleMessage;
use quorate_pubsub::PublishedMessage;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_store::eviction::MemoryReport;
use quorate_store::waiters::{PendingKeys, RollCall, Waiter};
use quorate_txn::protocol::{ToCoordinator, ToPartition};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A message from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Packet {
    /// The first packet in each direction.
    Hello(Hello),
    /// The handshake is rejected, and the stream closes. The reason is only logged locally, so an
    /// unauthenticated peer learns nothing.
    Refused,
    /// Echoes the nonce of an incoming dial, on the stream that the sender dialled. The receiver
    /// checks whether the nonce is its own.
    VerifyNonce(u64),
    /// The response to `VerifyNonce`: the nonce, and whether it belongs to the responding node.
    NonceVerified(u64, bool),
    /// The sender is connected to all nodes, and is ready to form a new cluster (the startup
    /// barrier).
    Ready,
    /// The sender is part of a formed cluster, which its handshake may not have said yet.
    Formed,
    /// Operations for partitions that the receiver serves.
    Execute {
        /// The number of the request among those that one worker thread of the sender has sent to
        /// the receiver.
        id: u64,
        /// The sender's incarnation, which completes the identity of the request's receipts.
        incarnation: Incarnation,
        /// The sender's epoch. A ping with a later one revokes the request.
        epoch: Epoch,
        /// The operations.
        batch: Batch,
        /// The sender's [`Replies::allowance`].
        allowance: u32,
    },
    /// The response to an `Execute`.
    Executed {
        /// The id of the request.
        id: u64,
        /// The replies. There are fewer replies than operations if they grew too large.
        replies: Replies,
        /// Their [`Replies::needed`], which is not part of their own encoding.
        needed: u32,
    },
    /// A chunk of a large `Execute` or `Executed`. The chunks of one packet arrive in order, but
    /// other packets may come between them.
    Chunk {
        /// The id of the chunked packet on this stream.
        number: u64,
        /// The next bytes of the packet.
        bytes: serde_bytes::ByteBuf,
        /// Whether this is the last chunk.
        last: bool,
    },
    /// A message of the commit protocol for a partition. A prepare needs a proof of freshness, so
    /// that the receiver can tell whether its Coordinator still waits for the vote.
    Partition(PartitionId, ToPartition, Option<FreshnessProof>),
    /// A message of the commit protocol for the Coordinator.
    Coordinator(ToCoordinator),
    /// A message of the commit protocol for a node that the sender cannot reach. The receiver
    /// forwards it as its own, if it can reach that node.
    Relay(NodeId, Relayed),
    /// Raft messages, which are opaque to this crate.
    Raft(#[serde(deserialize_with = "raft::deserialize_messages")] RaftMessages),
    /// The given node leads the partition in this term. Sent by the leader itself, or by a node
    /// that corrects the receiver's stale routing.
    Leads(PartitionId, NodeId, Term),
    /// A message of a snapshot transfer.
    Transfer(Transfer),
    /// The sender's replicas that were created after the cluster was formed.
    Replicas(Vec<AnnouncedReplica>),
    /// The sender's replicas of these partitions are now verified: they are known to hold all
    /// writes that they acknowledged.
    Verified(Vec<PartitionId>),
    /// Wakes blocked clients of the receiver, because the data that they wait for has arrived.
    Wake(Vec<Waiter>),
    /// The subscriber counts of one worker thread of the sender.
    SubscriptionUpdate(SubscriptionUpdate),
    /// Acknowledges subscription updates: all worker threads of the sender have processed them.
    SubscriptionAck {
        /// The receiver's worker thread that sent the updates.
        worker: u16,
        /// The sequence number of the last acknowledged update.
        number: u64,
    },
    /// A batch of published messages for clients of the receiver.
    Published {
        /// The sender's worker thread that published the messages.
        worker: u16,
        /// The sequence number of the batch, counted per sending worker thread and destination
        /// node.
        number: u64,
        /// A bitmask of the destination worker threads of all messages.
        workers: u64,
        /// The messages, in the format of [`quorate_pubsub::PublishBatch`].
        bytes: serde_bytes::ByteBuf,
    },
    /// Acknowledges a `Published` batch.
    PublishAck {
        /// The receiver's worker thread that sent the batch.
        worker: u16,
        /// The sequence number of the batch.
        number: u64,
    },
    /// A periodic liveness probe.
    Ping {
        /// The sequence number of the ping on this link.
        number: u64,
        /// The number of the last pong that the sender received, or 0. The receiver renews its
        /// serving lease from the time at which it sent that pong.
        seen: u64,
        /// The sender's epoch. The receiver must not execute any request of an earlier one.
        epoch: Epoch,
    },
    /// The response to the ping with this number.
    Pong(u64),
    /// A thread of the sender is running a long command.
    Busy,
    /// The state of the sender's ACL users. Sent twice a second and after every change.
    Users(Box<UsersGossip>),
    /// Traffic for every connection that carries no pings, so that a stall of one is detected.
    Keepalive,
    /// Whether clients may be sent to the sender. Sent on each new link and after every change, if
    /// the cluster has a Sentinel port.
    Available(AvailabilityReport),
    /// The sender's memory. Sent once a second, and ten times as often while it is short.
    Memory(MemoryReport),
    /// A request for the data of the web console, or its response. Sent only while a console is
    /// open.
    Console(ConsoleMessage),
    /// The first packet of a data connection, instead of a `Hello`. The receiver accepts the
    /// connection with a `Keepalive`.
    Attach(Attach),
    /// A message about the cluster map.
    Map(MapMessage),
    /// The first and only request of a node that wants to join the cluster, or has a new address.
    Join(Box<JoinRequest>),
    /// The response to a `Join`.
    Joined(JoinResponse),
    /// The response to the handshake of a node that has been removed from the cluster with this id.
    Removed(ClusterIdState),
    /// Requests a `SubscriptionsSent` from each worker thread of the receiver. See
    /// [`quorate_pubsub::CatchUps`].
    SubscriptionProbe {
        /// The sender's worker thread.
        worker: u16,
        /// The number of that thread's catch-up.
        number: u64,
    },
    /// The reply to a `SubscriptionProbe`, which follows all updates of the replying thread.
    SubscriptionsSent {
        /// The receiver's worker thread that sent the probe.
        worker: u16,
        /// The number of the probe.
        number: u64,
        /// The revision of the sender's cluster map.
        map_revision: u64,
    },
    /// A follower's progress in the comparison of a partition's replicas.
    Digest(PartitionId, DigestReport),
    /// Requests an `Absences`, because the sender has stalled or was cut off. The number identifies
    /// the inquiry. See [`quorate_cluster::presence`].
    Inquiry(u64),
    /// Whether the sender has given the receiver up.
    Absences(AbsenceReport),
    /// Requests the keys for which the sender, a leader, must wait for the receiver's blocked
    /// clients.
    RollCall(RollCall),
    /// The reply to a `RollCall`, for all worker threads of the sender.
    RollReply(RollCall, PendingKeys),
    /// The milliseconds for which `CLIENT PAUSE` still holds the sender's clients, or 0 after a
    /// pause. Sent after every change, and on each new link during a pause.
    Paused(u64),
    /// The nodes that respond to the sender, including itself, or none if it wants no leaderships.
    /// Sent after every change, and on each new link.
    Reaches(BTreeSet<NodeId>),
    /// A `CLUSTER TRANSFER` on the sender has made this node the partition's preferred leader.
    Preferred(PartitionId, NodeId),
    /// The addresses of a silent connection as the sender sees them. They show the receiver whether
    /// a proxy is in between.
    Endpoints {
        /// The sender's end.
        local: SocketAddr,
        /// The other end.
        remote: SocketAddr,
    },
}

/// A node's request to be listed in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The sender's active version.
    pub version: u32,
    /// The newest version that the sender supports.
    pub newest_version: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The id of the cluster to which the sender's data belongs, if it has any.
    pub cluster_id: Option<ClusterId>,
    /// The field names and values of the settings that must be equal on all nodes.
    pub settings: Vec<(String, String)>,
    /// The sender's id, addresses and zone.
    pub node: Node,
}

/// The outcome of a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    /// The node is listed in this cluster map, which is in its text format.
    Accepted(String),
    /// The request failed for this reason, and may be repeated.
    Postponed(String),
    /// The request is refused for this reason, which an operator must resolve.
    Refused(String),
}

/// The identity of a data connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attach {
    /// The sender.
    pub node: NodeId,
    /// The nonce of the receiver's dial, which identifies the link and proves the sender's
    /// identity.
    pub nonce: u64,
    /// The index of the connection. On each node, this index modulo the number of workers is the
    /// worker that serves the connection. [`Attach::SILENT`] is no data connection.
    pub index: u16,
}

impl Attach {
    /// The index of the silent connection, whose end reports that a process has exited.
    pub const SILENT: u16 = u16::MAX;
}

/// The data from which a receiver decides whether a prepare's Coordinator still waits for the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreshnessProof {
    /// The sender's epoch. A ping with a later one revokes the prepare.
    pub epoch: Epoch,
    /// The term in which the receiver led the partition, as known to the sender. The prepare is
    /// stale if the partition has since reached a later term.
    pub term: Term,
}

/// A message that a third node forwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relayed {
    /// A message for a partition that the destination node leads.
    Partition(PartitionId, ToPartition),
    /// A message for the destination node's Coordinator.
    Coordinator(ToCoordinator),
}

impl Relayed {
    /// Returns the message to forward through other nodes, or `None` if the packet must not be
    /// relayed.
    pub fn of(packet: &Packet, is_replicated: impl Fn(PartitionId) -> bool) -> Option<Relayed> {
        match packet {
            Packet::Partition(to, message, _) if message.may_be_relayed(*to, is_replicated) => {
                Some(Relayed::Partition(*to, message.clone()))
            }
            Packet::Coordinator(message) if message.may_be_relayed() => {
                Some(Relayed::Coordinator(message.clone()))
            }
            _ => None,
        }
    }
}

impl From<Relayed> for Packet {
    fn from(relayed: Relayed) -> Packet {
        match relayed {
            Relayed::Partition(to, message) => Packet::Partition(to, message, None),
            Relayed::Coordinator(message) => Packet::Coordinator(message),
        }
    }
}

/// The exclusive upper bound on a term in an incoming packet: one election per millisecond for 34
/// years.
const TERM_MAX: u64 = 1 << 40;

/// The exclusive upper bound on a Lamport time in an incoming packet: one tick per nanosecond for
/// 146 years. It leaves room to keep counting without overflow.
const TIME_MAX: u64 = 1 << 62;

/// The cluster layout against which an incoming packet is validated.
#[derive(Clone, Copy, Debug)]
pub struct PacketBounds {
    /// The lowest partition id that is invalid. The sender may know partitions that the receiver
    /// has not created yet.
    pub partitions: u32,
}

impl PacketBounds {
    fn partition(&self, id: PartitionId) -> Result<(), InvalidMessage> {
        match id.0 < self.partitions {
            true => Ok(()),
            false => Err(InvalidMessage(format!("unknown partition {}", id.0))),
        }
    }

    fn partitions<'p>(
        &self,
        ids: impl IntoIterator<Item = &'p PartitionId>,
    ) -> Result<(), InvalidMessage> {
        ids.into_iter().try_for_each(|id| self.partition(*id))
    }

    fn node(&self, node: NodeId) -> Result<(), InvalidMessage> {
        match node.0 {
            0 => Err(InvalidMessage("invalid node id 0".to_owned())),
            _ => Ok(()),
        }
    }

    fn term(term: Term) -> Result<(), InvalidMessage> {
        match term.0 < TERM_MAX {
            true => Ok(()),
            false => Err(InvalidMessage(format!("invalid term {}", term.0))),
        }
    }

    fn time(time: u64) -> Result<(), InvalidMessage> {
        match time < TIME_MAX {
            true => Ok(()),
            false => Err(InvalidMessage(format!("invalid timestamp {time}"))),
        }
    }

    fn relayed(&self, relayed: &Relayed) -> Result<(), InvalidMessage> {
        let may_be = match relayed {
            Relayed::Partition(id, message) => {
                self.partition(*id)?;
                self.message_to_partition(message)?;
                // The sender's map decides whether a partition is replicated.
                message.may_be_relayed(*id, |_| true)
            }
            Relayed::Coordinator(message) => {
                self.message_to_coordinator(message)?;
                message.may_be_relayed()
            }
        };
        match may_be {
            true => Ok(()),
            false => Err(InvalidMessage("message type cannot be forwarded".to_owned())),
        }
    }

    fn message_to_partition(&self, message: &ToPartition) -> Result<(), InvalidMessage> {
        let txn = match message {
            ToPartition::FollowerRead(follower_read) => {
                PacketBounds::time(follower_read.time)?;
                follower_read.lock.txn
            }
            ToPartition::Busy { txn } | ToPartition::Received { txn } => *txn,
            ToPartition::Lock(lock) | ToPartition::Extend(lock, _) => {
                self.node(lock.age.node)?;
                PacketBounds::time(lock.age.time)?;
                lock.txn
            }
            ToPartition::Prepare(prepare) => {
                self.node(prepare.age.node)?;
                PacketBounds::time(prepare.age.time)?;
                self.partition(prepare.primary)?;
                self.partitions(&prepare.participants)?;
                prepare.txn
            }
            ToPartition::Decide(decide) => {
                self.partition(decide.primary)?;
                decide.txn
            }
            ToPartition::Resolve { txn, requester, .. }
            | ToPartition::QueryStatus { txn, requester } => {
                self.partition(*requester)?;
                *txn
            }
            ToPartition::Poll { txn, requester: sender }
            | ToPartition::Status { txn, from: sender, .. } => {
                self.partitions(sender)?;
                *txn
            }
            ToPartition::Polled { txn, from, .. } => {
                self.partition(*from)?;
                *txn
            }
            ToPartition::Applied { watermarks, txns, from } => {
                self.partition(*from)?;
                return watermarks.iter().chain(txns).try_for_each(|txn| self.node(txn.node));
            }
            ToPartition::Votes { txns, from } => {
                self.partition(*from)?;
                return txns.iter().try_for_each(|txn| self.node(txn.node));
            }
            ToPartition::Confirm { txn, .. } | ToPartition::Lost { txn } => *txn,
        };
        self.node(txn.node)
    }

    fn message_to_coordinator(&self, message: &ToCoordinator) -> Result<(), InvalidMessage> {
        match message {
            ToCoordinator::Granted { partition, time, .. }
            | ToCoordinator::Voted { partition, time, .. } => {
                PacketBounds::time(*time)?;
                self.partition(*partition)
            }
            ToCoordinator::NotLeader { partition, .. }
            | ToCoordinator::Pending { partition, .. }
            | ToCoordinator::Confirmed { partition, .. }
            | ToCoordinator::QueryStatus { requester: partition, .. } => self.partition(*partition),
            // Some of the other errors would tell the client that its write was applied.
            ToCoordinator::Rejected { refusal, .. } => match refusal {
                Refusal::Busy
                | Refusal::Locked
                | Refusal::CostLimit
                | Refusal::OutOfMemory
                | Refusal::MemoryAlarm
                | Refusal::DiskAlarm
                | Refusal::ReadOnly
                | Refusal::Loading
                | Refusal::Fenced
                | Refusal::Exhausted => Ok(()),
                other => Err(InvalidMessage(format!("invalid reason for a rejection: {other:?}"))),
            },
            ToCoordinator::Changed { .. }
            | ToCoordinator::LargeReplies { .. }
            | ToCoordinator::Expiring { .. }
            | ToCoordinator::Saturated { .. }
            | ToCoordinator::Decided { .. }
            | ToCoordinator::Wound { .. } => Ok(()),
        }
    }
}

impl Packet {
    /// Validates the partitions, nodes, terms and times in a packet.
    ///
    /// # Errors
    /// Returns a log message that describes the invalid value. The caller must disconnect the
    /// sender.
    pub fn check(&self, extent: &PacketBounds) -> Result<(), InvalidMessage> {
        match self {
            Packet::Execute { batch, .. } => {
                batch.heads().try_for_each(|head| extent.partition(head.partition))
            }
            Packet::Partition(id, message, _) => {
                extent.partition(*id)?;
                extent.message_to_partition(message)
            }
            Packet::Coordinator(message) => extent.message_to_coordinator(message),
            Packet::Relay(to, relayed) => {
                extent.node(*to)?;
                extent.relayed(relayed)
            }
            Packet::Memory(report) if report.caches.len() > TABLES => Err(InvalidMessage(format!("a report on {} tables", report.caches.len()))),
            Packet::Raft(messages) => extent.partitions(messages.iter().map(|(id, _)| id)),
            Packet::Leads(id, node, term) => {
                extent.partition(*id)?;
                extent.node(*node)?;
                PacketBounds::term(*term)
            }
            // The receiver ignores a partition that its map lacks.
            Packet::Preferred(_, node) => extent.node(*node),
            Packet::Transfer(transfer) => extent.partition(transfer.partition()),
            Packet::Replicas(replicas) => extent.partitions(replicas.iter().map(|one| &one.partition)),
            Packet::Digest(id, _) => extent.partition(*id),
            Packet::RollCall(call) | Packet::RollReply(call, _) => {
                extent.partition(call.partition)?;
                PacketBounds::term(call.term)
            }
            Packet::Reaches(nodes) => nodes.iter().try_for_each(|node| extent.node(*node)),
            Packet::Verified(ids) => extent.partitions(ids),
            Packet::Wake(waiters) => waiters.iter().try_for_each(|waiter| extent.node(waiter.node)),
            Packet::Published { bytes, .. } => {
                let mut rest = &bytes[..];
                while PublishedMessage::take(&mut rest).is_some() {}
                match rest.is_empty() {
                    true => Ok(()),
                    false => Err(InvalidMessage("malformed pub/sub message".to_owned())),
                }
            }
            Packet::SubscriptionUpdate(_)
            | Packet::SubscriptionAck { .. }
            | Packet::SubscriptionProbe { .. }
            | Packet::SubscriptionsSent { .. }
            | Packet::PublishAck { .. }
            | Packet::Hello(_)
            | Packet::Refused
            | Packet::VerifyNonce(_)
            | Packet::NonceVerified(..)
            | Packet::Ready
            | Packet::Formed
            // A chunked packet is validated after reassembly.
            | Packet::Chunk { .. }
            | Packet::Executed { .. }
            | Packet::Ping { .. }
            | Packet::Pong(_)
            | Packet::Users(_)
            | Packet::Keepalive
            | Packet::Available(_)
            | Packet::Memory(_)
            | Packet::Paused(_)
            // The console uses ids only to look up entries, and its arithmetic saturates.
            | Packet::Console(_)
            | Packet::Attach(_)
            // The receiver validates a map and a node's entry as a whole.
            | Packet::Map(_)
            | Packet::Join(_)
            | Packet::Joined(_)
            | Packet::Removed(_)
            | Packet::Endpoints { .. }
            | Packet::Inquiry(_)
            | Packet::Absences(_)
            | Packet::Busy => Ok(()),
        }
    }
}

/// The messages of a snapshot transfer. Any of them may be lost, so each identifies its snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transfer {
    /// Offers a snapshot that the receiver needs. The receiver responds with the offset at which to
    /// start.
    Offer {
        /// The partition.
        partition: PartitionId,
        /// The index of the last log entry in the snapshot.
        index: u64,
        /// The size of the snapshot file, in bytes.
        bytes: u64,
        /// Whether the snapshot was taken after a split or merge had removed the keys.
        is_keyless: bool,
        /// The accompanying raft message, opaque to this crate.
        message: serde_bytes::ByteBuf,
    },
    /// Requests the file from this offset on. The requesting node has all earlier bytes.
    Want {
        /// The partition.
        partition: PartitionId,
        /// The index of the last log entry in the snapshot.
        index: u64,
        /// The number of bytes received so far.
        offset: u64,
    },
    /// A chunk of the file.
    Piece {
        /// The partition.
        partition: PartitionId,
        /// The index of the last log entry in the snapshot.
        index: u64,
        /// The offset of the chunk in the file, in bytes.
        offset: u64,
        /// The contents of the chunk.
        bytes: serde_bytes::ByteBuf,
        /// Whether the receiver must apply its rate limit before it requests the next chunk.
        is_limited: bool,
    },
    /// Ends the transfer: the snapshot was received completely, or is declined.
    Ended {
        /// The partition.
        partition: PartitionId,
        /// The index of the last log entry in the snapshot.
        index: u64,
        /// Whether the snapshot was received completely.
        arrived: bool,
    },
}

impl Transfer {
    /// Returns the partition that the snapshot belongs to.
    pub fn partition(&self) -> PartitionId {
        match self {
            Transfer::Offer { partition, .. }
            | Transfer::Want { partition, .. }
            | Transfer::Piece { partition, .. }
            | Transfer::Ended { partition, .. } => *partition,
        }
    }
}

/// Appends the encoding of a packet to `out`.
///
/// # Errors
/// Returns a description if part of the packet cannot be encoded.
pub fn encode(packet: &Packet, out: &mut impl std::io::Write) -> Result<(), InvalidMessage> {
    rmp_serde::encode::write(out, packet)
        .map_err(|error| error.to_string())
        .map_err(InvalidMessage::from)
}

/// Decodes one packet.
///
/// # Errors
/// Returns a description if the bytes are not a valid packet.
pub fn decode(bytes: &[u8]) -> Result<Packet, InvalidMessage> {
    rmp_serde::from_slice(bytes)
        .map_err(|error| {
            // A handshake with another layout cannot be refused for its version.
            match [&b"\x81\xa5Hello"[..], b"\x81\xa4Join"]
                .iter()
                .any(|name| bytes.starts_with(name))
            {
                true => format!("{error}; the peer may run an unsupported build"),
                false => error.to_string(),
            }
        })
        .map_err(InvalidMessage::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::{Incarnation, TxnId};
    use quorate_txn::protocol::{Decide, Decision, TxnStatus};

    fn check(packet: &Packet) -> Result<(), InvalidMessage> {
        packet.check(&PacketBounds { partitions: 2 })
    }

    /// Development builds numbered their versions from 1 too, but sent the cluster's name second.
    #[test]
    fn handshake_of_a_development_build_is_rejected() {
        let hello = b"\x81\xa5Hello\x96\x01\xa4shop\x02\x09\x07\xc2";
        assert!(decode(hello).unwrap_err().contains("unsupported build"));
    }

    fn replicas(partition: PartitionId) -> Packet {
        Packet::Replicas(vec![AnnouncedReplica { partition, since: 0, generation: 2 }])
    }

    fn txn(node: u16) -> TxnId {
        TxnId { node: NodeId(node), incarnation: Incarnation(1), sequence: 1, attempt: 1 }
    }

    fn decide(node: u16, primary: u32) -> ToPartition {
        let primary = PartitionId(primary);
        ToPartition::Decide(Decide::announce(txn(node), Decision::Commit, primary))
    }

    #[test]
    fn valid_packets_are_accepted() {
        let knows = ToPartition::Status {
            txn: txn(3),
            from: Some(PartitionId(1)),
            status: TxnStatus::Committed,
        };
        for packet in [
            Packet::Leads(PartitionId(0), NodeId(2), Term(7)),
            Packet::Partition(PartitionId(1), decide(1, 0), None),
            Packet::Partition(PartitionId(0), knows, None),
            Packet::Verified(vec![PartitionId(0)]),
            replicas(PartitionId(0)),
            // The sender may have a later map, with a node that the receiver does not know.
            Packet::Leads(PartitionId(1), NodeId(9), Term(7)),
            Packet::Raft([(PartitionId(0), b""[..].into())].into()),
            Packet::Relay(NodeId(3), Relayed::Partition(PartitionId(1), decide(1, 0))),
        ] {
            assert_eq!(check(&packet), Ok(()), "{packet:?}");
        }
    }

    #[test]
    fn invalid_nodes_partitions_terms_and_times_are_rejected() {
        let (some, none) = (PartitionId(0), PartitionId(2));
        let voted = |partition, time| {
            Packet::Coordinator(ToCoordinator::Voted { txn: txn(1), partition, time, vote: None })
        };
        let applied =
            ToPartition::Applied { watermarks: vec![txn(1)], txns: vec![txn(0)], from: some };
        let inquire = ToPartition::QueryStatus { txn: txn(1), requester: none };
        let relay = |to, id, message| Packet::Relay(NodeId(to), Relayed::Partition(id, message));
        let query = ToPartition::QueryStatus { txn: txn(1), requester: some };
        for packet in [
            Packet::Leads(some, NodeId(0), Term(1)),
            Packet::Leads(none, NodeId(2), Term(1)),
            Packet::Leads(some, NodeId(2), Term(TERM_MAX)),
            Packet::Leads(some, NodeId(2), Term(u64::MAX)),
            Packet::Partition(none, decide(1, 0), None),
            Packet::Partition(some, decide(0, 0), None),
            Packet::Partition(some, decide(1, 2), None),
            Packet::Partition(some, applied, None),
            Packet::Partition(some, ToPartition::Poll { txn: txn(1), requester: Some(none) }, None),
            Packet::Coordinator(ToCoordinator::Pending { txn: txn(1), partition: none }),
            Packet::Partition(some, inquire, None),
            relay(0, some, decide(1, 0)),
            relay(3, none, decide(1, 0)),
            relay(3, some, decide(0, 0)),
            // The primary has only one replica, so the decision may not be relayed.
            relay(3, some, query),
            Packet::Verified(vec![some, none]),
            replicas(none),
            Packet::Raft([(none, b""[..].into())].into()),
            Packet::Coordinator(ToCoordinator::Rejected {
                txn: txn(1),
                refusal: Refusal::AppliedReplyTooLarge,
            }),
            voted(none, 1),
            voted(some, u64::MAX),
            Packet::Transfer(Transfer::Want { partition: none, index: 1, offset: 0 }),
        ] {
            assert!(check(&packet).is_err(), "{packet:?}");
        }
    }
}
