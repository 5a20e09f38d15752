//! A Bucket's counters and the state of its partitions, as shown to operators in `/status`.

use super::{Bucket, core};
use crate::actors::messages::bucket::Observe;
use crate::actors::messages::report::Report;
use crate::metrics::TtlEstimate;
use actix::{Context, Handler, MessageResult};
use quorate_base::ids::{PartitionId, TABLES, TableIndex};
use quorate_base::schema::Stage;
use quorate_batch::machine::StateMachine;
use quorate_consensus::Role;
use quorate_console::status::{FollowerStatus, PeerReplicaStatus, ReplicaRole, ReplicaStatus};
use quorate_partition::Partition;
use quorate_partition::bucket::replication::ReplicationStatus;
use std::collections::BTreeSet;

impl Bucket {
    /// Returns the core's counters, including the counts of tables that have since been replaced.
    fn counts(&mut self) -> core::BucketCounts {
        for partition in self.core.partitions() {
            let tables = partition.replica().tables();
            let conflicts = tables.eventual().map_or(0, |replica| replica.conflicts);
            let (expired, evicted) = (tables.counts.expirations, tables.counts.evictions);
            let (hits, misses) = (tables.counts.hits, tables.counts.misses);
            let counts = [expired, evicted, hits, misses, conflicts, partition.replica().faults()];
            self.table_counts.observe(partition.id(), counts);
        }
        let [expired, evicted, hits, misses, conflicts, replay_faults] = self.table_counts.totals;
        core::BucketCounts {
            expired,
            evicted,
            hits,
            misses,
            conflicts,
            replay_faults,
            ..self.core.counts()
        }
    }

    fn peer_replicas_of(&self, partition: PartitionId) -> Vec<PeerReplicaStatus> {
        let report = |one: ReplicationStatus| PeerReplicaStatus {
            partition: one.copy.0,
            node: self.core.leaders.preferred(one.copy).map(|node| node.0),
            queued_keys: one.queued_keys,
            lag_ms: one.lag_ms,
            anti_entropy_age_ms: one.anti_entropy_age_ms,
            keys_compared: one.keys_compared,
            repairs: one.repairs,
        };
        self.core
            .eventual
            .replication_status(&self.core.partitions, partition, self.now())
            .into_iter()
            .map(report)
            .collect()
    }
}

impl Bucket {
    /// Logs the holds that were added or removed since the last call.
    pub(super) fn log_holds(&mut self) {
        if self.core.partitions.is_dormant() {
            return;
        }
        let tables = self.core.partitions().map(|partition| partition.replica().tables());
        let holds: BTreeSet<String> = tables
            .flat_map(|tables| tables.restrictions.removable_holds())
            .map(str::to_owned)
            .collect();
        for name in holds.difference(&self.holds) {
            log::warn!(target: "node", "hold '{name}' suspends expiry and eviction until CLUSTER UNHOLD");
        }
        for name in self.holds.difference(&holds) {
            log::info!(target: "node", "hold '{name}' was removed");
        }
        self.holds = holds;
    }
}

/// Builds the report for one partition.
fn replica_status<M: StateMachine>(
    partition: &Partition<M>,
    preferred: Option<u16>,
) -> ReplicaStatus {
    let replica = partition.replica();
    let tables = replica.tables();
    let counts = TableIndex::all().map(|table| (table.into(), tables.keyspace.len(table) as u64));
    let counts: Vec<_> = counts.filter(|(_, count)| *count > 0).collect();
    let mut report = ReplicaStatus {
        id: partition.id().0,
        role: ReplicaRole::Leader,
        serving: partition.is_led_here(),
        leader: Some(partition.node().0),

        preferred,
        term: partition.term().0,
        voters: vec![partition.node().0],
        items: counts.iter().map(|(_, count)| count).sum(),
        table_items: counts,
        operations: partition.operations(),
        bytes: tables.bytes() as u64,
        unresolved: replica.txns.intents().len() + replica.txns.outcomes().len(),
        idle: partition.is_idle(),

        holds: tables.restrictions.removable_holds().map(str::to_owned).collect(),
        comparison: partition.findings().cloned(),
        ..ReplicaStatus::default()
    };
    let Some(pipeline) = partition.pipeline() else { return report };
    let group = pipeline.group();
    report.role = match group.role() {
        Role::Leader => ReplicaRole::Leader,
        Role::Follower => ReplicaRole::Follower,
        Role::Candidate => ReplicaRole::Candidate,
    };
    report.leader = group.leader().map(|leader| leader.node().0);
    let (members, own) = (group.members(), group.id());
    // The predecessor votes until the group has left the joint configuration.
    let is_replacing = members.voters.is_empty()
        || group.has_diverged()
        || members.of_node(own.node()).into_iter().any(|id| id != own && members.votes(id));
    report.rebuilding = is_replacing || !members.votes(own);
    report.is_spare = !is_replacing && !members.votes(own);
    report.is_behind = group.is_behind();
    report.quiescent = group.is_quiescent();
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
    let follower = |one: quorate_consensus::Progress| FollowerStatus {
        node: one.id.node().0,
        lag: report.last.saturating_sub(one.matched),
        active: one.is_active,
        awaits_snapshot: one.awaits_snapshot,
        is_unmatched: one.matched == 0,
    };
    report.followers = others.map(follower).collect();
    report
}

