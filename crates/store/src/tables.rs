//! The tables of one partition, which its operations read and write.
//!
//! [`Tables`] holds [`STORED_TABLES`] instances of [`Table`], each created on its first write, and
//! adds key expiry.
//!
//! The current time is always an argument, and expired items are removed only through the log. A
//! write runs at the timestamp in its log entry, which is the same on every replica. It may
//! therefore remove the expired items that it finds: all replicas do so at the same log position. A
//! read is not logged and must not change anything. It hides expired items and records their keys
//! ([`Tables::take_expired`]), so that the partition can log their removal ([`Tables::expire`]).
//!
//! An item is expired *at* its expiry time, and is last visible one millisecond earlier. Hash
//! fields expire in the same way: a write removes some of the expired fields, a read records the
//! key, and neither sees an expired field.
//!
//! Nothing expires while the partition has a [hold](Tables::add_hold).

mod backup;
mod eviction;
mod expiries;
mod holds;
mod restore;
mod scratch;
mod verification;

use crate::access_stats::AccessStats;
use crate::collection::{Draft, Form, Thresholds, expect};
use crate::events::{CHANGED, EventCode, KeyEventLog};
use crate::eventual::record::SiblingRule;
use crate::eventual::replica::EventualReplica;
use crate::hash::{HashMut, HashRef};
use crate::item::Item;
pub use crate::item::ItemRef;
use crate::key_state::{HeldValue, KeyState};
use crate::large::Large;
use crate::list::{ListMut, ListRef};
use crate::pages::PagedItem;
use crate::set::{SetMut, SetRef};
use crate::sorted_set::{SortedSetMut, SortedSetRef};
use crate::stream::{Stream, StreamMut};
use crate::table::{CellPosition, CopyPurpose, Table};
pub use crate::value::{Encoding, ValueBuf};
use crate::value::{Value, ValueType, WrongType};
use crate::waiters::{WaitTarget, Waiters};
use crate::watches::Watches;
pub use backup::BackupStarted;
use backup::Backups;
use eviction::AccessTracker;
pub use eviction::{TableUsage, TrackedTables};
pub use expiries::Expiries;
use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;
use quorate_base::ids::{Millis, STORED_TABLES, TableIndex};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::OnceLock;
pub use verification::ContentDigest;
use verification::Verification;

/// Whether an operation may modify the data that it accesses. `Write` orders after `Read`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// The operation only reads.
    Read,
    /// The operation may write.
    Write,
}

/// The maximum number of expired hash fields removed in one step, which takes less than a
/// millisecond. The remaining fields stay hidden until they are removed.
const FIELDS_EXPIRED_MAX: usize = 1024;
/// The maximum number of field removal steps for one hash in a cycle of active expiry.
const FIELD_STEPS_MAX: usize = 8;

/// The maximum number of expired keys recorded for removal at a time. Further keys are found again
/// later.
pub const EXPIRED_NOTED_MAX: usize = 1024;

/// The seeded foldhash function that locates a key within its table.
///
/// It is independent of the hash that selects the partition, because the keys of one partition have
/// similar values of that hash. All nodes use the same seed, because an operation carries its key's
/// hash and a scan cursor is a position in hash order.
#[derive(Clone, Copy, Debug)]
pub struct KeyHasher {
    seed: u64,
    /// Also derived from the seed. With foldhash's fixed constants, a client could craft keys that
    /// collide under every seed.
    shared: &'static SharedSeed,
}

impl KeyHasher {
    /// Creates the hasher for `seed`. Each call leaks a few words, so create the hasher once and
    /// copy it.
    pub fn new(seed: u64) -> KeyHasher {
        KeyHasher { seed, shared: Box::leak(Box::new(SharedSeed::from_u64(seed))) }
    }

    /// Returns a hasher with a fixed seed, for digests and checks in which clients cannot exploit
    /// collisions.
    pub fn unseeded() -> KeyHasher {
        static UNSEEDED: OnceLock<KeyHasher> = OnceLock::new();
        *UNSEEDED.get_or_init(|| KeyHasher::new(0))
    }

    /// Returns the hash of `key`.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.seed, self.shared);
        hasher.write(key);
        hasher.finish()
    }
}

/// A borrowed key with its table and hash.
#[derive(Clone, Copy, Debug)]
pub struct KeyRef<'k> {
    /// The table.
    pub table: TableIndex,
    /// The key's hash, from [`KeyHasher::hash`].
    pub hash: u64,
    /// The key.
    pub name: &'k [u8],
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

/// The tables of one partition.
pub struct Tables {
    tables: [Option<Box<Table>>; STORED_TABLES],
    hasher: KeyHasher,
    now: Millis,
    /// All zeros during a hold, and otherwise all ones. See [`Tables::expiry_time`].
    expiry_mask: u64,
    accesses: AccessTracker,
    /// The number of items removed to free memory.
    evictions: u64,
    /// The number of items removed because they expired.
    expirations: u64,
    /// The number of keys that reads found. `misses` counts the keys that they did not find.
    hits: u64,
    misses: u64,
    access: Access,
    /// The expired keys that reads or active expiry have found. The partition takes them in order
    /// to log their removal.
    expired: Vec<(TableIndex, Vec<u8>)>,
    /// The keys that lookups did not find. `None` until [`Tables::take_missed`] enables recording.
    missed: Option<BTreeSet<(TableIndex, Vec<u8>)>>,
    watches: Watches,
    waiters: Waiters,
    /// Cleared tables. They are kept until their running copies finish, and then freed
    /// incrementally.
    retired: Vec<Table>,
    backups: Backups,
    /// The size limits for packed collections.
    thresholds: Thresholds,
    /// A reusable buffer for editing a packed collection.
    packed: Vec<u8>,
    /// Deleted large collections that are waiting to be freed incrementally.
    garbage: Vec<Large>,
    /// The recorded keyspace events. `None` while no client is subscribed.
    events: Option<Box<KeyEventLog>>,
    /// The replica state, if this partition holds eventual tables.
    eventual: Option<Box<EventualReplica>>,
    /// The counter from which `random` derives its values. Each call increments it, and `seed` sets
    /// it.
    random_counter: u64,
    /// The digest in progress. `verified` is the last completed digest.
    verification: Option<Verification>,
    verified: Option<ContentDigest>,
    /// Whether snapshots and digests leave out the client tables.
    is_ephemeral: bool,
    dialect: Dialect,
}

