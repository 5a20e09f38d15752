//! The choice of keys to evict from one table, across several partitions.
//!
//! The LRU and LFU policies both use S3-FIFO (Yang et al., "FIFO queues are all you need for cache
//! eviction", SOSP 2023). Most keys of a cache are never read again, so new keys are evicted early
//! unless they are hit:
//!
//! ```text
//!   new key ──▶ probation queue ── was hit ──▶ main set ◀── each sweep removes one hit
//!      ▲               │ no hit                 ▲    │ no hits left
//!      │               ▼                        │    ▼
//!      └─ unknown ── ghosts: hashes of evicted keys ─┘ a returning key skips probation
//! ```
//!
//! There are two main differences from the paper:
//!
//! - **The main set has no queue.** It is the hash table itself, swept in hash order like CLOCK. A
//!   new leader therefore has nothing to rebuild, and deleted keys leave nothing behind.
//! - **The probation queue adapts**, like the lists of ARC (Megiddo and Modha, FAST 2003). It grows
//!   when a key returns soon after failing probation, and shrinks when a key returns soon after
//!   leaving the main set. Workloads that favour recent keys otherwise do worse than with LRU.
//!
//! The random, TTL and LRM (least recently modified) policies use the sweep to draw samples, and
//! evict the best key of each sample.
//!
//! The choice depends on reads, so it is not deterministic. The leader chooses, and logs each
//! victim's removal.

use crate::item::ItemRef;
use crate::tables::{Keyspace, Tables};
use quorate_base::eviction::{EvictionOrder, EvictionPolicy};
use quorate_base::ids::{PartitionId, TableIndex};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The initial target for the probation queue, and its bounds, as fractions of the keys.
const PROBATION_INITIAL: f64 = 0.1;
const PROBATION_MIN: f64 = 0.02;
const PROBATION_MAX: f64 = 0.8;

/// The number of cells that one step of the sweep examines.
const SWEEP_CELLS: usize = 8;

/// The number of keys from which the policies that draw samples choose one victim.
const SAMPLE_KEYS: usize = 10;

/// The distances, in probation entries, at which cells and items are prefetched.
const PREFETCH_CELL: usize = 8;
const PREFETCH_ITEM: usize = 4;

/// The number of steps after which a sweep that finds no candidates gives way to the probation
/// queue, regardless of its length. Otherwise a table whose other keys are all popular, or have no
/// expiry, would evict more slowly than it grows.
const BARREN_STEPS_MAX: usize = 256;
/// The number of steps that such a sweep still takes for each key from the probation queue.
const BARREN_STEPS_PER_KEY: usize = 4;

/// A node's report of its memory. A follower cannot refuse or evict, so its leaders do that on its
/// behalf.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// The bytes by which the node's tables may grow. Negative if they exceed its capacity.
    pub room: isize,
    /// The bytes that one request may use on the node.
    pub grant: usize,
    /// The replicated caches that are too large.
    pub caches: Vec<CacheExcess>,
}

/// The part of a cache that a node needs to have evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheExcess {
    /// The table.
    pub table: TableIndex,
    /// The bytes above the limit.
    pub bytes: usize,
    /// The evictable bytes of all the table's replicas on the node.
    pub evictable: usize,
}

/// The partitions from which a [`VictimSelector`] chooses.
pub trait PartitionPool {
    /// Returns the tables of a partition, or `None` if it is not in the pool.
    fn tables(&self, id: PartitionId) -> Option<&Tables>;

    /// Returns the pool's partition that follows `id`, wrapping around.
    fn after(&self, id: PartitionId) -> PartitionId;
}

/// A reference to a key that may no longer exist.
#[derive(Clone, Copy, Debug)]
struct KeyHandle {
    partition: PartitionId,
    hash: u64,
}

/// The eviction state of one table. It takes at most 25 bytes per key, and usually about 10.
#[derive(Debug)]
pub struct VictimSelector {
    table: TableIndex,
    policy: EvictionPolicy,
    /// The number of keys in the pool, at least 1.
    keys: usize,
    /// The number of those keys that the policy may evict, at least 1. It sizes `ghosts`.
    evictable_keys: usize,
    /// The most recently inserted keys, oldest first.
    probation: VecDeque<KeyHandle>,
    /// The target length of `probation`, as a fraction of `keys`.
    probation_share: f64,
    ghosts: Ghosts,
    /// The partition and scan cursor at which the sweep continues.
    hand: (PartitionId, u64),
    /// The keys that the sweep has chosen and that have not been returned yet.
    chosen: Vec<KeyHandle>,
    /// The number of keys in the current sample, and the best victim among them with its rank.
    sample: (usize, Option<(u64, KeyHandle)>),
    /// The number of sweep steps since the sweep last found a candidate.
    barren_steps: usize,
    /// The number of times that the sweep has brought a key closer to eviction.
    aged: u64,
}

