//! Scratch tables, which hold copies of a few keys so that commands can run without changing the
//! originals.

use super::{KeyRef, Tables};
use crate::events::{KeyEvent, MISSED};
use crate::item::Item;
use crate::key_state::HeldValue;
use crate::value::ValueBuf;
use quorate_base::ids::TableIndex;
use std::collections::BTreeMap;

impl Tables {
    /// Inserts a copy of a key into scratch tables, without notifying watchers or recording events.
    /// The key must be absent.
    pub fn adopt(&mut self, key: KeyRef<'_>, held: HeldValue) {
        let item = Item::of(key.name, held.value.unpacked(self.hasher), held.expires);
        self.insert(key.table, key.hash, item);
    }

    /// Removes a key from scratch tables and returns its value, even if it has expired. Does not
    /// notify watchers or record events.
    pub fn take(&mut self, key: KeyRef<'_>) -> Option<HeldValue> {
        let mut item = self.take_item(key)?;
        let expires = item.as_ref().expires();
        let value = item.take_large().map_or_else(|| item.as_ref().value().into(), ValueBuf::Large);
        Some(HeldValue { value, expires })
    }

    /// Resets scratch tables for reuse: drops the copies of `keys` and all deleted data at once.
    /// This is fast, because the originals still own the shared blocks.
    pub fn drop_copies<'k>(&mut self, keys: impl Iterator<Item = KeyRef<'k>>) {
        keys.for_each(|key| drop(self.take_item(key)));
        self.garbage.clear();
        self.retired.clear();
        self.expired.clear();
    }

    /// Seeds the sequence that [`Tables::random`] returns.
    pub fn seed(&mut self, seed: u64) {
        self.random_counter = seed >> 1;
    }

    /// Stops recording events. Returns the keys that changed since [`Tables::record_events`]
    /// enabled recording, each with its event codes.
    pub fn take_changed_keys(&mut self) -> BTreeMap<(TableIndex, Vec<u8>), Vec<u8>> {
        let mut changed: BTreeMap<_, Vec<u8>> = BTreeMap::new();
        let events = self.events.take().map(|mut recorder| recorder.take()).unwrap_or_default();
        for KeyEvent { table, key, event, .. } in events {
            if let Some(key) = key {
                changed.entry((table, key.into_vec())).or_default().push(event.0);
            }
        }
        changed.retain(|_, events| events.iter().any(|event| *event != MISSED.0));
        changed
    }

    fn take_item(&mut self, key: KeyRef<'_>) -> Option<Item> {
        let items = self.tables[key.table.index()].as_deref_mut()?;
        let place = items.find(key.hash, key.name)?;
        Some(items.remove(place))
    }
}
