//! Routes a command to the partitions that run it, and merges their replies.
//!
//! Most commands have one key and go unchanged to its partition ([`route_one`]). So do commands
//! whose keys all happen to be in one partition. Other commands are divided according to their
//! [`Split`].
//!
//! A per-key split creates one operation per key, and each partition runs its operations in
//! argument order. `MSET a 1 a 2` therefore leaves 2, and `DEL a a` counts 1. A [`ReplyLayout`]
//! records where each operation's reply belongs in the final reply.

use super::acl::AclCommand;
use super::argv::Argv;
use super::error::{CommandError, MALFORMED_REPLY, NOT_AN_INTEGER, SYNTAX, wrong_arity_text};
use super::pubsub::PubSubCall;
use super::reply::Reply;
use super::scan::ClusterScan;
use super::scripts::ScriptCommand;
use super::spec::{BLOCKING, Data, Merge, NodeFn, Run, SessionFn, Spec, Split, TableScope};
use super::streams::read::XreadRequest;
use super::{Redis, blocking, cluster, codes, eventual, rename, sort};
use quorate_base::ids::{PartitionId, Slot, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_cluster::slots::{Partitions, SlotMap};
use quorate_store::number::parse_int;
use quorate_store::tables::{Access, KeyHasher};
use quorate_txn::protocol::{LockKey, LockRequest, Mode, TxnPart, TxnRequest};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The state needed to route a connection's commands to partitions.
#[derive(Clone, Copy)]
pub struct RoutingContext<'a> {
    /// The map from a table's keys to partitions.
    pub slot_map: &'a SlotMap,
    /// The hasher that locates a key within a partition.
    pub hasher: KeyHasher,
    /// The connection's selected table.
    pub table: TableIndex,
    /// Whether the connection uses RESP3.
    pub resp3: bool,
    /// The maximum key length in bytes.
    pub key_bytes_max: usize,
}

/// The execution plan of a command.
#[derive(Debug)]
pub enum Plan {
    /// The session runs the command itself.
    Session(SessionFn),
    /// The session queries all worker threads of the node.
    Node(NodeFn),
    /// The session uses the subscription table of its worker thread.
    PubSub(PubSubCall),
    /// The session looks up scripts and dispatches them.
    Script(ScriptCommand),
    /// The session uses the cluster's ACL users.
    Acl(AclCommand),
    /// One partition runs the command as a single operation, with unchanged arguments.
    One(OpHead),
    /// Several partitions run the command atomically, as a transaction.
    MultiPartition {
        /// The request for the Coordinator.
        work: TxnRequest,
        /// The layout for merging the replies.
        layout: ReplyLayout,
    },
    /// Several partitions run their parts independently, without atomicity.
    FanOut {
        /// One batch per partition, in partition order.
        batches: Vec<(PartitionId, Batch)>,
        /// The layout for merging the replies.
        layout: ReplyLayout,
    },
    /// The partitions are scanned in turn, in steps of bounded work.
    Scan(ClusterScan),
    /// The command is rejected with this error.
    Rejected(CommandError),
}

/// Returns the operation header for a single-key command. This is the common case, and costs two
/// hashes and no allocation.
///
/// Returns `None` for other commands and for a key that is too long. The caller then falls back to
/// [`plan`].
#[inline(always)]
pub fn route_one(spec: &Spec, argv: Argv<'_>, place: &RoutingContext<'_>) -> Option<OpHead> {
    let Run::Data(data) = &spec.run else { return None };
    if data.split != Split::Single {
        return None;
    }
    let key = argv.get(spec.keys.first as usize);
    (key.len() <= place.key_bytes_max).then(|| place.head(data, key))
}

