//! The recent rate and time of each command, derived from a node's cumulative counters.

use super::CommandLoad;
use std::collections::{BTreeMap, VecDeque};

/// The number of samples that are kept. With one per second, they span five seconds.
const SAMPLES_MAX: usize = 6;

/// The counters of one command since they were last reset.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandTotals {
    /// The number of calls.
    pub calls: u64,
    /// The total duration of the calls, in nanoseconds.
    pub nanos: u64,
    /// The number of calls that were rejected or returned an error.
    pub errors: u64,
}

/// The latest samples of a node's counters, each with its time in ms.
#[derive(Debug, Default)]
pub struct CommandRates(VecDeque<(u64, BTreeMap<String, CommandTotals>)>);

impl CommandRates {
    /// Adds a sample of all commands' counters.
    pub fn record(&mut self, now: u64, totals: BTreeMap<String, CommandTotals>) {
        let has_fallen = |(name, old): (&String, &CommandTotals)| {
            totals.get(name).is_none_or(|new| new.calls < old.calls)
        };
        // After `CONFIG RESETSTAT`, the earlier samples are not comparable.
        if self.0.back().is_some_and(|(_, last)| last.iter().any(has_fallen)) {
            self.0.clear();
        }
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, totals));
    }

    /// Returns the load of each command between the oldest and the newest sample.
    pub fn report(&self) -> Vec<CommandLoad> {
        let Some(((begun, first), (ended, last))) = self.0.front().zip(self.0.back()) else {
            return Vec::new();
        };
        let elapsed_ms = ended.saturating_sub(*begun).max(1) as f64;
        let rate = |new: u64, old: u64| (new.saturating_sub(old) as f64 * 1e6 / elapsed_ms) as u64;
        let load = |(name, new): (&String, &CommandTotals)| {
            let old = first.get(name).copied().unwrap_or_default();
            CommandLoad {
                name: name.clone(),
                total: new.calls,
                calls: rate(new.calls, old.calls),
                nanos: rate(new.nanos, old.nanos),
                errors: rate(new.errors, old.errors),
            }
        };
        last.iter().map(load).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_the_last_five_seconds_and_survives_a_reset() {
        let mut rates = CommandRates::default();
        let mut record = |second: u64, calls| {
            let totals = CommandTotals { calls, ..CommandTotals::default() };
            rates.record(second * 1000, BTreeMap::from([("get".into(), totals)]));
            rates.report()[0].calls / 1000
        };
        let calls = [0, 1000, 1010, 1020, 1030, 1040, 1050, 5, 25];
        let found: Vec<u64> =
            (0..).zip(calls).map(|(second, calls)| record(second, calls)).collect();
        assert_eq!(found, [0, 1000, 505, 340, 257, 208, 10, 0, 20]);
    }
}
