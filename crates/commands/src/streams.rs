//! Stream commands. This module handles entries and the argument parsing that stream commands
//! share. Multi-stream reads are in [`read`], consumer groups in [`groups`], deletions that
//! consider the groups in [`references`], idempotent producers in [`idempotence`], and `XINFO` in [`info`].
//!
//! An auto-generated entry ID is derived from the operation's timestamp, so it is the same on every
//! replica. Approximate trimming removes whole blocks of entries, so replicas also need the same
//! block size. The operation carries any non-default size ([`with_block_size`]).

mod groups;
mod idempotence;
mod info;
pub(super) mod read;
mod references;

use super::argv::{Argv, ArgvBuf, integer};
use super::call::Call;
use super::command::{
    BLOCKING, DENYOOM, FAST, Flags, LOADING, MOVABLE_KEYS, PLAIN, READONLY, RETURNS_VALUES, Run,
    STALE, STREAM_BLOCKS, STREAM_EVENTS, Spec, Split, WRITE, data, data_with_keys, doc_of_group,
};
use super::error::{CommandError, CommandResult, SYNTAX, clip, wrong_arity_text};
use super::key_spec::{KEY, Keys, NO_KEYS};
use super::properties::{BlockingForm, ChangeProof, ChangedKey, KeyEvents, VARYING, events};
use super::reply::Reply;
use super::{codes, key_spec as key};
use idempotence::Idempotence;
use quorate_base::ids::Millis;
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::number::parse_int;
use quorate_store::stream::{BlockSize, EntryId, MessageRecord, Stream, StreamEntry, Trim};
use quorate_store::value::ValueType;
use references::References;

doc_of_group!(Type(ValueType::Stream));

/// One key, which follows the subcommand.
const KEY_AFTER_SUBCOMMAND: Keys = Keys { first: 2, last: 2, step: 1 };

