//! What Redis publishes of each command (`notify-keyspace-events`).
//!
//! Most commands have one event, told of each key that they have changed: [`USUAL`] has them. What was
//! made is `new` before, and what is left empty is `del` after it. The others are in [`special`].

use super::Call;
use super::spec::{self, CODES, Data, READONLY, Spec};
use quorate_base::ids::TableIndex;
use quorate_batch::{Args, Op};
use quorate_store::news::{CHANGED, EVENTS, EventCode, KeyNews, MISSED, event};
use quorate_store::stream::Stream;
use quorate_store::tables::Access;
use smallvec::{SmallVec, smallvec};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

/// What is told of a key, in its order.
type KeyEvents = SmallVec<[EventCode; 2]>;

/// Commands whose event has another name, or none of their own.
const USUAL: &[(&str, &str)] = &[
    ("setnx", "set"),
    ("mset", "set"),
    ("msetnx", "set"),
    ("getset", "set"),
    ("v.set", "set"),
    ("restore-native", "restore"),
    ("getdel", "del"),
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

/// The event of each operation, by its code.
static OF_CODE: [EventCode; CODES] = {
    let mut events = [CHANGED; CODES];
    let mut code = 0;
    while code < CODES {
        if let Some(spec) = spec::row_of(code) {
            events[code] = usual(spec.name);
        }
        code += 1;
    }
    events
};

/// The event that is named as the command is, or as [`USUAL`] says.
const fn usual(command: &str) -> EventCode {
    let mut at = 0;
    while at < USUAL.len() {
        if spec::same(USUAL[at].0.as_bytes(), command.as_bytes()) {
            return event(USUAL[at].1);
        }
        at += 1;
    }
    let mut at = 1;
    while at < EVENTS.len() {
        if spec::same(EVENTS[at].0.as_bytes(), command.as_bytes()) {
            return EventCode(at as u8);
        }
        at += 1;
    }
    CHANGED
}

const DEL: EventCode = event("del");
const EXPIRE: EventCode = event("expire");
const NEW: EventCode = event("new");

/// Events that say that a key was given a result: without one it is deleted, and they are not told.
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

/// A key of an operation as it was before.
struct Before<'a> {
    table: TableIndex,
    key: Cow<'a, [u8]>,
    was_there: bool,
    stream: Option<StreamSize>,
}

impl Before<'_> {
    fn is_same(&self, other: &Before<'_>) -> bool {
        self.table == other.table && self.key == other.key
    }
}

/// What a stream holds, where events tell of its parts.
#[derive(Clone, Copy)]
struct StreamSize {
    entries: usize,
    consumers: usize,
}

