//! Garbage collection in the copies of eventual tables.
//!
//! A copy removes a tombstone as soon as its watermark covers it, without waiting for other copies. The
//! watermark then rejects the deleted writes, and anti-entropy deletes them at a copy that was away.
//!
//! Removing an expired record deletes it for all copies. One wrong clock must not do that, so the record
//! stays until it has expired by the clocks of all copies. Its values are freed earlier.

use super::Bucket;
use super::copies::Told;
use quorate_base::ids::{Millis, Now, PartitionId, ReplicaId};
use quorate_base::rules::{Rule, kept};
use quorate_batch::machine::Machine;
use quorate_store::eventual::context::{Context, Dot};
use quorate_store::eventual::copy::EventualCopy;
use quorate_store::eventual::news::News;
use quorate_store::eventual::progress::CopyEnvelope;
use quorate_store::eventual::record::{Record, SiblingRule};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The sweep steps of one tick, which the local copies share. Each copy gets at least one.
const SWEEP_STEPS_MAX: usize = 24;
/// A sweep step that removes this many records is followed by another step.
const SWEEP_MORE: usize = 64;
/// The interval in ms at which a copy advances its own watermark while it takes writes.
const ADVANCE_MS: u64 = 1_000;
/// How long a copy that is short of memory waits for the first clock reading of another copy, in ms.
const FIRST_CLOCK_MS: u64 = 10_000;
/// Memory is short when the free room is at most this fraction (1/n) of the size of the copies.
const RESERVE_PART: usize = 4;

/// Writers are no longer adopted from tombstones once the watermark has this many entries, because clients
/// can invent them.
const ADOPTED_WRITERS_MAX: usize = 256;

/// The garbage collection state of one local copy.
#[derive(Debug, Default)]
pub(super) struct TombstoneCollector {
    /// The earliest monotonic time for the next watermark operation.
    advance_at: u64,
    /// Writers that are known to have a successor, and may not be retired in the log yet.
    retiring: BTreeSet<ReplicaId>,
    /// Earlier writers that tombstones name and the watermark lacks. A client's context can name a writer
    /// that was lost before it sent any message.
    unknown: BTreeSet<ReplicaId>,
    /// The latest expiry of a merged value that waits for rounds from the other copies.
    pub(super) awaited: Millis,
    /// The monotonic time at which the copy last removed a tombstone.
    pub(super) collected_at: Option<u64>,
}

impl TombstoneCollector {
    /// Schedules the retirement of `writers`.
    pub(super) fn retire(&mut self, writers: impl Iterator<Item = ReplicaId>) {
        self.retiring.extend(writers);
    }

    /// Notes the unknown writers in `seen` that precede one of the `current` writers on the same node.
    fn adopt_writers(&mut self, seen: &Context, watermark: &Context, current: &[ReplicaId]) {
        for writer in seen.writers().filter(|writer| watermark.last(*writer) == 0) {
            let is_earlier = current.iter().any(|one| one.node() == writer.node() && writer < *one);
            if is_earlier && watermark.len() + self.unknown.len() < ADOPTED_WRITERS_MAX {
                self.unknown.insert(writer);
            }
        }
    }

    /// Returns a summary for the copy itself if its watermark, its log's timestamp or its set of retired
    /// writers has to advance. An idle copy logs nothing.
    fn advance(
        &mut self,
        copy: &EventualCopy,
        stamp: Millis,
        peers: usize,
        now: Now,
    ) -> Option<Vec<u8>> {
        let (own, progress) = (copy.replica, &copy.progress);
        let writers = progress.watermark().writers();
        self.retire(writers.filter(|writer| writer.node() == own.node() && *writer != own));
        self.retiring.retain(|writer| !progress.is_retired(*writer));
        // The numbers of a burst of writes can run some milliseconds ahead of its timestamp.
        let written = copy.written_at.map(|at| Dot::before(own, Millis(at.0 + ADVANCE_MS)));
        let is_behind = written.is_some_and(|dot| !progress.watermark().sees(dot))
            || stamp < self.awaited
            || !self.unknown.is_empty()
            || progress.drained_writers(own.node(), peers).next().is_some();
        if self.retiring.is_empty() && (!is_behind || now.mono < self.advance_at) {
            return None;
        }
        self.advance_at = now.mono + ADVANCE_MS;
        let mut summary = progress.summary(stamp);
        summary.retired.extend(&self.retiring);
        for replica in std::mem::take(&mut self.unknown) {
            summary.watermark.add(Dot { replica, number: 1 });
        }
        progress.drained_writers(own.node(), peers).for_each(|dot| summary.watermark.add(dot));
        Some(summary.to_bytes())
    }
}

