//! Finished transactions, which can no longer prepare.
//!
//! A prepare can arrive late or twice, and must not run again after its attempt (one try of a
//! transaction) has finished. Each outcome is therefore retained until it is below the
//! Coordinator's *low watermark*, under which all of that Coordinator's transactions have finished.
//! With a watermark of 40, a prepare of transaction 38 is rejected by its number alone. Once a
//! restart of the Coordinator is known, all its earlier prepares are rejected too.
//!
//! Some outcomes stay longer. If the Coordinator and the participant that holds the decision in
//! memory both die, the remaining participants query each other. A forgotten commit would be
//! reported as an abort. The newest commits from before a restart are therefore retained, and
//! partitions without a log also retain the outcomes just below the watermark.

use quorate_base::ids::{CoordinatorId, Incarnation, NodeId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_txn::maps::SortedQueue;
use quorate_txn::protocol::Decision;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of commits retained from a Coordinator's earlier incarnations. The newest are
/// retained.
const EARLIER_MAX: usize = 1 << 12;

/// Transactions that can no longer prepare, by Coordinator.
#[derive(Debug, Default)]
pub(super) struct FinishedTxns {
    /// All histories of a node have the same incarnation, and its first Coordinator always has one.
    pub(super) by_coordinator: BTreeMap<CoordinatorId, CoordinatorHistory>,
    /// The number of sequence numbers below the low watermark for which outcomes are retained.
    /// Participants need them if the primary and the Coordinator die together. A replicated primary
    /// has its log instead.
    linger: u64,
}

/// One Coordinator's transactions that can no longer prepare.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CoordinatorHistory {
    pub(super) incarnation: Incarnation,
    /// The low watermark: all smaller sequence numbers have finished. It lies in the Coordinator's
    /// range, so it identifies the Coordinator in a snapshot.
    pub(super) below: u64,
    /// The outcomes of finished attempts at or above `below`, or within the linger window below it.
    pub(super) ended: SortedQueue<(u64, u32), Decision>,
    /// Attempts of earlier incarnations that committed here, at most [`EARLIER_MAX`].
    pub(super) earlier: BTreeSet<(Incarnation, u64, u32)>,
}

impl CoordinatorHistory {
    /// Switches to a newer incarnation of the Coordinator, retaining only the commits of the old
    /// one.
    fn begin(&mut self, id: CoordinatorId, incarnation: Incarnation) {
        for ((sequence, attempt), decision) in std::mem::take(&mut self.ended).iter() {
            if decision == Decision::Commit {
                self.remember((self.incarnation, sequence, attempt));
            }
        }
        (self.incarnation, self.below) = (incarnation, id.sequence_base());
    }

    /// Retains a commit of an earlier incarnation, evicting the oldest if the set is full.
    fn remember(&mut self, commit: (Incarnation, u64, u32)) {
        self.earlier.insert(commit);
        if self.earlier.len() > EARLIER_MAX {
            self.earlier.pop_first();
        }
    }
}

impl FinishedTxns {
    /// Sets the number of sequence numbers below the low watermark for which outcomes are retained.
    pub(super) fn linger(&mut self, sequences: u64) {
        self.linger = sequences;
    }

    fn lingers(&self) -> u64 {
        if enabled(Rule::CommitsAreRemembered) { self.linger } else { 0 }
    }

