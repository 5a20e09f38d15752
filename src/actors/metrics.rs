//! The Metrics actor: collects statistics from the node's actors once a second, and serves health,
//! status and metrics requests.

mod console;
mod disk;
mod scrape;
mod status;

pub use self::disk::{DiskMonitor, LatestDiskUsage};

use self::console::IntervalStart;
use super::interval::run_interval;
use crate::actors::env::NodeEnv;
use crate::actors::messages::bucket::{self, SetMetrics, SetStats};
use crate::actors::messages::console::ShowView;
use crate::actors::messages::coordinator;
use crate::actors::messages::link::ObserveRoundTrips;
use crate::actors::messages::lock_manager::CountWaiting;
use crate::actors::messages::metrics::{HttpQuery, Refresh, ResetStats};
use crate::actors::router::Router;
use crate::metrics::{
    Counters, DiskUsage, ErrorCounts, LogCounts, Sample, Series, Snapshot, Timings, TtlEstimate,
};
use crate::net::credentials::LatestCredentials;
use crate::net::http::NodeRequest;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{
    Actor, Addr, AsyncContext, Context, Handler, Message, ResponseActFuture, ResponseFuture,
};
use quorate_base::ids::{ClusterId, Incarnation, NodeId, Now, PartitionId, TABLES, TableIndex};
use quorate_cluster::barrier::Readiness;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::node_health::NodeHealth;
use quorate_commands::client::{CLIENT_IDS_PER_NODE, client_id};
use quorate_commands::spec;
use quorate_commands::stats::{
    CommandStats, NodeInfo, NodeStats, PartitionInfo, StorageClassInfo, TableStats, WalStats,
    WriteGuarantee, runs,
};
use quorate_config::{Class, Config, Durability, Node, Table, TableMode};
use quorate_console::health::local::HealthHistory;
use quorate_console::status::ReplicaStatus;
use quorate_console::status_page::{LeaderChange, LogUsage};
use quorate_pubsub::MessageCounts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// The interval between samples of the node's metrics.
const PERIOD: Duration = Duration::from_secs(1);

/// The number of election timeouts for which a missing leader counts as an election, not an outage.
const GRACE_ELECTIONS: u32 = 3;

/// The drift between the wall clock and the monotonic clock within one tick, in ms, at which the
/// node logs a warning that the wall clock has jumped.
const DRIFT_WARNING_MS: u64 = 1_000;

/// The interval at which a waiting health check looks for a busy worker.
const COMPUTING_POLL: Duration = Duration::from_millis(100);

/// The console's Sessions use the upper half of the node's client ids.
const CONSOLE_CLIENTS_FROM: u64 = CLIENT_IDS_PER_NODE / 2;

/// The actor that collects a node's statistics.
#[derive(Debug)]
pub struct Metrics {
    map: Arc<ClusterMap>,
    config: Arc<Config>,
    own: Node,
    env: NodeEnv,
    incarnation: Incarnation,
    router: Arc<Router>,
    disk: Disk,
    disk_monitor: DiskMonitor,
    credentials: LatestCredentials,
    connected: Arc<AtomicUsize>,
    refused: Arc<RejectedConnections>,
    latest: Snapshot,
    /// The details from the latest sample.
    details: NodeDetails,
    /// The highest sampled size of the tables, in bytes.
    peak: u64,
    /// The counters at the last `CONFIG RESETSTAT`.
    baseline: CounterBaseline,
    /// The rates over the last second.
    rates: Rates,
    series: Series,
    /// The start of the console's current sample.
    interval: IntervalStart,
    history: HealthHistory,
    /// The health at the last sample.
    last_health: Option<NodeHealth>,
    /// The time at which the node started, in ms of the monotonic clock.
    started: u64,
    /// The clock readings at the last tick, for detecting jumps of the wall clock.
    last_tick: Now,
    /// The number of consecutive samples in which a node was down and a partition was unavailable.
    outage_samples: u64,
    is_stopping: bool,
    /// Whether the log reports that the tables have reached the memory limit.
    is_reported_full: bool,
    is_disk_reported_low: bool,
}

