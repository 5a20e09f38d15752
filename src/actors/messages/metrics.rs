//! The messages that the Metrics actor receives from Sessions.

use actix::Message;
use quorate_commands::stats::NodeStats;
use std::sync::Arc;

address! {
    /// The address of the Metrics actor.
    MetricsAddress:
    Refresh, ResetStats,
}

/// Collects fresh statistics for a command such as `INFO`.
#[derive(Message)]
#[rtype(result = "Option<Arc<NodeStats>>")]
pub struct Refresh;

/// Resets the counters for `CONFIG RESETSTAT`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ResetStats;
