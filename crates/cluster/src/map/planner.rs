//! The planner: a pure function from the cluster map to the placement that it should have.
//!
//! The plan starts from the current placement, including the moves in progress, and tries to move
//! few replicas. It handles one *storage class* at a time, which is a group of tables with the same
//! replication and durability settings:
//!
//! 1. **Repair.** Replace the replicas on leaving and dead nodes, and the replicas that put too
//!    many into one zone. Add or remove replicas until each partition has its class's number.
//! 2. **Relieve.** Move large replicas off a node that has almost reached its capacity.
//! 3. **Balance.** Move replicas from the node with the most to the node with the fewest, while
//!    their counts differ by at least two.
//! 4. **Even out.** While a node holds far more or fewer bytes than the mean, swap a large replica
//!    for a small one.
//!
//! The plan cannot move replicas back and forth. Each move of steps 3 and 4 reduces the sum of the
//! nodes' squared replica counts or, with equal counts, of their squared sizes. None of the four
//! steps fills a node so far that it needs relief. A replica without a valid destination stays
//! where it is.
//!
//! Steps 3 and 4 skip a partition that still lacks replicas. For example, node 1 grows into a
//! cluster of three, and only node 2 has joined so far. Balancing would move the only copy of half
//! of the data to node 2.
//!
//! A table with eviction grows until its node is full, so its evictable keys count towards the
//! node's capacity only if the disk, not memory, limits it. They do count in step 4, and the
//! planner prefers a destination that need not evict.
//!
//! In an eventually consistent table, each replica of a slot range has its own partition id. The
//! planner treats them as one partition.

mod leaders;

pub use self::leaders::choose_leaders;

use super::pending_split::SplitPhase;
use super::{ClusterMap, Member, MemberState};
use crate::placement::Assignment;
use quorate_base::class::TableMode;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::schema::Stage;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The share of a node's capacity that the planner may fill, in percent.
const FILL_PERCENT_MAX: u64 = 90;

/// The share of its capacity above which a node gives up replicas, in percent. The gap to
/// [`FILL_PERCENT_MAX`] keeps small changes of size from moving a replica back and forth.
const RELIEF_PERCENT: u64 = 95;

/// The amount by which a node may differ from the mean size: a tenth of it, or at least this many
/// bytes.
const EXCESS_BYTES_MAX: u64 = 64 << 20;

/// The time in ms that each move adds for its destination apart from the copy, with several moves
/// running at once.
const MOVE_OVERHEAD_MS: u64 = 150;

/// The maximum number of swaps that one plan makes per class. Later plans continue with the rest.
const SWAPS_MAX: usize = 32;

/// The maximum number of partitions that are compared for one move. Without a limit, the plan for a
/// few nodes would take quadratic time.
const CANDIDATES_MAX: usize = 256;

/// A step of the plan: the replacement of one replica, or a change of their number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The partition whose replicas change.
    pub partition: PartitionId,
    /// The nodes that lose their replicas.
    pub from: Vec<NodeId>,
    /// The nodes that gain a replica.
    pub to: Vec<NodeId>,
}

/// Returns the steps that remain after the moves in progress. The steps of one partition are
/// adjacent, and must be taken in order.
pub fn plan(map: &ClusterMap) -> Vec<PlannedMove> {
    let draft = PlanDraft::planned(map);
    (0..draft.planned.len()).flat_map(|partition| draft.steps(partition)).collect()
}

/// The moves in progress and in the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RemainingMoves {
    /// The number of moves.
    pub count: usize,
    /// The size of the replicas that they copy, in bytes.
    pub bytes: u64,
    /// The estimated time that the moves take at the rate limit, in seconds.
    pub seconds: u64,
    /// Whether no further move may start.
    pub is_paused: bool,
}