/// The counts of connections that the node has rejected.
#[derive(Debug, Default)]
pub struct RejectedConnections {
    /// Clients rejected because of the connection limit.
    pub clients: AtomicUsize,
    /// Connections to the peer port that did not complete the handshake.
    pub unauthenticated: AtomicUsize,
}

/// The values of the cumulative counters at the last reset.
#[derive(Clone, Copy, Debug, Default)]
struct CounterBaseline {
    expired: u64,
    evicted: u64,
    hits: u64,
    misses: u64,
    clients_rejected: u64,
    clients_evicted: u64,
}

impl CounterBaseline {
    fn of(snapshot: &Snapshot) -> CounterBaseline {
        let &Snapshot { expired, evicted, hits, misses, clients_rejected, clients_evicted, .. } =
            snapshot;
        CounterBaseline { expired, evicted, hits, misses, clients_rejected, clients_evicted }
    }
}

/// The WAL's shared counters, if the node has a log. The WAL writer is never queried, because its
/// disk may hang.
pub type Disk = Option<Arc<LogCounts>>;

/// The commands and bytes processed in one second.
#[derive(Clone, Copy, Debug, Default)]
struct Rates {
    commands: u64,
    bytes_in: u64,
    bytes_out: u64,
}

/// The part of a metrics sample that is not in the numeric `Snapshot`: per-command statistics, the
/// state of the peers, and the reports of the local replicas.
#[derive(Clone, Debug, Default)]
struct NodeDetails {
    /// The cluster's id, once it is settled.
    cluster_id: Option<ClusterId>,
    /// The counters since the last `CONFIG RESETSTAT`.
    counted: Counters,
    /// The statistics of each command since the last reset.
    calls: BTreeMap<String, CommandStats>,
    /// The number of error replies since the last reset, by error code.
    errors: BTreeMap<String, u64>,
    /// The number of error replies since the node started.
    error_counts: ErrorCounts,
    timings: Timings,
    clients_max: u64,
    /// Whether the tables are at their memory limit, and eviction cannot make room.
    is_full: bool,
    /// The Unix second in which the cluster's last complete backup finished, or 0.
    last_backup: u64,
    /// The number of paused or blocked clients.
    blocked: u64,
    messages: MessageCounts,
    met: BTreeSet<NodeId>,
    /// The number of keys under `WATCH` in the partitions that this node leads.
    watched: u64,
    /// The estimated times to live of each table's keys.
    ttls: [TtlEstimate; TABLES],
    unreachable: BTreeSet<NodeId>,
    /// The connected nodes that do not respond.
    suspected: BTreeSet<NodeId>,
    /// The local replicas, ordered by partition id.
    partitions: Vec<ReplicaStatus>,
    /// The most recent leader changes, oldest first.
    leader_changes: Vec<LeaderChange>,
    log: Option<LogUsage>,
}

/// The node has begun to shut down, so it is no longer ready.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stopping;

/// Collects a sample from all actors of the node.
#[derive(Message)]
#[rtype(result = "Option<(Snapshot, NodeDetails, Readiness)>")]
struct Collect;

impl Metrics {
    /// Creates the actor for node `own`.
    #[allow(clippy::too_many_arguments, reason = "one argument per dependency")]
    pub fn new(
        config: Arc<Config>,
        own: Node,
        env: NodeEnv,
        incarnation: Incarnation,
        router: Arc<Router>,
        disk: Disk,
        disk_monitor: DiskMonitor,
        credentials: LatestCredentials,
        connected: Arc<AtomicUsize>,
        refused: Arc<RejectedConnections>,
    ) -> Metrics {
        let (latest, details, series) =
            (Snapshot::default(), NodeDetails::default(), Series::default());
        let (baseline, rates) = (CounterBaseline::default(), Rates::default());
        let now = (env.clock)();
        let grace = PERIOD + config.replication.election_timeout * GRACE_ELECTIONS;
        Metrics {
            map: router.map(),
            config,
            own,
            env,
            incarnation,
            router,
            disk,
            disk_monitor,
            credentials,
            connected,
            refused,
            latest,
            details,
            peak: 0,
            baseline,
            rates,
            series,
            interval: IntervalStart::at((env.clock)().mono),
            history: HealthHistory::new(grace.as_millis() as u64),
            started: now.mono.wrapping_sub(now.wall.0.saturating_sub(env.started.0)),
            last_tick: now,
            last_health: None,
            outage_samples: 0,
            is_stopping: false,
            is_reported_full: false,
            is_disk_reported_low: false,
        }
    }

