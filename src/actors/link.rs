//! The PeerLink: the actor that manages the link to one other node.
//!
//! [`quorate_cluster::link`] decides the state of the link; the PeerLink does the I/O. It runs on
//! the control thread, which executes no commands, so a slow command does not delay pings.
//!
//! | Connection | Packets | Owner |
//! | --- | --- | --- |
//! | Control | Pings, and packets that concern the whole node | The PeerLink |
//! | Snapshot | Snapshot transfers | The PeerLink |
//! | Data, one per worker | Requests, raft, commits and pub/sub | The [Peers](super::peer) |
//! | [Silent](silent) | None. Its end shows that the other process has exited. | A task of the PeerLink |
//!
//! The other actors see a link's packets only between its `NodeUp` and its `NodeDown`. So the Peers
//! get their sockets after `NodeUp`, and `NodeDown` waits until all of them have disconnected.
//!
//! The commit protocol relies on this order. Otherwise a participant could learn that node 1 is
//! down, report the outcome of node 1's transaction as unknown, and then still receive its commit
//! ([`UndecidedIsLast`](quorate_base::rules::Rule::UndecidedIsLast)).

mod absence;
mod first_packet;
mod handshake;
mod inbound;
mod join;
mod notify;
mod round_trips;
mod silent;

use super::drained::run_when_drained;
use super::interval::run_interval;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::coordinator::ForStartup;
use crate::actors::messages::link::{
    DataChange, DataEvent, Retire, Seen, SetAddresses, SetClusterId, SetIncarnation, SetVersion,
    UpdateHello,
};
use crate::actors::messages::peer::{LinkEvent, PeerAddress, SendPacket};
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::router::Router;
use crate::actors::wal_writer as disk;
use crate::net::connection::{Closed, Connection, Established};
use absence::Absences;
use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message, SpawnHandle};
use quorate_base::ids::{Elapsed, LastSeen, NodeId, Now};
use quorate_cluster::link::{self, Link, LinkEffect, LinkMessage, StreamId};
use quorate_wire::Packet;
use round_trips::RoundTrips;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{self, Waker};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

pub use crate::actors::messages::link::Address;
pub use handshake::{UNAUTHENTICATED_MAX, accept};
pub use join::request_join;

/// How long the Peers of a removed node keep answering requests that were routed to them earlier.
const RETIRE_DELAY: Duration = Duration::from_secs(1);

/// The actor for the link to one other node.
#[derive(Debug)]
pub struct PeerLink {
    other: NodeId,
    /// The addresses at which the other node may listen. Dials try them in turn.
    addresses: Vec<Address>,
    /// The address of the latest dial, and of the latest link.
    dialled: Option<Address>,
    linked: Option<Address>,
    /// The number of dials since the last link.
    dials: usize,
    link: Link,
    /// Each worker's Peer for the other node.
    peers: Vec<PeerAddress>,
    /// Whether the other node has been removed from the cluster.
    is_retired: bool,
    /// The link's pending effects.
    effects: Vec<LinkEffect>,
    /// Whether the Peers of a lost link are still disconnecting. All effects wait meanwhile,
    /// because actix can run a timer once more after a handler has suspended the actor.
    is_disconnecting: bool,
    /// The number of links so far. It identifies late reports about a lost one.
    number: u64,
    clock: fn() -> Now,
    /// The time since the actor started, including time in which the machine was suspended or
    /// paused. The other node's timeouts keep running then, and it may abandon its requests.
    elapsed: Elapsed,
    router: Option<Arc<Router>>,
    /// The link's two connections, and candidates that are still in the handshake.
    connections: BTreeMap<StreamId, Connection>,
    next_stream: StreamId,
    /// The time until which this node may execute the other node's requests of the current epoch.
    lease: watch::Sender<Now>,
    /// The dial in progress.
    attempt: Option<SpawnHandle>,
    /// The dials of the current link's data connections.
    data_dials: JoinSet<()>,
    /// The data connections that have arrived before the link is up here, by index, each with its
    /// nonce.
    early: BTreeMap<u16, (u64, Established)>,
    /// Ends the latest link's silent connection.
    silent: Option<oneshot::Sender<()>>,
    round_trips: RoundTrips,
    absences: Absences,
    /// Whether the other node counts among the router's responsive peers.
    is_responsive: bool,
    /// The waker of the actor's task. `None` while the connections are being served.
    waker: Option<Waker>,
    failpoint: Failpoint,
}

