//! The Sentinel actor: tracks which nodes are available, for the Sessions of the Sentinel port.
//!
//! [`quorate_cluster::availability`] decides. The actor exchanges reports with the other nodes, and
//! publishes the result in a watch channel. It runs on all nodes if any node has a Sentinel port.

use crate::actors::messages::bucket::{self, BucketAddress};
use crate::actors::messages::link::LinkAddress;
use crate::actors::messages::peer::SendPacket;
use actix::{Actor, AsyncContext, Context, Handler, Message, MessageResult, SpawnHandle};
use quorate_base::ids::NodeId;
use quorate_cluster::availability::{Availability, AvailabilityEvent, HostSet, REDIAL_MAX};
use quorate_commands::sentinel::{SentinelNode, SentinelView};
use quorate_config::{Config, Node};
use quorate_wire::Packet;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The number of election timeouts after which a node that is cut off disconnects its clients.
const ISOLATED_ELECTIONS: u32 = 3;

/// The interval at which the client connections are compared with their limit.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The actor that tracks the availability of all nodes.
#[derive(Debug)]
pub struct Sentinel {
    own: NodeId,
    availability: Availability,
    view: watch::Sender<Arc<SentinelView>>,
    peers: BTreeMap<NodeId, LinkAddress>,
    buckets: Vec<BucketAddress>,
    /// The number of client connections, and their limit.
    connected: Arc<AtomicUsize>,
    clients_max: Arc<AtomicUsize>,
    /// The timer that runs while the node is outranked, until it withdraws.
    withdrawal: Option<SpawnHandle>,
    /// The time after which a node that is cut off disconnects its clients, and its running timer.
    isolated_max: Duration,
    isolation: Option<SpawnHandle>,
}

/// A notification of an event that can change the availability of a node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Observed(pub AvailabilityEvent);

/// Requests a channel with the current view and its changes.
#[derive(Message)]
#[rtype(result = "watch::Receiver<Arc<SentinelView>>")]
pub struct WatchView;

impl Sentinel {
    /// Creates the actor of node `own`, or returns `None` if no node has a Sentinel port.
    pub fn new(
        config: &Config,
        own: NodeId,
        peers: BTreeMap<NodeId, LinkAddress>,
        buckets: Vec<BucketAddress>,
        connected: Arc<AtomicUsize>,
        clients_max: Arc<AtomicUsize>,
    ) -> Option<Sentinel> {
        if config.nodes().iter().all(|node| node.sentinel.is_none()) {
            return None;
        }
        // Without replicated strong tables, a node is useful on its own.
        let needs_majority =
            config.classes().iter().any(|class| !class.is_eventual() && class.replicas > 1);
        let quorum = if needs_majority { config.nodes().len() / 2 + 1 } else { 1 };
        let nodes = config.nodes().iter().map(advertised).collect();
        let view = SentinelView { name: config.sentinel_master.clone(), own, quorum, nodes };
        Some(Sentinel {
            own,
            availability: Availability::new(own, quorum),
            view: watch::Sender::new(Arc::new(view)),
            peers,
            buckets,
            connected,
            clients_max,
            withdrawal: None,
            isolated_max: config.replication.election_timeout * ISOLATED_ELECTIONS,
            isolation: None,
        })
    }

    fn observe(&mut self, event: AvailabilityEvent, ctx: &mut Context<Self>) {
        let was_cut_off = self.availability.is_cut_off();
        let was_outranked = self.availability.is_outranked();
        let recipients = self.availability.apply(event);
        let report = self.availability.report(self.own);
        for peer in recipients.iter().filter_map(|node| self.peers.get(node)) {
            peer.do_send(SendPacket(Packet::Available(report)));
        }
        self.update_view();
        if self.availability.is_outranked() {
            if !was_outranked {
                self.start_withdrawal_timer(ctx);
            }
        } else if let Some(timer) = self.withdrawal.take() {
            ctx.cancel_future(timer);
        }
        if self.availability.is_cut_off() {
            if !was_cut_off {
                self.start_isolation_timer(ctx);
            }
        } else if let Some(timer) = self.isolation.take() {
            ctx.cancel_future(timer);
        }
    }

    fn update_view(&self) {
        self.view.send_if_modified(|view| {
            let mut new = SentinelView::clone(view);
            for node in &mut new.nodes {
                let report = self.availability.report(node.id);
                (node.is_available, node.is_full) = (report.is_available, report.is_full);
                node.hosts = report.hosts;
            }
            *std::mem::replace(view, Arc::new(new.clone())) != new
        });
    }

    /// Withdraws the node if it stays outranked. The delay lets it link to a returning node.
    fn start_withdrawal_timer(&mut self, ctx: &mut Context<Self>) {
        self.withdrawal = Some(ctx.run_later(REDIAL_MAX + self.isolated_max, |sentinel, ctx| {
            log::warn!(target: "node", "a peer reaches more nodes: sending Sentinel clients away");
            sentinel.withdrawal = None;
            sentinel.observe(AvailabilityEvent::StayedOutranked, ctx);
        }));
    }

    /// Disconnects the clients once, if the node stays cut off. Most Sentinel clients ask
    /// for another node only when their connection breaks, however many errors it returns.
    fn start_isolation_timer(&mut self, ctx: &mut Context<Self>) {
        self.isolation = Some(ctx.run_later(self.isolated_max, |sentinel, _| {
            log::warn!(target: "node", "cut off: disconnecting clients, so that they fail over");
            sentinel.isolation = None;
            sentinel.buckets.iter().for_each(|bucket| bucket.do_send(bucket::CutOff));
        }));
    }
}

fn advertised(node: &Node) -> SentinelNode {
    let (host, port) = node.advertised(node.client);
    SentinelNode {
        id: node.id,
        host: host.to_owned(),
        port,
        tls_port: node.tls_client.map_or(port, |port| node.advertised(port).1),
        sentinel_port: node.sentinel.map(|port| node.advertised(port).1),
        is_available: false,
        is_full: false,
        hosts: HostSet::default(),
    }
}

impl Actor for Sentinel {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.run_interval(COUNT_INTERVAL, |sentinel, ctx| {
            let open = sentinel.connected.load(Ordering::Relaxed);
            let limit = sentinel.clients_max.load(Ordering::Relaxed);
            sentinel.observe(AvailabilityEvent::Counted { open, limit }, ctx);
        });
    }
}

impl Handler<Observed> for Sentinel {
    type Result = ();

    fn handle(&mut self, Observed(event): Observed, ctx: &mut Context<Self>) {
        self.observe(event, ctx);
    }
}

impl Handler<WatchView> for Sentinel {
    type Result = MessageResult<WatchView>;

    fn handle(&mut self, _: WatchView, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.view.subscribe())
    }
}
