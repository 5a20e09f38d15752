//! Quorum reads and writes on eventually consistent tables.
//!
//! A write is applied at one replica, and its client gets a reply once a write quorum has it.
//! Before a read, the local replica merges in the key's state from a read quorum, and is thereby
//! repaired. Both quorums count the local replica, so a quorum of 1 waits for no other node.

use super::PartitionSet;
use super::replication::{EventualReplicas, is_up_to_date};
use quorate_base::ids::{PartitionId, TABLES, TableIndex};
use quorate_batch::machine::{LARGEST_REPLY_BYTES_MAX, value_bytes};
use quorate_batch::machine::{Quorum, StateMachine};
use quorate_batch::{Batch, Op, OpResult, Replies};
use quorate_store::eventual::progress::{ReplicaAddress, ReplicationEnvelope};
use quorate_store::tables::Access;
use std::collections::BTreeMap;

/// The size in bytes below which a write is too small to affect the estimates of a batch.
const GROWN_BYTES: usize = 4 << 10;

/// A quorum read or write of one key, on behalf of one operation.
#[derive(Debug)]
pub struct QuorumRequest {
    /// The operation's index in its batch.
    pub index: usize,
    /// The partition of this node's replica of the key.
    pub own: PartitionId,
    /// The address of the local replica.
    pub address: ReplicaAddress,
    /// Whether a pending flush or log replay may be about to change `address`.
    pub may_be_flushed: bool,
    /// The remote replicas, with their last known addresses.
    pub others: Vec<(PartitionId, ReplicaAddress)>,
    /// The number of remote replicas that must reply: the quorum minus the local replica.
    pub needed: usize,
    /// The local replica's record of the key.
    pub held: HeldRecord,
}

/// One replica's record of a key in an eventual table, as exchanged in a quorum read or write.
#[derive(Clone, Debug)]
pub struct HeldRecord {
    /// The table.
    pub table: TableIndex,
    /// The key.
    pub key: Vec<u8>,
    /// The encoded record.
    pub record: Vec<u8>,
}

/// The point in an operation at which the remote replicas are contacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumPhase {
    /// Before the operation, for a quorum read.
    Before,
    /// After the operation, for a quorum write.
    After,
}

impl EventualReplicas {
    /// Sets the default read and write quorums of each table. An operation may override them.
    pub fn set_quorums(&mut self, quorums: [Quorum; TABLES]) {
        self.quorums = quorums;
    }

    /// Returns the number of operations at the start of a batch whose quorum requests fit in an
    /// `allowance` of bytes. Quorum reads and writes exchange whole records, however small the
    /// operation is.
    ///
    /// # Errors
    /// Returns the bytes that the first operation needs, if it does not fit.
    pub fn quorum_prefix<M: StateMachine>(
        &self,
        partitions: &PartitionSet<M>,
        batch: &Batch,
        allowance: usize,
    ) -> Result<usize, usize> {
        // The bytes that the batch's earlier writes may add to each key.
        let (mut grown, mut total) = (BTreeMap::<u64, usize>::new(), 0_usize);
        for (index, op) in batch.iter().enumerate() {
            let Some((own, Quorum { read, write })) = self.quorum_of::<M>(&op) else { continue };
            let Some(tables) = partitions.get(own).map(|one| one.replica().tables()) else {
                continue;
            };
            let more = grown.get(&op.head.hash).copied().unwrap_or(0);
            let held = || value_bytes::<M>(tables, &op).saturating_add(more);
            // The other replicas' records are probably as large as the local ones.
            let mut bytes = if read > 1 { held() } else { 0 };
            if write > 1 && M::access(op.head.code) == Access::Write {
                // The record is kept for retries, and copied into a request for each other replica.
                let copies = self.others.get(&own).map_or(0, Vec::len) + 1;
                let record =
                    M::eventual_value_bytes(&op, held(), tables).max(op.args.bytes().len());
                bytes =
                    bytes.max(record.saturating_mul(if record < GROWN_BYTES { 1 } else { copies }));
            }
            let bytes = bytes.min(LARGEST_REPLY_BYTES_MAX);
            total = total.saturating_add(bytes);
            if total > allowance {
                return if index == 0 { Err(bytes) } else { Ok(index) };
            }
            let written = op.args.bytes().len().max(M::max_growth(&op));
            if written >= GROWN_BYTES {
                let more = grown.entry(op.head.hash).or_default();
                *more = more.saturating_add(written);
            }
        }
        Ok(batch.len())
    }

