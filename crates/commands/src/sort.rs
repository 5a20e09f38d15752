//! `SORT`: the elements of a list, a set or a sorted set in another order, with what other keys hold
//! beside them.
//!
//! The keys that `BY` and `GET` name are known only once the elements are, and lie anywhere. So
//! the command is gathered wherever it has such a pattern: it is run where its key has come to, and
//! begins again with the keys that it missed there.

use super::argv::Argv;
use super::spec::{
    ANSWERS_VALUES, CommandGroup, DANGEROUS, DENYOOM, Doc, GOES_THROUGH, KEY, MOVABLE_KEYS,
    READONLY, SORTS, Spec, Split, WRITE, reaching,
};
use super::{Answer, Call, CommandError, NOT_AN_INTEGER, SYNTAX, fallible, refusal_text};
use quorate_base::ids::TableIndex;
use quorate_batch::Args;
use quorate_batch::refusal::Refusal;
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
    let complexity = "O(N+M*log(M)) with N the number of elements and M that of elements told";
    Doc { group: CommandGroup::Generic, since, complexity, summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "sort", arity: -2, flags: WRITE | DENYOOM | DANGEROUS | MOVABLE_KEYS | SORTS | ANSWERS_VALUES | GOES_THROUGH, keys: KEY, run: reaching(66, fallible!(sort), Split::Gather, reach),
        doc: doc("1.0.0", "Sorts a list, a set or a sorted set.",
            "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]") },
    Spec { name: "sort_ro", arity: -2, flags: READONLY | DANGEROUS | MOVABLE_KEYS | SORTS | ANSWERS_VALUES | GOES_THROUGH, keys: KEY, run: reaching(67, fallible!(sort_ro), Split::Gather, reach),
        doc: doc("7.0.0", "Sorts a list, a set or a sorted set.",
            "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]") },
];

/// How many bytes the patterns of one command may find. They are copied, and few elements and keys can
/// come to any number of them: patterns may be repeated, and what is stored be sorted again.
const FOUND_BYTES_MAX: usize = 128 << 20;

/// The bytes of each key name that do not count towards [`FOUND_BYTES_MAX`].
const FREE_NAME_BYTES: usize = 256;

/// What `SORT` is told.
#[derive(Default)]
struct SortOptions<'a> {
    /// What the elements are compared by, if not by themselves.
    by: Option<&'a [u8]>,
    /// What is told of each, if not the element.
    get: Vec<&'a [u8]>,
    /// The first element that is told, and how many are at most; negative for all.
    limit: Option<(i64, i64)>,
    descending: bool,
    /// Compares texts rather than numbers.
    alpha: bool,
    destination: Option<&'a [u8]>,
}

impl<'a> SortOptions<'a> {
    fn parse(args: Args<'a>, stores: bool) -> Result<SortOptions<'a>, CommandError> {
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
                    let number = |at| parse_int(args.get(at)).ok_or(NOT_AN_INTEGER);
                    options.limit = Some((number(at + 1)?, number(at + 2)?));
                    3
                }
                () if stores && is(b"store") && left >= 1 => {
                    options.destination = Some(args.get(at + 1));
                    2
                }
                () if is(b"by") && left >= 1 => {
                    options.by = Some(args.get(at + 1));
                    2
                }
                () if is(b"get") && left >= 1 => {
                    options.get.push(args.get(at + 1));
                    2
                }
                () => return Err(SYNTAX.into()),
            };
        }
        Ok(options)
    }

    /// The places of the elements that are told, of so many.
    fn told(&self, len: usize) -> Range<usize> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(offset.max(0)).unwrap_or(usize::MAX).min(len);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        start..start.saturating_add(count).min(len)
    }
}

fn reach(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    visit(table, args.get(0));
    if let Ok(SortOptions { destination: Some(destination), .. }) = SortOptions::parse(args, true) {
        visit(table, destination);
    }
}

/// Whether a command with these arguments looks at keys that it does not name.
pub(super) fn roams<'a>(spec: &Spec, args: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut before: &[u8] = b"";
    // The first one is the key.
    spec.flags & SORTS != 0
        && args.skip(1).any(|word| {
            let option = std::mem::replace(&mut before, word);
            let names = option.eq_ignore_ascii_case(b"by") || option.eq_ignore_ascii_case(b"get");
            names && word.contains(&b'*')
        })
}

