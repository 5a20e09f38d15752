//! Group commit (DeWitt et al., SIGMOD 1984) across partitions: small writes that arrive together
//! commit as one transaction.
//!
//! On each partition, the group runs its members' operations, in the same order everywhere. The
//! members thus run serially, and each partition needs to prepare and commit only once. For
//! example, `MSET a 1 b 1` and `MSET a 2 b 2` on two partitions need two prepares instead of four,
//! and leave `a` equal to `b`.
//!
//! One member must not cause another to fail. Writes are therefore grouped only if their partitions
//! are on the same sets of nodes, so that an outage affects all members alike. A group also gets
//! only one attempt. If that attempt aborts because of a rejection, a lock conflict or a delay, the
//! members continue as separate transactions.

use super::{ClientId, Transactions, Txn, TxnEffect};
use crate::protocol::{Mode, TxnPart, TxnRequest, TxnResult};
use hashbrown::hash_map::{Entry, HashMap};
use quorate_base::ids::{Now, PartitionId};
use quorate_base::partition_map::PartitionMap;
use quorate_batch::machine::{StateMachine, covers_partition};
use quorate_batch::{Batch, Replies};
use quorate_cluster::placement::Placement;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The maximum number of transactions in a group.
const MEMBERS_MAX: usize = 128;

/// The maximum size of a member, in bytes. A larger transaction gains little and commits alone.
const MEMBER_BYTES_MAX: usize = 4 << 10;

/// The minimum factor by which a group must reduce the number of prepares. A group's votes go
/// through the Coordinator, so a smaller saving does not pay.
const SAVING_MIN: usize = 2;

/// The age at which a group's voters are polled, in ms. If the group is waiting for a lock, its
/// attempt is aborted.
pub(super) const SLOW_MS: u64 = 100;

/// A client's transaction request.
pub type ClientTxn = (ClientId, TxnRequest);

/// The sorted ids of the replica sets in which a transaction needs a quorum. Only transactions with
/// equal lists are grouped, so that an outage affects all members alike.
type ReplicaSets = SmallVec<u32, 4>;

/// The state that decides which transactions are grouped.
#[derive(Debug)]
pub(super) struct GroupCommit {
    /// The replica set id of each partition. Partitions stored on the same nodes have the same id.
    replica_sets: PartitionMap<u32>,
    /// The number of in-flight write operations for each hash of a first key. A transaction that
    /// needs such a key would block its whole group.
    busy_keys: HashMap<u64, u32, foldhash::fast::FixedState>,
    /// The current limit on the group size. A failed group sets it to at most half of that group's
    /// size. It shrinks by one per wound, and grows by one per tick and per committed group.
    members_max: usize,
    /// Whether the last tick found a slow group. If so, no groups are formed, because a hung
    /// partition would block them too.
    pub(super) is_stalled: bool,
}

/// Returns the id of each partition's set of nodes.
fn replica_sets(placement: &Placement) -> PartitionMap<u32> {
    let mut numbers = BTreeMap::new();
    let number = |id: PartitionId| {
        let mut nodes = placement.replicas(id).to_vec();
        nodes.sort_unstable();
        (id, *numbers.entry(nodes).or_insert(id.0))
    };
    placement.partitions().map(number).collect()
}

impl GroupCommit {
    pub(super) fn new(placement: &Placement) -> GroupCommit {
        GroupCommit {
            replica_sets: replica_sets(placement),
            busy_keys: HashMap::default(),
            members_max: MEMBERS_MAX,
            is_stalled: false,
        }
    }

    pub(super) fn set_placement(&mut self, placement: &Placement) {
        self.replica_sets = replica_sets(placement);
    }

    pub(super) fn tick(&mut self) {
        self.grow();
        self.is_stalled = false;
        if self.busy_keys.is_empty() {
            self.busy_keys.shrink_to(MEMBERS_MAX);
        }
    }

