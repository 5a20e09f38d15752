//! The task that finds out whether the other nodes have given this node up.
//!
//! [`quorate_cluster::presence`] makes the decisions. The task runs on the control thread, beside
//! the watchdog and the PeerLinks that send it events, and publishes the result in the
//! [`Gate`](crate::net::gate::Gate).

use crate::actors::router::Router;
use quorate_base::ids::Now;
use quorate_cluster::presence::{Presence, PresenceEvent};
use quorate_wire::Packet;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Applies events until the process exits. Their senders run on the same thread, so the queue holds
/// only the events of one turn.
pub(super) async fn run(
    mut presence: Presence,
    mut events: mpsc::UnboundedReceiver<PresenceEvent>,
    router: Arc<Router>,
    clock: fn() -> Now,
) {
    while let Some(first) = events.recv().await {
        let before = presence.standing();
        // A PeerLink may have suspended the gate for a queued event, so apply all before an update.
        for event in std::iter::once(first).chain(std::iter::from_fn(|| events.try_recv().ok())) {
            for peer in presence.apply(event, clock()) {
                router.send_to_link(peer, Packet::Inquiry(presence.standing().period.0));
            }
        }
        let standing = presence.standing();
        router.gate.update(standing);
        if standing.connections_from != before.connections_from {
            log::warn!(target: "node", "this node stalled and was given up: closing its earlier client connections");
        } else if standing.requests_from != before.requests_from {
            log::warn!(target: "node", "this node was cut off and given up: refusing the requests that have waited");
        }
    }
}
