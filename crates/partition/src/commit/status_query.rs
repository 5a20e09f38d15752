//! Recovery of a transaction's outcome after its *primary*, the participant that records the
//! outcome, has lost its state. This applies only to an in-memory primary.
//!
//! The participants query each other and the Coordinator (cooperative termination: Bernstein,
//! Hadzilacos and Goodman 1987, section 7.4). The requester commits if any answer reports a commit,
//! and aborts once all have answered otherwise or exited. A queried participant that has not
//! prepared must therefore reject a late prepare.
//!
//! Suppose that the primary sends a commit to partition 2 and dies. If partition 2 answered
//! "undecided" to partition 3 with that commit still in flight, 3 would abort and 2 would commit. A
//! participant therefore gives this answer only after it has itself observed that the primary is
//! gone, and that the Coordinator is gone too or has no commit to send.

use super::CommitContext;
use crate::effect::PartitionEffect;
use crate::liveness::Liveness;
use crate::local::LocalReplica;
use crate::replica::Intent;
use quorate_base::ids::{Incarnation, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{Decision, ToCoordinator, ToPartition, TxnStatus};
use std::collections::BTreeMap;

/// The answers collected so far from the participants and the Coordinator about a transaction whose
/// primary has lost its state.
#[derive(Debug, Default)]
struct StatusQuery {
    answers: BTreeMap<PartitionId, TxnStatus>,
    /// The incarnation of each participant's node when the answers were collected, and whether it
    /// had exited.
    incarnations: Vec<(Incarnation, bool)>,
    coordinator: Option<TxnStatus>,
    /// Whether the primary itself has reported that it has no record of the transaction.
    is_lost: bool,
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

/// A leader's open queries, by transaction.
#[derive(Debug, Default)]
pub(super) struct StatusQueries(BTreeMap<TxnId, StatusQuery>);

impl StatusQueries {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Closes the query of a finished transaction.
    pub(super) fn remove(&mut self, txn: TxnId) {
        self.0.remove(&txn);
    }

    /// Returns whether a transaction's primary has lost its state.
    pub(super) fn is_primary_lost(
        &self,
        txn: TxnId,
        primary: PartitionId,
        incarnation: Incarnation,
        liveness: &Liveness,
    ) -> bool {
        liveness.primary_lost_state(primary, incarnation)
            || self.0.get(&txn).is_some_and(|query| query.is_lost)
    }

    /// Handles the primary's report that it has lost its state.
    pub(super) fn on_lost<M: StateMachine>(
        &mut self,
        txn: TxnId,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        self.ask(txn, liveness, cx);
        let primary = cx.local.replica.txns.intents().get(&txn).map(|intent| intent.primary);
        if let Some((query, primary)) = self.0.get_mut(&txn).zip(primary) {
            // Otherwise the restart of the primary's node is about to be observed here.
            query.is_lost = liveness.has_moved(primary);
        }
    }

    /// Returns whether no outcome can still arrive from the primary or the Coordinator. Queries the
    /// Coordinator if only its answer is missing.
    pub(super) fn no_outcome_can_arrive<M: StateMachine>(
        &mut self,
        txn: TxnId,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) -> bool {
        if !enabled(Rule::UndecidedIsLast) {
            return true;
        }
        let Some(intent) = cx.local.replica.txns.intents().get(&txn) else { return true };
        if !self.is_primary_lost(txn, intent.primary, intent.primary_incarnation, liveness) {
            return false;
        }
        match self.0.get(&txn) {
            Some(query) if query.has_final_coordinator_answer() => true,
            _ if liveness.has_exited(txn.node, txn.incarnation) => true,
            Some(_) => false,
            None => {
                self.ask(txn, liveness, cx);
                false
            }
        }
    }

    /// Records the answer of a participant, or of the Coordinator if `from` is `None`.
    pub(super) fn record(&mut self, txn: TxnId, from: Option<PartitionId>, status: TxnStatus) {
        let Some(query) = self.0.get_mut(&txn) else { return };
        match from {
            Some(partition) => drop(query.answers.insert(partition, status)),
            None => query.coordinator = Some(status),
        }
    }

    /// Queries the other participants and the Coordinator for the outcome of a transaction whose
    /// primary has lost its state.
    pub(super) fn ask<M: StateMachine>(
        &mut self,
        txn: TxnId,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        // The news of a lost primary may arrive after the outcome.
        let Some(intent) = cx.local.replica.txns.intents().get(&txn) else { return };
        let query = self.0.entry(txn).or_default();
        query.refresh(intent, liveness);
        for &participant in &intent.participants {
            let is_queried = participant != cx.local.id && participant != intent.primary;
            if is_queried && !query.answers.contains_key(&participant) {
                let request = ToPartition::QueryStatus { txn, requester: cx.local.id };
                cx.effects.push(PartitionEffect::Partition(participant, request));
            }
        }
        if !query.has_final_coordinator_answer() && !liveness.has_exited(txn.node, txn.incarnation)
        {
            let request = ToCoordinator::QueryStatus { txn, requester: cx.local.id };
            cx.reply(txn, request);
        }
    }

    /// Returns the outcome of a transaction whose primary is gone, once the answers determine it.
    /// It commits as soon as any answer reports a commit. It aborts once the Coordinator and every
    /// participant have answered or exited without reporting one.
    pub(super) fn conclude<M: StateMachine>(
        &mut self,
        txn: TxnId,
        liveness: &Liveness,
        local: &LocalReplica<M>,
    ) -> Option<Decision> {
        let query = self.0.get_mut(&txn)?;
        let intent = local.replica.txns.intents().get(&txn)?;
        query.refresh(intent, liveness);
        let committed = query.coordinator == Some(TxnStatus::Committed)
            || query.answers.values().any(|answer| *answer == TxnStatus::Committed);
        let coordinator =
            query.has_final_coordinator_answer() || liveness.has_exited(txn.node, txn.incarnation);
        let answered = intent.participants.iter().all(|participant| {
            *participant == local.id
                || *participant == intent.primary
                || query.answers.contains_key(participant)
                || liveness.leader_of(*participant).is_some_and(|home| {
                    let incarnation = liveness.incarnations.get(&home).copied().unwrap_or_default();
                    liveness.has_exited(home, incarnation)
                })
        });
        match committed {
            true => Some(Decision::Commit),
            false => (coordinator && answered).then_some(Decision::Abort),
        }
    }
}
