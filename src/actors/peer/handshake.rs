//! Introductions, on both sides: dialling a node and saying who this one is, and receiving who dials.
//!
//! A dialler is a stranger until it has shown its credentials and introduced itself in time; there are
//! [`STRANGERS_MAX`] more of them than nodes. What becomes of an introduction the link decides.

use super::{Address, Introduced, Peer};
use crate::actors::book::Book;
use crate::actors::metrics::Refused;
use crate::actors::node::STRANGERS_MAX;
use crate::net::credentials::{Credentials, LatestCredentials};
use crate::net::frame;
use crate::net::listen::{Acceptor, TcpListener, TcpStream, dial, network_of};
use actix::{Context, Handler};
use quorate_base::ids::NodeId;
use quorate_cluster::barrier::Hello;
use quorate_cluster::link::{Complaints, DialFailure, Greeting};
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

/// How long a stranger may take to introduce itself.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// Bytes of an introduction at most: a node that dials is a stranger until then.
pub(super) const HELLO_BYTES_MAX: usize = 64 << 10;

/// A number that a stranger cannot foresee.
pub(super) fn nonce() -> u64 {
    // The keys of the standard library's hasher come from the system's random numbers.
    RandomState::new().build_hasher().finish()
}

/// Dials a node and introduces this one. How long that may take the link decides.
pub(super) async fn introduce(
    address: Address,
    node: NodeId,
    hello: Hello,
) -> Result<(Stream, Hello, Vec<u8>), DialFailure> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused => DialFailure::NobodyListens,
        io::ErrorKind::InvalidData => {
            let Address { host, port, .. } = &address;
            DialFailure::Garbled(format!("{host}:{port}"), error.to_string())
        }
        _ => DialFailure::Unreachable(error.to_string()),
    };
    let socket = dial(&address.host, address.port).await.map_err(failed)?;
    let credentials = address.credentials.borrow().clone();
    let mut stream = credentials.dial_node(socket, &address.host, node).await.map_err(failed)?;
    greet(&mut stream, &Packet::Hello(hello)).await.map_err(failed)?;
    match listen_to(&mut stream).await.map_err(failed)? {
        (Packet::Hello(hello), rest) => Ok((stream, hello, rest)),
        (Packet::Refused, _) => Err(DialFailure::Refused),
        _ => Err(failed(garbled("it does not introduce itself"))),
    }
}

