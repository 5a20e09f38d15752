//! Sorted set commands. This module handles individual members, ranks and pops. Range commands are
//! in [`ranges`], and set operations are in [`combination`].

mod combination;
mod ranges;
mod steps;

pub(super) use steps::OPERATIONS;

use super::argv::integer;
use super::call::Call;
use super::command::{
    COPIES_VALUE, DENYOOM, FAST, Flags, MOVABLE_KEYS, PLAIN, READONLY, RETURNS_VALUES,
    SCANS_VALUES, Spec, Split, WRITE, counted, counted_after_destination, data, data_with_keys,
    doc_of_group, in_steps,
};
use super::error::{CommandError, CommandResult, SYNTAX, wrong_arity_text};
use super::iteration::{ElementScan, write_scan_reply};
use super::key_spec::{KEY, NO_KEYS, TWO_KEYS};
use super::properties::{ChangeProof, VARYING, events, pattern_cost};
use super::reply::Reply;
use super::{codes, double, key_spec as key};
use combination::{zdiff, zdiffstore, zinter, zintercard, zinterstore, zunion, zunionstore};
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::number::parse_int;
use quorate_store::packed::Text;
use quorate_store::sorted_set::{SortedSetMut, SortedSetRef};
use quorate_store::tables::KeyRef;
use quorate_store::value::ValueType;
use ranges::{
    zcount, zlexcount, zrange, zrangebylex, zrangebyscore, zrangestore, zremrangebylex,
    zremrangebyrank, zremrangebyscore, zrevrange, zrevrangebylex, zrevrangebyscore,
};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::ops::{Deref, Range};

doc_of_group!(Type(ValueType::SortedSet));

const READS: Flags = READONLY | FAST;
const LISTS: Flags = READONLY | RETURNS_VALUES;
/// The flags of the commands that combine sorted sets, which scan their inputs.
const COMBINES: Flags = LISTS | SCANS_VALUES | MOVABLE_KEYS;
const STORES: Flags = WRITE | DENYOOM | SCANS_VALUES;

