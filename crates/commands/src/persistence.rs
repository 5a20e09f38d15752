//! The commands with which Redis's tools save and fetch RDB files.
//!
//! A node logs writes continuously and keeps no RDB file. `SAVE` and `BGSAVE` therefore give the
//! guarantee of a save without the file: every write that the node has logged is on its disk. They
//! fail if any database is not logged (durability `none`).
//!
//! `SYNC` serves only clients that want a file and no command stream, as `redis-cli --rdb` does. A
//! replica would load the file and then silently fall behind, so it is refused.

use super::argv::Argv;
use super::audit;
use super::command::client::SyncOptions;
use super::command::node_query::{NodeQuery, NodeResult};
use super::command::{
    ADMIN, ADMINISTRATION, ALLOW_BUSY, CONNECTION_STATE, CommandGroup, Doc, EXPORTS, FAST, LOADING,
    MANY_REPLIES, NO_MULTI, NOSCRIPT, NodeCall, PLAIN, REACHES_DATA, Run, STALE, SessionCall, Spec,
};
use super::error::{CommandResult, SYNTAX};
use super::key_spec::NO_KEYS;
use super::properties::VARYING;
use super::reply::Reply;
use super::stats::NodeStats;
use super::unsupported::NO_REPLICATION;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Server, since, complexity: "O(1)", summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "bgsave", arity: -1, flags: ADMIN | NOSCRIPT, keys: NO_KEYS, run: Run::Node(bgsave),
        doc: doc("1.0.0", "Does the same as SAVE, and has finished when it replies.", "[SCHEDULE]"), ..PLAIN },
    Spec { name: "lastsave", arity: 1, flags: LOADING | STALE | FAST | ADMINISTRATION, keys: NO_KEYS, run: Run::Session(lastsave),
        doc: doc("1.0.0", "Returns the time of this node's last SAVE or BGSAVE, or else its start time.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "replconf", arity: -1, flags: ADMIN | NOSCRIPT | LOADING | STALE | ALLOW_BUSY | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(replconf),
        doc: doc("3.0.0", "Sets the options of a later SYNC.", "[CAPA capability] [RDB-ONLY 0 | 1] [RDB-FILTER-ONLY functions]"), ..PLAIN },
    Spec { name: "save", arity: 1, flags: ADMIN | NOSCRIPT | NO_MULTI, keys: NO_KEYS, run: Run::Node(|call, _| save("OK", call.stats)),
        doc: doc("1.0.0", "Syncs this node's log to disk. It writes no RDB file.", ""), ..PLAIN },
    Spec { name: "sync", arity: 1, flags: ADMIN | NOSCRIPT | NO_MULTI | EXPORTS | REACHES_DATA | MANY_REPLIES, keys: NO_KEYS, run: Run::Node(sync),
        doc: Doc { complexity: "O(N), where N is the size of the data", ..doc("1.0.0", "Sends one moment of the whole cluster as an RDB file, for `redis-cli --rdb`. Replicas are refused.", "") },
        unnamed_keys: Some(|_| Some("An export")),
        audit: audit::NO_TARGET, ..PLAIN },
];

fn save(status: &'static str, stats: &NodeStats) -> NodeResult {
    let unlogged = stats.unlogged_tables();
    if !unlogged.is_empty() {
        return Err(format!(
            "ERR tables with durability none ({unlogged}) cannot be saved: run `quorate --role \
             admin export` for an RDB file, or `quorate admin backup`"
        )
        .into());
    }
    Ok(Some(NodeQuery::Save(status)))
}

fn bgsave(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    if call.argv.len() > 2
        || call.argv.len() == 2 && !call.argv.get(1).eq_ignore_ascii_case(b"schedule")
    {
        return Err(SYNTAX);
    }
    // Clients compare the reply with Redis's.
    save("Background saving started", call.stats)
}

fn lastsave(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.int(call.stats.last_save().cast_signed());
    Ok(())
}

fn replconf(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    call.client.sync = sync_options(call.client.sync, call.argv)?;
    reply.ok();
    Ok(())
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

fn sync(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    if !(call.client.sync.is_rdb_only && call.client.sync.accepts_marker) {
        return Err(format!("ERR SYNC needs REPLCONF rdb-only 1 capa eof: {NO_REPLICATION}").into());
    }
    Ok(Some(NodeQuery::SendRdb))
}