/// Returns the moves that remain, if there are any.
pub fn remaining(map: &ClusterMap) -> Option<RemainingMoves> {
    let moving = map.placement.iter().filter_map(|(id, one)| Some((id, one.moving.clone()?.to)));
    let planned = plan(map).into_iter().map(|step| (step.partition, step.to));
    let (mut count, mut bytes, mut busy_ms) = (0, 0_u64, BTreeMap::<NodeId, u64>::new());
    // A snapshot is written at the same rate before it is sent. Only the first write overlaps no
    // transfer.
    let mut longest_ms = 0;
    for (partition, to) in moving.chain(planned) {
        count += 1;
        let assignment = &map.placement.assignments[&partition];
        for to in to {
            let copy_ms = assignment.bytes.saturating_mul(1_000) / map.moves.rate;
            let busy_ms = busy_ms.entry(to).or_default();
            *busy_ms = busy_ms.saturating_add(copy_ms).saturating_add(MOVE_OVERHEAD_MS);
            bytes = bytes.saturating_add(assignment.bytes);
            longest_ms = longest_ms.max(copy_ms);
        }
    }
    (count > 0).then(|| RemainingMoves {
        count,
        bytes,
        // The nodes receive in parallel, so the busiest one determines the time.
        seconds: busy_ms
            .values()
            .max()
            .map_or(1, |ms| ms.saturating_add(longest_ms).div_ceil(1_000)),
        is_paused: map.moves.is_paused,
    })
}

/// Returns the map as it is after all moves and the whole plan.
pub fn complete(map: &ClusterMap) -> ClusterMap {
    let (draft, mut map) = (PlanDraft::planned(map), map.clone());
    for (id, nodes) in map.placement.partitions().zip(&draft.planned) {
        let nodes: Vec<NodeId> = nodes.iter().map(|node| draft.nodes[*node].id).collect();
        let each = (nodes.len() / map.schema.copies_of(id).count()).max(1);
        for (copy, replicas) in map.schema.copies_of(id).zip(nodes.chunks(each)) {
            let Some(assignment) = map.placement.assignments.get_mut(&copy) else { continue };
            let Assignment { bytes, evictable, load, .. } = *assignment;
            *assignment = Assignment {
                replicas: replicas.into(),
                bytes,
                evictable,
                load,
                ..Default::default()
            };
        }
    }
    choose_leaders(&mut map, true);
    map
}

/// Returns whether all replicas and preferred leaders are where the plan puts them.
pub fn is_complete(map: &ClusterMap) -> bool {
    let planned = complete(map).placement;
    map.placement
        .iter()
        .all(|(id, one)| one.moving.is_none() && one.replicas == planned.replicas(id))
}

/// Returns the bytes that each node can receive after the moves in progress before it needs relief,
/// or `None` if it already does.
pub fn headroom(map: &ClusterMap) -> BTreeMap<NodeId, Option<u64>> {
    PlanDraft::new(map).nodes.iter().map(|node| (node.id, node.headroom())).collect()
}

/// Returns the nodes that have no room for another replica of the mean size.
pub fn full_nodes(map: &ClusterMap) -> Vec<NodeId> {
    let nodes = PlanDraft::new(map).nodes;
    let bytes = nodes.iter().map(|node| node.charged).fold(0, u64::saturating_add);
    let mean = bytes / nodes.iter().map(|node| node.replicas as u64).sum::<u64>().max(1);
    let is_full =
        |node: &&NodeLoad| node.charged.saturating_add(mean) > node.percent(FILL_PERCENT_MAX);
    nodes.iter().filter(|node| node.may_hold).filter(is_full).map(|node| node.id).collect()
}

/// Returns whether it is worth moving `amount` of bytes or load between two nodes that differ by
/// `gap`. The heavier node has `partitions` partitions.
///
/// With a gap of 100 and 10 partitions, the amount must be from 5 to 75. Less than half of one
/// partition's share of the gap gains too little. More than 3/4 of the gap mostly reverses the
/// imbalance.
fn narrows(gap: u64, amount: u64, partitions: usize) -> bool {
    let least = gap / (2 * partitions as u64).max(4);
    (least.max(1)..=gap - gap / 4).contains(&amount)
}

/// A node and its planned load. The planner identifies it by its index.
struct NodeLoad<'a> {
    id: NodeId,
    member: &'a Member,
    /// The index of the node's zone. A node without a zone has one of its own.
    zone: usize,
    may_hold: bool,
    bytes: u64,
    /// The part of `bytes` that [counts](Member::charge) towards the capacity.
    charged: u64,
    /// The number of the node's replicas in all classes.
    replicas: usize,
    /// The node's partitions in the class that is being planned.
    partitions: BTreeSet<usize>,
    /// The size of those partitions.
    class_bytes: u64,
}

