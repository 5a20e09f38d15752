//! The Peer: the actor that owns the two connections to one other node.
//!
//! [`quorate_cluster::link`] decides the state of the link; the Peer does the I/O. Each node dials
//! every other node, which gives each pair two connections:
//!
//! - The *data* connection is dialled by the node with the smaller id. It carries requests, replies
//!   and raft messages. All packets of one mailbox turn are sent in one write, so the receiver
//!   wakes once.
//! - The *control* connection carries snapshots, pings and pongs. Requests thus never wait behind a
//!   snapshot, and pings never wait behind a batch. The control thread serves its socket
//!   (`control.rs`).
//!
//! If either connection breaks, both are closed and all queued packets are dropped. A new link
//! carries only packets produced after the old one broke; nothing is retransmitted.

mod control;
mod handshake;
mod inbound;
mod requests;
mod round_trips;
mod stream;

use super::interval::run_interval;
use crate::actors::dispatch::Dispatch;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket;
use crate::actors::messages::console::LinkChanged;
use crate::actors::messages::coordinator;
use crate::actors::messages::execute::{Failure, ReplyTo};
use crate::actors::messages::peer::{
    Seen, SendPacket, SendPackets, SetClusterId, SetIncarnation, UpdateHello,
};
use crate::actors::messages::users;
use crate::actors::router::Router;
use crate::actors::wal_writer::{self as disk, WalWriter};
use crate::net::credentials::LatestCredentials;
use crate::net::frame::{Incoming, Outgoing};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, SpawnHandle};
use handshake::{dial_and_handshake, nonce};
use quorate_base::ids::{Elapsed, Incarnation, LastSeen, NodeId, Now};
use quorate_batch::Batch;
use quorate_cluster::availability::AvailabilityEvent;
use quorate_cluster::link::{self, DialFailure, Link, LinkEffect, LinkMessage, StreamId};
use quorate_console::collector::LinkChange;
use quorate_txn::protocol::ToPartition;
use quorate_wire::{Packet, Relayed};
use requests::fail;
use round_trips::RoundTrips;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use stream::{CLOSED_BY_PEER, Stream, StreamSink, read};
use tokio::sync::{oneshot, watch};

pub use control::ControlThread;
pub use handshake::{UNAUTHENTICATED_MAX, accept};

/// The peer address of a node, and the credentials for dialling it.
#[derive(Clone, Debug)]
pub struct Address {
    /// The host.
    pub host: String,
    /// The port.
    pub port: u16,
    /// This node's certificates and secrets.
    pub credentials: LatestCredentials,
}

/// The actor for the link to one other node.
#[derive(Debug)]
pub struct Peer {
    other: NodeId,
    address: Address,
    control: ControlThread,
    link: Link,
    /// The link's pending effects.
    effects: Vec<LinkEffect>,
    clock: fn() -> Now,
    /// The time since the actor started, including time in which the machine was suspended or
    /// paused. The other node's timeouts keep running then, and it may abandon its requests.
    elapsed: Elapsed,
    /// The maximum number of bytes queued for a node that does not read. Beyond it, the link is
    /// closed.
    queue_max: usize,
    router: Option<Arc<Router>>,
    /// The address to which the Buckets send the replies to the other node's requests.
    own: Option<Arc<Addr<Peer>>>,
    log: Option<Addr<WalWriter>>,
    /// The ids of all nodes in the cluster, sorted.
    nodes: Vec<NodeId>,
    /// The link's connections, and candidates that are still in the handshake.
    streams: SmallVec<[Stream; 2]>,
    next_stream: StreamId,
    /// The time until which this node may execute the other node's requests. Each request that
    /// waits on this node watches it.
    lease: watch::Sender<Now>,
    /// The requests that this node has sent on the current link and that are unanswered, by request
    /// id.
    pending: BTreeMap<u64, (Batch, ReplyTo)>,
    /// Requests sent on links that have since broken. The other node may still execute them.
    in_doubt: Vec<(Batch, ReplyTo)>,
    /// Commit protocol messages received from the other node, batched for delivery to this node's
    /// Buckets and Coordinator.
    dispatch: Dispatch,
    flushing: bool,
    /// The dial in progress.
    attempt: Option<SpawnHandle>,
    round_trips: RoundTrips,
    failpoint: Failpoint,
}

