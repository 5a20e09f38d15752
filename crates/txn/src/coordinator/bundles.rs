//! Group commit (DeWitt et al., SIGMOD 1984) over partitions: small writes that arrive together are
//! committed as one transaction, a *bundle*.
//!
//! A share of a bundle is the shares of its members end to end, in the same order at every partition. So
//! its commit runs the members one after the other, for one prepare, intent and mark a partition.
//! A participant turns it down if its replies would take large values to work out.
//!
//! No member is to suffer for another. All need the same majorities, and a bundle has one attempt: if
//! that is refused, wounded or slow, the members go on alone, each to its own end.

use super::{ClientId, Transactions, Txn, TxnEffect};
use crate::protocol::{Ended, Mode, Share, Work};
use hashbrown::hash_map::{Entry, HashMap};
use quorate_base::ids::{Now, PartitionId};
use quorate_batch::machine::{Machine, Scope};
use quorate_batch::{Batch, Replies};
use quorate_cluster::topology::Placement;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Members of a bundle at most.
const MEMBERS_MAX: usize = 128;

/// A transaction of more bytes gains little, and goes alone.
const MEMBER_BYTES_MAX: usize = 4 << 10;

/// A bundle's votes go by way of the Coordinator. That pays if it divides the prepares by so much.
const SAVING_MIN: usize = 2;

/// After so long a bundle is polled: if it waits for a lock, that ends its attempt.
pub(super) const SLOW_MS: u64 = 100;

/// A transaction that a client asks for.
pub type Arrival = (ClientId, Work);

/// The numbers of the replica sets that a transaction needs a majority of, in order.
type ReplicaSets = SmallVec<[u16; 4]>;

/// What decides on the next bundles.
#[derive(Debug)]
pub(super) struct Bundling {
    /// A number for each partition, the same where the same nodes hold it.
    replica_sets: Vec<u16>,
    /// How many operations of the writes under way begin with a key, by its hash. A transaction that
    /// needs such a key would make its bundle wait.
    busy_keys: HashMap<u64, u32, foldhash::fast::FixedState>,
    /// The size of a bundle. It is halved when one fails, shrinks with each wound, and grows with each
    /// tick and each bundle that commits.
    members_max: usize,
    /// The last tick has found a slow bundle: a partition may hang, and would hold up the next one too.
    pub(super) is_held_up: bool,
}

impl Bundling {
    pub(super) fn new(placement: &Placement) -> Bundling {
        let mut numbers = BTreeMap::new();
        let number = |id: PartitionId| {
            let mut nodes = placement.replicas(id).to_vec();
            nodes.sort_unstable();
            *numbers.entry(nodes).or_insert(id.0)
        };
        Bundling {
            replica_sets: placement.partitions().map(number).collect(),
            busy_keys: HashMap::default(),
            members_max: MEMBERS_MAX,
            is_held_up: false,
        }
    }

    pub(super) fn tick(&mut self) {
        self.grow();
        self.is_held_up = false;
        if self.busy_keys.is_empty() {
            self.busy_keys.shrink_to(MEMBERS_MAX);
        }
    }

    fn grow(&mut self) {
        self.members_max = MEMBERS_MAX.min(self.members_max + 1);
    }

    /// Wounds show that other nodes want the same keys. A bundle would wait with many keys locked.
    pub(super) fn note_wound(&mut self) {
        self.members_max = self.members_max.saturating_sub(1);
    }

    pub(super) fn note_begun(&mut self, work: &Work) {
        first_keys(work).for_each(|hash| *self.busy_keys.entry(hash).or_default() += 1);
    }

    fn note_ended(&mut self, work: &Work) {
        for hash in first_keys(work) {
            if let Entry::Occupied(count) = self.busy_keys.entry(hash) {
                count.replace_entry_with(|_, count| (count > 1).then_some(count - 1));
            }
        }
    }
}

impl<M: Machine> Transactions<M> {
    /// Begins transactions that have arrived together, in any order, as [`Transactions::begin`] does.
    pub fn begin_all(&mut self, arrivals: Vec<Arrival>, now: Now, effects: &mut Vec<TxnEffect>) {
        if arrivals.len().min(self.bundling.members_max) < SAVING_MIN || self.bundling.is_held_up {
            return self.begin_each(arrivals, now, effects);
        }
        let (mut open, mut alone) = (BTreeMap::<_, Vec<Arrival>>::new(), Vec::new());
        for (client, work) in arrivals {
            if !self.suits_bundle(&work) {
                alone.push((client, work));
                continue;
            }
            // A TTL needs an extra lock round, so such a write is not grouped with others.
            let uses_clock = super::timestamp::uses_clock::<M>(&work);
            let kind = (self.strength(work.shares[0].0), self.replica_sets(&work), uses_clock);
            let members = open.entry(kind).or_default();
            members.push((client, work));
            if members.len() >= self.bundling.members_max {
                self.begin_bundle(std::mem::take(members), now, effects);
            }
        }
        open.into_values().for_each(|members| self.begin_bundle(members, now, effects));
        // These come last, so they wait for the bundles and do not wound them.
        self.begin_each(alone, now, effects);
    }

