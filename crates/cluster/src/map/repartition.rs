//! The steps of a split or merge of partitions. Both replace *parents* with *children* that cover
//! the same slots. Each node builds the children from its own replicas of the parents.
//!
//! A parent and its child must never both accept writes for a slot. The parent is therefore
//! *sealed*, which ends its writes for good, before the child serves. For example, partitions 1 and
//! 2 merge into partition 3:
//!
//! 1. `Gather`: partitions 1 and 2 move to the same nodes, and all their replicas catch up.
//! 2. `Seal`: each of these nodes creates an empty replica of partition 3. One transaction seals
//!    both parents, and each node passes their keys to the child. The phase ends when the parents
//!    have logged the seal, or its cancellation.
//! 3. `Settle`: partition 3 serves. The phase ends when each of its replicas has a snapshot. Until
//!    then, a restart rebuilds the replica from the parents' files.
//!
//! The seal locks whole partitions, as `FLUSHALL` does. The commit protocol therefore waits for the
//! transactions in progress, and seals all parents or none. A sealed parent keeps its Raft group
//! until no other partition can ask about its transactions. `docs/internals/splits.md` follows a
//! split step by step.

use super::pending_split::{Repartition, SplitPhase};
use super::reports::PollReport;
use super::{ClusterMap, planner};
use crate::placement::Assignment;
use quorate_base::class::Class;
use quorate_base::error::Declined;
use quorate_base::ids::{NodeId, PartitionId, ReplicaId};
use quorate_base::schema::{PARTITIONS_MAX, Stage};
use quorate_base::slots::{SlotRange, SlotRanges};
use std::collections::{BTreeMap, BTreeSet};

/// The most splits and merges that run at once.
const CONCURRENT_MAX: usize = 16;

/// The most parents or children of one split or merge.
pub(super) const PARTS_MAX: usize = 64;

/// The time in ms in which the nodes must create the children. The attempt is cancelled otherwise.
const CREATE_MS_MAX: u64 = 10_000;

/// The time in ms without new automatic attempts after a cancelled one, which may have delayed
/// clients.
const RETRY_AFTER_MS: u64 = 10_000;

/// The transactions that end the phase `Seal`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealOrder {
    /// The partitions to seal.
    pub parents: Vec<PartitionId>,
    /// See [`Repartition::attempt`].
    pub attempt: u64,
    /// Whether to try the seal. In either case, a cancellation follows, and its result is the
    /// outcome.
    pub should_seal: bool,
}

impl ClusterMap {
    /// Routes requests to the children of each split or merge that `is_sealed`. Returns whether
    /// there was one.
    ///
    /// The controller calls this for the next revision. Each node also calls it on its own copy of
    /// the map as soon as a child has a leader, which proves that the parents are sealed. Clients
    /// thus need not wait for that revision.
    pub fn switch_to_children(&mut self, is_sealed: impl Fn(&Repartition) -> bool) -> bool {
        let mut has_switched = false;
        for change in self
            .repartitions
            .iter_mut()
            .filter(|one| one.phase == SplitPhase::Seal && is_sealed(one))
        {
            (change.phase, has_switched) = (SplitPhase::Settle, true);
            self.schema.set_stage(&change.parents, Stage::Sealed);
            self.schema.set_stage(&change.children, Stage::Serving);
            self.busiest.take_if(|id| change.parents.contains(id));
            // The planner needs sizes before the children have reported theirs.
            let mut bytes = 0_u64;
            for id in &change.parents {
                self.placement.assignments.entry(*id).and_modify(|one| {
                    bytes = bytes.saturating_add(one.bytes);
                    (one.bytes, one.evictable, one.load) = (0, 0, 0);
                });
            }
            for id in &change.children {
                self.placement
                    .assignments
                    .entry(*id)
                    .and_modify(|one| one.bytes = bytes / change.children.len() as u64);
            }
        }
        has_switched
    }
}

