//! Unlogged locks: granting them, reading the locked keys, and confirming that they are still held.

use super::follower_reads::{delegate, delegated_index};
use super::{CommitContext, Deferred, Leader};
use crate::locks::{LockOwner, WaitingRequest};
use crate::proposals::{Completion, ReadMode};
use crate::replica::Mutation;
use quorate_base::ids::{Millis, TableIndex, Term, TxnId};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::{StateMachine, TXN_ELEMENTS_MAX, TxnCost};
use quorate_batch::refusal::Refusal;
use quorate_store::tables::{Access, Tables};
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::protocol::{Lock, LockKey, LockRequest, Mode, ReadKind, Ticket, ToCoordinator};

impl Leader {
    pub(super) fn on_lock<M: StateMachine>(
        &mut self,
        lock: Box<Lock>,
        ticket: Ticket,
        cx: &mut CommitContext<'_, M>,
    ) {
        let txn = lock.txn;
        cx.local.lamport = cx.local.lamport.max(lock.age.time);
        cx.local.replica.txns.done_below(txn.node, txn.incarnation, lock.done_below);
        if self.locks.contains(txn) || cx.local.replica.txns.is_finished(txn) {
            return;
        }
        let lock_requests = locks_for_part::<M>(&lock.part);
        if self.locks.conflict(txn, &lock_requests) {
            let (age, waiting) = (lock.age, WaitingRequest::Lock(lock));
            return self.locks.queue(ticket, age, lock_requests, waiting, cx.effects);
        }
        let owner = LockOwner::new(lock_requests, Some(cx.local.term), cx.now.mono);
        self.locks.hold(txn, lock.age, owner);
        self.lock(lock, cx);
    }

    /// Handles a request for more locks from a transaction whose existing locks were granted in
    /// `term`.
    pub(super) fn on_extend<M: StateMachine>(
        &mut self,
        lock: Box<Lock>,
        term: Term,
        ticket: Ticket,
        cx: &mut CommitContext<'_, M>,
    ) {
        let txn = lock.txn;
        if self.locks.waiting(txn).is_some() {
            return;
        }
        if self.locks.unlogged_in(txn) != Some(term) {
            return match enabled(Rule::ExtensionsNeedTheirLocks) {
                true => cx.refuse(txn),
                false => self.on_lock(lock, ticket, cx),
            };
        }
        let mut lock_requests = locks_for_part::<M>(&lock.part);
        let has_all = self.locks.table().holds(&LockKey::Whole, txn);
        lock_requests
            .retain(|lock_request| !has_all && !self.locks.table().holds(&lock_request.key, txn));
        if self.locks.conflict(txn, &lock_requests) {
            let (age, waiting) = (lock.age, WaitingRequest::Extend(lock));
            return self.locks.queue(ticket, age, lock_requests, waiting, cx.effects);
        }
        self.locks.hold_more(&lock, &lock_requests);
        self.lock(lock, cx);
    }

    /// Continues a `Lock` that has acquired its locks. No new request can change the keys, so their
    /// values are final once earlier proposals are applied.
    pub(crate) fn lock<M: StateMachine>(&mut self, lock: Box<Lock>, cx: &mut CommitContext<'_, M>) {
        if let Some(refusal) = cx.local.refusal(Access::Read)
            && !is_maintenance::<M>(&lock)
        {
            return cx.reply(lock.txn, ToCoordinator::Rejected { txn: lock.txn, refusal });
        }
        self.when_applied(Deferred::Grant, lock, cx);
    }

