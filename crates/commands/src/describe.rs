//! Command metadata for `COMMAND INFO`, `COMMAND GETKEYS` and `COMMAND GETKEYSANDFLAGS`, including
//! Redis 7's key specifications.
//!
//! Proxies and clients use the key specifications for routing and authorisation, so they follow
//! Redis's. So do the command tips, but no tip makes a proxy spread a command over the shards. On
//! its ordinary client port, any node serves all keys.

use super::argv::Argv;
use super::command::{READONLY, SessionCall, Spec};
use super::error::CommandResult;
use super::key_spec;
use super::key_spec::{ALTER, KeyPosition, KeySpec, Keys, KeywordKeys, NO_KEYS, READ, STORE, TAKE};
use super::reply::Reply;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpHead};
use quorate_store::number::parse_int;

/// Returns a command's key specifications, with the defaults filled in.
fn key_specs(spec: &Spec) -> Vec<KeySpec> {
    let default = [key_spec::all(if spec.flags & READONLY != 0 { READ } else { ALTER })];
    let listed =
        if spec.key_specs.is_empty() && spec.keys != NO_KEYS { &default } else { spec.key_specs };
    let resolve = |one: &KeySpec| match one.place {
        KeyPosition::Range(NO_KEYS) => KeySpec { place: KeyPosition::Range(spec.keys), ..*one },
        _ => *one,
    };
    listed.iter().map(resolve).collect()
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
    let tips = spec.tips;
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

/// Returns the key flags of a request if they depend on its options, as for `SET` and `BITFIELD`.
fn narrowed(spec: &Spec, argv: Argv<'_>) -> Option<&'static [&'static str]> {
    spec.key_flags.map(|flags| flags(argv))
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
    if let Some(keys) = spec.request_keys {
        return keys(argv).into_iter().for_each(visit);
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
    spec.unnamed_keys?(argv)
}

/// Returns the keys of a request with their flags, or `None` if the arguments are invalid.
fn keys_of<'a>(spec: &Spec, argv: Argv<'a>) -> Option<Vec<(&'a [u8], &'static [&'static str])>> {
    if let Some(keys) = spec.request_keys {
        return Some(keys(argv).into_iter().map(|key| (key, TAKE)).collect());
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
