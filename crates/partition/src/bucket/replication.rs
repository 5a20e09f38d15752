//! Asynchronous replication of eventually consistent tables, with hinted handoff.
//!
//! A replica that accepts a write sends it to the other replicas as a delta. If a message fails or
//! deltas pile up, only the key is queued. The key's current state is sent later and covers any
//! number of writes. The queues are held only in memory. If the process exits or a queue overflows,
//! anti-entropy finds the differences.
//!
//! A delayed message must not bring back keys after a `FLUSHDB`. Every message therefore carries
//! the receiver's *address*: its replica ID and its count of flushes. If node 1 sends `k` before a
//! flush and node 2 receives it afterwards, the address is outdated and node 2 rejects the message.
//!
//! Node 1 must not retry with the new address while it still has `k`. A flush is a transaction that
//! locks all replicas before any of them commits, and a sender learns addresses only while it has
//! no pending transaction. Node 1 has thus applied the flush before it learns the new address.

pub mod anti_entropy;
pub mod tombstones;

use self::anti_entropy::RepairRound;
use self::tombstones::TombstoneCollector;
use super::PartitionSet;
use crate::Partition;
use quorate_base::class::Conflict;
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, PartitionId, TABLES, TableIndex};
use quorate_base::partition_map::PartitionMap;
use quorate_base::rules::{Rule, enabled};
use quorate_base::schema::VirtualPartition;
use quorate_batch::machine::{Quorum, StateMachine};
use quorate_consensus::ReplicaId;
use quorate_store::eventual::delta::ReplicationDelta;
use quorate_store::eventual::progress::{
    ReplicaAddress, ReplicationEnvelope, ReplicationReply, RoundSummary,
};
use quorate_store::eventual::record::SiblingRule;
use quorate_store::tables::Tables;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// The maximum number of queued keys whose records are added to one message.
const KEYS_MAX: usize = 512;
/// The approximate limit in bytes on the records of queued keys in one message.
const BYTES_MAX: usize = 1 << 20;
/// The maximum number of delta records buffered for one remote replica. Above this limit only their
/// keys are queued.
const DELTA_RECORDS_MAX: usize = 2_000;
/// The maximum number of keys queued for an unreachable replica. Anti-entropy repairs any further
/// keys.
const QUEUED_KEYS_MAX: usize = 100_000;
/// The minimum interval in ms between messages to one replica. Writes in between are batched.
const SEND_INTERVAL_MS: u64 = 5;
/// The delay in ms before retrying a failed message.
const RETRY_MS: u64 = 100;
/// The time in ms that a replica waits for a reply before it treats the request as failed.
pub(super) const REPLY_TIMEOUT_MS: u64 = 60_000;

/// A table and a key in that table.
pub(super) type OwnedKey = (TableIndex, Vec<u8>);

/// A local replica and a remote replica of the same keys.
pub(super) type ReplicaPair = (PartitionId, PartitionId);

/// An unacknowledged message. There is at most one for each remote replica.
#[derive(Debug)]
struct UnackedMessage {
    number: u64,
    sent_at: u64,
    /// The records in the message. Their keys are queued again if it fails.
    records: Vec<Arc<ReplicationDelta>>,
    /// The size in bytes of the records of queued keys.
    bytes: usize,
    summary: Option<RoundSummary>,
}

/// The hinted handoff queue and anti-entropy state for one remote replica.
#[derive(Debug, Default)]
pub(super) struct HandoffQueue {
    /// The remote replica's last known address: its writer ID and flush state. The receiver rejects
    /// a message with an outdated address.
    address: Option<ReplicaAddress>,
    /// The local replica's address when `deltas` was queued. If it changes, as after a flush, the
    /// queued writes are discarded.
    source: Option<ReplicaAddress>,
    /// Deltas of recent writes that have not been sent yet.
    deltas: Vec<Arc<ReplicationDelta>>,
    keys: BTreeSet<OwnedKey>,
    sent: Option<UnackedMessage>,
    /// The sequence number of the last message or round.
    number: u64,
    not_before: u64,
    /// The monotonic time in ms since which the remote replica has continuously had unacknowledged
    /// writes.
    behind_since: Option<u64>,
    /// The last summary that the remote replica acknowledged at `address`. Later summaries omit
    /// its contents.
    acked: Option<RoundSummary>,
    pub(super) round: Option<RepairRound>,
    /// The monotonic time in ms of the first round. `compare_at` is the earliest time for the next
    /// round.
    pub(super) first_round_at: Option<u64>,
    pub(super) compare_at: u64,
    /// The last observed value of the local replica's change counter. `changed_at` is the monotonic
    /// time in ms at which it last changed. Anti-entropy rounds prefer to wait until writes pause.
    pub(super) changes: u64,
    pub(super) changed_at: u64,
    /// The monotonic time in ms at which the hash tree leaves were last compared.
    pub(super) compared: Option<u64>,
    /// The remote replica's clock at the time of `compared`. Garbage collection extrapolates from
    /// it to decide whether a record has expired everywhere.
    pub(super) timestamp: Millis,
    /// The number of keys that anti-entropy has compared individually. `repairs` counts those that
    /// differed.
    pub(super) keys_compared: u64,
    pub(super) repairs: u64,
}

