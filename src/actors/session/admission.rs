//! Admission control for large requests.
//!
//! A replicated write is copied about eight times on its node: into a batch, a log entry, the WAL's
//! buffers and the packets for other nodes. Without a limit, a few clients that send large values
//! at once could exhaust a small node's memory faster than the memory alarm reacts.
//!
//! A Session therefore obtains a share of the node's [`RequestBudget`] before it reads the rest of
//! a large request, and returns the share after the reply. Requests wait in arrival order, with
//! their bytes in the kernel's socket buffers. Small requests never wait: a deep pipeline of them
//! is read in large pieces if a share is free, and otherwise in ordinary ones.
//!
//! A client that sends too slowly loses its share, and waits for another when more input has
//! arrived. A share also expires after [`LEASE`], for example if a partition is unavailable.

use super::pipeline::HELD_BYTES_MAX;
use super::{READ_BYTES, Session};
use quorate_batch::in_flight::InFlight;
use quorate_commands::transaction::Queue;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// The size in bytes above which a request needs admission. The commands since `MULTI` count as one
/// request.
const LARGE_BYTES: usize = READ_BYTES;

/// The minimum size in bytes of the next share of a request that has outgrown its share. The size of
/// a request with many arguments is unknown until its end. With small steps, all such requests would
/// grow in turn, and be in memory at once.
const OPEN_ENDED_BYTES: usize = 4 << 20;

/// The average rate at which a client must send to keep its share.
const BYTES_PER_MS_MIN: u64 = 4 << 10;

/// The size in bytes of the reads from a client that sends more than fits in the ordinary buffer.
/// Each read becomes one log entry per partition, so a bulk load needs fewer syncs and packets.
const PIPELINE_READ_BYTES: usize = 96 << 10;

/// The budget is 1/n of the node's available memory.
const MEMORY_PART: u64 = 128;

/// The time after which a request loses its share.
const LEASE: Duration = Duration::from_millis(250);

/// The number of leases for which a request keeps its share during a memory alarm. On an overloaded
/// node, expired shares would otherwise admit requests faster than they finish.
const ALARM_LEASES_MAX: usize = 8;

/// A node's limit on the total size of the large requests in progress.
#[derive(Debug)]
pub struct RequestBudget {
    /// One permit per byte.
    free: Arc<Semaphore>,
    bytes: u32,
}

impl RequestBudget {
    /// Creates the budget of a node with `available` bytes of memory, or 0 if that is unknown.
    pub fn new(available: u64) -> RequestBudget {
        let bytes = u32::try_from(available / MEMORY_PART).ok().filter(|bytes| *bytes > 0);
        let bytes = bytes.unwrap_or(u32::MAX);
        RequestBudget { free: Arc::new(Semaphore::new(bytes as usize)), bytes }
    }

    /// Returns whether a share of `share` bytes suffices for a request of `bytes`.
    fn covers(&self, share: usize, bytes: usize) -> bool {
        bytes.min(self.bytes as usize) <= share
    }

    /// Waits for a share of `bytes`, or for the whole budget if that is smaller. Dropping the result
    /// returns the share.
    async fn acquire(
        &self,
        bytes: usize,
        is_alarmed: impl Fn() -> bool + 'static,
    ) -> oneshot::Sender<()> {
        let bytes = bytes.min(self.bytes as usize) as u32;
        let permit = self.free.clone().acquire_many_owned(bytes).await;
        let (share, mut returned) = oneshot::channel();
        actix_rt::spawn(async move {
            for _ in 0..ALARM_LEASES_MAX {
                if timeout(LEASE, &mut returned).await.is_ok() || !is_alarmed() {
                    break;
                }
            }
            drop(permit);
        });
        share
    }
}

/// The share of an admitted request.
pub(super) struct Admission {
    bytes: usize,
    /// The request's [`Session::request_round`].
    round: u64,
    /// The time of admission, and the number of bytes that the Session had received by then.
    since: Instant,
    received: u64,
    /// Closed once the share has expired.
    share: oneshot::Sender<()>,
}