    fn begin_each(&mut self, arrivals: Vec<Arrival>, now: Now, effects: &mut Vec<TxnEffect>) {
        arrivals.into_iter().for_each(|(client, work)| self.begin(client, work, now, effects));
    }

    /// Whether work is a small write of free keys that commits by votes alone and under no condition.
    fn suits_bundle(&self, work: &Work) -> bool {
        let [(first, _), _, ..] = work.shares[..] else { return false };
        let is_plain = |(id, share): &(PartitionId, Share)| {
            self.strength(*id) == self.strength(first)
                && share.watched.is_empty()
                && share.claims.is_empty()
                && share.batch.iter().all(|op| {
                    M::scope(op.head.code) == Scope::Keys
                        && M::stretches(&op) == 0
                        && !M::repeats(op.head.code)
                })
        };
        let bytes: usize = work.shares.iter().map(|(_, share)| share.batch.written_bytes()).sum();
        work.mode == Mode::Write
            && !work.is_one
            && bytes <= MEMBER_BYTES_MAX
            && self.strength(first).is_logged()
            && work.shares.iter().all(is_plain)
            && !first_keys(work).any(|hash| self.bundling.busy_keys.contains_key(&hash))
    }

    fn replica_sets(&self, work: &Work) -> ReplicaSets {
        let sets =
            work.shares.iter().filter_map(|(id, _)| self.bundling.replica_sets.get(id.index()));
        let mut sets: ReplicaSets = sets.copied().collect();
        sets.sort_unstable();
        sets.dedup();
        sets
    }

    fn begin_bundle(&mut self, members: Vec<Arrival>, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(work) = join(&members) else {
            return self.begin_each(members, now, effects);
        };
        let Some(txn) = self.admit(members[0].0, work, now, effects) else { return };
        txn.members = members;
        let sequence = txn.id.sequence;
        self.attempt(sequence, now, effects);
    }

    /// Has the members of a bundle go on alone, with its age and its patience. It is aborted, or has
    /// never begun.
    pub(super) fn dissolve(&mut self, sequence: u64, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(bundle) = self.retire(sequence) else { return };
        self.bundling.members_max = self.bundling.members_max.min(bundle.members.len() / 2);
        for (client, work) in bundle.members {
            let Some(txn) = self.admit(client, work, now, effects) else { continue };
            (txn.age.time, txn.until) = (bundle.age.time, bundle.until);
            let sequence = txn.id.sequence;
            self.attempt(sequence, now, effects);
        }
    }

    fn retire(&mut self, sequence: u64) -> Option<Box<Txn>> {
        self.active.remove(&sequence).inspect(|txn| self.bundling.note_ended(&txn.work))
    }

    /// Forgets a transaction, and tells its client how it has ended, or those of its members.
    pub(super) fn answer(&mut self, sequence: u64, ended: Ended, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.retire(sequence) else { return };
        match ended {
            _ if !txn.is_bundle() => effects.push(TxnEffect::Reply(txn.client, ended)),
            Ended::Done(replies) => {
                self.bundling.grow();
                self.counts.bundled += txn.members.len() as u64;
                split(&txn, &replies, effects);
            }
            _ => effects.extend(
                txn.members.iter().map(|(client, _)| TxnEffect::Reply(*client, ended.clone())),
            ),
        }
    }
}

/// The hashes of the first keys of a write's operations. Most operations have no other.
fn first_keys(work: &Work) -> impl Iterator<Item = u64> {
    let shares = work.shares.iter().filter(|_| work.mode == Mode::Write);
    shares.flat_map(|(_, share)| share.batch.heads()).map(|head| head.hash)
}

/// The work of a bundle, if that saves enough.
fn join(members: &[Arrival]) -> Option<Work> {
    let mut all: Vec<_> = members.iter().flat_map(|(_, work)| &work.shares).collect();
    // Stable: the members keep their order.
    all.sort_by_key(|(id, _)| *id);
    let by_partition = || all.chunk_by(|one, other| one.0 == other.0);
    if all.is_empty() || by_partition().count() * SAVING_MIN > all.len() {
        return None;
    }
    let shares = by_partition().map(|shares| {
        (shares[0].0, Batch::concat(shares.iter().map(|(_, share)| &share.batch)).into())
    });
    Some(Work { mode: Mode::Write, shares: shares.collect(), script: Batch::new(), is_one: false })
}

/// Gives each member its part of the replies of each share.
fn split(bundle: &Txn, replies: &[Replies], effects: &mut Vec<TxnEffect>) {
    let mut unread: Vec<_> =
        replies.iter().map(|all| (0..all.len()).map(|index| all.get(index))).collect();
    for (client, work) in &bundle.members {
        let parts = work.shares.iter().map(|(id, share)| {
            let place = bundle.work.shares.partition_point(|(other, _)| other < id);
            let mut part = Replies::with_capacity(share.batch.len());
            unread
                .get_mut(place)
                .into_iter()
                .flatten()
                .take(share.batch.len())
                .for_each(|reply| part.push(reply));
            part
        });
        effects.push(TxnEffect::Reply(*client, Ended::Done(parts.collect())));
    }
}
