//! A region: the middle level of a large hash or set. It has up to 256 blocks, each with the
//! elements of one range of hash values.
//!
//! A block or region splits when a new element overfills it, so no insertion order makes one
//! oversized. This includes ascending hash order, which occurs when elements are copied from a scan
//! of another collection.

use super::block::{Block, BlockPosition, NEVER, StoredField, capacity_for, least_of};
use crate::SMALL_BLOCKS;
use crate::key::KeyHasher;
use crate::relocation::{Relocate, Walk};
use quorate_base::ids::Millis;

/// The size in bytes above which a block splits. A full block fills a 2 KiB allocation.
const SPLIT_BYTES: usize = capacity_for(if SMALL_BLOCKS { 200 } else { 2000 });
/// The size in bytes below which a block tries to merge with a neighbour. The merged block may use
/// at most `MERGED_BYTES`.
const MERGE_BYTES: usize = SPLIT_BYTES / 4;
const MERGED_BYTES: usize = SPLIT_BYTES * 3 / 4;

/// Returns the hash prefix (the top 32 bits), which orders blocks and regions.
#[inline]
pub(super) fn place(hash: u64) -> u32 {
    (hash >> 32) as u32
}

/// Returns the index of the range that contains the hash prefix `place`. The ranges begin at
/// `starts`, the first at or before `place`, and the last one ends at `end`.
///
/// Hashes are uniformly distributed, so interpolation usually lands near the result. Otherwise this
/// falls back to binary search.
#[inline]
pub(super) fn range_of(starts: &[u32], end: u32, place: u32) -> usize {
    const NEAR: usize = 16;
    let Some(&first) = starts.first() else { return 0 };
    let (from, width) = (u64::from(place.saturating_sub(first)), u64::from(end - first) + 1);
    let guess = (from * starts.len() as u64 / width) as usize;
    let low = guess.saturating_sub(NEAR / 2).min(starts.len().saturating_sub(NEAR));
    if let Some(near) = starts[low..].first_chunk::<NEAR>()
        && near[0] <= place
    {
        let before = near.iter().map(|&start| u32::from(start <= place)).sum::<u32>() as usize;
        if before < NEAR || starts.get(low + NEAR).is_none_or(|&start| place < start) {
            return low + before - 1;
        }
    }
    starts.partition_point(|&start| start <= place).saturating_sub(1)
}

/// Updates the cached minimum `least` after one timestamp changed from `before` to `after`. Rescans
/// `all` only if the old minimum increased.
#[inline]
pub(super) fn update_minimum(
    least: &mut Millis,
    (before, after): (Millis, Millis),
    all: impl Iterator<Item = Millis>,
) {
    if after <= *least {
        *least = after;
    } else if before == *least {
        *least = least_of(all, before);
    }
}

/// A sequence of blocks in hash order.
#[derive(Clone, Default)]
pub(super) struct Region<const COLUMNS: usize> {
    /// The first hash prefix covered by each block.
    starts: Vec<u32>,
    blocks: Vec<Block<COLUMNS>>,
    len: usize,
    /// The heap usage of all blocks in bytes.
    heap_bytes: usize,
    earliest_expiry: Millis,
}

impl<const COLUMNS: usize> Region<COLUMNS> {
    /// Creates a region with one empty block.
    pub(super) fn new(start: u32) -> Self {
        Region::with(vec![start], vec![Block::with_capacity(0)])
    }

    fn with(starts: Vec<u32>, blocks: Vec<Block<COLUMNS>>) -> Self {
        let len = blocks.iter().map(Block::len).sum();
        let heap_bytes = blocks.iter().map(Block::heap_bytes).sum();
        let earliest_expiry = blocks.iter().map(Block::earliest_expiry).min().unwrap_or(NEVER);
        Region { starts, blocks, len, heap_bytes, earliest_expiry }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn earliest_expiry(&self) -> Millis {
        self.earliest_expiry
    }

    /// Returns the memory usage in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.heap_bytes
            + size_of::<Self>()
            + self.starts.capacity() * size_of::<u32>()
            + self.blocks.capacity() * size_of::<Block<COLUMNS>>()
    }

