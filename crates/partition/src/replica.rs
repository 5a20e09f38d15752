//! What every replica of a partition holds alike: its tables, intents and outcomes.
//!
//! A replica changes by the entries of its log alone ([`Replica::apply_entry`], and
//! [`Replica::apply`] for a single mutation), in their order and at the moments stamped into them,
//! so the same log gives the same replica. What only a leader has (locks, queues, parked requests)
//! is in [`crate`].
//!
//! There is one exception to that order. A leader that learns of a commit applies the intent's writes
//! at once ([`Replica::apply_early`]), before the log has the outcome. The intent stays, without its
//! writes, and keeps all entries off its keys until the outcome comes; and the writes run as of the
//! prepare. So all replicas are alike again from there on, also one made of a snapshot in between.
//!
//! Three things here are a leader's memory all the same, because the tables and the ends are here. No
//! mutation's outcome depends on them, and no snapshot holds them: the watched keys, the clients that
//! wait for keys, and what a leader has heard of transactions that are over ([`Replica::done_below`]). The last may only make
//! the leader refuse what it would otherwise propose.

mod ends;
mod intents;
mod locked;
mod outcomes;
mod rehearsal;
mod state;

pub use self::intents::Intent;
pub(crate) use self::outcomes::Outcome;
pub use self::outcomes::Outcomes;

use crate::record::{Entry, Section};
use ends::Ends;
use locked::Locked;
use quorate_base::ids::{Incarnation, Millis, NodeId, PartitionId, TableIndex, TxnId};
use quorate_batch::machine::{AnswerBytes, Machine, Scope, TooMuch, may_answer_too_much, too_long};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Laid, Layout, Op, Replies};
use quorate_store::collection::Thresholds;
use quorate_store::eventual::progress::CopyProgress;
use quorate_store::key_state::KeyState;
use quorate_store::pages::Damaged;
use quorate_store::tables::Access;
use quorate_store::tables::{Expiries, KeyHasher, Tables};
use quorate_store::waiters::{Waiter, Waiters};
use quorate_store::watches::Watches;
use quorate_txn::maps::TxnMap;
use quorate_txn::protocol::{Claim, Granule, Knowledge, Mode, Prepare, Verdict, Watched};
use std::marker::PhantomData;

