//! `DUMP` and `RESTORE`, which serialise a value to a self-describing payload and back.
//!
//! Payloads use Redis's layout ([`payload`](mod@payload)), so Quorate and Redis can exchange dumps.
//! `DUMP` usually writes the formats of Redis 7.0 ([`mod@write`]), byte for byte where the order of
//! elements is defined. `RESTORE` also reads the formats of older and newer versions ([`dumped`]).
//!
//! ```text
//! DUMP      a value --write--> payload
//! RESTORE   payload --dumped--> elements --build--> a value
//! ```
//!
//! `RESTORE` accepts only Redis's formats, and rebuilds each value element by element. Backups use
//! Quorate's *native* formats, which preserve encodings and can carry a large value in pieces
//! ([`backup`]). Only `RESTORE-NATIVE` accepts the native formats, and only administrators may call
//! it.
//!
//! An import reads Redis's formats from an RDB file ([`read_file`]). It decodes each value in the
//! admin tool, in parts if the value is large, and turns it into commands ([`part`]).

pub mod backup;
mod build;
mod code;
mod convert;
mod crc64;
mod dumped;
pub mod export;
mod file;
mod input;
mod intset;
mod legacy;
mod libraries;
mod listpack;
mod lzf;
mod module;
mod native;
mod opcode;
mod part;
mod payload;
mod rdb_error;
mod read_file;
#[cfg(test)]
mod round_trip;
mod stream;
mod strings;
mod target;
#[cfg(test)]
mod tests;
mod write;

pub use self::rdb_error::{RdbError, RdbProblem};
use super::argv::integer;
use super::call::{Call, reserve};
use super::command::{
    ADMIN, CommandGroup, DANGEROUS, DENYOOM, Doc, GROWS_VALUES, PLAIN, READONLY, RETURNS_VALUES,
    SCANS_VALUES, Spec, Split, WRITE, data,
};
use super::error::{CommandResult, SYNTAX};
use super::key_spec::KEY;
use super::properties::{EventualUse, ExpiryArgument, Unit, VARYING};
use super::{codes, key_spec as key};
use build::build;
pub use convert::{ConvertError, convert};
use dumped::{Dumped, unpacked_bytes};
use input::{BAD_DATA, PayloadReader, RESTORED_BYTES_MAX};
pub use libraries::{read_libraries, write_libraries};
use native::{ENCODED, PIECE, STREAM_PART};
pub use part::{ValueEnd, ValuePart, decode, decode_parts};
pub use payload::sealed;
use quorate_base::ids::Millis;
use quorate_batch::Args;
use quorate_store::access_stats::AccessStats;
use quorate_store::events::event;
use quorate_store::item::VALUE_BYTES_MAX;
use quorate_store::tables::{Expires, Tables};
use quorate_store::value::{Encoding, ValueBuf};
pub use read_file::{RdbKey, RdbReader, RdbRecord};
use std::borrow::Cow;
pub use target::RdbTarget;
use write::dump_value;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    let complexity = "O(N), where N is the length of the value";
    Doc { group: CommandGroup::Generic, since, complexity, summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "dump", arity: 2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::DUMP, dump, Split::Single),
        doc: doc("2.6.0", "Serializes a key's value, with a version and a checksum.", "key"),
        tips: VARYING, eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "restore", arity: -4, flags: WRITE | DENYOOM | DANGEROUS | GROWS_VALUES | SCANS_VALUES, keys: KEY, run: data(codes::RESTORE, restore, Split::Single),
        doc: doc("2.6.0", "Creates a key from a value serialized by DUMP.",
            "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]"),
        key_specs: &[key::all(key::REPLACE)], expiry: restore_expiry, padded_len: Some(expanded_len),
        scan_cost: |args, _| expanded_len(args), ..PLAIN },
    // This opcode was `RESTORE` when that command accepted all formats. Logs from that time replay
    // through this spec.
    Spec { name: "restore-native", arity: -4, flags: WRITE | DENYOOM | ADMIN, keys: KEY, run: data(codes::RESTORE_NATIVE, restore_native, Split::Single),
        doc: Doc { group: CommandGroup::Cluster, ..doc("7.0.0", "Creates a key from a value in a backup.",
            "key ttl payload [MORE payload ...] [REPLACE] [ABSTTL]") },
        key_specs: &[key::all(key::REPLACE)], event: Some(event("restore")), ..PLAIN },
];

