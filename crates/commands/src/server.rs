//! Server commands: `COMMAND`, `CONFIG`, `INFO`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.

use super::argv::{Argv, ArgvBuf};
use super::audit;
use super::call::Call;
use super::command::node_query::{
    NodeQuery, NodeReplyFormat, NodeResult, WorkerRequest, broadcast,
};
use super::command::{
    ADMIN, CONNECTION, COUNTS_KEYS, CommandGroup, CommandTable, DANGEROUS, Doc, FAST, KEYSPACE,
    LOADING, Merge, NEEDS_ORDER, NOSCRIPT, NodeCall, PLAIN, READONLY, Run, SENTINEL, STALE,
    SessionCall, Spec, Split, TableScope, WRITE, data, doc_of_group, help,
};
use super::describe::{describe, getkeys, getkeysandflags};
use super::error::{CommandResult, SYNTAX};
use super::iteration::pattern;
use super::key_spec::NO_KEYS;
use super::properties::{EACH_NODE_OK, UNORDERED, VARYING};
use super::reply::Reply;
use super::settings::SettingsChange;
use super::stats::NodeStats;
use super::{codes, info};
use quorate_store::glob;

doc_of_group!(Server);

const COUNT_KEYS: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Sum, locked: false };
const FLUSH: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Status, locked: true };
const FLUSH_ALL: Split =
    Split::AllPartitions { over: TableScope::AllTables, merge: Merge::Status, locked: true };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "command", arity: -1, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS,
        run: Run::Container { subcommands: COMMAND, bare: Some(command) },
        doc: doc("2.8.13", "O(N), where N is the number of commands", "Describes all commands, or runs an introspection subcommand.", ""),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "config", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: CONFIG, bare: None },
        doc: doc("2.0.0", "O(1)", "Groups the subcommands for configuration.", ""), ..PLAIN },
    Spec { name: "dbsize", arity: 1, flags: READONLY | FAST | KEYSPACE | COUNTS_KEYS, keys: NO_KEYS, run: data(codes::DBSIZE, dbsize, COUNT_KEYS),
        doc: doc("1.0.0", "O(1)", "Counts the keys in the selected table.", ""), ..PLAIN },
    Spec { name: "flushall", arity: -1, flags: WRITE | KEYSPACE | DANGEROUS, keys: NO_KEYS, run: data(codes::FLUSHALL, flushall, FLUSH_ALL),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Deletes all keys in all tables atomically.", "[ASYNC | SYNC]"),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "flushdb", arity: -1, flags: WRITE | KEYSPACE | DANGEROUS | NEEDS_ORDER, keys: NO_KEYS, run: data(codes::FLUSHDB, flushdb, FLUSH),
        doc: doc("1.0.0", "O(N), where N is the number of keys", "Deletes all keys in the selected table atomically.", "[ASYNC | SYNC]"),
        audit: audit::TABLE, ..PLAIN },
    Spec { name: "info", arity: -1, flags: LOADING | STALE | DANGEROUS | SENTINEL, keys: NO_KEYS, run: Run::Node(info),
        doc: doc("1.0.0", "O(1)", "Returns this node's status and statistics.", "[section [section ...]]"),
        tips: VARYING, ..PLAIN },
];

