//! HyperLogLog commands. A sketch is a string that estimates the number of distinct elements
//! ([`sketch`]).
//!
//! In Redis, `PFCOUNT` caches its result in the value. Here `PFCOUNT` is read-only, so it bypasses
//! the log and does not change the bytes that other clients read. After a `PFCOUNT`, the value
//! differs from Redis's only in the eight bytes of the cached count.

mod sketch;

use super::call::Call;
use super::command::{
    ADMIN, DENYOOM, FAST, GROWS_VALUES, IN_SCRIPT, MAY_REPLICATE, PLAIN, READONLY, Run,
    SCANS_VALUES, SessionCall, Spec, Split, WRITE, data, doc_of_group,
};
use super::error::{CommandError, CommandResult, clip};
use super::key_spec::{KEY, KEYS, Keys, NO_KEYS};
use super::reply::Reply;
use super::{codes, key_spec as key};
use quorate_store::events::event;
use quorate_store::tables::KeyHasher;
use quorate_store::tables::{Encoding, Expires, KeyRef};
pub(super) use sketch::DENSE_BYTES;
use sketch::{Corrupted, InvalidSketch, REGISTERS, Sketch, SketchBuf, add_to_dense};
use std::cell::Cell;

/// Returns whether two strings are HyperLogLogs with equal registers. Their encodings and cached
/// counts may differ.
pub fn is_same_hyperloglog(one: &[u8], other: &[u8]) -> bool {
    let registers = |bytes| {
        let mut registers = [0; REGISTERS];
        Sketch::read(bytes).ok()?.merge_into(&mut registers).ok()?;
        Some(registers)
    };
    registers(one).is_some_and(|one| registers(other) == Some(one))
}

doc_of_group!(HyperLogLog);

const KEY_AFTER_SUBCOMMAND: Keys = Keys { first: 2, last: 2, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "pfadd", arity: -2, flags: WRITE | DENYOOM | FAST | GROWS_VALUES, keys: KEY, run: data(codes::PFADD, pfadd, Split::Single),
        doc: doc("2.8.9", "O(N), where N is the number of elements", "Adds elements to a HyperLogLog.", "key [element [element ...]]"),
        key_specs: &[key::all(key::EXTEND)], padded_len: Some(|_| DENSE_BYTES), ..PLAIN },
    Spec { name: "pfcount", arity: -2, flags: READONLY | SCANS_VALUES | MAY_REPLICATE, keys: KEYS, run: data(codes::PFCOUNT, pfcount, Split::Gather),
        doc: doc("2.8.9", "O(N), where N is the number of keys", "Estimates the number of distinct elements across HyperLogLogs.", "key [key ...]"),
        key_specs: &[key::all(&["RW", "access"]).noted("RW because it may change the internal representation of the key, and propagate to replicas")], ..PLAIN },
    Spec { name: "pfdebug", arity: 3, flags: WRITE | DENYOOM | ADMIN | GROWS_VALUES | IN_SCRIPT, keys: KEY_AFTER_SUBCOMMAND, run: data(codes::PFDEBUG, pfdebug, Split::Single),
        doc: doc("2.8.9", "O(1)", "Inspects or converts the encoding of a HyperLogLog.", "GETREG | DECODE | ENCODING | TODENSE key"),
        key_specs: &[key::all(&["RW", "access"])], padded_len: Some(|_| DENSE_BYTES), ..PLAIN },
    Spec { name: "pfmerge", arity: -2, flags: WRITE | DENYOOM | GROWS_VALUES | SCANS_VALUES, keys: KEYS, run: data(codes::PFMERGE, pfmerge, Split::Gather),
        doc: doc("2.8.9", "O(N), where N is the number of keys", "Stores the union of HyperLogLogs in the destination key.", "destkey [sourcekey [sourcekey ...]]"),
        key_specs: &[key::at(&["RW", "access", "insert"], 1, 1), key::at(key::READ, 2, -1)], event: Some(event("pfadd")),
        reads_key: |_, _| true, padded_len: Some(|_| DENSE_BYTES), ..PLAIN },
    Spec { name: "pfselftest", arity: 1, flags: ADMIN, keys: NO_KEYS, run: Run::Session(pfselftest),
        doc: doc("2.8.9", "O(1)", "Runs the HyperLogLog self-test.", ""), ..PLAIN },
];

