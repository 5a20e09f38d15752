//! The checks of a request against the Bucket's memory budget, before it runs. Its growth is
//! measured afterwards, in `local/metering.rs`.

use super::{EventualReplicas, Evictor};
use crate::Partition;
use crate::budget::MemoryBudget;
use quorate_base::ids::TxnId;
use quorate_batch::Op;
use quorate_batch::machine::{StateMachine, value_bytes};
use quorate_batch::refusal::Refusal;
use quorate_store::tables::TableSizes;
use quorate_txn::protocol::ToPartition;

/// Checks an operation that adds data. A follower skips the check, because the operation will be
/// redirected to the leader.
///
/// A write to an eventual table cannot be undone, so the size of its value is estimated here. That
/// size is added to the batch's `cost`.
#[inline(never)]
pub(super) fn admit_op<M: StateMachine>(
    memory: &Evictor,
    replicas: &EventualReplicas,
    partition: &mut Partition<M>,
    op: &Op<'_>,
    cost: &mut usize,
) -> Result<(), Refusal> {
    if !partition.is_led_here() {
        return Ok(());
    }
    memory.budget.refusal(M::destination(op)).map_or(Ok(()), Err)?;
    let tables = partition.replica().tables();
    if tables.eventual().is_none() {
        return Ok(());
    }
    let (held, sent) = (value_bytes::<M>(tables, op), op.args.bytes().len());
    let bytes = M::eventual_value_bytes(op, held, tables);
    *cost = cost.saturating_add(bytes.max(sent));
    let others = replicas.others.get(&partition.id()).map_or(0, |others| others.len());
    let is_too_large = match M::merges_record(op.head.code) {
        // A restore that repeats a merge has counted the record twice.
        true => bytes / 2 > memory.record_bytes_max(),
        // Concurrent writes give the record one such share per replica.
        false => bytes > memory.record_bytes_max() / (others + 1),
    };
    if is_too_large {
        return Err(Refusal::Exhausted);
    }
    if M::max_growth(op) > 0 {
        let mut growth = TableSizes::default();
        growth.add(op.head.table, bytes.saturating_sub(held).min(u32::MAX as usize) as isize);
        memory.budget.admit(&growth, Some(sent))?;
        partition.local.promise(None, growth, Default::default());
    }
    Ok(())
}

/// Returns the message's transaction and the reason, if its operations add data to a full table.
pub(super) fn refusal_of<M: StateMachine>(
    message: &ToPartition,
    budget: &MemoryBudget,
) -> Option<(TxnId, Refusal)> {
    let is_move = matches!(message, ToPartition::Prepare(prepare) if prepare.is_move);
    let (txn, part) = message.part().filter(|_| budget.has_full_table && !is_move)?;
    let mut growing = part.batch.iter().filter(|op| M::grows(op.head.code));
    Some((txn, growing.find_map(|op| budget.refusal(M::destination(&op)))?))
}