impl StreamSize {
    fn of(spec: &Spec, call: &mut Call<'_>, table: TableIndex, name: &[u8]) -> Option<StreamSize> {
        if !matches!(spec.name, "xadd" | "xreadgroup" | "xclaim" | "xautoclaim") {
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

/// Runs an operation, and notes what it does to keys.
#[cold]
pub(super) fn run_heard(
    spec: &Spec,
    data: &Data,
    op: &Op<'_>,
    call: &mut Call<'_>,
    run: impl FnOnce(&mut Call<'_>),
) {
    if spec.flags & spec::SCRIPTING != 0 {
        // An effect of a script is told of as the command that it is.
        return run(call);
    }
    if spec.access() == Access::Read {
        // Only what clients ask misses anything.
        let is_asked = spec.flags & READONLY != 0 && !spec.doc.syntax.is_empty();
        if is_asked && let Some(news) = call.tables.news_mut() {
            news.begin(true);
        }
        run(call);
        return call.tables.news_mut().into_iter().for_each(KeyNews::end);
    }
    let now = call.now;
    let mut keys: SmallVec<[Before<'_>; 1]> = SmallVec::new();
    let mut add = |table, key: Cow<'_, [u8]>| {
        let was_there = call.tables.has_key(table, &key, now);
        let stream = StreamSize::of(spec, call, table, &key);
        keys.push(Before { table, key: Cow::Owned(key.into_owned()), was_there, stream });
    };
    match data.reach {
        Some(reach) => {
            reach(op.head.table, op.args, &mut |table, key| add(table, Cow::Borrowed(key)));
        }
        None => {
            for at in spec.keys.positions(op.args.len() + 1) {
                add(op.head.table, Cow::Borrowed(op.args.get(at - 1)));
            }
        }
    }
    if let Some(news) = call.tables.news_mut() {
        news.begin(false);
        let read = keys.get(keys_read(spec, op.args, keys.len())).into_iter().flatten();
        read.filter(|one| !one.was_there).for_each(|one| news.tell(one.table, &one.key, MISSED));
    }
    run(call);
    if let Some(news) = call.tables.news_mut() {
        news.end();
    }
    tell(spec, op, call, &keys);
}

/// The places of keys that a command has named before.
fn repeated(keys: &[Before<'_>]) -> BTreeSet<usize> {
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

/// Tells what an operation has done to its keys.
fn tell(spec: &Spec, op: &Op<'_>, call: &mut Call<'_>, keys: &[Before<'_>]) {
    let (now, hasher) = (call.now, call.tables.hasher());
    if spec.doc.syntax.is_empty() && OF_CODE[usize::from(op.head.code.0)] == CHANGED {
        // What copies of eventual tables tell each other was an event where it was asked.
        let touched =
            keys.iter().filter(|one| call.tables.has_touched(one.table, hasher.hash(&one.key)));
        let touched: SmallVec<[&Before<'_>; 1]> = touched.collect();
        let Some(news) = call.tables.news_mut() else { return };
        return touched.iter().for_each(|one| news.tell(one.table, &one.key, CHANGED));
    }
    let usual = OF_CODE[usize::from(op.head.code.0)];
    let moves = matches!(spec.name, "rename" | "renamenx" | "move");
    // Lists are given an element before another one is without it.
    let pushes_first = matches!(spec.name, "lmove" | "blmove" | "rpoplpush" | "brpoplpush");
    let tells_each = pushes_first || matches!(spec.name, "mset" | "msetnx");
    let repeated = repeated(keys);
    // What is there where a key comes to is deleted first.
    let is_made_anew =
        |index: usize| index == 1 && matches!(spec.name, "rename" | "renamenx" | "copy");
    let is_new = |call: &Call<'_>, index: usize| {
        let one: &Before<'_> = &keys[index];
        (!one.was_there && !repeated.contains(&index) || is_made_anew(index))
            && call.tables.has_key(one.table, &one.key, now)
            && call.tables.has_touched(one.table, hasher.hash(&one.key))
    };
    for (index, one) in keys.iter().enumerate().filter(|_| moves) {
        if is_new(call, index)
            && let Some(news) = call.tables.news_mut()
        {
            news.tell(one.table, &one.key, NEW);
        }
    }
    let order = (0..keys.len()).map(|at| if pushes_first { keys.len() - 1 - at } else { at });
    for index in order {
        let Before { table, key, was_there, stream } = &keys[index];
        let is_there = call.tables.has_key(*table, key, now);
        let is_new = !moves && is_new(call, index);
        let size = stream.and_then(|_| StreamSize::of(spec, call, *table, key));
        let Some(news) = call.tables.news_mut() else { return };
        if !news.has_touched(*table, hasher.hash(key)) || !tells_each && repeated.contains(&index) {
            continue;
        }
        if is_new {
            news.tell(*table, key, NEW);
        }
        let mut events = special(spec, op.args, index, is_there).unwrap_or_else(|| {
            let deletes = !is_there && (STORES.contains(&usual) || usual == EXPIRE);
            smallvec![if deletes { DEL } else { usual }]
        });
        if let (Some(before), Some(after)) = (*stream, size) {
            if spec.name == "xadd" && after.entries <= before.entries {
                events.push(const { event("xtrim") });
            }
            if after.consumers > before.consumers {
                events.push(const { event("xgroup-createconsumer") });
            }
        }
        let elsewhere = [const { event("rename_from") }, const { event("move_from") }];
        let says_gone = events.iter().any(|one| *one == DEL || elsewhere.contains(one));
        events.into_iter().for_each(|event| news.tell(*table, key, event));
        if !is_there && *was_there && !says_gone {
            news.tell(*table, key, DEL);
        }
    }
}

/// Which of its keys a command that writes reads as one that only reads does: one that is not there is told of.
fn keys_read(spec: &Spec, args: Args<'_>, keys: usize) -> Range<usize> {
    let has = |word: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(word));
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

/// The events of a key by its place among those of a command, where they depend on that or on arguments.
fn special(spec: &Spec, args: Args<'_>, index: usize, is_there: bool) -> Option<KeyEvents> {
    let has = |word: &[u8]| args.iter().skip(1).any(|arg| arg.eq_ignore_ascii_case(word));
    let expires = || [&b"ex"[..], b"px", b"exat", b"pxat"].into_iter().any(has);
    let end = |at: usize, left: EventCode, right: EventCode| {
        if args.get(at).eq_ignore_ascii_case(b"left") { left } else { right }
    };
    let push = |at| end(at, const { event("lpush") }, const { event("rpush") });
    let pop = |at| end(at, const { event("lpop") }, const { event("rpop") });
    let set = const { event("set") };
    let is_first = index == 0;
    let one = match spec.name {
        "set" if args.len() > 2 && expires() => return Some(smallvec![set, EXPIRE]),
        "setex" | "psetex" => return Some(smallvec![set, EXPIRE]),
        "getex" if !is_there => DEL,
        "getex" if has(b"persist") => const { event("persist") },
        "getex" => EXPIRE,
        "bitop" if !is_there => DEL,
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
        "hsetex" if expires() => {
            return Some(SmallVec::from_buf([const { event("hset") }, const { event("hexpire") }]));
        }
        "hsetex" => const { event("hset") },
        "hgetex" if has(b"persist") => const { event("hpersist") },
        "hgetex" => const { event("hexpire") },
        "zadd" if has(b"incr") => const { event("zincr") },
        _ => return None,
    };
    Some(smallvec![one])
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_store::news::CHANGED;

    /// A write without an event of its own is seen to be none by choice.
    #[test]
    fn what_writes_has_an_event() {
        let silent = [
            "hgetex",
            "hsetex",
            "verify",
            "v.merge",
            "copy",
            "flushall",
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
            "xautoclaim",
            "xclaim",
            "xreadgroup",
            "zmpop",
            "bzmpop",
        ];
        let all = spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands()));
        let writes = all.filter(|spec| spec.access() == Access::Write);
        let has_none = |spec: &&Spec| {
            let data = spec.data();
            data.is_some_and(|data| OF_CODE[usize::from(data.code.0)] == CHANGED)
        };
        let without = writes.filter(has_none);
        let without: Vec<&str> = without.map(|spec| spec.name).collect();
        let unknown: Vec<_> = without.iter().filter(|name| !silent.contains(name)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}
