//! The locks on one partition's keys: their holders and their number of waiters.
//!
//! The waiting requests themselves are queued by the lock manager (`lock_queue`). An operation
//! checks [`LockTable::is_empty`] first, so it needs no lookup while the partition has no locks.

use crate::protocol::{Holder, LockKey, LockRequest};
use hashbrown::{Equivalent, HashMap};
use quorate_base::ids::{TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_store::tables::Access;
use smallvec::SmallVec;
use std::hash::{Hash, Hasher};

/// The lock on one key, or on the whole partition.
#[derive(Debug, Default)]
pub(crate) struct KeyLock {
    holders: SmallVec<Holder, 1>,
    /// The number of requests that wait for this lock at the lock manager.
    waiting: u32,
    /// Whether the lock manager tracks this lock. If so, every change must be reported to it.
    is_tracked: bool,
}

/// The report that the lock manager needs after a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// No report: the lock manager does not track the key.
    Untracked,
    /// Report the release, because the lock manager tracks the key.
    Contended,
    /// Report the release, and that the key has no holders or waiters left and can be forgotten.
    LastOfContended,
}

/// All locks of a partition. No result depends on the hash order.
#[derive(Debug, Default)]
pub struct LockTable {
    locks: HashMap<OwnedLockKey, KeyLock, foldhash::fast::FixedState>,
    /// The number of requests that wait for the whole partition. `whole_held` counts its holders.
    whole_waiting: u32,
    whole_held: u32,
    /// The number of locks that the lock manager does not track.
    untracked: usize,
}

/// A hash map key that can be compared with a borrowed key, so that lookups do not allocate.
#[derive(Debug, PartialEq, Eq)]
struct OwnedLockKey(LockKey);

#[derive(PartialEq, Eq)]
struct BorrowedLockKey<'a>(TableIndex, &'a [u8]);

impl Hash for OwnedLockKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match &self.0 {
            LockKey::Whole => state.write_u8(u8::MAX),
            LockKey::Key(table, key) => BorrowedLockKey(*table, key).hash(state),
        }
    }
}

impl Hash for BorrowedLockKey<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u8(u8::from(self.0));
        state.write(self.1);
    }
}

impl Equivalent<OwnedLockKey> for BorrowedLockKey<'_> {
    fn equivalent(&self, place: &OwnedLockKey) -> bool {
        matches!(&place.0, LockKey::Key(table, key) if *table == self.0 && **key == *self.1)
    }
}

impl LockTable {
    /// Returns whether no key has a holder or a waiter.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// Returns whether a lock on the whole partition is held.
    pub fn is_whole_held(&self) -> bool {
        self.whole_held > 0
    }

    /// Returns whether a lock on the whole partition is held or requested.
    pub fn is_whole_claimed(&self) -> bool {
        self.whole_waiting > 0 || self.whole_held > 0
    }

    /// Returns whether a single operation on this key must wait: the key has a conflicting holder
    /// or any waiter, or a lock on the whole partition is held or requested.
    pub fn blocks(&self, table: TableIndex, key: &[u8], access: Access) -> bool {
        self.whole_waiting > 0
            || self.whole_held > 0
            || self
                .locks
                .get(&BorrowedLockKey(table, key))
                .is_some_and(|lock| lock.blocks(None, access))
    }

    /// Returns whether a lock request from `owner` must wait, because of a conflicting holder or
    /// any queued waiter. `owner` is `None` for a single operation.
    ///
    /// A transaction must also queue for a free or shared lock that the lock manager tracks. The
    /// manager would otherwise miss this holder, and grant a write once the others have gone.
    pub fn conflicts(&self, owner: Option<TxnId>, lock_request: &LockRequest) -> bool {
        let key = self.lock(&lock_request.key);
        if owner.is_some()
            && key.is_some_and(|lock| lock.is_tracked)
            && enabled(Rule::TrackedLocksAreQueued)
        {
            return true;
        }
        if lock_request.key == LockKey::Whole {
            return self.locks.values().any(|lock| lock.blocks(owner, lock_request.access));
        }
        let whole = self.whole_waiting > 0 || self.whole_held > 0;
        whole || key.is_some_and(|lock| lock.blocks(owner, lock_request.access))
    }