/// The payload formats that a command accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Formats {
    Redis,
    RedisAndNative,
}

/// Joins the argument at `first` with the `MORE bytes` pairs that follow it. Also returns the index
/// of the next argument. This lets a backup restore a value that is longer than `limits.value`.
pub(super) fn joined(args: Args<'_>, first: usize) -> (Cow<'_, [u8]>, usize) {
    let (mut bytes, mut at) = (Cow::Borrowed(args.get(first)), first + 1);
    while at + 1 < args.len() && args.get(at).eq_ignore_ascii_case(b"more") {
        bytes.to_mut().extend_from_slice(args.get(at + 1));
        at += 2;
    }
    (bytes, at)
}

/// Restores one piece of a large collection. Returns `None` if the payload is not a piece or has an
/// invalid footer.
fn restore_piece(call: &mut Call<'_>, payload: &[u8]) -> Option<CommandResult> {
    payload.first().filter(|code| matches!(**code, PIECE | STREAM_PART))?;
    let mut payload = PayloadReader::open(payload).ok()?;
    let code = payload.byte()?;
    let head = payload.byte().and_then(Encoding::from_number).zip(payload.array());
    let Some((encoding, progress)) = head else { return Some(Err(BAD_DATA)) };
    let progress = u64::from_le_bytes(progress);
    if payload.rest().is_empty() {
        return Some(Err(BAD_DATA));
    }
    let taken = match code {
        PIECE => call.tables.take_piece(call.key(), encoding, progress, payload.rest()),
        _ => call.tables.merge_stream(call.key(), progress, payload.rest()),
    };
    Some(taken.map_err(|_| BAD_DATA))
}

/// Validates a payload and decodes its value. Fails if the footer or data is invalid, or if the
/// payload is native and `formats` allows only Redis's.
fn deserialise(payload: &[u8], formats: Formats, tables: &Tables) -> CommandResult<ValueBuf> {
    let mut payload = PayloadReader::open(payload)?;
    let value = match payload.byte() {
        Some(ENCODED) if formats == Formats::RedisAndNative => payload
            .byte()
            .and_then(Encoding::from_number)
            // Records of eventual tables are restored by V.MERGE.
            .filter(|encoding| !matches!(encoding, Encoding::Siblings | Encoding::Pieces))
            .filter(|_| payload.rest().len() <= VALUE_BYTES_MAX)
            .and_then(|encoding| ValueBuf::read(encoding, payload.rest(), tables.hasher()).ok())
            .map(|value| tables.builder().apply_thresholds(value))
            .filter(|value| !value.borrow().is_empty_collection()),
        Some(code) => {
            Dumped::read(code, &mut payload, tables.hasher()).and_then(|value| build(value, tables))
        }
        None => None,
    };
    value.ok_or(BAD_DATA)
}

/// Returns the decompressed size in bytes of the value that a `RESTORE` creates, so that its cost
/// and growth are known before it runs. Returns 0 if the value is no larger than its payload, or if
/// the payload is malformed or exceeds the size limit.
pub(super) fn expanded_len(args: Args<'_>) -> usize {
    let payload = args.get(2);
    let Some(mut reader) = PayloadReader::unchecked(payload) else { return 0 };
    let code = reader.byte().filter(|code| *code < ENCODED);
    let unpacked = code.and_then(|code| unpacked_bytes(code, &mut reader));
    let expanded_range = payload.len() + 1..=RESTORED_BYTES_MAX;
    unpacked.filter(|length| expanded_range.contains(length)).unwrap_or(0)
}

