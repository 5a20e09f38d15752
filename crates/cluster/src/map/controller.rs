//! The controller, which takes the cluster towards the planned placement, one revision of the
//! cluster map at a time.
//!
//! It runs on the node that leads the *catalog*, the partition that stores the map. That node can
//! fail while a replica is moving. Every step is therefore stored in the map before it starts, so a
//! successor needs no other state.
//!
//! A deposed controller may still be running. If nodes 1 and 2 both derive a revision 8 from
//! revision 7, only one passes the catalog's compare-and-swap, so no conflicting moves start.

use super::pending_split::SplitPhase;
use super::planner::{self, PlannedMove};
use super::repartition::{Repartitioner, SealOrder};
use super::reports::{LeaderReport, PollReport};
use super::sizing::{Sizer, surveyed_ranges};
use super::survey::{SURVEY_INTERVAL_MS, Survey};
use super::{ClusterMap, Member, MemberState, tables};
use crate::placement::{Assignment, Move, MovePhase, MoveResult, is_safe_switch};
use quorate_base::class::Class;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::schema::Stage;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of replicas that one node sends or receives at a time.
const MOVES_PER_NODE_MAX: usize = 4;

/// The time in ms for which a move may be blocked before it is abandoned. The plan repeats the move
/// once its nodes respond again.
const BLOCKED_MS_MAX: u64 = 10_000;

/// The interval in ms at which a balanced cluster is measured again.
const RECHECK_MS: u64 = 60_000;

/// The time in ms that the nodes have to answer a survey.
const SURVEY_WAIT_MS: u64 = 900;

/// A leader's count of operations at one time, and their rate since the previous count.
#[derive(Clone, Copy, Debug)]
struct OperationSample {
    leader: NodeId,
    operations: u64,
    at_ms: u64,
    per_second: Option<u64>,
}

/// The controller's next action.
#[derive(Debug, PartialEq, Eq)]
pub enum ControllerAction {
    /// Write this revision to the catalog.
    Propose(Box<ClusterMap>),
    /// Poll all nodes, and take another step soon.
    Poll,
    /// Like `Poll`, but ask for surveys too, with the quantiles of these partitions.
    Survey(Vec<PartitionId>),
    /// Like `Poll`, but also run each of these orders unless it is running. Pass the outcomes to
    /// [`Controller::on_seal_outcome`].
    Seal(Vec<SealOrder>),
    /// Poll all nodes, but only occasionally. A step needs time to pass, a node to return or
    /// memory to become free.
    Watch,
    /// The cluster is balanced and complete.
    Wait,
}

/// One node's observations of the cluster, from which it derives the next revision.
#[derive(Debug, Default)]
pub struct Controller {
    /// The nodes that are connected and not suspected, including this one.
    reachable: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, PollReport>,
    /// The monotonic time in ms since which each other member has been unreachable.
    unreachable_since: BTreeMap<NodeId, u64>,
    /// The moves that could not advance in the last step, each with the time at which that began.
    blocked_since: BTreeMap<PartitionId, (Move, u64)>,
    /// The last revision that needed no change while all members were reachable.
    settled_revision: u64,
    /// The time from which that revision must be checked against new measurements.
    recheck_at_ms: u64,
    /// The newest version of each node, from its latest handshake.
    versions: BTreeMap<NodeId, u32>,
    loads: BTreeMap<PartitionId, OperationSample>,
    /// The revision that began the current phase of a table change, and the time of its first step.
    table_phase: (u64, u64),
    repartitioner: Repartitioner,
    sizer: Sizer,
    /// The answers to the open survey, if there is one, and the time of the last survey's start.
    surveys: Option<BTreeMap<NodeId, Survey>>,
    surveyed_ms: u64,
}

impl Controller {
    /// Records whether a node is reachable.
    pub fn set_reachable(&mut self, node: NodeId, is_reachable: bool) {
        if is_reachable {
            self.reachable.insert(node);
            self.unreachable_since.remove(&node);
        } else {
            self.reachable.remove(&node);
            self.reports.remove(&node);
        }
        self.settled_revision = 0;
    }