    /// Records `txn` as a holder of a lock. It does not check for conflicts: the lock must be free
    /// or granted.
    pub fn hold(&mut self, lock_request: &LockRequest, txn: TxnId, age: quorate_base::ids::Age) {
        if lock_request.key == LockKey::Whole {
            self.whole_held += 1;
        }
        let lock = self.locks.entry(OwnedLockKey(lock_request.key.clone())).or_insert_with(|| {
            self.untracked += 1;
            KeyLock::default()
        });
        lock.holders.push(Holder { txn, age, access: lock_request.access });
    }

    /// Returns the holders of a key's lock, or `None` if the key has neither holders nor waiters.
    pub fn holders(&self, table: TableIndex, key: &[u8]) -> Option<&[Holder]> {
        Some(&self.locks.get(&BorrowedLockKey(table, key))?.holders)
    }

    /// Returns whether the transaction holds a lock on the key.
    pub fn holds(&self, lock_key: &LockKey, txn: TxnId) -> bool {
        self.lock(lock_key).is_some_and(|lock| lock.holders.iter().any(|held| held.txn == txn))
    }

    /// Returns whether a lock held by this transaction conflicts with the request.
    pub fn is_blocked_by(&self, txn: TxnId, lock_request: &LockRequest) -> bool {
        let conflicts = |held: &Holder| {
            held.txn == txn && held.access.max(lock_request.access) == Access::Write
        };
        let is_held = |lock: &KeyLock| lock.holders.iter().any(conflicts);
        match &lock_request.key {
            LockKey::Whole => self.locks.values().any(is_held),
            key => [key, &LockKey::Whole].into_iter().filter_map(|one| self.lock(one)).any(is_held),
        }
    }

    /// Releases a transaction's lock on a key, and returns the report that the lock manager needs.
    pub fn release(&mut self, lock_key: &LockKey, txn: TxnId) -> Released {
        let Some(lock) = self.lock_mut(lock_key) else { return Released::Untracked };
        let before = lock.holders.len();
        lock.holders.retain(|holder| holder.txn != txn);
        let released = lock.holders.len() < before;
        let tracked = lock.is_tracked;
        let uncontended = lock.holders.is_empty() && lock.waiting == 0;
        if *lock_key == LockKey::Whole && released {
            self.whole_held -= 1;
        }
        if uncontended {
            self.remove_lock(lock_key);
        }
        match (tracked, uncontended) {
            (false, _) => Released::Untracked,
            (true, false) => Released::Contended,
            (true, true) => Released::LastOfContended,
        }
    }

    /// Records that a request waits for these locks. Returns the holders that must be reported to
    /// the lock manager with the request.
    pub fn add_waiter(&mut self, lock_requests: &[LockRequest]) -> Vec<(LockKey, Holder)> {
        let mut report = Vec::new();
        for lock_request in lock_requests {
            let lock =
                self.locks.entry(OwnedLockKey(lock_request.key.clone())).or_insert_with(|| {
                    self.untracked += 1;
                    KeyLock::default()
                });
            lock.waiting += 1;
            self.untracked -= lock.start_tracking(&lock_request.key, &mut report);
            if lock_request.key == LockKey::Whole {
                self.whole_waiting += 1;
            }
        }
        if self.untracked > 0 && (self.whole_waiting > 0 || self.whole_held > 0) {
            // A request for the whole partition waits for the holders of all keys, so report them
            // all.
            let mut untracked: Vec<&OwnedLockKey> = self
                .locks
                .iter()
                .filter(|(_, lock)| !lock.is_tracked)
                .map(|(place, _)| place)
                .collect();
            untracked.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            let untracked: Vec<LockKey> =
                untracked.into_iter().map(|place| place.0.clone()).collect();
            for lock_key in untracked {
                if let Some(lock) = self.locks.get_mut(&OwnedLockKey(lock_key.clone())) {
                    self.untracked -= lock.start_tracking(&lock_key, &mut report);
                }
            }
        }
        report
    }

