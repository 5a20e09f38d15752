//! A node's counters, latency histograms and per-second throughput series, and their export as CSV
//! and Prometheus text.

mod errors;
mod prometheus;
mod timings;

pub(crate) use self::errors::ErrorCounts;
pub(crate) use self::prometheus::{ClusterGauges, PeerGauges, Scrape};
pub(crate) use self::timings::{CommandClass, CommandTimings, Histogram, Timings};

use quorate_console::status_page::LogUsage;
use serde::Serialize;
use std::collections::VecDeque;
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// The length of the throughput series, in seconds.
pub(crate) const SERIES_SECONDS: usize = 3_600;

/// The totals for the client sessions of one worker thread since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// Read commands that run as one operation in one partition.
    pub reads: u64,
    /// Commands that may write and run as one operation in one partition.
    pub writes: u64,
    /// Calls of `EXEC`, and commands that span partitions.
    pub transactions: u64,
    /// Calls of scripts and functions.
    pub scripts: u64,
    /// Additional locking rounds for keys that scripts did not declare.
    pub script_extra_rounds: u64,
    /// Commands that read search indexes.
    pub searches: u64,
    /// Session, node, pub/sub, ACL and the remaining scripting commands.
    pub others: u64,
    /// Requests that returned an error.
    pub errors: u64,
    /// Failed logins and TLS handshakes.
    pub logins_failed: u64,
    /// Commands denied by ACL rules.
    pub denied: u64,
    /// Client connections accepted.
    pub connections_opened: u64,
    /// Bytes read from clients.
    pub bytes_in: u64,
    /// Bytes written to clients.
    pub bytes_out: u64,
}

impl Counters {
    /// Adds the counters of another worker thread.
    pub fn add(&mut self, other: &Counters) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.transactions += other.transactions;
        self.scripts += other.scripts;
        self.script_extra_rounds += other.script_extra_rounds;
        self.searches += other.searches;
        self.others += other.others;
        self.errors += other.errors;
        self.logins_failed += other.logins_failed;
        self.denied += other.denied;
        self.connections_opened += other.connections_opened;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }

    /// Returns the increase since `before`.
    pub fn since(&self, before: &Counters) -> Counters {
        Counters {
            reads: self.reads - before.reads,
            writes: self.writes - before.writes,
            transactions: self.transactions - before.transactions,
            scripts: self.scripts - before.scripts,
            script_extra_rounds: self.script_extra_rounds - before.script_extra_rounds,
            searches: self.searches - before.searches,
            others: self.others - before.others,
            errors: self.errors - before.errors,
            logins_failed: self.logins_failed - before.logins_failed,
            denied: self.denied - before.denied,
            connections_opened: self.connections_opened - before.connections_opened,
            bytes_in: self.bytes_in - before.bytes_in,
            bytes_out: self.bytes_out - before.bytes_out,
        }
    }

    /// Returns the total number of commands.
    pub fn commands(&self) -> u64 {
        self.reads + self.writes + self.transactions + self.scripts + self.searches + self.others
    }

    /// Returns the number of commands of one class.
    pub fn of(&self, class: CommandClass) -> u64 {
        match class {
            CommandClass::Read => self.reads,
            CommandClass::Write => self.writes,
            CommandClass::Transaction => self.transactions,
            CommandClass::Script => self.scripts,
            CommandClass::Search => self.searches,
            CommandClass::Other => self.others,
        }
    }
}

/// A mean time to live over several partitions, each weighted by its number of expiring keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct TtlEstimate {
    total_ms: f64,
    keys: f64,
}

impl TtlEstimate {
    /// Creates the estimate for `keys` keys that live for `mean_ms` on average.
    pub fn new(mean_ms: u64, keys: usize) -> TtlEstimate {
        TtlEstimate { total_ms: mean_ms as f64 * keys as f64, keys: keys as f64 }
    }

    /// Adds the keys of another estimate.
    pub fn add(&mut self, other: TtlEstimate) {
        self.total_ms += other.total_ms;
        self.keys += other.keys;
    }

    /// Returns the mean in ms, or 0 if there are no keys.
    pub fn mean_ms(&self) -> u64 {
        (self.total_ms / self.keys.max(1.0)) as u64
    }
}

/// The resource usage of a node's process, as reported by the operating system.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// The resident set size, in bytes.
    pub resident: u64,
    /// The CPU time spent in the kernel, in seconds.
    pub kernel_seconds: f64,
    /// The CPU time spent in user space, in seconds.
    pub user_seconds: f64,
}

/// The size of a node's data directory and of its file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The space that the data directory occupies.
    pub used: u64,
    /// The space that the next snapshot of the largest replica still needs.
    pub snapshot_room: u64,
    /// The space that an unprivileged process may still use.
    pub available: u64,
    /// The size of the file system.
    pub capacity: u64,
}

