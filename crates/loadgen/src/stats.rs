//! Load test statistics: replies by request kind, errors and latencies.

use std::time::Duration;

use hdrhistogram::Histogram;

use super::requests::{ByKind, Kind};

/// The highest recordable latency, in microseconds. Slower replies are recorded as this value.
const LATENCY_MICROS_MAX: u64 = 60_000_000;

/// The statistics for one time interval.
#[derive(Clone, Debug)]
pub struct LoadStats {
    /// The number of completed requests of each kind, including failed requests.
    pub kinds: ByKind<u64>,
    /// The number of requests that got an error reply, and of reads that got no reply.
    pub errors: u64,
    /// The number of writes that may have been applied: those that got `-UNKNOWN` or no reply.
    pub unknown: u64,
    /// The number of requests that were due at a fixed rate, but were never sent.
    pub unsent: u64,
    /// The number of a preset's operations that found their key missing.
    pub misses: u64,
    /// The number of times that a transfer was retried because an account had changed.
    pub conflicts: u64,
    /// The number of connections that broke or timed out.
    pub disconnects: u64,
    /// The description of the first error or unknown outcome.
    pub first_error: Option<String>,
    /// The latencies, one sample per batch, from its intended start to its last reply or failure.
    latency: Histogram<u64>,
}

impl Default for LoadStats {
    fn default() -> Self {
        let Ok(latency) = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3) else {
            unreachable!("the bounds are constants that the histogram accepts")
        };
        Self {
            kinds: ByKind::default(),
            errors: 0,
            unknown: 0,
            unsent: 0,
            misses: 0,
            conflicts: 0,
            disconnects: 0,
            first_error: None,
            latency,
        }
    }
}

impl LoadStats {
    /// Records one completed batch.
    pub fn record(&mut self, kinds: ByKind<u32>, latency: Duration) {
        for (sum, more) in self.kinds.iter_mut().zip(kinds) {
            *sum += u64::from(more);
        }
        self.latency.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    }

    /// Records a request that was still waiting for a connection at the end. Its wait counts as
    /// latency, because otherwise a server that never recovers would look fast.
    pub fn record_abandoned(&mut self, wait: Duration) {
        self.unsent += 1;
        self.record(ByKind::default(), wait);
    }

    /// Marks recorded requests as failed. Keeps `text` if it describes the first failure.
    pub fn record_failures(&mut self, errors: u32, unknown: u32, text: Option<String>) {
        self.errors += u64::from(errors);
        self.unknown += u64::from(unknown);
        self.first_error = self.first_error.take().or(text);
    }

    /// Merges `other` into these statistics.
    pub fn add(&mut self, other: &Self) {
        for (sum, more) in self.kinds.iter_mut().zip(other.kinds) {
            *sum += more;
        }
        self.errors += other.errors;
        self.unknown += other.unknown;
        self.unsent += other.unsent;
        self.misses += other.misses;
        self.conflicts += other.conflicts;
        self.disconnects += other.disconnects;
        if self.first_error.is_none() {
            self.first_error.clone_from(&other.first_error);
        }
        let added = self.latency.add(&other.latency);
        assert!(added.is_ok(), "all histograms have the same bounds");
    }

    /// Returns the number of completed requests.
    pub fn operations(&self) -> u64 {
        self.kinds.iter().sum()
    }

    /// Returns the number of requests that succeeded.
    pub fn succeeded(&self) -> u64 {
        self.operations() - self.errors - self.unknown
    }

    /// Returns the number of completed requests of one kind.
    pub fn of(&self, kind: Kind) -> u64 {
        self.kinds[kind as usize]
    }

    /// Returns the batch latency, in microseconds, at the quantile `quantile` (0 to 1). Returns 0
    /// if there are no samples.
    pub fn latency_micros(&self, quantile: f64) -> u64 {
        if self.latency.is_empty() {
            return 0;
        }
        self.latency.value_at_quantile(quantile)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_up() {
        let mut first = LoadStats::default();
        first.record(Kind::Get.times(3), Duration::from_micros(100));
        let mut second = LoadStats::default();
        second.record(Kind::MultiPut.times(4), Duration::from_micros(900));
        second.record_failures(3, 0, Some("ERR no".to_owned()));
        second.record_failures(0, 1, Some("ERR later".to_owned()));
        first.add(&second);
        assert_eq!(first.operations(), 7);
        assert_eq!(first.of(Kind::MultiPut), 4);
        assert_eq!((first.errors, first.first_error.as_deref()), (3, Some("ERR no")));
        assert_eq!((first.unknown, first.succeeded()), (1, 3));
        assert_eq!((first.latency_micros(0.5), first.latency_micros(1.0)), (100, 900));
    }

    #[test]
    fn empty_and_extreme_latencies_are_reported() {
        let mut stats = LoadStats::default();
        assert_eq!(stats.latency_micros(0.99), 0);
        stats.record(Kind::Get.times(1), Duration::from_secs(36_000));
        assert!(stats.latency_micros(1.0) >= LATENCY_MICROS_MAX);
    }
}
