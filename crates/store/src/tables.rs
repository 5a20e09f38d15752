//! The tables of one partition: what its operations read and write.
//!
//! [`Tables`] adds two things to a [`Table`]: there are [`STORED_TABLES`] of them, each made when first
//! written to, and items *expire*.
//!
//! Time is an argument, and expiry is decided where it can be logged. An operation that writes
//! runs at the stamp in its log entry, the same on every replica, so it may remove what it finds
//! expired: everybody removes it at the same place of the log. An operation that reads is not
//! logged, so it must not change anything: it hides what it finds expired and notes the key
//! ([`Tables::take_expired`]), so that the partition logs a removal ([`Tables::expire`]).
//!
//! An item expires *at* its expiry: it is there at the millisecond before. Fields of hashes expire in
//! the same way: who meets a hash with expired fields removes some of them or notes the key, and sees
//! none of them.

mod backup;
mod expiries;
mod made;
mod scratch;
mod verification;

use crate::collection::{Draft, Form, Thresholds, expect};
use crate::eventual::copy::EventualCopy;
use crate::eventual::record::SiblingRule;
use crate::hash::{HashMut, HashRef};
use crate::item::Item;
pub use crate::item::ItemRef;
use crate::key_state::{HeldValue, KeyState};
use crate::large::Large;
use crate::list::{ListMut, ListRef};
use crate::news::{CHANGED, EventCode, KeyNews};
use crate::pages::PagedItem;
use crate::set::{SetMut, SetRef};
use crate::sorted_set::{SortedSetMut, SortedSetRef};
use crate::stream::{Stream, StreamMut};
use crate::table::{CellPlace, Purpose, Table};
pub use crate::value::{Encoding, ValueBuf};
use crate::value::{Value, ValueType, WrongType};
use crate::waiters::{Stand, Waiters};
use crate::watches::Watches;
use backup::Backups;
pub use backup::Begun;
pub use expiries::Expiries;
use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;
use quorate_base::ids::{Millis, STORED_TABLES, TableIndex};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::OnceLock;
use verification::Verification;
pub use verification::Verified;

/// Whether an operation may change what it touches. `Write` is the greater claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// Looks only.
    Read,
    /// May change.
    Write,
}

/// At most so many expired fields of a hash are removed at a time, which takes less than a
/// millisecond; the others are hidden until they are.
const FIELDS_EXPIRED_MAX: usize = 1024;
/// So often it is done in a cycle of active expiry.
const FIELD_STEPS_MAX: usize = 8;

/// At most so many expired keys are noted at a time; the others are met again.
pub const EXPIRED_NOTED_MAX: usize = 1024;

/// The hash that places a key inside its table: foldhash, seeded.
///
/// It is independent of the hash that chose the partition, on which all keys of a partition agree
/// to some extent. Its seed is the cluster's: the hash of a key travels with an operation, and a
/// scan's cursor is a place in the order of hashes.
#[derive(Clone, Copy, Debug)]
pub struct KeyHasher {
    seed: u64,
    /// Drawn from the seed too: with foldhash's fixed constants a client could make keys that
    /// collide under every seed.
    shared: &'static SharedSeed,
}

impl KeyHasher {
    /// The hash function of this seed. Made once and copied: its few words live as long as the
    /// process.
    pub fn new(seed: u64) -> KeyHasher {
        KeyHasher { seed, shared: Box::leak(Box::new(SharedSeed::from_u64(seed))) }
    }

    /// A hash function that is the same everywhere: for digests and checks, where no client chooses
    /// what collides.
    pub fn unseeded() -> KeyHasher {
        static UNSEEDED: OnceLock<KeyHasher> = OnceLock::new();
        *UNSEEDED.get_or_init(|| KeyHasher::new(0))
    }

    /// The key's hash.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.seed, self.shared);
        hasher.write(key);
        hasher.finish()
    }
}

/// A key of a table, with its placing hash.
#[derive(Clone, Copy, Debug)]
pub struct KeyRef<'k> {
    /// The table.
    pub table: TableIndex,
    /// The placing hash.
    pub hash: u64,
    /// The key.
    pub name: &'k [u8],
}

/// How a put treats the expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expires {
    /// The item has none.
    Never,
    /// The item keeps the one it has, if any.
    Keep,
    /// The item expires at this moment.
    At(Millis),
}

