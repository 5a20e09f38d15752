//! The per-thread interpreter: a Lua state and a bounded cache of compiled sources.
//!
//! The memory limit applies to growth while a script runs, so the cache does not count against it.
//! A state that runs out of memory is dropped together with its cache, and the next load creates a
//! new one.

use super::buffer::Metered;
use super::conversion::{ResultWriter, error_line};
use super::library::{self, LoadingHost};
use super::stack::{Fallible, LuaState, LuaType, Stack, before_nul};
use super::{
    FunctionInfo, Host, Interrupted, Invocation, LibraryInfo, ScriptFlags, Sha, sandbox, shebang,
};
use crate::registry::{RegistrySlot, select_globals};
use quorate_base::meter;
use std::collections::{BTreeMap, VecDeque};

/// The cache limits. The oldest source is evicted first, and the newest is never evicted.
const CHUNKS_MAX: usize = 2048;
const CHUNK_BYTES_MAX: usize = 32 << 20;
/// The bytes of garbage that may remain after a run, in addition to the doubling that Lua's
/// collector normally allows.
const GARBAGE_BYTES_MAX: usize = 4 << 20;
/// A stride (instructions between polls) below this value counts as short. After
/// `SHORT_STRIDE_RUNS_MAX` such runs, a full collection resets the stride.
const SHORT_STRIDE: usize = 128;
const SHORT_STRIDE_RUNS_MAX: usize = 1024;
/// The keywords that add to a chain of jumps. Lua's compiler takes quadratic time in the length of
/// a chain, so a source with more than `JUMP_KEYWORDS_MAX` of them is rejected.
const JUMP_KEYWORDS: [&[u8]; 4] = [b"and", b"or", b"elseif", b"break"];
const JUMP_KEYWORDS_MAX: usize = 10_000;
/// The largest source that is exempt from the compile timeout. A source this small always compiles
/// quickly, and must not be rejected just because the machine is busy.
const UNTIMED_BYTES_MAX: usize = 64 << 10;

const NO_MEMORY: &[u8] = b"not enough memory";

/// An interpreter that compiles and runs scripts and functions.
#[derive(Debug)]
pub struct Interpreter {
    memory_max: usize,
    hash_seed: u64,
    runtime: Option<LuaRuntime>,
    /// Whether a run's garbage stays until [`Interpreter::collect_garbage`].
    defers_collection: bool,
}

/// A sandboxed Lua state and its cache of compiled sources.
#[derive(Debug)]
struct LuaRuntime {
    state: LuaState,
    chunks: BTreeMap<Sha, CompiledChunk>,
    oldest_first: VecDeque<Sha>,
    chunk_bytes: usize,
    loads: usize,
    /// The bytes in use after the last full collection, the baseline for deciding when to run the
    /// next.
    used_after_collection: usize,
    short_stride_runs: usize,
    script_globals_selected: bool,
}

#[derive(Clone, Copy, Debug)]
struct CompiledChunk {
    /// The chunk's index in [`RegistrySlot::Chunks`].
    slot: i32,
    is_library: bool,
    source_bytes: usize,
    /// The total bytes allocated during compilation, an upper bound on the chunk's size. It counts
    /// against the cache's size limit.
    bytes: usize,
}

impl Interpreter {
    /// Creates an interpreter whose runs may each use `memory_max` bytes, capped at 1 GiB and at
    /// the [grant](meter::grant) of a request.
    ///
    /// `hash_seed` must be unpredictable to clients. It determines the iteration order of large
    /// tables.
    pub fn new(memory_max: usize, hash_seed: u64) -> Interpreter {
        Interpreter { memory_max, hash_seed, runtime: None, defers_collection: false }
    }

    /// Leaves the garbage of the following runs to [`Interpreter::collect_garbage`]. A run otherwise
    /// frees it at its end, which takes 100 ms for a million strings.
    pub fn defer_collection(&mut self) {
        self.defers_collection = true;
    }

    /// Frees the garbage of earlier runs. Calls `is_late` between steps, and stops if it returns true.
    pub fn collect_garbage(&mut self, is_late: &dyn Fn() -> bool) {
        if let Some(runtime) = &mut self.runtime {
            runtime.collect(Some(&mut LoadingHost { polls_left: usize::MAX, is_late }));
        }
    }

