//! The workloads that the [linearisability checker](super::history::checker) verifies.
//!
//! The search is exponential in the number of unknown outcomes, so the clients move to new keys
//! after each round of [`CALLS_PER_ROUND`] calls, or sooner if many outcomes are unknown.

use super::history::checker::{self, CheckResult, format_failure, split_by_keys};
use super::history::model::{Key, Op, Ret, read};
use super::history::queues::{KINDS, Kind, QueueOp};
use crate::client::{Checked, Client, Outcome, Request, tick};
use crate::run::{Context, Violation};
use futures::future::try_join_all;
use quorate_resp::Value;
use quorate_testkit::rng::SeededRng;
use std::cell::RefCell;
use std::time::Duration;

const CALLS_PER_ROUND: usize = 50;
const KEYS_PER_ROUND: usize = 3;

/// The number of calls for which an unknown outcome counts. A round then has at most 9 of them, and
/// those of the calls in flight. With 20, the search can take hours.
const UNKNOWN_WEIGHT: usize = 6;

/// The time that a pop may wait for its turn after its timeout.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// The calls of all clients.
struct Recording {
    prefix: &'static str,
    names: Vec<String>,
    calls: Vec<checker::Call>,
    /// The number of calls, with [`UNKNOWN_WEIGHT`] for each unknown outcome.
    weight: usize,
}

pub async fn run_registers(context: &Context) -> Checked {
    let recording = RefCell::new(Recording::new("r"));
    let clients = Client::mixed(context, "registers", 4).map(async |mut client| {
        while client.proceed().await? {
            let (_, keys) = recording.borrow_mut().round();
            let op = random_op(&keys, &mut client.rng);
            run_op(&mut client, op, &recording).await?;
        }
        Ok(())
    });
    try_join_all(clients).await?;
    recording.borrow().check()
}

pub async fn run_queues(context: &Context) -> Checked {
    let recording = RefCell::new(Recording::new("q"));
    let clients = Client::mixed(context, "queues", 5).map(async |mut client| {
        let mut prepared = None;
        while client.proceed().await? {
            let (round, keys) = recording.borrow_mut().round();
            let kind = KINDS[round % KINDS.len()];
            if kind == Kind::Group && prepared != Some(round) {
                let create = |key: &Key| {
                    let name = &recording.borrow().names[*key];
                    Request::new(format!("XGROUP CREATE {name} g 0 MKSTREAM"))
                        .allowing(&["BUSYGROUP"])
                };
                let calls = client.pipeline(&keys.iter().map(create).collect::<Vec<_>>()).await?;
                prepared = calls.iter().all(|call| call.reply().is_some()).then_some(round);
                continue;
            }
            let op = QueueOp::random(kind, &keys, tick() as i64, &mut client.rng);
            run_op(&mut client, Op::Queue(op), &recording).await?;
        }
        Ok(())
    });
    try_join_all(clients).await?;
    recording.borrow().check()
}

fn random_op(keys: &[Key], rng: &mut SeededRng) -> Op {
    let count = 2 + rng.below(keys.len() - 1);
    let some = rng.sample(keys, count);
    // The gaps keep values unique when they are incremented.
    let value = || tick() as i64 * 1_000;
    let pairs = some.iter().map(|key| (*key, value())).collect();
    match rng.below(12) {
        0 | 1 => Op::Get(some[0]),
        2 => Op::Set(some[0], value()),
        3 => Op::Incr(some[0]),
        4 => Op::Del(some),
        5 | 6 => Op::Mset(pairs),
        7 => Op::Msetnx(pairs),
        8 => Op::Rename(some[0], some[1]),
        9 => {
            let body = vec![Op::Mget(some.clone()), Op::Mset(pairs), Op::Incr(some[0])];
            Op::Exec { watched: Vec::new(), body }
        }
        _ => Op::Mget(some),
    }
}

async fn run_op(client: &mut Client, op: Op, recording: &RefCell<Recording>) -> Checked {
    let command = |op: &Op| Request::of(op.arguments(&recording.borrow().names));
    let request = match &op {
        Op::Exec { body, .. } => Request::transaction(body.iter().map(command)),
        Op::Rename(..) => command(&op).allowing(&["ERR no such key"]),
        Op::Queue(_) => command(&op).blocking(TURN_TIMEOUT),
        _ => command(&op),
    };
    let call = client.call(request).await?;
    let returned = match &call.outcome {
        Outcome::Answered(Value::Error(_)) => Some((call.returned, Ret::NoSuchKey)),
        Outcome::Answered(reply) => {
            let mut bytes = Vec::new();
            reply.encode(&mut bytes);
            let reply = redis::parse_redis_value(&bytes)
                .map_err(|error| Violation { property: "valid RESP", detail: error.to_string() })?;
            Some((call.returned, read(&op, &reply)))
        }
        Outcome::Unknown | Outcome::Lost if !op.is_read_only() => None,
        _ => return Ok(()),
    };
    let (called, mut recording) = (call.called, recording.borrow_mut());
    recording.weight += if returned.is_some() { 1 } else { UNKNOWN_WEIGHT };
    recording.calls.push(checker::Call { client: called, op, called, returned });
    Ok(())
}

impl Recording {
    fn new(prefix: &'static str) -> Recording {
        Recording { prefix, names: Vec::new(), calls: Vec::new(), weight: 0 }
    }

    /// Returns the current round and its keys. Every third round has all keys in one partition.
    fn round(&mut self) -> (usize, Vec<Key>) {
        let (round, prefix) = (self.weight / CALLS_PER_ROUND, self.prefix);
        let keys = round * KEYS_PER_ROUND..(round + 1) * KEYS_PER_ROUND;
        self.names.extend((self.names.len()..keys.end).map(|key| match round % 3 {
            2 => format!("{{{prefix}{round}}}{key}"),
            _ => format!("{prefix}{key}"),
        }));
        (round, keys.collect())
    }

    fn check(&self) -> Checked {
        for part in split_by_keys(&self.calls) {
            match checker::check(&part) {
                CheckResult::Linearizable(_) => {}
                CheckResult::TooHard => {
                    let detail = format!("{} calls have too many possible orders", part.len());
                    return Err(Violation { property: "the checker decides", detail });
                }
                CheckResult::NotLinearizable(longest) => {
                    let detail = format!("no order fits:\n{}", format_failure(&part, &longest));
                    return Err(Violation { property: "linearisability", detail });
                }
            }
        }
        Ok(())
    }
}