    /// Records the newest version that a node supports.
    pub fn set_version(&mut self, node: NodeId, newest: u32) {
        self.versions.insert(node, newest);
    }

    /// Returns the nodes that are reachable.
    pub fn reachable(&self) -> &BTreeSet<NodeId> {
        &self.reachable
    }

    /// Records a node's report.
    pub fn on_report(&mut self, node: NodeId, mut report: PollReport) {
        if self.reachable.contains(&node) {
            if let Some((surveys, survey)) = self.surveys.as_mut().zip(report.details.survey.take())
            {
                surveys.insert(node, survey);
            }
            self.reports.insert(node, report);
        }
    }

    /// Records whether an order has ended with sealed parents, or with a cancellation.
    pub fn on_seal_outcome(&mut self, order: &SealOrder, is_sealed: bool) {
        self.repartitioner.on_outcome(order, is_sealed);
    }

    /// Discards the timers, because another node is the controller.
    pub fn stand_by(&mut self) {
        self.unreachable_since.clear();
        self.blocked_since.clear();
        self.loads.clear();
        self.table_phase = (0, 0);
        (self.repartitioner, self.sizer, self.surveys) = Default::default();
        self.settled_revision = 0;
    }

    /// Copies the observed links, versions, sizes, loads and capacities into the map.
    pub fn measure(&self, map: &mut ClusterMap) {
        for (node, member) in &mut map.members {
            member.is_unreachable = !self.reachable.contains(node);
            let version = self.versions.get(node).filter(|_| !member.is_unreachable);
            member.newest_version = version.copied().unwrap_or(0);
            member.unlinked.clear();
            member.free_disk = self.reports.get(node).and_then(|one| one.details.free_disk);
            // A node with an older map may not know this member.
            let current = self.reports.values().filter(|one| one.revision >= map.voters_revision);
            let mut details = current.map(|report| &report.details);
            member.is_reached_by_peer = member.state != MemberState::Joining
                && details.any(|one| !one.unreachable.contains(node));
        }
        for (&node, report) in &self.reports {
            let unreachable = report.details.unreachable.iter();
            for &other in unreachable.filter(|other| self.reachable.contains(other)) {
                for (one, other) in [(node, other), (other, node)] {
                    map.members.entry(one).and_modify(|member| _ = member.unlinked.insert(other));
                }
            }
        }
        for (id, assignment) in &mut map.placement.assignments {
            let load = self.loads.get(id);
            assignment.load = load.and_then(|one| one.per_second).unwrap_or(assignment.load);
        }
        for (node, report) in &self.reports {
            if let Some(member) = map.members.get_mut(node) {
                member.capacity = report.capacity;
                member.is_disk_bound = report.details.is_disk_bound;
            }
            for led in &report.led {
                let assignment = map.placement.assignments.get_mut(&led.partition);
                if let Some(assignment) =
                    assignment.filter(|_| map.schema.is_in(led.partition, Stage::Serving))
                {
                    assignment.bytes = led.bytes;
                }
            }
            for &(id, bytes) in &report.details.evictable {
                if let Some(assignment) = map.placement.assignments.get_mut(&id) {
                    assignment.evictable = bytes;
                }
            }
        }
        let is_logged = |id| map.schema.class_of(id).is_some_and(Class::is_logged);
        if !map.placement.iter().any(|(id, one)| one.evictable > 0 && is_logged(id)) {
            map.members.values_mut().for_each(|member| member.is_disk_bound = false);
        }
    }

