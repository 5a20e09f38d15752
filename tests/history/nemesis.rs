//! Fault injection tests. While clients run, a nemesis kills, pauses and isolates nodes and stalls
//! individual connections, two faults at a time. The checkers then verify the clients' histories.
//!
//! The fault schedule is printed. A seed reproduces the schedule, but not its interleaving with
//! client requests.
//!
//! - `QUORATE_FAULT_SECONDS` sets the duration of each test.
//! - `QUORATE_FAULT_SEED` sets the seed.
//! - `QUORATE_FAULT_TLS`, if set, enables TLS on every port and a user with ACL rules.

use crate::appends::run_and_check;
use crate::checker::assert_linearizable;
use crate::harness::network::Connection;
use crate::harness::{
    Client, Cluster, Protocol, REPLICATED, StopOnDrop, TIMEOUT, eventually, http, wait_for_progress,
};
use crate::recorder::{Outcome, Recording, WorkloadOptions, outcome};
use crate::registers::{count_unknown, record};
use quorate_testkit::rng::SeededRng;
use redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Returns how long each test injects faults.
fn duration() -> Duration {
    Duration::from_secs(env_number("QUORATE_FAULT_SECONDS").unwrap_or(12))
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// A fault that stays active until the nemesis ends it.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(u16),
    KillAll,
    Pause(u16),
    /// Isolates a node from its peers. With `reset`, the bytes buffered during the fault are lost.
    Isolate {
        node: u16,
        reset: bool,
    },
    /// Cuts one direction between two nodes.
    Cut {
        from: u16,
        to: u16,
    },
    /// Stalls one connection, in one direction or in both.
    Stall {
        from: u16,
        to: u16,
        connection: Connection,
        both_ways: bool,
    },
}

impl Fault {
    fn random(rng: &mut SeededRng) -> Fault {
        let from = 1 + rng.below(3) as u16;
        let to = (from + rng.below(2) as u16) % 3 + 1;
        match rng.below(12) {
            0..3 => Fault::Kill(from),
            3 => Fault::KillAll,
            4 | 5 => Fault::Pause(from),
            6 => Fault::Isolate { node: from, reset: rng.one_in(2) },
            7 => Fault::Cut { from, to },
            _ => {
                let connection = if rng.one_in(3) { Connection::Control } else { Connection::Data };
                Fault::Stall { from, to, connection, both_ways: rng.one_in(2) }
            }
        }
    }

    /// Returns whether the fault kills or pauses a node's process.
    fn stops(self, node: u16) -> bool {
        matches!(self, Fault::Kill(id) | Fault::Pause(id) if id == node)
            || matches!(self, Fault::KillAll)
    }

    /// Starts the fault if `is_on`, and ends it otherwise.
    fn set(self, cluster: &mut Cluster, is_on: bool) {
        match self {
            Fault::Kill(id) if is_on => cluster.kill(id),
            Fault::Kill(id) => cluster.spawn(id),
            Fault::KillAll if is_on => {
                cluster.ids().for_each(|id| cluster.process(id).signal("KILL"));
                cluster.ids().for_each(|id| cluster.kill(id));
                cluster.ids().for_each(|id| cluster.spawn(id));
            }
            Fault::KillAll => {}
            Fault::Pause(id) if is_on => cluster.pause(id),
            Fault::Pause(id) => cluster.resume(id),
            Fault::Isolate { node, reset } => {
                if reset && !is_on {
                    cluster.network().reset();
                }
                for other in cluster.ids() {
                    cluster.network().cut(node, other, is_on);
                    cluster.network().cut(other, node, is_on);
                }
            }
            Fault::Cut { from, to } => cluster.network().cut(from, to, is_on),
            Fault::Stall { from, to, connection, both_ways } => {
                cluster.network().stall(from, to, connection, is_on);
                if both_ways {
                    cluster.network().stall(to, from, connection, is_on);
                }
            }
        }
    }
}

/// A fault injector that runs faults in overlapping pairs.
pub struct Nemesis {
    rng: SeededRng,
    begun: Instant,
}

