//! Batches that a node asks the other one to execute, and their replies: what is asked here, what is
//! asked from there, and what is answered while the other node is suspected or after it was lost.
//!
//! A batch is answered once. One whose link was lost is *adrift*: the node may still execute it, until
//! the link says that it is final.

use super::Peer;
use super::inbound::UNKNOWN_OPERATIONS;
use crate::actors::book::Book;
use crate::actors::bucket::{Answer, Execute, Failure, ServingLease, not_executed};
use actix::{AsyncContext, Context, Handler, Message};
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_batch::machine::Machine;
use quorate_batch::refusal::Refusal;
use quorate_batch::round;
use quorate_batch::{Batch, Op, OpCode, Replies};
use quorate_commands::Redis;
use quorate_store::tables::Access;
use quorate_wire::{FreshnessProof, Packet};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A Bucket answers what the other node asked.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Answered {
    /// The stream that asked.
    pub stream: u64,
    /// The request's id there.
    pub id: u64,
    /// The operations, for their buffers.
    pub batch: Batch,
    /// Their replies.
    pub replies: Replies,
}

impl Peer {
    /// Gives up what need not wait for the node any more, while that is suspected or lost.
    pub(super) fn give_up(&mut self) {
        let Some(book) = self.book.clone() else { return };
        let other = self.other;
        for (batch, _) in self.pending.values().chain(&self.adrift) {
            batch.heads().for_each(|head| book.avoid(other, head.partition));
        }
        let settled = |batch: &Batch| is_settled(batch, other, &book);
        for (_, (batch, answer)) in self.pending.extract_if(.., |_, (batch, _)| settled(batch)) {
            fail(answer, batch, Failure::Unknown(other));
        }
        // Of writes it is known when they are final, and that is soon.
        let only_reads = |batch: &Batch| batch.heads().all(|head| reads(head.code));
        let settled = |batch: &Batch| only_reads(batch) && settled(batch);
        for (batch, answer) in self.adrift.extract_if(.., |(batch, _)| settled(batch)) {
            fail(answer, batch, Failure::Unknown(other));
        }
    }

    /// The replies to operations that cannot even be sent: another node may lead a partition with
    /// copies soon.
    fn unreachable(&self, batch: &Batch) -> Replies {
        let mut replies = Replies::default();
        for (index, head) in batch.heads().enumerate() {
            match self.book.as_ref().is_some_and(|book| book.is_replicated(head.partition)) {
                true => {
                    if let Some(book) = &self.book {
                        book.avoid(self.other, head.partition);
                    }
                    replies.not_leader.push(index as u32);
                }
                false => {
                    let refusal = Refusal::Unreachable(self.other);
                    Redis::refuse(&refusal, &mut replies.bytes);
                }
            }
            replies.end();
        }
        replies
    }

    /// Publishes the end of the serving lease to the requests that wait on this node.
    pub(super) fn renew_lease(&mut self) {
        let now = (self.clock)();
        let left_ms = self.link.serves_until().saturating_sub(self.elapsed.at(now));
        self.lease.send_replace(now.plus(left_ms));
    }

    /// Ends the lease of the requests that wait on this node. Later requests get a new lease.
    pub(super) fn revoke_lease(&mut self) {
        std::mem::take(&mut self.lease).send_replace(Now::default());
    }

    /// Returns the proof of freshness for a prepare that is about to be sent.
    pub(super) fn prove_fresh(&mut self, to: PartitionId) -> Option<FreshnessProof> {
        let (leader, term) = self.book.as_ref()?.topology.leader_and_term(to)?;
        (leader == self.other).then(|| FreshnessProof { id: self.link.next_request(), term })
    }

    /// Returns whether the serving lease covers a prepare. A coordinator stops waiting for a vote if it
    /// suspects this node, or if the partition has had another leader in the meantime.
    pub(super) fn is_fresh(&self, to: PartitionId, proof: FreshnessProof, book: &Book) -> bool {
        let is_past = |(_, term)| term > proof.term && book.is_replicated(to);
        !self.link.is_revoked(proof.id) && !book.topology.leader_and_term(to).is_some_and(is_past)
    }

