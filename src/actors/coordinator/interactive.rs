//! The messages between the Coordinator and the driver of an interactive transaction.

use super::Coordinator;
use actix::{Context, Handler, Message};
use quorate_base::ids::{PartitionId, TxnId};
use quorate_batch::Batch;
use quorate_txn::coordinator::{ClientId, LockedRead, NextStep};
use quorate_txn::protocol::{Mode, TxnPart, TxnRequest, TxnResult};
use tokio::sync::mpsc;

/// Starts an interactive transaction. The caller must respond to each locked read with a next step,
/// until the transaction ends.
#[derive(Message)]
#[rtype(result = "()")]
pub struct BeginInteractive {
    /// The initial locks, ordered by partition.
    pub parts: Vec<(PartitionId, TxnPart)>,
    /// Whether to give up early on locks and leaders. Set for a batch of independent script calls,
    /// which the caller splits and retries after a refusal.
    pub fails_fast: bool,
    /// The channel for the transaction's events. There is one event per step and per attempt.
    pub events: mpsc::UnboundedSender<TxnEvent>,
}

/// The caller's response to `TxnEvent::Locked`: the next step of an interactive transaction's
/// attempt, such as locking more keys, committing or aborting.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Proceed(pub TxnId, pub NextStep);

/// An event of an interactive transaction.
#[derive(Debug)]
pub enum TxnEvent {
    /// The attempt holds the requested locks and has read the keys.
    Locked(TxnId, Vec<LockedRead>),
    /// The transaction has ended.
    Ended(TxnResult),
}

impl Handler<BeginInteractive> for Coordinator {
    type Result = ();

    fn handle(
        &mut self,
        BeginInteractive { parts, fails_fast, events }: BeginInteractive,
        _: &mut Context<Self>,
    ) {
        self.next_client += 1;
        let (client, mode) =
            (ClientId(self.next_client), Mode::Interactive { allows_follower_reads: true });
        self.interactive.insert(client, events);
        let work =
            TxnRequest { mode, parts, coordinator_ops: Batch::new(), is_all_or_nothing: false };
        let now = (self.clock)();
        if fails_fast {
            self.transactions.begin_fail_fast(client, work, now, &mut self.effects);
        } else {
            self.transactions.begin(client, work, now, &mut self.effects);
        }
    }
}

impl Handler<Proceed> for Coordinator {
    type Result = ();

    fn handle(&mut self, Proceed(attempt, step): Proceed, _: &mut Context<Self>) {
        self.transactions.step(attempt, step, (self.clock)(), &mut self.effects);
    }
}
