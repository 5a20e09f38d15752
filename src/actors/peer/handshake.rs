//! Both sides of the peer handshake: dialling a node, and accepting its connection.
//!
//! An incoming connection is unauthenticated until it has presented credentials and sent a `Hello`
//! within the timeout. At most [`UNAUTHENTICATED_MAX`] such connections are allowed, plus one per
//! peer. The link decides whether to accept a `Hello`.

use super::{Address, Peer};
use crate::actors::messages::peer::HelloReceived;
use crate::actors::metrics::RejectedConnections;
use crate::actors::router::Router;
use crate::net::credentials::{Credentials, LatestCredentials};
use crate::net::frame;
use crate::net::listen::{Acceptor, TcpListener, TcpStream, dial, network_of};
use actix::{Context, Handler};
use quorate_base::ids::NodeId;
use quorate_cluster::barrier::Hello;
use quorate_cluster::link::{DialFailure, HandshakeResult, LogRateLimiter};
use quorate_config::Config;
use quorate_transport::stream::Stream;
use quorate_wire::Packet;
use std::collections::VecDeque;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

/// The maximum number of unauthenticated connections on the peer port, in addition to one per peer.
pub const UNAUTHENTICATED_MAX: usize = 16;

/// The timeout for the handshake of an incoming connection.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// The maximum size of a `Hello`, in bytes. It limits the memory that an unauthenticated connection
/// can use.
pub(super) const HELLO_BYTES_MAX: usize = 64 << 10;

/// Returns an unpredictable number for a dial's `Hello`. The link uses it to verify that an
/// incoming connection comes from the node that it claims to be.
pub(super) fn nonce() -> u64 {
    // The standard library seeds its hasher from the operating system's random source.
    RandomState::new().build_hasher().finish()
}

/// Dials a node and exchanges `Hello` messages. The link enforces the timeout.
pub(super) async fn dial_and_handshake(
    address: Address,
    node: NodeId,
    hello: Hello,
) -> Result<(Stream, Hello, Vec<u8>), DialFailure> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused => DialFailure::ConnectionRefused,
        io::ErrorKind::InvalidData => {
            let Address { host, port, .. } = &address;
            DialFailure::Garbled(format!("{host}:{port}"), error.to_string())
        }
        _ => DialFailure::Unreachable(error.to_string()),
    };
    let socket = dial(&address.host, address.port).await.map_err(failed)?;
    let credentials = address.credentials.borrow().clone();
    let mut stream = credentials.dial_node(socket, &address.host, node).await.map_err(failed)?;
    write_packet(&mut stream, &Packet::Hello(hello)).await.map_err(failed)?;
    match read_first_packet(&mut stream).await.map_err(failed)? {
        (Packet::Hello(hello), rest) => Ok((stream, hello, rest)),
        (Packet::Refused, _) => Err(DialFailure::Refused),
        _ => Err(failed(invalid_data("peer sent no handshake"))),
    }
}

