//! The conversion of the Metrics actor's periodic sample into the console's status and load.

use super::{Metrics, NodeDetails};
use crate::actors::messages::console::{CommandsCounted, Sampled};
use crate::metrics::{Counters, Histogram, Snapshot, Timings};
use quorate_cluster::barrier::Readiness;
use quorate_console::series::{Distribution, LoadSample};
use quorate_console::status::ReplicaStatus;
use quorate_console::workload::CommandTotals;
use std::collections::BTreeMap;

/// The shortest interval over which rates are computed, in ms. After a stall, the missed samples
/// are taken in quick succession.
const INTERVAL_MIN_MS: u64 = 500;

/// The cumulative counts at the start of the current interval.
#[derive(Debug, Default)]
pub(super) struct IntervalStart {
    /// The time in ms of the monotonic clock.
    at: u64,
    counters: Counters,
    timings: Timings,
    partitions: BTreeMap<u32, PartitionLoad>,
}

/// A partition's served operations and applied entries.
#[derive(Debug)]
struct PartitionLoad {
    counts: [u64; 2],
    /// The growth of the counts per second, in the previous interval.
    rates: [u64; 2],
}

impl IntervalStart {
    /// Returns a replica's status with the rates of the previous interval.
    pub(super) fn with_rates(&self, replica: &ReplicaStatus) -> ReplicaStatus {
        let [ops_per_s, entries_per_s] =
            self.partitions.get(&replica.id).map_or([0; 2], |load| load.rates);
        ReplicaStatus { ops_per_s, entries_per_s, ..replica.clone() }
    }

    pub(super) fn at(mono: u64) -> IntervalStart {
        IntervalStart { at: mono, ..IntervalStart::default() }
    }
}

impl Metrics {
    /// Sends a sample to the Console, and starts the next interval.
    pub(super) fn update_console(
        &mut self,
        snapshot: &Snapshot,
        details: &NodeDetails,
        readiness: &Readiness,
    ) {
        let (now, start) = ((self.env.clock)().mono, &self.interval);
        let ms = now.saturating_sub(start.at);
        if ms < INTERVAL_MIN_MS {
            return;
        }

        let load = load(start, &snapshot.counters, &details.timings, ms);

        let totals = details.calls.iter().map(|(name, stats)| {
            let (calls, nanos, errors) = (stats.calls, stats.nanos, stats.failed + stats.rejected);
            (name.clone(), CommandTotals { calls, nanos, errors })
        });
        self.router.console.do_send(CommandsCounted(totals.collect()));
        let partitions = details.partitions.iter().map(|one| {
            let counts = [one.operations, one.applied];
            let before = start.partitions.get(&one.id).map_or(counts, |earlier| earlier.counts);
            let rates = [0, 1].map(|at| per_second(before[at], counts[at], ms).into());
            (one.id, PartitionLoad { counts, rates })
        });
        self.interval = IntervalStart {
            at: now,
            counters: snapshot.counters,
            timings: details.timings.clone(),
            partitions: partitions.collect(),
        };
        self.router.console.do_send(Sampled(self.status(snapshot, details, readiness), load));
    }
}

fn load(start: &IntervalStart, counters: &Counters, timings: &Timings, ms: u64) -> LoadSample {
    let (before, earlier) = (&start.counters, &start.timings);
    let gained = |old: &Histogram, new: &Histogram| Distribution::between(old.bins(), new.bins());
    let p99 = |old: &Histogram, new: &Histogram| gained(old, new).percentile(99);
    let busy = timings.busy.iter().zip(&earlier.busy).map(|(new, old)| new.saturating_sub(*old));
    let busy_ms = busy.max().unwrap_or_default().as_millis() as u64;
    LoadSample {
        duration_ms: ms.try_into().unwrap_or(u32::MAX),
        commands: per_second(before.commands(), counters.commands(), ms),
        reads: per_second(before.reads, counters.reads, ms),
        writes: per_second(before.writes, counters.writes, ms),
        errors: per_second(before.errors, counters.errors, ms),
        latency: gained(&earlier.all_commands(), &timings.all_commands()),
        wal_sync_p99_us: p99(&earlier.wal_sync, &timings.wal_sync),
        peer_rtt_p99_us: p99(&earlier.all_round_trips(), &timings.all_round_trips()),
        lock_wait_p99_us: p99(&earlier.lock_wait, &timings.lock_wait),
        busy_percent: (busy_ms * 100 / ms).min(100) as u8,
    }
}

/// Returns the rate at which a counter has grown during `ms` milliseconds, rounded to the nearest
/// integer.
fn per_second(before: u64, after: u64, ms: u64) -> u32 {
    let thousandths = after.saturating_sub(before).saturating_mul(1000);
    (thousandths.saturating_add(ms / 2) / ms).try_into().unwrap_or(u32::MAX)
}
