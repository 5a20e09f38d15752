//! The state that a worker thread's Sessions share with its Bucket. It is confined to that thread
//! and needs no locks.
//!
//! The state includes the registry of the thread's clients. A command about all clients of a node
//! queries every Bucket, and each answers from its own registry ([`WorkerState::query`]). This file
//! holds the thread's settings and its view of the node. The submodules hold the per-client state.

mod blocked;
mod clients;
mod logins;
mod monitors;
mod output;
mod pause;
mod pubsub;
mod scripts;
mod slow;
mod stats;
mod tracking;
mod workload;

pub use self::blocked::{BlockedWaker, LeaderTenure, WakeReason};
pub use self::clients::{ClientEntry, ClientRegistration, Signal};
pub use self::monitors::{Feed, MONITOR_QUEUE};
pub use self::output::OutputBuffer;
pub use self::scripts::ScriptTxnResult;
pub use self::stats::SessionStats;

use self::blocked::BlockedClients;
use self::clients::Clients;
use self::logins::{Login, Logins};
use self::monitors::Monitors;
use self::output::OutputLimit;
use self::pause::{Pause, Pauses};
use self::pubsub::PubSubState;
use self::scripts::Scripts;
use self::slow::SlowCommands;
use self::stats::RequestStats;
use self::tracking::Trackers;

use crate::actors::bucket::{Bucket, TICK};
use crate::actors::metrics::Metrics;
use crate::actors::node_memory::NodeMemory;
use crate::actors::router::Router;
use crate::actors::runner::RunnerPool;
use crate::actors::session::ClientBudgets;
use crate::actors::submission::SubmissionQueue;
use crate::actors::users;
use crate::metrics::Counters;
use crate::net::credentials::LatestCredentials;
use actix::Addr;
use log::LevelFilter;
use quorate_acl::users::Users;
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex, TableSet};
use quorate_batch::admission::ClientAllowance;
use quorate_cluster::availability::{AvailabilityEvent, HostSet};
use quorate_cluster::barrier::Readiness;
use quorate_cluster::slots::SlotMap;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::client::Client;
use quorate_commands::node_query::{ShutdownMode, WorkerRequest, WorkerResponse};
use quorate_commands::settings::Settings;
use quorate_commands::spec::{STREAM_BLOCKS, Spec};
use quorate_commands::stats::NodeStats;
use quorate_config::{Config, Durability, Limits, Node, Service};
use quorate_console::workload::KeySketch;
use quorate_scripting::ScriptLimits;
use quorate_store::stream::BlockSize;
use quorate_store::tables::KeyHasher;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The configuration and shared handles that each worker thread starts with.
#[derive(Clone, Debug)]
pub struct WorkerSetup {
    /// The mapping from each table's slots to partitions.
    pub slot_map: SlotMap,
    /// The hash function for keys.
    pub hasher: KeyHasher,
    /// The limits at startup. [`WorkerState::limits`] has the ones that SIGHUP can change.
    pub limits: Limits,
    /// The values that `CONFIG GET` returns at startup.
    pub settings: Settings,
    /// Reads the wall clock and the monotonic clock.
    pub clock: fn() -> Now,
    /// The clock readings at node startup.
    pub begun: Now,
    /// The number of clients connected to the node.
    pub connected: Arc<AtomicUsize>,
    /// The maximum number of clients.
    pub clients_max: Arc<AtomicUsize>,
    /// The id of the next slow log entry on this node.
    pub slow: Arc<AtomicU64>,
    /// The memory usage of the node's tables, as last measured by its Buckets.
    pub memory: Arc<NodeMemory>,
    /// The limits on the large requests and replies that the node holds at once.
    pub budgets: Arc<ClientBudgets>,
    /// Whether each partition has a log.
    pub logged: Arc<[bool]>,
    /// The partition that stores scripts, functions and ACL users.
    pub catalog: PartitionId,
    /// The number of times that the leases of this node's script caches were revoked.
    pub revocations: Arc<AtomicU64>,
    /// The resource limits of scripts.
    pub scripts: ScriptLimits,
    /// The random key of Lua's hash.
    pub lua_seed: u64,
    /// The threads for long-running scripts.
    pub runners: RunnerPool,
    /// The users at startup.
    pub users: Arc<Users>,
    /// The channel that stops the process. It is closed once the process is stopping.
    pub shutdown: mpsc::Sender<ShutdownMode>,
    /// The node's certificates and secrets.
    pub credentials: LatestCredentials,
    /// Whether the configuration enables any security setting. If so, HTTP requests need
    /// credentials even if the default user has no password.
    pub is_protected: bool,
}

