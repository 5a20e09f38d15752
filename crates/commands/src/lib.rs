//! What clients can ask: the Redis commands.
//!
//! A request's way: [`resolve`] finds the command's row in the table ([`spec`]) and answers what
//! is no command in Redis's words; [`plan`] says which partitions have to do what; the partitions
//! run the operations through [`Redis`], the [`Machine`] over the same table; and the plan's
//! layout puts their replies together. Commands that need no data are answered by the session
//! itself, from its own state ([`client`]) and what the node tells of itself ([`facts`]).
//!
//! Everything here is pure: no sockets, mailboxes or clocks.

#![forbid(unsafe_code)]

pub mod acl;
mod admin;
pub mod argv;
mod bits;
pub mod blocked;
mod blocking;
pub mod catalog;
pub mod client;
mod cluster;
pub mod connection;
pub mod describe;
mod double;
pub mod dump;
pub mod effects;
mod events;
pub mod eventual;
pub mod facts;
mod float;
mod geo;

mod hashes;
mod hyperloglog;
mod info;
mod keys;
pub mod latency;
mod lcs;
mod lists;
pub mod node_query;
pub mod object;
pub mod plan;
pub mod pubsub;
mod rename;
pub mod reply;
pub mod scan;
pub mod scripts;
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
mod waits;
pub mod workspace;
pub mod written;

use argv::Argv;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_batch::machine::{
    Answered, EFFORT_TOGETHER_MAX, ELEMENTS_TOGETHER_MAX, Machine, Quorum, Scope, too_long,
};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Args, Op, OpCode, OpHead};
use quorate_store::number::parse_int;
use quorate_store::tables::Access;
use quorate_store::tables::{Expires, ItemRef, KeyRef, Tables};
use quorate_store::value::WrongType;
use quorate_store::waiters::Stand;
use quorate_txn::coordinator::GATHERED_KEYS_MAX;
use reply::Reply;
use spec::{CommandGroup, Run, Spec};
use std::borrow::Cow;
pub use streams::with_block_size;

/// The longest value, as Redis's `proto-max-bulk-len` has it.
pub(crate) const VALUE_BYTES_MAX: usize = 512 << 20;

/// The longest key: what an item's header can tell. Redis has no bound of its own for keys.
pub(crate) const KEY_BYTES_MAX: usize = (1 << 24) - 1;

/// What became of an operation: its reply is written, or is this error alone.
type Answer = Result<(), CommandError>;

/// Why an operation was not carried out, as its client is told. It may repeat the client's own bytes.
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

/// Makes a function that runs where the data lies of one that may fail ([`Answer`]): an error replaces
/// what was written of the reply.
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
/// The error for an argument that should be a number.
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";

/// The Redis commands as a partition runs them.
#[derive(Debug)]
pub struct Redis;

