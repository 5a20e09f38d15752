//! A TCP proxy between the nodes of a test cluster that injects network faults.
//!
//! Each node binds its own address ([`bind_address`]). The test process listens on the address
//! listed in `cluster.yaml` and forwards the bytes. The proxy identifies the node that dials a peer
//! port from its first packet, so it can cut any pair of nodes in either direction.
//!
//! A cut holds bytes back, as TCP does when packets are lost. They arrive late when the cut is
//! healed, unless the connection is reset. A single connection can be stalled in the same way,
//! while new connections work.

use super::Ports;
use super::tunnel::Tunnel;
use quorate::net::frame;
use quorate_cluster::barrier::Hello;
use quorate_wire::Packet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The interval at which a waiting proxy thread checks whether it can proceed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the address that node `id` binds.
pub fn bind_address(id: u16) -> String {
    format!("127.0.1.{id}")
}

/// The proxy between all nodes. Dropping it closes all of its connections.
pub struct Network {
    state: Arc<NetworkState>,
}

/// The kinds of connection between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connection {
    /// The connections between the worker threads.
    Data,
    /// The link's connection that the node with the smaller id dials.
    Snapshot,
    /// The link's connection that the other node dials.
    Control,
}

/// One direction of one connection.
#[derive(Clone, Copy)]
struct Direction {
    from: u16,
    to: u16,
    connection: Connection,
    /// The connection's number, in the order of creation.
    serial: u64,
}

struct NetworkState {
    nodes: usize,
    /// Whether each direction is cut, indexed by sender and receiver.
    cut: Vec<AtomicBool>,
    /// The stall bounds, indexed by sender, receiver and [`Connection`]. A connection is stalled if
    /// its serial number is below the bound.
    stalled: Vec<[AtomicU64; 3]>,
    next_serial: AtomicU64,
    /// The number of resets so far. Peer connections opened before the latest reset are closed.
    epoch: AtomicU64,
    is_shut_down: AtomicBool,
    /// The TLS tunnel, if the nodes use TLS.
    tunnel: Option<Tunnel>,
}

impl Network {
    /// Starts the proxy on the ports that `cluster.yaml` lists for the nodes.
    pub fn between(ports: &[Ports], tunnel: Option<Tunnel>) -> Network {
        let nodes = ports.len() + 1;
        let cut = (0..nodes * nodes).map(|_| AtomicBool::new(false)).collect();
        let stalled = (0..nodes * nodes).map(|_| Default::default()).collect();
        let [next_serial, epoch] = [0; 2].map(AtomicU64::new);
        let is_shut_down = AtomicBool::new(false);
        let state = Arc::new(NetworkState {
            nodes,
            cut,
            stalled,
            next_serial,
            epoch,
            is_shut_down,
            tunnel,
        });
        for (id, ports) in (1..).zip(ports) {
            for (port, is_peer_port) in
                [(ports.peer, true), (ports.client, false), (ports.http, false)]
            {
                let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
                listener.set_nonblocking(true).expect("a nonblocking listener");
                let state = state.clone();
                std::thread::spawn(move || state.listen(&listener, id, port, is_peer_port));
            }
        }
        Network { state }
    }

    /// Cuts or heals one direction between two nodes.
    pub fn cut(&self, from: u16, to: u16, is_cut: bool) {
        self.state.cut_flag(from, to).store(is_cut, Ordering::SeqCst);
    }

    /// Holds back one direction of the current connection between two nodes, or delivers the held
    /// bytes. A connection that replaces the stalled one is not affected.
    pub fn stall(&self, from: u16, to: u16, connection: Connection, is_stalled: bool) {
        let bound = if is_stalled { self.state.next_serial.load(Ordering::SeqCst) } else { 0 };
        self.state.stall_bound(from, to, connection).store(bound, Ordering::SeqCst);
    }

    /// Heals every cut and stall, and delivers the held bytes.
    pub fn heal(&self) {
        self.state.stalled.iter().flatten().for_each(|bound| bound.store(0, Ordering::SeqCst));
        self.state.cut.iter().for_each(|cut| cut.store(false, Ordering::SeqCst));
    }

    /// Closes every connection between nodes and discards the held bytes.
    pub fn reset(&self) {
        self.state.epoch.fetch_add(1, Ordering::SeqCst);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.state.is_shut_down.store(true, Ordering::SeqCst);
    }
}

impl NetworkState {
    fn cut_flag(&self, from: u16, to: u16) -> &AtomicBool {
        &self.cut[usize::from(from) * self.nodes + usize::from(to)]
    }

    fn stall_bound(&self, from: u16, to: u16, connection: Connection) -> &AtomicU64 {
        &self.stalled[usize::from(from) * self.nodes + usize::from(to)][connection as usize]
    }

