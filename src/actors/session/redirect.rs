//! Retries operations that reached a node that is not the leader of their partition.
//!
//! Such operations were not executed, so they can safely be resent. While there is no leader they
//! wait, for as long as their [`RetryBudget`] allows. Operations on the same partition are resent
//! together, in their original order.

use super::outcome::into_replies;
use crate::actors::messages::execute::{Execute, ReplyTo};
use crate::actors::worker::WorkerState;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::{RetryBudget, WaitLimits};
use quorate_batch::round::Redirect;
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
use std::io;
use std::rc::Rc;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// Returns the configured limits on a command's waits.
pub(super) fn wait_limits(worker: &WorkerState) -> WaitLimits {
    WaitLimits { leader: worker.node.limits().failover_wait, locks: worker.setup.limits.lock_wait }
}

/// Like [`retry_within`], for a command that has not waited before.
pub(super) async fn retry_on_leader(
    batch: Batch,
    replies: Replies,
    allowance: u32,
    worker: Rc<WorkerState>,
) -> io::Result<(Batch, Replies)> {
    retry_within(batch, replies, allowance, &worker, &mut RetryBudget::default()).await
}

/// Resends the operations that reached a non-leader until a leader answers them or the timeout
/// expires. Returns the batch and the combined replies. Operations that a leader has deferred stay
/// unanswered. `allowance` is the batch's [`Replies::allowance`].
///
/// # Errors
/// When the node is stopping.
pub(super) async fn retry_within(
    batch: Batch,
    mut replies: Replies,
    allowance: u32,
    worker: &WorkerState,
    budget: &mut RetryBudget,
) -> io::Result<(Batch, Replies)> {
    let mut redirect = Redirect::of(&mut replies);
    while !redirect.is_done() {
        let Some(delay) = budget.resend_delay(wait_limits(worker)) else {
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
            let (answer, outcome) = oneshot::channel();
            let answer = ReplyTo::Session(answer);
            let execute = Execute { batch: part, replies: Replies::within(allowance), answer };
            worker.router.execute(destination, execute);
            pending.push((indices, outcome));
        }
        for (indices, outcome) in pending {
            let (_, replies) = into_replies(outcome.await)?;
            redirect.take(&indices, &replies);
        }
        budget.on_resent(begun.elapsed());
    }
    let replies = redirect.finish::<Redis>(&batch, &replies);
    Ok((batch, replies))
}
