//! Direct votes. The leaders of a small transaction send their votes to each other, and each
//! commits once it has all votes. This avoids a round trip through the Coordinator, during which
//! the keys would stay locked.
//!
//! A vote reports a committed log record, so it is valid regardless of when it arrives or which
//! leader sent it. A lost or discarded vote only causes delay: votes are resent, and the primary
//! eventually polls.

use crate::{Partition, PartitionEffect};
use quorate_base::ids::{PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_txn::maps::TxnMap;
use quorate_txn::protocol::{Decision, Participants, ToPartition};

/// The maximum number of attempts whose direct votes are tracked. At the limit, incoming votes are
/// dropped unless their attempt holds locks here.
const TALLIES_MAX: usize = 1 << 14;

/// The votes received for one attempt.
#[derive(Debug, Default)]
struct VoteTally {
    voted: Participants,
    /// The number of votes required. Zero until this partition has voted.
    needed: usize,
    /// Whether the Coordinator lacks this partition's vote and waits for the replies that the
    /// commit produces.
    has_unsent_replies: bool,
    /// Whether a tick has already found this attempt neither holding nor waiting for locks here.
    /// The next such tick discards the tally.
    is_stray: bool,
}

impl VoteTally {
    /// Counts a vote and returns whether it completes the tally.
    fn count(&mut self, voter: PartitionId) -> bool {
        if self.voted.contains(&voter) {
            return false;
        }
        self.voted.push(voter);
        let spared = usize::from(!enabled(Rule::CommitNeedsAllVotes));
        self.needed > 0 && self.voted.len() + spared >= self.needed
    }
}

/// A leader's received and unsent direct votes.
#[derive(Debug, Default)]
pub(crate) struct VoteExchange {
    tallies: TxnMap<VoteTally>,
    /// This partition's unsent votes, each with its recipient.
    unsent: Vec<(PartitionId, TxnId)>,
    /// Attempts that have all their votes, to be applied together.
    unanimous: Vec<TxnId>,
}

impl VoteExchange {
    pub(crate) fn is_empty(&self) -> bool {
        self.tallies.is_empty()
    }

    /// Removes the tally of a finished attempt. Returns whether its Coordinator is waiting for
    /// replies.
    pub(super) fn close(&mut self, txn: TxnId) -> bool {
        self.tallies.remove(&txn).is_some_and(|tally| tally.has_unsent_replies)
    }
}

impl<M: StateMachine> Partition<M> {
    /// Counts this partition's own vote and queues it for the other leaders, if the intent uses
    /// direct votes. `has_unsent_replies` means that the Coordinator must be sent the replies at
    /// commit. May be called again to resend the vote.
    pub(crate) fn cast_vote(&mut self, txn: TxnId, has_unsent_replies: bool) {
        let intent = self.replica.intents().get(&txn).filter(|intent| intent.is_direct);
        let Some(intent) = intent.filter(|_| self.has_proposed_intent(txn)) else { return };
        let others = intent.participants.iter().filter(|id| **id != self.id);
        self.exchange.unsent.extend(others.map(|id| (*id, txn)));
        let tally = self.exchange.tallies.get_or_insert_with(txn, VoteTally::default);
        tally.needed = intent.participants.len();
        tally.has_unsent_replies |= has_unsent_replies;
        if tally.count(self.id) {
            self.exchange.unanimous.push(txn);
        }
    }

    pub(super) fn on_votes(
        &mut self,
        txns: &[TxnId],
        from: PartitionId,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let VoteExchange { tallies, unanimous, .. } = &mut self.exchange;
        for txn in txns {
            let has_room = tallies.len() < TALLIES_MAX || self.held.contains_key(txn);
            if has_room && tallies.get_or_insert_with(*txn, VoteTally::default).count(from) {
                unanimous.push(*txn);
            }
        }
        self.commit_unanimous(effects);
    }

    /// Sends the queued votes in one message per recipient, and commits the attempts that now have
    /// all votes.
    #[inline]
    pub(crate) fn send_votes(&mut self, effects: &mut Vec<PartitionEffect>) {
        let unsent = &mut self.exchange.unsent;
        if unsent.is_empty() {
            return;
        }
        unsent.sort_by_key(|(to, _)| *to);
        for votes in unsent.chunk_by(|one, other| one.0 == other.0) {
            let txns = votes.iter().map(|(_, txn)| *txn).collect();
            let message = ToPartition::Votes { txns, from: self.id };
            effects.push(PartitionEffect::Partition(votes[0].0, message));
        }
        unsent.clear();
        self.commit_unanimous(effects);
    }

    fn commit_unanimous(&mut self, effects: &mut Vec<PartitionEffect>) {
        let mut unanimous = std::mem::take(&mut self.exchange.unanimous);
        self.replica.prefetch_intents(unanimous.iter().copied());
        for txn in unanimous.drain(..) {
            if self.is_in_doubt(txn) {
                self.act_on_outcome(txn, Decision::Commit, effects);
            }
        }
        self.exchange.unanimous = unanimous;
    }

    /// Discards a tally on the second tick that finds its attempt neither holding nor waiting for
    /// locks here.
    pub(super) fn discard_stray_votes(&mut self) {
        self.exchange.tallies.retain(|txn, tally| {
            let is_here = self.held.contains_key(txn) || self.tickets.contains_key(txn);
            is_here || !std::mem::replace(&mut tally.is_stray, true)
        });
    }
}
