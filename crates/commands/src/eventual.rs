//! Commands on eventually consistent tables, whose replicas all accept writes, and the operations
//! that these replicas exchange.
//!
//! Each key holds a [`Record`] of *siblings*: the values that no later write has replaced. An
//! ordinary command runs on the sibling that the table's conflict rule picks, and may fail with
//! `CONFLICT` if the rule picks none. A write replaces all siblings that this replica has seen.
//! Tables with `conflict: merge` hold CRDTs instead: see `merging`.
//!
//! `V.GET` returns all siblings with a *context*, which identifies the writes that the client has
//! seen. `V.SET` and `V.DEL` take a context and replace only the siblings that it covers.

use super::call::Call;
use super::codes;
use super::command::{
    ADMIN, CommandGroup, DENYOOM, Data, Doc, FAST, PLAIN, READONLY, SCRIPTING, Spec, Split, WRITE,
    data,
};
use super::error::{CommandError, CommandResult, SYNTAX};
use super::key_spec::{KEY, NO_KEYS};
use super::properties::EventualUse;
use super::reply::Reply;
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::Quorum;
use quorate_batch::{Args, Op};
use quorate_store::events::event;
use quorate_store::eventual::context::Context;
use quorate_store::eventual::progress::{ReplicationEnvelope, RoundSummary, take_u64};
use quorate_store::eventual::record::{Record, SIBLINGS_MAX, Sibling, SiblingRule};
use quorate_store::item::{ItemRef, VALUE_BYTES_MAX};
use quorate_store::number::parse_int;
use quorate_store::tables::eventual::{EventualReplica, TreeNode};
use quorate_store::tables::{Access, Expires, KeyHasher, KeyRef, Tables};
use quorate_store::value::ValueType;
use quorate_store::value::{Encoding, Value};
use quorate_store::varint::put_bytes;
use std::collections::BTreeSet;

mod merging;
pub mod messages;

const fn doc(complexity: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc {
        group: CommandGroup::Type(ValueType::String),
        since: "1.0.0",
        complexity,
        summary,
        syntax,
    }
}

const SIBLINGS: &str = "O(N), where N is the number of values";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "v.get", arity: -2, flags: READONLY, keys: KEY, run: data(codes::V_GET, v_get, Split::Quorum),
        doc: doc(SIBLINGS, "Returns all concurrent values of a key in an eventual table, with their causal context.", "key [READ replicas]"),
        eventual: EventualUse::Versioned { quorum_at: 1 }, ..PLAIN },
    Spec { name: "v.set", arity: -4, flags: WRITE | DENYOOM, keys: KEY, run: data(codes::V_SET, v_set, Split::Quorum),
        doc: doc(SIBLINGS, "Writes a value that supersedes the values covered by a causal context.", "key context value [WRITE replicas]"),
        event: Some(event("set")), eventual: EventualUse::Versioned { quorum_at: 3 }, ..PLAIN },
    Spec { name: "v.del", arity: -3, flags: WRITE, keys: KEY, run: data(codes::V_DEL, v_del, Split::Quorum),
        doc: doc(SIBLINGS, "Deletes the values covered by a causal context.", "key context [WRITE replicas]"),
        event: Some(event("del")), eventual: EventualUse::Versioned { quorum_at: 2 }, ..PLAIN },
    Spec { name: "v.merge", arity: -3, flags: WRITE | DENYOOM | ADMIN, keys: KEY, run: data(codes::V_MERGE, v_add, Split::Single),
        doc: Doc { group: CommandGroup::Cluster, ..doc(SIBLINGS, "Merges a backup record into a key of an eventual table.", "key record [MORE record ...] [PIECES]") },
        eventual: EventualUse::Value, ..PLAIN },
];

