//! Prints a cluster's status as a table or as JSON.

use super::availability::format_runs;
use super::{Cluster, Node, show};
use quorate_commands::stats::format_partition_count;
use serde_json::{Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};

/// Prints the cluster's status. Fails if a node does not respond or a partition has no leader, so
/// that shell scripts can rely on the exit code.
pub(super) fn status(cluster: &Cluster, as_json: bool) -> Result<(), String> {
    if as_json {
        let nodes: Vec<Json> = cluster
            .nodes
            .iter()
            .map(|node| json!({ "id": node.id, "status": node.status }))
            .collect();
        show(&format!("{:#}", json!({ "cluster": cluster.name, "nodes": nodes })))?;
    } else {
        show(table(cluster).trim_end())?;
    }
    let unreachable: Vec<String> = cluster
        .nodes
        .iter()
        .filter(|node| node.status.is_none())
        .map(|node| node.id.to_string())
        .collect();
    let leaderless: Vec<String> = partitions(cluster)
        .into_iter()
        .filter(|(_, leader)| leader.is_none())
        .map(|(id, _)| id.to_string())
        .collect();
    match (unreachable.as_slice(), leaderless.as_slice()) {
        ([], []) => Ok(()),
        (_, []) => Err(format!("no response from nodes {}", unreachable.join(", "))),
        _ => Err(format!("partitions without a leader: {}", leaderless.join(", "))),
    }
}

/// Returns each partition with its leader's report, or with `None` if it has no leader.
fn partitions(cluster: &Cluster) -> BTreeMap<u64, Option<&Json>> {
    // A partition whose nodes are all down has no report, but every status names its last leader.
    let statuses = cluster.nodes.iter().filter_map(|node| node.status.as_ref());
    let nodes = statuses.filter_map(|status| status["nodes"].as_array()).flatten();
    let ids = nodes
        .filter_map(|node| node["partitions_led"].as_array())
        .flatten()
        .filter_map(Json::as_u64);
    let mut all: BTreeMap<u64, Option<&Json>> = ids.map(|id| (id, None)).collect();
    for one in cluster.nodes.iter().flat_map(replicas) {
        let best = all.entry(one["id"].as_u64().unwrap_or_default()).or_default();
        let newer = best.is_none_or(|best| best["term"].as_u64() < one["term"].as_u64());
        if one["role"] == "leader" && newer {
            *best = Some(one);
        }
    }
    all
}

fn replicas(node: &Node) -> impl Iterator<Item = &Json> {
    let status = node.status.as_ref();
    status.and_then(|status| status["replicas"].as_array()).into_iter().flatten()
}

fn table(cluster: &Cluster) -> String {
    let partitions = partitions(cluster);
    let (nodes, count) = (cluster.nodes.len(), format_partition_count(partitions.len()));
    let plural = if nodes == 1 { "" } else { "s" };
    let mut text = format!("cluster '{}': {nodes} node{plural}, {count}\n", cluster.name);
    let classes = cluster.nodes.iter().find_map(|node| node.status.as_ref()?["tables"].as_array());
    let mut has_eventual = false;
    for class in classes.into_iter().flatten() {
        let tables = class["tables"].as_array().into_iter().flatten();
        let tables =
            format_runs("table", tables.filter_map(|table| table.as_u64()?.try_into().ok()));
        let (replicas, durability) = (&class["replicas"], &class["durability"]);
        let durability = durability.as_str().unwrap_or("?");
        let plural = if *replicas == 1 { "" } else { "s" };
        let mode = class["mode"].as_str().unwrap_or("?");
        text += &format!("{tables}: {mode}, {replicas} replica{plural}, {durability}\n");
        has_eventual |= mode == "eventual";
    }
    let holds = partitions.values().flatten().filter_map(|leader| leader["holds"].as_array());
    for name in holds.flatten().filter_map(Json::as_str).collect::<BTreeSet<_>>() {
        text += &format!(
            "hold '{name}' suspends expiry and eviction; if its migration was abandoned, send \
             CLUSTER UNHOLD {name}\n"
        );
    }
    text += "\nNODE  ADDRESS                STATE     LEADERS  REPLICAS  LOG BYTES  SEGMENTS      SYNCS\n";
    for node in &cluster.nodes {
        let address = format!("{}:{}", node.host, node.client);
        let Some(status) = &node.status else {
            text += &format!("{:<5} {address:<22} unreachable\n", node.id);
            continue;
        };
        let state = status["health"].as_str().unwrap_or("?");
        let held = replicas(node).count();
        let led = replicas(node).filter(|one| one["role"] == "leader").count();
        let log = |name: &str| status["log"][name].as_u64().unwrap_or_default();
        text += &format!(
            "{:<5} {address:<22} {state:<9} {led:>7}  {held:>8}  {:>9}  {:>8}  {:>9}\n",
            node.id,
            log("bytes"),
            log("segments"),
            log("syncs"),
        );
    }
    // A memory-only partition derives its term from the clock, so a term can have 13 digits.
    let terms = partitions.values().flatten().map(|leader| leader["term"].to_string().len());
    let width = terms.fold("TERM".len(), usize::max);
    text += &format!(
        "\nPARTITION  LEADER  {:<width$}   COMMITTED     APPLIED   LOG BYTES      ITEMS  FOLLOWERS\n",
        "TERM"
    );
    let mut has_displaced = false;
    for (id, leader) in partitions {
        let Some(leader) = leader else {
            text += &format!("{id:<9}  none\n");
            continue;
        };
        let number = |name: &str| leader[name].as_u64().unwrap_or_default();
        let followers: Vec<String> =
            leader["followers"].as_array().into_iter().flatten().map(follower).collect();
        let is_preferred = leader["preferred"] == leader["leader"];
        has_displaced |= !is_preferred;
        text += &format!(
            "{id:<9}  {:<6}  {:<width$} {:>11} {:>11} {:>11} {:>10}  {}\n",
            format!("{}{}", leader["leader"], if is_preferred { "" } else { "*" }),
            number("term"),
            number("commit"),
            number("applied"),
            number("log_bytes"),
            number("items"),
            followers.join(", "),
        );
    }
    if has_displaced {
        text += "\n* not the preferred leader\n";
    }
    if has_eventual {
        text += "\nEach replica of an eventual table is listed as a separate partition. LEADER is \
                 its node.\n";
    }
    text
}

/// Formats a follower, for example `2`, `3 (12 behind)` or `1 (lost, 5 behind)`.
fn follower(one: &Json) -> String {
    let node = &one["node"];
    let lag = one["lag"].as_u64().unwrap_or_default();
    match (one["active"].as_bool(), one["awaits_snapshot"].as_bool()) {
        (Some(false), _) => format!("{node} (lost, {lag} behind)"),
        (_, Some(true)) => format!("{node} (receiving a snapshot)"),
        _ if lag > 0 => format!("{node} ({lag} behind)"),
        _ => node.to_string(),
    }
}
