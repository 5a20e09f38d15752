//! Tests fairness when all clients contend for the same eight keys.
//!
//! Wound-wait never restarts the oldest transaction, which prevents starvation and deadlock. The
//! lock queues ensure that no waiter is overtaken for long. The tests check both properties through
//! the maximum latency.
//!
//! The machine may be busy, so the bounds are generous: they catch only timeouts, starvation and
//! stalls. The measured latencies are printed. Tables are in memory, so that the tests measure
//! locks rather than disks.

use crate::harness::{Client, Cluster, StopOnDrop, wait_for_progress};
use quorate_testkit::rng::SeededRng;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

const CLIENTS: usize = 64;

/// The maximum latency, as a multiple of the median. Latencies up to `LATENCY_ALLOWANCE` always
/// pass, because the nodes and clients share a few CPU cores with other processes.
const MEDIANS_MAX: u32 = 50;
const LATENCY_ALLOWANCE: Duration = Duration::from_secs(2);

/// The request latencies of a group of clients.
struct Latencies {
    /// The latencies of all clients, sorted.
    all: Vec<Duration>,
    /// The number of requests completed by each client.
    per_client: Vec<usize>,
}

impl Latencies {
    fn of(clients: Vec<Vec<Duration>>) -> Latencies {
        let per_client = clients.iter().map(Vec::len).collect();
        let mut all = clients.concat();
        all.sort_unstable();
        assert!(!all.is_empty(), "no client was served");
        Latencies { all, per_client }
    }

    fn quantile(&self, fraction: f64) -> Duration {
        let last = self.all.len() - 1;
        self.all[(last as f64 * fraction) as usize]
    }

    fn median(&self) -> Duration {
        self.quantile(0.5)
    }

    fn longest(&self) -> Duration {
        self.quantile(1.0)
    }

    fn print(&self, label: &str) {
        println!(
            "{label}: {} waits, median {:?}, p99 {:?}, longest {:?} ({:.1} medians); {} to {} a client",
            self.all.len(),
            self.median(),
            self.quantile(0.99),
            self.longest(),
            self.longest().as_secs_f64() / self.median().as_secs_f64(),
            self.per_client.iter().min().expect("a client"),
            self.per_client.iter().max().expect("a client"),
        );
    }

    #[track_caller]
    fn assert_fair(&self, label: &str) {
        let bound = (self.median() * MEDIANS_MAX).max(LATENCY_ALLOWANCE);
        let longest = self.longest();
        assert!(longest <= bound, "{label}: {longest:?}, with a median of {:?}", self.median());
    }
}

/// The commands that a contending client may use in addition to `MSET`.
#[derive(Clone, Copy, Debug)]
struct CommandMix {
    exec: bool,
    rename: bool,
}

/// Runs one transaction on a random subset of the keys, in random order.
fn contend(
    client: &mut Client,
    rng: &mut SeededRng,
    keys: &[String],
    mix: CommandMix,
    value: &str,
) {
    let count = 2 + rng.below(keys.len() - 1);
    let some = rng.sample(keys, count);
    match rng.below(4) {
        0 if mix.exec => {
            assert_eq!(client.call("MULTI"), "OK");
            for key in &some {
                assert_eq!(client.call(&format!("SET {key} {value}")), "QUEUED");
            }
            let reply = client.call("EXEC");
            assert_eq!(reply, format!("[{}]", vec!["OK"; some.len()].join(" ")));
        }
        1 if mix.rename => {
            let reply = client.call(&format!("RENAME {} {}", some[0], some[1]));
            assert!(reply == "OK" || reply.contains("no such key"), "{reply}");
        }
        _ => client.mset_all(&some, value).expect("MSET"),
    }
}

/// Spawns clients, spread across the nodes, that contend for their keys until stopped.
fn contenders<'scope>(
    scope: &'scope Scope<'scope, '_>,
    cluster: &Cluster,
    keys_of: impl Fn(usize) -> &'scope [String],
    mix: CommandMix,
    shared: &'scope Shared,
) -> Vec<ScopedJoinHandle<'scope, Vec<Duration>>> {
    let clients = (0..CLIENTS).map(|n| {
        let mut client = cluster.connect((n % 3) as u16 + 1);
        let keys = keys_of(n);
        scope.spawn(move || {
            let mut rng = SeededRng::new(n as u64);
            let mut waits = Vec::new();
            shared.begin.wait();
            while !shared.stop.load(Ordering::Relaxed) {
                let begun = Instant::now();
                contend(&mut client, &mut rng, keys, mix, &n.to_string());
                waits.push(begun.elapsed());
                shared.done.fetch_add(1, Ordering::Relaxed);
            }
            waits
        })
    });
    clients.collect()
}

struct Shared {
    begin: Barrier,
    done: AtomicU64,
    stop: AtomicBool,
}

impl Shared {
    fn new(clients: usize) -> Shared {
        Shared {
            begin: Barrier::new(clients),
            done: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        }
    }

    /// Waits until `transactions` transactions have completed, then stops all clients.
    fn run(&self, transactions: u64) {
        let _at_end = StopOnDrop(&self.stop);
        wait_for_progress(&self.done, transactions, "transactions");
    }
}

