//! The periodic work on a Bucket's tables, and the settings that control it: snapshots, backups,
//! expiry, and the incremental growing and freeing of tables.

use super::partition_set::TICKS_A_SECOND;
use super::{Outbox, PartitionSet};
use crate::Partition;
use crate::snapshots::REPLAY_NS;
use crate::sweep::Sweep;
use quorate_base::ids::{Now, PartitionId};
use quorate_batch::machine::StateMachine;
use quorate_store::collection::Thresholds;
use quorate_store::tables::Stopwatch;

/// The number of active expiry steps per tick that a partition with a backlog gets at least.
const EXPIRE_STEPS_MAX: usize = 16;

/// The number of steps per tick that a Bucket's partitions share, so that one large partition keeps
/// up as well as several small ones. These steps take a few milliseconds.
pub(super) const EXPIRE_SHARED_STEPS_MAX: usize = 64;

/// The number of hash fields that a Bucket removes per tick. A field takes several times as long as
/// a key, because its block is copied. Half a million fields that expire together are gone after
/// 3 s, and the worker serves its clients between the ticks.
pub(super) const EXPIRE_FIELDS_MAX: usize = 16 << 10;

/// The time in which active expiry tries to visit all keys.
const EXPIRE_ROUND_SECONDS: usize = 30;

/// The number of items that a step of active expiry must remove for another step to follow in the
/// same tick. As in Redis, the work scales with the number of expired keys, up to a limit.
const EXPIRE_MORE: usize = 64;

/// The limit on background table work per tick, in steps of a few tens of microseconds each.
const WORK_STEPS_MAX: usize = 64;

/// The settings that apply to all partitions of a Bucket.
#[derive(Debug)]
pub struct Maintenance {
    /// Whether expired items are removed in the background, rather than only on access.
    pub expires_actively: bool,
    /// The log growth in bytes after which a partition takes a snapshot. If the last snapshot was
    /// larger, its size applies instead.
    pub snapshot_after: u64,
    /// Each partition's share of the node's [`REPLAY_NS`].
    pub replay_share_ns: u64,
    /// The clock that measures the writes of the partitions with a log.
    pub stopwatch: Option<Stopwatch>,
    /// The most bytes that backups may retain in this Bucket. Above that, all of them are
    /// abandoned.
    pub backup_bytes_max: usize,
    /// Whether any client subscribes to keyspace events.
    pub(super) events_enabled: bool,
    /// The size limits for the compact encodings of collections.
    pub(super) thresholds: Thresholds,
}

impl Default for Maintenance {
    fn default() -> Maintenance {
        Maintenance {
            expires_actively: true,
            snapshot_after: u64::MAX,
            replay_share_ns: REPLAY_NS,
            stopwatch: None,
            backup_bytes_max: usize::MAX,
            events_enabled: false,
            thresholds: Thresholds::default(),
        }
    }
}

impl Maintenance {
    /// Sets whether any client subscribes to keyspace events.
    pub fn set_events_enabled<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        enabled: bool,
    ) {
        if enabled != std::mem::replace(&mut self.events_enabled, enabled) {
            partitions.iter_mut().for_each(|partition| partition.set_events_enabled(enabled));
        }
    }

    /// Sets the size limits for the compact encodings of collections.
    pub fn set_thresholds<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        thresholds: Thresholds,
    ) {
        self.thresholds = thresholds;
        partitions
            .iter_mut()
            .for_each(|partition| partition.local.replica.engine.set_thresholds(thresholds));
    }

    /// Applies the settings to a partition, which lacks them while it is new, and after it has replaced its
    /// replica.
    pub(super) fn configure<M: StateMachine>(&self, partition: &mut Partition<M>) {
        let stopwatch = self.stopwatch.filter(|_| partition.local.kind.has_log());
        partition.local.replica.tables_mut().timer.stopwatch = stopwatch;
        partition.local.replica.engine.set_thresholds(self.thresholds);
        partition.snapshots.replay_share_ns = self.replay_share_ns;
        partition.set_events_enabled(self.events_enabled);
    }

    /// Applies the settings to a partition, and requests a snapshot if one is due. `is_full` is whether the node's memory is exhausted.
    pub(super) fn visit<M: StateMachine>(
        &self,
        partition: &mut Partition<M>,
        is_full: bool,
        now: Now,
        out: &mut Outbox,
    ) {
        self.configure(partition);
        if partition.local.kind.is_leader_only() && !partition.is_led_here() {
            partition.local.discard_keys();
        }
        if partition.snapshots.is_due(&partition.local, self.snapshot_after, now.mono, is_full) {
            request_snapshot(partition, out);
        }
    }

    /// Abandons backups whose client is idle. Abandons all backups if they retain too much memory,
    /// which happens when writes outpace the client.
    pub(super) fn check_backups<M: StateMachine>(
        &self,
        partitions: &mut PartitionSet<M>,
        now: Now,
    ) {
        let held: usize = partitions
            .active_mut()
            .map(|partition| partition.backup.check(&mut partition.local, now.mono))
            .sum();
        if held > self.backup_bytes_max {
            let max = self.backup_bytes_max;
            log::warn!(target: "backup", "backup aborted: {held} bytes buffered, limit is {max}");
            for partition in partitions.iter_mut() {
                partition.local.replica.abandon_backup();
            }
        }
    }

    /// Runs one cycle of active expiry. The partitions are visited round-robin, so that a backlog
    /// in one does not delay the others.
    pub(super) fn expire<M: StateMachine>(&self, partitions: &mut PartitionSet<M>, now: Now) {
        if !self.expires_actively {
            return;
        }
        let mut fields = EXPIRE_FIELDS_MAX;
        let mut busy: Vec<&mut Partition<M>> = partitions.active_mut().collect();
        let most = (EXPIRE_SHARED_STEPS_MAX / busy.len().max(1)).max(1);
        for _ in 0..EXPIRE_STEPS_MAX.max(most) {
            busy.retain_mut(|partition| {
                partition
                    .expire_some(&mut fields, now)
                    .is_some_and(|removed| removed >= EXPIRE_MORE)
            });
            if busy.is_empty() {
                break;
            }
        }
        // Subscribers expect prompt expiry events, so they get a round per second.
        let (seconds, most) =
            if self.events_enabled { (1, most) } else { (EXPIRE_ROUND_SECONDS, most / 4) };
        for partition in partitions.active_mut() {
            let round = Sweep::steps_per_round(partition.replica().tables());
            for _ in 0..(round / (seconds * TICKS_A_SECOND)).min(most) {
                partition.expire_some(&mut fields, now);
            }
        }
    }
}

/// Requests a snapshot of a partition, unless one is in progress.
pub(super) fn request_snapshot<M: StateMachine>(partition: &mut Partition<M>, out: &mut Outbox) {
    let mut requests = Vec::new();
    partition.snapshots.request(&partition.local, &mut requests);
    out.snapshot_requests.extend(requests.into_iter().map(|request| (partition.id(), request)));
}

/// Runs incremental background work on the tables, visiting the partitions round-robin. Returns
/// the partitions that have work left, in order.
pub(super) fn run_background_work<M: StateMachine>(
    partitions: &mut PartitionSet<M>,
) -> Vec<PartitionId> {
    let mut busy: Vec<&mut Partition<M>> = partitions.active_mut().collect();
    let mut steps = 0;
    while steps < WORK_STEPS_MAX && !busy.is_empty() {
        busy.retain_mut(|partition| {
            steps += 1;
            partition.local.replica.tables_mut().free_some()
        });
    }
    busy.iter().map(|partition| partition.id()).collect()
}
