//! The schedule on which a Bucket's replicas update their search indexes.
//!
//! Correctness does not depend on it, because a query does any work that is due. The schedule keeps that work small,
//! also on followers, so that a failover rebuilds nothing. Changed keys are indexed within a millisecond or a tick,
//! which slows their writers down in proportion. Backfills and compactions get one slice at a time.

use super::PartitionSet;
use quorate_base::ids::{Now, PartitionId, TableSet};
use quorate_batch::machine::StateMachine;
use std::collections::BTreeMap;

/// The time in ms from the start of one background slice to the next. A slice takes about 1 ms.
const SLICE_PERIOD_MS: u64 = 3;

/// The tables that have indexes, and the times of their maintenance.
#[derive(Debug, Default)]
pub(super) struct Indexing {
    tables: BTreeMap<PartitionId, TableSet>,
    /// The monotonic times in ms of the last maintenance, and of the last background slice.
    maintained_at: u64,
    sliced_at: u64,
    has_work: bool,
}

impl Indexing {
    /// Returns whether background work is left.
    pub(super) fn has_work(&self) -> bool {
        self.has_work
    }

    /// Finds the tables with indexes. A partition that has gained one is active.
    pub(super) fn tick<M: StateMachine>(&mut self, partitions: &PartitionSet<M>) {
        let candidates = Vec::from_iter(self.tables.keys().copied().chain(partitions.active_ids()));
        let indexed = |id| Some((id, partitions.get(id)?.replica().tables().indexed_tables()));
        self.tables = candidates
            .into_iter()
            .filter_map(indexed)
            .filter(|(_, tables)| !tables.is_empty())
            .collect();
        self.has_work &= !self.tables.is_empty();
    }

    /// Maintains all indexes, unless that has happened in this millisecond.
    #[inline]
    pub(super) fn run<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>, now: Now) {
        if !self.tables.is_empty() && self.maintained_at != now.mono {
            self.maintain(partitions, now.mono);
        }
    }

    /// Indexes all changed keys, so that a measurement of the tables includes their entries.
    pub(super) fn catch_up<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>) {
        self.maintain(partitions, self.maintained_at);
    }

    #[cold]
    fn maintain<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>, now: u64) {
        let is_time = now >= self.sliced_at + SLICE_PERIOD_MS;
        (self.maintained_at, self.has_work) = (now, false);
        for (id, indexed) in &self.tables {
            let Some(partition) = partitions.get_mut(*id) else { continue };
            let tables = partition.local.replica.tables_mut();
            if tables.restrictions.seal().is_some() {
                continue;
            }
            for table in indexed.iter() {
                self.has_work |= M::maintain_indexes(tables, table, now, is_time && !self.has_work);
            }
        }
        if is_time {
            self.sliced_at = now;
        }
        partitions.needs_raft_ticks |= self.has_work;
    }
}
