//! A nemesis kills, pauses and cuts off nodes and stalls single connections, two faults at a time, by a
//! seeded schedule while clients go on. The checkers judge what the clients saw.
//!
//! `QUORATE_FAULT_SECONDS` says how long each test does so, `QUORATE_FAULT_SEED` where its dice
//! begin. The schedule is printed; it is the same for the same seed, what meets it is not.
//! With `QUORATE_FAULT_TLS` set, all of them have TLS on every port and a user with rules.

use crate::appends::judged;
use crate::checker::assert_linearizable;
use crate::dice::Dice;
use crate::harness::network::Connection;
use crate::harness::{
    Client, Cluster, PATIENCE, Protocol, REPLICATED, StopAtEnd, eventually, http,
};
use crate::recorder::{Habits, Outcome, Recording, outcome};
use crate::registers::{record, unknown};
use redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long each test goes on.
fn duration() -> Duration {
    Duration::from_secs(number("QUORATE_FAULT_SECONDS").unwrap_or(12))
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// A fault that lasts until it is ended.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(u16),
    KillAll,
    Pause(u16),
    /// Cuts a node off. With `reset`, the held bytes are lost.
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
    fn draw(dice: &mut Dice) -> Fault {
        let from = 1 + dice.below(3) as u16;
        let to = (from + dice.below(2) as u16) % 3 + 1;
        match dice.below(12) {
            0..3 => Fault::Kill(from),
            3 => Fault::KillAll,
            4 | 5 => Fault::Pause(from),
            6 => Fault::Isolate { node: from, reset: dice.one_in(2) },
            7 => Fault::Cut { from, to },
            _ => {
                let connection =
                    if dice.one_in(3) { Connection::Control } else { Connection::Data };
                Fault::Stall { from, to, connection, both_ways: dice.one_in(2) }
            }
        }
    }

    /// Returns whether the fault kills or pauses a node's process.
    fn stops(self, node: u16) -> bool {
        matches!(self, Fault::Kill(id) | Fault::Pause(id) if id == node)
            || matches!(self, Fault::KillAll)
    }

    /// Begins the fault if `is_on`, and ends it otherwise.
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

/// The faults of a test, in overlapping pairs.
pub struct Nemesis {
    dice: Dice,
    begun: Instant,
}

impl Nemesis {
    /// The same faults each time, but others for each test.
    pub fn new(of_test: u64) -> Nemesis {
        let seed = number("QUORATE_FAULT_SEED").unwrap_or(1);
        println!("QUORATE_FAULT_SEED={seed}");
        Nemesis { dice: Dice::new(seed * 1_000 + of_test), begun: Instant::now() }
    }

    /// Whether there is time for another one.
    pub fn goes_on(&self) -> bool {
        self.begun.elapsed() < duration()
    }

    /// A time between a moment and longer than peers put up with silence.
    fn rest(&mut self, most: usize) -> Duration {
        let most = if self.dice.one_in(2) { most / 4 } else { most };
        Duration::from_millis(20 + self.dice.below(most) as u64)
    }

    fn tell(&self, what: &str) {
        println!("{:>7.3} s: {what}", self.begun.elapsed().as_secs_f64());
    }

    /// Begins two faults one after the other, and ends them in either order.
    pub fn strike(&mut self, cluster: &mut Cluster) {
        let [first, second] = loop {
            let pair = [(); 2].map(|()| Fault::draw(&mut self.dice));
            if !cluster.ids().any(|id| pair.iter().all(|fault| fault.stops(id))) {
                break pair;
            }
        };
        let [early, late] = if self.dice.one_in(2) { [first, second] } else { [second, first] };
        // The fault, whether it begins, and the longest time until the next step in ms.
        let steps = [
            (first, true, 800),
            (second, true, 3_500),
            (early, false, 1_200),
            (late, false, 1_500),
        ];
        for (fault, is_on, most) in steps {
            self.tell(&format!("{} {fault:?}", if is_on { "begin" } else { "end" }));
            fault.set(cluster, is_on);
            std::thread::sleep(self.rest(most));
        }
    }

    /// Everybody is back.
    pub fn rest_in_peace(&self, cluster: &mut Cluster) {
        self.tell("peace");
        cluster.network().heal();
        cluster.start_all();
    }
}

#[test]
fn registers_are_strictly_serialisable_whatever_happens() {
    let mut cluster = Cluster::start_networked();
    let mut nemesis = Nemesis::new(1);
    let mut round = 0;
    while nemesis.goes_on() {
        round += 1;
        let recording = Recording::new(cluster.keys_everywhere(&format!("nemesis:{round}"), 2));
        let habits = Habits { calls: usize::MAX, rest: 20_000, ..Habits::of(&cluster) };
        let nodes = [1, 2, 3, 1, 2, 3];
        let history = record(&mut cluster, &recording, &nodes, round, habits, |cluster| {
            for _ in 0..2 {
                nemesis.strike(cluster);
            }
            nemesis.rest_in_peace(cluster);
            recording.more(60);
            recording.stop();
        });
        println!("{} calls, {} unknown", history.len(), unknown(&history));
        assert_linearizable(&format!("round {round}"), &history);
    }
    cluster.wait_at_rest();
}

#[test]
fn lists_show_no_cycle_whatever_happens() {
    lists_show_no_cycle(Cluster::start_networked(), 2);
}

#[test]
fn lists_show_no_cycle_under_tls_and_rules() {
    lists_show_no_cycle(Cluster::start_behind_network(3, REPLICATED, true), 17);
}

fn lists_show_no_cycle(mut cluster: Cluster, of_test: u64) {
    let names = cluster.keys_everywhere("list", 2);
    judged(&mut cluster, &names, |cluster, book| {
        let mut nemesis = Nemesis::new(of_test);
        while nemesis.goes_on() {
            nemesis.strike(cluster);
        }
        nemesis.rest_in_peace(cluster);
        book.more(100);
    });
    cluster.wait_at_rest();
}

#[test]
fn scripts_show_no_cycle_whatever_happens() {
    let mut cluster = Cluster::start_networked();
    let names = cluster.keys_everywhere("list", 2);
    judged(&mut cluster, &names, |cluster, book| {
        // Lists that are long are not sent to the node that runs the script.
        (0..30).for_each(|_| book.more(100));
        book.use_scripts();
        let mut nemesis = Nemesis::new(15);
        while nemesis.goes_on() {
            nemesis.strike(cluster);
        }
        nemesis.rest_in_peace(cluster);
        book.more(100);
    });
    cluster.wait_at_rest();
}

const ACCOUNTS: usize = 2;
const START: i64 = 1_000;

/// A client that moves money, every second time under WATCH, until stopped.
fn teller(port: u16, accounts: &[String], mut dice: Dice, stop: &AtomicBool, moved: &AtomicU64) {
    let mut connection: Option<Client> = None;
    let places: Vec<usize> = (0..accounts.len()).collect();
    while !stop.load(Ordering::Relaxed) {
        let Some(client) = connected(&mut connection, port) else { continue };
        let pair = dice.some(&places, 2);
        let (from, to) = (&accounts[pair[0]], &accounts[pair[1]]);
        let amount = 1 + dice.below(20) as i64;
        match transfer(client, from, to, amount, dice.one_in(2)) {
            Some(true) => drop(moved.fetch_add(1, Ordering::Relaxed)),
            Some(false) => {}
            // The connection may be gone, or half in a transaction.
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

/// Whether the money was moved; `None` when that is not known.
fn transfer(client: &mut Client, from: &str, to: &str, amount: i64, watch: bool) -> Option<bool> {
    let mut answered = |line: String| {
        let words: Vec<&str> = line.split(' ').collect();
        match outcome(&line, client.ask(&words)) {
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
fn money_is_neither_made_nor_lost_whatever_happens() {
    let mut cluster = Cluster::start_networked();
    let accounts = cluster.keys_everywhere("account", ACCOUNTS);
    let sum = START * accounts.len() as i64;
    cluster.connect(1).mset_all(&accounts, &START.to_string()).expect("accounts");
    let (stop, moved, audits) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let at_end = StopAtEnd(&stop);
        let (accounts, stop, moved, audits) = (&accounts, &stop, &moved, &audits);
        for n in 0..6u16 {
            let port = cluster.ports(n % 3 + 1).client;
            scope.spawn(move || teller(port, accounts, Dice::new(n.into()), stop, moved));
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
            while nemesis.goes_on() {
                nemesis.strike(&mut cluster);
            }
            nemesis.rest_in_peace(&mut cluster);
            let before = moved.load(Ordering::Relaxed);
            eventually("transfers go on", PATIENCE, || {
                (moved.load(Ordering::Relaxed) > before + 50).then_some(())
            });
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
    cluster.wait_at_rest();
}

/// Counts up pairs of keys of its own, all in one pipeline, until stopped. Each pair has another step,
/// so a reply that is meant for another transaction is noticed.
fn counter(port: u16, keys: &[String], stop: &AtomicBool, counted: &AtomicU64) {
    let lines = keys.chunks(2).zip(1..).flat_map(|(pair, step)| {
        let add = |key| format!("INCRBY {key} {step}");
        ["MULTI".into(), add(&pair[0]), add(&pair[1]), "EXEC".into()]
    });
    let (lines, mut connection): (Vec<String>, _) = (lines.collect(), None);
    // How often each pair was counted at least, and at most.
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
fn bundled_transactions_count_once_whatever_happens() {
    let mut cluster = Cluster::start_networked();
    let (stop, counted) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let keys: Vec<String> = (0..360).map(|n| format!("count:{n}")).collect();
    std::thread::scope(|scope| {
        let _stop = StopAtEnd(stop);
        for (own, n) in keys.chunks(60).zip(0..) {
            let port = cluster.ports(n % 3 + 1).client;
            scope.spawn(move || counter(port, own, stop, counted));
        }
        let mut nemesis = Nemesis::new(18);
        while nemesis.goes_on() {
            nemesis.strike(&mut cluster);
        }
        nemesis.rest_in_peace(&mut cluster);
        eventually("transactions are bundled", PATIENCE, || {
            let (_, metrics) = http(cluster.ports(1).http, "/metrics")?;
            let count = metrics
                .lines()
                .find_map(|line| line.strip_prefix("quorate_transactions_bundled_total "))?;
            (count != "0").then_some(())
        });
        let held = eventually("all are read", PATIENCE, || cluster.connect(2).mget(&keys).ok());
        assert!(held.chunks(2).all(|pair| pair[0] == pair[1]), "{held:?}");
    });
    println!("{counted:?} transactions");
    cluster.wait_at_rest();
}
