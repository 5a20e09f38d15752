//! A cell of a segment: one word that holds an item pointer, 16 bits of the key's hash, and three
//! [marks](super::copying).

use crate::item::{ITEM_ALIGN, Item, ItemRef};
use crate::relocation::{Relocate, Walk};
use std::ptr::{self, NonNull};

/// The bit position of the tag. User-space pointers have at most 48 bits on the supported 64-bit
/// platforms, which is asserted for every item.
const TAG_SHIFT: u32 = 48;
const MARKS: usize = ITEM_ALIGN - 1;
const ADDRESS: usize = ((1 << TAG_SHIFT) - 1) & !MARKS;

const _: () = assert!(usize::BITS == 64, "a cell packs a tag beside a pointer into 64 bits");

/// An optional owned item together with its tag.
///
/// The tag occupies the top bits of the pointer, and the marks of point-in-time copies occupy its
/// bottom bits. Both are added and removed with `map_addr`, so the pointer keeps its provenance.
#[derive(Default)]
pub(super) struct Cell(Option<NonNull<u8>>);

// SAFETY: a cell owns its item, and `Item` is `Send`.
unsafe impl Send for Cell {}

const _: () = assert!(size_of::<Cell>() == size_of::<u64>());

impl Cell {
    /// Creates a cell that owns `item`.
    #[inline]
    pub(super) fn new(tag: u16, item: Item) -> Cell {
        Cell::with_bits(usize::from(tag) << TAG_SHIFT, item)
    }

    #[inline]
    fn with_bits(bits: usize, item: Item) -> Cell {
        let raw = item.into_raw();
        assert!(raw.addr().get() <= ADDRESS, "an item at an address of more than 48 bits");
        Cell(Some(raw.map_addr(|address| address | bits)))
    }

    /// Returns whether the item has a mark, which is 1, 2 or 4.
    pub(super) fn has_mark(&self, mark: u8) -> bool {
        self.pointer().addr() & usize::from(mark) != 0
    }

    /// Adds a mark to the item, if there is one.
    pub(super) fn add_mark(&mut self, mark: u8) {
        self.0 = self.0.map(|raw| raw.map_addr(|address| address | usize::from(mark) & MARKS));
    }

    /// Removes a mark from the item.
    pub(super) fn remove_mark(&mut self, mark: u8) {
        self.0 =
            NonNull::new(self.pointer().map_addr(|address| address & !(usize::from(mark) & MARKS)));
    }

    /// Returns the item pointer without its tag.
    #[inline]
    fn raw(&self) -> Option<NonNull<u8>> {
        NonNull::new(self.pointer().map_addr(|address| address & ADDRESS))
    }

    #[inline]
    fn pointer(&self) -> *mut u8 {
        self.0.map_or(ptr::null_mut(), NonNull::as_ptr)
    }

    /// Returns whether the cell is empty.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the item's tag, or 0 if the cell is empty.
    #[inline]
    pub(super) fn tag(&self) -> u16 {
        (self.pointer().addr() >> TAG_SHIFT) as u16
    }

    /// Returns the item's address for prefetching, or null if the cell is empty.
    #[inline]
    pub(super) fn address(&self) -> *const u8 {
        self.pointer().map_addr(|address| address & ADDRESS)
    }

    /// Borrows the item, if any.
    #[inline]
    pub(super) fn item(&self) -> Option<ItemRef<'_>> {
        // SAFETY: the untagged pointer refers to a live item that the cell owns, and the cell stays
        // borrowed for the lifetime of the result.
        self.raw().map(|raw| unsafe { ItemRef::from_raw(raw) })
    }

    /// Takes the item and leaves the cell empty.
    #[inline]
    pub(super) fn take(&mut self) -> Option<Item> {
        let raw = self.raw()?;
        self.0 = None;
        // SAFETY: the pointer came from `into_raw`, and the cell no longer holds it.
        Some(unsafe { Item::from_raw(raw) })
    }

    /// Modifies the item, which may be reallocated. Returns `None` if the cell is empty.
    #[inline]
    pub(super) fn edit<R>(&mut self, change: impl FnOnce(&mut Item) -> R) -> Option<R> {
        let bits = self.pointer().addr() & !ADDRESS;
        let mut item = self.take()?;
        let result = change(&mut item);
        *self = Cell::with_bits(bits, item);
        Some(result)
    }

    /// Returns the item's value bytes for writing, or an empty slice if the cell is empty.
    #[inline]
    pub(super) fn value_mut(&mut self) -> &mut [u8] {
        match self.raw() {
            // SAFETY: the cell owns the item and is exclusively borrowed for the lifetime of the
            // result.
            Some(raw) => unsafe { Item::value_of(raw) },
            None => &mut [],
        }
    }
}

impl Drop for Cell {
    #[inline]
    fn drop(&mut self) {
        drop(self.take());
    }
}

impl Relocate for Cell {
    fn relocate(&mut self, walk: &mut Walk) {
        self.edit(|item| item.relocate(walk));
    }
}
