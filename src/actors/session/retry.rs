//! Resends operations that have reached a node other than their partition's leader. They were not
//! executed, so that is always safe. They wait for a leader for as long as their [`RetryBudget`]
//! allows. Operations on the same partition are resent together, in their original order.
//!
//! A partition that a split or merge has replaced rejects operations in the same way. Each command
//! is then planned again for the new partitions. If a split has separated `a` from `b`, `MGET a b`
//! becomes a transaction. A later `SET a 1` in the batch waits for it, or the `MGET` could see that
//! write.

use super::outcome::{into_replies, stopping, write_result};
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::messages::execute::Outcome;
use crate::actors::worker::WorkerState;
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::{RetryBudget, WaitLimits};
use quorate_batch::round::Redirect;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::plan::{self, Plan};
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use quorate_commands::{Redis, refusal_text, spec};
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::borrow::BorrowMut;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// Returns the configured limits on a command's waits.
pub(super) fn wait_limits(worker: &WorkerState) -> WaitLimits {
    WaitLimits { leader: worker.node.limits().failover_wait, locks: worker.setup.limits.lock_wait }
}

/// Returns whether a command that began at `begun` may be planned again after a split or merge.
/// Each plan waits again for its leaders, so a series of splits could otherwise hide a lost
/// partition for ever.
pub(super) fn may_plan_again(begun: Instant, worker: &WorkerState) -> bool {
    let WaitLimits { leader, locks } = wait_limits(worker);
    begun.elapsed() < leader.max(locks)
}

/// Sends a batch to a partition's leader, without retries. The caller may drop the receiver.
pub(super) fn send(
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
pub(super) fn execute_on_leader<B: BorrowMut<RetryBudget>>(
    worker: &Rc<WorkerState>,
    partition: PartitionId,
    batch: Batch,
    budget: B,
) -> impl Future<Output = io::Result<(Batch, Replies)>> + use<B> {
    execute_for_client(worker, Period::INTERNAL, partition, batch, budget)
}

/// Like [`execute_on_leader`], for a request that a client has sent in `period`.
pub(super) fn execute_for_client<B: BorrowMut<RetryBudget>>(
    worker: &Rc<WorkerState>,
    period: Period,
    partition: PartitionId,
    batch: Batch,
    mut budget: B,
) -> impl Future<Output = io::Result<(Batch, Replies)>> + use<B> {
    let (router, worker) = (&worker.router, worker.clone());
    let outcome = router.execute_for(period, router.route(partition), batch, Replies::default());
    async move {
        let (batch, replies) = into_replies(outcome.await)?;
        match replies.not_leader.is_empty() {
            true => Ok((batch, replies)),
            false => {
                retry_on_leader(batch, replies, (0, false), period, &worker, budget.borrow_mut())
                    .await
            }
        }
    }
}

/// Resends the operations that reached a non-leader, until a leader answers or `budget` runs out.
/// Returns the batch and the combined replies. An operation that the leader defers, for example
/// because its reply exceeds `allowance` bytes, stays unanswered.
///
/// `is_partial` means that the operations are parts of a larger command. A split or merge then
/// fails them with [`Refusal::Replaced`], so that the caller plans the whole command again.
///
/// The operations are refused if the other nodes have given this node up since `period`.
///
/// # Errors
/// When the node is stopping.
pub(super) async fn retry_on_leader(
    batch: Batch,
    mut replies: Replies,
    (allowance, is_partial): (u32, bool),
    period: Period,
    worker: &WorkerState,
    budget: &mut RetryBudget,
) -> io::Result<(Batch, Replies)> {
    let mut redirect = Redirect::of(&mut replies);
    while !redirect.is_done() {
        let delay = budget.resend_delay(wait_limits(worker));
        let Some(delay) = delay.filter(|_| !redirect.is_closed(&batch)) else {
            redirect.give_up(&batch, |partition, reply| {
                Redis::refuse(&Refusal::NoLeader(partition), reply);
            });
            break;
        };
        let begun = Instant::now();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        if !worker.router.gate.pass(period).await {
            redirect.give_up(&batch, |_, reply| Redis::refuse(&Refusal::Absent, reply));
            break;
        }
        let mut pending = Vec::new();
        let route = |op: &Op<'_>| {
            let head = match is_replaced(op.head, worker) {
                false => op.head,
                true => match plan_again(op, is_partial, worker)?.2 {
                    Plan::One(head) if !is_replaced(head, worker) => head,
                    _ => return None,
                },
            };
            Some((worker.router.route(head.partition), head))
        };
        let mut parts = redirect.take_by_destination(&batch, route);
        while parts.is_empty()
            && let Some(index) = redirect.take_first()
        {
            let replies =
                Box::pin(run_as_transaction(&batch.op(index as usize), is_partial, period, worker))
                    .await?;
            redirect.take(&[index], &replies);
            (parts, *budget) =
                (redirect.take_by_destination(&batch, route), RetryBudget::default());
        }
        for (destination, (indices, part)) in parts {
            let outcome =
                worker.router.execute_for(period, destination, part, Replies::within(allowance));
            pending.push((indices, outcome));
        }
        let mut is_waiting = false;
        for (indices, outcome) in pending {
            let (_, replies) = into_replies(outcome.await)?;
            is_waiting |= !replies.not_leader.is_empty();
            redirect.take(&indices, &replies);
        }
        let took = if enabled(Rule::LeaderWaitsTimeOut) { begun.elapsed() } else { Duration::ZERO };
        // A pipeline whose commands alternate between operations and transactions needs many
        // rounds, but waits for no leader.
        if is_waiting {
            budget.on_resent(took);
        }
    }
    let replies = redirect.finish::<Redis>(&batch, &replies);
    Ok((batch, replies))
}

