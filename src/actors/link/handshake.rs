//! Both sides of the peer handshake: dialling a node, and accepting its connection.
//!
//! An incoming connection is unauthenticated until it has presented credentials and sent its first
//! packet. Idle connections must not use up the file descriptors, so each has 2 s for that. Their
//! number is limited to [`UNAUTHENTICATED_MAX`], plus enough for all members to connect at once.
//!
//! At the limit, the source (an IPv4 address or IPv6 /64) with the most such connections loses its
//! oldest one. A flood from one source therefore displaces its own connections first.

use super::first_packet::{connect, invalid_data, read_first_packet, write_packet};
use super::join::answer_join;
use super::{Address, PeerLink, silent};
use crate::actors::messages::link::{Accepted, DataChange, DataEvent};
use crate::actors::messages::peer::LinkEvent;
use crate::actors::messages::{coordinator, map_store};
use crate::actors::metrics::RejectedConnections;
use crate::actors::router::Router;
use crate::net::connection::{Closed, Connection, Established, HANDSHAKE_BYTES_MAX};
use crate::net::credentials::{Credentials, LatestCredentials};
use crate::net::listen::{Acceptor, TcpListener, TcpStream, is_exhausted, network_of};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::prelude::SendError;
use actix::{AsyncContext, Context, Handler, Message};
use quorate_base::error::InvalidMessage;
use quorate_base::ids::{ClusterIdState, NodeId};
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::barrier::Hello;
use quorate_cluster::link::{DialFailure, HandshakeResult, LogRateLimiter, StreamId};
use quorate_config::Config;
use quorate_wire::{Attach, Packet};
use std::collections::VecDeque;
use std::collections::hash_map::RandomState;
use std::future::poll_fn;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

/// The maximum number of unauthenticated connections on the peer port, beyond the number that the
/// members need to connect.
pub const UNAUTHENTICATED_MAX: usize = 16;

/// The timeout for the handshake of an incoming connection.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// The interval at which an incoming connection is offered to a PeerLink whose mailbox is full.
const OFFER_INTERVAL: Duration = Duration::from_millis(2);

/// Returns an unpredictable number for a dial's `Hello`. The link uses it to verify that an
/// incoming connection comes from the node that it claims to be.
fn nonce() -> u64 {
    // The standard library seeds its hasher from the operating system's random source.
    RandomState::new().build_hasher().finish()
}

/// Dials a node and exchanges `Hello` messages. The link enforces the timeout.
async fn dial_and_handshake(
    address: Address,
    node: NodeId,
    hello: Hello,
) -> Result<(Hello, Established), DialFailure> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused => DialFailure::ConnectionRefused,
        io::ErrorKind::InvalidData => {
            let Address { host, port, .. } = &address;
            DialFailure::Garbled(format!("{host}:{port}"), error.to_string())
        }
        _ => DialFailure::Unreachable(error.to_string()),
    };
    let mut stream = connect(&address, node, &Packet::Hello(hello)).await.map_err(failed)?;
    match read_first_packet(&mut stream, HANDSHAKE_BYTES_MAX).await.map_err(failed)? {
        (Packet::Hello(hello), rest) => {
            Ok((hello, Established::new(stream, rest).map_err(failed)?))
        }
        (Packet::Refused, _) => Err(DialFailure::Refused),
        (Packet::Removed(cluster), _) => Err(DialFailure::Removed(cluster)),
        _ => Err(failed(invalid_data("peer sent no handshake"))),
    }
}

/// Opens a data connection, and waits for the keepalive with which the node accepts it. The Peer's
/// stall detection enforces the timeout. A silent connection has its own greeting.
async fn dial_data(address: &Address, node: NodeId, attach: Attach) -> io::Result<Established> {
    let mut stream = connect(address, node, &Packet::Attach(attach)).await?;
    if attach.index == Attach::SILENT {
        return Established::new(stream, Vec::new());
    }
    match read_first_packet(&mut stream, HANDSHAKE_BYTES_MAX).await? {
        (Packet::Keepalive, rest) => Established::new(stream, rest),
        _ => Err(invalid_data("peer did not accept the connection")),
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
    let mut handshakes: JoinSet<Result<(), InvalidMessage>> = JoinSet::new();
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
                    warn(reason.0);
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
        if order.len()
            >= UNAUTHENTICATED_MAX
                + router.map().members.len().saturating_sub(1) * (2 + router.workers.len())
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
            received.map_err(|reason| InvalidMessage(format!("refused {from}: {reason}")))
        };
        order.push_back((network, handshakes.spawn_local(received)));
    }
}

