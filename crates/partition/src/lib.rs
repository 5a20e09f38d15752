//! One partition of the key space on one node: its replica, its locks, and its role in two-phase
//! commit.
//!
//! A partition executes single operations and its parts of multi-partition transactions. All
//! replicas must reach the same state, and a prepared transaction must survive a leader change.
//! A replicated partition therefore puts its changes in the raft log, and a new leader rebuilds its
//! locks from the replicated state. This crate performs no I/O: callers pass in messages and the
//! time, and execute the returned effects.
//!
//! # Terms
//!
//! - An *intent* is a logged, prepared write. Its keys stay locked until the outcome is known.
//! - *Unlogged locks* exist only in the leader's memory. They do not outlast the term or the
//!   transaction's Coordinator.
//! - A *voter* is a participant whose logged prepare counts as its vote. A transaction with voters
//!   is committed once they have all logged their prepares.
//! - The *primary* is the participant that resolves the outcome if the Coordinator fails.
//! - An *outcome marker* records a known commit or abort in the log.
//!
//! # Requests
//!
//! A single operation on unlocked keys runs immediately. Other requests arrive as a `ToPartition`
//! and produce [`PartitionEffect`]s:
//!
//! ```text
//!  Lock    -- take unlogged locks, read ------> Granted
//!  Prepare -- lock, log the intent -----------> Voted
//!  Votes   -- all received: same as Decide      (at most four voters)
//!  Decide  -- apply, unlock, log the marker --> Applied
//!  Poll    -- reject unless already prepared -> the missing vote
//! ```
//!
//! Each mutation is *proposed* with a *completion*, the action to run once it is committed. A
//! partition without a log applies the mutation immediately. A replicated partition passes it to
//! its proposal pipeline and continues when raft commits the entry. Its leader executes most
//! single-partition writes before the commit, and only their replies wait: see the module `local`.
//!
//! # Example
//!
//! `MSET a 1 b 2` spans two partitions, both voters. Each leader locks its key, logs an intent and
//! votes. A `GET a` that arrives now waits for the lock. When the leader of `a` learns of the
//! commit, it applies the write, unlocks the key, and puts a marker in its next log entry. If that
//! leader crashes first, its successor finds the intent, locks `a` again and resolves the outcome
//! through the primary.
//!
//! # Modules
//!
//! Each module uses only the modules below it.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | [`bucket`] | The partitions of one worker thread, batches, leader balancing |
//! | `partition` | [`Partition`], which composes the parts below and drives raft |
//! | `commit` | The leader's side of two-phase commit, and recovery of in-doubt transactions |
//! | `comparer` | The digests with which the replicas are compared |
//! | [`snapshots`], `sweep`, `backups` | Snapshots, expiry and backup timeouts |
//! | `local` | Executing, measuring and proposing mutations |
//! | `locks` | The leader's lock holders and queued requests |
//! | `proposals` | The proposal pipeline, with the replies and events that wait for a commit |
//! | [`snapshot`], [`replica`], [`record`] | The deterministic state machine and its formats |
//! | `clock`, `liveness`, `effect`, `op` | The clock, the view of other nodes, shared types |

#![forbid(unsafe_code)]

mod backups;
pub mod bucket;
pub mod budget;
mod clock;
mod commit;
mod comparer;
mod effect;
mod liveness;
mod local;
mod locks;
mod op;
mod partition;
mod prefetch;
mod proposals;
pub mod record;
pub mod replica;
pub mod snapshot;
pub mod snapshots;
mod sweep;
pub mod tail;

pub use self::commit::{PREPARE_LATE_MS, QUEUED_MAX_MS, RESOLVE_AFTER_MS};
pub use self::effect::PartitionEffect;
pub use self::liveness::Liveness;
pub use self::partition::Partition;

#[cfg(test)]
mod golden;
