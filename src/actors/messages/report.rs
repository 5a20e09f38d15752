//! A Bucket's report of its counters and partitions.

use crate::metrics::{CommandTimings, Counters, ErrorCounts, Histogram, TtlEstimate};
use quorate_base::ids::{NodeId, TABLES};
use quorate_commands::spec::Spec;
use quorate_commands::stats::CommandStats;
use quorate_console::status::ReplicaStatus;
use quorate_console::status_page::LeaderChange;
use quorate_partition::bucket::BucketCounts;
use quorate_pubsub::MessageCounts;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The reply to [`super::bucket::Observe`].
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The counters of the Bucket's Sessions.
    pub counts: SessionStats,
    /// Whether the node is not serving yet, so that the Sessions reply with `-LOADING`.
    pub is_loading: bool,
    /// The other nodes that have been connected at least once since this process started.
    pub met: BTreeSet<NodeId>,
    /// The nodes that are unreachable.
    pub unreachable: BTreeSet<NodeId>,
    /// The connected nodes that do not respond.
    pub suspected: BTreeSet<NodeId>,
    /// The counters of the Bucket's core.
    pub core: BucketCounts,
    /// The size of the Bucket's tables, in bytes.
    pub bytes: usize,
    /// The size of the log entries in memory, in bytes.
    pub log_bytes: u64,
    /// The memory limit of the node's tables in bytes, or 0 for no limit.
    pub memory_limit: usize,
    /// Whether the node's data that cannot be evicted is within 1% of that limit, or above it.
    pub is_full: bool,
    /// The connection limit of the node.
    pub clients_max: usize,
    /// The Unix second in which the cluster's last complete backup finished, or 0.
    pub last_backup: u64,
    /// The durations of commits.
    pub commits: Histogram,
    /// The total time for which the Bucket's thread was not waiting for events.
    pub busy: Duration,
    /// The number of keys under `WATCH`.
    pub watched: usize,
    /// For each table, the number of items and the number of items with an expiry.
    pub tables: Vec<(usize, usize)>,
    /// The estimated times to live of each table's items.
    pub ttls: [TtlEstimate; TABLES],
    /// The number of unresolved intents and transaction outcomes.
    pub unresolved: usize,
    /// The state of each partition.
    pub partitions: Vec<ReplicaStatus>,
    /// The most recent leader changes.
    pub leader_changes: Vec<LeaderChange>,
}

/// A snapshot of the statistics of a worker thread's Sessions.
#[derive(Clone, Debug, Default)]
pub struct SessionStats {
    /// The counters since the node started.
    pub counters: Counters,
    /// The counters since the last `CONFIG RESETSTAT`.
    pub since_reset: Counters,
    /// The statistics of each command since the last reset.
    pub calls: Vec<(&'static Spec, CommandStats)>,
    /// The number of error replies since the last reset, by error code.
    pub errors: BTreeMap<String, u64>,
    /// The number of error replies since the node started.
    pub error_counts: ErrorCounts,
    /// The times that clients have waited since the node started.
    pub waits: CommandTimings,
    /// The number of open Sessions.
    pub sessions: usize,
    /// The number of Sessions that are paused or blocked.
    pub blocked: u64,
    /// The pub/sub statistics.
    pub messages: MessageCounts,
}