/// Internal operations for replication and anti-entropy. Clients cannot call them.
#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(merge)", arity: 4, flags: WRITE | FAST, keys: KEY, run: data(codes::MERGE, v_merge, Split::Single),
        doc: doc(SIBLINGS, "Merges another replica's record of a key.", "key record envelope"), ..PLAIN },
    Spec { name: "(collect)", arity: 3, flags: WRITE | FAST, keys: KEY, run: data(codes::COLLECT, v_collect, Split::Single),
        doc: doc(SIBLINGS, "Removes a deleted or expired key that the watermark covers.", "key horizon"), ..PLAIN },
    Spec { name: "(summary)", arity: 3, flags: WRITE | FAST, keys: NO_KEYS, run: data(codes::SUMMARY, v_summary, Split::Scan),
        doc: doc("O(1)", "Advances a replica's watermark.", "summary envelope"), ..PLAIN },
    Spec { name: "(leaves)", arity: 2, flags: READONLY, keys: NO_KEYS, run: data(codes::LEAVES, v_leaves, Split::Scan),
        doc: doc("O(1)", "Returns the leaves of a replica's hash tree.", "digest"), ..PLAIN },
    Spec { name: "(leaf)", arity: 2, flags: READONLY, keys: NO_KEYS, run: data(codes::KEYS_BELOW, v_leaf, Split::Scan),
        doc: doc("O(N), where N is the number of keys in the subtree", "Returns the keys below a node of a replica's hash tree.", "node"), ..PLAIN },
    Spec { name: "(held)", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::HELD, v_held, Split::Single),
        doc: doc(SIBLINGS, "Returns a replica's record of a key.", "key"), ..PLAIN },
];

/// Returns whether a command can run on a key with several siblings without choosing between them.
fn is_blind(spec: &Spec, args: Args<'_>) -> bool {
    let reads_value =
        |arg: &[u8]| arg.eq_ignore_ascii_case(b"get") || arg.eq_ignore_ascii_case(b"keepttl");
    spec.eventual.is_blind()
        && !(spec.eventual == EventualUse::OverwriteWithOptions
            && args.iter().skip(2).any(reads_value))
}

const CONFLICT: CommandError = CommandError::new(
    &"CONFLICT the key has several concurrent values: read them with V.GET, or replace them with SET or V.SET",
);

/// The error for a transaction that touches an eventual table.
pub(super) const NO_TRANSACTION: &str =
    "ERR EXEC is not supported on eventual tables: it requires totally ordered writes";

/// Returns an error message if eventual tables do not support the command with these arguments,
/// such as `LPUSH` or `SET` with `NX`, which need totally ordered writes.
pub(super) fn refusal<'a>(
    spec: &Spec,
    args: impl Iterator<Item = &'a [u8]>,
) -> Option<CommandError> {
    let is_conditional = spec.eventual == EventualUse::OverwriteWithOptions
        && args.skip(2).any(super::strings::is_condition);
    (is_conditional || spec.eventual == EventualUse::Unsupported).then(|| {
        let name = if spec.is_internal() { "blocking".into() } else { spec.name.to_uppercase() };
        format!(
            "ERR {name} is not supported on eventual tables: it requires totally ordered writes"
        )
        .into()
    })
}

/// Returns the read and write quorums of an operation. `V.GET key READ n`,
/// `V.SET key context value WRITE n` and `V.DEL key context WRITE n` override the table's default,
/// `usual`.
pub(super) fn quorum(spec: &Spec, op: &Op<'_>, usual: Quorum) -> Quorum {
    let explicit_quorum = |at: usize, arg: &[u8]| {
        let is_given = op.args.len() == at + 2 && op.args.get(at).eq_ignore_ascii_case(arg);
        // An out-of-range number counts as 1 here. The command's handler rejects it.
        let replicas =
            || parse_int(op.args.get(at + 1)).filter(|replicas| (1..=7).contains(replicas));
        is_given.then(|| replicas().map_or(1, |replicas| replicas as u8))
    };
    let writes = spec.access() == Access::Write;
    match spec.eventual {
        EventualUse::Versioned { quorum_at } if writes => {
            Quorum { read: 1, write: explicit_quorum(quorum_at, b"write").unwrap_or(usual.write) }
        }
        EventualUse::Versioned { quorum_at } => {
            Quorum { read: explicit_quorum(quorum_at, b"read").unwrap_or(usual.read), write: 1 }
        }
        other => Quorum {
            read: if other.is_blind() { 1 } else { usual.read },
            write: if writes { usual.write } else { 1 },
        },
    }
}

