//! List commands.
//!
//! The pop logic is in separate functions ([`pop_some`], [`move_one`], [`pop_first`]), which the
//! blocking commands also call.

pub(super) mod steps;

use super::argv::integer;
use super::call::Call;
use super::command::{
    DENYOOM, FAST, MOVABLE_KEYS, MOVES_ELEMENT, PLAIN, PUSHES_FIRST, READONLY, RETURNS_VALUES,
    SCANS_VALUES, Spec, Split, WRITE, counted, counted_keys, data, data_with_keys, doc_of_group,
    in_steps,
};
use super::error::{CommandError, CommandResult, NOT_NEGATABLE, SYNTAX, wrong_arity_text};
use super::key_spec::{KEY, NO_KEYS, TWO_KEYS};
use super::properties::{ChangeProof, ChangedKey, KeyEvents, events};
use super::reply::Reply;
use super::{codes, key_spec as key};
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::list::{ListEnd, ListRef};
use quorate_store::number::parse_int;
use quorate_store::packed::Element;
use quorate_store::tables::KeyRef;
use quorate_store::value::ValueType;
use std::ops::Range;

doc_of_group!(Type(ValueType::List));

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "llen", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::LLEN, llen, Split::Single),
        doc: doc("1.0.0", "O(1)", "Returns the number of elements in a list.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], ..PLAIN },
    Spec { name: "lpush", arity: -3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::LPUSH, lpush, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of elements", "Pushes elements onto the head of a list.", "key element [element ...]"),
        key_specs: &[key::all(key::EXTEND)], proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "rpush", arity: -3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::RPUSH, rpush, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of elements", "Pushes elements onto the tail of a list.", "key element [element ...]"),
        key_specs: &[key::all(key::EXTEND)], proof: ChangeProof::Integer, ..PLAIN },
    Spec { name: "lpop", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::LPOP, lpop, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of elements popped", "Pops elements from the head of a list.", "key [count]"),
        key_specs: &[key::all(key::TAKE)], proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "rpop", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::RPOP, rpop, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of elements popped", "Pops elements from the tail of a list.", "key [count]"),
        key_specs: &[key::all(key::TAKE)], proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "lpushx", arity: -3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::LPUSHX, lpushx, Split::Single),
        doc: doc("2.2.0", "O(N), where N is the number of elements", "Pushes elements onto the head of an existing list.", "key element [element ...]"),
        key_specs: &[key::all(key::EXTEND)], event: Some(event("lpush")), proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "rpushx", arity: -3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::RPUSHX, rpushx, Split::Single),
        doc: doc("2.2.0", "O(N), where N is the number of elements", "Pushes elements onto the tail of an existing list.", "key element [element ...]"),
        key_specs: &[key::all(key::EXTEND)], event: Some(event("rpush")), proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "lrange", arity: 4, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::LRANGE, lrange, Split::Single),
        doc: doc("1.0.0", "O(log(L)+N), where L is the length and N the number of elements returned", "Returns the list elements in an index range.", "key start stop"), ..PLAIN },
    Spec { name: "lindex", arity: 3, flags: READONLY, keys: KEY, run: data(codes::LINDEX, lindex, Split::Single),
        doc: doc("1.0.0", "O(log(N)), where N is the length", "Returns the list element at an index.", "key index"), ..PLAIN },
    Spec { name: "lset", arity: 4, flags: WRITE | DENYOOM, keys: KEY, run: data(codes::LSET, lset, Split::Single),
        doc: doc("1.0.0", "O(log(N)), where N is the length", "Replaces the list element at an index.", "key index element"), ..PLAIN },
    Spec { name: "linsert", arity: 5, flags: WRITE | DENYOOM | SCANS_VALUES, keys: KEY, run: data(codes::LINSERT, linsert, Split::Single),
        doc: doc("2.2.0", "O(N), where N is the number of elements before the pivot", "Inserts an element into a list before or after a pivot.", "key <BEFORE | AFTER> pivot element"),
        key_specs: &[key::all(key::EXTEND)], ..PLAIN },
    Spec { name: "lrem", arity: 4, flags: WRITE | SCANS_VALUES, keys: KEY, run: data(codes::LREM, lrem, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the length", "Removes occurrences of an element from a list.", "key count element"),
        key_specs: &[key::all(key::CUT)], proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "ltrim", arity: 4, flags: WRITE, keys: KEY, run: data(codes::LTRIM, ltrim, Split::Single),
        doc: doc("1.0.0", "O(log(N)), where N is the length", "Trims a list to an index range.", "key start stop"),
        key_specs: &[key::all(key::CUT)], ..PLAIN },
    Spec { name: "lpos", arity: -3, flags: READONLY | SCANS_VALUES, keys: KEY, run: data(codes::LPOS, lpos, Split::Single),
        doc: doc("6.0.6", "O(N), where N is the number of elements compared", "Returns the positions of an element in a list.", "key element [RANK rank] [COUNT num-matches] [MAXLEN len]"), ..PLAIN },
    Spec { name: "lmove", arity: 5, flags: WRITE | DENYOOM | MOVES_ELEMENT | PUSHES_FIRST, keys: TWO_KEYS, run: in_steps(data(codes::LMOVE, lmove, Split::Gather), &steps::MOVE),
        doc: doc("6.2.0", "O(1)", "Moves an element between the ends of two lists and returns it.", "source destination <LEFT | RIGHT> <LEFT | RIGHT>"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::EXTEND, 2, 2)], events: Some(move_events), ..PLAIN },
    Spec { name: "rpoplpush", arity: 3, flags: WRITE | DENYOOM | MOVES_ELEMENT | PUSHES_FIRST, keys: TWO_KEYS, run: in_steps(data(codes::RPOPLPUSH, rpoplpush, Split::Gather), &steps::POP_AND_PUSH),
        doc: doc("1.2.0", "O(1)", "Moves the tail of one list to the head of another and returns it.", "source destination"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::EXTEND, 2, 2)],
        events: Some(|change| change.by_key(events!["rpop"], events!["lpush"])), ..PLAIN },
    Spec { name: "lmpop", arity: -4, flags: WRITE | MOVABLE_KEYS | RETURNS_VALUES, keys: NO_KEYS, run: in_steps(data_with_keys(codes::LMPOP, lmpop, Split::Gather, counted::<0>), &steps::POP_FIRST),
        doc: doc("7.0.0", "O(N+M), where N is the number of keys and M the number of elements popped", "Pops elements from the first non-empty list.", "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]"),
        key_specs: &[key::counted(key::TAKE, 1)],
        events: Some(|change| if change.has(b"left") { events!["lpop"] } else { events!["rpop"] }), ..PLAIN },
];

