//! Checks of operations and transaction parts against the Bucket's memory budget.

use super::memory::MemoryBudget;
use super::replication::EventualReplicas;
use crate::Partition;
use crate::estimates::{memory_demand, value_bytes};
use crate::local::LocalReplica;
use quorate_base::ids::{Now, TableIndex, TxnId};
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_store::key_state::KeyState;
use quorate_store::tables::Access;
use quorate_txn::protocol::{LockKey, LockRequest, Mode, Prepared, ReadKind, ToPartition, TxnPart};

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
        budget.reserve(table, growth);
        *cost = cost.saturating_add(growth);
    }
    fits
}

/// Returns whether an operation on an eventual table may leave a value that the node lacks the
/// memory to replicate. Otherwise adds the value's size to the batch's `cost`.
#[inline(never)]
pub(super) fn is_too_large_to_replicate<M: StateMachine>(
    budget: &MemoryBudget,
    replicas: &EventualReplicas,
    partition: &Partition<M>,
    op: &Op<'_>,
    cost: &mut usize,
) -> bool {
    let Some(others) = replicas.others.get(&partition.id()) else { return false };
    let tables = partition.replica().tables();
    let bytes = M::eventual_value_bytes(op, value_bytes::<M>(tables, op), tables);
    *cost = cost.saturating_add(bytes.max(op.args.bytes().len()));
    match M::merges_record(op.head.code) {
        // A restore that repeats a merge has counted the record twice.
        true => bytes / 2 > budget.record_bytes_max,
        // Concurrent writes give the record one such share per replica.
        false => bytes > budget.record_bytes_max / (others.len() + 1),
    }
}

/// Returns the message's transaction if the node lacks the memory to send or log the whole values
/// that the message gathers or writes.
pub(super) fn exceeds_copy_limit<M: StateMachine>(
    local: &LocalReplica<M>,
    message: &ToPartition,
    budget: &MemoryBudget,
) -> Option<TxnId> {
    let (txn, bytes) = match message {
        // A script shares the blocks of large collections. It copies strings, but logs only commands.
        ToPartition::Lock(lock) | ToPartition::Extend(lock, _)
            if lock.mode == Mode::Interactive(ReadKind::Shared) =>
        {
            let tables = local.replica.tables();
            let is_too_large = |request: &LockRequest| match &request.key {
                LockKey::Key(table, key) => {
                    let hash = tables.hasher().hash(key);
                    tables.keyspace.value_bytes(*table, hash, key) / 2 > budget.copy_bytes_max
                        && tables.keyspace.value_elements(*table, hash, key) == 0
                }
                LockKey::Whole => false,
            };
            return lock.part.locks.iter().any(is_too_large).then_some(lock.txn);
        }
        ToPartition::Lock(lock) if lock.mode == Mode::Interactive(ReadKind::Copies) => {
            let keyspace = &local.replica.tables().keyspace;
            let sizes = lock.part.locks.iter().map(|request| match &request.key {
                LockKey::Key(table, key) => keyspace.value_bytes_of(*table, key),
                _ => 0,
            });
            (lock.txn, sizes.sum())
        }
        ToPartition::Prepare(prepare) => match &prepare.work {
            Prepared::KeyStates(images) | Prepared::Whole(_, images) => {
                (prepare.txn, bytes(images))
            }
            Prepared::Part(_) => return None,
        },
        _ => return None,
    };
    // Within one node, an unlogged value moves without being encoded.
    let is_encoded = local.kind.has_log() || txn.node != local.node;
    (is_encoded && bytes > budget.copy_bytes_max).then_some(txn)
}

/// Returns the total size of the values in bytes.
fn bytes(images: &[KeyState]) -> usize {
    images.iter().filter_map(|image| image.held.as_ref()).map(|held| held.value.bytes()).sum()
}

/// Reserves the bytes by which a message's operations enlarge values.
///
/// # Errors
/// Returns the message's transaction and the table if its operations, or the growth of the
/// values that it replaces, would exceed that table's budget. The
/// Coordinator aborts the transaction without a retry, because it needs this part to commit.
pub(super) fn reserve_for_message<M: StateMachine>(
    local: &mut LocalReplica<M>,
    message: &ToPartition,
    budget: &mut MemoryBudget,
    now: Now,
) -> Result<(), (TxnId, TableIndex)> {
    let mut grows = |part: &TxnPart, txn: TxnId| {
        let before = budget.reserved;
        for op in part.batch.iter().filter(|op| M::grows(op.head.code)) {
            let (table, growth) = match M::max_growth(&op) {
                0 => (op.head.table, 0),
                _ => memory_demand::<M>(local.replica.tables(), &op),
            };
            if growth.max(1) > budget.room(table) {
                budget.reserved = before;
                return Err((txn, table));
            }
            budget.reserve(table, growth);
        }
        Ok(())
    };
    match message {
        ToPartition::Lock(lock) => grows(&lock.part, lock.txn),
        ToPartition::Prepare(prepare) => {
            let images = match &prepare.work {
                Prepared::Part(part) => return grows(part, prepare.txn),
                Prepared::KeyStates(images) | Prepared::Whole(_, images) => images,
            };
            let written = images.iter().filter(|image| image.held.is_some());
            let least = written.map(|image| budget.room(image.table)).min().unwrap_or(0);
            if bytes(images) <= least {
                return Ok(());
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
            full.map_or(Ok(()), |table| Err((prepare.txn, table)))
        }
        _ => Ok(()),
    }
}