impl RoutingContext<'_> {
    #[inline(always)]
    pub(super) fn head(&self, data: &Data, key: &[u8]) -> OpHead {
        OpHead {
            code: data.code,
            partition: self.partition_of(key),
            table: self.table,
            resp3: self.resp3,
            hash: self.hasher.hash(key),
        }
    }

    /// Returns the operation header for a command, addressed to the partition of its first key.
    /// Unlike `head`, this finds the key itself, even if its position depends on other arguments.
    pub(super) fn head_of(&self, spec: &Spec, data: &Data, argv: Argv<'_>) -> OpHead {
        if spec.keys.first > 0 {
            return self.head(data, argv.get(spec.keys.first as usize));
        }
        // The key positions depend on other arguments. If there are no keys, any partition can
        // report the error.
        let mut probe = Batch::new();
        probe.push(self.head(data, b""), argv.from(1));
        let mut first = None;
        Redis::keys(&probe.op(0), &mut |_, key| {
            first.get_or_insert_with(|| self.head(data, key));
        });
        first.unwrap_or_else(|| self.head(data, b""))
    }

    /// Returns the partition that holds a key of the selected table.
    #[inline]
    pub(super) fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.slot_map.partition_of_key(self.table, key)
    }

    /// Returns the partitions of the selected table.
    pub(super) fn partitions(&self) -> Partitions {
        self.slot_map.partitions_of(self.table)
    }

    fn head_without_keys(&self, data: &Data, partition: PartitionId) -> OpHead {
        OpHead { code: data.code, partition, table: self.table, resp3: self.resp3, hash: 0 }
    }
}

