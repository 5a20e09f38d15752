//! String commands.

mod compare;
pub(super) mod msetex;

use super::float::{Float, is_infinite};
use super::spec::{
    CommandGroup, DENYOOM, Doc, FAST, GROWS_VALUES, KEY, KEYS, MOVABLE_KEYS, Merge, NO_KEYS, PAIRS,
    READONLY, RETURNS_VALUES, SCANS_VALUES, Spec, Split, WRITE, data, data_with_keys, in_steps,
};
use super::{Call, NOT_AN_INTEGER, SYNTAX, VALUE_BYTES_MAX, WRONG_TYPE, fallible};
use compare::Comparison;
use quorate_base::ids::Millis;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::tables::{Encoding, Expires};
use quorate_store::value::WrongType;

const fn doc(
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
    syntax: &'static str,
) -> Doc {
    Doc { group: CommandGroup::String, since, complexity, summary, syntax }
}

/// The opcode of `SET`.
pub(super) const SET: u16 = 16;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "append", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(1, append, Split::Single),
        doc: doc("2.0.0", "O(1)", "Appends to a string value. A missing key counts as empty.", "key value") },
    Spec { name: "decr", arity: 2, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(2, decr, Split::Single),
        doc: doc("1.0.0", "O(1)", "Subtracts 1 from an integer value. A missing key counts as 0.", "key") },
    Spec { name: "decrby", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(3, decrby, Split::Single),
        doc: doc("1.0.0", "O(1)", "Subtracts an amount from an integer value. A missing key counts as 0.", "key decrement") },
    Spec { name: "delex", arity: -2, flags: WRITE | FAST, keys: KEY, run: data(30, fallible!(compare::delex), Split::Single),
        doc: doc("8.4.0", "O(N), where N is the length compared", "Deletes a key, optionally only if its value or digest passes a comparison.",
            "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]") },
    Spec { name: "delifeq", arity: 3, flags: WRITE | FAST, keys: KEY, run: data(31, fallible!(compare::delifeq), Split::Single),
        doc: doc("9.0.0", "O(N), where N is the length compared", "Deletes a key if it holds the given string.", "key value") },
    Spec { name: "digest", arity: 2, flags: READONLY | FAST | SCANS_VALUES, keys: KEY, run: data(32, fallible!(compare::digest), Split::Single),
        doc: doc("8.4.0", "O(N), where N is the length of the string", "Returns the XXH3 hash of a string value, in hexadecimal.", "key") },
    Spec { name: "get", arity: 2, flags: READONLY | FAST | RETURNS_VALUES, keys: KEY, run: data(4, get, Split::Single),
        doc: doc("1.0.0", "O(1)", "Returns a key's string value.", "key") },
    Spec { name: "getdel", arity: 2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(5, getdel, Split::Single),
        doc: doc("6.2.0", "O(1)", "Returns a string value and deletes the key.", "key") },
    Spec { name: "getex", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(6, getex, Split::Single),
        doc: doc("6.2.0", "O(1)", "Returns a string value and optionally sets or clears its expiry.",
            "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]") },
    Spec { name: "getrange", arity: 4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(7, getrange, Split::Single),
        doc: doc("2.4.0", "O(N), where N is the length read", "Returns a byte range of a string value.", "key start end") },
    Spec { name: "getset", arity: 3, flags: WRITE | DENYOOM | FAST | RETURNS_VALUES, keys: KEY, run: data(8, getset, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a string value and returns the previous one.", "key value") },
    Spec { name: "incr", arity: 2, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(9, incr, Split::Single),
        doc: doc("1.0.0", "O(1)", "Adds 1 to an integer value. A missing key counts as 0.", "key") },
    Spec { name: "incrby", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(10, incrby, Split::Single),
        doc: doc("1.0.0", "O(1)", "Adds an amount to an integer value. A missing key counts as 0.", "key increment") },
    Spec { name: "incrbyfloat", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(11, incrbyfloat, Split::Single),
        doc: doc("2.6.0", "O(1)", "Adds a floating-point number to a value. A missing key counts as 0.", "key increment") },
    Spec { name: "mget", arity: -2, flags: READONLY | FAST | RETURNS_VALUES, keys: KEYS, run: data(12, mget, Split::PerKey(Merge::Array)),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Returns the string values of several keys atomically.", "key [key ...]") },
    Spec { name: "mset", arity: -3, flags: WRITE | DENYOOM, keys: PAIRS, run: data(13, mset, Split::PerKey(Merge::Status)),
        doc: doc("1.0.1", "O(N), where N is the number of keys", "Sets several keys atomically.", "key value [key value ...]") },
    Spec { name: "msetex", arity: -4, flags: WRITE | DENYOOM | MOVABLE_KEYS, keys: NO_KEYS, run: in_steps(data_with_keys(33, fallible!(msetex::run), Split::Gather, msetex::visit_keys), &msetex::STEPS),
        doc: doc("8.4.0", "O(N), where N is the number of keys", "Sets several keys atomically, with a shared expiry.",
            "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]") },
    Spec { name: "msetnx", arity: -3, flags: WRITE | DENYOOM, keys: PAIRS, run: data(14, msetnx, Split::Gather),
        doc: doc("1.0.1", "O(N), where N is the number of keys", "Sets several keys atomically if none of them exists.", "key value [key value ...]") },
    Spec { name: "psetex", arity: 4, flags: WRITE | DENYOOM, keys: KEY, run: data(15, psetex, Split::Single),
        doc: doc("2.6.0", "O(1)", "Sets a string value with a TTL in milliseconds.", "key milliseconds value") },
    Spec { name: "set", arity: -3, flags: WRITE | DENYOOM | RETURNS_VALUES, keys: KEY, run: data(SET, set, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a key to a string, overwriting a value of any type.",
            "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]") },
    Spec { name: "setex", arity: 4, flags: WRITE | DENYOOM, keys: KEY, run: data(17, setex, Split::Single),
        doc: doc("2.0.0", "O(1)", "Sets a string value with a TTL in seconds.", "key seconds value") },
    Spec { name: "setnx", arity: 3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(18, setnx, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a key if it does not exist.", "key value") },
    Spec { name: "setrange", arity: 4, flags: WRITE | DENYOOM | GROWS_VALUES, keys: KEY, run: data(19, setrange, Split::Single),
        doc: doc("2.2.0", "O(N), where N is the length written", "Overwrites a string value from an offset, padding with zero bytes if needed.", "key offset value") },
    Spec { name: "strlen", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(20, strlen, Split::Single),
        doc: doc("2.2.0", "O(1)", "Returns the length of a string value.", "key") },
    Spec { name: "substr", arity: 4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(21, getrange, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the length read", "Returns a byte range of a string value.", "key start end") },
];

const OVERFLOW: &str = "ERR increment or decrement would overflow";
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

fn get(call: &mut Call<'_>) {
    reply_string(call);
}

/// Replies with the string at the first key, or nil. If the key holds another type, writes a
/// `WRONGTYPE` error and returns false.
#[inline]
fn reply_string(call: &mut Call<'_>) -> bool {
    match call.tables.get(call.table, call.hash, call.args.get(0)) {
        None => call.reply.nil(),
        Some(item) => match item.value().string() {
            Ok(value) => call.reply.bulk(value),
            Err(WrongType) => {
                call.reply.error(WRONG_TYPE);
                return false;
            }
        },
    }
    true
}

fn strlen(call: &mut Call<'_>) {
    let Some(length) = call.string_len() else { return };
    call.reply.count(length);
}

fn getrange(call: &mut Call<'_>) {
    let (start, end) = (parse_int(call.args.get(1)), parse_int(call.args.get(2)));
    let (Some(start), Some(end)) = (start, end) else { return call.reply.error(NOT_AN_INTEGER) };
    let item = call.tables.get(call.table, call.hash, call.args.get(0));
    let Ok(value) = item.map_or(Ok(&[][..]), |item| item.value().string()) else {
        return call.reply.error(WRONG_TYPE);
    };
    call.reply.bulk(range(value, start, end));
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

fn mget(call: &mut Call<'_>) {
    let args = call.args;
    call.reply.limit_repetition();
    call.reply.array(args.len());
    for (index, key) in args.iter().enumerate() {
        let hash = call.hash_of(index);
        let item = call.tables.get(call.table, hash, key);
        call.reply.bulk_or_nil(item.and_then(|item| item.value().string().ok()));
    }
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
    Passes(Comparison, &'a [u8]),
}

/// The unit of an expiry argument.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Unit {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl Unit {
    /// Parses the option `EX`, `PX`, `EXAT` or `PXAT`.
    pub(super) fn named(arg: &[u8]) -> Option<Unit> {
        let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
        match () {
            () if is("ex") => Some(Unit::Seconds),
            () if is("px") => Some(Unit::Milliseconds),
            () if is("exat") => Some(Unit::UnixSeconds),
            () if is("pxat") => Some(Unit::UnixMilliseconds),
            () => None,
        }
    }

    /// Returns the option that [`Unit::named`] parses.
    fn name(self) -> &'static str {
        match self {
            Unit::Seconds => "ex",
            Unit::Milliseconds => "px",
            Unit::UnixSeconds => "exat",
            Unit::UnixMilliseconds => "pxat",
        }
    }

    /// Converts `number` to an absolute expiry time. Returns `None` if it is not positive or
    /// overflows, using the same checks as Redis.
    pub(super) fn expires_at(self, number: i64, now: Millis) -> Option<Millis> {
        let scaled = match self {
            Unit::Seconds | Unit::UnixSeconds => number.checked_mul(1000)?,
            Unit::Milliseconds | Unit::UnixMilliseconds => number,
        };
        let moment = match self {
            Unit::Seconds | Unit::Milliseconds => scaled.checked_add_unsigned(now.0)?,
            Unit::UnixSeconds | Unit::UnixMilliseconds => scaled,
        };
        (number > 0).then_some(Millis(moment as u64))
    }

    pub(super) fn is_absolute(self) -> bool {
        matches!(self, Unit::UnixSeconds | Unit::UnixMilliseconds)
    }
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
                let comparison = Comparison::named(arg).filter(|_| at + 1 < args.len())?;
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
    Comparison::named(arg).is_some()
}

/// Parses an expiry argument into an absolute time. If it is invalid, writes the error and returns
/// `None`.
fn expiry(call: &mut Call<'_>, command: &str, unit: Unit, number: &[u8]) -> Option<Millis> {
    let Some(number) = parse_int(number) else {
        call.reply.error(NOT_AN_INTEGER);
        return None;
    };
    let moment = unit.expires_at(number, call.now);
    if moment.is_none() {
        call.reply.error(&format!("ERR invalid expire time in '{command}' command"));
    }
    moment
}

/// Stores a value with an expiry, or removes the key if that time has passed. Either way the key
/// counts as written, even if it did not exist.
fn put_until(call: &mut Call<'_>, value: &[u8], moment: Millis) {
    if moment <= call.expiry_time() {
        call.tables.touch(call.table, call.hash);
        call.remove();
    } else {
        call.put(value, Expires::At(moment));
    }
}

fn set(call: &mut Call<'_>) {
    let value = call.args.get(1);
    if call.args.len() == 2 {
        call.put(value, Expires::Never);
        return call.reply.ok();
    }
    let Some(options) = options(call.args, 2, false) else { return call.reply.error(SYNTAX) };
    let moment = match options.expiry {
        None => None,
        Some((unit, number)) => match expiry(call, "set", unit, number) {
            None => return,
            moment => moment,
        },
    };
    let refused = match options.when {
        When::Always => false,
        When::Absent => call.get().is_some(),
        When::Present => call.get().is_none(),
        When::Passes(..) if call.is_redis_7_0() => return call.reply.error(SYNTAX),
        When::Passes(comparison, operand) => match comparison.check(call, operand) {
            Ok(passes) => !passes,
            Err(error) => return call.reply.error(error),
        },
    };
    if options.get && !reply_string(call) {
        return;
    }
    if refused {
        if !options.get {
            call.reply.nil();
        }
        return;
    }
    match moment {
        Some(moment) => put_until(call, value, moment),
        None if options.keep_ttl => call.put(value, Expires::Keep),
        None => call.put(value, Expires::Never),
    }
    if !options.get {
        call.reply.ok();
    }
}

fn setnx(call: &mut Call<'_>) {
    let absent = call.get().is_none();
    if absent {
        call.put(call.args.get(1), Expires::Never);
    }
    call.reply.int(i64::from(absent));
}

fn setex(call: &mut Call<'_>) {
    set_expiring(call, "setex", Unit::Seconds);
}

fn psetex(call: &mut Call<'_>) {
    set_expiring(call, "psetex", Unit::Milliseconds);
}

fn set_expiring(call: &mut Call<'_>, command: &str, unit: Unit) {
    let Some(moment) = expiry(call, command, unit, call.args.get(1)) else { return };
    put_until(call, call.args.get(2), moment);
    call.reply.ok();
}

fn getset(call: &mut Call<'_>) {
    if reply_string(call) {
        call.put(call.args.get(1), Expires::Never);
    }
}

fn getdel(call: &mut Call<'_>) {
    if reply_string(call) {
        call.remove();
    }
}

fn getex(call: &mut Call<'_>) {
    let Some(options) = options(call.args, 1, true) else { return call.reply.error(SYNTAX) };
    let Some(item) = call.get() else { return call.reply.nil() };
    let volatile = item.expires().is_some();
    if item.value().string().is_err() {
        return call.reply.error(WRONG_TYPE);
    }
    let moment = match options.expiry {
        None => None,
        Some((unit, number)) => match expiry(call, "getex", unit, number) {
            None => return,
            moment => moment,
        },
    };
    get(call);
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
}

fn mset(call: &mut Call<'_>) {
    put_pairs(call);
    call.reply.ok();
}

fn msetnx(call: &mut Call<'_>) {
    let args = call.args;
    for index in (0..args.len()).step_by(2) {
        let hash = call.hash_of(index);
        if call.tables.get(call.table, hash, args.get(index)).is_some() {
            return call.reply.int(0);
        }
    }
    put_pairs(call);
    call.reply.int(1);
}

fn put_pairs(call: &mut Call<'_>) {
    let args = call.args;
    for index in (0..args.len()).step_by(2) {
        let hash = call.hash_of(index);
        let (key, value) = (args.get(index), args.get(index + 1));
        call.tables.put(call.table, hash, key, value, Expires::Never);
    }
}

fn append(call: &mut Call<'_>) {
    let suffix = call.args.get(1);
    let Some(length) = call.string_len() else { return };
    if length + suffix.len() > VALUE_BYTES_MAX {
        return call.reply.error(TOO_LONG);
    }
    let length = call.tables.append(call.table, call.hash, call.args.get(0), suffix);
    call.reply.count(length);
}

fn setrange(call: &mut Call<'_>) {
    let Some(offset) = parse_int(call.args.get(1)) else {
        return call.reply.error(NOT_AN_INTEGER);
    };
    let Ok(offset) = usize::try_from(offset) else {
        return call.reply.error("ERR offset is out of range");
    };
    let value = call.args.get(2);
    let Some(length) = call.string_len() else { return };
    if value.is_empty() {
        return call.reply.count(length);
    }
    let end = offset.saturating_add(value.len());
    if end > VALUE_BYTES_MAX {
        return call.reply.error(TOO_LONG);
    }
    let length = length.max(end);
    let bytes = call.tables.value_mut(call.table, call.hash, call.args.get(0), length);
    bytes[offset..end].copy_from_slice(value);
    call.reply.count(length);
}

/// Returns the minimum length of the value after a `SETRANGE`, so that its growth is known before
/// it runs. Returns 0 if that would exceed the size limit, because the command then fails.
pub(super) fn required_len(args: Args<'_>) -> usize {
    let offset = parse_int(args.get(1)).and_then(|offset| usize::try_from(offset).ok());
    let end = offset.unwrap_or(0).saturating_add(args.get(2).len());
    if end > VALUE_BYTES_MAX { 0 } else { end }
}

fn incr(call: &mut Call<'_>) {
    add(call, 1);
}

fn decr(call: &mut Call<'_>) {
    add(call, -1);
}

fn incrby(call: &mut Call<'_>) {
    match parse_int(call.args.get(1)) {
        Some(increment) => add(call, increment),
        None => call.reply.error(NOT_AN_INTEGER),
    }
}

fn decrby(call: &mut Call<'_>) {
    match parse_int(call.args.get(1)) {
        Some(i64::MIN) => call.reply.error("ERR decrement would overflow"),
        Some(decrement) => add(call, -decrement),
        None => call.reply.error(NOT_AN_INTEGER),
    }
}

fn incrbyfloat(call: &mut Call<'_>) {
    const NOT_A_FLOAT: &str = "ERR value is not a valid float";
    let increment = call.args.get(1);
    let item = call.tables.get(call.table, call.hash, call.args.get(0));
    let Ok(before) = item.map_or(Ok(&b"0"[..]), |item| item.value().string()) else {
        return call.reply.error(WRONG_TYPE);
    };
    let numbers = [before, increment].map(Float::parse);
    let known = |(text, number): (&[u8], &Option<Float>)| number.is_some() || is_infinite(text);
    if ![before, increment].into_iter().zip(&numbers).all(known) {
        return call.reply.error(NOT_A_FLOAT);
    }
    let [before, increment] = numbers;
    let after = before.zip(increment).and_then(|(before, increment)| before.add(&increment));
    let Some(after) = after else {
        return call.reply.error("ERR increment would produce NaN or Infinity");
    };
    let text = after.text();
    call.put(text.as_bytes(), Expires::Keep);
    call.tables.set_encoding(call.table, call.hash, call.args.get(0), Encoding::Float);
    call.reply.bulk(text.as_bytes());
}

fn add(call: &mut Call<'_>, increment: i64) {
    let before = match call.get().map(|item| item.value().string()) {
        None => Some(0),
        Some(Ok(value)) => parse_int(value),
        Some(Err(WrongType)) => return call.reply.error(WRONG_TYPE),
    };
    let Some(before) = before else {
        return call.reply.error(NOT_AN_INTEGER);
    };
    let Some(after) = before.checked_add(increment) else { return call.reply.error(OVERFLOW) };
    call.put(itoa::Buffer::new().format(after).as_bytes(), Expires::Keep);
    call.reply.int(after);
}
