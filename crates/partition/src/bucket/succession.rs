//! A node's part in a [split or merge](quorate_cluster::map::repartition).
//!
//! The old partitions are the *parents*, and the new ones their *children*. A parent logs a *seal*,
//! after which its keys never change. Each node then passes the keys from its replica of the parent
//! to its replicas of the children, which may be on other threads.
//!
//! ```text
//!  parent    serving ── seal applied ──▶ keyless
//!                                   │ keys, by hash slot
//!                                   ▼
//!  child     empty, without voters ── all slots have arrived ──▶ a voter with an empty log
//!                 └─────────────────── the leader's snapshot ──▶ an ordinary follower
//! ```
//!
//! All replicas of a parent have the same keys after the seal, so all replicas of a child start
//! alike, and no key crosses the network. A node that has missed the seal needs a snapshot from the
//! child's leader instead. That node's replica of the child may still vote in elections, like any
//! follower that lags.

use super::{Bucket, Outbox};
use crate::partition::Partition;
use crate::replica::{Inheritance, Replica};
use quorate_base::ids::{Millis, NodeId, Now, PartitionId, ReplicaId};
use quorate_base::rules::{Rule, enabled};
use quorate_base::schema::Stage;
use quorate_base::slots::SlotRange;
use quorate_batch::machine::StateMachine;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::reports::RepartitionReport;
use std::collections::BTreeMap;

/// The time in ms for which a sealed partition remains after its last transaction. A Coordinator
/// that has lost a reply can get it meanwhile. Afterwards, it reports an unknown outcome.
const LINGER_MS: u64 = 10_000;

/// The splits and merges in which a Bucket takes part.
#[derive(Debug, Default)]
pub struct Succession {
    parents: BTreeMap<PartitionId, Successors>,
    /// The slots of each child.
    children: BTreeMap<PartitionId, SlotRange>,
    /// The local replicas that wait for their keys: their groups' first voters, and the keys so
    /// far.
    waiting: BTreeMap<PartitionId, (Vec<ReplicaId>, Vec<Inheritance>)>,
    /// The monotonic time in ms since which each sealed replica has had no transaction. Followers
    /// keep it too, because frequent changes of leader would otherwise prevent the deletion.
    finished_since: BTreeMap<PartitionId, u64>,
}

/// The recipients of a sealed partition's keys.
#[derive(Debug)]
enum Successors {
    /// These children get these slots, if the seal belongs to this attempt.
    Children(u64, Vec<(PartitionId, SlotRange)>),
    /// No replica on this node needs the keys.
    Nobody,
}

impl Succession {
    /// Adopts the splits and merges of a map, on node `own`.
    pub fn set_map(&mut self, map: &ClusterMap, own: NodeId) {
        let sealed = map
            .schema
            .extents()
            .filter(|(id, one)| one.stage == Stage::Sealed && map.repartition_of(*id).is_none());
        self.parents = sealed.map(|(id, _)| (id, Successors::Nobody)).collect();
        self.children.clear();
        for change in map.repartitions.iter().filter(|one| one.nodes.contains(&own)) {
            let children = || change.children.iter().copied().zip(change.slots.iter().copied());
            self.children.extend(children());
            for &id in &change.parents {
                let share = |(child, slots)| {
                    Some((child, map.schema.extent(id)?.slots.intersection(slots)?))
                };
                self.parents.insert(
                    id,
                    Successors::Children(change.attempt, children().filter_map(share).collect()),
                );
            }
        }
    }

    pub(super) fn forget(&mut self, id: PartitionId) {
        self.waiting.remove(&id);
        self.finished_since.remove(&id);
    }

    /// Takes the keys from a sealed partition, as soon as its own log proves the seal.
    #[cold]
    pub(super) fn pass_on<M: StateMachine>(
        &self,
        partition: &mut Partition<M>,
        now: Now,
        out: &mut Outbox,
    ) {
        let has_passed =
            partition.replica().txns.intents().is_empty() && self.take_keys(partition, now, out);
        // Clients wait for the children. The seal's outcome, and then the commit index, must
        // therefore reach the followers now, and not with the next tick or heartbeat.
        let timestamp = partition.replica().last_timestamp();
        if let Some(pipeline) =
            partition.pipeline_mut().filter(|one| one.leads() && (has_passed || one.has_markers()))
        {
            pipeline.set_time(timestamp);
        }
    }

