//! The stream type: entries ordered by id, and the consumer groups that read them.
//!
//! ```text
//! Stream -- log ----> tree of blocks of up to 100 entries           (block)
//!        |- groups -> groups by name                                (group)
//!        |            consumers by number, and their numbers by name
//!        |            pending entries by (group, id), (consumer, id) and (group, time, id)
//!         \ producers records that detect a repeated XADD IDMP      (producers)
//! ```
//!
//! Entries and groups are stored in ordered copy-on-write trees of blocks ([`crate::shared_tree`]). Cloning takes
//! constant time, and a later write copies the blocks that it changes, usually a few kilobytes
//! each, and their ancestors.
//!
//! - **Memory**: a block delta-encodes ids, and entries with the same field names as its first
//!   entry omit them. A typical entry has a few bytes of overhead.
//! - **No clock**: callers pass in the current time.
//! - **Deterministic layout**: the sequence of operations determines the stream's contents,
//!   including its block boundaries. This matters because approximate trimming removes whole
//!   blocks, which makes the boundaries visible to clients. [Serialisation](Stream::piece)
//!   preserves them.

mod block;
mod group;
mod log;
mod merge;
mod piece;
mod producers;

pub use block::BlockSize;
pub use group::{
    ConsumerGroup, ConsumerNumber, ConsumerRef, Delivery, GroupMut, GroupRef, Owner, PendingEntry,
};
pub use log::{EntryLog, EntryRange, EntryRangeBack, Trim};
pub use producers::{MessageRecord, ProducerSummary, Producers, Retention};

use crate::relocation::{Relocate, Walk};
use crate::varint::{take_bytes, take_varint};
use group::Groups;
use quorate_base::ids::Millis;
use quorate_base::rules::{Rule, enabled};
use std::fmt;

/// The number of blocks that one [`Stream::shrink`] call frees.
const SHRINK_BLOCKS: usize = 64;

/// The maximum number of entries times groups that one command checks for references.
pub const REFERENCE_CHECKS_MAX: usize = 1 << 20;

/// The largest value of a stream's counters. Replies and Redis payloads hold them as signed
/// integers.
pub const COUNTER_MAX: u64 = i64::MAX as u64;

/// Returns `counter + 1`, saturating at [`COUNTER_MAX`].
#[inline]
pub fn increment(counter: u64) -> u64 {
    if enabled(Rule::StreamCountersSaturate) {
        counter.min(COUNTER_MAX - 1) + 1
    } else {
        counter + 1
    }
}

/// The id of a stream entry: a timestamp in milliseconds and a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Milliseconds since the Unix epoch, or any value that the client chose.
    pub ms: u64,
    /// The sequence number among entries with the same timestamp.
    pub seq: u64,
}

impl EntryId {
    /// The smallest id, `0-0`. No entry can have it.
    pub const MIN: EntryId = EntryId { ms: 0, seq: 0 };
    /// The largest id.
    pub const MAX: EntryId = EntryId { ms: u64::MAX, seq: u64::MAX };

    /// Returns the next id, or `None` on overflow.
    pub fn next(self) -> Option<EntryId> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(EntryId { seq, ..self }),
            None => self.ms.checked_add(1).map(|ms| EntryId { ms, seq: 0 }),
        }
    }

    /// Returns the previous id, or `None` on underflow.
    pub fn previous(self) -> Option<EntryId> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(EntryId { seq, ..self }),
            None => self.ms.checked_sub(1).map(|ms| EntryId { ms, seq: u64::MAX }),
        }
    }

    fn take(bytes: &mut &[u8]) -> Option<EntryId> {
        Some(EntryId { ms: take_varint(bytes)?, seq: take_varint(bytes)? })
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// A borrowed stream entry.
#[derive(Clone, Debug)]
pub struct StreamEntry<'a> {
    /// The entry's id.
    pub id: EntryId,
    /// The entry's fields.
    pub fields: EntryFields<'a>,
}

