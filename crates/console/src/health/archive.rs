//! Judges the archive and the cluster's role by the nodes' reports.

use super::findings::{ArchiveFinding, HealthLevel, NodeObservation};
use super::sentence::numbered;
use crate::layout::{ReplicationKind, TableLayout};
use crate::status::NodeCondition;
use quorate_base::archive::{ArchiveStatus, ClusterRole};

/// Returns the report that describes the cluster: that of the node which works on the archive, if
/// it has responded. A deposed node may report an earlier role, or an earlier time.
pub fn best_report<'a>(
    reports: impl IntoIterator<Item = &'a ArchiveStatus>,
) -> Option<&'a ArchiveStatus> {
    reports.into_iter().max_by_key(|one| (one.is_active, one.epoch, one.newest))
}

pub(super) fn judge(layout: &[TableLayout], nodes: &[NodeObservation]) -> Option<ArchiveFinding> {
    const UNARCHIVED: Option<&str> = Some("recent writes are not in the archive");
    let status = best_report(nodes.iter().filter_map(|node| node.archive.as_ref()))?;
    let lacks_setting = |node: &&NodeObservation| {
        node.condition != NodeCondition::Missing && node.archive.is_none()
    };
    let unconfigured = Vec::from_iter(nodes.iter().filter(lacks_setting).map(|node| node.id));
    let eventual = layout.iter().filter(|one| matches!(one.kind, ReplicationKind::Eventual { .. }));
    let mut unfit = status.eventual_tables.clone();
    unfit.retain(|table| !eventual.clone().any(|one| one.tables.contains(table)));
    let (level, problem, risk) = match status.role {
        ClusterRole::Fenced => (
            HealthLevel::Unavailable,
            "the cluster is fenced, because another one has been promoted".into(),
            Some("this cluster may have the only copy of its last writes"),
        ),
        _ if status.is_loading => (
            HealthLevel::Unavailable,
            "the standby has not loaded the primary's data".into(),
            Some("this standby cannot be promoted"),
        ),
        ClusterRole::Demoting
        | ClusterRole::Resuming
        | ClusterRole::Promoting
        | ClusterRole::Restoring => {
            (HealthLevel::Degraded, format!("the cluster is {}", status.role), None)
        }
        ClusterRole::Standby if status.is_behind => (
            HealthLevel::Degraded,
            "the standby is behind".into(),
            Some("this standby may lack the primary's recent writes"),
        ),
        ClusterRole::Standby if !unfit.is_empty() => (
            HealthLevel::Degraded,
            format!(
                "{} must be eventual, as in the primary (see `quorate admin apply`)",
                numbered("table", unfit)
            ),
            Some("this standby cannot be promoted"),
        ),
        _ if status.is_behind => {
            (HealthLevel::Degraded, "the archive is behind".into(), UNARCHIVED)
        }
        // Such a node stops the archive whenever it leads the catalog.
        _ if !unconfigured.is_empty() => (
            HealthLevel::Degraded,
            format!("archive.url is not set on {}", numbered("node", unconfigured)),
            UNARCHIVED.filter(|_| !status.is_active),
        ),
        _ => return None,
    };
    Some(ArchiveFinding { level, problem, risk })
}
