//! The threads of a simulated process.
//!
//! Each thread is a tokio `LocalSet`. A seeded scheduler runs one of the woken threads at a time,
//! and may delay a thread first. A disk operation takes no time, so a thread that uses the disk
//! waits for the disk's latency before it runs.

use crate::machine::{Condition, Machine};
use fastrand::Rng;
use quorate::actors::thread::{Executor, Thread};
use quorate::actors::wal_writer::WRITES_IN_FLIGHT_MAX;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout_at};

/// The number of turns that take a millisecond. Time must pass for a thread that never waits.
const TURNS_PER_MS: u32 = 200;

/// The longest latency of a slow disk, in ms.
const SLOW_DISK_MS: u64 = 400;

type Job = Box<dyn FnOnce() + Send>;

/// The threads of one process. Dropping them ends the process.
pub struct Threads {
    machine: Rc<Machine>,
    threads: Vec<SimulatedThread>,
    rng: Rng,
}

struct SimulatedThread {
    tasks: LocalSet,
    signal: Arc<Signal>,
    uses_disk: bool,
    /// The condition that stops this thread, but not all threads.
    hangs_in: Option<Condition>,
    /// The time at which the thread may run, if it has been woken.
    due: Option<Instant>,
}

/// The waker of a thread.
struct Signal {
    is_woken: AtomicBool,
    scheduler: Arc<Notify>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
        self.scheduler.notify_one();
    }
}

#[derive(Debug)]
struct JobQueue(mpsc::UnboundedSender<Job>);

impl Executor for JobQueue {
    fn execute(&self, job: Job) {
        let _ = self.0.send(job);
    }

    /// Code takes no simulated time, so a thread that does not respond counts as blocked.
    fn cpu_ms(&self) -> Option<u64> {
        Some(0)
    }
}

impl Threads {
    pub fn new(machine: Rc<Machine>, rng: Rng) -> Threads {
        Threads { machine, threads: Vec::new(), rng }
    }

    /// Starts a thread.
    pub fn spawn(&mut self, uses_disk: bool) -> Thread {
        let (tasks, (sender, mut jobs)) = (LocalSet::new(), mpsc::unbounded_channel::<Job>());
        tasks.spawn_local(async move {
            while let Some(job) = jobs.recv().await {
                job();
            }
        });
        let signal = Signal { is_woken: true.into(), scheduler: self.machine.changed.clone() };
        self.threads.push(SimulatedThread {
            tasks,
            signal: Arc::new(signal),
            uses_disk,
            hangs_in: None,
            due: None,
        });
        Thread::new(JobQueue(sender))
    }

    /// Starts a worker thread.
    pub fn spawn_worker(&mut self) -> Thread {
        let thread = self.spawn(false);
        self.threads.last_mut().unwrap().hangs_in = Some(Condition::HungWorkers);
        thread
    }

    /// Starts the threads that overlap the log's syncs.
    pub fn spawn_syncers(&mut self) -> Vec<Thread> {
        let threads = (0..WRITES_IN_FLIGHT_MAX).map(|_| self.spawn(true)).collect();
        self.threads.last_mut().unwrap().hangs_in = Some(Condition::HungSyncer);
        threads
    }

    /// Runs the threads until the process has to exit.
    pub async fn run(&mut self) {
        let (mut instant, mut turns) = (Instant::now(), 0);
        while !self.machine.is_exiting() {
            let now = Instant::now();
            turns = if std::mem::replace(&mut instant, now) == now { turns + 1 } else { 0 };
            match self.next(now) {
                _ if turns >= TURNS_PER_MS => sleep(Duration::from_millis(1)).await,
                Ok(index) => self.turn(index),
                Err(Some(due)) => drop(timeout_at(due, self.machine.changed.notified()).await),
                Err(None) => self.machine.changed.notified().await,
            }
        }
    }

    /// Returns a random thread that may run now, or else the time at which one may.
    fn next(&mut self, now: Instant) -> Result<usize, Option<Instant>> {
        let (machine, rng) = (&self.machine, &mut self.rng);
        let (mut chosen, mut candidates, mut earliest) = (None, 0, None::<Instant>);
        for (index, thread) in self.threads.iter_mut().enumerate() {
            let is_blocked = machine.is(Condition::Paused)
                || thread.hangs_in.is_some_and(|condition| machine.is(condition))
                || thread.uses_disk && machine.is(Condition::HungDisk);
            if is_blocked || !thread.signal.is_woken.load(Ordering::Relaxed) {
                continue;
            }
            let due =
                *thread.due.get_or_insert_with(|| now + delay(machine, thread.uses_disk, rng));
            if due > now {
                earliest = Some(earliest.map_or(due, |earliest| earliest.min(due)));
                continue;
            }
            candidates += 1;
            if rng.usize(..candidates) == 0 {
                chosen = Some(index);
            }
        }
        chosen.ok_or(earliest)
    }

    fn turn(&mut self, index: usize) {
        let thread = &mut self.threads[index];
        thread.due = None;
        thread.signal.is_woken.store(false, Ordering::Relaxed);
        let waker = Waker::from(thread.signal.clone());
        let tasks = Pin::new(&mut thread.tasks);
        let _ = self.machine.enter(|| tasks.poll(&mut Context::from_waker(&waker)));
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.machine.enter(|| self.threads.clear());
    }
}

/// Returns the time for which a woken thread waits.
fn delay(machine: &Machine, uses_disk: bool, rng: &mut Rng) -> Duration {
    Duration::from_millis(match uses_disk {
        true if machine.is(Condition::SlowDisk) => rng.u64(..=SLOW_DISK_MS),
        true => rng.u64(..=machine.timing.disk_ms),
        false if rng.u32(..100) < machine.timing.preempted_percent => rng.u64(1..=4),
        false => 0,
    })
}
