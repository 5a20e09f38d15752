//! Hash commands.
//!
//! The field expiry commands follow Redis 7.4 and 8. Reads skip an expired field even before it is
//! deleted.

use super::argv::integer;
use super::call::Call;
use super::command::{
    ALWAYS_CREATES, DENYOOM, FAST, Flags, PLAIN, READONLY, READS_CLOCK, RETURNS_VALUES,
    SCANS_VALUES, Spec, Split, WRITE, data, doc_of_group,
};
use super::error::{CommandError, CommandResult, NOT_NEGATABLE, SYNTAX, wrong_arity_text};
use super::float::{Float, is_infinite};
use super::iteration::{ElementScan, write_scan_reply};
use super::key_spec::KEY;
use super::properties::{
    ChangeProof, ChangedKey, EventualUse, KeyEvents, UNORDERED, Unit, VARYING, events, pattern_cost,
};
use super::reply::Reply;
use super::{codes, key_spec as key};
use quorate_base::ids::Millis;
use quorate_base::meter;
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::hash::HashMut;
use quorate_store::number::parse_int;
use quorate_store::value::ValueType;
use std::collections::BTreeSet;
use std::ops::Range;

doc_of_group!(Type(ValueType::Hash));

const FIELDS: &str = "O(N), where N is the number of fields given";
const ALL: &str = "O(N), where N is the number of fields";
const CHANGES: Flags = WRITE | DENYOOM | FAST;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "hget", arity: 3, flags: READONLY | FAST, keys: KEY, run: data(codes::HGET, hget, Split::Single),
        doc: doc("2.0.0", "O(1)", "Returns the value of a hash field.", "key field"),
        eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hset", arity: -4, flags: CHANGES, keys: KEY, run: data(codes::HSET, hset, Split::Single),
        doc: doc("2.0.0", FIELDS, "Sets fields of a hash.", "key field value [field value ...]"),
        eventual: EventualUse::CrdtAdd { step: 2 }, proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "hmset", arity: -4, flags: CHANGES, keys: KEY, run: data(codes::HMSET, hmset, Split::Single),
        doc: doc("2.0.0", FIELDS, "Sets fields of a hash, as HSET does.", "key field value [field value ...]"),
        event: Some(event("hset")), eventual: EventualUse::CrdtAdd { step: 2 }, proof: ChangeProof::Ok, ..PLAIN },
    Spec { name: "hsetnx", arity: 4, flags: CHANGES, keys: KEY, run: data(codes::HSETNX, hsetnx, Split::Single),
        doc: doc("2.0.0", "O(1)", "Sets a hash field only if it does not exist.", "key field value"),
        key_specs: &[key::all(key::EXTEND)], event: Some(event("hset")), proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "hmget", arity: -3, flags: READONLY | FAST, keys: KEY, run: data(codes::HMGET, hmget, Split::Single),
        doc: doc("2.0.0", FIELDS, "Returns the values of several hash fields.", "key field [field ...]"),
        eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hgetall", arity: 2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::HGETALL, hgetall, Split::Single),
        doc: doc("2.0.0", ALL, "Returns all fields of a hash with their values.", "key"),
        tips: UNORDERED, eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hkeys", arity: 2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::HKEYS, hkeys, Split::Single),
        doc: doc("2.0.0", ALL, "Lists the fields of a hash.", "key"),
        tips: UNORDERED, eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hvals", arity: 2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::HVALS, hvals, Split::Single),
        doc: doc("2.0.0", ALL, "Lists the values of a hash.", "key"),
        tips: UNORDERED, eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hlen", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::HLEN, hlen, Split::Single),
        doc: doc("2.0.0", "O(1)", "Returns the number of fields in a hash.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hstrlen", arity: 3, flags: READONLY | FAST, keys: KEY, run: data(codes::HSTRLEN, hstrlen, Split::Single),
        doc: doc("3.2.0", "O(1)", "Returns the length of a field's value.", "key field"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hexists", arity: 3, flags: READONLY | FAST, keys: KEY, run: data(codes::HEXISTS, hexists, Split::Single),
        doc: doc("2.0.0", "O(1)", "Checks whether a hash has a field.", "key field"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "hdel", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::HDEL, hdel, Split::Single),
        doc: doc("2.0.0", FIELDS, "Removes fields of a hash.", "key field [field ...]"),
        key_specs: &[key::all(key::CUT)], eventual: EventualUse::Crdt, proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "hincrby", arity: 4, flags: CHANGES, keys: KEY, run: data(codes::HINCRBY, hincrby, Split::Single),
        doc: doc("2.0.0", "O(1)", "Adds an integer to a hash field. A missing field counts as 0.", "key field increment"),
        key_specs: &[key::all(key::CHANGE)], eventual: EventualUse::CrdtCounter, proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "hincrbyfloat", arity: 4, flags: CHANGES, keys: KEY, run: data(codes::HINCRBYFLOAT, hincrbyfloat, Split::Single),
        doc: doc("2.6.0", "O(1)", "Adds a floating-point number to a hash field. A missing field counts as 0.", "key field increment"),
        key_specs: &[key::all(key::CHANGE)], proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "hrandfield", arity: -2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::HRANDFIELD, hrandfield, Split::Single),
        doc: doc("6.2.0", "O(N), where N is the number of fields returned", "Returns random fields of a hash.", "key [count [WITHVALUES]]"),
        tips: VARYING, ..PLAIN },
    Spec { name: "hscan", arity: -3, flags: READONLY | SCANS_VALUES, keys: KEY, run: data(codes::HSCAN, hscan, Split::Single),
        doc: doc("2.8.0", "O(1) per call, O(N) for a full scan", "Scans the fields and values of a hash with a cursor.", "key cursor [MATCH pattern] [COUNT count] [NOVALUES]"),
        tips: VARYING, scan_cost: pattern_cost, ..PLAIN },
    Spec { name: "hexpire", arity: -6, flags: WRITE | FAST, keys: KEY, run: data(codes::HEXPIRE, hexpire, Split::Single),
        doc: doc("7.4.0", FIELDS, "Sets the TTL of hash fields in seconds.", "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"),
        events: Some(expiry_events), expiry: |args| Some((Unit::Seconds, args.get(1))), ..PLAIN },
    Spec { name: "hpexpire", arity: -6, flags: WRITE | FAST, keys: KEY, run: data(codes::HPEXPIRE, hpexpire, Split::Single),
        doc: doc("7.4.0", FIELDS, "Sets the TTL of hash fields in milliseconds.", "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"),
        events: Some(expiry_events), expiry: |args| Some((Unit::Milliseconds, args.get(1))), ..PLAIN },
    Spec { name: "hexpireat", arity: -6, flags: WRITE | FAST, keys: KEY, run: data(codes::HEXPIREAT, hexpireat, Split::Single),
        doc: doc("7.4.0", FIELDS, "Sets the expiry of hash fields as a Unix time in seconds.", "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"),
        events: Some(expiry_events), expiry: |args| Some((Unit::UnixSeconds, args.get(1))), ..PLAIN },
    Spec { name: "hpexpireat", arity: -6, flags: WRITE | FAST, keys: KEY, run: data(codes::HPEXPIREAT, hpexpireat, Split::Single),
        doc: doc("7.4.0", FIELDS, "Sets the expiry of hash fields as a Unix time in milliseconds.", "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"),
        events: Some(expiry_events), expiry: |args| Some((Unit::UnixMilliseconds, args.get(1))), ..PLAIN },
    Spec { name: "httl", arity: -5, flags: READONLY | FAST | READS_CLOCK, keys: KEY, run: data(codes::HTTL, httl, Split::Single),
        doc: doc("7.4.0", FIELDS, "Returns the remaining TTL of hash fields in seconds.", "key FIELDS numfields field [field ...]"), ..PLAIN },
    Spec { name: "hpttl", arity: -5, flags: READONLY | FAST | READS_CLOCK, keys: KEY, run: data(codes::HPTTL, hpttl, Split::Single),
        doc: doc("7.4.0", FIELDS, "Returns the remaining TTL of hash fields in milliseconds.", "key FIELDS numfields field [field ...]"), ..PLAIN },
    Spec { name: "hexpiretime", arity: -5, flags: READONLY | FAST, keys: KEY, run: data(codes::HEXPIRETIME, hexpiretime, Split::Single),
        doc: doc("7.4.0", FIELDS, "Returns the expiry of hash fields as a Unix time in seconds.", "key FIELDS numfields field [field ...]"), ..PLAIN },
    Spec { name: "hpexpiretime", arity: -5, flags: READONLY | FAST, keys: KEY, run: data(codes::HPEXPIRETIME, hpexpiretime, Split::Single),
        doc: doc("7.4.0", FIELDS, "Returns the expiry of hash fields as a Unix time in milliseconds.", "key FIELDS numfields field [field ...]"), ..PLAIN },
    Spec { name: "hpersist", arity: -5, flags: WRITE | FAST, keys: KEY, run: data(codes::HPERSIST, hpersist, Split::Single),
        doc: doc("7.4.0", FIELDS, "Clears the expiry of hash fields.", "key FIELDS numfields field [field ...]"), ..PLAIN },
    Spec { name: "hgetdel", arity: -5, flags: WRITE | FAST, keys: KEY, run: data(codes::HGETDEL, hgetdel, Split::Single),
        doc: doc("8.0.0", FIELDS, "Returns the values of hash fields and deletes the fields.", "key FIELDS numfields field [field ...]"),
        key_specs: &[key::all(key::TAKE)], event: Some(event("hdel")), ..PLAIN },
    Spec { name: "hgetex", arity: -5, flags: WRITE | FAST, keys: KEY, run: data(codes::HGETEX, hgetex, Split::Single),
        doc: doc("8.0.0", FIELDS, "Returns the values of hash fields and optionally sets or clears their expiry.",
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] FIELDS numfields field [field ...]"),
        key_specs: &[key::all(key::CHANGE)],
        events: Some(|change| if change.expiry.is_some() { expiry_events(change) } else { events!["hpersist"] }),
        expiry: |args| expiry_option(FieldSyntax::Get, args), ..PLAIN },
    Spec { name: "hsetex", arity: -6, flags: CHANGES | ALWAYS_CREATES, keys: KEY, run: data(codes::HSETEX, hsetex, Split::Single),
        doc: doc("8.0.0", FIELDS, "Sets hash fields and optionally their expiry.",
            "key [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]"),
        events: Some(|change| [events!["hset"], expiry_events(change)].concat().into()),
        expiry: |args| expiry_option(FieldSyntax::Set, args), ..PLAIN },
];

