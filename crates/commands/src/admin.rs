//! Operator commands, such as `TIME`, `MEMORY`, `MONITOR`, `SHUTDOWN` and `WAIT`.

use super::argv::{Argv, ArgvBuf, integer};
use super::audit;
use super::call::Call;
use super::command::node_query::{
    NodeQuery, NodeReplyFormat, NodeResult, ShutdownMode, WorkerRequest, broadcast,
};
use super::command::{
    ADMIN, ADMINISTRATION, ALLOW_BUSY, BLOCKING, CONNECTION, CONNECTION_STATE, CommandGroup, Doc,
    FAST, IN_SCRIPT, LOADING, MANY_REPLIES, NAMES_KEYS, NO_MULTI, NOSCRIPT, NodeCall, PLAIN,
    READONLY, Run, SENTINEL, STALE, SessionCall, Spec, Split, data, help,
};
use super::error::{CommandResult, NOT_AN_INTEGER, SYNTAX, wrong_subcommand};
use super::key_spec::{Keys, NO_KEYS};
use super::properties::VARYING;
use super::reply::Reply;
use super::stats::{NodeStats, REDIS_VERSION};
use super::{codes, key_spec as key, unsupported};
use quorate_store::number::parse_int;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Server, since, complexity: "O(1)", summary, syntax }
}

const SECOND: Keys = Keys { first: 2, last: 2, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "debug", arity: -2, flags: ADMIN | NOSCRIPT | LOADING | STALE | NAMES_KEYS, keys: NO_KEYS, run: Run::Node(debug),
        doc: doc("1.0.0", "Provides test hooks: SLEEP pauses the connection, and SET-ACTIVE-EXPIRE toggles background removal of expired keys.",
            "SLEEP seconds | SET-ACTIVE-EXPIRE 0 | 1"), ..PLAIN },
    Spec { name: "lolwut", arity: -1, flags: READONLY | FAST, keys: NO_KEYS, run: Run::Session(lolwut),
        doc: doc("5.0.0", "Returns the versions of Quorate and of the Redis commands that it implements.", "[VERSION version]"), ..PLAIN },
    Spec { name: "memory", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: MEMORY, bare: None },
        doc: doc("4.0.0", "Groups the subcommands for memory usage.", ""), ..PLAIN },
    Spec { name: "module", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: MODULE, bare: None },
        doc: doc("4.0.0", "Groups the subcommands for modules.", ""), ..PLAIN },
    Spec { name: "monitor", arity: 1, flags: ADMIN | NOSCRIPT | LOADING | STALE | MANY_REPLIES, keys: NO_KEYS, run: Run::Node(monitor),
        doc: doc("1.0.0", "Streams the commands that this node receives from clients.", ""),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "role", arity: 1, flags: NOSCRIPT | LOADING | STALE | FAST | ADMINISTRATION | SENTINEL, keys: NO_KEYS, run: Run::Session(role),
        doc: doc("2.8.12", "Reports a master without replicas, because every node accepts writes.", ""), ..PLAIN },
    Spec { name: "shutdown", arity: -1, flags: ADMIN | NOSCRIPT | LOADING | STALE | NO_MULTI | ALLOW_BUSY, keys: NO_KEYS, run: Run::Node(shutdown),
        doc: doc("1.0.0", "Stops this node's process gracefully, as SIGTERM does.", "[NOSAVE | SAVE] [NOW] [FORCE] [ABORT]"),
        audit: Some(|argv, _| Vec::from_iter((!argv.from(1).any(|option| option.eq_ignore_ascii_case(b"abort"))).then(Vec::new))), ..PLAIN },
    Spec { name: "time", arity: 1, flags: LOADING | STALE | FAST | IN_SCRIPT, keys: NO_KEYS, run: Run::Session(time),
        doc: doc("2.6.0", "Returns the node's current time.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "wait", arity: 3, flags: BLOCKING | CONNECTION | IN_SCRIPT | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(wait),
        doc: doc("3.0.0", "Returns, without blocking, how many followers are guaranteed to have this connection's writes since its previous WAIT.", "numreplicas timeout"), ..PLAIN },
    Spec { name: "waitaof", arity: 4, flags: BLOCKING | CONNECTION | IN_SCRIPT | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(wait_aof),
        doc: doc("7.2.0", "Returns lower bounds on the local and replica disk copies of the writes acknowledged so far.", "numlocal numreplicas timeout"), ..PLAIN },
];

