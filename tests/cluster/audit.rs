//! A workload that records the outcome of every write at the client, and then audits the cluster
//! against these records.
//!
//! Each writer connects to one node. It sets unique keys and increments its own counter until it is
//! stopped. An acknowledged write must be present, a rejected write must be absent, and a write
//! with an unknown outcome may be either.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually, wait_for_progress};
use redis::{RedisResult, Value};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The error codes that guarantee that a command was not executed.
pub const REFUSALS: [&str; 3] = ["CLUSTERDOWN", "TRYAGAIN", "LOADING"];

/// The outcome of a write, as seen by the client.
#[derive(Clone, Debug, PartialEq)]
pub enum WriteOutcome {
    Done(Value),
    /// The write was not executed and never will be.
    Refused,
    /// The write may or may not have been executed.
    Unknown,
}

/// Classifies the reply to a write. A broken connection means that the outcome is unknown.
#[track_caller]
pub fn outcome(command: &str, reply: RedisResult<Value>) -> WriteOutcome {
    match reply {
        Ok(value) => WriteOutcome::Done(value),
        Err(error) => match error.code() {
            Some(code) if REFUSALS.contains(&code) => WriteOutcome::Refused,
            Some("UNKNOWN") | None => WriteOutcome::Unknown,
            Some(_) => panic!("{command}: {error}"),
        },
    }
}

/// The record of one writer's outcomes.
pub struct WriteLedger {
    prefix: String,
    /// The outcome of `SET prefix:n n`, indexed by `n`.
    sets: Vec<WriteOutcome>,
    counter: String,
    /// The number of acknowledged increments. `unknown` counts increments with an unknown outcome.
    acknowledged: i64,
    unknown: i64,
    /// The counter value in the last successful `INCR` reply.
    last: i64,
    /// Descriptions of `INCR` replies that contradict the earlier outcomes.
    anomalies: Vec<String>,
    /// The longest time between two acknowledgements.
    pub gap: Duration,
}

/// The stop flag and acknowledgement counter that all writers share.
#[derive(Default)]
pub struct CountingWriters {
    stop: AtomicBool,
    pub acknowledged: AtomicU64,
}

impl CountingWriters {
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Waits until `writes` more writes have been acknowledged.
    #[track_caller]
    pub fn wait_for_acks(&self, writes: u64) {
        wait_for_progress(&self.acknowledged, writes, "acknowledged writes");
    }

    /// Runs one writer against `port` until stopped, and returns its record. The writer alternates
    /// between setting a new key and incrementing its counter. The keys spread over all partitions.
    pub fn write(&self, port: u16, prefix: String) -> WriteLedger {
        let counter = format!("{prefix}:counter");
        let mut ledger = WriteLedger {
            prefix,
            sets: Vec::new(),
            counter,
            acknowledged: 0,
            unknown: 0,
            last: 0,
            anomalies: Vec::new(),
            gap: Duration::ZERO,
        };
        let mut connection: Option<Client> = None;
        let mut last = Instant::now();
        while self.is_running() {
            let Some(client) = &mut connection else {
                connection = Client::connect(port, Protocol::Resp2).ok();
                if connection.is_none() {
                    std::thread::sleep(Duration::from_millis(5));
                }
                continue;
            };
            let n = ledger.sets.len();
            let (key, value) = (format!("{}:{n}", ledger.prefix), n.to_string());
            let words = ["SET", &key, &value];
            let set = outcome("SET", client.query(&words));
            let reply = client.query(&["INCR", &ledger.counter]);
            let broken = reply.as_ref().is_err_and(|error| error.code().is_none());
            let incremented = outcome("INCR", reply);
            for result in [&set, &incremented] {
                if let WriteOutcome::Done(_) = result {
                    ledger.gap = ledger.gap.max(last.elapsed());
                    last = Instant::now();
                    self.acknowledged.fetch_add(1, Ordering::Relaxed);
                }
            }
            ledger.record(set, incremented);
            if broken {
                connection = None;
            }
        }
        ledger
    }
}

impl WriteLedger {
    fn record(&mut self, set: WriteOutcome, incremented: WriteOutcome) {
        self.sets.push(set);
        match incremented {
            WriteOutcome::Done(Value::Int(value)) => {
                let least = self.acknowledged + 1;
                if !(least..=least + self.unknown).contains(&value) {
                    self.anomalies.push(format!(
                        "{value} after {} acknowledged and {} unknown",
                        self.acknowledged, self.unknown
                    ));
                }
                if value <= self.last {
                    self.anomalies.push(format!("{value} after {}", self.last));
                }
                // `unknown` is never reduced, because such an increment may take effect at any
                // later time.
                (self.acknowledged, self.last) = (self.acknowledged + 1, value);
            }
            WriteOutcome::Done(other) => {
                self.anomalies.push(format!("INCR was answered with {other:?}"))
            }
            WriteOutcome::Refused => {}
            WriteOutcome::Unknown => self.unknown += 1,
        }
    }