fn hget(call: &mut Call<'_>) -> CommandResult {
    let value = call.tables.hash(call.key())?.get(call.args.get(1));
    call.reply.bulk_or_nil(value.as_deref());
    Ok(())
}

fn hset(call: &mut Call<'_>) -> CommandResult {
    let new = set_pairs(call, "hset")?;
    call.reply.count(new);
    Ok(())
}

fn hmset(call: &mut Call<'_>) -> CommandResult {
    set_pairs(call, "hmset")?;
    call.reply.ok();
    Ok(())
}

/// Sets the field-value pairs in the arguments and returns the number of new fields.
fn set_pairs(call: &mut Call<'_>, command: &str) -> CommandResult<usize> {
    let args = call.args;
    if args.len().is_multiple_of(2) {
        return Err(wrong_arity_text(command).into());
    }
    let new = call.tables.edit_hash(call.key(), |hash| {
        let pairs = (0..args.len() / 2).map(|pair| 2 * pair + 1);
        pairs.metered().filter(|&at| hash.set(args.get(at), args.get(at + 1))).count()
    })?;
    Ok(new)
}

fn hsetnx(call: &mut Call<'_>) -> CommandResult {
    let (field, value) = (call.args.get(1), call.args.get(2));
    let new = call.tables.edit_hash(call.key(), |hash| {
        hash.as_ref().get(field).is_none() && hash.set(field, value)
    })?;
    call.reply.int(new.into());
    Ok(())
}

