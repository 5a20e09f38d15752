//! Random schedules. A seed determines which message is delivered next, which link breaks and which
//! node crashes.

use super::clients::Outcome;
use super::clocks;
use super::disk::sync_ms;
use super::network::{Actor, to_clients};
use super::world::{DATA, KEYS, NODES, PARTITIONS, World, WorldKind, partition_of};
use quorate_testkit::lists::{
    APPEND, APPEND_AS_ONE, APPEND_EXCLUSIVE, APPEND_IF_EVEN, APPEND_IN_TXN, APPEND_REST_IF_EVEN,
    APPEND_STEPWISE, CONDITIONAL_IF_EVEN, READ, READ_AND_APPEND,
};
use quorate_testkit::rng::seeds;
use std::collections::{BTreeSet, VecDeque};

/// The maximum delay of a message, in ms. A slower link would be treated as broken.
const SLOW_MS: u64 = 3_000;

/// The sync duration above which a disk is counted as hung in the fault statistics, in ms. It
/// equals an election timeout.
const HUNG_MS: u64 = 500;

/// The maximum pause of a machine, in ms. It exceeds every election timeout.
const STOP_MS: u64 = 2_000;

impl World {
    fn new(seed: u64, kind: WorldKind) -> World {
        let workers = 1 + (seed % 3) as usize;
        World::placed(seed, kind, PARTITIONS as u32, workers)
    }

    /// Runs `requests` requests under random faults, then heals all links and checks the result.
    fn run(&mut self, requests: usize) -> Result<(), String> {
        while self.requests.len() < requests {
            let open = self.requests.iter().filter(|r| r.outcome == Outcome::Open).count();
            if open < 8 && self.rng.one_in(6) {
                self.submit_random();
            }
            self.faults();
            self.step();
        }
        self.heal_and_check()
    }

    /// Like `run`, with bursts of transactions. Faults and contention are rarer, because a group
    /// commit has only one attempt. Returns the number of transactions committed in groups.
    fn run_bursts(&mut self, requests: usize) -> Result<u64, String> {
        let count = |world: &World| {
            world.coordinators.iter().map(|one| one.counts().group_committed).sum::<u64>()
        };
        let mut group_committed = 0;
        while self.requests.len() < requests {
            let open = self.requests.iter().filter(|r| r.outcome == Outcome::Open).count();
            if open < 8 && self.rng.one_in(20 + 100 * open) {
                match self.rng.one_in(2) {
                    true => self.submit_random_burst(),
                    false => self.submit_random(),
                }
            }
            if self.rng.one_in(6) {
                self.faults();
            }
            let before = count(self);
            self.step();
            group_committed += count(self).saturating_sub(before);
        }
        self.heal_and_check().map(|()| group_committed)
    }

    fn heal_and_check(&mut self) -> Result<(), String> {
        for (one, other) in std::mem::take(&mut self.cut) {
            self.cut.insert((one, other));
            self.heal(one, other);
        }
        for (one, other) in self.suspected.clone() {
            self.trust(one, other);
        }
        for _ in 0..60_000 {
            self.step();
            if self.is_quiescent() {
                return self.check();
            }
        }
        Err(self.describe_pending())
    }

    fn step(&mut self) {
        self.step += 1;
        // Raft sends many messages, so use smaller time steps. Otherwise leases would expire before
        // delivery.
        self.now += self.rng.below(if self.kind.replicates() { 2 } else { 8 }) as u64;
        self.resume_if_due();
        self.end_syncs();
        let ready: Vec<(Actor, Actor)> = self
            .queues
            .iter()
            .filter(|(pair, queue)| !queue.is_empty() && !self.is_slow(**pair))
            .filter(|(pair, _)| self.is_running(pair.1.node()))
            .map(|(pair, _)| *pair)
            .collect();
        let busy: Vec<usize> = (0..DATA)
            .filter(|node| self.disks[*node].wants_sync() && self.is_running(Some(*node)))
            .collect();
        if !busy.is_empty() && (ready.is_empty() || self.rng.one_in(4)) {
            // Start a sync on a random node that has unsynced writes.
            let node = self.rng.pick(&busy);
            let until = self.now + sync_ms(&mut self.clock_rng);
            self.counts[0] += u64::from(until > self.now + HUNG_MS);
            self.disks[node].begin_sync(until);
            return;
        }
        if ready.is_empty() || self.rng.one_in(12) {
            let node = self.rng.below(NODES);
            self.now += if self.kind.replicates() { 10 } else { 40 };
            for node in (0..DATA).filter(|node| self.is_running(Some(*node))).collect::<Vec<_>>() {
                self.with_bucket(node, |bucket, now, _| bucket.tick_raft(now));
            }
            if self.is_running(Some(node)) {
                self.tick(node);
            }
            return;
        }
        let pair = self.rng.pick(&ready);
        if let Some(message) = self.queues.get_mut(&pair).and_then(VecDeque::pop_front) {
            self.deliver(pair.1, message);
        }
    }

