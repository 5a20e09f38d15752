//! The `CLUSTER` command: the slot map for cluster-aware clients, and backup and maintenance
//! subcommands.
//!
//! Only the port for cluster-aware clients ([`super::cluster_mode`]) serves the subcommands of
//! Redis Cluster. The slot map names the leaders of database 0's partitions. It is rebuilt for each
//! request, because a client that follows `MOVED` expects the map to agree at once.

use super::argv::{Argv, ArgvBuf, integer, table_index};
use super::audit;
use super::call::Call;
use super::command::node_query::{
    NodeQuery, NodeReplyFormat, NodeResult, StatsFn, WorkerRequest, broadcast,
};
use super::command::{
    ADMIN, CLUSTER_MODE, CONNECTION, CONNECTION_STATE, CommandGroup, DANGEROUS, Doc, EXPORTS, FAST,
    Flags, LOADING, Merge, NAMES_KEYS, NEEDS_ORDER, NO_MULTI, NOSCRIPT, NodeCall, PLAIN,
    REACHES_DATA, READONLY, Run, SHOWS_SLOTS, STALE, SessionCall, Spec, Split, TableScope, WRITE,
    data, data_with_keys, help,
};
use super::error::{CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX};
use super::key_spec::NO_KEYS;
use super::properties::VARYING;
use super::reply::Reply;
use super::stats::{NodeInfo, NodeStats};
use super::{checkpoint, codes, fence, holds};
use quorate_base::ids::{NodeId, PartitionId, Slot, TABLES, TableSet};
use quorate_base::slots::{SLOTS, slot_of};
use quorate_store::number::parse_int;
use quorate_store::table::TableCursor;
use std::fmt::Write as _;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Cluster, since, complexity: "O(N)", summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "cluster", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: CLUSTER, bare: None },
        doc: doc("3.0.0", "Groups the subcommands for cluster inspection and administration.", ""), ..PLAIN },
    Spec { name: "readonly", arity: 1, flags: LOADING | STALE | FAST | CONNECTION | CLUSTER_MODE | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(set_readonly::<true>),
        doc: Doc { complexity: "O(1)", ..doc("3.0.0", "Has no effect, because only leaders serve reads.", "") }, ..PLAIN },
    Spec { name: "readwrite", arity: 1, flags: LOADING | STALE | FAST | CONNECTION | CLUSTER_MODE | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(set_readonly::<false>),
        doc: Doc { complexity: "O(1)", ..doc("3.0.0", "Reverts READONLY.", "") }, ..PLAIN },
];

/// The flags of the backup subcommands. A backup exposes all keys, so these are in the `@admin` and
/// `@dangerous` ACL categories.
const BACKUP: Flags = READONLY | ADMIN | DANGEROUS | NO_MULTI;

const MIGRATION: Flags = ADMIN | NOSCRIPT | NO_MULTI;
const CHANGE_CLASS: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Status, locked: true };
const LIST_FENCES: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Array, locked: false };
const LIST_HOLDS: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Status, locked: false };

