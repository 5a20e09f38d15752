//! Unions, intersections and differences of sorted sets. Plain sets are also accepted as inputs,
//! with a score of 1 for each member.

use super::reply_members;
use crate::argv::integer;
use crate::call::Call;
use crate::double;
use crate::error::{CommandResult, SYNTAX};
use crate::sets::Subtraction;
use hashbrown::HashTable;
use quorate_base::meter;
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::set::SetRef;
use quorate_store::sorted_set::SortedSetRef;
use quorate_store::value::{ValueType, WrongType};
use std::cmp::Ordering;

/// A set operation on sorted sets.
#[derive(Clone, Copy, PartialEq)]
enum ZsetOperation {
    Union,
    Intersection,
    Difference,
}

/// The rule for combining the scores of a member that appears in several inputs.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the inputs that contain the member.
    Count,
}

impl Aggregate {
    /// Returns the contribution of a member with this score in an input with this weight.
    fn weigh(self, weight: f64, score: f64) -> f64 {
        if matches!(self, Aggregate::Count) { weight } else { weight * score }
    }

    fn add(self, score: &mut f64, other: f64) {
        match self {
            // Infinities of both signs add up to zero.
            Aggregate::Sum | Aggregate::Count => *score = not_nan(*score + other),
            Aggregate::Min if other < *score => *score = other,
            Aggregate::Max if other > *score => *score = other,
            Aggregate::Min | Aggregate::Max => {}
        }
    }
}

/// Maps NaN to zero, as Redis does for scores.
fn not_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// An input of `ZUNION`, `ZINTER` or `ZDIFF`: a sorted set, or a plain set whose members all have
/// the score 1.
#[derive(Clone, Copy)]
enum ScoredSource<'a> {
    Set(SetRef<'a>),
    SortedSet(SortedSetRef<'a>),
}

impl<'a> ScoredSource<'a> {
    /// Returns the set at the argument `index`, or an empty set if the key is missing.
    fn of(call: &'a mut Call<'_>, index: usize) -> Result<ScoredSource<'a>, WrongType> {
        let key = call.key_at(index);
        let Some(item) = call.tables.get(key.table, key.hash, key.name) else {
            return Ok(ScoredSource::SortedSet(SortedSetRef::EMPTY));
        };
        let value = item.value();
        match value.encoding().value_type() {
            ValueType::Set => SetRef::of(value).map(ScoredSource::Set),
            _ => SortedSetRef::of(value).map(ScoredSource::SortedSet),
        }
    }

    fn len(self) -> usize {
        match self {
            ScoredSource::Set(set) => set.len(),
            ScoredSource::SortedSet(set) => set.len(),
        }
    }

    fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            ScoredSource::Set(set) => set.contains(member).then_some(1.0),
            ScoredSource::SortedSet(set) => set.score(member),
        }
    }

    fn for_each(self, mut visit: impl FnMut(&[u8], f64)) {
        match self {
            ScoredSource::Set(set) => set.for_each(|member| {
                if meter::has_room() {
                    visit(&member, 1.0);
                }
            }),
            ScoredSource::SortedSet(set) => {
                set.iter().metered().for_each(|(member, score)| visit(&member, score));
            }
        }
    }
}

/// One input: its argument index, its number of members, and the multiplier for its scores.
struct Operand {
    index: usize,
    len: usize,
    weight: f64,
}

/// A parsed union, intersection or difference command.
struct CombineRequest {
    how: ZsetOperation,
    parts: Vec<Operand>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: usize,
}

/// Whether the result is returned (`ZINTER`), stored (`ZINTERSTORE`) or only counted
/// (`ZINTERCARD`). This determines the options that the command accepts.
#[derive(Clone, Copy, PartialEq)]
enum CombineOutput {
    Listed,
    Stored,
    Counted,
}

impl CombineRequest {
    /// Parses the arguments from `numkeys` onwards. Checks the key types before the options, as
    /// Redis does.
    fn read(
        call: &mut Call<'_>,
        name: &str,
        how: ZsetOperation,
        outcome: CombineOutput,
    ) -> CommandResult<CombineRequest> {
        let args = call.args;
        let at = usize::from(outcome == CombineOutput::Stored);
        let number = integer(args.get(at))?;
        if number < 1 {
            return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
        }
        let number =
            usize::try_from(number).ok().filter(|number| *number < args.len().saturating_sub(at));
        let first = at + 1;
        let end = first + number.ok_or(SYNTAX)?;
        call.limit_repeats(first..end)?;
        let mut parts = Vec::with_capacity(end - first);
        for index in first..end {
            parts.push(Operand { index, len: ScoredSource::of(call, index)?.len(), weight: 1.0 });
        }
        let (aggregate, with_scores, limit) = (Aggregate::Sum, false, 0);
        let mut combining = CombineRequest { how, parts, aggregate, with_scores, limit };
        combining.read_options(args, end, outcome)?;
        Ok(combining)
    }

