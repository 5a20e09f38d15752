//! A scenario's cluster: its time, its processes and its configuration.

use super::{Setup, TIMEOUT, ms};
use crate::entropy::SYSTEM_TIME;
use crate::machine::{Condition, Exit, Machine, Script};
use crate::plan::{CLIENT_PORT, CLUSTER_PORT, HTTP_PORT, PEER_PORT, SENTINEL_PORT, host};
use crate::run::{self, RECOVERY_MAX, Violation, fail};
use crate::{trace, workloads};
use fastrand::Rng;
use quorate_cluster::version::NEWEST;
use quorate_config::Config;
use quorate_transport::socket::blocking::{DRIVER, block_on};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The first and the longest interval at which [`Cluster::wait_for`] evaluates its condition.
const POLL_MIN: Duration = ms(5);
const POLL_MAX: Duration = ms(250);

type Task = Pin<Box<dyn Future<Output = ()>>>;
type Action = Box<dyn FnOnce(&Cluster)>;

thread_local! {
    /// The cluster that the blocking calls of clients and tools advance.
    static CLUSTER: OnceCell<&'static Cluster> = const { OnceCell::new() };
}

pub struct Cluster {
    sim: RefCell<turmoil::Sim<'static>>,
    setup: Setup,
    rng: RefCell<Rng>,
    machines: RefCell<BTreeMap<u16, Rc<Machine>>>,
    /// The `cluster.yaml` of the `admin` tool, and of nodes without a file of their own.
    yaml: RefCell<String>,
    own_yamls: RefCell<BTreeMap<u16, String>>,
    /// The queue of the clients' host.
    tasks: mpsc::UnboundedSender<Task>,
    /// The actions of [`Cluster::after`], with their due times.
    actions: RefCell<Vec<(Duration, Action)>>,
    /// The repairs of the faults that [`Cluster::heal`] ends.
    pub(super) repairs: RefCell<Vec<Box<dyn FnOnce()>>>,
    has_final_checks: Cell<bool>,
}

