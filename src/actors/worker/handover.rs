//! Moves a thread's clients off a node that stops or drains. [`quorate_commands::handover`] makes
//! the decisions.

use super::WorkerState;
use quorate_commands::handover::{CLOSE_AFTER, UNBLOCK_AFTER, moving_notice, needs_notice};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval at which the notified clients are checked.
const POLL: Duration = Duration::from_millis(125);

/// Makes the current clients leave. Returns when each has left, or has been told to close after its
/// last reply.
pub async fn hand_over_clients(worker: Rc<WorkerState>) {
    let (notice, now) = (moving_notice(worker.router.node), worker.clock.now());
    let mut notified = Vec::new();
    for entry in worker.clients.all() {
        let is_notified = needs_notice(&entry.info.borrow(), entry.awaits_request.get(), now);
        match entry.output.borrow().upgrade().filter(|_| is_notified) {
            Some(output) => {
                worker.pubsub.push_to(&output, &notice);
                notified.push(entry.info.borrow().id);
            }
            None => entry.signal.raise(),
        }
    }
    let begun = Instant::now();
    while !notified.is_empty() {
        sleep(POLL).await;
        notified.retain(|id| {
            let Some(entry) = worker.clients.get(*id) else { return false };
            if begun.elapsed() >= CLOSE_AFTER {
                entry.signal.raise();
                return false;
            }
            if begun.elapsed() >= UNBLOCK_AFTER {
                worker.blocked.unblock(*id, false);
                // A subscriber that waits for a message reconnects only after it has read one.
                if entry.info.borrow().topics.any()
                    && let Some(output) = entry.output.borrow().upgrade()
                {
                    worker.pubsub.push_to(&output, &notice);
                }
            }
            true
        });
    }
}
