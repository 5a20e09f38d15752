//! The state that a worker thread's Sessions (one per client) share with its Bucket (the owner of
//! its partitions). It is confined to that thread and needs no locks.
//!
//! [`WorkerState`] is a set of parts, each of which owns its state. Callers use a part directly, as
//! in `worker.pauses.poll(context)`. No part refers back to the whole, so dropping the last Session
//! and the Bucket frees everything. The methods in this file mostly handle events that concern
//! several parts.
//!
//! A command about all clients of a node queries every Bucket, and each answers for its own thread
//! ([`WorkerState::query`]).

mod audit;
mod backlog;
mod blocked;
mod clients;
mod clock;
mod handover;
mod login;
mod logins;
mod monitors;
mod node_view;
mod pause;
mod pubsub;
mod routes;
mod scripts;
mod setup;
mod slow;
mod stats;
mod timeouts;
mod tracking;
mod waker;
mod workload;

pub use self::clients::output::OutputBuffer;
pub use self::clients::{ClientEntry, Signal};
pub use self::clock::TICK;
pub use self::handover::hand_over_clients;
pub use self::monitors::MONITOR_QUEUE;
pub use self::scripts::{ScriptClient, ScriptTxnResult};
pub use self::setup::{WorkerSetup, settings};
pub use self::waker::{BlockedWaker, WakeReason};

use self::audit::AuditWriter;
use self::blocked::BlockedClients;
use self::clients::Clients;
use self::clients::output::Outputs;
use self::clock::WorkerClock;
use self::logins::Logins;
use self::monitors::Monitors;
use self::node_view::NodeView;
use self::pause::{Pause, Pauses};
use self::pubsub::PubSub;
use self::routes::Routes;
use self::scripts::Scripts;
use self::slow::SlowCommands;
use self::stats::Statistics;
use self::tracking::{Trackers, Tracking};
use self::workload::{HotKeys, client_summary, slow_command};
use crate::actors::messages::bucket::BucketAddress;
use crate::actors::messages::metrics::MetricsAddress;
use crate::actors::messages::report::SessionStats;
use crate::actors::router::Router;
use crate::actors::submission::SubmissionQueue;
use crate::metrics::Counters;
use quorate_base::archive::ClusterRole;
use quorate_base::ids::{NodeId, PartitionId, TableIndex, TableSet};
use quorate_base::partition_map::PartitionMap;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::retry::WaitLimits;
use quorate_cluster::barrier::Hello;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::tables::TablePhase;
use quorate_cluster::presence::Period;
use quorate_commands::client::Client;
use quorate_commands::node_query::{WorkerRequest, WorkerResponse};
use quorate_commands::settings::Settings;
use quorate_config::Limits;
use quorate_console::workload::{LISTED_MAX, NodeWorkload};
use quorate_proxy::protocol::PROBE_NAME;
use quorate_pubsub::WorkerId;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;

/// The number of permits in [`WorkerState::node_queries`].
const NODE_QUERIES_MAX: usize = 2;

/// The state shared by the Sessions and the Bucket of one worker thread.
#[derive(Debug)]
pub struct WorkerState {
    /// The node's router.
    pub router: Arc<Router>,
    /// The startup configuration.
    pub setup: WorkerSetup,
    /// This thread's Bucket.
    pub bucket: BucketAddress,
    /// The queue of batches for this thread's Bucket.
    pub submissions: SubmissionQueue,
    /// The actor that provides node-wide statistics.
    pub metrics: RefCell<Option<MetricsAddress>>,
    /// The tables that have no memory left on this node, according to this thread's Bucket.
    pub full_tables: Cell<TableSet>,
    /// Whether each partition has a log, unless it is in memory and moving.
    logged: RefCell<PartitionMap<bool>>,
    /// The last revision of the cluster map in which each table was closed, or 0.
    pub closed_at: RefCell<[u64; quorate_base::ids::TABLES]>,
    /// The layout of the tables to which this thread routes.
    pub layout: Cell<u64>,
    /// Limits the concurrent commands such as `INFO` and `CLIENT LIST`. Each collects data from all
    /// threads.
    pub node_queries: Semaphore,
    /// The cached time.
    pub clock: WorkerClock,
    /// The cached routes.
    pub routes: Routes,
    /// The node's readiness, statistics and settings.
    pub node: NodeView,
    /// The registry of this thread's clients.
    pub clients: Rc<Clients>,
    /// The state that the clients' output buffers share.
    pub outputs: Rc<Outputs>,
    /// The users, and the clients' logins.
    pub logins: Logins,
    /// The writer of audit records.
    pub audit: Rc<AuditWriter>,
    /// The clients that wait in a command such as `BLPOP`.
    pub blocked: BlockedClients,
    /// `CLIENT PAUSE`.
    pub pauses: Pauses,
    /// `MONITOR`.
    pub monitors: Monitors,
    /// Subscriptions and published messages.
    pub pubsub: PubSub,
    trackers: Trackers,
    /// The Lua evaluator and the script caches.
    pub scripts: Scripts,
    /// The counts of commands and errors.
    pub statistics: Statistics,
    /// `SLOWLOG` and `LATENCY`.
    pub slow: SlowCommands,
    /// The most accessed keys.
    pub hot_keys: HotKeys,
}

