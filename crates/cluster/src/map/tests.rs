use super::controller::{Controller, ControllerAction};
use super::edit::{self, MapEdit};
use super::reports::{LeaderReport, ReportDetails};
use super::*;
use crate::placement::{MovePhase, MoveResult, first_term_at};
use crate::topology::Topology;
use quorate_base::class::TableMode;
use quorate_base::ids::{TABLES, TableIndex, Term};
use quorate_base::node::Advertise;
use quorate_base::schema::TableOptions;
use quorate_testkit::rng::SeededRng;
use std::sync::Arc;

const PARTITION_BYTES: u64 = 1 << 20;

fn node(id: u16, zone: Option<&str>) -> Node {
    Node {
        id: NodeId(id),
        host: format!("node{id}"),
        client: 7001,
        tls_client: None,
        peer: 7101,
        http: 7201,
        sentinel: None,
        cluster_client: None,
        advertise: Advertise::default(),
        zone: zone.map(str::to_owned),
    }
}

/// Returns the node with this id in one of three zones.
fn zoned(id: u16) -> Node {
    node(id, Some(["a", "b", "c"][usize::from(id) % 3]))
}

/// A cluster whose leaders complete each phase of a move as soon as they are polled.
struct Model {
    map: ClusterMap,
    controller: Controller,
    now_ms: u64,
    capacity: BTreeMap<NodeId, u64>,
    /// The number of replicas that have been copied.
    copies: usize,
    /// The size of each partition, and its operations per ms.
    bytes: fn(PartitionId) -> u64,
    load: fn(PartitionId) -> u64,
    /// Two running nodes, of which the first reports that it does not reach the second.
    cut: Option<(NodeId, NodeId)>,
    /// A node, and another that only this node reaches.
    seen_by: Option<(NodeId, NodeId)>,
    /// The node whose capacity is that of its disk.
    small_disk: Option<NodeId>,
    /// Whether eviction can free all bytes.
    is_cache: bool,
    /// The table whose keys the leaders report.
    occupied: Option<TableIndex>,
}

impl Model {
    fn new(nodes: impl IntoIterator<Item = Node>, partitions: usize, replicas: u8) -> Model {
        let nodes: Vec<Node> = nodes.into_iter().collect();
        let ring = |first: usize| {
            (first..first + usize::from(replicas)).map(|at| nodes[at % nodes.len()].id)
        };
        let placement = Placement::new((0..partitions).map(|at| ring(at).collect()).collect());
        let class = Class { replicas, ..Class::default_for(1) };
        let options = TableOptions::default();
        let schema = Schema::new(Some(partitions as u16), &vec![(class, options); TABLES]);
        let moves = MovePolicy { rate: 1 << 20, rebuild_after_ms: 60_000, is_paused: false };
        let map =
            ClusterMap::new(&nodes, schema, PartitionId(0), placement, moves, version::NEWEST);
        let (map, mut controller) = (planner::complete(&map), Controller::default());
        nodes.iter().for_each(|node| controller.set_reachable(node.id, true));
        Model {
            map,
            controller,
            now_ms: 0,
            capacity: BTreeMap::new(),
            copies: 0,
            bytes: |_| PARTITION_BYTES,
            load: |_| 0,
            cut: None,
            seen_by: None,
            small_disk: None,
            is_cache: false,
            occupied: None,
        }
    }

    fn of(nodes: u16, partitions: usize, replicas: u8) -> Model {
        Model::new((1..=nodes).map(|id| node(id, None)), partitions, replicas)
    }

    fn edit(&mut self, edits: &[MapEdit]) -> Result<(), String> {
        self.poll();
        self.controller.measure(&mut self.map);
        self.map = edit::apply(&self.map, edits, self.controller.reachable())?;
        Ok(())
    }

    fn join(&mut self, node: Node) {
        let id = node.id;
        self.edit(&[MapEdit::Join(node)]).unwrap();
        self.controller.set_reachable(id, true);
    }

    fn poll(&mut self) {
        let reachable = self.controller.reachable().clone();
        let mut led: BTreeMap<NodeId, Vec<LeaderReport>> = BTreeMap::new();
        for (partition, assignment) in self.map.placement.iter() {
            let leader = assignment.replicas.iter().find(|node| reachable.contains(node));
            let responds = assignment.incoming().iter().all(|to| reachable.contains(to));
            let result = assignment.moving.as_ref().and_then(|moving| match moving.phase {
                MovePhase::Abort => Some((moving.id, MoveResult::Aborted)),
                MovePhase::Copy => responds.then_some((moving.id, MoveResult::Copied(7))),
                MovePhase::Switch => responds.then_some((moving.id, MoveResult::Switched)),
            });
            let report = LeaderReport { partition, bytes: (self.bytes)(partition), result };
            leader.into_iter().for_each(|leader| led.entry(*leader).or_default().push(report));
        }
        for node in reachable {
            let capacity = self.capacity.get(&node).copied().unwrap_or(0);
            let led = led.remove(&node).unwrap_or_default();
            let viable: Vec<_> = led.iter().map(|one| one.partition).collect();
            let operations =
                viable.iter().map(|id| (*id, (self.load)(*id) * self.now_ms)).collect();
            let (empty, occupied) = (viable.clone(), self.occupied);
            let evictable =
                led.iter().map(|one| (one.partition, one.bytes * u64::from(self.is_cache)));
            let evictable = evictable.collect();
            let is_cut = |other: &NodeId| {
                let is_down = !self.controller.reachable().contains(other);
                self.cut == Some((node, *other)) || is_down && self.seen_by != Some((node, *other))
            };
            let unreachable = self.map.members.keys().copied().filter(is_cut).collect();
            let details = ReportDetails {
                operations,
                is_drained: true,
                empty,
                occupied,
                evictable,
                unreachable,
                is_disk_bound: self.small_disk == Some(node),
                generation: 1,
                ..ReportDetails::default()
            };
            let report = PollReport { revision: self.map.revision, capacity, led, viable, details };
            self.controller.on_report(node, report);
        }
    }

