//! Which node should lead: handing over before a stop, drifting back after a failure, and
//! succeeding a leader that is known to be dead.
//!
//! Raft sees to it that there is a leader; which node that is, it leaves to chance. Three wishes
//! are added here, and none of them is more than a wish: each ends in a transfer or an election
//! that raft may refuse.
//!
//! - A node that stops hands over what it leads, to the reachable replica that lags least.
//! - Every partition has a *preferred* leader, so that the load is spread. A leader in its place
//!   hands over once that node has been linked for a while, has caught up and is healthy
//!   ([`super::failback`]), one partition of a Bucket at a time.
//! - When a leader's process is known to be dead, no election timeout is waited for: the replicas
//!   take turns in standing at once, in an order that all of them know. Where it does not answer
//!   they do so as soon as their promises to it end.

use super::Bucket;
use super::failback::Failback;
use super::nodes::may_live;
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId};
use quorate_batch::machine::Machine;
use quorate_cluster::topology::Placement;
use quorate_consensus::{Group, Progress, ReplicaId, Role};
use std::collections::BTreeMap;
use std::sync::Arc;

/// For how long the preferred leader must have been linked before it is given the lead back, in ms.
pub(crate) const DRIFT_AFTER_MS: u64 = 5_000;

/// Entries that the preferred leader may lack and still count as caught up: they leave with the
/// transfer, during which nothing is proposed.
const DRIFT_LAG_MAX: u64 = 256;

/// How long a replica's turn to succeed a dead leader is, in ms. Long enough for a round of votes
/// and its sync; a replica that lacks entries which another has loses it, and the next one stands.
const TURN_MS: u64 = 75;

/// After so long the election timeouts of the groups have seen to it.
const SUCCESSION_MS: u64 = 2_000;

/// What a Bucket knows beside raft of which node should lead.
#[derive(Debug)]
pub(crate) struct Wishes {
    placement: Arc<Placement>,
    /// Partitions that another node is to lead than the one that the placement prefers.
    moved: BTreeMap<PartitionId, NodeId>,
    /// Since when each life of a node has been linked, in ms of the monotonic clock.
    linked: BTreeMap<NodeId, (Incarnation, u64)>,
    /// Partitions whose leader is dead or suspected: which node led, and since when that is known.
    orphans: BTreeMap<PartitionId, (NodeId, u64)>,
    /// The health and backoff of each partition's preferred leader, unless that is this node.
    failbacks: BTreeMap<PartitionId, Failback>,
    /// The node stops: it leads as little as it can.
    retires: bool,
}

impl Wishes {
    /// Each partition is to be led by the node that the placement prefers.
    pub(crate) fn new(placement: Arc<Placement>) -> Wishes {
        Wishes {
            placement,
            moved: BTreeMap::new(),
            linked: BTreeMap::new(),
            orphans: BTreeMap::new(),
            failbacks: BTreeMap::new(),
            retires: false,
        }
    }

    /// The node that is to lead a partition.
    fn preferred(&self, id: PartitionId) -> Option<NodeId> {
        self.moved.get(&id).copied().or_else(|| self.placement.preferred(id))
    }
}

impl<M: Machine> Bucket<M> {
    /// The node stops: hands over every partition led here to the reachable replica that lags
    /// least. Returns how many are still led here that another node could lead. To be called until
    /// that is none, or patience ends.
    pub fn hand_over(&mut self) -> usize {
        self.wishes.retires = true;
        let mut left = 0;
        for index in 0..self.partitions.len() {
            let id = PartitionId(index as u16);
            let (neighbours, generations) = (&self.neighbours, &self.generations);
            let Some(partition) = &mut self.partitions[index] else { continue };
            let Some(journal) = partition.journal_mut() else { continue };
            let group = journal.group_mut();
            let reachable = |one: &Progress| {
                let is_away = neighbours.is_away(one.id.node());
                one.is_active && !is_away && may_live(generations, id, one.id)
            };
            let Some(heir) = heir(group, reachable) else { continue };
            left += 1;
            if !group.is_transferring() {
                journal.transfer(heir.id);
            }
            self.touch(id);
        }
        left
    }

