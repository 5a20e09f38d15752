//! The registry of keys that clients have watched with `WATCH`.
//!
//! A watched key has a version that increases on every change, including expiry and deletion
//! followed by recreation. A watcher receives the version and presents it at commit. Versions are
//! never reused, even across restarts. A watch that was dropped, after [`WATCH_MAX_MS`] or on a
//! leader change, therefore always counts as changed.
//!
//! Keys are identified by hash. Two keys with the same hash share a version, so a change to either
//! affects both.
//!
//! Watchers are reference-counted, and a key is dropped when its last watcher leaves. An unwatch
//! message can be lost when a link or node fails, so entries also time out. The memory counts
//! towards the watching clients' usage, so the registry has no limit of its own.

use quorate_base::ids::{Incarnation, Millis, TableIndex};
use std::collections::BTreeMap;

/// The time in milliseconds for which a key stays watched after the latest watch request.
pub(crate) const WATCH_MAX_MS: u64 = 10 * 60 * 1000;

/// The estimated memory per watched key in bytes, including its share of the map's nodes.
const WATCHED_BYTES: usize = 80;

/// The watched keys of one partition.
#[derive(Debug, Default)]
pub struct Watches {
    keys: BTreeMap<(TableIndex, u64), WatchEntry>,
    next: u64,
}

#[derive(Debug)]
struct WatchEntry {
    version: u64,
    /// The first version of this entry. A watcher with an earlier version belongs to a dropped
    /// entry and is not counted in `watchers`.
    first: u64,
    requested_at: Millis,
    watchers: u32,
    /// If something in the item had already expired at this version, the number of hash fields that
    /// were still live. It is 0 if the whole key had expired.
    ///
    /// Removing expired content is then no further change. Take a hash with three fields, one of
    /// them expired. It is unchanged while two are live, whenever the third is removed.
    survivors: Option<usize>,
}

impl Watches {
    /// Creates an empty registry whose versions start above those of all earlier incarnations.
    pub fn new(incarnation: Incarnation) -> Watches {
        Watches { next: incarnation.0 << 20, ..Watches::default() }
    }