    /// Returns whether a cut or a stall holds back the bytes of this direction.
    fn is_held(&self, Direction { from, to, connection, serial }: Direction) -> bool {
        self.is_cut(from, to)
            || serial < self.stall_bound(from, to, connection).load(Ordering::SeqCst)
    }

    fn listen(
        self: &Arc<NetworkState>,
        listener: &TcpListener,
        id: u16,
        port: u16,
        is_peer_port: bool,
    ) {
        while !self.is_shut_down.load(Ordering::SeqCst) {
            match listener.accept() {
                Ok((stream, _)) => {
                    let state = self.clone();
                    std::thread::spawn(move || state.connect(stream, id, port, is_peer_port));
                }
                Err(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Proxies one connection. If forwarding fails, the connection is closed, as if the node were
    /// not listening.
    fn connect(self: Arc<NetworkState>, caller: TcpStream, id: u16, port: u16, is_peer_port: bool) {
        let plain = |stream, has_dialled: bool| match &self.tunnel {
            Some(tunnel) if is_peer_port || !has_dialled => tunnel.open(stream, has_dialled),
            _ => Ok(stream),
        };
        let Ok(mut caller) = plain(caller, true) else { return };
        let epoch = self.epoch.load(Ordering::SeqCst);
        let prepared = caller.set_nonblocking(false).and_then(|()| caller.set_nodelay(true));
        let limited = prepared.and_then(|()| caller.set_read_timeout(Some(POLL_INTERVAL)));
        if limited.is_err() {
            return;
        }
        let mut first = Vec::new();
        // Clients use ID 0, which belongs to no node and is never cut.
        let (from, connection) = match is_peer_port {
            true => match self.read_first(&mut caller, &mut first) {
                Some(Packet::Attach(attach)) => (attach.node.0, Connection::Data),
                Some(Packet::Hello(Hello { node, .. })) if node.0 < id => {
                    (node.0, Connection::Snapshot)
                }
                Some(Packet::Hello(Hello { node, .. })) => (node.0, Connection::Control),
                _ => return,
            },
            false => (0, Connection::Data),
        };
        while self.is_cut(from, id) {
            if self.is_over(epoch) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let Ok(mut callee) = TcpStream::connect((bind_address(id).as_str(), port))
            .and_then(|callee| plain(callee, false))
        else {
            return;
        };
        let prepared = callee
            .set_nodelay(true)
            .and_then(|()| callee.set_read_timeout(Some(POLL_INTERVAL)))
            .and_then(|()| callee.write_all(&first));
        let (Ok(()), Ok(back), Ok(answers)) = (prepared, caller.try_clone(), callee.try_clone())
        else {
            return;
        };
        let state = self.clone();
        let serial = self.next_serial.fetch_add(1, Ordering::SeqCst);
        let forward = Direction { from, to: id, connection, serial };
        let backward = Direction { from: id, to: from, ..forward };
        std::thread::spawn(move || state.forward_bytes(answers, back, backward, epoch));
        self.forward_bytes(caller, callee, forward, epoch);
    }

    /// Reads into `first` until it contains a packet, and returns that packet.
    fn read_first(&self, caller: &mut TcpStream, first: &mut Vec<u8>) -> Option<Packet> {
        let mut piece = [0; 4096];
        while !self.is_shut_down.load(Ordering::SeqCst) {
            match caller.read(&mut piece) {
                Ok(0) => return None,
                Ok(read) => first.extend_from_slice(&piece[..read]),
                Err(error) if is_transient(error.kind()) => continue,
                Err(_) => return None,
            }
            match frame::first(&mut first.clone()) {
                Ok(None) => {}
                packet => return packet.ok().flatten(),
            }
        }
        None
    }

    fn is_cut(&self, from: u16, to: u16) -> bool {
        self.cut_flag(from, to).load(Ordering::SeqCst)
    }

    fn is_over(&self, epoch: u64) -> bool {
        self.is_shut_down.load(Ordering::SeqCst) || self.epoch.load(Ordering::SeqCst) != epoch
    }

    /// Forwards bytes in one direction until either side closes.
    fn forward_bytes(&self, mut from: TcpStream, mut to: TcpStream, way: Direction, epoch: u64) {
        let is_between_nodes = way.from != 0 && way.to != 0;
        let is_over = || match is_between_nodes {
            true => self.is_over(epoch),
            false => self.is_shut_down.load(Ordering::SeqCst),
        };
        let mut piece = vec![0; 64 << 10];
        while !is_over() {
            if self.is_held(way) {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            match from.read(&mut piece) {
                Ok(0) => break,
                Ok(read) => {
                    // Bytes that were read just before a cut are held back too.
                    while self.is_held(way) && !is_over() {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                    if is_over() || to.write_all(&piece[..read]).is_err() {
                        break;
                    }
                }
                Err(error) if is_transient(error.kind()) => {}
                Err(_) => break,
            }
        }
        // Errors are ignored because the other side may already have closed.
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
    }
}

fn is_transient(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
