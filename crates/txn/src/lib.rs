//! Transactions across partitions: locking, the commit protocol and the Coordinator.
//!
//! Each partition has its own log, but `MSET a 1 b 2` must be atomic even if its keys are on
//! different nodes. This crate makes such commands serialisable with two-phase locking, and atomic
//! with a one-round commit (Cornus, Guo et al., VLDB 2022). It performs no I/O.
//!
//! # Terms
//!
//! - The **Coordinator** runs a transaction on the client's node. It logs nothing.
//! - A **participant** is a partition that runs one **part** of the transaction.
//! - An **intent** is a part that is logged and holds its locks, but is not applied yet.
//! - A **voter** is a participant whose logged prepare is its vote to commit.
//! - The **primary** is the participant that determines the outcome if the Coordinator fails.
//! - An **attempt** is one try. An older waiter **wounds** a younger lock holder, which aborts its
//!   attempt and retries. This prevents deadlock.
//!
//! # Example
//!
//! ```text
//! client        Coordinator      leader of a      leader of b
//!   │ MSET a 1 b 2 ▶ ├─ Prepare ────▶ lock, log        │
//!   │                ├─ Prepare ─────────────────────▶ lock, log
//!   │                │      ═══ committed: both are logged ═══
//!   │                ◀──── Voted ─────┤◀─── Votes ────▶│
//!   ◀───── +OK ──────◀──── Voted ──────────────────────┤
//!   │                           apply, unlock    apply, unlock
//! ```
//!
//! **An attempt is committed once every voter has logged its prepare.** If the Coordinator dies,
//! the primary polls the voters. A voter without the prepare logs a refusal, which aborts the
//! attempt.
//!
//! # Commit paths
//!
//! - **Keys of one partition** (`SET`, `MSET {u}a 1 {u}b 2`, most scripts) need one log entry,
//!   usually without the Coordinator.
//! - **Independent reads** (`MGET`, `EXISTS`) use `Read`: lock and read, then confirm that the
//!   locks are still held. Nothing is logged.
//! - **Independent writes** (`MSET`, `DEL`, `FLUSHDB`) use `Write`: one round of votes, as above.
//! - **Writes whose replies can prevent the commit** (`XREADGROUP` on several streams) use `Write`
//!   without voters: prepare, then the primary logs a decision.
//! - **Writes or replies that depend on another partition** (`LMOVE`, `RENAME`, `SUNION`, `EVAL`)
//!   use `Interactive`: lock and read, compute the writes, then prepare them.
//!
//! `Read`, `Write` and `Interactive` are the values of [`Mode`](protocol::Mode). Scans, and
//! commands on eventually consistent tables, are not transactions.
//!
//! The voters are the participants that have a log and the most replicas. Any others, such as
//! in-memory partitions, prepare first, because the last vote commits the attempt for them too.
//! Without voters, the primary decides.
//!
//! Up to four voters exchange votes directly. With more voters, with non-voters or when several
//! transactions commit as a group, the Coordinator announces the outcome.
//!
//! `docs/internals/commit.md` gives the cost of each path, and describes the failure cases.
//!
//! # Modules
//!
//! - [`protocol`] defines the messages, and [`prepared_part`] the log format of a prepare.
//! - [`coordinator`] is the Coordinator, and [`timeout_clock`] its timeout clock.
//! - [`lock_requests`] computes the locks of a part, [`lock_table`] stores locks, and
//!   [`lock_queue`] orders the waiters.
//! - [`maps`] has containers for per-transaction state.
//!
//! The participant's side is in `quorate_partition`. The safety rules are in
//! [`quorate_base::rules`].

#![forbid(unsafe_code)]

pub mod coordinator;
pub mod lock_queue;
pub mod lock_requests;
pub mod lock_table;
pub mod maps;
pub mod prepared_part;
pub mod protocol;
pub mod timeout_clock;
mod wire;
