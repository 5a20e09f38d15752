//! The commit protocol for participants and primaries: message dispatch, proposals, and the actions
//! that follow an applied proposal.

mod exchange;
mod interactive;
mod outcomes;
mod polls;
mod sent_replies;
mod timeouts;
mod votes;

pub(super) use self::exchange::VoteExchange;
pub(super) use self::sent_replies::SentReplies;

use super::{Liveness, Partition, PartitionEffect};
use crate::proposals::Completion;
use crate::replica::{Applied, Mutation};
use quorate_base::ids::Term;
use quorate_base::ids::{Now, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_consensus::ReadIndexTicket;
use quorate_txn::protocol::{Decide, Decision, Lock, Prepare, Ticket, ToPartition, TxnStatus};

/// A request that waits for earlier proposals to be applied, or for confirmation of leadership.
#[derive(Debug)]
pub(super) enum Deferred {
    /// A `Lock` that holds its locks. It is granted once the given number of proposed mutations is
    /// applied, so that its reads and key snapshots reflect them.
    Grant(Box<Lock>, u64),
    /// A `Prepare` that holds its locks. Its watched keys can be checked, and the values of a group
    /// commit measured, once the given number of mutations is applied.
    Prepare(Box<Prepare>, u64),
    /// A check that unlogged locks are still held. Only a confirmed leader may answer it: one that
    /// has a lease, or that a quorum has confirmed after the check arrived.
    Confirm(TxnId, Term, ReadIndexTicket),
}

impl Deferred {
    pub(super) fn txn(&self) -> TxnId {
        match self {
            Deferred::Grant(lock, _) => lock.txn,
            Deferred::Prepare(prepare, _) => prepare.txn,
            Deferred::Confirm(txn, ..) => *txn,
        }
    }
}

impl<M: StateMachine> Partition<M> {
    /// Handles one commit protocol message. `ticket` is consumed if the request has to wait for
    /// locks.
    pub fn handle(
        &mut self,
        message: ToPartition,
        ticket: Ticket,
        now: Now,
        liveness: &Liveness,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if !self.is_led_here() && !matches!(message, ToPartition::FollowerRead(_)) {
            return self.reject_not_leader(&message, effects);
        }
        let begins = match &message {
            ToPartition::Lock(lock) => Some(lock.txn),
            ToPartition::Prepare(prepare) => Some(prepare.txn),
            _ => None,
        };
        // Reject requests from a suspected node. Had they arrived before the suspicion, their locks
        // would have been released.
        if let Some(txn) = begins.filter(|txn| liveness.suspected.contains(&txn.node)) {
            return self.refuse(txn, effects);
        }
        match message {
            ToPartition::Lock(lock) => self.on_lock(lock, ticket, now, effects),
            ToPartition::Extend(lock, term) => self.on_extend((lock, term), ticket, now, effects),
            ToPartition::FollowerRead(follower_read) => {
                self.follower_reads.push((*follower_read, now.mono))
            }
            ToPartition::Busy { txn } => self.on_busy(txn),
            ToPartition::Prepare(prepare) => {
                self.operations += 1;
                self.on_prepare(prepare, ticket, now, effects)
            }
            ToPartition::Decide(decide) => self.on_decide(decide, now, effects),
            ToPartition::Confirm { txn, term } => self.on_confirm(txn, term, now, effects),
            ToPartition::Poll { txn, requester } => self.on_poll(txn, requester, now, effects),
            ToPartition::Polled { txn, from, status } => {
                self.on_polled(txn, from, status, now, effects)
            }
            ToPartition::Resolve { txn, requester, primary_incarnation } => {
                self.on_resolve(txn, requester, primary_incarnation, now, effects);
            }
            ToPartition::Lost { txn } => {
                if self.replica.intents().contains_key(&txn) {
                    self.query_status(txn, liveness, effects);
                }
            }
            ToPartition::QueryStatus { txn, requester } => {
                self.on_status_query(txn, requester, now, liveness, effects);
            }
            ToPartition::Status { txn, from, status } => {
                self.on_status(txn, Some(from), status, now, liveness, effects);
            }
            ToPartition::CoordinatorStatus { txn, status } => {
                let unlogged = self.held.get(&txn).is_some_and(|held| held.unlogged.is_some());
                if unlogged && status != TxnStatus::Undecided {
                    self.release(txn, effects);
                }
                self.on_status(txn, None, status, now, liveness, effects);
            }
            ToPartition::Applied { watermarks, txns, from } => {
                self.on_applied(watermarks, txns, from, now, effects)
            }
            ToPartition::Votes { txns, from } => self.on_votes(&txns, from, effects),
        }
    }

    /// Rejects a message that was meant for the leader. Only Coordinators get a reply; participants
    /// and primaries retry on their own.
    fn reject_not_leader(&self, message: &ToPartition, effects: &mut Vec<PartitionEffect>) {
        match message {
            ToPartition::Lock(lock) | ToPartition::Extend(lock, _) => {
                self.refuse(lock.txn, effects)
            }
            ToPartition::Prepare(prepare) => self.refuse(prepare.txn, effects),
            ToPartition::Confirm { txn, .. }
            | ToPartition::Decide(Decide { txn, deciding: true, .. }) => {
                self.refuse(*txn, effects);
            }
            // This node may have logged the prepare while it was leader, so it must not report a
            // rejection.
            ToPartition::Poll { txn, requester: None } => {
                match enabled(Rule::RefusalsAnswerThePrepare) {
                    true => self.send_pending(*txn, effects),
                    false => self.refuse(*txn, effects),
                }
            }
            _ => {}
        }
    }

    /// Continues a request once all current proposals are applied, or immediately if they already
    /// are.
    fn when_applied<T>(
        &mut self,
        defer: fn(T, u64) -> Deferred,
        message: T,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let fence = self.pipeline.as_ref().map_or(0, |pipeline| pipeline.proposed());
        let deferred = defer(message, fence);
        match self.pipeline.as_ref().is_some_and(|pipeline| !pipeline.has_resolved(fence)) {
            true if enabled(Rule::GrantsWaitForProposed) => self.deferred.push(deferred),
            _ => self.proceed(deferred, now, effects),
        }
    }

    fn proceed(&mut self, deferred: Deferred, now: Now, effects: &mut Vec<PartitionEffect>) {
        // The transaction may have been aborted while it waited.
        match deferred {
            Deferred::Grant(lock, _) => {
                let held = self.held.get(&lock.txn);
                if held.is_some_and(|held| held.unlogged == Some(self.term)) {
                    self.grant(lock, now, effects);
                }
            }
            Deferred::Prepare(prepare, _) => {
                if self.held.contains_key(&prepare.txn) {
                    self.log_intent(prepare, now, effects);
                }
            }
            Deferred::Confirm(txn, term, _) => self.confirm(txn, term, effects),
        }
    }

    /// Resumes the deferred requests that are now ready.
    pub(super) fn run_deferred(&mut self, now: Now, effects: &mut Vec<PartitionEffect>) {
        if self.deferred.is_empty() {
            return;
        }
        for deferred in std::mem::take(&mut self.deferred) {
            let ready = self.pipeline.as_mut().is_none_or(|pipeline| match &deferred {
                Deferred::Grant(_, fence) | Deferred::Prepare(_, fence) => {
                    pipeline.has_resolved(*fence)
                }
                Deferred::Confirm(_, _, requested) => pipeline.is_confirmed(*requested),
            });
            match ready {
                true => self.proceed(deferred, now, effects),
                false => self.deferred.push(deferred),
            }
        }
    }

    /// Proposes a mutation, or applies it immediately in an in-memory partition. `completion` runs
    /// after the mutation is applied.
    pub(super) fn propose(
        &mut self,
        mutation: Mutation<'_>,
        completion: Completion,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let synced = self.must_sync(&mutation);
        match &mut self.pipeline {
            Some(pipeline) => {
                if synced {
                    pipeline.sync();
                }
                pipeline.propose(mutation, completion);
            }
            None => {
                let timestamp = self.timestamp(now);
                let applied = self.replica.apply(mutation, timestamp, &mut Vec::new());
                self.run_completion(completion, applied, effects);
            }
        }
    }

    /// Returns whether a mutation belongs to a transaction that must survive a power failure. A
    /// decision on an unknown transaction is assumed to.
    fn must_sync(&self, mutation: &Mutation<'_>) -> bool {
        match mutation {
            Mutation::Prepare(prepare, _) => prepare.synced,
            Mutation::Decide(txn, _) => {
                self.replica.intents().get(txn).is_none_or(|intent| intent.synced)
            }
            _ => false,
        }
    }

    /// Runs the completion of an applied mutation.
    pub(super) fn run_completion(
        &mut self,
        completion: Completion,
        applied: Applied,
        effects: &mut Vec<PartitionEffect>,
    ) {
        match completion {
            // A waiting grant is in `deferred` and resumes once all of its mutations are applied.
            Completion::Nothing | Completion::Reply(_) | Completion::Grant(_) => {}
            Completion::Vote(txn) => match applied {
                Applied::Voted(replies) => {
                    self.vote(txn, Some(replies), effects);
                    self.cast_vote(txn, false);
                }
                Applied::Prepared => self.cast_vote(txn, true),
                Applied::ReplyTooLarge => self.report_cost_limit(txn, effects),
                _ => self.vote_against(txn, effects),
            },
            Completion::Decide(decide) => {
                let Some(decision) = self.finish_if_decided(decide.txn, applied, effects) else {
                    return;
                };
                if decide.deciding {
                    self.send_decided(decide.txn, decision, effects);
                } else if decide.decision == Decision::Commit {
                    self.confirm_commit(decide.txn, decide.primary, effects);
                }
            }
            // If a vote reached the log first, there is no decision yet, and the participant
            // retries.
            Completion::SendDecision { txn, requester } => {
                let Some(decided) = self.finish_if_decided(txn, applied, effects) else { return };
                self.send_decision(txn, decided, requester, effects);
            }
            Completion::Poll { txn, requester } => {
                let decided = self.finish_if_decided(txn, applied, effects).map(TxnStatus::from);
                let Some(status) = decided.or(self.replica.txn_status(txn)) else { return };
                self.answer_poll(txn, requester, status, effects);
            }
            Completion::SendStatus { txn, requester } => {
                let Some(decided) = self.finish_if_decided(txn, applied, effects) else { return };
                self.send_status(txn, requester, decided.into(), effects);
            }
        }
    }
}
