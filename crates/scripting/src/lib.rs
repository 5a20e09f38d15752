//! Atomic execution of Lua scripts over keys on any node.
//!
//! A Redis script is atomic, and may use keys that it does not declare. In a cluster, the keys
//! can be on several nodes and only become known while the script runs.
//!
//! This crate solves that by making every run abortable. The script runs in a [`Workspace`], on copies
//! of its keys or on the tables of a leader that can undo its writes. Its *effects*, the writes that it
//! made, are committed afterwards. An aborted run is retried with the same time and random seed. Replicas
//! apply the effects and never run Lua.
//!
//! A *call* is one `EVAL`, `EVALSHA` or `FCALL`. A *run* is one execution of a call. A call takes
//! one of two paths:
//!
//! ```text
//! call -> route -+-> in place -------------------------> commit
//!                |      | key unavailable, or too slow
//!                |      v
//!                +-> lock keys -> run -> none missing -> commit
//!                       ^          |
//!                       +----------+ missing keys
//! ```
//!
//! - **In place** ([`in_place`]): one Bucket leads all keys that the script uses, and runs it
//!   without locks.
//! - **Under locks** ([`job`]): an interactive transaction locks the declared keys. If the script
//!   uses other keys, they are locked too and the script runs again. Calls that share keys commit
//!   as one batch ([`batching`]).
//!
//! A worker thread gives a run a few milliseconds. A longer run is retried under locks on a
//! dedicated thread.
//!
//! # Example
//!
//! A script declares `queue:id`, increments it to 18, and writes `job:18`, which is on another
//! node.
//!
//! 1. The transaction locks and reads `queue:id`.
//! 2. The first run finds `job:18` missing. It continues speculatively, as if the key were empty,
//!    to discover any other missing keys. Its writes are discarded.
//! 3. The transaction locks and reads `job:18`, while still holding the first lock.
//! 4. The second run has all its keys, and its effects are committed.
//!
//! # Modules
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`call`] | Encoding of calls and their results. |
//! | [`route`] | The choice between the two paths. |
//! | `in_place` | Execution inside a Bucket. |
//! | [`transaction`] | The same for a `MULTI` that calls scripts. |
//! | [`job`], `locked_keys` | Execution under locks, and the locked keys. |
//! | [`batching`] | Group commit and key prediction. |
//! | `host` | The implementation of `redis.call`. |
//! | [`tally`] | The counts of the commands that a run has called. |
//! | [`cache`], [`libraries`] | Cached scripts and function libraries. |
//!
//! `docs/internals/scripts.md` follows a call step by step.

#![forbid(unsafe_code)]

pub mod batching;
pub mod cache;
pub mod call;
mod host;
mod in_place;
pub mod job;
pub mod libraries;
mod locked_keys;
pub mod route;
pub mod tally;
pub mod transaction;

use self::call::{CallKind, ScriptCall};
use self::host::{HostBuffers, ScriptHost};
use quorate_acl::rights::Rights;
use quorate_acl::user::{DEFAULT, User};
use quorate_base::meter;
use quorate_batch::Op;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_cluster::slots::SlotMap;
use quorate_commands::argv::Argv;
use quorate_commands::plan::RoutingContext;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use quorate_commands::workspace::{SCRIPT_KEYS_MAX, Workspace};
use quorate_lua::{Interpreter, Interrupted, Invocation, LibraryInfo, ScriptFlags, Sha};
use quorate_store::collection::Thresholds;
use quorate_store::tables::KeyHasher;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The maximum size of a script or library. It is limited because compilation blocks a worker
/// thread.
pub(crate) const SOURCE_BYTES_MAX: usize = 1 << 20;

/// The maximum number of users whose parsed permissions are cached.
const CALLERS_MAX: usize = 256;

const WRITES_TOO_SLOW: &[u8] =
    b"ERR the script's writes would block every replica for more than 3 s, so it had no effect: \
      split the work into several calls";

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

