//! Node startup, in order: bind the ports, recover the data directory, build the Buckets' cores,
//! start the actors, give them the router, and accept connections.

use super::join::join_cluster;
use super::listeners::{ConnectionLimiter, HTTP_QUEUE, Ports, accept_clients, open_all, serve_web};
use super::{Node, NodeEnv, NodeSecurity, ThreadLayout};
use crate::actors::archiver::{self, Archiver};
use crate::actors::bucket::{self, Bucket};
use crate::actors::budgets::ClientBudgets;
use crate::actors::console::{self, Console};
use crate::actors::coordinator::{self, Coordinator};
use crate::actors::governor::NodeMemory;
use crate::actors::lock_manager::{self, LockManager};
use crate::actors::long_scripts::LongScripts;
use crate::actors::map_store::{self, MapStore, MapStoreSetup};
use crate::actors::messages::bucket::BucketAddress;
use crate::actors::metrics::{self, Metrics, RejectedConnections};
use crate::actors::recovery::{self, RecoveredState};
use crate::actors::replica_manager::{
    Connector, Identity, LoggedReplica, ReplicaManager, Replicas,
};
use crate::actors::router::{LocalActors, Router, WorkerActors, bucket_index};
use crate::actors::sentinel::{self, Sentinel};
use crate::actors::snapshot_store::{self, SnapshotStore};
use crate::actors::thread::Thread;
use crate::actors::users::{self, UserStore};
use crate::actors::wal_writer::{self as disk, WalWriter};
use crate::actors::worker::WorkerSetup;
use crate::actors::{link, maps, presence, watchdog};
use crate::metrics::LogCounts;
use crate::net::credentials::{LatestCredentials, random};
use crate::net::gate::Gate;
use actix::{Actor, Addr, AsyncContext, Context};
use quorate_base::error::{Error, Result};
use quorate_base::governor::Memory;
use quorate_base::ids::{ClusterId, Incarnation, LastSeen, NodeId, PartitionId};
use quorate_base::slots::SlotRanges;
use quorate_batch::admission::BufferBudgets;
use quorate_cluster::barrier::{Barrier, Hello};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::presence::Presence;
use quorate_cluster::slots::SlotMap;
use quorate_cluster::topology::Topology;
use quorate_cluster::version;
use quorate_commands::Redis;
use quorate_commands::gather::Gather;
use quorate_commands::node_query::ShutdownMode;
use quorate_config::{Config, Limits, digest};
use quorate_partition::{Partition, bucket as core};
use quorate_scripting::ScriptLimits;
use quorate_store::tables::KeyHasher;
use quorate_txn::coordinator::Transactions;
use quorate_wal::Directory;
use quorate_wire::Packet;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

/// How often a node retries its startup while the disk is full. The next constant is the number of
/// retries between warnings.
const DISK_FULL_RETRY: Duration = Duration::from_secs(1);
const RETRIES_PER_WARNING: u32 = 30;

/// The values shared by all startup steps.
struct StartupContext {
    /// The configuration as it was read, and with the cluster map applied.
    file: Arc<Config>,
    config: Arc<Config>,
    own: quorate_config::Node,
    id: NodeId,
    layout: ThreadLayout,
    env: NodeEnv,
    setup: WorkerSetup,
    /// The slot map of each worker thread.
    slot_maps: Vec<SlotMap>,
}

/// The state that the node has persisted in earlier runs, and its new incarnation.
struct PersistedState {
    /// The recovered state, if any partition has a log.
    recovered: Option<RecoveredState>,
    /// The data directory, which then stores the node's incarnation. Set only if no partition has a
    /// log; otherwise `recovered` owns the directory.
    record: Option<Directory>,
    incarnation: Incarnation,
    map: Arc<ClusterMap>,
}

/// The Buckets' cores, with the node's partitions placed in them.
struct Cores {
    cores: Vec<core::Bucket<Redis>>,
    /// The replicas that have a log.
    logged: Vec<LoggedReplica>,
    /// The other replicas, each with the revision that assigned it.
    in_memory: BTreeMap<PartitionId, u64>,
    unverified: BTreeSet<PartitionId>,
}

