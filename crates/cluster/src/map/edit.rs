//! Requests to change the cluster map, and the checks that refuse unsafe ones.
//!
//! Every edit is idempotent, so it can be repeated after a conflict or an unknown outcome.

use super::controller::has_quorum;
use super::pending_split::SplitPhase;
use super::{ClusterMap, Member, MemberState, planner, repartition, tables};
use crate::placement::{Assignment, MovePhase, first_term_at};
use quorate_base::archive::RoleState;
use quorate_base::class::{Class, REPLICAS};
use quorate_base::error::Declined;
use quorate_base::ids::{NodeId, PartitionId, TableSet};
use quorate_base::node::{NODES_MAX, Node, Service};
use quorate_base::schema::{Schema, SplitPolicy};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The maximum number of edits in one change of the map.
const EDITS_MAX: usize = 1024;

/// The valid rates of a move, in bytes per second.
const RATES: RangeInclusive<u64> = 64 << 10..=1 << 40;

/// The maximum length of a host name or a zone, in bytes.
const NAME_BYTES_MAX: usize = 253;

/// The error for a step of `admin apply` whose [claim](MapEdit::Claim) has been superseded.
pub const OUTDATED: &str =
    "another `admin apply` has changed the cluster meanwhile: check the file, and apply it again";

/// A request to change the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MapEdit {
    /// Adds a node, or changes the addresses of a member that is not running at its old ones.
    Join(Node),
    /// Changes the addresses of the member that makes this request.
    #[serde(skip)]
    Relocate(Node),
    /// Changes a member's zone.
    SetZone(NodeId, Option<String>),
    /// Moves a node's leaders and clients to other nodes.
    Drain {
        /// The node to drain.
        node: NodeId,
        /// Whether to proceed even if stopping the node would make partitions unavailable.
        force: bool,
    },
    /// Returns a drained or leaving node to service.
    Undrain(NodeId),
    /// Moves everything off a node, and then removes it.
    Decommission(NodeId),
    /// Replaces the partitions whose only replica is on an unreachable node with empty ones on
    /// other nodes. An eventual table refills them from its other replicas.
    Abandon(NodeId),
    /// Makes the other edits of the request conditional. Each step of `admin apply` includes a
    /// claim, so a step fails if another run has taken one since the plan was made.
    Claim {
        /// The token that the map must have.
        previous: Option<u64>,
        /// The random token that replaces it.
        token: u64,
    },
    /// Changes the tables. The schema must result from [`Schema::changed`].
    SetSchema(Schema),
    /// Raises the active version, after which no node can return to an older release.
    Finalize(u32),
    /// Changes the number of replicas of the storage class with this index.
    SetReplicas(usize, u8),
    /// Stops (true) or resumes (false) starting moves.
    Pause(bool),
    /// Pauses the moves, abandons the copies in progress, and cancels all decommissions.
    Cancel,
    /// Sets the rate limit of moves, in bytes per second.
    SetRate(u64),
    /// Sets the time in ms after which the replicas of an unreachable node are rebuilt.
    SetRebuildAfter(u64),
    /// Splits a partition so that this slot begins the second part. The default is the middle.
    Split(PartitionId, Option<u16>),
    /// Merges adjacent partitions.
    Merge(Vec<PartitionId>),
    /// Stops (true) or resumes (false) the splits and merges that no command has requested.
    PauseSplits(bool),
    /// Changes the settings for automatic splits and merges.
    SetSplits(SplitPolicy),
    /// Changes the cluster's role, if the epoch is the next one.
    SetRole(RoleState),
}

/// Parses a JSON list of edits.
///
/// # Errors
/// Fails if the JSON is invalid, or has more than 1,024 edits.
pub fn parse_edits(json: &[u8]) -> Result<Vec<MapEdit>, Declined> {
    let invalid = |error: serde_json::Error| {
        Declined(format!("invalid edits at column {}: use `quorate admin`", error.column()))
    };
    // Count first, which needs no memory. A parsed edit can be 40 times as large as its JSON.
    match serde_json::from_slice::<Vec<IgnoredAny>>(json).map_err(invalid)?.len() {
        0..=EDITS_MAX => serde_json::from_slice(json).map_err(invalid),
        count => Err(format!("{count} edits are too many: the limit is {EDITS_MAX}").into()),
    }
}