fn hmget(call: &mut Call<'_>) -> CommandResult {
    let hash = call.tables.hash(call.key())?;
    call.reply.limit_repetition();
    call.reply.array(call.args.len() - 1);
    for field in call.args.iter().skip(1) {
        call.reply.bulk_or_nil(hash.get(field).as_deref());
    }
    Ok(())
}

fn hgetall(call: &mut Call<'_>) -> CommandResult {
    let hash = call.tables.hash(call.key())?;
    call.reply.map(hash.len());
    hash.for_each(|name, value| {
        call.reply.bulk(&name);
        call.reply.bulk(&value);
    });
    Ok(())
}

fn hkeys(call: &mut Call<'_>) -> CommandResult {
    let hash = call.tables.hash(call.key())?;
    call.reply.array(hash.len());
    hash.for_each(|name, _| call.reply.bulk(&name));
    Ok(())
}

fn hvals(call: &mut Call<'_>) -> CommandResult {
    let hash = call.tables.hash(call.key())?;
    call.reply.array(hash.len());
    hash.for_each(|_, value| call.reply.bulk(&value));
    Ok(())
}

fn hlen(call: &mut Call<'_>) -> CommandResult {
    let fields = call.tables.hash(call.key())?.len();
    call.reply.count(fields);
    Ok(())
}

