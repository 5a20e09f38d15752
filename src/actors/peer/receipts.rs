//! The origin's side of [receipts](quorate_batch::receipt): it queries them after a failure, and
//! releases them when its requests have finished.
//!
//! The caller of a request sees none of this. It gets the true replies of the operations that have
//! run, and the others look as if they had reached a node that does not lead.

use super::Peer;
use crate::actors::messages::execute::ReplyTo;
use crate::actors::router::Router;
use actix::{Context, Handler, Message};
use futures::future::join_all;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_batch::receipt::{DoubtfulBatch, RequestId, RequestOrigin};
use quorate_batch::retry::{RetryBudget, WaitLimits};
use quorate_batch::{Batch, OpResult, Replies};
use quorate_commands::{Redis, receipts};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The result of the queries for the request with this id.
#[derive(Message)]
#[rtype(result = "()")]
struct Recovered(u64, DoubtfulBatch, ReplyTo);

impl Peer {
    /// Returns the identity of the request `number` on the latest link.
    pub(super) fn request_id(&self, number: u64) -> RequestId {
        let node = self.router.as_ref().map_or(NodeId(0), |router| router.node);
        let (incarnation, worker, target) =
            (self.incarnation, self.worker as u16, Some(self.other));
        RequestId { origin: RequestOrigin { node, incarnation, worker, target }, number }
    }

    /// Answers a request that is in doubt, with the help of its receipts. The other node must be
    /// unable to start any more of its operations.
    pub(super) fn recover(
        &mut self,
        request: RequestId,
        mut batch: DoubtfulBatch,
        answer: ReplyTo,
    ) {
        let mut partitions = batch.partitions::<Redis>();
        partitions
            .retain(|id| self.router.as_ref().is_some_and(|router| has_receipts(router, *id)));
        let actors = self.router.clone().zip(self.own.clone());
        let Some((router, own)) = actors.filter(|_| !partitions.is_empty()) else {
            let (batch, replies) = batch.finish::<Redis>();
            return answer.send(batch, replies);
        };
        self.recovering.insert(request.number);
        actix_rt::spawn(async move {
            let replies = join_all(partitions.iter().map(|id| query(&router, *id, request))).await;
            let mut is_resolved = true;
            for (id, reply) in partitions.into_iter().zip(replies) {
                is_resolved &= batch.resolve(id, &reply);
            }
            router.recovered_batches.fetch_add(is_resolved.into(), Ordering::Relaxed);
            // The Peer of a removed node may have stopped.
            if !own.connected() {
                let (batch, replies) = batch.finish::<Redis>();
                return answer.send(batch, replies);
            }
            own.do_send(Recovered(request.number, batch, answer));
        });
    }

    /// Passes the replies of the request `id` to its caller, and releases receipts if enough have
    /// accumulated.
    #[inline]
    pub(super) fn finish(&mut self, id: u64, batch: Batch, replies: Replies, answer: ReplyTo) {
        let due = self.ledger.count::<Redis>(id, &batch, &replies);
        answer.send(batch, replies);
        if !due.is_empty() {
            self.release(due);
        }
    }

    fn release(&mut self, partitions: Vec<PartitionId>) {
        let Some(router) = &self.router else { return };
        let in_doubt = self.in_doubt.iter().map(|(request, ..)| request.number);
        let open = self.pending.keys().chain(&self.recovering).copied().chain(in_doubt);
        let release = self.ledger.release(self.request_id(0).origin, open);
        let schema = &router.map().schema;
        self.ledger.retain(|id| !schema.is_deleted(id));
        // An in-memory partition logs receipts too while it moves.
        let is_strong =
            |id: &PartitionId| schema.class_of(*id).is_some_and(|one| !one.is_eventual());
        for id in partitions.into_iter().filter(is_strong) {
            let batch = receipts::release(id, &release);
            drop(router.execute(router.route(id), batch, Replies::default()));
        }
    }
}

impl Handler<Recovered> for Peer {
    type Result = ();

    fn handle(&mut self, Recovered(id, batch, answer): Recovered, _: &mut Context<Self>) {
        self.recovering.remove(&id);
        let (batch, replies) = batch.finish::<Redis>();
        self.finish(id, batch, replies, answer);
    }
}

/// Returns whether a partition exists, and has had a log all its life. An in-memory partition has
/// one only while it moves, so an earlier write would have no receipt.
fn has_receipts(router: &Router, id: PartitionId) -> bool {
    let schema = &router.map().schema;
    schema.class_of(id).is_some_and(|class| class.has_receipts()) && !schema.is_deleted(id)
}

/// Returns a leader's reply to the query for a request's receipt. The reply is empty if the partition
/// has had no leader for `limits.failover_wait`.
async fn query(router: &Router, id: PartitionId, request: RequestId) -> Vec<u8> {
    let mut budget = RetryBudget::default();
    let limits = || {
        // Even with a limit of 0, one query is sent.
        let leader = Duration::from_millis(router.failover_wait_ms.load(Ordering::Relaxed).max(1));
        WaitLimits { leader, locks: leader }
    };
    while let Some(delay) = budget.resend_delay(limits()) {
        let begun = Instant::now();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let batch = receipts::query(id, request);
        let Ok((_, replies)) = router.execute(router.route(id), batch, Replies::default()).await
        else {
            break;
        };
        if let OpResult::Answered(reply) = replies.result(0) {
            return reply.to_vec();
        }
        budget.on_resent(begun.elapsed());
    }
    Vec::new()
}
