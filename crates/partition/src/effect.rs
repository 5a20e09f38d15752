//! The messages that a partition sends.

use quorate_base::ids::{NodeId, PartitionId, TxnId};
use quorate_batch::refusal::Refusal;
use quorate_store::waiters::Waiter;
use quorate_txn::protocol::{ToCoordinator, ToLocks, ToPartition};

/// An action that a partition needs its caller to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum PartitionEffect {
    /// Sends a message to a node's Coordinator.
    Coordinator(NodeId, ToCoordinator),
    /// Sends a message to the leader of a partition, possibly this one.
    Partition(PartitionId, ToPartition),
    /// Sends a message to the partition's replica on a specific node, whether or not it is the
    /// leader.
    Replica(NodeId, PartitionId, ToPartition),
    /// Sends a message to this node's lock manager.
    Locks(ToLocks),
    /// Wakes a client that is blocked on a key.
    Wake(Waiter),
}

impl PartitionEffect {
    /// Returns a `NotLeader` message, which makes the Coordinator retry. It rejects any request
    /// that was not accepted, even on a leader.
    pub(crate) fn refusal(txn: TxnId, partition: PartitionId) -> PartitionEffect {
        PartitionEffect::Coordinator(txn.node, ToCoordinator::NotLeader { txn, partition })
    }

    /// Returns the message that ends a transaction with an error for its client.
    pub(crate) fn rejection(txn: TxnId, refusal: Refusal) -> PartitionEffect {
        PartitionEffect::Coordinator(txn.node, ToCoordinator::Rejected { txn, refusal })
    }
}
