//! The partition clock, whose timestamps drive key expiry.
//!
//! The leader assigns a timestamp to every write and every read. The clock is a hybrid logical
//! clock (Kulkarni et al. 2014) with an added bound. Wall clocks can be wrong by an hour or a year,
//! yet a key with `PX 500` must still expire after about half a second. Timestamps therefore
//! advance by measured durations, and the wall clock only steers them:
//!
//! - A leader's timestamps never decrease, and are never below the last one applied from the log.
//! - They advance at the rate of the leader's monotonic clock.
//! - They converge on the leader's wall clock by at most one part in [`SLEW_PART`] of real time.
//!   Setting the wall clock thus changes a time to live by about a tenth at most.
//! - A follower extrapolates from the timestamps that it receives, using its own monotonic clock.
//!   It continues from that estimate if it becomes leader. The estimate lags by the message delay,
//!   so the new leader advances it by up to [`TAKEOVER_STEP_MS`] towards its wall clock.
//! - A process that has seen no leader since it started cannot know how much time has passed since
//!   the last timestamp. If it becomes leader, it queries the other replicas and continues from any
//!   estimate that they have. If none has one, as after a cluster-wide power failure, it trusts its
//!   wall clock once. The time without a leader then counts towards every key's expiry.
//! - A transaction may raise the timestamps to its own, by at most [`RAISE_MAX_MS`]. They then stay
//!   constant until the clock catches up. The clock itself does not move, because partitions would
//!   otherwise push each other ahead by their rounding errors.

use quorate_base::ids::{Millis, Now};
use quorate_base::rules::{Rule, enabled};
use quorate_txn::coordinator::SKEW_MAX_MS;

/// The furthest that a transaction may move timestamps ahead of the clock, in ms: the clock skew
/// plus measurement error.
const RAISE_MAX_MS: u64 = 4 * SKEW_MAX_MS;

/// The slew limit: timestamps run faster or slower than real time by at most one part in this
/// number.
pub(crate) const SLEW_PART: u64 = 10;

/// The window in ms over which the slew limit applies. A single correction is at most a tenth of
/// it.
const WINDOW_MS: u64 = 1_000;

/// The wall clock counts as set if it moves by more than this many ms against the monotonic clock.
const JITTER_MS: u64 = 5;

/// The furthest that a new leader advances its estimate towards the wall clock at once, in ms.
const TAKEOVER_STEP_MS: u64 = WINDOW_MS / SLEW_PART;

/// A timestamp and the monotonic time at which it was current.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    timestamp: Millis,
    mono: u64,
}

impl Anchor {
    /// Extrapolates the timestamp to `mono`. If `slower` is set, the clock is assumed to lose one
    /// part in `slower` against real time.
    #[inline]
    fn at(self, mono: u64, slower: Option<u64>) -> Millis {
        let elapsed = mono.saturating_sub(self.mono);
        let lost = slower.map_or(0, |part| elapsed / part);
        Millis(self.timestamp.0.saturating_add(elapsed - lost))
    }
}

/// The hybrid clock of one partition's local replica. A leader issues timestamps from it, and a
/// follower tracks the leader's.
#[derive(Debug, Default)]
pub(crate) struct HybridClock {
    /// The latest timestamp issued. `read_at` is the time at which the clock was last read.
    latest: Millis,
    read_at: Now,
    /// The partition's clock at `read_at`. It is behind `latest` only after [`HybridClock::raise`].
    clock: Millis,
    /// The point from which the clock is extrapolated. `None` if the time since the latest
    /// timestamp is unknown.
    anchor: Option<Anchor>,
}

impl HybridClock {
    /// Returns the leader's timestamp at `now`. `applied` is the latest timestamp in its log.
    #[inline]
    pub(crate) fn next(&mut self, now: Now, applied: Millis) -> Millis {
        if now != self.read_at || applied > self.latest {
            self.advance(now, applied);
            self.latest = self.latest.max(self.clock);
        }
        self.latest
    }

    #[inline]
    fn advance(&mut self, now: Now, applied: Millis) {
        let offset = |now: Now| now.wall.0.wrapping_sub(now.mono);
        if offset(now).abs_diff(offset(self.read_at)) > JITTER_MS {
            self.restart_window();
        }
        self.read_at = now;
        if applied > self.latest {
            self.clock = applied;
        }
        if !enabled(Rule::TimestampJumpsAreBounded) {
            self.clock = self.clock.max(now.wall);
        }
        let Some(anchor) = self.anchor else {
            self.clock = self.clock.max(now.wall);
            self.anchor = Some(Anchor { timestamp: self.clock, mono: now.mono });
            return;
        };
        let elapsed = now.mono.saturating_sub(anchor.mono);
        let slack = elapsed.min(WINDOW_MS) / SLEW_PART;
        let steady = match enabled(Rule::ClockRateIsBounded) {
            true => anchor.at(now.mono, None),
            false => anchor.timestamp,
        };
        let most = Millis(steady.0.saturating_add(slack));
        let least = Millis(steady.0.saturating_sub(slack));
        self.clock = self.clock.max(now.wall.max(least).min(most));
        if elapsed >= WINDOW_MS || self.clock > most {
            self.anchor = Some(Anchor { timestamp: self.clock, mono: now.mono });
        }
    }

