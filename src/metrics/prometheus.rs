//! The contents of `/metrics`. This is the only module that uses `prometheus_client`.
//!
//! The library's own counters are atomics, and its histograms take a lock. The node therefore keeps
//! plain numbers in its actors, and a [`Scrape`] presents one sample of them as a [`Collector`].
//!
//! Every label has a bounded set of values: a constant list, the cluster's nodes, the tables or the
//! worker threads. No value comes from a client.

use super::{CommandClass, DiskUsage, ErrorCounts, Histogram, Snapshot, Timings, Usage};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quorate_base::archive::ArchiveStatus;
use quorate_base::ids::{Millis, NodeId};
use std::collections::BTreeMap;
use std::fmt;

/// The upper bounds of every histogram's buckets, in µs.
const BOUNDS_MICROS: [u64; 19] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000,
    500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// One sample of everything that `/metrics` reports.
#[derive(Debug, Default)]
pub(crate) struct Scrape {
    /// The node's id.
    pub node: u16,
    /// The time at which the node started.
    pub started: Millis,
    /// Whether the node passes `/readyz`.
    pub is_ready: bool,
    /// The node's view of the cluster.
    pub cluster: ClusterGauges,
    /// The counters and sizes.
    pub snapshot: Snapshot,
    /// The latency histograms and the busy times.
    pub timings: Timings,
    /// The error replies.
    pub errors: ErrorCounts,
    /// The number of paused or blocked clients.
    pub blocked_clients: u64,
    /// The connection limit.
    pub clients_max: u64,
    /// The resource usage of the process, if the platform reports it.
    pub process: Option<Usage>,
    /// The size of the data directory and of its file system, once measured.
    pub disk: Option<DiskUsage>,
    /// The Unix second in which the cluster's last complete backup finished, or 0.
    pub last_backup: u64,
    /// The state of the archive, if the cluster has one.
    pub archive: Option<ArchiveStatus>,
    /// The Unix second after which the node's certificate is invalid, if the node has one.
    pub certificate_expiry: Option<i64>,
}

/// One node's view of its peers and partitions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterGauges {
    /// The state of each other node.
    pub peers: BTreeMap<NodeId, PeerGauges>,
    /// The number of partitions that this node leads.
    pub led: u64,
    /// The number of partitions in the whole cluster for which this node has no working leader.
    pub leaderless: u64,
    /// The number of partitions that this node leads and that lack an up-to-date replica.
    pub under_replicated: u64,
    /// The number of local replicas whose partition has an unrepaired divergence.
    pub diverged: u64,
    /// The start of the latest divergence in a local replica's partition, or 0.
    pub diverged_at: Millis,
    /// The time of the oldest complete match among the compared partitions that this node leads. It
    /// is 0 if one of them has had none yet.
    pub matched_at: Option<Millis>,
    /// The number of times that a partition's leadership has moved to another node.
    pub leader_changes: u64,
    /// The number of forwarded batches whose outcome this node has learned from receipts.
    pub recovered_batches: u64,
    /// The number of members in each state.
    pub members: Vec<(&'static str, u64)>,
    /// The number of replicas that are being moved, added or removed.
    pub moves: u64,
}

/// One node's view of another.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerGauges {
    /// Whether the peer is connected and responds.
    pub is_up: bool,
    /// The number of log entries that the peer has not acknowledged, summed over the partitions
    /// that this node leads.
    pub lag: u64,
}

impl Scrape {
    /// Returns the metrics in the Prometheus text format, version 0.0.4.
    pub(crate) fn into_text(self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        // Writing to a String cannot fail.
        let _ = prometheus_text::encode(&mut text, &registry);
        text
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = Page(encoder);
        self.cluster(&mut page)?;
        self.latency(&mut page)?;
        self.traffic(&mut page)?;
        self.transactions(&mut page)?;
        self.resources(&mut page)?;
        self.operations(&mut page)
    }
}