impl HandoffQueue {
    /// Returns whether the remote replica has received and acknowledged all queued writes.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of keys that are queued or unacknowledged.
    fn len(&self) -> usize {
        let sent = self.sent.as_ref().map_or(0, |sent| count(&sent.records));
        let repairs = self.round.as_ref().map_or(0, |round| round.repairs.len());
        self.keys.len() + count(&self.deltas) + sent + repairs
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Returns the remote replica's node, if its address is known.
    fn node(&self) -> Option<NodeId> {
        self.address.map(|address| address.writer.node())
    }

    /// Takes queued keys for the next message, and returns their records. Repairs go first, so that
    /// rounds complete under load.
    fn take_keys(&mut self, tables: &Tables) -> Option<Arc<ReplicationDelta>> {
        let mut more = ReplicationDelta::default();
        while more.len() < KEYS_MAX && more.bytes() < BYTES_MAX {
            let repair = self.round.as_mut().and_then(|round| round.repairs.pop_first());
            let Some((table, name)) = repair.or_else(|| self.keys.pop_first()) else { break };
            more.push(tables.key(table, &name), &tables.record_to_send(table, &name));
        }
        (!more.is_empty()).then(|| Arc::new(more))
    }

    /// Finishes a complete round. Returns its summary, unless the remote replica would learn
    /// nothing from it. `awaited` is a timestamp that the remote replica needs to see in a summary.
    fn finish_round(&mut self, awaited: Millis) -> Option<RoundSummary> {
        let summary = self.round.take_if(|round| round.is_complete())?.summary;
        let is_known = self.acked.as_ref().is_some_and(|acked| {
            (&acked.watermark, &acked.retired) == (&summary.watermark, &summary.retired)
                && acked.sender == summary.sender
                && acked.timestamp >= awaited.min(summary.timestamp)
        });
        (!is_known).then_some(summary)
    }

    /// Handles the failure of the unacknowledged message: queues its keys again, abandons any
    /// anti-entropy round that has begun repairs, and delays the next message until `retry_at`.
    fn fail(&mut self, retry_at: u64) {
        let Some(sent) = self.sent.take() else { return };
        sent.records.iter().for_each(|delta| self.queue_keys(delta));
        // The message may have carried repairs.
        self.round.take_if(|round| round.receiver.is_some());
        self.not_before = retry_at;
    }

    fn note_behind(&mut self, now: Now) {
        match self.is_empty() {
            true => self.behind_since = None,
            false => drop(self.behind_since.get_or_insert(now.mono)),
        }
    }

    fn can_send(&self, now: Now) -> bool {
        self.sent.is_none() && now.mono >= self.not_before
    }

    /// Queues a delta. If too many records are buffered, replaces them with their keys.
    fn push_delta(&mut self, delta: Arc<ReplicationDelta>) {
        let room = QUEUED_KEYS_MAX.saturating_sub(self.keys.len());
        self.keys.extend(delta.names.iter().take(room).cloned());
        if delta.iter().next().is_some() {
            self.deltas.push(delta);
        }
        if count(&self.deltas) > DELTA_RECORDS_MAX {
            for delta in std::mem::take(&mut self.deltas) {
                self.queue_keys(&delta);
            }
        }
    }

    fn queue_keys(&mut self, delta: &ReplicationDelta) {
        let room = QUEUED_KEYS_MAX.saturating_sub(self.keys.len());
        self.keys.extend(delta.iter().take(room).map(|(key, _)| (key.table, key.name.to_vec())));
    }
}

fn count(delta: &[Arc<ReplicationDelta>]) -> usize {
    delta.iter().map(|delta| delta.len()).sum()
}

/// The replication status between a local replica and a remote replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The remote replica's partition.
    pub copy: PartitionId,
    /// The number of keys that are queued or unacknowledged.
    pub queued_keys: usize,
    /// The time in ms for which the remote replica has continuously lagged behind.
    pub lag_ms: u64,
    /// The time in ms since the last anti-entropy comparison, or `None` if there has been none.
    pub anti_entropy_age_ms: Option<u64>,
    /// The total number of keys that anti-entropy has compared individually.
    pub keys_compared: u64,
    /// The total number of keys that anti-entropy found missing or different at the remote replica.
    pub repairs: u64,
}