impl DiskUsage {
    /// The free space in bytes that even the smallest disk keeps for deletions.
    const FREE_MIN: u64 = 16 << 20;

    /// Returns the bytes of table data for which the disk has room. A node needs three times their
    /// size: a snapshot, and a log of up to twice that size.
    pub fn table_capacity(&self) -> u64 {
        self.used.saturating_add(self.available) / 3
    }

    /// Returns whether only the space for deletions and for the next snapshots is left: two log
    /// segments of `segment` bytes and a quarter of the directory, but at most 5% of the disk.
    /// Deleting keys frees no space until their snapshot is rewritten, so there must also be room
    /// for the largest one.
    pub fn is_nearly_full(&self, segment: u64) -> bool {
        self.headroom(segment) == 0
    }

    /// Returns the bytes that can be written until the disk is nearly full.
    pub fn headroom(&self, segment: u64) -> u64 {
        self.available.saturating_sub(self.floor(segment) + self.snapshot_room)
    }

    /// Returns whether less than two to three times that space is left, which is the time to warn.
    pub fn is_low(&self, segment: u64) -> bool {
        self.available < 3 * self.floor(segment) + 2 * self.snapshot_room
    }

    fn floor(&self, segment: u64) -> u64 {
        (2 * segment + self.used / 4).min(self.capacity / 20).max(DiskUsage::FREE_MIN)
    }
}

/// The statistics of a node's WAL since it was opened. They are atomics so that readers need not
/// wait for the WAL thread, which may be blocked on a slow disk.
#[derive(Debug, Default)]
pub struct LogCounts {
    /// The current number of segments.
    pub segments: AtomicU64,
    /// The total size of the segment files, in bytes.
    pub length: AtomicU64,
    /// The bytes of the current segments that have been filled, whether their records are live or
    /// not.
    pub written: AtomicU64,
    /// The number of syncs.
    pub syncs: AtomicU64,
    /// The number of record batches written.
    pub batches: AtomicU64,
    /// The total size of the written batches, in bytes.
    pub bytes: AtomicU64,
    /// The bytes of live records copied forward out of old segments.
    pub copied: AtomicU64,
    /// The size in bytes of the largest write that has begun since the watchdog last reset this
    /// field, or 0 if no write was large. The watchdog reads it to tell a large write from a
    /// stalled disk.
    pub large_write: AtomicU64,
    /// A channel that holds the durations of the syncs.
    pub sync_durations: watch::Sender<Histogram>,
}

impl LogCounts {
    /// Returns the current values.
    pub fn usage(&self) -> LogUsage {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        LogUsage {
            segments: of(&self.segments) as usize,
            bytes: of(&self.length),
            written: of(&self.written),
            syncs: of(&self.syncs),
            batches: of(&self.batches),
            appended: of(&self.bytes),
            copied: of(&self.copied),
        }
    }
}

/// The metrics of a whole node at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Snapshot {
    /// The session counters, summed over all worker threads.
    pub counters: Counters,
    /// Currently connected clients.
    pub connected: u64,
    /// Clients rejected at the connection limit.
    pub clients_rejected: u64,
    /// Connections to the peer port that failed to authenticate as a node.
    pub peers_rejected: u64,
    /// Batches executed by this node's Buckets.
    pub batches: u64,
    /// Operations executed by this node's Buckets, including operations forwarded by other nodes.
    pub operations: u64,
    /// Operations that waited for a contended key.
    pub lock_waits: u64,
    /// Keys removed because they expired.
    pub expired: u64,
    /// Keys removed to free memory.
    pub evicted: u64,
    /// Key lookups that found the key.
    pub hits: u64,
    /// Key lookups that did not find the key.
    pub misses: u64,
    /// Writes to eventual tables that conflicted with a concurrent write.
    pub conflicts: u64,
    /// Applied log records that their leader should have refused.
    pub replay_faults: u64,
    /// The bytes of the replies that the replicas retain for other nodes.
    pub receipt_bytes: u64,
    /// Keys that anti-entropy found missing or stale on remote replicas.
    pub repairs: u64,
    /// Keys queued for delivery to remote replicas of eventual tables.
    pub queued_keys: u64,
    /// The largest replication lag of any remote replica of an eventual table, in milliseconds.
    pub lag_ms: u64,
    /// Pub/sub messages published, delivered and lost, in that order.
    pub messages: (u64, u64, u64),
    /// Channels and patterns that have subscribers anywhere in the cluster.
    pub topics: u64,
    /// Requests currently waiting in the lock manager.
    pub lock_waiters: u64,
    /// Transactions in progress.
    pub active: u64,
    /// Transactions committed.
    pub commits: u64,
    /// Transaction attempts aborted, including those counted in `wounds`. A retried transaction may
    /// abort several times.
    pub aborts: u64,
    /// Transaction attempts aborted by a wound from an older transaction.
    pub wounds: u64,
    /// Transactions committed as part of a group commit.
    pub group_committed: u64,
    /// Intents and transaction outcomes that are not yet resolved.
    pub unresolved: u64,
    /// WAL syncs.
    pub log_syncs: u64,
    /// Record batches written to the WAL. Records that arrive together form one batch.
    pub log_batches: u64,
    /// Bytes written to the WAL.
    pub log_bytes: u64,
    /// Diagnostic log lines that the process could not write.
    pub lines_dropped: u64,
    /// The memory used by the tables, in bytes.
    pub table_bytes: u64,
    /// The memory limit of the tables in bytes, or 0 for no limit.
    pub memory_limit: u64,
    /// The resident memory of the process, in bytes.
    pub memory_resident: u64,
    /// The memory available to the process in bytes, or 0 if it is unknown.
    pub memory_available: u64,
    /// Whether the memory alarm is raised.
    pub memory_alarm: bool,
    /// Where the node's memory is.
    pub memory: quorate_base::governor::MemoryUses,
    /// Clients that were disconnected to free memory.
    pub clients_evicted: u64,
    /// The bytes that defragmentation has moved.
    pub defragmented: u64,
    /// For each table, the number of keys and the number of keys with an expiry.
    pub tables: Vec<(u64, u64)>,
}

