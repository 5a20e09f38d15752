//! Exhaustive fault injection: one transaction, with a node fault at every step.
//!
//! A step is one delivered message or one disk sync. There is no randomness. Messages are delivered
//! in rounds of one millisecond, and each round ends by syncing the disks that had unsynced writes
//! at its start.
//!
//! A run without faults counts the steps. The run is then repeated for every involved node, fault
//! (crash, isolation or pause) and position: before the first step, between any two, and after the
//! last.
//!
//! After any fault of one node, these properties must hold:
//!
//! - The transaction is atomic, and its outcome matches the client's reply.
//! - The replicas agree.
//! - No lock, prepared write or unconfirmed commit remains, and the next transaction on the same
//!   keys succeeds.
//! - If a Coordinator crashes, its locks are released within [`RESOLVE_AFTER_MS`] plus the time for
//!   an election.

use super::clients::Outcome;
use super::network::Actor;
use super::world::{DATA, NODES, World, WorldKind, partition_of};
use quorate_base::ids::PartitionId;
use quorate_batch::OpCode;
use quorate_partition::{Partition, RESOLVE_AFTER_MS};
use quorate_testkit::lists::{
    APPEND, APPEND_AS_ONE, APPEND_IN_TXN, APPEND_REST_IF_EVEN, APPEND_STEPWISE, READ, WATCH, batch,
};
use std::collections::VecDeque;

/// The number of partitions. Node `n` leads partition `n`.
const PLACED: u32 = 3;
/// The node that coordinates the transaction under test by default. Neither it nor `BYSTANDER` has
/// partitions.
pub(super) const COORDINATOR: usize = 3;
pub(super) const BYSTANDER: usize = 4;

/// The tick interval in ms. As in the actors, raft groups and Coordinators run on every tick, and
/// the other cores on every fourth.
const TICK_MS: u64 = 25;
/// The time after which an unresponsive peer is suspected, in ms.
const SUSPECT_MS: u64 = 600;
/// The maximum time allowed from suspecting a Coordinator to the release of its locks, in ms. The
/// participants query the primary, whose leader is on another node.
const RELEASE_MS: u64 = 1_000;
/// The time after which a silent peer counts as lost, in ms.
const SILENCE_MS: u64 = 3_000;
const AWAY_MS: u64 = 5_000;
/// The duration of a short pause, in ms. Peers suspect the node and elect new leaders, but keep
/// their links.
const PAUSE_MS: u64 = 2_500;
/// The duration of a pause that exceeds every timeout, in ms.
const LONG_PAUSE_MS: u64 = 8_000;
/// The maximum time to elect a leader, in ms: twice a follower's timeout.
const ELECTION_MS: u64 = 2_000;
/// The maximum time from any fault until the cluster is quiescent, in ms.
pub(super) const QUIESCE_MS: u64 = 30_000;

/// A fault of one node.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The node crashes and restarts. With `detected`, its messages in flight still arrive. With
    /// `keeps_disk`, its unsynced writes survive. With `away`, it stays unreachable for
    /// [`AWAY_MS`].
    Killed { detected: bool, keeps_disk: bool, away: bool },
    /// The node is partitioned from all others for [`AWAY_MS`].
    CutOff,
    /// The node is paused for `ms` milliseconds, and then receives the messages sent to it
    /// meanwhile.
    Paused { ms: u64 },
}

const FAULTS: [Fault; 6] = [
    Fault::Killed { detected: false, keeps_disk: false, away: false },
    Fault::Killed { detected: true, keeps_disk: true, away: false },
    Fault::Killed { detected: true, keeps_disk: false, away: true },
    Fault::CutOff,
    Fault::Paused { ms: PAUSE_MS },
    Fault::Paused { ms: LONG_PAUSE_MS },
];

/// The transaction into which faults are injected at every step, and its circumstances.
#[derive(Clone, Copy, Debug)]
struct TxnScenario {
    code: OpCode,
    keys: &'static [usize],
    /// The coordinating node.
    at: usize,
    /// Whether the first key is watched.
    watched: bool,
    /// Whether the transaction counts as too large for direct votes between participants, so that
    /// votes go only to the Coordinator.
    is_large: bool,
    rival: Rival,
}

