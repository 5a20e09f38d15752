//! Applies a logged prepare and its outcome, each of which involves both the transaction table and
//! the engine.

use super::engine::{Engine, PREFETCHED_OPS, is_keyed, too_large_replies};
use super::intents::{Intent, Writes};
use super::{Applied, Outcome, Replica};
use quorate_base::ids::{Millis, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::{CostLimit, StateMachine, constant_replies};
use quorate_batch::receipt::{read_replies, receipt_of};
use quorate_batch::{BatchRef, Replies};
use quorate_store::events::TxnStage;
use quorate_txn::prepared_part::{LockRequests, PackedLockRequests, PrepareHead};
use quorate_txn::protocol::{Decision, LockRequest, Participants, Prepare, TxnStatus};
use smallvec::SmallVec;

impl<M: StateMachine> Replica<M> {
    /// Like [`Replica::prepare_part`], for a prepare that was not read from a log entry.
    pub(super) fn prepare(&mut self, prepare: Prepare, lock_requests: &[LockRequest]) -> Applied {
        let (head, mut bytes) = (PrepareHead::from(&prepare), Vec::new());
        let lock_requests = PackedLockRequests::of(lock_requests);
        prepare.part.batch.encode(&mut bytes);
        let ops = (prepare.part.batch.as_batch_ref(), &bytes[..]);
        self.prepare_part(head, prepare.participants.into_iter(), lock_requests.borrow(), ops, true)
    }

    /// Turns a transaction part into an intent, or commits it at once if this
    /// partition is the only participant and a voter. Returns `Refused` if the attempt has finished
    /// or another intent conflicts.
    ///
    /// A *voter* is a participant whose logged prepare counts towards the commit. The operations
    /// are passed both decoded and encoded. `replies` is true if a client is waiting for their
    /// replies.
    pub(super) fn prepare_part(
        &mut self,
        head: PrepareHead,
        participants: impl Iterator<Item = PartitionId>,
        lock_requests: LockRequests<'_>,
        (ops, bytes): (BatchRef<'_>, &[u8]),
        replies: bool,
    ) -> Applied {
        if self.txns.intents().contains_key(&head.txn) {
            return Applied::Voted(self.replies_of(head.txn));
        }
        if !self.may_prepare(head, lock_requests) {
            return Applied::Refused;
        }
        let participants: Participants = participants.collect();
        let (since, replies) = (self.prepare_timestamp(head), replies && head.replies);
        if is_sole(head, &participants) && is_keyed::<M>(ops) {
            self.txns.finished.finish(head.txn, Decision::Commit);
            if replies {
                return Applied::Voted(self.engine.run_part(ops, since));
            }
            self.engine.run_writes(ops, since);
            return Applied::Voted(Replies::default());
        }
        let applied = match replies {
            false => Applied::Voted(Replies::default()),
            true if head.is_direct => {
                constant_replies::<M>(ops.iter()).map_or(Applied::Prepared, Applied::Voted)
            }
            true => match self.engine.evaluate(ops, since) {
                Ok(replies) => Applied::Voted(replies),
                Err(CostLimit) if head.voters > 0 => Applied::Voted(too_large_replies::<M>(ops)),
                Err(CostLimit) => Applied::ReplyTooLarge,
            },
        };
        self.store_intent(head, participants, lock_requests.into(), Writes::Part(bytes.into()));
        applied
    }

    /// Returns whether a logged prepare may become an intent.
    ///
    /// No leader executes such a prepare ahead of the log. Its vote is the result of this check,
    /// which is the same on all replicas, so a refusal is safe.
    fn may_prepare(&mut self, head: PrepareHead, lock_requests: LockRequests<'_>) -> bool {
        if self.txns.is_late(head) {
            return false;
        }
        let conflicts = enabled(Rule::LocksAreAuthoritative)
            && lock_requests.iter().any(|lock_request| self.txns.locks(lock_request));
        if conflicts {
            self.report_fault("a prepare of keys that another transaction has locked");
        }
        !conflicts
    }

    /// Returns the timestamp at which a transaction part runs: the one fixed in its prepare, capped
    /// at the latest applied timestamp, or else that latest timestamp.
    fn prepare_timestamp(&self, head: PrepareHead) -> Millis {
        head.checked.map_or(self.timestamp, |checked| checked.min(self.timestamp))
    }

    /// Recomputes the replies of an unapplied intent. Its keys are locked, so the replies are the
    /// same as at prepare time.
    pub(crate) fn replies_of(&mut self, txn: TxnId) -> Replies {
        let part = self.txns.intents().get(&txn).and_then(|intent| match &intent.writes {
            Writes::Part(bytes) => {
                Some((EncodedOps::read(bytes, 0)?.to_batch().ok()?, intent.since))
            }
            Writes::Applied => None,
        });
        let Some((batch, since)) = part else { return Replies::default() };
        self.engine
            .evaluate(batch.as_batch_ref(), since)
            .unwrap_or_else(|_| too_large_replies::<M>(batch.as_batch_ref()))
    }

    /// Stores an intent. If this partition is the only participant and a voter, commits the writes
    /// immediately instead.
    fn store_intent(
        &mut self,
        head: PrepareHead,
        participants: Participants,
        lock_requests: PackedLockRequests,
        writes: Writes,
    ) {
        let PrepareHead { txn, age, primary, primary_incarnation, synced, voters, .. } = head;
        let since = self.prepare_timestamp(head);
        if is_sole(head, &participants) {
            self.engine.write(writes, since);
            return self.txns.finished.finish(txn, Decision::Commit);
        }
        let intent = Intent {
            age,
            primary,
            participants,
            voters,
            primary_incarnation,
            synced,
            lock_requests,
            since,
            writes,
            is_direct: head.is_direct,
            receipt: Vec::new(),
            is_announced: false,
            notifications: Vec::new(),
        };
        self.txns.add_intent(txn, intent);
    }

    pub(super) fn decide(&mut self, txn: TxnId, decision: Decision) -> Applied {
        let intent = self.txns.intents().get(&txn);
        let has_voted = intent.is_some_and(|intent| intent.voters().contains(&self.id));
        let decision = match (decision, self.txns.txn_status(txn)) {
            (Decision::Abort, _) if has_voted && enabled(Rule::FirstRecordIsFinal) => {
                return Applied::Refused;
            }
            _ if intent.is_some() => decision,
            (Decision::Commit, _) if !enabled(Rule::CommitNeedsIntent) => Decision::Commit,
            (_, Some(TxnStatus::Committed)) if enabled(Rule::FirstDecisionIsFinal) => {
                return Applied::Decided(Decision::Commit);
            }
            _ => Decision::Abort,
        };
        self.apply_outcome(txn, decision);
        Applied::Decided(decision)
    }

    /// Finishes an attempt whose outcome is certain, and removes its intent. A commit applies the
    /// writes and is retained for the participants that may query it.
    ///
    /// Returns false for an abort of an intent that is already applied, which can happen only if a
    /// voter has lost logged data.
    pub(super) fn apply_outcome(&mut self, txn: TxnId, decision: Decision) -> bool {
        self.txns.finished.finish(txn, decision);
        let Some(intent) = self.txns.take_intent(txn) else { return true };
        self.proxied.decide(txn, decision, self.timestamp);
        if decision == Decision::Abort {
            if intent.is_announced
                && !intent.is_applied()
                && let Some(events) = self.engine.tables.observers.events_mut()
            {
                events.conclude(txn, TxnStage::Aborted);
            }
            self.engine.tables.settle_digest(txn, false);
            return !intent.is_applied();
        }
        self.txns.outcomes.insert(
            txn,
            &Outcome { unconfirmed: intent.queried_by(self.id), since: self.timestamp },
        );
        if let Some(events) = self.engine.tables.observers.events_mut() {
            events.release(intent.notifications);
        }
        self.engine.as_transaction(txn, intent.is_announced, |engine| {
            engine.write(intent.writes, intent.since);
        });
        self.engine.tables.settle_digest(txn, true);
        true
    }

    /// Sends tracking clients the keys that new intents will write.
    pub(crate) fn announce_intents(&mut self) {
        self.txns.announce(&mut self.engine.tables.observers);
    }

    /// Applies the writes of an intent that is known to be committed, before its outcome is logged.
    pub fn apply_early(&mut self, txn: TxnId) {
        self.apply_ahead(txn, Engine::write);
    }

    /// Applies a committed intent before its outcome is logged, and returns the replies for the
    /// waiting client. The intent retains them if the Coordinator `may_miss` them.
    pub(crate) fn apply_and_reply(&mut self, txn: TxnId, may_miss: bool) -> Replies {
        let replies = self.apply_ahead(txn, Engine::write_and_reply).unwrap_or_default();
        if may_miss && !replies.is_empty() && enabled(Rule::CommitsHaveReceipts) {
            self.txns.hold_receipt(txn, receipt_of(&replies));
        }
        replies
    }

    /// Returns the replies of a committed transaction, if they were retained.
    pub(crate) fn committed_replies(&self, txn: TxnId) -> Option<Replies> {
        let receipt = match self.txns.intents().get(&txn) {
            Some(intent) => &intent.receipt,
            None => self.receipts.find(txn.into())?,
        };
        let mut replies = Replies::default();
        read_replies(receipt)?.values().for_each(|reply| replies.push(reply));
        (!replies.is_empty()).then_some(replies)
    }

    /// Passes an intent's writes to `apply`, and holds their keyspace events.
    #[inline]
    fn apply_ahead<T>(
        &mut self,
        txn: TxnId,
        apply: impl FnOnce(&mut Engine<M>, Writes, Millis) -> T,
    ) -> Option<T> {
        let (writes, since, is_announced) = self.txns.take_writes(txn)?;
        let first = self.engine.tables.observers.events_mut().map(|events| events.len());
        let result =
            self.engine.as_transaction(txn, is_announced, |engine| apply(engine, writes, since));
        self.engine.tables.settle_digest(txn, true);
        if let Some(first) = first.filter(|_| enabled(Rule::EventsWaitForTheMarker))
            && let Some(events) = self.engine.tables.observers.events_mut()
        {
            self.txns.hold_notifications(txn, events.take_notifications(first));
        }
        Some(result)
    }

    /// Prefetches the keys that these intents are about to write, so that their cache misses
    /// overlap. Skips an intent with several keys. It is usually a group of operations, such as
    /// pipelined `MSET`s, and the engine prefetches such a group when it runs it.
    pub(crate) fn prefetch_intents(&self, txns: impl Iterator<Item = TxnId>) {
        let intents = txns.filter_map(|txn| self.txns.intents().get(&txn));
        // A leader has already applied the intents for which it logs commit markers, so stop early.
        let open = intents.take_while(|intent| !intent.is_applied());
        let keys = open.filter_map(|intent| {
            let mut locks = intent.lock_requests.borrow().iter();
            locks.next().filter(|_| locks.next().is_none())?.key
        });
        let keyspace = &self.engine.tables.keyspace;
        let keys = keys.take(PREFETCHED_OPS);
        let keys: SmallVec<_, PREFETCHED_OPS> = keys
            .filter_map(|(table, key)| {
                keyspace.lookahead(table, self.engine.tables.hasher().hash(key))
            })
            .inspect(|key| key.prefetch_slot())
            .collect();
        keys.iter().for_each(|key| key.prefetch_item());
    }
}

/// Returns whether a logged prepare has a single participant that is also a voter, and so commits
/// as soon as it is applied. See [`Prepare::is_single_partition`].
fn is_sole(head: PrepareHead, participants: &[PartitionId]) -> bool {
    head.voters == 1 && participants.len() == 1
}
