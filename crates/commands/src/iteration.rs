//! The steps of `SCAN`, `KEYS` and `RANDOMKEY` within one partition, and the options of `HSCAN`,
//! `SSCAN` and `ZSCAN`. [`scan`](mod@super::scan) leads a command through the partitions.

use super::argv::integer;
use super::call::Call;
use super::codes;
use super::command::{DANGEROUS, NAMES_KEYS, PLAIN, READONLY, Spec, Split, data, doc_of_group};
use super::error::{CommandError, CommandResult, SYNTAX, clip};
use super::key_spec::NO_KEYS;
use super::properties::{UNORDERED, VARYING};
use super::reply::Reply;
use quorate_base::slots::slot_of;
use quorate_batch::Args;
use quorate_store::glob;
use quorate_store::number::parse_int;
use quorate_store::table::TableCursor;

doc_of_group!(Generic);

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "keys", arity: 2, flags: READONLY | DANGEROUS | NAMES_KEYS, keys: NO_KEYS, run: data(codes::KEYS, keys, Split::Iterate),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Lists the keys whose names match a pattern.", "pattern"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "randomkey", arity: 1, flags: READONLY | NAMES_KEYS, keys: NO_KEYS, run: data(codes::RANDOMKEY, randomkey, Split::Iterate),
        doc: doc("1.0.0", "O(1)", "Returns a random key from the selected table.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "scan", arity: -2, flags: READONLY | NAMES_KEYS, keys: NO_KEYS, run: data(codes::SCAN, scan, Split::Scan),
        doc: doc("2.8.0", "O(1) per call, O(N) for a full scan, where N is the number of keys", "Scans the keys of the selected table with a cursor.",
            "cursor [MATCH pattern] [COUNT count] [TYPE type]"),
        tips: VARYING, ..PLAIN },
];

/// The maximum number of hash table cells that one step visits, regardless of `COUNT`. This takes
/// about 1 ms.
const CELLS_MAX: usize = 16 << 10;

/// The maximum number of cells visited between checks of a step's limits.
const CELLS_PER_CHECK: usize = 64;

/// The approximate limit on the pattern and key bytes that one step compares, which takes a few
/// milliseconds. The last [`CELLS_PER_CHECK`] cells may exceed it.
const COMPARED_MAX: usize = 4 << 20;

/// The default `COUNT`.
const DEFAULT_COUNT: usize = 10;

const ONLY_IN_HSCAN: CommandError =
    CommandError::new(&"ERR NOVALUES option can only be used in HSCAN");

/// Parses a cursor. As in Redis, a NUL byte ends it.
pub(super) fn parse_cursor(arg: &[u8]) -> Option<u64> {
    super::streams::parse_unsigned(clip(arg, usize::MAX))
}

/// The options of `SCAN`.
struct ScanOptions<'a> {
    pattern: Option<&'a [u8]>,
    count: usize,
    /// The type name given with `TYPE`.
    of_type: Option<&'a [u8]>,
}

fn options<'a>(call: &Call<'a>) -> CommandResult<ScanOptions<'a>> {
    let args = call.args;
    let mut options = ScanOptions { pattern: None, count: DEFAULT_COUNT, of_type: None };
    for at in (2..args.len()).step_by(2) {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name) && at + 1 < args.len();
        let arg = args.get(at + 1);
        match () {
            () if is(b"count") => {
                let count = integer(arg)?;
                options.count =
                    usize::try_from(count).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
            }
            () if is(b"match") => options.pattern = Some(pattern(arg)?),
            () if is(b"type") => options.of_type = Some(arg),
            () if args.get(at).eq_ignore_ascii_case(b"novalues") => return Err(ONLY_IN_HSCAN),
            () => return Err(SYNTAX),
        }
    }
    Ok(options)
}

pub(super) fn pattern(arg: &[u8]) -> CommandResult<&[u8]> {
    if arg.len() > glob::PATTERN_BYTES_MAX { Err(glob::LONG_PATTERN.into()) } else { Ok(arg) }
}

