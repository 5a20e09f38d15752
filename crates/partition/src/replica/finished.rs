//! Finished transactions, which can no longer prepare.
//!
//! An attempt's outcome is retained until its Coordinator's low watermark passes it. All attempts
//! of a Coordinator's earlier incarnations count as finished.
//!
//! Commits of earlier incarnations are still retained, and in-memory partitions also retain
//! outcomes just below the watermark. If a Coordinator and a primary die together, another
//! participant may query this one for the outcome. By then the Coordinator may have advanced its
//! watermark or restarted several times.

use quorate_base::ids::{Incarnation, NodeId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_txn::maps::SortedQueue;
use quorate_txn::protocol::Decision;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of commits retained from a Coordinator's earlier incarnations. The newest are
/// retained.
const EARLIER_MAX: usize = 1 << 12;

/// Transactions that can no longer prepare, by Coordinator node.
#[derive(Debug, Default)]
pub(super) struct FinishedTxns {
    pub(super) by_node: BTreeMap<NodeId, CoordinatorHistory>,
    /// The number of sequence numbers below the low watermark for which outcomes are retained.
    /// Participants need them if the primary and the Coordinator die together. A replicated primary
    /// has its log instead.
    linger: u64,
}

/// One Coordinator's transactions that can no longer prepare.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CoordinatorHistory {
    pub(super) incarnation: Incarnation,
    /// The low watermark: all smaller sequence numbers have finished.
    pub(super) below: u64,
    /// The outcomes of finished attempts at or above `below`, or within the linger window below it.
    pub(super) ended: SortedQueue<(u64, u32), Decision>,
    /// Attempts of earlier incarnations that committed here, at most [`EARLIER_MAX`].
    pub(super) earlier: BTreeSet<(Incarnation, u64, u32)>,
}

impl CoordinatorHistory {
    /// Switches to a newer incarnation of the Coordinator, retaining only the commits of the old
    /// one.
    fn begin(&mut self, incarnation: Incarnation) {
        for ((sequence, attempt), decision) in std::mem::take(&mut self.ended).iter() {
            if decision == Decision::Commit {
                self.remember((self.incarnation, sequence, attempt));
            }
        }
        (self.incarnation, self.below) = (incarnation, 0);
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

    /// Returns whether this attempt can no longer prepare: it has an outcome, is below its
    /// Coordinator's low watermark, or belongs to an earlier incarnation.
    pub(super) fn is_finished(&self, txn: TxnId) -> bool {
        self.by_node.get(&txn.node).is_some_and(|finished| {
            txn.incarnation < finished.incarnation
                || txn.incarnation == finished.incarnation
                    && (txn.sequence < finished.below && enabled(Rule::WatermarkClosesAttempts)
                        || finished.ended.get((txn.sequence, txn.attempt)).is_some())
        })
    }

    /// Returns the outcome of an attempt, if it is still retained.
    pub(super) fn outcome_of(&self, txn: TxnId) -> Option<Decision> {
        let finished = self.by_node.get(&txn.node)?;
        let attempt = (txn.sequence, txn.attempt);
        if finished.incarnation == txn.incarnation {
            return finished.ended.get(attempt);
        }
        let commit = (txn.incarnation, txn.sequence, txn.attempt);
        finished.earlier.contains(&commit).then_some(Decision::Commit)
    }

    /// Records that a Coordinator has finished all transactions below a sequence number, and
    /// discards their outcomes except for the linger window. A newer incarnation also finishes all
    /// attempts of the earlier ones.
    pub(super) fn done_below(&mut self, node: NodeId, incarnation: Incarnation, below: u64) {
        let linger = self.lingers();
        let finished = self.by_node.entry(node).or_default();
        if incarnation > finished.incarnation {
            finished.begin(incarnation);
        }
        if incarnation == finished.incarnation && below > finished.below {
            finished.below = below;
            finished.ended.remove_below((below.saturating_sub(linger), 0));
        }
    }

    /// Records the outcome of an attempt, so that it can no longer prepare.
    pub(super) fn finish(&mut self, txn: TxnId, decision: Decision) {
        let linger = self.lingers();
        let finished = self.by_node.entry(txn.node).or_default();
        if txn.incarnation > finished.incarnation {
            finished.begin(txn.incarnation);
        }
        let attempt = (txn.sequence, txn.attempt);
        let remembered = finished.below.saturating_sub(linger);
        if txn.incarnation == finished.incarnation && txn.sequence >= remembered {
            finished.ended.insert(attempt, decision);
        }
        if txn.incarnation < finished.incarnation && decision == Decision::Commit {
            finished.remember((txn.incarnation, txn.sequence, txn.attempt));
        }
    }
}
