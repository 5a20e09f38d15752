//! The specs of `EVAL`, `SCRIPT`, `FUNCTION` and related commands. The `scripting` crate runs them.

use super::argv::Argv;
use super::audit;
use super::call::Call;
pub use super::codes::{CALL, KILL, READ_ONLY_CALL, REVOKE};
use super::command::{
    ALLOW_BUSY, CommandGroup, DENYOOM, Doc, Flags, LOADING, MOVABLE_KEYS, NAMES_KEYS,
    NO_MANDATORY_KEYS, NOSCRIPT, PLAIN, READONLY, Run, SCRIPTING, SKIP_MONITOR, STALE, SessionCall,
    Spec, Split, WRITE, data, help,
};
pub use super::command::{Callee, ScriptCommand};
use super::error::{CommandResult, NOT_AN_INTEGER, wrong_subcommand};
use super::key_spec as key;
use super::key_spec::NO_KEYS;
use super::properties::{UNORDERED, VARYING};
use super::reply::Reply;
use quorate_store::number::parse_int;

pub(super) const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    let complexity = "Depends on the script";
    Doc { group: CommandGroup::Scripting, since, complexity, summary, syntax }
}

const ABOUT: Flags = NOSCRIPT | SCRIPTING;
const CALLS: Flags = ABOUT | STALE | SKIP_MONITOR | NO_MANDATORY_KEYS | MOVABLE_KEYS | NAMES_KEYS;

const fn call(callee: Callee) -> Run {
    Run::Script(ScriptCommand::Call(callee))
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "eval", arity: -3, flags: CALLS, keys: NO_KEYS, run: call(Callee::Source),
        doc: doc("2.6.0", "Runs a Lua script atomically. Its keys may be on any nodes.", "script numkeys [key [key ...]] [arg [arg ...]]"),
        key_specs: &[key::counted(key::CHANGE, 2).noted(key::WORST_WRITES)], ..PLAIN },
    Spec { name: "eval_ro", arity: -3, flags: CALLS | READONLY, keys: NO_KEYS, run: call(Callee::Source),
        doc: doc("7.0.0", "Runs a read-only Lua script.", "script numkeys [key [key ...]] [arg [arg ...]]"),
        key_specs: &[key::counted(key::READ, 2).noted(key::WORST_READS)], ..PLAIN },
    Spec { name: "evalsha", arity: -3, flags: CALLS, keys: NO_KEYS, run: call(Callee::Digest),
        doc: doc("2.6.0", "Runs a script that was loaded on any node, by its SHA-1 digest.", "sha1 numkeys [key [key ...]] [arg [arg ...]]"),
        key_specs: &[key::counted(key::CHANGE, 2)], ..PLAIN },
    Spec { name: "evalsha_ro", arity: -3, flags: CALLS | READONLY, keys: NO_KEYS, run: call(Callee::Digest),
        doc: doc("7.0.0", "Runs a read-only script by its SHA-1 digest.", "sha1 numkeys [key [key ...]] [arg [arg ...]]"),
        key_specs: &[key::counted(key::READ, 2)], ..PLAIN },
    Spec { name: "fcall", arity: -3, flags: CALLS, keys: NO_KEYS, run: call(Callee::Function),
        doc: doc("7.0.0", "Runs a function atomically. Its keys may be on any nodes.", "function numkeys [key [key ...]] [arg [arg ...]]"),
        key_specs: &[key::counted(key::CHANGE, 2).noted(key::WORST_WRITES)], ..PLAIN },
    Spec { name: "fcall_ro", arity: -3, flags: CALLS | READONLY, keys: NO_KEYS, run: call(Callee::Function),
        doc: doc("7.0.0", "Runs a read-only function.", "function numkeys [key [key ...]] [arg [arg ...]]"),
        key_specs: &[key::counted(key::READ, 2).noted(key::WORST_READS)], ..PLAIN },
    Spec { name: "function", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: FUNCTION, bare: None },
        doc: doc("7.0.0", "Groups the subcommands for function libraries.", ""), ..PLAIN },
    Spec { name: "script", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: SCRIPT, bare: None },
        doc: doc("2.6.0", "Groups the subcommands for scripts.", ""), ..PLAIN },
];