#[rustfmt::skip]
const COMMAND: &[Spec] = &[
    Spec { name: "count", arity: 2, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(command_count),
        doc: doc("2.8.13", "O(1)", "Counts the supported commands.", ""), ..PLAIN },
    Spec { name: "docs", arity: -2, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(command_docs),
        doc: doc("7.0.0", "O(N), where N is the number of commands", "Returns the documentation of commands.", "[command-name [command-name ...]]"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "getkeys", arity: -3, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(getkeys),
        doc: doc("2.8.13", "O(N), where N is the number of arguments", "Returns the key arguments of a command line.", "command [arg [arg ...]]"), ..PLAIN },
    Spec { name: "getkeysandflags", arity: -3, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(getkeysandflags),
        doc: doc("7.0.0", "O(N), where N is the number of arguments", "Returns the key arguments of a command line with their access flags.", "command [arg [arg ...]]"), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("5.0.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "info", arity: -2, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(command_info),
        doc: doc("2.8.13", "O(N), where N is the number of commands", "Returns the arity, flags and key positions of commands.", "[command-name [command-name ...]]"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "list", arity: -2, flags: LOADING | STALE | CONNECTION, keys: NO_KEYS, run: Run::Session(command_list),
        doc: doc("7.0.0", "O(N), where N is the number of commands", "Lists the command names.", "[FILTERBY MODULE module-name | ACLCAT category | PATTERN pattern]"),
        tips: UNORDERED, ..PLAIN },
];

#[rustfmt::skip]
const CONFIG: &[Spec] = &[
    Spec { name: "get", arity: -3, flags: ADMIN | NOSCRIPT | LOADING | STALE, keys: NO_KEYS, run: Run::Session(config_get),
        doc: doc("2.0.0", "O(N), where N is the number of settings", "Returns settings whose names match patterns.", "parameter [parameter ...]"), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("5.0.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "overrides", arity: 2, flags: ADMIN | NOSCRIPT | LOADING | STALE, keys: NO_KEYS, run: Run::Session(config_overrides),
        doc: doc("7.0.0", "O(N), where N is the number of settings", "Lists the values stored by CONFIG SET, each with this node's configured value.", ""), ..PLAIN },
    Spec { name: "reset", arity: -3, flags: ADMIN | NOSCRIPT | LOADING | STALE, keys: NO_KEYS, run: Run::Node(config_reset),
        doc: doc("7.0.0", "O(N), where N is the number of settings", "Returns settings to their configured values on all nodes.", "parameter [parameter ...]"),
        audit: audit::ALL_ARGUMENTS, ..PLAIN },
    Spec { name: "resetstat", arity: 2, flags: ADMIN | NOSCRIPT | LOADING | STALE, keys: NO_KEYS, run: Run::Node(config_resetstat),
        doc: doc("2.0.0", "O(1)", "Resets the counters reported by INFO.", ""), ..PLAIN },
    Spec { name: "rewrite", arity: 2, flags: ADMIN | NOSCRIPT | LOADING | STALE, keys: NO_KEYS, run: Run::Session(config_rewrite),
        doc: doc("2.8.0", "O(1)", "Succeeds without writing the file, because CONFIG SET is already durable.", ""), ..PLAIN },
    Spec { name: "set", arity: -4, flags: ADMIN | NOSCRIPT | LOADING | STALE, keys: NO_KEYS, run: Run::Node(config_set),
        doc: doc("2.0.0", "O(N), where N is the number of settings", "Changes settings durably on all nodes.", "parameter value [parameter value ...]"),
        tips: EACH_NODE_OK,
        audit: audit::NAMES, ..PLAIN },
];

fn dbsize(call: &mut Call<'_>) -> CommandResult {
    let deleted = call.tables.eventual().map_or(0, |copy| copy.deleted(call.table));
    call.reply.count(call.tables.keyspace.len(call.table).saturating_sub(deleted));
    Ok(())
}

fn flushdb(call: &mut Call<'_>) -> CommandResult {
    if !is_flush(call.args.len(), call.args.get(0)) {
        return Err(SYNTAX);
    }
    call.tables.clear(call.table);
    call.reply.ok();
    Ok(())
}

fn flushall(call: &mut Call<'_>) -> CommandResult {
    if !is_flush(call.args.len(), call.args.get(0)) {
        return Err(SYNTAX);
    }
    call.tables.clear_all();
    call.reply.ok();
    Ok(())
}

/// Returns whether the flush options are valid. `ASYNC` and `SYNC` choose how Redis frees memory.
/// Quorate accepts both and treats them alike.
fn is_flush(options: usize, option: &[u8]) -> bool {
    let known = option.eq_ignore_ascii_case(b"async") || option.eq_ignore_ascii_case(b"sync");
    options == 0 || options == 1 && known
}

/// Returns whether a `FLUSHDB` or `FLUSHALL` request has valid options, and so will flush.
pub(super) fn flushes(argv: Argv<'_>) -> bool {
    is_flush(argv.len() - 1, argv.get(1))
}

fn info(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    Ok(Some(NodeQuery::Collect(show_info, call.argv.from(1).collect::<ArgvBuf>())))
}

fn show_info(stats: &NodeStats, sections: Argv<'_>, reply: &mut Reply<'_>) {
    reply.verbatim("txt", info::report(stats, sections).as_bytes());
}

/// The maximum number of names or patterns in one `CONFIG GET` or `CONFIG RESET`.
const CONFIG_PATTERNS_MAX: usize = 512;

/// Returns the arguments of a subcommand of `CONFIG`, or an error if they exceed the limits.
fn config_patterns<'a>(name: &str, argv: Argv<'a>) -> CommandResult<Vec<&'a [u8]>> {
    // Bound the work, because every pattern is matched against every setting.
    if argv.len() > 2 + CONFIG_PATTERNS_MAX {
        return Err(
            format!("ERR CONFIG {name} takes at most {CONFIG_PATTERNS_MAX} patterns").into()
        );
    }
    argv.from(2).map(pattern).collect()
}

fn config_get(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let patterns = config_patterns("GET", call.argv)?;
    let settings = call.stats.settings.matching(patterns.into_iter());
    reply.map(settings.len());
    for (name, value) in settings {
        reply.bulk(name);
        reply.bulk(value.as_bytes());
    }
    Ok(())
}

fn config_set(call: NodeCall<'_>, reply: &mut Reply<'_>) -> NodeResult {
    if !call.argv.len().is_multiple_of(2) {
        return Err(SYNTAX);
    }
    let pairs: Vec<(&[u8], &[u8])> = (2..call.argv.len())
        .step_by(2)
        .map(|at| (call.argv.get(at), call.argv.get(at + 1)))
        .collect();
    Ok(configure(SettingsChange::set(call.stats.settings.validate(&pairs)?), reply))
}

fn config_reset(call: NodeCall<'_>, reply: &mut Reply<'_>) -> NodeResult {
    let patterns = config_patterns("RESET", call.argv)?;
    Ok(configure(SettingsChange::reset(&patterns)?, reply))
}

/// Returns the query that makes a change. An empty change is answered at once, so it needs no
/// quorum.
fn configure(change: SettingsChange, reply: &mut Reply<'_>) -> Option<NodeQuery> {
    if change == SettingsChange::default() {
        reply.ok();
        return None;
    }
    Some(NodeQuery::Configure(change))
}

fn config_overrides(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(call.stats.settings.overrides().count());
    for row in call.stats.settings.overrides() {
        reply.array(row.len());
        row.iter().for_each(|text| reply.bulk(text.as_bytes()));
    }
    Ok(())
}

fn config_resetstat(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::ResetCounters, NodeReplyFormat::Ok)
}

fn config_rewrite(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    // Clients send this to make their changes survive a restart, which they already do.
    reply.ok();
    Ok(())
}

fn command(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(call.commands.all.len());
    for spec in call.commands.all {
        describe(spec, spec.name, reply);
    }
    Ok(())
}

fn command_count(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.count(call.commands.all.len());
    Ok(())
}

/// The maximum number of names in one `COMMAND INFO` or `COMMAND DOCS`. Each adds kilobytes to the
/// reply.
const COMMAND_NAMES_MAX: usize = 1024;

fn check_name_count(argv: Argv<'_>) -> CommandResult {
    if argv.len() > 2 + COMMAND_NAMES_MAX {
        return Err(format!("ERR COMMAND takes at most {COMMAND_NAMES_MAX} command names").into());
    }
    Ok(())
}

fn command_info(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    check_name_count(call.argv)?;
    if call.argv.len() == 2 {
        return command(call, reply);
    }
    reply.array(call.argv.len() - 2);
    for name in call.argv.from(2) {
        match named(call.commands, name) {
            Some((spec, full)) => describe(spec, &full, reply),
            None => reply.nil(),
        }
    }
    Ok(())
}

/// Looks up a name of the form `command` or `container|subcommand`. Returns the spec and its full
/// name.
fn named(commands: &CommandTable, name: &[u8]) -> Option<(&'static Spec, String)> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let spec = (commands.lookup)(parts.next()?)?;
    let Some(second) = parts.next() else { return Some((spec, spec.name.to_string())) };
    let mut subcommands = spec.subcommands().iter();
    let sub = subcommands.find(|sub| sub.name.as_bytes().eq_ignore_ascii_case(second))?;
    Some((sub, format!("{}|{}", spec.name, sub.name)))
}

fn command_docs(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    check_name_count(call.argv)?;
    let specs: Vec<(&Spec, String)> = match call.argv.len() {
        2 => call.commands.all.iter().map(|&spec| (spec, spec.name.to_string())).collect(),
        _ => call.argv.from(2).filter_map(|name| named(call.commands, name)).collect(),
    };
    reply.map(specs.len());
    for (spec, name) in specs {
        document(spec, &name, reply);
    }
    Ok(())
}

fn document(spec: &Spec, name: &str, reply: &mut Reply<'_>) {
    let Doc { group, since, complexity, summary, syntax } = spec.doc;
    let subcommands = spec.subcommands();
    reply.bulk(name.as_bytes());
    reply.map(4 + usize::from(!syntax.is_empty()) + usize::from(!subcommands.is_empty()));
    let stats = [
        ("summary", summary),
        ("since", since),
        ("group", group.name()),
        ("complexity", complexity),
    ];
    for (label, text) in stats {
        reply.bulk(label.as_bytes());
        reply.bulk(text.as_bytes());
    }
    if !syntax.is_empty() {
        // Report the whole syntax as the name of a single argument. Clients display it as their
        // hint.
        reply.bulk(b"arguments");
        reply.array(1);
        reply.map(2);
        reply.bulk(b"name");
        reply.bulk(syntax.as_bytes());
        reply.bulk(b"type");
        reply.bulk(b"string");
    }
    if !subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply.map(subcommands.len());
        for sub in subcommands {
            document(sub, &format!("{}|{}", spec.name, sub.name), reply);
        }
    }
}

