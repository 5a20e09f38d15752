//! The memory governor: the task that samples the resident memory, and the counters that the node's
//! threads share. [`quorate_base::governor`] has the policy.
//!
//! Each thread enforces the limits itself, because a burst can fill a node between two samples.
//!
//! The counters hold the size of the node's tables, and a worker thread updates one counter after
//! another, without a lock. The bytes that cannot be evicted are therefore counted directly, not as
//! the total minus the evictable bytes. Otherwise, when a cache grows by 1 MiB, a reader could see
//! the new total with the old evictable count, and take that MiB for data that fills the node.

use super::env::NodeEnv;
use super::messages::bucket::{BucketAddress, Defragment};
use futures::future::join_all;
use quorate_base::fragmentation::{DefragSchedule, MemorySample};
use quorate_base::governor::{Governor, Memory, MemoryUses};
use quorate_base::ids::{TABLES, TableIndex, TableSet};
use quorate_base::meter;
use quorate_config::machine::{cgroup, read_file, socket_bytes};

use quorate_partition::bucket::NodeConditions;
use quorate_partition::bucket::memory::MemoryUsage;
use quorate_store::relocation::Walk;
use quorate_store::tables::TableUsage;
use quorate_sys::memory::release_free_memory;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The number of counters: the evictable and the other bytes of each table, then the garbage, then
/// all bytes that are neither garbage nor evictable.
const COUNTERS: usize = 2 * TABLES + 2;

/// The fastest growth of the resident memory that is expected, in bytes per ms. It sets the
/// sampling interval.
const GROWTH_PER_MS: isize = 4 << 20;

/// The work of one step of defragmentation, in bytes to copy. It takes about half a millisecond.
const DEFRAG_STEP_BYTES: usize = 1 << 20;

/// The pause between two steps, and the pause on a node that is more than half full.
const DEFRAG_PAUSE: Duration = Duration::from_millis(10);
const URGENT_PAUSE: Duration = Duration::from_millis(1);

/// The counters that a node's Buckets share.
#[derive(Debug)]
pub struct NodeMemory {
    counters: [AtomicUsize; COUNTERS],
    /// The number of completed updates.
    version: AtomicU64,
    /// The memory of the process.
    pub process: Memory,
    /// The node's part of that memory. The nodes of a local cluster share one process.
    pub node: Memory,
    /// The bytes that the tables may reach.
    capacity: AtomicUsize,
    /// The bytes that the clients of all threads hold.
    pub clients: AtomicUsize,

    /// The bytes of the Peers' buffers.
    pub peers: AtomicUsize,
    /// The bytes of the entries that wait for the archive.
    pub tails: AtomicUsize,
    /// The number of clients that were disconnected to free memory.
    pub evicted_clients: AtomicU64,
    /// The bytes that defragmentation has moved.
    pub defragmented: AtomicU64,
    /// The number of Buckets whose tables have reached a node's capacity.
    alarms: AtomicUsize,
    /// The tables that are short of disk space, with one bit for each. They reject the same writes
    /// as full ones.
    disk: AtomicU64,
}

impl NodeMemory {
    /// Creates the counters of an empty node.
    pub fn new(process: Memory, node: Memory) -> NodeMemory {
        let (version, clients, peers, tails, evicted_clients, defragmented, alarms, disk) =
            Default::default();
        let (counters, capacity) =
            ([const { AtomicUsize::new(0) }; COUNTERS], AtomicUsize::new(usize::MAX));
        NodeMemory {
            counters,
            version,
            process,
            node,
            capacity,
            clients,
            peers,
            tails,
            evicted_clients,
            defragmented,
            alarms,
            disk,
        }
    }

    /// Samples the resident memory for as long as the node runs, if the platform reports it.
    /// Defragments the data of the `buckets` when necessary.
    pub(super) async fn govern(self: Arc<NodeMemory>, env: NodeEnv, buckets: Vec<BucketAddress>) {
        // Reading the resident memory takes a while. Of the two sizes of the heap, the lower is the
        // safer one. The reading fails while the process has no free file descriptor.
        let measure = || {
            let before = meter::heap();
            let resident = (env.usage)()?.resident as usize;
            Some(MemorySample {
                resident,
                heap: before.min(meter::heap()),
                mono: (env.clock)().mono,
            })
        };
        let Some((sharing, first)) = self.process.0.checked_div(self.node.0).zip(measure()) else {
            return;
        };
        let (mut governor, mut group, mut second) = (Governor::new(self.process), None, u64::MAX);
        let (mut schedule, mut pass) =
            (DefragSchedule::new(first.overhead()), None::<JoinHandle<bool>>);
        loop {
            if let Some(finished) = pass.take_if(|pass| pass.is_finished())
                && !finished.await.unwrap_or(false)
            {
                schedule.discard_pass();
            }
            let (mut sample, is_idle) = (measure(), pass.is_none());
            if sample.is_some_and(|one| {
                is_idle && schedule.needs_check(one) || governor.should_release(one)
            }) {
                release_free_memory();
                sample = measure();
                if let Some(sample) = sample.filter(|sample| is_idle && schedule.check(*sample)) {
                    let is_urgent = governor.is_half_full(sample);
                    pass =
                        Some(actix_rt::spawn(self.clone().defragment(buckets.clone(), is_urgent)));
                }
            }
            if std::mem::replace(&mut second, (env.clock)().mono / 1_000) != second {
                // A process can be moved to another group. A much larger group has the sockets of
                // other programs.
                group = cgroup(&read_file)
                    .or(group)
                    .filter(|(limit, _)| limit / 2 < self.process.0 as u64);
            }
            if let Some(bytes) =
                group.as_ref().map_or(Some(0), |(_, group)| socket_bytes(group, &read_file))
            {
                meter::set_sockets(bytes as usize);
            }
            if let Some(sample) = sample {
                let limits = governor.sample(sample);
                meter::set_heap_max(limits.heap_max.saturating_sub_unsigned(meter::sockets()));
                self.capacity.store(limits.capacity / sharing.max(1), Ordering::Relaxed);
            }
            let ms = (meter::free() / GROWTH_PER_MS).clamp(5, 1_000);
            tokio::time::sleep(Duration::from_millis(ms as u64)).await;
        }
    }

