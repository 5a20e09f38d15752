//! The expiry of keys and hash fields.
//!
//! Expired items are removed only through the log. A write runs at the timestamp in its log entry,
//! which is the same on every replica. It may therefore remove the expired items that it finds: all
//! replicas do so at the same log position. A read is not logged and must not remove anything. It
//! hides expired items and records their keys in the [`ExpiryTracker`], so that the partition can
//! log their removal ([`Tables::expire`](super::Tables::expire)).
//!
//! An item is expired *at* its expiry time, and is last visible one millisecond earlier. Hash
//! fields expire in the same way: a write removes some of the expired fields, a read records the
//! key, and neither sees an expired field.
//!
//! Nothing expires while the partition has a [hold](super::Tables::add_hold), as it does while it
//! mirrors another server.

use super::garbage::Garbage;
use super::undo::UndoLog;
use crate::events::Expired;
use crate::item::ItemRef;
use crate::table::{CellPosition, Table};
use crate::value::Large;
use crate::value::{Value, ValueType};
use quorate_base::ids::{Millis, TableIndex};
use serde::{Deserialize, Serialize};

/// The maximum number of expired hash fields removed in one step, which takes less than a
/// millisecond. The remaining fields stay hidden until they are removed.
pub const FIELDS_EXPIRED_MAX: usize = 1024;

/// The maximum number of expired keys recorded for removal at a time. Further keys are found again
/// later.
pub const EXPIRED_NOTED_MAX: usize = 1024;

/// Whether expiry is suspended, and the expired keys whose removal must be logged.
#[derive(Debug)]
pub struct ExpiryTracker {
    /// All zeros during a hold, and otherwise all ones. See [`ExpiryTracker::time`].
    mask: u64,
    /// The expired keys that reads or active expiry have found.
    expired: Vec<(TableIndex, Vec<u8>)>,
}

impl ExpiryTracker {
    pub(super) fn new() -> ExpiryTracker {
        ExpiryTracker { mask: u64::MAX, expired: Vec::new() }
    }

    /// Returns whether expiry and eviction are suspended.
    #[inline]
    pub fn is_held(&self) -> bool {
        self.mask == 0
    }

    /// Sets the result of `is_held` in an overlay, to match the keys' partition.
    #[inline]
    pub fn set_held(&mut self, is_held: bool) {
        self.mask = if is_held { 0 } else { u64::MAX };
    }

    /// Returns the time up to which items have expired at `now`: `now` itself, or 0 during a hold.
    #[inline]
    pub fn time(&self, now: Millis) -> Millis {
        Millis(now.0 & self.mask)
    }

    /// Returns whether reads or active expiry have recorded expired keys since the last
    /// `take_expired`.
    #[inline]
    pub fn has_expired(&self) -> bool {
        !self.expired.is_empty()
    }

    /// Takes the expired keys that reads or active expiry have found, sorted and without
    /// duplicates, so that the partition can log their removal.
    pub fn take_expired(&mut self) -> Vec<(TableIndex, Vec<u8>)> {
        let mut expired = std::mem::take(&mut self.expired);
        expired.sort_unstable();
        expired.dedup();
        expired
    }

    /// Discards the expired keys recorded so far, so that `take_expired` returns only those found
    /// later.
    #[inline]
    pub fn forget_expired(&mut self) {
        self.expired.clear();
    }

    /// Records an expired key, unless the list is full.
    #[cold]
    pub(super) fn record(&mut self, table: TableIndex, key: &[u8]) {
        if self.expired.len() < EXPIRED_NOTED_MAX {
            self.expired.push((table, key.to_vec()));
        }
    }
}

/// A summary of the expiry of some keys, as of one timestamp. A transaction uses it to judge
/// whether expiry could affect its reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiries {
    /// The earliest later timestamp at which one of the keys, or a hash field in one, may expire.
    pub next: Option<Millis>,
    /// Whether a key or a hash field may have expired already. An expired key leaves no trace, so
    /// every missing key and every hash counts.
    pub any_missing: bool,
    /// Whether the keys' partition has a hold, so that copies of the keys must not expire either.
    pub is_held: bool,
}

impl Expiries {
    /// Returns the summary of one key, which is stored as `item`, in a partition without a hold.
    pub(super) fn of(item: Option<ItemRef<'_>>, now: Millis) -> Expiries {
        let Some(item) = item.filter(|item| !item.is_expired(now)) else {
            return Expiries { next: None, any_missing: true, is_held: false };
        };
        // A field that has expired but is still stored hides the expiry of the next field.
        let next =
            item.earliest_expiry().map(|soonest| soonest.max(Millis(now.0.saturating_add(1))));
        let any_missing = item.encoding().value_type() == ValueType::Hash;
        Expiries { next, any_missing, is_held: false }
    }

    /// Returns the summary of both sets of keys.
    #[must_use]
    pub fn merge(self, other: Expiries) -> Expiries {
        Expiries {
            next: self.next.into_iter().chain(other.next).min(),
            any_missing: self.any_missing || other.any_missing,
            is_held: self.is_held || other.is_held,
        }
    }
}

/// Removes an item that is due at `now`, or some of its expired hash fields if live ones remain.
#[cold]
pub(super) fn remove_due(
    (items, place): (&mut Table, CellPosition),
    (table, hash): (TableIndex, u64),
    now: Millis,
    (undo, garbage): (&mut UndoLog, &mut Garbage),
) -> Expired {
    let is_expired = items.at(place).is_expired(now);
    if !is_expired {
        undo.before_edit(table, hash, items.at(place));
    }
    let expired = match is_expired {
        true => Expired::Key,
        false => items.edit(place, |item| {
            let Some(Large::Hash(fields)) = item.large_mut() else { return Expired::Fields };
            fields.expire(now, FIELDS_EXPIRED_MAX);
            if fields.has_live(now) { Expired::Fields } else { Expired::LastFields }
        }),
    };
    if expired.is_gone() {
        super::discard(items.remove(place), (table, hash), undo, garbage);
    }
    expired
}

/// Returns the number of keys or hash fields that one call to [`remove_due`] removes from an item
/// that is due.
pub(super) fn removal_size(item: ItemRef<'_>, now: Millis) -> usize {
    match item.value() {
        Value::Large(Large::Hash(fields)) if !item.is_expired(now) => {
            fields.expired(now, FIELDS_EXPIRED_MAX)
        }
        _ => 1,
    }
}

/// Returns whether an item with expired content is a hash that still has live fields.
#[cold]
pub(super) fn has_live(item: ItemRef<'_>, now: Millis) -> bool {
    match item.value() {
        Value::Large(Large::Hash(fields)) => !item.is_expired(now) && fields.has_live(now),
        _ => false,
    }
}

/// Returns the number of live fields in a hash whose fields can expire, and 0 for any other item.
///
/// Returns `None` if more than [`FIELDS_EXPIRED_MAX`] fields have expired. They can only be counted
/// one by one, which takes 20 ms for half a million.
#[cold]
pub(super) fn live_fields(item: Option<ItemRef<'_>>, now: Millis) -> Option<usize> {
    match item.filter(|item| !item.is_expired(now)).map(|item| item.value()) {
        Some(Value::Large(Large::Hash(fields))) => {
            let expired = fields.expired(now, FIELDS_EXPIRED_MAX + 1);
            (expired <= FIELDS_EXPIRED_MAX).then(|| fields.len() - expired)
        }
        _ => Some(0),
    }
}