/// Provides the router at startup, and starts dialling.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

impl PeerLink {
    /// Creates the actor for a link. `addresses` must not be empty.
    pub fn new(
        addresses: Vec<Address>,
        link: Link,
        peers: Vec<PeerAddress>,
        clock: fn() -> Now,
        failpoint: Failpoint,
    ) -> PeerLink {
        PeerLink {
            other: link.other(),
            addresses,
            dialled: None,
            linked: None,
            dials: 0,
            link,
            peers,
            is_retired: false,
            effects: Vec::new(),
            is_disconnecting: false,
            number: 0,
            clock,
            elapsed: Elapsed::since(clock()),
            router: None,
            connections: BTreeMap::new(),
            next_stream: 0,
            lease: watch::Sender::default(),
            attempt: None,
            data_dials: JoinSet::new(),
            early: BTreeMap::new(),
            silent: None,
            round_trips: RoundTrips::default(),
            absences: Absences::default(),
            is_responsive: false,
            waker: None,
            failpoint,
        }
    }

    fn now_ms(&mut self) -> u64 {
        self.elapsed.at((self.clock)())
    }

    /// Handles a connection that has closed, or closes one after a protocol error.
    fn close(&mut self, stream: StreamId, reason: &Closed) {
        let now = self.now_ms();
        self.connections.remove(&stream);
        self.link.closed(stream, &reason.to_string(), now, &mut self.effects);
    }

