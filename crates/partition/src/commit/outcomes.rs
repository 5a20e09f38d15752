//! Transaction outcomes. A leader acts on an outcome as soon as it learns it, and logs it
//! afterwards. A commit is retained until every participant that might query it confirms that it
//! has logged the commit.

use crate::proposals::Completion;
use crate::record::OutcomeMarker;
use crate::replica::{Applied, Mutation};
use crate::{Liveness, Partition, PartitionEffect};
use quorate_base::ids::{Incarnation, Now, PartitionId, TxnId};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{Decide, Decision, ToCoordinator, ToPartition, TxnStatus};

/// The number of commit confirmations buffered for one recipient at which all are sent without
/// waiting for the next tick.
const CONFIRMATIONS_MAX: usize = 4096;

impl<M: StateMachine> Partition<M> {
    pub(super) fn on_decide(
        &mut self,
        decide: Decide,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Decide { txn, decision, primary, deciding } = decide;
        if self.pipeline.is_some() && !deciding {
            let has_intent = self.replica.intents().contains_key(&txn);
            match decision {
                Decision::Abort if !has_intent => {
                    if self.has_proposed_intent(txn) {
                        self.queue_marker(txn, decision);
                    }
                    return self.release_finished(txn, effects);
                }
                _ if has_intent && self.has_proposed_intent(txn) => {
                    return self.act_on_outcome(txn, decision, effects);
                }
                // The outcome is already known, and its marker is about to be logged.
                _ if has_intent => return,
                _ if self.replica.is_finished_in_log(txn) => {
                    return self.confirm_commit(txn, primary, effects);
                }
                // This log has no record of the commit, but a later leader may have the intent.
                // Only committing an entry proves that there is none.
                _ => {}
            }
        }
        self.propose(Mutation::Decide(txn, decision), Completion::Decide(decide), now, effects);
    }

    /// Returns whether an attempt holds its locks for an intent that is logged or proposed.
    pub(super) fn has_proposed_intent(&self, txn: TxnId) -> bool {
        self.held.get(&txn).is_some_and(|held| held.unlogged.is_none())
    }

    /// Acts on an intent's outcome immediately: applies a commit, queues the marker and releases
    /// the locks.
    pub(super) fn act_on_outcome(
        &mut self,
        txn: TxnId,
        decision: Decision,
        effects: &mut Vec<PartitionEffect>,
    ) {
        match (decision, self.exchange.close(txn)) {
            (Decision::Commit, true) => {
                let replies = self.replica.apply_and_reply(txn);
                self.sent_replies.insert(txn, &replies);
                self.vote(txn, Some(replies), effects);
            }
            (Decision::Commit, false) => self.replica.apply_early(txn),
            (Decision::Abort, _) => {}
        }
        self.queue_marker(txn, decision);
        self.polls.remove(&txn);
        self.release(txn, effects);
    }

    /// Queues an outcome marker, which is logged before any later proposal.
    pub(crate) fn queue_marker(&mut self, txn: TxnId, decision: Decision) {
        let Some(pipeline) = &mut self.pipeline else { return };
        // Only commits need a sync. A lost abort is rediscovered, but other participants discard a
        // commit once it is confirmed.
        let committed = self.replica.intents().get(&txn).filter(|_| decision == Decision::Commit);
        let synced = committed.is_some_and(|intent| intent.synced);
        let confirm_to = committed.map(|intent| intent.query_targets(self.id)).unwrap_or_default();
        pipeline.queue_marker(OutcomeMarker { txn, decision, synced, confirm_to });
    }

    /// Releases the locks and queued request of a finished attempt. Votes no if this drops a
    /// waiting prepare, because the Coordinator may still be waiting for that vote.
    fn release_finished(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        match self.has_waiting_prepare(txn) {
            true => self.vote_against(txn, effects),
            false => self.release(txn, effects),
        }
    }

    pub(super) fn send_decided(
        &self,
        txn: TxnId,
        decision: Decision,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let decided = ToCoordinator::Decided { txn, decision };
        effects.push(PartitionEffect::Coordinator(txn.node, decided));
    }

    /// Proposes a decision for a transaction. The first decision in the log wins.
    pub(crate) fn propose_decision(
        &mut self,
        txn: TxnId,
        decision: Decision,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let (primary, deciding) = (self.id, false);
        let completion = Completion::Decide(Decide { txn, decision, primary, deciding });
        self.propose(Mutation::Decide(txn, decision), completion, now, effects);
    }

