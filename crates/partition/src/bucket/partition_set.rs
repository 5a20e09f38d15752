//! A Bucket's partitions, and which of them need attention.
//!
//! A partition is *dirty* while it needs a ready cycle, which the next flush runs.
//!
//! A replicated partition becomes *dormant* once its raft group is quiescent and none of its timers
//! is needed. A request or raft message that gives it work makes it active again. The cost of an idle
//! Bucket is thus almost independent of its number of partitions.
//!
//! Every partition is still visited every five seconds. That suffices for the slow timers, such as
//! the expiry of watches and the snapshot of a mostly obsolete log.

use super::maintenance::TICKS_A_SECOND;
use crate::Partition;
use crate::proposals::ProposalPipeline;
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use std::collections::BTreeSet;

/// The number of ticks between two visits of a dormant partition.
const VISIT_TICKS: usize = 5 * TICKS_A_SECOND;

/// The partitions of one worker thread. Each vector has one element per partition of the cluster.
#[derive(Debug)]
pub struct PartitionSet<M> {
    /// `None` for the partitions that are placed elsewhere.
    partitions: Vec<Option<Partition<M>>>,
    /// The cluster's partitions whose keys exist only in their leader's memory.
    leader_only: BTreeSet<PartitionId>,
    dirty: Vec<PartitionId>,
    is_dirty: Vec<bool>,
    is_active: Vec<bool>,
    /// Whether a partition has become active or dormant since [`PartitionSet::take_activity_change`].
    has_activity_changed: bool,
    /// Whether an active partition may have running raft timers.
    pub(super) needs_raft_ticks: bool,
    ticks: usize,
}

impl<M: StateMachine> PartitionSet<M> {
    /// Creates a set with these in-memory partitions, in a cluster of `count` partitions.
    pub(super) fn new(count: usize, owned: impl Iterator<Item = Partition<M>>) -> PartitionSet<M> {
        let mut partitions: Vec<_> = (0..count).map(|_| None).collect();
        for partition in owned {
            let index = partition.id().index();
            partitions[index] = Some(partition);
        }
        PartitionSet {
            partitions,
            leader_only: BTreeSet::new(),
            dirty: Vec::new(),
            is_dirty: vec![false; count],
            is_active: vec![true; count],
            has_activity_changed: true,
            needs_raft_ticks: true,
            ticks: 0,
        }
    }

    /// Selects the cluster's partitions whose keys exist only in their leader's memory. Call this
    /// before they are [placed](super::Bucket::place).
    pub fn set_leader_only(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        self.leader_only = partitions.collect();
    }

    pub(super) fn is_leader_only(&self, id: PartitionId) -> bool {
        self.leader_only.contains(&id)
    }

    /// Returns the number of partitions in the cluster.
    pub(super) fn capacity(&self) -> usize {
        self.partitions.len()
    }

    /// Makes room for a cluster of `count` partitions.
    pub(super) fn grow(&mut self, count: usize) {
        self.partitions.resize_with(count, || None);
        self.is_dirty.resize(count, false);
        self.is_active.resize(count, true);
    }

    pub(super) fn insert(&mut self, partition: Partition<M>) {
        let id = partition.id();
        self.partitions[id.index()] = Some(partition);
        self.mark_dirty(id);
    }

    pub(super) fn remove(&mut self, id: PartitionId) -> Option<Partition<M>> {
        self.activate(id);
        self.partitions.get_mut(id.index())?.take()
    }

    #[inline]
    pub(super) fn get(&self, id: PartitionId) -> Option<&Partition<M>> {
        self.partitions.get(id.index())?.as_ref()
    }

    /// Returns a partition. The caller must mark it dirty if a change needs a ready cycle.
    #[inline]
    pub(super) fn get_mut(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.partitions.get_mut(id.index())?.as_mut()
    }

    /// Marks a partition dirty, and returns it.
    #[inline]
    pub(super) fn touch(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.mark_dirty(id);
        self.get_mut(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Partition<M>> {
        self.partitions.iter().flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Partition<M>> {
        self.partitions.iter_mut().flatten()
    }

    pub(super) fn ids(&self) -> Vec<PartitionId> {
        self.iter().map(Partition::id).collect()
    }

    pub(super) fn pipelines_mut(&mut self) -> impl Iterator<Item = &mut ProposalPipeline> {
        self.iter_mut().filter_map(Partition::pipeline_mut)
    }

    /// Schedules a partition for the next flush.
    #[inline]
    pub(super) fn mark_dirty(&mut self, id: PartitionId) {
        if let Some(dirty) = self.is_dirty.get_mut(id.index())
            && !std::mem::replace(dirty, true)
        {
            self.dirty.push(id);
            if enabled(Rule::RequestsWakePartitions) {
                self.activate(id);
            }
        }
    }

    /// Removes and returns the partition that has become dirty last.
    #[inline]
    pub(super) fn pop_dirty(&mut self) -> Option<PartitionId> {
        let id = self.dirty.pop()?;
        self.is_dirty[id.index()] = false;
        Some(id)
    }

    /// Visits the dirty partitions, which stay dirty.
    #[inline]
    pub(super) fn for_each_dirty(&mut self, mut visit: impl FnMut(&mut Partition<M>)) {
        for id in &self.dirty {
            self.partitions[id.index()].iter_mut().for_each(&mut visit);
        }
    }

    /// Returns whether the next flush will propose any mutation.
    #[inline]
    pub fn has_open_entry(&self) -> bool {
        let mut pipelines = self.dirty.iter().filter_map(|id| self.get(*id)?.pipeline());
        pipelines.any(|pipeline| pipeline.has_open_entry())
    }

    #[inline]
    pub(super) fn activate(&mut self, id: PartitionId) {
        self.needs_raft_ticks = true;
        if let Some(is_active @ false) = self.is_active.get_mut(id.index()) {
            (*is_active, self.has_activity_changed) = (true, true);
        }
    }

    pub(super) fn activate_all(&mut self) {
        self.is_active.fill(true);
        (self.needs_raft_ticks, self.has_activity_changed) = (true, true);
    }

    pub(super) fn make_dormant(&mut self, id: PartitionId) {
        (self.is_active[id.index()], self.has_activity_changed) = (false, true);
    }

    /// Returns whether the set of dormant partitions may have changed since the last call.
    pub(super) fn take_activity_change(&mut self) -> bool {
        std::mem::take(&mut self.has_activity_changed)
    }

    /// Counts a tick, and makes all partitions active if their visit is due.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(VISIT_TICKS) {
            self.activate_all();
        }
    }

    pub(super) fn is_active(&self, id: PartitionId) -> bool {
        self.is_active[id.index()]
    }

    /// Returns the ids that are not dormant, in order. Some may be placed elsewhere.
    pub(super) fn active_ids(&self) -> Vec<PartitionId> {
        let indexes = (0..self.is_active.len()).filter(|index| self.is_active[*index]);
        indexes.map(|index| PartitionId(index as u16)).collect()
    }

    pub(super) fn active_mut(&mut self) -> impl Iterator<Item = &mut Partition<M>> {
        let active = self.partitions.iter_mut().zip(&self.is_active).filter(|(_, active)| **active);
        active.filter_map(|(partition, _)| partition.as_mut())
    }

    /// Returns whether [`Bucket::tick_raft`](super::Bucket::tick_raft) may have work. Any call of the Bucket
    /// can make this true again.
    #[inline]
    pub fn needs_raft_ticks(&self) -> bool {
        self.needs_raft_ticks
    }

    /// Returns whether all partitions are dormant.
    pub fn is_dormant(&self) -> bool {
        !self.is_active.contains(&true)
    }
}
