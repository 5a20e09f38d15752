//! The configuration that each worker thread starts with.

use crate::actors::budgets::ClientBudgets;
use crate::actors::governor::NodeMemory;
use crate::actors::long_scripts::LongScripts;
use crate::net::credentials::LatestCredentials;
use log::LevelFilter;
use quorate_acl::users::Users;
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex};
use quorate_batch::admission::ClientAllowance;
use quorate_cluster::slots::SlotMap;
use quorate_commands::node_query::ShutdownMode;
use quorate_commands::plan::RoutingContext;
use quorate_commands::settings::Settings;
use quorate_config::{Config, Durability, Limits, Node, Service};
use quorate_scripting::ScriptLimits;
use quorate_store::tables::KeyHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use tokio::sync::mpsc;

/// The configuration and shared handles that each worker thread starts with.
#[derive(Clone, Debug)]
pub struct WorkerSetup {
    /// The mapping from each table's slots to partitions. Each worker thread has its own copy.
    pub slot_map: SlotMap,
    /// The hash function for keys.
    pub hasher: KeyHasher,
    /// The limits at startup. [`super::NodeView::limits`] has the ones that SIGHUP can change.
    pub limits: Limits,
    /// The values that `CONFIG GET` returns at startup.
    pub settings: Settings,
    /// Reads the wall clock and the monotonic clock.
    pub clock: fn() -> Now,
    /// Returns the CPU time of the calling thread in ms, if the platform reports it.
    pub thread_cpu_ms: fn() -> Option<u64>,
    /// The clock readings at node startup.
    pub begun: Now,
    /// The number of clients connected to the node.
    pub connected: Arc<AtomicUsize>,
    /// The maximum number of clients.
    pub clients_max: Arc<AtomicUsize>,
    /// The id of the next slow log entry on this node.
    pub slow: Arc<AtomicU64>,
    /// The node's memory counters.
    pub memory: Arc<NodeMemory>,
    /// The limits on the large requests and replies that the node holds at once.
    pub budgets: Arc<ClientBudgets>,
    /// The partition that stores scripts, functions and ACL users.
    pub catalog: PartitionId,
    /// The number of times that the leases of this node's script caches were revoked.
    pub revocations: Arc<AtomicU64>,
    /// The resource limits of scripts.
    pub scripts: ScriptLimits,
    /// The random key of Lua's hash.
    pub lua_seed: u64,
    /// The node's permits for long scripts, and the list of running scripts.
    pub long_scripts: LongScripts,
    /// The users at startup.
    pub users: Arc<Users>,
    /// The channel that stops the process. It is closed once the process is stopping.
    pub shutdown: mpsc::Sender<ShutdownMode>,
    /// The node's certificates and secrets.
    pub credentials: LatestCredentials,
    /// Whether the configuration enables any security setting. If so, HTTP requests need
    /// credentials even if the default user has no password.
    pub is_protected: bool,
    /// The version whose commands are available without an upgrade being finalized. A cluster that stores nothing
    /// cannot record one, and has no files that an older release must be able to read.
    pub ungated_version: u32,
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

    /// Returns the memory that each connection may currently use without a share of a budget.
    pub fn allowance(&self) -> ClientAllowance {
        self.budgets.sizes.allowance(self.connected.load(Ordering::Relaxed))
    }

    /// Returns the most bytes of scripts that the catalog stores.
    pub fn scripts_bytes_max(&self) -> usize {
        self.memory.node.part(64).min(128 << 20)
    }

    /// Returns the routing context for commands on a table.
    pub fn routing_context(&self, table: TableIndex, resp3: bool) -> RoutingContext<'_> {
        let WorkerSetup { slot_map, hasher, limits, .. } = self;
        RoutingContext { slot_map, hasher: *hasher, table, resp3, key_bytes_max: limits.key }
    }
}

/// Returns the node's configured `CONFIG` settings, without overrides.
pub fn settings(config: &Config, node: &Node) -> Settings {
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
    settings.init("maxmemory-policy", config.schema().eviction.name().to_owned());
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