/// The first option that may read keys which the command does not name.
pub(super) fn roaming_option(argv: Argv<'_>) -> Option<&'static str> {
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

fn sort(call: &mut Call<'_>) -> Answer {
    sort_into(call, true)
}

fn sort_ro(call: &mut Call<'_>) -> Answer {
    sort_into(call, false)
}

fn sort_into(call: &mut Call<'_>, stores: bool) -> Answer {
    let options = SortOptions::parse(call.args, stores)?;
    let mut room = FOUND_BYTES_MAX;
    let elements = sorted(call, &options, &mut room)?;
    let mut told: Vec<Option<Vec<u8>>> = Vec::new();
    for element in elements {
        for pattern in &options.get {
            told.push(looked_up(call, pattern, &element, &mut room)?.map(Cow::into_owned));
        }
        if options.get.is_empty() {
            told.push(Some(element));
        }
    }
    let Some(destination) = options.destination else {
        call.reply.array(told.len());
        told.iter().for_each(|value| call.reply.bulk_or_nil(value.as_deref()));
        return Ok(());
    };
    let key = KeyRef {
        table: call.table,
        hash: call.tables.hasher().hash(destination),
        name: destination,
    };
    call.tables.remove(key.table, key.hash, key.name);
    call.tables.edit_list(key, |list| {
        told.iter()
            .for_each(|value| list.push(ListEnd::Back, value.as_deref().unwrap_or_default()));
    })?;
    call.reply.count(told.len());
    Ok(())
}

/// An element, and what it is compared by.
struct Sorted {
    element: Vec<u8>,
    weight: Weight,
}

/// What an element is compared by.
enum Weight {
    Number(f64),
    /// Nothing where there is no such key.
    Text(Option<Vec<u8>>),
    /// The element itself.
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

/// The elements that are told, in their order.
fn sorted(
    call: &mut Call<'_>,
    options: &SortOptions<'_>,
    room: &mut usize,
) -> Result<Vec<Vec<u8>>, CommandError> {
    let (mut elements, is_set) = elements(call)?;
    let told = options.told(elements.len());
    let (mut by, mut alpha) = (options.by, options.alpha);
    if by.is_some_and(|by| !by.contains(&b'*')) {
        if !is_set || options.destination.is_none() {
            if is_set {
                // `LIMIT` must select the same members in every encoding. Redis keeps a small set of
                // integers in this order.
                elements
                    .sort_by(|one, other| (parse_int(one), one).cmp(&(parse_int(other), other)));
            } else if options.descending {
                elements.reverse();
            }
            return Ok(elements.drain(told).collect());
        }
        // The order of a set is that of a table: it is not to be written down.
        (by, alpha) = (None, true);
    }
    if is_set {
        elements.sort_unstable();
    }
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
                let found = looked_up(call, pattern, &element, room)?;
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
    Ok(sorted.drain(told).map(|sorted| sorted.element).collect())
}

/// The elements of the first key, in the order of the collection; and whether that is a set, which has
/// none.
fn elements(call: &mut Call<'_>) -> Result<(Vec<Vec<u8>>, bool), WrongType> {
    let Some(item) = call.get() else { return Ok((Vec::new(), false)) };
    let value = item.value();
    match value.encoding().value_type() {
        ValueType::List => {
            let list = ListRef::of(value)?;
            Ok((list.iter().map(|element| element.to_vec()).collect(), false))
        }
        ValueType::Set => {
            let set = SetRef::of(value)?;
            let mut members = Vec::with_capacity(set.len());
            set.for_each(|member| members.push(member.to_vec()));
            Ok((members, true))
        }
        ValueType::SortedSet => {
            let set = SortedSetRef::of(value)?;
            Ok((set.iter().map(|(member, _)| member.to_vec()).collect(), false))
        }
        ValueType::String | ValueType::Hash | ValueType::Stream => Err(WrongType),
    }
}

/// What a pattern tells of an element: the element for `#`, else what the key holds that has the
/// element in place of the pattern's `*`, or a field of it that follows `->`. It is taken off the room
/// that is left for all of them.
///
/// # Errors
/// When there is none left.
fn looked_up<'a>(
    call: &mut Call<'_>,
    pattern: &[u8],
    element: &'a [u8],
    room: &mut usize,
) -> Result<Option<Cow<'a, [u8]>>, CommandError> {
    let found = found(call, pattern, element);
    // Building a long key name counts too: it is repeated for every element and pattern.
    let is_free = pattern == b"#" || call.tables.replays_legacy_entry();
    let name = if is_free { 0 } else { pattern.len() + element.len() };
    let bytes = size_of::<Vec<u8>>()
        + found.as_ref().map_or(0, |found| found.len())
        + name.saturating_sub(FREE_NAME_BYTES);
    match room.checked_sub(bytes) {
        Some(left) => *room = left,
        None => return Err(refusal_text(&Refusal::TooLong).into()),
    }
    Ok(found)
}

fn found<'a>(call: &mut Call<'_>, pattern: &[u8], element: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    if pattern == b"#" {
        return Some(element.into());
    }
    let star = pattern.iter().position(|&byte| byte == b'*')?;
    let (before, behind) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = behind.windows(2).position(|two| two == b"->");
    let (behind, field) = match arrow.filter(|at| at + 2 < behind.len()) {
        Some(at) => (&behind[..at], Some(&behind[at + 2..])),
        None => (behind, None),
    };
    let key = [before, element, behind].concat();
    let hash = call.tables.hasher().hash(&key);
    let value: Value<'_> = call.tables.get(call.table, hash, &key)?.value();
    let found = match field {
        Some(field) => HashRef::of(value, call.now).ok()?.get(field)?.to_vec(),
        None => value.string().ok()?.to_vec(),
    };
    Some(found.into())
}

/// The number that a text is to C's `strtod`, if it is one and a double can hold it.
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
