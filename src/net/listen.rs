//! TCP listeners and connections. The rest of the crate imports its socket types from this module.

use super::gate::Gate;
use super::unix::SocketFile;
use futures::FutureExt;
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::presence::Period;
use quorate_sys::process::has_backlog;
use quorate_transport::socket::BACKLOG;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown};
use std::os::fd::AsRawFd;
use tokio::net::TcpSocket;
use tokio::task::coop::unconstrained;

pub use quorate_transport::socket::{LooseStream, TcpListener, TcpStream, listen};
pub use std::net::SocketAddr;

/// A listening socket.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix socket, whose clients all have the address `0.0.0.0:0`.
    Unix(SocketFile),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::Tcp(listener)
    }
}

impl Listener {
    fn has_backlog(&self) -> bool {
        has_backlog(match self {
            Listener::Tcp(listener) => listener.as_raw_fd(),
            Listener::Unix(file) => file.as_raw_fd(),
        })
    }

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Listener::Tcp(listener) => listener.accept().await,
            Listener::Unix(file) => Ok((file.accept().await?, (Ipv4Addr::UNSPECIFIED, 0).into())),
        }
    }
}

/// A listener that keeps responding when the process runs out of file descriptors. It then frees a
/// spare descriptor to accept and reject the new connection, which would otherwise wait
/// indefinitely.
#[derive(Debug)]
pub struct Acceptor {
    listener: Listener,
    /// An unused socket that reserves one descriptor. It is closed when descriptors run out, so
    /// that a connection can still be accepted and rejected.
    spare: Option<TcpSocket>,
    /// The message sent to rejected connections.
    full: &'static [u8],
    /// The last period in which the backlog was empty, and the connections accepted since it ended.
    period: Period,
    accepted_since: u32,
}

impl Acceptor {
    /// Wraps `listener`. Connections rejected for lack of a descriptor receive the message `full`.
    pub fn new(listener: impl Into<Listener>, full: &'static [u8]) -> Acceptor {
        let (listener, period) = (listener.into(), Period::default());
        Acceptor { listener, spare: spare(), full, period, accepted_since: 0 }
    }

    /// Like [`Acceptor::accept`], but also returns the earliest period in which the client may have
    /// connected. The kernel completes connections while the process is stopped, so a new period
    /// applies only once the backlog has been emptied.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub async fn accept_client(
        &mut self,
        gate: &Gate,
    ) -> io::Result<Option<(TcpStream, SocketAddr, Period)>> {
        let mut periods = gate.watch();
        let accepted = loop {
            let (current, _) = *periods.borrow_and_update();
            // Under a flood, the backlog is never empty. It is first in, first out, so no older
            // connection remains after `BACKLOG` accepts.
            if self.accepted_since > BACKLOG || !enabled(Rule::BacklogsKeepTheirPeriod) {
                (self.period, self.accepted_since) = (current, 0);
            }
            if self.period < current {
                if let Some(accepted) = unconstrained(self.accept()).now_or_never() {
                    self.accepted_since += 1;
                    break accepted;
                } else if self.listener.has_backlog() {
                    // The event loop has not reported the connection yet.
                    tokio::task::yield_now().await;
                    continue;
                }
                (self.period, self.accepted_since) = (current, 0);
            }
            tokio::select! {
                biased;
                _ = periods.changed() => {}
                accepted = self.accept() => break accepted,
            }
        };
        Ok(accepted?.map(|(stream, address)| (stream, address, self.period)))
    }

    /// Accepts the next connection. Returns `None` if the connection was rejected for lack of a
    /// descriptor.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub async fn accept(&mut self) -> io::Result<Option<(TcpStream, SocketAddr)>> {
        if self.spare.is_none() {
            self.spare = spare();
        }
        match self.listener.accept().await {
            Ok(accepted) => Ok(Some(accepted)),
            Err(error) if is_exhausted(&error) && self.spare.take().is_some() => {
                if let Some(Ok((stream, _))) = self.listener.accept().now_or_never() {
                    self.reject(stream);
                    return Ok(None);
                }
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends the rejection message to `stream` and closes it.
    pub fn reject(&self, stream: TcpStream) {
        reject(stream, self.full);
    }
}

/// Sends `reason` to `stream` and closes it.
pub fn reject(stream: TcpStream, reason: &[u8]) {
    let Ok(mut stream) = stream.into_std() else { return };
    // Best effort: if the write fails, the client still sees the connection close.
    let _ = stream.write(reason);
    let _ = stream.shutdown(Shutdown::Write);
    // Closing with unread input would reset the connection, and the client could lose the message.
    let _ = stream.read(&mut [0; 4096]);
}

/// Returns a key for per-host limits, given `address:port`. The key identifies an IPv4 address or
/// the /64 prefix of an IPv6 address, since one host may own the whole prefix.
pub fn network_of(address: &str) -> u128 {
    match address.parse::<SocketAddr>().map(|address| address.ip().to_canonical()) {
        Ok(IpAddr::V4(address)) => address.to_bits().into(),
        Ok(IpAddr::V6(address)) => address.to_bits() | u128::from(u64::MAX),
        Err(_) => 0,
    }
}

fn spare() -> Option<TcpSocket> {
    TcpSocket::new_v4().ok()
}

/// Returns whether `error` means that the process or the system is out of file descriptors.
pub fn is_exhausted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(EMFILE | ENFILE))
}

/// The "too many open files" errors for the process and for the system. The numbers are the same on
/// every Unix.
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// Connects to `host:port`.
///
/// # Errors
/// Returns the operating system's error.
pub async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
