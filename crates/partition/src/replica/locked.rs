//! An index of the keys that intents lock, by hash.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use quorate_store::tables::KeyHasher;
use quorate_txn::prepared_part::LockRequests;

/// A filter that quickly shows that most operations conflict with no intent. It is only queried by
/// hash, so the map's iteration order is never observable.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LockedHashes {
    /// The number of intent locks on the whole partition.
    whole: usize,
    /// The number of intent locks for each key hash.
    keys: HashMap<u64, usize, foldhash::fast::FixedState>,
}

impl LockedHashes {
    pub(super) fn lock(&mut self, lock_requests: LockRequests<'_>, hasher: KeyHasher) {
        for lock_request in lock_requests.iter() {
            match lock_request.key {
                None => self.whole += 1,
                Some((_, key)) => *self.keys.entry(hasher.digest(key)).or_default() += 1,
            }
        }
    }

    pub(super) fn unlock(&mut self, lock_requests: LockRequests<'_>, hasher: KeyHasher) {
        for lock_request in lock_requests.iter() {
            let Some((_, key)) = lock_request.key else {
                self.whole -= 1;
                continue;
            };
            let Entry::Occupied(mut count) = self.keys.entry(hasher.digest(key)) else {
                unreachable!("an intent unlocks only the keys that it has locked")
            };
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Returns whether an intent may lock the key with this hash. False positives are possible.
    #[inline]
    pub(super) fn may_lock(&self, hash: u64) -> bool {
        self.whole > 0 || !self.keys.is_empty() && self.keys.contains_key(&hash)
    }
}
