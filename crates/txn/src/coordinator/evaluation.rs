//! Computes the next step of an interactive transaction from [`TxnRequest::coordinator_ops`] and
//! the data that was read under its locks.

use super::steps::{LockedRead, NextStep, PartitionWrites};
use crate::protocol::{LockKey, LockRequest, Prepared, TxnPart, TxnRequest};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_base::meter;
use quorate_batch::machine::{Answered, Scope, StateMachine, TxnCost};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, KeyHasher, KeyRef, Overlay};
use std::collections::{BTreeMap, BTreeSet};

/// Derives a command's reply and each partition's operations from the replies to its queries.
pub(super) fn conclude<M: StateMachine>(request: &TxnRequest, reads: &[LockedRead]) -> NextStep {
    let mut answers = Vec::new();
    for ((_, part), LockedRead { replies, .. }) in request.parts.iter().zip(reads) {
        let count = part.batch.len().min(replies.len());
        let answer = |at| Answered { op: part.batch.op(at), reply: replies.get(at) };
        answers.extend((0..count).map(answer));
    }
    let mut replies = Replies::default();
    let mut follows: BTreeMap<PartitionId, Batch> = BTreeMap::new();
    if let Some(op) = request.coordinator_ops.iter().next() {
        M::conclude(&op, &answers, &mut replies.bytes, &mut |head, args| {
            follows.entry(head.partition).or_default().push(head, args.iter().copied());
        });
    }
    replies.end();
    NextStep::commit(follows, replies)
}

/// Runs the operations on copies of the keys, and commits the new states of the changed keys. If
/// the operations read keys that they do not name, locks these keys instead.
pub(super) fn evaluate<M: StateMachine>(
    request: &TxnRequest,
    reads: &[LockedRead],
    hasher: KeyHasher,
    slot_map: Option<&SlotMap>,
) -> NextStep {
    let latest = reads.iter().map(|read| read.timestamp).max().unwrap_or_default();
    let mut overlay = load(reads, hasher);
    // Compare versions, not values: setting a key to its old value is still a write.
    let mut versions = Vec::new();
    for at in overlay.copies() {
        let KeyRef { table, hash, .. } = overlay.key(at);
        versions.push(overlay.tables.observers.watches.watch(table, hash, None, latest));
    }
    overlay.tables.observers.record_events(true);
    overlay.take_missed();
    let mut replies = Replies::default();
    let mut cost = TxnCost::default();
    let fits = meter::run(|| {
        request.coordinator_ops.iter().try_for_each(|op| {
            let mut copies = BTreeSet::new();
            M::keys(&op, &mut |table, key| {
                copies.extend(overlay.find(overlay.tables.key(table, key)))
            });
            let copies = Vec::from_iter(copies);
            let timestamp = overlay.align(&copies).unwrap_or(latest);
            overlay.tables.begin(timestamp, M::access(op.head.code));
            cost.run::<M>(&op, &mut overlay.tables, &mut replies)
                .map(|()| overlay.unalign(&copies, timestamp))
        })
    });
    // `COPY` shares blocks here, but each copy is encoded for its partition.
    match fits {
        Ok(Err(_)) => return NextStep::Abort(Refusal::CostLimit),
        Ok(Ok(())) if meter::can_keep(replies.bytes.len() + overlay.growth().total()) => {}
        _ => return NextStep::Abort(Refusal::Exhausted),
    }
    let missed = overlay.take_missed();
    if let Some(slot_map) = slot_map.filter(|_| !missed.is_empty()) {
        let mut more: BTreeMap<PartitionId, TxnPart> = BTreeMap::new();
        // After a `SWAPDB`, a name refers to the key that another table had when it was locked.
        let swaps = request.coordinator_ops.iter().filter_map(|op| M::swapped_tables(&op));
        let swapped: BTreeSet<TableIndex> = swaps.flatten().collect();
        let mut keys = BTreeSet::new();
        for (own, key) in missed {
            let others = swapped.iter().filter(|_| swapped.contains(&own));
            keys.extend(others.map(|table| (*table, key.clone())));
            keys.insert((own, key));
        }
        for (table, key) in keys {
            let part = more.entry(slot_map.partition_of_key(table, &key)).or_default();
            part.locks.push(LockRequest { key: LockKey::Key(table, key), access: Access::Read });
        }
        return NextStep::Extend(more);
    }

    // Each partition runs operations such as `FLUSHDB` itself. `baseline` is the result of only
    // these operations, so a key whose final state differs from it must be written explicitly.
    let is_whole = |op: &Op<'_>| M::scope(op.head.code) == Scope::Partition;
    let mut baseline = None;
    for op in request.coordinator_ops.iter().filter(is_whole) {
        let tables = &mut baseline.get_or_insert_with(|| load(reads, hasher)).tables;
        tables.begin(latest, Access::Write);
        M::run(&op, tables, latest, &mut Vec::new());
    }
    let mut events = overlay.tables.observers.take_changed_keys();
    let mut changed_state = |lock_request: &LockRequest| {
        let LockRequest { key: LockKey::Key(table, name), access: Access::Write } = lock_request
        else {
            return None;
        };
        let key = overlay.tables.key(*table, name);
        let at = overlay.find(key)?;
        let is_changed = overlay.tables.observers.watches.version(*table, key.hash)
            != Some(versions[at])
            || baseline.as_mut().is_some_and(|baseline| {
                baseline.state(at, Access::Write) != overlay.state(at, Access::Write)
            });
        is_changed.then(|| KeyState {
            events: events.remove(&(*table, name.clone())).unwrap_or_default(),
            ..overlay.state(at, Access::Write)
        })
    };
    let mut writes = PartitionWrites::new();
    for (partition, part) in &request.parts {
        let states: Vec<KeyState> = part.locks.iter().filter_map(&mut changed_state).collect();
        if !part.batch.is_empty() {
            writes.insert(*partition, Prepared::Whole(part.batch.clone(), states));
        } else if !states.is_empty() {
            writes.insert(*partition, Prepared::KeyStates(states));
        }
    }
    NextStep::Commit(writes, replies)
}

/// Returns an overlay with the keys that were read. Nothing expires in it if a participant has a
/// hold.
fn load(reads: &[LockedRead], hasher: KeyHasher) -> Overlay {
    let mut overlay = Overlay::new(hasher);
    overlay.tables.expiry.set_held(reads.iter().any(|read| read.is_held));
    for read in reads {
        for KeyState { table, key, held, .. } in &read.snapshots {
            let key = overlay.tables.key(*table, key);
            if overlay.find(key).is_none() {
                overlay.insert(key, read.timestamp, held.clone());
            }
        }
    }
    overlay
}