    pub(super) fn grant<M: StateMachine>(
        &mut self,
        mut lock: Box<Lock>,
        cx: &mut CommitContext<'_, M>,
    ) {
        let timestamp = self.grant_timestamp(&lock, cx);
        if !cx.local.replica.engine.is_unchanged(&lock.part.watched, timestamp) {
            self.report_watch_changed(lock.txn, cx);
            return;
        }
        cx.local.replica.engine.clear_expired();
        let referred = delegated_index(cx.local, &lock);
        let held = self.locks.held().get(&lock.txn).map_or(&[][..], |held| &held.lock_requests);
        let is_interactive = matches!(lock.mode, Mode::Interactive(_));
        let requested = if is_interactive { &lock.part.locks[..] } else { held };
        let expiries = cx.local.replica.engine.expiries(requested, lock.mode, timestamp);
        let (shown, are_shared) = match lock.mode {
            Mode::Interactive(ReadKind::Copies) => (requested, false),
            Mode::Interactive(ReadKind::Shared) => {
                (requested, referred.is_some() || lock.txn.node == cx.local.node)
            }
            Mode::Read | Mode::Write | Mode::Interactive(ReadKind::Replies) => (&[][..], false),
        };
        let txn = lock.txn;
        let exhausted = ToCoordinator::Rejected { txn, refusal: Refusal::Exhausted };
        match collected_bytes(cx.local.replica.tables(), shown, are_shared) {
            None => return cx.report_cost_limit(txn),
            Some(bytes) if !meter::can_keep(bytes) => return cx.reply(txn, exhausted),
            Some(_) => {}
        }
        let images = cx.local.replica.engine.key_snapshots(shown, timestamp);
        for image in &images {
            cx.local.replica.tables_mut().record_hit(image.table, &image.key);
        }
        let is_metered = lock.part.batch.heads().any(|head| M::is_metered(head.code));
        let replies = meter::run_as(is_metered.then_some(meter::Work::Read), || match lock.mode {
            Mode::Read if lock.part.batch.heads().any(|head| M::reads_log_end(head.code)) => {
                let mut replies = Replies::default();
                replies.push(&rmp_serde::to_vec(&cx.local.log_end()).unwrap_or_default());
                Ok(replies)
            }
            Mode::Read | Mode::Interactive(ReadKind::Replies | ReadKind::Shared) => {
                cx.local.replica.engine.try_part(&lock.part.batch, timestamp, |_| Access::Read)
            }
            Mode::Write | Mode::Interactive(ReadKind::Copies) => Ok(Replies::default()),
        });
        let Ok(replies) = replies else { return cx.reply(txn, exhausted) };
        let Ok(mut replies) = replies else { return cx.report_cost_limit(lock.txn) };
        // No later leader can issue a timestamp before the log's, so an expiry up to it is final.
        let is_logged = cx.local.kind.has_log();
        if let Some(expired) = cx.local.replica.engine.expired()
            && (!is_logged || cx.local.replica.last_timestamp() < timestamp)
        {
            for (table, key) in &expired {
                let completion = match is_logged {
                    true => Completion::Grant(lock.txn),
                    false => Completion::Nothing,
                };
                // A key must stay while a transaction may read it at an earlier timestamp. An empty
                // mutation logs the time, which is enough to keep the key expired.
                let lock_request =
                    LockRequest { key: LockKey::Key(*table, key.clone()), access: Access::Write };
                let stays = lock.pinned.is_some()
                    || !cx.local.may_expire(*table)
                    || self.locks.table().conflicts(Some(lock.txn), &lock_request);
                let mutation = match stays {
                    true => Mutation::Applied(Vec::new(), cx.local.id),
                    false => Mutation::Expire(*table, key),
                };
                self.propose(mutation, completion, cx);
            }
            if is_logged {
                // The expiry must be logged before any client observes it. The keys are then read
                // at the same timestamp. At a later one, a hash that loses a field every
                // millisecond would have to wait for the log again and again.
                lock.pinned = Some(timestamp);
                self.when_applied(Deferred::Grant, lock, cx);
                return;
            }
        }
        if let Some(index) = referred {
            return delegate(*lock, index, timestamp, cx);
        }
        let mut dropped = 0;
        if lock.mode == Mode::Read
            && (1..replies.bytes.len()).contains(&(lock.allowance as usize))
            && !lock.part.batch.heads().any(|head| M::must_run_once(head.code))
        {
            dropped = std::mem::take(&mut replies).bytes.len() as u32;
        }
        let bytes = replies.bytes.len();
        let fits = if bytes > lock.allowance as usize {
            meter::can_keep(bytes)
        } else {
            meter::can_keep_admitted(bytes)
        };
        if is_metered && !fits {
            return cx.reply(txn, exhausted);
        }
        let granted = ToCoordinator::Granted {
            txn: lock.txn,
            partition: cx.local.id,
            term: cx.local.term,
            time: cx.local.lamport,
            timestamp,
            expiries,
            replies,
            dropped,
            images,
        };
        cx.reply(lock.txn, granted);
    }

