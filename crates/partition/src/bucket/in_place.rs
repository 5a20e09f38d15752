//! Execution of a batch of scripts directly on the leader of their keys, without locks or a
//! Coordinator.
//!
//! A script may use any of the Bucket's in-memory partitions, and its effects are applied
//! immediately. Alternatively it may use one logged partition: its effects go into one entry, and
//! its reply waits for that entry. A key cannot be opened if its leader is elsewhere, it is locked,
//! or it has a pending write with an unknown result.

use super::parking::ParkedBatch;
use super::{Bucket, Executed, Parked};
use crate::Partition;
use crate::op::OpWaiter;
use crate::pending::PendingValue;
use crate::proposals::Completion;
use crate::replica::Mutation;
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, Replies};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyRef};

/// Exclusive access to a Bucket while it runs a batch of scripts directly on its partitions,
/// without locks or a Coordinator.
#[derive(Debug)]
pub struct InPlace<'a, M> {
    bucket: &'a mut Bucket<M>,
    now: Now,
    /// The partition that the batch was sent to, and the only logged partition that it may use. The
    /// sending node relies on this when it times out the batch.
    home: PartitionId,
    parked: Parked,
    /// The number of scripts whose replies wait for the log.
    holes: usize,
    /// The logged partition that the batch has used. `is_unlogged` is set instead if it has used
    /// in-memory partitions.
    logged: Option<PartitionId>,
    is_unlogged: bool,
    /// Whether a script has read a value that is proposed but not yet applied. If so, even
    /// read-only scripts must wait for a log entry.
    is_ahead: bool,
    /// The timestamp of the running script. A partition whose clock differs cannot be opened.
    timestamp: Option<Millis>,
    /// The table and hash of the keys that scripts have opened in a leader-only partition. Writes
    /// to them must not skip the log before the scripts' entry is applied.
    opened: Vec<(TableIndex, u64)>,
}

impl<M: StateMachine> Bucket<M> {
    /// Starts a batch of scripts that was sent to the partition `home`.
    pub fn in_place(&mut self, home: PartitionId, now: Now) -> InPlace<'_, M> {
        let parked = self.parking.next();
        InPlace {
            bucket: self,
            now,
            home,
            parked,
            holes: 0,
            logged: None,
            is_unlogged: false,
            is_ahead: false,
            timestamp: None,
            opened: Vec::new(),
        }
    }
}

