//! The task that closes the clients that are idle, do not read or have not logged in in time.
//!
//! An expired timeout does not prove that a client was silent. The thread may have been stalled,
//! and the client's request may be waiting in its socket. The task therefore notes the time, sleeps
//! so that the Sessions can read, and then applies the timeouts that had expired at that time.
//!
//! [`WorkerState::tick`] cannot do this, because missed ticks are made up back to back.

use super::WorkerState;
use std::rc::Rc;
use std::time::Duration;

/// The time between two checks. A client is closed up to three periods after its timeout.
const PERIOD: Duration = Duration::from_millis(200);

impl WorkerState {
    /// Enforces the timeouts of this thread's clients. Runs as long as the thread does.
    pub async fn enforce_timeouts(self: Rc<WorkerState>) {
        loop {
            let cutoff = (self.setup.clock)().mono;
            tokio::time::sleep(PERIOD).await;
            self.logins.expire(cutoff);
            let idle = self.node.idle_timeout().as_millis() as u64;
            let unread = self.node.limits().output_timeout.as_millis() as u64;
            let (now, cutoff) = (self.setup.steady(), self.setup.steady_at(cutoff));
            self.clients.close_timed_out(now, cutoff, idle, unread);
        }
    }
}
