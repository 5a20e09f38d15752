//! The waits for shares of the node's buffer budgets. [`quorate_batch::admission`] decides when a
//! connection needs a share, and of which size.
//!
//! A Session obtains a request's share before it reads the rest of the request, and returns it
//! after the reply. It obtains a reply's share before it resends the deferred read, and returns it
//! once the reply is written. A share also expires after a lease, for example if a partition is
//! unavailable.

use super::Session;
use super::node_query::killed;
use super::pipeline::HELD_BYTES_MAX;
use crate::actors::budgets::Share;
use crate::actors::worker::WorkerState;
use quorate_batch::admission::{ClientAllowance, PartialRequest, RequestShare, ShareSize};
use quorate_batch::in_flight::InFlight;
use quorate_commands::transaction::Queue;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The most commands that may merge replies above their allowances at once.
const MERGED_READS_MAX: u32 = 8;

/// An admitted request.
pub(super) struct Admission {
    terms: RequestShare,
    since: Instant,
    share: Share,
}

impl Session {
    /// Recomputes the allowance if the number of clients has changed.
    #[inline]
    pub(super) fn refresh_allowance(&mut self) {
        let clients = self.worker.setup.connected.load(Ordering::Relaxed);
        if clients != self.allowance.clients {
            self.allowance = self.worker.setup.allowance();
        }
    }

    /// Returns the maximum size in bytes of the next read.
    #[inline]
    pub(super) fn read_bytes_max(&self) -> usize {
        self.admission.as_ref().map_or(self.allowance.request, |admission| admission.share.bytes)
    }

    /// Returns whether [`Session::admit`] must precede the next read.
    #[inline]
    pub(super) fn needs_admission(&self) -> bool {
        self.admission.is_some()
            || self.has_filled_read
            || self.request_bytes() > self.allowance.request
    }

    /// Returns the share of the finished requests, and waits until the next large read may start.
    /// The wait ends early if the Session must close.
    pub(super) async fn admit(&mut self) {
        let (request, mut returned) = (self.partial_request(), None);
        if let Some(admission) = self.admission.take() {
            if self.keeps_pace(&admission, &request).await {
                self.admission = Some(admission);
                return;
            }
            if admission.terms.request.round != request.round {
                // Large buffers exist only under admission.
                self.input.shrink_to(self.allowance.request);
                self.gathered.in_flight = InFlight::new(self.in_flight.len(), HELD_BYTES_MAX);
            }
            returned = Some(admission.terms);
        }
        // Before login, requests are short and are never copied.
        let size = self.allowance.request_share(&request, returned.as_ref());
        let Some(size) = size.filter(|_| self.state.guard.is_logged_in()) else { return };
        if size.required > 0 {
            self.await_input().await;
        }
        let share = tokio::select! {
            biased;
            share = request_share(&self.worker, size) => share,
            () = poll_fn(|context| ready_if(self.entry.signal.poll(context))) => None,
        };
        let Some(share) = share else { return };
        if size.required < share.bytes {
            self.input.reserve_exact(share.bytes.saturating_sub(self.input.len()));
        }
        let terms = RequestShare { bytes: share.bytes, request };
        self.admission = Some(Admission { terms, since: Instant::now(), share });
    }

    /// Resumes the batch or transaction whose reply is due next, once there is room for the `needed`
    /// bytes of that reply.
    pub(super) async fn resume(&mut self, needed: u32) -> io::Result<()> {
        if !self.out.is_empty() {
            self.write_collected().await?;
        }
        self.free_large_buffers();
        let allowance = self.admit_reply(needed).await?;
        let resumed = self.gathered.in_flight.resume(allowance);
        if !resumed.is_empty() {
            self.begin(resumed, allowance);
        }
        Ok(())
    }