fn dump(call: &mut Call<'_>) -> CommandResult {
    let frame = (call.tables.thresholds, call.expiry_time());
    reserve(call.tables.keyspace.value_bytes(call.table, call.hash, call.args.get(0)))?;
    let payload = call.get().map(|item| dump_value(item.value(), frame));
    call.reply.bulk_or_nil(payload.as_deref());
    Ok(())
}

/// The options of `RESTORE`.
#[derive(Default)]
struct RestoreOptions {
    replace: bool,
    absolute: bool,
    idle: Option<u64>,
    freq: Option<u8>,
}

fn options(call: &Call<'_>, mut at: usize) -> CommandResult<RestoreOptions> {
    let args = call.args;
    let mut options = RestoreOptions::default();
    while at < args.len() {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
        let more = at + 1 < args.len();
        match () {
            () if is(b"replace") => options.replace = true,
            () if is(b"absttl") => options.absolute = true,
            () if is(b"idletime") && more && options.freq.is_none() => {
                let idle = integer(args.get(at + 1))?;
                let error = "ERR Invalid IDLETIME value, must be >= 0";
                options.idle = Some(u64::try_from(idle).map_err(|_| error)?);
                at += 1;
            }
            () if is(b"freq") && more && options.idle.is_none() => {
                let freq = integer(args.get(at + 1))?;
                let error = "ERR Invalid FREQ value, must be >= 0 and <= 255";
                options.freq = Some(u8::try_from(freq).map_err(|_| error)?);
                at += 1;
            }
            () => return Err(SYNTAX),
        }
        at += 1;
    }
    Ok(options)
}

fn restore(call: &mut Call<'_>) -> CommandResult {
    restore_from(call, Formats::Redis)
}

fn restore_native(call: &mut Call<'_>) -> CommandResult {
    restore_from(call, Formats::RedisAndNative)
}

fn restore_from(call: &mut Call<'_>, formats: Formats) -> CommandResult {
    let (payload, first_option) = match formats {
        Formats::Redis => (Cow::Borrowed(call.args.get(2)), 3),
        Formats::RedisAndNative => joined(call.args, 2),
    };
    let options = options(call, first_option)?;
    if !options.replace && call.get().is_some() {
        return Err("BUSYKEY Target key name already exists.".into());
    }
    let ttl = integer(call.args.get(1))?;
    let ttl = u64::try_from(ttl).map_err(|_| "ERR Invalid TTL value, must be >= 0")?;
    let base = if options.absolute { 0 } else { call.now.0 };
    let expires = match ttl.saturating_add(base) {
        _ if ttl == 0 => Expires::Never,
        moment if moment <= Millis::LATEST.0 => Expires::At(Millis(moment)),
        _ => return Err("ERR invalid expire time in 'restore' command".into()),
    };
    if formats == Formats::RedisAndNative
        && let Some(restored) = restore_piece(call, &payload)
    {
        return restored.map(|()| call.reply.ok());
    }
    reserve(expanded_len(call.args))?;
    let value = deserialise(&payload, formats, call.tables)?;
    match expires {
        Expires::At(moment) if moment <= call.expiry_time() => drop(call.remove()),
        expires => call.tables.put_value(call.key(), value, expires),
    }
    if let Some(item) = call.tables.peek(call.table, call.hash, call.args.get(0)) {
        let (idle, freq) = (options.idle.unwrap_or(0), options.freq.unwrap_or(0));
        item.set_access_stats(AccessStats::restored((call.now.0 / 1000) as u32, idle, freq));
    }
    call.reply.ok();
    Ok(())
}

fn restore_expiry(args: Args<'_>) -> Option<ExpiryArgument<'_>> {
    let is_absolute = args.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(b"absttl"));
    let unit = if is_absolute { Unit::UnixMilliseconds } else { Unit::Milliseconds };
    (args.get(1) != b"0").then(|| (unit, args.get(1)))
}
