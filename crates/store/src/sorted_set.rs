//! The sorted set type: a common interface to the packed and large encodings.

use crate::collection::{Draft, Form};
use crate::packed::{Element, Packed, PackedMut, Scores, Text};
use crate::sorted::{Entries, SortedSet};
use crate::value::Large;
use crate::value::{Encoding, Value, WrongType};
use std::ops::{Bound, Range};

/// The maximum set size for which a lexicographic range is found by linear scan. This matches
/// Redis's result for small sets even when scores differ.
const LINEAR_SCAN_MAX: usize = 128;

/// A borrowed sorted set.
#[derive(Clone, Copy)]
pub enum SortedSetRef<'a> {
    /// The packed encoding.
    Packed(Packed<'a>),
    /// The large encoding.
    Large(&'a SortedSet),
}

impl<'a> SortedSetRef<'a> {
    /// An empty sorted set, which represents a missing key.
    pub const EMPTY: SortedSetRef<'static> = SortedSetRef::Packed(Packed::EMPTY);

    /// Interprets `value` as a sorted set.
    ///
    /// # Errors
    /// If the value has another type.
    #[inline]
    pub fn of(value: Value<'a>) -> Result<SortedSetRef<'a>, WrongType> {
        match value {
            Value::Encoded(Encoding::PackedSortedSet, bytes) => {
                Ok(SortedSetRef::Packed(Packed::new(bytes)))
            }
            Value::Large(Large::SortedSet(set)) => Ok(SortedSetRef::Large(set)),
            _ => Err(WrongType),
        }
    }

    /// Returns the number of members.
    pub fn len(self) -> usize {
        match self {
            SortedSetRef::Packed(packed) => packed.len() / 2,
            SortedSetRef::Large(set) => set.len(),
        }
    }

    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the score of `member`.
    #[inline]
    pub fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            SortedSetRef::Packed(packed) => packed.find_pair(Element::new(member))?.1.score(),
            SortedSetRef::Large(set) => set.score(member),
        }
    }

    /// Returns the zero-based rank of `member`, ordered by score and then by member.
    pub fn rank(self, member: &[u8]) -> Option<usize> {
        match self {
            SortedSetRef::Packed(packed) => {
                packed.find_pair(Element::new(member)).map(|(index, _)| index / 2)
            }
            SortedSetRef::Large(set) => set.rank(member).map(|(rank, _)| rank),
        }
    }

    /// Returns the member at `rank` and its score.
    pub fn at(self, rank: usize) -> Option<(Text<'a>, f64)> {
        self.range(rank..rank.saturating_add(1)).next()
    }

    /// Returns a double-ended iterator over the members and scores at `ranks`, clamped to the
    /// length of the set.
    pub fn range(self, ranks: Range<usize>) -> ScoredRange<'a> {
        match self {
            SortedSetRef::Packed(packed) => {
                let [start, end] = [ranks.start, ranks.end].map(|rank| rank.saturating_mul(2));
                ScoredRange::Packed(packed.range(start..end).scores())
            }
            SortedSetRef::Large(set) => ScoredRange::Large(set.range(ranks)),
        }
    }

    /// Returns all members and their scores in order.
    pub fn iter(self) -> ScoredRange<'a> {
        self.range(0..self.len())
    }

    /// Returns the rank range of the members with scores between `min` and `max`.
    pub fn ranks_by_score(self, min: Bound<f64>, max: Bound<f64>) -> Range<usize> {
        let packed = match self {
            SortedSetRef::Packed(packed) => packed,
            SortedSetRef::Large(set) => return set.ranks_by_score(min, max),
        };
        let count = |before: &dyn Fn(f64) -> bool| {
            packed.scores().take_while(|(_, score)| before(*score)).count()
        };
        let start = match min {
            Bound::Unbounded => 0,
            Bound::Included(min) => count(&|score| score < min),
            Bound::Excluded(min) => count(&|score| score <= min),
        };
        let end = match max {
            Bound::Unbounded => self.len(),
            Bound::Included(max) => count(&|score| score <= max),
            Bound::Excluded(max) => count(&|score| score < max),
        };
        start..end.max(start)
    }

    /// Returns the rank range of the members that are lexicographically between `min` and `max`,
    /// assuming that all scores are equal.
    ///
    /// Redis leaves the result unspecified if scores differ. For small sets, this function matches
    /// Redis: it returns the first run of members within the bounds, or the last run if `backward`
    /// is set. For larger sets it returns an arbitrary range. The result depends only on the set's
    /// contents, so all replicas remove the same members.
    pub fn ranks_by_member(
        self,
        min: Bound<&[u8]>,
        max: Bound<&[u8]>,
        backward: bool,
    ) -> Range<usize> {
        let len = self.len();
        let (Some(first), Some(last)) = (self.at(0), self.at(len.saturating_sub(1))) else {
            return 0..0;
        };
        let reaches = |member: &[u8]| match min {
            Bound::Unbounded => true,
            Bound::Included(min) => member >= min,
            Bound::Excluded(min) => member > min,
        };
        let exceeds = |member: &[u8]| match max {
            Bound::Unbounded => false,
            Bound::Included(max) => member > max,
            Bound::Excluded(max) => member >= max,
        };
        if !reaches(&last.0) || exceeds(&first.0) {
            return 0..0;
        }
        if len > LINEAR_SCAN_MAX {
            if let (SortedSetRef::Large(set), true) = (self, first.1 == last.1) {
                return set.ranks_by_member(min, max);
            }
            let start = self.partition_point(|member| !reaches(member));
            let end = self.partition_point(|member| !exceeds(member));
            return start..end.max(start);
        }
        if backward {
            let behind = self.iter().rev().take_while(|(member, _)| exceeds(member)).count();
            let end = len - behind;
            let within = self.range(0..end).rev().take_while(|(member, _)| reaches(member));
            end - within.count()..end
        } else {
            let start = self.iter().take_while(|(member, _)| !reaches(member)).count();
            let within = self.range(start..len).take_while(|(member, _)| !exceeds(member));
            start..start + within.count()
        }
    }

    /// Returns the rank of the first member for which `is_before` is false, using binary search.
    fn partition_point(self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.at(middle).is_some_and(|(member, _)| is_before(&member)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Visits about `budget` members and their scores starting at `cursor`, and returns the next
    /// cursor. A scan starts and ends with cursor 0. A packed set is visited completely in one
    /// call.
    pub fn scan(self, cursor: u64, budget: usize, visit: &mut dyn FnMut(&[u8], f64)) -> u64 {
        match self {
            SortedSetRef::Packed(packed) => {
                packed.scores().for_each(|(member, score)| visit(&member.text(), score));
                0
            }
            SortedSetRef::Large(set) => {
                set.scan(cursor, budget, |entry| visit(entry.member, entry.score))
            }
        }
    }
}

/// A double-ended iterator over the members and scores in a rank range.
pub enum ScoredRange<'a> {
    /// An iterator over a packed set.
    Packed(Scores<'a>),
    /// An iterator over a large set.
    Large(Entries<'a>),
}

impl<'a> Iterator for ScoredRange<'a> {
    type Item = (Text<'a>, f64);

    #[inline]
    fn next(&mut self) -> Option<(Text<'a>, f64)> {
        match self {
            ScoredRange::Packed(scores) => {
                scores.next().map(|(member, score)| (member.text(), score))
            }
            ScoredRange::Large(entries) => {
                entries.next().map(|entry| (Text::Bytes(entry.member), entry.score))
            }
        }
    }

    fn nth(&mut self, skipped: usize) -> Option<(Text<'a>, f64)> {
        match self {
            ScoredRange::Packed(scores) => {
                scores.nth(skipped).map(|(member, score)| (member.text(), score))
            }
            ScoredRange::Large(entries) => {
                entries.nth(skipped).map(|entry| (Text::Bytes(entry.member), entry.score))
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            ScoredRange::Packed(scores) => scores.size_hint(),
            ScoredRange::Large(entries) => entries.size_hint(),
        }
    }
}

impl<'a> DoubleEndedIterator for ScoredRange<'a> {
    #[inline]
    fn next_back(&mut self) -> Option<(Text<'a>, f64)> {
        match self {
            ScoredRange::Packed(scores) => {
                scores.next_back().map(|(member, score)| (member.text(), score))
            }
            ScoredRange::Large(entries) => {
                entries.next_back().map(|entry| (Text::Bytes(entry.member), entry.score))
            }
        }
    }
}

/// A mutable view of a sorted set.
pub struct SortedSetMut<'e>(Draft<'e>);

impl<'e> SortedSetMut<'e> {
    /// Starts editing `draft`, which must contain a sorted set.
    pub(super) fn new(draft: Draft<'e>) -> SortedSetMut<'e> {
        SortedSetMut(draft)
    }

    /// Finishes editing and returns the draft.
    pub(super) fn end(self) -> Draft<'e> {
        self.0
    }
}

impl SortedSetMut<'_> {
    /// Returns a read-only view of the sorted set.
    pub fn as_ref(&self) -> SortedSetRef<'_> {
        match &self.0.form {
            Form::Packed(_, bytes) => SortedSetRef::Packed(Packed::new(bytes)),
            Form::Large(Large::SortedSet(set)) => SortedSetRef::Large(set),
            Form::Grown(large) => match &**large {
                Large::SortedSet(set) => SortedSetRef::Large(set),
                _ => SortedSetRef::EMPTY,
            },
            Form::Large(_) => SortedSetRef::EMPTY,
        }
    }

    /// Converts the set to the large encoding in advance if `members` members, or a member of
    /// `longest` bytes, would exceed the packed limits.
    pub fn reserve(&mut self, members: usize, longest: usize) {
        let limits = self.0.thresholds;
        if members > limits.sorted_set_entries || longest > limits.sorted_set_value {
            self.grow(None);
        }
    }

    /// Like [`SortedSetMut::reserve`], but also sizes the index of an empty set. The caller must
    /// then insert that many distinct members, or the space is wasted.
    pub fn reserve_distinct(&mut self, members: usize, longest: usize) {
        if self.as_ref().is_empty() && members > self.0.thresholds.sorted_set_entries {
            let hasher = self.0.hasher;
            if let Some(set) = self.grow(None) {
                *set = SortedSet::with_capacity(hasher, members);
            }
        }
        self.reserve(members, longest);
    }

    /// Sets a member's score, which must not be NaN. Returns the previous score.
    pub fn insert(&mut self, member: &[u8], score: f64) -> Option<f64> {
        let old = self.put(member, score);
        self.0.changed |= old != Some(score);
        old
    }

    fn put(&mut self, member: &[u8], score: f64) -> Option<f64> {
        let limits = self.0.thresholds;
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let (mut packed, element) = (PackedMut::new(bytes), Element::new(member));
            let fits = packed.as_ref().len() / 2 < limits.sorted_set_entries
                && member.len() <= limits.sorted_set_value
                || packed.as_ref().find_pair(element).is_some();
            // A packed set stores negative zero as zero, as in Redis.
            if fits && let Ok(old) = packed.set_score(element, score + 0.0) {
                return old;
            }
        }
        self.grow(Some(member)).and_then(|set| set.insert(member, score))
    }

    /// Removes a member and returns its score.
    pub fn remove(&mut self, member: &[u8]) -> Option<f64> {
        let removed = match &mut self.0.form {
            Form::Packed(_, bytes) => {
                let mut packed = PackedMut::new(bytes);
                let found = packed.as_ref().find_pair(Element::new(member));
                let found = found.map(|(index, score)| (index, score.score().unwrap_or_default()));
                found.map(|(index, score)| {
                    packed.remove_range(index..index + 2);
                    score
                })
            }
            _ => self.grow(Some(member)).and_then(|set| set.remove(member)),
        };
        self.0.changed |= removed.is_some();
        removed
    }

    /// Removes the members at `ranks`, calling `visit` on each before it is removed. Returns the
    /// number removed.
    pub fn remove_ranks(
        &mut self,
        ranks: Range<usize>,
        mut visit: impl FnMut(&[u8], f64),
    ) -> usize {
        let end = ranks.end.min(self.as_ref().len());
        let ranks = ranks.start.min(end)..end;
        if ranks.is_empty() {
            return 0;
        }
        self.0.changed = true;
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut packed = PackedMut::new(bytes);
            let indexes = 2 * ranks.start..2 * ranks.end;
            let leaving = packed.as_ref().range(indexes.clone()).scores();
            leaving.for_each(|(member, score)| visit(&member.text(), score));
            packed.remove_range(indexes);
            return ranks.len();
        }
        // The journal can undo the removal of a named member without a clone of the set.
        let named = self.as_ref().at(ranks.start).filter(|_| ranks.len() == 1);
        let named = named.map(|(member, _)| member.to_vec());
        self.grow(named.as_deref()).map_or(0, |set| {
            set.remove_ranks(ranks, usize::MAX, |entry| visit(entry.member, entry.score))
        })
    }

    /// Returns the large encoding, converting a packed set first.
    /// `member` is the only member that the caller will change, if there is one.
    fn grow(&mut self, member: Option<&[u8]>) -> Option<&mut SortedSet> {
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut set = SortedSet::new(self.0.hasher);
            for (member, score) in Packed::new(bytes).scores() {
                set.insert(&member.text(), score);
            }
            self.0.form = Form::Grown(Box::new(Large::SortedSet(Box::new(set))));
        }
        match self.0.large_for(member)? {
            Large::SortedSet(set) => Some(set),
            _ => None,
        }
    }
}