    /// Starts a new window at the previous reading, because the wall clock has been set since then.
    /// A clock that has gained 90 ms in this window could otherwise lose 190 ms at once.
    #[cold]
    fn restart_window(&mut self) {
        let mono = self.read_at.mono;
        if self.anchor.is_some_and(|anchor| anchor.mono < mono) {
            self.anchor = Some(Anchor { timestamp: self.clock, mono });
        }
    }

    /// Raises the issued timestamps to a transaction's timestamp. Returns the timestamp to use,
    /// which is lower only if the requested one is more than [`RAISE_MAX_MS`] ahead. Call
    /// [`HybridClock::next`] first.
    pub(crate) fn raise(&mut self, timestamp: Millis) -> Millis {
        let limit = Millis(self.clock.0.saturating_add(RAISE_MAX_MS));
        self.latest = self.latest.max(timestamp.min(limit));
        timestamp.min(self.latest)
    }

    /// Advances the clock so that all future timestamps are greater than `timestamp`.
    pub(crate) fn advance_past(&mut self, timestamp: Millis) {
        self.clock = self.clock.max(Millis(timestamp.0.saturating_add(1)));
        self.latest = self.latest.max(self.clock);
    }

    /// Updates a follower's clock after it learned of `timestamp` at `mono`. The timestamp may be
    /// old, so the clock advances from its previous anchor by at least the slowest permitted rate.
    pub(crate) fn follow(&mut self, timestamp: Millis, mono: u64) {
        let least = self.anchor.map(|anchor| anchor.at(mono, Some(SLEW_PART)));
        self.anchor = Some(Anchor { timestamp: timestamp.max(least.unwrap_or_default()), mono });
    }

    /// Makes up for the message delay in the estimate of a replica that has become leader.
    pub(crate) fn take_over(&mut self, now: Now) {
        let Some(anchor) = &mut self.anchor else { return };
        let estimate = anchor.at(now.mono, None);
        if now.wall > estimate {
            // The new anchor starts a new window, so that the step replaces the slew.
            let timestamp = now.wall.min(Millis(estimate.0 + TAKEOVER_STEP_MS));
            *anchor = Anchor { timestamp, mono: now.mono };
        }
    }

    /// Returns a timestamp and the monotonic time at which it was current, or `None` if the time
    /// since the latest timestamp is unknown. Replicas report this reading so that a new leader can
    /// continue the clock.
    pub(crate) fn known(&self) -> Option<(Millis, u64)> {
        self.anchor.map(|anchor| (anchor.timestamp, anchor.mono))
    }