impl<M: Machine> Bucket<M> {
    /// Returns the operations with which the local copies advance their watermarks, remove tombstones
    /// and free expired values.
    pub fn collect_garbage(&mut self, now: Now) -> Vec<Told> {
        let is_short = self.is_short_of_memory();
        let copies: Vec<PartitionId> = self.copies.others.keys().copied().collect();
        copies.into_iter().filter_map(|id| self.collect_copy(id, is_short, now)).collect()
    }

    /// Whether the node is close to its memory limit, relative to the size of the local copies.
    pub(super) fn is_short_of_memory(&self) -> bool {
        let copies = self.copies.others.keys().filter_map(|id| self.partition(*id));
        self.room < usize::MAX
            && self.room
                <= copies.map(|one| one.replica.tables().bytes()).sum::<usize>() / RESERVE_PART
    }

    fn collect_copy(&mut self, id: PartitionId, is_short: bool, now: Now) -> Option<Told> {
        let others = self.copies.others.get(&id)?;
        let peers = others.len();
        let mut writers: Vec<ReplicaId> =
            others.iter().map(|to| self.copies.address((id, *to)).writer).collect();
        let peer_clocks = self.slowest_peer_clock(id, is_short, now);
        let partition = self.partitions.get_mut(id.index())?.as_mut()?;
        if !partition.is_led_here() || partition.has_long_backlog() {
            return None;
        }
        let expired_everywhere = partition.stamp(now).min(peer_clocks);
        let collector = self.copies.collectors.entry(id).or_default();
        let copy = partition.replica.tables().eventual()?;
        let summary = collector.advance(copy, partition.replica.stamped(), peers, now);
        writers.push(copy.replica);
        let envelope = CopyEnvelope { from: copy.replica, to: copy.address() };
        // Another copy can extend the life of a merged value without rewriting its pieces. Such a value
        // therefore waits for that copy's writes, unless the node would run out of memory.
        let merged_horizon = match is_short {
            true => expired_everywhere,
            false => expired_everywhere.min(copy.progress.synced_until(copy.replica.node(), peers)),
        };
        let (mut collected, mut freed) = (News::default(), News::default());
        for _ in 0..SWEEP_STEPS_MAX.div_ceil(self.copies.others.len()) {
            let before = collected.len();
            for (table, name) in partition.take_deleted(now) {
                let tables = partition.replica.tables();
                let (copy, key) = (tables.eventual()?, tables.key(table, &name));
                let Some(mut record) = Record::read_from(tables.content(key)) else { continue };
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
                    match kept(Rule::ExpiryIsNoDeletion) {
                        true => record = Record::default(),
                        false => record.keep(|_| false),
                    }
                    freed.push(key, &record.to_bytes());
                }
            }
            if collected.len() - before < SWEEP_MORE || partition.has_swept_deleted() {
                break;
            }
        }
        if !collected.is_empty() {
            collector.collected_at = Some(now.mono);
        }
        let is_idle = summary.is_none() && collected.is_empty() && freed.is_empty();
        let records = vec![Arc::new(freed)];
        (!is_idle).then_some(Told {
            from: id,
            to: id,
            number: 0,
            envelope,
            records,
            collected,
            summary,
        })
    }

    /// Estimates the earliest clock among the other copies, from their last readings and the monotonic
    /// time since. The estimate keeps advancing while a copy is unreachable.
    fn slowest_peer_clock(&self, id: PartitionId, is_short: bool, now: Now) -> Millis {
        let clock = |to: &PartitionId| {
            let Some(owed) = self.copies.owed.get(&(id, *to)) else { return Millis(0) };
            let has_waited = owed.first_round_at.is_some_and(|at| now.mono >= at + FIRST_CLOCK_MS);
            match owed.compared {
                Some(at) => Millis(owed.stamp.0.saturating_add(now.mono.saturating_sub(at))),
                None if is_short && has_waited => Millis::LATEST,
                None => Millis(0),
            }
        };
        self.copies.others.get(&id).into_iter().flatten().map(clock).min().unwrap_or(Millis::LATEST)
    }
}