    /// Stores a periodic sample and publishes it to the worker threads.
    fn record(&mut self, snapshot: Snapshot, details: NodeDetails) {
        self.peak = snapshot.table_bytes.max(self.peak);
        let now = (self.env.clock)().wall;
        let sample = Sample::between(now.0 / 1000, &self.latest, &snapshot);
        self.series.push(sample);
        let (old, new) = (&self.latest.counters, &snapshot.counters);
        self.rates = Rates {
            // On a busy node, samples may complete out of order.
            commands: new.commands().saturating_sub(old.commands()),
            bytes_in: new.bytes_in.saturating_sub(old.bytes_in),
            bytes_out: new.bytes_out.saturating_sub(old.bytes_out),
        };
        self.latest = snapshot;
        self.log_memory_limit();
        let class = |id| self.config.schema().class_of(PartitionId(id));
        let durable = details
            .partitions
            .iter()
            .filter(|one| class(one.id).is_some_and(|class| class.of_keys().is_logged()));
        self.disk_monitor
            .largest_replica
            .send_replace(durable.map(|one| one.bytes).max().unwrap_or(0));
        self.log_low_disk();

        self.log_outage(&details);
        self.details = details;
        let stats = Arc::new(self.stats(&self.latest, &self.details));
        self.router.buckets.iter().for_each(|bucket| bucket.do_send(SetStats(stats.clone())));
    }

    /// Logs a warning if the wall clock has jumped. Expiry uses hybrid timestamps, which follow a
    /// jump only gradually.
    fn watch_clocks(&mut self, now: Now) {
        let drift = now.drift_since(self.last_tick);
        self.last_tick = now;
        if drift >= DRIFT_WARNING_MS {
            log::warn!(
                target: "clock",
                "the wall clock jumped by {drift} ms, or this machine was paused: the expiry \
                 clock will converge at 10% of elapsed time"
            );
        }
    }

    /// Logs when the tables reach the memory limit, and when they are 10% below it again.
    fn log_memory_limit(&mut self) {
        let (used, limit) = (self.latest.table_bytes, self.latest.memory_limit);
        if !self.is_reported_full && self.latest.is_at_memory_limit() {
            self.is_reported_full = true;
            log::warn!(
                target: "node",
                "the tables have reached the memory limit of {limit} bytes; writes that need \
                 memory fail unless keys can be evicted"
            );
        } else if self.is_reported_full && (limit == 0 || used < limit / 10 * 9) {
            self.is_reported_full = false;
            log::info!(target: "node", "the tables are below the memory limit again");
        }
    }

