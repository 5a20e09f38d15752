//! Handles changes in leadership and node liveness. Each affected transaction fails, waits, or
//! starts another attempt.

use super::{GATHERED_KEYS_MAX, Phase, PollReason, Transactions, Txn, TxnEffect};
use crate::protocol::{Mode, ReadKind, TxnRequest, TxnResult};
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId, Term};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_cluster::placement::Placement;
use std::collections::BTreeSet;
use std::sync::Arc;

impl<M: StateMachine> Transactions<M> {
    /// Records that `node` leads a partition from `term` on, and updates the transactions that use
    /// the partition.
    pub fn on_leader_changed(
        &mut self,
        id: PartitionId,
        node: NodeId,
        term: Term,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        if !self.topology.learn(id, node, term) {
            return;
        }
        for (sequence, _) in self.using(|partition| partition == id) {
            self.on_leader_lost(sequence, id, now, effects);
            // Waiting for the next tick would double the pause of a split.
            if self.active.get(&sequence).is_some_and(
                |txn| matches!(txn.phase, Phase::Pausing { leaderless, .. } if leaderless == id),
            ) {
                self.attempt(sequence, now, effects);
            }
        }
    }

    /// Adopts a new placement with the durability level of each partition. The `sealed` partitions have no keys any more.
    pub fn set_placement(
        &mut self,
        placement: Arc<Placement>,
        level: impl Fn(PartitionId) -> super::DurabilityLevel,
        sealed: BTreeSet<PartitionId>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        self.durability_levels = placement.partitions().map(|id| (id, level(id))).collect();
        self.group_commit.set_placement(&placement);
        self.topology.set_placement(placement);
        self.sealed = sealed;
        for (sequence, id) in self.using(|id| self.is_replaced(id)) {
            // No leader of a deleted partition will answer.
            if !self.sealed.contains(&id) {
                self.on_leader_lost(sequence, id, now, effects);
            }
            if self
                .active
                .get(&sequence)
                .is_some_and(|txn| matches!(txn.phase, Phase::Pausing { .. }))
            {
                self.attempt(sequence, now, effects);
            }
        }
    }

    fn is_replaced(&self, id: PartitionId) -> bool {
        self.durability_levels.get(id).is_none() || self.sealed.contains(&id)
    }

    /// Returns whether a request was planned for other partitions than the current ones.
    pub(super) fn is_outdated(&self, work: &TxnRequest) -> bool {
        work.parts.iter().any(|(id, _)| self.is_replaced(*id))
    }

    /// Returns the sequence number of each transaction that has an `affected` participant, with the
    /// first such participant.
    fn using(&self, affected: impl Fn(PartitionId) -> bool) -> Vec<(u64, PartitionId)> {
        let first =
            |txn: &Txn| txn.request.parts.iter().map(|(id, _)| *id).find(|id| affected(*id));
        self.active.iter().filter_map(|(sequence, txn)| Some((*sequence, first(txn)?))).collect()
    }

    /// Updates one transaction after a partition lost its leader, whose unlogged locks are gone and
    /// whose messages may be lost. A voting attempt polls its voters, and a deciding one resends
    /// its request if the partition is the primary. An attempt in an earlier phase aborts and waits
    /// for a new leader.
    pub(super) fn on_leader_lost(
        &mut self,
        sequence: u64,
        partition: PartitionId,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.active.get_mut(&sequence) else { return };
        match &mut txn.phase {
            Phase::Pausing { .. } => {}
            // The first decision is final, so resending the request is safe. Wait for the next
            // tick, because the new leader may not be known yet.
            Phase::Deciding { sent_ms, .. } if txn.primary == partition => *sent_ms = 0,
            Phase::Deciding { .. } => {}
            Phase::Voting(_) => {
                let id = txn.id;
                self.poll_voters(id, PollReason::Lost(partition), now, effects);
            }
            Phase::Locking { .. } | Phase::Preparing { .. } | Phase::Confirming { .. } => {
                self.abort(sequence, effects);
                self.pause(sequence, partition, now);
            }
        }
    }

    /// Records that a node is reachable, with the given incarnation. A changed incarnation means
    /// that the node restarted, so it is first handled as down.
    pub fn node_up(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        if self.reachable.get(&node).is_some_and(|known| *known != incarnation) {
            self.node_down(node, now, effects);
        }
        self.reachable.insert(node, incarnation);
        self.suspected.remove(&node);
    }

