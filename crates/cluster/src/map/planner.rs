//! The planner: a pure function from the cluster map to the placement that it should have.
//!
//! The plan starts from the current placement, including the moves in progress, and changes as
//! little as possible. It treats each storage class separately:
//!
//! 1. **Repair.** Replace the replicas on leaving and dead nodes, and the replicas that put too many
//!    into one zone. Add or remove replicas until each partition has its class's number.
//! 2. **Balance.** Move replicas from the node with the most to the node with the fewest, while
//!    their counts differ by at least two.
//!
//! Each balancing step reduces the sum of the squared counts, so the plan cannot oscillate. A
//! replica without a valid destination stays where it is.

use super::{ClusterMap, Member, MemberState};
use crate::placement::Assignment;
use quorate_base::ids::{NodeId, PartitionId};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// The share of a node's memory limit that the planner may fill, in percent.
const FILL_PERCENT_MAX: u64 = 90;

/// A change of one replica that the plan needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The partition whose replicas change.
    pub partition: PartitionId,
    /// The node that loses its replica.
    pub from: Option<NodeId>,
    /// The node that gains a replica.
    pub to: Option<NodeId>,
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
    /// The time that the copies take at the rate limit, in seconds.
    pub seconds: u64,
    /// Whether no further move may start.
    pub is_paused: bool,
}

/// Returns the moves that remain, if there are any.
pub fn remaining(map: &ClusterMap) -> Option<RemainingMoves> {
    let moving = map.placement.iter().filter_map(|(id, one)| Some((id, one.moving?.to)));
    let planned = plan(map).into_iter().map(|step| (step.partition, step.to));
    let (mut count, mut incoming) = (0, BTreeMap::<NodeId, u64>::new());
    for (partition, to) in moving.chain(planned) {
        count += 1;
        if let Some((to, assignment)) = to.zip(map.placement.assignment(partition)) {
            let bytes = incoming.entry(to).or_default();
            *bytes = bytes.saturating_add(assignment.bytes);
        }
    }
    (count > 0).then(|| RemainingMoves {
        count,
        bytes: incoming.values().copied().fold(0, u64::saturating_add),
        // The nodes receive in parallel, so the one with the most data determines the time.
        seconds: incoming.values().max().map_or(0, |bytes| bytes.div_ceil(map.moves.rate)).max(1),
        is_paused: map.moves.is_paused,
    })
}

/// Returns the map as it is after all moves and the whole plan.
pub fn complete(map: &ClusterMap) -> ClusterMap {
    let (draft, mut map) = (PlanDraft::planned(map), map.clone());
    for (assignment, nodes) in map.placement.assignments.iter_mut().zip(&draft.planned) {
        let replicas = nodes.iter().map(|node| draft.nodes[*node].id).collect();
        *assignment = Assignment { replicas, bytes: assignment.bytes, ..Assignment::default() };
    }
    choose_leaders(&mut map, true);
    map
}

/// A node and its planned load. The planner identifies it by its index.
struct NodeLoad {
    id: NodeId,
    /// The index of the node's zone. A node without a zone has one of its own.
    zone: usize,
    may_hold: bool,
    bytes_max: u64,
    bytes: u64,
    /// The number of the node's replicas in all classes.
    replicas: usize,
    /// The node's partitions in the class that is being planned.
    partitions: BTreeSet<usize>,
}

/// A placement that is being planned.
struct PlanDraft<'a> {
    map: &'a ClusterMap,
    nodes: Vec<NodeLoad>,
    /// The number of zones. A dead node's zone counts, because the node may return.
    zones: usize,
    /// The nodes of each partition after the moves in progress, and in the plan.
    current: Vec<Vec<usize>>,
    planned: Vec<Vec<usize>>,
}