    fn stats(&self, snapshot: &Snapshot, details: &NodeDetails) -> NodeStats {
        let usage = (self.env.usage)();
        let (baseline, rates) = (&self.baseline, &self.rates);
        let (counters, tables) = (&details.counted, &snapshot.tables);
        let tables = (0..).zip(tables).filter(|(_, (keys, _))| *keys > 0);
        let tables = tables.map(|(index, &(keys, volatile)): (u8, _)| {
            let average_ttl = details.ttls[usize::from(index)].mean_ms();
            TableStats { index, keys, volatile, average_ttl }
        });
        let holds: BTreeSet<_> = details.partitions.iter().flat_map(|one| &one.holds).collect();
        NodeStats {
            now: (self.env.clock)().wall,
            started_at: self.env.started,
            run_id: format!("{:08x}{:032x}", self.own.id.0, self.incarnation.0),
            node: self.own.id.0,
            nodes: self.config.nodes().len(),
            os: std::env::consts::OS.to_owned() + " " + std::env::consts::ARCH,
            process_id: self.env.process_id,
            port: self.own.client,
            config_file: self
                .config
                .file
                .as_ref()
                .map(|file| file.display().to_string())
                .unwrap_or_default(),
            clients_connected: snapshot.connected,
            memory_tables: snapshot.table_bytes,
            memory_uses: snapshot.memory,
            clients_evicted: snapshot.clients_evicted.saturating_sub(baseline.clients_evicted),
            memory_peak: snapshot.table_bytes.max(self.peak),
            connections_total: counters.connections_opened,
            connections_rejected: snapshot
                .clients_rejected
                .saturating_sub(baseline.clients_rejected),
            commands_total: counters.commands(),
            commands_per_second: rates.commands,
            bytes_per_second: (rates.bytes_in, rates.bytes_out),
            memory_resident: usage.map(|usage| usage.resident),
            memory_system: Some(self.config.process_memory).filter(|bytes| *bytes > 0),
            cpu_seconds: usage.map(|usage| (usage.kernel_seconds, usage.user_seconds)),
            expired_total: Some(snapshot.expired.saturating_sub(baseline.expired)),
            evicted_total: snapshot.evicted.saturating_sub(baseline.evicted),
            hits_total: Some(snapshot.hits.saturating_sub(baseline.hits)),
            misses_total: Some(snapshot.misses.saturating_sub(baseline.misses)),
            clients_blocked: details.blocked,
            keys_watched: details.watched,
            errors: details.errors.iter().map(|(kind, count)| (kind.clone(), *count)).collect(),
            input_bytes: Some(counters.bytes_in),
            output_bytes: Some(counters.bytes_out),
            errors_total: Some(counters.errors),
            tables: tables.collect(),
            cluster: self.cluster(details),
            slots_served: self.slots_served(details),
            partitions: self.partitions(),
            classes: self.classes(),
            guarantees: std::array::from_fn(|table| guarantee(&self.config.tables()[table])),
            log: details.log.as_ref().map(|log| WalStats {
                segments: log.segments,
                bytes: log.bytes,
                syncs: log.syncs,
                batches: log.batches,
                appended: log.appended,
            }),
            led_and_held: (
                details.partitions.iter().filter(|one| one.leads()).count(),
                details.partitions.len(),
            ),
            holds: holds.into_iter().cloned().collect(),
            applied_entries: details.partitions.iter().map(|one| one.applied).sum(),
            calls: details.calls.clone().into_iter().collect(),
            transactions: (snapshot.commits, snapshot.aborts, snapshot.wounds),
            lock_waiting: snapshot.lock_waiters,
            eventual: (snapshot.conflicts, snapshot.repairs, snapshot.queued_keys, snapshot.lag_ms),
            messages: details.messages,
            ..NodeStats::default()
        }
    }

    /// Returns the number of table 0's slots that can be served, by the same rule as `/health`. A
    /// leader that is connected, or is this node, may still lack a quorum.
    fn slots_served(&self, details: &NodeDetails) -> usize {
        let (view, range) = (self.view(details), self.config.class_of_table(TableIndex::default()));
        let partitions = self.config.schema().slots_of(range);
        let served = partitions.iter().filter(|(id, _)| view.is_served(*id));
        served.map(|(_, slots)| usize::from(slots.last - slots.first) + 1).sum()
    }

    /// Returns the nodes as Redis Cluster clients see them.
    fn cluster(&self, details: &NodeDetails) -> Vec<NodeInfo> {
        let partitions =
            self.config.schema().slots_of(self.config.class_of_table(TableIndex::default()));
        let slots = |node: NodeId| {
            let mut runs: Vec<(u16, u16)> = Vec::new();
            for (_, slots) in partitions.iter().filter(|(id, _)| self.router.leader(*id) == node) {
                match runs.last_mut() {
                    Some((_, last)) if *last + 1 == slots.first => *last = slots.last,
                    _ => runs.push((slots.first, slots.last)),
                }
            }
            runs
        };
        let stats = |node: &Node| NodeInfo {
            node: node.id.0,
            name: format!("{:016x}{:024x}", self.config.hash_seed(), node.id.0),
            host: node.advertised(node.client).0.to_owned(),
            port: node.advertised(node.client).1,
            peer_port: node.peer,
            tls_port: node.tls_client.map(|port| node.advertised(port).1),
            cluster_port: node.cluster_client.map(|port| node.advertised(port).1),
            linked: node.id == self.router.node || details.is_linked(node.id),
            slots: slots(node.id),
        };
        self.config.nodes().iter().map(stats).collect()
    }

