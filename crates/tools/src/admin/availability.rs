//! The partitions that no node can reach, according to the `/status` of the nodes that answer.

use super::Node;
use quorate_cluster::node_health::UnavailablePartition;
use quorate_console::health::numbered;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the partitions that all answering nodes report as unavailable.
pub(super) fn unavailable(nodes: &[Node]) -> Vec<UnavailablePartition> {
    let statuses = nodes.iter().filter_map(|node| node.status.as_ref());
    let lists = statuses.map(|status| status.unavailable.clone());
    let common = lists.reduce(|mut common: Vec<UnavailablePartition>, list| {
        let listed: BTreeSet<u32> = list.iter().map(|one| one.partition).collect();
        common.retain(|one| listed.contains(&one.partition));
        common
    });
    common.unwrap_or_default()
}

/// Describes the partitions, grouped by tables and reason. For example: `partitions 20-23 of table
/// 1 are unavailable (its leader, node 3, cannot be reached)`.
pub(super) fn describe(partitions: &[UnavailablePartition]) -> String {
    let mut groups: BTreeMap<(&[u8], &str), Vec<u32>> = BTreeMap::new();
    for UnavailablePartition { partition, tables, reason } in partitions {
        groups.entry((tables, reason)).or_default().push(*partition);
    }
    let lines = groups.into_iter().map(|((tables, reason), partitions)| {
        let verb = if partitions.len() == 1 { "is" } else { "are" };
        let tables = numbered("table", tables.iter().copied());
        format!("{} of {tables} {verb} unavailable ({reason})", numbered("partition", partitions))
    });
    lines.collect::<Vec<_>>().join("; ")
}
