//! Recovery of an outcome after the primary has lost its state. Only in-memory partitions can lose
//! it.
//!
//! The participants query each other and the Coordinator (cooperative termination: Bernstein,
//! Hadzilacos and Goodman 1987, section 7.4). The requester relies on the answers, so a participant
//! that has not prepared yet rejects the prepare from then on.
//!
//! The answer "undecided" is valid only if no commit message can still reach the participant. It
//! therefore answers only after it has itself observed that the primary is gone, and that the
//! Coordinator is gone too or has no commit to send. Until then, their messages may still be in
//! flight.

use super::{Liveness, Partition, PartitionEffect};
use crate::replica::Intent;
use quorate_base::ids::{Incarnation, Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{Decision, ToCoordinator, ToPartition, TxnStatus};
use std::collections::BTreeMap;

/// The answers collected so far from the participants and the Coordinator about a transaction whose
/// primary has lost its state.
#[derive(Debug, Default)]
pub(super) struct StatusQuery {
    answers: BTreeMap<PartitionId, TxnStatus>,
    /// The incarnation of each participant's node when the answers were collected, and whether it
    /// had exited.
    incarnations: Vec<(Incarnation, bool)>,
    coordinator: Option<TxnStatus>,
}

impl StatusQuery {
    /// Discards the "undecided" answers if a participant's node has exited or restarted. That
    /// participant may have sent a commit to another one just before it failed.
    fn refresh(&mut self, intent: &Intent, liveness: &Liveness) {
        let incarnation = |participant: &PartitionId| {
            let home = liveness.leader_of(*participant)?;
            let incarnation = liveness.incarnations.get(&home).copied().unwrap_or_default();
            Some((incarnation, liveness.has_exited(home, incarnation)))
        };
        let incarnations =
            intent.participants.iter().map(|one| incarnation(one).unwrap_or_default()).collect();
        if self.incarnations != incarnations && enabled(Rule::NodeLossRestartsQueries) {
            self.answers.retain(|_, answer| *answer != TxnStatus::Undecided);
            self.incarnations = incarnations;
        }
    }

    /// Returns whether the Coordinator has given a final answer, so that it has no further outcome
    /// to announce.
    fn has_final_coordinator_answer(&self) -> bool {
        self.coordinator.is_some_and(|status| status != TxnStatus::Undecided)
    }
}

impl<M: StateMachine> Partition<M> {
    /// Returns whether no outcome can still arrive from the primary or the Coordinator. Queries the
    /// Coordinator if only its answer is missing.
    pub(super) fn no_outcome_can_arrive(
        &mut self,
        txn: TxnId,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) -> bool {
        if !enabled(Rule::UndecidedIsLast) {
            return true;
        }
        let Some(intent) = self.replica.intents().get(&txn) else { return true };
        if !liveness.primary_lost_state(intent.primary, intent.primary_incarnation) {
            return false;
        }
        match self.status_queries.get(&txn) {
            Some(query) if query.has_final_coordinator_answer() => true,
            _ if liveness.has_exited(txn.node, txn.incarnation) => true,
            Some(_) => false,
            None => {
                self.query_status(txn, liveness, effects);
                false
            }
        }
    }

    pub(super) fn on_status(
        &mut self,
        txn: TxnId,
        from: Option<PartitionId>,
        status: TxnStatus,
        now: Now,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Some(query) = self.status_queries.get_mut(&txn) else { return };
        match from {
            Some(partition) => drop(query.answers.insert(partition, status)),
            None => query.coordinator = Some(status),
        }
        self.conclude(txn, now, liveness, effects);
    }

    /// Queries the other participants and the Coordinator for the outcome of a transaction whose
    /// primary has lost its state.
    pub(super) fn query_status(
        &mut self,
        txn: TxnId,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Some(intent) = self.replica.intents().get(&txn) else { return };
        let query = self.status_queries.entry(txn).or_default();
        query.refresh(intent, liveness);
        for &participant in &intent.participants {
            let is_queried = participant != self.id && participant != intent.primary;
            if is_queried && !query.answers.contains_key(&participant) {
                let request = ToPartition::QueryStatus { txn, requester: self.id };
                effects.push(PartitionEffect::Partition(participant, request));
            }
        }
        if !query.has_final_coordinator_answer() && !liveness.has_exited(txn.node, txn.incarnation)
        {
            let request = ToCoordinator::QueryStatus { txn, requester: self.id };
            effects.push(PartitionEffect::Coordinator(txn.node, request));
        }
    }

    /// Decides a transaction whose primary is gone. Commits as soon as any answer reports a commit.
    /// Aborts once the Coordinator and every participant have answered or exited without reporting
    /// one.
    pub(super) fn conclude(
        &mut self,
        txn: TxnId,
        now: Now,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Some(query) = self.status_queries.get_mut(&txn) else { return };
        let Some(intent) = self.replica.intents().get(&txn) else { return };
        query.refresh(intent, liveness);
        let committed = query.coordinator == Some(TxnStatus::Committed)
            || query.answers.values().any(|answer| *answer == TxnStatus::Committed);
        let coordinator =
            query.has_final_coordinator_answer() || liveness.has_exited(txn.node, txn.incarnation);
        let answered = intent.participants.iter().all(|participant| {
            *participant == self.id
                || *participant == intent.primary
                || query.answers.contains_key(participant)
                || liveness.leader_of(*participant).is_some_and(|home| {
                    let incarnation = liveness.incarnations.get(&home).copied().unwrap_or_default();
                    liveness.has_exited(home, incarnation)
                })
        });
        if committed {
            self.propose_decision(txn, Decision::Commit, now, effects);
        } else if coordinator && answered {
            self.propose_decision(txn, Decision::Abort, now, effects);
        }
    }
}
