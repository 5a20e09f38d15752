//! The conversion of the Metrics actor's periodic sample into the console's status and load.

use super::{Metrics, NodeDetails};
use crate::actors::messages::console::{CommandsCounted, Sampled};
use crate::actors::messages::report::PartitionReport;
use crate::metrics::{Counters, Histogram, Snapshot, Timings};
use quorate_cluster::barrier::Readiness;
use quorate_console::health::{FollowerObservation, PeerObservation, ReplicaObservation};
use quorate_console::report::{MemoryStatus, NodePhase, NodeStatus, ReplicaRole, ReplicaStatus};
use quorate_console::series::{Distribution, LoadSample};
use quorate_console::workload::CommandTotals;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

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
    /// The served operations and the applied index of each partition.
    partitions: BTreeMap<u32, (u64, u64)>,
}

impl IntervalStart {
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
        let status = NodeStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            phase: match readiness {
                _ if self.is_stopping => NodePhase::Stopping,
                Readiness::Formed => NodePhase::Serving,
                Readiness::Waiting(_) => NodePhase::Starting,
            },
            clients: snapshot.connected,
            memory: MemoryStatus {
                used: snapshot.table_bytes,
                limit: snapshot.memory_limit,
                resident: (self.env.usage)().map_or(0, |usage| usage.resident),
                available: self.config.process_memory,
                uses: snapshot.memory,
            },
            has_memory_alarm: self.router.memory.is_alarmed(),
            is_full: details.is_full,
            disk_free: self.disk_usage().map(|disk| disk.available),
            is_disk_low: self.is_disk_low(),
            archive: self.archive_status().filter(|archive| archive.is_active),
            is_disk_stalled: self.router.is_disk_stalled.load(Ordering::Relaxed),
            has_expired_certificate: self.health(details, readiness).has_expired_certificate,
            replicas: details.partitions.iter().map(|one| self.replica(one, ms)).collect(),
            ..NodeStatus::default()
        };
        let load = load(start, &snapshot.counters, &details.timings, ms);
        self.router.console.do_send(Sampled(status, load));
        let totals = details.calls.iter().map(|(name, stats)| {
            let (calls, nanos, errors) = (stats.calls, stats.nanos, stats.failed + stats.rejected);
            (name.clone(), CommandTotals { calls, nanos, errors })
        });
        self.router.console.do_send(CommandsCounted(totals.collect()));
        let partitions = details.partitions.iter();
        self.interval = IntervalStart {
            at: now,
            counters: snapshot.counters,
            timings: details.timings.clone(),
            partitions: partitions.map(|one| (one.id, (one.operations, one.applied))).collect(),
        };
    }

    fn replica(&self, report: &PartitionReport, ms: u64) -> ReplicaStatus {
        let counts = (report.operations, report.applied);
        let (operations, applied) = *self.interval.partitions.get(&report.id).unwrap_or(&counts);
        ReplicaStatus {
            state: observation(report),
            role: match report.role {
                "leader" => ReplicaRole::Leader,
                "candidate" => ReplicaRole::Candidate,
                _ if report.voters.contains(&self.own.id.0) => ReplicaRole::Follower,
                _ => ReplicaRole::Learner,
            },
            keys: (0..).zip(report.table_items).filter(|(_, keys)| *keys > 0).collect(),
            bytes: report.bytes as u64,
            ops_per_s: per_second(operations, report.operations, ms).into(),
            entries_per_s: per_second(applied, report.applied, ms).into(),
        }
    }
}

/// Returns the part of a replica's report by which its health is judged.
pub(super) fn observation(report: &PartitionReport) -> ReplicaObservation {
    let followers = report.followers.iter().map(|one| FollowerObservation {
        node: one.node,
        lag: one.lag,
        active: one.active,
        awaits_snapshot: one.awaits_snapshot,
        is_unmatched: one.is_unmatched,
    });
    let peers = report.peer_replicas.iter();
    let peers = peers.map(|one| PeerObservation { node: one.node, lag_ms: one.lag_ms });
    ReplicaObservation {
        id: report.id,
        serving: report.serving,
        leader: report.leader,
        rebuilding: report.rebuilding,
        term: report.term,
        voters: report.voters.clone(),
        learners: report.learners.clone(),
        followers: followers.collect(),
        peer_replicas: peers.collect(),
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