/// The tables of one partition.
pub struct Tables {
    tables: [Option<Box<Table>>; STORED_TABLES],
    hasher: KeyHasher,
    now: Millis,
    /// The second of `now`, as items note when they are used.
    second: u32,
    /// Items removed because their time had come.
    expirations: u64,
    /// Keys that reads looked for and found, and those they did not.
    hits: u64,
    misses: u64,
    access: Access,
    /// Keys that reads have found expired.
    expired: Vec<(TableIndex, Vec<u8>)>,
    /// Keys that were looked for and not found, where they are noted.
    missed: Option<BTreeSet<(TableIndex, Vec<u8>)>>,
    watches: Watches,
    waiters: Waiters,
    /// Tables that were cleared: to be copied to the end, and freed in steps.
    retired: Vec<Table>,
    backups: Backups,
    /// Up to where collections are small.
    thresholds: Thresholds,
    /// Recycled: a small collection while it is edited.
    packed: Vec<u8>,
    /// Large collections that were deleted, to be freed in steps.
    remains: Vec<Large>,
    /// What happens to keys, while anyone wants to hear of it.
    news: Option<Box<KeyNews>>,
    /// What is known of eventual tables, if some are here.
    eventual: Option<Box<EventualCopy>>,
    /// How often dice were thrown for what reads.
    thrown: u64,
    /// A digest that is being made, and the latest.
    verification: Option<Verification>,
    verified: Option<Verified>,
    replays_legacy_entry: bool,
}

/// A table that is cleared with no more items is freed at once.
const CLEARED_ITEMS_MAX: usize = 1024;
/// A deleted collection that takes less is freed at once.
const REMAINS_BYTES_MIN: usize = 64 << 10;
/// Bytes that are kept for small collections to be edited in.
const PACKED_BYTES_KEPT: usize = 64 << 10;

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let items: usize = TableIndex::all().map(|table| self.len(table)).sum();
        f.debug_struct("Tables").field("items", &items).finish_non_exhaustive()
    }
}

impl Tables {
    /// Empty tables.
    pub fn new(hasher: KeyHasher) -> Tables {
        Tables {
            tables: [const { None }; STORED_TABLES],
            hasher,
            now: Millis(0),
            second: 0,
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
            remains: Vec::new(),
            news: None,
            eventual: None,
            thrown: 0,
            replays_legacy_entry: false,
            verification: None,
            verified: None,
        }
    }

    /// Returns whether the running command comes from a log entry of the previous version.
    ///
    /// Such a command may have been acknowledged, so a limit that was added later must not reject it.
    pub fn replays_legacy_entry(&self) -> bool {
        self.replays_legacy_entry
    }

    /// Sets the result of [`Tables::replays_legacy_entry`].
    #[inline]
    pub fn set_replays_legacy_entry(&mut self, is_legacy: bool) {
        self.replays_legacy_entry = is_legacy;
    }

    /// Some of the tables are a copy of eventual ones.
    pub fn set_eventual(&mut self, copy: EventualCopy) {
        self.eventual = Some(Box::new(copy));
    }

    /// What is known of eventual tables, to be put back when it was used.
    pub fn eventual_mut(&mut self) -> &mut Option<Box<EventualCopy>> {
        &mut self.eventual
    }

    /// What is known of eventual tables.
    pub fn eventual(&self) -> Option<&EventualCopy> {
        self.eventual.as_deref()
    }

    /// How many tombstones the table holds.
    pub fn deleted(&self, table: TableIndex) -> usize {
        self.eventual.as_ref().map_or(0, |copy| copy.deleted(table))
    }

    /// How concurrent writes are shown, if the table is eventual.
    #[inline]
    pub fn rule(&self, table: TableIndex) -> Option<SiblingRule> {
        self.eventual.as_ref().and_then(|copy| *copy.rules.get(table.index())?)
    }

