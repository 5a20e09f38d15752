//! Holds, which suspend expiry and eviction while a partition mirrors another server.
//!
//! A Redis replica never removes a key by itself: it waits for its primary's `DEL`. Otherwise it
//! could expire a key that the primary has already extended, in a command that is still on its way.
//! A hold gives a partition the same behaviour. It does not stop the partition's clock, on which
//! stream IDs, relative expiries and timeouts depend. It only makes expiry see the time 0
//! ([`ExpiryTracker::time`](super::ExpiryTracker::time)), so the result does not depend on how the
//! two servers' clocks differ.
//!
//! Holds have names, so that one migration cannot end the hold of another. The names are stored
//! under a key in the partition's hidden catalog table, so its snapshots include them.

use super::restrictions::{ClientAccess, HOLDS_KEY, RESTRICTIONS};
use super::{Expires, Tables};
use quorate_base::ids::TableIndex;
use quorate_base::slots::SlotRange;

impl Tables {
    /// Changes the requests that clients may send.
    pub fn set_client_access(&mut self, access: ClientAccess) {
        // The new hold comes first, or keys would expire in between.
        RESTRICTIONS
            .iter()
            .filter(|(one, _)| *one == access)
            .for_each(|(_, name)| self.add_hold(name));
        RESTRICTIONS
            .iter()
            .filter(|(one, _)| *one != access)
            .for_each(|(_, name)| self.remove_holds(Some(name)));
    }

    /// Adds a hold, unless it exists. `name` must not be empty or contain white space.
    ///
    /// The first hold removes the items that have already expired, which takes one scan of the
    /// tables with expiring keys. A client may have seen them expire, so they must not reappear.
    pub fn add_hold(&mut self, name: &str) {
        if !self.expiry.is_held() {
            TableIndex::all().for_each(|table| self.remove_expired(table, SlotRange::ALL));
        }
        let mut names: Vec<&str> = self.restrictions.holds().collect();
        if !names.contains(&name) {
            names.push(name);
        }
        self.store_holds(&names.join(" "));
    }

    /// Removes the named hold, or all holds. After the last one, overdue items are expired at once,
    /// and are removed in the background as usual.
    pub fn remove_holds(&mut self, name: Option<&str>) {
        let is_kept = |other: &&str| name.is_some_and(|name| name != *other);
        let names: Vec<&str> = self.restrictions.holds().filter(is_kept).collect();
        self.store_holds(&names.join(" "));
    }

    fn store_holds(&mut self, names: &str) {
        let hash = self.keyspace.hasher.hash(HOLDS_KEY);
        if names.is_empty() {
            self.remove(TableIndex::CATALOG, hash, HOLDS_KEY);
        } else {
            self.put(TableIndex::CATALOG, hash, HOLDS_KEY, names.as_bytes(), Expires::Never);
        }
        self.undo.affect_all();
        self.reload_catalog();
    }

    /// Removes the expired keys and hash fields in some slots.
    pub fn remove_expired(&mut self, table: TableIndex, slots: SlotRange) {
        if self.keyspace.volatile(table) == 0 {
            return;
        }
        let now = self.now;
        for key in self.keyspace.keys_in(table, slots, |item| item.is_due(now)) {
            // A large hash loses its expired fields in several steps.
            while self.expire(table, &key, now) {}
        }
    }
}
