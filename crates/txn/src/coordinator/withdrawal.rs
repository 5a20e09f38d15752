//! Withdrawal of the writes that must no longer start, because their clients have moved to another
//! node.
//!
//! A write starts when its prepares leave the Coordinator. Until then, the caller can take them out
//! of the effects: no voter has seen the attempt, so it cannot have committed.

use super::{ClientId, Transactions, TxnEffect};
use crate::protocol::{ToPartition, TxnResult};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;

impl TxnEffect {
    /// Returns whether the effect starts a write.
    pub fn is_prepare(&self) -> bool {
        matches!(self, TxnEffect::Partition(_, ToPartition::Prepare(_)))
    }
}

impl<M: StateMachine> Transactions<M> {
    /// Removes the prepares of refused clients from `effects`, and aborts their transactions. Also
    /// removes the prepares of attempts that have ended while the effects waited.
    ///
    /// The caller must send the prepares of one attempt together or not at all. A group with a
    /// refused member is split, so that its other members still commit.
    pub fn withdraw_prepares(
        &mut self,
        is_refused: impl Fn(ClientId) -> bool,
        effects: &mut Vec<TxnEffect>,
    ) {
        let mut refused = Vec::new();
        effects.retain(|effect| {
            let TxnEffect::Partition(_, ToPartition::Prepare(prepare)) = effect else {
                return true;
            };
            let Some(txn) = self.active.current(prepare.txn) else { return false };
            if is_refused(txn.client) || txn.members.iter().any(|(client, _)| is_refused(*client)) {
                refused.push(prepare.txn);
                return false;
            }
            true
        });
        for id in refused {
            self.on_rejected(id, TxnResult::Refused(Refusal::Absent), effects);
        }
    }
}