const READS: Flags = BLOCKING | MOVABLE_KEYS | RETURNS_VALUES;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "xack", arity: -4, flags: WRITE | FAST, keys: KEY, run: data(codes::XACK, groups::xack, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of IDs", "Acknowledges entries that are pending in a consumer group.", "key group id [id ...]"),
        reads_key: |_, _| true, ..PLAIN },
    Spec { name: "xackdel", arity: -6, flags: WRITE | FAST | STREAM_EVENTS, keys: KEY, run: data(codes::XACKDEL, references::xackdel, Split::Single),
        doc: doc("8.2.0", "O(N*G), where N is the number of IDs and G the number of groups", "Acknowledges pending entries and deletes them.", "key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]"),
        key_specs: &[key::all(&["RW", "update", "delete"])],
        events: Some(|change| if change.entries.is_lt() { events!["", "xdel"] } else { events![""] }), ..PLAIN },
    Spec { name: "xadd", arity: -5, flags: WRITE | DENYOOM | FAST | STREAM_BLOCKS | STREAM_EVENTS, keys: KEY, run: data(codes::XADD, xadd, Split::Single),
        doc: doc("5.0.0", "O(1), plus O(N) to trim N entries", "Adds an entry to a stream.",
            "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> field value [field value ...]"),
        key_specs: &[key::all(key::ALTER).noted("UPDATE instead of INSERT because of the optional trimming feature")], tips: VARYING,
        events: Some(xadd_events), proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "xautoclaim", arity: -6, flags: WRITE | FAST | RETURNS_VALUES | STREAM_EVENTS, keys: KEY, run: data(codes::XAUTOCLAIM, groups::xautoclaim, Split::Single),
        doc: doc("6.2.0", "O(1) if COUNT is small", "Scans for idle pending entries and transfers them to a consumer.", "key group consumer min-idle-time start [COUNT count] [JUSTID]"),
        key_specs: &[key::all(key::CUT)], tips: VARYING, reads_key: |_, _| true, ..PLAIN },
    Spec { name: "xcfgset", arity: -2, flags: WRITE | FAST, keys: KEY, run: data(codes::XCFGSET, idempotence::xcfgset, Split::Single),
        doc: doc("8.6.0", "O(N), where N is the number of records that a change forgets", "Sets how long and how many messages of each idempotent producer a stream remembers.",
            "key [IDMP-DURATION idmp-duration] [IDMP-MAXSIZE idmp-maxsize]"), ..PLAIN },
    Spec { name: "xclaim", arity: -6, flags: WRITE | FAST | RETURNS_VALUES | STREAM_EVENTS, keys: KEY, run: data(codes::XCLAIM, groups::xclaim, Split::Single),
        doc: doc("5.0.0", "O(N log(M)), where N is the number of IDs and M the number of pending entries", "Transfers the given pending entries to a consumer.",
            "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]"),
        tips: VARYING, reads_key: |_, _| true, ..PLAIN },
    Spec { name: "xdel", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::XDEL, xdel, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of IDs", "Removes entries from a stream.", "key id [id ...]"),
        key_specs: &[key::all(key::CUT)], proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "xdelex", arity: -5, flags: WRITE | FAST | STREAM_EVENTS, keys: KEY, run: data(codes::XDELEX, references::xdelex, Split::Single),
        doc: doc("8.2.0", "O(N*G), where N is the number of IDs and G the number of groups", "Removes entries from a stream, with a rule for those that consumer groups still need.", "key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]"),
        key_specs: &[key::all(key::CUT)], events: Some(|change| if change.entries.is_lt() { events!["", "xdel"] } else { events![""] }), ..PLAIN },
    Spec { name: "xgroup", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: XGROUP, bare: None },
        doc: doc("5.0.0", "Depends on the subcommand", "Groups the subcommands for consumer groups.", ""), ..PLAIN },
    Spec { name: "xidmprecord", arity: 5, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::XIDMPRECORD, idempotence::xidmprecord, Split::Single),
        doc: doc("8.6.2", "O(log(N)), where N is the number of records", "Records an existing entry as a message of an idempotent producer.", "key pid iid stream-id"), ..PLAIN },
    Spec { name: "xinfo", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: XINFO, bare: None },
        doc: doc("5.0.0", "Depends on the subcommand", "Groups the subcommands for inspecting streams.", ""), ..PLAIN },
    Spec { name: "xlen", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::XLEN, xlen, Split::Single),
        doc: doc("5.0.0", "O(1)", "Returns the number of entries in a stream.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], ..PLAIN },
    Spec { name: "xnack", arity: -7, flags: WRITE | FAST, keys: KEY, run: data(codes::XNACK, groups::xnack, Split::Single),
        doc: doc("8.8.0", "O(N log(M)), where N is the number of IDs and M the number of pending entries", "Releases pending entries, so that any consumer may claim them at once.",
            "key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]"), ..PLAIN },
    Spec { name: "xpending", arity: -3, flags: READONLY, keys: KEY, run: data(codes::XPENDING, groups::xpending, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of entries examined", "Lists or summarizes the pending entries of a consumer group.",
            "key group [[IDLE min-idle-time] start end count [consumer]]"),
        tips: VARYING, ..PLAIN },
    Spec { name: "xrange", arity: -4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::XRANGE, xrange, Split::Single),
        doc: doc("5.0.0", "O(log(N)+M), where N is the number of entries and M the number returned", "Returns the stream entries between two IDs.", "key start end [COUNT count]"), ..PLAIN },
    Spec { name: "xread", arity: -4, flags: READONLY | READS, keys: NO_KEYS, run: data_with_keys(codes::XREAD, read::xread, Split::Streams, read::visit_keys),
        doc: doc("5.0.0", "O(N), where N is the number of entries returned", "Returns the stream entries after the given IDs, optionally blocking until some arrive.",
            "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]"),
        key_specs: &[key::after(key::READ, "STREAMS", 1, key::KeywordKeys::HalfOfAll)], blocking: Some(BlockingForm::Streams), ..PLAIN },
    Spec { name: "xreadgroup", arity: -7, flags: WRITE | READS | STREAM_EVENTS, keys: NO_KEYS, run: data_with_keys(codes::XREADGROUP, read::xreadgroup, Split::Streams, read::visit_keys),
        doc: doc("5.0.0", "O(N), where N is the number of entries returned", "Delivers stream entries to a consumer in a group, optionally blocking until some arrive.",
            "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key [key ...] id [id ...]"),
        key_specs: &[key::after(key::READ, "STREAMS", 4, key::KeywordKeys::HalfOfAll)], reads_key: |_, _| true,
        blocking: Some(BlockingForm::Streams), ..PLAIN },
    Spec { name: "xrevrange", arity: -4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::XREVRANGE, xrevrange, Split::Single),
        doc: doc("5.0.0", "O(log(N)+M), where N is the number of entries and M the number returned", "Returns the stream entries between two IDs, newest first.", "key end start [COUNT count]"), ..PLAIN },
    Spec { name: "xsetid", arity: -3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::XSETID, xsetid, Split::Single),
        doc: doc("5.0.0", "O(1)", "Sets a stream's last ID and related metadata.", "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]"), ..PLAIN },
    Spec { name: "xtrim", arity: -4, flags: WRITE | STREAM_BLOCKS, keys: KEY, run: data(codes::XTRIM, xtrim, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of entries trimmed", "Removes the oldest entries of a stream.", "key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]"),
        key_specs: &[key::all(key::CUT)], tips: VARYING, ..PLAIN },
];