    fn grow(&mut self) {
        self.members_max = MEMBERS_MAX.min(self.members_max + 1);
    }

    /// Reduces the group size after a wound. Wounds indicate contention with other nodes, under
    /// which a group would wait while holding many locks.
    pub(super) fn note_wound(&mut self) {
        self.members_max = self.members_max.saturating_sub(1);
    }

    pub(super) fn note_begun(&mut self, work: &TxnRequest) {
        first_keys(work).for_each(|hash| *self.busy_keys.entry(hash).or_default() += 1);
    }

    fn note_ended(&mut self, work: &TxnRequest) {
        for hash in first_keys(work) {
            if let Entry::Occupied(count) = self.busy_keys.entry(hash) {
                count.replace_entry_with(|_, count| (count > 1).then_some(count - 1));
            }
        }
    }
}

impl<M: StateMachine> Transactions<M> {
    /// Like [`Transactions::begin`], for transactions that arrived together. They may be grouped,
    /// and may run in any order.
    pub fn begin_all(&mut self, arrivals: Vec<ClientTxn>, now: Now, effects: &mut Vec<TxnEffect>) {
        if arrivals.len().min(self.group_commit.members_max) < SAVING_MIN
            || self.group_commit.is_stalled
        {
            return self.begin_each(arrivals, now, effects);
        }
        let (mut open, mut alone) = (BTreeMap::<_, Vec<ClientTxn>>::new(), Vec::new());
        for (client, work) in arrivals {
            if !self.can_join_group(&work) {
                alone.push((client, work));
                continue;
            }
            // A TTL needs an extra lock round, so such writes are grouped only with each other.
            let uses_clock = super::timestamp::uses_clock::<M>(&work);
            let kind = (
                self.routes.durability_level(work.parts[0].0),
                self.replica_sets(&work),
                uses_clock,
            );
            let members = open.entry(kind).or_default();
            members.push((client, work));
            if members.len() >= self.group_commit.members_max {
                self.begin_group(std::mem::take(members), now, effects);
            }
        }
        open.into_values().for_each(|members| self.begin_group(members, now, effects));
        // Begin these last, so that they are younger and wait for the groups instead of wounding
        // them.
        self.begin_each(alone, now, effects);
    }

    fn begin_each(&mut self, arrivals: Vec<ClientTxn>, now: Now, effects: &mut Vec<TxnEffect>) {
        arrivals.into_iter().for_each(|(client, work)| self.begin(client, work, now, effects));
    }

    /// Returns whether a request may join a group: a small, unconditional write to uncontended keys
    /// that commits by votes alone.
    fn can_join_group(&self, work: &TxnRequest) -> bool {
        let [(first, _), _, ..] = work.parts[..] else { return false };
        let is_plain = |(id, part): &(PartitionId, TxnPart)| {
            self.routes.durability_level(*id) == self.routes.durability_level(first)
                && part.watched.is_empty()
                && part.locks.is_empty()
                && part.batch.tag.is_none()
                && part
                    .batch
                    .iter()
                    .all(|op| !covers_partition::<M>(&op) && M::max_growth(&op) == 0)
        };
        let bytes: usize = work.parts.iter().map(|(_, part)| part.batch.encoded_len()).sum();
        work.mode == Mode::Write
            && !work.is_all_or_nothing
            && bytes <= MEMBER_BYTES_MAX
            && self.routes.durability_level(first).is_logged()
            && work.parts.iter().all(is_plain)
            && !first_keys(work).any(|hash| self.group_commit.busy_keys.contains_key(&hash))
    }

    fn replica_sets(&self, work: &TxnRequest) -> ReplicaSets {
        let sets = work.parts.iter().filter_map(|(id, _)| self.group_commit.replica_sets.get(*id));
        let mut sets: ReplicaSets = sets.copied().collect();
        sets.sort_unstable();
        sets.dedup();
        sets
    }