fn hstrlen(call: &mut Call<'_>) -> CommandResult {
    let value = call.tables.hash(call.key())?.get(call.args.get(1));
    call.reply.count(value.map_or(0, |value| value.len()));
    Ok(())
}

fn hexists(call: &mut Call<'_>) -> CommandResult {
    let value = call.tables.hash(call.key())?.get(call.args.get(1));
    call.reply.int(value.is_some().into());
    Ok(())
}

fn hdel(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let removed = call.tables.edit_hash(call.key(), |hash| {
        args.iter().skip(1).metered().filter(|field| hash.remove(field)).count()
    })?;
    call.reply.count(removed);
    Ok(())
}

/// Replaces a field's value with the string that `change` computes, preserving the field's expiry.
/// Returns the result of `change`.
fn update_field<T>(
    call: &mut Call<'_>,
    change: impl FnOnce(Option<&[u8]>) -> CommandResult<(T, String)>,
) -> CommandResult<(T, String)> {
    let field = call.args.get(1);
    call.tables.edit_hash(call.key(), |hash| {
        let (value, expires) = hash.as_ref().get_with_expiry(field).unzip();
        let altered = change(value.as_deref())?;
        hash.set_with_expiry(field, altered.1.as_bytes(), expires.flatten());
        Ok(altered)
    })?
}

fn hincrby(call: &mut Call<'_>) -> CommandResult {
    let increment = integer(call.args.get(2))?;
    let (sum, _) = update_field(call, |value| {
        let before = value.map_or(Some(0), parse_int).ok_or("ERR hash value is not an integer")?;
        let sum = before.checked_add(increment);
        let sum = sum.ok_or("ERR increment or decrement would overflow")?;
        Ok((sum, sum.to_string()))
    })?;
    call.reply.int(sum);
    Ok(())
}

fn hincrbyfloat(call: &mut Call<'_>) -> CommandResult {
    let increment = match Float::parse(call.args.get(2)) {
        Some(increment) => increment,
        None if is_infinite(call.args.get(2)) => return Err("ERR value is NaN or Infinity".into()),
        None => return Err("ERR value is not a valid float".into()),
    };
    let ((), sum) = update_field(call, |value| {
        let value = value.unwrap_or(b"0");
        let before = Float::parse(value);
        if before.is_none() && !is_infinite(value) {
            return Err("ERR hash value is not a float".into());
        }
        let sum = before.and_then(|before| before.add(&increment));
        Ok(((), sum.ok_or("ERR increment would produce NaN or Infinity")?.text()))
    })?;
    call.reply.bulk(sum.as_bytes());
    Ok(())
}

/// The maximum number of fields that `HRANDFIELD` returns for a negative count, which allows
/// repeats. A larger request is an error.
const RANDOM_FIELDS_MAX: u64 = 1 << 20;

/// Parses the count and the `WITHVALUES` flag of `HRANDFIELD`. Returns `None` if no count is given.
fn parse_random_count(args: Args<'_>) -> CommandResult<Option<(i64, bool)>> {
    if args.len() == 1 {
        return Ok(None);
    }
    let count = integer(args.get(1))?;
    if count == i64::MIN {
        return Err(NOT_NEGATABLE);
    }
    let with_values = args.len() > 2;
    if args.len() > 3 || with_values && !args.get(2).eq_ignore_ascii_case(b"withvalues") {
        return Err(SYNTAX);
    }
    // With values, Redis doubles the count, which must not overflow.
    if with_values && !(-i64::MAX / 2..=i64::MAX / 2).contains(&count) {
        return Err("ERR value is out of range".into());
    }
    Ok(Some((count, with_values)))
}

