//! The entry log of a stream.

use super::block::{BlockEntries, BlockSize, EntryBlock};
use super::{COUNTER_MAX, EntryId, StreamEntry, increment};
use crate::relocation::{Relocate, Walk};
use crate::shared_tree::SharedTree;
use quorate_base::error::Damaged;

/// A stream's entries, and the ids and counters that outlive deleted entries.
#[derive(Clone, Default)]
pub struct EntryLog {
    blocks: SharedTree<EntryBlock>,
    /// The number of blocks. `len` is the number of entries.
    blocks_len: usize,
    len: usize,
    last: EntryId,
    removed: EntryId,
    added: u64,
}

/// A trimming strategy, which selects the entries to retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    /// `MAXLEN`: retain this number of the newest entries.
    MaxLen(u64),
    /// `MINID`: retain the entries whose id is at least this id.
    MinId(EntryId),
}

impl EntryLog {
    /// Returns the number of entries.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the log is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.blocks.bytes()
    }

    /// Returns the id of the last entry added. New entries must have a greater id.
    #[inline]
    pub fn last_id(&self) -> EntryId {
        self.last
    }

    /// Returns the largest id that was deleted explicitly, as by `XDEL`. Trimming does not update
    /// it.
    #[inline]
    pub fn max_removed_id(&self) -> EntryId {
        self.removed
    }

    /// Returns the total number of entries ever added.
    #[inline]
    pub fn added(&self) -> u64 {
        self.added
    }

    /// Returns the number of blocks that hold the entries, which `XINFO STREAM` reports.
    #[inline]
    pub fn blocks(&self) -> usize {
        self.blocks_len
    }

    /// Sets the last id, the largest deleted id and the entries-added counter.
    pub fn set_ids(&mut self, last: EntryId, removed: EntryId, added: u64) {
        self.last = last;
        self.removed = removed;
        self.added = added.min(COUNTER_MAX);
    }

    /// Returns the first entry.
    pub fn first(&self) -> Option<StreamEntry<'_>> {
        self.blocks.first()?.iter().next()
    }

    /// Returns the last entry.
    pub fn last(&self) -> Option<StreamEntry<'_>> {
        self.blocks.last()?.iter().last()
    }

    /// Returns the entry with the given id.
    pub fn get(&self, id: EntryId) -> Option<StreamEntry<'_>> {
        self.range(id, id).next()
    }

    /// Returns the entries with ids in `from..=to`, in ascending order.
    pub fn range(&self, from: EntryId, to: EntryId) -> EntryRange<'_> {
        let block = if from > self.last { None } else { self.blocks.find(&from) };
        EntryRange { log: self, block, entries: block.map(|block| block.from(from)), to }
    }

    /// Returns the entries with ids in `from..=to`, in descending order.
    pub fn range_back(&self, from: EntryId, to: EntryId) -> EntryRangeBack<'_> {
        let mut range = EntryRangeBack { log: self, block: None, entries: Vec::new(), from, to };
        range.enter(self.blocks.find(&to));
        range
    }

    /// Appends an entry. Returns `false` and changes nothing unless `id` is greater than the last
    /// id.
    pub fn append<'a>(
        &mut self,
        id: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> bool {
        self.append_in_blocks_of(BlockSize::MAX, id, fields)
    }

    /// Adds an entry like [`EntryLog::append`], starting a new block if the last one has reached
    /// `size`.
    pub fn append_in_blocks_of<'a>(
        &mut self,
        size: BlockSize,
        id: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> bool {
        if id <= self.last {
            return false;
        }
        let added = self.blocks.edit(&id, |block| match block.append(id, fields.clone(), size) {
            true => None,
            false => Some(block.size()),
        });
        if let None | Some(Some(_)) = added {
            // Preallocate the previous block's size, because a stream that filled one block will
            // probably fill the next.
            let room = added.flatten().unwrap_or(0);
            self.blocks.push(EntryBlock::new(id, fields, room));
            self.blocks_len += 1;
        }
        self.len += 1;
        self.last = id;
        self.added = increment(self.added);
        true
    }

    /// Removes an entry. Returns whether it was present.
    pub fn remove(&mut self, id: EntryId) -> bool {
        let was_present = self.discard(id);
        if was_present {
            self.removed = self.removed.max(id);
        }
        was_present
    }

    /// Removes an entry as trimming does, without updating the largest deleted id.
    pub(super) fn discard(&mut self, id: EntryId) -> bool {
        let Some(block) = self.blocks.find(&id).filter(|block| block.has(id)) else { return false };
        self.blocks_len -= usize::from(block.live() == 1);
        self.blocks.edit(&id, |block| block.remove(id));
        self.len -= 1;
        true
    }

    /// Removes the oldest entries until only those selected by `keep` remain. Returns the number
    /// removed.
    ///
    /// Unless `exact` is set, only whole blocks are removed, so more entries may remain. A non-zero
    /// `limit` stops the trim before any block whose removal would exceed `limit` entries in total.
    pub fn trim(&mut self, keep: Trim, exact: bool, limit: u64) -> u64 {
        let before = self.len;
        while let Some(block) = self.blocks.first() {
            let live = block.live();
            let (whole, most, end) = match keep {
                Trim::MaxLen(most) if self.len as u64 <= most => break,
                Trim::MaxLen(most) => {
                    let surplus = self.len - most as usize;
                    (live <= surplus, surplus, EntryId::MAX)
                }
                Trim::MinId(id) => (block.last_id() < id, usize::MAX, id),
            };
            if limit > 0 && (before - self.len + live) as u64 > limit {
                break;
            }
            if whole {
                self.blocks.pop_first();
                self.blocks_len -= 1;
                self.len -= live;
                continue;
            }
            // Edit the block only if an entry will be removed, because editing copies a shared
            // block.
            if exact && block.iter().next().is_some_and(|entry| entry.id < end) {
                let first = block.first_id();
                let removed = self.blocks.edit(&first, |b| b.remove_first(most, end)).unwrap_or(0);
                self.blocks_len -= usize::from(removed == live);
                self.len -= removed;
            }
            break;
        }
        (before - self.len) as u64
    }

    /// Returns the number of entries ever added up to and including `id`, or `None` if the log's
    /// metadata does not determine it. It is used to recompute a group's entries-read counter and
    /// lag.
    pub(crate) fn count_up_to(&self, id: EntryId) -> Option<u64> {
        if self.added == 0 {
            return Some(0);
        }
        let Some(first) = self.first().map(|entry| entry.id) else {
            return (id <= self.last).then_some(self.added);
        };
        if id != EntryId::MIN && id < self.removed {
            return None;
        }
        if id == self.last {
            return Some(self.added);
        }
        if id > self.last || (self.removed != EntryId::MIN && self.removed >= first) {
            return None;
        }
        let before = self.added.wrapping_sub(self.len as u64);
        match id.cmp(&first) {
            std::cmp::Ordering::Less => Some(before),
            std::cmp::Ordering::Equal => Some(before.wrapping_add(1)),
            std::cmp::Ordering::Greater => None,
        }
    }

    /// Returns whether `XDEL` may have removed an entry with this id or a greater one. If so, the
    /// entries-read counter of a group at `id` is unreliable.
    pub(super) fn has_gap_from(&self, id: EntryId) -> bool {
        !self.is_empty() && self.removed != EntryId::MIN && id <= self.removed
    }

    /// Returns the number of entries not yet delivered to a group, or `None` if deletions make it
    /// unknown. The group has `read` entries, up to the id `last`. The rules follow Redis 8.
    pub fn lag(&self, last: EntryId, read: Option<u64>) -> Option<i64> {
        let Some(first) = self.first().map(|entry| entry.id) else { return Some(0) };
        // The group's counter does not include entries that were trimmed before it read them.
        if last < first && self.removed < first {
            return Some(self.len as i64);
        }
        let counted = read.filter(|_| !self.has_gap_from(last));
        let read = counted.or_else(|| self.count_up_to(last))?;
        Some(self.added as i64 - read as i64)
    }

    pub(super) fn shrink(&mut self, blocks: &mut usize) -> bool {
        self.blocks.shrink(blocks)
    }

    /// Returns the first block at or after the tree position `place`, and that block's position.
    pub(super) fn block_from(&self, place: u64) -> Option<(u64, &EntryBlock)> {
        self.blocks.block_from(place)
    }

    /// Appends a decoded block. Fails if its ids are out of order.
    pub(super) fn push(&mut self, block: EntryBlock) -> Result<(), Damaged> {
        let after = self.last().is_none_or(|last| last.id < block.first_id());
        let last = block.iter().last().map(|entry| entry.id);
        if !after || last > Some(self.last) || block.first_id() == EntryId::MIN {
            return Err("entries out of order".into());
        }
        self.len += block.live();
        // The counter comes from the input too, and must not be below the length.
        self.added = self.added.max(self.len as u64);
        self.blocks_len += 1;
        self.blocks.push(block);
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn check(&self) {
        let blocks = self.blocks.check();
        assert_eq!(blocks.len(), self.blocks_len);
        assert_eq!(blocks.iter().map(|block| block.live()).sum::<usize>(), self.len);
    }
}

