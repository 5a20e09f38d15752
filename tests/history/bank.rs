//! The bank workload: clients transfer money between accounts on all nodes. Every atomic read of
//! all accounts must see the same total. Each final balance must match the recorded transfers,
//! which shows that no update was lost.

use crate::contention::assert_quiescent;
use crate::harness::{Client, Cluster, TIMEOUT, eventually, wait_for_progress};
use crate::recorder::{Outcome, outcome};
use quorate_testkit::rng::SeededRng;
use redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const START: i64 = 1_000;
const TELLERS: u16 = 9;

/// The method that isolates a transfer from concurrent transfers.
#[derive(Clone, Copy, Debug)]
enum TransferMethod {
    /// Acquires both accounts' lock keys with `MSETNX`, reads, writes with `MSET`, and releases the
    /// locks with `DEL`.
    LockKeys,
    /// Watches and reads both accounts, then writes in a transaction. Retries if the transaction
    /// aborts.
    Watch,
    /// Runs `DECRBY` and `INCRBY` in a transaction, which needs no client-side locking.
    Increments,
}

struct Bank {
    accounts: Vec<String>,
    method: TransferMethod,
    transfers: AtomicU64,
    retries: AtomicU64,
    stop: AtomicBool,
}

impl Bank {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Sends a command and retries while it is rejected. Panics on an unknown outcome, because no
    /// fault in these tests lasts long enough to cause one.
    fn request(&self, client: &mut Client, args: &[String]) -> Value {
        eventually(&format!("{args:?} is answered"), TIMEOUT, || {
            match outcome(&args.join(" "), client.query(args)) {
                Outcome::Answered(value) => Some(value),
                Outcome::Refused => None,
                Outcome::Unknown => panic!("{args:?}: the outcome is unknown"),
            }
        })
    }