impl Reply<'_> {
    /// Writes a collection element as a bulk string.
    #[inline]
    pub(super) fn element(&mut self, element: Element<'_>) {
        self.bulk(&element.text());
    }
}

/// Parses an integer of at least `least`, or returns `error`.
fn at_least(least: i64, arg: &[u8], error: impl Into<CommandError>) -> CommandResult<usize> {
    let number = parse_int(arg).filter(|&number| number >= least);
    number.and_then(|number| usize::try_from(number).ok()).ok_or_else(|| error.into())
}

/// Converts an index, which counts from the end if negative, to a position. Returns `None` if it is
/// out of range.
fn place(index: i64, len: usize) -> Option<usize> {
    let from_end = |index: i64| len.checked_sub(usize::try_from(index.unsigned_abs()).ok()?);
    let place = if index < 0 { from_end(index) } else { usize::try_from(index).ok() };
    place.filter(|&place| place < len)
}

/// Converts inclusive `start` and `stop` indexes to a range of positions, clamped to the list.
fn places(start: i64, stop: i64, len: usize) -> Range<usize> {
    let end = |index: i64| match index {
        ..0 => len.saturating_sub(usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX)),
        _ => usize::try_from(index).unwrap_or(usize::MAX).min(len),
    };
    // A `stop` before the first element gives an empty range.
    let stop = match stop {
        ..0 if stop.unsigned_abs() > len as u64 => 0,
        _ => (end(stop) + 1).min(len),
    };
    let start = end(start);
    start..stop.max(start)
}

fn llen(call: &mut Call<'_>) -> CommandResult {
    let length = call.tables.list(call.key())?.len();
    call.reply.count(length);
    Ok(())
}

fn lpush(call: &mut Call<'_>) -> CommandResult {
    push(call, ListEnd::Front, true)
}

