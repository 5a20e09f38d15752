//! Retries operations that reached a node that is not the leader of their partition.
//!
//! Such operations were not executed, so they can safely be resent. While there is no leader they
//! wait, for at most [`Limits::failover_wait`](quorate_config::Limits). Operations on the same
//! partition are resent together, in their original order.

use super::outcome::into_replies;
use crate::actors::messages::execute::{Execute, ReplyTo};
use crate::actors::worker::WorkerState;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::round::Redirect;
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The most that one attempt counts towards the failover timeout. A node that is not the leader
/// replies at once, so a longer attempt was waiting for a busy leader.
const ATTEMPT_CHARGE_MAX: Duration = Duration::from_millis(100);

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
    worker: Rc<WorkerState>,
) -> io::Result<(Batch, Replies)> {
    let mut waited = Duration::ZERO;
    let mut redirect = Redirect::of(&mut replies);
    let mut pause = Duration::ZERO;
    while !redirect.is_done() {
        if waited >= worker.node.limits().failover_wait {
            redirect.give_up(&batch, |partition, reply| {
                Redis::refuse(&Refusal::NoLeader(partition), reply);
            });
            break;
        }
        let begun = Instant::now();
        sleep(pause).await;
        pause = RETRY_DELAY;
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
        waited += begun.elapsed().min(ATTEMPT_CHARGE_MAX);
    }
    let replies = redirect.finish::<Redis>(&batch, &replies);
    Ok((batch, replies))
}