impl MapEdit {
    /// Returns whether the edit is accepted only if the planner can carry it out. That depends on
    /// the sizes of the partitions.
    pub fn needs_plan(&self) -> bool {
        matches!(self, MapEdit::Decommission(_) | MapEdit::SetReplicas(..) | MapEdit::Merge(_))
    }
}

/// Returns the map after `edits`. Its revision is unchanged if the edits have no effect.
///
/// # Errors
/// The reason for refusing the edits, with a remedy. Either all edits apply, or none.
pub fn apply(
    map: &ClusterMap,
    edits: &[MapEdit],
    reachable: &BTreeSet<NodeId>,
) -> Result<ClusterMap, Declined> {
    let mut next = map.clone();
    if matches!(edits, [MapEdit::Claim { token, .. }, ..] if map.claim == Some(*token)) {
        return Ok(next);
    }
    edits.iter().try_for_each(|edit| apply_one(&mut next, edit, reachable))?;
    if next == *map {
        return Ok(next);
    }
    next.revision += 1;
    if map.closed_tables().is_empty() && !next.closed_tables().is_empty() {
        next.table_moves = Some(map.table_moves.unwrap_or(0) + 1);
    }
    if !next.voters().eq(map.voters()) {
        next.voters_revision = next.revision;
    }
    if edits.iter().any(MapEdit::needs_plan) {
        check_plan(&next, reachable)?;
    }
    planner::choose_leaders(&mut next, false);
    Ok(next)
}

fn apply_one(
    map: &mut ClusterMap,
    edit: &MapEdit,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    match edit {
        MapEdit::Join(node) if !map.members.contains_key(&node.id) => add(map, node)?,
        MapEdit::Join(node) | MapEdit::Relocate(node) => {
            let old = member(map, node.id)?.node.clone();
            if old.has_addresses_of(node) {
                return Ok(());
            }
            let has_moved = (&old.host, old.peer) != (&node.host, node.peer);
            let is_running =
                reachable.contains(&node.id) || member(map, node.id)?.is_reached_by_peer;
            if matches!(edit, MapEdit::Join(_)) && has_moved && is_running {
                let (id, address) = (node.id, old.address(Service::Peer));
                return Err(Declined(format!(
                    "node {id} is running at {address}: choose another id"
                )));
            }
            check_node(map, node)?;
            member(map, node.id)?.node = Node { zone: old.zone, ..node.clone() };
        }
        MapEdit::SetZone(node, zone) => {
            zone.iter().try_for_each(|zone| check_name("zone", zone))?;
            member(map, *node)?.node.zone.clone_from(zone);
        }
        MapEdit::Drain { node, force } => drain(map, *node, *force, reachable)?,
        MapEdit::Undrain(node) => {
            let member = member(map, *node)?;
            if member.is_drained() {
                member.state = MemberState::Active;
            }
        }
        MapEdit::Decommission(node) if map.removed.contains(node) => {}
        // A joining node has no replicas and counts for no majority, so it can go at once.
        MapEdit::Decommission(node) if member(map, *node)?.state == MemberState::Joining => {
            map.members.remove(node);
            map.removed.insert(*node);
        }
        MapEdit::Decommission(node) => {
            member(map, *node)?.state = MemberState::Leaving;
            if !reachable.contains(node) {
                abandon(map, *node, reachable, |map, id| !map.is_used(id))?;
            }
        }
        MapEdit::Claim { previous, .. } if *previous != map.claim => return Err(OUTDATED.into()),
        MapEdit::Claim { token, .. } => map.claim = Some(*token),
        // A reachable node can pass its replicas on.
        MapEdit::Abandon(node) if reachable.contains(node) => {}
        MapEdit::Abandon(node) => abandon(map, *node, reachable, |_, _| true)?,
        MapEdit::SetSchema(next) => tables::begin(map, next, reachable)?,
        MapEdit::Finalize(version) => finalize(map, *version)?,
        MapEdit::SetReplicas(class, replicas) => {
            if !map.schema.class(*class).is_some_and(Class::uses_raft) {
                return Err("only strong tables with a log can change their replicas".into());
            }
            if map.table_change.is_some() {
                return Err("the tables are still changing: wait, and try again".into());
            }
            if !REPLICAS.contains(replicas) {
                return Err(Declined(format!("{replicas} replicas are invalid: use 1, 3, 5 or 7")));
            }
            map.classes[*class].replicas = *replicas;
            map.schema.set_replicas(|range| map.classes[range].replicas);
        }
        MapEdit::Pause(is_paused) => map.moves.is_paused = *is_paused,
        MapEdit::Cancel => cancel(map),
        MapEdit::SetRole(next)
            if map.role == *next || next.epoch.checked_sub(1) == Some(map.role.epoch) =>
        {
            map.role = *next
        }
        MapEdit::SetRole(_) => {
            return Err("the cluster's role has changed meanwhile: check `admin status`".into());
        }
        MapEdit::Split(id, slot) => {
            let middle = map.schema.extent(*id).map_or(0, |extent| extent.slots.middle());
            repartition::request(map, vec![*id], Some(slot.unwrap_or(middle)), reachable)?;
        }
        MapEdit::Merge(ids) => repartition::request(map, ids.clone(), None, reachable)?,
        MapEdit::PauseSplits(is_paused) => map.are_splits_paused = *is_paused,
        MapEdit::SetSplits(policy) if !policy.is_valid() => {
            return Err("invalid settings for splits".into());
        }
        MapEdit::SetSplits(policy) => map.splits = *policy,
        MapEdit::SetRate(rate) if !RATES.contains(rate) => {
            return Err(Declined(format!(
                "a rate of {rate} bytes per second is invalid: use 64KiB to 1TiB"
            )));
        }
        MapEdit::SetRate(rate) => map.moves.rate = *rate,
        MapEdit::SetRebuildAfter(ms @ ..1_000) => {
            return Err(Declined(format!(
                "rebuilding after {ms} ms is too early: use at least 1s"
            )));
        }
        MapEdit::SetRebuildAfter(ms) => map.moves.rebuild_after_ms = *ms,
    }
    Ok(())
}

