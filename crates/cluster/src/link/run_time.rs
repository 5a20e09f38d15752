//! The clock for the timeouts of a link to another node. It counts the time for which this process
//! has run.
//!
//! A process that was paused has sent no pings, and must not blame its peer for the missing pongs.
//! A gap between two timer ticks is therefore capped at one ping interval, or 50 ms if that is
//! longer.

use super::TICK_MS;

/// A gap of at least this many ms between two ticks means that this process was paused. The peer's
/// timeouts then restart.
pub(super) const STOPPED_MS: u64 = 8 * TICK_MS;

/// The run time of this process. All times are in ms.
#[derive(Debug)]
pub(super) struct RunTime {
    /// The longest gap between two ticks that counts in full.
    gap_max_ms: u64,
    /// The two clock readings of the last tick. See [`RunTime::tick`].
    ticked_ms: Option<u64>,
    ticked_mono_ms: Option<u64>,
    ran_ms: u64,
}

impl RunTime {
    pub(super) fn new(ping_interval_ms: u64) -> RunTime {
        let gap_max_ms = ping_interval_ms.max(2 * TICK_MS);
        RunTime { gap_max_ms, ticked_ms: None, ticked_mono_ms: None, ran_ms: 0 }
    }

    /// Advances the run time by the monotonic clock. Returns whether the process was paused since
    /// the last tick, according to `now_ms`, which also counts the time of a suspended machine.
    pub(super) fn tick(&mut self, now_ms: u64, mono_ms: u64) -> bool {
        let gap = |last_ms: Option<u64>, ms: u64| ms.saturating_sub(last_ms.unwrap_or(ms));
        self.ran_ms += gap(self.ticked_mono_ms.replace(mono_ms), mono_ms).min(self.gap_max_ms);
        gap(self.ticked_ms.replace(now_ms), now_ms) >= STOPPED_MS
    }

    /// Returns the run time at `now_ms`, which is at or after the last tick.
    #[inline]
    pub(super) fn at(&self, now_ms: u64) -> u64 {
        let since_tick = self.ticked_ms.map_or(0, |ticked_ms| now_ms.saturating_sub(ticked_ms));
        self.ran_ms + since_tick.min(self.gap_max_ms)
    }
}
