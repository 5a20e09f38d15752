//! Resends operations that have reached a node other than their partition's leader. They were not executed, so
//! that is always safe. They wait for a leader for as long as their [`RetryBudget`] allows. Operations on the same
//! partition are resent together, in their original order.

use super::outcome::into_replies;
use crate::actors::messages::execute::Outcome;
use crate::actors::worker::WorkerState;
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::{RetryBudget, WaitLimits};
use quorate_batch::round::Redirect;
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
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

/// Sends a batch to a partition's leader, without retries. The caller may drop the receiver.
pub(super) fn send(
    worker: &WorkerState,
    partition: PartitionId,
    batch: Batch,
) -> oneshot::Receiver<Outcome> {
    worker.router.execute(worker.router.route(partition), batch, Replies::default())
}

/// Executes one of the node's own requests on a partition's leader, and follows leader changes. The batch is
/// sent before the future is first polled. A failed batch yields error replies.
///
/// # Errors
/// When the node is stopping.
pub(super) fn execute_on_leader<B: BorrowMut<RetryBudget>>(
    worker: &Rc<WorkerState>,
    partition: PartitionId,
    batch: Batch,
    mut budget: B,
) -> impl Future<Output = io::Result<(Batch, Replies)>> + use<B> {
    let (router, worker) = (&worker.router, worker.clone());
    let outcome = router.execute(router.route(partition), batch, Replies::default());
    async move {
        let (batch, replies) = into_replies(outcome.await)?;
        match replies.not_leader.is_empty() {
            true => Ok((batch, replies)),
            false => retry_on_leader(batch, replies, 0, &worker, budget.borrow_mut()).await,
        }
    }
}

/// Resends the operations that reached a non-leader until a leader answers them or the timeout
/// expires. Returns the batch and the combined replies. Operations that a leader has deferred stay
/// unanswered. `allowance` is the batch's [`Replies::allowance`].
///
/// # Errors
/// When the node is stopping.
pub(super) async fn retry_on_leader(
    batch: Batch,
    mut replies: Replies,
    allowance: u32,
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
        sleep(delay).await;
        let mut pending = Vec::new();
        for (destination, (indices, part)) in
            redirect.take_by_destination(&batch, |partition| worker.router.route(partition))
        {
            let outcome = worker.router.execute(destination, part, Replies::within(allowance));
            pending.push((indices, outcome));
        }
        for (indices, outcome) in pending {
            let (_, replies) = into_replies(outcome.await)?;
            redirect.take(&indices, &replies);
        }
        let took = if enabled(Rule::LeaderWaitsTimeOut) { begun.elapsed() } else { Duration::ZERO };
        budget.on_resent(took);
    }
    let replies = redirect.finish::<Redis>(&batch, &replies);
    Ok((batch, replies))
}