const LOG: &str = "O(log(N)), where N is the number of members";
const PART: &str = "O(log(N)+M), where N is the number of members and M the number in the range";
const ALL: &str = "O(N*log(N)), where N is the number of members in all sorted sets";
const OPTIONS: &str = "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]";
const STORE_OPTIONS: &str = "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX | COUNT]";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "zadd", arity: -4, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::ZADD, zadd, Split::Single),
        doc: doc("1.2.0", "O(log(N)) for each member, where N is the number of members", "Adds members to a sorted set or updates their scores.",
            "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]"),
        events: Some(|change| if change.has(b"incr") { events!["zincr"] } else { events!["zadd"] }), proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "zscore", arity: 3, flags: READS, keys: KEY, run: data(codes::ZSCORE, zscore, Split::Single),
        doc: doc("1.2.0", "O(1)", "Returns the score of a member.", "key member"), ..PLAIN },
    Spec { name: "zrem", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::ZREM, zrem, Split::Single),
        doc: doc("1.2.0", "O(M*log(N)), where N is the number of members and M the number removed", "Removes members from a sorted set.", "key member [member ...]"),
        key_specs: &[key::all(key::CUT)], proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "zcard", arity: 2, flags: READS, keys: KEY, run: data(codes::ZCARD, zcard, Split::Single),
        doc: doc("1.2.0", "O(1)", "Returns the number of members in a sorted set.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], ..PLAIN },
    Spec { name: "zincrby", arity: 4, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::ZINCRBY, zincrby, Split::Single),
        doc: doc("1.2.0", LOG, "Adds to the score of a member.", "key increment member"),
        key_specs: &[key::all(key::CHANGE)], event: Some(event("zincr")), ..PLAIN },
    Spec { name: "zmscore", arity: -3, flags: READS, keys: KEY, run: data(codes::ZMSCORE, zmscore, Split::Single),
        doc: doc("6.2.0", "O(N), where N is the number of members requested", "Returns the scores of several members.", "key member [member ...]"), ..PLAIN },
    Spec { name: "zrank", arity: -3, flags: READS, keys: KEY, run: data(codes::ZRANK, zrank, Split::Single),
        doc: doc("2.0.0", LOG, "Returns a member's rank, counting from the lowest score.", "key member [WITHSCORE]"), ..PLAIN },
    Spec { name: "zrevrank", arity: -3, flags: READS, keys: KEY, run: data(codes::ZREVRANK, zrevrank, Split::Single),
        doc: doc("2.0.0", LOG, "Returns a member's rank, counting from the highest score.", "key member [WITHSCORE]"), ..PLAIN },
    Spec { name: "zcount", arity: 4, flags: READS, keys: KEY, run: data(codes::ZCOUNT, zcount, Split::Single),
        doc: doc("2.0.0", LOG, "Counts the members with scores in a range.", "key min max"), ..PLAIN },
    Spec { name: "zlexcount", arity: 4, flags: READS, keys: KEY, run: data(codes::ZLEXCOUNT, zlexcount, Split::Single),
        doc: doc("2.8.9", LOG, "Counts the members in a lexicographic range, assuming equal scores.", "key min max"), ..PLAIN },
    Spec { name: "zrange", arity: -4, flags: LISTS, keys: KEY, run: data(codes::ZRANGE, zrange, Split::Single),
        doc: doc("1.2.0", PART, "Lists the members in a rank, score or lexicographic range.", "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]"), ..PLAIN },
    Spec { name: "zrevrange", arity: -4, flags: LISTS, keys: KEY, run: data(codes::ZREVRANGE, zrevrange, Split::Single),
        doc: doc("1.2.0", PART, "Lists the members in a range of ranks, highest score first.", "key start stop [WITHSCORES]"), ..PLAIN },
    Spec { name: "zrangebyscore", arity: -4, flags: LISTS, keys: KEY, run: data(codes::ZRANGEBYSCORE, zrangebyscore, Split::Single),
        doc: doc("1.0.5", PART, "Lists the members with scores in a range.", "key min max [WITHSCORES] [LIMIT offset count]"), ..PLAIN },
    Spec { name: "zrevrangebyscore", arity: -4, flags: LISTS, keys: KEY, run: data(codes::ZREVRANGEBYSCORE, zrevrangebyscore, Split::Single),
        doc: doc("2.2.0", PART, "Lists the members with scores in a range, highest score first.", "key max min [WITHSCORES] [LIMIT offset count]"), ..PLAIN },
    Spec { name: "zrangebylex", arity: -4, flags: LISTS, keys: KEY, run: data(codes::ZRANGEBYLEX, zrangebylex, Split::Single),
        doc: doc("2.8.9", PART, "Lists the members in a lexicographic range, assuming equal scores.", "key min max [LIMIT offset count]"), ..PLAIN },
    Spec { name: "zrevrangebylex", arity: -4, flags: LISTS, keys: KEY, run: data(codes::ZREVRANGEBYLEX, zrevrangebylex, Split::Single),
        doc: doc("2.8.9", PART, "Lists the members in a lexicographic range in reverse, assuming equal scores.", "key max min [LIMIT offset count]"), ..PLAIN },
    Spec { name: "zrangestore", arity: -5, flags: STORES, keys: TWO_KEYS, run: in_steps(data(codes::ZRANGESTORE, zrangestore, Split::Gather), &steps::STORE_RANGE),
        doc: doc("6.2.0", PART, "Stores the members in a rank, score or lexicographic range.", "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]"),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::at(key::READ, 2, 2)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "zremrangebyrank", arity: 4, flags: WRITE | COPIES_VALUE, keys: KEY, run: data(codes::ZREMRANGEBYRANK, zremrangebyrank, Split::Single),
        doc: doc("2.0.0", PART, "Removes the members in a range of ranks.", "key start stop"),
        key_specs: &[key::all(key::CUT)], ..PLAIN },
    Spec { name: "zremrangebyscore", arity: 4, flags: WRITE | COPIES_VALUE, keys: KEY, run: data(codes::ZREMRANGEBYSCORE, zremrangebyscore, Split::Single),
        doc: doc("1.2.0", PART, "Removes the members with scores in a range.", "key min max"),
        key_specs: &[key::all(key::CUT)], ..PLAIN },
    Spec { name: "zremrangebylex", arity: 4, flags: WRITE | COPIES_VALUE, keys: KEY, run: data(codes::ZREMRANGEBYLEX, zremrangebylex, Split::Single),
        doc: doc("2.8.9", PART, "Removes the members in a lexicographic range, assuming equal scores.", "key min max"),
        key_specs: &[key::all(key::CUT)], ..PLAIN },
    Spec { name: "zpopmin", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::ZPOPMIN, zpopmin, Split::Single),
        doc: doc("5.0.0", "O(M*log(N)), where N is the number of members and M the number popped", "Pops the lowest-scoring members from a sorted set.", "key [count]"),
        key_specs: &[key::all(key::TAKE)], ..PLAIN },
    Spec { name: "zpopmax", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::ZPOPMAX, zpopmax, Split::Single),
        doc: doc("5.0.0", "O(M*log(N)), where N is the number of members and M the number popped", "Pops the highest-scoring members from a sorted set.", "key [count]"),
        key_specs: &[key::all(key::TAKE)], ..PLAIN },
    Spec { name: "zmpop", arity: -4, flags: WRITE | RETURNS_VALUES | MOVABLE_KEYS, keys: NO_KEYS, run: in_steps(data_with_keys(codes::ZMPOP, zmpop, Split::Gather, counted::<0>), &steps::POP_FIRST),
        doc: doc("7.0.0", "O(K+M*log(N)), where K is the number of keys, N the number of members and M the number popped", "Pops members from the first non-empty sorted set.",
            "numkeys key [key ...] MIN | MAX [COUNT count]"),
        key_specs: &[key::counted(key::TAKE, 1)],
        events: Some(|change| if change.has(b"min") { events!["zpopmin"] } else { events!["zpopmax"] }), ..PLAIN },
    Spec { name: "zrandmember", arity: -2, flags: LISTS, keys: KEY, run: data(codes::ZRANDMEMBER, zrandmember, Split::Single),
        doc: doc("6.2.0", "O(M*log(N)), where N is the number of members and M the number returned", "Returns random members of a sorted set.", "key [count [WITHSCORES]]"),
        tips: VARYING, ..PLAIN },
    Spec { name: "zscan", arity: -3, flags: READONLY | SCANS_VALUES, keys: KEY, run: data(codes::ZSCAN, zscan, Split::Single),
        doc: doc("2.8.0", "O(1) per call, O(N) for a full scan", "Scans the members and scores of a sorted set with a cursor.", "key cursor [MATCH pattern] [COUNT count]"),
        tips: VARYING, scan_cost: pattern_cost, ..PLAIN },
    Spec { name: "zunion", arity: -3, flags: COMBINES, keys: NO_KEYS, run: data_with_keys(codes::ZUNION, zunion, Split::Gather, counted::<0>),
        doc: doc("6.2.0", ALL, "Lists the members in the union of sorted sets.", OPTIONS),
        key_specs: &[key::counted(key::READ, 1)], ..PLAIN },
    Spec { name: "zinter", arity: -3, flags: COMBINES, keys: NO_KEYS, run: data_with_keys(codes::ZINTER, zinter, Split::Gather, counted::<0>),
        doc: doc("6.2.0", ALL, "Lists the members in the intersection of sorted sets.", OPTIONS),
        key_specs: &[key::counted(key::READ, 1)], ..PLAIN },
    Spec { name: "zdiff", arity: -3, flags: COMBINES, keys: NO_KEYS, run: data_with_keys(codes::ZDIFF, zdiff, Split::Gather, counted::<0>),
        doc: doc("6.2.0", ALL, "Lists the members of the first sorted set that are in none of the other sets.", "numkeys key [key ...] [WITHSCORES]"),
        key_specs: &[key::counted(key::READ, 1)], ..PLAIN },
    Spec { name: "zunionstore", arity: -4, flags: STORES | MOVABLE_KEYS, keys: KEY, run: data_with_keys(codes::ZUNIONSTORE, zunionstore, Split::Gather, counted_after_destination),
        doc: doc("2.0.0", ALL, "Stores the union of sorted sets.", STORE_OPTIONS),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::counted(key::READ, 2)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "zinterstore", arity: -4, flags: STORES | MOVABLE_KEYS, keys: KEY, run: data_with_keys(codes::ZINTERSTORE, zinterstore, Split::Gather, counted_after_destination),
        doc: doc("2.0.0", ALL, "Stores the intersection of sorted sets.", STORE_OPTIONS),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::counted(key::READ, 2)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "zdiffstore", arity: -4, flags: STORES | MOVABLE_KEYS, keys: KEY, run: data_with_keys(codes::ZDIFFSTORE, zdiffstore, Split::Gather, counted_after_destination),
        doc: doc("6.2.0", ALL, "Stores the members of the first sorted set that are in none of the other sets.", "destination numkeys key [key ...]"),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::counted(key::READ, 2)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "zintercard", arity: -3, flags: READONLY | SCANS_VALUES | MOVABLE_KEYS, keys: NO_KEYS, run: data_with_keys(codes::ZINTERCARD, zintercard, Split::Gather, counted::<0>),
        doc: doc("7.0.0", ALL, "Counts the members in the intersection of sorted sets.", "numkeys key [key ...] [LIMIT limit]"),
        key_specs: &[key::counted(key::READ, 1)], ..PLAIN },
];

