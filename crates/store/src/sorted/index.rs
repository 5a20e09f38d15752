//! The hash index of a sorted set, which maps each member to the B+tree leaf that holds it.
//!
//! It is an extendible hash table: the top `depth` bits of a hash select a *segment*, which is a
//! small hash table. Each member uses one four-byte cell:
//!
//! ```text
//!             depth top bits             low 16 bits, the tag
//!   hash =  | 0 1 1 ..     ..    | .. .. |
//!               |                   |
//!   directory   v                   |  its top bits (initially 12) are the cell's tag
//!   | . | . | . | ..   |            v
//!     |   \____________ | ..      cell: | tag, 12 | leaf, 20 |
//!     |________________ | ..
//!                        segment: cells [tag|leaf][      ][tag|leaf] .. up to about 300
//! ```
//!
//! - A cell does not store the member's position in the leaf, so shifting entries within a leaf
//!   needs no index update. Equal cells are interchangeable: when a member moves to another leaf,
//!   any cell with its tag and old leaf can be updated.
//!
//! - The tag alone determines a cell's position in its segment, so resizing and merging segments
//!   read only the cells. Splitting a segment needs the members' full hashes. Each member is found
//!   in its leaf by its fingerprint, which is the top byte of the tag.
//!
//! - Segments grow by about a fifth instead of doubling. Except in the smallest segments, the load
//!   factor is therefore about 2/3 or more, or 1/3 after removals. Split segments merge again when
//!   they become small.
//!
//! - When a leaf id needs more bits, the affected segment shortens its tags.

use super::leaf::{LeafSlab, ScoredMember};
use super::slab::Rows;
use crate::cursor::{Cursor, PREFIX_BITS, TAG_BITS};
use crate::key::KeyHasher;
use crate::memory::{class, prefetch};
use crate::relocation::{Relocate, Walk};
use crate::shared::{OWNERS_BYTES, SharedSlice};
use smallvec::SmallVec;

/// The number of tag bits in a cell, as long as leaf ids fit in the remaining bits.
const CELL_TAG_BITS: u32 = 12;
/// The minimum number of tag bits in a cell. It allows 2^28 leaves, which is more than 500 GB.
const CELL_TAG_BITS_MIN: u32 = 4;
/// The value of an empty cell. Its all-ones leaf id is never stored in a segment.
const EMPTY: u32 = u32::MAX;
/// The minimum number of cells in a segment.
const CELLS_MIN: usize = 14;
/// The maximum ratio of directory entries to segments. A segment grows instead of splitting if
/// doubling the directory would exceed it.
const DIRECTORY_SLACK: usize = 8;
/// The number of cells to look ahead when a split prefetches leaf fingerprints.
const PREFETCH_DISTANCE: usize = 4;

/// The hashes of a batch of members from one leaf. A batch usually has one member.
type Hashes = SmallVec<u64, 4>;

/// Returns the fingerprint: the byte of a member's hash that is stored with it in the leaf.
#[inline]
pub(super) fn fingerprint(hash: u64) -> u8 {
    (hash as u16 >> 8) as u8
}

/// Returns the smallest hash whose top [`PREFIX_BITS`] bits are `prefix`.
#[inline]
fn hash_from(prefix: u64) -> u64 {
    prefix << (64 - PREFIX_BITS)
}

/// The number of segments per chunk. The first write after a clone copies one chunk of segment
/// headers.
const SEGMENTS_PER_CHUNK: usize = 256;

/// An extendible hash table from member hashes to leaf ids.
#[derive(Clone)]
pub(super) struct Index {
    hasher: KeyHasher,
    /// The segment index for each value of the hash's top `depth` bits.
    directory: SharedSlice<u32>,
    depth: u32,
    segments: Rows<IndexSegment, SEGMENTS_PER_CHUNK>,
    /// The number of segments at each local depth. The directory is halved when no segment has the
    /// full depth.
    depths: [u32; PREFIX_BITS as usize + 1],
    /// The total allocation size of all segments' cells in bytes.
    heap: usize,
    /// The cell count at which a full segment splits instead of growing, if possible.
    cells_split: usize,
}

