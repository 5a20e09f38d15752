//! The kinds of faults, a seed's schedule of them, and their injection. Faults may overlap.

use crate::machine::{Condition, Exit, Machine};
use crate::plan::{PEER_PORT, Shape, pick};
use clap::ValueEnum;
use fastrand::Rng;
use quorate_transport::socket::network::{self, EndId};
use std::cell::Cell;
use std::fmt;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FaultKind {
    /// The process is killed, possibly between two of its disk operations or socket writes
    Crash,
    /// A machine, or every machine, loses power and tears its unsynced writes
    PowerLoss,
    /// The process shuts down in order
    Restart,
    /// The process is stopped, as by SIGSTOP
    Pause,
    /// The machine returns with an empty disk
    LostDisk,
    /// Each disk operation takes up to 400 ms
    SlowDisk,
    /// No disk operation completes
    HungDisk,
    /// No file can grow
    FullDisk,
    /// One sync fails, and its data never becomes durable
    SyncError,
    /// Some paths between nodes are cut, in one direction or both, silently or with resets
    Partition,
    /// One peer connection delivers nothing until the fault ends, possibly during a failover
    Stall,
    /// One end of a peer connection is reset
    Reset,
    /// The wall clock jumps, and later jumps back
    ClockJump,
    /// The machine is stopped and offline, and its monotonic clock may stand still
    Suspend,
}

/// One fault of a schedule.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The fault's position in the seed's full schedule.
    pub number: usize,
    pub kind: FaultKind,
    pub start: Duration,
    pub length: Duration,
    pub node: u16,
    /// Whether a monotonic clock may stop. A lease needs one clock that notices a suspension, so no
    /// wall clock may jump in the same run.
    may_freeze: bool,
    /// Whether a power loss may strike all machines.
    may_spread: bool,
    /// The seed of the details, such as the paths that a partition cuts.
    seed: u64,
    /// Whether the fault has begun, and has turned out to affect only the link between two nodes.
    pub cuts_one_link: Rc<Cell<bool>>,
}

/// The earliest loss of a disk, in ms.
const FIRST_LOSS_MS: u64 = 3_000;

/// Returns a schedule, and the time at which its last fault has ended. The faults have the given
/// kinds, or a random subset of all kinds.
pub fn schedule(rng: &mut Rng, shape: &Shape, kinds: &[FaultKind]) -> (Vec<Fault>, Duration) {
    let mut kinds = kinds.to_vec();
    if kinds.is_empty() {
        let count = rng.usize(1..=6);
        kinds = rng.choose_multiple(FaultKind::value_variants().iter().copied(), count);
    }
    // Long runs outlast the timeouts that are measured in minutes.
    let is_long = rng.u8(..8) == 0;
    let end_ms = if is_long { rng.u64(90_000..200_000) } else { rng.u64(10_000..60_000) };
    let gap_ms = pick(rng, &[1_000, 3_000, 8_000]) * if is_long { 4 } else { 1 };
    let mut disks_left = (shape.replicas - 1) / 2;
    // Some seeds interrupt the formation of the cluster.
    let mut start_ms = if rng.u8(..5) == 0 { rng.u64(..100) } else { rng.u64(1_000..4_000) };
    let mut faults = Vec::new();
    while start_ms < end_ms {
        let mut kind = pick(rng, &kinds);
        if kind == FaultKind::LostDisk {
            match disks_left > 0 && start_ms >= FIRST_LOSS_MS {
                true => disks_left -= 1,
                false => kind = FaultKind::PowerLoss,
            }
        }
        let longest_ms = match is_long && rng.u8(..4) == 0 {
            true => 150_000,
            // Leadership needs several seconds to move away and to return.
            false if kind == FaultKind::Stall => pick(rng, &[100, 1_000, 2_500, 11_000, 11_000]),
            false => pick(rng, &[100, 1_000, 2_500, 2_500, 8_000]),
        };
        faults.push(Fault {
            number: faults.len(),
            kind,
            start: Duration::from_millis(start_ms),
            length: Duration::from_millis(rng.u64(1..=longest_ms.min(end_ms - start_ms))),
            node: rng.u16(1..=shape.nodes),
            may_freeze: !kinds.contains(&FaultKind::ClockJump),
            may_spread: true,
            seed: rng.u64(..),
            cuts_one_link: Rc::default(),
        });
        // A fault often strikes during the recovery from the previous one.
        start_ms += if rng.u8(..3) == 0 { rng.u64(..700) } else { rng.u64(..2 * gap_ms) };
    }
    (faults, Duration::from_millis(end_ms))
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { number, kind, start, length, node, .. } = self;
        write!(f, "fault {number}: {kind:?} of node {node} at {start:?} for {length:?}")
    }
}

