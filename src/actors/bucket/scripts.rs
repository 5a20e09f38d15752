//! Script batches, which run in the worker thread's Lua evaluator instead of a partition.

use super::Bucket;
use quorate_base::ids::Now;
use quorate_batch::{Batch, Replies};
use quorate_commands::scripts::{CALL, KILL, READ_ONLY_CALL};
use quorate_partition::bucket::Executed;
use tokio::time::Instant;

impl Bucket {
    /// Executes a batch. Its first operation selects the path: script calls run in this thread's
    /// Lua evaluator, a kill request stops this node's long-running scripts, and anything else goes
    /// to the core.
    #[inline]
    pub(super) fn run(&mut self, batch: Batch, mut replies: Replies, now: Now) -> Executed {
        let first = batch.heads().next().map(|head| head.code);
        match (first, &self.local) {
            (Some(CALL | READ_ONLY_CALL), Some(local)) => {
                let mut evaluator = local.scripts.evaluator.borrow_mut();
                let turn = &mut local.time_slice(Instant::now());
                evaluator.run_in_place(&mut self.core, (batch, replies), now, turn)
            }
            (Some(KILL), local) => {
                let [function, only_busy] = [0, 1].map(|at| batch.op(0).args.get(at) == [1]);
                let is_killed =
                    local.as_ref().is_some_and(|local| local.kill_scripts(function, only_busy));
                replies.push(&[u8::from(is_killed)]);
                Executed::Done(batch, replies)
            }
            _ => self.core.execute(batch, replies, now, &mut self.out),
        }
    }
}
