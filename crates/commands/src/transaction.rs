//! Redis transactions: `MULTI`, `EXEC` and `WATCH`.
//!
//! Between `MULTI` and `EXEC`, the session adds commands to a [`Queue`]. As in Redis, a command's
//! arguments are not parsed before `EXEC`. Unless the queue calls a script, [`Queue::plan`] then
//! turns it into one transaction over all partitions involved:
//!
//! - A command that can run in its keys' partitions becomes operations for those partitions, in
//!   queue order.
//!
//! - If a command cannot be split by partition, such as a `RENAME` across two, the whole
//!   transaction runs as a read-modify-write. Its keys are locked and read, and the coordinator
//!   evaluates the commands in order. Whole-database commands such as `FLUSHALL` and `SWAPDB` then
//!   run on the coordinator for the transaction's keys, and in the partitions for all other keys.
//!
//! - `DBSIZE` returns the partitions' key counts, corrected for the keys that earlier commands of
//!   the transaction created or removed ([`KeyCount`]). In a read-modify-write or after a `SWAPDB`,
//!   `DBSIZE` instead runs after the commit.
//!
//! - Commands such as `PING`, `INFO`, `PUBLISH` and `SCAN` run in order after the commit. Their
//!   replies keep their positions in the `EXEC` reply.
//!
//! - A command that fails puts an error at its position. The other commands still commit, unless a
//!   queued `CLUSTER CHECKPOINT` makes the transaction all-or-nothing.
//!
//! The transaction also includes the watched keys. Their partitions check them for changes once all
//! locks are held.

