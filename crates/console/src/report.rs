//! The messages with which one node collects the console's data from the others.

use crate::events::NodeEvent;
use crate::health::ReplicaObservation;
use crate::series::LoadSample;
use crate::workload::NodeWorkload;
use serde::{Deserialize, Serialize};

/// A message between the consoles of two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsoleMessage {
    /// A request for the receiver's report.
    Request(ReportRequest),
    /// The response to a request.
    Report(Box<NodeReport>),
}

/// A request for a node's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportRequest {
    /// The time of the request on the sender's clock. The report echoes it.
    pub sent_at: u64,
    /// The end of the history that the sender already has.
    pub known: HistoryPosition,
    /// Whether the report must include the node's workload.
    pub wants_workload: bool,
}

/// A position in a node's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPosition {
    /// The identity of the node's process. The counts start at 0 in each process.
    pub process: u64,
    /// The number of load samples before this position.
    pub samples: u64,
    /// The number of events before this position.
    pub events: u64,
}

/// A node's status, and the part of its history that the requester lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The [`ReportRequest::sent_at`] of the request.
    pub requested_at: u64,
    /// The end of the node's history.
    pub end: HistoryPosition,
    /// The node's latest status.
    pub status: NodeStatus,
    /// The age of the status in ms. It exceeds a second only if a worker thread is stalled.
    pub status_age_ms: u64,
    /// The new load samples, oldest first, each with the age of its end in ms.
    pub samples: Vec<(u64, LoadSample)>,
    /// The new events, oldest first, each with its age in ms.
    pub events: Vec<(u64, NodeEvent)>,
    /// The node's workload, if it was requested.
    pub workload: Option<NodeWorkload>,
}

/// The state of a node at its latest sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The version of Quorate.
    pub version: String,
    /// The time since the process started, in ms.
    pub uptime_ms: u64,
    /// Whether the node serves clients.
    pub phase: NodePhase,
    /// The number of connected clients.
    pub clients: u64,
    /// The node's memory.
    pub memory: MemoryStatus,
    /// Whether the memory alarm rejects writes.
    pub has_memory_alarm: bool,
    /// Whether the tables are at their memory limit, and eviction cannot make room.
    pub is_full: bool,
    /// The free space on the disk of the data directory in bytes, if it is known.
    pub disk_free: Option<u64>,
    /// Whether that space is running out.
    pub is_disk_low: bool,
    /// The state of the archive, if this node writes it.
    pub archive: Option<quorate_base::archive::ArchiveStatus>,
    /// Whether the disk of the write-ahead log is stalled.
    pub is_disk_stalled: bool,
    /// Whether the node's certificate has expired.
    pub has_expired_certificate: bool,
    /// The nodes that this node cannot reach.
    pub unreachable: Vec<u16>,
    /// The node's replicas, ordered by partition.
    pub replicas: Vec<ReplicaStatus>,
}

/// A stage in the life of a node's process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodePhase {
    /// The node is loading its data, or waiting for the cluster to form.
    #[default]
    Starting,
    /// The node serves clients.
    Serving,
    /// The node is shutting down.
    Stopping,
}

/// A node's memory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// The size of the tables.
    pub used: u64,
    /// The limit of the tables, or 0 for no limit.
    pub limit: u64,
    /// The resident size of the process.
    pub resident: u64,
    /// The memory of the cgroup or the machine, or 0 if it is unknown.
    pub available: u64,
    /// Where the memory is.
    pub uses: quorate_base::governor::MemoryUses,
}

/// The state of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The replica's place in its group. Each replica of an eventual table has its own partition id.
    pub state: ReplicaObservation,
    /// The replica's role.
    pub role: ReplicaRole,
    /// The index and the number of keys of each table that has keys.
    pub keys: Vec<(u8, u64)>,
    /// The size of the tables, in bytes.
    pub bytes: u64,
    /// The operations served per second.
    pub ops_per_s: u64,
    /// The log entries applied per second.
    pub entries_per_s: u64,
}

/// The role of a replica in its Raft group. An unreplicated partition is its own leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// The leader.
    Leader,
    /// A voter that follows a leader, or waits for one.
    #[default]
    Follower,
    /// A voter that has started an election.
    Candidate,
    /// A replica that is catching up, and does not vote yet.
    Learner,
}

impl NodeStatus {
    /// Returns the node's replica of a partition.
    pub fn replica(&self, partition: u32) -> Option<&ReplicaStatus> {
        let at = self.replicas.binary_search_by_key(&partition, |replica| replica.state.id);
        self.replicas.get(at.ok()?)
    }
}

impl ReplicaStatus {
    /// Returns the number of keys in all tables.
    pub fn key_count(&self) -> u64 {
        self.keys.iter().fold(0, |sum, (_, keys)| sum.saturating_add(*keys))
    }
}