impl Index {
    /// Creates an empty index with room for about `members` members.
    pub(super) fn new(hasher: KeyHasher, cells_split: usize, members: usize) -> Index {
        // Segments differ in size, so the average one must be well below the size of a split.
        let depth =
            (members * 3 / 2).div_ceil(cells_split).next_power_of_two().ilog2().min(PREFIX_BITS);
        let (mut segments, mut heap) = (Rows::default(), 0);
        for at in 0..1 << depth {
            let prefix = at << (PREFIX_BITS - depth);
            let segment =
                IndexSegment::with_capacity(members >> depth, prefix, depth, CELL_TAG_BITS);
            heap += segment.cells.heap();
            segments.push(segment);
        }
        let mut depths = [0; PREFIX_BITS as usize + 1];
        depths[depth as usize] = 1 << depth;
        Index {
            hasher,
            directory: SharedSlice::build(1 << depth, |at| at as u32),
            depth,
            segments,
            depths,
            heap,
            cells_split,
        }
    }

    /// Returns the hash of `member`.
    #[inline]
    pub(super) fn hash(&self, member: &[u8]) -> u64 {
        self.hasher.digest(member)
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.heap + self.segments.bytes() + self.directory.heap()
    }

    #[inline]
    fn entry(&self, hash: u64) -> usize {
        // Shift in two steps, because depth 0 would need a shift by 64, which overflows.
        ((hash >> (64 - PREFIX_BITS)) >> (PREFIX_BITS - self.depth)) as usize
    }

    #[inline]
    fn route(&self, hash: u64) -> usize {
        self.directory[self.entry(hash)] as usize
    }

    /// Prefetches the reference count of the segment for `hash`, which a write reads first.
    #[inline]
    pub(super) fn prefetch_change(&self, hash: u64) {
        self.segments[self.route(hash)].cells.prefetch_owners();
    }

    /// Calls `search_leaf` on each leaf that may contain a member with this hash, and returns the
    /// first `Some` result.
    #[inline]
    pub(super) fn find<T>(
        &self,
        hash: u64,
        search_leaf: impl FnMut(u32) -> Option<T>,
    ) -> Option<T> {
        self.segments[self.route(hash)].find(hash as u16, search_leaf)
    }

    /// Indexes a member that has already been inserted into `leaf`.
    pub(super) fn insert(&mut self, hash: u64, leaf: u32, leaves: &LeafSlab) {
        let mut at = self.route(hash);
        while self.segments[at].is_full() {
            let segment = &self.segments[at];
            let may_split = segment.depth < self.depth
                || segment.depth < PREFIX_BITS
                    && self.directory.len() * 2 <= self.segments.len() * DIRECTORY_SLACK;
            if segment.cells.len() >= self.cells_split && may_split {
                self.split(at, (hash, leaf), leaves);
                at = self.route(hash);
            } else {
                let capacity = segment.cells.len();
                self.resize(at, IndexSegment::cells_of(capacity + 1));
            }
        }
        self.segments[at].insert(hash as u16, leaf);
    }