impl PlanDraft<'_> {
    fn planned(map: &ClusterMap) -> PlanDraft<'_> {
        let mut draft = PlanDraft::new(map);
        let count = map.partitions_per_class();
        for (index, class) in map.classes.iter().enumerate().filter(|(_, class)| class.is_movable) {
            draft.plan_class(index * count..(index + 1) * count, class.replicas.into());
        }
        draft
    }

    fn new(map: &ClusterMap) -> PlanDraft<'_> {
        let members: Vec<&Member> = map.members.values().collect();
        let holder = |(index, member): (usize, &&Member)| {
            let zone = &member.node.zone;
            let first = members.iter().position(|other| zone.is_some() && other.node.zone == *zone);
            NodeLoad {
                id: member.node.id,
                zone: first.unwrap_or(index),
                may_hold: member.may_hold(),
                bytes_max: match member.capacity {
                    0 => u64::MAX,
                    capacity => capacity / 100 * FILL_PERCENT_MAX,
                },
                bytes: 0,
                replicas: 0,
                partitions: BTreeSet::new(),
            }
        };
        let mut nodes: Vec<NodeLoad> = members.iter().enumerate().map(holder).collect();
        let stays =
            |member: &Member| matches!(member.state, MemberState::Active | MemberState::Drained);
        let staying = nodes.iter().zip(&members).filter(|(_, member)| stays(member));
        let zones = staying.map(|(node, _)| node.zone).collect::<BTreeSet<_>>().len();
        let mut current = Vec::new();
        for assignment in &map.placement.assignments {
            let index = |id| nodes.binary_search_by_key(&id, |node| node.id).ok();
            let held: Vec<usize> =
                assignment.replicas_after_move().into_iter().filter_map(index).collect();
            for node in &held {
                nodes[*node].replicas += 1;
                nodes[*node].bytes = nodes[*node].bytes.saturating_add(assignment.bytes);
            }
            current.push(held);
        }
        PlanDraft { map, nodes, zones, planned: current.clone(), current }
    }

    fn plan_class(&mut self, partitions: Range<usize>, replicas: usize) {
        self.nodes.iter_mut().for_each(|node| node.partitions.clear());
        for partition in partitions.clone() {
            for node in &self.planned[partition] {
                self.nodes[*node].partitions.insert(partition);
            }
        }
        for partition in partitions {
            self.resize(partition, replicas);
            self.repair(partition);
        }
        while self.balance() {}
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
        let bytes = self.map.placement.assignments[partition].bytes;
        node.may_hold
            && !planned.contains(&to)
            && self.in_zone(planned, to) - usize::from(leaves_zone) < self.zone_max(replicas)
            && node.bytes.saturating_add(bytes) <= node.bytes_max
    }

    fn best_destination(
        &self,
        partition: usize,
        from: Option<usize>,
        replicas: usize,
    ) -> Option<usize> {
        let nodes = (0..self.nodes.len()).filter(|to| self.accepts(partition, from, *to, replicas));
        nodes.min_by_key(|node| self.load(*node))
    }

    /// Returns the partition that is cheapest to move between two nodes. Redirecting a planned copy
    /// costs nothing. Otherwise the partition with the fewest changes wins, so that moves can run
    /// in parallel.
    fn best_partition(&self, from: usize, to: usize) -> Option<usize> {
        let cost = |partition: &usize| {
            let (current, planned) = (&self.current[*partition], &self.planned[*partition]);
            let copies = usize::from(current.contains(&from)) + usize::from(!current.contains(&to));
            let changes = planned.iter().filter(|node| !current.contains(node)).count();
            let is_moving = self.map.placement.assignments[*partition].moving.is_some();
            (copies, changes + usize::from(is_moving))
        };
        let fits = |partition: &usize| {
            self.accepts(*partition, Some(from), to, self.planned[*partition].len())
        };
        self.nodes[from].partitions.iter().copied().filter(fits).min_by_key(cost)
    }

    fn worst_replica(&self, partition: usize) -> Option<usize> {
        let planned = &self.planned[partition];
        let rank = |node: &usize| {
            (!self.nodes[*node].may_hold, self.in_zone(planned, *node), self.load(*node))
        };
        planned.iter().copied().max_by_key(rank)
    }

    fn change(&mut self, partition: usize, from: Option<usize>, to: Option<usize>) {
        let bytes = self.map.placement.assignments[partition].bytes;
        let planned = &mut self.planned[partition];
        let position = planned.iter().position(|node| Some(*node) == from);
        let range = position.map_or(planned.len()..planned.len(), |at| at..at + 1);
        planned.splice(range, to);
        if let Some(node) = from.map(|from| &mut self.nodes[from]) {
            node.partitions.remove(&partition);
            (node.replicas, node.bytes) = (node.replicas - 1, node.bytes.saturating_sub(bytes));
        }
        if let Some(node) = to.map(|to| &mut self.nodes[to]) {
            node.partitions.insert(partition);
            (node.replicas, node.bytes) = (node.replicas + 1, node.bytes.saturating_add(bytes));
        }
    }

    /// Returns the steps from a partition's current replicas to its planned ones. A dead replica is
    /// replaced first. A replica stays in its zone if it can, so that no step crowds a zone.
    fn steps(&self, partition: usize) -> Vec<PlannedMove> {
        let (mut current, planned) = (self.current[partition].clone(), &self.planned[partition]);
        let mut steps = Vec::new();
        loop {
            let leaving = current.iter().copied().filter(|node| !planned.contains(node));
            let is_dead = |node: &usize| self.map.members[&self.nodes[*node].id].is_dead;
            let from = leaving.max_by_key(|node| (is_dead(node), self.in_zone(&current, *node)));
            current.retain(|node| Some(*node) != from);
            let arriving = planned.iter().copied().filter(|node| !current.contains(node));
            let to = arriving.min_by_key(|node| self.in_zone(&current, *node));
            if (from, to) == (None, None) {
                return steps;
            }
            current.extend(to);
            let [from, to] = [from, to].map(|node| node.map(|node| self.nodes[node].id));
            steps.push(PlannedMove { partition: PartitionId(partition as u16), from, to });
        }
    }
}

