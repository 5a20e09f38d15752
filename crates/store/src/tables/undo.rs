//! The undo log, which lets a leader execute writes before their log entry is committed.
//!
//! While a write is [tentative](Tables::set_tentative), its changes leave records with the earlier
//! state. A *savepoint* is a position in this log. The leader takes one for each entry, and later
//! either commits up to it or rolls back to the one before:
//!
//! ```text
//! position   command        record
//!    0       SET a 2        a had the item "1"
//!    1       RPUSH q x      q was absent               savepoint 2: entry 7
//!    2       APPEND a 3     a was one byte long        savepoint 3: entry 8
//! ```
//!
//! If entry 7 commits, its two records are dropped. If entry 8 is then lost, `a` is truncated to
//! "2".
//!
//! Records avoid large copies. A deleted item moves here, and a small edit of a long string saves
//! only the edited bytes. A large collection saves [the edited members](crate::journal), or a
//! copy-on-write clone.
//!
//! Once a key's whole state is recorded, its further changes in the same entry need no record. An
//! entry that overwrites a large value many times therefore keeps only the original.
//!
//! Undoing a record *exchanges* its state with the stored one, so a second exchange redoes the
//! change. That is how a snapshot starts from the committed state ([`Tables::as_committed`]).

use super::keyspace::Keyspace;
use super::{KeyRef, Tables};
use crate::item::{Item, ItemRef};
use crate::journal::{EditJournal, SavedMembers};
use crate::value::{Encoding, Value, ValueBuf};
use hashbrown::HashMap;
use quorate_base::ids::{Millis, TableIndex};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::mem::take;
use std::ops::Range;

/// The number of records for which an empty log keeps its buffers.
const RETAINED_RECORDS: usize = 256;

/// The memory in bytes that the clone of a large collection is assumed to keep alive: the block
/// that the write has replaced.
const CLONE_BYTES: usize = 4 << 10;

/// The size in bytes up to which keeping an item is cheaper than searching for an earlier record.
const SMALL_ITEM_BYTES: usize = 256;

/// A position in the undo log: the number of records before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Savepoint(u64);

/// The uncommitted changes of one partition's tables, oldest first.
#[derive(Default)]
pub struct UndoLog {
    pub(super) is_recording: bool,
    records: VecDeque<UndoRecord>,
    /// The position of the first record.
    first: u64,
    /// The position of the latest savepoint.
    saved: u64,
    /// While a nested savepoint is open, the savepoint before it. Also the records that only the
    /// nested one needs, each with the earlier record that has its key's whole state.
    outer: Option<u64>,
    nested: Vec<(u64, u64)>,
    /// The number of tentative changes so far, including those that needed no record of their own.
    changes: u64,
    bytes: usize,
    index: RecordIndex,
}

/// The latest record of each key. It is updated only on demand, so that plain writes do not pay for
/// it.
#[derive(Default)]
struct RecordIndex {
    /// The position of each key's latest record, by table and hash. Its order is never observable.
    keys: HashMap<(TableIndex, u64), u64, foldhash::fast::FixedState>,
    /// The position after the latest record that concerns all keys.
    whole_until: u64,
    /// The position after the last indexed record.
    end: u64,
}

enum UndoRecord {
    Key {
        table: TableIndex,
        hash: u64,
        state: KeyPart,
        /// The memory usage of `state` when it was recorded, so that a commit need not compute it again.
        state_bytes: u32,
    },
    /// The table was cleared. The keyspace holds its contents under the record's position, because
    /// a snapshot may still be copying them.
    Cleared(TableIndex),
    Swapped(TableIndex, TableIndex),
    /// Commands on any key may now have other results. See [`UndoLog::affect_all`].
    Whole,
}

type SavedName = SmallVec<u8, 32>;

/// The part of a key's state that a change has replaced.
enum KeyPart {
    Absent(SavedName),
    /// An item that the table no longer holds.
    Moved(Item),
    /// A copy of an item that was edited in place.
    Copied(Item),
    Expiry(SavedName, Option<Millis>),
    String(Box<StringPart>),
    Members(Box<(SavedName, SavedMembers)>),
    /// Nothing, because an earlier record of the same entry has the key's whole state.
    Merged,
}

