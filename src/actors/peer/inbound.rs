//! Incoming packets: each one is validated and forwarded to the actor that handles it.
//!
//! An invalid packet closes the link. The commit protocol messages from one read are delivered as a
//! batch, without being reordered relative to other packets for the same actors.

use super::Peer;
use super::requests::fail;
use crate::actors::messages::bucket::{self, PubSubAck};
use crate::actors::messages::console::ConsoleReceived;
use crate::actors::messages::coordinator;
use crate::actors::messages::execute::Failure;
use crate::actors::messages::peer::SendPacket;
use crate::actors::messages::snapshot_store;
use crate::actors::messages::users;
use crate::actors::router::Router;
use actix::{AsyncContext, Context, Handler, Message};
use bytes::Bytes;
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_batch::Replies;
use quorate_cluster::availability::AvailabilityEvent;
use quorate_cluster::link::{LinkMessage, StreamId};
use quorate_commands::Redis;
use quorate_partition::PREPARE_LATE_MS;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_txn::protocol::ToPartition;
use quorate_wire::{Packet, PacketBounds, Relayed};
use smallvec::SmallVec;
use std::sync::Arc;

/// The reason for disconnecting a node that sends unknown opcodes, because of a version mismatch or
/// a bug.
pub(super) const UNKNOWN_OPERATIONS: &str = "peer sent unknown operations";

/// A handshake packet received before the link is up.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct HandshakeMessage(pub(super) StreamId, pub(super) Packet);

/// The packets from one read.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Inbound {
    pub(super) stream: u64,
    pub(super) packets: Vec<Packet>,
}