    #[inline]
    pub(super) fn blocks(&self) -> &[Block<COLUMNS>] {
        &self.blocks
    }

    /// Returns each block with the first hash prefix that it covers.
    pub(super) fn blocks_with_starts(&self) -> impl Iterator<Item = (u32, &Block<COLUMNS>)> {
        self.starts.iter().copied().zip(&self.blocks)
    }

    /// Returns the index of the block that covers the hash prefix `place`. `end` is the last prefix
    /// that the region covers.
    #[inline]
    pub(super) fn block_at(&self, end: u32, place: u32) -> usize {
        range_of(&self.starts, end, place)
    }

    /// Returns the first hash prefix of the block after `at`, if there is one.
    #[inline]
    pub(super) fn start_after(&self, at: usize) -> Option<u32> {
        self.starts.get(at + 1).copied()
    }

    /// Applies `change` to a block and updates the region's cached totals.
    #[inline]
    fn edit<R>(&mut self, at: usize, change: impl FnOnce(&mut Block<COLUMNS>) -> R) -> R {
        let block = &mut self.blocks[at];
        let (len, held, earliest_expiry) =
            (block.len(), block.heap_bytes(), block.earliest_expiry());
        let result = change(block);
        self.len = self.len + block.len() - len;
        self.heap_bytes = self.heap_bytes + block.heap_bytes() - held;
        let change = (earliest_expiry, block.earliest_expiry());
        update_minimum(
            &mut self.earliest_expiry,
            change,
            self.blocks.iter().map(Block::earliest_expiry),
        );
        result
    }

    /// Replaces an element of block `at` with one of the same name.
    pub(super) fn replace(
        &mut self,
        at: usize,
        spot: BlockPosition,
        hash: u64,
        element: StoredField<'_>,
    ) {
        self.edit(at, |block| block.replace(spot, hash, element));
    }

    /// Adds an element that is not yet present. Block `at` must cover its hash.
    pub(super) fn push(
        &mut self,
        mut at: usize,
        hash: u64,
        element: StoredField<'_>,
        hasher: &KeyHasher,
    ) {
        if self.blocks[at].used_with(element) > SPLIT_BYTES {
            self.split_block(at, place(hash), hasher);
            at += usize::from(self.start_after(at).is_some_and(|start| start <= place(hash)));
        }
        self.edit(at, |block| block.push(hash, element));
    }

    /// Removes an element from block `at`, and merges the block with a neighbour if it has become
    /// small.
    pub(super) fn remove(&mut self, at: usize, spot: BlockPosition, hasher: &KeyHasher) {
        self.edit(at, |block| block.remove(spot));
        if self.blocks[at].used() >= MERGE_BYTES {
            return;
        }
        let merged = |&left: &usize| {
            let pair = self.blocks.get(left..left + 2);
            pair.is_some_and(|pair| pair[0].used() + pair[1].used() <= MERGED_BYTES)
        };
        if let Some(left) = [Some(at), at.checked_sub(1)].into_iter().flatten().find(merged) {
            let parts = [&self.blocks[left], &self.blocks[left + 1]];
            let mut block = Block::with_capacity(parts[0].used() + parts[1].used());
            for element in parts.into_iter().flat_map(Block::iter) {
                block.push(hasher.digest(element.name.bytes), element);
            }
            self.heap_bytes = self.heap_bytes + block.heap_bytes()
                - parts[0].heap_bytes()
                - parts[1].heap_bytes();
            self.blocks[left] = block;
            self.blocks.remove(left + 1);
            self.starts.remove(left + 1);
        }
    }

