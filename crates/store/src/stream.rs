//! A stream: entries in the order of their ids, and groups of consumers that share them out.
//!
//! ```text
//! Stream -- log ----> tree of blocks of about 100 entries           (block)
//!        \
//!         groups ---> groups by name                                (group)
//!                     consumers by number, and their numbers by name
//!                     pending entries by (group, id), and by (consumer, id)
//! ```
//!
//! Everything lies in ordered trees of blocks that clones share ([`tree`]). So a clone takes no time to
//! speak of, whatever the stream's length, and writes after it copy a block of some kilobytes each.
//!
//! - **Little memory**: a block writes the names of its fields once, and ids as differences. An entry
//!   takes four or five bytes beside its values, and a stream of one entry some 200 in all.
//! - **No clock**: whoever changes a stream says what time it is.
//! - **One content**: what a stream holds follows from the changes that were made, the borders of its
//!   blocks included, since trimming by whole blocks shows them. [Pieces](Stream::piece) keep them.

mod block;
mod edit;
mod group;
mod log;
mod map;
mod piece;
mod tree;

pub use block::BlockSize;
pub use edit::StreamMut;
pub use group::{
    ConsumerGroup, ConsumerNumber, ConsumerRef, Delivery, GroupMut, GroupRef, PendingEntry,
};
pub use log::{EntryLog, EntryRange, EntryRangeBack, Trim};

use crate::varint::{put_bytes, put_varint, take_bytes, take_varint};
use group::Groups;
use quorate_base::ids::Millis;
use std::fmt;

/// Blocks that [`Stream::shrink`] frees at a time.
const SHRINK_BLOCKS: usize = 64;

/// The largest value of a stream's counters. Replies and Redis payloads hold them as signed integers.
pub const COUNTER_MAX: u64 = i64::MAX as u64;

/// Returns `counter + 1`, saturating at [`COUNTER_MAX`].
#[inline]
pub fn increment(counter: u64) -> u64 {
    counter.min(COUNTER_MAX - 1) + 1
}

/// The id of an entry: a time in milliseconds, and a number among the entries of that time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Milliseconds since the Unix epoch, or whatever the client took for them.
    pub ms: u64,
    /// The number.
    pub seq: u64,
}

impl EntryId {
    /// The least id. No entry has it.
    pub const MIN: EntryId = EntryId { ms: 0, seq: 0 };
    /// The greatest id.
    pub const MAX: EntryId = EntryId { ms: u64::MAX, seq: u64::MAX };

    /// The next id, if there is one.
    pub fn next(self) -> Option<EntryId> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(EntryId { seq, ..self }),
            None => self.ms.checked_add(1).map(|ms| EntryId { ms, seq: 0 }),
        }
    }

    /// The id before, if there is one.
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

/// An entry.
#[derive(Clone, Debug)]
pub struct StreamEntry<'a> {
    /// Its id.
    pub id: EntryId,
    /// Its fields.
    pub fields: EntryFields<'a>,
}

/// The names and values of an entry's fields, in the order in which they were given.
#[derive(Clone, Debug)]
pub struct EntryFields<'a> {
    /// The names, if they are those of the block.
    names: Option<&'a [u8]>,
    body: &'a [u8],
    left: u64,
}

impl EntryFields<'_> {
    /// How many there are.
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
        // The last value ends with its entry.
        let value = if self.left == 0 { self.body } else { take_bytes(&mut self.body)? };
        Some((name, value))
    }
}

/// A stream.
#[derive(Clone, Default)]
pub struct Stream {
    log: EntryLog,
    groups: Option<Box<Groups>>,
}

impl Stream {
    /// A stream without entries and groups.
    pub fn new() -> Stream {
        Stream::default()
    }

    /// How many entries there are.
    #[inline]
    pub fn len(&self) -> usize {
        self.log.len()
    }

    /// Whether there are none. An empty stream is a value like any other.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory held beside the stream itself.
    pub fn bytes(&self) -> usize {
        self.log.bytes() + self.groups.as_ref().map_or(0, |g| g.bytes())
    }