impl Machine for Redis {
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
        spec::by_code(code).is_some_and(|(spec, _)| spec.flags & spec::DENYOOM != 0)
    }

    #[inline]
    fn goes_through(code: OpCode) -> bool {
        spec::by_code(code).is_some_and(|(spec, _)| spec.doc.group.is_of_collections())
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
        if let Some(reach) = data.reach {
            return reach(op.head.table, op.args, visit);
        }
        // The table counts words with the command's name, an operation's arguments lack it.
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

    fn roams(op: &Op<'_>) -> bool {
        spec::by_code(op.head.code).is_some_and(|(spec, _)| sort::roams(spec, op.args.iter()))
    }

    #[inline]
    fn reply_bytes(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.flags & spec::ANSWERS_VALUES != 0 => {
                value_bytes_answered(spec, op.args, values)
            }
            _ => 0,
        }
    }

    #[inline]
    fn effort(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.flags & spec::GOES_THROUGH != 0 => match spec.name {
                // Each byte of the one value is compared with each of the other.
                "lcs" => (values() / 2).saturating_pow(2),
                "restore" => dump::reach(op.args),
                "hscan" | "sscan" | "zscan" => {
                    let patterns = op.args.iter().skip(2).map(quorate_store::glob::steps_per_byte);
                    patterns.max().unwrap_or(0).saturating_mul(values())
                }
                _ => values(),
            },
            _ => 0,
        }
    }

    fn growth(op: &Op<'_>, values: &mut dyn FnMut() -> usize) -> usize {
        let op = &effects::growing_command(op).unwrap_or(*op);
        let reach = match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.name == "setrange" => strings::reach(op.args),
            Some((spec, _)) if matches!(spec.name, "setbit" | "bitfield") => bits::reach(op.args),
            Some((spec, _)) if spec.name == "restore" => dump::reach(op.args),
            Some((spec, _)) if spec.doc.group == CommandGroup::HyperLogLog => {
                hyperloglog::DENSE_BYTES
            }
            _ => 0,
        };
        reach.saturating_sub(values())
    }

    #[inline]
    fn stretches(op: &Op<'_>) -> usize {
        match spec::by_code(op.head.code) {
            Some((spec, _)) if spec.flags & spec::STRETCHES != 0 => bytes_stretched(spec, op.args),
            _ if op.head.code == effects::GROWING_EFFECT => {
                effects::growing_command(op).map_or(0, |command| Redis::stretches(&command))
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
            return reply.error("ERR this node does not know the operation");
        };
        let OpHead { table, hash, partition, .. } = op.head;
        let begun = reply.bytes();
        let mut call = Call { args: op.args, table, hash, partition, now, tables, reply };
        let run = |call: &mut Call<'_>| match call.tables.rule(table) {
            None => (data.run)(call),
            Some(rule) => eventual::run(spec, &data, call, rule),
        };
        match call.tables.is_heard() {
            false => run(&mut call),
            true => events::run_heard(spec, &data, op, &mut call, run),
        }
        if call.reply.is_cut() {
            let refusal = refusal_text(&too_long::<Redis>(op.head));
            call.reply.replace_by_error(begun, refusal.as_bytes());
        }
    }

    fn available(tables: &mut Tables, stand: Stand<'_>) -> usize {
        waits::available(tables, stand)
    }

    fn foretell(op: &Op<'_>, reply: &mut Vec<u8>) -> bool {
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
            return reply.error("ERR this node does not know the operation");
        };
        (steps.conclude)(op.args, answers, &mut reply, &mut |question, code, args| {
            if let Some(Answered { op, .. }) = answers.get(question) {
                follows(OpHead { code, ..op.head }, args);
            }
        });
    }

    fn refuse(refusal: &Refusal, reply: &mut Vec<u8>) {
        Reply::new(reply, false).error(&refusal_text(refusal));
    }
}

/// How long `LCS` tells a match of one byte.
const MATCH_BYTES: usize = 64;

/// About how long the reply is of a command that answers with values of so many bytes.
fn value_bytes_answered(spec: &Spec, args: Args<'_>, values: &mut dyn FnMut() -> usize) -> usize {
    match spec.name {
        // Without options.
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
            lists::bytes_answered(spec.name, args, values)
        }
        "spop" | "srandmember" | "hrandfield" => {
            let count = if args.len() > 1 { parse_int(args.get(1)).unwrap_or(1) } else { 1 };
            lists::few_elements(count.saturating_abs(), values)
        }
        "xrange" | "xrevrange" | "xread" | "xreadgroup" | "xclaim" | "xautoclaim" | "stream" => {
            streams::bytes_answered(spec.name, args, values)
        }
        _ if spec.doc.group == spec::CommandGroup::SortedSet => {
            sorted_sets::bytes_answered(spec.name, args, values)
        }
        _ => values(),
    }
}

/// By how many bytes a command may make a value longer, however short its arguments are.
fn bytes_stretched(spec: &Spec, args: Args<'_>) -> usize {
    let offset = || usize::try_from(parse_int(args.get(1))?).ok();
    let bytes = match spec.name {
        "setrange" => offset().map(|at| at.saturating_add(args.get(2).len())),
        "setbit" => offset().map(|at| at / 8 + 1),
        "restore" => Some(dump::reach(args)),
        "pfadd" | "pfdebug" | "pfmerge" => Some(hyperloglog::DENSE_BYTES),
        _ => return usize::MAX,
    };
    // One that cannot be read changes nothing.
    bytes.unwrap_or(0)
}

