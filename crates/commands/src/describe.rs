//! What `COMMAND INFO`, `GETKEYS` and `GETKEYSANDFLAGS` tell of a command: its row, and what it
//! does with each of its keys in the words of Redis 7's key specifications.
//!
//! Proxies and clients route and authorise by these, so they are Redis's to the letter. The tips are
//! too, but for those that would have a proxy ask every node and add up the answers: any node answers
//! for all here.

use super::argv::Argv;
use super::client::{Client, Then};
use super::facts::Facts;
use super::reply::Reply;
use super::sort;
use super::spec::{self, CommandGroup, Keys, NO_KEYS, READONLY, SORTS, Spec};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpHead};
use quorate_store::number::parse_int;

/// What is done with a run of keys.
#[derive(Clone, Copy)]
struct KeySpec {
    /// What Redis's documentation adds.
    note: &'static str,
    flags: &'static [&'static str],
    place: KeyPlace,
}

/// Where a run of keys is.
#[derive(Clone, Copy)]
enum KeyPlace {
    /// At these words.
    Words(Keys),
    /// Behind the word at this place, which tells their number.
    Counted(i16),
    /// Behind a keyword that is looked for from a word on: one key, or the first half of what follows.
    Behind(&'static str, i16, KeyRun),
    /// Only the command itself can tell.
    Unknown,
}

/// How many keys follow a keyword.
#[derive(Clone, Copy, PartialEq)]
enum KeyRun {
    One,
    HalfOfAll,
}

// What is done with a key, from looking whether it is there to what the arguments say.
const LOOK: &[&str] = &["RO"];
const READ: &[&str] = &["RO", "access"];
const ALTER: &[&str] = &["RW", "update"];
const EXTEND: &[&str] = &["RW", "insert"];
const CHANGE: &[&str] = &["RW", "access", "update"];
const TAKE: &[&str] = &["RW", "access", "delete"];
const CUT: &[&str] = &["RW", "delete"];
const REMOVE: &[&str] = &["RM", "delete"];
const REPLACE: &[&str] = &["OW", "update"];
const CREATE: &[&str] = &["OW", "insert"];
const VARIES: &[&str] = &["RW", "access", "update", "variable_flags"];

const BY_OR_GET: &str = "For the optional BY/GET keyword. It is marked 'unknown' because the key \
                         names derive from the content of the key we sort";
const STORE: &str = "For the optional STORE keyword. It is marked 'unknown' because the keyword can \
                     appear anywhere in the argument array";
const WORST_WRITES: &str =
    "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE";
const WORST_READS: &str =
    "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS";

/// What a command does with its keys, run by run.
fn key_specs(spec: &Spec) -> Vec<KeySpec> {
    let all = |flags| KeySpec { note: "", flags, place: KeyPlace::Words(spec.keys) };
    let noted = |note, flags| vec![KeySpec { note, ..all(flags) }];
    let at = |flags, first: i16, last: i16| KeySpec {
        note: "",
        flags,
        place: KeyPlace::Words(Keys { first, last, step: 1 }),
    };
    let counted = |flags, at| KeySpec { note: "", flags, place: KeyPlace::Counted(at) };
    let behind = |flags, word, from, run| KeySpec {
        note: "",
        flags,
        place: KeyPlace::Behind(word, from, run),
    };
    let unknown = |note, flags| KeySpec { note, flags, place: KeyPlace::Unknown };
    match spec.name {
        "sintercard" | "zintercard" | "zinter" | "zunion" | "zdiff" => vec![counted(READ, 1)],
        "lmpop" | "zmpop" => vec![counted(TAKE, 1)],
        "blmpop" | "bzmpop" => vec![counted(TAKE, 2)],
        "xread" => vec![behind(READ, "STREAMS", 1, KeyRun::HalfOfAll)],
        "xreadgroup" => vec![behind(READ, "STREAMS", 4, KeyRun::HalfOfAll)],
        "eval" | "fcall" => vec![KeySpec { note: WORST_WRITES, ..counted(CHANGE, 2) }],
        "eval_ro" | "fcall_ro" => vec![KeySpec { note: WORST_READS, ..counted(READ, 2) }],
        "evalsha" => vec![counted(CHANGE, 2)],
        "evalsha_ro" => vec![counted(READ, 2)],
        _ if spec.keys == NO_KEYS => Vec::new(),
        "zunionstore" | "zinterstore" | "zdiffstore" => {
            vec![at(REPLACE, 1, 1), counted(READ, 2)]
        }
        "georadius" | "georadiusbymember" => {
            let from = -spec.arity;
            let store = |word| behind(REPLACE, word, from, KeyRun::One);
            vec![at(READ, 1, 1), store("STORE"), store("STOREDIST")]
        }
        "hstrlen" | "llen" | "scard" | "xlen" | "zcard" | "hlen" | "hexists" | "sismember" => {
            vec![all(LOOK)]
        }
        "hdel" | "lrem" | "ltrim" | "srem" | "zrem" | "zremrangebyscore" | "zremrangebyrank"
        | "zremrangebylex" | "xautoclaim" | "xtrim" | "xdel" | "destroy" | "delconsumer" => {
            vec![all(CUT)]
        }
        "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" | "blpop" | "brpop" | "bzpopmin"
        | "bzpopmax" => vec![all(TAKE)],
        "lmove" | "rpoplpush" | "smove" | "blmove" | "brpoplpush" => {
            vec![at(TAKE, 1, 1), at(EXTEND, 2, 2)]
        }
        "sinterstore" => vec![at(ALTER, 1, 1), at(READ, 2, -1)],
        "sdiffstore" | "sunionstore" => vec![at(REPLACE, 1, 1), at(READ, 2, -1)],
        "geosearchstore" | "zrangestore" => vec![at(REPLACE, 1, 1), at(READ, 2, 2)],
        "pfmerge" => vec![at(&["RW", "access", "insert"], 1, 1), at(READ, 2, -1)],
        "pfdebug" => vec![all(&["RW", "access"])],
        "pfcount" => noted(
            "RW because it may change the internal representation of the key, and propagate to \
             replicas",
            &["RW", "access"],
        ),
        "xadd" => noted("UPDATE instead of INSERT because of the optional trimming feature", ALTER),
        "linsert" | "lpush" | "lpushx" | "rpush" | "rpushx" | "hsetnx" | "sadd" | "pfadd"
        | "create" | "createconsumer" => vec![all(EXTEND)],
        "hincrby" | "hincrbyfloat" | "zincrby" | "hgetex" => vec![all(CHANGE)],
        "exists" | "touch" | "type" | "strlen" | "watch" | "usage" | "encoding" | "freq"
        | "idletime" | "refcount" => vec![all(LOOK)],
        "del" | "unlink" => vec![all(REMOVE)],
        "append" => vec![all(EXTEND)],
        "move" | "incr" | "incrby" | "incrbyfloat" | "decr" | "decrby" | "getset" | "setbit" => {
            vec![all(CHANGE)]
        }
        "getdel" | "hgetdel" => vec![all(TAKE)],
        "mset" | "setex" | "psetex" | "restore" | "restore-native" => vec![all(REPLACE)],
        "msetnx" | "setnx" => vec![all(CREATE)],
        "getex" => noted("RW and UPDATE because it changes the TTL", CHANGE),
        "set" => noted("RW and ACCESS due to the optional `GET` argument", VARIES),
        "bitfield" => noted("This command allows both access and modification of the key", VARIES),
        "copy" => vec![at(READ, 1, 1), at(REPLACE, 2, 2)],
        "rename" => vec![at(TAKE, 1, 1), at(REPLACE, 2, 2)],
        "renamenx" => vec![at(TAKE, 1, 1), at(CREATE, 2, 2)],
        "bitop" => vec![at(REPLACE, 2, 2), at(READ, 3, -1)],
        "sort" => vec![at(READ, 1, 1), unknown(BY_OR_GET, READ), unknown(STORE, REPLACE)],
        "sort_ro" => vec![at(READ, 1, 1), unknown(BY_OR_GET, READ)],
        _ if spec.flags & READONLY != 0 => vec![all(READ)],
        _ => vec![all(ALTER)],
    }
}

const VARYING: &[&str] = &["nondeterministic_output"];
const UNORDERED: &[&str] = &["nondeterministic_output_order"];
const EACH_NODE_OK: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const EACH_NODE: &[&str] =
    &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];

