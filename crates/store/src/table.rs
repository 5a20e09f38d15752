//! A table: the hash table that holds one partition's keys of one Redis database.
//!
//! It is an extendible hash table (Fagin et al. 1979) whose buckets, called *segments*, are small
//! hash tables. Each occupied *cell* of a segment holds an item pointer and 16 hash bits, the
//! *tag*. The hash also embeds the key's Redis Cluster slot:
//!
//! ```text
//!   hash =  | prefix: 18 bits | slot: 14 bits | .. | tag: 16 bits |
//!
//!   slot directory      | . | . | . | . |           by the leading bits of the slot
//!                         \___/   |   |
//!   nested directory        |     |   | . | . |     by the prefix, only for a crowded slot
//!                           v     v     v   v
//!   segments              [tag|*][    ][tag|*] ..   up to 1024 cells, by the tag
//!                              |
//!                              v
//!                         item: key, value and expiry in one allocation
//! ```
//!
//! - **Cheap partition splits.** Segments divide by slot first, so a partition can pass a range of
//!   slots on as whole segments: see [`blocks`]. A slot with more than about 800 keys, as with a
//!   `{hash tag}`, gets a nested directory.
//!
//! - **No pause for growth.** A full segment doubles from 16 cells up to 1024, and then splits in
//!   two on the next bit. Doubling needs only the tags. Splitting rehashes the roughly 800 keys of
//!   one segment.
//!
//! - **Few cache misses.** The directory and segment headers are small enough to cache, so a lookup
//!   typically costs one miss for the cell and one for the item. The tag rejects most non-matching
//!   items without reading them. A batch can overlap its misses: it prefetches the cells of all its
//!   keys, then the items, and then runs the operations. See [`Lookahead`].
//!
//! - **Low overhead.** A cell takes eight bytes, and about 40% to 80% of a growing table's cells
//!   are occupied.
//!
//! - **Hash flooding.** Keys that collide in the top bits would keep doubling a nested directory,
//!   so its size is limited relative to the number of segments ([`DIRECTORY_SLACK`]). At the limit,
//!   the segment grows beyond 1024 cells instead. Keys with identical hashes only make lookups
//!   slow. The hash seed keeps clients from crafting such keys.
//!
//! A table supports [scans](scanning) and [point-in-time copies](copying) while writes continue. It
//! reports every change to its [hook].

mod blocks;
mod cell;
mod copying;
mod directory;
mod hook;
mod scanning;
mod segment;

use crate::item::{Item, ItemRef};
use crate::key::slot_in;
use crate::memory::prefetch;
use crate::relocation::{Relocate, Walk};
use crate::value::Large;
pub(crate) use blocks::SlotBlock;
use cell::Cell;
pub use copying::CopyPurpose;
use copying::TableCopy;
use directory::Directory;
pub use hook::ChangeHook;
use quorate_base::ids::Millis;
use quorate_base::slots::SLOTS;
pub use scanning::{CURSOR_BITS, TableCursor};
use segment::{CELLS_SPLIT, Segment};

/// The maximum ratio of directory entries to segments. A full segment grows instead of splitting if
/// doubling the directory would exceed it. With a good hash, two would suffice.
const DIRECTORY_SLACK: usize = 8;

/// The number of bits of a slot.
const SLOT_BITS: u32 = SLOTS.ilog2();

/// The most hash bits that a nested directory uses. They suffice for about 200 million items, after
/// which segments grow instead. More bits would make cursors too large for clients that store them
/// as doubles.
const PREFIX_BITS: u32 = 18;

/// The slot directory's entry for the first nested directory. Lower entries are segments.
const NESTED: u32 = 1 << 31;

/// The prefetch distance, in cells, while a split rehashes keys.
const SPLIT_AHEAD: usize = 8;

/// The position of an item. It is valid only until the table changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CellPosition {
    segment: u32,
    cell: u32,
}

/// The sums over some items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    /// The memory usage of the items, in bytes.
    bytes: usize,
    /// The number of items with an expiry, on the key or on a hash field.
    volatile: usize,
    /// The part of `bytes` that belongs to keys with an expiry.
    expiring_bytes: usize,
}

impl Totals {
    #[inline]
    fn of(item: ItemRef<'_>) -> Totals {
        let (bytes, volatile) = (item.bytes(), item.earliest_expiry().is_some().into());
        Totals { bytes, volatile, expiring_bytes: if item.expires().is_some() { bytes } else { 0 } }
    }

    #[inline]
    fn add(&mut self, more: Totals) {
        self.replace(Totals::default(), more);
    }

    #[inline]
    fn replace(&mut self, old: Totals, new: Totals) {
        self.bytes = self.bytes + new.bytes - old.bytes;
        if old.volatile | new.volatile != 0 {
            self.volatile = self.volatile + new.volatile - old.volatile;
            self.expiring_bytes = self.expiring_bytes + new.expiring_bytes - old.expiring_bytes;
        }
    }
}