/// The error that tells a client why it was not served.
pub fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Unreachable(node) => format!("CLUSTERDOWN node {node} cannot be reached"),
        Refusal::NotLeader => "TRYAGAIN the partition is served by another node".into(),
        Refusal::NoLeader(partition) => {
            format!("CLUSTERDOWN partition {partition} has no leader: was not executed")
        }
        Refusal::Deposed(partition) => {
            format!("TRYAGAIN the leader of partition {partition} changed: was not executed")
        }
        Refusal::Unknown(partition) => format!(
            "UNKNOWN the leader of partition {partition} was lost with the write under way: it may \
             have been applied"
        ),
        Refusal::Gathers(keys) => format!(
            "ERR the command gathers {keys} keys at one node, where {GATHERED_KEYS_MAX} are allowed"
        ),
        Refusal::TooMuch => format!(
            "ERR what is to be executed together goes through, or answers with, more than \
             {EFFORT_TOGETHER_MAX} bytes of values, or gathers more than {ELEMENTS_TOGETHER_MAX} \
             elements at one node: nothing was executed"
        ),
        Refusal::TooLong => "ERR the request or its reply is too long".into(),
        Refusal::Untold => {
            "UNKNOWN the write was applied, and its reply is too long to be given".into()
        }
        Refusal::Crowded => "TRYAGAIN the replies given beside it are too long".into(),
        Refusal::Locked => "TRYAGAIN a transaction holds the key for too long".into(),
        Refusal::Contention => "TRYAGAIN the transaction lost its locks too often".into(),
        Refusal::Full => "OOM command not allowed when used memory > 'maxmemory'.".into(),
        Refusal::Busy => "BUSY Redis is busy running a script. You can stop it with SCRIPT KILL or FUNCTION KILL.".into(),
        Refusal::Stopping => "CLUSTERDOWN the node is stopping".into(),
    }
}

/// An operation as its function meets it.
pub struct Call<'a> {
    /// The arguments, without the command's name.
    pub args: Args<'a>,
    /// The table it works on.
    pub table: TableIndex,
    /// The placing hash of its first key.
    pub hash: u64,
    /// The partition it runs in.
    pub partition: PartitionId,
    /// The moment it runs at.
    pub now: Millis,
    /// The partition's tables.
    pub tables: &'a mut Tables,
    /// Where its reply goes.
    pub reply: Reply<'a>,
}

/// How often `ZUNION`, `ZINTER`, `ZDIFF`, `XREAD` and their variants accept the same key.
const KEY_REPEATS_MAX: usize = 16;

impl<'a> Call<'a> {
    /// The item under the operation's first argument.
    #[inline]
    fn get(&mut self) -> Option<ItemRef<'_>> {
        self.tables.get(self.table, self.hash, self.args.get(0))
    }

    /// The same, looked at without being used: its idle time goes on.
    fn peek(&mut self) -> Option<ItemRef<'_>> {
        self.tables.peek(self.table, self.hash, self.args.get(0))
    }

    /// The key that is the operation's first argument.
    #[inline]
    fn key(&self) -> KeyRef<'a> {
        KeyRef { table: self.table, hash: self.hash, name: self.args.get(0) }
    }

    /// The key that is the argument at `index`.
    #[inline]
    fn key_at(&self, index: usize) -> KeyRef<'a> {
        KeyRef { table: self.table, hash: self.hash_of(index), name: self.args.get(index) }
    }

    /// Returns the distinct keys among the arguments at `indices`, in order. Each is given as the index of
    /// its first occurrence and the number of its occurrences.
    ///
    /// A command can name one large value a million times, so it must not read a value once per argument.
    fn distinct_keys(&self, indices: impl Iterator<Item = usize>) -> Vec<(usize, usize)> {
        let mut keys = std::collections::BTreeMap::new();
        indices.for_each(|index| keys.entry(self.args.get(index)).or_insert((index, 0)).1 += 1);
        let mut keys: Vec<(usize, usize)> = keys.into_values().collect();
        keys.sort_unstable();
        keys
    }

    /// Fails if a key occurs more than [`KEY_REPEATS_MAX`] times among the arguments at `indices`. This is
    /// for commands that have to read a value again for each occurrence.
    fn limit_repeats(&self, indices: std::ops::Range<usize>) -> Answer {
        if indices.len() > KEY_REPEATS_MAX
            && !self.tables.replays_legacy_entry()
            && self.distinct_keys(indices).iter().any(|(_, count)| *count > KEY_REPEATS_MAX)
        {
            return Err(format!(
                "ERR this command accepts the same key at most {KEY_REPEATS_MAX} times"
            )
            .into());
        }
        Ok(())
    }

    /// How long the string under the first argument is, 0 if there is none; nothing if it is of
    /// another type, which is answered.
    fn string_len(&mut self) -> Option<usize> {
        let length = self.get().map_or(Ok(0), |item| item.value().string().map(<[u8]>::len));
        if length.is_err() {
            self.reply.error(WRONG_TYPE);
        }
        length.ok()
    }

    /// Puts a value under the operation's first argument.
    #[inline]
    fn put(&mut self, value: &[u8], expires: Expires) {
        self.tables.put(self.table, self.hash, self.args.get(0), value, expires);
    }

    /// Removes what is under the operation's first argument.
    fn remove(&mut self) -> bool {
        self.tables.remove(self.table, self.hash, self.args.get(0))
    }

    /// The placing hash of the key at `index`, given for the first one.
    #[inline]
    fn hash_of(&self, index: usize) -> u64 {
        match index {
            0 => self.hash,
            _ => self.tables.hasher().hash(self.args.get(index)),
        }
    }
}

