//! The memory limit of a Bucket's [log tails](crate::tail).

use super::PartitionSet;
use crate::Partition;
use quorate_base::ids::PartitionId;
use quorate_base::meter;
use quorate_batch::machine::StateMachine;
use std::collections::BTreeSet;

/// The partitions that keep entries for the archive, and the memory that they share.
#[derive(Debug, Default)]
pub struct TailBudget {
    partitions: BTreeSet<PartitionId>,
    bytes_max: usize,
}

impl TailBudget {
    /// Makes these partitions keep up to `bytes_max` bytes together.
    pub fn configure<M: StateMachine>(
        &mut self,
        all: &mut PartitionSet<M>,
        partitions: BTreeSet<PartitionId>,
        bytes_max: usize,
    ) {
        *self = TailBudget { partitions, bytes_max };
        all.iter_mut().for_each(|partition| self.admit(partition));
    }

    /// Drops a partition's entries up to `index`, which the archive has stored.
    pub fn release<M: StateMachine>(all: &mut PartitionSet<M>, id: PartitionId, index: u64) {
        all.get_mut(id).into_iter().for_each(|partition| partition.local.tail.trim(index));
    }

    pub(super) fn admit<M: StateMachine>(&self, partition: &mut Partition<M>) {
        partition.local.tail.is_enabled = self.partitions.contains(&partition.id());
    }

    /// Shortens the longest tails until all fit. The archive gives way to clients once the node has no free memory.
    pub fn enforce<M: StateMachine>(&self, all: &mut PartitionSet<M>) {
        if self.partitions.is_empty() {
            return;
        }
        let mut bytes: usize = all.iter().map(|partition| partition.tail().bytes()).sum();
        let bytes_max =
            self.bytes_max.min(bytes.saturating_add_signed(meter::free()).max(self.bytes_max / 8));
        while bytes > bytes_max
            && let Some(longest) = all.iter_mut().max_by_key(|partition| partition.tail().bytes())
        {
            bytes -= longest.local.tail.drop_oldest();
        }
    }
}
