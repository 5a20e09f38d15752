//! What the client of an interactive transaction and the Coordinator tell each other.

use super::Coordinator;
use actix::{Context, Handler, Message};
use quorate_base::ids::{PartitionId, TxnId};
use quorate_batch::Batch;
use quorate_txn::coordinator::{ClientId, NextStep, Showing};
use quorate_txn::protocol::{Ended, Mode, Share, Work};
use tokio::sync::mpsc;

/// Begin an interactive transaction. Its client answers all that it is shown, until the end.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Interact {
    /// What is locked at first, in the order of partitions.
    pub shares: Vec<(PartitionId, Share)>,
    /// Whether to give up early on locks and leaders, because the client can split its work.
    pub fails_fast: bool,
    /// Where the client is told. There is one message for each step and for each attempt.
    pub news: mpsc::UnboundedSender<TxnNews>,
}

/// Go on with an attempt.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Proceed(pub TxnId, pub NextStep);

/// What the client is told.
#[derive(Debug)]
pub enum TxnNews {
    /// This attempt holds what was asked for.
    Shown(TxnId, Vec<Showing>),
    /// The transaction is over.
    Ended(Ended),
}

impl Handler<Interact> for Coordinator {
    type Result = ();

    fn handle(&mut self, Interact { shares, fails_fast, news }: Interact, _: &mut Context<Self>) {
        self.next_client += 1;
        let (client, mode) = (ClientId(self.next_client), Mode::Interactive { may_refer: true });
        self.interactive.insert(client, news);
        let work = Work { mode, shares, script: Batch::new(), is_one: false };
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