    /// Updates the index for entries that move from leaf `from` to leaf `to`.
    pub(super) fn moved<'a>(
        &mut self,
        entries: impl Iterator<Item = ScoredMember<'a>>,
        from: u32,
        to: u32,
    ) {
        for hash in self.hashes(entries) {
            let segment = self.route(hash);
            self.segments[segment].replace(hash as u16, from, to);
        }
    }

    /// Removes the given entries of `leaf` from the index.
    pub(super) fn removed<'a>(
        &mut self,
        entries: impl Iterator<Item = ScoredMember<'a>>,
        leaf: u32,
    ) {
        for hash in self.hashes(entries) {
            self.removed_one(hash, leaf);
        }
    }

    /// Returns the hashes of the entries' members, and prefetches their cells so that the cache
    /// misses overlap.
    fn hashes<'a>(&self, entries: impl Iterator<Item = ScoredMember<'a>>) -> Hashes {
        let hashes: Hashes = entries.map(|entry| self.hash(entry.member)).collect();
        if hashes.len() > 1 {
            for &hash in &hashes {
                prefetch((&raw const self.segments[self.route(hash)]).cast());
            }
            for &hash in &hashes {
                self.segments[self.route(hash)].prefetch_home(hash as u16);
            }
        }
        hashes
    }

    fn removed_one(&mut self, hash: u64, leaf: u32) {
        let at = self.route(hash);
        let segment = &mut self.segments[at];
        let found = segment.position(hash as u16, leaf);
        let Some(cell) = found else { unreachable!("a member is missing from the index") };
        segment.remove(cell);
        let (len, capacity) = (segment.len as usize, segment.cells.len());
        if capacity > CELLS_MIN && len * 3 < capacity {
            self.resize(at, IndexSegment::capacity_for(len + len / 4));
        }
        if len * 8 < self.cells_split && self.depth > 0 {
            self.merge(at);
        }
    }

    fn resize(&mut self, at: usize, capacity: usize) {
        let segment = &mut self.segments[at];
        self.heap -= segment.cells.heap();
        segment.rebuild(capacity, segment.tag_bits);
        self.heap += segment.cells.heap();
    }

    /// Splits a segment on the next hash bit. `newcomer` is the hash and leaf of a member that is
    /// already in the tree but not yet indexed.
    fn split(&mut self, left: usize, newcomer: (u64, u32), leaves: &LeafSlab) {
        let right = self.segments.len();
        let IndexSegment { depth, prefix, .. } = self.segments[left];
        if depth == self.depth {
            self.directory =
                SharedSlice::build(2 * self.directory.len(), |at| self.directory[at / 2]);
            self.depth += 1;
        }
        let half: u32 = 1 << (PREFIX_BITS - depth - 1);
        self.point(prefix | half, depth + 1, right);

        let old = std::mem::take(&mut self.segments[left]);
        self.heap -= old.cells.heap();
        let mut parts = [Vec::new(), Vec::new()];
        let mut met = false;
        for (leaf, hash) in self.members(leaves, &old) {
            // Skip only one match, because an indexed member may have the same hash and leaf.
            if (hash, leaf) == newcomer && !std::mem::replace(&mut met, true) {
                continue;
            }
            parts[usize::from(hash & hash_from(half.into()) != 0)].push((hash as u16, leaf));
        }
        debug_assert_eq!(parts[0].len() + parts[1].len(), old.len as usize);
        let room = old.tag_bits;
        for (part, at) in parts.iter().zip([left, right]) {
            let prefix = if at == left { prefix } else { prefix | half };
            let mut segment = IndexSegment::with_capacity(part.len() + 1, prefix, depth + 1, room);
            self.heap += segment.cells.heap();
            for &(tag, leaf) in part {
                segment.insert(tag, leaf);
            }
            if at == left {
                self.segments[left] = segment;
            } else {
                self.segments.push(segment);
            }
        }
        self.depths[depth as usize] -= 1;
        self.depths[depth as usize + 1] += 2;
    }

    /// Merges a segment with its buddy (the other half of the split that created it) if both are
    /// small.
    fn merge(&mut self, at: usize) {
        let IndexSegment { depth, prefix, len, .. } = self.segments[at];
        if depth == 0 {
            return;
        }
        let half = 1 << (PREFIX_BITS - depth);
        let buddy = self.route(hash_from((prefix ^ half).into()));
        let other = &self.segments[buddy];
        if other.depth != depth || (len + other.len) as usize * 4 > self.cells_split {
            return;
        }
        let prefix = prefix & !half;
        let tag_bits = self.segments[at].tag_bits.min(other.tag_bits);
        let both = (len + other.len) as usize;
        let mut merged = IndexSegment::with_capacity(both + both / 4, prefix, depth - 1, tag_bits);
        for part in [at, buddy] {
            let part = &self.segments[part];
            self.heap -= part.cells.heap();
            for &cell in part.cells.iter().filter(|&&cell| cell != EMPTY) {
                merged.insert(part.tag(cell), part.leaf(cell));
            }
        }
        self.heap += merged.cells.heap();
        // Keep the lower index, so that `swap_remove` cannot move the merged segment.
        let (retained, freed) = (at.min(buddy), at.max(buddy));
        self.segments[retained] = merged;
        self.point(prefix, depth - 1, retained);
        self.segments.swap_remove(freed);
        if freed < self.segments.len() {
            let IndexSegment { prefix, depth, .. } = self.segments[freed];
            self.point(prefix, depth, freed);
        }
        self.depths[depth as usize] -= 2;
        self.depths[depth as usize - 1] += 1;
        while self.depth > 0 && self.depths[self.depth as usize] == 0 {
            self.directory =
                SharedSlice::build(self.directory.len() / 2, |at| self.directory[2 * at]);
            self.depth -= 1;
        }
    }

    /// Points all directory entries whose first `depth` bits match `prefix` at `segment`.
    fn point(&mut self, prefix: u32, depth: u32, segment: usize) {
        let first = self.entry(hash_from(prefix.into()));
        let run = first..first + (1 << (self.depth - depth));
        self.directory.make_mut()[run].fill(segment as u32);
    }

    /// Returns the leaf and hash of each member of a segment. Makes separate passes over the leaf
    /// headers, fingerprints and members, so that the cache misses in each pass overlap.
    fn members(&self, leaves: &LeafSlab, segment: &IndexSegment) -> Vec<(u32, u64)> {
        let mut cells: Vec<u32> = segment.cells_from(0).collect();
        // Equal cells refer to members of the same leaf, and one search finds them all.
        cells.sort_unstable();
        cells.dedup();
        for &cell in &cells {
            prefetch((&raw const leaves[segment.leaf(cell)]).cast());
        }
        let mut candidates = Vec::with_capacity(cells.len() * 2);
        for (at, &cell) in cells.iter().enumerate() {
            if let Some(&ahead) = cells.get(at + PREFETCH_DISTANCE) {
                let prints = leaves[segment.leaf(ahead)].fingerprints_address();
                prefetch(prints);
                prefetch(prints.wrapping_add(64));
                prefetch(prints.wrapping_add(128));
            }
            let leaf = &leaves[segment.leaf(cell)];
            let (fingerprint, mask) = segment.fingerprint(cell);
            leaf.each_fingerprint_match(fingerprint, mask, |at| {
                let offset = leaf.offset(at);
                prefetch(leaf.body_address(offset));
                candidates.push((cell, at, offset));
            });
        }
        let mut members = Vec::with_capacity(cells.len());
        for (cell, at, offset) in candidates {
            let leaf = segment.leaf(cell);
            let hash = self.hash(leaves[leaf].member_from(at, offset));
            if segment.matches_hash(cell, hash) {
                members.push((leaf, hash));
            }
        }
        members
    }

    /// Visits all members that match `cell`, with their hashes.
    fn each_member<'a>(
        &self,
        leaves: &'a LeafSlab,
        segment: &IndexSegment,
        cell: u32,
        mut visit: impl FnMut(u64, ScoredMember<'a>),
    ) {
        let leaf = &leaves[segment.leaf(cell)];
        let (fingerprint, mask) = segment.fingerprint(cell);
        leaf.each_fingerprint_match(fingerprint, mask, |at| {
            let entry = leaf.entry(at);
            let hash = self.hash(entry.member);
            if segment.matches_hash(cell, hash) {
                visit(hash, entry);
            }
        });
    }

    /// Visits about `budget` members starting at `cursor`, and returns the next cursor. A scan
    /// starts and ends with cursor 0.
    ///
    /// A cursor consists of a *window* (all hashes with a given prefix) and a tag. All members
    /// before the window have been visited, as have those in the window with a smaller tag. If the
    /// window's segment has split, the window narrows to the first part. If it has merged, this
    /// window and the following ones each cover part of the merged segment. Either way, the
    /// position (prefix, tag) only increases.
    pub(super) fn scan<'a>(
        &'a self,
        leaves: &'a LeafSlab,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ScoredMember<'a>),
    ) -> u64 {
        let mut left = budget.max(1);
        let Cursor { mut prefix, mut depth, mut tag } = Cursor::decode(cursor);
        loop {
            let segment = &self.segments[self.route(hash_from(prefix))];
            depth = depth.max(segment.depth);
            let window = |hash: u64| (hash >> (64 - PREFIX_BITS) ^ prefix) >> (PREFIX_BITS - depth);
            let first = tag & !(u16::MAX >> segment.tag_bits);
            let mut cells: Vec<u32> = segment.cells_from(first).collect();
            // Sort by tag, then by leaf.
            cells.sort_unstable();
            let mut last = None;
            for equal in cells.chunk_by(|a, b| a == b) {
                let tag = segment.tag(equal[0]);
                if left == 0 && last != Some(tag) {
                    return Cursor { prefix, depth, tag }.encode();
                }
                self.each_member(leaves, segment, equal[0], |hash, entry| {
                    if window(hash) == 0 {
                        visit(entry);
                        left = left.saturating_sub(1);
                    }
                });
                last = Some(tag);
            }
            left = left.saturating_sub(usize::from(cells.is_empty()));
            prefix += 1 << (PREFIX_BITS - depth);
            if prefix == 1 << PREFIX_BITS {
                return 0;
            }
            // The next segment's depth is unknown, so use the largest window that starts at this
            // prefix.
            (depth, tag) = (PREFIX_BITS - prefix.trailing_zeros(), 0);
            if left == 0 {
                return Cursor { prefix, depth, tag }.encode();
            }
        }
    }

    /// Performs one step of lazy freeing: drops one segment, or a whole chunk of shared segments.
    /// Returns `false` if none were left.
    pub(super) fn free_step(&mut self) -> bool {
        self.directory = SharedSlice::default();
        let Index { segments, heap, .. } = self;
        segments.free_step(|segment| *heap -= segment.cells.heap())
    }

    /// Shortens all tags to `bits` bits, to simulate a set with many leaves.
    #[cfg(test)]
    pub(super) fn narrow_tags(&mut self, bits: u32) {
        for at in 0..self.segments.len() {
            let capacity = self.segments[at].cells.len();
            self.segments[at].rebuild(capacity, bits);
        }
    }

    /// Asserts the index's invariants and returns the number of members.
    #[cfg(test)]
    pub(super) fn check(&self, leaves: &LeafSlab) -> usize {
        assert_eq!(self.directory.len(), 1 << self.depth);
        let (mut len, mut heap, mut covered) = (0, 0, 0);
        let mut depths = [0; PREFIX_BITS as usize + 1];
        for (at, segment) in self.segments.iter().enumerate() {
            depths[segment.depth as usize] += 1;
            let run = 1 << (self.depth - segment.depth);
            let first = self.entry(hash_from(segment.prefix.into()));
            assert!(self.directory[first..first + run].iter().all(|&entry| entry as usize == at));
            covered += run;
            heap += segment.cells.heap();
            len += segment.check();
            let mut cells: Vec<u32> = segment.cells.to_vec();
            cells.retain(|&cell| cell != EMPTY);
            cells.sort_unstable();
            for equal in cells.chunk_by(|a, b| a == b) {
                let mut found = 0;
                self.each_member(leaves, segment, equal[0], |_, _| found += 1);
                assert_eq!(found, equal.len());
            }
        }
        assert_eq!(covered, self.directory.len());
        assert_eq!(heap, self.heap);
        assert_eq!(depths, self.depths);
        len
    }
}