impl VictimSelector {
    /// Creates a selector without history.
    pub fn new(table: TableIndex, policy: EvictionPolicy) -> VictimSelector {
        VictimSelector {
            table,
            policy,
            keys: 1,
            evictable_keys: 1,
            probation: VecDeque::new(),
            probation_share: PROBATION_INITIAL,
            ghosts: Ghosts::default(),
            hand: (PartitionId(0), 0),
            chosen: Vec::new(),
            sample: (0, None),
            barren_steps: 0,
            aged: 0,
        }
    }

    /// Returns the policy.
    pub fn policy(&self) -> EvictionPolicy {
        self.policy
    }

    /// Returns a counter that grows while the sweep makes progress without finding a victim.
    pub fn aged(&self) -> u64 {
        self.aged
    }

    /// Returns the selector's memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.probation.len() * size_of::<KeyHandle>() + size_of_val(&*self.ghosts.entries)
    }

    /// Sets the pool's number of keys, and how many of them the policy may evict. Call it before
    /// each round of evictions.
    pub fn set_keys(&mut self, keys: usize, evictable: usize) {
        (self.keys, self.evictable_keys) = (keys.max(1), evictable.max(1));
        let fitting = self.evictable_keys / 2..=4 * self.evictable_keys;
        if !fitting.contains(&self.ghosts.entries.len()) {
            self.ghosts.entries = Box::default();
        }
    }

    /// Moves the oldest keys on probation to the main set if the queue is too long. Call it after
    /// each round, even if nothing had to be evicted.
    pub fn trim(&mut self) {
        let most = self.probation_target() + self.keys / 10 + 16;
        self.probation.drain(..self.probation.len().saturating_sub(most));
        if self.probation.capacity() > 4 * most + (1 << 12) {
            self.probation.shrink_to(2 * most);
        }
    }

    /// Records a new key.
    #[inline]
    pub fn on_insert(&mut self, partition: PartitionId, hash: u64) {
        let Some((origin, is_recent)) = self.ghosts.take(hash) else {
            return self.probation.push_back(KeyHandle { partition, hash });
        };
        if is_recent {
            let step = if origin == Origin::Probation { 1.0 } else { -1.0 } / self.keys as f64;
            self.probation_share =
                (self.probation_share + step).clamp(PROBATION_MIN, PROBATION_MAX);
        }
    }

    /// Performs a constant amount of work, and returns a victim if that work has found one. The
    /// caller may decline a victim, for example because it is locked.
    #[inline]
    pub fn step<'p>(&mut self, pool: &'p impl PartitionPool) -> Option<(PartitionId, ItemRef<'p>)> {
        let is_barren = self.barren_steps >= BARREN_STEPS_MAX && !self.probation.is_empty();
        let is_long = self.counts_hits() && self.probation.len() > self.probation_target();
        let (origin, candidate) = if is_long || is_barren {
            if !is_long {
                self.barren_steps = BARREN_STEPS_MAX - BARREN_STEPS_PER_KEY;
            }
            self.prefetch(pool);
            (Origin::Probation, self.probation.pop_front()?)
        } else if let Some(candidate) = self.chosen.pop() {
            (Origin::Main, candidate)
        } else {
            self.sweep(pool);
            return None;
        };
        let item =
            pool.tables(candidate.partition)?.keyspace.item_by_hash(self.table, candidate.hash)?;
        if !may_evict(self.policy, item) {
            return None;
        }
        let stats = item.access_stats();
        if self.counts_hits() {
            if stats.hits() > 0 {
                // A burst of hits right after insertion does not predict later hits.
                if origin == Origin::Probation {
                    item.set_access_stats(stats.with_hits(0));
                }
                return None;
            }
            self.ghosts.insert(candidate.hash, origin, self.evictable_keys);
        }
        // The item stays until its removal is committed, and the sweep must not choose it again.
        item.set_access_stats(stats.with_new(true));
        Some((candidate.partition, item))
    }

    fn counts_hits(&self) -> bool {
        matches!(self.policy.order(), Some(EvictionOrder::Lru | EvictionOrder::Lfu))
    }

    fn probation_target(&self) -> usize {
        ((self.probation_share * self.keys as f64) as usize).max(1)
    }

    #[inline]
    fn prefetch(&self, pool: &impl PartitionPool) {
        let at = |distance: usize| {
            let candidate = self.probation.get(distance)?;
            let keyspace = &pool.tables(candidate.partition)?.keyspace;
            Some((keyspace.lookahead(self.table, candidate.hash)?, candidate.hash))
        };
        if let Some((key, hash)) = at(PREFETCH_CELL) {
            key.prefetch_slot();
            self.ghosts.prefetch(hash);
        }
        if let Some((key, _)) = at(PREFETCH_ITEM) {
            key.prefetch_item();
        }
    }

    /// Advances the sweep by a few cells.
    fn sweep(&mut self, pool: &impl PartitionPool) {
        let (partition, cursor) = self.hand;
        self.barren_steps += 1;
        // CLOCK compares no neighbours, so it can use the order that has fewer cache misses.
        let step = if self.counts_hits() { Keyspace::scan } else { Keyspace::sweep };
        let next = pool.tables(partition).map_or(0, |tables| {
            step(&tables.keyspace, self.table, cursor, SWEEP_CELLS, &mut |item| {
                self.visit(item, (tables.now().0 / 1000) as u32, || KeyHandle {
                    partition,
                    hash: tables.hasher().hash(item.key()),
                })
            })
        });
        self.hand = (if next == 0 { pool.after(partition) } else { partition }, next);
    }

    fn visit(&mut self, item: ItemRef<'_>, second: u32, candidate: impl Fn() -> KeyHandle) {
        let stats = item.access_stats();
        if !may_evict(self.policy, item) {
            return;
        }
        self.aged += 1;
        if !self.counts_hits() || stats.hits() == 0 {
            self.barren_steps = 0;
        }
        if stats.is_new() {
            return item.set_access_stats(stats.with_new(false));
        }
        if self.counts_hits() {
            return match stats.hits() {
                0 => self.chosen.push(candidate()),
                hits => item.set_access_stats(stats.with_hits(hits - 1)),
            };
        }
        // Hash order is unrelated to the keys' use, so the first key of a sample is a random one.
        let rank = match self.policy.order() {
            Some(EvictionOrder::Ttl) => item.expires().map_or(u64::MAX, |expires| expires.0),
            Some(EvictionOrder::Lrm) => (u32::MAX - stats.idle_seconds(second)).into(),
            _ => 0,
        };
        let (seen, best) = &mut self.sample;
        if best.is_none_or(|(best, _)| rank < best) {
            *best = Some((rank, candidate()));
        }
        *seen += 1;
        if *seen == SAMPLE_KEYS {
            self.chosen.extend(std::mem::take(&mut self.sample).1.map(|(_, best)| best));
        }
    }
}

