//! The first worker's transaction Coordinator runs the [startup barrier](quorate_cluster::barrier).
//!
//! The barrier decides when the node may start serving, but does no I/O. The ReplicaManager
//! persists a decision before it is announced, so that a crash cannot undo it. For example, once
//! all nodes of a new cluster are connected:
//!
//! ```text
//! Coordinator   AnnounceReady                               sends Ready to all nodes
//!                    │                                          ▲ ReadyStored
//! ReplicaManager     └──▶ marks the data directory as ready ────┘
//! ```

use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket::SetReadiness;
use crate::actors::messages::coordinator::ForStartup;
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::router::Router;
use quorate_base::ids::NodeId;
use quorate_cluster::barrier::{Barrier, BarrierEffect, Readiness};
use quorate_wire::Packet;
use std::sync::Arc;
use std::time::Duration;

/// How often the node logs the peers that the barrier is waiting for.
pub(super) const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(3);

/// The barrier, which only the first worker's Coordinator has.
pub(super) struct Startup {
    pub barrier: Barrier,
    pub router: Arc<Router>,
    pub failpoint: Failpoint,
}

impl Startup {
    pub(super) fn handle(&mut self, message: ForStartup) {
        match message {
            ForStartup::NodeProbed(node, probe) => {
                self.step(|barrier, effects| barrier.probed(node, probe, effects))
            }
            ForStartup::NodeReady(node, incarnation) => {
                self.step(|barrier, effects| barrier.ready(node, incarnation, effects))
            }
            ForStartup::NodeFormed(node) => {
                self.step(|barrier, effects| barrier.peer_formed(node, effects))
            }
            ForStartup::IdStored => self.step(Barrier::id_stored),
            // If a peer disconnected during the write, the message is sent after it reconnects.
            ForStartup::ReadyStored if !self.barrier.has_sent_ready() => {}
            ForStartup::ReadyStored => {
                self.failpoint.pass(|| self.router.log.as_ref().map(|_| Point::ReadyPersisted));
                self.router.broadcast(&Packet::Ready);
            }
        }
    }

    /// Passes an event to the barrier, and its decisions to the ReplicaManager.
    pub(super) fn step(&mut self, event: impl FnOnce(&mut Barrier, &mut Vec<BarrierEffect>)) {
        let mut effects = Vec::new();
        event(&mut self.barrier, &mut effects);
        for effect in effects {
            self.router.replicas.do_send(ReplicaEvent::Decided(effect));
        }
        // The ReplicaManager sends `Formed`, because the Buckets need their replicas first.
        if let waiting @ Readiness::Waiting(_) = self.barrier.readiness() {
            self.router.buckets.iter().for_each(|one| one.do_send(SetReadiness(waiting.clone())));
        }
    }

    pub(super) fn log_missing_nodes(&self) {
        if let Some(disagreement) = self.barrier.disagreement() {
            log::warn!(target: "barrier", "{disagreement}");
        } else if let Readiness::Waiting(missing) = self.barrier.readiness() {
            let missing: Vec<String> = missing.iter().map(NodeId::to_string).collect();
            log::warn!(target: "barrier", "waiting for nodes {}", missing.join(", "));
        }
    }
}
