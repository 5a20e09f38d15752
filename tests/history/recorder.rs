//! Clients that record their requests and replies, with logical timestamps.

use crate::checker::Call;
use crate::harness::{Client, Cluster, Protocol, show, wait_for_progress};
use crate::model::{Key, Op, Ret, read};
use crate::queues::{Kind, QueueOp};
use quorate_testkit::rng::SeededRng;
use redis::{RedisResult, Value};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// Error codes that guarantee that a request did not and will not take effect. Rejected requests
/// are left out of the history, so the check fails if one is seen to take effect.
const REFUSALS: [&str; 3] = ["CLUSTERDOWN", "TRYAGAIN", "LOADING"];

/// The delay between a rejected request and the next request.
const BACKOFF: Duration = Duration::from_millis(5);

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Answered(Value),
    /// The request did not take effect.
    Refused,
    /// The request may have taken effect.
    Unknown,
}

/// Classifies a reply as successful, rejected or unknown.
///
/// # Panics
///
/// Panics on an error that an injected fault cannot explain.
#[track_caller]
pub fn outcome(request: &str, reply: RedisResult<Value>) -> Outcome {
    match reply {
        Ok(value) => Outcome::Answered(value),
        Err(error) => match error.code() {
            Some(code) if REFUSALS.contains(&code) => Outcome::Refused,
            Some("UNKNOWN") | None => Outcome::Unknown,
            Some(_) => panic!("{request}: {}", show(&Err(error))),
        },
    }
}

/// The state shared by all clients while a history is recorded.
pub struct Recording {
    names: Vec<String>,
    /// The logical clock that gives each call and return a unique time. Clients read it before
    /// sending a request and after receiving the reply, so the recorded order is consistent with
    /// real time.
    clock: AtomicU64,
    clients: AtomicU64,
    values: AtomicI64,
    /// The number of calls that got a reply.
    pub answered: AtomicU64,
    stop: AtomicBool,
}

impl Recording {
    /// Creates a recording for the given key names.
    pub fn new(names: Vec<String>) -> Recording {
        Recording {
            names,
            clock: AtomicU64::new(1),
            clients: AtomicU64::new(1),
            // Keep values far apart, so that `INCR` cannot turn one into another.
            values: AtomicI64::new(1_000),
            answered: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        }
    }

    /// Returns all keys.
    pub fn keys(&self) -> Vec<Key> {
        (0..self.names.len()).collect()
    }

    /// Returns an unused value that `INCR` cannot reach from an earlier value.
    pub fn value(&self) -> i64 {
        self.values.fetch_add(100_000, Ordering::Relaxed)
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Stops every client after its current operation.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns whether clients should keep running.
    pub fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Waits until `calls` more calls have a reply.
    #[track_caller]
    pub fn wait_for_replies(&self, calls: u64) {
        wait_for_progress(&self.answered, calls, "replies");
    }

    /// Creates a client for `node`.
    pub fn client<'a>(&'a self, cluster: &Cluster, node: u16) -> Recorder<'a> {
        Recorder {
            recording: self,
            port: cluster.ports(node).client,
            id: self.clients.fetch_add(1, Ordering::Relaxed),
            connection: None,
            in_doubt: false,
            calls: Vec::new(),
        }
    }
}

/// A client that records its calls.
pub struct Recorder<'a> {
    recording: &'a Recording,
    port: u16,
    id: u64,
    connection: Option<Client>,
    /// Whether a write had an unknown outcome and the client has not yet confirmed that all keys
    /// are readable.
    in_doubt: bool,
    /// The calls recorded so far.
    pub calls: Vec<Call>,
}