pub(super) const NOT_A_FLOAT: CommandError = CommandError::new(&"ERR value is not a valid float");

/// The options of `ZADD`.
#[derive(Clone, Copy, Default)]
pub(super) struct ZaddOptions {
    /// Whether to only add new members.
    pub(super) nx: bool,
    /// Whether to only update existing members.
    pub(super) xx: bool,
    /// Whether to update an existing member only if its score increases.
    gt: bool,
    /// Whether to update an existing member only if its score decreases.
    lt: bool,
    /// Whether the reply counts changed members as well as added ones.
    pub(super) ch: bool,
    /// Whether to add to the existing score and reply with the sum.
    incr: bool,
}

impl ZaddOptions {
    /// Sets the option that `arg` names. Returns false if `arg` is not an option.
    fn parse_option(&mut self, arg: &[u8]) -> bool {
        let options: [(&[u8], &mut bool); 6] = [
            (b"nx", &mut self.nx),
            (b"xx", &mut self.xx),
            (b"gt", &mut self.gt),
            (b"lt", &mut self.lt),
            (b"ch", &mut self.ch),
            (b"incr", &mut self.incr),
        ];
        let named = options.into_iter().find(|(name, _)| arg.eq_ignore_ascii_case(name));
        named.map(|(_, option)| *option = true).is_some()
    }

