//! The Peer: the actor that owns one worker thread's data connections to one other node.
//!
//! A data connection carries requests, replies, raft messages and the commit protocol. Connection
//! `i` ends at worker `i` of each node, modulo its number of workers. A worker sends most packets
//! on the connection with its own index, so they leave without crossing threads. A reply returns on
//! the connection of its request.
//!
//! ```text
//!     node 1, two workers          node 2, three workers
//!     worker 0 ◀────── 0 ──────▶ worker 0
//!     worker 1 ◀────── 1 ──────▶ worker 1
//!     worker 0 ◀────── 2 ──────▶ worker 2
//! ```
//!
//! The [`PeerLink`](super::link::PeerLink) establishes the connections and decides whether the node
//! is unresponsive or disconnected. If one connection breaks, all are closed and their queued
//! packets are dropped. The Peer retransmits nothing after a reconnect.

mod inbound;
mod receipts;
mod requests;

use super::drained::run_when_drained;
use super::interval::run_interval;
use crate::actors::dispatch::Dispatch;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::execute::{ReplyTo, ServingLease};
use crate::actors::messages::link::{DataChange, DataEvent};
use crate::actors::messages::peer::{Disconnect, LinkEvent, NewLink, SendPacket, SendPackets};
use crate::actors::router::Router;
use crate::net::connection::{Closed, Connection};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{
    Actor, ActorContext, Addr, AsyncContext, Context, Handler, Message, ResponseActFuture,
};
use quorate_base::ids::{Incarnation, NodeId, Now};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Batch;
use quorate_batch::receipt::{DoubtfulBatch, ReceiptLedger, RequestId};
use quorate_cluster::link::{Epoch, InputState, StallDetector};
use quorate_txn::protocol::ToPartition;
use quorate_wire::{Packet, Relayed};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task;
use std::time::Duration;
use tokio::sync::watch;

/// The position in [`Peer::connections`] of the connection on which this worker sends.
const OWN: usize = 0;

/// The settings of a node's Peers.
#[derive(Clone, Copy, Debug)]
pub struct PeerSetup {
    /// The number of worker threads.
    pub workers: usize,
    /// The interval between two keepalives.
    pub keepalive: Duration,

    /// The node's clocks.
    pub clock: fn() -> Now,
    /// The point at which a test crashes the node.
    pub failpoint: Failpoint,
}

/// The actor for one worker thread's traffic with one other node.
#[derive(Debug)]
pub struct Peer {
    other: NodeId,
    worker: usize,
    setup: PeerSetup,
    router: Option<Arc<Router>>,
    /// This actor's address, to which the Buckets send the replies to the other node's requests.
    own: Option<Arc<Addr<Peer>>>,
    /// The number of the latest link.
    link: u64,
    /// This worker's connections, by ascending index. Empty while the link is down.
    connections: Vec<DataConnection>,
    /// The number of connections so far, which gives each a unique id.
    opened: u64,
    is_suspected: bool,
    /// The epoch of this node's requests.
    epoch: Epoch,
    /// The earliest epoch of the other node whose requests may be executed.
    peer_epoch: Epoch,
    /// The time until which these requests may be executed. Each one that waits on this node
    /// watches it.
    lease: ServingLease,

    /// The bytes that this Peer has added to the node's memory counters.
    memory: usize,
    /// This node's incarnation on the latest link.
    incarnation: Incarnation,
    /// The id of the last request.
    requests: u64,
    /// The unanswered requests on the latest link, by id.
    pending: BTreeMap<u64, (Batch, ReplyTo)>,
    /// Requests sent on links that have since broken. The other node may still execute them.
    in_doubt: Vec<(RequestId, Batch, ReplyTo)>,
    /// The ids of the requests whose receipts are being queried.
    recovering: BTreeSet<u64>,
    ledger: ReceiptLedger,
    /// Commit protocol messages received from the other node, batched for delivery to this node's
    /// Buckets and Coordinators.
    dispatch: Dispatch,
}

#[derive(Debug)]
struct DataConnection {
    /// An id that no other connection of this Peer has had.
    id: u64,
    /// The index among the link's data connections.
    index: u16,
    io: Connection,
    silence: StallDetector,
}

/// Provides the worker's router at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