/// The length, the encoding and some bytes of a string.
struct StringPart {
    name: SavedName,
    len: usize,
    encoding: Encoding,
    /// The edited range, and the bytes that the string had in it. They end early if the string did.
    range: Range<usize>,
    bytes: Vec<u8>,
}

impl UndoLog {
    /// Returns whether all changes are committed.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns a counter that increases with every tentative change.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the position after all changes so far, to which the tables can be rolled back.
    #[inline]
    pub fn savepoint(&mut self) -> Savepoint {
        self.saved = self.end();
        Savepoint(self.saved)
    }

    /// Takes a savepoint within an entry, for a script. [`Tables::release_nested`] or
    /// [`Tables::roll_back`] must follow.
    #[inline]
    pub fn nested_savepoint(&mut self) -> Savepoint {
        self.outer = Some(self.saved);
        self.savepoint()
    }

    /// Returns whether the state of the key with this hash depends on an uncommitted change.
    #[inline]
    pub fn affects(&mut self, table: TableIndex, hash: u64) -> bool {
        !self.is_empty()
            && (self.latest(table, hash).is_some() || self.index.whole_until > self.first)
    }

    /// Returns whether an uncommitted change concerns the table.
    pub fn affects_table(&self, table: TableIndex) -> bool {
        self.records.iter().any(|record| match record {
            UndoRecord::Key { table: own, .. } | UndoRecord::Cleared(own) => *own == table,
            UndoRecord::Swapped(one, other) => [*one, *other].contains(&table),
            UndoRecord::Whole => true,
        })
    }

    /// Returns the memory usage in bytes, without the cleared tables.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that an absent key is inserted.
    #[inline(never)]
    pub(super) fn inserted(&mut self, table: TableIndex, hash: u64, name: &[u8]) {
        self.push(UndoRecord::key(table, hash, KeyPart::Absent(name.into())));
    }

    /// Keeps an item that has been replaced or removed, or returns it if no undo needs it.
    #[inline(never)]
    pub(super) fn keep(&mut self, table: TableIndex, hash: u64, item: Item) -> Option<Item> {
        if item.bytes() > SMALL_ITEM_BYTES
            && let Some(earlier) = self.covering_record(table, hash, item.as_ref().key())
        {
            self.outlives_original(earlier);
            return Some(item);
        }
        self.push(UndoRecord::key(table, hash, KeyPart::Moved(item)));
        None
    }

    /// Saves a copy of an item that is about to be edited in place.
    #[inline]
    pub(super) fn before_edit(&mut self, table: TableIndex, hash: u64, item: ItemRef<'_>) {
        if self.is_recording {
            self.copy(table, hash, item);
        }
    }

    /// Prepares for an edit of a large collection. If the result is a journal, the edit must keep it
    /// and pass it to [`UndoLog::after_large_edit`].
    #[inline]
    pub(super) fn before_large_edit(
        &mut self,
        table: TableIndex,
        hash: u64,
        item: ItemRef<'_>,
    ) -> Option<EditJournal> {
        if !self.is_recording || self.covering_record(table, hash, item.key()).is_some() {
            return None;
        }
        if !item.encoding().value_type().info().has_journal {
            self.push_copy(table, hash, item);
            return None;
        }
        Some(EditJournal::Members(SavedMembers::default()))
    }

    /// Records the journal of an edit, which has left `item` behind.
    #[inline(never)]
    pub(super) fn after_large_edit(
        &mut self,
        table: TableIndex,
        hash: u64,
        item: ItemRef<'_>,
        journal: EditJournal,
    ) {
        let state = match journal {
            EditJournal::Members(members) => {
                KeyPart::Members(Box::new((item.key().into(), members)))
            }
            EditJournal::Whole(large) => {
                let copy = Item::of(item.key(), ValueBuf::Large(large), item.expires());
                copy.as_ref().set_access_stats(item.access_stats());
                KeyPart::Copied(copy)
            }
        };
        self.push(UndoRecord::key(table, hash, state));
    }

