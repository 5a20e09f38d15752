//! The connections of a simulated network, and its faults.
//!
//! The `turmoil` simulator carries and delays TCP segments. Its own network partitions drop
//! segments for good, whereas TCP retransmits them. The faults here therefore act at the receiver:
//! while a path is blocked, the receiver sees no data, no end of the stream and no reset. All of
//! them arrive, in order, when the path is repaired. The sender blocks once its socket buffer is
//! full.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

/// Calls `access` with the network of this thread's simulation.
pub fn with<T>(access: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(access)
}

/// One direction of a connection, named after the end that receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndId {
    connection: u64,
    /// 0 for the end that dialled, and 1 for the end that accepted.
    side: usize,
}

impl EndId {
    /// Returns the other end of the connection.
    #[must_use]
    pub fn other(self) -> EndId {
        EndId { side: 1 - self.side, ..self }
    }
}

/// The state that all simulated sockets share.
#[derive(Debug, Default)]
pub struct Network {
    /// The number of unread bytes per direction at which a writer blocks.
    pub buffer_bytes: usize,
    /// The host whose code is running, unless it is the host of the clients.
    pub running_host: Option<IpAddr>,
    connections: BTreeMap<u64, [End; 2]>,
    last_connection: u64,
    /// The accepted connections whose dialler has not taken its end yet, by the dialler's address.
    accepted: BTreeMap<SocketAddr, u64>,
    pub(super) listeners: BTreeSet<SocketAddr>,
    faults: Faults,
    /// The number of writes left to each host whose process is about to crash.
    writes_left: BTreeMap<IpAddr, u64>,
}

/// The blocked paths. Faults may overlap, so each list has one element per fault.
#[derive(Debug, Default)]
struct Faults {
    cuts: Vec<(IpAddr, IpAddr)>,
    offline: Vec<IpAddr>,
    stalls: Vec<EndId>,
}

#[derive(Debug)]
struct End {
    address: SocketAddr,
    stream: Option<turmoil::net::TcpStream>,
    state: EndState,
    /// The number of bytes that the other end has written and this end has not read.
    unread: usize,
    /// The bytes of this end's first write, from which a scenario learns the connection's purpose.
    greeting: Vec<u8>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndState {
    Open,
    Closed,
    /// The host lost power, so it sent no FIN. After its reboot, it answers data with a reset.
    Vanished,
    Reset,
}

impl Network {
    /// Blocks or unblocks all traffic from one host to another.
    pub fn set_cut(&mut self, from: IpAddr, to: IpAddr, is_cut: bool) {
        set(&mut self.faults.cuts, (from, to), is_cut);
        self.wake_all();
    }

    /// Blocks or unblocks all traffic to and from a host.
    pub fn set_offline(&mut self, host: IpAddr, is_offline: bool) {
        set(&mut self.faults.offline, host, is_offline);
        self.wake_all();
    }

    /// Blocks or unblocks the traffic that one end receives.
    pub fn set_stalled(&mut self, end: EndId, is_stalled: bool) {
        set(&mut self.faults.stalls, end, is_stalled);
        self.wake_all();
    }

    /// Resets one end of a connection, as a middlebox can. The other end finds out when this one is
    /// closed.
    pub fn reset(&mut self, id: EndId) {
        if let Some(end) = self.connections.get_mut(&id.connection).map(|ends| &mut ends[id.side])
            && end.state == EndState::Open
        {
            end.state = EndState::Reset;
        }
        self.wake_all();
    }

    /// Makes a host's connections vanish without a FIN, as in a power loss.
    pub fn cut_power(&mut self, host: IpAddr) {
        let ends = self.connections.values_mut().flatten();
        for end in ends.filter(|end| end.address.ip() == host && end.state == EndState::Open) {
            end.state = EndState::Vanished;
        }
    }

    /// Closes the sockets that a host's process has left open, as the kernel does at its exit.
    pub fn close_all(&mut self, host: IpAddr) {
        let ends = self.connections.values_mut().flatten();
        ends.filter(|end| end.address.ip() == host && end.stream.is_some()).for_each(End::close);
        self.wake_all();
    }