/// A message for a remote replica, or garbage collection work that a replica sends to itself.
#[derive(Clone, Debug)]
pub struct ReplicaMessage {
    /// The local replica that sends the message.
    pub from: PartitionId,
    /// The receiving replica.
    pub to: PartitionId,
    /// The sequence number to pass to [`EventualReplicas::on_replication_reply`] with the reply.
    pub number: u64,
    /// The sender and the receiver's address.
    pub envelope: ReplicationEnvelope,
    /// The records to merge.
    pub records: Vec<Arc<ReplicationDelta>>,
    /// The keys to remove if they are garbage, each with the expiry horizon as 8 bytes.
    pub collected: ReplicationDelta,
    /// An encoded [`RoundSummary`], whose watermark and retired writers the receiver adopts.
    pub summary: Option<Vec<u8>>,
}

/// The configuration and replication state of a Bucket's eventual replicas.
#[derive(Debug, Default)]
pub struct EventualReplicas {
    /// The cluster's virtual partitions, by the partition of each of their replicas.
    virtuals: BTreeMap<PartitionId, Arc<VirtualPartition>>,
    /// The numbers of the writer IDs that local replicas use in place of their raft replica IDs.
    writers: BTreeMap<PartitionId, u32>,
    /// The default read and write quorums of each table.
    pub(super) quorums: [Quorum; TABLES],
    /// The local replica that serves each virtual ID.
    served_by: PartitionMap<PartitionId>,
    /// The remote replicas of each local replica.
    pub(super) others: BTreeMap<PartitionId, Vec<PartitionId>>,
    /// The local replica that last sent queued keys. The replicas take turns, starting after it.
    last_sender: Option<PartitionId>,
    pub(super) queues: BTreeMap<ReplicaPair, HandoffQueue>,
    pub(super) collectors: BTreeMap<PartitionId, TombstoneCollector>,
}

impl EventualReplicas {
    /// Returns the last known address of a remote replica, or `ReplicaAddress::UNKNOWN`.
    pub(super) fn address(&self, between: ReplicaPair) -> ReplicaAddress {
        self.queues.get(&between).and_then(|queue| queue.address).unwrap_or(ReplicaAddress::UNKNOWN)
    }

    /// Initialises a partition's eventual replication state, if it is a replica of eventual tables.
    /// `since` is the revision of the cluster map that assigned it to this node.
    pub(super) fn begin<M: StateMachine>(
        &mut self,
        partition: &mut Partition<M>,
        incarnation: Incarnation,
        since: u64,
    ) {
        let (id, node) = (partition.id(), partition.node());
        let Some(shared) = self.virtuals.get(&id).cloned() else { return };
        let first = match partition.pipeline() {
            Some(pipeline) => pipeline.group().id(),
            // Without a log, a replica starts empty and needs a new writer ID. It can start more
            // than once in an incarnation, but only with another assignment.
            None if enabled(Rule::LostReplicasGetNewIds) => {
                let number = incarnation.0.wrapping_add(since.wrapping_mul(0x9e37_79b9));
                ReplicaId::new(node, number as u32)
            }
            None => ReplicaId::new(node, 0),
        };
        let rules = shared.conflicts.map(|conflict| conflict.map(sibling_rule));
        let has_log = partition.pipeline().is_some();
        let copy = partition.local.replica.begin_eventual((first, shared.copies[0]), rules);
        copy.may_have_lost_writes = has_log;
        // The IDs of an earlier replica on this node are below the first one of this replica.
        let renamed = self.writers.get(&id).filter(|_| has_log);
        copy.own = renamed.map_or(first, |number| first.max(ReplicaId::new(node, *number)));

        self.others.insert(id, shared.copies.iter().copied().filter(|copy| *copy != id).collect());
        self.served_by.insert(shared.id, id);
    }

