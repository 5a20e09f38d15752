//! Incoming packets on the control and snapshot connections: each one is validated, and handled by
//! the link or forwarded to its actor.

use super::PeerLink;
use crate::actors::messages::console::ConsoleReceived;
use crate::actors::messages::coordinator::ForStartup;
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::messages::{bucket, map_store, snapshot_store, users};
use crate::net::connection::Closed;
use actix::Context;
use quorate_cluster::availability::AvailabilityEvent;
use quorate_cluster::link::{LinkMessage, StreamId};
use quorate_cluster::presence::PresenceEvent;
use quorate_wire::Packet;
use std::task;

const INVALID_PACKET: &str = "peer sent a packet that is invalid on this stream";

impl PeerLink {
    /// Handles the input of a connection until it has to wait or yield. Until the connection is
    /// part of an established link, only handshake packets are read.
    pub(super) fn read(
        &mut self,
        stream: StreamId,
        ctx: &mut Context<Self>,
        task: &mut task::Context<'_>,
    ) -> Result<(), Closed> {
        while let Some(connection) = self.connections.get_mut(&stream)
            && (self.link.is_linked(stream) || connection.is_in_handshake()?)
        {
            if let Some(packet) = connection.next_packet()? {
                self.receive(stream, packet, ctx)?;
            } else if connection.read(task)? {
                let now = self.now_ms();
                self.link.on_packet(stream, now);
            } else {
                break;
            }
        }
        Ok(())
    }

    fn receive(
        &mut self,
        stream: StreamId,
        packet: Packet,
        ctx: &mut Context<Self>,
    ) -> Result<(), Closed> {
        let message = match packet {
            Packet::VerifyNonce(nonce) => LinkMessage::VerifyNonce(nonce),
            Packet::NonceVerified(nonce, is_own) => LinkMessage::NonceVerified(nonce, is_own),
            Packet::Ping { number, seen, epoch } => LinkMessage::Ping { number, seen, epoch },
            Packet::Pong(number) => {
                self.round_trips.on_pong(number);
                LinkMessage::Pong(number)
            }
            Packet::Busy => LinkMessage::Busy,
            Packet::Keepalive => LinkMessage::Keepalive,
            packet => return self.forward(packet, ctx),
        };
        let now = self.now_ms();
        if !self.link.on_message(stream, message, now, &mut self.effects) {
            return Err(INVALID_PACKET.into());
        }
        // A ping's revocation must take effect before the same ping renews the lease.
        self.apply_effects(ctx);
        if matches!(message, LinkMessage::Ping { .. }) {
            self.renew_lease();
        }
        Ok(())
    }

    /// Forwards a packet that concerns the whole node.
    fn forward(&mut self, packet: Packet, ctx: &mut Context<Self>) -> Result<(), Closed> {
        let Some(router) = self.router.clone() else { return Ok(()) };
        router.check(&packet).map_err(|invalid| Closed::Failed(invalid.0))?;
        match packet {
            Packet::Leads(partition, node, term) => {
                router.record_reported_leader(partition, node, term)
            }
            Packet::Replicas(replicas) => {
                let latest = replicas.iter().map(|replica| replica.generation).max();
                self.record_generation(latest.unwrap_or_default(), ctx);
                for bucket in &router.buckets {
                    bucket.do_send(bucket::ReplicasAnnounced(self.other, replicas.clone()));
                }
            }
            Packet::Verified(partitions) => {
                router.replicas.do_send(ReplicaEvent::Verified(self.other, partitions));
            }
            Packet::Transfer(transfer) => {
                if let Some(snapshot_store) = &router.snapshot_store {
                    snapshot_store.do_send(snapshot_store::TransferReceived(self.other, transfer));
                }
            }
            Packet::Users(gossip) => router.users.do_send(users::UsersMessage(self.other, *gossip)),
            Packet::Map(message) => {
                router.map_store.do_send(map_store::MapReceived(self.other, message));
            }
            Packet::Console(message) => {
                router.console.do_send(ConsoleReceived(self.other, message))
            }
            Packet::Available(report) => {
                if !report.serves {
                    router.avoid_everywhere(self.other);
                }
                router.notify_sentinel(AvailabilityEvent::Reported(self.other, report));
            }
            Packet::Memory(report) => {
                for bucket in &router.buckets {
                    // A stalled Bucket's mailbox must not grow, and the sender repeats the report.
                    let _ = bucket.try_send(bucket::RemoteMemory(self.other, report.clone()));
                }
            }
            Packet::Inquiry(number) => {
                self.report_absences(number);
                self.apply_effects(ctx);
            }
            Packet::Absences(report) => {
                if let Some(incarnation) = self.link.incarnation() {
                    router.notify_presence(PresenceEvent::Reported(
                        self.other,
                        incarnation,
                        report,
                    ));
                }
            }
            Packet::Preferred(partition, node) => {
                for bucket in &router.buckets {
                    bucket.do_send(bucket::Preferred(partition, node));
                }
            }
            Packet::Reaches(nodes) => {
                for bucket in &router.buckets {
                    bucket.do_send(bucket::NodeReaches(self.other, nodes.clone()));
                }
            }
            Packet::Paused(ms) => {
                for bucket in &router.buckets {
                    bucket.do_send(bucket::NodePaused(self.other, ms));
                }
            }
            Packet::Ready => {
                if let Some(incarnation) = self.link.incarnation() {
                    router
                        .first_coordinator()
                        .do_send(ForStartup::NodeReady(self.other, incarnation));
                }
            }
            Packet::Formed => {
                router.first_coordinator().do_send(ForStartup::NodeFormed(self.other))
            }
            Packet::Hello(_) => return Err("peer sent a second handshake".into()),
            _ => return Err(INVALID_PACKET.into()),
        }
        Ok(())
    }
}
