//! Range commands on sorted sets: by rank, by score and by member (lexicographic).

use super::reply_members;
use crate::argv::integer;
use crate::call::Call;
use crate::double;
use crate::error::{CommandResult, NOT_AN_INTEGER, SYNTAX};
use crate::holds::{needs_defined_result, undefined_result};
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::sorted_set::SortedSetRef;
use std::cmp::Ordering;
use std::ops::{Bound, Range};

/// The property by which a range selects members.
#[derive(Clone, Copy, PartialEq)]
enum RangeKind {
    Rank,
    Score,
    Member,
}

/// A parsed range.
#[derive(Clone, Copy)]
enum ZsetRange<'a> {
    /// An inclusive range of ranks. Negative ranks count from the end.
    Ranks(i64, i64),
    Scores(Bound<f64>, Bound<f64>),
    Members(MemberBound<'a>, MemberBound<'a>),
}

/// One bound of a lexicographic range.
#[derive(Clone, Copy)]
enum MemberBound<'a> {
    /// `-`, which sorts before all members.
    Least,
    /// `+`, which sorts after all members.
    Greatest,
    At(Bound<&'a [u8]>),
}

impl<'a> MemberBound<'a> {
    fn read(arg: &'a [u8]) -> Option<MemberBound<'a>> {
        match arg {
            b"-" => Some(MemberBound::Least),
            b"+" => Some(MemberBound::Greatest),
            [b'[', member @ ..] => Some(MemberBound::At(Bound::Included(member))),
            [b'(', member @ ..] => Some(MemberBound::At(Bound::Excluded(member))),
            _ => None,
        }
    }

    /// Returns whether the bound excludes `member`. `outside` is `Less` for a lower bound, and
    /// `Greater` for an upper one.
    fn excludes(self, member: &[u8], outside: Ordering) -> bool {
        match self {
            MemberBound::Least => outside == Ordering::Greater,
            MemberBound::Greatest => outside == Ordering::Less,
            MemberBound::At(Bound::Included(bound)) => member.cmp(bound) == outside,
            MemberBound::At(Bound::Excluded(bound)) => member.cmp(bound) != outside.reverse(),
            MemberBound::At(Bound::Unbounded) => false,
        }
    }
}

fn score_bound(arg: &[u8]) -> Option<Bound<f64>> {
    match arg {
        [b'(', score @ ..] => double::parse_bound(score).map(Bound::Excluded),
        score => double::parse_bound(score).map(Bound::Included),
    }
}

impl<'a> ZsetRange<'a> {
    /// Parses a range from its lower and upper bounds.
    fn read(kind: RangeKind, min: &'a [u8], max: &'a [u8]) -> CommandResult<ZsetRange<'a>> {
        let both = match kind {
            RangeKind::Rank => {
                let ranks = parse_int(min).zip(parse_int(max));
                return ranks
                    .map(|(start, stop)| ZsetRange::Ranks(start, stop))
                    .ok_or(NOT_AN_INTEGER);
            }
            RangeKind::Score => {
                let scores = score_bound(min).zip(score_bound(max));
                scores
                    .map(|(min, max)| ZsetRange::Scores(min, max))
                    .ok_or("ERR min or max is not a float")
            }
            RangeKind::Member => {
                let members = MemberBound::read(min).zip(MemberBound::read(max));
                let members = members.map(|(min, max)| ZsetRange::Members(min, max));
                members.ok_or("ERR min or max not valid string range item")
            }
        };
        Ok(both?)
    }

    /// Fails if Redis does not define which members of `set` the range selects.
    ///
    /// A search by member needs the members below the range to come first, and those above it last.
    /// Equal scores guarantee that. Otherwise, the result depends on the set's encoding, and on the
    /// random levels of Redis's skip list.
    fn check_defined(self, set: SortedSetRef<'_>) -> CommandResult {
        let ZsetRange::Members(min, max) = self else { return Ok(()) };
        let score = |rank| set.at(rank).map(|(_, score)| score);
        let side = |member: &[u8]| match () {
            () if min.excludes(member, Ordering::Less) => Ordering::Less,
            () if max.excludes(member, Ordering::Greater) => Ordering::Greater,
            () => Ordering::Equal,
        };
        if score(0) == score(set.len().saturating_sub(1))
            || set.iter().map(|(member, _)| side(&member)).is_sorted()
        {
            return Ok(());
        }
        Err(undefined_result(
            "a lexicographic range is applied to members with different scores",
            "give all members the same score or select them by score",
        ))
    }

