//! A table: the hash table that maps keys to items for one key space of one partition.
//!
//! It is an extendible hash table (Fagin et al. 1979) whose buckets, called *segments*, are small
//! hash tables:
//!
//! ```text
//!             top `depth` bits              low 16 bits: the tag. Its top bits select the home
//!   hash =  | 0 1 1 ..       ..       | .. ..  cell in the segment; the cell stores all of it
//!               |
//!   directory   v          segments
//!   | . | . | . | . | ..   | cells: [tag|*][    ][tag|*][tag|*][    ] .. up to 1024 |
//!     |   \___|___________ | ..            |
//!     |___________________ | ..            v
//!                                          item: key, value, expiry in one allocation
//! ```
//!
//! - **No pause for growth.** A full segment doubles from 16 cells up to 1024, and then splits in
//!   two on the next hash bit. Doubling needs only the tags. Splitting rehashes the roughly 800
//!   keys of one segment. Doubling the directory copies four bytes per segment.
//!
//! - **Few cache misses.** The directory and segment headers stay in the cache, so a lookup costs
//!   one miss for the cell and one for the item. The tag rejects 99% of non-matching items without
//!   reading them. A batch can overlap its misses: it prefetches the cells of all its keys, then
//!   the items, and then runs the operations. See [`Lookahead`].
//!
//! - **Low overhead.** A cell takes eight bytes, and 50% to 80% of the cells are occupied.
//!
//! - **Hash flooding.** Keys that collide in the top bits would double the directory without bound,
//!   so its size is limited relative to the number of segments ([`DIRECTORY_SLACK`]). At the limit,
//!   the segment grows beyond 1024 cells instead. Keys with identical hashes only make lookups
//!   slow. The hash seed keeps clients from crafting such keys.
//!
//! # Scanning
//!
//! A cursor is a position in the order of (top 22 hash bits, tag), in which each segment is an
//! interval. It consists of a segment's hash prefix and a tag. All earlier segments have been
//! visited, as have this segment's items with smaller tags. An item that exists throughout a scan
//! is visited, however the table changes:
//!
//! 1. A segment is scanned in tag order regardless of its capacity ([`Segment::scan`]), so resizing
//!    between calls skips nothing.
//!
//! 2. If the cursor's segment splits while the cursor is at tag *t*, the scan continues at *t* in
//!    the left half and visits the right half from its start. Items with tags below *t* may be
//!    visited twice, but none is skipped.
//!
//! 3. Segments are never merged. They only shrink, down to 16 cells. After a `clear`, no item has
//!    existed throughout the scan.
//!
//! 4. Another replica may have split less, so the cursor's prefix, whose length is encoded in the
//!    cursor, can be longer than that of the enclosing segment. The tag then describes only part of
//!    that segment, so the scan restarts the segment from its beginning.
//!
//! # Copying
//!
//! A table supports point-in-time copies while writes continue: see [`copying`].

mod cell;
mod copying;
mod segment;

pub use crate::cursor::CURSOR_BITS;
use crate::cursor::{Cursor, PREFIX_BITS};
use crate::item::{Item, ItemRef};
use crate::large::Large;
use crate::memory::prefetch;
use cell::Cell;
pub use copying::CopyPurpose;
use copying::TableCopy;
use quorate_base::ids::Millis;
use segment::{CELLS_SPLIT, Segment};

/// The maximum ratio of directory entries to segments. A full segment grows instead of splitting if
/// doubling the directory would exceed it. With a good hash, two would suffice.
const DIRECTORY_SLACK: usize = 8;

/// The target number of items per segment in a preallocated table. It is 80% of the item limit of a
/// 1024-cell segment, so few segments split while the table fills.
const SEGMENT_ITEMS: usize = 650;

/// The base-2 logarithm of the largest item count to preallocate for. The requested count may be
/// wrong.
const RESERVED_BITS: u32 = 28;

/// The number of cells that a random pick scans before it checks for a result.
const PICK_CELLS: usize = 16;

/// The prefetch distance, in cells, while a split rehashes keys.
const SPLIT_AHEAD: usize = 8;