    fn is_plain(self) -> bool {
        !(self.nx || self.xx || self.gt || self.lt || self.incr)
    }

    /// Sets a member's score if the options allow it. Returns the old and new scores, or `None` if
    /// the options prevented the update. Fails if `INCR` would produce NaN.
    fn apply(
        self,
        set: &mut SortedSetMut<'_>,
        member: &[u8],
        score: f64,
    ) -> CommandResult<Option<(Option<f64>, f64)>> {
        if self.is_plain() {
            return Ok(Some((set.insert(member, score), score)));
        }
        let old = set.as_ref().score(member);
        let Some(before) = old else {
            if !self.xx {
                set.insert(member, score);
            }
            return Ok((!self.xx).then_some((None, score)));
        };
        if self.nx {
            return Ok(None);
        }
        let score = if self.incr { before + score } else { score };
        if score.is_nan() {
            return Err("ERR resulting score is not a number (NaN)".into());
        }
        if self.lt && score >= before || self.gt && score <= before {
            return Ok(None);
        }
        set.insert(member, score);
        Ok(Some((old, score)))
    }
}

fn zadd(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let (mut how, mut first) = (ZaddOptions::default(), 1);
    while first < args.len() && how.parse_option(args.get(first)) {
        first += 1;
    }
    let arguments = args.len().saturating_sub(first);
    if arguments == 0 || !arguments.is_multiple_of(2) {
        return Err(SYNTAX);
    }
    if how.nx && how.xx {
        return Err("ERR XX and NX options at the same time are not compatible".into());
    }
    if how.nx && (how.gt || how.lt) || how.gt && how.lt {
        return Err("ERR GT, LT, and/or NX options at the same time are not compatible".into());
    }
    if how.incr && arguments > 2 {
        return Err("ERR INCR option supports a single increment-element pair".into());
    }
    // Parse all scores first, so that an invalid one changes nothing.
    let scores: Option<SmallVec<f64, 4>> =
        (first..args.len()).step_by(2).map(|at| double::parse(args.get(at))).collect();
    let scores = scores.ok_or(NOT_A_FLOAT)?;
    add(call, how, call.args.iter().skip(first + 1).step_by(2), &scores)
}