impl<M: StateMachine> InPlace<'_, M> {
    /// Returns the logged partition that the scripts have used, if any.
    pub fn logged(&self) -> Option<PartitionId> {
        self.logged
    }

    /// Returns whether a read-only script can be answered without a log entry. In a logged
    /// partition this needs a lease, no earlier script waiting for the log, and no read of a
    /// pending or expired value.
    pub fn may_answer(&mut self) -> bool {
        let (now, is_plain) = (self.now, !self.is_ahead && self.holes == 0);
        let Some(partition) = self.logged.and_then(|id| self.bucket.partition_mut(id)) else {
            return true;
        };
        // An expiry must be logged before any client observes it.
        let is_known = is_plain && partition.local.replica.expired().is_none();
        is_known && partition.pipeline_mut().is_some_and(|pipeline| pipeline.has_lease(now))
    }

    /// Applies or proposes the effects of the script at position `index` in the batch.
    pub fn commit(&mut self, index: usize, effects: &Batch) {
        self.timestamp = None;
        for (number, op) in (1..).zip(effects.iter()) {
            let Some(partition) = self.bucket.partition_mut(op.head.partition) else { continue };
            let Some(pipeline) = partition.pipeline_mut() else {
                let timestamp = partition.local.timestamp(self.now);
                partition.local.replica.run(&op, timestamp, &mut Vec::new());
                continue;
            };
            // The effects are in one entry and share its fate, so only the last needs a waiter.
            let is_last = number == effects.len();
            let parked = if is_last { self.parked } else { Parked::NONE };
            let waiter = OpWaiter { parked, index: index as u32 };
            pipeline.propose(Mutation::Run(op), Completion::Reply(waiter));
            self.holes += usize::from(is_last);
        }
        if !self.opened.is_empty() {
            self.mark_opened_keys();
        }
    }

    #[cold]
    fn mark_opened_keys(&mut self) {
        let opened = std::mem::take(&mut self.opened);
        let pipeline = self.partition(self.home).and_then(Partition::pipeline_mut);
        if let Some((pending, proposed)) = pipeline.and_then(|pipeline| pipeline.pending()) {
            opened
                .into_iter()
                .for_each(|(table, hash)| pending.mark_unknown(table, hash, proposed));
        }
    }

    /// Reserves the bytes by which a script enlarges values, until the next memory measurement.
    /// They count towards the table of the first of its `effects`.
    #[inline]
    pub fn reserve_memory(&mut self, effects: &Batch, bytes: usize) {
        if bytes > 0 && !effects.is_empty() {
            self.bucket.budget.reserve(effects.head(0).table, bytes);
        }
    }

    /// Records the value that the effects just proposed will leave in a key, so that later scripts
    /// can read it before the entry is applied.
    pub fn record_pending_value(&mut self, key: KeyRef<'_>, held: Option<HeldValue>) {
        let partition = self.logged.and_then(|id| self.partition(id));
        if let Some(pipeline) = partition.and_then(Partition::pipeline_mut) {
            pipeline.record_pending_value(key, held);
        }
    }

    /// Returns whether the replies exceed the batch's size limit. The remaining scripts are then
    /// left for the sender to resubmit.
    pub fn is_full(&self, replies: &Replies) -> bool {
        replies.bytes.len() > self.bucket.reply_bytes_max
    }

    /// Finishes the batch with the replies of the scripts that ran, and parks it if any reply waits
    /// for the log.
    pub fn end(mut self, batch: Batch, replies: Replies) -> Executed {
        self.bucket.counts.batches += 1;
        self.bucket.counts.operations += replies.len() as u64;
        if let Some(home) = self.partition(self.home) {
            home.operations += replies.len() as u64;
        }
        if self.holes == 0 {
            return Executed::Done(batch, replies);
        }
        self.bucket.parking.put(self.parked, ParkedBatch::new(batch, replies, self.holes));
        Executed::Parked(self.parked)
    }

    fn partition(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.bucket.partitions.get_mut(id.index())?.as_mut()
    }
}

impl<M: StateMachine> KeySource for InPlace<'_, M> {
    fn open(&mut self, id: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        let partition = self.bucket.partitions.get_mut(id.index())?.as_mut()?;
        let is_logged = partition.pipeline().is_some();
        let is_one_step =
            if is_logged { id == self.home && !self.is_unlogged } else { self.logged.is_none() };
        if !is_one_step || partition.locks()?.is_locked(key.table, key.name) {
            return None;
        }
        match partition.local.pending_value(key) {
            PendingValue::Applied => {}
            PendingValue::Known(_) => self.is_ahead = true,
            PendingValue::Unknown => return None,
        }
        if partition.local.is_leader_only {
            self.opened.push((key.table, key.hash));
        }
        (self.logged, self.is_unlogged) = (is_logged.then_some(id), !is_logged);
        let timestamp = partition.local.timestamp(self.now);
        (*self.timestamp.get_or_insert(timestamp) == timestamp).then_some(timestamp)
    }

    fn snapshot(&mut self, id: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        let now = self.now;
        let partition = self.partition(id)?;
        if let PendingValue::Known(held) = partition.local.pending_value(key) {
            return held.clone();
        }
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
        let Some(partition) = self.partition(op.head.partition) else { return false };
        let is_applied = matches!(partition.local.pending_value(key), PendingValue::Applied);
        if is_applied {
            let timestamp = partition.local.timestamp(now);
            partition.local.replica.read(op, timestamp, reply);
        }
        is_applied
    }

    fn memory_budget(&self, table: TableIndex) -> usize {
        self.bucket.budget.room(table)
    }

    fn memory_refusal(&self, table: TableIndex) -> Refusal {
        self.bucket.budget.refusal(table)
    }
}
