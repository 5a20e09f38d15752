//! Tests of recorders and a collector together, on nodes whose clocks differ by hours.

use crate::collector::{
    Collector, LinkChange, NodeState, REUSE_MS, RoundStep, TIMEOUT_MS, VIEWS_PER_ROUND,
};
use crate::events::{EVENTS_MAX, NodeEvent};
use crate::recorder::Recorder;
use crate::report::{NodeReport, ReportRequest};
use crate::series::{Distribution, HISTORY_SECONDS, LoadSample};
use crate::status::{NodeStatus, ReplicaStatus};
use crate::views::{ClusterLayout, ClusterView, render};
use crate::workload::{NodeWorkload, SlowCommand};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The time on node 1's clock at which the nodes start.
const START: u64 = 1_000_000_000;

/// Three nodes, of which node 1 collects.
struct Nodes {
    now: u64,
    recorders: BTreeMap<u16, Recorder>,
    collector: Collector,
    status: NodeStatus,
}

impl Nodes {
    fn new() -> Nodes {
        let mut nodes = Nodes {
            now: START,
            recorders: BTreeMap::new(),
            collector: Collector::new(1, [1, 2, 3]),
            status: NodeStatus { formed: true, ..NodeStatus::default() },
        };
        [1, 2, 3].into_iter().for_each(|id| nodes.start(id));
        nodes
    }

    fn clock(&self, id: u16) -> u64 {
        self.now + u64::from(id - 1) * 3_600_123
    }

    fn start(&mut self, id: u16) {
        self.recorders.insert(id, Recorder::new(id, self.clock(id)));
        if id != 1 {
            self.link(id, LinkChange::Connected(self.now));
        }
    }

    fn kill(&mut self, id: u16) {
        self.recorders.remove(&id);
        self.link(id, LinkChange::Disconnected);
        self.link(id, LinkChange::Exited);
    }

    fn link(&mut self, id: u16, change: LinkChange) {
        if let Some(event) = self.collector.on_link(id, change, self.now) {
            self.record(1, event);
        }
    }

    fn record(&mut self, id: u16, event: NodeEvent) {
        let now = self.clock(id);
        self.recorders.get_mut(&id).unwrap().record_event(event, now);
    }

    /// Lets the nodes sample in turn. Node `n` serves `10^n` commands per second, in `n` ms each.
    fn run(&mut self, seconds: usize) {
        for (id, ms) in [(1, 300), (2, 300), (3, 400)].repeat(seconds) {
            self.now += ms;
            let (now, commands) = (self.clock(id), 10_u32.pow(id.into()));
            let bins = [(u64::from(id) * 1_000_000, commands.into())];
            let latency = Distribution::between(std::iter::empty(), bins.into_iter());
            let load = LoadSample { duration_ms: 1000, commands, latency, ..LoadSample::default() };
            if let Some(recorder) = self.recorders.get_mut(&id) {
                recorder.record_sample(self.status.clone(), load, now);
            }
        }
    }

    fn lead(&mut self, partitions: u16, term: u64, leader: fn(u16) -> u16) {
        let replica = |id| {
            let (leader, voters) = (Some(leader(id)), vec![1, 2, 3]);
            ReplicaStatus { id: id.into(), term, leader, voters, ..Default::default() }
        };
        self.status.replicas = (0..partitions).map(replica).collect();
    }

    fn begin_round(&mut self) -> Vec<(u16, ReportRequest)> {
        match self.collector.step(self.now) {
            RoundStep::Request(requests) => requests,
            step => panic!("{step:?}"),
        }
    }

    fn respond(&mut self, (id, request): &(u16, ReportRequest)) {
        let report = self.recorders[id].report(request, self.clock(*id));
        self.collector.on_report(*id, report, self.now);
    }

    fn poll(&mut self, view: ClusterView) -> Value {
        self.begin_round().iter().for_each(|request| self.respond(request));
        assert_eq!(self.collector.step(self.now), RoundStep::Serve);
        render(view, &ClusterLayout::default(), &self.collector, self.now)
    }

