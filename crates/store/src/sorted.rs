//! The large encoding of a sorted set, with lookup by member, score or rank.
//!
//! ```text
//!   member -- hash --> index:  segments of cells  | tag, 12 bits | leaf, 20 bits |
//!                                                                      |
//!                      tree:   inner nodes with counts                 |
//!                     | 0     | (2.5,"")  | (7,"bo") |  separators     |
//!                     | 93    | 110       | 87       |  entries below  |
//!                     | leaf  | leaf      | leaf     |                 |
//!                        |        |           |                        v
//!                        v        v           v
//!      leaf <--> leaf <--> leaf: | scores | fingerprints | lengths | members | free |
//! ```
//!
//! Entries are ordered by (score, member bytes) and stored in the leaves of a counted B+tree
//! ([`tree`]). Computing an entry's rank, or finding the entry at a rank, takes one descent. A hash
//! index ([`index`]) maps each member to its leaf, where a one-byte fingerprint of the hash locates
//! the entry ([`leaf`]). The index consists of small hash tables, called *segments*. Each member
//! has one *cell* there, with some hash bits (the *tag*) and a leaf number.
//!
//! # Memory
//!
//! A leaf stores the whole entry: score, fingerprint, length and member. That is 10 bytes plus the
//! member. A member over 254 bytes has its own allocation. An index cell takes 4 bytes, and about
//! 2/3 to 6/7 of the cells are in use while a set grows. A leaf's allocation is roughly its
//! content, up to 4 KiB, rounded up to an allocator size class. Neighbouring leaves move entries
//! into the resulting slack.
//!
//! With random scores, a 16-byte member costs about 18 further bytes, and a 64-byte member about 22
//! ([`SortedSet::bytes`]).
//!
//! # Design
//!
//! - **No arena**: storing members in an arena would require a reference per entry (also in unused
//!   leaf slots), arena compaction, and an extra cache miss per comparison. Instead, removing an
//!   entry closes the gap in its leaf immediately.
//!
//! - **No long pauses**: a leaf splits at 4 KiB and an index segment at about 256 cells. Only small
//!   top-level arrays, such as the index's list of segments, are copied whole.
//!   [`SortedSet::remove_ranks`] and freeing a whole set can both run in steps.
//!
//! - **Cheap moves**: the index stores a member's leaf, not its position in the leaf. Shifting
//!   entries within a leaf therefore needs no index update. A leaf split reindexes about half its
//!   members, which averages one index update per insertion, and the cache misses of those updates
//!   overlap.
//!
//! - **Sequential inserts**: a leaf that is filled in order splits at the insertion point instead
//!   of in the middle. Inserting in score order, or in member order with equal scores, therefore
//!   produces full leaves.
//!
//! # Limits
//!
//! The index supports 2^28 leaves, which is more than 500 GB. Cells give up tag bits when a leaf
//! number needs more than 20 bits.

mod index;
mod leaf;
mod piece;
mod slab;
mod tree;

use crate::key::KeyHasher;
use crate::relocation::{Relocate, Walk};
use index::{Index, fingerprint};
pub(crate) use leaf::ScoredMember;
use leaf::{OrderBoundary, Tie};
use quorate_base::error::Damaged;
use std::iter::FusedIterator;
use std::ops::{Bound, Range};
use tree::{LeafPosition, Tree};

/// The size limits at which leaves, inner nodes and index segments split.
#[derive(Clone, Copy, Debug)]
struct TreeShape {
    /// The maximum number of bytes in use per leaf.
    leaf_bytes: usize,
    /// The maximum number of children per inner node.
    fanout: usize,
    /// The cell count at which an index segment splits instead of growing.
    cells_split: usize,
}

/// The limits that performed best in benchmarks. Larger leaves use less memory but are slower. A
/// full leaf and its reference count take exactly 4 KiB.
const SHAPE: TreeShape = TreeShape { leaf_bytes: 4088, fanout: 64, cells_split: 256 };

/// The number of allocations that one [`SortedSet::shrink`] call frees. It may free slightly more.
const FREE_BATCH: usize = 256;

/// A large sorted set.
///
/// Scores are never NaN. Negative zero is stored as zero, as in a packed sorted set.
///
/// A clone shares all data and takes less than a microsecond, regardless of size. Later writes to
/// either copy duplicate only the affected leaves and nodes.
#[derive(Clone)]
pub struct SortedSet {
    tree: Tree,
    index: Index,
}

impl SortedSet {
    /// Creates an empty set. The hasher's seed must be kept secret, or clients could craft
    /// colliding members.
    pub fn new(hasher: KeyHasher) -> SortedSet {
        SortedSet::with_shape(hasher, SHAPE)
    }