    /// The entries.
    #[inline]
    pub fn log(&self) -> &EntryLog {
        &self.log
    }

    /// The entries, to be changed.
    #[inline]
    pub fn log_mut(&mut self) -> &mut EntryLog {
        &mut self.log
    }

    /// The groups by their names.
    pub fn groups(&self) -> impl Iterator<Item = GroupRef<'_>> {
        self.groups.iter().flat_map(|groups| groups.iter())
    }

    /// How many groups there are.
    pub fn groups_len(&self) -> usize {
        self.groups.as_ref().map_or(0, |groups| groups.len())
    }

    /// A group.
    pub fn group(&self, name: &[u8]) -> Option<GroupRef<'_>> {
        self.groups.as_ref()?.get(name)
    }

    /// Creates a group that was delivered all entries up to an id. Returns whether it is new: an
    /// old one is left as it is.
    pub fn create_group(&mut self, name: &[u8], last: EntryId, read: Option<u64>) -> bool {
        self.groups.get_or_insert_default().create(name, last, read)
    }

    /// Removes a group with its consumers and pending entries. Returns whether it was there.
    pub fn destroy_group(&mut self, name: &[u8]) -> bool {
        let Some(groups) = self.groups.as_mut() else { return false };
        let destroyed = groups.destroy(name);
        if groups.len() == 0 {
            self.groups = None;
        }
        destroyed
    }

    /// Changes a group, if it is there. The entries can be read meanwhile.
    pub fn edit_group<R>(
        &mut self,
        name: &[u8],
        edit: impl FnOnce(&mut GroupMut<'_>) -> R,
    ) -> Option<R> {
        self.groups.as_mut()?.edit(&self.log, name, edit)
    }

    /// Shows each part of the content once, as bytes of their own, the same for equal streams.
    pub fn describe(&self, show: &mut dyn FnMut(&[u8])) {
        let mut out = Vec::new();
        let mut tell = |mark: u8, numbers: &[u64], words: &mut dyn Iterator<Item = &[u8]>| {
            out.clear();
            out.push(mark);
            numbers.iter().for_each(|number| put_varint(&mut out, *number));
            words.for_each(|word| put_bytes(&mut out, word));
            show(&out);
        };
        let (last, removed) = (self.log.last_id(), self.log.max_removed_id());
        let facts = [last.ms, last.seq, removed.ms, removed.seq, self.log.added()];
        tell(0, &facts, &mut std::iter::empty());
        for entry in self.log.range(EntryId::MIN, EntryId::MAX) {
            let words = &mut entry.fields.flat_map(|(name, value)| [name, value]);
            tell(1, &[entry.id.ms, entry.id.seq], words);
        }
        for group in self.groups() {
            let facts = group.facts();
            let read = facts.read.map_or(0, |read| read.wrapping_add(1));
            tell(2, &[facts.last.ms, facts.last.seq, read], &mut [group.name()].into_iter());
            for consumer in group.consumers() {
                let words = &mut [group.name(), consumer.name()].into_iter();
                tell(3, &[consumer.seen().0], words);
            }
            for PendingEntry { id, delivery } in group.pending(EntryId::MIN) {
                let words = &mut [group.name(), group.consumer_name(delivery.consumer)].into_iter();
                tell(4, &[id.ms, id.seq, delivery.time.0, delivery.count], words);
            }
        }
    }

    /// Frees a bounded part of a stream that was deleted; false once there is nothing left. What
    /// clones share is left to them.
    pub fn shrink(&mut self) -> bool {
        let mut blocks = SHRINK_BLOCKS;
        if self.log.shrink(&mut blocks) {
            return true;
        }
        let left = self.groups.as_mut().is_some_and(|groups| groups.shrink(&mut blocks));
        if !left {
            self.groups = None;
        }
        left
    }
}

/// Milliseconds that have passed since a moment. Clocks of leaders may differ.
pub fn idle(now: Millis, since: Millis) -> u64 {
    now.0.saturating_sub(since.0)
}

#[cfg(test)]
mod tests;
