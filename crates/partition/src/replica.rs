//! The replicated state machine of a partition: its tables, intents and transaction outcomes.
//!
//! A replica changes only by applying log entries ([`Replica::apply_entry`], or [`Replica::apply`]
//! for a single mutation). Entries are applied in order and at their logged timestamps, so the same
//! log always produces the same state. Leader-only state, such as locks, queues and parked
//! requests, is outside it.
//!
//! A leader's tables are ahead of the log in two ways. First, it executes writes before it proposes
//! them, records how to undo them, and skips them when their entry commits
//! ([`Replica::apply_executed_entry`]). The entry's other mutations wait for the commit.
//!
//! Second, a leader applies a prepared transaction's writes, its *intent*, as soon as it learns of
//! the commit ([`Replica::apply_early`]). Suppose that entry 7 prepares `INCR a`, and entry 9 logs
//! the commit. The leader increments `a` in between and marks the intent as applied, so that entry
//! 9 does not repeat the write, even after a snapshot. Followers increment `a` at entry 9. All use
//! the timestamp of the prepare, and entry 8 cannot write `a`, so they reach the same state.
//!
//! Three kinds of leader-only state live here for convenience: watched keys, blocked clients, and
//! the low watermarks received from Coordinators ([`Replica::done_below`]). They affect no
//! mutation's result and are not in snapshots. The watermarks can only make the leader reject a
//! request that it would otherwise propose.

mod dry_run;
mod finished;
mod inheritance;
mod intents;
mod locked;
mod outcomes;
mod state;

pub use self::inheritance::Inheritance;
pub use self::intents::Intent;
pub(crate) use self::outcomes::Outcome;
pub use self::outcomes::Outcomes;
pub(crate) use self::state::{MAGIC, SnapshotHead, VERSION};

use crate::prefetch::{prefetch, prefetch_further_keys};
use crate::record::{Entry, Section};
use finished::FinishedTxns;
use locked::LockedHashes;
use quorate_base::ids::{
    Incarnation, Millis, NodeId, PartitionId, ReplicaId, TABLES, TableIndex, TxnId,
};
use quorate_base::meter::{self, Work};
use quorate_batch::machine::{
    CommittedWrite, CostLimit, Scope, StateMachine, TxnCost, is_repeatable, too_long,
};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, BatchRef, Layout, Op, Replies};
use quorate_store::collection::Thresholds;
use quorate_store::eventual::progress::ReplicationProgress;
use quorate_store::eventual::record::SiblingRule;
use quorate_store::key_state::KeyState;
use quorate_store::pages::DamagedAt;
use quorate_store::tables::eventual::EventualReplica;
use quorate_store::tables::{Access, Expiries, KeyHasher, Overlay, Tables};
use quorate_store::waiters::{Waiter, Waiters};
use quorate_store::watches::Watches;
use quorate_txn::maps::TxnMap;
use quorate_txn::prepared_part::PrepareHead;
use quorate_txn::protocol::{Decision, LockKey, LockRequest, Mode, Prepare, TxnStatus, Watched};
use std::marker::PhantomData;