/// Returns the execution plan for a command. The caller must have checked the arity.
pub fn plan(spec: &Spec, argv: Argv<'_>, place: &RoutingContext<'_>) -> Plan {
    if !spec.has_complete_pairs(argv.len()) {
        return Plan::Rejected(wrong_arity_text(spec.name).into());
    }
    let Some(data) = &spec.data() else {
        return match (&spec.run, spec.session()) {
            (Run::Node(run), _) => Plan::Node(*run),
            (Run::PubSub(call), _) => Plan::PubSub(*call),
            (Run::Script(command), _) => Plan::Script(*command),
            (Run::Acl(command), _) => Plan::Acl(*command),
            (_, Some(run)) => Plan::Session(run),
            (_, None) => Plan::Rejected(SYNTAX),
        };
    };
    let is_eventual = place.slot_map.is_eventual(place.table);
    let has_keys = spec.keys.first > 0 || data.visit_keys.is_some();
    let swaps = matches!(data.split, Split::AllPartitions { over: TableScope::Two, .. });
    let eventual = |table| place.slot_map.is_eventual(table);
    if is_eventual && matches!(spec.name, "flushdb" | "hold" | "unhold" | "fence" | "fences")
        || swaps && rename::swapped(argv).is_some_and(|(one, two)| eventual(one) || eventual(two))
    {
        return Plan::Rejected(format!(
            "ERR {} is not supported on eventual tables: replicas share no common point in time",
            spec.name.to_uppercase()
        ).into());
    }
    if is_eventual
        && has_keys
        && let Some(reason) = eventual::refusal(spec, argv.from(1)).or_else(|| {
            eventual::quorum_refusal(spec, argv, place.slot_map.eventual_replicas(place.table))
        })
    {
        return Plan::Rejected(reason);
    }
    if data.visit_keys.is_some() && touches_eventual_table(data, argv, place) {
        let name = spec.name.to_uppercase();
        return Plan::Rejected(
            format!("ERR {name} is not supported between eventual tables and strong tables").into(),
        );
    }
    let mut keys = spec.keys.positions(argv.len()).map(|at| argv.get(at));
    if keys.any(|key| key.len() > place.key_bytes_max) {
        return key_too_long(place);
    }
    match data.split {
        Split::AllPartitions { over, merge, locked } => {
            let partitions = match over {
                TableScope::Table => place.partitions(),
                TableScope::AllTables => place.slot_map.all(),
                TableScope::AllButSkipped => {
                    let partitions = match cluster::skipped_tables(argv.from(3)) {
                        Ok(skipped) => place.slot_map.all_except(skipped),
                        Err(error) => return Plan::Rejected(error),
                    };
                    return all_partitions(spec, data, merge, locked, partitions, argv, place);
                }
                TableScope::Two => match rename::swapped(argv) {
                    Some((one, other)) if !place.slot_map.share_partitions(one, other) => {
                        return Plan::Rejected(format!(
                            "ERR cannot swap tables {one} and {other}: they have different storage classes"
                        ).into());
                    }
                    Some((one, _)) => place.slot_map.partitions_of(one),
                    // The table numbers are invalid. The partitions report the error.
                    None => place.partitions(),
                },
            };
            return all_partitions(spec, data, merge, locked, partitions.iter(), argv, place);
        }
        Split::Scan | Split::Iterate => {
            return Plan::Scan(ClusterScan::new(data.code, argv, place));
        }
        Split::Slot => {
            return match parse_int(argv.get(2)) {
                Some(slot @ 0..16384) => {
                    let partition = place.slot_map.partition_of(place.table, Slot(slot as u16));
                    Plan::One(place.head_without_keys(data, partition))
                }
                Some(_) => Plan::Rejected("ERR Invalid slot".into()),
                None => Plan::Rejected(NOT_AN_INTEGER),
            };
        }
        Split::Partition => {
            let all = place.slot_map.all();
            let number = parse_int(argv.get(2)).and_then(|number| u16::try_from(number).ok());
            return match number.map(PartitionId).filter(|partition| all.contains(*partition)) {
                Some(partition) => Plan::One(place.head_without_keys(data, partition)),
                None => Plan::Rejected(
                    format!("ERR invalid partition: expected 0 to {}", all.last()).into(),
                ),
            };
        }
        Split::Streams => return streams(spec, data, argv, place),
        Split::Single | Split::Quorum | Split::PerKey(_) | Split::Gather => {}
    }
    if data.code == codes::CLUSTER_CHECKPOINT
        && !place.slot_map.share_partitions(place.table, TableIndex::CATALOG)
    {
        return Plan::Rejected("ERR checkpoints are stored with table 0: SELECT 0 first".into());
    }
    if data.visit_keys.is_some() {
        return gather(spec, data, argv, place);
    }
    let mut partitions = spec.keys.positions(argv.len()).map(|at| place.partition_of(argv.get(at)));
    let first = partitions.next();
    if partitions.all(|partition| Some(partition) == first) {
        return Plan::One(place.head(data, argv.get(spec.keys.first as usize)));
    }
    match data.split {
        Split::PerKey(merge) => per_key(spec, data, merge, argv, place),
        _ => gather(spec, data, argv, place),
    }
}

/// Returns whether any of the command's keys, including a destination in another table, is in an
/// eventual table. `plan` uses this to reject a `COPY` or `MOVE` into such a table.
fn touches_eventual_table(data: &Data, argv: Argv<'_>, place: &RoutingContext<'_>) -> bool {
    let mut probe = Batch::new();
    probe.push(place.head_without_keys(data, PartitionId(0)), argv.from(1));
    let mut reaches = false;
    Redis::keys(&probe.op(0), &mut |table, _| reaches |= place.slot_map.is_eventual(table));
    reaches
}

fn key_too_long(place: &RoutingContext<'_>) -> Plan {
    Plan::Rejected(
        format!(
            "ERR key is longer than {} bytes: shorten it, or raise limits.key",
            place.key_bytes_max
        )
        .into(),
    )
}

fn mode(spec: &Spec) -> Mode {
    match spec.access() {
        Access::Read => Mode::Read,
        Access::Write => Mode::Write,
    }
}

