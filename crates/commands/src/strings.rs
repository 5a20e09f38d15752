//! String commands.

mod compare;
mod increx;
pub(super) mod msetex;

use super::argv::{Argv, integer};
use super::call::{Call, VALUE_BYTES_MAX, reserve};
use super::command::{
    COPIES_VALUE, DENYOOM, FAST, GROWS_VALUES, MOVABLE_KEYS, Merge, PLAIN, READONLY,
    REPEATS_EVENTS, RETURNS_VALUES, SCANS_VALUES, Spec, Split, WRITE, data, data_with_keys,
    doc_of_group, in_steps,
};
use super::error::{CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX};
use super::float::{Float, is_infinite};
use super::key_spec::{KEY, KEYS, NO_KEYS, PAIRS};
use super::properties::{
    ChangeProof, ChangedKey, EventualUse, ExpiryArgument, KeyEvents, Unit, events, has_word,
};
use super::{codes, key_spec as key};
use compare::ValueTest;
use quorate_base::ids::Millis;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::number::parse_int;
use quorate_store::tables::{Encoding, Expires};
use quorate_store::value::ValueType;

doc_of_group!(Type(ValueType::String));

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "append", arity: 3, flags: WRITE | DENYOOM | FAST | COPIES_VALUE, keys: KEY, run: data(codes::APPEND, append, Split::Single),
        doc: doc("2.0.0", "O(1)", "Appends to a string value. A missing key counts as empty.", "key value"),
        key_specs: &[key::all(key::EXTEND)], eventual: EventualUse::Value, proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "decr", arity: 2, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::DECR, decr, Split::Single),
        doc: doc("1.0.0", "O(1)", "Subtracts 1 from an integer value. A missing key counts as 0.", "key"),
        key_specs: &[key::all(key::CHANGE)], event: Some(event("incrby")), eventual: EventualUse::CrdtCounter,
        proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "decrby", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::DECRBY, decrby, Split::Single),
        doc: doc("1.0.0", "O(1)", "Subtracts an amount from an integer value. A missing key counts as 0.", "key decrement"),
        key_specs: &[key::all(key::CHANGE)], event: Some(event("incrby")), eventual: EventualUse::CrdtCounter,
        proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "delex", arity: -2, flags: WRITE | FAST, keys: KEY, run: data(codes::DELEX, compare::delex, Split::Single),
        doc: doc("8.4.0", "O(N), where N is the length compared", "Deletes a key, optionally only if its value or digest passes a comparison.",
            "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]"),
        key_specs: &[key::all(&["RW", "delete", "variable_flags"])],
        key_flags: Some(|argv| if argv.from(2).any(is_comparison) { key::CUT } else { key::REMOVE }), event: Some(event("del")),
        proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "delifeq", arity: 3, flags: WRITE | FAST, keys: KEY, run: data(codes::DELIFEQ, compare::delifeq, Split::Single),
        doc: doc("9.0.0", "O(N), where N is the length compared", "Deletes a key if it holds the given string.", "key value"),
        key_specs: &[key::all(key::REMOVE)], event: Some(event("del")), proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "digest", arity: 2, flags: READONLY | FAST | SCANS_VALUES, keys: KEY, run: data(codes::DIGEST, compare::digest, Split::Single),
        doc: doc("8.4.0", "O(N), where N is the length of the string", "Returns the XXH3 hash of a string value, in hexadecimal.", "key"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "get", arity: 2, flags: READONLY | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::GET, get, Split::Single),
        doc: doc("1.0.0", "O(1)", "Returns a key's string value.", "key"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "getdel", arity: 2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::GETDEL, getdel, Split::Single),
        doc: doc("6.2.0", "O(1)", "Returns a string value and deletes the key.", "key"),
        key_specs: &[key::all(key::TAKE)], event: Some(event("del")), reads_key: |_, _| true, eventual: EventualUse::Value,
        proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "getex", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::GETEX, getex, Split::Single),
        doc: doc("6.2.0", "O(1)", "Returns a string value and optionally sets or clears its expiry.",
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]"),
        key_specs: &[key::all(key::CHANGE).noted("RW and UPDATE because it changes the TTL")], events: Some(getex_events),
        reads_key: |_, _| true, expiry: getex_expiry, eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "getrange", arity: 4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::GETRANGE, getrange, Split::Single),
        doc: doc("2.4.0", "O(N), where N is the length read", "Returns a byte range of a string value.", "key start end"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "getset", arity: 3, flags: WRITE | DENYOOM | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::GETSET, getset, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a string value and returns the previous one.", "key value"),
        key_specs: &[key::all(key::CHANGE)], event: Some(event("set")), reads_key: |_, _| true, eventual: EventualUse::Exchange,
        proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "incr", arity: 2, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::INCR, incr, Split::Single),
        doc: doc("1.0.0", "O(1)", "Adds 1 to an integer value. A missing key counts as 0.", "key"),
        key_specs: &[key::all(key::CHANGE)], event: Some(event("incrby")), eventual: EventualUse::CrdtCounter,
        proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "incrby", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::INCRBY, incrby, Split::Single),
        doc: doc("1.0.0", "O(1)", "Adds an amount to an integer value. A missing key counts as 0.", "key increment"),
        key_specs: &[key::all(key::CHANGE)], eventual: EventualUse::CrdtCounter, proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "incrbyfloat", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::INCRBYFLOAT, incrbyfloat, Split::Single),
        doc: doc("2.6.0", "O(1)", "Adds a floating-point number to a value. A missing key counts as 0.", "key increment"),
        key_specs: &[key::all(key::CHANGE)], proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "increx", arity: -2, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::INCREX, increx::increx, Split::Single),
        doc: doc("8.8.0", "O(1)", "Adds an amount to a number within bounds, and optionally sets or clears its expiry.",
            "key [BYFLOAT float | BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] \
             [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]"),
        key_specs: &[key::all(key::CHANGE)], events: Some(increx::events), expiry: increx::expiry_option, ..PLAIN },
    Spec { name: "mget", arity: -2, flags: READONLY | FAST | RETURNS_VALUES, keys: KEYS, run: data(codes::MGET, mget, Split::PerKey(Merge::Array)),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Returns the string values of several keys atomically.", "key [key ...]"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "mset", arity: -3, flags: WRITE | DENYOOM | REPEATS_EVENTS, keys: PAIRS, run: data(codes::MSET, mset, Split::PerKey(Merge::Status)),
        doc: doc("1.0.1", "O(N), where N is the number of keys", "Sets several keys atomically.", "key value [key value ...]"),
        key_specs: &[key::all(key::REPLACE)], event: Some(event("set")), eventual: EventualUse::Overwrite, proof: ChangeProof::Ok, ..PLAIN },
    Spec { name: "msetex", arity: -4, flags: WRITE | DENYOOM | MOVABLE_KEYS | REPEATS_EVENTS, keys: NO_KEYS, run: in_steps(data_with_keys(codes::MSETEX, msetex::run, Split::Gather, msetex::visit_keys), &msetex::STEPS),
        doc: doc("8.4.0", "O(N), where N is the number of keys", "Sets several keys atomically, with a shared expiry.",
            "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]"),
        key_specs: &[key::counted_pairs(key::REPLACE, 1)],
        events: Some(|change| match change.expiry { _ if !change.exists => events![], Some(_) => events!["expire", "set"], None => events!["set"] }),
        expiry: msetex::expiry_option, ..PLAIN },
    Spec { name: "msetnx", arity: -3, flags: WRITE | DENYOOM | REPEATS_EVENTS, keys: PAIRS, run: data(codes::MSETNX, msetnx, Split::Gather),
        doc: doc("1.0.1", "O(N), where N is the number of keys", "Sets several keys atomically if none of them exists.", "key value [key value ...]"),
        key_specs: &[key::all(key::CREATE)], event: Some(event("set")), ..PLAIN },
    Spec { name: "psetex", arity: 4, flags: WRITE | DENYOOM, keys: KEY, run: data(codes::PSETEX, psetex, Split::Single),
        doc: doc("2.6.0", "O(1)", "Sets a string value with a TTL in milliseconds.", "key milliseconds value"),
        key_specs: &[key::all(key::REPLACE)], events: Some(|_| events!["set", "expire"]),
        expiry: |args| Some((Unit::Milliseconds, args.get(1))), eventual: EventualUse::Overwrite, proof: ChangeProof::Ok, ..PLAIN },
    Spec { name: "set", arity: -3, flags: WRITE | DENYOOM | RETURNS_VALUES, keys: KEY, run: data(codes::SET, set, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a key to a string, overwriting a value of any type.",
            "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]"),
        key_specs: &[key::all(key::VARIES).noted("RW and ACCESS due to the optional `GET` argument")], key_flags: Some(set_key_flags),
        events: Some(|change| match change.expiry { _ if !change.exists => events![], Some(_) => events!["set", "expire"], None => events!["set"] }),
        reads_key: |args, _| args.len() > 2 && has_word(args, b"get"),
        expiry: |args| if args.len() > 2 { expiry_option(args) } else { None }, eventual: EventualUse::OverwriteWithOptions,
        proof: ChangeProof::Ok, ..PLAIN },
    Spec { name: "setex", arity: 4, flags: WRITE | DENYOOM, keys: KEY, run: data(codes::SETEX, setex, Split::Single),
        doc: doc("2.0.0", "O(1)", "Sets a string value with a TTL in seconds.", "key seconds value"),
        key_specs: &[key::all(key::REPLACE)], events: Some(|_| events!["set", "expire"]),
        expiry: |args| Some((Unit::Seconds, args.get(1))), eventual: EventualUse::Overwrite, proof: ChangeProof::Ok, ..PLAIN },
    Spec { name: "setnx", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::SETNX, setnx, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a key if it does not exist.", "key value"),
        key_specs: &[key::all(key::CREATE)], event: Some(event("set")), proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "setrange", arity: 4, flags: WRITE | DENYOOM | GROWS_VALUES, keys: KEY, run: data(codes::SETRANGE, setrange, Split::Single),
        doc: doc("2.2.0", "O(N), where N is the length written", "Overwrites a string value from an offset, padding with zero bytes if needed.", "key offset value"),
        eventual: EventualUse::Value, padded_len: Some(|args| if args.get(2).is_empty() { 0 } else { required_len(args) }), ..PLAIN },
    Spec { name: "strlen", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::STRLEN, strlen, Split::Single),
        doc: doc("2.2.0", "O(1)", "Returns the length of a string value.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "substr", arity: 4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::SUBSTR, getrange, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the length read", "Returns a byte range of a string value.", "key start end"),
        eventual: EventualUse::Value, ..PLAIN },
];

