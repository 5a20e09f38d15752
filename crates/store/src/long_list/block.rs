//! A block of a large list: consecutive elements in one copy-on-write allocation.
//!
//! ```text
//! | free | entry | entry |  ..  | entry | free |
//!        start                          end
//! ```
//!
//! Entries use the [packed encoding](crate::packed). There can be free space on both sides, so a
//! push at either end usually moves no entries. A pop never writes to the shared bytes, so it
//! triggers no copy.

use super::{BLOCK_BYTES, ListEnd};
use crate::memory::class;
use crate::packed::{Element, EntryRun};
use crate::relocation::{Relocate, Walk};
use crate::shared::{OWNERS_BYTES, SharedSlice};
use std::ops::Range;

/// The minimum capacity in bytes of a block that grows.
const CAPACITY_MIN: usize = 240;
/// The free space in bytes that a block must retain if a push would shift all its entries. Without
/// this margin, a queue about one block long would shift its entries on every push.
const SPARE: usize = BLOCK_BYTES / 8;

/// A sequence of elements in one allocation. An empty block has no allocation.
#[derive(Clone, Debug, Default)]
pub(super) struct ListBlock {
    bytes: SharedSlice<u8>,
    start: u32,
    end: u32,
    len: u32,
}

/// Rounds `bytes` up to a capacity that exactly fills an allocator size class.
fn capacity_for(bytes: usize) -> usize {
    class(OWNERS_BYTES + bytes) - OWNERS_BYTES
}

/// Allocates a zeroed buffer of at least `bytes` bytes.
fn zeros(bytes: usize) -> SharedSlice<u8> {
    SharedSlice::filled(capacity_for(bytes), 0)
}

impl ListBlock {
    /// Creates a block from a copy of `entries`, with minimal spare capacity.
    pub(super) fn of(entries: EntryRun<'_>) -> ListBlock {
        let mut block = ListBlock::default();
        if !entries.is_empty() {
            block.bytes = zeros(entries.as_bytes().len());
            block.append(entries);
        }
        block
    }

    /// Returns the number of elements.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    /// Returns whether the block is empty.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the total size of the entries in bytes.
    #[inline]
    pub(super) fn used(&self) -> usize {
        (self.end - self.start) as usize
    }

    /// Returns the size of the allocation in bytes.
    #[inline]
    pub(super) fn heap(&self) -> usize {
        self.bytes.heap()
    }

    /// Returns whether an entry of `bytes` bytes may be prepended within the block size limit. If
    /// that would shift the existing entries, `SPARE` bytes must also remain free.
    #[inline]
    pub(super) fn fits_front(&self, bytes: usize) -> bool {
        self.fits_bytes(if self.start as usize >= bytes { bytes } else { bytes + SPARE })
    }

    /// Returns whether an entry of `bytes` bytes may be appended within the block size limit. If
    /// that would shift the existing entries, `SPARE` bytes must also remain free.
    #[inline]
    pub(super) fn fits_back(&self, bytes: usize) -> bool {
        let room = self.bytes.len() - self.end as usize;
        self.fits_bytes(if room >= bytes { bytes } else { bytes + SPARE })
    }

    /// Returns whether the block may grow by `bytes` bytes. An empty block accepts any size, so an
    /// oversized entry gets its own block.
    #[inline]
    pub(super) fn fits_bytes(&self, bytes: usize) -> bool {
        self.is_empty() || self.used() + bytes <= BLOCK_BYTES
    }

