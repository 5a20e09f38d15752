//! `admin decommission`, `drain`, `undrain` and `moves`, which edit the cluster map: the record of
//! the nodes and their replicas.
//!
//! The edits are sent with `CLUSTER RECONFIGURE`. The cluster checks and stores them, and carries
//! them out by itself, so interrupting the tool stops only its wait.

use super::dialogue::confirm;
use super::{Cluster, Node, call, partitions, show, unexpected_reply};
use crate::link::Link;
use crate::output::{Failure, FailureKind};
use clap::{Args, Subcommand};
use indicatif::{HumanBytes, HumanDuration};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::size::Size;
use quorate_cluster::map::edit::{self, MapEdit};
use quorate_cluster::map::repartition::unreached_counts;
use quorate_cluster::map::{ClusterMap, MemberState, planner};
use quorate_cluster::node_health::HealthSummary;
use quorate_console::health::numbered;
use quorate_console::status_page::StatusPage;
use quorate_resp::Value;
use quorate_transport::socket::blocking;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The interval at which a waiting command reads the cluster's status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The shortest interval between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The time for which a command waits for leaders to reach their preferred nodes, and for a missing
/// node to return.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of replicas per node below which a placement counts as coarse. One replica more or
/// less then changes a node's share by more than a quarter.
const REPLICAS_PER_NODE_MIN: usize = 4;

/// The arguments of `admin decommission`.
#[derive(Debug, Args)]
pub(super) struct DecommissionOptions {
    /// IDs of the nodes; they may be dead
    #[arg(required = true)]
    nodes: Vec<u16>,
    /// Return once the cluster has accepted the request
    #[arg(long)]
    no_wait: bool,
    /// Proceed even if a zone would gain a quorum, or a node that must take replicas is down
    #[arg(long)]
    force: bool,
    /// Discard the keys that only an unreachable node holds
    #[arg(long)]
    accept_loss: bool,
}

/// The subcommands of `admin moves`.
#[derive(Debug, Subcommand)]
pub(super) enum MovesCommand {
    /// Start no further moves; those in progress finish
    Pause,
    /// Start moves again
    Resume,
    /// Pause, abandon the copies in progress, and cancel all decommissions
    Cancel,
    /// Set the maximum rate at which a node sends or receives copies of replicas
    Rate {
        /// Bytes per second, such as 64MiB
        #[arg(value_parser = parse_rate)]
        size: u64,
    },
    /// Wait until all nodes have joined or left, and all replicas and leaders are in place
    Wait,
}

fn parse_rate(text: &str) -> Result<u64, String> {
    match Size::parse(text) {
        Some(Size::Bytes(bytes)) => Ok(bytes),
        _ => Err("expected a size, such as 64MiB".into()),
    }
}

impl Cluster {
    /// Returns the latest map that any node has reported.
    pub(super) fn map(&self) -> Option<ClusterMap> {
        StatusPage::latest(self.statuses())?.map.clone()
    }

    pub(super) fn required_map(&self) -> Result<ClusterMap, Failure> {
        self.statuses().next().ok_or_else(no_node)?;
        self.map().ok_or_else(|| "no node reports a cluster map: check `admin status`".into())
    }

    /// Returns the nodes that have reported their status.
    fn running(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().filter(|node| node.status.is_some()).map(|node| NodeId(node.id)).collect()
    }

    /// Returns the nodes that hold replicas, but have not reported their status.
    fn missing_holders(&self, map: &ClusterMap) -> Vec<u16> {
        let running = self.running();
        let missing = map.members.keys().filter(|node| !running.contains(node));
        missing
            .filter(|node| map.placement.held_by(**node).next().is_some())
            .map(|id| id.0)
            .collect()
    }

    /// Returns two running nodes, of which the first reports that it does not reach the second.
    fn missing_link(&self) -> Option<(u16, u16)> {
        let running = self.running();
        self.nodes.iter().find_map(|node| {
            let status = node.status.as_ref()?;
            let mut ids = status.own.unreachable.iter().chain(&status.own.never_connected).copied();
            Some((node.id, ids.find(|id| running.contains(&NodeId(*id)))?))
        })
    }

    /// Returns the partition and the node of each replica that is being rebuilt.
    fn rebuilding(&self) -> BTreeSet<(PartitionId, NodeId)> {
        let mut all = BTreeSet::new();
        for node in &self.nodes {
            let rebuilding = node.replicas().filter(|one| one.rebuilding);
            all.extend(rebuilding.map(|one| (PartitionId(one.id), NodeId(node.id))));
        }
        all
    }

