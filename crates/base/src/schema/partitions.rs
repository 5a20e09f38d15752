//! The partitions of each range of a schema, and their replacement in a split or merge.

use super::{IdRange, Schema};
use crate::class::{Class, TableMode};
use crate::ids::PartitionId;
use crate::size::Size;
use crate::slots::{SLOTS, SlotRange, SlotRanges};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The default number of partitions of a class that cannot split. It divides evenly among 1 to 6
/// nodes.
pub const FIXED_PARTITIONS: u16 = 60;

/// The maximum number of partitions of one table.
pub const PARTITIONS_MAX: u16 = 4096;

/// The operator's settings for automatic splits and merges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitPolicy {
    /// The CPU usage in percent from which a worker thread counts as saturated.
    pub cpu_percent: u8,
    /// The size above which the tables of one placement spread over all nodes. A percentage is
    /// relative to the capacity of the smallest node.
    pub spread_above: Size,
    /// The time in ms for which requests across partitions must be costly before the partitions
    /// merge.
    pub merge_after_ms: u64,
}

impl Default for SplitPolicy {
    fn default() -> SplitPolicy {
        SplitPolicy { cpu_percent: 80, spread_above: Size::Percent(25), merge_after_ms: 300_000 }
    }
}

impl SplitPolicy {
    /// Returns whether all settings are within their limits.
    pub fn is_valid(self) -> bool {
        (1..=100).contains(&self.cpu_percent)
            && !matches!(self.spread_above, Size::Bytes(0) | Size::Percent(0 | 101..))
            && (1_000..1 << 48).contains(&self.merge_after_ms)
    }
}

/// The keys that one partition stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The index of the partition's range in the schema.
    pub range: usize,
    /// The partition's slots, which never change.
    pub slots: SlotRange,
    /// The worker thread of the partition's replicas, modulo each node's number of workers. Nodes
    /// with equally many workers thus receive a Raft message on the thread that handles it.
    pub thread: u16,
    /// Whether requests are addressed to the partition.
    pub stage: Stage,
}

/// A stage in the life of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// A split or merge is about to give the partition its keys.
    Planned,
    /// The partition serves its slots.
    Serving,
    /// The partition has passed its keys on. It still answers for earlier transactions, and keeps
    /// the catalog if it had it.
    Sealed,
}

impl Schema {
    /// Returns a partition's extent, or `None` if the partition does not exist.
    pub fn extent(&self, partition: PartitionId) -> Option<Extent> {
        self.extents.get(&partition).copied()
    }

    /// Returns the partitions of all stages, including the virtual ones, in order of id.
    pub fn extents(&self) -> impl Iterator<Item = (PartitionId, Extent)> {
        self.extents.iter().map(|(id, extent)| (*id, *extent))
    }

    /// Returns the partitions of all stages that have replicas, in order of id.
    pub fn stored_ids(&self) -> impl Iterator<Item = PartitionId> {
        self.extents().filter(|(_, one)| self.class(one.range).is_some()).map(|(id, _)| id)
    }

    /// Returns the serving partitions of a range with their slots, in order of slot.
    pub fn slots_of(&self, range: usize) -> Vec<(PartitionId, SlotRange)> {
        let serving =
            self.extents().filter(|(_, one)| (one.range, one.stage) == (range, Stage::Serving));
        let mut all: Vec<_> = serving.map(|(id, one)| (id, one.slots)).collect();
        all.sort_by_key(|(_, slots)| *slots);
        all
    }

    /// Returns the serving partitions of a range, in order of slot.
    pub fn ids_of(
        &self,
        range: usize,
    ) -> impl ExactSizeIterator<Item = PartitionId> + Clone + use<> {
        self.slots_of(range).into_iter().map(|(id, _)| id)
    }

    /// Returns the range of a partition. If the partition does not exist, neither does that range.
    pub fn range_of(&self, partition: PartitionId) -> usize {
        self.extent(partition).map_or(usize::MAX, |extent| extent.range)
    }

    /// Returns whether a partition exists and is in this stage.
    pub fn is_in(&self, partition: PartitionId, stage: Stage) -> bool {
        self.extent(partition).is_some_and(|extent| extent.stage == stage)
    }

    /// Returns whether a partition is gone for good, as opposed to being newer than this schema.
    pub fn is_deleted(&self, partition: PartitionId) -> bool {
        partition.0 < self.next_id && self.extent(partition).is_none()
    }

    /// Returns the number of partitions that the operator has set for a range, if any.
    pub fn fixed_count(&self, range: usize) -> Option<u16> {
        let options = self.options(self.tables_of(range).iter().next()?);
        if options.placement.is_some() { options.partitions } else { self.partitions }
    }

    /// Returns all partitions that store the same keys as this one, including itself, in order.
    pub fn copies_of(&self, partition: PartitionId) -> impl Iterator<Item = PartitionId> + use<> {
        let range = self.range_of(partition);
        let (before, count, step) = match self.class(range) {
            Some(Class { mode: TableMode::Eventual { copy }, replicas, .. }) => {
                (u32::from(copy), u32::from(replicas), u32::from(self.first_counts[range]))
            }
            _ => (0, 1, 0),
        };
        let first = partition.0.wrapping_sub(before * step);
        (0..count).map(move |copy| PartitionId(first.wrapping_add(copy * step)))
    }

