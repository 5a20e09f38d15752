//! A segment of a key table: a small hash table with linear probing. Each occupied *cell* holds an
//! item pointer and a *tag*: 16 bits of the key's hash.
//!
//! An item's *home* cell is given by the top bits of its tag, for example `tag >> 6` with 1024
//! cells. The item is stored there or in the run of occupied cells that starts there, wrapping
//! around at the end. Each cell contains the tag, so doubling, halving and removal (backward shift
//! deletion, Knuth 6.4 algorithm R) never read an item.
//!
//! Homes have the same order as tags at every capacity, which lets a scan survive resizing (see
//! [`Segment::scan`]). Above 2^16 cells, the homes are spaced 2, 4 or more cells apart, in the same
//! order.
//!
//! At least a fifth of the cells are empty, so every probe terminates.

use super::cell::Cell;
use super::prefetch;
use crate::item::{Item, ItemRef};
use crate::relocation::{Relocate, Walk};

/// The minimum capacity of a segment, in cells.
pub(super) const CELLS_MIN: usize = 16;
/// The capacity at which a full segment is split instead of doubled, if possible.
pub(super) const CELLS_SPLIT: usize = 1024;

/// The number of leading tag bits that a scan's position needs. They select one of 1024 cells.
pub(super) const SCAN_TAG_BITS: u32 = CELLS_SPLIT.ilog2();

pub(super) struct Segment {
    cells: Box<[Cell]>,
    /// The number of occupied cells.
    len: u32,
    /// The right shift that maps a tag, aligned to the top of 32 bits, to its home cell. It is 32
    /// minus the number of bits in a cell index.
    shift: u8,
    /// The number of leading bits that all items share: of the slot or, in a nested directory, of
    /// the hash.
    pub(super) depth: u8,
    /// The segment's copy epoch, one bit per purpose. See [`super::copying`].
    pub(super) epochs: u8,
    /// The marks of the cells that are valid. Any others are left over from an earlier copy.
    pub(super) marks: u8,
}

// Segment headers must be small enough to stay in the cache.
const _: () = assert!(size_of::<Segment>() == 24);

impl Segment {
    /// Creates an empty segment that can hold `len` items.
    pub(super) fn for_items(len: usize, depth: u8) -> Segment {
        let capacity = (len + len / 4 + 1).next_power_of_two().max(CELLS_MIN);
        let mut segment =
            Segment { cells: Box::default(), len: 0, shift: 32, depth, epochs: 0, marks: 0 };
        segment.set_capacity(capacity);
        segment
    }

    #[inline]
    pub(super) fn capacity(&self) -> usize {
        self.cells.len()
    }

    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    #[inline]
    fn home(&self, tag: u16) -> usize {
        ((u32::from(tag) << 16) >> self.shift) as usize
    }

    #[inline]
    fn after(&self, at: usize) -> usize {
        (at + 1) & (self.cells.len() - 1)
    }