fn is_replaced(head: OpHead, worker: &WorkerState) -> bool {
    let slot_map = &worker.setup.slot_map;
    slot_map.is_replaced(head.partition)
        && !(Redis::ignores_seal(head.code) && slot_map.is_stored(head.partition))
}

/// Plans the client's command behind an operation for the current partitions. Returns `None` for a
/// part of a command, and for an internal operation.
fn plan_again(
    op: &Op<'_>,
    is_partial: bool,
    worker: &WorkerState,
) -> Option<(&'static Spec, ArgvBuf, Plan)> {
    let (spec, _) =
        spec::by_code(op.head.code).filter(|(spec, _)| !is_partial && !spec.is_internal())?;
    let args: ArgvBuf = std::iter::once(spec.name.as_bytes()).chain(op.args.iter()).collect();
    let plan =
        plan::plan(spec, args.argv(), &worker.setup.routing_context(op.head.table, op.head.resp3));
    Some((spec, args, plan))
}

/// Runs the command of an operation that no single partition can run any more, and returns its
/// reply.
async fn run_as_transaction(
    op: &Op<'_>,
    is_partial: bool,
    period: Period,
    worker: &WorkerState,
) -> io::Result<Replies> {
    let mut replies = Replies::default();
    let mut reply = Reply::new(&mut replies.bytes, op.head.resp3);
    let begun = Instant::now();
    loop {
        // A command that names its partition cannot follow it.
        let planned = plan_again(op, is_partial, worker)
            .filter(|(.., plan)| !matches!(plan, Plan::One(head) if is_replaced(*head, worker)));
        match planned.map(|(spec, args, plan)| plan.into_transaction(spec, args.argv())) {
            Some(Ok((work, layout))) => match begin(worker, work, period).await? {
                TxnResult::Refused(Refusal::Replaced) if may_plan_again(begun, worker) => continue,
                ended => write_result(ended, &mut reply, |all, reply| layout.merge(&all, reply)),
            },
            Some(Err(error)) => reply.error(&error),
            None => reply.error(&refusal_text(&Refusal::Replaced)),
        }
        replies.end();
        return Ok(replies);
    }
}

/// Sends a transaction to the Coordinator, and waits for its result.
///
/// # Errors
/// When the node is stopping.
pub(super) async fn begin(
    worker: &WorkerState,
    work: TxnRequest,
    period: Period,
) -> io::Result<TxnResult> {
    let (ended, result) = oneshot::channel();
    worker.router.coordinator.do_send(Begin(vec![Start { work, ended, period }]));
    result.await.map_err(|_| stopping())
}
