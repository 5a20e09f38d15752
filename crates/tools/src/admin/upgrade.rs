//! `admin upgrade`: shows the versions of a cluster and of its nodes, and finalizes an upgrade.

use super::dialogue::{confirm, set_field};
use super::{Cluster, Node, show};
use crate::output::Failure;
use clap::Subcommand;
use quorate_cluster::map::edit::MapEdit;
use quorate_console::health::numbered;
use serde_json::json;

/// The subcommands of `admin upgrade`.
#[derive(Debug, Subcommand)]
pub(super) enum UpgradeCommand {
    /// Show the cluster's active version, and the release of each node
    Status,
    /// Activate the newest version; no node can return to the previous release afterwards
    Finalize,
}

/// Returns the newest version that a node supports, unless it is down.
fn newest(node: &Node) -> Option<u32> {
    Some(node.status.as_ref()?.own.newest_version)
}

/// Returns a line on the upgrade in progress, if any node supports more than the active version.
pub(super) fn summary(cluster: &Cluster) -> Option<String> {
    let (map, target) = (cluster.map()?, cluster.nodes.iter().filter_map(newest).max()?);
    let behind = cluster.nodes.iter().filter(|node| newest(node) != Some(target));
    let behind: Vec<u16> = behind.map(|node| node.id).collect();
    // A cluster without a durable table stores no version.
    let has_map = map.schema.classes().any(|(_, class)| class.is_logged());
    (target > map.version && has_map).then(|| match behind.is_empty() {
        true => {
            format!("All nodes support version {target}: `admin upgrade finalize` activates it.")
        }
        false => format!("The upgrade to version {target} waits for {}.", numbered("node", behind)),
    })
}

/// Runs the command.
pub(super) fn run(mut cluster: Cluster, command: &UpgradeCommand) -> Result<(), Failure> {
    let active = cluster.required_map()?.version;
    if matches!(command, UpgradeCommand::Status) {
        let describe = |node: &Node| match (&node.status, newest(node)) {
            (Some(status), Some(newest)) => {
                let release = &status.own.version;
                format!("node {}: release {release}, supports version {newest}", node.id)
            }
            _ => format!("node {}: unreachable", node.id),
        };
        let entry = |node: &Node| {
            let release = node.status.as_ref().map(|status| &status.own.version);
            json!({ "id": node.id, "release": release, "newest_version": newest(node) })
        };
        set_field("version", active);
        set_field("nodes", Vec::from_iter(cluster.nodes.iter().map(entry)));
        let mut lines = vec![format!("The active version is {active}.")];
        lines.extend(cluster.nodes.iter().map(describe).chain(summary(&cluster)));
        return show(&lines.join("\n"));
    }
    let target = cluster.nodes.iter().filter_map(newest).max().unwrap_or(active);
    if target <= active {
        return show(&format!(
            "version {active} is already active, and no node supports a newer one"
        ));
    }
    confirm(&format!("activate version {target}, so no node can return to the previous release"))?;
    let revision = cluster.edit(&[MapEdit::Finalize(target)], false)?.revision;
    cluster.wait(revision, |cluster, _| {
        check_support(cluster, target)?;
        Ok(cluster
            .statuses()
            .all(|status| status.map.as_ref().is_some_and(|map| map.version == target)))
    })?;
    show(&format!("version {target} is active: nodes can no longer return to the previous release"))
}

/// Fails if a running node does not support the version `target`.
fn check_support(cluster: &Cluster, target: u32) -> Result<(), Failure> {
    match cluster.nodes.iter().find(|node| newest(node).is_some_and(|one| one < target)) {
        Some(old) => {
            Err(format!("node {} does not support version {target}: upgrade it", old.id).into())
        }
        None => Ok(()),
    }
}
