//! Timers for HTTP connections. Responses stay in memory until the client reads them, so a client
//! that stops reading is disconnected. The end of a client's input cancels its request, so it is
//! reported late enough for the response to a client that has closed only its sending half.

use quorate_transport::stream::HALF_CLOSE_GRACE;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// A stream whose writes fail once they have been blocked for too long, and whose end is delayed.
pub(super) struct TimedStream<S> {
    stream: S,
    timeout: Duration,
    /// The timer that runs while a write is blocked.
    timer: Option<Pin<Box<Sleep>>>,
    /// The timer that starts at the end of the input.
    grace: Option<Pin<Box<Sleep>>>,
    /// Whether a write is currently blocked. The accept loop reads it, and prefers to evict other
    /// connections.
    is_write_blocked: Arc<AtomicBool>,
    /// Whether a request awaits its response. An idle connection frees its place without a delay.
    pub(super) has_request: Arc<AtomicBool>,
}

impl<S: AsyncWrite + Unpin> TimedStream<S> {
    pub(super) fn new(
        stream: S,
        timeout: Duration,
        is_write_blocked: Arc<AtomicBool>,
    ) -> TimedStream<S> {
        let has_request = Arc::default();
        TimedStream { stream, timeout, timer: None, grace: None, is_write_blocked, has_request }
    }

    /// Polls `write`, and fails if it has been blocked for longer than the timeout.
    fn poll_with_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(written) = write(Pin::new(&mut self.stream), context) {
            if self.timer.take().is_some() {
                self.is_write_blocked.store(false, Ordering::Relaxed);
            }
            return Poll::Ready(written);
        }
        self.is_write_blocked.store(true, Ordering::Relaxed);
        let late = self.timer.get_or_insert_with(|| Box::pin(sleep(self.timeout)));
        ready!(late.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client is not reading")))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_with_timeout(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_with_timeout(context, |stream, context| {
            stream.poll_write_vectored(context, pieces)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_timeout(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_timeout(context, AsyncWrite::poll_shutdown)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let has_ended = room > 0 && buffer.remaining() == room;
        if has_ended && self.timer.is_some() {
            // The blocked write wakes the task, and has its own timeout.
            return Poll::Pending;
        }
        if has_ended && self.has_request.load(Ordering::Relaxed) {
            let grace = self.grace.get_or_insert_with(|| Box::pin(sleep(HALF_CLOSE_GRACE)));
            ready!(grace.as_mut().poll(context));
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn end_of_input_waits_only_for_a_request_or_a_blocked_write() {
        let (near, mut far) = duplex(16);
        far.shutdown().await.expect("the client closes its half");
        let mut near = TimedStream::new(near, Duration::from_secs(60), Arc::default());
        let has_ended = |near: &mut TimedStream<_>| near.read(&mut [0]).now_or_never().is_some();
        assert!(has_ended(&mut near));
        near.has_request.store(true, Ordering::Relaxed);
        assert!(!has_ended(&mut near));
        near.has_request.store(false, Ordering::Relaxed);
        assert!(near.write_all(&[0; 17]).now_or_never().is_none() && !has_ended(&mut near));
    }

    #[test]
    fn write_times_out_when_client_does_not_read() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let (near, mut far) = duplex(16);
            let is_write_blocked = Arc::new(AtomicBool::new(false));
            let mut near =
                TimedStream::new(near, Duration::from_millis(100), is_write_blocked.clone());
            near.write_all(&[0; 16]).await.expect("the buffer has space");
            // A pause shorter than the timeout is tolerated.
            let mut taken = [0; 16];
            let late = async {
                sleep(Duration::from_millis(20)).await;
                far.read_exact(&mut taken).await
            };
            let (written, read) = tokio::join!(near.write_all(&[1; 16]), late);
            written.expect("the client reads");
            read.expect("the write succeeds");
            assert!(!is_write_blocked.load(Ordering::Relaxed));
            let error = near.write_all(&[2; 16]).await.expect_err("the write times out");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            assert!(is_write_blocked.load(Ordering::Relaxed));
        });
    }
}
