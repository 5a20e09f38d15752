//! Batches with programs, which run in the worker thread's Lua evaluator instead of a partition.

use super::Bucket;
use crate::actors::time_slice::TimeSlice;
use crate::actors::worker::WorkerState;
use quorate_base::ids::Now;
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
use quorate_commands::pop_run::{POP_RUN, ends_run};
use quorate_commands::receipts::{FENCE_WINDOW, QUERY_RECEIPT, RELEASE_RECEIPTS};
use quorate_commands::scripts::{KILL, REVOKE};
use quorate_partition::bucket::{self, Executed, Outbox};
use quorate_scripting::call::is_call;
use quorate_scripting::tally::CommandTally;
use std::rc::Rc;
use tokio::time::Instant;

impl Bucket {
    /// Executes a batch. One with programs runs in this thread's Lua evaluator. A kill request
    /// stops this node's long-running scripts, a revocation ends the leases of its script caches,
    /// and anything else goes to the core.
    #[inline]
    pub(super) fn run(&mut self, batch: Batch, replies: Replies, now: Now) -> Executed {
        let first = batch.heads().next().map(|head| head.code);
        match (first, &self.worker) {
            (Some(KILL | REVOKE), _) => self.control_scripts(batch, replies),
            (Some(QUERY_RECEIPT), _) => self.core.query_receipt(batch, now),
            (Some(RELEASE_RECEIPTS), _) => self.core.release_receipts(batch),
            (Some(FENCE_WINDOW), _) => self.core.fence_windows(batch, now),
            (Some(POP_RUN), _) => self.core.execute_pops(batch, ends_run, now, &mut self.out),
            _ if batch.tag.is_some() => self.run_proxied(batch, replies, now),
            (_, worker) => {
                run_commands((&mut self.core, &mut self.out), worker.as_ref(), batch, replies, now)
            }
        }
    }

    #[inline(never)]
    fn run_proxied(&mut self, batch: Batch, replies: Replies, now: Now) -> Executed {
        let (out, worker) = (&mut self.out, self.worker.as_ref());
        self.core.execute_proxied(batch, now, |core, batch| {
            run_commands((core, out), worker, batch, replies, now)
        })
    }

    /// Executes a kill request or a revocation. The reply is 1 if it had an effect.
    #[cold]
    fn control_scripts(&self, batch: Batch, mut replies: Replies) -> Executed {
        let op = batch.op(0);
        let is_done = self.worker.as_ref().is_some_and(|worker| match op.head.code {
            REVOKE => {
                worker.scripts.revoke_leases();
                true
            }
            _ => worker.scripts.kill(op.args.get(0) == [1], op.args.get(1) == [1]),
        });
        replies.push(&[u8::from(is_done)]);
        Executed::Done(batch, replies)
    }
}

/// Executes a batch of a client's commands and programs.
#[inline(always)]
fn run_commands(
    (core, out): (&mut bucket::Bucket<Redis>, &mut Outbox),
    worker: Option<&Rc<WorkerState>>,
    batch: Batch,
    replies: Replies,
    now: Now,
) -> Executed {
    let Some(worker) = worker.filter(|_| batch.heads().any(is_call)) else {
        return core.execute(batch, replies, now, out);
    };
    let mut evaluator = worker.scripts.evaluator.borrow_mut();
    let turn = &mut TimeSlice::new(worker, Instant::now());
    let count = |tally: &CommandTally| worker.statistics.count_script_commands(tally);
    evaluator.run_in_place((core, out), (batch, replies), now, turn, &count)
}
