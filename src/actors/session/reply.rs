//! The last step of a command: writing its reply, with backpressure for slow readers.

use super::Session;
use crate::actors::executor::ReplyLimit;
use crate::actors::requester::killed;
use quorate_sys::process::send_queue_bytes;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Ready replies are written once they reach this many bytes, or after the delay in the next
/// constant. That delay outlasts a usual commit, so that most pipelines are answered in one write.
const WRITE_BYTES: usize = 64 << 10;
const WRITE_DELAY_MAX: Duration = Duration::from_millis(5);

/// A client that has read none of its pending replies for this long counts as not reading. Its
/// further requests are then executed despite the backlog, to avoid a deadlock.
const STALL: Duration = Duration::from_millis(50);

/// The longest time that a closing Session waits for its client to close the connection too.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// How long a stopping node waits for a silent client. Clients notice the end of an idle connection
/// only when they next use it, so most of them use up this time.
const LINGER_ON_STOP: Duration = Duration::from_millis(200);

/// The interval at which a closing Session checks its send queue and its kill signal. Thousands may
/// be closing at once.
const LINGER_POLL: Duration = Duration::from_millis(100);

impl Session {
    /// Executes the round, and writes its replies in order: in a single write, unless that would
    /// delay the client.
    pub(super) async fn answer_round(&mut self) -> io::Result<()> {
        if self.executor.round.is_empty() {
            // A call that has become a barrier has left its clocks.
            if self.executor.programs.is_some() {
                self.executor.clear_programs();
            }
            return Ok(());
        }
        let begun = self.executor.programs.is_some().then(Instant::now);
        self.executor.seal(ReplyLimit::Each);
        let mut has_waited = false;
        loop {
            if begun.is_some() || self.state.watching.is_pending() || self.state.has_modes {
                self.collect_answers();
                self.finish_programs().await?;
            } else {
                self.executor.round.collect_into(&mut self.out);
            }
            if self.executor.round.is_done() {
                break;
            }
            // A running script may hold locks and owe notices, so no write may block or end the
            // Session meanwhile. The earlier replies are written before it starts instead.
            let has_scripts = self.executor.round.has_scripts();
            if std::mem::replace(&mut has_waited, true) {
                if has_scripts && !self.out.is_empty() {
                    self.write_collected().await?;
                }
                self.trim_buffers()?;
            }
            if let Some(needed) = self.executor.round.needed() {
                Box::pin(self.make_room(needed)).await?;
            }
            // Collecting replies may have unblocked further requests.
            self.executor.start();
            if self.out.is_empty() {
                self.executor.release_share();
            }
            let progress =
                poll_fn(|context| self.executor.poll(self.state.recorder(true), context));
            let is_cut_short = match self.out.len() {
                len if len == 0 || has_scripts => Some(progress.await),
                1..WRITE_BYTES => timeout(WRITE_DELAY_MAX, progress).await.ok(),
                _ => None,
            };
            match is_cut_short.transpose()? {
                Some(true) => tokio::task::yield_now().await,
                Some(false) => {}
                None => self.write_collected().await?,
            }
        }
        if let Some(begun) = begun {
            self.record_programs(begun.elapsed());
        }
        // This is `write_collected` inlined, which saves a future per round.
        if !self.out.is_empty() {
            let out = std::mem::take(&mut self.out);
            self.send(&out)?;
            self.out = out;
            self.out.clear();
            if self.has_backlog() {
                self.wait_for_reader().await?;
            }
        }
        self.recycle();
        Ok(())
    }

    /// Frees the large buffers of replies that have been written, and charges the client for the
    /// rest.
    fn trim_buffers(&mut self) -> io::Result<()> {
        if self.out.is_empty() {
            self.executor.round.free_large_buffers(self.executor.allowance.retained);
            self.out.shrink_to(self.executor.allowance.retained);
        }
        self.charge(0)
    }

    /// Collects the replies of a round whose answers are not all for the client as they are: those
    /// of programs, and the versions for a `WATCH`.
    #[inline(never)]
    fn collect_answers(&mut self) {
        let Session { executor, out, state, worker, .. } = self;
        executor.round.collect(|position, answer, is_wanted| {
            let (start, programs) = (out.len(), executor.programs.as_mut());
            match programs.and_then(|all| all.schedule.write_reply(position, answer, out)) {
                Some(spec) => worker.statistics.note_reply(Some(spec), &out[start..]),
                None => out.extend_from_slice(state.watching.on_reply(position, answer)),
            }
            if let Some(proxied) = &mut state.proxied {
                proxied.link.on_reply(position, out, start);
            }
            if !is_wanted {
                out.truncate(start);
            }
        });
        self.state.client.usage.watched = self.state.watching.len();
    }

    /// Keeps the round's replies for the write that follows an `EXEC`, if they are only its `+OK`
    /// and `+QUEUED`. A client that pipelines a transaction then wakes once instead of twice.
    pub(super) fn keep_queued_replies(&mut self) {
        const QUEUED: &[u8] = b"+QUEUED\r\n";
        let round = &mut self.executor.round;
        let queued = round.immediate().strip_prefix(b"+OK\r\n");
        if queued.is_some_and(|all| all.chunks(QUEUED.len()).all(|one| one == QUEUED))
            && round.is_answered()
        {
            round.collect_into(&mut self.out);
            self.executor.clear();
        }
    }