use super::argv::{Argv, ArgvBuf, table_index};
use super::audit::AuditedAction;
use super::command::client::Client;
use super::command::{Data, Merge, Run, SELECTS_TABLE, SETS_CACHING, Spec, Split, TableScope};
use super::error::{CommandError, CommandResult, MALFORMED_REPLY};
use super::plan::{Plan, plan};
use super::reply::{Reply, integer_reply};
use super::routing::{ReplyLayout, ReplyPiece, RoutingContext};
use super::server::flushes;
use super::spec::{Redis, full_name, lookup};
use super::stats::NodeStats;
use super::tracking::visit_keys_read;
use super::{codes, eventual, session};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::machine::{Scope, StateMachine};
use quorate_batch::{Batch, OpHead, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_store::tables::{Access, KeyHasher};
use quorate_txn::lock_requests::merge;
use quorate_txn::protocol::{LockKey, LockRequest, Mode, ReadKind, TxnPart, TxnRequest, Watched};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The most keys that a client may watch. `EXEC` checks all of them without yielding.
const CLIENT_WATCHED_MAX: usize = 1 << 14;

/// The memory of one watch in bytes, without its key.
const WATCH_BYTES: usize = 192;

/// The keys that a client watches.
#[derive(Debug, Default)]
pub struct WatchedKeys {
    /// Each key's partition, and the version that the partition returned.
    keys: BTreeMap<(TableIndex, Vec<u8>), (PartitionId, u64)>,
    bytes: usize,
    /// The revision of the cluster map when the first key was watched.
    revision: u64,
    pending: Option<Box<PendingWatch>>,
}

/// A `WATCH` whose versions have been requested.
#[derive(Debug)]
struct PendingWatch {
    /// The command's position among the commands in flight.
    position: usize,
    table: TableIndex,
    /// Each key with its partition, in ascending order.
    keys: Vec<(Vec<u8>, PartitionId)>,
}

impl WatchedKeys {
    /// Returns the bytes for which the client is charged. The clients of all `nodes` can watch keys
    /// of the same leader, so each watch counts that many times.
    pub fn memory(&self, nodes: usize) -> usize {
        self.bytes + self.keys.len() * WATCH_BYTES * nodes
    }

    /// Returns whether no key is watched, or about to be.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_pending()
    }

    /// Returns the number of watched keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns a copy of a `WATCH` request without duplicates and without the keys that are already
    /// watched, which keep their original versions.
    ///
    /// # Errors
    /// Returns the error reply if the new keys would exceed the client's watch limits.
    pub fn unwatched(&self, argv: Argv<'_>, table: TableIndex) -> CommandResult<ArgvBuf> {
        let keys: BTreeSet<&[u8]> = argv.from(1).collect();
        let is_new = |key: &&[u8]| !self.keys.contains_key(&(table, key.to_vec()));
        let new: Vec<&[u8]> = keys.into_iter().filter(is_new).collect();
        if self.keys.len() + new.len() > CLIENT_WATCHED_MAX {
            return Err(format!("ERR a client can watch at most {CLIENT_WATCHED_MAX} keys").into());
        }
        Ok(std::iter::once(argv.name()).chain(new).collect())
    }

    /// Records a watched key with its partition and version.
    pub fn watch(&mut self, table: TableIndex, key: &[u8], partition: PartitionId, version: u64) {
        self.bytes += key.len();
        self.keys.insert((table, key.to_vec()), (partition, version));
    }

    /// Records that the command at `position` requests the versions of `argv`, which is a result of
    /// [`WatchedKeys::unwatched`]. `revision` is that of the cluster map.
    pub fn begin(
        &mut self,
        position: usize,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        revision: u64,
    ) {
        if self.keys.is_empty() {
            self.revision = revision;
        }
        let keys = argv.from(1).map(|key| (key.to_vec(), place.partition_of(key))).collect();
        self.pending = Some(Box::new(PendingWatch { position, table: place.table, keys }));
    }

    /// Returns whether a `WATCH` is waiting for its versions.
    #[inline]
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns whether a request may be sent together with the pending `WATCH`, as in `WATCH a b`
    /// and `MGET a b`.
    ///
    /// A read that overtook the `WATCH` could miss a change that `EXEC` does not notice either. The
    /// read must therefore have exactly the same keys. `GET c` could go to another node, and
    /// `GET a` could run while the `WATCH` waits for a lock on `b`.
    pub fn may_accompany(&self, argv: Argv<'_>) -> bool {
        let is_read = |spec: &&Spec| {
            matches!(spec.run, Run::Data(data) if data.visit_keys.is_none())
                && spec.access() == Access::Read
                && spec.accepts_arity(argv.len())
        };
        lookup(argv.name()).filter(is_read).zip(self.pending.as_ref()).is_some_and(
            |(spec, watch)| {
                let keys: BTreeSet<_> =
                    spec.keys.positions(argv.len()).map(|at| argv.get(at)).collect();
                keys.into_iter().eq(watch.keys.iter().map(|(key, _)| &key[..]))
            },
        )
    }

    /// Returns the client's reply for the command at `position`. That is `reply` itself, unless it
    /// has the versions for the pending `WATCH`.
    pub fn on_reply<'a>(&mut self, position: usize, reply: &'a [u8]) -> &'a [u8] {
        let Some(watch) = self.pending.take_if(|watch| watch.position == position) else {
            return reply;
        };
        let Some(versions) = read_versions(reply).filter(|all| all.len() == watch.keys.len())
        else {
            return reply;
        };
        for ((key, partition), version) in watch.keys.iter().zip(versions) {
            self.watch(watch.table, key, *partition, version);
        }
        b"+OK\r\n"
    }

    /// Makes `EXEC` fail if a watched table has been closed since the first `WATCH`, because its
    /// keys may now be written in other partitions. `closed_at` has the last such revision of each
    /// table.
    pub fn invalidate_closed(&mut self, closed_at: &[u64]) {
        for ((table, _), (_, version)) in &mut self.keys {
            if closed_at[table.index()] >= self.revision.max(1) {
                // No partition issues this version.
                *version = 0;
            }
        }
    }

    /// Returns each watched key and version, with the partition that must check it at `EXEC`.
    pub fn watched(&self) -> impl Iterator<Item = (PartitionId, Watched)> {
        self.keys.iter().map(|((table, key), (partition, version))| {
            (*partition, Watched { table: *table, key: key.clone(), version: *version })
        })
    }

    /// Clears the watched keys, and returns the batches that release the watches in their
    /// partitions.
    pub fn clear(&mut self, hasher: KeyHasher) -> Vec<(PartitionId, Batch)> {
        self.bytes = 0;
        let mut leaves: BTreeMap<(PartitionId, TableIndex), Vec<u8>> = BTreeMap::new();
        for ((table, key), (partition, version)) in std::mem::take(&mut self.keys) {
            let leaves = leaves.entry((partition, table)).or_default();
            leaves.extend_from_slice(&hasher.hash(&key).to_le_bytes());
            leaves.extend_from_slice(&version.to_le_bytes());
        }
        let batch = |((partition, table), arg): ((PartitionId, TableIndex), Vec<u8>)| {
            let mut batch = Batch::new();
            batch.push(
                OpHead { code: codes::UNWATCH, partition, table, resp3: false, hash: 0 },
                [&arg[..]],
            );
            (partition, batch)
        };
        leaves.into_iter().map(batch).collect()
    }
}

