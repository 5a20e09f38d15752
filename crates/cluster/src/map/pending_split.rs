//! The map's record of a split or merge in progress. [`repartition`](super::repartition) advances
//! it.

use super::ClusterMap;
use quorate_base::class::Class;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::schema::Stage;
use quorate_base::slots::SlotRange;
use serde::{Deserialize, Serialize};

/// A split or merge in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repartition {
    /// The partitions that are replaced, in order of slot.
    pub parents: Vec<PartitionId>,
    /// The slots of each child, in order.
    pub slots: Vec<SlotRange>,
    /// The children, in the same order. They get their ids when `Gather` ends.
    pub children: Vec<PartitionId>,
    /// The nodes of all replicas.
    pub nodes: Vec<NodeId>,
    /// The current step.
    pub phase: SplitPhase,
    /// The revision that created the children, which numbers the seal. During `Gather`, it is the
    /// revision that began that phase.
    pub attempt: u64,
}

/// A step of a [`Repartition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SplitPhase {
    /// The parents move to the same nodes.
    Gather,
    /// The nodes create the children, and the parents may be sealed at any moment.
    Seal,
    /// The children serve, and write their first snapshots.
    Settle,
}

impl Repartition {
    /// Returns a noun phrase, such as `the split of partition 3 into 2 parts`.
    pub fn describe(&self) -> String {
        match &self.parents[..] {
            [parent] => format!("the split of partition {parent} into {} parts", self.slots.len()),
            [first, second] => format!("the merge of partitions {first} and {second}"),
            parents => {
                format!("the merge of {} partitions with slots {}", parents.len(), self.slots[0])
            }
        }
    }

    /// Returns the free disk space that each node needs. The parents' files stay until the children
    /// have snapshots. A merged partition also needs room for a log of its own size, or it would
    /// soon raise the disk alarm.
    pub(super) fn disk_bytes(&self, map: &ClusterMap) -> u64 {
        let all = self
            .parents
            .iter()
            .chain(&self.children)
            .filter_map(|id| map.placement.assignment(*id));
        let bytes = all.map(|one| one.bytes).fold(0, u64::saturating_add);
        bytes.saturating_mul(if self.parents.len() > 1 { 2 } else { 1 })
    }

    pub(super) fn is_valid(&self, map: &ClusterMap) -> bool {
        let (parents, children) = match self.phase {
            SplitPhase::Settle => (Stage::Sealed, Stage::Serving),
            SplitPhase::Gather | SplitPhase::Seal => (Stage::Serving, Stage::Planned),
        };
        let range = self.parents.first().map(|first| map.schema.range_of(*first));
        let slots_of = |ids: &[PartitionId], stage| -> Option<Vec<SlotRange>> {
            let extent = |id| {
                map.schema.extent(id).filter(|one| (Some(one.range), one.stage) == (range, stage))
            };
            ids.iter().map(|id| Some(extent(*id)?.slots)).collect()
        };
        let all = SlotRange::join(self.slots.iter().copied());
        all.is_some()
            && range.and_then(|range| map.schema.class(range)).is_some_and(Class::uses_raft)
            && slots_of(&self.parents, parents).and_then(SlotRange::join) == all
            && self
                .parents
                .iter()
                .all(|id| map.repartition_of(*id).is_some_and(|one| std::ptr::eq(one, self)))
            && match self.phase {
                SplitPhase::Gather => self.children.is_empty(),
                SplitPhase::Seal | SplitPhase::Settle => {
                    slots_of(&self.children, children).as_ref() == Some(&self.slots)
                }
            }
    }
}
