//! Quorum reads and writes for eventually consistent tables. A read first fetches the key from
//! other replicas; a write waits for their acknowledgements afterwards.
//!
//! A replica alone can be stale. With three replicas and both quorums at 2, a write that nodes 1
//! and 2 have acknowledged may be missing on node 3. A read on node 3 fetches the key from node 1
//! or 2, merges the record into its own replica (a *read repair*), and only then runs.

use super::replication::request_replica;
use super::{Bucket, Requester};
use crate::actors::messages::execute::not_executed;
use crate::actors::router::Router;
use actix::{Addr, Context, Handler, Message};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, OpResult, Replies};
use quorate_commands::Redis;
use quorate_commands::eventual::messages::{self, RemoteRecord};
use quorate_partition::bucket::Executed;
use quorate_partition::bucket::quorum::{QuorumPhase, QuorumRequest};
use quorate_store::eventual::progress::{ReplicaAddress, ReplicationEnvelope, ReplicationReply};
use quorate_store::tables::{KeyHasher, KeyRef};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The maximum number of batches waiting for a quorum read. Further batches are rejected.
const WAITING_MAX: usize = 10_000;

/// The pause between retries of a quorum read or write, while a replica applies a table flush or
/// replays its log.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A notification that a remote replica has rejected a quorum write as misaddressed and returned
/// its current address. The reply is the envelope and record for the retry, or `None` if the local
/// replica has a pending transaction and the retry must wait.
#[derive(Message)]
#[rtype(result = "Option<(ReplicationEnvelope, Vec<u8>)>")]
struct Readdress {
    between: (PartitionId, PartitionId),
    address: ReplicaAddress,
    table: TableIndex,
    key: Vec<u8>,
}

/// The batches waiting for a quorum read.
#[derive(Debug, Default)]
pub(super) struct QuorumReads {
    last: u64,
    batches: BTreeMap<u64, (Batch, Replies, Requester)>,
}

/// The result of a batch's quorum reads, successful or not. It resumes the waiting batch with this
/// `number`.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct QuorumResult {
    number: u64,
    plan: QuorumPlan,
}

/// The changes that quorums make to a batch before it runs.
#[derive(Default)]
struct QuorumPlan {
    /// The number of operations at the start of the batch that may run.
    fitting: usize,
    /// Read repairs: the records that the local replica lacks.
    merges: Batch,
    refused: Refused,
}

impl QuorumPlan {
    /// Returns the batch to run instead of `whole`. If there is none, replies to the requester.
    fn apply(
        self,
        whole: Batch,
        replies: Replies,
        requester: Requester,
    ) -> Option<(Batch, Replies, Requester)> {
        let QuorumPlan { fitting, merges, refused } = self;
        if refused.is_empty() && merges.is_empty() && fitting == whole.len() {
            return Some((whole, replies, requester));
        }
        // Use one batch, so that each read waits for the repairs that precede it.
        let (repairs, mut batch) = (merges.len(), merges);
        let left = (0..fitting).filter(|index| !refused.contains_key(index));
        left.for_each(|index| batch.push_op(&whole.op(index)));
        let partial = PartialBatch { requester: Box::new(requester), whole, refused, repairs };
        if batch.is_empty() {
            partial.reply(&Replies::default());
            return None;
        }
        Some((batch, replies, Requester::Partial(partial)))
    }
}

/// The error replies of rejected operations, by index in the batch.
type Refused = BTreeMap<usize, Vec<u8>>;

/// A batch that runs with read repairs added or some operations removed, and its requester.
#[derive(Debug)]
pub(super) struct PartialBatch {
    pub(super) requester: Box<Requester>,
    whole: Batch,
    refused: Refused,
    /// The number of read repairs that precede the batch's own operations.
    repairs: usize,
}

impl PartialBatch {
    /// Replies to the requester in the original order: drops the replies of read repairs and
    /// inserts the errors.
    pub(super) fn reply(self, replies: &Replies) {
        let mut done = self.repairs..;
        let parts = (0..self.whole.len()).map(|index| match self.refused.get(&index) {
            Some(reply) => OpResult::Answered(reply),
            None => replies.result(done.next().unwrap_or(usize::MAX)),
        });
        let all = Replies::gather(parts, |_, reply| Redis::refuse(&Refusal::TooLong, reply));
        self.requester.reply(self.whole, Replies { needed: replies.needed, ..all });
    }
}

