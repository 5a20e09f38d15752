//! The choices that a seed makes: the cluster's shape and settings, its workloads and its faults.
//!
//! Each seed uses only some workloads and some kinds of faults. Mixing all of them would keep every
//! run in the same few states (Groce et al. 2012, "Swarm Testing").

use crate::Overrides;
use crate::faults::{self, Fault, FaultKind};
use crate::membership::Membership;
use crate::workloads::{self, Workload};
use fastrand::Rng;
use quorate_config::{Config, Durability};
use std::fmt::Write;
use std::time::Duration;

pub const CLIENT_PORT: u16 = 7001;
pub const PEER_PORT: u16 = 7101;
pub const SENTINEL_PORT: u16 = 7301;
pub const CLUSTER_PORT: u16 = 7401;
pub const HTTP_PORT: u16 = 7201;

/// The time for which some runs have no faults. It exceeds the timeouts of commands.
const QUIET_START: Duration = Duration::from_secs(12);

/// The id that stands for the clients' host, on which a proxy may run.
pub const CLIENTS: u16 = 0;

/// Returns the name of a node's host.
pub fn host(node: u16) -> String {
    if node == CLIENTS { "clients".into() } else { format!("node{node}") }
}

/// The size of a cluster. With `--resize`, this is its size at the end of the run.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of nodes. Their ids start at 1.
    pub nodes: u16,
    /// The number of replicas of table 0, whose durability is `sync`.
    pub replicas: u16,
    pub workers: usize,
    pub partitions: u16,
}

/// The speed of a healthy network and of healthy machines.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The longest delay of a packet.
    pub latency: Duration,
    /// The socket buffer of each direction of a connection, in bytes.
    pub socket_bytes: usize,
    /// The longest wait of a thread for its disk, in ms.
    pub disk_ms: u64,
    /// The share of wake-ups after which a thread waits for a processor, in percent.
    pub preempted_percent: u32,
    /// Whether the nodes' clocks have different offsets and rates.
    pub has_skew: bool,
}

/// The id of the first node of a standby.
const STANDBY_IDS: u16 = 21;

/// A second cluster that follows the archive of the first.
#[derive(Debug)]
pub struct StandbyPlan {
    pub nodes: Vec<u16>,
    /// The faults, whose nodes are counted from 1 within this cluster.
    pub faults: Vec<Fault>,
    yaml: String,
}

impl StandbyPlan {
    /// Chooses a standby for the cluster with the file `primary`, whose faults end at `duration`.
    fn new(rng: &mut Rng, primary: &str, kinds: &[FaultKind], duration: Duration) -> StandbyPlan {
        let (count, partitions) = (pick(rng, &[1, 3]), pick(rng, &[1, 2, 4]));
        let shape = Shape { nodes: count, replicas: count, workers: rng.usize(1..=2), partitions };
        let nodes = Vec::from_iter(STANDBY_IDS..STANDBY_IDS + count);
        let own = yaml(&shape, &nodes, &[Workload::Standby], rng);
        // Both sites need the same name, which is the first line.
        let lines = primary.lines().take(1).chain(own.lines().skip(1));
        let yaml = Vec::from_iter(lines).join("\n").replace("url:", "standby: true, url:");
        let (mut faults, _) = faults::schedule(rng, &shape, kinds);
        faults.retain(|fault| fault.start + fault.length <= duration);
        StandbyPlan { nodes, faults, yaml }
    }

    pub fn config(&self) -> Config {
        parse(&self.yaml)
    }
}

/// Everything that determines a run.
#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub shape: Shape,
    pub membership: Membership,
    pub timing: Timing,
    pub workloads: Vec<Workload>,
    pub faults: Vec<Fault>,
    pub standby: Option<StandbyPlan>,
    /// The time at which the last fault is repaired and the clients stop.
    pub duration: Duration,
    /// The nodes' `cluster.yaml`.
    pub yaml: String,
    /// The size of a log segment in bytes, which may be smaller than the file allows.
    segment_bytes: u64,
    /// The memory of a node in bytes, from which it derives its budgets. 0 is unlimited.
    memory_bytes: u64,
    /// Whether size limits shrink, so that small values take the paths of large ones.
    pub has_small_limits: bool,
    /// Whether the clients of the workloads that check histories may use a proxy.
    pub has_proxy: bool,
}

