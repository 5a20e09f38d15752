//! Maps commands to Redis's keyspace events (`notify-keyspace-events`).
//!
//! Most commands emit one event for each key that they modify. The event has the command's name
//! unless [`EVENT_NAMES`] lists another. A `new` event precedes it if the key was created, and a
//! `del` event follows it if the key became empty. [`special_events`] handles the commands whose
//! events depend on their arguments or differ between keys.

use super::call::Call;
use super::command::{Data, READONLY, SCRIPTING, Spec, same};
use super::keys::expiry_argument;
use super::strings::{self, msetex};
use super::{codes, hashes};
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::{Args, Op};
use quorate_store::events::{CHANGED, EVENTS, EventCode, KeyEventLog, MISSED, event};
use quorate_store::stream::Stream;
use quorate_store::tables::Access;
use smallvec::{SmallVec, smallvec};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

/// The events for one key, in the order of emission.
type KeyEvents = SmallVec<[EventCode; 2]>;

/// Pairs of command and event name, for the commands whose event is not named after them.
const EVENT_NAMES: &[(&str, &str)] = &[
    ("setnx", "set"),
    ("mset", "set"),
    ("msetnx", "set"),
    ("msetex", "set"),
    ("getset", "set"),
    ("v.set", "set"),
    ("fenced-add", "set"),
    ("fenced-mset", "set"),
    ("restore-native", "restore"),
    ("getdel", "del"),
    ("delex", "del"),
    ("delifeq", "del"),
    ("unlink", "del"),
    ("v.del", "del"),
    ("incr", "incrby"),
    ("decr", "incrby"),
    ("decrby", "incrby"),
    ("bitfield", "setbit"),
    ("bitop", "set"),
    ("pfmerge", "pfadd"),
    ("pexpire", "expire"),
    ("expireat", "expire"),
    ("pexpireat", "expire"),
    ("sort", "sortstore"),
    ("lpushx", "lpush"),
    ("rpushx", "rpush"),
    ("blpop", "lpop"),
    ("brpop", "rpop"),
    ("hmset", "hset"),
    ("hgetdel", "hdel"),
    ("hsetnx", "hset"),
    ("hpexpire", "hexpire"),
    ("hexpireat", "hexpire"),
    ("hpexpireat", "hexpire"),
    ("zincrby", "zincr"),
    ("geoadd", "zadd"),
    ("bzpopmin", "zpopmin"),
    ("bzpopmax", "zpopmax"),
    ("georadius", "georadiusstore"),
    ("georadiusbymember", "georadiusstore"),
    ("(fill)", "zrangestore"),
    ("create", "xgroup-create"),
    ("setid", "xgroup-setid"),
    ("destroy", "xgroup-destroy"),
    ("createconsumer", "xgroup-createconsumer"),
    ("delconsumer", "xgroup-delconsumer"),
];

/// Returns the event that [`EVENT_NAMES`] lists for `command`, or else the event with the same
/// name. Falls back to the unnamed event `CHANGED`.
pub(super) const fn default_event(command: &str) -> EventCode {
    let mut at = 0;
    while at < EVENT_NAMES.len() {
        if same(EVENT_NAMES[at].0.as_bytes(), command.as_bytes()) {
            return event(EVENT_NAMES[at].1);
        }
        at += 1;
    }
    let mut at = 1;
    while at < EVENTS.len() {
        if same(EVENTS[at].0.as_bytes(), command.as_bytes()) {
            return EventCode(at as u8);
        }
        at += 1;
    }
    CHANGED
}

const DEL: EventCode = event("del");
const EXPIRE: EventCode = event("expire");
const HPERSIST: EventCode = event("hpersist");
const HSET: EventCode = event("hset");
const NEW: EventCode = event("new");

/// The events of commands that store a result. An empty result deletes the destination and emits
/// `del` instead.
const STORES: [EventCode; 10] = [
    event("sortstore"),
    event("sinterstore"),
    event("sunionstore"),
    event("sdiffstore"),
    event("zrangestore"),
    event("zinterstore"),
    event("zunionstore"),
    event("zdiffstore"),
    event("georadiusstore"),
    event("geosearchstore"),
];

/// The state of a key before a write runs. Comparing it with the later state reveals which keyspace
/// events to emit, such as `new` and `del`.
struct KeyBefore<'a> {
    table: TableIndex,
    key: Cow<'a, [u8]>,
    existed: bool,
    stream: Option<StreamSize>,
}

impl KeyBefore<'_> {
    fn is_same(&self, other: &KeyBefore<'_>) -> bool {
        self.table == other.table && self.key == other.key
    }
}

