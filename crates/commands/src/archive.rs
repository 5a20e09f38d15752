//! The operations with which the archiver reads the partitions' logs. No client can send them.

use super::command::{Merge, PLAIN, Spec, Split, TableScope, data};
use super::error::SYNTAX;
use super::key_spec::NO_KEYS;
use super::{codes, scripts};
use quorate_base::ids::PartitionId;
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_txn::protocol::{Mode, TxnRequest};

/// The opcode of a request that the Bucket's actor answers, on a leader or a follower.
pub const READ_LOG: OpCode = codes::READ_LOG;

pub(crate) const WHOLE: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Array, locked: true };

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(cut)", arity: 1, flags: 0, keys: NO_KEYS, run: data(codes::CUT, |_| Err(SYNTAX), WHOLE),
        doc: scripts::doc("7.0.0", "Returns the end of a locked partition's log.", ""), ..PLAIN },
    Spec { name: "(read log)", arity: 2, flags: 0, keys: NO_KEYS, run: data(READ_LOG, |_| Err(SYNTAX), Split::Partition),
        doc: scripts::doc("7.0.0", "Returns a replica's entries or snapshot.", ""), ..PLAIN },
];

/// Returns the read that locks these partitions, which must be in order, and finds the ends of
/// their logs.
pub fn cut(partitions: &[PartitionId]) -> TxnRequest {
    let part = |id: &PartitionId| {
        let mut batch = Batch::new();
        batch.push(OpHead::without_keys(codes::CUT, *id), []);
        (*id, batch.into())
    };
    TxnRequest {
        mode: Mode::Read,
        parts: partitions.iter().map(part).collect(),
        coordinator_ops: Batch::new(),
        is_all_or_nothing: false,
        allowance: 0,
    }
}
