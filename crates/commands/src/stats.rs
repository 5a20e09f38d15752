//! Node statistics and cluster topology, which sessions report in `INFO`, `CLUSTER` and similar
//! commands.

use super::histogram::LatencyHistogram;
use super::settings::Settings;
use quorate_base::archive::RoleState;
use quorate_base::class::Durability;
use quorate_base::ids::{Millis, TABLES};
use quorate_pubsub::MessageCounts;

pub(crate) use quorate_lua::REDIS_VERSION;

/// A snapshot of a node's statistics. The node's actors refresh it about once per second, and
/// sessions only read it.
///
/// A field that is not measured is `None` instead of zero, and is omitted from `INFO`.
#[derive(Clone, Debug, Default)]
pub struct NodeStats {
    /// The time of this snapshot.
    pub now: Millis,
    /// The time at which the node started.
    pub started_at: Millis,
    /// The time of the last `SAVE` or `BGSAVE` on this node, or 0. Each worker thread has its own
    /// copy.
    pub saved_at: Millis,
    /// The cluster's role, as this worker thread knows it.
    pub role: RoleState,
    /// The setting `archive.caches`.
    pub archives_caches: bool,
    /// The id of this incarnation of the node, as 40 hexadecimal digits.
    pub run_id: String,
    /// The node's id.
    pub node: u16,
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// The operating system, release and architecture, such as `Linux 6.1 x86_64`.
    pub os: String,
    /// The node's process id.
    pub process_id: u32,
    /// The port for client connections.
    pub port: u16,
    /// Whether the client that requested these statistics connected to the cluster port.
    pub is_cluster_mode: bool,
    /// The absolute path of the configuration file, or an empty string if there is none.
    pub config_file: String,
    /// The number of connected clients.
    pub clients_connected: u64,
    /// The number of watched keys in the partitions that this node leads. The watching clients may
    /// be on any node.
    pub keys_watched: u64,
    /// The bytes used by keys, values and the bookkeeping for `WATCH`.
    pub memory_tables: u64,
    /// The highest sampled value of `memory_tables`.
    pub memory_peak: u64,
    /// The resident memory of the whole process, in bytes.
    pub memory_resident: Option<u64>,
    /// The memory available to the process in bytes, which defaults to that of its cgroup or
    /// machine.
    pub memory_system: Option<u64>,
    /// Where the node's memory is.
    pub memory_uses: quorate_base::governor::MemoryUses,
    /// The number of clients that were disconnected to free memory.
    pub clients_evicted: u64,
    /// The system and user CPU time of the process, in seconds.
    pub cpu_seconds: Option<(f64, f64)>,
    /// The number of connections accepted since startup.
    pub connections_total: u64,
    /// The number of connections rejected since startup.
    pub connections_rejected: u64,
    /// The number of commands processed since startup.
    pub commands_total: u64,
    /// The recent rate of commands per second.
    pub commands_per_second: u64,
    /// The bytes read from clients since startup.
    pub input_bytes: Option<u64>,
    /// The bytes written to clients since startup.
    pub output_bytes: Option<u64>,
    /// The number of error replies since startup.
    pub errors_total: Option<u64>,
    /// The number of keys removed by expiry since startup.
    pub expired_total: Option<u64>,
    /// The number of keys removed by eviction since startup.
    pub evicted_total: u64,
    /// The number of reads that found their key since startup.
    pub hits_total: Option<u64>,
    /// The number of reads that did not find their key since startup.
    pub misses_total: Option<u64>,
    /// The key counts of each table on this node. Empty tables may be omitted.
    pub tables: Vec<TableStats>,
    /// The settings of `CONFIG GET` and `CONFIG SET`. Each worker thread has its own copy.
    pub settings: Settings,
    /// The cluster's nodes, ordered by id.
    pub cluster: Vec<NodeInfo>,
    /// The number of table 0's slots whose partitions can serve commands.
    pub slots_served: usize,
    /// All partitions, ordered by id.
    pub partitions: Vec<PartitionInfo>,
    /// The storage classes, starting with the class of table 0.
    pub classes: Vec<StorageClassInfo>,
    /// The guarantee of an acknowledged write, indexed by table. `WAIT` and `WAITAOF` reply from
    /// it.
    pub guarantees: [WriteGuarantee; TABLES],
    /// The statistics of the write-ahead log, if the node has one.
    pub log: Option<WalStats>,
    /// The number of partitions that the node leads, and the number that it has a replica of,
    /// across all tables.
    pub led_and_held: (usize, usize),
    /// The names of the holds on the node's replicas, in order.
    pub holds: Vec<String>,
    /// The sum of the applied log indexes of the node's replicas, which `INFO` reports as the
    /// replication offset.
    pub applied_entries: u64,
    /// The statistics of each command, keyed by its full name, such as `client|list`.
    pub calls: Vec<(String, CommandStats)>,
    /// The number of error replies for each error prefix, such as `ERR`.
    pub errors: Vec<(String, u64)>,
    /// The number of clients that are held by `CLIENT PAUSE` or waiting in a blocking command.
    pub clients_blocked: u64,
    /// The recent rates at which the node reads from and writes to clients, in bytes per second.
    pub bytes_per_second: (u64, u64),
    /// The numbers of committed transactions, aborted attempts and wounded attempts since startup.
    /// An attempt is wounded when an older transaction needs its lock.
    pub transactions: (u64, u64, u64),
    /// The number of requests that are waiting for a transaction's lock.
    pub lock_waiting: u64,
    /// Replication statistics of eventual tables, in this order:
    ///
    /// 1. Conflicts since startup.
    /// 2. Repairs since startup.
    /// 3. Keys that are waiting to be sent to other replicas.
    /// 4. The lag of the slowest replica, in milliseconds.
    pub eventual: (u64, u64, u64, u64),
    /// Pub/sub and client tracking statistics.
    pub messages: MessageCounts,
}