    /// Runs one round of the controller. Returns false if it has nothing to do.
    fn step(&mut self) -> bool {
        self.now_ms += 100;
        let vacated = self.map.members.keys().filter(|node| self.map.is_vacated(**node));
        vacated.for_each(|node| self.controller.set_reachable(*node, false));
        match self.controller.step(&self.map, self.now_ms) {
            ControllerAction::Wait => return false,
            ControllerAction::Seal(_) => unreachable!("the count is fixed"),
            ControllerAction::Watch | ControllerAction::Survey(_) => {
                self.poll();
                return false;
            }
            ControllerAction::Poll => self.poll(),
            ControllerAction::Propose(next) => {
                assert!(next.is_valid() && next.revision == self.map.revision + 1);
                let moves = next.placement.iter().filter_map(|(_, one)| one.moving.as_ref());
                self.copies +=
                    moves.filter(|one| one.id == next.revision).flat_map(|one| &one.to).count();
                self.map = *next;
            }
        }
        true
    }

    /// Runs the controller until it waits, and calls `check` with each map.
    fn settle_with(&mut self, check: impl Fn(&ClusterMap)) {
        for _ in 0..100_000 {
            if !self.step() {
                return;
            }
            check(&self.map);
        }
        panic!("the controller does not converge");
    }

    fn settle(&mut self) {
        self.settle_with(|_| {});
    }

    fn step_until(&mut self, phase: MovePhase) {
        while self.moves(phase) == 0 {
            assert!(self.step(), "no move reaches {phase:?}");
        }
    }

    fn moves(&self, phase: MovePhase) -> usize {
        let moves = self.map.placement.iter().filter_map(|(_, one)| one.moving.as_ref());
        moves.filter(|moving| moving.phase == phase).count()
    }

    /// Returns the number of replicas on each member.
    fn counts(&self) -> Vec<usize> {
        self.map.members.keys().map(|node| self.map.placement.held_by(*node).count()).collect()
    }

    fn leader_counts(&self) -> Vec<usize> {
        let led = |node| self.map.placement.iter().filter(move |(_, one)| one.replicas[0] == node);
        self.map.members.keys().map(|node| led(*node).count()).collect()
    }
}

