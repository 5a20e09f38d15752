//! Measures how long a leader takes to commit a log entry, on a sample of the entries.
//!
//! A worker thread times at most four entries at once, because it checks them after each batch of
//! work. A node's partitions share its WAL and its network connections, so a few entries are
//! representative.

use crate::metrics::Histogram;
use quorate_base::ids::PartitionId;
use quorate_consensus::Persist;
use tokio::time::Instant;

/// The maximum number of entries that are timed at once.
const TIMED_MAX: usize = 4;

/// The entries that are being timed, and the durations so far.
#[derive(Debug, Default)]
pub(super) struct CommitTimer {
    /// The partition, index and proposal time of each entry.
    timed: Vec<(PartitionId, u64, Instant)>,
    pub(super) durations: Histogram,
}

impl CommitTimer {
    /// Records the timed entries that have committed, and starts timing entries in `persists`.
    /// `committed` returns a partition's commit index, or `None` unless this node leads it.
    pub(super) fn observe(
        &mut self,
        persists: &[(PartitionId, Persist)],
        committed: impl Fn(PartitionId) -> Option<u64>,
    ) {
        self.timed.retain(|&(id, index, proposed)| match committed(id) {
            Some(commit) if commit >= index => {
                self.durations.record(proposed.elapsed(), 1);
                false
            }
            commit => commit.is_some(),
        });
        for (id, persist) in persists {
            if self.timed.len() == TIMED_MAX {
                return;
            }
            if let Some(entry) = persist.entries.last()
                && committed(*id).is_some()
            {
                self.timed.push((*id, entry.index, Instant::now()));
            }
        }
    }
}
