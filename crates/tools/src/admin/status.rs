//! `status`: the cluster's health in one sentence, followed by its nodes, its tables, and the
//! partitions that have a problem.

use super::progress::human_bytes;
use super::{Cluster, Node, set_field, show};
use crate::output::{Failure, FailureKind};
use indicatif::HumanCount;
use quorate_base::archive::{ArchiveStatus, ClusterRole};
use quorate_base::ids::PartitionId;
use quorate_base::schema::Stage;
use quorate_commands::stats::{format_partition_count, runs};
use quorate_console::health::{ClusterHealth, HealthLevel, best_report};
use quorate_console::layout::{ReplicaPlace, TableLayout};
use quorate_console::status::{FollowerStatus, ReplicaStatus};
use quorate_console::status_page::{ClassMode, ClassStatus, StatusPage};
use quorate_transport::socket::blocking;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of partitions that are listed without `--partitions`.
const LISTED_MAX: usize = 20;

/// How often, and after what delay, the nodes are queried again if all of them respond but the
/// cluster is not healthy. Their reports are not simultaneous, so a routine handover can look like
/// a partition without a leader.
const RETRIES_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Prints the cluster's status. Fails unless the cluster is healthy, so that a script can wait for
/// the exit code 0 before it stops a node.
pub(super) fn status(mut cluster: Cluster, lists_all: bool) -> Result<(), Failure> {
    let judge = |nodes: &[Node]| {
        let statuses: Vec<_> = nodes.iter().map(|node| (node.id, node.status.as_ref())).collect();
        StatusPage::assess(&statuses)
            .ok_or_else(|| FailureKind::Unreachable.with("no node is reachable"))
    };
    let mut health = judge(&cluster.nodes)?;
    for _ in 0..RETRIES_MAX {
        if health.level == HealthLevel::Healthy || cluster.statuses().count() < cluster.nodes.len()
        {
            break;
        }
        blocking::sleep(RETRY_DELAY);
        cluster.refresh_statuses();
        health = judge(&cluster.nodes)?;
    }
    let role = cluster.map().map(|map| map.role.role);
    let nodes = cluster.nodes.iter().map(|node| json!({ "id": node.id, "status": node.status }));
    set_field("nodes", Vec::from_iter(nodes));
    set_field("cluster", &cluster.name);
    set_field("health", &health);
    set_field("role", role);
    match role {
        None | Some(ClusterRole::Primary) => {}
        Some(ClusterRole::Migrating) => {
            show("This cluster rejects writes until `admin cutover` ends its migration.")?;
        }
        _ => show("This cluster is not the primary, and rejects writes: see the last line.")?,
    }
    show(&describe(&cluster, &health, lists_all))?;
    describe_archive(&cluster).map_or(Ok(()), |line| show(&line))?;
    match health.level {
        HealthLevel::Healthy => Ok(()),
        _ => Err(FailureKind::Degraded.with("the cluster is not healthy")),
    }
}

/// Returns the cluster's report on its archive, if it has one.
pub(super) fn archive_report(cluster: &Cluster) -> Option<&ArchiveStatus> {
    best_report(cluster.statuses().filter_map(|status| status.own.archive.as_ref()))
}

/// Returns a line about the archive, if the cluster has one.
pub(super) fn describe_archive(cluster: &Cluster) -> Option<String> {
    let ArchiveStatus { is_active, newest, gaps, problem, role, applied, .. } =
        archive_report(cluster)?.clone();
    let at = |text, time| format!("{text} {}", quorate_logging::time::format(time));
    let mut parts = Vec::new();
    if role.is_primary() {
        parts.extend(newest.map(|time| at("restorable up to", time)));
    } else {
        parts.push(format!("{role}, rejects writes"));
        parts.extend(applied.map(|time| at("has the primary's state of", time)));
        parts.extend(
            (role == ClusterRole::Standby)
                .then(|| newest.map_or("catching up".into(), |time| at("up to date as of", time))),
        );
        parts
            .extend((role == ClusterRole::Restoring).then(|| "`admin promote` must finish".into()));
    }
    parts.extend((gaps > 0).then(|| format!("{gaps} gaps so far (see `admin history`)")));
    parts.extend(problem);
    parts.extend(
        parts
            .is_empty()
            .then(|| if is_active { "starting" } else { "no node is writing it" }.into()),
    );
    Some(format!("\nArchive: {}", parts.join("; ")))
}

