//! Garbage collection in the replicas of eventually consistent tables.
//!
//! A tombstone keeps a deleted write from coming back, but occupies memory. A replica's *watermark*
//! gives, for each writer (the ID under which a node numbers its writes), the point up to which the
//! replica has seen all writes. Once the watermark covers a tombstone, the replica removes the
//! tombstone without waiting for its peers.
//!
//! Suppose that write 7 of node 1 sets `k`, and `k` is deleted while node 3 is offline. Node 3
//! later sends `k` to node 2, whose watermark for node 1 is 9. Node 2 has seen write 7 and no
//! longer stores it, so it rejects the write as deleted. Anti-entropy then deletes `k` on node 3.
//!
//! Removing an expired record deletes it for all replicas. One wrong clock must not cause that, so
//! the record stays until it has expired by the clocks of all replicas, extrapolated from their
//! last reports. If memory is short, a peer that has never reported its clock is ignored after 10
//! s.

use super::ReplicaMessage;
use crate::Liveness;
use crate::bucket::{EventualReplicas, PartitionSet};
use crate::budget::MemoryBudget;
use quorate_base::ids::{Incarnation, Millis, Now, PartitionId, ReplicaId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_store::eventual::context::{Context, Dot};
use quorate_store::eventual::delta::ReplicationDelta;
use quorate_store::eventual::progress::{ReplicationEnvelope, RoundSummary};
use quorate_store::eventual::record::{Record, SiblingRule};
use quorate_store::tables::eventual::EventualReplica;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of sweep steps per tick, shared by the local replicas. Each replica gets at least
/// one.
const SWEEP_STEPS_MAX: usize = 24;
/// The number of removed records at which a sweep step is followed by another.
const SWEEP_MORE: usize = 64;
/// The interval in ms at which a replica advances its own watermark while it accepts writes.
const ADVANCE_MS: u64 = 1_000;
/// The time in ms that a replica under memory pressure waits for another replica's first clock
/// reading. After that, it removes expired records without regard to that clock.
const FIRST_CLOCK_MS: u64 = 10_000;
/// The memory pressure threshold: memory is short when the remaining budget is at most 1/n of the
/// size of the local replicas.
const RESERVE_PART: usize = 4;

/// The watermark size at which writers are no longer adopted from tombstones. The limit is needed
/// because clients can invent writers.
const ADOPTED_WRITERS_MAX: usize = 256;

/// The garbage collection state of one local replica.
#[derive(Debug, Default)]
pub(crate) struct TombstoneCollector {
    /// The earliest monotonic time for the next watermark operation.
    advance_at: u64,
    /// Writers that are known to have a successor, and may not be retired in the log yet.
    retiring: BTreeSet<ReplicaId>,
    /// Earlier writers that tombstones name and the watermark lacks. A client's context can name a
    /// writer that was lost before it sent any message.
    unknown: BTreeSet<ReplicaId>,
    /// The latest expiry time of a CRDT value whose removal waits for anti-entropy rounds from the
    /// other replicas.
    pub(crate) awaited: Millis,
    /// The monotonic time in ms at which the replica last removed a tombstone. With a memory limit,
    /// a recent removal makes anti-entropy rounds more frequent.
    pub(crate) collected_at: Option<u64>,
}

impl TombstoneCollector {
    /// Schedules the retirement of `writers`, which have been replaced by successors. Messages from
    /// a retired writer are rejected.
    pub(crate) fn retire(&mut self, writers: impl Iterator<Item = ReplicaId>) {
        self.retiring.extend(writers);
    }

    /// Notes the writers in `seen` that the watermark lacks and that precede one of the `current`
    /// writers on the same node. They are later added to the watermark, so that their tombstones
    /// can be collected.
    fn adopt_writers(&mut self, seen: &Context, watermark: &Context, current: &[ReplicaId]) {
        for writer in seen.writers().filter(|writer| watermark.last(*writer) == 0) {
            let is_earlier = current.iter().any(|one| one.node() == writer.node() && writer < *one);
            if is_earlier && watermark.len() + self.unknown.len() < ADOPTED_WRITERS_MAX {
                self.unknown.insert(writer);
            }
        }
    }

    /// Returns a summary for the replica to apply to itself, if its watermark, log timestamp or set
    /// of retired writers has to advance. An idle replica logs nothing. `is_alone` is true if the
    /// Raft group has no other member.
    fn advance(
        &mut self,
        copy: &EventualReplica,
        timestamp: Millis,
        (peers, is_alone): (usize, bool),
        now: Now,
    ) -> Option<Vec<u8>> {
        let (own, progress) = (copy.replica, &copy.progress);
        let writers = progress.watermark().writers();
        self.retire(writers.filter(|writer| writer.node() == own.node() && *writer != own));
        self.retiring.retain(|writer| !progress.is_retired(*writer));
        // The numbers of a burst of writes can run some milliseconds ahead of its timestamp.
        let written = copy.written_at.map(|at| Dot::before(own, Millis(at.0 + ADVANCE_MS)));
        let handed_over = || progress.predecessors().filter(|_| is_alone);
        let is_behind = written.is_some_and(|dot| !progress.watermark().contains(dot))
            || timestamp < self.awaited
            || !self.unknown.is_empty()
            || handed_over().next().is_some()
            || progress.drained_writers(peers).next().is_some();
        if self.retiring.is_empty() && (!is_behind || now.mono < self.advance_at) {
            return None;
        }
        self.advance_at = now.mono + ADVANCE_MS;
        let mut summary =
            RoundSummary { timestamp, retired: self.retiring.clone(), ..RoundSummary::default() };
        for replica in std::mem::take(&mut self.unknown) {
            summary.watermark.add(Dot { replica, number: 1 });
        }
        let finished = progress.drained_writers(peers).chain(handed_over());
        finished.for_each(|dot| summary.watermark.add(dot));
        Some(summary.to_bytes())
    }
}

impl EventualReplicas {
    /// Returns the operations with which the local replicas advance their watermarks, remove
    /// tombstones and free expired values.
    pub fn collect_garbage<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        budget: &MemoryBudget,
        now: Now,
    ) -> Vec<ReplicaMessage> {
        let is_short = self.is_short_of_memory(partitions, budget);
        let replicas: Vec<PartitionId> = self.others.keys().copied().collect();
        replicas
            .into_iter()
            .filter_map(|id| self.collect_replica(partitions, liveness, id, is_short, now))
            .collect()
    }

    /// Returns whether the node is close to its memory limit, relative to the size of the local
    /// replicas.
    pub(crate) fn is_short_of_memory<M: StateMachine>(
        &self,
        partitions: &PartitionSet<M>,
        budget: &MemoryBudget,
    ) -> bool {
        let replicas = self.others.keys().filter_map(|id| partitions.get(*id));
        let bytes: usize = replicas.map(|one| one.replica().tables().bytes()).sum();
        budget.node_room().is_some_and(|room| room <= bytes / RESERVE_PART)
    }

    fn collect_replica<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        liveness: &Liveness,
        id: PartitionId,
        is_short: bool,
        now: Now,
    ) -> Option<ReplicaMessage> {
        let others = self.others.get(&id)?;
        let peers = others.len();
        let mut writers: Vec<ReplicaId> =
            others.iter().map(|to| self.address((id, *to)).writer).collect();
        let peer_clocks = self.slowest_peer_clock(id, is_short, now);
        let partition = partitions.get_mut(id)?;
        if !partition.is_led_here() || partition.local.has_long_backlog() {
            return None;
        }
        let expired_everywhere = partition.local.timestamp(now).min(peer_clocks);
        let collector = self.collectors.entry(id).or_default();
        let copy = partition.replica().tables().eventual()?;
        let is_removed = |node| liveness.incarnations.get(&node) == Some(&Incarnation::REMOVED);
        let watermark = copy.progress.watermark();
        let is_open = |writer: ReplicaId| !watermark.contains(Dot::last_possible(writer));
        collector.retire(watermark.writers().filter(|one| is_removed(one.node()) && is_open(*one)));
        let is_alone =
            partition.pipeline().is_none_or(|one| one.group().members().all().len() == 1);
        let timestamp = partition.replica().last_timestamp();
        let summary = collector.advance(copy, timestamp, (peers, is_alone), now);
        writers.push(copy.replica);
        let envelope = ReplicationEnvelope { from: copy.replica, to: copy.address() };
        // Another replica can extend a CRDT value's time to live without rewriting its elements.
        // Removal therefore waits for that replica's writes, unless the node would run out of
        // memory.
        let merged_horizon = match is_short {
            true => expired_everywhere,
            false => expired_everywhere.min(copy.progress.synced_until(peers)),
        };
        let (mut collected, mut freed) = (ReplicationDelta::default(), ReplicationDelta::default());
        for _ in 0..SWEEP_STEPS_MAX.div_ceil(self.others.len()) {
            let before = collected.len();
            for (table, name) in partition.tombstones.find_deleted(&mut partition.local, now) {
                let tables = partition.replica().tables();
                let (copy, key) = (tables.eventual()?, tables.key(table, &name));
                let Some(mut record) = Record::read_from(tables.keyspace.content(key)) else {
                    continue;
                };
                let merges = tables.rule(table) == Some(SiblingRule::Merged);
                let horizon = if merges { merged_horizon } else { expired_everywhere };
                collector.adopt_writers(record.seen(), copy.progress.watermark(), &writers);
                if copy.is_garbage(table, &record, horizon) {
                    collected.push(key, &horizon.0.to_le_bytes());
                } else if merges {
                    collector.awaited =
                        collector.awaited.max(record.merged_expiry().unwrap_or_default());
                } else if record.siblings().iter().any(|one| !one.value.is_empty()) {
                    // Merging an empty record frees the expired values.
                    match enabled(Rule::ExpiryIsNoDeletion) {
                        true => record = Record::default(),
                        false => record.retain(|_| false),
                    }
                    freed.push(key, &record.to_bytes());
                }
            }
            if collected.len() - before < SWEEP_MORE || partition.tombstones.is_at_end() {
                break;
            }
        }
        if !collected.is_empty() {
            collector.collected_at = Some(now.mono);
        }
        let is_idle = summary.is_none() && collected.is_empty() && freed.is_empty();
        let records = vec![Arc::new(freed)];
        (!is_idle).then_some(ReplicaMessage {
            from: id,
            to: id,
            number: 0,
            envelope,
            records,
            collected,
            summary,
        })
    }

    /// Estimates the earliest clock among the other replicas, from their last readings and the
    /// monotonic time since. The estimate keeps advancing while a replica is unreachable.
    fn slowest_peer_clock(&self, id: PartitionId, is_short: bool, now: Now) -> Millis {
        let clock = |to: &PartitionId| {
            let Some(queue) = self.queues.get(&(id, *to)) else { return Millis(0) };
            let has_waited = queue.first_round_at.is_some_and(|at| now.mono >= at + FIRST_CLOCK_MS);
            match queue.compared {
                Some(at) => Millis(queue.timestamp.0.saturating_add(now.mono.saturating_sub(at))),
                None if is_short && has_waited => Millis::LATEST,
                None => Millis(0),
            }
        };
        self.others.get(&id).into_iter().flatten().map(clock).min().unwrap_or(Millis::LATEST)
    }
}