    fn begin_group(&mut self, members: Vec<ClientTxn>, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(work) = join(&members).filter(|work| !self.routes.is_outdated(work)) else {
            return self.begin_each(members, now, effects);
        };
        let Some(txn) = self.admit(members[0].0, work, now, effects) else { return };
        txn.members = members;
        let sequence = txn.id.sequence;
        self.attempt(sequence, now, effects);
    }

    /// Splits a group into separate transactions, which inherit its age and deadline. The group
    /// must be aborted or not yet started.
    pub(super) fn split_group(&mut self, sequence: u64, now: Now, effects: &mut Vec<TxnEffect>) {
        let group = self.remove_active(sequence);
        self.group_commit.members_max = self.group_commit.members_max.min(group.members.len() / 2);
        for (client, work) in group.members {
            let Some(txn) = self.admit(client, work, now, effects) else { continue };
            (txn.age.time, txn.deadline) = (group.age.time, group.deadline);
            let sequence = txn.id.sequence;
            self.attempt(sequence, now, effects);
        }
    }

    fn remove_active(&mut self, sequence: u64) -> Box<Txn> {
        let txn = self.active.remove(sequence);
        self.group_commit.note_ended(&txn.request);
        txn
    }

    /// Removes a transaction and returns the result to its client, or to the clients of its
    /// members.
    pub(super) fn finish(&mut self, sequence: u64, ended: TxnResult, effects: &mut Vec<TxnEffect>) {
        let txn = self.remove_active(sequence);
        match ended {
            _ if !txn.is_group_commit() => effects.push(TxnEffect::Reply(txn.client, ended)),
            TxnResult::Done(replies) => {
                self.group_commit.grow();
                self.counts.group_committed += txn.members.len() as u64;
                split_replies(&txn, &replies, effects);
            }
            _ => effects.extend(
                txn.members.iter().map(|(client, _)| TxnEffect::Reply(*client, ended.clone())),
            ),
        }
    }
}

/// Returns the hash of the first key of each operation in a write. Most operations have only one
/// key.
fn first_keys(work: &TxnRequest) -> impl Iterator<Item = u64> {
    let parts = work.parts.iter().filter(|_| work.mode == Mode::Write);
    parts.flat_map(|(_, part)| part.batch.heads()).map(|head| head.hash)
}

/// Merges the members into one request. Returns `None` if that saves too few prepares.
fn join(members: &[ClientTxn]) -> Option<TxnRequest> {
    let mut all: Vec<_> = members.iter().flat_map(|(_, work)| &work.parts).collect();
    // The sort is stable, so the members keep their order.
    all.sort_by_key(|(id, _)| *id);
    let by_partition = || all.chunk_by(|one, other| one.0 == other.0);
    if all.is_empty() || by_partition().count() * SAVING_MIN > all.len() {
        return None;
    }
    let merged = by_partition().map(|same_partition| {
        (
            same_partition[0].0,
            Batch::concat(same_partition.iter().map(|(_, part)| &part.batch)).into(),
        )
    });
    Some(TxnRequest {
        mode: Mode::Write,
        parts: merged.collect(),
        coordinator_ops: Batch::new(),
        is_all_or_nothing: false,
        allowance: 0,
    })
}

/// Distributes the replies of a committed group to its members.
fn split_replies(group: &Txn, replies: &[Replies], effects: &mut Vec<TxnEffect>) {
    let mut unread: Vec<_> =
        replies.iter().map(|all| (0..all.len()).map(|index| all.get(index))).collect();
    for (client, work) in &group.members {
        let parts = work.parts.iter().map(|(id, request)| {
            let place = group.request.parts.partition_point(|(other, _)| other < id);
            let mut part = Replies::with_capacity(request.batch.len());
            unread
                .get_mut(place)
                .into_iter()
                .flatten()
                .take(request.batch.len())
                .for_each(|reply| part.push(reply));
            part
        });
        effects.push(TxnEffect::Reply(*client, TxnResult::Done(parts.collect())));
    }
}