/// A concurrent request that conflicts with the transaction under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rival {
    None,
    /// An append to the first key.
    Append,
    /// A transaction that appends to all keys, coordinated by the other node without partitions.
    Transaction,
}

const PLAIN: TxnScenario = TxnScenario {
    code: APPEND,
    keys: &TXN_KEYS,
    at: COORDINATOR,
    watched: false,
    is_large: false,
    rival: Rival::None,
};

const GATHERED: TxnScenario = TxnScenario { code: APPEND_REST_IF_EVEN, ..PLAIN };
const DECIDED: TxnScenario = TxnScenario { code: APPEND_AS_ONE, ..PLAIN };
const READING: TxnScenario = TxnScenario { code: READ, rival: Rival::Transaction, ..PLAIN };
const WATCHED: TxnScenario = TxnScenario { watched: true, ..PLAIN };
const OVERTAKEN: TxnScenario = TxnScenario { rival: Rival::Append, ..WATCHED };

const TXN_KEYS: [usize; 3] = [0, 1, 2];

/// The number of transactions that run before the one under test. Each list starts with this many
/// tags.
const BEFORE: usize = 2;

/// One event in a round: the delivery of one message between two actors, or the sync of a node's
/// disk.
enum Turn {
    Deliver(Actor, Actor),
    Sync(usize),
}

pub(super) struct Run {
    pub(super) world: World,
    round: VecDeque<Turn>,
    heartbeats: u64,
    next_heartbeat: u64,
    taken: usize,
    paused: Option<usize>,
    /// When the faulty node recovers, and which node that is. `silent` and `suspicious` are the
    /// times at which it is considered lost and suspected.
    back: Option<(u64, usize)>,
    silent: Option<(u64, usize)>,
    suspicious: Option<(u64, usize)>,
}

impl Run {
    /// Returns a quiescent replicated cluster that has already run a few transactions.
    pub(super) fn new() -> Result<Run, String> {
        Run::of(WorldKind::Replicated)
    }

    /// Like `new`, but votes go only to the Coordinator, as they do for large transactions.
    pub(super) fn indirect() -> Result<Run, String> {
        let mut run = Run::new()?;
        run.count_as_large();
        Ok(run)
    }

    fn count_as_large(&mut self) {
        self.world.direct_voters_max = 1;
        self.world.coordinators.iter_mut().for_each(|one| one.limit_direct_voters(1));
    }

    pub(super) fn of(kind: WorldKind) -> Result<Run, String> {
        Run::placed(kind, PLACED)
    }

    /// Returns a run with `placed` partitions.
    pub(super) fn placed(kind: WorldKind, placed: u32) -> Result<Run, String> {
        let world = World::placed(1, kind, placed, 1);
        let mut run = Run {
            next_heartbeat: world.now,
            world,
            round: VecDeque::new(),
            heartbeats: 0,
            taken: 0,
            paused: None,
            back: None,
            silent: None,
            suspicious: None,
        };
        run.quiesce(QUIESCE_MS)?;
        for _ in 0..BEFORE {
            run.world.submit(&TXN_KEYS, APPEND, BYSTANDER, &[]);
            run.quiesce(QUIESCE_MS)?;
        }
        Ok(run)
    }

    /// Submits the transaction under test and its conflicting request.
    fn begin(&mut self, scenario: TxnScenario) {
        if scenario.is_large {
            self.count_as_large();
        }
        let first = TXN_KEYS[0];
        let id = partition_of(first);
        let leader = self.world.leader(scenario.at, id);
        let mut watched = Vec::new();
        if scenario.watched {
            let mut reply = Vec::new();
            self.world.with_bucket(leader, |bucket, _, _| {
                let watch = batch(WATCH, id, &[first], 0);
                if let Some(partition) = bucket.partition_mut(id) {
                    partition.peek(&watch.op(0), &mut reply);
                }
            });
            watched.push((first, u64::from_le_bytes(reply[..].try_into().unwrap())));
        }
        self.world.submit(scenario.keys, scenario.code, scenario.at, &watched);
        match scenario.rival {
            Rival::None => {}
            Rival::Append => self.world.submit(&[first], APPEND, leader, &[]),
            Rival::Transaction => self.world.submit(&TXN_KEYS, APPEND, BYSTANDER, &[]),
        }
        self.taken = 0;
    }

