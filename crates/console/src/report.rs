//! The messages with which one node collects the console's data from the others.

use crate::events::NodeEvent;
use crate::series::LoadSample;
use crate::status::NodeStatus;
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
