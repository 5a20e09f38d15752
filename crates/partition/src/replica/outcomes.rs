//! Commits that are retained because other participants may still query them.
//!
//! A transaction attempt of which there is no record counts as aborted. A commit must therefore
//! stay until each participant that may query it has confirmed that its own log has the commit.
//!
//! A participant confirms many commits at once with a *low watermark*. If partition 2 reports 40
//! for a Coordinator, it has no unresolved prepare of that Coordinator numbered below 40, and never
//! will. Commits are queued by Coordinator and participant, so this removes the front of one queue.

use quorate_base::ids::{CoordinatorId, Millis, PartitionId, TxnId};
use quorate_txn::maps::SortedQueue;
use quorate_txn::protocol::Participants;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A retained commit, in the form that a snapshot stores.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The participants that have not confirmed the commit.
    pub unconfirmed: Participants,
    /// The timestamp at which the commit was logged.
    pub since: Millis,
}

type CommitQueue = SortedQueue<TxnId, Millis>;

/// The commits that are retained until the participants that may query them confirm that they have
/// logged them. They are queued by Coordinator and unconfirmed participant, and empty queues
/// are removed.
#[derive(Debug, Default)]
pub struct Outcomes(BTreeMap<(CoordinatorId, PartitionId), CommitQueue>);

impl Outcomes {
    /// Returns the number of missing confirmations. A commit counts once for each participant that
    /// has not confirmed it.
    pub fn len(&self) -> usize {
        self.0.values().map(SortedQueue::len).sum()
    }

    /// Returns whether all commits are confirmed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether this commit is retained.
    pub fn contains(&self, txn: TxnId) -> bool {
        let of_it =
            (txn.coordinator(), PartitionId(0))..=(txn.coordinator(), PartitionId(u32::MAX));
        self.0.range(of_it).any(|(_, queue)| queue.get(txn).is_some())
    }

    /// Returns whether `requester` has yet to confirm this commit.
    pub fn awaits(&self, txn: TxnId, requester: PartitionId) -> bool {
        self.0.get(&(txn.coordinator(), requester)).is_some_and(|queue| queue.get(txn).is_some())
    }

    /// Returns the transaction, participant and commit timestamp of each missing confirmation.
    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = (TxnId, PartitionId, Millis)> {
        let queues = self.0.iter();
        queues
            .flat_map(|((_, requester), queue)| queue.iter().map(|(txn, at)| (txn, *requester, at)))
    }

    /// Returns the missing confirmations, grouped by transaction.
    pub(crate) fn by_commit(&self) -> BTreeMap<TxnId, Outcome> {
        let mut all = BTreeMap::new();
        for (txn, requester, since) in self.unconfirmed() {
            let first = Outcome { unconfirmed: Participants::new(), since };
            all.entry(txn).or_insert(first).unconfirmed.push(requester);
        }
        all
    }

    pub(super) fn insert(&mut self, txn: TxnId, outcome: &Outcome) {
        for requester in &outcome.unconfirmed {
            self.0.entry((txn.coordinator(), *requester)).or_default().insert(txn, outcome.since);
        }
    }

    pub(super) fn confirm(&mut self, txn: TxnId, requester: PartitionId) {
        self.shorten((txn.coordinator(), requester), |queue| queue.remove(txn));
    }

    pub(super) fn confirm_below(&mut self, watermark: TxnId, requester: PartitionId) {
        self.shorten((watermark.coordinator(), requester), |queue| queue.remove_below(watermark));
    }

    fn shorten(
        &mut self,
        which: (CoordinatorId, PartitionId),
        shorten: impl FnOnce(&mut CommitQueue),
    ) {
        if let Entry::Occupied(mut queue) = self.0.entry(which) {
            shorten(queue.get_mut());
            if queue.get().is_empty() {
                queue.remove();
            }
        }
    }
}