// The library appends `_total` to the name of a counter, and `_info` to that of an info metric.
#[rustfmt::skip]
impl Scrape {
    fn cluster(&self, page: &mut Page<'_>) -> fmt::Result {
        let (cluster, snapshot) = (&self.cluster, &self.snapshot);
        let peers = || cluster.peers.iter();
        page.one("quorate_ready", gauge(self.is_ready),
            "1 if the node passes /readyz.")?;
        page.one("quorate_peers_up", gauge(peers().filter(|(_, peer)| peer.is_up).count() as u64),
            "Other nodes that are connected and respond.")?;
        page.by("quorate_peer_up", "peer", peers().map(|(id, peer)| (id, gauge(peer.is_up))),
            "1 if the peer is connected and responds.")?;
        page.one("quorate_partitions_led", gauge(cluster.led),
            "Partitions that this node leads. Each replica of an eventual table counts as one.")?;
        page.one("quorate_partitions_leaderless", gauge(cluster.leaderless),
            "Partitions of the whole cluster for which this node can reach no working leader.")?;
        page.one("quorate_partitions_under_replicated", gauge(cluster.under_replicated),
            "Partitions led by this node with a replica that is down, far behind or being rebuilt.")?;
        page.one("quorate_partitions_diverged", gauge(cluster.diverged),
            "Partitions with a replica on this node whose replicas differ, until the repair is confirmed.")?;
        page.one("quorate_last_divergence_timestamp_seconds", gauge(cluster.diverged_at.0 / 1000),
            "Unix time at which replicas of a partition on this node were last found to differ, or 0.")?;
        page.optional("quorate_replicas_matched_timestamp_seconds", cluster.matched_at.map(|at| gauge(at.0 / 1000)),
            "Unix time of the oldest complete comparison of a partition led by this node, or 0 if one has had none. Absent if the node leads no compared partition.")?;
        page.one("quorate_leader_changes", counter(cluster.leader_changes),
            "Moves of any partition's leadership to another node, as seen by this node.")?;
        page.one("quorate_recovered_batches", counter(cluster.recovered_batches),
            "Forwarded batches of commands whose leader was lost, and whose outcome this node learned from receipts.")?;
        page.one("quorate_receipts_bytes", gauge(snapshot.receipt_bytes),
            "Memory of the replies that this node's replicas retain, in case another node queries them after a failure.")?;
        page.by("quorate_members", "state", cluster.members.iter().map(|(state, count)| (*state, gauge(*count))),
            "Members of the cluster. A dead member counts only as dead.")?;
        page.one("quorate_moves_in_progress", gauge(cluster.moves),
            "Replicas of the whole cluster that are being moved, added or removed.")?;
        page.by("quorate_replication_lag_entries", "peer", peers().map(|(id, peer)| (id, gauge(peer.lag))),
            "Log entries of the partitions led by this node that the peer has not acknowledged.")?;
        page.one("quorate_replay_faults", counter(snapshot.replay_faults),
            "Applied log records that a lock or a hold should have prevented. Any increase is a bug.")?;
        page.one("quorate_eventual_replication_lag_seconds", ConstGauge::new(snapshot.lag_ms as f64 / 1e3),
            "Longest time for which a remote replica of an eventual table has missed a write.")?;
        page.one("quorate_eventual_queued_keys", gauge(snapshot.queued_keys),
            "Keys queued for delivery to remote replicas.")?;
        page.one("quorate_eventual_conflicts", counter(snapshot.conflicts),
            "Writes to eventual tables that conflicted with a concurrent write.")?;
        page.one("quorate_eventual_repairs", counter(snapshot.repairs),
            "Keys that anti-entropy found missing or stale on remote replicas.")
    }

    fn latency(&self, page: &mut Page<'_>) -> fmt::Result {
        let timings = &self.timings;
        let classes = CommandClass::ALL.map(CommandClass::name).into_iter();
        page.by("quorate_command_duration_seconds", "class", classes.zip(timings.commands.iter().map(Buckets)),
            "Time until a command's reply is ready, including forwarding, lock waits and the commit.")?;
        page.one("quorate_commit_duration_seconds", Buckets(&timings.commit),
            "Time from proposing a log entry to its commit by a quorum, for a sample of entries.")?;
        page.one("quorate_wal_sync_duration_seconds", Buckets(&timings.wal_sync),
            "Duration of a sync of the write-ahead log.")?;
        page.by("quorate_peer_round_trip_seconds", "peer", timings.round_trips.iter().map(|(id, one)| (id, Buckets(one))),
            "Time from a ping to the peer's response, including delays on both nodes.")?;
        page.one("quorate_lock_wait_duration_seconds", Buckets(&timings.lock_wait),
            "Time that a request waited for contended keys. Requests for free keys are omitted.")
    }

