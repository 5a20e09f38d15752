//! The commands with which Redis's tools save and fetch RDB files.
//!
//! A node logs writes continuously and keeps no RDB file. `SAVE` and `BGSAVE` therefore give the
//! guarantee of a save without the file: every write that the node has logged is on its disk.
//!
//! `SYNC` serves only clients that want a file and no command stream, as `redis-cli --rdb` does. A
//! replica would load the file and then silently fall behind, so it is refused.

use super::argv::Argv;
use super::client::{Client, SessionAction};
use super::error::{CommandResult, SYNTAX};
use super::node_query::NodeQuery;
use super::reply::Reply;
use super::spec::{
    ADMIN, ADMINISTRATION, ALLOW_BUSY, CommandGroup, Doc, FAST, LOADING, NO_KEYS, NO_MULTI,
    NOSCRIPT, Run, STALE, Spec,
};
use super::stats::NodeStats;
use super::unsupported::NO_REPLICATION;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Server, since, complexity: "O(1)", summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "bgsave", arity: -1, flags: ADMIN | NOSCRIPT, keys: NO_KEYS, run: Run::Node(bgsave),
        doc: doc("1.0.0", "Does the same as SAVE, and has finished when it replies.", "[SCHEDULE]") },
    Spec { name: "lastsave", arity: 1, flags: LOADING | STALE | FAST | ADMINISTRATION, keys: NO_KEYS, run: Run::Session(lastsave),
        doc: doc("1.0.0", "Returns the time of this node's last SAVE or BGSAVE, or else its start time.", "") },
    Spec { name: "replconf", arity: -1, flags: ADMIN | NOSCRIPT | LOADING | STALE | ALLOW_BUSY, keys: NO_KEYS, run: Run::Session(replconf),
        doc: doc("3.0.0", "Sets the options of a later SYNC.", "[CAPA capability] [RDB-ONLY 0 | 1] [RDB-FILTER-ONLY functions]") },
    Spec { name: "save", arity: 1, flags: ADMIN | NOSCRIPT | NO_MULTI, keys: NO_KEYS, run: Run::Node(|_, stats, _, reply| save("OK", stats, reply)),
        doc: doc("1.0.0", "Syncs this node's log to disk. It writes no RDB file.", "") },
    Spec { name: "sync", arity: 1, flags: ADMIN | NOSCRIPT | NO_MULTI, keys: NO_KEYS, run: Run::Node(sync),
        doc: Doc { complexity: "O(N), where N is the size of the data", ..doc("1.0.0", "Sends one moment of the whole cluster as an RDB file, for `redis-cli --rdb`. Replicas are refused.", "") } },
];

/// The options of a connection's `SYNC`.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncOptions {
    /// Whether the client accepts an end marker in place of the file's size.
    accepts_marker: bool,
    /// Whether the client expects no commands after the file.
    is_rdb_only: bool,
    /// Whether the file should contain only the function libraries.
    pub omits_keys: bool,
}

fn save(status: &'static str, stats: &NodeStats, reply: &mut Reply<'_>) -> Option<NodeQuery> {
    let unlogged = stats.unlogged_tables();
    if !unlogged.is_empty() {
        reply.error(&format!(
            "ERR tables with durability none ({unlogged}) cannot be saved: run `quorate --role \
             admin export` for an RDB file, or `quorate --role admin backup`"
        ));
        return None;
    }
    Some(NodeQuery::Save(status))
}

fn bgsave(
    _: &Client,
    stats: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Option<NodeQuery> {
    if argv.len() > 2 || argv.len() == 2 && !argv.get(1).eq_ignore_ascii_case(b"schedule") {
        reply.error(&SYNTAX);
        return None;
    }
    // Clients compare the reply with Redis's.
    save("Background saving started", stats, reply)
}

fn lastsave(
    _: &mut Client,
    stats: &NodeStats,
    _: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    reply.int(stats.last_save().cast_signed());
    SessionAction::Continue
}

fn replconf(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    match sync_options(client.sync, argv) {
        Ok(options) => {
            client.sync = options;
            reply.ok();
        }
        Err(error) => reply.error(&error),
    }
    SessionAction::Continue
}

/// Returns `options` with the changes that a `REPLCONF` requests.
fn sync_options(mut options: SyncOptions, argv: Argv<'_>) -> CommandResult<SyncOptions> {
    if argv.len().is_multiple_of(2) {
        return Err(SYNTAX);
    }
    for at in (1..argv.len()).step_by(2) {
        let (name, value) =
            (argv.get(at).to_ascii_lowercase(), argv.get(at + 1).to_ascii_lowercase());
        match (&name[..], &value[..]) {
            (b"capa", capability) => options.accepts_marker |= capability == b"eof",
            (b"rdb-only", b"0" | b"1") => options.is_rdb_only = value == b"1",
            (b"rdb-filter-only", b"functions") => options.omits_keys = true,
            (b"rdb-only" | b"rdb-filter-only", _) => return Err(SYNTAX),
            _ => return Err(format!("ERR Unrecognized REPLCONF option: {NO_REPLICATION}").into()),
        }
    }
    Ok(options)
}

fn sync(client: &Client, _: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) -> Option<NodeQuery> {
    if !(client.sync.is_rdb_only && client.sync.accepts_marker) {
        reply.error(&format!("ERR SYNC needs REPLCONF rdb-only 1 capa eof: {NO_REPLICATION}"));
        return None;
    }
    Some(NodeQuery::SendRdb)
}
