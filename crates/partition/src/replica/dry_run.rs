//! Dry runs: computing the replies of a transaction part on copies of its keys, without changing
//! the tables.

use super::Replica;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{
    CostLimit, Scope, StateMachine, TxnReplyBytes, constant_replies, may_exceed_reply_limit,
};
use quorate_batch::{BatchRef, Op, Replies};
use quorate_store::tables::Access;
use quorate_store::watches::Watches;
use std::collections::BTreeSet;

impl<M: StateMachine> Replica<M> {
    /// Computes the replies of a transaction part without changing the tables. Unless the replies
    /// are constant, the keys are copied to the scratch tables and the operations run there.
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

    /// Runs operations on copies of their keys. Stores the replies if `store_replies` is true, and
    /// otherwise only measures them. Stops copying keys as soon as the replies are too large.
    fn dry_run(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
        store_replies: bool,
        replies: &mut Replies,
    ) -> Result<(), CostLimit> {
        self.scratch.expiry.set_held(self.tables.expiry.is_held());
        let mut copied = BTreeSet::new();
        let whole = ops.heads(0, ops.len()).any(|head| M::scope(head.code) == Scope::Partition);
        if whole {
            // Copy all keys first: a key copied later would miss the effect of a whole-partition
            // operation.
            ops.iter().for_each(|op| self.copy_keys(&op, timestamp, whole, &mut copied));
        }
        let mut answered = TxnReplyBytes::default();
        let mut fits = Ok(());
        for op in ops.iter() {
            self.copy_keys(&op, timestamp, whole, &mut copied);
            // A whole-partition read must use the real tables, because the scratch tables lack the
            // other keys.
            let is_partition_read = M::scope(op.head.code) == Scope::PartitionRead;
            let tables = if is_partition_read { &mut self.tables } else { &mut self.scratch };
            tables.begin(timestamp, M::access(op.head.code));
            M::run(&op, tables, timestamp, &mut replies.bytes);
            fits = match store_replies {
                true => answered.end(replies),
                false => answered.add(replies.bytes.len()),
            };
            if !store_replies {
                replies.bytes.clear();
            }
            if fits.is_err() {
                break;
            }
        }
        self.scratch.begin(timestamp, Access::Write);
        for (table, key) in copied {
            let hash = self.scratch.hasher().hash(&key);
            self.scratch.remove(table, hash, &key);
        }
        if whole {
            // A whole-partition operation may have moved keys between tables.
            TableIndex::all().for_each(|table| self.scratch.clear(table));
        }
        self.scratch.expiry.take_expired();
        self.scratch.observers.watches = Watches::default();
        fits
    }

    /// Copies an operation's keys to the scratch tables, skipping those already in `copied`.
    fn copy_keys(
        &mut self,
        op: &Op<'_>,
        timestamp: Millis,
        whole: bool,
        copied: &mut BTreeSet<(TableIndex, Vec<u8>)>,
    ) {
        M::keys(op, &mut |table, key| {
            if !copied.insert((table, key.to_vec())) {
                return;
            }
            self.tables.begin(timestamp, Access::Read);
            self.scratch.begin(timestamp, Access::Write);
            // If tables may be swapped, the same key of any other table may end up in this one.
            for from in TableIndex::stored()
                .filter(|from| *from == table || whole && *from != TableIndex::CATALOG)
            {
                self.scratch.install(self.tables.key_state(from, key));
            }
        });
    }
}