fn zincrby(call: &mut Call<'_>) -> CommandResult {
    let increment = double::parse(call.args.get(1)).ok_or(NOT_A_FLOAT)?;
    let how = ZaddOptions { incr: true, ..ZaddOptions::default() };
    add(call, how, call.args.iter().skip(2), &[increment])
}

/// Adds each member with its corresponding score, and writes the `ZADD` reply.
pub(super) fn add<'m>(
    call: &mut Call<'_>,
    how: ZaddOptions,
    members: impl Iterator<Item = &'m [u8]>,
    scores: &[f64],
) -> CommandResult {
    let (mut added, mut changed, mut last) = (0, 0, None);
    call.tables.edit_sorted_set(call.key(), |set| -> CommandResult {
        for (member, &score) in members.zip(scores).metered() {
            last = how.apply(set, member, score)?;
            match last {
                Some((None, _)) => added += 1,
                Some((Some(before), now)) if before != now => changed += 1,
                _ => {}
            }
        }
        Ok(())
    })??;
    match (how.incr, last) {
        (true, Some((_, score))) => call.reply.double(score),
        (true, None) => call.reply.nil(),
        (false, _) => call.reply.count(if how.ch { added + changed } else { added }),
    }
    Ok(())
}

fn zrem(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let removed = call.tables.edit_sorted_set(call.key(), |set| {
        args.iter().skip(1).metered().filter(|member| set.remove(member).is_some()).count()
    })?;
    call.reply.count(removed);
    Ok(())
}

fn zcard(call: &mut Call<'_>) -> CommandResult {
    let members = call.tables.sorted_set(call.key())?.len();
    call.reply.count(members);
    Ok(())
}

fn reply_score(reply: &mut Reply<'_>, score: Option<f64>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.nil(),
    }
}

fn zscore(call: &mut Call<'_>) -> CommandResult {
    let score = call.tables.sorted_set(call.key())?.score(call.args.get(1));
    reply_score(&mut call.reply, score);
    Ok(())
}

fn zmscore(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let set = call.tables.sorted_set(call.key())?;
    call.reply.array(args.len().saturating_sub(1));
    args.iter().skip(1).for_each(|member| reply_score(&mut call.reply, set.score(member)));
    Ok(())
}

fn zrank(call: &mut Call<'_>) -> CommandResult {
    reply_rank(call, "zrank", |rank, _| rank)
}

fn zrevrank(call: &mut Call<'_>) -> CommandResult {
    reply_rank(call, "zrevrank", |rank, members| members - 1 - rank)
}

