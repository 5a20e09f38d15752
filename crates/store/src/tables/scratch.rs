//! Scratch tables, which hold copies of a few keys so that commands can run without changing the
//! originals.

use super::{KeyRef, Tables};
use crate::item::Item;
use crate::key_state::HeldValue;
use crate::value::ValueBuf;
use quorate_base::ids::{Millis, TableIndex};

impl Tables {
    /// Inserts a copy of a key into scratch tables, without notifying watchers or recording events.
    /// The key must be absent.
    pub fn adopt(&mut self, key: KeyRef<'_>, held: HeldValue) {
        let item = Item::of(key.name, held.value.unpacked(self.keyspace.hasher), held.expires);
        self.insert(key.table, key.hash, item);
    }

    /// Removes a key from scratch tables and returns its value, even if it has expired. Does not
    /// notify watchers or record events.
    pub fn take(&mut self, key: KeyRef<'_>) -> Option<HeldValue> {
        let mut item = self.keyspace.take(key)?;
        let expires = item.as_ref().expires();
        let value = item.take_large().map_or_else(|| item.as_ref().value().into(), ValueBuf::Large);
        Some(HeldValue { value, expires })
    }

    /// Resets scratch tables for reuse: drops the copies of `keys` and all deleted data at once.
    /// This is fast, because the originals still own the shared blocks.
    pub fn drop_copies<'k>(&mut self, keys: impl Iterator<Item = KeyRef<'k>>) {
        keys.for_each(|key| drop(self.keyspace.take(key)));
        self.garbage.free_all();
        self.keyspace.free_all();
        self.expiry.forget_expired();
    }

    /// Seeds the sequence that [`Tables::random`] returns.
    pub fn seed(&mut self, seed: u64) {
        self.random_counter = seed >> 1;
    }

    /// Translates the key's expiry, if any, from one clock to another by shifting it by
    /// `to - from`, which preserves its remaining TTL. Scratch tables use this for keys from
    /// partitions with different timestamps. This does not count as a change of the key.
    ///
    /// During a hold, expiry times refer to another server's clock, and stay as they are.
    pub fn rebase(&mut self, table: TableIndex, key: &[u8], from: Millis, to: Millis) {
        if self.expiry.is_held() {
            return;
        }
        let hash = self.keyspace.hasher.hash(key);
        let Some((items, place)) = self.keyspace.find_mut(table, hash, key) else { return };
        if let Some(expires) = items.at(place).expires() {
            let moved = expires.0.saturating_add(to.0).saturating_sub(from.0);
            let moved = Millis(moved).min(Millis::LATEST);
            items.edit(place, |item| item.set_expires(Some(moved)));
        }
    }
}
