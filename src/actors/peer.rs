//! A Peer: the pair of streams to one other node.
//!
//! What becomes of the link is decided in [`quorate_cluster::link`]; the Peer carries. Each node dials
//! every other. All that two nodes have to say to each other goes over the stream that the one with
//! the smaller id has dialled: what one turn of the mailbox brought, requests, answers and messages
//! of groups alike, leaves in one write, and the other node wakes up once for it. Snapshots, pings and
//! pongs go over the other stream: nothing waits behind the pieces of a snapshot, and a ping waits
//! behind no batch. The control thread serves that stream's socket (`control.rs`).
//! When either stream breaks, both are dropped with all that was queued: what a new
//! link carries was said after the old one broke, and nothing said before is repeated.

mod control;
mod handshake;
mod inbound;
mod requests;
mod stream;

use super::interval::run_interval;
use crate::actors::book::Book;
use crate::actors::bucket::{self, Answer, Failure};
use crate::actors::coordinator;
use crate::actors::dispatch::Dispatch;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::log::{self as disk, Log};
use crate::actors::users;
use crate::net::credentials::LatestCredentials;
use crate::net::frame::{Incoming, Outgoing};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, SpawnHandle};
use handshake::{introduce, nonce};
use quorate_base::ids::{Elapsed, Incarnation, LastSeen, NodeId, Now, PartitionId};
use quorate_batch::Batch;
use quorate_cluster::barrier::Hello;
use quorate_cluster::link::{self, DialFailure, Link, LinkEffect, StreamId, Word};
use quorate_txn::protocol::ToPartition;
use quorate_wire::{Packet, Relayed};
use requests::fail;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use stream::{CLOSED_THERE, Line, Stream, read};
use tokio::sync::{oneshot, watch};

pub use control::ControlThread;
pub use handshake::accept;
pub use requests::Answered;

/// Where a node listens for its peers, and what it is dialled with.
#[derive(Clone, Debug)]
pub struct Address {
    /// The host.
    pub host: String,
    /// The port.
    pub port: u16,
    /// This node's proofs.
    pub credentials: LatestCredentials,
}

/// The actor.
#[derive(Debug)]
pub struct Peer {
    other: NodeId,
    address: Address,
    control: ControlThread,
    link: Link,
    /// What the link wants done.
    effects: Vec<LinkEffect>,
    clock: fn() -> Now,
    /// Since it began: a machine that was suspended, or a virtual one that was paused, has not served
    /// meanwhile, and others have taken back what they had asked.
    elapsed: Elapsed,
    /// Bytes that may wait for a node that does not read before it is taken for lost.
    queue_max: usize,
    book: Option<Arc<Book>>,
    log: Option<Addr<Log>>,
    /// The nodes of the cluster, in order.
    nodes: Vec<NodeId>,
    /// Those of the link, and those that may become part of it.
    streams: SmallVec<[Stream; 2]>,
    next_stream: StreamId,
    /// The end of the serving lease, for the other node's requests that wait on this node.
    lease: watch::Sender<Now>,
    /// Asked over the link that stands.
    pending: BTreeMap<u64, (Batch, Answer)>,
    /// Asked over links that are lost: the node may still execute it.
    adrift: Vec<(Batch, Answer)>,
    /// Received, and not passed on yet.
    dispatch: Dispatch,
    flushing: bool,
    /// The attempt to dial that is under way.
    attempt: Option<SpawnHandle>,
    failpoint: Failpoint,
}

/// The address book is ready: dial.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Book>, pub Option<Addr<Log>>);

/// A replica of the other node, of this generation, is in a group.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Seen(pub u32);

/// This node goes on in a later life: what was linked with the one before is linked anew.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Relive(pub Incarnation);

/// Send this packet, if the node can be reached.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Convey(pub Packet);

/// Send these packets, in this order. What may go by way of other nodes does so too while this one
/// does not answer.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ConveyAll(pub Vec<Packet>);

/// This node is formed and cannot verify its replicas of these partitions: introductions say so
/// from now on.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Restate(pub Vec<PartitionId>);

/// The other node has dialled and introduced itself.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Introduced {
    /// Its introduction.
    pub hello: Hello,
    /// From where it has dialled.
    pub from: String,
    /// The stream, and what was read of it beyond the introduction.
    pub stream: quorate_transport::stream::Stream,
    /// Bytes after the introduction.
    pub rest: Vec<u8>,
}

/// A stream has ended.
#[derive(Message)]
#[rtype(result = "()")]
struct Closed {
    stream: u64,
    why: String,
}

/// Write what was queued since the mailbox was last empty.
#[derive(Message)]
#[rtype(result = "()")]
struct Flush;

