//! Collects all nodes' status reports, in rounds shared by the browsers on this node's web console.
//!
//! A round starts only when a browser requests a view, such as the overview. It ends when the nodes
//! have responded, or after [`TIMEOUT_MS`]. Its result serves at most [`VIEWS_PER_ROUND`] views
//! during the following [`REUSE_MS`]. These limits bound the work of the cluster, however many
//! consoles are open.

use crate::events::{self, EVENTS_MAX, NodeEvent, TimelineEntry};
use crate::journal::Journal;
use crate::report::{HistoryPosition, NodeReport, ReportRequest};
use crate::series::{HISTORY_SECONDS, LoadSample};
use crate::status::{NodeCondition, NodeStatus};
use crate::workload::{ClusterWorkload, NodeWorkload};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The longest time for which a round waits for a node, in ms. A later report serves the next
/// round.
pub const TIMEOUT_MS: u64 = 250;

/// The time for which the result of a round is reused, in ms.
pub const REUSE_MS: u64 = 400;

/// The maximum number of views that one round serves.
pub const VIEWS_PER_ROUND: usize = 32;

/// The age in ms above which a node's status counts as missing.
const STATUS_AGE_MAX_MS: u64 = 3_500;

/// The round-trip time in ms above which a report is discarded, because the delay would shift its
/// samples and events on the charts. The next request covers the same history.
const ROUND_TRIP_MAX_MS: u64 = 5_000;

/// A change of the link to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// The link to this incarnation of the node is up.
    Connected(u64),
    /// The node is connected, but does not respond.
    Suspected,
    /// The node responds again.
    Trusted,
    /// The link is closed.
    Disconnected,
    /// The node's port refuses connections, so its process has exited.
    Exited,
}

/// The state of a node, as the collecting node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node serves clients.
    Up,
    /// The node is loading its data, or waiting for the cluster to form.
    Starting,
    /// The node is shutting down.
    Stopping,
    /// The node is connected, but sends no current report.
    Unresponsive,
    /// The node is not connected.
    Down,
}

/// The next action for the oldest waiting view.
#[derive(Debug, PartialEq, Eq)]
pub enum RoundStep {
    /// Send these requests, of which one is for this node, and take another step.
    Request(Vec<(u16, ReportRequest)>),
    /// Take another step after this many ms, or when a report arrives or a link changes.
    Wait(u64),
    /// Render the view.
    Serve,
}

/// The latest reports of all nodes, with their histories on this node's clock.
#[derive(Debug)]
pub struct Collector {
    pub(crate) nodes: BTreeMap<u16, NodeHistory>,
    /// The merged events of all nodes, oldest first.
    pub(crate) timeline: Vec<TimelineEntry>,
    round: Option<CollectionRound>,
}

/// The collected data of one node. The history outlives the node's process.
#[derive(Debug, Default)]
pub(crate) struct NodeHistory {
    /// The last change of the link, or `None` if the node has never connected.
    link: Option<LinkChange>,
    /// The time at which contact was last lost or regained.
    pub(crate) changed_at: Option<u64>,
    incarnation: u64,
    /// Whether a request is unanswered. Later rounds then do not wait for the node.
    is_requested: bool,
    process: u64,
    /// The latest status, and the time at which it was sampled.
    status: Option<(u64, NodeStatus)>,
    /// The latest workload, from the last round that asked for it.
    workload: Option<NodeWorkload>,
    pub(crate) samples: Journal<LoadSample, HISTORY_SECONDS>,
    events: Journal<NodeEvent, EVENTS_MAX>,
}

#[derive(Debug)]
struct CollectionRound {
    deadline: u64,
    awaited: BTreeSet<u16>,
    /// The time at which the round served its first view.
    finished_at: Option<u64>,
    served: usize,
    has_workload: bool,
}

impl Collector {
    /// Adds the nodes that are new in `nodes`, and forgets the ones that are missing from it.
    pub fn set_nodes(&mut self, nodes: &BTreeSet<u16>) {
        self.nodes.retain(|node, _| nodes.contains(node));
        nodes.iter().for_each(|node| _ = self.nodes.entry(*node).or_default());
        self.round.iter_mut().for_each(|round| round.awaited.retain(|node| nodes.contains(node)));
    }

    /// Creates the collector of node `own`, which is one of `nodes`.
    pub fn new(own: u16, nodes: impl IntoIterator<Item = u16>) -> Collector {
        let history = |id| {
            let link = (id == own).then_some(LinkChange::Trusted);
            (id, NodeHistory { link, ..NodeHistory::default() })
        };
        let nodes = nodes.into_iter().map(history).collect();
        Collector { nodes, timeline: Vec::new(), round: None }
    }

    /// Returns the next action. Call this only while a view is waiting.
    pub fn step(&mut self, now: u64) -> RoundStep {
        let Some(round) = self.round.as_mut().filter(|round| round.is_fresh(now)) else {
            return RoundStep::Request(self.begin_round(now, false));
        };
        if !round.awaited.is_empty() && now < round.deadline {
            return RoundStep::Wait(round.deadline - now);
        }
        let finished_at = *round.finished_at.get_or_insert(now);
        if round.served == VIEWS_PER_ROUND {
            return RoundStep::Wait(finished_at + REUSE_MS - now);
        }
        round.served += 1;
        RoundStep::Serve
    }

    /// Returns the next action for the Workload view, which needs a round that asks for workloads.
    pub fn step_workload(&mut self, now: u64) -> RoundStep {
        match self.round.as_ref().is_some_and(|round| round.has_workload && round.is_fresh(now)) {
            true => self.step(now),
            false => RoundStep::Request(self.begin_round(now, true)),
        }
    }

