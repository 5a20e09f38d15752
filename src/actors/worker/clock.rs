//! The time as a worker thread sees it, without a clock read per command.

use quorate_base::ids::{Millis, Now};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

/// How often unanswered requests are retried and overdue operations time out. Also the maximum age
/// of [`WorkerClock::now`].
pub const TICK: Duration = Duration::from_millis(100);

/// A worker thread's cached time, and its source of wall-clock time in microseconds.
#[derive(Debug)]
pub struct WorkerClock {
    now: Cell<Millis>,
    /// An instant and the corresponding microseconds since the Unix epoch, from which `micros`
    /// extrapolates the wall-clock time.
    anchor: Cell<(Instant, u64)>,
}

impl WorkerClock {
    pub(super) fn new(wall: Millis, steady: Millis) -> WorkerClock {
        let anchor = Cell::new((Instant::now(), wall.0.saturating_mul(1000)));
        WorkerClock { now: Cell::new(steady), anchor }
    }

    /// Returns the cached value of [`super::WorkerSetup::steady`], which is at most one tick old.
    #[inline]
    pub fn now(&self) -> Millis {
        self.now.get()
    }

    /// Updates the cached time.
    #[inline]
    pub fn set_now(&self, now: Millis) {
        self.now.set(now);
    }

    /// Returns the wall-clock time at `moment`, in microseconds. The node's clock has millisecond
    /// resolution, so the value is extrapolated from the last anchor.
    pub fn micros(&self, moment: Instant) -> u64 {
        let (anchor, micros) = self.anchor.get();
        micros.saturating_add(moment.saturating_duration_since(anchor).as_micros() as u64)
    }

    /// Resets the anchor if the extrapolated time differs from the wall clock, which may have been
    /// set.
    pub(super) fn sync_anchor(&self, clock: fn() -> Now) {
        let (moment, now) = (Instant::now(), clock().wall);
        // If the thread was preempted between the two readings, their difference means nothing.
        let is_simultaneous = moment.elapsed() < Duration::from_millis(1);
        if is_simultaneous && (self.micros(moment) / 1000).abs_diff(now.0) > 1 {
            self.anchor.set((moment, now.0.saturating_mul(1000)));
        }
    }
}
