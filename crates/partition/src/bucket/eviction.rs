//! Eviction in the partitions that a Bucket leads. [`super::memory`] explains how much is evicted,
//! and [`quorate_store::eviction`] explains which keys.
//!
//! A round of eviction runs at the start of every flush, so the removals share their log entry with
//! the writes that arrived together with them.

use super::PartitionSet;
use super::memory::{MemoryBudget, MemoryLimits, MemoryUsage, scale};
use crate::Partition;
use quorate_base::eviction::{AlarmScope, EvictionOrder, EvictionPolicy};
use quorate_base::ids::{NodeId, Now, PartitionId, TABLES, TableIndex, TableSet};
use quorate_base::slots::SLOTS;
use quorate_batch::machine::StateMachine;
use quorate_cluster::slots::SlotMap;
use quorate_cluster::topology::Topology;
use quorate_store::eviction::{CacheRoom, PartitionPool, VictimSelector};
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

/// The time in ms for which another node's report of its room is valid.
const REPORT_MS: u64 = 1_000;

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
    /// The mapping from tables to partitions. Without it, the Bucket has each table to itself.
    slot_map: Option<SlotMap>,
    /// Whether the last round ended before it had evicted enough.
    is_behind: bool,
    /// Whether the limits may be outdated, so that nothing may be evicted.
    is_suspended: bool,
    /// Reserved bytes whose operations may still be in the log. They are released once each listed
    /// partition has applied this many mutations.
    unapplied: (super::memory::Reservations, Vec<(PartitionId, u64)>),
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
    /// The number of the table's slots on this node, as of the last tick.
    held: usize,
    /// The limits that follow from the room on the pool's followers.
    reports: BTreeMap<NodeId, Report>,
    /// Whether the last round made no progress. The next waits for a tick or for new data.
    is_stuck: bool,
}

/// A limit on a pool of `led` slots, valid until the monotonic time `expires`.
#[derive(Clone, Copy, Debug)]
struct Report {
    allowed: usize,
    led: usize,
    expires: u64,
}

impl Cache {
    /// Returns the bytes that a node with this room allows a pool of `led` slots: its share,
    /// or more if the node has free memory.
    fn allowed(&self, room: CacheRoom, led: usize) -> usize {
        let share = scale(room.share, led, SLOTS.into()).saturating_add(self.pool.pinned());
        share.max(self.pool.bytes.saturating_add_signed(room.free))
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
        let (limits, others, own, dormant, tracked, unapplied) = Default::default();
        Evictor {
            topology,
            budget: MemoryBudget::of(usize::MAX),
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
            unapplied,
            key: Vec::new(),
        }
    }

    /// Returns whether the node's memory is exhausted. Operations that need memory are then
    /// rejected in all tables.
    pub fn is_full(&self) -> bool {
        self.budget.node_room() == Some(0)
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
        node
    }