/// The entry and consumer counts of a stream, which are compared to detect trimming and new
/// consumers.
#[derive(Clone, Copy)]
struct StreamSize {
    entries: usize,
    consumers: usize,
}

impl StreamSize {
    fn of(spec: &Spec, call: &mut Call<'_>, table: TableIndex, name: &[u8]) -> Option<StreamSize> {
        if !matches!(
            spec.name,
            "xadd" | "xreadgroup" | "xclaim" | "xautoclaim" | "xdelex" | "xackdel"
        ) {
            return None;
        }
        let key = call.tables.key(table, name);
        let stream = call.tables.stream(key).ok().flatten();
        let consumers = |stream: &Stream| stream.groups().map(|one| one.consumers().count()).sum();
        Some(stream.map_or(StreamSize { entries: 0, consumers: 0 }, |stream| StreamSize {
            entries: stream.log().len(),
            consumers: consumers(stream),
        }))
    }
}

/// Runs an operation and records its keyspace events. The second half of the pair is the
/// [`default_event`] of the command.
#[cold]
pub(super) fn run_with_events(
    spec: &Spec,
    data: &Data,
    (op, default_event): (&Op<'_>, EventCode),
    call: &mut Call<'_>,
    run: impl FnOnce(&mut Call<'_>),
) {
    if spec.flags & SCRIPTING != 0 {
        // A script effect records its events when it runs the command that it wraps.
        return run(call);
    }
    if matches!(data.code, codes::CLUSTER_CHECKPOINT | codes::FENCED | codes::GUARDED) {
        // A checkpoint has no events, and the others record those of the command that they wrap.
        return run(call);
    }
    if spec.access() == Access::Read {
        // Only client commands record key misses. Internal operations, which have no syntax, do
        // not.
        let is_client_command = spec.flags & READONLY != 0 && !spec.doc.syntax.is_empty();
        if is_client_command && let Some(events) = call.tables.observers.events_mut() {
            events.begin(true);
        }
        run(call);
        return call.tables.observers.events_mut().into_iter().for_each(KeyEventLog::end);
    }
    let now = call.now;
    let mut keys: SmallVec<[KeyBefore<'_>; 1]> = SmallVec::new();
    let mut add = |table, key: Cow<'_, [u8]>| {
        let existed = call.tables.has_key(table, &key, now);
        let stream = StreamSize::of(spec, call, table, &key);
        keys.push(KeyBefore { table, key: Cow::Owned(key.into_owned()), existed, stream });
    };
    match data.visit_keys {
        Some(reach) => {
            reach(op.head.table, op.args, &mut |table, key| add(table, Cow::Borrowed(key)));
        }
        None => {
            for at in spec.keys.positions(op.args.len() + 1) {
                add(op.head.table, Cow::Borrowed(op.args.get(at - 1)));
            }
        }
    }
    if let Some(events) = call.tables.observers.events_mut() {
        events.begin(false);
        let read = keys.get(keys_read(spec, op.args, keys.len())).into_iter().flatten();
        read.filter(|one| !one.existed).for_each(|one| events.record(one.table, &one.key, MISSED));
    }
    run(call);
    let is_eventual = call.tables.rule(op.head.table).is_some();
    if let Some(events) = call.tables.observers.events_mut() {
        events.end();
        // The store takes an overwritten tombstone for an expired key.
        if is_eventual {
            events.unname_expiries();
        }
    }
    record_events(spec, op, default_event, call, &keys);
}

/// Returns the indices of the keys that duplicate an earlier key, so that most commands emit only
/// one event per key.
fn repeated(keys: &[KeyBefore<'_>]) -> BTreeSet<usize> {
    if keys.len() < 2 {
        return BTreeSet::new();
    }
    let mut places: Vec<usize> = (0..keys.len()).collect();
    places.sort_by(|one, other| {
        let name = |place: &usize| (keys[*place].table, &keys[*place].key, *place);
        name(one).cmp(&name(other))
    });
    let pairs = places.windows(2).filter(|pair| keys[pair[0]].is_same(&keys[pair[1]]));
    pairs.map(|pair| pair[1]).collect()
}

/// Records the events for the keys that an operation modified.
fn record_events(
    spec: &Spec,
    op: &Op<'_>,
    default_event: EventCode,
    call: &mut Call<'_>,
    keys: &[KeyBefore<'_>],
) {
    let (now, hasher, cutoff) = (call.now, call.tables.hasher(), call.expiry_time());
    let is_replication = matches!(op.head.code, codes::MERGE | codes::COLLECT);
    if is_replication || spec.doc.syntax.is_empty() && default_event == CHANGED {
        // Replication between eventual replicas emits no named event, because the replica that
        // served the client has already emitted it.
        let touched = keys
            .iter()
            .filter(|one| call.tables.observers.has_touched(one.table, hasher.hash(&one.key)));
        let touched: SmallVec<[&KeyBefore<'_>; 1]> = touched.collect();
        let Some(recorder) = call.tables.observers.events_mut() else { return };
        return touched.iter().for_each(|one| recorder.record(one.table, &one.key, CHANGED));
    }
    let moves = matches!(spec.name, "rename" | "renamenx" | "move");
    // A list move emits the destination's push event before the source's pop event.
    let pushes_first = matches!(spec.name, "lmove" | "blmove" | "rpoplpush" | "brpoplpush");
    let emits_for_duplicates = pushes_first || matches!(spec.name, "mset" | "msetnx" | "msetex");
    let repeated = repeated(keys);
    // These commands delete an existing destination first, so the destination always counts as new.
    let is_recreated =
        |index: usize| index == 1 && matches!(spec.name, "rename" | "renamenx" | "copy");
    let is_new = |call: &Call<'_>, index: usize| {
        let one: &KeyBefore<'_> = &keys[index];
        (!one.existed && !repeated.contains(&index) || is_recreated(index))
            // With an expiry in the past, `HSETEX` creates the hash and deletes it again.
            && (call.tables.has_key(one.table, &one.key, now) || spec.name == "hsetex")
            && call.tables.observers.has_touched(one.table, hasher.hash(&one.key))
    };
    for (index, one) in keys.iter().enumerate().filter(|_| moves) {
        if is_new(call, index)
            && let Some(recorder) = call.tables.observers.events_mut()
        {
            recorder.record(one.table, &one.key, NEW);
        }
    }
    let order = (0..keys.len()).map(|at| if pushes_first { keys.len() - 1 - at } else { at });
    for index in order {
        let KeyBefore { table, key, existed, stream } = &keys[index];
        let exists = call.tables.has_key(*table, key, now);
        let is_new = !moves && is_new(call, index);
        let size = stream.and_then(|_| StreamSize::of(spec, call, *table, key));
        let Some(recorder) = call.tables.observers.events_mut() else { return };
        if !recorder.has_touched(*table, hasher.hash(key))
            || !emits_for_duplicates && repeated.contains(&index)
        {
            continue;
        }
        if is_new {
            recorder.record(*table, key, NEW);
        }
        let special = field_expiry_events(spec, op, now, cutoff)
            .or_else(|| special_events(spec, op.args, index, exists));
        let mut events = special.unwrap_or_else(|| {
            let deletes = !exists && (STORES.contains(&default_event) || default_event == EXPIRE);
            smallvec![if deletes { DEL } else { default_event }]
        });
        if let (Some(before), Some(after)) = (*stream, size) {
            if spec.name == "xadd" && after.entries <= before.entries {
                events.push(const { event("xtrim") });
            }
            if matches!(spec.name, "xdelex" | "xackdel") && after.entries < before.entries {
                events.push(const { event("xdel") });
            }
            if after.consumers > before.consumers {
                events.push(const { event("xgroup-createconsumer") });
            }
        }
        let elsewhere = [const { event("rename_from") }, const { event("move_from") }];
        let reports_removal = events.iter().any(|one| *one == DEL || elsewhere.contains(one));
        events.into_iter().for_each(|event| recorder.record(*table, key, event));
        if !exists && (*existed || is_new) && !reports_removal {
            recorder.record(*table, key, DEL);
        }
    }
}

/// Returns the range of keys that a write command looks up for reading. As in a read-only command,
/// a missing key in this range emits a miss event.
fn keys_read(spec: &Spec, args: Args<'_>, keys: usize) -> Range<usize> {
    let has = |argument: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(argument));
    match spec.name {
        "bitop" | "sdiffstore" | "sinterstore" | "sunionstore" | "zrangestore" | "zdiffstore"
        | "zinterstore" | "zunionstore" | "geosearchstore" => 1..keys,
        "pfmerge" | "xreadgroup" => 0..keys,
        "getdel" | "getex" | "getset" | "xack" | "xautoclaim" | "xclaim" | "copy" | "sort"
        | "georadius" | "georadiusbymember" => 0..1,
        "set" if args.len() > 2 && has(b"get") => 0..1,
        "bitfield" if !has(b"set") && !has(b"incrby") => 0..1,
        _ => 0..0,
    }
}

/// Returns the events of a command that can set the expiry of hash fields, and `None` for others. An
/// expiry at or before `cutoff` deletes the fields.
fn field_expiry_events(spec: &Spec, op: &Op<'_>, now: Millis, cutoff: Millis) -> Option<KeyEvents> {
    let time = || expiry_argument(spec.name, op);
    let change = || match time().is_some_and(|time| hashes::has_passed(time, now, cutoff)) {
        true => const { event("hdel") },
        false => const { event("hexpire") },
    };
    Some(match spec.name {
        "hsetex" if time().is_some() => smallvec![HSET, change()],
        "hsetex" => smallvec![HSET],
        "hgetex" if time().is_none() => smallvec![HPERSIST],
        "hgetex" | "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => smallvec![change()],
        _ => return None,
    })
}

/// Returns the events for the key at `index`, for commands whose events depend on the key's role or
/// on the arguments. Returns `None` if the default event applies.
fn special_events(spec: &Spec, args: Args<'_>, index: usize, exists: bool) -> Option<KeyEvents> {
    let has = |argument: &[u8]| args.iter().skip(1).any(|arg| arg.eq_ignore_ascii_case(argument));
    let end = |at: usize, left: EventCode, right: EventCode| {
        if args.get(at).eq_ignore_ascii_case(b"left") { left } else { right }
    };
    let push = |at| end(at, const { event("lpush") }, const { event("rpush") });
    let pop = |at| end(at, const { event("lpop") }, const { event("rpop") });
    let set = const { event("set") };
    let is_first = index == 0;
    let one = match spec.name {
        // An expiry in the past stores nothing, so at most the old value's `del` is emitted.
        "set" | "msetex" if !exists => return Some(smallvec![]),
        "msetex" if msetex::expiry_option(args).is_some() => return Some(smallvec![EXPIRE, set]),
        "set" if strings::expiry_option(args).is_some() => return Some(smallvec![set, EXPIRE]),
        "setex" | "psetex" => return Some(smallvec![set, EXPIRE]),
        "getex" if !exists => DEL,
        "getex" if has(b"persist") => const { event("persist") },
        "getex" => EXPIRE,
        "bitop" if !exists => DEL,
        "rename" | "renamenx" if is_first => const { event("rename_from") },
        "rename" | "renamenx" => const { event("rename_to") },
        "move" if is_first => const { event("move_from") },
        "move" => const { event("move_to") },
        "copy" => const { event("copy_to") },
        "smove" if is_first => const { event("srem") },
        "smove" => const { event("sadd") },
        "lmove" | "blmove" if is_first => pop(2),
        "lmove" | "blmove" => push(3),
        "rpoplpush" | "brpoplpush" if is_first => const { event("rpop") },
        "rpoplpush" | "brpoplpush" => const { event("lpush") },
        "lmpop" | "blmpop" if has(b"left") => const { event("lpop") },
        "lmpop" | "blmpop" => const { event("rpop") },
        "zmpop" | "bzmpop" if has(b"min") => const { event("zpopmin") },
        "zmpop" | "bzmpop" => const { event("zpopmax") },
        "zadd" if has(b"incr") => const { event("zincr") },
        _ => return None,
    };
    Some(smallvec![one])
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_store::events::CHANGED;

    /// A write command without a default event must be listed here, so that the omission is
    /// deliberate.
    #[test]
    fn every_write_command_has_an_event() {
        let silent = [
            "hgetex",
            "hsetex",
            "verify",
            "v.merge",
            "copy",
            "flushall",
            "hold",
            "unhold",
            "fence",
            "fenced",
            "checkpoint",
            "flushdb",
            "getex",
            "lmove",
            "blmove",
            "lmpop",
            "blmpop",
            "move",
            "pfcount",
            "pfdebug",
            "psetex",
            "rename",
            "renamenx",
            "rpoplpush",
            "brpoplpush",
            "setex",
            "smove",
            "swapdb",
            "xack",
            "xackdel",
            "xdelex",
            "xautoclaim",
            "xclaim",
            "xreadgroup",
            "zmpop",
            "bzmpop",
        ];
        let all =
            crate::spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands()));
        let writes = all.filter(|spec| spec.access() == Access::Write);
        let has_none = |spec: &&Spec| spec.data().is_some() && default_event(spec.name) == CHANGED;
        let without = writes.filter(has_none);
        let without: Vec<&str> = without.map(|spec| spec.name).collect();
        let unknown: Vec<_> = without.iter().filter(|name| !silent.contains(name)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}