/// Validates the optional `READ n` or `WRITE n` suffix at argument index `at`. `arg` is the
/// expected keyword.
fn check_quorum(call: &Call<'_>, at: usize, arg: &[u8]) -> CommandResult {
    let args = call.args;
    match args.len().saturating_sub(at) {
        0 => Ok(()),
        2 if args.get(at).eq_ignore_ascii_case(arg) => match parse_int(args.get(at + 1)) {
            Some(1..=7) => Ok(()),
            _ => Err("ERR replica count is out of range: expected 1 to 7".into()),
        },
        _ => Err(SYNTAX),
    }
}

/// Runs a command on an eventual table.
pub(super) fn run(
    spec: &'static Spec,
    data: &Data,
    call: &mut Call<'_>,
    rule: SiblingRule,
) -> CommandResult {
    if (codes::V_GET.0..=codes::SUMMARY.0).contains(&data.code.0) || spec.flags & SCRIPTING != 0 {
        return (data.run)(call);
    }
    if rule != SiblingRule::Merged && try_fast_path(data, call) {
        return Ok(());
    }
    let positions = spec.keys.positions(call.args.len() + 1).map(|at| at - 1);
    let keys: BTreeSet<usize> = positions.collect();
    if keys.is_empty() && data.visit_keys.is_none() {
        return (data.run)(call);
    }
    if let Some(reason) = refusal(spec, call.args.iter()) {
        return Err(reason);
    }
    if rule != SiblingRule::Merged && spec.eventual.needs_crdt() {
        let name = spec.name.to_uppercase();
        return Err(format!(
            "ERR {name} is not supported on eventual tables without `conflict: merge`"
        )
        .into());
    }
    // An offset can ask for 512 MiB, which must not be allocated just to be rejected.
    if spec.padded_len.is_some_and(|len| len(call.args) > RECORD_BYTES_MAX) {
        return Err(TOO_LONG);
    }
    let Some(mut copy) = call.tables.eventual.take() else { return Ok(()) };
    let done = match rule {
        SiblingRule::Merged => merging::run(spec, data, call, &keys, &mut copy),
        _ => run_on_values(spec, data, call, (&keys, rule), &mut copy),
    };
    if done.is_err() {
        copy.scratch_tables.begin(call.now, Access::Write);
        copy.scratch_tables.clear(call.table);
    }
    call.tables.eventual = Some(copy);
    done
}

