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
    /// The number of error replies.
    pub errors: u64,
    /// The message of the first error reply.
    pub first_error: Option<String>,
    /// The latencies, one sample per batch, from sending the batch to its last reply.
    latency: Histogram<u64>,
}

impl Default for LoadStats {
    fn default() -> Self {
        let Ok(latency) = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3) else {
            unreachable!("the bounds are constants that the histogram accepts")
        };
        Self { kinds: ByKind::default(), errors: 0, first_error: None, latency }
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

    /// Adds to the error count. Keeps `text` if it is the first error message.
    pub fn record_errors(&mut self, errors: u32, text: Option<String>) {
        self.errors += u64::from(errors);
        self.first_error = self.first_error.take().or(text);
    }

    /// Merges `other` into these statistics.
    pub fn add(&mut self, other: &Self) {
        for (sum, more) in self.kinds.iter_mut().zip(other.kinds) {
            *sum += more;
        }
        self.errors += other.errors;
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
        first.record([1, 2, 0, 0, 0], Duration::from_micros(100));
        let mut second = LoadStats::default();
        second.record([0, 0, 4, 0, 0], Duration::from_micros(900));
        second.record_errors(3, Some("ERR no".to_owned()));
        second.record_errors(1, Some("ERR later".to_owned()));
        first.add(&second);
        assert_eq!(first.operations(), 7);
        assert_eq!(first.of(Kind::MultiPut), 4);
        assert_eq!((first.errors, first.first_error.as_deref()), (4, Some("ERR no")));
        assert_eq!((first.latency_micros(0.5), first.latency_micros(1.0)), (100, 900));
    }

    #[test]
    fn empty_and_extreme_latencies_are_reported() {
        let mut stats = LoadStats::default();
        assert_eq!(stats.latency_micros(0.99), 0);
        stats.record([1, 0, 0, 0, 0], Duration::from_secs(36_000));
        assert!(stats.latency_micros(1.0) >= LATENCY_MICROS_MAX);
    }
}
