//! A leaf of a sorted set's B+tree: sorted entries, stored column by column in one allocation.
//!
//! ```text
//! | scores, 8 each | fingerprints, 1 each | lengths, 1 each | members, concatenated | free |
//! ```
//!
//! A *fingerprint* is one byte of the member's hash. A lookup in a leaf of 100 entries compares up
//! to 100 fingerprints, dozens at a time with SIMD, and then about one member. A member's offset is
//! the sum of the preceding lengths, which is also vectorised.
//!
//! A member longer than [`INLINE_MAX`] is stored out of line, and its length byte is [`LONG`].
//! Out-of-line members are kept in entry order, so an entry finds its member by counting the
//! preceding `LONG` bytes.
//!
//! Clones of a leaf share the allocation until one of them is modified ([`SharedSlice`]).

use super::slab::Slab;
use crate::memory::{class, prefetch};
use crate::relocation::{Relocate, Walk};
use crate::shared::{OWNERS_BYTES, SharedSlice};
use std::cmp::Ordering;
use std::ops::Range;

/// The null leaf id.
pub(super) const NONE: u32 = u32::MAX;
/// The maximum length in bytes of an inline member. A leaf therefore has space for at least a dozen
/// entries.
pub(super) const INLINE_MAX: usize = 254;
/// The length byte that marks an out-of-line member.
const LONG: u8 = u8::MAX;
/// The number of bytes that an out-of-line member counts towards its leaf's size, which is the size
/// of its pointer.
const LONG_BYTES: usize = size_of::<SharedSlice<u8>>();
/// The number of consecutive adjacent inserts after which a leaf treats its inserts as sequential,
/// and splits at the insertion point instead of in the middle.
const SEQUENTIAL_RUN_MIN: u16 = 4;
/// The size of an entry in bytes, excluding its member: an eight-byte score, a fingerprint and a
/// length byte.
const COLUMNS: usize = 10;

const _: () = assert!(INLINE_MAX < LONG as usize);

/// A search key: a boundary in the entry order that separates the entries before it from the rest.
#[derive(Clone, Copy)]
pub(super) struct OrderBoundary<'a> {
    pub(super) score: f64,
    pub(super) tie: Tie<'a>,
}

/// The tie-break rule that selects which entries with exactly the boundary's score come before the
/// boundary.
#[derive(Clone, Copy)]
pub(super) enum Tie<'a> {
    /// No entry with that score.
    None,
    /// Every entry with that score.
    All,
    /// The entries whose member is less than the given one.
    Below(&'a [u8]),
    /// The entries whose member is less than or equal to the given one.
    UpTo(&'a [u8]),
}

impl<'a> OrderBoundary<'a> {
    /// Returns the boundary immediately before `(score, member)`, whether or not that entry exists.
    #[inline]
    pub(super) fn at(score: f64, member: &'a [u8]) -> OrderBoundary<'a> {
        OrderBoundary { score, tie: Tie::Below(member) }
    }
}

/// An entry of a sorted set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoredMember<'a> {
    /// The member, which is unique within the set.
    pub member: &'a [u8],
    /// The score. Entries are ordered by score and then by member.
    pub score: f64,
}

impl ScoredMember<'_> {
    /// Compares two entries by score and then by member.
    pub(super) fn order(&self, other: &ScoredMember<'_>) -> Ordering {
        let scores = self.score.partial_cmp(&other.score).unwrap_or(Ordering::Equal);
        scores.then_with(|| self.member.cmp(other.member))
    }
}

// At about 100 entries per leaf, this header costs half a byte per member.
const _: () = assert!(size_of::<Leaf>() == 48);

/// A sorted sequence of entries, linked to the previous and next leaves.
#[derive(Clone)]
pub(super) struct Leaf {
    /// The column data, followed by free space.
    columns: SharedSlice<u8>,
    /// The out-of-line members, in entry order.
    longs: SharedSlice<SharedSlice<u8>>,
    /// The number of bytes in use in `columns`.
    used: u16,
    len: u16,
    /// The index of the most recent insert, which is used to detect sequential inserts. `run`
    /// counts how many consecutive inserts were adjacent to the previous one.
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

    /// Returns the leaf with its sibling links replaced.
    pub(super) fn linked(self, prev: u32, next: u32) -> Leaf {
        Leaf { prev, next, ..self }
    }

    /// Returns the number of bytes in use in the columns.
    #[inline]
    fn used(&self) -> usize {
        usize::from(self.used)
    }