/// A small hash table with linear probing, keyed by tag.
///
/// A cell's *home* position is its tag scaled to the capacity. The cell is stored at its home or in
/// the run of occupied cells that follows it, wrapping around at the end. At least one seventh of
/// the cells are empty, so every probe terminates.
#[derive(Clone)]
struct IndexSegment {
    cells: SharedSlice<u32>,
    /// The number of occupied cells.
    len: u32,
    /// The local depth: the number of top hash bits that all members of the segment share.
    depth: u32,
    /// The shared hash bits, padded with zeros to [`PREFIX_BITS`] bits.
    prefix: u32,
    /// The number of tag bits in each cell. The remaining bits store the leaf id.
    tag_bits: u32,
}

const _: () = assert!(size_of::<IndexSegment>() == 32);

impl Default for IndexSegment {
    fn default() -> IndexSegment {
        let cells = SharedSlice::default();
        IndexSegment { cells, len: 0, depth: 0, prefix: 0, tag_bits: CELL_TAG_BITS }
    }
}

impl IndexSegment {
    /// Rounds the cell count `least` up to fill an allocator size class.
    fn cells_of(least: usize) -> usize {
        (class(OWNERS_BYTES + least * size_of::<u32>()) - OWNERS_BYTES) / size_of::<u32>()
    }

