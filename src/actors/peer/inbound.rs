//! What the other node says: each packet is checked and goes to the actor that it is for.
//!
//! A packet that no node of this version sends ends the link. Messages of the commit protocol that one
//! read brought leave together, and keep their place among what else goes to the same actors.

use super::requests::fail;
use super::{Convey, Peer};
use crate::actors::archive;
use crate::actors::book::Book;
use crate::actors::bucket::{self, Failure, MailHeard};
use crate::actors::coordinator;
use crate::actors::users;
use actix::{AsyncContext, Context, Handler, Message};
use bytes::Bytes;
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_cluster::link::{StreamId, Word};
use quorate_commands::Redis;
use quorate_partition::PREPARE_LATE_MS;
use quorate_pubsub::announcements::Announcement;
use quorate_txn::protocol::ToPartition;
use quorate_wire::{Extent, Packet, Relayed};
use smallvec::SmallVec;
use std::sync::Arc;

/// Why a node is cut off that is of another version, or mistaken.
pub(super) const UNKNOWN_OPERATIONS: &str = "it sent operations that do not exist";

/// A word of the handshake, while the link does not stand.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Spoken(pub(super) StreamId, pub(super) Packet);

/// Packets that one read brought.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Inbound {
    pub(super) stream: u64,
    pub(super) packets: Vec<Packet>,
}

impl Peer {
    fn receive(&mut self, stream: StreamId, packet: Packet, ctx: &mut Context<Self>) {
        let Some(book) = self.book.clone() else { return };
        let extent = Extent {
            from: self.other,
            placement: book.topology.placement(),
            shared: book.shared_count(),
            nodes: &self.nodes,
        };
        if let Err(why) = packet.check(&extent) {
            return self.close(stream, &why, ctx);
        }
        match packet {
            Packet::Execute { id, batch } => self.on_execute(stream, id, batch, &book, ctx),
            Packet::Executed { id, replies } => {
                if let Some((batch, answer)) = self.pending.remove(&id) {
                    if replies.len() > batch.len() {
                        fail(answer, batch, Failure::Unknown(self.other));
                        self.close(stream, "it answers what was not asked", ctx);
                        return;
                    }
                    answer.give(batch, replies);
                }
            }
            Packet::Piece { number, bytes, last } => {
                let Some(known) = self.stream_mut(stream) else { return };
                match known.incoming.take(number, &bytes, last) {
                    Ok(Some(packet)) => self.receive(stream, packet, ctx),
                    Ok(None) => {}
                    Err(error) => self.close(stream, &error.to_string(), ctx),
                }
            }
            // A message for a partition that is not here would come straight back.
            Packet::Partition(_, message, _) if !message.is_known::<Redis>() => {
                self.close(stream, UNKNOWN_OPERATIONS, ctx);
            }
            Packet::Partition(to, message @ ToPartition::Prepare(_), proof)
                if !proof.is_some_and(|proof| self.is_fresh(to, proof, &book)) =>
            {
                self.name_leader(to, book.node, &book, ctx);
                self.deliver_expired(to, message, &book);
            }
            Packet::Partition(to, message, _) => {
                self.name_leader(to, book.node, &book, ctx);
                self.dispatch.to_partition_here(&book, to, message);
            }
            Packet::Raft(messages) => self.on_raft(messages, &book),
            Packet::Wake(waiters) => {
                // What is for another node is not passed on.
                for waiter in waiters.into_iter().filter(|waiter| waiter.node == book.node) {
                    self.dispatch.to_client(&book, waiter);
                }
            }
            // That this node leads is learnt from its own replica.
            Packet::Leads(_, node, _) if node == book.node => {}
            Packet::Leads(partition, node, term) => book.hear_of_leader(partition, node, term),
            Packet::Announced(announcement) => {
                let Announcement { arbiter, number, .. } = announcement;
                let (learnt, peer) = (book.learn(self.other, announcement), ctx.address());
                actix_rt::spawn(async move {
                    learnt.await;
                    peer.do_send(Convey(Packet::Known { arbiter, number }));
                });
            }
            Packet::Published { arbiter, number, arbiters, bytes } => {
                let taken = book.mail(None, arbiters, bytes.into_vec().into());
                let peer = ctx.address();
                actix_rt::spawn(async move {
                    taken.await;
                    peer.do_send(Convey(Packet::Arrived { arbiter, number }));
                });
            }
            Packet::Known { arbiter, number } => {
                if let Some(bucket) = book.buckets.get(usize::from(arbiter)) {
                    bucket.do_send(MailHeard::Announcement(self.other, number));
                }
            }
            Packet::Arrived { arbiter, number } => {
                if let Some(bucket) = book.buckets.get(usize::from(arbiter)) {
                    bucket.do_send(MailHeard::Post(self.other, number));
                }
            }
            Packet::Replicas(generations) => {
                let latest = generations.iter().map(|(_, generation)| *generation).max();
                self.see(latest.unwrap_or_default(), ctx);
                for bucket in &book.buckets {
                    bucket.do_send(bucket::Reborn(self.other, generations.clone()));
                }
            }
            Packet::Verified(partitions) => {
                book.coordinator.do_send(coordinator::Verified(self.other, partitions));
            }
            Packet::Transfer(transfer) => {
                if let Some(archive) = &book.archive {
                    archive.do_send(archive::Carried(self.other, transfer));
                }
            }
            Packet::Coordinator(message) => self.dispatch.to_coordinator(&book, book.node, message),
            Packet::Relay(to, relayed) => match book.peers.get(&to) {
                // Not asked to be relayed again, so it goes no further than one node.
                Some(peer) => {
                    if let Relayed::Partition(partition, _) = &relayed {
                        self.name_leader(*partition, to, &book, ctx);
                    }
                    peer.do_send(Convey(relayed.into()));
                }
                None => self.close(stream, "it wants this node told by itself", ctx),
            },
            Packet::Users(news) => book.users.do_send(users::Heard(self.other, *news)),
            Packet::Ready => {
                if let Some(life) = self.link.life() {
                    book.coordinator.do_send(coordinator::NodeReady(self.other, life));
                }
            }
            Packet::Claim(nonce) => self.hear(stream, Word::Claim(nonce), ctx),
            Packet::Yours(nonce, yours) => self.hear(stream, Word::Yours(nonce, yours), ctx),
            Packet::Ping { number, seen, abandoned, busy } => {
                self.hear(stream, Word::Ping { number, seen, abandoned, busy }, ctx);
                let now = (self.clock)();
                if let Some(age_ms) = busy.and_then(|sent| sent.age_ms(now)) {
                    self.link.confirm_busy(self.elapsed.at(now).saturating_sub(age_ms));
                }
                self.renew_lease();
            }
            Packet::Keepalive => self.hear(stream, Word::Keepalive, ctx),
            Packet::Pong(number) => self.hear(stream, Word::Pong(number), ctx),
            Packet::Busy(stamp) => self.hear(stream, Word::Busy(stamp), ctx),
            Packet::Hello(_) => self.close(stream, "it introduced itself twice", ctx),
            Packet::Refused => self.close(stream, "it refuses this node", ctx),
        }
    }