/// The directory of one crowded slot, or of a whole flat table.
struct Nested {
    directory: Directory,
    segments: usize,
}

/// Returns a slot as the leading bits of a number.
#[inline]
fn slot_bits(slot: u16) -> u32 {
    u32::from(slot) << (u32::BITS - SLOT_BITS)
}

/// Returns the bits of a hash that index a nested directory.
#[inline]
fn prefix_bits(hash: u64) -> u32 {
    (hash >> u32::BITS) as u32
}

/// A hash table of items, indexed by key.
pub(crate) struct Table {
    slots: Directory,
    nested: Vec<Nested>,
    nested_bytes: usize,
    /// See [`Table::flat`].
    is_flat: bool,
    segments: Vec<Segment>,
    /// The totals of each segment, so that a split need not count. Reads do not need them, so they
    /// stay out of the segment headers.
    totals: Vec<Totals>,
    total: Totals,
    /// The total number of cells in all segments.
    cells: usize,
    len: usize,
    /// The copies in progress, at most one per purpose.
    copies: Vec<TableCopy>,
    /// The current copy epoch, one bit per purpose. A segment whose bit matches needs no copying.
    /// All segments match while no copy for that purpose is in progress.
    epochs: u8,
    hook: Option<Box<dyn ChangeHook>>,
    hook_memory: hook::HookMemory,
    /// Whether there is a copy or a hook. One flag for both keeps other writes at one check.
    is_observed: bool,
}

impl Default for Table {
    fn default() -> Table {
        Table::new()
    }
}

impl Table {
    /// Creates an empty table.
    pub(crate) fn new() -> Table {
        Table::from_blocks([])
    }

    /// Returns the number of items.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of items with an expiry, on the key or on a hash field.
    #[inline]
    pub(crate) fn volatile(&self) -> usize {
        self.total.volatile
    }

    /// Returns the memory usage of the items in bytes.
    #[inline]
    pub(crate) fn item_bytes(&self) -> usize {
        self.total.bytes
    }

    /// Returns the memory usage in bytes of the items, and of the hook once it has processed all changes.
    #[inline]
    pub(crate) fn expected_bytes(&self) -> isize {
        let (items, hook) = (self.total.bytes, &self.hook_memory);
        match self.is_observed {
            true => (items + hook.measured + hook.growth(items)) as isize,
            false => items as isize,
        }
    }

    /// Returns the memory usage in bytes of the items whose key has an expiry.
    #[inline]
    pub(crate) fn expiring_bytes(&self) -> usize {
        self.total.expiring_bytes
    }