fn spread(counts: &[usize]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

/// Asserts that the loss of any zone leaves a quorum of the old and of the new voters.
fn assert_survives_any_zone(map: &ClusterMap) {
    for (partition, assignment) in map.placement.iter() {
        for voters in [assignment.replicas.clone(), assignment.replicas_after_move()] {
            for zone in ["a", "b", "c"] {
                let is_lost =
                    |node: &&NodeId| map.members[*node].node.zone.as_deref() == Some(zone);
                let lost = voters.iter().filter(is_lost).count();
                assert!(2 * lost < voters.len(), "partition {partition}: {assignment:?}");
            }
        }
    }
}

#[test]
fn each_added_node_receives_its_share_and_nothing_else_moves() {
    for (partitions, replicas) in [(12, 3), (60, 3), (60, 1), (64, 3)] {
        let mut model = Model::of(3, partitions, replicas);
        for id in 4..=30 {
            model.copies = 0;
            model.join(node(id, None));
            model.settle();
            let counts = model.counts();
            assert!(spread(&counts) <= 1 && spread(&model.leader_counts()) <= 1, "{:?}", model.map);
            assert_eq!(model.copies, partitions * usize::from(replicas) / usize::from(id));
        }
    }
}

#[test]
fn nodes_that_join_during_moves_cause_little_extra_copying() {
    let mut model = Model::of(3, 60, 3);
    for id in 4..=6 {
        model.join(node(id, None));
        (0..8).for_each(|_| _ = model.step());
    }
    model.settle();
    assert_eq!(model.counts(), [30; 6]);
    assert!(model.copies <= 90 * 12 / 10, "{} copies", model.copies);
}

#[test]
fn decommission_copies_little_more_than_the_node_held() {
    let mut model = Model::of(15, 60, 3);
    for id in (4..=15).rev().map(NodeId) {
        let held = model.map.placement.held_by(id).count();
        model.copies = 0;
        model.edit(&[MapEdit::Decommission(id)]).unwrap();
        model.settle();
        assert!(model.map.removed.contains(&id) && spread(&model.counts()) <= 1);
        assert!(model.copies <= held * 12 / 10, "{} copies for {held} replicas", model.copies);
    }
}

#[test]
fn cutting_a_zone_leaves_a_quorum_at_every_step_of_a_move() {
    for seed in 0..40 {
        let (mut rng, replicas) = (SeededRng::new(seed), [3, 5][seed as usize % 2]);
        let mut model = Model::new((1..=6).map(zoned), 24, replicas);
        for id in 7..20 {
            match rng.below(3) {
                // A refusal is fine, as long as the accepted requests are safe.
                0 => {
                    drop(model.edit(&[MapEdit::Decommission(NodeId(
                        1 + rng.below(usize::from(id)) as u16,
                    ))]))
                }
                _ => model.join(zoned(id + 20 * rng.below(3) as u16)),
            }
            let zones = model.map.members.values().filter(|one| one.may_hold());
            if zones.map(|one| &one.node.zone).collect::<BTreeSet<_>>().len() < 3 {
                break;
            }
            for _ in 0..rng.below(30) {
                model.step();
                assert_survives_any_zone(&model.map);
            }
        }
    }
}

#[test]
fn cutting_a_zone_leaves_a_quorum_while_the_replica_count_changes() {
    let mut model = Model::new((1..=9).map(zoned), 12, 3);
    for replicas in [5, 7, 3, 7, 5, 3] {
        model.edit(&[MapEdit::SetReplicas(0, replicas)]).unwrap();
        model.settle_with(assert_survives_any_zone);
        assert_eq!(model.map.current_replicas(0), replicas);
    }
}

#[test]
fn shrinking_keeps_no_replica_on_an_unreachable_node() {
    let mut model = Model::of(3, 12, 3);
    model.controller.set_reachable(NodeId(3), false);
    model.edit(&[MapEdit::SetReplicas(0, 1)]).unwrap();
    model.settle();
    assert_eq!(model.counts(), [6, 6, 0]);
}

#[test]
fn declaring_zones_spreads_the_replicas() {
    let mut model = Model::of(6, 12, 3);
    let zone = |id: u16| {
        MapEdit::SetZone(NodeId(id), Some(["a", "b", "c"][usize::from(id - 1) / 2].into()))
    };
    model.edit(&(1..=6).map(zone).collect::<Vec<_>>()).unwrap();
    model.settle();
    assert_survives_any_zone(&model.map);
    assert_eq!(model.counts(), [6; 6]);
}

#[test]
fn dead_node_is_rebuilt_after_the_timeout_and_refilled_when_it_returns() {
    let mut model = Model::of(4, 12, 3);
    model.controller.set_reachable(NodeId(2), false);
    model.settle();
    model.now_ms += 59_000;
    model.settle();
    assert_eq!(model.counts(), [9; 4]);
    model.now_ms += 1_000;
    model.settle();
    assert_eq!(model.counts(), [12, 0, 12, 12]);
    model.controller.set_reachable(NodeId(2), true);
    // The other nodes report their new links in the next poll.
    model.poll();
    model.settle();
    assert_eq!((model.counts(), model.leader_counts()), (vec![9; 4], vec![3; 4]));
}

#[test]
fn lost_zone_is_not_rebuilt_in_the_other_zones() {
    let mut model = Model::new((1..=6).map(zoned), 12, 3);
    [3, 6].into_iter().for_each(|id| model.controller.set_reachable(NodeId(id), false));
    model.settle();
    model.now_ms += 60_000;
    model.settle();
    assert!(model.map.members[&NodeId(3)].is_dead);
    assert_eq!(model.copies, 0);
}

#[test]
fn node_receives_no_more_than_its_memory_allows() {
    let mut model = Model::of(3, 12, 3);
    model.capacity.insert(NodeId(4), 5 * PARTITION_BYTES);
    model.join(node(4, None));
    model.settle();
    assert_eq!(model.counts()[3], 4);
    let refusal = model.edit(&[MapEdit::Decommission(NodeId(1))]).unwrap_err();
    assert!(refusal.contains("within its memory"), "{refusal}");
}

#[test]
fn node_that_outgrows_its_capacity_gives_up_replicas_once() {
    let mut model = Model::of(4, 12, 3);
    model.capacity.insert(NodeId(4), 11 * PARTITION_BYTES);
    let mut resize = |bytes: fn(PartitionId) -> u64| {
        model.bytes = bytes;
        for _ in 0..3 {
            model.now_ms += 60_000;
            model.settle();
        }
        (model.counts()[3], model.copies)
    };
    assert_eq!(resize(|_| PARTITION_BYTES), (9, 0));
    assert_eq!(resize(|_| PARTITION_BYTES * 135 / 100), (7, 2));
    // An eighth replica would fill 94% of the node.
    assert_eq!(resize(|_| PARTITION_BYTES * 129 / 100), (7, 2));
}

#[test]
fn copy_to_a_node_whose_disk_has_filled_is_abandoned() {
    let mut model = Model::of(3, 12, 3);
    model.join(node(4, None));
    model.step_until(MovePhase::Copy);
    model.capacity.insert(NodeId(4), 1);
    let report = PollReport { capacity: 1, ..PollReport::default() };
    model.controller.on_report(NodeId(4), report);
    model.step();
    assert_eq!(
        (model.moves(MovePhase::Copy), planner::full_nodes(&model.map)),
        (0, vec![NodeId(4)])
    );
}

#[test]
fn new_node_receives_its_share_of_the_bytes_of_a_skewed_class() {
    let mut model = Model::of(3, 60, 3);
    model.bytes = |id| if id.0 % 4 == 0 { 4 * PARTITION_BYTES } else { PARTITION_BYTES / 4 };
    model.join(node(4, None));
    model.settle();
    let bytes = model
        .total_by_node(|id, one, node| (model.bytes)(id) * u64::from(one.replicas.contains(&node)));
    assert!(bytes[3] <= bytes.iter().sum::<u64>() / 4 * 11 / 10, "{bytes:?}");
}

#[test]
fn node_shares_no_partition_with_a_node_that_it_cannot_reach() {
    let mut model = Model::of(4, 12, 3);
    let (old, new) = (NodeId(2), NodeId(5));
    model.cut = Some((old, new));
    model.join(node(5, None));
    model.settle_with(|map| {
        let mut all = map.placement.iter().map(|(_, one)| &one.replicas);
        assert!(all.all(|voters| !voters.contains(&old) || !voters.contains(&new)));
    });
    assert!(model.counts()[4] >= 3);
    model.cut = None;
    (0..2).for_each(|_| model.settle());
    assert_eq!(spread(&model.counts()), 1);
}

#[test]
fn full_cache_is_rebuilt_in_proportion_to_memory_and_within_the_disk() {
    for (small_disk, most) in [(Some(NodeId(5)), 0), (None, 1)] {
        let mut model = Model::of(4, 12, 3);
        (model.is_cache, model.small_disk) = (true, small_disk);
        model.capacity = (1..=4).map(|id| (NodeId(id), 9 * PARTITION_BYTES)).collect();
        model.capacity.insert(NodeId(5), PARTITION_BYTES);
        model.join(node(5, None));
        model.settle();
        model.edit(&[MapEdit::Decommission(NodeId(4))]).unwrap();
        model.settle();
        assert!(model.counts().len() == 4 && model.counts()[3] <= most, "{:?}", model.counts());
    }
}

#[test]
fn node_that_has_lost_a_link_can_leave() {
    let mut model = Model::of(4, 12, 3);
    model.cut = Some((NodeId(4), NodeId(3)));
    model.edit(&[MapEdit::Decommission(NodeId(4))]).unwrap();
    model.settle();
    assert_eq!(model.counts(), [12; 3]);
}

#[test]
fn copy_to_a_full_node_waits_until_a_large_replica_leaves_it() {
    let mut model = Model::of(4, 24, 1);
    model.bytes = |id| if id.0 % 4 == 3 { 10 * PARTITION_BYTES } else { 1 };
    model.capacity.insert(NodeId(4), 35 * PARTITION_BYTES);
    (0..3).for_each(|_| model.recheck());
    assert_eq!((model.counts(), model.copies), (vec![6; 4], 6));
}

#[test]
fn full_cache_shrinks_one_copy_at_a_time_and_respects_a_small_node() {
    let mut model = Model::of(6, 12, 3);
    model.is_cache = true;
    model.capacity = (1..=7).map(|id| (NodeId(id), 6 * PARTITION_BYTES)).collect();
    model.edit(&[5, 6].map(|id| MapEdit::Decommission(NodeId(id)))).unwrap();
    model.settle_with(|map| {
        let incoming: Vec<_> = map.placement.iter().flat_map(|(_, one)| one.incoming()).collect();
        assert_eq!(BTreeSet::from_iter(&incoming).len(), incoming.len(), "{incoming:?}");
    });
    assert_eq!(model.counts(), [9; 4]);
    model.capacity.insert(NodeId(8), 2 * PARTITION_BYTES);
    [7, 8].into_iter().for_each(|id| model.join(node(id, None)));
    model.settle();
    let counts = model.counts();
    assert!(spread(&counts[..5]) <= 1 && counts[5] == 2, "{counts:?}");
}

#[test]
fn leaving_node_waits_for_the_joining_node_that_provides_the_third_zone() {
    let mut model = Model::new((1..=4).map(zoned), 12, 3);
    model.edit(&[MapEdit::Join(node(5, Some("d"))), MapEdit::Decommission(NodeId(3))]).unwrap();
    model.settle_with(|map| assert_eq!(edit::zone_with_quorum(map), None));
    model.controller.set_reachable(NodeId(5), true);
    model.settle_with(|map| assert_eq!(edit::zone_with_quorum(map), None));
    assert!(model.map.removed.contains(&NodeId(3)));
}

#[test]
fn joining_node_of_a_further_zone_does_not_delay_a_decommission() {
    let nodes = (1..).zip(["a", "a", "b", "b"]).map(|(id, zone)| node(id, Some(zone)));
    let mut model = Model::new(nodes, 12, 3);
    model.edit(&[MapEdit::Join(node(5, Some("c"))), MapEdit::Decommission(NodeId(4))]).unwrap();
    model.settle();
    assert!(model.map.removed.contains(&NodeId(4)));
}

#[test]
fn single_replica_grows_only_once_two_more_nodes_run() {
    let mut model = Model::of(1, 12, 1);
    let [two, three] = [2, 3].map(|id| MapEdit::Join(node(id, None)));
    model.edit(&[two, three, MapEdit::SetReplicas(0, 3)]).unwrap();
    model.controller.set_reachable(NodeId(2), true);
    model.settle();
    assert_eq!(model.map.current_replicas(0), 1);
    model.controller.set_reachable(NodeId(3), true);
    model.settle();
    assert_eq!((model.counts(), model.leader_counts()), (vec![12; 3], vec![4; 3]));
    model.edit(&[MapEdit::SetReplicas(0, 1)]).unwrap();
    model.settle();
    assert_eq!(model.counts(), [4; 3]);
}

#[test]
fn single_replica_stays_on_a_full_or_leaving_node_until_enough_others_run() {
    for is_leaving in [false, true] {
        let mut model = Model::of(1, 12, 1);
        let [two, three, four] = [2, 3, 4].map(|id| MapEdit::Join(node(id, None)));
        model.edit(&[two, three, four, MapEdit::SetReplicas(0, 3)]).unwrap();
        match is_leaving {
            true => model.edit(&[MapEdit::Decommission(NodeId(1))]).unwrap(),
            false => _ = model.capacity.insert(NodeId(1), 12 * PARTITION_BYTES),
        }
        model.controller.set_reachable(NodeId(2), true);
        model.now_ms += 60_000;
        model.settle();
        assert_eq!(model.counts(), [12, 0, 0, 0]);
    }
}

#[test]
fn move_to_a_failed_node_is_abandoned_in_either_phase() {
    for phase in [MovePhase::Copy, MovePhase::Switch] {
        let mut model = Model::of(3, 12, 3);
        model.join(node(4, None));
        model.step_until(phase);
        model.controller.set_reachable(NodeId(4), false);
        model.settle();
        assert_eq!(model.counts(), [12, 12, 12, 0], "{phase:?}");
    }
}

#[test]
fn late_announcement_does_not_take_back_an_abandoned_in_memory_partition() {
    let mut model = Model::of(3, 3, 1);
    let tables = vec![(Class::IN_MEMORY, TableOptions::default()); TABLES];
    model.map.schema = Schema::new(Some(3), &tables);
    let id = PartitionId(1);
    let (old, before) = (model.map.placement.replicas(id)[0], model.map.placement.clone());
    let late = Term(first_term_at(model.map.revision).0 + 2);
    model.controller.set_reachable(old, false);
    model.edit(&[MapEdit::Abandon(old)]).unwrap();
    let after = Arc::new(model.map.placement.clone());
    let new = after.replicas(id)[0];

    // The target of an unfinished move may announce itself too, and either may precede the map.
    for claimant in [old, NodeId(9)] {
        let topology = Topology::new(Arc::new(before.clone()));
        assert!(topology.learn(id, claimant, late));
        topology.set_placement(after.clone());
        assert!(!topology.learn(id, claimant, late));
        assert_eq!(topology.leader(id), Some(new));
        let next_move = first_term_at(model.map.revision + 1);
        assert!(topology.learn(id, new, next_move));
    }
}

#[test]
fn cancel_abandons_copies_and_decommissions() {
    let mut model = Model::of(4, 12, 3);
    model.edit(&[MapEdit::Decommission(NodeId(4))]).unwrap();
    model.step_until(MovePhase::Copy);
    model.edit(&[MapEdit::Cancel]).unwrap();
    model.settle();
    assert_eq!((model.counts(), model.leader_counts()), (vec![9; 4], vec![3; 4]));
    assert!(model.map.moves.is_paused);
}

#[test]
fn voters_change_one_at_a_time_and_only_with_a_majority() {
    let mut model = Model::of(3, 12, 3);
    (4..=7).for_each(|id| model.join(node(id, None)));
    [2, 3].into_iter().for_each(|id| model.controller.set_reachable(NodeId(id), false));
    (0..50).for_each(|_| _ = model.step());
    assert_eq!(model.map.voters().count(), 3);
    model.controller.set_reachable(NodeId(2), true);
    let mut voters = 3;
    while voters < 7 {
        assert!(model.step());
        let before = std::mem::replace(&mut voters, model.map.voters().count());
        assert!(voters <= before + 1);
    }
}

#[test]
fn majority_of_the_nodes_can_leave_at_once() {
    let mut model = Model::of(3, 12, 1);
    model.edit(&[2, 3].map(|id| MapEdit::Decommission(NodeId(id)))).unwrap();
    model.settle();
    assert_eq!(model.counts(), [12]);
}

#[test]
fn switch_is_abandoned_only_if_neither_node_can_lead() {
    for is_viable in [true, false] {
        let mut model = Model::of(1, 2, 1);
        model.join(node(2, None));
        model.step_until(MovePhase::Switch);
        let viable = model.map.placement.partitions().filter(|_| is_viable).collect();
        let report = PollReport { revision: model.map.revision, ..PollReport::default() };
        model.controller.on_report(NodeId(1), report.clone());
        model.controller.on_report(NodeId(2), PollReport { viable, ..report });
        model.controller.step(&model.map, 0);
        let ControllerAction::Propose(next) = model.controller.step(&model.map, 60_000) else {
            panic!()
        };
        assert_eq!(next.placement.iter().any(|(_, one)| one.moving.is_some()), is_viable);
    }
}

#[test]
fn forced_removal_does_not_discard_a_source_whose_destination_died() {
    let mut model = Model::of(1, 2, 1);
    model.join(node(2, None));
    model.step_until(MovePhase::Switch);
    let refusal = edit::apply(&model.map, &[MapEdit::Abandon(NodeId(2))], &[NodeId(1)].into());
    assert!(refusal.unwrap_err().contains("admin recover --node 1 --lost 2"));
}

#[test]
fn drain_moves_only_leaders() {
    let mut model = Model::of(3, 12, 3);
    model.edit(&[MapEdit::Drain { node: NodeId(1), force: false }]).unwrap();
    model.settle();
    assert_eq!((model.counts(), model.leader_counts()), (vec![12; 3], vec![0, 6, 6]));
    model.edit(&[MapEdit::Undrain(NodeId(1))]).unwrap();
    model.settle();
    assert_eq!(model.leader_counts(), [4; 3]);
}

#[test]
fn unsafe_edits_are_refused_with_a_reason() {
    let drain = |id| MapEdit::Drain { node: NodeId(id), force: false };
    let remove = |id| MapEdit::Decommission(NodeId(id));
    let moved = Node { host: "elsewhere".into(), ..node(2, None) };
    let cases: [(u16, &[u16], Vec<MapEdit>, &str); 11] = [
        (3, &[], vec![remove(3)], "needs 3 nodes, but only 2 would be available"),
        (4, &[], vec![remove(3), remove(4)], "needs 3 nodes, but only 2 would be available"),
        (4, &[2, 3], vec![remove(3)], "cannot move with 1 of the 3 replicas"),
        (3, &[], vec![remove(9)], "unknown node 9: the nodes are 1, 2, 3"),
        (3, &[2], vec![drain(1)], "would leave 1 of the 3 replicas of partition 0"),
        (3, &[], vec![drain(1), drain(2)], "would leave 1 of the 3 replicas of partition 0"),
        (3, &[], vec![MapEdit::SetReplicas(0, 5)], "needs 5 nodes"),
        (3, &[], vec![MapEdit::SetReplicas(0, 2)], "use 1, 3, 5 or 7"),
        (3, &[], vec![MapEdit::Join(moved)], "node 2 is running at node2:7101"),
        (3, &[], vec![MapEdit::Join(Node { id: NodeId(4), ..node(1, None) })], "address of node 1"),
        (3, &[], vec![MapEdit::Join(node(4, Some("a\r\nb")))], "invalid zone"),
    ];
    for (nodes, down, edits, reason) in cases {
        let mut model = Model::of(nodes, 12, 3);
        down.iter().for_each(|id| model.controller.set_reachable(NodeId(*id), false));
        let refusal = model.edit(&edits).unwrap_err();
        assert!(refusal.contains(reason), "{edits:?}: {refusal}");
    }
}

#[test]
fn removal_needs_confirmation_if_it_would_stall_or_give_a_zone_a_quorum() {
    let check = |zones: &[&str], down: &[u16], removed: u16| {
        let nodes = (1..).zip(zones).map(|(id, zone)| node(id, Some(zone)));
        let mut model = Model::new(nodes, 12, 3);
        down.iter().for_each(|id| model.controller.set_reachable(NodeId(*id), false));
        let before = model.map.clone();
        model.edit(&[MapEdit::Decommission(NodeId(removed))]).unwrap();
        edit::check_removal(&before, &model.map, model.controller.reachable())
    };
    let four = ["a", "b", "c", "d"];
    assert_eq!(check(&four, &[], 2), Ok(()));
    assert_eq!(check(&four, &[3], 3), Ok(()));
    assert!(check(&four, &[3], 2).unwrap_err().ends_with("restart or replace node 3 first"));
    assert_eq!(check(&["a", "a", "b", "c"], &[], 2), Ok(()));
    assert!(check(&["a", "a", "b", "c"], &[], 4).unwrap_err().starts_with("zone a would hold"));
    // One of two zones always holds a quorum.
    assert_eq!(check(&["a", "a", "b", "b"], &[], 4), Ok(()));
}

#[test]
fn claimed_edits_apply_once_and_only_after_the_expected_claim() {
    let mut model = Model::of(3, 12, 3);
    let claim = |previous, token| MapEdit::Claim { previous, token };
    let first = [claim(None, 1), MapEdit::Join(node(4, None)), MapEdit::Decommission(NodeId(4))];
    model.edit(&first).unwrap();
    model.edit(&first).unwrap();
    assert_eq!(model.edit(&[claim(None, 2), MapEdit::Pause(true)]).unwrap_err(), edit::OUTDATED);
    assert!(model.map.revision == 2 && !model.map.moves.is_paused);
    model.edit(&[claim(Some(1), 2), MapEdit::Pause(true)]).unwrap();
}

#[test]
fn node_is_not_replaced_while_any_member_reaches_it() {
    let mut model = Model::of(3, 12, 3);
    let replacement = [MapEdit::Join(Node { host: "other".into(), ..node(3, None) })];
    model.controller.set_reachable(NodeId(3), false);
    model.seen_by = Some((NodeId(2), NodeId(3)));
    assert!(model.edit(&replacement).unwrap_err().starts_with("node 3 is running"));
    model.seen_by = None;
    model.edit(&replacement).unwrap();
}

#[test]
fn removed_id_is_never_reused() {
    let mut model = Model::of(4, 12, 3);
    model.edit(&[MapEdit::Decommission(NodeId(4))]).unwrap();
    model.settle();
    let refusal = model.edit(&[MapEdit::Join(node(4, None))]).unwrap_err();
    assert!(refusal.ends_with("choose a new id, such as 5"), "{refusal}");
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn planner_converges_for_200_nodes_and_4096_partitions() {
    let mut map = Model::new((1..=99).map(zoned), 4096, 3).map;
    map.members
        .extend((100..=200).map(|id| (NodeId(id), Member::new(zoned(id), MemberState::Active))));
    let steps = planner::plan(&map).len();
    let model = Model { map: planner::complete(&map), ..Model::of(1, 1, 1) };
    assert_eq!(planner::plan(&model.map), []);
    assert_survives_any_zone(&model.map);
    // One zone has 66 nodes and the others have 67, for the same number of replicas.
    assert!(spread(&model.counts()) <= 2 && spread(&model.leader_counts()) <= 1);
    assert_eq!(steps, model.counts()[99..].iter().sum::<usize>());
}

#[test]
fn parse_rejects_an_inconsistent_map() {
    let map = Model::of(3, 4, 3).map;
    assert_eq!(ClusterMap::parse(map.text().as_bytes()), Some(map.clone()));
    let damages: [fn(&mut ClusterMap); 7] = [
        |map| drop(map.members.remove(&NodeId(2))),
        |map| _ = map.removed.insert(NodeId(2)),
        |map| map.placement.assignments.get_mut(&PartitionId(1)).unwrap().replicas.clear(),
        |map| map.classes.clear(),
        |map| map.catalog = PartitionId(4),
        |map| map.revision = u64::MAX,
        |map| map.moves.rate = 0,
    ];
    for damage in damages {
        let mut damaged = map.clone();
        damage(&mut damaged);
        assert_eq!(ClusterMap::parse(damaged.text().as_bytes()), None, "{damaged:?}");
    }
}

impl Model {
    /// Starts to move table 1 to another class.
    fn change_table(&mut self, class: Class) -> Result<(), String> {
        let mut tables: Vec<_> =
            TableIndex::all().map(|one| self.map.schema.definition(one)).collect();
        tables[1].0 = class;
        let next = self.map.schema.changed(&tables, TableSet::default()).unwrap();
        self.edit(&[MapEdit::SetSchema(next)])
    }

    /// Lets a minute pass, so that the controller measures the cluster again.
    fn recheck(&mut self) {
        self.now_ms += 60_000;
        self.step();
        self.settle();
    }

    fn total_by_node(&self, amount: impl Fn(PartitionId, &Assignment, NodeId) -> u64) -> Vec<u64> {
        let total =
            |node: &NodeId| self.map.placement.iter().map(|(id, one)| amount(id, one, *node)).sum();
        self.map.members.keys().map(total).collect()
    }
}

const EVENTUAL: Class = Class {
    mode: TableMode::Eventual { copy: 0 },
    replicas: 3,
    durability: quorate_base::class::Durability::Sync,
};

#[test]
fn new_table_opens_only_with_all_its_replicas() {
    let mut model = Model::of(5, 12, 1);
    model.change_table(Class::default_for(3)).unwrap();
    // A pause must not keep the table closed.
    model.edit(&[MapEdit::Cancel]).unwrap();
    model.settle_with(|map| {
        let is_complete = map.schema.ids_of(1).all(|id| map.placement.replicas(id).len() == 3);
        assert!(is_complete || map.closed_tables().contains(TableIndex::new(1).unwrap()));
    });
    assert!(model.map.closed_tables().is_empty() && model.map.table_failure.is_none());
}

#[test]
fn catalog_gains_the_replicas_of_a_new_table() {
    let mut model = Model::of(3, 12, 1);
    model.change_table(Class::default_for(3)).unwrap();
    model.settle();
    let replicas = |id| model.map.placement.replicas(PartitionId(id)).len();
    assert_eq!((model.map.catalog, replicas(0), replicas(1)), (PartitionId(0), 3, 1));
    assert_eq!(planner::plan(&model.map), []);
}

#[test]
fn drain_protects_tables_without_a_raft_group() {
    let drain = [MapEdit::Drain { node: NodeId(1), force: false }];
    let in_memory =
        Class { durability: quorate_base::class::Durability::None, ..Class::default_for(1) };
    for (class, is_refused) in
        [(in_memory, true), (Class { replicas: 1, ..EVENTUAL }, true), (EVENTUAL, false)]
    {
        let mut model = Model::of(3, 12, 3);
        model.change_table(class).unwrap();
        model.settle();
        assert_eq!(model.edit(&drain).is_err(), is_refused, "{class:?}");
    }
}

#[test]
fn node_is_needed_while_another_replica_of_its_keys_is_rebuilt() {
    let mut model = Model::of(3, 12, 3);
    let mut tables: Vec<_> =
        TableIndex::all().map(|one| model.map.schema.definition(one)).collect();
    tables[1] = (EVENTUAL, TableOptions { read: 2, write: 2, ..tables[1].1.clone() });
    let schema = model.map.schema.changed(&tables, TableSet::default()).unwrap();
    model.edit(&[MapEdit::SetSchema(schema)]).unwrap();
    model.settle();

    let (map, running) = (&model.map, (1..=3).map(NodeId).collect());
    let needed = |node, rebuilding: &[_]| {
        let rebuilding = rebuilding.iter().copied().collect();
        edit::needed_during_rebuild(map, NodeId(node), &running, &rebuilding)
    };
    assert_eq!(needed(1, &[]), None);
    for is_eventual in [false, true] {
        let mut held = map.placement.held_by(NodeId(3));
        let id =
            held.find(|id| map.schema.class_of(*id).unwrap().is_eventual() == is_eventual).unwrap();
        let (partition, nodes) = needed(1, &[(id, NodeId(3))]).unwrap();
        assert!(map.schema.copies_of(id).any(|copy| copy == partition));
        assert_eq!(Vec::from_iter(nodes), [NodeId(3)]);
        assert_eq!(needed(3, &[(id, NodeId(3))]), None);
    }
}

#[test]
fn table_change_is_abandoned_if_the_table_has_keys_or_a_node_is_silent() {
    for (occupied, reason) in [(TableIndex::new(1), "table 1 has keys"), (None, "node 3 is down")] {
        let mut model = Model::of(3, 12, 3);
        model.change_table(EVENTUAL).unwrap();
        model.occupied = occupied;
        model.controller.set_reachable(NodeId(3), occupied.is_some());
        model.settle();
        assert!(model.map.table_failure.as_ref().unwrap().contains(reason));
        assert!(model.map.closed_tables().is_empty() && model.map.placement.len() == 12);
    }
}

#[test]
fn replicas_of_an_eventual_table_never_share_a_node() {
    let mut model = Model::new((1..=3).map(zoned), 12, 3);
    let check = |map: &ClusterMap| {
        for copies in map.schema.virtual_partitions().into_iter().map(|one| one.copies) {
            let count =
                |node: &NodeId| copies.iter().filter(|id| map.placement.holds(**id, *node)).count();
            assert!(map.members.keys().all(|node| count(node) <= 1));
        }
    };
    model.change_table(EVENTUAL).unwrap();
    model.settle_with(check);
    (4..=9).for_each(|id| model.join(zoned(id)));
    model.settle_with(check);
    assert_eq!(model.total_by_node(|_, one, node| one.replicas.contains(&node).into()), [8; 9]);
    model.controller.set_reachable(NodeId(1), false);
    let edits = [
        MapEdit::Decommission(NodeId(1)),
        MapEdit::Decommission(NodeId(2)),
        MapEdit::Abandon(NodeId(1)),
    ];
    assert!(model.edit(&edits[..2]).unwrap_err().contains("--accept-loss"));
    model.edit(&edits).unwrap();
    model.settle_with(check);
    assert_eq!(model.map.members.len(), 7);
}

#[test]
fn uneven_sizes_are_evened_out_once() {
    for nodes in 4..=15 {
        let mut model = Model::of(nodes, 60, 3);
        model.bytes = |id| u64::from(1 + id.0 * id.0 % 7 + 12 * u32::from(id.0 % 15 == 0)) << 28;
        model.poll();
        model.settle();
        let bytes = model.total_by_node(|id, one, node| {
            (model.bytes)(id) * u64::from(one.replicas.contains(&node))
        });
        let mean = bytes.iter().sum::<u64>() / u64::from(nodes);
        assert!(bytes.iter().all(|held| *held <= mean + mean / 10 + (64 << 20)), "{bytes:?}");
        let revision = model.map.revision;
        model.recheck();
        assert_eq!(model.map.revision, revision);
    }
}

#[test]
fn busy_leaders_are_spread_once() {
    let mut model = Model::of(3, 12, 3);
    model.load = |id| if id.0 % 3 == 0 { 10 } else { 1 };
    let busiest = |model: &Model| {
        let loads = model
            .total_by_node(|id, one, node| (model.load)(id) * u64::from(one.replicas[0] == node));
        loads.into_iter().max().unwrap()
    };
    assert_eq!(busiest(&model), 40);
    (0..3).for_each(|_| model.recheck());
    let revision = model.map.revision;
    (0..3).for_each(|_| model.recheck());
    assert_eq!((busiest(&model), model.map.revision, model.copies), (22, revision, 0));
}

#[test]
fn imbalance_that_is_spread_over_many_partitions_is_evened_out_once() {
    for (partitions, replicas) in [(60, 1), (240, 1), (60, 3)] {
        // All large or busy partitions start on node 1.
        let mut model = Model::of(3, partitions, replicas);
        match replicas {
            1 => model.bytes = |id| u64::from(id.0 % 3 == 0) << 28,
            _ => model.load = |id| u64::from(id.0 % 3 == 0) * 10,
        }
        (0..6).for_each(|_| model.recheck());
        let revision = model.map.revision;
        (0..3).for_each(|_| model.recheck());
        let hot = model
            .total_by_node(|id, one, node| u64::from(id.0 % 3 == 0 && one.replicas[0] == node));
        let mean = partitions as u64 / 9;
        assert!(hot.iter().all(|count| *count <= mean + mean / 4 + 1), "{hot:?}");
        assert!(
            model.map.revision == revision && model.copies <= partitions / 2,
            "{}",
            model.copies
        );
    }
}

#[test]
fn upgrade_is_finalized_only_once_all_members_support_it() {
    let mut model = Model::of(3, 12, 3);
    let next = version::NEWEST + 1;
    let finalize = [MapEdit::Finalize(next)];
    (1..=2).for_each(|id| model.controller.set_version(NodeId(id), next));
    model.controller.set_version(NodeId(3), version::NEWEST);
    assert!(model.edit(&finalize).unwrap_err().contains("node 3 does not support"));
    model.controller.set_version(NodeId(3), next);
    model.controller.set_reachable(NodeId(2), false);
    assert!(model.edit(&finalize).unwrap_err().contains("node 2 is unreachable"));
    model.controller.set_reachable(NodeId(2), true);
    model.edit(&finalize).unwrap();
    assert_eq!(ClusterMap::parse(model.map.text().as_bytes()).unwrap().version, next);
}

#[test]
fn decommission_does_not_wait_for_an_unreachable_destination() {
    let mut model = Model::of(6, 12, 1);
    model.controller.set_reachable(NodeId(2), false);
    model.edit(&[MapEdit::Decommission(NodeId(6))]).unwrap();
    model.settle();
    assert!(model.map.removed.contains(&NodeId(6)) && !model.map.members[&NodeId(2)].is_dead);
}

/// Returns a model without a fixed count, whose partitions are on the given nodes.
fn elastic(zones: &[&str], replicas: &[&[u16]]) -> Model {
    let mut model =
        Model::new((1..).zip(zones).map(|(id, zone)| node(id, Some(zone))), replicas.len(), 3);
    model.map.schema.partitions = None;
    model.map.placement = Placement::new(
        replicas.iter().map(|nodes| nodes.iter().copied().map(NodeId).collect()).collect(),
    );
    model
}

#[test]
fn children_of_a_catalog_with_more_replicas_span_the_zones() {
    let mut model = elastic(&["a", "a", "b", "b", "c"], &[&[2, 1, 5, 3, 4]]);
    model.edit(&[MapEdit::Split(PartitionId(0), None)]).unwrap();
    assert_eq!(model.map.repartitions[0].nodes, [2, 5, 3].map(NodeId));
}

#[test]
fn merge_is_cancelled_if_a_zone_would_gain_a_quorum() {
    let mut model = elastic(&["a", "b", "c", "c"], &[&[1, 2, 3], &[1, 2, 4]]);
    model.edit(&[MapEdit::Merge(vec![PartitionId(0), PartitionId(1)])]).unwrap();
    model.edit(&[MapEdit::SetZone(NodeId(3), Some("a".into()))]).unwrap();
    model.settle();
    assert_eq!(model.map.repartitions, []);
    assert_survives_any_zone(&model.map);
}

#[test]
fn edits_are_counted_before_they_are_parsed() {
    let parse = |edit: &str, count: usize| {
        super::edit::parse_edits(format!("[{}]", vec![edit; count].join(",")).as_bytes())
    };
    assert_eq!(parse(r#""cancel""#, 1024).unwrap().len(), 1024);
    assert!(parse("0", 1024).unwrap_err().contains("invalid edits"));
    assert!(parse("0", 1025).unwrap_err().contains("too many"));
}
