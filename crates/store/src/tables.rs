//! The tables (Redis databases) of one partition, which its operations read and write.
//!
//! [`Tables`] runs each operation at a timestamp, and keeps its parts consistent. The main parts
//! are:
//!
//! | Part | State |
//! | --- | --- |
//! | [`Keyspace`] | The stored items, expired or not, and their point-in-time copies |
//! | [`ExpiryTracker`] | Whether expiry is suspended, and the expired keys found so far |
//! | [`Observers`] | Watched keys, blocked clients and keyspace events |
//! | [`UndoLog`] | The earlier state of the keys that uncommitted writes have changed |
//! | [`Restrictions`] | Limits on clients and expiry during a split, merge or mirroring |
//! | [`AccessTracker`] | The hits and insertions that guide eviction |
//! | [`Backups`], [`Verifier`] | The running backup, and the digest that compares replicas |
//! | [`EventualReplica`] | The replication state of eventually consistent tables |
//!
//! A method of `Tables` usually involves several parts. For example, [`Tables::remove`] finds the
//! key in the keyspace, ignores it if it has expired, and notifies the observers. For anything that
//! concerns one part, use that part's field.

mod accesses;
mod backup;
mod collections;
pub(crate) mod definitions;
pub mod eventual;
mod expiry;
mod garbage;
mod holds;
mod keyspace;
mod observers;
mod overlay;
mod restore;
mod restrictions;
mod seal;
mod sizes;
mod timer;
mod undo;
mod verification;

use crate::access_stats::AccessStats;
use crate::collection::Thresholds;
use crate::events::{CHANGED, EventCode, event};
use crate::eventual::progress::ImageWatermark;
use crate::item::Item;
pub use crate::item::ItemRef;
pub use crate::key::{KeyHasher, KeyRef, slot_in};
use crate::key_state::{HeldValue, KeyState};
use crate::pages::PagedItem;
pub use crate::table::CopyPurpose;
use crate::table::{CellPosition, Table};
use crate::value::Large;
pub use crate::value::{Encoding, ValueBuf};
use crate::waiters::WaitTarget;
pub use accesses::{AccessTracker, TrackedTables};
pub use backup::{BackupStarted, Backups};
use eventual::EventualReplica;
pub use expiry::{EXPIRED_NOTED_MAX, Expiries, ExpiryTracker, FIELDS_EXPIRED_MAX};
use garbage::Garbage;
pub use keyspace::Keyspace;
pub use observers::Observers;
pub use overlay::Overlay;
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::{Millis, TableIndex, TableSet};
pub use restrictions::{ClientAccess, Restrictions, SEAL_KEY, Seal};
pub use seal::{FENCE_KEY, SlotKeys};
use serde::{Deserialize, Serialize};
pub use sizes::TableSizes;
use std::ops::Range;
pub use timer::{Stopwatch, WriteTimer};
pub use undo::{Savepoint, UndoLog};
pub use verification::{DigestStep, Verifier};

/// The tables of one partition.
pub struct Tables {
    /// The stored items.
    pub keyspace: Keyspace,
    /// The state of expiry.
    pub expiry: ExpiryTracker,
    /// The watchers, blocked clients and keyspace events.
    pub observers: Observers,
    /// The uncommitted changes.
    pub undo: UndoLog,
    /// The seal and the holds.
    pub restrictions: Restrictions,
    /// The record of accesses, for eviction.
    pub accesses: AccessTracker,
    /// The backup in progress.
    pub backups: Backups,
    /// The digest for comparison with other replicas.
    pub verifier: Verifier,
    /// The replica state, if this partition holds eventual tables. A caller that takes the state
    /// out must put it back.
    pub eventual: Option<Box<EventualReplica>>,
    /// The statistics.
    pub counts: KeyCounts,
    /// The time of the writes, from which snapshots are scheduled.
    pub timer: WriteTimer,
    /// The size limits for packed collections.
    pub thresholds: Thresholds,
    /// The timestamp of the current operation.
    now: Millis,
    access: Access,
    garbage: Garbage,

