//! The Sentinel actor: tracks which nodes are available, for Redis Sentinel clients.
//!
//! [`quorate_cluster::availability`] defines availability. The actor exchanges reports with the
//! other nodes, and publishes the result in a watch channel. It runs on all nodes if any node has a
//! Sentinel port.

use crate::actors::messages::bucket::{self, BucketAddress, SetMap};
use actix::{Actor, AsyncContext, Context, Handler, Message, MessageResult, SpawnHandle};
use quorate_base::archive::RoleState;
use quorate_base::ids::NodeId;
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::availability::{
    Availability, AvailabilityEvent, AvailabilityReport, HostSet, REDIAL_MAX,
};
use quorate_cluster::map::{ClusterMap, MemberState};
use quorate_commands::sentinel::{SentinelNode, SentinelView, SiteOffer};
use quorate_config::{Config, Node};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The number of election timeouts after which a node that is cut off disconnects its clients.
const ISOLATED_ELECTIONS: u32 = 3;

/// The interval at which the client connections are compared with their limit.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The time that clients need to leave a node that has withdrawn from the Sentinels. That covers the
/// delay of their events, and clients that have just been given this node's address.
pub(super) const WITHDRAWAL_TIME: Duration = Duration::from_millis(500);

/// The time for which a node pauses writes before it withdraws.
const QUIESCE_TIME: Duration = Duration::from_millis(150);

/// The actor that tracks the availability of all nodes.
pub struct Sentinel {
    own: NodeId,
    availability: Availability,
    role: RoleState,
    /// Whether the node has started as a primary with an archive, and awaits [`RoleChecked`].
    is_unchecked: bool,
    view: watch::Sender<Arc<SentinelView>>,
    /// The function that sends a report to a node.
    send: Option<SendReport>,
    buckets: Vec<BucketAddress>,
    /// The number of client connections, and their limit.
    connected: Arc<AtomicUsize>,
    clients_max: Arc<AtomicUsize>,
    /// The timer that runs while the node is outranked, until it withdraws.
    withdrawal: Option<SpawnHandle>,
    is_drained: bool,
    /// The latest map's event, while a drain waits for the running writes.
    postponed: Option<AvailabilityEvent>,
    /// The time after which a node that is cut off disconnects its clients, and its running timer.
    isolated_max: Duration,
    isolation: Option<SpawnHandle>,
}

type SendReport = Box<dyn Fn(NodeId, AvailabilityReport) + Send>;

/// Provides the Buckets and the way to the other nodes at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Vec<BucketAddress>, pub SendReport);

/// A notification of an event that can change the availability of a node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Observed(pub AvailabilityEvent);

/// A notification that the archive, if it answers, names no other cluster as the primary.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RoleChecked;

/// Requests a channel with the current view and its changes.
#[derive(Message)]
#[rtype(result = "watch::Receiver<Arc<SentinelView>>")]
pub struct WatchView;

impl Sentinel {
    /// Creates the actor of node `own`, or returns `None` if no node has a Sentinel port.
    pub fn new(
        config: &Config,
        map: &ClusterMap,
        own: NodeId,
        connected: Arc<AtomicUsize>,
        clients_max: Arc<AtomicUsize>,
    ) -> Option<Sentinel> {
        if config.nodes().iter().all(|node| node.sentinel.is_none()) {
            return None;
        }
        let quorum = quorum(config, map);
        let nodes = config.nodes().iter().map(advertised).collect();
        let view = SentinelView {
            name: config.sentinel_master.clone(),
            has_archive: config.archive.is_some(),
            offer: SiteOffer::Nothing,
            own,
            quorum,
            nodes,
            leaders: leaders(map),
        };
        let mut availability = Availability::new(own, quorum);
        availability.apply(reconfigured(own, quorum, map));
        Some(Sentinel {
            own,
            availability,
            role: map.role,
            is_unchecked: map.role.role.is_primary() && config.archive.is_some(),
            view: watch::Sender::new(Arc::new(view)),
            send: None,
            buckets: Vec::new(),
            connected,
            clients_max,
            withdrawal: None,
            is_drained: is_drained(own, map),
            postponed: None,
            isolated_max: config.replication.election_timeout * ISOLATED_ELECTIONS,
            isolation: None,
        })
    }