impl NodeLoad<'_> {
    /// Returns a share of the node's capacity, in bytes.
    fn percent(&self, percent: u64) -> u64 {
        self.member.bytes_max() / 100 * percent
    }

    fn headroom(&self) -> Option<u64> {
        self.percent(RELIEF_PERCENT).checked_sub(self.charged)
    }

    /// Returns the capacity for each of the node's replicas in the class, if it had `more` of them.
    fn capacity_per_replica(&self, more: usize) -> u64 {
        self.member.bytes_max() / (self.partitions.len() + more).max(1) as u64
    }

    fn add(&mut self, replica: &Assignment) {
        self.replicas += 1;
        self.bytes = self.bytes.saturating_add(replica.bytes);
        self.charged = self.charged.saturating_add(self.member.charge(replica));
    }

    fn remove(&mut self, replica: &Assignment) {
        self.replicas -= 1;
        self.bytes = self.bytes.saturating_sub(replica.bytes);
        self.charged = self.charged.saturating_sub(self.member.charge(replica));
    }
}

/// A placement that is being planned.
struct PlanDraft<'a> {
    map: &'a ClusterMap,
    /// The partitions in order of id. The planner identifies a partition by its index here.
    partitions: Vec<(PartitionId, &'a Assignment)>,
    nodes: Vec<NodeLoad<'a>>,
    /// The number of zones. A dead node's zone counts, because the node may return.
    zones: usize,
    /// The nodes of each partition after the moves in progress, and in the plan.
    current: Vec<Vec<usize>>,
    planned: Vec<Vec<usize>>,
    /// The partitions that cannot get all of their replicas yet.
    incomplete: BTreeSet<usize>,
}

