//! Dry runs: computing the replies of a transaction part on copies of its keys, without changing
//! the tables.

use super::Engine;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{
    CostLimit, Scope, StateMachine, TxnCost, constant_replies, reads_unnamed_keys,
};
use quorate_batch::{BatchRef, Op, Replies};
use quorate_store::tables::{Access, KeyRef, TableSizes};
use quorate_store::watches::Watches;
use std::collections::BTreeSet;

/// The most runs in which a part may discover its keys. A `SORT` needs up to three, and two more
/// for each earlier `SORT` whose stored result it depends on.
const RUNS_MAX: usize = 64;

/// The keys that operations have looked up without naming them.
type UnnamedKeys = BTreeSet<(TableIndex, Vec<u8>)>;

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
    ///
    /// `SORT ids BY price_*` reveals the keys that it needs only by missing them. The run is then
    /// repeated with copies of these keys.
    fn dry_run(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
    ) -> Result<(TableSizes, Replies), CostLimit> {
        if !ops.iter().any(|op| reads_unnamed_keys::<M>(&op)) {
            return self.run_on_copies(ops, timestamp, None);
        }
        let mut unnamed = UnnamedKeys::new();
        for _ in 0..RUNS_MAX {
            let known = unnamed.len();
            let result = self.run_on_copies(ops, timestamp, Some(&mut unnamed))?;
            if unnamed.len() == known {
                return Ok(result);
            }
        }
        Err(CostLimit)
    }

    /// Runs the operations once. If `unnamed` is given, also copies these keys, and adds the keys
    /// that the operations have missed.
    fn run_on_copies(
        &mut self,
        ops: BatchRef<'_>,
        timestamp: Millis,
        unnamed: Option<&mut UnnamedKeys>,
    ) -> Result<(TableSizes, Replies), CostLimit> {
        self.overlay.tables.expiry.set_held(self.tables.expiry.is_held());
        let whole = ops.heads(0, ops.len()).any(|head| M::scope(head.code) == Scope::Partition);
        if whole || unnamed.is_some() {
            // Copy all keys first. A key copied later would miss the effect of a whole-partition
            // operation, and an earlier operation with a pattern would miss the key.
            ops.iter().for_each(|op| self.copy_keys(&op, timestamp, whole));
        }
        if let Some(unnamed) = &unnamed {
            unnamed.iter().for_each(|(table, name)| self.copy_key(*table, name, timestamp, whole));
            self.overlay.take_missed();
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
        if let Some(unnamed) = unnamed {
            unnamed.append(&mut self.overlay.take_missed());
            self.overlay.tables.observers.ignore_misses();
        }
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
        M::keys(op, &mut |table, name| {
            // A write counts as an access when it is applied. A read runs only here.
            if M::access(op.head.code) == Access::Read {
                self.tables.record_hit(table, name);
            }
            self.copy_key(table, name, timestamp, whole);
        });
    }

    /// Copies a key unless it is in the overlay. `whole` is set if tables may be swapped, so that
    /// the same key of any other table may end up in its `own`.
    fn copy_key(&mut self, own: TableIndex, name: &[u8], timestamp: Millis, whole: bool) {
        let hash = self.tables.hasher().hash(name);
        let is_needed = |table: &_| *table == own || whole && *table != TableIndex::CATALOG;
        for table in TableIndex::stored().filter(is_needed) {
            let key = KeyRef { table, hash, name };
            if self.overlay.find(key).is_none() && quorate_base::meter::has_room() {
                self.overlay.insert(key, timestamp, self.tables.copy(key));
            }
        }
    }
}
