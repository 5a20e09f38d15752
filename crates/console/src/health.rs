//! The cluster's health in one sentence, for the console and for `admin status`.
//!
//! [`assess`] compares the configured replicas with the reports of the nodes that have responded:
//!
//! ```text
//! Degraded: node 3 is down; no data is at risk; no more nodes may fail.
//! ```
//!
//! Each range of keys is judged separately, and the worst range decides for its tables (Redis
//! databases). For replicated ranges:
//!
//! | Tables | A range is available if | Nodes that may fail |
//! | --- | --- | --- |
//! | With a leader | its leader serves, and reaches a majority | up-to-date replicas minus the majority size |
//! | Eventually consistent | a replica reaches its read and write quorums | healthy replicas minus the larger quorum |
//!
//! The last column is cautious. It omits nodes that send no report. If links are broken, it counts
//! only the replicas that the worst connected one can reach.
//!
//! A cluster with an archive is healthy only while it also keeps up with that archive. A primary
//! that cannot write it is degraded, and a standby without data is unavailable.

mod archive;
mod findings;
pub mod local;
mod sentence;
#[cfg(test)]
mod tests;

pub use self::archive::best_report;
pub use self::sentence::numbered;

use self::findings::{Findings, Observations};
pub use self::findings::{HealthLevel, NodeObservation};
use crate::layout::TableLayout;
use crate::status::NodeCondition;
use serde::Serialize;

/// The result of [`assess`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterHealth {
    /// The summary in one word.
    pub level: HealthLevel,
    /// The level, the problems, the risk to data, and the number of nodes that may fail.
    pub sentence: String,
    /// Whether a failure has left acknowledged writes out of reach, on too few replicas, or outside
    /// the archive or the standby. A table that is configured with one replica counts only while one
    /// of its nodes is missing.
    pub data_at_risk: bool,
    /// The number of further nodes that may fail, whichever they are, without an outage of any
    /// table.
    pub may_fail: usize,
    /// The partitions that cannot be served.
    pub unavailable: Vec<u32>,
    /// The partitions that are served, but lack an up-to-date replica.
    pub under_replicated: Vec<u32>,
    /// The partitions whose replicas differ.
    pub diverged: Vec<u32>,
}

/// Returns the cluster's health. `nodes` must list every configured node.
pub fn assess(layout: &[TableLayout], nodes: &[NodeObservation]) -> ClusterHealth {
    let seen = Observations::new(nodes);
    let mut findings = Findings { archive: archive::judge(layout, nodes), ..Findings::default() };
    for tables in layout {
        for range in &tables.ranges {
            findings.add(tables, range, seen.judge(tables, range));
        }
    }
    let is_starting = |id| seen.condition(id) == NodeCondition::Starting;
    // A node whose map is out of date may still try to reach a removed node.
    let is_member = |id| seen.nodes.contains_key(id);
    let level = if seen.responding().count() > 0 && seen.responding().all(is_starting) {
        HealthLevel::Forming
    } else if !findings.unavailable.is_empty() {
        HealthLevel::Unavailable
    } else if nodes.iter().all(|node| node.condition == NodeCondition::Up)
        && !nodes.iter().flat_map(|node| &node.unreachable).any(is_member)
        && findings.under_replicated.is_empty()
        && findings.diverged.is_empty()
    {
        HealthLevel::Healthy
    } else {
        HealthLevel::Degraded
    };
    let level = findings.archive.as_ref().map_or(level, |archive| level.max(archive.level));
    // Tables with different quorums can share a partition.
    let under_replicated = findings.under_replicated.difference(&findings.unavailable);
    ClusterHealth {
        level,
        sentence: sentence::compose(level, layout, &seen, &findings),
        data_at_risk: level != HealthLevel::Forming && findings.has_risks(),
        may_fail: findings.may_fail.values().copied().min().unwrap_or(0),
        unavailable: findings.unavailable.iter().copied().collect(),
        under_replicated: under_replicated.copied().collect(),
        diverged: findings.diverged.iter().copied().collect(),
    }
}
