//! What a gathered transaction comes to: its script, run on scratch tables with the images that its
//! partitions have sent, and which of their keys it has changed. Or what follows from the answers to a few
//! questions.

use super::{Grant, Transactions, TxnEffect, granted};
use crate::claims::share_claims;
use crate::protocol::{Claim, Ended, Granule, Prepared, Share, Work};
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex, TxnId};
use quorate_base::rules::{Rule, kept};
use quorate_batch::machine::{AnswerBytes, Answered, Effort, Machine, Scope, effort_of};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, Replies};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, KeyHasher, Tables};
use std::collections::{BTreeMap, BTreeSet};

impl<M: Machine> Transactions<M> {
    /// Runs the script of a gathered transaction on a scratch table and prepares what it changed.
    pub(super) fn evaluate(
        &mut self,
        id: TxnId,
        grants: BTreeMap<PartitionId, Grant>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let mut scratch = Tables::new(self.hasher);
        let mut versions = BTreeMap::new();
        let mut moments = Moments::default();
        for Grant { stamp, images, .. } in grants.values() {
            let stamp = if kept(Rule::LeadersDecideExpiry) { *stamp } else { now.wall };
            moments.latest = moments.latest.max(stamp);
            scratch.begin(stamp, Access::Write);
            for image in images {
                scratch.install(image.clone());
                let hash = scratch.hasher().hash(&image.key);
                let version = scratch.watches_mut().watch(image.table, hash, false, stamp);
                versions.insert((image.table, &image.key), version);
                moments.of.insert((image.table, &image.key), stamp);
            }
        }
        let Some(txn) = self.current(id) else { return };
        scratch.hear(true);
        let mut replies = Replies::default();
        let (mut effort, mut answers) = (Effort::default(), AnswerBytes::default());
        scratch.take_missed();
        let too_much = txn.work.script.iter().any(|op| {
            let bytes = effort_of::<M>(&op, |table, key| {
                scratch.value_bytes(table, scratch.hasher().hash(key), key)
            });
            if effort.add(bytes).is_err() {
                return true;
            }
            moments.run::<M>(&op, &mut scratch, &mut replies.bytes);
            answers.end(&mut replies).is_err()
        });
        if too_much {
            self.on_obstacle(id, Ended::Refused(Refusal::TooMuch), effects);
            return;
        }
        let mut missed = scratch.take_missed();
        missed.retain(|(table, key)| !versions.contains_key(&(*table, key)));
        if !missed.is_empty() && self.atlas.is_some() {
            return self.widen(id, missed, now, effects);
        }
        let mut events = scratch.take_told();
        let Some(txn) = self.current(id) else { return };
        let mut bare = bare::<M>(scratch.hasher(), &txn.work, &grants, moments.latest);
        let mut outcome: BTreeMap<PartitionId, Vec<KeyState>> = BTreeMap::new();
        let mut changed = false;
        for (partition, share) in &txn.work.shares {
            let images = outcome.entry(*partition).or_default();
            changed |= !share.batch.is_empty();
            for claim in share_claims::<M>(share) {
                let Granule::Key(table, key) = &claim.granule else { continue };
                // A key that gets the value that it had is written all the same.
                let version = scratch.watches().version(*table, scratch.hasher().hash(key));
                let mut written = version.as_ref() != versions.get(&(*table, key));
                let moment = moments.at(*table, key);
                scratch.begin(moment, Access::Write);
                if let Some(bare) = &mut bare {
                    bare.begin(moment, Access::Write);
                    written |= bare.image(*table, key) != scratch.image(*table, key);
                }
                if claim.access == Access::Write && written {
                    let events = events.remove(&(*table, key.clone())).unwrap_or_default();
                    images.push(KeyState { events, ..scratch.image(*table, key) });
                }
            }
            changed |= !images.is_empty();
        }
        if !changed {
            self.confirm(id, grants, Some(replies), effects);
            return;
        }
        let shares = txn.work.shares.iter().map(|(partition, share)| {
            let images = outcome.remove(partition).unwrap_or_default();
            let grant = granted(&grants, *partition);
            match share.batch.is_empty() {
                true => (*partition, grant, Prepared::Images(images)),
                false => (*partition, grant, Prepared::Whole(share.batch.clone(), images)),
            }
        });
        let work: Vec<_> = shares.collect();
        self.prepare_granted(id, work, replies, effects);
    }
}

