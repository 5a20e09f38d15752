//! The command table, with one [`Spec`] per command, and the state machine that dispatches on it.
//!
//! Each command group, such as lists, defines its own specs. This module joins the groups and looks
//! up specs by name or by opcode, a command's number in the log. Operations that wrap other
//! commands, such as a script's logged writes ([`effects`]), need that lookup and are submodules.
//!
//! Both indexes are built at compile time, so a duplicate top-level name or opcode is a compile
//! error.

pub mod effects;
pub(crate) mod guarded;
mod machine;
mod name;
pub mod standby;

pub use super::command::*;
pub use super::key_spec::{KEY, Keys};

use self::name::{FoldedName, NameRow};
use super::argv::Argv;
use super::audit::AuditedAction;
use super::{
    acl, admin, bits, blocking, bloom, catalog, cluster, connection, diagnostics, dump, eventual,
    fence, geo, hashes, hyperloglog, iteration, json, keys, lcs, lists, migrate, object,
    persistence, pubsub, rename, scripts, search, server, sets, sort, sorted_sets, streams,
    strings, waits, watch,
};
use quorate_base::ids::TableIndex;
use quorate_batch::OpCode;

/// The specs of all client commands, one slice per module. If two names collide in the name index,
/// the later one needs a second probe, so add rare commands at the end.
const GROUPS: &[&[Spec]] = &[
    connection::COMMANDS,
    server::COMMANDS,
    admin::COMMANDS,
    cluster::COMMANDS,
    diagnostics::COMMANDS,
    keys::COMMANDS,
    iteration::COMMANDS,
    rename::COMMANDS,
    object::COMMANDS,
    dump::COMMANDS,
    migrate::COMMANDS,
    persistence::COMMANDS,
    sort::COMMANDS,
    strings::COMMANDS,
    eventual::COMMANDS,
    lcs::COMMANDS,
    bits::COMMANDS,
    hashes::COMMANDS,
    lists::COMMANDS,
    sets::COMMANDS,
    sorted_sets::COMMANDS,
    streams::COMMANDS,
    hyperloglog::COMMANDS,
    geo::COMMANDS,
    watch::COMMANDS,
    blocking::COMMANDS,
    pubsub::COMMANDS,
    scripts::COMMANDS,
    acl::COMMANDS,
    fence::COMMANDS,
    json::COMMANDS,
    bloom::COMMANDS,
    search::COMMANDS,
];

/// The specs of internal operations, which clients cannot call by name.
const OPERATIONS: &[&[Spec]] = &[
    standby::OPERATIONS,
    scripts::OPERATIONS,
    crate::seal::OPERATIONS,
    crate::archive::OPERATIONS,
    crate::receipts::OPERATIONS,
    effects::OPERATIONS,
    catalog::OPERATIONS,
    waits::OPERATIONS,
    guarded::OPERATIONS,
    eventual::OPERATIONS,
    sorted_sets::OPERATIONS,
    json::OPERATIONS,
    search::OPERATIONS,
];

/// Returns all top-level commands, group by group.
pub fn all() -> impl Iterator<Item = &'static Spec> {
    ROWS.iter().copied()
}

/// Looks up a command by name, ignoring case.
#[inline]
pub fn lookup(name: &[u8]) -> Option<&'static Spec> {
    let folded = FoldedName::of(name);
    let mut place = folded.slot();
    loop {
        let row = NAMES.get(usize::from(BY_NAME[place]).wrapping_sub(1))?;
        if row.folded == folded && (row.is_exact || row.matches(name)) {
            return Some(row.spec);
        }
        place = (place + 1) % NAME_SLOTS;
    }
}

