//! The operations with which a node queries and releases its [receipts](quorate_batch::receipt). No
//! client can send them.
//!
//! Both count as reads, because they may be repeated. The Bucket runs them, because receipts are not
//! stored in a table.

use super::command::{PLAIN, Spec, Split, data};
use super::error::SYNTAX;
use super::key_spec::NO_KEYS;
use super::{codes, scripts};
use quorate_base::ids::PartitionId;
use quorate_batch::receipt::{ReceiptRelease, RequestId};
use quorate_batch::{Batch, OpCode, OpHead};

/// The opcode of a query. Its argument is an encoded [`RequestId`].
pub const QUERY_RECEIPT: OpCode = codes::QUERY_RECEIPT;

/// The opcode of a release. Its argument is an encoded [`ReceiptRelease`].
pub const RELEASE_RECEIPTS: OpCode = codes::RELEASE_RECEIPTS;

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(receipt)", arity: 2, flags: 0, keys: NO_KEYS, run: data(QUERY_RECEIPT, |_| Err(SYNTAX), Split::Partition),
        doc: scripts::doc("7.0.0", "Returns the logged replies to a request.", ""), ..PLAIN },
    Spec { name: "(release receipts)", arity: 2, flags: 0, keys: NO_KEYS, run: data(RELEASE_RECEIPTS, |_| Err(SYNTAX), Split::Partition),
        doc: scripts::doc("7.0.0", "Discards the logged replies to finished requests.", ""), ..PLAIN },
];

/// Returns the batch that queries a partition's receipt for a request.
pub fn query(partition: PartitionId, request: RequestId) -> Batch {
    batch(QUERY_RECEIPT, partition, |argument| request.encode(argument))
}

/// Returns the batch that releases receipts in a partition.
pub fn release(partition: PartitionId, release: &ReceiptRelease) -> Batch {
    batch(RELEASE_RECEIPTS, partition, |argument| release.encode(argument))
}

fn batch(code: OpCode, partition: PartitionId, encode: impl FnOnce(&mut Vec<u8>)) -> Batch {
    let (mut batch, mut argument) = (Batch::new(), Vec::new());
    encode(&mut argument);
    batch.push(OpHead::without_keys(code, partition), [&argument[..]]);
    batch
}