fn all_partitions(
    spec: &Spec,
    data: &Data,
    merge: Merge,
    locked: bool,
    partitions: impl Iterator<Item = PartitionId>,
    argv: Argv<'_>,
    place: &RoutingContext<'_>,
) -> Plan {
    let batches: Vec<(PartitionId, Batch)> = partitions
        .map(|partition| {
            let mut batch = Batch::new();
            batch.push(place.head_without_keys(data, partition), argv.from(1));
            (partition, batch)
        })
        .collect();
    if let [(partition, _)] = batches[..] {
        return Plan::One(place.head_without_keys(data, partition));
    }
    let ops = (0..batches.len() as u32).map(|part| ReplyPiece { part, op: 0 }).collect();
    let layout = ReplyLayout { merge, pieces: ops };
    if !locked {
        return Plan::FanOut { batches, layout };
    }
    let parts =
        batches.into_iter().map(|(partition, batch)| (partition, TxnPart::from(batch))).collect();
    let work = TxnRequest {
        mode: mode(spec),
        parts,
        coordinator_ops: Batch::new(),
        is_all_or_nothing: false,
    };
    Plan::MultiPartition { work, layout }
}

fn per_key(
    spec: &Spec,
    data: &Data,
    merge: Merge,
    argv: Argv<'_>,
    place: &RoutingContext<'_>,
) -> Plan {
    let step = spec.keys.step as usize;
    let mut builder = PartsBuilder::with_capacity(argv.len() / step.max(1));
    for at in spec.keys.positions(argv.len()) {
        let (head, args) = (place.head(data, argv.get(at)), argv.part(at..at + step));
        builder.batch_for(head.partition, args.bytes()).push(head, args.from(0));
    }
    let (parts, layout) = builder.finish(merge);
    if place.slot_map.is_eventual(place.table) {
        // Eventual replicas share no consistent point in time, so each key is handled
        // independently.
        let batches = parts.into_iter().map(|(partition, part)| (partition, part.batch));
        return Plan::FanOut { batches: batches.collect(), layout };
    }
    let work = TxnRequest {
        mode: mode(spec),
        parts,
        coordinator_ops: Batch::new(),
        is_all_or_nothing: false,
    };
    Plan::MultiPartition { work, layout }
}

/// Like [`per_key`], for keys that follow the `STREAMS` keyword. Each operation repeats the
/// arguments up to and including that keyword.
fn streams(spec: &Spec, data: &Data, argv: Argv<'_>, place: &RoutingContext<'_>) -> Plan {
    let writes = spec.access() == Access::Write;
    let XreadRequest { first, keys, .. } = match XreadRequest::read(argv, writes) {
        Ok(request) => request,
        Err(error) => return Plan::Rejected(error),
    };
    // The parsed index does not count the command name.
    let first = first + 1;
    let keys = first..first + keys;
    if keys.clone().any(|at| argv.get(at).len() > place.key_bytes_max) {
        return key_too_long(place);
    }
    let heads: Vec<OpHead> = keys.clone().map(|at| place.head(data, argv.get(at))).collect();
    if heads.iter().all(|head| head.partition == heads[0].partition) {
        return Plan::One(heads[0]);
    }
    let mut builder = PartsBuilder::with_capacity(heads.len());
    for (head, at) in heads.into_iter().zip(keys.clone()) {
        let batch = builder.batch_for(head.partition, 0);
        let own = [argv.get(at), argv.get(at + keys.len())];
        batch.push(head, argv.from(1).take(first - 1).chain(own));
    }
    let (parts, layout) = builder.finish(Merge::Streams);
    let work = TxnRequest {
        mode: mode(spec),
        parts,
        coordinator_ops: Batch::new(),
        is_all_or_nothing: writes,
    };
    Plan::MultiPartition { work, layout }
}