/// One logged change to a replica.
#[derive(Debug)]
pub enum Mutation<'a> {
    /// Runs a single operation.
    Run(Op<'a>),
    /// Removes an expired item.
    Expire(TableIndex, &'a [u8]),
    /// Removes a key to free memory, unless an intent locks it or the partition has a hold.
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
    layout: Layout,
}

impl ApplyResults {
    /// Clears the results and retains the buffers.
    pub fn clear(&mut self) {
        self.replies.clear();
        self.replies.bytes.shrink_to(REPLY_BYTES_RETAINED);
        self.applied.clear();
    }
}

/// The number of operations whose items are prefetched together. It is large enough for cache
/// misses to overlap, and small enough for the items to stay cached until they are used.
const PREFETCHED_OPS: usize = 128;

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

/// The reply buffer capacity in bytes that is retained for the next entry.
pub(crate) const REPLY_BYTES_RETAINED: usize = 1 << 20;

/// The replicated state machine of one partition: its tables, intents and transaction outcomes.
#[derive(Debug)]
pub struct Replica<M> {
    id: PartitionId,
    tables: Tables,
    /// The overlay for dry runs of transaction parts. Empty between uses.
    overlay: Overlay,
    intents: TxnMap<Intent>,
    /// The hashes of the keys that intents lock.
    locked: LockedHashes,
    outcomes: Outcomes,
    /// Finished transactions, according to the log.
    finished: FinishedTxns,
    /// The timestamp of the latest mutation.
    timestamp: Millis,
    /// Finished transactions, according to messages from Coordinators. This state is leader-only.
    reported_finished: FinishedTxns,
    /// The total number of items in the snapshot in progress, if there is one.
    snapshot: Option<u64>,
    /// The partitions whose keys this replica began with. See [`inheritance`].
    parents: Vec<PartitionId>,
    is_keyless: bool,
    /// The replication state restored from a snapshot of an eventual replica. Held until the Bucket
    /// initialises that replica.
    restored_progress: Option<Box<ReplicationProgress>>,
    /// A reusable buffer for decoding operations.
    layout: Layout,
    /// A buffer for replies that no client is waiting for.
    discarded_reply: Vec<u8>,
    /// If set, the replica has no clients' keys, and records their changes here. A standby thus
    /// learns which writes of a log have taken effect.
    pub journal: Option<Box<Batch>>,
    machine: PhantomData<M>,
}

impl<M: StateMachine> Replica<M> {
    /// Creates an empty replica.
    pub fn new(id: PartitionId, hasher: KeyHasher) -> Replica<M> {
        Replica {
            id,
            tables: Tables::new(hasher),
            overlay: Overlay::new(hasher),
            intents: TxnMap::default(),
            locked: LockedHashes::default(),
            outcomes: Outcomes::default(),
            finished: FinishedTxns::default(),
            timestamp: Millis(0),
            reported_finished: FinishedTxns::default(),
            snapshot: None,
            parents: Vec::new(),
            is_keyless: false,
            restored_progress: None,
            layout: Layout::default(),
            discarded_reply: Vec::new(),
            journal: None,
            machine: PhantomData,
        }
    }

    /// Returns the tables mutably.
    pub fn tables_mut(&mut self) -> &mut Tables {
        &mut self.tables
    }

    /// Makes this a replica of eventual tables that writes as `own`, with the replication state of
    /// its snapshot, if any. `group` is the lowest partition id among the replicas of its keys.
    pub fn begin_eventual(
        &mut self,
        (own, group): (ReplicaId, PartitionId),
        rules: [Option<SiblingRule>; TABLES],
    ) -> &mut EventualReplica {
        self.tables.keyspace.is_flat = true;
        let progress = *self.restored_progress.take().unwrap_or_default();
        let mut copy = EventualReplica::new((own, group), progress, rules, &self.tables);
        copy.written_at = (self.timestamp > Millis(0)).then_some(self.timestamp);
        self.tables.eventual.insert(Box::new(copy))
    }

    /// Returns the tables.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Sets the size limits for the compact encodings of collections. Replicas may use different
    /// limits.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.tables.thresholds = thresholds;
        self.overlay.tables.thresholds = thresholds;
    }

    /// Returns the intents, which are the prepared transaction parts whose outcome is not logged
    /// yet.
    pub fn intents(&self) -> &TxnMap<Intent> {
        &self.intents
    }

    /// Returns the commits that some participant has not confirmed yet.
    pub fn outcomes(&self) -> &Outcomes {
        &self.outcomes
    }

    /// Returns the timestamp of the latest applied mutation.
    pub fn last_timestamp(&self) -> Millis {
        self.timestamp
    }

    /// Runs a read-only operation. Expired items are not removed, but are recorded for
    /// [`Replica::expired`].
    #[inline(always)]
    pub fn read(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) {
        self.tables.begin(timestamp, Access::Read);
        M::run(op, &mut self.tables, timestamp, reply);
    }

    /// Runs a single operation that may write. This is a shortcut for applying [`Mutation::Run`].
    #[inline(always)]
    pub fn run(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) {
        self.timestamp = timestamp;
        self.tables.begin(timestamp, Access::Write);
        M::run(op, &mut self.tables, timestamp, reply);
    }

    /// Runs a write ahead of its log entry. The replica's timestamp stays that of the log.
    #[inline]
    pub(crate) fn run_ahead(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) {
        self.tables.begin(timestamp, Access::Write);
        M::run(op, &mut self.tables, timestamp, reply);
    }

    /// Clears the recorded expired items, so that [`Replica::expired`] reports only those that
    /// later reads find. Earlier findings were either logged with their replies or never shown to a
    /// client.
    #[inline]
    pub(crate) fn clear_expired(&mut self) {
        self.tables.expiry.forget_expired();
    }

    /// Takes the expired items that reads have found since [`Replica::clear_expired`]. The caller
    /// must log their expiry.
    #[inline]
    pub fn expired(&mut self) -> Option<Vec<(TableIndex, Vec<u8>)>> {
        self.tables.expiry.has_expired().then(|| self.tables.expiry.take_expired())
    }

    /// Performs one step of lazy freeing and digest computation. Returns false if no work remains.
    pub(crate) fn run_background_step(&mut self) -> bool {
        let frees = self.tables.free_some();
        self.tables.verifier.step(&mut self.tables.keyspace) || frees
    }

    /// Returns whether an item had expired by the log's latest timestamp. No later leader can issue
    /// an earlier timestamp, so such an expiry is final.
    pub(crate) fn is_expired_in_log(&self, table: TableIndex, key: &[u8]) -> bool {
        self.tables.was_expired(table, key, self.timestamp)
    }

    /// Scans for expired items and records them for [`Replica::expired`]. See [`Tables::sweep`].
    pub(crate) fn sweep(
        &mut self,
        table: TableIndex,
        cursor: u64,
        cells: usize,
        timestamp: Millis,
    ) -> u64 {
        self.tables.begin(timestamp, Access::Read);
        self.tables.sweep(table, cursor, cells)
    }

    /// Runs the operations of a transaction part on the tables, and returns their replies.
    ///
    /// # Errors
    /// Fails at a transaction's cost limit. The caller must then undo any writes.
    pub(crate) fn try_part(
        &mut self,
        ops: &Batch,
        timestamp: Millis,
        access: impl Fn(quorate_batch::OpCode) -> Access,
    ) -> Result<Replies, CostLimit> {
        let (mut replies, mut cost) = (Replies::default(), TxnCost::default());
        for op in ops.iter() {
            self.tables.begin(timestamp, access(op.head.code));
            cost.run::<M>(&op, &mut self.tables, &mut replies)?;
        }
        Ok(replies)
    }

    /// Runs a read, and replaces its reply by an error if it needs too much memory.
    #[inline(always)]
    pub(crate) fn read_measured(
        &mut self,
        op: &Op<'_>,
        timestamp: Millis,
        allowance: usize,
        reply: &mut Vec<u8>,
    ) {
        let start = reply.len();
        let read = meter::run_as(
            M::is_metered(op.head.code).then_some(Work::Read),
            #[inline(always)]
            || self.read(op, timestamp, reply),
        );
        let bytes = reply.len() - start;
        // The Bucket defers a read that exceeds its allowance, until the client's node has room.
        let is_exempt = || {
            !M::is_metered(op.head.code)
                || allowance < usize::MAX
                    && is_repeatable::<M>(op.head)
                    && (bytes > allowance || meter::can_keep_admitted(bytes))
        };
        if read.is_err() || !meter::can_keep(bytes) && !is_exempt() {
            replace_reply::<M>(reply, start, &Refusal::Exhausted);
        }
    }

    /// Returns snapshots of the requested keys as of `timestamp`.
    pub fn key_snapshots(
        &mut self,
        lock_requests: &[LockRequest],
        timestamp: Millis,
    ) -> Vec<KeyState> {
        self.tables.begin(timestamp, Access::Read);
        let keys = lock_requests.iter().filter_map(|lock_request| match &lock_request.key {
            LockKey::Key(table, key) => Some((*table, key)),
            LockKey::Whole => None,
        });
        keys.map(|(table, key)| self.tables.key_state(table, key)).collect()
    }

    /// Returns the expiry information of the requested keys as of `timestamp`, for a grant in this
    /// mode.
    pub(crate) fn expiries(
        &self,
        lock_requests: &[LockRequest],
        mode: Mode,
        timestamp: Millis,
    ) -> Expiries {
        let each = lock_requests.iter().map(|lock_request| match &lock_request.key {
            LockKey::Key(table, key) => self.tables.expiries(*table, key, timestamp),
            // A script may go on to read any key of the partition, and any of them may expire next.
            LockKey::Whole if matches!(mode, Mode::Interactive(_)) => Expiries {
                next: Some(Millis(timestamp.0.saturating_add(1))),
                ..Expiries::default()
            },
            LockKey::Whole => Expiries::default(),
        });
        let start = Expiries { is_held: self.tables.expiry.is_held(), ..Expiries::default() };
        each.fold(start, Expiries::merge)
    }

    /// Returns whether all watched keys still have the versions that their watcher saw. A key that
    /// has expired by `timestamp` counts as changed, even if it has not been removed yet.
    pub(crate) fn is_unchanged(&self, watched: &[Watched], timestamp: Millis) -> bool {
        let tables = &self.tables;
        watched.iter().all(|key| tables.is_unchanged((key.table, &key.key), key.version, timestamp))
    }

    /// Starts a new epoch of watch versions, so that no earlier `WATCH` can match. Discards all
    /// existing watches and blocked clients, and resets the backup state.
    pub(crate) fn reset_watches(&mut self, incarnation: Incarnation) {
        self.tables.observers.waiters = Waiters::default();
        self.tables.observers.watches = Watches::new(incarnation);
        self.tables.backups.reset(&mut self.tables.keyspace, incarnation);
    }

    /// Discards watches that have not been used recently.
    pub(crate) fn expire_watches(&mut self, now: Millis) {
        self.tables.observers.watches.expire(now);
    }

    /// Checks the changed keys that clients are blocked on, and returns the clients to wake.
    pub fn serve_waiters(&mut self, timestamp: Millis) -> Vec<Waiter> {
        self.tables.begin(timestamp, Access::Read);
        self.tables.serve_waiters(M::available);
        self.tables.observers.waiters.take_notifications()
    }

    /// Returns the clients that are blocked on keys.
    pub fn waiters_mut(&mut self) -> &mut Waiters {
        &mut self.tables.observers.waiters
    }

    /// Returns whether this attempt can no longer prepare, according to the log or the
    /// Coordinator's messages. The leader need not propose its prepare then.
    pub fn is_finished(&self, txn: TxnId) -> bool {
        self.finished.is_finished(txn) || self.reported_finished.is_finished(txn)
    }

    /// Returns whether the Coordinator has reported this attempt as finished
    /// ([`Replica::done_below`]).
    pub(crate) fn is_reported_finished(&self, txn: TxnId) -> bool {
        self.reported_finished.is_finished(txn)
    }

    /// Returns whether the log alone prevents this attempt from preparing.
    pub(crate) fn is_finished_in_log(&self, txn: TxnId) -> bool {
        self.finished.is_finished(txn)
    }

    /// Returns the local status of an attempt, or `None` if there is no record of it.
    pub(crate) fn txn_status(&self, txn: TxnId) -> Option<TxnStatus> {
        match self.intents.get(&txn) {
            Some(intent) if intent.is_applied() => Some(TxnStatus::Committed),
            Some(_) => Some(TxnStatus::Undecided),
            None if self.outcomes.contains(txn) => Some(TxnStatus::Committed),
            None => self.outcome_of(txn).map(TxnStatus::from),
        }
    }

    /// Returns the latest incarnation of a node that is recorded in the log.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.finished.incarnation_of(node)
    }

    /// Returns the outcome of a finished attempt, if it is still retained.
    pub(crate) fn outcome_of(&self, txn: TxnId) -> Option<Decision> {
        self.finished.outcome_of(txn)
    }

    /// Retains outcomes for this many sequence numbers below each Coordinator's low watermark.
    /// In-memory partitions need them to answer status queries after a primary and its Coordinator
    /// die together.
    pub fn linger(&mut self, sequences: u64) {
        self.finished.linger(sequences);
    }

    /// Records that a Coordinator has finished all transactions below a sequence number.
    ///
    /// This makes [`Replica::is_finished`] true for these transactions, so the leader can reject
    /// their late requests. The record is not replicated, and so must not discard any outcome.
    /// Outcomes are discarded when a [`Mutation::Prepare`] brings the number through the log.
    pub fn done_below(&mut self, node: NodeId, incarnation: Incarnation, below: u64) {
        self.reported_finished.done_below(node, incarnation, below);
    }

    /// Applies a log entry.
    ///
    /// `leads` is true if local clients are waiting for the replies; otherwise read-only operations
    /// are skipped. A write that conflicts with an intent changes nothing and gets an error reply.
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
        self.tables.free_for_allocations(before);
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
                    if is_final {
                        if !has_executed {
                            self.run_writes(ops, part.head.checked.unwrap_or(timestamp));
                        }
                        answers.applied.push(self.finish_alone(part.head));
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
                Section::Prepare(prepare, lock_requests) => {
                    if !prepare.work.is_known::<M>() {
                        return Err(DamagedAt::new(at, "unknown operation"));
                    }
                    if is_final {
                        answers.applied.push(self.finish_alone(PrepareHead::from(&*prepare)));
                        if !has_executed {
                            self.run_alone(*prepare, timestamp);
                        }
                        continue;
                    }
                    answers.applied.push(self.prepare(*prepare, &lock_requests));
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
                    self.tables.eventual.iter_mut().for_each(|copy| copy.set_writer(writer));
                    continue;
                }
                Section::Decide(txn, decision) => Mutation::Decide(txn, decision),
                Section::Applied(txns, from) => Mutation::Applied(txns, from),
                Section::Watermarks(watermarks, from) => Mutation::Watermarks(watermarks, from),
                Section::Began(node, incarnation) => Mutation::Began(node, incarnation),
            };
            answers.applied.push(self.apply(mutation, timestamp, &mut Vec::new()));
        }
    }

    /// Prefetches the keys of up to [`PREFETCHED_OPS`] operations, so that their cache misses
    /// overlap.
    #[inline]
    pub(super) fn prefetch(&self, ops: BatchRef<'_>, from: usize) {
        let to = ops.len().min(from + PREFETCHED_OPS);
        if to - from > 1 {
            let keyed = ops.heads(from, to).filter(|head| head.hash != 0);
            prefetch::<M>(keyed.map(|head| (&self.tables.keyspace, head)));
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
            self.prefetch(ops, from);
            prefetch_further_keys::<M>((from..to).map(|index| (&self.tables, ops.op(index))));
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
            Access::Read => self.read_measured(op, timestamp, usize::MAX, reply),
            Access::Write if self.locked_by_another(op) => M::refuse(&Refusal::Locked, reply),
            Access::Write if self.journal.is_some() => {
                self.record(CommittedWrite::Run(*op), timestamp)
            }
            Access::Write => self.run(op, timestamp, reply),
        }
    }

    /// Adds a change to the journal, if there is one.
    #[cold]
    fn record(&mut self, change: CommittedWrite<'_>, timestamp: Millis) {
        if let Some(journal) = &mut self.journal {
            M::record(change, &mut self.tables, timestamp, journal);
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
                if self.locked_by_another(&op) {
                    return Applied::Refused;
                }
                self.run(&op, timestamp, reply);
                Applied::Done
            }
            Mutation::Expire(table, key) => {
                // A key of an eventual table is removed only when the watermark covers it.
                if self.locks_key(table, key) || self.tables.rule(table).is_some() {
                    return Applied::Refused;
                }
                self.record(CommittedWrite::Expire(table, key), timestamp);
                self.tables.expire(table, key, timestamp);
                Applied::Done
            }
            Mutation::Evict { table, key, only_expiring } => {
                let is_locked = !self.intents.is_empty() && self.locks_key(table, key);
                if is_locked || self.tables.rule(table).is_some() || self.tables.expiry.is_held() {
                    return Applied::Refused;
                }
                self.record(CommittedWrite::Evict(table, key, only_expiring), timestamp);
                self.tables.evict(table, key, only_expiring, timestamp);
                Applied::Done
            }
            Mutation::Prepare(prepare, lock_requests) => self.prepare(*prepare, lock_requests),
            Mutation::Decide(txn, decision) => self.decide(txn, decision),
            Mutation::Applied(txns, from) => {
                txns.into_iter().for_each(|txn| self.outcomes.confirm(txn, from));
                Applied::Done
            }
            Mutation::Watermarks(watermarks, from) => {
                watermarks
                    .into_iter()
                    .for_each(|watermark| self.outcomes.confirm_below(watermark, from));
                Applied::Done
            }
            Mutation::Began(node, incarnation) => {
                self.finished.begin(node, incarnation);
                Applied::Done
            }
        }
    }

    fn locked_by_another(&self, op: &Op<'_>) -> bool {
        let writes = M::access(op.head.code) == Access::Write;
        if self.intents.is_empty() || !writes {
            return false;
        }
        let mut locked = M::scope(op.head.code) == Scope::Partition;
        M::keys(op, &mut |table, key| locked |= self.locks_key(table, key));
        locked
    }
}

#[cfg(test)]
pub(crate) mod tests;
