//! The entries of a stream.

use super::block::{BlockEntries, BlockSize, EntryBlock};
use super::tree::SharedTree;
use super::{COUNTER_MAX, ConsumerGroup, EntryId, StreamEntry, increment};

/// The entries, and what is remembered of those that were there.
#[derive(Clone, Default)]
pub struct EntryLog {
    blocks: SharedTree<EntryBlock>,
    /// How many blocks and entries there are.
    blocks_len: usize,
    len: usize,
    last: EntryId,
    removed: EntryId,
    added: u64,
}

/// Which entries a stream is to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    /// The newest ones, so many.
    MaxLen(u64),
    /// Those from an id on.
    MinId(EntryId),
}

impl EntryLog {
    /// How many entries there are.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.blocks.bytes()
    }

    /// The id of the last entry that was added. The next one's is greater.
    #[inline]
    pub fn last_id(&self) -> EntryId {
        self.last
    }

    /// The greatest id of an entry that was removed by its id.
    #[inline]
    pub fn max_removed_id(&self) -> EntryId {
        self.removed
    }

    /// How many entries were ever added.
    #[inline]
    pub fn added(&self) -> u64 {
        self.added
    }

    /// How many blocks the entries are in.
    #[inline]
    pub fn blocks(&self) -> usize {
        self.blocks_len
    }

    /// Sets what is remembered.
    pub fn set_ids(&mut self, last: EntryId, removed: EntryId, added: u64) {
        self.last = last;
        self.removed = removed;
        self.added = added.min(COUNTER_MAX);
    }

    /// The first entry.
    pub fn first(&self) -> Option<StreamEntry<'_>> {
        self.blocks.first()?.iter().next()
    }

    /// The last entry.
    pub fn last(&self) -> Option<StreamEntry<'_>> {
        self.blocks.last()?.iter().last()
    }

    /// The entry with an id.
    pub fn get(&self, id: EntryId) -> Option<StreamEntry<'_>> {
        self.range(id, id).next()
    }

    /// The entries from an id to another one, both included.
    pub fn range(&self, from: EntryId, to: EntryId) -> EntryRange<'_> {
        let block = if from > self.last { None } else { self.blocks.find(&from) };
        EntryRange { log: self, block, entries: block.map(|block| block.from(from)), to }
    }

    /// The same from the last to the first.
    pub fn range_back(&self, from: EntryId, to: EntryId) -> EntryRangeBack<'_> {
        let mut range = EntryRangeBack { log: self, block: None, entries: Vec::new(), from, to };
        range.enter(self.blocks.find(&to));
        range
    }

    /// Adds an entry. Returns whether its id is greater than all before: else nothing is done.
    pub fn append<'a>(
        &mut self,
        id: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> bool {
        self.append_in_blocks_of(BlockSize::MAX, id, fields)
    }

    /// Adds an entry like [`EntryLog::append`], starting a new block if the last one has reached `size`.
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
            // A stream of many blocks will fill this one too.
            let room = added.flatten().unwrap_or(0);
            self.blocks.push(EntryBlock::new(id, fields, room));
            self.blocks_len += 1;
        }
        self.len += 1;
        self.last = id;
        self.added = increment(self.added);
        true
    }

    /// Removes an entry. Returns whether it was there.
    pub fn remove(&mut self, id: EntryId) -> bool {
        let Some(block) = self.blocks.find(&id).filter(|block| block.has(id)) else { return false };
        self.blocks_len -= usize::from(block.live() == 1);
        self.blocks.edit(&id, |block| block.remove(id));
        self.len -= 1;
        self.removed = self.removed.max(id);
        true
    }

    /// Removes entries from the beginning on, until only those are left that are to be kept. Returns
    /// their number.
    ///
    /// If it need not be `exact`, only whole blocks are removed. With a `limit` above 0 it stops
    /// before a block with which it would have removed more.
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
            // Only if something is removed: a block that is shared would be copied.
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

    /// How many entries had been added when the one with this id had been, if that can be told.
    pub fn count_up_to(&self, id: EntryId) -> Option<u64> {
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

    /// Returns whether `XDEL` may have removed an entry with this id or a greater one.
    pub(super) fn has_gap_from(&self, id: EntryId) -> bool {
        !self.is_empty() && self.removed != EntryId::MIN && id <= self.removed
    }

    /// Returns the number of entries not yet delivered to a group, or `None` if deletions make it
    /// unknown. The rules are those of Redis 8.
    pub fn lag(&self, group: &ConsumerGroup) -> Option<i64> {
        let Some(first) = self.first().map(|entry| entry.id) else { return Some(0) };
        // The group's counter does not include entries that were trimmed before it read them.
        if group.last < first && self.removed < first {
            return Some(self.len as i64);
        }
        let counted = group.read.filter(|_| !self.has_gap_from(group.last));
        let read = counted.or_else(|| self.count_up_to(group.last))?;
        Some(self.added as i64 - read as i64)
    }

    pub(super) fn shrink(&mut self, blocks: &mut usize) -> bool {
        self.blocks.shrink(blocks)
    }

    /// The first block at a place or behind it, and its place.
    pub(super) fn block_from(&self, place: u64) -> Option<(u64, &EntryBlock)> {
        self.blocks.block_from(place)
    }

    /// Adds a block that was made elsewhere.
    pub(super) fn push(&mut self, block: EntryBlock) -> Result<(), &'static str> {
        let after = self.last().is_none_or(|last| last.id < block.first_id());
        let last = block.iter().last().map(|entry| entry.id);
        if !after || last > Some(self.last) || block.first_id() == EntryId::MIN {
            return Err("entries out of order");
        }
        self.len += block.live();
        // Earlier versions let this counter wrap, and wrote it to snapshots.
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

/// The entries of a range, from the first on.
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

/// The entries of a range, from the last on.
pub struct EntryRangeBack<'a> {
    log: &'a EntryLog,
    block: Option<&'a EntryBlock>,
    /// Those of the block that are left, each with all that are behind it.
    entries: Vec<BlockEntries<'a>>,
    from: EntryId,
    to: EntryId,
}

impl<'a> EntryRangeBack<'a> {
    /// Finds the entries of a block. They can be read forwards only.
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