/// Starts an operator's split at the slot `cut`, or a merge if there is no cut.
pub(super) fn request(
    map: &mut ClusterMap,
    mut parents: Vec<PartitionId>,
    cut: Option<u16>,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    parents.sort_by_key(|id| map.schema.extent(*id).map(|extent| extent.slots));
    let is_same = |one: &Repartition| {
        one.parents == parents && one.slots.get(1).map(|second| second.first) == cut
    };
    if map.repartitions.iter().any(is_same) {
        return Ok(());
    }
    if let Some(count) = parents
        .iter()
        .filter(|id| map.schema.class_of(**id).is_some_and(Class::is_elastic))
        .find_map(|id| map.schema.fixed_count(map.schema.range_of(*id)))
    {
        return Err(Declined(format!(
            "`partitions` fixes the count at {count}: change or remove it, and run `admin apply`"
        )));
    }
    begin(map, map.revision + 1, parents, cut.as_slice(), "an operator requested it", reachable)
}

/// Starts replacing `parents` with children that begin at the first slot and at the `cuts`.
///
/// # Errors
/// The reason why that is not possible now. The map is then unchanged.
pub(super) fn begin(
    map: &mut ClusterMap,
    revision: u64,
    parents: Vec<PartitionId>,
    cuts: &[u16],
    reason: &str,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    if map.repartitions.len() >= CONCURRENT_MAX {
        return Err(Declined(format!(
            "{CONCURRENT_MAX} splits and merges are in progress: wait, and try again"
        )));
    }
    let slots = child_slots(map, &parents, cuts)?;
    let largest =
        parents.iter().rev().map(|id| &map.placement.assignments[id]).max_by_key(|one| one.bytes);
    let mut nodes = largest.map(Assignment::replicas_after_move).unwrap_or_default();
    // The catalog's partition may have more replicas than its class. The children take them from
    // all zones in turn.
    let order = nodes.clone();
    nodes.sort_by_key(|node| in_zone(map, order.iter().take_while(|other| *other != node), node));
    nodes.truncate(map.class_of(parents[0]).replicas.into());
    let change = Repartition {
        parents,
        slots,
        children: Vec::new(),
        nodes,
        phase: SplitPhase::Gather,
        attempt: revision,
    };
    check_gathering(map, &change, reachable)?;
    map.note(revision, format!("Started {} because {reason}.", change.describe()));
    map.repartitions.push(change);
    Ok(())
}

/// Checks that the parents can be replaced, and returns the slots of their children.
fn child_slots(
    map: &ClusterMap,
    parents: &[PartitionId],
    cuts: &[u16],
) -> Result<Vec<SlotRange>, Declined> {
    let mut extents = Vec::new();
    for &id in parents {
        let extent = map.schema.extent(id).filter(|one| one.stage == Stage::Serving);
        extents.push(extent.ok_or(format!(
            "partition {id} has no slots: `admin partitions` lists the current ones"
        ))?);
        if !map.schema.class_of(id).is_some_and(Class::is_elastic) {
            return Err(Declined(format!(
                "partition {id} is fixed: only strong, durable tables split and merge"
            )));
        }
        if let Some(change) = map.repartition_of(id) {
            return Err(Declined(format!(
                "{} is in progress: wait, and try again",
                change.describe()
            )));
        }
    }
    let all = SlotRange::join(extents.iter().map(|one| one.slots));
    let all = all.filter(|_| extents.iter().all(|one| one.range == extents[0].range));
    let all = all.ok_or("the partitions must hold the same tables, and have adjacent slots")?;
    let slots = all.cut(cuts.iter().copied().take(PARTS_MAX - 1));
    match cuts {
        [] if !(2..=PARTS_MAX).contains(&parents.len()) => {
            Err(Declined(format!("a merge needs 2 to {PARTS_MAX} partitions")))
        }
        [cut, ..] if slots.len() == 1 => {
            Err(Declined(format!("slot {cut} does not divide the slots {all}")))
        }
        _ if map.schema.ids_of(extents[0].range).len() + slots.len() - parents.len()
            > PARTITIONS_MAX.into() =>
        {
            Err(Declined(format!("a table has at most {PARTITIONS_MAX} partitions")))
        }
        _ => Ok(slots),
    }
}

