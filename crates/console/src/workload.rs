//! The web console's Workload page: commands, hot keys, large keys, lock contention, the slow log
//! and clients.
//!
//! Each worker thread reports a [`NodeWorkload`]. [`NodeWorkload::add`] combines the reports of a
//! node's threads, and then the totals of all nodes. [`view`] removes the data that the user's ACL
//! forbids.
//!
//! Rates are integers, in events per 1,000 seconds.

mod rates;
mod sketch;
pub mod view;

pub use self::rates::{CommandRates, CommandTotals};
pub use self::sketch::{KeySketch, KeyVisitor};

use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of bytes of a key's name that are stored.
pub const KEY_BYTES_MAX: usize = 128;

/// The number of keys in each list of a report. It exceeds the number that is displayed, because a
/// key's rate is summed over several reports, and because a user may not see all keys.
pub const RANKED_MAX: usize = 64;

/// The number of slow commands, and of clients, in a report.
pub const LISTED_MAX: usize = 50;

/// The time in ms after a report for which a node assumes that a console is watching.
pub const WATCH_MS: u64 = 10_000;

/// The workload of a worker thread, a node or the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeWorkload {
    /// The time of the report in ms since the Unix epoch, on the clock of the slow log's entries.
    pub now_ms: u64,
    /// The commands that clients have sent.
    pub commands: Vec<CommandLoad>,
    /// The requests to each table.
    pub tables: Vec<TableLoad>,
    /// The keys that clients use most.
    pub hot_keys: KeyRanking,
    /// The keys with the largest values.
    pub large_keys: LargeKeys,
    /// The keys for whose locks requests wait most often.
    pub contended_keys: KeyRanking,
    /// The number of requests that are waiting for a lock.
    pub lock_waiters: u64,
    /// The duration from which a command is slow, or `None` if the slow log is off.
    pub slow_threshold_us: Option<u64>,
    /// The slow log, newest first.
    pub slow_log: Vec<SlowCommand>,
    /// The slowest recent call of each command, slowest first.
    pub slowest: Vec<SlowCommand>,
    /// The number of connected clients.
    pub connected: u64,
    /// The number of blocked or paused clients.
    pub blocked: u64,
    /// The most recently active clients.
    pub clients: Vec<ClientSummary>,
    /// The connections with which proxies watch the nodes, newest first.
    pub proxies: Vec<ClientSummary>,
}

/// The workload of all nodes that have reported one.
#[derive(Debug, Default)]
pub struct ClusterWorkload {
    /// The sum of the reports.
    pub total: NodeWorkload,
    /// The nodes that have no current report.
    pub missing: Vec<u16>,
}

/// The beginning of a key's name, with a hash that identifies the key on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyPrefix {
    /// The hash of the table and the whole name.
    pub hash: u64,
    /// The key's table.
    pub table: u8,
    /// At most [`KEY_BYTES_MAX`] bytes of the name.
    pub bytes: Vec<u8>,
    /// Whether the name is longer than `bytes`.
    pub is_truncated: bool,
}

/// The recent load of one command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandLoad {
    /// The command's name, such as `get` or `client|list`.
    pub name: String,
    /// The number of calls since the counters were reset.
    pub total: u64,
    /// The rate of calls.
    pub calls: u64,
    /// The rate at which the calls take nanoseconds.
    pub nanos: u64,
    /// The rate of errors.
    pub errors: u64,
}

/// The recent requests to one table, estimated from a sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLoad {
    /// The table.
    pub table: u8,
    /// The rate of commands, transactions and script calls.
    pub requests: u64,
    /// The rate of those whose keys are in several partitions.
    pub spanning: u64,
}

/// The keys with the highest rates, highest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRanking {
    /// The rate of all keys together, listed or not.
    pub total: u64,
    /// The keys.
    pub keys: Vec<KeyLoad>,
}

/// The estimated load of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLoad {
    /// The key.
    pub key: KeyPrefix,
    /// The rate of all accesses.
    pub accesses: u64,
    /// The rate of accesses by commands that may write.
    pub writes: u64,
}

/// The result of the scan for large keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeKeys {
    /// The number of keys that the scan has examined.
    pub examined: u64,
    /// The number of keys that remain until every key has been examined once.
    pub remaining: u64,
    /// The largest keys so far, largest first.
    pub keys: Vec<LargeKey>,
}

/// A key with a large value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeKey {
    /// The key.
    pub key: KeyPrefix,
    /// The value's type, such as `hash`.
    pub kind: String,
    /// The size of the value.
    pub bytes: u64,
    /// The number of elements, if the value is a large collection.
    pub elements: Option<u64>,
}

/// An entry of a node's slow log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowCommand {
    /// The node to which the client is connected.
    pub node: u16,
    /// The entry's id on that node.
    pub id: u64,
    /// The time at which the command finished, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The command's duration.
    pub duration_us: u64,
    /// The command's name and its first arguments.
    pub args: Vec<Vec<u8>>,
    /// The first argument, if it is a key. Its table is unknown.
    pub key: Option<KeyPrefix>,
    /// The client's address.
    pub address: String,
    /// The client's name.
    pub name: String,
}