    /// A reusable buffer for editing a packed collection.
    packed: Vec<u8>,
    /// The counter from which `random` derives its values. Each call increments it, and `seed` sets
    /// it.
    random_counter: u64,
}

/// Whether an operation may modify the data that it accesses. `Write` orders after `Read`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// The operation only reads.
    Read,
    /// The operation may write.
    Write,
}

/// The effect of a put on the key's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expires {
    /// The item has no expiry.
    Never,
    /// The item keeps its current expiry, if any.
    Keep,
    /// The item expires at this time.
    At(Millis),
}

/// The statistics of one partition's keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyCounts {
    /// The number of keys that read-only operations found.
    pub hits: u64,
    /// The number of keys that read-only operations did not find.
    pub misses: u64,
    /// The number of items removed because they expired.
    pub expirations: u64,
    /// The number of items removed to free memory.
    pub evictions: u64,
}

/// The memory usage of one table, in one partition or summed over several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableUsage {
    /// The bytes of the items and the hash table.
    pub bytes: usize,
    /// The bytes of the items that the table's policy may evict, with their share of the hash
    /// table.
    pub evictable: usize,
    /// The number of keys.
    pub keys: usize,
}

impl TableUsage {
    /// Returns the bytes that eviction cannot free.
    #[inline]
    pub fn pinned(self) -> usize {
        self.bytes - self.evictable
    }
}

impl std::ops::AddAssign for TableUsage {
    #[inline]
    fn add_assign(&mut self, other: TableUsage) {
        self.bytes += other.bytes;
        self.evictable += other.evictable;
        self.keys += other.keys;
    }
}

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let items: usize = TableIndex::all().map(|table| self.keyspace.len(table)).sum();
        f.debug_struct("Tables").field("items", &items).finish_non_exhaustive()
    }
}

/// The context of an operation.
impl Tables {
    /// Creates empty tables.
    pub fn new(hasher: KeyHasher) -> Tables {
        Tables {
            keyspace: Keyspace::new(hasher),
            expiry: ExpiryTracker::new(),
            observers: Observers::default(),
            undo: UndoLog::default(),
            accesses: AccessTracker::default(),
            backups: Backups::default(),
            verifier: Verifier::default(),
            eventual: None,
            counts: KeyCounts::default(),
            timer: WriteTimer::default(),
            thresholds: Thresholds::default(),
            now: Millis(0),
            access: Access::Write,
            garbage: Garbage::default(),
            restrictions: Restrictions::default(),
            packed: Vec::new(),
            random_counter: 0,
        }
    }

    /// Sets the timestamp and access mode for the next operation.
    #[inline]
    pub fn begin(&mut self, now: Millis, access: Access) {
        self.now = now;
        self.accesses.begin(now, access);
        self.access = access;
    }

    /// Returns the timestamp of the current operation.
    #[inline]
    pub fn now(&self) -> Millis {
        self.now
    }

    /// Returns the hasher for keys.
    #[inline]
    pub fn hasher(&self) -> KeyHasher {
        self.keyspace.hasher
    }

    /// Hashes `name` and returns it as a [`KeyRef`].
    pub fn key<'k>(&self, table: TableIndex, name: &'k [u8]) -> KeyRef<'k> {
        KeyRef { table, hash: self.keyspace.hasher.hash(name), name }
    }

    /// Seeds the sequence that [`Tables::random`] returns.
    pub fn seed(&mut self, seed: u64) {
        self.random_counter = seed >> 1;
    }

    /// Returns 64 random bits for a read-only operation. The sequence differs between replicas.
    pub fn random(&mut self) -> u64 {
        self.random_counter += 1;
        let moment = [self.random_counter.to_le_bytes(), self.now.0.to_le_bytes()];
        self.keyspace.hasher.digest(moment.as_flattened())
    }
}

/// Reads.
impl Tables {
    /// Returns the key's item and updates its access statistics. They are the only state that reads
    /// change, so they differ between replicas.
    #[inline]
    pub fn get(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let (items, place, accesses, _) = self.lookup(table, hash, key)?;
        let item = items.at(place);
        accesses.on_hit(table, item);
        Some(item)
    }