    /// Saves a copy of a small item whose value is about to be replaced by one of the same length,
    /// so that it can be overwritten in place. Returns false for other items, which the caller must
    /// [keep](Self::keep).
    ///
    /// Keeping the old item would avoid the copy, but would free memory all over the heap. The
    /// copies are freed in the order of their allocation, from pages that stay in the cache.
    #[inline(never)]
    pub(super) fn before_overwrite(
        &mut self,
        (table, hash): (TableIndex, u64),
        item: ItemRef<'_>,
        len: usize,
        expires: Option<Millis>,
    ) -> bool {
        let fits = item.key().len() + len <= SMALL_ITEM_BYTES
            && item.expires().is_some() == expires.is_some()
            && matches!(item.value(), Value::Encoded(_, content) if content.len() == len);
        if fits {
            self.push_copy(table, hash, item);
        }
        fits
    }

    /// Saves the expiry of an item, which is about to change.
    #[inline]
    pub(super) fn before_expiry(&mut self, table: TableIndex, hash: u64, item: ItemRef<'_>) {
        if self.is_recording && self.covering_record(table, hash, item.key()).is_none() {
            let state = KeyPart::Expiry(item.key().into(), item.expires());
            self.push(UndoRecord::key(table, hash, state));
        }
    }

    /// Saves the length, the encoding and a range of a string that is about to be edited. The edit
    /// must not shorten the string, or write outside `range`.
    #[inline]
    pub(super) fn before_string_edit(
        &mut self,
        (table, hash): (TableIndex, u64),
        item: ItemRef<'_>,
        range: Range<usize>,
    ) {
        if !self.is_recording {
            return;
        }
        let len = item.value().content().len();
        if 2 * (range.end.min(len) - range.start.min(len)) >= len {
            self.copy(table, hash, item);
        } else if self.covering_record(table, hash, item.key()).is_none() {
            let state = KeyPart::String(Box::new(StringPart::of(item, range)));
            self.push(UndoRecord::key(table, hash, state));
        }
    }

    /// Records that a table is cleared, and returns the position under which to keep its contents.
    pub(super) fn cleared(&mut self, table: TableIndex) -> u64 {
        self.push(UndoRecord::Cleared(table));
        self.end() - 1
    }

    /// Records that two tables are swapped.
    pub(super) fn swapped(&mut self, one: TableIndex, other: TableIndex) {
        if self.is_recording {
            self.push(UndoRecord::Swapped(one, other));
        }
    }

    /// Records that a change [affects](UndoLog::affects) all keys, as that of a hold or a fence
    /// does.
    pub fn affect_all(&mut self) {
        if self.is_recording {
            self.push(UndoRecord::Whole);
        }
    }

    /// Returns the record that has the key's whole state since the latest savepoint, and so also
    /// undoes its next change. If there is none, the caller must push a record for that change.
    #[inline(never)]
    fn covering_record(&mut self, table: TableIndex, hash: u64, name: &[u8]) -> Option<u64> {
        let at = self.latest(table, hash).filter(|at| *at >= self.index.whole_until)?;
        let is_whole = match self.part(at).filter(|part| part.name() == name)? {
            KeyPart::Absent(_) | KeyPart::Moved(_) | KeyPart::Copied(_) => true,
            KeyPart::Expiry(..) | KeyPart::String(_) | KeyPart::Members(_) | KeyPart::Merged => {
                false
            }
        };
        if is_whole && at >= self.saved {
            self.changes += 1;
            return Some(at);
        }
        let earlier = match self.nested.binary_search_by_key(&at, |(at, _)| *at) {
            Ok(index) => Some(self.nested[index].1),
            Err(_) => self.outer.is_some_and(|outer| is_whole && at >= outer).then_some(at),
        };
        self.nested.extend(earlier.map(|earlier| (self.end(), earlier)));
        None
    }

    /// Notes that the item which the record at `at` may have copied is freed. A clone then has all
    /// blocks to itself, so it must count with its full size, and be freed in steps.
    fn outlives_original(&mut self, at: u64) {
        self.update(at, |part| match part {
            KeyPart::Copied(item) => KeyPart::Moved(item),
            other => other,
        });
    }

