//! A Bucket's counters and the state of its partitions, as shown to operators in `/status`.

use super::{Bucket, LeaderChange, Observe, core};
use crate::actors::worker::SessionStats;
use crate::metrics::{Histogram, TtlEstimate};
use actix::{Context, Handler, MessageResult};
use quorate_base::ids::{NodeId, PartitionId, TABLES, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_consensus::Role;
use quorate_partition::Partition;
use quorate_partition::bucket::replication::ReplicationStatus;
use quorate_store::tables::{ContentDigest, Tables};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// The reply to [`Observe`].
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
    pub core: core::BucketCounts,
    /// The size of the Bucket's tables, in bytes.
    pub bytes: usize,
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
    pub id: u16,
    /// This replica's role: `leader`, `follower` or `candidate`.
    pub role: &'static str,
    /// Whether this replica is the leader and is serving requests.
    pub serving: bool,
    /// The leader's node, as known to this replica.
    pub leader: Option<u16>,
    /// Whether this replica replaces one that has lost data, and does not vote yet.
    pub rebuilding: bool,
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
    pub partition: u16,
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
}

impl Bucket {
    /// Returns the core's counters, including the counts of tables that have since been replaced.
    fn counts(&mut self) -> core::BucketCounts {
        for partition in self.core.partitions() {
            let tables = partition.replica().tables();
            let conflicts = tables.eventual().map_or(0, |replica| replica.conflicts);
            let (expired, evicted) = (tables.expirations(), tables.evictions());
            let counts = [expired, evicted, tables.hits(), tables.misses(), conflicts];
            self.table_counts.observe(partition.id(), counts);
        }
        let [expired, evicted, hits, misses, conflicts] = self.table_counts.totals;
        core::BucketCounts { expired, evicted, hits, misses, conflicts, ..self.core.counts() }
    }

    fn peer_replicas_of(&self, partition: PartitionId) -> Vec<PeerReplicaReport> {
        let report = |one: ReplicationStatus| PeerReplicaReport {
            partition: one.copy.0,
            node: self.core.preferred(one.copy).map(|node| node.0),
            queued_keys: one.queued_keys,
            lag_ms: one.lag_ms,
            anti_entropy_age_ms: one.anti_entropy_age_ms,
            keys_compared: one.keys_compared,
            repairs: one.repairs,
        };
        self.core.replication_status(partition, self.now()).into_iter().map(report).collect()
    }
}

impl Bucket {
    /// Logs the holds that were added or removed since the last call.
    pub(super) fn log_holds(&mut self) {
        let tables = self.core.partitions().map(|partition| partition.replica().tables());
        let holds: BTreeSet<String> = tables.flat_map(Tables::holds).map(str::to_owned).collect();
        for name in holds.difference(&self.holds) {
            log::warn!(target: "node", "hold '{name}' suspends expiry and eviction until CLUSTER UNHOLD");
        }
        for name in self.holds.difference(&holds) {
            log::info!(target: "node", "hold '{name}' was removed");
        }
        self.holds = holds;
    }
}