/// Provides the router at startup, and starts dialling.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>, pub Option<Addr<WalWriter>>);

/// A notification that a connection has closed.
#[derive(Message)]
#[rtype(result = "()")]
struct Closed {
    stream: u64,
    reason: String,
}

/// Writes the packets queued since the last flush.
#[derive(Message)]
#[rtype(result = "()")]
struct Flush;

impl Peer {
    /// Creates the Peer for node `other`.
    pub fn new(
        other: NodeId,
        address: Address,
        control: ControlThread,
        link: Link,
        queue_max: usize,
        clock: fn() -> Now,
        failpoint: Failpoint,
    ) -> Peer {
        Peer {
            other,
            address,
            control,
            link,
            effects: Vec::new(),
            clock,
            elapsed: Elapsed::since(clock()),
            queue_max,
            router: None,
            own: None,
            log: None,
            nodes: Vec::new(),
            streams: SmallVec::new(),
            next_stream: 0,
            lease: watch::Sender::default(),
            pending: BTreeMap::new(),
            in_doubt: Vec::new(),
            dispatch: Dispatch::default(),
            flushing: false,
            attempt: None,
            round_trips: RoundTrips::default(),
            failpoint,
        }
    }

    fn now_ms(&mut self) -> u64 {
        self.elapsed.at((self.clock)())
    }

    /// Handles a connection that has closed, or closes one after a protocol error.
    fn close(&mut self, stream: StreamId, reason: &str, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.closed(stream, reason, reason == CLOSED_BY_PEER, now, &mut self.effects);
        self.apply_effects(ctx);
    }

    fn dial(&mut self, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        let Some(hello) = self.link.dial(nonce(), now) else { return };
        let attempt = dial_and_handshake(self.address.clone(), self.other, hello).into_actor(self);
        self.attempt = Some(ctx.spawn(attempt.map(|result, peer, ctx| {
            let now = peer.now_ms();
            match result {
                Ok((stream, hello, rest)) => {
                    let id = peer.open(stream, rest, peer.link.dials_data(), ctx);
                    peer.link.on_dial_response(id, hello, now, &mut peer.effects);
                }
                Err(failure) => {
                    if let DialFailure::Unreachable(reason) = &failure {
                        log::debug!(target: "peer", "node {}: {reason}", peer.other);
                    }
                    peer.link.dial_failed(failure, now, &mut peer.effects);
                }
            }
            peer.apply_effects(ctx);
        })));
    }

    /// Registers a connection, starts its reader, and returns its id. A data connection is read on
    /// this thread; a control connection moves to the control thread.
    fn open(
        &mut self,
        stream: quorate_transport::stream::Stream,
        rest: Vec<u8>,
        is_data: bool,
        ctx: &mut Context<Self>,
    ) -> StreamId {
        self.next_stream += 1;
        let id = self.next_stream;
        let (open, opened) = oneshot::channel();
        let line = if is_data {
            let (reader, writer) = stream.split();
            let reader = actix_rt::spawn(read(reader, rest, id, opened, ctx.address()));
            StreamSink::Data { writer, reader }
        } else {
            self.control.serve(stream, rest, id, opened, ctx.address())
        };
        self.streams.push(Stream {
            id,
            sink: Rc::new(line),
            open: Some(open),
            out: Vec::new(),
            written: 0,
            outgoing: Outgoing::default(),
            incoming: Incoming::default(),
            blocked: None,
        });
        id
    }

