//! Anti-entropy: the repair of writes that a replica of an eventually consistent table has missed.
//!
//! A replica's *watermark* gives, for each writer (the ID under which a node numbers its writes),
//! the point up to which the replica has seen all writes. Another replica may adopt it only after
//! receiving these writes, or it would mistake a missing write for a deleted one.
//!
//! Each replica runs rounds against each other replica. A round has four steps:
//!
//! 1. The sender notes its watermark and requests the receiver's identity, clock and Merkle tree
//!    leaves.
//! 2. It requests the keys below the leaves that differ, and sends its records of the keys that
//!    differ.
//! 3. The receiver acknowledges the records.
//! 4. The sender sends the watermark from step 1, which the receiver adopts.
//!
//! A failure in any step abandons the round. Rounds must complete under constant writes too,
//! because tombstones are collected only below the watermark.

use super::{OwnedKey, REPLY_TIMEOUT_MS, ReplicaPair};
use crate::bucket::{EventualReplicas, PartitionSet};
use crate::budget::MemoryBudget;
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_store::eventual::progress::{ReplicaAddress, RoundSummary, take_u64};
use quorate_store::tables::eventual::{LEAF_BITS, TreeNode};
use quorate_store::varint::take_bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The interval between rounds in ms. `BUSY_ROUND_MS` applies instead while writes keep the
/// replicas different.
const ROUND_MS: u64 = 1_000;
const BUSY_ROUND_MS: u64 = 10_000;
/// The maximum number of hash tree nodes in one request. The next request waits until their repairs
/// are sent.
const NODES_MAX: usize = 256;
/// The approximate number of keys below a requested node: one segment of a table.
const NODE_KEYS: u64 = 512;
/// The average number of differing leaves per node at which whole nodes are requested instead of
/// individual leaves.
const LEAVES_TOGETHER: usize = 4;

/// An anti-entropy round in progress, which finds and repairs differences between two replicas.
#[derive(Debug)]
pub(crate) struct RepairRound {
    number: u64,
    /// The sender's watermark, retired writers and timestamp when the round began. The receiver
    /// adopts them once the round is complete.
    pub(crate) summary: RoundSummary,
    /// The receiver's address, once its leaves have arrived.
    pub(crate) receiver: Option<ReplicaAddress>,
    /// Hash tree nodes that differ between the replicas, and whose keys have not been requested
    /// yet.
    nodes: Vec<u64>,
    /// Hash tree nodes whose keys have been requested but have not arrived.
    requested: BTreeSet<u64>,
    /// Keys whose records are not sent yet.
    pub(crate) repairs: BTreeSet<OwnedKey>,
    /// The monotonic time in ms of the last request or reply. A waiting round is abandoned
    /// `REPLY_TIMEOUT_MS` after it.
    active_at: u64,
}

impl RepairRound {
    /// Returns whether every difference has been found and sent.
    pub(crate) fn is_complete(&self) -> bool {
        self.receiver.is_some()
            && self.nodes.is_empty()
            && self.requested.is_empty()
            && self.repairs.is_empty()
    }

    fn is_waiting(&self) -> bool {
        self.receiver.is_none() || !self.requested.is_empty()
    }
}

/// The ID of an anti-entropy round, used to match replies to the round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairId {
    /// The local replica and the remote replica.
    pub between: (PartitionId, PartitionId),
    number: u64,
}

/// An anti-entropy request to the remote replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairRequest {
    /// Requests the hash tree leaves, unless they have this digest. The reply goes to
    /// [`EventualReplicas::on_leaves`].
    Leaves([u8; 8]),
    /// Requests the keys and their digests below each of these hash tree nodes. Each reply goes to
    /// [`EventualReplicas::on_keys`].
    Keys(Vec<u64>),
}

impl EventualReplicas {
    /// Returns whether a replica of an eventual table, having started empty, still lacks a complete
    /// round from some other replica. One round is not enough, because its sender may be empty too.
    pub fn awaits_refill<M: StateMachine>(
        &self,
        partitions: &PartitionSet<M>,
        id: PartitionId,
    ) -> bool {
        let peers = self.others.get(&id).map_or(0, |others| others.len());
        let copy = partitions.get(id).and_then(|one| one.replica().tables().eventual());
        copy.is_some_and(|copy| !copy.progress.has_round_of_each(peers))
    }

