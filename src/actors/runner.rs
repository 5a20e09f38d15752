//! The Runners: a fixed pool of threads for scripts that take longer than a turn.
//!
//! Such a script holds the locks of its keys and nothing else. The node serves all other keys meanwhile, and
//! hears `SCRIPT KILL`.
//!
//! A Runner runs one script at a time. Calls wait for a free Runner in the order of their arrival, and each
//! connection has at most one waiting call. One Runner is reserved for the first second of each call, so a
//! script that needs less than a second completes even if runaway scripts occupy all other Runners.

use actix::{Actor, Addr, Handler, Message, SyncArbiter, SyncContext};
use futures::future::select_all;
use quorate_base::ids::PartitionId;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::latency::SlowArgs;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use quorate_scripting::call::{CallKind, ScriptCall};
use quorate_scripting::job::{Job, JobNeeds};
use quorate_scripting::{Evaluator, Surroundings};
use quorate_store::collection::Thresholds;
use quorate_txn::coordinator::Showing;
use quorate_txn::protocol::Share;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

/// For how long a run goes on that only guesses, or else as long again as it took to get there: so the
/// runs of a script that needs many keys double in length, and are few.
const GUESS: Duration = Duration::from_millis(50);

/// The Runners that accept a script of any length. Each script may use `limits.script_memory`.
const GENERAL_RUNNERS: usize = 4;

/// How long a call may run on the reserved Runner. A longer call starts again on a general one.
const RESERVED_TIME_MAX: Duration = Duration::from_secs(1);

/// The actor around an [`Evaluator`].
#[derive(Debug)]
struct Runner {
    evaluator: Evaluator,
    running: watch::Sender<Option<Arc<Running>>>,
}

/// A node's Runners.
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

/// A script that runs.
#[derive(Debug)]
pub struct Running {
    /// The name of the function, if it is one.
    pub function: Option<Vec<u8>>,
    /// The number of its keys, its keys and its arguments, cut as the slow log has them.
    pub words: SlowArgs,
    /// Since when.
    pub since: Instant,
    /// Set to have it stopped.
    pub is_killed: AtomicBool,
}

/// Run the next call of a job.
pub struct RunLong {
    /// The job.
    pub job: Box<Job>,
    /// The time that the call has left.
    pub left: Duration,
    /// Up to where collections are small.
    pub thresholds: Thresholds,
    /// Where news of it go. The run is given up once this is closed.
    pub news: mpsc::UnboundedSender<RunnerNews>,
}

/// What the Runner tells of a call.
pub enum RunnerNews {
    /// It waits for the reply to a command about the node; in RESP3 if that is said.
    Asks(&'static Spec, ArgvBuf, bool, SyncSender<Vec<u8>>),
    /// It waits for these keys to be locked and shown.
    Lacks(BTreeMap<PartitionId, Share>, SyncSender<Vec<Showing>>),
    /// It has ended, or has had its time.
    Ended(Box<Job>, JobNeeds),
}

impl RunnerPool {
    /// Starts the threads. Each calls `evaluator` once.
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

    /// Waits for a Runner that accepts a call that has already run for `spent`. Prefers the first free one,
    /// whose cache of compiled scripts is the warmest.
    pub async fn reserve(&self, spent: Duration) -> Option<Reservation> {
        let waits = self.0.iter().filter(|link| link.time_max > spent).map(|link| {
            Box::pin(async move {
                let permit = link.idle.clone().acquire_owned().await.ok()?;
                let (address, time_max) = (link.address.clone(), link.time_max - spent);
                Some(Reservation { address, permit, time_max })
            })
        });
        select_all(waits).await.0
    }

    /// Returns the scripts that run now, or the functions.
    pub fn running(&self, function: bool) -> impl Iterator<Item = Arc<Running>> {
        let running = self.0.iter().filter_map(|link| link.running.borrow().clone());
        running.filter(move |running| running.function.is_some() == function)
    }

    /// Stops the scripts, or the functions, that have run for at least `age`. Returns whether there were any.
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
        let RunLong { mut job, left, thresholds, news } = run;
        let Some(op) = job.next_call() else { return };
        let Some(call) = ScriptCall::read(&op) else { return };
        let keys = call.keys.to_string();
        let words: Vec<&[u8]> =
            [keys.as_bytes()].into_iter().chain(ScriptCall::words(&op).iter()).collect();
        let running = Arc::new(Running {
            function: (call.kind == CallKind::Function).then(|| ScriptCall::function(&op).to_vec()),
            words: SlowArgs::new(words.into_iter()),
            since: Instant::now(),
            is_killed: AtomicBool::new(false),
        });
        self.running.send_replace(Some(running.clone()));
        self.evaluator.set_thresholds(thresholds);
        let place = job.place();
        let waited = Cell::new(Duration::ZERO);
        let mut around =
            Apart { running: &running, waited: &waited, until: running.since + left, news: &news };
        let mut fetch = |shares| {
            let ((tell, told), since) = (sync_channel(1), Instant::now());
            news.send(RunnerNews::Lacks(shares, tell)).ok()?;
            told.recv().ok().inspect(|_| waited.set(waited.get() + since.elapsed()))
        };
        let mut needs = job.run(&mut self.evaluator, &mut around, Some(&mut fetch));
        self.running.send_replace(None);
        if running.is_killed.load(Ordering::Relaxed) && job.place() == place {
            job.stop("ERR Script killed by user with SCRIPT KILL... It had no effect.".into());
            if matches!(needs, JobNeeds::Time) {
                needs = JobNeeds::Turn;
            }
        }
        // The transaction may have lost its locks meanwhile.
        let _ = news.send(RunnerNews::Ended(job, needs));
    }
}

/// The surroundings of a run on this thread.
struct Apart<'a> {
    running: &'a Running,
    /// For keys.
    waited: &'a Cell<Duration>,
    until: Instant,
    news: &'a mpsc::UnboundedSender<RunnerNews>,
}

impl Surroundings for Apart<'_> {
    fn is_late(&mut self, is_guessing: bool) -> bool {
        let now = Instant::now();
        if is_guessing {
            self.until = self.until.min(now + GUESS.max(now - self.running.since));
        }
        now >= self.until || self.running.is_killed.load(Ordering::Relaxed) || self.news.is_closed()
    }

    fn elapsed(&self) -> Duration {
        self.running.since.elapsed().saturating_sub(self.waited.get())
    }

    fn answer(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        let (tell, told) = sync_channel(1);
        let _ = self.news.send(RunnerNews::Asks(spec, argv.from(0).collect(), reply.resp3(), tell));
        // This thread has nothing else to do.
        match told.recv() {
            Ok(told) => reply.raw(&told),
            Err(_) => reply.error("ERR the run was given up"),
        }
    }
}
