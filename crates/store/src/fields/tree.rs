//! The top level of a large hash or set: a list of regions in hash order. A region is a list of
//! blocks, which hold the elements.
//!
//! A clone shares all regions. The first write to a shared region copies its list of blocks, and
//! the first write to a shared block copies that block.

use super::block::{Block, BlockPosition, NEVER, StoredField};
use super::region::{Region, place, range_of, update_minimum};
use crate::SMALL_BLOCKS;
use crate::key::KeyHasher;
use crate::relocation::{Relocate, Walk};
use quorate_base::ids::Millis;
use std::sync::Arc;

/// The block count above which a region splits.
const SPLIT_BLOCKS: usize = if SMALL_BLOCKS { 12 } else { 256 };
/// The block count below which a region tries to merge with a neighbour. The merged region may have
/// at most `MERGED_BLOCKS` blocks.
const MERGE_BLOCKS: usize = SPLIT_BLOCKS / 4;
const MERGED_BLOCKS: usize = SPLIT_BLOCKS * 3 / 4;
/// The approximate number of allocations released per lazy-free step.
const SHRINK_ALLOCATIONS: usize = 256;

/// A region's element count and earliest expiry, cached to avoid dereferencing the region.
#[derive(Clone, Copy)]
struct Summary {
    len: usize,
    earliest_expiry: Millis,
}

/// A collection of elements in hash order. `COLUMNS` is the number of parts per element: 1 for a
/// set (name) and 2 for a hash (name and value).
#[derive(Clone)]
pub(super) struct HashTree<const COLUMNS: usize> {
    hasher: KeyHasher,
    /// The first hash prefix covered by each region.
    starts: Vec<u32>,
    regions: Vec<Arc<Region<COLUMNS>>>,
    summaries: Vec<Summary>,
    len: usize,
    /// The memory usage of all regions in bytes.
    heap_bytes: usize,
    earliest_expiry: Millis,
}

impl<const COLUMNS: usize> HashTree<COLUMNS> {
    pub(super) fn new(hasher: KeyHasher) -> Self {
        HashTree {
            hasher,
            starts: Vec::new(),
            regions: Vec::new(),
            summaries: Vec::new(),
            len: 0,
            heap_bytes: 0,
            earliest_expiry: NEVER,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the earliest expiry time of any element.
    #[inline]
    pub(super) fn earliest_expiry(&self) -> Option<Millis> {
        (self.earliest_expiry != NEVER).then_some(self.earliest_expiry)
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        let a_region = size_of::<u32>() + size_of::<Arc<()>>() + size_of::<Summary>();
        size_of::<Self>() + self.heap_bytes + self.regions.capacity() * a_region
    }

    /// Returns the index of the region that covers a hash prefix, and the last prefix that the
    /// region covers.
    #[inline]
    fn region_at(&self, place: u32) -> (usize, u32) {
        let at = range_of(&self.starts, u32::MAX, place);
        (at, self.end(at))
    }

    #[inline]
    fn end(&self, at: usize) -> u32 {
        self.starts.get(at + 1).map_or(u32::MAX, |&next| next - 1)
    }

    /// Returns the indexes of the region and block that cover `hash`, and the position of the
    /// element called `name` if it exists.
    #[inline]
    fn find(&self, hash: u64, name: &[u8]) -> Option<(usize, usize, Option<BlockPosition>)> {
        let (at, end) = self.region_at(place(hash));
        let region = self.regions.get(at)?;
        let block = region.block_at(end, place(hash));
        Some((at, block, region.blocks()[block].find(hash, name)))
    }

    #[inline]
    pub(super) fn get(&self, name: &[u8]) -> Option<StoredField<'_>> {
        let (at, block, spot) = self.find(self.hasher.digest(name), name)?;
        spot.map(|spot| self.regions[at].blocks()[block].element(spot))
    }

    /// Applies `change` to a region and updates the tree's cached totals.
    #[inline]
    fn edit<R>(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut Region<COLUMNS>, &KeyHasher) -> R,
    ) -> R {
        // Read the size before `make_mut`, because a copy may have less capacity than the original.
        let held = self.regions[at].heap_bytes();
        let region = Arc::make_mut(&mut self.regions[at]);
        let result = change(region, &self.hasher);
        self.heap_bytes = self.heap_bytes + region.heap_bytes() - held;
        let summary = Summary { len: region.len(), earliest_expiry: region.earliest_expiry() };
        let before = std::mem::replace(&mut self.summaries[at], summary);
        self.len = self.len + summary.len - before.len;
        let moments = (before.earliest_expiry, summary.earliest_expiry);
        update_minimum(
            &mut self.earliest_expiry,
            moments,
            self.summaries.iter().map(|summary| summary.earliest_expiry),
        );
        result
    }