fn hrandfield(call: &mut Call<'_>) -> CommandResult {
    let (key, hasher) = (call.key(), call.tables.hasher());
    let wanted = parse_random_count(call.args)?;
    let seed = call.tables.random();
    let hash = call.tables.hash(key)?;
    let throw = |nth: u64| hasher.digest(&(seed ^ nth).to_le_bytes());
    let Some((count, with_values)) = wanted else {
        let picked = hash.pick(hasher, throw(0)).map(|(name, _)| name);
        call.reply.bulk_or_nil(picked.as_deref());
        return Ok(());
    };
    let (wanted, fields) = (count.unsigned_abs(), hash.len() as u64);
    if wanted == 0 || fields == 0 {
        call.reply.array(0);
        return Ok(());
    }
    if count < 0 {
        if wanted > RANDOM_FIELDS_MAX {
            return Err(format!(
                "ERR value is out of range: the count must be at least -{RANDOM_FIELDS_MAX}"
            )
            .into());
        }
        call.reply.limit_repetition();
    }
    let reply_count = if count < 0 { wanted } else { wanted.min(fields) };
    // Only RESP3 nests each pair in its own array.
    let nested = with_values && call.reply.resp3();
    let flat = if with_values && !nested { 2 } else { 1 };
    call.reply.array(reply_count as usize * flat);
    let reply = &mut call.reply;
    let mut answer = |name: &[u8], value: &[u8]| {
        if nested {
            reply.array(2);
        }
        reply.bulk(name);
        if with_values {
            reply.bulk(value);
        }
        !reply.is_truncated()
    };
    if count < 0 {
        for nth in 0..wanted {
            if let Some((name, value)) = hash.pick(hasher, throw(nth))
                && !answer(&name, &value)
            {
                break;
            }
        }
    } else if wanted > fields / 4 {
        // For a large sample, scan once and pick each field with probability `wanted / left`
        // (selection sampling).
        let (mut left, mut wanted) = (fields, reply_count);
        hash.for_each(|name, value| {
            if throw(left) % left < wanted {
                answer(&name, &value);
                wanted -= 1;
            }
            left -= 1;
        });
    } else {
        let (mut named, mut nth) = (BTreeSet::new(), 0);
        while (named.len() as u64) < reply_count && meter::has_room() {
            if let Some((name, value)) = hash.pick(hasher, throw(nth))
                && named.insert(name.to_vec())
            {
                answer(&name, &value);
            }
            nth += 1;
        }
    }
    Ok(())
}

fn hscan(call: &mut Call<'_>) -> CommandResult {
    let hash = call.tables.hash(call.key());
    let Some(scan) = ElementScan::read(call.args, true, || Ok(hash?.is_empty()))? else {
        write_scan_reply(&mut call.reply, 0, 0, &[]);
        return Ok(());
    };
    let (mut found, mut replies) = (0, Vec::new());
    let mut reply = Reply::new(&mut replies, false);
    let next = hash?.scan(scan.cursor, scan.count, &mut |name, value| {
        if scan.matches(&name) {
            reply.bulk(&name);
            found += 1;
            if scan.with_values {
                reply.bulk(&value);
                found += 1;
            }
        }
    });
    write_scan_reply(&mut call.reply, next, found, &replies);
    Ok(())
}

/// The latest expiry time of a field, in milliseconds. Redis stores 46 bits.
const EXPIRY_MAX: i64 = quorate_store::fields::EXPIRY_MAX.0 as i64;
const NOT_POSITIVE: CommandError =
    CommandError::new(&"ERR Number of fields must be a positive integer");

/// Parses a field expiry in the given unit, and returns it as an absolute time.
fn moment(number: &[u8], unit: Unit, now: Millis, command: &str) -> CommandResult<Millis> {
    let number = integer(number)?;
    if number < 0 {
        return Err("ERR invalid expire time, must be >= 0".into());
    }
    let scale = match unit {
        Unit::Seconds | Unit::UnixSeconds => 1000,
        Unit::Milliseconds | Unit::UnixMilliseconds => 1,
    };
    let base = if unit.is_absolute() { 0 } else { now.0 };
    let moment = number.checked_mul(scale).and_then(|number| number.checked_add_unsigned(base));
    match moment {
        Some(moment) if moment <= EXPIRY_MAX => Ok(Millis(moment as u64)),
        _ => Err(format!("ERR invalid expire time in '{command}' command").into()),
    }
}

/// Parses the arguments `key FIELDS numfields field ...`, and returns the fields.
fn named_fields<'a>(args: Args<'a>) -> CommandResult<impl Iterator<Item = &'a [u8]> + Clone> {
    if !args.get(1).eq_ignore_ascii_case(b"fields") {
        return Err("ERR Mandatory argument FIELDS is missing or not at the right position".into());
    }
    let number = parse_int(args.get(2)).filter(|number| *number > 0);
    let number = number.ok_or(NOT_POSITIVE)?;
    if usize::try_from(number).ok() != args.len().checked_sub(3) {
        return Err("ERR The `numfields` parameter must match the number of arguments".into());
    }
    Ok((3..args.len()).map(move |at| args.get(at)))
}

