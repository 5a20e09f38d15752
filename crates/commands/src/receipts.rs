//! The operations with which a node queries and releases its [receipts](quorate_batch::receipt), and
//! fences the [window](quorate_batch::tag) of a proxy. No client can send them.
//!
//! All count as reads, because they may be repeated. The Bucket runs them, because receipts are not
//! stored in a table.

use super::command::{PLAIN, Spec, Split, data};
use super::error::SYNTAX;
use super::key_spec::NO_KEYS;
use super::{codes, scripts};
use quorate_base::ids::PartitionId;
use quorate_batch::receipt::{ReceiptRelease, RequestId};
use quorate_batch::tag::WindowTag;
use quorate_batch::{Batch, OpCode, OpHead};

/// The opcode of a query. Its argument is an encoded [`RequestId`].
pub const QUERY_RECEIPT: OpCode = codes::QUERY_RECEIPT;

/// The opcode of a release. Its argument is an encoded [`ReceiptRelease`].
pub const RELEASE_RECEIPTS: OpCode = codes::RELEASE_RECEIPTS;

/// The opcode of a fence. Its argument is an encoded [`WindowTag`].
pub const FENCE_WINDOW: OpCode = codes::FENCE_WINDOW;

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(receipt)", arity: 2, flags: 0, keys: NO_KEYS, run: data(QUERY_RECEIPT, |_| Err(SYNTAX), Split::Partition),
        doc: scripts::doc("7.0.0", "Returns the logged replies to a request.", ""), ..PLAIN },
    Spec { name: "(release receipts)", arity: 2, flags: 0, keys: NO_KEYS, run: data(RELEASE_RECEIPTS, |_| Err(SYNTAX), Split::Partition),
        doc: scripts::doc("7.0.0", "Discards the logged replies to finished requests.", ""), ..PLAIN },
    Spec { name: "(fence window)", arity: 2, flags: 0, keys: NO_KEYS, run: data(FENCE_WINDOW, |_| Err(SYNTAX), Split::Partition),
        doc: scripts::doc("7.0.0", "Rejects the requests that a proxy has given up, and returns their logged replies.", ""), ..PLAIN },
];

/// Returns the batch that queries a partition's receipt for a request.
pub fn query(partition: PartitionId, request: RequestId) -> Batch {
    batch(QUERY_RECEIPT, partition, |argument| request.encode(argument))
}

/// Returns the batch that releases receipts in a partition.
pub fn release(partition: PartitionId, release: &ReceiptRelease) -> Batch {
    batch(RELEASE_RECEIPTS, partition, |argument| release.encode(argument))
}

/// Returns the batch that fences a proxy's window in a partition.
pub fn fence(partition: PartitionId, window: &WindowTag) -> Batch {
    batch(FENCE_WINDOW, partition, |argument| window.encode(argument))
}

fn batch(code: OpCode, partition: PartitionId, encode: impl FnOnce(&mut Vec<u8>)) -> Batch {
    let (mut batch, mut argument) = (Batch::new(), Vec::new());
    encode(&mut argument);
    batch.push(OpHead::without_keys(code, partition), [&argument[..]]);
    batch
}
