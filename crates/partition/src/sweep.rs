//! Incremental scans for expired keys, which drive active expiry and tombstone removal.

use crate::local::LocalReplica;
use crate::locks::Locks;
use quorate_base::ids::{Now, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_store::tables::{EXPIRED_NOTED_MAX, FIELDS_EXPIRED_MAX, Tables};
use std::collections::VecDeque;

/// The number of hash table cells scanned by one step. A step finds at most this many expired
/// items, so the list of expired keys cannot overflow.
const STEP_CELLS: usize = 1024;
const _: () = assert!(STEP_CELLS <= EXPIRED_NOTED_MAX);

/// The position at which a scan for expired keys resumes.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    table: TableIndex,
    cursor: u64,
    /// The keys that the latest scan has found, and that no step has finished with.
    due: VecDeque<(TableIndex, Vec<u8>)>,
}

impl Sweep {
    /// Estimates the number of steps in one scan of the tables that have expiring keys.
    pub(crate) fn steps_per_round(tables: &Tables) -> usize {
        let volatile = TableIndex::all().filter(|table| tables.keyspace.volatile(*table) > 0);
        volatile.map(|table| tables.keyspace.len(table).div_ceil(STEP_CELLS / 2)).sum()
    }

    /// Runs one step of active expiry on a leader, skipping locked keys. Returns the number of
    /// removed keys and hash fields, or `None` if nothing more can be removed in this tick.
    ///
    /// A step ends after [`STEP_CELLS`] removals. Removed fields are also deducted from `fields`,
    /// and the step waits at the next hash once that is 0.
    pub(crate) fn expire<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        locks: &Locks,
        fields: &mut usize,
        now: Now,
    ) -> Option<usize> {
        if local.has_long_backlog()
            || local.keeps_expired
            || local.replica.tables().expiry.is_held()
        {
            return None;
        }
        if self.due.is_empty() {
            self.due = self.scan(local, false, now)?.into();
        }
        let (timestamp, mut removed) = (local.timestamp(now), 0);
        while removed < STEP_CELLS
            && let Some((table, key)) = self.due.pop_front()
        {
            let size = local.replica.tables().removal_size(table, &key, timestamp);
            if size > 1 && *fields == 0 {
                self.due.push_front((table, key));
                return None;
            }
            if size > 0 && !locks.protects(table, &key) && local.expire(table, &key, timestamp) {
                removed += size;
                *fields = fields.saturating_sub(if size > 1 { size } else { 0 });
                if size == FIELDS_EXPIRED_MAX {
                    self.due.push_front((table, key));
                }
            }
        }
        Some(removed)
    }

    /// Scans the next part of the eventual tables and returns the deleted or expired keys that it
    /// finds, as candidates for tombstone removal. It removes nothing itself.
    pub(crate) fn find_deleted<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        now: Now,
    ) -> Vec<(TableIndex, Vec<u8>)> {
        if local.keeps_expired {
            return Vec::new();
        }
        self.scan(local, true, now).unwrap_or_default()
    }

    /// Returns whether the last step reached the end of its table.
    pub(crate) fn is_at_end(&self) -> bool {
        self.cursor == 0
    }

    /// Scans the next cells of the eventual or the other tables. Returns the expired keys, or
    /// `None` if no such table has expiring keys.
    fn scan<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        is_eventual: bool,
        now: Now,
    ) -> Option<Vec<(TableIndex, Vec<u8>)>> {
        let tables = local.replica.tables();
        let is_scanned = |table: &TableIndex| {
            tables.keyspace.volatile(*table) > 0 && tables.rule(*table).is_some() == is_eventual
        };
        if !is_scanned(&self.table) || self.cursor == 0 {
            let next = self.table.index() + 1;
            let table = TableIndex::all().chain(TableIndex::all()).skip(next).find(is_scanned)?;
            (self.table, self.cursor) = (table, 0);
        }
        let timestamp = local.timestamp(now);
        local.replica.engine.clear_expired();
        self.cursor = local.replica.engine.sweep(self.table, self.cursor, STEP_CELLS, timestamp);
        Some(local.replica.engine.expired().unwrap_or_default())
    }
}
