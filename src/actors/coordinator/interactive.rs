//! The messages between the Coordinator and the driver of an interactive transaction.

use super::Coordinator;
use crate::actors::messages::coordinator::{BeginInteractive, Proceed};
use actix::{Context, Handler};
use quorate_batch::Batch;
use quorate_txn::coordinator::ClientId;
use quorate_txn::protocol::{Mode, ReadKind, TxnRequest};

impl Handler<BeginInteractive> for Coordinator {
    type Result = ();

    fn handle(
        &mut self,
        BeginInteractive { parts, limits, events, period }: BeginInteractive,
        _: &mut Context<Self>,
    ) {
        self.next_client += 1;
        let (client, mode) = (ClientId(self.next_client), Mode::Interactive(ReadKind::Shared));
        self.interactive.insert(client, (events, period));
        self.earliest = self.earliest.min(period);
        let work = TxnRequest {
            mode,
            parts,
            coordinator_ops: Batch::new(),
            is_all_or_nothing: false,
            allowance: 0,
        };
        let now = (self.clock)();
        self.transactions.begin_within(client, work, limits, now, &mut self.effects);
    }
}

impl Handler<Proceed> for Coordinator {
    type Result = ();

    fn handle(&mut self, Proceed(attempt, step): Proceed, _: &mut Context<Self>) {
        self.transactions.step(attempt, step, (self.clock)(), &mut self.effects);
    }
}
