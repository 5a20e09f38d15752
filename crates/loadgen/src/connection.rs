//! One connection to a server, and its requests in flight.

use crate::Channel;
use crate::exchange::Exchange;
use crate::replies::Replies;
use crate::requests::{ByKind, Kind};
use mio::net::TcpStream;
use quorate_transport::socket::blocking;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::time::Instant;

/// A client connection.
#[derive(Debug)]
pub(super) struct Connection {
    /// The index of the server in `Load::targets`.
    pub(crate) target: usize,
    /// The socket, or `None` while the connection is being replaced.
    pub(crate) channel: Option<Channel<TcpStream>>,
    pub(crate) replies: Replies,
    pub(crate) flight: Option<Flight>,
    /// The bytes that have not been written yet.
    pub(crate) unsent: Vec<u8>,
    /// The replies of an operation's current round trip. A batch's replies are not kept.
    pub(crate) received: Vec<u8>,
}

impl Connection {
    pub(super) fn new(target: usize, channel: Channel<blocking::TcpStream>) -> io::Result<Self> {
        channel.socket.set_nonblocking(true)?;
        Ok(Self {
            target,
            channel: Some(channel.map(|socket| OwnedFd::from(socket).into())),
            replies: Replies::default(),
            flight: None,
            unsent: Vec::new(),
            received: Vec::new(),
        })
    }
}

/// A batch or an operation in flight.
#[derive(Debug)]
pub(crate) struct Flight {
    pub(crate) kinds: ByKind<u32>,
    pub(crate) exchange: Option<Exchange>,
    /// The intended start, from which latency counts.
    pub(crate) due_at: Instant,
    /// The start of the current round trip, from which the timeout counts.
    pub(crate) sent_at: Instant,
    /// The number of replies that are still expected.
    pub(crate) awaited: u32,
    /// The number of failures, including those with an unknown outcome.
    pub(crate) failures: u32,
    pub(crate) unknown: u32,
}

impl Flight {
    pub(crate) fn requests(&self) -> u32 {
        self.kinds.iter().sum()
    }

    /// Returns the number of requests that may change data in the current round trip.
    pub(crate) fn writes(&self) -> u32 {
        let reads = self.kinds[Kind::Get as usize] + self.kinds[Kind::MultiGet as usize];
        self.exchange.as_ref().map_or(self.requests() - reads, |one| u32::from(one.is_writing))
    }
}

/// Writes as many of the connection's unsent bytes as its socket accepts.
pub(crate) fn flush(connection: &mut Connection) -> io::Result<()> {
    if let Some(channel) = &mut connection.channel {
        let sent = write(channel, &connection.unsent)?;
        connection.unsent.drain(..sent);
    }
    Ok(())
}

/// Writes as many bytes as the socket accepts without blocking, and returns that count.
pub(crate) fn write(socket: &mut Channel<TcpStream>, bytes: &[u8]) -> io::Result<usize> {
    let mut written = 0;
    while written < bytes.len() {
        match socket.write(&bytes[written..]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(some) => written += some,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    match socket.flush() {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(written),
    }
}