fn run_on_values(
    spec: &Spec,
    data: &Data,
    call: &mut Call<'_>,
    (keys, rule): (&BTreeSet<usize>, SiblingRule),
    copy: &mut EventualReplica,
) -> CommandResult {
    let (now, hasher) = (call.now, call.tables.hasher());
    copy.scratch_tables.begin(now, Access::Write);
    let writes = spec.access() == Access::Write;
    let mut before: Vec<(KeyRef<'_>, Record, Option<ValueWithExpiry>)> = Vec::new();
    for (at, _) in call.distinct_keys(keys.iter().copied()) {
        let name = call.args.get(at);
        let key = KeyRef { table: call.table, hash: hasher.hash(name), name };
        let record = held(call, key);
        let is_live = |value: &Sibling| value.is_live(now);
        let winner = match record.winner(rule, is_live) {
            Err(_) if is_blind(spec, call.args) => record.winner(SiblingRule::Latest, is_live),
            winner => winner,
        };
        match winner {
            Ok(Some(value)) => {
                let expires = value.expires.map_or(Expires::Never, Expires::At);
                copy.scratch_tables.put(key.table, key.hash, name, &value.value, expires);
            }
            Ok(None) => {}
            Err(_) => return Err(CONFLICT),
        }
        let value = copy.scratch_tables.peek(key.table, key.hash, name).map(|item| value_of(&item));
        before.push((key, record, value));
    }
    let Call { args, table, hash, partition, .. } = *call;
    let mut answer = Vec::new();
    let reply = Reply::new(&mut answer, call.reply.resp3());
    let mut inner =
        Call { args, table, hash, partition, now, tables: &mut copy.scratch_tables, reply };
    inner.run(data.run);
    let failed = answer.first() == Some(&b'-');
    let is_written = spec.eventual.overwrites();
    for (key, mut record, value) in before {
        let after =
            copy.scratch_tables.peek(key.table, key.hash, key.name).map(|item| value_of(&item));
        copy.scratch_tables.remove(key.table, key.hash, key.name);
        // Record no write if the command left the key unchanged, unless the command always writes.
        if writes && !failed && (is_written || after != value) {
            let seen = record.seen().clone();
            record.replace(&seen, after, (copy.replica, now));
            write(call, copy, key, &record)?;
        }
    }
    call.reply.raw(&answer);
    Ok(())
}

/// Runs the two most common commands, `SET key value` and `GET key`, without decoding a [`Record`].
/// Returns `false` and does nothing for any other command, or for a `GET` whose record is not a
/// single value.
fn try_fast_path(data: &Data, call: &mut Call<'_>) -> bool {
    match (data.code, call.args.len()) {
        (codes::GET, 1) => {
            let held = call.tables.keyspace.content(call.key());
            match Record::only_value(held) {
                Some((value, expires)) if expires.is_none_or(|expires| expires > call.now) => {
                    call.reply.bulk(value);
                }
                None if !held.is_empty() => return false,
                _ => call.reply.nil(),
            }
            true
        }
        (codes::SET, 2) => {
            let Some(mut copy) = call.tables.eventual.take() else { return false };
            let (key, mut record) = (call.key(), std::mem::take(&mut copy.scratch));
            record.clear();
            let held = call.tables.keyspace.content(key);
            Record::write_over(held, call.args.get(1), (copy.replica, call.now), &mut record);
            match write_bytes(call, &mut copy, key, (&record, None), RECORD_BYTES_MAX) {
                Ok(()) => call.reply.ok(),
                Err(error) => call.reply.error(&error),
            }
            if record.capacity() <= SCRATCH_BYTES_MAX {
                copy.scratch = record;
            }
            call.tables.eventual = Some(copy);
            true
        }
        _ => false,
    }
}

/// The largest scratch buffer that is retained for reuse, in bytes.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// A value and its expiry time.
type ValueWithExpiry = (Vec<u8>, Option<Millis>);

fn value_of(item: &ItemRef<'_>) -> ValueWithExpiry {
    let bytes = match item.value() {
        Value::Encoded(_, bytes) => bytes.to_vec(),
        Value::Large(_) => Vec::new(),
    };
    (bytes, item.expires())
}

/// Returns the local record of a key, which may be a tombstone. The record is empty if this replica
/// has none.
fn held(call: &Call<'_>, key: KeyRef<'_>) -> Record {
    Record::read_from(call.tables.keyspace.content(key)).unwrap_or_default()
}

/// The maximum total size in bytes of a key's values after a client write. The limit is low enough
/// that a merge of the writes from all replicas still fits in one item.
pub const VALUES_BYTES_MAX: usize = 64 << 20;

/// The maximum size in bytes of a record after a client write: its values plus their metadata.
const RECORD_BYTES_MAX: usize = VALUES_BYTES_MAX + (64 << 10);

const TOO_LONG: CommandError = CommandError::new(
    &"ERR the values of a key in an eventual table are limited to 64 MiB in total",
);

/// An encoded record, and the time at which its last value expires, or `None` if it never does.
type RecordBytes<'a> = (&'a [u8], Option<Millis>);

