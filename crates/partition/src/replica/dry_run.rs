//! Dry runs: computing the replies of a transaction part on copies of its keys, without changing
//! the tables.

use super::Replica;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{
    CostLimit, Scope, StateMachine, TxnReplyBytes, constant_replies, may_exceed_reply_limit,
};
use quorate_batch::{BatchRef, Op, Replies};
use quorate_store::tables::{Access, KeyRef, TableSizes};
use quorate_store::watches::Watches;

impl<M: StateMachine> Replica<M> {
    /// Computes the replies of a transaction part without changing the tables. Unless the replies
    /// are constant, the keys are copied to the overlay and the operations run there.
    pub(super) fn evaluate(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<Replies, CostLimit> {
        if let Some(replies) = constant_replies::<M>(ops.iter()) {
            return Ok(replies);
        }
        self.prefetch(ops, 0);
        let mut replies = Replies::default();
        let tables = &self.tables;
        let value = |table, key: &[u8]| tables.keyspace.value_bytes_of(table, key);
        if may_exceed_reply_limit::<M>(ops.iter(), value) {
            self.dry_run(ops, timestamp, false, &mut replies)?;
        }
        self.dry_run(ops, timestamp, true, &mut replies)?;
        Ok(replies)
    }

    /// Returns the growth of the tables and the bytes of the replies that a transaction part would cause.
    pub(crate) fn measure(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<(TableSizes, usize), CostLimit> {
        let counts = self.tables.counts;
        let measured = self.dry_run(ops, timestamp, false, &mut Replies::default());
        self.tables.counts = counts;
        measured
    }

    /// Runs operations on copies of their keys. Stores the replies if `store_replies` is true, and
    /// otherwise only measures them. Stops copying keys as soon as the replies are too large.
    fn dry_run(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
        store_replies: bool,
        replies: &mut Replies,
    ) -> Result<(TableSizes, usize), CostLimit> {
        self.overlay.tables.expiry.set_held(self.tables.expiry.is_held());
        let whole = ops.heads(0, ops.len()).any(|head| M::scope(head.code) == Scope::Partition);
        if whole {
            // Copy all keys first: a key copied later would miss the effect of a whole-partition
            // operation.
            ops.iter().for_each(|op| self.copy_keys(&op, timestamp, whole));
        }
        let mut answered = TxnReplyBytes::default();
        let fits = ops.iter().try_for_each(|op| {
            self.copy_keys(&op, timestamp, whole);
            // The overlay would not free a key that lacks its copy.
            if !quorate_base::meter::has_room() {
                return Err(CostLimit);
            }
            // A whole-partition read must use the real tables, because the overlay lacks the other
            // keys.
            let is_partition_read = M::scope(op.head.code) == Scope::PartitionRead;
            let tables =
                if is_partition_read { &mut self.tables } else { &mut self.overlay.tables };
            tables.begin(timestamp, M::access(op.head.code));
            M::run(&op, tables, timestamp, &mut replies.bytes);
            if store_replies {
                return answered.end(replies);
            }
            let bytes = replies.bytes.len();
            replies.bytes.clear();
            answered.add(bytes)
        });
        let growth = self.overlay.growth();
        if whole {
            // A whole-partition operation may have moved keys between tables.
            self.overlay.tables.begin(timestamp, Access::Write);
            TableIndex::all().for_each(|table| self.overlay.tables.clear(table));
        }
        self.overlay.tables.observers.watches = Watches::default();
        self.overlay.clear();
        fits.map(|()| (growth, answered.total()))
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