    /// Writes the earlier replies, and waits until the next one, of `needed` bytes, may be fetched.
    async fn make_room(&mut self, needed: u32) -> io::Result<()> {
        if !self.out.is_empty() {
            self.write_collected().await?;
        }
        self.trim_buffers()?;
        self.executor.resume(needed, ReplyLimit::Each).await
    }

    /// Writes the replies that have been collected in `out`.
    pub(super) async fn write_collected(&mut self) -> io::Result<()> {
        let out = std::mem::take(&mut self.out);
        self.send(&out)?;
        self.out = out;
        self.out.clear();
        match self.has_backlog() {
            true => self.wait_for_reader().await,
            false => Ok(()),
        }
    }

    /// Ends a round, and frees the buffers that have grown large.
    pub(super) fn recycle(&mut self) {
        let retained = self.executor.allowance.retained;
        self.executor.clear();
        if self.out.capacity() > retained {
            self.out = Vec::new();
        }
        self.input.free_above(retained);
    }

    /// Writes the reply of a command that ran alone, and frees its buffers.
    pub(super) async fn write_out(&mut self) -> io::Result<()> {
        self.write_out_from(0).await
    }

    /// Like [`Session::write_out`], for a reply that follows `start` bytes of earlier replies.
    pub(super) async fn write_out_from(&mut self, start: usize) -> io::Result<()> {
        self.worker.statistics.note_reply(self.state.client.last, &self.out[start..]);
        if let Some(proxied) = &mut self.state.proxied {
            proxied.link.on_reply(0, &mut self.out, start);
            proxied.link.advance(1);
        }
        if self.mute {
            self.out.truncate(start);
        }
        // Write even if the reply is suppressed, to release the push messages held behind it.
        self.write_collected().await?;
        self.recycle();
        Ok(())
    }

    /// Sends replies, and waits if the client is behind with reading.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.send(bytes)?;
        match self.has_backlog() {
            true => self.wait_for_reader().await,
            false => Ok(()),
        }
    }

    /// Returns whether the client's next commands must wait until it has read more replies.
    #[inline]
    fn has_backlog(&self) -> bool {
        self.output.unsent() > self.executor.allowance.unsent
    }

    /// Passes replies to the output buffer.
    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.worker.statistics.counters.borrow_mut().bytes_out += bytes.len() as u64;
        let usage = &mut self.state.client.usage;
        usage.reply_peak = usage.reply_peak.max(bytes.len());
        self.output.send(bytes)
    }

    /// Waits until the client has read most of its replies. Returns early if it is not reading but
    /// has sent more requests.
    async fn wait_for_reader(&mut self) -> io::Result<()> {
        self.trim_buffers()?;
        loop {
            self.update_info();
            let (taken, is_crowded) = (self.output.taken(), self.worker.setup.memory.is_crowded());
            let is_stalled = self.stalled == Some(taken);
            // Further large replies wait for the clients that are reading, or these would be
            // disconnected.
            self.executor.share.take_if(|_| is_stalled || !is_crowded);
            let waited =
                timeout(STALL, self.drain_to(self.executor.allowance.unsent, is_stalled)).await;
            if let Ok(result) = waited {
                return result;
            }
            self.stalled = Some(taken).filter(|taken| *taken == self.output.taken());
        }
    }

    /// Waits until all replies have been written. No routed request may be outstanding.
    pub(super) async fn finish(&mut self) -> io::Result<()> {
        self.update_info();
        self.entry.set_parked(true);
        let drained = self.drain_to(0, false).await;
        self.entry.set_parked(false);
        drained
    }

    /// Ends the stream, and discards further requests until the client closes too. Gives up after
    /// [`LINGER_MAX`]. A stopping node waits only until the client's host has all replies, and the
    /// client has been silent for [`LINGER_ON_STOP`].
    ///
    /// Closing at once could lose replies: a closed socket answers a further request with a TCP
    /// reset, and discards its send queue. The reset also fails the client's next write. The
    /// ioredis client then drops its unread replies, and repeats commands that have already run.
    pub(super) async fn linger(&mut self, is_tcp: bool) {
        let (socket, begun) = (self.state.client.usage.descriptor, Instant::now());
        // The end of the stream counts as one byte. A Unix socket would count the replies that have
        // arrived but are unread.
        let has_unsent = || is_tcp && send_queue_bytes(socket) > Some(1);
        let mut last_input = begun;
        self.entry.set_parked(true);
        self.output.close_stream();
        while (!self.worker.clients.is_draining()
            || last_input.elapsed() < LINGER_ON_STOP
            || has_unsent())
            && begun.elapsed() < LINGER_MAX
            && !self.entry.signal.is_killed()
        {
            match timeout(LINGER_POLL, self.input.discard()).await {
                Ok(Ok(0) | Err(_)) => return,
                Ok(Ok(_)) => last_input = Instant::now(),
                Err(_) => {}
            }
        }
    }

    /// Waits until at most `left` bytes are unsent or, if `or_has_input` is set, until the client
    /// has sent more input.
    async fn drain_to(&mut self, left: usize, or_has_input: bool) -> io::Result<()> {
        poll_fn(|context| {
            if self.entry.signal.poll_kill(context) {
                return Poll::Ready(Err(killed()));
            }
            let _ = self.output.poll(context);
            if self.output.unsent() <= left {
                return Poll::Ready(Ok(()));
            }
            // End of stream does not count as input, because no more requests will follow.
            let response = or_has_input
                && matches!(self.input.stream.poll_input(context), Poll::Ready(Ok(true)));
            match response {
                true => Poll::Ready(Ok(())),
                false => Poll::Pending,
            }
        })
        .await
    }
}
