//! A worker thread's scripting state.

use super::setup::WorkerSetup;
use crate::actors::long_scripts::{LongScripts, PermitQueue};
use quorate_batch::retry::RetryBudget;
use quorate_cluster::presence::Period;
use quorate_commands::settings::Settings;
use quorate_pubsub::WorkerId;
use quorate_scripting::Evaluator;
use quorate_scripting::attempts::Unanswered;
use quorate_scripting::batching::{PredictedKeys, TxnBatcher};
use quorate_scripting::cache::CatalogCache;
use quorate_scripting::job::CallResults;
use quorate_store::tables::KeyHasher;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The replies of script calls that ran under locks, or the reason why they have none.
pub type ScriptTxnResult = Result<CallResults, Unanswered>;

/// A client whose calls wait for a transaction.
#[derive(Debug)]
pub struct ScriptClient {
    /// The destination of the replies.
    pub result: oneshot::Sender<ScriptTxnResult>,
    /// The time that the calls have already waited.
    pub budget: RetryBudget,
    /// The places of the client's user in the queues for a permit.
    pub queue: Rc<PermitQueue>,
    /// The period in which the client sent the calls.
    pub period: Period,
}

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
    pub txn_batches: RefCell<TxnBatcher<ScriptClient>>,
    /// The turns to fetch the libraries and to change them. Each client that does so holds a copy
    /// of all libraries.
    pub fetch_turn: Semaphore,
    /// See [`Scripts::fetch_turn`].
    pub change_turn: Semaphore,
    /// The turn to run a slice of a long script.
    pub slice_turn: Semaphore,
    long: LongScripts,
    revocations: Arc<AtomicU64>,
    busy_threshold: Cell<Duration>,
    /// The inputs of [`Scripts::seed`]: the key, this thread, and the number of calls so far.
    hasher: KeyHasher,
    own: WorkerId,
    calls: Cell<u64>,
}

impl Scripts {
    pub(super) fn new(setup: &WorkerSetup, own: WorkerId) -> Scripts {
        Scripts {
            fetch_turn: Semaphore::new(1),
            change_turn: Semaphore::new(1),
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
            slice_turn: Semaphore::new(1),
            long: setup.long_scripts.clone(),
            revocations: setup.revocations.clone(),
            busy_threshold: Cell::new(Duration::MAX),
            hasher: setup.hasher,
            own,
            calls: Cell::default(),
        }
    }

    pub(super) fn configure(&self, settings: &Settings) {
        self.evaluator.borrow_mut().set_thresholds(settings.collections());
        self.busy_threshold.set(match settings.size("busy-reply-threshold") {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms as u64),
        });
    }

    /// Returns `lua-time-limit`: how long a script runs before its keys answer `BUSY`.
    pub fn busy_threshold(&self) -> Duration {
        self.busy_threshold.get()
    }

    /// Stops this node's long-running scripts, or its functions. With `only_busy`, stops only runs
    /// that have reached [`Scripts::busy_threshold`]. Returns whether any was stopped.
    pub fn kill(&self, function: bool, only_busy: bool) -> bool {
        let age = if only_busy { self.busy_threshold() } else { Duration::ZERO };
        self.long.kill(function, age)
    }

    /// Revokes the leases of the script caches of all threads of this node. No message is needed,
    /// because a thread calls [`Scripts::observe_revocations`] before it relies on its lease.
    pub fn revoke_leases(&self) {
        self.revocations.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends the lease of this thread's script cache if it was revoked.
    #[inline]
    pub fn observe_revocations(&self) {
        self.cache.borrow_mut().observe(self.revocations.load(Ordering::SeqCst));
    }

    /// Returns a unique random seed for a script call.
    pub fn seed(&self, micros: u64) -> u64 {
        let call = self.calls.replace(self.calls.get() + 1);
        let parts = [micros, call, self.own.worker.into(), self.own.node.0.into()];
        self.hasher.digest(parts.map(u64::to_le_bytes).as_flattened())
    }
}
