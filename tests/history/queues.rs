//! The model of the commands on lists, sorted sets and streams.
//!
//! In the model a blocking command never waits: it takes effect at one moment between its call and
//! its reply. A nil reply therefore needs a moment at which all keys were empty, and a pop from a
//! later key needs one at which the earlier keys were empty.

use super::model::{Key, Ret};
use quorate_testkit::rng::SeededRng;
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

/// All kinds.
pub const KINDS: [Kind; 4] = [Kind::List, Kind::SortedSet, Kind::Stream, Kind::Group];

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
    /// Returns a random command on some of `keys`. There are fewer pushes than pops, so keys are
    /// often empty.
    pub fn random(kind: Kind, keys: &[Key], value: i64, rng: &mut SeededRng) -> QueueOp {
        let (push, others): (_, &[_]) = match kind {
            Kind::List => (
                "RPUSH",
                &["BLPOP", "BLPOP", "BRPOP", "BLMPOP", "BLMOVE", "BRPOPLPUSH", "LPOP", "LLEN"],
            ),
            Kind::SortedSet => ("ZADD", &["BZPOPMIN", "BZPOPMAX", "BZMPOP", "BZMPOP", "ZCARD"]),
            Kind::Stream => ("XADD", &["XREAD", "XTRIM"]),
            Kind::Group => ("XADD", &["XREADGROUP"]),
        };
        let command = if rng.below(5) < 2 { push } else { rng.pick(others) };
        let count = match command {
            "BLMOVE" | "BRPOPLPUSH" => 2,
            _ if command.starts_with('B') || command.starts_with("XREAD") => 1 + rng.below(3),
            _ => 1,
        };
        let keys = rng.sample(keys, count);
        QueueOp { command, keys, value, timeout_ms: rng.pick(&[1, 1, 5, 30]) }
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

/// Flattens a nested reply into its bulk strings, in order.
pub fn texts(value: &Value) -> Vec<String> {
    match value {
        Value::BulkString(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
        Value::Array(all) => all.iter().flat_map(texts).collect(),
        _ => Vec::new(),
    }
}
