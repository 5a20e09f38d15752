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
pub mod catalog;
pub mod checkpoint;
pub mod client;
mod cluster;
pub mod cluster_mode;
pub mod connection;
pub mod describe;
mod double;
pub mod dump;
pub mod effects;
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
pub use hyperloglog::is_same_hyperloglog;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_batch::machine::{
    Answered, Quorum, Scope, StateMachine, TXN_COST_MAX, TXN_ELEMENTS_MAX, too_long,
};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Args, Op, OpCode, OpHead};
use quorate_store::number::parse_int;
use quorate_store::tables::Access;
use quorate_store::tables::{Dialect, Expires, ItemRef, KeyRef, Tables};
use quorate_store::value::WrongType;
use quorate_store::waiters::WaitTarget;
use quorate_txn::coordinator::GATHERED_KEYS_MAX;
use reply::Reply;
use spec::{CommandGroup, Run, Spec};
use std::borrow::Cow;
pub use streams::with_block_size;

/// The maximum value size in bytes, matching Redis's `proto-max-bulk-len`.
pub(crate) const VALUE_BYTES_MAX: usize = 512 << 20;

/// The maximum key length in bytes, limited by the length field of an item's header. Redis has no
/// separate limit for keys.
pub(crate) const KEY_BYTES_MAX: usize = (1 << 24) - 1;

/// The result of a handler. `Ok` means that the reply is written, and an error replaces the whole
/// reply.
type CommandResult = Result<(), CommandError>;

/// The error reply of a failed operation. It holds bytes because it may echo the client's
/// arguments.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CommandError(Cow<'static, [u8]>);

impl From<&'static str> for CommandError {
    fn from(text: &'static str) -> CommandError {
        CommandError(text.as_bytes().into())
    }
}

impl From<String> for CommandError {
    fn from(text: String) -> CommandError {
        CommandError(text.into_bytes().into())
    }
}

impl From<Vec<u8>> for CommandError {
    fn from(text: Vec<u8>) -> CommandError {
        CommandError(text.into())
    }
}

impl From<WrongType> for CommandError {
    fn from(_: WrongType) -> CommandError {
        WRONG_TYPE.into()
    }
}

/// Wraps a handler that returns [`CommandResult`] as a plain data handler. An error replaces any
/// partial reply.
macro_rules! fallible {
    ($run:path) => {{
        fn run(call: &mut $crate::Call<'_>) {
            let begun = call.reply.bytes();
            if let Err(error) = $run(call) {
                call.reply.replace_by_error(begun, &error.0);
            }
        }
        run
    }};
}
use fallible;

const SYNTAX: &str = "ERR syntax error";
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
/// The error for an argument that is not a valid integer.
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";

/// The error for `i64::MIN` as a count or rank, whose sign gives a direction.
const NOT_NEGATABLE: &str = "ERR value is out of range, value must between -9223372036854775807 and \
                             9223372036854775807";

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
            Some(_) if op.head.code == fence::CODE => {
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
            _ if op.head.code == effects::GROWING_EFFECT => {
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
        let run = |call: &mut Call<'_>| match call.tables.rule(table) {
            None => (data.run)(call),
            Some(rule) => eventual::run(spec, &data, call, rule),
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
        if matches!(op.head.code, effects::EFFECT | effects::GROWING_EFFECT) {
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

/// Returns the client-facing error message for a `Refusal`. A message that starts with `UNKNOWN`
/// means that the write may have been applied.
pub fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Unreachable(node) => {
            format!("CLUSTERDOWN node {node} cannot be reached: the command was not executed")
        }
        Refusal::NotLeader => "TRYAGAIN the partition is served by another node".into(),
        Refusal::NoLeader(partition) => {
            format!("CLUSTERDOWN partition {partition} has no leader: the command was not executed")
        }
        Refusal::LeadershipLost(partition) => format!(
            "TRYAGAIN the leader of partition {partition} changed: the command was not executed"
        ),
        Refusal::Unknown(partition) => format!(
            "UNKNOWN the leader of partition {partition} was lost with the write in flight: it may have been applied"
        ),
        Refusal::TooManyKeys(keys) => format!(
            "ERR the command gathers {keys} keys on one node, but the limit is {GATHERED_KEYS_MAX}"
        ),
        Refusal::CostLimit => format!(
            "ERR the transaction is too large: it processes or returns more than {TXN_COST_MAX} bytes of \
             values, or gathers more than {TXN_ELEMENTS_MAX} elements on one node: nothing was \
             executed"
        ),
        Refusal::TooLong => "ERR the request or its reply is too large: request less data (the \
             limit is 128 MiB for a command that can repeat values, such as MGET, and otherwise \
             512 MiB)"
            .into(),
        Refusal::AppliedReplyTooLarge => {
            "UNKNOWN the write was applied, but its reply is too large to return".into()
        }
        Refusal::ReplyBudgetExceeded => "TRYAGAIN the replies in the same pipeline are too large: \
             retry, or pipeline fewer large reads"
            .into(),
        Refusal::Locked => {
            "TRYAGAIN timed out waiting for a locked key: retry, or raise limits.lock_wait".into()
        }
        Refusal::Contention => "TRYAGAIN the transaction was aborted by repeated lock conflicts".into(),
        Refusal::OutOfMemory => "OOM command not allowed when used memory > 'maxmemory'.".into(),
        Refusal::MemoryAlarm => "OOM command not allowed during a memory alarm: a node's process \
             is about to run out of memory; retry later, delete keys or add memory"
            .into(),
        Refusal::Busy => "BUSY Redis is busy running a script. You can stop it with SCRIPT KILL or FUNCTION KILL.".into(),
        Refusal::Stopping => "CLUSTERDOWN the node is stopping".into(),
    }
}

/// The context that a data handler receives for one operation.
pub struct Call<'a> {
    /// The arguments, without the command name.
    pub args: Args<'a>,
    /// The selected table.
    pub table: TableIndex,
    /// The hash of the first key, which locates it in the table.
    pub hash: u64,
    /// The partition that runs the operation.
    pub partition: PartitionId,
    /// The operation's timestamp.
    pub now: Millis,
    /// The partition's tables.
    pub tables: &'a mut Tables,
    /// The reply writer.
    pub reply: Reply<'a>,
}