/// The commands that accept options both before and after `FIELDS numfields ...`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldSyntax {
    /// `HEXPIRE` and its variants, whose options follow the time.
    Expire,
    /// `HGETEX`.
    Get,
    /// `HSETEX`, whose fields have values.
    Set,
}

/// Returns the argument indexes of the fields and their values. Calls `option` with the index of
/// each option. That returns the number of arguments which the option occupies, or `None` if it is
/// unknown.
fn parse_options(
    args: Args<'_>,
    syntax: FieldSyntax,
    mut option: impl FnMut(usize) -> CommandResult<Option<usize>>,
) -> CommandResult<Range<usize>> {
    let is_expire = syntax == FieldSyntax::Expire;
    let (mut at, mut fields) = (1 + usize::from(is_expire), None);
    while at < args.len() {
        let arg = args.get(at);
        if !arg.eq_ignore_ascii_case(b"fields") {
            let name = arg.split(|byte| *byte == 0).next().unwrap_or(arg);
            let unknown = || format!("ERR unknown argument: {}", String::from_utf8_lossy(name));
            at += option(at)?.ok_or_else(unknown)?;
            continue;
        }
        if fields.is_some() {
            return Err("ERR FIELDS keyword specified multiple times".into());
        }
        if is_expire && at + 2 >= args.len() {
            return Err("ERR FIELDS requires at least numfields and one field argument".into());
        }
        let number = parse_int(args.get(at + 1)).and_then(|number| i32::try_from(number).ok());
        let number = number.filter(|number| *number > 0).ok_or(match is_expire {
            true => "ERR Parameter `numFields` should be greater than 0",
            false => "ERR invalid number of fields",
        })?;
        let first = at + 2;
        at = first + number as usize * if syntax == FieldSyntax::Set { 2 } else { 1 };
        if at > args.len() {
            return Err("ERR wrong number of arguments".into());
        }
        fields = Some(first..at);
    }
    fields.ok_or_else(|| "ERR missing FIELDS argument".into())
}

/// Returns the unit and the unparsed time of the expiry option of `HGETEX` or `HSETEX`. A field or
/// value named `EX` does not count.
fn expiry_option(syntax: FieldSyntax, args: Args<'_>) -> Option<(Unit, &[u8])> {
    let mut found = None;
    let parsed = parse_options(args, syntax, |at| {
        let Some(unit) = Unit::named(args.get(at)) else { return Ok(Some(1)) };
        found = Some((unit, args.get(at + 1)));
        Ok(Some(2))
    });
    parsed.ok().and(found)
}

/// Returns the event for the expiry of fields, if the command sets one. A time in the past deletes
/// them.
fn expiry_events(change: &ChangedKey<'_>) -> KeyEvents {
    let Some((unit, time)) = change.expiry else { return events![] };
    match moment(time, unit, change.now, "").is_ok_and(|at| at <= change.cutoff) {
        true => events!["hdel"],
        false => events!["hexpire"],
    }
}

/// The condition under which a field's expiry is set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryCondition {
    /// `NX`: the field has no expiry.
    Absent,
    /// `XX`: the field has an expiry.
    Present,
    /// `GT`: the new expiry is later than the current one. No expiry counts as infinitely late.
    Later,
    /// `LT`: the new expiry is earlier than the current one, or the field has no expiry.
    Earlier,
}

impl ExpiryCondition {
    fn named(arg: &[u8]) -> Option<ExpiryCondition> {
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        match () {
            () if is(b"nx") => Some(ExpiryCondition::Absent),
            () if is(b"xx") => Some(ExpiryCondition::Present),
            () if is(b"gt") => Some(ExpiryCondition::Later),
            () if is(b"lt") => Some(ExpiryCondition::Earlier),
            () => None,
        }
    }

    fn admits(self, before: Option<Millis>, after: Millis) -> bool {
        match self {
            ExpiryCondition::Absent => before.is_none(),
            ExpiryCondition::Present => before.is_some(),
            ExpiryCondition::Later => before.is_some_and(|before| after > before),
            ExpiryCondition::Earlier => before.is_none_or(|before| after < before),
        }
    }
}

fn hexpire(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "hexpire", Unit::Seconds)
}

fn hpexpire(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "hpexpire", Unit::Milliseconds)
}

fn hexpireat(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "hexpireat", Unit::UnixSeconds)
}

fn hpexpireat(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "hpexpireat", Unit::UnixMilliseconds)
}