    fn traffic(&self, page: &mut Page<'_>) -> fmt::Result {
        let (snapshot, counters) = (&self.snapshot, &self.snapshot.counters);
        let commands = CommandClass::ALL.map(|class| (class.name(), counter(counters.of(class))));
        page.by("quorate_commands", "class", commands,
            "Client commands received by this node.")?;
        page.by("quorate_errors", "kind", self.errors.by_kind().map(|(kind, count)| (kind, counter(count))),
            "Error replies, by their first word.")?;
        let denied = [("login", counters.logins_failed), ("command", counters.denied), ("peer", snapshot.peers_rejected)];
        page.by("quorate_denied", "kind", denied.map(|(kind, count)| (kind, counter(count))),
            "Rejected logins, commands and peer connections.")?;
        page.one("quorate_operations", counter(snapshot.operations),
            "Operations executed by this node's partitions, including those forwarded by peers.")?;
        page.one("quorate_batches", counter(snapshot.batches),
            "Batches of operations executed.")?;
        page.one("quorate_keyspace_hits", counter(snapshot.hits),
            "Reads that found their key.")?;
        page.one("quorate_keyspace_misses", counter(snapshot.misses),
            "Reads that did not find their key.")?;
        page.one("quorate_received_bytes", counter(counters.bytes_in),
            "Bytes received from clients.")?;
        page.one("quorate_sent_bytes", counter(counters.bytes_out),
            "Bytes sent to clients.")?;
        let (published, delivered, lost) = snapshot.messages;
        page.one("quorate_pubsub_published_messages", counter(published),
            "Messages published by this node's clients.")?;
        page.one("quorate_pubsub_delivered_messages", counter(delivered),
            "Messages delivered to this node's subscribers.")?;
        page.one("quorate_pubsub_lost_messages", counter(lost),
            "Messages that could not be delivered.")?;
        page.one("quorate_pubsub_topics", gauge(snapshot.topics),
            "Channels and patterns of the cluster that have subscribers.")
    }

    fn transactions(&self, page: &mut Page<'_>) -> fmt::Result {
        let snapshot = &self.snapshot;
        let attempts = [("commit", counter(snapshot.commits)), ("abort", counter(snapshot.aborts))];
        page.by("quorate_transaction_attempts", "outcome", attempts,
            "Transaction attempts, by outcome.")?;
        page.one("quorate_transaction_wounds", counter(snapshot.wounds),
            "Attempts aborted because an older transaction needed their locks.")?;
        page.one("quorate_transactions_group_committed", counter(snapshot.group_committed),
            "Transactions committed in a group commit.")?;
        page.one("quorate_script_extra_rounds", counter(snapshot.counters.script_extra_rounds),
            "Additional locking rounds for keys that scripts did not declare.")?;
        page.one("quorate_transactions_active", gauge(snapshot.active),
            "Transactions in progress.")?;
        page.one("quorate_transactions_unresolved", gauge(snapshot.unresolved),
            "Unresolved intents and transaction outcomes.")?;
        page.one("quorate_lock_waits", counter(snapshot.lock_waits),
            "Operations outside transactions that waited for a contended key.")?;
        page.one("quorate_lock_waiters", gauge(snapshot.lock_waiters),
            "Requests waiting for a key lock.")
    }