/// The row of a request's command; what is none, or has too few or too many words, is answered.
#[inline(always)]
pub fn resolve(argv: Argv<'_>, reply: &mut Reply<'_>) -> Option<&'static Spec> {
    let Some(spec) = spec::lookup(argv.name()) else {
        unknown_command(argv, reply);
        return None;
    };
    if !spec.admits(argv.len()) {
        match is_exec(argv) {
            // All that was queued is forgotten.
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
        unknown_subcommand(spec.name, name, reply);
        return None;
    };
    if !sub.admits(argv.len()) {
        wrong_arity(&format!("{}|{}", spec.name, sub.name), reply);
        return None;
    }
    Some(sub)
}

/// Whether it is an `XREAD` or `XREADGROUP` that would wait.
pub fn waits_for_entries(spec: &Spec, argv: Argv<'_>) -> bool {
    spec.flags & spec::BLOCKING != 0
        && spec.doc.group == CommandGroup::Stream
        && streams::read::StreamsAsked::has_block(argv, spec.access() == Access::Write)
}

/// Whether it is `EXEC`: one that [`resolve`] refuses ends the transaction all the same.
pub fn is_exec(argv: Argv<'_>) -> bool {
    argv.name().eq_ignore_ascii_case(b"exec")
}

/// Whether it is a line of an HTTP request: a web page may have a browser send one whose body is
/// commands, so the connection ends before anything behind it is executed.
pub fn is_http(argv: Argv<'_>) -> bool {
    [&b"post"[..], b"host:"].iter().any(|name| argv.name().eq_ignore_ascii_case(name))
}

/// The error for a command with too few or too many words.
pub fn wrong_arity_text(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

fn wrong_arity(name: &str, reply: &mut Reply<'_>) {
    reply.error(&wrong_arity_text(name));
}

/// How much of an unknown command and of its arguments an error repeats.
const REPEATED_BYTES_MAX: usize = 128;

fn unknown_command(argv: Argv<'_>, reply: &mut Reply<'_>) {
    let mut text = b"ERR unknown command '".to_vec();
    text.extend_from_slice(clip(argv.name(), REPEATED_BYTES_MAX));
    text.extend_from_slice(b"', with args beginning with: ");
    let start = text.len();
    for word in argv.from(1) {
        let repeated = text.len() - start;
        if repeated >= REPEATED_BYTES_MAX {
            break;
        }
        text.push(b'\'');
        text.extend_from_slice(clip(word, REPEATED_BYTES_MAX - repeated));
        text.extend_from_slice(b"' ");
    }
    reply.error_bytes(&text);
}

fn unknown_subcommand(container: &str, name: &[u8], reply: &mut Reply<'_>) {
    let mut text = b"ERR unknown subcommand '".to_vec();
    text.extend_from_slice(clip(name, REPEATED_BYTES_MAX));
    let container = container.to_ascii_uppercase();
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    reply.error_bytes(&text);
}

/// Answers a subcommand that is none, or has words that it does not take, where Redis finds that
/// out by itself rather than by its command table.
fn wrong_subcommand(container: &str, name: &[u8], reply: &mut Reply<'_>) {
    let mut text = b"ERR unknown subcommand or wrong number of arguments for '".to_vec();
    text.extend_from_slice(clip(name, REPEATED_BYTES_MAX));
    let container = container.to_ascii_uppercase();
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    reply.error_bytes(&text);
}

/// Answers a container's `HELP`.
fn help(container: &str, subcommands: &[Spec], reply: &mut Reply<'_>) {
    reply.array(1 + subcommands.len() * 2);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for sub in subcommands {
        let line = format!("{} {}", sub.name.to_ascii_uppercase(), sub.doc.syntax);
        reply.simple(line.trim_end());
        reply.simple(&format!("    {}", sub.doc.summary));
    }
}

/// The word's beginning as C would print it: up to `max` bytes or its first NUL.
fn clip(word: &[u8], max: usize) -> &[u8] {
    let word = &word[..word.len().min(max)];
    &word[..memchr::memchr(0, word).unwrap_or(word.len())]
}