#[rustfmt::skip]
const XGROUP: &[Spec] = &[
    Spec { name: "create", arity: -5, flags: WRITE | DENYOOM, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XGROUP_CREATE, groups::create, Split::Single),
        doc: doc("5.0.0", "O(1)", "Creates a consumer group on a stream.", "key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]"),
        key_specs: &[key::all(key::EXTEND)], event: Some(event("xgroup-create")), ..PLAIN },
    Spec { name: "createconsumer", arity: 5, flags: WRITE | DENYOOM, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XGROUP_CREATECONSUMER, groups::create_consumer, Split::Single),
        doc: doc("6.2.0", "O(1)", "Adds a consumer to a group.", "key group consumer"),
        key_specs: &[key::all(key::EXTEND)], event: Some(event("xgroup-createconsumer")), ..PLAIN },
    Spec { name: "delconsumer", arity: 5, flags: WRITE, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XGROUP_DELCONSUMER, groups::delete_consumer, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of the consumer's pending entries", "Removes a consumer from a group.", "key group consumer"),
        key_specs: &[key::all(key::CUT)], event: Some(event("xgroup-delconsumer")), ..PLAIN },
    Spec { name: "destroy", arity: 4, flags: WRITE, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XGROUP_DESTROY, groups::destroy, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of the group's pending entries", "Deletes a consumer group.", "key group"),
        key_specs: &[key::all(key::CUT)], event: Some(event("xgroup-destroy")), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(groups::help),
        doc: doc("5.0.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "setid", arity: -5, flags: WRITE, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XGROUP_SETID, groups::set_id, Split::Single),
        doc: doc("5.0.0", "O(1)", "Sets the ID of the last entry delivered to a group.", "key group <id | $> [ENTRIESREAD entries-read]"),
        event: Some(event("xgroup-setid")), ..PLAIN },
];

#[rustfmt::skip]
const XINFO: &[Spec] = &[
    Spec { name: "consumers", arity: 4, flags: READONLY, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XINFO_CONSUMERS, info::consumers, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of consumers", "Lists the consumers of a group.", "key group"),
        tips: VARYING, ..PLAIN },
    Spec { name: "groups", arity: 3, flags: READONLY, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XINFO_GROUPS, info::groups, Split::Single),
        doc: doc("5.0.0", "O(N), where N is the number of groups", "Lists the consumer groups of a stream.", "key"), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(info::help),
        doc: doc("5.0.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "stream", arity: -3, flags: READONLY | RETURNS_VALUES, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::XINFO_STREAM, info::stream, Split::Single),
        doc: doc("5.0.0", "O(1)", "Describes a stream.", "key [FULL [COUNT count]]"), ..PLAIN },
];

const INVALID_ID: CommandError =
    CommandError::new(&"ERR Invalid stream ID specified as stream command argument");
