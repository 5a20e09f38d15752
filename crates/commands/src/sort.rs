//! `SORT`: sorts the elements of a list, set or sorted set, optionally looking up weights and
//! values in other keys.
//!
//! The keys that `BY` and `GET` patterns refer to depend on the elements, and may be in any
//! partition. If the database has several partitions, such a command therefore runs on a
//! transaction's coordinator, on a locked copy of its key. If it looks up keys that have not been
//! fetched, the coordinator fetches them and runs it again.
//!
//! If the database has one partition, the command runs there without copies, under a lock on the
//! whole partition ([`covers_partition`](quorate_batch::machine::covers_partition)).

use super::argv::{Argv, integer};
use super::call::{Call, reserve};
use super::command::{
    CommandGroup, DANGEROUS, DENYOOM, Doc, MOVABLE_KEYS, PLAIN, READONLY, RETURNS_VALUES,
    SCANS_VALUES, SORTS, Spec, Split, WRITE, data_with_keys,
};
use super::error::{CommandResult, SYNTAX, refusal_text};
use super::holds::{needs_defined_result, undefined_result};
use super::key_spec::KEY;
use super::{codes, key_spec as key};
use quorate_base::ids::TableIndex;
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_batch::refusal::Refusal;
use quorate_store::events::event;
use quorate_store::hash::HashRef;
use quorate_store::list::{ListEnd, ListRef};
use quorate_store::number::parse_int;
use quorate_store::set::SetRef;
use quorate_store::sorted_set::SortedSetRef;
use quorate_store::tables::KeyRef;
use quorate_store::value::{Value, ValueType, WrongType};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    let complexity = "O(N+M*log(M)), where N is the number of elements and M the number returned";
    Doc { group: CommandGroup::Generic, since, complexity, summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "sort", arity: -2, flags: WRITE | DENYOOM | DANGEROUS | MOVABLE_KEYS | SORTS | RETURNS_VALUES | SCANS_VALUES, keys: KEY, run: data_with_keys(codes::SORT, sort, Split::Gather, visit_keys),
        doc: doc("1.0.0", "Sorts a list, a set or a sorted set.",
            "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]"),
        key_specs: &[key::at(key::READ, 1, 1), key::unknown(key::BY_OR_GET, key::READ), key::unknown(key::STORE, key::REPLACE)],
        unnamed_keys: Some(dynamic_key_option), event: Some(event("sortstore")), reads_key: |_, index| index == 0, ..PLAIN },
    Spec { name: "sort_ro", arity: -2, flags: READONLY | DANGEROUS | MOVABLE_KEYS | SORTS | RETURNS_VALUES | SCANS_VALUES, keys: KEY, run: data_with_keys(codes::SORT_RO, sort_ro, Split::Gather, visit_keys),
        doc: doc("7.0.0", "Sorts a list, a set or a sorted set.",
            "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]"),
        key_specs: &[key::at(key::READ, 1, 1), key::unknown(key::BY_OR_GET, key::READ)], unnamed_keys: Some(dynamic_key_option), ..PLAIN },
];

/// The maximum total bytes that one command's patterns may look up. The values are copied, and a
/// few keys can yield unbounded output: patterns can repeat, and a stored result can be sorted
/// again.
const FOUND_BYTES_MAX: usize = 128 << 20;

/// The length up to which a key name built from a `BY` or `GET` pattern is free. Only the excess
/// counts towards [`FOUND_BYTES_MAX`].
const FREE_NAME_BYTES: usize = 256;

/// The options of `SORT`.
#[derive(Default)]
struct SortOptions<'a> {
    /// The `BY` pattern for the sort weights. Without it, the elements themselves are compared.
    by: Option<&'a [u8]>,
    /// The `GET` patterns, whose values are returned in place of each element.
    get: Vec<&'a [u8]>,
    /// The `LIMIT` offset and count. A negative count means all remaining elements.
    limit: Option<(i64, i64)>,
    descending: bool,
    /// Whether to compare as strings instead of numbers.
    alpha: bool,
    destination: Option<&'a [u8]>,
}