    /// Inserts an element, replacing any with the same name. Returns whether it is new.
    pub(super) fn insert(&mut self, element: StoredField<'_>) -> bool {
        if self.regions.is_empty() {
            self.insert_region(0, 0, Region::new(0));
        }
        let hash = self.hasher.digest(element.name.bytes);
        let Some((at, block, spot)) = self.find(hash, element.name.bytes) else { return false };
        if let Some(spot) = spot {
            if COLUMNS > 1 {
                self.edit(at, |region, _| region.replace(block, spot, hash, element));
            }
            return false;
        }
        let blocks = self.edit(at, |region, hasher| {
            region.push(block, hash, element, hasher);
            region.blocks().len()
        });
        if blocks > SPLIT_BLOCKS {
            let (start, right) = self.edit(at, |region, _| region.split());
            self.insert_region(at + 1, start, right);
        }
        true
    }

    fn insert_region(&mut self, at: usize, start: u32, region: Region<COLUMNS>) {
        let summary = Summary { len: region.len(), earliest_expiry: region.earliest_expiry() };
        self.len += summary.len;
        self.heap_bytes += region.heap_bytes();
        self.earliest_expiry = self.earliest_expiry.min(summary.earliest_expiry);
        self.starts.insert(at, start);
        self.summaries.insert(at, summary);
        self.regions.insert(at, Arc::new(region));
    }

    /// Removes a region from the tree, updates the cached totals and returns the region. The caller
    /// must merge or discard its elements.
    fn remove_region(&mut self, at: usize) -> Arc<Region<COLUMNS>> {
        self.starts.remove(at);
        let gone = self.summaries.remove(at);
        let region = self.regions.remove(at);
        self.len -= gone.len;
        self.heap_bytes -= region.heap_bytes();
        let moments = (gone.earliest_expiry, NEVER);
        update_minimum(
            &mut self.earliest_expiry,
            moments,
            self.summaries.iter().map(|summary| summary.earliest_expiry),
        );
        region
    }