impl Plan {
    pub fn new(seed: u64, overrides: &Overrides) -> Plan {
        // Each choice has its own generator, so that a change to one leaves the others as they are.
        let mut root = Rng::with_seed(seed);
        let [mut shapes, mut loads, mut schedule, mut members] = [(); 4].map(|()| root.fork());
        let rng = &mut shapes;
        let nodes = pick(rng, &[1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 7]);
        let nodes = overrides.nodes.unwrap_or(nodes);
        let replicas = match nodes {
            ..3 => 1,
            3..5 => 3,
            _ => pick(rng, &[3, 3, 5]),
        };
        let (workers, partitions) = (rng.usize(1..=4), pick(rng, &[2, 3, 5]));
        let partitions = if root.u8(..3) == 0 { 1 } else { partitions };
        let shape = Shape {
            nodes,
            replicas,
            workers,
            partitions: overrides.partitions.unwrap_or(partitions),
        };
        let timing = Timing {
            latency: Duration::from_millis(pick(rng, &[1, 3, 10, 30])),
            socket_bytes: pick(rng, &[4 << 10, 64 << 10, 1 << 20]),
            disk_ms: pick(rng, &[0, 2, 10]),
            preempted_percent: pick(rng, &[0, 2, 20]),
            has_skew: rng.bool(),
        };
        let segment_bytes = pick(rng, &[16 << 10, 64 << 10, 1 << 20]);
        let workloads = match &overrides.workloads[..] {
            [] => workloads::choose(&mut loads),
            chosen => chosen.to_vec(),
        };
        let tables = workloads::tables(&workloads, &mut loads, &shape);
        let membership = match overrides.resize {
            true => Membership::random(&mut members, &shape, tables.contains("index")),
            false => Membership::fixed(&shape),
        };
        // Faults strike all machines, and must spare the data of the smallest cluster.
        let machines = Shape { nodes: membership.machines, replicas: membership.replicas, ..shape };
        let yaml = yaml(&machines, &Vec::from_iter(1..=machines.nodes), &workloads, rng) + &tables;
        let memory_bytes = pick(rng, &[0, 0, 32 << 20]);
        let (mut faults, duration) = faults::schedule(&mut schedule, &machines, &overrides.faults);
        if may_lose_acknowledged_entries(&parse(&yaml)) {
            faults.iter_mut().for_each(Fault::spare_majority);
        }
        // Until the first fault, every timeout is a violation.
        if rng.u8(..10) == 0 {
            faults.retain(|fault| fault.start > QUIET_START);
        }
        let standby = workloads
            .contains(&Workload::Standby)
            .then(|| StandbyPlan::new(&mut root, &yaml, &overrides.faults, duration));
        // A proxy would follow a standby, and has no password.
        let allows_proxy = standby.is_none() && !workloads.contains(&Workload::Acl);
        Plan {
            has_proxy: allows_proxy && (overrides.proxy || root.u8(..4) == 0),
            seed,
            standby,
            shape,
            membership,
            timing,
            workloads,
            faults,
            duration,
            yaml,
            segment_bytes,
            memory_bytes,
            has_small_limits: rng.u8(..4) > 0,
        }
    }

    pub fn has_fault(&self, kind: FaultKind) -> bool {
        self.faults.iter().any(|fault| fault.kind == kind)
    }

    /// Returns the number of failed nodes that every table survives with its receipts, or `None` if
    /// a table has no receipts or may lose replicas.
    pub fn tolerated_failures(&self) -> Option<usize> {
        let classes = parse(&self.yaml).classes();
        let is_fixed = !self.membership.is_resized && !self.workloads.contains(&Workload::Tables);
        let fewest = classes.iter().map(|class| usize::from(class.replicas)).min()?;
        (is_fixed && classes.iter().all(|class| class.of_keys().uses_raft()))
            .then_some((fewest - 1) / 2)
    }

    /// Returns whether the operator may choose any number of replicas, including one.
    pub fn may_set_replicas(&self) -> bool {
        !self.has_fault(FaultKind::LostDisk) && !self.yaml.contains("index")
    }

