//! The blocking list and sorted set commands.
//!
//! The handlers never block. If the keys are empty, they reply nil, which is also the behaviour
//! inside `MULTI` and scripts. The client's session does the waiting ([`blocked`](super::blocked)).

use super::call::Call;
use super::command::{
    BLOCKING, CommandGroup, DENYOOM, Doc, FAST, Flags, MOVABLE_KEYS, MOVES_ELEMENT, PLAIN,
    PUSHES_FIRST, RETURNS_VALUES, Spec, Split, WRITE, counted, counted_keys, data, data_with_keys,
    in_steps,
};
use super::error::{CommandError, CommandResult};
use super::float::{Float, is_infinite};
use super::key_spec::{Keys, NO_KEYS, TWO_KEYS};
use super::lists::{self, MultiPop, list_end, move_events, move_one, pop_some, steps};
use super::properties::{BlockingForm, PoppedType, events};
use super::sorted_sets::{self, PopOptions, ScoreEnd, reply_popped};
use super::{codes, key_spec as key};
use quorate_store::events::event;
use quorate_store::list::ListEnd;
use quorate_store::value::ValueType;

const fn doc(
    group: CommandGroup,
    since: &'static str,
    summary: &'static str,
    syntax: &'static str,
) -> Doc {
    Doc { group, since, complexity: "O(N), where N is the number of keys", summary, syntax }
}

/// Every argument is a key except the last, which is the timeout.
const KEYS_AND_TIMEOUT: Keys = Keys { first: 1, last: -2, step: 1 };

const POPS: Flags = WRITE | BLOCKING;
const POPS_MANY: Flags = WRITE | BLOCKING | MOVABLE_KEYS | RETURNS_VALUES;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "blpop", arity: -3, flags: POPS, keys: KEYS_AND_TIMEOUT, run: in_steps(data(codes::BLPOP, blpop, Split::Gather), &steps::TAKE_FIRST),
        doc: doc(CommandGroup::Type(ValueType::List), "2.0.0", "Pops the head of the first non-empty list, blocking while all are empty.", "key [key ...] timeout"),
        key_specs: &[key::all(key::TAKE)], event: Some(event("lpop")), blocking: Some(BlockingForm::Pop(PoppedType::List)), ..PLAIN },
    Spec { name: "brpop", arity: -3, flags: POPS, keys: KEYS_AND_TIMEOUT, run: in_steps(data(codes::BRPOP, brpop, Split::Gather), &steps::TAKE_LAST),
        doc: doc(CommandGroup::Type(ValueType::List), "2.0.0", "Pops the tail of the first non-empty list, blocking while all are empty.", "key [key ...] timeout"),
        key_specs: &[key::all(key::TAKE)], event: Some(event("rpop")), blocking: Some(BlockingForm::Pop(PoppedType::List)), ..PLAIN },
    Spec { name: "blmove", arity: 6, flags: POPS | DENYOOM | MOVES_ELEMENT | PUSHES_FIRST, keys: TWO_KEYS, run: in_steps(data(codes::BLMOVE, blmove, Split::Gather), &steps::MOVE),
        doc: doc(CommandGroup::Type(ValueType::List), "6.2.0", "Moves an element between the ends of two lists, blocking while the source is empty.", "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::EXTEND, 2, 2)], events: Some(move_events),
        blocking: Some(BlockingForm::Move { has_ends: true }), ..PLAIN },
    Spec { name: "brpoplpush", arity: 4, flags: POPS | DENYOOM | MOVES_ELEMENT | PUSHES_FIRST, keys: TWO_KEYS, run: in_steps(data(codes::BRPOPLPUSH, brpoplpush, Split::Gather), &steps::POP_AND_PUSH),
        doc: doc(CommandGroup::Type(ValueType::List), "2.2.0", "Moves the tail of one list to the head of another, blocking while the source is empty.", "source destination timeout"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::EXTEND, 2, 2)],
        events: Some(|change| change.by_key(events!["rpop"], events!["lpush"])), blocking: Some(BlockingForm::Move { has_ends: false }), ..PLAIN },
    Spec { name: "blmpop", arity: -5, flags: POPS_MANY, keys: NO_KEYS, run: in_steps(data_with_keys(codes::BLMPOP, blmpop, Split::Gather, counted::<1>), &steps::POP_FIRST_BLOCKING),
        doc: doc(CommandGroup::Type(ValueType::List), "7.0.0", "Pops elements from the first non-empty list, blocking while all are empty.", "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]"),
        key_specs: &[key::counted(key::TAKE, 2)],
        events: Some(|change| if change.has(b"left") { events!["lpop"] } else { events!["rpop"] }),
        blocking: Some(BlockingForm::MultiPop(PoppedType::List)), ..PLAIN },
    Spec { name: "bzpopmin", arity: -3, flags: POPS | FAST, keys: KEYS_AND_TIMEOUT, run: data(codes::BZPOPMIN, bzpopmin, Split::Gather),
        doc: doc(CommandGroup::Type(ValueType::SortedSet), "5.0.0", "Pops the lowest-scoring member of the first non-empty sorted set, blocking while all are empty.", "key [key ...] timeout"),
        key_specs: &[key::all(key::TAKE)], event: Some(event("zpopmin")), blocking: Some(BlockingForm::Pop(PoppedType::SortedSet)), ..PLAIN },
    Spec { name: "bzpopmax", arity: -3, flags: POPS | FAST, keys: KEYS_AND_TIMEOUT, run: data(codes::BZPOPMAX, bzpopmax, Split::Gather),
        doc: doc(CommandGroup::Type(ValueType::SortedSet), "5.0.0", "Pops the highest-scoring member of the first non-empty sorted set, blocking while all are empty.", "key [key ...] timeout"),
        key_specs: &[key::all(key::TAKE)], event: Some(event("zpopmax")), blocking: Some(BlockingForm::Pop(PoppedType::SortedSet)), ..PLAIN },
    Spec { name: "bzmpop", arity: -5, flags: POPS_MANY, keys: NO_KEYS, run: data_with_keys(codes::BZMPOP, bzmpop, Split::Gather, counted::<1>),
        doc: doc(CommandGroup::Type(ValueType::SortedSet), "7.0.0", "Pops members from the first non-empty sorted set, blocking while all are empty.", "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]"),
        key_specs: &[key::counted(key::TAKE, 2)],
        events: Some(|change| if change.has(b"min") { events!["zpopmin"] } else { events!["zpopmax"] }),
        blocking: Some(BlockingForm::MultiPop(PoppedType::SortedSet)), ..PLAIN },
];