fn member(map: &mut ClusterMap, node: NodeId) -> Result<&mut Member, Declined> {
    if map.removed.contains(&node) {
        return Err(Declined(format!("node {node} has been removed from the cluster")));
    }
    let ids: Vec<String> = map.members.keys().map(NodeId::to_string).collect();
    let unknown = || format!("unknown node {node}: the nodes are {}", ids.join(", "));
    map.members.get_mut(&node).ok_or_else(unknown).map_err(Declined::from)
}

fn add(map: &mut ClusterMap, node: &Node) -> Result<(), Declined> {
    if map.removed.contains(&node.id) {
        let is_free = |id: &NodeId| !map.members.contains_key(id) && !map.removed.contains(id);
        let next = (1..=u16::MAX).map(NodeId).find(is_free).unwrap_or(node.id);
        return Err(Declined(format!(
            "node {} has been removed, and ids are never reused: choose a new id, such as {next}",
            node.id
        )));
    }
    if map.members.len() >= NODES_MAX {
        return Err(Declined(format!("the cluster already has the maximum of {NODES_MAX} nodes")));
    }
    if let Some(closed) = map.members.values().find(|member| member.node.peer == 0) {
        return Err(Declined(format!(
            "node {} has no peer port: restart it with one",
            closed.node.id
        )));
    }
    let first = map.members.values().next().map(|member| member.node.cluster_client.is_some());
    if first.is_some_and(|has_port| has_port != node.cluster_client.is_some()) {
        return Err(Declined(
            "either all nodes or none must have a `cluster_client` port".to_owned(),
        ));
    }
    check_node(map, node)?;
    map.members.insert(node.id, Member::new(node.clone(), MemberState::Joining));
    Ok(())
}

/// Checks a node's entry, which may come from another process.
fn check_node(map: &ClusterMap, node: &Node) -> Result<(), Declined> {
    let others = || map.members.values().map(|member| &member.node).filter(|one| one.id != node.id);
    if node.id.0 == 0 || node.peer == 0 && others().next().is_some() {
        return Err(Declined("a node needs an id and a peer port other than 0".to_owned()));
    }
    if node.advertise.ports.len() > node.client_ports().len() {
        return Err(Declined(format!("node {} advertises more ports than it has", node.id)));
    }
    [&node.host]
        .into_iter()
        .chain(&node.advertise.host)
        .try_for_each(|host| check_name("host", host))?;
    node.zone.iter().try_for_each(|zone| check_name("zone", zone))?;
    match others().find(|other| (&other.host, other.peer) == (&node.host, node.peer)) {
        None => Ok(()),
        Some(other) => Err(Declined(format!(
            "{} is the peer address of node {}: choose another port, or reuse that id to replace \
             the node",
            node.address(Service::Peer),
            other.id
        ))),
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), Declined> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid) {
        true => Ok(()),
        false => Err(Declined(format!(
            "invalid {kind}: use up to {NAME_BYTES_MAX} letters, digits or -_.:"
        ))),
    }
}