    /// Returns the number of cells to allocate for `len` members.
    fn capacity_for(len: usize) -> usize {
        IndexSegment::cells_of((len + len / 6 + 2).max(CELLS_MIN))
    }

    fn with_capacity(len: usize, prefix: u32, depth: u32, tag_bits: u32) -> IndexSegment {
        let cells = SharedSlice::filled(IndexSegment::capacity_for(len), EMPTY);
        IndexSegment { cells, len: 0, depth, prefix, tag_bits }
    }

    /// Returns whether another member would push the load factor above 6/7.
    #[inline]
    fn is_full(&self) -> bool {
        (self.len as usize + 1) * 7 > self.cells.len() * 6
    }

    /// Returns the tag of an occupied cell, padded with zeros to 16 bits.
    #[inline]
    fn tag(&self, cell: u32) -> u16 {
        ((cell >> (32 - self.tag_bits)) << (TAG_BITS - self.tag_bits)) as u16
    }

    /// Returns the leaf id of an occupied cell.
    #[inline]
    fn leaf(&self, cell: u32) -> u32 {
        cell & (u32::MAX >> self.tag_bits)
    }

    /// Returns whether a leaf id fits in a cell at the current tag width. The all-ones id is
    /// reserved for empty cells.
    #[inline]
    fn fits_leaf(&self, leaf: u32) -> bool {
        leaf < u32::MAX >> self.tag_bits
    }

