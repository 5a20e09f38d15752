//! Totals of the counters, such as hits and evictions, that each partition's tables keep.
//!
//! A partition gets new tables when it installs a snapshot or rejoins its group, and their counters
//! start at zero. A plain sum would then fall, which Prometheus takes for a restart.

use quorate_base::ids::PartitionId;
use std::collections::BTreeMap;

/// Expirations, evictions, hits, misses, conflicts and replay faults, in that order.
type Counts = [u64; 6];

/// Totals that never decrease.
#[derive(Debug, Default)]
pub(super) struct TableCounts {
    last: BTreeMap<PartitionId, Counts>,
    pub(super) totals: Counts,
}

impl TableCounts {
    /// Discards the counters of a deleted replica. The totals keep them.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.last.remove(&id);
    }

    /// Adds the increase of a partition's counters since the last call for that partition.
    pub(super) fn observe(&mut self, id: PartitionId, counts: Counts) {
        let last = self.last.insert(id, counts).unwrap_or_default();
        for ((total, now), last) in self.totals.iter_mut().zip(counts).zip(last) {
            *total += now.checked_sub(last).unwrap_or(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_survive_the_replacement_of_tables() {
        let mut counts = TableCounts::default();
        for (id, hits) in [(0, 5), (1, 7), (0, 9), (0, 2), (1, 7)] {
            counts.observe(PartitionId(id), [0, 0, hits, 0, 0, 0]);
        }
        assert_eq!(counts.totals, [0, 0, 18, 0, 0, 0]);
    }
}
