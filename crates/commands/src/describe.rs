//! Command metadata for `COMMAND INFO`, `COMMAND GETKEYS` and `COMMAND GETKEYSANDFLAGS`, including
//! Redis 7's key specifications.
//!
//! Proxies and clients use the key specifications for routing and authorisation, so they match
//! Redis's exactly. The command tips also match, except for tips that make a proxy query every
//! shard and aggregate the replies. These are omitted because any Quorate node replies for the
//! whole cluster.

use super::argv::Argv;
use super::command::{
    CommandGroup, Keys, MOVABLE_KEYS, NO_KEYS, READONLY, SORTS, SessionCall, Spec,
};
use super::error::CommandResult;
use super::reply::Reply;
use super::{migrate, sort, strings};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpHead};
use quorate_store::number::parse_int;

/// A key specification: the position of a group of keys among the arguments, and how the command
/// accesses them.
#[derive(Clone, Copy)]
struct KeySpec {
    /// The `notes` field, copied from Redis. Empty if there is none.
    note: &'static str,
    flags: &'static [&'static str],
    place: KeyPosition,
}

/// The position of a group of keys among a command's arguments.
#[derive(Clone, Copy)]
enum KeyPosition {
    /// The keys are at fixed argument positions.
    Range(Keys),
    /// The keys follow a `numkeys` argument at the first index, and are the second number apart.
    Counted(i16, i16),
    /// The keys follow a keyword, which is searched for from the given index. They are either one
    /// argument, the first half of the remaining arguments, or all of them.
    AfterKeyword(&'static str, i16, KeywordKeys),
    /// The position cannot be determined without command-specific parsing.
    Unknown,
}

/// The number of keys that follow a keyword.
#[derive(Clone, Copy, PartialEq)]
enum KeywordKeys {
    One,
    HalfOfAll,
    All,
}

// Key specification flags, from an existence check (`METADATA_READ`) to access that depends on the
// arguments (`VARIES`).
const METADATA_READ: &[&str] = &["RO"];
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

/// Returns a command's key specifications.
fn key_specs(spec: &Spec) -> Vec<KeySpec> {
    let all = |flags| KeySpec { note: "", flags, place: KeyPosition::Range(spec.keys) };
    let noted = |note, flags| vec![KeySpec { note, ..all(flags) }];
    let at = |flags, first: i16, last: i16| KeySpec {
        note: "",
        flags,
        place: KeyPosition::Range(Keys { first, last, step: 1 }),
    };
    let counted = |flags, at| KeySpec { note: "", flags, place: KeyPosition::Counted(at, 1) };
    let behind = |flags, arg, from, run| KeySpec {
        note: "",
        flags,
        place: KeyPosition::AfterKeyword(arg, from, run),
    };
    let unknown = |note, flags| KeySpec { note, flags, place: KeyPosition::Unknown };
    match spec.name {
        "sintercard" | "zintercard" | "zinter" | "zunion" | "zdiff" => vec![counted(READ, 1)],
        "msetex" => vec![KeySpec { place: KeyPosition::Counted(1, 2), ..all(REPLACE) }],
        "lmpop" | "zmpop" => vec![counted(TAKE, 1)],
        "blmpop" | "bzmpop" => vec![counted(TAKE, 2)],
        "xread" => vec![behind(READ, "STREAMS", 1, KeywordKeys::HalfOfAll)],
        "xreadgroup" => vec![behind(READ, "STREAMS", 4, KeywordKeys::HalfOfAll)],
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
            let store = |arg| behind(REPLACE, arg, from, KeywordKeys::One);
            vec![at(READ, 1, 1), store("STORE"), store("STOREDIST")]
        }
        "hstrlen" | "llen" | "scard" | "xlen" | "zcard" | "hlen" | "hexists" | "sismember" => {
            vec![all(METADATA_READ)]
        }
        "hdel" | "lrem" | "ltrim" | "srem" | "zrem" | "zremrangebyscore" | "zremrangebyrank"
        | "zremrangebylex" | "xautoclaim" | "xtrim" | "xdel" | "xdelex" | "destroy"
        | "delconsumer" => {
            vec![all(CUT)]
        }
        "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" | "blpop" | "brpop" | "bzpopmin"
        | "bzpopmax" => vec![all(TAKE)],
        "lmove" | "rpoplpush" | "smove" | "blmove" | "brpoplpush" => {
            vec![at(TAKE, 1, 1), at(EXTEND, 2, 2)]
        }
        "migrate" => {
            let incomplete = &["RW", "access", "delete", "incomplete"];
            vec![all(TAKE), behind(incomplete, "KEYS", -2, KeywordKeys::All)]
        }
        "xackdel" => vec![all(&["RW", "update", "delete"])],
        "delex" => vec![all(&["RW", "delete", "variable_flags"])],
        "sinterstore" | "sdiffstore" | "sunionstore" => vec![at(REPLACE, 1, 1), at(READ, 2, -1)],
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
        | "idletime" | "refcount" => vec![all(METADATA_READ)],
        "del" | "unlink" | "delifeq" => vec![all(REMOVE)],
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

/// Returns a command's tips, which are hints for proxies and clients about routing and determinism.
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
        | "migrate"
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

/// Writes a command's entry in the `COMMAND` reply, which has ten fields since Redis 7.0.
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
    let search =
        |reply: &mut Reply<'_>, label: &str, kind: &str, fields: &[(&str, KeySpecValue)]| {
            reply.bulk(label.as_bytes());
            reply.map(2);
            reply.bulk(b"type");
            reply.bulk(kind.as_bytes());
            reply.bulk(b"spec");
            reply.map(fields.len());
            for (name, value) in fields {
                reply.bulk(name.as_bytes());
                match value {
                    KeySpecValue::Number(number) => reply.int((*number).into()),
                    KeySpecValue::Word(arg) => reply.bulk(arg.as_bytes()),
                }
            }
        };
    use KeySpecValue::{Number, Word};
    let range = |last, step, limit| {
        [("lastkey", Number(last)), ("keystep", Number(step)), ("limit", Number(limit))]
    };
    match spec.place {
        KeyPosition::Range(Keys { first, last, step }) => {
            search(reply, "begin_search", "index", &[("index", Number(first))]);
            // `lastkey` is relative to the first key, unless it is negative and counts from the
            // end.
            let last = if last < 0 { last } else { last - first };
            search(reply, "find_keys", "range", &range(last, step, 0));
        }
        KeyPosition::Counted(at, step) => {
            search(reply, "begin_search", "index", &[("index", Number(at))]);
            let fields =
                [("keynumidx", Number(0)), ("firstkey", Number(1)), ("keystep", Number(step))];
            search(reply, "find_keys", "keynum", &fields);
        }
        KeyPosition::AfterKeyword(arg, from, run) => {
            let fields = [("keyword", Word(arg)), ("startfrom", Number(from))];
            search(reply, "begin_search", "keyword", &fields);
            let (last, limit) = match run {
                KeywordKeys::One => (0, 0),
                KeywordKeys::HalfOfAll => (-1, 2),
                KeywordKeys::All => (-1, 0),
            };
            search(reply, "find_keys", "range", &range(last, 1, limit));
        }
        KeyPosition::Unknown => {
            search(reply, "begin_search", "unknown", &[]);
            search(reply, "find_keys", "unknown", &[]);
        }
    }
}

