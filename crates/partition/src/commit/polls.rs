//! Polling for missing votes in two-phase commit. The Coordinator polls the voting partitions. If
//! it fails, one designated participant, the *primary*, does so.
//!
//! A transaction commits once all its voters have logged their prepares, so a timeout alone must
//! not abort it. Instead, a polled voter that has no prepare logs a rejection. Its first log record
//! about that attempt of the transaction is its vote, which no later leader can change.
//!
//! Suppose that partition 1 has prepared, and the prepare for partition 2 is delayed. Partition 1
//! polls partition 2, which logs a rejection, and the attempt aborts. Without that record, the late
//! prepare would commit an attempt that partition 1 has already aborted.

use super::{CommitContext, Deferred, Leader};
use crate::local::LocalReplica;
use crate::locks::WaitingRequest;
use crate::proposals::Completion;
use crate::replica::Mutation;
use quorate_base::ids::{PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{Decision, ToPartition, TxnStatus};

impl Leader {
    pub(super) fn on_poll<M: StateMachine>(
        &mut self,
        txn: TxnId,
        requester: Option<PartitionId>,
        cx: &mut CommitContext<'_, M>,
    ) {
        if let Some(status) = cx.local.replica.txns.txn_status(txn) {
            return cx.answer_poll(txn, requester, status);
        }
        if requester.is_none() && self.has_waiting_prepare(txn) {
            // This is the only copy of the prepare, so a wound can drop it without a log entry.
            return self.vote_against(txn, cx);
        }
        let is_proposed = self.locks.has_intent(txn);
        if !is_proposed && !enabled(Rule::RefusalIsLoggedBeforeSent) {
            return cx.answer_poll(txn, requester, TxnStatus::Aborted);
        }
        if requester.is_none() {
            cx.send_pending(txn);
        }
        // If the intent is already proposed, the Coordinator will receive the vote without a poll.
        if requester.is_some() || !is_proposed {
            let refusal = Mutation::Decide(txn, Decision::Abort);
            self.propose(refusal, Completion::Poll { txn, requester }, cx);
        }
    }

    /// Returns whether an attempt's prepare has arrived but has not been proposed yet.
    pub(super) fn has_waiting_prepare(&self, txn: TxnId) -> bool {
        let is_it = |one: &Deferred| matches!(one, Deferred::Prepare(..)) && one.txn() == txn;
        matches!(self.locks.waiting(txn), Some(WaitingRequest::Prepare(..)))
            || self.locks.held().contains_key(&txn) && self.deferred.iter().any(is_it)
    }

    /// Returns whether this partition has voted for an attempt and does not know its outcome.
    pub(super) fn is_in_doubt<M: StateMachine>(&self, txn: TxnId, local: &LocalReplica<M>) -> bool {
        let intent = local.replica.txns.intents().get(&txn);
        self.locks.has_intent(txn)
            && intent.is_some_and(|intent| intent.voters().contains(&local.id))
    }

    /// Polls the voters that have not replied yet, or commits the attempt if none remain. Called on
    /// a primary that is in doubt.
    pub(super) fn poll<M: StateMachine>(&mut self, txn: TxnId, cx: &mut CommitContext<'_, M>) {
        let Some(intent) = cx.local.replica.txns.intents().get(&txn) else {
            unreachable!("a primary that is in doubt has an intent")
        };
        let waiting = self.polls.entry(txn).or_insert_with(|| intent.query_targets(cx.local.id));
        if waiting.is_empty() {
            return self.resolve_as_committed(txn, cx);
        }
        let poll = ToPartition::Poll { txn, requester: Some(cx.local.id) };
        waiting.iter().for_each(|id| cx.send(*id, poll.clone()));
    }

    pub(super) fn on_polled<M: StateMachine>(
        &mut self,
        txn: TxnId,
        from: PartitionId,
        status: TxnStatus,
        cx: &mut CommitContext<'_, M>,
    ) {
        // The answer may arrive after the outcome is known, or at a later leader.
        let Some(waiting) = self.polls.get_mut(&txn) else { return };
        waiting.retain(|id| *id != from);
        match status {
            TxnStatus::Undecided if !waiting.is_empty() => {}
            TxnStatus::Undecided | TxnStatus::Committed => self.resolve_as_committed(txn, cx),
            TxnStatus::Aborted => self.resolve_as_aborted(txn, cx),
        }
    }

    fn resolve_as_committed<M: StateMachine>(&mut self, txn: TxnId, cx: &mut CommitContext<'_, M>) {
        let Some(intent) = cx.local.replica.txns.intents().get(&txn) else { return };
        let own = cx.local.id;
        for participant in intent.participants.clone().into_iter().filter(|id| *id != own) {
            cx.send_decision(txn, Decision::Commit, participant);
        }
        self.act_on_outcome(txn, Decision::Commit, true, cx);
    }

    /// Aborts an attempt that a voter has rejected.
    ///
    /// The rejection can mislead a primary that has been deposed without knowing it. Its successor
    /// may have committed the attempt. The voter then discards its record of the commit, and
    /// rejects this leader's poll as if it had never prepared.
    ///
    /// The other participants are therefore sent the abort only after this leader has committed
    /// another log entry, which proves that it has no such successor.
    fn resolve_as_aborted<M: StateMachine>(&mut self, txn: TxnId, cx: &mut CommitContext<'_, M>) {
        let Some(intent) = cx.local.replica.txns.intents().get(&txn) else { return };
        let mut others = intent.participants.clone();
        others.retain(|id| *id != cx.local.id);
        self.act_on_outcome(txn, Decision::Abort, true, cx);
        for requester in others {
            self.propose(
                Mutation::Decide(txn, Decision::Abort),
                Completion::SendDecision { txn, requester },
                cx,
            );
        }
    }
}