/// What proxies and clients may want to know besides.
fn tips(full_name: &str) -> &'static [&'static str] {
    match full_name {
        "client|info"
        | "client|list"
        | "cluster|getkeysinslot"
        | "cluster|info"
        | "cluster|nodes"
        | "cluster|shards"
        | "cluster|slots"
        | "dump"
        | "hrandfield"
        | "hscan"
        | "info"
        | "lastsave"
        | "memory|doctor"
        | "memory|malloc-stats"
        | "memory|stats"
        | "object|encoding"
        | "object|freq"
        | "object|idletime"
        | "object|refcount"
        | "pttl"
        | "randomkey"
        | "scan"
        | "spop"
        | "srandmember"
        | "sscan"
        | "time"
        | "ttl"
        | "xadd"
        | "xautoclaim"
        | "xclaim"
        | "xinfo|consumers"
        | "xpending"
        | "xtrim"
        | "zrandmember"
        | "zscan" => VARYING,
        "command" | "command|docs" | "command|info" | "command|list" | "hgetall" | "hkeys"
        | "hvals" | "keys" | "sdiff" | "sinter" | "smembers" | "sunion" => UNORDERED,
        "config|set" | "latency|reset" | "slowlog|reset" => EACH_NODE_OK,
        "latency|doctor" | "latency|graph" | "latency|history" | "latency|latest" => EACH_NODE,
        "function|list" => UNORDERED,
        "function|stats" => VARYING,
        "slowlog|get" => &["request_policy:all_nodes", "nondeterministic_output"],
        "slowlog|len" => {
            &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"]
        }
        _ => &[],
    }
}