    fn part(&self, at: u64) -> Option<&KeyPart> {
        match &self.records[(at - self.first) as usize] {
            UndoRecord::Key { state, .. } => Some(state),
            _ => None,
        }
    }

    /// Replaces the state in a key's record.
    fn update(&mut self, at: u64, change: impl FnOnce(KeyPart) -> KeyPart) {
        let record = &mut self.records[(at - self.first) as usize];
        self.bytes -= record.bytes();
        if let UndoRecord::Key { table, hash, state, .. } = record {
            let state = change(std::mem::replace(state, KeyPart::Merged));
            *record = UndoRecord::key(*table, *hash, state);
        }
        self.bytes += record.bytes();
    }

    #[inline(never)]
    fn copy(&mut self, table: TableIndex, hash: u64, item: ItemRef<'_>) {
        if self.covering_record(table, hash, item.key()).is_none() {
            self.push_copy(table, hash, item);
        }
    }

    #[inline]
    fn push_copy(&mut self, table: TableIndex, hash: u64, item: ItemRef<'_>) {
        let copy = match item.value() {
            Value::Encoded(encoding, content) => {
                let mut copy = Item::new(item.key(), content, item.expires());
                copy.set_encoding(encoding);
                copy
            }
            large => Item::of(item.key(), ValueBuf::from(large), item.expires()),
        };
        copy.as_ref().set_access_stats(item.access_stats());
        self.push(UndoRecord::key(table, hash, KeyPart::Copied(copy)));
    }

    #[inline]
    fn push(&mut self, record: UndoRecord) {
        self.changes += 1;
        self.bytes += record.bytes();
        self.records.push_back(record);
    }

    #[inline]
    fn end(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    /// Updates the index, and returns the position of the latest record of a key.
    fn latest(&mut self, table: TableIndex, hash: u64) -> Option<u64> {
        let (from, end) = (self.index.end.max(self.first), self.end());
        for (at, record) in (from..).zip(self.records.range((from - self.first) as usize..)) {
            match record {
                UndoRecord::Key { state: KeyPart::Merged, .. } => {}
                UndoRecord::Key { table, hash, .. } => {
                    self.index.keys.insert((*table, *hash), at);
                }
                _ => self.index.whole_until = at + 1,
            }
        }
        self.index.end = end;
        self.index.keys.get(&(table, hash)).copied()
    }

    fn pop_first(&mut self) -> Option<UndoRecord> {
        let (record, at) = (self.records.pop_front()?, self.first);
        self.first += 1;
        self.bytes -= record.bytes();
        if at < self.index.end
            && let UndoRecord::Key { table, hash, .. } = record
            && self.index.keys.get(&(table, hash)) == Some(&at)
        {
            self.index.keys.remove(&(table, hash));
        }
        Some(record)
    }

    fn pop_last(&mut self) -> Option<UndoRecord> {
        let record = self.records.pop_back()?;
        self.bytes -= record.bytes();
        self.index.keys.clear();
        (self.index.whole_until, self.index.end) = (0, 0);
        Some(record)
    }

    fn release_memory(&mut self) {
        if self.records.capacity() > 4 * self.records.len().max(RETAINED_RECORDS) {
            self.records.shrink_to(self.records.capacity() / 2);
            self.index.keys.shrink_to(self.records.capacity());
        }
    }
}

impl UndoRecord {
    #[inline(always)]
    fn key(table: TableIndex, hash: u64, state: KeyPart) -> UndoRecord {
        let state_bytes = state.bytes().try_into().unwrap_or(u32::MAX);
        UndoRecord::Key { table, hash, state, state_bytes }
    }

    #[inline]
    fn bytes(&self) -> usize {
        match self {
            UndoRecord::Key { state_bytes, .. } => size_of::<UndoRecord>() + *state_bytes as usize,
            _ => size_of::<UndoRecord>(),
        }
    }