    /// Lets a host write `writes` more times and discards its later writes, or lifts that limit.
    pub fn limit_writes(&mut self, host: IpAddr, writes: Option<u64>) {
        match writes {
            Some(writes) => self.writes_left.insert(host, writes),
            None => self.writes_left.remove(&host),
        };
    }

    /// Returns whether a host has reached the limit of [`Network::limit_writes`].
    pub fn is_mute(&self, host: IpAddr) -> bool {
        self.writes_left.get(&host) == Some(&0)
    }

    /// Returns the accepting ends of the open connections to a port, with the addresses of their
    /// diallers and listeners.
    pub fn connections_to(&self, port: u16) -> Vec<(EndId, SocketAddr, SocketAddr)> {
        let open = self.connections.iter().filter(|(_, ends)| {
            ends[1].address.port() == port && ends.iter().all(|end| end.state == EndState::Open)
        });
        open.map(|(id, [from, to])| (EndId { connection: *id, side: 1 }, from.address, to.address))
            .collect()
    }

    /// Returns the bytes of an end's first write.
    pub fn greeting(&mut self, id: EndId) -> &[u8] {
        &self.ends(id).0.greeting
    }

    /// Returns whether packets can travel in both directions between two hosts.
    pub(super) fn is_reachable(&self, from: IpAddr, to: IpAddr) -> bool {
        !self.faults.is_cut(from, to) && !self.faults.is_cut(to, from)
    }