/// The repair of a fault.
type Repair = Box<dyn FnOnce()>;

impl Fault {
    /// Weakens the fault so that only node 1 loses unsynced writes. `durability: interval` promises
    /// nothing if a majority loses them.
    pub fn spare_majority(&mut self) {
        self.may_spread = false;
        if self.node != 1 && matches!(self.kind, FaultKind::PowerLoss | FaultKind::LostDisk) {
            self.kind = FaultKind::Crash;
        }
    }

    /// Waits for the fault's start, injects it, and repairs it at its end.
    pub async fn run(self, machines: Rc<[Rc<Machine>]>, begun: Instant) {
        sleep_until(begun + self.start).await;
        trace!("fault", "{self}");
        let repairs = self.inject(&machines);
        sleep_until(begun + self.start + self.length).await;
        trace!("fault", "fault {} ends", self.number);
        repairs.into_iter().for_each(|repair| repair());
    }

    fn inject(&self, machines: &[Rc<Machine>]) -> Vec<Repair> {
        let (rng, machine) =
            (&mut Rng::with_seed(self.seed), &machines[usize::from(self.node) - 1]);
        let kill = |machine: &Rc<Machine>, exit, rng: &mut Rng| {
            match rng.u8(..3) {
                0 => machine.kill(exit),
                1 => machine.kill_after_disk_operations(exit, rng.u64(1..8)),
                _ => machine.kill_after_socket_writes(exit, rng.u64(1..20)),
            }
            hold(machine, Condition::Down)
        };
        match self.kind {
            FaultKind::Crash => vec![kill(machine, Exit::Crash, rng)],
            FaultKind::PowerLoss if rng.u8(..5) == 0 && self.may_spread => {
                trace!("fault", "all machines lose power");
                machines.iter().map(|machine| kill(machine, Exit::PowerLoss, rng)).collect()
            }
            FaultKind::PowerLoss => vec![kill(machine, Exit::PowerLoss, rng)],
            FaultKind::LostDisk => vec![kill(machine, Exit::LostDisk, rng)],
            FaultKind::Restart => {
                machine.shut_down();
                vec![hold(machine, Condition::Down)]
            }
            FaultKind::Pause => vec![hold(machine, Condition::Paused)],
            FaultKind::SlowDisk => vec![hold(machine, Condition::SlowDisk)],
            FaultKind::HungDisk => vec![hold(machine, Condition::HungDisk)],
            FaultKind::FullDisk => vec![hold(machine, Condition::FullDisk)],
            FaultKind::SyncError => {
                machine.fail_sync(rng.u64(..4));
                Vec::new()
            }
            FaultKind::Suspend => {
                let frozen = self.may_freeze.then_some(Condition::Frozen).filter(|_| rng.bool());
                let conditions = frozen.into_iter().chain([Condition::Paused, Condition::Offline]);
                conditions.map(|condition| hold(machine, condition)).collect()
            }
            FaultKind::ClockJump => {
                let reach_ms = pick(rng, &[500, 10_000, 3_600_000]);
                let (ms, machine) = (rng.i64(-reach_ms..=reach_ms), machine.clone());
                machine.step_wall_clock(ms);
                vec![Box::new(move || machine.step_wall_clock(-ms))]
            }
            FaultKind::Partition => {
                let (repairs, links) = partition(machine, machines, rng);
                self.cuts_one_link.set(links == 1);
                repairs
            }
            FaultKind::Stall => {
                let Some(end) = choose_connection(machine, rng) else { return Vec::new() };
                let ends = if rng.bool() { vec![end] } else { vec![end, end.other()] };
                if rng.bool() {
                    let delay = Duration::from_millis(rng.u64(..1_000)).min(self.length / 2);
                    let length = Duration::from_millis(1_000).min(self.length / 2);
                    spawn_local(pause_later(machine.clone(), delay, length));
                }
                ends.into_iter().map(stall).collect()
            }
            FaultKind::Reset => {
                let end = choose_connection(machine, rng);
                end.into_iter().for_each(|end| network::with(|network| network.reset(end)));
                Vec::new()
            }
        }
    }
}

