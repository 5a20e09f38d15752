//! A thread's Lua interpreter, and the running of one call in it.

use crate::call::{CallKind, ScriptCall};
use crate::host::{HostBuffers, ScriptHost};
use crate::{
    RetryReason, RunContext, ScriptLimits, call, check_source_size, host, size_limit_error,
};
use quorate_acl::rights::Rights;
use quorate_acl::user::{DEFAULT, User};
use quorate_base::meter;
use quorate_batch::Op;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_cluster::slots::SlotMap;
use quorate_commands::plan::RoutingContext;
use quorate_commands::reply::Reply;
use quorate_commands::workspace::Workspace;
use quorate_lua::{Interpreter, Interrupted, Invocation, LibraryInfo, ScriptFlags, Sha};
use quorate_store::collection::Thresholds;
use quorate_store::tables::KeyHasher;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of users whose parsed permissions are cached.
const CALLERS_MAX: usize = 256;

const WRITES_TOO_SLOW: &[u8] =
    b"ERR the script's writes would block every replica for more than 3 s, so it had no effect: \
      split the work into several calls";

/// The per-thread executor of scripts.
#[derive(Debug)]
pub struct Evaluator {
    pub(crate) interpreter: Interpreter,
    pub(crate) workspace: Workspace,
    pub(crate) slot_map: SlotMap,
    pub(crate) hasher: KeyHasher,
    pub(crate) limits: ScriptLimits,
    lua_seed: u64,
    pub(crate) buffers: HostBuffers,
    /// The parsed permissions of recent callers, keyed by their ACL rules.
    callers: BTreeMap<Vec<u8>, Arc<Rights>>,
}

/// The way in which a call has got its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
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
        Evaluator { interpreter, workspace, slot_map, hasher, limits, lua_seed, buffers, callers }
    }

    /// Returns an evaluator for one long run, which needs a Lua state of its own. Its routes stay
    /// as they are now.
    pub(crate) fn fork(&self) -> Evaluator {
        let Evaluator { hasher, limits, lua_seed, .. } = *self;
        let workspace = self.workspace.fork();
        Evaluator { workspace, ..Evaluator::new(self.slot_map.detach(), hasher, limits, lua_seed) }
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

    /// Runs a call and appends its answer. The call's effects stay in the
    /// workspace until the workspace is cleared, and its commands in the tally until the next run.
    ///
    /// If the script is not compiled yet, compiles `text`, provided that its digest matches the
    /// call.
    pub(crate) fn run(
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
        let all: SmallVec<&[u8], 16> = ScriptCall::arguments(op).iter().collect();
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
        if ran.is_ok() && !source.is_speculative() {
            ran = workspace.finish(&place).map_err(|refusal| match refusal {
                Refusal::Exhausted => Interrupted::OutOfMemory,
                _ => Interrupted::Stopped,
            });
            if ran.is_ok() && !workspace.condense(&place) {
                out.truncate(begun);
                workspace.clear();
                return self.fail(WRITES_TOO_SLOW, out);
            }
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
    pub(crate) fn rights(&mut self, rules: &[u8]) -> Arc<Rights> {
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
    pub(crate) fn fail(
        &mut self,
        error: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<CallOutcome, RetryReason> {
        self.buffers.tally.clear();
        Reply::new(out, false).error_bytes(error);
        Ok(CallOutcome::Refused)
    }
}