/// The behaviour of commands in one version of the log. An entry is always replayed in its own
/// dialect, so that it has the effect that its client was told of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    /// Like `Redis70`, without the limits on names and repeated keys.
    Unlimited,
    /// The options of Redis 7.0. A later option, such as `SET IFEQ`, is a syntax error.
    Redis70,
    /// Like `Current`, but `RESTORE` rejects the formats that follow RDB version 12.
    Rdb12,
    /// The dialect of new entries.
    Current,
}

/// The maximum number of items for which a cleared table is freed immediately. A larger table is
/// freed incrementally.
const CLEARED_ITEMS_MAX: usize = 1024;
/// The minimum size in bytes of a deleted collection that is freed incrementally instead of
/// immediately.
const LAZY_FREE_BYTES_MIN: usize = 64 << 10;
/// The maximum capacity in bytes of the edit buffer that is retained for reuse.
const PACKED_BYTES_RETAINED: usize = 64 << 10;

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let items: usize = TableIndex::all().map(|table| self.len(table)).sum();
        f.debug_struct("Tables").field("items", &items).finish_non_exhaustive()
    }
}

impl Tables {
    /// Creates empty tables.
    pub fn new(hasher: KeyHasher) -> Tables {
        Tables {
            tables: [const { None }; STORED_TABLES],
            hasher,
            now: Millis(0),
            expiry_mask: u64::MAX,
            accesses: AccessTracker::default(),
            evictions: 0,
            is_ephemeral: false,
            expirations: 0,
            hits: 0,
            misses: 0,
            access: Access::Write,
            expired: Vec::new(),
            missed: None,
            watches: Watches::default(),
            waiters: Waiters::default(),
            retired: Vec::new(),
            backups: Backups::default(),
            thresholds: Thresholds::default(),
            packed: Vec::new(),
            garbage: Vec::new(),
            events: None,
            eventual: None,
            random_counter: 0,
            dialect: Dialect::Current,
            verification: None,
            verified: None,
        }
    }

    /// Returns the dialect of the running command, which is older than [`Dialect::Current`] only
    /// while an entry of an earlier version is replayed.
    #[inline]
    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Sets the result of [`Tables::dialect`].
    #[inline]
    pub fn set_dialect(&mut self, dialect: Dialect) {
        self.dialect = dialect;
    }

    /// Makes this partition a replica of eventual tables, with the given state.
    pub fn set_eventual(&mut self, copy: EventualReplica) {
        self.eventual = Some(Box::new(copy));
    }

    /// Returns the slot that holds the eventual replica state. A caller that takes the state out
    /// must put it back.
    pub fn eventual_mut(&mut self) -> &mut Option<Box<EventualReplica>> {
        &mut self.eventual
    }

    /// Returns the eventual replica state, if any.
    pub fn eventual(&self) -> Option<&EventualReplica> {
        self.eventual.as_deref()
    }

    /// Returns the number of uncollected tombstones in an eventual table, or 0 for any other table.
    pub fn deleted(&self, table: TableIndex) -> usize {
        self.eventual.as_ref().map_or(0, |copy| copy.deleted(table))
    }

    /// Returns the table's conflict resolution rule, or `None` if the table is not eventual.
    #[inline]
    pub fn rule(&self, table: TableIndex) -> Option<SiblingRule> {
        self.eventual.as_ref().and_then(|copy| *copy.rules.get(table.index())?)
    }

