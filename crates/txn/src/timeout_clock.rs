//! The clock that measures the timeouts of transactions.
//!
//! Waits for locks and votes time out, because the other node may have failed. A node that is
//! running one long command has not failed, so [`TimeoutClock`] pauses while any node reports that
//! it is busy.

/// The maximum advance of the clock per reading, in ms. Callers read the clock several times in
/// this period, so a larger gap means that the caller itself was busy or its process was paused.
const STEP_MAX_MS: u64 = 250;

/// How long a node counts as busy after its last busy report, in ms.
const BUSY_MS: u64 = 250;

/// A millisecond clock that runs only while no node is known to be busy.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeoutClock {
    waited_ms: u64,
    seen_ms: u64,
    busy_until_ms: u64,
}

impl TimeoutClock {
    /// Advances the clock and returns its value in ms. `now_ms` is monotonic time.
    pub fn advance(&mut self, now_ms: u64) -> u64 {
        let since = self.seen_ms.max(self.busy_until_ms.min(now_ms));
        self.waited_ms += now_ms.saturating_sub(since).min(STEP_MAX_MS);
        self.seen_ms = self.seen_ms.max(now_ms);
        self.waited_ms
    }

    /// Records a busy report from a node, which pauses the clock for 250 ms.
    pub fn on_busy(&mut self, now_ms: u64) {
        self.advance(now_ms);
        self.busy_until_ms = now_ms + BUSY_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_pauses_while_a_node_is_busy() {
        let mut clock = TimeoutClock::default();
        clock.advance(1_000_000);
        let begun = clock.advance(1_000_000);
        let at = |clock: &mut TimeoutClock, ms| clock.advance(1_000_000 + ms) - begun;
        assert_eq!(at(&mut clock, 100), 100);
        assert_eq!(at(&mut clock, 200), 200);
        for ms in (200..5_000).step_by(50) {
            clock.on_busy(1_000_000 + ms);
            assert_eq!(at(&mut clock, ms), 200);
        }
        assert_eq!(at(&mut clock, 4_950 + BUSY_MS), 200);
        assert_eq!(at(&mut clock, 5_000 + BUSY_MS), 250);
        // A long gap between readings counts as one step.
        assert_eq!(at(&mut clock, 90_000), 250 + STEP_MAX_MS);
    }
}