    fn resources(&self, page: &mut Page<'_>) -> fmt::Result {
        let (snapshot, disk, process) = (&self.snapshot, self.disk, self.process);
        page.by("quorate_keys", "table", snapshot.tables.iter().map(|(keys, _)| gauge(*keys)).enumerate(),
            "Keys stored on this node, in leaders and followers.")?;
        page.one("quorate_expired_keys", counter(snapshot.expired),
            "Keys removed from this node's replicas because they expired.")?;
        page.one("quorate_evicted_keys", counter(snapshot.evicted),
            "Keys removed from this node's replicas to free memory.")?;
        page.one("quorate_memory_used_bytes", gauge(snapshot.table_bytes),
            "Memory used by the tables.")?;
        page.by("quorate_memory_bytes", "use", snapshot.memory.named().map(|(name, bytes)| (name, gauge(bytes))),
            "Memory by its use: tables, clients, peers, log, other and overhead.")?;
        page.one("quorate_evicted_clients", counter(snapshot.clients_evicted),
            "Clients disconnected to free memory.")?;
        page.one("quorate_defragmented_bytes", counter(snapshot.defragmented),
            "Data that was moved in memory to reduce fragmentation.")?;
        page.one("quorate_memory_limit_bytes", gauge(snapshot.memory_limit),
            "Memory limit of the tables, or 0 for no limit.")?;
        page.one("quorate_memory_limit_reached", gauge(snapshot.is_at_memory_limit()),
            "1 if the tables are within 1% of the limit.")?;
        page.one("quorate_memory_capacity_bytes", gauge(snapshot.memory_available),
            "Memory of the cgroup or the machine, or 0 if unknown.")?;
        page.one("quorate_memory_alarm", gauge(snapshot.memory_alarm),
            "1 while a memory alarm of any node makes this node reject writes.")?;
        page.optional("process_resident_memory_bytes", process.map(|usage| gauge(usage.resident)),
            "Resident memory of the process.")?;
        page.optional("process_cpu_seconds", process.map(|usage| ConstCounter::new(usage.kernel_seconds + usage.user_seconds)),
            "User and system CPU time of the process.")?;
        let busy = self.timings.busy.iter().map(|busy| ConstCounter::new(busy.as_secs_f64()));
        page.by("quorate_worker_busy_seconds", "worker", busy.enumerate(),
            "Time for which a worker thread was not waiting for events.")?;
        page.optional("quorate_disk_used_bytes", disk.map(|disk| gauge(disk.used)),
            "Disk space occupied by the data directory.")?;
        page.optional("quorate_disk_free_bytes", disk.map(|disk| gauge(disk.available)),
            "Space that the node may still use on the data directory's file system.")?;
        page.optional("quorate_disk_capacity_bytes", disk.map(|disk| gauge(disk.capacity)),
            "Size of the data directory's file system.")?;
        page.one("quorate_wal_written_bytes", counter(snapshot.log_bytes),
            "Bytes written to the write-ahead log.")?;
        page.one("quorate_wal_batches", counter(snapshot.log_batches),
            "Batches written to the write-ahead log.")?;
        page.one("quorate_connected_clients", gauge(snapshot.connected),
            "Open client connections.")?;
        page.one("quorate_max_clients", gauge(self.clients_max),
            "Limit on client connections.")?;
        page.one("quorate_blocked_clients", gauge(self.blocked_clients),
            "Clients that wait in a blocking command or for the end of CLIENT PAUSE.")?;
        page.one("quorate_accepted_connections", counter(snapshot.counters.connections_opened),
            "Client connections accepted.")?;
        page.one("quorate_rejected_connections", counter(snapshot.clients_rejected),
            "Client connections rejected at the limit.")
    }

    fn operations(&self, page: &mut Page<'_>) -> fmt::Result {
        page.one("quorate_last_backup_timestamp_seconds", gauge(self.last_backup),
            "Unix time at which the cluster's last complete backup finished, or 0 if none has.")?;
        page.optional("quorate_archive_restorable_timestamp_seconds", self.archive.as_ref().map(|archive| gauge(archive.newest.unwrap_or_default().0 / 1000)),
            "Newest Unix time that the archive can restore. It is 0 except on the archiving node, and absent without an archive.")?;
        page.optional("quorate_archive_primary", self.archive.as_ref().map(|archive| gauge(u64::from(archive.role.is_primary()))),
            "1 if the cluster is the primary, and 0 if it is a standby or fenced. It is absent without an archive.")?;
        page.optional("quorate_archive_gaps", self.archive.as_ref().filter(|archive| archive.role.is_primary() && (archive.newest.is_some() || archive.gaps > 0)).map(|archive| gauge(archive.gaps)),
            "Periods with writes that the archive cannot restore to the second. Planned switchovers do not count. Only the archiving node of a primary has it.")?;
        page.optional("quorate_certificate_expiry_timestamp_seconds", self.certificate_expiry.map(ConstGauge::new),
            "Unix time at which the certificate for all TLS ports expires. Absent without TLS.")?;
        page.one("quorate_log_lines_dropped", counter(self.snapshot.lines_dropped),
            "Log lines that could not be written to standard error.")?;
        page.one("process_start_time_seconds", gauge(self.started.0 / 1000),
            "Unix time at which the node started.")?;
        page.info("quorate_node", &[("node", &self.node.to_string())],
            "The node's id, which other nodes report in the label peer. Always 1.")?;
        page.info("quorate_build", &[("version", env!("CARGO_PKG_VERSION")), ("commit", env!("QUORATE_COMMIT"))],
            "The version and commit of the binary. Always 1.")
    }
}

fn counter(value: u64) -> ConstCounter {
    ConstCounter::new(value)
}

fn gauge(value: impl Into<u64>) -> ConstGauge<u64> {
    ConstGauge::new(value.into())
}