    /// Delivers the next message or performs the next disk sync, after any ticks that are due.
    pub(super) fn step(&mut self) {
        let until = self.world.now + SILENCE_MS;
        // Bound the loop, because without raft groups there may be no message at all.
        while self.world.now < until {
            if self.world.now >= self.next_heartbeat {
                self.heartbeat();
                continue;
            }
            match self.round.pop_front() {
                Some(Turn::Deliver(from, to)) if to.node().is_none_or(|to| self.runs(to)) => {
                    let queue = self.world.queues.get_mut(&(from, to));
                    let Some(message) = queue.and_then(VecDeque::pop_front) else { continue };
                    self.world.deliver(to, message);
                    break;
                }
                Some(Turn::Sync(node)) if self.runs(node) => {
                    if self.world.disks[node].is_quiescent() {
                        continue;
                    }
                    self.world.sync_at(node);
                    break;
                }
                Some(_) => {}
                None => self.next_round(),
            }
        }
        self.taken += 1;
        self.world.step += 1;
    }

    /// Pauses a node until `resume` is called.
    pub(super) fn pause(&mut self, node: usize) {
        self.paused = Some(node);
    }

    pub(super) fn resume(&mut self) {
        self.paused = None;
    }

    fn runs(&self, node: usize) -> bool {
        self.paused != Some(node)
    }

    fn next_round(&mut self) {
        self.world.queues.retain(|_, queue| !queue.is_empty());
        let pairs: Vec<(Actor, Actor)> = self.world.queues.keys().copied().collect();
        for (from, to) in pairs {
            if to.node().is_none_or(|to| self.runs(to)) && !self.world.is_slow((from, to)) {
                self.round.push_back(Turn::Deliver(from, to));
            }
        }
        for (node, disk) in self.world.disks.iter().enumerate() {
            if self.paused != Some(node) && disk.wants_sync() {
                self.round.push_back(Turn::Sync(node));
            }
        }
        self.world.now =
            if self.round.is_empty() { self.next_heartbeat } else { self.world.now + 1 };
    }

    fn heartbeat(&mut self) {
        self.next_heartbeat = self.world.now + TICK_MS;
        self.heartbeats += 1;
        self.apply_due_faults();
        for node in (0..NODES).filter(|node| self.paused != Some(*node)) {
            self.world.with_bucket(node, |bucket, now, _| bucket.tick_raft(now));
            if self.heartbeats.is_multiple_of(4) {
                self.world.tick(node);
                continue;
            }
            let mut effects = Vec::new();
            let now = self.world.now(node);
            self.world.coordinators[node].tick(now, &mut effects);
            self.world.txn_effects(node, effects);
        }
    }

    /// Applies the due consequences of a fault: suspicion, loss of the links, and recovery.
    fn apply_due_faults(&mut self) {
        let now = self.world.now;
        let due = |(at, _): &mut (u64, usize)| *at <= now;
        if let Some((_, node)) = self.suspicious.take_if(due) {
            for other in others(node) {
                self.world.suspect(other, node);
                if self.runs(node) {
                    self.world.suspect(node, other);
                }
            }
        }
        if let Some((_, node)) = self.silent.take_if(due) {
            for other in others(node) {
                // Cut the link without dropping messages, because a paused node's input stays in
                // its socket buffers. Its new output is lost.
                self.world.cut.insert((node.min(other), node.max(other)));
                self.world.unnoticed.extend([(node, other), (other, node)]);
                self.world.notice(other, node);
                if self.runs(node) {
                    self.world.notice(node, other);
                }
            }
        }
        if let Some((_, node)) = self.back.take_if(due) {
            if self.paused.take().is_some() && !self.world.cut.is_empty() {
                for other in others(node) {
                    self.world.flush_between(other, node);
                }
            }
            for other in others(node) {
                self.world.heal(node, other);
                self.world.trust(other, node);
            }
        }
    }