fn drain(
    map: &mut ClusterMap,
    node: NodeId,
    force: bool,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    match member(map, node)?.state {
        MemberState::Joining => return Err(Declined(format!("node {node} is still joining"))),
        MemberState::Drained | MemberState::Leaving => return Ok(()),
        MemberState::Active => {}
    }
    let remaining = remaining_after_drain(map, node, reachable);
    let mut held = map.placement.held_by(node).filter(|id| map.is_used(*id) && !force);
    let endangered = held.find(|id| !is_served(map, *id, &remaining));
    drop(held);
    if let Some(partition) = endangered {
        let tables = map.schema.tables_of(map.schema.range_of(partition));
        let remedy = match tables.iter().next() {
            Some(table) if holders_of_keys(map, partition).len() == 1 => {
                format!("table {table} is not replicated; pass --force to accept its outage")
            }
            _ => "restart or undrain the other nodes, or pass --force".to_owned(),
        };
        return Err(Declined(format!(
            "stopping node {node} would leave {}: {remedy}",
            without_quorum(map, partition, &remaining)
        )));
    }
    member(map, node)?.state = MemberState::Drained;
    Ok(())
}

/// Returns a partition that would be unavailable without `node`, because other replicas are still
/// being rebuilt. Also returns the nodes of these replicas. [`MapEdit::Drain`] misses this case,
/// because it counts every reachable replica as complete.
///
/// `rebuilding` holds the partition and the node of each replica that is being rebuilt.
pub fn needed_during_rebuild(
    map: &ClusterMap,
    node: NodeId,
    running: &BTreeSet<NodeId>,
    rebuilding: &BTreeSet<(PartitionId, NodeId)>,
) -> Option<(PartitionId, BTreeSet<NodeId>)> {
    let others = remaining_after_drain(map, node, running);
    map.placement.held_by(node).filter(|id| map.is_used(*id)).find_map(|partition| {
        let replicas_of = |id| map.placement.replicas(id).iter().map(move |holder| (id, *holder));
        let replicas = map.schema.copies_of(partition).flat_map(replicas_of);
        let behind = replicas.filter(|one| rebuilding.contains(one) && others.contains(&one.1));
        let behind: BTreeSet<NodeId> = behind.map(|(_, holder)| holder).collect();
        let is_needed = !behind.is_empty() && !is_served(map, partition, &(&others - &behind));
        is_needed.then_some((partition, behind))
    })
}

/// Returns the durable tables with a partition that has a replica on one of `nodes`, and that the
/// other `running` nodes could not serve.
pub fn tables_that_need(
    map: &ClusterMap,
    nodes: &BTreeSet<NodeId>,
    running: &BTreeSet<NodeId>,
) -> TableSet {
    let others = running - nodes;
    let needs_them = |id| {
        map.placement.replicas(id).iter().any(|node| nodes.contains(node))
            && !is_served(map, id, &others)
    };
    let durable = map.schema.classes().filter(|(_, class)| class.is_logged());
    let ranges = durable.filter(|(range, _)| map.schema.ids_of(*range).any(needs_them));
    ranges.flat_map(|(range, _)| map.schema.tables_of(range).iter()).collect()
}

/// Returns the `running` nodes other than `node` and the drained ones, which may be stopped at any
/// time.
fn remaining_after_drain(
    map: &ClusterMap,
    node: NodeId,
    running: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let stays = |other: &NodeId| {
        *other != node
            && map.members.get(other).is_some_and(|one| one.state != MemberState::Drained)
    };
    running.iter().copied().filter(stays).collect()
}

/// Returns the nodes of a partition's replicas. For an eventual table, these include the nodes of
/// the other partitions with the same keys.
fn holders_of_keys(map: &ClusterMap, partition: PartitionId) -> Vec<NodeId> {
    map.schema.copies_of(partition).flat_map(|id| map.placement.replicas(id)).copied().collect()
}