impl<'a> SortOptions<'a> {
    fn parse(args: Args<'a>, stores: bool) -> CommandResult<SortOptions<'a>> {
        let mut options = SortOptions::default();
        let mut at = 1;
        while at < args.len() {
            let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
            let left = args.len() - at - 1;
            at += match () {
                () if is(b"asc") || is(b"desc") => {
                    options.descending = is(b"desc");
                    1
                }
                () if is(b"alpha") => {
                    options.alpha = true;
                    1
                }
                () if is(b"limit") && left >= 2 => {
                    let number = |at| integer(args.get(at));
                    options.limit = Some((number(at + 1)?, number(at + 2)?));
                    3
                }
                () if stores && is(b"store") && left >= 1 => {
                    options.destination = Some(args.get(at + 1));
                    2
                }
                () if is(b"by") && left >= 1 => {
                    // As in Redis, a later pattern does not undo `BY nosort`.
                    if options.by.is_none_or(|by| star(by).is_some()) {
                        options.by = Some(args.get(at + 1));
                    }
                    2
                }
                () if is(b"get") && left >= 1 => {
                    options.get.push(args.get(at + 1));
                    2
                }
                () => return Err(SYNTAX),
            };
        }
        Ok(options)
    }

    /// Returns the range that `LIMIT` selects from `len` elements.
    fn selected(&self, len: usize) -> Range<usize> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(offset.max(0)).unwrap_or(usize::MAX).min(len);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        start..start.saturating_add(count).min(len)
    }
}

fn visit_keys(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    visit(table, args.get(0));
    if let Ok(SortOptions { destination: Some(destination), .. }) = SortOptions::parse(args, true) {
        visit(table, destination);
    }
}

/// Returns whether the command is a `SORT` whose patterns read keys that are not among its
/// arguments.
pub(super) fn has_dynamic_keys<'a>(spec: &Spec, args: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut before: &[u8] = b"";
    // Skip the first argument, which is the key.
    spec.flags & SORTS != 0
        && args.skip(1).any(|arg| {
            let option = std::mem::replace(&mut before, arg);
            let names = option.eq_ignore_ascii_case(b"by") || option.eq_ignore_ascii_case(b"get");
            names && arg.contains(&b'*')
        })
}