/// A client connection. All text is ready for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSummary {
    /// The node to which the client is connected.
    pub node: u16,
    /// The client's id on that node.
    pub id: u64,
    /// The client's address.
    pub address: String,
    /// The name set by `CLIENT SETNAME`.
    pub name: String,
    /// The client's user.
    pub user: String,
    /// The name and version of the client library.
    pub library: String,
    /// The selected table.
    pub table: u8,
    /// The time since the client connected.
    pub age_s: u64,
    /// The time since the client's last request.
    pub idle_s: u64,
    /// The number of commands that the client has sent.
    pub commands: u64,
    /// The name of the latest command.
    pub last_command: Option<String>,
    /// Whether the client is blocked in a command such as `BLPOP`.
    pub blocked: bool,
    /// The size of the replies that the client has not read.
    pub output_bytes: u64,
}

impl NodeWorkload {
    /// Converts the times of a report that has just arrived to the local clock.
    pub(crate) fn rebase(&mut self, now: u64) {
        let sent_at = std::mem::replace(&mut self.now_ms, now);
        for entry in self.slow_log.iter_mut().chain(&mut self.slowest) {
            entry.at_ms = now.saturating_sub(sent_at.saturating_sub(entry.at_ms));
        }
    }

    /// Adds the workload of another thread or node, and keeps the top of each list.
    pub fn add(&mut self, other: NodeWorkload) {
        self.commands.extend(other.commands);
        combine(
            &mut self.commands,
            |one| one.name.clone(),
            |sum, one| {
                sum.total = sum.total.saturating_add(one.total);
                sum.calls = sum.calls.saturating_add(one.calls);
                sum.nanos = sum.nanos.saturating_add(one.nanos);
                sum.errors = sum.errors.saturating_add(one.errors);
            },
        );
        self.commands.sort_by_key(|one| Reverse((one.calls, one.total)));
        self.tables.extend(other.tables);
        combine(
            &mut self.tables,
            |one| one.table,
            |sum, one| {
                sum.requests = sum.requests.saturating_add(one.requests);
                sum.spanning = sum.spanning.saturating_add(one.spanning);
            },
        );
        self.hot_keys.add(other.hot_keys);
        self.large_keys.add(other.large_keys);
        self.contended_keys.add(other.contended_keys);
        self.lock_waiters = self.lock_waiters.saturating_add(other.lock_waiters);
        self.slow_threshold_us = self.slow_threshold_us.or(other.slow_threshold_us);
        self.slow_log.extend(other.slow_log);
        keep_top(&mut self.slow_log, LISTED_MAX, |one| (one.at_ms, one.id));
        self.slowest.extend(other.slowest);
        combine(
            &mut self.slowest,
            |one| one.args.first().map(|name| name.to_ascii_lowercase()),
            |kept, one| {
                if one.duration_us > kept.duration_us {
                    kept.clone_from(one);
                }
            },
        );
        keep_top(&mut self.slowest, LISTED_MAX, |one| one.duration_us);
        self.connected = self.connected.saturating_add(other.connected);
        self.blocked = self.blocked.saturating_add(other.blocked);
        self.clients.extend(other.clients);
        keep_top(&mut self.clients, LISTED_MAX, |one| (Reverse(one.idle_s), one.commands));
        self.proxies.extend(other.proxies);
        keep_top(&mut self.proxies, LISTED_MAX, |one| Reverse(one.age_s));
    }
}

impl KeyPrefix {
    /// Copies the beginning of a key's name.
    pub fn new(table: u8, name: &[u8]) -> KeyPrefix {
        let mut key = KeyPrefix::default();
        key.assign(table, name, KeyPrefix::hash_of(table, name));
        key
    }

    fn hash_of(table: u8, name: &[u8]) -> u64 {
        xxh3_64_with_seed(name, table.into())
    }

    /// Replaces the key, reusing the allocation.
    fn assign(&mut self, table: u8, name: &[u8], hash: u64) {
        (self.hash, self.table, self.is_truncated) = (hash, table, name.len() > KEY_BYTES_MAX);
        let stored = &name[..name.len().min(KEY_BYTES_MAX)];
        self.bytes.clear();
        self.bytes.reserve_exact(stored.len());
        self.bytes.extend_from_slice(stored);
    }
}

impl KeyRanking {
    fn add(&mut self, other: KeyRanking) {
        self.total = self.total.saturating_add(other.total);
        self.keys.extend(other.keys);
        combine(
            &mut self.keys,
            |one| one.key.hash,
            |sum, one| {
                sum.accesses = sum.accesses.saturating_add(one.accesses);
                sum.writes = sum.writes.saturating_add(one.writes);
            },
        );
        keep_top(&mut self.keys, RANKED_MAX, |one| one.accesses);
    }
}

impl LargeKeys {
    fn add(&mut self, other: LargeKeys) {
        self.examined = self.examined.saturating_add(other.examined);
        self.remaining = self.remaining.saturating_add(other.remaining);
        self.keys.extend(other.keys);
        // Each replica of an eventual table reports the key.
        combine(
            &mut self.keys,
            |one| one.key.hash,
            |kept, one| kept.bytes = kept.bytes.max(one.bytes),
        );
        keep_top(&mut self.keys, RANKED_MAX, |one| one.bytes);
    }
}

/// Merges the items that have the same identity.
fn combine<T, K: Ord>(items: &mut Vec<T>, identity: fn(&T) -> K, merge: fn(&mut T, &T)) {
    items.sort_by_cached_key(identity);
    items.dedup_by(|next, kept| {
        let is_same = identity(next) == identity(kept);
        if is_same {
            merge(kept, next);
        }
        is_same
    });
}

/// Keeps the `count` items with the highest rank, highest first.
fn keep_top<T, K: Ord>(items: &mut Vec<T>, count: usize, rank: fn(&T) -> K) {
    items.sort_by_key(|item| Reverse(rank(item)));
    items.truncate(count);
}