    fn partitions(&self) -> Vec<PartitionInfo> {
        let placement = self.router.topology.placement();
        let info = |id: PartitionId| PartitionInfo {
            id: id.0,
            replicas: placement.replicas(id).iter().map(|node| node.0).collect(),
        };
        placement.partitions().map(info).collect()
    }

    /// Returns the storage classes: the groups of tables with the same mode, replica count and
    /// durability. An eventual class, which the configuration lists once per replica, appears once.
    fn classes(&self) -> Vec<StorageClassInfo> {
        let stats = |(range, class): (usize, Class)| StorageClassInfo {
            tables: self.tables_of(range),
            is_eventual: class.is_eventual(),
            has_failover: class.mode == TableMode::LeaderOnly,
            replicas: usize::from(class.of_keys().replicas),
            durability: class.of_keys().durability,
        };
        let is_first =
            |(_, class): &(_, Class)| !matches!(class.mode, TableMode::Eventual { copy: 1.. });
        let all = self.config.schema().classes().filter(is_first).map(stats);
        all.filter(|class| !class.tables.is_empty()).collect()
    }

    /// Returns the indexes of the tables that a range of partitions stores.
    fn tables_of(&self, range: usize) -> Vec<u8> {
        self.config.schema().tables_of(range).iter().map(Into::into).collect()
    }

    /// Logs one warning per outage, when partitions have been unavailable for longer than a
    /// failover takes.
    fn log_outage(&mut self, details: &NodeDetails) {
        let has_lost_nodes = !details.unreachable.is_empty() || !details.suspected.is_empty();
        let unavailable = match has_lost_nodes && !self.is_stopping {
            true => {
                let view = self.view(details);
                runs(view.used.iter().filter(|id| !view.is_served(**id)).map(|id| id.0))
            }
            false => String::new(),
        };
        self.outage_samples = if unavailable.is_empty() { 0 } else { self.outage_samples + 1 };
        let grace = self.config.replication.election_timeout * GRACE_ELECTIONS;
        if self.outage_samples == 2 + grace.as_secs() / PERIOD.as_secs() {
            log::warn!(
                target: "node",
                "no quorum for partitions {unavailable}: restart or reconnect the missing nodes; \
                 /health has the details"
            );
        }
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        *self.disk_monitor.latest.borrow()
    }

    /// Returns whether the operator should add disk space. A node without a log needs none.
    fn is_disk_low(&self) -> bool {
        let segment = self.config.replication.segment;
        self.disk.is_some() && self.disk_usage().is_some_and(|disk| disk.is_low(segment))
    }

    /// Logs when the disk becomes low on space, and when it no longer is.
    fn log_low_disk(&mut self) {
        let is_low = self.is_disk_low();
        let free = self.disk_usage().map_or(0, |disk| disk.available >> 20);
        match (std::mem::replace(&mut self.is_disk_reported_low, is_low), is_low) {
            (false, true) => {
                log::warn!(target: "node", "the disk has only {free} MiB free: grow the volume, or delete keys");
            }
            (true, false) => log::info!(target: "node", "the disk has {free} MiB free again"),
            _ => {}
        }
    }

    /// Returns the last Unix second in which the node's certificate is valid. All ports share it.
    fn certificate_expiry(&self) -> Option<i64> {
        self.credentials.borrow().expires
    }
}

/// Returns the guarantee that an acknowledged write to `table` has.
fn guarantee(table: &Table) -> WriteGuarantee {
    let Class { replicas, durability, .. } = table.class.of_keys();
    let replica_count = if table.class.is_eventual() { table.write } else { replicas / 2 + 1 };
    WriteGuarantee {
        followers: replica_count.saturating_sub(1),
        is_logged: durability != Durability::None,
        is_synced: durability == Durability::Sync,
    }
}

impl NodeDetails {
    /// Returns whether this node is connected to a peer.
    fn is_linked(&self, peer: NodeId) -> bool {
        self.met.contains(&peer) && !self.unreachable.contains(&peer)
    }
}