/// A writer of metric families.
struct Page<'a>(DescriptorEncoder<'a>);

/// A sample whose type is known even if a family has no samples.
trait Value: EncodeMetric {
    const TYPE: MetricType;
}

impl<N> Value for ConstCounter<N>
where
    Self: EncodeMetric,
{
    const TYPE: MetricType = MetricType::Counter;
}

impl<N> Value for ConstGauge<N>
where
    Self: EncodeMetric,
{
    const TYPE: MetricType = MetricType::Gauge;
}

impl Value for Buckets<'_> {
    const TYPE: MetricType = MetricType::Histogram;
}

impl Page<'_> {
    /// Writes a metric without labels.
    fn one(&mut self, name: &str, value: impl Value, help: &str) -> fmt::Result {
        self.optional(name, Some(value), help)
    }

    /// Writes a metric without labels, or only its description if the value is unknown.
    fn optional<V: Value>(&mut self, name: &str, value: Option<V>, help: &str) -> fmt::Result {
        let encoder = self.0.encode_descriptor(name, help, None, V::TYPE)?;
        value.map_or(Ok(()), |value| value.encode(encoder))
    }

    /// Writes a metric with one sample for each value of `label`.
    fn by<V: Value>(
        &mut self,
        name: &str,
        label: &str,
        values: impl IntoIterator<Item = (impl ToString, V)>,
        help: &str,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, V::TYPE)?;
        for (key, value) in values {
            value.encode(family.encode_family(&[(label, key.to_string())])?)?;
        }
        Ok(())
    }

    /// Writes a metric whose labels carry the information.
    fn info(&mut self, name: &str, labels: &[(&str, &str)], help: &str) -> fmt::Result {
        self.0.encode_descriptor(name, help, None, MetricType::Info)?.encode_info(&labels)
    }
}

/// A histogram, coarsened to [`BOUNDS_MICROS`]. A bin that contains a bound goes into the next
/// bucket, so a duration counts as at most 6.25% longer than it was.
struct Buckets<'a>(&'a Histogram);

impl EncodeMetric for Buckets<'_> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6);
        let mut buckets: Vec<_> = bounds.chain([f64::INFINITY]).map(|bound| (bound, 0)).collect();
        for (nanos, count) in self.0.bins() {
            buckets[BOUNDS_MICROS.partition_point(|micros| micros * 1_000 < nanos)].1 += count;
        }
        let (sum, count) = (self.0.sum().as_secs_f64(), self.0.count());
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn assert_lines(scrape: Scrape, lines: &[&str]) {
        let text = scrape.into_text();
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "no line {line} in {text}");
        }
    }

    #[test]
    fn buckets_are_cumulative_and_never_understate_a_duration() {
        let mut scrape = Scrape::default();
        for (micros, count) in [(900, 4), (1_001, 2), (60_000_000, 1)] {
            scrape.timings.commit.record(Duration::from_micros(micros), count);
        }
        let lines = [
            "quorate_commit_duration_seconds_bucket{le=\"0.0005\"} 0",
            "quorate_commit_duration_seconds_bucket{le=\"0.001\"} 4",
            "quorate_commit_duration_seconds_bucket{le=\"0.0025\"} 6",
            "quorate_commit_duration_seconds_bucket{le=\"10\"} 6",
            "quorate_commit_duration_seconds_bucket{le=\"+Inf\"} 7",
            "quorate_commit_duration_seconds_sum 60.005602",
            "quorate_commit_duration_seconds_count 7",
        ];
        assert_lines(scrape, &lines);
    }

    #[test]
    fn invented_error_codes_add_no_series() {
        let mut scrape = Scrape::default();
        (0..1_000).for_each(|number| scrape.errors.record(&format!("CODE{number}\"\n")));
        scrape.errors.record("OOM");
        let lines = [
            "quorate_errors_total{kind=\"other\"} 1000",
            "quorate_errors_total{kind=\"OOM\"} 1",
            "quorate_errors_total{kind=\"UNKNOWN\"} 0",
        ];
        assert_lines(scrape, &lines);
    }

    #[test]
    fn unknown_value_has_a_description_and_no_sample() {
        let text = Scrape::default().into_text();
        assert!(text.contains("# TYPE quorate_certificate_expiry_timestamp_seconds gauge\n"));
        assert!(!text.contains("\nquorate_certificate_expiry_timestamp_seconds"));
    }
}
