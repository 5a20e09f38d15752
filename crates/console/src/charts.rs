//! The points of the console's charts, summed over the nodes' samples.

use crate::collector::{Collector, NodeHistory};
use crate::series::{Distribution, HISTORY_SECONDS, LoadSample};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The gap in ms that may precede a sample, because the delays of reports vary.
const GAP_MS: u64 = 500;

/// The longest time in ms for which the charts wait for a node's next sample.
const DELAY_MAX_MS: u64 = 3_000;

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

impl NodeHistory {
    /// Returns the sample whose interval contains the instant `time`.
    fn sample_at(&self, time: u64) -> Option<&LoadSample> {
        let samples = self.samples.entries();
        let (end, sample) = samples.get(samples.partition_point(|(end, _)| *end < time))?;
        (end - time <= u64::from(sample.duration_ms) + GAP_MS).then_some(sample)
    }
}
