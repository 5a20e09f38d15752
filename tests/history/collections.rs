//! Tests lists, sets, sorted sets and streams under faults. Acknowledged writes must persist, and a
//! moved element must never be lost or duplicated.
//!
//! Each kind of collection has its own clients, all on one cluster. The clients record replies and
//! unknown outcomes, and the final contents must be consistent with these records.

use crate::harness::{
    Client, Cluster, Protocol, StopOnDrop, TIMEOUT, eventually, wait_for_progress,
};
use crate::nemesis::Nemesis;
use crate::recorder::{Outcome, outcome};
use crate::{jobs, members, workers};
use quorate_testkit::rng::SeededRng;
use redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The delay after a rejected request or a failed connection attempt.
const BACKOFF: Duration = Duration::from_millis(5);

/// State shared by all clients.
#[derive(Default)]
pub struct Shared {
    clock: AtomicU64,
    answered: AtomicU64,
    stop: AtomicBool,
}

/// A client that reconnects after connection failures.
pub struct Worker<'a> {
    /// The client's unique name.
    pub name: String,
    pub rng: SeededRng,
    port: u16,
    connection: Option<Client>,
    shared: &'a Shared,
    values_generated: u64,
}

impl Worker<'_> {
    /// Returns whether the client should keep running.
    pub fn is_running(&self) -> bool {
        !self.shared.stop.load(Ordering::Relaxed)
    }

    /// Returns the next value of the logical clock that orders all clients' requests and replies.
    pub fn now(&self) -> u64 {
        self.shared.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns a string that is unique across all clients.
    pub fn unique_value(&mut self) -> String {
        self.values_generated += 1;
        format!("{}:{}", self.name, self.values_generated)
    }

    /// Sends one command, given as space-separated arguments.
    pub fn request(&mut self, line: &str) -> Outcome {
        if self.connection.is_none() {
            self.connection = Client::connect(self.port, Protocol::Resp2).ok();
        }
        let Some(client) = &mut self.connection else {
            std::thread::sleep(BACKOFF);
            return Outcome::Refused;
        };
        let args: Vec<&str> = line.split(' ').collect();
        let outcome = outcome(line, client.query(&args));
        match outcome {
            Outcome::Answered(_) => drop(self.shared.answered.fetch_add(1, Ordering::Relaxed)),
            Outcome::Refused => std::thread::sleep(BACKOFF),
            Outcome::Unknown => self.connection = None,
        }
        outcome
    }

    /// Retries a command until it succeeds.
    #[track_caller]
    pub fn request_with_retry(&mut self, line: &str) -> Value {
        eventually(&format!("{line} is answered"), TIMEOUT, || match self.request(line) {
            Outcome::Answered(value) => Some(value),
            Outcome::Refused | Outcome::Unknown => None,
        })
    }
}

/// Runs clients for every collection type while `fault` runs, then checks the final
/// contents.
fn run_and_check(cluster: &mut Cluster, fault: impl FnOnce(&mut Cluster, &dyn Fn(u64))) {
    const EACH: u16 = 3;
    let keys = |kind: &str| cluster.keys_everywhere(kind, 1);
    let (moved, popped, ranked) = (keys("moved"), keys("popped"), keys("ranked"));
    let (sets_keys, scores, logs) = (keys("set"), keys("score"), keys("log"));
    let shared = Shared::default();
    let worker = |port: u16, name: String, seed: u64| Worker {
        name,
        rng: SeededRng::new(seed),
        port,
        connection: None,
        shared: &shared,
        values_generated: 0,
    };
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).client).collect();
    let mut first = worker(ports[0], "first".into(), 0);
    workers::prepare(&mut first, &logs);
    let notes = std::thread::scope(|scope| {
        let at_end = StopOnDrop(&shared.stop);
        let (mut jobs, mut members, mut entries) = (Vec::new(), Vec::new(), Vec::new());
        for n in 0..EACH {
            let port = ports[usize::from(n) % ports.len()];
            let worker = |kind: &str| worker(port, format!("{kind}{n}"), u64::from(n) + 1);
            let queues = [
                ("m", &moved, jobs::QueueMode::Moved),
                ("p", &popped, jobs::QueueMode::Popped),
                ("z", &ranked, jobs::QueueMode::Ranked),
            ];
            for (kind, keys, mode) in queues {
                let worker = worker(kind);
                jobs.push((keys, mode, scope.spawn(move || jobs::work(worker, keys, mode))));
            }
            let (set_worker, sets_keys, scores) = (worker("s"), &sets_keys, &scores);
            members.push(scope.spawn(move || members::work(set_worker, sets_keys, scores)));
            let (stream_worker, logs) = (worker("x"), &logs);
            entries.push(scope.spawn(move || workers::work(stream_worker, logs)));
        }
        let more = |calls: u64| wait_for_progress(&shared.answered, calls, "replies");
        fault(cluster, &more);
        drop(at_end);
        let jobs = jobs.into_iter();
        let jobs: Vec<_> =
            jobs.map(|(keys, mode, one)| (keys, mode, one.join().expect("a client"))).collect();
        let members: Vec<_> =
            members.into_iter().map(|one| one.join().expect("a client")).collect();
        let entries: Vec<_> =
            entries.into_iter().map(|one| one.join().expect("a client")).collect();
        (jobs, members, entries)
    });
    println!("{} answers", shared.answered.load(Ordering::Relaxed));
    // Wait until all requests with an unknown outcome have committed or aborted.
    cluster.wait_idle();
    let (jobs, members, entries) = notes;
    for keys in [&moved, &popped, &ranked] {
        let notes: Vec<_> = jobs.iter().filter(|(of, ..)| *of == keys).collect();
        if let Some((_, mode, _)) = notes.first() {
            let notes = notes.iter().map(|(_, _, notes)| notes);
            jobs::check(&mut first, keys, *mode, &notes.collect::<Vec<_>>());
        }
    }
    members::check(&mut first, &sets_keys, &scores, &members);
    workers::check(&mut first, &logs, &entries);
}

#[test]
fn collections_retain_acknowledged_writes() {
    let mut cluster = Cluster::start();
    run_and_check(&mut cluster, |_, more| more(1_500));
}

#[test]
fn collections_retain_acknowledged_writes_under_faults() {
    let mut cluster = Cluster::start_networked();
    run_and_check(&mut cluster, |cluster, more| {
        let mut nemesis = Nemesis::new(4);
        while nemesis.has_time_left() {
            nemesis.inject_faults(cluster);
        }
        nemesis.heal(cluster);
        more(300);
    });
}
