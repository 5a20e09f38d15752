//! Memory accounting: how far each table may grow, and how much a worker thread must evict.
//!
//! The operator can set two `maxmemory` limits: one for all tables of the node, and one for each
//! table. Both count every replica on the node. Writes are checked against the memory that *cannot
//! be evicted*, so a full *cache*, a table with an eviction policy, shrinks instead of causing
//! errors in other tables. A third limit, the node's *capacity*, follows from its available memory.
//! It counts evictable memory too (see the module `budget`), so caches are kept a margin below it.
//!
//! Only a leader can evict, so each thread is responsible for the partitions that it leads: its
//! *pool*. On each 100 ms tick, all pools shed the same fraction of their evictable bytes, so that
//! a cache behaves as one pool per node. A node reports its excess to the leaders on other nodes.
//!
//! # Example
//!
//! A full cache of 24 MB has four pools of 6 MB, and 3 MB are written to one of them. The excess is
//! a ninth of the cache. At the next tick, that pool evicts 1 MB, and each of the others 0.67 MB.

use crate::budget::MemoryBudget;
use quorate_base::eviction::EvictionPolicy;
use quorate_base::governor::Memory;
use quorate_base::ids::{STORED_TABLES, TABLES, TableIndex};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled};
use quorate_store::eviction::CacheExcess;
use quorate_store::tables::TableUsage;

/// Caches leave 1/n of the capacity unused. Evicted keys become overhead until their pages are
/// empty, which lowers the capacity. Without this margin, a cache would therefore evict until it is
/// empty.
const CACHE_MARGIN_PART: usize = 12;

/// The overdraft is 1/n of the node's memory. A cache may exceed its limit by as much until the
/// next tick.
pub(super) const OVERDRAFT_PART: usize = 32;

/// The lowest limit of a node that leaves any room. Redis counts its own structures, so
/// `maxmemory 1` rejects every write. Empty or evictable tables count nothing here, and would
/// always have room for one more.
pub(super) const LIMIT_BYTES_MIN: usize = 16 << 10;

/// The fewest allocated bytes between two measurements.
const VOLUME_BYTES_MIN: usize = 256 << 10;

/// The memory limits of a node and its tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The node's memory.
    pub available: Memory,
    /// The limit for all tables of the node in bytes, or 0 for none.
    pub node: usize,

    /// The limit and policy of each client table.
    pub tables: [TableLimit; TABLES],
}

/// The memory limit of one table, and the policy that enforces it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableLimit {
    /// The limit for the table's replicas on one node in bytes, or 0 for none.
    pub bytes: usize,
    /// The eviction policy.
    pub policy: EvictionPolicy,
}

/// The memory usage of a Bucket or a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The bytes that count towards the node's limit: the client tables, and data that is being
    /// freed.
    pub total: usize,
    /// The part of `total` that is being freed, or that a snapshot or backup has buffered. Evicting
    /// keys would increase it.
    pub garbage: usize,
    /// The usage of each client table.
    pub tables: [TableUsage; TABLES],
}

impl std::ops::AddAssign<&MemoryUsage> for MemoryUsage {
    fn add_assign(&mut self, other: &MemoryUsage) {
        self.total += other.total;
        self.garbage += other.garbage;
        self.tables.iter_mut().zip(other.tables).for_each(|(own, other)| *own += other);
    }
}

impl MemoryUsage {
    /// Returns the bytes that the policies of all tables may evict.
    pub fn evictable(&self) -> usize {
        self.tables.iter().map(|table| table.evictable).sum()
    }
}

impl MemoryLimits {
    /// Returns how far each table may grow on a node with this usage and capacity.
    pub(super) fn budget(&self, node: &MemoryUsage, capacity: usize) -> MemoryBudget {
        let room = |limit: usize, used: usize, evictable: usize| match limit {
            0 => usize::MAX,
            _ => limit.saturating_sub(used.saturating_sub(evictable)),
        };
        // Evicted collections become garbage, which must not make the node look full.
        let evicts = self.tables.iter().any(|table| table.policy != EvictionPolicy::NoEviction);
        let reclaimable = node.evictable() + if evicts { node.garbage } else { 0 };
        let node_room = match self.node {
            1..LIMIT_BYTES_MIN if enabled(Rule::TinyLimitsRejectAllWrites) => 0,
            limit => room(limit, node.total, reclaimable),
        };
        let mut rooms = [node_room; STORED_TABLES];
        for (index, (limit, usage)) in self.tables.iter().zip(&node.tables).enumerate() {
            rooms[index] = room(limit.bytes, usage.bytes, usage.evictable).min(rooms[index]);
        }
        let overdraft =
            capacity.saturating_add(self.available.part(OVERDRAFT_PART)).saturating_sub(node.total);
        let capacity = capacity.saturating_sub(node.total);
        // The other Buckets use the same room.
        let least = rooms.into_iter().filter(|room| *room > 0).fold(capacity, usize::min);
        let volume_max = (least / 4).min(meter::grant() / 4).max(VOLUME_BYTES_MIN);
        MemoryBudget { rooms, capacity, overdraft, volume_max, ..MemoryBudget::unlimited() }
    }

    /// Returns the bytes that a table's replicas must shed on a node with this usage and capacity.
    /// If the node is over its limit, each table sheds the same fraction of its evictable bytes.
    pub(super) fn excess(
        &self,
        table: TableIndex,
        node: &MemoryUsage,
        capacity: usize,
    ) -> CacheExcess {
        let over =
            |bytes: usize, limit: usize| if limit == 0 { 0 } else { bytes.saturating_sub(limit) };
        let (usage, used) = (node.tables[table.index()], node.total.saturating_sub(node.garbage));
        let for_caches = capacity.saturating_sub(used.saturating_sub(node.evictable()));
        let over_capacity =
            node.evictable().saturating_sub(for_caches - for_caches / CACHE_MARGIN_PART);
        let of_node =
            scale(over(used, self.node).max(over_capacity), usage.evictable, node.evictable());
        let bytes = of_node.max(over(usage.bytes, self.tables[table.index()].bytes));
        CacheExcess { table, bytes, evictable: usage.evictable }
    }
}

/// Returns `bytes * part / whole` without overflow, or 0 if `whole` is 0.
pub(super) fn scale(bytes: usize, part: usize, whole: usize) -> usize {
    let scaled = (bytes as u128 * part as u128).checked_div(whole as u128).unwrap_or(0);
    usize::try_from(scaled).unwrap_or(usize::MAX)
}