    /// Creates an empty set whose index has room for `members` members. Growing the index takes
    /// longer than the insertions themselves.
    pub(crate) fn with_capacity(hasher: KeyHasher, members: usize) -> SortedSet {
        SortedSet { tree: Tree::new(SHAPE), index: Index::new(hasher, SHAPE.cells_split, members) }
    }

    fn with_shape(hasher: KeyHasher, shape: TreeShape) -> SortedSet {
        SortedSet { tree: Tree::new(shape), index: Index::new(hasher, shape.cells_split, 0) }
    }

    /// Returns the number of members.
    #[inline]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns whether the set is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        size_of::<SortedSet>() + self.tree.bytes() + self.index.bytes()
    }

    /// Returns the position of `member`.
    #[inline]
    fn find(&self, hash: u64, member: &[u8]) -> Option<LeafPosition> {
        self.index.find(hash, |leaf| {
            let at = self.tree.leaves[leaf].find(member, fingerprint(hash))?;
            Some(LeafPosition { leaf, at })
        })
    }

    /// Sets a member's score and returns the previous score. If the two scores compare equal, the
    /// stored score is left unchanged.
    pub fn insert(&mut self, member: &[u8], score: f64) -> Option<f64> {
        debug_assert!(!score.is_nan(), "NaN cannot be ordered");
        let score = score + 0.0;
        let hash = self.index.hash(member);
        self.index.prefetch_change(hash);
        let mut old = None;
        if let Some(spot) = self.find(hash, member) {
            let before = self.tree.leaves[spot.leaf].score(spot.at);
            if before == score || self.tree.set_score(spot, ScoredMember { member, score }) {
                return Some(before);
            }
            self.tree.remove(spot, &mut self.index);
            old = Some(before);
        }
        let leaf = self.tree.insert(ScoredMember { member, score }, hash, &mut self.index);
        self.index.insert(hash, leaf, &self.tree.leaves);
        old
    }

    /// Removes a member and returns its score.
    pub fn remove(&mut self, member: &[u8]) -> Option<f64> {
        let hash = self.index.hash(member);
        self.index.prefetch_change(hash);
        let spot = self.find(hash, member)?;
        let score = self.tree.leaves[spot.leaf].score(spot.at);
        self.tree.remove(spot, &mut self.index);
        Some(score)
    }

    /// Returns the score of `member`.
    #[inline]
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        let spot = self.find(self.index.hash(member), member)?;
        Some(self.tree.leaves[spot.leaf].score(spot.at))
    }

    /// Returns the zero-based rank and the score of `member`.
    pub fn rank(&self, member: &[u8]) -> Option<(usize, f64)> {
        let spot = self.find(self.index.hash(member), member)?;
        let score = self.tree.leaves[spot.leaf].score(spot.at);
        Some((self.tree.rank_at(spot, &ScoredMember { member, score }), score))
    }

    /// Returns the zero-based rank of `member` in descending order, and its score.
    #[cfg(test)]
    pub(crate) fn reverse_rank(&self, member: &[u8]) -> Option<(usize, f64)> {
        self.rank(member).map(|(rank, score)| (self.len() - 1 - rank, score))
    }

    /// Returns the entry at `rank`. A uniformly random rank yields a uniformly random entry.
    pub fn select(&self, rank: usize) -> Option<ScoredMember<'_>> {
        self.tree.select(rank).map(|spot| self.tree.entry(spot))
    }

    /// Returns the rank range of the entries with scores between `min` and `max`.
    pub fn ranks_by_score(&self, min: Bound<f64>, max: Bound<f64>) -> Range<usize> {
        let rank = |score, tie| self.tree.rank(&OrderBoundary { score, tie });
        let start = match min {
            Bound::Unbounded => 0,
            Bound::Included(score) => rank(score, Tie::None),
            Bound::Excluded(score) => rank(score, Tie::All),
        };
        let end = match max {
            Bound::Unbounded => self.len(),
            Bound::Included(score) => rank(score, Tie::All),
            Bound::Excluded(score) => rank(score, Tie::None),
        };
        start..end.max(start)
    }

    /// Returns the rank range of the members that are lexicographically between `min` and `max`,
    /// assuming that all scores are equal.
    ///
    /// If scores differ, the result is unspecified, as in Redis. This implementation applies the
    /// bounds to the entries with the lowest score.
    pub fn ranks_by_member(&self, min: Bound<&[u8]>, max: Bound<&[u8]>) -> Range<usize> {
        let Some(ScoredMember { score, .. }) = self.select(0) else { return 0..0 };
        let rank = |tie| self.tree.rank(&OrderBoundary { score, tie });
        let start = match min {
            Bound::Unbounded => 0,
            Bound::Included(member) => rank(Tie::Below(member)),
            Bound::Excluded(member) => rank(Tie::UpTo(member)),
        };
        let end = match max {
            Bound::Unbounded => self.len(),
            Bound::Included(member) => rank(Tie::UpTo(member)),
            Bound::Excluded(member) => rank(Tie::Below(member)),
        };
        start..end.max(start)
    }

    /// Returns a double-ended iterator over the entries at `ranks`, clamped to the length of the
    /// set.
    ///
    /// No entry outside the range is read, so callers can apply an offset or limit by adjusting the
    /// range.
    pub fn range(&self, ranks: Range<usize>) -> Entries<'_> {
        let end = ranks.end.min(self.len());
        let ranks = ranks.start.min(end)..end;
        Entries { tree: &self.tree, ranks, front: None, back: None }
    }

    /// Returns all entries in order.
    pub fn iter(&self) -> Entries<'_> {
        self.range(0..self.len())
    }

    /// Removes and returns the first entry.
    #[cfg(test)]
    pub(crate) fn pop_min(&mut self) -> Option<(Vec<u8>, f64)> {
        self.pop(0)
    }

    /// Removes and returns the last entry.
    #[cfg(test)]
    pub(crate) fn pop_max(&mut self) -> Option<(Vec<u8>, f64)> {
        self.pop(self.len().checked_sub(1)?)
    }

    #[cfg(test)]
    fn pop(&mut self, rank: usize) -> Option<(Vec<u8>, f64)> {
        let mut popped = None;
        self.tree.remove_at(rank, 1, &mut self.index, &mut |entry| {
            popped = Some((entry.member.to_vec(), entry.score));
        });
        popped
    }

    /// Removes at most `most` entries from the start of `ranks`, calling `visit` on each before it
    /// is removed. Returns the number removed.
    ///
    /// To remove a long range incrementally, call this repeatedly with the same start, reducing the
    /// end by the number removed. Removing 500 entries takes a few hundred microseconds.
    pub fn remove_ranks(
        &mut self,
        ranks: Range<usize>,
        most: usize,
        mut visit: impl FnMut(ScoredMember<'_>),
    ) -> usize {
        let wanted = ranks.len().min(most);
        let mut removed = 0;
        while removed < wanted && quorate_base::meter::has_room() {
            let left = wanted - removed;
            match self.tree.remove_at(ranks.start, left, &mut self.index, &mut visit) {
                0 => break,
                some => removed += some,
            }
        }
        removed
    }

    /// Visits about `budget` entries in unspecified order, starting at `cursor`, and returns the
    /// next cursor. A scan starts and ends with cursor 0. Cursors are less than 2^48.
    ///
    /// A cursor stays valid across all changes: a member that is present throughout the scan is
    /// visited at least once, even if its score changes. Any number is accepted as a cursor, but
    /// one that was never returned starts at an arbitrary position.
    ///
    /// The scan uses hash order, because in score order an update could move a member past the
    /// cursor. The cursor only advances in the order (hash prefix, low hash bits), so the scan
    /// terminates even while the set grows and shrinks.
    pub fn scan<'a>(
        &'a self,
        cursor: u64,
        budget: usize,
        mut visit: impl FnMut(ScoredMember<'a>),
    ) -> u64 {
        self.index.scan(&self.tree.leaves, cursor, budget, &mut visit)
    }

    /// Serialises a piece of the set: appends about `budget` bytes of entries, and at least one
    /// entry, to `out`, starting at rank `at`. Returns the next rank, or `None` at the end.
    ///
    /// A piece contains entries in order. Each consists of the eight-byte score, the member's
    /// length as an unsigned LEB128 varint, and the member.
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        let start = usize::try_from(at).unwrap_or(usize::MAX).min(self.len());
        let (before, mut next) = (out.len(), start);
        for entry in self.range(start..self.len()) {
            if next > start && out.len() - before + piece::HEAD_MAX + entry.member.len() > budget {
                break;
            }
            piece::put(entry, out);
            next += 1;
        }
        (next < self.len()).then_some(next as u64)
    }

    /// Inserts the entries of a serialised piece. Rejects duplicate members and bytes that
    /// [`SortedSet::piece`] could not have produced. On error, some entries may already have been
    /// inserted.
    pub fn take(&mut self, mut piece: &[u8]) -> Result<(), Damaged> {
        let mut last: Option<ScoredMember<'_>> = None;
        while !piece.is_empty() {
            let entry = piece::get(&mut piece).ok_or("a piece of a sorted set is damaged")?;
            if last.is_some_and(|last| last.order(&entry).is_ge()) {
                return Err("a piece of a sorted set is out of order".into());
            }
            if self.insert(entry.member, entry.score).is_some() {
                return Err("duplicate member in a sorted set".into());
            }
            last = Some(entry);
        }
        Ok(())
    }

    /// Performs one step of lazily freeing a deleted set, which takes tens of microseconds. Returns
    /// whether more remains. After the first call, the set must not be used for anything else.
    ///
    /// Dropping a set frees it all at once, which takes a few milliseconds per million members.
    pub fn shrink(&mut self) -> bool {
        let mut freed = 0;
        while freed < FREE_BATCH {
            freed += match self.tree.free_step() {
                Some(freed) => freed,
                None if self.index.free_step() => 1,
                None => return false,
            };
        }
        true
    }

    /// Asserts the invariants of the tree and the index.
    #[cfg(test)]
    fn check(&self) {
        self.tree.check(&self.index);
        assert_eq!(self.index.check(&self.tree.leaves), self.len());
    }
}