/// Parses a reply of the `versions` handler. Returns `None` if it is an error or malformed.
pub fn read_versions(reply: &[u8]) -> Option<Vec<u64>> {
    let text = std::str::from_utf8(reply).ok()?;
    let mut lines = text.strip_prefix('*')?.split_terminator("\r\n");
    let count: usize = lines.next()?.parse().ok()?;
    let version = |line: &str| line.strip_prefix(':')?.parse::<i64>().ok().map(i64::cast_unsigned);
    let versions: Vec<u64> = lines.map(version).collect::<Option<_>>()?;
    (versions.len() == count).then_some(versions)
}

/// The commands queued since `MULTI`.
#[derive(Debug, Default)]
pub struct Queue {
    commands: Vec<(&'static Spec, ArgvBuf)>,
    bytes: usize,
    is_aborted: bool,
    /// Whether any command is audited.
    is_audited: bool,
    /// The table of the last valid `SELECT` in the queue.
    selected: Option<TableIndex>,
}

/// The plan for an `EXEC`.
#[derive(Debug)]
pub enum Exec {
    /// The transaction to run, which may be empty, and the plan for assembling its reply.
    Run(TxnRequest, ExecReplyPlan),
    /// The transaction is rejected with this error.
    Rejected(CommandError),
}

/// The plan for assembling the `EXEC` reply, which has one element per queued command.
#[derive(Debug)]
pub struct ExecReplyPlan {
    /// The source of each element, in queue order.
    pub steps: Vec<Step>,
    /// The commands, which are planned again if a partition is split or merged meanwhile.
    pub queue: Queue,
}

/// The source of a queued command's reply.
#[derive(Debug)]
pub enum Step {
    /// The encoded reply is already known.
    Ready(Vec<u8>),
    /// The reply is merged from the partitions' replies.
    Data(ReplyLayout),
    /// The reply is a `DBSIZE` count, computed from the partitions' replies.
    KeyCount(KeyCount),
    /// The session runs the command after the commit, outside the transaction. This applies to
    /// commands such as `SELECT`, `INFO` and `SCAN`.
    Deferred(&'static Spec, ArgvBuf),
}

/// The inputs of a `DBSIZE` inside a transaction. The result is a base count plus `plus` minus
/// `minus`.
#[derive(Debug)]
pub struct KeyCount {
    table: TableIndex,
    /// The partitions' key counts, which sum to the base count. The list is empty if the
    /// transaction has flushed the table. `None` means that the previous `DBSIZE` result is the
    /// base count.
    base: Option<Vec<ReplyPiece>>,
    /// The `EXISTS` replies, as of this `DBSIZE`, for the keys written since the base count.
    plus: Vec<ReplyPiece>,
    /// The `EXISTS` replies for the same keys as of the base count.
    minus: Vec<ReplyPiece>,
}

/// The latest `DBSIZE` result of each table while an `EXEC` reply is assembled. `None` marks a
/// malformed partition reply.
pub type Counts = BTreeMap<TableIndex, Option<i64>>;

impl Queue {
    /// Returns the number of queued commands.
    pub fn count(&self) -> usize {
        self.commands.len()
    }

    /// Returns the memory of the queued commands, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a command.
    ///
    /// # Errors
    /// Returns the error reply if the queue would exceed `bytes_max` bytes.
    pub fn push(&mut self, spec: &'static Spec, argv: Argv<'_>, bytes_max: usize) -> CommandResult {
        self.bytes += argv.memory();
        if self.bytes > bytes_max {
            return Err(format!(
                "ERR the transaction is longer than {bytes_max} bytes: split it, or raise \
                 limits.transaction"
            )
            .into());
        }
        if spec.has(SELECTS_TABLE) {
            self.selected = table_index(argv.get(1)).ok().or(self.selected);
        }
        self.is_audited |= spec.is_audited();
        self.commands.push((spec, argv.from(0).collect()));
        Ok(())
    }

    /// Returns the table that a queued `SELECT` has chosen for the next command, if any.
    pub fn selected(&self) -> Option<TableIndex> {
        self.selected
    }

    /// Returns whether any queued command may write, in which case `CLIENT PAUSE WRITE` holds the
    /// `EXEC`.
    pub fn writes(&self) -> bool {
        self.commands.iter().any(|(spec, _)| spec.may_write())
    }

    /// Returns whether the transaction is not aborted and calls a script. The session runs such a
    /// transaction through the script engine, and must not pass it to [`Queue::plan`].
    pub fn calls_scripts(&self) -> bool {
        let calls = self.commands.iter().any(|(spec, _)| spec.callee().is_some());
        calls && !self.is_aborted && !self.has_checkpoint()
    }

    fn has_checkpoint(&self) -> bool {
        let mut operations = self.commands.iter().filter_map(|(spec, _)| spec.data());
        operations.any(|data| data.code == codes::CLUSTER_CHECKPOINT)
    }