    /// Executes the link's pending effects.
    fn apply_effects(&mut self, ctx: &mut Context<Self>) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                self.apply_effect(effect, ctx);
            }
        }
    }

    fn apply_effect(&mut self, effect: LinkEffect, ctx: &mut Context<Self>) {
        let other = self.other;
        match effect {
            LinkEffect::Dial => self.dial(ctx),
            LinkEffect::Retry(after_ms) => {
                ctx.run_later(Duration::from_millis(after_ms), |peer, ctx| peer.tick(ctx));
            }
            LinkEffect::CancelDial => {
                log::debug!(target: "peer", "node {other}: timed out");
                if let Some(attempt) = self.attempt.take() {
                    ctx.cancel_future(attempt);
                }
            }
            LinkEffect::Send(stream, word) => {
                let packet = match word {
                    LinkMessage::VerifyNonce(nonce) => Packet::VerifyNonce(nonce),
                    LinkMessage::NonceVerified(nonce, is_own) => {
                        Packet::NonceVerified(nonce, is_own)
                    }
                    LinkMessage::Ping { number, seen, abandoned, busy, extension_ms } => {
                        self.round_trips.on_ping_sent(number);
                        Packet::Ping { number, seen, abandoned, busy, extension_ms }
                    }
                    LinkMessage::Pong(number) => Packet::Pong(number),
                    // Only the control thread reports that this node is busy.
                    LinkMessage::Busy(_) => return,
                    LinkMessage::Keepalive => Packet::Keepalive,
                };
                self.queue_on(stream, &packet, ctx);
            }
            LinkEffect::Close(stream) => {
                // A stalled socket never becomes writable, and the wait would keep it open.
                if let Some(wait) = self.stream_mut(stream).and_then(|one| one.blocked) {
                    ctx.cancel_future(wait);
                }
                self.streams.retain(|one| one.id != stream);
            }
            LinkEffect::Up(hello) => {
                self.renew_lease();
                for stream in &mut self.streams {
                    let of_link = [self.link.dialled_stream(), self.link.accepted_stream()];
                    if of_link.contains(&Some(stream.id))
                        && let Some(open) = stream.open.take()
                    {
                        if let StreamSink::Control { .. } = *stream.sink {
                            // The handshake must precede the first `Busy`. This write cannot fail.
                            let _ = stream.write();
                        }
                        // If the reader has exited, it has already sent `Closed`.
                        let _ = open.send(());
                    }
                }
                log::info!(target: "peer", "connected to node {other}");
                if let Some(router) = &self.router {
                    for bucket in &router.buckets {
                        bucket.do_send(bucket::NodeUp(hello.clone()));
                    }
                    router.users.do_send(users::Linked(other));
                    self.notify_console(LinkChange::Connected(hello.incarnation.0));
                    router.notify_sentinel(AvailabilityEvent::Linked(other));
                    router.coordinator.do_send(coordinator::NodeUp(hello));
                }
            }
            LinkEffect::Suspect => {
                log::warn!(target: "peer", "node {other} is not responding, suspected");
                self.notify_suspected(true);
                self.fail_abandoned();
            }
            LinkEffect::Trust => {
                log::info!(target: "peer", "node {other} is responding again");
                self.notify_suspected(false);
            }
            LinkEffect::Busy => {
                if let Some(router) = &self.router {
                    router.notify_busy(other);
                }
            }
            LinkEffect::Revoke => self.revoke_lease(),
            LinkEffect::Down(reason) => {
                log::warn!(target: "peer", "lost node {other}: {reason}");
                self.revoke_lease();
                self.in_doubt.extend(std::mem::take(&mut self.pending).into_values());
                self.fail_abandoned();
                self.notify_down(None, false);
                self.notify_console(LinkChange::Disconnected);
            }
            LinkEffect::Final => {
                for (batch, answer) in std::mem::take(&mut self.in_doubt) {
                    fail(answer, batch, Failure::Unknown(other));
                }
            }
            LinkEffect::Ended { incarnation, dead } => {
                self.notify_down(Some(incarnation), dead);
                // The kernel resets the connections of a killed process that has unread input, so
                // the report must not depend on `dead`.
                if !self.link.is_up() {
                    self.notify_console(LinkChange::Exited);
                }
            }
            LinkEffect::Seen(seen) => {
                if let Some(log) = &self.log {
                    log.do_send(disk::Seen(other, seen));
                }
            }
            LinkEffect::StaleIncarnation(seen) => {
                if let Some(router) = &self.router {
                    router.coordinator.do_send(coordinator::StaleIncarnation(other, seen));
                }
            }
            LinkEffect::Probed(probe) => {
                if let Some(router) = &self.router {
                    router.coordinator.do_send(coordinator::NodeProbed(other, probe));
                }
            }
            LinkEffect::Warn(warning) => log::warn!(target: "peer", "{warning}"),
        }
    }

    /// Records a generation of the other node's replicas. The latest one is persisted and sent in
    /// handshakes, so that the other node does not reuse it after losing its disk.
    fn record_generation(&mut self, generation: u32, ctx: &mut Context<Self>) {
        self.link.record_seen(LastSeen { generation, ..LastSeen::default() }, &mut self.effects);
        self.apply_effects(ctx);
    }

    fn notify_suspected(&self, suspected: bool) {
        if let Some(router) = &self.router {
            for bucket in &router.buckets {
                bucket.do_send(bucket::NodeSuspected { node: self.other, suspected });
            }
            let event = coordinator::NodeSuspected { node: self.other, suspected };
            router.coordinator.do_send(event);
            router.notify_sentinel(AvailabilityEvent::Suspected(self.other, suspected));
        }
        self.notify_console(if suspected { LinkChange::Suspected } else { LinkChange::Trusted });
    }

    fn notify_console(&self, change: LinkChange) {
        if let Some(router) = &self.router {
            router.console.do_send(LinkChanged(self.other, change));
        }
    }

    fn notify_down(&self, ended: Option<Incarnation>, dead: bool) {
        if let Some(router) = &self.router {
            for bucket in &router.buckets {
                bucket.do_send(bucket::NodeDown { node: self.other, ended, dead });
            }
            router.coordinator.do_send(coordinator::NodeDown(self.other));
            router.notify_sentinel(AvailabilityEvent::Unlinked(self.other));
        }
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let now = (self.clock)();
        self.link.tick(self.elapsed.at(now), now.mono, &mut self.effects);
        self.apply_effects(ctx);
        if self.link.is_suspected() {
            self.fail_abandoned();
        }
    }

    /// Queues a packet on the appropriate connection. Returns false if it is too large to encode. A
    /// packet for a disconnected node is dropped and counts as sent.
    fn queue(&mut self, packet: &Packet, ctx: &mut Context<Self>) -> bool {
        if !self.link.is_up() {
            return true;
        }
        let stream = match packet {
            Packet::Transfer(_) => self.link.control_stream(),
            _ => self.link.data_stream(),
        };
        stream.is_none_or(|stream| self.queue_on(stream, packet, ctx))
    }

    fn queue_on(&mut self, stream: StreamId, packet: &Packet, ctx: &mut Context<Self>) -> bool {
        let Some(stream) = self.streams.iter_mut().find(|one| one.id == stream) else {
            return true;
        };
        // Measure before adding the packet, so that a single packet of any size is allowed.
        let waiting = stream.out.len() - stream.written + stream.outgoing.queued_bytes();
        if let Err(error) = stream.push(packet) {
            log::error!(target: "peer", "cannot send to node {}: {error}", self.other);
            return false;
        }
        self.failpoint.mark(|| Point::sent(packet));
        if waiting > self.queue_max {
            let (id, max) = (stream.id, self.queue_max);
            let reason = format!(
                "send queue is full: {waiting} bytes are queued, and limits.peer_queue is {max}"
            );
            self.close(id, &reason, ctx);
        } else if !self.flushing {
            self.flushing = true;
            ctx.address().do_send(Flush);
        }
        true
    }

    /// Sends a packet for the unreachable or suspected node through all other nodes, if it is of a
    /// kind that may be relayed. This node does not know which of them can reach the target, and
    /// duplicates are harmless.
    fn relay(&self, packet: &Packet) {
        let Some(router) = &self.router else { return };
        let Some(relayed) = Relayed::of(packet, |id| router.is_replicated(id)) else { return };
        for (_, peer) in router.peers.iter().filter(|(id, _)| **id != self.other) {
            peer.do_send(SendPacket(Packet::Relay(self.other, relayed.clone())));
        }
    }

    fn flush(&mut self, ctx: &mut Context<Self>) {
        let (mut full, mut ended) = (SmallVec::<[_; 2]>::new(), SmallVec::<[_; 2]>::new());
        for stream in self.streams.iter_mut().filter(|stream| stream.blocked.is_none()) {
            match stream.write() {
                Ok(true) => {}
                Ok(false) => full.push((stream.id, stream.sink.clone())),
                Err(error) => ended.push((stream.id, error.to_string())),
            }
        }
        for (id, line) in full {
            let writable = async move {
                // The socket may be writable already, but the thread's other tasks run first.
                tokio::task::yield_now().await;
                line.writable().await
            };
            let writable = writable.into_actor(self);
            let wait = ctx.spawn(writable.map(move |result, peer, ctx| match result {
                Ok(()) => peer.unblock(id, ctx),
                Err(error) => peer.close(id, &error.to_string(), ctx),
            }));
            if let Some(stream) = self.stream_mut(id) {
                stream.blocked = Some(wait);
            }
        }
        for (id, reason) in ended {
            self.close(id, &reason, ctx);
        }
        self.failpoint.strike();
    }

    fn unblock(&mut self, id: u64, ctx: &mut Context<Self>) {
        if let Some(stream) = self.stream_mut(id) {
            stream.blocked = None;
        }
        self.flush(ctx);
    }

    fn stream_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.streams.iter_mut().find(|known| known.id == id)
    }
}

