//! A cluster's role for its archive, and the state of that archive as `/status`, the metrics and
//! the console show it.

use crate::ids::Millis;
use serde::{Deserialize, Serialize};

/// One node's report on the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// Whether this node writes or follows the archive. The other fields are empty otherwise.
    pub is_active: bool,
    /// The latest time whose state can be restored. It advances on an idle cluster too. A standby
    /// gives the last time at which it had applied every cut that was due.
    pub newest: Option<Millis>,
    /// The number of gaps since the archive began.
    pub gaps: u64,
    /// The reason why the newest state is not restorable, if it is not.
    pub problem: Option<String>,
    /// The cluster's role.
    pub role: ClusterRole,
    /// The time of the primary's state that a standby serves, or `None` while it loads.
    pub applied: Option<Millis>,
}

/// Whether a cluster writes its archive or follows it. Only a primary accepts clients' writes. The
/// usual transitions are:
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
}

/// The state with which a promoted cluster has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The time of the last cut that it has applied, or `None` if its data is its own.
    pub time: Option<Millis>,
    /// The id of that cut's archive, and a checksum of its URL.
    pub source: Option<(u64, u32)>,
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
        RoleState { role, epoch: self.epoch.saturating_add(1), ..RoleState::default() }
    }
}