fn blpop(call: &mut Call<'_>) -> CommandResult {
    pop_list(call, ListEnd::Front)
}

fn brpop(call: &mut Call<'_>) -> CommandResult {
    pop_list(call, ListEnd::Back)
}

/// Pops an element from the first non-empty list.
fn pop_list(call: &mut Call<'_>, end: ListEnd) -> CommandResult {
    let keys = call.args.len().saturating_sub(1);
    timeout(call.args.get(keys))?;
    check_key_count(keys)?;
    for key in (0..keys).map(|index| call.key_at(index)).collect::<Vec<_>>() {
        // Check with a read first, so that an empty key is not marked as modified.
        if !call.tables.list(key)?.is_empty() {
            call.reply.array(2);
            call.reply.bulk(key.name);
            pop_some(call, key, end, None)?;
            return Ok(());
        }
    }
    call.reply.nil_array();
    Ok(())
}

fn blmove(call: &mut Call<'_>) -> CommandResult {
    let ends = (list_end(call.args.get(2))?, list_end(call.args.get(3))?);
    reply_move(call, ends, 4)
}

fn brpoplpush(call: &mut Call<'_>) -> CommandResult {
    reply_move(call, (ListEnd::Back, ListEnd::Front), 2)
}

fn reply_move(call: &mut Call<'_>, ends: (ListEnd, ListEnd), last: usize) -> CommandResult {
    timeout(call.args.get(last))?;
    if !move_one(call, ends)? {
        call.reply.nil();
    }
    Ok(())
}

fn blmpop(call: &mut Call<'_>) -> CommandResult {
    let pop = MultiPop::parse(call.args, 1)?;
    timeout(call.args.get(0))?;
    check_key_count(counted_keys(call.args, 1).len())?;
    if !lists::pop_first(call, counted_keys(call.args, 1), pop)? {
        call.reply.nil_array();
    }
    Ok(())
}

fn bzpopmin(call: &mut Call<'_>) -> CommandResult {
    pop_sorted_set(call, ScoreEnd::Min)
}

fn bzpopmax(call: &mut Call<'_>) -> CommandResult {
    pop_sorted_set(call, ScoreEnd::Max)
}

/// Pops a member from the first non-empty sorted set.
fn pop_sorted_set(call: &mut Call<'_>, end: ScoreEnd) -> CommandResult {
    let keys = call.args.len().saturating_sub(1);
    timeout(call.args.get(keys))?;
    check_key_count(keys)?;
    let popped = sorted_sets::pop_first(call, 0..keys, end, 1)?;
    let member = popped.and_then(|(key, popped)| Some((key, popped.into_iter().next()?)));
    match member {
        Some((key, (member, score))) => {
            call.reply.array(3);
            call.reply.bulk(call.args.get(key));
            call.reply.bulk(&member);
            call.reply.double(score);
        }
        None => call.reply.nil_array(),
    }
    Ok(())
}

fn bzmpop(call: &mut Call<'_>) -> CommandResult {
    let PopOptions { keys, end, count } = PopOptions::read(call.args, 1)?;
    timeout(call.args.get(0))?;
    check_key_count(keys)?;
    match sorted_sets::pop_first(call, 2..keys + 2, end, count)? {
        Some((key, popped)) => reply_popped(&mut call.reply, call.args.get(key), &popped),
        None => call.reply.nil_array(),
    }
    Ok(())
}

/// Rejects a command that would block on too many keys.
fn check_key_count(keys: usize) -> CommandResult {
    match keys > AWAITED_KEYS_MAX {
        true => Err(format!("ERR a client can block on at most {AWAITED_KEYS_MAX} keys").into()),
        false => Ok(()),
    }
}

/// Parses a timeout in seconds, and returns it in milliseconds, rounded up.
pub(super) fn timeout(arg: &[u8]) -> CommandResult<u64> {
    const NEGATIVE: CommandError = CommandError::new(&"ERR timeout is negative");
    const OUT_OF_RANGE: CommandError = CommandError::new(&"ERR timeout is out of range");
    let error = if arg.starts_with(b"-") { NEGATIVE } else { OUT_OF_RANGE };
    if is_infinite(arg) {
        return Err(error);
    }
    let seconds = Float::parse(arg).and_then(|float| float.text().parse::<f64>().ok());
    let Some(seconds) = seconds else {
        return Err("ERR timeout is not a float or out of range".into());
    };
    let ms = (seconds * 1000.0).ceil();
    match (0.0..i64::MAX as f64).contains(&ms) {
        true => Ok(ms as u64),
        false => Err(error),
    }
}

/// The maximum number of keys that one call can block on.
pub(crate) const AWAITED_KEYS_MAX: usize = 1 << 15;