/// A field value in the reply for a key specification.
enum KeySpecValue {
    Number(i16),
    Word(&'static str),
}

/// Returns whether a `BITFIELD` request is read-only. An invalid subcommand counts as a write.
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

/// Returns the key flags of a request if they depend on its options, as for `SET` and `BITFIELD`.
fn narrowed(spec: &Spec, argv: Argv<'_>) -> Option<&'static [&'static str]> {
    match spec.name {
        "set" if argv.from(3).any(|arg| arg.eq_ignore_ascii_case(b"get")) => Some(CHANGE),
        "set" if argv.from(3).any(strings::is_comparison) => Some(ALTER),
        "set" => Some(REPLACE),
        "delex" => Some(if argv.from(2).any(strings::is_comparison) { CUT } else { REMOVE }),
        "bitfield" if only_gets(argv) => Some(READ),
        "bitfield" => Some(CHANGE),
        _ => None,
    }
}

/// The ACL permissions that a command needs on a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUse(u8);

impl KeyUse {
    /// No permission. The command reads only metadata, such as the type or length.
    pub const NONE: KeyUse = KeyUse(0);
    /// The command returns or copies data from the value.
    pub const READ: KeyUse = KeyUse(1);
    /// The command modifies the value.
    pub const WRITE: KeyUse = KeyUse(2);
    /// The command both reads and modifies the value.
    pub const BOTH: KeyUse = KeyUse(3);

    /// Returns the union of both permission sets.
    pub fn and(self, other: KeyUse) -> KeyUse {
        KeyUse(self.0 | other.0)
    }

    /// Returns whether `self` includes all permissions of `other`.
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

/// Returns the maximum ACL permissions that a command can need on its first key and on its
/// remaining keys.
pub fn key_uses(spec: &Spec) -> (KeyUse, KeyUse) {
    let runs = key_specs(spec);
    let of = |run: Option<&KeySpec>| run.map_or(KeyUse::BOTH, |run| KeyUse::of(run.flags));
    (of(runs.first()), of(runs.last()))
}

/// Returns the ACL permissions that a request needs on its key if they depend on its options, as
/// for `SET`. Returns `None` for other commands.
pub fn narrowed_use(spec: &Spec, argv: Argv<'_>) -> Option<KeyUse> {
    narrowed(spec, argv).map(KeyUse::of)
}

/// Visits the keys that a request will lock, or that it declares for a script.
pub fn visit_keys(spec: &Spec, argv: Argv<'_>, visit: &mut dyn FnMut(&[u8])) {
    if let Some(callee) = spec.callee() {
        let count = callee.keys(argv.get(2), argv.len().saturating_sub(3)).unwrap_or(0);
        return argv.from(3).take(count).for_each(visit);
    }
    if spec.flags & MOVABLE_KEYS != 0 && spec.name == "migrate" {
        return migrate::keys(argv).for_each(visit);
    }
    let Some((code, reach)) = spec.data().and_then(|data| Some((data.code, data.visit_keys?)))
    else {
        return spec.keys.positions(argv.len()).for_each(|at| visit(argv.get(at)));
    };
    let mut batch = Batch::new();
    batch.push(OpHead::without_keys(code, PartitionId(0)), argv.from(1));
    reach(TableIndex::default(), batch.op(0).args, &mut |_, key| visit(key));
}

/// Returns the name of the option or feature through which a request reads keys that are not in its
/// arguments, such as a `SORT` pattern or a backup. Returns `None` if there is none. ACL checks
/// allow such a request only if the user may read all keys.
pub fn unnamed_keys(spec: &Spec, argv: Argv<'_>) -> Option<&'static str> {
    match (spec.doc.group, spec.name) {
        (CommandGroup::Cluster, "backup" | "image") => Some("A backup"),
        (CommandGroup::Server, "sync") => Some("An export"),
        _ if spec.flags & SORTS != 0 => sort::dynamic_key_option(argv),
        _ => None,
    }
}

/// Returns the keys of a request with their flags, or `None` if the arguments are invalid.
fn keys_of<'a>(spec: &Spec, argv: Argv<'a>) -> Option<Vec<(&'a [u8], &'static [&'static str])>> {
    if spec.name == "migrate" {
        return Some(migrate::keys(argv).map(|key| (key, TAKE)).collect());
    }
    let flags = |flags| narrowed(spec, argv).unwrap_or(flags);
    let mut keys = Vec::new();
    for run in key_specs(spec) {
        match run.place {
            KeyPosition::Range(place) => {
                let argv = place.positions(argv.len()).map(|at| argv.get(at));
                keys.extend(argv.map(|key| (key, flags(run.flags))));
            }
            KeyPosition::Counted(at, step) => {
                let number = usize::try_from(parse_int(argv.get(at as usize))?).ok()?;
                let found = || argv.from(at as usize + 1).step_by(step as usize);
                let number = (1..=found().count()).contains(&number).then_some(number)?;
                keys.extend(found().take(number).map(|key| (key, flags(run.flags))));
            }
            KeyPosition::AfterKeyword(arg, from, run_of) => {
                let is_it = |at: &usize| argv.get(*at).eq_ignore_ascii_case(arg.as_bytes());
                let behind = (from as usize..argv.len()).find(is_it).map(|at| at + 1);
                let first = behind.filter(|first| *first < argv.len());
                // `STREAMS` is mandatory, but `STORE` and `STOREDIST` are optional.
                if first.is_none() && matches!(run_of, KeywordKeys::HalfOfAll) {
                    return None;
                }
                let number = |first| match run_of {
                    KeywordKeys::One => 1,
                    KeywordKeys::HalfOfAll => (argv.len() - first) / 2,
                    KeywordKeys::All => argv.len() - first,
                };
                keys.extend(first.into_iter().flat_map(|first| {
                    argv.from(first).take(number(first)).map(|key| (key, flags(run.flags)))
                }));
            }
            // If `STORE` is repeated, the last one applies.
            KeyPosition::Unknown if run.note == STORE => {
                let mut stores = (2..argv.len().saturating_sub(1))
                    .filter(|at| argv.get(*at).eq_ignore_ascii_case(b"store"));
                keys.extend(stores.next_back().map(|at| (argv.get(at + 1), run.flags)));
            }
            KeyPosition::Unknown => {}
        }
    }
    Some(keys)
}

pub(super) fn getkeys(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let keys = inner_keys(&call)?;
    reply.array(keys.len());
    keys.iter().for_each(|(key, _)| reply.bulk(key));
    Ok(())
}

pub(super) fn getkeysandflags(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let keys = inner_keys(&call)?;
    reply.array(keys.len());
    for (key, flags) in keys {
        reply.array(2);
        reply.bulk(key);
        simple_set(flags.iter().copied(), reply);
    }
    Ok(())
}

/// Returns the keys of the request inside `COMMAND GETKEYS`, with their flags. Fails if the request
/// is invalid or the command takes no keys.
fn inner_keys<'a>(
    call: &SessionCall<'a>,
) -> CommandResult<Vec<(&'a [u8], &'static [&'static str])>> {
    let argv = call.argv.tail(2);
    let spec = (call.commands.find)(argv).ok_or("ERR Invalid command specified")?;
    if key_specs(spec).is_empty() {
        return Err("ERR The command has no key arguments".into());
    }
    if !spec.accepts_arity(argv.len()) {
        return Err("ERR Invalid number of arguments specified for command".into());
    }
    let keys = keys_of(spec, argv).or_else(|| spec.callee().map(|_| Vec::new()));
    Ok(keys.ok_or("ERR Invalid arguments specified for command")?)
}
