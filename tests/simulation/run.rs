//! One run of a plan under turmoil.
//!
//! 1. The machines start, and the faults follow their schedule.
//! 2. Once every node has served, the workloads start.
//! 3. The last fault is repaired, and every node must serve again.
//! 4. The workloads finish and check their histories. Then the cluster is checked.
//!
//! A run takes a whole process, because the seed must also determine the state of the libraries.

use crate::client::{ANSWERED, SENT, status};
use crate::connection::Connection;
use crate::faults::{Fault, FaultKind};
use crate::machine::{EPOCH_MS, Machine};
use crate::plan::{CLIENT_PORT, CLIENTS, HTTP_PORT, Plan, Timing, host};
use crate::{entropy, machine, membership, trace, workloads};
use fastrand::Rng;
use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use quorate::actors::proxy::{self, ProxySettings};
use quorate_cluster::version::NEWEST;
use quorate_transport::socket::{listen, network};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The time after a fault within which its node has caught up.
const SETTLING: Duration = Duration::from_secs(4);

/// The time within which all nodes must serve after the last repair.
pub const RECOVERY_MAX: Duration = Duration::from_secs(60);

/// The time within which the workloads must finish after all nodes serve.
const CHECKS_MAX: Duration = Duration::from_secs(600);

/// The time within which the followers of a stopped node must abandon it.
const FAILOVER_MAX: Duration = Duration::from_millis(1_500);

/// The most memory and disk space that a node may use, in bytes. The workloads hold less than 8
/// MiB.
const MEMORY_MAX: usize = 96 << 20;
const DISK_MAX: usize = 96 << 20;

/// The CPU time of a run in seconds, after which the kernel ends it with `SIGXCPU`. That reveals
/// endless loops.
pub const CPU_LIMIT: libc::rlimit = libc::rlimit { rlim_cur: 600, rlim_max: 601 };

/// The default of the proxy's `--wait`.
pub const PROXY_WAIT: Duration = Duration::from_secs(10);

/// A broken promise.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The promise, such as "no acknowledged write is lost".
    pub property: &'static str,
    pub detail: String,
}

/// A workload's view of the run.
#[derive(Clone)]
pub struct Context {
    pub plan: Rc<Plan>,
    machines: Rc<[Rc<Machine>]>,
    begun: Instant,
    is_healed: watch::Receiver<bool>,
    rng: Rc<RefCell<Rng>>,
}

impl Context {
    /// Returns whether faults may still occur. Clients keep working until then.
    pub fn is_running(&self) -> bool {
        self.begun.elapsed() < self.plan.duration
    }

    /// Returns whether the first fault has been injected.
    pub fn has_had_faults(&self) -> bool {
        !self.is_calm_for(Duration::ZERO)
    }

    /// Returns whether the first fault is more than `margin` away.
    pub fn is_calm_for(&self, margin: Duration) -> bool {
        self.plan.faults.iter().all(|fault| fault.start > self.begun.elapsed() + margin)
    }

    /// Waits until all faults are repaired and all nodes have restarted.
    pub async fn healed(&self) {
        let _ = self.is_healed.clone().wait_for(|is_healed| *is_healed).await;
    }

    /// Returns a new seeded generator.
    pub fn rng(&self) -> Rng {
        self.rng.borrow_mut().fork()
    }

    /// Returns whether a node was paused, offline or restarting at any time since `since`. The proxy,
    /// whose id is [`CLIENTS`], is disturbed by any node.
    pub fn is_disturbed(&self, node: u16, since: Instant) -> bool {
        let since = (since - self.begun).saturating_sub(Duration::from_millis(1));
        self.behind(node).any(|machine| machine.is_disturbed(since))
    }

    /// Returns the machines that may serve a client of `node`.
    fn behind(&self, node: u16) -> impl Iterator<Item = &Rc<Machine>> {
        self.machines.iter().filter(move |machine| node == CLIENTS || node == machine.id)
    }

    pub fn machines(&self) -> &[Rc<Machine>] {
        &self.machines
    }

    /// Returns the machines of the nodes that are members at the end of the run.
    pub fn final_machines(&self) -> &[Rc<Machine>] {
        &self.machines[..self.plan.shape.nodes.into()]
    }

    /// Returns the number of nodes that a client may connect to.
    pub fn nodes(&self) -> usize {
        if self.is_running() { self.machines.len() } else { self.final_machines().len() }
    }

