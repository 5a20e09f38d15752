//! The replicated state machine of a partition: its tables, prepared transactions, outcomes,
//! [receipts](Receipts) and [staged writes](StagedWrites).
//!
//! An [`Engine`] runs the operations, and a [`TxnTable`] tracks the transactions. [`Replica`]
//! applies the log to both.
//!
//! The replicated state changes by applying log entries ([`Replica::apply_entry`], or
//! [`Replica::apply`] for a single mutation). Entries are applied in order and at their logged
//! timestamps, so the same log always produces the same state. Most leader-only state, such as
//! locks, queues and waiting requests, is outside the replica.
//!
//! A leader's tables are ahead of the log in two ways. First, it executes writes before it proposes
//! them, records how to undo them, and skips them when their entry commits
//! ([`Replica::apply_executed_entry`]). Other mutations, such as the prepares of two-phase commit,
//! wait for the commit.
//!
//! Second, a leader applies a prepared transaction's writes, its *intent*, as soon as it learns of
//! the commit ([`Replica::apply_early`]). Suppose that entry 7 prepares `INCR a`, and entry 9 logs
//! the commit. The leader increments `a` in between and marks the intent as applied, so that entry
//! 9 does not repeat the write, even after a snapshot. Followers increment `a` at entry 9. All use
//! the timestamp of the prepare, and entry 8 cannot write `a`, so they reach the same state.
//!
//! Only the leader decides whether a write may run. It checks locks, holds, memory and the
//! cluster's role first, and clients see the result. A follower that checked again and refused
//! would silently differ from that leader, so a replica applies every logged write. If an intent
//! or a hold forbids the write, the replica also reports a *fault* ([`Replica::faults`]). It does
//! not stop, because all replicas would meet the same entry again after each restart.
//!
//! Three kinds of leader-only state live here for convenience: watched keys, blocked clients, and
//! the *watermarks* below which each Coordinator has finished its transactions
//! ([`TxnTable::done_below`]). They affect no mutation's result and are not in snapshots. The
//! watermarks can only make the leader reject a request that it would otherwise propose.

mod engine;
mod finished;
mod inheritance;
mod intents;
mod locked;
mod outcomes;
mod prepares;
mod proxy_receipts;
mod receipts;
mod staged;
mod state;
mod txn_table;

pub use self::engine::Engine;
pub use self::inheritance::Inheritance;
pub use self::intents::Intent;
pub(crate) use self::outcomes::Outcome;
pub use self::outcomes::Outcomes;
pub use self::proxy_receipts::ProxyReceipts;
pub use self::receipts::Receipts;
pub use self::staged::StagedWrites;
pub(crate) use self::state::{MAGIC, SnapshotHead, VERSION};
pub use self::txn_table::TxnTable;

use self::engine::PREFETCHED_OPS;
use crate::prefetch::prefetch_further_keys;
use crate::record::{Entry, ProxyRecord, Section};
use bytes::Bytes;
use quorate_base::ids::{
    Incarnation, Millis, NodeId, PartitionId, ReplicaId, TABLES, TableIndex, TxnId,
};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled, skips_replay};
use quorate_batch::machine::{CommittedWrite, StateMachine, too_long};
use quorate_batch::receipt::{RequestId, RequestOrigin};
use quorate_batch::refusal::Refusal;
use quorate_batch::{BatchRef, Layout, Op, Replies};
use quorate_cluster::comparison::Comparison;
use quorate_store::eventual::progress::ReplicationProgress;
use quorate_store::eventual::record::SiblingRule;
use quorate_store::pages::DamagedAt;
use quorate_store::tables::eventual::EventualReplica;
use quorate_store::tables::{Access, KeyHasher, Tables};
use quorate_store::waiters::Waiters;
use quorate_txn::protocol::{Decision, LockRequest, Prepare};

