//! The operating system's sockets.

use super::BACKLOG;
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpSocket;

pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
pub use tokio::net::{TcpListener, TcpStream};

/// A connection that is not registered with any thread's runtime.
pub type LooseStream = std::net::TcpStream;

/// Listens on `host:port`.
///
/// # Errors
/// Fails if `host` does not resolve to a local address, or if the port is in use.
pub async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    let bind = |address: SocketAddr| {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        // Let a restarted node bind while its old connections are still in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let mut addresses = tokio::net::lookup_host((host, port)).await?;
    let no_host = || io::Error::new(io::ErrorKind::NotFound, "no such host");
    bind(addresses.next().ok_or_else(no_host)?)
}

/// Sends a FIN, and leaves the socket open for reading.
pub fn shut_down(stream: &TcpStream) {
    // This fails only if the connection has already ended.
    let _ = socket2::SockRef::from(stream).shutdown(std::net::Shutdown::Write);
}

/// Makes the socket reject writes while more than `bytes` wait to be sent (`TCP_NOTSENT_LOWAT`).
/// Data in flight does not count, so this does not limit throughput. Has no effect except on Linux.
///
/// # Errors
/// Returns the operating system's error.
pub fn limit_unsent(stream: &TcpStream, bytes: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(bytes)?;
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, bytes);
    Ok(())
}

/// Fixes the receive buffer at about `bytes`, which the kernel would otherwise grow to several MiB.
pub fn limit_unread(stream: &TcpStream, bytes: usize) {
    // Linux doubles the value. The call fails only if the connection has ended.
    let _ = socket2::SockRef::from(stream).set_recv_buffer_size(bytes / 2);
}

/// Makes the kernel probe the connection when it has been idle for `interval`, so that a firewall
/// does not forget it. The other process receives nothing.
pub fn keep_alive(stream: &TcpStream, interval: std::time::Duration) {
    let probes = socket2::TcpKeepalive::new().with_time(interval);
    // The call fails only if the connection has ended.
    let _ = socket2::SockRef::from(stream).set_tcp_keepalive(&probes);
}