/// Stores a key's record. A record without live values counts as expired, so ordinary commands skip
/// it. It is removed once the watermark covers it.
///
/// # Errors
///
/// Fails without changing anything if the record is longer than `most` bytes.
fn put(
    call: &mut Call<'_>,
    copy: &mut EventualReplica,
    key: KeyRef<'_>,
    (record, expires): RecordBytes<'_>,
    most: usize,
) -> CommandResult {
    if record.len() > most {
        return Err(TOO_LONG);
    }
    copy.change((key.table, key.hash), call.tables.keyspace.content(key), record);
    let encoding = match copy.rules[key.table.index()] {
        Some(SiblingRule::Merged) => Encoding::Pieces,
        _ => Encoding::Siblings,
    };
    call.tables.put_encoded(key, (encoding, record), expires);
    Ok(())
}

/// Stores a locally written record and queues it for replication.
fn write_bytes(
    call: &mut Call<'_>,
    copy: &mut EventualReplica,
    key: KeyRef<'_>,
    record: RecordBytes<'_>,
    most: usize,
) -> CommandResult {
    // Such a record could not be read back from a snapshot.
    if !Record::is_in_range(record.0) {
        return Err("ERR the key's version counter is exhausted: delete the key".into());
    }
    put(call, copy, key, record, most)?;
    copy.delta.write(key, record.0);
    copy.written_at = Some(call.now);
    Ok(())
}

fn write(
    call: &mut Call<'_>,
    copy: &mut EventualReplica,
    key: KeyRef<'_>,
    record: &Record,
) -> CommandResult {
    let (bytes, expires) = bytes_of(copy, key, record);
    write_bytes(call, copy, key, (&bytes, expires), RECORD_BYTES_MAX)
}

fn bytes_of(copy: &EventualReplica, key: KeyRef<'_>, record: &Record) -> (Vec<u8>, Option<Millis>) {
    let bytes = record.to_bytes();
    match copy.rules[key.table.index()] {
        Some(SiblingRule::Merged) => (bytes, record.merged_expiry()),
        _ => (bytes, record.expires()),
    }
}

