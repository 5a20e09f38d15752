//! The support that eviction needs from the tables: access tracking, memory usage per table, and
//! the removal of a victim. [`crate::eviction`] chooses the victims.

use super::{Access, ItemRef, Tables};
use crate::access_stats::AccessStats;
use crate::events::event;
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::{Millis, TableIndex, TableSet};

/// The maximum number of insertions recorded between two calls to [`Tables::take_inserted`]. A
/// further key skips the probation queue, which only makes its eviction less prompt.
const INSERTED_MAX: usize = 1 << 16;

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

/// The tables whose eviction policy needs to know about accesses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrackedTables {
    /// The tables that count hits and record insertions.
    pub all: TableSet,
    /// The subset in which a read is not an access.
    pub ignoring_reads: TableSet,
}

/// The recorder of accesses to a partition's items.
#[derive(Debug, Default)]
pub(super) struct AccessTracker {
    /// The statistics of an item that is accessed now, in a table that counts no hits.
    now: AccessStats,
    tracked: TrackedTables,
    /// Whether the current operation only reads.
    is_read: bool,
    /// The table and hash of each recently inserted key of the tracked tables.
    inserted: Vec<(TableIndex, u64)>,
    /// The state of a Weyl sequence, which is random enough for the logarithmic hit counter.
    random: u32,
}

impl AccessTracker {
    /// Sets the time and kind of the following accesses.
    #[inline]
    pub(super) fn begin(&mut self, now: Millis, access: Access) {
        self.is_read = access == Access::Read;
        self.now = AccessStats::at((now.0 / 1000) as u32);
    }

    /// Records a read or an update of an item.
    #[inline]
    pub(super) fn on_hit(&mut self, table: TableIndex, item: ItemRef<'_>) {
        match self.tracked.all.contains(table) {
            false => item.set_access_stats(self.now),
            true => self.count_hit(table, item),
        }
    }

    #[inline(never)]
    fn count_hit(&mut self, table: TableIndex, item: ItemRef<'_>) {
        if self.is_read && self.tracked.ignoring_reads.contains(table) {
            return;
        }
        self.random = self.random.wrapping_add(0x9e37_79b9);
        item.set_access_stats(item.access_stats().after_hit(self.now.last_access(), self.random));
    }

    /// Records the insertion of an item.
    #[inline]
    pub(super) fn on_insert(&mut self, table: TableIndex, hash: u64, item: ItemRef<'_>) {
        let is_tracked = self.tracked.all.contains(table);
        item.set_access_stats(self.now.with_new(is_tracked));
        if is_tracked && self.inserted.len() < INSERTED_MAX {
            self.inserted.push((table, hash));
        }
    }
}

impl Tables {
    /// Selects the tables that count hits and record insertions.
    pub fn track_accesses(&mut self, tables: TrackedTables) {
        self.accesses.tracked = tables;
        if tables.all.is_empty() {
            self.accesses.inserted = Vec::new();
        }
    }

    /// Returns whether the table counts hits.
    pub fn tracks_accesses(&self, table: TableIndex) -> bool {
        self.accesses.tracked.all.contains(table)
    }

    /// Takes the table and hash of each key that was inserted into a tracked table since the last
    /// call, in order.
    #[inline]
    pub fn take_inserted(&mut self) -> std::vec::Drain<'_, (TableIndex, u64)> {
        self.accesses.inserted.drain(..)
    }

    /// Returns the table's memory usage under `policy`, or `None` if the table is not allocated.
    #[inline]
    pub fn usage(&self, table: TableIndex, policy: EvictionPolicy) -> Option<TableUsage> {
        let items = self.table(table)?;
        let bytes = items.bytes();
        let evictable = match policy {
            _ if self.is_held() => 0,
            EvictionPolicy::AllKeys(_) if items.len() > 0 => bytes,
            EvictionPolicy::Volatile(_) if items.expiring_bytes() > 0 => {
                let overhead = (bytes - items.item_bytes()) / items.len();
                items.expiring_bytes() + overhead * items.volatile()
            }
            _ => 0,
        };
        Some(TableUsage { bytes, evictable, keys: items.len() })
    }

    /// Returns an item whose key has this hash, even if it has expired. Has no side effects.
    #[inline]
    pub(crate) fn item_by_hash(&self, table: TableIndex, hash: u64) -> Option<ItemRef<'_>> {
        self.table(table)?.find_by_hash(hash, |key| self.hasher.hash(key) == hash)
    }

    /// Scans like [`Tables::scan`], but includes expired items.
    pub(crate) fn scan_stored<'a>(
        &'a self,
        table: TableIndex,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> u64 {
        self.table(table).map_or(0, |items| items.scan(cursor, budget, visit))
    }

    /// Removes the key in order to free memory, at log timestamp `now`. With `only_expiring`, a key
    /// that has no expiry stays: it may have lost its expiry after it was chosen.
    pub fn evict(&mut self, table: TableIndex, key: &[u8], only_expiring: bool, now: Millis) {
        self.begin(now, Access::Write);
        if let Some(events) = &mut self.events {
            events.begin(false);
        }
        let hash = self.hasher.hash(key);
        let Some((items, place)) = self.live(table, hash, key) else { return };
        if only_expiring && items.at(place).expires().is_none() {
            return;
        }
        let large = items.remove(place).take_large();
        Tables::lazy_free(&mut self.garbage, large);
        self.evictions += 1;
        self.touch(table, hash);
        if let Some(events) = &mut self.events {
            events.record(table, key, const { event("evicted") });
        }
    }

    /// Returns the number of items removed by [`Tables::evict`].
    #[inline]
    pub fn evictions(&self) -> u64 {
        self.evictions
    }
}
