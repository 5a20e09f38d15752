//! How a node that stops or drains lets go of its clients.
//!
//! Closing a connection after its last reply is enough for most clients. But a busy client may send
//! its next request before it sees the end of the stream, and redis-py then raises an error. Such a
//! client can ask for Redis's `MOVING` notification with `CLIENT MAINT_NOTIFICATIONS ON`. It then
//! reconnects between two of its own requests.
//!
//! The notification names no endpoint, so the client returns to its configured address or asks its
//! Sentinels. ioredis would keep a named node for good, and so bypass its load balancer.

use crate::client::ClientInfo;
use crate::reply::Reply;
use quorate_base::ids::{Millis, NodeId};
use std::time::Duration;

/// The time that the notification allows, in seconds. Clients reconnect after half of it.
const NOTICE_SECONDS: i64 = 1;

/// The time after the notification by which a client has decided to reconnect. From then on, a
/// blocked command is all that keeps it on this node.
pub const UNBLOCK_AFTER: Duration = Duration::from_millis(750);

/// The time after the notification at which the remaining connections are closed.
pub const CLOSE_AFTER: Duration = Duration::from_secs(2);

/// A client that has sent nothing for this many ms would not read a notification in time.
const IDLE_MS: u64 = 1_000;

/// The only library that is notified. The others resend their commands after a graceful close, and
/// node-redis crashes on a notification without an endpoint.
const NOTIFIED_LIBRARY: &str = "redis-py";

/// Returns whether a client should be notified instead of closed. `awaits_request` is false while
/// one of its requests is running.
pub fn needs_notice(client: &ClientInfo, awaits_request: bool, now: Millis) -> bool {
    let is_reading = !awaits_request
        || client.topics.any()
        || now.0.saturating_sub(client.active_at.0) < IDLE_MS;
    let accepts = client.accepts_notices && client.lib_name.starts_with(NOTIFIED_LIBRARY);
    // A cluster-mode client follows redirections instead.
    accepts && client.resp3 && !client.is_cluster_mode && is_reading
}

/// Returns the notification of `node`. Its id is the sequence number, by which a client's
/// connections recognise one event.
pub fn moving_notice(node: NodeId) -> Vec<u8> {
    let mut message = Vec::new();
    let mut reply = Reply::new(&mut message, true);
    reply.push(4);
    reply.bulk(b"MOVING");
    reply.int(node.0.into());
    reply.int(NOTICE_SECONDS);
    reply.nil();
    message
}