    fn take_keys<M: StateMachine>(
        &self,
        partition: &mut Partition<M>,
        now: Now,
        out: &mut Outbox,
    ) -> bool {
        let (Partition { local, snapshots, .. }, all) =
            (partition, [(PartitionId::CLOSED, SlotRange::ALL)]);
        let (recipients, to) =
            match self.parents.get(&local.id).zip(local.replica.tables().restrictions.seal()) {
                Some((Successors::Children(attempt, recipients), seal))
                    if *attempt == seal.attempt =>
                {
                    (&recipients[..], &mut out.inheritances)
                }
                Some((Successors::Nobody, _)) => (&all[..], &mut out.discarded),
                _ => return false,
            };
        out.snapshot_requests
            .extend(snapshots.abandon_copy(local).map(|request| (local.id, request)));
        let clock = local
            .clock
            .known()
            .map(|(then, mono)| Millis(then.0.saturating_add(now.mono.saturating_sub(mono))));
        to.extend(local.replica.give_up_keys(recipients, clock));
        true
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Makes an empty replica wait for the keys of its parents. It then founds its group with these
    /// `voters`.
    pub fn await_keys(&mut self, id: PartitionId, voters: Vec<ReplicaId>) {
        self.succession.waiting.insert(id, (voters, Vec::new()));
        self.participation.wait_for_keys(id);
    }

    /// Accepts some of a child's keys. With the last of them, its replica becomes a voter.
    pub fn inherit(&mut self, inheritance: Inheritance, now: Now, out: &mut Outbox) {
        let (id, Succession { children, waiting, .. }) = (inheritance.child, &mut self.succession);
        let Some(((_, parts), slots)) = waiting.get_mut(&id).zip(children.get(&id)) else {
            return out.discarded.push(inheritance);
        };
        // A parent passes its keys on again if it installs a snapshot that still has them.
        out.discarded.extend(parts.extract_if(.., |part| part.slots() == inheritance.slots()));
        parts.push(inheritance);
        if !Inheritance::is_complete(parts, *slots) {
            return;
        }
        let Some(((voters, parts), partition)) = waiting.remove(&id).zip(self.partitions.touch(id))
        else {
            return;
        };
        if !partition.pipeline_mut().is_some_and(|pipeline| pipeline.group_mut().found(&voters)) {
            return out.discarded.extend(parts);
        }
        let clock = parts
            .iter()
            .filter_map(|part| part.clock)
            .max()
            .filter(|_| enabled(Rule::ChildrenInheritClocks));
        let local = &mut partition.local;
        local.replica = Replica::inherit(id, local.replica.tables().hasher(), parts);
        clock.into_iter().for_each(|clock| {
            local.clock.follow(clock.max(local.replica.last_timestamp()), now.mono)
        });
        self.maintenance.configure(partition);
        self.participation.end_waits(&mut self.partitions, Some(id), now);
        if !self.participation.is_suspect(id) {
            self.campaign_if_founder(id);
        }
    }

    /// Returns the keys of a sealed partition whose log is being replayed. At the log's end,
    /// `is_final` ignores the transactions that an unsafe recovery has left in doubt.
    pub fn take_recovered_keys(&mut self, id: PartitionId, is_final: bool) -> Vec<Inheritance> {
        let mut out = Outbox::default();
        if let Some(partition) = self.partitions.get_mut(id)
            && partition.replica().has_sealed_keys()
            && (is_final || partition.replica().txns.intents().is_empty())
        {
            self.succession.take_keys(partition, Now::default(), &mut out);
        }
        out.inheritances
    }

    /// Ends the waits that have timed out or become pointless, and retries the transfers that
    /// lacked a map.
    pub(super) fn tick_succession(&mut self, now: Now, out: &mut Outbox) {
        self.participation.end_waits(&mut self.partitions, None, now);
        let is_saved =
            |id: &PartitionId| self.partitions.get(*id).is_none_or(|one| one.snapshots.exists());
        out.discarded.extend(
            self.succession
                .waiting
                .extract_if(.., |id, _| is_saved(id))
                .flat_map(|(_, (_, parts))| parts),
        );
        for &id in self.succession.parents.keys() {
            let Some(partition) = self.partitions.get(id) else { continue };
            let replica = partition.replica();
            let has_transactions =
                !replica.txns.intents().is_empty() || !replica.txns.outcomes().is_empty();
            if replica.tables().restrictions.seal().is_some()
                && (!has_transactions || !enabled(Rule::SealedPartitionsKeepOutcomes))
                && (partition.is_led_here() || enabled(Rule::DeletionsOutlastLeaders))
            {
                self.succession.finished_since.entry(id).or_insert(now.mono);
            } else {
                self.succession.finished_since.remove(&id);
            }
            if replica.has_sealed_keys() {
                self.partitions.mark_dirty(id);
            }
        }
    }

    /// Returns the Bucket's progress in the splits and merges.
    pub fn report_succession(&self, now: Now) -> RepartitionReport {
        let mut report = RepartitionReport::default();
        for partition in self.partitions() {
            let (id, replica) = (partition.id(), partition.replica());
            if partition.snapshots.exists() {
                report.saved.extend(self.succession.children.contains_key(&id).then_some(id));
            } else if self.succession.waiting.contains_key(&id) || replica.is_inherited() {
                report.founding.push(id);
            }
            report.steady.extend(self.is_steady(partition).then_some(id));
            let finished_since = self.succession.finished_since.get(&id);
            if finished_since.is_some_and(|since| now.mono.saturating_sub(*since) >= LINGER_MS)
                && partition.is_led_here()
                // The archive cannot restore the children without their parents' last entries.
                && (partition.tail().bytes() == 0 || !enabled(Rule::ParentsAwaitTheArchive))
                && (partition.is_idle() || !enabled(Rule::SealedPartitionsKeepOutcomes))
            {
                report.finished.push(id);
            }
        }
        report
    }
}
