//! Linearizability of the blocking commands, with several keys and short timeouts.
//!
//! In the model a blocking command never waits: it takes effect at one moment between its call and
//! its reply. A nil reply therefore needs a moment at which all keys were empty, and a pop from a
//! later key needs one at which the earlier keys were empty.

use crate::checker::assert_linearizable;
use crate::collections::texts;
use crate::harness::{Cluster, TIMEOUT, eventually};
use crate::model::{Key, Ret};
use crate::nemesis::Nemesis;
use crate::recorder::{Recording, WorkloadOptions};
use crate::registers::{count_unknown, record};
use crate::rng::SeededRng;
use redis::Value;
use std::collections::{BTreeMap, VecDeque};

/// The type of all keys in a recording, and how clients read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    List,
    SortedSet,
    Stream,
    Group,
}

const KINDS: [Kind; 4] = [Kind::List, Kind::SortedSet, Kind::Stream, Kind::Group];

/// The model's state: the elements of each non-empty key.
pub type Queues = BTreeMap<Key, VecDeque<i64>>;

/// A command on queues. Each command uses the fields that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueOp {
    command: &'static str,
    pub keys: Vec<Key>,
    value: i64,
    timeout_ms: u32,
}

impl QueueOp {
    /// Returns a random command. There are fewer pushes than pops, so keys are often empty.
    pub fn random(kind: Kind, recording: &Recording, rng: &mut SeededRng) -> QueueOp {
        let (push, others): (_, &[_]) = match kind {
            Kind::List => (
                "RPUSH",
                &["BLPOP", "BLPOP", "BRPOP", "BLMPOP", "BLMOVE", "BRPOPLPUSH", "LPOP", "LLEN"],
            ),
            Kind::SortedSet => ("ZADD", &["BZPOPMIN", "BZPOPMAX", "BZMPOP", "BZMPOP", "ZCARD"]),
            Kind::Stream => ("XADD", &["XREAD", "XTRIM"]),
            Kind::Group => ("XADD", &["XREADGROUP"]),
        };
        let command = if rng.below(5) < 2 { push } else { *rng.pick(others) };
        let count = match command {
            "BLMOVE" | "BRPOPLPUSH" => 2,
            _ if command.starts_with('B') || command.starts_with("XREAD") => 1 + rng.below(3),
            _ => 1,
        };
        let keys = rng.sample(&recording.keys(), count);
        QueueOp { command, keys, value: recording.value(), timeout_ms: *rng.pick(&[1, 1, 5, 30]) }
    }

    /// Returns the command's arguments. Elements start with `=` to distinguish them from keys,
    /// scores and IDs.
    pub fn arguments(&self, names: &[String]) -> Vec<String> {
        let QueueOp { command, value, timeout_ms: ms, .. } = *self;
        let keys: Vec<&str> = self.keys.iter().map(|key| names[*key].as_str()).collect();
        let (count, keys, seconds) = (keys.len(), keys.join(" "), f64::from(ms) / 1_000.0);
        let arguments = match command {
            "RPUSH" => format!("{keys} ={value}"),
            "ZADD" => format!("{keys} {value} ={value}"),
            "XADD" => format!("{keys} * field ={value}"),
            "LPOP" | "LLEN" | "ZCARD" => keys,
            "XTRIM" => format!("{keys} MAXLEN 0"),
            "BLMOVE" => format!("{keys} LEFT RIGHT {seconds}"),
            "BLMPOP" => format!("{seconds} {count} {keys} LEFT COUNT 2"),
            "BZMPOP" => format!("{seconds} {count} {keys} MIN COUNT 2"),
            "XREAD" => format!("COUNT 1 BLOCK {ms} STREAMS {keys}{}", " 0".repeat(count)),
            "XREADGROUP" => {
                format!("GROUP g c COUNT 1 BLOCK {ms} STREAMS {keys}{}", " >".repeat(count))
            }
            _ => format!("{keys} {seconds}"),
        };
        std::iter::once(command).chain(arguments.split(' ')).map(str::to_owned).collect()
    }

    /// Translates a reply to the model's terms.
    pub fn read(&self, reply: &Value) -> Ret {
        match (self.command, reply) {
            ("ZADD" | "XADD", _) => Ret::Ok,
            (_, Value::Int(number)) => Ret::Int(*number),
            _ => {
                let texts = texts(reply);
                let elements = texts.iter().filter_map(|text| text.strip_prefix('='));
                Ret::Values(elements.map(|element| element.parse().ok()).collect())
            }
        }
    }