    /// Returns the position of one of the partitions with which its range was created, and their
    /// number.
    pub fn first_position(&self, partition: PartitionId) -> (usize, usize) {
        self.extent(partition).map_or((0, 1), |Extent { range, slots, .. }| {
            let count = usize::from(self.first_counts[range]);
            (usize::from(slots.first) * count / usize::from(SLOTS), count)
        })
    }

    /// Returns these tables with the partitions of `current`, and with new partitions for any
    /// further ranges. A schema from a file or from a tool does not know the latest splits.
    pub fn with_partitions_of(mut self, current: &Schema) -> Schema {
        (self.extents, self.next_id) = (current.extents.clone(), current.next_id);
        self.first_counts.clone_from(&current.first_counts);
        self.create_partitions();
        self
    }

    /// Adds planned partitions that will replace `parents`, and returns their ids. Returns `None`
    /// if there would be too many partitions.
    pub fn plan_children(
        &mut self,
        parents: &[PartitionId],
        slots: &[SlotRange],
    ) -> Option<Vec<PartitionId>> {
        let range = self.range_of(*parents.first()?);
        let stays = |(id, one): &(PartitionId, Extent)| {
            one.range == range && one.stage != Stage::Sealed && !parents.contains(id)
        };
        let taken: BTreeSet<u16> =
            self.extents().filter(stays).map(|(_, one)| one.thread).collect();
        let threads =
            (self.first_thread(range)..=u16::MAX).filter(|thread| !taken.contains(thread));
        let ids = self.allocate(slots.len())?;
        for ((id, &slots), thread) in ids.iter().zip(slots).zip(threads) {
            self.extents.insert(*id, Extent { range, slots, thread, stage: Stage::Planned });
        }
        Some(ids)
    }

    /// Moves partitions to another stage.
    pub fn set_stage(&mut self, partitions: &[PartitionId], stage: Stage) {
        for id in partitions {
            self.extents.entry(*id).and_modify(|extent| extent.stage = stage);
        }
    }

    /// Deletes a partition that does not serve.
    pub fn delete(&mut self, partition: PartitionId) {
        self.extents.remove(&partition);
    }

    /// Creates the partitions of the ranges that have none yet, unless there would be too many.
    pub(super) fn create_partitions(&mut self) {
        let count = |range: usize| {
            let stored =
                if let IdRange::Virtual { class, .. } = self.ranges[range] { class } else { range };
            let is_elastic = self.class(stored).is_some_and(Class::is_elastic);
            self.fixed_count(stored).unwrap_or(if is_elastic { 1 } else { FIXED_PARTITIONS })
        };
        let counts: Vec<u16> = (self.first_counts.len()..self.ranges.len()).map(count).collect();
        let Some(ids) = self.allocate(counts.iter().copied().map(usize::from).sum()) else {
            return;
        };
        let mut ids = ids.into_iter();
        for count in counts {
            let range = self.first_counts.len();
            self.first_counts.push(count);
            let threads = SlotRanges::new(count).iter().zip(self.first_thread(range)..);
            for ((slots, thread), id) in threads.zip(&mut ids) {
                self.extents.insert(id, Extent { range, slots, thread, stage: Stage::Serving });
            }
        }
    }

    /// Returns the thread of a range's first partition. A named placement starts on a thread of its
    /// own. The ranges of an eventual class must agree, so that a virtual id leads to the thread of
    /// its replica.
    fn first_thread(&self, range: usize) -> u16 {
        let is_named =
            self.tables_of(range).iter().any(|table| self.options(table).placement.is_some());
        if is_named && self.class(range).is_some_and(Class::uses_raft) { range as u16 } else { 0 }
    }

    /// Takes consecutive new ids whose indexes are free.
    fn allocate(&mut self, count: usize) -> Option<Vec<PartitionId>> {
        let taken: BTreeSet<usize> = self.extents.keys().map(|id| id.index()).collect();
        let mut ids = Vec::new();
        let mut candidates =
            (self.next_id..PartitionId::CLOSED.0).take(PartitionId::INDEXES).map(PartitionId);
        while ids.len() < count {
            match candidates.next()? {
                id if taken.contains(&id.index()) => ids.clear(),
                id => ids.push(id),
            }
        }
        self.next_id = ids.last().map_or(self.next_id, |last| last.0 + 1);
        Some(ids)
    }

    /// Returns whether the ids are usable, and every slot of every range has one serving partition.
    pub(super) fn has_valid_partitions(&self) -> bool {
        let indexes: BTreeSet<usize> = self.extents.keys().map(|id| id.index()).collect();
        let is_valid = |(id, extent): (PartitionId, Extent)| {
            let is_copy = |copy| {
                self.class_of(copy).is_some()
                    && self.extent(copy).is_some_and(|one| one.slots == extent.slots)
            };
            id.0 < self.next_id
                && extent.range < self.ranges.len()
                && SlotRange::join([extent.slots]).is_some()
                && self.copies_of(id).all(|copy| copy == id || is_copy(copy))
        };
        let is_covered = |range| {
            SlotRange::join(self.slots_of(range).into_iter().map(|(_, slots)| slots))
                == Some(SlotRange::ALL)
        };
        let mut counts =
            self.tables.iter().filter_map(|(_, one)| one.partitions).chain(self.partitions);
        counts.all(|count| (1..=PARTITIONS_MAX).contains(&count))
            && indexes.len() == self.extents.len()
            && self.extents().all(is_valid)
            && (0..self.ranges.len()).all(is_covered)
    }
}