/// The per-thread executor of scripts.
#[derive(Debug)]
pub struct Evaluator {
    interpreter: Interpreter,
    workspace: Workspace,
    slot_map: SlotMap,
    hasher: KeyHasher,
    limits: ScriptLimits,
    buffers: HostBuffers,
    /// The parsed permissions of recent callers, keyed by their ACL rules.
    callers: BTreeMap<Vec<u8>, Arc<Rights>>,
}

/// The way in which a call has got its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallOutcome {
    /// The call ran to its end, or to an error of its own. Its writes stay.
    Executed,
    /// The call had no effect, for example because it exceeded a limit.
    Refused,
}

impl Evaluator {
    /// Creates an evaluator for a cluster with the given slot map. The Lua state is created when
    /// the first script is loaded.
    ///
    /// `lua_seed` keys Lua's hash. It must be random, and the same for all threads of a node, so
    /// that a retried run iterates over tables in the same order.
    pub fn new(
        slot_map: SlotMap,
        hasher: KeyHasher,
        limits: ScriptLimits,
        lua_seed: u64,
    ) -> Evaluator {
        let interpreter = Interpreter::new(usize::MAX, lua_seed);
        let workspace = Workspace::new(hasher, limits.written);
        let (buffers, callers) = Default::default();
        Evaluator { interpreter, workspace, slot_map, hasher, limits, buffers, callers }
    }

    /// Replaces the routes for later runs.
    pub fn set_slot_map(&mut self, slot_map: SlotMap) {
        self.slot_map = slot_map;
    }

