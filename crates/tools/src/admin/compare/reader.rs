//! The connection to one side of a comparison. Every request is a read, so all can be retried.

use super::key::property;
use crate::admin::retry::{Request, RetryingClient, is_transient};
use crate::admin::source::{parse_info, parse_time};
use crate::admin::{Cluster, unexpected_reply};
use crate::output::Failure;
use quorate_resp::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// The `COUNT` of a `SCAN`.
const SCAN_COUNT: &[u8] = b"1000";

/// The beginning of the error for a command that a server lacks, or that was renamed.
const UNKNOWN_COMMAND: &str = "ERR unknown command";

/// A retrying connection to the cluster or to one primary of the source.
pub(super) struct Reader<'a> {
    name: &'a str,
    client: RetryingClient<'a>,
}

impl Reader<'_> {
    pub(super) fn new(cluster: &Cluster, timeout: Duration) -> Reader<'_> {
        Reader { name: &cluster.name, client: RetryingClient::new(cluster, timeout) }
    }

    /// Sends a pipeline to a database, and returns one reply for each request.
    pub(super) fn read(
        &mut self,
        database: u64,
        mut requests: Vec<Request>,
    ) -> Result<Vec<Value>, Failure> {
        // Select the database every time, because the connection may be new.
        requests.insert(0, request(&[b"SELECT", database.to_string().as_bytes()]));
        // The time since this connection was last used must not count towards the timeout.
        self.client.record_progress();
        loop {
            let mut replies = match self.client.call_once(&requests) {
                Ok(replies) => replies,
                Err(lost) => {
                    self.client.back_off(lost)?;
                    continue;
                }
            };
            let errors = || replies.iter().filter_map(error_of);
            if errors().any(|error| error.starts_with("MOVED ") || error.starts_with("ASK ")) {
                let remedy = "compare again when the Redis Cluster is stable";
                return Err(
                    format!("{}: a slot has moved or is moving: {remedy}", self.name).into()
                );
            }
            if let Some(error) = errors().find(|error| is_transient(error)) {
                self.client.back_off(Failure::from_reply(error).about(self.name))?;
                continue;
            }
            return match replies.remove(0) {
                Value::Simple(_) => Ok(replies),
                other => Err(self.failed("SELECT", &[other])),
            };
        }
    }

    /// Works like [`Reader::read`], and also returns the server's time after the last reply, in
    /// Unix milliseconds.
    pub(super) fn read_with_time(
        &mut self,
        database: u64,
        mut requests: Vec<Request>,
    ) -> Result<(Vec<Value>, i64), Failure> {
        requests.push(request(&[b"TIME"]));
        let mut replies = self.read(database, requests)?;
        let time = replies.pop().unwrap_or(Value::Nil);
        let now = parse_time(&time).ok_or_else(|| self.failed("TIME", &[time]))?;
        Ok((replies, now))
    }

    /// Returns the next page of a database's keys and advances `cursor`. Both are `None` at the
    /// end.
    pub(super) fn scan(
        &mut self,
        database: u64,
        cursor: &mut Option<Vec<u8>>,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let Some(at) = cursor.take() else { return Ok(None) };
        let mut replies =
            self.read(database, vec![request(&[b"SCAN", &at, b"COUNT", SCAN_COUNT])])?;
        if let [Value::Array(reply)] = &mut replies[..]
            && let [Value::Bulk(next), Value::Array(keys)] = &mut reply[..]
        {
            *cursor = (next != b"0").then(|| next.clone());
            let key = |key| if let Value::Bulk(key) = key { Some(key) } else { None };
            if let Some(keys) = keys.drain(..).map(key).collect() {
                return Ok(Some(keys));
            }
        }
        Err(self.failed("SCAN", &replies))
    }

    /// Returns those of `keys` that a database lacks.
    pub(super) fn missing(
        &mut self,
        database: u64,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let requests = keys.iter().map(|key| request(&[b"EXISTS", key])).collect();
        let mut missing = Vec::new();
        for (key, reply) in keys.into_iter().zip(self.read(database, requests)?) {
            match reply {
                Value::Int(found) => missing.extend((found == 0).then_some(key)),
                other => return Err(self.failed("EXISTS", &[other])),
            }
        }
        Ok(missing)
    }

    /// Returns the number of keys in a database.
    pub(super) fn size(&mut self, database: u64) -> Result<u64, Failure> {
        match &self.read(database, vec![request(&[b"DBSIZE"])])?[..] {
            [Value::Int(keys)] => Ok(keys.unsigned_abs()),
            other => Err(self.failed("DBSIZE", other)),
        }
    }

    /// Returns the number of keys in each database that has any.
    pub(super) fn key_counts(&mut self) -> Result<Vec<(u64, u64)>, Failure> {
        let count = |(name, fields): (String, String)| {
            let keys = fields.split(',').find_map(|field| field.strip_prefix("keys="))?;
            Some((name.strip_prefix("db")?.parse().ok()?, keys.parse().ok()?))
        };
        Ok(self.info("keyspace")?.into_iter().filter_map(count).collect())
    }

    /// Returns the fields of one section of `INFO`.
    pub(super) fn info(&mut self, section: &str) -> Result<BTreeMap<String, String>, Failure> {
        match self.call(&["INFO", section])? {
            Value::Bulk(text) => Ok(parse_info(&text)),
            other => Err(self.failed("INFO", &[other])),
        }
    }

    /// Returns whether the server knows a command. The command must require arguments, so that this
    /// probe does not execute it.
    pub(super) fn has_command(&mut self, name: &str) -> Result<bool, Failure> {
        let reply = self.call(&[name])?;
        Ok(!error_of(&reply).is_some_and(|error| error.starts_with(UNKNOWN_COMMAND)))
    }

    /// Returns whether a database exists. A Redis Cluster has only database 0.
    pub(super) fn has_database(&mut self, database: u64) -> Result<bool, Failure> {
        match self.call(&["SELECT", &database.to_string()])? {
            Value::Simple(_) => Ok(true),
            Value::Error(error) if database > 0 && error.starts_with("ERR") => Ok(false),
            other => Err(self.failed("SELECT", &[other])),
        }
    }

    /// Returns the code of each function library, by name. Redis has none before version 7.
    pub(super) fn libraries(&mut self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Failure> {
        let library = |row: &Value| {
            let Value::Array(row) = row else { return None };
            match (property(row, "library_name")?, property(row, "library_code")?) {
                (Value::Bulk(name), Value::Bulk(code)) => Some((name.clone(), code.clone())),
                _ => None,
            }
        };
        let reply = self.call(&["FUNCTION", "LIST", "WITHCODE"])?;
        let libraries = match &reply {
            Value::Array(rows) => rows.iter().map(library).collect(),
            Value::Error(error) if error.starts_with(UNKNOWN_COMMAND) => Some(BTreeMap::new()),
            _ => None,
        };
        libraries.ok_or_else(|| self.failed("FUNCTION LIST", &[reply]))
    }

    fn call(&mut self, args: &[&str]) -> Result<Value, Failure> {
        self.client.record_progress();
        self.client.call(args)
    }

    fn failed(&self, command: &str, replies: &[Value]) -> Failure {
        let reply = replies.first().unwrap_or(&Value::Nil);
        unexpected_reply(reply).about(format!("{}: {command}", self.name))
    }
}

fn request(args: &[&[u8]]) -> Request {
    args.iter().map(|arg| arg.to_vec()).collect()
}

fn error_of(reply: &Value) -> Option<&str> {
    if let Value::Error(error) = reply { Some(error) } else { None }
}
