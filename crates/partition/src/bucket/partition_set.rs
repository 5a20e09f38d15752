//! A worker thread's partitions, and which of them need attention.
//!
//! A partition is *dirty* while it may have work for `Bucket::flush`, such as writes to propose.
//!
//! A replicated partition becomes *dormant* once its raft group has stopped its heartbeats and it
//! has no other periodic work. Ticks then skip it. A request or raft message that gives it work
//! makes it active again.
//!
//! Every partition is still visited every five seconds. That suffices for the slow timers, such as
//! the expiry of watches and the snapshot of a mostly obsolete log.

use crate::Partition;
use crate::proposals::ProposalPipeline;
use quorate_base::ids::PartitionId;
use quorate_base::partition_map::PartitionMap;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_store::relocation::Walk;
use std::collections::BTreeSet;

/// The number of ticks between two visits of a dormant partition.
const VISIT_TICKS: usize = 5 * TICKS_A_SECOND;

/// A partition with its flags.
#[derive(Debug)]
struct HeldPartition<M> {
    partition: Partition<M>,
    is_dirty: bool,
    is_active: bool,
}

/// The partitions of one worker thread.
#[derive(Debug)]
pub struct PartitionSet<M> {
    /// The partitions in order of id, and the position of each.
    held: Vec<HeldPartition<M>>,
    positions: PartitionMap<u32>,
    /// The cluster's partitions whose keys exist only in their leader's memory.
    leader_only: BTreeSet<PartitionId>,
    dirty: Vec<PartitionId>,

    /// Whether a partition has become active or dormant since
    /// [`PartitionSet::take_activity_change`].
    has_activity_changed: bool,
    /// Whether an active partition may have running raft timers.
    pub(super) needs_raft_ticks: bool,
    ticks: usize,
}

impl<M: StateMachine> PartitionSet<M> {
    /// Creates a set with these in-memory partitions.
    pub(super) fn new(owned: impl Iterator<Item = Partition<M>>) -> PartitionSet<M> {
        let (held, positions, leader_only, dirty) = Default::default();
        let mut set = PartitionSet {
            held,
            positions,
            leader_only,
            dirty,
            has_activity_changed: true,
            needs_raft_ticks: true,
            ticks: 0,
        };
        owned.for_each(|partition| set.insert(partition));
        set
    }

    /// Selects the cluster's partitions whose keys exist only in their leader's memory. Call this
    /// before they are [placed](super::Bucket::place).
    pub fn set_leader_only(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        self.leader_only = partitions.collect();
    }

    pub(super) fn is_leader_only(&self, id: PartitionId) -> bool {
        self.leader_only.contains(&id)
    }

    /// Returns the number of partitions.
    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn insert(&mut self, partition: Partition<M>) {
        let id = partition.id();
        self.remove(id);
        let at = self.held.partition_point(|one| one.partition.id() < id);
        self.held.insert(at, HeldPartition { partition, is_dirty: false, is_active: true });
        self.renumber(at);
        self.mark_dirty(id);
    }

    pub(super) fn remove(&mut self, id: PartitionId) -> Option<Partition<M>> {
        let at = self.held.binary_search_by_key(&id, |one| one.partition.id()).ok()?;
        let removed = self.held.remove(at);
        self.positions.remove(id);
        self.renumber(at);
        Some(removed.partition)
    }

    fn renumber(&mut self, from: usize) {
        for (at, one) in (0..).zip(&self.held).skip(from) {
            self.positions.insert(one.partition.id(), at);
        }
        (self.needs_raft_ticks, self.has_activity_changed) = (true, true);
    }

    #[inline]
    fn held(&self, id: PartitionId) -> Option<&HeldPartition<M>> {
        self.held.get(*self.positions.get(id)? as usize)
    }

    #[inline]
    fn held_mut(&mut self, id: PartitionId) -> Option<&mut HeldPartition<M>> {
        self.held.get_mut(*self.positions.get(id)? as usize)
    }

    #[inline]
    pub(super) fn get(&self, id: PartitionId) -> Option<&Partition<M>> {
        Some(&self.held(id)?.partition)
    }

    /// Returns a partition. The caller must mark it dirty if a change needs a ready cycle.
    #[inline]
    pub(super) fn get_mut(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        Some(&mut self.held_mut(id)?.partition)
    }

    /// Like [`PartitionSet::get_mut`], for an id that the caller has just found in this set. An id
    /// from a message may belong to a replica that has been deleted since.
    #[inline]
    #[track_caller]
    pub(super) fn listed(&mut self, id: PartitionId) -> &mut Partition<M> {
        let Some(partition) = self.get_mut(id) else {
            unreachable!("partition {id} has left its worker thread while it was in use")
        };
        partition
    }

    /// Marks a partition dirty, and returns it.
    #[inline]
    pub(super) fn touch(&mut self, id: PartitionId) -> Option<&mut Partition<M>> {
        self.mark_dirty(id);
        self.get_mut(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Partition<M>> {
        self.held.iter().map(|one| &one.partition)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Partition<M>> {
        self.held.iter_mut().map(|one| &mut one.partition)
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
        if let Some(one) = self.held_mut(id)
            && !std::mem::replace(&mut one.is_dirty, true)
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
        self.held_mut(id).into_iter().for_each(|one| one.is_dirty = false);
        Some(id)
    }

    /// Visits the dirty partitions, which stay dirty.
    #[inline]
    pub(super) fn for_each_dirty(&mut self, mut visit: impl FnMut(&mut Partition<M>)) {
        for at in self.dirty.iter().filter_map(|id| self.positions.get(*id)) {
            visit(&mut self.held[*at as usize].partition);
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
        if let Some(one) = self.held_mut(id).filter(|one| !one.is_active) {
            one.is_active = true;
            self.has_activity_changed = true;
        }
    }

    pub(super) fn activate_all(&mut self) {
        self.held.iter_mut().for_each(|one| one.is_active = true);
        (self.needs_raft_ticks, self.has_activity_changed) = (true, true);
    }

    pub(super) fn make_dormant(&mut self, id: PartitionId) {
        self.held_mut(id).into_iter().for_each(|one| one.is_active = false);
        self.has_activity_changed = true;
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
        self.held(id).is_some_and(|one| one.is_active)
    }

    /// Returns the ids that are not dormant, in order.
    pub(super) fn active_ids(&self) -> Vec<PartitionId> {
        self.held.iter().filter(|one| one.is_active).map(|one| one.partition.id()).collect()
    }

    pub(super) fn active_mut(&mut self) -> impl Iterator<Item = &mut Partition<M>> {
        self.held.iter_mut().filter(|one| one.is_active).map(|one| &mut one.partition)
    }

    /// Returns whether [`Bucket::tick_raft`](super::Bucket::tick_raft) may have work. Any call of
    /// the Bucket can make this true again.
    #[inline]
    pub fn needs_raft_ticks(&self) -> bool {
        self.needs_raft_ticks
    }

    /// Takes one step of a walk that [defragments](quorate_store::relocation) all partitions.
    pub fn relocate(&mut self, walk: &mut Walk) {
        walk.children(&mut self.held, |one, walk| {
            one.partition.local.replica.tables_mut().keyspace.relocate(walk);
        });
    }

    /// Returns whether all partitions are dormant.
    pub fn is_dormant(&self) -> bool {
        !self.held.iter().any(|one| one.is_active)
    }
}

/// The number of calls to [`Bucket::tick`](super::Bucket::tick) per second.
pub(super) const TICKS_A_SECOND: usize = 10;