    /// Occasionally injects a fault: cuts, heals or slows a link, makes a clock jump, or suspects,
    /// pauses or crashes a node.
    fn faults(&mut self) {
        if self.stopped.is_some() {
            return;
        }
        if self.kind == WorldKind::Replicated && self.clock_rng.one_in(1_000) {
            let node = self.clock_rng.below(NODES);
            let ms = self.clock_rng.range(0..STOP_MS);
            let is_virtual = self.clock_rng.one_in(2);
            self.pause_machine(node, ms, is_virtual);
            return;
        }
        if self.rng.one_in(60) {
            let one = self.rng.below(NODES);
            let other = (one + 1 + self.rng.below(NODES - 1)) % NODES;
            self.cut(one, other);
        }
        if self.rng.one_in(10) {
            let waiting: Vec<(usize, usize)> = self.unnoticed.iter().copied().collect();
            if !waiting.is_empty() {
                let (node, other) = self.rng.pick(&waiting);
                self.notice(node, other);
            }
        }
        if self.rng.one_in(30) {
            let cut: Vec<(usize, usize)> = self.cut.iter().copied().collect();
            if !cut.is_empty() {
                let (one, other) = self.rng.pick(&cut);
                self.heal(one, other);
            }
        }
        if self.rng.one_in(80) {
            let one = self.rng.below(NODES);
            let other = (one + 1 + self.rng.below(NODES - 1)) % NODES;
            self.suspect(one, other);
        }
        if self.rng.one_in(20) {
            let suspected: Vec<(usize, usize)> = self.suspected.iter().copied().collect();
            if !suspected.is_empty() {
                let (one, other) = self.rng.pick(&suspected);
                self.trust(one, other);
            }
        }
        if self.rng.one_in(40) {
            let used: Vec<(Actor, Actor)> = self.queues.keys().copied().collect();
            if !used.is_empty() {
                let pair = self.rng.pick(&used);
                let until = self.now + self.rng.range(0..SLOW_MS);
                self.slow.insert(pair, until);
            }
        }
        if self.clock_rng.one_in(100) {
            let node = self.clock_rng.below(NODES);
            clocks::jump(&mut self.clocks[node], &mut self.clock_rng);
        }
        if self.rng.one_in(150) {
            let node = match self.kind {
                WorldKind::Single => DATA + self.rng.below(2),
                WorldKind::Lossy => self.rng.below(DATA),
                WorldKind::Replicated | WorldKind::Mixed => self.rng.below(NODES),
            };
            self.kill(node);
        }
    }

    fn kill(&mut self, node: usize) {
        let late = self.rng.one_in(2) && !to_clients(&self.queues, node);
        self.crash(node, late, None);
    }

    fn submit_random_burst(&mut self) {
        // Each transaction picks one of two keys in each of two partitions, and sometimes adds a
        // third partition.
        let requested = [(); 4].map(|()| {
            let mut keys = vec![PARTITIONS * self.rng.below(2), PARTITIONS * self.rng.below(2) + 1];
            keys.extend(self.rng.one_in(4).then_some(2));
            (keys, [APPEND, READ_AND_APPEND][self.rng.below(2)])
        });
        let node = self.rng.below(NODES);
        self.submit_burst(node, &requested);
    }

    fn submit_random(&mut self) {
        let count = [1, 2, 2, 3, 4][self.rng.below(5)];
        let mut keys = BTreeSet::new();
        while keys.len() < count {
            keys.insert(self.rng.below(KEYS));
        }
        let mut keys: Vec<usize> = keys.into_iter().collect();
        let turn = self.rng.below(keys.len());
        keys.rotate_left(turn);
        let codes = [READ, APPEND, APPEND, READ_AND_APPEND, APPEND_IF_EVEN, APPEND_REST_IF_EVEN];
        let alone = keys.iter().all(|key| partition_of(*key) == partition_of(keys[0]));
        let code = match self.rng.pick(&codes) {
            READ_AND_APPEND if alone => READ,
            APPEND_REST_IF_EVEN if keys.len() == 1 => READ,
            APPEND if self.clock_rng.one_in(4) => APPEND_STEPWISE,
            APPEND if !alone && self.clock_rng.one_in(4) => APPEND_EXCLUSIVE,
            APPEND if self.clock_rng.one_in(6) => APPEND_AS_ONE,
            APPEND if alone && self.clock_rng.one_in(2) => APPEND_IN_TXN,
            APPEND_IF_EVEN if !alone && self.clock_rng.one_in(2) => CONDITIONAL_IF_EVEN,
            code => code,
        };
        let node = self.rng.below(NODES);
        self.submit(&keys, code, node, &[]);
    }
}

/// The numbers of fixed seeds. `.ci/extended` runs several hundred new ones.
const SEEDS: u64 = 100;
const REPLICATED_SEEDS: u64 = 25;

pub(super) fn run_seeds(seeds: std::ops::Range<u64>, kind: WorldKind) -> Result<(), String> {
    for seed in seeds {
        World::new(seed, kind).run(60).map_err(|violation| format!("seed {seed}: {violation}"))?;
    }
    Ok(())
}

#[test]
fn every_schedule_is_strictly_serialisable_and_quiesces() {
    run_seeds(seeds(SEEDS), WorldKind::Single).unwrap();
}

#[test]
fn lost_partitions_leave_no_locks_or_partial_writes() {
    run_seeds(seeds(SEEDS), WorldKind::Lossy).unwrap();
}

#[test]
fn replicated_partitions_survive_any_crash() {
    let mut counts = [0; 2];
    for seed in seeds(REPLICATED_SEEDS) {
        let mut world = World::new(seed, WorldKind::Replicated);
        world.run(60).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        counts.iter_mut().zip(world.counts).for_each(|(count, more)| *count += more);
    }
    // Require hung disks and paused machines to have occurred.
    assert!(counts.iter().zip([10, 25]).all(|(count, least)| *count >= least), "{counts:?}");
}

#[test]
fn mixed_transactions_are_atomic_on_replicated_partitions() {
    run_seeds(seeds(REPLICATED_SEEDS), WorldKind::Mixed).unwrap();
}

#[test]
fn group_commits_are_strictly_serialisable_under_crashes() {
    let mut group_committed = 0;
    for seed in seeds(REPLICATED_SEEDS) {
        let mut world = World::new(seed, WorldKind::Replicated);
        group_committed +=
            world.run_bursts(60).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
    println!("{group_committed} transactions used group commit");
    assert!(group_committed >= 100, "{group_committed}");
}