    fn request_line(&self, client: &mut Client, line: &str) -> Value {
        self.request(client, &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    /// Attempts one transfer and returns whether it succeeded.
    fn transfer(&self, client: &mut Client, from: &str, to: &str, amount: i64, id: &str) -> bool {
        match self.method {
            TransferMethod::LockKeys => {
                let taken = format!("MSETNX lock:{from} {id} lock:{to} {id}");
                if self.request_line(client, &taken) == Value::Int(0) {
                    return false;
                }
                let [a, b] = self.balances(client, from, to);
                let moved = format!("MSET {from} {} {to} {}", a - amount, b + amount);
                assert_eq!(self.request_line(client, &moved), Value::Okay);
                let given = format!("DEL lock:{to} lock:{from}");
                assert_eq!(
                    self.request_line(client, &given),
                    Value::Int(2),
                    "the transaction held the locks"
                );
                true
            }
            TransferMethod::Watch => {
                assert_eq!(self.request_line(client, &format!("WATCH {from} {to}")), Value::Okay);
                let [a, b] = self.balances(client, from, to);
                assert_eq!(self.request_line(client, "MULTI"), Value::Okay);
                self.request_line(client, &format!("SET {from} {}", a - amount));
                self.request_line(client, &format!("SET {to} {}", b + amount));
                match self.exec(client) {
                    Some(Value::Array(replies)) => {
                        assert_eq!(replies, [Value::Okay, Value::Okay]);
                        true
                    }
                    None | Some(Value::Nil) => false,
                    Some(other) => panic!("EXEC: {other:?}"),
                }
            }
            TransferMethod::Increments => {
                assert_eq!(self.request_line(client, "MULTI"), Value::Okay);
                self.request_line(client, &format!("DECRBY {from} {amount}"));
                self.request_line(client, &format!("INCRBY {to} {amount}"));
                match self.exec(client) {
                    Some(Value::Array(replies)) => {
                        assert!(matches!(replies[..], [Value::Int(_), Value::Int(_)]));
                        true
                    }
                    None => false,
                    Some(other) => panic!("EXEC: {other:?}"),
                }
            }
        }
    }

    /// Sends `EXEC` and returns its reply, or `None` if it was rejected. A rejected `EXEC` still
    /// ends the transaction, so it cannot be retried.
    fn exec(&self, client: &mut Client) -> Option<Value> {
        match outcome("EXEC", client.query(&["EXEC"])) {
            Outcome::Answered(value) => Some(value),
            Outcome::Refused => None,
            Outcome::Unknown => panic!("EXEC: the outcome is unknown"),
        }
    }

    fn balances(&self, client: &mut Client, from: &str, to: &str) -> [i64; 2] {
        let values = self.request_line(client, &format!("MGET {from} {to}"));
        let values: Vec<i64> = redis::from_redis_value(values).expect("two balances");
        [values[0], values[1]]
    }

    fn all(&self, client: &mut Client) -> Vec<i64> {
        let args = std::iter::once("MGET".to_owned()).chain(self.accounts.iter().cloned());
        let values = self.request(client, &args.collect::<Vec<_>>());
        redis::from_redis_value(values).expect("all balances")
    }

    /// Makes transfers until stopped, and returns the net change for each account.
    fn teller(&self, mut client: Client, n: u16) -> Vec<i64> {
        let mut rng = SeededRng::new(n.into());
        let mut moved = vec![0; self.accounts.len()];
        let accounts: Vec<usize> = (0..self.accounts.len()).collect();
        while self.is_running() {
            let pair = rng.sample(&accounts, 2);
            let amount = 1 + rng.below(20) as i64;
            let (from, to) = (&self.accounts[pair[0]], &self.accounts[pair[1]]);
            while !self.transfer(&mut client, from, to, amount, &n.to_string()) {
                self.retries.fetch_add(1, Ordering::Relaxed);
                // Back off for a random time, as a real client would, to avoid colliding again.
                std::thread::sleep(Duration::from_micros(rng.below(2_000) as u64));
            }
            moved[pair[0]] -= amount;
            moved[pair[1]] += amount;
            self.transfers.fetch_add(1, Ordering::Relaxed);
        }
        moved
    }

    fn auditor(&self, mut client: Client) -> u64 {
        let sum = START * self.accounts.len() as i64;
        let mut checks = 0;
        while self.is_running() {
            let balances = self.all(&mut client);
            assert_eq!(balances.iter().sum::<i64>(), sum, "{balances:?}");
            checks += 1;
        }
        checks
    }
}

#[track_caller]
fn run_bank(cluster: &mut Cluster, method: TransferMethod) {
    let accounts = cluster.keys_everywhere(&format!("account:{method:?}"), 2);
    cluster.connect(1).mset_all(&accounts, &START.to_string()).expect("accounts");
    let counters = || (AtomicU64::new(0), AtomicU64::new(0));
    let ((transfers, retries), stop) = (counters(), AtomicBool::new(false));
    let bank = Bank { accounts, method, transfers, retries, stop };
    let (moved, checks) = std::thread::scope(|scope| {
        let bank = &bank;
        let tellers: Vec<_> = (0..TELLERS)
            .map(|n| {
                let client = cluster.connect(n % 3 + 1);
                scope.spawn(move || bank.teller(client, n))
            })
            .collect();
        let auditors: Vec<_> = cluster
            .ids()
            .map(|node| {
                let client = cluster.connect(node);
                scope.spawn(move || bank.auditor(client))
            })
            .collect();
        let unit = format!("transfers with {method:?}");
        let more = |transfers: u64| wait_for_progress(&bank.transfers, transfers, &unit);
        // Stop the clients even if fault injection panics.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let mut rng = SeededRng::new(99);
            for _ in 0..6 {
                more(60);
                let node = 1 + rng.below(3) as u16;
                cluster.pause(node);
                std::thread::sleep(Duration::from_millis(20 + rng.below(200) as u64));
                cluster.resume(node);
            }
            more(200);
        }));
        bank.stop.store(true, Ordering::Relaxed);
        if let Err(cause) = outcome {
            std::panic::resume_unwind(cause);
        }
        let mut moved = vec![START; bank.accounts.len()];
        for teller in tellers {
            let of_teller = teller.join().expect("a teller");
            moved.iter_mut().zip(of_teller).for_each(|(sum, amount)| *sum += amount);
        }
        let checks = auditors.into_iter().map(|auditor| auditor.join().expect("an auditor"));
        (moved, checks.collect::<Vec<u64>>())
    });
    let (transfers, retries) = (bank.transfers, bank.retries);
    println!("{method:?}: {transfers:?} transfers, {retries:?} retries, {checks:?} audits");
    assert!(checks.iter().all(|checks| *checks > 5), "too few audits: {checks:?}");
    for node in cluster.ids() {
        let held = cluster.connect(node).mget(&bank.accounts).expect("MGET");
        let held: Vec<i64> =
            held.into_iter().flatten().map(|held| held.parse().expect("a number")).collect();
        assert_eq!(held, moved, "balances at node {node} differ from the clients' records");
    }
    assert_quiescent(cluster, &bank.accounts);
}

#[test]
fn transfers_with_lock_keys_preserve_balances() {
    run_bank(&mut Cluster::start_in_memory(), TransferMethod::LockKeys);
}

#[test]
fn transfers_in_transactions_preserve_balances() {
    let mut cluster = Cluster::start_in_memory();
    run_bank(&mut cluster, TransferMethod::Watch);
    run_bank(&mut cluster, TransferMethod::Increments);
}
