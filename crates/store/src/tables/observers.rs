//! The observers of a partition's keys. Every change of a key is reported here.

use crate::events::{Expired, KeyEvent, KeyEventLog, MISSED};
use crate::key::KeyRef;
use crate::waiters::Waiters;
use crate::watches::Watches;
use quorate_base::ids::TableIndex;
use std::collections::{BTreeMap, BTreeSet};

/// The watchers, blocked clients and keyspace events of one partition.
#[derive(Default)]
pub struct Observers {
    /// The watched keys. They must be replaced when the node starts a new incarnation.
    pub watches: Watches,
    /// The blocked clients. They must be replaced when this replica becomes leader.
    pub waiters: Waiters,
    /// The recorded keyspace events. `None` while no client is subscribed.
    events: Option<Box<KeyEventLog>>,
    /// The keys that lookups did not find. `None` until `take_missed` enables recording.
    missed: Option<BTreeSet<(TableIndex, Vec<u8>)>>,
}

impl Observers {
    /// Records a change of the key for watchers, blocked clients and keyspace events.
    #[inline]
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        if !self.watches.is_empty() {
            self.watches.touch(table, hash);
        }
        self.waiters.touch(table, hash);
        if let Some(events) = &mut self.events {
            events.touch(table, hash);
        }
    }

    /// Enables or disables the recording of keyspace events.
    pub fn record_events(&mut self, enabled: bool) {
        if enabled != self.is_recording_events() {
            self.events = enabled.then(Box::default);
        }
    }

    /// Returns whether keyspace events are being recorded.
    #[inline]
    pub fn is_recording_events(&self) -> bool {
        self.events.is_some()
    }

    /// Returns the recorded keyspace events, if recording is enabled.
    #[inline]
    pub fn events_mut(&mut self) -> Option<&mut KeyEventLog> {
        self.events.as_deref_mut()
    }

    /// Returns whether the latest operation changed the key, which decides whether a keyspace event
    /// is emitted for it. Always `false` while event recording is disabled.
    pub fn has_touched(&self, table: TableIndex, hash: u64) -> bool {
        self.events.as_ref().is_some_and(|events| events.has_touched(table, hash))
    }

    /// Returns whether any keyspace events are pending.
    #[inline]
    pub fn has_events(&self) -> bool {
        self.events.as_ref().is_some_and(|events| !events.is_empty())
    }

    /// Stops recording events. Returns the keys that changed since recording was enabled,
    /// each with its event codes.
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

    /// Takes the keys that lookups did not find since the last call. The first call enables
    /// recording. An overlay uses this to detect that a command needed a key that has no copy.
    pub fn take_missed(&mut self) -> BTreeSet<(TableIndex, Vec<u8>)> {
        self.missed.replace(BTreeSet::new()).unwrap_or_default()
    }

    /// Records that a lookup did not find the key.
    #[inline]
    pub(super) fn on_miss(&mut self, table: TableIndex, key: &[u8], is_read: bool) {
        if let Some(missed) = &mut self.missed {
            missed.insert((table, key.to_vec()));
        }
        if is_read && let Some(events) = &mut self.events {
            events.miss(table, key);
        }
    }

    /// Records the removal of an expired key or of some of its hash fields.
    pub(super) fn on_expiry(&mut self, key: KeyRef<'_>, expired: Expired, is_eventual: bool) {
        self.watches.remove(key.table, key.hash);
        self.waiters.touch(key.table, key.hash);
        if let Some(events) = &mut self.events {
            events.expire(key.table, key.name, expired, is_eventual);
        }
    }

    /// Records for blocked clients and keyspace events that any key of the table may have changed.
    pub(super) fn on_table_change(&mut self, table: TableIndex) {
        self.waiters.touch_all(table);
        if let Some(events) = &mut self.events {
            events.record_table_change(table);
        }
    }
}