impl Peer {
    fn receive(&mut self, stream: StreamId, packet: Packet, ctx: &mut Context<Self>) {
        let Some(router) = self.router.clone() else { return };
        let extent = PacketBounds {
            from: self.other,
            placement: router.topology.placement(),
            virtual_partitions: router.shared_count(),
            nodes: &self.nodes,
        };
        if let Err(reason) = packet.check(&extent) {
            return self.close(stream, &reason, ctx);
        }
        match packet {
            Packet::Execute { id, batch, allowance } => {
                self.on_execute(stream, id, batch, allowance, &router, ctx)
            }
            Packet::Executed { id, replies, needed } => {
                if let Some((batch, answer)) = self.pending.remove(&id) {
                    if replies.len() > batch.len() {
                        fail(answer, batch, Failure::Unknown(self.other));
                        self.close(stream, "peer sent a response to an unknown request", ctx);
                        return;
                    }
                    answer.send(batch, Replies { needed, ..replies });
                }
            }
            Packet::Chunk { number, bytes, last } => {
                let Some(known) = self.stream_mut(stream) else { return };
                match known.incoming.take(number, &bytes, last) {
                    Ok(Some(packet)) => self.receive(stream, packet, ctx),
                    Ok(None) => {}
                    Err(error) => self.close(stream, &error.to_string(), ctx),
                }
            }
            // Messages are delivered only to local replicas, because a forwarded one could bounce
            // straight back.
            Packet::Partition(_, message, _) if !message.is_known::<Redis>() => {
                self.close(stream, UNKNOWN_OPERATIONS, ctx);
            }
            Packet::Partition(to, message @ ToPartition::Prepare(_), proof)
                if !proof.is_some_and(|proof| self.is_fresh(to, proof, &router)) =>
            {
                self.send_leader_hint(to, router.node, &router, ctx);
                self.deliver_expired(to, message, &router);
            }
            Packet::Partition(to, message, _) => {
                self.send_leader_hint(to, router.node, &router, ctx);
                self.dispatch.to_partition_here(&router, to, message);
            }
            Packet::Raft(messages) => self.on_raft(messages, &router),
            Packet::Wake(waiters) => {
                // Wake-ups for other nodes are not forwarded.
                for waiter in waiters.into_iter().filter(|waiter| waiter.node == router.node) {
                    self.dispatch.to_client(&router, waiter);
                }
            }
            // This node learns of its own leadership only from its own replica.
            Packet::Leads(_, node, _) if node == router.node => {}
            Packet::Leads(partition, node, term) => router.record_leader(partition, node, term),
            Packet::SubscriptionUpdate(update) => {
                let SubscriptionUpdate { worker, number, .. } = update;
                let (updated, peer) =
                    (router.broadcast_subscriptions(self.other, update), ctx.address());
                actix_rt::spawn(async move {
                    updated.await;
                    peer.do_send(SendPacket(Packet::SubscriptionAck { worker, number }));
                });
            }
            Packet::Published { worker, number, workers, bytes } => {
                let taken = router.deliver_messages(None, workers, bytes.into_vec().into());
                let peer = ctx.address();
                actix_rt::spawn(async move {
                    taken.await;
                    peer.do_send(SendPacket(Packet::PublishAck { worker, number }));
                });
            }
            Packet::SubscriptionAck { worker, number } => {
                if let Some(bucket) = router.buckets.get(usize::from(worker)) {
                    bucket.do_send(PubSubAck::RemoteUpdate(self.other, number));
                }
            }
            Packet::PublishAck { worker, number } => {
                if let Some(bucket) = router.buckets.get(usize::from(worker)) {
                    bucket.do_send(PubSubAck::Published(self.other, number));
                }
            }
            Packet::Replicas(generations) => {
                let latest = generations.iter().map(|(_, generation)| *generation).max();
                self.record_generation(latest.unwrap_or_default(), ctx);
                for bucket in &router.buckets {
                    bucket.do_send(bucket::ReplicaGenerations(self.other, generations.clone()));
                }
            }
            Packet::Verified(partitions) => {
                router.coordinator.do_send(coordinator::Verified(self.other, partitions));
            }
            Packet::Transfer(transfer) => {
                if let Some(snapshot_store) = &router.snapshot_store {
                    snapshot_store.do_send(snapshot_store::TransferReceived(self.other, transfer));
                }
            }
            Packet::Coordinator(message) => {
                self.dispatch.to_coordinator(&router, router.node, message)
            }
            Packet::Relay(to, relayed) => match router.peers.get(&to) {
                // The packet is forwarded unwrapped, so it is relayed at most once.
                Some(peer) => {
                    if let Relayed::Partition(partition, _) = &relayed {
                        self.send_leader_hint(*partition, to, &router, ctx);
                    }
                    peer.do_send(SendPacket(relayed.into()));
                }
                None => self.close(stream, "peer requested a relay to an invalid destination", ctx),
            },
            Packet::Users(gossip) => router.users.do_send(users::UsersMessage(self.other, *gossip)),
            Packet::Console(message) => {
                router.console.do_send(ConsoleReceived(self.other, message))
            }
            Packet::Available(report) => {
                router.notify_sentinel(AvailabilityEvent::Reported(self.other, report));
            }
            Packet::CacheRooms(rooms) => {
                for bucket in &router.buckets {
                    // A stalled Bucket's mailbox must not grow, and the sender repeats the report.
                    let _ = bucket.try_send(bucket::RemoteCacheRooms(self.other, rooms.clone()));
                }
            }
            Packet::LowMemory(scope) => {
                if router.memory_alarm.raise(scope, (self.clock)().mono) {
                    log::warn!(
                        target: "peer",
                        "memory alarm: node {} is short of memory, rejecting {}",
                        self.other, crate::actors::memory_alarm::rejected_writes(scope)
                    );
                }
            }
            Packet::Ready => {
                if let Some(incarnation) = self.link.incarnation() {
                    router.coordinator.do_send(coordinator::NodeReady(self.other, incarnation));
                }
            }
            Packet::Formed => router.coordinator.do_send(coordinator::NodeFormed(self.other)),
            Packet::VerifyNonce(nonce) => {
                self.on_link_message(stream, LinkMessage::VerifyNonce(nonce), ctx)
            }
            Packet::NonceVerified(nonce, is_own) => {
                self.on_link_message(stream, LinkMessage::NonceVerified(nonce, is_own), ctx)
            }
            Packet::Ping { number, seen, abandoned, busy, extension_ms } => {
                self.on_link_message(
                    stream,
                    LinkMessage::Ping { number, seen, abandoned, busy, extension_ms },
                    ctx,
                );
                let now = (self.clock)();
                if let Some(age_ms) = busy.and_then(|sent| sent.age_ms(now)) {
                    self.link.confirm_busy(self.elapsed.at(now).saturating_sub(age_ms));
                }
                self.renew_lease();
            }
            Packet::Keepalive => self.on_link_message(stream, LinkMessage::Keepalive, ctx),
            Packet::Pong(number) => {
                self.round_trips.on_pong(number);
                self.on_link_message(stream, LinkMessage::Pong(number), ctx)
            }
            Packet::Busy(timestamp) => {
                self.on_link_message(stream, LinkMessage::Busy(timestamp), ctx)
            }
            Packet::Hello(_) => self.close(stream, "peer sent a second handshake", ctx),
            Packet::Refused => self.close(stream, "peer rejected this node", ctx),
        }
    }

