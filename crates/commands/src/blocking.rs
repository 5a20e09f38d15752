//! Commands that wait where they find nothing, and what each of them waits for.
//!
//! Run where their keys lie they never wait: they answer as if their time had come, which is what
//! they do inside `MULTI`. Who waits is the Session ([`blocked`](super::blocked)).

use super::argv::{Argv, ArgvBuf};
use super::blocked::AWAITED_KEYS_MAX;
use super::float::{Float, is_infinite};
use super::lists::{self, MultiPop, list_end, move_one, pop_some, steps};
use super::sorted_sets::{self, PopOptions, ScoreEnd, answer_popped};
use super::spec::{
    ANSWERS_VALUES, BLOCKING, CommandGroup, DENYOOM, Doc, FAST, Keys, MOVABLE_KEYS, NO_KEYS,
    NOSCRIPT, Spec, Split, TWO_KEYS, WRITE, counted, counted_keys, data, in_steps, reaching,
};
use super::streams::{parse_id, read::StreamsAsked};
use super::waits::Wanted;
use super::{Answer, Call, CommandError, fallible};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_store::list::ListEnd;
use quorate_store::number::parse_int;
use std::ops::Range;

const fn doc(
    group: CommandGroup,
    since: &'static str,
    summary: &'static str,
    syntax: &'static str,
) -> Doc {
    Doc { group, since, complexity: "O(N) with N the number of keys", summary, syntax }
}

/// Every word but the last one is a key.
const KEYS_AND_TIMEOUT: Keys = Keys { first: 1, last: -2, step: 1 };

const POPS: u32 = WRITE | NOSCRIPT | BLOCKING;
const POPS_MANY: u32 = WRITE | BLOCKING | MOVABLE_KEYS | ANSWERS_VALUES;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "blpop", arity: -3, flags: POPS, keys: KEYS_AND_TIMEOUT, run: in_steps(data(360, fallible!(blpop), Split::Gather), &steps::TAKE_FIRST),
        doc: doc(CommandGroup::List, "2.0.0", "Takes the first element out of the first list that has any, and waits for one.", "key [key ...] timeout") },
    Spec { name: "brpop", arity: -3, flags: POPS, keys: KEYS_AND_TIMEOUT, run: in_steps(data(361, fallible!(brpop), Split::Gather), &steps::TAKE_LAST),
        doc: doc(CommandGroup::List, "2.0.0", "Takes the last element out of the first list that has any, and waits for one.", "key [key ...] timeout") },
    Spec { name: "blmove", arity: 6, flags: POPS | DENYOOM, keys: TWO_KEYS, run: in_steps(data(362, fallible!(blmove), Split::Gather), &steps::MOVE),
        doc: doc(CommandGroup::List, "6.2.0", "Moves an element from an end of a list to an end of another, and waits for one.", "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout") },
    Spec { name: "brpoplpush", arity: 4, flags: POPS | DENYOOM, keys: TWO_KEYS, run: in_steps(data(363, fallible!(brpoplpush), Split::Gather), &steps::POP_AND_PUSH),
        doc: doc(CommandGroup::List, "2.2.0", "Moves the last element of a list to the front of another, and waits for one.", "source destination timeout") },
    Spec { name: "blmpop", arity: -5, flags: POPS_MANY, keys: NO_KEYS, run: in_steps(reaching(364, fallible!(blmpop), Split::Gather, counted::<1>), &steps::POP_FIRST_BLOCKING),
        doc: doc(CommandGroup::List, "7.0.0", "Takes elements out of the first list that has any, and waits for one.", "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]") },
    Spec { name: "bzpopmin", arity: -3, flags: POPS | FAST, keys: KEYS_AND_TIMEOUT, run: data(365, fallible!(bzpopmin), Split::Gather),
        doc: doc(CommandGroup::SortedSet, "5.0.0", "Takes the member with the least score out of the first sorted set that has any, and waits for one.", "key [key ...] timeout") },
    Spec { name: "bzpopmax", arity: -3, flags: POPS | FAST, keys: KEYS_AND_TIMEOUT, run: data(366, fallible!(bzpopmax), Split::Gather),
        doc: doc(CommandGroup::SortedSet, "5.0.0", "Takes the member with the greatest score out of the first sorted set that has any, and waits for one.", "key [key ...] timeout") },
    Spec { name: "bzmpop", arity: -5, flags: POPS_MANY, keys: NO_KEYS, run: reaching(367, fallible!(bzmpop), Split::Gather, counted::<1>),
        doc: doc(CommandGroup::SortedSet, "7.0.0", "Takes members out of the first sorted set that has any, and waits for one.", "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]") },
];