impl Session {
    /// Returns whether [`Session::admit`] must precede the next read.
    #[inline]
    pub(super) fn needs_admission(&self) -> bool {
        self.admission.is_some() || self.has_filled_input || self.request_bytes() > LARGE_BYTES
    }

    /// Returns the share of the finished requests, and waits until the next large read may start.
    /// The wait ends early if the Session must close.
    pub(super) async fn admit(&mut self) {
        let is_deep_pipeline = self.has_filled_input && !self.input.is_empty();
        let read_bytes = if is_deep_pipeline { PIPELINE_READ_BYTES } else { READ_BYTES };
        let (mut bytes, round) = (self.request_bytes().max(read_bytes), self.request_round());
        if let Some(admission) = self.admission.take() {
            if admission.round != round {
                // Large buffers exist only under admission.
                self.input.shrink_to(READ_BYTES);
                self.gathered.in_flight = InFlight::new(self.in_flight.len(), HELD_BYTES_MAX);
            } else if !self.worker.setup.request_budget.covers(admission.bytes, bytes) {
                bytes = bytes.max(2 * admission.bytes).max(OPEN_ENDED_BYTES);
            } else if self.keeps_pace(&admission).await {
                self.admission = Some(admission);
                return;
            } else {
                bytes = bytes.max(admission.bytes);
            }
        }
        // Before login, requests are short and are never copied.
        if bytes <= LARGE_BYTES || !self.state.guard.is_logged_in() {
            return;
        }
        let (worker, is_large) = (self.worker.clone(), self.request_bytes() > LARGE_BYTES);
        if is_large {
            // An option or `EXEC` after a large value must not need another share.
            bytes = bytes.max(self.request_bytes() + LARGE_BYTES);
            self.await_input().await;
        }
        let is_alarmed = move || worker.router.memory_alarm.is_raised((worker.setup.clock)().mono);
        let gives_up = poll_fn(|context| match !is_large || self.entry.signal.poll(context) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        });
        tokio::select! {
            biased;
            share = self.worker.setup.request_budget.acquire(bytes, is_alarmed) => {
                let (since, received) = (Instant::now(), self.state.client.usage.received);
                self.admission = Some(Admission { bytes, round, since, received, share });
                self.input.reserve_exact(read_bytes.saturating_sub(self.input.len()));
            }
            () = gives_up => {}
        }
    }

    /// Waits for more of an admitted request. Returns false if the client is too slow to keep its
    /// share, or if the share has expired.
    async fn keeps_pace(&mut self, admission: &Admission) -> bool {
        let received = self.state.client.usage.received - admission.received;
        let allowance = Duration::from_millis(received / BYTES_PER_MS_MIN);
        timeout_at(admission.since + allowance, self.await_input()).await.is_ok()
            && !admission.share.is_closed()
    }

    /// Waits until a read would not block, or the Session must close.
    async fn await_input(&mut self) {
        self.update_info();
        self.entry.awaits_request.set(true);
        poll_fn(|context| match self.entry.signal.poll(context) {
            true => Poll::Ready(()),
            false => self.stream.poll_input(context).map(drop),
        })
        .await;
        self.entry.awaits_request.set(false);
    }

    /// Returns a number that changes when the incomplete request has been executed.
    fn request_round(&self) -> u64 {
        match self.state.queue {
            Some(_) => self.state.multi_round,
            None => self.state.client.usage.rounds,
        }
    }

    /// Returns the size in bytes that the incomplete request is known to have at least.
    #[inline]
    fn request_bytes(&self) -> usize {
        let queued = self.state.queue.as_ref().map_or(0, Queue::bytes);
        queued + self.requests.required_len(self.input.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn request_waits_until_an_earlier_share_is_returned_or_expires() {
        actix_rt::System::new().block_on(async {
            let budget = RequestBudget::new(100 * MEMORY_PART);
            let acquire = |bytes| budget.acquire(bytes, || false);
            let first = acquire(60).await;
            assert!(acquire(41).now_or_never().is_none());
            assert!(acquire(40).now_or_never().is_some());
            drop(first);

            let _stuck = acquire(usize::MAX).await;
            assert!(acquire(1).now_or_never().is_none());
            acquire(1).await;
        });
    }
}