impl WorkerSetup {
    /// Returns a time for measuring durations: the wall clock at startup plus the monotonic time
    /// since then. It never jumps.
    pub fn steady(&self) -> Millis {
        self.steady_at((self.clock)().mono)
    }

    /// Converts a monotonic clock reading to the time scale of [`WorkerSetup::steady`].
    #[inline]
    pub fn steady_at(&self, mono: u64) -> Millis {
        let Now { wall, mono: begun } = self.begun;
        Millis(wall.0.saturating_add(mono.saturating_sub(begun)))
    }
}

/// The state shared by the Sessions and the Bucket of one worker thread.
#[derive(Debug)]
pub struct WorkerState {
    /// The node's router.
    pub router: Arc<Router>,
    /// The startup configuration.
    pub setup: WorkerSetup,
    /// The counters of this thread's Sessions.
    pub counters: RefCell<Counters>,
    /// The queue of batches for this thread's Bucket.
    pub submissions: SubmissionQueue,
    /// The scripting state.
    pub scripts: Scripts,
    /// This thread's Bucket.
    pub bucket: Addr<Bucket>,
    /// The destination index of this thread's Bucket in the router.
    own: usize,
    /// The cached value of [`WorkerSetup::steady`].
    now: Cell<Millis>,
    /// The actor that provides node-wide statistics.
    pub metrics: RefCell<Option<Addr<Metrics>>>,
    readiness: RefCell<Readiness>,
    stats: RefCell<Arc<NodeStats>>,
    clients: Clients,
    logins: Logins,
    blocked: BlockedClients,
    command_stats: RequestStats,
    /// An instant and the corresponding microseconds since the Unix epoch, from which `micros`
    /// extrapolates the wall-clock time.
    anchor: Cell<(Instant, u64)>,
    pauses: Pauses,
    /// The time of the last warning about an HTTP request on the Redis port.
    http_warned: Cell<Option<Millis>>,
    /// The client hosts that this thread has reported to the Sentinel actor.
    hosts: Cell<HostSet>,
    monitors: Monitors,
    pubsub: PubSubState,
    trackers: Trackers,
    slow: SlowCommands,
    hot_keys: RefCell<KeySketch>,
    thresholds: Cell<Thresholds>,
    limits: Cell<Limits>,
    /// The tables that have no memory left on this node, according to this thread's Bucket.
    pub full_tables: Cell<TableSet>,
    /// The number of changes to the settings. Sessions use it as a version, to detect that they
    /// must reload their limits.
    changes: Cell<u64>,
    routes: RefCell<Routes>,
}

/// The cached destination of each partition, valid for one topology epoch.
#[derive(Debug)]
struct Routes {
    epoch: u64,
    of: Vec<u16>,
}

/// The minimum interval between warnings about HTTP requests on the Redis port, in ms.
const HTTP_WARNING_MS: u64 = 60_000;

/// Parsed settings that are read often. `slow` and `spike` are in microseconds.
#[derive(Clone, Copy, Debug)]
struct Thresholds {
    slow: Option<u64>,
    slow_len: usize,
    spike: Option<u64>,
    tracks_latency: bool,
    idle: Duration,
    stream_block: BlockSize,
}

impl WorkerState {
    /// Creates the state of a worker thread. The node starts out waiting for its peers. The caller
    /// must then call [`WorkerState::configure`].
    pub fn new(router: Arc<Router>, bucket: Addr<Bucket>, setup: WorkerSetup) -> Rc<WorkerState> {
        let own = router.buckets.iter().position(|one| *one == bucket).unwrap_or(usize::MAX);
        let wall = (setup.clock)().wall;
        let now = Cell::new(setup.steady());
        let anchor = Cell::new((Instant::now(), wall.0.saturating_mul(1000)));
        let missing = router.peers.keys().copied().collect();
        let thresholds = Thresholds::of(&setup.settings, &setup.limits);
        let pubsub = PubSubState::new(&router, own, &setup);
        let trackers = Trackers::new(setup.hasher.hash(b"tracked"), router.peers.keys().copied());
        let routes = Routes { epoch: router.topology.epoch(), of: router.routes().collect() };
        let hot_keys = RefCell::new(KeySketch::new(wall.0.rotate_left(16) ^ own as u64));
        Rc::new(WorkerState {
            router,
            scripts: Scripts::new(&setup),
            logins: Logins::new(setup.users.clone()),
            limits: Cell::new(setup.limits),
            setup,
            submissions: SubmissionQueue::default(),
            bucket,
            own,
            now,
            counters: RefCell::default(),
            metrics: RefCell::default(),
            readiness: RefCell::new(Readiness::Waiting(missing)),
            stats: RefCell::default(),
            clients: Clients::default(),
            blocked: BlockedClients::default(),
            command_stats: RequestStats::default(),
            anchor,
            pauses: Pauses::default(),
            http_warned: Cell::default(),
            hosts: Cell::default(),
            monitors: Monitors::default(),
            pubsub,
            trackers,
            slow: SlowCommands::default(),
            hot_keys,
            thresholds: Cell::new(thresholds),
            full_tables: Cell::default(),
            changes: Cell::new(1),
            routes: RefCell::new(routes),
        })
    }

