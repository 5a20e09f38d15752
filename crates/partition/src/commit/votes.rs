//! A participant's work up to its vote: granting locks, reading the locked keys, logging intents,
//! and confirming unlogged locks.

use super::Deferred;
use crate::proposals::{Completion, ReadMode};
use crate::replica::Mutation;
use crate::{PREPARE_LATE_MS, Partition, PartitionEffect, WaitingRequest};
use quorate_base::ids::{Millis, Now, Term, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::{StateMachine, TXN_ELEMENTS_MAX, TxnCost, constant_replies};
use quorate_store::tables::Access;
use quorate_txn::coordinator::PREPARING_MAX_MS;
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::protocol::{
    Lock, LockKey, LockRequest, Mode, Prepare, Prepared, Ticket, ToCoordinator, Watched,
};

/// The upper bound in ms on the time between the parts of a one-round commit. A key with a longer
/// time to live exists for all parts.
const PART_SPREAD_MAX_MS: u64 = PREPARING_MAX_MS + PREPARE_LATE_MS + 1_000;

impl<M: StateMachine> Partition<M> {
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
        if known || self.replica.is_finished(txn) {
            return;
        }
        let lock_requests = locks_for_part::<M>(&lock.part);
        if self.conflict(txn, &lock_requests) {
            self.queue(
                ticket,
                lock.age,
                Some(txn),
                lock_requests,
                WaitingRequest::Lock(lock),
                effects,
            );
            return;
        }
        self.hold(txn, lock.age, lock_requests, Some(self.term), now.mono);
        self.lock(lock, now, effects);
    }

    /// Continues a `Lock` that has acquired its locks. No new request can change the keys, so their
    /// values are final once earlier proposals are applied.
    pub(crate) fn lock(&mut self, lock: Box<Lock>, now: Now, effects: &mut Vec<PartitionEffect>) {
        self.when_applied(Deferred::Grant, lock, now, effects);
    }

    /// Returns whether the requested keys hold more data than may be collected at one node. Large
    /// collections are not counted if they `are_shared` rather than copied.
    fn exceeds_collect_limit(&self, lock_requests: &[LockRequest], are_shared: bool) -> bool {
        let tables = self.replica.tables();
        let (mut cost, mut elements) = (TxnCost::default(), 0);
        let mut keys = lock_requests.iter().filter_map(|lock_request| match &lock_request.key {
            LockKey::Key(table, key) => Some((*table, key)),
            _ => None,
        });
        keys.any(|(table, key)| {
            let hash = tables.hasher().hash(key);
            let more = tables.value_elements(table, hash, key);
            if are_shared && more > 0 {
                return false;
            }
            elements += more;
            cost.add(tables.value_bytes(table, hash, key)).is_err() || elements > TXN_ELEMENTS_MAX
        })
    }

    pub(super) fn grant(&mut self, lock: Box<Lock>, now: Now, effects: &mut Vec<PartitionEffect>) {
        let timestamp = self.grant_timestamp(&lock, now);
        if !self.replica.is_unchanged(&lock.part.watched, timestamp) {
            self.report_watch_changed(lock.txn, effects);
            return;
        }
        self.replica.clear_expired();
        let referred = self.follower_read_index(&lock);
        let held = self.held.get(&lock.txn).map_or(&[][..], |held| &held.lock_requests);
        let is_interactive = matches!(lock.mode, Mode::Interactive { .. });
        let requested = if is_interactive { &lock.part.locks[..] } else { held };
        let expiries = self.replica.expiries(requested, lock.mode, timestamp);
        let (shown, are_shared) = match lock.mode {
            Mode::ReadModifyWrite => (held, false),
            Mode::Interactive { .. } => {
                (requested, referred.is_some() || lock.txn.node == self.node)
            }
            Mode::Read | Mode::Conditional | Mode::Write => (&[][..], false),
        };
        if self.exceeds_collect_limit(shown, are_shared) {
            return self.report_cost_limit(lock.txn, effects);
        }
        let images = self.replica.key_snapshots(shown, timestamp);
        let replies = match lock.mode {
            Mode::Read | Mode::Conditional | Mode::Interactive { .. } => {
                self.replica.read_all(&lock.part.batch, timestamp)
            }
            Mode::ReadModifyWrite | Mode::Write => Ok(Replies::default()),
        };
        let Ok(replies) = replies else { return self.report_cost_limit(lock.txn, effects) };
        if let Some(mut expired) = self.replica.expired() {
            // A key that another transaction's intent reads cannot be removed until that
            // transaction finishes. Skip keys that the log already shows as expired.
            let is_logged = self.pipeline.is_some();
            expired
                .retain(|(table, key)| !is_logged || !self.replica.is_expired_in_log(*table, key));
            for (table, key) in &expired {
                let completion = match is_logged {
                    true => Completion::Grant(lock.txn),
                    false => Completion::Nothing,
                };
                // A key must stay while a transaction may read it at an earlier timestamp. An empty
                // mutation logs the time, which is enough to keep the key expired.
                let lock_request =
                    LockRequest { key: LockKey::Key(*table, key.clone()), access: Access::Write };
                let stays =
                    lock.pinned.is_some() || self.locks.conflicts(Some(lock.txn), &lock_request);
                let mutation = match stays {
                    true => Mutation::Applied(Vec::new(), self.id),
                    false => Mutation::Expire(*table, key),
                };
                self.propose(mutation, completion, now, effects);
            }
            if is_logged && !expired.is_empty() {
                // The expiry must be logged before any client observes it.
                self.when_applied(Deferred::Grant, lock, now, effects);
                return;
            }
        }
        if let Some(index) = referred {
            return effects.push(self.delegate_read(*lock, index, timestamp));
        }
        let granted = ToCoordinator::Granted {
            txn: lock.txn,
            partition: self.id,
            term: self.term,
            time: self.clock,
            timestamp,
            expiries,
            replies,
            images,
        };
        effects.push(PartitionEffect::Coordinator(lock.txn.node, granted));
    }

    /// Notifies the Coordinator that the transaction exceeds a cost limit. The Coordinator then
    /// aborts it.
    pub(super) fn report_cost_limit(&self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        effects.push(PartitionEffect::Coordinator(txn.node, ToCoordinator::CostLimit { txn }));
    }

    /// Releases the transaction's locks and notifies the Coordinator that a watched key has
    /// changed.
    fn report_watch_changed(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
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
        if enabled(Rule::LatePreparesAreRefused) && self.replica.is_finished(txn) {
            self.vote(txn, None, effects);
            return;
        }
        if let Some(term) = prepare.term {
            let held = self.held.get(&txn);
            let granted = held.is_some_and(|held| held.unlogged == Some(term));
            if granted && term == self.term || !enabled(Rule::PrepareCarriesGrant) {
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
        let lock_requests = match &prepare.work {
            Prepared::Part(part) => locks_for_part::<M>(part),
            // A prepare with computed key values is valid only after a `Lock`.
            Prepared::KeyStates(_) | Prepared::Whole(..) => {
                self.vote(txn, None, effects);
                return;
            }
        };
        if self.conflict(txn, &lock_requests) {
            self.queue(
                ticket,
                prepare.age,
                Some(txn),
                lock_requests,
                WaitingRequest::Prepare(prepare, now.mono),
                effects,
            );
            return;
        }
        if prepare.is_single_partition() && watched(&prepare).is_empty() {
            self.propose_prepare(prepare, None, &lock_requests, now, effects);
            return;
        }
        self.hold(txn, prepare.age, lock_requests, None, now.mono);
        self.prepare(prepare, now, effects);
    }

    /// Returns whether a prepare would have to queue for its locks. A delayed prepare to a voter is
    /// rejected in that case.
    pub(crate) fn would_queue(&self, prepare: &Prepare) -> bool {
        match (&prepare.work, prepare.term) {
            (Prepared::Part(part), None) => self.conflict(prepare.txn, &locks_for_part::<M>(part)),
            _ => false,
        }
    }

    /// Continues a prepare that holds its locks, by proposing its intent. It first waits for
    /// earlier proposals if it must check watched keys or measure a group commit's values.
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
        // The transaction may have finished while it waited.
        if enabled(Rule::LatePreparesAreRefused) && self.replica.is_finished(txn) {
            return self.vote_against(txn, effects);
        }
        if self.needs_timestamp(&prepare, now) {
            self.release(txn, effects);
            let expiring = ToCoordinator::Expiring { txn };
            return effects.push(PartitionEffect::Coordinator(txn.node, expiring));
        }
        let has_timestamp = prepare.checked.is_some() || !watched(&prepare).is_empty();
        let checked = has_timestamp.then(|| self.timestamp_for(prepare.checked, now));
        if checked.is_some_and(|timestamp| !self.replica.is_unchanged(watched(&prepare), timestamp))
        {
            return self.report_watch_changed(txn, effects);
        }
        let mut lock_requests = Vec::new();
        if let Some(held) = self.held.get_mut(&txn) {
            held.unlogged = None;
            // Borrow the claims while the entry is encoded. An in-memory partition applies the
            // prepare immediately and may release the locks, so it needs a clone.
            lock_requests = match self.pipeline {
                Some(_) => std::mem::take(&mut held.lock_requests),
                None => held.lock_requests.clone(),
            };
        }
        let mut released = Vec::new();
        if !enabled(Rule::ReadKeysArePrepared) {
            released = lock_requests
                .extract_if(.., |lock_request| lock_request.access == Access::Read)
                .collect();
        }
        let locks_on = self.propose_prepare(prepare, checked, &lock_requests, now, effects);
        if let (Some(_), Some(held)) = (&self.pipeline, self.held.get_mut(&txn)) {
            held.lock_requests = lock_requests;
        }
        self.release_requested_locks(released, txn, effects);
        if !locks_on {
            self.release(txn, effects);
        }
    }

    /// Returns whether a part of a one-round commit depends on a key that may expire before the
    /// other parts run. The attempt must then be retried with one timestamp for all parts.
    fn needs_timestamp(&mut self, prepare: &Prepare, now: Now) -> bool {
        let Prepared::Part(part) = &prepare.work else { return false };
        if prepare.checked.is_some() || prepare.participants.len() < 2 {
            return false;
        }
        let timestamp = self.timestamp(now);
        let Some(held) = self.held.get(&prepare.txn) else { return false };
        let tables = self.replica.tables();
        let expires_soon = |lock_request: &LockRequest| match &lock_request.key {
            LockKey::Key(table, key) if tables.volatile(*table) > 0 => {
                let next = tables.expiries(*table, key, timestamp).next;
                next.is_some_and(|next| next.0 <= timestamp.0.saturating_add(PART_SPREAD_MAX_MS))
            }
            _ => false,
        };
        // An operation with a constant reply, such as MSET, overwrites its keys without reading
        // them.
        held.lock_requests.iter().any(expires_soon)
            && (!part.watched.is_empty() || constant_replies::<M>(part.batch.iter()).is_none())
    }

    /// Proposes a prepare. If its replies may be too large, sends `LargeReplies` to the Coordinator
    /// instead and returns false.
    ///
    /// Returns whether the transaction still needs its locks. A single-participant transaction does
    /// not, because the log orders it like a single operation.
    fn propose_prepare(
        &mut self,
        mut prepare: Box<Prepare>,
        checked: Option<Millis>,
        lock_requests: &[LockRequest],
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) -> bool {
        let (txn, is_sole) = (prepare.txn, prepare.is_single_partition());
        if self.may_exceed_reply_limit(&prepare) {
            effects
                .push(PartitionEffect::Coordinator(txn.node, ToCoordinator::LargeReplies { txn }));
            return false;
        }
        prepare.checked = checked;
        self.propose(
            Mutation::Prepare(prepare, lock_requests),
            Completion::Vote(txn),
            now,
            effects,
        );
        if let Some(pipeline) = self.pipeline.as_mut().filter(|_| is_sole) {
            pipeline.note_unlocked(now.mono);
            if let Some((pending, proposed)) = pipeline.pending() {
                pending.note_lock_requests(lock_requests, self.replica.tables().hasher(), proposed);
            }
        }
        !is_sole
    }

    /// Releases the locks and votes no for a prepare that has not become an intent and never will.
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
        let Some(pipeline) = &mut self.pipeline else { return self.confirm(txn, term, effects) };
        match pipeline.read_mode(now) {
            ReadMode::Lease => self.confirm(txn, term, effects),
            ReadMode::ReadIndex(requested) => {
                self.deferred.push(Deferred::Confirm(txn, term, requested))
            }
            ReadMode::None => self.refuse(txn, effects),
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
        Prepared::Part(part) => &part.watched,
        Prepared::KeyStates(_) | Prepared::Whole(..) => &[],
    }
}