    /// Returns whether the operator may destroy a node's disk. It never does if the schedule
    /// destroys disks too, and it spares the same majority as the schedule.
    pub fn may_replace_disk(&self, node: u16) -> bool {
        self.membership.replaces_disks
            && !self.has_fault(FaultKind::LostDisk)
            && (node == 1 || !may_lose_acknowledged_entries(&parse(&self.yaml)))
    }

    /// Returns whether the schedule or the operator may destroy a disk.
    pub fn loses_disks(&self) -> bool {
        self.has_fault(FaultKind::LostDisk) || self.membership.replaces_disks
    }

    /// Returns a node's configuration, with a log so short that a light load causes snapshots. It
    /// lists the founders and the node itself.
    pub fn config(&self, node: u16) -> Config {
        let is_listed = |line: &&str| {
            let mut ids = self.membership.founders.iter().chain([&node]);
            !line.contains("host:") || ids.any(|id| line.contains(&format!("id: {id},")))
        };
        let lines: Vec<&str> = self.yaml.lines().filter(is_listed).collect();
        let mut config = parse(&lines.join("\n"));
        config.replication.segment = self.segment_bytes;
        config.replication.retain = self.segment_bytes / 4;
        config.replication.snapshot_after = self.segment_bytes * 2;
        config.process_memory = self.memory_bytes;
        config
    }

    /// Adds a description of the plan to the trace.
    pub fn describe(&self) {
        let Plan { seed, shape, timing, workloads, segment_bytes, .. } = self;
        trace!("plan", "seed {seed}, {:?}, workloads {workloads:?}", self.duration);
        trace!("plan", "{shape:?}, log segments of {segment_bytes} bytes");
        trace!("plan", "{timing:?}, memory limit of {} bytes (0 is none)", self.memory_bytes);
        trace!("plan", "{:?}", self.membership);
        self.yaml.lines().for_each(|line| trace!("config", "{line}"));
        self.faults.iter().for_each(|fault| trace!("schedule", "{fault}"));
        if let Some(standby) = &self.standby {
            standby.yaml.lines().for_each(|line| trace!("config", "standby: {line}"));
            standby.faults.iter().for_each(|fault| trace!("schedule", "standby: {fault}"));
        }
    }
}

fn parse(yaml: &str) -> Config {
    Config::parse("cluster.yaml", yaml).expect("a valid configuration")
}

/// Returns whether a Raft group acknowledges entries before it has synced them.
fn may_lose_acknowledged_entries(config: &Config) -> bool {
    let mut classes = config.classes().into_iter();
    classes.any(|class| !class.is_eventual() && class.durability == Durability::Interval)
}

fn yaml(shape: &Shape, ids: &[u16], workloads: &[Workload], rng: &mut Rng) -> String {
    let Shape { replicas, workers, partitions, .. } = shape;
    // The name seeds the placement of keys.
    let mut text = format!("cluster: simulated-{}\ninsecure: true\nnodes:\n", rng.u16(..));
    for &id in ids {
        let mut ports = format!("client: {CLIENT_PORT}, peer: {PEER_PORT}, http: {HTTP_PORT}");
        if workloads.contains(&Workload::Operator) {
            write!(ports, ", sentinel: {SENTINEL_PORT}, cluster_client: {CLUSTER_PORT}").unwrap();
        }
        writeln!(text, "  - {{ id: {id}, host: {}, {ports} }}", host(id)).unwrap();
    }
    writeln!(text, "data: /data\nthreads: {workers}").unwrap();
    if !workloads.contains(&Workload::Splits) {
        writeln!(text, "partitions: {partitions}").unwrap();
    }
    writeln!(text, "defaults: {{ replicas: {replicas}, durability: sync }}").unwrap();
    writeln!(text, "limits: {{ pipeline: {} }}", pick(rng, &[4, 64, 4096])).unwrap();
    if workloads.contains(&Workload::Backup) || workloads.contains(&Workload::Standby) {
        writeln!(text, "archive: {{ url: archive, retention: {} }}", pick(rng, &["10s", "1h"]))
            .unwrap();
    }
    text
}

/// Returns a random element.
pub fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}