    /// Returns whether a request that `node` has had since `since` must get its true reply, because
    /// only one link, or a minority of the other nodes, has failed meanwhile or shortly before.
    pub fn must_hide_failures(&self, node: u16, since: Instant) -> bool {
        let since = self.begun.max(since.checked_sub(SETTLING).unwrap_or(self.begun));
        let window = since - self.begun..self.begun.elapsed();
        let is_other = |fault: &&Fault| match fault.kind {
            FaultKind::Crash | FaultKind::Restart | FaultKind::Pause | FaultKind::Suspend => false,
            // These may take effect long after their start.
            FaultKind::SyncError | FaultKind::LostDisk | FaultKind::FullDisk => {
                fault.start <= window.end
            }
            _ => fault.start <= window.end && fault.start + fault.length >= window.start,
        };
        let disturbed = (1..=self.machines.len() as u16).filter(|id| self.is_disturbed(*id, since));
        let disturbed = disturbed.count();
        let failures = match Vec::from_iter(self.plan.faults.iter().filter(is_other))[..] {
            [] => disturbed,
            [only] if only.cuts_one_link.get() && disturbed == 0 => 1,
            _ => return false,
        };
        (node == CLIENTS || !self.is_disturbed(node, since))
            && self.plan.tolerated_failures().is_some_and(|most| failures <= most)
    }

    /// Returns whether a request to `node` may fail.
    pub fn may_fail(&self, node: u16) -> bool {
        // A demotion closes all connections.
        self.has_had_faults()
            || self.plan.standby.is_some()
            || self.behind(node).any(|machine| machine.may_refuse_clients())
    }

    async fn all_serving(&self) {
        while !self.final_machines().iter().all(|machine| machine.is_serving()) {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Prints the outcome of a failed run, and exits. [`crate::search`] parses the line.
pub fn fail(property: &str, detail: &str) -> ! {
    trace::print_history();
    println!("violated after {:.3} s: {property}\n{detail}", trace::now().as_secs_f64());
    std::process::exit(1)
}

/// Prepares this thread for a run, and returns a simulation without hosts.
pub fn simulation(timing: &Timing, rng: &mut Rng) -> turmoil::Sim<'static> {
    entropy::seed(rng.u64(..));
    // tokio would catch the panic of a task, whereas the binary aborts.
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let detail = format!("{}\nat {place}", panic.payload_as_str().unwrap_or_default());
        match machine::running_node() {
            Some(node) => {
                let backtrace = std::backtrace::Backtrace::capture();
                fail("no code panics", &format!("node {node}: {detail}\n{backtrace}"))
            }
            None => fail("the test's assertions hold", &detail),
        }
    }));
    // SAFETY: the call only reads its argument.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &CPU_LIMIT) };
    // The Exporter's thread needs a System, although no simulated client uses it.
    std::mem::forget(actix_rt::System::new());
    network::with(|network| network.buffer_bytes = timing.socket_bytes);
    turmoil::Builder::new()
        .rng_seed(rng.u64(..))
        .epoch(UNIX_EPOCH + Duration::from_millis(EPOCH_MS))
        .simulation_duration(Duration::MAX)
        .max_message_latency(timing.latency)
        .ephemeral_ports(10_000..=u16::MAX)
        // The sockets count bytes instead of segments.
        .tcp_capacity(1 << 24)
        .enable_random_order()
        .build()
}

/// Adds a machine's host to a simulation.
pub fn add_host(sim: &mut turmoil::Sim<'static>, machine: Rc<Machine>) {
    sim.host(host(machine.id), move || {
        let machine = machine.clone();
        async move {
            machine.supervise().await;
            Ok(())
        }
    });
}

