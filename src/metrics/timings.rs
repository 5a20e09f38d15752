//! The durations that a node measures: commands, commits, WAL syncs, lock waits and peer pings.
//!
//! Each actor records into its own [`Histogram`], without atomics, and the Metrics actor adds up
//! the copies. Nothing here is reset while the process runs, and `latency-tracking` has no effect.

use quorate_base::ids::NodeId;
use quorate_commands::histogram::LatencyHistogram;
use std::collections::BTreeMap;
use std::time::Duration;

/// A distribution of durations with a resolution of 6.25%, and their exact sum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    bins: LatencyHistogram,
    /// The sum in ns. A million commands per second at 1 ms would overflow 64 bits in 213 days.
    nanos: u128,
}

impl Histogram {
    /// Records `count` events that each took `took`.
    #[inline]
    pub fn record(&mut self, took: Duration, count: u64) {
        let nanos = took.as_nanos() as u64;
        self.bins.record(nanos, count);
        self.nanos += u128::from(nanos) * u128::from(count);
    }

    /// Adds the events of another histogram.
    pub fn add(&mut self, other: &Histogram) {
        self.bins.add(&other.bins);
        self.nanos += other.nanos;
    }

    /// Returns the number of events.
    pub fn count(&self) -> u64 {
        self.bins().map(|(_, count)| count).sum()
    }

    /// Returns the total duration of the events.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos_u128(self.nanos)
    }

    /// Returns the upper end of each non-empty bin in ns, with its count, in ascending order.
    pub fn bins(&self) -> impl Iterator<Item = (u64, u64)> {
        self.bins.bins()
    }
}

/// A group of commands that take the same path through the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandClass {
    /// A read in one partition.
    Read,
    /// A command that may write, in one partition.
    Write,
    /// `EXEC`, or a command that spans partitions.
    Transaction,
    /// A call of a script or function.
    Script,
    /// A command that reads search indexes, such as `FT.SEARCH`.
    Search,
    /// Any other command, such as `PING` or `INFO`.
    Other,
}

impl CommandClass {
    /// All classes, in the order of their discriminants.
    pub const ALL: [CommandClass; 6] =
        [Self::Read, Self::Write, Self::Transaction, Self::Script, Self::Search, Self::Other];

    /// Returns the value of the label `class`.
    pub fn name(self) -> &'static str {
        match self {
            CommandClass::Read => "read",
            CommandClass::Write => "write",
            CommandClass::Transaction => "transaction",
            CommandClass::Script => "script",
            CommandClass::Search => "search",
            CommandClass::Other => "other",
        }
    }
}

/// One histogram for each [`CommandClass`], indexed by its discriminant.
pub(crate) type CommandTimings = [Histogram; CommandClass::ALL.len()];

/// All durations of one node since it started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timings {
    /// The time that clients waited for their commands, including forwarding, locks and the commit.
    /// Each command of a batch counts with the time of the whole batch.
    pub commands: CommandTimings,
    /// The time from proposing a raft entry to committing it, for a sample of the entries.
    pub commit: Histogram,
    /// The duration of each WAL sync.
    pub wal_sync: Histogram,
    /// The time that each request for contended keys spent in the lock queue.
    pub lock_wait: Histogram,
    /// The time from each ping to its pong, by peer.
    pub round_trips: BTreeMap<NodeId, Histogram>,
    /// The total time for which each worker thread was not waiting for events.
    pub busy: Vec<Duration>,
}

impl Timings {
    /// Returns the durations of the commands of all classes.
    pub(crate) fn all_commands(&self) -> Histogram {
        merge(&self.commands)
    }

    /// Returns the round trips to all peers.
    pub(crate) fn all_round_trips(&self) -> Histogram {
        merge(self.round_trips.values())
    }
}

fn merge<'a>(histograms: impl IntoIterator<Item = &'a Histogram>) -> Histogram {
    let mut all = Histogram::default();
    histograms.into_iter().for_each(|histogram| all.add(histogram));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_histogram_has_the_exact_count_and_sum() {
        let mut timings = Timings::default();
        timings.commands[0].record(Duration::from_micros(3), 10);
        timings.commands[4].record(Duration::from_secs(100), 1 << 30);
        let all = timings.all_commands();
        assert_eq!(all.count(), (1 << 30) + 10);
        assert_eq!(all.sum(), Duration::from_secs(100 << 30) + Duration::from_micros(30));
        assert_eq!(all.bins().next(), Some((3_071, 10)));
    }
}