    /// Compiles and caches a script. Compilation of a large source is aborted once `is_late`
    /// returns true. An error is the text of a RESP error, without `-` and CRLF.
    pub fn load_script(
        &mut self,
        sha: Sha,
        source: &[u8],
        is_late: &dyn Fn() -> bool,
    ) -> Result<ScriptFlags, Vec<u8>> {
        let (flags, body) = shebang::parse_script(source).map_err(|reason| error_line(&reason))?;
        self.load(sha, body, false, is_late).map(|()| flags)
    }

    /// Compiles a library and runs its top-level code to list its functions. Aborts once `is_late`
    /// returns true. Errors have the same form as for a script.
    pub fn load_library(
        &mut self,
        sha: Sha,
        source: &[u8],
        is_late: &dyn Fn() -> bool,
    ) -> Result<LibraryInfo, Vec<u8>> {
        let (name, body) = shebang::parse_library(source).map_err(|reason| error_line(&reason))?;
        // Use a new state, so that the work count does not depend on earlier runs.
        let functions = LuaRuntime::new(self.hash_seed).list_functions(
            sha,
            body,
            self.memory_max.min(meter::grant()),
            is_late,
        )?;
        if functions.is_empty() {
            return Err(b"ERR No functions registered".into());
        }
        self.load(sha, body, true, &|| false).map(|()| LibraryInfo { name, functions })
    }

    /// Compiles and caches a library that was already validated but is missing from this thread's
    /// cache, without running its top-level code.
    pub fn reload_library(&mut self, sha: Sha, source: &[u8]) -> Result<(), Vec<u8>> {
        let (_, body) = shebang::parse_library(source).map_err(|reason| error_line(&reason))?;
        self.load(sha, body, true, &|| false)
    }

    /// Runs a script or a function and appends its reply, which may be an error. An interrupted run
    /// leaves `out` unchanged.
    pub fn run(
        &mut self,
        call: &Invocation<'_>,
        host: &mut dyn Host,
        out: &mut Vec<u8>,
    ) -> Result<(), Interrupted> {
        let runtime = self.runtime.as_mut().ok_or(Interrupted::NotLoaded)?;
        let chunk = runtime.chunks.get(&call.sha);
        let chunk = chunk.filter(|chunk| chunk.is_library == call.function.is_some());
        let chunk = *chunk.ok_or(Interrupted::NotLoaded)?;
        let shown = std::mem::replace(&mut runtime.script_globals_selected, !chunk.is_library);
        let start = out.len();
        let written = runtime.state.enter(Some(host), self.memory_max.min(meter::grant()), |lua| {
            if !shown && !chunk.is_library {
                select_globals(lua, RegistrySlot::ScriptGlobals)?;
            }
            let result = invoke(lua, chunk, call);
            lua.check_interrupted()?;
            let mut writer =
                ResultWriter { out: Metered::new(lua.budget(), out), resp3: call.resp3 };
            if result.is_ok() {
                writer.value(lua, 0)?;
            } else {
                let line = describe_failure(lua, call);
                writer.line(lua, b'-', &line)?;
            }
            lua.check_interrupted()
        });
        let ended = runtime.state.budget().interrupted();
        self.clean_up();
        written.map_err(|_| {
            out.truncate(start);
            ended.unwrap_or(Interrupted::OutOfMemory)
        })
    }

    /// Returns the bytes used by the Lua state: the sandbox, the cache and uncollected garbage.
    #[cfg(test)]
    pub(crate) fn used_memory(&self) -> usize {
        self.runtime.as_ref().map_or(0, |runtime| runtime.state.budget().used())
    }

    fn load(
        &mut self,
        sha: Sha,
        body: &[u8],
        is_library: bool,
        is_late: &dyn Fn() -> bool,
    ) -> Result<(), Vec<u8>> {
        let runtime = self.runtime.get_or_insert_with(|| LuaRuntime::new(self.hash_seed));
        let loaded =
            runtime.load(sha, body, is_library, self.memory_max.min(meter::grant()), is_late);
        self.clean_up();
        loaded.map(|_| ())
    }

