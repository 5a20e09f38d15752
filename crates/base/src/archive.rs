//! The state of the continuous archive, as `/status`, the metrics and the console show it.

use crate::ids::Millis;
use serde::{Deserialize, Serialize};

/// One node's report on the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// Whether this node is the archiver. The other fields are empty otherwise.
    pub is_active: bool,
    /// The latest time whose state can be restored. It advances on an idle cluster too.
    pub newest: Option<Millis>,
    /// The number of gaps since the archive began.
    pub gaps: u64,
    /// The reason why the newest state is not restorable, if it is not.
    pub problem: Option<String>,
}