impl Recorder<'_> {
    /// Runs and records `op`, and returns its reply if there is one.
    ///
    /// After a write with an unknown outcome, the client skips further writes until it can read all
    /// keys again, because each such write doubles the checker's search space.
    pub fn run(&mut self, op: Op) -> Option<Ret> {
        if self.in_doubt && !op.is_read_only() {
            self.run(Op::Mget(self.recording.keys()))?;
            self.in_doubt = false;
        }
        let mut client = self.connected()?;
        if let Op::Exec { body, .. } = &op {
            // Queued commands have no effect before `EXEC`, so a failure here is not recorded.
            let queued = std::iter::once(vec!["MULTI".to_owned()])
                .chain(body.iter().map(|op| op.arguments(&self.recording.names)))
                .try_for_each(|args| match outcome(&args.join(" "), client.query(&args)) {
                    Outcome::Answered(_) => Some(()),
                    _ => None,
                });
            if queued.is_none() {
                // Dropping the connection discards its queued commands and watched keys.
                self.pause();
                return None;
            }
        }
        let args = op.arguments(&self.recording.names);
        let called = self.recording.now();
        let reply = client.query(&args);
        let returned = self.recording.now();
        if let (Op::Rename(..), Err(error)) = (&op, &reply)
            && error.detail().is_some_and(|detail| detail.contains("no such key"))
        {
            self.connection = Some(client);
            return Some(self.record_reply(op, called, returned, Ret::NoSuchKey));
        }
        // Reuse the connection unless it broke, which shows as an error without a code.
        if reply.is_ok() || reply.as_ref().is_err_and(|error| error.code().is_some()) {
            self.connection = Some(client);
        }
        match outcome(&format!("{op:?}"), reply) {
            Outcome::Answered(value) => {
                let ret = read(&op, &value);
                Some(self.record_reply(op, called, returned, ret))
            }
            Outcome::Refused => {
                self.pause();
                None
            }
            Outcome::Unknown => {
                if !op.is_read_only() {
                    self.in_doubt = true;
                    self.calls.push(Call { client: self.id, op, called, returned: None });
                }
                self.id = self.recording.clients.fetch_add(1, Ordering::Relaxed);
                self.pause();
                None
            }
        }
    }

    /// Sends `WATCH` for `keys` and returns whether it succeeded.
    pub fn watch(&mut self, keys: &[Key]) -> bool {
        let Some(mut client) = self.connected() else { return false };
        let mut args = vec!["WATCH".to_owned()];
        args.extend(keys.iter().map(|key| self.recording.names[*key].clone()));
        let granted = outcome("WATCH", client.query(&args)) == Outcome::Answered(Value::Okay);
        if granted {
            self.connection = Some(client);
        }
        granted
    }

    fn connected(&mut self) -> Option<Client> {
        if self.connection.is_none() {
            match Client::connect(self.port, Protocol::Resp2) {
                Ok(client) => self.connection = Some(client),
                Err(_) => self.pause(),
            }
        }
        self.connection.take()
    }

    fn pause(&self) {
        std::thread::sleep(BACKOFF);
    }

    fn record_reply(&mut self, op: Op, called: u64, returned: u64, ret: Ret) -> Ret {
        self.recording.answered.fetch_add(1, Ordering::Relaxed);
        let returned = Some((returned, ret.clone()));
        self.calls.push(Call { client: self.id, op, called, returned });
        ret
    }
}

/// The workload options for a recording's clients.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadOptions {
    /// Whether to use multi-key commands, which prevent the checker from treating keys separately.
    pub multi_key: bool,
    /// If set, the keys are queues of this kind instead of strings.
    pub queues: Option<Kind>,
    /// The number of calls after which a client stops.
    pub calls: usize,
    /// The maximum pause between two calls, in microseconds.
    pub max_pause_us: usize,
}

impl Default for WorkloadOptions {
    /// Returns options for 100 calls on strings, with multi-key commands and no pauses.
    fn default() -> WorkloadOptions {
        WorkloadOptions { multi_key: true, queues: None, calls: 100, max_pause_us: 0 }
    }
}

/// Runs random operations on one client until it reaches its call limit or is stopped.
pub fn run_random_ops(client: &mut Recorder<'_>, mut rng: SeededRng, options: WorkloadOptions) {
    let recording = client.recording;
    let keys = recording.keys();
    for _ in 0..options.calls {
        if !recording.is_running() {
            break;
        }
        if options.max_pause_us > 0 {
            let rest = rng.below(options.max_pause_us) as u64;
            std::thread::sleep(Duration::from_micros(rest));
        }
        if let Some(kind) = options.queues {
            client.run(Op::Queue(QueueOp::random(
                kind,
                &recording.keys(),
                recording.value(),
                &mut rng,
            )));
            continue;
        }
        let key = rng.pick(&keys);
        let count = if options.multi_key { 1 + rng.below(keys.len().min(4)) } else { 1 };
        let some = rng.sample(&keys, count);
        let pairs = || some.iter().map(|key| (*key, recording.value())).collect();
        let op = match rng.below(if options.multi_key { 14 } else { 5 }) {
            0 | 1 => Op::Get(key),
            2 => Op::Set(key, recording.value()),
            3 => Op::Incr(key),
            4 => Op::Del(some),
            5 | 6 => Op::Mget(some),
            7 | 8 => Op::Mset(pairs()),
            9 => Op::Msetnx(pairs()),
            10 if count > 1 => Op::Rename(some[0], some[1]),
            11 => Op::Exec {
                watched: Vec::new(),
                body: vec![Op::Mget(some.clone()), Op::Mset(pairs()), Op::Incr(key)],
            },
            12 => {
                overwrite(client, &some);
                continue;
            }
            _ => Op::Mget(keys.clone()),
        };
        client.run(op);
    }
}

/// Reads `keys` under `WATCH` and overwrites them, unless another client changes them first.
fn overwrite(client: &mut Recorder<'_>, keys: &[Key]) {
    if !client.watch(keys) {
        return;
    }
    let Some(Ret::Values(values)) = client.run(Op::Mget(keys.to_vec())) else {
        // Drop the connection, or the watch would apply to its next transaction.
        client.connection = None;
        return;
    };
    let body = keys.iter().map(|key| Op::Set(*key, client.recording.value())).collect();
    let watched = keys.iter().copied().zip(values).collect();
    client.run(Op::Exec { watched, body });
}