    /// Returns the key's item without updating its access statistics, as `OBJECT` requires.
    #[inline]
    pub fn peek(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let (items, place, ..) = self.lookup(table, hash, key)?;
        Some(items.at(place))
    }

    /// Updates the access statistics of a key whose value is read from a copy.
    pub fn record_hit(&mut self, table: TableIndex, key: &[u8]) {
        if let Some(item) = self.keyspace.item(table, self.keyspace.hasher.hash(key), key) {
            self.accesses.on_hit(table, item);
        }
    }

    /// Returns whether the key exists and is not expired at `now`. Has no side effects.
    pub fn has_key(&self, table: TableIndex, key: &[u8], now: Millis) -> bool {
        let (item, now) = (self.stored(table, key), self.expiry.time(now));
        item.is_some_and(|item| !item.is_due(now) || expiry::has_live(item, now))
    }

    /// Returns whether the key is stored with an expiry, even a past one. It has no side effect.
    pub fn has_expiry(&self, table: TableIndex, key: &[u8]) -> bool {
        self.stored(table, key).is_some_and(|item| item.expires().is_some())
    }

    /// Returns a copy of the key's current value and expiry as a `KeyState` without events. A key
    /// that is expired at the timestamp given to [`Tables::begin`] counts as absent.
    pub fn key_state(&mut self, table: TableIndex, key: &[u8]) -> KeyState {
        let held = self.copy(self.key(table, key));
        KeyState { table, key: key.to_vec(), held, events: Vec::new() }
    }

    /// Returns a copy of the key's current value and expiry, or `None` if the key is absent or is
    /// expired at the timestamp given to [`Tables::begin`].
    pub fn copy(&mut self, key: KeyRef<'_>) -> Option<HeldValue> {
        let item = self.peek(key.table, key.hash, key.name)?;
        Some(HeldValue { value: item.value().into(), expires: item.expires() })
    }

    /// Visits unexpired items from `cursor` until at least `budget` cells have been examined.
    /// Returns the next cursor. A cursor of 0 marks both the start and the end.
    ///
    /// An item that exists throughout a scan is visited at least once, even if the table is
    /// resized. Cursors have at most [`crate::table::CURSOR_BITS`] bits and are valid on every
    /// replica. Any number is accepted as a cursor: one that was never returned starts at an
    /// arbitrary position.
    pub fn scan(
        &self,
        table: TableIndex,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'_>),
    ) -> u64 {
        let now = self.expiry.time(self.now);
        self.keyspace.scan(table, cursor, budget, &mut |item| {
            if !item.is_expired(now) {
                visit(item);
            }
        })
    }

    /// Returns an unexpired item, selected roughly uniformly by the 64 random bits in `random`.
    pub fn pick(&self, table: TableIndex, random: u64) -> Option<ItemRef<'_>> {
        self.keyspace
            .table(table)?
            .pick(random, |item| !item.is_expired(self.expiry.time(self.now)))
    }

    /// Returns the key's item, even if it has expired. Has no side effects.
    fn stored(&self, table: TableIndex, key: &[u8]) -> Option<ItemRef<'_>> {
        self.keyspace.item(table, self.keyspace.hasher.hash(key), key)
    }

    /// Returns the table and position of the key if it exists and is not expired. A write removes
    /// an expired key, and a read records it for removal. A read also counts a hit or miss.
    #[inline(always)]
    fn lookup(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition, &mut AccessTracker, &mut UndoLog)> {
        let reads = u64::from(self.access == Access::Read);
        let Some((items, place)) = self.keyspace.find_mut(table, hash, key) else {
            self.counts.misses += reads;
            self.observers.on_miss(table, key, reads > 0);
            return None;
        };
        if items.at(place).is_due(self.now) && !self.expiry.is_held() {
            let is_gone = match self.access {
                Access::Write => {
                    let bins = (&mut self.undo, &mut self.garbage);
                    let expired = expiry::remove_due((items, place), (table, hash), self.now, bins);
                    self.counts.expirations += u64::from(expired.is_gone());
                    let rule = self.eventual.as_ref().and_then(|copy| copy.rule(table));
                    let key = KeyRef { table, hash, name: key };
                    self.observers.on_expiry(key, expired, rule.is_some());
                    expired.is_gone()
                }
                Access::Read => {
                    self.expiry.record(table, key);
                    if let Some(events) = self.observers.events_mut() {
                        // Clients that cache the key must be invalidated no later than this client
                        // sees the expiry.
                        events.see_expired(table, key);
                    }
                    !expiry::has_live(items.at(place), self.now)
                }
            };
            if is_gone {
                self.counts.misses += reads;
                return None;
            }
        }
        self.counts.hits += reads;
        Some((items, place, &mut self.accesses, &mut self.undo))
    }
}