impl Handler<Observe> for Bucket {
    type Result = MessageResult<Observe>;

    fn handle(&mut self, _: Observe, _: &mut Context<Self>) -> MessageResult<Observe> {
        let mut report = Report { core: self.counts(), ..Report::default() };
        if let Some(worker) = &self.worker {
            report.counts = worker.session_stats();
            report.memory_limit = worker.node.stats().settings.size("maxmemory");
            let (usage, limit) =
                (worker.setup.memory.without(&Default::default()), report.memory_limit);
            let pinned = usage.total - usage.garbage - usage.evictable();
            report.is_full = limit > 0 && pinned >= limit - limit / 100;
            report.clients_max = worker.node.stats().settings.size("maxclients");
            report.last_backup = worker.logins.users().last_backup();
        }
        report.commits = self.commit_timer.durations.clone();
        // Each worker thread has its own single-threaded runtime.
        report.busy = tokio::runtime::Handle::current().metrics().worker_total_busy_duration(0);
        report.is_loading = !self.worker.as_ref().is_some_and(|worker| worker.node.serves());
        report.met = self.core.liveness.incarnations.keys().copied().collect();
        report.unreachable = self.core.liveness.unreachable.clone();
        report.suspected = self.core.liveness.suspected.clone();
        report.leader_changes = self.leader_history.latest().collect();
        report.bytes = self.core.memory.eviction_bytes();
        report.tables = vec![(0, 0); TABLES];
        let now = self.now().wall;
        let map = self.worker.as_ref().map(|worker| worker.router.map());
        for partition in self.core.partitions() {
            let replica = partition.replica();
            report.bytes += replica.tables().bytes();
            report.log_bytes += partition.pipeline().map_or(0, |log| log.group().log_bytes());
            report.watched += replica.tables().observers.watches.len();
            report.unresolved += replica.txns.intents().len() + replica.txns.outcomes().len();
            let preferred = self.core.leaders.preferred(partition.id()).map(|node| node.0);
            let mut own = replica_status(partition, preferred);
            own.rebuilding |=
                self.core.eventual.awaits_refill(&self.core.partitions, partition.id());
            own.peer_replicas = self.peer_replicas_of(partition.id());
            let stage = map
                .as_ref()
                .and_then(|map| map.schema.extent(partition.id()))
                .map(|extent| extent.stage);
            own.retiring = map.as_ref().is_some_and(|map| !map.is_serving(partition.id()));
            // A planned partition has no voters yet, and would seem to be rebuilding.
            report.partitions.extend((stage != Some(Stage::Planned)).then_some(own));
            for table in TableIndex::all() {
                let (items, volatile) = &mut report.tables[table.index()];
                *items += replica.tables().keyspace.len(table);
                *volatile += replica.tables().keyspace.volatile(table);
                if let Some(mean) = replica.tables().keyspace.average_ttl(table, now) {
                    let estimate =
                        TtlEstimate::new(mean, replica.tables().keyspace.volatile(table));
                    report.ttls[table.index()].add(estimate);
                }
            }
        }
        MessageResult(report)
    }
}