    /// Executes the link's pending effects.
    fn apply_effects(&mut self, ctx: &mut Context<Self>) {
        let Some(router) = self.router.clone() else { return };
        let is_responsive = self.link.is_up() && !self.link.is_suspected();
        match (std::mem::replace(&mut self.is_responsive, is_responsive), is_responsive) {
            (false, true) => _ = router.responsive_peers.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = router.responsive_peers.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        while !self.effects.is_empty() && !self.is_disconnecting {
            let effect = self.effects.remove(0);
            self.apply_effect(effect, &router, ctx);
        }
    }

    fn apply_effect(&mut self, effect: LinkEffect, router: &Arc<Router>, ctx: &mut Context<Self>) {
        let other = self.other;
        match effect {
            LinkEffect::Dial if self.is_retired => {}
            LinkEffect::Dial => self.dial(ctx),
            LinkEffect::Retry(after_ms) => {
                ctx.run_later(Duration::from_millis(after_ms), |link, ctx| link.tick(ctx));
            }
            LinkEffect::CancelDial => {
                log::debug!(target: "peer", "node {other}: timed out");
                if let Some(attempt) = self.attempt.take() {
                    ctx.cancel_future(attempt);
                }
            }
            LinkEffect::Send(stream, message) => self.send(stream, message),
            LinkEffect::Close(stream) => drop(self.connections.remove(&stream)),
            LinkEffect::Up(hello) => self.on_up(hello, router, ctx),
            LinkEffect::Suspect => {
                log::warn!(target: "peer", "node {other} is not responding, suspected");
                notify::suspected(router, other, true);
                self.peers().for_each(|peer| peer.do_send(LinkEvent::Suspected));
            }
            LinkEffect::Trust(epoch) => {
                log::info!(target: "peer", "node {other} is responding again");
                self.end_absence(router);
                self.peers().for_each(|peer| peer.do_send(LinkEvent::Trusted(epoch)));
                notify::suspected(router, other, false);
            }
            LinkEffect::Busy => {
                router.notify_busy(other);
                // A stalled Peer's mailbox must not grow, and its timers are not running.
                self.peers().for_each(|peer| drop(peer.try_send(LinkEvent::Busy)));
            }
            LinkEffect::Revoke(epoch) => {
                self.revoke_lease();
                let revoked = || LinkEvent::Revoked(epoch, self.lease.subscribe());
                self.peers().for_each(|peer| peer.do_send(revoked()));
            }
            LinkEffect::Down(reason) => {
                log::warn!(target: "peer", "lost node {other}: {reason}");
                self.on_down(router, ctx);
            }
            LinkEffect::Final => self.peers().for_each(|peer| peer.do_send(LinkEvent::Final)),
            LinkEffect::Ended { incarnation, dead } => self.on_ended(incarnation, dead, router),
            LinkEffect::Seen(seen) => {
                if let Some(log) = &router.log {
                    log.do_send(disk::Seen(other, seen));
                }
            }
            LinkEffect::StaleIncarnation(seen) => {
                router.replicas.do_send(ReplicaEvent::StaleIncarnation(other, seen));
            }
            LinkEffect::Probed(probe) => {
                router.first_coordinator().do_send(ForStartup::NodeProbed(other, probe));
            }
            LinkEffect::Warn(warning) => log::warn!(target: "peer", "{warning}"),
        }
    }

    /// Extends the time until which this node may execute the other node's requests, including
    /// those that are already waiting here.
    fn renew_lease(&mut self) {
        let now = (self.clock)();
        if let Some(left_ms) = self.link.serves_until().checked_sub(self.elapsed.at(now)) {
            self.lease.send_replace(now.plus(left_ms));
        }
    }

    /// Ends the lease of the other node's requests, so that they are not executed. Requests of a
    /// later epoch or link get a new lease.
    fn revoke_lease(&mut self) {
        std::mem::take(&mut self.lease).send_replace(Now::default());
    }

    /// Records a generation of the other node's replicas. The latest one is persisted and sent in
    /// handshakes, so that the other node does not reuse it after losing its disk.
    fn record_generation(&mut self, generation: u32, ctx: &mut Context<Self>) {
        self.link.record_seen(LastSeen { generation, ..LastSeen::default() }, &mut self.effects);
        self.apply_effects(ctx);
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let now = (self.clock)();
        let now_ms = self.elapsed.at(now);
        self.link.tick(now_ms, now.mono, &mut self.effects);
        self.count_absence(now_ms);
        self.apply_effects(ctx);
        if self.link.is_suspected() {
            self.peers().for_each(|peer| drop(peer.try_send(LinkEvent::Suspected)));
        }
        if self.is_retired
            && self.link.is_final()
            && self.effects.is_empty()
            && !self.is_disconnecting
        {
            let peers = std::mem::take(&mut self.peers);
            actix_rt::spawn(async move {
                tokio::time::sleep(RETIRE_DELAY).await;
                peers.iter().for_each(|peer| peer.do_send(LinkEvent::Retired));
            });
            ctx.stop();
        }
    }

    fn send(&mut self, stream: StreamId, message: LinkMessage) {
        let packet = match message {
            LinkMessage::VerifyNonce(nonce) => Packet::VerifyNonce(nonce),
            LinkMessage::NonceVerified(nonce, is_own) => Packet::NonceVerified(nonce, is_own),
            LinkMessage::Ping { number, seen, epoch } => {
                self.round_trips.on_ping_sent(number);
                Packet::Ping { number, seen, epoch }
            }
            LinkMessage::Pong(number) => Packet::Pong(number),
            LinkMessage::Busy => Packet::Busy,
            LinkMessage::Keepalive => Packet::Keepalive,
        };
        self.queue_on(stream, &packet);
    }

    /// Queues a packet. The caller must apply the link's effects afterwards.
    fn queue_on(&mut self, stream: StreamId, packet: &Packet) {
        let Some(connection) = self.connections.get_mut(&stream) else { return };
        if let Err(reason) = connection.check_queue(false) {
            return self.close(stream, &reason);
        }
        if let Err(error) = connection.push(packet) {
            log::error!(target: "peer", "cannot send to node {}: {error}", self.other);
        }
        self.failpoint.mark(|| Point::sent(packet));
        self.wake();
    }

    /// Ensures that the connections are served after the current callback.
    fn wake(&self) {
        self.waker.iter().for_each(Waker::wake_by_ref);
    }

    /// Handles the input of all connections, then writes their queued packets.
    fn serve(&mut self, ctx: &mut Context<Self>, task: &mut task::Context<'_>) {
        self.waker = None;
        let number = self.number;
        let streams: SmallVec<StreamId, 4> = self.connections.keys().copied().collect();
        for &stream in &streams {
            if let Err(reason) = self.read(stream, ctx, task) {
                self.close(stream, &reason);
                self.apply_effects(ctx);
            }
        }
        for stream in streams {
            if let Some(Err(reason)) = self.connections.get_mut(&stream).map(|one| one.write(task))
            {
                self.close(stream, &reason);
                self.apply_effects(ctx);
            }
        }
        self.failpoint.strike();
        self.waker = Some(task.waker().clone());
        if self.number != number {
            // A connection that was read earlier may hold packets that waited for the link.
            self.wake();
        }
    }
}

impl Actor for PeerLink {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        run_interval(ctx, Duration::from_millis(link::TICK_MS), |link, ctx| link.tick(ctx));
        run_when_drained(ctx, |link, ctx, task| link.serve(ctx, task));
    }
}

