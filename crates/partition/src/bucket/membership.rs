//! Changes to the members of a Bucket's Raft groups, and to the set of its own replicas.
//!
//! A leader makes one change at a time, for one of two reasons:
//!
//! - A node has announced a new *generation* of its replica, because the old one lost acknowledged
//!   state. See [`Group::replacement`].
//! - The placement has a [`Move`] for the partition. The leader carries out the move's current phase,
//!   and reports the result to the controller.
//!
//! A leader's placement may be out of date. It therefore adds a replica only if the node announced it
//! for the same assignment, and promotes only the generation that the move names.
//!
//! A change of leader would restart a backup, so the leader's own replica does not leave during one.

use super::Bucket;
use super::leadership::transferee;
use crate::Partition;
use crate::proposals::{Completion, ProposalPipeline};
use crate::replica::Mutation;
use quorate_base::ids::{
    AnnouncedReplica, Incarnation, NodeId, Now, PartitionId, ReplicaId, TableSet,
};
use quorate_batch::machine::StateMachine;
use quorate_cluster::map::controller::{LeaderReport, PollReport, ReportDetails};
use quorate_cluster::placement::{Assignment, Move, MovePhase, MoveResult, Placement};
use quorate_consensus::{Group, MemberChange, Members, Progress};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The latest replica that each other node has announced for each partition.
#[derive(Debug, Default)]
pub(super) struct Announcements(BTreeMap<(PartitionId, NodeId), AnnouncedReplica>);

impl Announcements {
    pub(super) fn record(&mut self, node: NodeId, replica: AnnouncedReplica) {
        let known = self.0.entry((replica.partition, node)).or_insert(replica);
        if replica.generation > known.generation {
            *known = replica;
        }
    }

    /// Returns whether a replica may still exist, because its node has announced no later one.
    pub(super) fn is_current(&self, partition: PartitionId, id: ReplicaId) -> bool {
        self.0.get(&(partition, id.node())).is_none_or(|known| id.generation() >= known.generation)
    }

    /// Returns the replica that a node has announced for its place in `assignment`.
    fn of(
        &self,
        partition: PartitionId,
        assignment: &Assignment,
        node: NodeId,
    ) -> Option<ReplicaId> {
        let known = self.0.get(&(partition, node))?;
        (assignment.since(node) == Some(known.since))
            .then(|| ReplicaId::new(node, known.generation))
    }
}

/// A leader's view of its group and of the intended members.
struct Reconciler<'a> {
    id: PartitionId,
    group: &'a Group,
    assignment: &'a Assignment,
    announcements: &'a Announcements,
}

/// Returns the voter on a node, if there is one.
fn voter_on(members: &Members, node: Option<NodeId>) -> Option<ReplicaId> {
    members.voters.iter().copied().find(|voter| Some(voter.node()) == node)
}

