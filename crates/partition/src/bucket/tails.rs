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
    /// The limit of the whole node, and the number of Buckets that share it.
    bytes_max: usize,
    buckets: usize,
}

impl TailBudget {
    /// Makes these partitions keep entries. The node's `buckets` may keep `bytes_max` bytes
    /// together.
    pub fn configure<M: StateMachine>(
        &mut self,
        all: &mut PartitionSet<M>,
        partitions: BTreeSet<PartitionId>,
        (bytes_max, buckets): (usize, usize),
    ) {
        *self = TailBudget { partitions, bytes_max, buckets: buckets.max(1) };
        all.iter_mut().for_each(|partition| self.admit(partition));
    }

    /// Drops a partition's entries up to `index`, which the archive has stored.
    pub fn release<M: StateMachine>(all: &mut PartitionSet<M>, id: PartitionId, index: u64) {
        all.get_mut(id).into_iter().for_each(|partition| partition.local.tail.trim(index));
    }

    pub(super) fn admit<M: StateMachine>(&self, partition: &mut Partition<M>) {
        partition.local.tail.is_enabled = self.partitions.contains(&partition.id());
    }

    /// Drops the oldest entries of the longest tails until this Bucket is within its limit, and
    /// returns the bytes that remain. `others` is the size of the other Buckets' tails.
    ///
    /// The limit is the larger of an equal share of the node's limit, and the room that `others`
    /// leave. When the node runs out of memory, the limit falls as far as an eighth of that share.
    pub fn enforce<M: StateMachine>(&self, all: &mut PartitionSet<M>, others: usize) -> usize {
        if self.partitions.is_empty() {
            return 0;
        }
        let (mut bytes, share) = (
            all.iter().map(|partition| partition.tail().bytes()).sum::<usize>(),
            self.bytes_max / self.buckets,
        );
        let bytes_max = self
            .bytes_max
            .saturating_sub(others)
            .max(share)
            .min(bytes.saturating_add_signed(meter::free()).max(share / 8));
        while bytes > bytes_max
            && let Some(longest) = all.iter_mut().max_by_key(|partition| partition.tail().bytes())
        {
            bytes -= longest.local.tail.drop_oldest();
        }
        bytes
    }
}
