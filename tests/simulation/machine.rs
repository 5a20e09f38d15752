//! A node's machine: its disk and clocks, and a supervisor that restarts its process.

use crate::plan::{PEER_PORT, Timing, host};
use crate::run::fail;
use crate::threads::Threads;
use crate::{heap, trace};
use fastrand::Rng;
use quorate::actors::failpoint::{Failpoint, Observer, Point};
use quorate::actors::maps;
use quorate::actors::node::{self, NodeEnv, NodeSecurity, ThreadLayout};
use quorate_base::ids::{Millis, NodeId, Now};
use quorate_config::Config;
use quorate_transport::socket::network;
use quorate_wal::faulty::FaultyDisk;
use quorate_wal::faulty::mounted::MountedDisk;
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

/// The true wall-clock time at the start of a run, in ms since the Unix epoch.
pub const EPOCH_MS: u64 = 1_800_000_000_000;

/// The largest error of a clock's rate, in thousandths. Leases allow 10% between two clocks.
const DRIFT_MAX: i64 = 40;

/// The supervisor's delay before it restarts a process that has exited by itself.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// The time after which a process that is due to be killed at some operation is killed anyway.
const KILL_DELAY_MAX: Duration = Duration::from_millis(300);

/// The time limit of an orderly shutdown, as in the binary.
const STOP_MAX: Duration = Duration::from_secs(15);

/// Parts of the messages with which a new node exits, because it needs other tables or another
/// release.
const RESTART_REASONS: [&str; 2] = ["has changed its tables", "has been finalized"];

/// The exit reason of a node that shuts down in order because it has been decommissioned.
pub const DECOMMISSIONED: &str = "decommissioned";

/// The number of times that a removed node is started.
const REFUSALS_MAX: u32 = 3;

thread_local! {
    /// The machine whose code is running.
    static RUNNING: RefCell<Option<Rc<Machine>>> = const { RefCell::new(None) };
}

/// A lasting state that a fault imposes on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The supervisor starts no process.
    Down,
    Paused,
    Offline,
    /// The monotonic clock stands still, as in a paused virtual machine.
    Frozen,
    /// The worker threads are blocked, while the other threads run.
    HungWorkers,
    /// One of the threads that overlap the log's syncs does not run.
    HungSyncer,
    SlowDisk,
    HungDisk,
    FullDisk,
}

/// The way in which a process ends. Each one destroys more than the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exit {
    Crash,
    PowerLoss,
    LostDisk,
}

pub struct Machine {
    pub id: u16,
    pub address: IpAddr,
    pub timing: Timing,
    /// Wakes the machine's task after a fault, a repair or the wake-up of a thread.
    pub changed: Arc<Notify>,
    /// The state that only a scenario's machine has.
    pub script: Option<Script>,
    config: RefCell<Arc<Config>>,
    rng: RefCell<Rng>,
    disk: RefCell<FaultyDisk>,
    clock: Clock,
    /// One element for each fault that imposes a condition.
    conditions: RefCell<Vec<Condition>>,
    /// The pending exit, and the time at which it occurs at the latest.
    exit: Cell<Option<(Exit, Duration)>>,
    /// Set to request an orderly shutdown.
    is_stopping: watch::Sender<bool>,
    /// Whether the process runs and has passed the startup barrier.
    is_serving: Cell<bool>,
    has_served: Cell<bool>,
    is_founder: bool,
    /// Whether the process has not finished [`node::start`], which includes joining.
    is_joining: Cell<bool>,
    /// Whether the operator has started the node.
    is_installed: Cell<bool>,
    /// The node that the next process asks to join, if it has no data.
    join: Cell<Option<u16>>,
    /// Whether the operator has asked to drain the node, and to remove it.
    may_be_drained: Cell<bool>,
    may_be_removed: Cell<bool>,
    /// The number of processes that have exited because the node has been removed.
    refusals: Cell<u32>,
    /// The newest cluster version of the installed release, and of the running process.
    release: Cell<u32>,
    running_release: Cell<u32>,
    /// Whether the current process has a reason to exit by itself.
    may_exit: Cell<bool>,
    /// The last time at which the node could not be expected to answer its clients.
    disturbed: Cell<Duration>,
    /// The clock with which the node measures its writes and syncs, in ns. It advances at each reading.
    stopwatch: Cell<u64>,
}

