//! A Bucket's reactions to its cluster: the placement of replicas, the formation, and other nodes
//! that come and go.

use super::{Bucket, Outbox};
use crate::Partition;
use quorate_base::ids::{AnnouncedReplica, Incarnation, NodeId, Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_cluster::link::suspected_silence_ms;
use quorate_consensus::Group;
use std::collections::BTreeSet;

impl<M: StateMachine> Bucket<M> {
    /// Adds a replica to this Bucket.
    pub fn place(&mut self, mut partition: Partition<M>) {
        let id = partition.id();
        let assignment = self.leaders.placement().assignment(id);
        let since = assignment.and_then(|one| one.since(partition.node())).unwrap_or(0);
        self.eventual.begin(&mut partition, self.incarnation, since);
        partition.local.set_kind(self.partitions.is_leader_only(id));
        self.maintenance.configure(&mut partition);
        self.participation.add(&partition);
        self.tails.admit(&mut partition);
        partition.local.keeps_expired = !self.pauses.is_empty();
        self.partitions.insert(partition);
    }

    /// Resumes the raft groups once the cluster is formed. The preferred leader of each new group
    /// starts an election, and so does each group's only voter.
    pub fn form(&mut self, now: Now) {
        self.participation.resume(&mut self.partitions, now);
        for id in self.partitions.ids() {
            let partition = self.partitions.listed(id);
            if self.participation.is_suspect(id) {
                continue;
            }
            let preferred = self.liveness.topology.placement().preferred(partition.id());
            let first = preferred == Some(partition.node());
            if let Some(pipeline) = partition.pipeline_mut()
                && (first && pipeline.group().term() == 0
                    || pipeline.group().members().is_single_voter())
            {
                pipeline.group_mut().campaign();
                self.partitions.mark_dirty(id);
            }
        }
    }

    /// Records the replicas that a node has announced. Its replicas of earlier generations have
    /// lost their state.
    pub fn record_replicas(&mut self, node: NodeId, replicas: &[AnnouncedReplica]) {
        for replica in replicas.iter().filter(|one| one.since != AnnouncedReplica::WRITER) {
            self.liveness.announcements.record(node, *replica);
            self.partitions.activate(replica.partition);
        }
    }

    /// Starts transferring the partitions that are led here. See
    /// [`super::LeaderBalancer::hand_over`].
    ///
    /// The result also counts the partitions that have been transferred but may have keyspace events
    /// left, which only this node can send.
    pub fn hand_over(&mut self) -> usize {
        let pipelines = self.partitions().filter_map(Partition::pipeline);
        let unsent =
            pipelines.filter(|one| self.maintenance.events_enabled && one.awaits_successor());
        unsent.count() + self.leaders.hand_over(&mut self.partitions, &self.liveness)
    }

    /// Makes `node` a partition's preferred leader. See [`super::LeaderBalancer::prefer`].
    pub fn prefer(&mut self, id: PartitionId, node: NodeId) -> bool {
        self.leaders.prefer(&mut self.partitions, &self.liveness, id, node)
    }

    /// Returns the nodes that respond to this node, `own`, including itself. Returns none if this node
    /// wants no leaderships.
    pub fn reach(&self, own: NodeId) -> BTreeSet<NodeId> {
        self.liveness.available().chain([own]).filter(|_| !self.leaders.is_leaving()).collect()
    }

    /// Switches to a later incarnation of this node. Call this only before the node has served
    /// requests in its initial incarnation.
    pub fn bump_incarnation(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.partitions.iter_mut().for_each(|partition| partition.bump_incarnation(incarnation));
    }

    /// Records that this incarnation of a node is reachable, and logs the incarnation in the
    /// partitions led here. If the node has restarted, the unlogged locks of its transactions are
    /// released.
    pub fn node_up(&mut self, node: NodeId, incarnation: Incarnation, now: Now, out: &mut Outbox) {
        let known = self.liveness.incarnations.get(&node).copied();
        self.liveness.mark_alive(node, incarnation);
        self.wake_groups(|group| group.node_changed(node, now));
        for id in self.partitions.ids() {
            let partition = self.partitions.listed(id);
            if known.is_some_and(|known| known < incarnation) {
                partition.coordinator_lost(node, &mut out.effects);
            }
            partition.local.record_incarnation(node, incarnation);
            self.partitions.mark_dirty(id);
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
        self.set_pause(node, 0, now);
        if let Some(incarnation) = ended {
            self.liveness.mark_exited(node, incarnation);
        }
        for id in self.partitions.ids() {
            let partition = self.partitions.listed(id);
            partition.coordinator_lost(node, &mut out.effects);
            partition.local.replica.waiters_mut().forget_node(node);
            if let Some(pipeline) = partition.pipeline_mut() {
                // Messages in flight to the node are lost, so the leader must resend them.
                let there = pipeline.group().members().of_node(node);
                there.into_iter().for_each(|id| pipeline.group_mut().unreachable(id));
                self.partitions.mark_dirty(id);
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
        for partition in self.partitions.iter_mut() {
            partition.coordinator_lost(node, &mut out.effects);
        }
        self.suspect_clients(node, true);
        self.leaders.leader_suspected(&mut self.partitions, &self.liveness, node, now);
    }

    /// Handles a node's report of long-running work: briefly pauses the timeouts of all lock waits,
    /// and gives that node more time in the raft groups.
    pub fn node_busy(&mut self, node: NodeId, now: Now) {
        self.parking.timeout_clock.on_busy(now.mono);
        let pipelines = self.partitions.pipelines_mut();
        pipelines.for_each(|pipeline| pipeline.group_mut().node_is_busy(node));
    }

    /// Extends the timeouts for all reachable nodes, because this node is busy and their messages
    /// may be queued behind the long-running work.
    pub fn this_node_busy(&mut self, now: Now) {
        self.parking.timeout_clock.on_busy(now.mono);
        let nodes = self.liveness.incarnations.keys().copied();
        let reachable: Vec<NodeId> =
            nodes.filter(|node| !self.liveness.is_unavailable(*node)).collect();
        reachable.into_iter().for_each(|node| self.node_busy(node, now));
    }

    /// Gives the disk more time before it counts as hung, because it is busy with a large write.
    pub fn disk_busy(&mut self) {
        let pipelines = self.partitions.pipelines_mut();
        pipelines.for_each(|pipeline| pipeline.group_mut().disk_is_busy());
    }

    /// Records that a suspected node is responding again.
    pub fn node_trusted(&mut self, node: NodeId, now: Now) {
        self.liveness.suspected.remove(&node);
        self.wake_groups(|group| group.node_changed(node, now));
        self.suspect_clients(node, false);
        self.leaders.leader_trusted(node);
    }

    /// Reports a change in a node's availability to all raft groups. A quiescent group sends no
    /// heartbeats, and would not notice the change by itself.
    fn wake_groups(&mut self, report: impl Fn(&mut Group)) {
        let pipelines = self.partitions.pipelines_mut();
        pipelines.for_each(|pipeline| report(pipeline.group_mut()));
        self.partitions.activate_all();
    }

    /// Sets whether a node's blocked clients are skipped in favour of other waiters, because the
    /// node is unresponsive.
    fn suspect_clients(&mut self, node: NodeId, suspected: bool) {
        for id in self.partitions.ids() {
            let partition = self.partitions.listed(id);
            partition.local.replica.waiters_mut().suspect(node, suspected);
            if partition.has_ready_waiters() {
                self.partitions.mark_dirty(id);
            }
        }
    }
}