/// A double-ended iterator over the entries in a rank range.
pub struct Entries<'a> {
    tree: &'a Tree,
    /// The ranks of the remaining entries.
    ranks: Range<usize>,
    /// The position of the next entry from the front. Like `back`, it is located on demand.
    front: Option<EntryCursor>,
    back: Option<EntryCursor>,
}

/// The position of an entry, and the byte offset of its member in the leaf.
#[derive(Clone, Copy)]
struct EntryCursor {
    spot: LeafPosition,
    offset: usize,
}

impl<'a> Entries<'a> {
    fn place(&self, rank: usize) -> Option<EntryCursor> {
        let spot = self.tree.select(rank)?;
        Some(EntryCursor { spot, offset: self.tree.leaves[spot.leaf].offset(spot.at) })
    }

    fn entry(&self, place: EntryCursor) -> ScoredMember<'a> {
        let LeafPosition { leaf, at } = place.spot;
        let leaf = &self.tree.leaves[leaf];
        let member = leaf.member_from(at, place.offset);
        ScoredMember { member, score: leaf.score(at) }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = ScoredMember<'a>;

    fn next(&mut self) -> Option<ScoredMember<'a>> {
        if self.ranks.is_empty() {
            return None;
        }
        let place = match self.front {
            Some(place) => place,
            None => self.place(self.ranks.start)?,
        };
        self.ranks.start += 1;
        if !self.ranks.is_empty() {
            let EntryCursor { spot: LeafPosition { leaf: number, at }, offset } = place;
            let leaf = &self.tree.leaves[number];
            self.front = Some(if at + 1 < leaf.len() {
                let spot = LeafPosition { leaf: number, at: at + 1 };
                EntryCursor { spot, offset: offset + leaf.stride_at(at) }
            } else {
                let spot = LeafPosition { leaf: leaf.next, at: 0 };
                EntryCursor { spot, offset: self.tree.leaves[leaf.next].offset(0) }
            });
        }
        Some(self.entry(place))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.ranks.len(), Some(self.ranks.len()))
    }

    fn nth(&mut self, skipped: usize) -> Option<ScoredMember<'a>> {
        if skipped > 0 {
            self.ranks.start = self.ranks.start.saturating_add(skipped).min(self.ranks.end);
            self.front = None;
        }
        self.next()
    }
}

