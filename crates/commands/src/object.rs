//! `OBJECT`: reports a value's encoding, idle time, access frequency and reference count.

use super::call::Call;
use super::command::{
    CommandGroup, Doc, LOADING, PLAIN, READONLY, Run, STALE, SessionCall, Spec, Split, data,
};
use super::error::CommandResult;
use super::key_spec::{Keys, NO_KEYS};
use super::properties::VARYING;
use super::reply::Reply;
use super::{codes, key_spec as key};
use quorate_store::number::parse_int;
use quorate_store::tables::Encoding;
use quorate_store::value::Value;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Generic, since, complexity: "O(1)", summary, syntax }
}

/// One key, which follows the subcommand.
const KEY_AFTER_SUBCOMMAND: Keys = Keys { first: 2, last: 2, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "object", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: OBJECT, bare: None },
        doc: doc("2.2.3", "Groups the subcommands for inspecting values.", ""), ..PLAIN },
];

#[rustfmt::skip]
const OBJECT: &[Spec] = &[
    Spec { name: "encoding", arity: 3, flags: READONLY, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::OBJECT_ENCODING, encoding, Split::Single),
        doc: doc("2.2.3", "Returns the encoding that Redis would use for a value.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], tips: VARYING, ..PLAIN },
    Spec { name: "freq", arity: 3, flags: READONLY, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::OBJECT_FREQ, freq, Split::Single),
        doc: doc("4.0.0", "Returns the logarithmic access counter of a key in a table that has an eviction policy.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], tips: VARYING, ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("6.2.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "idletime", arity: 3, flags: READONLY, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::OBJECT_IDLETIME, idletime, Split::Single),
        doc: doc("2.2.3", "Returns the seconds since a key was last accessed.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], tips: VARYING, ..PLAIN },
    Spec { name: "refcount", arity: 3, flags: READONLY, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::OBJECT_REFCOUNT, refcount, Split::Single),
        doc: doc("2.2.3", "Returns the reference count that Redis would report for a value.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], tips: VARYING, ..PLAIN },
];

/// The maximum length of a string that Redis allocates together with its header (`embstr`).
pub(crate) const EMBEDDED_BYTES_MAX: usize = 44;

/// Replies with Redis's name for the value's encoding. For a string, the name depends on the
/// content and on how it was written.
fn encoding(call: &mut Call<'_>) -> CommandResult {
    let Some(item) = call.tables.peek(call.table, call.hash, call.args.get(1)) else {
        call.reply.nil();
        return Ok(());
    };
    let name: &[u8] = match item.value() {
        Value::Encoded(Encoding::Raw, _) => b"raw",
        Value::Encoded(Encoding::Plain, value) if parse_int(value).is_some() => b"int",
        Value::Encoded(Encoding::Plain | Encoding::Float, value) => match value.len() {
            0..=EMBEDDED_BYTES_MAX => b"embstr",
            _ => b"raw",
        },
        value => value.encoding().name().as_bytes(),
    };
    call.reply.bulk(name);
    Ok(())
}

/// Redis shares non-negative integers below this bound among all keys, and reports `i32::MAX`
/// references for them.
const SHARED_INTEGERS: i64 = 10_000;

fn refcount(call: &mut Call<'_>) -> CommandResult {
    match call.tables.peek(call.table, call.hash, call.args.get(1)) {
        Some(item) => match item.value() {
            Value::Encoded(Encoding::Plain, value)
                if matches!(parse_int(value), Some(0..SHARED_INTEGERS)) =>
            {
                call.reply.int(i32::MAX.into());
            }
            _ => call.reply.int(1),
        },
        None => call.reply.nil(),
    }
    Ok(())
}

fn idletime(call: &mut Call<'_>) -> CommandResult {
    let seconds = (call.now.0 / 1000) as u32;
    match call.tables.peek(call.table, call.hash, call.args.get(1)) {
        Some(item) => call.reply.int(i64::from(item.access_stats().idle_seconds(seconds))),
        None => call.reply.nil(),
    }
    Ok(())
}

fn freq(call: &mut Call<'_>) -> CommandResult {
    let (seconds, is_tracked) =
        ((call.now.0 / 1000) as u32, call.tables.accesses.tracks(call.table));
    match call.tables.peek(call.table, call.hash, call.args.get(1)) {
        Some(item) if is_tracked => call.reply.int(item.access_stats().frequency(seconds).into()),
        Some(_) => return Err(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please \
             note that when switching between policies at runtime LRU and LFU data will take some \
             time to adjust."
                .into(),
        ),
        None => call.reply.nil(),
    }
    Ok(())
}

/// Redis's help text, verbatim because clients compare it.
const HELP: [&str; 13] = [
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Return the kind of internal representation used in order to store the value",
    "    associated with a <key>.",
    "FREQ <key>",
    "    Return the access frequency index of the <key>. The returned integer is",
    "    proportional to the logarithm of the recent access frequency of the key.",
    "IDLETIME <key>",
    "    Return the idle time of the <key>, that is the approximated number of",
    "    seconds elapsed since the last access to the key.",
    "REFCOUNT <key>",
    "    Return the number of references of the value associated with the specified",
    "    <key>.",
];

fn help(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(HELP.len() + 2);
    HELP.iter().for_each(|line| reply.simple(line));
    reply.simple("HELP");
    reply.simple("    Prints this help.");
    Ok(())
}