/// Runs the handshake of an incoming connection. Passes it to the node's PeerLink, or rejects it.
async fn receive(
    socket: TcpStream,
    from: &str,
    router: &Router,
    config: &Config,
    credentials: &Credentials,
) -> io::Result<()> {
    let mut stream = credentials.accept_node(socket, router.node).await?;
    let (first, rest) = read_first_packet(&mut stream, HANDSHAKE_BYTES_MAX).await?;
    if let Packet::Join(request) = first {
        return answer_join(stream, *request, router, config, credentials).await;
    }
    let (Packet::Hello(Hello { node: id, .. }) | Packet::Attach(Attach { node: id, .. })) = first
    else {
        return Err(invalid_data("peer sent no handshake"));
    };
    // A member's PeerLink starts shortly after the map lists it. The handshake's timeout ends the
    // wait.
    while id != router.node && router.map().members.contains_key(&id) && router.link(id).is_none() {
        sleep(OFFER_INTERVAL).await;
    }
    let map = router.map();
    let member = map.members.get(&id).map(|member| &member.node);
    let is_certified = || {
        member.into_iter().chain(config.node(id)).any(|node| stream.is_certified_for(&node.host))
    };
    let mut refusal = Packet::Refused;
    let reason = match router.link(id).zip(member) {
        None if map.removed.contains(&id) => {
            let report = router.first_coordinator().send(coordinator::Observe).await;
            if let Some((_, Some(cluster))) = report.ok().and_then(|report| report.startup) {
                refusal = Packet::Removed(ClusterIdState::Settled(cluster));
            }
            format!("node {id} has been removed from the cluster")
        }
        None => {
            format!("node {id} is not in the cluster of node {}: start it with --join", router.node)
        }
        // The same authority may sign the certificates of clients.
        Some((_, node)) if credentials.peers.is_some() && !is_certified() => {
            format!("peer certificate is not for {}, the host of node {id}", node.host)
        }
        Some((link, _)) => {
            let socket = Established::new(stream, rest)?;
            let mut accepted = match first {
                Packet::Attach(attach) => Accepted::Data(attach, socket),
                Packet::Hello(hello) => Accepted::Link(hello, from.to_owned(), socket),
                _ => return Ok(()),
            };
            // Sockets must not pile up in the mailbox, where they have no timeout.
            while let Err(SendError::Full(returned)) = link.try_send(accepted) {
                accepted = returned;
                sleep(OFFER_INTERVAL).await;
            }
            return Ok(());
        }
    };
    // The refusal reveals nothing else. The other side may have disconnected already.
    let _ = write_packet(&mut stream, &refusal).await;
    Err(invalid_data(&reason))
}

/// Returns the reply to a `Hello`. It omits the settings, because the dialler is not verified yet.
fn hello_reply(own: Hello) -> Packet {
    Packet::Hello(Hello { settings: Vec::new(), ..own })
}

/// Sends a last packet on a connection that the link does not keep, and closes it.
async fn dismiss(socket: Established, packet: Packet) {
    let mut connection = Connection::default();
    if connection.attach(socket).is_err() || connection.push(&packet).is_err() {
        return;
    }
    let sent = poll_fn(|task| match connection.write(task) {
        Ok(()) if connection.queued_bytes() > 0 => Poll::Pending,
        _ => Poll::Ready(()),
    });
    let _ = timeout(HANDSHAKE_MAX, sent).await;
}

impl PeerLink {
    /// Starts a dial, if one is due.
    pub(super) fn dial(&mut self, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        let Some(hello) = self.link.dial(nonce(), now) else { return };
        let is_linked_address = |address: &Address| {
            self.linked
                .as_ref()
                .is_some_and(|one| (&one.host, one.port) == (&address.host, address.port))
        };
        let first = self.addresses.iter().position(is_linked_address).unwrap_or(0);
        let address = self.addresses[(first + self.dials) % self.addresses.len()].clone();
        let proves_exit = is_linked_address(&address);
        (self.dialled, self.dials) = (Some(address.clone()), self.dials + 1);
        let attempt = dial_and_handshake(address, self.other, hello).into_actor(self);
        self.attempt = Some(ctx.spawn(attempt.map(move |result, this, ctx| {
            let now = this.now_ms();
            match result {
                Ok((hello, socket)) => {
                    this.next_stream += 1;
                    this.link.on_dial_response(this.next_stream, hello, now, &mut this.effects);
                    this.open(this.next_stream, socket);
                }
                Err(mut failure) => {
                    match (&failure, &this.router) {
                        // The process may still listen at the address of its last link.
                        (DialFailure::ConnectionRefused, _) if !proves_exit => {
                            failure = DialFailure::Unreachable("connection refused".into());
                        }
                        (DialFailure::Unreachable(reason), _) => {
                            log::debug!(target: "peer", "node {}: {reason}", this.other);
                        }
                        (DialFailure::Removed(cluster), Some(router)) => {
                            router.map_store.do_send(map_store::Removed(*cluster));
                        }
                        _ => {}
                    }
                    this.link.dial_failed(failure, now, &mut this.effects);
                }
            }
            this.apply_effects(ctx);
        })));
    }

    /// Starts serving a connection that the link's core already knows. The caller must apply the
    /// link's effects afterwards.
    fn open(&mut self, stream: StreamId, socket: Established) {
        if let Err(reason) = self.connections.entry(stream).or_default().attach(socket) {
            self.close(stream, &reason);
        }
        self.wake();
    }

