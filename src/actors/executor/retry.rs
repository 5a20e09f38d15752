//! Resends operations that have reached a node other than their partition's leader. They were not
//! executed, so that is always safe. They wait for a leader for as long as their [`RetryBudget`]
//! allows. Operations on the same partition are resent together, in their original order.
//!
//! A partition that a split or merge has replaced rejects operations in the same way. Each command
//! is then planned again for the new partitions. If a split has separated `a` from `b`, `MGET a b`
//! becomes a transaction. A later `SET a 1` in the batch waits for it, or the `MGET` could see that
//! write.
//!
//! A program that its leader has declined runs [under locks](super::under_locks), and the later
//! operations of its batch wait for it in the same way.

use super::under_locks::{Caller, commit};
use crate::actors::messages::execute::{Outcome, stopping};
use crate::actors::tags::RoundTag;
use crate::actors::worker::WorkerState;
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::RetryBudget;
use quorate_batch::round::Redirect;
use quorate_batch::{Batch, Op, OpHead, OpResult, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::Redis;
use quorate_scripting::attempts::{KeyedRequest, current_head};
use quorate_scripting::call::is_call;
use quorate_scripting::schedule::{is_declined, needs_time};
use quorate_scripting::transaction::is_transaction;
use std::borrow::BorrowMut;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// Sends a batch to a partition's leader, without retries. The caller may drop the receiver.
pub(crate) fn send(
    worker: &WorkerState,
    partition: PartitionId,
    batch: Batch,
) -> oneshot::Receiver<Outcome> {
    worker.router.execute(worker.router.route(partition), batch, Replies::default())
}

/// Executes one of the node's own requests on a partition's leader, and follows leader changes. The
/// batch is sent before the future is first polled. A failed batch yields error replies.
///
/// # Errors
/// When the node is stopping.
pub(crate) fn execute_on_leader<B: BorrowMut<RetryBudget>>(
    worker: &Rc<WorkerState>,
    partition: PartitionId,
    batch: Batch,
    budget: B,
) -> impl Future<Output = io::Result<(Batch, Replies)>> + use<B> {
    execute_for_client(worker, Period::INTERNAL, partition, batch, budget)
}

/// Like [`execute_on_leader`], for a request that a client has sent in `period`.
pub(crate) fn execute_for_client<B: BorrowMut<RetryBudget>>(
    worker: &Rc<WorkerState>,
    period: Period,
    partition: PartitionId,
    batch: Batch,
    mut budget: B,
) -> impl Future<Output = io::Result<(Batch, Replies)>> + use<B> {
    let (router, worker) = (&worker.router, worker.clone());
    let outcome = router.execute_for(period, router.route(partition), batch, Replies::default());
    async move {
        let (batch, replies) = outcome.await.map_err(|_| stopping())?;
        match replies.not_leader.is_empty() {
            true => Ok((batch, replies)),
            false => {
                let retry = Retry { worker, period, allowance: 0, is_partial: false, caller: None };
                retry.run(batch, replies, budget.borrow_mut()).await
            }
        }
    }
}

/// The terms on which a batch's operations are repeated.
pub(super) struct Retry {
    pub worker: Rc<WorkerState>,
    /// The operations are refused if the other nodes have given this node up since this period.
    pub period: Period,
    /// The limit on the replies in bytes, or 0 for none. An operation that exceeds it stays
    /// unanswered.
    pub allowance: u32,
    /// Whether the operations are parts of a larger command. A split or merge then fails them with
    /// [`Refusal::Replaced`], so that the caller plans the whole command again.
    pub is_partial: bool,
    /// The sender of the batch's programs, if it has any.
    pub caller: Option<Rc<Caller>>,
}

impl Retry {
    /// Repeats the operations that reached a non-leader or were declined, until they have run or
    /// `budget` runs out. Returns the batch and the combined replies.
    ///
    /// # Errors
    /// When the node is stopping.
    pub(super) async fn run(
        &self,
        batch: Batch,
        replies: Replies,
        budget: &mut RetryBudget,
    ) -> io::Result<(Batch, Replies)> {
        let Retry { worker, period, allowance, .. } = self;
        let declined = |index, answer: &[u8]| is_declined(&batch, index, answer);
        let answered = Vec::from_iter(0..replies.len().min(batch.len()) as u32);
        let mut redirect = Redirect::of(&batch, replies);
        redirect.decline(&answered, declined);
        while !redirect.is_done() {
            let delay = budget.resend_delay(worker.wait_limits());
            let Some(delay) = delay.filter(|_| !redirect.is_closed()) else {
                redirect.give_up(|id, reply| Redis::refuse(&Refusal::NoLeader(id), reply));
                break;
            };
            let begun = Instant::now();
            if !delay.is_zero() {
                sleep(delay).await;
            }
            if !worker.router.gate.pass(*period).await {
                redirect.give_up(|_, reply| Redis::refuse(&Refusal::Absent, reply));
                break;
            }
            let mut parts = redirect.by_destination(|op| self.route(op));
            while parts.is_empty()
                && let Some(first) = redirect.first_pending()
            {
                let ran = self.run_as_transaction(&batch, first as usize, &redirect);
                let replies = Box::pin(ran).await?;
                redirect.take(&Vec::from_iter((first..).take(replies.len().max(1))), &replies);
                parts = redirect.by_destination(|op| self.route(op));
                *budget = RetryBudget::default();
            }
            let sent = parts.into_iter().map(|(lane, (indices, part))| {
                (
                    indices,
                    worker.router.execute_for(*period, lane, part, Replies::within(*allowance)),
                )
            });
            let mut is_waiting = false;
            for (indices, outcome) in Vec::from_iter(sent) {
                let (_, replies) = outcome.await.map_err(|_| stopping())?;
                is_waiting |= !replies.not_leader.is_empty();
                redirect.take(&indices, &replies);
                redirect.decline(&indices, declined);
            }
            // A pipeline whose commands alternate between operations and transactions needs many
            // rounds, but waits for no leader.
            if is_waiting {
                let counts = enabled(Rule::LeaderWaitsTimeOut);
                budget.on_resent(if counts { begun.elapsed() } else { Duration::ZERO });
            }
        }
        let replies = redirect.finish::<Redis>();
        Ok((batch, replies))
    }

    /// Returns an operation's destination and current head, or `None` if it needs a transaction.
    fn route(&self, op: &Op<'_>) -> Option<(usize, OpHead)> {
        let place = self.worker.setup.routing_context(op.head.table, op.head.resp3);
        let head = current_head(op, self.is_partial, &place)?;
        Some((self.worker.router.route(head.partition), head))
    }

    /// Runs the operation at index `first`, which no single partition can run, and returns its
    /// reply. If a script has needed locks, the following ones probably do too, so they run with it.
    async fn run_as_transaction(
        &self,
        batch: &Batch,
        first: usize,
        redirect: &Redirect<'_>,
    ) -> io::Result<Replies> {
        let op = batch.op(first);
        if let Some(caller) = self.caller.as_ref().filter(|_| is_call(op.head)) {
            let is_waiting_script = |index: &usize| {
                is_call(batch.head(*index))
                    && !is_transaction(&batch.op(*index))
                    && !matches!(redirect.result(*index), OpResult::Answered(_))
            };
            let (count, mut programs) =
                ((first..batch.len()).take_while(is_waiting_script).count(), Batch::new());
            (first..first + count.max(1)).for_each(|index| programs.push_op(&batch.op(index)));
            programs.inherit_tag(batch, first..first + count.max(1));
            let home = needs_time(redirect.last_result(first)).then_some(op.head.partition);
            return caller.run(programs, home, (self.allowance, self.period), &self.worker).await;
        }
        let Some(mut command) = KeyedRequest::of_op(&op).filter(|_| !self.is_partial) else {
            let mut replies = Replies::default();
            Redis::refuse(&Refusal::Replaced, &mut replies.bytes);
            replies.end();
            return Ok(replies);
        };
        commit(
            &mut command,
            (self.allowance, self.period),
            RoundTag::of(batch, first),
            &self.worker,
        )
        .await
    }
}