/// Returns the spec of a request's command or subcommand, or `None` if the name is unknown. Unlike
/// `resolve`, this does not check the arity and writes no error.
#[inline]
pub fn find(argv: Argv<'_>) -> Option<&'static Spec> {
    let spec = lookup(argv.name())?;
    if spec.subcommands().is_empty() || argv.len() == 1 {
        return Some(spec);
    }
    spec.subcommands().iter().find(|sub| sub.name.as_bytes().eq_ignore_ascii_case(argv.get(1)))
}

/// The state machine that runs Redis commands in a partition. Some operations, such as a
/// script's effect, contain another one, so their handlers call it in turn.
#[derive(Debug)]
pub struct Redis;

/// Looks up an operation by opcode.
#[inline]
pub fn by_code(code: OpCode) -> Option<(&'static Spec, &'static Data)> {
    let (spec, data) = BY_CODE.get(usize::from(code.0))?.as_ref()?;
    Some((spec, data))
}

/// The properties of an operation that a Bucket checks each time, in a table that stays in the
/// cache.
#[derive(Clone, Copy)]
struct Traits {
    flags: Flags,
    is_on_collection: bool,
    grows: bool,
    is_metered: bool,
    /// Whether a write with few and short arguments can need much memory.
    may_be_heavy: bool,
}

/// Returns the traits of an operation. An unknown opcode counts as a write, which the log orders.
#[inline(always)]
fn traits_of(code: OpCode) -> Traits {
    const UNKNOWN: Traits = Traits {
        flags: WRITE,
        is_on_collection: false,
        grows: false,
        is_metered: false,
        may_be_heavy: false,
    };
    static TRAITS: [Traits; CODES] = {
        let mut traits = [UNKNOWN; CODES];
        let mut code = 0;
        while code < CODES {
            if let Some(spec @ Spec { flags, doc, .. }) = BY_CODE_CONST[code] {
                let is_on_collection = doc.group.is_collection();
                let is_wrapper = matches!(
                    OpCode(code as u16),
                    crate::codes::EFFECT | crate::codes::GROWING_EFFECT | crate::codes::GUARDED
                );
                let is_internal = spec.is_internal() || *flags & ADMIN != 0;
                let pops_one = *flags & (BLOCKING | MOVABLE_KEYS) == BLOCKING;
                traits[code] = Traits {
                    flags: *flags,
                    is_on_collection,
                    grows: spec.adds_data() || *flags & MOVES_VALUE != 0,
                    is_metered: is_wrapper
                        || *flags & DENYOOM != 0
                        || *flags & (READONLY | WRITE) != 0 && !is_internal,
                    may_be_heavy: is_wrapper
                        || *flags & (SCANS_VALUES | GROWS_VALUES | COPIES_VALUE) != 0
                        || *flags & RETURNS_VALUES != 0 && is_on_collection && !pops_one,
                };
            }
            code += 1;
        }
        traits
    };
    TRAITS.get(usize::from(code.0)).copied().unwrap_or(UNKNOWN)
}

/// Returns a command's full name, such as `config|get` for a subcommand.
pub fn full_name(spec: &Spec) -> String {
    if lookup(spec.name.as_bytes()).is_some_and(|command| std::ptr::eq(command, spec)) {
        return spec.name.to_owned();
    }
    let within = |row: &&&Spec| row.subcommands().iter().any(|sub| std::ptr::eq(sub, spec));
    match ROWS.iter().find(within) {
        Some(container) => format!("{}|{}", container.name, spec.name),
        None => spec.name.to_owned(),
    }
}

/// Returns what the audit log records about a request, if anything. `table` is the selected one.
pub fn audited(spec: &Spec, argv: Argv<'_>, table: TableIndex) -> Vec<AuditedAction> {
    let targets = spec.audit.map(|targets| targets(argv, table)).unwrap_or_default();
    targets.iter().map(|target| AuditedAction::new(full_name(spec), target)).collect()
}

/// Returns whether a request of `len` arguments for the command `name` begins with a key.
pub fn begins_with_key(name: &[u8], len: usize) -> bool {
    lookup(name)
        .is_some_and(|spec| spec.data().is_some() && spec.keys.positions(len).next() == Some(1))
}

const ROWS_LEN: usize = {
    let (mut group, mut len) = (0, 0);
    while group < GROUPS.len() {
        len += GROUPS[group].len();
        group += 1;
    }
    len
};

pub(crate) static TABLE: CommandTable = CommandTable { all: &ROWS, lookup, find, full_name };

static ROWS: [&Spec; ROWS_LEN] = ROWS_CONST;

const ROWS_CONST: [&Spec; ROWS_LEN] = {
    let mut rows = [&GROUPS[0][0]; ROWS_LEN];
    let (mut group, mut at) = (0, 0);
    while group < GROUPS.len() {
        let mut row = 0;
        while row < GROUPS[group].len() {
            rows[at] = &GROUPS[group][row];
            row += 1;
            at += 1;
        }
        group += 1;
    }
    rows
};

/// The number of slots in the name index. There are at least four per name, so most hits and misses
/// need only one probe.
const NAME_SLOTS: usize = 2048;

/// The name index, an open-addressing hash table. A slot holds an index into `NAMES` plus one, or 0
/// if it is empty.
static BY_NAME: [u16; NAME_SLOTS] = {
    assert!(ROWS_LEN * 4 <= NAME_SLOTS, "the command name index is too full: increase NAME_SLOTS");
    let mut index = [0; NAME_SLOTS];
    let mut row = 0;
    while row < ROWS_LEN {
        let name = ROWS_CONST[row].name.as_bytes();
        let mut place = FoldedName::of(name).slot();
        while index[place] != 0 {
            let other = ROWS_CONST[index[place] as usize - 1].name.as_bytes();
            assert!(!same(name, other), "duplicate command name");
            place = (place + 1) % NAME_SLOTS;
        }
        index[place] = row as u16 + 1;
        row += 1;
    }
    index
};

/// The rows of the command table, prepared for [`lookup`].
static NAMES: [NameRow; ROWS_LEN] = {
    let mut names = [NameRow::of(ROWS_CONST[0]); ROWS_LEN];
    let mut row = 0;
    while row < ROWS_LEN {
        names[row] = NameRow::of(ROWS_CONST[row]);
        row += 1;
    }
    names
};

/// The exclusive upper bound on opcodes.
pub const CODES: usize = 512;

/// The spec of each opcode, including subcommands and internal operations.
static BY_CODE: [Option<(&Spec, Data)>; CODES] = {
    let mut index = [None; CODES];
    let mut code = 0;
    while code < CODES {
        if let Some(spec) = BY_CODE_CONST[code]
            && let Some(data) = spec.operation()
        {
            index[code] = Some((spec, data));
        }
        code += 1;
    }
    index
};

const BY_CODE_CONST: [Option<&Spec>; CODES] = {
    let mut index = [None; CODES];
    let mut row = 0;
    while row < ROWS_LEN {
        index_code(&mut index, ROWS_CONST[row]);
        if let Run::Container { subcommands, .. } = &ROWS_CONST[row].run {
            let mut sub = 0;
            while sub < subcommands.len() {
                index_code(&mut index, &subcommands[sub]);
                sub += 1;
            }
        }
        row += 1;
    }
    let mut group = 0;
    while group < OPERATIONS.len() {
        let mut row = 0;
        while row < OPERATIONS[group].len() {
            index_code(&mut index, &OPERATIONS[group][row]);
            row += 1;
        }
        group += 1;
    }
    index
};

/// Looks up the spec of an opcode at compile time.
const fn spec_of(code: usize) -> Option<&'static Spec> {
    BY_CODE_CONST[code]
}