    fn observe(&mut self, event: AvailabilityEvent, ctx: &mut Context<Self>) {
        let was_cut_off = self.availability.is_cut_off();
        let was_outranked = self.availability.is_outranked();
        let recipients = self.availability.apply(event);
        let report = self.availability.report(self.own);
        if let Some(send) = &self.send {
            recipients.into_iter().for_each(|node| send(node, report));
        }
        let view = SentinelView::clone(&self.view.borrow());
        self.update_view(view);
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

    /// Publishes a view with the nodes' current availability, if it differs from the last one.
    fn update_view(&self, mut new: SentinelView) {
        let is_unchecked = self.is_unchecked && self.role.role.is_primary();
        new.offer = if is_unchecked { SiteOffer::Nothing } else { SiteOffer::of(self.role) };
        self.view.send_if_modified(|view| {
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
            sentinel.withdrawal =
                Some(ctx.run_later(pause_writes(&sentinel.buckets), |sentinel, ctx| {
                    sentinel.withdrawal = None;
                    sentinel.observe(AvailabilityEvent::StayedOutranked, ctx);
                }));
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

/// Returns the number of nodes that a node must reach to be useful, including itself.
fn quorum(config: &Config, map: &ClusterMap) -> usize {
    // Without replicated strong tables, a node is useful on its own.
    let needs_majority =
        config.classes().iter().any(|class| !class.is_eventual() && class.replicas > 1);
    if needs_majority { map.voters().count() / 2 + 1 } else { 1 }
}

/// Pauses writes until the clients have left, and returns the delay after which the node may withdraw.
/// On the Sentinels' event, go-redis closes its connections and resends the unanswered commands, so none
/// may be running.
pub(super) fn pause_writes(buckets: &[BucketAddress]) -> Duration {
    if enabled(Rule::RedirectionsPauseWrites) {
        let pause = QUIESCE_TIME + WITHDRAWAL_TIME;
        buckets.iter().for_each(|bucket| bucket.do_send(bucket::HoldWrites(pause)));
    }
    QUIESCE_TIME
}

fn is_drained(own: NodeId, map: &ClusterMap) -> bool {
    map.members.get(&own).is_some_and(|member| member.is_drained())
}

/// Returns the event that puts `map` into force on node `own`.
fn reconfigured(own: NodeId, quorum: usize, map: &ClusterMap) -> AvailabilityEvent {
    let joining = map.nodes_in(MemberState::Joining).collect();
    AvailabilityEvent::Reconfigured { quorum, joining, is_drained: is_drained(own, map) }
}

fn leaders(map: &ClusterMap) -> Vec<NodeId> {
    map.busiest.map_or(Vec::new(), |id| map.placement.replicas(id).to_vec())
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

impl Handler<Wire> for Sentinel {
    type Result = ();

    fn handle(&mut self, Wire(buckets, send): Wire, _: &mut Context<Self>) {
        (self.buckets, self.send) = (buckets, Some(send));
    }
}

impl Handler<SetMap> for Sentinel {
    type Result = ();

    fn handle(&mut self, SetMap { map, config, .. }: SetMap, ctx: &mut Context<Self>) {
        self.role = map.role;
        let quorum = quorum(&config, &map);
        let nodes = config.nodes().iter().map(advertised).collect();
        let view = SentinelView {
            quorum,
            nodes,
            leaders: leaders(&map),
            ..SentinelView::clone(&self.view.borrow())
        };
        self.update_view(view);
        let event = reconfigured(self.own, quorum, &map);
        let was_drained = std::mem::replace(&mut self.is_drained, is_drained(self.own, &map));
        if self.is_drained && !was_drained {
            ctx.run_later(pause_writes(&self.buckets), |sentinel, ctx| {
                sentinel
                    .postponed
                    .take()
                    .into_iter()
                    .for_each(|event| sentinel.observe(event, ctx));
            });
        } else if self.postponed.is_none() {
            return self.observe(event, ctx);
        }
        self.postponed = Some(event);
    }
}

impl Handler<Observed> for Sentinel {
    type Result = ();

    fn handle(&mut self, Observed(event): Observed, ctx: &mut Context<Self>) {
        self.observe(event, ctx);
    }
}

impl Handler<RoleChecked> for Sentinel {
    type Result = ();

    fn handle(&mut self, _: RoleChecked, _: &mut Context<Self>) {
        self.is_unchecked = false;
        let view = SentinelView::clone(&self.view.borrow());
        self.update_view(view);
    }
}

impl Handler<WatchView> for Sentinel {
    type Result = MessageResult<WatchView>;

    fn handle(&mut self, _: WatchView, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.view.subscribe())
    }
}