    fn read_options(
        &mut self,
        args: Args<'_>,
        mut at: usize,
        outcome: CombineOutput,
    ) -> CommandResult {
        let weighs = self.how != ZsetOperation::Difference && outcome != CombineOutput::Counted;
        while at < args.len() {
            let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
            let left = args.len() - at - 1;
            match () {
                () if weighs && left >= self.parts.len() && is(b"weights") => {
                    for part in &mut self.parts {
                        at += 1;
                        let weight = double::parse(args.get(at));
                        part.weight = weight.ok_or("ERR weight value is not a float")?;
                    }
                }
                () if weighs && left >= 1 && is(b"aggregate") => {
                    at += 1;
                    let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
                    self.aggregate = match () {
                        () if is(b"sum") => Aggregate::Sum,
                        () if is(b"min") => Aggregate::Min,
                        () if is(b"max") => Aggregate::Max,
                        () if is(b"count") => Aggregate::Count,
                        () => return Err(SYNTAX),
                    };
                }
                () if outcome == CombineOutput::Listed && is(b"withscores") => {
                    self.with_scores = true
                }
                () if outcome == CombineOutput::Counted && left >= 1 && is(b"limit") => {
                    at += 1;
                    let limit =
                        parse_int(args.get(at)).and_then(|limit| usize::try_from(limit).ok());
                    self.limit = limit.ok_or("ERR LIMIT can't be negative")?;
                }
                () => return Err(SYNTAX),
            }
            at += 1;
        }
        Ok(())
    }

    /// Returns the members of the result with their scores, in sorted order.
    fn combine(mut self, call: &mut Call<'_>) -> CommandResult<Vec<(Vec<u8>, f64)>> {
        if self.how != ZsetOperation::Difference {
            // Start from the smallest input, which bounds the cost of an intersection. The order
            // also affects the rounding of summed scores.
            self.parts.sort_by_key(|part| part.len);
        }
        let mut members: Vec<(Vec<u8>, f64)> = match self.how {
            ZsetOperation::Union => {
                let (hasher, mut united) =
                    (call.tables.hasher(), HashTable::<(Vec<u8>, f64)>::new());
                for part in &self.parts {
                    ScoredSource::of(call, part.index)?.for_each(|member, score| {
                        let score = not_nan(self.aggregate.weigh(part.weight, score));
                        let rehash = |(name, _): &(Vec<u8>, f64)| hasher.digest(name);
                        united
                            .entry(hasher.digest(member), |(name, _)| name == member, rehash)
                            .and_modify(|(_, before)| self.aggregate.add(before, score))
                            .or_insert_with(|| (member.to_vec(), score));
                    });
                }
                united.into_iter().metered().collect()
            }
            ZsetOperation::Intersection | ZsetOperation::Difference => self.filter_first(call)?,
        };
        members.sort_unstable_by(|(member, score), (other, others)| {
            let scores = score.partial_cmp(others).unwrap_or(Ordering::Equal);
            scores.then_with(|| member.cmp(other))
        });
        Ok(members)
    }

    /// Returns the members of the first input that are in all other inputs (intersection) or in
    /// none of them (difference).
    fn filter_first(&self, call: &mut Call<'_>) -> CommandResult<Vec<(Vec<u8>, f64)>> {
        let mut members = Vec::new();
        let Some((first, others)) = self.parts.split_first() else { return Ok(members) };
        ScoredSource::of(call, first.index)?.for_each(|member, score| {
            members.push((member.to_vec(), not_nan(self.aggregate.weigh(first.weight, score))));
        });
        let mut subtraction = Subtraction::new(members.iter().map(|(member, _)| member));
        for part in others {
            if members.is_empty() {
                break;
            }
            let source = ScoredSource::of(call, part.index)?;
            if self.how == ZsetOperation::Difference && subtraction.should_collect(part.len) {
                source.for_each(|member, _| subtraction.collect(member));
                continue;
            }
            members.retain_mut(|(member, score)| match (source.score(member), self.how) {
                (Some(other), ZsetOperation::Intersection) => {
                    self.aggregate.add(score, self.aggregate.weigh(part.weight, other));
                    true
                }
                (found, how) => found.is_none() && how == ZsetOperation::Difference,
            });
        }
        members.retain(|(member, _)| !subtraction.contains(member));
        Ok(members)
    }
}

fn list(call: &mut Call<'_>, name: &str, how: ZsetOperation) -> CommandResult {
    let combining = CombineRequest::read(call, name, how, CombineOutput::Listed)?;
    let with_scores = combining.with_scores;
    let members = combining.combine(call)?;
    reply_members(&mut call.reply, members.len(), with_scores, members.into_iter());
    Ok(())
}

fn store(call: &mut Call<'_>, name: &str, how: ZsetOperation) -> CommandResult {
    let members = CombineRequest::read(call, name, how, CombineOutput::Stored)?.combine(call)?;
    super::store(call, &members)
}

pub(super) fn zunion(call: &mut Call<'_>) -> CommandResult {
    list(call, "zunion", ZsetOperation::Union)
}

pub(super) fn zinter(call: &mut Call<'_>) -> CommandResult {
    list(call, "zinter", ZsetOperation::Intersection)
}

pub(super) fn zdiff(call: &mut Call<'_>) -> CommandResult {
    list(call, "zdiff", ZsetOperation::Difference)
}

pub(super) fn zunionstore(call: &mut Call<'_>) -> CommandResult {
    store(call, "zunionstore", ZsetOperation::Union)
}

pub(super) fn zinterstore(call: &mut Call<'_>) -> CommandResult {
    store(call, "zinterstore", ZsetOperation::Intersection)
}

pub(super) fn zdiffstore(call: &mut Call<'_>) -> CommandResult {
    store(call, "zdiffstore", ZsetOperation::Difference)
}

pub(super) fn zintercard(call: &mut Call<'_>) -> CommandResult {
    let mut combining = CombineRequest::read(
        call,
        "zintercard",
        ZsetOperation::Intersection,
        CombineOutput::Counted,
    )?;
    combining.parts.sort_by_key(|part| part.len);
    let common = combining.filter_first(call)?.len();
    call.reply.count(if combining.limit == 0 { common } else { common.min(combining.limit) });
    Ok(())
}
