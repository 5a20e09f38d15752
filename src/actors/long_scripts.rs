//! The limits on a node's long scripts, and the list of running scripts.
//!
//! A script that needs more than a few milliseconds runs in slices, between which its worker thread
//! serves other requests. It holds its keys and its memory meanwhile, so its client's node must first
//! give it one of five *permits*.
//!
//! Users [take turns](PermitQueue) at the free permits. Four accept any script. The fifth gives a
//! call at most one second, after which the call starts again with one of the four. A script of
//! 200 ms therefore completes even while four endless loops are running.

use futures::future::select_all;
use quorate_batch::Op;
use quorate_commands::latency::SlowArgs;
use quorate_scripting::call::{CallKind, ScriptCall};
use quorate_scripting::run_time::CallStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

/// The number of permits for a script of any length.
const GENERAL_PERMITS: usize = 4;

/// How long a call may run with the reserved permit.
const RESERVED_TIME_MAX: Duration = Duration::from_secs(1);

/// A call waits for a permit for this much longer than `limits.script_time`, within which every
/// running script ends.
pub const QUEUE_GRACE: Duration = Duration::from_secs(1);

/// A handle to a node's permits and running scripts, for any of its threads.
#[derive(Clone, Debug)]
pub struct LongScripts {
    /// The general permits and the reserved one, each with its limit on a call's time.
    permits: [(Arc<Semaphore>, Duration); 2],
    running: watch::Sender<Vec<Arc<Running>>>,
}

/// The limit on one user's calls that queue for a permit, on one worker thread.
///
/// The user may queue one call that has run for less than a second, and one that has run for
/// longer. Further calls wait outside the queue. If Alice submits 100 runaway scripts, Bob's script
/// therefore queues behind at most two of them per thread.
#[derive(Debug)]
pub struct PermitQueue([Semaphore; 2]);

impl Default for PermitQueue {
    fn default() -> PermitQueue {
        PermitQueue([const { Semaphore::const_new(1) }; 2])
    }
}

/// The right to one long run.
#[derive(Debug)]
pub struct Permit {
    _permit: OwnedSemaphorePermit,
    /// How long the run may take.
    pub time_max: Duration,
}

/// A script that is running on this node.
#[derive(Debug)]
pub struct Running {
    /// The function's name, or `None` for a plain script.
    pub function: Option<Vec<u8>>,
    /// The key count, keys and arguments, truncated as in the slow log.
    pub args: SlowArgs,
    /// The start time.
    pub since: Instant,
    is_killed: AtomicBool,
}

/// A script's entry in the list of running scripts. Dropping it removes the entry.
#[derive(Debug)]
pub struct Listed {
    own: Arc<Running>,
    list: watch::Sender<Vec<Arc<Running>>>,
}

impl Default for LongScripts {
    fn default() -> LongScripts {
        let permits = [(GENERAL_PERMITS, Duration::MAX), (1, RESERVED_TIME_MAX)];
        let permits = permits.map(|(count, time_max)| (Arc::new(Semaphore::new(count)), time_max));
        LongScripts { permits, running: watch::Sender::default() }
    }
}

impl LongScripts {
    /// Waits for a permit for a call that has already run for `spent`. Prefers a general one.
    pub async fn permit(&self, spent: Duration, queue: &PermitQueue) -> Option<Permit> {
        let _turn = queue.0[usize::from(spent >= RESERVED_TIME_MAX)].acquire().await.ok()?;
        let usable = self.permits.iter().filter(|(_, time_max)| *time_max > spent);
        let waits = usable.map(|(permits, time_max)| {
            Box::pin(async move {
                let _permit = permits.clone().acquire_owned().await.ok()?;
                Some(Permit { _permit, time_max: *time_max - spent })
            })
        });
        select_all(waits).await.0
    }

    /// Lists a call as running, for `SCRIPT KILL` and `FUNCTION STATS`.
    pub fn list(&self, op: &Op<'_>) -> Listed {
        let call = ScriptCall::read(op);
        let keys = call.map_or(0, |call| call.keys).to_string();
        let args: Vec<&[u8]> =
            [keys.as_bytes()].into_iter().chain(ScriptCall::arguments(op).iter()).collect();
        let is_function = call.is_some_and(|call| call.kind == CallKind::Function);
        let own = Arc::new(Running {
            function: is_function.then(|| ScriptCall::function(op).to_vec()),
            args: SlowArgs::new(args.into_iter()),
            since: Instant::now(),
            is_killed: AtomicBool::new(false),
        });
        self.running.send_modify(|all| all.push(own.clone()));
        Listed { own, list: self.running.clone() }
    }

    /// Returns the running functions if `function` is set, and otherwise the running scripts.
    pub fn running(&self, function: bool) -> impl Iterator<Item = Arc<Running>> {
        let all = self.running.borrow().clone();
        all.into_iter().filter(move |running| running.function.is_some() == function)
    }

    /// Stops the scripts, or the functions, that have run for at least `age`. Returns whether there
    /// were any.
    pub fn kill(&self, function: bool, age: Duration) -> bool {
        let victims = self.running(function).filter(|running| running.since.elapsed() >= age);
        victims.map(|running| running.is_killed.store(true, Ordering::Relaxed)).count() > 0
    }
}

impl Listed {
    /// Returns the script's status, with the limits that apply to it.
    pub fn status(&self, time_max: Duration, busy_after: Duration) -> CallStatus {
        let is_killed = self.own.is_killed.load(Ordering::Relaxed);
        CallStatus { elapsed: self.own.since.elapsed(), is_killed, time_max, busy_after }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.list.send_modify(|all| all.retain(|other| !Arc::ptr_eq(other, &self.own)));
    }
}
