//! A node's clocks, as a function of the true time that only a simulator knows.

use quorate_base::ids::{Millis, Now};

/// A simulated time or duration, in microseconds.
pub type Micros = u64;

/// One millisecond.
pub const MS: Micros = 1_000;

/// The reading of a correct wall clock at the true time 0, as Unix time in ms.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// A wall clock and a monotonic clock, both of which may be wrong. The default ones are correct.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The offset of the wall clock, in ms. A change of this field is a clock jump.
    pub ahead_ms: i64,
    /// The rate error of the wall clock, in thousandths.
    pub wall_drift: i64,
    /// The rate error of the monotonic clock, in thousandths.
    pub mono_drift: i64,
    /// The reading of the monotonic clock at the true time 0.
    mono_start: Micros,
    /// The start and the end of the latest freeze.
    frozen: (Micros, Micros),
    /// The total duration of the earlier freezes.
    uncounted: Micros,
}

impl Clock {
    /// Creates correct clocks, of which the monotonic one starts at `mono_start`.
    pub fn starting_at(mono_start: Micros) -> Clock {
        Clock { mono_start, ..Clock::default() }
    }

    /// Returns the readings at the true time `now`.
    #[inline]
    pub fn at(&self, now: Micros) -> Now {
        let drifted = |time: Micros, drift: i64| time * (1_000 + drift).cast_unsigned() / 1_000;
        let (from, until) = self.frozen;
        let counted = now - self.uncounted - (now.min(until) - now.min(from));
        let wall = EPOCH_MS + drifted(now, self.wall_drift) / MS;
        Now {
            wall: Millis(wall.saturating_add_signed(self.ahead_ms)),
            mono: (self.mono_start + drifted(counted, self.mono_drift)) / MS,
        }
    }

    /// Stops the monotonic clock between two true times, as the pause of a virtual machine does.
    /// The wall clock keeps running. An earlier freeze ends at `from` at the latest.
    pub fn freeze(&mut self, from: Micros, until: Micros) {
        self.uncounted += from.min(self.frozen.1) - self.frozen.0;
        self.frozen = (from, until);
    }
}

#[test]
fn freezes_stop_only_the_monotonic_clock() {
    let mut clock = Clock { mono_drift: 100, ..Clock::starting_at(5 * MS) };
    let read = |clock: &Clock, ms| (clock.at(ms * MS).wall.0 - EPOCH_MS, clock.at(ms * MS).mono);
    clock.freeze(10 * MS, 50 * MS);
    assert_eq!(read(&clock, 20), (20, 16));
    clock.freeze(20 * MS, 30 * MS);
    assert_eq!([read(&clock, 30), read(&clock, 40)], [(30, 16), (40, 27)]);
}