#[rustfmt::skip]
const FUNCTION: &[Spec] = &[
    Spec { name: "delete", arity: 3, flags: ABOUT | WRITE, keys: NO_KEYS, run: Run::Script(ScriptCommand::DeleteLibrary),
        doc: doc("7.0.0", "Deletes a library on all nodes.", "library-name"),
        audit: audit::FIRST_ARGUMENT, ..PLAIN },
    Spec { name: "dump", arity: 2, flags: ABOUT, keys: NO_KEYS, run: Run::Script(ScriptCommand::DumpLibraries),
        doc: doc("7.0.0", "Serializes all libraries.", ""), ..PLAIN },
    Spec { name: "flush", arity: -2, flags: ABOUT | WRITE, keys: NO_KEYS, run: Run::Script(ScriptCommand::FlushLibraries),
        doc: doc("7.0.0", "Deletes all libraries on all nodes.", "[ASYNC | SYNC]"),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE | SCRIPTING, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("7.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "kill", arity: 2, flags: ABOUT | ALLOW_BUSY, keys: NO_KEYS, run: Run::Script(ScriptCommand::Kill { function: true }),
        doc: doc("7.0.0", "Stops long-running functions on all nodes and discards their writes.", ""), ..PLAIN },
    Spec { name: "list", arity: -2, flags: ABOUT, keys: NO_KEYS, run: Run::Script(ScriptCommand::ListLibraries),
        doc: doc("7.0.0", "Describes the libraries.", "[LIBRARYNAME library-name-pattern] [WITHCODE]"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "load", arity: -3, flags: ABOUT | WRITE | DENYOOM, keys: NO_KEYS, run: Run::Script(ScriptCommand::LoadLibrary),
        doc: doc("7.0.0", "Loads a library durably on all nodes.", "[REPLACE] function-code"),
        audit: Some(|argv, _| audit::join(library_name(argv.get(argv.len() - 1)))), ..PLAIN },
    Spec { name: "restore", arity: -3, flags: ABOUT | WRITE | DENYOOM, keys: NO_KEYS, run: Run::Script(ScriptCommand::RestoreLibraries),
        doc: doc("7.0.0", "Loads serialized libraries.", "serialized-value [FLUSH | APPEND | REPLACE]"),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "stats", arity: 2, flags: ABOUT | ALLOW_BUSY | NAMES_KEYS, keys: NO_KEYS, run: Run::Script(ScriptCommand::Stats),
        doc: doc("7.0.0", "Returns function counts and any long-running function on this node.", ""),
        tips: VARYING, ..PLAIN },
];

#[rustfmt::skip]
const SCRIPT: &[Spec] = &[
    Spec { name: "debug", arity: 3, flags: ABOUT, keys: NO_KEYS, run: Run::Session(debug),
        doc: doc("3.2.0", "Accepts only NO, because script debugging is not supported.", "YES | SYNC | NO"), ..PLAIN },
    Spec { name: "exists", arity: -3, flags: ABOUT, keys: NO_KEYS, run: Run::Script(ScriptCommand::Exists),
        doc: doc("2.6.0", "Checks which of the given scripts are loaded.", "sha1 [sha1 ...]"), ..PLAIN },
    Spec { name: "flush", arity: -2, flags: ABOUT, keys: NO_KEYS, run: Run::Script(ScriptCommand::Flush),
        doc: doc("2.6.0", "Removes all loaded scripts from all nodes.", "[ASYNC | SYNC]"),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE | SCRIPTING, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("5.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "kill", arity: 2, flags: ABOUT | ALLOW_BUSY, keys: NO_KEYS, run: Run::Script(ScriptCommand::Kill { function: false }),
        doc: doc("2.6.0", "Stops long-running scripts on all nodes and discards their writes.", ""), ..PLAIN },
    Spec { name: "load", arity: 3, flags: ABOUT | STALE, keys: NO_KEYS, run: Run::Script(ScriptCommand::Load),
        doc: doc("2.6.0", "Loads a script for use on all nodes.", "script"), ..PLAIN },
];

/// Internal operations that the Bucket handles itself. They never reach a partition or its log.
#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(call)", arity: -1, flags: WRITE | SCRIPTING, keys: NO_KEYS, run: data(CALL, misplaced, Split::Partition),
        doc: doc("7.0.0", "Runs a program on the leader of its keys' partition.", ""), ..PLAIN },
    Spec { name: "(reading call)", arity: -1, flags: SCRIPTING, keys: NO_KEYS, run: data(READ_ONLY_CALL, misplaced, Split::Partition),
        doc: doc("7.0.0", "Runs a read-only program on the leader of its keys' partition.", ""), ..PLAIN },
    Spec { name: "(kill)", arity: 2, flags: SCRIPTING, keys: NO_KEYS, run: data(KILL, misplaced, Split::Partition),
        doc: doc("7.0.0", "Stops the long-running script on a node.", ""), ..PLAIN },
    Spec { name: "(revoke)", arity: 1, flags: SCRIPTING, keys: NO_KEYS, run: data(REVOKE, misplaced, Split::Partition),
        doc: doc("7.0.0", "Revokes the leases of the script caches on a node.", ""), ..PLAIN },
];

fn misplaced(_: &mut Call<'_>) -> CommandResult {
    Err("ERR a script cannot be batched with other operations".into())
}

impl Callee {
    /// Parses and validates a call's `numkeys` argument. `args` is the number of arguments that
    /// follow it.
    ///
    /// # Errors
    /// Returns the error reply if `number` is not an integer from 0 to `args`.
    pub fn keys(self, number: &[u8], args: usize) -> CommandResult<usize> {
        match parse_int(number).map(usize::try_from) {
            None if self == Callee::Function => Err("ERR Bad number of keys provided".into()),
            None => Err(NOT_AN_INTEGER),
            Some(Err(_)) => Err("ERR Number of keys can't be negative".into()),
            Some(Ok(keys)) if keys <= args => Ok(keys),
            Some(Ok(_)) => Err("ERR Number of keys can't be greater than number of args".into()),
        }
    }
}

impl ScriptCommand {
    /// Validates the options of `SCRIPT FLUSH` and `FUNCTION FLUSH`, and the argument count of
    /// `FUNCTION RESTORE`. Writes the error and returns `false` if they are invalid. Other commands
    /// always pass.
    pub fn check_options(self, argv: Argv<'_>, reply: &mut Reply<'_>) -> bool {
        let is_mode = |mode: &&[u8]| argv.get(2).eq_ignore_ascii_case(mode);
        let has_mode = [&b"sync"[..], b"async"].iter().any(is_mode);
        match (self, argv.len()) {
            (ScriptCommand::FlushLibraries, 4..) | (ScriptCommand::RestoreLibraries, 5..) => {
                reply.error(&wrong_subcommand("function", argv.get(1)));
            }
            (ScriptCommand::FlushLibraries, 3) if !has_mode => {
                reply.error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option");
            }
            (ScriptCommand::Flush, args @ 3..) if args > 3 || !has_mode => {
                reply.error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
            }
            _ => return true,
        }
        false
    }
}

fn debug(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    match call.argv.get(2).to_ascii_lowercase().as_slice() {
        b"no" => reply.ok(),
        b"yes" | b"sync" => {
            return Err("ERR script debugging is not supported: use redis.log".into());
        }
        _ => return Err("ERR Use SCRIPT DEBUG YES/SYNC/NO".into()),
    }
    Ok(())
}

/// Returns the name in a library's first line, which has the form `#!lua name=NAME`. The loader
/// accepts no other field, but allows quotes and any case.
fn library_name(source: &[u8]) -> Option<&[u8]> {
    let line = source.split(|byte| *byte == b'\n').next()?;
    let field = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).nth(1)?;
    field.rsplit(|byte| *byte == b'=').next()
}