/// Dispatches HTTP requests: commands go to the Buckets round-robin, authentication to the first
/// Bucket, views to the Console, and all other requests to the Metrics actor.
pub async fn answer(
    mut requests: mpsc::Receiver<NodeRequest>,
    metrics: Addr<Metrics>,
    router: Arc<Router>,
) {
    let (mut buckets, mut client) = (router.buckets.iter().cycle(), CONSOLE_CLIENTS_FROM);
    while let Some(request) = requests.recv().await {
        match request {
            NodeRequest::Command(command) => {
                if let Some(bucket) = buckets.next() {
                    bucket.do_send(bucket::RunHttpCommand(command));
                }
            }
            NodeRequest::Session(request) => {
                // As for other clients, the id determines the Bucket.
                let bucket = &router.buckets[(client % router.buckets.len() as u64) as usize];
                client += 1;
                bucket.do_send(bucket::ConnectConsole(request, client_id(router.node, client)));
            }
            NodeRequest::View(request) => router.console.do_send(ShowView(request)),
            // Always use the same Bucket, so that one throttle sees all failed logins.
            NodeRequest::Admit(admit) => router.buckets[0].do_send(bucket::AuthenticateHttp(admit)),
            request => metrics.do_send(HttpQuery(request)),
        }
    }
}

type CollectedSample = Option<(Snapshot, NodeDetails, Readiness)>;

