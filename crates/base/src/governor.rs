//! The memory governor's policy: how a node divides its memory among tables (the stored data),
//! clients and requests.
//!
//! The memory in use is the heap, which [`meter`](crate::meter) counts as it changes, plus the
//! *overhead*: code, stacks and fragmentation. Three watermarks apply to that sum.
//!
//! | Memory in use | Action |
//! | --- | --- |
//! | Any | A typical request may take 1/4 of the room below the high watermark, within bounds. |
//! | Above low, 75% | Large clients may be disconnected. Leaders meter even simple writes. |
//! | Above high, 85% | Only small requests succeed. |
//! | Above critical, 90% | Snapshots, backups and stalled links are aborted if they buffer much. |
//!
//! The remaining memory is for work that a node cannot refuse, such as applying a committed entry.
//!
//! Tables have priority over clients and requests. The tables' *capacity* is therefore simply 80%
//! of the memory, less the overhead. For example, a node of 2,000 MiB with 50 MiB of overhead can
//! hold 1,550 MiB of tables. By default, `maxmemory` stops writes earlier, at 1,200 MiB.

use crate::fragmentation::MemorySample;
use crate::meter::RequestLimits;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const LOW_PERCENT: usize = 75;
const HIGH_PERCENT: usize = 85;
const CRITICAL_PERCENT: usize = 90;

/// The bytes that all clients may hold on a machine whose memory is unknown.
const UNKNOWN_CLIENTS_BYTES: usize = 2 << 30;

/// The last 1/n of any shared slots is a reserve, so that one user cannot lock out the others.
const RESERVE_PART: usize = 8;

/// The time in ms for which overhead must persist to reduce the capacity. Freed buffers are
/// overhead until the kernel has them back, and must not make a cache evict.
const SETTLING_MS: u64 = 1_000;

/// The memory of a process or a node, in bytes. The value 0 means unknown, and imposes no limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory(pub usize);

impl Memory {
    /// Returns 1/n of the memory.
    pub fn part(self, n: usize) -> usize {
        if self.0 == 0 { usize::MAX } else { self.0 / n }
    }

    fn percent(self, percent: usize) -> isize {
        (self.0 / 100 * percent) as isize
    }

    /// Returns the bounds on the memory of one request.
    pub fn request_limits(self) -> RequestLimits {
        RequestLimits {
            least: self.part(128),
            most: self.part(16),
            critical: -self.percent(CRITICAL_PERCENT - HIGH_PERCENT),
            ..RequestLimits::NONE
        }
    }

    /// Returns the bytes below the low watermark, if `free` bytes are free below the high one.
    #[inline]
    pub fn spare(self, free: isize) -> isize {
        free.saturating_sub(self.percent(HIGH_PERCENT - LOW_PERCENT))
    }

    /// Returns the bytes that all clients may hold, if they hold `held` bytes now. They keep a
    /// minimum, so that an operator can connect to a full node. The maximum leaves the tables time
    /// to grow.
    pub fn clients_max(self, held: usize, free: isize) -> usize {
        if self.0 == 0 {
            return UNKNOWN_CLIENTS_BYTES;
        }
        held.saturating_add_signed(self.spare(free)).clamp(self.part(16), self.part(4))
    }
}

/// A supply that all users share, such as a node's connections or a cluster's patterns.
#[derive(Clone, Copy, Debug)]
pub struct SharedSlots {
    /// The slots in use, including those that are being requested.
    pub used: usize,
    /// The number of slots.
    pub max: usize,
    /// The number of threads that hand out the slots. Each knows only its own clients.
    pub threads: usize,
}

impl SharedSlots {
    /// Returns whether a user may take more of the supply. `held` returns how many units the user
    /// would then have on this thread.
    ///
    /// For example, any user may take the first 8,750 of 10,000 connections. With 5 threads, a
    /// further one is admitted only if its user has at most 125 on this thread. One user can
    /// therefore take only half of the reserve.
    pub fn admit(self, held: impl FnOnce() -> usize) -> bool {
        let reserve = self.max / RESERVE_PART;
        self.used <= self.max - reserve
            || self.used <= self.max && held() <= reserve.div_ceil(2 * self.threads)
    }
}

/// Returns connections in the order in which to close them: each step finds the user with the most
/// bytes, and takes that user's highest-ranked connection. Each candidate is a user, a rank, a size
/// and the connection.
pub fn victims<U: Ord, R: Ord, C>(
    mut candidates: Vec<(U, R, usize, C)>,
) -> impl Iterator<Item = (usize, C)> {
    candidates.sort_by(|one, other| one.1.cmp(&other.1));
    let mut users = BTreeMap::<U, (usize, Vec<(usize, C)>)>::new();
    for (user, _, bytes, connection) in candidates {
        let (sum, connections) = users.entry(user).or_default();
        *sum += bytes;
        connections.push((bytes, connection));
    }
    std::iter::from_fn(move || {
        let (sum, connections) = users.values_mut().max_by_key(|(sum, _)| *sum)?;
        connections.pop().inspect(|(bytes, _)| *sum -= bytes)
    })
}

