//! Runs script calls directly in the Bucket that leads their keys, without locks.
//!
//! A Bucket is the actor that owns one worker thread's partitions. It executes nothing else during
//! a call, so the call is atomic.
//!
//! Calls must take effect in order, so execution stops at the first call that cannot run here. If
//! the second of three calls needs a key on another node, only the first is answered. The third
//! must wait, because it may read a key that the second writes.

use super::call::{NEEDS_LOCKS, NEEDS_TEXT, ScriptCall, is_call};
use super::tally::CommandTally;
use super::transaction::is_transaction;
use super::{Evaluator, RetryReason, RunContext};
use quorate_base::ids::{Now, TableSet};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
use quorate_partition::bucket::{Bucket, Executed, InPlace, Outbox};

/// The maximum number of calls between two deadline checks, however short the calls are.
const CALLS_PER_DEADLINE_CHECK: usize = 32;

impl Evaluator {
    /// Runs a non-empty batch of calls in order inside `bucket`, without locks. The batch may have
    /// ordinary operations between its calls.
    ///
    /// Stops at the first call that cannot run here, or when time or reply space runs out, and
    /// leaves the remaining calls unanswered.
    ///
    /// `replies` is an empty buffer to reuse. `count` receives the command statistics of each
    /// answered call.
    pub fn run_in_place(
        &mut self,
        (bucket, out): (&mut Bucket<Redis>, &mut Outbox),
        (batch, mut replies): (Batch, Replies),
        now: Now,
        context: &mut dyn RunContext,
        count: &dyn Fn(&CommandTally),
    ) -> Executed {
        bucket.prefetch(batch.heads());
        let mut site = bucket.in_place(batch.head(0).partition, &replies, now);
        let mut calls = 0_usize;
        for (index, op) in batch.iter().enumerate() {
            if !is_call(op.head) {
                match site.execute(&op, &mut replies, out) {
                    true => continue,
                    false => break,
                }
            }
            let ran = match is_transaction(&op) {
                true => self.run_transaction(&op, &mut site, context, &mut replies),
                false => self
                    .run(&op, ScriptCall::text(&op), &mut site, context, &mut replies.bytes)
                    .map(|_| TableSet::from_iter([op.head.table])),
            };
            // `WAIT` has to count a script's writes to other tables, which only the path with locks
            // reports. A table may also have closed since the call was routed.
            let can_commit = |tables: TableSet| {
                let mut effects = self.workspace.effects().heads();
                effects.all(|one| tables.contains(one.table) && !one.partition.is_closed())
            };
            if !ran.is_ok_and(can_commit) {
                replies.discard_partial();
                self.workspace.clear();
                // Only the first call reports why it failed. A later call may have failed merely
                // because earlier calls used up the time or other resources.
                if index == 0 {
                    replies.push(&[if ran == Err(RetryReason::NotLoaded) {
                        NEEDS_TEXT
                    } else {
                        NEEDS_LOCKS
                    }]);
                }
                break;
            }
            let is_expensive = self.workspace.replay().is_noticeable();
            if let Err(refusal) = self.commit(index, &mut site) {
                replies.discard_partial();
                // The path with locks reports the error of a transaction.
                self.buffers.tally.clear();
                match is_transaction(&op) {
                    true => replies.bytes.push(NEEDS_LOCKS),
                    false => Redis::refuse(&refusal, &mut replies.bytes),
                }
            }
            count(&self.buffers.tally);
            replies.end();
            calls += 1;
            let checks_deadline = is_expensive || calls.is_multiple_of(CALLS_PER_DEADLINE_CHECK);
            if replies.bytes.len() > site.reply_bytes_max()
                || site.needs_measurement()
                || checks_deadline && context.is_late(false)
            {
                break;
            }
        }
        site.end(batch, replies)
    }

    /// Commits the run's effects, or undoes the run if they do not fit in the tables.
    fn commit(&mut self, index: usize, site: &mut InPlace<'_, Redis>) -> Result<(), Refusal> {
        let workspace = &mut self.workspace;
        let sent = workspace.adds_data().then(|| workspace.effects().bytes());
        let admitted = site.admit(workspace.is_heavy(), sent, || workspace.growth());
        if admitted.is_ok() {
            workspace.drop_copies();
        } else {
            workspace.clear();
        }
        site.commit(index, workspace.effects(), workspace.is_direct());
        workspace.clear();
        admitted
    }
}
