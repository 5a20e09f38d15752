//! The record of hits and insertions from which [`crate::eviction`] chooses its victims.

use super::{Access, ItemRef};
use crate::access_stats::AccessStats;
use quorate_base::ids::{Millis, TableIndex, TableSet};

/// The maximum number of insertions recorded between two calls to `take_inserted`. A further key
/// skips the probation queue, which only makes its eviction less prompt.
const INSERTED_MAX: usize = 1 << 16;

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
pub struct AccessTracker {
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
    /// Selects the tables that count hits and record insertions.
    pub fn track(&mut self, tables: TrackedTables) {
        self.tracked = tables;
        if tables.all.is_empty() {
            self.inserted = Vec::new();
        }
    }

    /// Returns whether the table counts hits.
    pub fn tracks(&self, table: TableIndex) -> bool {
        self.tracked.all.contains(table)
    }

    /// Takes the table and hash of each key that was inserted into a tracked table since the last
    /// call, in order.
    #[inline]
    pub fn take_inserted(&mut self) -> std::vec::Drain<'_, (TableIndex, u64)> {
        self.inserted.drain(..)
    }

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