fn join(threads: Vec<ScopedJoinHandle<'_, Vec<Duration>>>) -> Latencies {
    Latencies::of(threads.into_iter().map(|thread| thread.join().expect("a client")).collect())
}

/// Asserts that all keys are writable, and that no node has an open transaction, a held lock or a
/// waiter.
#[track_caller]
pub fn assert_quiescent(cluster: &Cluster, keys: &[String]) {
    for node in cluster.ids() {
        let mut client = cluster.connect(node);
        for key in keys {
            let reply = client.call(&format!("SET {key} 0"));
            assert_eq!(reply, "OK", "{key} at node {node}");
        }
        client.mset_all(keys, "1").expect("all keys at once");
    }
    cluster.wait_idle();
}

#[test]
fn no_client_starves_on_eight_hot_keys() {
    let cluster = Cluster::start_in_memory();
    let keys = cluster.keys_everywhere("wanted", 3)[..8].to_vec();
    let mix = CommandMix { exec: true, rename: true };
    let shared = Shared::new(CLIENTS);
    let waits = std::thread::scope(|scope| {
        let threads = contenders(scope, &cluster, |_| &keys, mix, &shared);
        shared.run(64 * 100);
        join(threads)
    });
    waits.print(&format!("{CLIENTS} clients over eight keys, {mix:?}"));
    waits.assert_fair("eight keys");
    assert!(waits.per_client.iter().all(|count| *count >= 5), "served: {:?}", waits.per_client);
    assert_quiescent(&cluster, &keys);
}

/// Single-key commands also wait for transactions' locks and must not starve.
#[test]
fn single_commands_do_not_starve_under_contention() {
    let cluster = Cluster::start_in_memory();
    let keys = cluster.keys_everywhere("crowded", 3)[..8].to_vec();
    let mix = CommandMix { exec: false, rename: false };
    let shared = Shared::new(CLIENTS + 3);
    let (contended, single) = std::thread::scope(|scope| {
        let contenders = contenders(scope, &cluster, |_| &keys, mix, &shared);
        let singles = cluster.ids().map(|node| {
            let mut client = cluster.connect(node);
            let (keys, shared) = (&keys, &shared);
            scope.spawn(move || {
                let mut rng = SeededRng::new(1_000 + u64::from(node));
                let mut waits = Vec::new();
                shared.begin.wait();
                while !shared.stop.load(Ordering::Relaxed) {
                    let key = rng.pick(keys);
                    let begun = Instant::now();
                    assert_eq!(client.call(&format!("SET {key} single")), "OK");
                    waits.push(begun.elapsed());
                }
                waits
            })
        });
        let singles: Vec<_> = singles.collect();
        shared.run(64 * 50);
        (join(contenders), join(singles))
    });
    contended.print("the contending clients");
    single.print("SETs of the same keys");
    single.assert_fair("SETs");
    assert!(single.longest() <= 5 * contended.longest().max(LATENCY_ALLOWANCE), "SETs fall behind");
    assert_quiescent(&cluster, &keys);
}

/// Compares the latency of transactions on private keys under two background loads: clients that
/// contend for eight keys, and the same clients without contention.
#[test]
fn contention_does_not_slow_transactions_on_other_keys() {
    const APART: usize = 3;
    let cluster = Cluster::start_in_memory();
    let wanted = cluster.keys_everywhere("wanted", 3)[..8].to_vec();
    let own: Vec<Vec<String>> = (0..CLIENTS + APART)
        .map(|n| cluster.keys_everywhere(&format!("own:{n}"), 3)[..8].to_vec())
        .collect();
    let mix = CommandMix { exec: true, rename: false };
    let measure = |contended: bool| {
        let shared = Shared::new(CLIENTS + APART);
        std::thread::scope(|scope| {
            let keys_of = |n: usize| if contended { &wanted[..] } else { &own[n][..] };
            let contenders = contenders(scope, &cluster, keys_of, mix, &shared);
            let apart = (0..APART).map(|n| {
                let mut client = cluster.connect(n as u16 + 1);
                let (keys, shared) = (&own[CLIENTS + n], &shared);
                scope.spawn(move || {
                    let mut waits = Vec::new();
                    shared.begin.wait();
                    while !shared.stop.load(Ordering::Relaxed) {
                        let begun = Instant::now();
                        client.mset_all(&keys[..3], "apart").expect("MSET");
                        waits.push(begun.elapsed());
                    }
                    waits
                })
            });
            let apart: Vec<_> = apart.collect();
            shared.run(64 * 50);
            (join(contenders), join(apart))
        })
    };
    let (contenders, alone) = measure(false);
    contenders.print("clients with disjoint keys");
    alone.print("  unrelated transactions");
    let (contenders, beside) = measure(true);
    contenders.print("clients contending for eight keys");
    beside.print("  unrelated transactions");
    let ratio = beside.median().as_secs_f64() / alone.median().as_secs_f64();
    println!("  the median is {ratio:.2} times the median without contention");
    assert!(ratio < 10.0, "transactions on other keys take {ratio:.1} times as long");
    assert_quiescent(&cluster, &wanted);
}