impl Bucket {
    /// Starts fetching the records that a batch must read from other replicas.
    ///
    /// Returns the batch if it can run now. `None` means that the batch will run when the records
    /// arrive, or has been answered, for example because too many batches are waiting. Operations
    /// whose records exceed the batch's reply limit are left for the requester to resend.
    pub(super) fn start_quorum_reads(
        &mut self,
        batch: Batch,
        mut replies: Replies,
        requester: Requester,
    ) -> Option<(Batch, Replies, Requester)> {
        let (Some(own), Some(worker)) = (&self.own, &self.worker) else {
            return Some((batch, replies, requester));
        };
        let fitting = match self.core.eventual.quorum_prefix(
            &self.core.partitions,
            &batch,
            replies.bytes_max(),
        ) {
            Ok(fitting) => fitting,
            Err(bytes) => {
                replies.set_needed(bytes);
                requester.reply(batch, replies);
                return None;
            }
        };
        let requests = self.core.eventual.quorum_requests(
            &self.core.partitions,
            &batch,
            fitting,
            &replies,
            QuorumPhase::Before,
        );
        if requests.is_empty() {
            return QuorumPlan { fitting, ..QuorumPlan::default() }
                .apply(batch, replies, requester);
        }
        if self.quorum_reads.batches.len() >= WAITING_MAX {
            let refusal = "-TRYAGAIN too many commands are waiting for other replicas\r\n";
            let refused = (0..batch.len()).map(|index| (index, refusal.into())).collect();
            return QuorumPlan { refused, ..QuorumPlan::default() }
                .apply(batch, replies, requester);
        }
        self.quorum_reads.last += 1;
        let number = self.quorum_reads.last;
        self.quorum_reads.batches.insert(number, (batch, replies, requester));
        let (own, router, hasher) = (own.clone(), worker.router.clone(), self.setup.hasher);
        let until = Instant::now() + worker.node.limits().failover_wait;
        actix_rt::spawn(async move {
            let (mut merges, mut refused) = (Batch::new(), Refused::new());
            let answers = requests.iter().map(|one| read(one, &router, hasher, until));
            let answers = futures::future::join_all(answers).await;
            for (one, (address, records)) in requests.iter().zip(answers) {
                if records.len() < one.needed {
                    let (few, wanted) = (records.len() + 1, one.needed + 1);
                    let reason = format!(
                        "only {few} of {wanted} required replicas responded: nothing was executed"
                    );
                    refused.insert(one.index, format!("-NOREPLICAS {reason}\r\n").into());
                }
                let worker = (one.own, address);
                messages::push_read_repairs(
                    &mut merges,
                    worker,
                    key_of(one, hasher),
                    &one.held.record,
                    &records,
                );
            }
            own.do_send(QuorumResult { number, plan: QuorumPlan { fitting, merges, refused } });
        });
        None
    }

    /// Executes a batch. The reply to `requester` waits for any quorum that the batch needs.
    pub(super) fn execute(&mut self, batch: Batch, replies: Replies, requester: Requester) {
        let now = self.refresh_budget();
        match self.run(batch, replies, now) {
            Executed::Done(batch, replies) => self.reply_after_quorum(batch, replies, requester),
            Executed::Parked(parked) => {
                if enabled(Rule::ForwardedWritesHaveReceipts) {
                    self.log_receipts(parked, &requester);
                }
                self.park(parked, requester);
            }
        }
    }

    /// Replies to an executed batch, after waiting for the write quorum if the batch needs one. A
    /// write that misses its quorum gets `NOREPLICAS` but is not undone.
    pub(super) fn reply_after_quorum(&self, batch: Batch, replies: Replies, requester: Requester) {
        let (Some(own), Some(worker)) = (&self.own, &self.worker) else {
            return requester.reply(batch, replies);
        };
        let requests = self.core.eventual.quorum_requests(
            &self.core.partitions,
            &batch,
            batch.len(),
            &replies,
            QuorumPhase::After,
        );
        if requests.is_empty() {
            return requester.reply(batch, replies);
        }
        let (own, router, hasher) = (own.clone(), worker.router.clone(), self.setup.hasher);
        let until = Instant::now() + worker.node.limits().failover_wait;
        actix_rt::spawn(async move {
            let acks = requests.iter().map(|one| write(one, &own, &router, hasher, until));
            let acks = futures::future::join_all(acks).await;
            let few = requests.iter().zip(acks).filter(|(one, acks)| *acks < one.needed);
            let refused: Refused = few
                .map(|(one, acks)| {
                    let (few, wanted) = (acks + 1, one.needed + 1);
                    let reason =
                        format!("only {few} of {wanted} required replicas acknowledged the write");
                    (
                        one.index,
                        format!("-NOREPLICAS {reason}; the rest will receive it later\r\n").into(),
                    )
                })
                .collect();
            if refused.is_empty() {
                return requester.reply(batch, replies);
            }
            let parts = (0..batch.len()).map(|index| match refused.get(&index) {
                Some(reply) => OpResult::Answered(reply),
                None => replies.result(index),
            });
            let replies = Replies::gather(parts, |_, reply| {
                Redis::refuse(&Refusal::AppliedReplyTooLarge, reply)
            });
            requester.reply(batch, replies);
        });
    }
}