const INVALID_SKETCH: CommandError =
    CommandError::new(&"WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPTED: CommandError = CommandError::new(&"INVALIDOBJ Corrupted HLL object detected");

/// The size in bytes above which a sparse sketch becomes dense. This is the default of Redis's
/// `hll-sparse-max-bytes`. It is not configurable, because all replicas must produce the same
/// bytes.
const SPARSE_BYTES_MAX: usize = 3000;

impl From<InvalidSketch> for CommandError {
    fn from(_: InvalidSketch) -> CommandError {
        INVALID_SKETCH
    }
}

impl From<Corrupted> for CommandError {
    fn from(_: Corrupted) -> CommandError {
        CORRUPTED
    }
}

fn pfadd(call: &mut Call<'_>) -> CommandResult {
    let changed = add(call)?;
    call.reply.int(i64::from(changed));
    Ok(())
}

fn add(call: &mut Call<'_>) -> CommandResult<bool> {
    let args = call.args;
    let (mut sketch, mut first) = (SketchBuf::new(), 1);
    if let Some(item) = call.get() {
        let found = Sketch::read(item.value().string()?)?;
        // Most elements do not change a well-populated sketch. Skip the write if none does.
        while first < args.len() && !found.changes(args.get(first))? {
            first += 1;
        }
        if first >= args.len() {
            return Ok(false);
        }
        if found.is_dense() {
            let bytes = call.tables.range_mut(call.table, call.hash, args.get(0), 0..DENSE_BYTES);
            return Ok(add_to_dense(bytes, args.iter().skip(first)));
        }
        sketch = SketchBuf::copy_of(found);
    }
    for element in args.iter().skip(first) {
        sketch.add(element, SPARSE_BYTES_MAX)?;
    }
    sketch.mark_stale();
    put(call, call.key(), &sketch);
    Ok(true)
}

/// Stores a sketch under `key`, preserving the key's expiry.
fn put(call: &mut Call<'_>, key: KeyRef<'_>, sketch: &SketchBuf) {
    let KeyRef { table, hash, name } = key;
    call.tables.put(table, hash, name, sketch.bytes(), Expires::Keep);
    call.tables.set_encoding(table, hash, name, Encoding::Raw);
}

/// The number of estimates that a thread remembers.
const ESTIMATES: usize = 1024;

/// Returns a sketch's estimate, which takes about 10 µs unless this thread has recently computed it.
///
/// Redis caches the estimate inside the sketch, but a read cannot change a replicated value. This cache
/// finds it by a keyed hash of the whole sketch instead, so no write needs to invalidate it.
fn count_once(bytes: &[u8], hasher: KeyHasher) -> CommandResult<i64> {
    thread_local! {
        static RECENT: [Cell<Option<(u64, i64)>>; ESTIMATES] = const { [const { Cell::new(None) }; _] };
    }
    let (sketch, digest) = (Sketch::read(bytes)?, hasher.digest(bytes));
    RECENT.with(|recent| {
        let slot = &recent[digest as usize % ESTIMATES];
        let count = match slot.get() {
            Some((known, count)) if known == digest => count,
            _ => sketch.count()?,
        };
        slot.set(Some((digest, count)));
        Ok(count)
    })
}

fn pfcount(call: &mut Call<'_>) -> CommandResult {
    let hasher = call.tables.hasher();
    let count = match call.args.len() {
        1 => match call.get() {
            Some(item) => count_once(item.value().string()?, hasher)?,
            None => 0,
        },
        _ => union(call)?.0.borrow().count()?,
    };
    call.reply.int(count);
    Ok(())
}

/// Returns the union of the sketches of all keys as a dense sketch, and whether any of them is dense.
fn union(call: &mut Call<'_>) -> CommandResult<(SketchBuf, bool)> {
    let (mut union, mut dense) = (None, false);
    for (index, _) in call.distinct_keys(0..call.args.len()) {
        let KeyRef { table, hash, name } = call.key_at(index);
        let Some(item) = call.tables.get(table, hash, name) else { continue };
        let sketch = Sketch::read(item.value().string()?)?;
        match union {
            None if sketch.is_dense() => union.insert(SketchBuf::copy_of(sketch)).mark_stale(),
            _ => union.get_or_insert_with(SketchBuf::new_dense).raise_dense(sketch)?,
        }
        dense |= sketch.is_dense();
    }
    Ok((union.unwrap_or_else(SketchBuf::new_dense), dense))
}

fn pfmerge(call: &mut Call<'_>) -> CommandResult {
    let (union, dense) = union(call)?;
    let mut sketch = match call.get() {
        Some(item) => SketchBuf::copy_of(Sketch::read(item.value().string()?)?),
        None => SketchBuf::new(),
    };
    if dense {
        sketch.set_dense(&union);
        sketch.mark_stale();
    } else {
        sketch.merge(&union, SPARSE_BYTES_MAX)?;
    }
    put(call, call.key(), &sketch);
    call.reply.ok();
    Ok(())
}

fn pfdebug(call: &mut Call<'_>) -> CommandResult {
    let command = call.args.get(0);
    let key = KeyRef { table: call.table, hash: call.hash, name: call.args.get(1) };
    let Some(item) = call.tables.get(key.table, key.hash, key.name) else {
        return Err("ERR The specified key does not exist".into());
    };
    let sketch = Sketch::read(item.value().string()?)?;
    let is = |name: &[u8]| command.eq_ignore_ascii_case(name);
    match () {
        () if is(b"encoding") => {
            call.reply.simple(if sketch.is_dense() { "dense" } else { "sparse" });
        }
        () if is(b"decode") => {
            let runs = sketch.runs_as_text().ok_or("ERR HLL encoding is not sparse")?;
            call.reply.bulk(runs.as_bytes());
        }
        // As in Redis, `GETREG` converts the sketch to the dense encoding.
        () if is(b"getreg") => {
            let mut registers = [0; REGISTERS];
            sketch.merge_into(&mut registers)?;
            make_dense(call, key)?;
            call.reply.array(REGISTERS);
            registers.iter().for_each(|rank| call.reply.int(i64::from(*rank)));
        }
        () if is(b"todense") => {
            let changed = make_dense(call, key)?;
            call.reply.int(i64::from(changed));
        }
        () => {
            let text = [b"ERR Unknown PFDEBUG subcommand '", clip(command, usize::MAX), b"'"];
            call.reply.error_bytes(&text.concat());
        }
    }
    Ok(())
}

/// Converts the key's sketch to the dense encoding. Returns whether it was sparse.
fn make_dense(call: &mut Call<'_>, key: KeyRef<'_>) -> CommandResult<bool> {
    let Some(item) = call.tables.get(key.table, key.hash, key.name) else { return Ok(false) };
    let sketch = Sketch::read(item.value().string()?)?;
    if sketch.is_dense() {
        return Ok(false);
    }
    let mut sketch = SketchBuf::copy_of(sketch);
    sketch.make_dense()?;
    put(call, key, &sketch);
    Ok(true)
}

fn pfselftest(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    match sketch::self_test(SPARSE_BYTES_MAX) {
        Ok(()) => reply.ok(),
        Err(reason) => return Err(format!("ERR TESTFAILED {reason}").into()),
    }
    Ok(())
}