/// The state of a machine that a scenario controls. Its process starts only on request, and always
/// has the configured number of workers.
#[derive(Default)]
pub struct Script {
    pub is_running: Cell<bool>,
    /// The reason for which the process has exited by itself, until the scenario has examined it.
    pub exit_reason: RefCell<Option<String>>,
    pub trap: Cell<Option<Trap>>,
    /// The size of the disk in bytes, if the node can read it. [`Condition::FullDisk`] comes
    /// unannounced.
    pub disk_size: Cell<Option<u64>>,
    /// The time that a write or a sync seems to take when the node measures it. No simulated time passes.
    pub write_time: Cell<Duration>,
}

/// A protocol step at which a node stops.
#[derive(Clone, Copy)]
pub struct Trap {
    pub point: Point,
    /// The number of times that the node may still pass the step.
    pub passes: u32,
    /// Whether the node crashes at the step. Otherwise it pauses at the end of its thread's turn.
    pub is_fatal: bool,
}

struct Clock {
    /// The start of the run, on the host's tokio clock.
    origin: Cell<Option<Instant>>,
    /// The error of the rate, in thousandths.
    drift: i64,
    wall_offset_ms: Cell<i64>,
    /// The reading of [`Clock::ms`] at the last boot, which also identifies the boot.
    booted_ms: Cell<u64>,
    /// The reading of [`Clock::ms`] at which the monotonic clock stopped, while it is frozen.
    frozen_ms: Cell<Option<u64>>,
    /// The time since the last boot for which the monotonic clock was frozen, in ms.
    uncounted_ms: Cell<u64>,
}

impl Clock {
    /// The monotonic time at which a booted machine starts its process, in ms.
    const BOOT_MS: u64 = 20_000;

    fn ms(&self) -> u64 {
        let ms = self.origin.get().map_or(0, |origin| origin.elapsed().as_millis() as i64);
        (ms + ms * self.drift / 1000).cast_unsigned()
    }

    fn now(&self) -> Now {
        let ms = self.ms();
        let wall = Millis((EPOCH_MS + ms).saturating_add_signed(self.wall_offset_ms.get()));
        let counted = self.frozen_ms.get().unwrap_or(ms) - self.uncounted_ms.get();
        Now { wall, mono: counted - self.booted_ms.get() + Clock::BOOT_MS }
    }

    fn set_frozen(&self, is_frozen: bool) {
        if let Some(since) = self.frozen_ms.replace(is_frozen.then(|| self.ms())) {
            self.uncounted_ms.update(|ms| ms + self.ms() - since);
        }
    }

    fn reboot(&self) {
        self.set_frozen(self.frozen_ms.get().is_some());
        self.booted_ms.set(self.ms());
        self.uncounted_ms.set(0);
    }
}

/// Returns the id of the node whose code is running, if any.
pub fn running_node() -> Option<u16> {
    RUNNING.with_borrow(|machine| machine.as_ref().map(|machine| machine.id))
}

fn with_running<T>(access: impl FnOnce(&Machine) -> T) -> T {
    RUNNING.with_borrow(|machine| access(machine.as_ref().expect("a running node")))
}

impl Machine {
    pub fn new(
        id: u16,
        address: IpAddr,
        config: Arc<Config>,
        (is_founder, release): (bool, u32),
        timing: Timing,
        mut rng: Rng,
    ) -> Machine {
        let skew = i64::from(timing.has_skew);
        let clock = Clock {
            origin: Cell::new(None),
            drift: skew * rng.i64(-DRIFT_MAX..=DRIFT_MAX),
            wall_offset_ms: Cell::new(skew * rng.i64(-5_000..=5_000)),
            booted_ms: Cell::new(0),
            frozen_ms: Cell::new(None),
            uncounted_ms: Cell::new(0),
        };
        Machine {
            id,
            address,
            timing,
            changed: Arc::default(),
            script: None,
            config: RefCell::new(config),
            disk: RefCell::new(FaultyDisk::new(rng.u64(..))),
            rng: RefCell::new(rng),
            clock,
            conditions: RefCell::default(),
            exit: Cell::new(None),
            is_stopping: watch::Sender::new(false),
            is_serving: Cell::new(false),
            has_served: Cell::new(false),
            is_founder,
            is_installed: Cell::new(is_founder),
            is_joining: Cell::new(false),
            join: Cell::new(None),
            may_be_drained: Cell::new(false),
            may_be_removed: Cell::new(false),
            refusals: Cell::new(0),
            stopwatch: Cell::new(0),
            release: Cell::new(release),
            running_release: Cell::new(release),
            may_exit: Cell::new(false),
            disturbed: Cell::default(),
        }
    }