    pub(super) fn on_resolve(
        &mut self,
        txn: TxnId,
        requester: PartitionId,
        primary_incarnation: Incarnation,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if self.is_in_doubt(txn) {
            // Ticks retry a poll in progress, so further queries need not start another.
            if !self.polls.contains_key(&txn) {
                self.poll(txn, effects);
            }
            return;
        }
        let known = self.replica.txn_status(txn).is_some();
        if !known && self.pipeline.is_none() && primary_incarnation != self.incarnation {
            effects.push(PartitionEffect::Partition(requester, ToPartition::Lost { txn }));
            return;
        }
        let completion = Completion::SendDecision { txn, requester };
        self.propose(Mutation::Decide(txn, Decision::Abort), completion, now, effects);
    }

    pub(super) fn send_decision(
        &self,
        txn: TxnId,
        decision: Decision,
        participant: PartitionId,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let decide = Decide { txn, decision, primary: self.id, deciding: false };
        effects.push(PartitionEffect::Partition(participant, ToPartition::Decide(decide)));
    }

    /// Answers another participant's query about an outcome.
    ///
    /// The requester relies on the answer. A transaction that has not prepared here is therefore
    /// aborted first. The answer "undecided" is sent only once no outcome can arrive any more;
    /// until then the requester retries.
    pub(super) fn on_status_query(
        &mut self,
        txn: TxnId,
        requester: PartitionId,
        now: Now,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let status = if self.replica.outcomes().contains(txn) {
            TxnStatus::Committed
        } else if self.replica.intents().contains_key(&txn) {
            if !self.no_outcome_can_arrive(txn, liveness, effects) {
                return;
            }
            TxnStatus::Undecided
        } else {
            match self.replica.outcome_of(txn) {
                Some(decision) => decision.into(),
                None => {
                    let completion = Completion::SendStatus { txn, requester };
                    self.propose(Mutation::Decide(txn, Decision::Abort), completion, now, effects);
                    return;
                }
            }
        };
        self.send_status(txn, requester, status, effects);
    }

    pub(super) fn send_status(
        &self,
        txn: TxnId,
        requester: PartitionId,
        status: TxnStatus,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let answer = ToPartition::Status { txn, from: self.id, status };
        effects.push(PartitionEffect::Partition(requester, answer));
    }

    /// Handles a participant's confirmation of commits that are retained here, or will be once
    /// their markers are applied.
    pub(super) fn on_applied(
        &mut self,
        watermarks: Vec<TxnId>,
        mut txns: Vec<TxnId>,
        from: PartitionId,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if !watermarks.is_empty() {
            self.propose(Mutation::Watermarks(watermarks, from), Completion::Nothing, now, effects);
        }
        let is_open = |txn: &TxnId| {
            self.replica.outcomes().awaits(*txn, from)
                || self.replica.intents().get(txn).is_some_and(|intent| intent.is_applied())
        };
        txns.retain(is_open);
        if !txns.is_empty() {
            self.propose(Mutation::Applied(txns, from), Completion::Nothing, now, effects);
        }
    }

    /// Queues a confirmation to `to` that a commit is logged here. No client waits for
    /// confirmations, so many are batched into one message and one mutation. The batch is sent
    /// before the recipient would resend the commits.
    pub(crate) fn confirm_commit(
        &mut self,
        txn: TxnId,
        to: PartitionId,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if to == self.id {
            return;
        }
        if self.pipeline.is_none() {
            let applied =
                ToPartition::Applied { watermarks: Vec::new(), txns: vec![txn], from: self.id };
            return effects.push(PartitionEffect::Partition(to, applied));
        }
        let txns = self.confirmations.entry(to).or_default();
        txns.push(txn);
        if txns.len() >= CONFIRMATIONS_MAX {
            self.confirm_commits(effects);
        }
    }

    /// Sends the buffered confirmations as low watermarks, listing individually the commits that no
    /// watermark covers.
    pub(super) fn confirm_commits(&mut self, effects: &mut Vec<PartitionEffect>) {
        if self.confirmations.is_empty() {
            return;
        }
        let reached = self.replica.low_watermarks();
        while let Some((to, mut txns)) = self.confirmations.pop_first() {
            let mut watermarks = Vec::new();
            txns.retain(|txn| {
                let watermark = reached.get(&txn.node).filter(|watermark| txn < watermark);
                watermarks.extend(watermark.filter(|watermark| !watermarks.contains(*watermark)));
                watermark.is_none()
            });
            let applied = ToPartition::Applied { watermarks, txns, from: self.id };
            effects.push(PartitionEffect::Partition(to, applied));
        }
    }

    /// Returns the outcome and releases the transaction's locks, if the applied mutation finished
    /// the transaction.
    pub(super) fn finish_if_decided(
        &mut self,
        txn: TxnId,
        applied: Applied,
        effects: &mut Vec<PartitionEffect>,
    ) -> Option<Decision> {
        let Applied::Decided(decision) = applied else { return None };
        self.status_queries.remove(&txn);
        self.polls.remove(&txn);
        self.release_finished(txn, effects);
        Some(decision)
    }
}
