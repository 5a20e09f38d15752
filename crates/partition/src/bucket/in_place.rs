//! Execution of programs directly on the leader of their keys. A *program* is a script or a
//! `MULTI`. Nothing else runs on the worker thread meanwhile, so it needs no locks and no two-phase
//! commit.
//!
//! A program's writes must take effect atomically, which entries in two logs would not. It may
//! therefore use only one of the following:
//!
//! - Any of the thread's partitions that have no log, if it was sent to one of them. Its writes are
//!   final when it ends.
//! - The partition that it was sent to, if that has a log. Its writes go into one entry, and its
//!   reply waits for the commit.
//!
//! A program *opens* each key before using it. Opening fails if the key breaks this rule, is
//! locked, or has its leader elsewhere, among other reasons. The program is then abandoned without
//! any effect.
//!
//! The batch may also contain ordinary operations. They run between the programs, so a pipeline
//! such as `SET`, `EVAL`, `GET` needs only one entry.

use super::batches::BatchRun;
use super::{Bucket, Executed, Outbox};
use crate::Partition;
use crate::local::TentativeWrite;
use crate::op::OpWaiter;
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, Replies};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyRef, TableSizes, Tables};
use quorate_txn::protocol::Watched;

/// Exclusive access to a Bucket while it runs a batch with programs directly on its partitions,
/// without locks or a Coordinator.
#[derive(Debug)]
pub struct InPlace<'a, M> {
    bucket: &'a mut Bucket<M>,
    now: Now,
    run: BatchRun,
    /// The partition that the running program was sent to, and the only logged partition that it
    /// may use. The sending node relies on this when it times out the batch.
    home: PartitionId,
    /// Whether the program has used `home`, or must commit after an earlier operation of its batch
    /// there. `is_unlogged` is set instead if it has used in-memory partitions.
    is_logged: bool,
    is_unlogged: bool,
    /// Whether the program follows, has read or has made an uncommitted write. If so, its reply is
    /// held even if it only reads.
    is_ahead: bool,
    /// The timestamp of the running program. A partition whose clock differs cannot be opened.
    timestamp: Option<Millis>,
    /// The state of `home` before the running program, if the program has access to its tables.
    before: Option<TentativeWrite>,
    /// Whether the running program must work on copies, because a `WATCH` guards it.
    is_watching: bool,
    /// The reply to the last read of a whole table.
    table_reply: Vec<u8>,
}

impl<M: StateMachine> Bucket<M> {
    /// Starts a batch that contains programs. `replies` is the batch's empty buffer.
    pub fn in_place(&mut self, replies: &Replies, now: Now) -> InPlace<'_, M> {
        let run = self.begin_batch(replies);
        InPlace {
            bucket: self,
            now,
            run,
            home: PartitionId(0),
            is_logged: false,
            is_unlogged: false,
            is_ahead: false,
            timestamp: None,
            before: None,
            is_watching: false,
            table_reply: Vec::new(),
        }
    }
}