const fn index_code(index: &mut [Option<&'static Spec>; CODES], spec: &'static Spec) {
    if let Some(data) = spec.operation() {
        let code = data.code.0 as usize;
        assert!(code > 0 && code < CODES, "a command's code is out of range");
        assert!(index[code].is_none(), "duplicate command code");
        index[code] = Some(spec);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_spec::KEYS;
    use crate::key_spec::NO_KEYS;
    use crate::key_spec::PAIRS;

    #[test]
    fn every_spec_is_found_by_name_and_code() {
        for spec in all() {
            let capitals = spec.name.to_ascii_uppercase();
            for name in [spec.name, &capitals] {
                assert!(std::ptr::eq(lookup(name.as_bytes()).unwrap(), spec), "{name}");
            }
            if let Some(data) = spec.data() {
                assert!(std::ptr::eq(by_code(data.code).unwrap().0, spec), "{}", spec.name);
            }
        }
        // The inputs with control characters match command names once the ASCII lower-case bit is
        // set.
        for name in ["", "g", "gett", "get ", "mse\u{14}", "nosuchcommand", "\u{07}et", "G\u{05}T"]
        {
            assert!(lookup(name.as_bytes()).is_none(), "{name}");
        }
        assert!(by_code(OpCode(0)).is_none());
        assert!(by_code(OpCode(u16::MAX)).is_none());
    }

    #[test]
    fn name_with_one_changed_byte_matches_only_if_it_differs_in_case() {
        for spec in all() {
            for (at, byte) in (0..spec.name.len()).flat_map(|at| (0..=255).map(move |b| (at, b))) {
                let mut name = spec.name.as_bytes().to_vec();
                name[at] = byte;
                let is_found = lookup(&name).is_some_and(|found| std::ptr::eq(found, spec));
                assert_eq!(is_found, spec.name.as_bytes().eq_ignore_ascii_case(&name), "{name:?}");
            }
        }
    }

    #[test]
    fn specs_are_consistent() {
        for spec in all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands())) {
            let name = spec.name;
            assert!(!spec.doc.summary.is_empty() && spec.doc.summary.ends_with('.'), "{name}");
            assert!(!spec.doc.since.is_empty() && !spec.doc.complexity.is_empty(), "{name}");
            assert_eq!(name, name.to_ascii_lowercase());
            assert_ne!(spec.arity, 0, "{name}");
            let Some(data) = spec.data() else {
                // Shard channels are declared as keys so that cluster clients can route by them.
                let names_shards = spec.flags & PUBSUB != 0;
                assert!(
                    spec.keys == NO_KEYS || names_shards || name == "migrate",
                    "{name} has keys but is not a data command"
                );
                continue;
            };
            assert_eq!(
                (spec.flags & WRITE != 0) as u8 + (spec.flags & READONLY != 0) as u8,
                u8::from(name != "watch"),
                "{name} must be a read or a write"
            );
            match data.split {
                Split::Single | Split::Quorum => assert_eq!(spec.keys.count(9), 1, "{name}"),
                // The effects of a write are recorded per key, without any arguments after the last key's.
                Split::PerKey(_) => {
                    assert!(
                        spec.keys.last == -1 || spec.keys.last < 0 && !spec.has(WRITE),
                        "{name}"
                    );
                }
                Split::Gather => {
                    assert!(spec.keys.count(9) > 0 || data.visit_keys.is_some(), "{name}");
                }
                Split::Streams => assert!(data.visit_keys.is_some(), "{name}"),
                Split::Slot
                | Split::Partition
                | Split::Scan
                | Split::Iterate
                | Split::Search
                | Split::AllPartitions { .. } => {
                    assert_eq!(spec.keys, NO_KEYS, "{name}");
                }
            }
        }
    }

    #[test]
    fn opcodes_are_stable() {
        let mut codes: Vec<(u16, String)> = Vec::new();
        for spec in all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands())) {
            if let Some(data) = spec.operation() {
                codes.push((data.code.0, full_name(spec)));
            }
        }
        let own = OPERATIONS.iter().copied().flatten();
        let own = own.filter_map(|spec| Some((spec, spec.operation()?)));
        codes.extend(own.map(|(spec, data)| (data.code.0, spec.name.to_owned())));
        codes.sort_unstable();
        let now: String = codes.iter().map(|(code, name)| format!("{code} {name}\n")).collect();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/codes.txt");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            std::fs::write(path, &now).unwrap();
        }
        let known = std::fs::read_to_string(path).unwrap();
        assert_eq!(
            now, known,
            "codes.txt is append-only: its codes are stored in batches and logs"
        );
    }

    #[test]
    fn key_positions_match_redis() {
        let positions = |keys: Keys, len| keys.positions(len).collect::<Vec<_>>();
        assert!(positions(NO_KEYS, 3).is_empty());
        assert_eq!(positions(KEY, 3), [1]);
        assert!(positions(KEY, 1).is_empty());
        assert_eq!(positions(KEYS, 4), [1, 2, 3]);
        assert!(positions(KEYS, 1).is_empty());
        assert_eq!(positions(PAIRS, 5), [1, 3]);
        assert_eq!(positions(Keys { first: 2, last: -2, step: 1 }, 5), [2, 3]);
    }
}