#[rustfmt::skip]
const CLUSTER: &[Spec] = &[
    Spec { name: "audit", arity: -2, flags: ADMIN | NOSCRIPT | NO_MULTI | REACHES_DATA, keys: NO_KEYS, run: Run::Node(read_audit_log),
        doc: doc("7.0.0", "Returns the cluster's audit records as JSON, newest first: up to count records of each class.", "[count]"), ..PLAIN },
    Spec { name: "checkpoint", arity: -3, flags: WRITE | ADMIN | NOSCRIPT, keys: NO_KEYS, run: data_with_keys(codes::CLUSTER_CHECKPOINT, checkpoint::run, Split::Gather, checkpoint::visit_keys),
        doc: Doc { complexity: "O(1)", ..doc("7.0.0", "Returns or conditionally replaces a position of admin follow. Makes a transaction roll back on any error.", "number [expected new]") }, ..PLAIN },
    Spec { name: "countkeysinslot", arity: 3, flags: READONLY | STALE | CLUSTER_MODE, keys: NO_KEYS, run: data(codes::CLUSTER_COUNTKEYSINSLOT, count_keys, Split::Slot),
        doc: doc("3.0.0", "Counts the selected table's keys in a slot.", "slot"), ..PLAIN },
    Spec { name: "getkeysinslot", arity: 4, flags: READONLY | STALE | CLUSTER_MODE | NAMES_KEYS, keys: NO_KEYS, run: data(codes::CLUSTER_GETKEYSINSLOT, get_keys, Split::Slot),
        doc: doc("3.0.0", "Lists up to count of the selected table's keys in a slot.", "slot count"),
        tips: VARYING, ..PLAIN },
    Spec { name: "backup", arity: -3, flags: BACKUP | EXPORTS, keys: NO_KEYS, run: data(codes::CLUSTER_BACKUP, begin_backup, Split::AllPartitions { merge: Merge::Array, locked: true, over: TableScope::AllButSkipped }),
        doc: doc("7.0.0", "Starts a point-in-time backup and returns each partition's token, key count and number.", "name [SKIP table [table ...]]"),
        unnamed_keys: Some(|_| Some("A backup")),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "image", arity: 5, flags: BACKUP | NAMES_KEYS, keys: NO_KEYS, run: data(codes::CLUSTER_IMAGE, image, Split::Partition),
        doc: doc("7.0.0", "Returns the chunk of a partition's backup at a position, or an empty chunk at the end.", "partition token position"),
        unnamed_keys: Some(|_| Some("A backup")), ..PLAIN },
    Spec { name: "release", arity: -3, flags: BACKUP, keys: NO_KEYS, run: data(codes::CLUSTER_RELEASE, release_backup, Split::AllPartitions { merge: Merge::Status, locked: false, over: TableScope::AllButSkipped }),
        doc: doc("7.0.0", "Releases the snapshots held by the named backup.", "name [SKIP table [table ...]]"), ..PLAIN },
    Spec { name: "backupdone", arity: 2, flags: ADMIN | DANGEROUS | NOSCRIPT | NO_MULTI, keys: NO_KEYS, run: Run::Node(|_, _| Ok(Some(NodeQuery::RecordBackup))),
        doc: doc("7.0.0", "Records the current time as that of the last complete backup, for monitoring.", ""), ..PLAIN },
    Spec { name: "hold", arity: 3, flags: WRITE | MIGRATION | NEEDS_ORDER, keys: NO_KEYS, run: data(codes::CLUSTER_HOLD, holds::hold, CHANGE_CLASS),
        doc: doc("7.0.0", "Suspends expiry and eviction in the selected table's storage class, until the named hold is removed.", "name"),
        audit: audit::STORAGE_CLASS, ..PLAIN },
    Spec { name: "unhold", arity: -2, flags: WRITE | MIGRATION | NEEDS_ORDER, keys: NO_KEYS, run: data(codes::CLUSTER_UNHOLD, holds::unhold, CHANGE_CLASS),
        doc: doc("7.0.0", "Removes one hold, or all, from the selected table's storage class.", "[name]"),
        audit: audit::STORAGE_CLASS, ..PLAIN },
    Spec { name: "holds", arity: 2, flags: READONLY | MIGRATION, keys: NO_KEYS, run: data(codes::CLUSTER_HOLDS, holds::list, LIST_HOLDS),
        doc: doc("7.0.0", "Lists the holds on the selected table's storage class.", ""), ..PLAIN },
    Spec { name: "fence", arity: 3, flags: WRITE | MIGRATION | NEEDS_ORDER, keys: NO_KEYS, run: data(codes::CLUSTER_FENCE, fence::raise, CHANGE_CLASS),
        doc: doc("7.0.0", "Makes the selected table's storage class reject FENCED writes of all lower epochs.", "epoch"),
        audit: audit::STORAGE_CLASS, ..PLAIN },
    Spec { name: "fences", arity: 2, flags: READONLY | MIGRATION | NEEDS_ORDER, keys: NO_KEYS, run: data(codes::CLUSTER_FENCES, fence::list, LIST_FENCES),
        doc: doc("7.0.0", "Returns the lowest epoch that each partition of the selected table accepts, or 0 for none.", ""), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE | CLUSTER_MODE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("5.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "info", arity: 2, flags: STALE | LOADING | CLUSTER_MODE, keys: NO_KEYS, run: Run::Node(|_, _| collect(info)),
        doc: doc("3.0.0", "Returns the cluster's status.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "keyslot", arity: 3, flags: STALE | LOADING | CLUSTER_MODE, keys: NO_KEYS, run: Run::Session(keyslot),
        doc: doc("3.0.0", "Returns the hash slot of a key.", "key"), ..PLAIN },
    Spec { name: "myid", arity: 2, flags: STALE | LOADING | CLUSTER_MODE, keys: NO_KEYS, run: Run::Session(myid),
        doc: doc("3.0.0", "Returns this node's ID.", ""), ..PLAIN },
    Spec { name: "nodes", arity: 2, flags: STALE | LOADING | CLUSTER_MODE, keys: NO_KEYS, run: Run::Node(|_, _| collect(nodes)),
        doc: doc("3.0.0", "Describes the cluster's nodes, one per line.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "reconfigure", arity: -3, flags: ADMIN | DANGEROUS | NOSCRIPT | NO_MULTI, keys: NO_KEYS, run: Run::Node(reconfigure),
        doc: doc("7.0.0", "Applies a JSON list of edits to the cluster map, and returns the new map.", "edits [DRYRUN]"),
        audit: audit::MAP_EDITS, ..PLAIN },
    Spec { name: "shards", arity: 2, flags: STALE | LOADING | CLUSTER_MODE | SHOWS_SLOTS, keys: NO_KEYS, run: Run::Node(|_, _| collect(shards)),
        doc: doc("7.0.0", "Returns the slot ranges and their leaders, grouped by node.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "snapshot", arity: 2, flags: ADMIN | DANGEROUS, keys: NO_KEYS, run: Run::Node(snapshot),
        doc: doc("7.0.0", "Triggers snapshots of this node's partitions and returns their count.", ""), ..PLAIN },
    Spec { name: "status", arity: 2, flags: DANGEROUS | NOSCRIPT | NO_MULTI | LOADING | STALE, keys: NO_KEYS, run: Run::Node(|_, _| Ok(Some(NodeQuery::Status))),
        doc: doc("7.0.0", "Returns this node's status and its view of the cluster as JSON.", ""), ..PLAIN },
    Spec { name: "transfer", arity: 4, flags: ADMIN | DANGEROUS, keys: NO_KEYS, run: Run::Node(transfer),
        doc: doc("7.0.0", "Requests a leadership transfer to a node and returns whether this node handed over the partition.", "partition node"),
        audit: Some(|argv, _| audit::join([b"partition", argv.get(2), b"to node", argv.get(3)])), ..PLAIN },
    Spec { name: "verify", arity: 3, flags: ADMIN | NOSCRIPT | NO_MULTI | LOADING, keys: NO_KEYS, run: Run::Node(verify),
        doc: doc("7.0.0", "Compares a partition's replicas now. Returns the lowest round that answers the request, or 0 if this node does not lead the partition.", "partition"), ..PLAIN },
    Spec { name: "keep", arity: 4, flags: ADMIN | DANGEROUS | NOSCRIPT | NO_MULTI | LOADING, keys: NO_KEYS, run: Run::Node(keep_version),
        doc: doc("7.0.0", "Keeps one node's version of a diverged partition, and rebuilds the replicas that differ. Returns whether this node, as the leader, has accepted the choice.", "partition node"),
        audit: Some(|argv, _| audit::join([b"partition", argv.get(2), b"of node", argv.get(3)])), ..PLAIN },
    Spec { name: "saved", arity: 5, flags: ADMIN | DANGEROUS | NOSCRIPT | NO_MULTI | LOADING | NAMES_KEYS, keys: NO_KEYS, run: Run::Node(read_saved),
        doc: doc("7.0.0", "Returns the next chunk of the data that this node has saved after a divergence, or an empty chunk at the end.", "partition round offset"),
        unnamed_keys: Some(|_| Some("A saved replica")),
        audit: Some(|argv, _| if parse_int(argv.get(4)) == Some(0) { audit::join([b"partition", argv.get(2)]) } else { Vec::new() }), ..PLAIN },
    Spec { name: "writable", arity: 2, flags: MIGRATION | LOADING, keys: NO_KEYS, run: Run::Session(writable),
        doc: Doc { complexity: "O(1)", ..doc("7.0.0", "Lets this connection write during a migration or a promotion.", "") }, ..PLAIN },
    Spec { name: "slots", arity: 2, flags: STALE | LOADING | CLUSTER_MODE | SHOWS_SLOTS, keys: NO_KEYS, run: Run::Node(|_, _| collect(slots)),
        doc: doc("3.0.0", "Returns the leader of each slot range.", ""),
        tips: VARYING, ..PLAIN },
];

/// The number of records per class that `CLUSTER AUDIT` returns by default.
const AUDIT_COUNT: u64 = 100;

fn read_audit_log(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let count = match call.argv.len() {
        2 => Some(AUDIT_COUNT),
        3 => parse_int(call.argv.get(2)).and_then(|count| count.try_into().ok()),
        _ => None,
    };
    Ok(Some(NodeQuery::Audit(count.ok_or("ERR expected one count, which is not negative")?)))
}

/// The number of hash table cells that one scan step visits while searching for the keys of a slot.
const STEP: usize = 1024;

/// Visits at most `max` keys of the current table that belong to `slot`.
fn visit(call: &Call<'_>, slot: Slot, max: usize, visit: &mut dyn FnMut(&[u8])) {
    let (mut cursor, mut seen) =
        (slot.0.checked_sub(1).and_then(TableCursor::after).unwrap_or_default().encode(), 0);
    loop {
        cursor = call.tables.scan(call.table, cursor, STEP, &mut |item| {
            if seen < max && slot_of(item.key()) == slot {
                seen += 1;
                visit(item.key());
            }
        });
        if cursor == 0 || seen == max || TableCursor::decode(cursor).slot > slot.0 {
            return;
        }
    }
}

/// Parses the argument at position `at` as a number that fits `N`.
fn number<N: TryFrom<i64>>(call: &NodeCall<'_>, at: usize) -> CommandResult<N> {
    N::try_from(integer(call.argv.get(at))?).map_err(|_| NOT_AN_INTEGER)
}

fn verify(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Compare(PartitionId(number(&call, 2)?)), NodeReplyFormat::Sum)
}

fn keep_version(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let (partition, node) = (PartitionId(number(&call, 2)?), NodeId(number(&call, 3)?));
    broadcast(WorkerRequest::KeepVersion(partition, node), NodeReplyFormat::Sum)
}

fn read_saved(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let partition = PartitionId(number(&call, 2)?);
    Ok(Some(NodeQuery::ReadSaved {
        partition,
        round: number(&call, 3)?,
        offset: number(&call, 4)?,
    }))
}

fn parse_slot(call: &Call<'_>) -> Option<Slot> {
    parse_int(call.args.get(1)).and_then(|slot| u16::try_from(slot).ok()).map(Slot)
}

fn count_keys(call: &mut Call<'_>) -> CommandResult {
    let slot = parse_slot(call).ok_or("ERR Invalid slot")?;
    let mut count = 0;
    visit(call, slot, usize::MAX, &mut |_| count += 1);
    call.reply.count(count);
    Ok(())
}

fn get_keys(call: &mut Call<'_>) -> CommandResult {
    let max = integer(call.args.get(2))?;
    let (Some(slot), Ok(max)) = (parse_slot(call), usize::try_from(max)) else {
        return Err("ERR Invalid slot or number of keys".into());
    };
    let mut keys: Vec<Vec<u8>> = Vec::new();
    visit(call, slot, max, &mut |key| keys.push(key.to_vec()));
    call.reply.array(keys.len());
    keys.iter().for_each(|key| call.reply.bulk(key));
    Ok(())
}

/// Parses an opaque identifier of 16 hexadecimal digits, such as a backup name.
fn name(arg: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(arg).ok().filter(|arg| arg.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

const NO_NAME: CommandError =
    CommandError::new(&"ERR invalid backup name: expected 16 hexadecimal digits");

/// Parses the optional arguments `SKIP table [table ...]`, which exclude tables from a backup.
/// Fails if the list is empty or names all tables.
pub(super) fn skipped_tables<'a>(
    mut args: impl Iterator<Item = &'a [u8]>,
) -> CommandResult<TableSet> {
    let mut skipped = TableSet::default();
    let Some(keyword) = args.next() else { return Ok(skipped) };
    if !keyword.eq_ignore_ascii_case(b"skip") {
        return Err(SYNTAX);
    }
    for arg in args {
        skipped.insert(table_index(arg)?);
    }
    match skipped.iter().count() {
        0 => Err(SYNTAX),
        TABLES => Err("ERR a backup cannot skip all tables".into()),
        _ => Ok(skipped),
    }
}

fn begin_backup(call: &mut Call<'_>) -> CommandResult {
    let name = name(call.args.get(1)).ok_or(NO_NAME)?;
    let skipped = skipped_tables(call.args.iter().skip(2))?;
    let begun = call.tables.begin_backup(name, skipped).ok_or_else(|| {
        format!("TRYAGAIN another backup is in progress in partition {}", call.partition)
    })?;
    call.reply.array(1);
    call.reply.array(4);
    call.reply.bulk(format!("{:016x}", begun.token).as_bytes());
    call.reply.int(begun.items as i64);
    call.reply.int(call.partition.0.into());
    let now = call.expiry_time();
    call.reply.int(now.0.cast_signed());
    Ok(())
}

fn image(call: &mut Call<'_>) -> CommandResult {
    let position = parse_int(call.args.get(3)).and_then(|position| u64::try_from(position).ok());
    let (Some(token), Some(position)) = (name(call.args.get(2)), position) else {
        return Err(NOT_AN_INTEGER);
    };
    let piece = call.tables.backups.piece(&mut call.tables.keyspace, token, position).ok_or_else(|| {
        format!(
            "NOSNAPSHOT partition {} no longer has this backup's snapshot: the leader changed, the \
             client was idle too long, or the snapshot exceeded limits.backup",
            call.partition
        )
    })?;
    call.reply.bulk(piece);
    Ok(())
}

fn release_backup(call: &mut Call<'_>) -> CommandResult {
    let name = name(call.args.get(1)).ok_or(NO_NAME)?;
    call.tables.backups.release(&mut call.tables.keyspace, name);
    call.reply.ok();
    Ok(())
}

fn reconfigure(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let is_dry_run = call.argv.len() == 4 && call.argv.get(3).eq_ignore_ascii_case(b"dryrun");
    if call.argv.len() > 3 && !is_dry_run {
        return Err("ERR syntax error".into());
    }
    Ok(Some(NodeQuery::EditMap { edits: call.argv.get(2).to_vec(), is_dry_run }))
}

fn transfer(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let stats = call.stats;
    let (partition, node): (u32, u16) = (number(&call, 2)?, number(&call, 3)?);
    if !stats.cluster.iter().any(|one| one.node == node) {
        return Err(format!("ERR unknown node {node}").into());
    }
    match stats.partitions.iter().find(|one| one.id == partition) {
        Some(held) if !held.replicas.contains(&node) => {
            Err(format!("ERR node {node} has no replica of partition {partition}").into())
        }
        // The list is empty during a node's first second.
        None if !stats.partitions.is_empty() => {
            Err(format!("ERR unknown partition {partition}").into())
        }
        _ => broadcast(
            WorkerRequest::SetLeader(PartitionId(partition), NodeId(node)),
            NodeReplyFormat::Sum,
        ),
    }
}

fn snapshot(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Snapshot, NodeReplyFormat::Sum)
}

fn collect(show: StatsFn) -> NodeResult {
    Ok(Some(NodeQuery::Collect(show, ArgvBuf::default())))
}

fn set_readonly<const IS_ON: bool>(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    call.client.is_readonly = IS_ON;
    reply.ok();
    Ok(())
}

fn writable(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    call.client.is_writable = true;
    reply.ok();
    Ok(())
}

fn keyslot(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.int(slot_of(call.argv.get(2)).0.into());
    Ok(())
}

fn myid(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let own = call.stats.cluster.iter().find(|node| node.node == call.stats.node);
    reply.bulk(own.map_or("", |node| &node.name).as_bytes());
    Ok(())
}

fn info(stats: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) {
    let slots = |node: &NodeInfo| -> usize {
        node.slots.iter().map(|(first, last)| usize::from(last - first) + 1).sum()
    };
    let assigned: usize = stats.cluster.iter().map(slots).sum();
    let served = stats.slots_served.min(assigned);
    let text = format!(
        "cluster_state:{}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{served}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\n",
        if served == usize::from(SLOTS) { "ok" } else { "fail" },
        assigned - served,
        stats.cluster.len(),
        stats.cluster.iter().filter(|node| !node.slots.is_empty()).count(),
    );
    reply.verbatim("txt", text.as_bytes());
}

/// Returns the cluster port of `node`, or else its client port.
fn port_for(node: &NodeInfo) -> u16 {
    node.cluster_port.unwrap_or(node.port)
}

fn nodes(stats: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) {
    let mut text = String::new();
    for node in &stats.cluster {
        let flags = match (node.node == stats.node, node.linked) {
            (true, _) => "myself,master",
            (false, true) => "master",
            (false, false) => "master,fail",
        };
        let link = if node.linked { "connected" } else { "disconnected" };
        let (NodeInfo { name, host, peer_port, .. }, port) = (node, port_for(node));
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{name} {host}:{port}@{peer_port} {flags} - 0 0 0 {link}");
        for (first, last) in &node.slots {
            let _ = match first == last {
                true => write!(text, " {first}"),
                false => write!(text, " {first}-{last}"),
            };
        }
        text.push('\n');
    }
    reply.verbatim("txt", text.as_bytes());
}

/// Implements `CLUSTER SLOTS`. Like `CLUSTER SHARDS`, it omits the followers: clients give each
/// address one role, and would skip a master in `SCAN` after seeing it listed as a replica.
fn slots(stats: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) {
    let mut ranges: Vec<((u16, u16), &NodeInfo)> = Vec::new();
    for node in &stats.cluster {
        ranges.extend(node.slots.iter().map(|range| (*range, node)));
    }
    ranges.sort_by_key(|(range, _)| *range);
    reply.array(ranges.len());
    for ((first, last), node) in ranges {
        reply.array(3);
        reply.int(first.into());
        reply.int(last.into());
        reply.array(4);
        reply.bulk(node.host.as_bytes());
        reply.int(port_for(node).into());
        reply.bulk(node.name.as_bytes());
        reply.array(0);
    }
}

/// Implements `CLUSTER SHARDS`. A shard consists of the slot ranges that one node leads.
fn shards(stats: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) {
    let masters = stats.cluster.iter().filter(|node| !node.slots.is_empty());
    reply.array(masters.clone().count());
    for node in masters {
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(node.slots.len() * 2);
        for (first, last) in &node.slots {
            reply.int((*first).into());
            reply.int((*last).into());
        }
        reply.bulk(b"nodes");
        reply.array(1);
        reply.map(7);
        reply.bulk(b"id");
        reply.bulk(node.name.as_bytes());
        reply.bulk(b"port");
        reply.int(port_for(node).into());
        reply.bulk(b"ip");
        reply.bulk(node.host.as_bytes());
        reply.bulk(b"endpoint");
        reply.bulk(node.host.as_bytes());
        reply.bulk(b"role");
        reply.bulk(b"master");
        reply.bulk(b"replication-offset");
        reply.int(0);
        reply.bulk(b"health");
        reply.bulk(if node.linked { b"online" } else { b"fail" });
    }
}