    fn clean_up(&mut self) {
        let Some(runtime) = &mut self.runtime else { return };
        let budget = runtime.state.budget();
        runtime.short_stride_runs += usize::from(budget.stride() < SHORT_STRIDE);
        if budget.interrupted() == Some(Interrupted::OutOfMemory) {
            self.runtime = None;
            return;
        }
        let garbage_max = GARBAGE_BYTES_MAX.min(meter::limits().least / 2);
        let is_due = budget.used() > 2 * runtime.used_after_collection + garbage_max
            || runtime.short_stride_runs > SHORT_STRIDE_RUNS_MAX;
        if is_due && !self.defers_collection {
            runtime.collect(None);
        }
    }
}

impl LuaRuntime {
    fn new(hash_seed: u64) -> LuaRuntime {
        let mut state = LuaState::new(hash_seed);
        let built = state.enter(None, usize::MAX, sandbox::build);
        assert!(built.is_ok(), "setup cannot be interrupted without a host or a limit");
        LuaRuntime {
            used_after_collection: state.budget().used(),
            state,
            chunks: BTreeMap::new(),
            oldest_first: VecDeque::new(),
            chunk_bytes: 0,
            loads: 0,
            short_stride_runs: 0,
            script_globals_selected: true,
        }
    }

    fn load(
        &mut self,
        sha: Sha,
        body: &[u8],
        is_library: bool,
        memory_max: usize,
        is_late: &dyn Fn() -> bool,
    ) -> Result<CompiledChunk, Vec<u8>> {
        if let Some(chunk) = self.chunks.get(&sha) {
            return Ok(*chunk);
        }
        let (name, preface): (&[u8], &[u8]) = if is_library {
            (b"@user_function", b"ERR Error compiling function: ")
        } else {
            (b"@user_script", b"ERR Error compiling script (new function): ")
        };
        let args = body.split(|byte| !byte.is_ascii_alphabetic());
        if args.filter(|arg| JUMP_KEYWORDS.contains(arg)).nth(JUMP_KEYWORDS_MAX).is_some() {
            return Err([preface, b"too many conditions"].concat());
        }
        let is_late = &|| body.len() > UNTIMED_BYTES_MAX && is_late();
        let mut host = LoadingHost { polls_left: usize::MAX, is_late };
        self.state.enter(Some(&mut host), memory_max, |lua| {
            let before = lua.budget().requested();
            lua.push_from_registry(RegistrySlot::Chunks);
            if lua.charge_argument_bytes(body.len()).and_then(|()| lua.compile(body, name)).is_err()
            {
                let reason = match lua.budget().interrupted() {
                    None => lua.bytes(-1).unwrap_or(NO_MEMORY),
                    Some(Interrupted::Stopped) => b"timeout",
                    Some(_) => NO_MEMORY,
                };
                return Err(error_line(&[preface, reason].concat()));
            }
            let bytes = lua.budget().requested().wrapping_sub(before).max(body.len());
            self.chunk_bytes += bytes;
            while (self.chunks.len() >= CHUNKS_MAX
                || self.chunk_bytes > CHUNK_BYTES_MAX.min(meter::limits().least))
                && let Some(oldest) = self.oldest_first.pop_front()
                && let Some(evicted) = self.chunks.remove(&oldest)
            {
                self.chunk_bytes -= evicted.bytes;
                lua.push_nil();
                lua.set_element(1, evicted.slot);
            }
            // Slots are allocated and freed in FIFO order, so the next one is free.
            let slot = (self.loads % CHUNKS_MAX) as i32 + 1;
            self.loads += 1;
            lua.set_element(1, slot);
            let chunk = CompiledChunk { slot, is_library, source_bytes: body.len(), bytes };
            self.chunks.insert(sha, chunk);
            self.oldest_first.push_back(sha);
            lua.check_interrupted().map(|()| chunk).map_err(|_| [preface, NO_MEMORY].concat())
        })
    }

