//! The lag of one shard, from samples of the source's offset. Only the follower's clock is used.

use std::collections::VecDeque;
use std::time::Duration;

/// The maximum number of samples. Beyond it, every second one is dropped.
const SAMPLES_MAX: usize = 4096;

/// The source's offsets that the cluster has not reached, each with the time of its first sample.
#[derive(Default)]
pub(super) struct Lag(VecDeque<(u64, Duration)>);

impl Lag {
    /// Records the source's offset at time `now`. Returns the bytes that are not committed, and the
    /// age of the oldest.
    pub(super) fn sample(&mut self, now: Duration, source: u64, committed: u64) -> (u64, Duration) {
        self.0.retain(|(offset, _)| committed < *offset && *offset <= source);
        if self.0.len() >= SAMPLES_MAX {
            self.0 = self.0.iter().copied().step_by(2).collect();
        }
        if source > self.0.back().map_or(committed, |(offset, _)| *offset) {
            self.0.push_back((source, now));
        }
        let age = self.0.front().map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since));
        (source.saturating_sub(committed), age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_that_of_the_oldest_uncommitted_byte() {
        let mut lag = Lag::default();
        let samples = [(1, 10, 10), (2, 20, 10), (3, 30, 15), (5, 30, 20), (6, 30, 31)];
        let lags = samples.map(|(now, source, committed)| {
            let (bytes, age) = lag.sample(Duration::from_secs(now), source, committed);
            (bytes, age.as_secs())
        });
        assert_eq!(lags, [(0, 0), (10, 0), (15, 1), (10, 2), (0, 0)]);
    }
}
