//! The values that keys will have once all proposed mutations are applied.
//!
//! A script runs on the leader before its effects are logged, so it must see all earlier proposals.
//! The values that an earlier script writes are known. The result of any other operation is unknown
//! until it is applied, and a script that touches such a key falls back to a transaction. A
//! partition tracks this only while it runs scripts or measures group commits.

use hashbrown::HashMap;
use quorate_base::ids::TableIndex;
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyHasher, KeyRef};
use quorate_txn::protocol::{LockKey, LockRequest};

/// The smallest number of tracked keys at which a lookup prunes applied writes.
const SWEEP_KEYS_MIN: usize = 256;

/// The number of ticks without a lookup after which tracking stops.
const IDLE_TICKS_MAX: u32 = 100;

/// The keys that unapplied proposals affect, so that a script on the leader sees earlier writes
/// before they are applied. Mutation counts match those of the proposal pipeline.
#[derive(Debug)]
pub(super) struct PendingWrites {
    /// The pending write for each table and key hash. Iteration order is never observable.
    keys: HashMap<(TableIndex, u64), PendingWrite, foldhash::fast::FixedState>,
    /// The number of mutations that must be applied before any key's value is predictable. It
    /// covers whole-partition writes, and proposals made before tracking began.
    fence: u64,
    sweep_at: usize,
    idle_ticks: u32,
}

#[derive(Debug)]
struct PendingWrite {
    /// The number of applied mutations at which the tables contain this write.
    until: u64,
    /// The key and its future value, if the value is known.
    outcome: Option<(Box<[u8]>, Option<HeldValue>)>,
}

/// The value that a key will have once all proposals are applied.
pub(super) enum PendingValue<'a> {
    /// No write is pending, so the tables have the final value.
    Applied,
    /// A pending write will leave this value, or delete the key if it is `None`.
    Known(&'a Option<HeldValue>),
    /// The value is unknown until the pending write is applied.
    Unknown,
}

impl PendingWrites {
    /// Starts tracking after `proposed` mutations, whose effects are treated as unknown.
    pub(super) fn new(proposed: u64) -> PendingWrites {
        let keys = HashMap::default();
        PendingWrites { keys, fence: proposed, sweep_at: SWEEP_KEYS_MIN, idle_ticks: 0 }
    }

    /// Returns a key's future value, given that `resolved` mutations have been applied.
    pub(super) fn pending_value(&mut self, key: KeyRef<'_>, resolved: u64) -> PendingValue<'_> {
        self.idle_ticks = 0;
        if self.keys.len() >= self.sweep_at {
            self.sweep(resolved);
        }
        if self.fence > resolved {
            return PendingValue::Unknown;
        }
        let write = self.keys.get(&(key.table, key.hash)).filter(|write| write.until > resolved);
        match write.map(|write| &write.outcome) {
            None => PendingValue::Applied,
            Some(Some((name, held))) if **name == *key.name => PendingValue::Known(held),
            Some(_) => PendingValue::Unknown,
        }
    }

    /// Records the value that a script has written to a key.
    pub(super) fn record_value(&mut self, key: KeyRef<'_>, held: Option<HeldValue>, until: u64) {
        let outcome = Some((key.name.into(), held));
        self.keys.insert((key.table, key.hash), PendingWrite { until, outcome });
    }

    /// Records that a mutation with an unknown result was proposed for a key.
    pub(super) fn mark_unknown(&mut self, table: TableIndex, hash: u64, until: u64) {
        self.keys.insert((table, hash), PendingWrite { until, outcome: None });
    }

    /// Marks the keys of a proposed operation as unknown. This includes reads: a read runs at a
    /// later timestamp than a script proposed after it, and may report a key as expired.
    #[cold]
    pub(super) fn note<M: StateMachine>(&mut self, op: &Op<'_>, hasher: KeyHasher, until: u64) {
        if M::scope(op.head.code) == Scope::Partition && M::access(op.head.code) == Access::Write {
            self.fence = until;
        }
        M::keys(op, &mut |table, key| self.mark_unknown(table, hasher.hash(key), until));
    }

    /// Marks the keys of a proposed transaction that holds no locks as unknown.
    pub(super) fn note_lock_requests(
        &mut self,
        lock_requests: &[LockRequest],
        hasher: KeyHasher,
        until: u64,
    ) {
        for lock_request in lock_requests {
            match &lock_request.key {
                LockKey::Key(table, key) => self.mark_unknown(*table, hasher.hash(key), until),
                LockKey::Whole => self.fence = until,
            }
        }
    }

    /// Prunes applied writes. Returns false after `IDLE_TICKS_MAX` ticks without a lookup, and the
    /// caller then drops the tracker.
    pub(super) fn tick(&mut self, resolved: u64) -> bool {
        self.sweep(resolved);
        self.idle_ticks += 1;
        self.idle_ticks < IDLE_TICKS_MAX
    }

    fn sweep(&mut self, resolved: u64) {
        self.keys.retain(|_, write| write.until > resolved);
        self.sweep_at = SWEEP_KEYS_MIN.max(2 * self.keys.len());
        self.keys.shrink_to(self.sweep_at);
    }
}