/// An iterator over an id range, in ascending order.
#[derive(Clone)]
pub struct EntryRange<'a> {
    log: &'a EntryLog,
    block: Option<&'a EntryBlock>,
    entries: Option<BlockEntries<'a>>,
    to: EntryId,
}

impl<'a> Iterator for EntryRange<'a> {
    type Item = StreamEntry<'a>;

    #[inline]
    fn next(&mut self) -> Option<StreamEntry<'a>> {
        loop {
            if let Some(entry) = self.entries.as_mut()?.next() {
                if entry.id > self.to {
                    self.entries = None;
                    return None;
                }
                return Some(entry);
            }
            self.block = self.log.blocks.after(&self.block?.first_id());
            self.entries = self.block.map(EntryBlock::iter);
        }
    }
}

/// An iterator over an id range, in descending order.
pub struct EntryRangeBack<'a> {
    log: &'a EntryLog,
    block: Option<&'a EntryBlock>,
    /// A stack of forward iterators, one positioned at each remaining entry of the current block.
    entries: Vec<BlockEntries<'a>>,
    from: EntryId,
    to: EntryId,
}

impl<'a> EntryRangeBack<'a> {
    /// Makes `block` the current block and records the position of each entry, because entries can
    /// only be decoded forwards.
    fn enter(&mut self, block: Option<&'a EntryBlock>) {
        self.block = block;
        let Some(block) = block else { return };
        let mut entries = block.iter();
        let mut here = entries;
        while entries.next().is_some_and(|entry| entry.id <= self.to) {
            self.entries.push(here);
            here = entries;
        }
    }
}

impl<'a> Iterator for EntryRangeBack<'a> {
    type Item = StreamEntry<'a>;

    fn next(&mut self) -> Option<StreamEntry<'a>> {
        loop {
            if let Some(mut entries) = self.entries.pop() {
                let entry = entries.next().filter(|entry| entry.id >= self.from);
                if entry.is_none() {
                    self.entries.clear();
                    self.block = None;
                }
                return entry;
            }
            let before = self.log.blocks.before(&self.block?.first_id());
            self.enter(before);
        }
    }
}

impl Relocate for EntryLog {
    fn relocate(&mut self, walk: &mut Walk) {
        self.blocks.relocate(walk);
    }
}