fn reply_rank(
    call: &mut Call<'_>,
    command: &str,
    count: impl Fn(usize, usize) -> usize,
) -> CommandResult {
    let with_score = match call.args.len() {
        ..=2 => false,
        3 if call.args.get(2).eq_ignore_ascii_case(b"withscore") => true,
        3 => return Err(SYNTAX),
        _ => return Err(wrong_arity_text(command).into()),
    };
    let (set, member) = (call.tables.sorted_set(call.key())?, call.args.get(1));
    let rank = set.rank(member).map(|rank| count(rank, set.len()));
    match (rank, with_score.then(|| set.score(member))) {
        (Some(rank), None) => call.reply.count(rank),
        (None, None) => call.reply.nil(),
        (Some(rank), Some(Some(score))) => {
            call.reply.array(2);
            call.reply.count(rank);
            call.reply.double(score);
        }
        (_, Some(_)) => call.reply.nil_array(),
    }
    Ok(())
}

/// Writes an array of `count` members, with their scores if `with_scores` is set. RESP3 nests each
/// member and score in a pair, while RESP2 uses a flat array.
fn reply_members<M: Deref<Target = [u8]>>(
    reply: &mut Reply<'_>,
    count: usize,
    with_scores: bool,
    members: impl Iterator<Item = (M, f64)>,
) {
    let pairs = with_scores && reply.resp3();
    reply.array(if with_scores && !pairs { 2 * count } else { count });
    for (member, score) in members {
        if pairs {
            reply.array(2);
        }
        reply.bulk(&member);
        if with_scores {
            reply.double(score);
        }
    }
}

/// Replaces the value of the first key with these members, and replies with their number.
fn store(call: &mut Call<'_>, members: &[(Vec<u8>, f64)]) -> CommandResult {
    store_at(call, call.key(), members)
}

/// Replaces the value of `key` with these members, and replies with their number.
pub(super) fn store_at(
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    members: &[(Vec<u8>, f64)],
) -> CommandResult {
    call.tables.remove(key.table, key.hash, key.name);
    let longest = members.iter().map(|(member, _)| member.len()).max().unwrap_or(0);
    call.tables.edit_sorted_set(key, |set| {
        set.reserve_distinct(members.len(), longest);
        for (member, score) in members.iter().metered() {
            set.insert(member, *score);
        }
    })?;
    call.reply.count(members.len());
    Ok(())
}

/// An end of a sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScoreEnd {
    /// The lowest scores.
    Min,
    /// The highest scores.
    Max,
}

impl ScoreEnd {
    /// Parses `MIN` or `MAX`.
    pub(super) fn read(arg: &[u8]) -> Option<ScoreEnd> {
        match arg {
            _ if arg.eq_ignore_ascii_case(b"min") => Some(ScoreEnd::Min),
            _ if arg.eq_ignore_ascii_case(b"max") => Some(ScoreEnd::Max),
            _ => None,
        }
    }
}

/// Popped members with their scores, in pop order.
pub(super) type Popped = Vec<(Vec<u8>, f64)>;

/// Pops up to `count` members from the first non-empty sorted set among the arguments at `keys`.
/// Returns its argument index and the members, or `None` if all are empty.
///
/// # Errors
/// Returns `WRONGTYPE` if a key of another type comes before the first non-empty sorted set.
pub(super) fn pop_first(
    call: &mut Call<'_>,
    keys: Range<usize>,
    end: ScoreEnd,
    count: usize,
) -> CommandResult<Option<(usize, Popped)>> {
    for index in keys {
        let key = call.key_at(index);
        if call.tables.sorted_set(key)?.is_empty() {
            continue;
        }
        let mut popped = Popped::new();
        call.tables.edit_sorted_set(key, |set| {
            let members = set.as_ref().len();
            let count = count.min(members);
            let ranks = match end {
                ScoreEnd::Min => 0..count,
                ScoreEnd::Max => members - count..members,
            };
            set.remove_ranks(ranks, |member, score| popped.push((member.to_vec(), score)));
        })?;
        if end == ScoreEnd::Max {
            popped.reverse();
        }
        return Ok(Some((index, popped)));
    }
    Ok(None)
}

