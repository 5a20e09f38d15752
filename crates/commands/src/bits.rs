//! Bitmap commands, which treat a string as an array of bits. Bit 0 is the most significant bit of
//! the first byte.

use super::argv::{Argv, integer};
use super::call::{Call, VALUE_BYTES_MAX, reserve};
use super::command::{
    DENYOOM, FAST, GROWS_VALUES, PLAIN, READONLY, SCANS_VALUES, Spec, Split, WRITE, data,
    doc_of_group,
};
use super::error::{CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX};
use super::key_spec::{KEY, Keys};
use super::properties::{EventualUse, events, has_word};
use super::{codes, key_spec as key};
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::number::parse_int;
use quorate_store::popcount::count_ones;
use quorate_store::tables::{Encoding, Expires};
use quorate_store::value::Value;
use std::ops::Range;

doc_of_group!(Bitmap);

/// The keys of `BITOP`: all arguments after the operation name.
const BITOP_KEYS: Keys = Keys { first: 2, last: -1, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "bitcount", arity: -2, flags: READONLY | SCANS_VALUES, keys: KEY, run: data(codes::BITCOUNT, bitcount, Split::Single),
        doc: doc("2.6.0", "O(N), where N is the length counted", "Counts the 1 bits in a string or a range of it.", "key [start end [BYTE | BIT]]"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "bitfield", arity: -2, flags: WRITE | DENYOOM | GROWS_VALUES, keys: KEY, run: data(codes::BITFIELD, bitfield, Split::Single),
        doc: doc("3.2.0", "O(N), where N is the number of subcommands", "Reads and writes integer fields at bit offsets in a string.",
            "key [GET encoding offset | [OVERFLOW WRAP | SAT | FAIL] SET encoding offset value | INCRBY encoding offset increment ...]"),
        key_specs: &[key::all(key::VARIES).noted("This command allows both access and modification of the key")],
        key_flags: Some(|argv| if only_gets(argv) { key::READ } else { key::CHANGE }), event: Some(event("setbit")),
        reads_key: |args, _| !has_word(args, b"set") && !has_word(args, b"incrby"), padded_len: Some(required_len), ..PLAIN },
    Spec { name: "bitfield_ro", arity: -2, flags: READONLY | FAST, keys: KEY, run: data(codes::BITFIELD_RO, bitfield_ro, Split::Single),
        doc: doc("6.0.0", "O(N), where N is the number of subcommands", "Reads integer fields at bit offsets in a string.", "key [GET encoding offset ...]"), ..PLAIN },
    Spec { name: "bitop", arity: -4, flags: WRITE | DENYOOM | GROWS_VALUES | SCANS_VALUES, keys: BITOP_KEYS, run: data(codes::BITOP, bitop, Split::Gather),
        doc: doc("2.6.0", "O(N), where N is the length of the strings", "Applies a bitwise operation to strings and stores the result.", "AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE destkey key [key ...]"),
        key_specs: &[key::at(key::REPLACE, 2, 2), key::at(key::READ, 3, -1)],
        events: Some(|change| if change.exists { events!["set"] } else { events!["del"] }), reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "bitpos", arity: -3, flags: READONLY | SCANS_VALUES, keys: KEY, run: data(codes::BITPOS, bitpos, Split::Single),
        doc: doc("2.8.7", "O(N), where N is the length searched", "Returns the position of the first 1 or 0 bit in a string.", "key bit [start [end [BYTE | BIT]]]"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "getbit", arity: 3, flags: READONLY | FAST, keys: KEY, run: data(codes::GETBIT, getbit, Split::Single),
        doc: doc("2.2.0", "O(1)", "Returns the bit at an offset in a string.", "key offset"),
        eventual: EventualUse::Value, ..PLAIN },
    Spec { name: "setbit", arity: 4, flags: WRITE | DENYOOM | GROWS_VALUES, keys: KEY, run: data(codes::SETBIT, setbit, Split::Single),
        doc: doc("2.2.0", "O(1)", "Sets the bit at an offset in a string, padding with zero bytes if needed.", "key offset value"),
        key_specs: &[key::all(key::CHANGE)], eventual: EventualUse::Value, padded_len: Some(required_len), ..PLAIN },
];

const BAD_OFFSET: CommandError =
    CommandError::new(&"ERR bit offset is not an integer or out of range");
const BAD_BIT: CommandError = CommandError::new(&"ERR bit is not an integer or out of range");
const BAD_TYPE: CommandError = CommandError::new(
    &"ERR Invalid bitfield type. Use something like i16 u8. \
                        Note that u64 is not supported but i64 is.",
);

/// Parses a bit offset. If `width` is given, `#3` means the offset of the fourth integer of that
/// width.
fn offset(arg: &[u8], width: Option<u32>) -> Option<u64> {
    let (number, unit) = match (arg, width) {
        ([b'#', number @ ..], Some(width)) => (number, i64::from(width)),
        _ => (arg, 1),
    };
    let bit = u64::try_from(parse_int(number)?.checked_mul(unit)?).ok()?;
    (bit / 8 < VALUE_BYTES_MAX as u64).then_some(bit)
}

fn bit_of(value: &[u8], bit: u64) -> bool {
    value.get((bit / 8) as usize).is_some_and(|byte| byte >> (7 - bit % 8) & 1 == 1)
}

fn put_bit(value: &mut [u8], bit: u64, set: bool) {
    let mask = 1 << (7 - bit % 8);
    let byte = &mut value[(bit / 8) as usize];
    *byte = if set { *byte | mask } else { *byte & !mask };
}

fn getbit(call: &mut Call<'_>) -> CommandResult {
    let bit = offset(call.args.get(1), None).ok_or(BAD_OFFSET)?;
    let set = match call.get() {
        None => false,
        Some(item) => bit_of(item.value().string()?, bit),
    };
    call.reply.int(i64::from(set));
    Ok(())
}

/// Returns the minimum length in bytes of the value after this `SETBIT` or `BITFIELD`, so that its
/// growth is known before it runs. Returns 0 if the arguments are invalid or contain no write.
pub(super) fn required_len(args: Args<'_>) -> usize {
    if args.len() == 3
        && let Some(bit) = offset(args.get(1), None)
    {
        return (bit / 8) as usize + 1;
    }
    fields(args).map_or(0, |fields| required_len_of(&fields))
}

fn setbit(call: &mut Call<'_>) -> CommandResult {
    let bit = offset(call.args.get(1), None).ok_or(BAD_OFFSET)?;
    let set = match call.args.get(2) {
        b"0" => false,
        b"1" => true,
        _ => return Err(BAD_BIT),
    };
    let held = call.string_len()?;
    let length = held.max((bit / 8) as usize + 1);
    let key = call.args.get(0);
    // Skip the write if the bit is unchanged, so that `WATCH` does not see a modification.
    if length == held
        && let Some(Value::Encoded(_, value)) = call.get().map(|item| item.value())
        && bit_of(value, bit) == set
    {
        call.tables.set_encoding(call.table, call.hash, key, Encoding::Raw);
        call.reply.int(i64::from(set));
        return Ok(());
    }
    if length > held {
        reserve(length)?;
    }
    let byte = (bit / 8) as usize;
    let value = call.tables.range_mut(call.table, call.hash, key, byte..byte + 1);
    let before = bit_of(value, bit % 8);
    put_bit(value, bit % 8, set);
    call.reply.int(i64::from(before));
    Ok(())
}

/// Parses the unit of a range: `true` for `BIT`, `false` for `BYTE`, and `None` otherwise.
fn counts_bits(arg: &[u8]) -> Option<bool> {
    match () {
        () if arg.eq_ignore_ascii_case(b"bit") => Some(true),
        () if arg.eq_ignore_ascii_case(b"byte") => Some(false),
        () => None,
    }
}

/// Converts the inclusive range from `start` to `end` into a half-open range of bit offsets within
/// a string of `length` bytes. Negative positions count from the end. Positions are in bits if
/// `bits` is set, and otherwise in bytes.
fn bits_between(length: usize, start: i64, end: i64, bits: bool) -> Range<u64> {
    let (total, unit) = if bits { (length as i64 * 8, 1) } else { (length as i64, 8) };
    let from_start = |at: i64| if at < 0 { at.saturating_add(total).max(0) } else { at };
    let (start, end) = (from_start(start), from_start(end).min(total - 1));
    if start > end { 0..0 } else { start as u64 * unit..(end as u64 + 1) * unit }
}

/// Iterates over the bytes that overlap the bit range `range`, each with its index. In the first
/// and last byte, bits outside the range are taken from `filler`, so that they do not affect a
/// count or search.
fn masked(value: &[u8], range: Range<u64>, filler: u8) -> impl Iterator<Item = (usize, u8)> {
    let (first, end) = ((range.start / 8) as usize, range.end.div_ceil(8) as usize);
    let bytes = value.get(first..end).unwrap_or_default();
    bytes.iter().enumerate().map(move |(index, &byte)| {
        let at = (first + index) as u64 * 8;
        let before = range.start.saturating_sub(at).min(8) as u32;
        let after = (at + 8).saturating_sub(range.end).min(8) as u32;
        let inside =
            0xffu8.checked_shr(before).unwrap_or(0) & 0xffu8.checked_shl(after).unwrap_or(0);
        (first + index, byte & inside | filler & !inside)
    })
}

/// The number of bytes that a search compares at once.
const CHUNK_BYTES: usize = 64;

/// Divides a range of bits into the bits before its first whole byte, the indexes of its whole bytes, and
/// the bits after them.
fn split_at_bytes(bits: Range<u64>) -> (Range<u64>, Range<usize>, Range<u64>) {
    let (first, end) = (bits.start.div_ceil(8), bits.end / 8);
    match first < end {
        true => (bits.start..8 * first, first as usize..end as usize, 8 * end..bits.end),
        false => (bits, 0..0, 0..0),
    }
}

fn bitcount(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let (start, end, bits) = match args.len() {
        1 => (0, -1, false),
        3 | 4 => {
            let (Some(start), Some(end)) = (parse_int(args.get(1)), parse_int(args.get(2))) else {
                return Err(NOT_AN_INTEGER);
            };
            let bits = if args.len() == 4 { counts_bits(args.get(3)) } else { Some(false) };
            let bits = bits.ok_or(SYNTAX)?;
            (start, end, bits)
        }
        _ => return Err(SYNTAX),
    };
    let item = call.tables.get(call.table, call.hash, args.get(0));
    let value = item.map_or(Ok(&[][..]), |item| item.value().string())?;
    if start < 0 && end < 0 && start > end {
        call.reply.int(0);
        return Ok(());
    }
    let range = bits_between(value.len(), start, end, bits);
    let (before, whole, after) = split_at_bytes(range);
    let edges = masked(value, before, 0).chain(masked(value, after, 0));
    let set = count_ones(&value[whole])
        + edges.map(|(_, byte)| byte.count_ones() as usize).sum::<usize>();
    call.reply.count(set);
    Ok(())
}

fn bitpos(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let set = match parse_int(args.get(1)) {
        Some(0) => false,
        Some(1) => true,
        Some(_) => return Err("ERR The bit argument must be 1 or 0.".into()),
        None => return Err(NOT_AN_INTEGER),
    };
    let (start, end, bits) = match args.len() {
        2 => (0, -1, false),
        3..=5 => {
            let start = integer(args.get(2))?;
            let bits = if args.len() == 5 { counts_bits(args.get(4)) } else { Some(false) };
            let bits = bits.ok_or(SYNTAX)?;
            let end = if args.len() > 3 { parse_int(args.get(3)) } else { Some(-1) };
            let end = end.ok_or(NOT_AN_INTEGER)?;
            (start, end, bits)
        }
        _ => return Err(SYNTAX),
    };
    // A missing key counts as an infinite sequence of zeros.
    let Some(item) = call.tables.get(call.table, call.hash, args.get(0)) else {
        call.reply.int(if set { -1 } else { 0 });
        return Ok(());
    };
    let value = item.value().string()?;
    let range = bits_between(value.len(), start, end, bits);
    if range.is_empty() {
        call.reply.int(-1);
        return Ok(());
    }
    let end_given = args.len() > 3;
    // Fill the bits outside the range with the opposite of the searched bit.
    let filler = if set { 0x00 } else { 0xff };
    let (before, whole, after) = split_at_bytes(range);
    let (chunks, _) = value[whole.clone()].as_chunks::<CHUNK_BYTES>();
    let skipped = CHUNK_BYTES * chunks.iter().take_while(|chunk| **chunk == [filler; _]).count();
    let rest = 8 * (whole.start + skipped) as u64..8 * whole.end as u64;
    let mut bytes = [before, rest, after].into_iter().flat_map(|bits| masked(value, bits, filler));
    let found = bytes.find(|(_, byte)| *byte != filler);
    let position = match found {
        Some((at, byte)) => at as i64 * 8 + i64::from((byte ^ filler).leading_zeros()),
        // Without an explicit end, the string counts as padded with zeros.
        None if !set && !end_given => value.len() as i64 * 8,
        None => -1,
    };
    call.reply.int(position);
    Ok(())
}

/// The bitwise operation of `BITOP`.
#[derive(Clone, Copy, PartialEq)]
enum BitOperation {
    And,
    Or,
    Xor,
    Not,
    /// The bits that are set in the first source and in no other.
    Diff,
    /// The bits that are set in another source but not in the first.
    Diff1,
    /// The bits that are set in the first source and in another.
    AndOr,
    /// The bits that are set in exactly one source.
    One,
}

/// Combines `value` into `result`, which is first padded with zeros to at least the same length.
fn fold(result: &mut Vec<u8>, value: &[u8], combine: impl Fn(u8, u8) -> u8) {
    result.resize(result.len().max(value.len()), 0);
    result.iter_mut().zip(value).for_each(|(byte, other)| *byte = combine(*byte, *other));
}

fn bitop(call: &mut Call<'_>) -> CommandResult {
    use BitOperation::{And, AndOr, Diff, Diff1, Not, One, Or, Xor};
    let args = call.args;
    let is = |name: &[u8]| args.get(0).eq_ignore_ascii_case(name);
    let operation = match () {
        () if is(b"and") => And,
        () if is(b"or") => Or,
        () if is(b"xor") => Xor,
        () if is(b"not") => Not,
        () if is(b"diff") => Diff,
        () if is(b"diff1") => Diff1,
        () if is(b"andor") => AndOr,
        () if is(b"one") => One,
        () => return Err(SYNTAX),
    };
    if operation == Not && args.len() != 3 {
        return Err("ERR BITOP NOT must be called with a single source key.".into());
    }
    if matches!(operation, Diff | Diff1 | AndOr) && args.len() < 4 {
        let name = args.get(0).to_ascii_uppercase();
        let name = name.escape_ascii();
        return Err(
            format!("ERR BITOP {name} must be called with at least two source keys.").into()
        );
    }
    // For `ONE`, `others` holds the bits that were seen more than once. For `DIFF`, `DIFF1` and
    // `ANDOR`, it holds the union of the sources after the first.
    let (mut result, mut others) = (Vec::new(), Vec::new());
    // The length of the shortest source. AND yields zeros from this offset onwards.
    let mut shortest = usize::MAX;
    for (index, count) in call.distinct_keys(2..args.len()) {
        let hash = call.tables.hasher().hash(args.get(index));
        let item = call.tables.get(call.table, hash, args.get(index));
        let value = item.map_or(Ok(&[][..]), |item| item.value().string())?;
        reserve(value.len())?;
        shortest = shortest.min(value.len());
        if count > 1 && matches!(operation, Diff | Diff1 | AndOr | One) {
            fold(&mut others, value, |a, b| a | b);
        }
        match operation {
            // An even number of copies cancels out, and only contributes its length.
            Xor if count.is_multiple_of(2) => fold(&mut result, value, |a, _| a),
            _ if index == 2 => result.extend_from_slice(value),
            And => fold(&mut result, value, |a, b| a & b),
            Or => fold(&mut result, value, |a, b| a | b),
            Xor | Not => fold(&mut result, value, |a, b| a ^ b),
            Diff | Diff1 | AndOr => fold(&mut others, value, |a, b| a | b),
            One => {
                others.resize(others.len().max(value.len()), 0);
                let pairs = others.iter_mut().zip(result.iter().zip(value));
                pairs.for_each(|(repeated, (seen, byte))| *repeated |= seen & byte);
                fold(&mut result, value, |a, b| a | b);
            }
        }
    }
    if matches!(operation, Diff1 | AndOr) {
        others.resize(others.len().max(result.len()), 0);
    }
    match operation {
        And => result.iter_mut().skip(shortest).for_each(|byte| *byte = 0),
        Not => result.iter_mut().for_each(|byte| *byte = !*byte),
        Diff | One => fold(&mut result, &others, |a, b| a & !b),
        Diff1 => fold(&mut result, &others, |a, b| !a & b),
        AndOr => fold(&mut result, &others, |a, b| a & b),
        Or | Xor => {}
    }
    let destination = args.get(1);
    let hash = call.tables.hasher().hash(destination);
    match result.is_empty() {
        true => drop(call.tables.remove(call.table, hash, destination)),
        false => {
            call.tables.put(call.table, hash, destination, &result, Expires::Never);
            call.tables.set_encoding(call.table, hash, destination, Encoding::Raw);
        }
    }
    call.reply.count(result.len());
    Ok(())
}

/// The integer type of a `BITFIELD` field: signed with up to 64 bits, or unsigned with up to 63.
#[derive(Clone, Copy)]
struct BitfieldType {
    signed: bool,
    bits: u32,
}

impl BitfieldType {
    fn parse(arg: &[u8]) -> Option<BitfieldType> {
        let (signed, bits) = match arg {
            [b'i', bits @ ..] => (true, bits),
            [b'u', bits @ ..] => (false, bits),
            _ => return None,
        };
        let bits = u32::try_from(parse_int(bits)?).ok()?;
        (1..=if signed { 64 } else { 63 }).contains(&bits).then_some(BitfieldType { signed, bits })
    }

    fn min(self) -> i128 {
        if self.signed { -(1 << (self.bits - 1)) } else { 0 }
    }

    fn max(self) -> i128 {
        if self.signed { (1 << (self.bits - 1)) - 1 } else { (1 << self.bits) - 1 }
    }

    /// Reads the integer at bit offset `at`.
    fn read(self, value: &[u8], at: u64) -> i64 {
        let mut number = 0u64;
        for bit in at..at + u64::from(self.bits) {
            number = number << 1 | u64::from(bit_of(value, bit));
        }
        let unused = 64 - self.bits;
        if self.signed { (number << unused) as i64 >> unused } else { number as i64 }
    }

    fn write(self, value: &mut [u8], at: u64, number: i64) {
        for bit in 0..u64::from(self.bits) {
            put_bit(value, at + bit, number >> (u64::from(self.bits) - 1 - bit) & 1 == 1);
        }
    }

    /// Fits `number` into this type by wrapping or saturating. Returns `None` if the number is out
    /// of range and the overflow mode is `FAIL`.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i64> {
        if (self.min()..=self.max()).contains(&number) {
            return Some(number as i64);
        }
        let unused = 128 - self.bits;
        match overflow {
            Overflow::Wrap if self.signed => Some((number << unused >> unused) as i64),
            Overflow::Wrap => Some((number & self.max()) as i64),
            Overflow::Saturate => Some(number.clamp(self.min(), self.max()) as i64),
            Overflow::Fail => None,
        }
    }
}

