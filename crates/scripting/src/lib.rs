//! Atomic execution of *programs*, which are Lua scripts and `MULTI` transactions, over keys on any
//! node.
//!
//! A Redis script is atomic, and may use keys that it does not declare. In a cluster, the keys
//! can be on several nodes and only become known while the script runs.
//!
//! This crate solves that by making every run abortable. The script runs in a `Workspace`, on
//! copies of its keys or on the tables of a leader that can undo its writes. Its *effects*, the
//! writes that it made, are committed afterwards. An aborted run is retried with the same time and
//! random seed. Replicas apply the effects and never run Lua.
//!
//! A *call* is one `EVAL`, `EVALSHA` or `FCALL`. A *run* is one execution of a call. A call starts
//! on the first of three paths that its keys allow, and moves on if that cannot finish it:
//!
//! | Path | Keys | Locks | Pauses for other requests |
//! | --- | --- | --- | --- |
//! | In place (`in_place`) | One Bucket leads them | None | No: it has a few milliseconds |
//! | In place, [`long`] | In one partition | Taken at the leader, key by key | Yes |
//! | Under locks ([`job`]) | Anywhere | Taken by a transaction, in rounds | Once it runs long |
//!
//! A Bucket is the actor that owns a worker thread's partitions. Under locks, a transaction locks
//! the declared keys, and any that earlier calls predict. If the script uses other keys, they are
//! locked too and the script runs again. Calls that share keys can commit as one batch
//! ([`batching`]).
//!
//! # Example
//!
//! A script declares `queue:id`, increments it to 18, and writes `job:18`, which is on another
//! node.
//!
//! 1. The transaction locks and reads `queue:id`.
//! 2. The first run finds `job:18` *missing*: not locked yet. It continues speculatively, as if the
//!    key did not exist, to discover any other missing keys. Its writes are discarded.
//! 3. The transaction locks and reads `job:18`, while still holding the first lock.
//! 4. The second run has all its keys, and its effects are committed.
//!
//! # Modules
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`call`] | Encoding of calls and their results. |
//! | [`transaction`] | A `MULTI` as a list of calls. |
//! | [`route`], [`schedule`] | The choice between the paths, and the order within a pipeline. |
//! | [`attempts`] | The moves between the paths, and new plans after a split. |
//! | `in_place`, [`long`] | Execution inside a Bucket, at once or in slices. |
//! | [`job`], `locked_keys`, [`run_time`] | Execution under locks, the locked keys, and the time limit. |
//! | [`batching`], [`undeclared_keys`] | Group commit and key prediction. |
//! | `evaluator`, [`script`] | A thread's Lua interpreter, and the code that it runs. |
//! | `coroutine` | Pausing a run after each slice of time. |
//! | `host` | The implementation of `redis.call`. |
//! | [`tally`] | The counts of the commands that a run has called. |
//! | [`cache`], [`libraries`] | Cached scripts and function libraries. |
//!
//! `docs/internals/scripts.md` follows a call step by step.

#![forbid(unsafe_code)]

pub mod attempts;
pub mod batching;
pub mod cache;
pub mod call;
mod coroutine;
mod evaluator;
mod host;
mod in_place;
pub mod job;
pub mod libraries;
mod locked_keys;
pub mod long;
mod read_ahead;
pub mod route;
pub mod run_time;
pub mod schedule;
pub mod script;
pub mod tally;
pub mod transaction;
pub mod undeclared_keys;

pub use self::coroutine::Slice;
pub use self::evaluator::Evaluator;
use quorate_commands::argv::Argv;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use std::time::Duration;

/// The maximum size of a script or library. It is limited because compilation blocks a worker
/// thread.
pub(crate) const SOURCE_BYTES_MAX: usize = 1 << 20;

/// The services that a run needs from the thread that executes it.
pub trait RunContext {
    /// Returns whether the run has used up its time. `is_guessing` means that the run is
    /// speculative, and continues only to discover which keys it needs.
    fn is_late(&mut self, is_guessing: bool) -> bool;

    /// Returns the time that the thread has spent on scripts, measured from an arbitrary point
    /// before the run.
    fn elapsed(&self) -> Duration;

    /// Executes a command that concerns the node rather than keys. `PUBLISH` only counts the
    /// subscribers, because its message is sent after the call commits.
    fn execute_node_command(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>);
}

/// The resource limits for scripts, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct ScriptLimits {
    /// The maximum size of the writes of one call or transaction.
    pub written: usize,
    /// The maximum length of a key.
    pub key: usize,
    /// The maximum length of a command argument.
    pub value: usize,
}

/// The reason that a run was aborted and must be retried elsewhere or later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RetryReason {
    /// The key source is missing a key or partition that the script needs.
    MissingKeys,
    /// The run used up its time.
    TimedOut,
    /// The script is not compiled on this thread, and the call did not include its source.
    NotLoaded,
}

fn size_limit_error(written: usize) -> String {
    format!(
        "ERR the script writes more than {written} bytes (limits.transaction): it had no effect"
    )
}

fn check_source_size(source: &[u8]) -> Result<&[u8], Vec<u8>> {
    match source.len() > SOURCE_BYTES_MAX {
        true => {
            Err(format!("ERR the script exceeds the limit of {SOURCE_BYTES_MAX} bytes")
                .into_bytes())
        }
        false => Ok(source),
    }
}