    /// Gives the Peers the data connections of a new link: dials them, or passes on those that have
    /// already arrived. The other node has `workers` worker threads.
    pub(super) fn connect_peers(&mut self, workers: u16, router: &Router, ctx: &mut Context<Self>) {
        for (index, (nonce, socket)) in std::mem::take(&mut self.early) {
            self.on_attach(Attach { node: self.other, nonce, index }, socket, ctx);
        }
        let Some(nonce) = self.link.peer_nonce().filter(|_| self.link.dials_data()) else { return };
        let Some(address) = &self.linked else { return };
        // The other node allows this link one handshake per worker of its own, and evicts the rest.
        let handshakes = Rc::new(Semaphore::new(usize::from(workers) + 1));
        for index in (0..self.link.data_connections()).chain([Attach::SILENT]) {
            let handshakes = handshakes.clone();
            let (address, other, number) = (address.clone(), self.other, self.number);
            let (attach, own) = (Attach { node: router.node, nonce, index }, ctx.address());
            self.data_dials.spawn_local(async move {
                let _permit = handshakes.acquire().await;
                match dial_data(&address, other, attach).await {
                    Ok(socket) => own.do_send(Dialled(number, index, socket)),
                    // The link works without a silent connection.
                    Err(_) if index == Attach::SILENT => {}
                    Err(error) => {
                        let mut reason = format!("cannot open data connection {index}: {error}");
                        if is_exhausted(&error) {
                            reason += ": raise `ulimit -n`, or lower limits.connections";
                        }
                        own.do_send(DataEvent(number, DataChange::Closed(Closed::Failed(reason))));
                    }
                }
            });
        }
    }

    /// Handles an incoming data connection. It is closed unless it has the nonce of the current
    /// link.
    fn on_attach(
        &mut self,
        Attach { nonce, index, .. }: Attach,
        socket: Established,
        ctx: &mut Context<Self>,
    ) {
        if self.link.dials_data()
            || !self.link.is_own_nonce(nonce)
            || index >= self.link.data_connections() && index != Attach::SILENT
        {
            return;
        }
        match self.link.is_up() {
            true => self.attach(index, socket, ctx),
            false => drop(self.early.insert(index, (nonce, socket))),
        }
    }

    /// Passes a data connection to the Peer of the worker that serves it, or starts watching the
    /// silent connection.
    fn attach(&mut self, index: u16, socket: Established, ctx: &mut Context<Self>) {
        if index == Attach::SILENT {
            self.dismiss_silent_connection();
            let ((dismiss, dismissed), number) = (oneshot::channel(), self.number);
            self.silent = Some(dismiss);
            let own = ctx.address();
            actix_rt::spawn(async move {
                if silent::watch(socket, dismissed).await && enabled(Rule::ExitsAreNoticedAtOnce) {
                    own.do_send(Exited(number));
                }
            });
            return;
        }
        let peers: Vec<_> = self.peers().collect();
        if let Some(at) = usize::from(index).checked_rem(peers.len()) {
            peers[at].do_send(LinkEvent::Attach(index, socket));
        }
    }

    /// Closes the silent connection in such a way that the other node infers no exit.
    pub(super) fn dismiss_silent_connection(&mut self) {
        if let Some(dismiss) = self.silent.take() {
            // The connection may have ended already.
            let _ = dismiss.send(());
        }
    }
}

/// The report of the silent connection of the link with this number.
#[derive(Message)]
#[rtype(result = "()")]
struct Exited(u64);

impl Handler<Exited> for PeerLink {
    type Result = ();

    fn handle(&mut self, Exited(number): Exited, ctx: &mut Context<Self>) {
        if number == self.number {
            let now = self.now_ms();
            self.link.on_exit(now, &mut self.effects);
            self.apply_effects(ctx);
        }
    }
}

/// A data connection that this node has opened: the link's number, its own index, and the socket.
#[derive(Message)]
#[rtype(result = "()")]
struct Dialled(u64, u16, Established);

impl Handler<Dialled> for PeerLink {
    type Result = ();

    fn handle(&mut self, Dialled(number, index, socket): Dialled, ctx: &mut Context<Self>) {
        if number == self.number && self.link.is_up() {
            self.attach(index, socket, ctx);
        }
    }
}

impl Handler<Accepted> for PeerLink {
    type Result = ();

    fn handle(&mut self, accepted: Accepted, ctx: &mut Context<Self>) {
        let (hello, from, socket) = match accepted {
            _ if self.is_retired => return,
            Accepted::Data(attach, socket) => return self.on_attach(attach, socket, ctx),
            Accepted::Link(hello, from, socket) => (hello, from, socket),
        };
        self.next_stream += 1;
        let (stream, now) = (self.next_stream, self.now_ms());
        match self.link.on_hello(stream, hello, &from, now, &mut self.effects) {
            HandshakeResult::Accept(own) => {
                self.open(stream, socket);
                self.queue_on(stream, &hello_reply(own));
            }
            // The reply shows the dialler its stale incarnation or its other cluster id.
            HandshakeResult::Inform(own) => {
                drop(actix_rt::spawn(dismiss(socket, hello_reply(own))))
            }
            HandshakeResult::Close => drop(socket),
            HandshakeResult::Reject => drop(actix_rt::spawn(dismiss(socket, Packet::Refused))),
        }
        self.apply_effects(ctx);
    }
}