    /// Connects to the first node that is ready.
    pub(super) fn any_link(&self) -> Result<Link, Failure> {
        let nodes = self.nodes.iter().filter_map(|node| Some((node, node.status.as_ref()?)));
        let best = nodes.min_by_key(|(_, status)| status.own.health != HealthSummary::Ready);
        best.ok_or_else(no_node)?.0.link()
    }

    /// Sends edits to the first node that can store them, and returns the resulting map.
    pub(super) fn edit(&self, edits: &[MapEdit], is_dry_run: bool) -> Result<ClusterMap, Failure> {
        let edits = serde_json::to_string(edits).map_err(|error| error.to_string())?;
        let args = ["CLUSTER", "RECONFIGURE", &edits, "DRYRUN"];
        let args = &args[..3 + usize::from(is_dry_run)];
        let mut nodes: Vec<&Node> =
            self.nodes.iter().filter(|node| node.status.is_some()).collect();
        // A node that is cut off would judge the quorums wrongly.
        nodes.sort_by_key(|node| {
            node.status.as_ref().is_none_or(|status| status.own.health != HealthSummary::Ready)
        });
        let (mut problem, mut doubt) = (no_node(), "");
        for node in nodes {
            let link = node.link();
            let is_sent = link.is_ok() && !is_dry_run;
            problem = match link.and_then(|mut link| call(&mut link, args)) {
                Ok(Value::Bulk(map)) => {
                    return ClusterMap::parse(&map).ok_or("invalid cluster map".into());
                }
                Ok(Value::Error(error)) if error.starts_with("ERR ") => {
                    return Err(format!("{}{doubt}", &error[4..]).into());
                }
                Ok(other) => unexpected_reply(&other).about(format!("node {}", node.id)),
                Err(error) => error.about(format!("node {}", node.id)),
            };
            if is_sent {
                doubt = "; an earlier attempt may have succeeded, so check `admin status`";
            }
        }
        Err(problem)
    }

    /// Reads the status until `is_done` holds for a map of at least this revision, and prints the
    /// progress meanwhile.
    pub(super) fn wait(
        &mut self,
        revision: u64,
        mut is_done: impl FnMut(&Cluster, &ClusterMap) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let (mut printed, mut printed_at) = (String::new(), None::<Instant>);
        loop {
            self.follow_map();
            let map = self.required_map()?;
            if map.revision >= revision && is_done(self, &map)? {
                return Ok(());
            }
            let (mut lines, missing) = (summary(self, &map), self.missing_holders(&map));
            if !missing.is_empty() {
                lines.push(format!("Not responding: {}.", numbered("node", missing)));
            }
            let progress = lines.join("\n");
            let is_due = printed_at.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL);
            if is_due && progress != printed && !progress.is_empty() {
                show(&progress)?;
                (printed, printed_at) = (progress, Some(Instant::now()));
            }
            blocking::sleep(POLL_INTERVAL);
            self.refresh_statuses();
        }
    }
}

fn no_node() -> Failure {
    FailureKind::Unreachable.with("no node is reachable")
}

/// Runs `admin decommission`.
pub(super) fn decommission(
    mut cluster: Cluster,
    options: &DecommissionOptions,
) -> Result<(), Failure> {
    let &DecommissionOptions { ref nodes, no_wait, force, accept_loss } = options;
    let mut edits: Vec<_> = nodes.iter().map(|node| MapEdit::Decommission(NodeId(*node))).collect();
    let running = cluster.running();
    let down = nodes.iter().map(|node| NodeId(*node)).filter(|node| !running.contains(node));
    edits.extend(down.filter(|_| accept_loss).map(MapEdit::Abandon));
    if !force {
        let (before, after) = (cluster.required_map()?, cluster.edit(&edits, true)?);
        edit::check_removal(&before, &after, &running)
            .map_err(|risk| format!("{risk}, or pass --force"))?;
    }
    let named = numbered("node", nodes.iter().copied());
    let loss = if accept_loss { ", with the keys that no other node holds" } else { "" };
    confirm(&format!("remove {named} from cluster '{}' for good{loss}", cluster.name))?;
    let map = cluster.edit(&edits, false)?;
    if no_wait {
        return show(&format!("decommissioning {named}: `admin status` shows the progress"));
    }
    cluster.wait(map.revision, |_, map| {
        let mut remaining =
            nodes.iter().filter_map(|node| map.members.get(&NodeId(*node))).peekable();
        let is_done = remaining.peek().is_none();
        match remaining.find(|member| member.state != MemberState::Leaving) {
            Some(member) => {
                Err(format!("the decommission of node {} was cancelled", member.node.id).into())
            }
            None => Ok(is_done),
        }
    })?;
    show(&format!("removed {named}: update the configuration file, and delete the old data"))
}