/// The actors that have started but do not have each other's addresses yet.
struct Actors {
    buckets: Vec<Addr<Bucket>>,
    disk: Option<(Addr<WalWriter>, Addr<SnapshotStore>)>,
    workers: Vec<Worker>,
}

/// The actors that share a worker thread with a Bucket.
struct Worker {
    coordinator: Addr<Coordinator>,
    locks: Addr<LockManager>,
}

impl Worker {
    fn addresses(&self) -> WorkerActors {
        WorkerActors {
            coordinator: self.coordinator.clone().into(),
            locks: self.locks.clone().into(),
        }
    }
}

/// Starts a node. The calling thread becomes its service thread, which runs the listeners, HTTP and
/// the node-wide actors. The node sends its clients' `SHUTDOWN` commands to `shutdown`.
///
/// # Errors
/// When a port cannot be bound, or the data directory cannot be recovered.
pub async fn start(
    config: Arc<Config>,
    id: NodeId,
    layout: ThreadLayout,
    env: NodeEnv,
    NodeSecurity { declared, credentials }: NodeSecurity,
    shutdown: mpsc::Sender<ShutdownMode>,
) -> Result<Node> {
    let Some(own) = config.node(id).cloned() else {
        let known: Vec<String> = config.nodes().iter().map(|node| node.id.to_string()).collect();
        let known = known.join(", ");
        return Err(Error::Config(format!(
            "unknown node {id}: the configuration file has nodes {known}"
        )));
    };
    let key = archiver::check(&config)?;
    let opened_at = (env.clock)().mono;
    let (ports, mut persisted) = open_ports_and_disk(&config, &own, env, &credentials).await?;
    let (map, is_restart) = (persisted.map.clone(), persisted.is_formed());
    let (file, config) = (config.clone(), Arc::new(maps::configure(&config, id, &map)));
    log_overrides(&file, &map);
    let users = UserStore::open(config.clone(), id, declared, env, layout.files.clone())?;
    let lua_seed = random().map_err(|error| Error::Io("seeding Lua's hash".into(), error))?;
    let lua_seed = u64::from_le_bytes(lua_seed);
    let setup = setup(&config, env, lua_seed, &users, credentials.clone(), shutdown);
    setup.slot_map.assign(&map.schema, map.closed_tables(), map.version.max(setup.ungated_version));
    let disk_monitor = metrics::DiskMonitor::start(
        &layout.files,
        config.data_dir(id),
        config.replication.segment,
        env,
    );
    let candidate_id =
        random().map_err(|error| Error::Io("choosing a cluster id".into(), error))?;
    let candidate_id = ClusterId(u64::from_le_bytes(candidate_id));
    let (cluster_id, formed_id) = watch::channel(None);
    let map_setup = MapStoreSetup {
        cluster_id,
        config: config.clone(),
        own: own.clone(),
        env,
        listed: file.nodes().to_vec(),
        disk: layout.files.clone(),
        disk_usage: disk_monitor.latest.clone(),
        credentials: credentials.clone(),
        shutdown: setup.shutdown.clone(),
    };
    let slot_maps = layout.workers.iter().map(|_| setup.slot_map.detach()).collect();
    let plan = StartupContext { setup, slot_maps, file, config, own, id, layout, env };

    let topology =
        Arc::new(Topology::with_capacity(PartitionId::INDEXES, Arc::new(map.placement.clone())));
    let cores = plan.place(&mut persisted, &topology)?;
    let hello = plan.hello(&persisted, &cores);
    let cluster_id = hello.cluster_id.settled().filter(|_| hello.formed);
    let is_stored = persisted.recovered.as_ref().is_some_and(|recovered| recovered.is_map_stored);
    let map_store = MapStore::new(map_setup, map.clone(), cluster_id, is_stored).start();
    let log_counts = Arc::new(LogCounts::default());
    let (formed_sender, formed) = oneshot::channel();
    let incarnation = persisted.incarnation;
    let barrier = Barrier::new(
        hello.clone(),
        map.members.keys().copied(),
        persisted.was_ready(),
        candidate_id,
    );
    let (actors, managed) = plan.start(persisted, cores, hello, &topology, log_counts.clone());
    let replica_manager = Context::<ReplicaManager>::new();

    let (connected, clients_max) = (plan.setup.connected.clone(), plan.setup.clients_max.clone());
    let sentinel = Sentinel::new(&plan.config, &map, id, connected, clients_max);
    let console = Console::new(&plan.config, id, &map, env.clock);
    let (users, console) = (users.start(), console.start());
    let (now, gate) = ((env.clock)(), Arc::new(Gate::new(env.clock)));
    let presence = Presence::new(
        plan.config.replication.election_timeout.as_millis() as u64,
        map.members.keys().copied().filter(|node| *node != id).collect(),
        if is_restart { now.mono.saturating_sub(opened_at) } else { 0 },
        now,
    );
    gate.update(presence.standing());
    let (presence_sender, presence_events) = mpsc::unbounded_channel();
    let local = LocalActors {
        buckets: actors.buckets.iter().cloned().map(BucketAddress::from).collect(),
        workers: actors.workers.iter().map(Worker::addresses).collect(),
        users: users.clone().into(),
        map_store: map_store.clone().into(),
        disk: actors.disk.clone().map(|(log, snapshot_store)| (log, snapshot_store.into())),
        sentinel: sentinel.map(Actor::start),
        console: console.clone().into(),
        replicas: replica_manager.address().into(),
        presence: presence_sender,
    };
    let router = Router::new(
        id,
        topology,
        (map, plan.config.clone()),
        plan.setup.memory.clone(),
        gate,
        local,
    );
    let own_router = router.clone();
    plan.layout
        .control
        .spawn(move || presence::run(presence, presence_events, own_router, env.clock));
    plan.start_watchdog(router.clone(), log_counts.clone());
    let connected = plan.setup.connected.clone();
    let refused = Arc::new(RejectedConnections::default());
    let metrics = Metrics::new(
        plan.config.clone(),
        plan.own.clone(),
        env,
        incarnation,
        router.clone(),
        actors.disk.as_ref().map(|_| log_counts),
        disk_monitor,
        credentials.clone(),
        connected.clone(),
        refused.clone(),
    );
    map_store.do_send(map_store::Wire(router.clone()));
    plan.wire(&actors, &users, &console, barrier, &router);
    replica_manager.run(ReplicaManager::new(router.clone(), env, managed, formed_sender));
    let metrics = metrics.start();

    let Ports { clients, peers, http: web } = ports;
    let limit = plan.setup.clients_max.clone();
    let limiter =
        ConnectionLimiter { connected: connected.clone(), refused: refused.clone(), limit };
    let (http_sender, http_requests) = mpsc::channel(HTTP_QUEUE);
    let clients = actix_rt::spawn(accept_clients(clients, router.clone(), limiter));

    if let Some(peers) = peers {
        let credentials = credentials.clone();
        actix_rt::spawn(link::accept(
            peers,
            router.clone(),
            plan.file.clone(),
            credentials,
            refused,
        ));
    }
    if let Some(web) = web {
        actix_rt::spawn(serve_web(web, http_sender, router.clone(), plan.own.clone(), credentials));
    }
    if let Some((thread, config)) = plan.layout.archive.as_ref().zip(plan.config.archive.clone()) {
        let archiver = Archiver { router: router.clone(), env, config, key };
        thread.spawn(|| archiver.run(formed_id));
    }
    actix_rt::spawn(router.memory.clone().govern(env, router.buckets.clone()));
    actix_rt::spawn(metrics::answer(http_requests, metrics.clone(), router.clone()));
    let log = actors.disk.map(|(log, _)| log);
    Ok(Node {
        router,
        connected,
        clients,
        log,
        metrics,
        users,
        formed: Some(formed),
        clock: env.clock,
    })
}