/// One logged change to a replica.
#[derive(Debug)]
pub enum Mutation<'a> {
    /// Runs a single operation.
    Run(Op<'a>),
    /// Removes an expired item.
    Expire(TableIndex, &'a [u8]),
    /// Removes a key to free memory.
    Evict {
        /// The key's table.
        table: TableIndex,
        /// The key.
        key: &'a [u8],
        /// Whether the key stays if it has no expiry by the time that the mutation is applied.
        only_expiring: bool,
    },
    /// Turns a transaction part into an intent that locks the given keys. A part whose partition is
    /// the only participant and a voter commits at once instead.
    Prepare(Box<Prepare>, &'a [LockRequest]),
    /// Finishes a transaction in this partition, unless it has already finished. An abort never
    /// revokes a voter's logged vote; at a voter it only rejects a prepare that is not logged yet.
    Decide(TxnId, Decision),
    /// Records that a participant has logged these commits, so they need not be retained for it.
    /// With an empty list, it only logs the current timestamp.
    Applied(Vec<TxnId>, PartitionId),
    /// Records that a participant has logged all commits below these low watermarks.
    Watermarks(Vec<TxnId>, PartitionId),
    /// Records a node's new incarnation. Transactions of its earlier incarnations can no longer
    /// prepare.
    Began(NodeId, Incarnation),
    /// Adds a chunk of encoded operations to the [`StagedWrites`].
    Stage(Bytes),
    /// Runs the first staged chunk, which commits all of them.
    ApplyStaged,
    /// Drops the staged chunks.
    DiscardStaged,
}

/// The result of applying a mutation.
#[derive(Debug, PartialEq, Eq)]
pub enum Applied {
    /// The mutation was applied and has no further result.
    Done,
    /// The transaction part is prepared, with these replies.
    Voted(Replies),
    /// The transaction part is prepared, but its replies are computed only when it commits. This
    /// happens with direct votes.
    Prepared,
    /// The mutation was rejected: the transaction has finished, another intent conflicts, or a vote
    /// is already logged.
    Refused,
    /// The transaction part is prepared but must not commit, because its replies are too large.
    ReplyTooLarge,
    /// The transaction's final outcome, from this decision or an earlier one.
    Decided(Decision),
}

/// The results of applying one entry, in reusable buffers.
#[derive(Debug, Default)]
pub struct ApplyResults {
    /// One reply for each operation of the entry, in order. Empty if no local client is waiting.
    /// Some reads may be marked as skipped.
    pub replies: Replies,
    /// The number of reply bytes already buffered from earlier entries. The caller sets it, and it
    /// counts towards the limits on buffered replies.
    pub waiting: usize,
    /// The results of the mutations other than single operations, in order.
    pub applied: Vec<Applied>,
    /// The previous [`Replica::comparison`], if the entry has replaced it.
    pub(crate) comparison: Option<Box<Comparison>>,
    layout: Layout,
}

impl ApplyResults {
    /// Clears the results and retains the buffers.
    pub fn clear(&mut self) {
        self.replies.clear();
        self.replies.bytes.shrink_to(REPLY_BYTES_RETAINED);
        self.applied.clear();
        self.comparison = None;
    }
}

/// Replaces the reply that begins at offset `start` by an error, and frees its memory.
#[cold]
pub(crate) fn replace_reply<M: StateMachine>(reply: &mut Vec<u8>, start: usize, refusal: &Refusal) {
    reply.truncate(start);
    reply.shrink_to_fit();
    M::refuse(refusal, reply);
}

/// The number of buffered reply bytes above which further reads are skipped. The clients' Sessions
/// retry those reads.
const READS_BYTES_MAX: usize = 64 << 20;

/// The hard limit on buffered reply bytes, which keeps reply offsets from overflowing. A reply that
/// exceeds it is replaced by an error.
const REPLIES_BYTES_MAX: usize = 1 << 31;

const CONTRADICTED: &str = "abort of a transaction already applied here, because another partition \
    lost log entries; move this node's data directory away to resync from the other replicas";

const LOCKED_WRITE: &str = "a write to keys that a transaction has locked";
const PROTECTED_REMOVAL: &str = "the expiry or eviction of a key that is locked or held";

/// The reply buffer capacity in bytes that is retained for the next entry.
pub(crate) const REPLY_BYTES_RETAINED: usize = 1 << 20;

/// The replicated state machine of one partition: its tables, intents and transaction outcomes.
#[derive(Debug)]
pub struct Replica<M> {
    id: PartitionId,
    /// The tables, and the means to run operations on them.
    pub engine: Engine<M>,
    /// The prepared and the finished transactions.
    pub txns: TxnTable,
    /// The writes of a long script that are logged but not applied yet.
    pub staged: StagedWrites,
    /// The replies that other nodes may query after a failure.
    pub receipts: Receipts,
    /// The replies that proxies may query after a failure, and the fences of their earlier attempts.
    pub proxied: ProxyReceipts,
    /// The state of the comparison with the other replicas, as the leader has logged it.
    pub comparison: Box<Comparison>,
    /// The number of comparison rounds that had begun in the snapshot that was loaded, if any.
    loaded_in_round: Option<u64>,
    /// The timestamp of the latest mutation.
    timestamp: Millis,

    /// The total number of items in the snapshot in progress, if there is one.
    snapshot: Option<u64>,
    /// The staged chunks that this snapshot has yet to copy.
    snapshot_staged: StagedWrites,
    /// The partitions whose keys this replica began with. See [`inheritance`].
    parents: Vec<PartitionId>,
    is_keyless: bool,
    /// The replication state restored from a snapshot of an eventual replica. Held until the Bucket
    /// initialises that replica.
    restored_progress: Option<Box<ReplicationProgress>>,
    faults: u64,
}

impl<M: StateMachine> Replica<M> {
    /// Creates an empty replica.
    pub fn new(id: PartitionId, hasher: KeyHasher) -> Replica<M> {
        Replica {
            id,
            engine: Engine::new(hasher),
            txns: TxnTable::new(hasher),
            staged: StagedWrites::default(),
            receipts: Receipts::default(),
            proxied: ProxyReceipts::default(),
            comparison: Box::default(),
            loaded_in_round: None,
            timestamp: Millis(0),
            snapshot: None,
            snapshot_staged: StagedWrites::default(),
            parents: Vec::new(),
            is_keyless: false,
            restored_progress: None,
            faults: 0,
        }
    }

    /// Returns the tables mutably.
    pub fn tables_mut(&mut self) -> &mut Tables {
        &mut self.engine.tables
    }

    /// Makes this a replica of eventual tables that writes as `own`, with the replication state of
    /// its snapshot, if any. `group` is the lowest partition id among the replicas of its keys.
    pub fn begin_eventual(
        &mut self,
        (own, group): (ReplicaId, PartitionId),
        rules: [Option<SiblingRule>; TABLES],
    ) -> &mut EventualReplica {
        self.engine.tables.keyspace.is_flat = true;
        let progress = *self.restored_progress.take().unwrap_or_default();
        let mut copy = EventualReplica::new((own, group), progress, rules, &self.engine.tables);
        copy.written_at = (self.timestamp > Millis(0)).then_some(self.timestamp);
        self.engine.tables.eventual.insert(Box::new(copy))
    }

    /// Returns the tables.
    pub fn tables(&self) -> &Tables {
        &self.engine.tables
    }

    /// Returns the timestamp of the latest applied mutation.
    pub fn last_timestamp(&self) -> Millis {
        self.timestamp
    }

    /// Returns the number of applied mutations that their leader should not have logged, because an
    /// intent or a hold forbids them. Each is evidence of a bug.
    pub fn faults(&self) -> u64 {
        self.faults
    }

    /// Runs a single operation that may write. This is a shortcut for applying [`Mutation::Run`].
    #[inline(always)]
    pub fn run(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) {
        self.timestamp = timestamp;
        self.engine.run(op, timestamp, reply);
    }

    /// Returns a request's receipt, which is empty if the request has logged nothing here. Returns
    /// `None` if the replica may have dropped a receipt.
    pub(crate) fn receipt(&self, request: RequestId) -> Option<&[u8]> {
        let RequestOrigin { node, incarnation, .. } = request.origin;
        let is_current = self.txns.incarnation_of(node) <= Some(incarnation);
        self.receipts.find(request).filter(|_| is_current)
    }

    /// Returns the clients that are blocked on keys.
    pub fn waiters_mut(&mut self) -> &mut Waiters {
        &mut self.engine.tables.observers.waiters
    }

    /// Applies a log entry.
    ///
    /// `leads` is true if local clients are waiting for the replies; otherwise read-only operations
    /// are skipped.
    ///
    /// # Errors
    /// Fails if the entry is corrupt or was written by a newer version. Part of the entry may have
    /// been applied, so the replica must be discarded.
    pub fn apply_entry(
        &mut self,
        entry: &[u8],
        leads: bool,
        answers: &mut ApplyResults,
    ) -> Result<(), DamagedAt> {
        let before = meter::volume();
        self.apply_sections(entry, leads, false, answers)?;
        self.engine.tables.free_for_allocations(before);
        Ok(())
    }

    /// Applies an entry whose writes this replica has already executed as leader, without repeating
    /// them. Single operations add nothing to `answers`. Expiries, evictions and single-partition
    /// transactions each add [`Applied::Done`]. All other mutations are applied as usual.
    ///
    /// # Errors
    /// As for [`Replica::apply_entry`].
    pub fn apply_executed_entry(
        &mut self,
        entry: &[u8],
        answers: &mut ApplyResults,
    ) -> Result<(), DamagedAt> {
        self.apply_sections(entry, true, true, answers)
    }

    fn apply_sections(
        &mut self,
        entry: &[u8],
        leads: bool,
        has_executed: bool,
        answers: &mut ApplyResults,
    ) -> Result<(), DamagedAt> {
        let mut entry = Entry::read(entry)?;
        answers.clear();
        self.timestamp = self.timestamp.max(entry.timestamp());
        self.receipts.expire(self.timestamp);
        let mut is_final = false;
        loop {
            let (at, timestamp) = (entry.at(), self.timestamp);
            let Some(section) = entry.next_section()? else { return Ok(()) };
            let is_final = std::mem::replace(&mut is_final, matches!(section, Section::Executed));
            let mutation = match section {
                Section::Executed => continue,
                Section::Time(time) => {
                    self.timestamp = timestamp.max(time);
                    continue;
                }
                Section::Runs(_) if has_executed => continue,
                Section::Expire(..) | Section::Evict(..) if has_executed => {
                    answers.applied.push(Applied::Done);
                    continue;
                }
                Section::Runs(runs) => {
                    let ApplyResults { replies, layout, waiting, .. } = answers;
                    let ops = runs.decode(layout)?;
                    if !M::knows_all(ops.heads(0, ops.len())) {
                        return Err(DamagedAt::new(at, "unknown operation"));
                    }
                    self.run_all(ops, timestamp, leads.then_some(*waiting), replies);
                    continue;
                }
                Section::Expire(table, key) => Mutation::Expire(table, key),
                Section::Evict(table, key, only_expiring) => {
                    Mutation::Evict { table, key, only_expiring }
                }
                Section::Part(part) => {
                    let ops = part.ops.decode(&mut answers.layout)?;
                    if !M::knows_all(ops.heads(0, ops.len())) {
                        return Err(DamagedAt::new(at, "unknown operation"));
                    }
                    let watermark = TxnId { sequence: part.head.done_below, ..part.head.txn };
                    self.receipts.release_below(watermark.into());
                    if is_final {
                        if !has_executed {
                            if !self.txns.intents().is_empty()
                                && ops.iter().any(|op| self.txns.locked_by_another::<M>(&op))
                            {
                                self.report_fault(LOCKED_WRITE);
                            }
                            self.engine.run_writes(ops, part.head.checked.unwrap_or(timestamp));
                        }
                        answers.applied.push(self.txns.finish_alone(part.head));
                        continue;
                    }
                    let applied = self.prepare_part(
                        part.head,
                        part.participants(),
                        part.locks,
                        (ops, part.ops_bytes),
                        leads,
                    );
                    answers.applied.push(applied);
                    continue;
                }
                Section::CommitMarkers(markers) => {
                    self.prefetch_intents(markers.iter().map(|(txn, _)| txn));
                    if !markers.iter().all(|(txn, decision)| self.apply_outcome(txn, decision)) {
                        return Err(DamagedAt::new(at, CONTRADICTED));
                    }
                    continue;
                }
                Section::Writer(writer) => {
                    self.engine.tables.eventual.iter_mut().for_each(|copy| copy.set_writer(writer));
                    continue;
                }
                Section::Comparison(comparison) => {
                    answers.comparison = Some(std::mem::replace(&mut self.comparison, comparison));
                    continue;
                }
                Section::Stage(chunk) => {
                    let pushed = self.staged.push_checked::<M>(chunk);
                    pushed.map_err(|problem| DamagedAt::new(at, problem))?;
                    answers.applied.push(Applied::Done);
                    continue;
                }
                Section::Receipt(request, replies) => {
                    self.receipts.insert(request, replies, timestamp);
                    continue;
                }
                Section::Release(release) => {
                    self.receipts.release(&release);
                    continue;
                }
                Section::Proxy(record) => {
                    self.apply_proxy_record(*record);
                    continue;
                }
                Section::ApplyStaged => Mutation::ApplyStaged,
                Section::DiscardStaged => Mutation::DiscardStaged,
                Section::Decide(txn, decision) => Mutation::Decide(txn, decision),
                Section::Applied(txns, from) => Mutation::Applied(txns, from),
                Section::Watermarks(watermarks, from) => Mutation::Watermarks(watermarks, from),
                Section::Began(node, incarnation) => Mutation::Began(node, incarnation),
            };
            answers.applied.push(self.apply(mutation, timestamp, &mut Vec::new()));
        }
    }

    fn apply_proxy_record(&mut self, record: ProxyRecord<'_>) {
        match record {
            ProxyRecord::Receipts(window, list) => {
                self.proxied.insert(&window, list, self.timestamp)
            }
            ProxyRecord::Prepared(txn, window, list) if self.txns.intents().contains_key(&txn) => {
                self.proxied.prepare(txn, window, list)
            }
            // The prepare before it was refused.
            ProxyRecord::Prepared(..) => {}
            ProxyRecord::Fence(window) => self.proxied.fence(&window, self.timestamp),
            ProxyRecord::Expiry => self.proxied.expire(self.timestamp),
        }
    }

    /// Runs operations in groups, prefetching slots, items and collections first so that cache
    /// misses overlap. `waiting` is the number of reply bytes already buffered, or `None` if no
    /// client needs the replies.
    fn run_all(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
        waiting: Option<usize>,
        replies: &mut Replies,
    ) {
        let leads = waiting.is_some();
        let waiting = waiting.unwrap_or(0);
        self.timestamp = self.timestamp.max(timestamp);
        let timestamp = self.timestamp;
        for from in (0..ops.len()).step_by(PREFETCHED_OPS) {
            let to = ops.len().min(from + PREFETCHED_OPS);
            self.engine.prefetch(ops, from);
            prefetch_further_keys::<M>(
                (from..to).map(|index| (&self.engine.tables, ops.op(index))),
            );
            for index in from..to {
                let op = ops.op(index);
                if !leads {
                    replies.bytes.clear();
                    self.run_one(&op, timestamp, leads, &mut replies.bytes);
                    continue;
                }
                let start = replies.bytes.len();
                let reads = || M::access(op.head.code) == Access::Read;
                if waiting + start > READS_BYTES_MAX.min(meter::grant()) && reads() {
                    replies.deferred.push(replies.len() as u32);
                    replies.end();
                    continue;
                }
                self.run_one(&op, timestamp, leads, &mut replies.bytes);
                if waiting + replies.bytes.len() > REPLIES_BYTES_MAX {
                    replies.bytes.truncate(start);
                    M::refuse(&too_long::<M>(op.head), &mut replies.bytes);
                }
                replies.end();
            }
        }
        if !leads {
            replies.bytes.clear();
        }
    }

    #[inline]
    fn run_one(&mut self, op: &Op<'_>, timestamp: Millis, leads: bool, reply: &mut Vec<u8>) {
        match M::access(op.head.code) {
            Access::Read if !leads => {}
            Access::Read => self.engine.read_measured(op, timestamp, usize::MAX, reply),
            Access::Write if skips_replay(op.args.bytes()) => {}
            Access::Write
                if self.txns.locked_by_another::<M>(op) && !self.applies_despite(LOCKED_WRITE) =>
            {
                M::refuse(&Refusal::Locked, reply)
            }
            Access::Write if self.engine.journal.is_some() => {
                self.engine.record(CommittedWrite::Run(*op), timestamp)
            }
            Access::Write => self.run(op, timestamp, reply),
        }
    }

    /// Applies a logged mutation. The reply of a [`Mutation::Run`] is appended to `reply`.
    ///
    /// Timestamps never decrease: if `timestamp` is older than the latest applied timestamp, the
    /// latest is used.
    pub fn apply(
        &mut self,
        mutation: Mutation<'_>,
        timestamp: Millis,
        reply: &mut Vec<u8>,
    ) -> Applied {
        self.timestamp = self.timestamp.max(timestamp);
        let timestamp = self.timestamp;
        match mutation {
            Mutation::Run(op) => {
                if self.txns.locked_by_another::<M>(&op) && !self.applies_despite(LOCKED_WRITE) {
                    return Applied::Refused;
                }
                self.run(&op, timestamp, reply);
                Applied::Done
            }
            Mutation::Expire(table, key) => {
                if self.is_protected(table, key) && !self.applies_despite(PROTECTED_REMOVAL) {
                    return Applied::Refused;
                }
                self.engine.record(CommittedWrite::Expire(table, key), timestamp);
                self.engine.tables.expire(table, key, timestamp);
                Applied::Done
            }
            Mutation::Evict { table, key, only_expiring } => {
                if self.is_protected(table, key) && !self.applies_despite(PROTECTED_REMOVAL) {
                    return Applied::Refused;
                }
                self.engine.record(CommittedWrite::Evict(table, key, only_expiring), timestamp);
                self.engine.tables.evict(table, key, only_expiring, timestamp);
                Applied::Done
            }
            Mutation::Prepare(prepare, lock_requests) => self.prepare(*prepare, lock_requests),
            Mutation::Decide(txn, decision) => self.decide(txn, decision),
            Mutation::Applied(txns, from) => {
                txns.into_iter().for_each(|txn| self.txns.outcomes.confirm(txn, from));
                Applied::Done
            }
            Mutation::Watermarks(watermarks, from) => {
                watermarks
                    .into_iter()
                    .for_each(|watermark| self.txns.outcomes.confirm_below(watermark, from));
                Applied::Done
            }
            Mutation::Began(node, incarnation) => {
                self.txns.finished.begin(node, incarnation);
                self.receipts.begin(node, incarnation);
                Applied::Done
            }
            Mutation::Stage(chunk) => {
                self.staged.chunks.push_back(chunk);
                Applied::Done
            }
            Mutation::ApplyStaged => {
                self.apply_staged(timestamp);
                Applied::Done
            }
            Mutation::DiscardStaged => {
                self.staged.discard();
                Applied::Done
            }
        }
    }

    /// Returns whether a leader may expire or evict the unlocked keys of a table. A hold suspends
    /// both, and a key of an eventual table is removed only when the watermark covers it.
    #[inline]
    pub(crate) fn allows_removals(&self, table: TableIndex) -> bool {
        !self.engine.tables.expiry.is_held() && self.engine.tables.rule(table).is_none()
    }

    /// Returns whether no leader should have expired or evicted a key at this position of the log.
    fn is_protected(&self, table: TableIndex, key: &[u8]) -> bool {
        !self.allows_removals(table)
            || !self.txns.intents().is_empty() && self.txns.locks_key(table, key)
    }

    /// Reports a logged mutation that should have been refused. Returns true, because the leader
    /// has executed the mutation, unless a test has broken that rule.
    #[cold]
    fn applies_despite(&mut self, fault: &str) -> bool {
        self.report_fault(fault);
        enabled(Rule::FollowersDoNotDecide)
    }

    /// Counts a fault. Logs the first, second, fourth and so on, because a client may repeat the
    /// command that causes it.
    #[cold]
    fn report_fault(&mut self, fault: &str) {
        if !enabled(Rule::FollowersDoNotDecide) {
            return;
        }
        self.faults += 1;
        if self.faults.is_power_of_two() {
            log::error!(
                target: "replay",
                "partition {}: the log contains {fault} (fault {} of this replica); compare the \
                 replicas with `quorate admin status --verify`, and report this bug",
                self.id,
                self.faults
            );
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