/// Names the first `GET` or `BY` option that may read keys which are not among the command's
/// arguments. ACL checks put the name in their error for a user who may not read all keys.
pub(super) fn dynamic_key_option(argv: Argv<'_>) -> Option<&'static str> {
    let mut at = 2;
    while at + 1 < argv.len() {
        let is = |name: &[u8]| argv.get(at).eq_ignore_ascii_case(name);
        at += match () {
            () if is(b"get") => return Some("GET option of SORT"),
            () if is(b"by") && argv.get(at + 1).contains(&b'*') => {
                return Some("BY option of SORT");
            }
            () if is(b"by") || is(b"store") => 2,
            () => 1,
        };
    }
    None
}

fn sort(call: &mut Call<'_>) -> CommandResult {
    sort_into(call, true)
}

fn sort_ro(call: &mut Call<'_>) -> CommandResult {
    sort_into(call, false)
}

fn sort_into(call: &mut Call<'_>, stores: bool) -> CommandResult {
    let options = SortOptions::parse(call.args, stores)?;
    let mut budget = FOUND_BYTES_MAX;
    let elements = sorted(call, &options, &mut budget)?;
    let mut selected: Vec<Option<Vec<u8>>> = Vec::new();
    for element in elements.into_iter().metered() {
        for pattern in &options.get {
            selected.push(look_up(call, pattern, &element, &mut budget)?.map(Cow::into_owned));
        }
        if options.get.is_empty() {
            selected.push(Some(element));
        }
    }
    let Some(destination) = options.destination else {
        call.reply.array(selected.len());
        selected.iter().for_each(|value| call.reply.bulk_or_nil(value.as_deref()));
        return Ok(());
    };
    let key = KeyRef {
        table: call.table,
        hash: call.tables.hasher().hash(destination),
        name: destination,
    };
    call.tables.remove(key.table, key.hash, key.name);
    call.tables.edit_list(key, |list| {
        selected
            .iter()
            .metered()
            .for_each(|value| list.push(ListEnd::Back, value.as_deref().unwrap_or_default()));
    })?;
    call.reply.count(selected.len());
    Ok(())
}

/// An element with its sort weight.
struct Sorted {
    element: Vec<u8>,
    weight: Weight,
}

/// The value by which an element is sorted.
enum Weight {
    Number(f64),
    /// A string weight, or `None` if the weight key is missing.
    Text(Option<Vec<u8>>),
    /// The element is compared by its own bytes, as with `ALPHA` and no `BY` pattern.
    Own,
}

impl Sorted {
    fn order(&self, other: &Sorted) -> Ordering {
        match (&self.weight, &other.weight) {
            (Weight::Number(one), Weight::Number(two)) => one
                .partial_cmp(two)
                .unwrap_or(Ordering::Equal)
                .then_with(|| self.element.cmp(&other.element)),
            (Weight::Text(one), Weight::Text(two)) => one.cmp(two),
            _ => self.element.cmp(&other.element),
        }
    }
}

/// Returns the sorted elements that `LIMIT` selects.
fn sorted(
    call: &mut Call<'_>,
    options: &SortOptions<'_>,
    budget: &mut usize,
) -> CommandResult<Vec<Vec<u8>>> {
    let (mut elements, is_set) = elements(call)?;
    let selected = options.selected(elements.len());
    let (mut by, mut alpha) = (options.by, options.alpha);
    if by.is_some_and(|by| star(by).is_none()) {
        if !is_set || options.destination.is_none() {
            if is_set {
                // `LIMIT` must select the same members in every encoding. Redis keeps a small set
                // of integers in this order.
                elements
                    .sort_by(|one, other| (parse_int(one), one).cmp(&(parse_int(other), other)));
            } else if options.descending {
                elements.reverse();
            }
            return Ok(elements.drain(selected).collect());
        }
        // A set's order depends on its hash table, so sort it to make the stored result
        // deterministic.
        (by, alpha) = (None, true);
    }
    if is_set {
        elements.sort_unstable();
    }
    reserve(elements.len() * size_of::<Sorted>())?;
    let mut sorted = Vec::with_capacity(elements.len());
    let mut is_number = true;
    for element in elements {
        let weight = match by {
            None if alpha => Weight::Own,
            None => Weight::Number(number(&element).unwrap_or_else(|| {
                is_number = false;
                0.0
            })),
            Some(pattern) => {
                let found = look_up(call, pattern, &element, budget)?;
                match found {
                    found if alpha => Weight::Text(found.map(Cow::into_owned)),
                    None => Weight::Number(0.0),
                    Some(found) => Weight::Number(number(&found).unwrap_or_else(|| {
                        is_number = false;
                        0.0
                    })),
                }
            }
        };
        sorted.push(Sorted { element, weight });
    }
    if !is_number {
        return Err("ERR One or more scores can't be converted into double".into());
    }
    match options.descending {
        true => sorted.sort_by(|one, other| other.order(one)),
        false => sorted.sort_by(|one, other| one.order(other)),
    }
    if options.destination.is_some() && needs_defined_result(call) {
        check_ties(call, options, &sorted, &selected)?;
    }
    Ok(sorted.drain(selected).map(|sorted| sorted.element).collect())
}

/// Fails if another order of the elements with equal weights would change the stored list.
///
/// Redis breaks ties between numbers, but not between the weights of `BY pattern ALPHA`. Their
/// order depends on its hash tables, on `LIMIT`, and on the `qsort` of its C library. A tie does not
/// matter outside the `selected` range, or if `GET` yields the same values for its elements.
fn check_ties(
    call: &mut Call<'_>,
    options: &SortOptions<'_>,
    sorted: &[Sorted],
    selected: &Range<usize>,
) -> CommandResult {
    let patterns = if options.get.is_empty() { &[&b"#"[..]][..] } else { &options.get };
    let (mut end, mut budget, mut differs) = (0, FOUND_BYTES_MAX, false);
    for tied in sorted.chunk_by(|one, other| one.order(other).is_eq()) {
        let start = end;
        end += tied.len();
        if tied.len() == 1 || start.max(selected.start) >= end.min(selected.end) {
            continue;
        }
        // Visit all elements even after a difference. On a coordinator, it may only be due to a key
        // that has not been fetched yet, and each round should fetch as many as possible.
        for pattern in patterns {
            let first = look_up(call, pattern, &tied[0].element, &mut budget)?.unwrap_or_default();
            for other in &tied[1..] {
                let value = look_up(call, pattern, &other.element, &mut budget)?;
                differs |= value.unwrap_or_default() != first;
            }
        }
    }
    match differs {
        true => Err(undefined_result(
            "elements have equal weights",
            "make the weights distinct or sort them as numbers",
        )),
        false => Ok(()),
    }
}

/// Returns the elements of the first key in the collection's order, and whether the collection is a
/// set, which has no defined order.
fn elements(call: &mut Call<'_>) -> Result<(Vec<Vec<u8>>, bool), WrongType> {
    let Some(item) = call.get() else { return Ok((Vec::new(), false)) };
    let value = item.value();
    match value.encoding().value_type() {
        ValueType::List => {
            let list = ListRef::of(value)?;
            Ok((list.iter().metered().map(|element| element.to_vec()).collect(), false))
        }
        ValueType::Set => {
            let set = SetRef::of(value)?;
            Ok((super::sets::copy_members(set), true))
        }
        ValueType::SortedSet => {
            let set = SortedSetRef::of(value)?;
            Ok((set.iter().metered().map(|(member, _)| member.to_vec()).collect(), false))
        }
        _ => Err(WrongType),
    }
}

/// Resolves a `BY` or `GET` pattern for an element, and deducts the result's size from the byte
/// budget `budget`.
///
/// The pattern `#` yields the element itself. Otherwise the element replaces the pattern's `*` to
/// form a key, and the result is that key's string, or the hash field named after `->`.
///
/// # Errors
/// Returns an error if the budget is exhausted.
fn look_up<'a>(
    call: &mut Call<'_>,
    pattern: &[u8],
    element: &'a [u8],
    budget: &mut usize,
) -> CommandResult<Option<Cow<'a, [u8]>>> {
    let found = found(call, pattern, element);
    // Building a long key name counts too: it is repeated for every element and pattern.
    let name = if pattern == b"#" { 0 } else { pattern.len() + element.len() };
    let bytes = size_of::<Vec<u8>>()
        + found.as_ref().map_or(0, |found| found.len())
        + name.saturating_sub(FREE_NAME_BYTES);
    reserve(bytes)?;
    match budget.checked_sub(bytes) {
        Some(left) => *budget = left,
        None => return Err(refusal_text(&Refusal::TooLong).into()),
    }
    Ok(found)
}