const INVALID_START: CommandError = CommandError::new(&"ERR invalid start ID for the interval");
const INVALID_END: CommandError = CommandError::new(&"ERR invalid end ID for the interval");
const NO_SUCH_KEY: CommandError = CommandError::new(&"ERR no such key");

/// The maximum length in bytes of an entry ID's text. As in Redis, a longer ID is invalid.
const ID_BYTES_MAX: usize = 127;

/// Parses one part of an ID, or a cursor. Like Redis, falls back to the rules of C's `strtoull` if
/// the text is not a canonical integer.
pub(super) fn parse_unsigned(text: &[u8]) -> Option<u64> {
    if let Some(number) = parse_int(text) {
        return u64::try_from(number).ok();
    }
    let space = |byte: &&u8| matches!(byte, b' ' | b'\t'..=b'\r');
    let text = &text[text.iter().take_while(space).count()..];
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] | digits => (false, digits),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = digits.iter().try_fold(0u64, |number, digit| {
        number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))
    })?;
    Some(if negative { number.wrapping_neg() } else { number })
}

/// Parses an ID into its milliseconds and sequence number. The forms are `ms-seq`, `ms` alone,
/// which uses the default `seq`, and `ms-*`, which yields `None` for the sequence number.
fn parse_partial_id(arg: &[u8], seq: u64) -> CommandResult<(u64, Option<u64>)> {
    let arg = arg.split(|byte| *byte == 0).next().unwrap_or_default();
    let read = || {
        let (ms, rest) = match arg.iter().position(|byte| *byte == b'-') {
            Some(at) => (&arg[..at], Some(&arg[at + 1..])),
            None => (arg, None),
        };
        let ms = parse_unsigned(ms)?;
        Some(match rest {
            None => (ms, Some(seq)),
            Some(b"*") => (ms, None),
            Some(rest) => (ms, Some(parse_unsigned(rest)?)),
        })
    };
    (arg.len() <= ID_BYTES_MAX).then(read).flatten().ok_or(INVALID_ID)
}

/// Parses an ID of the form `ms-seq`, or `ms` alone, which uses the default `seq`.
pub(super) fn parse_id(arg: &[u8], seq: u64) -> CommandResult<EntryId> {
    match parse_partial_id(arg, seq)? {
        (ms, Some(seq)) => Ok(EntryId { ms, seq }),
        (_, None) => Err(INVALID_ID),
    }
}

/// Parses an ID, and also accepts `-` for the smallest ID and `+` for the largest.
fn parse_any_id(arg: &[u8], seq: u64) -> CommandResult<EntryId> {
    match arg {
        b"-" => Ok(EntryId::MIN),
        b"+" => Ok(EntryId::MAX),
        _ => parse_id(arg, seq),
    }
}

/// Parses the start of a range into an inclusive bound. A leading `(` excludes the given ID.
fn parse_start(arg: &[u8]) -> CommandResult<EntryId> {
    match arg {
        [b'(', id @ ..] if !id.is_empty() => parse_id(id, 0)?.next().ok_or(INVALID_START),
        _ => parse_any_id(arg, 0),
    }
}

/// Parses the end of a range into an inclusive bound. A leading `(` excludes the given ID.
fn parse_end(arg: &[u8]) -> CommandResult<EntryId> {
    match arg {
        [b'(', id @ ..] if !id.is_empty() => parse_id(id, u64::MAX)?.previous().ok_or(INVALID_END),
        _ => parse_any_id(arg, u64::MAX),
    }
}

/// Parses all arguments from index `first` onwards as IDs.
fn parse_ids(args: Args<'_>, first: usize) -> CommandResult<Vec<EntryId>> {
    args.iter().skip(first).map(|arg| parse_id(arg, 0)).collect()
}

/// Parses a count, and treats a negative one as 0.
fn count(arg: &[u8]) -> CommandResult<usize> {
    integer(arg).map(|count| usize::try_from(count).unwrap_or(0))
}

