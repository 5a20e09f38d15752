//! The choice of each partition's preferred leader: first by count, and then by load.

use super::narrows;
use crate::map::{ClusterMap, Member, MemberState};
use crate::placement::Assignment;
use quorate_base::class::TableMode;
use quorate_base::ids::NodeId;
use quorate_base::schema::Stage;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The amount by which a node may exceed the mean load: a quarter of it, and this many operations
/// per second.
const EXCESS_LOAD_MAX: u64 = 1_000;

/// Replaces the preferred leaders that are drained or dead. If `is_balancing`, also evens out the
/// number and the load of the preferred leaders per node in each class.
pub fn choose_leaders(map: &mut ClusterMap, is_balancing: bool) {
    let leads = |member: &&Member| member.state == MemberState::Active && !member.is_dead;
    let eligible: Vec<NodeId> = map.members.values().filter(leads).map(|one| one.node.id).collect();
    // The busiest partition follows its clients, and a partition without keys has no work to
    // balance.
    let mut classes: BTreeMap<_, Vec<&mut Assignment>> = BTreeMap::new();
    for (&id, assignment) in &mut map.placement.assignments {
        let is_alone = map.busiest == Some(id) || !map.schema.is_in(id, Stage::Serving);
        classes
            .entry((map.schema.range_of(id), is_alone.then_some(id)))
            .or_default()
            .push(assignment);
    }
    for ((range, _), assignments) in classes {
        let led = eligible.iter().map(|node| (*node, BTreeSet::new())).collect();
        let mut leaders = Leaders { assignments, led };
        leaders.replace_ineligible();
        while is_balancing && leaders.shift() {}
        // A cache with failover would lose the keys of its busiest partitions.
        let keeps_keys =
            map.schema.class(range).is_some_and(|class| class.mode == TableMode::Strong);
        while is_balancing && keeps_keys && leaders.swap().is_some() {}
    }
}

/// The preferred leaders of one storage class.
struct Leaders<'a> {
    assignments: Vec<&'a mut Assignment>,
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

    /// Lets the busiest node exchange a busy partition for a quiet one, if its load is far above
    /// the mean. Returns `None` if no exchange is needed or helps.
    fn swap(&mut self) -> Option<()> {
        let load = |partition: usize| self.assignments[partition].load;
        let total =
            |led: &BTreeSet<usize>| led.iter().copied().map(load).fold(0, u64::saturating_add);
        let loads: BTreeMap<NodeId, u64> =
            self.led.iter().map(|(node, led)| (*node, total(led))).collect();
        let (&hot, &most) = loads.iter().max_by_key(|(_, load)| **load)?;
        let mean = loads.values().copied().fold(0, u64::saturating_add) / loads.len() as u64;
        if most - mean <= mean / 4 + EXCESS_LOAD_MAX {
            return None;
        }
        let (busy, cool, quiet) = self.led[&hot].iter().find_map(|&busy| {
            self.assignments[busy].replicas.iter().find_map(|&cool| {
                let gap = most - loads.get(&cool)?;
                let quiet = self.led[&cool].iter().copied().find(|&quiet| {
                    self.assignments[quiet].replicas.contains(&hot)
                        && narrows(
                            gap,
                            load(busy).saturating_sub(load(quiet)),
                            self.led[&hot].len(),
                        )
                });
                Some((busy, cool, quiet?))
            })
        })?;
        self.prefer(busy, cool);
        self.prefer(quiet, hot);
        Some(())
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
