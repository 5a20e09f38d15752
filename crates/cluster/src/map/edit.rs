//! Requests to change the cluster map, and the checks that refuse unsafe ones.
//!
//! Every edit is idempotent, so it can be repeated after a conflict or an unknown outcome.

use super::controller::has_quorum;
use super::{ClusterMap, Member, MemberState, planner};
use crate::placement::MovePhase;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::node::{NODES_MAX, Node, Service};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The valid rates of a move, in bytes per second.
const RATES: RangeInclusive<u64> = 64 << 10..=1 << 40;

/// The maximum length of a host name or a zone, in bytes.
const NAME_BYTES_MAX: usize = 253;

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
}

impl MapEdit {
    /// Returns whether the edit is accepted only if the planner can carry it out. That depends on
    /// the sizes of the partitions.
    pub fn needs_plan(&self) -> bool {
        matches!(self, MapEdit::Decommission(_) | MapEdit::SetReplicas(..))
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
) -> Result<ClusterMap, String> {
    let mut next = map.clone();
    edits.iter().try_for_each(|edit| apply_one(&mut next, edit, reachable))?;
    if next == *map {
        return Ok(next);
    }
    next.revision += 1;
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
) -> Result<(), String> {
    match edit {
        MapEdit::Join(node) if !map.members.contains_key(&node.id) => add(map, node)?,
        MapEdit::Join(node) | MapEdit::Relocate(node) => {
            let old = member(map, node.id)?.node.clone();
            if old.has_addresses_of(node) {
                return Ok(());
            }
            let has_moved = (&old.host, old.peer) != (&node.host, node.peer);
            if matches!(edit, MapEdit::Join(_)) && has_moved && reachable.contains(&node.id) {
                let (id, address) = (node.id, old.address(Service::Peer));
                return Err(format!("node {id} is running at {address}: choose another id"));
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
        MapEdit::Decommission(node) => member(map, *node)?.state = MemberState::Leaving,
        MapEdit::SetReplicas(class, replicas) => {
            let class = map.classes.get_mut(*class).filter(|class| class.is_movable);
            let class = class.ok_or("only strong tables with a log can change their replicas")?;
            if ![1, 3, 5, 7].contains(replicas) {
                return Err(format!("{replicas} replicas are invalid: use 1, 3, 5 or 7"));
            }
            class.replicas = *replicas;
        }
        MapEdit::Pause(is_paused) => map.moves.is_paused = *is_paused,
        MapEdit::Cancel => cancel(map),
        MapEdit::SetRate(rate) if !RATES.contains(rate) => {
            return Err(format!("a rate of {rate} bytes per second is invalid: use 64KiB to 1TiB"));
        }
        MapEdit::SetRate(rate) => map.moves.rate = *rate,
        MapEdit::SetRebuildAfter(ms @ ..1_000) => {
            return Err(format!("rebuilding after {ms} ms is too early: use at least 1s"));
        }
        MapEdit::SetRebuildAfter(ms) => map.moves.rebuild_after_ms = *ms,
    }
    Ok(())
}

fn member(map: &mut ClusterMap, node: NodeId) -> Result<&mut Member, String> {
    if map.removed.contains(&node) {
        return Err(format!("node {node} has been removed from the cluster"));
    }
    let ids: Vec<String> = map.members.keys().map(NodeId::to_string).collect();
    let unknown = || format!("unknown node {node}: the nodes are {}", ids.join(", "));
    map.members.get_mut(&node).ok_or_else(unknown)
}

fn add(map: &mut ClusterMap, node: &Node) -> Result<(), String> {
    if map.removed.contains(&node.id) {
        let used = map.members.keys().chain(&map.removed);
        let next = used.map(|node| u32::from(node.0) + 1).max().unwrap_or(1);
        return Err(format!(
            "node {} has been removed, and ids are never reused: choose a new id, such as {next}",
            node.id
        ));
    }
    if map.members.len() >= NODES_MAX {
        return Err(format!("the cluster already has the maximum of {NODES_MAX} nodes"));
    }
    if let Some(closed) = map.members.values().find(|member| member.node.peer == 0) {
        return Err(format!("node {} has no peer port: restart it with one", closed.node.id));
    }
    let first = map.members.values().next().map(|member| member.node.cluster_client.is_some());
    if first.is_some_and(|has_port| has_port != node.cluster_client.is_some()) {
        return Err("either all nodes or none must have a `cluster_client` port".to_owned());
    }
    check_node(map, node)?;
    map.members.insert(node.id, Member::new(node.clone(), MemberState::Joining));
    Ok(())
}

/// Checks a node's entry, which may come from another process.
fn check_node(map: &ClusterMap, node: &Node) -> Result<(), String> {
    let others = || map.members.values().map(|member| &member.node).filter(|one| one.id != node.id);
    if node.id.0 == 0 || node.peer == 0 && others().next().is_some() {
        return Err("a node needs an id and a peer port other than 0".to_owned());
    }
    if node.advertise.ports.len() > node.client_ports().len() {
        return Err(format!("node {} advertises more ports than it has", node.id));
    }
    [&node.host]
        .into_iter()
        .chain(&node.advertise.host)
        .try_for_each(|host| check_name("host", host))?;
    node.zone.iter().try_for_each(|zone| check_name("zone", zone))?;
    match others().find(|other| (&other.host, other.peer) == (&node.host, node.peer)) {
        None => Ok(()),
        Some(other) => Err(format!(
            "{} is the peer address of node {}: choose another port, or reuse that id to replace \
             the node",
            node.address(Service::Peer),
            other.id
        )),
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid) {
        true => Ok(()),
        false => Err(format!("invalid {kind}: use up to {NAME_BYTES_MAX} letters, digits or -_.:")),
    }
}

fn drain(
    map: &mut ClusterMap,
    node: NodeId,
    force: bool,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), String> {
    match member(map, node)?.state {
        MemberState::Joining => return Err(format!("node {node} is still joining")),
        MemberState::Drained | MemberState::Leaving => return Ok(()),
        MemberState::Active => {}
    }
    // A drained node may be stopped at any time.
    let stays = |other: &NodeId| {
        *other != node
            && map.members.get(other).is_some_and(|one| one.state != MemberState::Drained)
    };
    let remaining: BTreeSet<NodeId> = reachable.iter().copied().filter(stays).collect();
    // An eventual or in-memory table has no quorum to lose.
    let mut held = map.placement.held_by(node).filter(|id| map.class_of(*id).is_movable && !force);
    let endangered = held.find(|id| !has_quorum(map.placement.replicas(*id), &remaining));
    drop(held);
    if let Some(partition) = endangered {
        return Err(format!(
            "stopping node {node} would leave {}: restart or undrain the other nodes, or pass --force",
            without_quorum(map, partition, &remaining)
        ));
    }
    member(map, node)?.state = MemberState::Drained;
    Ok(())
}

fn cancel(map: &mut ClusterMap) {
    map.moves.is_paused = true;
    for assignment in &mut map.placement.assignments {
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

/// Checks that the plan can empty all leaving nodes, and give every partition its replicas.
fn check_plan(map: &ClusterMap, reachable: &BTreeSet<NodeId>) -> Result<(), String> {
    let mut future = map.clone();
    for member in future.members.values_mut().filter(|one| one.state == MemberState::Joining) {
        member.state = MemberState::Active;
    }
    let planned = planner::complete(&future);
    let holders = future.members.values().filter(|member| member.may_hold()).count();
    for (partition, assignment) in planned.placement.iter() {
        let class = map.class_of(partition);
        let is_leaving = |node: &&NodeId| map.members[*node].state == MemberState::Leaving;
        let stuck = assignment.replicas.iter().find(is_leaving);
        if let Some(node) = stuck.filter(|_| !class.is_movable) {
            return Err(format!(
                "node {node} holds partition {partition} of an eventual or in-memory table, which \
                 cannot move: replace the node with a new one that has the same id"
            ));
        }
        let replicas = usize::from(class.replicas);
        if class.is_movable && (stuck.is_some() || assignment.replicas.len() != replicas) {
            let nodes = if replicas == 1 { "node" } else { "nodes" };
            return Err(match holders < replicas {
                true => format!(
                    "partition {partition} needs {replicas} {nodes}, but only {holders} would be \
                     available: add a node first, or lower `replicas`"
                ),
                false => format!(
                    "no node can take a replica of partition {partition} within its memory limit \
                     and the zone rule: add a node first"
                ),
            });
        }
        let current = map.placement.replicas(partition);
        if current.iter().any(|node| is_leaving(&node)) && !has_quorum(current, reachable) {
            return Err(format!(
                "the replicas cannot move with {}: restart or replace the missing nodes first",
                without_quorum(map, partition, reachable)
            ));
        }
    }
    Ok(())
}

fn without_quorum(map: &ClusterMap, partition: PartitionId, nodes: &BTreeSet<NodeId>) -> String {
    let replicas = map.placement.replicas(partition);
    let left = replicas.iter().filter(|node| nodes.contains(node)).count();
    format!("{left} of the {} replicas of partition {partition}", replicas.len())
}
