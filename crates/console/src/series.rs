//! The charts: each node's load samples, merged into one point per second.
//!
//! Nodes do not sample at the same instant. The point for a second therefore takes from each node
//! the sample whose interval contains that instant. Rates are added. Percentiles cannot be added,
//! so they are computed from the merged distributions.

use crate::collector::{Collector, NodeHistory};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The length of the charts' history, in seconds.
pub const HISTORY_SECONDS: usize = 900;

/// The gap in ms that may precede a sample, because the delays of reports vary.
const GAP_MS: u64 = 500;

/// The longest time in ms for which the charts wait for a node's next sample.
const DELAY_MAX_MS: u64 = 3_000;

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

    fn merged<'a>(parts: impl Iterator<Item = &'a Distribution>) -> Distribution {
        let mut bins: Vec<(u32, u32)> = parts.flat_map(|part| &part.0).copied().collect();
        bins.sort_unstable();
        Distribution(bins)
    }
}

impl NodeHistory {
    /// Returns the sample whose interval contains the instant `time`.
    fn sample_at(&self, time: u64) -> Option<&LoadSample> {
        let samples = self.samples.entries();
        let (end, sample) = samples.get(samples.partition_point(|(end, _)| *end < time))?;
        (end - time <= u64::from(sample.duration_ms) + GAP_MS).then_some(sample)
    }
}

/// Returns the points after the second `since`, as columns.
pub(crate) fn view(collector: &Collector, since: u64, now: u64) -> Value {
    let nodes = &collector.nodes;
    let ends = |id: &u16| nodes.get(id).map(|node| node.samples.entries());
    let oldest = nodes.keys().filter_map(|id| Some(ends(id)?.front()?.0)).min().unwrap_or(now);
    // A point that lacks a running node's sample would look like a drop in throughput.
    let running = nodes.keys().filter(|id| collector.status(**id, now).is_some());
    let complete = running.filter_map(|id| Some(ends(id)?.back()?.0)).min().unwrap_or(0);
    let last = complete.max(now.saturating_sub(DELAY_MAX_MS)) / 1000;
    let first = since.max(last.saturating_sub(HISTORY_SECONDS as u64)).saturating_add(1);
    let time: Vec<u64> = (first.max(oldest / 1000)..=last).collect();

    let points = |node| time.iter().map(|at| NodeHistory::sample_at(node, at * 1000)).collect();
    let by_node: BTreeMap<u16, Vec<Option<&LoadSample>>> =
        nodes.iter().map(|(id, node)| (*id, points(node))).collect();
    let samples_at = |at: usize| by_node.values().filter_map(move |points| points[at]);
    let total = |rate: fn(&LoadSample) -> u32| -> Vec<Option<u64>> {
        let sum = |at| samples_at(at).map(|sample| u64::from(rate(sample))).reduce(|a, b| a + b);
        (0..time.len()).map(sum).collect()
    };
    let (p50, p99): (Vec<_>, Vec<_>) = (0..time.len())
        .map(|at| Distribution::merged(samples_at(at).map(|sample| &sample.latency)))
        .map(|latency| (latency.percentile(50), latency.percentile(99)))
        .unzip();
    let node = |(id, points): (&u16, &Vec<Option<&LoadSample>>)| {
        let column = |value: fn(&LoadSample) -> Option<u32>| -> Vec<Option<u32>> {
            points.iter().map(|sample| sample.and_then(value)).collect()
        };
        json!({
            "id": id,
            "commands": column(|sample| Some(sample.commands)),
            "p99_us": column(|sample| sample.latency.percentile(99)),
            "wal_sync_p99_us": column(|sample| sample.wal_sync_p99_us),
            "peer_rtt_p99_us": column(|sample| sample.peer_rtt_p99_us),
            "lock_wait_p99_us": column(|sample| sample.lock_wait_p99_us),
            "busy_percent": column(|sample| Some(sample.busy_percent.into())),
        })
    };
    json!({
        "time": time,
        "cluster": {
            "commands": total(|sample| sample.commands),
            "reads": total(|sample| sample.reads),
            "writes": total(|sample| sample.writes),
            "errors": total(|sample| sample.errors),
            "p50_us": p50,
            "p99_us": p99,
        },
        "nodes": by_node.iter().map(node).collect::<Vec<_>>(),
    })
}