/// Returns how many of `nodes` are in the zone of `node`.
fn in_zone<'a>(
    map: &ClusterMap,
    nodes: impl IntoIterator<Item = &'a NodeId>,
    node: &NodeId,
) -> usize {
    let zone = |node| map.members.get(node).and_then(|member| member.node.zone.as_ref());
    nodes.into_iter().filter(|other| zone(other) == zone(node)).count()
}

/// Checks that the parents can arrive on their common nodes, and stay there.
fn check_gathering(
    map: &ClusterMap,
    change: &Repartition,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    if usize::from(map.class_of(change.parents[0]).replicas) != change.nodes.len() {
        return Err("the number of replicas is changing".into());
    }
    let crowd =
        |nodes: &[NodeId]| nodes.iter().map(|node| in_zone(map, nodes, node)).max().unwrap_or(0);
    if change.parents.iter().any(|id| {
        crowd(&change.nodes) > crowd(map.placement.replicas(*id)).max(change.nodes.len() / 2)
    }) {
        return Err("one zone would gain a quorum".into());
    }
    for node in &change.nodes {
        let member =
            map.members.get(node).filter(|member| member.may_hold() && reachable.contains(node));
        let member = member.ok_or(format!("node {node} is unreachable or leaving"))?;
        let parents = change.parents.iter().map(|id| &map.placement.assignments[id]);
        let missing = parents.filter(|one| !one.replicas_after_move().contains(node));
        let bytes = missing.map(|one| member.charge(one)).fold(0, u64::saturating_add);
        if bytes > 0 && planner::headroom(map)[node].is_none_or(|room| room < bytes) {
            return Err(Declined(format!("node {node} has no room for the merged partition")));
        }
        let others =
            map.repartitions.iter().filter(|one| *one != change && one.nodes.contains(node));
        let needed =
            others.chain([change]).map(|one| one.disk_bytes(map)).fold(bytes, u64::saturating_add);
        if member.free_disk.is_some_and(|free| free < needed) {
            return Err(Declined(format!(
                "node {node} needs {} MiB of free disk space",
                needed.div_ceil(1 << 20)
            )));
        }
    }
    Ok(())
}

/// The controller's timers for splits and merges. A successor can do without them.
#[derive(Debug, Default)]
pub(super) struct Repartitioner {
    /// The time in ms since which each first parent has waited for its seal.
    since_ms: BTreeMap<PartitionId, u64>,
    /// Whether each attempt that has ended has sealed its parents, by first parent.
    outcomes: BTreeMap<(PartitionId, u64), bool>,
    retry_at_ms: u64,
}

impl Repartitioner {
    pub(super) fn on_outcome(&mut self, order: &SealOrder, is_sealed: bool) {
        self.outcomes.insert((order.parents[0], order.attempt), is_sealed);
    }

    /// Returns whether a split or merge that no command has requested may start.
    pub(super) fn may_begin(&self, map: &ClusterMap, now_ms: u64) -> bool {
        !map.are_splits_paused && map.table_change.is_none() && now_ms >= self.retry_at_ms
    }