    /// Returns the queued commands in order.
    pub fn commands(&self) -> impl Iterator<Item = (&'static Spec, Argv<'_>)> {
        self.commands.iter().map(|(spec, args)| (*spec, args.argv()))
    }

    /// Consumes the queue and returns its commands in order.
    pub fn into_commands(self) -> Vec<(&'static Spec, ArgvBuf)> {
        self.commands
    }

    /// Visits the keys of the queued read-only commands and the declared keys of queued scripts, so
    /// that `CLIENT TRACKING` can track them.
    pub fn visit_keys_read(&self, table: TableIndex, visit: &mut dyn FnMut(&[u8])) {
        for (spec, argv_buf) in &self.commands {
            visit_keys_read(spec, argv_buf.argv(), table, visit);
        }
    }

    /// Records in `client` the tables that the queued commands may write to, for a later `WAIT` or
    /// `WAITAOF`.
    pub fn record_writes(&self, client: &mut Client) {
        let mut table = client.table;
        for (spec, argv_buf) in &self.commands {
            if spec.has(SELECTS_TABLE) {
                table = table_index(argv_buf.argv().get(1)).unwrap_or(table);
            }
            client.written.record(spec, argv_buf.argv(), table);
        }
    }

    /// Appends the queued commands that the audit log records, each with its position. `table` is
    /// the one that was selected before `MULTI`.
    pub fn audit(&self, mut table: TableIndex, out: &mut Vec<(Option<usize>, AuditedAction)>) {
        if !self.is_audited {
            return;
        }
        for (position, (spec, argv)) in self.commands().enumerate() {
            if spec.has(SELECTS_TABLE) {
                table = table_index(argv.get(1)).unwrap_or(table);
            }
            let actions = crate::spec::audited(spec, argv, table);
            out.extend(actions.into_iter().map(|action| (Some(position), action)));
        }
    }

    /// Returns whether `CLIENT CACHING` is queued. It then applies to the reads of the whole
    /// transaction.
    pub fn has_client_caching(&self) -> bool {
        self.commands.iter().any(|(spec, _)| spec.has(SETS_CACHING))
    }

    /// Marks the transaction as aborted because a command could not be queued. `EXEC` will fail
    /// with `EXECABORT`.
    pub fn mark_aborted(&mut self) {
        self.is_aborted = true;
    }

