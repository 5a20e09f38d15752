//! A fixed arrival rate: the times at which requests become due, and the backlog of due requests.
//!
//! At 1,000 requests per second, request `n` is due after `n` ms, whatever the server does. If no
//! connection is free, the request waits in the backlog, and the wait counts as latency. A full
//! backlog rejects new arrivals, so that the oldest requests still show the length of a stall.

use std::collections::VecDeque;
use std::time::Duration;

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A fixed arrival rate, for all threads together.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// The number of arrivals per second, at least 1.
    pub per_second: u64,
    /// The maximum number of arrivals that wait for a connection.
    pub backlog: u64,
}

/// One thread's share of the arrivals. Times count from the start of the run.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    per_second: u128,
    /// The thread takes every `streams`-th arrival, starting with number `stream`.
    stream: u64,
    streams: u64,
    /// The number of this thread's arrivals that were admitted or rejected.
    arrived: u64,
    backlog: VecDeque<Duration>,
    backlog_max: u64,
}

impl Schedule {
    pub(crate) fn new(rate: Rate, stream: u64, streams: u64) -> Self {
        Self {
            per_second: u128::from(rate.per_second),
            stream,
            streams,
            arrived: 0,
            backlog: VecDeque::new(),
            backlog_max: rate.backlog.div_ceil(streams),
        }
    }

    /// Adds the arrivals before `now` to the backlog. Returns the number that did not fit.
    pub(crate) fn admit(&mut self, now: Duration) -> u64 {
        let due = self.arrivals_before(now).saturating_sub(self.arrived);
        let admitted = due.min(self.backlog_max - self.backlog.len() as u64);
        for arrival in self.arrived..self.arrived + admitted {
            self.backlog.push_back(self.time_of(arrival));
        }
        self.arrived += due;
        due - admitted
    }

    /// Removes the oldest arrival from the backlog, and returns its intended start.
    pub(crate) fn take(&mut self) -> Option<Duration> {
        self.backlog.pop_front()
    }

    /// Empties the backlog, and returns the time for which each arrival has waited.
    pub(crate) fn abandon(&mut self, now: Duration) -> impl Iterator<Item = Duration> {
        self.backlog.drain(..).map(move |due| now.saturating_sub(due))
    }

    /// Returns the time from `now` to the next arrival.
    pub(crate) fn until_next(&self, now: Duration) -> Duration {
        self.time_of(self.arrivals_before(now)).saturating_sub(now)
    }

    fn arrivals_before(&self, now: Duration) -> u64 {
        let all = (now.as_nanos() * self.per_second).div_ceil(NANOS_PER_SECOND) as u64;
        all.saturating_sub(self.stream).div_ceil(self.streams)
    }

    fn time_of(&self, arrival: u64) -> Duration {
        let number = u128::from(arrival * self.streams + self.stream);
        Duration::from_nanos((number * NANOS_PER_SECOND / self.per_second) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn full_backlog_keeps_the_oldest_arrivals() {
        let mut schedule = Schedule::new(Rate { per_second: 100, backlog: 2 }, 0, 1);
        assert_eq!(schedule.admit(45 * MS), 3);
        assert_eq!([schedule.take(), schedule.take()], [Some(Duration::ZERO), Some(10 * MS)]);
        assert_eq!((schedule.take(), schedule.until_next(45 * MS)), (None, 5 * MS));
        assert_eq!(schedule.admit(61 * MS), 0);
        assert_eq!(schedule.take(), Some(50 * MS));
        assert_eq!(schedule.abandon(65 * MS).collect::<Vec<_>>(), [5 * MS]);
    }

    #[test]
    fn threads_share_the_arrivals_exactly() {
        let mut times = Vec::new();
        for stream in 0..3 {
            let mut schedule = Schedule::new(Rate { per_second: 10, backlog: 100 }, stream, 3);
            assert_eq!(schedule.admit(1000 * MS), 0);
            times.extend(schedule.backlog);
        }
        times.sort();
        assert_eq!(times, (0..10).map(|arrival| arrival * 100 * MS).collect::<Vec<_>>());
    }
}