/// Runs `admin drain`.
pub(super) fn drain(mut cluster: Cluster, node: u16, force: bool) -> Result<(), Failure> {
    if !force {
        check_rebuilding(&cluster, NodeId(node))?;
    }
    let map = cluster.edit(&[MapEdit::Drain { node: NodeId(node), force }], false)?;
    let begun = Instant::now();
    cluster.wait(map.revision, |cluster, map| {
        let shared = map.placement.partitions().filter(|id| map.placement.is_replicated(*id));
        let led = shared.filter(|id| cluster.leader(id.0) == Some(node)).count();
        match led > 0 && begun.elapsed() > SETTLE_TIMEOUT {
            true => {
                Err(format!("node {node} still leads {led} partitions: check `admin status`")
                    .into())
            }
            false => Ok(led == 0),
        }
    })?;
    show(&format!("node {node} is drained; `admin undrain {node}` returns it to service"))
}

/// Refuses to drain a node whose partitions need it because other replicas are still being rebuilt.
fn check_rebuilding(cluster: &Cluster, node: NodeId) -> Result<(), Failure> {
    let (running, rebuilding) = (cluster.running(), cluster.rebuilding());
    match edit::needed_during_rebuild(&cluster.required_map()?, node, &running, &rebuilding) {
        None => Ok(()),
        Some((partition, nodes)) => Err(format!(
            "partition {partition} is still being rebuilt on {}: wait until `admin status` is \
             healthy, or pass --force",
            numbered("node", nodes.iter().map(|node| node.0))
        )
        .into()),
    }
}

/// Runs `admin undrain`.
pub(super) fn undrain(cluster: &Cluster, node: u16) -> Result<(), Failure> {
    cluster.edit(&[MapEdit::Undrain(NodeId(node))], false)?;
    show(&format!("node {node} is in service"))
}

/// Runs `admin moves`.
pub(super) fn moves(cluster: Cluster, command: &MovesCommand) -> Result<(), Failure> {
    let (edit, done) = match *command {
        MovesCommand::Pause => (MapEdit::Pause(true), "moves are paused".to_owned()),
        MovesCommand::Resume => (MapEdit::Pause(false), "moves are resumed".to_owned()),
        MovesCommand::Cancel => (
            MapEdit::Cancel,
            "moves are cancelled, and paused until `admin moves resume`".to_owned(),
        ),
        MovesCommand::Rate { size } => (
            MapEdit::SetRate(size),
            format!("a node sends and receives at most {}/s", HumanBytes(size)),
        ),
        MovesCommand::Wait => {
            return wait_until_settled(cluster);
        }
    };
    cluster.edit(&[edit], false)?;
    show(&done)
}

/// Runs `admin moves wait`. A leader may stay away from its preferred node for good, for example
/// after `transfer-leader`, so the wait for leaders is limited.
fn wait_until_settled(mut cluster: Cluster) -> Result<(), Failure> {
    let (mut placed_at, mut blocked_at, mut are_led) = (None, None, false);
    cluster.wait(0, |cluster, map| {
        let missing = cluster.missing_holders(map);
        let is_moving = map.placement.iter().any(|(_, one)| one.moving.is_some());
        if has_lasted(&mut blocked_at, !missing.is_empty() && !is_moving) {
            return Err(format!(
                "the replicas on {} are unavailable: restart, replace or decommission each such node",
                numbered("node", missing)
            ).into());
        }
        let is_complete = missing.is_empty() && cluster.rebuilding().is_empty() && is_placed(map);
        let mut partitions = map.placement.iter();
        are_led = partitions
            .all(|(id, one)| cluster.leader(id.0) == one.replicas.first().map(|node| node.0));
        Ok(has_lasted(&mut placed_at, is_complete) || is_complete && are_led)
    })?;
    show(match are_led {
        true => "all replicas and leaders are in place",
        false => "all replicas are in place, but some leaders are not: see `admin status`",
    })
}

/// Records in `since` when a condition became true. Returns whether that was [`SETTLE_TIMEOUT`]
/// ago.
fn has_lasted(since: &mut Option<Instant>, is_true: bool) -> bool {
    *since = is_true.then(|| since.unwrap_or_else(Instant::now));
    since.is_some_and(|at| at.elapsed() > SETTLE_TIMEOUT)
}

/// Returns whether no node is joining or leaving, and no move, split or merge remains.
fn is_placed(map: &ClusterMap) -> bool {
    let mut states = map.members.values().map(|member| member.state);
    !states.any(|state| matches!(state, MemberState::Joining | MemberState::Leaving))
        && map.table_change.is_none()
        && map.repartitions.is_empty()
        && unreached_counts(map).is_empty()
        && planner::is_complete(map)
}