    /// Hands the machine to a scenario. The process stays down until [`Condition::Down`] is lifted.
    pub fn scripted(self) -> Machine {
        self.set(Condition::Down, true);
        Machine { script: Some(Script::default()), ..self }
    }

    /// Replaces the configuration of later processes.
    pub fn configure(&self, config: Config) {
        self.config.replace(Arc::new(config));
    }

    pub fn disk(&self) -> FaultyDisk {
        self.disk.borrow().clone()
    }

    pub fn replace_disk(&self, disk: FaultyDisk) {
        self.disk.replace(disk);
    }

    /// Returns the readings of the machine's clocks.
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// Lifts all conditions except [`Condition::Down`], and the loss of power that it may include.
    pub fn repair(&self) {
        let is_down = self.is(Condition::Down);
        let is_kept =
            |one: &Condition| is_down && [Condition::Down, Condition::Offline].contains(one);
        let conditions = self.conditions.borrow().clone();
        conditions.into_iter().filter(|one| !is_kept(one)).for_each(|one| self.set(one, false));
        self.cancel_sync_failure();
    }

    pub fn is(&self, condition: Condition) -> bool {
        self.conditions.borrow().contains(&condition)
    }

    pub fn is_serving(&self) -> bool {
        self.is_serving.get() && self.exit.get().is_none() && !*self.is_stopping.borrow()
    }

    /// Returns whether the node has ever passed the startup barrier.
    pub fn has_served(&self) -> bool {
        self.has_served.get()
    }

    pub fn is_installed(&self) -> bool {
        self.is_installed.get()
    }

    /// Lets the supervisor start a node that is not a founder.
    pub fn install(&self) {
        self.is_installed.set(true);
    }

    /// Installs the release with this newest version, and restarts a process that runs another one.
    pub fn set_release(&self, release: u32) {
        self.release.set(release);
        if self.running_release.get() != release && self.is_joining.get() {
            self.kill(Exit::Crash);
        } else if self.running_release.get() != release {
            self.shut_down();
        }
    }

    /// Sets the node that the next process joins through. With `restart`, ends a process that is
    /// still waiting for another one.
    pub fn join_through(&self, node: u16, restart: bool) {
        // A founder needs the option only after it has lost its disk.
        if self.is_founder && !self.has_served() {
            return;
        }
        let is_waiting = self.join.replace(Some(node)).is_some() && self.is_joining.get();
        if restart && is_waiting {
            self.kill(Exit::Crash);
        }
    }

    /// Returns whether the process is still starting or joining.
    pub fn is_joining(&self) -> bool {
        self.is_joining.get()
    }

    /// Records that the node may close its connections from now on, and may exit if `is_removal`.
    pub fn expect_retirement(&self, is_removal: bool) {
        self.may_be_drained.set(true);
        self.may_be_removed.update(|may| may || is_removal);
    }

    pub fn may_be_drained(&self) -> bool {
        self.may_be_drained.get()
    }

    /// Returns whether the node may turn clients away without any fault.
    pub fn may_refuse_clients(&self) -> bool {
        let is_starting = self.is_disturbed(trace::now().saturating_sub(Duration::from_secs(1)));
        self.may_be_drained.get() || !self.is_founder && is_starting
    }

    /// Returns whether the node has been paused, offline or not serving at any time since `since`.
    pub fn is_disturbed(&self, since: Duration) -> bool {
        self.is_disturbed_now() || self.disturbed.get() >= since
    }

    fn is_disturbed_now(&self) -> bool {
        !self.is_serving() || self.is(Condition::Paused) || self.is(Condition::Offline)
    }

    /// Records the time if the node is disturbed. Must precede any change that may end that state.
    fn note_disturbance(&self) {
        if self.is_disturbed_now() {
            self.disturbed.set(trace::now());
        }
    }

    /// Imposes a condition, or lifts it once.
    pub fn set(&self, condition: Condition, is_imposed: bool) {
        self.note_disturbance();
        let mut conditions = self.conditions.borrow_mut();
        match conditions.iter().position(|other| *other == condition) {
            Some(index) if !is_imposed => drop(conditions.swap_remove(index)),
            _ => conditions.push(condition),
        }
        drop(conditions);
        if condition == Condition::Offline {
            network::with(|network| network.set_offline(self.address, is_imposed));
        }
        self.clock.set_frozen(self.is(Condition::Frozen));
        self.apply_disk_conditions();
        self.changed.notify_one();
    }