fn describe(cluster: &Cluster, health: &ClusterHealth, lists_all: bool) -> String {
    let layout = StatusPage::latest(cluster.statuses()).map_or(&[][..], |page| &page.layout);
    let leaders = leaders(cluster);
    let places = layout.iter().flat_map(|tables| &tables.ranges).flatten();
    let all: BTreeSet<u32> = places.map(|place| place.partition).collect();
    let map = cluster.map();
    let is_sealed = |id: &&u32| {
        map.as_ref().is_some_and(|map| map.schema.is_in(PartitionId(**id), Stage::Sealed))
    };
    let (nodes, sealed) = (cluster.nodes.len(), all.iter().filter(is_sealed).count());
    let mut count = format_partition_count(all.len() - sealed);
    if sealed > 0 {
        count += &format!(", and {sealed} without slots");
    }
    let plural = if nodes == 1 { "" } else { "s" };
    let mut sections = vec![
        health.sentence.clone(),
        format!("cluster '{}': {nodes} node{plural}, {count}", cluster.name),
        node_table(cluster),
        class_table(cluster, layout, &leaders),
    ];
    let mut changes =
        cluster.map().map(|map| super::membership::summary(cluster, &map)).unwrap_or_default();
    changes.extend(
        cluster
            .map()
            .and_then(|mut map| map.decisions.pop())
            .map(|(_, sentence)| format!("Latest decision: {sentence}")),
    );
    changes.extend(super::upgrade::summary(cluster));
    changes.extend(super::divergence::summary(cluster));
    sections.extend((!changes.is_empty()).then(|| changes.join("\n")));
    let troubled = health.unavailable.iter().chain(&health.under_replicated).copied();
    let listed: Vec<u32> = match lists_all {
        true => all.into_iter().collect(),
        false if health.level == HealthLevel::Forming => Vec::new(),
        false => troubled.clone().take(LISTED_MAX).collect(),
    };
    if !listed.is_empty() {
        let mut text = partition_table(cluster, &listed, health, &leaders);
        if let omitted @ 1.. = troubled.count().saturating_sub(listed.len()) {
            text += &format!("\n... and {omitted} more with a problem; --partitions lists all");
        }
        sections.push(text);
    }
    let holds = leaders.values().flat_map(|leader| &leader.holds);
    let is_migrating = map.is_some_and(|map| map.role.role == ClusterRole::Migrating);
    for name in holds.collect::<BTreeSet<_>>() {
        let unhold = format!("send CLUSTER UNHOLD {name}");
        let remedy = if is_migrating { "run `admin promote`" } else { &unhold };
        sections.push(format!(
            "hold '{name}' suspends expiry and eviction; if its migration was abandoned, {remedy}"
        ));
    }
    sections.join("\n\n")
}

fn node_table(cluster: &Cluster) -> String {
    let row = |node: &Node| {
        let mut cells = vec![node.id.to_string(), format!("{}:{}", node.host, node.client)];
        let Some(status) = &node.status else {
            cells.push(if node.refusal().is_some() { "refused" } else { "unreachable" }.into());
            return cells;
        };
        let (own, bytes) = (&status.own, |n: u64| if n > 0 { human_bytes(n) } else { "-".into() });
        cells.extend([
            own.health.to_string(),
            own.version.clone(),
            uptime(own.uptime_ms / 1000),
            human_bytes(own.memory.used),
            bytes(own.memory.limit),
            bytes(own.memory.resident),
            bytes(status.log.map_or(0, |log| log.bytes)),
            own.disk.map_or("-".into(), |disk| human_bytes(disk.free)),
            node.replicas().filter(|one| one.leads()).count().to_string(),
            own.replicas.len().to_string(),
        ]);
        cells
    };
    let header = "NODE ADDRESS STATE VERSION >UPTIME >MEMORY >LIMIT >RESIDENT >LOG >FREE_DISK >LEADERS >REPLICAS";
    align(header, cluster.nodes.iter().map(row))
}

/// Lists the storage classes, each with the keys and bytes of one copy of its tables.
fn class_table(
    cluster: &Cluster,
    layout: &[TableLayout],
    leaders: &BTreeMap<u32, &ReplicaStatus>,
) -> String {
    let row = |class: &ClassStatus| {
        let tables = &class.tables;
        let own = layout.iter().find(|one| one.tables.iter().any(|table| tables.contains(table)));
        let ranges = own.map_or(&[][..], |own| &own.ranges);
        let sum = |field: fn(&ReplicaStatus) -> u64, format: fn(u64) -> String| {
            let largest = |range: &Vec<ReplicaPlace>| {
                let reports = range.iter().filter_map(|place| leaders.get(&place.partition));
                reports.map(|leader| field(leader)).max()
            };
            ranges.iter().map(largest).sum::<Option<u64>>().map_or("?".into(), format)
        };
        vec![
            runs(tables.iter().copied().map(u16::from)),
            match class.mode {
                _ if class.failover => "failover".into(),
                ClassMode::Strong => "strong".into(),
                ClassMode::Eventual => "eventual".into(),
            },
            class.durability.map_or("?", |durability| durability.name()).into(),
            class.replicas.to_string(),
            sum(|leader| leader.items, count),
            sum(|leader| leader.bytes, human_bytes),
        ]
    };
    let classes = cluster.statuses().take(1).flat_map(|status| &status.tables);
    align("TABLES MODE DURABILITY >REPLICAS >KEYS >SIZE", classes.map(row))
}

