//! Elements by hash: regions of blocks, in the order of hashes.
//!
//! A clone shares all regions. The first change of a region copies its list of blocks, and the first
//! change of a block copies that block.

use super::block::{BlockSpot, NEVER, StoredField};
use super::region::{Region, follow, place, range_of};
use crate::SMALL_BLOCKS;
use crate::tables::KeyHasher;
use quorate_base::ids::Millis;
use std::sync::Arc;

/// Blocks of a region that splits.
const SPLIT_BLOCKS: usize = if SMALL_BLOCKS { 12 } else { 256 };
/// Blocks of a region that merges with a neighbour, and of what they make at most.
const MERGE_BLOCKS: usize = SPLIT_BLOCKS / 4;
const MERGED_BLOCKS: usize = SPLIT_BLOCKS * 3 / 4;
/// Allocations that are freed at a time.
const SHRINK_ALLOCATIONS: usize = 256;

/// What is known of a region without looking at it.
#[derive(Clone, Copy)]
struct Summary {
    len: usize,
    soonest: Millis,
}

/// Elements with `COLUMNS` parts, one in a set and two in a hash.
#[derive(Clone)]
pub(super) struct HashTree<const COLUMNS: usize> {
    hasher: KeyHasher,
    /// Where the elements of each region begin.
    starts: Vec<u32>,
    regions: Vec<Arc<Region<COLUMNS>>>,
    summaries: Vec<Summary>,
    len: usize,
    /// What the regions hold.
    held: usize,
    soonest: Millis,
}

impl<const COLUMNS: usize> HashTree<COLUMNS> {
    pub(super) fn new(hasher: KeyHasher) -> Self {
        HashTree {
            hasher,
            starts: Vec::new(),
            regions: Vec::new(),
            summaries: Vec::new(),
            len: 0,
            held: 0,
            soonest: NEVER,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The earliest expiry.
    #[inline]
    pub(super) fn soonest(&self) -> Option<Millis> {
        (self.soonest != NEVER).then_some(self.soonest)
    }

    /// The memory held.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        let a_region = size_of::<u32>() + size_of::<Arc<()>>() + size_of::<Summary>();
        size_of::<Self>() + self.held + self.regions.capacity() * a_region
    }

    /// Which region has the elements of a place, and its last place.
    #[inline]
    fn region_at(&self, place: u32) -> (usize, u32) {
        let at = range_of(&self.starts, u32::MAX, place);
        (at, self.end(at))
    }

    #[inline]
    fn end(&self, at: usize) -> u32 {
        self.starts.get(at + 1).map_or(u32::MAX, |&next| next - 1)
    }

    /// Where an element of this hash and name is, or would be: its region and block, and its spot.
    #[inline]
    fn find(&self, hash: u64, name: &[u8]) -> Option<(usize, usize, Option<BlockSpot>)> {
        let (at, end) = self.region_at(place(hash));
        let region = self.regions.get(at)?;
        let block = region.block_at(end, place(hash));
        Some((at, block, region.blocks()[block].find(hash, name)))
    }

    #[inline]
    pub(super) fn get(&self, name: &[u8]) -> Option<StoredField<'_>> {
        let (at, block, spot) = self.find(self.hasher.hash(name), name)?;
        spot.map(|spot| self.regions[at].blocks()[block].element(spot))
    }