/// A command's entry in `COMMAND`: ten fields since Redis 7.0.
pub(super) fn describe(spec: &Spec, name: &str, reply: &mut Reply<'_>) {
    let Keys { first, last, step } = spec.keys;
    reply.array(10);
    reply.bulk(name.as_bytes());
    reply.int(spec.arity.into());
    simple_set(spec.flag_names(), reply);
    reply.int(first.into());
    reply.int(last.into());
    reply.int(step.into());
    simple_set(spec.categories(), reply);
    let tips = tips(name);
    reply.set(tips.len());
    tips.iter().for_each(|tip| reply.bulk(tip.as_bytes()));
    let keys = key_specs(spec);
    reply.set(keys.len());
    keys.iter().for_each(|keys| describe_keys(keys, reply));
    reply.set(spec.subcommands().len());
    for sub in spec.subcommands() {
        describe(sub, &format!("{}|{}", spec.name, sub.name), reply);
    }
}

fn simple_set(names: impl Iterator<Item = &'static str>, reply: &mut Reply<'_>) {
    let names: Vec<&str> = names.collect();
    reply.set(names.len());
    for name in names {
        reply.simple(name);
    }
}

fn describe_keys(spec: &KeySpec, reply: &mut Reply<'_>) {
    let noted = !spec.note.is_empty();
    reply.map(3 + usize::from(noted));
    if noted {
        reply.bulk(b"notes");
        reply.bulk(spec.note.as_bytes());
    }
    reply.bulk(b"flags");
    simple_set(spec.flags.iter().copied(), reply);
    let search = |reply: &mut Reply<'_>, label: &str, kind: &str, fields: &[(&str, KeyNumber)]| {
        reply.bulk(label.as_bytes());
        reply.map(2);
        reply.bulk(b"type");
        reply.bulk(kind.as_bytes());
        reply.bulk(b"spec");
        reply.map(fields.len());
        for (name, value) in fields {
            reply.bulk(name.as_bytes());
            match value {
                KeyNumber::Number(number) => reply.int((*number).into()),
                KeyNumber::Word(word) => reply.bulk(word.as_bytes()),
            }
        }
    };
    use KeyNumber::{Number, Word};
    let range = |last, step, limit| {
        [("lastkey", Number(last)), ("keystep", Number(step)), ("limit", Number(limit))]
    };
    match spec.place {
        KeyPlace::Words(Keys { first, last, step }) => {
            search(reply, "begin_search", "index", &[("index", Number(first))]);
            // Counted from the first key, unless it counts from the end.
            let last = if last < 0 { last } else { last - first };
            search(reply, "find_keys", "range", &range(last, step, 0));
        }
        KeyPlace::Counted(at) => {
            search(reply, "begin_search", "index", &[("index", Number(at))]);
            let fields =
                [("keynumidx", Number(0)), ("firstkey", Number(1)), ("keystep", Number(1))];
            search(reply, "find_keys", "keynum", &fields);
        }
        KeyPlace::Behind(word, from, run) => {
            let fields = [("keyword", Word(word)), ("startfrom", Number(from))];
            search(reply, "begin_search", "keyword", &fields);
            let (last, limit) = if run == KeyRun::One { (0, 0) } else { (-1, 2) };
            search(reply, "find_keys", "range", &range(last, 1, limit));
        }
        KeyPlace::Unknown => {
            search(reply, "begin_search", "unknown", &[]);
            search(reply, "find_keys", "unknown", &[]);
        }
    }
}

