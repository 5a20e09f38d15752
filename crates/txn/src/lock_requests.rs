//! Computes the locks that a part of a transaction needs.

use crate::protocol::{LockKey, LockRequest, TxnPart};
use quorate_base::ids::TableIndex;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine, reads_unnamed_keys};
use quorate_store::tables::Access;

/// Returns the locks that a part needs: the keys of its operations, its additional locks and its
/// watched keys. The result is sorted by key, without duplicates.
///
/// The result is never empty. A write of the whole partition, such as a flush or a seal, must wait
/// for every transaction, and finds them by their locks. A part that names no key, such as
/// `SINTERCARD 0 LIMIT 5`, therefore gets a read lock on a key that nothing writes.
pub fn locks_for_part<M: StateMachine>(part: &TxnPart) -> Vec<LockRequest> {
    let mut lock_requests = locks_for_ops::<M>(part.batch.iter());
    lock_requests.extend(part.locks.iter().cloned());
    lock_requests.extend(part.watched.iter().map(|watched| LockRequest {
        key: LockKey::Key(watched.table, watched.key.clone()),
        access: Access::Read,
    }));
    // A test that disables `FollowersDoNotDecide` needs this lock off, or it would hide the bug.
    if lock_requests.is_empty()
        && enabled(Rule::KeylessPartsTakeALock)
        && enabled(Rule::FollowersDoNotDecide)
    {
        let key = LockKey::Key(TableIndex::CATALOG, Vec::new());
        lock_requests.push(LockRequest { key, access: Access::Read });
    }
    merge(lock_requests)
}

/// Returns the locks that the operations need, sorted by key, without duplicates.
pub fn locks_for_ops<'a, M: StateMachine>(ops: impl Iterator<Item = Op<'a>>) -> Vec<LockRequest> {
    let mut lock_requests = Vec::new();
    for op in ops {
        let access = M::access(op.head.code);
        let is_keyed = M::scope(op.head.code) == Scope::Keys;
        if !is_keyed || reads_unnamed_keys::<M>(&op) {
            lock_requests.push(LockRequest { key: LockKey::Whole, access });
        }
        if is_keyed {
            M::keys(&op, &mut |table, key| {
                let lock_key = LockKey::Key(table, key.to_vec());
                lock_requests.push(LockRequest { key: lock_key, access });
            });
        }
    }
    merge(lock_requests)
}

/// Sorts lock requests by key, and keeps the strongest request for each key.
pub fn merge(mut lock_requests: Vec<LockRequest>) -> Vec<LockRequest> {
    // Sort writes before reads, so that deduplication keeps the write lock.
    lock_requests
        .sort_unstable_by(|one, other| one.key.cmp(&other.key).then(other.access.cmp(&one.access)));
    lock_requests.dedup_by(|later, retained| later.key == retained.key);
    lock_requests
}
