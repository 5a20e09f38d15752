//! Leader placement: transferring leadership before shutdown, returning it to the preferred node,
//! and quickly replacing a dead leader.
//!
//! Raft elects a leader but leaves the choice of node to chance. This module adds four best-effort
//! policies. Each results in a transfer or an election, which raft may reject.
//!
//! - A node that shuts down transfers each of its partitions to the reachable voter with the least
//!   lag.
//! - Every partition has a *preferred* leader, which spreads the load. Another leader transfers to
//!   the preferred node once that node has been connected for a while, has caught up and is healthy
//!   ([`super::failback`]). A worker thread returns one partition at a time.
//! - A node with a broken link transfers its partitions to a voter without one ([`super::reach`]).
//! - When the leader's process is known to be dead, the replicas skip the election timeout and
//!   campaign one after another in a fixed order. If the leader is merely unresponsive, they do so
//!   once the leases that they granted it expire.
//!
//! While a partition's replicas differ, only a shutdown moves its leadership voluntarily.

use super::PartitionSet;
use super::failback::Failback;
use super::reach::Reaches;
use crate::{Liveness, Partition};
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_cluster::placement::Placement;
use quorate_consensus::{Group, Progress, ReplicaId, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The time in ms for which the preferred leader must have been connected before leadership returns
/// to it.
pub(crate) const FAILBACK_AFTER_MS: u64 = 5_000;

/// The maximum lag in entries at which the preferred leader counts as caught up. The missing
/// entries are sent during the transfer, while proposals are blocked.
const FAILBACK_LAG_MAX: u64 = 256;

/// The time in ms that each replica has to campaign after a leader dies. It allows one round of
/// votes, including the sync. If a replica loses because its log is behind, the next one campaigns.
const CAMPAIGN_SLOT_MS: u64 = 75;

/// The time in ms after which ordered campaigning stops, because raft's election timeouts have
/// taken over.
const ORDERED_CAMPAIGN_MS: u64 = 2_000;

/// A Bucket's state for steering leadership towards particular nodes.
#[derive(Debug)]
pub struct LeaderBalancer {
    node: NodeId,
    placement: Arc<Placement>,
    /// Overrides of the placement's preferred leader, by partition.
    ///
    /// Each override is sent to all nodes, where it replaces an earlier one. It is still dropped
    /// after one automatic transfer, because nodes can disagree. Suppose that the placement prefers
    /// node 1 and an override names node 2. Node 2 forgets the override in a restart, and returns
    /// the partition to node 1. If node 1 kept its override, the two would pass the leadership back
    /// and forth for ever.
    overrides: BTreeMap<PartitionId, NodeId>,
    /// The incarnation of each connected node, and the monotonic time in ms since which it has been
    /// connected. Leadership returns to a node only after `FAILBACK_AFTER_MS` of connection.
    linked: BTreeMap<NodeId, (Incarnation, u64)>,
    /// Partitions whose leader is dead or suspected, each with that leader and the monotonic time
    /// in ms of the detection.
    leaderless: BTreeMap<PartitionId, (NodeId, u64)>,
    /// The health and backoff of each partition's preferred leader, unless that is this node.
    failbacks: BTreeMap<PartitionId, Failback>,
    reaches: Reaches,
    /// Whether this node is shutting down and therefore avoids leadership.
    is_draining: bool,
    /// Whether an operator has drained this node.
    pub is_drained: bool,
}

impl LeaderBalancer {
    /// Creates a balancer that uses the placement's preferred leaders.
    pub(crate) fn new(node: NodeId, placement: Arc<Placement>) -> LeaderBalancer {
        LeaderBalancer {
            node,
            placement,
            overrides: BTreeMap::new(),
            linked: BTreeMap::new(),
            leaderless: BTreeMap::new(),
            failbacks: BTreeMap::new(),
            reaches: Reaches::default(),
            is_draining: false,
            is_drained: false,
        }
    }

    pub(super) fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    /// Adopts a new placement. A new preferred leader has no backoff. It also ends all overrides,
    /// because they could keep a leader on a drained node.
    pub(super) fn set_placement(&mut self, placement: Arc<Placement>) {
        let earlier = std::mem::replace(&mut self.placement, placement);
        let is_unchanged =
            |id: &PartitionId| earlier.preferred(*id) == self.placement.preferred(*id);
        let are_unchanged = self.placement.partitions().all(|id| is_unchanged(&id));
        self.overrides.retain(|id, node| are_unchanged && self.placement.holds(*id, *node));
        self.failbacks.retain(|id, _| is_unchanged(id));
    }

    /// Discards the state of a partition whose replica has been deleted.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.leaderless.remove(&id);
        self.failbacks.remove(&id);
    }

    /// Returns the preferred leader of a partition.
    pub fn preferred(&self, id: PartitionId) -> Option<NodeId> {
        self.overrides.get(&id).copied().or_else(|| self.placement.preferred(id))
    }

    /// Starts transferring each locally led partition to the reachable voter with the least lag,
    /// before shutdown.
    ///
    /// Returns the number of partitions that are still led here and have an eligible successor.
    /// Call this repeatedly until it returns zero or the caller times out.
    pub fn hand_over<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
    ) -> usize {
        self.is_draining = true;
        let mut left = 0;
        for id in partitions.ids() {
            let Partition { local, .. } = partitions.listed(id);
            let Some(pipeline) = local.kind.pipeline_mut() else { continue };
            let (group, comparison) = (pipeline.group_mut(), &local.replica.comparison);
            let reachable = |one: &Progress| {
                let is_away = liveness.is_unavailable(one.id.node());
                one.is_active
                    && !is_away
                    && liveness.announcements.is_current(id, one.id)
                    && !comparison.rejects(one.id.node())
            };
            let is_alike =
                |one: &Progress| reachable(one) && comparison.agree(local.node, one.id.node());
            let successor = transferee(group, is_alike).or_else(|| transferee(group, reachable));
            let Some(successor) = successor else { continue };
            left += 1;
            if !group.is_transferring() {
                pipeline.transfer(successor.id);
            }
            partitions.mark_dirty(id);
        }
        left
    }

    /// Makes `node` the partition's preferred leader in this process, without a backoff. Returns
    /// false if the partition is unknown.
    pub fn set_override<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        id: PartitionId,
        node: NodeId,
    ) -> bool {
        let is_known = !self.placement.replicas(id).is_empty();
        if is_known {
            self.overrides.insert(id, node);
            self.failbacks.remove(&id);
            // The ticks of a dormant leader would not begin the transfer.
            partitions.touch(id);
        }
        is_known
    }

    /// Like [`LeaderBalancer::set_override`], but starts a transfer immediately if this node is the
    /// leader. Returns whether a transfer began.
    pub fn prefer<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        id: PartitionId,
        node: NodeId,
    ) -> bool {
        if partitions.get(id).is_some_and(Partition::has_diverged)
            || !self.set_override(partitions, id, node)
        {
            return false;
        }
        let Some(partition) = partitions.get_mut(id) else { return false };
        let Some(pipeline) = partition.pipeline_mut() else { return false };
        let group = pipeline.group_mut();
        // Never transfer to a learner or to a replica of an obsolete generation.
        let begun = transferee(group, |one| {
            one.id.node() == node && liveness.announcements.is_current(id, one.id)
        })
        .is_some_and(|successor| pipeline.transfer(successor.id));
        partitions.mark_dirty(id);
        begun
    }

    /// Returns whether a partition is moving, or waits to return to its preferred leader.
    pub(super) fn has_work_for<M: StateMachine>(
        &self,
        partition: &Partition<M>,
        liveness: &Liveness,
    ) -> bool {
        let is_elsewhere = |node| node != partition.node() && liveness.is_available(node);
        let assignment = self.placement.assignment(partition.id());
        partition.is_led_here() && self.preferred(partition.id()).is_some_and(is_elsewhere)
            || assignment.is_some_and(|assignment| assignment.moving.is_some())
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_draining || self.is_drained
    }

    /// Records the nodes that respond to a peer.
    pub fn record_reach(&mut self, node: NodeId, reached: BTreeSet<NodeId>) {
        self.reaches.record(node, reached);
    }

    /// Transfers each locally led partition to a voter that reaches more nodes, if there is one.
    pub(super) fn avoid_broken_links<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        now: Now,
    ) {
        self.reaches.compare(self.node, self.is_leaving(), liveness, now.mono);
        let better = self.reaches.better(now.mono);
        if better.is_empty() || !enabled(Rule::LeadersAvoidBrokenLinks) {
            return;
        }
        for id in partitions.ids() {
            let partition = partitions.listed(id);
            let may_move = !partition.has_diverged();
            let Some(pipeline) = partition.pipeline_mut().filter(|_| may_move) else { continue };
            // A transfer blocks writes until its target has caught up.
            let fits = |one: &Progress| {
                better.contains(&one.id.node())
                    && one.is_active
                    && one.matched.saturating_add(FAILBACK_LAG_MAX) >= pipeline.group().last_index()
                    && liveness.announcements.is_current(id, one.id)
            };
            if !pipeline.group().is_transferring()
                && let Some(successor) = transferee(pipeline.group(), fits)
                && self.reaches.attempt(id, now.mono)
                && pipeline.transfer(successor.id)
            {
                partitions.mark_dirty(id);
            }
        }
    }

    /// Transfers leadership back to the preferred leaders, one partition at a time.
    pub(super) fn transfer_to_preferred<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        now: Now,
    ) {
        self.note_links(liveness, now.mono);
        let active = partitions.active_ids();
        let mut pipelines = active.iter().filter_map(|id| partitions.get(*id)?.pipeline());
        let mut may_transfer =
            !self.is_draining && !pipelines.any(|pipeline| pipeline.group().is_transferring());
        for id in active {
            let Some(target) =
                self.failback_target(partitions, liveness, id, now.mono).filter(|_| may_transfer)
            else {
                continue;
            };
            let partition = partitions.get_mut(id);
            if let Some(pipeline) = partition.and_then(Partition::pipeline_mut)
                && let Some(failback) = self.failbacks.get_mut(&id)
                && pipeline.transfer_unless_slow(target)
            {
                failback.transfer_began(now.mono);
                self.overrides.remove(&id);
                partitions.mark_dirty(id);
                may_transfer = false;
            }
        }
    }

    /// Updates the partition's [`Failback`], which may append a probe entry. Returns the preferred
    /// leader's replica if this node leads the partition and a transfer is due.
    fn failback_target<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        id: PartitionId,
        mono: u64,
    ) -> Option<ReplicaId> {
        let partition = partitions.get_mut(id).filter(|partition| !partition.has_diverged())?;
        let preferred = self.preferred(id).filter(|node| *node != partition.node())?;
        let incarnation = *liveness.incarnations.get(&preferred)?;
        let is_backing_up = partition.is_backing_up();
        let pipeline = partition.pipeline_mut()?;
        let (leads, group) = (pipeline.leads(), pipeline.group_mut());

        let fresh = || Failback::new(preferred, incarnation);
        let failback = self.failbacks.entry(id).or_insert_with(fresh);
        if !failback.describes(preferred, incarnation) {
            *failback = fresh();
        }
        failback.observe_leader(group, !liveness.is_unavailable(preferred), mono);

        let linked = self.linked.get(&preferred);
        let steady = linked
            .is_some_and(|(_, since)| since.saturating_add(FAILBACK_AFTER_MS) <= mono)
            && !self.reaches.is_worse(preferred);
        let is_preferred = |one: &Progress| {
            one.id.node() == preferred && liveness.announcements.is_current(id, one.id)
        };
        let Some(target) = transferee(group, is_preferred).filter(|_| leads && steady) else {
            failback.stop_probing();
            return None;
        };
        if failback.probe(group, target.matched, mono) {
            partitions.mark_dirty(id);
            return None;
        }
        let caught_up = target.matched.saturating_add(FAILBACK_LAG_MAX) >= group.last_index()
            && !target.has_slow_entries;
        // A transfer would restart the backup.
        (target.is_active && caught_up && failback.is_due(mono) && !is_backing_up)
            .then_some(target.id)
    }

    /// Records since when each node has been connected, at the resolution of a tick.
    fn note_links(&mut self, liveness: &Liveness, mono: u64) {
        let incarnations = &liveness.incarnations;
        let linked = &mut self.linked;
        linked.retain(|node, (incarnation, _)| {
            !liveness.is_unavailable(*node) && incarnations.get(node) == Some(incarnation)
        });
        for (node, incarnation) in
            incarnations.iter().filter(|(node, _)| !liveness.is_unavailable(**node))
        {
            linked.entry(*node).or_insert((*incarnation, mono));
        }
    }

    /// Handles the confirmed death of the process on `node`. Follower leases granted to it are
    /// void, so its partitions hold elections without waiting for a timeout. See
    /// [`Group::leader_is_dead`] for the required evidence.
    pub fn leader_died<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        node: NodeId,
        now: Now,
    ) {
        for id in partitions.ids() {
            let partition = partitions.listed(id);
            let Some(pipeline) = partition.pipeline_mut() else { continue };
            if pipeline.group_mut().leader_is_dead(node) {
                self.leaderless.insert(id, (node, now.mono));
                partitions.activate(id);
            }
        }
        self.campaign_if_leaderless(partitions, now);
    }

    /// Handles an unresponsive node. Follower leases granted to it remain valid; once they expire,
    /// the replicas of its partitions campaign in a fixed order instead of at random times. This
    /// node steps down in any group whose quorum is unresponsive.
    pub(super) fn leader_suspected<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        node: NodeId,
        now: Now,
    ) {
        for id in partitions.ids() {
            let partition = partitions.listed(id);
            let Some(pipeline) = partition.pipeline_mut() else { continue };
            let voters = &pipeline.group().members().voters;
            let near = voters.iter().filter(|voter| !liveness.is_unavailable(voter.node())).count();
            if near <= voters.len() / 2 && pipeline.group_mut().resign() {
                partitions.mark_dirty(id);
            } else if pipeline.group().leader().is_some_and(|leader| leader.node() == node) {
                self.leaderless.insert(id, (node, now.mono));
            }
        }
        self.campaign_if_leaderless(partitions, now);
    }

    /// Cancels the pending elections for the partitions of a node that is responding again.
    pub(super) fn leader_trusted(&mut self, node: NodeId) {
        self.leaderless.retain(|_, (leader, _)| *leader != node);
    }

    /// Campaigns in each partition whose leader is dead or unresponsive, if this node is next in
    /// the campaign order.
    pub(super) fn campaign_if_leaderless<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        now: Now,
    ) {
        let leaderless: Vec<_> = self.leaderless.iter().map(|(id, one)| (*id, *one)).collect();
        for (id, (dead, since)) in leaderless {
            let passed = now.mono.saturating_sub(since);
            let Some(partition) = partitions.get_mut(id) else { continue };
            let node = partition.node();
            let Some(pipeline) = partition.pipeline_mut() else { continue };
            let group = pipeline.group_mut();
            let led = group.leader().is_some_and(|leader| leader.node() != dead);
            if led || passed > ORDERED_CAMPAIGN_MS {
                self.leaderless.remove(&id);
                continue;
            }
            let voters = group.members().voters.iter().map(|voter| voter.node());
            let left: Vec<NodeId> = voters.filter(|voter| *voter != dead).collect();
            let turn = id.index() + (passed / CAMPAIGN_SLOT_MS) as usize;
            if !self.is_draining && left.get(turn % left.len().max(1)) == Some(&node) {
                group.campaign();
                partitions.mark_dirty(id);
            }
        }
    }
}

/// Returns the other voter that satisfies `fits` and has the least lag. Returns `None` if there is
/// none or this replica is not the leader.
pub(super) fn transferee(group: &Group, fits: impl Fn(&Progress) -> bool) -> Option<Progress> {
    if group.role() != Role::Leader {
        return None;
    }
    let other = |one: &Progress| one.id != group.id() && group.members().voters.contains(&one.id);
    let others = group.progress().into_iter().filter(|one| other(one) && fits(one));
    // Reverse the order so that the first replica wins a tie.
    others.rev().max_by_key(|one| (!one.awaits_snapshot, !one.has_slow_entries, one.matched))
}

#[cfg(test)]
mod tests;