    /// Returns whether no key is watched.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the number of watched keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the estimated memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.keys.len() * WATCHED_BYTES
    }

    /// Adds a watcher to a key and returns the key's version. If the key or some of its fields
    /// have expired, `survivors` is the number of live fields.
    pub fn watch(
        &mut self,
        table: TableIndex,
        hash: u64,
        survivors: Option<usize>,
        now: Millis,
    ) -> u64 {
        let next = self.next + 1;
        let watched = self.keys.entry((table, hash)).or_insert_with(|| {
            self.next = next;
            WatchEntry { version: next, first: next, requested_at: now, watchers: 0, survivors }
        });
        if survivors.is_some() && survivors != watched.survivors {
            // The expiry is a change for the existing watchers.
            self.next = next;
            watched.version = next;
            watched.survivors = survivors;
        }
        watched.requested_at = now;
        watched.watchers = watched.watchers.saturating_add(1);
        watched.version
    }

    /// Removes a watcher that received `version`, and drops the key with its last watcher. Does
    /// nothing if `version` belongs to an earlier, dropped entry for the key.
    pub fn unwatch(&mut self, table: TableIndex, hash: u64, version: u64) {
        let Some(watched) = self.keys.get_mut(&(table, hash)) else { return };
        if version < watched.first {
            return;
        }
        watched.watchers = watched.watchers.saturating_sub(1);
        if watched.watchers == 0 {
            self.keys.remove(&(table, hash));
        }
    }

    /// Returns the version of a key, or `None` if it is not watched.
    pub fn version(&self, table: TableIndex, hash: u64) -> Option<u64> {
        Some(self.keys.get(&(table, hash))?.version)
    }

    /// Returns the number of live fields if the key's version already reflects an expiry.
    pub(crate) fn survivors(&self, table: TableIndex, hash: u64) -> Option<usize> {
        self.keys.get(&(table, hash))?.survivors
    }

    /// Records a change of a watched key by assigning it a new version, which invalidates its
    /// existing watches. Does nothing if the key is not watched.
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        if let Some(watched) = self.keys.get_mut(&(table, hash)) {
            self.next += 1;
            watched.version = self.next;
            watched.survivors = None;
        }
    }

    /// Records the removal of a key or of expired fields. The version stays if it already reflects
    /// an expiry, because any further loss shows in the number of live fields.
    pub fn remove(&mut self, table: TableIndex, hash: u64) {
        match self.keys.get_mut(&(table, hash)) {
            Some(watched) if watched.survivors == Some(0) => watched.survivors = None,
            Some(watched) if watched.survivors.is_some() => {}
            _ => self.touch(table, hash),
        }
    }

    /// Returns the hashes of the watched keys in `table`.
    pub fn watched(&self, table: TableIndex) -> Vec<u64> {
        self.keys.range((table, 0)..=(table, u64::MAX)).map(|((_, hash), _)| *hash).collect()
    }

    /// Drops the keys whose latest watch request is at least [`WATCH_MAX_MS`] old.
    pub fn expire(&mut self, now: Millis) {
        self.keys.retain(|_, watched| watched.requested_at.0.saturating_add(WATCH_MAX_MS) > now.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: fn() -> TableIndex = TableIndex::default;

    #[test]
    fn versions_increase_on_change_and_never_decrease() {
        let mut watches = Watches::new(Incarnation(3));
        let first = watches.watch(TABLE(), 1, None, Millis(1));
        assert_eq!(watches.watch(TABLE(), 1, None, Millis(2)), first);
        watches.touch(TABLE(), 2);
        assert_eq!(watches.version(TABLE(), 1), Some(first));
        watches.touch(TABLE(), 1);
        assert!(watches.version(TABLE(), 1) > Some(first));
        watches.expire(Millis(2 + WATCH_MAX_MS));
        assert!(watches.is_empty());
        assert!(watches.watch(TABLE(), 1, None, Millis(9)) > first + 1);
    }

    #[test]
    fn later_incarnation_uses_higher_versions() {
        let version =
            |incarnation| Watches::new(Incarnation(incarnation)).watch(TABLE(), 1, None, Millis(0));
        assert!(version(1_000_001) > version(1_000_000) + 100_000);
    }

    #[test]
    fn key_is_dropped_with_its_last_watcher() {
        let mut watches = Watches::new(Incarnation(0));
        let first = watches.watch(TABLE(), 1, None, Millis(0));
        watches.touch(TABLE(), 1);
        let second = watches.watch(TABLE(), 1, None, Millis(0));
        assert!(second > first && watches.bytes() > 0);
        watches.unwatch(TABLE(), 1, first);
        assert_eq!(watches.version(TABLE(), 1), Some(second));
        watches.unwatch(TABLE(), 1, second);
        assert!(watches.is_empty() && watches.bytes() == 0);
    }

    #[test]
    fn stale_unwatch_does_not_affect_new_watchers() {
        let mut watches = Watches::new(Incarnation(0));
        let old = watches.watch(TABLE(), 1, None, Millis(0));
        watches.expire(Millis(WATCH_MAX_MS));
        let new = watches.watch(TABLE(), 1, None, Millis(WATCH_MAX_MS));
        watches.unwatch(TABLE(), 1, old);
        assert_eq!(watches.version(TABLE(), 1), Some(new));
    }

    #[test]
    fn removing_an_already_expired_key_is_not_a_change() {
        let mut watches = Watches::new(Incarnation(0));
        let alive = watches.watch(TABLE(), 1, None, Millis(0));
        let expired = watches.watch(TABLE(), 1, Some(0), Millis(0));
        assert!(expired > alive, "an earlier watch is invalidated");
        watches.remove(TABLE(), 1);
        assert_eq!(watches.version(TABLE(), 1), Some(expired));
        watches.remove(TABLE(), 1);
        assert!(watches.version(TABLE(), 1) > Some(expired), "recreated and removed");
    }
}
