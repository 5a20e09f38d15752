//! The handles and results of single operations, which a Bucket and its partitions exchange.

use quorate_txn::protocol::LockRequest;

/// A handle to a batch that waits for the log or a lock: a slot index, and a generation that
/// detects reuse of the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Parked {
    /// The slot index. Indexes are small and are reused.
    pub place: u32,
    pub(crate) generation: u32,
}

/// A reference to one operation of a parked batch, to which a reply is delivered after a wait for
/// the log or a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpWaiter {
    /// The parked batch that contains the operation.
    pub parked: Parked,
    /// The operation's index in the batch.
    pub index: u32,
}

/// The immediate result of submitting a single operation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ExecuteStatus {
    /// The operation ran, and its reply was appended to the buffer.
    Done,
    /// The operation ran, and its reply was appended to the buffer. The reply must not be sent
    /// until its [`OpWaiter`] has received [`OpOutcome::Committed`].
    Held,
    /// The operation was proposed without running. Its reply will be delivered to its [`OpWaiter`].
    Proposed,
    /// The operation did not run, because one of these lock requests conflicts with a holder or a
    /// waiter.
    Blocked(Vec<LockRequest>),
    /// The operation did not run, because this node is not the leader.
    NotLeader,
    /// The operation did not run. It is a read that would wait for the log, and its reply of about
    /// this many bytes would exceed the batch's allowance.
    Oversized(usize),
}

/// The final result of an operation that was submitted to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpOutcome {
    /// The held replies of this many consecutive operations are final.
    Committed(u32),
    /// The operation ran. The value is the index of its reply in the ready cycle's output.
    Replied(u32),
    /// The operation is a read and was skipped, because too many reply bytes are already buffered.
    Skipped,
    /// The operation has had no effect, and may be retried at the leader. It was never proposed, or
    /// another leader has replaced its entry.
    NotLeader,
    /// The operation was proposed and may or may not have been executed.
    Unknown,
}
