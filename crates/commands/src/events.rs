//! Records Redis's keyspace events (`notify-keyspace-events`).
//!
//! A write usually emits one event for each key that it changes. The event has the command's name,
//! unless its entry in the command table sets `event` or `events`. A `new` event precedes it if the
//! key was created, and a `del` event follows it if the key became empty. For example, popping a
//! list's last element emits `lpop` and then `del`.

use super::call::Call;
use super::codes;
use super::command::{
    ALWAYS_CREATES, Data, PUSHES_FIRST, READONLY, RECREATES, RENAMES, REPEATS_EVENTS, SCRIPTING,
    STREAM_EVENTS, Spec, same,
};
use super::properties::ChangedKey;
use quorate_base::ids::TableIndex;
use quorate_batch::Op;
use quorate_store::events::{CHANGED, EVENTS, EventCode, KeyEventLog, MISSED, event};
use quorate_store::stream::{EntryId, Stream};
use quorate_store::tables::Access;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Returns the row's `event`, or else the event with the command's name. Falls back to the unnamed
/// event `CHANGED`.
pub(super) const fn default_event(spec: &Spec) -> EventCode {
    if let Some(event) = spec.event {
        return event;
    }
    let mut at = 1;
    while at < EVENTS.len() {
        if same(EVENTS[at].0.as_bytes(), spec.name.as_bytes()) {
            return EventCode(at as u8);
        }
        at += 1;
    }
    CHANGED
}

const DEL: EventCode = event("del");
const EXPIRE: EventCode = event("expire");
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
    had_expiry: bool,
    stream: Option<StreamSize>,
}

impl KeyBefore<'_> {
    fn is_same(&self, other: &KeyBefore<'_>) -> bool {
        self.table == other.table && self.key == other.key
    }
}

/// The entry and consumer counts of a stream and its last id, which are compared to detect
/// trimming, new consumers and new entries.
#[derive(Clone, Copy, Default)]
struct StreamSize {
    entries: usize,
    consumers: usize,
    last: EntryId,
}

impl StreamSize {
    /// Measures a stream without a lookup, which could remove an expired key. Only a leader records
    /// events, so its followers would keep that key.
    fn of(spec: &Spec, call: &Call<'_>, table: TableIndex, name: &[u8]) -> Option<StreamSize> {
        if !spec.has(STREAM_EVENTS) {
            return None;
        }
        let stream = call.tables.live_stream(table, name);
        let consumers = |stream: &Stream| stream.groups().map(|one| one.consumers().count()).sum();
        Some(stream.map_or(StreamSize::default(), |stream| StreamSize {
            entries: stream.log().len(),
            consumers: consumers(stream),
            last: stream.log().last_id(),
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
    let mut keys: SmallVec<KeyBefore<'_>, 1> = SmallVec::new();
    let mut add = |table, key: Cow<'_, [u8]>| {
        let existed = call.tables.has_key(table, &key, now);
        let stream = StreamSize::of(spec, call, table, &key);
        let had_expiry = existed && call.tables.has_expiry(table, &key);
        keys.push(KeyBefore {
            table,
            key: Cow::Owned(key.into_owned()),
            existed,
            had_expiry,
            stream,
        });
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
        let read =
            (0..).zip(&keys).filter_map(|(at, one)| (spec.reads_key)(op.args, at).then_some(one));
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
        let touched: SmallVec<&KeyBefore<'_>, 1> = touched.collect();
        let Some(recorder) = call.tables.observers.events_mut() else { return };
        return touched.iter().for_each(|one| recorder.record(one.table, &one.key, CHANGED));
    }
    let (moves, pushes_first) = (spec.has(RENAMES), spec.has(PUSHES_FIRST));
    let emits_for_duplicates = spec.has(PUSHES_FIRST | REPEATS_EVENTS);
    let repeated = repeated(keys);
    let is_recreated = |index: usize| index == 1 && spec.has(RECREATES);
    let is_new = |call: &Call<'_>, index: usize| {
        let one: &KeyBefore<'_> = &keys[index];
        (!one.existed && !repeated.contains(&index) || is_recreated(index))
            && (call.tables.has_key(one.table, &one.key, now) || spec.has(ALWAYS_CREATES))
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
        let KeyBefore { table, key, existed, had_expiry, stream } = &keys[index];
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
        let entries = size.map(|size| size.entries).cmp(&stream.map(|size| size.entries));
        let has_new_id = size.map(|size| size.last) != stream.map(|size| size.last);
        let special = spec.events.map(|events| {
            let (args, expiry) = (op.args, (spec.expiry)(op.args));
            events(&ChangedKey {
                args,
                is_first: index == 0,
                exists,
                expiry,
                now,
                cutoff,
                entries,
                has_new_id,
                had_expiry: *had_expiry,
            })
        });
        let mut events = special.unwrap_or_else(|| {
            let deletes = !exists && (STORES.contains(&default_event) || default_event == EXPIRE);
            SmallVec::inline([if deletes { DEL } else { default_event }])
        });
        if stream.zip(size).is_some_and(|(before, after)| after.consumers > before.consumers) {
            events.push(const { event("xgroup-createconsumer") });
        }
        let elsewhere = [const { event("rename_from") }, const { event("move_from") }];
        let reports_removal = events.iter().any(|one| *one == DEL || elsewhere.contains(one));
        events.into_iter().for_each(|event| recorder.record(*table, key, event));
        if !exists && (*existed || is_new) && !reports_removal {
            recorder.record(*table, key, DEL);
        }
    }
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
            "v.merge",
            "flushall",
            "hold",
            "unhold",
            "fence",
            "fenced",
            "checkpoint",
            "flushdb",
            "pfcount",
            "pfdebug",
            "swapdb",
            "xack",
            "xautoclaim",
            "xcfgset",
            "xclaim",
            "xidmprecord",
            "xnack",
            "xreadgroup",
        ];
        let all =
            crate::spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands()));
        let writes = all.filter(|spec| spec.access() == Access::Write);
        let has_none = |spec: &&Spec| {
            spec.data().is_some()
                && crate::search::catalog_change(spec.data().unwrap().code).is_none()
                && spec.events.is_none()
                && spec.event.is_none()
                && default_event(spec) == CHANGED
        };
        let without = writes.filter(has_none);
        let without: Vec<&str> = without.map(|spec| spec.name).collect();
        let unknown: Vec<_> = without.iter().filter(|name| !silent.contains(name)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}