/// Runs a plan, prints its outcome and exits.
pub fn run(plan: Plan) -> ! {
    let mut rng = Rng::with_seed(!plan.seed);
    let mut sim = simulation(&plan.timing, &mut rng);
    if plan.has_small_limits {
        quorate_base::rules::use_small_limits();
    }
    plan.describe();
    let mut machines = Vec::new();
    for id in 1..=plan.membership.machines {
        let (address, config) = (sim.lookup(host(id)), Arc::new(plan.config(id)));
        let is_founder = plan.membership.founders.contains(&id);
        let origin = (is_founder, plan.membership.release);
        let machine = Rc::new(Machine::new(id, address, config, origin, plan.timing, rng.fork()));
        add_host(&mut sim, machine.clone());
        machines.push(machine);
    }
    let mut standby = Vec::new();
    for (site, &id) in
        plan.standby.iter().flat_map(|site| site.nodes.iter().map(move |id| (site, id)))
    {
        let (address, config) = (sim.lookup(host(id)), Arc::new(site.config()));
        let machine = Machine::new(id, address, config, (true, NEWEST), plan.timing, rng.fork());
        standby.push(Rc::new(machine));
    }
    standby.iter().for_each(|machine| add_host(&mut sim, machine.clone()));
    sim.client("clients", async move {
        let run = direct(plan, machines.into(), standby.into(), rng);
        if let Err(Violation { property, detail }) = run.await {
            fail(property, &detail);
        }
        Ok(())
    });
    while !sim.step().expect("the hosts return no errors") {
        trace::set_now(sim.elapsed());
    }
    let [answered, sent] = [&ANSWERED, &SENT].map(|count| count.load(Ordering::Relaxed));
    let seconds = trace::now().as_secs_f64();
    println!("passed after {seconds:.3} s: {answered} of {sent} requests were executed");
    // Destructors would run outside their simulated hosts.
    std::process::exit(0)
}

/// Runs a proxy on the clients' host, with its default settings and the addresses of some nodes.
pub async fn serve_proxy(seeds: Vec<u16>) {
    let settings = ProxySettings {
        seeds: seeds.iter().map(|id| (host(*id), CLIENT_PORT)).collect(),
        tls: None,
        login: None,
        wait: PROXY_WAIT,
        clients_max: 1_000,
        memory_max: 64 << 20,
    };
    let open = async |port| listen(&host(CLIENTS), port).await.unwrap();
    proxy::serve(settings, vec![open(CLIENT_PORT).await.into()], Some(open(HTTP_PORT).await)).await
}

/// Injects the faults and runs the workloads.
async fn direct(
    plan: Plan,
    machines: Rc<[Rc<Machine>]>,
    standby: Rc<[Rc<Machine>]>,
    rng: Rng,
) -> Result<(), Violation> {
    let (begun, (healed, is_healed)) = (Instant::now(), watch::channel(false));
    let (plan, rng) = (Rc::new(plan), Rc::new(RefCell::new(rng)));
    let context = Context { plan: plan.clone(), machines, begun, is_healed, rng };
    let inject = |fault| spawn_local(Fault::run(fault, context.machines.clone(), begun));
    let mut faults: Vec<_> = plan.faults.iter().cloned().map(inject).collect();
    for fault in plan.standby.iter().flat_map(|site| &site.faults) {
        faults.push(spawn_local(fault.clone().run(standby.clone(), begun)));
    }
    let have_faults_ended = Cell::new(false);
    let repair = async {
        join_all(faults).await;
        sleep_until(begun + plan.duration).await;
        // A sync that has not failed yet must not fail during the checks.
        context.machines.iter().chain(&*standby).for_each(|machine| machine.cancel_sync_failure());
        have_faults_ended.set(true);
        Ok(())
    };
    let supervise = async {
        let resize = membership::operate(&context, || have_faults_ended.get());
        if let Err(violation) = futures::try_join!(repair, resize) {
            return violation;
        }
        if timeout(RECOVERY_MAX, context.all_serving()).await.is_err() {
            let idle = context.final_machines().iter().filter(|machine| !machine.is_serving());
            let idle: Vec<u16> = idle.map(|machine| machine.id).collect();
            let detail = format!("nodes {idle:?} do not serve after {RECOVERY_MAX:?}");
            return Violation { property: "all nodes serve after the faults end", detail };
        }
        trace!("fault", "all faults are repaired, and all nodes serve");
        healed.send_replace(true);
        sleep(CHECKS_MAX).await;
        let detail = format!("the workloads have not finished after {CHECKS_MAX:?}");
        Violation { property: "clients make progress after the faults end", detail }
    };
    let work = async {
        let founders = plan.membership.founders.iter();
        while !founders.clone().all(|id| context.machines[usize::from(*id) - 1].has_served()) {
            sleep(Duration::from_millis(20)).await;
        }
        if plan.has_proxy {
            spawn_local(serve_proxy(Vec::from_iter(1..=plan.membership.machines)));
            sleep(Duration::from_millis(1)).await;
        }
        let start = |workload| {
            spawn_local(workloads::run(workload, context.clone())).map(|result| result.unwrap())
        };
        try_join_all(plan.workloads.iter().copied().map(start)).await?;
        context.healed().await;
        workloads::check_cluster(&(1..=plan.shape.nodes).collect::<Vec<_>>()).await
    };
    tokio::select! {
        biased;
        result = work => result,
        violation = supervise => Err(violation),
        violation = watch_usage(&context.machines) => Err(violation),
        Err(violation) = check_failovers(&context) => Err(violation),
        Err(violation) = check_absences(&context) => Err(violation),
    }
}

