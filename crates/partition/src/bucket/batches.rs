//! The execution of a batch of operations.
//!
//! A batch runs in passes: prefetch the keys' hash table entries, their values and the collection
//! contents, then execute. Its CPU cache misses thus overlap. An operation that waits for a lock,
//! or whose reply waits for the log, leaves a *hole* in the batch's replies. The batch is set aside
//! until every hole has its final reply.

use super::admission::admit_op;
use super::parking::ParkedBatch;
use super::turns::TURN_NS;
use super::{Bucket, Outbox};
use crate::Partition;
use crate::op::{ExecuteStatus, OpWaiter, Parked};
use crate::prefetch::{prefetch, prefetch_further_keys};
use quorate_base::ids::Now;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::{
    LARGEST_REPLY_BYTES_MAX, StateMachine, is_repeatable, too_long, value_bytes,
};

use quorate_batch::{Batch, Op, OpHead, Replies};

/// The total size in bytes of a batch's replies above which the batch stops; the remaining
/// operations run when they are resubmitted. Operations that wait for the log or a lock count with
/// their estimated reply size.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 20;

/// The number of processed bytes at which a batch stops early. This corresponds to about ten
/// milliseconds in which no other client is served.
const BATCH_COST_MAX: usize = 1 << 24;

/// The most operations of a batch that [count their steps](quorate_base::work) and wait for a lock.
const WAITING_COUNTED_MAX: usize = 4;

/// The result of submitting a batch.
#[derive(Debug)]
pub enum Executed {
    /// The batch is finished and is returned with its replies. If it stopped early, the operations
    /// after the last reply did not run and must be resubmitted.
    Done(Batch, Replies),
    /// The batch is waiting for the log or a lock. It will appear in [`Outbox::completed`] under
    /// this handle.
    Parked(Parked),
}

/// The progress of the batch that is running.
#[derive(Debug)]
pub(super) struct BatchRun {
    /// The handle that the batch gets if it is parked.
    pub(super) parked: Parked,
    /// The number of replies that wait for the log or a lock.
    pub(super) holes: usize,
    /// Whether an operation has yet to run, after a wait for a lock or for the log.
    pub(super) has_waiting_op: bool,
    /// The estimated size in bytes of the replies that are not computed yet.
    late: usize,
    /// The most bytes by which one of the waiting writes may enlarge a value.
    growth: usize,
    /// The bytes processed so far. See `BATCH_COST_MAX`.
    cost: usize,
    /// The requester's limit on the replies in bytes, and the lower of that and the Bucket's limit.
    allowance: usize,
    pub(super) bytes_max: usize,
    /// Whether the operations that add data need a check before they run.
    is_checked: bool,
}