    /// From now on `node` is to lead the partition, until the process ends. If this node leads it,
    /// it hands over now. Tells whether it begins to.
    pub fn prefer(&mut self, id: PartitionId, node: NodeId) -> bool {
        if self.wishes.placement.replicas(id).is_empty() {
            return false;
        }
        self.wishes.moved.insert(id, node);
        self.wishes.failbacks.remove(&id);
        let Some(Some(partition)) = self.partitions.get_mut(id.index()) else { return false };
        let Some(journal) = partition.journal_mut() else { return false };
        let group = journal.group_mut();
        // Not to a replica that learns, nor to one that is lost.
        let generations = &self.generations;
        let begun = heir(group, |one| one.id.node() == node && may_live(generations, id, one.id))
            .is_some_and(|heir| journal.transfer(heir.id));
        self.touch(id);
        begun
    }

    /// The node that is to lead a partition.
    pub fn preferred(&self, id: PartitionId) -> Option<NodeId> {
        self.wishes.preferred(id)
    }

    /// Gives a partition back to the leader it is meant to have, one at a time.
    pub(super) fn drift_back(&mut self, now: Now) {
        self.note_links(now.mono);
        let transfers = |one: &super::Partition<M>| {
            one.journal().is_some_and(|journal| journal.group().is_transferring())
        };
        let mut may_transfer = !self.wishes.retires && !self.partitions().any(transfers);
        for id in self.wishes.placement.partitions() {
            let Some(target) = self.failback_target(id, now.mono).filter(|_| may_transfer) else {
                continue;
            };
            let partition = self.partitions.get_mut(id.index()).and_then(Option::as_mut);
            if let Some(journal) = partition.and_then(super::Partition::journal_mut)
                && let Some(failback) = self.wishes.failbacks.get_mut(&id)
                && journal.transfer(target)
            {
                failback.transfer_began(now.mono);
                self.touch(id);
                may_transfer = false;
            }
        }
    }

    /// Updates the partition's [`Failback`]. Returns the preferred leader's replica if this node
    /// leads the partition and a transfer is due.
    fn failback_target(&mut self, id: PartitionId, mono: u64) -> Option<ReplicaId> {
        let partition = self.partitions.get_mut(id.index())?.as_mut()?;
        let preferred = self.wishes.preferred(id).filter(|node| *node != partition.node())?;
        let incarnation = *self.neighbours.lives.get(&preferred)?;
        let journal = partition.journal_mut()?;
        let (leads, group) = (journal.leads(), journal.group_mut());

        let fresh = || Failback::new(preferred, incarnation);
        let failback = self.wishes.failbacks.entry(id).or_insert_with(fresh);
        if !failback.describes(preferred, incarnation) {
            *failback = fresh();
        }
        failback.observe_leader(group, !self.neighbours.is_away(preferred), mono);

        let linked = self.wishes.linked.get(&preferred);
        let steady = linked.is_some_and(|(_, since)| since.saturating_add(DRIFT_AFTER_MS) <= mono);
        let is_preferred =
            |one: &Progress| one.id.node() == preferred && may_live(&self.generations, id, one.id);
        let Some(target) = heir(group, is_preferred).filter(|_| leads && steady) else {
            failback.stop_probing();
            return None;
        };
        if failback.probe(group, target.matched, mono) {
            self.touch(id);
            return None;
        }
        let caught_up = target.matched.saturating_add(DRIFT_LAG_MAX) >= group.last_index();
        (target.is_active && caught_up && failback.is_due(mono)).then_some(target.id)
    }

