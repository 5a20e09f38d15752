//! The messages that the Metrics actor receives from Sessions.

use crate::net::http::NodeRequest;
use actix::Message;
use quorate_commands::stats::NodeStats;
use std::sync::Arc;

address! {
    /// The address of the Metrics actor.
    MetricsAddress:
    HttpQuery, Refresh, ResetStats,
}

/// Collects fresh statistics for a command such as `INFO`.
#[derive(Message)]
#[rtype(result = "Option<Arc<NodeStats>>")]
pub struct Refresh;

/// Resets the counters for `CONFIG RESETSTAT`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ResetStats;

/// A request for health, status or metrics, which has come over HTTP or from `CLUSTER STATUS`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct HttpQuery(pub NodeRequest);