fn garbled(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

async fn greet(stream: &mut Stream, packet: &Packet) -> io::Result<()> {
    let mut out = Vec::new();
    frame::push(packet, &mut out).map_err(|error| io::Error::other(error.to_string()))?;
    stream.io().write_all(&out).await?;
    stream.io().flush().await
}

/// Reads the first packet of a stream.
async fn listen_to(stream: &mut Stream) -> io::Result<(Packet, Vec<u8>)> {
    let mut buffer = Vec::new();
    let mut packets = Vec::new();
    loop {
        if stream.io().read_buf(&mut buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if frame::missing(&buffer) > HELLO_BYTES_MAX {
            return Err(garbled("its introduction is too long: do `tls` and `secret` differ?"));
        }
        // One frame at a time: what follows the introduction is not for here.
        let whole = frame::first(&mut buffer).map_err(|error| garbled(&error.to_string()))?;
        packets.extend(whole);
        if let Some(packet) = packets.pop() {
            return Ok((packet, buffer));
        }
    }
}

/// Takes the streams that others dial. A dialler is a stranger until it has introduced itself in time
/// as a node of the cluster, and even then it has to be proven: see [`quorate_cluster::link`].
pub async fn accept(
    listener: TcpListener,
    book: Arc<Book>,
    config: Arc<Config>,
    credentials: LatestCredentials,
    refused: Arc<Refused>,
) {
    let epoch = Instant::now();
    let mut listener = Acceptor::new(listener, b"");
    let mut complaints = Complaints::default();
    let mut strangers: JoinSet<Result<(), String>> = JoinSet::new();
    let mut order: VecDeque<(u128, AbortHandle)> = VecDeque::new();
    let mut complain = |why: String| {
        if let Some(line) = complaints.note(why, epoch.elapsed().as_millis() as u64) {
            log::warn!(target: "peer", "{line}");
        }
    };
    loop {
        let accepted = tokio::select! {
            Some(met) = strangers.join_next() => {
                refused.strangers.fetch_add(usize::from(!matches!(met, Ok(Ok(())))), Ordering::Relaxed);
                if let Ok(Err(why)) = met {
                    complain(why);
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        let (stream, from) = match accepted {
            Ok(Some(accepted)) => accepted,
            Ok(None) => {
                complain("no file descriptor left for a node".into());
                continue;
            }
            Err(error) => {
                complain(format!("cannot accept a node: {error}"));
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        order.retain(|(_, stranger)| !stranger.is_finished());
        let crowd =
            |at: &usize| order.iter().filter(|(network, _)| *network == order[*at].0).count();
        // The oldest one of the host that has most gives way.
        if order.len() >= STRANGERS_MAX + book.peers.len()
            && let Some(place) = (0..order.len()).rev().max_by_key(crowd)
            && let Some((_, oldest)) = order.remove(place)
        {
            oldest.abort();
        }
        let (from, credentials) = (from.to_string(), credentials.borrow().clone());
        let (network, book, config) = (network_of(&from), book.clone(), config.clone());
        let received = async move {
            let received =
                timeout(HANDSHAKE_MAX, receive(stream, &from, &book, &config, &credentials)).await;
            let received =
                received.unwrap_or_else(|_| Err(garbled("it does not introduce itself in time")));
            received.map_err(|why| format!("refused {from}: {why}"))
        };
        order.push_back((network, strangers.spawn_local(received)));
    }
}

/// Receives a stream that was dialled: a node introduces itself, anything else is shown out.
async fn receive(
    socket: TcpStream,
    from: &str,
    book: &Book,
    config: &Config,
    credentials: &Credentials,
) -> io::Result<()> {
    let mut stream = credentials.accept_node(socket, book.node).await?;
    let (Packet::Hello(hello), rest) = listen_to(&mut stream).await? else {
        return Err(garbled("it does not introduce itself"));
    };
    let why = match book.peers.get(&hello.node).zip(config.node(hello.node)) {
        None => format!("node {} is not in the cluster file of node {}", hello.node, book.node),
        // The same authority may sign the certificates of clients.
        Some((_, node)) if credentials.peers.is_some() && !stream.is_certified_for(&node.host) => {
            format!("its certificate is not for {}, the host of node {}", node.host, node.id)
        }
        Some((peer, _)) => {
            peer.do_send(Introduced { hello, from: from.to_owned(), stream, rest });
            return Ok(());
        }
    };
    turn_out(stream).await;
    Err(garbled(&why))
}

/// Returns the answer to a dial. It omits the settings, because the dialler is not verified yet.
fn answer(own: Hello) -> Packet {
    Packet::Hello(Hello { settings: Vec::new(), ..own })
}

/// Tells a stranger that it is refused, and nothing else.
async fn turn_out(mut stream: Stream) {
    // It may have gone already.
    let _ = timeout(HANDSHAKE_MAX, greet(&mut stream, &Packet::Refused)).await;
}

/// Tells a node that it has been started again since, or was before and does not know it.
async fn tell(mut stream: Stream, own: Hello) {
    let _ = timeout(HANDSHAKE_MAX, greet(&mut stream, &answer(own))).await;
}

impl Handler<Introduced> for Peer {
    type Result = ();

    fn handle(&mut self, introduced: Introduced, ctx: &mut Context<Self>) {
        let Introduced { hello, from, stream, rest } = introduced;
        let (id, now) = (self.next_stream + 1, self.now_ms());
        match self.link.introduced(id, hello, &from, now, &mut self.effects) {
            Greeting::Keep(own) => {
                self.open(stream, rest, !self.link.dials_data(), ctx);
                self.queue_on(id, &answer(own), ctx);
            }
            Greeting::Tell(own) => drop(actix_rt::spawn(tell(stream, own))),
            Greeting::LetGo => drop(stream),
            Greeting::Refuse => drop(actix_rt::spawn(turn_out(stream))),
        }
        self.carry(ctx);
    }
}