/// Writes.
impl Tables {
    /// Sets the key to a string value.
    #[inline]
    pub fn put(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
        value: &[u8],
        expires: Expires,
    ) {
        self.observers.touch(table, hash);
        let fresh = match expires {
            Expires::Never | Expires::Keep => None,
            Expires::At(moment) => Some(moment),
        };
        let Some((items, place, undo)) = self.hit_mut(table, hash, key) else {
            self.insert(table, hash, Item::new(key, value, fresh));
            return;
        };
        let expires = match expires {
            Expires::Keep => items.at(place).expires(),
            Expires::Never | Expires::At(_) => fresh,
        };
        let stays = !undo.is_recording
            || undo.before_overwrite((table, hash), items.at(place), value.len(), expires);
        if stays && items.overwrite(place, value, expires) {
            return;
        }
        let old = items.edit(place, |old| old.replace(value, expires));
        self.discard(old, table, hash);
    }

    /// Sets the key to a string with the given encoding. The expiry may be in the past, because a
    /// tombstone in an eventual table is stored until the watermark covers it.
    pub fn put_encoded(
        &mut self,
        key: KeyRef<'_>,
        (encoding, value): (Encoding, &[u8]),
        expires: Option<Millis>,
    ) {
        let KeyRef { table, hash, name } = key;
        self.observers.touch(table, hash);
        let Some((items, place, undo)) = self.hit_mut(table, hash, name) else {
            let mut item = Item::new(name, value, expires);
            item.set_encoding(encoding);
            self.insert(table, hash, item);
            return;
        };
        undo.before_edit(table, hash, items.at(place));
        items.edit(place, |item| {
            item.set(value, expires);
            item.set_encoding(encoding);
        });
    }

    /// Sets the key to a value of any type.
    pub fn put_value(&mut self, key: KeyRef<'_>, value: ValueBuf, expires: Expires) {
        let KeyRef { table, hash, name } = key;
        if let ValueBuf::Large(large) = &value {
            self.garbage.make_room(large.bytes());
        }
        self.put(table, hash, name, &[], expires);
        let value = value.unpacked(self.keyspace.hasher);
        // The record of `put` also undoes this edit.
        if let Some((items, place, _)) = self.live_mut(table, hash, name) {
            items.edit(place, |item| match value {
                ValueBuf::Encoded(encoding, content) => item.set_encoded(encoding, &content),
                ValueBuf::Large(large) => item.set_large(large),
            });
        }
    }

    /// Sets the encoding of the key's value without changing its bytes, so that `OBJECT ENCODING`
    /// matches Redis. Does nothing if the key is absent.
    pub fn set_encoding(&mut self, table: TableIndex, hash: u64, key: &[u8], encoding: Encoding) {
        if let Some((items, place, undo)) = self.live_mut(table, hash, key)
            && items.at(place).encoding() != encoding
        {
            undo.before_string_edit((table, hash), items.at(place), 0..0);
            items.edit(place, |item| item.set_encoding(encoding));
        }
    }