    /// Returns the next action for `map`, at the monotonic time `now_ms`.
    pub fn step(&mut self, map: &ClusterMap, now_ms: u64) -> ControllerAction {
        if let Some(action) = self.survey(map, now_ms) {
            return action;
        }
        if self.settled_revision == map.revision {
            if now_ms < self.recheck_at_ms {
                return ControllerAction::Wait;
            }
            self.settled_revision = 0;
            return ControllerAction::Watch;
        }
        self.sample_loads(now_ms);
        self.loads.retain(|id, _| map.is_serving(*id));
        let mut next = map.clone();
        self.measure(&mut next);
        next.revision += 1;
        let unchanged = next.clone();
        self.mark_dead(&mut next, now_ms);
        self.advance_moves(&mut next, now_ms);
        self.advance_tables(&mut next, now_ms);
        let seals = self.repartitioner.advance(&mut next, &self.reports, &self.reachable, now_ms);
        let awaits_counts =
            self.repartitioner.approach_fixed_counts(&mut next, &self.reachable, now_ms);
        let awaits_voters = self.change_voters(&mut next);
        let plan = planner::plan(&next);
        let awaits_reports = self.start_moves(&mut next, &plan, map.revision);
        let is_moving = next.placement.iter().any(|(_, assignment)| assignment.moving.is_some());
        planner::choose_leaders(&mut next, !is_moving && !awaits_reports);
        if next != unchanged {
            return ControllerAction::Propose(Box::new(next));
        }
        if !seals.is_empty() {
            return ControllerAction::Seal(seals);
        }
        let is_splitting = next.repartitions.iter().any(|one| !self.misses_any(&one.nodes));
        if is_moving
            || is_splitting
            || awaits_voters
            || awaits_reports
            || next.table_change.is_some()
        {
            return ControllerAction::Poll;
        }
        let is_usable = |member: &Member| member.may_hold() && member.unlinked.is_empty();
        let is_complete = self.unreachable_since.is_empty() && next.members.values().all(is_usable);
        let has_sealed = next.placement.partitions().any(|id| !next.is_serving(id));
        if !is_complete || !plan.is_empty() || awaits_counts || has_sealed {
            return ControllerAction::Watch;
        }
        // The tools plan from the stored measurements, and would wait for obsolete steps.
        if !planner::is_complete(map) && planner::is_complete(&next) {
            return ControllerAction::Propose(Box::new(next));
        }
        (self.settled_revision, self.recheck_at_ms) = (map.revision, now_ms + RECHECK_MS);
        self.reports.retain(|_, _| self.surveys.is_some());
        ControllerAction::Wait
    }

    /// Starts a survey when one is due, or evaluates its answers. Returns `None` if that needs no
    /// action.
    fn survey(&mut self, map: &ClusterMap, now_ms: u64) -> Option<ControllerAction> {
        surveyed_ranges(map).next()?;
        let age_ms = now_ms.saturating_sub(self.surveyed_ms);
        if let Some(surveys) = self.surveys.take_if(|_| age_ms >= SURVEY_WAIT_MS) {
            let mut next = ClusterMap { revision: map.revision + 1, ..map.clone() };
            self.measure(&mut next);
            self.sizer.decide(
                &mut next,
                &surveys,
                self.repartitioner.may_begin(map, now_ms),
                now_ms,
            );
            let has_changed = next.decisions != map.decisions || next.busiest != map.busiest;
            return has_changed.then(|| ControllerAction::Propose(Box::new(next)));
        }
        (age_ms >= SURVEY_INTERVAL_MS).then(|| {
            (self.surveys, self.surveyed_ms) = (Some(BTreeMap::new()), now_ms);
            ControllerAction::Survey(self.sizer.oversized.clone())
        })
    }