    fn list_functions(
        mut self,
        sha: Sha,
        body: &[u8],
        memory_max: usize,
        is_late: &dyn Fn() -> bool,
    ) -> Result<Vec<FunctionInfo>, Vec<u8>> {
        let chunk = self.load(sha, body, true, memory_max, is_late)?;
        self.state.enter(
            Some(&mut LoadingHost { polls_left: library::LOAD_POLLS_MAX, is_late }),
            memory_max,
            |lua| {
                push_chunk(lua, chunk);
                library::list(lua).map_err(|_| {
                    let reason = match lua.budget().interrupted() {
                        None => error_text(lua),
                        Some(Interrupted::Stopped) => b"ERR FUNCTION LOAD timeout".into(),
                        Some(_) => [b"ERR ", NO_MEMORY].concat(),
                    };
                    error_line(&[b"ERR Error registering functions: ", &reason[..]].concat())
                })
            },
        )
    }

    /// Frees all garbage left by earlier runs.
    #[cold]
    fn collect(&mut self, host: Option<&mut dyn Host>) {
        let collected = self.state.enter(host, usize::MAX, |lua| {
            for fixture in [RegistrySlot::Callback, RegistrySlot::Numbered] {
                lua.push_bool(false);
                lua.store_in_registry(fixture);
            }
            set_keys_and_args(lua, &[], &[])?;
            // Repeat, because each cycle only halves Lua's internal buffers.
            loop {
                let before = lua.budget().used();
                lua.collect()?;
                if lua.budget().used() + GARBAGE_BYTES_MAX / 4 > before {
                    return lua.check_interrupted();
                }
            }
        });
        if collected.is_ok() {
            self.state.budget().reset_largest_block();
            self.used_after_collection = self.state.budget().used();
            self.short_stride_runs = 0;
        }
    }
}

/// Calls a script or a function, and leaves its result or its error on top of the stack.
fn invoke(lua: &mut Stack<'_>, chunk: CompiledChunk, call: &Invocation<'_>) -> Fallible {
    const HANDLER: i32 = 1;
    lua.settings().reset(call.seed);
    lua.push_from_registry(RegistrySlot::ErrorHandler);
    let Some(name) = call.function else {
        set_keys_and_args(lua, call.keys, call.args)?;
        push_chunk(lua, chunk);
        return lua.call_handled(0, 1, HANDLER);
    };
    push_chunk(lua, chunk);
    library::push_function(lua, name)?;
    push_list(lua, call.keys)?;
    push_list(lua, call.args)?;
    lua.call_handled(2, 1, HANDLER)
}

fn push_chunk(lua: &Stack<'_>, chunk: CompiledChunk) {
    // A string constant can be as long as the source.
    lua.record_block_size(chunk.source_bytes);
    lua.push_from_registry(RegistrySlot::Chunks);
    lua.push_element(-1, chunk.slot);
}

fn set_keys_and_args(lua: &mut Stack<'_>, keys: &[&[u8]], args: &[&[u8]]) -> Fallible {
    lua.push_from_registry(RegistrySlot::ScriptGlobals);
    for (name, arguments) in [(RegistrySlot::KeysName, keys), (RegistrySlot::ArgvName, args)] {
        lua.push_from_registry(name);
        push_list(lua, arguments)?;
        lua.set(-3)?;
    }
    Ok(())
}

fn push_list(lua: &mut Stack<'_>, args: &[&[u8]]) -> Fallible {
    lua.push_table(args.len());
    for (index, arg) in (1..).zip(args) {
        lua.push_bytes(arg)?;
        lua.set_element(-2, index);
    }
    Ok(())
}

/// Returns the error reply text for the error on top of the stack.
fn describe_failure(lua: &mut Stack<'_>, call: &Invocation<'_>) -> Vec<u8> {
    let mut text = error_text(lua);
    if let Some(place) = lua.settings().failed_at.take() {
        let hex = call.sha.hex();
        text.extend([b" script: ", call.function.unwrap_or(&hex), b", on ", &place, b"."].concat());
    }
    error_line(&text)
}

fn error_text(lua: &mut Stack<'_>) -> Vec<u8> {
    let text = match lua.kind(-1) {
        LuaType::Table => {
            lua.push_field(-1, "err");
            return before_nul(lua.bytes(-1).unwrap_or(b"ERR unknown error")).to_vec();
        }
        LuaType::Boolean if lua.is_true(-1) => b"true",
        LuaType::Boolean => &b"false"[..],
        kind => lua.bytes(-1).unwrap_or(kind.name().as_bytes()),
    };
    [b"ERR ", before_nul(text)].concat()
}