/// Returns a transaction that applies all of these operations, or none if one fails. Its reply is
/// the first error, or else the reply of the last operation.
pub(super) fn all_or_nothing(ops: &Batch, mode: Mode) -> (TxnRequest, ReplyLayout) {
    let mut builder = PartsBuilder::with_capacity(ops.len());
    for op in ops.iter() {
        builder.batch_for(op.head.partition, 0).push_op(&op);
    }
    let (parts, layout) = builder.finish(Merge::Last);
    (
        TxnRequest {
            mode,
            parts,
            coordinator_ops: Batch::new(),
            is_all_or_nothing: mode == Mode::Write,
        },
        layout,
    )
}

/// Groups a command's operations by partition, and remembers where each reply will be.
struct PartsBuilder {
    /// The operations of each partition, sorted by partition id.
    parts: Vec<(PartitionId, TxnPart)>,
    /// The location of each operation's reply, in the order of addition. Until `finish`, the `part`
    /// field holds a partition id instead of an index into `parts`.
    pieces: Vec<ReplyPiece>,
}

impl PartsBuilder {
    fn with_capacity(ops: usize) -> PartsBuilder {
        PartsBuilder { parts: Vec::with_capacity(ops.min(4)), pieces: Vec::with_capacity(ops) }
    }

    /// Returns the batch to which the caller must append the next operation, of about `bytes`
    /// bytes.
    #[inline]
    fn batch_for(&mut self, partition: PartitionId, bytes: usize) -> &mut Batch {
        let at = self.parts.partition_point(|(id, _)| *id < partition);
        if self.parts.get(at).is_none_or(|(id, _)| *id != partition) {
            self.parts.insert(at, (partition, Batch::with_capacity(bytes).into()));
        }
        let batch = &mut self.parts[at].1.batch;
        self.pieces.push(ReplyPiece { part: partition.0.into(), op: batch.len() as u32 });
        batch
    }

    fn finish(self, merge: Merge) -> (Vec<(PartitionId, TxnPart)>, ReplyLayout) {
        let PartsBuilder { parts, mut pieces } = self;
        for piece in &mut pieces {
            piece.part = parts.partition_point(|(id, _)| u32::from(id.0) < piece.part) as u32;
        }
        (parts, ReplyLayout { merge, pieces })
    }
}

fn gather(spec: &Spec, data: &Data, argv: Argv<'_>, place: &RoutingContext<'_>) -> Plan {
    if spec.flags & BLOCKING != 0
        && let Err(error) = blocking::check(spec, argv)
    {
        return Plan::Rejected(error);
    }
    let head = place.head_of(spec, data, argv);
    let mut coordinator_ops = Batch::new();
    coordinator_ops.push(head, argv.from(1));
    let mut parts: BTreeMap<PartitionId, TxnPart> = BTreeMap::new();
    let (mut too_long, mut keys) = (false, 0);
    Redis::keys(&coordinator_ops.op(0), &mut |table, key| {
        keys += 1;
        too_long |= key.len() > place.key_bytes_max;
        let lock_key = LockKey::Key(table, key.to_vec());
        let partition = place.slot_map.partition_of_key(table, key);
        let lock_requests = &mut parts.entry(partition).or_default().locks;
        lock_requests.push(LockRequest { key: lock_key, access: spec.access() });
    });
    if too_long {
        return key_too_long(place);
    }
    let has_dynamic_keys =
        sort::has_dynamic_keys(spec, argv.from(1)) && place.partitions().count() > 1;
    if parts.len() <= 1 && !has_dynamic_keys {
        let code = spec.read_only_code().filter(|_| keys == 1).unwrap_or(head.code);
        return Plan::One(OpHead { code, ..head });
    }
    for part in parts.values_mut() {
        part.locks.sort_unstable();
        part.locks.dedup();
    }
    let mut mode = Mode::ReadModifyWrite;
    if let Some(steps) = data.steps {
        (steps.query)(coordinator_ops.op(0).args, &mut |key, code, args| {
            let head = OpHead { code, ..place.head(data, key) };
            let part = parts.entry(head.partition).or_default();
            part.batch.push(head, args.iter().copied());
            mode = Mode::Conditional;
        });
    }
    let layout = ReplyLayout { merge: Merge::Status, pieces: vec![ReplyPiece { part: 0, op: 0 }] };
    let parts = parts.into_iter().collect();
    Plan::MultiPartition {
        work: TxnRequest { mode, parts, coordinator_ops, is_all_or_nothing: false },
        layout,
    }
}

