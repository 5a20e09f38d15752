//! The Runners: a fixed pool of threads for scripts that run too long for a worker thread.
//!
//! Such a script holds only the locks of its keys. The node keeps serving all other keys, and can
//! process `SCRIPT KILL`.
//!
//! A Runner runs one script at a time, and users [take turns](RunnerTurns) at the free Runners.
//! Four Runners accept any script. The fifth gives a call at most one second, after which the call
//! starts again on one of the four. A script of 200 ms therefore completes even while four endless
//! loops are running.

use actix::{Actor, Addr, Handler, Message, SyncArbiter, SyncContext};
use futures::future::select_all;
use quorate_base::ids::PartitionId;
use quorate_cluster::slots::SlotMap;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::latency::SlowArgs;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use quorate_scripting::call::{CallKind, ScriptCall};
use quorate_scripting::job::{Job, JobStep};
use quorate_scripting::{Evaluator, RunContext};
use quorate_store::collection::Thresholds;
use quorate_txn::coordinator::LockedRead;
use quorate_txn::protocol::TxnPart;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

/// How much longer a script may run once it is speculative, and continues only to discover which
/// keys it must lock. If it has already run for longer, it gets that time instead. The runs of a
/// script that needs many keys therefore double in length, which keeps their number small.
const SPECULATION_TIME: Duration = Duration::from_millis(50);

/// The number of Runners that accept a script of any length.
const GENERAL_RUNNERS: usize = 4;

/// How long a call may run on the reserved Runner. A longer call starts again on a general one.
const RESERVED_TIME_MAX: Duration = Duration::from_secs(1);

/// The actor around an [`Evaluator`].
#[derive(Debug)]
struct Runner {
    evaluator: Evaluator,
    running: watch::Sender<Option<Arc<Running>>>,
}

/// Handles to a node's Runners, the actors that execute long-running scripts.
#[derive(Clone, Debug)]
pub struct RunnerPool(Arc<[RunnerLink]>);

#[derive(Debug)]
struct RunnerLink {
    /// The mailbox, which holds at most one message because of `idle`.
    address: Addr<Runner>,
    /// Has one permit while the Runner is idle.
    idle: Arc<Semaphore>,
    running: watch::Receiver<Option<Arc<Running>>>,
    /// How long a call may run here, including its earlier runs.
    time_max: Duration,
}

/// The limit on one user's calls that queue for a Runner, on one worker thread.
///
/// The user may queue one call that has run for less than a second, and one that has run for
/// longer. Further calls wait outside the queue. If Alice submits 100 runaway scripts, Bob's script
/// therefore queues behind at most two of them per thread.
#[derive(Debug)]
pub struct RunnerTurns([Semaphore; 2]);

impl Default for RunnerTurns {
    fn default() -> RunnerTurns {
        RunnerTurns([const { Semaphore::const_new(1) }; 2])
    }
}

/// The exclusive use of a Runner for one run.
pub struct Reservation {
    address: Addr<Runner>,
    permit: OwnedSemaphorePermit,
    time_max: Duration,
}

/// A run, with the permit that is released when it ends.
#[derive(Message)]
#[rtype(result = "()")]
struct ReservedRun(RunLong, OwnedSemaphorePermit);

/// A running script.
#[derive(Debug)]
pub struct Running {
    /// The function's name, or `None` for a plain script.
    pub function: Option<Vec<u8>>,
    /// The key count, keys and arguments, truncated as in the slow log.
    pub args: SlowArgs,
    /// The start time.
    pub since: Instant,
    /// Set to stop the script.
    pub is_killed: AtomicBool,
}

/// A request to run the next call of a job.
pub struct RunLong {
    /// The script job whose next call is to run.
    pub job: Box<Job>,
    /// The call's remaining time limit.
    pub left: Duration,
    /// The size limits of the compact collection encodings.
    pub thresholds: Thresholds,
    /// The routes at the start of the run, which stay the same until its end.
    pub slot_map: SlotMap,
    /// The channel for the run's events. Closing it cancels the run.
    pub events: mpsc::UnboundedSender<RunnerEvent>,
}

/// An event that a Runner sends during a call.
pub enum RunnerEvent {
    /// The script waits for the reply to a command about the node, such as `INFO`, which the worker
    /// thread must answer. The flag selects RESP3.
    NodeCommand(&'static Spec, ArgvBuf, bool, SyncSender<Vec<u8>>),
    /// The script waits for these keys to be locked and read.
    NeedsKeys(BTreeMap<PartitionId, TxnPart>, SyncSender<Vec<LockedRead>>),
    /// The run has finished or has used up its time.
    Ended(Box<Job>, JobStep),
}

impl RunnerPool {
    /// Starts the Runner threads. Each calls `evaluator` once, to create its own Lua evaluator.
    pub fn start(evaluator: impl Fn() -> Evaluator + Clone + Send + Sync + 'static) -> RunnerPool {
        let limits = [Duration::MAX; GENERAL_RUNNERS].into_iter().chain([RESERVED_TIME_MAX]);
        let links = limits.map(|time_max| {
            let ((sender, running), evaluator) = (watch::channel(None), evaluator.clone());
            let runner = move || Runner { evaluator: evaluator(), running: sender.clone() };
            let (address, idle) = (SyncArbiter::start(1, runner), Arc::new(Semaphore::new(1)));
            RunnerLink { address, idle, running, time_max }
        });
        RunnerPool(links.collect())
    }