impl PlanDraft<'_> {
    fn planned(map: &ClusterMap) -> PlanDraft<'_> {
        let mut draft = PlanDraft::new(map);

        let holders = draft.nodes.iter().filter(|node| node.may_hold).count();
        for (index, class) in map.classes.iter().enumerate().filter(|(_, class)| class.replicas > 0)
        {
            let replicas = match map.schema.class(index).map(|class| class.mode) {
                Some(TableMode::Eventual { copy: 1.. }) => continue,
                Some(TableMode::Eventual { .. }) => None,
                _ if map.schema.ids_of(index).any(|id| map.is_used(id)) => {
                    Some(class.replicas.into())
                }
                // A class without tables must not keep a node from leaving.
                _ => Some(usize::from(class.replicas).min(holders.saturating_sub(1) | 1)),
            };
            draft.plan_class(index, replicas);
        }
        draft
    }

    fn new(map: &ClusterMap) -> PlanDraft<'_> {
        let members: Vec<&Member> = map.members.values().collect();
        let holder = |index: usize| {
            let member = members[index];
            let zone = &member.node.zone;
            let first = members.iter().position(|other| zone.is_some() && other.node.zone == *zone);
            NodeLoad {
                id: member.node.id,
                member,
                zone: first.unwrap_or(index),
                may_hold: member.may_hold(),
                bytes: 0,
                charged: 0,
                replicas: 0,
                partitions: BTreeSet::new(),
                class_bytes: 0,
            }
        };
        let mut nodes: Vec<NodeLoad> = (0..members.len()).map(holder).collect();
        let zones_without = |state: MemberState| {
            let counted = nodes.iter().filter(|node| node.member.state != state);
            counted.map(|node| node.zone).collect::<BTreeSet<_>>().len()
        };
        // A leaving zone counts while a joining one can replace it, so its replicas wait for that.
        let zones = zones_without(MemberState::Joining).min(zones_without(MemberState::Leaving));
        let mut current = vec![Vec::new(); map.placement.len()];
        let partitions: Vec<_> = map.placement.iter().collect();
        for (id, assignment) in map.placement.iter() {
            let index = |id| nodes.binary_search_by_key(&id, |node| node.id).ok();
            let held: Vec<usize> =
                assignment.replicas_after_move().into_iter().filter_map(index).collect();
            held.iter().for_each(|node| nodes[*node].add(assignment));
            let first = map.schema.copies_of(id).next().unwrap_or(id);
            current[partitions.partition_point(|(other, _)| *other < first)].extend(held);
        }
        PlanDraft {
            map,
            partitions,
            nodes,
            zones,
            planned: current.clone(),
            current,
            incomplete: BTreeSet::new(),
        }
    }

    /// Plans one class. `replicas` is `None` if their number is fixed.
    fn plan_class(&mut self, range: usize, replicas: Option<usize>) {
        let map = self.map;
        let is_in_class = |at: &usize| map.schema.range_of(self.partitions[*at].0) == range;
        let partitions: Vec<usize> = (0..self.partitions.len()).filter(is_in_class).collect();
        for node in &mut self.nodes {
            (node.partitions, node.class_bytes) = (BTreeSet::new(), 0);
        }
        for partition in partitions.clone() {
            let bytes = self.bytes(partition);
            for node in &self.planned[partition] {
                let node = &mut self.nodes[*node];
                node.partitions.insert(partition);
                node.class_bytes = node.class_bytes.saturating_add(bytes);
            }
        }
        let mut is_changing = false;
        for partition in partitions {
            let id = self.partitions[partition].0;
            let change = map.repartition_of(id).filter(|one| one.phase != SplitPhase::Settle);
            if let Some(change) = change {
                self.gather(partition, &change.nodes);
                is_changing = true;
            }
            let own = map.catalog_replicas(id).map(usize::from);
            own.or(replicas).into_iter().for_each(|replicas| self.resize(partition, replicas));
            // A repair would undo the gathering, which is cancelled if it loses a node.
            if change.is_none() && !self.awaits_joining_node(partition) {
                self.repair(partition);
            }
            // A partition without keys needs its replicas, but does not count for the balance.
            if !map.schema.is_in(id, Stage::Serving) {
                self.planned[partition]
                    .iter()
                    .for_each(|node| _ = self.nodes[*node].partitions.remove(&partition));
            }
        }
        if is_changing {
            return;
        }
        (0..self.nodes.len()).for_each(|node| self.relieve(node));
        while self.balance() {}
        for _ in 0..SWAPS_MAX {
            let Some((heavy, light, large, small)) = self.best_swap() else { break };
            self.change(large, Some(heavy), Some(light));
            small.into_iter().for_each(|small| self.change(small, Some(light), Some(heavy)));
        }
    }

    /// Places a partition on the nodes on which it will split or merge.
    fn gather(&mut self, partition: usize, nodes: &[NodeId]) {
        for to in 0..self.nodes.len() {
            let planned = &self.planned[partition];
            let from = planned.iter().copied().find(|from| !nodes.contains(&self.nodes[*from].id));
            if from.is_some() && nodes.contains(&self.nodes[to].id) && !planned.contains(&to) {
                self.change(partition, from, Some(to));
            }
        }
    }

    /// Adds or removes replicas. It adds them in pairs, because an even number tolerates no more
    /// failures than the odd number below it.
    fn resize(&mut self, partition: usize, replicas: usize) {
        while self.planned[partition].len() > replicas {
            self.change(partition, self.worst_replica(partition), None);
        }
        let mut added = None;
        while self.planned[partition].len() < replicas
            && let Some(to) = self.best_destination(partition, None, replicas)
        {
            self.change(partition, None, Some(to));
            added = Some(to);
        }
        if self.planned[partition].len().is_multiple_of(2) {
            self.change(partition, added, None);
        }
        if self.planned[partition].len() < replicas {
            self.incomplete.insert(partition);
        }
    }

    /// Returns whether a partition should stay in place until it can get its missing replicas. Even
    /// a full or leaving node is a safer place than a single new one.
    fn awaits_joining_node(&self, partition: usize) -> bool {
        self.incomplete.contains(&partition)
            && self.map.nodes_in(MemberState::Joining).next().is_some()
            && !self.planned[partition].iter().any(|node| self.nodes[*node].member.is_dead)
    }

    fn repair(&mut self, partition: usize) {
        let replicas = self.planned[partition].len();
        let is_misplaced = |draft: &PlanDraft<'_>, node: usize| {
            !draft.nodes[node].may_hold
                || draft.in_zone(&draft.planned[partition], node) > draft.zone_max(replicas)
        };
        let mut nodes = self.planned[partition].clone();
        nodes.sort_by_key(|node| (self.nodes[*node].may_hold, Reverse(self.load(*node))));
        for from in nodes {
            if is_misplaced(self, from)
                && let Some(to) = self.best_destination(partition, Some(from), replicas)
            {
                self.change(partition, Some(from), Some(to));
            }
        }
    }

    /// Moves replicas off a node while it is almost full, the smallest first. Replicas below the
    /// node's mean size stay, because they would free little space.
    fn relieve(&mut self, from: usize) {
        while let node = &self.nodes[from]
            && node.headroom().is_none()
        {
            let mean = node.charged / node.replicas.max(1) as u64;
            let large =
                node.partitions.iter().copied().filter(|one| self.charge(*one, from) >= mean);
            let large = large.filter(|one| !self.awaits_joining_node(*one));
            let moves = large.filter_map(|partition| {
                let replicas = self.planned[partition].len();
                Some((partition, self.best_destination(partition, Some(from), replicas)?))
            });
            let Some((partition, to)) = moves.min_by_key(|(one, _)| self.charge(*one, from)) else {
                return;
            };
            self.change(partition, Some(from), Some(to));
        }
    }

    /// Moves replicas to less loaded nodes until no untried pair of nodes remains. Returns whether
    /// any replica has moved.
    fn balance(&mut self) -> bool {
        let count = self.nodes.len();
        let mut order: Vec<usize> = (0..count).filter(|node| self.nodes[*node].may_hold).collect();
        let (mut is_exhausted, mut has_moved) = (vec![false; count * count], false);
        'sorted: loop {
            order.sort_by_key(|node| self.load(*node));
            for &to in &order {
                let least = self.nodes[to].partitions.len() + 2;
                for &from in order.iter().rev() {
                    if self.nodes[from].partitions.len() < least {
                        break;
                    }
                    if !is_exhausted[from * count + to]
                        && let Some(partition) = self.best_partition(from, to)
                    {
                        self.change(partition, Some(from), Some(to));
                        has_moved = true;
                        continue 'sorted;
                    }
                    is_exhausted[from * count + to] = true;
                }
            }
            return has_moved;
        }
    }

    /// Returns a heavier and a lighter node, one of them far from the mean size, and the partitions
    /// that they should exchange. The lighter node gives none if it has fewer.
    fn best_swap(&self) -> Option<(usize, usize, usize, Option<usize>)> {
        let mut order: Vec<usize> =
            (0..self.nodes.len()).filter(|node| self.nodes[*node].may_hold).collect();
        order.sort_by_key(|node| self.nodes[*node].bytes);
        let total = order.iter().map(|node| self.nodes[*node].bytes).fold(0, u64::saturating_add);
        let (lightest, heaviest, mean) =
            (*order.first()?, *order.last()?, total / order.len() as u64);
        let is_outlier =
            |node: usize| self.nodes[node].bytes.abs_diff(mean) > (mean / 10).max(EXCESS_BYTES_MAX);
        let relieving =
            order.iter().map(|light| (heaviest, *light)).filter(|_| is_outlier(heaviest));
        let filling =
            order.iter().rev().map(|heavy| (*heavy, lightest)).filter(|_| is_outlier(lightest));
        relieving.chain(filling).find_map(|(heavy, light)| {
            let gap = self.nodes[heavy].bytes - self.nodes[light].bytes;
            let has_fewer = self.load(light).0 < self.load(heavy).0;
            let smalls = self.movable(light, heavy).map(Some).chain(has_fewer.then_some(None));
            let smalls: Vec<Option<usize>> = smalls.collect();
            let amount = |large, small: Option<usize>| {
                self.bytes(large).saturating_sub(small.map_or(0, |small| self.bytes(small)))
            };
            let pairs = self
                .movable(heavy, light)
                .flat_map(|large| smalls.iter().map(move |small| (large, *small)));
            let (large, small) = pairs
                .filter(|(large, small)| {
                    narrows(gap, amount(*large, *small), self.nodes[heavy].replicas)
                })
                .min_by_key(|(large, small)| amount(*large, *small).abs_diff(gap / 2))?;
            Some((heavy, light, large, small))
        })
    }

    fn bytes(&self, partition: usize) -> u64 {
        self.partitions[partition].1.bytes
    }

    fn charge(&self, partition: usize, node: usize) -> u64 {
        self.nodes[node].member.charge(self.partitions[partition].1)
    }

    /// Returns whether a node can take a replica without evicting keys.
    fn has_room(&self, partition: usize, node: usize) -> bool {
        let node = &self.nodes[node];
        node.bytes.saturating_add(self.bytes(partition)) <= node.percent(FILL_PERCENT_MAX)
    }

    /// Returns the partitions of the class that may move between two nodes for the sake of balance.
    /// The destination evicts keys for them only while it has fewer replicas in proportion to its
    /// capacity.
    fn movable(&self, from: usize, to: usize) -> impl Iterator<Item = usize> {
        let may_evict =
            self.nodes[to].capacity_per_replica(1) >= self.nodes[from].capacity_per_replica(0);
        let fits = move |partition: &usize| {
            !self.incomplete.contains(partition)
                && self.accepts(*partition, Some(from), to, self.planned[*partition].len())
                && (may_evict || self.has_room(*partition, to))
        };
        self.nodes[from].partitions.iter().copied().filter(fits)
    }

    /// Returns the key by which nodes are ordered, from the least loaded one.
    fn load(&self, node: usize) -> (usize, usize, usize) {
        (self.nodes[node].partitions.len(), self.nodes[node].replicas, node)
    }

    /// Returns the most replicas of a partition that one zone may hold. With three zones, that is
    /// less than a quorum.
    fn zone_max(&self, replicas: usize) -> usize {
        match self.zones {
            0..3 => replicas.div_ceil(self.zones.max(1)),
            _ => (replicas / 2).max(1),
        }
    }

    /// Returns the number of `replicas` in the zone of `node`.
    fn in_zone(&self, replicas: &[usize], node: usize) -> usize {
        replicas.iter().filter(|other| self.nodes[**other].zone == self.nodes[node].zone).count()
    }

    /// Returns whether node `to` can take a replica in place of `from`, in a partition that will
    /// have `replicas` of them.
    fn accepts(&self, partition: usize, from: Option<usize>, to: usize, replicas: usize) -> bool {
        let (node, planned) = (&self.nodes[to], &self.planned[partition]);
        let leaves_zone = from.is_some_and(|from| self.nodes[from].zone == node.zone);
        node.may_hold
            && !node.member.is_unreachable
            && self.is_linked(partition, from, to)
            && !planned.contains(&to)
            && self.in_zone(planned, to) - usize::from(leaves_zone) < self.zone_max(replicas)
            && node.charged.saturating_add(self.charge(partition, to))
                <= node.percent(FILL_PERCENT_MAX)
    }

    /// Returns whether node `to` has links to the partition's leader, and to the replicas that
    /// stay.
    fn is_linked(&self, partition: usize, from: Option<usize>, to: usize) -> bool {
        let unlinked = &self.nodes[to].member.unlinked;
        let leader = match &self.partitions[partition].1.replicas[..] {
            [leader, _, ..] => Some(*leader),
            _ => from.map(|from| self.nodes[from].id),
        };
        let staying = self.planned[partition].iter().filter(|node| Some(**node) != from);
        let mut partners = staying.map(|node| self.nodes[*node].id).chain(leader);
        unlinked.is_empty() || !partners.any(|node| unlinked.contains(&node))
    }

    fn best_destination(
        &self,
        partition: usize,
        from: Option<usize>,
        replicas: usize,
    ) -> Option<usize> {
        let nodes = (0..self.nodes.len()).filter(|to| self.accepts(partition, from, *to, replicas));
        // If all nodes must evict keys, the one with the most capacity per replica loses the
        // fewest.
        let shortage = |node: usize| {
            (!self.has_room(partition, node))
                .then(|| Reverse(self.nodes[node].capacity_per_replica(1)))
        };
        nodes.min_by_key(|node| (shortage(*node), self.load(*node)))
    }

    /// Returns the partition that is cheapest to move between two nodes. The criteria are, in
    /// order:
    ///
    /// 1. The fewest additional copies. Redirecting a copy that is only planned costs nothing.
    /// 2. The fewest other moves of the partition, because its moves cannot run in parallel.
    /// 3. The size that best evens out the two nodes' bytes in this storage class.
    fn best_partition(&self, from: usize, to: usize) -> Option<usize> {
        let (source, destination) = (&self.nodes[from], &self.nodes[to]);
        let surplus = source.partitions.len().saturating_sub(destination.partitions.len()).max(1);
        let ideal = source.class_bytes.saturating_sub(destination.class_bytes) / surplus as u64;
        let cost = |partition: &usize| {
            let (current, planned) = (&self.current[*partition], &self.planned[*partition]);
            let copies = usize::from(current.contains(&from)) + usize::from(!current.contains(&to));
            let changes = planned.iter().filter(|node| !current.contains(node)).count();
            let is_moving = self.partitions[*partition].1.moving.is_some();
            (copies, changes + usize::from(is_moving), self.bytes(*partition).abs_diff(ideal))
        };
        self.movable(from, to).take(CANDIDATES_MAX).min_by_key(cost)
    }

    fn worst_replica(&self, partition: usize) -> Option<usize> {
        let planned = &self.planned[partition];
        let rank = |node: &usize| {
            let NodeLoad { may_hold, member, .. } = self.nodes[*node];
            (!may_hold, self.in_zone(planned, *node), member.is_unreachable, self.load(*node))
        };
        planned.iter().copied().max_by_key(rank)
    }

    fn change(&mut self, partition: usize, from: Option<usize>, to: Option<usize>) {
        let assignment = self.partitions[partition].1;
        let planned = &mut self.planned[partition];
        let position = planned.iter().position(|node| Some(*node) == from);
        let range = position.map_or(planned.len()..planned.len(), |at| at..at + 1);
        planned.splice(range, to);
        if let Some(node) = from.map(|from| &mut self.nodes[from]) {
            node.partitions.remove(&partition);
            node.class_bytes = node.class_bytes.saturating_sub(assignment.bytes);
            node.remove(assignment);
        }
        if let Some(node) = to.map(|to| &mut self.nodes[to]) {
            node.partitions.insert(partition);
            node.class_bytes = node.class_bytes.saturating_add(assignment.bytes);
            node.add(assignment);
        }
    }

    /// Returns the steps from a partition's current replicas to its planned ones.
    ///
    /// A change of the number of replicas is one step, because a number in between can be weaker.
    /// In three zones, three or five replicas survive the loss of any zone. Four do not, because
    /// one zone holds two of them.
    ///
    /// If the number stays the same, each step replaces one replica, starting with the dead ones.
    /// It picks the planned node whose zone has the fewest replicas, so that no step crowds a zone.
    fn steps(&self, partition: usize) -> Vec<PlannedMove> {
        let (mut current, planned) = (self.current[partition].clone(), &self.planned[partition]);
        let id = self.partitions[partition].0;
        let missing = |nodes: &[usize], others: &[usize]| -> Vec<usize> {
            nodes.iter().copied().filter(|node| !others.contains(node)).collect()
        };
        let step = |partition, from: &[usize], to: &[usize]| {
            let ids = |nodes: &[usize]| nodes.iter().map(|node| self.nodes[*node].id).collect();
            PlannedMove { partition, from: ids(from), to: ids(to) }
        };
        if current.len() != planned.len() {
            return vec![step(id, &missing(&current, planned), &missing(planned, &current))];
        }
        let mut steps = Vec::new();
        loop {
            let rank =
                |node: &usize| (self.nodes[*node].member.is_dead, self.in_zone(&current, *node));
            let from = missing(&current, planned).into_iter().max_by_key(rank);
            current.retain(|node| Some(*node) != from);
            let arriving = missing(planned, &current).into_iter();
            let to = arriving.min_by_key(|node| self.in_zone(&current, *node));
            let Some((from, to)) = from.zip(to) else { return steps };
            current.push(to);
            let position = self.current[partition].iter().position(|node| *node == from);
            let copy = position.and_then(|at| self.map.schema.copies_of(id).nth(at));
            steps.push(step(copy.unwrap_or(id), &[from], &[to]));
        }
    }
}
