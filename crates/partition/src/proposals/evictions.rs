//! The memory that proposed evictions will free.

use quorate_base::ids::{TABLES, TableIndex};
use std::collections::VecDeque;

/// The evictions that a leader has proposed and not yet applied. Their memory counts as free;
/// otherwise every round would evict for the same excess again.
#[derive(Debug, Default)]
pub(super) struct ProposedEvictions {
    /// Each eviction's number among the proposed mutations, its table, and its size in bytes.
    queue: VecDeque<(u64, TableIndex, usize)>,
    bytes: [usize; TABLES],
}

impl ProposedEvictions {
    #[inline]
    pub(super) fn push(&mut self, number: u64, table: TableIndex, bytes: usize) {
        self.queue.push_back((number, table, bytes));
        self.bytes[table.index()] += bytes;
    }

    /// Returns the bytes that the evictions after the first `resolved` mutations will free in each
    /// table.
    #[inline]
    pub(super) fn unapplied(&mut self, resolved: u64) -> &[usize; TABLES] {
        while let Some((_, table, bytes)) = self.queue.pop_front_if(|first| first.0 <= resolved) {
            self.bytes[table.index()] -= bytes;
        }
        &self.bytes
    }
}
