//! Direct votes in two-phase commit. With at most four participants, their leaders may send their
//! votes to each other, and each commits once it has all votes. This avoids a round trip through
//! the Coordinator, during which the keys would stay locked.
//!
//! A vote reports a committed log record, so it is valid regardless of when it arrives or which
//! leader sent it. A lost or discarded vote only causes delay: votes are resent, and one designated
//! participant, the *primary*, eventually requests the missing ones.

use crate::effect::PartitionEffect;
use crate::locks::Locks;
use quorate_base::ids::{PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_txn::maps::TxnMap;
use quorate_txn::protocol::{Participants, ToPartition};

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
pub(super) struct VoteExchange {
    tallies: TxnMap<VoteTally>,
    /// This partition's unsent votes, each with its recipient.
    unsent: Vec<(PartitionId, TxnId)>,
    /// Attempts that have all their votes, to be applied together.
    pub(super) unanimous: Vec<TxnId>,
}

impl VoteExchange {
    pub(super) fn is_empty(&self) -> bool {
        self.tallies.is_empty()
    }

    /// Removes the tally of a finished attempt. Returns whether its Coordinator is waiting for
    /// replies.
    pub(super) fn close(&mut self, txn: TxnId) -> bool {
        self.tallies.remove(&txn).is_some_and(|tally| tally.has_unsent_replies)
    }

    /// Counts the vote of the partition `own`, and queues it for the other participants.
    /// `has_unsent_replies` means that the Coordinator must be sent the replies at commit. May be
    /// called again to resend the vote.
    pub(super) fn cast(
        &mut self,
        txn: TxnId,
        own: PartitionId,
        participants: &[PartitionId],
        has_unsent_replies: bool,
    ) {
        self.unsent.extend(participants.iter().filter(|id| **id != own).map(|id| (*id, txn)));
        let tally = self.tallies.get_or_insert_with(txn, VoteTally::default);
        tally.needed = participants.len();
        tally.has_unsent_replies |= has_unsent_replies;
        if tally.count(own) {
            self.unanimous.push(txn);
        }
    }

    /// Counts another participant's votes.
    pub(super) fn receive(&mut self, txns: &[TxnId], from: PartitionId, locks: &Locks) {
        for txn in txns {
            let has_room = self.tallies.len() < TALLIES_MAX || locks.held().contains_key(txn);
            if has_room && self.tallies.get_or_insert_with(*txn, VoteTally::default).count(from) {
                self.unanimous.push(*txn);
            }
        }
    }

    #[inline]
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Sends the queued votes in one message per recipient.
    pub(super) fn send(&mut self, from: PartitionId, effects: &mut Vec<PartitionEffect>) {
        self.unsent.sort_by_key(|(to, _)| *to);
        for votes in self.unsent.chunk_by(|one, other| one.0 == other.0) {
            let txns = votes.iter().map(|(_, txn)| *txn).collect();
            effects.push(PartitionEffect::Partition(votes[0].0, ToPartition::Votes { txns, from }));
        }
        self.unsent.clear();
    }

    /// Discards a tally on the second tick that finds its attempt neither holding nor waiting for
    /// locks here.
    pub(super) fn discard_strays(&mut self, locks: &Locks) {
        self.tallies.retain(|txn, tally| {
            locks.contains(*txn) || !std::mem::replace(&mut tally.is_stray, true)
        });
    }
}