    /// Builds one transaction from the queued commands and the watched keys.
    pub fn plan(
        self,
        client: &Client,
        stats: &NodeStats,
        watching: &WatchedKeys,
        place: &RoutingContext<'_>,
    ) -> Exec {
        if self.is_aborted {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Exec::Rejected(text.into());
        }
        // Connection commands run after the commit, but affect the commands queued after them:
        // `SELECT` changes the table. Simulate them on a copy of the client.
        let mut client = Cow::Borrowed(client);
        let is_all_or_nothing = self.has_checkpoint();
        let counts_keys =
            self.commands().any(|(spec, _)| spec.data().is_some_and(|data| data.split == COUNTS));
        let mut draft = ExecBuilder { is_all_or_nothing, counts_keys, ..ExecBuilder::default() };
        for (spec, argv_buf) in &self.commands {
            let place = RoutingContext { table: client.table, resp3: client.resp3, ..*place };
            if spec.data().is_none() {
                session::dry_run(spec, client.to_mut(), stats, argv_buf.argv());
            }
            let step = draft.draft(spec, argv_buf, &place);
            if is_all_or_nothing && let Some(reason) = step.obstacle_to_rollback() {
                return Exec::Rejected(
                    format!("EXECABORT Transaction discarded because of: {reason}").into(),
                );
            }
            draft.steps.push(step);
        }
        draft.finish(self, watching, place.slot_map)
    }
}

/// A builder for the transaction and reply plan of an `EXEC`.
#[derive(Default)]
struct ExecBuilder {
    parts: BTreeMap<PartitionId, TxnPart>,
    /// The data commands in unsplit form, used if the transaction has to run as a
    /// read-modify-write.
    unsplit: Batch,
    steps: Vec<DraftStep>,
    writes: bool,
    gathers: bool,
    /// Whether the transaction has a `DBSIZE`, for which the written keys must be tracked.
    counts_keys: bool,
    /// Whether a failed command rolls back the transaction.
    is_all_or_nothing: bool,
    /// A copy of the operations on whole partitions, which the partitions run even in a
    /// read-modify-write.
    whole: BTreeMap<PartitionId, Batch>,
    touched: KeyCountTracker,
}

/// The transaction's writes so far, tracked so that `DBSIZE` can correct the partitions' key
/// counts.
#[derive(Default)]
struct KeyCountTracker {
    /// The keys that may have been written, each with the location of its latest `EXISTS` check.
    keys: BTreeMap<(TableIndex, Vec<u8>), ExistsCheck>,
    /// The keys that may have been written since their table was last counted. The next `DBSIZE`
    /// checks only these.
    since: BTreeMap<TableIndex, BTreeSet<Vec<u8>>>,
    /// The `EXISTS` checks that run before all commands of the transaction, to find out which of
    /// the written keys already existed. They are sent only if a `DBSIZE` needs them.
    before: BTreeMap<PartitionId, Batch>,
    /// The number of queued commands so far that flush each table. After a flush, `DBSIZE` counts
    /// from zero.
    emptied: BTreeMap<TableIndex, u32>,
    /// The tables that a queued `DBSIZE` has counted since their last flush. The next `DBSIZE` on
    /// such a table starts from the previous result.
    counted: BTreeSet<TableIndex>,
    /// The tables of the queued `SWAPDB` commands. Any later `DBSIZE` runs after the commit,
    /// because its count cannot be corrected.
    swapped: BTreeSet<TableIndex>,
}

/// The location of an `EXISTS` check for one key. `DBSIZE` compares two such checks to learn
/// whether the transaction created or removed the key.
#[derive(Clone, Copy)]
struct ExistsCheck {
    /// Whether the check is in [`KeyCountTracker::before`] rather than in the partition's main
    /// batch.
    before: bool,
    partition: PartitionId,
    place: u32,
    /// The table's flush count at the time of the check. A later flush makes the check obsolete,
    /// because it removes the key.
    emptied: u32,
}

enum DraftStep {
    Ready(Vec<u8>),
    Deferred(&'static Spec, ArgvBuf),
    /// The merge rule, and the location of each reply as a partition and an index into its batch.
    Data(Merge, Vec<(PartitionId, u32)>),
    /// The reply locations for a `DBSIZE`. `late` holds the command itself, which runs after the
    /// commit if the transaction becomes a read-modify-write.
    KeyCount {
        table: TableIndex,
        base: Option<Vec<(PartitionId, u32)>>,
        plus: Vec<(PartitionId, u32)>,
        minus: Vec<ExistsCheck>,
        late: (&'static Spec, ArgvBuf),
    },
}

impl DraftStep {
    /// Returns the reason why the step cannot be part of an all-or-nothing transaction: it has
    /// already failed, or it would run outside the commit.
    fn obstacle_to_rollback(&self) -> Option<String> {
        match self {
            DraftStep::Data(..) => None,
            DraftStep::Ready(reply) => {
                Some(String::from_utf8_lossy(reply.strip_prefix(b"-")?).trim_end().to_owned())
            }
            DraftStep::Deferred(spec, args) if spec.has(SELECTS_TABLE) => {
                table_index(args.argv().get(1)).err().map(String::from)
            }
            DraftStep::Deferred(spec, _) | DraftStep::KeyCount { late: (spec, _), .. } => Some(
                format!("ERR '{}' cannot be combined with CLUSTER CHECKPOINT", full_name(spec)),
            ),
        }
    }
}

/// The split strategy that identifies `DBSIZE`.
const COUNTS: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Sum, locked: false };

impl ExecBuilder {
    fn draft(
        &mut self,
        spec: &'static Spec,
        argv_buf: &ArgvBuf,
        place: &RoutingContext<'_>,
    ) -> DraftStep {
        if spec.is_unwatch() {
            // `EXEC` checks and clears the watched keys itself, so a queued `UNWATCH` has no
            // effect.
            return DraftStep::Ready(b"+OK\r\n".to_vec());
        }
        let argv = argv_buf.argv();
        let planned = plan(spec, argv, place);
        if let Plan::Rejected(error) = &planned {
            let mut refused = Vec::new();
            Reply::new(&mut refused, place.resp3).error(error);
            return DraftStep::Ready(refused);
        }
        let Some(data) = spec.data() else { return DraftStep::Deferred(spec, argv_buf.clone()) };
        if place.slot_map.is_eventual(place.table) {
            let mut refused = Vec::new();
            Reply::new(&mut refused, place.resp3).error(eventual::NO_TRANSACTION);
            return DraftStep::Ready(refused);
        }
        if spec.scope() == Scope::PartitionRead {
            return match data.split == COUNTS && self.touched.swapped.is_empty() {
                true => self.count(spec, data, argv_buf, place),
                false => DraftStep::Deferred(spec, argv_buf.clone()),
            };
        }
        self.writes |= spec.access() == Access::Write;
        if spec.scope() == Scope::Partition {
            self.add_whole_partition_op(&planned, argv);
            self.touched.touch_tables(spec, argv, place.table);
        }
        self.unsplit.push(place.head_of(spec, &data, argv), argv.from(1));
        if self.counts_keys && spec.access() == Access::Write {
            let op = self.unsplit.op(self.unsplit.len() - 1);
            Redis::keys(&op, &mut |table, key| self.touched.touch(exists(table, key, place), key));
        }
        match planned {
            Plan::One(head) => {
                let batch = &mut self.parts.entry(head.partition).or_default().batch;
                batch.push(head, argv.from(1));
                DraftStep::Data(Merge::Status, vec![(head.partition, batch.len() as u32 - 1)])
            }
            // An all-or-nothing command also runs on the coordinator, so that its failure does not
            // abort the other commands.
            Plan::MultiPartition { work, .. }
                if matches!(work.mode, Mode::Interactive(_)) || work.is_all_or_nothing =>
            {
                self.gathers = true;
                DraftStep::Data(Merge::Status, Vec::new())
            }
            Plan::MultiPartition { work, layout } => {
                let parts = work.parts.into_iter().map(|(id, part)| (id, part.batch));
                self.add_batches(parts.collect(), layout)
            }
            Plan::FanOut { batches, layout } => self.add_batches(batches, layout),
            Plan::Session(_)
            | Plan::Node(_)
            | Plan::PubSub(_)
            | Plan::Script(_)
            | Plan::Acl(_)
            | Plan::Scan(_)
            | Plan::Rejected(_) => DraftStep::Deferred(spec, argv_buf.clone()),
        }
    }

