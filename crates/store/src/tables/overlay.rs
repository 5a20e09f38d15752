//! The overlay: a scratch store in which commands run on copies of keys, and leave the originals
//! unchanged.
//!
//! It serves scripts, and commands whose keys are in several partitions. The copy of a large
//! collection shares its memory with the original.
//!
//! Each copy has the timestamp at which its partition read it, and expires by that timestamp. The
//! timestamps may differ, for example because of clock skew.

use super::{Access, ItemRef, KeyHasher, KeyRef, TableSizes, Tables};
use crate::item::Item;
use crate::key_state::{HeldValue, KeyState};
use crate::value::ValueBuf;
use hashbrown::HashTable;
use quorate_base::ids::{Millis, TableIndex};
use std::collections::BTreeSet;
use std::ops::Range;

/// The number of keys, and the total size of their names in bytes, above which [`Overlay::clear`]
/// frees the buffers.
const RETAINED_KEYS_MAX: usize = 256;
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// Copies of keys, numbered from 0 in the order of insertion. A copy of an absent key counts too.
#[derive(Debug)]
pub struct Overlay {
    /// The values of the copies. A command that runs here must write only keys that have a copy.
    pub tables: Tables,
    copies: Vec<KeyCopy>,
    /// The numbers of the copies, by key hash.
    index: HashTable<usize>,
    names: Vec<u8>,
    /// The sizes of the copies when they were inserted.
    inserted: TableSizes,
}

#[derive(Debug)]
struct KeyCopy {
    table: TableIndex,
    hash: u64,
    name: Range<usize>,
    timestamp: Millis,
    /// Whether the key existed when it was copied.
    was_there: bool,
    is_written: bool,
}

impl KeyCopy {
    #[inline]
    fn key<'n>(&self, names: &'n [u8]) -> KeyRef<'n> {
        KeyRef { table: self.table, hash: self.hash, name: &names[self.name.clone()] }
    }
}

impl Overlay {
    /// Creates an empty overlay.
    pub fn new(hasher: KeyHasher) -> Overlay {
        let (copies, index, names, inserted) = Default::default();
        Overlay { tables: Tables::new(hasher), copies, index, names, inserted }
    }

    /// Returns the numbers of all copies.
    #[inline]
    pub fn copies(&self) -> Range<usize> {
        0..self.copies.len()
    }

    /// Returns the bytes that commands have added to the copies.
    pub fn growth(&self) -> TableSizes {
        self.tables.keyspace.sizes().since(&self.inserted)
    }

    /// Returns the number of a key's copy.
    #[inline]
    pub fn find(&self, key: KeyRef<'_>) -> Option<usize> {
        let is_it = |at: &usize| {
            let other = self.key(*at);
            other.table == key.table && other.name == key.name
        };
        self.index.find(key.hash, is_it).copied()
    }

    /// Adds the copy of a key that was read at `timestamp`, and returns its number. The key must
    /// have no copy yet. Does not notify watchers or record events.
    #[inline]
    pub fn insert(&mut self, key: KeyRef<'_>, timestamp: Millis, held: Option<HeldValue>) -> usize {
        let (KeyRef { table, hash, name }, was_there) = (key, held.is_some());
        if let Some(held) = held {
            let item = Item::of(name, held.value.unpacked(self.tables.hasher()), held.expires);
            self.tables.begin(timestamp, Access::Write);
            self.inserted.add(table, item.bytes() as isize);
            self.tables.insert(table, hash, item);
        }
        let (at, start) = (self.copies.len(), self.names.len());
        self.names.extend_from_slice(name);
        self.index.insert_unique(hash, at, |at| self.copies[*at].hash);
        let name = start..self.names.len();
        self.copies.push(KeyCopy { table, hash, name, timestamp, was_there, is_written: false });
        at
    }

    /// Removes the copies from number `first` on whose keys were absent and still are, and
    /// renumbers the others. `DEL` of a million absent keys then needs no memory.
    pub fn forget_absent(&mut self, first: usize) {
        let mut kept = first;
        let mut end = self.copies.get(first).map_or(self.names.len(), |copy| copy.name.start);
        for at in first..self.copies.len() {
            let KeyRef { table, hash, name } = self.key(at);
            let stays =
                self.copies[at].was_there || self.tables.keyspace.item(table, hash, name).is_some();
            let Ok(mut entry) = self.index.find_entry(hash, |other| *other == at) else {
                unreachable!("each copy is in the index")
            };
            if !stays {
                entry.remove();
                continue;
            }
            *entry.get_mut() = kept;
            let name = self.copies[at].name.clone();
            self.copies[at].name = end..end + name.len();
            self.names.copy_within(name.clone(), end);
            self.copies.swap(kept, at);
            (kept, end) = (kept + 1, end + name.len());
        }
        self.copies.truncate(kept);
        self.names.truncate(end);
    }

    /// Exchanges the copies of two tables.
    pub fn swap(&mut self, one: TableIndex, other: TableIndex) {
        self.tables.keyspace.swap(one, other);
        self.inserted.0.swap(one.index(), other.index());
        for KeyCopy { table, .. } in &mut self.copies {
            if *table == one || *table == other {
                *table = if *table == one { other } else { one };
            }
        }
    }

    /// Returns whether the key of a copy existed when it was copied.
    pub fn was_there(&self, at: usize) -> bool {
        self.copies[at].was_there
    }