impl Snapshot {
    /// Returns whether the tables are within 1% of their memory limit, or above it.
    pub fn is_at_memory_limit(&self) -> bool {
        self.memory_limit > 0 && self.table_bytes >= self.memory_limit - self.memory_limit / 100
    }
}

/// One second of the throughput series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Sample {
    /// The end of the interval, in seconds since the Unix epoch.
    pub time: u64,
    /// Read commands in this second that ran as one operation in one partition.
    pub reads: u64,
    /// Commands in this second that may write and ran as one operation in one partition.
    pub writes: u64,
    /// Transactions started on the Coordinator in this second.
    pub transactions: u64,
    /// Operations executed by the node's Buckets.
    pub operations: u64,
    /// Requests that returned an error.
    pub errors: u64,
}

impl Sample {
    /// Returns the sample for the interval that ends at `time`: the increase of each counter
    /// between two snapshots.
    pub fn between(time: u64, before: &Snapshot, after: &Snapshot) -> Sample {
        let (old, new) = (&before.counters, &after.counters);
        Sample {
            time,
            reads: new.reads.saturating_sub(old.reads),
            writes: new.writes.saturating_sub(old.writes),
            transactions: new.transactions.saturating_sub(old.transactions),
            operations: after.operations.saturating_sub(before.operations),
            errors: new.errors.saturating_sub(old.errors),
        }
    }
}

/// The latest [`SERIES_SECONDS`] samples, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Series(VecDeque<Sample>);

impl Series {
    /// Appends a sample, dropping the oldest one if the series is full.
    pub(crate) fn push(&mut self, sample: Sample) {
        if self.0.len() == SERIES_SECONDS {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Returns the samples, oldest first.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        self.0.iter().copied().collect()
    }
}

/// Formats the samples as CSV with a header row.
pub(crate) fn csv(samples: &[Sample]) -> String {
    let mut text = String::from("time,reads,writes,transactions,operations,errors\n");
    for sample in samples {
        let Sample { time, reads, writes, transactions, operations, errors } = sample;
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{time},{reads},{writes},{transactions},{operations},{errors}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_keeps_room_to_rewrite_its_largest_snapshot() {
        let disk = |snapshot_room| DiskUsage {
            used: 140 << 20,
            snapshot_room,
            available: 60 << 20,
            capacity: 200 << 20,
        };
        assert_eq!([2, 50].map(|mib| disk(mib << 20).is_nearly_full(4 << 20)), [false, true]);
    }

    #[test]
    fn a_sample_is_the_difference() {
        let mut before = Snapshot { operations: 10, ..Snapshot::default() };
        before.counters.reads = 3;
        let mut after = before.clone();
        after.operations = 25;
        after.counters.reads = 7;
        let sample = Sample::between(9, &before, &after);
        assert_eq!(sample, Sample { time: 9, reads: 4, operations: 15, ..Sample::default() });
    }

    #[test]
    fn full_series_drops_oldest_sample() {
        let mut series = Series::default();
        for time in 0..SERIES_SECONDS as u64 + 5 {
            series.push(Sample { time, ..Sample::default() });
        }
        let samples = series.samples();
        assert_eq!((samples.len(), samples[0].time), (SERIES_SECONDS, 5));
    }

    #[test]
    fn csv_has_one_row_per_sample() {
        let sample = Sample { time: 1, reads: 2, ..Sample::default() };
        let header = "time,reads,writes,transactions,operations,errors\n";
        assert_eq!(csv(&[sample]), format!("{header}1,2,0,0,0,0\n"));
    }
}