#[rustfmt::skip]
const MEMORY: &[Spec] = &[
    Spec { name: "doctor", arity: 2, flags: 0, keys: NO_KEYS, run: Run::Node(memory_doctor),
        doc: doc("4.0.0", "Returns a readable report on memory usage.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("4.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "malloc-stats", arity: 2, flags: 0, keys: NO_KEYS, run: Run::Session(malloc_stats),
        doc: doc("4.0.0", "Reports that allocator statistics are unavailable.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "purge", arity: 2, flags: 0, keys: NO_KEYS, run: Run::Node(purge),
        doc: doc("4.0.0", "Returns the free memory that this node's workers cache to the operating system.", ""), ..PLAIN },
    Spec { name: "stats", arity: 2, flags: 0, keys: NO_KEYS, run: Run::Node(memory_stats),
        doc: doc("4.0.0", "Returns the memory usage of this node's tables.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "usage", arity: -3, flags: READONLY, keys: SECOND, run: data(codes::MEMORY_USAGE, memory_usage, Split::Single),
        doc: doc("4.0.0", "Returns the memory usage of a key and its value.", "key [SAMPLES count]"),
        key_specs: &[key::all(key::METADATA_READ)], ..PLAIN },
];

#[rustfmt::skip]
const MODULE: &[Spec] = &[
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("5.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "list", arity: 2, flags: ADMIN | NOSCRIPT, keys: NO_KEYS, run: Run::Session(module_list),
        doc: doc("4.0.0", "Lists the modules of Redis whose data types are built in.", ""), ..PLAIN },
    Spec { name: "load", arity: -3, flags: ADMIN | NOSCRIPT, keys: NO_KEYS, run: Run::Session(no_modules),
        doc: doc("4.0.0", "Always fails, because modules cannot be loaded.", "path [arg [arg ...]]"), ..PLAIN },
    Spec { name: "loadex", arity: -3, flags: ADMIN | NOSCRIPT, keys: NO_KEYS, run: Run::Session(no_modules),
        doc: doc("7.0.0", "Always fails, because modules cannot be loaded.", "path [CONFIG name value ...] [ARGS arg ...]"), ..PLAIN },
    Spec { name: "unload", arity: 3, flags: ADMIN | NOSCRIPT, keys: NO_KEYS, run: Run::Session(no_modules),
        doc: doc("4.0.0", "Always fails, because modules cannot be loaded.", "name"), ..PLAIN },
];

fn module_list(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    crate::modules::put_modules(reply);
    Ok(())
}

fn no_modules(_: SessionCall<'_>, _: &mut Reply<'_>) -> CommandResult {
    Err("ERR modules are not supported: use FUNCTION LOAD to add Lua functions".into())
}

/// Implements `LOLWUT`. Clients look for `Redis ver.` in the reply. Redis draws a picture for some
/// values of `VERSION`, and returns only the version line for the rest, as Quorate does for all.
fn lolwut(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let has_version = call.argv.len() >= 3 && call.argv.get(1).eq_ignore_ascii_case(b"version");
    if has_version && parse_int(call.argv.get(2)).is_none() {
        return Err(NOT_AN_INTEGER);
    }
    let version = env!("CARGO_PKG_VERSION");
    let text = format!("Quorate {version}, compatible with Redis ver. {REDIS_VERSION}\n");
    reply.verbatim("txt", text.as_bytes());
    Ok(())
}

/// Implements `SHUTDOWN`. A stopping node always syncs its log and never writes a snapshot, which
/// satisfies both `SAVE` and `NOSAVE`. The exception is a table without a log: `SAVE` then fails,
/// unless `FORCE` accepts the loss.
fn shutdown(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    const OPTIONS: [&[u8]; 5] = [b"nosave", b"save", b"now", b"force", b"abort"];
    let is_known = |arg: &[u8]| OPTIONS.iter().any(|option| arg.eq_ignore_ascii_case(option));
    let [no_save, save, now, force, abort] =
        OPTIONS.map(|option| call.argv.from(1).any(|arg| arg.eq_ignore_ascii_case(option)));
    let is_of_valkey =
        |arg: &[u8]| arg.eq_ignore_ascii_case(b"safe") || arg.eq_ignore_ascii_case(b"failover");
    if call.argv.from(1).any(is_of_valkey) {
        return Err(unsupported::SHUTDOWN_MODE.into());
    }
    if !call.argv.from(1).all(is_known)
        || no_save && save
        || abort && (no_save || save || now || force)
    {
        return Err(SYNTAX);
    }
    let unlogged = call.stats.unlogged_tables();
    if save && !force && !unlogged.is_empty() {
        return Err(format!(
            "ERR Errors trying to SHUTDOWN. Tables with durability none ({unlogged}) cannot be \
             saved: run admin backup, then SHUTDOWN NOSAVE"
        )
        .into());
    }
    Ok(Some(match (abort, now) {
        (true, _) => NodeQuery::AbortShutdown,
        (false, true) => NodeQuery::Shutdown(ShutdownMode::Now),
        (false, false) => NodeQuery::Shutdown(ShutdownMode::HandOver),
    }))
}

fn role(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if !call.stats.role.role.is_primary() {
        // A standby knows no address of its primary.
        reply.array(5);
        reply.bulk(b"slave");
        reply.bulk(b"");
        reply.int(0);
        reply.bulk(b"connected");
        reply.int(call.stats.applied_entries as i64);
        return Ok(());
    }
    reply.array(3);
    reply.bulk(b"master");
    reply.int(call.stats.applied_entries as i64);
    let replicas = call.stats.reported_replicas();
    reply.array(replicas.clone().count());
    for replica in replicas {
        reply.array(3);
        reply.bulk(replica.host.as_bytes());
        // As in Redis, port 0 stands for a replica that clients cannot connect to.
        reply.bulk(b"0");
        reply.bulk(call.stats.applied_entries.to_string().as_bytes());
    }
    Ok(())
}

fn time(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(2);
    reply.bulk_int((call.client.micros / 1_000_000) as i64);
    reply.bulk_int((call.client.micros % 1_000_000) as i64);
    Ok(())
}

/// Implements `WAIT`, which never blocks. An acknowledged write is already on its quorum, including
/// the leader, so waiting could not improve the reported guarantee.
fn wait(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    integer(call.argv.get(1))?;
    timeout(call.argv.get(2))?;
    reply.int(call.client.written.guarantee(call.client.table, call.stats).followers.into());
    Ok(())
}

fn timeout(arg: &[u8]) -> CommandResult {
    match parse_int(arg) {
        None => Err("ERR timeout is not an integer or out of range".into()),
        Some(..0) => Err("ERR timeout is negative".into()),
        Some(0..) => Ok(()),
    }
}

/// Implements `WAITAOF`. A write that is synced before its acknowledgement is on the disks of a
/// majority. One of these disks is reported as local, and the rest as replicas. For other writes no
/// disk is guaranteed, so both counts are 0.
fn wait_aof(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let guarantee = call.client.written.guarantee(call.client.table, call.stats);
    let local = integer(call.argv.get(1))?;
    if !(0..=1).contains(&local) {
        return Err("ERR value is out of range, value must between 0 and 1".into());
    }
    if integer(call.argv.get(2))? < 0 {
        return Err("ERR value is out of range, must be positive".into());
    }
    timeout(call.argv.get(3))?;
    if local == 1 && !guarantee.is_logged {
        return Err(
            "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.".into()
        );
    }
    reply.array(2);
    reply.int(guarantee.is_synced.into());
    reply.int(if guarantee.is_synced { guarantee.followers.into() } else { 0 });
    Ok(())
}

fn monitor(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    Ok(Some(NodeQuery::Monitor))
}

/// The maximum duration of `DEBUG SLEEP`, in seconds.
const SLEEP_SECONDS_MAX: f64 = 3600.0;

/// Implements `DEBUG`. As in Redis, the handler parses its own subcommands, so errors in a queued
/// `DEBUG` surface only during `EXEC`.
fn debug(call: NodeCall<'_>, reply: &mut Reply<'_>) -> NodeResult {
    let (name, value) = (call.argv.get(1), call.argv.get(2));
    let is = |arg: &str, len| name.eq_ignore_ascii_case(arg.as_bytes()) && call.argv.len() == len;
    if is("help", 2) {
        debug_help(reply);
        Ok(None)
    } else if is("sleep", 3) {
        let seconds = seconds(value).ok_or("ERR value is not a valid float or out of range")?;
        Ok(Some(NodeQuery::Sleep((seconds * 1000.0) as u64)))
    } else if is("set-active-expire", 3) {
        let is_on = integer(value)? != 0;
        broadcast(WorkerRequest::SetActiveExpiry(is_on), NodeReplyFormat::Ok)
    } else if cfg!(debug_assertions) && is("corrupt", 3) {
        broadcast(WorkerRequest::Corrupt(value.to_vec()), NodeReplyFormat::Sum)
    } else {
        Err(unsupported::debug(name).map_or_else(|| wrong_subcommand("debug", name), Into::into))
    }
}

fn seconds(arg: &[u8]) -> Option<f64> {
    let seconds = std::str::from_utf8(arg).ok()?.parse::<f64>().ok()?;
    (0.0..=SLEEP_SECONDS_MAX).contains(&seconds).then_some(seconds)
}

fn debug_help(reply: &mut Reply<'_>) {
    let lines = [
        "DEBUG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "SET-ACTIVE-EXPIRE <0|1>",
        "    Enables or disables background removal of expired keys on this node.",
        "SLEEP <seconds>",
        "    Pauses the connection for the given time.",
        "HELP",
        "    Prints this help.",
    ];
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.simple(line));
}

fn memory_usage(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    // `SAMPLES` is validated but ignored: an item's size is known without sampling.
    for at in (2..args.len()).step_by(2) {
        let samples = args.get(at).eq_ignore_ascii_case(b"samples") && at + 1 < args.len();
        match parse_int(args.get(at + 1)) {
            _ if !samples => return Err(SYNTAX),
            None => return Err(NOT_AN_INTEGER),
            Some(..0) => return Err(SYNTAX),
            Some(0..) => {}
        }
    }
    let bytes = call.tables.peek(call.table, call.hash, args.get(1)).map(|item| item.bytes());
    match bytes {
        Some(bytes) => call.reply.count(bytes + SLOT_BYTES),
        None => call.reply.nil(),
    }
    Ok(())
}

/// The per-key overhead of a hash table in bytes, which `MEMORY USAGE` adds to the size of the item
/// itself.
const SLOT_BYTES: usize = 8;

fn memory_stats(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    Ok(Some(NodeQuery::Collect(show_memory_stats, call.argv.from(0).collect::<ArgvBuf>())))
}

fn show_memory_stats(stats: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) {
    let keys: u64 = stats.tables.iter().map(|table| table.keys).sum();
    let figures = [
        ("peak.allocated", stats.memory_peak),
        ("total.allocated", stats.memory_tables),
        ("keys.count", keys),
        ("keys.bytes-per-key", stats.memory_tables.checked_div(keys).unwrap_or(0)),
        ("dataset.bytes", stats.memory_tables),
    ];
    reply.map(figures.len());
    for (name, figure) in figures {
        reply.bulk(name.as_bytes());
        reply.int(figure as i64);
    }
}

fn memory_doctor(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    Ok(Some(NodeQuery::Collect(show_memory_doctor, call.argv.from(0).collect::<ArgvBuf>())))
}

fn show_memory_doctor(stats: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) {
    let keys: u64 = stats.tables.iter().map(|table| table.keys).sum();
    let (now, peak, max) =
        (stats.memory_tables, stats.memory_peak, stats.settings.number("maxmemory"));
    let mut text = format!("{keys} keys use {now} bytes; peak usage is {peak}.\n");
    if max > 0 && now > max as u64 / 10 * 9 {
        text.push_str(&format!(
            "Usage is above 90% of maxmemory ({max}): writes that need memory are rejected, or soon will be.\n"
        ));
    }
    reply.verbatim("txt", text.as_bytes());
}

fn malloc_stats(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.verbatim("txt", b"Stats not supported for the current allocator");
    Ok(())
}

fn purge(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::ReleaseMemory, NodeReplyFormat::Ok)
}
