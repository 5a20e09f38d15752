//! Expiry summaries: how long a read of a set of keys stays valid, and a table's mean time to live.

use super::Tables;
use crate::value::ValueType;
use quorate_base::ids::{Millis, TableIndex};
use serde::{Deserialize, Serialize};

/// The number of keys with an expiry after which [`Tables::average_ttl`] stops sampling.
const SAMPLED_KEYS: u64 = 16;

/// The number of cells in one step of the sample, and the maximum number of steps.
const SAMPLE_STEP_CELLS: usize = 32;
const SAMPLE_STEPS_MAX: usize = 16;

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

impl Tables {
    /// Estimates the mean time to live in ms of a table's keys that have an expiry. Returns `None`
    /// if the sample has no such key. Keys are stored in hash order, so the first cells of a table
    /// are an unbiased sample.
    pub fn average_ttl(&self, table: TableIndex, now: Millis) -> Option<u64> {
        let items = self.table(table).filter(|items| items.volatile() > 0)?;
        let (mut total, mut keys, mut cursor) = (0_u64, 0, 0);
        for _ in 0..SAMPLE_STEPS_MAX {
            cursor = items.scan(cursor, SAMPLE_STEP_CELLS, &mut |item| {
                if let Some(expires) = item.expires().filter(|expires| *expires > now) {
                    total = total.saturating_add(expires.0 - now.0);
                    keys += 1;
                }
            });
            if cursor == 0 || keys >= SAMPLED_KEYS {
                break;
            }
        }
        total.checked_div(keys)
    }

    /// Returns when one key may next expire after `now`, and whether the key or one of its fields
    /// may have expired already. Does not count as an access to the key.
    pub fn expiries(&self, table: TableIndex, key: &[u8], now: Millis) -> Expiries {
        if self.is_held() {
            return Expiries { is_held: true, ..Expiries::default() };
        }
        let item = self.table(table).and_then(|items| {
            let place = items.find(self.hasher.hash(key), key)?;
            Some(items.at(place))
        });
        let Some(item) = item.filter(|item| !item.is_expired(now)) else {
            return Expiries { next: None, any_missing: true, is_held: false };
        };
        // A field that has expired but is still stored hides the expiry of the next field.
        let next =
            item.earliest_expiry().map(|soonest| soonest.max(Millis(now.0.saturating_add(1))));
        let any_missing = item.encoding().value_type() == ValueType::Hash;
        Expiries { next, any_missing, is_held: false }
    }
}
