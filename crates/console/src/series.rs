//! The load samples behind the web console's charts, about one per node and second.
//!
//! The `charts` module merges the nodes' samples. Rates can be added, but percentiles cannot, so a
//! sample has a histogram of command latencies. Other durations have only the node's 99th
//! percentile.

use serde::{Deserialize, Serialize};

/// The length of the charts' history, in seconds.
pub const HISTORY_SECONDS: usize = 900;

/// A node's load during one interval, which normally lasts a second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadSample {
    /// The length of the interval, in ms.
    pub duration_ms: u32,
    /// All commands of the node's clients, per second.
    pub commands: u32,
    /// The reads of one partition, per second.
    pub reads: u32,
    /// The writes to one partition, per second.
    pub writes: u32,
    /// The error replies, per second.
    pub errors: u32,
    /// The times for which clients waited for their commands.
    pub latency: Distribution,
    /// The 99th percentile of the syncs of the write-ahead log, in µs.
    pub wal_sync_p99_us: Option<u32>,
    /// The 99th percentile of the round trips to other nodes, in µs.
    pub peer_rtt_p99_us: Option<u32>,
    /// The 99th percentile of the waits for locks, in µs.
    pub lock_wait_p99_us: Option<u32>,
    /// The share of the interval for which the busiest worker thread was busy.
    pub busy_percent: u8,
}

/// A sparse histogram of durations: the upper end of each bin in µs and its count, in ascending
/// order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution(Vec<(u32, u32)>);

impl Distribution {
    /// Returns the durations that a cumulative histogram has gained. Each argument lists the upper
    /// end of each bin in ns and its count, in ascending order.
    pub fn between(
        before: impl Iterator<Item = (u64, u64)>,
        after: impl Iterator<Item = (u64, u64)>,
    ) -> Distribution {
        let mut before = before.peekable();
        let narrow = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        let gained = after.filter_map(|(nanos, count)| {
            let earlier = before.next_if(|(end, _)| *end == nanos).map_or(0, |(_, count)| count);
            (count > earlier).then(|| (narrow(nanos.div_ceil(1000)), narrow(count - earlier)))
        });
        Distribution(gained.collect())
    }

    /// Returns the duration in µs within which `percent` percent finished, or `None` if the
    /// distribution is empty.
    pub fn percentile(&self, percent: u64) -> Option<u32> {
        let total: u64 = self.0.iter().map(|(_, count)| u64::from(*count)).sum();
        let (rank, mut seen) = (total.saturating_mul(percent).div_ceil(100), 0);
        let reached = self.0.iter().find(|(_, count)| {
            seen += u64::from(*count);
            seen >= rank
        });
        reached.map(|(micros, _)| *micros)
    }

    pub(crate) fn merged<'a>(parts: impl Iterator<Item = &'a Distribution>) -> Distribution {
        let mut bins: Vec<(u32, u32)> = parts.flat_map(|part| &part.0).copied().collect();
        bins.sort_unstable();
        Distribution(bins)
    }
}
