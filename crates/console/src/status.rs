//! A node's report about itself. `/status`, the console and `admin status` all use this one model,
//! so they cannot disagree. The field names are the keys of the JSON.

use quorate_base::archive::ArchiveStatus;
use quorate_base::governor::MemoryUses;
use quorate_cluster::comparison::{ComparisonFindings, Divergence};
use quorate_cluster::node_health::HealthSummary;
use serde::{Deserialize, Serialize};

/// The number of log entries by which an up-to-date follower may lag.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// The same limit for a follower that is marked as inactive. It is not 0, because Raft clears the
/// mark of every follower once per election timeout, until the follower's next response.
const INACTIVE_LAG_ENTRIES_MAX: u64 = 16;

/// The state of a node at one sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The release of Quorate.
    pub version: String,
    /// The time since the process started, in ms.
    pub uptime_ms: u64,
    /// Whether the cluster has formed, and the node has loaded its data.
    pub formed: bool,
    /// The node's health in one word.
    pub health: HealthSummary,
    /// The number of connected clients.
    pub clients: u64,
    /// The node's memory.
    pub memory: MemoryStatus,
    /// The disk of the data directory, if it could be measured.
    pub disk: Option<DiskStatus>,
    /// Whether the write-ahead log has waited for the disk for several seconds.
    pub disk_stalled: bool,
    /// The expiry of the node's certificate in seconds since the Unix epoch, if it has one.
    pub certificate_expires: Option<i64>,
    /// The newest cluster version that the node supports.
    pub newest_version: u32,
    /// The state of the archive, if the cluster has one.
    pub archive: Option<ArchiveStatus>,
    /// The nodes whose links have closed.
    pub unreachable: Vec<u16>,
    /// The connected nodes that do not respond.
    pub suspected: Vec<u16>,
    /// The nodes that have not connected since the process started.
    pub never_connected: Vec<u16>,
    /// The node's replicas, ordered by partition.
    pub replicas: Vec<ReplicaStatus>,
}

/// A node's memory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStatus {
    /// The size of the tables.
    pub used: u64,
    /// The limit of the tables, or 0 for no limit.
    pub limit: u64,
    /// The resident size of the process, or 0 if it is unknown.
    pub resident: u64,
    /// The node's part of the memory of the cgroup or the machine, or 0 if it is unknown.
    pub available: u64,
    /// The memory in use, by purpose.
    pub uses: MemoryUses,
    /// Whether the tables are at their limit, and eviction cannot make room.
    pub full: bool,
    /// Whether the memory alarm rejects writes.
    pub alarm: bool,
}

/// A node's disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskStatus {
    /// The size of the data directory.
    pub used: u64,
    /// The free space.
    pub free: u64,
    /// The size of the tables for whose log and snapshots the disk has room.
    pub table_capacity: u64,
    /// Whether the operator should add space.
    pub low: bool,
}

/// The condition of a node, apart from its replicas and links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeCondition {
    /// The node has sent no report.
    #[default]
    Missing,
    /// The node has no problem.
    Up,
    /// The node does not serve clients yet.
    Starting,
    /// The node is shutting down.
    Stopping,
    /// The node's log is waiting for the disk.
    DiskStalled,
    /// The node rejects writes because its tables are full, or because of a memory alarm.
    OutOfMemory,
    /// The node's disk is running out of space.
    DiskLow,
    /// The node's certificate has expired, so new connections fail.
    CertificateExpired,
}

/// The state of one replica of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaStatus {
    /// The partition id.
    pub id: u32,
    /// The replica's role.
    pub role: ReplicaRole,
    /// Whether this replica is the leader and is serving requests.
    pub serving: bool,
    /// The leader's node, as known to this replica.
    pub leader: Option<u16>,
    /// Whether this replica replaces one that has lost data, and does not vote yet. For an eventual
    /// table: whether it began empty, and the other replicas have yet to refill it.
    pub rebuilding: bool,
    /// Whether the replica has not reached its leader's commit index since the node started.
    #[serde(skip)]
    pub is_behind: bool,
    /// Whether no quorum counts on this node, because the replica has left its group or is a
    /// learner that replaces no voter.
    #[serde(skip)]
    pub is_spare: bool,
    /// Whether a split or merge has replaced the partition, which will soon be deleted.
    pub retiring: bool,
    /// The preferred leader's node.
    pub preferred: Option<u16>,
    /// The current raft term.
    pub term: u64,
    /// The nodes of the voting replicas.
    pub voters: Vec<u16>,
    /// The nodes of the non-voting replicas.
    pub learners: Vec<u16>,
    /// The index of the last log entry.
    pub last: u64,
    /// The index of the last entry known to be committed.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The size of the log entries held in memory, in bytes.
    pub log_bytes: u64,
    /// The bytes of log applied since the last snapshot.
    pub since_snapshot: u64,
    /// The followers' progress. Only the leader reports it.
    pub followers: Vec<FollowerStatus>,
    /// The number of items in all tables.
    pub items: u64,
    /// The index and the number of items of each table that is not empty.
    pub table_items: Vec<(u8, u64)>,
    /// The operations served per second.
    pub ops_per_s: u64,
    /// The log entries applied per second.
    pub entries_per_s: u64,
    /// The number of operations that the replica has served.
    #[serde(skip)]
    pub operations: u64,
    /// The size of all tables, in bytes.
    pub bytes: u64,
    /// The number of unresolved intents and transaction outcomes.
    pub unresolved: usize,
    /// Whether no lock, intent, outcome or waiting request remains.
    pub idle: bool,
    /// Whether the replica's raft timers are stopped, because the group has no requests.
    pub quiescent: bool,
    /// The names of the holds that suspend expiry and eviction.
    pub holds: Vec<String>,
    /// The replication state of the other replicas, for a partition of an eventual table.
    pub peer_replicas: Vec<PeerReplicaStatus>,
    /// The results of the comparison with the other replicas, if the partition has any that must be
    /// equal.
    pub comparison: Option<ComparisonFindings>,
}

