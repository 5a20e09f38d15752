//! Packets from another node: each one is validated and forwarded to the actor that handles it.
//!
//! An invalid packet closes all connections to that node. Consecutive two-phase commit messages are
//! delivered as a batch, without being reordered relative to other packets for the same actors.

use super::{DataConnection, OWN, Peer};
use crate::actors::messages::bucket::{self, PubSubAck};
use crate::actors::messages::execute::not_executed;
use crate::actors::messages::link::DataChange;
use crate::actors::messages::peer::SendPacket;
use crate::actors::router::Router;
use crate::net::connection::Closed;
use actix::{AsyncContext, Context};
use quorate_base::ids::{NodeId, Now, PartitionId, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::StateMachine;
use quorate_batch::receipt::{RequestId, RequestOrigin};
use quorate_cluster::link::InputState;
use quorate_commands::Redis;
use quorate_partition::PREPARE_LATE_MS;
use quorate_pubsub::WorkerId;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_txn::protocol::ToPartition;
use quorate_wire::{Packet, RaftMessages, Relayed};
use std::sync::Arc;
use std::task;

/// The reason for disconnecting a node that sends unknown opcodes, because of a version mismatch or
/// a bug.
const UNKNOWN_OPERATIONS: &str = "peer sent unknown operations";

impl Peer {
    /// Handles the input of the connection at position `at`, until it has to wait or yield. The
    /// caller must then call [`Peer::deliver`].
    pub(super) fn read(
        &mut self,
        at: usize,
        ctx: &mut Context<Self>,
        task: &mut task::Context<'_>,
    ) -> Result<(), Closed> {
        let mut router = None;
        // Queueing a response can close the connections.
        while let Some(connection) = self.connections.get_mut(at) {
            if let Some(packet) = connection.io.next_packet()? {
                if router.is_none() {
                    router.clone_from(&self.router);
                }
                let Some(router) = &router else { break };
                self.receive(at, packet, router, ctx)?;
            } else if connection.io.read(task)? {
                let was_stalled = connection.silence.state() == InputState::Stalled;
                connection.silence.on_input();
                if was_stalled {
                    self.report(DataChange::Recovered);
                }
            } else {
                break;
            }
        }
        Ok(())
    }

    fn receive(
        &mut self,
        at: usize,
        packet: Packet,
        router: &Arc<Router>,
        ctx: &mut Context<Self>,
    ) -> Result<(), Closed> {
        router.check(&packet).map_err(|invalid| Closed::Failed(invalid.0))?;
        // Deliver the batched messages first, to preserve the order of packets for the same actors.
        if !matches!(packet, Packet::Partition(..) | Packet::Coordinator(_) | Packet::Wake(_)) {
            self.deliver();
        }
        match packet {
            Packet::Execute { batch, .. } if !Redis::knows_all(batch.heads()) => {
                return Err(UNKNOWN_OPERATIONS.into());
            }
            Packet::Execute { id, epoch, batch, .. } if self.is_revoked(epoch) => {
                self.queue_on(
                    at,
                    &Packet::Executed { id, replies: not_executed(&batch), needed: 0 },
                );
            }
            Packet::Execute { id, incarnation, batch, allowance, .. } => {
                // A worker sends its requests on the connection with its own index.
                let DataConnection { id: stream, index: worker, .. } = self.connections[at];
                let (node, target) = (self.other, Some(router.node));
                let origin = RequestOrigin { node, incarnation, worker, target };
                self.on_execute(stream, RequestId { origin, number: id }, batch, allowance, router)
            }
            Packet::Executed { id, replies, needed } => {
                let id = match enabled(Rule::RepliesMatchRequestIds) {
                    true => id,
                    false => self.pending.keys().next().copied().unwrap_or(id),
                };
                if self.pending.get(&id).is_some_and(|(batch, _)| replies.len() > batch.len()) {
                    return Err("peer sent more replies than the request has operations".into());
                }
                self.on_executed(id, Replies { needed, ..replies });
            }
            Packet::Partition(_, message, _) if !message.is_known::<Redis>() => {
                return Err(UNKNOWN_OPERATIONS.into());
            }
            Packet::Partition(to, message @ ToPartition::Prepare(_), proof)
                if !proof.is_some_and(|proof| self.is_fresh(to, proof, router)) =>
            {
                self.send_leader_hint(to, router.node, router);
                self.deliver_expired(to, message, router);
            }
            // Messages are delivered only to local replicas, because a forwarded one could bounce
            // straight back.
            Packet::Partition(to, message, _) => {
                self.send_leader_hint(to, router.node, router);
                self.dispatch
                    .until
                    .get_or_insert_with(|| self.lease.borrow().plus(PREPARE_LATE_MS));
                self.dispatch.to_partition_here(router, to, message);
            }
            Packet::Coordinator(message) => {
                self.dispatch.to_coordinator(router, router.node, message)
            }
            Packet::Raft(messages) => self.on_raft(messages, router),
            Packet::Wake(_) if !enabled(Rule::WakeUpsCrossNodes) => {}
            Packet::Wake(waiters) => {
                // Wake-ups for other nodes are not forwarded.
                for waiter in waiters.into_iter().filter(|waiter| waiter.node == router.node) {
                    self.dispatch.to_client(router, waiter);
                }
            }
            Packet::RollCall(call) => {
                let (pending, peer) = (router.call_roll(self.other, call), ctx.address());
                actix_rt::spawn(async move {
                    peer.do_send(SendPacket(Packet::RollReply(call, pending.await)));
                });
            }
            Packet::RollReply(call, pending) => {
                let reply = bucket::RollReply(self.other, call, pending);
                router.buckets[router.bucket_of(call.partition)].do_send(reply);
            }
            Packet::Leads(partition, node, term) => {
                router.record_reported_leader(partition, node, term)
            }
            Packet::SubscriptionUpdate(update) => {
                let SubscriptionUpdate { worker, number, .. } = update;
                let updated = router.broadcast_subscriptions(self.other, update);
                let Some(peer) = router.pubsub_peer(self.other) else {
                    return Ok(());
                };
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
            Packet::SubscriptionProbe { worker, number } => {
                let from = WorkerId { node: self.other, worker };
                router.buckets.iter().for_each(|one| one.do_send(PubSubAck::Probe(from, number)));
            }
            Packet::SubscriptionsSent { worker, number, map_revision } => {
                if let Some(bucket) = router.buckets.get(usize::from(worker)) {
                    bucket.do_send(PubSubAck::ProbeReply {
                        node: self.other,
                        number,
                        map_revision,
                    });
                }
            }
            Packet::PublishAck { worker, number } => {
                if let Some(bucket) = router.buckets.get(usize::from(worker)) {
                    bucket.do_send(PubSubAck::Published(self.other, number));
                }
            }
            Packet::Relay(to, relayed) => {
                let Some(peer) = router.peer(to) else { return Ok(()) };
                if let Relayed::Partition(partition, _) = &relayed {
                    self.send_leader_hint(*partition, to, router);
                }
                // The packet is forwarded unwrapped, so it is relayed at most once.
                peer.do_send(SendPacket(relayed.into()));
            }
            Packet::Digest(id, report) if report.replica.node() == self.other => {
                router.buckets[router.bucket_of(id)].do_send(bucket::Digested(id, report))
            }
            Packet::Keepalive => {}
            _ => return Err("peer sent a packet that is invalid on a data connection".into()),
        }
        Ok(())
    }

    /// Sends a partition's announced leader to the other node, if it has sent a message for that
    /// partition to a node that is not the leader. A node without a link to the new leader has no
    /// other way to learn of it, and would keep sending its votes to the wrong node.
    fn send_leader_hint(&mut self, partition: PartitionId, addressed: NodeId, router: &Router) {
        let Some((leader, term)) = router.topology.leader_and_term(partition) else { return };
        if leader != addressed && leader != self.other && term > Term(0) {
            self.queue_on(OWN, &Packet::Leads(partition, leader, term));
        }
    }

    /// Delivers the commit protocol messages received so far.
    pub(super) fn deliver(&mut self) {
        if let Some(router) = &self.router {
            self.dispatch.send(router);
        }
        self.dispatch.until = None;
    }

    /// Delivers a prepare that has no valid proof of freshness. It is given an expired deadline, so
    /// that its partition refuses to vote.
    fn deliver_expired(&mut self, to: PartitionId, prepare: ToPartition, router: &Router) {
        self.deliver();
        self.dispatch.until = Some(Now::default());
        self.dispatch.to_partition_here(router, to, prepare);
        self.deliver();
    }

    /// Forwards raft messages to the Buckets that hold their partitions.
    fn on_raft(&self, mut messages: RaftMessages, router: &Router) {
        while let Some((first, _)) = messages.first() {
            let (bucket, mut rest) = (router.bucket_of(*first), RaftMessages::new());
            let is_included = |(id, _): &(PartitionId, _)| router.bucket_of(*id) == bucket;
            // If both nodes have equally many workers, a packet is for one Bucket.
            if !messages.iter().all(is_included) {
                (messages, rest) = messages.into_iter().partition(is_included);
            }
            router.buckets[bucket].do_send(bucket::Raft { from: self.other, messages });
            messages = rest;
        }
    }
}
