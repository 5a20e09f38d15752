//! Replication and anti-entropy for eventual tables. Replicas send each other batches of
//! operations, by the same path as client requests.

use super::Bucket;
use crate::actors::router::Router;
use actix::{Addr, AsyncContext, Context, Handler, Message};
use quorate_base::ids::PartitionId;
use quorate_batch::{Batch, Replies};
use quorate_commands::eventual::messages;
use quorate_partition::bucket as core;
use quorate_partition::bucket::replication::ReplicaMessage;
use quorate_partition::bucket::replication::anti_entropy::{RepairId, RepairRequest};
use quorate_store::eventual::progress::ReplicationReply;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The result of sending records to another replica of an eventual table.
#[derive(Message)]
#[rtype(result = "()")]
struct ReplicationResult {
    /// The local replica and the remote replica.
    between: (PartitionId, PartitionId),
    /// The number of the replication message that this result answers.
    number: u64,
    /// The outcome of sending that message to the remote replica.
    reply: ReplicationReply,
}

/// The reply to a request of an anti-entropy round.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct RepairReply {
    id: RepairId,
    /// The hash tree node whose keys were requested, or `None` if the request was for the tree's
    /// leaf digests.
    node: Option<u64>,
    /// `None` if the request failed.
    reply: Option<Vec<u8>>,
}

impl Bucket {
    /// Sends local writes to the other replicas.
    pub(super) fn replicate_writes(&mut self, router: &Arc<Router>) {
        if self.own.is_some() {
            let now = self.now();
            let core::Bucket { eventual, partitions, .. } = &mut self.core;
            let messages = eventual.replication_messages(partitions, now);
            self.send_to_replicas(messages, router);
        }
    }

    /// Runs on each tick for the replicas of eventual tables: garbage collects tombstones, and
    /// sends the anti-entropy requests that are due.
    pub(super) fn maintain_replicas(&mut self) {
        let (Some(own), Some(worker)) = (&self.own, &self.worker) else { return };
        let (own, router) = (own.clone(), worker.router.clone());
        let now = self.refresh_budget();
        let messages = self.core.eventual.collect_garbage(
            &mut self.core.partitions,
            &self.core.liveness,
            self.core.memory.budget(),
            now,
        );
        self.send_to_replicas(messages, &router);
        for (id, request) in self.core.eventual.repair_requests(
            &self.core.partitions,
            self.core.memory.budget(),
            now,
        ) {
            actix_rt::spawn(repair(own.clone(), router.clone(), id, request));
        }
    }

    /// Sends messages to other replicas, in one batch per destination.
    fn send_to_replicas(&self, messages: Vec<ReplicaMessage>, router: &Arc<Router>) {
        let Some(own) = self.own.as_ref().filter(|_| !messages.is_empty()) else { return };
        let mut open: BTreeMap<usize, ReplicationBatch> = BTreeMap::new();
        for message in messages {
            let destination = router.route(message.to);
            let pending = open.entry(destination).or_default();
            pending.add(&message);
            if pending.bytes >= BATCH_BYTES {
                std::mem::take(pending).send(destination, own, router);
            }
        }
        open.into_iter().for_each(|(destination, pending)| pending.send(destination, own, router));
    }
}

/// The size in bytes at which a batch of replication messages is sent and a new one is started.
const BATCH_BYTES: usize = 4 << 20;

/// Messages for several replicas at the same destination.
#[derive(Default)]
struct ReplicationBatch {
    batch: Batch,
    bytes: usize,
    /// For each message: its source and target replicas, its number, and the end of its operations
    /// in the batch.
    parts: Vec<((PartitionId, PartitionId), u64, usize)>,
}

impl ReplicationBatch {
    fn add(&mut self, message: &ReplicaMessage) {
        let ReplicaMessage { from, to, number, envelope, records, collected, summary } = message;
        messages::push_all(
            &mut self.batch,
            (*to, *envelope),
            records,
            collected,
            summary.as_deref(),
        );
        self.bytes +=
            records.iter().map(|record| record.bytes()).sum::<usize>() + collected.bytes();
        self.parts.push(((*from, *to), *number, self.batch.len()));
    }

    fn send(self, destination: usize, own: &Addr<Bucket>, router: &Router) {
        let ReplicationBatch { batch, parts, .. } = self;
        if parts.is_empty() {
            return;
        }
        let (own, answer) = (own.clone(), execute(router, destination, batch));
        actix_rt::spawn(async move {
            let replies = answer.await;
            let mut start = 0;
            for (between, number, end) in parts {
                let outcome = |replies| messages::outcome(replies, start..end);
                let reply = replies.as_ref().map_or(ReplicationReply::Failed, outcome);
                if between.0 != between.1 {
                    own.do_send(ReplicationResult { between, number, reply });
                }
                start = end;
            }
        });
    }
}

/// Executes a batch at a destination. Returns `None` if the request fails.
fn execute(
    router: &Router,
    destination: usize,
    batch: Batch,
) -> impl Future<Output = Option<Replies>> + use<> {
    let outcome = router.execute(destination, batch, Replies::default());
    async { Some(outcome.await.ok()?.1) }
}

/// Executes a batch on a replica. Returns `None` if the replica is unreachable.
pub(super) async fn request_replica(
    router: &Router,
    copy: PartitionId,
    batch: Batch,
) -> Option<Replies> {
    execute(router, router.route(copy), batch).await
}

/// Sends one operation to a replica and returns the string in the reply, or `None` if the request
/// fails.
async fn request_string(router: &Router, copy: PartitionId, batch: Batch) -> Option<Vec<u8>> {
    let replies = request_replica(router, copy, batch).await?;
    messages::string(replies.result(0)).map(<[u8]>::to_vec)
}

/// Sends the requests of an anti-entropy round one at a time, and stops at the first failure.
async fn repair(own: Addr<Bucket>, router: Arc<Router>, id: RepairId, request: RepairRequest) {
    let copy = id.between.1;
    match request {
        RepairRequest::Leaves(digest) => {
            let reply = request_string(&router, copy, messages::leaves(copy, digest)).await;
            own.do_send(RepairReply { id, node: None, reply });
        }
        RepairRequest::Keys(nodes) => {
            for node in nodes {
                let reply = request_string(&router, copy, messages::keys_below(copy, node)).await;
                let has_failed = reply.is_none();
                if own.send(RepairReply { id, node: Some(node), reply }).await.is_err()
                    || has_failed
                {
                    return;
                }
            }
        }
    }
}

impl Handler<RepairReply> for Bucket {
    type Result = ();

    fn handle(&mut self, RepairReply { id, node, reply }: RepairReply, _: &mut Context<Self>) {
        let now = self.now();
        match node {
            None => self.core.eventual.on_leaves(&self.core.partitions, id, reply.as_deref(), now),
            Some(node) => {
                self.core.eventual.on_keys(&self.core.partitions, id, node, reply.as_deref(), now)
            }
        }
    }
}

impl Handler<ReplicationResult> for Bucket {
    type Result = ();

    fn handle(&mut self, result: ReplicationResult, _: &mut Context<Self>) {
        let now = self.now();
        self.core.eventual.on_replication_reply(
            &self.core.partitions,
            result.between,
            result.number,
            result.reply,
            now,
        );
    }
}

/// Returns the Bucket's own address if it has replicas of eventual tables, whose replies arrive as
/// messages.
pub(super) fn own(has_eventual_replicas: bool, ctx: &Context<Bucket>) -> Option<Addr<Bucket>> {
    has_eventual_replicas.then(|| ctx.address())
}