/// The position of an item. It is valid only until the table changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CellPosition {
    segment: u32,
    cell: u32,
}

/// An item's contribution to the totals of its table.
#[derive(Clone, Copy)]
struct ItemTotals {
    bytes: usize,
    /// Whether the key or one of its hash fields has an expiry.
    is_volatile: bool,
    key_expires: bool,
}

impl ItemTotals {
    #[inline]
    fn of(item: &Item) -> ItemTotals {
        let item = item.as_ref();
        ItemTotals {
            bytes: item.bytes(),
            is_volatile: item.earliest_expiry().is_some(),
            key_expires: item.expires().is_some(),
        }
    }
}

/// A hash table of items, indexed by key.
pub(crate) struct Table {
    /// The segment index for each value of the hash's top `depth` bits.
    directory: Vec<u32>,
    depth: u32,
    segments: Vec<Segment>,
    /// The total number of cells in all segments.
    cells: usize,
    len: usize,
    /// The number of items with an expiry, on the key or on a hash field.
    volatile: usize,
    /// The total memory usage of the items, in bytes.
    item_bytes: usize,
    /// The part of `item_bytes` that belongs to keys with an expiry.
    expiring_bytes: usize,
    /// The copies in progress, at most one per purpose.
    copies: Vec<TableCopy>,
    /// The current copy epoch, one bit per purpose. A segment whose bit matches needs no copying.
    /// All segments match while no copy for that purpose is in progress.
    epochs: u8,
}

impl Default for Table {
    fn default() -> Table {
        Table::new()
    }
}

impl Table {
    /// Creates an empty table.
    pub(crate) fn new() -> Table {
        Table::with_capacity(0)
    }

    /// Creates an empty table that can hold about `items` items with little resizing.
    pub(crate) fn with_capacity(items: usize) -> Table {
        let items = items.min(1 << RESERVED_BITS);
        let depth = items.div_ceil(SEGMENT_ITEMS).next_power_of_two().ilog2();
        // Segments fill unevenly. An extra eighth covers more than four standard deviations.
        let room = (items >> depth) + (items >> depth) / 8;
        let segment = || Segment::for_items(room, depth as u8);
        let segments: Vec<Segment> = std::iter::repeat_with(segment).take(1 << depth).collect();
        Table {
            directory: (0..1 << depth).collect(),
            depth,
            cells: segments.iter().map(Segment::capacity).sum(),
            segments,
            len: 0,
            volatile: 0,
            item_bytes: 0,
            expiring_bytes: 0,
            copies: Vec::new(),
            epochs: 0,
        }
    }

    /// Returns the number of items.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of items with an expiry, on the key or on a hash field.
    #[inline]
    pub(crate) fn volatile(&self) -> usize {
        self.volatile
    }

    /// Returns the memory usage of the items in bytes.
    #[inline]
    pub(crate) fn item_bytes(&self) -> usize {
        self.item_bytes
    }

    /// Returns the memory usage in bytes of the items whose key has an expiry.
    #[inline]
    pub(crate) fn expiring_bytes(&self) -> usize {
        self.expiring_bytes
    }