    /// Notes since when each node has been linked, as far as ticks tell.
    fn note_links(&mut self, mono: u64) {
        let (lives, neighbours) = (&self.neighbours.lives, &self.neighbours);
        let linked = &mut self.wishes.linked;
        linked
            .retain(|node, (life, _)| !neighbours.is_away(*node) && lives.get(node) == Some(life));
        for (node, life) in lives.iter().filter(|(node, _)| !neighbours.is_away(**node)) {
            linked.entry(*node).or_insert((*life, mono));
        }
    }

    /// The process on `node` is dead: no promise made to it binds any more, and its partitions are
    /// succeeded to without waiting for a timeout. See [`Group::leader_is_dead`] for the evidence
    /// that this takes.
    pub fn leader_died(&mut self, node: NodeId, now: Now) {
        for index in 0..self.partitions.len() {
            let Some(partition) = &mut self.partitions[index] else { continue };
            let Some(journal) = partition.journal_mut() else { continue };
            if journal.group_mut().leader_is_dead(node) {
                self.wishes.orphans.insert(PartitionId(index as u16), (node, now.mono));
            }
        }
        self.succeed(now);
    }

    /// The node does not answer. Promises to it bind as long as they do; its partitions are succeeded
    /// to as soon as that is over, in turns rather than at random times. Where a majority does not
    /// answer this node leads no more.
    pub(super) fn leader_suspected(&mut self, node: NodeId, now: Now) {
        for index in 0..self.partitions.len() {
            let neighbours = &self.neighbours;
            let Some(partition) = &mut self.partitions[index] else { continue };
            let Some(journal) = partition.journal_mut() else { continue };
            let voters = &journal.group().members().voters;
            let near = voters.iter().filter(|voter| !neighbours.is_away(voter.node())).count();
            if near <= voters.len() / 2 && journal.group_mut().resign() {
                self.touch(PartitionId(index as u16));
            } else if journal.group().leader().is_some_and(|leader| leader.node() == node) {
                self.wishes.orphans.insert(PartitionId(index as u16), (node, now.mono));
            }
        }
        self.succeed(now);
    }

    /// The node answers again: its partitions are its own.
    pub(super) fn leader_trusted(&mut self, node: NodeId) {
        self.wishes.orphans.retain(|_, (leader, _)| *leader != node);
    }

    /// Stands for election where a leader is known to be dead, or does not answer, and it is this
    /// node's turn.
    pub(super) fn succeed(&mut self, now: Now) {
        let orphans: Vec<_> = self.wishes.orphans.iter().map(|(id, one)| (*id, *one)).collect();
        for (id, (dead, since)) in orphans {
            let passed = now.mono.saturating_sub(since);
            let Some(Some(partition)) = self.partitions.get_mut(id.index()) else { continue };
            let node = partition.node();
            let Some(journal) = partition.journal_mut() else { continue };
            let group = journal.group_mut();
            let led = group.leader().is_some_and(|leader| leader.node() != dead);
            if led || passed > SUCCESSION_MS {
                self.wishes.orphans.remove(&id);
                continue;
            }
            let voters = group.members().voters.iter().map(|voter| voter.node());
            let left: Vec<NodeId> = voters.filter(|voter| *voter != dead).collect();
            let turn = id.index() + (passed / TURN_MS) as usize;
            if !self.wishes.retires && left.get(turn % left.len().max(1)) == Some(&node) {
                group.campaign();
                self.touch(id);
            }
        }
    }
}

/// Of the other voters that `fits`, the one that lags least; none where this replica does not lead.
fn heir(group: &Group, fits: impl Fn(&Progress) -> bool) -> Option<Progress> {
    if group.role() != Role::Leader {
        return None;
    }
    let other = |one: &Progress| one.id != group.id() && group.members().voters.contains(&one.id);
    let others = group.progress().into_iter().filter(|one| other(one) && fits(one));
    // The first of those that lag equally.
    others.rev().max_by_key(|one| (!one.awaits_snapshot, one.matched))
}

#[cfg(test)]
mod tests;
