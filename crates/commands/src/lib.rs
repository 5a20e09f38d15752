//! The Redis commands: their argument parsing, routing, execution and replies.
//!
//! A Redis server runs each command on one thread that owns all keys. Quorate spreads the keys over
//! replicated partitions, yet must return the same replies and errors. This crate holds everything
//! that depends on the meaning of a command, so the layers below can order, lock and replicate
//! operations without interpreting them.
//!
//! The crate does no I/O and reads no clock. Writes are deterministic: replicas that run the same
//! operations at the same timestamps hold the same data.
//!
//! # The path of a request
//!
//! ```text
//!   request --> resolve --> plan --+--> session handler (PING, HELLO) --+--> reply
//!                                  |                                    |
//!                                  +--> operations --> Redis::run ------+
//!                                       per partition  in each   merge
//! ```
//!
//! 1. [`resolve`] finds the command in the command table and checks its arity.
//! 2. [`plan`] turns the command into operations for the partitions that hold its keys.
//! 3. Each partition runs its operations through [`Redis`], which implements [`StateMachine`].
//! 4. The plan's layout merges the partitions' replies into one.
//!
//! For example, take `MGET a b c`, with `a` and `c` in partition 1 and `b` in partition 4. The plan
//! is a read transaction with two operations for partition 1 and one for partition 4. Its layout
//! puts the three values back in argument order. If all three keys were in one partition, the
//! command would go there as a single operation.
//!
//! # Terms
//!
//! - A **spec** is a command's entry in the command table: arity, flags, key positions and handler.
//! - An **operation** is a command, or part of one, addressed to one partition. It carries an
//!   opcode instead of the command name.
//! - A **table** is a Redis logical database, as chosen by `SELECT`.
//! - A **session** serves one client connection. It answers commands that need no data from its own
//!   state ([`client`]) and the node's statistics ([`stats`]).
//! - An **effect** is a write made by a script, logged in place of the script.
//!
//! # Modules
//!
//! | Area | Modules |
//! | --- | --- |
//! | Dispatch | [`spec`], [`argv`], [`plan`], [`reply`], [`describe`], [`unsupported`] |
//! | Data types | `strings`, `bits`, `hashes`, `lists`, `sets`, `sorted_sets`, `streams`, `geo`, `hyperloglog` |
//! | Keys of any type | `keys`, `rename`, `sort`, [`scan`], [`object`], [`dump`] |
//! | Transactions | [`transaction`] |
//! | Blocking commands | `blocking`, [`blocked`], `waits` |
//! | Scripts | [`scripts`], [`workspace`], [`effects`], [`ttl`], [`catalog`] |
//! | Notifications | [`pubsub`], [`tracking`], `events` |
//! | Eventually consistent tables | [`eventual`] |
//! | Connection and server | [`connection`], [`acl`], [`settings`], [`latency`], [`histogram`], [`node_query`], [`sentinel`], `server`, `cluster`, `holds`, [`fence`] |

#![forbid(unsafe_code)]

pub mod acl;
mod admin;
pub mod argv;
mod bits;
pub mod blocked;
mod blocking;
mod call;
pub mod catalog;
pub mod checkpoint;
pub mod client;
mod cluster;
pub mod cluster_mode;
mod codes;
pub mod connection;
pub mod describe;
mod double;
pub mod dump;
pub mod effects;
mod error;
mod events;
pub mod eventual;
pub mod fence;
mod float;
mod geo;
pub mod stats;

mod hashes;
pub mod histogram;
mod holds;
mod hyperloglog;
mod info;
mod keys;
pub mod latency;
mod lcs;
mod lists;
pub mod migrate;
pub mod node_query;
pub mod object;
pub mod persistence;
pub mod plan;
pub mod pubsub;
mod rename;
pub mod reply;
pub mod scan;
pub mod scripts;
pub mod sentinel;
mod server;
mod sets;
pub mod settings;
mod sort;
mod sorted_sets;
pub mod spec;
mod streams;
mod strings;
#[cfg(test)]
mod tests;
pub mod tracking;
pub mod transaction;
pub mod ttl;
pub mod unsupported;
mod waits;
pub mod workspace;
pub mod written;

use argv::Argv;
pub use call::{Call, DataFn};
pub use error::{CommandError, CommandResult, NOT_AN_INTEGER, refusal_text, wrong_arity_text};
use error::{ECHOED_BYTES_MAX, clip};
pub use hyperloglog::is_same_hyperloglog;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{Answered, Quorum, Scope, StateMachine, too_long};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Args, Op, OpCode, OpHead};
use quorate_store::number::parse_int;
use quorate_store::tables::{Access, Tables};
use quorate_store::waiters::WaitTarget;
use reply::Reply;
use spec::{CommandGroup, Run, Spec};
pub use streams::with_block_size;

