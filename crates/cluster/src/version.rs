//! Cluster versions, which let nodes of adjacent releases work together.
//!
//! A build supports a range of versions. The cluster map holds the *active* version, which limits
//! the formats that any node writes or sends. `admin upgrade finalize` raises it once all nodes
//! support a newer one. Until then, each node can return to the previous release.
//!
//! To change a format or the effect of a command:
//!
//! 1. Raise [`NEWEST`], unless that has happened since the last release.
//! 2. Add a constant for the feature. Use the new behaviour only if the active version has reached
//!    it.
//! 3. Accept the new format regardless of the active version, because other nodes may adopt it
//!    first.
//!
//! A node takes its newest version as an argument instead of reading [`NEWEST`]. The simulator can
//! thus test an upgrade within one build, with nodes that support `NEWEST + 1`.

use quorate_base::error::Declined;

/// The newest version that this build supports. A new cluster starts with it.
pub const NEWEST: u32 = 2;

/// The first version with search indexes: their operations, and their definitions in snapshots and backups.
pub const SEARCH: u32 = 2;

/// The oldest version that this build supports.
pub const OLDEST: u32 = 1;

/// The versions that a node can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The version that the node uses now. It cannot return to an older one.
    pub active: u32,
    /// The newest version that the node's build supports.
    pub newest: u32,
}

impl VersionRange {
    /// Checks that a node with this range can work with a node that has `other`.
    ///
    /// # Errors
    /// The problem and its remedy, as the predicate of a sentence about the other node.
    pub fn check(self, other: VersionRange) -> Result<(), Declined> {
        let VersionRange { active, newest } = other;
        if active < OLDEST {
            return Err(Declined(format!(
                "uses protocol version {active}, which is older than {OLDEST}: install each \
                 release in turn, and finalize each upgrade"
            )));
        }
        if active > self.newest {
            return Err(Declined(format!(
                "uses protocol version {active}, but this node supports at most {}: run the same \
                 release on both, or upgrade this node's cluster first",
                self.newest
            )));
        }
        if newest < self.active {
            return Err(Declined(format!(
                "supports at most protocol version {newest}, but the upgrade to {} has been \
                 finalized: run the cluster's release on it",
                self.active
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_work_together_if_their_ranges_overlap() {
        let range = |active, newest| VersionRange { active, newest };
        let (old, new, finalized) = (range(1, 1), range(1, 2), range(2, 2));
        for (own, other) in [(new, old), (old, new), (new, finalized), (finalized, new)] {
            assert_eq!(own.check(other), Ok(()));
        }
        for (own, other, remedy) in [
            (finalized, old, "run the cluster's release"),
            (new, range(0, 0), "install each release"),
            (finalized, range(3, 4), "upgrade this node's cluster first"),
        ] {
            assert!(own.check(other).unwrap_err().contains(remedy));
        }
    }
}