/// Warns if the configuration file describes the cluster differently from the map.
fn log_overrides(file: &Config, map: &ClusterMap) {
    let has_tables = file.schema().eviction == map.schema.eviction
        && file.tables().iter().all(|one| one.definition() == map.schema.definition(one.index));
    let has_nodes = file.nodes().iter().map(|node| &node.id).eq(map.members.keys());
    if !has_nodes || !has_tables {
        let field = if has_nodes { "tables" } else { "nodes" };
        log::warn!(
            target: "node",
            "the configuration file has other {field} than the cluster map, which takes precedence: \
             update the file, or run `admin apply` to change the cluster"
        );
    }
}

/// Runs the checks of [`start`] without starting the node or changing its data. The node may be
/// running. The log and the snapshots are not read.
///
/// # Errors
/// The error that [`start`] would return.
pub async fn check(
    config: &Config,
    own: &quorate_config::Node,
    security: NodeSecurity,
    newest_version: u32,
) -> Result<()> {
    archiver::check(config)?;
    let is_running = recovery::check(config, own.id, newest_version)?.0.is_in_use;
    UserStore::read(config, own.id, &security.declared)?;
    match open_all(config, own).await {
        Err(Error::ListenError(port))
            if is_running && port.cause.kind() == ErrorKind::AddrInUse =>
        {
            Ok(())
        }
        opened => opened.map(drop),
    }
}