fn blpop(call: &mut Call<'_>) -> Answer {
    pop_list(call, ListEnd::Front)
}

fn brpop(call: &mut Call<'_>) -> Answer {
    pop_list(call, ListEnd::Back)
}

/// Takes an element out of the first list that has any.
fn pop_list(call: &mut Call<'_>, end: ListEnd) -> Answer {
    let keys = call.args.len().saturating_sub(1);
    timeout(call.args.get(keys))?;
    check_number(keys)?;
    for key in (0..keys).map(|index| call.key_at(index)).collect::<Vec<_>>() {
        // Looked at first: where there is nothing, nothing changes.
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

fn blmove(call: &mut Call<'_>) -> Answer {
    let ends = (list_end(call.args.get(2))?, list_end(call.args.get(3))?);
    answer_move(call, ends, 4)
}

fn brpoplpush(call: &mut Call<'_>) -> Answer {
    answer_move(call, (ListEnd::Back, ListEnd::Front), 2)
}

fn answer_move(call: &mut Call<'_>, ends: (ListEnd, ListEnd), last: usize) -> Answer {
    timeout(call.args.get(last))?;
    if !move_one(call, ends)? {
        call.reply.nil();
    }
    Ok(())
}

fn blmpop(call: &mut Call<'_>) -> Answer {
    let pop = MultiPop::parse(call.args, 1)?;
    timeout(call.args.get(0))?;
    check_number(counted_keys(call.args, 1).len())?;
    if !lists::pop_first(call, counted_keys(call.args, 1), pop)? {
        call.reply.nil_array();
    }
    Ok(())
}

fn bzpopmin(call: &mut Call<'_>) -> Answer {
    pop_sorted_set(call, ScoreEnd::Min)
}

fn bzpopmax(call: &mut Call<'_>) -> Answer {
    pop_sorted_set(call, ScoreEnd::Max)
}

/// Takes a member out of the first sorted set that has any.
fn pop_sorted_set(call: &mut Call<'_>, end: ScoreEnd) -> Answer {
    let keys = call.args.len().saturating_sub(1);
    timeout(call.args.get(keys))?;
    check_number(keys)?;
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

fn bzmpop(call: &mut Call<'_>) -> Answer {
    let PopOptions { keys, end, count } = PopOptions::read(call.args, 1)?;
    timeout(call.args.get(0))?;
    check_number(keys)?;
    match sorted_sets::pop_first(call, 2..keys + 2, end, count)? {
        Some((key, popped)) => answer_popped(&mut call.reply, call.args.get(key), &popped),
        None => call.reply.nil_array(),
    }
    Ok(())
}

/// Refuses a command that would wait for too many keys.
fn check_number(keys: usize) -> Answer {
    match keys > AWAITED_KEYS_MAX {
        true => Err(format!("ERR a client waits for {AWAITED_KEYS_MAX} keys at most").into()),
        false => Ok(()),
    }
}

/// What is wrong with the time that a command waits for, if anything: to be known before it is served
/// in steps. What is wrong with other arguments is said first, by the command itself.
pub(super) fn check(spec: &Spec, argv: Argv<'_>) -> Answer {
    let word = match spec.name {
        "xread" | "xreadgroup" => return Ok(()),
        "blmove" if list_end(argv.get(3)).and(list_end(argv.get(4))).is_err() => return Ok(()),
        "blmpop" if MultiPop::parse(words(argv).op(0).args, 1).is_err() => return Ok(()),
        "bzmpop" if PopOptions::read(words(argv).op(0).args, 1).is_err() => return Ok(()),
        "blmpop" | "bzmpop" => argv.get(1),
        _ => argv.get(argv.len() - 1),
    };
    timeout(word).map(|_| ())
}

/// The words behind a command's name, as an operation has them.
fn words(argv: Argv<'_>) -> Batch {
    let mut words = Batch::new();
    let (partition, table) = (PartitionId(0), TableIndex::default());
    let head = OpHead { code: OpCode(0), partition, table, resp3: false, hash: 0 };
    words.push(head, argv.from(1));
    words
}

/// Reads for how long a client waits: seconds, as milliseconds.
fn timeout(word: &[u8]) -> Result<u64, CommandError> {
    const NEGATIVE: &str = "ERR timeout is negative";
    if is_infinite(word) {
        return Err(NEGATIVE.into());
    }
    let seconds = Float::parse(word).and_then(|float| float.text().parse::<f64>().ok());
    let Some(seconds) = seconds else {
        return Err("ERR timeout is not a float or out of range".into());
    };
    let ms = (seconds * 1000.0).ceil();
    // What is too long for Redis is negative to it.
    match (0.0..i64::MAX as f64).contains(&ms) {
        true => Ok(ms as u64),
        false => Err(NEGATIVE.into()),
    }
}

/// What a command waits for.
pub(super) struct Awaits {
    /// The words that are keys which something may come into, and what that is.
    pub keys: Vec<(usize, Wanted)>,
    /// How many elements it takes at most.
    pub elements: u32,
    /// For how many milliseconds it waits; 0 for ever.
    pub ms: u64,
}

/// What a command waits for; nothing if it does not wait, or is to answer what is wrong with it.
pub(super) fn awaits(spec: &Spec, argv: Argv<'_>) -> Option<Awaits> {
    let last = argv.len() - 1;
    let all = |words: Range<usize>, want: Wanted| words.map(|at| (at, want.clone())).collect();
    let (keys, elements, ms) = match spec.name {
        "blpop" | "brpop" => (all(1..last, Wanted::List), 1, timeout(argv.get(last)).ok()?),
        "blmove" | "brpoplpush" => {
            // The ends are looked at first.
            if spec.name == "blmove" {
                list_end(argv.get(3)).and(list_end(argv.get(4))).ok()?;
            }
            (all(1..2, Wanted::List), 1, timeout(argv.get(last)).ok()?)
        }
        "bzpopmin" | "bzpopmax" => {
            (all(1..last, Wanted::SortedSet), 1, timeout(argv.get(last)).ok()?)
        }
        "blmpop" | "bzmpop" => {
            let words = words(argv);
            let args = words.op(0).args;
            let (want, count) = match spec.name {
                "blmpop" => (Wanted::List, MultiPop::parse(args, 1).ok()?.count),
                _ => (Wanted::SortedSet, PopOptions::read(args, 1).ok()?.count),
            };
            let keys = 3..3 + counted_keys(args, 1).len();
            (all(keys, want), u32::try_from(count).unwrap_or(u32::MAX), timeout(args.get(0)).ok()?)
        }
        "xread" | "xreadgroup" => {
            let asked = StreamsAsked::read(argv, spec.name == "xreadgroup").ok()?;
            let first = asked.first + 1;
            let want = |at: usize| match (asked.group, argv.get(at + asked.keys)) {
                (Some((group, _)), b">") => Some(Wanted::Group(group.to_vec())),
                // The history of a consumer is always there.
                (Some(_), _) => None,
                (None, b"$") => Some(Wanted::Next),
                (None, id) => parse_id(id, 0).ok().map(Wanted::After),
            };
            let keys = (first..first + asked.keys).map(|at| Some((at, want(at)?)));
            let count = u32::try_from(asked.count).unwrap_or(u32::MAX);
            (keys.collect::<Option<_>>()?, count, asked.block.filter(|ms| *ms < MS_MAX)?)
        }
        _ => return None,
    };
    Some(Awaits { keys, elements, ms })
}

/// No client waits for longer: Redis refuses times past the end of its clock.
const MS_MAX: u64 = i64::MAX as u64 - (1 << 42);

/// Returns a list or sorted set command reduced to the key at word `at`.
pub(super) fn on_one_key(spec: &Spec, argv: Argv<'_>, at: usize) -> ArgvBuf {
    let (key, last) = (argv.get(at), argv.len() - 1);
    match spec.name {
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => {
            [argv.name(), key, argv.get(last)].into_iter().collect()
        }
        "blmpop" | "bzmpop" => {
            let keys = counted_words(argv);
            [argv.name(), argv.get(1), b"1", key].into_iter().chain(argv.from(3 + keys)).collect()
        }
        _ => argv.from(0).collect(),
    }
}

/// How many keys follow their number in `BLMPOP` and `BZMPOP`.
fn counted_words(argv: Argv<'_>) -> usize {
    let keys = parse_int(argv.get(2));
    keys.and_then(|keys| usize::try_from(keys).ok()).unwrap_or(0)
}