    /// Exchanges the state in the record at position `at` with the state in the keyspace.
    fn exchange(&mut self, at: u64, keyspace: &mut Keyspace) {
        match self {
            UndoRecord::Key { table, hash, state, .. } => state.exchange(*table, *hash, keyspace),
            UndoRecord::Cleared(table) => keyspace.exchange_cleared(*table, at),
            UndoRecord::Swapped(one, other) => keyspace.swap(*one, *other),
            UndoRecord::Whole => {}
        }
    }
}

impl KeyPart {
    #[inline(always)]
    fn bytes(&self) -> usize {
        match self {
            KeyPart::Copied(item) if item.as_ref().encoding().is_large() => CLONE_BYTES,
            KeyPart::Moved(item) | KeyPart::Copied(item) => item.bytes(),
            KeyPart::Absent(name) | KeyPart::Expiry(name, _) => name.len(),
            KeyPart::Merged => 0,
            KeyPart::String(part) => part.name.len() + part.bytes.len(),
            KeyPart::Members(part) => size_of_val(&**part) + part.0.len() + part.1.bytes(),
        }
    }

    fn name(&self) -> &[u8] {
        match self {
            KeyPart::Absent(name) | KeyPart::Expiry(name, _) => name,
            KeyPart::Moved(item) | KeyPart::Copied(item) => item.as_ref().key(),
            KeyPart::String(part) => &part.name,
            KeyPart::Members(part) => &part.0,
            KeyPart::Merged => &[],
        }
    }

    fn exchange(&mut self, table: TableIndex, hash: u64, keyspace: &mut Keyspace) {
        match self {
            KeyPart::Merged => {}
            KeyPart::Absent(name) => {
                if let Some(item) = keyspace.take(KeyRef { table, hash, name }) {
                    *self = KeyPart::Moved(item);
                }
            }
            KeyPart::Moved(item) | KeyPart::Copied(item) => {
                let name = SavedName::from(item.as_ref().key());
                if let Some((items, place)) = keyspace.find_mut(table, hash, &name) {
                    items.edit(place, |stored| std::mem::swap(stored, item));
                } else if let KeyPart::Moved(item) | KeyPart::Copied(item) =
                    std::mem::replace(self, KeyPart::Absent(name))
                {
                    keyspace.insert(table, hash, item);
                }
            }
            KeyPart::Expiry(name, expires) => {
                let Some((items, place)) = keyspace.find_mut(table, hash, name) else { return };
                let other = std::mem::replace(expires, items.at(place).expires());
                items.edit(place, |item| item.set_expires(other));
            }
            KeyPart::Members(part) => {
                let (name, members) = &mut **part;
                let Some((items, place)) = keyspace.find_mut(table, hash, name) else { return };
                items.edit(place, |item| item.large_mut().map(|large| members.exchange(large)));
            }
            KeyPart::String(part) => {
                let Some((items, place)) = keyspace.find_mut(table, hash, &part.name) else {
                    return;
                };
                let stored = StringPart::of(items.at(place), part.range.clone());
                let StringPart { len, encoding, range, bytes, .. } =
                    std::mem::replace(&mut **part, stored);
                items.edit(place, |item| {
                    item.resize(len);
                    item.set_encoding(encoding);
                    item.value_mut()[range.start.min(len)..][..bytes.len()].copy_from_slice(&bytes);
                });
            }
        }
    }
}

impl StringPart {
    fn of(item: ItemRef<'_>, range: Range<usize>) -> StringPart {
        let (content, encoding) = (item.value().content(), item.encoding());
        let len = content.len();
        let bytes = content[range.start.min(len)..range.end.min(len)].to_vec();
        StringPart { name: item.key().into(), len, encoding, range, bytes }
    }
}

/// Tentative writes.
impl Tables {
    /// Sets whether the following writes are recorded in the [`UndoLog`].
    ///
    /// A write that is not recorded must not change a key that the log [affects](UndoLog::affects).
    #[inline]
    pub fn set_tentative(&mut self, is_tentative: bool) {
        self.undo.is_recording = is_tentative;
    }

    /// Makes the changes before a savepoint final, and frees their records.
    #[inline]
    pub fn commit(&mut self, Savepoint(end): Savepoint) {
        while self.undo.first < end
            && let Some(record) = self.undo.pop_first()
        {
            self.free(record, self.undo.first - 1);
        }
        self.undo.release_memory();
    }