    /// Returns the entries.
    #[inline]
    pub(super) fn entries(&self) -> EntryRun<'_> {
        EntryRun::new(&self.bytes[self.start as usize..self.end as usize], self.len())
    }

    /// Prepends an element.
    #[inline]
    pub(super) fn push_front(&mut self, element: Element<'_>) {
        element.write_entry(self.resize_range(0..0, element.entry_bytes()));
        self.len += 1;
    }

    /// Appends an element.
    #[inline]
    pub(super) fn push_back(&mut self, element: Element<'_>) {
        let end = self.used();
        element.write_entry(self.resize_range(end..end, element.entry_bytes()));
        self.len += 1;
    }

    /// Removes the element at the given end, and returns the result of calling `read` on it.
    #[inline]
    pub(super) fn pop<R>(
        &mut self,
        end: ListEnd,
        read: impl FnOnce(Element<'_>) -> R,
    ) -> Option<R> {
        let mut entries = self.entries().iter();
        let element = match end {
            ListEnd::Front => entries.next()?,
            ListEnd::Back => entries.next_back()?,
        };
        let bytes = element.entry_bytes() as u32;
        let made = read(element);
        self.len -= 1;
        match end {
            _ if self.len == 0 => *self = ListBlock::default(),
            ListEnd::Front => self.start += bytes,
            ListEnd::Back => self.end -= bytes,
        }
        Some(made)
    }

    /// Appends `entries`.
    pub(super) fn append(&mut self, entries: EntryRun<'_>) {
        let end = self.used();
        self.resize_range(end..end, entries.as_bytes().len()).copy_from_slice(entries.as_bytes());
        self.len += entries.len() as u32;
    }

    /// Replaces the elements at `indexes` with `element`. An empty range inserts it.
    pub(super) fn replace(&mut self, indexes: Range<usize>, element: Element<'_>) {
        let bytes = self.entries().offsets(indexes.clone());
        element.write_entry(self.resize_range(bytes, element.entry_bytes()));
        self.len = self.len + 1 - indexes.len() as u32;
        if self.bytes.len() > BLOCK_BYTES && self.used() <= BLOCK_BYTES {
            // An oversized element was replaced. Release its allocation instead of reusing it.
            *self = ListBlock::of(self.entries());
        }
    }

    /// Removes the elements at `indexes`.
    pub(super) fn remove(&mut self, indexes: Range<usize>) {
        if indexes.len() == self.len() {
            *self = ListBlock::default();
            return;
        }
        let bytes = self.entries().offsets(indexes.clone());
        if bytes.start == 0 {
            self.start += bytes.end as u32;
        } else if bytes.end == self.used() {
            self.end = self.start + bytes.start as u32;
        } else {
            self.resize_range(bytes, 0);
        }
        self.len -= indexes.len() as u32;
    }

    /// Removes the elements from `index` onwards and returns them as a new block.
    pub(super) fn split_off(&mut self, index: usize) -> ListBlock {
        let rest = ListBlock::of(self.entries().split_at(index).1);
        self.remove(index..self.len());
        rest
    }

    /// Returns the block, reallocated to fit if that saves more than an eighth of its capacity.
    pub(super) fn trimmed(self) -> ListBlock {
        let spare = self.bytes.len() - capacity_for(self.used());
        if spare > self.bytes.len() / 8 { ListBlock::of(self.entries()) } else { self }
    }

    /// Resizes the byte range `range`, relative to the first entry, to `room` bytes and returns it
    /// for writing. Shifts the entries on the shorter side of the range.
    #[inline]
    fn resize_range(&mut self, range: Range<usize>, room: usize) -> &mut [u8] {
        let (before, behind) = (range.start, self.used() - range.end);
        let used = before + room + behind;
        let front = before < behind;
        let fits = if front {
            used <= self.end as usize
        } else {
            self.start as usize + used <= self.bytes.len()
        };
        if !fits {
            self.make_room(used, front);
        }
        let (start, end) = (self.start as usize, self.end as usize);
        let bytes = self.bytes.make_mut();
        if front {
            bytes.copy_within(start..start + before, end - used);
            self.start = (end - used) as u32;
        } else {
            bytes.copy_within(end - behind..end, start + before + room);
            self.end = (start + used) as u32;
        }
        let at = self.start as usize + before;
        &mut bytes[at..at + room]
    }

    /// Moves the entries to one end of the allocation so that they can grow to `used` bytes:
    /// towards the front if `before` is set, otherwise towards the back. Reallocates if little free
    /// space would remain.
    #[cold]
    fn make_room(&mut self, used: usize, before: bool) {
        let (start, end) = (self.start as usize, self.end as usize);
        let place = |room: usize| if before { room - (end - start) } else { 0 };
        let room = self.bytes.len();
        if used <= room && (room >= BLOCK_BYTES || used + used / 8 <= room) {
            self.bytes.make_mut().copy_within(start..end, place(room));
        } else {
            let mut bytes = zeros((used + used / 4).clamp(CAPACITY_MIN, BLOCK_BYTES).max(used));
            let at = place(bytes.len());
            bytes.make_mut()[at..at + end - start].copy_from_slice(&self.bytes[start..end]);
            self.bytes = bytes;
        }
        let at = place(self.bytes.len());
        (self.start, self.end) = (at as u32, (at + end - start) as u32);
    }
}

impl Relocate for ListBlock {
    fn relocate(&mut self, walk: &mut Walk) {
        self.bytes.relocate(walk);
    }
}

#[cfg(test)]
impl ListBlock {
    /// Returns whether both blocks share one allocation.
    pub(super) fn shares(&self, other: &ListBlock) -> bool {
        self.bytes.address() == other.bytes.address()
    }
}
