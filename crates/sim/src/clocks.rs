//! The random errors of the nodes' clocks.

use quorate_testkit::clock::{Clock, MS};
use quorate_testkit::rng::SeededRng;

/// Returns clocks that are up to an hour ahead or a minute behind, and drift by up to 1%.
pub(super) fn random(rng: &mut SeededRng) -> Clock {
    let mut clock = Clock::starting_at(rng.range(0..1 << 40) * MS);
    clock.ahead_ms = rng.pick(&[0, 40, 30_000, 3_600_000]) - rng.below(60_000) as i64;
    clock.mono_drift = rng.below(21) as i64 - 10;
    clock.wall_drift = clock.mono_drift;
    clock
}

/// Makes a wall clock jump to a random offset of up to a second, a minute or a year.
pub(super) fn jump(clock: &mut Clock, rng: &mut SeededRng) {
    let most = rng.pick(&[1_000, 60_000, 31_536_000_000]);
    clock.ahead_ms = rng.range(0..2 * most) as i64 - most as i64;
}
