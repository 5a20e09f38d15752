//! Confirmations that this partition has logged a transaction's commit.
//!
//! Another participant retains each commit for as long as this partition might query it. A
//! confirmation lets that participant discard the record.
//!
//! No client waits for confirmations, so a partition with a log buffers them until the next 100 ms
//! tick and sends one message per recipient. The tick normally comes before the recipient would
//! time out and resend the commits.

use crate::effect::PartitionEffect;
use crate::local::LocalReplica;
use quorate_base::ids::{PartitionId, TxnId};
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::ToPartition;
use std::collections::BTreeMap;

/// The number of commit confirmations buffered for one recipient at which all are sent without
/// waiting for the next tick.
const CONFIRMATIONS_MAX: usize = 4096;

/// Locally logged commits whose confirmations have not been sent yet, by recipient.
#[derive(Debug, Default)]
pub(crate) struct Confirmations(BTreeMap<PartitionId, Vec<TxnId>>);

impl Confirmations {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Queues a confirmation. An in-memory partition sends it at once.
    pub(super) fn push<M: StateMachine>(
        &mut self,
        txn: TxnId,
        to: PartitionId,
        local: &LocalReplica<M>,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if to == local.id {
            return;
        }
        if !local.kind.has_log() {
            let applied =
                ToPartition::Applied { watermarks: Vec::new(), txns: vec![txn], from: local.id };
            return effects.push(PartitionEffect::Partition(to, applied));
        }
        let txns = self.0.entry(to).or_default();
        txns.push(txn);
        if txns.len() >= CONFIRMATIONS_MAX {
            self.send(local, effects);
        }
    }

    /// Sends the buffered confirmations as low watermarks, listing individually the commits that no
    /// watermark covers.
    pub(crate) fn send<M: StateMachine>(
        &mut self,
        local: &LocalReplica<M>,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if self.0.is_empty() {
            return;
        }
        let reached = local.replica.txns.low_watermarks();
        while let Some((to, mut txns)) = self.0.pop_first() {
            let mut watermarks = Vec::new();
            txns.retain(|txn| {
                let watermark = reached.get(&txn.coordinator()).filter(|watermark| txn < watermark);
                watermarks.extend(watermark.filter(|watermark| !watermarks.contains(*watermark)));
                watermark.is_none()
            });
            let applied = ToPartition::Applied { watermarks, txns, from: local.id };
            effects.push(PartitionEffect::Partition(to, applied));
        }
    }
}