    /// Plans a `DBSIZE`. Adds a count per partition if there is no base count yet, and an `EXISTS`
    /// check for each key written since the previous count.
    fn count(
        &mut self,
        spec: &'static Spec,
        data: Data,
        argv_buf: &ArgvBuf,
        place: &RoutingContext<'_>,
    ) -> DraftStep {
        let (table, touched) = (place.table, &mut self.touched);
        let mut push_op = |head: OpHead, key: Option<&[u8]>| {
            let batch = &mut self.parts.entry(head.partition).or_default().batch;
            batch.push(head, key);
            (head.partition, batch.len() as u32 - 1)
        };
        let emptied = touched.emptied.get(&table).copied().unwrap_or_default();
        let base = touched.counted.insert(table).then(|| {
            let partitions = place.partitions();
            let partitions = partitions.iter().filter(|_| emptied == 0);
            let count = |partition| OpHead { partition, hash: 0, ..place.head(&data, b"") };
            partitions.map(|partition| push_op(count(partition), None)).collect()
        });
        let (mut plus, mut minus) = (Vec::new(), Vec::new());
        for key in touched.take_since(table) {
            let (partition, at) = push_op(exists(table, &key, place), Some(&key));
            plus.push((partition, at));
            let check = ExistsCheck { before: false, partition, place: at, emptied };
            let last = touched.keys.insert((table, key), check);
            minus.extend(last.filter(|last| last.emptied == emptied));
        }
        DraftStep::KeyCount { table, base, plus, minus, late: (spec, argv_buf.clone()) }
    }

    /// Copies the operations of a whole-partition command, such as `FLUSHDB`, into `whole`, in case
    /// the transaction becomes a read-modify-write.
    fn add_whole_partition_op(&mut self, planned: &Plan, argv: Argv<'_>) {
        match planned {
            Plan::One(head) => {
                self.whole.entry(head.partition).or_default().push(*head, argv.from(1));
            }
            Plan::MultiPartition { work, .. } => {
                for (id, part) in &work.parts {
                    let batch = self.whole.entry(*id).or_default();
                    part.batch.iter().for_each(|op| batch.push_op(&op));
                }
            }
            _ => {}
        }
    }

    /// Returns each partition's lock requests and whole-partition operations for a
    /// read-modify-write transaction.
    fn gathered(
        &mut self,
        watching: &WatchedKeys,
        slot_map: &SlotMap,
    ) -> BTreeMap<PartitionId, TxnPart> {
        let mut locks: BTreeMap<PartitionId, Vec<LockRequest>> = BTreeMap::new();
        for op in self.unsplit.iter() {
            let access = Redis::access(op.head.code);
            Redis::keys(&op, &mut |table, key| {
                let request = LockRequest { key: LockKey::Key(table, key.to_vec()), access };
                locks.entry(slot_map.partition_of_key(table, key)).or_default().push(request);
            });
        }
        for (id, watched) in watching.watched() {
            let key = LockKey::Key(watched.table, watched.key);
            locks.entry(id).or_default().push(LockRequest { key, access: Access::Read });
        }
        let mut parts: BTreeMap<PartitionId, TxnPart> = BTreeMap::new();
        for (id, locks) in locks {
            let locks = locks
                .into_iter()
                .flat_map(|one| in_swapped_tables(one, &self.touched.swapped, slot_map));
            parts.insert(id, TxnPart { locks: merge(locks.collect()), ..TxnPart::default() });
        }
        for (id, batch) in std::mem::take(&mut self.whole) {
            parts.entry(id).or_default().batch = batch;
        }
        parts
    }