fn may_evict(policy: EvictionPolicy, item: ItemRef<'_>) -> bool {
    !policy.is_volatile() || item.expires().is_some()
}

/// The part of the cache from which a key was evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Probation,
    Main,
}

/// A lossy record of evicted keys. Each hash has one position, and replaces the earlier entry.
#[derive(Debug, Default)]
struct Ghosts {
    /// Each entry has a non-zero fingerprint in bits 17 to 31, the [`Origin`] in bit 16, and that
    /// origin's generation in the low 16 bits. Allocated at the first eviction.
    entries: Box<[u32]>,
    /// For each origin, the current generation and its number of evictions.
    generations: [(u16, usize); 2],
}

/// The number of generations in which an origin evicts as many keys as the table has.
const GENERATIONS: usize = 16;

impl Ghosts {
    fn position(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.entries.len() as u128) >> 64) as usize
    }

    fn fingerprint(hash: u64) -> u32 {
        (hash as u32 >> 17).max(1)
    }

    fn prefetch(&self, hash: u64) {
        crate::memory::prefetch(self.entries.as_ptr().wrapping_add(self.position(hash)).cast());
    }

    /// Records an eviction from a table of `keys` keys.
    fn insert(&mut self, hash: u64, origin: Origin, keys: usize) {
        if self.entries.is_empty() {
            self.entries = vec![0; keys + keys / 2].into();
        }
        let at = self.position(hash);
        let (generation, evictions) = &mut self.generations[origin as usize];
        *evictions += 1;
        if *evictions * GENERATIONS > keys {
            (*generation, *evictions) = (generation.wrapping_add(1), 0);
        }
        self.entries[at] =
            Ghosts::fingerprint(hash) << 17 | (origin as u32) << 16 | u32::from(*generation);
    }

    /// Removes the key's entry. Returns its origin, and whether it is among the latest evictions
    /// from there: about a tenth of the table's keys.
    #[inline]
    fn take(&mut self, hash: u64) -> Option<(Origin, bool)> {
        let at = self.position(hash);
        let entry = self.entries.get_mut(at)?;
        if *entry >> 17 != Ghosts::fingerprint(hash) {
            return None;
        }
        let entry = std::mem::take(entry);
        let origin = if entry >> 16 & 1 == 0 { Origin::Probation } else { Origin::Main };
        let age = self.generations[origin as usize].0.wrapping_sub(entry as u16);
        Some((origin, age <= 1))
    }
}

#[cfg(test)]
mod tests;
