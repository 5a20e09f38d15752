//! The in-memory store of the serial run, and the comparison of its replies and keys with those of
//! the cluster.
//!
//! The store runs the product's command handlers, whose replies `tests/differential` compares with
//! Redis. It has one partition, and no locks, log or transactions. So a difference reveals a fault
//! in those, or in the division of a command among partitions.

use super::TABLES;
use super::program::{Command, Key};
use crate::client::{elements, show, text};
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_batch::Batch;
use quorate_batch::machine::StateMachine;
use quorate_cluster::slots::SlotMap;
use quorate_commands::Redis;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::plan::{Plan, RoutingContext, plan};
use quorate_commands::reply::Reply;
use quorate_resp::Value;
use quorate_store::key_state::{HeldValue, KeyState};
use quorate_store::stream::EntryId;
use quorate_store::tables::{Access, ItemRef, KeyHasher, Tables};
use quorate_store::value::{Large, Value as StoredValue};
use quorate_testkit::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::ops::Range;
use std::sync::LazyLock;

/// The integers that may be Unix times, in seconds or in milliseconds.
const TIMES: Range<i64> = 1_000_000_000..1 << 48;

static ONE_PARTITION: LazyLock<SlotMap> = LazyLock::new(|| SlotMap::new(SlotRanges::new(1), |_| 0));

/// All tables, with a clock that stands still.
pub struct Store {
    tables: Tables,
    now: Millis,
}

impl Store {
    pub fn new(now: Millis) -> Store {
        Store { tables: Tables::new(KeyHasher::unseeded()), now }
    }

    /// Creates one replica of eventual tables.
    #[cfg(test)]
    pub fn eventual(now: Millis) -> Store {
        use quorate_base::ids::{self, NodeId, PartitionId, ReplicaId};
        use quorate_store::eventual::record::SiblingRule;
        use quorate_store::tables::eventual::EventualReplica;
        let mut store = Store::new(now);
        let owner = (ReplicaId::new(NodeId(1), 1), PartitionId(0));
        let rules = [Some(SiblingRule::All); ids::TABLES];
        let replica = EventualReplica::new(owner, Default::default(), rules, &store.tables);
        store.tables.eventual = Some(Box::new(replica));
        store
    }

    pub fn now(&self) -> Millis {
        self.now
    }

    /// Returns the number of keys in a table.
    pub fn len(&self, table: u8) -> usize {
        self.tables.keyspace.len(TableIndex::new(table).unwrap())
    }

    /// Returns a copy whose clock shows `now`.
    pub fn at(&self, now: Millis) -> Store {
        self.copy(now, |_, _| true)
    }

    fn copy(&self, now: Millis, is_copied: impl Fn(u8, &[u8]) -> bool) -> Store {
        let mut copy = Store::new(now);
        copy.tables.begin(now, Access::Write);
        self.for_each(&TABLES, |table, item| {
            if is_copied(table, item.key()) {
                let held = Some(HeldValue { value: item.value().into(), expires: item.expires() });
                let (table, key) = (TableIndex::new(table).unwrap(), item.key().to_vec());
                copy.tables.install(KeyState { table, key, held, events: Vec::new() });
            }
        });
        copy
    }