/// An iterator over an entry's field names and values, in their original order.
#[derive(Clone, Debug)]
pub struct EntryFields<'a> {
    /// The block's shared field names, or `None` if the entry stores its own names in `body`.
    names: Option<&'a [u8]>,
    body: &'a [u8],
    left: u64,
}

impl EntryFields<'_> {
    /// Returns the number of remaining fields.
    #[inline]
    pub fn count_left(&self) -> usize {
        self.left as usize
    }
}

impl<'a> Iterator for EntryFields<'a> {
    type Item = (&'a [u8], &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        self.left = self.left.checked_sub(1)?;
        let name = take_bytes(self.names.as_mut().unwrap_or(&mut self.body))?;
        // The last value has no length prefix. It extends to the end of the entry.
        let value = if self.left == 0 { self.body } else { take_bytes(&mut self.body)? };
        Some((name, value))
    }
}

/// A Redis stream: a log of entries and its consumer groups.
#[derive(Clone, Default)]
pub struct Stream {
    log: EntryLog,
    groups: Option<Box<Groups>>,
    producers: Option<Box<Producers>>,
}

impl Stream {
    /// Creates a stream with no entries or groups.
    pub fn new() -> Stream {
        Stream::default()
    }

    /// Returns the number of entries.
    #[inline]
    pub fn len(&self) -> usize {
        self.log.len()
    }

    /// Returns whether the stream has no entries. Unlike other collections, an empty stream is a
    /// valid value.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the heap usage in bytes, excluding the `Stream` struct itself.
    pub fn bytes(&self) -> usize {
        let producers = self.producers().map_or(0, Producers::bytes);
        self.log.bytes() + self.groups.as_ref().map_or(0, |g| g.bytes()) + producers
    }

    /// Returns the records of idempotent producers, or `None` if the stream never had any.
    #[inline]
    pub fn producers(&self) -> Option<&Producers> {
        self.producers.as_deref()
    }

    /// Returns the records of idempotent producers for modification.
    pub fn producers_mut(&mut self) -> &mut Producers {
        self.producers.get_or_insert_default()
    }

    /// Returns the settings and counters of idempotent producers.
    pub fn producer_summary(&self) -> ProducerSummary {
        self.producers().map(|producers| producers.summary).unwrap_or_default()
    }

    /// Returns the entry log.
    #[inline]
    pub fn log(&self) -> &EntryLog {
        &self.log
    }

    /// Returns the entry log for modification.
    #[inline]
    pub fn log_mut(&mut self) -> &mut EntryLog {
        &mut self.log
    }

