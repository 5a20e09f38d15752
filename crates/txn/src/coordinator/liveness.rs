//! Handles changes in leadership and node liveness. Each affected transaction fails, waits, or
//! starts another attempt.

use super::{Phase, PollReason, Transactions, Txn, TxnEffect};
use crate::protocol::TxnResult;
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
        if !self.routes.topology.learn(id, node, term) {
            return;
        }
        for (sequence, _) in self.using(|partition| partition == id) {
            self.on_leader_lost(sequence, id, now, effects);
            // Retry now. Waiting for the next tick would double the clients' delay during a split.
            if self.active.get(sequence).is_some_and(
                |txn| matches!(txn.phase, Phase::Pausing { leaderless, .. } if leaderless == id),
            ) {
                self.attempt(sequence, now, effects);
            }
        }
    }

    /// Adopts a new placement with the durability level of each partition. The `sealed` partitions
    /// have passed their keys on in a split or merge.
    pub fn set_placement(
        &mut self,
        placement: Arc<Placement>,
        level: impl Fn(PartitionId) -> super::DurabilityLevel,
        sealed: BTreeSet<PartitionId>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        self.routes.durability_levels = placement.partitions().map(|id| (id, level(id))).collect();
        self.group_commit.set_placement(&placement);
        self.routes.topology.set_placement(placement);
        self.routes.sealed = sealed;
        for (sequence, id) in self.using(|id| self.routes.is_replaced(id)) {
            // No leader of a deleted partition will answer.
            if !self.routes.sealed.contains(&id) {
                self.on_leader_lost(sequence, id, now, effects);
            }
            if self
                .active
                .get(sequence)
                .is_some_and(|txn| matches!(txn.phase, Phase::Pausing { .. }))
            {
                self.attempt(sequence, now, effects);
            }
        }
    }

    /// Returns the sequence number of each transaction that has an `affected` participant, with the
    /// first such participant.
    fn using(&self, affected: impl Fn(PartitionId) -> bool) -> Vec<(u64, PartitionId)> {
        let first =
            |txn: &Txn| txn.request.parts.iter().map(|(id, _)| *id).find(|id| affected(*id));
        self.active.iter().filter_map(|txn| Some((txn.id.sequence, first(txn)?))).collect()
    }

    /// Updates one transaction after `partition` lost its leader. That leader's unlogged locks are
    /// gone, and its responses may never arrive.
    ///
    /// - An attempt that awaits votes may have committed, so it polls its voters.
    /// - An attempt that awaits a decision resends its request, if `partition` is the primary.
    /// - Any other running attempt cannot have committed, so it aborts and waits for a new leader.
    pub(super) fn on_leader_lost(
        &mut self,
        sequence: u64,
        partition: PartitionId,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let txn = self.active.txn_mut(sequence);
        match &mut txn.phase {
            Phase::Pausing { .. } | Phase::Queued => {}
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
        if self.routes.reachable.get(&node).is_some_and(|known| *known != incarnation) {
            self.node_down(node, now, effects);
        }
        self.routes.reachable.insert(node, incarnation);
        self.routes.suspected.remove(&node);
    }

    /// Records that a node is connected but unresponsive.
    ///
    /// Attempts that need the node are aborted, so that they hold no locks elsewhere. They are
    /// retried once the node responds or its partitions have new leaders. Attempts that are voting
    /// or deciding keep waiting for their outcome.
    pub fn node_suspected(&mut self, node: NodeId, now: Now, effects: &mut Vec<TxnEffect>) {
        if node == self.routes.node {
            return;
        }
        self.routes.suspected.insert(node);
        for (sequence, partition) in self.using(|id| self.routes.leader(id) == Some(node)) {
            self.on_leader_lost(sequence, partition, now, effects);
        }
    }

    /// Records that a suspected node is responding again.
    pub fn node_trusted(&mut self, node: NodeId) {
        self.routes.suspected.remove(&node);
    }

    /// Records that a node is unreachable. Transactions that need the node fail, or wait for its
    /// partitions to elect new leaders.
    pub fn node_down(&mut self, node: NodeId, now: Now, effects: &mut Vec<TxnEffect>) {
        if node == self.routes.node {
            return;
        }
        self.routes.reachable.remove(&node);
        self.routes.suspected.remove(&node);
        for (sequence, partition) in self.using(|id| self.routes.leader(id) == Some(node)) {
            let txn = self.active.txn(sequence);
            let deciding = matches!(txn.phase, Phase::Deciding { .. });
            let primary_lost = self.routes.leader(txn.primary) == Some(node);
            if matches!(txn.phase, Phase::Voting(_)) {
                self.on_leader_lost(sequence, partition, now, effects);
            } else if deciding && primary_lost && self.routes.has_log(txn.primary) {
                let primary = txn.primary;
                self.on_leader_lost(sequence, primary, now, effects);
            } else if deciding && primary_lost {
                // The participants resolve the outcome themselves, through the primary or each
                // other.
                let unknown = TxnResult::Unknown(Refusal::Unreachable(node));
                self.finish(sequence, unknown, effects);
            } else if !deciding && let Some(refusal) = self.routes.fail_fast_reason(&txn.request) {
                self.refuse(sequence, refusal, effects);
            } else if !deciding {
                self.on_leader_lost(sequence, partition, now, effects);
            }
        }
    }
}