impl BatchRun {
    /// Leaves a hole for an operation that will run later.
    #[inline]
    fn expect_reply<M: StateMachine>(&mut self, partition: &Partition<M>, op: &Op<'_>) {
        self.holes += 1;
        self.has_waiting_op = true;
        if M::returns_values(op) {
            let held = value_bytes::<M>(partition.replica().tables(), op);
            self.late = self.late.saturating_add(held).saturating_add(self.growth);
        }
        self.growth = self.growth.max(op.args.bytes().len()).max(M::max_growth(op));
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Runs a batch's operations in order, stopping early if the replies or the cost grow too
    /// large. The batch is parked if an operation must wait for the log or a lock.
    ///
    /// `replies` must be empty, and is reused for the result. It may carry an *allowance*: the
    /// requester's limit on the size of the replies in bytes.
    pub fn execute(
        &mut self,
        batch: Batch,
        mut replies: Replies,
        now: Now,
        out: &mut Outbox,
    ) -> Executed {
        if batch.len() > 1 {
            self.prefetch(batch.heads());
            let tables = |op: Op<'_>| Some(self.partition(op.head.partition)?.replica().tables());
            let ops = batch.iter().take_while(|op| op.args.len() > 1);
            prefetch_further_keys::<M>(ops.map_while(|op| Some((tables(op)?, op))));
        }
        let mut run = self.begin_batch(&replies);
        for op in batch.iter() {
            if !self.execute_next(&mut run, &op, &mut replies, now, out) {
                break;
            }
        }
        self.end_batch(&run, batch, replies)
    }

    /// Runs a batch of blocking pops, whose first operation only marks it as such. Stops before a pop
    /// that would wait for a lock or overtake a blocked client, and after a reply that `ends_run`.
    pub fn execute_pops(
        &mut self,
        batch: Batch,
        ends_run: fn(&[u8]) -> bool,
        now: Now,
        out: &mut Outbox,
    ) -> Executed {
        let mut replies = Replies::default();
        let mut run = self.begin_batch(&replies);
        replies.end();
        for op in batch.iter().skip(1) {
            let Some(partition) = self.partition(op.head.partition) else { break };
            let (tables, mut is_awaited) = (partition.replica().tables(), false);
            M::keys(&op, &mut |table, key| {
                is_awaited |= tables.observers.waiters.is_awaited(table, tables.hasher().hash(key));
            });
            if is_awaited && enabled(Rule::PopRunsRespectQueues)
                || partition.locks().is_none_or(|locks| locks.blocks::<M>(&op))
                || !self.execute_next(&mut run, &op, &mut replies, now, out)
                || ends_run(replies.get(replies.len() - 1))
            {
                break;
            }
        }
        self.end_batch(&run, batch, replies)
    }

    #[inline(always)]
    pub(super) fn begin_batch(&self, replies: &Replies) -> BatchRun {
        BatchRun {
            parked: self.parking.next(),
            holes: 0,
            has_waiting_op: false,
            late: 0,
            growth: 0,
            cost: 0,
            allowance: replies.bytes_max(),
            bytes_max: replies.bytes_max().min(self.reply_bytes_max),
            is_checked: self.eventual.has_replicas() || self.memory.budget.has_full_table,
        }
    }

    /// Runs the first operation of a batch that has no reply yet. Returns whether the batch may
    /// continue.
    #[inline(always)]
    pub(super) fn execute_next(
        &mut self,
        run: &mut BatchRun,
        op: &Op<'_>,
        replies: &mut Replies,
        now: Now,
        out: &mut Outbox,
    ) -> bool {
        let id = self.eventual.local_replica_for(op.head.partition);
        let waiter = OpWaiter { parked: run.parked, index: replies.len() as u32 };
        match self.partitions.get_mut(id) {
            Some(partition) => {
                if let more @ 1.. =
                    M::cost(op, &mut || value_bytes::<M>(partition.replica().tables(), op))
                {
                    // Earlier operations have spent these steps. Taking them here keeps the count
                    // off the path of cheap operations, and stops a batch one operation later.
                    let spent = quorate_base::work::take_cost();
                    run.cost = run.cost.saturating_add(more).saturating_add(spent);
                }
                let took = if run.is_checked
                    && M::grows(op.head.code)
                    && let Err(refusal) =
                        admit_op(&self.memory, &self.eventual, partition, op, &mut run.cost)
                {
                    M::refuse(&refusal, &mut replies.bytes);
                    ExecuteStatus::Done
                } else {
                    partition.execute(
                        op,
                        now,
                        waiter,
                        (run.allowance, &self.memory.budget),
                        &mut replies.bytes,
                    )
                };
                let touched = partition.has_ready();
                match took {
                    ExecuteStatus::Done => {}
                    ExecuteStatus::Held => {
                        run.holes += 1;
                        if partition.replica().tables().timer.nanos() >= TURN_NS
                            && M::is_metered(op.head.code)
                            && enabled(Rule::TurnsAreBounded)
                        {
                            run.cost = usize::MAX;
                        }
                    }
                    ExecuteStatus::Proposed => run.expect_reply::<M>(partition, op),
                    ExecuteStatus::Blocked(lock_requests) => {
                        run.expect_reply::<M>(partition, op);
                        self.counts.waits += 1;
                        // Operations that count their steps have no estimate, and will run in a row.
                        if M::cost(op, &mut || 0) > 0 {
                            run.cost =
                                run.cost.saturating_add(BATCH_COST_MAX / WAITING_COUNTED_MAX);
                        }
                        if !self.parking.wait_for_locks(partition, waiter, lock_requests, now, out)
                            && enabled(Rule::BatchesStopBehindScripts)
                        {
                            run.cost = usize::MAX;
                        }
                    }
                    ExecuteStatus::NotLeader => replies.not_leader.push(waiter.index),
                    ExecuteStatus::Oversized(bytes) => {
                        replies.set_needed(bytes);
                        self.partitions.mark_dirty(id);
                        return false;
                    }
                }
                if touched {
                    self.partitions.mark_dirty(id);
                }
            }
            _ => replies.not_leader.push(waiter.index),
        }
        if replies.bytes.len().saturating_add(run.late) > run.bytes_max
            && self.stop_after(op.head, replies, run.late)
        {
            return false;
        }
        replies.end();
        // Replication between eventual replicas repeats a whole batch that stops, so it would never
        // finish.
        let is_outdated = self.memory.budget.needs_measurement() && M::is_metered(op.head.code);
        run.cost <= BATCH_COST_MAX && !is_outdated
    }

    /// Returns a batch with its replies, or parks it if some of them wait.
    #[inline(always)]
    pub(super) fn end_batch(&mut self, run: &BatchRun, batch: Batch, replies: Replies) -> Executed {
        self.counts.batches += 1;
        self.counts.operations += replies.len() as u64;
        if run.holes == 0 {
            return Executed::Done(batch, replies);
        }
        self.parking.put(run.parked, ParkedBatch::new(batch, replies, run.holes));
        Executed::Parked(run.parked)
    }

    /// Decides whether a batch with large replies stops. If so, finishes or drops the last reply.
    /// `late` is the estimated size in bytes of the replies of the operations that wait.
    #[cold]
    fn stop_after(&self, head: OpHead, replies: &mut Replies, late: usize) -> bool {
        let (total, allowance) = (replies.bytes.len(), replies.bytes_max());
        let last = total - replies.start(replies.len());
        let (is_read, expected) = (is_repeatable::<M>(head), total.saturating_add(late));
        // The estimates for writes are far too high: few return the value that they replace.
        let is_over_allowance = total > allowance || is_read && expected > allowance;
        if is_over_allowance {
            replies.set_needed(last);
        } else if expected <= self.reply_bytes_max {
            return false;
        }
        if last > LARGEST_REPLY_BYTES_MAX {
            replies.discard_partial();
            M::refuse(&too_long::<M>(head), &mut replies.bytes);
        } else if is_read && total > allowance && last > allowance / 2 {
            replies.discard_partial();
            replies.bytes.shrink_to_fit();
            return true;
        }
        replies.end();
        true
    }

    /// Prefetches the operations' keys into the CPU cache, so that their cache misses overlap.
    #[inline]
    pub fn prefetch(&self, heads: impl Iterator<Item = OpHead>) {
        prefetch::<M>(heads.map(|head| {
            let partition = self.partition(self.eventual.local_replica_for(head.partition));
            (partition.map(|partition| &partition.replica().tables().keyspace), head)
        }));
    }
}
