//! Remote execution of command batches: outgoing requests, incoming requests, and the replies given
//! when the other node is unresponsive or disconnected.
//!
//! Each batch is answered exactly once. A batch in flight when the link breaks is *in doubt*: the
//! other node may still execute it. Its [receipts](super::receipts) are queried only once the other
//! node can no longer start it, for example because its lease on these requests has expired.
//!
//! Suppose node 1 forwards `INCR a` to node 2, and the link breaks. An immediate query would find no
//! receipt, node 1 would send the write again, and the delayed first copy could run too.

use super::{OWN, Peer};
use crate::actors::messages::execute::{
    Execute, ReplyTo, RequestCompleted, ServingLease, not_executed,
};
use crate::actors::router::Router;
use actix::{Context, Handler};
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::receipt::{DoubtfulBatch, RequestId, has_doubts};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpCode, Replies, round};
use quorate_cluster::link::Epoch;
use quorate_commands::Redis;
use quorate_store::tables::Access;
use quorate_wire::{FreshnessProof, Packet};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

impl Peer {
    /// Recovers the requests that need not wait for a suspected or disconnected node: reads of
    /// replicated partitions, and writes whose partitions have another leader. Also routes eventual
    /// tables away from that node.
    pub(super) fn recover_abandoned(&mut self) {
        let Some(router) = self.router.clone() else { return };
        let other = self.other;
        let in_doubt = self.in_doubt.iter().map(|(_, batch, _)| batch);
        for batch in self.pending.values().map(|(batch, _)| batch).chain(in_doubt) {
            batch.heads().for_each(|head| router.avoid(other, head.partition));
        }
        let only_reads = |batch: &Batch| batch.heads().all(|head| reads(head.code));
        let resolved = |batch: &Batch| can_abandon(batch, other, &router);
        let abandoned = self.pending.extract_if(.., |_, (batch, _)| resolved(batch));
        for (id, (batch, answer)) in Vec::from_iter(abandoned) {
            self.recover(self.request_id(id), DoubtfulBatch::unanswered(batch), answer);
        }
        // Writes in doubt wait for `LinkEvent::Final`, because the other node may still run them.
        let abandoned =
            self.in_doubt.extract_if(.., |(_, batch, _)| only_reads(batch) && resolved(batch));
        for (request, batch, answer) in Vec::from_iter(abandoned) {
            self.recover(request, DoubtfulBatch::unanswered(batch), answer);
        }
    }

    /// Handles the other node's replies to the request `id`.
    pub(super) fn on_executed(&mut self, id: u64, replies: Replies) {
        let Some((batch, answer)) = self.pending.remove(&id) else { return };
        if has_doubts::<Redis>(&batch, &replies) {
            let doubtful = DoubtfulBatch::answered::<Redis>(batch, replies);
            return self.recover(self.request_id(id), doubtful, answer);
        }
        self.finish(id, batch, replies, answer);
    }