    /// Tells the other node who leads a partition, if it has addressed a third. A node that has no link to
    /// a new leader hears of it in no other way, and its votes would go astray for as long as that lasts.
    fn name_leader(
        &mut self,
        partition: PartitionId,
        addressed: NodeId,
        book: &Book,
        ctx: &mut Context<Self>,
    ) {
        let Some((leader, term)) = book.topology.leader_and_term(partition) else { return };
        if leader != addressed && leader != self.other && book.is_replicated(partition) {
            self.queue(&Packet::Leads(partition, leader, term), ctx);
        }
    }

    fn hear(&mut self, stream: StreamId, word: Word, ctx: &mut Context<Self>) {
        let now = self.now_ms();
        if !self.link.hear(stream, word, now, &mut self.effects) {
            self.close(stream, "it says what has no place there", ctx);
        }
        self.carry(ctx);
    }

    /// Passes on the messages of the commit protocol that were received.
    fn deliver(&mut self) {
        if let Some(book) = &self.book {
            self.dispatch.send(book);
        }
    }

    /// Passes on a prepare with an expired deadline, so that its partition refuses to vote.
    fn deliver_expired(&mut self, to: PartitionId, prepare: ToPartition, book: &Book) {
        self.deliver();
        let until = self.dispatch.until.replace(Now::default());
        self.dispatch.to_partition_here(book, to, prepare);
        self.deliver();
        self.dispatch.until = until;
    }

    /// Gives each Bucket the messages for its partitions.
    fn on_raft(&mut self, messages: Vec<(PartitionId, serde_bytes::ByteBuf)>, book: &Arc<Book>) {
        let mut shares: SmallVec<[Vec<(PartitionId, Bytes)>; 4]> =
            book.buckets.iter().map(|_| Vec::new()).collect();
        for (partition, message) in messages {
            if let Some(bucket) = book.placed.get(partition.index()).copied().flatten() {
                shares[bucket].push((partition, message.into_vec().into()));
            }
        }
        for (bucket, messages) in book.buckets.iter().zip(shares) {
            if !messages.is_empty() {
                bucket.do_send(bucket::Raft { from: self.other, messages });
            }
        }
    }
}

impl Handler<Spoken> for Peer {
    type Result = ();

    fn handle(&mut self, Spoken(stream, word): Spoken, ctx: &mut Context<Self>) {
        if self.link.has(stream) {
            self.receive(stream, word, ctx);
        }
    }
}

impl Handler<Inbound> for Peer {
    type Result = ();

    fn handle(&mut self, inbound: Inbound, ctx: &mut Context<Self>) {
        let Inbound { stream, packets } = inbound;
        if packets
            .iter()
            .any(|packet| matches!(packet, Packet::Partition(..) | Packet::Piece { .. }))
        {
            let now = (self.clock)();
            let until_ms = self.link.serves_until().saturating_add(PREPARE_LATE_MS);
            self.dispatch.until = Some(now.plus(until_ms.saturating_sub(self.elapsed.at(now))));
        }
        let now = self.now_ms();
        self.link.heard(stream, now);
        for packet in packets {
            if !self.link.has(stream) {
                break;
            }
            // What goes to the same actors as these keeps its place among them.
            if !matches!(packet, Packet::Partition(..) | Packet::Coordinator(_) | Packet::Wake(_)) {
                self.deliver();
            }
            self.receive(stream, packet, ctx);
        }
        self.deliver();
    }
}