/// The location of each piece of a split command's reply, in key order, and the rule for merging
/// the pieces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyLayout {
    pub(super) merge: Merge,
    pub(super) pieces: Vec<ReplyPiece>,
}

/// The location of one operation's reply: the index of the transaction part, and the operation's
/// index within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplyPiece {
    pub(super) part: u32,
    pub(super) op: u32,
}

impl ReplyPiece {
    pub(super) fn reply<'r>(&self, replies: &'r [Replies]) -> Option<&'r [u8]> {
        let part = replies.get(self.part as usize)?;
        let op = self.op as usize;
        (op < part.len()).then(|| part.get(op))
    }
}

impl ReplyLayout {
    /// Merges the partitions' replies into one. `replies` must be in the order of
    /// [`TxnRequest::parts`], or of the batches in [`Plan::FanOut`]. If any piece is an error, the
    /// first error becomes the whole reply.
    pub fn merge(&self, replies: &[Replies], reply: &mut Reply<'_>) {
        let Some(pieces) = self.collect(replies) else {
            return reply.error(&MALFORMED_REPLY);
        };
        match pieces {
            Merged::Error(error) => reply.raw(error),
            Merged::First(first) => reply.raw(first),
            Merged::Sum(sum) => reply.int(sum),
            Merged::Elements(elements) => {
                reply.array(elements.len());
                elements.into_iter().for_each(|element| reply.raw(element));
            }
            Merged::Streams(streams) if streams.is_empty() => reply.nil_array(),
            Merged::Streams(streams) => {
                match reply.resp3() {
                    true => reply.map(streams.len()),
                    false => reply.array(streams.len()),
                }
                streams.into_iter().for_each(|stream| reply.raw(stream));
            }
        }
    }

    fn collect<'r>(&self, replies: &'r [Replies]) -> Option<Merged<'r>> {
        let mut encoded = SmallVec::<[_; 8]>::with_capacity(self.pieces.len());
        for piece in &self.pieces {
            encoded.push(piece.reply(replies)?);
        }
        if let Some(error) = encoded.iter().find(|reply| reply.first() == Some(&b'-')) {
            return Some(Merged::Error(error));
        }
        Some(match self.merge {
            Merge::Status => Merged::First(encoded.first()?),
            Merge::Last => Merged::First(encoded.last()?),
            Merge::Sum => {
                let mut numbers = encoded.iter().map(|reply| integer(reply));
                Merged::Sum(numbers.try_fold(0i64, |sum, number| sum.checked_add(number?))?)
            }
            Merge::Array => {
                let elements = encoded.iter().map(|reply| reply.strip_prefix(b"*1\r\n"));
                Merged::Elements(elements.collect::<Option<_>>()?)
            }
            Merge::Streams => {
                let is_nil = |reply: &[u8]| [&b"*-1\r\n"[..], b"_\r\n"].contains(&reply);
                let found = encoded.iter().filter(|reply| !is_nil(reply));
                let one = |reply: &&'r [u8]| {
                    reply.strip_prefix(b"*1\r\n").or_else(|| reply.strip_prefix(b"%1\r\n"))
                };
                Merged::Streams(found.map(one).collect::<Option<_>>()?)
            }
        })
    }
}

enum Merged<'r> {
    Error(&'r [u8]),
    First(&'r [u8]),
    Sum(i64),
    Elements(Vec<&'r [u8]>),
    Streams(Vec<&'r [u8]>),
}

/// Parses an encoded integer reply.
pub(super) fn integer(reply: &[u8]) -> Option<i64> {
    parse_int(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?)
}