fn invalid_data(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

async fn write_packet(stream: &mut Stream, packet: &Packet) -> io::Result<()> {
    let mut out = Vec::new();
    frame::push(packet, &mut out).map_err(|error| io::Error::other(error.to_string()))?;
    stream.io().write_all(&out).await?;
    stream.io().flush().await
}

/// Reads the first packet of a stream, and returns it with any bytes that follow.
async fn read_first_packet(stream: &mut Stream) -> io::Result<(Packet, Vec<u8>)> {
    let mut buffer = Vec::new();
    let mut packets = Vec::new();
    loop {
        if stream.io().read_buf(&mut buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if frame::missing(&buffer) > HELLO_BYTES_MAX {
            return Err(invalid_data(
                "handshake is too long: check that `tls` and `secret` match on both nodes",
            ));
        }
        // Decode only one frame. The link's reader handles the packets after the `Hello`.
        let whole = frame::first(&mut buffer).map_err(|error| invalid_data(&error.to_string()))?;
        packets.extend(whole);
        if let Some(packet) = packets.pop() {
            return Ok((packet, buffer));
        }
    }
}

/// Accepts connections on the peer port. A connection must identify itself as a cluster member
/// within the timeout. The link then verifies that claim: see [`quorate_cluster::link`].
pub async fn accept(
    listener: TcpListener,
    router: Arc<Router>,
    config: Arc<Config>,
    credentials: LatestCredentials,
    refused: Arc<RejectedConnections>,
) {
    let epoch = Instant::now();
    let mut listener = Acceptor::new(listener, b"");
    let mut log_limiter = LogRateLimiter::default();
    let mut handshakes: JoinSet<Result<(), String>> = JoinSet::new();
    let mut order: VecDeque<(u128, AbortHandle)> = VecDeque::new();
    let mut warn = |reason: String| {
        if let Some(line) = log_limiter.filter(reason, epoch.elapsed().as_millis() as u64) {
            log::warn!(target: "peer", "{line}");
        }
    };
    loop {
        let accepted = tokio::select! {
            Some(met) = handshakes.join_next() => {
                refused.unauthenticated.fetch_add(usize::from(!matches!(met, Ok(Ok(())))), Ordering::Relaxed);
                if let Ok(Err(reason)) = met {
                    warn(reason);
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        let (stream, from) = match accepted {
            Ok(Some(accepted)) => accepted,
            Ok(None) => {
                warn("no file descriptor left for a peer connection".into());
                continue;
            }
            Err(error) => {
                warn(format!("cannot accept a peer connection: {error}"));
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        order.retain(|(_, handshake)| !handshake.is_finished());
        let same_network =
            |at: &usize| order.iter().filter(|(network, _)| *network == order[*at].0).count();
        // Evict the oldest connection from the network that has the most.
        if order.len() >= UNAUTHENTICATED_MAX + router.peers.len()
            && let Some(place) = (0..order.len()).rev().max_by_key(same_network)
            && let Some((_, oldest)) = order.remove(place)
        {
            oldest.abort();
        }
        let (from, credentials) = (from.to_string(), credentials.borrow().clone());
        let (network, router, config) = (network_of(&from), router.clone(), config.clone());
        let received = async move {
            let received =
                timeout(HANDSHAKE_MAX, receive(stream, &from, &router, &config, &credentials))
                    .await;
            let received = received.unwrap_or_else(|_| Err(invalid_data("handshake timed out")));
            received.map_err(|reason| format!("refused {from}: {reason}"))
        };
        order.push_back((network, handshakes.spawn_local(received)));
    }
}

/// Runs the handshake of an incoming connection. Passes it to the node's Peer, or rejects it.
async fn receive(
    socket: TcpStream,
    from: &str,
    router: &Router,
    config: &Config,
    credentials: &Credentials,
) -> io::Result<()> {
    let mut stream = credentials.accept_node(socket, router.node).await?;
    let (Packet::Hello(hello), rest) = read_first_packet(&mut stream).await? else {
        return Err(invalid_data("peer sent no handshake"));
    };
    let reason = match router.peers.get(&hello.node).zip(config.node(hello.node)) {
        None => format!("node {} is not in the cluster file of node {}", hello.node, router.node),
        // The same authority may sign the certificates of clients.
        Some((_, node)) if credentials.peers.is_some() && !stream.is_certified_for(&node.host) => {
            format!("peer certificate is not for {}, the host of node {}", node.host, node.id)
        }
        Some((peer, _)) => {
            peer.do_send(HelloReceived { hello, from: from.to_owned(), stream, rest });
            return Ok(());
        }
    };
    refuse(stream).await;
    Err(invalid_data(&reason))
}

/// Returns the reply to a `Hello`. It omits the settings, because the dialler is not verified yet.
fn hello_reply(own: Hello) -> Packet {
    Packet::Hello(Hello { settings: Vec::new(), ..own })
}

/// Sends a refusal that reveals nothing else.
async fn refuse(mut stream: Stream) {
    // The other side may have disconnected already.
    let _ = timeout(HANDSHAKE_MAX, write_packet(&mut stream, &Packet::Refused)).await;
}

/// Replies to a dialler with a stale incarnation or another cluster id, so that it learns of the
/// difference, and closes the connection.
async fn inform(mut stream: Stream, own: Hello) {
    let _ = timeout(HANDSHAKE_MAX, write_packet(&mut stream, &hello_reply(own))).await;
}

impl Handler<HelloReceived> for Peer {
    type Result = ();

    fn handle(&mut self, message: HelloReceived, ctx: &mut Context<Self>) {
        let HelloReceived { hello, from, stream, rest } = message;
        let (id, now) = (self.next_stream + 1, self.now_ms());
        match self.link.on_hello(id, hello, &from, now, &mut self.effects) {
            HandshakeResult::Accept(own) => {
                self.open(stream, rest, !self.link.dials_data(), ctx);
                self.queue_on(id, &hello_reply(own), ctx);
            }
            HandshakeResult::Inform(own) => drop(actix_rt::spawn(inform(stream, own))),
            HandshakeResult::Close => drop(stream),
            HandshakeResult::Reject => drop(actix_rt::spawn(refuse(stream))),
        }
        self.apply_effects(ctx);
    }
}