/// Binds the ports, then opens the data directory. The ports come first, so that a node that cannot
/// listen neither joins the cluster nor starts a new incarnation.
async fn open_ports_and_disk(
    config: &Config,
    own: &quorate_config::Node,
    env: NodeEnv,
    credentials: &LatestCredentials,
) -> Result<(Ports, PersistedState)> {
    let mut ports = open_all(config, own).await?;
    join_cluster(config, own, credentials, env.newest_version).await?;
    let (boot, clock) = ((env.boot)(), (env.clock)().wall);
    if !maps::is_stored(config) {
        let (record, incarnation) = recovery::open_record(config, own.id, &boot, clock)?;
        // Such a cluster stores nothing that could record an upgrade.
        let map = Arc::new(maps::first(config, maps::new_placement(config), version::OLDEST));
        return Ok((
            ports,
            PersistedState { recovered: None, record: Some(record), incarnation, map },
        ));
    }
    let recovered = match recovery::open(config, own.id, &boot, clock, env.newest_version) {
        Err(error @ Error::DiskFull(_)) => {
            // Close the ports, so that clients do not hang while the node waits for disk space.
            drop(ports);
            let recovered = open_when_disk_has_space(config, own.id, env, error).await?;
            ports = open_all(config, own).await?;
            recovered
        }
        outcome => outcome?,
    };
    let (incarnation, map) = (recovered.incarnation, recovered.map.clone());
    Ok((ports, PersistedState { recovered: Some(recovered), record: None, incarnation, map }))
}

/// Retries recovery until the disk has enough free space for the writes that recovery makes.
async fn open_when_disk_has_space(
    config: &Config,
    id: NodeId,
    env: NodeEnv,
    mut error: Error,
) -> Result<RecoveredState> {
    for tries in 0_u32.. {
        if tries.is_multiple_of(RETRIES_PER_WARNING) {
            log::warn!(target: "node", "{error}; waiting for free disk space");
        }
        sleep(DISK_FULL_RETRY).await;
        match recovery::open(config, id, &(env.boot)(), (env.clock)().wall, env.newest_version) {
            Err(again @ Error::DiskFull(_)) => error = again,
            outcome => return outcome,
        }
    }
    Err(error)
}

/// Builds the settings shared by the worker threads.
fn setup(
    config: &Config,
    env: NodeEnv,
    lua_seed: u64,
    users: &UserStore,
    credentials: LatestCredentials,
    shutdown: mpsc::Sender<ShutdownMode>,
) -> WorkerSetup {
    let slot_map = SlotMap::new(SlotRanges::new(1), |_| 0);
    let hasher = KeyHasher::new(config.hash_seed());
    let Limits { transaction: written, key, value, .. } = config.limits;
    let scripts = ScriptLimits { written, key, value };
    let [process, memory] =
        [config.process_memory, config.node_memory].map(|bytes| Memory(bytes as usize));
    WorkerSetup {
        slot_map,
        hasher,
        catalog: config.catalog(),
        scripts,
        lua_seed,
        long_scripts: LongScripts::default(),
        users: users.users(),
        shutdown,
        credentials,
        is_protected: config.security.is_on(),
        ungated_version: if maps::is_stored(config) { version::OLDEST } else { env.newest_version },
        limits: config.limits,
        settings: users.settings(),
        clock: env.clock,
        thread_cpu_ms: env.thread_cpu_ms,
        begun: (env.clock)(),
        connected: Arc::new(AtomicUsize::new(0)),
        clients_max: Arc::new(AtomicUsize::new(users.settings().size("maxclients"))),
        slow: Arc::default(),
        memory: Arc::new(NodeMemory::new(process, memory)),
        budgets: Arc::new(ClientBudgets::new(BufferBudgets::new(
            config.process_memory,
            config.nodes().len() - 1,
        ))),
        revocations: Arc::default(),
    }
}

