//! The distribution of a command's durations, for `LATENCY HISTOGRAM` and `INFO latencystats`.
//!
//! Each power of two of nanoseconds is divided into 16 bins of equal width. For example, the bins
//! from 1,024 ns to 2,047 ns are 64 ns wide. A percentile is reported as the upper end of its bin,
//! so it is at most 6.25% too high.

use super::reply::Reply;

/// The base-2 logarithm of the number of bins per power of two.
const PRECISION: u32 = 4;

/// The longest duration that is recorded exactly, about 69 s. Longer ones count as this duration.
const NANOS_MAX: u64 = (1 << 36) - 1;

/// The number of durations in each bin, up to the highest bin in use. It takes at most 4,224 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyHistogram(Vec<u64>);

impl LatencyHistogram {
    /// Records `count` calls that each took `nanos` nanoseconds.
    #[inline]
    pub fn record(&mut self, nanos: u64, count: u64) {
        let nanos = nanos.min(NANOS_MAX);
        let shift = (nanos | 1 << PRECISION).ilog2() - PRECISION;
        let bin = ((shift as usize) << PRECISION) + (nanos >> shift) as usize;
        if bin >= self.0.len() {
            self.0.resize(bin + 1, 0);
        }
        self.0[bin] += count;
    }

    /// Adds the durations of another histogram.
    pub fn add(&mut self, other: &LatencyHistogram) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own += other);
    }

    /// Returns the number of recorded durations.
    pub(super) fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the nanoseconds within which `percent` percent of the calls finished.
    pub(super) fn percentile(&self, percent: f64) -> u64 {
        let rank = (self.count() as f64 * percent / 100.0).round() as u64;
        self.cumulative().find(|(_, calls)| *calls >= rank).map_or(0, |(nanos, _)| nanos)
    }

    /// Writes a command's entry in `LATENCY HISTOGRAM`: the cumulative number of calls at each
    /// power of two, from 1,024 ns upwards. Powers that add no calls are omitted.
    pub(super) fn write(&self, reply: &mut Reply<'_>) {
        let mut steps: Vec<(u64, u64)> = Vec::new();
        for (nanos, calls) in self.cumulative() {
            // Redis rounds each bound up by 1/128, as in 16, 33, 66, 132. Using the same labels
            // lets a dashboard add up the histograms of both.
            let bound = (nanos + 1).next_power_of_two().max(1024);
            let micros = (bound + bound / 128 - 1) / 1000;
            steps.pop_if(|(last, _)| *last == micros);
            steps.push((micros, calls));
        }
        reply.map(2);
        reply.bulk(b"calls");
        reply.int(self.count() as i64);
        reply.bulk(b"histogram_usec");
        reply.map(steps.len());
        for (micros, calls) in steps {
            reply.int(micros as i64);
            reply.int(calls as i64);
        }
    }

    /// Returns the upper end of each non-empty bin in nanoseconds, with the bin's count.
    pub fn bins(&self) -> impl Iterator<Item = (u64, u64)> {
        (0_u64..).zip(&self.0).filter(|(_, count)| **count > 0).map(|(bin, count)| {
            let shift = (bin >> PRECISION).saturating_sub(1);
            (((bin - (shift << PRECISION) + 1) << shift) - 1, *count)
        })
    }

    /// Returns the upper end of each non-empty bin in nanoseconds, with the number of calls that
    /// took at most that long.
    fn cumulative(&self) -> impl Iterator<Item = (u64, u64)> {
        self.bins().scan(0, |calls, (nanos, count)| {
            *calls += count;
            Some((nanos, *calls))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(durations: &[(u64, u64)]) -> LatencyHistogram {
        let mut histogram = LatencyHistogram::default();
        durations.iter().for_each(|(nanos, count)| histogram.record(*nanos, *count));
        histogram
    }

    #[test]
    fn duration_is_overestimated_by_at_most_a_sixteenth() {
        let powers = (7..36).flat_map(|bit| [(1 << bit) - 1, 1 << bit, 3 << (bit - 1)]);
        for nanos in (0..100).chain(powers) {
            let reported = histogram(&[(nanos, 1)]).percentile(50.0);
            assert!((nanos..=nanos + nanos / 16).contains(&reported), "{nanos} as {reported}");
        }
        assert_eq!(histogram(&[(u64::MAX, 1)]).percentile(100.0), NANOS_MAX);
    }

    #[test]
    fn percentiles_cover_all_merged_histograms() {
        let mut all = histogram(&[(1023, 990)]);
        all.add(&histogram(&[(4095, 9), (65_535, 1)]));
        let percentiles = [0.0, 99.0, 99.9, 100.0].map(|percent| all.percentile(percent));
        assert_eq!(percentiles, [1023, 1023, 4095, 65_535]);
    }

    #[test]
    fn reply_has_cumulative_counts_under_redis_bounds() {
        let mut out = Vec::new();
        let durations = [(5, 1), (1000, 2), (1024, 1), (20_000, 3), (30_000, 1)];
        histogram(&durations).write(&mut Reply::new(&mut out, true));
        assert_eq!(
            String::from_utf8(out).unwrap().replace("\r\n", " "),
            "%2 $5 calls :8 $14 histogram_usec %3 :1 :3 :2 :4 :33 :8 "
        );
    }
}