    /// Splits a full block, unless all its elements have the same hash prefix.
    ///
    /// If the incoming prefix `next` is greater than all existing ones, a new empty block is
    /// started for it instead. Inserting in hash order, as when loading a snapshot, therefore
    /// leaves full blocks.
    #[cold]
    fn split_block(&mut self, at: usize, next: u32, hasher: &KeyHasher) {
        let block = &self.blocks[at];
        if block.len() == 0 {
            return;
        }
        let hashes = block.hashes(hasher);
        let mut places: Vec<u32> = hashes.iter().map(|&hash| place(hash)).collect();
        let (before, &mut median, after) = places.select_nth_unstable(hashes.len() / 2);
        if median < next && after.iter().all(|&place| place < next) {
            self.insert_block(at + 1, next, Block::with_capacity(0));
            return;
        }
        let start = if before.iter().any(|&place| place < median) {
            median
        } else if let Some(&greater) = after.iter().filter(|&&place| place > median).min() {
            greater
        } else {
            return;
        };
        let mut parts = [(); 2].map(|()| Block::with_capacity(block.used() / 2));
        for (hash, element) in hashes.into_iter().zip(block.iter()) {
            parts[usize::from(place(hash) >= start)].push(hash, element);
        }
        let [left, right] = parts;
        self.heap_bytes = self.heap_bytes + left.heap_bytes() - block.heap_bytes();
        self.blocks[at] = left;
        self.insert_block(at + 1, start, right);
    }

    fn insert_block(&mut self, at: usize, start: u32, block: Block<COLUMNS>) {
        self.heap_bytes += block.heap_bytes();
        self.blocks.insert(at, block);
        self.starts.insert(at, start);
    }

    /// Splits off the second half of the blocks. Returns the first hash prefix of the new region,
    /// and the region.
    pub(super) fn split(&mut self) -> (u32, Self) {
        let middle = self.blocks.len() / 2;
        let right = Region::with(self.starts.split_off(middle), self.blocks.split_off(middle));
        let left = Region::with(std::mem::take(&mut self.starts), std::mem::take(&mut self.blocks));
        *self = left;
        self.starts.shrink_to_fit();
        self.blocks.shrink_to_fit();
        (right.starts[0], right)
    }

    /// Appends the blocks of the next region.
    pub(super) fn append(&mut self, next: &Self) {
        self.starts.extend_from_slice(&next.starts);
        self.blocks.extend_from_slice(&next.blocks);
        self.len += next.len;
        self.heap_bytes += next.heap_bytes;
        self.earliest_expiry = self.earliest_expiry.min(next.earliest_expiry);
    }

    /// Performs one step of lazily freeing a deleted collection: frees blocks from the end,
    /// including their out-of-line parts, until about `most` allocations are released. Returns
    /// whether any blocks remain.
    pub(super) fn shrink(&mut self, mut most: usize) -> bool {
        while most > 0
            && let Some(last) = self.blocks.pop()
        {
            self.starts.pop();
            self.heap_bytes -= last.heap_bytes();
            self.len -= last.len();
            most = most.saturating_sub(last.allocations());
        }
        !self.blocks.is_empty()
    }

    /// Asserts the region's invariants. `end` is the last hash prefix that it covers.
    #[cfg(test)]
    pub(super) fn check(&self, start: u32, end: u32, hasher: &KeyHasher) {
        assert_eq!(self.starts.len(), self.blocks.len());
        assert_eq!(self.starts.first(), Some(&start));
        assert_eq!(self.len, self.blocks.iter().map(Block::len).sum::<usize>());
        assert_eq!(self.heap_bytes, self.blocks.iter().map(Block::heap_bytes).sum::<usize>());
        assert_eq!(
            Some(self.earliest_expiry),
            self.blocks.iter().map(Block::earliest_expiry).min()
        );
        for (at, block) in self.blocks.iter().enumerate() {
            let end = self.starts.get(at + 1).map_or(end, |next| next - 1);
            for hash in block.hashes(hasher) {
                assert!((self.starts[at]..=end).contains(&place(hash)), "out of block bounds");
                assert_eq!(range_of(&self.starts, end, place(hash)), at);
            }
            let earliest_expiry = block.iter().filter_map(|element| element.expires).min();
            assert_eq!(earliest_expiry.unwrap_or(NEVER), block.earliest_expiry());
        }
    }
}

impl<const COLUMNS: usize> Relocate for Region<COLUMNS> {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.starts, &mut self.blocks]);
    }
}