    /// Returns the timestamp of a grant. The timestamp is frozen once a transaction locks the whole
    /// partition, so a key that it has listed cannot expire before it reads the value.
    fn grant_timestamp<M: StateMachine>(
        &mut self,
        lock: &Lock,
        cx: &mut CommitContext<'_, M>,
    ) -> Millis {
        let timestamp = cx.local.timestamp_for(lock.pinned, cx.now);
        let Some(held) = self.locks.owner_mut(lock.txn) else {
            unreachable!("a request is granted under its locks")
        };
        if lock.part.locks.iter().any(|lock_request| lock_request.key == LockKey::Whole) {
            held.scan_timestamp = Some(timestamp);
        }
        held.scan_timestamp.unwrap_or(timestamp)
    }

    /// Releases the transaction's locks and notifies the Coordinator that a watched key has
    /// changed.
    pub(super) fn report_watch_changed<M: StateMachine>(
        &mut self,
        txn: TxnId,
        cx: &mut CommitContext<'_, M>,
    ) {
        self.release(txn, cx);
        cx.reply(txn, ToCoordinator::Changed { txn });
    }

    pub(super) fn on_confirm<M: StateMachine>(
        &mut self,
        txn: TxnId,
        term: Term,
        cx: &mut CommitContext<'_, M>,
    ) {
        let Some(pipeline) = cx.local.kind.pipeline_mut() else {
            return self.confirm(txn, term, cx);
        };
        match pipeline.read_mode(cx.now) {
            ReadMode::Lease => self.confirm(txn, term, cx),
            ReadMode::ReadIndex(requested) => {
                self.deferred.push(Deferred::Confirm(txn, term, requested))
            }
            ReadMode::None => cx.refuse(txn),
        }
    }

    pub(super) fn confirm<M: StateMachine>(
        &mut self,
        txn: TxnId,
        term: Term,
        cx: &mut CommitContext<'_, M>,
    ) {
        let unlogged = self.locks.unlogged_in(txn);
        let held = unlogged == Some(term) && term == cx.local.term;
        if unlogged.is_some() {
            self.release(txn, cx);
        }
        let confirmed = ToCoordinator::Confirmed { txn, partition: cx.local.id, held };
        cx.reply(txn, confirmed);
    }
}

/// Returns whether a request is the node's own. A standby marks its reads with a key of the
/// catalog, which no script can lock.
fn is_maintenance<M: StateMachine>(Lock { part, .. }: &Lock) -> bool {
    let is_marked = part
        .locks
        .iter()
        .any(|request| matches!(request.key, LockKey::Key(TableIndex::CATALOG, _)));
    (is_marked || !part.batch.is_empty())
        && part.batch.heads().all(|head| M::is_maintenance(head.code))
}

/// Returns the size of the requested keys' values, unless they exceed a transaction's cost limits.
/// Large collections are not counted if they `are_shared` rather than copied.
fn collected_bytes(
    tables: &Tables,
    lock_requests: &[LockRequest],
    are_shared: bool,
) -> Option<usize> {
    let (mut cost, mut elements) = (TxnCost::default(), 0);
    let mut keys = lock_requests.iter().filter_map(|lock_request| match &lock_request.key {
        LockKey::Key(table, key) => Some((*table, key)),
        _ => None,
    });
    let is_too_costly = keys.any(|(table, key)| {
        let hash = tables.hasher().hash(key);
        let more = tables.keyspace.value_elements(table, hash, key);
        if are_shared && more > 0 {
            return false;
        }
        elements += more;
        cost.add(tables.keyspace.value_bytes(table, hash, key)).is_err()
            || elements > quorate_base::rules::limit(TXN_ELEMENTS_MAX, 1 << 10)
    });
    (!is_too_costly).then(|| cost.total())
}