    /// Starts splits and merges for the tables whose `partitions` setting fixes the number of
    /// partitions. Returns whether any such table still lacks its final partitions.
    ///
    /// Partitions first split at all wanted boundaries, and the pieces then merge. To turn two
    /// halves into thirds, the halves split at 1/3 and 2/3, and the two middle pieces merge.
    pub(super) fn approach_fixed_counts(
        &self,
        map: &mut ClusterMap,
        reachable: &BTreeSet<NodeId>,
        now_ms: u64,
    ) -> bool {
        let pending = unreached_counts(map);
        for &(range, count) in
            pending.iter().filter(|_| self.may_begin(map, now_ms)).collect::<Vec<_>>()
        {
            let (cuts, reason) = (
                Vec::from_iter(SlotRanges::new(count).iter().map(|one| one.first)),
                format!("`partitions` is {count}"),
            );
            let target = |slot: u16| cuts.partition_point(|cut| *cut <= slot);
            let current = map.schema.slots_of(range);
            for run in current
                .chunk_by(|one, next| target(one.1.first) == target(next.1.last))
                .flat_map(|run| run.chunks(PARTS_MAX))
            {
                let inner = &cuts[target(run[0].1.first)..target(run[0].1.last)];
                let step = (inner.len() + 1).div_ceil(PARTS_MAX);
                let inner: Vec<u16> = inner.iter().copied().skip(step - 1).step_by(step).collect();
                // A step that is not possible now is tried again.
                let _ = begin(
                    map,
                    map.revision,
                    run.iter().map(|(id, _)| *id).collect(),
                    &inner,
                    &reason,
                    reachable,
                );
            }
        }
        !pending.is_empty()
    }

    /// Takes each split or merge whose phase is complete to the next one, and deletes the sealed
    /// partitions that are no longer needed. Returns the seals that are due.
    pub(super) fn advance(
        &mut self,
        map: &mut ClusterMap,
        reports: &BTreeMap<NodeId, PollReport>,
        reachable: &BTreeSet<NodeId>,
        now_ms: u64,
    ) -> Vec<SealOrder> {
        let (earlier, mut orders) = (std::mem::take(&mut self.since_ms), Vec::new());
        let mut waited_ms = |id| {
            now_ms.saturating_sub(
                *self.since_ms.entry(id).or_insert(*earlier.get(&id).unwrap_or(&now_ms)),
            )
        };
        self.outcomes.retain(|(id, attempt), _| {
            map.repartition_of(*id).is_some_and(|one| one.attempt == *attempt)
        });
        let outcome =
            |one: &Repartition| self.outcomes.get(&(one.parents[0], one.attempt)).copied();
        map.switch_to_children(|one| outcome(one) == Some(true));
        for change in map.repartitions.clone() {
            let Repartition { parents, children, nodes, attempt, .. } = &change;
            let report = |node: &NodeId| {
                Some(
                    &reports.get(node).filter(|one| one.revision >= *attempt)?.details.repartitions,
                )
            };
            let mut replicas =
                children.iter().flat_map(|id| nodes.iter().map(move |node| (id, node)));
            let problem = match change.phase {
                SplitPhase::Gather => check_gathering(map, &change, reachable)
                    .and_then(|()| create_children(map, &change, reports))
                    .err(),
                SplitPhase::Seal if outcome(&change).is_some() => {
                    Some("a node, a lock or a backup delayed it".into())
                }
                SplitPhase::Seal => {
                    // A backup may have begun since the phase `Gather`.
                    let is_steady =
                        |id| reports.keys().filter_map(report).any(|one| one.steady.contains(id));
                    let should_seal = parents.iter().all(is_steady)
                        && replicas.all(|(id, node)| {
                            report(node).is_some_and(|one| {
                                one.founding.contains(id) || one.saved.contains(id)
                            })
                        });
                    let is_late = waited_ms(parents[0]) >= CREATE_MS_MAX
                        || !nodes.iter().all(|node| reachable.contains(node));
                    orders.extend((should_seal || is_late).then(|| SealOrder {
                        parents: parents.clone(),
                        attempt: *attempt,
                        should_seal,
                    }));
                    None
                }
                SplitPhase::Settle => {
                    let has_left =
                        |id, node| map.placement.assignments[id].since(node) != Some(*attempt);
                    if replicas.all(|(id, node)| {
                        has_left(id, *node)
                            || report(node).is_some_and(|one| one.saved.contains(id))
                    }) {
                        children.iter().for_each(|id| {
                            _ = map
                                .placement
                                .assignments
                                .entry(*id)
                                .and_modify(|one| one.founders.clear())
                        });
                        map.repartitions.retain(|one| *one != change);
                    }
                    None
                }
            };
            if let Some(problem) = problem {
                children.iter().for_each(|id| delete(map, *id));
                map.repartitions.retain(|one| *one != change);
                map.note(
                    map.revision,
                    format!("Cancelled {} because {problem}.", change.describe()),
                );
                self.retry_at_ms = now_ms + RETRY_AFTER_MS;
            }
        }
        for &id in reports.values().flat_map(|report| &report.details.repartitions.finished) {
            let is_needed = id == map.catalog || map.repartition_of(id).is_some();
            if map.schema.is_in(id, Stage::Sealed) && !is_needed {
                delete(map, id);
            }
        }
        orders
    }
}