/// Implements the `HEXPIRE` family. The reply for each field is -2 if it does not exist, 0 if the
/// condition is not met, 1 if the expiry was set, or 2 if the field was deleted because the time
/// has passed.
fn set_expiry(call: &mut Call<'_>, command: &str, unit: Unit) -> CommandResult {
    let (key, now) = (call.key(), call.expiry_time());
    call.tables.hash(key)?;
    let args = call.args;
    let moment = moment(args.get(1), unit, call.now, command)?;
    let (mut condition, mut is_ambiguous) = (None, false);
    let fields = parse_options(args, FieldSyntax::Expire, |at| {
        let Some(named) = ExpiryCondition::named(args.get(at)) else { return Ok(None) };
        is_ambiguous |= condition.replace(named).is_some_and(|earlier| earlier != named);
        Ok(Some(1))
    })?;
    if is_ambiguous {
        return Err("ERR Multiple condition flags specified".into());
    }
    let fields = fields.map(|at| args.get(at));
    call.reply.array(fields.clone().count());
    let reply = &mut call.reply;
    call.tables.edit_hash(key, |hash| {
        for field in fields.metered() {
            let Some((_, before)) = hash.as_ref().get_with_expiry(field) else {
                reply.int(-2);
                continue;
            };
            if condition.is_some_and(|condition| !condition.admits(before, moment)) {
                reply.int(0);
                continue;
            }
            reply.int(if expire_field(hash, field, moment, now) { 1 } else { 2 });
        }
    })?;
    Ok(())
}

/// Sets a field's expiry. If the time has already passed, deletes the field and returns `false`.
fn expire_field(hash: &mut HashMut<'_>, field: &[u8], moment: Millis, now: Millis) -> bool {
    if moment <= now {
        hash.remove(field);
        return false;
    }
    hash.set_expiry(field, Some(moment));
    true
}

fn httl(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, Unit::Seconds)
}

fn hpttl(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, Unit::Milliseconds)
}

fn hexpiretime(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, Unit::UnixSeconds)
}

fn hpexpiretime(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, Unit::UnixMilliseconds)
}

/// Implements the `HTTL` family. The reply for each field is -2 if it does not exist, -1 if it has
/// no expiry, and otherwise the expiry in `unit`.
fn reply_expiry(call: &mut Call<'_>, unit: Unit) -> CommandResult {
    let (args, now) = (call.args, call.now);
    let hash = call.tables.hash(call.key())?;
    let fields = named_fields(args)?;
    call.reply.array(fields.clone().count());
    for field in fields.metered() {
        let expiry = match hash.get_with_expiry(field) {
            None => -2,
            Some((_, None)) => -1,
            Some((_, Some(Millis(at)))) => {
                let at = if unit.is_absolute() { at } else { at.saturating_sub(now.0) };
                match unit {
                    // Field expiries round up to whole seconds, whereas key expiries round to the
                    // nearest.
                    Unit::Seconds | Unit::UnixSeconds => at.div_ceil(1000) as i64,
                    Unit::Milliseconds | Unit::UnixMilliseconds => at as i64,
                }
            }
        };
        call.reply.int(expiry);
    }
    Ok(())
}

/// Implements `HPERSIST`. The reply for each field is -2 if it does not exist, -1 if it has no
/// expiry, or 1 if its expiry was removed.
fn hpersist(call: &mut Call<'_>) -> CommandResult {
    let key = call.key();
    call.tables.hash(key)?;
    let fields = named_fields(call.args)?;
    call.reply.array(fields.clone().count());
    let reply = &mut call.reply;
    call.tables.edit_hash(key, |hash| {
        for field in fields.metered() {
            let expires = hash.as_ref().get_with_expiry(field).map(|(_, expires)| expires);
            if let Some(Some(_)) = expires {
                hash.set_expiry(field, None);
            }
            reply.int(expires.map_or(-2, |expires| if expires.is_some() { 1 } else { -1 }));
        }
    })?;
    Ok(())
}

/// Replies with the values of `fields`, and calls `then` on each existing field after reading it.
fn read_and<'a>(
    call: &mut Call<'a>,
    fields: impl Iterator<Item = &'a [u8]> + Clone,
    mut then: impl FnMut(&mut HashMut<'_>, &[u8]),
) -> CommandResult {
    let key = call.key();
    call.reply.limit_repetition();
    call.reply.array(fields.clone().count());
    let reply = &mut call.reply;
    call.tables.edit_hash(key, |hash| {
        for field in fields.metered() {
            let value = hash.as_ref().get(field);
            reply.bulk_or_nil(value.as_deref());
            if value.is_some() {
                then(hash, field);
            }
        }
    })?;
    Ok(())
}