    /// Returns the number of acknowledged `SET`s.
    pub fn acknowledged(&self) -> usize {
        self.sets.iter().filter(|set| matches!(set, WriteOutcome::Done(_))).count()
    }

    /// Compares this record with the data read through `client`, and returns the violations.
    pub fn audit(&self, client: &mut Client) -> Vec<String> {
        let mut violations: Vec<String> =
            self.anomalies.iter().map(|text| format!("{}: {text}", self.counter)).collect();
        let keys: Vec<String> =
            (0..self.sets.len()).map(|n| format!("{}:{n}", self.prefix)).collect();
        let mut found = Vec::new();
        for some in keys.chunks(200) {
            let description = format!("{} is read", self.prefix);
            found.extend(eventually(&description, TIMEOUT, || client.mget(some).ok()));
        }
        for (n, (set, found)) in self.sets.iter().zip(&found).enumerate() {
            let wanted = n.to_string();
            let is_valid = match (set, found) {
                (WriteOutcome::Done(_), Some(value)) => *value == wanted,
                (WriteOutcome::Done(_), None) | (WriteOutcome::Refused, Some(_)) => false,
                (WriteOutcome::Refused, None) => true,
                (WriteOutcome::Unknown, value) => {
                    value.as_ref().is_none_or(|value| *value == wanted)
                }
            };
            if !is_valid {
                violations.push(format!("{}:{n} holds {found:?} after {set:?}", self.prefix));
            }
        }
        let value = eventually("the counter is read", TIMEOUT, || {
            client.query(&["GET", &self.counter]).ok()
        });
        let value: Option<i64> = redis::from_redis_value(value).expect("a number");
        let value = value.unwrap_or(0);
        if !(self.acknowledged..=self.acknowledged + self.unknown).contains(&value) {
            violations.push(format!(
                "{} is {value} after {} acknowledged and {} unknown",
                self.counter, self.acknowledged, self.unknown
            ));
        }
        violations
    }
}

/// Runs `fault` while two writers per node are active, and then audits their writes through every
/// node.
#[track_caller]
pub fn run_audited(
    cluster: &mut Cluster,
    prefix: &str,
    fault: impl FnOnce(&mut Cluster, &CountingWriters),
) -> Vec<WriteLedger> {
    let count = CountingWriters::default();
    let ledgers = std::thread::scope(|scope| {
        let writers: Vec<_> = cluster
            .ids()
            .flat_map(|id| [(id, 'a'), (id, 'b')])
            .map(|(id, name)| {
                let (count, port) = (&count, cluster.ports(id).client);
                let prefix = format!("{prefix}:{id}{name}");
                scope.spawn(move || count.write(port, prefix))
            })
            .collect();
        // Stop the writers even if `fault` panics, or the scope would never end.
        let outcome =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fault(cluster, &count)));
        count.stop();
        if let Err(cause) = outcome {
            std::panic::resume_unwind(cause);
        }
        let joined = writers.into_iter().map(|writer| writer.join().expect("a writer"));
        joined.collect::<Vec<WriteLedger>>()
    });
    audit(cluster, &ledgers);
    ledgers
}

/// Checks every writer's record through every node, and fails the test on any violation.
#[track_caller]
pub fn audit(cluster: &Cluster, ledgers: &[WriteLedger]) {
    let mut violations = Vec::new();
    for id in cluster.ids() {
        let mut client = cluster.connect(id);
        for ledger in ledgers {
            let found = ledger.audit(&mut client);
            violations.extend(found.into_iter().map(|text| format!("node {id}: {text}")));
        }
    }
    let writes: usize = ledgers.iter().map(WriteLedger::acknowledged).sum();
    let unknown = |ledger: &WriteLedger| {
        ledger.sets.iter().filter(|set| **set == WriteOutcome::Unknown).count()
    };
    let unknown: usize = ledgers.iter().map(unknown).sum();
    println!("{writes} SETs acknowledged, {unknown} unknown; audited at every node");
    let first = &violations[..violations.len().min(10)];
    assert!(violations.is_empty(), "{} violations, such as {first:#?}", violations.len());
}