/// The state machine that runs Redis commands in a partition.
#[derive(Debug)]
pub struct Redis;

impl StateMachine for Redis {
    #[inline]
    fn knows(code: OpCode) -> bool {
        spec::by_code(code).is_some()
    }

    #[inline]
    fn access(code: OpCode) -> Access {
        spec::by_code(code).map_or(Access::Write, |(spec, _)| spec.access())
    }

    #[inline]
    fn grows(code: OpCode) -> bool {
        spec::by_code(code)
            .is_some_and(|(spec, _)| spec.flags & (spec::DENYOOM | spec::MOVES_VALUE) != 0)
    }

    fn destination(op: &Op<'_>) -> Option<TableIndex> {
        let op = effects::growing_command(op).unwrap_or(*op);
        rename::destination(spec::by_code(op.head.code)?.0, op.head.table, op.args)
    }

    #[inline]
    fn scans_values(code: OpCode) -> bool {
        spec::by_code(code).is_some_and(|(spec, _)| spec.doc.group.is_collection())
    }

    fn quorum(op: &Op<'_>, usual: Quorum) -> Quorum {
        spec::by_code(op.head.code).map_or(usual, |(spec, _)| eventual::quorum(spec, op, usual))
    }

    #[inline]
    fn scope(code: OpCode) -> Scope {
        spec::by_code(code).map_or(Scope::Partition, |(spec, _)| spec.scope())
    }

    #[inline]
    fn keys(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
        let Some((spec, data)) = spec::by_code(op.head.code) else { return };
        if let Some(reach) = data.visit_keys {
            return reach(op.head.table, op.args, visit);
        }
        // Key positions count the command name, but an operation's arguments omit it.
        for position in spec.keys.positions(op.args.len() + 1) {
            visit(op.head.table, op.args.get(position - 1));
        }
    }

    fn repeats(code: OpCode) -> bool {
        let names = ["srandmember", "hrandfield", "zrandmember", "sort", "sort_ro"];
        spec::by_code(code).is_some_and(|(spec, _)| names.contains(&spec.name))
    }

    fn uses_clock(op: &Op<'_>) -> bool {
        ttl::uses_clock(op)
    }

    fn has_dynamic_keys(op: &Op<'_>) -> bool {
        spec::by_code(op.head.code)
            .is_some_and(|(spec, _)| sort::has_dynamic_keys(spec, op.args.iter()))
    }

    #[inline]
    fn reply_bytes(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.flags & spec::RETURNS_VALUES != 0 => {
                estimate_reply_bytes(spec, op.args, values)
            }
            _ => 0,
        }
    }

    #[inline]
    fn cost(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.flags & spec::SCANS_VALUES != 0 => scan_cost(spec, op, values),
            _ => 0,
        }
    }

    fn growth(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        let op = &effects::growing_command(op).unwrap_or(*op);
        let reach = match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.name == "setrange" => strings::required_len(op.args),
            Some((spec, _)) if matches!(spec.name, "setbit" | "bitfield") => {
                bits::required_len(op.args)
            }
            Some(_) if op.head.code == codes::FENCED => {
                fence::setrange_args(op.args).map_or(0, strings::required_len)
            }
            Some((spec, _)) if spec.name == "restore" => dump::expanded_len(op.args),
            Some((spec, _)) if spec.doc.group == CommandGroup::HyperLogLog => {
                hyperloglog::DENSE_BYTES
            }
            _ => 0,
        };
        reach.saturating_sub(values())
    }

    #[inline]
    fn max_growth(op: &Op<'_>) -> usize {
        match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.flags & spec::GROWS_VALUES != 0 => {
                max_growth_bytes(spec, op.args)
            }
            _ if op.head.code == codes::GROWING_EFFECT => {
                effects::growing_command(op).map_or(0, |command| Redis::max_growth(&command))
            }
            _ => 0,
        }
    }

    fn has_failed(reply: &[u8]) -> bool {
        reply.first() == Some(&b'-')
    }

    #[inline]
    fn run(op: &Op<'_>, tables: &mut Tables, now: Millis, reply: &mut Vec<u8>) {
        let mut reply = Reply::new(reply, op.head.resp3);
        let Some((spec, data)) = spec::by_code(op.head.code) else {
            return reply.error("ERR this node does not support the operation");
        };
        let OpHead { table, hash, partition, .. } = op.head;
        let begun = reply.bytes();
        let mut call = Call { args: op.args, table, hash, partition, now, tables, reply };
        let run = |call: &mut Call<'_>| {
            let result = match call.tables.rule(table) {
                None => (data.run)(call),
                Some(rule) => eventual::run(spec, &data, call, rule),
            };
            if let Err(error) = result {
                call.reply.replace_by_error(begun, error.as_ref());
            }
        };
        match call.tables.is_recording_events() {
            false => run(&mut call),
            true => events::run_with_events(spec, &data, op, &mut call, run),
        }
        if call.reply.is_truncated() {
            let refusal = refusal_text(&too_long::<Redis>(op.head));
            call.reply.replace_by_error(begun, refusal.as_bytes());
        }
    }

    fn available(tables: &mut Tables, target: WaitTarget<'_>) -> usize {
        waits::available(tables, target)
    }

    fn constant_reply(op: &Op<'_>, reply: &mut Vec<u8>) -> bool {
        let Some((spec, _)) = spec::by_code(op.head.code) else { return false };
        if matches!(op.head.code, codes::EFFECT | codes::GROWING_EFFECT) {
            return true;
        }
        let is_ok = match spec.name {
            "mset" => true,
            "set" => op.args.len() == 2,
            _ => false,
        };
        if is_ok {
            Reply::new(reply, op.head.resp3).ok();
        }
        is_ok
    }

    fn conclude(
        op: &Op<'_>,
        answers: &[Answered<'_>],
        reply: &mut Vec<u8>,
        follows: &mut dyn FnMut(OpHead, &[&[u8]]),
    ) {
        let mut reply = Reply::new(reply, op.head.resp3);
        let steps = spec::by_code(op.head.code).and_then(|(_, data)| data.steps);
        let Some(steps) = steps else {
            return reply.error("ERR this node does not support the operation");
        };
        (steps.conclude)(op.args, answers, &mut reply, &mut |query, code, args| {
            if let Some(Answered { op, .. }) = answers.get(query) {
                follows(OpHead { code, ..op.head }, args);
            }
        });
    }

    fn refuse(refusal: &Refusal, reply: &mut Vec<u8>) {
        Reply::new(reply, false).error(&refusal_text(refusal));
    }
}