    /// Returns the replies for a batch that cannot be sent. Operations on replicated partitions are
    /// marked for a retry, because another node may soon lead them. All others get an error.
    pub(super) fn unreachable(&self, batch: &Batch) -> Replies {
        let mut replies = Replies::default();
        for (index, head) in batch.heads().enumerate() {
            match self.router.as_ref().is_some_and(|router| router.is_replicated(head.partition)) {
                true => {
                    if let Some(router) = &self.router {
                        router.avoid(self.other, head.partition);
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

    /// Returns the proof that accompanies an outgoing prepare: the epoch and the leader's
    /// term, from which the receiver determines whether this node has abandoned the prepare.
    /// Returns `None` if the other node is not the known leader.
    pub(super) fn prove_fresh(&self, to: PartitionId) -> Option<FreshnessProof> {
        let (leader, term) = self.router.as_ref()?.topology.leader_and_term(to)?;
        (leader == self.other).then_some(FreshnessProof { epoch: self.epoch, term })
    }

    /// Returns whether the sender of a prepare may still be waiting for the vote. A coordinator
    /// stops waiting if it suspects this node, which revokes its requests, or if the partition has
    /// had another leader in the meantime.
    pub(super) fn is_fresh(&self, to: PartitionId, proof: FreshnessProof, router: &Router) -> bool {
        let is_past = |(_, term)| term > proof.term;
        !self.is_revoked(proof.epoch) && !router.topology.leader_and_term(to).is_some_and(is_past)
    }

    /// Returns whether the other node may have abandoned its requests of this epoch.
    pub(super) fn is_revoked(&self, epoch: Epoch) -> bool {
        epoch < self.peer_epoch && enabled(Rule::RevokedRequestsAreRejected)
    }

    /// Passes a request that has arrived on the connection with the id `stream` to the Buckets.
    pub(super) fn on_execute(
        &mut self,
        stream: u64,
        request: RequestId,
        batch: Batch,
        allowance: u32,
        router: &Arc<Router>,
    ) {
        let placed = |head: quorate_batch::OpHead| router.bucket_of(head.partition);
        let first = batch.heads().next().map_or(0, placed);
        let together = batch.heads().all(|head| placed(head) == first);
        // The Bucket checks the lease just before it executes the batch.
        let Some(peer) = self.own.clone() else { unreachable!("the actor has started") };
        let answer = ReplyTo::Peer { peer, stream, request, lease: self.lease.clone() };
        if together {
            let bucket = &router.buckets[first];
            bucket.do_send(Execute { batch, replies: Replies::within(allowance), answer });
        } else {
            let lease = self.lease.clone();
            actix_rt::spawn(split(batch, allowance, answer, request, lease, router.clone()));
        }
    }
}

impl Handler<Execute> for Peer {
    type Result = ();

    fn handle(&mut self, execute: Execute, _: &mut Context<Self>) {
        let Execute { batch, replies: Replies { allowance, .. }, answer } = execute;
        // This skips the clock for speed. If a stall has not reached the gate yet, the receiver
        // rejects the batch, because its serving lease has expired too.
        let is_stopped =
            |router: &Arc<Router>| answer.period() < router.gate.first_admitted(Now::default());
        if self.router.as_ref().is_some_and(is_stopped) {
            let replies = not_executed(&batch);
            return answer.send(batch, replies);
        }
        let replicated =
            |router: &Arc<Router>| batch.heads().all(|head| router.is_replicated(head.partition));
        if !self.is_up() || self.is_suspected && self.router.as_ref().is_some_and(replicated) {
            let replies = self.unreachable(&batch);
            answer.send(batch, replies);
            return;
        }
        self.requests += 1;
        let id = self.requests;
        let (incarnation, epoch) = (self.incarnation, self.epoch);
        let packet = Packet::Execute { id, incarnation, epoch, batch, allowance };
        let queued = self.queue_on(OWN, &packet);
        let Packet::Execute { batch, .. } = packet else { return };
        if !queued {
            let mut replies = Replies::default();
            for _ in 0..batch.len() {
                Redis::refuse(&Refusal::TooLong, &mut replies.bytes);
                replies.end();
            }
            answer.send(batch, replies);
        } else if self.is_up() {
            self.pending.insert(id, (batch, answer));
        } else {
            // This packet overflowed the queue and closed the link. At most a part of it was sent,
            // so it was not executed.
            let replies = self.unreachable(&batch);
            answer.send(batch, replies);
        }
    }
}

impl Handler<RequestCompleted> for Peer {
    type Result = ();

    fn handle(&mut self, answered: RequestCompleted, _: &mut Context<Self>) {
        let RequestCompleted { stream, id, replies, .. } = answered;
        let executed = Packet::Executed { id, needed: replies.needed, replies };
        // The batch was executed even if its replies are too large to send. Close the link, so that
        // the other node does not treat it as rejected.
        let at = self.connections.iter().position(|connection| connection.id == stream);
        if at.is_some_and(|at| !self.queue_on(at, &executed)) {
            self.close("replies exceed the maximum packet size".into());
        }
    }
}

/// Returns whether a batch sent to `other` can stop waiting for that node. That is so if all
/// partitions that it writes have another leader: any entry that `other` proposed is then either in
/// the new leader's log or never committed. A batch that uses an unreplicated partition keeps
/// waiting, because there is no other node to retry on.
fn can_abandon(batch: &Batch, other: NodeId, router: &Router) -> bool {
    batch.heads().all(|head| {
        let elsewhere = router.leader(head.partition) != other;
        router.is_replicated(head.partition) && (reads(head.code) || elsewhere)
    })
}

fn reads(code: OpCode) -> bool {
    Redis::access(code) == Access::Read
}

/// Executes another node's batch whose partitions belong to several Buckets of this node, and sends
/// one combined reply in the original order.
async fn split(
    batch: Batch,
    allowance: u32,
    answer: ReplyTo,
    request: RequestId,
    lease: ServingLease,
    router: Arc<Router>,
) {
    let place = |op: &Op<'_>| router.bucket_of(op.head.partition);
    let mut waiting = Vec::new();
    for (bucket, part) in round::split(&batch, place) {
        let (sender, outcome) = oneshot::channel();
        let answer = ReplyTo::Split(sender, request, lease.clone());
        router.buckets[bucket].do_send(Execute {
            batch: part,
            replies: Replies::within(allowance),
            answer,
        });
        waiting.push((bucket, outcome));
    }
    let mut done: BTreeMap<usize, Replies> = BTreeMap::new();
    for (bucket, outcome) in waiting {
        // A missing reply means that the node is stopping, which also closes the connection.
        let Ok((_, replies)) = outcome.await else { return };
        done.insert(bucket, replies);
    }
    let replies = round::gather::<Redis>(&batch, place, &done);
    answer.send(batch, replies);
}