impl Peer {
    /// Creates the Peer of worker thread `worker` for node `other`.
    pub fn new(other: NodeId, worker: usize, setup: PeerSetup) -> Peer {
        Peer {
            other,
            worker,
            setup,
            router: None,
            own: None,
            link: 0,
            connections: Vec::new(),
            opened: 0,
            is_suspected: false,
            epoch: 0,
            peer_epoch: 0,
            lease: watch::channel(Now::default()).1,

            memory: 0,
            incarnation: Incarnation::default(),
            requests: 0,
            pending: BTreeMap::new(),
            in_doubt: Vec::new(),
            recovering: BTreeSet::new(),
            ledger: ReceiptLedger::default(),
            dispatch: Dispatch::default(),
        }
    }

    fn is_up(&self) -> bool {
        !self.connections.is_empty()
    }

    fn on_up(&mut self, NewLink { number, incarnation, connections, lease }: NewLink) {
        (self.link, self.incarnation, self.lease) = (number, incarnation, lease);
        (self.epoch, self.peer_epoch) = (0, 0);
        let PeerSetup { workers, keepalive, clock, .. } = self.setup;
        for index in (self.worker as u16..connections).step_by(workers) {
            self.opened += 1;
            let mut io = Connection::default();
            // The first packet acknowledges the connection, and starts the detection of stalls.
            let _ = io.push(&Packet::Keepalive);
            let silence = StallDetector::new(keepalive.as_millis() as u64, clock().mono);
            let id = self.opened;
            self.connections.push(DataConnection { id, index, io, silence });
        }
    }

    fn report(&self, change: DataChange) {
        if let Some(link) = self.router.as_ref().and_then(|router| router.link(self.other)) {
            link.do_send(DataEvent(self.link, change));
        }
    }

    /// Closes this worker's connections after a failure, and asks the PeerLink to close the rest.
    /// The pending requests stay until its `Disconnect`, which it orders with its `Final` events.
    fn close(&mut self, reason: Closed) {
        self.drop_connections();
        self.report(DataChange::Closed(reason));
    }

    fn drop_connections(&mut self) {
        let connections = std::mem::take(&mut self.connections);
        let is_unsent = connections.first().is_some_and(|own| !own.io.is_attached());
        if is_unsent || !enabled(Rule::LostWritesAreNotResent) {
            // Nothing was sent, so the requests can be retried.
            for (batch, answer) in std::mem::take(&mut self.pending).into_values() {
                let replies = self.unreachable(&batch);
                answer.send(batch, replies);
            }
        }
    }

    fn publish_memory(&mut self, bytes: usize) {
        if let Some(router) = &self.router {
            router.memory.peers.fetch_add(
                bytes.wrapping_sub(std::mem::replace(&mut self.memory, bytes)),
                Ordering::Relaxed,
            );
        }
    }

    fn tick(&mut self) {
        self.publish_memory(self.connections.iter().map(|connection| connection.io.memory()).sum());
        let mono = (self.setup.clock)().mono;
        for at in 0..self.connections.len() {
            let Some(connection) = self.connections.get_mut(at) else { return };
            connection.silence.tick(mono);
            match (connection.index, connection.silence.state()) {
                (_, InputState::Working) => {}
                (_, InputState::Stalled) => self.report(DataChange::Stalled),
                (index, InputState::Lost(ms)) => {
                    let reason = format!("data connection {index} was silent for {ms} ms");
                    return self.close(Closed::Failed(reason));
                }
            }
            self.queue_on(at, &Packet::Keepalive);
        }
    }

    /// Queues a packet on the connection at position `at`. Returns false if it is too large to
    /// encode. A packet for a disconnected node is dropped and counts as sent.
    fn queue_on(&mut self, at: usize, packet: &Packet) -> bool {
        let Some(connection) = self.connections.get_mut(at) else { return true };
        // Checking first allows a single packet of any size.
        let checked = connection.io.check_queue(self.is_suspected);
        if let Err(error) = connection.io.push(packet) {
            log::error!(target: "peer", "cannot send to node {}: {error}", self.other);
            return false;
        }
        self.setup.failpoint.mark(|| Point::sent(packet));
        if let Err(reason) = checked {
            self.close(reason);
        }
        true
    }

