//! The task of one client: it moves bytes between two sockets and a [`Relay`].

use super::Proxy;
use super::memory::BufferCharge;
use super::upstream::{Written, connect, poll_read};
use crate::net::credentials::random;
use crate::net::listen::{SocketAddr, TcpStream};
use futures::future::{FutureExt, LocalBoxFuture, join};
use quorate_proxy::protocol::SILENCE_MS;
use quorate_proxy::relay::{Relay, RelayStep};
use quorate_transport::stream::{Reader, Stream, Writer};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::time::{Sleep, sleep, timeout};

/// The times for which a closing connection waits for its client to read the last replies, and to close.
const LAST_REPLIES: Duration = Duration::from_secs(60);
const LINGER: Duration = Duration::from_secs(5);

/// The connection to a node.
enum Upstream {
    None,
    Connecting(LocalBoxFuture<'static, io::Result<(Reader, Writer)>>),
    Open(Reader, Writer, Written),
}

/// The connection from a client.
struct Downstream {
    reader: Reader,
    writer: Writer,
    written: Written,
}

struct ClientTask<'a> {
    proxy: &'a Proxy,
    relay: Relay,
    /// The client, unless the relay is an [orphan](Relay::orphan).
    client: Option<Downstream>,
    upstream: Upstream,
    timer: Pin<Box<Sleep>>,
    /// The time for which `timer` is set, if it is.
    timer_due: Option<u64>,
    charge: BufferCharge,
}

/// Serves a client until it disconnects, or no node can continue.
pub(super) async fn serve(socket: TcpStream, address: SocketAddr, proxy: &Proxy) -> io::Result<()> {
    // A Unix socket has no such option.
    let _ = socket.set_nodelay(true);
    let (reader, writer) = Stream::Plain(socket).split();
    let name = if address.port() == 0 { "unix".to_owned() } else { address.to_string() };
    let relay = Relay::new(name, u64::from_le_bytes(random()?));
    let client = Downstream { reader, writer, written: Written::default() };
    let mut task = ClientTask::new(proxy, relay, Some(client));
    let served = poll_fn(|context| task.poll(context)).await;
    task.upstream = Upstream::None;
    let mut orphan = task.relay.orphan().map(|relay| ClientTask::new(proxy, relay, None));
    let fence =
        poll_fn(|context| orphan.as_mut().map_or(Poll::Ready(Ok(())), |own| own.poll(context)));
    let close = async move {
        served?;
        task.linger().await
    };
    let (closed, fenced) = join(close, fence).await;
    closed.and(fenced)
}

impl<'a> ClientTask<'a> {
    fn new(proxy: &'a Proxy, relay: Relay, client: Option<Downstream>) -> ClientTask<'a> {
        let (upstream, timer) = (Upstream::None, Box::pin(sleep(Duration::ZERO)));
        let charge = proxy.memory.borrow_mut().open();
        ClientTask { proxy, relay, client, upstream, timer, timer_due: None, charge }
    }

    /// Moves bytes until nothing is ready. Completes when the connection must close.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let now = self.proxy.now();
        if self.timer_due.is_some_and(|due| now > due + SILENCE_MS / 2) {
            self.relay.on_pause(now);
        }
        loop {
            let has_read = self.read_client(now, context)? | self.read_node(now, context);
            self.charge(context);
            let Proxy { directory, counts, settings, .. } = self.proxy;
            let step =
                self.relay.advance(&mut directory.borrow_mut(), &mut counts.borrow_mut(), now);
            let is_new = step != RelayStep::Wait;
            match step {
                RelayStep::Wait => {}
                RelayStep::Connect(node) => {
                    self.upstream =
                        Upstream::Connecting(connect(node, settings.tls.clone()).boxed_local())
                }
                RelayStep::Disconnect => self.upstream = Upstream::None,
                RelayStep::Close => return Poll::Ready(Ok(())),
            }
            let wanted = (self.relay.wants_requests(), self.relay.wants_replies());
            let is_lost = self.write_node(now, context);
            if let Some(Downstream { writer, written, .. }) = &mut self.client {
                let _ = written.poll(writer, &mut self.relay.to_client, context)?;
            }
            let is_unblocked = wanted != (self.relay.wants_requests(), self.relay.wants_replies());
            if !has_read && !is_new && !is_lost && !is_unblocked && !self.set_timer(now, context) {
                return Poll::Pending;
            }
        }
    }

