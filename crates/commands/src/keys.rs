//! Generic key commands, which apply to values of any type.

use super::argv::integer;
use super::call::Call;
use super::command::{
    FAST, Merge, PLAIN, READONLY, READS_CLOCK, Spec, Split, WRITE, data, doc_of_group,
};
use super::error::{CommandResult, clip};
use super::key_spec::{KEY, KEYS};
use super::properties::{ChangeProof, EventualUse, Unit, VARYING};
use super::{codes, key_spec as key};
use quorate_base::ids::Millis;
use quorate_store::events::event;

doc_of_group!(Generic);

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "del", arity: -2, flags: WRITE, keys: KEYS, run: data(codes::DEL, del, Split::PerKey(Merge::Sum)),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Deletes keys and returns how many existed.", "key [key ...]"),
        key_specs: &[key::all(key::REMOVE)], eventual: EventualUse::Blind, proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "exists", arity: -2, flags: READONLY | FAST, keys: KEYS, run: data(codes::EXISTS, exists, Split::PerKey(Merge::Sum)),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Counts how many of the given keys exist, including repeats.", "key [key ...]"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Blind, ..PLAIN },
    Spec { name: "expire", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::EXPIRE, expire, Split::Single),
        doc: doc("1.0.0", "O(1)", "Sets a key's TTL in seconds.", "key seconds [NX | XX | GT | LT]"),
        expiry: |args| Some((Unit::Seconds, args.get(1))), eventual: EventualUse::Value, proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "expireat", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::EXPIREAT, expireat, Split::Single),
        doc: doc("1.2.0", "O(1)", "Sets a key's expiry as a Unix time in seconds.", "key unix-time-seconds [NX | XX | GT | LT]"),
        event: Some(event("expire")), expiry: |args| Some((Unit::UnixSeconds, args.get(1))), eventual: EventualUse::Value,
        proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "expiretime", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::EXPIRETIME, expiretime, Split::Single),
        doc: doc("7.0.0", "O(1)", "Returns a key's expiry as a Unix time in seconds.", "key"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "persist", arity: 2, flags: WRITE | FAST, keys: KEY, run: data(codes::PERSIST, persist, Split::Single),
        doc: doc("2.2.0", "O(1)", "Clears a key's expiry.", "key"),
        eventual: EventualUse::Value, proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "pexpire", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::PEXPIRE, pexpire, Split::Single),
        doc: doc("2.6.0", "O(1)", "Sets a key's TTL in milliseconds.", "key milliseconds [NX | XX | GT | LT]"),
        event: Some(event("expire")), expiry: |args| Some((Unit::Milliseconds, args.get(1))), eventual: EventualUse::Value,
        proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "pexpireat", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::PEXPIREAT, pexpireat, Split::Single),
        doc: doc("2.6.0", "O(1)", "Sets a key's expiry as a Unix time in milliseconds.", "key unix-time-milliseconds [NX | XX | GT | LT]"),
        event: Some(event("expire")), expiry: |args| Some((Unit::UnixMilliseconds, args.get(1))), eventual: EventualUse::Value,
        proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "pexpiretime", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::PEXPIRETIME, pexpiretime, Split::Single),
        doc: doc("7.0.0", "O(1)", "Returns a key's expiry as a Unix time in milliseconds.", "key"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "pttl", arity: 2, flags: READONLY | FAST | READS_CLOCK, keys: KEY, run: data(codes::PTTL, pttl, Split::Single),
        doc: doc("2.6.0", "O(1)", "Returns a key's remaining TTL in milliseconds.", "key"),
        tips: VARYING, eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "touch", arity: -2, flags: READONLY | FAST, keys: KEYS, run: data(codes::TOUCH, touch, Split::PerKey(Merge::Sum)),
        doc: doc("3.2.1", "O(N), where N is the number of keys", "Marks keys as accessed and returns how many exist.", "key [key ...]"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Blind, ..PLAIN },
    Spec { name: "ttl", arity: 2, flags: READONLY | FAST | READS_CLOCK, keys: KEY, run: data(codes::TTL, ttl, Split::Single),
        doc: doc("1.0.0", "O(1)", "Returns a key's remaining TTL in seconds.", "key"),
        tips: VARYING, eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "type", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::TYPE, type_of, Split::Single),
        doc: doc("1.0.0", "O(1)", "Returns the type of a key's value.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Blind, ..PLAIN },
    Spec { name: "unlink", arity: -2, flags: WRITE | FAST, keys: KEYS, run: data(codes::UNLINK, del, Split::PerKey(Merge::Sum)),
        doc: doc("4.0.0", "O(N), where N is the number of keys", "Deletes keys and returns how many existed.", "key [key ...]"),
        key_specs: &[key::all(key::REMOVE)], event: Some(event("del")), eventual: EventualUse::Blind, proof: ChangeProof::NonZero, ..PLAIN },
];

fn del(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let mut removed = 0;
    for (index, key) in args.iter().enumerate() {
        let hash = call.hash_of(index);
        removed += i64::from(call.tables.remove(call.table, hash, key));
    }
    call.reply.int(removed);
    Ok(())
}

fn exists(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let mut found = 0;
    for (index, key) in args.iter().enumerate() {
        let hash = call.hash_of(index);
        found += i64::from(call.tables.peek(call.table, hash, key).is_some());
    }
    call.reply.int(found);
    Ok(())
}

fn touch(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let mut found = 0;
    for (index, key) in args.iter().enumerate() {
        let hash = call.hash_of(index);
        found += i64::from(call.tables.get(call.table, hash, key).is_some());
    }
    call.reply.int(found);
    Ok(())
}

fn type_of(call: &mut Call<'_>) -> CommandResult {
    let name = call.peek().map_or("none", |item| item.encoding().value_type().name());
    call.reply.simple(name);
    Ok(())
}

fn persist(call: &mut Call<'_>) -> CommandResult {
    let volatile = call.get().is_some_and(|item| item.expires().is_some());
    if volatile {
        call.tables.set_expiry(call.table, call.hash, call.args.get(0), None);
    }
    call.reply.int(i64::from(volatile));
    Ok(())
}

/// The format in which a command reports a key's expiry.
enum TtlFormat {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

fn ttl(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, TtlFormat::Seconds)
}

fn pttl(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, TtlFormat::Milliseconds)
}