/// Returns whether `nodes` suffice to read and write the keys of a partition.
fn is_served(map: &ClusterMap, partition: PartitionId, nodes: &BTreeSet<NodeId>) -> bool {
    let holders = holders_of_keys(map, partition);
    if !map.schema.class_of(partition).is_some_and(Class::is_eventual) {
        return has_quorum(&holders, nodes);
    }
    let left = holders.iter().filter(|node| nodes.contains(node)).count();
    let tables = map.schema.tables_of(map.schema.range_of(partition)).iter();
    tables.map(|table| map.schema.options(table)).all(|one| left >= one.read.max(one.write).into())
}

/// Gives each selected partition whose only replica is on `node` an empty replica on another node.
/// Does the same for an in-memory partition whose handover to `node` has stalled.
fn abandon(
    map: &mut ClusterMap,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
    is_selected: impl Fn(&ClusterMap, PartitionId) -> bool,
) -> Result<(), Declined> {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (id, _) in map.members.iter().filter(|(id, one)| one.may_hold() && reachable.contains(id)) {
        counts.insert(*id, map.placement.held_by(*id).count());
    }
    for id in map.placement.partitions() {
        let assignment = &map.placement.assignments[&id];
        let &[source] = &assignment.replicas[..] else { continue };
        let moving = assignment.moving.as_ref();
        let is_handed_over =
            moving.is_some_and(|one| one.to == [node] && one.phase != MovePhase::Copy);
        if source != node && !is_handed_over || !is_selected(map, id) {
            continue;
        }
        let is_logged = map.schema.class_of(id).is_some_and(Class::is_logged);
        if is_handed_over && is_logged {
            return Err(Declined(format!(
                "node {source} was handing partition {id} over to node {node}: try again in 15 s. If \
                 this error remains, stop node {source}, run `admin recover --node {source} --lost \
                 {node}`, and start it again"
            )));
        }
        if moving.is_some_and(|moving| moving.phase == MovePhase::Switch) {
            return Err(Declined(format!(
                "partition {id} may have reached another node: try again in 10 s"
            )));
        }
        let has_copy = |other| {
            map.schema.copies_of(id).any(|copy| copy != id && map.placement.holds(copy, other))
        };
        let free = counts.iter_mut().filter(|(other, _)| !has_copy(**other));
        let Some((&to, count)) = free.min_by_key(|(_, count)| **count) else {
            return Err(Declined(format!("no node can take partition {id}: add a node first")));
        };
        *count += 1;
        let revision = map.revision + 1;
        let assignment = Assignment {
            replicas: vec![to],
            since: [(to, revision)].into(),
            lowest_term: (!is_logged).then(|| first_term_at(revision)),
            ..Assignment::default()
        };
        map.placement.assignments.insert(id, assignment);
    }
    Ok(())
}

fn finalize(map: &mut ClusterMap, version: u32) -> Result<(), Declined> {
    if version <= map.version {
        return Ok(());
    }
    match map.members.iter().find(|(_, member)| member.newest_version < version) {
        None => {
            map.version = version;
            Ok(())
        }
        Some((node, Member { newest_version: 0, .. })) => Err(Declined(format!(
            "node {node} is unreachable, so its release is unknown: start or decommission it first"
        ))),
        Some((node, _)) => {
            Err(Declined(format!("node {node} does not support version {version}: upgrade it")))
        }
    }
}

fn cancel(map: &mut ClusterMap) {
    map.moves.is_paused = true;
    map.repartitions.retain(|one| one.phase != SplitPhase::Gather);
    for assignment in map.placement.assignments.values_mut() {
        assignment.moving.take_if(|moving| moving.phase == MovePhase::Copy);
    }
    let is_cancelled = |node: &NodeId| !map.is_vacated(*node);
    for node in map.members.keys().copied().filter(is_cancelled).collect::<Vec<_>>() {
        if let Some(member) =
            map.members.get_mut(&node).filter(|one| one.state == MemberState::Leaving)
        {
            member.state = MemberState::Active;
        }
    }
}

/// Returns the map after the whole plan, if the joining nodes arrive and the selected other nodes
/// run.
fn complete_with(map: &ClusterMap, is_running: impl Fn(NodeId) -> bool) -> ClusterMap {
    let mut future = map.clone();
    for (node, member) in &mut future.members {
        member.is_unreachable = member.state != MemberState::Joining && !is_running(*node);
        member.unlinked.clear();
        if member.state == MemberState::Joining {
            member.state = MemberState::Active;
        }
    }
    planner::complete(&future)
}

