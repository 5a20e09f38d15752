//! Changes to the members of a worker thread's Raft groups, and to the set of its own replicas.
//!
//! A leader makes one change at a time, mainly for two reasons:
//!
//! - A node has announced a new id for its replica, because the replica may have lost acknowledged
//!   state. See [`Group::replacement`].
//! - The *placement*, which assigns partitions to nodes, has a [`Move`] for the partition. The
//!   leader carries out the move's current phase, and reports the result to the node that plans the
//!   moves.
//!
//! A leader's placement may be out of date, and must not revive an aborted move. The leader
//! therefore adds a replica only if the replica's node created it for the same move that the leader
//! knows. It switches the voters only in the term that the move names: a switch approved for term 5
//! is not carried out by the leader of term 6.
//!
//! A change of leader would restart a backup, so a leader does not start its own removal during
//! one. Nor does it while the replicas differ.

use super::Bucket;
use super::leadership::transferee;
use crate::Partition;
use crate::liveness::Liveness;
use crate::proposals::{Completion, ProposalPipeline};
use crate::replica::Mutation;
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId, ReplicaId, TableSet};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_cluster::map::reports::{LeaderReport, PollReport, ReportDetails};
use quorate_cluster::placement::{
    Assignment, Move, MovePhase, MoveResult, Placement, is_safe_switch,
};
use quorate_consensus::{Group, MemberChange, Members, Position, Progress};
use std::sync::Arc;

/// A leader's view of its group and of the intended members.
struct Reconciler<'a> {
    id: PartitionId,
    group: &'a Group,
    assignment: &'a Assignment,
    liveness: &'a Liveness,
}

/// Returns whether a node has a voter. An outgoing voter does not count.
fn has_voter(members: &Members, node: NodeId) -> bool {
    members.voters.iter().any(|voter| voter.node() == node)
}