impl<'a> DoubleEndedIterator for Entries<'a> {
    fn next_back(&mut self) -> Option<ScoredMember<'a>> {
        if self.ranks.is_empty() {
            return None;
        }
        let place = match self.back {
            Some(place) => place,
            None => self.place(self.ranks.end - 1)?,
        };
        self.ranks.end -= 1;
        if !self.ranks.is_empty() {
            let EntryCursor { spot: LeafPosition { leaf: number, at }, offset } = place;
            let leaf = &self.tree.leaves[number];
            self.back = Some(if at > 0 {
                let spot = LeafPosition { leaf: number, at: at - 1 };
                EntryCursor { spot, offset: offset - leaf.stride_at(at - 1) }
            } else {
                let before = &self.tree.leaves[leaf.prev];
                let at = before.len() - 1;
                EntryCursor {
                    spot: LeafPosition { leaf: leaf.prev, at },
                    offset: before.offset(at),
                }
            });
        }
        Some(self.entry(place))
    }

    fn nth_back(&mut self, skipped: usize) -> Option<ScoredMember<'a>> {
        if skipped > 0 {
            self.ranks.end = self.ranks.end.saturating_sub(skipped).max(self.ranks.start);
            self.back = None;
        }
        self.next_back()
    }
}

impl ExactSizeIterator for Entries<'_> {}
impl FusedIterator for Entries<'_> {}

impl Relocate for SortedSet {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.tree, &mut self.index]);
    }
}

#[cfg(test)]
mod tests;
