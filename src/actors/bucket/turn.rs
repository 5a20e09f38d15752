//! Defers the batches that do not fit into the Bucket's [turn](quorate_partition::bucket::Turns), and starts
//! them in a later one.

use super::{Bucket, Requester};
use crate::actors::messages::execute::{Execute, not_executed};
use crate::actors::submission::Submitted;
use actix::Context;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Batch;
use quorate_commands::catalog::READ_CATALOG;
use quorate_commands::scripts::{KILL, REVOKE};
use std::task;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two full turns. A timer fires only after the runtime has polled the sockets.
const REST: Duration = Duration::from_millis(1);

/// A batch that waits for a later turn.
#[derive(Debug)]
pub(super) enum Deferred {
    SameThread(Submitted),
    Remote(Execute),
}

/// Returns whether a batch runs at once, even if earlier ones are deferred. These batches are short and change
/// no data, and their senders give up within seconds. For example, a node needs catalog reads to keep
/// accepting logins.
#[cold]
pub(super) fn skips_queue(batch: &Batch) -> bool {
    batch.len() == 1
        && [READ_CATALOG, KILL, REVOKE].contains(&batch.head(0).code)
        && enabled(Rule::ControlBatchesSkipTheQueue)
}

impl Bucket {
    /// Runs the deferred batches and then the new submissions, until the turn is over.
    #[inline]
    pub(super) fn serve_turn(&mut self, ctx: &mut Context<Self>, task: &mut task::Context<'_>) {
        if self.rest.take_if(|rest| rest.as_mut().poll(task).is_ready()).is_some() {
            self.turns.end_rest();
        }
        while let Some(deferred) = self.turns.resume() {
            self.start_deferred(deferred, ctx);
        }
        self.serve_submissions(task);
        if self.turns.end_turn()
            && self.rest.insert(Box::pin(sleep(REST))).as_mut().poll(task).is_ready()
        {
            task.waker().wake_by_ref();
        }
    }

    /// Starts a batch that has waited for its turn, unless it has been abandoned meanwhile.
    #[cold]
    fn start_deferred(&mut self, deferred: Deferred, ctx: &mut Context<Self>) {
        let Submitted { batch, replies, slot } = match deferred {
            Deferred::SameThread(submitted) => submitted,
            Deferred::Remote(execute) => return self.start(execute, ctx),
        };
        let requester = Requester::SameThread(slot, Instant::now());
        if !self.may_start(&requester) {
            let replies = not_executed(&batch);
            return requester.reply(batch, replies);
        }
        if let Some((batch, replies, requester)) =
            self.start_quorum_reads(batch, replies, requester)
        {
            self.execute(batch, replies, requester);
        }
    }
}