    /// Records that a request has stopped waiting. Returns the keys that the lock manager should
    /// forget, sorted.
    pub fn remove_waiter(&mut self, lock_requests: &[LockRequest]) -> Vec<LockKey> {
        for lock_request in lock_requests {
            let Some(lock) = self.lock_mut(&lock_request.key) else {
                unreachable!("a lock stays in the table while a request waits for it")
            };
            lock.waiting -= 1;
            if lock_request.key == LockKey::Whole {
                self.whole_waiting -= 1;
            }
        }
        self.untrack_uncontended(lock_requests.iter().map(|lock_request| &lock_request.key))
    }

    /// Stops tracking the given keys that have no waiters, and returns them. If the last waiter for
    /// the whole partition has just left, all keys are considered.
    fn untrack_uncontended<'a>(
        &mut self,
        lock_keys: impl Iterator<Item = &'a LockKey>,
    ) -> Vec<LockKey> {
        if self.whole_waiting > 0 {
            return Vec::new();
        }
        let mut whole = false;
        let mut uncontended: Vec<LockKey> = Vec::new();
        for lock_key in lock_keys {
            whole |= *lock_key == LockKey::Whole;
            if self.lock(lock_key).is_some_and(|lock| lock.is_tracked && lock.waiting == 0) {
                uncontended.push(lock_key.clone());
            }
        }
        if whole {
            let tracked =
                self.locks.iter().filter(|(_, lock)| lock.is_tracked && lock.waiting == 0);
            uncontended = tracked.map(|(place, _)| place.0.clone()).collect();
        }
        // Keep tracking a held partition lock, because waiters for single keys also wait for its
        // holder.
        let held = self.whole_held > 0;
        uncontended.retain(|lock_key| !(held && *lock_key == LockKey::Whole));
        uncontended.sort_unstable();
        for lock_key in &uncontended {
            if let Some(lock) = self.lock_mut(lock_key) {
                let tracked = std::mem::replace(&mut lock.is_tracked, false);
                let unheld = lock.holders.is_empty();
                self.untracked += usize::from(tracked);
                if unheld {
                    self.remove_lock(lock_key);
                }
            }
        }
        uncontended
    }

    fn lock(&self, lock_key: &LockKey) -> Option<&KeyLock> {
        match lock_key {
            LockKey::Whole => self.locks.get(&OwnedLockKey(LockKey::Whole)),
            LockKey::Key(table, key) => self.locks.get(&BorrowedLockKey(*table, key)),
        }
    }

    fn lock_mut(&mut self, lock_key: &LockKey) -> Option<&mut KeyLock> {
        match lock_key {
            LockKey::Whole => self.locks.get_mut(&OwnedLockKey(LockKey::Whole)),
            LockKey::Key(table, key) => self.locks.get_mut(&BorrowedLockKey(*table, key)),
        }
    }

    fn remove_lock(&mut self, lock_key: &LockKey) {
        let gone = match lock_key {
            LockKey::Whole => self.locks.remove(&OwnedLockKey(LockKey::Whole)),
            LockKey::Key(table, key) => self.locks.remove(&BorrowedLockKey(*table, key)),
        };
        self.untracked -= usize::from(gone.is_some_and(|lock| !lock.is_tracked));
    }
}

impl KeyLock {
    fn blocks(&self, owner: Option<TxnId>, access: Access) -> bool {
        self.waiting > 0
            || self.holders.iter().any(|holder| {
                Some(holder.txn) != owner
                    && (access == Access::Write || holder.access == Access::Write)
            })
    }

    /// Appends the holders to the report for the lock manager, unless they were reported before.
    /// Returns 1 if the lock was untracked, otherwise 0.
    fn start_tracking(&mut self, lock_key: &LockKey, report: &mut Vec<(LockKey, Holder)>) -> usize {
        if self.is_tracked {
            return 0;
        }
        self.is_tracked = true;
        report.extend(self.holders.iter().map(|holder| (lock_key.clone(), *holder)));
        1
    }
}