    /// Applies the command to the model.
    pub fn apply(&self, queues: &mut Queues) -> Ret {
        let ret = self.reply(queues);
        queues.retain(|_, queue| !queue.is_empty());
        ret
    }

    fn reply(&self, queues: &mut Queues) -> Ret {
        let sources = match self.command {
            "BLMOVE" | "BRPOPLPUSH" => &self.keys[..1],
            _ => &self.keys[..],
        };
        let filled: Vec<Key> =
            sources.iter().copied().filter(|key| queues.contains_key(key)).collect();
        let queue = queues.entry(*filled.first().unwrap_or(&self.keys[0])).or_default();
        let elements: Vec<i64> = match self.command {
            "RPUSH" => {
                queue.push_back(self.value);
                return Ret::Int(queue.len() as i64);
            }
            "XADD" => {
                queue.push_back(self.value);
                return Ret::Ok;
            }
            "ZADD" => {
                queue.insert(queue.partition_point(|other| *other < self.value), self.value);
                return Ret::Ok;
            }
            "LLEN" | "ZCARD" => return Ret::Int(queue.len() as i64),
            "XTRIM" => return Ret::Int(std::mem::take(queue).len() as i64),
            "BRPOP" | "BZPOPMAX" | "BRPOPLPUSH" => queue.pop_back().into_iter().collect(),
            "BLMPOP" | "BZMPOP" => queue.drain(..queue.len().min(2)).collect(),
            "XREAD" => filled.iter().map(|key| queues[key][0]).collect(),
            "XREADGROUP" => {
                filled.iter().filter_map(|key| queues.get_mut(key)?.pop_front()).collect()
            }
            _ => queue.pop_front().into_iter().collect(),
        };
        match (self.command, &elements[..]) {
            ("BLMOVE", [moved]) => queues.entry(self.keys[1]).or_default().push_back(*moved),
            ("BRPOPLPUSH", [moved]) => queues.entry(self.keys[1]).or_default().push_front(*moved),
            _ => {}
        }
        Ret::Values(elements.into_iter().map(Some).collect())
    }
}

/// Returns a recording over three keys, either on three nodes or in one partition.
fn recording(cluster: &Cluster, kind: Kind, name: &str, is_multi_partition: bool) -> Recording {
    let keys = match is_multi_partition {
        true => cluster.keys_everywhere(name, 1),
        false => (0..3).map(|number| format!("{{{name}}}{number}")).collect(),
    };
    for key in keys.iter().filter(|_| kind == Kind::Group) {
        eventually("the group exists", TIMEOUT, || {
            let reply = cluster.connect(1).call(&format!("XGROUP CREATE {key} g 0 MKSTREAM"));
            (reply == "OK" || reply.starts_with("-BUSYGROUP")).then_some(())
        });
    }
    Recording::new(keys)
}

#[test]
fn blocking_commands_are_linearizable() {
    let mut cluster = Cluster::start();
    for (seed, kind) in (0..).zip(KINDS) {
        for is_multi_partition in [true, false] {
            let name = format!("{kind:?}:{is_multi_partition}");
            let recording = recording(&cluster, kind, &name, is_multi_partition);
            let options =
                WorkloadOptions { queues: Some(kind), calls: 80, ..WorkloadOptions::default() };
            let history =
                record(&mut cluster, &recording, &[1, 2, 3, 1, 2, 3], seed, options, |_| {});
            assert_eq!(count_unknown(&history), 0, "nothing failed");
            assert_linearizable(&name, &history);
        }
    }
}

#[test]
fn blocking_commands_are_linearizable_under_faults() {
    let mut cluster = Cluster::start_networked();
    let options =
        WorkloadOptions { calls: usize::MAX, max_pause_us: 10_000, ..WorkloadOptions::default() };
    let mut nemesis = Nemesis::new(12);
    for (round, kind) in (0..).zip(KINDS.into_iter().cycle()) {
        if !nemesis.has_time_left() {
            break;
        }
        let name = format!("{kind:?}:{round}");
        let recording = recording(&cluster, kind, &name, true);
        let options = WorkloadOptions { queues: Some(kind), ..options };
        let history =
            record(&mut cluster, &recording, &[1, 2, 3, 1, 2, 3], round, options, |cluster| {
                recording.wait_for_replies(30);
                nemesis.inject_faults(cluster);
                nemesis.heal(cluster);
                recording.wait_for_replies(30);
                recording.stop();
            });
        println!("{name}: {} calls, {} unknown", history.len(), count_unknown(&history));
        assert_linearizable(&name, &history);
    }
}