    /// Appends to the key's string and returns the new length. Creates the key if it is absent, and
    /// preserves its expiry otherwise.
    pub fn append(&mut self, table: TableIndex, hash: u64, key: &[u8], suffix: &[u8]) -> usize {
        self.observers.touch(table, hash);
        let Some((items, place, undo)) = self.live_mut(table, hash, key) else {
            self.insert(table, hash, Item::new(key, suffix, None));
            return suffix.len();
        };
        let len = items.at(place).value().content().len();
        undo.before_string_edit((table, hash), items.at(place), len..len + suffix.len());
        items.edit(place, |item| item.append(suffix))
    }

    /// Returns a range of the key's string for writing. Extends the string with zeros if it ends
    /// earlier. Creates the key if it is absent, and preserves its expiry otherwise.
    pub fn range_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
        range: Range<usize>,
    ) -> &mut [u8] {
        self.observers.touch(table, hash);
        let place = match self.live_mut(table, hash, key) {
            None => self.insert(table, hash, Item::zeroed(key, range.end, None)).1,
            Some((items, place, undo)) => {
                let len = items.at(place).value().content().len().max(range.end);
                undo.before_string_edit((table, hash), items.at(place), range.clone());
                items.edit(place, |item| item.resize(len));
                place
            }
        };
        self.keyspace.table_mut(table).map_or(&mut [], |items| &mut items.value_mut(place)[range])
    }

    /// Replaces the key's expiry. Returns `false` if the key is absent.
    pub fn set_expiry(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
        expires: Option<Millis>,
    ) -> bool {
        let Some((items, place, undo)) = self.live_mut(table, hash, key) else { return false };
        undo.before_expiry(table, hash, items.at(place));
        items.edit(place, |item| item.set_expires(expires));
        self.observers.touch(table, hash);
        true
    }

    /// Removes the key. Returns `false` if it was absent.
    pub fn remove(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> bool {
        let Some((items, place, _)) = self.live_mut(table, hash, key) else { return false };
        let removed = items.remove(place);
        self.discard(removed, table, hash);
        self.observers.touch(table, hash);
        true
    }

    /// Overwrites a key with the given state, or removes it if the state has no value, and records
    /// the state's events. The key counts as changed even if the state is identical.
    pub fn install(&mut self, image: KeyState) {
        let (KeyState { table, key, held, events }, hasher) = (image, self.keyspace.hasher);
        let item = held.map(|held| Item::of(&key, held.value.unpacked(hasher), held.expires));
        self.install_item(self.key(table, &key), item, &events);
    }

    /// Like [`Tables::install`], for an encoded value, which it does not copy first. Returns false
    /// and changes nothing if the content is corrupt.
    pub fn install_encoded(
        &mut self,
        key: KeyRef<'_>,
        (encoding, content, expires): (Encoding, &[u8], Option<Millis>),
        events: &[u8],
    ) -> bool {
        let item = if encoding.is_large() {
            let Ok(large) = Large::read_whole(encoding, self.keyspace.hasher, content) else {
                return false;
            };
            Item::of(key.name, ValueBuf::Large(Box::new(large)), expires)
        } else if encoding.check(content).is_ok() {
            let mut item = Item::new(key.name, content, expires);
            item.set_encoding(encoding);
            item
        } else {
            return false;
        };
        self.install_item(key, Some(item), events);
        true
    }

    fn install_item(&mut self, key: KeyRef<'_>, item: Option<Item>, events: &[u8]) {
        let KeyRef { table, hash, name } = key;
        self.observers.touch(table, hash);
        if let Some(recorder) = self.observers.events_mut() {
            let events = if events.is_empty() { &[CHANGED.0][..] } else { events };
            events.iter().for_each(|event| recorder.record(table, name, EventCode(*event)));
        }
        let Some((items, place)) = self.keyspace.find_mut(table, hash, name) else {
            if let Some(item) = item {
                self.insert(table, hash, item);
            }
            return;
        };
        let old = match item {
            None => items.remove(place),
            Some(new) => {
                new.as_ref().set_access_stats(items.at(place).access_stats());
                let old = items.edit(place, |item| std::mem::replace(item, new));
                self.accesses.on_hit(table, items.at(place));
                old
            }
        };
        self.discard(old, table, hash);
    }

    /// Inserts an item from a snapshot, even if it has expired. Returns `false` if the key already
    /// exists.
    pub fn restore(&mut self, item: &PagedItem<'_>) -> bool {
        let &PagedItem { table, key, value, expires, last_access } = item;
        let hash = self.keyspace.hasher.hash(key);
        if self.keyspace.item(table, hash, key).is_some() {
            return false;
        }
        let item = Item::of(key, value.into(), expires);
        let (items, place) = self.keyspace.insert(table, hash, item);
        items.at(place).set_access_stats(AccessStats::at(last_access));
        if table == TableIndex::CATALOG {
            self.reload_catalog();
        }
        true
    }

    /// Swaps two tables. A watched key counts as changed if it exists in either table.
    pub fn swap(&mut self, one: TableIndex, other: TableIndex) {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        for table in [one, other] {
            // As in Redis, a key that exists in either table changes in both.
            for hash in self.observers.watches.watched(table) {
                let exists = |table| self.keyspace.item_by_hash(table, hash).is_some();
                if one != other && (exists(one) || exists(other)) {
                    self.observers.watches.touch(table, hash);
                }
            }
            self.observers.on_table_change(table);
        }
        self.undo.swapped(one, other);
        self.keyspace.swap(one, other);
        let [first, second] = [one, other].map(|table| self.index_definitions(table).to_vec());
        self.set_index_definitions(one, &second);
        self.set_index_definitions(other, &first);
    }

    /// Removes all keys of the table, and the definitions of its indexes.
    pub fn clear(&mut self, table: TableIndex) {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        for hash in self.observers.watches.watched(table) {
            if self.keyspace.item_by_hash(table, hash).is_some() {
                self.observers.watches.remove(table, hash);
            }
        }
        self.observers.on_table_change(table);
        match self.undo.is_recording {
            true => self.keyspace.exchange_cleared(table, self.undo.cleared(table)),
            false => self.keyspace.clear(table),
        }
        self.set_index_definitions(table, &[]);
    }

    /// Removes all keys of all tables. This is the only way to clear an eventual table.
    pub fn clear_all(&mut self) {
        TableIndex::all().for_each(|table| self.clear(table));
        if let Some(copy) = &mut self.eventual {
            copy.flush();
        }
    }

    /// Like [`Tables::lookup`], but asserts that the current operation may write. The caller must
    /// record its change in the returned log.
    #[inline]
    fn live_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition, &mut UndoLog)> {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        self.lookup(table, hash, key).map(|(items, place, _, undo)| (items, place, undo))
    }

    /// Like [`Tables::live_mut`], but also updates the item's access statistics.
    #[inline(always)]
    fn hit_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition, &mut UndoLog)> {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        let (items, place, accesses, undo) = self.lookup(table, hash, key)?;
        accesses.on_hit(table, items.at(place));
        Some((items, place, undo))
    }

    /// Inserts an item. Its key must be absent.
    #[inline]
    fn insert(&mut self, table: TableIndex, hash: u64, item: Item) -> (&mut Table, CellPosition) {
        if self.undo.is_recording {
            self.undo.inserted(table, hash, item.as_ref().key());
        }
        let (items, place) = self.keyspace.insert(table, hash, item);
        self.accesses.on_insert(table, hash, items.at(place));
        (items, place)
    }

    #[inline]
    fn discard(&mut self, item: Item, table: TableIndex, hash: u64) {
        discard(item, (table, hash), &mut self.undo, &mut self.garbage);
    }
}