impl NodeStats {
    /// Returns the reply to `LASTSAVE`, in Unix seconds. As in Redis, it begins as the start time.
    pub fn last_save(&self) -> u64 {
        self.saved_at.max(self.started_at).0 / 1000
    }

    /// Lists the tables with `durability: none`, such as `1-3, 7`.
    pub(crate) fn unlogged_tables(&self) -> String {
        let unlogged = (0..).zip(&self.guarantees).filter(|(_, guarantee)| !guarantee.is_logged);
        runs(unlogged.map(|(table, _): (u8, _)| table))
    }
}

/// The statistics of one command, for `INFO commandstats` and `INFO latencystats`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandStats {
    /// The number of executed calls.
    pub calls: u64,
    /// The total duration of the executed calls, in nanoseconds.
    pub nanos: u64,
    /// The number of calls rejected before execution, for example because of wrong arity or because
    /// the node was not ready.
    pub rejected: u64,
    /// The number of calls that returned an error.
    pub failed: u64,
    /// The durations of the timed calls, while `latency-tracking` is on.
    pub durations: LatencyHistogram,
}

impl CommandStats {
    /// Adds the counters from another worker thread.
    pub fn add(&mut self, other: &CommandStats) {
        self.calls += other.calls;
        self.nanos += other.nanos;
        self.rejected += other.rejected;
        self.failed += other.failed;
        self.durations.add(&other.durations);
    }
}

/// The addresses, reachability and slots of one node in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's id.
    pub node: u16,
    /// The node's name in `CLUSTER` replies: 40 hexadecimal digits, on which all nodes agree.
    pub name: String,
    /// The host that clients connect to.
    pub host: String,
    /// The port for client connections.
    pub port: u16,
    /// The port for connections from other nodes.
    pub peer_port: u16,
    /// The dedicated port for TLS client connections, if there is one.
    pub tls_port: Option<u16>,
    /// The port for cluster-mode clients, if there is one.
    pub cluster_port: Option<u16>,
    /// Whether the reporting node can currently reach this node.
    pub linked: bool,
    /// The inclusive slot ranges that the node leads.
    pub slots: Vec<(u16, u16)>,
}

impl NodeStats {
    /// Returns the nodes that `ROLE`, `INFO` and Sentinel count as this node's replicas: as many as
    /// `WAIT` reports after a write to table 0.
    pub(crate) fn reported_replicas(&self) -> impl Iterator<Item = &NodeInfo> + Clone {
        let others = self.cluster.iter().filter(|node| node.node != self.node && node.linked);
        others.take(self.guarantees[0].followers.into())
    }
}

/// The nodes that replicate a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionInfo {
    /// The partition's id.
    pub id: u32,
    /// The ids of the nodes that have a replica.
    pub replicas: Vec<u16>,
}

/// The replication and durability settings of a storage class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageClassInfo {
    /// The indices of the tables in this class.
    pub tables: Vec<u8>,
    /// Whether the tables are eventual. Each replica then has its own partition numbers.
    pub is_eventual: bool,
    /// Whether another node takes over a failed node's partitions, without their keys.
    pub has_failover: bool,
    /// The number of replicas of each partition.
    pub replicas: usize,
    /// The durability of acknowledged writes.
    pub durability: Durability,
}

/// The guarantee that an acknowledged write to a table provides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteGuarantee {
    /// The number of replicas that have a write when it is acknowledged, not counting the first.
    /// `WAIT` returns this number.
    pub followers: u8,
    /// Whether the table has a write-ahead log.
    pub is_logged: bool,
    /// Whether the replicas that have the write have synced it to disk.
    pub is_synced: bool,
}

/// Formats a partition count, such as `1 partition` or `3 partitions`.
pub fn format_partition_count(count: usize) -> String {
    match count {
        1 => "1 partition".into(),
        count => format!("{count} partitions"),
    }
}

/// Formats ascending numbers, collapsing consecutive ones into ranges: `0-3, 7`.
pub fn runs(numbers: impl IntoIterator<Item = impl Into<u32>>) -> String {
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for number in numbers.into_iter().map(Into::into) {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(number) => *last = number,
            _ => runs.push((number, number)),
        }
    }
    let show = |(first, last): &(u32, u32)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    runs.iter().map(show).collect::<Vec<_>>().join(", ")
}

/// The size of a node's write-ahead log, and its activity since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// The number of segment files.
    pub segments: usize,
    /// The total size of the segment files in bytes.
    pub bytes: u64,
    /// The number of syncs.
    pub syncs: u64,
    /// The number of batches written.
    pub batches: u64,
    /// The number of bytes written.
    pub appended: u64,
}

/// The key counts of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableStats {
    /// The table's index.
    pub index: u8,
    /// The number of keys.
    pub keys: u64,
    /// The number of keys with an expiry.
    pub volatile: u64,
    /// The estimated mean time to live of the keys with an expiry in ms, or 0 if none was sampled.
    pub average_ttl: u64,
}
