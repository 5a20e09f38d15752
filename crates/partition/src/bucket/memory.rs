//! Memory accounting: how far each table may grow, and how much a Bucket must evict.
//!
//! There are two limits: one for all tables of the node, and optionally one for each table. Both
//! count every replica on the node. A write is rejected only if the memory that *cannot be evicted*
//! has reached one of them. A full cache therefore never causes an error in another table; it
//! shrinks instead.
//!
//! Only a leader can evict, so each Bucket is responsible for the partitions that it leads: its
//! *pool*. A pool's fair share of a table's budget is proportional to its number of partitions.
//! Without shares, the node that reaches its limit first would empty its own partitions to make
//! room for those that it follows. Every node reports its room to the others, and a pool stays
//! within the room of the fullest node that replicates it.
//!
//! # Example
//!
//! Three nodes each hold all 12 partitions of a table with a budget of 900 MB, and lead four. The
//! share of a pool is 300 MB. If the other pools use 200 MB each, a pool may borrow their unused
//! memory and grow to 500 MB. Once they grow too, it evicts until it is back at 300 MB.

use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::{STORED_TABLES, TABLES, TableIndex, TableSet};
use quorate_base::size::MEMORY_PER_RECORD;
use quorate_base::slots::SLOTS;
use quorate_batch::refusal::Refusal;
use quorate_store::eviction::CacheRoom;
use quorate_store::tables::TableUsage;

/// The peak memory of a node that replicates a value, as a multiple of the value's size.
const REPLICATED_COPIES: usize = 10;

/// The memory limits of a node and its tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The memory that is available to the node's process in bytes, or 0 if it is unknown.
    pub available: usize,
    /// The limit for all tables of the node in bytes, or 0 for none.
    pub node: usize,
    /// A further limit for all tables, which only eviction enforces. See [`super::ceiling`].
    pub ceiling: Option<usize>,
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
    /// The bytes that count towards the node's limit: all tables, the catalog, watches, blocked
    /// clients and data that is being freed.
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
    /// Returns how far each table may grow on a node with this usage.
    pub(super) fn budget(&self, node: &MemoryUsage) -> MemoryBudget {
        let room = |limit: usize, used: usize, evictable: usize| match limit {
            0 => usize::MAX,
            _ => limit.saturating_sub(used.saturating_sub(evictable)),
        };
        // Evicted collections become garbage, which must not make the node look full.
        let evicts = self.tables.iter().any(|table| table.policy != EvictionPolicy::NoEviction);
        let reclaimable = node.evictable() + if evicts { node.garbage } else { 0 };
        let mut budget = MemoryBudget::of(room(self.node, node.total, reclaimable));
        for (index, (limit, usage)) in self.tables.iter().zip(&node.tables).enumerate() {
            let own = room(limit.bytes, usage.bytes, usage.evictable);
            budget.rooms[index] = own.min(budget.rooms[index]);
        }
        let is_cache =
            |table: &TableIndex| self.tables[table.index()].policy != EvictionPolicy::NoEviction;
        TableIndex::all().filter(is_cache).for_each(|table| budget.caches.insert(table));
        if self.available > 0 {
            // A quarter of the memory is left for the allocator, the log and the other clients.
            let spare = (self.available / 4 * 3).saturating_sub(node.total);
            budget.copy_bytes_max = (spare / REPLICATED_COPIES).max(self.available / 64);
            budget.record_bytes_max = self.available / MEMORY_PER_RECORD;
        }
        budget
    }

    /// Returns the bytes that a table's replicas on a node with this usage may occupy. If the node
    /// is over its limit, each table sheds the same fraction of its evictable bytes.
    pub(super) fn allowance(&self, table: TableIndex, node: &MemoryUsage) -> usize {
        let (usage, used) = (node.tables[table.index()], node.total.saturating_sub(node.garbage));
        let limit = self.ceiling.into_iter().chain((self.node > 0).then_some(self.node)).min();
        let within_node = match limit {
            None => usize::MAX,
            Some(limit) if used <= limit => usage.bytes + (limit - used),
            Some(limit) => {
                let excess = scale(used - limit, usage.evictable, node.evictable());
                usage.bytes.saturating_sub(excess)
            }
        };
        match self.tables[table.index()].bytes {
            0 => within_node,
            own => own.min(within_node),
        }
    }

    /// Returns the room of a table on a node that has this usage and holds `slots` of the
    /// table's slots, or `None` if there is no limit.
    pub(super) fn room(
        &self,
        table: TableIndex,
        node: &MemoryUsage,
        slots: usize,
    ) -> Option<CacheRoom> {
        let allowance = Some(self.allowance(table, node)).filter(|bytes| *bytes < usize::MAX)?;
        let usage = node.tables[table.index()];
        let share = scale(allowance.saturating_sub(usage.pinned()), SLOTS.into(), slots.max(1));
        Some(CacheRoom { table, share, free: allowance.wrapping_sub(usage.bytes) as isize })
    }
}

