//! Transactions whose writes the Coordinator computes.
//!
//! In read-modify-write mode, the Coordinator loads key snapshots into scratch tables, runs the
//! operations there, and prepares the keys that changed. In conditional mode, it derives the writes
//! from the answers to a few small queries.

use super::{Grant, Transactions, TxnEffect, granted};
use crate::lock_requests::locks_for_part;
use crate::protocol::{LockKey, LockRequest, Prepared, TxnPart, TxnRequest, TxnResult};
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::{Answered, Scope, StateMachine, TxnCost, TxnReplyBytes, cost_of};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, Replies};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, KeyHasher, Tables};
use std::collections::{BTreeMap, BTreeSet};

impl<M: StateMachine> Transactions<M> {
    /// Runs a read-modify-write transaction on scratch tables, and prepares the keys that it
    /// changed.
    pub(super) fn evaluate(
        &mut self,
        id: TxnId,
        grants: BTreeMap<PartitionId, Grant>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let mut scratch = scratch_tables(self.hasher, &grants);
        let mut versions = BTreeMap::new();
        let mut timestamps = KeyTimestamps::default();
        for Grant { timestamp, snapshots, .. } in grants.values() {
            let timestamp = if enabled(Rule::LeadersDecideExpiry) { *timestamp } else { now.wall };
            timestamps.latest = timestamps.latest.max(timestamp);
            scratch.begin(timestamp, Access::Write);
            for image in snapshots {
                scratch.install(image.clone());
                let hash = scratch.hasher().hash(&image.key);
                let version = scratch.observers.watches.watch(image.table, hash, false, timestamp);
                versions.insert((image.table, &image.key), version);
                timestamps.of.insert((image.table, &image.key), timestamp);
            }
        }
        let Some(txn) = self.current(id) else { return };
        scratch.observers.record_events(true);
        let mut replies = Replies::default();
        let (mut cost, mut answers) = (TxnCost::default(), TxnReplyBytes::default());
        scratch.observers.take_missed();
        let exceeds_cost = txn.request.coordinator_ops.iter().any(|op| {
            let bytes = cost_of::<M>(&op, |table, key| scratch.keyspace.value_bytes_of(table, key));
            if cost.add(bytes).is_err() {
                return true;
            }
            timestamps.run::<M>(&op, &mut scratch, &mut replies.bytes);
            answers.end(&mut replies).is_err()
        });
        if exceeds_cost {
            self.on_rejected(id, TxnResult::Refused(Refusal::CostLimit), effects);
            return;
        }
        let mut missed = scratch.observers.take_missed();
        missed.retain(|(table, key)| !versions.contains_key(&(*table, key)));
        if !missed.is_empty() && self.slot_map.is_some() {
            return self.retry_with_more_keys(id, missed, now, effects);
        }
        let mut events = scratch.observers.take_changed_keys();
        let Some(txn) = self.current(id) else { return };
        let mut baseline =
            baseline::<M>(scratch.hasher(), &txn.request, &grants, timestamps.latest);
        let mut outcome: BTreeMap<PartitionId, Vec<KeyState>> = BTreeMap::new();
        let mut changed = false;
        for (partition, part) in &txn.request.parts {
            let snapshots = outcome.entry(*partition).or_default();
            changed |= !part.batch.is_empty();
            for lock_request in locks_for_part::<M>(part) {
                let LockKey::Key(table, key) = &lock_request.key else { continue };
                // Compare versions, not values: setting a key to its old value is still a write.
                let version = scratch.observers.watches.version(*table, scratch.hasher().hash(key));
                let mut written = version.as_ref() != versions.get(&(*table, key));
                let moment = timestamps.at(*table, key);
                scratch.begin(moment, Access::Write);
                if let Some(baseline) = &mut baseline {
                    baseline.begin(moment, Access::Write);
                    written |= baseline.key_state(*table, key) != scratch.key_state(*table, key);
                }
                if lock_request.access == Access::Write && written {
                    let events = events.remove(&(*table, key.clone())).unwrap_or_default();
                    snapshots.push(KeyState { events, ..scratch.key_state(*table, key) });
                }
            }
            changed |= !snapshots.is_empty();
        }
        if !changed {
            self.confirm(id, grants, Some(replies), effects);
            return;
        }
        let parts = txn.request.parts.iter().map(|(partition, part)| {
            let snapshots = outcome.remove(partition).unwrap_or_default();
            let grant = granted(&grants, *partition);
            match part.batch.is_empty() {
                true => (*partition, grant, Prepared::KeyStates(snapshots)),
                false => (*partition, grant, Prepared::Whole(part.batch.clone(), snapshots)),
            }
        });
        let work: Vec<_> = parts.collect();
        self.prepare_granted(id, work, replies, effects);
    }
}

