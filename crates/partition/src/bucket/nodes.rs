//! Node liveness and replica status: which nodes are reachable, which local replicas participate in
//! raft, and which remote replicas are obsolete.

use super::{Bucket, Outbox};
use crate::Partition;
use crate::proposals::ProposalPipeline;
use quorate_base::ids::{AnnouncedReplica, Incarnation, NodeId, Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_cluster::link::suspected_silence_ms;
use quorate_consensus::{Group, GroupConfig};

impl<M: StateMachine> Bucket<M> {
    /// Selects the cluster's partitions whose keys exist only in their leader's memory. Call this
    /// before they are [placed](Bucket::place).
    pub fn set_leader_only(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        self.leader_only = partitions.collect();
    }

    /// Adds a replica to this Bucket.
    pub fn place(&mut self, mut partition: Partition<M>) {
        let id = partition.id();
        partition.local.is_leader_only = self.leader_only.contains(&id);
        let assignment = self.balancer.placement().assignment(id);
        let since = assignment.and_then(|one| one.since(partition.node())).unwrap_or(0);
        self.replicas.begin(&mut partition, self.incarnation, since);
        if !is_voter(&partition) {
            self.unverified.insert(id);
        }
        self.partitions[id.index()] = Some(partition);
        self.mark_dirty(id);
    }

    /// Marks a partition's local replica as possibly having lost acknowledged data. It does not
    /// participate in raft until [`Bucket::resolve_unverified`] is called.
    pub fn mark_unverified(&mut self, id: PartitionId) {
        self.suspects.insert(id);
        self.unverified.insert(id);
    }

    /// Returns the partitions whose local replica is unverified: it may have lost data or is still
    /// a learner. [`Outbox::verified`] reports when they become verified.
    pub fn unverified(&self) -> impl Iterator<Item = PartitionId> {
        self.unverified.iter().copied()
    }

    /// Lets a replica that was suspected of data loss participate in raft again. It takes the new
    /// identity in `setup`, or keeps its own if `setup` is `None`.
    ///
    /// # Errors
    /// Returns a description if the replica cannot take the new identity.
    pub fn resolve_unverified(
        &mut self,
        id: PartitionId,
        setup: Option<&GroupConfig>,
    ) -> Result<(), String> {
        let known = self.partitions.get_mut(id.index()).and_then(Option::as_mut);
        let Some(pipeline) = known.and_then(Partition::pipeline_mut) else { return Ok(()) };
        if self.suspects.contains(&id)
            && let Some(setup) = setup
        {
            pipeline.group_mut().rename(setup)?;
        }
        self.suspects.remove(&id);
        self.mark_dirty(id);
        Ok(())
    }

    /// Pauses the raft groups until the cluster is formed. A node with an empty disk cannot know
    /// yet whether its replicas have previously voted or acknowledged entries.
    pub fn pause_raft(&mut self) {
        self.paused_messages = Some(Vec::new());
    }

    /// Resumes the raft groups once the cluster is formed. The preferred leader of each new group
    /// starts an election, and so does each group's only voter.
    pub fn form(&mut self, now: Now) {
        for (partition, message) in self.paused_messages.take().into_iter().flatten() {
            // Ignore errors: a recreated replica may receive messages meant for its predecessor.
            let _ = self.raft(partition, &message, now);
        }
        for index in 0..self.partitions.len() {
            let Some(partition) = &mut self.partitions[index] else { continue };
            if self.suspects.contains(&partition.id()) {
                continue;
            }
            let preferred = self.liveness.topology.placement().preferred(partition.id());
            let first = preferred == Some(partition.node());
            if let Some(pipeline) = partition.pipeline_mut()
                && (first && pipeline.group().term() == 0
                    || pipeline.group().members().is_single_voter())
            {
                pipeline.group_mut().campaign();
                self.mark_dirty(PartitionId(index as u16));
            }
        }
    }

    /// Records the replicas that a node has announced. Its replicas of earlier generations have lost
    /// their state.
    pub fn record_replicas(&mut self, node: NodeId, replicas: &[AnnouncedReplica]) {
        for replica in replicas.iter().filter(|one| one.since != AnnouncedReplica::WRITER) {
            self.announcements.record(node, *replica);
            self.active.insert(replica.partition);
        }
    }

    /// Reports the unverified replicas that have become voters and are no longer suspected of data
    /// loss, and the replicas that have diverged.
    pub(super) fn verify(&mut self, out: &mut Outbox) {
        out.diverged.append(&mut self.diverged);
        let (partitions, suspects) = (&self.partitions, &self.suspects);
        let verified = |id: &PartitionId| {
            let partition = partitions.get(id.index()).and_then(Option::as_ref);
            !suspects.contains(id) && partition.is_some_and(is_voter)
        };
        out.verified.extend(self.unverified.extract_if(.., verified));
    }

    /// Switches to a later incarnation of this node. Call this only before the node has served
    /// requests in its initial incarnation.
    pub fn bump_incarnation(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.partitions
            .iter_mut()
            .flatten()
            .for_each(|partition| partition.bump_incarnation(incarnation));
    }

    /// Records that this incarnation of a node is reachable, and logs the incarnation in the
    /// partitions led here. If the node has restarted, the unlogged locks of its transactions are
    /// released.
    pub fn node_up(&mut self, node: NodeId, incarnation: Incarnation, now: Now, out: &mut Outbox) {
        let known = self.liveness.incarnations.get(&node).copied();
        self.liveness.mark_alive(node, incarnation);
        self.wake_groups(|group| group.node_changed(node, now));
        for index in 0..self.partitions.len() {
            let Some(partition) = &mut self.partitions[index] else { continue };
            if known.is_some_and(|known| known < incarnation) {
                partition.coordinator_lost(node, &mut out.effects);
            }
            partition.local.record_incarnation(node, incarnation);
            self.mark_dirty(PartitionId(index as u16));
        }
    }

    /// Records that a node is unreachable. Releases the unlogged locks of its transactions and
    /// removes its blocked clients. `ended` is its incarnation if that is known to have exited.
    pub fn node_down(
        &mut self,
        node: NodeId,
        ended: Option<Incarnation>,
        now: Now,
        out: &mut Outbox,
    ) {
        self.wake_groups(|group| group.node_changed(node, now));
        self.liveness.unreachable.insert(node);
        self.liveness.suspected.remove(&node);
        if let Some(incarnation) = ended {
            self.liveness.mark_exited(node, incarnation);
        }
        for index in 0..self.partitions.len() {
            let Some(partition) = &mut self.partitions[index] else { continue };
            partition.coordinator_lost(node, &mut out.effects);
            partition.local.replica.waiters_mut().forget_node(node);
            if let Some(pipeline) = partition.pipeline_mut() {
                // Messages in flight to the node are lost, so the leader must resend them.
                let there = pipeline.group().members().of_node(node);
                there.into_iter().for_each(|id| pipeline.group_mut().unreachable(id));
                self.mark_dirty(PartitionId(index as u16));
            }
        }
    }

    /// Handles a node that is connected but unresponsive. Releases the unlogged locks of its
    /// transactions. The partitions that it leads hold elections as soon as their follower leases
    /// expire.
    pub fn node_suspected(&mut self, node: NodeId, now: Now, out: &mut Outbox) {
        self.liveness.suspected.insert(node);
        self.wake_groups(|group| {
            if enabled(Rule::SuspicionWakesFollowers) {
                group.node_suspected(node, suspected_silence_ms(group.election_timeout_ms()), now);
            }
        });
        for partition in self.partitions.iter_mut().flatten() {
            partition.coordinator_lost(node, &mut out.effects);
        }
        self.suspect_clients(node, true);
        self.leader_suspected(node, now);
    }

    /// Handles a node's report of long-running work: briefly pauses the timeouts of all lock waits,
    /// and gives that node more time in the raft groups.
    pub fn node_busy(&mut self, node: NodeId, now: Now) {
        self.timeout_clock.on_busy(now.mono);
        let pipelines = self.partitions.iter_mut().flatten().filter_map(Partition::pipeline_mut);
        pipelines.for_each(|pipeline| pipeline.group_mut().node_is_busy(node));
    }

    /// Extends the timeouts for all reachable nodes, because this node is busy and their messages
    /// may be queued behind the long-running work.
    pub fn this_node_busy(&mut self, now: Now) {
        self.timeout_clock.on_busy(now.mono);
        let nodes = self.liveness.incarnations.keys().copied();
        let reachable: Vec<NodeId> =
            nodes.filter(|node| !self.liveness.is_unavailable(*node)).collect();
        reachable.into_iter().for_each(|node| self.node_busy(node, now));
    }

    /// Gives the disk more time before it counts as hung, because it is busy with a large write.
    pub fn disk_busy(&mut self) {
        let pipelines = self.partitions.iter_mut().flatten().filter_map(Partition::pipeline_mut);
        pipelines.for_each(|pipeline| pipeline.group_mut().disk_is_busy());
    }

    /// Records that a suspected node is responding again.
    pub fn node_trusted(&mut self, node: NodeId, now: Now) {
        self.liveness.suspected.remove(&node);
        self.wake_groups(|group| group.node_changed(node, now));
        self.suspect_clients(node, false);
        self.leader_trusted(node);
    }

    /// Reports a change in a node's availability to all raft groups. A quiescent group sends no
    /// heartbeats, and would not notice the change by itself.
    fn wake_groups(&mut self, report: impl Fn(&mut Group)) {
        let pipelines = self.partitions.iter_mut().flatten().filter_map(Partition::pipeline_mut);
        pipelines.for_each(|pipeline| report(pipeline.group_mut()));
        self.active.insert_all();
    }

    /// Sets whether a node's blocked clients are skipped in favour of other waiters, because the
    /// node is unresponsive.
    fn suspect_clients(&mut self, node: NodeId, suspected: bool) {
        for index in 0..self.partitions.len() {
            let Some(partition) = &mut self.partitions[index] else { continue };
            partition.local.replica.waiters_mut().suspect(node, suspected);
            if partition.has_ready_waiters() {
                self.mark_dirty(PartitionId(index as u16));
            }
        }
    }
}

/// Returns whether the local replica is a raft voter. An in-memory partition always counts as one.
fn is_voter<M: StateMachine>(partition: &Partition<M>) -> bool {
    let group = partition.pipeline().map(ProposalPipeline::group);
    group.is_none_or(|group| group.members().votes(group.id()))
}