/// Frees an item that has been replaced or removed, unless that change may still be undone.
#[inline]
fn discard(
    item: Item,
    (table, hash): (TableIndex, u64),
    undo: &mut UndoLog,
    garbage: &mut Garbage,
) {
    let needless = if undo.is_recording { undo.keep(table, hash, item) } else { Some(item) };
    if let Some(mut item) = needless {
        garbage.add(item.take_large());
    }
}

/// Expiry.
impl Tables {
    /// Removes the key if it is expired at `now`, or else some of its expired hash fields. Returns
    /// whether anything had expired.
    pub fn expire(&mut self, table: TableIndex, key: &[u8], now: Millis) -> bool {
        let (hash, now) = (self.keyspace.hasher.hash(key), self.expiry.time(now));
        let is_eventual = self.rule(table).is_some();
        let Some((items, place)) = self.keyspace.find_mut(table, hash, key) else { return false };
        if !items.at(place).is_due(now) {
            return false;
        }
        let bins = (&mut self.undo, &mut self.garbage);
        let expired = expiry::remove_due((items, place), (table, hash), now, bins);
        self.counts.expirations += u64::from(expired.is_gone());
        self.observers.on_expiry(KeyRef { table, hash, name: key }, expired, is_eventual);
        true
    }

    /// Returns the work of the next [`Tables::expire`] at `now`: 0 if nothing has expired, 1 for a
    /// key, and at most [`FIELDS_EXPIRED_MAX`] for the fields of a hash.
    pub fn removal_size(&self, table: TableIndex, key: &[u8], now: Millis) -> usize {
        let now = self.expiry.time(now);
        let due = self.stored(table, key).filter(|item| item.is_due(now));
        due.map_or(0, |item| expiry::removal_size(item, now))
    }

