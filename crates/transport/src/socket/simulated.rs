//! Sockets on the simulated [`network`], with the methods of tokio's sockets that a node uses.

#![allow(missing_docs, reason = "tokio documents the methods of the same names")]

use super::network::{self, EndId};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The interval at which a SYN is retransmitted.
const SYN_INTERVAL: Duration = Duration::from_secs(1);

/// The time until a refused connection is reported.
const REFUSAL_DELAY: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub struct TcpListener {
    address: SocketAddr,
    backlog: RefCell<mpsc::UnboundedReceiver<TcpStream>>,
    kernel: JoinHandle<()>,
}

/// Listens on a port of the current host, whose name must be `host`.
///
/// # Errors
/// Fails if the port is in use.
pub async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    let address = SocketAddr::new(turmoil::lookup(host), port);
    let listener = turmoil::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    let (accepted, backlog) = mpsc::unbounded_channel();
    // The kernel completes handshakes even while the process is paused, so this task runs outside
    // the process's threads.
    let kernel = tokio::spawn(async move {
        while let Ok((stream, remote)) = listener.accept().await {
            let end = network::with(|network| network.add_accepted(stream, address, remote));
            let _ = accepted.send(TcpStream(end));
        }
    });
    network::with(|network| network.listeners.insert(address));
    Ok(TcpListener { address, backlog: RefCell::new(backlog), kernel })
}

impl TcpListener {
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let stream = poll_fn(|context| self.backlog.borrow_mut().poll_recv(context)).await;
        let stream = stream.ok_or(ErrorKind::ConnectionAborted)?;
        let remote = stream.peer_addr()?;
        Ok((stream, remote))
    }
}

impl AsRawFd for TcpListener {
    fn as_raw_fd(&self) -> RawFd {
        -1
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        self.kernel.abort();
        network::with(|network| network.listeners.remove(&self.address));
    }
}

#[derive(Debug)]
pub struct TcpStream(EndId);

impl TcpStream {
    pub async fn connect((host, port): (impl AsRef<str>, u16)) -> io::Result<TcpStream> {
        let remote = SocketAddr::new(turmoil::lookup(host.as_ref()), port);
        let own = network::with(|network| network.running_host);
        let own = own.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        while !network::with(|network| network.is_reachable(own, remote.ip())) {
            sleep(SYN_INTERVAL).await;
        }
        // turmoil never frees the local port of a refused connection.
        if !network::with(|network| network.listeners.contains(&remote)) {
            sleep(REFUSAL_DELAY).await;
            return Err(ErrorKind::ConnectionRefused.into());
        }
        let stream = turmoil::net::TcpStream::connect(remote).await?;
        network::with(|network| network.add_dialled(stream)).map(TcpStream)
    }

    pub fn from_std(stream: LooseStream) -> io::Result<TcpStream> {
        stream.0.ok_or_else(|| ErrorKind::Unsupported.into())
    }

    pub fn into_std(self) -> io::Result<LooseStream> {
        Ok(LooseStream(Some(self)))
    }

    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        let stream = Arc::new(self);
        (OwnedReadHalf(stream.clone()), OwnedWriteHalf(stream))
    }

    pub fn set_nodelay(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    /// Has no effect, because a real network can deliver late packets even after a reset.
    pub fn set_zero_linger(&self) -> io::Result<()> {
        Ok(())
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(network::with(|network| network.address(self.0)))
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(network::with(|network| network.address(self.0.other())))
    }

    pub async fn peek(&self, bytes: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| self.poll_peek(context, &mut ReadBuf::new(bytes))).await
    }

    pub fn poll_peek(
        &self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        network::with(|network| network.poll_read(self.0, context, buffer, true))
            .map_ok(|()| buffer.filled().len())
    }

    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        network::with(|network| network.poll_writable(self.0, context)).map(Ok)
    }

    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        network::with(|network| network.try_write(self.0, bytes))
    }

    pub fn try_write_vectored(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write(parts.iter().find(|part| !part.is_empty()).map_or(&[], |part| part))
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        network::with(|network| network.close(self.0));
    }
}

impl AsRawFd for TcpStream {
    fn as_raw_fd(&self) -> RawFd {
        -1
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        network::with(|network| network.poll_read(self.0, context, buffer, false))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_ready(context))?;
        Poll::Ready(self.try_write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        network::with(|network| network.shut_down(self.0));
        Poll::Ready(Ok(()))
    }
}

#[derive(Debug)]
pub struct OwnedReadHalf(Arc<TcpStream>);

impl OwnedReadHalf {
    pub fn poll_peek(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        self.0.poll_peek(context, buffer)
    }
}

impl AsRef<TcpStream> for OwnedReadHalf {
    fn as_ref(&self) -> &TcpStream {
        &self.0
    }
}

impl AsyncRead for OwnedReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        network::with(|network| network.poll_read(self.0.0, context, buffer, false))
    }
}

#[derive(Debug)]
pub struct OwnedWriteHalf(Arc<TcpStream>);

impl OwnedWriteHalf {
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }
}

impl AsRef<TcpStream> for OwnedWriteHalf {
    fn as_ref(&self) -> &TcpStream {
        &self.0
    }
}

impl Drop for OwnedWriteHalf {
    fn drop(&mut self) {
        network::with(|network| network.shut_down(self.0.0));
    }
}

/// A connection on its way to another thread. Unix sockets are not simulated, so a stream made from
/// a descriptor is empty, and [`TcpStream::from_std`] rejects it.
#[derive(Debug)]
pub struct LooseStream(Option<TcpStream>);

impl LooseStream {
    pub fn shutdown(&self, _: Shutdown) -> io::Result<()> {
        self.0.iter().for_each(|stream| network::with(|network| network.shut_down(stream.0)));
        Ok(())
    }
}

impl From<OwnedFd> for LooseStream {
    fn from(_: OwnedFd) -> LooseStream {
        LooseStream(None)
    }
}

impl io::Read for LooseStream {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(ErrorKind::WouldBlock.into())
    }
}

impl io::Write for LooseStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.as_ref().ok_or(ErrorKind::Unsupported)?.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends a FIN, and leaves the socket open for reading.
pub fn shut_down(stream: &TcpStream) {
    network::with(|network| network.shut_down(stream.0));
}

/// Does nothing, because each seed chooses the size of the socket buffers.
pub fn limit_unsent(_: &TcpStream, _: u32) -> io::Result<()> {
    Ok(())
}

/// Does nothing, like [`limit_unsent`].
pub fn limit_unread(_: &TcpStream, _: usize) {}

/// Does nothing, because the simulated network forgets no connection.
pub fn keep_alive(_: &TcpStream, _: std::time::Duration) {}