    fn inject_fault(&mut self, node: usize, fault: Fault) {
        let now = self.world.now;
        match fault {
            Fault::Killed { detected, keeps_disk, away } => {
                if detected {
                    self.answer_clients(node);
                }
                self.world.crash(node, detected, Some(if keeps_disk { usize::MAX } else { 0 }));
                if away {
                    for other in others(node) {
                        self.world.cut(node, other);
                        self.world.notice(node, other);
                        self.world.notice(other, node);
                    }
                    self.back = Some((now + AWAY_MS, node));
                }
            }
            Fault::CutOff => {
                for other in others(node) {
                    self.world.drop_between(node, other);
                    self.world.cut.insert((node.min(other), node.max(other)));
                    self.world.unnoticed.extend([(node, other), (other, node)]);
                }
                self.suspicious = Some((now + SUSPECT_MS, node));
                self.silent = Some((now + SILENCE_MS, node));
                self.back = Some((now + AWAY_MS, node));
            }
            Fault::Paused { ms } => {
                self.suspicious = Some((now + SUSPECT_MS, node));
                self.paused = Some(node);
                self.back = Some((now + ms, node));
                self.silent = (ms > SILENCE_MS).then_some((now + SILENCE_MS, node));
            }
        }
    }

    /// Delivers the replies that a node has sent to clients.
    fn answer_clients(&mut self, node: usize) {
        let pairs: Vec<(Actor, Actor)> = self.world.queues.keys().copied().collect();
        for (from, to) in pairs {
            if from.node() != Some(node) || to.node().is_some() {
                continue;
            }
            while let Some(message) =
                self.world.queues.get_mut(&(from, to)).and_then(VecDeque::pop_front)
            {
                self.world.deliver(to, message);
            }
        }
    }

    /// Runs until the cluster is quiescent. Fails after `limit_ms`.
    pub(super) fn quiesce(&mut self, limit_ms: u64) -> Result<(), String> {
        let until = self.world.now + limit_ms;
        while self.world.now < until {
            if self.is_quiescent() {
                return Ok(());
            }
            self.step();
        }
        Err(self.world.describe_pending())
    }

    fn is_quiescent(&self) -> bool {
        // Checking between two rounds is frequent enough.
        self.round.is_empty() && self.back.is_none() && self.world.is_quiescent()
    }

    /// Like `quiesce`, for a run whose Coordinator has crashed or hangs. Its locks must be released
    /// within `within_ms`.
    fn quiesce_after_coordinator_loss(&mut self, within_ms: u64) -> Result<(), String> {
        let until = self.world.now + within_ms;
        while !self.is_free() {
            if self.world.now > until {
                return Err(format!("locked too long: {}", self.world.describe_pending()));
            }
            self.step();
        }
        self.quiesce(QUIESCE_MS)
    }

    /// Returns whether every partition has a leader with no locks or other pending transaction
    /// state.
    fn is_free(&self) -> bool {
        (0..self.world.placed).map(PartitionId).all(|id| {
            let replicas = self.world.buckets.iter().flatten().filter_map(|b| b.partition(id));
            let mut led = replicas.filter(|partition| partition.is_led_here());
            led.any(Partition::is_idle)
        })
    }

    /// Checks a quiescent cluster from outside: a new transaction on the same keys succeeds, no
    /// transaction committed over a changed watched key, and the history passes the checker.
    fn check(&mut self, scenario: TxnScenario) -> Result<(), String> {
        // Any leftover lock or intent would block the next transaction.
        let last = self.world.requests.len();
        self.world.submit(&TXN_KEYS, APPEND, BYSTANDER, &[]);
        self.quiesce(SILENCE_MS)?;
        if self.world.requests[last].outcome != Outcome::Done {
            return Err(format!("no progress: {:?}", self.world.requests[last]));
        }
        let injected = &self.world.requests[BEFORE];
        if scenario.watched && injected.outcome == Outcome::Done {
            let seen = &injected.seen[&TXN_KEYS[0]];
            if seen.len() != BEFORE + 1 {
                return Err(format!("committed although a watched key changed: {injected:?}"));
            }
        }
        self.world.check()
    }
}

fn others(node: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != node)
}

/// The outcomes of all runs of one scenario.
#[derive(Debug, Default)]
struct ScenarioStats {
    steps: usize,
    cases: usize,
    done: usize,
    refused: usize,
    unknown: usize,
    longest_ms: u64,
}

/// Runs a scenario without faults, and returns its number of steps and its outcome.
fn count(scenario: TxnScenario) -> Result<(usize, Outcome), String> {
    let mut run = Run::new()?;
    run.begin(scenario);
    run.quiesce(QUIESCE_MS)?;
    let steps = run.taken;
    run.check(scenario)?;
    Ok((steps, run.world.requests[BEFORE].outcome.clone()))
}

