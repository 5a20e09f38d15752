//! Commands on HyperLogLog sketches: strings that count different elements ([`sketch`]).
//!
//! Redis keeps the count that `PFCOUNT` has worked out in the value. Here it is a command that only
//! reads: it is served without the log, and what a client reads does not depend on who has counted.
//! So behind a `PFCOUNT` the two differ in the eight bytes of that count, and in nothing else.

mod sketch;

use super::argv::Argv;
use super::client::{Client, Then};
use super::facts::Facts;
use super::reply::Reply;
use super::spec::{
    ADMIN, CommandGroup, DENYOOM, Doc, FAST, GOES_THROUGH, KEY, KEYS, Keys, NO_KEYS, READONLY, Run,
    STRETCHES, Spec, Split, WRITE, data,
};
use super::{Answer, Call, CommandError, clip, fallible};
use quorate_store::tables::{Encoding, Expires, KeyRef};
pub(super) use sketch::DENSE_BYTES;
use sketch::{Corrupted, NoSketch, REGISTERS, Sketch, SketchBuf, add_to_dense};

const fn doc(
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
    syntax: &'static str,
) -> Doc {
    Doc { group: CommandGroup::HyperLogLog, since, complexity, summary, syntax }
}

const BEHIND_SUBCOMMAND: Keys = Keys { first: 2, last: 2, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "pfadd", arity: -2, flags: WRITE | DENYOOM | FAST | STRETCHES, keys: KEY, run: data(350, fallible!(pfadd), Split::Single),
        doc: doc("2.8.9", "O(N) with N the number of elements", "Adds elements to a HyperLogLog.", "key [element [element ...]]") },
    Spec { name: "pfcount", arity: -2, flags: READONLY | GOES_THROUGH, keys: KEYS, run: data(351, fallible!(pfcount), Split::Gather),
        doc: doc("2.8.9", "O(N) with N the number of keys", "Tells about how many different elements HyperLogLogs have together.", "key [key ...]") },
    Spec { name: "pfdebug", arity: 3, flags: WRITE | DENYOOM | ADMIN | STRETCHES, keys: BEHIND_SUBCOMMAND, run: data(352, fallible!(pfdebug), Split::Single),
        doc: doc("2.8.9", "O(1)", "Shows how a HyperLogLog is held, or changes that.", "GETREG | DECODE | ENCODING | TODENSE key") },
    Spec { name: "pfmerge", arity: -2, flags: WRITE | DENYOOM | STRETCHES | GOES_THROUGH, keys: KEYS, run: data(353, fallible!(pfmerge), Split::Gather),
        doc: doc("2.8.9", "O(N) with N the number of keys", "Adds what HyperLogLogs hold to one of them.", "destkey [sourcekey [sourcekey ...]]") },
    Spec { name: "pfselftest", arity: 1, flags: ADMIN, keys: NO_KEYS, run: Run::Session(pfselftest),
        doc: doc("2.8.9", "O(1)", "Tries out how HyperLogLogs count.", "") },
];

const NO_SKETCH: &str = "WRONGTYPE Key is not a valid HyperLogLog string value.";
const CORRUPTED: &str = "INVALIDOBJ Corrupted HLL object detected";

/// How long a sketch may be before it takes the dense form: Redis's `hll-sparse-max-bytes`, at what
/// that is at first. All replicas of a key make the same bytes, so it is no setting of a node.
const SPARSE_BYTES_MAX: usize = 3000;

impl From<NoSketch> for CommandError {
    fn from(_: NoSketch) -> CommandError {
        NO_SKETCH.into()
    }
}

impl From<Corrupted> for CommandError {
    fn from(_: Corrupted) -> CommandError {
        CORRUPTED.into()
    }
}

fn pfadd(call: &mut Call<'_>) -> Answer {
    let changed = add(call)?;
    call.reply.int(i64::from(changed));
    Ok(())
}

fn add(call: &mut Call<'_>) -> Result<bool, CommandError> {
    let args = call.args;
    let (mut sketch, mut first) = (SketchBuf::new(), 1);
    if let Some(item) = call.get() {
        let found = Sketch::read(item.value().string()?)?;
        // Most elements change nothing in a sketch that has met many: it is not written then.
        while first < args.len() && !found.changes(args.get(first))? {
            first += 1;
        }
        if first >= args.len() {
            return Ok(false);
        }
        if found.is_dense() {
            let bytes = call.tables.value_mut(call.table, call.hash, args.get(0), DENSE_BYTES);
            return Ok(add_to_dense(bytes, args.iter().skip(first)));
        }
        sketch = SketchBuf::copy_of(found);
    }
    for element in args.iter().skip(first) {
        sketch.add(element, SPARSE_BYTES_MAX)?;
    }
    sketch.outdate();
    put(call, call.key(), &sketch);
    Ok(true)
}

/// Gives a key a sketch; it keeps its expiry.
fn put(call: &mut Call<'_>, key: KeyRef<'_>, sketch: &SketchBuf) {
    let KeyRef { table, hash, name } = key;
    call.tables.put(table, hash, name, sketch.bytes(), Expires::Keep);
    call.tables.set_encoding(table, hash, name, Encoding::Raw);
}

fn pfcount(call: &mut Call<'_>) -> Answer {
    let count = match call.args.len() {
        1 => match call.get() {
            Some(item) => Sketch::read(item.value().string()?)?.count()?,
            None => 0,
        },
        _ => sketch::estimate(&union(call)?.0),
    };
    call.reply.int(count);
    Ok(())
}

/// The registers of all keys together, and whether one of these has the dense form.
fn union(call: &mut Call<'_>) -> Result<([u8; REGISTERS], bool), CommandError> {
    let (mut registers, mut dense) = ([0; REGISTERS], false);
    for (index, _) in call.distinct_keys(0..call.args.len()) {
        let KeyRef { table, hash, name } = call.key_at(index);
        let Some(item) = call.tables.get(table, hash, name) else { continue };
        let sketch = Sketch::read(item.value().string()?)?;
        sketch.raise(&mut registers)?;
        dense |= sketch.is_dense();
    }
    Ok((registers, dense))
}

fn pfmerge(call: &mut Call<'_>) -> Answer {
    let (registers, dense) = union(call)?;
    let mut sketch = match call.get() {
        Some(item) => SketchBuf::copy_of(Sketch::read(item.value().string()?)?),
        None => SketchBuf::new(),
    };
    if dense {
        sketch.make_dense()?;
    }
    sketch.merge(&registers, SPARSE_BYTES_MAX)?;
    put(call, call.key(), &sketch);
    call.reply.ok();
    Ok(())
}

fn pfdebug(call: &mut Call<'_>) -> Answer {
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
        // As in Redis, registers are told of the dense form, which the sketch has from then on.
        () if is(b"getreg") => {
            let mut registers = [0; REGISTERS];
            sketch.raise(&mut registers)?;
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

/// Has the key's sketch take the dense form; whether it had the other one.
fn make_dense(call: &mut Call<'_>, key: KeyRef<'_>) -> Result<bool, CommandError> {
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

fn pfselftest(_: &mut Client, _: &Facts, _: Argv<'_>, reply: &mut Reply<'_>) -> Then {
    match sketch::try_out(SPARSE_BYTES_MAX) {
        Ok(()) => reply.ok(),
        Err(why) => reply.error(&format!("ERR TESTFAILED {why}")),
    }
    Then::Continue
}