/// The `FILTERBY` option of `COMMAND LIST`.
enum Filter<'a> {
    All,
    Module(&'a [u8]),
    Category(&'a [u8]),
    Pattern(&'a [u8]),
}

impl Filter<'_> {
    fn matches(&self, spec: &Spec, name: &str) -> bool {
        match self {
            Filter::All => true,
            Filter::Module(name) => matches!(
                spec.doc.group,
                CommandGroup::Type(kind) if kind.module().is_some_and(|codec| codec.module.as_bytes() == *name)
            ),
            Filter::Category(category) => {
                spec.categories().any(|name| name.as_bytes()[1..].eq_ignore_ascii_case(category))
            }
            Filter::Pattern(pattern) => glob::matches(pattern, name.as_bytes(), true),
        }
    }
}

fn command_list(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let argv = call.argv;
    let by = |kind: &str| {
        argv.get(2).eq_ignore_ascii_case(b"filterby")
            && argv.get(3).eq_ignore_ascii_case(kind.as_bytes())
    };
    let filter = match argv.len() {
        2 => Filter::All,
        5 if by("module") => Filter::Module(argv.get(4)),
        5 if by("aclcat") => Filter::Category(argv.get(4)),
        5 if by("pattern") => Filter::Pattern(pattern(argv.get(4))?),
        _ => return Err(SYNTAX),
    };
    let mut names = Vec::new();
    for spec in call.commands.all {
        let full = |sub: &Spec| format!("{}|{}", spec.name, sub.name);
        let subcommands = spec.subcommands().iter().map(|sub| (sub, full(sub)));
        for (row, name) in std::iter::once((*spec, spec.name.to_string())).chain(subcommands) {
            if filter.matches(row, &name) {
                names.push(name);
            }
        }
    }
    reply.array(names.len());
    for name in names {
        reply.bulk(name.as_bytes());
    }
    Ok(())
}