    fn disk_size(&self) -> Option<u64> {
        self.script.as_ref()?.disk_size.get()
    }

    fn read_stopwatch(&self) -> u64 {
        let step = match &self.script {
            Some(script) => script.write_time.get(),
            // Overlapping syncs, and now and then a slow entry.
            None if !self.id.is_multiple_of(3) && self.timing.disk_ms > 0 => {
                Duration::from_millis(if self.stopwatch.get().is_multiple_of(97) { 60 } else { 1 })
            }
            None => Duration::ZERO,
        };
        self.stopwatch.update(|nanos| nanos + step.as_nanos() as u64);
        self.stopwatch.get()
    }

    fn disk_space(&self) -> Option<(u64, u64)> {
        let size = self.disk_size()?;
        Some((size.saturating_sub(self.disk.borrow().bytes()), size))
    }

    fn occupied_bytes(&self) -> (u64, u64) {
        let disk = self.disk.borrow();
        let files = self.disk_size().into_iter().flat_map(|_| disk.files());
        let unfinished = files.filter(|path| path.extension().is_some_and(|end| end == "part"));
        (
            disk.bytes(),
            unfinished.flat_map(|path| disk.bytes_of(&path)).map(|all| all.len() as u64).sum(),
        )
    }

    pub fn apply_disk_conditions(&self) {
        let (disk, is_full) = (self.disk.borrow(), self.is(Condition::FullDisk));
        disk.limit(if is_full { disk.bytes() } else { self.disk_size().unwrap_or(u64::MAX) });
        if is_full || self.is(Condition::HungDisk) {
            self.may_exit.set(true);
        }
    }

    pub fn fail_sync(&self, after: u64) {
        self.may_exit.set(true);
        self.disk.borrow().fail_sync(after);
    }

    pub fn cancel_sync_failure(&self) {
        self.disk.borrow().fail_sync(u64::MAX);
    }

    pub fn step_wall_clock(&self, ms: i64) {
        trace!(format!("node {}", self.id), "the wall clock jumps by {ms} ms");
        self.clock.wall_offset_ms.update(|offset| offset + ms);
    }

    pub fn shut_down(&self) {
        self.is_stopping.send_replace(true);
    }

    pub fn kill(&self, exit: Exit) {
        self.kill_by(exit, trace::now());
    }

    /// Kills the process in the middle of a turn. The rest of the turn has no effect on other hosts
    /// or on the disk.
    fn crash(&self) {
        network::with(|network| network.limit_writes(self.address, Some(0)));
        self.disk.borrow().fail_after(0);
        self.kill(Exit::Crash);
    }

    fn record_exit(&self, reason: &str) {
        self.script.iter().for_each(|script| drop(script.exit_reason.replace(Some(reason.into()))));
    }

    pub fn kill_after_disk_operations(&self, exit: Exit, operations: u64) {
        self.disk.borrow().fail_after(operations);
        self.kill_by(exit, trace::now() + KILL_DELAY_MAX);
    }

    pub fn kill_after_socket_writes(&self, exit: Exit, writes: u64) {
        network::with(|network| network.limit_writes(self.address, Some(writes)));
        self.kill_by(exit, trace::now() + KILL_DELAY_MAX);
    }

    fn kill_by(&self, exit: Exit, deadline: Duration) {
        let (earlier, due) = self.exit.get().unwrap_or((exit, deadline));
        self.exit.set(Some((exit.max(earlier), deadline.min(due))));
        self.changed.notify_one();
    }

    /// Returns whether the process must execute nothing more.
    pub fn is_exiting(&self) -> bool {
        self.exit.get().is_some_and(|(_, deadline)| {
            trace::now() >= deadline
                || self.disk.borrow().has_failed()
                || network::with(|network| network.is_mute(self.address))
        })
    }

    /// Returns the bytes of memory that the node uses, and the bytes of its files.
    pub fn usage(&self) -> (usize, usize) {
        let disk = self.disk.borrow();
        (heap::live_bytes(self.id).saturating_sub(disk.memory()), disk.bytes() as usize)
    }

    /// Runs code of this machine's node.
    pub fn enter<T>(self: &Rc<Self>, code: impl FnOnce() -> T) -> T {
        RUNNING.set(Some(self.clone()));
        MountedDisk::mount(self.disk.borrow().clone());
        network::with(|network| network.running_host = Some(self.address));
        heap::charge_to(self.id);
        let result = code();
        heap::charge_to(0);
        network::with(|network| network.running_host = None);
        RUNNING.set(None);
        result
    }