/// A guard that removes a client from the thread when its Session ends.
#[derive(Debug)]
pub struct ClientRegistration {
    worker: Rc<WorkerState>,
    client: u64,
    /// The client's entry.
    pub entry: Rc<ClientEntry>,
}

impl WorkerState {
    /// Creates the state of the worker thread with the index `own`. The caller must then call
    /// [`WorkerState::configure`].
    pub fn new(router: Arc<Router>, own: usize, setup: WorkerSetup) -> Rc<WorkerState> {
        let (bucket, wall) = (router.buckets[own].clone(), (setup.clock)().wall);
        let id = WorkerId { node: router.node, worker: own as u16 };
        let (shared_setup, clients) = (Rc::new(setup.clone()), Rc::new(Clients::default()));
        let outputs = Rc::new(Outputs::new(shared_setup.clone(), &clients, router.buckets.len()));
        let audit = AuditWriter::new(router.clone(), setup.clock);
        Rc::new(WorkerState {
            submissions: SubmissionQueue::default(),
            metrics: RefCell::default(),
            full_tables: Cell::default(),
            logged: RefCell::new(logged_partitions(&router.map())),
            closed_at: RefCell::default(),
            layout: Cell::new(router.map().schema.layout()),
            node_queries: Semaphore::new(NODE_QUERIES_MAX),
            clock: WorkerClock::new(wall, setup.steady()),
            routes: Routes::new(router.clone(), own),
            node: NodeView::new(router.clone(), &setup),
            logins: Logins::new(router.clone(), shared_setup, clients.clone(), audit.clone()),
            audit,
            blocked: BlockedClients::new(router.clone(), clients.clone(), id.worker),
            pauses: Pauses::default(),
            monitors: Monitors::new(router.clone(), setup.clock),
            pubsub: PubSub::new(router.clone(), bucket.clone(), id.worker, &setup, outputs.clone()),
            trackers: Trackers::new(setup.hasher.digest(b"tracked"), router.other_nodes()),
            scripts: Scripts::new(&setup, id),
            statistics: Statistics::default(),
            slow: SlowCommands::new(setup.clock, setup.slow.clone()),
            hot_keys: HotKeys::new(wall.0.rotate_left(16) ^ own as u64),
            router,
            setup,
            bucket,
            clients,
            outputs,
        })
    }

