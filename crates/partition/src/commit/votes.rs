//! The participant's side up to its vote: locks and what they show, intents, and whether unlogged
//! locks are still held.

use super::Deferred;
use crate::journal::{Certainty, Completion};
use crate::replica::Mutation;
use crate::{PREPARE_LATE_MS, Partition, PartitionEffect, WaitingRequest};
use quorate_base::ids::{Millis, Now, Term, TxnId};
use quorate_base::rules::{Rule, kept};
use quorate_batch::Replies;
use quorate_batch::machine::{ELEMENTS_TOGETHER_MAX, Effort, Machine, foretell_all};
use quorate_store::tables::Access;
use quorate_txn::claims::share_claims;
use quorate_txn::coordinator::PREPARING_MAX_MS;
use quorate_txn::protocol::{
    Claim, Granule, Lock, Mode, Prepare, Prepared, Ticket, ToCoordinator, Watched,
};

/// The shares of a one-round commit run less than this many milliseconds apart. A key that lives longer
/// is therefore alive for all of them.
const SHARES_APART_MS: u64 = PREPARING_MAX_MS + PREPARE_LATE_MS + 1_000;

impl<M: Machine> Partition<M> {
    pub(super) fn on_lock(
        &mut self,
        lock: Box<Lock>,
        ticket: Ticket,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let txn = lock.txn;
        self.clock = self.clock.max(lock.age.time);
        self.replica.done_below(txn.node, txn.incarnation, lock.done_below);
        let known = self.held.contains_key(&txn) || self.tickets.contains_key(&txn);
        if known || self.replica.is_over(txn) {
            return;
        }
        let claims = share_claims::<M>(&lock.share);
        if self.conflict(txn, &claims) {
            self.queue(ticket, lock.age, Some(txn), claims, WaitingRequest::Lock(lock), effects);
            return;
        }
        self.hold(txn, lock.age, claims, Some(self.term), now.mono);
        self.lock(lock, now, effects);
    }

    /// Goes on with a `Lock` whose keys are locked. No other request changes the keys from here on,
    /// so what they hold is known as soon as what was proposed before is applied.
    pub(crate) fn lock(&mut self, lock: Box<Lock>, now: Now, effects: &mut Vec<PartitionEffect>) {
        self.when_applied(Deferred::Grant, lock, now, effects);
    }

    /// Whether what the claimed keys hold is more than is gathered at one node. Large collections count for
    /// nothing if they `are_shared` and not copied.
    fn holds_too_much(&self, claims: &[Claim], are_shared: bool) -> bool {
        let tables = self.replica.tables();
        let (mut effort, mut elements) = (Effort::default(), 0);
        let mut keys = claims.iter().filter_map(|claim| match &claim.granule {
            Granule::Key(table, key) => Some((*table, key)),
            _ => None,
        });
        keys.any(|(table, key)| {
            let hash = tables.hasher().hash(key);
            let more = tables.value_elements(table, hash, key);
            if are_shared && more > 0 {
                return false;
            }
            elements += more;
            effort.add(tables.value_bytes(table, hash, key)).is_err()
                || elements > ELEMENTS_TOGETHER_MAX
        })
    }

    pub(super) fn grant(&mut self, lock: Box<Lock>, now: Now, effects: &mut Vec<PartitionEffect>) {
        let stamp = self.moment_of(&lock, now);
        if !self.replica.is_unchanged(&lock.share.watched, stamp) {
            self.changed(lock.txn, effects);
            return;
        }
        self.replica.look();
        let referred = self.refers(&lock);
        let held = self.held.get(&lock.txn).map_or(&[][..], |held| &held.claims);
        let is_interactive = matches!(lock.mode, Mode::Interactive { .. });
        let asked = if is_interactive { &lock.share.claims[..] } else { held };
        let expiries = self.replica.expiries(asked, lock.mode, stamp);
        let (shown, are_shared) = match lock.mode {
            Mode::Gather => (held, false),
            Mode::Interactive { .. } => (asked, referred.is_some() || lock.txn.node == self.node),
            Mode::Read | Mode::Ask | Mode::Write => (&[][..], false),
        };
        if self.holds_too_much(shown, are_shared) {
            return self.too_much(lock.txn, effects);
        }
        let images = self.replica.images(shown, stamp);
        let replies = match lock.mode {
            Mode::Read | Mode::Ask | Mode::Interactive { .. } => {
                self.replica.read_all(&lock.share.batch, stamp)
            }
            Mode::Gather | Mode::Write => Ok(Replies::default()),
        };
        let Ok(replies) = replies else { return self.too_much(lock.txn, effects) };
        if let Some(mut expired) = self.replica.expired() {
            // What another transaction has prepared to read stays there until that ends.
            let is_logged = self.journal.is_some();
            expired.retain(|(table, key)| !is_logged || !self.replica.knows_expired(*table, key));
            for (table, key) in &expired {
                let completion = match is_logged {
                    true => Completion::Grant(lock.txn),
                    false => Completion::Nothing,
                };
                // A key must stay while a transaction may read it at an earlier timestamp. An empty
                // mutation logs the time, which is enough to keep the key expired.
                let claim =
                    Claim { granule: Granule::Key(*table, key.clone()), access: Access::Write };
                let stays = lock.pinned.is_some() || self.locks.conflicts(Some(lock.txn), &claim);
                let mutation = match stays {
                    true => Mutation::Applied(Vec::new(), self.id),
                    false => Mutation::Expire(*table, key),
                };
                self.propose(mutation, completion, now, effects);
            }
            if is_logged && !expired.is_empty() {
                // The log must say that it expired before any client hears so.
                self.when_applied(Deferred::Grant, lock, now, effects);
                return;
            }
        }
        if let Some(index) = referred {
            return effects.push(self.refer(*lock, index, stamp));
        }
        let granted = ToCoordinator::Granted {
            txn: lock.txn,
            partition: self.id,
            term: self.term,
            time: self.clock,
            stamp,
            expiries,
            replies,
            images,
        };
        effects.push(PartitionEffect::Coordinator(lock.txn.node, granted));
    }