    /// Returns the ascending ranks that the range selects in `set`. With `reverse`, the range is
    /// interpreted in descending order.
    fn ranks(self, set: SortedSetRef<'_>, reverse: bool) -> Range<usize> {
        let len = set.len();
        match self {
            ZsetRange::Ranks(start, stop) => {
                let from_start = |rank: i64| match rank {
                    0.. => rank as u64 as usize,
                    _ => len.saturating_sub(usize::try_from(rank.unsigned_abs()).unwrap_or(len)),
                };
                // A range that stops before the first member is empty.
                let is_before = stop < 0 && stop.unsigned_abs() > len as u64;
                let end = if is_before { 0 } else { from_start(stop).saturating_add(1).min(len) };
                let start = from_start(start).min(end);
                if reverse { len - end..len - start } else { start..end }
            }
            ZsetRange::Scores(min, max) => set.ranks_by_score(min, max),
            ZsetRange::Members(MemberBound::Greatest, _)
            | ZsetRange::Members(_, MemberBound::Least) => 0..0,
            ZsetRange::Members(min, max) => {
                let bound = |bound| match bound {
                    MemberBound::At(bound) => bound,
                    MemberBound::Least | MemberBound::Greatest => Bound::Unbounded,
                };
                set.ranks_by_member(bound(min), bound(max), reverse)
            }
        }
    }
}

/// The parsed arguments of `ZRANGE` and its variants.
struct RangeQuery<'a> {
    bounds: ZsetRange<'a>,
    reverse: bool,
    with_scores: bool,
    /// The number of members to skip. A negative number skips all.
    offset: i64,
    /// The maximum number of members to return. A negative number means no limit.
    limit: i64,
}

impl<'a> RangeQuery<'a> {
    /// Parses the arguments, starting with the first bound at index `first`. `known` is the kind
    /// and direction if the command name implies them, in which case `BYSCORE`, `BYLEX` and `REV`
    /// are rejected.
    fn read(
        args: Args<'a>,
        first: usize,
        known: Option<(RangeKind, bool)>,
        stores: bool,
    ) -> CommandResult<RangeQuery<'a>> {
        let (mut kind, mut reverse) =
            known.map_or((None, None), |(kind, reverse)| (Some(kind), Some(reverse)));
        let (mut offset, mut limit, mut with_scores) = (0, -1, false);
        let mut at = first + 2;
        while at < args.len() {
            let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
            match () {
                () if !stores && is(b"withscores") => with_scores = true,
                () if is(b"limit") && at + 2 < args.len() => {
                    offset = integer(args.get(at + 1))?;
                    limit = integer(args.get(at + 2))?;
                    at += 2;
                }
                () if reverse.is_none() && is(b"rev") => reverse = Some(true),
                () if kind.is_none() && is(b"bylex") => kind = Some(RangeKind::Member),
                () if kind.is_none() && is(b"byscore") => kind = Some(RangeKind::Score),
                () => return Err(SYNTAX),
            }
            at += 1;
        }
        let (kind, reverse) = (kind.unwrap_or(RangeKind::Rank), reverse.unwrap_or(false));
        if limit != -1 && kind == RangeKind::Rank {
            return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
        }
        if with_scores && kind == RangeKind::Member {
            return Err(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX".into()
            );
        }
        if kind == RangeKind::Rank {
            // A range by rank accepts `LIMIT offset -1`, but ignores the offset.
            offset = 0;
        }
        let (mut min, mut max) = (args.get(first), args.get(first + 1));
        if reverse && kind != RangeKind::Rank {
            (min, max) = (max, min);
        }
        let bounds = ZsetRange::read(kind, min, max)?;
        Ok(RangeQuery { bounds, reverse, with_scores, offset, limit })
    }

    /// Returns the selected ranks, after applying the offset and limit.
    fn ranks(&self, set: SortedSetRef<'_>) -> Range<usize> {
        let Range { start, end } = self.bounds.ranks(set, self.reverse);
        let skipped =
            usize::try_from(self.offset).map_or(end - start, |offset| offset.min(end - start));
        let left = end - start - skipped;
        let count = usize::try_from(self.limit).map_or(left, |limit| limit.min(left));
        if self.reverse {
            end - skipped - count..end - skipped
        } else {
            start + skipped..start + skipped + count
        }
    }
}