fn expiretime(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, TtlFormat::UnixSeconds)
}

fn pexpiretime(call: &mut Call<'_>) -> CommandResult {
    reply_expiry(call, TtlFormat::UnixMilliseconds)
}

fn reply_expiry(call: &mut Call<'_>, ttl_format: TtlFormat) -> CommandResult {
    let now = call.now;
    // Round to the nearest second, so that a key that was just given 10 seconds reports 10.
    let seconds = |ms: u64| ms.saturating_add(500) / 1000;
    let format = |Millis(at)| match ttl_format {
        TtlFormat::Seconds => seconds(at.saturating_sub(now.0)),
        TtlFormat::Milliseconds => at.saturating_sub(now.0),
        TtlFormat::UnixSeconds => seconds(at),
        TtlFormat::UnixMilliseconds => at,
    };
    let expiry = call.peek().map_or(-2, |item| item.expires().map_or(-1, |at| format(at) as i64));
    call.reply.int(expiry);
    Ok(())
}

fn expire(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "expire", 1000, true)
}

fn pexpire(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "pexpire", 1, true)
}

fn expireat(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "expireat", 1000, false)
}

fn pexpireat(call: &mut Call<'_>) -> CommandResult {
    set_expiry(call, "pexpireat", 1, false)
}

/// The conditions under which a key's expiry is set.
#[derive(Default)]
struct ExpireConditions {
    /// `NX`: the key has no expiry.
    absent: bool,
    /// `XX`: the key has an expiry.
    present: bool,
    /// `GT`: the new expiry is later than the current one. No expiry counts as infinitely late.
    later: bool,
    /// `LT`: the new expiry is earlier than the current one, or the key has no expiry.
    earlier: bool,
}

fn conditions(call: &Call<'_>) -> CommandResult<ExpireConditions> {
    let mut conditions = ExpireConditions::default();
    for arg in call.args.iter().skip(2) {
        let condition = match () {
            () if arg.eq_ignore_ascii_case(b"nx") => &mut conditions.absent,
            () if arg.eq_ignore_ascii_case(b"xx") => &mut conditions.present,
            () if arg.eq_ignore_ascii_case(b"gt") => &mut conditions.later,
            () if arg.eq_ignore_ascii_case(b"lt") => &mut conditions.earlier,
            () => return Err([b"ERR Unsupported option ", clip(arg, usize::MAX)].concat().into()),
        };
        *condition = true;
    }
    let ExpireConditions { absent, present, later, earlier } = conditions;
    if absent && (present || later || earlier) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if later && earlier {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    Ok(conditions)
}

fn set_expiry(call: &mut Call<'_>, command: &str, unit: i64, relative: bool) -> CommandResult {
    let conditions = conditions(call)?;
    let number = integer(call.args.get(1))?;
    let base = if relative { call.now.0 } else { 0 };
    let moment = number.checked_mul(unit).and_then(|number| number.checked_add_unsigned(base));
    let Some(moment) = moment else {
        return Err(format!("ERR invalid expire time in '{command}' command").into());
    };
    let Some(before) = call.get().map(|item| item.expires()) else {
        call.reply.int(0);
        return Ok(());
    };
    let refused = match before {
        None => conditions.present || conditions.later,
        Some(Millis(before)) => {
            // A time before 1970 is earlier than any stored expiry.
            let order = u64::try_from(moment).map_or(std::cmp::Ordering::Less, |m| m.cmp(&before));
            conditions.absent
                || conditions.later && order.is_le()
                || conditions.earlier && order.is_ge()
        }
    };
    if refused {
        call.reply.int(0);
        return Ok(());
    }
    let moment = u64::try_from(moment).unwrap_or(0);
    if moment <= call.expiry_time().0 {
        call.remove();
    } else {
        call.tables.set_expiry(call.table, call.hash, call.args.get(0), Some(Millis(moment)));
    }
    call.reply.int(1);
    Ok(())
}
