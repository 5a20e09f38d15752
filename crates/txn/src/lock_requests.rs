//! Computes the locks that a part of a transaction needs.

use crate::protocol::{LockKey, LockRequest, TxnPart};
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine};
use quorate_store::tables::Access;

/// Returns the locks that a part needs: the keys of its operations, its additional locks and its
/// watched keys. The result is sorted by key, without duplicates.
pub fn locks_for_part<M: StateMachine>(part: &TxnPart) -> Vec<LockRequest> {
    let mut claims = locks_for_ops::<M>(part.batch.iter());
    claims.extend(part.locks.iter().cloned());
    claims.extend(part.watched.iter().map(|watched| LockRequest {
        key: LockKey::Key(watched.table, watched.key.clone()),
        access: Access::Read,
    }));
    merge(claims)
}

/// Returns the locks that the operations need, sorted by key, without duplicates.
pub fn locks_for_ops<'a, M: StateMachine>(ops: impl Iterator<Item = Op<'a>>) -> Vec<LockRequest> {
    let mut claims = Vec::new();
    for op in ops {
        let access = M::access(op.head.code);
        match M::scope(op.head.code) {
            Scope::PartitionRead | Scope::Partition => {
                claims.push(LockRequest { key: LockKey::Whole, access })
            }
            Scope::Keys => M::keys(&op, &mut |table, key| {
                let lock_key = LockKey::Key(table, key.to_vec());
                claims.push(LockRequest { key: lock_key, access });
            }),
        }
    }
    merge(claims)
}

fn merge(mut claims: Vec<LockRequest>) -> Vec<LockRequest> {
    // Sort writes before reads, so that deduplication keeps the write lock.
    claims
        .sort_unstable_by(|one, other| one.key.cmp(&other.key).then(other.access.cmp(&one.access)));
    claims.dedup_by(|later, kept| later.key == kept.key);
    claims
}
