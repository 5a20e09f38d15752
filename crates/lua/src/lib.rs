//! Lua 5.1 with the sandbox and the libraries of Redis 7.0.
//!
//! An [`Interpreter`] compiles scripts and libraries and runs them. It knows no keys and no nodes:
//! a run reaches the world through a [`Host`], in RESP. The room makes three promises.
//!
//! * **A run can always be ended.** The host is polled after each small amount of work, and memory
//!   is counted. A script cannot catch a [`Stop`] or the lack of memory.
//! * **A run leaves nothing behind.** Shared tables are read-only, and settings end with the run.
//!   So a run that is repeated with the same replies and the same seed does the same again.
//! * **No script brings the process down.** There is no bytecode, and every recursion is bounded.
//!
//! All unsafe code is in `stack.rs`. The libraries are safe code on top of it. `build.rs` patches
//! and compiles the C interpreter.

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
pub use sha::Sha;

/// The host ends the run. It remembers the reason itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stop;

/// The world as a running script sees it.
pub trait Host {
    /// Carries out a command and appends exactly one RESP reply, which may be an error.
    /// `words` is not empty.
    fn call(&mut self, words: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) -> Result<(), Stop>;

    /// Whether the client may run a command. `None` if there is no such command.
    fn permits(&mut self, words: &[&[u8]]) -> Option<bool>;

    /// Takes a line of `redis.log`. Levels go from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, line: &[u8]);

    /// Whether the run may go on. Called after about every 50 to 100 microseconds of work.
    fn poll(&mut self) -> Result<(), Stop>;
}

/// What to run, and with what.
#[derive(Clone, Copy, Debug)]
pub struct Invocation<'a> {
    /// The digest of the script's or the library's source.
    pub sha: Sha,
    /// The function of the library, in any case. `None` for a script.
    pub function: Option<&'a [u8]>,
    /// The declared keys.
    pub keys: &'a [&'a [u8]],
    /// The other arguments.
    pub args: &'a [&'a [u8]],
    /// Whether the client speaks RESP3.
    pub resp3: bool,
    /// The seed of `math.random`.
    pub seed: u64,
}

/// A function as its library registered it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionInfo {
    /// The name that FCALL takes.
    pub name: Vec<u8>,
    /// The text that FUNCTION LIST shows.
    pub description: Option<Vec<u8>>,
    /// Its flags, always with [`ScriptFlags::DECLARED`].
    pub flags: ScriptFlags,
}

/// A library that was loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibraryInfo {
    /// The name in its first line.
    pub name: Vec<u8>,
    /// Its functions, in the order of their registration.
    pub functions: Vec<FunctionInfo>,
}

/// Why a run has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupted {
    /// The host answered with [`Stop`].
    Stopped,
    /// The run reached the memory limit.
    OutOfMemory,
    /// The source must be loaded first. Nothing has run.
    NotLoaded,
}