/// Maps a count of 0 to unlimited.
fn all_if_zero(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

/// Writes an entry ID.
fn put_id(reply: &mut Reply<'_>, id: EntryId) {
    let mut text = [0; 41];
    let (mut ms, mut seq) = (itoa::Buffer::new(), itoa::Buffer::new());
    let (ms, seq) = (ms.format(id.ms).as_bytes(), seq.format(id.seq).as_bytes());
    let len = ms.len() + 1 + seq.len();
    text[..ms.len()].copy_from_slice(ms);
    text[ms.len()] = b'-';
    text[ms.len() + 1..len].copy_from_slice(seq);
    reply.bulk(&text[..len]);
}

/// Writes an entry: its ID, and its fields and values in one array.
fn put_entry(reply: &mut Reply<'_>, entry: StreamEntry<'_>) {
    // Skip the work once the reply is too large, because an error will replace it. `XCLAIM` can
    // name one large entry a million times.
    if reply.is_truncated() {
        return;
    }
    reply.array(2);
    put_id_and_fields(reply, entry);
}

fn put_id_and_fields(reply: &mut Reply<'_>, entry: StreamEntry<'_>) {
    put_id(reply, entry.id);
    reply.array(entry.fields.count_left() * 2);
    for (name, value) in entry.fields {
        reply.bulk(name);
        reply.bulk(value);
    }
}

/// Writes an array of entries, and returns their number.
fn put_entries<'a>(reply: &mut Reply<'_>, entries: impl Iterator<Item = StreamEntry<'a>>) -> usize {
    let begun = reply.bytes();
    let number = entries.map(|entry| put_entry(reply, entry)).count();
    reply.array_before(begun, number);
    number
}

/// The trimming options of `XADD` and `XTRIM`.
#[derive(Clone, Copy)]
struct Trimming {
    keep: Trim,
    exact: bool,
    limit: u64,
}

/// The options of `XADD` and `XTRIM`.
struct AddOptions<'a> {
    block: BlockSize,
    trimming: Option<Trimming>,
    references: Option<References>,
    /// Whether `NOMKSTREAM` forbids creating the stream.
    no_create: bool,
    idempotence: Option<Idempotence<'a>>,
    /// Whether [`REPLICATED`] was given.
    is_replicated: bool,
    /// The index of `XADD`'s entry ID argument, which is the first argument after the options.
    id: usize,
}

impl AddOptions<'_> {
    /// Trims the stream, and returns the number of entries removed. As in Redis, `DELREF` and
    /// `ACKED` trim exactly even with `~`.
    fn trim(&self, stream: &mut Stream) -> u64 {
        let Some(Trimming { keep, exact, limit }) = self.trimming else { return 0 };
        match self.references {
            None | Some(References::Keep) => stream.log_mut().trim(keep, exact, limit),
            Some(References::Delete) => stream.trim_with_references(keep, limit),
            Some(References::Respect) => stream.trim_acknowledged(keep, limit),
        }
    }
}

/// Approximate trimming without `LIMIT` removes at most the entries of this many full blocks.
const TRIMMED_BLOCKS_MAX: u64 = 100;

/// The option of `XADD` and `XTRIM` that carries the block size: `NODESIZE entries bytes`.
const NODE_SIZE: &[u8] = b"nodesize";

/// The option of `XADD` with which `admin follow` applies an idempotent `XADD` that a Redis primary
/// has already run. The primary's decision stands, whatever records this stream has: a new explicit
/// ID is added and recorded, and `*` or an old ID is a duplicate.
pub const REPLICATED: &[u8] = b"replicated";

/// Returns an `XADD` or `XTRIM` with the option `NODESIZE` added, or `None` if `size` is the
/// default and the request needs no change.
///
/// Approximate trimming removes whole blocks, so all replicas need the same block boundaries. Their
/// `stream-node-max-*` settings may differ. The node that receives the command therefore puts its
/// own settings into the arguments, and replicas use only the arguments.
pub fn with_block_size(argv: Argv<'_>, size: BlockSize) -> Option<ArgvBuf> {
    if size == BlockSize::MAX {
        return None;
    }
    let (entries, bytes) = (size.entries.to_string(), size.bytes.to_string());
    let head = [argv.name(), argv.get(1), NODE_SIZE, entries.as_bytes(), bytes.as_bytes()];
    let mut sized: ArgvBuf = head.into_iter().collect();
    argv.from(2).for_each(|arg| sized.push(arg));
    Some(sized)
}