    /// Starts the rounds that are due, and returns the next requests of all rounds.
    pub fn repair_requests<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        budget: &MemoryBudget,
        now: Now,
    ) -> Vec<(RepairId, RepairRequest)> {
        let is_short = self.is_short_of_memory(partitions, budget);
        let mut requests = Vec::new();
        for (from, others) in &self.others {
            let Some(partition) = partitions.get(*from) else { continue };
            let tables = partition.replica().tables();
            let Some(copy) = tables.eventual().filter(|_| partition.is_led_here()) else {
                continue;
            };
            // The other copies keep the tombstones of this copy's writes until its next round, and
            // they may be short of memory when this node is not.
            let collected_at = self.collectors.get(from).and_then(|one| one.collected_at);
            let deletes = collected_at.is_some_and(|at| now.mono < at + BUSY_ROUND_MS);
            let is_urgent = is_short || deletes && budget.node_room().is_some();
            let longest = if is_urgent { ROUND_MS } else { BUSY_ROUND_MS };
            for to in others {
                let between = (*from, *to);
                let queue = self.queues.entry(between).or_default();
                queue.round.take_if(|round| {
                    round.is_waiting() && now.mono >= round.active_at + REPLY_TIMEOUT_MS
                });
                if let Some(round) = &mut queue.round {
                    if !round.is_waiting() && round.repairs.is_empty() && !round.nodes.is_empty() {
                        let nodes =
                            round.nodes.split_off(round.nodes.len().saturating_sub(NODES_MAX));
                        (round.requested, round.active_at) =
                            (nodes.iter().copied().collect(), now.mono);
                        let id = RepairId { between, number: round.number };
                        requests.push((id, RepairRequest::Keys(nodes)));
                    }
                    continue;
                }
                if queue.changes != copy.changes {
                    (queue.changes, queue.changed_at) = (copy.changes, now.mono);
                }
                // Recent differences are most likely in flight, so a round would only find them
                // again.
                let is_quiet = now.mono >= queue.changed_at + ROUND_MS && queue.is_empty();
                let is_overdue = queue.compared.is_none_or(|at| now.mono >= at + longest);
                let is_due = now.mono >= queue.compare_at && (is_quiet || is_overdue);
                if !is_due || !enabled(Rule::AntiEntropyRuns) {
                    continue;
                }
                queue.compare_at = now.mono + ROUND_MS;
                queue.first_round_at.get_or_insert(now.mono);
                let number = queue.next_number();
                queue.round = Some(RepairRound {
                    number,
                    summary: RoundSummary {
                        sender: Some(*from),
                        ..copy.progress.summary(partition.replica().last_timestamp())
                    },
                    receiver: None,
                    nodes: Vec::new(),
                    requested: BTreeSet::new(),
                    repairs: BTreeSet::new(),
                    active_at: now.mono,
                });
                let leaves = copy.leaves().iter().flat_map(|leaf| leaf.to_le_bytes());
                let digest = tables.hasher().digest(&leaves.collect::<Vec<u8>>());
                requests.push((
                    RepairId { between, number },
                    RepairRequest::Leaves(digest.to_le_bytes()),
                ));
            }
        }
        requests
    }

    /// Handles the reply to [`RepairRequest::Leaves`]: records the remote replica's address and
    /// clock, and finds the hash tree nodes that differ. `None` means that the request failed,
    /// which abandons the round.
    pub fn on_leaves<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        id: RepairId,
        reply: Option<&[u8]>,
        now: Now,
    ) {
        let Some(mut round) = self.take_round(id, |round| round.receiver.is_none()) else { return };
        // A missing or malformed reply abandons the round, and the next round starts afresh.
        let Some(mut reply) = reply else { return };
        let Some(address) = ReplicaAddress::read(&mut reply) else { return };
        let Some(timestamp) = take_u64(&mut reply) else { return };
        let Some(nodes) = differing_nodes(partitions, id.between.0, reply) else { return };
        if !self.learn_address(partitions, id.between, address) {
            return;
        }
        // These writers existed before the request was sent, so the receiver is their successor.
        let writers = round.summary.watermark.writers();
        let replaced =
            writers.filter(|one| one.node() == address.writer.node() && *one != address.writer);
        self.collectors.entry(id.between.0).or_default().retire(replaced);
        (round.receiver, round.nodes, round.active_at) = (Some(address), nodes, now.mono);
        let queue = self.queues.entry(id.between).or_default();
        (queue.compared, queue.timestamp) = (Some(now.mono), Millis(timestamp));
        queue.round = Some(round);
    }

    /// Handles the reply for one node of [`RepairRequest::Keys`], and queues the local keys that
    /// differ for repair. `None` means that the request failed, which abandons the round.
    pub fn on_keys<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        id: RepairId,
        node: u64,
        reply: Option<&[u8]>,
        now: Now,
    ) {
        let Some(mut round) = self.take_round(id, |round| round.requested.contains(&node)) else {
            return;
        };
        let Some((compared, repairs)) =
            reply.and_then(|keys| differing_keys(partitions, id.between, node, keys))
        else {
            return;
        };
        let queue = self.queues.entry(id.between).or_default();
        queue.keys_compared += compared;
        queue.repairs += repairs.len() as u64;
        round.requested.remove(&node);
        round.repairs.extend(repairs);
        round.active_at = now.mono;
        queue.round = Some(round);
    }

    /// Removes the round if it `expects` a reply. The caller abandons the round by not putting it
    /// back.
    fn take_round(
        &mut self,
        id: RepairId,
        expects: impl Fn(&RepairRound) -> bool,
    ) -> Option<RepairRound> {
        let queue = self.queues.get_mut(&id.between)?;
        queue.round.take_if(|round| round.number == id.number && expects(round))
    }
}

