//! Simulated node clocks with offsets, drift, jumps and pauses.

use super::schedule::Rng;
use quorate_base::ids::{Millis, Now};

/// A node's wall clock and monotonic clock, both of which may be wrong.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    /// The offset of the wall clock from real time, in ms.
    pub(super) ahead: i64,
    /// The initial value of the monotonic clock.
    begins: u64,
    /// The total time for which the monotonic clock was frozen with its virtual machine, in ms.
    pub(super) frozen_ms: u64,
    /// The drift of both clocks, in parts per thousand.
    fast: i64,
}

/// The approximate initial value of the wall clocks, as Unix time in ms.
const EPOCH: i64 = 1_700_000_000_000;

impl Clock {
    pub(super) fn random(rng: &mut Rng) -> Clock {
        let ahead = [0, 40, 30_000, 3_600_000][rng.roll(4)] - rng.roll(60_000) as i64;
        Clock {
            ahead,
            begins: rng.roll(1 << 40) as u64,
            fast: rng.roll(21) as i64 - 10,
            frozen_ms: 0,
        }
    }

    /// Returns the clock readings after `passed` ms of real time.
    pub(super) fn at(self, passed: u64) -> Now {
        let fast = |passed: u64| passed as i64 * (1_000 + self.fast) / 1_000;
        let wall = EPOCH + fast(passed) + self.ahead;
        let mono = self.begins + fast(passed.saturating_sub(self.frozen_ms)) as u64;
        Now { wall: Millis(wall as u64), mono }
    }

    /// Makes the wall clock jump to a random offset of up to a second, a minute or a year.
    pub(super) fn jump(&mut self, rng: &mut Rng) {
        let most = [1_000, 60_000, 31_536_000_000][rng.roll(3)];
        self.ahead = rng.roll(2 * most) as i64 - most as i64;
    }
}
