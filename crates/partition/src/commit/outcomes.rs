//! Transaction outcomes. A leader acts on an outcome as soon as it learns it, and logs it
//! afterwards. A commit is retained until every participant that might query it confirms that it
//! has logged the commit.

use super::{CommitContext, Leader};
use crate::liveness::Liveness;
use crate::local::LocalReplica;
use crate::proposals::Completion;
use crate::replica::Mutation;
use quorate_base::ids::{Incarnation, PartitionId, TxnId};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{Decide, Decision, ToPartition, TxnStatus};

impl Leader {
    pub(super) fn on_decide<M: StateMachine>(
        &mut self,
        decide: Decide,
        cx: &mut CommitContext<'_, M>,
    ) {
        let Decide { txn, decision, primary, deciding, is_recovered } = decide;
        if cx.local.kind.has_log() && !deciding {
            let has_intent = cx.local.replica.txns.intents().contains_key(&txn);
            match decision {
                Decision::Abort if !has_intent => {
                    if self.locks.has_intent(txn) {
                        cx.queue_marker(txn, decision);
                    }
                    return self.release_finished(txn, cx);
                }
                _ if has_intent && self.locks.has_intent(txn) => {
                    return self.act_on_outcome(txn, decision, is_recovered, cx);
                }
                // The outcome is already known, and its marker is about to be logged.
                _ if has_intent => return,
                _ if cx.local.replica.txns.is_finished_in_log(txn) => {
                    return cx.confirm_commit(txn, primary);
                }
                // This log has no record of the commit, but a later leader may have the intent.
                // Only committing an entry proves that there is none.
                _ => {}
            }
        }
        self.propose(Mutation::Decide(txn, decision), Completion::Decide(decide), cx);
    }

    /// Casts this partition's direct vote, if the intent uses direct votes.
    pub(super) fn cast_vote<M: StateMachine>(
        &mut self,
        txn: TxnId,
        has_unsent_replies: bool,
        local: &LocalReplica<M>,
    ) {
        let intent = local.replica.txns.intents().get(&txn);
        if let Some(intent) = intent.filter(|intent| intent.is_direct && self.locks.has_intent(txn))
        {
            self.exchange.cast(txn, local.id, &intent.participants, has_unsent_replies);
        }
    }

    pub(super) fn on_votes<M: StateMachine>(
        &mut self,
        txns: &[TxnId],
        from: PartitionId,
        cx: &mut CommitContext<'_, M>,
    ) {
        self.exchange.receive(txns, from, &self.locks);
        self.commit_unanimous(cx);
    }

    /// Sends the queued direct votes, and commits the attempts that now have all votes.
    #[inline]
    pub(super) fn send_votes<M: StateMachine>(&mut self, cx: &mut CommitContext<'_, M>) {
        if self.exchange.has_unsent() {
            self.exchange.send(cx.local.id, cx.effects);
            self.commit_unanimous(cx);
        }
    }

    fn commit_unanimous<M: StateMachine>(&mut self, cx: &mut CommitContext<'_, M>) {
        let mut unanimous = std::mem::take(&mut self.exchange.unanimous);
        cx.local.replica.prefetch_intents(unanimous.iter().copied());
        for txn in unanimous.drain(..) {
            if self.is_in_doubt(txn, cx.local) {
                self.act_on_outcome(txn, Decision::Commit, false, cx);
            }
        }
        self.exchange.unanimous = unanimous;
    }

    /// Acts on an intent's outcome immediately: applies a commit, queues the marker and releases
    /// the locks. If the outcome `is_recovered`, the Coordinator may have missed the vote and its
    /// replies.
    pub(super) fn act_on_outcome<M: StateMachine>(
        &mut self,
        txn: TxnId,
        decision: Decision,
        is_recovered: bool,
        cx: &mut CommitContext<'_, M>,
    ) {
        let may_lack_replies = is_recovered && self.is_in_doubt(txn, cx.local);
        match (decision, self.exchange.close(txn) || may_lack_replies) {
            (Decision::Commit, true) => {
                let replies = cx.local.replica.apply_and_reply(txn, txn.node != cx.local.node);
                cx.vote(txn, Some(replies));
            }
            (Decision::Commit, false) => cx.local.replica.apply_early(txn),
            (Decision::Abort, _) => {}
        }
        cx.queue_marker(txn, decision);
        self.polls.remove(&txn);
        self.release(txn, cx);
    }