    /// Encodes a cell. The leaf id must satisfy [`IndexSegment::fits_leaf`].
    #[inline]
    fn cell(&self, tag: u16, leaf: u32) -> u32 {
        (u32::from(tag) << 16) & !(u32::MAX >> self.tag_bits) | leaf
    }

    /// Returns the position at which probing for `tag` starts.
    #[inline]
    fn home(&self, tag: u16) -> usize {
        let tag = tag & !(u16::MAX >> self.tag_bits);
        (usize::from(tag) * self.cells.len()) >> TAG_BITS
    }

    /// Prefetches the home cell of `tag` and the reference count, in preparation for a write.
    #[inline]
    fn prefetch_home(&self, tag: u16) {
        self.cells.prefetch_owners();
        prefetch((&raw const self.cells[self.home(tag)]).cast());
    }

    #[inline]
    fn after(&self, at: usize) -> usize {
        if at + 1 == self.cells.len() { 0 } else { at + 1 }
    }

    #[inline]
    fn find<T>(&self, tag: u16, mut search_leaf: impl FnMut(u32) -> Option<T>) -> Option<T> {
        let mut at = self.home(tag);
        let wanted = tag & !(u16::MAX >> self.tag_bits);
        loop {
            let cell = self.cells[at];
            if cell == EMPTY {
                return None;
            }
            if self.tag(cell) == wanted
                && let Some(found) = search_leaf(self.leaf(cell))
            {
                return Some(found);
            }
            at = self.after(at);
        }
    }

    /// Returns the occupied cells whose tag is at least `tag`.
    fn cells_from(&self, tag: u16) -> impl Iterator<Item = u32> {
        self.cells.iter().copied().filter(move |&cell| cell != EMPTY && self.tag(cell) >= tag)
    }

    /// Returns the fingerprint of a cell's member, and a mask of the fingerprint bits that the cell
    /// stores. Only those bits can be compared when searching the leaf.
    fn fingerprint(&self, cell: u32) -> (u8, u8) {
        let known = !(u16::MAX >> self.tag_bits);
        (fingerprint(self.tag(cell).into()), fingerprint(known.into()))
    }

    /// Returns whether `hash` matches both the segment's prefix and the cell's tag.
    fn matches_hash(&self, cell: u32, hash: u64) -> bool {
        let differing = (hash >> (64 - PREFIX_BITS)) as u32 ^ self.prefix;
        let known = !(u16::MAX >> self.tag_bits);
        differing >> (PREFIX_BITS - self.depth) == 0 && hash as u16 & known == self.tag(cell)
    }

    /// Returns the position of a cell with this tag and leaf.
    fn position(&self, tag: u16, leaf: u32) -> Option<usize> {
        if !self.fits_leaf(leaf) {
            return None;
        }
        let wanted = self.cell(tag, leaf);
        let mut at = self.home(tag);
        while self.cells[at] != EMPTY {
            if self.cells[at] == wanted {
                return Some(at);
            }
            at = self.after(at);
        }
        None
    }

    /// Inserts a cell. The segment must not be full.
    fn insert(&mut self, tag: u16, leaf: u32) {
        if !self.fits_leaf(leaf) {
            let mut bits = self.tag_bits;
            while bits > CELL_TAG_BITS_MIN && leaf >= u32::MAX >> bits {
                bits -= 1;
            }
            assert!(leaf < u32::MAX >> bits, "too many leaves");
            self.rebuild(self.cells.len(), bits);
        }
        let cell = self.cell(tag, leaf);
        let mut at = self.home(tag);
        while self.cells[at] != EMPTY {
            at = self.after(at);
        }
        self.cells.make_mut()[at] = cell;
        self.len += 1;
    }