/// Checks that no voter still follows a node that has been stopped for [`FAILOVER_MAX`], unless
/// another fault interferes. The check sends no commands, so idle groups stay quiescent.
async fn check_failovers(context: &Context) -> Result<(), Violation> {
    // During a move, a replica that does not vote may keep following a stopped node.
    let faults = &context.plan.faults;
    for fault in faults.iter().filter(|_| !context.plan.membership.is_resized) {
        let (checked_at, end) = (fault.start + FAILOVER_MAX, fault.start + fault.length);
        let interferes = |other: &Fault| {
            other.number != fault.number
                && other.start < checked_at
                && other.start + other.length + FAILOVER_MAX > fault.start
        };
        let stops = matches!(fault.kind, FaultKind::Pause | FaultKind::Suspend);
        if !stops || end < checked_at || faults.iter().any(interferes) {
            continue;
        }
        sleep_until(context.begun + checked_at).await;
        let check = async |node| {
            let Ok(Ok(status)) = timeout(end - checked_at, status(node)).await else {
                return Ok(());
            };
            let mut replicas = status["replicas"].as_array().into_iter().flatten();
            let stale = replicas.find(|it| it["leader"] == fault.node && it["rebuilding"] == false);
            match stale.filter(|_| !context.is_disturbed(node, context.begun + fault.start)) {
                Some(replica) => Err(Violation {
                    property: "a stopped leader is abandoned",
                    detail: format!("{FAILOVER_MAX:?} into {fault}, node {node} has {replica}"),
                }),
                None => Ok(()),
            }
        };
        let others = (1..=context.plan.shape.nodes).filter(|node| *node != fault.node);
        try_join_all(others.map(check)).await?;
    }
    Ok(())
}

/// Checks that a node does not execute a request that it was sent early in a pause of at least
/// [`FAILOVER_MAX`], unless another fault keeps its peers from noticing the pause.
async fn check_absences(context: &Context) -> Result<(), Violation> {
    let Plan { faults, shape, membership, .. } = &*context.plan;
    let is_long = |fault: &&Fault| fault.kind == FaultKind::Pause && fault.length >= FAILOVER_MAX;
    for fault in faults.iter().filter(is_long).filter(|_| !membership.is_resized) {
        let (calm_from, end) =
            (fault.start.saturating_sub(FAILOVER_MAX), fault.start + fault.length);
        let interferes = |other: &Fault| {
            other.number != fault.number
                && other.start < end + FAILOVER_MAX
                && other.start + other.length > calm_from
        };
        if shape.nodes == 1 || calm_from.is_zero() || faults.iter().any(interferes) {
            continue;
        }
        sleep_until(context.begun + fault.start - Duration::from_millis(10)).await;
        if (1..=shape.nodes).any(|node| context.is_disturbed(node, context.begun + calm_from)) {
            continue;
        }
        sleep(Duration::from_millis(20)).await;
        let Ok(mut connection) = Connection::open(fault.node, CLIENT_PORT).await else { continue };
        trace!("absence", "to node {}: PING", fault.node);
        if let Ok(reply) = connection.call("PING").await {
            let detail = format!("after {fault}, a request from its start returns {reply:?}");
            return Err(Violation { property: "a resumed node starts no earlier input", detail });
        }
    }
    Ok(())
}

/// Samples the nodes' memory and disk space, and returns once either exceeds its bound.
async fn watch_usage(machines: &[Rc<Machine>]) -> Violation {
    loop {
        sleep(Duration::from_millis(500)).await;
        if let Err(violation) = machines.iter().try_for_each(|machine| check_usage(machine)) {
            return violation;
        }
    }
}

/// Checks a node's memory and disk space.
pub fn check_usage(machine: &Machine) -> Result<(), Violation> {
    // The exact memory differs between runs of one seed, so it stays out of the trace.
    let ((memory, disk), id) = (machine.usage(), machine.id);
    if memory <= MEMORY_MAX && disk <= DISK_MAX {
        return Ok(());
    }
    let (memory, disk) = (memory >> 20, disk >> 20);
    let detail = format!("node {id} uses {memory} MiB of memory and {disk} MiB of files");
    Err(Violation { property: "memory and disk space are bounded", detail })
}