    /// Returns how many ms this process's first timestamp will jump past the recovered one, if that
    /// jump relies only on the wall clock.
    pub(crate) fn initial_jump(&self, now: Now, applied: Millis) -> Option<u64> {
        let leaps = self.anchor.is_none() && now.wall > applied && applied > Millis(0);
        leaps.then(|| now.wall.0 - applied.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::rules::broken;

    const YEAR: u64 = 365 * 24 * 3_600_000;
    const START: u64 = 1_700_000_000_000;

    fn at(wall: u64, mono: u64) -> Now {
        Now { wall: Millis(wall), mono }
    }

    /// Runs a leader's clock for `ms` of real time, with its wall clock offset by `ahead` after the
    /// first reading. Returns how many ms the timestamps advanced.
    fn advanced(timestamps: &mut HybridClock, ms: u64, ahead: i64) -> u64 {
        let first = timestamps.next(at(START, 7), Millis(0));
        let mut last = first;
        for passed in 1..=ms {
            let wall = (START + passed).saturating_add_signed(ahead);
            let timestamp = timestamps.next(at(wall, 7 + passed), Millis(0));
            assert!(timestamp >= last);
            last = timestamp;
        }
        last.0 - first.0
    }

    #[test]
    fn timestamps_match_a_correct_wall_clock() {
        let mut timestamps = HybridClock::default();
        assert_eq!(advanced(&mut timestamps, 10_000, 0), 10_000);
        assert_eq!(timestamps.next(at(START + 10_000, 10_007), Millis(0)).0, START + 10_000);
    }

    #[test]
    fn possibly_issued_timestamps_are_skipped() {
        let mut timestamps = HybridClock::default();
        timestamps.advance_past(Millis(START + 5_000));
        let behind = at(START - YEAR, 0);
        assert_eq!(timestamps.next(behind, Millis(START)), Millis(START + 5_001));
    }

    #[test]
    #[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
    fn wall_clock_jump_changes_the_rate_by_a_tenth() {
        for ahead in [30_000, YEAR as i64] {
            let fast = advanced(&mut HybridClock::default(), 10_000, ahead);
            assert!((10_900..=11_100).contains(&fast), "{fast}");
            let slow = advanced(&mut HybridClock::default(), 10_000, -ahead);
            assert!((8_900..=9_100).contains(&slow), "{slow}");
        }
        let jumps = broken(Rule::TimestampJumpsAreBounded, || {
            advanced(&mut HybridClock::default(), 10_000, YEAR as i64)
        });
        assert!(jumps > YEAR);
    }

    #[test]
    fn wall_clock_that_jumps_both_ways_changes_the_rate_by_a_tenth() {
        for ahead in [30_000, -30_000] {
            let mut timestamps = HybridClock::default();
            let before = START + advanced(&mut timestamps, 900, ahead);
            let wall = (START + 1_400).saturating_add_signed(-ahead);
            let passed = timestamps.next(at(wall, 1_407), Millis(0)).0 - before;
            assert_eq!(passed, if ahead > 0 { 450 } else { 550 });
        }
    }

    #[test]
    fn transactions_raise_timestamps_without_speeding_up_the_clock() {
        let (mut timestamps, mut applied) = (HybridClock::default(), Millis(0));
        for passed in 0..5_000 {
            let timestamp = timestamps.next(at(START + passed, passed), applied);
            applied = timestamps.raise(Millis(timestamp.0 + 2));
            assert!(applied.0 <= START + passed + RAISE_MAX_MS);
        }
        assert_eq!(timestamps.next(at(START + 5_000, 5_000), applied), applied);
        assert_eq!(timestamps.next(at(START + 5_300, 5_300), applied).0, START + 5_300);
        assert_eq!(timestamps.raise(Millis(START)), Millis(START));
    }

    #[test]
    fn timestamps_converge_on_the_wall_clock() {
        for ahead in [3_000, -3_000] {
            let mut timestamps = HybridClock::default();
            advanced(&mut timestamps, 40_000, ahead);
            let wall = (START + 40_000).saturating_add_signed(ahead);
            assert_eq!(timestamps.next(at(wall, 40_007), Millis(0)).0, wall);
        }
    }

    /// The previous leader was 30 s ahead. Its timestamps remain valid, and the clock continues
    /// from them.
    #[test]
    #[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
    fn clock_keeps_running_after_a_fast_previous_leader() {
        let after = || {
            let (mut timestamps, fast) = (HybridClock::default(), START + 30_000);
            for tick in 0..50 {
                timestamps.follow(Millis(fast + tick * 10), 1_000 + tick * 10);
            }
            // After a second without contact, this node becomes leader.
            let first = timestamps.next(at(START + 1_500, 2_490), Millis(fast + 490));
            let later = timestamps.next(at(START + 2_000, 2_990), Millis(fast + 490));
            (first.0 - fast, later.0 - first.0)
        };
        let (first, later) = after();
        assert!((1_390..=1_490).contains(&first), "{first}");
        assert!((449..=500).contains(&later), "{later}");
        // With the rule broken, the clock would issue the same timestamp for half a minute.
        assert_eq!(broken(Rule::ClockRateIsBounded, after).1, 0);
    }

    #[test]
    fn new_leader_makes_up_for_a_short_message_delay() {
        let first_timestamp = |ahead: u64| {
            let (mut timestamps, now) = (HybridClock::default(), at(START + ahead, 2_000));
            timestamps.follow(Millis(START - 1_000), 1_000);
            timestamps.take_over(now);
            timestamps.next(now, Millis(START - 1_000)).0 - START
        };
        assert_eq!([0, 80, YEAR].map(first_timestamp), [0, 80, TAKEOVER_STEP_MS]);
    }

    #[test]
    fn idle_time_counts_and_a_wrong_wall_clock_does_not() {
        let mut timestamps = HybridClock::default();
        timestamps.follow(Millis(START), 1_000);
        let hour = 3_600_000;
        let timestamp = timestamps.next(at(START + YEAR, 1_000 + hour), Millis(START));
        assert!(timestamp.0.abs_diff(START + hour) <= WINDOW_MS / SLEW_PART);
    }

    /// After all nodes were down, only the wall clock can measure the downtime.
    #[test]
    fn process_that_has_seen_no_leader_trusts_its_wall_clock() {
        let mut timestamps = HybridClock::default();
        assert_eq!(timestamps.initial_jump(at(START + YEAR, 5), Millis(START)), Some(YEAR));
        assert_eq!(timestamps.next(at(START + YEAR, 5), Millis(START)).0, START + YEAR);
        assert_eq!(timestamps.initial_jump(at(START + YEAR, 5), Millis(START)), None);
        // A process whose wall clock is behind continues from the last timestamp.
        let mut timestamps = HybridClock::default();
        assert_eq!(timestamps.next(at(START - 60_000, 5), Millis(START)).0, START);
        let later = timestamps.next(at(START - 59_000, 1_005), Millis(START)).0;
        assert_eq!(later, START + 900);
    }

    /// Old entries that a follower applies while catching up do not set its clock back.
    #[test]
    fn old_entries_do_not_rewind_the_clock() {
        let mut timestamps = HybridClock::default();
        timestamps.follow(Millis(START), 1_000);
        timestamps.follow(Millis(START + 1), 2_000);
        let timestamp = timestamps.next(at(START, 2_000), Millis(START + 1));
        assert_eq!(timestamp.0, START + 900);
    }
}