impl PersistedState {
    fn directory(&self) -> Option<&Directory> {
        self.record.as_ref().or(self.recovered.as_ref().map(|recovered| &recovered.directory))
    }

    /// Returns whether the data directory records a formed cluster. If not, the directory may be
    /// the replacement of a lost one.
    fn is_formed(&self) -> bool {
        self.recovered.as_ref().is_some_and(|recovered| recovered.directory.is_formed())
    }

    fn was_ready(&self) -> bool {
        self.recovered.as_ref().is_some_and(|recovered| recovered.directory.is_ready())
    }
}

impl StartupContext {
    fn lock_wait(&self) -> u64 {
        self.setup.limits.lock_wait.as_millis() as u64
    }

    /// Distributes the node's partitions over the Buckets. Partitions with a log are restored from
    /// disk.
    fn place(&self, persisted: &mut PersistedState, topology: &Arc<Topology>) -> Result<Cores> {
        let logged = persisted.recovered.as_ref().map(RecoveredState::replicas).unwrap_or_default();
        let (map, is_held) =
            (persisted.map.clone(), |id| logged.binary_search_by_key(&id, |one| one.id).is_ok());
        // A new directory may replace a lost one, whose partitions may have moved away since.
        let knows_placement = persisted.recovered.is_none() || persisted.is_formed();
        let in_memory = map.placement.iter().filter(|(id, one)| {
            knows_placement
                && one.replicas == [self.id]
                && !self.config.class_of(*id).is_logged()
                && !is_held(*id)
        });
        let in_memory: BTreeMap<_, _> =
            in_memory.filter_map(|(id, one)| Some((id, one.since(self.id)?))).collect();
        let numbers = 0..self.layout.workers.len();
        let mut cores: Vec<_> =
            numbers.map(|number| self.core(number, &in_memory, persisted, topology)).collect();
        for replica in &logged {
            let Some(recovered) = &mut persisted.recovered else { continue };
            let core = &mut cores[bucket_index(&map.schema, replica.id, self.layout.workers.len())];
            if replica.may_have_lost_writes {
                core.participation.mark_unverified(replica.id);
            }
            recovered.place(core, &self.config, replica, self.id, self.setup.hasher)?;
        }
        let mut unverified: BTreeSet<_> =
            cores.iter().flat_map(|core| core.participation.unverified()).collect();
        // The node may have crashed before it created a replica.
        let is_missing = |id: &PartitionId| self.config.class_of(*id).is_logged() && !is_held(*id);
        unverified.extend(persisted.map.placement.held_by(self.id).filter(is_missing));
        Ok(Cores { cores, logged, in_memory, unverified })
    }