/// Returns the elastic ranges whose partitions differ from those of their fixed count, each with
/// that count.
pub fn unreached_counts(map: &ClusterMap) -> Vec<(usize, u16)> {
    let elastic = map.schema.classes().filter(|(_, class)| class.is_elastic());
    let fixed = elastic.filter_map(|(range, _)| Some((range, map.schema.fixed_count(range)?)));
    fixed
        .filter(|(range, count)| {
            !map.schema
                .slots_of(*range)
                .iter()
                .map(|(_, slots)| *slots)
                .eq(SlotRanges::new(*count).iter())
        })
        .collect()
}

/// Ends the phase `Gather` if the parents are ready.
fn create_children(
    map: &mut ClusterMap,
    change: &Repartition,
    reports: &BTreeMap<NodeId, PollReport>,
) -> Result<(), Declined> {
    // An older report may predate the last move.
    let details = |node: &NodeId| {
        Some(&reports.get(node).filter(|one| one.revision + 1 >= map.revision)?.details)
    };
    let leader = |id: &PartitionId| {
        map.placement
            .replicas(*id)
            .iter()
            .copied()
            .find(|node| details(node).is_some_and(|one| one.repartitions.steady.contains(id)))
    };
    let is_ready = |id: &PartitionId| {
        let Assignment { replicas, moving, .. } = &map.placement.assignments[id];
        let has_arrived =
            moving.is_none() && change.nodes.iter().all(|node| replicas.contains(node));
        // A restart could not rebuild a child from a parent that has no snapshot itself.
        has_arrived && leader(id).is_some() && map.origin_of(*id).is_none()
    };
    let founders: Option<Vec<_>> = change
        .nodes
        .iter()
        .map(|node| Some(ReplicaId::new(*node, details(node)?.generation)))
        .collect();
    let Some(founders) =
        founders.filter(|_| change.parents.iter().all(is_ready) && map.table_change.is_none())
    else {
        return Ok(());
    };
    // The parent's leader learns of the seal first, and has the parent's clients.
    let (mut replicas, first) = (change.nodes.clone(), leader(&change.parents[0]));
    replicas.sort_by_key(|node| Some(*node) != first);
    let since = replicas.iter().map(|node| (*node, map.revision)).collect();
    let assignment = Assignment { replicas, since, founders, ..Assignment::default() };
    let children = map
        .schema
        .plan_children(&change.parents, &change.slots)
        .ok_or("the cluster has too many partitions")?;
    map.placement.assignments.extend(children.iter().map(|id| (*id, assignment.clone())));
    if let Some(stored) = map.repartitions.iter_mut().find(|one| *one == change) {
        (stored.children, stored.phase, stored.attempt) =
            (children, SplitPhase::Seal, map.revision);
    }
    Ok(())
}

fn delete(map: &mut ClusterMap, id: PartitionId) {
    map.schema.delete(id);
    map.placement.assignments.remove(&id);
}