/// One change of a replica, as the log holds it.
#[derive(Debug)]
pub enum Mutation<'a> {
    /// A single operation.
    Run(Op<'a>),
    /// An item whose time has come is removed.
    Expire(TableIndex, &'a [u8]),
    /// A transaction's share becomes an intent.
    Prepare(Box<Prepare>, &'a [Claim]),
    /// A transaction ends here, unless it has ended before. An abort takes no voter's vote back: at a
    /// voter it refuses a prepare that is not logged yet.
    Decide(TxnId, Verdict),
    /// A participant has applied commits that are remembered here.
    Applied(Vec<TxnId>, PartitionId),
    /// The same of all commits below these floors.
    Floors(Vec<TxnId>, PartitionId),
    /// A node began a life: nothing of its earlier ones may prepare any more.
    Began(NodeId, Incarnation),
}

/// What an applied mutation came to.
#[derive(Debug, PartialEq, Eq)]
pub enum Applied {
    /// Done.
    Done,
    /// A prepared share's replies.
    Voted(Replies),
    /// A prepared share that gives its replies as it is committed.
    Prepared,
    /// Refused: the transaction is over, an intent of another one is in the way, or a vote stands.
    Refused,
    /// A prepared share whose replies are too long: it is not to be committed.
    TooMuch,
    /// The transaction's outcome as it stands: this decision or an earlier one.
    Stands(Verdict),
}

/// What an applied entry answers, in recycled buffers.
#[derive(Debug, Default)]
pub struct AppliedAnswers {
    /// One reply for each operation of the entry, in order; none at all where no client waits. Some
    /// that only read may be left.
    pub replies: Replies,
    /// Bytes of replies that wait already, of entries before.
    pub waiting: usize,
    /// What each other mutation came to, in order.
    pub applied: Vec<Applied>,
    layout: Layout,
}

impl AppliedAnswers {
    /// Forgets the answers and keeps the buffers.
    pub fn clear(&mut self) {
        self.replies.clear();
        self.replies.bytes.shrink_to(ANSWERS_BYTES_KEPT);
        self.applied.clear();
    }
}

/// Operations of an entry whose items are prefetched together: enough for their misses to
/// overlap, few enough for all of it to be in the cache still when it is their turn.
const PREFETCHED_OPS: usize = 128;

/// While so many bytes of replies wait that were given at once, further operations that only read
/// are left: their clients' Sessions ask for them again.
const READS_BYTES_MAX: usize = 64 << 20;

/// Replies given at once stop growing past this, where the offsets of their ends would not do any
/// more: what goes beyond is replaced by an error.
const REPLIES_BYTES_MAX: usize = 1 << 31;

const CONTRADICTED: &str = "the abort of a commit that is applied here, for another partition has lost what \
    it had logged; move this node's directory away, and it is filled from the others";

/// Bytes of buffers that are kept for the next entry's replies.
pub(crate) const ANSWERS_BYTES_KEPT: usize = 1 << 20;

/// A replica of one partition.
#[derive(Debug)]
pub struct Replica<M> {
    id: PartitionId,
    tables: Tables,
    /// Where shares are evaluated before they are intents. Empty between uses.
    scratch: Tables,
    intents: TxnMap<Intent>,
    /// What the intents lock.
    locked: Locked,
    outcomes: Outcomes,
    /// Transactions that are over, by the log.
    finished: Ends,
    /// The stamp of the latest mutation.
    stamp: Millis,
    /// Leader's memory: transactions that are over as far as it was told.
    heard: Ends,
    /// The items of a snapshot that is being taken.
    snapshot: Option<u64>,
    /// The replication state from the snapshot of an eventual copy, until the Bucket sets up the copy.
    pub(crate) restored_progress: Option<Box<CopyProgress>>,
    /// Recycled.
    layout: Layout,
    /// Takes replies that no client waits for.
    unheard: Vec<u8>,
    machine: PhantomData<M>,
}

impl<M: Machine> Replica<M> {
    /// A replica that holds nothing.
    pub fn new(id: PartitionId, hasher: KeyHasher) -> Replica<M> {
        Replica {
            id,
            tables: Tables::new(hasher),
            scratch: Tables::new(hasher),
            intents: TxnMap::default(),
            locked: Locked::default(),
            outcomes: Outcomes::default(),
            finished: Ends::default(),
            stamp: Millis(0),
            heard: Ends::default(),
            snapshot: None,
            restored_progress: None,
            layout: Layout::default(),
            unheard: Vec::new(),
            machine: PhantomData,
        }
    }

    /// The tables.
    pub(super) fn tables_mut(&mut self) -> &mut Tables {
        &mut self.tables
    }

    /// What it holds.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Says up to where collections are small from now on. Replicas need not agree about it.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.tables.set_thresholds(thresholds);
        self.scratch.set_thresholds(thresholds);
    }

    /// Intents by transaction.
    pub fn intents(&self) -> &TxnMap<Intent> {
        &self.intents
    }

    /// Commits that are not confirmed by all participants.
    pub fn outcomes(&self) -> &Outcomes {
        &self.outcomes
    }

    /// The stamp of the latest mutation that was applied.
    pub fn stamped(&self) -> Millis {
        self.stamp
    }

    /// Looks without changing: runs an operation that only reads. Expired items are noted for
    /// [`Replica::expired`].
    #[inline]
    pub fn read(&mut self, op: &Op<'_>, stamp: Millis, reply: &mut Vec<u8>) {
        self.tables.begin(stamp, Access::Read);
        M::run(op, &mut self.tables, stamp, reply);
    }

    /// Runs a single operation that may write: the short form of applying [`Mutation::Run`].
    #[inline]
    pub fn run(&mut self, op: &Op<'_>, stamp: Millis, reply: &mut Vec<u8>) {
        self.stamp = stamp;
        self.tables.begin(stamp, Access::Write);
        M::run(op, &mut self.tables, stamp, reply);
    }

    /// Begins a look, after which [`Replica::expired`] has what this one found. What others found
    /// before is in the log with what they replied, or was told to no client.
    #[inline]
    pub fn look(&mut self) {
        self.tables.forget_expired();
    }

    /// Items that reads found expired and whose expiry is to be logged, since [`Replica::look`].
    #[inline]
    pub fn expired(&mut self) -> Option<Vec<(TableIndex, Vec<u8>)>> {
        self.tables.has_expired().then(|| self.tables.take_expired())
    }

    /// Goes on with what tables do in steps; false if there is nothing more to do.
    pub(crate) fn work_off(&mut self) -> bool {
        let frees = self.tables.free_some();
        self.tables.verify_some() || frees
    }

    /// Whether the log says of an item that it has expired: it had by the log's latest stamp, before
    /// which no later leader goes on.
    pub(crate) fn knows_expired(&self, table: TableIndex, key: &[u8]) -> bool {
        self.tables.was_expired(table, key, self.stamp)
    }

    /// Looks for expired items and notes them for [`Replica::expired`]: [`Tables::sweep`].
    pub(crate) fn sweep(
        &mut self,
        table: TableIndex,
        cursor: u64,
        cells: usize,
        stamp: Millis,
    ) -> u64 {
        self.tables.begin(stamp, Access::Read);
        self.tables.sweep(table, cursor, cells)
    }

    /// What operations reply that only read, one after the other.
    ///
    /// # Errors
    /// When the replies are too long.
    pub(crate) fn read_all(&mut self, batch: &Batch, stamp: Millis) -> Result<Replies, TooMuch> {
        let mut replies = Replies::default();
        let tables = &self.tables;
        let value = |table, key: &[u8]| tables.value_bytes(table, tables.hasher().hash(key), key);
        if may_answer_too_much::<M>(batch.iter(), value) {
            let mut answered = AnswerBytes::default();
            for op in batch.iter() {
                self.read(&op, stamp, &mut replies.bytes);
                answered.add(replies.bytes.len())?;
                replies.clear();
            }
        }
        let mut answered = AnswerBytes::default();
        for op in batch.iter() {
            self.read(&op, stamp, &mut replies.bytes);
            answered.end(&mut replies)?;
        }
        Ok(replies)
    }

    /// The images of keys as of `stamp`.
    pub fn images(&mut self, claims: &[Claim], stamp: Millis) -> Vec<KeyState> {
        self.tables.begin(stamp, Access::Read);
        let keys = claims.iter().filter_map(|claim| match &claim.granule {
            Granule::Key(table, key) => Some((*table, key)),
            Granule::Whole => None,
        });
        keys.map(|(table, key)| self.tables.image(table, key)).collect()
    }

    /// Returns the expiry of the claimed keys as of `stamp`, for a grant in this mode.
    pub(crate) fn expiries(&self, claims: &[Claim], mode: Mode, stamp: Millis) -> Expiries {
        let each = claims.iter().map(|claim| match &claim.granule {
            Granule::Key(table, key) => self.tables.expiries(*table, key, stamp),
            // A script may go on to read any key of the partition, and any of them may expire next.
            Granule::Whole if matches!(mode, Mode::Interactive { .. }) => {
                Expiries { next: Some(Millis(stamp.0.saturating_add(1))), any_missing: false }
            }
            Granule::Whole => Expiries::default(),
        });
        each.fold(Expiries::default(), Expiries::merge)
    }

    /// Whether none of the watched keys has changed since its watcher was told its version. One
    /// that has expired by `stamp` has, though nothing has removed it yet.
    pub(crate) fn is_unchanged(&self, watched: &[Watched], stamp: Millis) -> bool {
        let tables = &self.tables;
        watched.iter().all(|key| tables.is_unchanged((key.table, &key.key), key.version, stamp))
    }

    /// Begins the watches of a life of the node, and forgets old ones and the clients that wait.
    pub(crate) fn watch_from(&mut self, life: Incarnation) {
        *self.tables.waiters_mut() = Waiters::default();
        *self.tables.watches_mut() = Watches::new(life);
        self.tables.backups_from(life);
    }

    /// Forgets keys that have not been watched for long.
    pub(crate) fn forget_watches(&mut self, now: Millis) {
        self.tables.watches_mut().expire(now);
    }

    /// Looks at the keys that clients wait for and that have changed. Returns the clients that are to
    /// be told.
    pub fn serve_waiters(&mut self, stamp: Millis) -> Vec<Waiter> {
        self.tables.begin(stamp, Access::Read);
        self.tables.serve_waiters(M::available);
        self.tables.waiters_mut().take_told()
    }

    /// The clients that wait for keys.
    pub fn waiters_mut(&mut self) -> &mut Waiters {
        self.tables.waiters_mut()
    }

    /// Whether this attempt may not prepare any more, as far as the leader has heard: reason
    /// enough not to propose it.
    pub fn is_over(&self, txn: TxnId) -> bool {
        self.finished.is_over(txn) || self.heard.is_over(txn)
    }

    /// Whether the Coordinator was heard to have ended this attempt ([`Replica::done_below`]).
    pub fn is_done(&self, txn: TxnId) -> bool {
        self.heard.is_over(txn)
    }

    /// Whether the log itself keeps this attempt from preparing.
    pub fn is_closed(&self, txn: TxnId) -> bool {
        self.finished.is_over(txn)
    }

    /// What is known of an attempt here, if anything is remembered.
    pub fn knowledge(&self, txn: TxnId) -> Option<Knowledge> {
        match self.intents.get(&txn) {
            Some(intent) if intent.is_applied() => Some(Knowledge::Committed),
            Some(_) => Some(Knowledge::Undecided),
            None if self.outcomes.contains(txn) => Some(Knowledge::Committed),
            None => self.ended(txn).map(Knowledge::from),
        }
    }

    /// The latest life of a node that the log knows of.
    pub(crate) fn life_of(&self, node: NodeId) -> Option<Incarnation> {
        self.finished.of.get(&node).map(|finished| finished.incarnation)
    }

    /// How an attempt ended here, as far as it is remembered.
    pub fn ended(&self, txn: TxnId) -> Option<Verdict> {
        self.finished.ended(txn)
    }

    /// Has how attempts ended remembered for so many sequences more than their Coordinators ask.
    pub fn linger(&mut self, sequences: u64) {
        self.finished.linger(sequences);
    }

    /// Hears that a Coordinator has ended everything below a sequence. This is a leader's memory,
    /// which lives no longer than the replica's process: applying a [`Mutation::Prepare`] learns
    /// the same from the log. It makes [`Replica::is_over`] true sooner and [`Replica::ended`]
    /// forget nothing.
    pub fn done_below(&mut self, node: NodeId, incarnation: Incarnation, below: u64) {
        self.heard.done_below(node, incarnation, below);
    }

    /// Applies an entry of the log.
    ///
    /// `leads`: whether a client here waits for the replies. Where none does, operations that only
    /// read are passed over. An operation that an intent of another transaction is in the way of
    /// changes nothing and has an error for its reply.
    ///
    /// An error says that the entry is not what was proposed, or was proposed by a version that
    /// knows more. Some of it may have been applied, so the replica has to be given up.
    pub fn apply_entry(
        &mut self,
        entry: &[u8],
        leads: bool,
        answers: &mut AppliedAnswers,
    ) -> Result<(), Damaged> {
        self.tables.set_replays_legacy_entry(crate::record::is_legacy(entry));
        let result = self.apply_sections(Entry::read(entry)?, leads, answers);
        self.tables.set_replays_legacy_entry(false);
        result
    }

    fn apply_sections(
        &mut self,
        mut entry: Entry<'_>,
        leads: bool,
        answers: &mut AppliedAnswers,
    ) -> Result<(), Damaged> {
        answers.clear();
        let stamp = entry.stamp();
        loop {
            let at = entry.at();
            let Some(section) = entry.next_section()? else { return Ok(()) };
            let mutation = match section {
                Section::Runs(runs) => {
                    let AppliedAnswers { replies, layout, waiting, .. } = answers;
                    let ops = runs.lay_out(layout)?;
                    if !M::knows_all(ops.heads(0, ops.len())) {
                        return Err(Damaged::new(at, "an operation that is not known"));
                    }
                    self.run_all(ops, stamp, leads.then_some(*waiting), replies);
                    continue;
                }
                Section::Expire(table, key) => Mutation::Expire(table, key),
                Section::Share(share) => {
                    let ops = share.ops.lay_out(&mut answers.layout)?;
                    if !M::knows_all(ops.heads(0, ops.len())) {
                        return Err(Damaged::new(at, "an operation that is not known"));
                    }
                    self.stamp = self.stamp.max(stamp);
                    let applied = self.prepare_share(
                        share.head,
                        share.participants(),
                        share.claims,
                        (ops, share.ops_bytes),
                        leads,
                    );
                    answers.applied.push(applied);
                    continue;
                }
                Section::Prepare(prepare, claims) => {
                    if !prepare.work.is_known::<M>() {
                        return Err(Damaged::new(at, "an operation that is not known"));
                    }
                    self.stamp = self.stamp.max(stamp);
                    answers.applied.push(self.prepare(*prepare, &claims));
                    continue;
                }
                Section::Marks(marks) => {
                    self.stamp = self.stamp.max(stamp);
                    self.prefetch_intents(marks.iter().map(|(txn, _)| txn));
                    if !marks.iter().all(|(txn, verdict)| self.mark(txn, verdict)) {
                        return Err(Damaged::new(at, CONTRADICTED));
                    }
                    continue;
                }
                Section::Decide(txn, verdict) => Mutation::Decide(txn, verdict),
                Section::Applied(txns, from) => Mutation::Applied(txns, from),
                Section::Floors(floors, from) => Mutation::Floors(floors, from),
                Section::Began(node, life) => Mutation::Began(node, life),
            };
            answers.applied.push(self.apply(mutation, stamp, &mut Vec::new()));
        }
    }

    /// Starts the loads of the keys of [`PREFETCHED_OPS`] operations, so that their cache misses overlap.
    #[inline]
    pub(super) fn prefetch(&self, ops: Laid<'_>, from: usize) {
        let to = ops.len().min(from + PREFETCHED_OPS);
        if to - from > 1 {
            let keyed = || ops.heads(from, to).filter(|head| head.hash != 0);
            keyed().for_each(|head| self.tables.prefetch_slot(head.table, head.hash));
            keyed().for_each(|head| self.tables.prefetch_item(head.table, head.hash));
            keyed()
                .filter(|head| M::goes_through(head.code))
                .for_each(|head| self.tables.prefetch_value(head.table, head.hash));
        }
    }

    /// Runs operations in passes, so that their cache misses overlap: the slots, the items, collections,
    /// the operations. `waiting`: bytes of replies that wait already, where a client waits for
    /// these.
    fn run_all(
        &mut self,
        ops: Laid<'_>,
        stamp: Millis,
        waiting: Option<usize>,
        replies: &mut Replies,
    ) {
        let leads = waiting.is_some();
        let waiting = waiting.unwrap_or(0);
        self.stamp = self.stamp.max(stamp);
        let stamp = self.stamp;
        for from in (0..ops.len()).step_by(PREFETCHED_OPS) {
            let to = ops.len().min(from + PREFETCHED_OPS);
            self.prefetch(ops, from);
            for index in from..to {
                let op = ops.op(index);
                if !leads {
                    replies.bytes.clear();
                    self.run_one(&op, stamp, leads, &mut replies.bytes);
                    continue;
                }
                let start = replies.bytes.len();
                let reads = || M::access(op.head.code) == Access::Read;
                if waiting + start > READS_BYTES_MAX && reads() {
                    replies.left.push(replies.len() as u32);
                    replies.end();
                    continue;
                }
                self.run_one(&op, stamp, leads, &mut replies.bytes);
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
    fn run_one(&mut self, op: &Op<'_>, stamp: Millis, leads: bool, reply: &mut Vec<u8>) {
        match M::access(op.head.code) {
            Access::Read if !leads => {}
            Access::Read => self.read(op, stamp, reply),
            Access::Write if self.locked_by_another(op) => M::refuse(&Refusal::Locked, reply),
            Access::Write => self.run(op, stamp, reply),
        }
    }

    /// Applies a logged mutation. `reply` takes the reply of a [`Mutation::Run`].
    ///
    /// Stamps never decrease: a stamp before that of an earlier mutation stands for that one.
    pub fn apply(&mut self, mutation: Mutation<'_>, stamp: Millis, reply: &mut Vec<u8>) -> Applied {
        self.stamp = self.stamp.max(stamp);
        let stamp = self.stamp;
        match mutation {
            Mutation::Run(op) => {
                if self.locked_by_another(&op) {
                    return Applied::Refused;
                }
                self.run(&op, stamp, reply);
                Applied::Done
            }
            Mutation::Expire(table, key) => {
                // A key of an eventual table is removed only when the watermark covers it.
                if self.locks_key(table, key) || self.tables.rule(table).is_some() {
                    return Applied::Refused;
                }
                self.tables.expire(table, key, stamp);
                Applied::Done
            }
            Mutation::Prepare(prepare, claims) => self.prepare(*prepare, claims),
            Mutation::Decide(txn, verdict) => self.decide(txn, verdict),
            Mutation::Applied(txns, from) => {
                txns.into_iter().for_each(|txn| self.outcomes.confirm(txn, from));
                Applied::Done
            }
            Mutation::Floors(floors, from) => {
                floors.into_iter().for_each(|floor| self.outcomes.confirm_below(floor, from));
                Applied::Done
            }
            Mutation::Began(node, life) => {
                self.finished.done_below(node, life, 0);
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