    /// Removes an element. Returns whether it was present.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        let Some((at, block, Some(spot))) = self.find(self.hasher.digest(name), name) else {
            return false;
        };
        let blocks = self.edit(at, |region, hasher| {
            region.remove(block, spot, hasher);
            region.blocks().len()
        });
        if blocks < MERGE_BLOCKS && self.regions.len() > 1 {
            self.merge(at);
        }
        true
    }

    /// Merges the region at `at` with a neighbour if the result is small enough.
    #[cold]
    fn merge(&mut self, at: usize) {
        let small = |&left: &usize| {
            let pair = self.regions.get(left..left + 2);
            let blocks = pair.map(|pair| pair.iter().map(|region| region.blocks().len()).sum());
            blocks.is_some_and(|blocks: usize| blocks <= MERGED_BLOCKS)
        };
        if let Some(left) = [Some(at), at.checked_sub(1)].into_iter().flatten().find(small) {
            let next = self.remove_region(left + 1);
            self.edit(left, |region, _| region.append(&next));
        }
    }

    /// Returns all elements. Blocks are in hash order, but the order within a block is unspecified.
    pub(super) fn iter(&self) -> impl Iterator<Item = StoredField<'_>> {
        let blocks = self.regions.iter().flat_map(|region| region.blocks());
        blocks.flat_map(|block| block.iter())
    }

    /// Visits elements in order of hash prefix, starting at `from`, until `visit` returns false.
    /// The remaining elements with the same prefix are still visited. Returns the prefix to resume
    /// from, or `None` at the end.
    ///
    /// `expected` is the likely number of visits. A block has hundreds of elements, so a walk of ten
    /// sorts only those in a range of prefixes that should hold about twenty.
    pub(super) fn walk<'a>(
        &'a self,
        mut from: u32,
        expected: usize,
        mut visit: impl FnMut(StoredField<'a>) -> bool,
    ) -> Option<u32> {
        let mut enough = None;
        let mut order = Vec::new();
        let width =
            (u32::MAX as usize / self.len.max(1)).saturating_mul(expected.saturating_add(2));
        let width = u32::try_from(width.saturating_mul(2)).unwrap_or(u32::MAX);
        loop {
            let (at, end) = self.region_at(from);
            let region = self.regions.get(at)?;
            let block = region.block_at(end, from);
            let (block, next) = (&region.blocks()[block], region.start_after(block));
            if enough.is_some() && block.len() > 0 {
                return Some(from);
            }
            let last = next.map_or(end, |next| next - 1).min(from.saturating_add(width));
            let placed =
                |element: StoredField<'a>| (place(self.hasher.digest(element.name.bytes)), element);
            order.clear();
            order.extend(
                block.iter().map(placed).filter(|(place, _)| (from..=last).contains(place)),
            );
            order.sort_unstable_by_key(|&(place, _)| place);
            for &(place, element) in &order {
                if enough.is_some_and(|last| last != place) {
                    return Some(place);
                }
                if !visit(element) {
                    enough = Some(place);
                }
            }
            from = last.checked_add(1)?;
        }
    }

    /// Returns the block that has the element with this rank, and the rank within that block.
    fn block_of(&self, mut rank: usize) -> Option<(&Block<COLUMNS>, usize)> {
        let at = skip(&mut rank, self.summaries.iter().map(|summary| summary.len))?;
        let blocks = self.regions[at].blocks();
        let at = skip(&mut rank, blocks.iter().map(|block| block.len()))?;
        Some((&blocks[at], rank))
    }

    /// Returns the element at `index` in the order of [`HashTree::iter`], which differs between replicas.
    pub(super) fn nth_stored(&self, index: usize) -> Option<StoredField<'_>> {
        self.block_of(index).map(|(block, index)| block.nth(index))
    }

    /// Returns the element with the given `rank` when ordered by hash and then by name.
    pub(super) fn nth(&self, rank: usize) -> Option<StoredField<'_>> {
        let (block, rank) = self.block_of(rank)?;
        let nth =
            super::nth_by_hash(&block.hashes(&self.hasher), |at| block.nth(at).name.bytes, rank);
        nth.map(|at| block.nth(at))
    }

    /// Returns the elements that have expired at `now`, grouped by block. Skips blocks that have no
    /// expired elements.
    fn expired_by_block(
        &self,
        now: Millis,
    ) -> impl Iterator<Item = impl Iterator<Item = StoredField<'_>>> {
        let due = self.summaries.iter().zip(&self.regions);
        due.filter(move |(summary, _)| summary.earliest_expiry <= now)
            .flat_map(|(_, region)| region.blocks())
            .filter(move |block| block.earliest_expiry() <= now)
            .map(move |block| {
                let is_expired = move |expires| expires <= now;
                block.iter().filter(move |element| element.expires.is_some_and(is_expired))
            })
    }

    /// Searches the blocks for an element that is unexpired at `now`, starting with the block that
    /// covers the hash prefix `from`. Returns the first prefix of the block that has one.
    pub(super) fn find_live_block(&self, from: u32, now: Millis) -> Option<u32> {
        let is_live =
            |element: StoredField<'_>| element.expires.is_none_or(|expires| expires > now);
        let (first, end) = self.region_at(from);
        let skipped = self.regions.get(first)?.block_at(end, from);
        let blocks = self.regions[first..].iter().flat_map(|region| region.blocks_with_starts());
        blocks.skip(skipped).find_map(|(start, block)| block.iter().any(is_live).then_some(start))
    }

    /// Returns the elements that have expired at `now`.
    pub(super) fn expired(&self, now: Millis) -> impl Iterator<Item = StoredField<'_>> {
        self.expired_by_block(now).flatten()
    }

    /// Returns the names of the first `most` elements that have expired at `now`, ordered by hash
    /// and then by name.
    pub(super) fn first_expired(&self, now: Millis, most: usize) -> Vec<Vec<u8>> {
        let mut first = Vec::new();
        for expired in self.expired_by_block(now) {
            let begun = first.len();
            first.extend(
                expired.map(|element| (self.hasher.digest(element.name.bytes), element.name.bytes)),
            );
            first[begun..].sort_unstable();
            if first.len() >= most {
                break;
            }
        }
        first.truncate(most);
        first.into_iter().map(|(_, name)| name.to_vec()).collect()
    }

    /// Performs one step of lazily freeing a deleted collection, starting from the last region.
    /// Returns whether any regions remain.
    pub(super) fn shrink(&mut self) -> bool {
        let Some(at) = self.regions.len().checked_sub(1) else { return false };
        // A shared region only needs its reference dropped. The clone frees the contents later.
        let shared = Arc::get_mut(&mut self.regions[at]).is_none();
        if shared || !self.edit(at, |region, _| region.shrink(SHRINK_ALLOCATIONS)) {
            self.remove_region(at);
        }
        !self.regions.is_empty()
    }

    /// Asserts the tree's invariants.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let summaries = self.summaries.iter().map(|summary| (summary.len, summary.earliest_expiry));
        assert!(
            summaries
                .eq(self.regions.iter().map(|region| (region.len(), region.earliest_expiry())))
        );
        assert_eq!(self.len, self.regions.iter().map(|region| region.len()).sum::<usize>());
        assert_eq!(
            self.heap_bytes,
            self.regions.iter().map(|region| region.heap_bytes()).sum::<usize>()
        );
        let earliest_expiry = self.regions.iter().map(|region| region.earliest_expiry()).min();
        assert_eq!(self.earliest_expiry, earliest_expiry.unwrap_or(NEVER));
        assert_eq!(self.starts.len(), self.regions.len());
        assert!(self.starts.first().is_none_or(|&start| start == 0));
        for (at, region) in self.regions.iter().enumerate() {
            region.check(self.starts[at], self.end(at), &self.hasher);
        }
    }
}

/// Given the lengths of consecutive parts, returns the index of the part that contains `rank`, and
/// makes `rank` relative to that part.
fn skip(rank: &mut usize, lens: impl Iterator<Item = usize>) -> Option<usize> {
    for (at, len) in lens.enumerate() {
        if *rank < len {
            return Some(at);
        }
        *rank -= len;
    }
    None
}

impl<const COLUMNS: usize> Relocate for HashTree<COLUMNS> {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.starts, &mut self.regions]);
        walk.move_buffer(&mut self.summaries);
    }
}