    /// Updates the load of each partition whose leader has been observed for long enough.
    fn sample_loads(&mut self, now_ms: u64) {
        for (&leader, report) in &self.reports {
            for &(id, operations) in &report.details.operations {
                let first = OperationSample { leader, operations, at_ms: now_ms, per_second: None };
                let sample = self.loads.entry(id).or_insert(first);
                let elapsed_ms = now_ms.saturating_sub(sample.at_ms);
                match operations.checked_sub(sample.operations).filter(|_| sample.leader == leader)
                {
                    None => *sample = first,
                    Some(count) if elapsed_ms >= RECHECK_MS => {
                        let per_second = Some(count.saturating_mul(1_000) / elapsed_ms);
                        *sample = OperationSample { per_second, ..first };
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn advance_tables(&mut self, map: &mut ClusterMap, now_ms: u64) {
        let Some(change) = &map.table_change else { return };
        if self.table_phase.0 != change.revision {
            self.table_phase = (change.revision, now_ms);
        }
        tables::advance(map, &self.reports, now_ms.saturating_sub(self.table_phase.1));
    }

    fn mark_dead(&mut self, map: &mut ClusterMap, now_ms: u64) {
        self.unreachable_since.retain(|node, _| map.members.contains_key(node));
        for (node, member) in &mut map.members {
            if self.reachable.contains(node) {
                member.is_dead = false;
                continue;
            }
            let since_ms = *self.unreachable_since.entry(*node).or_insert(now_ms);
            member.is_dead |= now_ms.saturating_sub(since_ms) >= map.moves.rebuild_after_ms;
        }
    }

    /// Returns whether any of the nodes is unreachable.
    fn misses_any(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().any(|node| !self.reachable.contains(node))
    }

    /// Returns the reports of all leaders, each with its node. A partition may have several.
    fn leader_reports(&self) -> impl Iterator<Item = (NodeId, &LeaderReport)> {
        self.reports.iter().flat_map(|(node, report)| report.led.iter().map(|led| (*node, led)))
    }

    /// Takes each move whose phase is complete to the next one, and abandons blocked moves and
    /// copies to a node that no longer has room.
    fn advance_moves(&mut self, map: &mut ClusterMap, now_ms: u64) {
        let mut leaders = BTreeMap::new();
        for (leader, report) in self.leader_reports() {
            leaders.insert(report.partition, leader);
            let assignment = map.placement.assignments.get_mut(&report.partition);
            if let Some((assignment, (id, result))) = assignment.zip(report.result) {
                apply_result(assignment, id, result);
            }
        }
        let (earlier, headroom) = (std::mem::take(&mut self.blocked_since), planner::headroom(map));
        for (&partition, assignment) in &mut map.placement.assignments {
            let is_lost = self.is_lost(partition, assignment);
            let Some(moving) = &mut assignment.moving else { continue };
            if moving.phase == MovePhase::Copy {
                moving.is_repair = self.misses_any(&assignment.replicas);
            }
            let has_room = |to: &NodeId| map.members[to].may_hold() && headroom[to].is_some();
            let (is_wanted, is_copying) =
                (moving.to.iter().all(has_room), moving.phase == MovePhase::Copy);
            let is_progressing = leaders.get(&partition).is_some_and(|leader| {
                let is_linked = |to: &NodeId| !map.members[to].unlinked.contains(leader);
                let responds =
                    self.is_safe(&assignment.replicas, moving) && moving.to.iter().all(is_linked);
                // A destination leads during the copy if `admin recover` has made it the only
                // voter.
                is_wanted && responds || moving.to.contains(leader)
            });
            if is_copying && is_progressing {
                continue;
            }
            let known = earlier.get(&partition).filter(|(blocked, _)| blocked == moving);
            let since_ms = known.map_or(now_ms, |(_, since_ms)| *since_ms);
            self.blocked_since.insert(partition, (moving.clone(), since_ms));
            let is_overdue = now_ms.saturating_sub(since_ms) >= BLOCKED_MS_MAX;
            if is_copying && !is_wanted || is_overdue && (is_copying || is_lost) {
                assignment.moving = None;
            } else if is_overdue {
                moving.phase = MovePhase::Abort;
            }
        }
    }

    /// Returns whether a moving partition will never have a leader again, because its only replica
    /// was lost before the destinations became independent of it.
    fn is_lost(&self, partition: PartitionId, assignment: &Assignment) -> bool {
        let (&[source], Some(moving)) = (&assignment.replicas[..], &assignment.moving) else {
            return false;
        };
        [&source].into_iter().chain(&moving.to).all(|node| {
            let report = self.reports.get(node);
            report.is_some_and(|one| one.revision >= moving.id && !one.viable.contains(&partition))
        })
    }

    /// Activates one joining node, or removes one that has left. Returns whether such a change is
    /// waiting for reports.
    ///
    /// The voters are the nodes that count towards a majority of the cluster. A majority of them
    /// must know of the previous change first, as with Raft's single-server changes (Ongaro 2014,
    /// 4.1). Otherwise nodes 1 and 2 could act as a majority of three, while nodes 3, 4 and 5 act
    /// as a majority of five.
    ///
    /// If too many voters have left for such a majority, all remaining voters must know instead.
    fn change_voters(&self, map: &mut ClusterMap) -> bool {
        let is_current = |node: &NodeId| {
            self.reports.get(node).is_some_and(|report| report.revision >= map.voters_revision)
        };
        let is_joining = |node: &&NodeId| map.members[*node].state == MemberState::Joining;
        let joining = || map.members.keys().filter(is_joining);
        // A node that loses its disk must be able to learn of the new node from the other voters.
        let knows_all = |node: &NodeId| {
            self.reports.get(node).is_some_and(|report| report.revision >= map.revision - 1)
        };
        let is_known = 2 * map.voters().filter(knows_all).count() > map.voters().count();
        let joined = joining().copied().find(is_current).filter(|_| is_known);
        // A node exits once it is vacated. Waiting for that lets it answer its last clients.
        let has_left = |node: &NodeId| !self.reachable.contains(node) && map.is_vacated(*node);
        let left = map.members.keys().copied().find(has_left);
        let is_waiting = left.is_some() || joining().any(|node| self.reachable.contains(node));
        let has_majority = 2 * map.voters().filter(is_current).count() > map.voters().count();
        if !has_majority && !map.voters().all(|node| is_current(&node) || has_left(&node)) {
            return is_waiting;
        }
        if let Some(node) = left {
            map.members.remove(&node);
            map.removed.insert(node);
        } else if let Some(member) = joined.and_then(|node| map.members.get_mut(&node)) {
            member.state = MemberState::Active;
        } else {
            return is_waiting;
        }
        map.voters_revision = map.revision;
        true
    }

    /// Starts the steps of the plan that are safe now. Returns whether a step waits for reports.
    fn start_moves(&self, map: &mut ClusterMap, plan: &[PlannedMove], revision: u64) -> bool {
        // A plan without a node that is about to be activated would move some replicas twice. Only
        // the replicas of dead nodes cannot wait.
        let is_joining =
            |node| map.members.get(node).is_some_and(|one| one.state == MemberState::Joining);
        let awaits_node = self.reachable.iter().any(is_joining);
        let is_rebuild =
            |step: &PlannedMove| step.from.iter().any(|from| map.members[from].is_dead);
        let leaders: BTreeMap<PartitionId, NodeId> =
            self.leader_reports().map(|(node, led)| (led.partition, node)).collect();
        let mut transfers: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (partition, assignment) in map.placement.iter().filter(|(_, one)| one.moving.is_some())
        {
            for node in leaders.get(&partition).into_iter().chain(assignment.incoming()) {
                *transfers.entry(*node).or_default() += 1;
            }
        }
        let (mut free, mut headroom) = (free_bytes(map), planner::headroom(map));
        let mut first_steps = plan.to_vec();
        // A closed table opens only once its partitions have all replicas, so they are added
        // despite a pause.
        let closed = map.closed_tables();
        first_steps.retain(|step| {
            let tables = map.schema.tables_of(map.schema.range_of(step.partition));
            !map.moves.is_paused
                || step.from.is_empty() && tables.iter().any(|table| closed.contains(table))
        });
        // The children of a split or merge are built from their parents' replicas, also after a
        // restart.
        first_steps.retain(|step| {
            !map.schema.is_in(step.partition, Stage::Planned)
                && map
                    .repartition_of(step.partition)
                    .is_none_or(|one| one.phase == SplitPhase::Gather)
        });
        first_steps.dedup_by_key(|step| map.schema.copies_of(step.partition).next());
        first_steps.retain(|step| !awaits_node || is_rebuild(step));
        first_steps.sort_by_key(|step| !is_rebuild(step));
        let mut is_waiting = false;
        for PlannedMove { partition, from, to } in first_steps {
            // The replicas of an eventual table move one at a time, so that they never share a
            // node.
            let is_moving = |copy: PartitionId| map.placement.assignments[&copy].moving.is_some();
            let is_busy = map.schema.copies_of(partition).any(is_moving);
            let Some(assignment) = map.placement.assignments.get_mut(&partition) else { continue };
            let is_repair = self.misses_any(&assignment.replicas);
            let moving =
                Move { id: map.revision, from, to, phase: MovePhase::Copy, term: 0, is_repair };
            // The plan may count on room that another move has yet to make.
            let room_after = |to: &NodeId| {
                Some((*to, Some(headroom[to]?.checked_sub(map.members[to].charge(assignment))?)))
            };
            let room: Option<Vec<_>> = moving.to.iter().map(room_after).collect();
            let Some(room) =
                room.filter(|_| !is_busy && self.is_safe(&assignment.replicas, &moving))
            else {
                continue;
            };
            is_waiting = true;
            let Some(leader) = leaders.get(&partition) else { continue };
            let nodes = || [leader].into_iter().chain(&moving.to);
            let is_ready = |node: &NodeId| {
                self.reports.get(node).is_some_and(|report| report.revision >= revision)
                    && transfers.get(node).is_none_or(|count| *count < MOVES_PER_NODE_MAX)
            };
            // A node evicts keys only after a copy has arrived, so a full one receives one at a
            // time.
            let must_wait = |to: &NodeId| free[to] < assignment.bytes && transfers.contains_key(to);
            if nodes().all(is_ready) && !moving.to.iter().any(must_wait) {
                headroom.extend(room);
                for to in &moving.to {
                    free.entry(*to)
                        .and_modify(|free| *free = free.saturating_sub(assignment.bytes));
                }
                nodes().for_each(|node| *transfers.entry(*node).or_default() += 1);
                (assignment.moving, assignment.founders) = (Some(moving), Vec::new());
            }
        }
        is_waiting
    }

    /// Returns whether a move is safe if every reachable replica is up to date. Only the leader
    /// knows whether they are, and repeats the check before it switches the voters.
    fn is_safe(&self, replicas: &[NodeId], moving: &Move) -> bool {
        let is_reachable = |node: &NodeId| self.reachable.contains(node);
        moving.to.iter().all(is_reachable)
            && is_safe_switch(replicas, &moving.apply(replicas), is_reachable)
    }
}

/// Returns each member's capacity that remains after its replicas and the copies in progress, in
/// bytes.
fn free_bytes(map: &ClusterMap) -> BTreeMap<NodeId, u64> {
    let mut free: BTreeMap<_, _> =
        map.members.iter().map(|(id, one)| (*id, one.bytes_max())).collect();
    for (_, assignment) in map.placement.iter() {
        for node in assignment.replicas.iter().chain(assignment.incoming()) {
            free.entry(*node).and_modify(|free| *free = free.saturating_sub(assignment.bytes));
        }
    }
    free
}

/// Returns whether a majority of `replicas` is in `nodes`.
pub(super) fn has_quorum(replicas: &[NodeId], nodes: &BTreeSet<NodeId>) -> bool {
    2 * replicas.iter().filter(|node| nodes.contains(node)).count() > replicas.len()
}

/// Advances a partition's move after its leader has reported a result for the move `id`.
fn apply_result(assignment: &mut Assignment, id: u64, result: MoveResult) {
    let Some(moving) = assignment.moving.as_mut().filter(|moving| moving.id == id) else { return };
    match (moving.phase, result) {
        (MovePhase::Copy | MovePhase::Switch, MoveResult::Copied(term)) => {
            (moving.phase, moving.term) = (MovePhase::Switch, moving.term.max(term));
        }
        (MovePhase::Switch | MovePhase::Abort, MoveResult::Switched) => {
            assignment.replicas = moving.apply(&assignment.replicas);
            assignment.since.retain(|node, _| !moving.from.contains(node));
            assignment.since.extend(moving.to.iter().map(|to| (*to, id)));
            assignment.moving = None;
        }
        (MovePhase::Abort, MoveResult::Aborted) => assignment.moving = None,
        // The report describes an earlier phase.
        _ => {}
    }
}