    /// Returns whether another item would raise the load above four fifths.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        (self.len as usize + 1) * 5 > self.cells.len() * 4
    }

    /// Returns whether the segment should be halved, because less than an eighth of its cells are
    /// occupied.
    #[inline]
    pub(super) fn is_sparse(&self) -> bool {
        self.cells.len() > CELLS_MIN && (self.len as usize) * 8 < self.cells.len()
    }

    /// Returns the index of the cell that holds `key`.
    #[inline(always)]
    pub(super) fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let tag = hash as u16;
        let mut at = self.home(tag);
        loop {
            let cell = &self.cells[at];
            let item = cell.item()?;
            if cell.tag() == tag && item.key() == key {
                return Some(at);
            }
            at = self.after(at);
        }
    }

    /// Returns an item with this hash's tag whose key satisfies `matches`.
    pub(super) fn find_by_hash(
        &self,
        hash: u64,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Option<ItemRef<'_>> {
        let tag = hash as u16;
        let mut at = self.home(tag);
        while let Some(item) = self.cells[at].item() {
            if self.cells[at].tag() == tag && matches(item.key()) {
                return Some(item);
            }
            at = self.after(at);
        }
        None
    }

    /// Returns the cell at index `at`.
    #[inline]
    pub(super) fn at(&self, at: usize) -> &Cell {
        &self.cells[at]
    }

    /// Returns the cell at index `at`, mutably.
    #[inline]
    pub(super) fn at_mut(&mut self, at: usize) -> &mut Cell {
        &mut self.cells[at]
    }

    /// Marks the cell at index `at`, and returns whether it was unmarked.
    pub(super) fn mark(&mut self, at: usize, mark: u8) -> bool {
        if self.marks & mark == 0 {
            self.marks |= mark;
            self.cells.iter_mut().for_each(|cell| cell.remove_mark(mark));
        }
        let was_marked = self.cells[at].has_mark(mark);
        self.cells[at].add_mark(mark);
        !was_marked
    }

    /// Inserts a cell and returns its index. The key must be absent, and the segment must not be
    /// full.
    #[inline]
    pub(super) fn insert(&mut self, cell: Cell) -> usize {
        debug_assert!(!self.is_full() && !cell.is_empty());
        let mut at = self.home(cell.tag());
        while !self.cells[at].is_empty() {
            at = self.after(at);
        }
        self.cells[at] = cell;
        self.len += 1;
        at
    }

    /// Removes and returns the item at index `at`.
    pub(super) fn remove(&mut self, at: usize) -> Option<Item> {
        let item = self.cells[at].take()?;
        self.len -= 1;
        // Shift each later item of the run into the hole, unless its home comes after the hole.
        let mask = self.cells.len() - 1;
        let mut hole = at;
        let mut next = self.after(at);
        while !self.cells[next].is_empty() {
            let home = self.home(self.cells[next].tag());
            if (next.wrapping_sub(home) & mask) >= (next.wrapping_sub(hole) & mask) {
                self.cells.swap(hole, next);
                hole = next;
            }
            next = self.after(next);
        }
        Some(item)
    }

    /// Resizes the segment to `capacity` cells, which must be a power of two and large enough for
    /// the items.
    pub(super) fn set_capacity(&mut self, capacity: usize) {
        assert!(capacity.is_power_of_two() && capacity <= 1 << 32);
        let fresh = std::iter::repeat_with(Cell::default).take(capacity).collect();
        let cells = std::mem::replace(&mut self.cells, fresh);
        self.shift = 32 - capacity.ilog2() as u8;
        self.len = 0;
        for cell in cells {
            if !cell.is_empty() {
                self.insert(cell);
            }
        }
    }

    /// Returns all cells, including empty ones.
    pub(super) fn cells(&self) -> &[Cell] {
        &self.cells
    }

    /// Consumes the segment and returns all cells, including empty ones.
    pub(super) fn into_cells(self) -> Box<[Cell]> {
        self.cells
    }

    /// Visits the items with tags of at least `from` whose homes are in the next `budget` cells.
    /// Returns the number of cells examined and the tag at which to resume, or `None` at the end.
    ///
    /// A scan from tag 0 visits every item that exists throughout, even if the capacity changes
    /// between calls. Each call visits exactly the items with tags from `from` up to the returned
    /// tag, regardless of their displacement, and resizing does not change tags.
    pub(super) fn scan<'a>(
        &'a self,
        from: u16,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> (usize, Option<u16>) {
        let capacity = self.cells.len();
        let mask = capacity - 1;
        let start = self.home(from);
        // End the range on a home cell, so that it corresponds to a tag boundary.
        let tag_step = (capacity >> SCAN_TAG_BITS).max(1);
        let end = start.saturating_add(budget).min(capacity).next_multiple_of(tag_step);
        let mut at = start;
        loop {
            let cell = &self.cells[at & mask];
            match cell.item() {
                // An empty cell at or after `end` terminates every run that contains a home before
                // `end`.
                None if at >= end => break,
                None => {}
                Some(item) => {
                    // `at` is not wrapped, so it exceeds the capacity when a run wraps around.
                    // Wrapped items in the first cells have a negative home by this calculation.
                    // They are skipped here and visited when `at` passes the end.
                    let displaced = at.wrapping_sub(self.home(cell.tag())) & mask;
                    let due =
                        at.checked_sub(displaced).is_some_and(|home| (start..end).contains(&home));
                    if due && cell.tag() >= from {
                        visit(item);
                    }
                }
            }
            at += 1;
        }
        let next = (end < capacity).then(|| (((end as u64) << self.shift) >> 16) as u16);
        (at - start, next)
    }

    /// Prefetches the cell at which a lookup of `hash` starts.
    #[inline]
    pub(super) fn prefetch_home(&self, hash: u64) {
        prefetch((&raw const self.cells[self.home(hash as u16)]).cast());
    }

    /// Prefetches the first item whose tag matches `hash`.
    #[inline]
    pub(super) fn prefetch_item(&self, hash: u64) {
        let tag = hash as u16;
        let mut at = self.home(tag);
        while !self.cells[at].is_empty() {
            let cell = &self.cells[at];
            if cell.tag() == tag {
                prefetch(cell.address());
                prefetch(cell.address().wrapping_add(64));
                return;
            }
            at = self.after(at);
        }
    }

    /// Prefetches the rest of the first item whose tag matches `hash`, or the large collection that
    /// it owns.
    #[inline]
    pub(super) fn prefetch_value(&self, hash: u64) {
        let tag = hash as u16;
        let mut at = self.home(tag);
        while !self.cells[at].is_empty() {
            let cell = &self.cells[at];
            if let Some(item) = cell.item().filter(|_| cell.tag() == tag) {
                item.prefetch_value();
                return;
            }
            at = self.after(at);
        }
    }

    /// Asserts the segment's invariants and returns the number of items.
    #[cfg(test)]
    pub(super) fn check(&self, mut each: impl FnMut(u16, ItemRef<'_>)) -> usize {
        let mut len = 0;
        for (at, cell) in self.cells.iter().enumerate() {
            let Some(item) = cell.item() else { continue };
            len += 1;
            let mut way = self.home(cell.tag());
            while way != at {
                assert!(!self.cells[way].is_empty(), "a gap between an item and its home");
                way = self.after(way);
            }
            each(cell.tag(), item);
        }
        assert_eq!(len, self.len as usize);
        assert!(len * 5 <= self.cells.len() * 4, "overfull: {len} of {}", self.cells.len());
        len
    }
}

impl Relocate for Segment {
    fn relocate(&mut self, walk: &mut Walk) {
        let mut cells = std::mem::take(&mut self.cells).into_vec();
        cells.relocate(walk);
        self.cells = cells.into_boxed_slice();
    }
}