/// The replication state of another replica of an eventual table's partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReplicaStatus {
    /// The replica's partition id.
    pub partition: u32,
    /// The replica's node.
    pub node: Option<u16>,
    /// The number of keys waiting to be sent to the replica.
    pub queued_keys: usize,
    /// How long the replica has been missing a local write, in ms.
    pub lag_ms: u64,
    /// The time since the last anti-entropy round, in ms.
    pub anti_entropy_age_ms: Option<u64>,
    /// The number of keys that anti-entropy has compared individually.
    pub keys_compared: u64,
    /// The number of keys that anti-entropy found missing on the replica.
    pub repairs: u64,
}

/// A follower's progress, as known to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerStatus {
    /// The follower's node.
    pub node: u16,
    /// The number of entries that the follower has not acknowledged.
    pub lag: u64,
    /// Whether the follower has responded within the last election timeout.
    pub active: bool,
    /// Whether the follower is waiting for a snapshot.
    pub awaits_snapshot: bool,
    /// Whether the follower has acknowledged no entry to this leader, so that their logs may
    /// differ.
    pub is_unmatched: bool,
}

/// The role of a replica in its Raft group. An unreplicated partition is its own leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// The leader.
    Leader,
    /// A voter or learner that follows a leader, or waits for one.
    #[default]
    Follower,
    /// A voter that has started an election.
    Candidate,
}

impl NodeStatus {
    /// Returns the node's most serious problem. Problems that put replicas out of service come
    /// first: a starting node with an expired certificate is `Starting`, so that no quorum counts
    /// on it.
    pub fn condition(&self) -> NodeCondition {
        match self.health {
            HealthSummary::Stopping => NodeCondition::Stopping,
            _ if !self.formed => NodeCondition::Starting,
            _ if self.disk_stalled => NodeCondition::DiskStalled,
            HealthSummary::CertificateExpired => NodeCondition::CertificateExpired,
            _ if self.memory.alarm || self.memory.full => NodeCondition::OutOfMemory,
            _ if self.disk.is_some_and(|disk| disk.low) => NodeCondition::DiskLow,
            _ => NodeCondition::Up,
        }
    }

    /// Returns the other nodes to which this node has no working link.
    pub fn lost_peers(&self) -> Vec<u16> {
        [&self.unreachable[..], &self.suspected, &self.never_connected].concat()
    }

    /// Returns the node's replica of a partition.
    pub fn replica(&self, partition: u32) -> Option<&ReplicaStatus> {
        let at = self.replicas.binary_search_by_key(&partition, |replica| replica.id);
        self.replicas.get(at.ok()?)
    }
}

impl ReplicaStatus {
    /// Returns whether the replica is its group's leader, although it may not serve yet.
    pub fn leads(&self) -> bool {
        self.role == ReplicaRole::Leader
    }

    /// Returns the unrepaired difference between the partition's replicas, if there is one.
    pub fn divergence(&self) -> Option<&Divergence> {
        self.comparison.as_ref()?.divergence.as_ref()
    }

    /// Returns whether a node has a complete, voting replica, according to this leader.
    pub(crate) fn has_copy(&self, node: u16) -> bool {
        self.voters.contains(&node)
            && !self.learners.contains(&node)
            && !self.followers.iter().any(|one| one.node == node && one.awaits_snapshot)
    }

    /// Returns whether a node's replica is complete and keeps up with this leader.
    pub fn is_up_to_date(&self, node: u16) -> bool {
        let keeps_up = |one: &FollowerStatus| {
            let lag_max = if one.active { LAG_ENTRIES_MAX } else { INACTIVE_LAG_ENTRIES_MAX };
            !one.is_unmatched && one.lag <= lag_max
        };
        self.has_copy(node) && self.followers.iter().filter(|one| one.node == node).all(keeps_up)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_certificate_does_not_hide_that_replicas_are_out_of_service() {
        let condition = |formed, disk_stalled| {
            let health = HealthSummary::CertificateExpired;
            NodeStatus { health, formed, disk_stalled, ..NodeStatus::default() }.condition()
        };
        assert_eq!(condition(false, false), NodeCondition::Starting);
        assert_eq!(condition(true, true), NodeCondition::DiskStalled);
        assert_eq!(condition(true, false), NodeCondition::CertificateExpired);
    }
}