/// Runs one scan step in one partition. The arguments are the position, the number of keys that the
/// page may still visit, and the client's options. The reply is the next position, the
/// remaining number of keys, and the matches.
pub(super) fn scan(call: &mut Call<'_>) -> CommandResult {
    let (Some(mut place), Some(budget)) =
        (parse_cursor(call.args.get(0)), parse_int(call.args.get(1)))
    else {
        return Err(SYNTAX);
    };
    let options = options(call)?;
    let mut found = 0;
    let mut elements = Vec::new();
    let mut element = Reply::new(&mut elements, false);
    let (mut budget, mut cells) = (options.count.min(budget as usize), CELLS_MAX);
    let mut compared = 0;
    loop {
        let few = cells.min(budget).clamp(1, CELLS_PER_CHECK);
        let first = TableCursor::decode(place).slot;
        place = call.tables.scan(call.table, place, few, &mut |item| {
            // A segment may also hold slots that the scan has finished.
            if slot_of(item.key()).0 < first {
                return;
            }
            budget = budget.saturating_sub(1);
            let wanted = options.pattern.is_none_or(|pattern| {
                glob::matches_counted(pattern, item.key(), false, &mut compared)
            });
            let name = item.encoding().value_type().name();
            let is_of_type = |queried: &[u8]| queried.eq_ignore_ascii_case(name.as_bytes());
            if wanted && options.of_type.is_none_or(is_of_type) {
                element.bulk(item.key());
                found += 1;
            }
        });
        cells -= few;
        if place == 0 || budget == 0 || cells == 0 || compared > COMPARED_MAX {
            break;
        }
    }
    if call.tables.keyspace.len(call.table) == 0 {
        // Deleted keys leave empty segments behind, and those need no visit.
        place = 0;
    }
    call.reply.array(3);
    call.reply.bulk(itoa::Buffer::new().format(place).as_bytes());
    call.reply.bulk(itoa::Buffer::new().format(budget).as_bytes());
    call.reply.array(found);
    call.reply.raw(&elements);
    Ok(())
}

/// The cursor and options of `HSCAN`, `SSCAN` or `ZSCAN`.
pub(super) struct ElementScan<'a> {
    /// The position to continue from, or 0 to start.
    pub(super) cursor: u64,
    pattern: Option<&'a [u8]>,
    /// The number of elements to visit (`COUNT`), capped at `CELLS_MAX`.
    pub(super) count: usize,
    /// Whether `HSCAN` returns values, which it does unless `NOVALUES` is given.
    pub(super) with_values: bool,
}

impl<'a> ElementScan<'a> {
    /// Parses the cursor and options. Redis checks the key between the two, and ignores the options
    /// if the key is missing. Accordingly, this returns `None` without parsing the options if
    /// `is_missing` returns true.
    pub(super) fn read(
        args: Args<'a>,
        is_hash: bool,
        is_missing: impl FnOnce() -> CommandResult<bool>,
    ) -> CommandResult<Option<ElementScan<'a>>> {
        let Some(cursor) = parse_cursor(args.get(1)) else {
            return Err("ERR invalid cursor".into());
        };
        if is_missing()? {
            return Ok(None);
        }
        let mut scan =
            ElementScan { cursor, pattern: None, count: DEFAULT_COUNT, with_values: true };
        let mut at = 2;
        while at < args.len() {
            if args.get(at).eq_ignore_ascii_case(b"novalues") {
                if !is_hash {
                    return Err(ONLY_IN_HSCAN);
                }
                (scan.with_values, at) = (false, at + 1);
                continue;
            }
            let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name) && at + 1 < args.len();
            match () {
                () if is(b"count") => {
                    let count = integer(args.get(at + 1))?;
                    let count = usize::try_from(count).ok().filter(|count| *count > 0);
                    scan.count = count.ok_or(SYNTAX)?.min(CELLS_MAX);
                }
                () if is(b"match") => scan.pattern = Some(pattern(args.get(at + 1))?),
                () if args.get(at).eq_ignore_ascii_case(b"noscores") => {
                    return Err(super::unsupported::NOSCORES.into());
                }
                () => return Err(SYNTAX),
            }
            at += 2;
        }
        Ok(Some(scan))
    }

    /// Returns whether an element's name matches the pattern, if there is one.
    pub(super) fn matches(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, name, false))
    }
}

/// Writes a scan reply: the `next` cursor, and an array of the `found` encoded elements in
/// `replies`.
pub(super) fn write_scan_reply(reply: &mut Reply<'_>, next: u64, found: usize, replies: &[u8]) {
    reply.array(2);
    reply.bulk(itoa::Buffer::new().format(next).as_bytes());
    reply.array(found);
    reply.raw(replies);
}

/// Replies with all matching keys of one partition in a single step. Only `KEYS` and `RANDOMKEY` in
/// scripts use this: a session runs `KEYS` as a series of `scan` steps.
fn keys(call: &mut Call<'_>) -> CommandResult {
    let pattern = pattern(call.args.get(0))?;
    let (mut found, mut elements, mut place) = (0, Vec::new(), 0);
    let mut element = Reply::new(&mut elements, false);
    loop {
        place = call.tables.scan(call.table, place, usize::MAX, &mut |item| {
            if glob::matches(pattern, item.key(), false) {
                element.bulk(item.key());
                found += 1;
            }
        });
        if place == 0 {
            break;
        }
    }
    call.reply.array(found);
    call.reply.raw(&elements);
    Ok(())
}

/// Replies with a random key of one partition, chosen by 64 random bits that the session supplies.
fn randomkey(call: &mut Call<'_>) -> CommandResult {
    let random = parse_int(call.args.get(0)).unwrap_or_default() as u64;
    let picked = call.tables.pick(call.table, random);
    call.reply.bulk_or_nil(picked.map(|item| item.key()));
    Ok(())
}