    /// Registers a connection at the listener. [`Network::add_dialled`] completes it.
    pub(super) fn add_accepted(
        &mut self,
        stream: turmoil::net::TcpStream,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> EndId {
        self.last_connection += 1;
        let ends = [End::new(remote, None), End::new(local, Some(stream))];
        self.connections.insert(self.last_connection, ends);
        self.accepted.insert(remote, self.last_connection);
        EndId { connection: self.last_connection, side: 1 }
    }

    pub(super) fn add_dialled(&mut self, stream: turmoil::net::TcpStream) -> io::Result<EndId> {
        let connection = self.accepted.remove(&stream.local_addr()?);
        let id = EndId { connection: connection.ok_or(ErrorKind::ConnectionReset)?, side: 0 };
        self.ends(id).0.stream = Some(stream);
        Ok(id)
    }

    pub(super) fn address(&mut self, id: EndId) -> SocketAddr {
        self.ends(id).0.address
    }

    /// Reads into `buffer`. With `peek`, the data stays in the socket.
    pub(super) fn poll_read(
        &mut self,
        id: EndId,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        peek: bool,
    ) -> Poll<io::Result<()>> {
        let is_blocked = self.is_blocked(id);
        let (own, other) = self.ends(id);
        let (EndState::Open, Some(stream)) = (own.state, &mut own.stream) else {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        };
        own.reader = Some(context.waker().clone());
        if is_blocked {
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let result = std::task::ready!(match peek {
            true => stream.poll_peek(context, buffer).map_ok(drop),
            false => Pin::new(stream).poll_read(context, buffer),
        });
        let read = buffer.filled().len() - before;
        if read == 0 && other.state == EndState::Vanished {
            return match other.unread {
                0 => Poll::Pending,
                _ => Poll::Ready(Err(ErrorKind::ConnectionReset.into())),
            };
        }
        if !peek {
            own.unread -= read;
            other.writer.take().into_iter().for_each(Waker::wake);
        }
        Poll::Ready(result)
    }

    /// Returns the number of bytes that an end can write without blocking.
    fn room(&mut self, id: EndId) -> io::Result<usize> {
        let (is_blocked, capacity) = (self.is_blocked(id), self.buffer_bytes);
        let (own, other) = self.ends(id);
        let room = capacity.saturating_sub(other.unread);
        let is_gone = !is_blocked && other.state != EndState::Open;
        match own.state != EndState::Open || is_gone && room == 0 {
            true => Err(ErrorKind::BrokenPipe.into()),
            false => Ok(room),
        }
    }

    pub(super) fn poll_writable(&mut self, id: EndId, context: &Context<'_>) -> Poll<()> {
        if !matches!(self.room(id), Ok(0)) {
            return Poll::Ready(());
        }
        self.ends(id).0.writer = Some(context.waker().clone());
        Poll::Pending
    }

    pub(super) fn try_write(&mut self, id: EndId, bytes: &[u8]) -> io::Result<usize> {
        let (host, is_blocked) = (self.address(id).ip(), self.is_blocked(id));
        match self.writes_left.get_mut(&host) {
            Some(0) => return Ok(bytes.len()),
            Some(left) => *left -= 1,
            None => {}
        }
        let length = match self.room(id)? {
            0 => return Err(ErrorKind::WouldBlock.into()),
            room => room.min(bytes.len()),
        };
        let (own, other) = self.ends(id);
        let written = own.stream.as_ref().map(|stream| stream.try_write(&bytes[..length]));
        if own.greeting.is_empty() {
            own.greeting = bytes[..length].to_vec();
        }
        other.unread += length;
        if other.state == EndState::Vanished {
            own.reader.take().into_iter().for_each(Waker::wake);
        }
        match written {
            Some(Err(error)) if !is_blocked && other.state != EndState::Vanished => Err(error),
            _ => Ok(length),
        }
    }

    /// Sends a FIN.
    pub(super) fn shut_down(&mut self, id: EndId) {
        if let Some(stream) = &mut self.ends(id).0.stream {
            let _ = Pin::new(stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }

    pub(super) fn close(&mut self, id: EndId) {
        if !self.connections.contains_key(&id.connection) {
            return;
        }
        let (own, other) = self.ends(id);
        own.close();
        other.writer.take().into_iter().for_each(Waker::wake);
        let (dialler, is_unused) = (other.address, other.stream.is_none());
        if is_unused && self.accepted.get(&dialler) != Some(&id.connection) {
            self.connections.remove(&id.connection);
        }
    }

    /// Returns an end and the other end of its connection.
    #[expect(clippy::expect_used, reason = "only the simulator contains this code")]
    fn ends(&mut self, id: EndId) -> (&mut End, &mut End) {
        let ends = self.connections.get_mut(&id.connection);
        let [dialled, accepted] = ends.expect("a connection exists while it has a socket");
        if id.side == 0 { (dialled, accepted) } else { (accepted, dialled) }
    }

    /// Returns whether the path to an end is blocked.
    fn is_blocked(&mut self, id: EndId) -> bool {
        let (from, to) = (self.address(id.other()).ip(), self.address(id).ip());
        self.faults.is_cut(from, to) || self.faults.stalls.contains(&id)
    }

    fn wake_all(&mut self) {
        let ends = self.connections.values_mut().flatten();
        ends.flat_map(|end| [end.reader.take(), end.writer.take()]).flatten().for_each(Waker::wake);
    }
}

impl Faults {
    fn is_cut(&self, from: IpAddr, to: IpAddr) -> bool {
        self.cuts.contains(&(from, to)) || self.offline.iter().any(|host| [from, to].contains(host))
    }
}

impl End {
    fn new(address: SocketAddr, stream: Option<turmoil::net::TcpStream>) -> End {
        End {
            address,
            stream,
            state: EndState::Open,
            unread: 0,
            greeting: Vec::new(),
            reader: None,
            writer: None,
        }
    }

    fn close(&mut self) {
        self.stream = None;
        if self.state != EndState::Vanished {
            self.state = EndState::Closed;
        }
    }
}

/// Adds an element to a list, or removes one occurrence of it.
fn set<T: PartialEq>(list: &mut Vec<T>, element: T, is_present: bool) {
    if is_present {
        list.push(element);
    } else if let Some(index) = list.iter().position(|other| *other == element) {
        list.swap_remove(index);
    }
}