/// The approximate reply size in bytes of a one-byte match in `LCS`.
const MATCH_BYTES: usize = 64;

/// Estimates the reply size in bytes of a command that returns values, before the command runs.
/// `values` returns the total size of its keys' values.
fn estimate_reply_bytes(spec: &Spec, args: Args<'_>, values: &mut dyn FnMut() -> usize) -> usize {
    match spec.name {
        // Without options, `SET` cannot return the old value.
        "set" if args.len() <= 2 => 0,
        "getrange" | "substr" => {
            let ends = [1, 2].map(|at| parse_int(args.get(at)));
            match ends {
                [Some(start @ 0..), Some(end @ 0..)] => values()
                    .min(usize::try_from(end.saturating_sub(start).saturating_add(1)).unwrap_or(0)),
                _ => values(),
            }
        }
        "lcs" => values().saturating_mul(MATCH_BYTES),
        "lrange" | "lpop" | "rpop" | "lmpop" | "blmpop" => {
            lists::estimate_reply_bytes(spec.name, args, values)
        }
        "spop" | "srandmember" | "hrandfield" => {
            let count = if args.len() > 1 { parse_int(args.get(1)).unwrap_or(1) } else { 1 };
            lists::estimate_element_bytes(count.saturating_abs(), values)
        }
        "xrange" | "xrevrange" | "xread" | "xreadgroup" | "xclaim" | "xautoclaim" | "stream" => {
            streams::estimate_reply_bytes(spec.name, args, values)
        }
        _ if spec.doc.group == spec::CommandGroup::SortedSet => {
            sorted_sets::estimate_reply_bytes(spec.name, args, values)
        }
        _ => values(),
    }
}

/// Returns an upper bound on the bytes that a command may add to a value, however short its
/// arguments are, as with a large `SETRANGE` offset. Returns `usize::MAX` if the growth depends on
/// the stored data.
fn max_growth_bytes(spec: &Spec, args: Args<'_>) -> usize {
    let offset = || usize::try_from(parse_int(args.get(1))?).ok();
    let bytes = match spec.name {
        "setrange" => offset().map(|at| at.saturating_add(args.get(2).len())),
        "fenced" => fence::setrange_args(args).map(strings::required_len),
        "setbit" => offset().map(|at| at / 8 + 1),
        "restore" => Some(dump::expanded_len(args)),
        "pfadd" | "pfdebug" | "pfmerge" => Some(hyperloglog::DENSE_BYTES),
        _ => return usize::MAX,
    };
    // A command with an invalid offset changes nothing.
    bytes.unwrap_or(0)
}