/// Checks a valid decommission for risks that an operator must confirm. `before` and `after` are
/// the maps without and with the decommission.
///
/// # Errors
/// The risk and its remedy: the removal cannot finish with the `running` nodes, or it gives one
/// zone a quorum.
pub fn check_removal(
    before: &ClusterMap,
    after: &ClusterMap,
    running: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    let state = |map: &ClusterMap, node| map.members.get(&node).map(|member| member.state);
    let is_leaving = |map, node| state(map, node) == Some(MemberState::Leaving);
    let now = complete_with(after, |node| running.contains(&node));
    let mut removed = running.iter().filter(|node| is_leaving(after, **node));
    if let Some(node) = removed
        .find(|node| !is_leaving(before, **node) && now.placement.held_by(**node).next().is_some())
    {
        let down = after.members.iter().filter(|(id, one)| one.may_hold() && !running.contains(id));
        let down: Vec<String> = down.map(|(id, _)| format!("node {id}")).collect();
        return Err(Declined(format!(
            "the running nodes cannot take all replicas of node {node}: restart or replace {} first",
            down.join(" and ")
        )));
    }
    let [earlier, later] = [before, after].map(|map| complete_with(map, |_| true));
    match zone_with_quorum(&later).filter(|_| zone_with_quorum(&earlier).is_none()) {
        Some(zone) => Err(Declined(format!(
            "zone {zone} would hold a quorum: add a node in another zone first"
        ))),
        None => Ok(()),
    }
}

/// Returns a zone that holds a majority of the replicas of a replicated partition.
pub fn zone_with_quorum(map: &ClusterMap) -> Option<&str> {
    let zone = |node: &NodeId| map.members.get(node)?.node.zone.as_deref();
    map.placement.iter().find_map(|(_, one)| {
        let count = |name| one.replicas.iter().filter(|node| zone(node) == Some(name)).count();
        let holds_quorum = |name: &_| count(*name) > 1 && 2 * count(*name) > one.replicas.len();
        one.replicas.iter().filter_map(zone).find(holds_quorum)
    })
}

/// Checks that the plan can empty all leaving nodes, and give every partition its replicas.
fn check_plan(map: &ClusterMap, reachable: &BTreeSet<NodeId>) -> Result<(), Declined> {
    let planned = complete_with(map, |_| true);
    let holders = planned.members.values().filter(|member| member.may_hold()).count();
    for (partition, assignment) in planned.placement.iter() {
        let class = map.class_of(partition);
        let is_leaving = |node: &&NodeId| map.members[*node].state == MemberState::Leaving;
        let stuck = assignment.replicas.iter().find(is_leaving);
        let replicas = usize::from(map.catalog_replicas(partition).unwrap_or(class.replicas));
        // A class without tables can keep fewer replicas than it had.
        let is_incomplete = assignment.replicas.len() != replicas && map.is_used(partition);
        if stuck.is_some() || is_incomplete {
            let replicas = replicas.max(map.schema.copies_of(partition).count());
            let nodes = if replicas == 1 { "node" } else { "nodes" };
            return Err(match holders < replicas {
                true => Declined(format!(
                    "partition {partition} needs {replicas} {nodes}, but only {holders} would be \
                     available: add or replace a node, or lower `replicas`"
                )),
                false => Declined(format!(
                    "no node can take a replica of partition {partition} within its memory, its \
                     disk and the zone rule: add a node first"
                )),
            });
        }
        let current = map.placement.replicas(partition);
        if let [node] = current
            && is_leaving(&node)
            && !reachable.contains(node)
        {
            return Err(Declined(format!(
                "only node {node} holds partition {partition}, and it is unreachable: restart it, \
                 or decommission it with --accept-loss to discard the keys that no other node has"
            )));
        }
        if current.iter().any(|node| is_leaving(&node)) && !has_quorum(current, reachable) {
            return Err(Declined(format!(
                "the replicas cannot move with {}: restart or replace the missing nodes first",
                without_quorum(map, partition, reachable)
            )));
        }
    }
    Ok(())
}

fn without_quorum(map: &ClusterMap, partition: PartitionId, nodes: &BTreeSet<NodeId>) -> String {
    let replicas = holders_of_keys(map, partition);
    let left = replicas.iter().filter(|node| nodes.contains(node)).count();
    format!("{left} of the {} replicas of partition {partition}", replicas.len())
}