impl Handler<Wire> for PeerLink {
    type Result = ();

    fn handle(&mut self, Wire(router): Wire, ctx: &mut Context<Self>) {
        self.router = Some(router);
        self.link.begin(&mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<Seen> for PeerLink {
    type Result = ();

    fn handle(&mut self, Seen(generation): Seen, ctx: &mut Context<Self>) {
        self.record_generation(generation, ctx);
    }
}

impl Handler<SetAddresses> for PeerLink {
    type Result = ();

    fn handle(&mut self, SetAddresses(addresses): SetAddresses, _: &mut Context<Self>) {
        self.addresses = addresses;
    }
}

impl Handler<Retire> for PeerLink {
    type Result = ();

    fn handle(&mut self, _: Retire, ctx: &mut Context<Self>) {
        self.is_retired = true;
        self.dismiss_silent_connection();
        let now = self.now_ms();
        self.link.close(now, &mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<SetIncarnation> for PeerLink {
    type Result = ();

    fn handle(&mut self, SetIncarnation(incarnation): SetIncarnation, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.bump_incarnation(incarnation, now, &mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<SetClusterId> for PeerLink {
    type Result = ();

    fn handle(&mut self, SetClusterId(state): SetClusterId, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.set_cluster_id(state, now, &mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<SetVersion> for PeerLink {
    type Result = ();

    fn handle(&mut self, SetVersion { version, digest }: SetVersion, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        self.link.set_version(version, digest, now, &mut self.effects);
        self.apply_effects(ctx);
    }
}

impl Handler<SendPacket> for PeerLink {
    type Result = ();

    fn handle(&mut self, SendPacket(packet): SendPacket, ctx: &mut Context<Self>) {
        let stream = match packet {
            Packet::Transfer(_) => self.link.snapshot_stream(),
            _ => self.link.control_stream(),
        };
        if let Some(stream) = stream.filter(|_| self.link.is_up()) {
            self.queue_on(stream, &packet);
            self.apply_effects(ctx);
        }
    }
}

impl Handler<DataEvent> for PeerLink {
    type Result = ();

    fn handle(&mut self, DataEvent(number, change): DataEvent, ctx: &mut Context<Self>) {
        if number != self.number {
            return;
        }
        let now = self.now_ms();
        match change {
            DataChange::Stalled => self.link.on_stalled(now),
            DataChange::Recovered => self.link.on_recovered(now, &mut self.effects),
            DataChange::Closed(reason) => {
                self.link.data_closed(&reason.to_string(), now, &mut self.effects);
            }
        }
        self.apply_effects(ctx);
    }
}

impl Handler<UpdateHello> for PeerLink {
    type Result = ();

    fn handle(&mut self, UpdateHello(unverified): UpdateHello, _: &mut Context<Self>) {
        let own = self.link.own_mut();
        (own.formed, own.unverified) = (true, unverified);
        own.cluster_id.settle();
    }
}