    fn for_each(&self, tables: &[u8], mut visit: impl FnMut(u8, ItemRef<'_>)) {
        for table in tables {
            let index = TableIndex::new(*table).unwrap();
            self.tables.keyspace.for_each(index, &mut |item| visit(*table, item));
        }
    }

    /// Runs a command and returns its reply. A blocking command does not wait.
    pub fn run(&mut self, command: &Command) -> Value {
        let (argv, mut out) = (command.args.iter().collect::<ArgvBuf>(), Vec::new());
        let routing = RoutingContext {
            slot_map: &ONE_PARTITION,
            hasher: self.tables.hasher(),
            table: TableIndex::new(command.table).unwrap(),
            resp3: false,
            key_bytes_max: usize::MAX,
        };
        self.tables.begin(self.now, command.spec.access());
        match plan(command.spec, argv.argv(), &routing) {
            Plan::Rejected(error) => Reply::new(&mut out, false).error(&error),
            Plan::Scan(mut scan) => {
                let mut batch = Batch::new();
                while scan.step(&mut batch).is_some() {
                    Redis::run(&batch.op(0), &mut self.tables, self.now, &mut out);
                    scan.on_reply(&std::mem::take(&mut out));
                    batch.clear();
                }
                scan.finish(&mut Reply::new(&mut out, false));
            }
            _ => Redis::run(&command.batch().op(0), &mut self.tables, self.now, &mut out),
        }
        Value::parse(&out).expect("a valid reply").expect("a complete reply").0
    }

    /// Runs a command whose effect is random or depends on the clock, with the choice that the
    /// cluster's `reply` shows. Runs any other command unchanged.
    pub fn run_like(&mut self, command: &Command, reply: &Value) -> Value {
        match (command.spec.name, reply) {
            ("xadd", Value::Bulk(id)) if let Some(at) = command.generated_id() => {
                let (key, mut copy) = (&command.keys()[0], self.with_keys(&command.keys()));
                copy.run(command);
                if copy.last_id(key) == self.last_id(key) {
                    // The command is a duplicate, or fails, so the clock is irrelevant.
                    return self.run(command);
                }
                let mut command = command.clone();
                command.args[at].clone_from(id);
                command.args.insert(2, quorate_commands::REPLICATED.to_vec());
                self.run(&command)
            }
            ("spop", Value::Bulk(_) | Value::Array(_)) => {
                let key = (command.table, command.args[1].clone());
                let members = bulks(reply);
                let expected = self.with_keys(&command.keys()).run(command);
                let removed = members.iter().map(|member| self.call("SREM", &key, &[member]));
                let is_present = removed.filter(|count| *count == Value::Int(1)).count();
                if is_present == members.len() { expected } else { Value::Nil }
            }
            _ => self.run(command),
        }
    }

    fn last_id(&self, (table, key): &Key) -> Option<EntryId> {
        let stream = self.tables.live_stream(TableIndex::new(*table).unwrap(), key);
        stream.map(|stream| stream.log().last_id())
    }

    /// Returns whether [`Store::run_like`] needs the cluster's reply to predict the effect.
    pub fn needs_reply(command: &Command) -> bool {
        command.spec.name == "spop" || command.generated_id().is_some()
    }

    /// Runs the command whose name is `name` on a key.
    fn call(&mut self, name: &str, (table, key): &Key, rest: &[&[u8]]) -> Value {
        let args = name.split(' ').map(str::as_bytes).chain([&key[..]]).chain(rest.iter().copied());
        self.run(&Command::new(*table, args.map(Vec::from).collect()).unwrap())
    }

    /// Creates a key from the replies of `PEXPIRETIME` and `DUMP`. Returns whether that succeeded.
    pub fn restore(&mut self, table: u8, key: &[u8], expires: i64, payload: &[u8]) -> bool {
        let (key, expires) = ((table, key.to_vec()), expires.max(0).to_string());
        !self.call("RESTORE", &key, &[expires.as_bytes(), payload, b"ABSTTL"]).is_error()
    }

    /// Returns the `DUMP` payload of a random key, or an invalid payload if there is none.
    pub fn any_payload(&mut self, rng: &mut SeededRng) -> Vec<u8> {
        let mut keys = Vec::new();
        self.for_each(&TABLES, |table, item| keys.push((table, item.key().to_vec())));
        keys.sort();
        let payload = (!keys.is_empty()).then(|| self.call("DUMP", &rng.pick(&keys), &[]));
        payload.map(|payload| bulks(&payload).concat()).unwrap_or_default()
    }

    /// Returns a copy with only the given keys.
    pub fn with_keys(&self, keys: &[Key]) -> Store {
        self.copy(self.now, |table, name| keys.iter().any(|key| key.0 == table && key.1 == name))
    }

    /// Returns the keys that a command looks up, although its arguments do not name them.
    pub fn unnamed_keys(&self, command: &Command) -> Vec<Key> {
        let named = command.keys();
        let mut copy = self.with_keys(&named);
        copy.tables.observers.take_missed();
        copy.run(command);
        let missed = copy.tables.observers.take_missed().into_iter();
        missed
            .map(|(table, name)| (table.into(), name))
            .filter(|key| !named.contains(key))
            .collect()
    }

    /// Returns whether the reply to `one` and the final keys are the same in both orders.
    pub fn commute(mut self, one: &Command, other: &Command) -> bool {
        let mut swapped = self.at(self.now);
        let (reply, _) = (self.run(one), self.run(other));
        swapped.run(other);
        swapped.run(one) == reply && self.descriptions(&TABLES) == swapped.descriptions(&TABLES)
    }

    /// Returns a description of each key. Equal descriptions imply equal keys, but not the reverse.
    pub fn descriptions(&self, tables: &[u8]) -> BTreeMap<Key, Vec<u8>> {
        let mut all = BTreeMap::new();
        self.for_each(tables, |table, item| {
            let times = [item.expires(), item.is_due(self.now).then_some(self.now)];
            let mut bytes = times.map(|time| time.map_or(0, |time| time.0).to_le_bytes()).concat();
            item.value().describe(self.tables.hasher(), &mut bytes);
            // The records of idempotent producers expire without a change of the value.
            if let StoredValue::Large(Large::Stream(stream)) = item.value() {
                let records = stream.producers().map_or(0, |all| all.tracked(self.now).1);
                bytes.extend(records.to_le_bytes());
            }
            all.insert((table, item.key().to_vec()), bytes);
        });
        all
    }

    /// Returns all that commands reveal about a key, apart from its encoding.
    fn contents(&mut self, key: &Key) -> Value {
        let kind = self.call("TYPE", key, &[]);
        let value = match text(&kind).as_str() {
            "string" => self.call("GET", key, &[]),
            "list" => self.call("LRANGE", key, &[b"0", b"-1"]),
            "set" => sorted(&self.call("SMEMBERS", key, &[])),
            "zset" => self.call("ZRANGE", key, &[b"0", b"-1", b"WITHSCORES"]),
            "stream" => self.call("XINFO STREAM", key, &[b"FULL", b"COUNT", b"0"]),
            "hash" => {
                let fields = sorted(&self.call("HKEYS", key, &[]));
                let describe = |field: &[u8]| {
                    let expiry = self.call("HPEXPIRETIME", key, &[b"FIELDS", b"1", field]);
                    [Value::Bulk(field.to_vec()), self.call("HGET", key, &[field]), expiry]
                };
                Value::Array(bulks(&fields).into_iter().flat_map(describe).collect())
            }
            _ => self.call("DUMP", key, &[]),
        };
        Value::Array(vec![kind, self.call("PEXPIRETIME", key, &[]), value])
    }

    /// Describes the first key of `tables` that differs in the two stores. Times may differ by
    /// `tolerance` ms.
    pub fn difference(
        &mut self,
        other: &mut Store,
        tables: &[u8],
        tolerance: u64,
    ) -> Option<String> {
        let (own, others) = (self.descriptions(tables), other.descriptions(tables));
        let keys: BTreeSet<&Key> = own.keys().chain(others.keys()).collect();
        keys.into_iter().filter(|key| own.get(*key) != others.get(*key)).find_map(|key| {
            let (own, others) = (self.contents(key), other.contents(key));
            (!is_close(&own, &others, tolerance)).then(|| {
                let (table, name) = (key.0, key.1.escape_ascii());
                format!("key \"{name}\" of table {table} is {}, not {}", show(&others), show(&own))
            })
        })
    }
}

/// Returns whether two replies to a command agree, as far as the command table promises that.
/// Times may differ by `tolerance` ms.
pub fn is_same_reply(command: &Command, one: &Value, other: &Value, tolerance: u64) -> bool {
    let has_tip = |tip| command.spec.tips.contains(&tip);
    // `MEMORY USAGE` includes spare capacity, which a restored key lacks.
    if has_tip("nondeterministic_output") || command.spec.name == "usage" {
        return match (one, other) {
            (Value::Error(_), _) | (Value::Int(..0), _) | (_, Value::Int(..0)) => one == other,
            _ => {
                discriminant(one) == discriminant(other)
                    && elements(one).len() == elements(other).len()
            }
        };
    }
    match has_tip("nondeterministic_output_order") {
        true => sorted(one) == sorted(other),
        false => is_close(one, other, tolerance),
    }
}

/// Returns whether two replies are equal, apart from times that differ by at most `tolerance`.
fn is_close(one: &Value, other: &Value, tolerance: u64) -> bool {
    match (one, other) {
        (Value::Int(one), Value::Int(other)) if TIMES.contains(one) => {
            one.abs_diff(*other) <= tolerance
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len()
                && one.iter().zip(other).all(|(a, b)| is_close(a, b, tolerance))
        }
        _ => one == other,
    }
}

/// Returns the strings of an array, or the string that a reply is.
fn bulks(reply: &Value) -> Vec<&[u8]> {
    match reply {
        Value::Bulk(bytes) => vec![bytes],
        _ => elements(reply).iter().flat_map(bulks).collect(),
    }
}

/// Sorts an array of strings, and returns any other reply unchanged.
fn sorted(reply: &Value) -> Value {
    let Value::Array(all) = reply else { return reply.clone() };
    let mut all = all.clone();
    all.sort_by(|one, other| bulks(one).cmp(&bulks(other)));
    Value::Array(all)
}