    /// Says that a transaction asks for more here than one may. Its Coordinator aborts it.
    pub(super) fn too_much(&self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        effects.push(PartitionEffect::Coordinator(txn.node, ToCoordinator::TooMuch { txn }));
    }

    /// Says that a watched key has changed.
    fn changed(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        self.release(txn, effects);
        effects.push(PartitionEffect::Coordinator(txn.node, ToCoordinator::Changed { txn }));
    }

    pub(super) fn on_prepare(
        &mut self,
        prepare: Box<Prepare>,
        ticket: Ticket,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let txn = prepare.txn;
        self.clock = self.clock.max(prepare.age.time);
        self.replica.done_below(txn.node, txn.incarnation, prepare.done_below);
        if self.tickets.contains_key(&txn) || self.replica.intents().contains_key(&txn) {
            return;
        }
        if kept(Rule::LatePreparesAreRefused) && self.replica.is_over(txn) {
            self.vote(txn, None, effects);
            return;
        }
        if let Some(term) = prepare.term {
            let held = self.held.get(&txn);
            let granted = held.is_some_and(|held| held.unlogged == Some(term));
            if granted && term == self.term || !kept(Rule::PrepareCarriesGrant) {
                self.prepare(prepare, now, effects);
            } else {
                self.vote(txn, None, effects);
            }
            return;
        }
        if self.held.contains_key(&txn) {
            self.prepare(prepare, now, effects);
            return;
        }
        if prepare.checked.is_some() {
            // The locks were lost, so the keys may have changed since the transaction's timestamp.
            return self.vote(txn, None, effects);
        }
        let claims = match &prepare.work {
            Prepared::Share(share) => share_claims::<M>(share),
            // Images come after a lock only.
            Prepared::Images(_) | Prepared::Whole(..) => {
                self.vote(txn, None, effects);
                return;
            }
        };
        if self.conflict(txn, &claims) {
            self.queue(
                ticket,
                prepare.age,
                Some(txn),
                claims,
                WaitingRequest::Prepare(prepare, now.mono),
                effects,
            );
            return;
        }
        if prepare.is_sole() && watched(&prepare).is_empty() {
            self.file(prepare, None, &claims, now, effects);
            return;
        }
        self.hold(txn, prepare.age, claims, None, now.mono);
        self.prepare(prepare, now, effects);
    }

    /// Whether a prepare would have to queue for its locks.
    pub(crate) fn would_queue(&self, prepare: &Prepare) -> bool {
        match (&prepare.work, prepare.term) {
            (Prepared::Share(share), None) => self.conflict(prepare.txn, &share_claims::<M>(share)),
            _ => false,
        }
    }

    /// Logs the intent of a transaction that holds its locks.
    pub(crate) fn prepare(
        &mut self,
        prepare: Box<Prepare>,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        match watched(&prepare).is_empty() && !self.awaits_values(&prepare) {
            true => self.log_intent(prepare, now, effects),
            false => self.when_applied(Deferred::Prepare, prepare, now, effects),
        }
    }

