//! A worker thread's scripting state, and the time slice that it gives to scripts.

use super::{WorkerSetup, WorkerState};
use quorate_base::ids::TableIndex;
use quorate_commands::argv::Argv;
use quorate_commands::client::Client;
use quorate_commands::node_query::NodeQuery;
use quorate_commands::plan::RoutingContext;
use quorate_commands::pubsub::{self, PubSubCall};
use quorate_commands::reply::Reply;
use quorate_commands::session;
use quorate_commands::spec::{Run, Spec};
use quorate_pubsub::CHANNEL_BYTES_MAX;
use quorate_scripting::batching::{PredictedKeys, TxnBatcher};
use quorate_scripting::cache::CatalogCache;
use quorate_scripting::job::CallResults;
use quorate_scripting::{Evaluator, RunContext};
use quorate_txn::protocol::TxnResult;
use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How long scripts may occupy a worker thread at a time. A script that needs longer moves to a
/// Runner.
const SLICE: Duration = Duration::from_millis(5);

/// A script run with fewer clock checks than this may continue until [`SLICE_MAX`] instead of
/// `SLICE`, because its thread was probably descheduled. Each check stands for a few tens of
/// microseconds of work.
const CLOCK_CHECKS_MIN: u32 = 16;
const SLICE_MAX: Duration = Duration::from_millis(50);

/// The replies of script calls that ran under locks, or the failure of their transaction.
pub type ScriptTxnResult = Result<CallResults, TxnResult>;

/// A worker thread's Lua evaluator and script caches.
#[derive(Debug)]
pub struct Scripts {
    /// The Lua evaluator.
    pub evaluator: RefCell<Evaluator>,
    /// The cache of script and function sources.
    pub cache: RefCell<CatalogCache>,
    /// The monotonic time in ms at which the pending renewal of the cache's lease started, if any.
    /// A renewal that takes too long shows that the catalog is not responding.
    pub renewal: Cell<Option<u64>>,
    /// The undeclared keys that scripts are predicted to access, learnt from earlier calls so that
    /// they can be locked in advance.
    pub predicted_keys: RefCell<PredictedKeys>,
    /// The calls waiting to be committed together.
    pub txn_batches: RefCell<TxnBatcher<oneshot::Sender<ScriptTxnResult>>>,
    calls: Cell<u64>,
}

impl Scripts {
    pub(super) fn new(setup: &WorkerSetup) -> Scripts {
        Scripts {
            evaluator: RefCell::new(Evaluator::new(
                setup.slot_map.clone(),
                setup.hasher,
                setup.scripts,
                setup.lua_seed,
            )),
            cache: RefCell::default(),
            renewal: Cell::default(),
            predicted_keys: RefCell::default(),
            txn_batches: RefCell::default(),
            calls: Cell::default(),
        }
    }
}

/// The context of scripts that run on a worker thread, for one time slice.
pub struct TimeSlice<'a> {
    worker: &'a WorkerState,
    begun: Instant,
    clock_checks: u32,
}

impl RunContext for TimeSlice<'_> {
    fn is_late(&mut self, _: bool) -> bool {
        self.clock_checks += 1;
        self.begun.elapsed() >= if self.clock_checks < CLOCK_CHECKS_MIN { SLICE_MAX } else { SLICE }
    }

    fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    fn execute_node_command(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        self.worker.answer_script(spec, argv, reply);
    }
}

impl WorkerState {
    /// Returns a time slice for scripts that started at `begun`.
    pub fn time_slice(&self, begun: Instant) -> TimeSlice<'_> {
        TimeSlice { worker: self, begun, clock_checks: 0 }
    }

    /// Returns the routing context for commands on a table.
    pub fn routing_context(&self, table: TableIndex, resp3: bool) -> RoutingContext<'_> {
        let WorkerSetup { slot_map, hasher, limits, .. } = &self.setup;
        RoutingContext { slot_map, hasher: *hasher, table, resp3, key_bytes_max: limits.key }
    }

    /// Returns `lua-time-limit`: how long a script runs before its keys answer `BUSY`.
    pub fn busy_threshold(&self) -> Duration {
        match self.stats().settings.size("busy-reply-threshold") {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms as u64),
        }
    }

    /// Stops this node's long-running scripts, or its functions. With `only_busy`, stops only runs
    /// that have reached [`WorkerState::busy_threshold`]. Returns whether any was stopped.
    pub fn kill_scripts(&self, function: bool, only_busy: bool) -> bool {
        let age = if only_busy { self.busy_threshold() } else { Duration::ZERO };
        self.setup.runners.kill(function, age)
    }

    /// Revokes the leases of the script caches of all threads of this node. No message is needed,
    /// because a thread calls [`WorkerState::observe_revocations`] before it relies on its lease.
    pub fn revoke_script_leases(&self) {
        self.setup.revocations.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends the lease of this thread's script cache if it was revoked.
    #[inline]
    pub fn observe_revocations(&self) {
        self.scripts.cache.borrow_mut().observe(self.setup.revocations.load(Ordering::SeqCst));
    }

    /// Returns a unique random seed for a script call.
    pub fn seed(&self, micros: u64) -> u64 {
        let call = self.scripts.calls.replace(self.scripts.calls.get() + 1);
        let parts = [micros, call, self.own as u64, u64::from(self.router.node.0)];
        self.setup.hasher.hash(parts.map(u64::to_le_bytes).as_flattened())
    }

    /// Answers a script's command that involves no keys, such as `INFO`, or rejects it if this
    /// thread would have to wait. `PUBLISH` only counts the subscribers; the message is sent after
    /// the script commits.
    pub fn answer_script(&self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
        let (stats, resp3) = (self.stats(), reply.resp3());
        let client =
            || Client { resp3, ..Client::new(0, String::new(), String::new(), self.now()) };
        match (&spec.run, spec.session()) {
            (_, Some(run)) => drop(session::run(run, &mut client(), &stats, argv, reply)),
            (Run::Node(run), _) => match session::query(*run, &client(), &stats, argv, reply) {
                Some(NodeQuery::Collect(show, argv)) => show(&stats, argv.argv(), reply),
                Some(_) => reply.error(NOT_ALLOWED),
                None => {}
            },
            (Run::PubSub(PubSubCall::Publish(_)), _) if argv.get(1).len() > CHANNEL_BYTES_MAX => {
                reply.error(&format!("ERR channel name is longer than {CHANNEL_BYTES_MAX} bytes"));
            }
            (Run::PubSub(PubSubCall::Publish(kind)), _) => {
                let reached =
                    self.with_subscriptions(|all| all.publish(*kind, argv.get(1), |_, _| {}));
                reply.int(reached.clients.cast_signed());
            }
            (Run::PubSub(PubSubCall::Query(query)), _) => {
                self.with_subscriptions(|all| {
                    pubsub::write_query_reply(*query, all, false, argv, reply)
                });
            }
            _ => reply.error(NOT_ALLOWED),
        }
    }
}
