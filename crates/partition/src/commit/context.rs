//! The parts of a partition that two-phase commit acts on, and the messages that it sends.
//!
//! Nothing here needs leader-only state, such as locks. A deposed leader can therefore still report
//! the results of the entries that it proposed.

use super::Confirmations;
use crate::effect::PartitionEffect;
use crate::local::LocalReplica;
use crate::proposals::Completion;
use crate::record::OutcomeMarker;
use crate::replica::Applied;
use quorate_base::ids::{Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_txn::protocol::{Decide, Decision, ToCoordinator, ToPartition, TxnStatus};

/// A partition without its leader's state, borrowed for one message, tick or ready cycle.
pub(crate) struct CommitContext<'a, M> {
    pub(crate) local: &'a mut LocalReplica<M>,
    pub(crate) confirmations: &'a mut Confirmations,
    pub(crate) now: Now,
    pub(crate) effects: &'a mut Vec<PartitionEffect>,
}

impl<M: StateMachine> CommitContext<'_, M> {
    /// Sends the result of an applied mutation to whoever waits for it.
    pub(crate) fn report(&mut self, completion: Completion, applied: Applied) {
        match (completion, applied) {
            (Completion::Vote(txn), Applied::Voted(replies)) => self.vote(txn, Some(replies)),
            (Completion::Vote(_), Applied::Prepared) => {}
            (Completion::Vote(txn), Applied::ReplyTooLarge) => self.report_cost_limit(txn),
            (Completion::Vote(txn), _) => self.vote(txn, None),
            (Completion::Decide(decide), Applied::Decided(decision)) => {
                if decide.deciding {
                    self.send_decided(decide.txn, decision);
                } else if decide.decision == Decision::Commit {
                    self.confirm_commit(decide.txn, decide.primary);
                }
            }
            (Completion::SendDecision { txn, requester }, Applied::Decided(decision)) => {
                self.send_decision(txn, decision, requester);
            }
            (Completion::SendStatus { txn, requester }, Applied::Decided(decision)) => {
                self.send_status(txn, requester, decision.into());
            }
            (Completion::Poll { txn, requester }, Applied::Decided(decision)) => {
                self.answer_poll(txn, requester, decision.into());
            }
            (Completion::Poll { txn, requester }, _) => {
                if let Some(status) = self.local.replica.txns.txn_status(txn) {
                    self.answer_poll(txn, requester, status);
                }
            }
            // If a vote reached the log before a decision, the requester retries. A deferred grant
            // resumes at the end of the ready cycle.
            _ => {}
        }
    }

    /// Rejects a message that was meant for the leader. Only Coordinators get a reply; participants
    /// and primaries retry on their own.
    pub(crate) fn reject_not_leader(&mut self, message: &ToPartition) {
        match message {
            ToPartition::Lock(lock) | ToPartition::Extend(lock, _) => self.refuse(lock.txn),
            ToPartition::Prepare(prepare) => self.refuse(prepare.txn),
            ToPartition::Confirm { txn, .. }
            | ToPartition::Decide(Decide { txn, deciding: true, .. }) => {
                self.refuse(*txn);
            }
            // This node may have logged the prepare while it was leader, so it must not report a
            // rejection.
            ToPartition::Poll { txn, requester: None } => {
                match enabled(Rule::RefusalsAnswerThePrepare) {
                    true => self.send_pending(*txn),
                    false => self.refuse(*txn),
                }
            }
            _ => {}
        }
    }

    /// Queues an outcome marker, which is logged before any later proposal.
    pub(super) fn queue_marker(&mut self, txn: TxnId, decision: Decision) {
        // Without a log, the outcome has no other replica to reach.
        let Some(pipeline) = self.local.kind.pipeline_mut() else { return };
        // Only commits need a sync. A lost abort is rediscovered, but other participants discard a
        // commit once it is confirmed.
        let committed =
            self.local.replica.txns.intents().get(&txn).filter(|_| decision == Decision::Commit);
        let synced = committed.is_some_and(|intent| intent.synced);
        let confirm_to =
            committed.map(|intent| intent.query_targets(self.local.id)).unwrap_or_default();
        let receipt = committed.map(|intent| intent.receipt.clone()).unwrap_or_default();
        pipeline.queue_marker(OutcomeMarker { txn, decision, synced, confirm_to, receipt });
        if committed.is_some_and(|intent| !intent.notifications.is_empty()) {
            pipeline.hasten_markers();
        }
    }

    /// Confirms to the partition `to` that a commit is logged here.
    pub(crate) fn confirm_commit(&mut self, txn: TxnId, to: PartitionId) {
        self.confirmations.push(txn, to, self.local, self.effects);
    }

    /// Rejects a request, so that its Coordinator retries.
    pub(crate) fn refuse(&mut self, txn: TxnId) {
        self.effects.push(PartitionEffect::refusal(txn, self.local.id));
    }

    pub(super) fn vote(&mut self, txn: TxnId, vote: Option<Replies>) {
        let voted =
            ToCoordinator::Voted { txn, partition: self.local.id, time: self.local.lamport, vote };
        self.reply(txn, voted);
    }

    /// Notifies the Coordinator that the transaction exceeds a cost limit. The Coordinator then
    /// aborts it.
    pub(super) fn report_cost_limit(&mut self, txn: TxnId) {
        self.reply(txn, ToCoordinator::Rejected { txn, refusal: Refusal::CostLimit });
    }

    pub(super) fn send_pending(&mut self, txn: TxnId) {
        let pending = ToCoordinator::Pending { txn, partition: self.local.id };
        self.reply(txn, pending);
    }

    pub(super) fn answer_poll(
        &mut self,
        txn: TxnId,
        requester: Option<PartitionId>,
        status: TxnStatus,
    ) {
        match (requester, status) {
            (Some(primary), _) => {
                let polled = ToPartition::Polled { txn, from: self.local.id, status };
                self.send(primary, polled);
            }
            (None, TxnStatus::Undecided) => {
                let replies = self.local.replica.replies_of(txn);
                self.vote(txn, Some(replies));
            }
            (None, TxnStatus::Committed) => match self.local.replica.committed_replies(txn) {
                Some(replies) => self.vote(txn, Some(replies)),
                None => self.send_decided(txn, Decision::Commit),
            },
            (None, TxnStatus::Aborted) => self.send_decided(txn, Decision::Abort),
        }
    }

    fn send_decided(&mut self, txn: TxnId, decision: Decision) {
        let decided = ToCoordinator::Decided { txn, decision };
        self.reply(txn, decided);
    }

    pub(super) fn send_decision(
        &mut self,
        txn: TxnId,
        decision: Decision,
        participant: PartitionId,
    ) {
        let decide =
            Decide { txn, decision, primary: self.local.id, deciding: false, is_recovered: true };
        self.send(participant, ToPartition::Decide(decide));
    }

    pub(super) fn send_status(&mut self, txn: TxnId, requester: PartitionId, status: TxnStatus) {
        let answer = ToPartition::Status { txn, from: Some(self.local.id), status };
        self.send(requester, answer);
    }

    /// Sends a message to a transaction's Coordinator.
    pub(super) fn reply(&mut self, txn: TxnId, message: ToCoordinator) {
        self.effects.push(PartitionEffect::Coordinator(txn.node, message));
    }

    /// Sends a message to the leader of a partition.
    pub(super) fn send(&mut self, to: PartitionId, message: ToPartition) {
        self.effects.push(PartitionEffect::Partition(to, message));
    }
}
