//! Routes a command to the partitions that run it, and merges their replies.
//!
//! Most commands have one key and go unchanged to its partition ([`route_one`]). So do most
//! commands whose keys all happen to be in one partition. Other commands are divided according to
//! their [`Split`].
//!
//! A per-key split creates one operation per key, and each partition runs its operations in
//! argument order. `MSET a 1 a 2` therefore leaves 2, and `DEL a a` counts 1. A [`ReplyLayout`]
//! records where each operation's reply belongs in the final reply.

use super::argv::Argv;
use super::command::{
    AclCommand, BLOCKING, CommandGroup, Data, Merge, NEEDS_ORDER, NodeFn, PubSubCall, Run,
    ScriptCommand, SessionFn, Spec, Split, TableScope, WRITE,
};
use super::error::{CommandError, NOT_AN_INTEGER, SYNTAX, wrong_arity_text};
use super::properties::EventualUse;
use super::routing::ReplyPiece;
pub use super::routing::{ReplyLayout, RoutingContext};
use super::scan::ClusterScan;
use super::spec::Redis;
use super::streams::read::XreadRequest;
use super::{blocking_plan, cluster, codes, eventual, rename, sort};
use quorate_base::ids::{PartitionId, Slot, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, OpHead};
use quorate_cluster::version;
use quorate_store::number::parse_int;
use quorate_store::tables::Access;
use quorate_txn::protocol::{LockKey, LockRequest, Mode, ReadKind, TxnPart, TxnRequest};
use std::collections::BTreeMap;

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
    /// The session [answers](crate::search::answer) the command from the table's search indexes.
    Search,
    /// The command is rejected with this error.
    Rejected(CommandError),
}

impl Plan {
    /// Returns the plan of a data command as a transaction, for a command that is planned again
    /// after a split or merge.
    ///
    /// # Errors
    /// The command's error if it is rejected, or [`Refusal::Replaced`] if no transaction can run
    /// it.
    pub fn into_transaction(
        self,
        spec: &Spec,
        argv: Argv<'_>,
    ) -> Result<(TxnRequest, ReplyLayout), CommandError> {
        let (batches, layout) = match self {
            Plan::MultiPartition { work, layout } => return Ok((work, layout)),
            Plan::Rejected(error) => return Err(error),
            plan => plan
                .into_parts(argv)
                .ok_or_else(|| crate::error::refusal_text(&Refusal::Replaced))?,
        };
        let parts = batches.into_iter().map(|(id, batch)| (id, batch.into())).collect();
        Ok((
            TxnRequest {
                mode: mode(spec),
                parts,
                coordinator_ops: Batch::new(),
                is_all_or_nothing: false,
                allowance: 0,
            },
            layout,
        ))
    }

