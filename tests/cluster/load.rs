//! A workload of writers and readers on all nodes that checks atomicity and ordering.
//!
//! Each writer sets all keys to one value with `MSET`, and each reader fetches them with `MGET`.
//! Under any interleaving, strict serialisability requires two things: all keys have the same
//! value, and a reader sees each writer's values in the order in which they were written.

use crate::harness::{Client, Cluster, Protocol, StopOnDrop, show};
use redis::{RedisError, RedisResult};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

/// The error codes that are allowed while nodes fail. Any other code indicates a bug.
pub const TOLERATED_ERRORS: [&str; 4] = ["CLUSTERDOWN", "UNKNOWN", "TRYAGAIN", "LOADING"];

/// The stop flag and progress counters of a running workload.
#[derive(Default)]
pub struct Progress {
    stop: AtomicBool,
    /// The number of `MSET`s that returned `OK`.
    pub writes: AtomicU64,
    /// The number of `MGET`s that succeeded and passed the consistency check.
    pub checks: AtomicU64,
}

impl Progress {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Returns the numbers of writes and of checks so far.
    pub fn count(&self) -> (u64, u64) {
        (self.writes.load(Ordering::Relaxed), self.checks.load(Ordering::Relaxed))
    }
}

/// Descriptions of failed checks and of errors that are not in [`TOLERATED_ERRORS`].
pub type Violations = Vec<String>;

/// A workload on one set of keys.
#[derive(Clone, Copy)]
pub struct Load<'a> {
    pub progress: &'a Progress,
    /// The keys that the writers set.
    pub written: &'a [String],
    /// The keys that the readers fetch, a subset of the written keys.
    pub read: &'a [String],
    /// The node that the test kills. Broken connections to this node are not errors.
    pub victim: Option<u16>,
}

impl<'a> Load<'a> {
    /// Starts one writer and one reader per node. They stop at the latest when the returned handle
    /// is dropped.
    pub fn start<'scope>(
        self,
        scope: &'scope Scope<'scope, '_>,
        cluster: &Cluster,
    ) -> Running<'scope, 'a>
    where
        'a: 'scope,
    {
        let mut threads = Vec::new();
        for node in cluster.ids() {
            let port = cluster.ports(node).client;
            threads.push(scope.spawn(move || self.write(node, port)));
            threads.push(scope.spawn(move || self.check(node, port)));
        }
        Running { threads, stop: StopOnDrop(&self.progress.stop) }
    }

    fn write(self, node: u16, port: u16) -> Violations {
        let mut violations = Vec::new();
        let mut client = None;
        for n in 1.. {
            if !self.progress.is_running() {
                break;
            }
            let value = format!("{node}-{n}");
            match with_connection(&mut client, port, |client| client.mset_all(self.written, &value))
            {
                Ok(()) => drop(self.progress.writes.fetch_add(1, Ordering::Relaxed)),
                Err(error) => self.handle_error(node, "MSET", error, &mut client, &mut violations),
            }
        }
        violations
    }

    fn check(self, node: u16, port: u16) -> Violations {
        let mut violations = Vec::new();
        let mut client = None;
        let mut newest = BTreeMap::new();
        while self.progress.is_running() {
            match with_connection(&mut client, port, |client| client.mget(self.read)) {
                Ok(values) => match check_consistent(&values, &mut newest) {
                    Ok(()) => drop(self.progress.checks.fetch_add(1, Ordering::Relaxed)),
                    Err(violation) => violations.push(format!("through node {node}: {violation}")),
                },
                Err(error) => self.handle_error(node, "MGET", error, &mut client, &mut violations),
            }
        }
        violations
    }

    fn handle_error(
        self,
        node: u16,
        command: &str,
        error: RedisError,
        client: &mut Option<Client>,
        violations: &mut Violations,
    ) {
        if error.code().is_some_and(|code| TOLERATED_ERRORS.contains(&code)) {
            return;
        }
        if self.victim == Some(node) && error.code().is_none() {
            // The node was killed. Reconnect once it has restarted.
            *client = None;
            std::thread::sleep(Duration::from_millis(10));
            return;
        }
        violations.push(format!("{command} through node {node}: {}", show(&Err(error))));
        *client = None;
    }
}

/// Runs a command, connecting first if there is no connection.
fn with_connection<T>(
    client: &mut Option<Client>,
    port: u16,
    run: impl FnOnce(&mut Client) -> RedisResult<T>,
) -> RedisResult<T> {
    if client.is_none() {
        *client = Some(Client::connect(port, Protocol::Resp2)?);
    }
    run(client.as_mut().expect("the value was just created"))
}

/// Checks that all values are equal, and not older than the last value that this reader saw from
/// the same writer.
fn check_consistent(
    values: &[Option<String>],
    newest: &mut BTreeMap<u16, u64>,
) -> Result<(), String> {
    if values.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err(format!("mixed values {values:?}"));
    }
    let Some(Some(value)) = values.first() else { return Ok(()) };
    let (writer, n) = value.split_once('-').expect("writer-number");
    let (writer, n) = (writer.parse().expect("a node"), n.parse().expect("a number"));
    let seen = newest.entry(writer).or_insert(n);
    if n < *seen {
        return Err(format!("write {n} of writer {writer} seen after its write {seen}"));
    }
    *seen = n;
    Ok(())
}

/// A handle to the threads of a running workload.
pub struct Running<'scope, 'a> {
    threads: Vec<ScopedJoinHandle<'scope, Violations>>,
    stop: StopOnDrop<'a>,
}

impl Running<'_, '_> {
    /// Returns whether a thread has exited before the workload was stopped.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(|thread| thread.is_finished())
    }

    /// Stops the writers and readers after their current commands, and fails the test if any of
    /// them found a violation.
    #[track_caller]
    pub fn finish(self) {
        drop(self.stop);
        let joined = self.threads.into_iter().map(|thread| thread.join().expect("a load thread"));
        let violations: Vec<String> = joined.flatten().collect();
        let first = &violations[..violations.len().min(10)];
        assert!(violations.is_empty(), "{} violations, such as {first:#?}", violations.len());
    }
}

#[test]
fn background_threads_stop_when_the_test_panics() {
    let stop = AtomicBool::new(false);
    let outcome = std::panic::catch_unwind(|| {
        std::thread::scope(|scope| {
            let _at_end = StopOnDrop(&stop);
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    std::thread::yield_now();
                }
            });
            panic!("the planned outcome");
        })
    });
    assert!(outcome.is_err());
}

#[test]
fn checker_detects_mixed_and_stale_values() {
    let value = |text: &str| Some(text.to_owned());
    let mut newest = BTreeMap::new();
    assert!(check_consistent(&[None, None], &mut newest).is_ok());
    assert!(check_consistent(&[value("1-5"), value("1-5")], &mut newest).is_ok());
    assert!(check_consistent(&[value("1-5"), value("2-1")], &mut newest).is_err());
    assert!(check_consistent(&[value("1-5"), None], &mut newest).is_err());
    assert!(check_consistent(&[value("2-9"), value("2-9")], &mut newest).is_ok());
    assert!(check_consistent(&[value("1-4"), value("1-4")], &mut newest).is_err());
}
