//! The exchange between an interactive transaction and its caller: locked keys, and the next step.

use crate::protocol::TxnPart;
use quorate_base::ids::{Millis, PartitionId};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_store::key_state::KeyState;
use std::collections::BTreeMap;

/// The writes of an interactive transaction. A partition that it only reads has no entry.
pub(super) type PartitionWrites = BTreeMap<PartitionId, Batch>;

/// One partition's response to the latest lock request of an interactive transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedRead {
    /// The partition that granted the locks.
    pub partition: PartitionId,
    /// Whether the whole partition is locked.
    pub is_whole: bool,
    /// The timestamp at which the keys were read.
    pub timestamp: Millis,
    /// The time at which the Coordinator received the grant, on its monotonic clock.
    pub received_at: u64,
    /// False if a key from an earlier read may have expired since, so that all keys must be read
    /// again.
    pub is_consistent: bool,
    /// Whether the partition has a hold, so that nothing expires.
    pub is_held: bool,
    /// Snapshots of the keys.
    pub snapshots: Vec<KeyState>,
    /// The replies to the operations in the request.
    pub replies: Replies,
}

/// The next step of an interactive transaction, after it has read the locked keys.
#[derive(Debug)]
pub enum NextStep {
    /// Lock and read these keys too. A part may contain operations only if its whole partition is
    /// already locked.
    Extend(BTreeMap<PartitionId, TxnPart>),
    /// Read all locked keys again, at the current time.
    Refresh,
    /// Commit these writes to locked keys, and then return these replies. The map is empty for a
    /// read-only transaction.
    Commit(PartitionWrites, Replies),
    /// The script is running long: reject other requests for its keys instead of queueing them.
    Busy,
    /// Abort for this reason, without any effect.
    Abort(Refusal),
}

/// The code that runs commands on the keys that a Coordinator has gathered, for
/// [`ReadKind::Copies`](crate::protocol::ReadKind::Copies).
pub trait Evaluate: std::fmt::Debug + Send {
    /// Runs `ops` on copies of the keys in `reads`. Returns their writes and replies, or the further
    /// locks that they need.
    fn evaluate(&self, ops: &Batch, reads: Vec<LockedRead>) -> NextStep;
}
