//! A leaf: some entries in order, column by column, in one allocation.
//!
//! ```text
//! | scores, 8 each | prints, 1 each | lengths, 1 each | members, one after the other | room |
//! ```
//!
//! A *print* is a byte of the member's hash. To find a member among the hundred of a leaf is to
//! compare a hundred prints, which a processor does some dozens at a time, and about one member.
//! Where a member begins is the sum of the lengths before it, which is as quick.
//!
//! A member longer than [`INLINE_MAX`] is stored apart, and its length here is [`LONG`]. Such members
//! are in the order of their entries, so which one is an entry's is told by the lengths before it.
//!
//! Clones of a leaf share the allocation until one of them is changed ([`SharedSlice`]).

use crate::item::class;
use crate::shared::{OWNERS_BYTES, SharedSlice};
use crate::table::prefetch;
use std::cmp::Ordering;
use std::ops::Range;

/// No leaf.
pub(super) const NONE: u32 = u32::MAX;
/// The longest member that lies in a leaf: a leaf holds a dozen of them at least.
pub(super) const INLINE_MAX: usize = 254;
/// The length that stands for a member stored apart.
const LONG: u8 = u8::MAX;
/// Bytes of a leaf for a member stored apart.
const LONG_BYTES: usize = size_of::<SharedSlice<u8>>();
/// So many entries that each went on from the one before are entries that come in order.
const RUN: u16 = 4;
/// Bytes of an entry besides its member.
const COLUMNS: usize = 10;

const _: () = assert!(INLINE_MAX < LONG as usize);

/// A place in the order of entries: between those before it and the others.
#[derive(Clone, Copy)]
pub(super) struct Cut<'a> {
    pub(super) score: f64,
    pub(super) tie: Tie<'a>,
}

/// Which entries of a cut's score are before it.
#[derive(Clone, Copy)]
pub(super) enum Tie<'a> {
    /// None.
    None,
    /// All.
    All,
    /// Those with a lesser member.
    Below(&'a [u8]),
    /// Those with a lesser member, or this one.
    UpTo(&'a [u8]),
}

impl<'a> Cut<'a> {
    /// Where this entry is or would be.
    #[inline]
    pub(super) fn at(score: f64, member: &'a [u8]) -> Cut<'a> {
        Cut { score, tie: Tie::Below(member) }
    }
}

/// An entry of a sorted set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoredMember<'a> {
    /// What is unique.
    pub member: &'a [u8],
    /// What it is ordered by, then by member.
    pub score: f64,
}

impl ScoredMember<'_> {
    /// The order of a sorted set.
    pub(super) fn order(&self, other: &ScoredMember<'_>) -> Ordering {
        let scores = self.score.partial_cmp(&other.score).unwrap_or(Ordering::Equal);
        scores.then_with(|| self.member.cmp(other.member))
    }
}

// A head is half a byte a member.
const _: () = assert!(size_of::<Leaf>() == 48);

/// Some entries in order, with links to the leaves on both sides.
#[derive(Clone)]
pub(super) struct Leaf {
    /// The columns, and unused room.
    columns: SharedSlice<u8>,
    /// The members stored apart.
    longs: SharedSlice<SharedSlice<u8>>,
    /// Bytes of the columns.
    used: u16,
    len: u16,
    /// Where the last entry was put, and how many before it each went on from the one before.
    latest: u16,
    run: u16,
    pub(super) prev: u32,
    pub(super) next: u32,
}

impl Default for Leaf {
    fn default() -> Leaf {
        let (columns, longs) = (SharedSlice::default(), SharedSlice::default());
        Leaf { columns, longs, used: 0, len: 0, latest: 0, run: 0, prev: NONE, next: NONE }
    }
}

impl Leaf {
    #[inline]
    pub(super) fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// The same entries with other links.
    pub(super) fn linked(self, prev: u32, next: u32) -> Leaf {
        Leaf { prev, next, ..self }
    }

    /// Bytes of the columns.
    #[inline]
    fn used(&self) -> usize {
        usize::from(self.used)
    }

