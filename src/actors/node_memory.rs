//! The memory usage of a node's tables, summed over its Buckets, and the state of its memory alarm.
//!
//! Each Bucket adds the change in its own usage on every tick. A reader may see part of an update,
//! so the bytes that cannot be evicted have their own counters: a cache that grows must not make the
//! node look full for an instant.

use quorate_base::eviction::AlarmScope;
use quorate_base::ids::{TABLES, TableIndex, TableSet};
use quorate_batch::admission::MemoryPressure;
use quorate_partition::bucket::memory::MemoryUsage;
use quorate_store::tables::TableUsage;
use std::sync::atomic::{AtomicIsize, AtomicU8, AtomicU64, AtomicUsize, Ordering};

/// The number of counters: the evictable and the other bytes of each table, then the garbage, then
/// all bytes that are neither garbage nor evictable.
const COUNTERS: usize = 2 * TABLES + 2;

/// How long an alarm lasts after its last renewal, in milliseconds.
const ALARM_MS: u64 = 2_000;

/// The counters that a node's Buckets share.
#[derive(Debug)]
pub struct NodeMemory {
    counters: [AtomicUsize; COUNTERS],
    /// The number of completed updates.
    version: AtomicU64,
    /// The ceiling on the tables' bytes, or `usize::MAX` for none.
    ceiling: AtomicUsize,
    /// The [`MemoryPressure`] at the last sample of the resident memory.
    pressure: AtomicU8,
    /// The bytes by which unread push messages could grow at that sample. It may be negative.
    headroom: AtomicIsize,
}

impl Default for NodeMemory {
    fn default() -> NodeMemory {
        NodeMemory {
            counters: [const { AtomicUsize::new(0) }; COUNTERS],
            version: AtomicU64::new(0),
            ceiling: AtomicUsize::new(usize::MAX),
            pressure: AtomicU8::new(MemoryPressure::Low as u8),
            headroom: AtomicIsize::new(isize::MAX),
        }
    }
}

impl NodeMemory {
    /// Replaces a Bucket's contribution `old` by `new`.
    pub fn update(&self, old: &MemoryUsage, new: &MemoryUsage) {
        for ((counter, old), new) in self.counters.iter().zip(split(old)).zip(split(new)) {
            counter.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        }
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Returns a number that changes with every update.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Publishes the size in bytes to which eviction must reduce the node's tables, if any.
    pub fn set_ceiling(&self, bytes: Option<usize>) {
        self.ceiling.store(bytes.unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns the last published ceiling.
    pub fn ceiling(&self) -> Option<usize> {
        Some(self.ceiling.load(Ordering::Relaxed)).filter(|bytes| *bytes < usize::MAX)
    }

    /// Publishes a sample of the resident memory.
    pub fn set_pressure(&self, pressure: MemoryPressure, headroom: isize) {
        self.pressure.store(pressure as u8, Ordering::Relaxed);
        self.headroom.store(headroom, Ordering::Relaxed);
    }

    /// Returns the bytes by which unread push messages could grow at the last sample.
    pub fn headroom(&self) -> isize {
        self.headroom.load(Ordering::Relaxed)
    }

    /// Returns the last published state of the resident memory.
    pub fn pressure(&self) -> MemoryPressure {
        use MemoryPressure::{Critical, High, Low};
        [Low, High, Critical][usize::from(self.pressure.load(Ordering::Relaxed))]
    }

    /// Returns the size of the node's tables in bytes.
    pub fn total(&self) -> usize {
        self.without(&MemoryUsage::default()).total
    }

    /// Returns the node's usage without a Bucket's contribution `own`. Keys are not counted.
    pub fn without(&self, own: &MemoryUsage) -> MemoryUsage {
        let own = split(own);
        let load = |at: usize| self.counters[at].load(Ordering::Relaxed).saturating_sub(own[at]);
        let tables: [TableUsage; TABLES] = std::array::from_fn(|table| {
            let evictable = load(table);
            TableUsage { bytes: evictable + load(TABLES + table), evictable, keys: 0 }
        });
        let mut usage = MemoryUsage { total: 0, garbage: load(2 * TABLES), tables };
        usage.total = usage.evictable() + usage.garbage + load(2 * TABLES + 1);
        usage
    }
}

fn split(usage: &MemoryUsage) -> [usize; COUNTERS] {
    let mut counters = [0; COUNTERS];
    for (table, usage) in usage.tables.iter().enumerate() {
        (counters[table], counters[TABLES + table]) =
            (usage.evictable, usage.bytes - usage.evictable);
    }
    counters[2 * TABLES] = usage.garbage;
    counters[2 * TABLES + 1] = usage.total - usage.garbage - usage.evictable();
    counters
}

/// A node's [memory alarm](super::memory_alarm): the times at which it expires, in milliseconds of the monotonic clock.
/// A lack of disk space rejects the same writes, so that alarm is kept here too.
#[derive(Debug, Default)]
pub struct MemoryAlarm {
    caches: AtomicU64,
    all_tables: AtomicU64,
    /// The tables that are short of disk space, with one bit for each.
    disk: AtomicU64,
}

impl MemoryAlarm {
    /// Returns whether the alarm is raised in any scope.
    #[inline]
    pub fn is_raised(&self, mono: u64) -> bool {
        mono < self.caches.load(Ordering::Relaxed)
    }

    /// Returns the tables in which the node must reject commands that may need memory, if any.
    #[inline]
    pub fn scope(&self, mono: u64) -> Option<AlarmScope> {
        self.is_raised(mono).then(|| match mono < self.all_tables.load(Ordering::Relaxed) {
            true => AlarmScope::AllTables,
            false => AlarmScope::Caches,
        })
    }

    /// Returns the tables that are short of disk space.
    #[inline]
    pub fn disk_alarm(&self) -> TableSet {
        match self.disk.load(Ordering::Relaxed) {
            0 => TableSet::default(),
            bits => TableIndex::all().filter(|table| bits >> table.index() & 1 == 1).collect(),
        }
    }

    /// Replaces the tables that are short of disk space, and returns the earlier ones.
    pub fn set_disk_alarm(&self, tables: TableSet) -> TableSet {
        let earlier = self.disk_alarm();
        self.disk.store(tables.iter().map(|table| 1 << table.index()).sum(), Ordering::Relaxed);
        earlier
    }

    /// Raises or renews the alarm. Returns whether it was off in this scope.
    pub fn raise(&self, scope: AlarmScope, mono: u64) -> bool {
        let renew =
            |expiry: &AtomicU64| expiry.fetch_max(mono + ALARM_MS, Ordering::Relaxed) <= mono;
        let was_off = renew(&self.caches);
        if scope == AlarmScope::AllTables { renew(&self.all_tables) } else { was_off }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_sees_the_latest_usage_of_the_other_buckets() {
        let usage = |bytes: usize| {
            let mut usage = MemoryUsage { total: 3 * bytes, garbage: bytes, ..Default::default() };
            usage.tables[5] = TableUsage { bytes, evictable: bytes / 2, keys: 0 };
            usage
        };
        let node = NodeMemory::default();
        node.update(&usage(0), &usage(100));
        node.update(&usage(0), &usage(70));
        node.update(&usage(70), &usage(40));
        assert_eq!(node.without(&usage(100)), usage(40));
    }
}