fn reply_range(call: &mut Call<'_>, known: Option<(RangeKind, bool)>) -> CommandResult {
    let query = RangeQuery::read(call.args, 1, known, false)?;
    let set = call.tables.sorted_set(call.key())?;
    let ranks = query.ranks(set);
    let (count, members) = (ranks.len(), set.range(ranks));
    if query.reverse {
        reply_members(&mut call.reply, count, query.with_scores, members.rev());
    } else {
        reply_members(&mut call.reply, count, query.with_scores, members);
    }
    Ok(())
}

pub(super) fn zrange(call: &mut Call<'_>) -> CommandResult {
    reply_range(call, None)
}

pub(super) fn zrevrange(call: &mut Call<'_>) -> CommandResult {
    reply_range(call, Some((RangeKind::Rank, true)))
}

pub(super) fn zrangebyscore(call: &mut Call<'_>) -> CommandResult {
    reply_range(call, Some((RangeKind::Score, false)))
}

pub(super) fn zrevrangebyscore(call: &mut Call<'_>) -> CommandResult {
    reply_range(call, Some((RangeKind::Score, true)))
}

pub(super) fn zrangebylex(call: &mut Call<'_>) -> CommandResult {
    reply_range(call, Some((RangeKind::Member, false)))
}

pub(super) fn zrevrangebylex(call: &mut Call<'_>) -> CommandResult {
    reply_range(call, Some((RangeKind::Member, true)))
}

/// Validates the arguments of `ZRANGESTORE`.
pub(super) fn check_store(args: Args<'_>) -> CommandResult {
    RangeQuery::read(args, 2, None, true).map(|_| ())
}

pub(super) fn zrangestore(call: &mut Call<'_>) -> CommandResult {
    let query = RangeQuery::read(call.args, 2, None, true)?;
    let is_mirror = needs_defined_result(call);
    let set = call.tables.sorted_set(call.key_at(1))?;
    if is_mirror {
        query.bounds.check_defined(set)?;
    }
    let members = set.range(query.ranks(set)).map(|(member, score)| (member.to_vec(), score));
    let members: Vec<_> = members.metered().collect();
    super::store(call, &members)
}

fn reply_count(call: &mut Call<'_>, kind: RangeKind) -> CommandResult {
    let bounds = ZsetRange::read(kind, call.args.get(1), call.args.get(2))?;
    let set = call.tables.sorted_set(call.key())?;
    call.reply.count(bounds.ranks(set, false).len());
    Ok(())
}

pub(super) fn zcount(call: &mut Call<'_>) -> CommandResult {
    reply_count(call, RangeKind::Score)
}

pub(super) fn zlexcount(call: &mut Call<'_>) -> CommandResult {
    reply_count(call, RangeKind::Member)
}

fn remove_range(call: &mut Call<'_>, kind: RangeKind) -> CommandResult {
    let bounds = ZsetRange::read(kind, call.args.get(1), call.args.get(2))?;
    let (key, is_mirror) = (call.key(), needs_defined_result(call));
    let set = call.tables.sorted_set(key)?;
    if is_mirror {
        bounds.check_defined(set)?;
    }
    let (members, ranks) = (set.len(), bounds.ranks(set, false));
    let removed = ranks.len();
    if removed == members {
        // Remove the whole key, so that the set is freed incrementally.
        call.tables.remove(key.table, key.hash, key.name);
    } else {
        call.tables.edit_sorted_set(key, |set| set.remove_ranks(ranks, |_, _| ()))?;
    }
    call.reply.count(removed);
    Ok(())
}

pub(super) fn zremrangebyrank(call: &mut Call<'_>) -> CommandResult {
    remove_range(call, RangeKind::Rank)
}

pub(super) fn zremrangebyscore(call: &mut Call<'_>) -> CommandResult {
    remove_range(call, RangeKind::Score)
}

pub(super) fn zremrangebylex(call: &mut Call<'_>) -> CommandResult {
    remove_range(call, RangeKind::Member)
}