/// The uses of a node's memory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUses {
    /// The keys and values of all replicas.
    pub tables: u64,
    /// The connections, with their buffers, transactions, subscriptions and sockets.
    pub clients: u64,
    /// The buffers of the data connections to other nodes.
    pub peers: u64,
    /// The log entries that are kept in memory.
    pub log: u64,
    /// The rest of the heap, such as running requests and compiled scripts.
    pub other: u64,
    /// The resident memory outside the heap: code, stacks and the allocator's free blocks.
    pub overhead: u64,
}

impl MemoryUses {
    /// Returns each use with its name in `INFO` and in the metrics.
    pub fn named(self) -> [(&'static str, u64); 6] {
        let MemoryUses { tables, clients, peers, log, other, overhead } = self;
        [
            ("tables", tables),
            ("clients", clients),
            ("peers", peers),
            ("log", log),
            ("other", other),
            ("overhead", overhead),
        ]
    }
}

/// The limits that follow from a sample of the resident memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeapLimits {
    /// The size of the heap at the high watermark.
    pub heap_max: isize,
    /// The size that the tables may reach.
    pub capacity: usize,
}

/// The recent history of a process's overhead.
#[derive(Debug)]
pub struct Governor {
    memory: Memory,
    /// The lowest overhead in the previous and in the current period of [`SETTLING_MS`].
    lowest: [usize; 2],
    period: u64,
}

impl Governor {
    /// Creates the governor of a process whose memory is known.
    pub fn new(memory: Memory) -> Governor {
        Governor { memory, lowest: [usize::MAX; 2], period: 0 }
    }

    /// Returns whether the allocator should return its free pages to the kernel. Doing so all the
    /// time would cost a busy node up to half of its CPU time.
    pub fn should_release(&self, sample: MemorySample) -> bool {
        let grown = sample.overhead().saturating_sub(self.lowest[1]);
        self.is_half_full(sample)
            && (grown > self.memory.part(64) || sample.mono / SETTLING_MS != self.period)
    }

    /// Returns whether over half of the memory is resident. Overhead may then soon limit the tables.
    pub fn is_half_full(&self, sample: MemorySample) -> bool {
        sample.resident > self.memory.part(2)
    }

    /// Records a sample, and returns the limits that follow from it.
    pub fn sample(&mut self, sample: MemorySample) -> HeapLimits {
        if std::mem::replace(&mut self.period, sample.mono / SETTLING_MS) != self.period {
            self.lowest = [self.lowest[1], usize::MAX];
        }
        let overhead = sample.overhead();
        self.lowest[1] = self.lowest[1].min(overhead);
        let middle = self.memory.percent(LOW_PERCENT.midpoint(HIGH_PERCENT)) as usize;
        HeapLimits {
            heap_max: self.memory.percent(HIGH_PERCENT).saturating_sub_unsigned(overhead),
            capacity: middle.saturating_sub(self.lowest[0].min(self.lowest[1])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_with_many_small_connections_loses_them_first() {
        let all = [("ann", 3), ("bob", 6), ("ann", 5), ("ann", 4)]
            .map(|(user, bytes)| (user, bytes, bytes, ()));
        assert!(victims(all.into()).map(|(bytes, ())| bytes).eq([5, 4, 6, 3]));
    }

    #[test]
    fn only_lasting_overhead_reduces_the_capacity() {
        let at = |mono, resident, heap| MemorySample { resident, heap, mono };
        let mut governor = Governor::new(Memory(1_000));
        assert_eq!(governor.sample(at(0, 650, 600)), HeapLimits { heap_max: 800, capacity: 750 });
        assert!(
            !governor.should_release(at(10, 750, 700)) && governor.should_release(at(10, 750, 600))
        );
        assert_eq!(
            governor.sample(at(1_000, 750, 600)),
            HeapLimits { heap_max: 700, capacity: 750 }
        );
        assert_eq!(governor.sample(at(2_000, 750, 600)).capacity, 650);
        assert_eq!(governor.sample(at(2_010, 650, 600)).capacity, 750);
    }

    #[test]
    fn clients_get_the_memory_below_the_low_watermark() {
        let limits = [900, 200, 100, -500].map(|free| Memory(1_600).clients_max(200, free));
        assert_eq!(limits, [400, 240, 140, 100]);
        assert_eq!(Memory(0).clients_max(200, isize::MAX), UNKNOWN_CLIENTS_BYTES);
    }
}
