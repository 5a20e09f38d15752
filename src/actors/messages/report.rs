//! A Bucket's report of its counters and partitions.

use crate::metrics::{CommandTimings, Counters, ErrorCounts, Histogram, TtlEstimate};
use quorate_base::ids::{NodeId, TABLES};
use quorate_commands::spec::Spec;
use quorate_commands::stats::CommandStats;
use quorate_partition::bucket::BucketCounts;
use quorate_pubsub::MessageCounts;
use serde::Serialize;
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
    pub partitions: Vec<PartitionReport>,
    /// The most recent leader changes.
    pub leader_changes: Vec<LeaderChange>,
}

/// The state of one replica of a partition.
#[derive(Clone, Debug, Serialize)]
pub struct PartitionReport {
    /// The partition id.
    pub id: u32,
    /// This replica's role: `leader`, `follower` or `candidate`.
    pub role: &'static str,
    /// Whether this replica is the leader and is serving requests.
    pub serving: bool,
    /// The leader's node, as known to this replica.
    pub leader: Option<u16>,
    /// Whether this replica replaces one that has lost data, and does not vote yet. For an eventual
    /// table: whether it began empty, and the other replicas have yet to refill it.
    pub rebuilding: bool,
    /// Whether the replica has not reached its leader's commit index since the node started.
    #[serde(skip)]
    pub is_behind: bool,
    /// Whether no quorum counts on this node, because the replica has left its group or is a learner
    /// that replaces no voter.
    #[serde(skip)]
    pub is_spare: bool,
    /// Whether a split or merge has replaced the partition, which will soon be deleted.
    pub retiring: bool,
    /// The preferred leader's node.
    pub preferred: Option<u16>,
    /// The current raft term.
    pub term: u64,
    /// The nodes of the voting replicas.
    pub voters: Vec<u16>,
    /// The nodes of the non-voting replicas.
    pub learners: Vec<u16>,
    /// The index of the last log entry.
    pub last: u64,
    /// The index of the last entry known to be committed.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The size of the log entries held in memory, in bytes.
    pub log_bytes: u64,
    /// The bytes of log applied since the last snapshot.
    pub since_snapshot: u64,
    /// The followers' progress. Only the leader reports it.
    pub followers: Vec<FollowerReport>,
    /// The number of items in all tables.
    pub items: usize,
    /// The number of items in each table.
    #[serde(skip)]
    pub table_items: [u64; TABLES],
    /// The number of operations that the replica has served.
    #[serde(skip)]
    pub operations: u64,
    /// The size of all tables, in bytes.
    pub bytes: usize,
    /// The number of unresolved intents and transaction outcomes.
    pub unresolved: usize,
    /// Whether no lock, intent, outcome or waiting request remains.
    pub idle: bool,
    /// Whether the replica's raft timers are stopped, because the group has no requests.
    pub quiescent: bool,
    /// The names of the holds that suspend expiry and eviction.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<String>,
    /// The replication state of the other replicas, for a partition of an eventual table.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer_replicas: Vec<PeerReplicaReport>,
    /// The replica's latest content digest, for comparison with the other replicas: the token of
    /// the verification request and the digest, as 16 hex digits each.
    pub verified: Option<[String; 2]>,
}

/// The replication state of another replica of an eventual table's partition.
#[derive(Clone, Debug, Serialize)]
pub struct PeerReplicaReport {
    /// The replica's partition id.
    pub partition: u32,
    /// The replica's node.
    pub node: Option<u16>,
    /// The number of keys waiting to be sent to the replica.
    pub queued_keys: usize,
    /// How long the replica has been missing a local write, in ms.
    pub lag_ms: u64,
    /// The time since the last anti-entropy round, in ms.
    pub anti_entropy_age_ms: Option<u64>,
    /// The number of keys that anti-entropy has compared individually.
    pub keys_compared: u64,
    /// The number of keys that anti-entropy found missing on the replica.
    pub repairs: u64,
}

/// A follower's progress, as known to the leader.
#[derive(Clone, Debug, Serialize)]
pub struct FollowerReport {
    /// The follower's node.
    pub node: u16,
    /// The number of entries that the follower has not acknowledged.
    pub lag: u64,
    /// Whether the follower has responded within the last election timeout.
    pub active: bool,
    /// Whether the follower is waiting for a snapshot.
    pub awaits_snapshot: bool,
    /// Whether the follower has acknowledged no entry to this leader, so that their logs may differ.
    pub is_unmatched: bool,
}

/// A change of leader.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct LeaderChange {
    /// The time at which this node learned of the change, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The partition whose leader changed.
    pub partition: u32,
    /// The new leader's node.
    pub leader: u16,
    /// The new leader's term.
    pub term: u64,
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