    /// Builds one Bucket's core with its in-memory partitions.
    fn core(
        &self,
        number: usize,
        in_memory: &BTreeMap<PartitionId, u64>,
        persisted: &PersistedState,
        topology: &Arc<Topology>,
    ) -> core::Bucket<Redis> {
        let (config, hasher) = (&self.config, self.setup.hasher);
        let is_here = |id: &PartitionId| {
            bucket_index(config.schema(), *id, self.layout.workers.len()) == number
        };
        // Give each Bucket its own range of lock tickets.
        let first_ticket = (number as u64) << 48;
        let (id, incarnation, wait) = (self.id, persisted.incarnation, self.lock_wait());
        let mut core =
            core::Bucket::new(id, incarnation, topology.clone(), &[], hasher, first_ticket, wait);
        core.memory.set_slot_map(self.slot_maps[number].clone());
        bucket::configure_core(&mut core, id, &persisted.map, config);
        core.eventual.set_writers(
            persisted.directory().map(Directory::writers).cloned().unwrap_or_default(),
        );
        for partition in in_memory.keys().copied().filter(is_here) {
            core.place(Partition::new(partition, id, incarnation, hasher));
        }
        core.maintenance.stopwatch = Some(self.env.coarse_stopwatch);
        core.maintenance.set_thresholds(&mut core.partitions, self.setup.settings.collections());
        // With a new disk, the groups stay paused until the cluster is formed, because the disk may
        // replace a lost one. A node without peers need not wait.
        if persisted.recovered.is_some() && !persisted.is_formed() && config.nodes().len() > 1 {
            core.participation.pause();
        }
        core.maintenance.backup_bytes_max = config.limits.backup / config.threads.max(1);
        core
    }

    /// Builds the node's handshake message. `seen` is filled in later, for each peer.
    fn hello(&self, persisted: &PersistedState, cores: &Cores) -> Hello {
        let (shared, founding) = (self.config.shared_settings(), self.config.founding_settings());
        let placement = ("placement".to_owned(), persisted.map.placement.to_string());
        Hello {
            // A node without a map must be able to reach nodes of the previous release.
            version: if persisted.is_formed() { persisted.map.version } else { version::OLDEST },
            newest_version: self.env.newest_version,
            cluster: self.config.cluster().to_owned(),
            node: self.id,
            incarnation: persisted.incarnation,
            digest: maps::shared_digest(&self.config, &persisted.map),
            founding_digest: digest(&[&founding[..], &[placement]].concat()),
            formed: persisted.is_formed(),
            unverified: cores.unverified.iter().copied().collect(),
            seen: LastSeen::default(),
            nonce: 0,
            settings: [shared, founding].concat(),
            cluster_id: persisted.directory().map(Directory::cluster_id).unwrap_or_default(),
            workers: self.layout.workers.len() as u16,
        }
    }

    /// Starts the actors. They receive each other's addresses later. Also returns the parts of the
    /// ReplicaManager, which starts last.
    fn start(
        &self,
        persisted: PersistedState,
        cores: Cores,
        hello: Hello,
        topology: &Topology,
        log_counts: Arc<LogCounts>,
    ) -> (Actors, (Identity, Replicas, Connector)) {
        let directory = persisted.directory();
        let connector = Connector {
            config: self.file.clone(),
            env: self.env,
            credentials: self.setup.credentials.clone(),
            control: self.layout.control.clone(),
            workers: self.layout.workers.clone(),
            seen: directory.map(Directory::seen).cloned().unwrap_or_default(),
            past: directory.map(Directory::past_incarnations).unwrap_or_default().to_vec(),
        };
        let PersistedState { recovered, record, incarnation, map } = persisted;
        let Cores { cores, logged, in_memory, unverified } = cores;
        let (node, hasher, stop) = (self.id, self.setup.hasher, self.env.stop);
        let factory =
            recovery::Factory { config: self.config.clone(), node, incarnation, hasher, stop };
        let latest = recovered.as_ref().map(|recovered| recovered.directory.latest_replica());
        let replicas = Replicas::new(
            node,
            (logged, in_memory),
            latest,
            unverified,
            &map.placement,
            Box::new(factory),
        );
        let buckets = self.start_buckets(cores);
        let disk = recovered.map(|recovered| {
            recovered.log_summary();
            self.start_disk(recovered, log_counts)
        });

        let workers = (0..self.layout.workers.len())
            .map(|worker| self.start_worker(worker, incarnation, topology))
            .collect();
        (
            Actors { buckets, disk, workers },
            (Identity::new(hello, record, stop), replicas, connector),
        )
    }