impl<M: Machine> Transactions<M> {
    /// Begins again with keys that the script has looked for without naming them. There may be more of
    /// them the next time, but no more in all than are gathered.
    fn widen(
        &mut self,
        id: TxnId,
        missed: BTreeSet<(TableIndex, Vec<u8>)>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        self.abort(id.sequence, effects);
        let Some(atlas) = self.atlas.clone() else { return };
        let Some(txn) = self.current(id) else { return };
        for (table, key) in missed {
            let partition = atlas.partition_of_key(table, &key);
            let shares = &mut txn.work.shares;
            let at = shares.partition_point(|(other, _)| *other < partition);
            if shares.get(at).is_none_or(|(other, _)| *other != partition) {
                shares.insert(at, (partition, Share::default()));
            }
            let granule = Granule::Key(table, key);
            shares[at].1.claims.push(Claim { granule, access: Access::Read });
        }
        let work = txn.work.clone();
        if let Some(refusal) = self.hopeless(&work) {
            return self.refuse(id.sequence, refusal, effects);
        }
        self.attempt(id.sequence, now, effects);
    }

    /// Concludes from the answers of all keys what the operation replies and what each partition does,
    /// and prepares that.
    pub(super) fn conclude(
        &mut self,
        id: TxnId,
        grants: BTreeMap<PartitionId, Grant>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.current(id) else { return };
        let mut answers = Vec::new();
        for ((_, share), Grant { replies, .. }) in txn.work.shares.iter().zip(grants.values()) {
            let count = share.batch.len().min(replies.len());
            let answer = |at| Answered { op: share.batch.op(at), reply: replies.get(at) };
            answers.extend((0..count).map(answer));
        }
        let mut replies = Replies::default();
        let mut follows: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        if !txn.work.script.is_empty() {
            let op = txn.work.script.op(0);
            M::conclude(&op, &answers, &mut replies.bytes, &mut |head, args| {
                let batch = follows.entry(head.partition).or_default();
                batch.push(head, args.iter().copied());
            });
        }
        replies.end();
        if follows.is_empty() {
            return self.confirm(id, grants, Some(replies), effects);
        }
        let work = txn.work.shares.iter().map(|(partition, share)| {
            let batch = follows.remove(partition).unwrap_or_default();
            let share = Share { batch, claims: share.claims.clone(), ..Share::default() };
            let grant = granted(&grants, *partition);
            (*partition, grant, Prepared::Share(share))
        });
        let work: Vec<_> = work.collect();
        self.prepare_granted(id, work, replies, effects);
    }
}

/// What time it is for the keys of a script: for each of them the stamp of its partition's leader,
/// as of which nothing that the leader has shown is expired.
#[derive(Default)]
struct Moments<'a> {
    of: BTreeMap<(TableIndex, &'a Vec<u8>), Millis>,
    latest: Millis,
}

impl Moments<'_> {
    fn at(&self, table: TableIndex, key: &Vec<u8>) -> Millis {
        self.of.get(&(table, key)).copied().unwrap_or(self.latest)
    }

    /// Runs an operation at the moment of its keys. Those of several partitions, whose leaders'
    /// clocks differ, are brought to the latest of their moments with what is left of their times to
    /// live, and back: what is moved from one to the other lives on for as long as it would have.
    fn run<M: Machine>(&self, op: &Op<'_>, scratch: &mut Tables, reply: &mut Vec<u8>) {
        let mut keys = Vec::new();
        M::keys(op, &mut |table, key| keys.push((table, key.to_vec())));
        keys.sort_unstable();
        keys.dedup();
        let of_keys = || keys.iter().map(|(table, key)| self.at(*table, key));
        let now = of_keys().max().unwrap_or(self.latest);
        let differ = of_keys().any(|moment| moment != now);
        let rebase = |scratch: &mut Tables, there: bool| {
            for (table, key) in keys.iter().filter(|_| differ) {
                let own = self.at(*table, key);
                let (from, to) = if there { (own, now) } else { (now, own) };
                scratch.rebase(*table, key, from, to);
            }
        };
        rebase(scratch, true);
        scratch.begin(now, M::access(op.head.code));
        M::run(op, scratch, now, reply);
        rebase(scratch, false);
    }
}

/// The keys that a script names, after its operations on whole partitions, if it has any. What the
/// script itself makes of them comes on top.
fn bare<M: Machine>(
    hasher: KeyHasher,
    work: &Work,
    grants: &BTreeMap<PartitionId, Grant>,
    now: Millis,
) -> Option<Tables> {
    let whole = |op: &Op<'_>| M::scope(op.head.code) == Scope::Partition;
    if !work.script.iter().any(|op| whole(&op)) {
        return None;
    }
    let mut bare = Tables::new(hasher);
    bare.begin(now, Access::Write);
    for image in grants.values().flat_map(|grant| &grant.images) {
        bare.install(image.clone());
    }
    for op in work.script.iter().filter(whole) {
        M::run(&op, &mut bare, now, &mut Vec::new());
    }
    Some(bare)
}
