//! Builds the operations that the replicas of eventual tables send to each other, and parses their
//! replies.

use crate::codes;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpCode, OpHead, OpResult, Replies};
use quorate_store::eventual::context::Context;
use quorate_store::eventual::delta::ReplicationDelta;
use quorate_store::eventual::progress::{ReplicaAddress, ReplicationEnvelope, ReplicationReply};
use quorate_store::eventual::record::Record;
use quorate_store::tables::KeyRef;
use std::ops::Range;
use std::sync::Arc;

/// Appends the operation that merges `record` into the replica `to`.
pub fn push_merge(
    batch: &mut Batch,
    to: PartitionId,
    key: KeyRef<'_>,
    record: &[u8],
    envelope: &[u8],
) {
    batch.push(head(codes::MERGE, to, Some(key)), [key.name, record, envelope]);
}

/// Appends the operations of one replication message: records to merge, keys to collect, and a
/// summary.
pub fn push_all(
    batch: &mut Batch,
    (to, envelope): (PartitionId, ReplicationEnvelope),
    records: &[Arc<ReplicationDelta>],
    collected: &ReplicationDelta,
    summary: Option<&[u8]>,
) {
    let envelope = envelope.to_bytes();
    for (key, record) in records.iter().flat_map(|delta| delta.iter()) {
        push_merge(batch, to, key, record, &envelope);
    }
    for (key, horizon) in collected.iter() {
        batch.push(head(codes::COLLECT, to, Some(key)), [key.name, horizon]);
    }
    if let Some(summary) = summary {
        batch.push(head(codes::SUMMARY, to, None), [summary, &envelope[..]]);
    }
}

/// Returns the outcome of the replication message whose operations have these positions in their
/// batch: `Applied` if all succeeded, and otherwise `Misaddressed` or `Failed`, according to the
/// first that did not.
pub fn outcome(replies: &Replies, operations: Range<usize>) -> ReplicationReply {
    let mut parts = operations.map(|at| replies.result(at));
    let Some(failed) = parts.find(|part| !matches!(part, OpResult::Answered([b':', ..]))) else {
        return ReplicationReply::Applied;
    };
    let address = string(failed).and_then(|mut bytes| ReplicaAddress::read(&mut bytes));
    address.map_or(ReplicationReply::Failed, ReplicationReply::Misaddressed)
}

/// Returns the content of a bulk string reply.
pub fn string(part: OpResult<'_>) -> Option<&[u8]> {
    let OpResult::Answered(reply) = part else { return None };
    let reply = reply.strip_prefix(b"$")?.strip_suffix(b"\r\n")?;
    let end = reply.iter().position(|byte| *byte == b'\n')?;
    Some(&reply[end + 1..])
}

/// Returns the anti-entropy request for a replica's hash tree leaves. The replica omits the leaves
/// if they have this `digest`, because they then match the sender's.
pub fn leaves(to: PartitionId, digest: [u8; 8]) -> Batch {
    single(head(codes::LEAVES, to, None), &digest)
}

/// Returns the anti-entropy request for a replica's keys below a hash tree node, which locates the
/// keys on which two replicas differ.
pub fn keys_below(to: PartitionId, node: u64) -> Batch {
    single(head(codes::KEYS_BELOW, to, None), node.to_string().as_bytes())
}

/// Returns the quorum read request for a replica's [`RemoteRecord`] of a key.
pub fn held(to: PartitionId, key: KeyRef<'_>) -> Batch {
    single(head(codes::HELD, to, Some(key)), key.name)
}

/// A replica's reply to a quorum read.
#[derive(Clone, Debug)]
pub struct RemoteRecord {
    /// The replica's address.
    pub address: ReplicaAddress,
    watermark: Context,
    /// The encoded record, which is empty if the replica has no record of the key.
    record: Vec<u8>,
}

impl RemoteRecord {
    /// Parses the content of the bulk string reply.
    pub fn read(mut bytes: &[u8]) -> Option<RemoteRecord> {
        let (address, watermark) = (ReplicaAddress::read(&mut bytes)?, Context::read(&mut bytes)?);
        Some(RemoteRecord { address, watermark, record: bytes.to_vec() })
    }
}

/// Appends the merges that bring the local record `held` up to date with the replies of a quorum
/// read.
///
/// A replica that has collected the key's tombstone replies without a record. Its watermark shows
/// which writes it has seen, so their values are deleted even if the local replica or another reply
/// still has them. `address` is the local replica's address from before the read, so that a flush
/// since then rejects the merges.
pub fn push_read_repairs(
    batch: &mut Batch,
    (local, address): (PartitionId, ReplicaAddress),
    key: KeyRef<'_>,
    held: &[u8],
    replies: &[RemoteRecord],
) {
    if replies.iter().all(|reply| reply.record == held) {
        return;
    }
    let parse = |bytes: &[u8]| Record::read_from(bytes).unwrap_or_default();
    let records: Vec<Record> = replies.iter().map(|reply| parse(&reply.record)).collect();
    let mut seen = parse(held).seen().clone();
    records.iter().for_each(|record| seen.join(record.seen()));
    for (reply, mut record) in replies.iter().zip(records) {
        record.cover(&seen, &reply.watermark);
        let bytes = record.to_bytes();
        if !record.seen().is_empty() && bytes != held {
            let envelope = ReplicationEnvelope { from: reply.address.writer, to: address };
            push_merge(batch, local, key, &bytes, &envelope.to_bytes());
        }
    }
}

fn head(code: OpCode, partition: PartitionId, key: Option<KeyRef<'_>>) -> OpHead {
    let (table, hash) = key.map_or((TableIndex::default(), 0), |key| (key.table, key.hash));
    OpHead { code, partition, table, resp3: false, hash }
}

fn single(head: OpHead, argument: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.push(head, [argument]);
    batch
}