async fn collect(
    router: Arc<Router>,
    disk: Disk,
    connected: u64,
    resident: u64,
    [refused, unauthenticated]: [u64; 2],
) -> CollectedSample {
    let mut details = NodeDetails::default();
    let mut counters = Counters::default();
    let mut snapshot = Snapshot {
        connected,
        clients_rejected: refused,
        peers_rejected: unauthenticated,
        ..Snapshot::default()
    };
    snapshot.tables = vec![(0, 0); TABLES];
    let mut is_loading = false;
    for bucket in &router.buckets {
        let report = bucket.send(bucket::Observe).await.ok()?;
        is_loading |= report.is_loading;
        let stats = report.counts;
        counters.add(&stats.counters);
        details.counted.add(&stats.since_reset);
        for (row, calls) in stats.calls {
            details.calls.entry(spec::full_name(row)).or_default().add(&calls);
        }
        for (kind, count) in stats.errors {
            *details.errors.entry(kind).or_default() += count;
        }
        details.error_counts.add(&stats.error_counts);
        let timings = &mut details.timings;
        timings.commands.iter_mut().zip(&stats.waits).for_each(|(sum, waits)| sum.add(waits));
        timings.commit.add(&report.commits);
        timings.busy.push(report.busy);
        (details.clients_max, details.last_backup) =
            (report.clients_max as u64, report.last_backup);
        details.is_full |= report.is_full;
        details.blocked += stats.blocked;
        details.messages.add(&stats.messages);
        details.met.extend(report.met);
        details.unreachable.extend(report.unreachable);
        details.suspected.extend(report.suspected);
        details.partitions.extend(report.partitions);
        details.leader_changes.extend(report.leader_changes);
        snapshot.batches += report.core.batches;
        snapshot.operations += report.core.operations;
        snapshot.lock_waits += report.core.waits;
        snapshot.expired += report.core.expired;
        snapshot.evicted += report.core.evicted;
        snapshot.hits += report.core.hits;
        snapshot.misses += report.core.misses;
        snapshot.conflicts += report.core.conflicts;
        snapshot.replay_faults += report.core.replay_faults;
        snapshot.receipt_bytes += report.core.receipt_bytes;
        snapshot.table_bytes += report.bytes as u64;
        snapshot.memory.log += report.log_bytes;
        snapshot.memory_limit = report.memory_limit as u64;
        snapshot.unresolved += report.unresolved as u64;
        details.watched += report.watched as u64;
        details.ttls.iter_mut().zip(report.ttls).for_each(|(sum, ttls)| sum.add(ttls));
        for (sum, (items, volatile)) in snapshot.tables.iter_mut().zip(report.tables) {
            sum.0 += items as u64;
            sum.1 += volatile as u64;
        }
    }
    details.partitions.sort_unstable_by_key(|one| one.id);
    for copy in details.partitions.iter().flat_map(|one| &one.peer_replicas) {
        snapshot.repairs += copy.repairs;
        snapshot.queued_keys += copy.queued_keys as u64;
        snapshot.lag_ms = snapshot.lag_ms.max(copy.lag_ms);
    }
    details.leader_changes.sort_by_key(|one| one.at_ms);
    details.log = disk.as_deref().map(LogCounts::usage);
    let log = details.log.unwrap_or_default();
    snapshot.counters = counters;
    snapshot.memory = router.memory.uses(snapshot.table_bytes, snapshot.memory.log, resident);
    snapshot.clients_evicted = router.memory.evicted_clients.load(Ordering::Relaxed);
    snapshot.defragmented = router.memory.defragmented.load(Ordering::Relaxed);
    let messages = &details.messages;
    snapshot.messages = (messages.published, messages.delivered, messages.lost);
    snapshot.topics = (messages.channels + messages.patterns + messages.shards) as u64;
    (snapshot.log_syncs, snapshot.log_batches) = (log.syncs, log.batches);
    snapshot.log_bytes = log.appended;
    snapshot.lines_dropped = quorate_logging::dropped();
    if let Some(disk) = &disk {
        details.timings.wal_sync = disk.sync_durations.borrow().clone();
    }
    for (node, link) in router.links() {
        // The link of a removed node may have stopped meanwhile.
        details
            .timings
            .round_trips
            .extend(link.send(ObserveRoundTrips).await.map(|trips| (node, trips)));
    }
    let map = router.map();
    for nodes in [&mut details.met, &mut details.unreachable, &mut details.suspected] {
        nodes.retain(|node| map.members.contains_key(node));
    }
    let mut startup = None;
    for worker in router.workers.iter() {
        let (lock_waiters, lock_wait) = worker.locks.send(CountWaiting).await.ok()?;
        snapshot.lock_waiters += lock_waiters as u64;
        details.timings.lock_wait.add(&lock_wait);
        let report = worker.coordinator.send(coordinator::Observe).await.ok()?;
        snapshot.active += report.active as u64;
        snapshot.commits += report.counts.commits;
        snapshot.aborts += report.counts.aborts;
        snapshot.wounds += report.counts.wounds;
        snapshot.group_committed += report.counts.group_committed;
        startup = startup.or(report.startup);
    }
    let (readiness, cluster_id) = startup?;
    details.cluster_id = cluster_id;
    let readiness = match readiness {
        // Clients are served only after the formation is on disk.
        Readiness::Formed if is_loading => Readiness::Waiting(Vec::new()),
        readiness => readiness,
    };
    Some((snapshot, details, readiness))
}

impl Actor for Metrics {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // Give the Sessions the configured values until the first sample is taken.
        let stats = self.stats(&Snapshot::default(), &NodeDetails::default());
        let stats = Arc::new(stats);
        for bucket in &self.router.buckets {
            bucket.do_send(SetStats(stats.clone()));
            bucket.do_send(SetMetrics(ctx.address().into()));
        }
        run_interval(ctx, PERIOD, |metrics, ctx| {
            metrics.watch_clocks((metrics.env.clock)());
            let collect = ctx.address().send(Collect).into_actor(metrics);
            ctx.spawn(collect.map(|collected, metrics, _| {
                if let Ok(Some((snapshot, details, readiness))) = collected {
                    metrics.observe_health(&details, &readiness);
                    metrics.update_console(&snapshot, &details, &readiness);
                    metrics.record(snapshot, details);
                }
            }));
        });
    }
}

impl Handler<Collect> for Metrics {
    type Result = ResponseFuture<CollectedSample>;

    fn handle(&mut self, _: Collect, _: &mut Context<Self>) -> Self::Result {
        (self.map, self.config) = (self.router.map(), self.router.config());
        let connected = self.connected.load(Ordering::Relaxed) as u64;
        let refused = [&self.refused.clients, &self.refused.unauthenticated]
            .map(|count| count.load(Ordering::Relaxed) as u64);
        let resident = (self.env.usage)().map_or(0, |usage| usage.resident);
        Box::pin(collect(self.router.clone(), self.disk.clone(), connected, resident, refused))
    }
}