    /// Bytes that the entries take in the leaf, those of members stored apart not included.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.used() + self.longs.len() * LONG_BYTES
    }

    /// How many members are stored apart.
    #[inline]
    pub(super) fn longs(&self) -> usize {
        self.longs.len()
    }

    /// What the allocations take.
    #[inline]
    pub(super) fn heap(&self) -> usize {
        let longs: usize = self.longs.iter().map(SharedSlice::heap).sum();
        self.columns.heap() + self.longs.heap() + longs
    }

    /// Bytes that an entry with this member takes in a leaf.
    #[inline]
    pub(super) fn entry_bytes(member: &[u8]) -> usize {
        COLUMNS + if member.len() > INLINE_MAX { LONG_BYTES } else { member.len() }
    }

    /// Where the columns lie that a look-up reads first, for a prefetch.
    #[inline]
    pub(super) fn prints_address(&self) -> *const u8 {
        self.columns.address().wrapping_add(8 * self.len())
    }

    /// Where the bytes at an offset lie, for a prefetch.
    #[inline]
    pub(super) fn body_address(&self, offset: usize) -> *const u8 {
        self.columns.address().wrapping_add(offset)
    }

    #[inline]
    fn scores(&self) -> &[[u8; 8]] {
        self.columns[..8 * self.len()].as_chunks().0
    }

    #[inline]
    fn prints(&self) -> &[u8] {
        &self.columns[8 * self.len()..9 * self.len()]
    }

    #[inline]
    fn lengths(&self) -> &[u8] {
        &self.columns[9 * self.len()..10 * self.len()]
    }

    /// The score of an entry.
    #[inline]
    pub(super) fn score(&self, at: usize) -> f64 {
        f64::from_le_bytes(self.scores()[at])
    }

    /// Replaces the score of an entry, whose place stays the same.
    pub(super) fn set_score(&mut self, at: usize, score: f64) {
        self.columns.make_mut()[8 * at..8 * at + 8].copy_from_slice(&score.to_le_bytes());
    }

    /// Bytes in the columns of a member with this length.
    #[inline]
    fn stride(length: u8) -> usize {
        if length == LONG { 0 } else { usize::from(length) }
    }

    /// Bytes in the leaf of an entry with this length.
    #[inline]
    fn entry_size(length: u8) -> usize {
        COLUMNS + if length == LONG { LONG_BYTES } else { usize::from(length) }
    }

    /// Bytes in the columns of a member.
    #[inline]
    pub(super) fn stride_at(&self, at: usize) -> usize {
        Leaf::stride(self.lengths()[at])
    }

    /// Where the member of an entry begins.
    #[inline]
    pub(super) fn offset(&self, at: usize) -> usize {
        let before = self.lengths()[..at].iter();
        // In 32 bits, which the compiler makes vector instructions of.
        let sum: u32 = before.map(|&length| Leaf::stride(length) as u32).sum();
        COLUMNS * self.len() + sum as usize
    }

    /// How many members before an entry are stored apart.
    #[inline]
    fn longs_before(&self, at: usize) -> usize {
        if self.longs.is_empty() {
            return 0;
        }
        self.lengths()[..at].iter().filter(|&&length| length == LONG).count()
    }

    /// The member of an entry that begins at `offset`.
    #[inline]
    pub(super) fn member_from(&self, at: usize, offset: usize) -> &[u8] {
        match self.lengths()[at] {
            LONG => &self.longs[self.longs_before(at)],
            length => &self.columns[offset..offset + usize::from(length)],
        }
    }

    /// The member of an entry.
    #[inline]
    pub(super) fn member(&self, at: usize) -> &[u8] {
        self.member_from(at, self.offset(at))
    }

    /// An entry.
    #[inline]
    pub(super) fn entry(&self, at: usize) -> ScoredMember<'_> {
        ScoredMember { member: self.member(at), score: self.score(at) }
    }

    /// Some entries.
    pub(super) fn entries(&self, range: Range<usize>) -> impl Iterator<Item = ScoredMember<'_>> {
        let mut offset = self.offset(range.start);
        range.map(move |at| {
            let member = self.member_from(at, offset);
            offset += self.stride_at(at);
            ScoredMember { member, score: self.score(at) }
        })
    }

    /// The first entry from `from` on whose print has these bits under the mask.
    #[inline]
    fn next_print(&self, from: usize, print: u8, mask: u8) -> Option<usize> {
        /// Prints compared at a time.
        const LANES: usize = 32;
        let prints = &self.prints()[from..];
        let (blocks, rest) = prints.as_chunks::<LANES>();
        for (block, prints) in blocks.iter().enumerate() {
            let hit = prints.iter().fold(false, |hit, &other| hit | ((other ^ print) & mask == 0));
            if hit {
                let at = prints.iter().position(|&other| (other ^ print) & mask == 0)?;
                return Some(from + block * LANES + at);
            }
        }
        let at = rest.iter().position(|&other| (other ^ print) & mask == 0)?;
        Some(from + blocks.len() * LANES + at)
    }

    /// Where a member is.
    #[inline]
    pub(super) fn find(&self, member: &[u8], print: u8) -> Option<usize> {
        let mut from = 0;
        while let Some(at) = self.next_print(from, print, u8::MAX) {
            if self.member(at) == member {
                return Some(at);
            }
            from = at + 1;
        }
        None
    }

    /// Visits the places of the entries whose print has these bits under the mask.
    pub(super) fn each_print(&self, print: u8, mask: u8, mut visit: impl FnMut(usize)) {
        let mut from = 0;
        while let Some(at) = self.next_print(from, print, mask) {
            visit(at);
            from = at + 1;
        }
    }

    /// How many entries are before the cut.
    pub(super) fn cut(&self, cut: &Cut<'_>) -> usize {
        let scores = self.scores();
        // All misses at once, rather than those of the search one by one.
        for line in scores.chunks(64 / size_of::<f64>()) {
            prefetch(line.as_ptr().cast());
        }
        let below = scores.partition_point(|&score| f64::from_le_bytes(score) < cut.score);
        if matches!(cut.tie, Tie::None) {
            return below;
        }
        let (mut low, mut high) = (
            below,
            below
                + scores[below..].partition_point(|&score| f64::from_le_bytes(score) <= cut.score),
        );
        let before = |at: usize| match cut.tie {
            Tie::None => false,
            Tie::All => true,
            Tie::Below(member) => self.member(at) < member,
            Tie::UpTo(member) => self.member(at) <= member,
        };
        if matches!(cut.tie, Tie::All) {
            return high;
        }
        while low < high {
            let middle = low.midpoint(high);
            if before(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// The room for so many bytes in an allocation of the allocator's sizes.
    fn room_for(len: usize) -> usize {
        class(OWNERS_BYTES + len) - OWNERS_BYTES
    }

    /// Makes the allocation fit `len` bytes to come.
    fn reserve(&mut self, len: usize) {
        if len > self.columns.len() {
            self.columns.resize(Leaf::room_for(len));
        }
    }

    /// Gives memory back when much is unused.
    fn shrink(&mut self) {
        let used = self.used();
        if Leaf::room_for(used + used / 8) < self.columns.len() {
            self.columns.resize(if used == 0 { 0 } else { Leaf::room_for(used) });
        }
    }

    /// Puts an entry at a place.
    pub(super) fn insert(&mut self, at: usize, entry: ScoredMember<'_>, print: u8) {
        let ScoredMember { member, score } = entry;
        let (length, body) = if member.len() <= INLINE_MAX {
            (member.len() as u8, member)
        } else {
            let (before, count) = (self.longs_before(at), self.longs.len());
            self.longs.resize(count + 1);
            let longs = self.longs.make_mut();
            longs[count] = SharedSlice::from(member);
            longs[before..].rotate_right(1);
            (LONG, &[][..])
        };
        let (len, used, offset) = (self.len(), self.used(), self.offset(at));
        self.reserve(used + COLUMNS + body.len());
        let columns = self.columns.make_mut();
        // From the end, so that nothing is overwritten before it is moved.
        columns.copy_within(offset..used, offset + COLUMNS + body.len());
        columns.copy_within(9 * len + at..offset, 9 * len + at + COLUMNS);
        columns.copy_within(8 * len + at..9 * len + at, 8 * len + at + 9);
        columns.copy_within(8 * at..8 * len + at, 8 * at + 8);
        columns[8 * at..8 * at + 8].copy_from_slice(&score.to_le_bytes());
        columns[8 * (len + 1) + at] = print;
        columns[9 * (len + 1) + at] = length;
        columns[offset + COLUMNS..offset + COLUMNS + body.len()].copy_from_slice(body);
        self.used += (COLUMNS + body.len()) as u16;
        self.len += 1;
        self.run = if self.goes_on(at) { self.run.saturating_add(1) } else { 0 };
        self.latest = at as u16;
    }

    /// Takes some entries out.
    pub(super) fn remove(&mut self, range: Range<usize>) {
        self.cut_out(range);
        self.shrink();
    }

    /// Takes the bytes of some entries out.
    fn cut_out(&mut self, range: Range<usize>) {
        let (len, start, end) = (self.len(), range.start, range.end);
        let (first, last) = (self.longs_before(start), self.longs_before(end));
        if first < last {
            let longs = self.longs.make_mut();
            longs[first..].rotate_left(last - first);
            let left = longs.len() - (last - first);
            self.longs.resize(left);
        }
        let (body_start, body_end) = (self.offset(start), self.offset(end));
        // The four gaps, one in each column; what lies between them moves down.
        let gaps = [
            8 * start..8 * end,
            8 * len + start..8 * len + end,
            9 * len + start..9 * len + end,
            body_start..body_end,
            self.used()..self.used(),
        ];
        let mut to = gaps[0].start;
        let columns = self.columns.make_mut();
        for pair in gaps.windows(2) {
            let kept = pair[0].end..pair[1].start;
            columns.copy_within(kept.clone(), to);
            to += kept.len();
        }
        self.used = to as u16;
        self.len -= range.len() as u16;
    }

    /// Whether an entry at a place would be a neighbour of the last one put here.
    #[inline]
    fn goes_on(&self, at: usize) -> bool {
        at == usize::from(self.latest) || at == usize::from(self.latest) + 1
    }

    /// Whether entries come in order, and one at a place would go on from them.
    #[inline]
    pub(super) fn in_order(&self, coming: usize) -> bool {
        self.run >= RUN && self.goes_on(coming)
    }

    /// What more the columns have room for.
    #[inline]
    pub(super) fn room(&self) -> usize {
        self.columns.len() - self.used()
    }

    /// How many entries, from the start or from the end, take half of `room` or a little more, but
    /// no more than all of it; and their bytes. One at least is left.
    pub(super) fn share(&self, from_end: bool, room: usize) -> (usize, usize) {
        let (mut count, mut bytes) = (0, 0);
        while 2 * bytes < room && count + 1 < self.len() {
            let at = if from_end { self.len() - 1 - count } else { count };
            let entry = Leaf::entry_size(self.lengths()[at]);
            if bytes + entry > room {
                break;
            }
            (count, bytes) = (count + 1, bytes + entry);
        }
        (count, bytes)
    }

    /// Where to split the leaf for an entry that would be put at a place: there, if entries come in
    /// order, upwards or downwards; else near the middle by bytes.
    ///
    /// A set that is filled in order has full leaves then, and so has one with many members of each
    /// score that come in order. One part may be without entries; the middle leaves some on both
    /// sides, if there are two.
    pub(super) fn split_at(&self, coming: usize) -> usize {
        if self.len() == 1 || self.in_order(coming) {
            return coming;
        }
        let mut bytes = 0;
        for (at, &length) in self.lengths().iter().enumerate() {
            bytes += Leaf::entry_size(length);
            if 2 * bytes >= self.size() {
                return (at + 1).min(self.len() - 1);
            }
        }
        0
    }

    /// Splits the entries from a place on off. The links are not touched.
    pub(super) fn split_off(&mut self, at: usize) -> Leaf {
        let (len, body) = (self.len(), self.offset(at)..self.used());
        let mut right = Leaf { len: (len - at) as u16, ..Leaf::default() };
        right.fill([
            &self.columns[8 * at..8 * len],
            &self.prints()[at..],
            &self.lengths()[at..],
            &self.columns[body],
        ]);
        right.longs = SharedSlice::joined(&self.longs[self.longs_before(at)..], &[]);
        self.cut_out(at..len);
        self.shrink();
        right
    }

    /// Appends the entries of another leaf, which is to be forgotten.
    pub(super) fn append(&mut self, other: &Leaf) {
        let (left, right) = (self.len(), other.len());
        let len = self.len + other.len;
        let mut both = Leaf { len, prev: self.prev, next: self.next, ..Leaf::default() };
        both.fill([
            &self.columns[..8 * left],
            &other.columns[..8 * right],
            self.prints(),
            other.prints(),
            self.lengths(),
            other.lengths(),
            &self.columns[COLUMNS * left..self.used()],
            &other.columns[COLUMNS * right..other.used()],
        ]);
        both.longs = SharedSlice::joined(&self.longs, &other.longs);
        *self = both;
    }

    /// Makes columns of their parts.
    fn fill<const PARTS: usize>(&mut self, parts: [&[u8]; PARTS]) {
        let used = parts.iter().map(|part| part.len()).sum();
        self.columns = SharedSlice::filled(if used == 0 { 0 } else { Leaf::room_for(used) }, 0);
        let mut rest = self.columns.make_mut();
        for part in parts {
            let (into, behind) = rest.split_at_mut(part.len());
            into.copy_from_slice(part);
            rest = behind;
        }
        self.used = used as u16;
    }

    /// Asserts what must hold of the leaf by itself.
    #[cfg(test)]
    pub(super) fn check(&self, print: impl Fn(&[u8]) -> u8) {
        assert_eq!(self.offset(self.len()), self.used());
        for at in 0..self.len() {
            assert_eq!(self.prints()[at], print(self.member(at)));
            assert_eq!(self.lengths()[at] == LONG, self.member(at).len() > INLINE_MAX);
        }
        for at in 1..self.len() {
            assert!(self.entry(at - 1).order(&self.entry(at)).is_lt());
        }
    }
}
