//! A chunked copy-on-write vector, and a slab allocator built on it.
//!
//! A plain vector with millions of rows copies them all when it grows. This vector adds a chunk
//! instead. Clones share the chunks and the chunk list, so cloning is nearly free. The first write
//! after a clone copies the list and the chunk that it changes.

use crate::relocation::{Relocate, Walk};
use crate::shared::SharedSlice;
use std::ops::{Index, IndexMut};

/// The initial capacity of the chunk list.
const CHUNKS_MIN: usize = 4;
/// The initial capacity of the first chunk, in rows.
const ROWS_MIN: usize = 4;

/// A vector stored in chunks of `CHUNK` rows. Growing it copies at most one chunk and the chunk
/// list.
#[derive(Clone)]
pub(super) struct Rows<T, const CHUNK: usize> {
    /// The chunks in use, all full except the last, followed by empty chunks.
    chunks: SharedSlice<SharedSlice<T>>,
    len: usize,
    /// The total allocation size of the chunks in bytes.
    heap: usize,
}

impl<T, const CHUNK: usize> Default for Rows<T, CHUNK> {
    fn default() -> Rows<T, CHUNK> {
        Rows { chunks: SharedSlice::default(), len: 0, heap: 0 }
    }
}

impl<T: Clone + Default, const CHUNK: usize> Rows<T, CHUNK> {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory usage in bytes, excluding allocations owned by the rows.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.heap + self.chunks.heap()
    }

    pub(super) fn push(&mut self, row: T) {
        let (chunk, at) = (self.len / CHUNK, self.len % CHUNK);
        if chunk == self.chunks.len() {
            self.chunks.resize((2 * chunk).max(CHUNKS_MIN));
        }
        let rows = &mut self.chunks.make_mut()[chunk];
        if at == rows.len() {
            self.heap -= rows.heap();
            // Only the first chunk grows gradually, because most sets are small.
            rows.resize(if chunk == 0 {
                (2 * at).clamp(ROWS_MIN.min(CHUNK), CHUNK)
            } else {
                CHUNK
            });
            self.heap += rows.heap();
        }
        rows.make_mut()[at] = row;
        self.len += 1;
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let last = self.len.checked_sub(1)?;
        let row = std::mem::take(&mut self[last]);
        self.len = last;
        if last.is_multiple_of(CHUNK) {
            self.drop_chunk(last / CHUNK);
        }
        Some(row)
    }

    /// Frees the last chunk, which must have no rows in use.
    fn drop_chunk(&mut self, chunk: usize) {
        let rows = std::mem::take(&mut self.chunks.make_mut()[chunk]);
        self.heap -= rows.heap();
        // Shrink the chunk list when it is mostly empty.
        if chunk * 4 < self.chunks.len() {
            self.chunks.resize(chunk * 2);
        }
    }

    /// Removes and returns the row at `at`, replacing it with the last row.
    pub(super) fn swap_remove(&mut self, at: usize) -> Option<T> {
        let last = self.pop()?;
        if at == self.len { Some(last) } else { Some(std::mem::replace(&mut self[at], last)) }
    }

    /// Performs one step of lazy freeing: drops the last row, or the entire last chunk if it is
    /// shared, which costs no more. Calls `visit` on each row before dropping it. Returns `false`
    /// if the vector was already empty.
    pub(super) fn free_step(&mut self, visit: impl FnMut(&T)) -> bool {
        let Some(last) = self.len.checked_sub(1) else { return false };
        let (chunk, at) = (last / CHUNK, last % CHUNK);
        if self.chunks[chunk].is_sole() {
            self.pop().iter().for_each(visit);
        } else {
            self.chunks[chunk][..=at].iter().for_each(visit);
            self.len = chunk * CHUNK;
            self.drop_chunk(chunk);
        }
        true
    }

    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flat_map(|rows| rows.iter()).take(self.len)
    }
}

impl<T, const CHUNK: usize> Index<usize> for Rows<T, CHUNK> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        &self.chunks[at / CHUNK][at % CHUNK]
    }
}

impl<T: Clone, const CHUNK: usize> IndexMut<usize> for Rows<T, CHUNK> {
    #[inline]
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.chunks.make_mut()[at / CHUNK].make_mut()[at % CHUNK]
    }
}

/// The number of ids per chunk of the free list.
const FREE_CHUNK: usize = 1024;

/// A collection of rows addressed by numeric id. The id of a removed row can be reused.
#[derive(Clone)]
pub(super) struct Slab<T, const CHUNK: usize> {
    rows: Rows<T, CHUNK>,
    free: Rows<u32, FREE_CHUNK>,
}

impl<T, const CHUNK: usize> Default for Slab<T, CHUNK> {
    fn default() -> Slab<T, CHUNK> {
        Slab { rows: Rows::default(), free: Rows::default() }
    }
}

impl<T: Clone + Default, const CHUNK: usize> Slab<T, CHUNK> {
    /// Returns the memory usage in bytes, excluding allocations owned by the rows.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.rows.bytes() + self.free.bytes()
    }

    /// Stores a row and returns its id.
    pub(super) fn insert(&mut self, row: T) -> u32 {
        if let Some(number) = self.free.pop() {
            self[number] = row;
            return number;
        }
        // Memory runs out long before a slab reaches 2^32 rows.
        assert!(self.rows.len() < u32::MAX as usize, "slab indexes exhausted");
        self.rows.push(row);
        (self.rows.len() - 1) as u32
    }

    /// Removes and returns the row with id `number`. The id may be reused.
    pub(super) fn remove(&mut self, number: u32) -> T {
        let row = std::mem::take(&mut self[number]);
        if number as usize + 1 == self.rows.len() {
            self.rows.pop();
        } else {
            self.free.push(number);
        }
        if self.free.len() == self.rows.len() {
            *self = Slab::default();
        }
        row
    }

    /// Performs one step of lazy freeing, like [`Rows::free_step`]. Invalidates all ids.
    pub(super) fn free_step(&mut self, visit: impl FnMut(&T)) -> bool {
        self.free = Rows::default();
        self.rows.free_step(visit)
    }

    /// Returns the number of ids in use.
    #[cfg(test)]
    pub(super) fn used(&self) -> usize {
        self.rows.len() - self.free.len()
    }
}

impl<T, const CHUNK: usize> Index<u32> for Slab<T, CHUNK> {
    type Output = T;

    #[inline]
    fn index(&self, number: u32) -> &T {
        &self.rows[number as usize]
    }
}

impl<T: Clone, const CHUNK: usize> IndexMut<u32> for Slab<T, CHUNK> {
    #[inline]
    fn index_mut(&mut self, number: u32) -> &mut T {
        &mut self.rows[number as usize]
    }
}

impl<T: Relocate + Clone + Default, const CHUNK: usize> Relocate for Rows<T, CHUNK> {
    fn relocate(&mut self, walk: &mut Walk) {
        self.chunks.relocate(walk);
    }
}

impl<T: Relocate + Clone + Default, const CHUNK: usize> Relocate for Slab<T, CHUNK> {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.rows, &mut self.free]);
    }
}
