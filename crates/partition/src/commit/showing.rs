//! A participant's side of an interactive transaction: locks that grow, and what their keys hold.
//!
//! Large values do not travel if the Coordinator's node has a replica. The leader *refers* the grant to that
//! replica, with the index that it has applied. The keys are locked, so from that index on every replica holds
//! the same in them. If the lock is lost meanwhile, the transaction can neither prepare nor confirm.

use crate::{Partition, PartitionEffect, WaitingRequest};
use quorate_base::ids::{Millis, Now, Term, TxnId};
use quorate_base::rules::{Rule, kept};
use quorate_batch::Replies;
use quorate_batch::machine::Machine;
use quorate_txn::claims::share_claims;
use quorate_txn::protocol::{
    Claim, Granule, Lock, Mode, Referral, Ticket, ToCoordinator, ToPartition,
};

/// Values of so many bytes together are sent along: that is cheaper than to wait for a replica.
const SENT_BYTES_MAX: usize = if cfg!(test) || quorate_base::TESTING { 8 } else { 2 << 10 };

/// A replica that has not caught up after so long has the leader send the values.
const REFERRAL_WAIT_MS: u64 = 200;

impl<M: Machine> Partition<M> {
    /// A transaction that holds locks here since `term` asks for more.
    pub(super) fn on_extend(
        &mut self,
        (lock, term): (Box<Lock>, Term),
        ticket: Ticket,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let txn = lock.txn;
        if self.tickets.contains_key(&txn) {
            return;
        }
        if self.held.get(&txn).is_none_or(|held| held.unlogged != Some(term)) {
            return match kept(Rule::ExtensionsNeedTheirLocks) {
                true => self.refuse(txn, effects),
                false => self.on_lock(lock, ticket, now, effects),
            };
        }
        let mut claims = share_claims::<M>(&lock.share);
        let has_all = self.locks.holds(&Granule::Whole, txn);
        claims.retain(|claim| !has_all && !self.locks.holds(&claim.granule, txn));
        if self.conflict(txn, &claims) {
            let age = lock.age;
            return self.queue(
                ticket,
                age,
                Some(txn),
                claims,
                WaitingRequest::Extend(lock),
                effects,
            );
        }
        self.hold_more(&lock, &claims);
        self.lock(lock, now, effects);
    }

    /// The lock manager has granted what an extension waited for.
    pub(crate) fn extended(
        &mut self,
        lock: Box<Lock>,
        claims: &[Claim],
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        self.tickets.remove(&lock.txn);
        self.hold_more(&lock, claims);
        let calm = self.locks.waited(claims);
        self.forget(calm, effects);
        self.lock(lock, now, effects);
    }

    fn hold_more(&mut self, lock: &Lock, claims: &[Claim]) {
        let Some(held) = self.held.get_mut(&lock.txn) else { return };
        claims.iter().for_each(|claim| self.locks.hold(claim, lock.txn, lock.age));
        held.claims.extend_from_slice(claims);
    }

    /// The stamp of a grant. Time stands still for a transaction that has the whole partition, so a key
    /// that was listed for it is still there when it asks for the value.
    pub(super) fn moment_of(&mut self, lock: &Lock, now: Now) -> Millis {
        let stamp = self.stamp_for(lock.pinned, now);
        let Some(held) = self.held.get_mut(&lock.txn) else { return stamp };
        if lock.share.claims.iter().any(|claim| claim.granule == Granule::Whole) {
            held.moment = Some(stamp);
        }
        held.moment.unwrap_or(stamp)
    }

    /// The index from which the replica on the Coordinator's node shows the keys, if it is to do so.
    pub(super) fn refers(&mut self, lock: &Lock) -> Option<u64> {
        let may_refer = lock.mode == Mode::Interactive { may_refer: true };
        if !may_refer || lock.txn.node == self.node || !lock.share.batch.is_empty() {
            return None;
        }
        let tables = self.replica.tables();
        let bytes = lock.share.claims.iter().map(|claim| match &claim.granule {
            Granule::Key(table, key) => tables.value_bytes(*table, tables.hasher().hash(key), key),
            Granule::Whole => 0,
        });
        let is_large = bytes.sum::<usize>() > SENT_BYTES_MAX;
        let group = self.journal.as_mut()?.group_mut();
        (is_large && group.tell_commit(lock.txn.node)).then(|| group.applied_index())
    }

    /// Has the replica on the Coordinator's node grant in this leader's name.
    pub(super) fn refer(&self, lock: Lock, index: u64, stamp: Millis) -> PartitionEffect {
        let node = lock.txn.node;
        let intents = self.replica.intents().iter().filter(|(_, intent)| intent.is_applied());
        let committed = intents.map(|(txn, _)| *txn).collect();
        let referral =
            Referral { lock, index, committed, term: self.term, time: self.clock, stamp };
        PartitionEffect::Replica(node, self.id, ToPartition::Refer(Box::new(referral)))
    }

    /// Grants what was referred here, as far as this replica has caught up.
    pub(crate) fn serve_referrals(&mut self, now: Now, effects: &mut Vec<PartitionEffect>) {
        let applied = self.journal.as_ref().map_or(0, |journal| journal.group().applied_index());
        for (referral, since) in std::mem::take(&mut self.referrals) {
            let Referral { index, term, time, stamp, .. } = referral;
            if applied >= index || !kept(Rule::ReferralsWaitForTheLog) {
                if kept(Rule::ReferralsCarryCommits) {
                    referral.committed.iter().for_each(|txn| self.replica.apply_early(*txn));
                }
                let Lock { txn, mode, share, .. } = referral.lock;
                let images = self.replica.images(&share.claims, stamp);
                let (partition, replies) = (self.id, Replies::default());
                let expiries = self.replica.expiries(&share.claims, mode, stamp);
                let granted = ToCoordinator::Granted {
                    txn,
                    partition,
                    term,
                    time,
                    stamp,
                    expiries,
                    replies,
                    images,
                };
                effects.push(PartitionEffect::Coordinator(txn.node, granted));
            } else if now.mono >= since.saturating_add(REFERRAL_WAIT_MS) {
                let lock = Lock { mode: Mode::Interactive { may_refer: false }, ..referral.lock };
                let again = ToPartition::Extend(Box::new(lock), term);
                effects.push(PartitionEffect::Partition(self.id, again));
            } else {
                self.referrals.push((referral, since));
            }
        }
    }

    /// A transaction's script has run for long: from now on its keys are not waited for.
    pub(super) fn on_busy(&mut self, txn: TxnId) {
        if self.held.contains_key(&txn) {
            self.busy.insert(txn);
        }
    }
}