    /// Resumes the batch whose reply is due next, for a command that merges all of its replies.
    ///
    /// The command waits for only one share, because the replies that it has would be uncovered
    /// during a second wait. The share is therefore an estimate, and does not limit the replies.
    pub(super) async fn resume_merged(&mut self, needed: u32) -> io::Result<()> {
        if self.reply_share.is_none() {
            let missing = u32::try_from(self.gathered.in_flight.missing()).unwrap_or(u32::MAX);
            let least = self.worker.setup.budgets.sizes.replies / MERGED_READS_MAX;
            self.admit_reply(needed.saturating_mul(missing).max(least)).await?;
        }
        self.gathered.in_flight.resume(u32::MAX);
        Ok(())
    }

    /// Waits for room for a reply of `needed` bytes. Returns the allowance for the next attempt.
    pub(super) async fn admit_reply(&mut self, needed: u32) -> io::Result<u32> {
        self.reply_share = None;
        let (allowance, signal) = (self.allowance, &self.entry.signal);
        let bytes;
        (bytes, self.reply_share) = tokio::select! {
            biased;
            admitted = reply_share(&self.worker, allowance, needed) => admitted,
            () = poll_fn(|context| ready_if(signal.poll_kill(context))) => return Err(killed()),
        };
        Ok(bytes)
    }

    /// Waits for more of an admitted request. Returns false if the request has no further use for
    /// its share, if the client is too slow to keep it, or if it has expired.
    async fn keeps_pace(&mut self, admission: &Admission, request: &PartialRequest) -> bool {
        let budgets = self.worker.setup.budgets.sizes;
        let Some(ms) = admission.terms.deadline_ms(request, budgets) else { return false };
        timeout_at(admission.since + Duration::from_millis(ms), self.await_input()).await.is_ok()
            && !admission.share.lease.is_closed()
    }

    /// Waits until a read would not block, or the Session must close.
    async fn await_input(&mut self) {
        self.update_info();
        self.entry.awaits_request.set(true);
        self.entry.is_marked.set(false);
        poll_fn(|context| match self.entry.signal.poll(context) {
            true => Poll::Ready(()),
            false => self.stream.poll_input(context).map(drop),
        })
        .await;
        self.entry.awaits_request.set(false);
    }

    fn partial_request(&self) -> PartialRequest {
        let usage = &self.state.client.usage;
        PartialRequest {
            bytes: self.request_bytes(),
            further_bytes: self.requests.further_len(),
            round: if self.state.queue.is_some() { self.state.multi_round } else { usage.rounds },
            has_filled_read: self.has_filled_read && !self.input.is_empty(),
            received: usage.received,
            commands: usage.commands,
        }
    }

    /// Returns the size in bytes that the incomplete request is known to have at least.
    #[inline]
    fn request_bytes(&self) -> usize {
        let queued = self.state.queue.as_ref().map_or(0, Queue::bytes);
        queued + self.requests.required_len(self.input.len())
    }
}

/// Waits for a share of the request budget.
pub(super) async fn request_share(worker: &Rc<WorkerState>, size: ShareSize) -> Option<Share> {
    worker.setup.budgets.requests.acquire(size, alarm(worker)).await
}

/// Waits for room for a reply of `needed` bytes. Returns the allowance for the next attempt, and
/// the share that covers it.
pub(super) async fn reply_share(
    worker: &Rc<WorkerState>,
    allowance: ClientAllowance,
    needed: u32,
) -> (u32, Option<Share>) {
    let share = match allowance.reply_share(needed) {
        Some(size) => worker.setup.budgets.replies.acquire(size, alarm(worker)).await,
        None => None,
    };
    let bytes = share.as_ref().map_or(0, |share| u32::try_from(share.bytes).unwrap_or(u32::MAX));
    (bytes.max(allowance.reply), share)
}

/// Returns a function that reports whether the memory alarm is raised.
fn alarm(worker: &Rc<WorkerState>) -> impl Fn() -> bool + use<> {
    let worker = worker.clone();
    move || worker.router.memory_alarm.is_raised((worker.setup.clock)().mono)
}

fn ready_if(is_ready: bool) -> Poll<()> {
    if is_ready { Poll::Ready(()) } else { Poll::Pending }
}