/// Calls `run` with the replica's state, which is temporarily moved out of the tables so that both
/// can be borrowed. Fails if the table is not eventual.
fn with_copy<R>(
    call: &mut Call<'_>,
    run: impl FnOnce(&mut Call<'_>, &mut EventualReplica) -> CommandResult<R>,
) -> CommandResult<R> {
    call.tables.rule(call.table).ok_or(STRONG)?;
    let mut copy = call.tables.eventual.take().ok_or(STRONG)?;
    let result = run(call, &mut copy);
    call.tables.eventual = Some(copy);
    result
}

/// Returns the checksum that binds an encoded context to its key and table, so that `V.SET` and
/// `V.DEL` reject a context that was read from another key.
fn context_checksum(content: &[u8], key: KeyRef<'_>, hasher: KeyHasher) -> [u8; 4] {
    let place = [&key.hash.to_le_bytes()[..], &[key.table.index() as u8], content].concat();
    (hasher.digest(&place) as u32).to_le_bytes()
}

/// Encodes a context for a client as hexadecimal digits. The last eight digits are a checksum.
fn encode_context(context: &Context, key: KeyRef<'_>, hasher: KeyHasher) -> Vec<u8> {
    let mut bytes = Vec::new();
    context.write(&mut bytes);
    bytes.extend_from_slice(&context_checksum(&bytes, key, hasher));
    bytes.iter().flat_map(|byte| format!("{byte:02x}").into_bytes()).collect()
}

/// Parses and validates a context from a client. An empty string is the empty context.
fn context(arg: &[u8], key: KeyRef<'_>, hasher: KeyHasher) -> CommandResult<Context> {
    const NONE: CommandError = CommandError::new(
        &"ERR invalid context for this key: pass the context returned by V.GET, or an empty string",
    );
    if arg.is_empty() {
        return Ok(Context::default());
    }
    let digits = std::str::from_utf8(arg).map_err(|_| NONE)?;
    let byte = |at: usize| digits.get(at..at + 2).and_then(|two| u8::from_str_radix(two, 16).ok());
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    let bytes = bytes.ok_or(NONE)?;
    let (mut content, sum) = bytes.split_last_chunk::<4>().ok_or(NONE)?;
    if context_checksum(content, key, hasher) != *sum {
        return Err(NONE);
    }
    let context = Context::read(&mut content).filter(Context::is_valid);
    context.filter(|_| content.is_empty()).ok_or(NONE)
}

const MERGES: CommandError = CommandError::new(
    &"ERR the table merges concurrent writes, so each key has one value: use the ordinary commands",
);

const STRONG: CommandError =
    CommandError::new(&"ERR the table is strong, so each key has one value: use GET and SET");

fn v_get(call: &mut Call<'_>) -> CommandResult {
    if call.tables.rule(call.table).ok_or(STRONG)? == SiblingRule::Merged {
        return Err(MERGES);
    }
    check_quorum(call, 1, b"read")?;
    let (key, now, hasher) = (call.key(), call.now, call.tables.hasher());
    let record = held(call, key);
    let live = || record.siblings().iter().filter(|one| one.is_live(now));
    call.reply.array(2);
    call.reply.bulk(&encode_context(record.seen(), key, hasher));
    call.reply.array(live().count());
    live().for_each(|sibling| call.reply.bulk(&sibling.value));
    Ok(())
}

fn v_set(call: &mut Call<'_>) -> CommandResult {
    check_quorum(call, 3, b"write")?;
    replace(call, Some(call.args.get(2).to_vec()))
}

fn v_del(call: &mut Call<'_>) -> CommandResult {
    check_quorum(call, 2, b"write")?;
    replace(call, None)
}

/// Estimates the bytes of the siblings that a `V.SET` leaves in a record of `held` bytes.
pub(super) fn concurrent_bytes(op: &Op<'_>, held: usize, tables: &Tables) -> usize {
    // A small record is not worth decoding twice.
    if held < 4 << 10 {
        return held;
    }
    let key = tables.key(op.head.table, op.args.get(0));
    let Ok(read) = context(op.args.get(1), key, tables.hasher()) else { return 0 };
    let record = Record::read_from(tables.keyspace.content(key)).unwrap_or_default();
    let concurrent = record.siblings().iter().filter(|sibling| !read.contains(sibling.dot));
    concurrent.map(|sibling| sibling.value.len()).sum()
}

/// Replaces the siblings that the client's context covers with `value`, or deletes them if `value`
/// is `None`.
///
/// The reply contains no new context, because that context would also cover concurrent siblings
/// that the client has not read.
fn replace(call: &mut Call<'_>, value: Option<Vec<u8>>) -> CommandResult {
    if call.tables.rule(call.table) == Some(SiblingRule::Merged) {
        return Err(MERGES);
    }
    let (key, hasher) = (call.key(), call.tables.hasher());
    let read = context(call.args.get(1), key, hasher)?;
    with_copy(call, |call, copy| {
        let mut record = held(call, key);
        record.replace(&read, value.map(|value| (value, None)), (copy.replica, call.now));
        if record.siblings().len() > SIBLINGS_MAX {
            return Err(format!(
                "ERR the key already has {SIBLINGS_MAX} concurrent values: read them with V.GET and write with the returned context"
            )
            .into());
        }
        write(call, copy, key, &record)?;
        call.reply.ok();
        Ok(())
    })
}

/// Checks the envelope of a replication message, and returns it if the message may be applied. For
/// a message with a wrong address, replies with the current address and returns `None`. Fails if
/// the envelope is malformed or its sender has been replaced.
fn admit(
    reply: &mut Reply<'_>,
    copy: &mut EventualReplica,
    envelope: &[u8],
) -> CommandResult<Option<ReplicationEnvelope>> {
    let envelope = ReplicationEnvelope::read(envelope).ok_or("ERR invalid envelope")?;
    if envelope.to != copy.address() {
        let mut address = Vec::new();
        copy.address().write(&mut address);
        reply.bulk(&address);
        return Ok(None);
    }
    if copy.progress.is_retired(envelope.from) && enabled(Rule::RetiredWritersAreRejected) {
        return Err("ERR the sender has been replaced by a newer replica on its node".into());
    }
    copy.progress.add_writer(envelope.from);
    Ok(Some(envelope))
}

/// Merges another replica's record of the key, and frees expired values. Merging an empty record
/// only frees expired values.
fn v_merge(call: &mut Call<'_>) -> CommandResult {
    let (key, received) = (call.key(), call.args.get(1));
    with_copy(call, |call, copy| {
        if admit(&mut call.reply, copy, call.args.get(2))?.is_none() {
            return Ok(());
        }
        let merges = copy.rules[key.table.index()] == Some(SiblingRule::Merged);
        let none = Context::default();
        let watermark = match enabled(Rule::MergesRespectTheWatermark) {
            true => copy.progress.watermark(),
            false => &none,
        };
        // Fast path: writes are usually sequential, so the received record supersedes the local
        // one.
        if !merges
            && let Some(expires) =
                Record::supersedes(received, call.tables.keyspace.content(key), watermark)
            && expires.is_none_or(|expires| expires > call.now)
        {
            put(call, copy, key, (received, expires), VALUE_BYTES_MAX)?;
            call.reply.int(1);
            return Ok(());
        }
        let other = Record::read_from(received).ok_or("ERR invalid record")?;
        let mut record = held(call, key);
        let is_deleted = |one: &Sibling| watermark.contains(one.dot) && !record.holds(one.dot);
        let sender_is_stale = other.siblings().iter().any(is_deleted);
        let was_absent = record.seen().is_empty();
        let covered = record.cover(other.seen(), watermark);
        let is_conflict = !record.siblings().is_empty()
            && !record.seen().covers(other.seen())
            && !other.seen().covers(record.seen());
        copy.conflicts += u64::from(is_conflict);
        let changed = record.merge(&other);
        let freed = !merges && record.free_expired(call.now);
        let is_needless = was_absent && !changed;
        if (changed || freed || covered) && !is_needless {
            let (bytes, expires) = bytes_of(copy, key, &record);
            put(call, copy, key, (&bytes, expires), VALUE_BYTES_MAX)?;
        }
        if sender_is_stale {
            // The sender may have missed a deletion whose tombstone is gone.
            copy.delta.write(key, &record.to_bytes());
        }
        call.reply.int(i64::from(changed));
        Ok(())
    })
}

/// Adopts the summary of an anti-entropy round. A replica's own summary advances the watermark of
/// its writes.
fn v_summary(call: &mut Call<'_>) -> CommandResult {
    let summary = RoundSummary::read(call.args.get(0)).ok_or("ERR invalid summary")?;
    let copy = call.tables.eventual.as_deref_mut().ok_or(STRONG)?;
    if let Some(envelope) = admit(&mut call.reply, copy, call.args.get(1))? {
        copy.progress.complete_round(summary);
        // Advancing on every summary would make idle replicas exchange summaries for ever.
        if envelope.from == copy.replica {
            copy.progress.advance(copy.replica, call.now);
        }
        call.reply.int(1);
    }
    Ok(())
}

/// Serves a quorum read: replies with this replica's address, its watermark, and its record of the
/// key if it has one.
fn v_held(call: &mut Call<'_>) -> CommandResult {
    let copy = call.tables.eventual().ok_or(STRONG)?;
    let mut bytes = Vec::new();
    copy.address().write(&mut bytes);
    copy.progress.watermark().write(&mut bytes);
    bytes.extend_from_slice(call.tables.keyspace.content(call.key()));
    call.reply.bulk(&bytes);
    Ok(())
}

/// Implements `V.MERGE`, which adds a key's values from a backup as new writes. Their original dots
/// may be below a watermark, where they would count as deleted.
fn v_add(call: &mut Call<'_>) -> CommandResult {
    let rule = call
        .tables
        .rule(call.table)
        .ok_or("ERR the table is strong, but was eventual in the backup")?;
    let (other, next) = super::dump::joined(call.args, 1);
    let merges = match call.args.len() - next {
        0 => false,
        1 if call.args.get(next).eq_ignore_ascii_case(b"pieces") => true,
        _ => return Err(SYNTAX),
    };
    if merges != (rule == SiblingRule::Merged) {
        return Err("ERR the table and the backup disagree on `conflict: merge`".into());
    }
    let other = Record::read_from(&other).ok_or("ERR invalid record")?;
    let key = call.key();
    with_copy(call, |call, copy| {
        let mut record = held(call, key);
        let changed = match merges {
            true => record.import_merged(&other, copy.replica, call.now),
            false => record.import(&other, copy.replica, call.now),
        };
        if changed {
            // A record that merged concurrent writes may exceed the size limit for client writes.
            let (bytes, expires) = bytes_of(copy, key, &record);
            write_bytes(call, copy, key, (&bytes, expires), VALUE_BYTES_MAX)?;
        }
        call.reply.ok();
        Ok(())
    })
}

/// Removes a deleted or expired key, if its record is still garbage at the given expiry horizon.
/// Replies 1 if the key was removed, and 0 otherwise.
fn v_collect(call: &mut Call<'_>) -> CommandResult {
    let horizon = take_u64(&mut call.args.get(1)).map(Millis).ok_or(SYNTAX)?;
    let key = call.key();
    with_copy(call, |call, copy| {
        let record = Record::read_from(call.tables.keyspace.content(key));
        let is_garbage = record.is_some_and(|record| copy.is_garbage(key.table, &record, horizon));
        if is_garbage {
            remove(call, copy, key);
        }
        call.reply.int(i64::from(is_garbage));
        Ok(())
    })
}

fn remove(call: &mut Call<'_>, copy: &mut EventualReplica, key: KeyRef<'_>) {
    copy.change((key.table, key.hash), call.tables.keyspace.content(key), &[]);
    // Expired keys are removed on access.
    call.tables.put(key.table, key.hash, key.name, &[], Expires::Never);
    call.tables.remove(key.table, key.hash, key.name);
}

/// Serves the first request of anti-entropy: replies with this replica's address and clock. Adds
/// the leaves of its hash tree and its key count, unless the leaves have the given digest.
fn v_leaves(call: &mut Call<'_>) -> CommandResult {
    let copy = call.tables.eventual().ok_or(STRONG)?;
    let mut bytes = Vec::new();
    copy.address().write(&mut bytes);
    bytes.extend_from_slice(&call.now.0.to_le_bytes());
    let leaves: Vec<u8> = copy.leaves().iter().flat_map(|leaf| leaf.to_le_bytes()).collect();
    if call.tables.hasher().digest(&leaves).to_le_bytes() != *call.args.get(0) {
        bytes.extend_from_slice(&leaves);
        bytes.extend_from_slice(&(call.tables.eventual_len() as u64).to_le_bytes());
    }
    call.reply.bulk(&bytes);
    Ok(())
}

/// Replies with the keys below a node of the hash tree, each with its table and the digest of its
/// record.
fn v_leaf(call: &mut Call<'_>) -> CommandResult {
    let node = parse_int(call.args.get(0)).and_then(|node| u64::try_from(node).ok());
    let node = node.and_then(TreeNode::numbered).ok_or("ERR invalid hash tree node")?;
    let copy = call.tables.eventual().ok_or(STRONG)?;
    call.reply.bulk(&keys_of(call.tables, copy, node));
    Ok(())
}

/// Encodes the keys below `node`, each as table index, key length, key and record digest.
fn keys_of(tables: &Tables, copy: &EventualReplica, node: TreeNode) -> Vec<u8> {
    let mut bytes = Vec::new();
    for table in TableIndex::all().filter(|table| copy.rules[table.index()].is_some()) {
        tables.keyspace.for_each_with_prefix(table, node.bits, node.depth, &mut |item| {
            bytes.push(table.index() as u8);
            put_bytes(&mut bytes, item.key());
            let hash = tables.hasher().hash(item.key());
            let digest = copy.digest((table, hash), item.value().content());
            bytes.extend_from_slice(&digest.to_le_bytes());
        });
    }
    bytes
}
