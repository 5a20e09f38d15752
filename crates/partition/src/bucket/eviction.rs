//! Eviction in the partitions that one worker thread leads. [`super::memory`] explains how much is
//! evicted, and [`quorate_store::eviction`] explains which keys.
//!
//! A round of eviction runs just before the thread proposes its pending writes to raft, so a
//! partition's removals and writes can share a log entry.

use super::PartitionSet;
use super::memory::{MemoryLimits, MemoryUsage, OVERDRAFT_PART, scale};

use crate::budget::MemoryBudget;
use quorate_base::eviction::{EvictionOrder, EvictionPolicy};
use quorate_base::ids::{NodeId, Now, PartitionId, TABLES, TableIndex, TableSet};
use quorate_base::meter::{self, RequestLimits};
use quorate_batch::machine::StateMachine;
use quorate_cluster::slots::SlotMap;
use quorate_cluster::topology::Topology;
use quorate_store::eviction::{CacheExcess, MemoryReport, PartitionPool, VictimSelector};
use quorate_store::tables::{TableUsage, Tables, TrackedTables};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of steps after which a round ends, provided that the pool is no larger than after the
/// previous round. This takes about a millisecond. A round also ends after twice as many steps
/// without a victim, because the remaining keys are probably locked.
const STEPS: usize = 4096;

/// The maximum number of steps in a round that must make room for new data. One large value can
/// displace this many small keys.
const STEPS_MAX: usize = 64 * STEPS;

/// While eviction is suspended, a cache rejects writes once 1/n of it is over the limit. A short
/// suspension therefore causes no errors.
const SUSPENDED_EXCESS_PART: usize = 8;

/// Up to 1/n of a cache may be over its limit until the next tick divides that excess among the
/// pools.
const SLACK_PART: usize = 5;

/// The time in ms for which another node's report is valid. A node that is cut off must not block
/// writes.
const REPORT_MS: u64 = 2_500;

/// The state of the node's process, which only an actor can observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeConditions {
    /// The bytes that the node's tables may reach.
    pub capacity: usize,
    /// Whether the memory in use is above the low watermark.
    pub is_short: bool,
    /// The tables whose nodes are short of disk space.
    pub short_of_disk: TableSet,
}

impl Default for NodeConditions {
    fn default() -> NodeConditions {
        NodeConditions { capacity: usize::MAX, is_short: false, short_of_disk: TableSet::default() }
    }
}

/// A Bucket's memory limits, its usage, and the budget and evictions that follow from them.
#[derive(Debug)]
pub struct Evictor {
    topology: Arc<Topology>,
    /// The number of bytes by which each table may grow.
    pub(super) budget: MemoryBudget,
    limits: MemoryLimits,
    /// The usage of the node's other Buckets, at their last measurement.
    others: MemoryUsage,
    /// This Bucket's usage. A round updates the tables that evict, and a tick updates everything.
    own: MemoryUsage,
    /// The part of that usage in dormant partitions, which is measured only when their set changes.
    dormant: MemoryUsage,
    /// The tables that have a policy.
    tracked: TrackedTables,
    caches: Vec<Cache>,
    /// The partitions that this Bucket led at the start of the round, in order.
    led: Vec<PartitionId>,
    /// The mapping from tables to partitions.
    slot_map: Option<SlotMap>,
    /// Whether the last round ended before it had evicted enough.
    is_behind: bool,
    /// Whether the limits may be outdated, so that nothing may be evicted.
    is_suspended: bool,
    /// Whether a `CLIENT PAUSE` is in force. The clients of other nodes may still write, so a pool
    /// then evicts as much as it grows, and no more.
    pub(super) is_paused: bool,
    conditions: NodeConditions,
    /// The limits of the other nodes that replicate this Bucket's partitions.
    followers: BTreeMap<NodeId, FollowerLimits>,
    /// Whether the next round is the first after a tick.
    is_due: bool,
    key: Vec<u8>,
}

