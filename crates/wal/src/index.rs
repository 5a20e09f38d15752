//! The in-memory index of the write-ahead log's records.
//!
//! The index stores a 12-byte [`RecordLocation`] per raft entry. It identifies the records that are
//! still needed, and must be copied before their segment file is dropped. It also locates entries
//! for lagging followers. Writing and recovery update it through the same code, so a record has the
//! same effect in both.

use super::record::{Kind, RECORD_HEADER, Record};
use quorate_base::ids::PartitionId;
use std::collections::{BTreeMap, VecDeque};

/// A record's location in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordLocation {
    pub(super) segment: u32,
    pub(super) offset: u32,
    /// The record's length in bytes, including its header.
    pub(super) bytes: u32,
}

impl RecordLocation {
    pub(super) fn of(record: &Record<'_>, segment: u32, offset: u32) -> RecordLocation {
        RecordLocation { segment, offset, bytes: (RECORD_HEADER + record.payload.len()) as u32 }
    }
}

/// The index of all groups in a node's log.
#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    groups: BTreeMap<PartitionId, Group>,
}

/// The index of one group's records.
#[derive(Clone, Debug, Default)]
pub(super) struct Group {
    /// The location of the latest term and vote.
    state: Option<RecordLocation>,
    /// The index up to which a snapshot covers the entries.
    covered: u64,
    /// The location of the record that set `covered`.
    covered_record: Option<RecordLocation>,
    /// The log index of the first element of `entries`. That entry may be covered, because entries
    /// stay readable until their segment is dropped.
    first: u64,
    /// The locations of consecutive entries, starting at `first`.
    entries: VecDeque<RecordLocation>,
    /// The highest entry index that garbage collection copied to the end of the log. Entries above
    /// it are stored in index order, so a scan for one segment's entries can stop early.
    last_copied: u64,
    /// Entries that are not adjacent to `entries`. These exist only during recovery, because a
    /// copied entry appears in the log after its successors. A map keeps memory proportional to the
    /// number of entries, however far apart their indexes are.
    detached: BTreeMap<u64, RecordLocation>,
}

impl Index {
    pub(super) fn group(&self, group: PartitionId) -> Option<&Group> {
        self.groups.get(&group)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (PartitionId, &Group)> {
        self.groups.iter().map(|(id, group)| (*id, group))
    }

    /// Indexes a record that is about to be written at `place`. Panics if an entry is already
    /// covered or would leave a gap. That is a bug in the caller, and writing the entry would make
    /// the log unrecoverable.
    pub(super) fn admit(&mut self, record: &Record<'_>, place: RecordLocation) {
        let group = self.groups.entry(record.group).or_default();
        let (index, covered, next) = (record.index, group.covered, group.next());
        assert!(
            record.kind != Kind::Entry || (covered < index && index <= next),
            "entry {index} of partition {} must be above {covered} and at most {next}",
            record.group
        );
        group.apply(record, place);
    }

    /// Indexes a record that recovery read at `place`.
    pub(super) fn apply(&mut self, record: &Record<'_>, place: RecordLocation) {
        self.groups.entry(record.group).or_default().apply(record, place);
    }

    /// Completes the index after recovery has read the whole log, by merging each group's
    /// out-of-order entries. The caller must have checked that no group has a [`Group::hole`].
    pub(super) fn finish_recovery(&mut self) {
        self.groups.values_mut().for_each(Group::join);
    }

    /// Returns the locations of all live records in `segment`, in no particular order. They must be
    /// copied forward before the segment is dropped.
    pub(super) fn needed_in(
        &self,
        segment: u32,
    ) -> impl Iterator<Item = (PartitionId, RecordLocation)> {
        self.groups().flat_map(move |(id, group)| {
            let entries = group.needed().take_while(move |(index, place)| {
                *index <= group.last_copied || place.segment <= segment
            });
            let entries = entries.map(|(_, place)| place);
            let places = group.state.into_iter().chain(group.covered_record).chain(entries);
            places.filter(move |place| place.segment == segment).map(move |place| (id, place))
        })
    }

    /// Removes the entries of a dropped segment, all of which must be covered.
    pub(super) fn forget(&mut self, segment: u32) {
        for group in self.groups.values_mut() {
            let covered = group.covered_entries();
            let gone = group.entries.iter().take(covered).zip(group.first..);
            let gone = gone.take_while(|(place, index)| {
                *index <= group.last_copied || place.segment <= segment
            });
            let last = gone.filter(|(place, _)| place.segment <= segment).last();
            let count = last.map_or(0, |(_, index)| index + 1 - group.first);
            group.forget_first(count as usize);
        }
    }
}

impl Group {
    /// Returns the index and location of each entry that no snapshot covers yet.
    pub(super) fn needed(&self) -> impl Iterator<Item = (u64, RecordLocation)> {
        let covered = self.covered_entries();
        let first = self.first + covered as u64;
        (first..).zip(self.entries.range(covered..).copied())
    }