    /// Sets the size limits for packed collections.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.thresholds = thresholds;
    }

    /// Returns the size limits for packed collections.
    pub fn thresholds(&self) -> Thresholds {
        self.thresholds
    }

    /// Queues a deleted collection for incremental freeing, or drops it immediately if it is small.
    #[inline]
    fn lazy_free(garbage: &mut Vec<Large>, large: Option<Box<Large>>) {
        let large = large.filter(|large| large.bytes() >= LAZY_FREE_BYTES_MIN);
        garbage.extend(large.map(|large| *large));
    }

    /// Frees a bounded part of the deleted collections and cleared tables. Returns `false` if
    /// nothing can be freed now.
    pub fn free_some(&mut self) -> bool {
        if let Some(large) = self.garbage.last_mut() {
            if !large.shrink() {
                self.garbage.pop();
            }
            return true;
        }
        let Some(at) = self.retired.iter().position(|table| !table.has_active_copy()) else {
            return false;
        };
        let garbage = &mut self.garbage;
        if !self.retired[at].shrink(|large| Tables::lazy_free(garbage, Some(large))) {
            self.retired.swap_remove(at);
        }
        true
    }

    /// Returns the watched keys, mutably. The caller must replace them when the node starts a new
    /// incarnation.
    pub fn watches_mut(&mut self) -> &mut Watches {
        &mut self.watches
    }

    /// Returns the watched keys.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Adds a watcher to the key and returns the key's version, or `None` if too many keys are
    /// watched.
    pub fn watch(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<u64> {
        if self.watches.is_full() && self.watches.version(table, hash).is_none() {
            return None;
        }
        let expired = self.is_expired(table, hash, key, self.now);
        Some(self.watches.watch(table, hash, expired, self.now))
    }

    /// Returns whether a watched key is unchanged since its watcher received `version`. The key
    /// must not have been written, and must not have expired between then and `now`.
    pub fn is_unchanged(
        &self,
        (table, key): (TableIndex, &[u8]),
        version: u64,
        now: Millis,
    ) -> bool {
        let hash = self.hasher.hash(key);
        self.watches.version(table, hash) == Some(version)
            && !self.has_expired_unseen((table, key), now)
    }

    /// Returns whether a watched key is still stored, but the key or one of its hash fields has
    /// expired by `now` and its version does not yet reflect that. `WATCH` treats this as a change.
    pub(crate) fn has_expired_unseen(
        &self,
        (table, key): (TableIndex, &[u8]),
        now: Millis,
    ) -> bool {
        let hash = self.hasher.hash(key);
        self.is_expired(table, hash, key, now) && !self.watches.knows_expired(table, hash)
    }

    /// Returns whether the key is stored, and the key or one of its hash fields is expired at
    /// `now`.
    fn is_expired(&self, table: TableIndex, hash: u64, key: &[u8], now: Millis) -> bool {
        let Some(items) = self.table(table) else { return false };
        items.find(hash, key).is_some_and(|place| items.at(place).is_due(self.expiry_time(now)))
    }

    /// Returns the blocked clients, mutably. The caller must replace them when this replica becomes
    /// leader.
    pub fn waiters_mut(&mut self) -> &mut Waiters {
        &mut self.waiters
    }

    /// Returns the blocked clients.
    #[inline]
    pub fn waiters(&self) -> &Waiters {
        &self.waiters
    }

    /// Notifies the blocked clients whose keys may now have data. `available` returns the number of
    /// elements that satisfy a client's request.
    pub fn serve_waiters(&mut self, available: impl Fn(&mut Tables, WaitTarget<'_>) -> usize) {
        let now = self.now;
        let mut waiters = std::mem::take(&mut self.waiters);
        waiters.serve(now, |stand| available(self, stand));
        self.waiters = waiters;
    }

    /// Records a change of the key for watchers, blocked clients and keyspace events.
    #[inline]
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        if !self.watches.is_empty() {
            self.watches.touch(table, hash);
        }
        self.waiters.touch(table, hash);
        if let Some(events) = &mut self.events {
            events.touch(table, hash);
        }
    }

    /// Enables or disables the recording of keyspace events.
    pub fn record_events(&mut self, enabled: bool) {
        if enabled != self.is_recording_events() {
            self.events = enabled.then(Box::default);
        }
    }

    /// Returns whether keyspace events are being recorded.
    #[inline]
    pub fn is_recording_events(&self) -> bool {
        self.events.is_some()
    }

    /// Returns the recorded keyspace events, if recording is enabled.
    #[inline]
    pub fn events_mut(&mut self) -> Option<&mut KeyEventLog> {
        self.events.as_deref_mut()
    }

    /// Returns whether the latest operation changed the key, which decides whether a keyspace event
    /// is emitted for it. Always `false` while event recording is disabled.
    pub fn has_touched(&self, table: TableIndex, hash: u64) -> bool {
        self.events.as_ref().is_some_and(|events| events.has_touched(table, hash))
    }

    /// Returns whether any keyspace events are pending.
    #[inline]
    pub fn has_events(&self) -> bool {
        self.events.as_ref().is_some_and(|events| !events.is_empty())
    }

    /// Returns whether the key exists and is not expired at `now`. Has no side effects.
    pub fn has_key(&self, table: TableIndex, key: &[u8], now: Millis) -> bool {
        let Some(items) = self.table(table) else { return false };
        let (place, now) = (items.find(self.hasher.hash(key), key), self.expiry_time(now));
        place.is_some_and(|place| !items.at(place).is_due(now) || has_live(items.at(place), now))
    }

    /// Returns 64 random bits for a read-only operation. The sequence differs between replicas.
    pub fn random(&mut self) -> u64 {
        self.random_counter += 1;
        let moment = [self.random_counter.to_le_bytes(), self.now.0.to_le_bytes()];
        self.hasher.hash(moment.as_flattened())
    }

    /// Returns the hasher for keys.
    #[inline]
    pub fn hasher(&self) -> KeyHasher {
        self.hasher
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

    #[inline]
    fn table(&self, table: TableIndex) -> Option<&Table> {
        self.tables[table.index()].as_deref()
    }

    /// Returns the table and position of the key if it exists and is not expired. A write removes
    /// an expired key, and a read records it for removal. A read also counts a hit or miss.
    #[inline]
    fn lookup(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition, &mut AccessTracker)> {
        let reads = u64::from(self.access == Access::Read);
        let is_eventual = self.events.is_some() && self.rule(table).is_some();
        let found = self.tables[table.index()].as_deref_mut().and_then(|items| {
            let place = items.find(hash, key)?;
            Some((items, place))
        });
        let Some((items, place)) = found else {
            self.misses += reads;
            if let Some(missed) = &mut self.missed {
                missed.insert((table, key.to_vec()));
            }
            if reads > 0
                && let Some(events) = &mut self.events
            {
                events.miss(table, key);
            }
            return None;
        };
        if !items.at(place).is_due(self.now) || self.expiry_mask == 0 {
            self.hits += reads;
            return Some((items, place, &mut self.accesses));
        }
        let left = match self.access {
            Access::Write => {
                let left = expire_fields(items, place, self.now);
                if left {
                    self.watches.remove(table, hash);
                } else {
                    self.expirations += 1;
                    Tables::lazy_free(&mut self.garbage, items.remove(place).take_large());
                    self.watches.remove(table, hash);
                }
                self.waiters.touch(table, hash);
                if let Some(events) = &mut self.events {
                    events.expire(table, key, !left, is_eventual);
                }
                left
            }
            Access::Read => {
                record_expired(&mut self.expired, table, key);
                if let Some(events) = &mut self.events {
                    // Clients that cache the key must be invalidated no later than this client sees
                    // the expiry.
                    events.see_expired(table, key);
                }
                has_live(items.at(place), self.now)
            }
        };
        self.hits += if left { reads } else { 0 };
        self.misses += if left { 0 } else { reads };
        left.then_some((items, place, &mut self.accesses))
    }

    /// Like [`Tables::lookup`], for a caller that does not count as an access to the item.
    #[inline]
    fn live(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition)> {
        self.lookup(table, hash, key).map(|(items, place, _)| (items, place))
    }

    /// Like [`Tables::live_mut`], but also updates the item's access statistics.
    #[inline(always)]
    fn hit_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition)> {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        let (items, place, accesses) = self.lookup(table, hash, key)?;
        accesses.on_hit(table, items.at(place));
        Some((items, place))
    }

    /// Like [`Tables::live`], but asserts that the current operation may write.
    #[inline]
    fn live_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition)> {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        self.live(table, hash, key)
    }

    /// Inserts an item. Its key must be absent.
    #[inline]
    fn insert(&mut self, table: TableIndex, hash: u64, item: Item) -> (&mut Table, CellPosition) {
        let items = self.tables[table.index()].get_or_insert_default();
        let hasher = self.hasher;
        let place = items.insert(hash, item, |key| hasher.hash(key));
        self.accesses.on_insert(table, hash, items.at(place));
        (items, place)
    }

    /// Returns the key's item and updates its access statistics. They are the only state that reads
    /// change, so they differ between replicas.
    #[inline]
    pub fn get(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let (items, place, accesses) = self.lookup(table, hash, key)?;
        let item = items.at(place);
        accesses.on_hit(table, item);
        Some(item)
    }

    /// Returns the key's item without updating its access statistics, as `OBJECT` requires.
    #[inline]
    pub fn peek(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let (items, place) = self.live(table, hash, key)?;
        Some(items.at(place))
    }

    /// Returns the size of the key's value in bytes, or 0 if the key is absent. The size of a
    /// collection is approximate. Has no side effects.
    #[inline]
    pub fn value_bytes(&self, table: TableIndex, hash: u64, key: &[u8]) -> usize {
        let Some(items) = self.table(table) else { return 0 };
        items.find(hash, key).map_or(0, |place| items.at(place).value().bytes())
    }

    /// Returns the stored bytes of the key's value even if it has expired, or an empty slice if the
    /// key is absent or holds a large collection. Eventual tables use this to read records,
    /// including tombstones.
    pub fn content(&self, key: KeyRef<'_>) -> &[u8] {
        let items = self.table(key.table);
        let place = items.and_then(|items| Some((items, items.find(key.hash, key.name)?)));
        place.map_or(&[], |(items, place)| items.at(place).value().content())
    }

    /// Hashes `name` and returns it as a [`KeyRef`].
    pub fn key<'k>(&self, table: TableIndex, name: &'k [u8]) -> KeyRef<'k> {
        KeyRef { table, hash: self.hasher.hash(name), name }
    }

    /// Returns the number of elements if the key holds a large collection, and 0 otherwise. It is
    /// used to limit how much data a transaction collects at one node.
    pub fn value_elements(&self, table: TableIndex, hash: u64, key: &[u8]) -> usize {
        let place = self.table(table).and_then(|items| Some((items, items.find(hash, key)?)));
        match place.map(|(items, place)| items.at(place).value()) {
            Some(Value::Large(large)) => large.len(),
            _ => 0,
        }
    }

    /// Swaps two tables. A watched key counts as changed if it exists in either table.
    pub fn swap(&mut self, one: TableIndex, other: TableIndex) {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        for table in [one, other] {
            // As in Redis, a key that exists in either table changes in both.
            for hash in self.watches.watched(table) {
                if one != other && (self.has_hash(one, hash) || self.has_hash(other, hash)) {
                    self.watches.touch(table, hash);
                }
            }
            self.waiters.touch_all(table);
            if let Some(events) = &mut self.events {
                events.record_table_change(table);
            }
        }
        self.tables.swap(one.index(), other.index());
    }

    /// Returns whether the table has a key with this hash.
    fn has_hash(&self, table: TableIndex, hash: u64) -> bool {
        self.item_by_hash(table, hash).is_some()
    }

    /// Returns the number of items removed because they expired.
    #[inline]
    pub fn expirations(&self) -> u64 {
        self.expirations
    }

    /// Returns the number of keys that read-only operations found.
    #[inline]
    pub fn hits(&self) -> u64 {
        self.hits
    }

    /// Returns the number of keys that read-only operations did not find.
    #[inline]
    pub fn misses(&self) -> u64 {
        self.misses
    }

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
        self.touch(table, hash);
        let fresh = match expires {
            Expires::Never | Expires::Keep => None,
            Expires::At(moment) => Some(moment),
        };
        let Some((items, place)) = self.hit_mut(table, hash, key) else {
            self.insert(table, hash, Item::new(key, value, fresh));
            return;
        };
        let expires = match expires {
            Expires::Keep => items.at(place).expires(),
            Expires::Never | Expires::At(_) => fresh,
        };
        if items.overwrite(place, value, expires) {
            return;
        }
        let mut old = items.edit(place, |old| old.replace(value, expires));
        Tables::lazy_free(&mut self.garbage, old.take_large());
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
        self.touch(table, hash);
        let Some((items, place)) = self.hit_mut(table, hash, name) else {
            let mut item = Item::new(name, value, expires);
            item.set_encoding(encoding);
            self.insert(table, hash, item);
            return;
        };
        items.edit(place, |item| {
            item.set(value, expires);
            item.set_encoding(encoding);
        });
    }

    /// Sets the key to a value of any type.
    pub fn put_value(&mut self, key: KeyRef<'_>, value: ValueBuf, expires: Expires) {
        let KeyRef { table, hash, name } = key;
        self.put(table, hash, name, &[], expires);
        let value = value.unpacked(self.hasher);
        if let Some((items, place)) = self.live_mut(table, hash, name) {
            items.edit(place, |item| match value {
                ValueBuf::Encoded(encoding, content) => item.set_encoded(encoding, &content),
                ValueBuf::Large(large) => item.set_large(large),
            });
        }
    }

    /// Sets the encoding of the key's value without changing its bytes, so that `OBJECT ENCODING`
    /// matches Redis. Does nothing if the key is absent.
    pub fn set_encoding(&mut self, table: TableIndex, hash: u64, key: &[u8], encoding: Encoding) {
        if let Some((items, place)) = self.live_mut(table, hash, key) {
            items.edit(place, |item| item.set_encoding(encoding));
        }
    }

    /// Appends to the key's string and returns the new length. Creates the key if it is absent, and
    /// preserves its expiry otherwise.
    pub fn append(&mut self, table: TableIndex, hash: u64, key: &[u8], suffix: &[u8]) -> usize {
        self.touch(table, hash);
        let Some((items, place)) = self.live_mut(table, hash, key) else {
            self.insert(table, hash, Item::new(key, suffix, None));
            return suffix.len();
        };
        items.edit(place, |item| item.append(suffix))
    }

    /// Truncates or zero-extends the key's string to `len` bytes and returns it for writing.
    /// Creates the key if it is absent, and preserves its expiry otherwise.
    pub fn value_mut(&mut self, table: TableIndex, hash: u64, key: &[u8], len: usize) -> &mut [u8] {
        self.touch(table, hash);
        let place = match self.live_mut(table, hash, key) {
            None => self.insert(table, hash, Item::zeroed(key, len, None)).1,
            Some((items, place)) => {
                items.edit(place, |item| item.resize(len));
                place
            }
        };
        match &mut self.tables[table.index()] {
            Some(items) => items.value_mut(place),
            None => &mut [],
        }
    }

    /// Replaces the key's expiry. Returns `false` if the key is absent.
    pub fn set_expiry(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
        expires: Option<Millis>,
    ) -> bool {
        let Some((items, place)) = self.live_mut(table, hash, key) else { return false };
        items.edit(place, |item| item.set_expires(expires));
        self.touch(table, hash);
        true
    }

    /// Translates the key's expiry, if any, from one clock to another by shifting it by
    /// `to - from`, which preserves its remaining TTL. Scratch tables use this for keys from
    /// partitions with different timestamps. This does not count as a change of the key.
    ///
    /// During a hold, expiry times refer to another server's clock, and stay as they are.
    pub fn rebase(&mut self, table: TableIndex, key: &[u8], from: Millis, to: Millis) {
        if self.is_held() {
            return;
        }
        let hash = self.hasher.hash(key);
        let Some(items) = self.tables[table.index()].as_deref_mut() else { return };
        let Some(place) = items.find(hash, key) else { return };
        if let Some(expires) = items.at(place).expires() {
            let moved = expires.0.saturating_add(to.0).saturating_sub(from.0);
            let moved = Millis(moved).min(Millis::LATEST);
            items.edit(place, |item| item.set_expires(Some(moved)));
        }
    }

    /// Removes the key. Returns `false` if it was absent.
    pub fn remove(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> bool {
        let Some((items, place)) = self.live_mut(table, hash, key) else { return false };
        let large = items.remove(place).take_large();
        Tables::lazy_free(&mut self.garbage, large);
        self.touch(table, hash);
        true
    }

    /// Removes all keys of the table.
    pub fn clear(&mut self, table: TableIndex) {
        assert!(self.access == Access::Write, "a read-only operation must not write");
        for hash in self.watches.watched(table) {
            if self.has_hash(table, hash) {
                self.watches.remove(table, hash);
            }
        }
        self.waiters.touch_all(table);
        if let Some(events) = &mut self.events {
            events.record_table_change(table);
        }
        let cleared = self.tables[table.index()].take();
        let stays = |table: &Table| table.has_active_copy() || table.len() > CLEARED_ITEMS_MAX;
        self.retired.extend(cleared.map(|table| *table).filter(stays));
    }

    /// Removes all keys of all tables. This is the only way to clear an eventual table.
    pub fn clear_all(&mut self) {
        TableIndex::all().for_each(|table| self.clear(table));
        if let Some(copy) = &mut self.eventual {
            copy.flush();
        }
    }

    /// Returns the number of items in the table, including expired items that have not been removed
    /// yet.
    #[inline]
    pub fn len(&self, table: TableIndex) -> usize {
        self.table(table).map_or(0, Table::len)
    }

    /// Returns the number of items in the eventual tables, including tombstones.
    pub fn eventual_len(&self) -> usize {
        TableIndex::all()
            .filter(|table| self.rule(*table).is_some())
            .map(|table| self.len(table))
            .sum()
    }

    /// Returns the number of items in the table that have an expiry, on the key or on a hash field.
    #[inline]
    pub fn volatile(&self, table: TableIndex) -> usize {
        self.table(table).map_or(0, Table::volatile)
    }

    /// Returns the memory usage in bytes: item allocations, hash table structures, watches, blocked
    /// clients and data that has not been freed yet.
    pub fn bytes(&self) -> usize {
        self.tables.iter().flatten().map(|table| table.bytes()).sum::<usize>()
            + self.watches.bytes()
            + self.waiters.bytes()
            + self.garbage_bytes()
    }

    /// Returns the bytes that will be freed without further deletions: deleted collections, cleared
    /// tables, and the data that snapshots and backups have buffered.
    pub fn garbage_bytes(&self) -> usize {
        let collections = self.garbage.iter().map(|large| large.bytes());
        let copies = self.all_in_memory().map(Table::all_copied_ahead);
        collections.chain(self.retired.iter().map(Table::bytes)).chain(copies).sum()
    }

    /// Iterates over all tables in memory, including cleared ones.
    fn all_in_memory(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter().flatten().map(Box::as_ref).chain(&self.retired)
    }

    /// Sets whether snapshots and digests leave out the client tables, because their keys exist
    /// only in the leader's memory.
    pub fn set_ephemeral(&mut self, is_ephemeral: bool) {
        self.is_ephemeral = is_ephemeral;
    }

    /// Returns the number of items of the table that a snapshot would contain.
    pub fn snapshot_len(&self, table: TableIndex) -> usize {
        if self.is_ephemeral && table != TableIndex::CATALOG { 0 } else { self.len(table) }
    }

    /// Starts a snapshot of the current contents, abandoning any snapshot in progress.
    pub fn begin_snapshot(&mut self) {
        self.begin_copy(CopyPurpose::Snapshot);
    }

    fn begin_copy(&mut self, purpose: CopyPurpose) {
        self.abandon_copy(purpose);
        for (index, table) in TableIndex::stored().zip(&mut self.tables) {
            // A backup stores functions separately, so it skips the catalog.
            let is_wanted = match purpose {
                CopyPurpose::Backup => index != TableIndex::CATALOG,
                _ => index == TableIndex::CATALOG || !self.is_ephemeral,
            };
            if let Some(table) = table.as_mut().filter(|_| is_wanted) {
                table.begin_copy(purpose, index);
            }
        }
    }

    /// Appends about `budget` bytes of the snapshot to `out`, as blocks of
    /// `quorate_partition::snapshot`. Returns `false` once the snapshot is complete.
    ///
    /// The budget is exceeded by at most one table segment or one large item.
    pub fn snapshot_step(&mut self, out: &mut Vec<u8>, budget: usize) -> bool {
        self.copy_some(CopyPurpose::Snapshot, out, budget)
    }

    fn copy_some(&mut self, purpose: CopyPurpose, out: &mut Vec<u8>, budget: usize) -> bool {
        let hasher = self.hasher;
        let full = out.len().saturating_add(budget.max(1));
        let tables = self.tables.iter_mut().flatten().map(Box::as_mut);
        let mut tables = tables.chain(&mut self.retired);
        tables.any(|table| table.copy_some(purpose, out, full, |key| hasher.hash(key)))
    }

    /// Abandons the snapshot in progress, if any.
    pub fn abandon_snapshot(&mut self) {
        self.abandon_copy(CopyPurpose::Snapshot);
    }

    fn abandon_copy(&mut self, purpose: CopyPurpose) {
        let tables = self.tables.iter_mut().flatten().map(Box::as_mut);
        tables.chain(&mut self.retired).for_each(|table| table.abandon_copy(purpose));
    }

    /// Returns the number of buffered bytes that writes forced the snapshot to copy early and that
    /// no step has emitted yet. A large value means that the snapshot is falling behind.
    pub fn snapshot_backlog(&self) -> usize {
        self.all_in_memory().map(|table| table.copied_ahead(CopyPurpose::Snapshot)).sum()
    }

    /// Preallocates an empty table for `items` items.
    pub fn reserve(&mut self, table: TableIndex, items: usize) {
        assert!(self.len(table) == 0, "space is reserved before insertion");
        if items > 0 {
            self.tables[table.index()] = Some(Box::new(Table::with_capacity(items)));
        }
    }

    /// Inserts an item from a snapshot, even if it has expired. Returns `false` if the key already
    /// exists.
    pub fn restore(&mut self, item: &PagedItem<'_>) -> bool {
        let &PagedItem { table, key, value, expires, last_access } = item;
        let hasher = self.hasher;
        let hash = hasher.hash(key);
        let items = self.tables[table.index()].get_or_insert_default();
        if items.find(hash, key).is_some() {
            return false;
        }
        let item = Item::of(key, value.into(), expires);
        let place = items.insert(hash, item, |key| hasher.hash(key));
        items.at(place).set_access_stats(AccessStats::at(last_access));
        if table == TableIndex::CATALOG && key == holds::KEY {
            self.set_held(true);
        }
        true
    }

    /// Visits all items of a table, including expired ones, in unspecified order.
    pub fn for_each(&self, table: TableIndex, visit: &mut dyn FnMut(ItemRef<'_>)) {
        if let Some(items) = self.table(table) {
            items.scan(0, usize::MAX, visit);
        }
    }

    /// Visits all items of a table, including expired ones, whose key hashes start with the
    /// `count`-bit prefix `bits`. Anti-entropy uses this to list the keys below a Merkle tree node.
    pub fn for_each_with_prefix(
        &self,
        table: TableIndex,
        bits: u64,
        count: u32,
        visit: &mut dyn FnMut(ItemRef<'_>),
    ) {
        let Some(items) = self.table(table) else { return };
        items.for_each_with_prefix(bits, count, &mut |item| {
            if self.hasher.hash(item.key()) >> (u64::BITS - count) == bits {
                visit(item);
            }
        });
    }

    /// Returns whether reads or active expiry have recorded expired keys since the last
    /// [`Tables::take_expired`].
    #[inline]
    pub fn has_expired(&self) -> bool {
        !self.expired.is_empty()
    }

    /// Takes the expired keys that reads or active expiry have found, sorted and without
    /// duplicates, so that the partition can log their removal.
    pub fn take_expired(&mut self) -> Vec<(TableIndex, Vec<u8>)> {
        let mut expired = std::mem::take(&mut self.expired);
        expired.sort_unstable();
        expired.dedup();
        expired
    }

    /// Takes the keys that lookups did not find since the last call. The first call enables
    /// recording. Scratch tables use this to detect that a command needed a key that was not copied
    /// into them.
    pub fn take_missed(&mut self) -> BTreeSet<(TableIndex, Vec<u8>)> {
        self.missed.replace(BTreeSet::new()).unwrap_or_default()
    }

    /// Discards the expired keys recorded so far, so that [`Tables::take_expired`] returns only
    /// those found later.
    #[inline]
    pub fn forget_expired(&mut self) {
        self.expired.clear();
    }

    /// Returns whether the key is stored, and the key or one of its hash fields was expired at
    /// `then`. The partition uses this to check whether the log's timestamp already makes an expiry
    /// final.
    pub fn was_expired(&self, table: TableIndex, key: &[u8], then: Millis) -> bool {
        let Some(items) = self.table(table) else { return false };
        let place = items.find(self.hasher.hash(key), key);
        place.is_some_and(|place| items.at(place).is_due(self.expiry_time(then)))
    }

    /// Removes the key if it is expired at `now`, or else some of its expired hash fields. Returns
    /// whether anything had expired.
    pub fn expire(&mut self, table: TableIndex, key: &[u8], now: Millis) -> bool {
        let (hash, now) = (self.hasher.hash(key), self.expiry_time(now));
        let is_eventual = self.rule(table).is_some();
        let Some(items) = self.tables[table.index()].as_deref_mut() else { return false };
        let Some(place) = items.find(hash, key) else { return false };
        let due = items.at(place).is_due(now);
        if due {
            let is_gone = !expire_fields(items, place, now);
            if is_gone {
                self.expirations += 1;
                Tables::lazy_free(&mut self.garbage, items.remove(place).take_large());
            }
            self.watches.remove(table, hash);
            self.waiters.touch(table, hash);
            if let Some(events) = &mut self.events {
                events.expire(table, key, is_gone, is_eventual);
            }
        }
        due
    }

    /// Returns how many calls to [`Tables::expire`] are needed to remove everything in the key that
    /// is expired at `now`, up to the limit for one cycle. Only a large hash needs more than one
    /// call.
    pub fn expiry_steps(&self, table: TableIndex, key: &[u8], now: Millis) -> usize {
        let place = self.table(table).and_then(|items| {
            let place = items.find(self.hasher.hash(key), key)?;
            Some(items.at(place))
        });
        match place.map(|item| item.value()) {
            Some(Value::Large(Large::Hash(fields))) => {
                let expired = fields.expired(now, FIELD_STEPS_MAX * FIELDS_EXPIRED_MAX);
                expired.div_ceil(FIELDS_EXPIRED_MAX).max(1)
            }
            _ => 1,
        }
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

    /// Overwrites a key with the given state, or removes it if the state has no value, and records
    /// the state's events. The key counts as changed even if the state is identical.
    pub fn install(&mut self, image: KeyState) {
        let KeyState { table, key, held, events } = image;
        let hash = self.hasher.hash(&key);
        self.touch(table, hash);
        if let Some(recorder) = &mut self.events {
            let events = if events.is_empty() { &[CHANGED.0][..] } else { &events };
            events.iter().for_each(|event| recorder.record(table, &key, EventCode(*event)));
        }
        let held = held.map(|held| (held.value.unpacked(self.hasher), held.expires));
        let found = self.table(table).and_then(|items| items.find(hash, &key));
        let (Some(place), Some(items)) = (found, &mut self.tables[table.index()]) else {
            if let Some((value, expires)) = held {
                self.insert(table, hash, Item::of(&key, value, expires));
            }
            return;
        };
        let large = match held {
            None => items.remove(place).take_large(),
            Some((value, expires)) => {
                let large = items.edit(place, |item| {
                    let large = item.take_large();
                    match value {
                        ValueBuf::Encoded(encoding, content) => {
                            item.set(&content, expires);
                            item.set_encoding(encoding);
                        }
                        ValueBuf::Large(value) => {
                            item.set_expires(expires);
                            item.set_large(value);
                        }
                    }
                    large
                });
                self.accesses.on_hit(table, items.at(place));
                large
            }
        };
        Tables::lazy_free(&mut self.garbage, large);
    }

    /// Returns the Redis hash stored under the key, or an empty one if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn hash(&mut self, key: KeyRef<'_>) -> Result<HashRef<'_>, WrongType> {
        let now = self.expiry_time(self.now);
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(HashRef::EMPTY), |item| HashRef::of(item.value(), now))
    }

    /// Returns the key's list, or an empty list if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn list(&mut self, key: KeyRef<'_>) -> Result<ListRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(ListRef::EMPTY), |item| ListRef::of(item.value()))
    }

    /// Returns the key's set, or an empty set if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn set(&mut self, key: KeyRef<'_>) -> Result<SetRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(SetRef::EMPTY), |item| SetRef::of(item.value()))
    }

    /// Returns the key's sorted set, or an empty one if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn sorted_set(&mut self, key: KeyRef<'_>) -> Result<SortedSetRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(SortedSetRef::EMPTY), |item| SortedSetRef::of(item.value()))
    }

    /// Returns the key's stream, or `None` if the key is absent. Unlike other collections, a stream
    /// can exist without entries.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn stream(&mut self, key: KeyRef<'_>) -> Result<Option<&Stream>, WrongType> {
        match self.get(key.table, key.hash, key.name).map(|item| item.value()) {
            None => Ok(None),
            Some(Value::Large(Large::Stream(stream))) => Ok(Some(stream)),
            Some(_) => Err(WrongType),
        }
    }

    /// Runs `change` on the key's stream. If the key is absent, the stream is created only if
    /// `change` calls `get_or_create`.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_stream<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut StreamMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::Stream, Encoding::Stream, |draft| {
            let mut stream = StreamMut::new(draft);
            let result = change(&mut stream);
            (stream.end(), result)
        })
    }

    /// Edits the key's hash, starting from an empty one if the key is absent. Removes the key if no
    /// fields remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_hash<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut HashMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::Hash, Encoding::PackedHash, |draft| {
            let mut hash = HashMut::new(draft);
            let result = change(&mut hash);
            (hash.end(), result)
        })
    }

    /// Edits the key's list, starting from an empty one if the key is absent. Removes the key if no
    /// elements remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_list<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut ListMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::List, Encoding::PackedList, |draft| {
            let mut list = ListMut::new(draft);
            let result = change(&mut list);
            (list.end(), result)
        })
    }

    /// Edits the key's set, starting from an empty one if the key is absent. Removes the key if no
    /// members remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_set<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut SetMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::Set, Encoding::IntSet, |draft| {
            let mut set = SetMut::new(draft);
            let result = change(&mut set);
            (set.end(), result)
        })
    }

    /// Edits the key's sorted set, starting from an empty one if the key is absent. Removes the key
    /// if no members remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_sorted_set<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut SortedSetMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::SortedSet, Encoding::PackedSortedSet, |draft| {
            let mut set = SortedSetMut::new(draft);
            let result = change(&mut set);
            (set.end(), result)
        })
    }

    /// Runs `change` on the key's collection of type `wanted`. If it changed, stores the result or
    /// removes the key if it is empty, and notifies watchers and blocked clients. A new collection
    /// starts in the encoding `initial`.
    fn edit<R>(
        &mut self,
        key: KeyRef<'_>,
        wanted: ValueType,
        initial: Encoding,
        change: impl FnOnce(Draft<'_>) -> (Draft<'_>, R),
    ) -> Result<R, WrongType> {
        let KeyRef { table, hash, name } = key;
        let frame = (self.thresholds, self.hasher, self.expiry_time(self.now));
        let mut packed = std::mem::take(&mut self.packed);
        packed.clear();
        let Some((items, place)) = self.hit_mut(table, hash, name) else {
            let (draft, result) = change(Draft::new(Form::Packed(initial, &mut packed), frame));
            if draft.changed && !draft.is_empty() {
                let item = match draft.form {
                    Form::Grown(large) => Item::of(name, ValueBuf::Large(large), None),
                    Form::Packed(encoding, content) => {
                        let mut item = Item::new(name, content, None);
                        item.set_encoding(encoding);
                        item
                    }
                    Form::Large(_) => unreachable!("a new collection is not stored in an item yet"),
                };
                self.insert(table, hash, item);
                self.touch(table, hash);
            }
            self.keep_packed(packed);
            return Ok(result);
        };
        let found = items.at(place);
        expect(found.encoding(), wanted)?;
        let (changed, is_empty, result);
        let mut garbage = Vec::new();
        match items.at(place).value() {
            Value::Encoded(encoding, content) => {
                packed.extend_from_slice(content);
                let (draft, made) = change(Draft::new(Form::Packed(encoding, &mut packed), frame));
                (changed, is_empty, result) = (draft.changed, draft.is_empty(), made);
                if changed && !is_empty {
                    items.edit(place, |item| match draft.form {
                        Form::Grown(large) => item.set_large(large),
                        Form::Packed(encoding, content) => item.set_encoded(encoding, content),
                        Form::Large(_) => unreachable!("a small collection is copied"),
                    });
                }
            }
            Value::Large(_) => {
                (changed, is_empty, garbage, result) = items.edit(place, |item| {
                    let Some(large) = item.large_mut() else {
                        unreachable!("the collection was just seen to be large")
                    };
                    let (draft, made) = change(Draft::new(Form::Large(large), frame));
                    (draft.changed, draft.is_empty(), draft.garbage, made)
                });
            }
        }
        if changed && is_empty {
            let large = items.remove(place).take_large();
            Tables::lazy_free(&mut self.garbage, large);
        }
        for large in garbage {
            Tables::lazy_free(&mut self.garbage, Some(large));
        }
        if changed {
            self.touch(table, hash);
        }
        self.keep_packed(packed);
        Ok(result)
    }

    /// Retains the edit buffer for reuse, unless it has grown too large.
    #[inline]
    fn keep_packed(&mut self, packed: Vec<u8>) {
        if packed.capacity() <= PACKED_BYTES_RETAINED {
            self.packed = packed;
        }
    }

    /// Prefetches the cell at which a lookup of `hash` starts.
    #[inline]
    pub fn prefetch_slot(&self, table: TableIndex, hash: u64) {
        if let Some(items) = self.table(table) {
            items.prefetch_slot(hash);
        }
    }

    /// Prefetches the item that most likely matches `hash`. Call it a few keys after
    /// [`Tables::prefetch_slot`], so that the cell has arrived in the cache.
    #[inline]
    pub fn prefetch_item(&self, table: TableIndex, hash: u64) {
        if let Some(items) = self.table(table) {
            items.prefetch_item(hash);
        }
    }

    /// Prefetches the item's collection. Call it after [`Tables::prefetch_item`].
    #[inline]
    pub fn prefetch_value(&self, table: TableIndex, hash: u64) {
        if let Some(items) = self.table(table) {
            items.prefetch_value(hash);
        }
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
        let Some(items) = self.table(table) else { return 0 };
        let now = self.expiry_time(self.now);
        items.scan(cursor, budget, &mut |item| {
            if !item.is_expired(now) {
                visit(item);
            }
        })
    }

    /// Returns an unexpired item, selected roughly uniformly by the 64 random bits in `random`.
    pub fn pick(&self, table: TableIndex, random: u64) -> Option<ItemRef<'_>> {
        self.table(table)?.pick(random, |item| !item.is_expired(self.expiry_time(self.now)))
    }

    /// Runs one step of active expiry: scans like [`Tables::scan`] and records the expired keys for
    /// [`Tables::take_expired`].
    pub fn sweep(&mut self, table: TableIndex, cursor: u64, budget: usize) -> u64 {
        let Some(items) = self.tables[table.index()].as_deref() else { return 0 };
        if items.volatile() == 0 || self.is_held() {
            return 0;
        }
        items.scan(cursor, budget, &mut |item| {
            if item.is_due(self.now) {
                record_expired(&mut self.expired, table, item.key());
            }
        })
    }
}

/// Removes some expired fields of a hash. Returns `false` if the key itself has expired or has no
/// live fields.
#[cold]
fn expire_fields(items: &mut Table, place: CellPosition, now: Millis) -> bool {
    if items.at(place).is_expired(now) {
        return false;
    }
    items.edit(place, |item| {
        let Some(Large::Hash(fields)) = item.large_mut() else { return true };
        fields.expire(now, FIELDS_EXPIRED_MAX);
        fields.has_live(now)
    })
}

/// Returns whether an item with expired content is a hash that still has live fields.
#[cold]
fn has_live(item: ItemRef<'_>, now: Millis) -> bool {
    match item.value() {
        Value::Large(Large::Hash(fields)) => !item.is_expired(now) && fields.has_live(now),
        _ => false,
    }
}

/// Adds an expired key to the list of keys whose removal must be logged, unless the list is full.
#[cold]
fn record_expired(expired: &mut Vec<(TableIndex, Vec<u8>)>, table: TableIndex, key: &[u8]) {
    if expired.len() < EXPIRED_NOTED_MAX {
        expired.push((table, key.to_vec()));
    }
}

#[cfg(test)]
mod tests;