    /// Sets the size thresholds up to which collections use their compact encoding.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.workspace.set_thresholds(thresholds);
    }

    /// Compiles a script, aborting once `is_late` returns true.
    ///
    /// # Errors
    /// Returns the error reply for the client.
    pub fn compile(
        &mut self,
        sha: Sha,
        source: &[u8],
        is_late: &dyn Fn() -> bool,
    ) -> Result<ScriptFlags, Vec<u8>> {
        self.interpreter.load_script(sha, check_source_size(source)?, is_late)
    }

    /// Compiles a library and lists the functions that it registers, aborting once `is_late`
    /// returns true.
    ///
    /// # Errors
    /// Returns the error reply for the client.
    pub(crate) fn compile_library(
        &mut self,
        sha: Sha,
        source: &[u8],
        is_late: &dyn Fn() -> bool,
    ) -> Result<LibraryInfo, Vec<u8>> {
        self.interpreter.load_library(sha, check_source_size(source)?, is_late)
    }

    /// Runs a call and appends its result ([`call::CallResult`]). The call's effects stay in the
    /// workspace until the workspace is cleared, and its commands in the tally until the next run.
    ///
    /// If the script is not compiled yet, compiles `text`, provided that its digest matches the
    /// call.
    fn run(
        &mut self,
        op: &Op<'_>,
        text: &[u8],
        source: &mut dyn KeySource,
        context: &mut dyn RunContext,
        out: &mut Vec<u8>,
    ) -> Result<CallOutcome, RetryReason> {
        let Some(call) = ScriptCall::read(op) else {
            return self.fail(b"ERR malformed script call", out);
        };
        if call.needs_memory()
            && let Some(refusal) = source.memory_refusal(op.head.table)
        {
            return match refusal {
                Refusal::OutOfMemory => self.fail(host::NO_MEMORY.as_bytes(), out),
                refusal => self.fail(quorate_commands::refusal_text(&refusal).as_bytes(), out),
            };
        }
        let rights = Some(ScriptCall::restrictions(op))
            .filter(|rules| !rules.is_empty())
            .map(|rules| self.rights(rules));
        let Evaluator { interpreter, workspace, slot_map, hasher, limits, buffers, .. } = self;
        let (table, resp3, begun) = (op.head.table, op.head.resp3, out.len());
        let place =
            RoutingContext { slot_map, hasher: *hasher, table, resp3, key_bytes_max: limits.key };
        workspace.begin(call.seed, call.flags.has(ScriptFlags::ALLOW_OOM));
        if call.flags.has(call::REPORTS_CHANGES) {
            workspace.record_changes();
        }
        let mut host = ScriptHost::new(
            (&call, rights.as_deref()),
            workspace,
            place,
            *limits,
            source,
            context,
            buffers,
        );
        let all: SmallVec<[&[u8]; 16]> = ScriptCall::arguments(op).iter().collect();
        let (keys, args) = all.split_at(call.keys);
        let function = (call.kind == CallKind::Function).then(|| ScriptCall::function(op));
        let invocation = Invocation { sha: call.sha, function, keys, args, resp3, seed: call.seed };
        let mut invoke = |interpreter: &mut Interpreter, out: &mut Vec<u8>| {
            let ran = meter::run(|| match call.kind {
                CallKind::Command => {
                    host.command(&all, resp3, out).map_err(|_| Interrupted::Stopped)
                }
                CallKind::Script | CallKind::Function => {
                    interpreter.run(&invocation, &mut host, out)
                }
            });
            ran.ok()
                .filter(|_| meter::can_keep(out.len() - begun))
                .unwrap_or(Err(Interrupted::OutOfMemory))
        };
        let mut ran = invoke(interpreter, out);
        if ran == Err(Interrupted::NotLoaded) && Sha::of(text) == call.sha {
            let compiled = match function {
                Some(_) => interpreter.reload_library(call.sha, text),
                None => interpreter.load_script(call.sha, text, &|| false).map(drop),
            };
            if let Err(error) = compiled {
                return self.fail(&error, out);
            }
            ran = invoke(interpreter, out);
        }
        let (unfinished, mut notices) = host.finish();
        if ran.is_ok() && !source.is_speculative() && !workspace.condense(&place) {
            out.truncate(begun);
            workspace.clear();
            return self.fail(WRITES_TOO_SLOW, out);
        }
        let Err(interrupted) = ran else {
            for key in self.workspace.changes_made() {
                call::Notice::Changed(key).write(&mut notices);
            }
            call::prepend_notices(&notices, out, begun);
            return Ok(CallOutcome::Executed);
        };
        out.truncate(begun);
        self.workspace.clear();

        let error = match (interrupted, unfinished) {
            (Interrupted::NotLoaded, _) => return Err(RetryReason::NotLoaded),
            (_, Some(unfinished)) => return Err(unfinished),
            (Interrupted::OutOfMemory, None) => quorate_commands::refusal_text(&Refusal::Exhausted),
            (Interrupted::Stopped, None) => size_limit_error(self.limits.written),
        };
        self.fail(error.as_bytes(), out)
    }

    /// Returns the permissions that `rules` grant. Rules that fail to parse grant nothing.
    fn rights(&mut self, rules: &[u8]) -> Arc<Rights> {
        if let Some(known) = self.callers.get(rules) {
            return known.clone();
        }
        if self.callers.len() >= CALLERS_MAX {
            self.callers.clear();
        }
        let rights =
            User::parse(DEFAULT, rules).map(|user| user.rights().clone()).unwrap_or_default();
        self.callers.entry(rules.to_vec()).or_insert(Arc::new(rights)).clone()
    }

    /// Appends the error reply for a call that had no effect.
    fn fail(&mut self, error: &[u8], out: &mut Vec<u8>) -> Result<CallOutcome, RetryReason> {
        self.buffers.tally.clear();
        Reply::new(out, false).error_bytes(error);
        Ok(CallOutcome::Refused)
    }
}

fn size_limit_error(written: usize) -> String {
    format!(
        "ERR the script touches more than {SCRIPT_KEYS_MAX} keys, or writes more than {written} bytes \
         (limits.transaction): it had no effect"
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
