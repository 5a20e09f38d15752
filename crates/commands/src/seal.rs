//! The operations that seal partitions for a split or merge, and that cancel a seal. Only the
//! cluster's controller sends them. [`Tables::try_seal`](quorate_store::tables::Tables::try_seal)
//! has their effect.

use super::call::Call;
use super::command::{Merge, PLAIN, Spec, Split, TableScope, WRITE, data_with_keys};
use super::error::{CommandResult, SYNTAX};
use super::key_spec::NO_KEYS;
use super::{codes, scripts};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Args, Batch, OpCode, OpHead};
use quorate_store::tables::SEAL_KEY;
use quorate_txn::protocol::{Mode, TxnRequest};

const WHOLE: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::Status, locked: true };

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(seal)", arity: -2, flags: WRITE, keys: NO_KEYS, run: data_with_keys(codes::SEAL, seal, WHOLE, visit_keys),
        doc: scripts::doc("7.0.0", "Freezes a partition's keys for a split or merge.", ""), ..PLAIN },
    Spec { name: "(cancel seal)", arity: 2, flags: WRITE, keys: NO_KEYS, run: data_with_keys(codes::CANCEL_SEAL, cancel, Split::Gather, visit_keys),
        doc: scripts::doc("7.0.0", "Makes a seal fail, unless it has succeeded.", ""), ..PLAIN },
];

/// Returns the transaction that seals all of the `parents`, or none of them.
pub fn transaction(parents: &[PartitionId], attempt: u64) -> TxnRequest {
    let mut parts: Vec<_> =
        parents.iter().map(|id| (*id, batch(codes::SEAL, *id, attempt).into())).collect();
    parts.sort_by_key(|(id, _)| *id);
    TxnRequest {
        mode: Mode::Write,
        parts,
        coordinator_ops: Batch::new(),
        is_all_or_nothing: true,
        allowance: 0,
    }
}

/// Returns the operation that an unsafe recovery logs for a parent, because its survivor may have
/// missed the seal.
pub fn forced(parent: PartitionId, attempt: u64) -> Batch {
    let mut batch = Batch::new();
    batch.push(OpHead::without_keys(codes::SEAL, parent), [&attempt.to_le_bytes()[..], b"forced"]);
    batch
}

/// Returns the request that ends an attempt at one of its parents. Pass its reply to [`is_sealed`].
///
/// The request locks only the seal's key. It thus waits for a seal that is in doubt, but not for
/// clients' keys.
pub fn cancellation(parent: PartitionId, attempt: u64) -> Batch {
    batch(codes::CANCEL_SEAL, parent, attempt)
}

/// Returns whether the seal has preceded its [`cancellation`], or `None` if that request has
/// failed.
pub fn is_sealed(reply: &[u8]) -> Option<bool> {
    match reply {
        b"+SEALED\r\n" => Some(true),
        b"+CANCELLED\r\n" => Some(false),
        _ => None,
    }
}

fn batch(code: OpCode, partition: PartitionId, attempt: u64) -> Batch {
    let mut batch = Batch::new();
    batch.push(OpHead::without_keys(code, partition), [&attempt.to_le_bytes()[..]]);
    batch
}

fn visit_keys(_: TableIndex, _: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    visit(TableIndex::CATALOG, SEAL_KEY);
}

fn seal(call: &mut Call<'_>) -> CommandResult {
    let attempt = call.args.get(0).try_into().map_err(|_| SYNTAX)?;
    if !call.tables.try_seal(u64::from_le_bytes(attempt), call.args.len() > 1) {
        return Err("ERR the split or merge has been cancelled".into());
    }
    call.reply.ok();
    Ok(())
}

fn cancel(call: &mut Call<'_>) -> CommandResult {
    let attempt = call.args.get(0).try_into().map_err(|_| SYNTAX)?;
    let is_cancelled = call.tables.cancel_seal(u64::from_le_bytes(attempt));
    call.reply.simple(if is_cancelled { "CANCELLED" } else { "SEALED" });
    Ok(())
}