    /// Returns the key of a copy.
    #[inline]
    pub fn key(&self, at: usize) -> KeyRef<'_> {
        self.copies[at].key(&self.names)
    }

    /// Returns the timestamp at which commands on a copy run.
    #[inline]
    pub fn timestamp(&self, at: usize) -> Millis {
        self.copies[at].timestamp
    }

    /// Returns the item of a copy, unless it is absent or has expired by the copy's timestamp.
    pub fn peek(&mut self, at: usize) -> Option<ItemRef<'_>> {
        let KeyRef { table, hash, name } = self.copies[at].key(&self.names);
        self.tables.begin(self.timestamp(at), Access::Read);
        self.tables.peek(table, hash, name)
    }

    /// Returns the state of a copy at its timestamp. [`Access::Write`] first removes expired hash
    /// fields.
    pub fn state(&mut self, at: usize, access: Access) -> KeyState {
        let KeyRef { table, name, .. } = self.copies[at].key(&self.names);
        self.tables.begin(self.timestamp(at), access);
        self.tables.key_state(table, name)
    }

    /// Records that a command may write a copy.
    #[inline]
    pub fn mark_written(&mut self, at: usize) {
        self.copies[at].is_written = true;
    }

    /// Returns whether a copy is marked as written.
    pub fn is_written(&self, at: usize) -> bool {
        self.copies[at].is_written
    }

    /// Returns the numbers of the copies that are marked as written.
    pub fn written(&self) -> Vec<usize> {
        self.copies().filter(|at| self.copies[*at].is_written).collect()
    }

    /// Moves out the value of each copy that is marked as written, even if it has expired.
    #[inline]
    pub fn take_written(&mut self, mut take: impl FnMut(KeyRef<'_>, Option<HeldValue>)) {
        for copy in self.copies.iter().filter(|copy| copy.is_written) {
            let key = copy.key(&self.names);
            take(key, self.tables.keyspace.take(key).map(into_value));
        }
    }

    /// Takes the keys without a copy that commands have looked up since the last call, as `SORT`
    /// with a pattern does. The first call enables the recording.
    pub fn take_missed(&mut self) -> BTreeSet<(TableIndex, Vec<u8>)> {
        let mut missed = self.tables.observers.take_missed();
        missed.retain(|(table, name)| self.find(self.tables.key(*table, name)).is_none());
        missed
    }

    /// Prepares distinct copies for a command that uses them together, and returns the latest of their
    /// timestamps, at which it must run. [`Overlay::unalign`] must follow the command.
    ///
    /// Each key's expiry is shifted by as much as its timestamp, so a value that moves between
    /// partitions keeps its remaining TTL. The expiries of hash fields are not shifted.
    pub fn align(&mut self, copies: &[usize]) -> Option<Millis> {
        let latest = copies.iter().map(|at| self.timestamp(*at)).max()?;
        copies.iter().for_each(|at| self.shift_expiry(*at, self.timestamp(*at), latest));
        Some(latest)
    }

    /// Shifts the expiries back from the timestamp that [`Overlay::align`] returned.
    pub fn unalign(&mut self, copies: &[usize], latest: Millis) {
        copies.iter().for_each(|at| self.shift_expiry(*at, latest, self.timestamp(*at)));
    }

    /// Drops all copies and all deleted data at once. This is fast, because the originals still own
    /// the shared blocks.
    #[inline]
    pub fn clear(&mut self) {
        if self.copies.capacity() > RETAINED_KEYS_MAX || self.names.capacity() > RETAINED_BYTES_MAX
        {
            return self.reallocate();
        }
        for copy in self.copies.drain(..) {
            drop(self.tables.keyspace.take(copy.key(&self.names)));
        }
        self.tables.garbage.free_all();
        self.tables.keyspace.free_all();
        self.tables.expiry.forget_expired();
        self.index.clear();
        self.names.clear();
        self.inserted = TableSizes::default();
    }

    /// Frees the last copy, or a part of a large collection. Returns false if nothing is left. Only
    /// this method and [`Overlay::clear`] may be called afterwards.
    pub fn free_some(&mut self) -> bool {
        if self.tables.free_some() {
            return true;
        }
        let Some(copy) = self.copies.pop() else { return false };
        if let Some(mut item) = self.tables.keyspace.take(copy.key(&self.names)) {
            self.tables.garbage.add(item.take_large());
        }
        true
    }

    #[cold]
    fn reallocate(&mut self) {
        let thresholds = self.tables.thresholds;
        *self = Overlay::new(self.tables.hasher());
        self.tables.thresholds = thresholds;
    }

    /// Shifts the expiry of a copy by `to - from`. This does not count as a change of the key.
    ///
    /// During a hold, expiry times refer to another server's clock, and stay as they are.
    fn shift_expiry(&mut self, at: usize, from: Millis, to: Millis) {
        if from == to || self.tables.expiry.is_held() {
            return;
        }
        let KeyRef { table, hash, name } = self.copies[at].key(&self.names);
        let Some((items, place)) = self.tables.keyspace.find_mut(table, hash, name) else { return };
        if let Some(expires) = items.at(place).expires() {
            let moved = expires.0.saturating_add(to.0).saturating_sub(from.0);
            let moved = Millis(moved).min(Millis::LATEST);
            items.edit(place, |item| item.set_expires(Some(moved)));
        }
    }
}

fn into_value(mut item: Item) -> HeldValue {
    let expires = item.as_ref().expires();
    let value = item.take_large().map_or_else(|| item.as_ref().value().into(), ValueBuf::Large);
    HeldValue { value, expires }
}
