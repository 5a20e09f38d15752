//! The ceiling on a node's table bytes, which makes caches shrink when resident memory is high.
//!
//! The tables' own accounting misses buffers and fragmentation, so a cache within its limit can
//! still drive the process into the memory alarm. The ceiling only causes eviction. It never
//! rejects a write.
//!
//! | Resident share of the available memory | Ceiling |
//! | --- | --- |
//! | Below 70% | None. |
//! | From 75% | Starts at the size of the tables, and falls with each new peak. |
//! | 70% to 80% | Rises slowly while the tables are at the ceiling. |
//! | From 85%, the alarm | Falls every second. |
//!
//! The allocator reuses evicted items long before it can return their pages. Below the alarm,
//! resident memory that merely stays high is therefore no reason to evict.
//!
//! While caches hold keys, the alarm rejects only their own writes at first ([`alarm_scope`]). A
//! burst of writes to a cache therefore ends before it affects the other tables.

use quorate_base::eviction::AlarmScope;

const CLEAR_PERCENT: u64 = 70;
const RISE_PERCENT: u64 = 80;

/// The resident share of the available memory at which a ceiling is set.
pub const PRESSURE_PERCENT: u64 = 75;

/// The resident share of the available memory at which the node raises the memory alarm.
pub const ALARM_PERCENT: u64 = 85;

/// The resident share at which the alarm applies to all tables even though caches can still shrink.
const ALL_TABLES_PERCENT: u64 = 92;

/// The percentage of the ceiling that is lost when the peak grows by 1% of the available memory.
/// About 30% of the tables remain when the alarm is reached.
const GROWTH_FACTOR: u128 = 12;

/// The interval between timed steps in ms.
const STEP_MS: u64 = 1_000;

/// During the alarm, each step removes 1/n of the ceiling.
const FALL_PART: u64 = 10;

/// A rising step adds 1/n of the available memory.
const RISE_PART: u64 = 400;

/// Returns the scope of the memory alarm that a node must raise, if any. All sizes are in bytes,
/// and `available` is 0 if it is unknown.
pub fn alarm_scope(resident: u64, available: u64, evictable: usize) -> Option<AlarmScope> {
    let reaches = |percent| available > 0 && resident >= available / 100 * percent;
    let spares_others = evictable > 0 && !reaches(ALL_TABLES_PERCENT);
    let scope = if spares_others { AlarmScope::Caches } else { AlarmScope::AllTables };
    reaches(ALARM_PERCENT).then_some(scope)
}

/// The state from which a node's ceiling follows.
#[derive(Debug, Default)]
pub struct MemoryCeiling {
    bytes: Option<u64>,
    /// The highest resident memory since the ceiling was set.
    peak: u64,
    next_step: u64,
}

impl MemoryCeiling {
    /// Takes a sample at the monotonic time `mono`, and returns the ceiling, if any. All sizes are
    /// in bytes, and `available` is 0 if it is unknown.
    pub fn update(&mut self, mono: u64, resident: u64, available: u64, tables: u64) -> Option<u64> {
        let reaches = |percent| available > 0 && resident >= available / 100 * percent;
        let Some(mut bytes) = self.bytes.filter(|_| reaches(CLEAR_PERCENT)) else {
            let bytes = reaches(PRESSURE_PERCENT).then_some(tables);
            *self = MemoryCeiling { bytes, peak: resident, next_step: mono + STEP_MS };
            return bytes;
        };
        if resident > self.peak {
            let whole = u128::from(available) + GROWTH_FACTOR * u128::from(resident - self.peak);
            bytes = (u128::from(bytes) * u128::from(available) / whole) as u64;
            self.peak = resident;
        }
        if mono >= self.next_step {
            self.next_step = mono + STEP_MS;
            let rise = available / RISE_PART;
            if reaches(ALARM_PERCENT) {
                bytes = bytes.min(tables);
                bytes -= bytes / FALL_PART;
            } else if !reaches(RISE_PERCENT) && bytes <= tables.saturating_add(rise) {
                bytes = bytes.saturating_add(rise);
            }
        }
        self.bytes = Some(bytes);
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ceiling after one sample per second, of a cache that starts with half of the
    /// 10,000 available bytes and always fills its ceiling.
    fn after(residents: &[u64]) -> Option<u64> {
        let mut ceiling = MemoryCeiling::default();
        residents.iter().zip(0..).fold(None, |tables, (resident, second)| {
            ceiling.update(second * STEP_MS, *resident, 10_000, tables.unwrap_or(5_000))
        })
    }

    #[test]
    fn ceiling_exists_only_under_pressure() {
        assert_eq!(after(&[7_400]), None);
        assert_eq!(after(&[7_500]), Some(5_000));
        assert_eq!(after(&[7_500, 7_100]), Some(5_025));
        assert_eq!(after(&[9_000, 6_900]), None);
        assert_eq!(MemoryCeiling::default().update(0, 9_000, 0, 5_000), None);
    }

    #[test]
    fn only_new_peaks_lower_the_ceiling_below_the_alarm() {
        assert_eq!(after(&[8_200; 100]), Some(5_000));
        assert_eq!(after(&[8_200, 8_300]), Some(4_464));
        assert_eq!(after(&[8_200, 8_300, 8_000, 8_300, 8_000, 8_300]), Some(4_464));
    }

    #[test]
    fn ceiling_falls_for_as_long_as_the_alarm_lasts() {
        assert_eq!(after(&[8_500; 3]), Some(4_050));
        assert!(after(&[8_500; 60]).unwrap() < 20);
    }

    #[test]
    fn alarm_spares_other_tables_while_caches_can_shrink() {
        use AlarmScope::{AllTables, Caches};
        let scopes = |evictable| [84, 85, 91, 92].map(|used| alarm_scope(used, 100, evictable));
        assert_eq!(scopes(1), [None, Some(Caches), Some(Caches), Some(AllTables)]);
        assert_eq!(scopes(0), [None, Some(AllTables), Some(AllTables), Some(AllTables)]);
        assert_eq!(alarm_scope(99, 0, 0), None);
    }
}