/// Sends one operation to a replica, and retries while its node is up but does not serve the
/// replica yet. The caller sets the timeout.
async fn request_when_ready(
    router: &Router,
    copy: PartitionId,
    batch: impl Fn() -> Batch,
) -> Option<Replies> {
    loop {
        let replies = request_replica(router, copy, batch()).await?;
        if replies.result(0) != OpResult::NotLeader {
            return Some(replies);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

fn key_of(one: &QuorumRequest, hasher: KeyHasher) -> KeyRef<'_> {
    KeyRef { table: one.held.table, hash: hasher.hash(&one.held.key), name: &one.held.key }
}

/// Fetches one key's records from the other replicas for a quorum read, until enough have replied
/// or the deadline passes. Also returns the local replica's address before the read, to which read
/// repairs are addressed.
async fn read(
    one: &QuorumRequest,
    router: &Router,
    hasher: KeyHasher,
    until: Instant,
) -> (ReplicaAddress, Vec<RemoteRecord>) {
    let fetch = |copy: PartitionId| async move {
        let replies =
            request_when_ready(router, copy, || messages::held(copy, key_of(one, hasher))).await?;
        RemoteRecord::read(messages::string(replies.result(0))?)
    };
    let (mut address, mut records) = (one.address, Vec::new());
    if one.may_be_flushed {
        // The local read waits for the flush. Repairs for the earlier address would be rejected.
        let Ok(Some(worker)) = timeout_at(until, fetch(one.own)).await else {
            return (address, records);
        };
        address = worker.address;
    }
    let mut fetches: FuturesUnordered<_> =
        one.others.iter().map(|(copy, _)| fetch(*copy)).collect();
    while records.len() < one.needed
        && let Ok(Some(record)) = timeout_at(until, fetches.next()).await
    {
        records.extend(record);
    }
    (address, records)
}

/// Sends a write to the other replicas and returns the number of acknowledgements. Stops at the
/// quorum or at the deadline.
async fn write(
    one: &QuorumRequest,
    own: &Addr<Bucket>,
    router: &Router,
    hasher: KeyHasher,
    until: Instant,
) -> usize {
    let key = key_of(one, hasher);
    let send = |copy: PartitionId, to: ReplicaAddress| async move {
        let first = ReplicationEnvelope { from: one.address.writer, to };
        let mut retry: Option<(ReplicationEnvelope, Vec<u8>)> = None;
        loop {
            let (envelope, record) = retry
                .as_ref()
                .map_or((first, &one.held.record), |(envelope, record)| (*envelope, record));
            let merge = || {
                let mut batch = Batch::new();
                messages::push_merge(&mut batch, copy, key, record, &envelope.to_bytes());
                batch
            };
            let address =
                match messages::outcome(&request_when_ready(router, copy, merge).await?, 0..1) {
                    ReplicationReply::Applied => return Some(()),
                    ReplicationReply::Failed => return None,
                    ReplicationReply::Misaddressed(address) => address,
                };
            let (between, table, key) = ((one.own, copy), key.table, key.name.to_vec());
            retry = own.send(Readdress { between, address, table, key }).await.ok()?;
            if retry.is_none() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    };
    let mut acks: FuturesUnordered<_> =
        one.others.iter().map(|(copy, to)| send(*copy, *to)).collect();
    let mut done = 0;
    while done < one.needed
        && let Ok(Some(confirmed)) = timeout_at(until, acks.next()).await
    {
        done += usize::from(confirmed.is_some());
    }
    done
}

impl Handler<Readdress> for Bucket {
    type Result = Option<(ReplicationEnvelope, Vec<u8>)>;

    fn handle(&mut self, rejected: Readdress, _: &mut Context<Self>) -> Self::Result {
        self.core.eventual.readdress(
            &self.core.partitions,
            rejected.between,
            rejected.address,
            (rejected.table, &rejected.key),
        )
    }
}

impl Handler<QuorumResult> for Bucket {
    type Result = ();

    fn handle(&mut self, result: QuorumResult, _: &mut Context<Self>) {
        let QuorumResult { number, plan } = result;
        let Some((whole, replies, requester)) = self.quorum_reads.batches.remove(&number) else {
            return;
        };
        // The request may have been abandoned during the quorum read.
        if plan.refused.len() < whole.len() && !self.may_start(&requester) {
            let replies = not_executed(&whole);
            return requester.reply(whole, replies);
        }
        if let Some((batch, replies, requester)) = plan.apply(whole, replies, requester) {
            self.execute(batch, replies, requester);
        }
    }
}