    /// Changes a region, and notes what that changes here.
    #[inline]
    fn edit<R>(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut Region<COLUMNS>, &KeyHasher) -> R,
    ) -> R {
        // A copy may hold less than what it was made of.
        let held = self.regions[at].held();
        let region = Arc::make_mut(&mut self.regions[at]);
        let result = change(region, &self.hasher);
        self.held = self.held + region.held() - held;
        let summary = Summary { len: region.len(), soonest: region.soonest() };
        let before = std::mem::replace(&mut self.summaries[at], summary);
        self.len = self.len + summary.len - before.len;
        let moments = (before.soonest, summary.soonest);
        follow(&mut self.soonest, moments, self.summaries.iter().map(|summary| summary.soonest));
        result
    }

    /// Adds an element, or replaces the one of its name. True: it is new.
    pub(super) fn insert(&mut self, element: StoredField<'_>) -> bool {
        if self.regions.is_empty() {
            self.insert_region(0, 0, Region::new(0));
        }
        let hash = self.hasher.hash(element.name.bytes);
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
        let summary = Summary { len: region.len(), soonest: region.soonest() };
        self.len += summary.len;
        self.held += region.held();
        self.soonest = self.soonest.min(summary.soonest);
        self.starts.insert(at, start);
        self.summaries.insert(at, summary);
        self.regions.insert(at, Arc::new(region));
    }

    /// Takes a region out of the lists, whose elements are elsewhere or to be forgotten.
    fn remove_region(&mut self, at: usize) -> Arc<Region<COLUMNS>> {
        self.starts.remove(at);
        let gone = self.summaries.remove(at);
        let region = self.regions.remove(at);
        self.len -= gone.len;
        self.held -= region.held();
        let moments = (gone.soonest, NEVER);
        follow(&mut self.soonest, moments, self.summaries.iter().map(|summary| summary.soonest));
        region
    }

    /// Removes an element. False: there was none.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        let Some((at, block, Some(spot))) = self.find(self.hasher.hash(name), name) else {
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

    /// Makes one region of this one and a neighbour, if both are small.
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

    /// All elements: blocks in the order of hashes, and those of a block in any.
    pub(super) fn iter(&self) -> impl Iterator<Item = StoredField<'_>> {
        let blocks = self.regions.iter().flat_map(|region| region.blocks());
        blocks.flat_map(|block| block.iter())
    }

    /// Visits the elements from a place on, in the order of places, until `visit` has had enough;
    /// then those of the same place too. Returns the place to go on from.
    pub(super) fn walk<'a>(
        &'a self,
        mut from: u32,
        mut visit: impl FnMut(StoredField<'a>) -> bool,
    ) -> Option<u32> {
        let mut enough = None;
        let mut order = Vec::new();
        loop {
            let (at, end) = self.region_at(from);
            let region = self.regions.get(at)?;
            let block = region.block_at(end, from);
            let (block, next) = (&region.blocks()[block], region.start_after(block));
            if enough.is_some() && block.len() > 0 {
                return Some(from);
            }
            order.clear();
            order.extend(
                block.iter().map(|element| (place(self.hasher.hash(element.name.bytes)), element)),
            );
            order.retain(|&(place, _)| place >= from);
            order.sort_unstable_by_key(|&(place, _)| place);
            for &(place, element) in &order {
                if enough.is_some_and(|last| last != place) {
                    return Some(place);
                }
                if !visit(element) {
                    enough = Some(place);
                }
            }
            from = match next {
                Some(next) => next,
                None => end.checked_add(1)?,
            };
        }
    }

    /// The element before which there are `rank`, in the order of their hashes and names.
    pub(super) fn nth(&self, mut rank: usize) -> Option<StoredField<'_>> {
        let at = skip(&mut rank, self.summaries.iter().map(|summary| summary.len))?;
        let blocks = self.regions[at].blocks();
        let at = skip(&mut rank, blocks.iter().map(|block| block.len()))?;
        let block = &blocks[at];
        let nth =
            super::nth_by_hash(&block.hashes(&self.hasher), |at| block.nth(at).name.bytes, rank);
        nth.map(|at| block.nth(at))
    }

    /// The elements that are expired at `now`, by blocks. Blocks without any are not looked at.
    fn expired_by_block(
        &self,
        now: Millis,
    ) -> impl Iterator<Item = impl Iterator<Item = StoredField<'_>>> {
        let due = self.summaries.iter().zip(&self.regions);
        due.filter(move |(summary, _)| summary.soonest <= now)
            .flat_map(|(_, region)| region.blocks())
            .filter(move |block| block.soonest() <= now)
            .map(move |block| {
                let is_expired = move |expires| expires <= now;
                block.iter().filter(move |element| element.expires.is_some_and(is_expired))
            })
    }

    /// A region from this one on with an element that is not expired at `now`.
    pub(super) fn living_region(&self, from: usize, now: Millis) -> Option<usize> {
        let lives = |element: StoredField<'_>| element.expires.is_none_or(|expires| expires > now);
        (from..self.regions.len()).find(|at| {
            let mut blocks = self.regions[*at].blocks().iter();
            blocks.any(|block| block.len() > 0 && block.soonest() > now || block.iter().any(lives))
        })
    }

    /// The elements that are expired at `now`.
    pub(super) fn expired(&self, now: Millis) -> impl Iterator<Item = StoredField<'_>> {
        self.expired_by_block(now).flatten()
    }

    /// The names of the first elements that are expired at `now`, in the order of hashes and names.
    pub(super) fn first_expired(&self, now: Millis, most: usize) -> Vec<Vec<u8>> {
        let mut first = Vec::new();
        for expired in self.expired_by_block(now) {
            let begun = first.len();
            first.extend(
                expired.map(|element| (self.hasher.hash(element.name.bytes), element.name.bytes)),
            );
            first[begun..].sort_unstable();
            if first.len() >= most {
                break;
            }
        }
        first.truncate(most);
        first.into_iter().map(|(_, name)| name.to_vec()).collect()
    }

    /// Frees some of the last elements; false once there are none.
    pub(super) fn shrink(&mut self) -> bool {
        let Some(at) = self.regions.len().checked_sub(1) else { return false };
        // What a clone has too goes with the clone.
        let shared = Arc::get_mut(&mut self.regions[at]).is_none();
        if shared || !self.edit(at, |region, _| region.shrink(SHRINK_ALLOCATIONS)) {
            self.remove_region(at);
        }
        !self.regions.is_empty()
    }

    /// Asserts what must hold.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let summaries = self.summaries.iter().map(|summary| (summary.len, summary.soonest));
        assert!(summaries.eq(self.regions.iter().map(|region| (region.len(), region.soonest()))));
        assert_eq!(self.len, self.regions.iter().map(|region| region.len()).sum::<usize>());
        assert_eq!(self.held, self.regions.iter().map(|region| region.held()).sum::<usize>());
        let soonest = self.regions.iter().map(|region| region.soonest()).min();
        assert_eq!(self.soonest, soonest.unwrap_or(NEVER));
        assert_eq!(self.starts.len(), self.regions.len());
        assert!(self.starts.first().is_none_or(|&start| start == 0));
        for (at, region) in self.regions.iter().enumerate() {
            region.check(self.starts[at], self.end(at), &self.hasher);
        }
    }
}

/// Which part has the element of a rank, which becomes its rank there.
fn skip(rank: &mut usize, lens: impl Iterator<Item = usize>) -> Option<usize> {
    for (at, len) in lens.enumerate() {
        if *rank < len {
            return Some(at);
        }
        *rank -= len;
    }
    None
}
