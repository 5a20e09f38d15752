//! The reasons for which a request can fail, as reported to the client.

use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::meter::Exhausted;
use serde::{Deserialize, Serialize};

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The node that serves the partition is unreachable.
    Unreachable(NodeId),
    /// The node that received the request does not lead the partition.
    NotLeader,
    /// The partition has no leader, because a majority of its replicas is unreachable.
    NoLeader(PartitionId),
    /// The leader was lost while the write was in flight, and no receipt reveals the outcome.
    Unknown(PartitionId),
    /// The leader was lost while the read was in flight. The read cannot be repeated, because it
    /// could see a later write of its pipeline whose outcome is unknown.
    LeadershipLost(PartitionId),
    /// The request, or the reply to a read, exceeds the size limit. Nothing was executed.
    TooLong,
    /// The request was not executed, typically because it timed out waiting for a key that a
    /// transaction has locked. Also reported for a cancelled transaction, and for a whole-partition
    /// request behind an intent that is stuck in doubt.
    Locked,
    /// The transaction was abandoned after too many failed attempts, for example because it kept
    /// losing its locks. It was not executed.
    Contention,
    /// The node's tables have reached the memory limit.
    OutOfMemory,
    /// The node is shutting down.
    Stopping,
    /// The write was applied, but its reply exceeds the size limit.
    AppliedReplyTooLarge,
    /// The read was not executed, because the replies to the operations logged with it are too
    /// large.
    ReplyBudgetExceeded,
    /// The request would collect too many keys on one node. The field is the number of keys.
    TooManyKeys(u32),
    /// The transaction's operations would process or return too many bytes in total. Nothing was
    /// executed.
    CostLimit,
    /// A long-running script holds the key.
    Busy,
    /// The tables have reached the capacity of this node, or of a node that replicates them.
    MemoryAlarm,
    /// The request needs more memory than the node can give to one request. It has had no effect.
    Exhausted,
    /// The nodes that store the table are about to run out of disk space.
    DiskAlarm,
    /// A split or merge has replaced one of the partitions. The request was not executed, and must
    /// be planned again.
    Replaced,
    /// The write was not executed, because the cluster is not the primary.
    ReadOnly,
    /// A standby has no consistent state at the moment.
    Loading,
    /// The request was not executed, because the other nodes have given its node up since it
    /// arrived.
    Absent,
    /// The request was not executed, because its proxy has given it up.
    Fenced,
}

impl From<Exhausted> for Refusal {
    fn from(_: Exhausted) -> Refusal {
        Refusal::Exhausted
    }
}