    /// Appends one command's batches to the transaction parts, and returns the new locations of its
    /// replies.
    fn add_batches(
        &mut self,
        batches: Vec<(PartitionId, Batch)>,
        layout: ReplyLayout,
    ) -> DraftStep {
        let mut places = Vec::with_capacity(batches.len());
        for (id, batch) in batches {
            let part = &mut self.parts.entry(id).or_default().batch;
            places.push((id, part.len() as u32));
            batch.iter().for_each(|op| part.push_op(&op));
        }
        let place = |piece: &ReplyPiece| {
            let (id, first) = places[piece.part as usize];
            (id, first + piece.op)
        };
        DraftStep::Data(layout.merge, layout.pieces.iter().map(place).collect())
    }

    fn finish(mut self, queue: Queue, watching: &WatchedKeys, slot_map: &SlotMap) -> Exec {
        let counts = self.steps.iter().any(|step| matches!(step, DraftStep::KeyCount { .. }));
        let mut before = BTreeMap::new();
        if self.gathers {
            self.parts = self.gathered(watching, slot_map);
        } else if counts {
            for (id, mut batch) in std::mem::take(&mut self.touched.before) {
                let txn_part = self.parts.entry(id).or_default();
                before.insert(id, batch.len() as u32);
                txn_part.batch.iter().for_each(|op| batch.push_op(&op));
                txn_part.batch = batch;
            }
        }
        for (id, watched) in watching.watched() {
            self.parts.entry(id).or_default().watched.push(watched);
        }
        let order: BTreeMap<PartitionId, u32> = self.parts.keys().copied().zip(0..).collect();
        let first = |(id, op): (PartitionId, u32)| ReplyPiece { part: order[&id], op };
        let piece = |(id, op): (PartitionId, u32)| {
            first((id, op + before.get(&id).copied().unwrap_or_default()))
        };
        let mut next = 0..;
        let step = |step: DraftStep| match step {
            DraftStep::Ready(answer) => Step::Ready(answer),
            DraftStep::Deferred(spec, argv_buf) => Step::Deferred(spec, argv_buf),
            DraftStep::Data(..) if self.gathers => {
                let op = next.next().unwrap_or_default();
                Step::Data(ReplyLayout {
                    merge: Merge::Status,
                    pieces: vec![ReplyPiece { part: 0, op }],
                })
            }
            DraftStep::Data(merge, pieces) => {
                Step::Data(ReplyLayout { merge, pieces: pieces.into_iter().map(piece).collect() })
            }
            DraftStep::KeyCount { late: (spec, argv_buf), .. } if self.gathers => {
                Step::Deferred(spec, argv_buf)
            }
            DraftStep::KeyCount { table, base, plus, minus, .. } => {
                let check = |check: ExistsCheck| match check.before {
                    true => first((check.partition, check.place)),
                    false => piece((check.partition, check.place)),
                };
                Step::KeyCount(KeyCount {
                    table,
                    base: base.map(|counts| counts.into_iter().map(piece).collect()),
                    plus: plus.into_iter().map(piece).collect(),
                    minus: minus.into_iter().map(check).collect(),
                })
            }
        };
        let steps = std::mem::take(&mut self.steps).into_iter().map(step).collect();
        let mode = match (self.gathers, self.writes) {
            (true, _) => Mode::Interactive(ReadKind::Copies),
            (false, true) => Mode::Write,
            (false, false) => Mode::Read,
        };
        let evaluated = if self.gathers { self.unsplit } else { Batch::new() };
        let parts = self.parts.into_iter().collect();
        let is_all_or_nothing = self.is_all_or_nothing;
        let work =
            TxnRequest { mode, parts, coordinator_ops: evaluated, is_all_or_nothing, allowance: 0 };
        Exec::Run(work, ExecReplyPlan { steps, queue })
    }
}

/// Returns the lock requests that a key needs in a transaction that swaps tables. If its table is
/// one of them, its name may refer to the key of any other.
fn in_swapped_tables(
    request: LockRequest,
    swapped: &BTreeSet<TableIndex>,
    slot_map: &SlotMap,
) -> Vec<LockRequest> {
    match &request.key {
        LockKey::Key(own, key) if swapped.contains(own) => swapped
            .iter()
            .filter(|table| slot_map.share_partitions(*own, **table))
            .map(|table| LockRequest {
                key: LockKey::Key(*table, key.clone()),
                access: Access::Write,
            })
            .collect(),
        _ => vec![request],
    }
}

/// Returns the header of an `EXISTS` operation on the key.
fn exists(table: TableIndex, key: &[u8], place: &RoutingContext<'_>) -> OpHead {
    let partition = place.slot_map.partition_of_key(table, key);
    let hash = place.hasher.hash(key);
    OpHead { code: codes::EXISTS, partition, table, resp3: false, hash }
}

impl KeyCountTracker {
    /// Records that a key may be written, so that a later `DBSIZE` can correct its count. The first
    /// write also adds an `EXISTS` check that runs before all commands.
    fn touch(&mut self, head: OpHead, key: &[u8]) {
        let KeyCountTracker { keys, before, since, .. } = self;
        let (table, partition) = (head.table, head.partition);
        if !since.entry(table).or_default().insert(key.to_vec()) {
            return;
        }
        keys.entry((table, key.to_vec())).or_insert_with(|| {
            let batch = before.entry(partition).or_default();
            batch.push(head, [key]);
            ExistsCheck { before: true, partition, place: batch.len() as u32 - 1, emptied: 0 }
        });
    }