fn hgetdel(call: &mut Call<'_>) -> CommandResult {
    call.tables.hash(call.key())?;
    let fields = named_fields(call.args)?;
    read_and(call, fields, |hash, field| {
        hash.remove(field);
    })
}

fn hgetex(call: &mut Call<'_>) -> CommandResult {
    let (args, now) = (call.args, call.expiry_time());
    call.tables.hash(call.key())?;
    let options = FieldOptions::parse(args, FieldSyntax::Get, call.now)?;
    read_and(call, options.fields.map(|at| args.get(at)), |hash, field| match options.expiry {
        Some(NewExpiry::At(moment)) => _ = expire_field(hash, field, moment, now),
        Some(NewExpiry::Persist)
            if hash.as_ref().get_with_expiry(field).is_some_and(|(_, at)| at.is_some()) =>
        {
            hash.set_expiry(field, None);
        }
        _ => {}
    })
}

/// The expiry option of `HGETEX` or `HSETEX`.
#[derive(Clone, Copy)]
enum NewExpiry {
    At(Millis),
    Persist,
    Keep,
}

/// The arguments of `HGETEX` or `HSETEX`.
struct FieldOptions {
    /// `Some(true)` if all fields must exist (`FXX`), and `Some(false)` if none may exist (`FNX`).
    if_present: Option<bool>,
    expiry: Option<NewExpiry>,
    /// The argument indexes of the fields and their values.
    fields: Range<usize>,
}

impl FieldOptions {
    fn parse(args: Args<'_>, syntax: FieldSyntax, now: Millis) -> CommandResult<FieldOptions> {
        let sets = syntax == FieldSyntax::Set;
        let (command, keyword, timeless) = match sets {
            true => ("hsetex", "KEEPTTL", NewExpiry::Keep),
            false => ("hgetex", "PERSIST", NewExpiry::Persist),
        };
        let (mut if_present, mut expiry) = (None, None);
        let fields = parse_options(args, syntax, |at| {
            let is = |name: &str| args.get(at).eq_ignore_ascii_case(name.as_bytes());
            let unit = Unit::named(args.get(at));
            if unit.is_some() || is(keyword) {
                expiry = Some(match unit {
                    _ if expiry.is_some() => {
                        return Err(format!(
                            "ERR Only one of EX, PX, EXAT, PXAT or {keyword} arguments can be \
                             specified"
                        )
                        .into());
                    }
                    None => timeless,
                    Some(_) if at + 1 == args.len() => return Err("ERR missing expire time".into()),
                    Some(unit) => NewExpiry::At(moment(args.get(at + 1), unit, now, command)?),
                });
                Ok(Some(1 + usize::from(unit.is_some())))
            } else if sets && (is("fxx") || is("fnx")) {
                match if_present.replace(is("fxx")) {
                    Some(_) => Err("ERR Only one of FXX or FNX arguments can be specified".into()),
                    None => Ok(Some(1)),
                }
            } else if sets && (is("nx") || is("xx")) {
                Err(super::unsupported::HSETEX_CONDITION.into())
            } else {
                Ok(None)
            }
        })?;
        Ok(FieldOptions { if_present, expiry, fields })
    }
}

fn hsetex(call: &mut Call<'_>) -> CommandResult {
    let (args, now) = (call.args, call.expiry_time());
    let options = FieldOptions::parse(args, FieldSyntax::Set, call.now)?;
    let pairs = options.fields.step_by(2);
    let set = call.tables.edit_hash(call.key(), |hash| {
        if let Some(present) = options.if_present
            && pairs.clone().any(|at| hash.as_ref().get(args.get(at)).is_some() != present)
        {
            return false;
        }
        for at in pairs {
            let (field, value) = (args.get(at), args.get(at + 1));
            let expires = match options.expiry {
                Some(NewExpiry::At(moment)) => Some(moment),
                Some(NewExpiry::Keep) => {
                    hash.as_ref().get_with_expiry(field).and_then(|(_, at)| at)
                }
                Some(NewExpiry::Persist) | None => None,
            };
            match options.expiry {
                Some(NewExpiry::At(moment)) if moment <= now => _ = hash.remove(field),
                _ => _ = hash.set_with_expiry(field, value, expires),
            }
        }
        true
    })?;
    if set {
        // As in Redis, an expiry in the past counts as a change even if the fields were absent.
        call.tables.observers.touch(call.table, call.hash);
    }
    call.reply.int(set.into());
    Ok(())
}