    /// Up to where collections are small from now on.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.thresholds = thresholds;
    }

    /// Up to where collections are small.
    pub fn thresholds(&self) -> Thresholds {
        self.thresholds
    }

    /// Keeps a deleted collection to be freed in steps, if that takes long.
    #[inline]
    fn bury(remains: &mut Vec<Large>, large: Option<Box<Large>>) {
        let large = large.filter(|large| large.bytes() >= REMAINS_BYTES_MIN);
        remains.extend(large.map(|large| *large));
    }

    /// Frees some of what was deleted: parts of large collections, and of tables; false if nothing is
    /// left that can be freed now.
    pub fn free_some(&mut self) -> bool {
        if let Some(large) = self.remains.last_mut() {
            if !large.shrink() {
                self.remains.pop();
            }
            return true;
        }
        let Some(at) = self.retired.iter().position(|table| !table.is_copied()) else {
            return false;
        };
        let remains = &mut self.remains;
        if !self.retired[at].shrink(|large| Tables::bury(remains, Some(large))) {
            self.retired.swap_remove(at);
        }
        true
    }

    /// Keys that clients watch; to be set anew when a life of the node begins.
    pub fn watches_mut(&mut self) -> &mut Watches {
        &mut self.watches
    }

    /// The same, to look at.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Adds a watcher of the key and tells the key's version; none if too many keys are watched.
    pub fn watch(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<u64> {
        if self.watches.is_full() && self.watches.version(table, hash).is_none() {
            return None;
        }
        let expired = self.is_expired(table, hash, key, self.now);
        Some(self.watches.watch(table, hash, expired, self.now))
    }

    /// Whether the key is what it was when its watcher was told `version`: not written to since,
    /// and not expired at `now` unless it was so then.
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

    /// Whether a watched key's item is there, and has expired by `now` without its watchers
    /// knowing it.
    pub(crate) fn has_expired_unseen(
        &self,
        (table, key): (TableIndex, &[u8]),
        now: Millis,
    ) -> bool {
        let hash = self.hasher.hash(key);
        self.is_expired(table, hash, key, now) && !self.watches.knows_expired(table, hash)
    }

    /// Whether the key's item is there, and it or something of it is expired at `now`.
    fn is_expired(&self, table: TableIndex, hash: u64, key: &[u8], now: Millis) -> bool {
        let Some(items) = self.table(table) else { return false };
        items.find(hash, key).is_some_and(|place| items.at(place).is_due(now))
    }

    /// Clients that wait for something to come into a key; to be set anew when an office begins.
    pub fn waiters_mut(&mut self) -> &mut Waiters {
        &mut self.waiters
    }

    /// The same, to look at.
    #[inline]
    pub fn waiters(&self) -> &Waiters {
        &self.waiters
    }

    /// Tells clients that wait for keys which have come to hold something: `available` says how
    /// many elements there are for what one wants.
    pub fn serve_waiters(&mut self, available: impl Fn(&mut Tables, Stand<'_>) -> usize) {
        let now = self.now;
        let mut waiters = std::mem::take(&mut self.waiters);
        waiters.serve(now, |stand| available(self, stand));
        self.waiters = waiters;
    }

    /// Notes that the key changes, for those who watch it or wait for it.
    #[inline]
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        if !self.watches.is_empty() {
            self.watches.touch(table, hash);
        }
        self.waiters.touch(table, hash);
        if let Some(news) = &mut self.news {
            news.touch(table, hash);
        }
    }

    /// Notes what happens to keys from now on, or does no more.
    pub fn hear(&mut self, heard: bool) {
        if heard != self.is_heard() {
            self.news = heard.then(Box::default);
        }
    }

    /// Whether it is noted what happens to keys.
    #[inline]
    pub fn is_heard(&self) -> bool {
        self.news.is_some()
    }

    /// What is noted.
    #[inline]
    pub fn news_mut(&mut self) -> Option<&mut KeyNews> {
        self.news.as_deref_mut()
    }

    /// Whether the operation under way has changed a key, if that is noted.
    pub fn has_touched(&self, table: TableIndex, hash: u64) -> bool {
        self.news.as_ref().is_some_and(|news| news.has_touched(table, hash))
    }

    /// Whether anything is noted.
    #[inline]
    pub fn has_news(&self) -> bool {
        self.news.as_ref().is_some_and(|news| !news.is_empty())
    }

    /// Whether the key is there, and not expired at `now`. Nothing is used, noted or removed.
    pub fn has_key(&self, table: TableIndex, key: &[u8], now: Millis) -> bool {
        let Some(items) = self.table(table) else { return false };
        let place = items.find(self.hasher.hash(key), key);
        place.is_some_and(|place| !items.at(place).is_due(now) || has_live(items.at(place), now))
    }

    /// Dice (64 bits) for what is only read: a replica throws its own.
    pub fn throw(&mut self) -> u64 {
        self.thrown += 1;
        let moment = [self.thrown.to_le_bytes(), self.now.0.to_le_bytes()];
        self.hasher.hash(moment.as_flattened())
    }

    /// The hash that places the keys.
    #[inline]
    pub fn hasher(&self) -> KeyHasher {
        self.hasher
    }

    /// Sets the moment and the access of the operation about to run.
    #[inline]
    pub fn begin(&mut self, now: Millis, access: Access) {
        self.now = now;
        self.second = (now.0 / 1000) as u32;
        self.access = access;
    }

    /// The moment of the operation that runs.
    #[inline]
    pub fn now(&self) -> Millis {
        self.now
    }

    #[inline]
    fn table(&self, table: TableIndex) -> Option<&Table> {
        self.tables[table.index()].as_deref()
    }

    /// The key's table and place, if it is there and not expired; removes or notes it if it is.
    #[inline]
    fn live(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPlace)> {
        let reads = u64::from(self.access == Access::Read);
        let is_eventual = self.news.is_some() && self.rule(table).is_some();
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
                && let Some(news) = &mut self.news
            {
                news.miss(table, key);
            }
            return None;
        };
        if !items.at(place).is_due(self.now) {
            self.hits += reads;
            return Some((items, place));
        }
        let left = match self.access {
            Access::Write => {
                let left = expire_fields(items, place, self.now);
                if left {
                    self.watches.remove(table, hash);
                } else {
                    self.expirations += 1;
                    Tables::bury(&mut self.remains, items.remove(place).take_large());
                    self.watches.remove(table, hash);
                }
                self.waiters.touch(table, hash);
                if let Some(news) = &mut self.news {
                    news.expire(table, key, !left, is_eventual);
                }
                left
            }
            Access::Read => {
                note(&mut self.expired, table, key);
                if let Some(news) = &mut self.news {
                    // Who has a copy of it hears of that no later than this client.
                    news.see_expired(table, key);
                }
                has_live(items.at(place), self.now)
            }
        };
        self.hits += if left { reads } else { 0 };
        self.misses += if left { 0 } else { reads };
        left.then_some((items, place))
    }

    /// As [`Tables::live`], for those who change what they find.
    #[inline]
    fn live_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPlace)> {
        assert!(self.access == Access::Write, "an operation that reads does not write");
        self.live(table, hash, key)
    }

    /// Puts an item whose key is not there.
    #[inline]
    fn insert(&mut self, table: TableIndex, hash: u64, item: Item) -> (&mut Table, CellPlace) {
        let items = self.tables[table.index()].get_or_insert_default();
        let hasher = self.hasher;
        let place = items.insert(hash, item, |key| hasher.hash(key));
        items.use_at(place, self.second);
        (items, place)
    }

    /// What the key holds. It is used now: the moment of the last use is the one thing that reads
    /// change, each replica for itself.
    #[inline]
    pub fn get(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let second = self.second;
        let (items, place) = self.live(table, hash, key)?;
        items.use_at(place, second);
        Some(items.at(place))
    }

    /// What the key holds, for those who look without using it.
    #[inline]
    pub fn peek(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let (items, place) = self.live(table, hash, key)?;
        Some(items.at(place))
    }

    /// How many bytes the key's value has, about as many if it is a collection, 0 if there is none: nothing is used, noted or removed.
    #[inline]
    pub fn value_bytes(&self, table: TableIndex, hash: u64, key: &[u8]) -> usize {
        let Some(items) = self.table(table) else { return 0 };
        items.find(hash, key).map_or(0, |place| items.at(place).value().bytes())
    }

    /// The string that the key holds, expired or not; empty if there is none.
    pub fn content(&self, key: KeyRef<'_>) -> &[u8] {
        let items = self.table(key.table);
        let place = items.and_then(|items| Some((items, items.find(key.hash, key.name)?)));
        place.map_or(&[], |(items, place)| items.at(place).value().content())
    }

    /// A key with its hash.
    pub fn key<'k>(&self, table: TableIndex, name: &'k [u8]) -> KeyRef<'k> {
        KeyRef { table, hash: self.hasher.hash(name), name }
    }

    /// How many elements the key's value has if it is a large collection; else 0.
    pub fn value_elements(&self, table: TableIndex, hash: u64, key: &[u8]) -> usize {
        let place = self.table(table).and_then(|items| Some((items, items.find(hash, key)?)));
        match place.map(|(items, place)| items.at(place).value()) {
            Some(Value::Large(large)) => large.len(),
            _ => 0,
        }
    }

    /// Sets the second in which the key was last used.
    pub fn set_used(&mut self, table: TableIndex, hash: u64, key: &[u8], second: u32) {
        if let Some((items, place)) = self.live(table, hash, key) {
            items.use_at(place, second);
        }
    }

    /// Exchanges two tables. A watched key changes if there is something under its name in either.
    pub fn swap(&mut self, one: TableIndex, other: TableIndex) {
        assert!(self.access == Access::Write, "an operation that reads does not write");
        for table in [one, other] {
            // As in Redis, what is there in either has changed in both.
            for hash in self.watches.watched(table) {
                if one != other && (self.holds(one, hash) || self.holds(other, hash)) {
                    self.watches.touch(table, hash);
                }
            }
            self.waiters.touch_all(table);
            if let Some(news) = &mut self.news {
                news.tell_all(table);
            }
        }
        self.tables.swap(one.index(), other.index());
    }

    /// Whether a table has an item whose key has this hash.
    fn holds(&self, table: TableIndex, hash: u64) -> bool {
        let is_it = |key: &[u8]| self.hasher.hash(key) == hash;
        self.table(table).is_some_and(|items| items.holds(hash, is_it))
    }

    /// How many items were removed because their time had come.
    #[inline]
    pub fn expirations(&self) -> u64 {
        self.expirations
    }

    /// Keys that operations which only read have found.
    #[inline]
    pub fn hits(&self) -> u64 {
        self.hits
    }

    /// Keys that they looked for and did not find.
    #[inline]
    pub fn misses(&self) -> u64 {
        self.misses
    }

    /// Gives the key a value.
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
        let second = self.second;
        let Some((items, place)) = self.live_mut(table, hash, key) else {
            self.insert(table, hash, Item::new(key, value, fresh));
            return;
        };
        let expires = match expires {
            Expires::Keep => items.at(place).expires(),
            Expires::Never | Expires::At(_) => fresh,
        };
        if items.overwrite(place, value, expires) {
            items.use_at(place, second);
            return;
        }
        let item = Item::new(key, value, expires);
        let mut old = items.edit(place, |old| std::mem::replace(old, item));
        items.use_at(place, second);
        Tables::bury(&mut self.remains, old.take_large());
    }

    /// Gives the key a string that is encoded so. It may have expired already: what is deleted in an eventual
    /// table stays until the watermark covers it.
    pub fn put_encoded(
        &mut self,
        key: KeyRef<'_>,
        (encoding, value): (Encoding, &[u8]),
        expires: Option<Millis>,
    ) {
        let KeyRef { table, hash, name } = key;
        self.touch(table, hash);
        let second = self.second;
        let Some((items, place)) = self.live_mut(table, hash, name) else {
            let mut item = Item::new(name, value, expires);
            item.set_encoding(encoding);
            self.insert(table, hash, item);
            return;
        };
        items.edit(place, |item| {
            item.set(value, expires);
            item.set_encoding(encoding);
        });
        items.use_at(place, second);
    }

    /// Gives the key a value of any type.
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

    /// Says how the key's value is encoded, where it is not as it was given.
    pub fn set_encoding(&mut self, table: TableIndex, hash: u64, key: &[u8], encoding: Encoding) {
        if let Some((items, place)) = self.live_mut(table, hash, key) {
            items.edit(place, |item| item.set_encoding(encoding));
        }
    }

    /// Appends to the key's value, made if absent; keeps the expiry; returns the new length.
    pub fn append(&mut self, table: TableIndex, hash: u64, key: &[u8], suffix: &[u8]) -> usize {
        self.touch(table, hash);
        let Some((items, place)) = self.live_mut(table, hash, key) else {
            self.insert(table, hash, Item::new(key, suffix, None));
            return suffix.len();
        };
        items.edit(place, |item| item.append(suffix))
    }

    /// The key's value, made if absent and cut or extended with zeros to `len` bytes, to be
    /// written to; keeps the expiry.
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

    /// Replaces the key's expiry; false if the key is absent.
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

    /// Moves the key's expiry, if it has one, from the time of one clock to that of another: it is
    /// as far from `to` as it was from `from`. That is no change.
    pub fn rebase(&mut self, table: TableIndex, key: &[u8], from: Millis, to: Millis) {
        let hash = self.hasher.hash(key);
        let Some(items) = self.tables[table.index()].as_deref_mut() else { return };
        let Some(place) = items.find(hash, key) else { return };
        if let Some(expires) = items.at(place).expires() {
            let moved = expires.0.saturating_add(to.0).saturating_sub(from.0);
            let moved = Millis(moved).min(Millis::LATEST);
            items.edit(place, |item| item.set_expires(Some(moved)));
        }
    }

    /// Removes the key; false if it was absent.
    pub fn remove(&mut self, table: TableIndex, hash: u64, key: &[u8]) -> bool {
        let Some((items, place)) = self.live_mut(table, hash, key) else { return false };
        let large = items.remove(place).take_large();
        Tables::bury(&mut self.remains, large);
        self.touch(table, hash);
        true
    }

    /// Removes all keys of the table.
    pub fn clear(&mut self, table: TableIndex) {
        assert!(self.access == Access::Write, "an operation that reads does not write");
        for hash in self.watches.watched(table) {
            if self.holds(table, hash) {
                self.watches.remove(table, hash);
            }
        }
        self.waiters.touch_all(table);
        if let Some(news) = &mut self.news {
            news.tell_all(table);
        }
        let cleared = self.tables[table.index()].take();
        let stays = |table: &Table| table.is_copied() || table.len() > CLEARED_ITEMS_MAX;
        self.retired.extend(cleared.map(|table| *table).filter(stays));
    }

    /// Removes all keys of all tables. This is the only way to clear an eventual table.
    pub fn clear_all(&mut self) {
        TableIndex::all().for_each(|table| self.clear(table));
        if let Some(copy) = &mut self.eventual {
            copy.flush();
        }
    }

    /// How many items the table holds, those included that are expired and not removed yet.
    #[inline]
    pub fn len(&self, table: TableIndex) -> usize {
        self.table(table).map_or(0, Table::len)
    }

    /// How many items the eventual tables hold, deleted keys included.
    pub fn eventual_len(&self) -> usize {
        TableIndex::all()
            .filter(|table| self.rule(*table).is_some())
            .map(|table| self.len(table))
            .sum()
    }

    /// How many of them have an expiry.
    #[inline]
    pub fn volatile(&self, table: TableIndex) -> usize {
        self.table(table).map_or(0, Table::volatile)
    }

    /// The memory held by all tables: items as allocated, what finds them, and the keys that
    /// clients watch or wait for.
    pub fn bytes(&self) -> usize {
        let remains: usize = self.remains.iter().map(|large| large.bytes()).sum();
        self.held().map(Table::bytes).sum::<usize>()
            + self.watches.bytes()
            + self.waiters.bytes()
            + remains
    }

    /// All tables in memory.
    fn held(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter().flatten().map(Box::as_ref).chain(&self.retired)
    }

    /// Begins a snapshot of what the tables hold now. One that is under way is given up.
    pub fn begin_snapshot(&mut self) {
        self.begin_copy(Purpose::Snapshot);
    }

    fn begin_copy(&mut self, purpose: Purpose) {
        self.abandon_copy(purpose);
        for (index, table) in TableIndex::stored().zip(&mut self.tables) {
            // A backup has the functions by themselves.
            let is_wanted = index != TableIndex::CATALOG || !matches!(purpose, Purpose::Backup);
            if let Some(table) = table.as_mut().filter(|_| is_wanted) {
                table.begin_copy(purpose, index);
            }
        }
    }

    /// Appends some of the snapshot to `out`, as blocks of `quorate_partition::snapshot`; false once
    /// it is complete. `budget` is the bytes to append, which are exceeded by no more than a part
    /// of a table or a single large item.
    pub fn snapshot_step(&mut self, out: &mut Vec<u8>, budget: usize) -> bool {
        self.copy_some(Purpose::Snapshot, out, budget)
    }

    fn copy_some(&mut self, purpose: Purpose, out: &mut Vec<u8>, budget: usize) -> bool {
        let hasher = self.hasher;
        let full = out.len().saturating_add(budget.max(1));
        let tables = self.tables.iter_mut().flatten().map(Box::as_mut);
        let mut tables = tables.chain(&mut self.retired);
        tables.any(|table| table.copy_some(purpose, out, full, |key| hasher.hash(key)))
    }

    /// Gives up the snapshot, if one is under way.
    pub fn abandon_snapshot(&mut self) {
        self.abandon_copy(Purpose::Snapshot);
    }

    fn abandon_copy(&mut self, purpose: Purpose) {
        let tables = self.tables.iter_mut().flatten().map(Box::as_mut);
        tables.chain(&mut self.retired).for_each(|table| table.abandon_copy(purpose));
    }

    /// Bytes that a snapshot has had to copy ahead of its steps: it falls behind the writes.
    pub fn snapshot_backlog(&self) -> usize {
        self.held().map(|table| table.copied_ahead(Purpose::Snapshot)).sum()
    }

    /// Makes room for so many items in a table that holds none.
    pub fn reserve(&mut self, table: TableIndex, items: usize) {
        assert!(self.len(table) == 0, "room is made before anything moves in");
        if items > 0 {
            self.tables[table.index()] = Some(Box::new(Table::with_room(items)));
        }
    }

    /// Puts an item as a snapshot holds it, expired or not; false if its key is there.
    pub fn restore(&mut self, item: &PagedItem<'_>) -> bool {
        let &PagedItem { table, key, value, expires, used } = item;
        let hasher = self.hasher;
        let hash = hasher.hash(key);
        let items = self.tables[table.index()].get_or_insert_default();
        if items.find(hash, key).is_some() {
            return false;
        }
        let item = Item::of(key, value.into(), expires);
        let place = items.insert(hash, item, |key| hasher.hash(key));
        items.use_at(place, used);
        true
    }

    /// Visits all items of a table, expired ones too, in no order that means anything.
    pub fn for_each(&self, table: TableIndex, visit: &mut dyn FnMut(ItemRef<'_>)) {
        if let Some(items) = self.table(table) {
            items.scan(0, usize::MAX, visit);
        }
    }

    /// Visits all items of a table whose placing hashes begin with these bits.
    pub fn beginning(
        &self,
        table: TableIndex,
        bits: u64,
        count: u32,
        visit: &mut dyn FnMut(ItemRef<'_>),
    ) {
        let Some(items) = self.table(table) else { return };
        items.beginning(bits, count, &mut |item| {
            if self.hasher.hash(item.key()) >> (u64::BITS - count) == bits {
                visit(item);
            }
        });
    }

    /// Whether reads have found expired items since [`Tables::take_expired`].
    #[inline]
    pub fn has_expired(&self) -> bool {
        !self.expired.is_empty()
    }

    /// The keys that reads have found expired, each once, in order.
    pub fn take_expired(&mut self) -> Vec<(TableIndex, Vec<u8>)> {
        let mut expired = std::mem::take(&mut self.expired);
        expired.sort_unstable();
        expired.dedup();
        expired
    }

    /// The keys that were looked for and not found since this was last asked. From the first time on
    /// they are noted: for tables that hold a few keys of many.
    pub fn take_missed(&mut self) -> BTreeSet<(TableIndex, Vec<u8>)> {
        self.missed.replace(BTreeSet::new()).unwrap_or_default()
    }

    /// Forgets what earlier reads have found expired: [`Tables::take_expired`] tells of later ones.
    #[inline]
    pub fn forget_expired(&mut self) {
        self.expired.clear();
    }

    /// Whether the key is there, and it or something of it was expired at `then`.
    pub fn was_expired(&self, table: TableIndex, key: &[u8], then: Millis) -> bool {
        let Some(items) = self.table(table) else { return false };
        let place = items.find(self.hasher.hash(key), key);
        place.is_some_and(|place| items.at(place).is_due(then))
    }

    /// Removes the key if it is expired at `now`, or some of the fields of its hash that are; whether
    /// there was anything to remove.
    pub fn expire(&mut self, table: TableIndex, key: &[u8], now: Millis) -> bool {
        let hash = self.hasher.hash(key);
        let is_eventual = self.rule(table).is_some();
        let Some(items) = self.tables[table.index()].as_deref_mut() else { return false };
        let Some(place) = items.find(hash, key) else { return false };
        let due = items.at(place).is_due(now);
        if due {
            let is_gone = !expire_fields(items, place, now);
            if is_gone {
                self.expirations += 1;
                Tables::bury(&mut self.remains, items.remove(place).take_large());
            }
            self.watches.remove(table, hash);
            self.waiters.touch(table, hash);
            if let Some(news) = &mut self.news {
                news.expire(table, key, is_gone, is_eventual);
            }
        }
        due
    }

    /// How often a key is to be expired at `now` until nothing of it is, or a cycle has had enough: fields
    /// of a large hash go in steps.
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

    /// The key's state as of [`Tables::begin`].
    pub fn image(&mut self, table: TableIndex, key: &[u8]) -> KeyState {
        let held = self.copy(self.key(table, key));
        KeyState { table, key: key.to_vec(), held, events: Vec::new() }
    }

    /// A copy of what the key holds as of [`Tables::begin`].
    pub fn copy(&mut self, key: KeyRef<'_>) -> Option<HeldValue> {
        let item = self.peek(key.table, key.hash, key.name)?;
        Some(HeldValue { value: item.value().into(), expires: item.expires() })
    }

    /// Gives the key the state of the image, whatever it was. It counts as changed, even by its own
    /// image.
    pub fn install(&mut self, image: KeyState) {
        let KeyState { table, key, held, events } = image;
        let hash = self.hasher.hash(&key);
        self.touch(table, hash);
        if let Some(news) = &mut self.news {
            let events = if events.is_empty() { &[CHANGED.0][..] } else { &events };
            events.iter().for_each(|event| news.tell(table, &key, EventCode(*event)));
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
                items.use_at(place, self.second);
                large
            }
        };
        Tables::bury(&mut self.remains, large);
    }

    /// The hash that the key holds, empty if there is none.
    ///
    /// # Errors
    /// When it holds something else.
    #[inline]
    pub fn hash(&mut self, key: KeyRef<'_>) -> Result<HashRef<'_>, WrongType> {
        let now = self.now;
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(HashRef::EMPTY), |item| HashRef::of(item.value(), now))
    }

    /// The list that the key holds, empty if there is none.
    ///
    /// # Errors
    /// When it holds something else.
    #[inline]
    pub fn list(&mut self, key: KeyRef<'_>) -> Result<ListRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(ListRef::EMPTY), |item| ListRef::of(item.value()))
    }

    /// The set that the key holds, empty if there is none.
    ///
    /// # Errors
    /// When it holds something else.
    #[inline]
    pub fn set(&mut self, key: KeyRef<'_>) -> Result<SetRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(SetRef::EMPTY), |item| SetRef::of(item.value()))
    }

    /// The sorted set that the key holds, empty if there is none.
    ///
    /// # Errors
    /// When it holds something else.
    #[inline]
    pub fn sorted_set(&mut self, key: KeyRef<'_>) -> Result<SortedSetRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(SortedSetRef::EMPTY), |item| SortedSetRef::of(item.value()))
    }

    /// The stream that the key holds. One without entries is not the same as none.
    ///
    /// # Errors
    /// When it holds something else.
    #[inline]
    pub fn stream(&mut self, key: KeyRef<'_>) -> Result<Option<&Stream>, WrongType> {
        match self.get(key.table, key.hash, key.name).map(|item| item.value()) {
            None => Ok(None),
            Some(Value::Large(Large::Stream(stream))) => Ok(Some(stream)),
            Some(_) => Err(WrongType),
        }
    }

    /// Edits the stream that the key holds, or makes one.
    ///
    /// # Errors
    /// When the key holds something else.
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

    /// Edits the hash that the key holds, an empty one if there is none; one that is left without
    /// fields goes.
    ///
    /// # Errors
    /// When the key holds something else.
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

    /// Edits the list that the key holds, an empty one if there is none; one that is left without
    /// elements goes.
    ///
    /// # Errors
    /// When the key holds something else.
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

    /// Edits the set that the key holds, an empty one if there is none; one that is left without
    /// members goes.
    ///
    /// # Errors
    /// When the key holds something else.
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

    /// Edits the sorted set that the key holds, an empty one if there is none; one that is left without
    /// members goes.
    ///
    /// # Errors
    /// When the key holds something else.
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

    /// Edits a collection of a type, whose small form `begins` so.
    fn edit<R>(
        &mut self,
        key: KeyRef<'_>,
        wanted: ValueType,
        begins: Encoding,
        change: impl FnOnce(Draft<'_>) -> (Draft<'_>, R),
    ) -> Result<R, WrongType> {
        let KeyRef { table, hash, name } = key;
        let frame = (self.thresholds, self.hasher, self.now);
        let second = self.second;
        let mut packed = std::mem::take(&mut self.packed);
        packed.clear();
        let Some((items, place)) = self.live_mut(table, hash, name) else {
            let (draft, result) = change(Draft::new(Form::Packed(begins, &mut packed), frame));
            if draft.changed && !draft.is_empty() {
                let item = match draft.form {
                    Form::Grown(large) => Item::of(name, ValueBuf::Large(large), None),
                    Form::Packed(encoding, content) => {
                        let mut item = Item::new(name, content, None);
                        item.set_encoding(encoding);
                        item
                    }
                    Form::Large(_) => unreachable!("a collection that is new lies in no item"),
                };
                self.insert(table, hash, item);
                self.touch(table, hash);
            }
            self.keep_packed(packed);
            return Ok(result);
        };
        let found = items.at(place);
        expect(found.encoding(), wanted)?;
        items.use_at(place, second);
        let (changed, is_empty, result);
        let mut remains = Vec::new();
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
                (changed, is_empty, remains, result) = items.edit(place, |item| {
                    let Some(large) = item.large_mut() else {
                        unreachable!("the collection was just seen to be large")
                    };
                    let (draft, made) = change(Draft::new(Form::Large(large), frame));
                    (draft.changed, draft.is_empty(), draft.remains, made)
                });
            }
        }
        if changed && is_empty {
            let large = items.remove(place).take_large();
            Tables::bury(&mut self.remains, large);
        }
        for large in remains {
            Tables::bury(&mut self.remains, Some(large));
        }
        if changed {
            self.touch(table, hash);
        }
        self.keep_packed(packed);
        Ok(result)
    }

    /// Keeps the buffer of small collections, unless it became long.
    #[inline]
    fn keep_packed(&mut self, packed: Vec<u8>) {
        if packed.capacity() <= PACKED_BYTES_KEPT {
            self.packed = packed;
        }
    }

    /// Prefetches where a search for the hash begins.
    #[inline]
    pub fn prefetch_slot(&self, table: TableIndex, hash: u64) {
        if let Some(items) = self.table(table) {
            items.prefetch_slot(hash);
        }
    }

    /// Prefetches the item that the hash most likely stands for; best some keys after
    /// [`Tables::prefetch_slot`].
    #[inline]
    pub fn prefetch_item(&self, table: TableIndex, hash: u64) {
        if let Some(items) = self.table(table) {
            items.prefetch_item(hash);
        }
    }

    /// Prefetches the collection that the item holds, after [`Tables::prefetch_item`].
    #[inline]
    pub fn prefetch_value(&self, table: TableIndex, hash: u64) {
        if let Some(items) = self.table(table) {
            items.prefetch_value(hash);
        }
    }

    /// Visits items from `cursor` (0 = start) until at least `budget` cells were examined; returns
    /// the next cursor, 0 at the end. What is there throughout a whole scan is visited at least
    /// once, whatever grows or shrinks meanwhile. Expired items are passed over.
    ///
    /// A cursor is less than 2 to the power of [`crate::table::CURSOR_BITS`], and means
    /// the same on every replica. Any number will do: one that was never returned starts
    /// somewhere.
    pub fn scan(
        &self,
        table: TableIndex,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'_>),
    ) -> u64 {
        let Some(items) = self.table(table) else { return 0 };
        items.scan(cursor, budget, &mut |item| {
            if !item.is_expired(self.now) {
                visit(item);
            }
        })
    }

    /// Some item that is not expired, chosen by `dice` (64 random bits), each about as likely as
    /// the others.
    pub fn pick(&self, table: TableIndex, dice: u64) -> Option<ItemRef<'_>> {
        self.table(table)?.pick(dice, |item| !item.is_expired(self.now))
    }

    /// As [`Tables::scan`], but notes what is expired for [`Tables::take_expired`]: a step of
    /// active expiry.
    pub fn sweep(&mut self, table: TableIndex, cursor: u64, budget: usize) -> u64 {
        let Some(items) = self.tables[table.index()].as_deref() else { return 0 };
        if items.volatile() == 0 {
            return 0;
        }
        items.scan(cursor, budget, &mut |item| {
            if item.is_due(self.now) {
                note(&mut self.expired, table, item.key());
            }
        })
    }
}

/// Removes some expired fields of a hash. False: the item itself is expired, or nothing of it is left.
#[cold]
fn expire_fields(items: &mut Table, place: CellPlace, now: Millis) -> bool {
    if items.at(place).is_expired(now) {
        return false;
    }
    items.edit(place, |item| {
        let Some(Large::Hash(fields)) = item.large_mut() else { return true };
        fields.expire(now, FIELDS_EXPIRED_MAX);
        fields.has_live(now)
    })
}

/// Whether an item of which something is expired has anything else.
#[cold]
fn has_live(item: ItemRef<'_>, now: Millis) -> bool {
    match item.value() {
        Value::Large(Large::Hash(fields)) => !item.is_expired(now) && fields.has_live(now),
        _ => false,
    }
}

/// Notes an expired key if there is room.
#[cold]
fn note(expired: &mut Vec<(TableIndex, Vec<u8>)>, table: TableIndex, key: &[u8]) {
    if expired.len() < EXPIRED_NOTED_MAX {
        expired.push((table, key.to_vec()));
    }
}

#[cfg(test)]
mod tests;
