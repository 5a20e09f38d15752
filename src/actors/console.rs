//! The Console actor: keeps this node's history for the web console, and collects the reports of
//! all nodes while a browser polls. [`quorate_console`] makes the decisions.

mod workload;

pub use self::workload::Wire;

use self::workload::WorkloadSource;
use crate::actors::messages::bucket::SetMap;
use crate::actors::messages::console::{ConsoleReceived, LinkChanged, Occurred, Sampled, ShowView};
use crate::net::http::{CONNECTIONS_MAX, ViewRequest};
use actix::{Actor, AsyncContext, Context, Handler, SpawnHandle};
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_base::schema::{Extent, Stage};
use quorate_cluster::map::{ClusterMap, Member, planner};
use quorate_config::{Config, Node, Service, TableMode};
use quorate_console::collector::{Collector, RoundStep};
use quorate_console::events::NodeEvent;
use quorate_console::recorder::Recorder;
use quorate_console::report::{ConsoleMessage, NodeReport, ReportRequest};
use quorate_console::views::{self, ClusterLayout, NodeAddresses, PartitionLayout};
use quorate_console::workload::NodeWorkload;
use quorate_wire::Packet;
use std::collections::VecDeque;
use std::time::Duration;

/// The maximum number of requests that wait for a round. Further requests fail.
const WAITING_MAX: usize = CONNECTIONS_MAX;

/// The actor behind the console's views of the cluster.
#[derive(Debug)]
pub struct Console {
    layout: ClusterLayout,
    /// The revision of the cluster map whose decisions have been recorded.
    revision: u64,
    clock: fn() -> Now,
    started: Now,
    recorder: Recorder,
    collector: Collector,
    workload: WorkloadSource,
    waiting: VecDeque<ViewRequest>,
    timer: Option<SpawnHandle>,
}

impl Console {
    /// Creates the actor for node `own`.
    pub fn new(config: &Config, own: NodeId, map: &ClusterMap, clock: fn() -> Now) -> Console {
        let started = clock();
        Console {
            layout: layout(config, own, map),
            revision: map.revision,
            clock,
            started,
            recorder: Recorder::new(own.0, started.wall.0),
            collector: Collector::new(own.0, config.nodes().iter().map(|node| node.id.0)),
            workload: WorkloadSource::default(),
            waiting: VecDeque::new(),
            timer: None,
        }
    }

    /// Returns the time in ms since the Unix epoch, ignoring steps of the wall clock since startup.
    fn now(&self) -> u64 {
        self.started.wall.0 + (self.clock)().mono.saturating_sub(self.started.mono)
    }

    /// Serves the waiting requests for as long as the collector allows.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        if let Some(timer) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        while let Some(first) = self.waiting.front() {
            let now = self.now();
            let step = match first {
                ViewRequest::Rendered(..) => self.collector.step(now),
                ViewRequest::Workload(_) => self.collector.step_workload(now),
            };
            match step {
                RoundStep::Request(requests) => {
                    for (node, request) in requests {
                        self.send(NodeId(node), ConsoleMessage::Request(request), ctx);
                    }
                }
                RoundStep::Wait(ms) => {
                    self.timer = Some(ctx.run_later(Duration::from_millis(ms), |console, ctx| {
                        console.timer = None;
                        console.advance(ctx);
                    }));
                    return;
                }
                // A send fails only if the browser has disconnected.
                RoundStep::Serve => match self.waiting.pop_front() {
                    Some(ViewRequest::Rendered(view, reply)) => {
                        let _ = reply.send(views::render(view, &self.layout, &self.collector, now));
                    }
                    Some(ViewRequest::Workload(reply)) => {
                        drop(reply.send(self.collector.workload(now)))
                    }
                    None => {}
                },
            }
        }
    }

    /// Sends a message to a node's Console, which may be this one.
    fn send(&self, to: NodeId, message: ConsoleMessage, ctx: &mut Context<Self>) {
        match self.workload.router.as_ref().filter(|router| router.node != to) {
            Some(router) => router.send_to_link(to, Packet::Console(message)),
            None => ctx.notify(ConsoleReceived(to, message)),
        }
    }

    fn respond(
        &self,
        to: NodeId,
        request: &ReportRequest,
        workload: Option<NodeWorkload>,
        ctx: &mut Context<Self>,
    ) {
        let mut report = NodeReport { workload, ..self.recorder.report(request, self.now()) };
        // The rest of the status can be a second old, but a failure must show at once.
        report.status.unreachable = self.collector.unreachable();
        (report.status.suspected, report.status.never_connected) = Default::default();
        self.send(to, ConsoleMessage::Report(Box::new(report)), ctx);
    }
}

