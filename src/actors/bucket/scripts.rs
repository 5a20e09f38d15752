//! Batches that are about scripts: they are run by the arbiter's Lua, not by a partition.

use super::Bucket;
use quorate_base::ids::Now;
use quorate_batch::{Batch, Replies};
use quorate_commands::scripts::{CALL, KILL, READING_CALL};
use quorate_partition::bucket::Executed;
use tokio::time::Instant;

impl Bucket {
    /// Has the core execute a batch. Its first operation tells whether it is one of scripts.
    #[inline]
    pub(super) fn run(&mut self, batch: Batch, mut replies: Replies, now: Now) -> Executed {
        let first = batch.heads().next().map(|head| head.code);
        match (first, &self.local) {
            (Some(CALL | READING_CALL), Some(local)) => {
                let mut evaluator = local.scripts.evaluator.borrow_mut();
                let turn = &mut local.turn(Instant::now());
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