    /// Gives up the [nested savepoint](UndoLog::nested_savepoint), and frees the records that only
    /// it has needed.
    #[inline]
    pub fn release_nested(&mut self) {
        self.undo.saved = self.undo.outer.take().unwrap_or(self.undo.saved);
        while let Some((at, earlier)) = self.undo.nested.pop() {
            let Tables { undo, garbage, .. } = self;
            if let UndoRecord::Key { table, hash, .. } = undo.records[(at - undo.first) as usize]
                && let Some(latest) = undo.index.keys.get_mut(&(table, hash))
                && *latest == at
            {
                *latest = earlier;
            }
            if let Some(KeyPart::Moved(_)) = undo.part(at) {
                undo.outlives_original(earlier);
            }
            undo.update(at, |part| {
                if let KeyPart::Moved(mut item) = part {
                    garbage.add(item.take_large());
                }
                KeyPart::Merged
            });
        }
    }

    /// Undoes the uncommitted changes after a savepoint. The default savepoint precedes all of
    /// them.
    ///
    /// The keys stay changed for `WATCH`, which can only abort a transaction needlessly.
    pub fn roll_back(&mut self, Savepoint(end): Savepoint) {
        while self.undo.end() > end
            && let Some(mut record) = self.undo.pop_last()
        {
            record.exchange(self.undo.end(), &mut self.keyspace);
            match record {
                UndoRecord::Key { table, hash, .. } => self.observers.waiters.touch(table, hash),
                _ => TableIndex::all().for_each(|table| self.observers.waiters.touch_all(table)),
            }
            self.free(record, self.undo.end());
        }
        self.undo.nested.clear();
        self.undo.saved = self.undo.outer.take().unwrap_or(self.undo.end());
        self.reload_catalog();
    }

    /// Undoes one request, and frees its values at once. That takes less time than building them
    /// did, and aborted requests would otherwise leave garbage faster than it is freed.
    pub fn abandon(&mut self, savepoint: Savepoint) {
        let earlier = take(&mut self.garbage);
        self.roll_back(savepoint);
        self.garbage = earlier;
    }

    /// Calls `write`, and undoes its changes. No watcher, blocked client or subscriber learns of them,
    /// and they do not guide eviction.
    pub fn dry_run<T>(&mut self, write: impl FnOnce(&mut Tables) -> T) -> T {
        // The positions of the two logs must differ, because they identify cleared tables.
        let (first, saved) = (self.undo.end(), self.undo.end());
        let own = UndoLog { is_recording: true, first, saved, ..UndoLog::default() };
        let undo = std::mem::replace(&mut self.undo, own);
        let (observers, accesses) = (take(&mut self.observers), take(&mut self.accesses));
        let (eventual, garbage) = (self.eventual.take(), take(&mut self.garbage));
        let expirations = self.counts.expirations;
        let result = write(self);
        self.roll_back(Savepoint(first));
        (self.undo, self.observers, self.accesses) = (undo, observers, accesses);
        (self.eventual, self.garbage, self.counts.expirations) = (eventual, garbage, expirations);
        result
    }

    /// Calls `read` with the keyspace as it is without the uncommitted changes. A copy that `read`
    /// begins therefore contains only committed data.
    pub fn as_committed<T>(&mut self, read: impl FnOnce(&mut Keyspace) -> T) -> T {
        let (UndoLog { records, first, .. }, keyspace) = (&mut self.undo, &mut self.keyspace);
        for (index, record) in records.iter_mut().enumerate().rev() {
            record.exchange(*first + index as u64, keyspace);
        }
        let result = read(keyspace);
        for (index, record) in records.iter_mut().enumerate() {
            record.exchange(*first + index as u64, keyspace);
        }
        result
    }

    /// Frees the state in the record that was at position `at`.
    #[inline]
    fn free(&mut self, record: UndoRecord, at: u64) {
        match record {
            // A copy is dropped at once. That is quick, because it shares most of its blocks.
            UndoRecord::Key { state: KeyPart::Moved(mut item), .. } => {
                self.garbage.add(item.take_large())
            }
            UndoRecord::Cleared(_) => self.keyspace.retire_cleared(at),
            UndoRecord::Key { .. } | UndoRecord::Swapped(..) | UndoRecord::Whole => {}
        }
    }
}
