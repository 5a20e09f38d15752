//! The ranking of partitions by the failures that their writes survive.

/// The durability level of a partition. A more durable level compares as greater.
///
/// A transaction's primary, which stores the outcome, is a participant of the greatest level. The
/// replica count is compared first, so three unsynced replicas outrank one synced replica. This
/// loses no durability: if any participant requires a sync, every participant with a log syncs the
/// transaction's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurabilityLevel {
    /// The number of replicas.
    pub replicas: u8,
    /// The failure that a write survives on each replica.
    pub survives: Persistence,
}

/// The worst failure that an acknowledged write survives on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Persistence {
    /// No failure: the write is only in memory.
    Nothing,
    /// A process crash: the write is in a log.
    Process,
    /// A power loss: the write is synced to disk.
    Power,
}

impl DurabilityLevel {
    /// One replica, in memory.
    pub(crate) const WEAKEST: DurabilityLevel =
        DurabilityLevel { replicas: 1, survives: Persistence::Nothing };

    /// Returns whether the partition has a log. If so, a lost leader will have a successor, even if
    /// that is only the same node after a restart.
    pub fn is_logged(self) -> bool {
        self.survives > Persistence::Nothing
    }
}