    /// Runs one pass of [defragmentation](quorate_store::relocation) on all Buckets at once. Returns
    /// false if a running snapshot has made it skip blocks, or if a Bucket has stopped.
    async fn defragment(
        self: Arc<NodeMemory>,
        buckets: Vec<BucketAddress>,
        is_urgent: bool,
    ) -> bool {
        let walk = async |bucket: &BucketAddress| {
            let (mut walk, mut counted) = (Walk::default(), 0);
            loop {
                walk.resume(DEFRAG_STEP_BYTES);
                walk.is_heap_full = self.is_too_full_for_copies();
                let Ok(returned) = bucket.send(Defragment(walk)).await else { return false };
                walk = returned;
                let moved = walk.moved() - std::mem::replace(&mut counted, walk.moved());
                self.defragmented.fetch_add(moved as u64, Ordering::Relaxed);
                if !walk.is_paused() {
                    return !walk.has_skipped();
                }
                let pause = if is_urgent || self.is_short() { URGENT_PAUSE } else { DEFRAG_PAUSE };
                tokio::time::sleep(pause).await;
            }
        };
        join_all(buckets.iter().map(walk)).await.into_iter().all(|is_complete| is_complete)
    }

    /// Returns whether a pass must not copy shared blocks, whose other owners keep the old ones.
    ///
    /// A fragmented node may be above the high watermark until it has moved the blocks that keys share after a `COPY`.
    /// Both keys are already charged for such a block, so the pass may copy it up to 95% of the memory.
    fn is_too_full_for_copies(&self) -> bool {
        let (heap, nodes) = (meter::heap(), self.process.0 / self.node.0.max(1));
        let is_charged = heap <= self.total() * nodes + self.process.part(16);
        let beyond_watermark = if is_charged { self.process.part(10) } else { 0 };
        // A transaction or a standby that holds a clone needs the last third of the memory for its work.
        heap > self.process.0 / 3 * 2 || meter::free().saturating_add_unsigned(beyond_watermark) < 0
    }

    /// Returns where the node's memory is, given the bytes that the Buckets have reported.
    pub fn uses(&self, tables: u64, log: u64, resident: u64) -> MemoryUses {
        let [clients, peers] =
            [&self.clients, &self.peers].map(|bytes| bytes.load(Ordering::Relaxed) as u64);
        // A sum would count an entry twice if it is in both a log and the archive's tail.
        let (heap, log) =
            (meter::heap() as u64, log.max(self.tails.load(Ordering::Relaxed) as u64));
        MemoryUses {
            tables,
            clients: clients + meter::sockets() as u64,
            peers,
            log,
            other: heap.saturating_sub(tables + clients + peers + log),
            overhead: resident.saturating_sub(heap),
        }
    }

    /// Returns whether the memory in use is above the low watermark.
    #[inline]
    pub fn is_short(&self) -> bool {
        self.process.spare(meter::free()) < 0
    }

    /// Returns whether the clients hold more than half of their guaranteed memory. Their limit can
    /// fall to that minimum at any time, for example when a snapshot starts.
    pub fn is_crowded(&self) -> bool {
        let guaranteed = self.node.clients_max(0, 0);
        self.clients.load(Ordering::Relaxed) > guaranteed / 2
    }

    /// Returns the state from which the Buckets derive their budgets.
    #[inline]
    pub fn conditions(&self) -> NodeConditions {
        NodeConditions {
            capacity: self.capacity.load(Ordering::Relaxed),
            is_short: self.is_short(),
            short_of_disk: self.disk_alarm(),
        }
    }

    /// Returns whether any Bucket rejects writes because the tables have reached a node's capacity.
    pub fn is_alarmed(&self) -> bool {
        self.alarms.load(Ordering::Relaxed) > 0
    }

    /// Records that a Bucket has raised its alarm, because of this node or a follower.
    pub fn raise_alarm(&self, cause: quorate_base::ids::NodeId) {
        if self.alarms.fetch_add(1, Ordering::Relaxed) == 0 {
            log::warn!(target: "node", "memory alarm: node {cause} has no memory for more data, rejecting writes that add any; delete keys or add memory");
        }
    }

    /// Records that a Bucket's alarm has ended.
    pub fn end_alarm(&self) {
        if self.alarms.fetch_sub(1, Ordering::Relaxed) == 1 {
            log::info!(target: "node", "the memory alarm has ended");
        }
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
        let node = NodeMemory::new(Memory(0), Memory(0));
        node.update(&usage(0), &usage(100));
        node.update(&usage(0), &usage(70));
        node.update(&usage(70), &usage(40));
        assert_eq!(node.without(&usage(100)), usage(40));
    }
}
