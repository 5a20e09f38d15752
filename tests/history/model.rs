//! The sequential specification for both linearizability checkers: a model of a single-threaded
//! server.

use super::queues::{QueueOp, Queues};
use redis::Value;
use stateright::semantics::SequentialSpec;
use std::collections::BTreeMap;

/// A key, as an index into a recording's key names.
pub type Key = usize;

/// A command, or a transaction of commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Get(Key),
    Set(Key, i64),
    Incr(Key),
    Del(Vec<Key>),
    Mget(Vec<Key>),
    Mset(Vec<(Key, i64)>),
    Msetnx(Vec<(Key, i64)>),
    Rename(Key, Key),
    /// A command on lists, sorted sets or streams.
    Queue(QueueOp),
    /// A `MULTI`/`EXEC` transaction that runs `body` if the watched keys still hold the values read
    /// earlier. Values are unique within a recording, so an equal value means that the key is
    /// unchanged.
    Exec {
        watched: Vec<(Key, Option<i64>)>,
        body: Vec<Op>,
    },
}

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ret {
    Ok,
    Int(i64),
    Value(Option<i64>),
    Values(Vec<Option<i64>>),
    /// The error from a `RENAME` of a missing key.
    NoSuchKey,
    /// The reply to an `EXEC` whose watched keys changed.
    Aborted,
    /// The reply to a successful `EXEC`, with one element per command.
    Each(Vec<Ret>),
}

impl Op {
    /// Returns all keys that the operation uses.
    pub fn keys(&self) -> Vec<Key> {
        match self {
            Op::Get(key) | Op::Set(key, _) | Op::Incr(key) => vec![*key],
            Op::Del(keys) | Op::Mget(keys) => keys.clone(),
            Op::Mset(pairs) | Op::Msetnx(pairs) => pairs.iter().map(|(key, _)| *key).collect(),
            Op::Rename(from, to) => vec![*from, *to],
            Op::Queue(op) => op.keys.clone(),
            Op::Exec { watched, body } => {
                let watched = watched.iter().map(|(key, _)| *key);
                watched.chain(body.iter().flat_map(Op::keys)).collect()
            }
        }
    }

    /// Returns whether the operation is read-only. A read without a reply places no constraint on
    /// the history.
    pub fn is_read_only(&self) -> bool {
        match self {
            Op::Get(_) | Op::Mget(_) => true,
            Op::Exec { body, .. } => body.iter().all(Op::is_read_only),
            _ => false,
        }
    }

    /// Returns the command, given the names of the keys. For a transaction this is only `EXEC`.
    pub fn arguments(&self, names: &[String]) -> Vec<String> {
        let name = |key: &Key| names[*key].clone();
        let mut args = Vec::new();
        let mut line = |command: &str, rest: Vec<String>| {
            args.push(command.to_owned());
            args.extend(rest);
        };
        let pairs = |pairs: &[(Key, i64)]| {
            pairs.iter().flat_map(|(key, value)| [name(key), value.to_string()]).collect()
        };
        match self {
            Op::Get(key) => line("GET", vec![name(key)]),
            Op::Set(key, value) => line("SET", vec![name(key), value.to_string()]),
            Op::Incr(key) => line("INCR", vec![name(key)]),
            Op::Del(keys) => line("DEL", keys.iter().map(name).collect()),
            Op::Mget(keys) => line("MGET", keys.iter().map(name).collect()),
            Op::Mset(all) => line("MSET", pairs(all)),
            Op::Msetnx(all) => line("MSETNX", pairs(all)),
            Op::Rename(from, to) => line("RENAME", vec![name(from), name(to)]),
            Op::Queue(op) => return op.arguments(names),
            Op::Exec { .. } => line("EXEC", Vec::new()),
        }
        args
    }
}

/// Converts a RESP reply to the model's reply type.
#[track_caller]
pub fn read(op: &Op, value: &Value) -> Ret {
    match (op, value) {
        (Op::Exec { .. }, Value::Nil) => Ret::Aborted,
        (Op::Exec { body, .. }, Value::Array(values)) if body.len() == values.len() => {
            Ret::Each(body.iter().zip(values).map(|(op, value)| read(op, value)).collect())
        }
        (Op::Queue(op), value) => op.read(value),
        (Op::Get(_), value) => Ret::Value(number(value)),
        (Op::Mget(keys), Value::Array(values)) if keys.len() == values.len() => {
            Ret::Values(values.iter().map(number).collect())
        }
        (_, Value::Okay) => Ret::Ok,
        (_, Value::Int(number)) => Ret::Int(*number),
        (op, value) => panic!("{op:?} was answered with {value:?}"),
    }
}

#[track_caller]
fn number(value: &Value) -> Option<i64> {
    match value {
        Value::Nil => None,
        Value::BulkString(bytes) => {
            let text = std::str::from_utf8(bytes).expect("digits");
            Some(text.parse().expect("a number"))
        }
        other => panic!("a value of {other:?}"),
    }
}

/// The model's state: the string values and the queues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Store(BTreeMap<Key, i64>, Queues);

impl Store {
    fn set_all(&mut self, pairs: &[(Key, i64)]) {
        self.0.extend(pairs.iter().copied());
    }
}

impl SequentialSpec for Store {
    type Op = Op;
    type Ret = Ret;

    fn invoke(&mut self, op: &Op) -> Ret {
        match op {
            Op::Get(key) => Ret::Value(self.0.get(key).copied()),
            Op::Set(key, value) => {
                self.0.insert(*key, *value);
                Ret::Ok
            }
            Op::Incr(key) => {
                let value = self.0.entry(*key).or_insert(0);
                *value += 1;
                Ret::Int(*value)
            }
            Op::Del(keys) => {
                Ret::Int(keys.iter().filter_map(|key| self.0.remove(key)).count() as i64)
            }
            Op::Mget(keys) => {
                Ret::Values(keys.iter().map(|key| self.0.get(key).copied()).collect())
            }
            Op::Mset(pairs) => {
                self.set_all(pairs);
                Ret::Ok
            }
            Op::Msetnx(pairs) if pairs.iter().any(|(key, _)| self.0.contains_key(key)) => {
                Ret::Int(0)
            }
            Op::Msetnx(pairs) => {
                self.set_all(pairs);
                Ret::Int(1)
            }
            Op::Queue(op) => op.apply(&mut self.1),
            Op::Rename(from, to) => match self.0.remove(from) {
                None => Ret::NoSuchKey,
                Some(value) => {
                    self.0.insert(*to, value);
                    Ret::Ok
                }
            },
            Op::Exec { watched, body } => {
                if watched.iter().any(|(key, value)| self.0.get(key) != value.as_ref()) {
                    return Ret::Aborted;
                }
                Ret::Each(body.iter().map(|op| self.invoke(op)).collect())
            }
        }
    }

    fn is_valid_step(&mut self, op: &Op, ret: &Ret) -> bool {
        // An `EXEC` with watched keys may always abort, provided that it has no effect. A key
        // may have been changed and restored, or its partition may have a new leader.
        if let (Op::Exec { watched, .. }, Ret::Aborted) = (op, ret)
            && !watched.is_empty()
        {
            return true;
        }
        &self.invoke(op) == ret
    }
}