    /// Sets the mapping from tables to partitions, which determines this Bucket's share of a
    /// table's memory.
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
        limits.ceiling = self.limits.ceiling;
        let is_eventual = |table| self.slot_map.as_ref().is_some_and(|map| map.is_eventual(table));
        for table in TableIndex::all().filter(|table| is_eventual(*table)) {
            limits.tables[table.index()].policy = EvictionPolicy::NoEviction;
        }
        let policy = |table: TableIndex| limits.tables[table.index()].policy;
        if std::mem::replace(&mut self.limits, limits) != limits {
            // The other nodes receive the same change, so their reports are outdated.
            self.caches.iter_mut().for_each(|cache| cache.reports.clear());
        }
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
                    held: 0,
                    reports: BTreeMap::new(),
                    is_stuck: false,
                });
            }
        }
        for partition in partitions.iter_mut() {
            partition.local.replica.tables_mut().accesses.track(self.tracked);
        }
        partitions.activate_all();
    }

    /// Sets the ceiling on the node's table bytes, which [`Evictor::set_limits`] keeps.
    pub fn set_ceiling(&mut self, ceiling: Option<usize>) {
        self.limits.ceiling = ceiling;
    }

    /// Measures this Bucket's memory usage and updates the budget. Call it on every tick, and pass
    /// the result to the node's other Buckets.
    pub fn measure<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>) -> MemoryUsage {
        if partitions.take_activity_change() {
            self.dormant = self.usage_of(partitions, false);
        }
        let mut own = self.dormant;
        own += &self.usage_of(partitions, true);
        for at in 0..self.caches.len() {
            let held = self.slots_held(partitions, self.caches[at].table);
            let cache = &mut self.caches[at];
            (cache.held, cache.is_stuck) = (held, false);
            own.total += cache.selector.bytes();
            own.tables[cache.table.index()] += cache.selector_usage();
        }
        self.own = own;
        self.release_reservations(partitions);
        self.update_budget();
        own
    }

    /// Returns the total memory usage of either the active or the dormant partitions.
    fn usage_of<M: StateMachine>(&self, partitions: &PartitionSet<M>, active: bool) -> MemoryUsage {
        let mut usage = MemoryUsage::default();
        let selected = partitions.iter().filter(|one| partitions.is_active(one.id()) == active);
        for tables in selected.map(|partition| partition.replica().tables()) {
            usage.total += tables.bytes();
            usage.garbage += tables.garbage_bytes();
            for (table, limit) in TableIndex::all().zip(&self.limits.tables) {
                usage.tables[table.index()] +=
                    tables.usage(table, limit.policy).unwrap_or_default();
            }
        }
        usage
    }

    /// Sets the total usage of the node's other Buckets, and updates the budget.
    pub fn set_other_usage(&mut self, others: MemoryUsage) {
        self.others = others;
        self.update_budget();
    }

    fn update_budget(&mut self) {
        let (limits, node, reserved) = (&self.limits, self.node_usage(), self.budget.reserved);
        self.budget = limits.budget(&node);
        self.budget.reserved = reserved;
        for table in self.tracked.all.iter().filter(|_| self.is_suspended) {
            let bytes = node.tables[table.index()].bytes;
            let limits = MemoryLimits { ceiling: None, ..*limits };
            if bytes - bytes / SUSPENDED_EXCESS_PART > limits.allowance(table, &node) {
                self.budget.exhaust(table);
            }
        }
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

    /// Releases the reservations of the operations that have been applied.
    fn release_reservations<M: StateMachine>(&mut self, partitions: &PartitionSet<M>) {
        let (bytes, mut fences) = std::mem::take(&mut self.unapplied);
        fences.retain(|(id, proposed)| {
            let pipeline = partitions.get(*id).and_then(Partition::pipeline);
            // The numbers restart with each leadership.
            pipeline.is_some_and(|pipeline| {
                pipeline.leads()
                    && *proposed <= pipeline.proposed()
                    && !pipeline.has_resolved(*proposed)
            })
        });
        if !fences.is_empty() {
            self.unapplied = (bytes, fences);
            return;
        }
        self.budget.release(bytes);
        let bytes = self.budget.reserved;
        fences.extend(partitions.iter().filter_map(|partition| {
            let pipeline = partition.pipeline().filter(|pipeline| pipeline.backlog() > 0)?;
            Some((partition.id(), pipeline.proposed()))
        }));
        match bytes.is_none() || fences.is_empty() {
            true => self.budget.release(bytes),
            false => self.unapplied = (bytes, fences),
        }
    }

    /// Applies a memory alarm and a disk alarm: rejects the operations that add data, until the budget is
    /// next updated.
    pub fn forbid_growth(&mut self, scope: Option<AlarmScope>, short_of_disk: TableSet) {
        for table in TableIndex::stored() {
            let lacks_memory = scope.is_some_and(|scope| {
                scope == AlarmScope::AllTables || self.tracked.all.contains(table)
            });
            if lacks_memory || short_of_disk.contains(table) {
                self.budget.raise_alarm(table, !lacks_memory);
            }
        }
    }

    /// Returns whether the last flush left keys to evict, so that another one should follow soon.
    #[inline]
    pub fn is_evicting(&self) -> bool {
        self.is_behind
    }

    /// Returns the number of the table's slots whose keys are on this node.
    fn slots_held<M: StateMachine>(
        &self,
        partitions: &PartitionSet<M>,
        table: TableIndex,
    ) -> usize {
        let (Some(_), Some(own)) = (&self.slot_map, partitions.iter().next()) else {
            return partitions.iter().count();
        };
        let topology = &self.topology;
        let is_held = |id: &PartitionId| match partitions.is_leader_only(*id) {
            true => topology.leader(*id) == Some(own.node()),
            false => topology.placement().replicas(*id).contains(&own.node()),
        };
        self.count_slots(table, is_held)
    }

    /// Returns the number of slots in some of a table's partitions. Without a slot map, each led one counts as 1.
    fn count_slots(&self, table: TableIndex, is_counted: impl Fn(&PartitionId) -> bool) -> usize {
        let Some(slot_map) = &self.slot_map else { return self.led.len() };
        slot_map
            .partitions_of(table)
            .slots()
            .filter(|(id, _)| is_counted(id))
            .map(|(_, slots)| usize::from(slots.count()))
            .sum()
    }

    /// Returns this node's room in each replicated table that evicts, for the other nodes.
    pub fn cache_rooms<M: StateMachine>(&self, partitions: &PartitionSet<M>) -> Vec<CacheRoom> {
        let Evictor { caches, limits, slot_map, .. } = self;
        let is_replicated = |cache: &&Cache| {
            // The first partition may be the catalog, which can have more replicas than its class.
            let last = slot_map
                .as_ref()
                .map_or(PartitionId(0), |map| map.partitions_of(cache.table).last());
            self.topology.placement().is_replicated(last) && !partitions.is_leader_only(last)
        };
        let node = self.node_usage();
        let caches = caches.iter().filter(|cache| node.tables[cache.table.index()].bytes > 0);
        caches
            .filter(is_replicated)
            .filter_map(|cache| limits.room(cache.table, &node, cache.held))
            .collect()
    }

    /// Records another node's room in a table. It limits this Bucket's pool if that node replicates
    /// part of the pool.
    pub fn on_cache_room(&mut self, node: NodeId, room: CacheRoom, now: Now) {
        let placement = self.topology.placement();
        let follows = self.pool_of(room.table).any(|id| placement.replicas(id).contains(&node));
        let led = self.count_slots(room.table, |id| self.led.binary_search(id).is_ok());
        let cache = self.caches.iter_mut().find(|cache| cache.table == room.table);
        if let Some(cache) = cache.filter(|_| follows) {
            let report =
                Report { allowed: cache.allowed(room, led), led, expires: now.mono + REPORT_MS };
            cache.reports.insert(node, report);
        }
    }

    /// Runs one round of eviction.
    #[inline(never)]
    pub(super) fn evict<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>, now: Now) {
        self.measure_caches(partitions);
        let mut caches = std::mem::take(&mut self.caches);
        let node = self.node_usage();
        self.is_behind = false;
        for cache in caches.iter_mut().filter(|cache| cache.pool.keys > 0 || cache.previous > 0) {
            let led = self.count_slots(cache.table, |id| self.led.binary_search(id).is_ok());
            // A report no longer fits a pool that has gained or lost partitions.
            cache.reports.retain(|_, report| now.mono < report.expires && report.led == led);
            let own = self.limits.room(cache.table, &node, cache.held.max(led));
            let allowed = cache.reports.values().map(|report| report.allowed);
            let allowed = allowed.chain(own.map(|room| cache.allowed(room, led))).min();
            let evictable_keys = cache.evictable_keys();
            cache.selector.set_keys(cache.pool.keys, evictable_keys);
            if let Some(allowed) = allowed.filter(|allowed| cache.pool.bytes > *allowed)
                && !self.is_suspended
                && (!cache.is_stuck || cache.pool.bytes > cache.previous)
            {
                self.shrink(partitions, cache, allowed, now);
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
        let is_paused = partitions.iter().any(|partition| partition.local.has_long_backlog());
        let (mut steps, mut last_victim) = (if is_paused { STEPS } else { 0 }, 0);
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
                let Some(partition) = partitions.touch(id) else { continue };
                if partition.locks().is_some_and(|locks| !locks.is_locked(cache.table, &key)) {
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
        cache.is_stuck = !has_progressed && !is_paused;
        self.is_behind |= has_progressed && !is_paused && cache.pool.bytes > allowed;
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
