//! The messages that the LockManager receives from other actors.

use super::bucket::ReportWorkload;
use crate::metrics::Histogram;
use actix::Message;
use quorate_txn::protocol::ToLocks;

address! {
    /// The address of the LockManager.
    LockManagerAddress:
    CountWaiting, ForLocks, ReportWorkload,
}

/// A message from a local partition for the lock wait queues, such as a lock request or a release.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ForLocks(pub ToLocks);

/// Requests the number of waiting lock requests, and the durations of the finished waits.
#[derive(Message)]
#[rtype(result = "(usize, Histogram)")]
pub struct CountWaiting;