impl Handler<Refresh> for Metrics {
    type Result = ResponseActFuture<Self, Option<Arc<NodeStats>>>;

    fn handle(&mut self, _: Refresh, ctx: &mut Context<Self>) -> Self::Result {
        let collect = ctx.address().send(Collect).into_actor(self);
        Box::pin(collect.map(|collected, metrics, _| {
            let (snapshot, details, _) = collected.ok()??;
            metrics.peak = snapshot.table_bytes.max(metrics.peak);
            Some(Arc::new(metrics.stats(&snapshot, &details)))
        }))
    }
}

impl Handler<ResetStats> for Metrics {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(&mut self, _: ResetStats, ctx: &mut Context<Self>) -> Self::Result {
        let collect = ctx.address().send(Collect).into_actor(self);
        Box::pin(collect.map(|collected, metrics, _| {
            if let Ok(Some((snapshot, ..))) = collected {
                metrics.baseline = CounterBaseline::of(&snapshot);
            }
        }))
    }
}

impl Handler<Stopping> for Metrics {
    type Result = ();

    fn handle(&mut self, _: Stopping, _: &mut Context<Self>) {
        self.is_stopping = true;
    }
}

/// Returns a sender that passes a new health on to `answer`. If a worker turns out to be too busy to report it,
/// `answer` gets `last` instead.
fn or_last_health(
    answer: oneshot::Sender<NodeHealth>,
    last: NodeHealth,
    is_computing: Arc<AtomicBool>,
) -> oneshot::Sender<NodeHealth> {
    let (sender, fresh) = oneshot::channel();
    actix_rt::spawn(async move {
        let computes = async {
            while !is_computing.load(Ordering::Relaxed) {
                sleep(COMPUTING_POLL).await;
            }
        };
        tokio::select! {
            biased;
            fresh = fresh => drop(fresh.map(|fresh| answer.send(fresh))),
            () = computes => drop(answer.send(last)),
        }
    });
    sender
}

impl Handler<HttpQuery> for Metrics {
    type Result = ();

    fn handle(&mut self, HttpQuery(request): HttpQuery, ctx: &mut Context<Self>) {
        // Here and below, a send fails only if the requester has gone.
        let request = match request {
            NodeRequest::Series(answer) => return drop(answer.send(self.series.samples())),
            // A follower that applies a slow entry must not fail its probes.
            NodeRequest::Health(answer) if let Some(last) = self.health_while_computing() => {
                if self.router.is_computing.load(Ordering::Relaxed) {
                    return drop(answer.send(last));
                }
                NodeRequest::Health(or_last_health(answer, last, self.router.is_computing.clone()))
            }
            request => request,
        };
        let collect = ctx.address().send(Collect).into_actor(self);
        ctx.spawn(collect.map(|collected, metrics, _| {
            let Ok(Some((snapshot, details, readiness))) = collected else { return };

            metrics.observe_health(&details, &readiness);
            match request {
                NodeRequest::Health(answer) => {
                    let _ = answer.send(metrics.health(&details, &readiness));
                }
                NodeRequest::Status(answer) => {
                    let _ =
                        answer.send(Box::new(metrics.status_page(&snapshot, &details, &readiness)));
                }
                NodeRequest::Metrics(answer) => {
                    let NodeEnv { usage, .. } = metrics.env;
                    let snapshot = Snapshot {
                        memory_alarm: metrics.router.memory.is_alarmed(),
                        memory_resident: usage().map_or(0, |usage| usage.resident),
                        memory_available: metrics.config.process_memory,
                        ..snapshot
                    };
                    let _ = answer.send(metrics.scrape(snapshot, details, &readiness).into_text());
                }
                // These requests were handled earlier and need no sample.
                NodeRequest::Series(_)
                | NodeRequest::Admit(_)
                | NodeRequest::Command(_)
                | NodeRequest::View(_)
                | NodeRequest::Session(_) => {}
            }
        }));
    }
}
