//! Intents: creating them from prepares, tracking their locked keys, and committing or aborting
//! them.

use super::{Applied, Outcome, PREFETCHED_OPS, Replica};
use quorate_base::ids::{Age, CoordinatorId, Incarnation, Millis, PartitionId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::{
    CommittedWrite, CostLimit, Scope, StateMachine, TxnCost, constant_replies, too_long,
};
use quorate_batch::{Batch, BatchRef, Op, Replies};
use quorate_store::events::TxnStage;
use quorate_store::key_state::KeyState;
use quorate_store::tables::Access;
use quorate_txn::prepared_part::{LockRequestRef, LockRequests, PackedLockRequests, PrepareHead};
use quorate_txn::protocol::{Decision, LockRequest, Participants, Prepare, Prepared, TxnStatus};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The capacity in bytes that is retained in the buffer for discarded replies.
const DISCARDED_REPLY_BYTES_RETAINED: usize = 256;

/// The uncommitted writes of a prepared transaction, and the keys that it keeps locked.
#[derive(Debug, Serialize, Deserialize)]
pub struct Intent {
    /// The transaction's age, which a new leader needs to restore the locks.
    pub age: Age,
    /// The participant that is responsible for resolving the outcome.
    pub primary: PartitionId,
    /// All participants, with the voters first.
    pub participants: Participants,
    /// The number of participants that are voters.
    pub(super) voters: u16,
    /// The incarnation of the primary's node in which the transaction prepared. If the primary has
    /// no log and that incarnation has exited, the primary has lost the outcome.
    pub primary_incarnation: Incarnation,
    /// Whether this intent and its outcome must be synced, because some participant's writes must
    /// survive a power failure.
    pub synced: bool,
    /// The timestamp of the prepare. The writes run at this timestamp, whenever they commit.
    pub since: Millis,
    /// The locked keys, including keys that are only read.
    pub(super) lock_requests: PackedLockRequests,
    pub(super) writes: Writes,
    /// Whether the participants' leaders exchange votes directly. See [`Prepare::is_direct`].
    pub is_direct: bool,
    /// Whether this replica has sent tracking clients the keys that the intent writes. It is not
    /// part of the replicated state.
    #[serde(skip)]
    pub(super) is_announced: bool,
}

/// The writes that an intent applies when it commits.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Writes {
    /// The encoded operations of a transaction part. They run at the timestamp of the prepare.
    /// Their keys are locked in between, so the result is the same as if they had run then.
    Part(#[serde(with = "serde_bytes")] Box<[u8]>),
    /// The writes that the Coordinator computed in a read-modify-write transaction: new key states,
    /// and any whole-partition operations.
    Outcome(Vec<Write>),
    /// No writes remain: the intent is committed and already applied to the tables.
    Applied,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Write {
    State(KeyState),
    /// Operations on the whole partition. They run at commit time, because their effect cannot be
    /// expressed as a few key values.
    Run(Box<Batch>),
}

impl Write {
    /// Returns the writes of a prepare, in order.
    fn all_of(work: Prepared) -> Vec<Write> {
        let (batch, images) = match work {
            Prepared::Part(part) => (Some(part.batch), Vec::new()),
            Prepared::KeyStates(images) => (None, images),
            Prepared::Whole(batch, images) => (Some(batch), images),
        };
        let runs = batch.into_iter().map(|batch| Write::Run(Box::new(batch)));
        runs.chain(images.into_iter().map(Write::State)).collect()
    }
}

impl<M: StateMachine> Replica<M> {
    /// Returns whether any intent holds a read or write lock on the key.
    pub(crate) fn locks_key(&self, table: TableIndex, key: &[u8]) -> bool {
        self.locked.may_lock(self.tables.hasher().digest(key))
            && self.intents.unordered().any(|(_, intent)| intent.locks_key((table, key)))
    }

    /// Returns whether any intent holds a lock that conflicts with `lock_request`.
    fn locks(&self, lock_request: LockRequestRef<'_>) -> bool {
        let hasher = self.tables.hasher();
        let may = lock_request.key.is_none_or(|(_, key)| self.locked.may_lock(hasher.digest(key)));
        let locked = || {
            self.intents.unordered().flat_map(|(_, intent)| intent.lock_requests.borrow().iter())
        };
        may && locked().any(|other| {
            let overlaps =
                other.key == lock_request.key || other.key.is_none() || lock_request.key.is_none();
            overlaps && other.access.max(lock_request.access) == Access::Write
        })
    }

    pub(super) fn add_intent(&mut self, txn: TxnId, intent: Intent) {
        self.locked.lock(intent.lock_requests.borrow(), self.tables.hasher());
        let replaced = self.intents.insert(txn, intent);
        assert!(replaced.is_none(), "a transaction prepares here once");
    }

    fn take_intent(&mut self, txn: TxnId) -> Option<Intent> {
        let intent = self.intents.remove(&txn)?;
        self.locked.unlock(intent.lock_requests.borrow(), self.tables.hasher());
        Some(intent)
    }

    /// Turns a prepare into an intent, or commits it at once if this partition is the only
    /// participant and a voter. Returns `Refused` if the attempt has finished or another intent
    /// conflicts.
    pub(super) fn prepare(&mut self, prepare: Prepare, lock_requests: &[LockRequest]) -> Applied {
        let head = PrepareHead::from(&prepare);
        let lock_requests = PackedLockRequests::of(lock_requests);
        let writes = match prepare.work {
            Prepared::Part(part) => {
                let mut bytes = Vec::new();
                part.batch.encode(&mut bytes);
                let participants = prepare.participants.into_iter();
                let ops = (part.batch.as_batch_ref(), &bytes[..]);
                return self.prepare_part(head, participants, lock_requests.borrow(), ops, true);
            }
            computed => Write::all_of(computed),
        };
        if self.intents.contains_key(&head.txn) {
            return Applied::Voted(Replies::default());
        }
        if !self.may_prepare(head, lock_requests.borrow()) {
            return Applied::Refused;
        }
        self.store_intent(head, prepare.participants, lock_requests, Writes::Outcome(writes));
        Applied::Voted(Replies::default())
    }

    /// Turns a transaction part made of operations into an intent, or commits it at once if this
    /// partition is the only participant and a voter. Returns `Refused` if the attempt has finished
    /// or another intent conflicts.
    ///
    /// The operations are passed both decoded and encoded. `replies` is true if a client is waiting
    /// for their replies.
    pub(super) fn prepare_part(
        &mut self,
        head: PrepareHead,
        participants: impl Iterator<Item = PartitionId>,
        lock_requests: LockRequests<'_>,
        (ops, bytes): (BatchRef<'_>, &[u8]),
        replies: bool,
    ) -> Applied {
        if self.intents.contains_key(&head.txn) {
            return Applied::Voted(self.replies_of(head.txn));
        }
        if !self.may_prepare(head, lock_requests) {
            return Applied::Refused;
        }
        let participants: Participants = participants.collect();
        let (since, replies) = (self.prepare_timestamp(head), replies && head.replies);
        if is_sole(head, &participants) && is_keyed::<M>(ops) {
            self.finished.finish(head.txn, Decision::Commit);
            if replies {
                return Applied::Voted(self.run_part(ops, since));
            }
            self.run_writes(ops, since);
            return Applied::Voted(Replies::default());
        }
        let applied = match replies {
            false => Applied::Voted(Replies::default()),
            true if head.is_direct => {
                constant_replies::<M>(ops.iter()).map_or(Applied::Prepared, Applied::Voted)
            }
            true => match self.evaluate(ops, since) {
                Ok(replies) => Applied::Voted(replies),
                Err(CostLimit) if head.voters > 0 => Applied::Voted(too_large_replies::<M>(ops)),
                Err(CostLimit) => Applied::ReplyTooLarge,
            },
        };
        self.store_intent(head, participants, lock_requests.into(), Writes::Part(bytes.into()));
        applied
    }

    /// Runs the writes of a transaction that has no other participant.
    pub(crate) fn run_alone(&mut self, prepare: Prepare, timestamp: Millis) {
        let since = prepare.checked.unwrap_or(timestamp);
        match prepare.work {
            Prepared::Part(part) => self.run_writes(part.batch.as_batch_ref(), since),
            work => self.write(Writes::Outcome(Write::all_of(work)), since),
        }
    }

    /// Like [`Replica::run_alone`], at a leader that needs the replies and can still undo the
    /// writes.
    pub(crate) fn run_ops_alone(
        &mut self,
        head: PrepareHead,
        ops: &Batch,
        timestamp: Millis,
    ) -> Result<Replies, CostLimit> {
        let since = head.checked.unwrap_or(timestamp);
        let replies = match head.replies {
            true if is_keyed::<M>(ops.as_batch_ref()) => {
                return self.try_part(ops, since, M::access);
            }
            true => self.evaluate(ops.as_batch_ref(), since)?,
            false => Replies::default(),
        };
        self.run_writes(ops.as_batch_ref(), since);
        Ok(replies)
    }

    /// Records the commit of a transaction that has no other participant.
    pub(super) fn finish_alone(&mut self, head: PrepareHead) -> Applied {
        let PrepareHead { txn, done_below, .. } = head;
        self.finished.done_below(txn.node, txn.incarnation, done_below);
        self.finished.finish(txn, Decision::Commit);
        Applied::Done
    }

    /// Returns the timestamp at which a transaction part runs: the one fixed in its prepare, capped
    /// at the latest applied timestamp, or else that latest timestamp.
    fn prepare_timestamp(&self, head: PrepareHead) -> Millis {
        head.checked.map_or(self.timestamp, |checked| checked.min(self.timestamp))
    }

    /// Recomputes the replies of an unapplied intent. Its keys are locked, so the replies are the
    /// same as at prepare time.
    pub(crate) fn replies_of(&mut self, txn: TxnId) -> Replies {
        let part = self.intents.get(&txn).and_then(|intent| match &intent.writes {
            Writes::Part(bytes) => {
                Some((EncodedOps::read(bytes, 0)?.to_batch().ok()?, intent.since))
            }
            Writes::Outcome(_) | Writes::Applied => None,
        });
        let Some((batch, since)) = part else { return Replies::default() };
        self.evaluate(batch.as_batch_ref(), since)
            .unwrap_or_else(|_| too_large_replies::<M>(batch.as_batch_ref()))
    }

    fn may_prepare(&mut self, head: PrepareHead, lock_requests: LockRequests<'_>) -> bool {
        let PrepareHead { txn, done_below, .. } = head;
        self.finished.done_below(txn.node, txn.incarnation, done_below);
        if enabled(Rule::LatePreparesAreRefused) && self.finished.is_finished(txn) {
            return false;
        }
        !enabled(Rule::LocksAreAuthoritative)
            || !lock_requests.iter().any(|lock_request| self.locks(lock_request))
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
            self.write(writes, since);
            return self.finished.finish(txn, Decision::Commit);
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
            is_announced: false,
        };
        self.add_intent(txn, intent);
    }

    pub(super) fn decide(&mut self, txn: TxnId, decision: Decision) -> Applied {
        let intent = self.intents.get(&txn);
        let has_voted = intent.is_some_and(|intent| intent.voters().contains(&self.id));
        let decision = match (decision, self.txn_status(txn)) {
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
        self.finished.finish(txn, decision);
        let Some(intent) = self.take_intent(txn) else { return true };
        if decision == Decision::Abort {
            if intent.is_announced
                && !intent.is_applied()
                && let Some(events) = self.tables.observers.events_mut()
            {
                events.conclude(txn, TxnStage::Aborted);
            }
            return !intent.is_applied();
        }
        self.outcomes.insert(
            txn,
            &Outcome { unconfirmed: intent.queried_by(self.id), since: self.timestamp },
        );
        self.as_transaction(txn, intent.is_announced, |replica| {
            replica.write(intent.writes, intent.since);
        });
        true
    }

    /// Records a change for each key that an unapplied intent will write, once per intent. The keys
    /// stay locked until the intent ends, so no client can read and cache an old value afterwards.
    pub(crate) fn announce_intents(&mut self) {
        let Some(events) = self.tables.observers.events_mut() else { return };
        let is_new = |intent: &Intent| !intent.is_applied() && !intent.is_announced;
        let new = self.intents.iter().filter(|(_, intent)| is_new(intent));
        for txn in new.map(|(txn, _)| *txn).collect::<Vec<TxnId>>() {
            let Some(intent) = self.intents.get_mut(&txn) else { continue };
            intent.is_announced = true;
            for lock_request in intent.lock_requests.borrow().iter() {
                match lock_request.key {
                    _ if lock_request.access == Access::Read => {}
                    Some((table, key)) => events.announce(txn, table, Some(key)),
                    None => events.announce(txn, TableIndex::default(), None),
                }
            }
        }
    }

    /// Calls `apply`, which applies an intent, and marks the resulting key events.
    #[inline]
    fn as_transaction<T>(
        &mut self,
        txn: TxnId,
        is_announced: bool,
        apply: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let first = self.tables.observers.events_mut().map(|events| events.len());
        let result = apply(self);
        if let Some(first) = first
            && let Some(events) = self.tables.observers.events_mut()
        {
            events.mark_transaction(txn, first, is_announced);
        }
        result
    }

    /// Applies the writes of an intent that is known to be committed, before its outcome is logged.
    pub fn apply_early(&mut self, txn: TxnId) {
        if let Some((writes, since, is_announced)) = self.take_writes(txn) {
            self.as_transaction(txn, is_announced, |replica| replica.write(writes, since));
        }
    }

    /// Applies a committed intent before its outcome is logged, and returns the replies for the
    /// waiting client.
    pub(crate) fn apply_and_reply(&mut self, txn: TxnId) -> Replies {
        let Some((writes, since, is_announced)) = self.take_writes(txn) else {
            return Replies::default();
        };
        self.as_transaction(txn, is_announced, |replica| replica.write_and_reply(writes, since))
    }

    fn write_and_reply(&mut self, writes: Writes, since: Millis) -> Replies {
        let Writes::Part(bytes) = writes else {
            self.write(writes, since);
            return Replies::default();
        };
        self.with_ops(&bytes, |replica, ops| replica.run_and_reply(ops, since))
    }

    fn run_and_reply(&mut self, ops: BatchRef<'_>, since: Millis) -> Replies {
        if is_keyed::<M>(ops) {
            return self.run_part(ops, since);
        }
        let replies = self.evaluate(ops, since).unwrap_or_else(|_| too_large_replies::<M>(ops));
        self.run_writes(ops, since);
        replies
    }

    /// Takes an intent's writes and returns them with the timestamp at which they must run, and
    /// whether they were announced. The intent remains and is marked as applied, so that logging
    /// its outcome does not apply the writes again.
    fn take_writes(&mut self, txn: TxnId) -> Option<(Writes, Millis, bool)> {
        let intent = self.intents.get_mut(&txn)?;
        let left = match &intent.writes {
            Writes::Part(bytes) if !enabled(Rule::IntentsAreAppliedOnce) => {
                Writes::Part(bytes.clone())
            }
            _ => Writes::Applied,
        };
        Some((std::mem::replace(&mut intent.writes, left), intent.since, intent.is_announced))
    }

    /// Prefetches the keys that these intents are about to write, so that their cache misses
    /// overlap. Skips an intent with several keys, because [`Self::run_writes`] prefetches them.
    pub(crate) fn prefetch_intents(&self, txns: impl Iterator<Item = TxnId>) {
        let intents = txns.filter_map(|txn| self.intents.get(&txn));
        // A leader has already applied the intents for which it logs commit markers, so stop early.
        let open = intents.take_while(|intent| !intent.is_applied());
        let keys = open.filter_map(|intent| {
            let mut locks = intent.lock_requests.borrow().iter();
            locks.next().filter(|_| locks.next().is_none())?.key
        });
        let keyspace = &self.tables.keyspace;
        let keys = keys.take(PREFETCHED_OPS);
        let keys: SmallVec<[_; PREFETCHED_OPS]> = keys
            .filter_map(|(table, key)| keyspace.lookahead(table, self.tables.hasher().hash(key)))
            .inspect(|key| key.prefetch_slot())
            .collect();
        keys.iter().for_each(|key| key.prefetch_item());
    }

    /// Returns the low watermark for each Coordinator: the attempt below which this log has no
    /// intent and accepts no prepare.
    pub(crate) fn low_watermarks(&self) -> BTreeMap<CoordinatorId, TxnId> {
        let mut watermarks = BTreeMap::new();
        for (&id, finished) in &self.finished.by_coordinator {
            let (incarnation, sequence) = (finished.incarnation, finished.below);
            watermarks.insert(id, TxnId { node: id.node, incarnation, sequence, attempt: 0 });
        }
        for (txn, _) in self.intents.unordered().filter(|_| enabled(Rule::WatermarksStopAtIntents))
        {
            watermarks
                .entry(txn.coordinator())
                .and_modify(|watermark| *watermark = *txn.min(watermark));
        }
        watermarks
    }

    /// Decodes the operations of an intent and passes them to `work`.
    fn with_ops<T: Default>(
        &mut self,
        bytes: &[u8],
        work: impl FnOnce(&mut Self, BatchRef<'_>) -> T,
    ) -> T {
        let mut layout = std::mem::take(&mut self.layout);
        let ops = EncodedOps::read(bytes, 0).and_then(|runs| runs.decode(&mut layout).ok());
        assert!(ops.is_some(), "an intent was validated when it was prepared");
        let result = ops.map(|ops| work(self, ops)).unwrap_or_default();
        self.layout = layout;
        result
    }

    /// Runs a committed transaction part and returns its replies for the waiting client.
    fn run_part(&mut self, ops: BatchRef<'_>, timestamp: Millis) -> Replies {
        let (mut replies, mut answered) = (Replies::default(), TxnCost::default());
        let mut rest = ops.iter();
        while let Some(op) = rest.next() {
            self.tables.begin(timestamp, M::access(op.head.code));
            M::run(&op, &mut self.tables, timestamp, &mut replies.bytes);
            if answered.end_reply(&mut replies).is_err() {
                rest.for_each(|op| self.run_write(&op, timestamp));
                return too_large_replies::<M>(ops);
            }
        }
        replies
    }

    /// Runs only the writes among `ops` and discards their replies, which were computed separately
    /// or are not needed on this replica.
    pub(super) fn run_writes(&mut self, ops: BatchRef<'_>, timestamp: Millis) {
        for (index, op) in ops.iter().enumerate() {
            if index % PREFETCHED_OPS == 0 {
                self.prefetch(ops, index);
            }
            self.run_write(&op, timestamp);
        }
    }

    fn run_write(&mut self, op: &Op<'_>, timestamp: Millis) {
        if M::access(op.head.code) == Access::Write && quorate_base::meter::has_room() {
            if self.journal.is_some() {
                return self.record(CommittedWrite::Run(*op), timestamp);
            }
            self.tables.begin(timestamp, Access::Write);
            M::run(op, &mut self.tables, timestamp, &mut self.discarded_reply);
            self.discarded_reply.clear();
            self.discarded_reply.shrink_to(DISCARDED_REPLY_BYTES_RETAINED);
        }
    }

    /// Applies committed writes at the timestamp of their prepare, because replicas reach the
    /// commit at different times.
    fn write(&mut self, writes: Writes, since: Millis) {
        match writes {
            Writes::Part(bytes) => {
                self.with_ops(&bytes, |replica, ops| replica.run_writes(ops, since));
            }
            Writes::Outcome(writes) => {
                for write in writes {
                    match write {
                        Write::State(image) if self.journal.is_some() => {
                            self.record(CommittedWrite::Install(&image), since)
                        }
                        Write::State(image) => {
                            self.tables.begin(since, Access::Write);
                            self.tables.install(image);
                        }
                        Write::Run(batch) => self.run_writes(batch.as_batch_ref(), since),
                    }
                }
            }
            Writes::Applied => {}
        }
    }
}

/// Returns whether a logged prepare has a single participant that is also a voter, and so commits
/// as soon as it is applied. See [`Prepare::is_single_partition`].
fn is_sole(head: PrepareHead, participants: &[PartitionId]) -> bool {
    head.voters == 1 && participants.len() == 1
}

/// Returns whether all operations act on named keys, so that replies can be produced while the part
/// is applied. A whole-partition read must see the state before the part, which requires a dry run.
fn is_keyed<M: StateMachine>(ops: BatchRef<'_>) -> bool {
    ops.heads(0, ops.len()).all(|op| M::scope(op.code) == Scope::Keys)
}

/// Returns error replies to replace replies that proved too large after the vote had become
/// irrevocable.
fn too_large_replies<M: StateMachine>(ops: BatchRef<'_>) -> Replies {
    let mut replies = Replies::default();
    for op in ops.iter() {
        M::refuse(&too_long::<M>(op.head), &mut replies.bytes);
        replies.end();
    }
    replies
}

impl Intent {
    /// Returns the participants whose logged prepares commit the transaction. Empty if the
    /// primary's decision commits it.
    pub fn voters(&self) -> &[PartitionId] {
        self.participants.get(..usize::from(self.voters)).unwrap_or(&self.participants)
    }

    /// Returns whether the intent is committed and applied to the tables, although its outcome is
    /// not logged yet.
    pub(crate) fn is_applied(&self) -> bool {
        matches!(self.writes, Writes::Applied)
    }

    /// Returns the participants that may query `own` for the outcome. Every participant may query
    /// the primary, and the primary may poll the voters.
    fn queried_by(&self, own: PartitionId) -> Participants {
        if own == self.primary && enabled(Rule::OutcomesAreRemembered) {
            return self.participants.iter().copied().filter(|id| *id != own).collect();
        }
        let is_polled = own != self.primary && self.voters().contains(&own);
        Participants::from_iter(
            (is_polled && enabled(Rule::VotersRemember)).then_some(self.primary),
        )
    }

    /// Returns the participants that `own` may query for the outcome. They retain a commit until
    /// `own` confirms it.
    pub(crate) fn query_targets(&self, own: PartitionId) -> Participants {
        match own == self.primary {
            true => self.voters().iter().copied().filter(|id| *id != own).collect(),
            false => Participants::from_slice(&[self.primary]),
        }
    }

    /// Returns the locked keys, including keys that are only read.
    pub fn lock_requests(&self) -> Vec<LockRequest> {
        self.lock_requests.borrow().iter().map(LockRequest::from).collect()
    }

    fn locks_key(&self, (table, key): (TableIndex, &[u8])) -> bool {
        self.lock_requests
            .borrow()
            .iter()
            .any(|lock_request| lock_request.key.is_none_or(|claimed| claimed == (table, key)))
    }
}