    /// Converts a plan that needs no locks into one batch for each of its partitions. Returns `None`
    /// for any other plan.
    pub fn into_parts(self, argv: Argv<'_>) -> Option<(Vec<(PartitionId, Batch)>, ReplyLayout)> {
        match self {
            Plan::FanOut { batches, layout } => Some((batches, layout)),
            Plan::One(head) => {
                let (mut batch, pieces) = (Batch::new(), vec![ReplyPiece { part: 0, op: 0 }]);
                batch.push(head, argv.from(1));
                Some((vec![(head.partition, batch)], ReplyLayout { merge: Merge::Status, pieces }))
            }
            _ => None,
        }
    }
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
    if spec.doc.group == CommandGroup::Search && place.slot_map.version() < version::SEARCH {
        return Plan::Rejected(
            "ERR search needs all nodes to run this release: run `quorate admin upgrade finalize`"
                .into(),
        );
    }
    let is_eventual = place.slot_map.is_eventual(place.table);
    let has_keys = spec.keys.first > 0 || data.visit_keys.is_some();
    let swaps = matches!(data.split, Split::AllPartitions { over: TableScope::Two, .. });
    let eventual = |table| place.slot_map.is_eventual(table);
    if is_eventual && spec.has(NEEDS_ORDER)
        || swaps && swapped(argv).is_ok_and(|tables| tables.into_iter().any(eventual))
    {
        return Plan::Rejected(format!(
            "ERR {} is not supported on eventual tables: replicas share no common point in time",
            spec.name.to_uppercase()
        ).into());
    }
    if is_eventual
        && has_keys
        && let Some(reason) = eventual::refusal(spec, argv.from(1))
            .or_else(|| quorum_refusal(spec, argv, place.slot_map.eventual_replicas(place.table)))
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
                TableScope::AllTables => {
                    let partitions = place.slot_map.all_except(Default::default()).into_iter();
                    return all_partitions(spec, data, merge, locked, partitions, argv, place);
                }
                TableScope::AllButSkipped => {
                    let partitions = match cluster::skipped_tables(argv.from(3)) {
                        Ok(skipped) => place.slot_map.all_except(skipped).into_iter(),
                        Err(error) => return Plan::Rejected(error),
                    };
                    return all_partitions(spec, data, merge, locked, partitions, argv, place);
                }
                TableScope::Two => match swapped(argv) {
                    Ok([one, other]) if !place.slot_map.share_partitions(one, other) => {
                        return Plan::Rejected(format!(
                            "ERR cannot swap tables {one} and {other}: they have different storage classes or placements"
                        ).into());
                    }
                    // If either table is closed, the request must be addressed to it.
                    Ok([one, other]) => match place.slot_map.partitions_of(other) {
                        closed if closed.first().is_closed() => closed,
                        _ => place.slot_map.partitions_of(one),
                    },
                    Err(error) => return Plan::Rejected(error),
                },
            };
            return all_partitions(spec, data, merge, locked, partitions.iter(), argv, place);
        }
        Split::Scan | Split::Iterate => {
            return Plan::Scan(ClusterScan::new(data.code, argv, place));
        }
        Split::Search => return Plan::Search,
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
            let number = parse_int(argv.get(2)).and_then(|number| u32::try_from(number).ok());
            if data.code == codes::CLUSTER_IMAGE
                && number.is_some_and(|id| place.slot_map.is_replaced(PartitionId(id)))
            {
                return Plan::Rejected("NOSNAPSHOT the partition was split or merged".into());
            }
            return match number.map(PartitionId).filter(|id| place.slot_map.is_stored(*id)) {
                Some(partition) => Plan::One(place.head_without_keys(data, partition)),
                None => Plan::Rejected(
                    "ERR invalid partition: it does not exist, or was split or merged".into(),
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
        allowance: 0,
    };
    Plan::MultiPartition { work, layout }
}

/// The limit on the copies of the arguments that follow the keys, such as the path of `JSON.MGET`. Each key's
/// operation has one.
const REPEATED_BYTES_MAX: usize = 4 << 20;

fn per_key(
    spec: &Spec,
    data: &Data,
    merge: Merge,
    argv: Argv<'_>,
    place: &RoutingContext<'_>,
) -> Plan {
    let step = spec.keys.step as usize;
    let mut builder = PartsBuilder::with_capacity(argv.len() / step.max(1));
    let after_keys = argv.len() + 1 - usize::from(spec.keys.last.unsigned_abs());
    let repeated: usize = argv.from(after_keys).map(<[u8]>::len).sum();
    if repeated * argv.len() > REPEATED_BYTES_MAX {
        return Plan::Rejected(
            "ERR the path is too long for this many keys: send fewer keys".into(),
        );
    }
    for at in spec.keys.positions(argv.len()) {
        let (head, args) = (place.head(data, argv.get(at)), argv.part(at..at + step));
        builder
            .batch_for(head.partition, args.bytes())
            .push(head, args.from(0).chain(argv.from(after_keys)));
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
        allowance: 0,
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
        allowance: 0,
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
            allowance: 0,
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
        self.pieces.push(ReplyPiece { part: partition.0, op: batch.len() as u32 });
        batch
    }

    fn finish(self, merge: Merge) -> (Vec<(PartitionId, TxnPart)>, ReplyLayout) {
        let PartsBuilder { parts, mut pieces } = self;
        for piece in &mut pieces {
            piece.part = parts.partition_point(|(id, _)| id.0 < piece.part) as u32;
        }
        (parts, ReplyLayout { merge, pieces })
    }
}