    /// Runs the node, and restarts it after each exit.
    pub async fn supervise(self: Rc<Self>) {
        // A scenario can add a machine at any time.
        self.clock.origin.set(Some(Instant::now() - trace::now()));
        while self.script.is_some() && self.is(Condition::Down) {
            self.changed.notified().await;
        }
        while !self.is_founder && (!self.is_installed() || self.join.get().is_none()) {
            sleep(Duration::from_millis(20)).await;
        }
        while self.refusals.get() < REFUSALS_MAX {
            let mut threads = self.launch();
            self.script.iter().for_each(|script| script.is_running.set(true));
            threads.run().await;
            if self.script.is_some() {
                self.set(Condition::Down, true);
            }
            self.is_serving.set(false);
            self.is_joining.set(false);
            // A killed process runs no destructors, so the destructors here must have no effect.
            network::with(|network| network.limit_writes(self.address, Some(0)));
            let mut is_off = self.apply_exit();
            drop(threads);
            // A reference cycle can keep a socket alive.
            network::with(|network| network.close_all(self.address));
            self.script.iter().for_each(|script| script.is_running.set(false));
            sleep(if self.is(Condition::Down) { Duration::from_millis(2) } else { RESTART_DELAY })
                .await;
            // A machine whose process is down can still lose its power or its disk.
            while self.is(Condition::Down) || self.exit.get().is_some() {
                match self.exit.get() {
                    Some(_) => is_off += self.apply_exit(),
                    None => self.changed.notified().await,
                }
            }
            (0..is_off).for_each(|_| self.set(Condition::Offline, false));
            network::with(|network| network.limit_writes(self.address, None));
            self.disk.borrow().clear_failures();
            self.may_exit.set(false);
        }
    }

    /// Applies the pending exit to the disk and the network. Returns 1 if the machine went offline.
    fn apply_exit(&self) -> usize {
        let Some((exit, _)) = self.exit.take() else { return 0 };
        trace!(format!("node {}", self.id), "the process ends: {exit:?}");
        if exit == Exit::Crash {
            self.disk.borrow().kill();
        } else {
            self.disk.borrow().cut_power();
            if exit == Exit::LostDisk && (self.script.is_some() || !self.receives_sole_replica()) {
                self.disk.replace(FaultyDisk::new(self.rng.borrow_mut().u64(..)));
            }
            network::with(|network| network.cut_power(self.address));
            self.set(Condition::Offline, true);
            self.clock.reboot();
        }
        self.disk.borrow().fail_after(0);
        usize::from(exit != Exit::Crash)
    }

    /// Returns whether this stopped machine is about to hold a partition's only replica, after a
    /// handover or a change to `replicas: 1`. The joint quorum then includes this node, so losing
    /// its disk would need `admin recover`.
    fn receives_sole_replica(&self) -> bool {
        self.disk.borrow().clear_failures();
        MountedDisk::mount(self.disk.borrow().clone());
        let (node, map) = (NodeId(self.id), maps::read(&self.config.borrow(), NodeId(self.id)));
        let mut assignments = map.iter().flatten().flat_map(|map| map.placement.iter());
        assignments.any(|(_, one)| {
            let is_handover = one.replicas.len() == 1 && one.incoming().contains(&node);
            is_handover || one.moving.is_some() && one.replicas_after_move() == [node]
        })
    }

    /// Starts a process, as `--role node` does.
    fn launch(self: &Rc<Self>) -> Threads {
        trace!(format!("node {}", self.id), "the process starts");
        self.is_stopping.send_replace(false);
        self.running_release.set(self.release.get());
        self.apply_disk_conditions();
        let mut threads = Threads::new(self.clone(), self.rng.borrow_mut().fork());
        let mut config = Config::clone(&self.config.borrow());
        // The number of workers may differ between nodes, and change at a restart.
        let is_changed = self.script.is_none() && self.rng.borrow_mut().u8(..4) == 0;
        let workers = if is_changed { self.rng.borrow_mut().usize(1..=4) } else { config.threads };
        trace!(format!("node {}", self.id), "the process has {workers} worker threads");
        let layout = ThreadLayout {
            workers: (0..workers).map(|_| threads.spawn_worker()).collect(),
            log: threads.spawn(true),
            syncers: threads.spawn_syncers(),
            files: threads.spawn(true),
            control: threads.spawn(false),
            archive: config.archive.is_some().then(|| threads.spawn(false)),
        };
        config.join.extend(self.join.get().map(|node| (host(node), PEER_PORT)));
        self.is_joining.set(true);
        let (config, id, stopping) = (Arc::new(config), self.id, self.is_stopping.subscribe());
        threads.spawn(false).spawn(move || serve(config, NodeId(id), layout, stopping));
        threads
    }
}

