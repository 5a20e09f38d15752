//! Checks of operations and transaction parts against the Bucket's memory budget.

use super::memory::MemoryBudget;
use crate::Partition;
use crate::estimates::memory_demand;
use crate::local::LocalReplica;
use quorate_base::ids::{Now, TableIndex, TxnId};
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_store::key_state::KeyState;
use quorate_store::tables::Access;
use quorate_txn::protocol::{LockKey, LockRequest, Prepared, ToPartition, TxnPart};

/// Returns whether the memory budget allows an operation, and reserves its growth if so. Operations
/// that add no more than their own arguments reserve nothing; memory usage is measured ten times
/// per second. A follower allows everything, because it redirects the operation to the leader.
///
/// The growth is added to the batch's `cost`, so that a cache can evict before it grows further.
#[inline]
pub(super) fn try_reserve_memory<M: StateMachine>(
    budget: &mut MemoryBudget,
    partition: &Partition<M>,
    op: &Op<'_>,
    cost: &mut usize,
) -> bool {
    let is_full = budget.is_full(op.head.table);
    if !is_full && M::max_growth(op) == 0 || !partition.is_led_here() {
        return true;
    }
    let (table, growth) = memory_demand::<M>(partition.replica().tables(), op);
    let fits = growth.max(1) <= budget.room(table);
    if fits {
        budget.reserve(growth);
        *cost = cost.saturating_add(growth);
    }
    fits
}

/// Estimates how many bytes of the memory budget a message needs for operations that
/// enlarge values.
///
/// # Errors
/// Returns the message's transaction and the table if its operations, or the growth of the
/// values that it replaces, would exceed that table's budget. No state is recorded. The
/// Coordinator aborts the transaction without a retry, because it needs this part to commit.
pub(super) fn needs_memory<M: StateMachine>(
    local: &mut LocalReplica<M>,
    message: &ToPartition,
    budget: &MemoryBudget,
    now: Now,
) -> Result<usize, (TxnId, TableIndex)> {
    let grows = |part: &TxnPart, txn: TxnId| {
        let mut bytes = 0_usize;
        for op in part.batch.iter().filter(|op| M::grows(op.head.code)) {
            let (table, growth) = match M::max_growth(&op) {
                0 => (op.head.table, 0),
                _ => memory_demand::<M>(local.replica.tables(), &op),
            };
            bytes = bytes.saturating_add(growth);
            if bytes.max(1) > budget.room(table) {
                return Err((txn, table));
            }
        }
        Ok(bytes)
    };
    match message {
        ToPartition::Lock(lock) => grows(&lock.part, lock.txn),
        ToPartition::Prepare(prepare) => {
            let images = match &prepare.work {
                Prepared::Part(part) => return grows(part, prepare.txn),
                Prepared::KeyStates(images) | Prepared::Whole(_, images) => images,
            };
            let bytes = |images: &[KeyState]| -> usize {
                let held = images.iter().filter_map(|image| image.held.as_ref());
                held.map(|held| held.value.bytes()).sum()
            };
            let written = images.iter().filter(|image| image.held.is_some());
            let least = written.map(|image| budget.room(image.table)).min().unwrap_or(0);
            if bytes(images) <= least {
                return Ok(0);
            }
            let lock_request = |image: &KeyState| LockRequest {
                key: LockKey::Key(image.table, image.key.clone()),
                access: Access::Read,
            };
            let lock_requests: Vec<LockRequest> = images.iter().map(lock_request).collect();
            let timestamp = local.timestamp(now);
            let before = local.replica.key_snapshots(&lock_requests, timestamp);
            // Bytes that one table frees do not make room in another.
            let full = TableIndex::stored().find(|table| {
                let bytes = |images: &[KeyState]| -> usize {
                    let own = images.iter().filter(|image| image.table == *table);
                    own.map(|image| bytes(std::slice::from_ref(image))).sum()
                };
                bytes(images).saturating_sub(bytes(&before)) > budget.room(*table)
            });
            full.map_or(Ok(0), |table| Err((prepare.txn, table)))
        }
        _ => Ok(0),
    }
}
