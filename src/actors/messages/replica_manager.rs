//! The messages that the ReplicaManager receives from other actors.

use super::bucket::SetMap;
use actix::Message;
use quorate_base::ids::{LastSeen, NodeId, PartitionId};
use quorate_cluster::barrier::{BarrierEffect, Hello};

address! {
    /// The address of the ReplicaManager.
    ReplicaManagerAddress: ReplicaEvent, SetMap,
}

/// An event that can change the identity of the node or of its replicas.
#[derive(Message)]
#[rtype(result = "()")]
pub enum ReplicaEvent {
    /// The startup barrier has made a decision.
    Decided(BarrierEffect),
    /// The link to a node is up.
    NodeUp(Hello),
    /// A node is unreachable.
    NodeDown(NodeId),
    /// Another node's replicas of these partitions are known to hold their acknowledged writes.
    /// This can settle the decision on this node's own unverified replicas.
    Verified(NodeId, Vec<PartitionId>),
    /// This node's replicas of these partitions have become voters and are therefore verified.
    LocalVerified(Vec<PartitionId>),
    /// This node's replica has applied writes that its group has lost, and must be rebuilt.
    Diverged(PartitionId),
    /// The node's map has every revision that existed when this process started.
    MapIsCurrent,
    /// A peer has seen a newer incarnation of this node.
    StaleIncarnation(NodeId, LastSeen),
}
