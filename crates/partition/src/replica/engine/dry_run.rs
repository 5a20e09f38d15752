//! Dry runs: computing the replies of a transaction part on copies of its keys, without changing
//! the tables.

use super::Engine;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{CostLimit, Scope, StateMachine, TxnCost, constant_replies};
use quorate_batch::{BatchRef, Op, Replies};
use quorate_store::tables::{Access, KeyRef, TableSizes};
use quorate_store::watches::Watches;

impl<M: StateMachine> Engine<M> {
    /// Computes the replies of a transaction part without changing the tables. Unless the replies
    /// are constant, the keys are copied to the overlay and the operations run there.
    pub(crate) fn evaluate(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<Replies, CostLimit> {
        if let Some(replies) = constant_replies::<M>(ops.iter()) {
            return Ok(replies);
        }
        self.prefetch(ops, 0);
        Ok(self.dry_run(ops, timestamp)?.1)
    }

    /// Returns the growth of the tables and the bytes of the replies that a transaction part would
    /// cause.
    pub(crate) fn measure(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<(TableSizes, usize), CostLimit> {
        let counts = self.tables.counts;
        let measured =
            self.dry_run(ops, timestamp).map(|(growth, replies)| (growth, replies.bytes.len()));
        self.tables.counts = counts;
        measured
    }

    /// Runs operations on copies of their keys, and returns the growth of the tables and the
    /// replies.
    fn dry_run(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<(TableSizes, Replies), CostLimit> {
        self.overlay.tables.expiry.set_held(self.tables.expiry.is_held());
        let whole = ops.heads(0, ops.len()).any(|head| M::scope(head.code) == Scope::Partition);
        if whole {
            // Copy all keys first: a key copied later would miss the effect of a whole-partition
            // operation.
            ops.iter().for_each(|op| self.copy_keys(&op, timestamp, whole));
        }
        let (mut replies, mut cost) = (Replies::default(), TxnCost::default());
        let fits = ops.iter().try_for_each(|op| {
            if whole && M::replayed_changes(&op).is_some() {
                return cost.end_reply(&mut replies);
            }
            self.copy_keys(&op, timestamp, whole);
            // A whole-partition read must use the real tables, because the overlay lacks the other
            // keys.
            let is_partition_read = M::scope(op.head.code) == Scope::PartitionRead;
            let tables =
                if is_partition_read { &mut self.tables } else { &mut self.overlay.tables };
            tables.begin(timestamp, M::access(op.head.code));
            cost.run::<M>(&op, tables, &mut replies)
        });
        let growth = self.overlay.growth();
        if whole {
            // A whole-partition operation may have moved keys between tables, or added a hold or
            // seal.
            self.overlay.tables.begin(timestamp, Access::Write);
            TableIndex::all().for_each(|table| self.overlay.tables.clear(table));
            self.overlay.tables.remove_holds(None);
            self.overlay.tables.restrictions = Default::default();
        }
        self.overlay.tables.observers.watches = Watches::default();
        self.overlay.clear();
        fits.map(|()| (growth, replies))
    }

    /// Copies the keys of an operation that are not in the overlay yet.
    fn copy_keys(&mut self, op: &Op<'_>, timestamp: Millis, whole: bool) {
        self.tables.begin(timestamp, Access::Read);
        M::keys(op, &mut |own, name| {
            let hash = self.tables.hasher().hash(name);
            // A write counts as an access when it is applied. A read runs only here.
            if M::access(op.head.code) == Access::Read {
                self.tables.record_hit(own, name);
            }
            // If tables may be swapped, the same key of any other table may end up in this one.
            let is_needed = |table: &_| *table == own || whole && *table != TableIndex::CATALOG;
            for table in TableIndex::stored().filter(is_needed) {
                let key = KeyRef { table, hash, name };
                if self.overlay.find(key).is_none() && quorate_base::meter::has_room() {
                    self.overlay.insert(key, timestamp, self.tables.copy(key));
                }
            }
        });
    }
}
