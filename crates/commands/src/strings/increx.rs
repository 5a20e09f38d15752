//! `INCREX`: an increment within bounds, with an expiry. It suits rate limiters:
//!
//! ```text
//! INCREX hits:7 UBOUND 100 EX 60 ENX    replies [1, 1], ..., [100, 1], and then [100, 0]
//! ```
//!
//! The reply is the new value and the increment that was applied. A result outside the bounds
//! changes nothing, not even the expiry, unless `SATURATE` replaces it by the nearest bound.

use super::{expiry, put_until};
use crate::call::Call;
use crate::error::{CommandResult, NOT_AN_INTEGER, SYNTAX};
use crate::float::{Float, is_infinite};
use crate::properties::{ChangedKey, ExpiryArgument, KeyEvents, Unit, events};
use crate::reply::Reply;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::tables::{Encoding, Expires};

/// The options, with their numbers not yet parsed, because `BYFLOAT` may follow the bounds.
#[derive(Default)]
struct IncrexOptions<'a> {
    by_int: Option<&'a [u8]>,
    by_float: Option<&'a [u8]>,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturate: bool,
    expiry: Option<ExpiryArgument<'a>>,
    persist: bool,
    /// Whether an existing expiry is retained (`ENX`).
    keeps_expiry: bool,
}

impl<'a> IncrexOptions<'a> {
    /// Returns `None` if an option is unknown, repeated or in conflict with another.
    fn parse(args: Args<'a>) -> Option<IncrexOptions<'a>> {
        let mut options = IncrexOptions::default();
        let mut rest = args.iter().skip(1);
        while let Some(arg) = rest.next() {
            let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
            let is_repeated = match () {
                () if is("byint") => options.by_int.replace(rest.next()?).is_some(),
                () if is("byfloat") => options.by_float.replace(rest.next()?).is_some(),
                () if is("lbound") => options.lower.replace(rest.next()?).is_some(),
                () if is("ubound") => options.upper.replace(rest.next()?).is_some(),
                () if is("saturate") => std::mem::replace(&mut options.saturate, true),
                () if is("persist") => std::mem::replace(&mut options.persist, true),
                () if is("enx") => std::mem::replace(&mut options.keeps_expiry, true),
                () => options.expiry.replace((Unit::named(arg)?, rest.next()?)).is_some(),
            };
            if is_repeated {
                return None;
            }
        }
        let has_conflict = options.by_int.and(options.by_float).is_some()
            || options.persist && (options.expiry.is_some() || options.keeps_expiry);
        (!has_conflict).then_some(options)
    }
}

/// The arithmetic of `BYINT` or of `BYFLOAT`.
trait Counter: Sized + Clone + PartialOrd {
    /// The completion of the error for an argument that cannot be parsed.
    const INVALID: &str;
    /// The encoding of the stored value, if its text does not imply it.
    const ENCODING: Option<Encoding>;
    /// Returns the least and the greatest value.
    fn limits() -> [Self; 2];
    fn zero() -> Self;
    fn parse_bound(text: &[u8]) -> Option<Self>;
    fn parse_increment(text: &[u8]) -> CommandResult<Self>;
    fn parse_value(text: &[u8]) -> CommandResult<Self>;
    /// Returns the sum or the difference, or `None` on overflow.
    fn plus(&self, other: &Self) -> Option<Self>;
    fn minus(&self, other: &Self) -> Option<Self>;
    fn text(&self) -> String;
    fn put(&self, reply: &mut Reply<'_>);
}

impl Counter for i64 {
    const INVALID: &str = "is not an integer or out of range";
    const ENCODING: Option<Encoding> = None;

    fn limits() -> [i64; 2] {
        [i64::MIN, i64::MAX]
    }

    fn zero() -> i64 {
        0
    }

    fn parse_bound(text: &[u8]) -> Option<i64> {
        parse_int(text)
    }

    fn parse_increment(text: &[u8]) -> CommandResult<i64> {
        Ok(parse_int(text).ok_or("ERR Increment is not an integer or out of range")?)
    }

    fn parse_value(text: &[u8]) -> CommandResult<i64> {
        parse_int(text).ok_or(NOT_AN_INTEGER)
    }

    fn plus(&self, other: &i64) -> Option<i64> {
        self.checked_add(*other)
    }

    fn minus(&self, other: &i64) -> Option<i64> {
        self.checked_sub(*other)
    }

    fn text(&self) -> String {
        self.to_string()
    }

    fn put(&self, reply: &mut Reply<'_>) {
        reply.int(*self);
    }
}

impl Counter for Float {
    const INVALID: &str = "is not a valid float";
    const ENCODING: Option<Encoding> = Some(Encoding::Float);

    fn limits() -> [Float; 2] {
        [Float::MAX.negated(), Float::MAX]
    }

    fn zero() -> Float {
        Float::ZERO
    }