fn found<'a>(call: &mut Call<'_>, pattern: &[u8], element: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    if up_to_nul(pattern) == b"#" {
        return Some(element.into());
    }
    let star = star(pattern)?;
    let (before, behind) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = up_to_nul(behind).windows(2).position(|two| two == b"->");
    let (behind, field) = match arrow.filter(|at| at + 2 < behind.len()) {
        Some(at) => (&behind[..at], Some(&behind[at + 2..])),
        None => (behind, None),
    };
    let key = [before, element, behind].concat();
    let (hash, now) = (call.tables.hasher().hash(&key), call.expiry_time());
    let value: Value<'_> = call.tables.get(call.table, hash, &key)?.value();
    let found = match field {
        Some(field) => HashRef::of(value, now).ok()?.get(field)?.to_vec(),
        None => value.string().ok()?.to_vec(),
    };
    Some(found.into())
}

/// Returns the position of the `*` that an element replaces, if the pattern has one.
fn star(pattern: &[u8]) -> Option<usize> {
    up_to_nul(pattern).iter().position(|&byte| byte == b'*')
}

/// Returns the part of a pattern in which Redis looks for `#`, `*` and `->`, which is a C string.
fn up_to_nul(pattern: &[u8]) -> &[u8] {
    pattern.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// Parses a number as C's `strtod` does. Returns `None` for invalid input, NaN, overflow and
/// underflow.
fn number(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let blank = |byte: &u8| matches!(byte, b' ' | b'\t'..=b'\r');
    let begins = text.iter().position(|byte| !blank(byte))?;
    let text = std::str::from_utf8(&text[begins..]).ok()?;
    let number: f64 = text.parse().ok()?;
    let digits = text.split(['e', 'E']).next().unwrap_or_default();
    let is_lost = match number {
        0.0 => digits.contains(|digit: char| matches!(digit, '1'..='9')),
        number => {
            number.is_nan() || (number.is_infinite() && text.contains(|c: char| c.is_ascii_digit()))
        }
    };
    (!is_lost).then_some(number)
}
