//! A cluster's role for its archive, and the state of that archive as `/status`, the metrics and
//! the console show it.

use crate::ids::Millis;
use serde::{Deserialize, Serialize};

/// One node's report on the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// The cluster's role.
    pub role: ClusterRole,
    /// Whether the cluster is a standby without a consistent state, and so rejects reads.
    pub is_loading: bool,
    /// Whether this node writes or follows the archive. The following fields are empty otherwise.
    pub is_active: bool,
    /// The [epoch](RoleState::epoch) of the role in which the node has made this report.
    pub epoch: u32,
    /// The latest time whose state can be restored. It advances on an idle cluster too. A standby
    /// gives the last time at which it had applied every cut that was due.
    pub newest: Option<Millis>,
    /// Whether `newest` is more than 10 s old, or the operator must act before it can advance.
    pub is_behind: bool,
    /// Whether the latest request to the store has failed, or has taken more than 5 s so far.
    pub is_store_down: bool,
    /// The number of gaps and of damaged periods since the archive began. A standby reports 0.
    pub gaps: u64,
    /// The reason why the newest state is not restorable, if it is not.
    pub problem: Option<String>,
    /// The time of the primary's state that a standby serves, or `None` while it loads.
    pub applied: Option<Millis>,
    /// The eventual tables that a standby has found in the archive. A promotion restores them.
    pub eventual_tables: Vec<u8>,
}

/// Whether a cluster writes its archive or follows it. The role is the only switch that makes a
/// cluster read-only: every role but `Primary` rejects clients' writes. The usual transitions are:
///
/// ```text
///            admin demote              last cut is stored             admin promote
/// Primary ───────────────▶ Demoting ─────────────────────▶ Standby ───────────────▶ Promoting ─▶ (Restoring) ─▶ Primary
///    │                                                        ▲
///    └─ another cluster is promoted ─▶ Fenced ────────────────┘ admin demote --force
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterRole {
    /// It writes the archive.
    #[default]
    Primary,
    /// It writes the archive, but accepts only the writes of `admin follow`, which copies a Redis
    /// server into it.
    Migrating,
    /// It archives its last writes.
    Demoting,
    /// It cancels a demotion that had not finished, and keeps its data in any case.
    Resuming,
    /// It has been replaced, and keeps its data because the archive may lack some of it.
    Fenced,
    /// It follows the archive.
    Standby,
    /// It applies the rest of the archive, and becomes its writer.
    Promoting,
    /// It waits for `admin promote` to restore the eventual tables, which a standby does not
    /// follow.
    Restoring,
}

impl ClusterRole {
    /// Returns whether clients see the cluster as a Redis master.
    pub fn is_primary(self) -> bool {
        matches!(self, ClusterRole::Primary | ClusterRole::Migrating)
    }
}

impl std::fmt::Display for ClusterRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// A cluster's role, as its map stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleState {
    /// The role.
    pub role: ClusterRole,
    /// The number of changes so far. It lets the cluster ignore a node that still acts on an
    /// earlier role.
    pub epoch: u32,
    /// Whether the operator has accepted a loss of data. A forced primary has yet to take over the
    /// archive.
    pub is_forced: bool,
    /// The result of the promotion that has led to this role.
    pub promotion: Option<Promotion>,
    /// The id of the archive that the cluster has written or loaded. The cluster refuses a location
    /// without that archive, because an unmounted directory looks just like a new one.
    pub archive: Option<u64>,
    /// Whether the cluster has formed with an archive in its settings, and its role has not changed
    /// since. It may then be an old site that has lost its disks.
    pub is_new_site: bool,
    /// The segment and the time of the final cut of the cluster's last demotion in that archive.
    pub final_cut: Option<(u64, Millis)>,
}

/// The state with which a promoted cluster has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The time of the last cut that it has applied, or `None` if its data is its own.
    pub time: Option<Millis>,
    /// The time of the promotion. It decides which of two promoted clusters is fenced, and neither
    /// loses its data.
    pub promoted_at: Millis,
    /// Whether the old primary had stopped its writes before that cut.
    pub is_lossless: bool,
}

impl RoleState {
    /// Returns the state that follows this one.
    #[must_use]
    pub fn then(self, role: ClusterRole) -> RoleState {
        let epoch = self.epoch.saturating_add(1);
        RoleState { role, epoch, is_forced: false, is_new_site: false, promotion: None, ..self }
    }

    /// Returns whether the cluster is a standby that has yet to finish its first load.
    pub fn is_empty_standby(self) -> bool {
        self.role == ClusterRole::Standby && self.archive.is_none()
    }

    /// Returns whether clients may be sent to the cluster to read.
    pub fn serves_reads(self) -> bool {
        self.role != ClusterRole::Fenced && !self.is_empty_standby()
    }
}
