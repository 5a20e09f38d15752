//! Passes the failure detector's reports to the partitions and to this thread's clients.

use super::Bucket;
use crate::actors::messages::bucket::{
    DiskBusy, NodeBusy, NodeDown, NodeReaches, NodeSuspected, NodeUp,
};
use crate::actors::messages::peer::SendPacket;
use actix::{Context, Handler};
use quorate_base::rules::{Rule, enabled};
use quorate_wire::Packet;

impl Bucket {
    /// Reports the nodes that respond to this one. All threads see the same nodes, so only the first
    /// one does so.
    pub(super) fn report_reach(&self) {
        if let Some(worker) = self.worker.as_ref().filter(|worker| worker.routes.is_own(0)) {
            worker.router.broadcast(&Packet::Reaches(self.core.reach(worker.router.node)));
        }
    }
}

impl Handler<NodeReaches> for Bucket {
    type Result = ();

    fn handle(&mut self, NodeReaches(node, reached): NodeReaches, _: &mut Context<Self>) {
        self.core.leaders.record_reach(node, reached);
    }
}

impl Handler<NodeUp> for Bucket {
    type Result = ();

    fn handle(&mut self, NodeUp(hello): NodeUp, _: &mut Context<Self>) {
        self.core.node_up(hello.node, hello.incarnation, self.now(), &mut self.out);
        if let Some(worker) = &self.worker {
            worker.on_node_up(&hello);
        }
        self.send_pause(hello.node);
        self.report_reach();
        // The node may have been disconnected when these leaders were elected.
        let Some(router) = self.worker.as_ref().map(|worker| &worker.router) else { return };
        let Some(link) = router.link(hello.node) else { return };
        for led in self.core.partitions().filter(|one| one.is_led_here()) {
            // An in-memory partition has an announced term only after a move. This node rejects
            // prepares from a node that does not know it.
            let term =
                if led.pipeline().is_some() { led.term() } else { router.topology.term(led.id()) };
            if term.0 > 0 {
                link.do_send(SendPacket(Packet::Leads(led.id(), led.node(), term)));
            }
        }
    }
}

impl Handler<NodeDown> for Bucket {
    type Result = ();

    fn handle(&mut self, down: NodeDown, _: &mut Context<Self>) {
        let now = self.now();
        self.core.node_down(down.node, down.ended, now, &mut self.out);
        self.report_reach();
        if down.dead || !enabled(Rule::LostLinksKeepLeases) {
            self.core.leaders.leader_died(&mut self.core.partitions, down.node, now);
        }
        if let Some(worker) = &self.worker {
            // The link to a removed node closes after the map has arrived.
            let is_removed = worker.router.map().removed.contains(&down.node);
            worker.on_node_down(
                down.node,
                down.ended.is_some() || is_removed,
                down.dead || is_removed,
            );
        }
    }
}

impl Handler<NodeBusy> for Bucket {
    type Result = ();

    fn handle(&mut self, NodeBusy(node): NodeBusy, _: &mut Context<Self>) {
        let now = self.now();
        match self.worker.as_ref().is_some_and(|worker| worker.router.node == node) {
            true => self.core.this_node_busy(now),
            false => self.core.node_busy(node, now),
        }
    }
}

impl Handler<DiskBusy> for Bucket {
    type Result = ();

    fn handle(&mut self, _: DiskBusy, _: &mut Context<Self>) {
        self.core.disk_busy();
    }
}

impl Handler<NodeSuspected> for Bucket {
    type Result = ();

    fn handle(&mut self, request: NodeSuspected, _: &mut Context<Self>) {
        let now = self.now();
        match request.suspected {
            true => self.core.node_suspected(request.node, now, &mut self.out),
            false => self.core.node_trusted(request.node, now),
        }
        self.report_reach();
        if let Some(worker) = &self.worker {
            worker.on_node_suspected(request.node, request.suspected);
        }
    }
}
