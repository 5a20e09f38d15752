//! The four bytes in which an item (a key with its value) records when and how often it was
//! accessed.
//!
//! ```text
//! | 31     | 30..24 | 23..0                                         |
//! | is new | hits   | time of the last access, in seconds, mod 2^24 |
//! ```
//!
//! `is new` makes the eviction scan skip the item once. Reads update these bytes, so they differ
//! between replicas and must not affect the result of a logged write. Only tables with an eviction
//! policy count hits.

const SECONDS: u32 = (1 << 24) - 1;
const HITS_SHIFT: u32 = 24;
const HITS_MAX: u8 = 127;
const NEW: u32 = 1 << 31;

/// The longest idle time that can be reported: 193 days. The day above it is reserved for an access
/// that appears to be in the future, because a read overtook an operation with an older timestamp.
const IDLE_SECONDS_MAX: u32 = SECONDS - 86_400;

/// The number of hits that are counted exactly. Above it, the counter is logarithmic and decays.
const EXACT_HITS: u8 = 4;
/// The factor by which each step of the logarithmic counter needs more hits than the previous one.
/// It equals the default of Redis's `lfu-log-factor`.
const LOG_FACTOR: u32 = 10;
/// The idle time that lowers the logarithmic counter by one, like Redis's `lfu-decay-time`.
const DECAY_SECONDS: u32 = 60;
/// The value of `OBJECT FREQ` for a key without hits, as in Redis.
const INITIAL_FREQUENCY: u8 = 5;

/// An item's last-access time and hit counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccessStats(pub(crate) u32);

impl AccessStats {
    /// Returns the statistics of an item without hits that was last accessed at `second`, in
    /// seconds since the Unix epoch.
    #[inline]
    pub fn at(second: u32) -> AccessStats {
        AccessStats(second & SECONDS)
    }

    /// Returns the statistics that the options `IDLETIME` and `FREQ` of `RESTORE` describe.
    pub fn restored(second: u32, idle_seconds: u64, frequency: u8) -> AccessStats {
        let idle = idle_seconds.min(IDLE_SECONDS_MAX.into()) as u32;
        AccessStats::at(second.wrapping_sub(idle))
            .with_hits(frequency.saturating_sub(INITIAL_FREQUENCY))
    }

    /// Returns the time of the last access, in seconds since the Unix epoch modulo 2^24.
    #[inline]
    pub fn last_access(self) -> u32 {
        self.0 & SECONDS
    }

    /// Returns the seconds between the last access and `second`.
    #[inline]
    pub fn idle_seconds(self, second: u32) -> u32 {
        let idle = second.wrapping_sub(self.0) & SECONDS;
        if idle > IDLE_SECONDS_MAX { 0 } else { idle }
    }

    /// Returns the value of `OBJECT FREQ` at `second`.
    pub fn frequency(self, second: u32) -> u8 {
        INITIAL_FREQUENCY + self.decayed_hits(second)
    }

    /// Returns the hit counter.
    #[inline]
    pub(crate) fn hits(self) -> u8 {
        (self.0 >> HITS_SHIFT) as u8 & HITS_MAX
    }

    fn decayed_hits(self, second: u32) -> u8 {
        let decay = (self.idle_seconds(second) / DECAY_SECONDS).min(HITS_MAX.into()) as u8;
        self.hits().saturating_sub(decay).max(self.hits().min(EXACT_HITS))
    }

    /// Returns these statistics with another hit counter.
    #[inline]
    pub(crate) fn with_hits(self, hits: u8) -> AccessStats {
        AccessStats(self.0 & (NEW | SECONDS) | u32::from(hits.min(HITS_MAX)) << HITS_SHIFT)
    }

    /// Returns whether the eviction sweep has yet to pass the item for the first time.
    #[inline]
    pub(crate) fn is_new(self) -> bool {
        self.0 & NEW != 0
    }

    /// Returns these statistics with another result of [`AccessStats::is_new`].
    #[inline]
    pub(crate) fn with_new(self, is_new: bool) -> AccessStats {
        AccessStats(if is_new { self.0 | NEW } else { self.0 & !NEW })
    }

    /// Returns the statistics after a hit at `second`. `random` must be uniformly distributed.
    pub(crate) fn after_hit(self, second: u32, random: u32) -> AccessStats {
        let hits = self.decayed_hits(second);
        let odds = u32::from((hits + 1).saturating_sub(EXACT_HITS)) * LOG_FACTOR;
        let counts = u64::from(random) * u64::from(odds) <= u64::from(u32::MAX);
        AccessStats::at(second).with_new(self.is_new()).with_hits(hits + u8::from(counts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_hits(hits: u32) -> AccessStats {
        (1..=hits).fold(AccessStats::at(0), |stats, hit| {
            stats.after_hit(0, hit.wrapping_mul(0x9e37_79b9))
        })
    }

    #[test]
    fn frequency_is_exact_at_first_and_then_logarithmic() {
        let frequencies = [0, 1, 4].map(|hits| after_hits(hits).frequency(0));
        assert_eq!(frequencies, [5, 6, 9]);
        assert!((15..35).contains(&after_hits(1_000).frequency(0)));
        assert_eq!(after_hits(1_000_000).frequency(0), 132);
    }

    #[test]
    fn only_the_logarithmic_part_decays() {
        let stats = AccessStats::restored(1_000, 0, 20);
        assert_eq!([1_059, 1_060, 100_000].map(|second| stats.frequency(second)), [20, 19, 9]);
    }

    #[test]
    fn idle_time_survives_the_wrap_and_is_never_negative() {
        assert_eq!(AccessStats::at(SECONDS - 1).idle_seconds(SECONDS + 4), 5);
        assert_eq!(AccessStats::at(1_001).idle_seconds(1_000), 0);
        assert_eq!(AccessStats::restored(7, u64::MAX, 0).idle_seconds(7), IDLE_SECONDS_MAX);
    }
}
