//! A batch of scripts that run where their keys are led, without locks and without a Coordinator.
//!
//! A script may use any partitions of the Bucket that have no log: its effects are applied at once. Or it
//! uses one partition with a log: its effects go into one entry, and its reply waits for that entry. A key
//! that is led elsewhere, is locked, or is about to change in an unknown way cannot be opened.

use super::parking::ParkedBatch;
use super::{Bucket, Executed, Parked};
use crate::Partition;
use crate::journal::{Completion, OpWaiter};
use crate::pending::Prospect;
use crate::replica::Mutation;
use quorate_base::ids::{Millis, Now, PartitionId};
use quorate_batch::machine::Machine;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, Replies};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyRef};

/// A Bucket while it runs a batch of scripts.
#[derive(Debug)]
pub struct InPlace<'a, M> {
    bucket: &'a mut Bucket<M>,
    now: Now,
    /// No other log is used: the node that asks counts on that when it gives this one up.
    home: PartitionId,
    parked: Parked,
    /// Scripts whose replies wait for the log.
    holes: usize,
    /// The partition with a log that the batch uses; or whether it uses some without.
    logged: Option<PartitionId>,
    is_unlogged: bool,
    /// A script has seen what is not in the log yet.
    is_ahead: bool,
    /// The timestamp of the running script. A partition whose clock differs cannot be opened.
    stamp: Option<Millis>,
}

impl<M: Machine> Bucket<M> {
    /// Begins a batch of scripts that was sent to the partition `home`.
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
            stamp: None,
        }
    }
}

impl<M: Machine> InPlace<'_, M> {
    /// The partition with a log that the scripts have used.
    pub fn logged(&self) -> Option<PartitionId> {
        self.logged
    }

    /// Whether a script that has only read may be answered without the log.
    pub fn may_answer(&mut self) -> bool {
        let (now, is_plain) = (self.now, !self.is_ahead && self.holes == 0);
        let Some(partition) = self.logged.and_then(|id| self.bucket.partition_mut(id)) else {
            return true;
        };
        // The log must say that a key has expired before any client hears so.
        let is_known = is_plain && partition.replica.expired().is_none();
        is_known && partition.journal_mut().is_some_and(|journal| journal.has_lease(now))
    }

    /// Applies the effects of the script at this place of the batch, or proposes them.
    pub fn commit(&mut self, index: usize, effects: &Batch) {
        self.stamp = None;
        for (number, op) in (1..).zip(effects.iter()) {
            let Some(partition) = self.bucket.partition_mut(op.head.partition) else { continue };
            let Some(journal) = partition.journal_mut() else {
                let stamp = partition.stamp(self.now);
                partition.replica.run(&op, stamp, &mut Vec::new());
                continue;
            };
            // They are in one entry: what becomes of the last one becomes of all.
            let is_last = number == effects.len();
            let parked = if is_last { self.parked } else { Parked::NONE };
            let waiter = OpWaiter { parked, index: index as u32 };
            journal.propose(Mutation::Run(op), Completion::Reply(waiter));
            self.holes += usize::from(is_last);
        }
    }

    /// A script stretches values by so many bytes. Until that is measured, others do not have them.
    pub fn take_room(&mut self, bytes: usize) {
        if (1..usize::MAX).contains(&self.bucket.room) {
            self.bucket.room = self.bucket.room.saturating_sub(bytes).max(1);
        }
    }

    /// Notes what the effects that were just proposed will leave in a key.
    pub fn foresee(&mut self, key: KeyRef<'_>, held: Option<HeldValue>) {
        let partition = self.logged.and_then(|id| self.partition(id));
        if let Some(journal) = partition.and_then(Partition::journal_mut) {
            journal.foresee(key, held);
        }
    }

    /// Whether the batch has replies enough: the rest is left.
    pub fn is_full(&self, replies: &Replies) -> bool {
        replies.bytes.len() > self.bucket.reply_bytes_max
    }

    /// Ends the batch with the replies of the scripts that ran.
    pub fn end(self, batch: Batch, replies: Replies) -> Executed {
        self.bucket.counts.batches += 1;
        self.bucket.counts.operations += replies.len() as u64;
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

impl<M: Machine> Partition<M> {
    fn prospect(&mut self, key: KeyRef<'_>) -> Prospect<'_> {
        self.journal_mut().map_or(Prospect::Applied, |journal| journal.prospect(key))
    }
}

impl<M: Machine> KeySource for InPlace<'_, M> {
    fn open(&mut self, id: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        let partition = self.bucket.partitions.get_mut(id.index())?.as_mut()?;
        let is_logged = partition.journal.is_some();
        let is_one_step =
            if is_logged { id == self.home && !self.is_unlogged } else { self.logged.is_none() };
        let locks = &partition.locks;
        let is_locked = !locks.is_empty() && locks.blocks(key.table, key.name, Access::Write);
        if !is_one_step || is_locked || !partition.is_led_here() {
            return None;
        }
        match partition.prospect(key) {
            Prospect::Applied => {}
            Prospect::Known(_) => self.is_ahead = true,
            Prospect::Unknown => return None,
        }
        (self.logged, self.is_unlogged) = (is_logged.then_some(id), !is_logged);
        let stamp = partition.stamp(self.now);
        (*self.stamp.get_or_insert(stamp) == stamp).then_some(stamp)
    }

    fn image(&mut self, id: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        let now = self.now;
        let partition = self.partition(id)?;
        if let Prospect::Known(held) = partition.prospect(key) {
            return held.clone();
        }
        let stamp = partition.stamp(now);
        let tables = partition.replica.tables_mut();
        tables.begin(stamp, Access::Read);
        tables.copy(key)
    }

    fn read(&mut self, op: &Op<'_>, key: KeyRef<'_>, reply: &mut Vec<u8>) -> bool {
        let now = self.now;
        let Some(partition) = self.partition(op.head.partition) else { return false };
        let is_applied = matches!(partition.prospect(key), Prospect::Applied);
        if is_applied {
            let stamp = partition.stamp(now);
            partition.replica.read(op, stamp, reply);
        }
        is_applied
    }

    fn room(&self) -> usize {
        self.bucket.room
    }
}