    /// Returns the size of the entries in bytes. An out-of-line member counts only as its pointer.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.used() + self.longs.len() * LONG_BYTES
    }

    /// Returns the number of out-of-line members.
    #[inline]
    pub(super) fn longs(&self) -> usize {
        self.longs.len()
    }

    /// Returns the heap usage in bytes, including out-of-line members.
    #[inline]
    pub(super) fn heap(&self) -> usize {
        let longs: usize = self.longs.iter().map(SharedSlice::heap).sum();
        self.columns.heap() + self.longs.heap() + longs
    }

    /// Returns the number of bytes that an entry with this member adds to a leaf's size.
    #[inline]
    pub(super) fn entry_bytes(member: &[u8]) -> usize {
        COLUMNS + if member.len() > INLINE_MAX { LONG_BYTES } else { member.len() }
    }

    /// Returns the address of the fingerprint column, which a lookup reads first, for prefetching.
    #[inline]
    pub(super) fn fingerprints_address(&self) -> *const u8 {
        self.columns.address().wrapping_add(8 * self.len())
    }

    /// Returns the address of the column byte at `offset`, for prefetching.
    #[inline]
    pub(super) fn body_address(&self, offset: usize) -> *const u8 {
        self.columns.address().wrapping_add(offset)
    }

    #[inline]
    fn scores(&self) -> &[[u8; 8]] {
        self.columns[..8 * self.len()].as_chunks().0
    }

    #[inline]
    fn fingerprints(&self) -> &[u8] {
        &self.columns[8 * self.len()..9 * self.len()]
    }

    #[inline]
    fn lengths(&self) -> &[u8] {
        &self.columns[9 * self.len()..10 * self.len()]
    }

    /// Returns the score of the entry at index `at`.
    #[inline]
    pub(super) fn score(&self, at: usize) -> f64 {
        f64::from_le_bytes(self.scores()[at])
    }

    /// Overwrites the score of the entry at index `at`. The new score must preserve the entry
    /// order.
    pub(super) fn set_score(&mut self, at: usize, score: f64) {
        self.columns.make_mut()[8 * at..8 * at + 8].copy_from_slice(&score.to_le_bytes());
    }

    /// Returns the number of inline bytes of a member with this length byte.
    #[inline]
    fn stride(length: u8) -> usize {
        if length == LONG { 0 } else { usize::from(length) }
    }

    /// Returns the size in bytes of an entry with this length byte.
    #[inline]
    fn entry_size(length: u8) -> usize {
        COLUMNS + if length == LONG { LONG_BYTES } else { usize::from(length) }
    }

    /// Returns the number of inline bytes of the member at index `at`.
    #[inline]
    pub(super) fn stride_at(&self, at: usize) -> usize {
        Leaf::stride(self.lengths()[at])
    }

    /// Returns the byte offset of the member at index `at`.
    #[inline]
    pub(super) fn offset(&self, at: usize) -> usize {
        let before = self.lengths()[..at].iter();
        // Sum in 32 bits so that the compiler vectorises the loop.
        let sum: u32 = before.map(|&length| Leaf::stride(length) as u32).sum();
        COLUMNS * self.len() + sum as usize
    }

    /// Returns the number of out-of-line members before index `at`.
    #[inline]
    fn longs_before(&self, at: usize) -> usize {
        if self.longs.is_empty() {
            return 0;
        }
        self.lengths()[..at].iter().filter(|&&length| length == LONG).count()
    }

    /// Returns the member at index `at`, given its precomputed byte `offset`.
    #[inline]
    pub(super) fn member_from(&self, at: usize, offset: usize) -> &[u8] {
        match self.lengths()[at] {
            LONG => &self.longs[self.longs_before(at)],
            length => &self.columns[offset..offset + usize::from(length)],
        }
    }

    /// Returns the member at index `at`.
    #[inline]
    pub(super) fn member(&self, at: usize) -> &[u8] {
        self.member_from(at, self.offset(at))
    }

    /// Returns the entry at index `at`.
    #[inline]
    pub(super) fn entry(&self, at: usize) -> ScoredMember<'_> {
        ScoredMember { member: self.member(at), score: self.score(at) }
    }

    /// Returns the entries in the index range `range`.
    pub(super) fn entries(&self, range: Range<usize>) -> impl Iterator<Item = ScoredMember<'_>> {
        let mut offset = self.offset(range.start);
        range.map(move |at| {
            let member = self.member_from(at, offset);
            offset += self.stride_at(at);
            ScoredMember { member, score: self.score(at) }
        })
    }

    /// Returns the first index at or after `from` whose fingerprint matches the given one in the
    /// bits selected by `mask`.
    #[inline]
    fn next_fingerprint_match(&self, from: usize, fingerprint: u8, mask: u8) -> Option<usize> {
        /// The number of fingerprints compared per step.
        const LANES: usize = 32;
        let prints = &self.fingerprints()[from..];
        let (blocks, rest) = prints.as_chunks::<LANES>();
        for (block, prints) in blocks.iter().enumerate() {
            let hit =
                prints.iter().fold(false, |hit, &other| hit | ((other ^ fingerprint) & mask == 0));
            if hit {
                let at = prints.iter().position(|&other| (other ^ fingerprint) & mask == 0)?;
                return Some(from + block * LANES + at);
            }
        }
        let at = rest.iter().position(|&other| (other ^ fingerprint) & mask == 0)?;
        Some(from + blocks.len() * LANES + at)
    }

    /// Returns the index of `member`.
    #[inline]
    pub(super) fn find(&self, member: &[u8], fingerprint: u8) -> Option<usize> {
        let mut from = 0;
        while let Some(at) = self.next_fingerprint_match(from, fingerprint, u8::MAX) {
            if self.member(at) == member {
                return Some(at);
            }
            from = at + 1;
        }
        None
    }

    /// Visits the index of each entry whose fingerprint matches the given one in the bits selected
    /// by `mask`.
    pub(super) fn each_fingerprint_match(
        &self,
        fingerprint: u8,
        mask: u8,
        mut visit: impl FnMut(usize),
    ) {
        let mut from = 0;
        while let Some(at) = self.next_fingerprint_match(from, fingerprint, mask) {
            visit(at);
            from = at + 1;
        }
    }

    /// Returns the number of entries before the boundary `cut`.
    pub(super) fn count_before(&self, cut: &OrderBoundary<'_>) -> usize {
        let scores = self.scores();
        // Prefetch all scores, so that the binary search does not incur its cache misses one by
        // one.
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

    /// Rounds `len` bytes up to a capacity that exactly fills an allocator size class.
    fn capacity_for(len: usize) -> usize {
        class(OWNERS_BYTES + len) - OWNERS_BYTES
    }

    /// Grows the allocation to at least `len` bytes in total.
    fn reserve(&mut self, len: usize) {
        if len > self.columns.len() {
            self.columns.resize(Leaf::capacity_for(len));
        }
    }

    /// Shrinks the allocation if much of it is unused.
    fn shrink(&mut self) {
        let used = self.used();
        if Leaf::capacity_for(used + used / 8) < self.columns.len() {
            self.columns.resize(if used == 0 { 0 } else { Leaf::capacity_for(used) });
        }
    }

    /// Inserts an entry at index `at`.
    pub(super) fn insert(&mut self, at: usize, entry: ScoredMember<'_>, fingerprint: u8) {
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
        let (len, used) = (self.len(), self.used());
        let offset = if at == len { used } else { self.offset(at) };
        self.reserve(used + COLUMNS + body.len());
        let columns = self.columns.make_mut();
        // Shift the last column first, so that no data is overwritten before it is moved.
        columns.copy_within(offset..used, offset + COLUMNS + body.len());
        columns.copy_within(9 * len + at..offset, 9 * len + at + COLUMNS);
        columns.copy_within(8 * len + at..9 * len + at, 8 * len + at + 9);
        columns.copy_within(8 * at..8 * len + at, 8 * at + 8);
        columns[8 * at..8 * at + 8].copy_from_slice(&score.to_le_bytes());
        columns[8 * (len + 1) + at] = fingerprint;
        columns[9 * (len + 1) + at] = length;
        columns[offset + COLUMNS..offset + COLUMNS + body.len()].copy_from_slice(body);
        self.used += (COLUMNS + body.len()) as u16;
        self.len += 1;
        self.run = if self.is_adjacent_insert(at) { self.run.saturating_add(1) } else { 0 };
        self.latest = at as u16;
    }

    /// Removes the entries in `range` and releases excess capacity.
    pub(super) fn remove(&mut self, range: Range<usize>) {
        self.cut_out(range);
        self.shrink();
    }

    /// Removes the entries in `range` without shrinking the column allocation.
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
        // The removal leaves one gap in each of the four columns. Shift the data between the gaps
        // down.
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
            let retained = pair[0].end..pair[1].start;
            columns.copy_within(retained.clone(), to);
            to += retained.len();
        }
        self.used = to as u16;
        self.len -= range.len() as u16;
    }

    /// Returns whether an insert at index `at` would be adjacent to the most recent insert.
    #[inline]
    fn is_adjacent_insert(&self, at: usize) -> bool {
        at == usize::from(self.latest) || at == usize::from(self.latest) + 1
    }

    /// Returns whether recent inserts were sequential and an insert at index `insert_at` would
    /// continue the sequence.
    #[inline]
    pub(super) fn is_sequential_insert(&self, insert_at: usize) -> bool {
        self.run >= SEQUENTIAL_RUN_MIN && self.is_adjacent_insert(insert_at)
    }

    /// Returns the free space in the column allocation in bytes.
    #[inline]
    pub(super) fn free_bytes(&self) -> usize {
        self.columns.len() - self.used()
    }

    /// Chooses entries from the start or end of the leaf to move to a neighbour with `room` free
    /// bytes. Returns their count and size in bytes.
    ///
    /// The entries fill about half of `room` and never exceed it. At least one entry stays in this
    /// leaf.
    pub(super) fn entries_to_move(&self, from_end: bool, room: usize) -> (usize, usize) {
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

    /// Returns the index at which to split the leaf before an insert at index `insert_at`. For
    /// sequential inserts, ascending or descending, this is the insertion point. Otherwise it is
    /// near the middle by size.
    ///
    /// This produces full leaves when a set is filled in order, or when many members of each score
    /// arrive in order. A split at the insertion point may leave one side empty. A split in the
    /// middle leaves entries on both sides.
    pub(super) fn split_point(&self, insert_at: usize) -> usize {
        if self.len() == 1 || self.is_sequential_insert(insert_at) {
            return insert_at;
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

    /// Moves the entries from index `at` onwards to a new leaf. Does not update sibling links.
    pub(super) fn split_off(&mut self, at: usize) -> Leaf {
        let (len, body) = (self.len(), self.offset(at)..self.used());
        let mut right = Leaf { len: (len - at) as u16, ..Leaf::default() };
        right.fill([
            &self.columns[8 * at..8 * len],
            &self.fingerprints()[at..],
            &self.lengths()[at..],
            &self.columns[body],
        ]);
        right.longs = SharedSlice::joined(&self.longs[self.longs_before(at)..], &[]);
        self.cut_out(at..len);
        self.shrink();
        right
    }

    /// Appends a copy of the entries of `other`, which the caller then discards.
    pub(super) fn append(&mut self, other: &Leaf) {
        let (left, right) = (self.len(), other.len());
        let len = self.len + other.len;
        let mut both = Leaf { len, prev: self.prev, next: self.next, ..Leaf::default() };
        both.fill([
            &self.columns[..8 * left],
            &other.columns[..8 * right],
            self.fingerprints(),
            other.fingerprints(),
            self.lengths(),
            other.lengths(),
            &self.columns[COLUMNS * left..self.used()],
            &other.columns[COLUMNS * right..other.used()],
        ]);
        both.longs = SharedSlice::joined(&self.longs, &other.longs);
        *self = both;
    }

    /// Allocates the columns as the concatenation of `parts`.
    fn fill<const PARTS: usize>(&mut self, parts: [&[u8]; PARTS]) {
        let used = parts.iter().map(|part| part.len()).sum();
        self.columns = SharedSlice::filled(if used == 0 { 0 } else { Leaf::capacity_for(used) }, 0);
        let mut rest = self.columns.make_mut();
        for part in parts {
            let (into, behind) = rest.split_at_mut(part.len());
            into.copy_from_slice(part);
            rest = behind;
        }
        self.used = used as u16;
    }

    /// Asserts the invariants that are local to the leaf.
    #[cfg(test)]
    pub(super) fn check(&self, fingerprint: impl Fn(&[u8]) -> u8) {
        assert_eq!(self.offset(self.len()), self.used());
        for at in 0..self.len() {
            assert_eq!(self.fingerprints()[at], fingerprint(self.member(at)));
            assert_eq!(self.lengths()[at] == LONG, self.member(at).len() > INLINE_MAX);
        }
        for at in 1..self.len() {
            assert!(self.entry(at - 1).order(&self.entry(at)).is_lt());
        }
    }
}

/// The number of leaves per slab chunk; `INNERS_PER_CHUNK` is the equivalent for inner nodes. The
/// first write after a clone copies one chunk of leaf headers and one chunk of inner nodes per
/// level.
const LEAVES_PER_CHUNK: usize = 256;

/// All leaves of a set, by number.
pub(super) type LeafSlab = Slab<Leaf, LEAVES_PER_CHUNK>;

impl Relocate for Leaf {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.columns, &mut self.longs]);
    }
}