    fn parse_bound(text: &[u8]) -> Option<Float> {
        let limit = if text.starts_with(b"-") { Float::MAX.negated() } else { Float::MAX };
        if is_infinite(text) { Some(limit) } else { Float::parse(text) }
    }

    fn parse_increment(text: &[u8]) -> CommandResult<Float> {
        Float::parse(text).ok_or_else(|| match is_infinite(text) {
            true => "ERR BYFLOAT increment cannot be Infinity".into(),
            false => "ERR Increment is not a valid float".into(),
        })
    }

    fn parse_value(text: &[u8]) -> CommandResult<Float> {
        Float::parse(text).ok_or_else(|| match is_infinite(text) {
            true => "ERR value cannot be Infinity".into(),
            false => "ERR value is not a valid float".into(),
        })
    }

    fn plus(&self, other: &Float) -> Option<Float> {
        self.add(other)
    }

    fn minus(&self, other: &Float) -> Option<Float> {
        self.add(&other.negated())
    }

    fn text(&self) -> String {
        Float::text(self)
    }

    fn put(&self, reply: &mut Reply<'_>) {
        reply.double_text(Float::text(self).as_bytes());
    }
}

pub(super) fn increx(call: &mut Call<'_>) -> CommandResult {
    let options = IncrexOptions::parse(call.args).ok_or(SYNTAX)?;
    match options.by_float {
        Some(increment) => apply::<Float>(call, &options, increment),
        None => apply::<i64>(call, &options, options.by_int.unwrap_or(b"1")),
    }
}

fn apply<N: Counter>(
    call: &mut Call<'_>,
    options: &IncrexOptions<'_>,
    increment: &[u8],
) -> CommandResult {
    let increment = N::parse_increment(increment)?;
    // An infinite bound is stored as the nearest finite value, with a sign that orders it beyond
    // that value. A finite bound has the sign 0.
    let bound = |name: &str, text: Option<&[u8]>, limit: N| -> CommandResult<(N, i8)> {
        let Some(text) = text else { return Ok((limit, 0)) };
        let value = N::parse_bound(text).ok_or_else(|| format!("ERR {name} {}", N::INVALID))?;
        let sign = if text.starts_with(b"-") { -1 } else { 1 };
        Ok((value, if is_infinite(text) { sign } else { 0 }))
    };
    let [least, greatest] = N::limits();
    let lower = bound("LBOUND", options.lower, least)?;
    let upper = bound("UBOUND", options.upper, greatest)?;
    if lower > upper {
        return Err("ERR LBOUND can't be greater than UBOUND".into());
    }
    if options.keeps_expiry && options.expiry.is_none() {
        return Err("ERR ENX flag requires an expiration".into());
    }
    let moment = options.expiry.map(|option| expiry(call, "increx", option)).transpose()?;
    let (before, has_expiry) = match call.get() {
        Some(item) => (N::parse_value(item.value().string()?)?, item.expires().is_some()),
        None => (N::zero(), false),
    };
    let ((after, infinity), is_inside) = match before.plus(&increment) {
        Some(sum) if sum < lower.0 => (lower, false),
        Some(sum) if sum > upper.0 => (upper, false),
        Some(sum) => ((sum, 0), true),
        None if increment < N::zero() => (lower, false),
        None => (upper, false),
    };
    if !is_inside && !options.saturate {
        put_result(&mut call.reply, &before, &N::zero());
        return Ok(());
    }
    if infinity != 0 {
        return Err("ERR applied increment would be Infinity".into());
    }
    let applied = after.minus(&before).ok_or("ERR applied increment would overflow")?;
    let text = after.text();
    match moment.filter(|_| !(options.keeps_expiry && has_expiry)) {
        Some(moment) => put_until(call, text.as_bytes(), moment),
        None if options.persist => call.put(text.as_bytes(), Expires::Never),
        None => call.put(text.as_bytes(), Expires::Keep),
    }
    if let Some(encoding) = N::ENCODING {
        call.tables.set_encoding(call.table, call.hash, call.args.get(0), encoding);
    }
    put_result(&mut call.reply, &after, &applied);
    Ok(())
}

fn put_result<N: Counter>(reply: &mut Reply<'_>, value: &N, applied: &N) {
    reply.array(2);
    value.put(reply);
    applied.put(reply);
}

pub(super) fn expiry_option(args: Args<'_>) -> Option<ExpiryArgument<'_>> {
    IncrexOptions::parse(args)?.expiry
}

pub(super) fn events(change: &ChangedKey<'_>) -> KeyEvents {
    if !change.exists {
        return events![];
    }
    let mut events =
        if change.has(b"byfloat") { events!["incrbyfloat"] } else { events!["incrby"] };
    if change.expiry.is_some() && !(change.had_expiry && change.has(b"enx")) {
        events.extend(events!["expire"]);
    } else if change.had_expiry && change.has(b"persist") {
        events.extend(events!["persist"]);
    }
    events
}