/// The eviction state of one table that has a policy.
#[derive(Debug)]
struct Cache {
    table: TableIndex,
    selector: VictimSelector,
    /// The table's usage in the pool, without the keys whose removal is already proposed.
    pool: TableUsage,
    /// The pool's bytes at the end of the previous round.
    previous: usize,
    /// The bytes that the pool must still evict in this tick, out of the `assigned` total.
    debt: usize,
    assigned: usize,
    /// The pool's part of the largest excess that a follower has reported in this tick.
    reported: usize,
    /// Whether the last round made no progress. The next waits for a tick or for new data.
    is_stuck: bool,
}

/// The limits that follow from another node's report, until the monotonic time `expires`.
#[derive(Clone, Copy, Debug)]
struct FollowerLimits {
    /// The size of this node's tables at which that node is full, if both grow equally.
    capacity: usize,
    grant: usize,
    expires: u64,
}

impl Cache {
    /// Returns the pool's part of a node's excess, in bytes.
    fn part_of(&self, excess: CacheExcess) -> usize {
        scale(excess.bytes, self.pool.evictable.min(excess.evictable), excess.evictable)
            .max(excess.bytes.min(1))
    }

    /// Estimates the number of keys in the pool that the policy may evict. The selector's history
    /// must be in proportion to them, or it could displace them all and leave the table full.
    fn evictable_keys(&self) -> usize {
        if !self.selector.policy().is_volatile() {
            return self.pool.keys;
        }
        let (pool, selector) = (self.pool, self.selector_usage());
        let evictable = pool.evictable.saturating_sub(selector.evictable);
        scale(pool.keys, evictable, pool.bytes.saturating_sub(selector.bytes))
    }

    /// Returns the usage of the selector, which shrinks with the keys.
    fn selector_usage(&self) -> TableUsage {
        let bytes = self.selector.bytes();
        TableUsage { bytes, evictable: if self.pool.evictable > 0 { bytes } else { 0 }, keys: 0 }
    }
}

impl Evictor {
    /// Creates the state of a Bucket without limits.
    pub(super) fn new(topology: Arc<Topology>) -> Evictor {
        let (limits, others, own, dormant, tracked, conditions, followers) = Default::default();
        Evictor {
            topology,
            budget: MemoryBudget::unlimited(),
            limits,
            others,
            own,
            dormant,
            tracked,
            caches: Vec::new(),
            led: Vec::new(),
            slot_map: None,
            is_behind: false,
            is_suspended: false,
            is_paused: false,
            conditions,
            followers,
            is_due: false,
            key: Vec::new(),
        }
    }

    /// Returns whether the node's memory is exhausted. Operations that need memory are then
    /// rejected in all tables.
    pub fn is_full(&self) -> bool {
        self.budget.node_room() == Some(0)
    }

    /// Returns whether memory is short, or the node or a table has used three quarters of its limit.
    pub(super) fn is_near_limit(&self) -> bool {
        let mut tables = self.limits.tables.iter().zip(self.budget.rooms);
        self.budget.is_tight
            || self.budget.node_room().is_some_and(|room| room < self.limits.node / 4)
            || tables.any(|(table, room)| room < table.bytes / 4)
    }

    pub(super) fn tracked(&self) -> TrackedTables {
        self.tracked
    }

    /// Returns the bytes of a partition that the policies allow to evict.
    pub(super) fn evictable_bytes(&self, tables: &Tables) -> usize {
        let usage = |cache: &Cache| tables.usage(cache.table, cache.selector.policy());
        self.caches.iter().filter_map(usage).map(|usage| usage.evictable).sum()
    }

    /// Returns the table's partitions that this Bucket led at the start of the last round.
    fn pool_of(&self, table: TableIndex) -> impl Iterator<Item = PartitionId> {
        let ids = self.slot_map.as_ref().map(|map| map.partitions_of(table));
        self.led
            .iter()
            .copied()
            .filter(move |id| ids.as_ref().is_none_or(|ids| ids.slots().any(|(one, _)| one == *id)))
    }