    /// Records that a node is connected but unresponsive.
    ///
    /// Attempts that need the node are aborted, so that they hold no locks elsewhere. They are
    /// retried once the node responds or its partitions have new leaders. Attempts that are voting
    /// or deciding keep waiting for their outcome.
    pub fn node_suspected(&mut self, node: NodeId, now: Now, effects: &mut Vec<TxnEffect>) {
        if node == self.node {
            return;
        }
        self.suspected.insert(node);
        for (sequence, partition) in self.using(|id| self.leader(id) == Some(node)) {
            self.on_leader_lost(sequence, partition, now, effects);
        }
    }

    /// Records that a suspected node is responding again.
    pub fn node_trusted(&mut self, node: NodeId) {
        self.suspected.remove(&node);
    }

    /// Records that a node is unreachable. Transactions that need the node fail, or wait for its
    /// partitions to elect new leaders.
    pub fn node_down(&mut self, node: NodeId, now: Now, effects: &mut Vec<TxnEffect>) {
        if node == self.node {
            return;
        }
        self.reachable.remove(&node);
        self.suspected.remove(&node);
        for (sequence, partition) in self.using(|id| self.leader(id) == Some(node)) {
            let Some(txn) = self.active.get(&sequence) else { continue };
            let deciding = matches!(txn.phase, Phase::Deciding { .. });
            let primary_lost = self.leader(txn.primary) == Some(node);
            if matches!(txn.phase, Phase::Voting(_)) {
                self.on_leader_lost(sequence, partition, now, effects);
            } else if deciding && primary_lost && self.is_replicated(txn.primary) {
                let primary = txn.primary;
                self.on_leader_lost(sequence, primary, now, effects);
            } else if deciding && primary_lost {
                // The participants resolve the outcome themselves, through the primary or each
                // other.
                let unknown = TxnResult::Unknown(Refusal::Unreachable(node));
                self.finish(sequence, unknown, effects);
            } else if !deciding && let Some(refusal) = self.fail_fast_reason(&txn.request) {
                self.refuse(sequence, refusal, effects);
            } else if !deciding {
                self.on_leader_lost(sequence, partition, now, effects);
            }
        }
    }

    pub(super) fn leader(&self, id: PartitionId) -> Option<NodeId> {
        self.topology.leader(id)
    }

    /// Returns the first participant whose leader is unreachable. Considers only partitions with a
    /// log if `replicated` is true, and only partitions without one otherwise.
    fn first_unreachable(&self, work: &TxnRequest, replicated: bool) -> Option<PartitionId> {
        let mut ids = work.parts.iter().map(|(id, _)| *id);
        ids.find(|id| {
            let leader = self.leader(*id);
            self.is_replicated(*id) == replicated
                && leader.is_some_and(|leader| !self.reachable.contains_key(&leader))
        })
    }

    /// Returns the first participant for whose leader an attempt must wait: the leader is
    /// unreachable and will have a successor, or it is suspected.
    pub(super) fn first_leaderless(&self, work: &TxnRequest) -> Option<PartitionId> {
        let mut ids = work.parts.iter().map(|(id, _)| *id);
        let is_suspected = |leader| self.suspected.contains(&leader);
        self.first_unreachable(work, true)
            .or_else(|| ids.find(|id| self.leader(*id).is_some_and(is_suspected)))
    }

    /// Returns the reason to reject a request without waiting, if any: the Coordinator would have
    /// to fetch too many keys, a partition is closed or replaced, or a partition without a log is
    /// unreachable.
    pub(super) fn fail_fast_reason(&self, work: &TxnRequest) -> Option<Refusal> {
        if self.is_outdated(work) {
            let closed = work.parts.iter().find(|(id, _)| id.is_closed());
            return Some(closed.map_or(Refusal::Replaced, |(id, _)| Refusal::NoLeader(*id)));
        }
        // Watched keys are locked too, but have their own limit.
        let keys = work.parts.iter().map(|(_, part)| (part.locks.len(), part.watched.len()));
        let gathered: usize = keys.map(|(locked, watched)| locked.saturating_sub(watched)).sum();
        if work.mode == Mode::Interactive(ReadKind::Copies) && gathered > GATHERED_KEYS_MAX {
            return Some(Refusal::TooManyKeys(gathered.try_into().unwrap_or(u32::MAX)));
        }
        let first_unreachable = self.first_unreachable(work, false)?;
        self.leader(first_unreachable).map(Refusal::Unreachable)
    }
}