impl PartitionReport {
    /// Builds the report for one partition.
    pub fn of<M: StateMachine>(
        partition: &Partition<M>,
        preferred: Option<u16>,
    ) -> PartitionReport {
        let replica = partition.replica();
        let tables = replica.tables();
        let mut report = PartitionReport {
            id: partition.id().0,
            role: "leader",
            serving: partition.is_led_here(),
            leader: Some(partition.node().0),
            rebuilding: false,
            preferred,
            term: partition.term().0,
            voters: vec![partition.node().0],
            learners: Vec::new(),
            last: 0,
            commit: 0,
            applied: 0,
            log_bytes: 0,
            since_snapshot: 0,
            followers: Vec::new(),
            items: TableIndex::all().map(|table| tables.len(table)).sum(),
            table_items: [0; TABLES],
            operations: partition.operations(),
            bytes: tables.bytes(),
            unresolved: replica.intents().len() + replica.outcomes().len(),
            idle: partition.is_idle(),
            holds: tables.holds().map(str::to_owned).collect(),
            peer_replicas: Vec::new(),
            verified: tables.verified().map(|ContentDigest { token, digest }| {
                [token, digest].map(|number| format!("{number:016x}"))
            }),
        };
        for table in TableIndex::all() {
            report.table_items[table.index()] = tables.len(table) as u64;
        }
        let Some(pipeline) = partition.pipeline() else { return report };
        let group = pipeline.group();
        report.role = match group.role() {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
        };
        report.leader = group.leader().map(|leader| leader.node().0);
        report.rebuilding = !group.members().votes(group.id());
        report.term = group.term();
        let nodes = |list: &[quorate_consensus::ReplicaId]| {
            list.iter().map(|id| id.node().0).collect::<Vec<u16>>()
        };
        report.voters = nodes(&group.members().voters);
        report.learners = nodes(&group.members().learners);
        report.last = group.last_index();
        report.commit = group.commit_index();
        report.applied = group.applied_index();
        report.log_bytes = group.log_bytes();
        report.since_snapshot = partition.log_since_snapshot();
        let others = group.progress().into_iter().filter(|one| one.id != group.id());
        let follower = |one: quorate_consensus::Progress| FollowerReport {
            node: one.id.node().0,
            lag: report.last.saturating_sub(one.matched),
            active: one.is_active,
            awaits_snapshot: one.awaits_snapshot,
        };
        report.followers = others.map(follower).collect();
        report
    }
}

impl Handler<Observe> for Bucket {
    type Result = MessageResult<Observe>;

    fn handle(&mut self, _: Observe, _: &mut Context<Self>) -> MessageResult<Observe> {
        let mut report = Report { core: self.counts(), ..Report::default() };
        if let Some(worker) = &self.worker {
            report.counts = worker.session_stats();
            report.memory_limit = worker.stats().settings.size("maxmemory");
            let (usage, limit) =
                (worker.setup.memory.without(&Default::default()), report.memory_limit);
            let pinned = usage.total - usage.garbage - usage.evictable();
            report.is_full = limit > 0 && pinned >= limit - limit / 100;
            report.clients_max = worker.stats().settings.size("maxclients");
            report.last_backup = worker.users().last_backup();
        }
        report.commits = self.commit_timer.durations.clone();
        // Each worker thread has its own single-threaded runtime.
        report.busy = tokio::runtime::Handle::current().metrics().worker_total_busy_duration(0);
        report.is_loading = !self.worker.as_ref().is_some_and(|worker| worker.serves());
        report.met = self.core.liveness().incarnations.keys().copied().collect();
        report.unreachable = self.core.liveness().unreachable.clone();
        report.suspected = self.core.liveness().suspected.clone();
        report.leader_changes = self.leader_history.latest().collect();
        report.bytes = self.core.eviction_bytes();
        report.tables = vec![(0, 0); TABLES];
        let now = self.now().wall;
        for partition in self.core.partitions() {
            let replica = partition.replica();
            report.bytes += replica.tables().bytes();
            report.watched += replica.tables().watches().len();
            report.unresolved += replica.intents().len() + replica.outcomes().len();
            let preferred = self.core.preferred(partition.id()).map(|node| node.0);
            let mut own = PartitionReport::of(partition, preferred);
            own.peer_replicas = self.peer_replicas_of(partition.id());
            report.partitions.push(own);
            for table in TableIndex::all() {
                let (items, volatile) = &mut report.tables[table.index()];
                *items += replica.tables().len(table);
                *volatile += replica.tables().volatile(table);
                if let Some(mean) = replica.tables().average_ttl(table, now) {
                    let estimate = TtlEstimate::new(mean, replica.tables().volatile(table));
                    report.ttls[table.index()].add(estimate);
                }
            }
        }
        MessageResult(report)
    }
}