/// A value in the description of a run of keys.
enum KeyNumber {
    Number(i16),
    Word(&'static str),
}

/// Whether a `BITFIELD` has operations that only read and no others; what is none counts as other.
fn only_gets(argv: Argv<'_>) -> bool {
    let mut at = 2;
    while at < argv.len() {
        let (is, left) =
            (|name: &[u8]| argv.get(at).eq_ignore_ascii_case(name), argv.len() - at - 1);
        at += match () {
            () if is(b"get") && left >= 2 => 3,
            () if is(b"overflow") && left >= 1 => 2,
            () => return false,
        };
    }
    true
}

/// What a command does with its key, where that depends on its options.
fn narrowed(spec: &Spec, argv: Argv<'_>) -> Option<&'static [&'static str]> {
    match spec.name {
        "set" if argv.from(3).any(|word| word.eq_ignore_ascii_case(b"get")) => Some(CHANGE),
        "set" => Some(REPLACE),
        "bitfield" if only_gets(argv) => Some(READ),
        "bitfield" => Some(CHANGE),
        _ => None,
    }
}

/// What is done with a key's value, as access rules see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUse(u8);

impl KeyUse {
    /// Nothing: its type or its length is told, say.
    pub const NONE: KeyUse = KeyUse(0);
    /// Some of it is told or copied.
    pub const READ: KeyUse = KeyUse(1);
    /// It is changed.
    pub const WRITE: KeyUse = KeyUse(2);
    /// Both.
    pub const BOTH: KeyUse = KeyUse(3);

    /// This and another use.
    pub fn and(self, other: KeyUse) -> KeyUse {
        KeyUse(self.0 | other.0)
    }

    /// Whether it includes another use.
    #[inline]
    pub fn covers(self, other: KeyUse) -> bool {
        self.0 & other.0 == other.0
    }

    fn of(flags: &[&str]) -> KeyUse {
        flags.iter().fold(KeyUse::NONE, |all, flag| match *flag {
            "access" => all.and(KeyUse::READ),
            "insert" | "update" | "delete" => all.and(KeyUse::WRITE),
            _ => all,
        })
    }
}

/// The most that a command does with its first key, and with the others.
pub fn key_uses(spec: &Spec) -> (KeyUse, KeyUse) {
    let runs = key_specs(spec);
    let of = |run: Option<&KeySpec>| run.map_or(KeyUse::BOTH, |run| KeyUse::of(run.flags));
    (of(runs.first()), of(runs.last()))
}

/// What a request does with its first key, where that depends on its options.
pub fn narrowed_use(spec: &Spec, argv: Argv<'_>) -> Option<KeyUse> {
    narrowed(spec, argv).map(KeyUse::of)
}

/// Visits the keys that a request will lock, or declares for its script.
pub fn visit_keys(spec: &Spec, argv: Argv<'_>, visit: &mut dyn FnMut(&[u8])) {
    if let Some(callee) = spec.callee() {
        let count = callee.keys(argv.get(2), argv.len().saturating_sub(3)).unwrap_or(0);
        return argv.from(3).take(count).for_each(visit);
    }
    let Some((code, reach)) = spec.data().and_then(|data| Some((data.code, data.reach?))) else {
        return spec.keys.positions(argv.len()).for_each(|at| visit(argv.get(at)));
    };
    let mut batch = Batch::new();
    batch.push(OpHead::without_keys(code, PartitionId(0)), argv.from(1));
    reach(TableIndex::default(), batch.op(0).args, &mut |_, key| visit(key));
}

/// The part of a request that reads the values of keys which it does not name, if any does.
pub fn unnamed_keys(spec: &Spec, argv: Argv<'_>) -> Option<&'static str> {
    match (spec.doc.group, spec.name) {
        (CommandGroup::Cluster, "backup" | "image") => Some("A backup"),
        _ if spec.flags & SORTS != 0 => sort::roaming_option(argv),
        _ => None,
    }
}

/// The keys of a request and what is done with each.
fn keys_of<'a>(spec: &Spec, argv: Argv<'a>) -> Option<Vec<(&'a [u8], &'static [&'static str])>> {
    let flags = |flags| narrowed(spec, argv).unwrap_or(flags);
    let mut keys = Vec::new();
    for run in key_specs(spec) {
        match run.place {
            KeyPlace::Words(place) => {
                // To Redis, a run of keys without any is a mistake: `PFMERGE` may have no sources.
                place.positions(argv.len()).next()?;
                let argv = place.positions(argv.len()).map(|at| argv.get(at));
                keys.extend(argv.map(|key| (key, flags(run.flags))));
            }
            KeyPlace::Counted(at) => {
                let at = at as usize;
                let number = usize::try_from(parse_int(argv.get(at))?).ok()?;
                let number = (1..argv.len() - at).contains(&number).then_some(number)?;
                keys.extend(argv.from(at + 1).take(number).map(|key| (key, flags(run.flags))));
            }
            KeyPlace::Behind(word, from, run_of) => {
                let is_it = |at: &usize| argv.get(*at).eq_ignore_ascii_case(word.as_bytes());
                let behind = (from as usize..argv.len()).find(is_it).map(|at| at + 1);
                let first = behind.filter(|first| *first < argv.len());
                // Streams have to be there; a key to store to need not.
                if first.is_none() && matches!(run_of, KeyRun::HalfOfAll) {
                    return None;
                }
                let number = |first| match run_of {
                    KeyRun::One => 1,
                    KeyRun::HalfOfAll => (argv.len() - first) / 2,
                };
                keys.extend(first.into_iter().flat_map(|first| {
                    argv.from(first).take(number(first)).map(|key| (key, flags(run.flags)))
                }));
            }
            // The last of several STOREs counts.
            KeyPlace::Unknown if run.note == STORE => {
                let mut stores = (2..argv.len().saturating_sub(1))
                    .filter(|at| argv.get(*at).eq_ignore_ascii_case(b"store"));
                keys.extend(stores.next_back().map(|at| (argv.get(at + 1), run.flags)));
            }
            KeyPlace::Unknown => {}
        }
    }
    Some(keys)
}

pub(super) fn getkeys(_: &mut Client, _: &Facts, argv: Argv<'_>, reply: &mut Reply<'_>) -> Then {
    let argv = argv.tail(2);
    if let Some(keys) = keys_asked(argv, reply) {
        reply.array(keys.len());
        keys.iter().for_each(|(key, _)| reply.bulk(key));
    }
    Then::Continue
}

pub(super) fn getkeysandflags(
    _: &mut Client,
    _: &Facts,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Then {
    let argv = argv.tail(2);
    if let Some(keys) = keys_asked(argv, reply) {
        reply.array(keys.len());
        for (key, flags) in keys {
            reply.array(2);
            reply.bulk(key);
            simple_set(flags.iter().copied(), reply);
        }
    }
    Then::Continue
}

/// The keys of a request, and what is done with each; one that has none is answered.
fn keys_asked<'a>(
    argv: Argv<'a>,
    reply: &mut Reply<'_>,
) -> Option<Vec<(&'a [u8], &'static [&'static str])>> {
    match spec::find(argv) {
        None => reply.error("ERR Invalid command specified"),
        Some(spec) if key_specs(spec).is_empty() => {
            reply.error("ERR The command has no key arguments");
        }
        Some(spec) if !spec.admits(argv.len()) => {
            reply.error("ERR Invalid number of arguments specified for command");
        }
        Some(spec) => {
            let keys = keys_of(spec, argv).or_else(|| spec.callee().map(|_| Vec::new()));
            if keys.is_none() {
                reply.error("ERR Invalid arguments specified for command");
            }
            return keys;
        }
    }
    None
}