impl Reconciler<'_> {
    fn announced(&self, node: NodeId) -> Option<ReplicaId> {
        self.liveness.announcements.of(self.id, self.assignment, node)
    }

    /// Returns whether a replica still exists, responds, and has nearly the whole log.
    fn is_healthy(&self, replica: ReplicaId) -> bool {
        self.is_alive(replica) && self.group.has_caught_up(replica)
    }

    fn is_alive(&self, replica: ReplicaId) -> bool {
        self.liveness.announcements.is_current(self.id, replica)
            && !self.liveness.is_unavailable(replica.node())
    }

    /// Returns the healthy learners whose node is among `nodes` and has no voter.
    fn promotable(&self, nodes: &[NodeId]) -> Vec<ReplicaId> {
        let members = self.group.members();
        let is_promotable = |learner: &ReplicaId| {
            let node = learner.node();
            // The founding replicas of a cluster are not announced.
            let is_founder = learner.generation() == 1 && self.assignment.since(node) == Some(0);
            nodes.contains(&node)
                && !has_voter(members, node)
                && (is_founder || self.announced(node) == Some(*learner))
                && self.is_healthy(*learner)
        };
        members.learners.iter().copied().filter(is_promotable).collect()
    }

    /// Returns whether a move can no longer be aborted, because the group has switched its voters.
    fn is_decided(&self, moving: &Move) -> bool {
        let votes = |node: &NodeId| has_voter(self.group.members(), *node);
        moving.phase != MovePhase::Copy
            && !moving.from.iter().any(votes)
            && moving.to.iter().all(votes)
    }

    /// Returns the next membership change, if one is due.
    fn next_change(&self) -> Option<MemberChange> {
        let (members, moving) = (self.group.members(), self.assignment.moving.as_ref());
        let undecided = moving.filter(|moving| !self.is_decided(moving));
        let voters = match undecided {
            Some(_) => self.assignment.replicas.clone(),
            None => self.assignment.replicas_after_move(),
        };
        let active = undecided.filter(|moving| moving.phase != MovePhase::Abort);
        let is_wanted =
            |node| voters.contains(&node) || active.is_some_and(|one| one.to.contains(&node));
        if let Some(unwanted) = members.learners.iter().find(|one| !is_wanted(one.node())) {
            return Some(MemberChange::Remove(*unwanted));
        }
        let mut announced = voters.iter().filter_map(|node| self.announced(*node));
        announced
            .find_map(|replica| self.group.replacement(replica))
            .or_else(|| self.regrowth(&voters))
            .or_else(|| self.move_step(active?))
    }

    /// Returns the change that restores voters after an unsafe recovery has made them learners. It
    /// keeps the number of voters odd: two voters survive fewer failures than one.
    fn regrowth(&self, nodes: &[NodeId]) -> Option<MemberChange> {
        let mut new = self.promotable(nodes);
        if (self.group.members().voters.len() + new.len()).is_multiple_of(2) {
            new.pop();
        }
        (!new.is_empty()).then_some(MemberChange::Switch { old: Vec::new(), new })
    }

    fn move_step(&self, moving: &Move) -> Option<MemberChange> {
        let members = self.group.members();
        let add_learner = |to: &NodeId| {
            let new = self.announced(*to).filter(|_| !has_voter(members, *to))?;
            match members.of_node(*to).into_iter().find(|other| *other != new) {
                Some(lost) => (lost < new).then_some(MemberChange::Remove(lost)),
                None => (!members.contains(new)).then_some(MemberChange::AddLearner(new)),
            }
        };
        let may_switch = moving.phase == MovePhase::Switch && moving.term == self.group.term();
        moving
            .to
            .iter()
            .find_map(add_learner)
            .or_else(|| self.switch(moving).filter(|_| may_switch))
    }

    /// Returns the change to the voters after the move, if all new replicas are healthy and the
    /// group would be no weaker afterwards.
    fn switch(&self, moving: &Move) -> Option<MemberChange> {
        let (voters, nodes) = (&self.group.members().voters, self.assignment.replicas_after_move());
        let new = self.promotable(&nodes);
        let (mut after, old): (Vec<ReplicaId>, Vec<ReplicaId>) =
            voters.iter().partition(|voter| nodes.contains(&voter.node()));
        after.extend(&new);
        let has_arrived = |to: &NodeId| after.iter().any(|voter| voter.node() == *to);
        let is_ready = moving.to.iter().all(has_arrived)
            && is_safe_switch(voters, &after, |voter| self.is_healthy(*voter));
        is_ready.then_some(MemberChange::Switch { old, new })
    }

    /// Returns whether the replicas that have stored the entry `probe` make a switch of voters safe.
    ///
    /// A replica counts as healthy for an election timeout after its machine has failed. If most of the new
    /// voters were such replicas, nothing could commit after the switch, not even a change back.
    fn confirms(&self, probe: Option<Position>, old: &[ReplicaId], new: &[ReplicaId]) -> bool {
        let (voters, progress) = (&self.group.members().voters, self.group.progress());
        let staying = voters.iter().filter(|voter| !old.contains(voter));
        let after = Vec::from_iter(staying.chain(new).copied());
        let has_responded = |replica: &ReplicaId| {
            let has_probe = |one: &Progress| probe.is_some_and(|probe| one.matched >= probe.index);
            self.is_alive(*replica)
                && progress.iter().any(|one| one.id == *replica && has_probe(one))
        };
        is_safe_switch(voters, &after, has_responded) || !enabled(Rule::NewVotersRespondFirst)
    }

    /// Returns the result of the move's phase, once the phase is complete.
    fn result(&self, moving: &Move) -> Option<MoveResult> {
        // A deposed leader does not know whether its successor has switched the voters.
        if !self.group.has_stable_members() || self.group.term() < moving.term {
            return None;
        }
        let are_absent = |nodes: &[NodeId]| {
            nodes.iter().all(|node| self.group.members().of_node(*node).is_empty())
        };
        match moving.phase {
            _ if self.is_decided(moving) => {
                are_absent(&moving.from).then_some(MoveResult::Switched)
            }
            MovePhase::Abort => are_absent(&moving.to).then_some(MoveResult::Aborted),
            _ => self.switch(moving).map(|_| MoveResult::Copied(self.group.term())),
        }
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Proposes the next membership change in each active partition that this node leads. A leader
    /// that is being removed transfers its leadership instead.
    pub(super) fn change_members(&mut self) {
        let placement = self.leaders.placement().clone();
        for partition in self.partitions.active_mut() {
            let (id, liveness) = (partition.id(), &self.liveness);
            // The snapshot for a new replica of an eventual table must name its writer.
            let copy = partition.replica().tables().eventual();
            let is_ready = copy.is_none_or(|copy| copy.progress.logged_writer().is_some());
            let must_stay = partition.must_keep_leader();
            let pipeline = partition.pipeline_mut().filter(|pipeline| pipeline.leads() && is_ready);
            let Some((pipeline, assignment)) = pipeline.zip(placement.assignment(id)) else {
                continue;
            };
            let term = pipeline.group().term();
            let probe = pipeline.switch_probe.take().filter(|probe| probe.term == term);
            let group = pipeline.group();
            let (own, reconciler) = (group.id(), Reconciler { id, group, assignment, liveness });
            if group.members().voters.contains(&own) {
                match reconciler.next_change() {
                    Some(MemberChange::Switch { old, .. }) if must_stay && old.contains(&own) => {}
                    Some(MemberChange::Switch { old, new })
                        if !reconciler.confirms(probe, &old, &new) =>
                    {
                        pipeline.switch_probe =
                            probe.or_else(|| pipeline.group_mut().propose_empty());
                    }
                    Some(change) => propose(id, pipeline, change, self.incarnation),
                    None => {}
                }
                continue;
            }
            // A handover that has begun must finish despite a backup, because a sole replica then
            // needs both nodes.
            let is_ready =
                |one: &Progress| reconciler.is_healthy(one.id) && group.knows_members(one.id);
            if let Some(successor) =
                transferee(group, is_ready).filter(|_| !group.is_transferring())
            {
                pipeline.transfer(successor.id);
            }
        }
    }

    /// Adds this Bucket's partitions to the report of node `own`. A change of the tables needs to
    /// know of all leaders.
    pub fn report(&self, own: NodeId, are_tables_changing: bool, report: &mut PollReport) {
        let is_viable = |partition: &&Partition<M>| {
            let assignment = self.leaders.placement().assignment(partition.id());
            let moving = assignment.filter(|assignment| assignment.moving.is_some());
            let Some((&[source], pipeline)) =
                moving.map(|one| &one.replicas[..]).zip(partition.pipeline())
            else {
                return false;
            };
            let members = pipeline.group().members();
            let others = members.voters.iter().filter(|voter| voter.node() != source).count();
            source == own || !members.is_joint() && 2 * others > members.voters.len()
        };
        report.viable.extend(self.partitions().filter(is_viable).map(Partition::id));
        report.led.extend(self.leader_reports(are_tables_changing));
    }

    /// Returns whether a partition is led here and may be sealed for a split or merge. All voters
    /// must be keeping up, so that they soon apply the seal. A backup or a divergence prevents it.
    pub(super) fn is_steady(&self, partition: &Partition<M>) -> bool {
        let (id, liveness) = (partition.id(), &self.liveness);
        let Some((pipeline, assignment)) =
            partition.pipeline().zip(self.leaders.placement().assignment(id))
        else {
            return false;
        };
        let group = pipeline.group();
        let (reconciler, voters) =
            (Reconciler { id, group, assignment, liveness }, &group.members().voters);
        partition.is_led_here()
            && !partition.must_keep_leader()
            && group.has_stable_members()
            && voters.len() == assignment.replicas.len()
            && voters.iter().all(|voter| reconciler.is_alive(*voter) && group.is_following(*voter))
    }

    /// Returns the size of each partition that this node leads, and the result of its move.
    fn leader_reports(&self, are_tables_changing: bool) -> Vec<LeaderReport> {
        let report = |partition: &Partition<M>| {
            let (id, liveness) = (partition.id(), &self.liveness);
            let result = || {
                let assignment = self.leaders.placement().assignment(id)?;
                let (moving, group) = (assignment.moving.as_ref()?, partition.pipeline()?.group());
                let is_leaving =
                    moving.phase == MovePhase::Copy && moving.from.contains(&partition.node());
                let result = Reconciler { id, group, assignment, liveness }.result(moving)?;
                (!is_leaving || !partition.must_keep_leader()).then_some((moving.id, result))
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

    /// Adds the load and the evictable bytes of the partitions that this node leads to a report,
    /// and whether they have keys of the `closed` tables.
    pub fn report_details(&mut self, closed: TableSet, now: Now, details: &mut ReportDetails) {
        let led = self.partitions().filter(|one| one.is_led_here());
        let led: Vec<_> = led.map(|one| (one.id(), one.operations())).collect();
        details.operations.extend(&led);
        for one in self.partitions().filter(|one| one.is_led_here()) {
            let bytes = self.memory.evictable_bytes(one.replica().tables());
            details.evictable.push((one.id(), bytes as u64));
        }
        for (id, _) in led.into_iter().filter(|_| !closed.is_empty()) {
            let Some(partition) = self.partition_mut(id) else {
                unreachable!("a report deletes no replica")
            };
            // A deposed leader lacks later writes, and an acknowledged one may still hold its
            // locks.
            let leads = partition.pipeline_mut().is_none_or(|pipeline| pipeline.has_lease(now));
            let is_locked = partition.locks().is_some_and(|locks| locks.holds_any_of(closed));
            let tables = partition.replica().tables();
            // The deletion of the last key may not be committed yet.
            let is_pending = closed.iter().any(|table| tables.undo.affects_table(table));
            match closed.iter().find(|table| tables.has_keys(*table)) {
                Some(table) => details.occupied = Some(table),
                None => details.empty.extend((leads && !is_locked && !is_pending).then_some(id)),
            }
        }
    }

    /// Adopts a new placement.
    pub fn set_placement(&mut self, placement: Arc<Placement>) {
        self.liveness.announcements.forget(|id| {
            self.leaders.placement().assignment(id).is_some() && placement.assignment(id).is_none()
        });
        for (id, assignment) in placement.iter() {
            if self.leaders.placement().assignment(id) != Some(assignment) {
                self.partitions.activate(id);
            }
        }
        self.leaders.set_placement(placement);
    }

    /// Deletes the local replicas of these partitions, and returns whether all are gone. A replica
    /// with a log must first resign as leader and answer its waiting clients. This call starts the
    /// resignation, and the caller must try again.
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
            // An in-memory partition never steps down. It is dropped only if an operator has
            // abandoned it.
            if has_resigned || partition.pipeline().is_some() && partition.has_waiting_requests() {
                is_done = false;
                continue;
            }
            removed.extend(self.partitions.remove(id));
            self.participation.forget(id);
            self.leaders.forget(id);
            self.eventual.forget(id);
            self.succession.forget(id);
        }
        is_done
    }

    /// Gives an in-memory partition the log of a new group, through which it can move.
    pub fn open_log(&mut self, id: PartitionId, group: Group) {
        if let Some(partition) = self.partition_mut(id) {
            partition.open_log(group);
        }
    }

    /// Starts the first election of a new group, if the local replica is its only voter or its
    /// preferred leader. A replica that joins an existing group knows no voters, and does not
    /// campaign.
    pub fn campaign_if_founder(&mut self, id: PartitionId) {
        let (is_running, preferred) = (!self.participation.is_paused(), self.leaders.preferred(id));
        let pipeline = self.partition_mut(id).and_then(Partition::pipeline_mut);
        if let Some(group) = pipeline.map(ProposalPipeline::group_mut).filter(|_| is_running)
            && (group.members().is_single_voter() || preferred == Some(group.id().node()))
        {
            group.campaign();
        }
    }

    /// Lets these in-memory partitions continue without the logs of their moves, and returns
    /// whether all do. Otherwise the caller must flush, and try again.
    pub fn close_logs(&mut self, ids: &[PartitionId], now: Now, out: &mut super::Outbox) -> bool {
        let (mut is_done, mut turn) = (true, self.ready_output.take().unwrap_or_default());
        for &id in ids {
            let Some(partition) = self.partition_mut(id) else { continue };
            is_done &= partition.close_log(now, &mut out.effects, &mut turn);
            self.finish(id, &mut turn, now, out);
        }
        self.ready_output = Some(turn);
        is_done
    }

    /// Records that a node has been removed from the cluster. It counts as restarted for good, so
    /// the partitions finish its transactions and discard their outcomes. Returns false if the
    /// removal was already known.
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
    if pipeline.group_mut().change(change.clone()).is_none() {
        return;
    }
    match change {
        MemberChange::AddLearner(new) => {
            log::info!(target: "raft", "partition {id}: replica {new} added as a learner");
        }
        MemberChange::Switch { old, new } => {
            if let ([old], [new]) = (&old[..], &new[..]) {
                log::info!(target: "raft", "partition {id}: replica {new} replaces {old}");
            }
            // A follower sets its clock from the latest timestamp, which is old in an idle
            // partition. This entry changes nothing, but gives a new voter the current time before
            // it can lead.
            let node = pipeline.group().id().node();
            pipeline.propose(Mutation::Began(node, own), Completion::Nothing);
        }
        MemberChange::Promote(_) | MemberChange::Remove(_) => {}
    }
}