impl Nemesis {
    /// Creates a nemesis whose schedule is determined by the seed and the test number `of_test`.
    pub fn new(of_test: u64) -> Nemesis {
        let seed = env_number("QUORATE_FAULT_SEED").unwrap_or(1);
        println!("QUORATE_FAULT_SEED={seed}");
        Nemesis { rng: SeededRng::new(seed * 1_000 + of_test), begun: Instant::now() }
    }

    /// Returns whether there is time left for more faults.
    pub fn has_time_left(&self) -> bool {
        self.begun.elapsed() < duration()
    }

    /// Returns a random delay from 20 ms to about `most` ms. The longest delays exceed the peer
    /// timeout.
    fn random_delay(&mut self, most: usize) -> Duration {
        let most = if self.rng.one_in(2) { most / 4 } else { most };
        Duration::from_millis(20 + self.rng.below(most) as u64)
    }

    fn log(&self, event: &str) {
        println!("{:>7.3} s: {event}", self.begun.elapsed().as_secs_f64());
    }

    /// Starts two faults in sequence, then ends them in random order.
    pub fn inject_faults(&mut self, cluster: &mut Cluster) {
        let [first, second] = loop {
            let pair = [(); 2].map(|()| Fault::random(&mut self.rng));
            if !cluster.ids().any(|id| pair.iter().all(|fault| fault.stops(id))) {
                break pair;
            }
        };
        let [early, late] = if self.rng.one_in(2) { [first, second] } else { [second, first] };
        // Each step holds the fault, whether to start it, and the maximum delay until the next
        // step in ms.
        let steps = [
            (first, true, 800),
            (second, true, 3_500),
            (early, false, 1_200),
            (late, false, 1_500),
        ];
        for (fault, is_on, most) in steps {
            self.log(&format!("{} {fault:?}", if is_on { "begin" } else { "end" }));
            fault.set(cluster, is_on);
            std::thread::sleep(self.random_delay(most));
        }
    }

    /// Heals the network and restarts all stopped nodes.
    pub fn heal(&self, cluster: &mut Cluster) {
        self.log("peace");
        cluster.network().heal();
        cluster.start_all();
    }
}

#[test]
fn registers_are_strictly_serialisable_under_faults() {
    let mut cluster = Cluster::start_networked();
    let mut nemesis = Nemesis::new(1);
    let mut round = 0;
    while nemesis.has_time_left() {
        round += 1;
        let recording = Recording::new(cluster.keys_everywhere(&format!("nemesis:{round}"), 2));
        let options = WorkloadOptions {
            calls: usize::MAX,
            max_pause_us: 20_000,
            ..WorkloadOptions::default()
        };
        let nodes = [1, 2, 3, 1, 2, 3];
        let history = record(&mut cluster, &recording, &nodes, round, options, |cluster| {
            for _ in 0..2 {
                nemesis.inject_faults(cluster);
            }
            nemesis.heal(cluster);
            recording.wait_for_replies(60);
            recording.stop();
        });
        println!("{} calls, {} unknown", history.len(), count_unknown(&history));
        assert_linearizable(&format!("round {round}"), &history);
    }
    cluster.wait_idle();
}

#[test]
fn lists_have_no_cycle_under_faults() {
    check_lists_under_faults(Cluster::start_networked(), 2);
}

#[test]
fn lists_have_no_cycle_with_tls_and_acls() {
    check_lists_under_faults(Cluster::start_behind_network(3, REPLICATED, true), 17);
}

fn check_lists_under_faults(mut cluster: Cluster, of_test: u64) {
    let names = cluster.keys_everywhere("list", 2);
    run_and_check(&mut cluster, &names, |cluster, workload| {
        let mut nemesis = Nemesis::new(of_test);
        while nemesis.has_time_left() {
            nemesis.inject_faults(cluster);
        }
        nemesis.heal(cluster);
        workload.wait_for_replies(100);
    });
    cluster.wait_idle();
}