/// The longest name of a group, consumer, producer or message. The encoding of a stream repeats a group's name for
/// each consumer, so without a limit a small stream could exceed the size of a snapshot block.
pub(super) const NAME_BYTES_MAX: usize = 1024;

/// Returns the name of a group or consumer that may be created, or an error if the name is too
/// long.
fn checked_name(name: &[u8]) -> CommandResult<&[u8]> {
    if name.len() > NAME_BYTES_MAX {
        return Err("ERR the name of a consumer group or consumer is limited to 1024 bytes".into());
    }
    Ok(name)
}

fn add_options<'a>(call: &Call<'a>, adds: bool) -> CommandResult<AddOptions<'a>> {
    let args = call.args;
    let mut options = AddOptions {
        block: BlockSize::MAX,
        trimming: None,
        references: None,
        no_create: false,
        idempotence: None,
        is_replicated: false,
        id: 0,
    };
    let mut limit = None;
    let mut at = 1;
    while at < args.len() {
        let arg = args.get(at);
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        let left = args.len() - at - 1;
        if adds && arg == b"*" {
            break;
        } else if (is(b"maxlen") || is(b"minid")) && left > 0 {
            if options.trimming.is_some() {
                return Err("ERR syntax error, MAXLEN and MINID options at the same time are not \
                            compatible"
                    .into());
            }
            let operator = if left > 1 { args.get(at + 1) } else { b"" };
            at += usize::from(matches!(operator, b"~" | b"="));
            let threshold = args.get(at + 1);
            let keep = match is(b"maxlen") {
                true => Trim::MaxLen(
                    u64::try_from(integer(threshold)?)
                        .map_err(|_| "ERR The MAXLEN argument must be >= 0.")?,
                ),
                false => Trim::MinId(parse_id(threshold, 0)?),
            };
            options.trimming = Some(Trimming { keep, exact: operator != b"~", limit: 0 });
            at += 2;
        } else if is(b"limit") && left > 0 {
            let most = u64::try_from(integer(args.get(at + 1))?);
            limit = Some(most.map_err(|_| "ERR The LIMIT argument must be >= 0.")?);
            at += 2;
        } else if is(NODE_SIZE) && left > 1 {
            options.block = BlockSize::new(count(args.get(at + 1))?, count(args.get(at + 2))?);
            at += 3;
        } else if adds && is(b"nomkstream") {
            options.no_create = true;
            at += 1;
        } else if let Some(references) = References::named(arg)
            && options.references.is_none()
        {
            options.references = Some(references);
            at += 1;
        } else if adds && let Some(width) = Idempotence::width(args, at) {
            if options.idempotence.is_some() {
                return Err("ERR syntax error, IDMP/IDMPAUTO specified multiple times".into());
            }
            options.idempotence = Some(Idempotence::parse(args, at, width)?);
            at += width;
        } else if adds && is(REPLICATED) {
            options.is_replicated = true;
            at += 1;
        } else if adds {
            parse_partial_id(arg, 0)?;
            if options.idempotence.is_some() && !options.is_replicated {
                return Err(
                    "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated \
                            IDs"
                    .into(),
                );
            }
            break;
        } else {
            return Err(SYNTAX);
        }
    }
    options.id = at;
    match (&mut options.trimming, limit) {
        (None, Some(1..)) => {
            Err("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
                .into())
        }
        (None, _) if !adds => {
            Err("ERR syntax error, XTRIM must be called with a trimming strategy".into())
        }
        (Some(Trimming { exact: true, .. }), Some(_)) => {
            Err("ERR syntax error, LIMIT cannot be used without the special ~ option".into())
        }
        (trimming, limit) => {
            if let Some(trimming) = trimming.as_mut().filter(|trimming| !trimming.exact) {
                trimming.limit = limit.unwrap_or(TRIMMED_BLOCKS_MAX * options.block.entries as u64);
            }
            Ok(options)
        }
    }
}