    /// Returns the consumer groups, ordered by name.
    pub fn groups(&self) -> impl Iterator<Item = GroupRef<'_>> {
        self.groups.iter().flat_map(|groups| groups.iter())
    }

    /// Returns the number of consumer groups.
    pub fn groups_len(&self) -> usize {
        self.groups.as_ref().map_or(0, |groups| groups.len())
    }

    /// Returns the consumer group called `name`.
    pub fn group(&self, name: &[u8]) -> Option<GroupRef<'_>> {
        self.groups.as_ref()?.get(name)
    }

    /// Creates a consumer group with last delivered id `last` and entries-read counter `read`.
    /// Returns `false` and changes nothing if the group already exists.
    pub fn create_group(&mut self, name: &[u8], last: EntryId, read: Option<u64>) -> bool {
        self.groups.get_or_insert_default().create(name, last, read)
    }

    /// Removes a group with its consumers and pending entries. Returns whether it existed.
    pub fn destroy_group(&mut self, name: &[u8]) -> bool {
        let Some(groups) = self.groups.as_mut() else { return false };
        let destroyed = groups.destroy(name);
        if groups.len() == 0 {
            self.groups = None;
        }
        destroyed
    }

    /// Applies `edit` to the group called `name`, or returns `None` if there is no such group. The
    /// closure can also read the stream's entries.
    pub fn edit_group<R>(
        &mut self,
        name: &[u8],
        edit: impl FnOnce(&mut GroupMut<'_>) -> R,
    ) -> Option<R> {
        self.groups.as_mut()?.edit(&self.log, name, edit)
    }

    /// Returns whether some group has yet to receive or to acknowledge the entry `id`.
    pub fn is_needed(&self, id: EntryId) -> bool {
        self.groups().any(|group| group.needs(id))
    }

    /// Removes the entries that `select` returns for each group from that group's pending list.
    /// Returns whether any was pending.
    pub fn drop_references(&mut self, select: impl Fn(GroupRef<'_>) -> Vec<EntryId>) -> bool {
        let selected = self.groups().filter(|group| group.state().pending > 0);
        let selected: Vec<_> =
            selected.map(|group| (group.name().to_vec(), select(group))).collect();
        let mut was_pending = false;
        for (name, ids) in selected {
            self.edit_group(&name, |group| {
                ids.into_iter().for_each(|id| was_pending |= group.acknowledge(id));
            });
        }
        was_pending
    }

    /// Trims exactly like [`EntryLog::trim`], and removes the trimmed entries from all pending
    /// lists.
    pub fn trim_with_references(&mut self, keep: Trim, limit: u64) -> u64 {
        let before = self.log.clone();
        let trimmed = self.log.trim(keep, true, limit);
        if let Some(first) = before.first().filter(|_| trimmed > 0) {
            let retained = self.log.first().map(|entry| entry.id);
            self.drop_references(|group| {
                let ids = group.pending(first.id).map(|entry| entry.id);
                let older = ids.take_while(|id| retained.is_none_or(|retained| *id < retained));
                older.filter(|id| before.get(*id).is_some()).collect()
            });
        }
        trimmed
    }

    /// Trims exactly like [`EntryLog::trim`], but skips the entries that some group still needs.
    /// Stops after [`REFERENCE_CHECKS_MAX`] checks.
    pub fn trim_acknowledged(&mut self, keep: Trim, limit: u64) -> u64 {
        let Some(delivered) = self.groups().map(|group| group.state().last).min() else {
            return self.log.trim(keep, true, limit);
        };
        let (surplus, end) = match keep {
            Trim::MaxLen(most) => ((self.len() as u64).saturating_sub(most), Some(EntryId::MAX)),
            Trim::MinId(id) => (u64::MAX, id.previous()),
        };
        let Some(end) = end else { return 0 };
        let most = if limit == 0 { surplus } else { surplus.min(limit) };
        let examined = self.log.range(EntryId::MIN, end.min(delivered)).map(|entry| entry.id);
        let examined = examined.take(REFERENCE_CHECKS_MAX.div_ceil(self.groups_len()));
        let ids: Vec<EntryId> =
            examined.filter(|id| !self.is_needed(*id)).take(most as usize).collect();
        ids.into_iter().filter(|id| self.log.discard(*id)).count() as u64
    }

    /// Performs one bounded step of lazily freeing a deleted stream. Returns whether more remains.
    /// Blocks shared with a clone stay allocated until that clone is freed.
    pub fn shrink(&mut self) -> bool {
        let mut blocks = SHRINK_BLOCKS;
        if self.log.shrink(&mut blocks)
            || self.producers.as_mut().is_some_and(|producers| producers.shrink(&mut blocks))
        {
            return true;
        }
        self.producers = None;
        let left = self.groups.as_mut().is_some_and(|groups| groups.shrink(&mut blocks));
        if !left {
            self.groups = None;
        }
        left
    }
}

/// Returns the milliseconds elapsed from `since` to `now`. Saturates at 0, because successive
/// leaders' clocks may differ.
pub fn idle(now: Millis, since: Millis) -> u64 {
    now.0.saturating_sub(since.0)
}

impl Relocate for Stream {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.log, &mut self.groups, &mut self.producers]);
    }
}

#[cfg(test)]
mod tests;