/// Runs a node on its service thread until it has shut down.
async fn serve(
    config: Arc<Config>,
    id: NodeId,
    layout: ThreadLayout,
    mut is_stopping: watch::Receiver<bool>,
) {
    let clock = || with_running(|machine| machine.clock.now());
    let env = NodeEnv {
        // The simulated data directories do not exist.
        scratch_directory: |_| None,
        clock,
        usage: || None,
        open_store: |url, _| crate::object_store::open(url),
        disk_space: |_| with_running(Machine::disk_space),
        occupied_bytes: |_| with_running(Machine::occupied_bytes),
        stopwatch: || with_running(Machine::read_stopwatch),
        coarse_stopwatch: || with_running(Machine::read_stopwatch),
        thread_cpu_ms: || None,
        started: clock().wall,
        process_id: id.0.into(),
        boot: || with_running(|machine| format!("boot-{}", machine.clock.booted_ms.get())),
        stop: exit_fatally,
        newest_version: with_running(|machine| machine.running_release.get()),
        failpoint: Failpoint::observed(Observer { reach, crash: || with_running(Machine::crash) }),
    };
    let (_reloader, credentials) = watch::channel(Arc::default());
    let security = NodeSecurity { declared: config.security.users().unwrap(), credentials };
    let (shutdown, mut requests) = mpsc::channel(1);
    let mut node = match node::start(config, id, layout, env, security, shutdown).await {
        Ok(node) => node,
        Err(error) => return exit_fatally(&error.to_string()),
    };
    with_running(|machine| machine.is_joining.set(false));
    let formed = node.take_formed().unwrap();
    tokio::task::spawn_local(async {
        if formed.await.is_ok() {
            with_running(|machine| {
                if machine.refusals.get() > 0 && !machine.is_exiting() {
                    fail("a removed node never serves again", &format!("node {}", machine.id));
                }
                machine.note_disturbance();
                machine.is_serving.set(true);
                machine.has_served.set(true);
            });
        }
    });
    tokio::select! {
        biased;
        _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        Some(_) = requests.recv() => {
            if with_running(|machine| machine.script.is_some()) {
                with_running(|machine| machine.record_exit(DECOMMISSIONED));
            } else if !with_running(|machine| machine.may_be_removed.get()) {
                fail("only a decommissioned node shuts itself down", &format!("node {id}"));
            }
        }
    }
    with_running(Machine::shut_down);
    let _ = timeout(STOP_MAX, node.stop(true)).await;
    with_running(|machine| machine.kill(Exit::Crash));
}

/// Records that the running node has reached a protocol step. Returns whether it must crash there.
fn reach(point: Point) -> bool {
    with_running(|machine| {
        let Some(script) = &machine.script else { return false };
        let Some(trap) = script.trap.get().filter(|trap| trap.point == point) else { return false };
        script.trap.set(trap.passes.checked_sub(1).map(|passes| Trap { passes, ..trap }));
        if trap.passes > 0 {
            return false;
        }
        trace!("fault", "node {} reaches {point:?}", machine.id);
        if !trap.is_fatal {
            machine.set(Condition::Paused, true);
        }
        trap.is_fatal
    })
}

/// Ends the running process. A node may exit by itself only after a disk failure, its removal, or
/// for one of the [`RESTART_REASONS`].
fn exit_fatally(reason: &str) {
    with_running(|machine| {
        if machine.is_exiting() {
            return;
        }
        trace!(format!("node {}", machine.id), "exits: {reason}");
        if machine.script.is_some() {
            machine.record_exit(reason);
        } else if machine.may_be_removed.get() && reason.contains("removed") {
            machine.refusals.update(|count| count + 1);
        } else if !machine.may_exit.get() && !RESTART_REASONS.iter().any(|one| reason.contains(one))
        {
            fail("a node exits only if its disk fails", &format!("node {}: {reason}", machine.id));
        }
        machine.crash();
    });
}