fn hold(machine: &Rc<Machine>, condition: Condition) -> Repair {
    machine.set(condition, true);
    let machine = machine.clone();
    Box::new(move || machine.set(condition, false))
}

fn stall(end: EndId) -> Repair {
    network::with(|network| network.set_stalled(end, true));
    Box::new(move || network::with(|network| network.set_stalled(end, false)))
}

/// Pauses a machine after `delay`, so that requests in a stalled connection outlive its leadership.
async fn pause_later(machine: Rc<Machine>, delay: Duration, length: Duration) {
    sleep(delay).await;
    trace!("fault", "node {} is paused for {length:?}", machine.id);
    let resume = hold(&machine, Condition::Paused);
    sleep(length).await;
    resume();
}

/// Cuts the paths between a group around `machine` and either all other machines or one of them. Also
/// returns the number of affected links.
fn partition(machine: &Machine, machines: &[Rc<Machine>], rng: &mut Rng) -> (Vec<Repair>, usize) {
    let (mut inside, mut outside): (Vec<&Rc<Machine>>, Vec<_>) =
        machines.iter().partition(|other| other.id == machine.id);
    rng.shuffle(&mut outside);
    match rng.u8(..3) {
        0 => outside.truncate(1),
        1 => inside.extend(outside.split_off(outside.len() - rng.usize(..=outside.len() / 2))),
        _ => {}
    }
    let mut paths = Vec::new();
    let (outbound, inbound) =
        pick(rng, &[(true, true), (true, true), (true, false), (false, true)]);
    for (one, other) in inside.iter().flat_map(|one| outside.iter().map(move |other| (one, other)))
    {
        paths.extend(outbound.then_some((one, other)));
        paths.extend(inbound.then_some((other, one)));
    }
    // A firewall that rejects packets resets connections, although both processes keep running.
    let is_rejecting = rng.u8(..3) == 0;
    let cut = |(from, to): (&&Rc<Machine>, &&Rc<Machine>)| -> Repair {
        let verb = if is_rejecting { "rejects packets" } else { "is cut" };
        trace!("fault", "the path from node {} to node {} {verb}", from.id, to.id);
        let (from, to) = (from.address, to.address);
        if is_rejecting {
            reset_connections(&[from, to], Some(from));
        }
        network::with(|network| network.set_cut(from, to, true));
        Box::new(move || network::with(|network| network.set_cut(from, to, false)))
    };
    (paths.into_iter().map(cut).collect(), inside.len() * outside.len())
}

/// Resets the peer connections between two hosts, at both ends or only at those of one host.
pub fn reset_connections(hosts: &[IpAddr; 2], only_at: Option<IpAddr>) {
    network::with(|network| {
        for (accepted, dialler, listener) in network.connections_to(PEER_PORT) {
            let ends = [(accepted, listener.ip()), (accepted.other(), dialler.ip())];
            if ends.iter().all(|(_, host)| hosts.contains(host)) {
                let chosen = ends.iter().filter(|(_, host)| only_at.is_none_or(|at| at == *host));
                chosen.for_each(|(end, _)| network.reset(*end));
            }
        }
    });
}

/// Returns a random end of one of a machine's peer connections.
fn choose_connection(machine: &Machine, rng: &mut Rng) -> Option<EndId> {
    let mut connections = network::with(|network| network.connections_to(PEER_PORT));
    connections.retain(|(_, from, to)| [from.ip(), to.ip()].contains(&machine.address));
    let (accepted, from, to) = rng.choice(connections)?;
    let (end, address) = if rng.bool() { (accepted, to) } else { (accepted.other(), from) };
    trace!("fault", "the connection from {from} to {to} is affected at {address}");
    Some(end)
}