    /// Returns the part that implements `CLIENT TRACKING`.
    #[inline]
    pub fn tracking(&self) -> Tracking<'_> {
        let WorkerState { trackers, pubsub, clients, clock, router, .. } = self;
        Tracking { trackers, pubsub, registry: clients, clock, router }
    }

    /// Puts settings and limits into force on this thread.
    pub fn configure(&self, settings: Settings, limits: Limits) {
        self.setup.clients_max.store(settings.size("maxclients"), Ordering::Relaxed);
        self.outputs.configure(&settings);
        self.logins.configure(&settings, limits);
        self.pubsub.configure(&settings);
        self.tracking().configure(&settings);
        self.scripts.configure(&settings);
        self.statistics.configure(&settings);
        self.slow.configure(&settings);
        self.node.configure(settings, limits);
    }

    /// Adapts this thread to a new cluster map.
    pub fn set_map(&self, map: &ClusterMap) {
        let (before, now) = (self.node.replace_role(map.role), map.role);
        if before.role.is_primary() && !now.role.is_primary() {
            // Clients look for the new primary only when their connections close.
            self.clients.close_all();
        } else if before.role == ClusterRole::Primary && now.role == ClusterRole::Migrating {
            // A waiting `BLPOP` would otherwise take the first element that the follower copies.
            self.blocked.unblock_all();
        } else if before.role == ClusterRole::Restoring && before != now {
            // A stalled `admin promote` would go on deleting keys.
            self.clients.for_each(|client| {
                if client.info.borrow().is_writable {
                    client.signal.kill()
                }
            });
        }
        self.setup.slot_map.assign(
            &map.schema,
            map.closed_tables(),
            map.version.max(self.setup.ungated_version),
        );
        self.logged.replace(logged_partitions(map));
        self.layout.set(map.schema.layout());
        self.blocked.notify_leader_change();
        for table in map.closed_tables().iter() {
            self.closed_at.borrow_mut()[table.index()] = map.revision;
        }
        let change = map.table_change.as_ref().filter(|change| !change.closed.is_empty());
        if change.is_some_and(|change| change.phase == TablePhase::Closing) {
            self.clients.mark_requests(self.setup.steady());
        }
    }

    /// Returns the configured limits on a command's waits.
    pub fn wait_limits(&self) -> WaitLimits {
        WaitLimits { leader: self.node.limits().failover_wait, locks: self.setup.limits.lock_wait }
    }

    /// Returns whether a command that began at `begun` may be planned again after a split or merge.
    pub fn may_plan_again(&self, begun: tokio::time::Instant) -> bool {
        self.wait_limits().may_plan_again(begun.elapsed())
    }

    /// Returns whether every write to a table is logged, so that it can have a receipt.
    pub fn has_receipts(&self, table: TableIndex) -> bool {
        let first = self.setup.slot_map.stored(table).first();
        self.router.map().schema.class_of(first).is_some_and(|class| class.has_receipts())
    }

    /// Returns whether a partition's storage class has a log.
    pub fn is_logged(&self, id: PartitionId) -> bool {
        self.logged.borrow().get(id).copied().unwrap_or(true)
    }

    /// Closes the connections from before each absence of this node, once they have sent the
    /// replies of the requests that they have started. Runs until the process exits.
    pub async fn close_after_absences(self: Rc<WorkerState>) {
        let mut periods = self.router.gate.watch();
        while periods.changed().await.is_ok() {
            self.clients.for_each(|entry| self.close_if_outdated(entry));
        }
    }

    fn close_if_outdated(&self, entry: &ClientEntry) {
        if self.router.gate.closes(entry.connected_in) {
            entry.signal.raise();
        }
    }

    /// Registers a new Session, whose client may have connected as early as in `period`.
    pub fn register(self: &Rc<WorkerState>, client: &Client, period: Period) -> ClientRegistration {
        let entry = self.clients.add(client, period);
        self.close_if_outdated(&entry);
        ClientRegistration { worker: self.clone(), client: client.id, entry }
    }

    /// Returns whether a table is strong and replicated.
    pub fn needs_quorum(&self, table: TableIndex) -> bool {
        // The first partition may be the catalog, which can have more replicas than its class.
        let slot_map = &self.setup.slot_map;
        !slot_map.is_eventual(table)
            && self.router.is_replicated(slot_map.partitions_of(table).last())
    }

    /// Runs periodic maintenance: refreshes the cached time, ends expired pauses, and wakes blocked
    /// clients after a leader change.
    pub fn tick(&self) {
        self.clock.sync_anchor(self.setup.clock);
        let now = self.setup.steady();
        self.clock.set_now(now);
        self.pauses.expire(now);
        self.blocked.check_leaders();
        self.audit.tick();
        self.tracking().shrink();
        self.tracking().finish_gathering();
        self.hot_keys.tick();
        self.node.expire_hosts();
        self.pubsub.catch_up();
        self.outputs.memory.enforce();
    }

    /// Handles a member to which there has been no link yet. It may change keys without notice.
    pub fn on_node_added(&self, node: NodeId) {
        self.tracking().set_unreachable(node, true);
    }

    /// Handles a new link to a node.
    pub fn on_node_up(&self, hello: &Hello) {
        self.node.set_linked(hello.node, true);
        self.blocked.relinked(hello.node);
        self.logins.extend_grace();
        self.tracking().set_unreachable(hello.node, false);
        // Invalidations may have been lost while the link was down.
        self.tracking().invalidate_all();
        if enabled(Rule::SubscriptionsAreResent) || !hello.formed {
            self.pubsub.on_node_up(hello);
        }
    }

    /// Handles an unreachable node. `has_ended` means that its process appears to have exited.
    /// `is_dead` means that it has certainly exited, so it cannot change keys.
    pub fn on_node_down(&self, node: NodeId, has_ended: bool, is_dead: bool) {
        self.node.set_linked(node, false);
        self.blocked.set_failed(node, true);
        self.tracking().set_unreachable(node, !is_dead);
        self.tracking().invalidate_all();
        self.pubsub.on_node_down(node, has_ended);
    }

    /// Handles a connected node that has stopped responding, or responds again.
    pub fn on_node_suspected(&self, node: NodeId, suspected: bool) {
        self.node.set_suspected(node, suspected);
        self.blocked.set_failed(node, suspected);
        self.tracking().set_unreachable(node, suspected);
        if suspected {
            self.tracking().invalidate_all();
        }
        self.pubsub.on_node_suspected(node, suspected);
    }

    /// Makes every Session, paused or not, close after it has replied to the requests that it has
    /// read.
    pub fn drain(&self) {
        self.pauses.end();
        self.clients.drain();
    }

    /// Answers a node-wide query for this thread's clients.
    pub fn query(&self, query: WorkerRequest) -> WorkerResponse {
        match query {
            WorkerRequest::Clients => WorkerResponse::Clients(self.clients.list()),
            WorkerRequest::Kill(selection) => WorkerResponse::Count(self.clients.kill(&selection)),
            WorkerRequest::Unblock { client, by_error } => {
                WorkerResponse::Count(u64::from(self.blocked.unblock(client, by_error)))
            }
            // A pause would delay the shutdown.
            WorkerRequest::Pause { .. } if self.clients.is_draining() => WorkerResponse::Done,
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
            WorkerRequest::SlowLog => WorkerResponse::SlowLog(self.slow.log().entries()),
            WorkerRequest::ResetSlowLog => {
                self.slow.clear_log();
                WorkerResponse::Done
            }
            WorkerRequest::Spikes => WorkerResponse::Spikes(self.slow.events().all()),
            WorkerRequest::ResetSpikes(events) => {
                WorkerResponse::Count(self.slow.events().reset(&events))
            }
            WorkerRequest::ResetCounters => {
                self.statistics.reset(self.counters());
                WorkerResponse::Done
            }
            WorkerRequest::Saved(at) => {
                self.node.note_save(at);
                WorkerResponse::Done
            }
            // The Bucket handles these itself.
            WorkerRequest::SetActiveExpiry(_)
            | WorkerRequest::SetLeader(..)
            | WorkerRequest::Compare(_)
            | WorkerRequest::KeepVersion(..)
            | WorkerRequest::Corrupt(_)
            | WorkerRequest::Snapshot => WorkerResponse::Done,
        }
    }

    /// Returns a snapshot of the statistics.
    pub fn session_stats(&self) -> SessionStats {
        SessionStats {
            sessions: self.clients.count(),
            blocked: self.pauses.blocked() + self.blocked.waiting(),
            messages: self.tracking().with_counts(self.pubsub.counts()),
            ..self.statistics.snapshot(self.counters())
        }
    }

    /// Returns this thread's hot keys, slow commands and clients.
    pub fn workload(&self) -> NodeWorkload {
        let (node, now) = (self.router.node, self.clock.now());
        let (log, slowest) = (self.slow.log(), self.slow.slowest((self.setup.clock)().wall));
        let [clients, proxies] =
            [self.clients.most_active(LISTED_MAX), self.clients.using(PROBE_NAME, LISTED_MAX)]
                .map(|all| all.iter().map(|client| client_summary(node, now, client)).collect());
        NodeWorkload {
            slow_threshold_us: self.slow.threshold(),
            slow_log: log.newest().take(LISTED_MAX).map(|call| slow_command(node, call)).collect(),
            slowest: slowest.iter().take(LISTED_MAX).map(|call| slow_command(node, call)).collect(),
            connected: self.clients.count() as u64,
            blocked: self.pauses.blocked() + self.blocked.waiting(),
            clients,
            proxies,
            ..self.hot_keys.report(&self.setup.slot_map)
        }
    }

    /// Returns the counters, summed over the parts.
    fn counters(&self) -> Counters {
        let mut counters = *self.statistics.counters.borrow();
        counters.bytes_out += self.outputs.pushed();
        self.logins.add_counts(&mut counters);
        counters
    }
}

fn logged_partitions(map: &ClusterMap) -> PartitionMap<bool> {
    map.placement
        .partitions()
        .map(|id| (id, map.schema.class_of(id).is_none_or(|class| class.is_logged())))
        .collect()
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        self.worker.clients.remove(self.client);
        self.worker.outputs.memory.charge(&self.entry, 0);
        self.worker.logins.forget(self.client);
        self.worker.monitors.forget(self.client);
        self.worker.setup.connected.fetch_sub(1, Ordering::Relaxed);
    }
}