const OVERFLOW: CommandError = CommandError::new(&"ERR increment or decrement would overflow");
const TOO_LONG: CommandError =
    CommandError::new(&"ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// Replies with the string at the first key, or nil.
#[inline]
fn get(call: &mut Call<'_>) -> CommandResult {
    match call.tables.get(call.table, call.hash, call.args.get(0)) {
        None => call.reply.nil(),
        Some(item) => call.reply.bulk_inlined(item.value().string()?),
    }
    Ok(())
}

fn strlen(call: &mut Call<'_>) -> CommandResult {
    let length = call.string_len()?;
    call.reply.count(length);
    Ok(())
}

fn getrange(call: &mut Call<'_>) -> CommandResult {
    let (start, end) = (parse_int(call.args.get(1)), parse_int(call.args.get(2)));
    let (Some(start), Some(end)) = (start, end) else { return Err(NOT_AN_INTEGER) };
    let item = call.tables.get(call.table, call.hash, call.args.get(0));
    let value = item.map_or(Ok(&[][..]), |item| item.value().string())?;
    call.reply.bulk(range(value, start, end));
    Ok(())
}

/// Returns the bytes from `start` to `end` inclusive. Negative positions count from the end.
fn range(value: &[u8], start: i64, end: i64) -> &[u8] {
    if start < 0 && end < 0 && start > end {
        return &[];
    }
    let length = value.len() as i64;
    let from_start = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let (start, end) = (from_start(start), from_start(end).min(length - 1));
    if start > end { &[] } else { &value[start as usize..=end as usize] }
}

fn mget(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    call.reply.limit_repetition();
    call.reply.array(args.len());
    for (index, key) in args.iter().enumerate() {
        let hash = call.hash_of(index);
        let item = call.tables.get(call.table, hash, key);
        call.reply.bulk_or_nil(item.and_then(|item| item.value().string().ok()));
    }
    Ok(())
}

/// The options of `SET`, `MSETEX` and `GETEX`.
#[derive(Default)]
struct SetOptions<'a> {
    when: When<'a>,
    get: bool,
    keep_ttl: bool,
    persist: bool,
    expiry: Option<(Unit, &'a [u8])>,
}

/// The condition under which `SET` writes the key.
#[derive(Clone, Copy, Default, PartialEq)]
enum When<'a> {
    #[default]
    Always,
    Absent,
    Present,
    /// The current value passes a comparison with this operand.
    Passes(ValueTest, &'a [u8]),
}

/// Parses the options of `SET`, or of `GETEX` if `getex` is set, starting at index `first`. Returns
/// `None` if they are invalid or conflict.
fn options(args: Args<'_>, first: usize, getex: bool) -> Option<SetOptions<'_>> {
    let mut options = SetOptions::default();
    let mut at = first;
    while at < args.len() {
        let arg = args.get(at);
        let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
        let unit = Unit::named(arg);
        let has_ttl_option = options.keep_ttl || options.persist;
        if let Some(unit) = unit {
            // As in Redis, the same unit may be repeated, and the last value wins.
            let other = options.expiry.is_some_and(|(before, _)| before != unit);
            if has_ttl_option || other || at + 1 == args.len() {
                return None;
            }
            options.expiry = Some((unit, args.get(at + 1)));
            at += 2;
            continue;
        }
        let free = options.expiry.is_none();
        match getex {
            true if is("persist") && free => options.persist = true,
            false if is("nx") && matches!(options.when, When::Always | When::Absent) => {
                options.when = When::Absent
            }
            false if is("xx") && matches!(options.when, When::Always | When::Present) => {
                options.when = When::Present
            }
            false if is("get") => options.get = true,
            false if is("keepttl") && free => options.keep_ttl = true,
            true => return None,
            false => {
                let comparison = ValueTest::named(arg).filter(|_| at + 1 < args.len())?;
                match options.when {
                    When::Always => {}
                    When::Passes(before, _) if before == comparison => {}
                    _ => return None,
                }
                at += 1;
                options.when = When::Passes(comparison, args.get(at));
            }
        }
        at += 1;
    }
    Some(options)
}

/// Returns the unit and the unparsed value of the expiry in the arguments of `SET`.
pub(super) fn expiry_option(args: Args<'_>) -> Option<(Unit, &[u8])> {
    options(args, 2, false)?.expiry
}

/// Returns whether an argument is an option that makes `SET` depend on the key's current state.
pub(super) fn is_condition(arg: &[u8]) -> bool {
    arg.eq_ignore_ascii_case(b"nx") || arg.eq_ignore_ascii_case(b"xx") || is_comparison(arg)
}

/// Returns whether an argument is `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
pub(super) fn is_comparison(arg: &[u8]) -> bool {
    ValueTest::named(arg).is_some()
}

/// Parses an expiry argument into an absolute time.
fn expiry(call: &Call<'_>, command: &str, (unit, number): (Unit, &[u8])) -> CommandResult<Millis> {
    let moment = unit.expires_at(integer(number)?, call.now);
    moment.ok_or_else(|| format!("ERR invalid expire time in '{command}' command").into())
}

/// Stores a value with an expiry, or removes the key if that time has passed. Either way the key
/// counts as written, even if it did not exist.
fn put_until(call: &mut Call<'_>, value: &[u8], moment: Millis) {
    if moment <= call.expiry_time() {
        call.tables.observers.touch(call.table, call.hash);
        call.remove();
    } else {
        call.put(value, Expires::At(moment));
    }
}

fn set(call: &mut Call<'_>) -> CommandResult {
    let value = call.args.get(1);
    if call.args.len() == 2 {
        call.put(value, Expires::Never);
        call.reply.ok();
        return Ok(());
    }
    let options = options(call.args, 2, false).ok_or(SYNTAX)?;
    let moment = options.expiry.map(|option| expiry(call, "set", option)).transpose()?;
    let refused = match options.when {
        When::Always => false,
        When::Absent => call.get().is_some(),
        When::Present => call.get().is_none(),
        When::Passes(comparison, operand) => !comparison.check(call, operand)?,
    };
    if options.get {
        get(call)?;
    }
    if refused {
        if !options.get {
            call.reply.nil();
        }
        return Ok(());
    }
    match moment {
        Some(moment) => put_until(call, value, moment),
        None if options.keep_ttl => call.put(value, Expires::Keep),
        None => call.put(value, Expires::Never),
    }
    if !options.get {
        call.reply.ok();
    }
    Ok(())
}

fn setnx(call: &mut Call<'_>) -> CommandResult {
    let absent = call.get().is_none();
    if absent {
        call.put(call.args.get(1), Expires::Never);
    }
    call.reply.int(i64::from(absent));
    Ok(())
}

fn setex(call: &mut Call<'_>) -> CommandResult {
    set_expiring(call, "setex", Unit::Seconds)
}

fn psetex(call: &mut Call<'_>) -> CommandResult {
    set_expiring(call, "psetex", Unit::Milliseconds)
}

fn set_expiring(call: &mut Call<'_>, command: &str, unit: Unit) -> CommandResult {
    let moment = expiry(call, command, (unit, call.args.get(1)))?;
    put_until(call, call.args.get(2), moment);
    call.reply.ok();
    Ok(())
}

fn getset(call: &mut Call<'_>) -> CommandResult {
    get(call)?;
    call.put(call.args.get(1), Expires::Never);
    Ok(())
}

fn getdel(call: &mut Call<'_>) -> CommandResult {
    get(call)?;
    call.remove();
    Ok(())
}

fn getex(call: &mut Call<'_>) -> CommandResult {
    let options = options(call.args, 1, true).ok_or(SYNTAX)?;
    let Some(item) = call.get() else {
        call.reply.nil();
        return Ok(());
    };
    let volatile = item.expires().is_some();
    item.value().string()?;
    let moment = options.expiry.map(|option| expiry(call, "getex", option)).transpose()?;
    get(call)?;
    let past =
        |moment| moment <= call.expiry_time() && options.expiry.is_some_and(|e| e.0.is_absolute());
    match moment {
        Some(moment) if past(moment) => {
            call.remove();
        }
        Some(_) => {
            call.tables.set_expiry(call.table, call.hash, call.args.get(0), moment);
        }
        None if options.persist && volatile => {
            call.tables.set_expiry(call.table, call.hash, call.args.get(0), None);
        }
        None => {}
    }
    Ok(())
}

fn mset(call: &mut Call<'_>) -> CommandResult {
    put_pairs(call);
    call.reply.ok();
    Ok(())
}

fn msetnx(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    for index in (0..args.len()).step_by(2) {
        let hash = call.hash_of(index);
        if call.tables.get(call.table, hash, args.get(index)).is_some() {
            call.reply.int(0);
            return Ok(());
        }
    }
    put_pairs(call);
    call.reply.int(1);
    Ok(())
}

fn put_pairs(call: &mut Call<'_>) {
    let args = call.args;
    for index in (0..args.len()).step_by(2) {
        let hash = call.hash_of(index);
        let (key, value) = (args.get(index), args.get(index + 1));
        call.tables.put(call.table, hash, key, value, Expires::Never);
    }
}

fn append(call: &mut Call<'_>) -> CommandResult {
    let suffix = call.args.get(1);
    let length = call.string_len()?;
    if length + suffix.len() > VALUE_BYTES_MAX {
        return Err(TOO_LONG);
    }
    reserve(length + suffix.len())?;
    let length = call.tables.append(call.table, call.hash, call.args.get(0), suffix);
    call.reply.count(length);
    Ok(())
}

fn setrange(call: &mut Call<'_>) -> CommandResult {
    let offset = integer(call.args.get(1))?;
    let offset = usize::try_from(offset).map_err(|_| "ERR offset is out of range")?;
    let value = call.args.get(2);
    let length = call.string_len()?;
    if value.is_empty() {
        call.reply.count(length);
        return Ok(());
    }
    let end = offset.saturating_add(value.len());
    if end > VALUE_BYTES_MAX {
        return Err(TOO_LONG);
    }
    if end > length {
        reserve(end)?;
    }
    let length = length.max(end);
    call.tables
        .range_mut(call.table, call.hash, call.args.get(0), offset..end)
        .copy_from_slice(value);
    call.reply.count(length);
    Ok(())
}

/// Returns the minimum length of the value after a `SETRANGE`, so that its growth is known before
/// it runs. Returns 0 if that would exceed the size limit, because the command then fails.
pub(super) fn required_len(args: Args<'_>) -> usize {
    let offset = parse_int(args.get(1)).and_then(|offset| usize::try_from(offset).ok());
    let end = offset.unwrap_or(0).saturating_add(args.get(2).len());
    if end > VALUE_BYTES_MAX { 0 } else { end }
}

fn incr(call: &mut Call<'_>) -> CommandResult {
    add(call, 1)
}

fn decr(call: &mut Call<'_>) -> CommandResult {
    add(call, -1)
}

fn incrby(call: &mut Call<'_>) -> CommandResult {
    add(call, integer(call.args.get(1))?)
}

fn decrby(call: &mut Call<'_>) -> CommandResult {
    let decrement = integer(call.args.get(1))?;
    add(call, decrement.checked_neg().ok_or("ERR decrement would overflow")?)
}

fn incrbyfloat(call: &mut Call<'_>) -> CommandResult {
    const NOT_A_FLOAT: CommandError = CommandError::new(&"ERR value is not a valid float");
    let increment = call.args.get(1);
    let item = call.tables.get(call.table, call.hash, call.args.get(0));
    let before = item.map_or(Ok(&b"0"[..]), |item| item.value().string())?;
    let numbers = [before, increment].map(Float::parse);
    let known = |(text, number): (&[u8], &Option<Float>)| number.is_some() || is_infinite(text);
    if ![before, increment].into_iter().zip(&numbers).all(known) {
        return Err(NOT_A_FLOAT);
    }
    let [before, increment] = numbers;
    let after = before.zip(increment).and_then(|(before, increment)| before.add(&increment));
    let after = after.ok_or("ERR increment would produce NaN or Infinity")?;
    let text = after.text();
    call.put(text.as_bytes(), Expires::Keep);
    call.tables.set_encoding(call.table, call.hash, call.args.get(0), Encoding::Float);
    call.reply.bulk(text.as_bytes());
    Ok(())
}

fn add(call: &mut Call<'_>, increment: i64) -> CommandResult {
    let before = match call.get() {
        None => 0,
        Some(item) => integer(item.value().string()?)?,
    };
    let after = before.checked_add(increment).ok_or(OVERFLOW)?;
    call.put(itoa::Buffer::new().format(after).as_bytes(), Expires::Keep);
    call.reply.int(after);
    Ok(())
}

fn set_key_flags(argv: Argv<'_>) -> key::KeyFlags {
    if argv.from(3).any(|arg| arg.eq_ignore_ascii_case(b"get")) {
        return key::CHANGE;
    }
    if argv.from(3).any(is_comparison) { key::ALTER } else { key::REPLACE }
}

fn getex_expiry(args: Args<'_>) -> Option<ExpiryArgument<'_>> {
    let options = 1..args.len().saturating_sub(1);
    options.filter_map(|at| Some((Unit::named(args.get(at))?, args.get(at + 1)))).next_back()
}

fn getex_events(change: &ChangedKey<'_>) -> KeyEvents {
    match change.exists {
        false => events!["del"],
        true if change.has(b"persist") => events!["persist"],
        true => events!["expire"],
    }
}