    /// Returns the latest known incarnation of a node.
    pub(super) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.by_coordinator.get(&CoordinatorId::first(node)).map(|finished| finished.incarnation)
    }

    /// Records an incarnation of a node. A newer one finishes the attempts of all its Coordinators,
    /// including those that no longer exist because the node now has fewer workers.
    pub(super) fn begin(&mut self, node: NodeId, incarnation: Incarnation) {
        let first = CoordinatorId::first(node);
        self.by_coordinator.entry(first).or_default();
        let of_node = first..=CoordinatorId { node, worker: u8::MAX };
        for (id, finished) in self.by_coordinator.range_mut(of_node) {
            if incarnation > finished.incarnation {
                finished.begin(*id, incarnation);
            }
        }
    }

    /// Records `incarnation` of a Coordinator's node, and passes its history to `change`.
    fn update(
        &mut self,
        id: CoordinatorId,
        incarnation: Incarnation,
        change: impl FnOnce(&mut CoordinatorHistory),
    ) {
        match self.by_coordinator.get_mut(&id) {
            Some(finished) if incarnation <= finished.incarnation => change(finished),
            _ => {
                self.begin(id.node, incarnation);
                let incarnation = self.incarnation_of(id.node).unwrap_or(incarnation);
                let below = id.sequence_base();
                let new = CoordinatorHistory { incarnation, below, ..Default::default() };
                change(self.by_coordinator.entry(id).or_insert(new));
            }
        }
    }

    /// Returns whether this attempt can no longer prepare: it has an outcome, is below its
    /// Coordinator's low watermark, or belongs to an earlier incarnation.
    pub(super) fn is_finished(&self, txn: TxnId) -> bool {
        let Some(finished) = self.by_coordinator.get(&txn.coordinator()) else {
            return self.incarnation_of(txn.node).is_some_and(|latest| txn.incarnation < latest);
        };
        txn.incarnation < finished.incarnation
            || txn.incarnation == finished.incarnation
                && (txn.sequence < finished.below && enabled(Rule::WatermarkClosesAttempts)
                    || finished.ended.get((txn.sequence, txn.attempt)).is_some())
    }

    /// Returns the outcome of an attempt, if it is still retained.
    pub(super) fn outcome_of(&self, txn: TxnId) -> Option<Decision> {
        let finished = self.by_coordinator.get(&txn.coordinator())?;
        let attempt = (txn.sequence, txn.attempt);
        if finished.incarnation == txn.incarnation {
            return finished.ended.get(attempt);
        }
        let commit = (txn.incarnation, txn.sequence, txn.attempt);
        finished.earlier.contains(&commit).then_some(Decision::Commit)
    }

    /// Records that the Coordinator whose range contains `below` has finished all transactions
    /// below that number, and discards their outcomes except for the linger window. A newer
    /// incarnation also finishes all attempts of the earlier ones.
    pub(super) fn done_below(&mut self, node: NodeId, incarnation: Incarnation, below: u64) {
        let linger = self.lingers();
        let coordinator = match enabled(Rule::WatermarksArePerCoordinator) {
            true => CoordinatorId::of(node, below),
            false => CoordinatorId::first(node),
        };
        self.update(coordinator, incarnation, |finished| {
            if incarnation == finished.incarnation && below > finished.below {
                finished.below = below;
                finished.ended.remove_below((below.saturating_sub(linger), 0));
            }
        });
    }

    /// Records the outcome of an attempt, so that it can no longer prepare.
    pub(super) fn finish(&mut self, txn: TxnId, decision: Decision) {
        let linger = self.lingers();
        self.update(txn.coordinator(), txn.incarnation, |finished| {
            let remembered = finished.below.saturating_sub(linger);
            if txn.incarnation == finished.incarnation && txn.sequence >= remembered {
                finished.ended.insert((txn.sequence, txn.attempt), decision);
            }
            if txn.incarnation < finished.incarnation && decision == Decision::Commit {
                finished.remember((txn.incarnation, txn.sequence, txn.attempt));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn txn(incarnation: u64, worker: u8, number: u64) -> TxnId {
        let sequence = CoordinatorId { node: NODE, worker }.sequence_base() + number;
        TxnId { node: NODE, incarnation: Incarnation(incarnation), sequence, attempt: 1 }
    }

    #[test]
    fn watermark_finishes_only_the_attempts_of_its_coordinator() {
        let mut finished = FinishedTxns::default();
        finished.finish(txn(1, 0, 3), Decision::Commit);
        finished.done_below(NODE, Incarnation(1), txn(1, 2, 10).sequence);
        assert!(finished.is_finished(txn(1, 2, 9)));
        for open in [txn(1, 0, 1), txn(1, 1, 1), txn(1, 2, 10), txn(1, 3, 1)] {
            assert!(!finished.is_finished(open), "{open}");
        }
        assert_eq!(finished.outcome_of(txn(1, 0, 3)), Some(Decision::Commit));
    }

    #[test]
    fn new_incarnation_finishes_the_attempts_of_all_workers() {
        let mut finished = FinishedTxns::default();
        finished.finish(txn(1, 5, 1), Decision::Commit);
        finished.done_below(NODE, Incarnation(2), txn(2, 1, 1).sequence);
        for worker in [0, 1, 5, 7] {
            assert!(finished.is_finished(txn(1, worker, 9)), "worker {worker}");
            assert!(!finished.is_finished(txn(2, worker, 1)), "worker {worker}");
        }
        // A late outcome must not give its Coordinator a history of the old incarnation.
        finished.finish(txn(1, 7, 1), Decision::Commit);
        assert!(finished.is_finished(txn(1, 7, 2)));
        for worker in [5, 7] {
            assert_eq!(finished.outcome_of(txn(1, worker, 1)), Some(Decision::Commit));
        }
    }
}