/// Returns `bytes * part / whole` without overflow, or 0 if `whole` is 0.
pub(super) fn scale(bytes: usize, part: usize, whole: usize) -> usize {
    let scaled = (bytes as u128 * part as u128).checked_div(whole as u128).unwrap_or(0);
    usize::try_from(scaled).unwrap_or(usize::MAX)
}

/// The number of bytes by which each table may grow. Operations that need memory are rejected at 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The bytes for each table at the last measurement. The catalog has only the node's limit.
    rooms: [usize; STORED_TABLES],
    /// The growth of values that has been admitted, and that the measurement may not include.
    pub(super) reserved: Reservations,
    /// The tables with an eviction policy. Their growth takes no room from other tables.
    caches: TableSet,
    /// The tables that have no room only because of a memory alarm.
    alarmed: TableSet,
    /// The tables among those whose alarm concerns the disk.
    short_of_disk: TableSet,
    /// The most bytes of stored values that one request may send to other nodes or to the log.
    pub(super) copy_bytes_max: usize,
    /// The most bytes that concurrent writes may leave in a key of an eventual table. It does not
    /// depend on the usage, so that a backup can be restored in any order.
    pub(super) record_bytes_max: usize,
}

/// The reserved bytes of each table, or `None` if there are none. As in [`MemoryBudget`], the
/// catalog's entry stands for the node.
pub(super) type Reservations = Option<[usize; STORED_TABLES]>;

impl MemoryBudget {
    /// Returns a budget in which every table may grow by `bytes`.
    pub(super) fn of(bytes: usize) -> MemoryBudget {
        MemoryBudget {
            rooms: [bytes; STORED_TABLES],
            reserved: None,
            caches: TableSet::default(),
            alarmed: TableSet::default(),
            short_of_disk: TableSet::default(),
            copy_bytes_max: usize::MAX,
            record_bytes_max: usize::MAX,
        }
    }

    /// Returns whether the table had no room at the last measurement.
    #[inline]
    pub fn is_full(&self, table: TableIndex) -> bool {
        self.rooms[table.index()] == 0
    }

    /// Returns the bytes by which the table may grow. Reservations alone never reduce it to 0.
    #[inline]
    pub fn room(&self, table: TableIndex) -> usize {
        let Some(reserved) = &self.reserved else { return self.rooms[table.index()] };
        let left =
            |at: usize| self.rooms[at].saturating_sub(reserved[at]).max(self.rooms[at].min(1));
        left(table.index()).min(left(TableIndex::CATALOG.index()))
    }

    /// Returns the bytes by which the node's tables may grow, or `None` if the node has no limit.
    pub(super) fn node_room(&self) -> Option<usize> {
        Some(self.rooms[TableIndex::CATALOG.index()]).filter(|room| *room < usize::MAX)
    }

    /// Leaves the table no room.
    pub(super) fn exhaust(&mut self, table: TableIndex) {
        self.rooms[table.index()] = 0;
    }

    /// Leaves the table no room, because of a memory alarm or a disk alarm.
    pub(super) fn raise_alarm(&mut self, table: TableIndex, is_for_disk: bool) {
        if !self.is_full(table) {
            if is_for_disk {
                self.short_of_disk.insert(table);
            }
            self.alarmed.insert(table);
            self.exhaust(table);
        }
    }

    /// Returns the reason for rejecting a write that does not fit in the table.
    pub fn refusal(&self, table: TableIndex) -> Refusal {
        match (self.alarmed.contains(table), self.short_of_disk.contains(table)) {
            (true, true) => Refusal::DiskAlarm,
            (true, false) => Refusal::MemoryAlarm,
            (false, _) => Refusal::OutOfMemory,
        }
    }

    /// Reserves bytes for a table's values that are about to grow.
    #[inline]
    pub(super) fn reserve(&mut self, table: TableIndex, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let reserved = self.reserved.get_or_insert_default();
        let node =
            Some(TableIndex::CATALOG).filter(|node| *node != table && !self.caches.contains(table));
        for at in node.into_iter().chain([table]).map(TableIndex::index) {
            reserved[at] = reserved[at].saturating_add(bytes);
        }
    }