impl Cluster {
    pub(super) fn new(setup: &Setup, seed: u64) -> &'static Cluster {
        let mut rng = Rng::with_seed(seed);
        let mut sim = run::simulation(&setup.timing, &mut rng);
        let (tasks, mut queue) = mpsc::unbounded_channel::<Task>();
        sim.client("clients", async move {
            while let Some(task) = queue.recv().await {
                tokio::task::spawn_local(task);
            }
            Ok(())
        });
        let cluster: &Cluster = Box::leak(Box::new(Cluster {
            sim: RefCell::new(sim),
            setup: setup.clone(),
            rng: RefCell::new(rng),
            machines: RefCell::default(),
            yaml: RefCell::default(),
            own_yamls: RefCell::default(),
            tasks,
            actions: RefCell::default(),
            repairs: RefCell::default(),
            has_final_checks: Cell::new(true),
        }));
        CLUSTER.with(|cell| *cell.get_or_init(|| cluster));
        DRIVER.set(Some(drive));
        let founders: Vec<u16> = (1..=setup.nodes).collect();
        cluster.set_yaml(&cluster.yaml_of(&founders, &setup.settings));
        founders.iter().for_each(|id| drop(cluster.machine(*id)));
        cluster
    }

    // Time.

    /// Returns the simulated time since the start of the scenario.
    pub fn now(&self) -> Duration {
        trace::now()
    }

    /// Runs the cluster for the given time.
    pub fn advance(&self, duration: Duration) {
        trace!("scenario", "wait for {duration:?}");
        self.run_for(duration);
    }

    pub(super) fn run_for(&self, duration: Duration) {
        let end = self.now() + duration;
        while self.now() < end {
            self.step();
        }
    }

    /// Runs the cluster until `query` returns a value. `expectation` is a sentence such as "node 2
    /// leads".
    ///
    /// The condition is evaluated at growing intervals, and once more when `limit` has passed.
    #[track_caller]
    pub fn wait_for<T>(
        &self,
        expectation: &str,
        limit: Duration,
        mut query: impl FnMut() -> Option<T>,
    ) -> T {
        let (end, mut interval) = (self.now() + limit, POLL_MIN);
        loop {
            let asked_at = self.now();
            if let Some(answer) = query().filter(|_| asked_at <= end) {
                return answer;
            }
            assert!(self.now() < end, "expected within {limit:?}: {expectation}");
            self.run_for(interval.min(end - self.now()));
            interval = (interval * 3 / 2).min(POLL_MAX);
        }
    }

    /// Runs `action` once `delay` has passed, in the middle of whichever call then waits. This
    /// injects a fault while the scenario is blocked in the `admin` tool, for example.
    pub fn after(&self, delay: Duration, action: impl FnOnce(&Cluster) + 'static) {
        self.actions.borrow_mut().push((self.now() + delay, Box::new(action)));
    }

    /// Starts a task on the clients' host. It runs whenever the scenario waits, and can use
    /// [`crate::connection::Connection`]. A panic in the task fails the scenario.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.send(Box::pin(task)).unwrap();
    }

    /// Runs all hosts for 1 ms.
    pub(super) fn step(&self) {
        let mut sim = self.sim.try_borrow_mut().expect("a task must not call a blocking function");
        SYSTEM_TIME.set(Duration::ZERO);
        sim.step().unwrap();
        trace::set_now(sim.elapsed());
        SYSTEM_TIME.set(sim.elapsed());
        drop(sim);
        if self.now().subsec_millis() == 0 {
            self.machines.borrow().values().for_each(|machine| check(run::check_usage(machine)));
        }
        let due = self.actions.borrow_mut().extract_if(.., |(due, _)| *due <= self.now()).next();
        due.into_iter().for_each(|(_, action)| action(self));
    }

    // Configuration.

    /// Returns the shared `cluster.yaml`.
    pub fn yaml(&self) -> String {
        self.yaml.borrow().clone()
    }

    /// Returns a `cluster.yaml` with the given nodes and top-level settings.
    pub fn yaml_of(&self, nodes: &[u16], settings: &str) -> String {
        let mut yaml = "cluster: scenario\ninsecure: true\ndata: /data\nnodes:\n".to_owned();
        for id in nodes {
            let zone = self.setup.zones.get(usize::from(*id) - 1);
            yaml += &format!(
                "  - {{ id: {id}, host: {}, {}client: {CLIENT_PORT}, peer: {PEER_PORT}, \
                 http: {HTTP_PORT}, sentinel: {SENTINEL_PORT}, cluster_client: {CLUSTER_PORT} }}\n",
                host(*id),
                zone.map(|zone| format!("zone: {zone}, ")).unwrap_or_default(),
            );
        }
        let count = (!self.setup.is_elastic).then_some(("partitions:", "60"));
        for (name, value) in
            [("threads:", "2"), ("replication:", "{ segment: 1MiB }")].into_iter().chain(count)
        {
            if !settings.lines().any(|line| line.starts_with(name)) {
                yaml += &format!("{name} {value}\n");
            }
        }
        yaml + settings
    }

    /// Replaces the shared `cluster.yaml`. A node reads it when it starts.
    pub fn set_yaml(&self, yaml: &str) {
        self.yaml.replace(yaml.to_owned());
    }

    /// Gives a node a `cluster.yaml` of its own.
    pub fn set_yaml_of(&self, id: u16, yaml: &str) {
        self.own_yamls.borrow_mut().insert(id, yaml.to_owned());
    }

    /// Returns the configuration with which a node would start.
    #[track_caller]
    pub fn config(&self, id: u16) -> Config {
        let yaml = self.own_yamls.borrow().get(&id).cloned().unwrap_or_else(|| self.yaml());
        Config::parse("cluster.yaml", &yaml).unwrap()
    }

    // Processes.

    /// Returns the ids of all machines so far, including those that are down.
    pub fn ids(&self) -> Vec<u16> {
        self.machines.borrow().keys().copied().collect()
    }

    /// Returns a node's machine, and adds it to the network on first use. Ids range from 1 to 10.
    pub fn machine(&self, id: u16) -> Rc<Machine> {
        let create = || {
            let (mut sim, rng) = (self.sim.borrow_mut(), self.rng.borrow_mut().fork());
            let (address, config) = (sim.lookup(host(id)), Arc::new(self.config(id)));
            let machine = Machine::new(id, address, config, (true, NEWEST), self.setup.timing, rng);
            let machine = Rc::new(machine.scripted());
            run::add_host(&mut sim, machine.clone());
            machine
        };
        self.machines.borrow_mut().entry(id).or_insert_with(create).clone()
    }

    pub(super) fn with_script<T>(&self, id: u16, access: impl FnOnce(&Script) -> T) -> T {
        access(self.machine(id).script.as_ref().unwrap())
    }

    pub fn is_running(&self, id: u16) -> bool {
        self.with_script(id, |script| script.is_running.get())
    }

    /// Starts a node's process, and does not wait until it is ready.
    #[track_caller]
    pub fn launch(&self, id: u16) {
        self.launch_with(id, self.config(id));
    }

    /// Starts a node's process with `--join`, and does not wait until it is ready. Unless the node
    /// has its own file, it gets one with the initial settings that lists all machines.
    #[track_caller]
    pub fn launch_joining(&self, id: u16, through: u16) {
        self.machine(id);
        let yaml = self.yaml_of(&self.ids(), &self.setup.settings);
        self.own_yamls.borrow_mut().entry(id).or_insert(yaml);
        let mut config = self.config(id);
        config.join = vec![(host(through), PEER_PORT)];
        self.launch_with(id, config);
    }

    /// Starts a node's process with the given configuration.
    #[track_caller]
    pub fn launch_with(&self, id: u16, config: Config) {
        assert!(!self.is_running(id), "node {id} is already running");
        self.check_no_exit(id);
        let machine = self.machine(id);
        machine.configure(config);
        machine.set(Condition::Down, false);
        // The process may exit again within one step.
        while !self.is_running(id) && !machine.is(Condition::Down) {
            self.step();
        }
    }

    /// Starts a node, and waits until it is ready.
    #[track_caller]
    pub fn start(&self, id: u16) {
        self.launch(id);
        self.wait_ready(id);
    }

    /// Adds a node with the next id through a member, waits until it is ready, and returns its id.
    #[track_caller]
    pub fn join(&self, through: u16) -> u16 {
        let id = self.ids().last().unwrap() + 1;
        self.launch_joining(id, through);
        self.wait_ready(id);
        id
    }

    /// Starts all nodes that are down, and waits until every node is ready and knows all leaders.
    #[track_caller]
    pub fn start_all(&self) {
        self.ids().into_iter().filter(|id| !self.is_running(*id)).for_each(|id| self.launch(id));
        for id in self.ids() {
            self.wait_ready(id);
        }
    }

    /// Kills a node's process, as `SIGKILL` does. Its written data survives, synced or not.
    #[track_caller]
    pub fn kill(&self, id: u16) {
        self.end(&[id], Exit::Crash);
    }

    /// Kills several processes in the same instant.
    #[track_caller]
    pub fn kill_all(&self, ids: &[u16]) {
        self.end(ids, Exit::Crash);
    }

    /// Cuts the power of machines in the same instant. Unsynced writes are lost or torn,
    /// connections stay open at the other end, and the next process sees a new boot.
    #[track_caller]
    pub fn cut_power(&self, ids: &[u16]) {
        self.end(ids, Exit::PowerLoss);
    }

    /// Cuts a machine's power, and replaces its disk with an empty one.
    #[track_caller]
    pub fn lose_disk(&self, id: u16) {
        self.end(&[id], Exit::LostDisk);
    }

    /// Ends processes. A machine that is already down can still lose its power or its disk.
    #[track_caller]
    fn end(&self, ids: &[u16], exit: Exit) {
        for id in ids {
            self.check_no_exit(*id);
            self.lift(*id, Condition::Paused);
            self.machine(*id).kill(exit);
        }
        while ids.iter().any(|id| self.machine(*id).is_exiting() || self.is_running(*id)) {
            self.step();
        }
    }

    /// Starts an orderly shutdown, as `SIGTERM` does.
    pub fn terminate(&self, id: u16) {
        trace!("fault", "node {id} receives SIGTERM");
        self.machine(id).shut_down();
    }

    /// Shuts a node down in order, and waits until its process has ended.
    #[track_caller]
    pub fn stop(&self, id: u16) {
        self.terminate(id);
        self.wait_stopped(id);
    }

    /// Waits until a process has ended after [`Cluster::terminate`] or [`Cluster::kill_at`].
    #[track_caller]
    pub fn wait_stopped(&self, id: u16) {
        self.step_until(&format!("node {id} stops"), || !self.is_running(id));
        self.check_no_exit(id);
    }

    /// Waits until a node exits by itself, and returns its error message or
    /// [`super::DECOMMISSIONED`]. Every other such exit fails the scenario.
    #[track_caller]
    pub fn wait_for_exit(&self, id: u16) -> String {
        self.step_until(&format!("node {id} exits"), || !self.is_running(id));
        let reason = self.with_script(id, |script| script.exit_reason.take());
        reason.expect("the node has exited by itself")
    }

    /// Like [`Cluster::wait_for`], for a condition that is cheap enough to evaluate after each
    /// step.
    #[track_caller]
    pub fn step_until(&self, expectation: &str, mut holds: impl FnMut() -> bool) {
        let end = self.now() + 2 * TIMEOUT;
        while !holds() {
            assert!(self.now() < end, "expected within {:?}: {expectation}", 2 * TIMEOUT);
            self.step();
        }
    }

    pub(super) fn check_no_exit(&self, id: u16) {
        if let Some(reason) = self.with_script(id, |script| script.exit_reason.take()) {
            fail("a node exits only when the scenario expects it", &format!("node {id}: {reason}"));
        }
    }

    // The end of a scenario.

    /// Omits the final checks, for a story that ends with a cluster that cannot recover.
    pub fn skip_final_checks(&self, reason: &str) {
        trace!("scenario", "no final checks: {reason}");
        self.has_final_checks.set(false);
    }

    /// Repairs all faults, restarts the members that are down, and checks the cluster.
    pub(super) fn finish(&self) {
        self.ids().into_iter().for_each(|id| self.check_no_exit(id));
        if !self.has_final_checks.get() {
            return;
        }
        trace!("scenario", "the story has ended: repairing all faults for the final checks");
        self.actions.take();
        self.heal();
        for id in self.ids() {
            self.machine(id).repair();
            self.with_script(id, |script| script.trap.take());
        }
        let members = self.members();
        members.iter().filter(|id| !self.is_running(**id)).for_each(|id| self.launch(*id));
        self.wait_for("all members serve after the faults end", RECOVERY_MAX, || {
            members.iter().for_each(|id| self.check_no_exit(*id));
            members.iter().all(|id| self.machine(*id).is_serving()).then_some(())
        });
        check(block_on(workloads::check_cluster(&members)));
        members.iter().for_each(|id| self.check_no_exit(*id));
    }

    /// Returns the members in the newest map of a running node, or all machines if none is running.
    fn members(&self) -> Vec<u16> {
        let serving = self.ids().into_iter().filter(|id| self.machine(*id).is_serving());
        let maps = serving.filter_map(|id| Some(self.status(id)?["map"].take()));
        match maps.max_by_key(|map| map["revision"].as_u64()) {
            Some(map) => {
                map["members"].as_object().unwrap().keys().map(|id| id.parse().unwrap()).collect()
            }
            None => self.ids(),
        }
    }
}

fn check(result: Result<(), Violation>) {
    if let Err(Violation { property, detail }) = result {
        fail(property, &detail);
    }
}

/// Runs a future on the clients' host, and advances the cluster until it is ready.
fn drive(future: Pin<&mut dyn Future<Output = ()>>) {
    // SAFETY: this function returns only after the task has finished with the future. It cannot
    // unwind, because the panic hook exits.
    let future: Pin<&'static mut dyn Future<Output = ()>> = unsafe { std::mem::transmute(future) };
    let (cluster, is_ready) =
        (CLUSTER.with(|cell| *cell.get().unwrap()), Rc::new(Cell::new(false)));
    let done = is_ready.clone();
    cluster.spawn(async move {
        future.await;
        done.set(true);
    });
    while !is_ready.get() {
        cluster.step();
    }
}