    /// Removes and returns the keys that may have been written since the table was last counted.
    fn take_since(&mut self, table: TableIndex) -> BTreeSet<Vec<u8>> {
        self.since.remove(&table).unwrap_or_default()
    }

    /// Records that a queued command flushes the table, only so that a later `DBSIZE` in the
    /// transaction counts from zero. This method deletes no data.
    fn empty(&mut self, table: TableIndex) {
        *self.emptied.entry(table).or_default() += 1;
        self.counted.remove(&table);
        self.take_since(table);
    }

    /// Records a queued `FLUSHDB`, `FLUSHALL` or `SWAPDB`, so that a later `DBSIZE` in the
    /// transaction accounts for it.
    fn touch_tables(&mut self, spec: &Spec, argv: Argv<'_>, table: TableIndex) {
        match spec.data().map(|data| data.code) {
            Some(codes::FLUSHDB) if flushes(argv) => self.empty(table),
            Some(codes::FLUSHALL) if flushes(argv) => {
                TableIndex::all().for_each(|table| self.empty(table))
            }
            Some(codes::FLUSHDB | codes::FLUSHALL) => {}
            _ => self.swapped.extend(argv.from(1).filter_map(|arg| table_index(arg).ok())),
        }
    }
}

impl Step {
    /// Appends this step's element of the `EXEC` reply, unless the session has to run the command.
    /// `counts` carries `DBSIZE` results from one step to the next.
    pub fn merge(&self, replies: &[Replies], counts: &mut Counts, reply: &mut Reply<'_>) {
        match self {
            Step::Ready(answer) => reply.raw(answer),
            Step::Data(layout) => layout.merge(replies, reply),
            Step::KeyCount(key_count) => match key_count.count(replies, counts) {
                Some(count) => reply.int(count),
                None => reply.error(&MALFORMED_REPLY),
            },
            Step::Deferred(..) => {}
        }
    }
}

impl KeyCount {
    fn count(&self, replies: &[Replies], counts: &mut Counts) -> Option<i64> {
        let sum = |pieces: &[ReplyPiece]| {
            pieces
                .iter()
                .try_fold(0i64, |sum, piece| sum.checked_add(integer_reply(piece.reply(replies)?)?))
        };
        let before = match &self.base {
            Some(counted) => sum(counted),
            None => counts.get(&self.table).copied().flatten(),
        };
        let change = || sum(&self.plus)?.checked_sub(sum(&self.minus)?);
        let count = before.and_then(|before| before.checked_add(change()?));
        counts.insert(self.table, count);
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_round_trip() {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, true);
        reply.array(2);
        reply.int(7);
        reply.int((u64::MAX >> 1) as i64);
        assert_eq!(read_versions(&out), Some(vec![7, u64::MAX >> 1]));
        for damaged in [&b"-ERR x\r\n"[..], b"*2\r\n:1\r\n", b"*1\r\n$1\r\na\r\n", b"", b"*\r\n"] {
            assert_eq!(read_versions(damaged), None, "{damaged:?}");
        }
    }
}