    /// Waits for a Runner that accepts a call that has already run for `spent`. Prefers the first
    /// free one, whose cache of compiled scripts is the warmest.
    pub async fn reserve(&self, spent: Duration, turns: &RunnerTurns) -> Option<Reservation> {
        let _turn = turns.0[usize::from(spent >= RESERVED_TIME_MAX)].acquire().await.ok()?;
        let waits = self.0.iter().filter(|link| link.time_max > spent).map(|link| {
            Box::pin(async move {
                let permit = link.idle.clone().acquire_owned().await.ok()?;
                let (address, time_max) = (link.address.clone(), link.time_max - spent);
                Some(Reservation { address, permit, time_max })
            })
        });
        select_all(waits).await.0
    }

    /// Returns the running functions if `function` is set, and otherwise the running scripts.
    pub fn running(&self, function: bool) -> impl Iterator<Item = Arc<Running>> {
        let running = self.0.iter().filter_map(|link| link.running.borrow().clone());
        running.filter(move |running| running.function.is_some() == function)
    }

    /// Stops the scripts, or the functions, that have run for at least `age`. Returns whether there
    /// were any.
    pub fn kill(&self, function: bool, age: Duration) -> bool {
        let victims = self.running(function).filter(|running| running.since.elapsed() >= age);
        victims.map(|running| running.is_killed.store(true, Ordering::Relaxed)).count() > 0
    }
}

impl Reservation {
    /// Starts the run. The Runner is free again when the run has ended.
    pub fn run(self, run: RunLong) {
        let left = run.left.min(self.time_max);
        self.address.do_send(ReservedRun(RunLong { left, ..run }, self.permit));
    }
}

impl Actor for Runner {
    type Context = SyncContext<Self>;
}

impl Handler<ReservedRun> for Runner {
    type Result = ();

    fn handle(&mut self, ReservedRun(run, _permit): ReservedRun, _: &mut SyncContext<Self>) {
        let RunLong { mut job, left, thresholds, slot_map, events } = run;
        let Some(op) = job.next_call() else { return };
        let Some(call) = ScriptCall::read(&op) else { return };
        let keys = call.keys.to_string();
        let args: Vec<&[u8]> =
            [keys.as_bytes()].into_iter().chain(ScriptCall::arguments(&op).iter()).collect();
        let running = Arc::new(Running {
            function: (call.kind == CallKind::Function).then(|| ScriptCall::function(&op).to_vec()),
            args: SlowArgs::new(args.into_iter()),
            since: Instant::now(),
            is_killed: AtomicBool::new(false),
        });
        self.running.send_replace(Some(running.clone()));
        self.evaluator.set_thresholds(thresholds);
        self.evaluator.set_slot_map(slot_map);
        let place = job.next_index();
        let waited = Cell::new(Duration::ZERO);
        let mut context = RunnerContext {
            running: &running,
            waited: &waited,
            until: running.since + left,
            events: &events,
        };
        let mut fetch = |parts| {
            let ((sender, response), since) = (sync_channel(1), Instant::now());
            events.send(RunnerEvent::NeedsKeys(parts, sender)).ok()?;
            response.recv().ok().inspect(|_| waited.set(waited.get() + since.elapsed()))
        };
        let mut needs = job.run(&mut self.evaluator, &mut context, Some(&mut fetch));
        self.running.send_replace(None);
        if running.is_killed.load(Ordering::Relaxed) && job.next_index() == place {
            job.stop("ERR Script killed by user with SCRIPT KILL... It had no effect.".into());
            if matches!(needs, JobStep::MoreTime) {
                needs = JobStep::Yield;
            }
        }
        // The transaction may have lost its locks meanwhile.
        let _ = events.send(RunnerEvent::Ended(job, needs));
    }
}

/// The context of a script that runs on a Runner.
struct RunnerContext<'a> {
    running: &'a Running,
    /// The time spent waiting for keys to be locked and read, which `elapsed` excludes.
    waited: &'a Cell<Duration>,
    until: Instant,
    events: &'a mpsc::UnboundedSender<RunnerEvent>,
}

impl RunContext for RunnerContext<'_> {
    fn is_late(&mut self, is_guessing: bool) -> bool {
        let now = Instant::now();
        if is_guessing {
            self.until = self.until.min(now + SPECULATION_TIME.max(now - self.running.since));
        }
        now >= self.until
            || self.running.is_killed.load(Ordering::Relaxed)
            || self.events.is_closed()
    }

    fn elapsed(&self) -> Duration {
        self.running.since.elapsed().saturating_sub(self.waited.get())
    }

    fn execute_node_command(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        let (sender, response) = sync_channel(1);
        let _ = self.events.send(RunnerEvent::NodeCommand(
            spec,
            argv.from(0).collect(),
            reply.resp3(),
            sender,
        ));
        // Blocking is fine: this thread has no other work.
        match response.recv() {
            Ok(response) => reply.raw(&response),
            Err(_) => reply.error("ERR the script run was aborted"),
        }
    }
}