    /// Returns when one key may next expire after `now`, and whether the key or one of its fields
    /// may have expired already. Does not count as an access to the key.
    pub fn expiries(&self, table: TableIndex, key: &[u8], now: Millis) -> Expiries {
        if self.expiry.is_held() {
            return Expiries { is_held: true, ..Expiries::default() };
        }
        Expiries::of(self.stored(table, key), now)
    }

    /// Runs one step of active expiry: visits about `budget` cells, and records the expired keys
    /// for [`ExpiryTracker::take_expired`].
    pub fn sweep(&mut self, table: TableIndex, cursor: u64, budget: usize) -> u64 {
        if self.keyspace.volatile(table) == 0 || self.expiry.is_held() {
            return 0;
        }
        self.keyspace.sweep(table, cursor, budget, &mut |item| {
            if item.is_due(self.now) {
                self.expiry.record(table, item.key());
            }
        })
    }
}

/// `WATCH` and blocked clients.
impl Tables {
    /// Adds a watcher to the key and returns the key's version, or `None` if the node has no memory
    /// for it.
    ///
    /// A hash with more than [`FIELDS_EXPIRED_MAX`] expired fields counts as changed until they are
    /// removed, so this requests their removal. Redis also aborts `EXEC` when it removes expired
    /// fields from a watched hash.
    pub fn watch(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<u64> {
        let watches = &mut self.observers.watches;
        if quorate_base::meter::is_critical() && watches.version(table, hash).is_none() {
            return None;
        }
        let time = self.expiry.time(self.now);
        let item = self.keyspace.item(table, hash, key);
        let has_expired =
            item.is_some_and(|item| item.is_due(time)) || watches.survivors(table, hash).is_some();
        let survivors = has_expired.then(|| expiry::live_fields(item, time)).flatten();
        if has_expired && survivors.is_none() {
            self.expiry.record(table, key);
        }
        Some(watches.watch(table, hash, survivors, self.now))
    }

    /// Returns whether a watched key is unchanged since its watcher received `version`. The key
    /// must not have been written, and must not have expired between then and `now`.
    pub fn is_unchanged(
        &self,
        (table, key): (TableIndex, &[u8]),
        version: u64,
        now: Millis,
    ) -> bool {
        let (watches, hash) = (&self.observers.watches, self.keyspace.hasher.hash(key));
        let (item, now) = (self.keyspace.item(table, hash, key), self.expiry.time(now));
        watches.version(table, hash) == Some(version)
            && match watches.survivors(table, hash) {
                None => !item.is_some_and(|item| item.is_due(now)),
                Some(0) => true,
                survivors => survivors == expiry::live_fields(item, now),
            }
    }

    /// Notifies the blocked clients whose keys may now have data. `available` returns the number of
    /// elements that satisfy a client's request.
    pub fn serve_waiters(&mut self, available: impl Fn(&mut Tables, WaitTarget<'_>) -> usize) {
        let now = self.now;
        let mut waiters = std::mem::take(&mut self.observers.waiters);
        waiters.serve(now, |target| available(self, target));
        self.observers.waiters = waiters;
    }
}

/// Memory and backups.
impl Tables {
    /// Returns the memory usage in bytes: item allocations, hash table structures, watches, blocked
    /// clients and data that has not been freed yet.
    pub fn bytes(&self) -> usize {
        self.keyspace.bytes()
            + self.observers.watches.bytes()
            + self.observers.waiters.bytes()
            + self.garbage_bytes()
    }

    /// Returns the bytes that will be freed without further deletions: deleted collections, cleared
    /// tables, undo records, and the data that snapshots and backups have buffered.
    pub fn garbage_bytes(&self) -> usize {
        self.garbage.bytes() + self.undo.bytes() + self.keyspace.transient_bytes()
    }

    /// Returns the table's memory usage under `policy`, or `None` if the table is not allocated.
    #[inline]
    pub fn usage(&self, table: TableIndex, policy: EvictionPolicy) -> Option<TableUsage> {
        let items = self.keyspace.table(table)?;
        let bytes = items.bytes();
        let evictable = match policy {
            _ if self.expiry.is_held() => 0,
            EvictionPolicy::AllKeys(_) if items.len() > 0 => bytes,
            EvictionPolicy::Volatile(_) if items.expiring_bytes() > 0 => {
                let overhead = (bytes - items.item_bytes()) / items.len();
                items.expiring_bytes() + overhead * items.volatile()
            }
            _ => 0,
        };
        Some(TableUsage { bytes, evictable, keys: items.len() })
    }

    /// Removes the key in order to free memory, at log timestamp `now`. With `only_expiring`, a key
    /// that has no expiry stays: it may have lost its expiry after it was chosen.
    pub fn evict(&mut self, table: TableIndex, key: &[u8], only_expiring: bool, now: Millis) {
        self.begin(now, Access::Write);
        if let Some(events) = self.observers.events_mut() {
            events.begin(false);
        }
        let hash = self.keyspace.hasher.hash(key);
        let Some((items, place, _)) = self.live_mut(table, hash, key) else { return };
        if only_expiring && items.at(place).expires().is_none() {
            return;
        }
        let removed = items.remove(place);
        self.discard(removed, table, hash);
        self.counts.evictions += 1;
        self.observers.touch(table, hash);
        if let Some(events) = self.observers.events_mut() {
            events.record(table, key, const { event("evicted") });
        }
    }

    /// Frees a bounded part of the deleted collections and cleared tables. Returns `false` if
    /// nothing can be freed now.
    pub fn free_some(&mut self) -> bool {
        self.garbage.free_some() || self.keyspace.free_some(&mut self.garbage)
    }

    /// Frees as much deleted data as this thread has allocated since its
    /// [volume](quorate_base::meter::volume) was `before`. A replay could otherwise refill a
    /// flushed table before its old keys are freed.
    #[inline]
    pub fn free_for_allocations(&mut self, before: usize) {
        let _ = garbage::steps_since(before).all(|_| self.free_some());
    }

    /// Starts a backup copy of all tables except the catalog and the `skipped` ones. Returns `None`
    /// if a backup with another name is in progress.
    ///
    /// An existing copy with the same name is replaced, because it came from an attempt that was
    /// not consistent across the cluster.
    pub fn begin_backup(&mut self, name: u64, skipped: TableSet) -> Option<BackupStarted> {
        let watermark = self.eventual().map(|copy| ImageWatermark {
            group: copy.group,
            watermark: copy.progress.watermark().clone(),
            rules: copy.rules.to_vec(),
        });
        let definitions = self.encode_definitions(|table| match skipped.contains(table) {
            true => &[],
            false => self.index_definitions(table),
        });
        self.backups.begin(&mut self.keyspace, name, skipped, watermark, &definitions)
    }
}

#[cfg(test)]
mod tests;