    /// Returns the memory usage in bytes of the items, cells, segments and directory.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Table>()
            + self.item_bytes
            + self.cells * size_of::<Cell>()
            + self.segments.capacity() * size_of::<Segment>()
            + self.directory.capacity() * size_of::<u32>()
    }

    /// Returns the directory index for `hash`.
    #[inline]
    fn entry(&self, hash: u64) -> usize {
        // Shift in two steps, because a single shift by 64 would overflow when `depth` is 0.
        ((hash >> (64 - PREFIX_BITS)) >> (PREFIX_BITS - self.depth)) as usize
    }

    /// Returns the index of the segment that covers `hash`.
    #[inline]
    fn route(&self, hash: u64) -> usize {
        self.directory[self.entry(hash)] as usize
    }

    /// Returns the position of the key, if it exists.
    #[inline(always)]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<CellPosition> {
        let segment = self.route(hash);
        let cell = self.segments[segment].find(hash, key)?;
        Some(CellPosition { segment: segment as u32, cell: cell as u32 })
    }

    /// Returns an item that may have this hash and whose key satisfies `matches`.
    pub(crate) fn find_by_hash(
        &self,
        hash: u64,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Option<ItemRef<'_>> {
        self.segments[self.route(hash)].find_by_hash(hash, matches)
    }

    /// Returns the item at `place`, which must still be valid.
    #[inline]
    pub(crate) fn at(&self, place: CellPosition) -> ItemRef<'_> {
        match self.segments[place.segment as usize].at(place.cell as usize).item() {
            Some(item) => item,
            None => stale(place),
        }
    }

    /// Modifies the item at `place` and updates the table's totals. The position stays valid.
    #[inline]
    pub(crate) fn edit<R>(
        &mut self,
        place: CellPosition,
        change: impl FnOnce(&mut Item) -> R,
    ) -> R {
        self.about_to_change(place);
        let cell = self.segments[place.segment as usize].at_mut(place.cell as usize);
        let edited = cell.edit(|item| {
            let before = ItemTotals::of(item);
            let result = change(item);
            (result, before, ItemTotals::of(item))
        });
        let Some((result, before, after)) = edited else { stale(place) };
        self.subtract(before);
        self.add(after);
        result
    }

    #[inline]
    fn add(&mut self, totals: ItemTotals) {
        self.item_bytes += totals.bytes;
        if totals.is_volatile {
            self.volatile += 1;
            self.expiring_bytes += if totals.key_expires { totals.bytes } else { 0 };
        }
    }

    #[inline]
    fn subtract(&mut self, totals: ItemTotals) {
        self.item_bytes -= totals.bytes;
        if totals.is_volatile {
            self.volatile -= 1;
            self.expiring_bytes -= if totals.key_expires { totals.bytes } else { 0 };
        }
    }

    /// Calls [`Item::overwrite`] on the item at `place`. That leaves the table's totals unchanged,
    /// so it takes about half the instructions of [`Table::edit`].
    #[inline]
    pub(crate) fn overwrite(
        &mut self,
        place: CellPosition,
        value: &[u8],
        expires: Option<Millis>,
    ) -> bool {
        self.about_to_change(place);
        let cell = self.segments[place.segment as usize].at_mut(place.cell as usize);
        cell.edit(|item| item.overwrite(value, expires)).unwrap_or_else(|| stale(place))
    }

    /// Returns the value bytes of the item at `place` for writing.
    #[inline]
    pub(crate) fn value_mut(&mut self, place: CellPosition) -> &mut [u8] {
        self.about_to_change(place);
        self.segments[place.segment as usize].at_mut(place.cell as usize).value_mut()
    }

    /// Inserts an item whose key is absent. `rehash` must return the hash of any key, including
    /// this one.
    #[inline]
    pub(crate) fn insert(
        &mut self,
        hash: u64,
        item: Item,
        rehash: impl Fn(&[u8]) -> u64,
    ) -> CellPosition {
        debug_assert!(self.find(hash, item.as_ref().key()).is_none());
        let mut segment = self.route(hash);
        if !self.copies.is_empty() {
            self.copy_before_write(segment, None);
        }
        // A split may leave all items in one half, hence the loop. It terminates because the
        // directory limit bounds the splits, and doubling always frees space.
        while self.segments[segment].is_full() {
            self.grow_segment(hash, &rehash);
            segment = self.route(hash);
        }
        self.len += 1;
        self.add(ItemTotals::of(&item));
        let cell = self.segments[segment].insert(Cell::new(hash as u16, item));
        CellPosition { segment: segment as u32, cell: cell as u32 }
    }

    /// Removes and returns the item at `place`. This invalidates all positions.
    pub(crate) fn remove(&mut self, place: CellPosition) -> Item {
        self.about_to_change(place);
        let segment = &mut self.segments[place.segment as usize];
        let Some(item) = segment.remove(place.cell as usize) else { stale(place) };
        if segment.is_sparse() {
            self.cells -= segment.capacity() / 2;
            segment.set_capacity(segment.capacity() / 2);
        }
        self.len -= 1;
        self.subtract(ItemTotals::of(&item));
        item
    }

    /// Frees one segment of a discarded table, which holds several hundred items. Their large
    /// collections are passed to `hand_over` instead of being freed. Returns `false` once no
    /// segments remain.
    pub(crate) fn shrink(&mut self, mut hand_over: impl FnMut(Box<Large>)) -> bool {
        let Some(segment) = self.segments.pop() else { return false };
        self.cells -= segment.capacity();
        for mut cell in segment.into_cells() {
            if let Some(mut item) = cell.take() {
                self.len -= 1;
                self.item_bytes -= item.bytes();
                item.take_large().into_iter().for_each(&mut hand_over);
            }
        }
        true
    }

    /// Preserves the item for any copies in progress. Must be called before an item is modified.
    #[inline]
    fn about_to_change(&mut self, place: CellPosition) {
        if !self.copies.is_empty() {
            self.copy_before_write(place.segment as usize, Some(place.cell as usize));
        }
    }

    /// Doubles or splits the full segment that covers `hash`.
    #[cold]
    fn grow_segment(&mut self, hash: u64, rehash: &impl Fn(&[u8]) -> u64) {
        let index = self.route(hash);
        let depth = u32::from(self.segments[index].depth);
        let may_split = depth < self.depth
            || depth < PREFIX_BITS
                && self.directory.len() * 2 <= self.segments.len() * DIRECTORY_SLACK;
        let segment = &mut self.segments[index];
        if segment.capacity() >= CELLS_SPLIT && may_split {
            self.split(hash, rehash);
        } else {
            self.cells += segment.capacity();
            segment.set_capacity(segment.capacity() * 2);
        }
    }

    /// Splits the segment that covers `hash` on its next hash bit, doubling the directory if
    /// necessary.
    fn split(&mut self, hash: u64, rehash: &impl Fn(&[u8]) -> u64) {
        let left = self.route(hash);
        debug_assert!(
            self.segments[left].epochs == self.epochs,
            "an item is copied before it is modified"
        );
        let right = self.segments.len();
        let depth = u32::from(self.segments[left].depth);
        if depth == self.depth {
            self.directory = self.directory.iter().flat_map(|&segment| [segment; 2]).collect();
            self.depth += 1;
        }
        // The segment owns a contiguous range of directory entries. Assign the upper half to the
        // new segment.
        let run = 1 << (self.depth - depth);
        let first = self.entry(hash) & !(run - 1);
        self.directory[first + run / 2..first + run].fill(right as u32);

        let segment = std::mem::replace(&mut self.segments[left], Segment::for_items(0, 0));
        self.cells -= segment.capacity();
        let cells = segment.into_cells();
        let (mut lefts, mut rights) = (Vec::new(), Vec::new());
        let bit = 1 << (63 - depth);
        let mut ahead: Vec<*const u8> = cells.iter().map(Cell::address).collect();
        ahead.extend([std::ptr::null(); SPLIT_AHEAD]);
        for (cell, ahead) in cells.into_iter().zip(&ahead[SPLIT_AHEAD..]) {
            prefetch(*ahead);
            match cell.item().map(|item| rehash(item.key()) & bit) {
                None => {}
                Some(0) => lefts.push(cell),
                Some(_) => rights.push(cell),
            }
        }
        let depth = depth as u8 + 1;
        let [left_part, right_part] = [lefts, rights].map(|cells| {
            let mut segment = Segment::for_items(cells.len(), depth);
            segment.epochs = self.epochs;
            self.cells += segment.capacity();
            for cell in cells {
                segment.insert(cell);
            }
            segment
        });
        self.segments[left] = left_part;
        self.segments.push(right_part);
    }

    /// Returns the segment that covers a [`PREFIX_BITS`]-bit prefix, with the first prefix that it
    /// covers and the number of such prefixes.
    fn interval(&self, prefix: u64) -> (&Segment, u64, u64) {
        let segment = &self.segments[self.route(prefix << (64 - PREFIX_BITS))];
        let width = 1 << (PREFIX_BITS - u32::from(segment.depth));
        (segment, prefix & !(width - 1), width)
    }

    /// Visits items from `cursor` until at least `budget` cells have been examined. Returns the
    /// next cursor. A cursor of 0 marks both the start and the end. The module documentation states
    /// the guarantees.
    ///
    /// Any number is accepted as a cursor. One that was never returned starts at an arbitrary
    /// position.
    pub(crate) fn scan<'a>(
        &'a self,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> u64 {
        let mut left = budget.max(1);
        let Cursor { mut prefix, mut depth, mut tag } = Cursor::decode(cursor);
        loop {
            let (segment, start, width) = self.interval(prefix);
            if u32::from(segment.depth) < depth {
                tag = 0;
            }
            let (examined, next) = segment.scan(tag, left, visit);
            if let Some(tag) = next {
                return Cursor { prefix: start, depth: segment.depth.into(), tag }.encode();
            }
            // The next segment's depth is unknown here, so use the maximum. With tag 0, the scan
            // starts at the beginning of that segment for any depth.
            (prefix, depth, tag) = (start + width, PREFIX_BITS, 0);
            if prefix == 1 << PREFIX_BITS {
                return 0;
            }
            left = left.saturating_sub(examined);
            if left == 0 {
                return Cursor { prefix, depth, tag }.encode();
            }
        }
    }

    /// Visits all items whose hashes start with the `count`-bit prefix `bits`, and possibly other
    /// items from the same segments.
    pub(crate) fn for_each_with_prefix<'a>(
        &'a self,
        bits: u64,
        count: u32,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) {
        let width = 1 << (PREFIX_BITS - count);
        let mut prefix = bits * width;
        while prefix < (bits + 1) * width {
            let (segment, start, width) = self.interval(prefix);
            segment.scan(0, usize::MAX, visit);
            prefix = start + width;
        }
    }

    /// Returns an item that satisfies `wanted`, selected roughly uniformly by the random bits in
    /// `random`. Returns `None` if there is no such item.
    pub(crate) fn pick(
        &self,
        random: u64,
        wanted: impl Fn(ItemRef<'_>) -> bool,
    ) -> Option<ItemRef<'_>> {
        let (segment, prefix, _) = self.interval(random >> (64 - PREFIX_BITS));
        let mut cursor =
            Cursor { prefix, depth: segment.depth.into(), tag: random as u16 }.encode();
        let mut picked = None;
        let mut ends = 0;
        // Scan from the random position to the end, and then once more from the start.
        while picked.is_none() && ends < 2 {
            cursor = self.scan(cursor, PICK_CELLS, &mut |item| {
                if picked.is_none() && wanted(item) {
                    picked = Some(item);
                }
            });
            ends += usize::from(cursor == 0);
        }
        picked
    }

    /// Returns the handle for prefetching the key with this hash.
    #[inline(always)]
    pub(crate) fn lookahead(&self, hash: u64) -> Lookahead<'_> {
        Lookahead { segment: &self.segments[self.route(hash)], hash }
    }
}

/// The segment in which a key will be looked up. Each of the three prefetches reads the memory that
/// the previous one requested, so call them some time apart.
#[derive(Clone, Copy)]
pub struct Lookahead<'a> {
    segment: &'a Segment,
    hash: u64,
}

impl Lookahead<'_> {
    /// Prefetches the cell at which the lookup starts.
    #[inline(always)]
    pub fn prefetch_slot(self) {
        self.segment.prefetch_home(self.hash);
    }

    /// Prefetches the item that most likely matches the key.
    #[inline(always)]
    pub fn prefetch_item(self) {
        self.segment.prefetch_item(self.hash);
    }

    /// Prefetches the rest of that item's collection, for an operation that searches it.
    #[inline]
    pub fn prefetch_value(self) {
        self.segment.prefetch_value(self.hash);
    }
}

/// Panics because a position was used after the table changed. This is a broken invariant, so it
/// stops the node.
#[cold]
fn stale(place: CellPosition) -> ! {
    unreachable!("no item at {place:?}");
}

#[cfg(test)]
mod tests;