/// Returns the auto-generated ID that follows `last` at time `now`, or `None` if the IDs are
/// exhausted.
fn next_id(last: EntryId, now: Millis) -> Option<EntryId> {
    if now.0 > last.ms { Some(EntryId { ms: now.0, seq: 0 }) } else { last.next() }
}

fn xadd(call: &mut Call<'_>) -> CommandResult {
    const TOO_SMALL: CommandError = CommandError::new(
        &"ERR The ID specified in XADD is equal or smaller than the target stream top item",
    );
    let (args, now) = (call.args, call.now);
    let options = add_options(call, true)?;
    let first = options.id + 1;
    let arguments = args.len().saturating_sub(first);
    if arguments == 0 || !arguments.is_multiple_of(2) {
        return Err(wrong_arity_text("xadd").into());
    }
    let requested = match args.get(options.id) {
        b"*" => None,
        arg => Some(parse_partial_id(arg, 0)?),
    };
    if requested == Some((0, Some(0))) {
        return Err("ERR The ID specified in XADD must be greater than 0-0".into());
    }
    let fields = (first..args.len()).step_by(2).map(|at| (args.get(at), args.get(at + 1)));
    let message = options.idempotence.map(|one| (one.producer, one.message(fields.clone())));
    let added = call.tables.edit_stream(call.key(), |stream| {
        if options.no_create && stream.get().is_none() {
            return Ok(None);
        }
        let last = stream.get().map_or(EntryId::MIN, |stream| stream.log().last_id());
        if let Some((producer, message)) = &message {
            let known = stream.get().and_then(|one| one.producers()?.find(producer, message, now));
            let is_new = |(ms, seq): (u64, Option<u64>)| (ms, seq) > (last.ms, Some(last.seq));
            let is_duplicate = match options.is_replicated {
                true => !requested.is_some_and(is_new),
                false => known.is_some(),
            };
            if is_duplicate {
                stream.get_or_create().producers_mut().count_duplicate();
                return Ok(known.or(Some(last)));
            }
        }
        if last == EntryId::MAX {
            return Err(
                "ERR The stream has exhausted the last possible ID, unable to add more items"
                    .into(),
            );
        }
        let id = match requested {
            None => next_id(last, now),
            Some((ms, Some(seq))) => Some(EntryId { ms, seq }),
            Some((ms, None)) if ms == last.ms => last.next().filter(|id| id.ms == ms),
            Some((ms, None)) => Some(EntryId { ms, seq: 0 }),
        };
        let Some(id) = id.filter(|id| *id > last) else { return Err(TOO_SMALL) };
        let stream = stream.get_or_create();
        stream.log_mut().append_in_blocks_of(options.block, id, fields);
        options.trim(stream);
        if stream.producers().is_some() {
            stream.producers_mut().free_expired(now);
        }
        if let Some((producer, message)) = &message {
            stream.producers_mut().add(MessageRecord { producer, message, id });
        }
        Ok(Some(id))
    })??;
    match added {
        Some(id) => put_id(&mut call.reply, id),
        None => call.reply.nil(),
    }
    Ok(())
}

fn xadd_events(change: &ChangedKey<'_>) -> KeyEvents {
    match change.has_new_id {
        false => events![""],
        true if change.entries.is_gt() => events!["xadd"],
        true => events!["xadd", "xtrim"],
    }
}

fn xtrim(call: &mut Call<'_>) -> CommandResult {
    let options = add_options(call, false)?;
    let trimmed = call.tables.edit_stream(call.key(), |stream| {
        // Mark the stream as changed only if entries are removed, so that a no-op notifies no one.
        let trimmed = stream.get_mut_untracked().map_or(0, |stream| options.trim(stream));
        if trimmed > 0 {
            stream.get_mut();
        }
        trimmed
    })?;
    call.reply.int(trimmed as i64);
    Ok(())
}