    /// Sends a replicated partition's leader to the other node, if it has sent a message for that
    /// partition to a node that is not the leader. A node without a link to the new leader has no
    /// other way to learn of it, and would keep sending its votes to the wrong node.
    fn send_leader_hint(
        &mut self,
        partition: PartitionId,
        addressed: NodeId,
        router: &Router,
        ctx: &mut Context<Self>,
    ) {
        let Some((leader, term)) = router.topology.leader_and_term(partition) else { return };
        if leader != addressed && leader != self.other && router.is_replicated(partition) {
            self.queue(&Packet::Leads(partition, leader, term), ctx);
        }
    }

    fn on_link_message(&mut self, stream: StreamId, message: LinkMessage, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        if !self.link.on_message(stream, message, now, &mut self.effects) {
            self.close(stream, "peer sent a packet that is invalid on this stream", ctx);
        }
        self.apply_effects(ctx);
    }

    /// Delivers the commit protocol messages received so far.
    fn deliver(&mut self) {
        if let Some(router) = &self.router {
            self.dispatch.send(router);
        }
    }

    /// Delivers a prepare that has no valid proof of freshness. It is given an expired deadline, so
    /// that its partition refuses to vote.
    fn deliver_expired(&mut self, to: PartitionId, prepare: ToPartition, router: &Router) {
        self.deliver();
        let until = self.dispatch.until.replace(Now::default());
        self.dispatch.to_partition_here(router, to, prepare);
        self.deliver();
        self.dispatch.until = until;
    }

    /// Forwards raft messages to the Buckets that hold their partitions.
    fn on_raft(
        &mut self,
        messages: Vec<(PartitionId, serde_bytes::ByteBuf)>,
        router: &Arc<Router>,
    ) {
        let mut parts: SmallVec<[Vec<(PartitionId, Bytes)>; 4]> =
            router.buckets.iter().map(|_| Vec::new()).collect();
        for (partition, message) in messages {
            if let Some(bucket) = router.placed.get(partition.index()).copied().flatten() {
                parts[bucket].push((partition, message.into_vec().into()));
            }
        }
        for (bucket, messages) in router.buckets.iter().zip(parts) {
            if !messages.is_empty() {
                bucket.do_send(bucket::Raft { from: self.other, messages });
            }
        }
    }
}

impl Handler<HandshakeMessage> for Peer {
    type Result = ();

    fn handle(
        &mut self,
        HandshakeMessage(stream, message): HandshakeMessage,
        ctx: &mut Context<Self>,
    ) {
        if self.link.has(stream) {
            self.receive(stream, message, ctx);
        }
    }
}

impl Handler<Inbound> for Peer {
    type Result = ();

    fn handle(&mut self, inbound: Inbound, ctx: &mut Context<Self>) {
        let Inbound { stream, packets } = inbound;
        if packets
            .iter()
            .any(|packet| matches!(packet, Packet::Partition(..) | Packet::Chunk { .. }))
        {
            let now = (self.clock)();
            let until_ms = self.link.serves_until().saturating_add(PREPARE_LATE_MS);
            self.dispatch.until = Some(now.plus(until_ms.saturating_sub(self.elapsed.at(now))));
        }
        let now = self.now_ms();
        self.link.on_packet(stream, now);
        for packet in packets {
            if !self.link.has(stream) {
                break;
            }
            // Deliver the batched messages first, to preserve the order of packets for the same
            // actors.
            if !matches!(packet, Packet::Partition(..) | Packet::Coordinator(_) | Packet::Wake(_)) {
                self.deliver();
            }
            self.receive(stream, packet, ctx);
        }
        self.deliver();
    }
}