/// Writes the reply of `ZMPOP`: the key, and an array of member-score pairs.
pub(super) fn reply_popped(reply: &mut Reply<'_>, key: &[u8], popped: &Popped) {
    reply.array(2);
    reply.bulk(key);
    reply.array(popped.len());
    for (member, score) in popped {
        reply.array(2);
        reply.bulk(member);
        reply.double(*score);
    }
}

fn zpopmin(call: &mut Call<'_>) -> CommandResult {
    pop(call, ScoreEnd::Min)
}

fn zpopmax(call: &mut Call<'_>) -> CommandResult {
    pop(call, ScoreEnd::Max)
}

fn pop(call: &mut Call<'_>, end: ScoreEnd) -> CommandResult {
    let args = call.args;
    let count = match args.len() {
        1 => None,
        2 => {
            let count = parse_int(args.get(1)).and_then(|count| usize::try_from(count).ok());
            Some(count.ok_or("ERR value is out of range, must be positive")?)
        }
        _ => return Err(SYNTAX),
    };
    if count == Some(0) {
        call.tables.sorted_set(call.key())?;
        call.reply.array(0);
        return Ok(());
    }
    let popped = pop_first(call, 0..1, end, count.unwrap_or(1))?;
    let popped = popped.map(|(_, popped)| popped).unwrap_or_default();
    // Without a count, the reply holds at most one member and is flat even in RESP3.
    if count.is_some() {
        reply_members(&mut call.reply, popped.len(), true, popped.into_iter());
    } else {
        call.reply.array(2 * popped.len());
        for (member, score) in popped {
            call.reply.bulk(&member);
            call.reply.double(score);
        }
    }
    Ok(())
}

/// The parsed arguments of `ZMPOP` and `BZMPOP`, from `numkeys` onwards.
pub(super) struct PopOptions {
    /// The number of keys.
    pub(super) keys: usize,
    /// The end to pop from.
    pub(super) end: ScoreEnd,
    /// The maximum number of members to pop.
    pub(super) count: usize,
}

impl PopOptions {
    /// Parses the arguments, starting with `numkeys` at index `at`.
    pub(super) fn read(args: Args<'_>, at: usize) -> CommandResult<PopOptions> {
        let positive =
            |arg| parse_int(arg).and_then(|n| usize::try_from(n).ok()).filter(|n| *n > 0);
        let keys = positive(args.get(at)).ok_or("ERR numkeys should be greater than 0")?;
        let end = at.saturating_add(keys).saturating_add(1);
        if end >= args.len() {
            return Err(SYNTAX);
        }
        let mut options =
            PopOptions { keys, end: ScoreEnd::read(args.get(end)).ok_or(SYNTAX)?, count: 1 };
        match args.len() - end - 1 {
            0 => {}
            arguments if arguments >= 2 && args.get(end + 1).eq_ignore_ascii_case(b"count") => {
                let count = positive(args.get(end + 2));
                options.count = count.ok_or("ERR count should be greater than 0")?;
                if arguments > 2 {
                    return Err(SYNTAX);
                }
            }
            _ => return Err(SYNTAX),
        }
        Ok(options)
    }
}

fn zmpop(call: &mut Call<'_>) -> CommandResult {
    let PopOptions { keys, end, count } = PopOptions::read(call.args, 0)?;
    match pop_first(call, 1..keys + 1, end, count)? {
        Some((index, popped)) => reply_popped(&mut call.reply, call.args.get(index), &popped),
        None => call.reply.nil_array(),
    }
    Ok(())
}

/// The maximum number of members that `ZRANDMEMBER` returns for a negative count, which allows
/// repeats. A larger request is an error.
const RANDOM_MEMBERS_MAX: u64 = 1 << 20;

