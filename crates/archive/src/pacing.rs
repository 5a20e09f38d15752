//! Schedules the archiver's cuts. A *cut* locks the archived, strongly consistent partitions to
//! read their log positions at one instant. A *round* is one pass of the archiver's loop.
//!
//! Writes queue behind a cut that waits for locks, so its timeout is short, and grows only if cuts
//! are slow or fail. After a failure, the archiver pauses for ten times the timeout. If a script
//! holds a lock, the archiver waits 50 ms and pauses 0.5 s, then waits 100 ms and pauses 1 s, up to
//! 800 ms and 8 s. Failed cuts thus block writes for less than a tenth of the time.

use std::time::Duration;
use tokio::time::Instant;

/// The interval between two cuts.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// The shortest and the longest wait for the locks.
const WAIT_MIN: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_millis(800);

/// The schedule of the attempts to lock.
pub(crate) struct CutPacer {
    /// The earliest time of the next attempt.
    due: Instant,
    wait: Duration,
}

impl CutPacer {
    pub(crate) fn new(now: Instant) -> CutPacer {
        CutPacer { due: now, wait: WAIT_MIN }
    }

    /// Returns how long an attempt may wait for its locks, or `None` if it is too early for one.
    pub(crate) fn allowed_wait(&self, now: Instant) -> Option<Duration> {
        (now >= self.due).then_some(self.wait)
    }

    /// Records a cut that has taken `duration`, in the round that began at `round`.
    pub(crate) fn succeeded(&mut self, round: Instant, duration: Duration) {
        self.due = round + INTERVAL.max(duration + INTERVAL * 3 / 4);
        // Durations vary under load, so allow three times the last one, and shrink slowly.
        self.wait = (self.wait * 7 / 8).max(duration * 3).clamp(WAIT_MIN, WAIT_MAX);
    }

    pub(crate) fn failed(&mut self, now: Instant) {
        self.due = now + self.wait * 10;
        self.wait = (self.wait * 2).min(WAIT_MAX);
    }

    /// Returns when the next round starts: `period` after `round`, or earlier if the next attempt
    /// becomes due in between.
    pub(crate) fn next_round(&self, round: Instant, period: Duration) -> Instant {
        if self.due > round { self.due.min(round + period) } else { round + period }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_cut_is_repeated_as_soon_as_its_pause_ends() {
        let start = Instant::now();
        let (mut pacer, mut round, mut attempts) = (CutPacer::new(start), start, Vec::new());
        for _ in 0..5 {
            if let Some(wait) = pacer.allowed_wait(round) {
                attempts.push(((round - start).as_millis(), wait.as_millis()));
                match attempts.len() {
                    ..=2 => pacer.failed(round + wait),
                    _ => pacer.succeeded(round, Duration::from_millis(80)),
                }
            }
            round = pacer.next_round(round, INTERVAL);
        }
        assert_eq!(attempts, [(0, 50), (550, 100), (1650, 200), (2650, 240)]);
    }
}