    /// Returns the local replica and the quorums of a client's operation on an eventual table.
    fn quorum_of<M: StateMachine>(&self, op: &Op<'_>) -> Option<(PartitionId, Quorum)> {
        let own = self.local_replica_for(op.head.partition);
        // Requests between replicas use the replica's own partition ID, and need no quorum.
        let usual = self.quorums[op.head.table.index()];
        (own != op.head.partition).then(|| (own, M::quorum(op, usual)))
    }

    /// Returns the quorum requests that the first `count` operations of a batch need before or
    /// after their execution. Usually there are none.
    pub fn quorum_requests<M: StateMachine>(
        &self,
        partitions: &PartitionSet<M>,
        batch: &Batch,
        count: usize,
        replies: &Replies,
        moment: QuorumPhase,
    ) -> Vec<QuorumRequest> {
        let mut requests = Vec::new();
        for (index, op) in batch.iter().enumerate().take(count) {
            let Some((own, Quorum { read, write })) = self.quorum_of::<M>(&op) else { continue };
            let replicas = match moment {
                QuorumPhase::Before => read,
                QuorumPhase::After if is_done(replies, index) => write,
                QuorumPhase::After => continue,
            };
            let needed = usize::from(replicas).saturating_sub(1);
            let Some(others) = self.others.get(&own).filter(|_| needed > 0) else {
                continue;
            };
            // The replica may have been deleted while the batch waited.
            let Some(tables) = partitions.get(own).map(|one| one.replica().tables()) else {
                continue;
            };
            let Some(address) = tables.eventual().map(|copy| copy.address()) else { continue };
            let may_be_flushed = !is_up_to_date(partitions, own);
            M::keys(&op, &mut |table, key| {
                let record = match moment {
                    QuorumPhase::Before => tables.keyspace.content(tables.key(table, key)).to_vec(),
                    QuorumPhase::After => tables.record_to_send(table, key).into_owned(),
                };
                let held = HeldRecord { table, key: key.to_vec(), record };
                let others = others.iter().map(|to| (*to, self.address((own, *to)))).collect();
                requests.push(QuorumRequest {
                    index,
                    own,
                    address,
                    may_be_flushed,
                    others,
                    needed,
                    held,
                });
            });
        }
        requests
    }

    /// Prepares the retry of a write that a remote replica rejected because its address is now
    /// `address`.
    ///
    /// Returns the new envelope and the key's current record: a flush may have deleted the earlier
    /// record. Returns `None` while the local replica is not serving or has a pending transaction.
    pub fn readdress<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        between: (PartitionId, PartitionId),
        address: ReplicaAddress,
        (table, key): (TableIndex, &[u8]),
    ) -> Option<(ReplicationEnvelope, Vec<u8>)> {
        if !self.learn_address(partitions, between, address) {
            return None;
        }
        let tables = partitions.get(between.0)?.replica().tables();
        let envelope = ReplicationEnvelope { from: tables.eventual()?.replica, to: address };
        Some((envelope, tables.record_to_send(table, key).into_owned()))
    }
}

/// Returns whether an operation succeeded. A rejected write need not be replicated.
fn is_done(replies: &Replies, index: usize) -> bool {
    index < replies.len()
        && matches!(replies.result(index), OpResult::Answered([first, ..]) if *first != b'-')
}