    /// Returns whether the entries that no snapshot covers total more than `bytes` bytes. Garbage
    /// collection uses this to choose between copying them and requesting a snapshot.
    pub(super) fn needs_more_than(&self, bytes: u64) -> bool {
        let mut sum = 0;
        self.needed().any(|(_, place)| {
            sum += u64::from(place.bytes);
            sum > bytes
        })
    }

    /// Returns the location of the latest term and vote.
    pub(super) fn state(&self) -> Option<RecordLocation> {
        self.state
    }

    /// Returns the first missing index between the covered index and the last entry, if any.
    /// Recovery reports such a gap as corruption.
    pub(super) fn hole(&self) -> Option<u64> {
        let mut expected = self.covered + 1;
        let joined = self.first..self.first + self.entries.len() as u64;
        let mut apart = self.detached.range(expected..).map(|(index, _)| *index).peekable();
        loop {
            if joined.contains(&expected) {
                expected = joined.end;
            } else if apart.next_if_eq(&expected).is_some() {
                expected += 1;
            } else {
                let more = joined.start.max(expected) < joined.end || apart.peek().is_some();
                return more.then_some(expected);
            }
        }
    }

    /// Merges `detached` into `entries` at the end of recovery. Entries that are not contiguous
    /// with the last one are covered, and are discarded.
    fn join(&mut self) {
        if self.detached.is_empty() {
            return;
        }
        let mut all = std::mem::take(&mut self.detached);
        all.extend((self.first..).zip(std::mem::take(&mut self.entries)));
        while let Some((index, place)) = all.pop_last()
            && (self.entries.is_empty() || index + 1 == self.first)
        {
            self.entries.push_front(place);
            self.first = index;
        }
    }

    fn forget_first(&mut self, count: usize) {
        self.entries.drain(..count);
        self.first += count as u64;
    }

    /// Returns the index of the next entry to append.
    pub(super) fn next(&self) -> u64 {
        let apart = self.detached.last_key_value().map(|(index, _)| index + 1);
        match (self.entries.len(), apart) {
            (0, apart) => apart.unwrap_or(self.covered + 1),
            (joined, apart) => (self.first + joined as u64).max(apart.unwrap_or(0)),
        }
    }

    pub(super) fn covered(&self) -> u64 {
        self.covered
    }

    /// Returns the index of the first readable entry.
    #[cfg(test)]
    pub(super) fn first(&self) -> u64 {
        if self.entries.is_empty() { self.next() } else { self.first }
    }

    /// Returns the location of the entry at `index`.
    pub(super) fn entry(&self, index: u64) -> Option<RecordLocation> {
        let n = index.checked_sub(self.first)?;
        self.entries.get(usize::try_from(n).ok()?).copied()
    }

    /// Returns the number of leading elements of `entries` that a snapshot covers.
    fn covered_entries(&self) -> usize {
        ((self.covered + 1).saturating_sub(self.first) as usize).min(self.entries.len())
    }

    fn apply(&mut self, record: &Record<'_>, place: RecordLocation) {
        let index = record.index;
        match record.kind {
            Kind::Entry => {
                self.truncate(index);
                self.put(index, place);
            }
            Kind::Copied => {
                self.last_copied = self.last_copied.max(index);
                self.put(index, place);
            }
            Kind::State => self.state = Some(place),
            Kind::Covered if index >= self.covered => {
                if index >= self.next() {
                    self.clear();
                }
                (self.covered, self.covered_record) = (index, Some(place));
            }
            Kind::Covered => {}
            Kind::Reset => {
                self.clear();
                (self.covered, self.covered_record) = (index, Some(place));
            }
            Kind::Dropped => *self = Group::default(),
        }
    }

    /// Removes every entry at or above `index`.
    fn truncate(&mut self, index: u64) {
        let keep = index.saturating_sub(self.first).min(self.entries.len() as u64);
        self.entries.truncate(keep as usize);
        self.detached.split_off(&index);
    }

    fn clear(&mut self) {
        self.entries.clear();
        self.detached.clear();
    }