    /// Starts the actors that share a worker thread with a Bucket.
    fn start_worker(&self, worker: usize, incarnation: Incarnation, topology: &Topology) -> Worker {
        let (thread, NodeEnv { clock, failpoint, .. }) = (&self.layout.workers[worker], self.env);
        let (hasher, slot_map) = (self.setup.hasher, self.slot_maps[worker].clone());
        let (gather, wait) = (Box::new(Gather { slot_map, hasher }), self.lock_wait());
        let mut transactions =
            Transactions::new(self.id, incarnation, topology.view(), gather, wait)
                .on_worker(worker as u8);
        coordinator::set_partitions(
            &mut transactions,
            topology.placement().clone(),
            &self.config,
            clock(),
            &mut Vec::new(),
        );
        Worker {
            coordinator: thread.start(move || Coordinator::new(transactions, clock, failpoint)),
            locks: thread.start(LockManager::default),
        }
    }

    fn start_buckets(&self, cores: Vec<core::Bucket<Redis>>) -> Vec<Addr<Bucket>> {
        let env = self.env;
        let start = |((thread, core), slot_map): ((&Thread, _), &SlotMap)| {
            let setup = WorkerSetup { slot_map: slot_map.clone(), ..self.setup.clone() };
            thread.start(move || Bucket::new(core, env.clock, setup, env.failpoint))
        };
        self.layout.workers.iter().zip(cores).zip(&self.slot_maps).map(start).collect()
    }

    /// Starts the actors that write to the disk.
    fn start_disk(
        &self,
        recovered: RecoveredState,
        counts: Arc<LogCounts>,
    ) -> (Addr<WalWriter>, Addr<SnapshotStore>) {
        let RecoveredState { directory, log, snapshots, .. } = recovered;
        let (NodeEnv { stop, failpoint, stopwatch, .. }, hasher) = (self.env, self.setup.hasher);
        let ThreadLayout { log: log_thread, files, syncers, .. } = self.layout.clone();
        (
            log_thread.start(move || {
                WalWriter::new(log, directory, counts, syncers, stopwatch, stop, failpoint)
            }),
            files.start(move || SnapshotStore::new(snapshots, hasher, stop, failpoint)),
        )
    }

    fn start_watchdog(&self, router: Arc<Router>, counts: Arc<LogCounts>) {
        let ThreadLayout { workers, log, control, .. } = self.layout.clone();
        let timeout = self.config.replication.election_timeout;
        let stop = self.env.stop;
        control.spawn(move || watchdog::run(router, workers, log, counts, timeout, stop));
    }

    /// Sends the router to every actor. Mailboxes preserve order, so each actor has the router
    /// before it receives anything from another node.
    fn wire(
        &self,
        actors: &Actors,
        users: &Addr<UserStore>,
        console: &Addr<Console>,
        barrier: Barrier,
        router: &Arc<Router>,
    ) {
        let Actors { buckets, disk, workers } = actors;
        let log = disk.as_ref().map(|(log, _)| log);
        let snapshot_store = disk.as_ref().map(|(_, snapshot_store)| snapshot_store);
        if let Some(log) = log {
            log.do_send(disk::Wire(router.buckets.clone(), router.snapshot_store.clone()));
        }
        if let Some(snapshot_store) = snapshot_store {
            snapshot_store.do_send(snapshot_store::Wire(router.clone()));
        }
        let routers: Vec<_> = (0..workers.len()).map(|index| router.for_worker(index)).collect();
        for (index, (router, worker)) in routers.iter().zip(workers).enumerate() {
            let handle = |log: &Addr<WalWriter>| {
                disk::WalHandle::new(log.clone(), index, &router.map(), self.env.stop)
            };
            buckets[index].do_send(bucket::Wire {
                router: router.clone(),
                index,
                log: log.map(handle),
            });
            worker.locks.do_send(lock_manager::Wire(router.clone()));
        }
        users.do_send(users::Wire(router.clone()));
        console.do_send(console::Wire(router.clone()));
        if let Some(actor) = &router.sentinel {
            let links = router.clone();
            let send = move |node, report| links.send_to_link(node, Packet::Available(report));
            actor.do_send(sentinel::Wire(router.buckets.clone(), Box::new(send)));
        }
        let mut barrier = Some(barrier);
        for (router, worker) in routers.into_iter().zip(workers) {
            worker.coordinator.do_send(coordinator::Wire(router, barrier.take()));
        }
    }
}