fn layout(config: &Config, own: NodeId, map: &ClusterMap) -> ClusterLayout {
    let placement = &map.placement;
    let partition = |(id, Extent { range, slots, .. }): (PartitionId, Extent)| {
        let class = config.class_of(id);
        let tables = config.schema().tables_of(range).iter();
        let copies = std::iter::once(id).chain(config.peer_partitions(id));
        let nodes = |copy: PartitionId| placement.replicas(copy).iter().map(move |n| (n.0, copy.0));
        let mut replicas: Vec<_> = copies.flat_map(nodes).collect();
        replicas.sort_unstable();
        PartitionLayout {
            id: id.0,
            tables: tables.map(Into::into).collect(),
            is_eventual: class.is_eventual(),
            slots: (slots.first, slots.last),
            replicas,
        }
    };
    let is_first =
        |id: &PartitionId| !matches!(config.class_of(*id).mode, TableMode::Eventual { copy: 1.. });
    let addresses = |node: &Node| NodeAddresses {
        id: node.id.0,
        client: node.address(Service::Client),
        http: (node.http != 0).then(|| node.address(Service::Http)),
        zone: node.zone.clone(),
        is_drained: map.members.get(&node.id).is_some_and(Member::is_drained),
    };
    let used = config
        .used_partitions()
        .filter(is_first)
        .filter_map(|id| Some((id, config.schema().extent(id)?)));
    let mut serving: Vec<_> = used.filter(|(_, one)| one.stage == Stage::Serving).collect();
    serving.sort_by_key(|(_, one)| (one.range, one.slots));
    ClusterLayout {
        name: config.cluster().to_owned(),
        own: own.0,
        version: map.version,
        decisions: map.decisions.iter().rev().map(|(_, sentence)| sentence.clone()).collect(),
        nodes: config.nodes().iter().map(addresses).collect(),
        partitions: serving.into_iter().map(partition).collect(),
        tables: super::layout::layout(config, placement),
        moves: serde_json::json!(planner::remaining(map)),
    }
}

impl Actor for Console {
    type Context = Context<Self>;
}

impl Handler<SetMap> for Console {
    type Result = ();

    fn handle(&mut self, SetMap { map, config, .. }: SetMap, _: &mut Context<Self>) {
        let known = std::mem::replace(&mut self.revision, map.revision);
        for (revision, sentence) in map.decisions.iter().filter(|(at, _)| *at > known) {
            self.recorder.record_event(NodeEvent::Decided(*revision, sentence.clone()), self.now());
        }
        self.layout = layout(&config, NodeId(self.layout.own), &map);
        self.collector.set_nodes(&map.members.keys().map(|node| node.0).collect());
    }
}

impl Handler<ShowView> for Console {
    type Result = ();

    fn handle(&mut self, ShowView(request): ShowView, ctx: &mut Context<Self>) {
        self.waiting.retain(|earlier| !earlier.is_abandoned());
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(request);
            self.advance(ctx);
        }
    }
}

impl Handler<Sampled> for Console {
    type Result = ();

    fn handle(&mut self, Sampled(status, load): Sampled, _: &mut Context<Self>) {
        self.recorder.record_sample(status, load, self.now());
    }
}

impl Handler<Occurred> for Console {
    type Result = ();

    fn handle(&mut self, Occurred(event): Occurred, _: &mut Context<Self>) {
        self.recorder.record_event(event, self.now());
    }
}

impl Handler<LinkChanged> for Console {
    type Result = ();

    fn handle(&mut self, LinkChanged(node, change): LinkChanged, ctx: &mut Context<Self>) {
        let now = self.now();
        if let Some(event) = self.collector.on_link(node.0, change, now) {
            self.recorder.record_event(event, now);
        }
        self.advance(ctx);
    }
}

impl Handler<ConsoleReceived> for Console {
    type Result = ();

    fn handle(&mut self, ConsoleReceived(from, message): ConsoleReceived, ctx: &mut Context<Self>) {
        match message {
            ConsoleMessage::Request(request) if request.wants_workload => {
                self.respond_with_workload(from, request, ctx);
            }
            ConsoleMessage::Request(request) => self.respond(from, &request, None, ctx),
            ConsoleMessage::Report(report) => {
                self.collector.on_report(from.0, *report, self.now());
                self.advance(ctx);
            }
        }
    }
}
