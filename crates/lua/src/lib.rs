//! A Lua 5.1 interpreter with the sandbox and libraries of Redis 7.4.
//!
//! Scripts come from clients and run inside the server process, so a script must not be able to
//! hang or crash a node. This crate runs them safely. It has no knowledge of keys or nodes: an
//! [`Interpreter`] compiles and runs the source, and passes each command to a [`Host`], which
//! replies in RESP.
//!
//! ```text
//! caller --Invocation--> Interpreter --call, poll--> Host
//!        <--RESP reply--             <--RESP reply or Stop--
//! ```
//!
//! A *run* is one execution of a script or a function. A *library* is a source loaded by
//! `FUNCTION LOAD`, whose top-level code registers functions.
//!
//! # Guarantees
//!
//! * **A run can always be interrupted.** The interpreter polls the host at short intervals and
//!   tracks memory use. A script cannot catch a [`Stop`] or an out-of-memory condition.
//! * **Runs are isolated and repeatable.** Shared tables are read-only, and settings are reset for
//!   each run. A run repeated with the same replies and the same random and hash seeds behaves
//!   identically, unless it observes the interpreter itself, as through `os.clock` or `gcinfo`.
//! * **A script cannot crash the process.** Bytecode is rejected, and all recursion is bounded.
//!
//! # Example
//!
//! To run `return redis.call('GET', KEYS[1])`:
//!
//! 1. [`Interpreter::load_script`] compiles the source and caches it under its [`Sha`].
//! 2. [`Interpreter::run`] sets `KEYS` and `ARGV` from an [`Invocation`] and starts the script.
//! 3. `redis.call` invokes [`Host::call`], and converts the host's reply to a Lua value.
//! 4. The script's return value is converted to RESP and appended to the caller's buffer.
//!
//! If the host returns [`Stop`] in step 3, the run fails with [`Interrupted::Stopped`] and appends
//! nothing.
//!
//! # Modules
//!
//! | Modules | Purpose |
//! | --- | --- |
//! | `interpreter`, `library` | Compile, cache and run scripts and libraries. |
//! | `shebang`, `flags`, `sha` | Script metadata. |
//! | `stack`, `arguments` | Wrap Lua's C API. All unsafe code is in `stack`. |
//! | `budget`, `buffer` | Account for memory and work. |
//! | `sandbox`, `settings` | Read-only globals and per-run state. |
//! | `redis`, `conversion`, `number` | The `redis` library and value conversion. |
//! | `base`, `strings`, `pattern`, `tables`, `random` | Replace some standard Lua functions. |
//! | `json`, `json_reader`, `msgpack`, `structs`, `bit` | The extra libraries that Redis ships. |
//!
//! `build.rs` patches and compiles the C interpreter.

mod arguments;
mod base;
mod bit;
mod budget;
mod buffer;
mod conversion;
mod flags;
mod interpreter;
mod json;
mod json_reader;
mod library;
mod msgpack;
mod number;
mod pattern;
mod random;
mod redis;
mod registry;
mod sandbox;
mod settings;
mod sha;
mod shebang;
mod stack;
mod strings;
mod structs;
mod tables;
#[cfg(test)]
mod tests;

pub use flags::ScriptFlags;
pub use interpreter::Interpreter;
pub use number::{Numeral, format_double};
pub use sha::Sha;

use std::time::Duration;

/// The Redis version reported to clients and scripts, which choose features by it.
pub const REDIS_VERSION: &str = "8.8.0";

/// A signal from the host to abort the run. The host records the reason itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stop;

/// The interface through which a running script reaches the server.
pub trait Host {
    /// Executes a command and appends exactly one RESP reply, which may be an error. `args` is not
    /// empty.
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) -> Result<(), Stop>;

    /// Returns whether the client may run a command, or `None` if the command does not exist.
    fn permits(&mut self, args: &[&[u8]]) -> Option<bool>;

    /// Logs a line from `redis.log`. Levels range from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, line: &[u8]);

    /// Returns the reading of `os.clock`: the running time since an arbitrary point before the run.
    fn elapsed(&self) -> Duration;

    /// Returns [`Stop`] if the run must abort. Called after about every 50 to 100 microseconds of
    /// work.
    fn poll(&mut self) -> Result<(), Stop>;
}

/// A script or function to run, with its inputs.
#[derive(Clone, Copy, Debug)]
pub struct Invocation<'a> {
    /// The digest of the script's or the library's source.
    pub sha: Sha,
    /// The name of the library function, case-insensitive. `None` for a script.
    pub function: Option<&'a [u8]>,
    /// The declared keys.
    pub keys: &'a [&'a [u8]],
    /// The arguments that follow the keys.
    pub args: &'a [&'a [u8]],
    /// Whether the client uses RESP3.
    pub resp3: bool,
    /// The seed of `math.random`.
    pub seed: u64,
}

/// The metadata of a function registered by a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionInfo {
    /// The name used in `FCALL`.
    pub name: Vec<u8>,
    /// The description shown by `FUNCTION LIST`.
    pub description: Option<Vec<u8>>,
    /// The function's flags, which always include [`ScriptFlags::DECLARED`].
    pub flags: ScriptFlags,
}

/// The metadata of a loaded library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibraryInfo {
    /// The name from the library's shebang line.
    pub name: Vec<u8>,
    /// The library's functions, in registration order.
    pub functions: Vec<FunctionInfo>,
}

/// The reason that a run produced no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupted {
    /// The host returned [`Stop`].
    Stopped,
    /// The run reached the memory limit.
    OutOfMemory,
    /// The source must be loaded first. Nothing has run.
    NotLoaded,
}