/// Returns the lines of `admin status` about nodes that are not simply active, and about moves.
pub(super) fn summary(cluster: &Cluster, map: &ClusterMap) -> Vec<String> {
    let mut lines = Vec::new();
    for (state, label) in [
        (MemberState::Joining, "Joining"),
        (MemberState::Drained, "Drained"),
        (MemberState::Leaving, "Decommissioning"),
    ] {
        let nodes: Vec<u16> = map.nodes_in(state).map(|node| node.0).collect();
        lines.extend((!nodes.is_empty()).then(|| format!("{label}: {}.", numbered("node", nodes))));
    }
    let dead: Vec<u16> =
        map.members.values().filter(|one| one.is_dead).map(|one| one.node.id.0).collect();
    lines.extend((!dead.is_empty()).then(|| format!("Dead: {}.", numbered("node", dead))));
    let (running, members) = (cluster.running(), map.voters().count());
    let up = map.voters().filter(|node| running.contains(node)).count();
    if 2 * up <= members {
        lines.push(format!(
            "No node can join or leave while only {up} of {members} members run: restart a member, or \
             replace it under its old id."
        ));
    }
    let moves = remaining_moves(map);
    let cut = cluster.missing_link().filter(|_| moves.is_some());
    lines.extend(moves);
    lines.extend(cut.map(|(one, other)| {
        format!(
            "Node {one} does not reach node {other}, which blocks some moves: check the network."
        )
    }));
    let closed: Vec<u16> = map.closed_tables().iter().map(|table| table.index() as u16).collect();
    if !closed.is_empty() {
        lines.push(format!("Moving {} to other partitions.", numbered("table", closed)));
    }
    let planned = planner::complete(map);
    let is_stuck = |(node, member): &(&NodeId, &quorate_cluster::map::Member)| {
        !member.may_hold() && planned.placement.held_by(**node).next().is_some()
    };
    let stuck: Vec<u16> = map.members.iter().filter(is_stuck).map(|(node, _)| node.0).collect();
    if !stuck.is_empty() {
        lines.push(format!(
            "Some replicas of {} have nowhere to go: start, add or replace a node.",
            numbered("node", stuck)
        ));
    }
    let full: Vec<u16> = planner::full_nodes(map).iter().map(|node| node.0).collect();
    if !full.is_empty() {
        lines.push(format!(
            "No further replica fits on {}: add memory, disk space or nodes.",
            numbered("node", full)
        ));
    }
    if let Some(zone) = edit::zone_with_quorum(&planned) {
        lines.push(format!("Zone {zone} holds a quorum: add nodes in other zones."));
    } else if let Some(zone) = edit::zone_with_quorum(map) {
        lines.push(format!("Zone {zone} holds a quorum until the moves have finished."));
    }
    if map.moves.is_paused {
        lines.push("Moves are paused until `admin moves resume`.".into());
    }
    lines.extend(partitions::progress(map));
    lines.extend(coarse_partitions(map));
    lines
}

/// Warns about tables whose fixed count gives some nodes much more data than others.
fn coarse_partitions(map: &ClusterMap) -> Option<String> {
    let nodes = map.members.values().filter(|member| member.may_hold()).count().max(1);
    map.schema.classes().find_map(|(range, class)| {
        let count = map.schema.ids_of(range).len();
        let replicas = count * usize::from(class.of_keys().replicas);
        let (is_fixed, remedy) = match class.is_elastic() {
            // A count of 1 keeps a table whole on purpose.
            true => (
                count > 1 && map.schema.fixed_count(range) == Some(count as u16),
                "raise or remove `partitions`",
            ),
            false => (
                !map.schema.tables_of(range).is_empty(),
                "restore a backup into a cluster with more",
            ),
        };
        (is_fixed
            && nodes > 3
            && replicas < REPLICAS_PER_NODE_MIN * nodes
            && !replicas.is_multiple_of(nodes))
        .then(|| format!("{count} partitions spread unevenly over {nodes} nodes: {remedy}."))
    })
}

/// Describes the moves in progress and in the plan, if there are any.
pub(super) fn remaining_moves(map: &ClusterMap) -> Option<String> {
    let planner::RemainingMoves { count, bytes, seconds, .. } = planner::remaining(map)?;
    let time = HumanDuration(Duration::from_secs(seconds));
    Some(match bytes {
        0 => format!("Moves left: {count}."),
        _ => format!("Moves left: {count}, with {}; about {time}.", HumanBytes(bytes)),
    })
}
