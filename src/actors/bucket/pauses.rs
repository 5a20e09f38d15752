//! Passes each node's `CLIENT PAUSE` to the cores of all Buckets, which then remove no keys.

use super::Bucket;
use crate::actors::messages::bucket::NodePaused;
use actix::{Context, Handler};
use quorate_base::ids::NodeId;
use quorate_wire::Packet;

impl Bucket {
    /// Applies a change of this thread's pause to the core. All threads of a node have the same
    /// pause, so only the first one sends it to the other nodes.
    pub(super) fn on_pause_changed(&mut self) {
        let Some(worker) = &self.worker else { return };
        let (ms, now) = (worker.pauses.remaining_ms(self.setup.steady()), self.now());
        self.core.set_pause(worker.router.node, ms, now);
        if worker.routes.is_own(0) {
            worker.router.broadcast(&Packet::Paused(ms));
        }
    }

    /// Sends the pause in force, if any, on a new link.
    pub(super) fn send_pause(&self, node: NodeId) {
        if let Some(worker) = self.worker.as_ref().filter(|worker| worker.routes.is_own(0))
            && let ms @ 1.. = worker.pauses.remaining_ms(self.setup.steady())
        {
            worker.router.send_to_link(node, Packet::Paused(ms));
        }
    }
}

impl Handler<NodePaused> for Bucket {
    type Result = ();

    fn handle(&mut self, NodePaused(node, ms): NodePaused, _: &mut Context<Self>) {
        let now = self.now();
        self.core.set_pause(node, ms, now);
    }
}
