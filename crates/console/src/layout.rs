//! The replicas that each table should have, against which the nodes' reports are checked.

use serde::{Deserialize, Serialize};

/// The configured replicas of tables that survive the same failures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLayout {
    /// The indexes of the tables.
    pub tables: Vec<u8>,
    /// The way in which the tables are replicated.
    pub kind: ReplicationKind,
    /// Whether a replica keeps its keys across a restart.
    pub is_on_disk: bool,
    /// The configured number of replicas. A range has more while that number is being lowered.
    pub replicas: u8,
    /// The replicas of each range of keys.
    pub ranges: Vec<Vec<ReplicaPlace>>,
}

/// A way of replicating a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationKind {
    /// A Raft group, or a single replica.
    Strong,
    /// A cache whose keys exist only on the leader. The other replicas only elect the leader.
    Failover,
    /// Independent replicas, each of which is a partition of its own.
    Eventual {
        /// The number of replicas that a read needs.
        read: u8,
        /// The number of replicas that a write needs.
        write: u8,
    },
}

/// The location of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaPlace {
    /// The replica's partition.
    pub partition: u32,
    /// The node that holds the replica.
    pub node: u16,
}