impl<M: StateMachine> InPlace<'_, M> {
    /// Runs an ordinary operation and appends its reply. Returns whether the batch may continue.
    pub fn execute(&mut self, op: &Op<'_>, replies: &mut Replies, out: &mut Outbox) -> bool {
        self.bucket.execute_next(&mut self.run, op, replies, self.now, out)
    }

    /// Returns whether this Bucket leads a partition, and serves its keys.
    pub fn leads(&self, id: PartitionId) -> bool {
        self.bucket.partition(id).is_some_and(|partition| partition.locks().is_some())
    }

    /// Starts the batch's next program, which was sent to the partition `home`.
    ///
    /// Returns false if an earlier operation waits for a lock or needs another leader. The batch
    /// must then stop, because the program could overtake that operation. The reply to a program that
    /// `is_proxied` waits for its receipt.
    #[inline]
    pub fn begin(&mut self, home: PartitionId, replies: &Replies, is_proxied: bool) -> bool {
        let waiter = OpWaiter { parked: self.run.parked, index: replies.len() as u32 };
        let follows_held = (self.run.holes > 0 || is_proxied)
            && (self.bucket.partition(home).and_then(Partition::pipeline))
                .is_some_and(|log| log.holds_batch_of(waiter));
        (self.home, self.is_unlogged) = (home, false);
        (self.is_logged, self.is_ahead) = (follows_held, follows_held);
        !self.run.has_waiting_op && replies.not_leader.is_empty()
    }

    /// Returns whether the running program has used only the logged partition that it was sent to.
    pub fn is_at_home(&self) -> bool {
        self.is_logged
    }

    /// Returns whether a watched key is unchanged since its `WATCH`, or `None` if the key cannot be
    /// used in place, for example because it is locked.
    ///
    /// After this call, the transaction runs on copies of its keys, because it may yet be abandoned
    /// and retried under locks. A write to the real tables counts as a change even if it is undone,
    /// so the retry would fail its own `WATCH`.
    pub fn is_unchanged(&mut self, watched: &Watched) -> Option<bool> {
        self.is_watching = true;
        let key = self.partition(self.home)?.replica().tables().key(watched.table, &watched.key);
        let timestamp = self.open(self.home, key)?;
        Some(
            self.partition(self.home)?
                .replica()
                .engine
                .is_unchanged(std::slice::from_ref(watched), timestamp),
        )
    }

    /// Completes the program at position `index` in the batch. `effects` are its writes, which are
    /// executed now unless they `have_run` on the tables already.
    ///
    /// In a partition with a log, the reply waits for a commit, unless the batch has only read
    /// committed data and the leader holds its lease.
    pub fn commit(&mut self, index: usize, effects: &Batch, have_run: bool) {
        let (now, first_event) = (self.now, self.close_tables(have_run));
        (self.timestamp, self.is_watching) = (None, false);
        self.partition(self.home).into_iter().for_each(|home| home.operations += 1);
        for op in effects.iter() {
            let Some(Partition { local, .. }) = self.bucket.partition_mut(op.head.partition) else {
                unreachable!("a program writes only to partitions that it has opened");
            };
            let timestamp = local.timestamp(now);
            match local.kind.pipeline_mut().filter(|_| have_run) {
                Some(pipeline) => pipeline.log(&op, timestamp),
                None => self.is_ahead |= local.write(&op, timestamp, &mut Vec::new()),
            }
        }
        if !self.is_logged {
            return;
        }
        self.bucket.partitions.mark_dirty(self.home);
        let partition = self.bucket.partitions.listed(self.home);
        self.is_ahead |= partition.remove_expired(now) || have_run && !effects.is_empty();
        if self.is_ahead || !partition.local.has_lease(now) {
            let waiter = OpWaiter { parked: self.run.parked, index: index as u32 };
            partition.local.hold_reply(waiter, now);
            partition.local.hold_events(first_event);
            self.run.holes += 1;
        }
    }

    /// Ends the running program's access to the tables, and undoes its changes unless they are
    /// `kept`. Returns the index of its first keyspace event.
    #[inline]
    fn close_tables(&mut self, kept: bool) -> Option<usize> {
        let attempt = self.before.take()?;
        self.partition(self.home)?
            .local
            .end_attempt(&attempt, kept || !enabled(Rule::AbandonedScriptsAreUndone));
        attempt.first_event
    }

    /// Checks that the running program's writes fit in the memory budget.
    ///
    /// `sent` is the size of the write commands in bytes, or `None` if they add no data. If the
    /// program ran on copies of its keys, `on_copies` is called for the growth of each table.
    ///
    /// # Errors
    /// Returns the reason if the writes do not fit. The caller must then commit none of them.
    #[inline]
    pub fn admit(
        &self,
        is_heavy: bool,
        sent: Option<usize>,
        on_copies: impl FnOnce() -> TableSizes,
    ) -> Result<(), Refusal> {
        let budget = &self.bucket.memory.budget;
        if !budget.is_tight && !budget.needs_measurement() && !is_heavy {
            return Ok(());
        }
        let growth = match self.before.as_ref().zip(self.bucket.partition(self.home)) {
            Some((attempt, home)) => home.replica().tables().keyspace.sizes().since(&attempt.sizes),
            None => on_copies(),
        };
        budget.admit(&growth, sent)
    }

    /// Returns whether the batch must stop, because its memory budget is outdated.
    #[inline]
    pub fn needs_measurement(&self) -> bool {
        self.bucket.memory.budget.needs_measurement()
    }

    /// Returns the size of a batch's replies above which the remaining programs are left for the
    /// sender to resubmit.
    pub fn reply_bytes_max(&self) -> usize {
        self.bucket.reply_bytes_max
    }

    /// Like [`InPlace::reply_bytes_max`], but also within the sender's allowance.
    pub fn allowed_bytes(&self) -> usize {
        self.run.bytes_max
    }

    /// Finishes the batch with the replies of the programs that ran, and parks it if any reply waits
    /// for the log.
    pub fn end(mut self, batch: Batch, replies: Replies) -> Executed {
        self.close_tables(false);
        self.bucket.end_batch(&self.run, batch, replies)
    }

    fn partition(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.bucket.partitions.get_mut(id)
    }
}