    /// Refreshes the cached routes if the topology has changed.
    #[inline]
    pub fn refresh_routes(&self) {
        let epoch = self.router.topology.epoch();
        let mut routes = self.routes.borrow_mut();
        if routes.epoch != epoch {
            *routes = Routes { epoch, of: self.router.routes().collect() };
        }
    }

    /// Returns the cached destination of a partition.
    #[inline(always)]
    pub fn route(&self, partition: PartitionId) -> u16 {
        self.routes.borrow().of[partition.index()]
    }

    /// Returns the memory that each connection may currently use without a share of a budget.
    pub fn allowance(&self) -> ClientAllowance {
        self.setup.budgets.sizes.allowance(self.setup.connected.load(Ordering::Relaxed))
    }

    /// Returns the destination index of this thread's Bucket.
    pub fn own(&self) -> usize {
        self.own
    }

    /// Returns whether a destination is this thread's Bucket.
    #[inline]
    pub fn is_own(&self, destination: usize) -> bool {
        destination == self.own
    }

    /// Returns the cached value of [`WorkerSetup::steady`], which is at most one tick old.
    #[inline]
    pub fn now(&self) -> Millis {
        self.now.get()
    }

    /// Updates the cached time.
    #[inline]
    pub fn set_now(&self, now: Millis) {
        self.now.set(now);
    }

    /// Returns the wall-clock time at `moment`, in microseconds. The node's clock has millisecond
    /// resolution, so the value is extrapolated from the last anchor.
    pub fn micros(&self, moment: Instant) -> u64 {
        let (anchor, micros) = self.anchor.get();
        micros.saturating_add(moment.saturating_duration_since(anchor).as_micros() as u64)
    }

    /// Resets the anchor if the extrapolated time differs from the wall clock, which may have been
    /// set.
    fn sync_anchor(&self, now: Millis) {
        let moment = Instant::now();
        if (self.micros(moment) / 1000).abs_diff(now.0) > 1 {
            self.anchor.set((moment, now.0.saturating_mul(1000)));
        }
    }

    /// Returns whether a table is strong and replicated.
    pub fn needs_quorum(&self, table: TableIndex) -> bool {
        let slot_map = &self.setup.slot_map;
        !slot_map.is_eventual(table)
            && self.router.is_replicated(slot_map.partition_of_key(table, b""))
    }

    /// Returns whether the node is serving.
    #[inline]
    pub fn serves(&self) -> bool {
        *self.readiness.borrow() == Readiness::Formed
    }

    /// Returns the node's readiness, including the nodes that it is waiting for.
    pub fn readiness(&self) -> Readiness {
        self.readiness.borrow().clone()
    }

    /// Updates the node's readiness.
    pub fn set_readiness(&self, readiness: Readiness) {
        if readiness == Readiness::Formed {
            self.router.users.do_send(users::Formed);
            self.router.notify_sentinel(AvailabilityEvent::Formed);
        }
        self.readiness.replace(readiness);
    }

    /// Returns the latest node statistics and settings.
    pub fn stats(&self) -> Arc<NodeStats> {
        self.stats.borrow().clone()
    }

    /// Updates the node statistics, but keeps this thread's settings.
    pub fn set_stats(&self, stats: &NodeStats) {
        let stats = self.with_settings(stats);
        self.stats.replace(Arc::new(stats));
    }

    /// Returns a copy of `stats` with this thread's settings and time of the last `SAVE`.
    pub fn with_settings(&self, stats: &NodeStats) -> NodeStats {
        let own = self.stats.borrow();
        NodeStats { settings: own.settings.clone(), saved_at: own.saved_at, ..stats.clone() }
    }

