//! An index of the command table for ACL rules. It numbers each command, and maps names and
//! categories to command sets.

use quorate_commands::describe::{KeyUse, key_uses};
use quorate_commands::spec::{self, CODES, KEY, Run, Spec};
use quorate_commands::unsupported;
use quorate_store::value::ValueType;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The categories of Redis without modules, in the order of `ACL CAT`.
#[rustfmt::skip]
const CATEGORIES: [&str; 21] = [
    "keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap", "hyperloglog", "geo",
    "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous", "connection", "transaction", "scripting",
];

/// Returns the names of all categories, without their `@`.
pub(super) fn categories() -> impl Iterator<Item = &'static str> {
    let of_types = ValueType::ALL.iter().map(|kind| &kind.info().category[1..]);
    CATEGORIES
        .into_iter()
        .chain(of_types.filter(|name| !CATEGORIES.contains(name)))
        .chain(["search"])
}

/// All commands of Redis 7.4, one per line as a group and a name. Rules written for Redis may refer
/// to any of them, even if unimplemented here.
const REDIS_COMMANDS: &str = include_str!("redis-commands.txt");

/// The size of the command number space. A data command's number is its code, and other commands
/// are numbered after all codes.
const NUMBERS: usize = CODES + 256;

/// A bitset of command numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CommandSet([u64; NUMBERS / 64]);

impl CommandSet {
    pub(super) const ALL: CommandSet = CommandSet([u64::MAX; NUMBERS / 64]);

    #[inline]
    pub(super) fn has(&self, number: usize) -> bool {
        self.0.get(number / 64).is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    /// Adds the commands in `some` if `adds` is true, and removes them otherwise.
    pub(super) fn change(&mut self, some: &CommandSet, adds: bool) {
        for (word, some) in self.0.iter_mut().zip(some.0) {
            *word = if adds { *word | some } else { *word & !some };
        }
    }
}

/// Lookup tables derived once from the command table.
pub(super) struct CommandIndex {
    /// The numbers of commands that have no code, keyed by the address of their spec.
    others: BTreeMap<usize, usize>,
    /// The command set for each name, such as `get`, `config`, `config|get` or `@read`.
    sets: BTreeMap<Vec<u8>, CommandSet>,
    /// The access that each command needs to its first key and to its other keys, indexed by
    /// command number.
    pub(super) uses: [(KeyUse, KeyUse); NUMBERS],
    /// The access needed by each command whose only key is its first argument, indexed by code, for
    /// `Rights::fast_path_allows`. `None` for all other commands.
    pub(super) single: [Option<KeyUse>; CODES],
}

pub(super) static INDEX: LazyLock<CommandIndex> = LazyLock::new(CommandIndex::new);

/// Returns the specs of all commands and subcommands.
pub(super) fn all_specs() -> impl Iterator<Item = &'static Spec> {
    spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands()))
}

impl CommandIndex {
    fn new() -> CommandIndex {
        let others = all_specs()
            .filter(|spec| spec.data().is_none())
            .map(|spec| std::ptr::from_ref(spec).addr());
        let of_redis = REDIS_COMMANDS.lines().filter_map(|line| line.split_once(' '));
        let known = of_redis.map(|(_, name)| name).chain(unsupported::names());
        let mut index = CommandIndex {
            others: others.zip(CODES..).collect(),
            sets: known
                .map(|name| name.to_ascii_lowercase().replace(' ', "|"))
                .map(|name| (name.into_bytes(), CommandSet::default()))
                .collect(),
            uses: [(KeyUse::BOTH, KeyUse::BOTH); NUMBERS],
            single: [None; CODES],
        };
        assert!(CODES + index.others.len() < NUMBERS, "every command has a number");
        for spec in all_specs() {
            let (number, name) = (index.number(spec), spec::full_name(spec));
            index.uses[number] = key_uses(spec);
            if spec.keys == KEY && matches!(spec.run, Run::Data(data) if data.visit_keys.is_none())
            {
                index.single[number] = Some(index.uses[number].0);
            }
            let mut names: Vec<&str> = spec.categories().collect();
            names.extend(name.split('|').take(1).chain([name.as_str()]));
            for name in names {
                index.sets.entry(name.into()).or_default().0[number / 64] |= 1 << (number % 64);
            }
        }
        index
    }

    /// Returns a command's number. An internal spec that clients cannot name gets a number that
    /// only `+@all` allows.
    pub(super) fn number(&self, spec: &Spec) -> usize {
        match spec.data() {
            Some(data) => data.code.0.into(),
            None => *self.others.get(&std::ptr::from_ref(spec).addr()).unwrap_or(&(NUMBERS - 1)),
        }
    }

    /// Returns the command set for a lower-case command or category name.
    pub(super) fn named(&self, name: &[u8]) -> Option<&CommandSet> {
        self.sets.get(name)
    }
}