impl<M: StateMachine> Transactions<M> {
    /// Retries the transaction with added read locks on keys that it accessed without naming them.
    /// The retry may discover more keys, up to [`super::GATHERED_KEYS_MAX`] in total.
    fn retry_with_more_keys(
        &mut self,
        id: TxnId,
        missed: BTreeSet<(TableIndex, Vec<u8>)>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        self.abort(id.sequence, effects);
        let Some(slot_map) = self.slot_map.clone() else { return };
        let Some(txn) = self.current(id) else { return };
        for (table, key) in missed {
            let partition = slot_map.partition_of_key(table, &key);
            let parts = &mut txn.request.parts;
            let at = parts.partition_point(|(other, _)| *other < partition);
            if parts.get(at).is_none_or(|(other, _)| *other != partition) {
                parts.insert(at, (partition, TxnPart::default()));
            }
            let lock_key = LockKey::Key(table, key);
            parts[at].1.locks.push(LockRequest { key: lock_key, access: Access::Read });
        }
        let work = txn.request.clone();
        if let Some(refusal) = self.fail_fast_reason(&work) {
            return self.refuse(id.sequence, refusal, effects);
        }
        self.attempt(id.sequence, now, effects);
    }

    /// Derives a conditional command's reply and each partition's writes from the query answers,
    /// and prepares the writes.
    pub(super) fn conclude(
        &mut self,
        id: TxnId,
        grants: BTreeMap<PartitionId, Grant>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.current(id) else { return };
        let mut answers = Vec::new();
        for ((_, part), Grant { replies, .. }) in txn.request.parts.iter().zip(grants.values()) {
            let count = part.batch.len().min(replies.len());
            let answer = |at| Answered { op: part.batch.op(at), reply: replies.get(at) };
            answers.extend((0..count).map(answer));
        }
        let mut replies = Replies::default();
        let mut follows: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        if !txn.request.coordinator_ops.is_empty() {
            let op = txn.request.coordinator_ops.op(0);
            M::conclude(&op, &answers, &mut replies.bytes, &mut |head, args| {
                let batch = follows.entry(head.partition).or_default();
                batch.push(head, args.iter().copied());
            });
        }
        replies.end();
        if follows.is_empty() {
            return self.confirm(id, grants, Some(replies), effects);
        }
        let work = txn.request.parts.iter().map(|(partition, part)| {
            let batch = follows.remove(partition).unwrap_or_default();
            let part = TxnPart { batch, locks: part.locks.clone(), ..TxnPart::default() };
            let grant = granted(&grants, *partition);
            (*partition, grant, Prepared::Part(part))
        });
        let work: Vec<_> = work.collect();
        self.prepare_granted(id, work, replies, effects);
    }
}

/// The timestamp at which each key is evaluated: that of its partition's grant. No value in the
/// grant is expired at that time.
#[derive(Default)]
struct KeyTimestamps<'a> {
    of: BTreeMap<(TableIndex, &'a Vec<u8>), Millis>,
    latest: Millis,
}

impl KeyTimestamps<'_> {
    fn at(&self, table: TableIndex, key: &Vec<u8>) -> Millis {
        self.of.get(&(table, key)).copied().unwrap_or(self.latest)
    }

    /// Runs an operation at the timestamp of its keys.
    ///
    /// If the keys have different timestamps because of clock skew, they are rebased to the latest
    /// one, preserving their remaining TTLs, and rebased back afterwards. A value that moves
    /// between partitions thus keeps its remaining TTL.
    fn run<M: StateMachine>(&self, op: &Op<'_>, scratch: &mut Tables, reply: &mut Vec<u8>) {
        let mut keys = Vec::new();
        M::keys(op, &mut |table, key| keys.push((table, key.to_vec())));
        keys.sort_unstable();
        keys.dedup();
        let of_keys = || keys.iter().map(|(table, key)| self.at(*table, key));
        let now = of_keys().max().unwrap_or(self.latest);
        let differ = of_keys().any(|timestamp| timestamp != now);
        let rebase = |scratch: &mut Tables, there: bool| {
            for (table, key) in keys.iter().filter(|_| differ) {
                let own = self.at(*table, key);
                let (from, to) = if there { (own, now) } else { (now, own) };
                scratch.rebase(*table, key, from, to);
            }
        };
        rebase(scratch, true);
        scratch.begin(now, M::access(op.head.code));
        M::run(op, scratch, now, reply);
        rebase(scratch, false);
    }
}

/// Returns empty tables for copies of the granted keys. Nothing expires in them if a participant has
/// a hold.
fn scratch_tables(hasher: KeyHasher, grants: &BTreeMap<PartitionId, Grant>) -> Tables {
    let mut tables = Tables::new(hasher);
    tables.expiry.set_held(grants.values().any(|grant| grant.expiries.is_held));
    tables
}

/// Returns the state of the named keys after only the whole-partition operations, or `None` if
/// there are no such operations. A key that differs from this baseline must be written explicitly.
fn baseline<M: StateMachine>(
    hasher: KeyHasher,
    work: &TxnRequest,
    grants: &BTreeMap<PartitionId, Grant>,
    now: Millis,
) -> Option<Tables> {
    let whole = |op: &Op<'_>| M::scope(op.head.code) == Scope::Partition;
    if !work.coordinator_ops.iter().any(|op| whole(&op)) {
        return None;
    }
    let mut baseline = scratch_tables(hasher, grants);
    baseline.begin(now, Access::Write);
    for image in grants.values().flat_map(|grant| &grant.snapshots) {
        baseline.install(image.clone());
    }
    for op in work.coordinator_ops.iter().filter(whole) {
        M::run(&op, &mut baseline, now, &mut Vec::new());
    }
    Some(baseline)
}