fn partition_table(
    cluster: &Cluster,
    ids: &[u32],
    health: &ClusterHealth,
    leaders: &BTreeMap<u32, &ReplicaStatus>,
) -> String {
    let unreachable: BTreeMap<_, _> =
        cluster.statuses().map(|status| (status.node, status.own.lost_peers())).collect();
    let is_displaced = |leader: &ReplicaStatus| leader.preferred != leader.leader;
    let row = |id: &u32| {
        let state = match (health.unavailable.contains(id), health.under_replicated.contains(id)) {
            (true, _) => "unavailable",
            (_, true) => "under-replicated",
            _ => "healthy",
        };
        let mut cells = vec![id.to_string(), state.into()];
        let Some(leader) = leaders.get(id) else {
            cells.push("none".into());
            return cells;
        };
        let node = leader.leader.unwrap_or_default();
        let lost = unreachable.get(&node).map_or(&[][..], Vec::as_slice);
        cells.extend([
            format!("{node}{}", if is_displaced(leader) { "*" } else { "" }),
            leader.term.to_string(),
            count(leader.commit),
            count(leader.applied),
            human_bytes(leader.log_bytes),
            count(leader.items),
            leader.followers.iter().map(|one| follower(one, lost)).collect::<Vec<_>>().join(", "),
        ]);
        cells
    };
    let header = "PARTITION STATE LEADER >TERM >COMMITTED >APPLIED >LOG >KEYS FOLLOWERS";
    let mut text = align(header, ids.iter().map(row));
    let listed = || ids.iter().filter_map(|id| leaders.get(id));
    if listed().any(|leader| is_displaced(leader)) {
        text += "\n* not the preferred leader";
    }
    if listed().any(|leader| !leader.peer_replicas.is_empty()) {
        text += "\nEach replica of an eventual table is a separate partition. LEADER is its node.";
    }
    text
}

/// Formats a follower, for example `2`, `3 (12 behind)` or `1 (lost, 5 behind)`. `lost` lists the
/// nodes that its leader cannot reach. The field `active` would not do, because Raft clears it for
/// every follower once per election timeout.
fn follower(one: &FollowerStatus, lost: &[u16]) -> String {
    let (node, lag) = (one.node, one.lag);
    match (lost.contains(&node), one.awaits_snapshot) {
        (true, _) => format!("{node} (lost, {lag} behind)"),
        (_, true) => format!("{node} (receiving a snapshot)"),
        _ if lag > 0 => format!("{node} ({lag} behind)"),
        _ => node.to_string(),
    }
}

/// Returns the report of each partition's leader. Of two leaders, the higher term wins.
fn leaders(cluster: &Cluster) -> BTreeMap<u32, &ReplicaStatus> {
    let replicas = cluster.statuses().flat_map(|status| &status.own.replicas);
    let mut leaders: Vec<&ReplicaStatus> = replicas.filter(|one| one.leads()).collect();
    leaders.sort_by_key(|one| one.term);
    leaders.into_iter().map(|one| (one.id, one)).collect()
}

/// Formats rows under a header of space-separated names. A `>` aligns its column to the right.
pub(super) fn align(header: &str, rows: impl Iterator<Item = Vec<String>>) -> String {
    let names = header.split(' ').map(|name| name.trim_start_matches('>').to_owned());
    let mut rows: Vec<Vec<String>> = std::iter::once(names.collect()).chain(rows).collect();
    for (column, name) in header.split(' ').enumerate() {
        let width = rows.iter().filter_map(|row| row.get(column)).map(String::len).max();
        let width = width.unwrap_or(0);
        for cell in rows.iter_mut().filter_map(|row| row.get_mut(column)) {
            *cell = match name.starts_with('>') {
                true => format!("{cell:>width$}"),
                false => format!("{cell:<width$}"),
            };
        }
    }
    let lines = rows.iter().map(|row| row.join("  ").trim_end().to_owned());
    lines.collect::<Vec<_>>().join("\n")
}

/// Formats a duration in its two largest units, such as `3h 20m`.
fn uptime(seconds: u64) -> String {
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3600 => format!("{minutes}m {}s", seconds % 60),
        3600..86_400 => format!("{hours}h {}m", minutes % 60),
        _ => format!("{}d {}h", hours / 24, hours % 24),
    }
}

fn count(number: u64) -> String {
    HumanCount(number).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_widest_cell() {
        let rows =
            [vec!["1", "ready", "5"], vec!["12345", "unreachable"], vec!["3", "up", "1,000"]];
        let rows = rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect());
        let lines = [
            "NODE   STATE         KEYS",
            "1      ready            5",
            "12345  unreachable",
            "3      up           1,000",
        ];
        assert_eq!(align("NODE STATE >KEYS", rows), lines.join("\n"));
    }

    #[test]
    fn follower_between_heartbeats_is_not_lost() {
        let one = FollowerStatus { node: 2, ..FollowerStatus::default() };
        assert_eq!([follower(&one, &[3]), follower(&one, &[2])], ["2", "2 (lost, 0 behind)"]);
    }

    #[test]
    fn uptime_has_at_most_two_units() {
        assert_eq!([59, 61, 12_000, 90_000].map(uptime), ["59s", "1m 1s", "3h 20m", "1d 1h"]);
    }
}
