//! Startup of a replicated partition whose log is replayed before its raft group runs.

use super::Bucket;
use crate::replica::ApplyResults;
use quorate_base::error::Damaged;
use quorate_base::ids::PartitionId;
use quorate_batch::machine::StateMachine;
use quorate_consensus::{Committed, Group};

impl<M: StateMachine> Bucket<M> {
    /// Applies committed entries from the on-disk log to a partition that has been
    /// [placed](Bucket::place) and has not run yet. [`Bucket::finish_replay`] must follow the last
    /// call.
    ///
    /// # Errors
    /// Returns a description if an entry cannot be read.
    pub fn replay(&mut self, id: PartitionId, entries: &[Committed]) -> Result<(), Damaged> {
        let partition = self.partitions.listed(id);
        self.maintenance.configure(partition);
        // No client or transaction waits for these entries, so they have no output.
        let mut results = ApplyResults::default();
        for entry in entries {
            partition.apply(entry, None, &mut results)?;
        }
        while partition.local.replica.tables_mut().free_some() {}
        self.tails.enforce(&mut self.partitions, usize::MAX);
        Ok(())
    }

    /// Gives a partition the raft group that continues after its replayed entries.
    pub fn finish_replay(&mut self, id: PartitionId, group: Group) {
        self.partitions.listed(id).open_log(group);
    }
}