/// Returns the hash tree nodes below which the local replica differs from the leaves in
/// `reply`.
fn differing_nodes<M: StateMachine>(
    partitions: &PartitionSet<M>,
    from: PartitionId,
    mut reply: &[u8],
) -> Option<Vec<u64>> {
    if reply.is_empty() {
        return Some(Vec::new());
    }
    let tables = partitions.get(from)?.replica().tables();
    let mut leaves = Vec::new();
    for (leaf, ours) in tables.eventual()?.leaves().iter().enumerate() {
        if take_u64(&mut reply)? != *ours {
            leaves.push(leaf as u64);
        }
    }
    let keys = take_u64(&mut reply)?.max(tables.eventual_len() as u64);
    let above = |depth| {
        let nodes = leaves.iter().map(move |leaf| TreeNode::above(*leaf, depth).number());
        let mut nodes: Vec<u64> = nodes.collect();
        nodes.dedup();
        nodes
    };
    // A request scans a whole segment, which has many leaves. If few of them differ, requesting
    // only their keys is cheaper.
    let nodes = above((keys / NODE_KEYS).max(1).ilog2().clamp(1, LEAF_BITS));
    Some(if leaves.len() < LEAVES_TOGETHER * nodes.len() { above(LEAF_BITS) } else { nodes })
}

/// Returns the number of local keys below `node`, and those whose digests differ from `reply`.
fn differing_keys<M: StateMachine>(
    partitions: &PartitionSet<M>,
    (from, _): ReplicaPair,
    node: u64,
    mut reply: &[u8],
) -> Option<(u64, Vec<OwnedKey>)> {
    let node = TreeNode::numbered(node)?;
    let mut theirs: BTreeMap<(u8, &[u8]), u64> = BTreeMap::new();
    while let Some((table, rest)) = reply.split_first() {
        reply = rest;
        let key = take_bytes(&mut reply)?;
        theirs.insert((*table, key), take_u64(&mut reply)?);
    }
    let tables = partitions.get(from)?.replica().tables();
    let copy = tables.eventual()?;
    let (mut compared, mut differing) = (0, Vec::new());
    for table in TableIndex::all().filter(|table| copy.rules[table.index()].is_some()) {
        tables.keyspace.for_each_with_prefix(table, node.bits, node.depth, &mut |item| {
            let hash = tables.hasher().hash(item.key());
            let digest = copy.digest((table, hash), item.value().content());
            compared += 1;
            if digest != theirs.get(&(table.index() as u8, item.key())).copied().unwrap_or(0) {
                differing.push((table, item.key().to_vec()));
            }
        });
    }
    Some((compared, differing))
}