#[test]
fn scripts_have_no_cycle_under_faults() {
    let mut cluster = Cluster::start_networked();
    let names = cluster.keys_everywhere("list", 2);
    run_and_check(&mut cluster, &names, |cluster, workload| {
        // Grow the lists first, to cover large values, which the script's node reads from its
        // own replica instead of receiving them from the leader.
        workload.wait_for_replies(3_000);
        workload.use_scripts();
        let mut nemesis = Nemesis::new(15);
        while nemesis.has_time_left() {
            nemesis.inject_faults(cluster);
        }
        nemesis.heal(cluster);
        workload.wait_for_replies(100);
    });
    cluster.wait_idle();
}

const ACCOUNTS: usize = 2;
const START: i64 = 1_000;

/// Transfers money until stopped. About half of the transfers use `WATCH`.
fn teller(
    port: u16,
    accounts: &[String],
    mut rng: SeededRng,
    stop: &AtomicBool,
    moved: &AtomicU64,
) {
    let mut connection: Option<Client> = None;
    let places: Vec<usize> = (0..accounts.len()).collect();
    while !stop.load(Ordering::Relaxed) {
        let Some(client) = connected(&mut connection, port) else { continue };
        let pair = rng.sample(&places, 2);
        let (from, to) = (&accounts[pair[0]], &accounts[pair[1]]);
        let amount = 1 + rng.below(20) as i64;
        match transfer(client, from, to, amount, rng.one_in(2)) {
            Some(true) => drop(moved.fetch_add(1, Ordering::Relaxed)),
            Some(false) => {}
            // Reconnect, because the connection may be broken or still inside `MULTI`.
            None => connection = None,
        }
    }
}

fn connected(connection: &mut Option<Client>, port: u16) -> Option<&mut Client> {
    if connection.is_none() {
        *connection = Client::connect(port, Protocol::Resp2).ok();
        if connection.is_none() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    connection.as_mut()
}

/// Attempts one transfer and returns whether it committed, or `None` if a request was rejected or
/// had an unknown outcome.
fn transfer(client: &mut Client, from: &str, to: &str, amount: i64, watch: bool) -> Option<bool> {
    let mut answered = |line: String| {
        let args: Vec<&str> = line.split(' ').collect();
        match outcome(&line, client.query(&args)) {
            Outcome::Answered(value) => Some(value),
            Outcome::Refused | Outcome::Unknown => None,
        }
    };
    let [take, give] = match watch {
        true => {
            answered(format!("WATCH {from} {to}"))?;
            let held = answered(format!("MGET {from} {to}"))?;
            let held: Vec<i64> = redis::from_redis_value(held).expect("two balances");
            [format!("SET {from} {}", held[0] - amount), format!("SET {to} {}", held[1] + amount)]
        }
        false => [format!("DECRBY {from} {amount}"), format!("INCRBY {to} {amount}")],
    };
    answered("MULTI".into())?;
    answered(take)?;
    answered(give)?;
    Some(answered("EXEC".into())? != Value::Nil)
}

#[test]
fn total_balance_is_preserved_under_faults() {
    let mut cluster = Cluster::start_networked();
    let accounts = cluster.keys_everywhere("account", ACCOUNTS);
    let sum = START * accounts.len() as i64;
    cluster.connect(1).mset_all(&accounts, &START.to_string()).expect("accounts");
    let (stop, moved, audits) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let at_end = StopOnDrop(&stop);
        let (accounts, stop, moved, audits) = (&accounts, &stop, &moved, &audits);
        for n in 0..6u16 {
            let port = cluster.ports(n % 3 + 1).client;
            scope.spawn(move || teller(port, accounts, SeededRng::new(n.into()), stop, moved));
        }
        let auditors: Vec<_> = cluster
            .ids()
            .map(|id| {
                let port = cluster.ports(id).client;
                scope.spawn(move || {
                    let mut connection = None;
                    while !stop.load(Ordering::Relaxed) {
                        let Some(client) = connected(&mut connection, port) else { continue };
                        match client.mget(accounts) {
                            Ok(held) => {
                                let held = held.iter().flatten().map(|held| held.parse::<i64>());
                                let held: Vec<i64> =
                                    held.map(|held| held.expect("a number")).collect();
                                assert_eq!(held.iter().sum::<i64>(), sum, "node {id}: {held:?}");
                                audits.fetch_add(1, Ordering::Relaxed);
                            }
                            Err(error) if error.code().is_none() => connection = None,
                            Err(_) => {}
                        }
                    }
                })
            })
            .collect();
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let mut nemesis = Nemesis::new(3);
            while nemesis.has_time_left() {
                nemesis.inject_faults(&mut cluster);
            }
            nemesis.heal(&mut cluster);
            wait_for_progress(moved, 50, "transfers");
        }));
        drop(at_end);
        if let Err(cause) = outcome {
            std::panic::resume_unwind(cause);
        }
        auditors.into_iter().for_each(|auditor| auditor.join().expect("an auditor"));
    });
    println!("{moved:?} transfers, {audits:?} audits");
    for id in cluster.ids() {
        let held = cluster.connect(id).mget(&accounts).expect("MGET");
        let held: i64 =
            held.iter().flatten().map(|held| held.parse::<i64>().expect("a number")).sum();
        assert_eq!(held, sum, "node {id}");
    }
    cluster.wait_idle();
}