impl<M: StateMachine> InPlace<'_, M> {
    /// Opens a key, or the whole partition, and returns the program's timestamp.
    #[inline(always)]
    fn enter(&mut self, id: PartitionId, key: Option<KeyRef<'_>>) -> Option<Millis> {
        // The sender takes the absence of a receipt in `home` as proof that nothing has run.
        if id != self.home
            && self.bucket.partition(self.home).is_some_and(|home| home.pipeline().is_some())
        {
            return None;
        }
        let partition = self.bucket.partitions.get_mut(id)?;
        let is_logged = partition.pipeline().is_some();
        let is_one_step =
            if is_logged { id == self.home && !self.is_unlogged } else { !self.is_logged };
        let locks = partition.locks()?;
        if !is_one_step
            || partition.replica().tables().restrictions.limit_clients()
            || key.map_or_else(
                || !locks.table().is_empty(),
                |key| locks.is_locked(key.table, key.name),
            )
        {
            return None;
        }
        let undo = &mut partition.local.replica.tables_mut().undo;
        let is_uncommitted = match key {
            Some(key) => undo.affects(key.table, key.hash),
            None => !undo.is_empty(),
        };
        self.is_ahead |= is_uncommitted && enabled(Rule::ScriptsWaitForEarlierWrites);
        (self.is_logged, self.is_unlogged) = (is_logged, !is_logged);
        let timestamp = partition.local.timestamp(self.now);
        (*self.timestamp.get_or_insert(timestamp) == timestamp).then_some(timestamp)
    }
}

impl<M: StateMachine> KeySource for InPlace<'_, M> {
    fn open(&mut self, id: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        self.enter(id, Some(key))
    }

    fn open_whole(&mut self, id: PartitionId) -> Option<Millis> {
        self.enter(id, None)
    }

    fn read_table(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        let local = &mut self.bucket.partitions.listed(op.head.partition).local;
        let timestamp = local.timestamp(self.now);
        self.table_reply.clear();
        local.replica.engine.read(op, timestamp, &mut self.table_reply);
        Some(&self.table_reply)
    }

    fn tables(&mut self, id: PartitionId) -> Option<&mut Tables> {
        let Partition { local, .. } = self.bucket.partitions.get_mut(id)?;
        if id != self.home || self.is_watching || !local.kind.executes_ahead() {
            return None;
        }
        self.before.get_or_insert_with(|| local.begin_attempt());
        Some(local.replica.tables_mut())
    }

    fn snapshot(&mut self, id: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        let now = self.now;
        let partition = self.partition(id)?;
        let timestamp = partition.local.timestamp(now);
        let tables = partition.local.replica.tables_mut();
        tables.begin(timestamp, Access::Read);
        tables.copy(key)
    }

    fn is_held(&self, id: PartitionId) -> bool {
        self.bucket
            .partition(id)
            .is_some_and(|partition| partition.local.replica.tables().expiry.is_held())
    }

    fn read(&mut self, op: &Op<'_>, key: KeyRef<'_>, reply: &mut Vec<u8>) -> bool {
        let now = self.now;
        let partition = self.bucket.partitions.listed(op.head.partition);
        // A `keymiss` event could reveal an uncommitted deletion.
        let tables = partition.local.replica.tables_mut();
        if tables.observers.is_recording_events() && tables.undo.affects(key.table, key.hash) {
            return false;
        }
        let timestamp = partition.local.timestamp(now);
        partition.local.replica.engine.read(op, timestamp, reply);
        true
    }

    fn memory_refusal(&self, table: TableIndex) -> Option<Refusal> {
        self.bucket.memory.budget.refusal(table)
    }
}