    /// Returns the sum of the nodes' current workloads.
    pub fn workload(&self, now: u64) -> ClusterWorkload {
        let mut cluster = ClusterWorkload::default();
        cluster.total.now_ms = now;
        for (id, node) in &self.nodes {
            let is_current = |one: &&NodeWorkload| {
                node.is_linked() && now.saturating_sub(one.now_ms) <= STATUS_AGE_MAX_MS
            };
            match node.workload.as_ref().filter(is_current) {
                Some(workload) => cluster.total.add(workload.clone()),
                None => cluster.missing.push(*id),
            }
        }
        cluster
    }

    /// Stores a node's report.
    pub fn on_report(&mut self, from: u16, report: NodeReport, now: u64) {
        self.stop_waiting_for(from);
        let Some(node) = self.nodes.get_mut(&from) else { return };
        node.is_requested = false;
        if now.saturating_sub(report.requested_at) > ROUND_TRIP_MAX_MS {
            return;
        }
        if std::mem::replace(&mut node.process, report.end.process) != report.end.process {
            node.samples.restart();
            node.events.restart();
        }
        node.status = Some((now.saturating_sub(report.status_age_ms), report.status));
        if let Some(workload) = report.workload {
            node.workload.insert(workload).rebase(now);
        }
        node.samples.extend(report.samples, report.end.samples, now);
        if node.events.extend(report.events, report.end.events, now) {
            let events = self.nodes.iter().flat_map(|(id, node)| {
                node.events.entries().iter().map(|(time, event)| (*time, *id, event))
            });
            self.timeline = events::merge(events.collect());
        }
    }

    /// Records a change of the link to a node. Returns the event for this node's history, if any.
    pub fn on_link(&mut self, id: u16, change: LinkChange, now: u64) -> Option<NodeEvent> {
        let node = self.nodes.get_mut(&id)?;
        let (was_linked, before) = (node.is_linked(), node.link.replace(change));
        let mut has_restarted = false;
        if let LinkChange::Connected(incarnation) = change {
            has_restarted = std::mem::replace(&mut node.incarnation, incarnation) != incarnation;
            (node.is_requested, node.status) = (false, None);
        }
        if was_linked != node.is_linked() {
            node.changed_at = Some(now);
        }
        if node.is_linked() {
            let was_lost = !was_linked && before.is_some();
            return was_lost.then_some(NodeEvent::Regained { node: id, has_restarted });
        }
        self.stop_waiting_for(id);
        let has_exited = change == LinkChange::Exited;
        (was_linked || has_exited && before != Some(change))
            .then_some(NodeEvent::Lost { node: id, has_exited })
    }

    /// Returns a node's status, unless it is missing or out of date.
    pub fn status(&self, id: u16, now: u64) -> Option<&NodeStatus> {
        let node = self.nodes.get(&id).filter(|node| node.is_linked())?;
        let (at, status) = node.status.as_ref()?;
        (now.saturating_sub(*at) <= STATUS_AGE_MAX_MS).then_some(status)
    }

    /// Returns a node's state.
    pub fn state(&self, id: u16, now: u64) -> NodeState {
        let link = self.nodes.get(&id).and_then(|node| node.link);
        match (self.status(id, now).map(NodeStatus::condition), link) {
            (Some(NodeCondition::Starting), _) => NodeState::Starting,
            (Some(NodeCondition::Stopping), _) => NodeState::Stopping,
            (Some(_), _) => NodeState::Up,
            (None, None | Some(LinkChange::Disconnected | LinkChange::Exited)) => NodeState::Down,
            (None, Some(_)) => NodeState::Unresponsive,
        }
    }

    /// Returns the nodes that have no current status.
    pub fn missing(&self, now: u64) -> Vec<u16> {
        self.nodes.keys().copied().filter(|id| self.status(*id, now).is_none()).collect()
    }

    /// Returns the nodes to which this node has no working link.
    pub fn unreachable(&self) -> Vec<u16> {
        self.nodes.iter().filter(|(_, node)| !node.is_linked()).map(|(id, _)| *id).collect()
    }

    fn begin_round(&mut self, now: u64, wants_workload: bool) -> Vec<(u16, ReportRequest)> {
        let (mut requests, mut awaited) = (Vec::new(), BTreeSet::new());
        for (id, node) in self.nodes.iter_mut().filter(|(_, node)| node.is_linked()) {
            if !std::mem::replace(&mut node.is_requested, true) {
                awaited.insert(*id);
            }
            let (samples, events) = (node.samples.total(), node.events.total());
            let known = HistoryPosition { process: node.process, samples, events };
            requests.push((*id, ReportRequest { sent_at: now, known, wants_workload }));
        }
        let deadline = now + TIMEOUT_MS;
        self.round = Some(CollectionRound {
            deadline,
            awaited,
            finished_at: None,
            served: 0,
            has_workload: wants_workload,
        });
        requests
    }

    fn stop_waiting_for(&mut self, id: u16) {
        if let Some(round) = &mut self.round {
            round.awaited.remove(&id);
        }
    }
}

impl CollectionRound {
    fn is_fresh(&self, now: u64) -> bool {
        self.finished_at.is_none_or(|at| now < at + REUSE_MS)
    }
}

impl NodeHistory {
    fn is_linked(&self) -> bool {
        matches!(self.link, Some(LinkChange::Connected(_) | LinkChange::Trusted))
    }
}