/// The overflow mode of `BITFIELD`.
#[derive(Clone, Copy, PartialEq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// The operation that a `BITFIELD` subcommand applies to its field.
#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

type BitfieldPart = (BitfieldType, u64, Action);

fn fields(args: Args<'_>) -> CommandResult<Vec<BitfieldPart>> {
    let mut fields = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut at = 1;
    while at < args.len() {
        let arg = args.get(at);
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        let left = args.len() - at - 1;
        if is(b"overflow") && left >= 1 {
            let arg = args.get(at + 1);
            overflow = match () {
                () if arg.eq_ignore_ascii_case(b"wrap") => Overflow::Wrap,
                () if arg.eq_ignore_ascii_case(b"sat") => Overflow::Saturate,
                () if arg.eq_ignore_ascii_case(b"fail") => Overflow::Fail,
                () => return Err("ERR Invalid OVERFLOW type specified".into()),
            };
            at += 2;
            continue;
        }
        let (get, set, add) = (is(b"get"), is(b"set"), is(b"incrby"));
        if !(get && left >= 2 || (set || add) && left >= 3) {
            return Err(SYNTAX);
        }
        let width = BitfieldType::parse(args.get(at + 1)).ok_or(BAD_TYPE)?;
        let bit = offset(args.get(at + 2), Some(width.bits)).ok_or(BAD_OFFSET)?;
        if get {
            fields.push((width, bit, Action::Get));
            at += 3;
            continue;
        }
        let number = integer(args.get(at + 3))?;
        let action =
            if set { Action::Set(number, overflow) } else { Action::Add(number, overflow) };
        fields.push((width, bit, action));
        at += 4;
    }
    Ok(fields)
}