impl Reconciler<'_> {
    fn announced(&self, node: NodeId) -> Option<ReplicaId> {
        self.announcements.of(self.id, self.assignment, node)
    }

    /// Returns whether a move can no longer be aborted, because its new replica votes or it has none.
    fn is_decided(&self, moving: Move) -> bool {
        let new = voter_on(self.group.members(), moving.to);
        moving.phase != MovePhase::Copy
            && (moving.to.is_none() || new.is_some_and(|new| new.generation() >= moving.generation))
    }

    /// Returns the next membership change, if one is due.
    fn next_change(&self) -> Option<MemberChange> {
        let (members, moving) = (self.group.members(), self.assignment.moving);
        let is_decided = moving.is_some_and(|moving| self.is_decided(moving));
        let voters = match is_decided {
            true => self.assignment.replicas_after_move(),
            false => self.assignment.replicas.clone(),
        };
        let incoming =
            moving.filter(|moving| moving.phase != MovePhase::Abort).and_then(|one| one.to);
        let is_wanted = |node: NodeId| voters.contains(&node) || Some(node) == incoming;
        if let Some(unwanted) = members.learners.iter().find(|one| !is_wanted(one.node())) {
            return Some(MemberChange::Remove(*unwanted));
        }
        let mut announced = voters.iter().filter_map(|node| self.announced(*node));
        announced
            .find_map(|replica| self.group.replacement(replica))
            .or_else(|| self.move_step(moving?))
    }

    fn move_step(&self, moving: Move) -> Option<MemberChange> {
        let members = self.group.members();
        let old = voter_on(members, moving.from);
        if self.is_decided(moving) {
            return old.map(MemberChange::Remove);
        }
        let to = moving.to.filter(|to| voter_on(members, Some(*to)).is_none())?;
        match moving.phase {
            MovePhase::Copy => {
                let new = self.announced(to)?;
                match members.of_node(to).into_iter().find(|other| *other != new) {
                    Some(lost) => (lost < new).then_some(MemberChange::Remove(lost)),
                    None => Some(MemberChange::AddLearner(new)),
                }
            }
            MovePhase::Switch => {
                let new = ReplicaId::new(to, moving.generation);
                let change = old
                    .map_or(MemberChange::Promote(new), |old| MemberChange::Replace { old, new });
                self.group.has_caught_up(new).then_some(change)
            }
            MovePhase::Abort => None,
        }
    }

    /// Returns the result of the move's phase, once the phase is complete.
    fn result(&self, moving: Move) -> Option<MoveResult> {
        let members = Some(self.group.members()).filter(|_| self.group.has_stable_members())?;
        let is_absent =
            |node: Option<NodeId>| node.is_none_or(|node| members.of_node(node).is_empty());
        match moving.phase {
            MovePhase::Copy => {
                let new =
                    self.announced(moving.to?).filter(|new| self.group.has_caught_up(*new))?;
                Some(MoveResult::Copied(new.generation()))
            }
            _ if self.is_decided(moving) => is_absent(moving.from).then_some(MoveResult::Switched),
            MovePhase::Switch => None,
            MovePhase::Abort => is_absent(moving.to).then_some(MoveResult::Aborted),
        }
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Proposes the next membership change in each active partition that this node leads. A leader
    /// that is being removed transfers its leadership instead.
    pub(super) fn change_members(&mut self) {
        let placement = self.balancer.placement().clone();
        for partition in self.active.select(&mut self.partitions) {
            let (id, announcements) = (partition.id(), &self.announcements);
            // The snapshot for a new replica of an eventual table must name its writer.
            let copy = partition.replica().tables().eventual();
            let is_ready = copy.is_none_or(|copy| copy.progress.logged_writer().is_some());
            let is_backing_up = partition.is_backing_up();
            let pipeline = partition.pipeline_mut().filter(|pipeline| pipeline.leads() && is_ready);
            let Some((pipeline, assignment)) = pipeline.zip(placement.assignment(id)) else {
                continue;
            };
            let group = pipeline.group();
            let change = Reconciler { id, group, assignment, announcements }.next_change();
            let own = group.id();
            // A handover that has begun must finish, because a sole replica then needs both nodes.
            if let Some(MemberChange::Replace { old, .. } | MemberChange::Remove(old)) = change
                && old == own
                && is_backing_up
            {
                continue;
            }
            if change != Some(MemberChange::Remove(own)) && group.members().voters.contains(&own) {
                change
                    .into_iter()
                    .for_each(|change| propose(id, pipeline, change, self.incarnation));
                continue;
            }
            let is_ready = |one: &Progress| {
                !self.liveness.is_unavailable(one.id.node())
                    && announcements.is_current(id, one.id)
                    && group.has_caught_up(one.id)
                    && group.knows_members(one.id)
            };
            if let Some(successor) =
                transferee(group, is_ready).filter(|_| !group.is_transferring())
            {
                pipeline.transfer(successor.id);
            }
        }
    }

    /// Adds this Bucket's partitions to the report of node `own`. A change of the tables needs to know
    /// of all leaders.
    pub fn report(&self, own: NodeId, are_tables_changing: bool, report: &mut PollReport) {
        let is_viable = |partition: &&Partition<M>| {
            let assignment = self.balancer.placement().assignment(partition.id());
            let moving = assignment.filter(|assignment| assignment.moving.is_some());
            let Some((&[source], pipeline)) =
                moving.map(|one| &one.replicas[..]).zip(partition.pipeline())
            else {
                return false;
            };
            let members = pipeline.group().members();
            source == own || !members.voters.is_empty() && members.of_node(source).is_empty()
        };
        report.viable.extend(self.partitions().filter(is_viable).map(Partition::id));
        report.led.extend(self.leader_reports(are_tables_changing));
    }

    /// Returns the size of each partition that this node leads, and the result of its move.
    fn leader_reports(&self, are_tables_changing: bool) -> Vec<LeaderReport> {
        let report = |partition: &Partition<M>| {
            let (id, announcements) = (partition.id(), &self.announcements);
            let result = || {
                let assignment = self.balancer.placement().assignment(id)?;
                let (moving, group) = (assignment.moving?, partition.pipeline()?.group());
                let is_leaving =
                    moving.phase == MovePhase::Copy && moving.from == Some(partition.node());
                let result = Reconciler { id, group, assignment, announcements }.result(moving)?;
                (!is_leaving || !partition.is_backing_up()).then_some((moving.id, result))
            };
            LeaderReport {
                partition: id,
                bytes: partition.replica().tables().bytes() as u64,
                result: result(),
            }
        };
        // A move starts only after a report, and gives an in-memory partition a new term.
        let is_pinned = |one: &Partition<M>| {
            one.pipeline().is_none() && one.is_backing_up() && !are_tables_changing
        };
        self.partitions().filter(|one| one.is_led_here() && !is_pinned(one)).map(report).collect()
    }

    /// Adds the load and the evictable bytes of the partitions that this node leads to a report, and
    /// whether they have keys of the `closed` tables.
    pub fn report_details(&mut self, closed: TableSet, now: Now, details: &mut ReportDetails) {
        let led = self.partitions().filter(|one| one.is_led_here());
        let led: Vec<_> = led.map(|one| (one.id(), one.operations())).collect();
        details.operations.extend(&led);
        for one in self.partitions().filter(|one| one.is_led_here()) {
            let bytes = self.evictor.evictable_bytes(one.replica().tables());
            details.evictable.push((one.id(), bytes as u64));
        }
        for (id, _) in led.into_iter().filter(|_| !closed.is_empty()) {
            let Some(partition) = self.partition_mut(id) else { continue };
            // A deposed leader lacks later writes, and an acknowledged one may still hold its locks.
            let leads = partition.pipeline_mut().is_none_or(|pipeline| pipeline.has_lease(now));
            let is_locked = partition.locks().is_some_and(|locks| locks.holds_any_of(closed));
            match closed.iter().find(|table| partition.replica().tables().has_keys(*table)) {
                Some(table) => details.occupied = Some(table),
                None => details.empty.extend((leads && !is_locked).then_some(id)),
            }
        }
    }

    /// Adopts a new placement. It must have at least as many partitions as the previous one.
    pub fn set_placement(&mut self, placement: Arc<Placement>) {
        self.partitions.resize_with(placement.len(), || None);
        self.is_dirty.resize(placement.len(), false);
        self.active.grow(placement.len());
        for (id, assignment) in placement.iter() {
            if self.balancer.placement().assignment(id) != Some(assignment) {
                self.active.insert(id);
            }
        }
        self.balancer.set_placement(placement);
    }

    /// Deletes the local replicas of these partitions, and returns whether all are gone. A replica
    /// that still leads or has waiting clients stays, so the caller must try again.
    ///
    /// The caller must have dispatched the outbox, so that no write of a deleted replica remains.
    /// Freeing a large replica takes long, so it goes to `removed`.
    pub fn drop_replicas(
        &mut self,
        partitions: &[PartitionId],
        removed: &mut Vec<Partition<M>>,
    ) -> bool {
        let mut is_done = true;
        for &id in partitions {
            let Some(partition) = self.partition_mut(id) else { continue };
            let has_resigned = partition.pipeline_mut().is_some_and(|one| one.group_mut().resign());
            // An in-memory partition never steps down. It is dropped only if an operator has abandoned it.
            if has_resigned || partition.pipeline().is_some() && partition.has_waiting_requests() {
                is_done = false;
                continue;
            }
            removed.extend(self.partitions[id.index()].take());
            self.active.insert(id);
            self.suspects.remove(&id);
            self.unverified.remove(&id);
            self.balancer.forget(id);
            self.replicas.forget(id);
        }
        is_done
    }

    /// Gives an in-memory partition the log of a new group, through which it can move.
    pub fn open_log(&mut self, id: PartitionId, group: Group) {
        if let Some(partition) = self.partition_mut(id) {
            partition.open_log(group);
        }
    }

    /// Starts an election if the local replica is its group's only voter.
    pub fn campaign_if_alone(&mut self, id: PartitionId) {
        let is_running = self.paused_messages.is_none();
        let group =
            self.partition_mut(id).and_then(Partition::pipeline_mut).map(|one| one.group_mut());
        group
            .filter(|group| is_running && group.members().is_single_voter())
            .into_iter()
            .for_each(Group::campaign);
    }

    /// Lets these in-memory partitions continue without the logs of their moves, and returns whether all
    /// do. Otherwise the caller must flush, and try again.
    pub fn close_logs(&mut self, ids: &[PartitionId], now: Now, out: &mut super::Outbox) -> bool {
        let (mut is_done, mut turn) = (true, self.ready_output.take().unwrap_or_default());
        for &id in ids {
            let Some(partition) = self.partition_mut(id) else { continue };
            is_done &= partition.close_log(now, &mut out.effects, &mut turn);
            self.finish(id, &mut turn, out);
        }
        self.ready_output = Some(turn);
        is_done
    }

    /// Records that a node has been removed from the cluster. It counts as restarted for good, so the
    /// partitions finish its transactions and discard their outcomes. Returns false if the removal
    /// was already known.
    pub fn node_removed(&mut self, node: NodeId, now: Now, out: &mut super::Outbox) -> bool {
        let is_new = self.liveness.incarnations.get(&node) != Some(&Incarnation::REMOVED);
        if is_new {
            self.node_up(node, Incarnation::REMOVED, now, out);
            self.node_down(node, None, now, out);
        }
        is_new
    }
}

/// Proposes a change. Raft allows one at a time, so a rejected change is retried on a later tick.
/// `own` is the leader's incarnation.
fn propose(
    id: PartitionId,
    pipeline: &mut ProposalPipeline,
    change: MemberChange,
    own: Incarnation,
) {
    if pipeline.group_mut().change(change).is_none() {
        return;
    }
    if matches!(change, MemberChange::Replace { .. } | MemberChange::Promote(_)) {
        // A follower sets its clock from the latest timestamp, which is old in an idle partition.
        // This entry changes nothing, but gives the new voter the current time before it can lead.
        let node = pipeline.group().id().node();
        pipeline.propose(Mutation::Began(node, own), Completion::Nothing);
    }
    match change {
        MemberChange::AddLearner(new) => {
            log::info!(target: "raft", "partition {id}: replica {new} added as a learner");
        }
        MemberChange::Replace { old, new } => {
            log::info!(target: "raft", "partition {id}: replica {new} replaces {old}");
        }
        MemberChange::Promote(_) | MemberChange::Remove(_) => {}
    }
}
