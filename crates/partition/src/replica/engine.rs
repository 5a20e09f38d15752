//! Runs operations on a replica's tables, at a timestamp that the caller chooses.
//!
//! The engine has no access to the replica's current timestamp or to its transaction records, so it
//! cannot change the outcome of a transaction. A leader can thus use it for work that is not in the
//! log. For example, `INCR a` inside a transaction may run twice: in a dry run that computes its reply
//! and is undone, and again after the commit. The caller must check the locks.

use super::intents::Writes;
use super::replace_reply;
use crate::prefetch::prefetch;
use quorate_base::ids::{Incarnation, Millis, TableIndex, TxnId};
use quorate_base::meter::{self, Work};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::{
    CommittedWrite, CostLimit, Scope, StateMachine, TxnCost, constant_replies, is_repeatable,
    timed, too_long,
};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, BatchRef, Layout, Op, Replies};
use quorate_store::collection::Thresholds;
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, Expiries, KeyHasher, TableSizes, Tables};
use quorate_store::waiters::{Waiter, Waiters};
use quorate_store::watches::Watches;
use quorate_txn::prepared_part::PrepareHead;
use quorate_txn::protocol::{LockKey, LockRequest, Mode, Watched};
use std::marker::PhantomData;

/// The number of operations whose items are prefetched together. It is large enough for cache
/// misses to overlap, and small enough for the items to stay cached until they are used.
pub(super) const PREFETCHED_OPS: usize = 128;

/// The capacity in bytes that is retained in the buffer for discarded replies.
const DISCARDED_REPLY_BYTES_RETAINED: usize = 256;

/// A replica's tables, with the buffers for running operations on them.
#[derive(Debug)]
pub struct Engine<M> {
    pub(super) tables: Tables,
    /// A reusable buffer for decoding operations.
    layout: Layout,
    /// A buffer for replies that no client is waiting for.
    discarded_reply: Vec<u8>,
    /// If set, the replica has no clients' keys, and records their changes here. A standby thus
    /// learns which writes of a log have taken effect.
    pub journal: Option<Box<Batch>>,
    machine: PhantomData<M>,
}

impl<M: StateMachine> Engine<M> {
    pub(super) fn new(hasher: KeyHasher) -> Engine<M> {
        Engine {
            tables: Tables::new(hasher),
            layout: Layout::default(),
            discarded_reply: Vec::new(),
            journal: None,
            machine: PhantomData,
        }
    }