/// Increments pairs of private keys until stopped, with one transaction per pair and all
/// transactions in one pipeline. Each pair has a different increment, which exposes a reply
/// delivered to the wrong transaction.
fn counter(port: u16, keys: &[String], stop: &AtomicBool, counted: &AtomicU64) {
    let lines = keys.chunks(2).zip(1..).flat_map(|(pair, step)| {
        let add = |key| format!("INCRBY {key} {step}");
        ["MULTI".into(), add(&pair[0]), add(&pair[1]), "EXEC".into()]
    });
    let (lines, mut connection): (Vec<String>, _) = (lines.collect(), None);
    // The lower and upper bound on the number of increments of each pair.
    let mut bounds = vec![(0_i64, 0_i64); keys.len() / 2];
    while !stop.load(Ordering::Relaxed) {
        let Some(client) = connected(&mut connection, port) else { continue };
        bounds.iter_mut().for_each(|(_, most)| *most += 1);
        let Ok(replies) = client.try_pipeline(&lines) else {
            connection = None;
            continue;
        };
        for ((reply, (least, most)), step) in
            replies.into_iter().skip(3).step_by(4).zip(&mut bounds).zip(1..)
        {
            let is_discarded = reply.as_ref().is_err_and(|error| error.code() == Some("EXECABORT"));
            match if is_discarded { Outcome::Refused } else { outcome("EXEC", reply) } {
                Outcome::Answered(pair) => {
                    let (one, other): (i64, i64) =
                        redis::from_redis_value(pair).expect("two counts");
                    assert_eq!((one, one % step), (other, 0));
                    assert!(
                        (*least + 1..=*most).contains(&(one / step)),
                        "{one} / {step} after {least} of {most}"
                    );
                    (*least, *most) = (one / step, one / step);
                    counted.fetch_add(1, Ordering::Relaxed);
                }
                Outcome::Refused => *most -= 1,
                Outcome::Unknown => {}
            }
        }
    }
}

#[test]
fn batched_transactions_apply_once_under_faults() {
    let mut cluster = Cluster::start_networked();
    let (stop, counted) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let keys: Vec<String> = (0..360).map(|n| format!("count:{n}")).collect();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for (own, n) in keys.chunks(60).zip(0..) {
            let port = cluster.ports(n % 3 + 1).client;
            scope.spawn(move || counter(port, own, stop, counted));
        }
        let mut nemesis = Nemesis::new(18);
        while nemesis.has_time_left() {
            nemesis.inject_faults(&mut cluster);
        }
        nemesis.heal(&mut cluster);
        eventually("transactions are batched", TIMEOUT, || {
            let (_, metrics) = http(cluster.ports(1).http, "/metrics")?;
            let count = metrics.lines().find_map(|line| {
                line.strip_prefix("quorate_transactions_group_committed_total ")
            })?;
            (count != "0").then_some(())
        });
        let held = eventually("all keys are read", TIMEOUT, || cluster.connect(2).mget(&keys).ok());
        assert!(held.chunks(2).all(|pair| pair[0] == pair[1]), "{held:?}");
    });
    println!("{counted:?} transactions");
    cluster.wait_idle();
}