    /// Discards the state of a replica that has been deleted.
    pub(super) fn forget(&mut self, id: PartitionId) {
        let Some(shared) = self.others.remove(&id).and(self.virtuals.get(&id)) else { return };
        self.served_by.remove(shared.id);
        self.queues.retain(|(from, _), _| *from != id);
        self.collectors.remove(&id);
    }

    /// Sets the cluster's partitions of eventual tables, for the replicas that are placed
    /// afterwards.
    pub fn set_partitions(&mut self, virtuals: Vec<VirtualPartition>) {
        for shared in virtuals.into_iter().map(Arc::new) {
            self.virtuals.extend(shared.copies.iter().map(|copy| (*copy, shared.clone())));
        }
    }

    /// Sets the writer IDs that the data directory records. Call this before
    /// [`super::Bucket::place`].
    pub fn set_writers(&mut self, writers: BTreeMap<PartitionId, u32>) {
        self.writers = writers;
    }

    /// Maps a virtual partition to the local replica that serves it. Other partition IDs are
    /// returned unchanged.
    #[inline]
    pub(super) fn local_replica_for(&self, requested: PartitionId) -> PartitionId {
        self.served_by.get(requested).copied().unwrap_or(requested)
    }

    /// Returns whether this Bucket has replicas of eventual tables.
    #[inline]
    pub fn has_replicas(&self) -> bool {
        !self.others.is_empty()
    }