    /// Sends a packet for the unreachable or suspected node through all other nodes, if it is of a
    /// kind that may be relayed. This node does not know which of them can reach the target, and
    /// duplicates are harmless.
    fn relay(&self, packet: &Packet) {
        let Some(router) = &self.router else { return };
        let Some(relayed) = Relayed::of(packet, |id| router.is_replicated(id)) else { return };
        for (_, peer) in router.peers().iter().filter(|(id, _)| *id != self.other) {
            peer.do_send(SendPacket(Packet::Relay(self.other, relayed.clone())));
        }
    }

    /// Handles the input of all connections, then writes their queued packets.
    fn serve(
        &mut self,
        ctx: &mut Context<Self>,
        task: &mut task::Context<'_>,
    ) -> Result<(), Closed> {
        for at in 0..self.connections.len() {
            let read = self.read(at, ctx, task);
            self.deliver();
            read?;
        }
        self.connections.iter_mut().try_for_each(|connection| connection.io.write(task))?;
        self.setup.failpoint.strike();

        Ok(())
    }
}

impl Actor for Peer {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.own = Some(Arc::new(ctx.address()));
        run_interval(ctx, self.setup.keepalive, |peer, _| peer.tick());
        run_when_drained(ctx, |peer, ctx, task| {
            if let Err(reason) = peer.serve(ctx, task) {
                peer.close(reason);
            }
        });
    }
}

impl Handler<Wire> for Peer {
    type Result = ();

    fn handle(&mut self, Wire(router): Wire, _: &mut Context<Self>) {
        self.router = Some(router);
    }
}

impl Handler<LinkEvent> for Peer {
    type Result = ();

    fn handle(&mut self, event: LinkEvent, ctx: &mut Context<Self>) {
        match event {
            LinkEvent::Retired => {
                self.publish_memory(0);
                ctx.stop();
            }
            LinkEvent::Up(link) => self.on_up(link),
            LinkEvent::Attach(index, socket) => {
                let is_awaited =
                    |one: &&mut DataConnection| one.index == index && !one.io.is_attached();
                if let Some(connection) = self.connections.iter_mut().find(is_awaited)
                    && let Err(reason) = connection.io.attach(socket)
                {
                    self.close(reason);
                }
            }
            LinkEvent::Suspected => {
                self.is_suspected = true;
                self.recover_abandoned();
            }
            LinkEvent::Trusted(epoch) => (self.is_suspected, self.epoch) = (false, epoch),
            LinkEvent::Busy => self.connections.iter_mut().for_each(|one| one.silence.on_busy()),
            LinkEvent::Revoked(epoch, lease) => (self.peer_epoch, self.lease) = (epoch, lease),
            LinkEvent::Final if !enabled(Rule::LostRequestsAreAnswered) => {}
            LinkEvent::Final => {
                for (request, batch, answer) in std::mem::take(&mut self.in_doubt) {
                    self.recover(request, DoubtfulBatch::unanswered(batch), answer);
                }
            }
        }
    }
}

impl Handler<Disconnect> for Peer {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(&mut self, _: Disconnect, _: &mut Context<Self>) -> Self::Result {
        // Read once more first, because a process that has exited may have sent its last replies.
        Box::pin(tokio::task::yield_now().into_actor(self).map(|(), peer, _| {
            peer.drop_connections();
            peer.is_suspected = false;
            for (id, (batch, answer)) in std::mem::take(&mut peer.pending) {
                peer.in_doubt.push((peer.request_id(id), batch, answer));
            }
            peer.recover_abandoned();
        }))
    }
}

impl Handler<SendPacket> for Peer {
    type Result = ();

    fn handle(&mut self, SendPacket(packet): SendPacket, _: &mut Context<Self>) {
        self.queue_on(OWN, &packet);
    }
}

impl Handler<SendPackets> for Peer {
    type Result = ();

    fn handle(&mut self, SendPackets(packets): SendPackets, _: &mut Context<Self>) {
        let is_away = !self.is_up() || self.is_suspected;
        for mut packet in packets {
            if let Packet::Partition(to, ToPartition::Prepare(_), proof) = &mut packet {
                *proof = self.prove_fresh(*to);
            }
            if is_away {
                self.relay(&packet);
            }
            self.queue_on(OWN, &packet);
        }
    }
}