impl Peer {
    /// The Peer of node `other`, over this link.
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
            book: None,
            log: None,
            nodes: Vec::new(),
            streams: SmallVec::new(),
            next_stream: 0,
            lease: watch::Sender::default(),
            pending: BTreeMap::new(),
            adrift: Vec::new(),
            dispatch: Dispatch::default(),
            flushing: false,
            attempt: None,
            failpoint,
        }
    }

    fn now_ms(&mut self) -> u64 {
        self.elapsed.at((self.clock)())
    }

    /// A stream has ended, or ends because of what came on it.
    fn close(&mut self, stream: StreamId, why: &str, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.closed(stream, why, why == CLOSED_THERE, now, &mut self.effects);
        self.carry(ctx);
    }

    fn dial(&mut self, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        let Some(hello) = self.link.dial(nonce(), now) else { return };
        let attempt = introduce(self.address.clone(), self.other, hello).into_actor(self);
        self.attempt = Some(ctx.spawn(attempt.map(|result, peer, ctx| {
            let now = peer.now_ms();
            match result {
                Ok((stream, hello, rest)) => {
                    let id = peer.open(stream, rest, peer.link.dials_data(), ctx);
                    peer.link.answered(id, hello, now, &mut peer.effects);
                }
                Err(failure) => {
                    if let DialFailure::Unreachable(why) = &failure {
                        log::debug!(target: "peer", "node {}: {why}", peer.other);
                    }
                    peer.link.dial_failed(failure, now, &mut peer.effects);
                }
            }
            peer.carry(ctx);
        })));
    }

    /// Takes a stream and reads it. Returns its name.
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
            Line::Data { writer, reader }
        } else {
            self.control.serve(stream, rest, id, opened, ctx.address())
        };
        self.streams.push(Stream {
            id,
            line: Rc::new(line),
            open: Some(open),
            out: Vec::new(),
            written: 0,
            outgoing: Outgoing::default(),
            incoming: Incoming::default(),
            blocked: None,
        });
        id
    }

    /// Does what the link wants done.
    fn carry(&mut self, ctx: &mut Context<Self>) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                self.carry_one(effect, ctx);
            }
        }
    }

    fn carry_one(&mut self, effect: LinkEffect, ctx: &mut Context<Self>) {
        let other = self.other;
        match effect {
            LinkEffect::Dial => self.dial(ctx),
            LinkEffect::Retry(after_ms) => {
                ctx.run_later(Duration::from_millis(after_ms), |peer, ctx| peer.tick(ctx));
            }
            LinkEffect::HangUp => {
                log::debug!(target: "peer", "node {other}: timed out");
                if let Some(attempt) = self.attempt.take() {
                    ctx.cancel_future(attempt);
                }
            }
            LinkEffect::Say(stream, word) => {
                let packet = match word {
                    Word::Claim(nonce) => Packet::Claim(nonce),
                    Word::Yours(nonce, yours) => Packet::Yours(nonce, yours),
                    Word::Ping { number, seen, abandoned, busy } => {
                        Packet::Ping { number, seen, abandoned, busy }
                    }
                    Word::Pong(number) => Packet::Pong(number),
                    // Only the control thread reports that this node is busy.
                    Word::Busy(_) => return,
                    Word::Keepalive => Packet::Keepalive,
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
                        if let Line::Control { .. } = *stream.line {
                            // The handshake must precede the first `Busy`. This write cannot fail.
                            let _ = stream.write();
                        }
                        // A reader that has ended says so itself.
                        let _ = open.send(());
                    }
                }
                log::info!(target: "peer", "linked with node {other}");
                if let Some(book) = &self.book {
                    for bucket in &book.buckets {
                        bucket.do_send(bucket::NodeUp(hello.clone()));
                    }
                    book.users.do_send(users::Linked(other));
                    book.coordinator.do_send(coordinator::NodeUp(hello));
                }
            }
            LinkEffect::Suspect => {
                log::warn!(target: "peer", "node {other} does not answer, suspected");
                self.tell_suspected(true);
                self.give_up();
            }
            LinkEffect::Trust => {
                log::info!(target: "peer", "node {other} answers again");
                self.tell_suspected(false);
            }
            LinkEffect::Busy => {
                if let Some(book) = &self.book {
                    book.tell_busy(other);
                }
            }
            LinkEffect::Revoke => self.revoke_lease(),
            LinkEffect::Down(why) => {
                log::warn!(target: "peer", "lost node {other}: {why}");
                self.revoke_lease();
                self.adrift.extend(std::mem::take(&mut self.pending).into_values());
                self.give_up();
                self.tell_down(None, false);
            }
            LinkEffect::Final => {
                for (batch, answer) in std::mem::take(&mut self.adrift) {
                    fail(answer, batch, Failure::Unknown(other));
                }
            }
            LinkEffect::Ended { life, dead } => self.tell_down(Some(life), dead),
            LinkEffect::Seen(seen) => {
                if let Some(log) = &self.log {
                    log.do_send(disk::Seen(other, seen));
                }
            }
            LinkEffect::Outlived(seen) => {
                if let Some(book) = &self.book {
                    book.coordinator.do_send(coordinator::Outlived(other, seen));
                }
            }
            LinkEffect::Complain(complaint) => log::warn!(target: "peer", "{complaint}"),
        }
    }

    /// Remembers a generation of the other node's replicas.
    fn see(&mut self, generation: u32, ctx: &mut Context<Self>) {
        self.link.see(LastSeen { generation, ..LastSeen::default() }, &mut self.effects);
        self.carry(ctx);
    }

    fn tell_suspected(&self, suspected: bool) {
        if let Some(book) = &self.book {
            for bucket in &book.buckets {
                bucket.do_send(bucket::NodeSuspected { node: self.other, suspected });
            }
            let told = coordinator::NodeSuspected { node: self.other, suspected };
            book.coordinator.do_send(told);
        }
    }

    fn tell_down(&self, ended: Option<Incarnation>, dead: bool) {
        if let Some(book) = &self.book {
            for bucket in &book.buckets {
                bucket.do_send(bucket::NodeDown { node: self.other, ended, dead });
            }
            book.coordinator.do_send(coordinator::NodeDown(self.other));
        }
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.tick(now, &mut self.effects);
        self.carry(ctx);
        if self.link.is_suspected() {
            self.give_up();
        }
    }

    /// Queues a packet on one of the streams. False when it fits no frame; a packet for a node that
    /// is not there is as good as sent.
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
        // A single packet may always wait, however long it is.
        let waiting = stream.out.len() - stream.written + stream.outgoing.waiting();
        if let Err(error) = stream.push(packet) {
            log::error!(target: "peer", "cannot tell node {}: {error}", self.other);
            return false;
        }
        self.failpoint.mark(|| Point::sent(packet));
        if waiting > self.queue_max {
            let (id, max) = (stream.id, self.queue_max);
            let why = format!(
                "it does not read: {waiting} bytes wait for it, where limits.peer_queue is {max}"
            );
            self.close(id, &why, ctx);
        } else if !self.flushing {
            self.flushing = true;
            ctx.address().do_send(Flush);
        }
        true
    }

    /// Asks all other nodes to pass a packet on, if it is one of those. Which of them reach the node
    /// is not known here, and whatever comes several times counts once.
    fn relay(&self, packet: &Packet) {
        let Some(book) = &self.book else { return };
        let Some(relayed) = Relayed::of(packet, |id| book.is_replicated(id)) else { return };
        for (_, peer) in book.peers.iter().filter(|(id, _)| **id != self.other) {
            peer.do_send(Convey(Packet::Relay(self.other, relayed.clone())));
        }
    }

    fn flush(&mut self, ctx: &mut Context<Self>) {
        let (mut full, mut ended) = (SmallVec::<[_; 2]>::new(), SmallVec::<[_; 2]>::new());
        for stream in self.streams.iter_mut().filter(|stream| stream.blocked.is_none()) {
            match stream.write() {
                Ok(true) => {}
                Ok(false) => full.push((stream.id, stream.line.clone())),
                Err(error) => ended.push((stream.id, error.to_string())),
            }
        }
        for (id, line) in full {
            let writable = async move {
                // There may be room: the arbiter's other tasks go first all the same.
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
        for (id, why) in ended {
            self.close(id, &why, ctx);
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
        (self.book, self.log) = (Some(wire.0), wire.1);
        self.link.begin(&mut self.effects);
        self.carry(ctx);
    }
}

impl Handler<Seen> for Peer {
    type Result = ();

    fn handle(&mut self, Seen(generation): Seen, ctx: &mut Context<Self>) {
        self.see(generation, ctx);
    }
}

impl Handler<Relive> for Peer {
    type Result = ();

    fn handle(&mut self, Relive(life): Relive, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.relive(life, now, &mut self.effects);
        self.carry(ctx);
    }
}

impl Handler<Convey> for Peer {
    type Result = ();

    fn handle(&mut self, Convey(packet): Convey, ctx: &mut Context<Self>) {
        self.queue(&packet, ctx);
    }
}

impl Handler<ConveyAll> for Peer {
    type Result = ();

    fn handle(&mut self, ConveyAll(mut packets): ConveyAll, ctx: &mut Context<Self>) {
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

impl Handler<Restate> for Peer {
    type Result = ();

    fn handle(&mut self, Restate(unsound): Restate, _: &mut Context<Self>) {
        let own = self.link.own_mut();
        (own.formed, own.unsound) = (true, unsound);
    }
}

impl Handler<Closed> for Peer {
    type Result = ();

    fn handle(&mut self, closed: Closed, ctx: &mut Context<Self>) {
        self.close(closed.stream, &closed.why, ctx);
    }
}

impl Handler<Flush> for Peer {
    type Result = ();

    fn handle(&mut self, _: Flush, ctx: &mut Context<Self>) {
        self.flushing = false;
        self.flush(ctx);
    }
}
