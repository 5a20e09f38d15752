//! Scripts as one step over any keys.
//!
//! A script never changes a table. It runs on copies of its keys ([`Workspace`]), and what it has done is
//! committed afterwards. So a run can be given up at any moment, and repeated with the same time and the same
//! random numbers. There are two ways:
//!
//! - **In place** ([`in_place`]): a Bucket leads all keys that the script touches. No lock is taken.
//! - **Under locks** ([`job`]): an interactive transaction locks the declared keys. A key that the script
//!   lacks is locked too, and the script runs again. Calls that share keys commit together ([`convoys`]).
//!
//! An arbiter gives a run some milliseconds. A longer one is repeated under locks, on a thread of its own.
//! `docs/scripts.md` follows a call step by step.

#![forbid(unsafe_code)]

pub mod cache;
pub mod call;
pub mod convoys;
mod holdings;
mod host;
mod in_place;
pub mod job;
pub mod libraries;
pub mod route;

use self::call::{CallKind, ScriptCall};
use self::host::ScriptHost;
use quorate_acl::rights::Rights;
use quorate_acl::user::{DEFAULT, User};
use quorate_batch::Op;
use quorate_batch::source::KeySource;
use quorate_cluster::slots::Atlas;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::plan::Placing;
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

/// The longest script or library: it is compiled in one turn of an arbiter.
pub(crate) const SOURCE_BYTES_MAX: usize = 1 << 20;

/// The rights of so many users are kept as they were read.
const CALLERS_MAX: usize = 256;

const TOO_DEAR: &[u8] =
    b"ERR the script's writes would keep every replica busy for seconds: it had no effect";

/// What a run needs of the thread that it is on.
pub trait Surroundings {
    /// Whether the run has had its time. `is_guessing`: it only goes on to learn which keys it needs.
    fn is_late(&mut self, is_guessing: bool) -> bool;

    /// For how long the thread has worked on scripts, since some moment before the run.
    fn elapsed(&self) -> Duration;

    /// Answers a command that is about the node and not about keys. `PUBLISH` only counts the subscribers.
    fn answer(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>);
}

/// What scripts may take, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct ScriptLimits {
    /// Lua's memory.
    pub memory: usize,
    /// What one step writes.
    pub written: usize,
    /// The longest key.
    pub key: usize,
    /// The longest argument of a command.
    pub value: usize,
}

/// Why a run was given up, to be repeated elsewhere or later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unfinished {
    /// Its source of keys lacks something.
    Lacks,
    /// It has had its time.
    Late,
    /// The script is not compiled here, and its text was not sent along.
    Unknown,
}

/// What runs scripts on one thread.
#[derive(Debug)]
pub struct Evaluator {
    interpreter: Interpreter,
    workspace: Workspace,
    atlas: Atlas,
    hasher: KeyHasher,
    limits: ScriptLimits,
    /// Recycled: the command under way.
    words: ArgvBuf,
    /// The rights of recent callers, by their rules.
    callers: BTreeMap<Vec<u8>, Arc<Rights>>,
}

impl Evaluator {
    /// One for a cluster whose keys lie so. Lua begins with the first script.
    ///
    /// `lua_seed` keys Lua's hash. It must be random, and the same for all threads of a node, so that a
    /// repeated run iterates over tables in the same order.
    pub fn new(atlas: Atlas, hasher: KeyHasher, limits: ScriptLimits, lua_seed: u64) -> Evaluator {
        let interpreter = Interpreter::new(limits.memory, lua_seed);
        let workspace = Workspace::new(hasher, limits.written);
        let (words, callers) = Default::default();
        Evaluator { interpreter, workspace, atlas, hasher, limits, words, callers }
    }

