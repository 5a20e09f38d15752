//! Paces the comparison of a worker thread's replicas, and acts on the replicas that it rejects.
//!
//! Routine rounds share a budget of bytes per second, so their cost does not depend on the number
//! of partitions. A round runs faster if an operator or a repair waits for it, or if it keeps old
//! values in memory. The extra work of a routine round is deducted from later ticks.

use super::leadership::transferee;
use super::maintenance::request_snapshot;
use super::partition_set::TICKS_A_SECOND;
use super::{Bucket, Outbox};
use crate::comparer::{Comparer, round_bytes};
use crate::snapshots::ToSnapshotStore;
use crate::{Liveness, Partition};
use quorate_base::ids::{NodeId, Now, PartitionId, Term};
use quorate_batch::machine::StateMachine;
use quorate_cluster::comparison::{DigestReport, RoundPurpose};
use quorate_consensus::Progress;

/// The most bytes that one tick hashes, which takes a few milliseconds.
const TICK_BYTES_MAX: usize = 4 << 20;

/// The bytes per tick, beyond the old values of changed keys, that a routine round hashes while it
/// keeps memory in use.
const RETAINING_TICK_BYTES: usize = 512 << 10;

/// The budget of a Bucket's routine rounds.
#[derive(Debug, Default)]
pub struct ComparisonPace {
    /// The bytes per second that routine rounds may hash. With 0, no routine round begins.
    pub rate: usize,
    /// The bytes that they may hash now. It is negative after extra work.
    credit: isize,
    /// The number of ticks, by which the partitions take turns in going first.
    ticks: usize,
}