    /// Sets the size limits for the compact encodings of collections. Replicas may use different
    /// limits.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.tables.thresholds = thresholds;
    }

    /// Runs a read-only operation. Expired items are not removed, but are recorded for
    /// [`Engine::expired`].
    #[inline(always)]
    pub fn read(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) {
        self.tables.begin(timestamp, Access::Read);
        M::run(op, &mut self.tables, timestamp, reply);
    }

    /// Runs an operation that may write. Unless it is committed, the caller must be able to undo
    /// it.
    #[inline(always)]
    pub(crate) fn run(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) {
        self.tables.begin(timestamp, Access::Write);
        timed::<M, _>(
            op,
            &mut self.tables,
            #[inline(always)]
            |tables| M::run(op, tables, timestamp, reply),
        );
    }

    /// Clears the recorded expired items, so that [`Engine::expired`] reports only those that
    /// later reads find. Earlier findings were either logged with their replies or never shown to a
    /// client.
    #[inline]
    pub(crate) fn clear_expired(&mut self) {
        self.tables.expiry.forget_expired();
    }

    /// Takes the expired items that reads have found since [`Engine::clear_expired`]. The caller
    /// must log their expiry.
    #[inline]
    pub fn expired(&mut self) -> Option<Vec<(TableIndex, Vec<u8>)>> {
        self.tables.expiry.has_expired().then(|| self.tables.expiry.take_expired())
    }

    /// Scans for expired items and records them for [`Engine::expired`]. See [`Tables::sweep`].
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
            timed::<M, _>(&op, &mut self.tables, |tables| {
                cost.run::<M>(&op, tables, &mut replies)
            })?;
        }
        Ok(replies)
    }

    /// Computes the replies of a transaction part without changing the tables.
    pub(crate) fn evaluate(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<Replies, CostLimit> {
        if let Some(replies) = constant_replies::<M>(ops.iter()) {
            return Ok(replies);
        }
        self.prefetch(ops, 0);
        // A write counts as an access when it is applied. A read runs only here.
        self.tables.begin(timestamp, Access::Read);
        for op in ops.iter().filter(|op| M::access(op.head.code) == Access::Read) {
            M::keys(&op, &mut |table, key| self.tables.record_hit(table, key));
        }
        Ok(self.dry_run(ops, timestamp)?.1)
    }

    /// Returns the growth of the tables and the bytes of the replies that a transaction part would
    /// cause.
    pub(crate) fn measure(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<(TableSizes, usize), CostLimit> {
        // The dry run is timed like a write, because it predicts the time of the commit.
        let (counts, lap) = (self.tables.counts, self.tables.timer.start());
        let measured = self.dry_run(ops, timestamp);
        self.tables.timer.stop(lap);
        self.tables.counts = counts;
        measured.map(|(growth, replies)| (growth, replies.bytes.len()))
    }

    /// Runs operations and undoes them. Returns the growth of the tables, and the replies.
    fn dry_run(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<(TableSizes, Replies), CostLimit> {
        self.tables.dry_run(|tables| {
            let (mut replies, mut cost) = (Replies::default(), TxnCost::default());
            let before = tables.keyspace.sizes();
            for op in ops.iter() {
                // A standby's replay is large, and has no reply that could prevent the commit.
                if M::replayed_changes(&op).is_some() {
                    cost.end_reply(&mut replies)?;
                    continue;
                }
                tables.begin(timestamp, M::access(op.head.code));
                cost.run::<M>(&op, tables, &mut replies)?;
            }
            Ok((tables.keyspace.sizes().since(&before), replies))
        })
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

    /// Checks the changed keys that clients are blocked on, and returns the clients to wake.
    pub fn serve_waiters(&mut self, timestamp: Millis) -> Vec<Waiter> {
        self.tables.begin(timestamp, Access::Read);
        self.tables.serve_waiters(M::available);
        self.tables.observers.waiters.take_notifications()
    }

    /// Prefetches the keys of up to [`PREFETCHED_OPS`] operations, so that their cache misses
    /// overlap.
    #[inline]
    pub(super) fn prefetch(&self, ops: BatchRef<'_>, from: usize) {
        let to = ops.len().min(from + PREFETCHED_OPS);
        if to - from > 1 {
            prefetch::<M>(ops.heads(from, to).map(|head| (Some(&self.tables.keyspace), head)));
        }
    }

    /// Adds a change to the journal, if there is one.
    #[cold]
    pub(super) fn record(&mut self, change: CommittedWrite<'_>, timestamp: Millis) {
        if let Some(journal) = &mut self.journal {
            M::record(change, &mut self.tables, timestamp, journal);
        }
    }

    /// Runs a transaction that has no other participant, at a leader that needs the replies and can
    /// still undo the writes.
    pub(crate) fn run_ops_alone(
        &mut self,
        head: PrepareHead,
        ops: &Batch,
        timestamp: Millis,
    ) -> Result<Replies, CostLimit> {
        let since = head.checked.unwrap_or(timestamp);
        let replies = match head.replies {
            true if is_keyed::<M>(ops.as_batch_ref()) => {
                return self.try_part(ops, since, M::access);
            }
            true => self.evaluate(ops.as_batch_ref(), since)?,
            false => Replies::default(),
        };
        self.run_writes(ops.as_batch_ref(), since);
        Ok(replies)
    }

    /// Calls `apply`, which applies an intent, and marks the resulting key events.
    #[inline]
    pub(super) fn as_transaction<T>(
        &mut self,
        txn: TxnId,
        is_announced: bool,
        apply: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let first = self.tables.observers.events_mut().map(|events| events.len());
        let result = apply(self);
        if let Some(first) = first
            && let Some(events) = self.tables.observers.events_mut()
        {
            events.mark_transaction(txn, first, is_announced);
        }
        result
    }

    pub(super) fn write_and_reply(&mut self, writes: Writes, since: Millis) -> Replies {
        let Writes::Part(bytes) = writes else { return Replies::default() };
        self.with_ops(&bytes, |engine, ops| engine.run_and_reply(ops, since))
    }

    fn run_and_reply(&mut self, ops: BatchRef<'_>, since: Millis) -> Replies {
        if is_keyed::<M>(ops) {
            return self.run_part(ops, since);
        }
        let replies = self.evaluate(ops, since).unwrap_or_else(|_| too_large_replies::<M>(ops));
        self.run_writes(ops, since);
        replies
    }

    /// Decodes the operations of an intent or a staged chunk, and passes them to `work`.
    fn with_ops<T>(&mut self, bytes: &[u8], work: impl FnOnce(&mut Self, BatchRef<'_>) -> T) -> T {
        let mut layout = std::mem::take(&mut self.layout);
        let ops = EncodedOps::read(bytes, 0).and_then(|runs| runs.decode(&mut layout).ok());
        let Some(ops) = ops else {
            unreachable!("operations are validated before they are stored")
        };
        let result = work(self, ops);
        self.layout = layout;
        result
    }

    /// Runs a committed transaction part and returns its replies for the waiting client.
    pub(super) fn run_part(&mut self, ops: BatchRef<'_>, timestamp: Millis) -> Replies {
        let (mut replies, mut answered) = (Replies::default(), TxnCost::default());
        let mut rest = ops.iter();
        while let Some(op) = rest.next() {
            self.tables.begin(timestamp, M::access(op.head.code));
            timed::<M, _>(&op, &mut self.tables, |tables| {
                M::run(&op, tables, timestamp, &mut replies.bytes)
            });
            if answered.end_reply(&mut replies).is_err() {
                rest.for_each(|op| self.run_write(&op, timestamp));
                return too_large_replies::<M>(ops);
            }
        }
        replies
    }

    /// Runs only the writes among `ops` and discards their replies, which were computed separately
    /// or are not needed on this replica.
    pub(super) fn run_writes(&mut self, ops: BatchRef<'_>, timestamp: Millis) {
        for (index, op) in ops.iter().enumerate() {
            if index % PREFETCHED_OPS == 0 {
                self.prefetch(ops, index);
            }
            self.run_write(&op, timestamp);
        }
    }

    fn run_write(&mut self, op: &Op<'_>, timestamp: Millis) {
        if M::access(op.head.code) == Access::Write && quorate_base::meter::has_room() {
            if self.journal.is_some() {
                return self.record(CommittedWrite::Run(*op), timestamp);
            }
            self.tables.begin(timestamp, Access::Write);
            timed::<M, _>(op, &mut self.tables, |tables| {
                M::run(op, tables, timestamp, &mut self.discarded_reply)
            });
            self.discarded_reply.clear();
            self.discarded_reply.shrink_to(DISCARDED_REPLY_BYTES_RETAINED);
        }
    }

    /// Applies committed writes at the timestamp of their prepare, because replicas reach the
    /// commit at different times.
    pub(super) fn write(&mut self, writes: Writes, since: Millis) {
        if let Writes::Part(bytes) = writes {
            self.write_encoded(&bytes, since);
        }
    }

    /// Runs the writes among encoded operations, which must have been validated.
    pub(super) fn write_encoded(&mut self, ops: &[u8], timestamp: Millis) {
        self.with_ops(ops, |engine, ops| engine.run_writes(ops, timestamp));
    }
}

/// Returns whether all operations act on named keys, so that replies can be produced while the part
/// is applied. A whole-partition read must see the state before the part, which requires a dry run.
pub(super) fn is_keyed<M: StateMachine>(ops: BatchRef<'_>) -> bool {
    ops.heads(0, ops.len()).all(|op| M::scope(op.code) == Scope::Keys)
}

/// Returns error replies to replace replies that proved too large after the vote had become
/// irrevocable.
pub(super) fn too_large_replies<M: StateMachine>(ops: BatchRef<'_>) -> Replies {
    let mut replies = Replies::default();
    for op in ops.iter() {
        M::refuse(&too_long::<M>(op.head), &mut replies.bytes);
        replies.end();
    }
    replies
}