    /// Releases the locks and queued request of a finished attempt. Votes no if this drops a
    /// waiting prepare, because the Coordinator may still be waiting for that vote.
    pub(super) fn release_finished<M: StateMachine>(
        &mut self,
        txn: TxnId,
        cx: &mut CommitContext<'_, M>,
    ) {
        match self.has_waiting_prepare(txn) {
            true => self.vote_against(txn, cx),
            false => self.release(txn, cx),
        }
    }

    /// Proposes a decision for a transaction. The first decision in the log wins.
    pub(super) fn propose_decision<M: StateMachine>(
        &mut self,
        txn: TxnId,
        decision: Decision,
        cx: &mut CommitContext<'_, M>,
    ) {
        let (primary, deciding) = (cx.local.id, false);
        let completion =
            Completion::Decide(Decide { txn, decision, primary, deciding, is_recovered: true });
        self.propose(Mutation::Decide(txn, decision), completion, cx);
    }

    pub(super) fn on_resolve<M: StateMachine>(
        &mut self,
        txn: TxnId,
        requester: PartitionId,
        primary_incarnation: Incarnation,
        cx: &mut CommitContext<'_, M>,
    ) {
        if self.is_in_doubt(txn, cx.local) {
            // Ticks retry a poll in progress, so further queries need not start another.
            if !self.polls.contains_key(&txn) {
                self.poll(txn, cx);
            }
            return;
        }
        let known = cx.local.replica.txns.txn_status(txn).is_some();
        // An in-memory partition has a log while it moves.
        let is_in_memory =
            !cx.local.kind.has_log() || primary_incarnation != Incarnation::REPLICATED;
        if !known && is_in_memory && primary_incarnation != cx.local.incarnation {
            cx.send(requester, ToPartition::Lost { txn });
            return;
        }
        let completion = Completion::SendDecision { txn, requester };
        self.propose(Mutation::Decide(txn, Decision::Abort), completion, cx);
    }

    /// Answers a participant that queries a transaction's outcome because the primary has lost its
    /// state.
    ///
    /// The requester aborts if no answer reports a commit, so the answer must stay true. If the
    /// transaction has not prepared here, it is aborted first, which blocks a late prepare. If it
    /// is still in doubt here, "undecided" is sent only once no commit can arrive from the primary
    /// or the Coordinator. Until then there is no answer, and the requester retries.
    pub(super) fn on_status_query<M: StateMachine>(
        &mut self,
        txn: TxnId,
        requester: PartitionId,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        let status = if cx.local.replica.txns.outcomes().contains(txn) {
            TxnStatus::Committed
        } else if cx.local.replica.txns.intents().contains_key(&txn) {
            if !self.status_queries.no_outcome_can_arrive(txn, liveness, cx) {
                return;
            }
            TxnStatus::Undecided
        } else {
            match cx.local.replica.txns.outcome_of(txn) {
                Some(decision) => decision.into(),
                None => {
                    let completion = Completion::SendStatus { txn, requester };
                    self.propose(Mutation::Decide(txn, Decision::Abort), completion, cx);
                    return;
                }
            }
        };
        cx.send_status(txn, requester, status);
    }

    /// Records the answer of a participant, or of the Coordinator if `from` is `None`, and decides
    /// the transaction if that suffices.
    pub(super) fn on_status<M: StateMachine>(
        &mut self,
        txn: TxnId,
        from: Option<PartitionId>,
        status: TxnStatus,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        self.status_queries.record(txn, from, status);
        if let Some(decision) = self.status_queries.conclude(txn, liveness, cx.local) {
            self.propose_decision(txn, decision, cx);
        }
    }

    /// Handles a participant's confirmation of commits that are retained here, or will be once
    /// their markers are applied.
    pub(super) fn on_applied<M: StateMachine>(
        &mut self,
        watermarks: Vec<TxnId>,
        mut txns: Vec<TxnId>,
        from: PartitionId,
        cx: &mut CommitContext<'_, M>,
    ) {
        if !watermarks.is_empty() {
            self.propose(Mutation::Watermarks(watermarks, from), Completion::Nothing, cx);
        }
        let is_open = |txn: &TxnId| {
            cx.local.replica.txns.outcomes().awaits(*txn, from)
                || cx
                    .local
                    .replica
                    .txns
                    .intents()
                    .get(txn)
                    .is_some_and(|intent| intent.is_applied())
        };
        txns.retain(is_open);
        if !txns.is_empty() {
            self.propose(Mutation::Applied(txns, from), Completion::Nothing, cx);
        }
    }
}