impl ComparisonPace {
    /// Starts a tick. With the rate 0, rounds that have already begun finish at full speed.
    fn refill(&mut self) {
        let share = self.rate.div_ceil(TICKS_A_SECOND).min(TICK_BYTES_MAX) as isize;
        self.ticks = self.ticks.wrapping_add(1);
        self.credit = match share {
            0 => TICK_BYTES_MAX as isize,
            _ => share.min(self.credit + share),
        };
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Handles a follower's progress in a round.
    pub fn on_digest_report(&mut self, id: PartitionId, report: DigestReport, now: Now) {
        if let Some(Partition { local, comparer, .. }) = self.partitions.get_mut(id)
            && let Some(pipeline) = local.kind.pipeline()
        {
            comparer.on_report(pipeline.group(), report, now.mono);
        }
    }

    /// Requests a prompt comparison of all slots. Returns the lowest round whose result covers all
    /// earlier writes, or `None` unless this Bucket leads the partition and compares its replicas.
    pub fn request_check(&mut self, id: PartitionId, now: Now) -> Option<u64> {
        let Partition { local, comparer, .. } = self.partitions.touch(id)?;
        comparer.request_check(local, now.mono)
    }

    /// Keeps the version of `node`, and rebuilds the replicas that differ from it. Returns false
    /// unless this Bucket leads the partition, its replicas differ, and the node has one that votes.
    pub fn keep_version(&mut self, id: PartitionId, node: NodeId, now: Now) -> bool {
        let partition = self.partitions.touch(id);
        partition.is_some_and(|one| one.comparer.choose(&one.local, node, now.mono))
    }

    /// Flips a bit of a string in the local replicas, as faulty memory would. Returns the number of
    /// changed replicas. Only tests use it.
    pub fn corrupt(&mut self, key: &[u8]) -> u64 {
        let replicas = self.partitions.iter_mut().map(|partition| &mut partition.local.replica);
        replicas.map(|replica| u64::from(replica.flip_bit(key))).sum()
    }

    /// Runs one tick of the comparison.
    pub(super) fn compare(&mut self, now: Now, out: &mut Outbox) {
        let mut ids = self.partitions.active_ids();
        self.pace.refill();
        let first = self.pace.ticks % ids.len().max(1);
        ids.rotate_left(first);
        let begun = self.partitions.active_mut().map(|one| one.comparer.routine_bytes());
        let (mut begun, mut left) = (begun.sum::<usize>(), TICK_BYTES_MAX);
        for id in ids {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            left = left.saturating_sub(advance_digest(partition, &mut self.pace, left, out));
            let Partition { local, comparer, .. } = &mut *partition;
            let has_room = self.pace.rate > 0 && begun < round_bytes();
            begun -= comparer.routine_bytes();
            let has_proposed = comparer.lead(local, &self.liveness, has_room, now);
            begun += comparer.routine_bytes();
            out.audited.append(&mut comparer.events);
            if Comparer::is_busy(local) {
                let report = comparer.report(local, now.mono);
                out.digest_reports.extend(report.map(|(leader, report)| (leader, id, report)));
            }
            if std::mem::take(&mut comparer.wants_snapshot) {
                request_snapshot(partition, out);
            }
            if must_be_discarded(partition, &self.liveness) {
                self.participation.discard(id);
            }
            if hand_over_if_barred(partition, &self.liveness) || has_proposed {
                self.partitions.mark_dirty(id);
            }
        }
    }
}

/// Advances a replica's digest by at most about `left` bytes, and returns the work in bytes.
fn advance_digest<M: StateMachine>(
    partition: &mut Partition<M>,
    pace: &mut ComparisonPace,
    left: usize,
    out: &mut Outbox,
) -> usize {
    let Some(purpose) = partition.comparer.work() else { return 0 };
    let (is_routine, tables) = (purpose == RoundPurpose::Routine, partition.replica().tables());
    let budget = left.min(match tables.verifier.retained_bytes(&tables.keyspace) {
        _ if !is_routine => TICK_BYTES_MAX,
        Some(backlog) => backlog + RETAINING_TICK_BYTES,
        None => pace.credit.max(0) as usize,
    });
    if budget == 0 {
        return 0;
    }
    let (work, piece) = partition.comparer.advance(&mut partition.local, budget);
    pace.credit -= if is_routine { work as isize } else { 0 };
    out.snapshot_requests.extend(piece.map(|piece| (partition.id(), ToSnapshotStore::Save(piece))));
    work
}

/// Returns whether the leader has ordered this replica's rebuild, and the other voters are still a
/// quorum. The order may be old, for example if this node has been down since.
fn must_be_discarded<M: StateMachine>(partition: &Partition<M>, liveness: &Liveness) -> bool {
    let divergence = partition.findings().and_then(|findings| findings.divergence.as_ref());
    let Some((divergence, pipeline)) = divergence.zip(partition.pipeline()) else { return false };
    let (group, voters) = (pipeline.group(), &pipeline.group().members().voters);
    let others = voters.iter().filter(|voter| liveness.is_available(voter.node()));
    divergence.discarded == Some(group.id())
        && !group.is_behind()
        && group.leader().is_some_and(|leader| leader != group.id())
        && others.filter(|voter| **voter != group.id()).count() > voters.len() / 2
}

/// Passes on the leadership of a replica that may not serve. Returns whether raft has new work.
fn hand_over_if_barred<M: StateMachine>(partition: &mut Partition<M>, liveness: &Liveness) -> bool {
    let (id, is_rejected) = (partition.id(), partition.local.is_rejected());
    let Partition { local, comparer, .. } = partition;
    let Some(pipeline) = local.kind.pipeline_mut() else { return false };
    let group = pipeline.group_mut();
    if !comparer.is_barred(Term(group.term())) || group.is_transferring() {
        return false;
    }
    if !is_rejected {
        return group.resign();
    }
    let may_serve = |one: &Progress| {
        liveness.is_available(one.id.node())
            && liveness.announcements.is_current(id, one.id)
            && !local.replica.comparison.rejects(one.id.node())
    };
    transferee(group, may_serve).is_some_and(|successor| pipeline.transfer(successor.id))
}