    /// Returns the memory usage in bytes of the items, cells, segments, directory and hook.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Table>()
            + self.total.bytes
            + self.cells * size_of::<Cell>()
            + self.segments.capacity() * (size_of::<Segment>() + size_of::<Totals>())
            + self.slots.entries.capacity() * size_of::<u32>()
            + self.nested_bytes
            + self.hook_memory.measured
    }

    /// Returns the slot directory's entry for a slot.
    #[inline]
    fn entry(&self, slot: u16) -> u32 {
        self.slots.get(slot_bits(slot))
    }

    /// Returns the nested directory of an entry, or `None` if the entry is a segment.
    #[inline]
    fn nested(&self, entry: u32) -> Option<&Nested> {
        Some(&self.nested[entry.checked_sub(NESTED)? as usize])
    }

    /// Returns the index of the segment that covers `hash`.
    #[inline]
    fn route(&self, hash: u64) -> usize {
        let entry = self.entry(slot_in(hash));
        self.nested(entry).map_or(entry, |nested| nested.directory.get(prefix_bits(hash))) as usize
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
            let before = Totals::of(item.as_ref());
            let result = change(item);
            (result, before, Totals::of(item.as_ref()))
        });
        let Some((result, before, after)) = edited else { stale(place) };
        if before != after {
            self.recount(place.segment as usize, before, after);
        }
        result
    }

    /// Updates the totals after a change of an item in a segment.
    #[inline]
    fn recount(&mut self, segment: usize, old: Totals, new: Totals) {
        self.total.replace(old, new);
        self.totals[segment].replace(old, new);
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

        // A split may leave all items in one half, hence the loop. It terminates because the
        // directory limit bounds the splits, and doubling always frees space.
        while self.segments[segment].is_full() {
            self.grow_segment(hash, &rehash);
            segment = self.route(hash);
        }
        self.len += 1;
        self.recount(segment, Totals::default(), Totals::of(item.as_ref()));
        let cell = self.segments[segment].insert(Cell::new(hash as u16, item));
        let place = CellPosition { segment: segment as u32, cell: cell as u32 };
        if self.is_observed {
            self.report_insertion(place);
        }
        place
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
        self.recount(place.segment as usize, Totals::of(item.as_ref()), Totals::default());
        item
    }

    /// Frees one segment of a discarded table, which holds several hundred items. Their large
    /// collections are passed to `hand_over` instead of being freed. Returns `false` once no
    /// segments remain.
    pub(crate) fn shrink(&mut self, mut hand_over: impl FnMut(Box<Large>)) -> bool {
        if self.hook.as_mut().is_some_and(|hook| hook.free_some()) {
            return true;
        }
        self.replace_hook(None);
        let Some(segment) = self.segments.pop() else { return false };
        self.cells -= segment.capacity();
        for mut cell in segment.into_cells() {
            if let Some(mut item) = cell.take() {
                self.len -= 1;
                self.total.bytes -= item.bytes();
                item.take_large().into_iter().for_each(&mut hand_over);
            }
        }
        true
    }

    /// Preserves the item for any copies in progress, and calls the hook. Must be called before an item is modified.
    #[inline]
    fn about_to_change(&mut self, place: CellPosition) {
        if self.is_observed {
            self.report_change(place);
        }
    }

    /// Doubles or splits the full segment that covers `hash`.
    #[cold]
    fn grow_segment(&mut self, hash: u64, rehash: &impl Fn(&[u8]) -> u64) {
        let index = self.route(hash);
        let depth = u32::from(self.segments[index].depth);
        let may_split =
            self.nested(self.entry(slot_in(hash))).is_none_or(|Nested { directory, segments }| {
                depth < directory.depth
                    || depth < PREFIX_BITS
                        && directory.entries.len() * 2 <= segments * DIRECTORY_SLACK
            });
        let segment = &mut self.segments[index];
        if segment.capacity() >= CELLS_SPLIT && may_split {
            self.split(hash, rehash);
        } else {
            self.cells += segment.capacity();
            segment.set_capacity(segment.capacity() * 2);
        }
    }

    /// Splits the segment that covers `hash` on its next bit.
    fn split(&mut self, hash: u64, rehash: &impl Fn(&[u8]) -> u64) {
        let (slot, left, right) = (slot_in(hash), self.route(hash), self.segments.len() as u32);
        if self.entry(slot) < NESTED && u32::from(self.segments[left].depth) == SLOT_BITS {
            let entry =
                self.push_nested(Nested { directory: Directory::new(left as u32), segments: 1 });
            self.slots.set(slot_bits(slot), SLOT_BITS, entry);
            self.segments[left].depth = 0;
        }
        let (nested, depth) = (self.entry(slot).checked_sub(NESTED), self.segments[left].depth + 1);
        let bits =
            |hash| if nested.is_some() { prefix_bits(hash) } else { slot_bits(slot_in(hash)) };
        let bit = 1 << (u32::BITS - u32::from(depth));
        match nested.map(|index| &mut self.nested[index as usize]) {
            None => self.slots.set(bits(hash) | bit, depth.into(), right),
            Some(Nested { directory, segments }) => {
                self.nested_bytes -= size_of_val(&directory.entries[..]);
                directory.set(bits(hash) | bit, depth.into(), right);
                self.nested_bytes += size_of_val(&directory.entries[..]);
                *segments += 1;
            }
        }

        let segment = std::mem::replace(&mut self.segments[left], Segment::for_items(0, 0));
        self.cells -= segment.capacity();
        let (epochs, marks) = (segment.epochs, segment.marks);
        let cells = segment.into_cells();
        let (mut lefts, mut rights, mut moved) = (Vec::new(), Vec::new(), Totals::default());
        let mut ahead: Vec<*const u8> = cells.iter().map(Cell::address).collect();
        ahead.extend([std::ptr::null(); SPLIT_AHEAD]);
        for (cell, ahead) in cells.into_iter().zip(&ahead[SPLIT_AHEAD..]) {
            prefetch(*ahead);
            match cell.item() {
                None => {}
                Some(item) if bits(rehash(item.key())) & bit == 0 => lefts.push(cell),
                Some(item) => {
                    moved.add(Totals::of(item));
                    rights.push(cell);
                }
            }
        }
        let [left_part, right_part] = [lefts, rights].map(|cells| {
            let mut segment = Segment::for_items(cells.len(), depth);
            (segment.epochs, segment.marks) = (epochs, marks);
            self.cells += segment.capacity();
            for cell in cells {
                segment.insert(cell);
            }
            segment
        });
        self.segments[left] = left_part;
        self.totals[left].replace(moved, Totals::default());
        self.segments.push(right_part);
        self.totals.push(moved);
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

impl Relocate for Table {
    fn relocate(&mut self, walk: &mut Walk) {
        self.segments.relocate(walk);
    }
}

#[cfg(test)]
mod tests;