fn zrandmember(call: &mut Call<'_>) -> CommandResult {
    let (args, key, hasher) = (call.args, call.key(), call.tables.hasher());
    let count = match args.len() {
        1 => None,
        _ => Some(integer(args.get(1))?),
    };
    if count == Some(i64::MIN) {
        let most = i64::MAX;
        return Err(
            format!("ERR value is out of range, value must between -{most} and {most}").into()
        );
    }
    let with_scores = args.len() == 3 && args.get(2).eq_ignore_ascii_case(b"withscores");
    if args.len() > 2 && !with_scores {
        return Err(SYNTAX);
    }
    let wanted = count.map_or(1, i64::unsigned_abs);
    if with_scores && wanted > i64::MAX as u64 / 2 {
        return Err("ERR value is out of range".into());
    }
    let seed = call.tables.random();
    let set = call.tables.sorted_set(key)?;
    let random = |nth: u64| hasher.digest(&(seed ^ nth).to_le_bytes());
    let members = set.len() as u64;
    let pick = |nth: u64| set.at((random(nth) % members.max(1)) as usize);
    match count {
        None => call.reply.bulk_or_nil(pick(0).as_ref().map(|(member, _)| &**member)),
        Some(_) if members == 0 || wanted == 0 => call.reply.array(0),
        Some(..0) => {
            if wanted > RANDOM_MEMBERS_MAX {
                return Err(format!(
                    "ERR value is out of range: the count must be at least -{RANDOM_MEMBERS_MAX}"
                )
                .into());
            }
            call.reply.limit_repetition();
            reply_members(
                &mut call.reply,
                wanted as usize,
                with_scores,
                (0..wanted).filter_map(pick),
            );
        }
        Some(_) if wanted >= members => {
            reply_members(&mut call.reply, set.len(), with_scores, set.iter());
        }
        Some(_) => {
            // Floyd's sampling algorithm makes every set of ranks equally likely (Bentley and Floyd
            // 1987).
            let mut ranks = BTreeSet::new();
            for last in (members - wanted..members).metered() {
                let rank = random(last) % (last + 1);
                let is_new = ranks.insert(rank);
                if !is_new {
                    ranks.insert(last);
                }
            }
            let named = members_at(set, ranks.into_iter().map(|rank| rank as usize));
            reply_members(&mut call.reply, wanted as usize, with_scores, named);
        }
    }
    Ok(())
}

/// Returns the members at `ranks`, which must be strictly increasing.
fn members_at<'a>(
    set: SortedSetRef<'a>,
    ranks: impl Iterator<Item = usize>,
) -> impl Iterator<Item = (Text<'a>, f64)> {
    let (mut rest, mut next) = (set.iter(), 0);
    ranks.filter_map(move |rank| {
        let skipped = rank - next;
        next = rank + 1;
        rest.nth(skipped)
    })
}

/// The largest integral score that Redis stores as an integer in a small sorted set. `ZSCAN` prints
/// all digits of such scores.
const WHOLE_MAX: f64 = (i64::MAX / 2) as f64;

fn zscan(call: &mut Call<'_>) -> CommandResult {
    let set = call.tables.sorted_set(call.key());
    let Some(scan) = ElementScan::read(call.args, false, || Ok(set?.is_empty()))? else {
        write_scan_reply(&mut call.reply, 0, 0, &[]);
        return Ok(());
    };
    let (set, mut found, mut replies) = (set?, 0, Vec::new());
    let is_small = matches!(set, SortedSetRef::Packed(_));
    let mut reply = Reply::new(&mut replies, false);
    let next = set.scan(scan.cursor, scan.count, &mut |member, score| {
        if !scan.matches(member) {
            return;
        }
        reply.bulk(member);
        if is_small && score.fract() == 0.0 && score.abs() <= WHOLE_MAX {
            reply.bulk_int(score as i64);
        } else {
            reply.double(score);
        }
        found += 2;
    });
    write_scan_reply(&mut call.reply, next, found, &replies);
    Ok(())
}