    /// Answers a node-wide query for this thread's clients.
    pub fn query(&self, query: WorkerRequest) -> WorkerResponse {
        match query {
            WorkerRequest::Clients => WorkerResponse::Clients(self.clients.list()),
            WorkerRequest::Kill(selection) => WorkerResponse::Count(self.clients.kill(&selection)),
            WorkerRequest::Unblock { client, by_error } => {
                WorkerResponse::Count(u64::from(self.unblock(client, by_error)))
            }
            WorkerRequest::Pause { until, writes_only } => {
                self.pauses.begin(Pause { until, writes_only }, self.setup.steady());
                WorkerResponse::Done
            }
            WorkerRequest::Unpause => {
                self.pauses.end();
                WorkerResponse::Done
            }
            WorkerRequest::ReleaseMemory => {
                quorate_sys::memory::release_free_memory();
                WorkerResponse::Done
            }
            WorkerRequest::SlowLog => WorkerResponse::SlowLog(self.slow.rounds.borrow().entries()),
            WorkerRequest::ResetSlowLog => {
                self.slow.clear_log();
                WorkerResponse::Done
            }
            WorkerRequest::Spikes => WorkerResponse::Spikes(self.slow.events.borrow().all()),
            WorkerRequest::ResetSpikes(events) => {
                WorkerResponse::Count(self.slow.events.borrow_mut().reset(&events))
            }
            WorkerRequest::ResetCounters => {
                self.command_stats.reset(*self.counters.borrow());
                WorkerResponse::Done
            }
            WorkerRequest::Saved(at) => {
                let mut stats = self.stats.borrow_mut();
                let stats = Arc::make_mut(&mut stats);
                stats.saved_at = stats.saved_at.max(at);
                WorkerResponse::Done
            }
            // The Bucket handles these itself.
            WorkerRequest::SetActiveExpiry(_)
            | WorkerRequest::SetLeader(..)
            | WorkerRequest::Snapshot => WorkerResponse::Done,
        }
    }

    /// Puts settings and limits into force on this thread.
    pub fn configure(&self, settings: Settings, limits: Limits) {
        let stats = NodeStats { settings, ..NodeStats::clone(&self.stats.borrow()) };
        let settings = &stats.settings;
        let thresholds = Thresholds::of(settings, &limits);
        self.limits.set(limits);
        self.thresholds.set(thresholds);
        self.scripts.evaluator.borrow_mut().set_thresholds(settings.collections());
        self.pubsub.unread.set(unread_limit(settings));
        self.pubsub.events.set(settings.events());
        self.trackers.keys_max.set(settings.size("tracking-table-max-keys"));
        self.shrink_tracked_keys();
        self.setup.clients_max.store(settings.size("maxclients"), Ordering::Relaxed);
        if thresholds.slow_len == 0 {
            self.slow.clear_log();
        }
        self.stats.replace(Arc::new(stats));
        self.changes.set(self.changes.get() + 1);
    }

    /// Returns the limits of the node's configuration, as of the last SIGHUP.
    #[inline]
    pub fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Returns the number of changes to the settings. Sessions use it as a version, to detect that
    /// they must reload their limits.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Returns a copy of a stream command's arguments with this node's stream block size added, so
    /// that the size travels with the operation. Returns `None` if the command does not need it.
    pub fn with_block_size(&self, spec: &Spec, argv: Argv<'_>) -> Option<ArgvBuf> {
        let size = self.thresholds.get().stream_block;
        (spec.flags & STREAM_BLOCKS != 0).then(|| quorate_commands::with_block_size(argv, size))?
    }

    /// Reports the host of a data connection to the Sentinel actor, unless it is already known.
    pub fn report_host(&self, client: &Client) {
        let hosts = self.hosts.get().union(HostSet::of(&client.address));
        if self.hosts.replace(hosts) != hosts {
            self.router.notify_sentinel(AvailabilityEvent::Connected(hosts));
        }
    }

    /// Logs a rate-limited warning that a client has sent an HTTP request to the Redis port.
    pub fn warn_of_http(&self, client: &Client) {
        let now = self.setup.steady();
        let warned = self.http_warned.get();
        if warned.is_none_or(|then| now.0.abs_diff(then.0) >= HTTP_WARNING_MS) {
            self.http_warned.set(Some(now));
            log::warn!(
                target: "session",
                "closing client {} at {}: it sent an HTTP request, possibly a cross-protocol \
                 attack from a web page",
                client.id, client.address
            );
        }
    }