fn xdel(call: &mut Call<'_>) -> CommandResult {
    if call.tables.stream(call.key())?.is_none() {
        call.reply.int(0);
        return Ok(());
    }
    let ids = parse_ids(call.args, 1)?;
    let removed = call.tables.edit_stream(call.key(), |stream| {
        let Some(log) = stream.get_mut_untracked().map(|stream| stream.log_mut()) else { return 0 };
        let removed = ids.iter().metered().filter(|id| log.remove(**id)).count();
        if removed > 0 {
            stream.get_mut();
        }
        removed
    })?;
    call.reply.count(removed);
    Ok(())
}

fn xlen(call: &mut Call<'_>) -> CommandResult {
    let length = call.tables.stream(call.key())?.map_or(0, |stream| stream.len());
    call.reply.count(length);
    Ok(())
}

fn xrange(call: &mut Call<'_>) -> CommandResult {
    range(call, false)
}

fn xrevrange(call: &mut Call<'_>) -> CommandResult {
    range(call, true)
}

fn range(call: &mut Call<'_>, back: bool) -> CommandResult {
    let args = call.args;
    let (start, end) = if back { (2, 1) } else { (1, 2) };
    let (from, to) = (parse_start(args.get(start))?, parse_end(args.get(end))?);
    let mut most = usize::MAX;
    for at in (3..args.len()).step_by(2) {
        if !args.get(at).eq_ignore_ascii_case(b"count") || at + 1 == args.len() {
            return Err(SYNTAX);
        }
        most = count(args.get(at + 1))?;
    }
    let Some(stream) = call.tables.stream(call.key())? else {
        call.reply.array(0);
        return Ok(());
    };
    if most == 0 {
        call.reply.nil_array();
    } else if back {
        put_entries(&mut call.reply, stream.log().range_back(from, to).take(most));
    } else {
        put_entries(&mut call.reply, stream.log().range(from, to).take(most));
    }
    Ok(())
}

fn xsetid(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let last = parse_id(args.get(1), 0)?;
    let (mut added, mut removed) = (None, None);
    for at in (2..args.len()).step_by(2) {
        let (arg, value) = (args.get(at), args.get(at + 1));
        if at + 1 < args.len() && arg.eq_ignore_ascii_case(b"entriesadded") {
            let number = u64::try_from(integer(value)?);
            added = Some(number.map_err(|_| "ERR entries_added must be positive")?);
        } else if at + 1 < args.len() && arg.eq_ignore_ascii_case(b"maxdeletedid") {
            let id = parse_id(value, 0)?;
            if last < id {
                return Err("ERR The ID specified in XSETID is smaller than the provided \
                            max_deleted_entry_id"
                    .into());
            }
            removed = Some(id);
        } else {
            return Err(SYNTAX);
        }
    }
    call.tables.edit_stream(call.key(), |stream| {
        let log = stream.get().ok_or(NO_SUCH_KEY)?.log();
        if last < log.max_removed_id() {
            return Err(
                "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"
                    .into(),
            );
        }
        if log.last().is_some_and(|top| last < top.id) {
            return Err(
                "ERR The ID specified in XSETID is smaller than the target stream top item".into(),
            );
        }
        if !log.is_empty() && added.is_some_and(|added| added < log.len() as u64) {
            return Err("ERR The entries_added specified in XSETID is smaller than the target \
                        stream length"
                .into());
        }
        let added = added.unwrap_or(log.added());
        let removed = removed.filter(|id| *id != EntryId::MIN).unwrap_or(log.max_removed_id());
        if let Some(stream) = stream.get_mut() {
            stream.log_mut().set_ids(last, removed, added);
        }
        CommandResult::Ok(())
    })??;
    call.reply.ok();
    Ok(())
}

/// Builds the error for a missing consumer group. The client's names are echoed as raw bytes.
fn no_group(before: &str, name: &[u8], between: &str, other: &[u8], after: &str) -> CommandError {
    let mut text = before.as_bytes().to_vec();
    text.extend_from_slice(clip(name, usize::MAX));
    text.extend_from_slice(between.as_bytes());
    text.extend_from_slice(clip(other, usize::MAX));
    text.extend_from_slice(after.as_bytes());
    CommandError::from(text)
}
