//! The receiving side of a connection: its buffer, its parser, and its share of the node's memory
//! budget for requests.
//!
//! Many large requests at once could exhaust the node's memory. So once the header of a 10 MB `SET`
//! has arrived, the connection reserves a *share* of the budget before it reads the value, which
//! waits in the socket meanwhile. [`quorate_batch::admission`] decides the size of the share.
//!
//! The share is returned after the reply. It also expires, so that a request to an unavailable
//! partition does not block other clients.

use super::State;
use crate::actors::budgets::{CROWDED_FACTOR, Share};
use crate::actors::executor::Executor;
use crate::actors::worker::{ClientEntry, WorkerState};
use bytes::BufMut;
use quorate_batch::admission::{ClientAllowance, PartialRequest, READ_BYTES, RequestShare};
use quorate_commands::argv::Argv;
use quorate_commands::transaction::Queue;
use quorate_resp::{Limits, ProtocolError, RequestParser};
use quorate_transport::stream::Reader;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout_at};
use tokio_util::io::poll_read_buf;

/// The total size of pipelined requests, in bytes, at which a Session stops gathering and executes
/// them.
pub(super) const GATHER_BYTES_MAX: usize = 4 << 20;

/// The size of the read buffer of a subscriber, in bytes.
const SUBSCRIBER_READ_BYTES: usize = 256;

/// The request limits of an unauthenticated client, as in Redis. They fit `HELLO` with all of its
/// options.
const UNAUTHENTICATED_LIMITS: Limits =
    Limits { arg_bytes: 16 << 10, argv: 10, line_bytes: 16 << 10, request_bytes: 64 << 10 };

/// Returns the size limits for a client's requests, under the current settings.
pub(super) fn request_limits(is_logged_in: bool, worker: &WorkerState) -> Limits {
    if !is_logged_in {
        return UNAUTHENTICATED_LIMITS;
    }
    let (limits, stats) = (worker.node.limits(), worker.node.stats());
    let arg_bytes = stats.settings.size("proto-max-bulk-len");
    let request_bytes = stats.settings.size("client-query-buffer-limit");
    Limits { arg_bytes, argv: limits.arguments, line_bytes: limits.inline, request_bytes }
}

/// A connection's unprocessed requests.
pub(super) struct Input {
    pub stream: Reader,
    pub limits: Limits,
    buffer: Vec<u8>,
    parser: RequestParser,
    /// Whether the last read was as large as permitted.
    has_filled_read: bool,
    admission: Option<Admission>,
}

/// The share that a large request holds.
struct Admission {
    terms: RequestShare,
    since: Instant,
    share: Share,
}

impl Input {
    pub(super) fn new(stream: Reader, limits: Limits) -> Input {
        let (buffer, parser) = (Vec::new(), RequestParser::new());
        Input { stream, limits, buffer, parser, has_filled_read: false, admission: None }
    }