    /// Runs periodic maintenance: refreshes the cached time, ends expired pauses, wakes blocked
    /// clients after a leader change, and closes clients that are idle, do not read or have not
    /// logged in in time.
    pub fn tick(&self, wall: Millis) {
        self.sync_anchor(wall);
        let now = self.setup.steady();
        self.set_now(now);
        self.pauses.expire(now);
        self.check_leaders();
        self.expire_logins();
        self.shrink_tracked_keys();
        self.finish_gathering();
        self.hot_keys.borrow_mut().advance(TICK.as_millis() as u64);
        let idle = self.thresholds.get().idle.as_millis() as u64;
        let unread = self.limits().output_timeout.as_millis() as u64;
        let (pressure, allowance) = (self.setup.memory.pressure(), self.allowance());
        let unread = |unsent| pressure.unread_ms(unsent, &allowance, unread);
        self.clients.close_timed_out(now, idle, unread);
    }
}

impl Thresholds {
    fn of(settings: &Settings, limits: &Limits) -> Thresholds {
        let slow = settings.number("slowlog-log-slower-than");
        let spike = settings.number("latency-monitor-threshold");
        let idle = Duration::from_secs(settings.size("timeout") as u64);
        // `timeout` is in whole seconds. Unless it was changed, keep the millisecond precision of
        // cluster.yaml.
        let idle = if idle.as_secs() == limits.idle.as_millis().div_ceil(1000) as u64 {
            limits.idle
        } else {
            idle
        };
        Thresholds {
            slow: u64::try_from(slow).ok(),
            slow_len: settings.size("slowlog-max-len"),
            spike: (spike > 0).then_some(spike as u64 * 1000),
            tracks_latency: settings.tracks_latency(),
            idle,
            stream_block: settings.collections().stream_block(),
        }
    }
}

/// Returns the output buffer limits for subscribers.
fn unread_limit(settings: &Settings) -> OutputLimit {
    let [hard, soft, seconds] = settings.pubsub_output_limits();
    OutputLimit { hard, soft, soft_ms: seconds as u64 * 1000 }
}

/// Returns the node's configured `CONFIG` settings, without overrides.
pub(super) fn settings(config: &Config, node: &Node) -> Settings {
    let (mut settings, limits) = (Settings::default(), &config.limits);
    // Like INFO, these describe table 0.
    let (appendonly, appendfsync) =
        match config.table(TableIndex::default()).class.of_keys().durability {
            Durability::Sync => ("yes", "always"),
            Durability::Interval => ("yes", "everysec"),
            Durability::None => ("no", "everysec"),
        };
    settings.init("appendonly", appendonly.to_owned());
    settings.init("appendfsync", appendfsync.to_owned());
    settings.init("bind", config.bind(node, Service::Client).0);
    if let Some(socket) = &config.unix_socket {
        settings.init("unixsocket", socket.path(node.id));
    }
    settings.init("port", node.client.to_string());
    settings.init("dir", config.data_dir(node.id).display().to_string());
    let level = match log::max_level() {
        LevelFilter::Off => "nothing",
        LevelFilter::Error | LevelFilter::Warn => "warning",
        LevelFilter::Info => "notice",
        LevelFilter::Debug | LevelFilter::Trace => "debug",
    };
    settings.init("loglevel", level.to_owned());
    settings.init("maxclients", limits.connections.to_string());
    settings.limit_clients(limits.connections_max);
    settings.set_available_memory(config.node_memory);
    settings.init("maxmemory", limits.memory.to_string());
    settings.init("maxmemory-policy", config.eviction.name().to_owned());
    for table in config.tables() {
        let index = table.index;
        settings.init(&format!("maxmemory.{index}"), table.memory.to_string());
        if table.class.is_eventual() {
            settings.forbid_eviction(index);
        } else if let Some(policy) = table.eviction {
            settings.init(&format!("maxmemory-policy.{index}"), policy.name().to_owned());
        }
    }
    settings.init("proto-max-bulk-len", limits.value.to_string());
    settings.init("client-query-buffer-limit", limits.query_buffer.to_string());
    settings.init("timeout", limits.idle.as_millis().div_ceil(1000).to_string());
    for (name, value) in &config.settings {
        if let Some(Ok((name, value))) = settings.check(name, value) {
            settings.init(name, value);
        }
    }
    settings
}