    /// Returns the replication messages that are due for remote replicas.
    pub fn replication_messages<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        now: Now,
    ) -> Vec<ReplicaMessage> {
        let mut messages = Vec::new();
        let EventualReplicas { others, queues, collectors, last_sender, .. } = self;
        // A record in flight is copied several times, so queued keys wait while this many bytes are
        // unacknowledged by their node.
        let window = quorate_base::meter::grant() / 8;
        let mut unacked = BTreeMap::<Option<NodeId>, usize>::new();
        for queue in queues.values() {
            if let Some(UnackedMessage { bytes: bytes @ 1.., .. }) = &queue.sent {
                *unacked.entry(queue.node()).or_default() += bytes;
            }
        }
        let last = last_sender.unwrap_or(PartitionId(0));
        for (from, others) in others.range((Excluded(last), Unbounded)).chain(others.range(..=last))
        {
            let Some(partition) = partitions.get_mut(*from) else { continue };
            let tables = partition.local.replica.tables_mut();
            let Some(copy) = tables.eventual.as_mut() else { continue };
            if copy.replica.node() != copy.own.node() {
                // The partition is moving, and the other node sends these writes.
                copy.delta = ReplicationDelta::default();
                continue;
            }
            let mut waits = |to: &PartitionId| {
                let Some(queues) = queues.get_mut(&(*from, *to)) else { return false };
                if queues
                    .sent
                    .as_ref()
                    .is_some_and(|sent| now.mono >= sent.sent_at + REPLY_TIMEOUT_MS)
                {
                    queues.fail(now.mono);
                }
                !queues.can_send(now)
            };
            // Let the delta accumulate until at least one remote replica can receive it.
            if others.iter().filter(|to| waits(to)).count() == others.len()
                && copy.delta.len() + copy.delta.names.len() < DELTA_RECORDS_MAX
            {
                continue;
            }
            let delta = (!copy.delta.is_empty()).then(|| Arc::new(std::mem::take(&mut copy.delta)));
            let source = copy.address();
            for to in others {
                let queues = queues.entry((*from, *to)).or_default();
                if queues.source.replace(source) != Some(source) {
                    // The queued writes predate a flush.
                    queues.deltas.clear();
                    queues.keys.clear();
                }
                if let Some(delta) = &delta {
                    queues.push_delta(delta.clone());
                }
                queues.note_behind(now);
                if !queues.can_send(now) {
                    continue;
                }
                // No message is in flight, so all repairs sent so far are acknowledged.
                let awaited = || collectors.get(from).map_or(Millis(0), |one| one.awaited);
                let summary =
                    queues.round.is_some().then(awaited).and_then(|at| queues.finish_round(at));
                let (mut records, mut bytes) = (std::mem::take(&mut queues.deltas), 0);
                if unacked.get(&queues.node()).is_none_or(|bytes| *bytes < window)
                    && let Some(more) = queues.take_keys(tables)
                {
                    (bytes, *last_sender) = (more.bytes(), Some(*from));
                    *unacked.entry(queues.node()).or_default() += bytes;
                    records.push(more);
                }
                if records.is_empty() && summary.is_none() {
                    continue;
                }
                let address = queues.address.unwrap_or(ReplicaAddress::UNKNOWN);
                let number = queues.next_number();
                messages.push(ReplicaMessage {
                    from: *from,
                    to: *to,
                    number,
                    envelope: ReplicationEnvelope { from: source.writer, to: address },
                    records: records.clone(),
                    collected: ReplicationDelta::default(),
                    summary: summary.as_ref().map(|summary| match &queues.acked {
                        Some(acked) => summary.since(acked).to_bytes(),
                        None => summary.to_bytes(),
                    }),
                });
                queues.not_before = now.mono + SEND_INTERVAL_MS;
                queues.sent =
                    Some(UnackedMessage { number, sent_at: now.mono, records, bytes, summary });
            }
        }
        messages
    }

    /// Handles the reply to the replication message with this `number`. After a failure or a wrong
    /// address, the message's keys are queued for a retry. A stale reply is ignored.
    pub fn on_replication_reply<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        between: ReplicaPair,
        number: u64,
        reply: ReplicationReply,
        now: Now,
    ) {
        let is_current =
            |queue: &HandoffQueue| queue.sent.as_ref().is_some_and(|sent| sent.number == number);
        if !self.queues.get(&between).is_some_and(is_current) {
            return;
        }
        let has_learned = match reply {
            ReplicationReply::Misaddressed(address) => {
                self.learn_address(partitions, between, address)
            }
            ReplicationReply::Applied | ReplicationReply::Failed => false,
        };
        let queue = self.queues.entry(between).or_default();
        if reply != ReplicationReply::Applied {
            return queue.fail(if has_learned { now.mono } else { now.mono + RETRY_MS });
        }
        if let Some(summary) = queue.sent.take().and_then(|sent| sent.summary) {
            queue.acked = Some(summary);
        }
        queue.note_behind(now);
    }

    /// Records the address of a remote replica. Returns false, and records nothing, while the local
    /// replica may still have to apply a flush that the remote replica has applied.
    pub(super) fn learn_address<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        between: ReplicaPair,
        address: ReplicaAddress,
    ) -> bool {
        if !is_up_to_date(partitions, between.0) {
            return false;
        }
        let queue = self.queues.entry(between).or_default();
        if queue.address.replace(address) != Some(address) {
            // The replica at the new address has received neither the round's repairs nor any
            // summary.
            queue.round.take_if(|round| round.receiver.is_some());
            queue.acked = None;
            queue.sent.iter_mut().for_each(|sent| sent.summary = None);
        }
        true
    }

    /// Returns the replication status of a local replica towards each of its remote replicas.
    pub fn replication_status<M: StateMachine>(
        &self,
        partitions: &PartitionSet<M>,
        from: PartitionId,
        now: Now,
    ) -> Vec<ReplicationStatus> {
        let all = (from, PartitionId(0))..=(from, PartitionId(u32::MAX));
        let partition = partitions.get(from);
        let copy = partition.and_then(|partition| partition.local.replica.tables().eventual());
        let delta = copy.map_or(0, |copy| copy.delta.len());
        let readiness =
            |((_, copy), queue): (&(PartitionId, PartitionId), &HandoffQueue)| ReplicationStatus {
                copy: *copy,
                queued_keys: queue.len() + delta,
                lag_ms: queue.behind_since.map_or(0, |since| now.mono.saturating_sub(since)),
                anti_entropy_age_ms: queue.compared.map(|at| now.mono.saturating_sub(at)),
                keys_compared: queue.keys_compared,
                repairs: queue.repairs,
            };
        self.queues.range(all).map(readiness).collect()
    }
}

/// Returns whether a local replica has replayed its log and has no pending transaction, so that
/// it cannot be about to apply a flush.
pub(super) fn is_up_to_date<M: StateMachine>(
    partitions: &PartitionSet<M>,
    id: PartitionId,
) -> bool {
    partitions
        .get(id)
        .is_some_and(|one| one.is_led_here() && one.replica().txns.intents().is_empty())
}

fn sibling_rule(conflict: Conflict) -> SiblingRule {
    match conflict {
        Conflict::Siblings => SiblingRule::All,
        Conflict::Order => SiblingRule::Greatest,
        Conflict::LastWrite => SiblingRule::Latest,
        Conflict::Merge => SiblingRule::Merged,
    }
}
