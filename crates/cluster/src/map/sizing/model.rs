//! A cluster that consists only of its controller. Its nodes finish each step as soon as they are
//! polled, and their measurements follow from a given load. The tests and `bench/micro.rs` share
//! this file.

use super::map::sizing::QUANTILES;
use super::map::{ClusterMap, MovePolicy};
use super::placement::{MovePhase, MoveResult, Placement};
use crate::map::controller::{Controller, ControllerAction};
use crate::map::reports::{LeaderReport, PollReport};
use crate::map::survey::{PartitionSurvey, RequestSample, Survey};
use quorate_base::class::Class;
use quorate_base::ids::{NodeId, PartitionId, TABLES, TableIndex};
use quorate_base::node::{Advertise, Node};
use quorate_base::schema::{Schema, Stage, TableOptions};
use quorate_base::slots::{SLOTS, SlotRange};
use std::collections::BTreeMap;

/// The length of a day in seconds. Like `merge_after`, it is 300 times shorter than in a real
/// cluster.
pub(super) const DAY: u64 = 288;

const THREADS: usize = 8;

/// Requests for some slots, and the percentage of a thread that they need.
pub(super) type Demand = Vec<(SlotRange, f64)>;

/// Returns single-key requests for `count` evenly spaced slots below `end`.
pub(super) fn uniform(count: u16, end: u16, percent: f64) -> Demand {
    (0..count)
        .map(|at| at * (end / count))
        .map(|slot| (SlotRange { first: slot, last: slot }, percent / f64::from(count)))
        .collect()
}

pub(super) struct SizingModel {
    pub(super) map: ClusterMap,
    controller: Controller,
    now_ms: u64,
    /// The size of the table, which is the same in all slots.
    pub(super) bytes: u64,
    /// The number of splits and merges so far.
    pub(super) changes: usize,
}

impl SizingModel {
    /// Creates a cluster with one partition, and 256 GiB per node.
    pub(super) fn new(nodes: u16, bytes: u64) -> SizingModel {
        let node = |id| Node {
            id: NodeId(id),
            host: format!("node{id}"),
            client: 1,
            tls_client: None,
            peer: 2,
            http: 3,
            sentinel: None,
            cluster_client: None,
            advertise: Advertise::default(),
            zone: None,
        };
        let nodes: Vec<Node> = (1..=nodes).map(node).collect();
        let schema =
            Schema::new(None, &vec![(Class::default_for(3), TableOptions::default()); TABLES]);
        let placement = Placement::new(vec![[1, 2, 3].map(NodeId).to_vec()]);
        let moves = MovePolicy { rate: 1 << 30, rebuild_after_ms: 60_000, is_paused: false };
        let mut map = ClusterMap::new(
            &nodes,
            schema,
            PartitionId(0),
            placement,
            moves,
            super::version::NEWEST,
        );
        map.splits.merge_after_ms = 1_000;
        let mut controller = Controller::default();
        nodes.iter().for_each(|node| controller.set_reachable(node.id, true));
        SizingModel { map, controller, now_ms: 0, bytes, changes: 0 }
    }

    /// Takes the controller's next step, a second after the last one.
    pub(super) fn decide(&mut self) -> ControllerAction {
        self.now_ms += 1_000;
        self.controller.step(&self.map, self.now_ms)
    }

    /// Returns the load of a daily cycle, which peaks at eight threads in a few slots and at one
    /// per node elsewhere.
    pub(super) fn daily_demand(&self) -> Demand {
        let level = 0.1 + 1.8 * (self.now_ms / 1_000 % DAY).abs_diff(DAY / 2) as f64 / DAY as f64;
        [
            uniform(32, 32, 800.0 * level),
            uniform(4_096, SLOTS, 100.0 * self.map.members.len() as f64 * level),
        ]
        .concat()
    }

    /// Carries out an action, and gives the controller the nodes' reports.
    pub(super) fn act(&mut self, action: ControllerAction, demand: &Demand) {
        let mut surveys = BTreeMap::new();
        match action {
            ControllerAction::Wait => return,
            ControllerAction::Poll | ControllerAction::Watch => {}
            ControllerAction::Survey(_) => surveys = self.survey(demand),
            ControllerAction::Propose(next) => self.map = *next,
            ControllerAction::Seal(orders) => {
                self.changes += orders.len();
                orders
                    .iter()
                    .for_each(|order| self.controller.on_seal_outcome(order, order.should_seal));
            }
        }
        let empty = PollReport {
            revision: self.map.revision,
            capacity: 256 << 30,
            ..PollReport::default()
        };
        let mut reports: BTreeMap<_, _> =
            self.map.members.keys().map(|node| (*node, empty.clone())).collect();
        for ((partition, assignment), (_, extent)) in
            self.map.placement.iter().zip(self.map.schema.extents())
        {
            let result = assignment.moving.as_ref().map(|moving| match moving.phase {
                MovePhase::Abort => (moving.id, MoveResult::Aborted),
                MovePhase::Copy => (moving.id, MoveResult::Copied(0)),
                MovePhase::Switch => (moving.id, MoveResult::Switched),
            });
            let bytes = self.bytes / u64::from(SLOTS) * u64::from(extent.slots.count());
            let leader = reports.entry(assignment.replicas[0]).or_default();
            leader.led.push(LeaderReport { partition, bytes, result });
            leader.details.repartitions.steady.push(partition);
            leader
                .details
                .repartitions
                .finished
                .extend((extent.stage == Stage::Sealed).then_some(partition));
            for node in &assignment.replicas {
                reports.entry(*node).or_default().details.repartitions.saved.push(partition);
            }
        }
        for (node, mut report) in reports {
            report.details.survey = surveys.remove(&node);
            self.controller.on_report(node, report);
        }
    }

    fn survey(&self, demand: &Demand) -> BTreeMap<NodeId, Survey> {
        let idle = Survey { threads: vec![0; THREADS], ..Survey::default() };
        let mut surveys = vec![idle; self.map.members.len()];
        let partitions = self.map.schema.slots_of(0);
        let mut loads = vec![0.0; partitions.len()];
        for (&(slots, percent), node) in demand.iter().zip((0..surveys.len()).cycle()) {
            loads[partitions.partition_point(|(_, own)| own.last < slots.first)] += percent;
            surveys[node].requests.push(RequestSample {
                table: TableIndex::default(),
                slots,
                per_minute: (percent * 60_000.0) as u32,
            });
        }
        let thread_of =
            |id| self.map.schema.extent(id).map_or(0, |one| usize::from(one.thread) % THREADS);
        for ((partition, slots), load) in partitions.into_iter().zip(loads) {
            let survey = &mut surveys[usize::from(self.map.placement.replicas(partition)[0].0) - 1];
            let (thread, own_percent) =
                (&mut survey.threads[thread_of(partition)], load.min(100.0) as u8);
            *thread = (*thread + own_percent).min(100);
            let quantiles = (1..QUANTILES)
                .map(|at| slots.first + (usize::from(slots.count()) * at / QUANTILES) as u16)
                .collect();
            survey.led.push(PartitionSurvey {
                partition,
                thread_percent: 0,
                own_percent,
                quantiles,
            });
        }
        for Survey { threads, led, .. } in &mut surveys {
            led.iter_mut().for_each(|one| one.thread_percent = threads[thread_of(one.partition)]);
        }
        self.map.members.keys().copied().zip(surveys).collect()
    }
}