    /// Returns the timeline after one more second, oldest first.
    fn events(&mut self, shows_settings: bool) -> Vec<String> {
        self.run(1);
        let view = self.poll(ClusterView::Events { shows_settings });
        let events = view["events"].as_array().unwrap().iter().rev();
        events.map(|event| event["text"].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
fn series_merge_nodes_with_different_clocks() {
    let mut nodes = Nodes::new();
    nodes.run(4);
    let series = nodes.poll(ClusterView::Series(0));
    let first = START / 1000;
    // The fourth second is not complete on nodes 1 and 2.
    assert_eq!(series["time"], json!([first, first + 1, first + 2, first + 3]));
    assert_eq!(series["cluster"]["commands"], json!([1110, 1110, 1110, 1110]));
    // The mean of the nodes' medians would be 2 ms.
    assert_eq!(series["cluster"]["p50_us"][0], 3000);
    assert_eq!(series["nodes"][0]["p99_us"][0], 1000);
    nodes.run(1);
    assert_eq!(nodes.poll(ClusterView::Series(first + 3))["time"], json!([first + 4]));
    nodes.run(1);
    assert_eq!(nodes.poll(ClusterView::Series(u64::MAX))["time"], json!([]));
}

#[test]
fn load_of_a_dead_node_stays_on_the_chart() {
    let mut nodes = Nodes::new();
    nodes.run(2);
    nodes.poll(ClusterView::Overview);
    nodes.kill(3);
    nodes.run(4);
    assert_eq!(nodes.poll(ClusterView::Series(0))["missing"], json!([3]));
    nodes.start(3);
    nodes.run(2);
    let series = nodes.poll(ClusterView::Series(0));
    assert_eq!(series["cluster"]["commands"], json!([1110, 1110, 1110, 110, 110, 110, 1110, 1110]));
    assert_eq!(series["nodes"][2]["commands"][4], Value::Null);
}

#[test]
fn history_is_bounded_and_sent_once() {
    let mut nodes = Nodes::new();
    nodes.run(HISTORY_SECONDS + 50);
    (0..2 * EVENTS_MAX as u64).for_each(|n| nodes.record(2, NodeEvent::UsersChanged(n)));
    let requests = nodes.begin_round();
    // A report may arrive twice.
    requests.iter().chain(&requests).for_each(|request| nodes.respond(request));
    assert_eq!(nodes.collector.step(nodes.now), RoundStep::Serve);
    nodes.run(1);
    let (_, request) = &nodes.begin_round()[1];
    let report = nodes.recorders[&2].report(request, nodes.clock(2));
    assert_eq!((report.samples.len(), report.events.len()), (1, 0));
    let samples = nodes.collector.nodes[&2].samples.entries();
    assert_eq!((samples.len(), samples[0].0), (HISTORY_SECONDS, START + 50_600));
    assert_eq!(nodes.collector.timeline.len(), EVENTS_MAX);
}

#[test]
fn silent_node_delays_at_most_one_round() {
    let mut nodes = Nodes::new();
    nodes.run(1);
    nodes.begin_round()[..2].iter().for_each(|request| nodes.respond(request));
    assert_eq!(nodes.collector.step(nodes.now), RoundStep::Wait(TIMEOUT_MS));
    nodes.now += TIMEOUT_MS;
    assert_eq!(nodes.collector.step(nodes.now), RoundStep::Serve);
    assert_eq!(nodes.collector.state(3, nodes.now), NodeState::Unresponsive);
    nodes.run(1);
    let requests = nodes.begin_round();
    requests[..2].iter().for_each(|request| nodes.respond(request));
    assert_eq!(nodes.collector.step(nodes.now), RoundStep::Serve);
    // A report that is merely slow still counts.
    nodes.respond(&requests[2]);
    assert_eq!(nodes.collector.state(3, nodes.now), NodeState::Up);
    nodes.link(3, LinkChange::Suspected);
    nodes.run(1);
    assert_eq!(nodes.begin_round().len(), 2);
}

#[test]
fn killed_node_ends_the_wait_and_shows_at_once() {
    let mut nodes = Nodes::new();
    nodes.run(1);
    nodes.poll(ClusterView::Overview);
    nodes.run(1);
    nodes.begin_round()[..2].iter().for_each(|request| nodes.respond(request));
    nodes.kill(3);
    assert_eq!(nodes.collector.step(nodes.now), RoundStep::Serve);
    assert_eq!(nodes.collector.state(3, nodes.now), NodeState::Down);
}

#[test]
fn round_serves_a_bounded_number_of_views() {
    let mut nodes = Nodes::new();
    nodes.poll(ClusterView::Overview);
    for _ in 1..VIEWS_PER_ROUND {
        assert_eq!(nodes.collector.step(nodes.now), RoundStep::Serve);
    }
    assert_eq!(nodes.collector.step(nodes.now + 1), RoundStep::Wait(REUSE_MS - 1));
    nodes.now += REUSE_MS;
    assert_eq!(nodes.begin_round().len(), 3);
}

#[test]
fn failover_and_restart_are_one_line_each() {
    let mut nodes = Nodes::new();
    nodes.run(20);
    nodes.lead(20, 1, |_| 3);
    nodes.run(1);
    nodes.now += 10;
    nodes.poll(ClusterView::Overview);
    nodes.kill(3);
    nodes.record(2, NodeEvent::Lost { node: 3, has_exited: false });
    nodes.lead(20, 2, |partition| 1 + partition % 2);
    nodes.run(20);
    nodes.recorders.insert(3, Recorder::new(3, nodes.clock(3)));
    nodes.run(1);
    nodes.link(3, LinkChange::Connected(nodes.now));
    nodes.record(2, NodeEvent::Regained { node: 3, has_restarted: true });
    nodes.run(20);
    nodes.link(2, LinkChange::Suspected);
    nodes.record(3, NodeEvent::Lost { node: 2, has_exited: false });
    nodes.run(3);
    nodes.record(2, NodeEvent::Lost { node: 1, has_exited: false });
    nodes.now += 10;
    nodes.record(2, NodeEvent::Regained { node: 1, has_restarted: false });
    nodes.link(2, LinkChange::Trusted);
    nodes.record(3, NodeEvent::Regained { node: 2, has_restarted: false });
    let expected = [
        "Nodes 1, 2 and 3 started",
        "20 partitions elected new leaders: 20 on node 3",
        "Node 3 is down",
        "20 partitions elected new leaders: 10 on node 1, 10 on node 2",
        "Node 3 restarted",
        "Nodes 1 and 3 lost contact with node 2",
        "Node 2 is reachable again",
    ];
    assert_eq!(nodes.events(true), expected);
}

#[test]
fn changes_and_alarms_appear_once() {
    let mut nodes = Nodes::new();
    let set = |revision, value: &str| NodeEvent::SettingChanged {
        revision,
        name: "timeout".into(),
        value: Some(value.into()),
    };
    // Node 2 learns each change after node 1 has learned all of them.
    for id in [1, 2] {
        for event in [set(1, "5"), set(2, "6"), set(3, "5"), NodeEvent::BackedUp(7)] {
            nodes.record(id, event);
        }
        nodes.run(1);
    }
    nodes.record(3, set(4, "5"));
    for is_raised in [true, false] {
        nodes.status.memory.alarm = is_raised;
        nodes.run(2);
    }
    let expected = [
        "Nodes 1, 2 and 3 started",
        "The setting timeout changed to '5'",
        "The setting timeout changed to '6'",
        "The setting timeout changed to '5'",
        "A backup finished",
        "The memory alarm rejects writes on nodes 1, 2 and 3",
        "The memory alarm ended on nodes 1, 2 and 3",
    ];
    assert_eq!(nodes.events(true), expected);
    assert_eq!(nodes.events(false)[1], "The setting timeout changed");
}

#[test]
fn distribution_is_the_growth_of_a_histogram() {
    let before = [(1_999, 5), (8_000, 1)].into_iter();
    let after = [(500, 98), (1_999, 5), (4_000, 1), (8_000, 2)].into_iter();
    let gained = Distribution::between(before, after);
    assert_eq!([50, 99, 100].map(|percent| gained.percentile(percent)), [1, 4, 8].map(Some));
    assert_eq!(Distribution::default().percentile(50), None);
}

#[test]
fn workload_is_collected_only_for_its_view_and_on_the_local_clock() {
    let mut nodes = Nodes::new();
    let respond = |nodes: &mut Nodes, requests: Vec<(u16, ReportRequest)>| {
        for (id, request) in requests {
            let now_ms = nodes.clock(id);
            let slow =
                SlowCommand { node: id, at_ms: now_ms - u64::from(id), ..Default::default() };
            let workload = NodeWorkload { now_ms, slow_log: vec![slow], ..Default::default() };
            let workload = request.wants_workload.then_some(workload);
            let report = NodeReport { workload, ..nodes.recorders[&id].report(&request, now_ms) };
            nodes.collector.on_report(id, report, nodes.now);
        }
    };
    let requests = nodes.begin_round();
    respond(&mut nodes, requests);
    assert_eq!(nodes.collector.workload(START).missing, [1, 2, 3]);

    let RoundStep::Request(requests) = nodes.collector.step_workload(START) else { panic!() };
    respond(&mut nodes, requests);
    assert_eq!(nodes.collector.step_workload(START), RoundStep::Serve);
    assert_eq!(nodes.collector.step(START), RoundStep::Serve);
    nodes.kill(2);
    let workload = nodes.collector.workload(START);
    let times: Vec<u64> = workload.total.slow_log.iter().map(|entry| entry.at_ms).collect();
    assert_eq!((workload.missing, times), (vec![2], vec![START - 1, START - 3]));
}
