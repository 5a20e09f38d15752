//! The one-round commit: a transaction attempt is committed once every *voter* has logged its
//! prepare. Normally, all participating partitions are voters.
//!
//! The commit waits for no decision record, as in Cornus (Guo et al., VLDB 2022) and Paxos Commit
//! (Gray and Lamport 2006). The Coordinator only learns the outcome, and if it fails, a designated
//! participant collects the votes instead.
//!
//! After sending the prepares, the Coordinator may therefore abort only if a voter reports that it
//! will never prepare. For example, partition 1 has voted for `MSET a 1 b 2`, and partition 2 is
//! silent. If only the response was lost, the attempt is committed, and an abort on timeout could
//! discard `a` while `b` is applied.
//!
//! The Coordinator *polls* partition 2 instead. A polled voter repeats its vote if it has logged
//! the prepare, and otherwise refuses the prepare permanently.

use super::{
    Awaiting, DECIDE_MAX_MS, PartReplies, Phase, Transactions, Txn, TxnEffect, VoterPrepares,
    in_order, received,
};
use crate::protocol::{Decision, Mode, ToPartition, TxnResult};
use quorate_base::ids::{Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::Replies;
use quorate_batch::machine::{StateMachine, constant_replies};
use quorate_batch::receipt::release_threshold;
use quorate_batch::refusal::Refusal;

/// The most transactions whose receipts wait for the watermark. It stops at one slow transaction, so
/// the receipts of later ones are released individually.
const LAG_MAX: usize = 256;

/// The interval between polls, in ms.
const POLL_INTERVAL_MS: u64 = 100;

/// The interval between polls after a wound, in ms. It is longer because no leader was lost, and
/// each poll makes a voter recompute a possibly expensive vote.
const WOUND_POLL_INTERVAL_MS: u64 = 1_000;

/// How long to wait for replies that have no receipt, once the attempt is known to be committed, in
/// ms. After a leadership transfer, the old leader's message may arrive later than the new leader's.
const REPLIES_WAIT_MS: u64 = 1_000;

/// The state of the vote on one attempt.
#[derive(Debug)]
pub(super) struct VoteState {
    waiting: Awaiting,
    replies: PartReplies,
    poll: Option<OpenPoll>,
    /// Whether the leaders also exchange and count the votes themselves.
    is_direct: bool,
}

/// The reason why the Coordinator polls for the missing votes.
#[derive(Clone, Copy, Debug)]
pub(super) enum PollReason {
    /// An older transaction is waiting for this one.
    Wound,
    /// This participant's leader was lost.
    Lost(PartitionId),
    /// The transaction has timed out, or is a slow group commit.
    Late,
}

/// A poll in progress. Times are on the Coordinator's timeout clock.
#[derive(Debug)]
struct OpenPoll {
    reason: PollReason,
    sent_ms: u64,
    /// The voters to which the prepare may still be in flight. The poll does not time out while one
    /// of them has a responsive leader.
    unreached: Awaiting,
    /// The time at which the outcome is reported as unknown.
    until: u64,
}

impl VoteState {
    /// Sends the prepares to the voters and opens the vote.
    pub(super) fn open(
        prepares: VoterPrepares,
        replies: PartReplies,
        effects: &mut Vec<TxnEffect>,
    ) -> VoteState {
        let waiting = prepares.iter().map(|(id, _)| *id).collect();
        let is_direct = prepares.iter().all(|(_, prepare)| prepare.is_direct);
        for (id, prepare) in prepares {
            effects.push(TxnEffect::Partition(id, ToPartition::Prepare(prepare)));
        }
        VoteState { waiting, replies, poll: None, is_direct }
    }

    fn poll(&mut self, txn: TxnId, reason: PollReason, waited: u64, effects: &mut Vec<TxnEffect>) {
        let (unreached, until) = (self.waiting.clone(), waited + DECIDE_MAX_MS);
        let poll = self.poll.get_or_insert(OpenPoll { reason, sent_ms: waited, unreached, until });
        (poll.reason, poll.sent_ms) = (reason, waited);
        for id in &self.waiting {
            effects.push(TxnEffect::Partition(*id, ToPartition::Poll { txn, requester: None }));
        }
    }
}

impl<M: StateMachine> Transactions<M> {
    fn vote_state(&mut self, id: TxnId) -> Option<&mut VoteState> {
        match &mut self.active.current(id)?.phase {
            Phase::Voting(votes) => Some(votes),
            _ => None,
        }
    }

    /// Records a vote in favour. With the last vote, the attempt is known to be committed.
    pub(super) fn count_vote(
        &mut self,
        id: TxnId,
        partition: PartitionId,
        replies: Replies,
        effects: &mut Vec<TxnEffect>,
    ) {
        let is_far_ahead = id.sequence.saturating_sub(self.done_below())
            > limit(LAG_MAX, 16) as u64
            && enabled(Rule::ReleasesOvertakeSlowTransactions);
        let Some(txn) = self.active.current(id) else { return };
        let Phase::Voting(votes) = &mut txn.phase else { return };
        if !received(&mut votes.waiting, partition) {
            return;
        }
        if txn.request.mode == Mode::Write {
            if replies.bytes.len() >= release_threshold() || is_far_ahead && !replies.is_empty() {
                effects.push(TxnEffect::Partition(partition, ToPartition::Received { txn: id }));
            }
            votes.replies.push((partition, replies));
        }
        if !votes.waiting.is_empty() {
            return;
        }
        let replies = in_order(&mut votes.replies);
        // A sole participant committed when it voted, and direct voters learn the outcome from each
        // other. But if the Coordinator had to poll, the leaders may be missing votes too.
        let is_known = txn.request.parts.len() == 1 || votes.is_direct && votes.poll.is_none();
        if !is_known {
            txn.broadcast_decision(Decision::Commit, effects);
        }
        self.done(id, replies, effects);
    }

    /// Aborts the attempt because a voter will never prepare. Whether and when it is retried
    /// depends on `cause`, which defaults to the reason for the poll.
    pub(super) fn on_refused(
        &mut self,
        id: TxnId,
        cause: Option<PollReason>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(votes) = self.vote_state(id) else { return };
        let cause = cause.or(votes.poll.as_ref().map(|poll| poll.reason));
        let waited = self.timeout_clock.advance(now.mono);
        let txn = self.active.txn(id.sequence);
        if let Some(refusal) = self.routes.fail_fast_reason(&txn.request) {
            return self.refuse(id.sequence, refusal, effects);
        }
        match cause {
            Some(PollReason::Lost(partition)) => {
                self.abort(id.sequence, effects);
                self.pause(id.sequence, partition, now);
            }
            _ if txn.deadline <= waited => self.refuse(id.sequence, Refusal::Locked, effects),
            Some(PollReason::Wound) => {
                self.counts.wounds += 1;
                self.abort(id.sequence, effects);
                self.attempt(id.sequence, now, effects);
            }
            Some(PollReason::Late) | None => self.fail(id, now, effects),
        }
    }

    /// Handles a polled voter's report that the attempt has committed. The missing votes are now
    /// needed only for their replies.
    pub(super) fn on_committed(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        let waited = self.timeout_clock.advance(now.mono);
        let Some(Txn { phase: Phase::Voting(votes), request, .. }) = self.active.current(id) else {
            return;
        };
        if let Some(poll) = &mut votes.poll {
            poll.unreached.clear();
            poll.until = poll.until.min(waited + REPLIES_WAIT_MS);
        }
        let known = request.parts.iter().filter_map(|(partition, part)| match request.mode {
            Mode::Write => Some((*partition, constant_replies::<M>(part.batch.iter())?)),
            _ => Some((*partition, Replies::default())),
        });
        for (partition, replies) in known.collect::<Vec<_>>() {
            self.count_vote(id, partition, replies, effects);
        }
    }

    pub(super) fn on_pending(&mut self, id: TxnId, partition: PartitionId) {
        if let Some(VoteState { poll: Some(poll), .. }) = self.vote_state(id) {
            received(&mut poll.unreached, partition);
        }
    }

    /// Polls the voters that have not responded, which forces each to vote or to refuse. If a poll
    /// is already open, it is resent only after the loss of a leader.
    pub(super) fn poll_voters(
        &mut self,
        id: TxnId,
        reason: PollReason,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let waited = self.timeout_clock.advance(now.mono);
        let Some(votes) = self.vote_state(id) else {
            unreachable!("only an attempt that awaits votes is polled")
        };
        // Many requests may wound the same attempt. Only a leader change justifies polling again at
        // once.
        if votes.poll.is_none() || matches!(reason, PollReason::Lost(_)) {
            votes.poll(id, reason, waited, effects);
        }
    }

    /// Polls late voters, and reports an unknown outcome if they do not respond in time.
    ///
    /// A client that gets an unknown outcome may read the keys to see whether its write happened. A
    /// prepare that is still in flight could commit the write after that read. The timeout
    /// therefore runs only while one of these holds for every missing voter:
    ///
    /// - It has acknowledged a poll. Polls arrive after the prepare, so none is still in flight.
    /// - Its leader is out of contact. A node rejects prepares from a node with which it has lost
    ///   contact.
    pub(super) fn tick_voting(&mut self, id: TxnId, waited: u64, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn_mut(id.sequence);
        let Phase::Voting(votes) = &mut txn.phase else {
            unreachable!("a poll does not end the vote")
        };
        let Some(poll) = &mut votes.poll else {
            if txn.deadline <= waited {
                votes.poll(id, PollReason::Late, waited, effects);
            }
            return;
        };
        let answers = |node| {
            self.routes.reachable.contains_key(&node) && !self.routes.suspected.contains(&node)
        };
        let may_arrive = |voter: &PartitionId| {
            votes.waiting.contains(voter)
                && self.routes.topology.leader(*voter).is_some_and(answers)
        };
        if poll.unreached.iter().any(may_arrive) {
            poll.until = waited + DECIDE_MAX_MS;
        }
        let again_ms = if matches!(poll.reason, PollReason::Wound) {
            WOUND_POLL_INTERVAL_MS
        } else {
            POLL_INTERVAL_MS
        };
        if poll.until <= waited {
            let missing = votes.waiting.first().copied().unwrap_or(txn.primary);
            self.finish(id.sequence, TxnResult::Unknown(Refusal::Unknown(missing)), effects);
        } else if poll.sent_ms + again_ms <= waited {
            let reason = poll.reason;
            votes.poll(id, reason, waited, effects);
        }
    }
}