    pub(super) fn on_execute(
        &mut self,
        stream: u64,
        id: u64,
        batch: Batch,
        book: &Arc<Book>,
        ctx: &mut Context<Self>,
    ) {
        if !Redis::knows_all(batch.heads()) {
            self.close(stream, UNKNOWN_OPERATIONS, ctx);
            return;
        }
        let placed = |head: quorate_batch::OpHead| {
            book.placed.get(head.partition.index()).copied().flatten()
        };
        let first = batch.heads().next().and_then(placed);
        let together = batch.heads().all(|head| placed(head) == first);
        if self.link.is_revoked(id) {
            self.queue(&Packet::Executed { id, replies: not_executed(&batch) }, ctx);
            return;
        }
        // The Bucket checks the lease just before it executes the batch.
        let answer =
            Answer::Peer { peer: ctx.address(), stream, id, lease: self.lease.subscribe() };
        if together {
            let bucket = &book.buckets[first.unwrap_or(0)];
            bucket.do_send(Execute { batch, replies: Replies::default(), answer });
        } else {
            actix_rt::spawn(split(batch, answer, self.lease.subscribe(), book.clone()));
        }
    }
}

impl Handler<Execute> for Peer {
    type Result = ();

    fn handle(&mut self, execute: Execute, ctx: &mut Context<Self>) {
        let Execute { batch, answer, .. } = execute;
        let replicated =
            |book: &Arc<Book>| batch.heads().all(|head| book.is_replicated(head.partition));
        let is_up = self.link.is_up();
        if !is_up || self.link.is_suspected() && self.book.as_ref().is_some_and(replicated) {
            let replies = self.unreachable(&batch);
            answer.give(batch, replies);
            return;
        }
        let id = self.link.next_request();
        let packet = Packet::Execute { id, batch };
        let queued = self.queue(&packet, ctx);
        let Packet::Execute { batch, .. } = packet else { return };
        if !queued {
            fail(answer, batch, Failure::Refused(Refusal::TooLong));
        } else if self.link.is_up() {
            self.pending.insert(id, (batch, answer));
        } else {
            // Cut off by this very packet, which may have left in part: not whole, so not executed.
            let replies = self.unreachable(&batch);
            answer.give(batch, replies);
        }
    }
}

impl Handler<Answered> for Peer {
    type Result = ();

    fn handle(&mut self, answered: Answered, ctx: &mut Context<Self>) {
        let Answered { stream, id, replies, .. } = answered;
        // What cannot be told was executed all the same: the other node must not take it for refused.
        if self.link.has(stream) && !self.queue(&Packet::Executed { id, replies }, ctx) {
            self.close(stream, "its replies are too long to be told", ctx);
        }
    }
}

/// Whether a batch that node `other` was asked for need not wait for it any more: whatever it writes
/// is led elsewhere by now, so what `other` proposed of it before is in the log of its successors or
/// nowhere. A partition without copies has no other node to ask.
fn is_settled(batch: &Batch, other: NodeId, book: &Book) -> bool {
    batch.heads().all(|head| {
        let elsewhere = book.leader(head.partition) != other;
        book.is_replicated(head.partition) && (reads(head.code) || elsewhere)
    })
}

fn reads(code: OpCode) -> bool {
    Redis::access(code) == Access::Read
}

/// Serves a batch whose partitions lie with several Buckets of this node.
async fn split(batch: Batch, answer: Answer, lease: ServingLease, book: Arc<Book>) {
    let place =
        |op: &Op<'_>| book.placed.get(op.head.partition.index()).copied().flatten().unwrap_or(0);
    let mut waiting = Vec::new();
    for (bucket, share) in round::spread(&batch, place) {
        let (told, outcome) = oneshot::channel();
        let answer = Answer::Split(told, lease.clone());
        book.buckets[bucket].do_send(Execute { batch: share, replies: Replies::default(), answer });
        waiting.push((bucket, outcome));
    }
    let mut done: BTreeMap<usize, Replies> = BTreeMap::new();
    for (bucket, outcome) in waiting {
        // Without an answer the node is stopping, and its stream with it.
        let Ok(Ok((_, replies))) = outcome.await else { return };
        done.insert(bucket, replies);
    }
    let replies = round::gather::<Redis>(&batch, place, &done);
    answer.give(batch, replies);
}

pub(super) fn fail(answer: Answer, batch: Batch, failure: Failure) {
    if let Answer::Session(session) = answer {
        drop(session.send(Err((batch, failure))));
    }
}
