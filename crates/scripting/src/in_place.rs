//! Runs programs directly in the Bucket that leads their keys, without locks.
//!
//! A Bucket is the actor that owns one worker thread's partitions. It executes nothing else during
//! a program, so the program is atomic.
//!
//! Programs must take effect in order, so execution stops at the first one that cannot run here. If
//! the second of three scripts needs a key on another node, only the first is answered. The third
//! must wait, because it may read a key that the second writes.

use super::call::{
    EXECUTED, NEEDS_LOCKS, NEEDS_TEXT, NEEDS_TIME, ScriptCall, Sources, WATCH_FAILED, is_call,
    push_length_prefixed, split_answer,
};
use super::tally::CommandTally;
use super::transaction::{Transaction, calls_of, is_transaction, names_keys};
use super::{Evaluator, RetryReason, RunContext};
use crate::evaluator::CallOutcome;
use quorate_base::ids::{Now, TableSet};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, Replies};
use quorate_commands::Redis;
use quorate_commands::scripts::READ_ONLY_CALL;
use quorate_partition::bucket::{Bucket, Executed, InPlace, Outbox};

/// The maximum number of programs between two deadline checks, however short the programs are.
const CALLS_PER_DEADLINE_CHECK: usize = 32;

impl Evaluator {
    /// Runs a batch of programs and ordinary operations in order inside `bucket`.
    ///
    /// Stops at the first program that cannot run here, or when time or reply space runs out, and
    /// leaves the rest unanswered.
    ///
    /// `replies` is an empty buffer to reuse. `count` receives the command statistics of each
    /// answered program.
    pub fn run_in_place(
        &mut self,
        (bucket, out): (&mut Bucket<Redis>, &mut Outbox),
        (batch, mut replies): (Batch, Replies),
        now: Now,
        context: &mut dyn RunContext,
        count: &dyn Fn(&CommandTally),
    ) -> Executed {
        bucket.prefetch(batch.heads());
        let mut site = bucket.in_place(&replies, now);
        let mut calls = 0_usize;
        for (index, op) in batch.iter().enumerate() {
            if !is_call(op.head) {
                match site.execute(&op, &mut replies, out) {
                    true => continue,
                    false => break,
                }
            }
            let is_proxied = batch.tag.as_ref().is_some_and(|tag| tag.number(index).is_some());
            if (is_transaction(&op) || is_proxied) && !site.leads(op.head.partition) {
                replies.not_leader.push(index as u32);
                replies.end();
                continue;
            }
            if !site.begin(op.head.partition, &replies, is_proxied) {
                break;
            }
            // The sender fetches the large reply of a read only once it has room for it.
            let bytes_max = match op.head.code == READ_ONLY_CALL && names_keys(&op) {
                true => site.allowed_bytes(),
                false => site.reply_bytes_max(),
            };
            let ran = match is_transaction(&op) {
                true => self.run_transaction(&op, &mut site, context, (&mut replies, bytes_max)),
                false => self
                    .run(&op, ScriptCall::text(&op), &mut site, context, &mut replies.bytes)
                    .map(|_| TableSet::from_iter([op.head.table])),
            };
            // `WAIT` has to count a script's writes to other tables, which only the path with locks
            // reports. A table may also have closed since the program was routed.
            let can_commit = |tables: TableSet| {
                let mut effects = self.workspace.effects().heads();
                effects.all(|one| tables.contains(one.table) && !one.partition.is_closed())
            };
            if !ran.is_ok_and(can_commit) {
                replies.discard_partial();
                self.workspace.clear();
                // Only the first operation reports why it failed. A later one may have failed
                // merely because earlier ones used up the time or other resources.
                if index == 0 {
                    replies.push(&[match ran {
                        Err(RetryReason::NotLoaded) if !has_text(&op) => NEEDS_TEXT,
                        Err(RetryReason::TimedOut) if site.is_at_home() && !names_keys(&op) => {
                            NEEDS_TIME
                        }
                        _ => NEEDS_LOCKS,
                    }]);
                }
                break;
            }
            let is_expensive = self.workspace.replay().is_noticeable();
            if let Err(refusal) = self.commit(index, &mut site) {
                replies.discard_partial();
                self.buffers.tally.clear();
                // The commit protocol reports the error of a transaction.
                if is_transaction(&op) {
                    replies.push(&[NEEDS_LOCKS]);
                    break;
                }
                Redis::refuse(&refusal, &mut replies.bytes);
            }
            count(&self.buffers.tally);
            replies.end();
            calls += 1;
            let checks_deadline = is_expensive || calls.is_multiple_of(CALLS_PER_DEADLINE_CHECK);
            if replies.bytes.len() > bytes_max
                || site.needs_measurement()
                || checks_deadline && context.is_late(false)
            {
                break;
            }
        }
        site.end(batch, replies)
    }

    /// Runs the calls of a transaction as if they were one script, and appends the answer to
    /// `replies`. As after [`Evaluator::run`], the effects stay in the workspace. Returns the tables
    /// in which the calls have started, which differ after a `SELECT`.
    ///
    /// Returns an error if the transaction must be retried, usually under locks. Only that path can
    /// undo a single call that exceeds a limit, or abort all calls for lack of memory. It also
    /// takes over if the replies exceed `bytes_max`.
    #[inline(never)]
    fn run_transaction(
        &mut self,
        op: &Op<'_>,
        site: &mut InPlace<'_, Redis>,
        context: &mut dyn RunContext,
        (replies, bytes_max): (&mut Replies, usize),
    ) -> Result<TableSet, RetryReason> {
        let Transaction { calls, watched } =
            Transaction::decode(op, &Sources::new()).ok_or(RetryReason::MissingKeys)?;
        if calls.ops().heads().any(|head| site.memory_refusal(head.table).is_some()) {
            return Err(RetryReason::MissingKeys);
        }
        for (_, key) in &watched {
            if !site.is_unchanged(key).ok_or(RetryReason::MissingKeys)? {
                self.buffers.tally.clear();
                replies.bytes.push(WATCH_FAILED);
                return Ok(TableSet::default());
            }
        }
        let (mut tally, mut answer) = (CommandTally::default(), Vec::new());
        replies.bytes.push(EXECUTED);
        for call in calls.ops().iter() {
            answer.clear();
            let outcome = self.run(&call, ScriptCall::text(&call), site, context, &mut answer)?;
            if outcome == CallOutcome::Refused
                || split_answer(&answer).0.starts_with(b"-OOM")
                || replies.bytes.len() + answer.len() > bytes_max
            {
                return Err(RetryReason::MissingKeys);
            }
            if context.is_late(false) {
                return Err(RetryReason::TimedOut);
            }
            push_length_prefixed(&answer, &mut replies.bytes);
            self.buffers.tally.iter().for_each(|(spec, counts)| tally.add(spec, counts));
        }
        self.buffers.tally = tally;
        Ok(calls.ops().heads().map(|head| head.table).collect())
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

/// Returns whether a program came with a source, so that sending it again would not help.
fn has_text(program: &Op<'_>) -> bool {
    let has_text = |call: Op<'_>| !ScriptCall::text(&call).is_empty();
    match is_transaction(program) {
        true => calls_of(program).is_some_and(|calls| calls.iter().any(has_text)),
        false => has_text(*program),
    }
}