/// Replaces the preferred leaders that are drained or dead. If `is_balancing`, also evens out the
/// number of preferred leaders per node in each class.
pub fn choose_leaders(map: &mut ClusterMap, is_balancing: bool) {
    let count = map.partitions_per_class();
    let leads = |member: &&Member| member.state == MemberState::Active && !member.is_dead;
    let eligible: Vec<NodeId> = map.members.values().filter(leads).map(|one| one.node.id).collect();
    for (class, assignments) in map.classes.iter().zip(map.placement.assignments.chunks_mut(count))
    {
        if !class.is_movable {
            continue;
        }
        let led = eligible.iter().map(|node| (*node, BTreeSet::new())).collect();
        let mut leaders = Leaders { assignments, led };
        leaders.replace_ineligible();
        while is_balancing && leaders.shift() {}
    }
}

/// The preferred leaders of one storage class.
struct Leaders<'a> {
    assignments: &'a mut [Assignment],
    /// The partitions that prefer each eligible node, as indexes into `assignments`.
    led: BTreeMap<NodeId, BTreeSet<usize>>,
}

impl Leaders<'_> {
    fn replace_ineligible(&mut self) {
        let mut orphans = Vec::new();
        for (partition, assignment) in self.assignments.iter().enumerate() {
            match self.led.get_mut(&assignment.replicas[0]) {
                Some(led) => drop(led.insert(partition)),
                None => orphans.push(partition),
            }
        }
        for partition in orphans {
            let replicas = self.assignments[partition].replicas.iter();
            let counts = replicas.filter_map(|node| Some((self.led.get(node)?.len(), *node)));
            if let Some((_, node)) = counts.min() {
                self.prefer(partition, node);
            }
        }
    }

    /// Takes one leader from a busy node, and gives one to a node that has at least two fewer. The
    /// two may share no partition, so a breadth-first search finds a chain of nodes between them.
    /// Returns false if there is no such chain.
    fn shift(&mut self) -> bool {
        let mut sources: Vec<NodeId> = self.led.keys().copied().collect();
        sources.sort_by_key(|node| Reverse(self.led[node].len()));
        // For each visited node, the partition through which the search reached it.
        let mut reached: BTreeMap<NodeId, Option<usize>> = BTreeMap::new();
        for source in sources {
            if reached.contains_key(&source) {
                continue;
            }
            reached.insert(source, None);
            let mut queue = VecDeque::from([source]);
            while let Some(node) = queue.pop_front() {
                for &partition in &self.led[&node] {
                    for &next in &self.assignments[partition].replicas {
                        let Some(led) =
                            self.led.get(&next).filter(|_| !reached.contains_key(&next))
                        else {
                            continue;
                        };
                        reached.insert(next, Some(partition));
                        if led.len() + 2 <= self.led[&source].len() {
                            self.pass_along(next, &reached);
                            return true;
                        }
                        queue.push_back(next);
                    }
                }
            }
        }
        false
    }

    /// Makes each node of the chain that ends at `last` lead the partition that reached it.
    fn pass_along(&mut self, mut last: NodeId, reached: &BTreeMap<NodeId, Option<usize>>) {
        while let Some(partition) = reached[&last] {
            let previous = self.assignments[partition].replicas[0];
            self.prefer(partition, last);
            last = previous;
        }
    }

    fn prefer(&mut self, partition: usize, node: NodeId) {
        let replicas = &mut self.assignments[partition].replicas;
        self.led.entry(replicas[0]).and_modify(|led| _ = led.remove(&partition));
        self.led.entry(node).and_modify(|led| _ = led.insert(partition));
        replicas.sort_by_key(|other| *other != node);
    }
}