fn bitfield_ro(call: &mut Call<'_>) -> CommandResult {
    let fields = fields(call.args)?;
    if fields.iter().any(|(.., action)| !matches!(action, Action::Get)) {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    let item = call.tables.get(call.table, call.hash, call.args.get(0));
    let value = item.map_or(Ok(&[][..]), |item| item.value().string())?;
    call.reply.array(fields.len());
    for (width, bit, _) in fields {
        call.reply.int(width.read(value, bit));
    }
    Ok(())
}

/// Returns the string length in bytes that the written fields need, or 0 if no field is written.
fn required_len_of(fields: &[BitfieldPart]) -> usize {
    let writes = fields.iter().filter(|(.., action)| !matches!(action, Action::Get));
    let ends = writes.map(|(width, bit, _)| (bit + u64::from(width.bits)).div_ceil(8));
    ends.max().unwrap_or(0) as usize
}

fn bitfield(call: &mut Call<'_>) -> CommandResult {
    let fields = fields(call.args)?;
    let required_len = required_len_of(&fields);
    if required_len == 0 {
        return bitfield_ro(call);
    }
    let length = call.string_len()?;
    if length >= required_len {
        // Skip the write if no field changes, so that `WATCH` does not see a modification.
        let item = call.tables.get(call.table, call.hash, call.args.get(0));
        let value = item.and_then(|item| item.value().string().ok()).unwrap_or_default();
        let stays = |(width, bit, action): &BitfieldPart| {
            let before = width.read(value, *bit);
            action.outcome(*width, before).is_none_or(|after| after == before)
        };
        if fields.iter().all(stays) {
            let outcome = |(width, bit, action): &BitfieldPart| {
                action.outcome(*width, width.read(value, *bit))
            };
            let outcomes: Vec<Option<i64>> = fields.iter().map(outcome).collect();
            call.reply.array(outcomes.len());
            for outcome in outcomes {
                match outcome {
                    Some(after) => call.reply.int(after),
                    None => call.reply.nil(),
                }
            }
            let key = call.args.get(0);
            call.tables.set_encoding(call.table, call.hash, key, Encoding::Raw);
            return Ok(());
        }
    }
    if required_len > length {
        reserve(required_len)?;
    }
    let length = length.max(required_len);
    call.tables.range_mut(call.table, call.hash, call.args.get(0), length..length);
    call.reply.array(fields.len());
    for (width, bit, action) in fields {
        // A field that is only read may lie beyond the end of the string.
        let [start, end] = [bit / 8, (bit + u64::from(width.bits)).div_ceil(8)];
        let range = (start as usize).min(length)..(end as usize).min(length);
        let value = call.tables.range_mut(call.table, call.hash, call.args.get(0), range);
        let bit = bit % 8;
        let before = width.read(value, bit);
        let Some(after) = action.outcome(width, before) else {
            call.reply.nil();
            continue;
        };
        if !matches!(action, Action::Get) {
            width.write(value, bit, after);
        }
        call.reply.int(if matches!(action, Action::Set(..)) { before } else { after });
    }
    Ok(())
}

impl Action {
    /// Returns the field's value after this action, or `None` if it overflows in `FAIL` mode.
    fn outcome(&self, width: BitfieldType, before: i64) -> Option<i64> {
        let (wanted, overflow) = match *self {
            Action::Get => return Some(before),
            // For an unsigned field, a negative number is reinterpreted as a `u64`.
            Action::Set(number, overflow) if !width.signed => (i128::from(number as u64), overflow),
            Action::Set(number, overflow) => (i128::from(number), overflow),
            Action::Add(number, overflow) => (i128::from(before) + i128::from(number), overflow),
        };
        width.fit(wanted, overflow)
    }
}

/// Returns whether a `BITFIELD` request is read-only. An invalid subcommand counts as a write.
fn only_gets(argv: Argv<'_>) -> bool {
    let mut at = 2;
    while at < argv.len() {
        let (is, left) =
            (|name: &[u8]| argv.get(at).eq_ignore_ascii_case(name), argv.len() - at - 1);
        at += match () {
            () if is(b"get") && left >= 2 => 3,
            () if is(b"overflow") && left >= 1 => 2,
            () => return false,
        };
    }
    true
}
