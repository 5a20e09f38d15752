//! Dormant partitions, which periodic maintenance skips.
//!
//! A replicated partition becomes *dormant* once its raft group is quiescent and none of its timers
//! is needed. A request or raft message that gives it work makes it active again. The cost of an idle
//! Bucket is thus almost independent of its number of partitions.
//!
//! Every partition is still visited every five seconds. That suffices for the slow timers, such as
//! the expiry of watches and the snapshot of a mostly obsolete log.

use super::memory::MemoryUsage;
use super::{Bucket, TICKS_A_SECOND};
use crate::Partition;
use quorate_base::ids::PartitionId;
use quorate_batch::machine::StateMachine;

/// The number of calls to [`Bucket::tick`] between two visits of a dormant partition.
const VISIT_TICKS: usize = 5 * TICKS_A_SECOND;

/// The set of a Bucket's partitions that are active.
#[derive(Debug)]
pub(super) struct ActiveSet {
    /// One flag per partition of the cluster, by index.
    is_active: Vec<bool>,
    /// Whether an active partition may have running raft timers.
    pub(super) needs_raft_ticks: bool,
    /// The total memory usage of the dormant partitions, or `None` if it must be measured again.
    pub(super) dormant_usage: Option<MemoryUsage>,
    ticks: usize,
}

impl ActiveSet {
    /// Creates a set in which all `count` partitions are active.
    pub(super) fn new(count: usize) -> ActiveSet {
        let is_active = vec![true; count];
        ActiveSet { is_active, needs_raft_ticks: true, dormant_usage: None, ticks: 0 }
    }

    /// Makes a partition active.
    #[inline]
    pub(super) fn insert(&mut self, id: PartitionId) {
        self.needs_raft_ticks = true;
        if let Some(is_active @ false) = self.is_active.get_mut(id.index()) {
            (*is_active, self.dormant_usage) = (true, None);
        }
    }

    /// Adds active partitions until there are `count`.
    pub(super) fn grow(&mut self, count: usize) {
        self.is_active.resize(count, true);
    }

    /// Makes all partitions active.
    pub(super) fn insert_all(&mut self) {
        self.is_active.fill(true);
        (self.needs_raft_ticks, self.dormant_usage) = (true, None);
    }

    /// Counts a call to [`Bucket::tick`], and makes all partitions active if their visit is due.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(VISIT_TICKS) {
            self.insert_all();
        }
    }

    /// Returns whether a partition is active.
    pub(super) fn contains(&self, id: PartitionId) -> bool {
        self.is_active[id.index()]
    }

    /// Returns the active partitions, in order.
    pub(super) fn ids(&self) -> Vec<PartitionId> {
        let indexes = (0..self.is_active.len()).filter(|index| self.is_active[*index]);
        indexes.map(|index| PartitionId(index as u16)).collect()
    }

    /// Returns the active elements of `partitions`, which has one element per partition of the cluster.
    pub(super) fn select<'a, M>(
        &'a self,
        partitions: &'a mut [Option<Partition<M>>],
    ) -> impl Iterator<Item = &'a mut Partition<M>> {
        let active = partitions.iter_mut().zip(&self.is_active).filter(|(_, active)| **active);
        active.filter_map(|(partition, _)| partition.as_mut())
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Returns whether [`Bucket::tick_raft`] may have work. Any other call can make this true again.
    #[inline]
    pub fn needs_raft_ticks(&self) -> bool {
        self.active.needs_raft_ticks
    }

    /// Returns whether all partitions are dormant.
    pub fn is_dormant(&self) -> bool {
        !self.active.is_active.contains(&true)
    }

    /// Makes a partition dormant, unless one of its timers is needed. `has_background_work` means
    /// that the last tick found work in its tables.
    pub(super) fn make_dormant_if_idle(&mut self, id: PartitionId, has_background_work: bool) {
        let is_idle = |partition: &Partition<M>| {
            let is_elsewhere = |node| node != partition.node() && self.liveness.is_available(node);
            let awaits_failback =
                partition.is_led_here() && self.preferred(id).is_some_and(is_elsewhere);
            let assignment = self.balancer.placement().assignment(id);
            let is_moving = assignment.is_some_and(|assignment| assignment.moving.is_some());
            partition.may_be_dormant() && !awaits_failback && !is_moving && !has_background_work
        };
        if self.partition(id).is_none_or(is_idle) {
            (self.active.is_active[id.index()], self.active.dormant_usage) = (false, None);
        }
    }
}