    pub(super) fn log_intent(
        &mut self,
        prepare: Box<Prepare>,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let txn = prepare.txn;
        // It may have ended while it waited.
        if kept(Rule::LatePreparesAreRefused) && self.replica.is_over(txn) {
            return self.vote_against(txn, effects);
        }
        if self.needs_timestamp(&prepare, now) {
            self.release(txn, effects);
            let expiring = ToCoordinator::Expiring { txn };
            return effects.push(PartitionEffect::Coordinator(txn.node, expiring));
        }
        let has_stamp = prepare.checked.is_some() || !watched(&prepare).is_empty();
        let checked = has_stamp.then(|| self.stamp_for(prepare.checked, now));
        if checked.is_some_and(|stamp| !self.replica.is_unchanged(watched(&prepare), stamp)) {
            return self.changed(txn, effects);
        }
        let mut claims = Vec::new();
        if let Some(held) = self.held.get_mut(&txn) {
            held.unlogged = None;
            // Lent to the entry. Where it is applied at once, what is held may be given up there.
            claims = match self.journal {
                Some(_) => std::mem::take(&mut held.claims),
                None => held.claims.clone(),
            };
        }
        let mut released = Vec::new();
        if !kept(Rule::ReadKeysArePrepared) {
            released = claims.extract_if(.., |claim| claim.access == Access::Read).collect();
        }
        let locks_on = self.file(prepare, checked, &claims, now, effects);
        if let (Some(_), Some(held)) = (&self.journal, self.held.get_mut(&txn)) {
            held.claims = claims;
        }
        self.unmark(released, txn, effects);
        if !locks_on {
            self.release(txn, effects);
        }
    }

    /// Returns whether a share of a one-round commit depends on a key that may expire before the other
    /// shares run.
    fn needs_timestamp(&mut self, prepare: &Prepare, now: Now) -> bool {
        let Prepared::Share(share) = &prepare.work else { return false };
        if prepare.checked.is_some() || prepare.participants.len() < 2 {
            return false;
        }
        let stamp = self.stamp(now);
        let Some(held) = self.held.get(&prepare.txn) else { return false };
        let tables = self.replica.tables();
        let expires_soon = |claim: &Claim| match &claim.granule {
            Granule::Key(table, key) if tables.volatile(*table) > 0 => {
                let next = tables.expiries(*table, key, stamp).next;
                next.is_some_and(|next| next.0 <= stamp.0.saturating_add(SHARES_APART_MS))
            }
            _ => false,
        };
        // An operation with a constant reply, such as MSET, overwrites its keys without reading them.
        held.claims.iter().any(expires_soon)
            && (!share.watched.is_empty() || foretell_all::<M>(share.batch.iter()).is_none())
    }

    /// Proposes a prepare, unless its replies have to be measured first. Tells whether it needs locks
    /// from now on: that of a sole participant is ordered by the log, as a single operation is.
    fn file(
        &mut self,
        mut prepare: Box<Prepare>,
        checked: Option<Millis>,
        claims: &[Claim],
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) -> bool {
        let (txn, is_sole) = (prepare.txn, prepare.is_sole());
        if self.is_lengthy(&prepare) {
            effects.push(PartitionEffect::Coordinator(txn.node, ToCoordinator::Lengthy { txn }));
            return false;
        }
        prepare.checked = checked;
        self.propose(Mutation::Prepare(prepare, claims), Completion::Vote(txn), now, effects);
        if let Some(journal) = self.journal.as_mut().filter(|_| is_sole) {
            journal.note_unlocked(now.mono);
            if let Some((pending, proposed)) = journal.pending() {
                pending.note_claims(claims, self.replica.tables().hasher(), proposed);
            }
        }
        !is_sole
    }

    /// Drops a prepare that has not become an intent, and never will.
    pub(crate) fn vote_against(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        self.release(txn, effects);
        self.vote(txn, None, effects);
    }

    pub(super) fn vote(
        &self,
        txn: TxnId,
        vote: Option<Replies>,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let voted = ToCoordinator::Voted { txn, partition: self.id, time: self.clock, vote };
        effects.push(PartitionEffect::Coordinator(txn.node, voted));
    }

    pub(super) fn on_confirm(
        &mut self,
        txn: TxnId,
        term: Term,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let Some(journal) = &mut self.journal else { return self.confirm(txn, term, effects) };
        match journal.certainty(now) {
            Certainty::Lease => self.confirm(txn, term, effects),
            Certainty::Asked(asked) => self.deferred.push(Deferred::Confirm(txn, term, asked)),
            Certainty::None => self.refuse(txn, effects),
        }
    }

    pub(super) fn confirm(&mut self, txn: TxnId, term: Term, effects: &mut Vec<PartitionEffect>) {
        let unlogged = self.held.get(&txn).and_then(|held| held.unlogged);
        let held = unlogged == Some(term) && term == self.term;
        if unlogged.is_some() {
            self.release(txn, effects);
        }
        let confirmed = ToCoordinator::Confirmed { txn, partition: self.id, held };
        effects.push(PartitionEffect::Coordinator(txn.node, confirmed));
    }
}

fn watched(prepare: &Prepare) -> &[Watched] {
    match &prepare.work {
        Prepared::Share(share) => &share.watched,
        Prepared::Images(_) | Prepared::Whole(..) => &[],
    }
}