impl Actor for Peer {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        run_interval(ctx, Duration::from_millis(link::TICK_MS), |peer, ctx| peer.tick(ctx));
    }
}

impl Handler<Wire> for Peer {
    type Result = ();

    fn handle(&mut self, wire: Wire, ctx: &mut Context<Self>) {
        self.nodes = wire.0.peers.keys().copied().chain([wire.0.node]).collect();
        self.nodes.sort_unstable();
        (self.router, self.log) = (Some(wire.0), wire.1);
        self.link.begin(&mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<Seen> for Peer {
    type Result = ();

    fn handle(&mut self, Seen(generation): Seen, ctx: &mut Context<Self>) {
        self.record_generation(generation, ctx);
    }
}

impl Handler<SetIncarnation> for Peer {
    type Result = ();

    fn handle(&mut self, SetIncarnation(incarnation): SetIncarnation, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.bump_incarnation(incarnation, now, &mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<SetClusterId> for Peer {
    type Result = ();

    fn handle(&mut self, SetClusterId(state): SetClusterId, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.set_cluster_id(state, now, &mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<SendPacket> for Peer {
    type Result = ();

    fn handle(&mut self, SendPacket(packet): SendPacket, ctx: &mut Context<Self>) {
        self.queue(&packet, ctx);
    }
}

impl Handler<SendPackets> for Peer {
    type Result = ();

    fn handle(&mut self, SendPackets(mut packets): SendPackets, ctx: &mut Context<Self>) {
        let is_away = !self.link.is_up() || self.link.is_suspected();
        for packet in &mut packets {
            if let Packet::Partition(to, ToPartition::Prepare(_), proof) = packet {
                *proof = self.prove_fresh(*to);
            }
            if is_away {
                self.relay(packet);
            }
            self.queue(packet, ctx);
        }
    }
}

impl Handler<UpdateHello> for Peer {
    type Result = ();

    fn handle(&mut self, UpdateHello(unverified): UpdateHello, _: &mut Context<Self>) {
        let own = self.link.own_mut();
        (own.formed, own.unverified) = (true, unverified);
        own.cluster_id.settle();
    }
}

impl Handler<Closed> for Peer {
    type Result = ();

    fn handle(&mut self, closed: Closed, ctx: &mut Context<Self>) {
        self.close(closed.stream, &closed.reason, ctx);
    }
}

impl Handler<Flush> for Peer {
    type Result = ();

    fn handle(&mut self, _: Flush, ctx: &mut Context<Self>) {
        self.flushing = false;
        self.flush(ctx);
    }
}