    /// Changes the leaf id of one cell with this tag from `from` to `to`.
    fn replace(&mut self, tag: u16, from: u32, to: u32) {
        // The cell must exist: the member was indexed on insertion, and each move is recorded
        // exactly once.
        let Some(at) = self.position(tag, from) else {
            unreachable!("a member is missing from the index")
        };
        if self.fits_leaf(to) {
            self.cells.make_mut()[at] = self.cell(tag, to);
        } else {
            // The new leaf id needs more bits, so the insert rebuilds the segment.
            self.remove(at);
            self.insert(tag, to);
        }
    }

    /// Removes the cell at position `at`.
    fn remove(&mut self, at: usize) {
        self.len -= 1;
        // Backward-shift deletion: each following cell in the run moves into the hole, unless its
        // home is after the hole (Knuth 6.4, algorithm R).
        let capacity = self.cells.len();
        let behind =
            |from: usize, to: usize| if to >= from { to - from } else { to + capacity - from };
        let mut hole = at;
        let mut next = self.after(at);
        while self.cells[next] != EMPTY {
            let home = self.home(self.tag(self.cells[next]));
            if behind(home, next) >= behind(hole, next) {
                self.cells.make_mut()[hole] = self.cells[next];
                hole = next;
            }
            next = self.after(next);
        }
        self.cells.make_mut()[hole] = EMPTY;
    }

    /// Rebuilds the segment with `capacity` cells and `tag_bits` bits per tag.
    fn rebuild(&mut self, capacity: usize, tag_bits: u32) {
        let cells = SharedSlice::filled(capacity, EMPTY);
        let old = std::mem::replace(self, IndexSegment { cells, len: 0, tag_bits, ..*self });
        for &cell in old.cells.iter().filter(|&&cell| cell != EMPTY) {
            self.insert(old.tag(cell), old.leaf(cell));
        }
    }

    #[cfg(test)]
    fn check(&self) -> usize {
        let mut len = 0;
        for (at, &cell) in self.cells.iter().enumerate() {
            if cell == EMPTY {
                continue;
            }
            len += 1;
            let mut way = self.home(self.tag(cell));
            while way != at {
                assert!(self.cells[way] != EMPTY, "a gap between a cell and its home");
                way = self.after(way);
            }
        }
        assert_eq!(len, self.len as usize);
        assert!(len * 7 <= self.cells.len() * 6);
        len
    }
}

impl Relocate for Index {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.directory, &mut self.segments]);
    }
}

impl Relocate for IndexSegment {
    fn relocate(&mut self, walk: &mut Walk) {
        self.cells.relocate(walk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_narrows_tags_for_large_leaf_ids() {
        let mut segment = IndexSegment::with_capacity(40, 0, 0, CELL_TAG_BITS);
        let tag = |n: u32| (n * 1637) as u16;
        for n in 0..40 {
            segment.insert(tag(n), n);
        }
        let last = u32::MAX >> CELL_TAG_BITS;
        for (n, to) in [(3, last - 1), (7, last), (8, 1 << 23), (9, (1 << 28) - 2)] {
            segment.replace(tag(n), n, to);
            assert_eq!(segment.check(), 40);
            assert_eq!(segment.find(tag(n), |leaf| (leaf == to).then_some(leaf)), Some(to));
            assert_eq!(segment.position(tag(n), n), None);
        }
        assert_eq!(segment.tag_bits, CELL_TAG_BITS_MIN);
        for n in (0..40).filter(|n| ![3, 7, 8, 9].contains(n)) {
            assert!(segment.position(tag(n), n).is_some(), "{n}");
        }
    }

    #[test]
    fn cursor_round_trips() {
        for depth in 0..=PREFIX_BITS {
            let prefix = ((1 << PREFIX_BITS) - 1) & !((1 << (PREFIX_BITS - depth)) - 1);
            for tag in [0, 1, u16::MAX] {
                let cursor = Cursor { prefix, depth, tag };
                assert_eq!(Cursor::decode(cursor.encode()), cursor);
                assert!(cursor.encode() < 1 << 48);
            }
        }
    }
}