/// Returns the cost of a command that scans its values. It is not inlined, so that the check for
/// all other commands is.
#[inline(never)]
fn scan_cost(spec: &spec::Spec, op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
    match spec.name {
        // `LCS` compares each byte of one value with each byte of the other.
        "lcs" => (values() / 2).saturating_pow(2),
        "restore" => dump::expanded_len(op.args),
        "hscan" | "sscan" | "zscan" => {
            let patterns = op.args.iter().skip(2).map(quorate_store::glob::steps_per_byte);
            patterns.max().unwrap_or(0).saturating_mul(values())
        }
        _ => values(),
    }
}

/// Returns the spec of a request's command or subcommand. If the name is unknown or the arity is
/// wrong, writes the error and returns `None`.
#[inline(always)]
pub fn resolve(argv: Argv<'_>, reply: &mut Reply<'_>) -> Option<&'static Spec> {
    let Some(spec) = spec::lookup(argv.name()) else {
        unknown_command(argv, reply);
        return None;
    };
    if !spec.accepts_arity(argv.len()) {
        match is_exec(argv) {
            // An invalid `EXEC` discards the queued commands.
            true => reply.error(&format!(
                "EXECABORT Transaction discarded because of: {}",
                wrong_arity_text(spec.name).trim_start_matches("ERR "),
            )),
            false => wrong_arity(spec.name, reply),
        }
        return None;
    }
    let Run::Container { subcommands, .. } = spec.run else { return Some(spec) };
    if argv.len() == 1 {
        return Some(spec);
    }
    let name = argv.get(1);
    let named = |sub: &&Spec| sub.name.as_bytes().eq_ignore_ascii_case(name);
    let Some(sub) = subcommands.iter().find(named) else {
        unknown_subcommand(spec.name, argv, reply);
        return None;
    };
    if !sub.accepts_arity(argv.len()) {
        wrong_arity(&format!("{}|{}", spec.name, sub.name), reply);
        return None;
    }
    Some(sub)
}

/// Returns whether the request is `EXEC`, which ends the transaction even if [`resolve`] rejects
/// it.
pub fn is_exec(argv: Argv<'_>) -> bool {
    argv.name().eq_ignore_ascii_case(b"exec")
}

/// Returns whether the request looks like a line of HTTP. A web page can make a browser send an
/// HTTP request whose body contains commands, so the connection must close before it executes
/// anything further.
pub fn is_http(argv: Argv<'_>) -> bool {
    [&b"post"[..], b"host:"].iter().any(|name| argv.name().eq_ignore_ascii_case(name))
}

fn wrong_arity(name: &str, reply: &mut Reply<'_>) {
    reply.error(&wrong_arity_text(name));
}

fn unknown_command(argv: Argv<'_>, reply: &mut Reply<'_>) {
    if let Some(error) = unsupported::error(argv) {
        return reply.error(&error);
    }
    let mut text = b"ERR unknown command '".to_vec();
    text.extend_from_slice(clip(argv.name(), ECHOED_BYTES_MAX));
    text.extend_from_slice(if argv.len() > 1 { b"', with args beginning with: " } else { b"'" });
    let start = text.len();
    for arg in argv.from(1) {
        let repeated = text.len() - start;
        if repeated >= ECHOED_BYTES_MAX {
            break;
        }
        text.push(b'\'');
        text.extend_from_slice(clip(arg, ECHOED_BYTES_MAX - repeated));
        text.extend_from_slice(b"' ");
    }
    reply.error_bytes(&text);
}

fn unknown_subcommand(container: &str, argv: Argv<'_>, reply: &mut Reply<'_>) {
    if let Some(error) = unsupported::error(argv) {
        return reply.error(&error);
    }
    let mut text = b"ERR unknown subcommand '".to_vec();
    text.extend_from_slice(clip(argv.get(1), ECHOED_BYTES_MAX));
    let container = container.to_ascii_uppercase();
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    reply.error_bytes(&text);
}

/// Writes the error for an unknown subcommand or invalid subcommand arguments. Redis uses this
/// wording when a handler detects the problem instead of the command table.
fn wrong_subcommand(container: &str, name: &[u8], reply: &mut Reply<'_>) {
    let mut text = b"ERR unknown subcommand or wrong number of arguments for '".to_vec();
    text.extend_from_slice(clip(name, ECHOED_BYTES_MAX));
    let container = container.to_ascii_uppercase();
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    reply.error_bytes(&text);
}

/// Writes the reply to a container's `HELP` subcommand.
fn help(container: &str, subcommands: &[Spec], reply: &mut Reply<'_>) {
    reply.array(1 + subcommands.len() * 2);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for sub in subcommands {
        let line = format!("{} {}", sub.name.to_ascii_uppercase(), sub.doc.syntax);
        reply.simple(line.trim_end());
        reply.simple(&format!("    {}", sub.doc.summary));
    }
}
