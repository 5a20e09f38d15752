//! Polling for missing votes. The Coordinator polls the voters, or the primary does so in its
//! place.
//!
//! A voter's first log record about an attempt is its permanent vote: either the prepare, or a
//! rejection that a poll caused it to log. Every poll therefore reaches the same outcome, at any
//! time and under any leader.

use super::Deferred;
use crate::proposals::Completion;
use crate::replica::Mutation;
use crate::{Partition, PartitionEffect, WaitingRequest};
use quorate_base::ids::{Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{Decision, ToCoordinator, ToPartition, TxnStatus};

impl<M: StateMachine> Partition<M> {
    pub(super) fn on_poll(
        &mut self,
        txn: TxnId,
        requester: Option<PartitionId>,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if let Some(status) = self.replica.txn_status(txn) {
            return self.answer_poll(txn, requester, status, effects);
        }
        if requester.is_none() && self.has_waiting_prepare(txn) {
            // This is the only copy of the prepare, so a wound can drop it without a log entry.
            return self.vote_against(txn, effects);
        }
        let is_proposed = self.has_proposed_intent(txn);
        if !is_proposed && !enabled(Rule::RefusalIsLoggedBeforeSent) {
            return self.answer_poll(txn, requester, TxnStatus::Aborted, effects);
        }
        if requester.is_none() {
            self.send_pending(txn, effects);
        }
        // If the intent is already proposed, the Coordinator will receive the vote without a poll.
        if requester.is_some() || !is_proposed {
            let refusal = Mutation::Decide(txn, Decision::Abort);
            self.propose(refusal, Completion::Poll { txn, requester }, now, effects);
        }
    }

    /// Returns whether an attempt's prepare has arrived but has not been proposed yet.
    pub(super) fn has_waiting_prepare(&self, txn: TxnId) -> bool {
        let queued = self.tickets.get(&txn).and_then(|ticket| self.queued.get(ticket));
        let is_it = |one: &Deferred| matches!(one, Deferred::Prepare(..)) && one.txn() == txn;
        queued.is_some_and(|queued| matches!(queued.waiting, WaitingRequest::Prepare(..)))
            || self.held.contains_key(&txn) && self.deferred.iter().any(is_it)
    }

    pub(super) fn send_pending(&self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        let pending = ToCoordinator::Pending { txn, partition: self.id };
        effects.push(PartitionEffect::Coordinator(txn.node, pending));
    }

    pub(super) fn answer_poll(
        &mut self,
        txn: TxnId,
        requester: Option<PartitionId>,
        status: TxnStatus,
        effects: &mut Vec<PartitionEffect>,
    ) {
        match (requester, status) {
            (Some(primary), _) => {
                let polled = ToPartition::Polled { txn, from: self.id, status };
                effects.push(PartitionEffect::Partition(primary, polled));
            }
            (None, TxnStatus::Undecided) => {
                let replies = self.replica.replies_of(txn);
                self.vote(txn, Some(replies), effects);
            }
            (None, TxnStatus::Committed) => match self.sent_replies.get(txn) {
                Some(replies) => self.vote(txn, Some(replies), effects),
                None => self.send_decided(txn, Decision::Commit, effects),
            },
            (None, TxnStatus::Aborted) => self.send_decided(txn, Decision::Abort, effects),
        }
    }

    /// Returns whether this partition has voted for an attempt and does not know its outcome.
    pub(super) fn is_in_doubt(&self, txn: TxnId) -> bool {
        let intent = self.replica.intents().get(&txn);
        self.has_proposed_intent(txn)
            && intent.is_some_and(|intent| intent.voters().contains(&self.id))
    }

    /// Polls the voters that have not replied yet, or commits the attempt if none remain. Called on
    /// a primary that is in doubt.
    pub(super) fn poll(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        let Some(intent) = self.replica.intents().get(&txn) else { return };
        let waiting = self.polls.entry(txn).or_insert_with(|| intent.query_targets(self.id));
        if waiting.is_empty() {
            return self.resolve_as_committed(txn, effects);
        }
        let poll = ToPartition::Poll { txn, requester: Some(self.id) };
        effects.extend(waiting.iter().map(|id| PartitionEffect::Partition(*id, poll.clone())));
    }

    pub(super) fn on_polled(
        &mut self,
        txn: TxnId,
        from: PartitionId,
        status: TxnStatus,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Some(waiting) = self.polls.get_mut(&txn) else { return };
        waiting.retain(|id| *id != from);
        match status {
            TxnStatus::Undecided if !waiting.is_empty() => {}
            TxnStatus::Undecided | TxnStatus::Committed => self.resolve_as_committed(txn, effects),
            TxnStatus::Aborted => self.resolve_as_aborted(txn, now, effects),
        }
    }

    fn resolve_as_committed(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        let Some(intent) = self.replica.intents().get(&txn) else { return };
        for participant in intent.participants.iter().filter(|id| **id != self.id) {
            self.send_decision(txn, Decision::Commit, *participant, effects);
        }
        self.act_on_outcome(txn, Decision::Commit, effects);
    }

    /// Aborts an attempt that a voter has rejected.
    ///
    /// A voter also rejects an attempt that it committed and then discarded, after a later leader
    /// of the primary confirmed the commit. The abort is therefore sent to the other participants
    /// only after a log entry commits, which proves that no such leader exists.
    fn resolve_as_aborted(&mut self, txn: TxnId, now: Now, effects: &mut Vec<PartitionEffect>) {
        let Some(intent) = self.replica.intents().get(&txn) else { return };
        let mut others = intent.participants.clone();
        others.retain(|id| *id != self.id);
        self.act_on_outcome(txn, Decision::Abort, effects);
        for requester in others {
            self.propose(
                Mutation::Decide(txn, Decision::Abort),
                Completion::SendDecision { txn, requester },
                now,
                effects,
            );
        }
    }
}