fn rpush(call: &mut Call<'_>) -> CommandResult {
    push(call, ListEnd::Back, true)
}

fn lpushx(call: &mut Call<'_>) -> CommandResult {
    push(call, ListEnd::Front, false)
}

fn rpushx(call: &mut Call<'_>) -> CommandResult {
    push(call, ListEnd::Back, false)
}

/// Pushes the arguments onto a list. A missing list is created only if `make` is set.
fn push(call: &mut Call<'_>, end: ListEnd, make: bool) -> CommandResult {
    let args = call.args;
    let length = call.tables.edit_list(call.key(), |list| {
        if make || !list.is_empty() {
            args.iter().skip(1).for_each(|element| list.push(end, element));
        }
        list.len()
    })?;
    call.reply.count(length);
    Ok(())
}

fn lpop(call: &mut Call<'_>) -> CommandResult {
    pop(call, ListEnd::Front)
}

fn rpop(call: &mut Call<'_>) -> CommandResult {
    pop(call, ListEnd::Back)
}

const NEGATIVE: CommandError = CommandError::new(&"ERR value is out of range, must be positive");

fn pop(call: &mut Call<'_>, end: ListEnd) -> CommandResult {
    let count = match call.args.len() {
        1 => None,
        2 => Some(at_least(0, call.args.get(1), NEGATIVE)?),
        _ if end == ListEnd::Front => return Err(wrong_arity_text("lpop").into()),
        _ => return Err(wrong_arity_text("rpop").into()),
    };
    if !pop_some(call, call.key(), end, count)? {
        match count {
            None => call.reply.nil(),
            Some(_) => call.reply.nil_array(),
        }
    }
    Ok(())
}

/// Pops elements and writes the reply: a single element without a `count`, otherwise an array of up
/// to `count` elements. Returns false and writes nothing if the list does not exist.
pub(super) fn pop_some(
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    end: ListEnd,
    count: Option<usize>,
) -> CommandResult<bool> {
    let reply = &mut call.reply;
    let found = call.tables.edit_list(key, |list| {
        if list.is_empty() {
            return false;
        }
        let Some(count) = count else {
            return list.pop_with(end, |element| reply.element(element)).is_some();
        };
        let (len, taken) = (list.len(), count.min(list.len()));
        reply.array(taken);
        match end {
            ListEnd::Front => {
                list.as_ref().range(0..taken).for_each(|element| reply.element(element));
                list.remove(0..taken);
            }
            ListEnd::Back => {
                let taken = len - taken..len;
                list.as_ref().range(taken.clone()).rev().for_each(|element| reply.element(element));
                list.remove(taken);
            }
        }
        true
    })?;
    Ok(found)
}

fn lrange(call: &mut Call<'_>) -> CommandResult {
    let (start, stop) = (integer(call.args.get(1))?, integer(call.args.get(2))?);
    let list = call.tables.list(call.key())?;
    let places = places(start, stop, list.len());
    call.reply.array(places.len());
    list.range(places).for_each(|element| call.reply.element(element));
    Ok(())
}

fn lindex(call: &mut Call<'_>) -> CommandResult {
    let list = call.tables.list(call.key())?;
    if list.is_empty() {
        call.reply.nil();
        return Ok(());
    }
    let index = integer(call.args.get(1))?;
    match place(index, list.len()).and_then(|place| list.get(place)) {
        Some(element) => call.reply.element(element),
        None => call.reply.nil(),
    }
    Ok(())
}

fn lset(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    call.tables.edit_list(call.key(), |list| {
        if list.is_empty() {
            return Err("ERR no such key".into());
        }
        let place = place(integer(args.get(1))?, list.len()).ok_or("ERR index out of range")?;
        list.set(place, args.get(2));
        Ok::<_, CommandError>(())
    })??;
    call.reply.ok();
    Ok(())
}

fn linsert(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let behind = match args.get(1) {
        arg if arg.eq_ignore_ascii_case(b"before") => 0,
        arg if arg.eq_ignore_ascii_case(b"after") => 1,
        _ => return Err(SYNTAX),
    };
    let length = call.tables.edit_list(call.key(), |list| {
        if list.is_empty() {
            return 0;
        }
        let pivot = Element::new(args.get(2));
        let Some(place) = list.as_ref().iter().position(|element| element == pivot) else {
            return -1;
        };
        list.insert(place + behind, args.get(3));
        list.len() as i64
    })?;
    call.reply.int(length);
    Ok(())
}