fn gather(spec: &Spec, data: &Data, argv: Argv<'_>, place: &RoutingContext<'_>) -> Plan {
    let head = place.head_of(spec, data, argv);
    let mut coordinator_ops = Batch::new();
    coordinator_ops.push(head, argv.from(1));
    let (mut too_long, mut keys, mut first, mut is_spread) = (false, 0, None, false);
    Redis::keys(&coordinator_ops.op(0), &mut |table, key| {
        keys += 1;
        too_long |= key.len() > place.key_bytes_max;
        let partition = place.slot_map.partition_of_key(table, key);
        is_spread |= *first.get_or_insert(partition) != partition;
    });
    if too_long {
        return key_too_long(place);
    }
    // A table's only partition has all keys that a pattern can name, and the operation locks that
    // whole partition.
    let has_dynamic_keys =
        sort::has_dynamic_keys(spec, argv.from(1)) && place.partitions().count() > 1;
    if !is_spread && !has_dynamic_keys {
        let code = spec.read_only_code().filter(|_| keys == 1).unwrap_or(head.code);
        return Plan::One(OpHead { code, ..head });
    }
    if spec.flags & BLOCKING != 0
        && let Err(error) = blocking_plan::check(spec, argv)
    {
        return Plan::Rejected(error);
    }
    let mut parts: BTreeMap<PartitionId, TxnPart> = BTreeMap::new();
    Redis::keys(&coordinator_ops.op(0), &mut |table, key| {
        let lock_key = LockKey::Key(table, key.to_vec());
        let partition = place.slot_map.partition_of_key(table, key);
        let lock_requests = &mut parts.entry(partition).or_default().locks;
        lock_requests.push(LockRequest { key: lock_key, access: spec.access() });
    });
    for part in parts.values_mut() {
        part.locks.sort_unstable();
        part.locks.dedup();
    }
    let mut mode = Mode::Interactive(ReadKind::Copies);
    if let Some(steps) = data.steps {
        (steps.query)(coordinator_ops.op(0).args, &mut |key, code, args| {
            let head = OpHead { code, ..place.head(data, key) };
            let part = parts.entry(head.partition).or_default();
            part.batch.push(head, args.iter().copied());
            mode = Mode::Interactive(ReadKind::Replies);
        });
    }
    let layout = ReplyLayout { merge: Merge::Status, pieces: vec![ReplyPiece { part: 0, op: 0 }] };
    let parts = parts.into_iter().collect();
    Plan::MultiPartition {
        work: TxnRequest { mode, parts, coordinator_ops, is_all_or_nothing: false, allowance: 0 },
        layout,
    }
}

/// Returns an error message if a command requires more than the table's number of `replicas`.
fn quorum_refusal(spec: &Spec, argv: Argv<'_>, replicas: u8) -> Option<CommandError> {
    let EventualUse::Versioned { quorum_at } = spec.eventual else { return None };
    let (at, option) = (quorum_at + 1, if spec.has(WRITE) { "WRITE" } else { "READ" });
    if argv.len() != at + 2 || !argv.get(at).eq_ignore_ascii_case(option.as_bytes()) {
        return None;
    }
    let wanted = parse_int(argv.get(at + 1)).filter(|wanted| *wanted > i64::from(replicas))?;
    Some(
        format!(
            "ERR {option} {wanted} exceeds the table's replica count: expected at most {replicas}"
        )
        .into(),
    )
}

/// Returns the two tables of a `SWAPDB` request, or the error for an invalid one.
fn swapped(argv: Argv<'_>) -> Result<[TableIndex; 2], CommandError> {
    rename::tables_to_swap([argv.get(1), argv.get(2)])
}
