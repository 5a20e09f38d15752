//! A participant's vote: locking the keys of a prepare, checking it, and logging its intent.

use super::{CommitContext, Deferred, Leader};

use crate::locks::{LockOwner, WaitingRequest};
use crate::proposals::Completion;
use crate::record::ProxyRecord;
use crate::replica::Mutation;
use quorate_base::ids::{Millis, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::{StateMachine, constant_replies};
use quorate_batch::receipt::RequestId;
use quorate_batch::refusal::Refusal;
use quorate_store::tables::Access;
use quorate_txn::coordinator::{DECIDE_MAX_MS, PREPARING_MAX_MS};
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::protocol::{LockKey, LockRequest, Prepare, Ticket, ToCoordinator};

/// The upper bound in ms between the last confirmed contact on a prepare's link and the time at
/// which the prepare acquires its locks.
pub const PREPARE_LATE_MS: u64 = QUEUED_MAX_MS + 1_000;

/// The longest lock wait in ms for a voter's prepare. After that the voter rejects the prepare, and
/// a live Coordinator retries.
pub const QUEUED_MAX_MS: u64 = 3_000;

// By the time a client is told that the outcome is unknown, every prepare either blocks reads or
// has been rejected.
const _: () = assert!(PREPARE_LATE_MS < DECIDE_MAX_MS);

/// The upper bound in ms on the time between the parts of a one-round commit. A key with a longer
/// time to live exists for all parts.
const PART_SPREAD_MAX_MS: u64 = PREPARING_MAX_MS + PREPARE_LATE_MS + 1_000;

impl Leader {
    pub(super) fn on_prepare<M: StateMachine>(
        &mut self,
        prepare: Box<Prepare>,
        ticket: Ticket,
        cx: &mut CommitContext<'_, M>,
    ) {
        let txn = prepare.txn;
        cx.local.lamport = cx.local.lamport.max(prepare.age.time);
        cx.local.replica.txns.done_below(txn.node, txn.incarnation, prepare.done_below);
        // Ignore a duplicate. If it were rejected, it would release the locks of the original,
        // whose intent may be on its way into the log.
        if self.locks.waiting(txn).is_some()
            || self.locks.has_intent(txn)
            || self.has_waiting_prepare(txn)
            || cx.local.replica.txns.intents().contains_key(&txn)
        {
            return;
        }
        if enabled(Rule::LatePreparesAreRefused) && cx.local.replica.txns.is_finished(txn) {
            cx.vote(txn, None);
            return;
        }
        if let Some(term) = prepare.term {
            let granted = self.locks.unlogged_in(txn) == Some(term);
            if granted && term == cx.local.term || !enabled(Rule::PrepareCarriesGrant) {
                self.prepare(prepare, cx);
            } else {
                cx.vote(txn, None);
            }
            return;
        }
        if self.locks.held().contains_key(&txn) {
            self.prepare(prepare, cx);
            return;
        }
        if prepare.checked.is_some() {
            // The locks were lost, so the keys may have changed since the transaction's timestamp.
            return cx.vote(txn, None);
        }
        let lock_requests = locks_for_part::<M>(&prepare.part);
        if self.locks.conflict(txn, &lock_requests) {
            let (age, waiting) = (prepare.age, WaitingRequest::Prepare(prepare, cx.now.mono));
            return self.locks.queue(ticket, age, lock_requests, waiting, cx.effects);
        }
        if prepare.is_single_partition() && prepare.part.watched.is_empty() && !may_finish(txn, cx)
        {
            self.propose_prepare(prepare, None, &lock_requests, cx);
            return;
        }
        self.locks.hold(txn, prepare.age, LockOwner::new(lock_requests, None, cx.now.mono));
        self.prepare(prepare, cx);
    }

    /// Continues a prepare that has acquired its locks after waiting from the monotonic time
    /// `since`.
    pub(crate) fn prepare_queued<M: StateMachine>(
        &mut self,
        prepare: Box<Prepare>,
        since: u64,
        cx: &mut CommitContext<'_, M>,
    ) {
        match prepare.voters > 0 && cx.now.mono >= since.saturating_add(QUEUED_MAX_MS) {
            true => self.vote_against(prepare.txn, cx),
            false => self.prepare(prepare, cx),
        }
    }

    /// Continues a prepare that holds its locks, by proposing its intent. If a watched key has
    /// changed, it first waits for the earlier proposals, because that change may not be committed
    /// yet.
    fn prepare<M: StateMachine>(&mut self, prepare: Box<Prepare>, cx: &mut CommitContext<'_, M>) {
        let timestamp = cx.local.timestamp(cx.now);
        let is_settled = prepare.part.watched.is_empty()
            || cx.local.kind.executes_ahead()
                && cx.local.replica.engine.is_unchanged(&prepare.part.watched, timestamp);
        match is_settled {
            true => self.log_intent(prepare, cx),
            false => self.when_applied(Deferred::Prepare, prepare, cx),
        }
    }

    pub(super) fn log_intent<M: StateMachine>(
        &mut self,
        prepare: Box<Prepare>,
        cx: &mut CommitContext<'_, M>,
    ) {
        let txn = prepare.txn;
        // The transaction may have finished while it waited.
        if enabled(Rule::LatePreparesAreRefused) && cx.local.replica.txns.is_finished(txn) {
            return self.vote_against(txn, cx);
        }
        // No replica rejects a transaction that the leader has executed, so the leader must know
        // whether a poll or a duplicate has finished it.
        if prepare.is_single_partition()
            && may_finish(txn, cx)
            && enabled(Rule::GrantsWaitForProposed)
        {
            return self.when_applied(Deferred::Prepare, prepare, cx);
        }
        // A backup would have to start again, whereas a split or merge can wait.
        if cx.local.replica.tables().backups.is_running()
            && prepare.part.batch.heads().any(|head| M::seals(head.code))
        {
            self.release(txn, cx);
            return cx.reply(txn, ToCoordinator::Rejected { txn, refusal: Refusal::Locked });
        }
        if self.needs_timestamp(&prepare, cx) {
            self.release(txn, cx);
            let expiring = ToCoordinator::Expiring { txn };
            return cx.reply(txn, expiring);
        }
        let has_timestamp = prepare.checked.is_some() || !prepare.part.watched.is_empty();
        let checked = has_timestamp.then(|| cx.local.timestamp_for(prepare.checked, cx.now));
        if checked.is_some_and(|timestamp| {
            !cx.local.replica.engine.is_unchanged(&prepare.part.watched, timestamp)
        }) {
            return self.report_watch_changed(txn, cx);
        }
        let mut lock_requests = Vec::new();
        if let Some(held) = self.locks.owner_mut(txn) {
            held.unlogged = None;
            // Borrow the lock requests while the entry is encoded. An in-memory partition applies
            // the prepare immediately and may release the locks, so it needs a clone.
            lock_requests = match cx.local.kind.pipeline() {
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
        let locks_on = self.propose_prepare(prepare, checked, &lock_requests, cx);
        if let (Some(_), Some(held)) = (cx.local.kind.pipeline(), self.locks.owner_mut(txn)) {
            held.lock_requests = lock_requests;
        }
        self.locks.release_keys(released, txn, cx.effects);
        if !locks_on {
            self.release(txn, cx);
        }
    }

    /// Returns whether a part of a one-round commit depends on a key that may expire before the
    /// other parts run. The attempt must then be retried with one timestamp for all parts.
    fn needs_timestamp<M: StateMachine>(
        &self,
        prepare: &Prepare,
        cx: &mut CommitContext<'_, M>,
    ) -> bool {
        let part = &prepare.part;
        if prepare.checked.is_some() || prepare.participants.len() < 2 {
            return false;
        }
        let timestamp = cx.local.timestamp(cx.now);
        let Some(held) = self.locks.held().get(&prepare.txn) else {
            unreachable!("a prepare is checked under its locks")
        };
        let tables = cx.local.replica.tables();
        let expires_soon = |lock_request: &LockRequest| match &lock_request.key {
            LockKey::Key(table, key) if tables.keyspace.volatile(*table) > 0 => {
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

    /// Proposes a prepare, and returns whether the transaction still needs its locks.
    ///
    /// A transaction with no other participant does not, because the log orders it like a single
    /// operation. Nor does a prepare that is rejected here, for lack of memory, because the
    /// cluster's role forbids it, or because its replies or receipts may be too large. The
    /// Coordinator is then sent the reason.
    fn propose_prepare<M: StateMachine>(
        &mut self,
        mut prepare: Box<Prepare>,
        checked: Option<Millis>,
        lock_requests: &[LockRequest],
        cx: &mut CommitContext<'_, M>,
    ) -> bool {
        let (txn, is_sole) = (prepare.txn, prepare.is_single_partition());
        prepare.checked = checked;
        let rejected = |refusal| ToCoordinator::Rejected { txn, refusal };
        if cx.local.replica.tables().restrictions.limit_clients()
            && let Some(refusal) = cx.local.restrict_prepare(&prepare.part)
        {
            cx.reply(txn, rejected(refusal));
            return false;
        }
        let tag = prepare.part.batch.tag.as_ref();
        if tag.is_some_and(|tag| cx.local.replica.proxied.rejects(&tag.window)) {
            cx.reply(txn, rejected(Refusal::Fenced));
            return false;
        }
        // The Coordinator's oldest transaction always passes. No receipt is released before it ends, and two
        // saturated participants could otherwise keep returning the transaction that the other has accepted.
        if txn.sequence > prepare.done_below {
            if cx.local.is_saturated() {
                cx.reply(txn, ToCoordinator::Saturated { txn });
                return false;
            }
            if !cx.local.replica.receipts.has_room(RequestId::from(txn).origin, prepare.done_below)
            {
                cx.refuse(txn);
                return false;
            }
        }
        if is_sole && cx.local.kind.executes_ahead() {
            if let Err(refusal) = cx.local.commit_alone(prepare, cx.now) {
                cx.reply(txn, rejected(refusal));
            }
            return false;
        }
        let timestamp = cx.local.timestamp(cx.now);
        match cx.local.admit_prepare(&prepare, timestamp) {
            Ok(true) => {
                let receipts = tag.and_then(|_| cx.local.proxy_receipts(&prepare, None, timestamp));
                self.propose(Mutation::Prepare(prepare, lock_requests), Completion::Vote(txn), cx);
                if let Some((window, list)) = receipts {
                    let record = ProxyRecord::Prepared(txn, window, &list);
                    cx.local.kind.logged().log_proxy_record(record, timestamp);
                }
                return !is_sole;
            }
            Ok(false) => cx.reply(txn, ToCoordinator::LargeReplies { txn }),
            Err(refusal) => cx.reply(txn, rejected(refusal)),
        }
        false
    }

    /// Releases the locks and votes no for a prepare that has not become an intent and never will.
    pub(super) fn vote_against<M: StateMachine>(
        &mut self,
        txn: TxnId,
        cx: &mut CommitContext<'_, M>,
    ) {
        self.release(txn, cx);
        cx.vote(txn, None);
    }
}

/// Returns whether an uncommitted mutation may finish an attempt of the transaction.
fn may_finish<M>(txn: TxnId, cx: &CommitContext<'_, M>) -> bool {
    cx.local.kind.pipeline().is_some_and(|pipeline| pipeline.may_finish(txn))
}