    /// Returns the next complete request in the buffer.
    #[inline(always)]
    pub(super) fn next(&mut self) -> Result<Option<Argv<'_>>, ProtocolError> {
        self.parser.next(&self.buffer, &self.limits)
    }

    /// Passes the complete requests in the buffer to `visit` until it returns false. They stay in the
    /// buffer, which must begin with a request.
    pub(super) fn peek(&self, mut visit: impl FnMut(Argv<'_>) -> bool) {
        let mut parser = RequestParser::new();
        while parser.next(&self.buffer, &self.limits).is_ok_and(|argv| argv.is_some_and(&mut visit))
        {
        }
    }

    /// Returns whether the buffer is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Removes the requests that [`Input::next`] has returned.
    #[inline]
    pub(super) fn consume(&mut self) {
        let done = self.parser.consumed();
        self.buffer.drain(..done);
        self.parser.discard(done);
    }

    /// Returns whether the client has probably sent nothing that is still unprocessed.
    pub(super) fn is_drained(&self) -> bool {
        self.buffer.is_empty() && !self.has_filled_read
    }

    /// Returns the used and the free bytes of the buffer.
    #[inline]
    pub(super) fn buffer_usage(&self) -> (usize, usize) {
        (self.buffer.len(), self.buffer.capacity() - self.buffer.len())
    }

    /// Returns the memory of the buffer and the parser, in bytes.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        self.buffer.capacity() + self.parser.memory()
    }

    /// Frees the buffer if it is empty and has more than `bytes` bytes.
    #[inline]
    pub(super) fn free_above(&mut self, bytes: usize) {
        if self.buffer.is_empty() && self.buffer.capacity() > bytes {
            self.buffer = Vec::new();
        }
    }

    /// Makes room for the next read, and returns the number of bytes that it may take.
    #[inline]
    pub(super) fn reserve(&mut self, allowance: &ClientAllowance, is_subscriber: bool) -> usize {
        let missing_bytes = self.parser.required_len(self.buffer.len()) - self.buffer.len();
        let mut least = allowance.request / if self.buffer.is_empty() { 1 } else { 2 };
        if is_subscriber && self.buffer.is_empty() {
            // Subscribers send little and can be very numerous, so use a small buffer.
            least = SUBSCRIBER_READ_BYTES;
            self.free_above(least);
        }
        // Growing the buffer copies its unused part too, and makes it resident.
        if self.buffer_usage().1 < 4 * READ_BYTES {
            // A length line alone must not claim much memory.
            self.buffer
                .reserve(missing_bytes.min(8 * self.buffer.len()).clamp(least, GATHER_BYTES_MAX));
        }
        let most =
            self.admission.as_ref().map_or(allowance.request, |admission| admission.share.bytes);
        most.min(self.buffer_usage().1)
    }

    /// Reads at most `room` bytes, and returns their number.
    #[inline]
    pub(super) fn poll_read(
        &mut self,
        room: usize,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let read =
            poll_read_buf(Pin::new(&mut self.stream), context, &mut (&mut self.buffer).limit(room));
        read.map_ok(|read| {
            self.has_filled_read = read == room;
            read
        })
    }

    /// Buffers the input of a blocked client. Returns true if the client has disconnected or has
    /// filled the query buffer. In the latter case a disconnect could no longer be detected, and a
    /// popped element might be lost.
    pub(super) fn has_ended(
        &mut self,
        worker: &WorkerState,
        entry: &ClientEntry,
        context: &mut Context<'_>,
    ) -> io::Result<bool> {
        // The limit may change while the client is blocked.
        while self.buffer.is_empty()
            || self.buffer.len() < request_limits(true, worker).request_bytes
        {
            if self.buffer.spare_capacity_mut().is_empty() {
                let before = self.memory();
                self.buffer.reserve(READ_BYTES);
                worker.outputs.memory.charge(entry, entry.charge.get() + self.memory() - before);
                if entry.signal.is_killed() {
                    break;
                }
            }
            match poll_read_buf(Pin::new(&mut self.stream), context, &mut self.buffer)? {
                Poll::Pending => return Ok(false),
                Poll::Ready(0) => break,
                Poll::Ready(read) => {
                    worker.statistics.counters.borrow_mut().bytes_in += read as u64
                }
            }
        }
        Ok(true)
    }

    /// Drops the buffered input, and reads more. Returns the number of bytes, or 0 at the end of
    /// the stream.
    pub(super) async fn discard(&mut self) -> io::Result<usize> {
        self.buffer.clear();
        self.stream.read_buf(&mut self.buffer).await
    }

    /// Returns whether [`Input::admit`] must precede the next read.
    #[inline]
    pub(super) fn needs_admission(&self, state: &State, allowance: &ClientAllowance) -> bool {
        self.admission.is_some()
            || self.has_filled_read
            || self.request_bytes(state) > allowance.request
    }

    /// Returns the share of the finished requests, and waits until the next large read may start.
    /// The wait ends early if the Session must close.
    pub(super) async fn admit(
        &mut self,
        state: &State,
        worker: &Rc<WorkerState>,
        executor: &mut Executor,
    ) {
        let (request, mut returned, budgets) =
            (self.partial_request(state), None, &worker.setup.budgets);
        if let Some(admission) = self.admission.take() {
            // A request that returns its share keeps its buffer. If every client of a burst paused
            // briefly, each would hold a buffer, and the node would have to disconnect some.
            let factor = if worker.setup.memory.is_crowded() { CROWDED_FACTOR } else { 1 };
            // A request keeps its share while it has a use for it, and its client is fast enough.
            if let Some(ms) = admission.terms.deadline_ms(&request, budgets.sizes)
                && timeout_at(
                    admission.since + Duration::from_millis(ms) * factor,
                    self.readable(&state.entry),
                )
                .await
                .is_ok()
                && !admission.share.lease.is_closed()
            {
                self.admission = Some(admission);
                return;
            }
            if admission.terms.request.round != request.round {
                // Large buffers exist only under admission.
                self.buffer.shrink_to(executor.allowance.request);
                executor.shrink();
            }
            returned = Some(admission.terms);
        }
        // Before login, requests are short and are never copied.
        let size = executor.allowance.request_share(&request, returned.as_ref());
        let Some(size) = size.filter(|_| state.guard.is_logged_in()) else { return };
        if size.required > 0 {
            self.readable(&state.entry).await;
        }
        let must_close = |context: &mut Context<'_>| match state.entry.signal.poll(context) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        };
        let share = tokio::select! {
            biased;
            share = budgets.requests.acquire(size, &worker.setup.memory) => share,
            () = poll_fn(must_close) => None,
        };
        let Some(share) = share else { return };
        if size.required < share.bytes {
            self.buffer.reserve_exact(share.bytes.saturating_sub(self.buffer.len()));
        }
        let terms = RequestShare { bytes: share.bytes, request };
        self.admission = Some(Admission { terms, since: Instant::now(), share });
    }

    /// Waits until a read would not block, or the Session must close.
    async fn readable(&mut self, entry: &ClientEntry) {
        entry.awaits_request.set(true);
        entry.is_marked.set(false);
        poll_fn(|context| match entry.signal.poll(context) {
            true => Poll::Ready(()),
            false => self.stream.poll_input(context).map(drop),
        })
        .await;
        entry.awaits_request.set(false);
    }

    fn partial_request(&self, state: &State) -> PartialRequest {
        let usage = &state.client.usage;
        PartialRequest {
            bytes: self.request_bytes(state),
            further_bytes: self.parser.further_len(),
            round: if state.queue.is_some() { state.multi_round } else { usage.rounds },
            has_filled_read: self.has_filled_read && !self.buffer.is_empty(),
            received: usage.received,
            commands: usage.commands,
        }
    }

    /// Returns the size in bytes that the incomplete request is known to have at least.
    #[inline]
    fn request_bytes(&self, state: &State) -> usize {
        state.queue.as_ref().map_or(0, Queue::bytes)
            + self.parser.announced() * quorate_base::size::ARGUMENT_BYTES
            + self.parser.required_len(self.buffer.len())
    }
}