    /// Returns whether there was input.
    fn read_client(&mut self, now: u64, context: &mut Context<'_>) -> io::Result<bool> {
        let Some(client) = self.client.as_mut().filter(|_| self.relay.wants_requests()) else {
            return Ok(false);
        };
        let mut scratch = self.proxy.scratch.borrow_mut();
        let Poll::Ready(bytes) = poll_read(&mut client.reader, &mut scratch, context)? else {
            return Ok(false);
        };
        self.relay.on_client_input(bytes, now);
        Ok(true)
    }

    /// Returns whether anything has happened.
    fn read_node(&mut self, now: u64, context: &mut Context<'_>) -> bool {
        let mut scratch = self.proxy.scratch.borrow_mut();
        let read = match &mut self.upstream {
            Upstream::Connecting(connecting) => match connecting.poll_unpin(context) {
                Poll::Ready(Ok((reader, writer))) => {
                    self.upstream = Upstream::Open(reader, writer, Written::default());
                    return true;
                }
                polled => polled.map_ok(|_| &[][..]),
            },
            Upstream::Open(reader, ..) if self.relay.wants_replies() => {
                poll_read(reader, &mut scratch, context)
            }
            _ => Poll::Pending,
        };
        match read {
            Poll::Pending => return false,
            Poll::Ready(Ok([]) | Err(_)) => self.lose_node(now),
            Poll::Ready(Ok(bytes)) => {
                let Proxy { directory, counts, .. } = self.proxy;
                self.relay.on_node_input(
                    bytes,
                    &mut directory.borrow_mut(),
                    &mut counts.borrow_mut(),
                    now,
                );
            }
        }
        true
    }

    /// Returns whether the connection has broken.
    fn write_node(&mut self, now: u64, context: &mut Context<'_>) -> bool {
        let Upstream::Open(_, writer, written) = &mut self.upstream else { return false };
        let is_lost =
            matches!(written.poll(writer, &mut self.relay.to_node, context), Poll::Ready(Err(_)));
        if is_lost {
            self.lose_node(now);
        }
        is_lost
    }

    fn lose_node(&mut self, now: u64) {
        self.upstream = Upstream::None;
        self.relay.on_node_lost(&mut self.proxy.counts.borrow_mut(), now);
    }

    /// Arms the timer, unless it is armed already or not needed. Returns whether it has just expired.
    fn set_timer(&mut self, now: u64, context: &mut Context<'_>) -> bool {
        if let Some(due) =
            self.relay.deadline(now).filter(|due| self.timer_due.is_none_or(|set| *due < set))
        {
            self.timer.as_mut().reset(self.proxy.started + Duration::from_millis(due));
            self.timer_due = Some(due);
        }
        let has_expired = self.timer_due.is_some() && self.timer.poll_unpin(context).is_ready();
        self.timer_due.take_if(|_| has_expired).is_some()
    }

    /// Updates the proxy's memory. While that exceeds its limit, the largest client is disconnected.
    fn charge(&mut self, context: &Context<'_>) {
        let budget = &mut *self.proxy.memory.borrow_mut();
        let own = self.relay.memory();
        budget.set(&mut self.charge, own, context.waker());
        if budget.is_victim(&self.charge) {
            log::warn!(target: "proxy", "disconnecting a client with {own} bytes of buffers: the total exceeds --max-memory");
            self.relay.on_exhausted();
            self.client.iter_mut().for_each(|client| client.written = Written::default());
            budget.set(&mut self.charge, self.relay.memory(), context.waker());
        }
    }

    /// Writes the last replies, and waits for the client to close. Closing with unread input would
    /// reset the connection, and the client could lose the replies.
    async fn linger(&mut self) -> io::Result<()> {
        let write = poll_fn(|context| {
            self.charge(context);
            let Some(Downstream { writer, written, .. }) = &mut self.client else {
                return Poll::Ready(Ok(()));
            };
            written.poll(writer, &mut self.relay.to_client, context)
        });
        timeout(LAST_REPLIES, write).await??;
        // The task no longer checks whether it is a victim, so it must hold no buffers.
        self.relay = Relay::new(String::new(), 0);
        self.proxy.memory.borrow_mut().set(&mut self.charge, 0, Waker::noop());
        let Some(Downstream { reader, writer, .. }) = &mut self.client else { return Ok(()) };
        writer.close();
        let mut discard = |context: &mut Context<'_>| {
            poll_read(reader, &mut self.proxy.scratch.borrow_mut(), context).map_ok(<[u8]>::len)
        };
        let drain = async {
            while poll_fn(&mut discard).await? > 0 {}
            Ok(())
        };
        timeout(LINGER, drain).await?
    }
}

impl Drop for ClientTask<'_> {
    fn drop(&mut self) {
        self.proxy.memory.borrow_mut().set(&mut self.charge, 0, Waker::noop());
    }
}