fn lrem(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let count = integer(args.get(1))?;
    if count == i64::MIN {
        return Err(NOT_NEGATABLE);
    }
    let end = if count < 0 { ListEnd::Back } else { ListEnd::Front };
    let most = match count {
        0 => usize::MAX,
        count => usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX),
    };
    let removed =
        call.tables.edit_list(call.key(), |list| list.remove_equal(end, args.get(2), most))?;
    call.reply.count(removed);
    Ok(())
}

fn ltrim(call: &mut Call<'_>) -> CommandResult {
    let (start, stop) = (integer(call.args.get(1))?, integer(call.args.get(2))?);
    call.tables.edit_list(call.key(), |list| {
        let retained = places(start, stop, list.len());
        if retained.is_empty() {
            return list.remove(0..list.len());
        }
        list.remove(retained.end..list.len());
        list.remove(0..retained.start);
    })?;
    call.reply.ok();
    Ok(())
}

/// The options of `LPOS`.
struct PosOptions {
    /// The end at which the search starts.
    from: ListEnd,
    /// The number of matches to skip, which is one less than the absolute value of `RANK`.
    skipped: usize,
    /// The maximum number of matches to return as an array. `None` returns a single match without
    /// an array.
    count: Option<usize>,
    /// The maximum number of elements to compare (`MAXLEN`).
    max_len: usize,
}

const NO_RANK: CommandError = CommandError::new(
    &"ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                       second ... or use negative to start from the end of the list",
);