/// The maximum number of times that `ZUNION`, `ZINTER`, `ZDIFF`, `XREAD` and their variants accept
/// the same key. These commands read the value again for each occurrence.
const KEY_REPEATS_MAX: usize = 16;

impl<'a> Call<'a> {
    /// Returns false while a log entry is replayed that predates the limits on names and repeated
    /// keys.
    fn has_limits(&self) -> bool {
        self.tables.dialect() > Dialect::Unlimited
    }

    /// Returns whether a log entry is being replayed whose writes must behave as in Redis 7.0.
    fn is_redis_7_0(&self) -> bool {
        self.tables.dialect() <= Dialect::Redis70
    }

    /// Returns the time up to which keys and hash fields have expired: the operation's timestamp,
    /// or 0 during a hold.
    #[inline]
    fn expiry_time(&self) -> Millis {
        self.tables.expiry_time(self.now)
    }

    /// Returns the item stored at the key in the first argument.
    #[inline]
    fn get(&mut self) -> Option<ItemRef<'_>> {
        self.tables.get(self.table, self.hash, self.args.get(0))
    }

    /// Like `get`, but does not reset the item's idle time.
    fn peek(&mut self) -> Option<ItemRef<'_>> {
        self.tables.peek(self.table, self.hash, self.args.get(0))
    }

    /// Returns the first argument as a key.
    #[inline]
    fn key(&self) -> KeyRef<'a> {
        KeyRef { table: self.table, hash: self.hash, name: self.args.get(0) }
    }

    /// Returns the argument at `index` as a key.
    #[inline]
    fn key_at(&self, index: usize) -> KeyRef<'a> {
        KeyRef { table: self.table, hash: self.hash_of(index), name: self.args.get(index) }
    }

    /// Returns the distinct keys among the arguments at `indices`, in order. Each is given as the
    /// index of its first occurrence and the number of its occurrences.
    ///
    /// A command can name one large value a million times, so it must not read a value once per
    /// argument.
    fn distinct_keys(&self, indices: impl Iterator<Item = usize>) -> Vec<(usize, usize)> {
        let mut keys = std::collections::BTreeMap::new();
        indices.for_each(|index| keys.entry(self.args.get(index)).or_insert((index, 0)).1 += 1);
        let mut keys: Vec<(usize, usize)> = keys.into_values().collect();
        keys.sort_unstable();
        keys
    }

    /// Fails if a key occurs more than [`KEY_REPEATS_MAX`] times among the arguments at `indices`.
    /// This is for commands that have to read a value again for each occurrence. Legacy log entries
    /// are exempt when they are replayed.
    fn limit_repeats(&self, indices: std::ops::Range<usize>) -> CommandResult {
        if indices.len() > KEY_REPEATS_MAX
            && self.has_limits()
            && self.distinct_keys(indices).iter().any(|(_, count)| *count > KEY_REPEATS_MAX)
        {
            return Err(format!(
                "ERR this command accepts the same key at most {KEY_REPEATS_MAX} times"
            )
            .into());
        }
        Ok(())
    }

    /// Returns the length of the string at the first key, or 0 if the key is missing. If the key
    /// holds another type, writes a `WRONGTYPE` error and returns `None`.
    fn string_len(&mut self) -> Option<usize> {
        let length = self.get().map_or(Ok(0), |item| item.value().string().map(<[u8]>::len));
        if length.is_err() {
            self.reply.error(WRONG_TYPE);
        }
        length.ok()
    }

    /// Stores a string at the first key.
    #[inline]
    fn put(&mut self, value: &[u8], expires: Expires) {
        self.tables.put(self.table, self.hash, self.args.get(0), value, expires);
    }

    /// Removes the first key, and returns whether it existed.
    fn remove(&mut self) -> bool {
        self.tables.remove(self.table, self.hash, self.args.get(0))
    }

    /// Returns the hash of the key at `index`. The first key's hash is precomputed.
    #[inline]
    fn hash_of(&self, index: usize) -> u64 {
        match index {
            0 => self.hash,
            _ => self.tables.hasher().hash(self.args.get(index)),
        }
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

/// Returns the error message for a wrong number of arguments.
pub fn wrong_arity_text(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

fn wrong_arity(name: &str, reply: &mut Reply<'_>) {
    reply.error(&wrong_arity_text(name));
}

/// The maximum number of bytes that an error echoes from an unknown command's name, and from its
/// arguments.
const ECHOED_BYTES_MAX: usize = 128;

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

/// Truncates an argument to `max` bytes or at its first NUL, as C's `printf` would. Error messages
/// that echo an argument use this to match Redis's.
fn clip(arg: &[u8], max: usize) -> &[u8] {
    let arg = &arg[..arg.len().min(max)];
    &arg[..memchr::memchr(0, arg).unwrap_or(arg.len())]
}