/// Runs a scenario with one fault after `step` steps. Returns the outcome and the time until
/// quiescence, in ms.
fn case(
    scenario: TxnScenario,
    step: usize,
    node: usize,
    fault: Fault,
) -> Result<(Outcome, u64), String> {
    let mut run = Run::new()?;
    run.begin(scenario);
    while run.taken < step {
        run.step();
    }
    run.inject_fault(node, fault);
    let injected = run.world.now;
    match fault {
        Fault::Killed { .. } if node == scenario.at => {
            run.quiesce_after_coordinator_loss(RESOLVE_AFTER_MS + ELECTION_MS)?;
        }
        // The node leads no partition, so no election is needed.
        Fault::Paused { .. } | Fault::CutOff if node == scenario.at && node >= DATA => {
            run.quiesce_after_coordinator_loss(SUSPECT_MS + RELEASE_MS)?;
        }
        _ => run.quiesce(QUIESCE_MS)?,
    }
    let took = run.world.now - injected;
    run.check(scenario)?;
    Ok((run.world.requests[BEFORE].outcome.clone(), took))
}

fn inject_faults_at_every_step(scenario: TxnScenario) -> Result<ScenarioStats, String> {
    let (steps, _) = count(scenario).map_err(|violation| format!("without faults: {violation}"))?;
    let mut stats = ScenarioStats { steps, ..ScenarioStats::default() };
    let coordinates = |node: usize| {
        node == scenario.at || node == BYSTANDER && scenario.rival == Rival::Transaction
    };
    for step in 0..=steps {
        for node in (0..NODES).filter(|node| *node < DATA || coordinates(*node)) {
            for fault in FAULTS {
                // A failed assertion in a core also counts as a violation.
                let ran = std::panic::catch_unwind(|| case(scenario, step, node, fault));
                let ran = ran.unwrap_or_else(|_| Err("an assertion failed".into()));
                let (outcome, took) = ran.map_err(|violation| {
                    format!("{fault:?} node {node} after step {step} of {steps}: {violation}")
                })?;
                stats.cases += 1;
                stats.longest_ms = stats.longest_ms.max(took);
                match outcome {
                    Outcome::Done => stats.done += 1,
                    Outcome::Refused => stats.refused += 1,
                    Outcome::Unknown => stats.unknown += 1,
                    Outcome::Open => {}
                }
            }
        }
    }
    Ok(stats)
}

#[track_caller]
fn survives(scenario: TxnScenario) -> ScenarioStats {
    match inject_faults_at_every_step(scenario) {
        Ok(stats) => {
            let ScenarioStats { steps, cases, done, refused, unknown, longest_ms } = stats;
            println!("{scenario:?}: {cases} cases (step, node, fault) of {steps} steps");
            println!("    {done} done, {refused} refused, {unknown} unknown");
            println!("    quiescent after at most {longest_ms} ms");
            stats
        }
        Err(violation) => panic!("{scenario:?}: {violation}"),
    }
}

#[test]
fn write_is_atomic_under_fault_at_any_step() {
    let stats = survives(PLAIN);
    assert!(stats.done > 0 && stats.unknown > 0, "{stats:?}");
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn write_coordinated_on_primary_node_is_atomic() {
    survives(TxnScenario { at: 0, ..PLAIN });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn write_without_direct_votes_is_atomic() {
    survives(TxnScenario { is_large: true, ..PLAIN });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn write_committed_by_decision_is_atomic() {
    survives(DECIDED);
}

#[test]
fn a_write_of_a_sole_participant_is_applied_once() {
    survives(TxnScenario { code: APPEND_IN_TXN, keys: &[0], rival: Rival::Append, ..PLAIN });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn read_modify_write_is_atomic_under_fault_at_any_step() {
    survives(GATHERED);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn concurrent_read_sees_all_or_none_of_write() {
    survives(READING);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn watched_write_is_atomic_under_fault_at_any_step() {
    survives(WATCHED);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn write_is_not_executed_after_watched_key_changes() {
    survives(OVERTAKEN);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn interactive_transaction_survives_fault_at_any_step() {
    survives(TxnScenario { code: APPEND_STEPWISE, rival: Rival::Append, ..PLAIN });
}