    fn put(&mut self, index: u64, place: RecordLocation) {
        self.detached.remove(&index);
        if self.entries.is_empty() {
            self.first = index;
        }
        let next = self.first + self.entries.len() as u64;
        if index == next {
            self.entries.push_back(place);
        } else if self.first <= index && index < next {
            self.entries[(index - self.first) as usize] = place;
        } else if index + 1 == self.first {
            self.entries.push_front(place);
            self.first = index;
        } else {
            self.detached.insert(index, place);
        }
        self.merge_adjacent();
    }

    /// Moves entries from `detached` into `entries` if they have become adjacent.
    fn merge_adjacent(&mut self) {
        if self.detached.is_empty() {
            return;
        }
        while let Some(place) = self.detached.remove(&(self.first + self.entries.len() as u64)) {
            self.entries.push_back(place);
        }
        while let Some(before) = self.first.checked_sub(1)
            && let Some(place) = self.detached.remove(&before)
        {
            self.entries.push_front(place);
            self.first = before;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{self, INDEX_MAX, Records};

    fn record(kind: Kind, index: u64) -> Record<'static> {
        Record { kind, group: PartitionId(0), index, payload: &[], at: 0 }
    }

    /// Builds a group by replaying `records`. Each record's offset is its position in the list.
    fn read(records: &[(Kind, u64)]) -> Group {
        let mut group = Group::default();
        for (at, (kind, index)) in records.iter().enumerate() {
            let place = RecordLocation { segment: 1, offset: at as u32, bytes: 0 };
            group.apply(&record(*kind, *index), place);
        }
        group
    }

    fn needed(group: &Group) -> Vec<(u64, u32)> {
        group.needed().map(|(index, place)| (index, place.offset)).collect()
    }

    #[test]
    fn copied_entries_are_ordered_by_index() {
        use Kind::{Copied, Covered, Entry};
        let mut group = read(&[(Entry, 4), (Entry, 5), (Copied, 1), (Copied, 2), (Copied, 3)]);
        assert_eq!((group.hole(), group.detached.len()), (None, 0));
        group.join();
        assert_eq!(needed(&group), [(1, 2), (2, 3), (3, 4), (4, 0), (5, 1)]);

        // The entries in the gap were covered, and their segments have been dropped.
        let records = [(Copied, 1), (Copied, 2), (Entry, 9), (Covered, 7), (Copied, 8)];
        let mut group = read(&records);
        assert_eq!((group.hole(), group.next()), (None, 10));
        group.join();
        assert_eq!(needed(&group), [(8, 4), (9, 2)]);
        assert_eq!((group.first(), group.next()), (8, 10));
    }

    #[test]
    fn hole_returns_first_missing_index() {
        use Kind::{Copied, Covered, Entry};
        assert_eq!(read(&[(Entry, 2)]).hole(), Some(1));
        assert_eq!(read(&[(Entry, 1), (Entry, 3)]).hole(), Some(2));
        assert_eq!(read(&[(Entry, 4), (Copied, 1), (Copied, 2)]).hole(), Some(3));
        assert_eq!(read(&[(Entry, 1), (Entry, 5), (Covered, 3)]).hole(), Some(4));
        assert_eq!(read(&[(Entry, 1), (Entry, 5), (Covered, 4)]).hole(), None);
        // A new entry truncates all entries at or above its index.
        assert_eq!(read(&[(Entry, 1), (Entry, 5), (Entry, 2)]).hole(), None);
        assert_eq!(read(&[(Entry, 1), (Entry, 5), (Entry, 2)]).next(), 3);
    }

    /// A valid checksum does not imply a valid index.
    #[test]
    fn record_with_oversized_index_is_rejected() {
        for (index, is_one) in [(INDEX_MAX, true), (INDEX_MAX + 1, false), (u64::MAX, false)] {
            let mut records = Records::default();
            records.covered(PartitionId(0), index);
            let read = record::read(records.as_bytes());
            assert_eq!(read.is_some(), is_one, "{index}");
            let Some(read) = read else { continue };
            let mut group = Group::default();
            group.apply(&read, RecordLocation::of(&read, 1, 0));
            assert_eq!((group.hole(), group.next()), (None, index + 1));
        }
    }

    #[test]
    fn gap_between_indexes_uses_no_memory() {
        for kind in [Kind::Entry, Kind::Copied] {
            let far = read(&[(Kind::Entry, 1), (kind, 1 << 20)]);
            assert_eq!(far.hole(), Some(2));
            assert!(far.entries.capacity() + far.detached.len() < 100, "{kind:?}");
            let back = read(&[(Kind::Entry, 1 << 20), (Kind::Copied, 1)]);
            assert_eq!(back.hole(), Some(2));
            assert!(back.entries.capacity() + back.detached.len() < 100, "{kind:?}");
        }
    }
}