    fn node_usage(&self) -> MemoryUsage {
        let mut node = self.others;
        node += &self.own;
        // Deleted collections can share blocks, which then count several times. The heap is an
        // upper bound.
        if let heap @ 1.. = meter::heap() {
            let shared = node.total.saturating_sub(heap).min(node.garbage);
            (node.total, node.garbage) = (node.total - shared, node.garbage - shared);
        }
        node
    }

    /// Sets the mapping from tables to partitions.
    pub fn set_slot_map(&mut self, slot_map: SlotMap) {
        self.slot_map = Some(slot_map);
    }

    /// Sets the memory limits and eviction policies. Eventual tables never evict, because a removal
    /// there needs a tombstone. The limits apply from the next [`Evictor::measure`].
    pub fn set_limits<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        mut limits: MemoryLimits,
    ) {
        let is_eventual = |table| self.slot_map.as_ref().is_some_and(|map| map.is_eventual(table));
        for table in TableIndex::all().filter(|table| is_eventual(*table)) {
            limits.tables[table.index()].policy = EvictionPolicy::NoEviction;
        }
        let policy = |table: TableIndex| limits.tables[table.index()].policy;
        if std::mem::replace(&mut self.limits, limits) != limits {
            // The other nodes receive the same change, so their reports are outdated.
            self.caches.iter_mut().for_each(|cache| cache.reported = 0);
            self.is_due = true;
        }
        self.caches.iter_mut().for_each(|cache| cache.is_stuck = false);
        self.caches.retain(|cache| cache.selector.policy() == policy(cache.table));
        (self.tracked, self.is_behind) = (TrackedTables::default(), false);
        for table in TableIndex::all().filter(|table| policy(*table).order().is_some()) {
            self.tracked.all.insert(table);
            if policy(table).order() == Some(EvictionOrder::Lrm) {
                self.tracked.ignoring_reads.insert(table);
            }
            if self.caches.iter().all(|cache| cache.table != table) {
                self.caches.push(Cache {
                    table,
                    selector: VictimSelector::new(table, policy(table)),
                    pool: TableUsage::default(),
                    previous: usize::MAX,
                    debt: 0,
                    assigned: 0,
                    reported: 0,
                    is_stuck: false,
                });
            }
        }
        for partition in partitions.iter_mut() {
            partition.local.replica.tables_mut().accesses.track(self.tracked);
        }
        partitions.activate_all();
    }

    /// Sets the state of the node's process for the next update of the budget. Returns whether it
    /// has changed.
    #[inline]
    pub fn set_conditions(&mut self, conditions: NodeConditions) -> bool {
        std::mem::replace(&mut self.conditions, conditions) != conditions
    }

    /// Expires the reports, and makes the next round divide the excess among the pools.
    pub(super) fn tick(&mut self, now: Now) {
        self.followers.retain(|_, follower| now.mono < follower.expires);
        self.caches.iter_mut().for_each(|cache| cache.is_stuck = false);
        self.is_due = true;
    }

    /// Measures this Bucket's memory usage and updates the budget. Call it on every tick, and pass
    /// the result to the node's other Buckets.
    pub fn measure<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>) -> MemoryUsage {
        if partitions.take_activity_change() {
            self.dormant = self.usage_of(partitions, false);
            // A partition must not keep its reservations while it is dormant.
            partitions.iter_mut().for_each(|partition| _ = partition.local.promised_growth());
        }
        let mut own = self.dormant;
        own += &self.usage_of(partitions, true);
        for partition in partitions.active_mut() {
            let promised = partition.local.promised_growth();
            own.total += promised.total();
            own.tables
                .iter_mut()
                .zip(promised.0)
                .for_each(|(usage, bytes)| usage.bytes += bytes as usize);
        }
        for cache in &self.caches {
            own.total += cache.selector.bytes();
            own.tables[cache.table.index()] += cache.selector_usage();
        }
        self.own = own;
        self.budget.volume = meter::volume();
        self.update_budget();
        own
    }

    /// Returns the total memory usage of either the active or the dormant partitions.
    fn usage_of<M: StateMachine>(&self, partitions: &PartitionSet<M>, active: bool) -> MemoryUsage {
        let mut usage = MemoryUsage::default();
        let selected = partitions.iter().filter(|one| partitions.is_active(one.id()) == active);
        for tables in selected.map(|partition| partition.replica().tables()) {
            usage.garbage += tables.garbage_bytes();
            for (table, limit) in TableIndex::all().zip(&self.limits.tables) {
                usage.tables[table.index()] +=
                    tables.usage(table, limit.policy).unwrap_or_default();
            }
        }
        usage.total = usage.garbage + usage.tables.iter().map(|table| table.bytes).sum::<usize>();
        usage
    }

    /// Sets the total usage of the node's other Buckets, and updates the budget.
    pub fn set_other_usage(&mut self, others: MemoryUsage) {
        self.others = others;
        self.update_budget();
    }

    fn update_budget(&mut self) {
        let (node, followers) = (self.node_usage(), self.followers.values());
        let own = self.limits.available.request_limits();
        meter::set_limits(RequestLimits {
            followers: followers.clone().map(|one| one.grant).fold(own.most, usize::min),
            ..own
        });
        let capacity = followers.map(|one| one.capacity).fold(self.conditions.capacity, usize::min);
        let mut budget = self.limits.budget(&node, capacity);
        for table in self.tracked.all.iter().filter(|_| self.is_suspended) {
            if self.limits.excess(table, &node, usize::MAX).bytes
                > node.tables[table.index()].bytes / SUSPENDED_EXCESS_PART
            {
                budget.rooms[table.index()] = 0;
            }
        }
        (budget.volume, budget.short_of_disk) = (self.budget.volume, self.conditions.short_of_disk);
        budget.is_tight = self.conditions.is_short || budget.is_alarmed();
        budget.has_full_table =
            TableIndex::stored().any(|table| budget.refusal_of(table, 1).is_some());
        self.budget = budget;
    }

    /// Returns the follower with the least room, if it has less than this node.
    pub fn fullest_follower(&self) -> Option<NodeId> {
        let (node, limits) = self.followers.iter().min_by_key(|(_, limits)| limits.capacity)?;
        (limits.capacity < self.conditions.capacity).then_some(*node)
    }

    /// Returns the most bytes that concurrent writes may leave in a key of an eventual table. It
    /// does not depend on the usage, so that a backup can be restored in any order.
    pub(super) fn record_bytes_max(&self) -> usize {
        self.limits.available.part(quorate_base::size::MEMORY_PER_RECORD)
    }

    /// Returns the memory usage of the eviction history in bytes. It counts towards the limits.
    pub fn eviction_bytes(&self) -> usize {
        self.caches.iter().map(|cache| cache.selector.bytes()).sum()
    }

    /// Returns whether any table has an eviction policy.
    #[inline]
    pub fn has_caches(&self) -> bool {
        !self.tracked.all.is_empty()
    }

    /// Suspends or resumes eviction. A node that may have missed a change to `noeviction` must not
    /// evict. Its caches then reject writes once they are well over their limits.
    pub fn suspend_eviction(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    /// Returns the number of bytes by which each table may grow.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Returns whether the last flush left keys to evict, so that another one should follow soon.
    #[inline]
    pub fn is_evicting(&self) -> bool {
        self.is_behind
    }

    /// Returns this node's report for the other nodes.
    pub fn report<M: StateMachine>(&self, partitions: &PartitionSet<M>) -> MemoryReport {
        let Evictor { caches, limits, slot_map, .. } = self;
        let is_replicated = |cache: &&Cache| {
            // The first partition may be the catalog, which can have more replicas than its class.
            let last = slot_map
                .as_ref()
                .map_or(PartitionId(0), |map| map.partitions_of(cache.table).last());
            self.topology.placement().is_replicated(last) && !partitions.is_leader_only(last)
        };
        let (node, capacity) = (self.node_usage(), self.conditions.capacity);
        let excess = caches
            .iter()
            .filter(is_replicated)
            .map(|cache| limits.excess(cache.table, &node, capacity));
        MemoryReport {
            room: isize::try_from(capacity)
                .unwrap_or(isize::MAX)
                .saturating_sub_unsigned(node.total),
            grant: limits.available.request_limits().grant(meter::free()),
            caches: excess.filter(|excess| excess.bytes > 0).collect(),
        }
    }

    /// Records the report of another node, if that node may replicate this Bucket's writes.
    pub fn on_report<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        node: NodeId,
        report: &MemoryReport,
        now: Now,
    ) {
        let placement = self.topology.placement().clone();
        if partitions.iter().any(|one| {
            placement.holds(one.id(), node) || one.replica().tables().eventual().is_some()
        }) {
            let capacity = self.node_usage().total.saturating_add_signed(report.room);
            self.followers.insert(
                node,
                FollowerLimits { capacity, grant: report.grant, expires: now.mono + REPORT_MS },
            );
            self.update_budget();
        }
        for excess in &report.caches {
            let follows = self.pool_of(excess.table).any(|id| placement.holds(id, node));
            if let Some(cache) =
                self.caches.iter_mut().find(|cache| follows && cache.table == excess.table)
            {
                cache.reported = cache.reported.max(cache.part_of(*excess));
            }
        }
    }

    /// Runs one round of eviction.
    #[inline(never)]
    pub(super) fn evict<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>, now: Now) {
        self.measure_caches(partitions);
        let mut caches = std::mem::take(&mut self.caches);
        let node = self.node_usage();
        self.is_behind = false;
        let is_due = std::mem::take(&mut self.is_due);
        for cache in caches.iter_mut().filter(|cache| cache.pool.keys > 0 || cache.previous > 0) {
            let excess = self.limits.excess(cache.table, &node, self.conditions.capacity);
            if is_due {
                // A follower may have reported before it applied the evictions of the last tick.
                let reported =
                    std::mem::take(&mut cache.reported).saturating_sub(cache.assigned - cache.debt);
                cache.assigned = cache.part_of(excess).max(reported);
                cache.debt = cache.assigned;
            }
            // Between ticks, a pool compensates for its own growth unless the other pools soon
            // will.
            let others = excess.evictable.saturating_sub(cache.pool.evictable);
            let slack =
                (excess.evictable / SLACK_PART).min(self.limits.available.part(OVERDRAFT_PART));
            let before = cache.pool.bytes;
            let urgent = match others {
                0 => excess.bytes,
                _ => excess.bytes.saturating_sub(slack).min(before.saturating_sub(cache.previous)),
            };
            let floor = if self.is_paused { cache.previous } else { 0 };
            let allowed = before.saturating_sub(cache.debt.max(urgent)).max(floor);
            let evictable_keys = cache.evictable_keys();
            cache.selector.set_keys(cache.pool.keys, evictable_keys);
            if before > allowed
                && !self.is_suspended
                && (!cache.is_stuck || cache.pool.bytes > cache.previous)
            {
                self.shrink(partitions, cache, allowed, now);
                if cache.debt > 0 {
                    // The other pools must see these evictions before their next tick.
                    meter::add_volume(self.budget.volume_max.saturating_add(1));
                }
                cache.debt = cache.debt.saturating_sub(before - cache.pool.bytes);
            }
            cache.selector.trim();
            cache.previous = if cache.pool.keys > 0 { cache.pool.bytes } else { 0 };
        }
        self.caches = caches;
    }

    /// Measures the tables that evict, and reports their new keys to the selectors.
    fn measure_caches<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>) {
        let Evictor { own, caches, led, .. } = self;
        let mut positions = [0; TABLES];
        for (position, cache) in caches.iter_mut().enumerate() {
            positions[cache.table.index()] = position;
            let usage = &mut own.tables[cache.table.index()];
            own.total = own.total.saturating_sub(usage.bytes);
            (cache.pool, *usage) = Default::default();
        }
        led.clear();
        for partition in partitions.iter_mut() {
            let (id, leads) = (partition.id(), partition.is_led_here());
            led.extend(leads.then_some(id));
            let tables = partition.local.replica.tables_mut();
            for cache in caches.iter_mut() {
                let Some(usage) = tables.usage(cache.table, cache.selector.policy()) else {
                    continue;
                };
                own.tables[cache.table.index()] += usage;
                if leads {
                    cache.pool += usage;
                }
            }
            for (table, hash) in tables.accesses.take_inserted().filter(|_| leads) {
                let cache = caches.get_mut(positions[table.index()]);
                if let Some(cache) = cache.filter(|cache| cache.table == table) {
                    cache.selector.on_insert(id, hash);
                }
            }
        }
        for cache in caches {
            let (selector, usage) = (cache.selector_usage(), &mut own.tables[cache.table.index()]);
            cache.pool += selector;
            *usage += selector;
            own.total += usage.bytes;
        }
    }

    /// Evicts keys until the pool has at most `allowed` bytes, or the round's work is used up.
    fn shrink<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        cache: &mut Cache,
        allowed: usize,
        now: Now,
    ) {
        let mut key = std::mem::take(&mut self.key);
        // While the log is behind, only new data is compensated, so that the backlog stays bounded.
        let is_throttled = partitions.iter().any(|partition| partition.local.has_long_backlog());
        let (mut steps, mut last_victim) = (if is_throttled { STEPS } else { 0 }, 0);
        let (aged, mut met_lock) = (cache.selector.aged(), false);
        while cache.pool.bytes > allowed && cache.pool.evictable > 0 {
            if steps >= if cache.pool.bytes > cache.previous { STEPS_MAX } else { STEPS } {
                break;
            }
            steps += 1;
            let pool = Pool { partitions, led: &self.led };
            if let Some((id, item)) = cache.selector.step(&pool) {
                let bytes = item.bytes();
                key.clear();
                key.extend_from_slice(item.key());
                let only_expiring = cache.selector.policy().is_volatile();
                let Some(partition) = partitions.touch(id) else {
                    unreachable!("a victim is in a partition of the pool")
                };
                if partition.locks().is_some_and(|locks| !locks.protects(cache.table, &key)) {
                    partition.local.evict(cache.table, &key, only_expiring, now);
                    let freed = bytes.min(cache.pool.evictable);
                    cache.pool.bytes -= freed;
                    cache.pool.evictable -= freed;
                    last_victim = steps;
                } else {
                    met_lock = true;
                }
            }
            if steps - last_victim > 2 * STEPS {
                break;
            }
        }
        let has_progressed = last_victim > 0 || cache.selector.aged() > aged && !met_lock;
        cache.is_stuck = !has_progressed && !is_throttled;
        self.is_behind |= has_progressed && !is_throttled && cache.pool.bytes > allowed;
        key.shrink_to(1 << 10);
        self.key = key;
    }
}

struct Pool<'a, M> {
    partitions: &'a PartitionSet<M>,
    led: &'a [PartitionId],
}

impl<M: StateMachine> PartitionPool for Pool<'_, M> {
    #[inline]
    fn tables(&self, id: PartitionId) -> Option<&Tables> {
        let partition = self.partitions.get(id)?;
        partition.is_led_here().then(|| partition.replica().tables())
    }

    fn after(&self, id: PartitionId) -> PartitionId {
        let next = self.led.partition_point(|led| *led <= id);
        self.led.get(next).or(self.led.first()).copied().unwrap_or(id)
    }
}