    /// Says up to where collections are small.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.workspace.set_thresholds(thresholds);
    }

    /// Compiles a script before that `is_late`.
    ///
    /// # Errors
    /// What its client is told.
    pub fn compile(
        &mut self,
        sha: Sha,
        source: &[u8],
        is_late: &dyn Fn() -> bool,
    ) -> Result<ScriptFlags, Vec<u8>> {
        self.interpreter.load_script(sha, admitted(source)?, is_late)
    }

    /// Compiles a library, and has it register its functions before that `is_late`.
    ///
    /// # Errors
    /// What its client is told.
    pub(crate) fn compile_library(
        &mut self,
        sha: Sha,
        source: &[u8],
        is_late: &dyn Fn() -> bool,
    ) -> Result<LibraryInfo, Vec<u8>> {
        self.interpreter.load_library(sha, admitted(source)?, is_late)
    }

    /// Runs a call and appends its answer ([`call::CallAnswer`]). The workspace has what it did, until it is
    /// cleared. `text` is compiled if need be, and if it is that of the script.
    fn run(
        &mut self,
        op: &Op<'_>,
        text: &[u8],
        source: &mut dyn KeySource,
        around: &mut dyn Surroundings,
        out: &mut Vec<u8>,
    ) -> Result<(), Unfinished> {
        let Some(call) = ScriptCall::read(op) else { return self.fail(b"ERR a damaged call", out) };
        if call.needs_memory() && source.room() == 0 {
            return self.fail(host::NO_MEMORY.as_bytes(), out);
        }
        let rights = Some(ScriptCall::restrictions(op))
            .filter(|rules| !rules.is_empty())
            .map(|rules| self.rights(rules));
        let Evaluator { interpreter, workspace, atlas, hasher, limits, words, .. } = self;
        let (table, resp3, begun) = (op.head.table, op.head.resp3, out.len());
        let place = Placing { atlas, hasher: *hasher, table, resp3, key_bytes_max: limits.key };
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
            around,
            words,
        );
        let all: SmallVec<[&[u8]; 16]> = ScriptCall::words(op).iter().collect();
        let (keys, args) = all.split_at(call.keys);
        let function = (call.kind == CallKind::Function).then(|| ScriptCall::function(op));
        let asked = Invocation { sha: call.sha, function, keys, args, resp3, seed: call.seed };
        let mut ran = match call.kind {
            CallKind::Command => host.command(&all, resp3, out).map_err(|_| Interrupted::Stopped),
            CallKind::Script | CallKind::Function => interpreter.run(&asked, &mut host, out),
        };
        if ran == Err(Interrupted::NotLoaded) && Sha::of(text) == call.sha {
            let compiled = match function {
                Some(_) => interpreter.reload_library(call.sha, text),
                None => interpreter.load_script(call.sha, text, &|| false).map(drop),
            };
            if let Err(error) = compiled {
                return self.fail(&error, out);
            }
            ran = interpreter.run(&asked, &mut host, out);
        }
        let (unfinished, mut notices) = host.end();
        if ran.is_ok() && !source.is_guessing() && !workspace.condense(&place) {
            out.truncate(begun);
            workspace.clear();
            return self.fail(TOO_DEAR, out);
        }
        let Err(interrupted) = ran else {
            for key in self.workspace.changes_made() {
                call::Notice::Changed(key).write(&mut notices);
            }
            call::enclose(&notices, out, begun);
            return Ok(());
        };
        out.truncate(begun);
        self.workspace.clear();
        let ScriptLimits { memory, written, .. } = self.limits;
        let error = match (interrupted, unfinished) {
            (Interrupted::NotLoaded, _) => return Err(Unfinished::Unknown),
            (_, Some(unfinished)) => return Err(unfinished),
            (Interrupted::OutOfMemory, None) => format!(
                "ERR the script needs more than {memory} bytes of memory (limits.script_memory): it had \
                 no effect"
            ),
            (Interrupted::Stopped, None) => too_much(written),
        };
        self.fail(error.as_bytes(), out)
    }

    /// The rights that rules give. Rules that cannot be read give none.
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

    /// Answers a call that has had no effect.
    fn fail(&mut self, error: &[u8], out: &mut Vec<u8>) -> Result<(), Unfinished> {
        Reply::new(out, false).error_bytes(error);
        Ok(())
    }
}

fn too_much(written: usize) -> String {
    format!(
        "ERR the script touches more than {SCRIPT_KEYS_MAX} keys, or writes more than {written} bytes \
         (limits.transaction): it had no effect"
    )
}

fn admitted(source: &[u8]) -> Result<&[u8], Vec<u8>> {
    match source.len() > SOURCE_BYTES_MAX {
        true => Err(format!("ERR a script has {SOURCE_BYTES_MAX} bytes at most").into_bytes()),
        false => Ok(source),
    }
}
