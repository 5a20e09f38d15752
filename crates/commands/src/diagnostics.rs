//! `SLOWLOG` and `LATENCY`, which report the records of [`latency`](super::latency).

use super::argv::{Argv, ArgvBuf};
use super::command::node_query::{
    NodeQuery, NodeReplyFormat, NodeResult, WorkerRequest, broadcast,
};
use super::command::{
    ADMIN, CommandGroup, Doc, Flags, LOADING, NAMES_KEYS, NOSCRIPT, NodeCall, PLAIN, Run, STALE,
    Spec, help,
};
use super::error::wrong_subcommand;
use super::key_spec::NO_KEYS;
use super::properties::{EACH_NODE, EACH_NODE_OK};
use super::reply::Reply;
use super::stats::{CommandStats, NodeStats};
use quorate_store::number::parse_int;
use std::collections::BTreeSet;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    let complexity = "O(N), where N is the number of entries";
    Doc { group: CommandGroup::Server, since, complexity, summary, syntax }
}

const FLAGS: Flags = ADMIN | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "latency", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: LATENCY, bare: None },
        doc: doc("2.8.13", "Groups the subcommands for the latency monitor.", ""), ..PLAIN },
    Spec { name: "slowlog", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: SLOWLOG, bare: None },
        doc: doc("2.2.12", "Groups the subcommands for the slow log.", ""), ..PLAIN },
];

#[rustfmt::skip]
const LATENCY: &[Spec] = &[
    Spec { name: "doctor", arity: 2, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::Node(latency_doctor),
        doc: doc("2.8.13", "Returns a readable report on latency spikes.", ""),
        tips: EACH_NODE, ..PLAIN },
    Spec { name: "graph", arity: 3, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::Node(latency_graph),
        doc: doc("2.8.13", "Draws an event's latency samples as a text graph.", "event"),
        tips: EACH_NODE, ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("2.8.13", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "histogram", arity: -2, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::Node(latency_histogram),
        doc: doc("7.0.0", "Returns the distribution of each command's durations.", "[command [command ...]]"), ..PLAIN },
    Spec { name: "history", arity: 3, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::Node(latency_history),
        doc: doc("2.8.13", "Returns an event's latency samples.", "event"),
        tips: EACH_NODE, ..PLAIN },
    Spec { name: "latest", arity: 2, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::Node(latency_latest),
        doc: doc("2.8.13", "Returns the newest latency sample of every event.", ""),
        tips: EACH_NODE, ..PLAIN },
    Spec { name: "reset", arity: -2, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::Node(latency_reset),
        doc: doc("2.8.13", "Discards the latency samples of events.", "[event [event ...]]"),
        tips: EACH_NODE_OK, ..PLAIN },
];

#[rustfmt::skip]
const SLOWLOG: &[Spec] = &[
    Spec { name: "get", arity: -2, flags: FLAGS | NAMES_KEYS, keys: NO_KEYS, run: Run::Node(slowlog_get),
        doc: doc("2.2.12", "Returns the newest entries of the slow log.", "[count]"),
        tips: &["request_policy:all_nodes", "nondeterministic_output"], ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("6.2.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "len", arity: 2, flags: FLAGS, keys: NO_KEYS, run: Run::Node(slowlog_len),
        doc: doc("2.2.12", "Counts the entries of the slow log.", ""),
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"], ..PLAIN },
    Spec { name: "reset", arity: 2, flags: FLAGS, keys: NO_KEYS, run: Run::Node(slowlog_reset),
        doc: doc("2.2.12", "Empties the slow log.", ""),
        tips: EACH_NODE_OK, ..PLAIN },
];

fn slowlog_get(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let count = match call.argv.len() {
        2 => Some(10),
        3 => parse_int(call.argv.get(2)),
        _ => return Err(wrong_subcommand("slowlog", call.argv.get(1))),
    };
    let count = match count {
        Some(-1) => usize::MAX,
        Some(count @ 0..) => count as usize,
        _ => return Err("ERR count should be greater than or equal to -1".into()),
    };
    broadcast(WorkerRequest::SlowLog, NodeReplyFormat::SlowLog(count))
}

fn slowlog_len(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::SlowLog, NodeReplyFormat::SlowLogLen)
}

fn slowlog_reset(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::ResetSlowLog, NodeReplyFormat::Ok)
}

fn latency_latest(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Spikes, NodeReplyFormat::Latest)
}

fn latency_histogram(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    Ok(Some(NodeQuery::Collect(show_histograms, call.argv.from(2).collect::<ArgvBuf>())))
}

/// Writes the histograms of the named commands, or of all commands if none is named. A container
/// such as `CONFIG` stands for all of its subcommands.
fn show_histograms(stats: &NodeStats, names: Argv<'_>, reply: &mut Reply<'_>) {
    // The names of internal operations begin with a parenthesis.
    let commands = names.from(0).filter(|name| !name.starts_with(b"("));
    let wanted: BTreeSet<Vec<u8>> = commands.map(<[u8]>::to_ascii_lowercase).collect();
    let is_shown = |(name, command): &&(String, CommandStats)| {
        let container = name.split('|').next().unwrap_or_default();
        command.durations.count() > 0
            && (names.is_empty()
                || [name.as_str(), container].iter().any(|name| wanted.contains(name.as_bytes())))
    };
    reply.map(stats.calls.iter().filter(is_shown).count());
    for (name, command) in stats.calls.iter().filter(is_shown) {
        reply.bulk(name.as_bytes());
        command.durations.write(reply);
    }
}

fn latency_history(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Spikes, NodeReplyFormat::History(call.argv.get(2).to_vec()))
}

fn latency_graph(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Spikes, NodeReplyFormat::Graph(call.argv.get(2).to_vec()))
}

fn latency_doctor(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Spikes, NodeReplyFormat::Doctor)
}

fn latency_reset(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let events = call.argv.from(2).map(<[u8]>::to_vec).collect();
    broadcast(WorkerRequest::ResetSpikes(events), NodeReplyFormat::Sum)
}