impl PosOptions {
    fn parse(args: Args<'_>) -> CommandResult<PosOptions> {
        let all = |number: usize| if number == 0 { usize::MAX } else { number };
        let mut options =
            PosOptions { from: ListEnd::Front, skipped: 0, count: None, max_len: usize::MAX };
        for at in (2..args.len()).step_by(2) {
            let name = args.get(at);
            let value = if at + 1 < args.len() { args.get(at + 1) } else { return Err(SYNTAX) };
            if name.eq_ignore_ascii_case(b"rank") {
                let rank = integer(value)?;
                if rank == i64::MIN {
                    return Err(NOT_NEGATABLE);
                }
                let place = rank.unsigned_abs().checked_sub(1).ok_or(NO_RANK)?;
                options.from = if rank < 0 { ListEnd::Back } else { ListEnd::Front };
                options.skipped = place as usize;
            } else if name.eq_ignore_ascii_case(b"count") {
                options.count = Some(all(at_least(0, value, "ERR COUNT can't be negative")?));
            } else if name.eq_ignore_ascii_case(b"maxlen") {
                options.max_len = all(at_least(0, value, "ERR MAXLEN can't be negative")?);
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(options)
    }

    /// Returns the positions of the selected matches.
    fn matches<'a>(&self, list: ListRef<'a>, wanted: Element<'a>) -> impl Iterator<Item = usize> {
        let (from, len) = (self.from, list.len());
        let looks = self.max_len.min(len);
        let elements = match from {
            ListEnd::Front => list.range(0..looks),
            ListEnd::Back => list.range(len - looks..len),
        };
        let matches =
            elements.from_end(from).enumerate().filter(move |(_, found)| *found == wanted);
        let place = move |(passed, _)| match from {
            ListEnd::Front => passed,
            ListEnd::Back => len - 1 - passed,
        };
        matches.map(place).skip(self.skipped).take(self.count.unwrap_or(1))
    }
}

fn lpos(call: &mut Call<'_>) -> CommandResult {
    let options = PosOptions::parse(call.args)?;
    let wanted = Element::new(call.args.get(1));
    let mut matches = options.matches(call.tables.list(call.key())?, wanted);
    if options.count.is_some() {
        let matches: Vec<usize> = matches.metered().collect();
        call.reply.array(matches.len());
        matches.into_iter().for_each(|place| call.reply.count(place));
        return Ok(());
    }
    match matches.next() {
        Some(place) => call.reply.count(place),
        None => call.reply.nil(),
    }
    Ok(())
}

/// Parses `LEFT` or `RIGHT`.
pub(super) fn list_end(arg: &[u8]) -> CommandResult<ListEnd> {
    match arg {
        arg if arg.eq_ignore_ascii_case(b"left") => Ok(ListEnd::Front),
        arg if arg.eq_ignore_ascii_case(b"right") => Ok(ListEnd::Back),
        _ => Err(SYNTAX),
    }
}

fn lmove(call: &mut Call<'_>) -> CommandResult {
    let ends = (list_end(call.args.get(2))?, list_end(call.args.get(3))?);
    reply_move(call, ends)
}

fn rpoplpush(call: &mut Call<'_>) -> CommandResult {
    reply_move(call, (ListEnd::Back, ListEnd::Front))
}

fn reply_move(call: &mut Call<'_>, ends: (ListEnd, ListEnd)) -> CommandResult {
    if !move_one(call, ends)? {
        call.reply.nil();
    }
    Ok(())
}

/// Moves an element from the list at the first key to the list at the second, and replies with the
/// element. Returns false and writes nothing if the source is empty.
pub(super) fn move_one(call: &mut Call<'_>, (from, to): (ListEnd, ListEnd)) -> CommandResult<bool> {
    let (source, destination) = (call.key(), call.key_at(1));
    if call.tables.list(source)?.is_empty() {
        return Ok(false);
    }
    // Check the destination's type before popping, so that an error loses no element.
    call.tables.list(destination)?;
    // A rotation takes one edit. Two would delete a list of one element, and with it the TTL.
    let is_rotation = source.name == destination.name;
    let popped = call.tables.edit_list(source, |list| {
        let element = list.pop(from)?;
        if is_rotation {
            list.push(to, &element);
        }
        Some(element)
    })?;
    let Some(element) = popped else { return Ok(false) };
    if !is_rotation {
        call.tables.edit_list(destination, |list| list.push(to, &element))?;
    }
    call.reply.bulk(&element);
    Ok(true)
}

/// The parsed options of `LMPOP` and `BLMPOP`.
pub(super) struct MultiPop {
    /// The end to pop from.
    pub(super) end: ListEnd,
    /// The maximum number of elements to pop.
    pub(super) count: usize,
}

impl MultiPop {
    /// Parses `numkeys key [key ...] <LEFT | RIGHT> [COUNT count]`, starting at index `at`.
    pub(super) fn parse(args: Args<'_>, at: usize) -> CommandResult<MultiPop> {
        let keys = at_least(1, args.get(at), "ERR numkeys should be greater than 0")?;
        let after = at.saturating_add(keys).saturating_add(1);
        if after >= args.len() {
            return Err(SYNTAX);
        }
        let end = list_end(args.get(after))?;
        let count = match args.len() - after {
            1 => 1,
            3.. if args.get(after + 1).eq_ignore_ascii_case(b"count") => {
                at_least(1, args.get(after + 2), "ERR count should be greater than 0")?
            }
            _ => return Err(SYNTAX),
        };
        if args.len() > after + 3 { Err(SYNTAX) } else { Ok(MultiPop { end, count }) }
    }
}

fn lmpop(call: &mut Call<'_>) -> CommandResult {
    let pop = MultiPop::parse(call.args, 0)?;
    if !pop_first(call, counted_keys(call.args, 0), pop)? {
        call.reply.nil_array();
    }
    Ok(())
}

/// Pops from the first non-empty list among the arguments at `keys`, and replies with its key and
/// the elements. Returns false and writes nothing if all lists are empty.
pub(super) fn pop_first(
    call: &mut Call<'_>,
    keys: Range<usize>,
    pop: MultiPop,
) -> CommandResult<bool> {
    for at in keys {
        let key = call.key_at(at);
        if !call.tables.list(key)?.is_empty() {
            call.reply.array(2);
            call.reply.bulk(key.name);
            return pop_some(call, key, pop.end, Some(pop.count));
        }
    }
    Ok(false)
}

/// Returns the events of `LMOVE` and `BLMOVE`.
pub(super) fn move_events(change: &ChangedKey<'_>) -> KeyEvents {
    let is_left = |at| change.args.get(at).eq_ignore_ascii_case(b"left");
    change.by_key(
        if is_left(2) { events!["lpop"] } else { events!["rpop"] },
        if is_left(3) { events!["lpush"] } else { events!["rpush"] },
    )
}