    /// Releases earlier reservations, because a measurement includes their values.
    pub(super) fn release(&mut self, earlier: Reservations) {
        let (Some(reserved), Some(earlier)) = (self.reserved, earlier) else { return };
        let left = std::array::from_fn(|at| reserved[at].saturating_sub(earlier[at]));
        self.reserved = Some(left).filter(|left| *left != [0; STORED_TABLES]);
    }

    /// Returns whether reservations take a quarter of some table's room. They are only upper bounds,
    /// so the next batch should wait for a measurement rather than be rejected.
    #[inline]
    pub fn needs_measurement(&self) -> bool {
        let is_tight =
            |(room, reserved): (&usize, &usize)| (1..=*reserved).contains(&room.div_ceil(4));
        self.reserved.as_ref().is_some_and(|reserved| self.rooms.iter().zip(reserved).any(is_tight))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a node with a limit of 1,000 bytes. Table 0 never evicts, and tables 1 and 2 do.
    fn node(bytes: [usize; 3]) -> (MemoryLimits, MemoryUsage) {
        let mut limits = MemoryLimits { node: 1_000, ..MemoryLimits::default() };
        let mut usage = MemoryUsage { total: bytes.iter().sum(), ..MemoryUsage::default() };
        for (index, bytes) in bytes.into_iter().enumerate() {
            let evictable = if index == 0 { 0 } else { bytes };
            usage.tables[index] = TableUsage { bytes, evictable, keys: 1 };
        }
        limits.tables[1].policy = EvictionPolicy::named("allkeys-lru").unwrap();
        limits.tables[2].policy = limits.tables[1].policy;
        (limits, usage)
    }

    fn table(index: u8) -> TableIndex {
        TableIndex::new(index).unwrap()
    }

    #[test]
    fn caches_shrink_in_proportion_and_leave_room_for_other_tables() {
        let (limits, usage) = node([400, 600, 300]);
        assert_eq!(limits.budget(&usage).room(table(0)), 600);
        assert_eq!([1, 2].map(|index| limits.allowance(table(index), &usage)), [400, 200]);
    }

    #[test]
    fn node_is_full_only_of_bytes_that_cannot_be_evicted() {
        let (limits, usage) = node([1_000, 50, 0]);
        assert!([0, 1].iter().all(|index| limits.budget(&usage).is_full(table(*index))));
        assert_eq!(limits.allowance(table(1), &usage), 0);
    }

    #[test]
    fn limit_of_a_table_affects_only_that_table() {
        let (mut limits, usage) = node([100, 200, 0]);
        (limits.tables[0].bytes, limits.tables[1].bytes) = (100, 150);
        let budget = limits.budget(&usage);
        assert_eq!([0, 1, 2].map(|index| budget.room(table(index))), [0, 150, 900]);
        assert_eq!([1, 2].map(|index| limits.allowance(table(index), &usage)), [150, 700]);
    }

    #[test]
    fn reservation_takes_room_from_other_tables_only_if_it_cannot_be_evicted() {
        let (mut limits, usage) = node([0; 3]);
        limits.tables[3].bytes = 100;
        let mut budget = limits.budget(&usage);
        let rooms = |budget: &MemoryBudget| [0, 1, 3].map(|index| budget.room(table(index)));
        budget.reserve(table(1), 700);
        assert_eq!(rooms(&budget), [1_000, 300, 100]);
        let earlier = budget.reserved;
        budget.reserve(table(0), 950);
        assert_eq!(rooms(&budget), [50, 50, 50]);
        budget.release(earlier);
        assert_eq!(rooms(&budget), [50, 50, 50]);
        budget.release(budget.reserved);
        assert_eq!(budget, limits.budget(&usage));
    }

    #[test]
    fn largest_copy_shrinks_as_the_node_fills() {
        let largest = |available, bytes| {
            let (limits, usage) = node([0, bytes, 0]);
            MemoryLimits { available, ..limits }.budget(&usage).copy_bytes_max
        };
        assert_eq!([0, 2_800, 6_000].map(|bytes| largest(6_400, bytes)), [480, 200, 100]);
        assert_eq!(largest(0, 6_000), usize::MAX);
    }

    #[test]
    fn ceiling_shrinks_caches_and_rejects_nothing() {
        let (limits, usage) = node([400, 300, 0]);
        for (node, ceiling, allowance) in [(1_000, 500, 100), (0, 0, 0), (1_000, 2_000, 600)] {
            let limits = MemoryLimits { node, ..limits };
            let lowered = MemoryLimits { ceiling: Some(ceiling), ..limits };
            assert_eq!(lowered.allowance(table(1), &usage), allowance);
            assert_eq!(lowered.budget(&usage), limits.budget(&usage));
        }
    }
}
