//! The transaction table: a replica's record of prepared and finished transactions.
//!
//! An attempt (one try of a transaction) must prepare at most once, although its messages can
//! arrive late or twice. Its record therefore only moves forward. Take transaction 38 of some
//! Coordinator:
//!
//! 1. Its prepare creates an [`Intent`], which holds its writes and lists the keys that every
//!    leader must keep locked.
//! 2. Its commit removes the intent. [`FinishedTxns`] now rejects a duplicate of the prepare, and
//!    [`Outcomes`] answers the other participants until they have logged the commit too.
//! 3. Once the Coordinator reports that all its transactions below 39 have finished, that *low
//!    watermark* alone rejects the prepare.
//!
//! The table never applies the writes, because it has no access to the stored data.

use super::Applied;
use super::finished::{CoordinatorHistory, FinishedTxns};
use super::intents::{Intent, Writes};
use super::locked::LockedHashes;
use super::outcomes::{Outcome, Outcomes};
use quorate_base::error::Damaged;
use quorate_base::ids::{CoordinatorId, Incarnation, Millis, NodeId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::{Scope, StateMachine, reads_unnamed_keys};
use quorate_batch::{Layout, Op};
use quorate_store::events::KeyEvent;
use quorate_store::pages;
use quorate_store::tables::Observers;
use quorate_store::tables::{Access, KeyHasher};
use quorate_txn::maps::TxnMap;
use quorate_txn::prepared_part::{LockRequestRef, PrepareHead};
use quorate_txn::protocol::{Decision, TxnStatus};
use std::collections::BTreeMap;

/// The prepared and the finished transactions of one replica.
#[derive(Debug)]
pub struct TxnTable {
    hasher: KeyHasher,
    intents: TxnMap<Intent>,
    /// The hashes of exactly the keys that `intents` lock.
    pub(super) locked: LockedHashes,
    pub(super) outcomes: Outcomes,
    /// Finished transactions, according to the log.
    pub(super) finished: FinishedTxns,
    /// Finished transactions, according to messages from Coordinators. This state is leader-only.
    reported_finished: FinishedTxns,
}

impl TxnTable {
    pub(super) fn new(hasher: KeyHasher) -> TxnTable {
        TxnTable {
            hasher,
            intents: TxnMap::default(),
            locked: LockedHashes::default(),
            outcomes: Outcomes::default(),
            finished: FinishedTxns::default(),
            reported_finished: FinishedTxns::default(),
        }
    }

    /// Returns the intents, which are the prepared transaction parts whose outcome is not logged
    /// yet.
    pub fn intents(&self) -> &TxnMap<Intent> {
        &self.intents
    }

    /// Returns the commits that some participant has not confirmed yet.
    pub fn outcomes(&self) -> &Outcomes {
        &self.outcomes
    }

    /// Returns whether this attempt can no longer prepare, according to the log or the
    /// Coordinator's messages. The leader need not propose its prepare then.
    pub fn is_finished(&self, txn: TxnId) -> bool {
        self.finished.is_finished(txn) || self.reported_finished.is_finished(txn)
    }

    /// Returns whether the log alone prevents this attempt from preparing.
    pub(crate) fn is_finished_in_log(&self, txn: TxnId) -> bool {
        self.finished.is_finished(txn)
    }

    /// Returns the local status of an attempt, or `None` if there is no record of it.
    pub(crate) fn txn_status(&self, txn: TxnId) -> Option<TxnStatus> {
        match self.intents.get(&txn) {
            Some(intent) if intent.is_applied() => Some(TxnStatus::Committed),
            Some(_) => Some(TxnStatus::Undecided),
            None if self.outcomes.contains(txn) => Some(TxnStatus::Committed),
            None => self.outcome_of(txn).map(TxnStatus::from),
        }
    }

    /// Returns the latest incarnation of a node that is recorded in the log.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.finished.incarnation_of(node)
    }

    /// Returns the outcome of a finished attempt, if it is still retained.
    pub(crate) fn outcome_of(&self, txn: TxnId) -> Option<Decision> {
        self.finished.outcome_of(txn)
    }

    /// Retains outcomes for this many sequence numbers below each Coordinator's low watermark.
    /// In-memory partitions need them to answer status queries after a primary and its Coordinator
    /// die together.
    pub fn linger(&mut self, sequences: u64) {
        self.finished.linger(sequences);
    }

    /// Records that a Coordinator has finished all transactions below a sequence number.
    ///
    /// This makes [`TxnTable::is_finished`] true for these transactions, so the leader can reject
    /// their late requests. The record is not replicated, and so must not discard any outcome.
    /// Outcomes are discarded when a prepare brings the number through the log.
    pub fn done_below(&mut self, node: NodeId, incarnation: Incarnation, below: u64) {
        self.reported_finished.done_below(node, incarnation, below);
    }

    /// Returns whether an operation is a write that would have had to wait for an intent.
    pub(super) fn locked_by_another<M: StateMachine>(&self, op: &Op<'_>) -> bool {
        let writes = M::access(op.head.code) == Access::Write;
        if self.intents.is_empty() || !writes {
            return false;
        }
        let mut locked = M::scope(op.head.code) == Scope::Partition || reads_unnamed_keys::<M>(op);
        M::keys(op, &mut |table, key| locked |= self.locks_key(table, key));
        locked
    }

    /// Returns whether any intent holds a read or write lock on the key.
    pub(crate) fn locks_key(&self, table: TableIndex, key: &[u8]) -> bool {
        self.locked.may_lock(self.hasher.digest(key))
            && self.intents.unordered().any(|(_, intent)| intent.locks_key((table, key)))
    }

    /// Returns whether any intent holds a lock that conflicts with `lock_request`.
    pub(super) fn locks(&self, lock_request: LockRequestRef<'_>) -> bool {
        let hasher = self.hasher;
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
        self.locked.lock(intent.lock_requests.borrow(), self.hasher);
        let replaced = self.intents.insert(txn, intent);
        assert!(replaced.is_none(), "a transaction prepares here once");
    }

    pub(super) fn take_intent(&mut self, txn: TxnId) -> Option<Intent> {
        let intent = self.intents.remove(&txn)?;
        self.locked.unlock(intent.lock_requests.borrow(), self.hasher);
        Some(intent)
    }

    /// Records the commit of a transaction that has no other participant.
    pub(super) fn finish_alone(&mut self, head: PrepareHead) -> Applied {
        let PrepareHead { txn, done_below, .. } = head;
        self.finished.done_below(txn.node, txn.incarnation, done_below);
        self.finished.finish(txn, Decision::Commit);
        Applied::Done
    }

    /// Records the low watermark of a prepare, and returns whether its attempt has finished.
    pub(super) fn is_late(&mut self, head: PrepareHead) -> bool {
        let PrepareHead { txn, done_below, .. } = head;
        self.finished.done_below(txn.node, txn.incarnation, done_below);
        enabled(Rule::LatePreparesAreRefused) && self.finished.is_finished(txn)
    }

    /// Records a change for each key that an unapplied intent will write, once per intent. The keys
    /// stay locked until the intent ends, so no client can read and cache an old value afterwards.
    pub(super) fn announce(&mut self, observers: &mut Observers) {
        let Some(events) = observers.events_mut() else { return };
        let is_new = |intent: &Intent| !intent.is_applied() && !intent.is_announced;
        let new = self.intents.iter().filter(|(_, intent)| is_new(intent));
        for txn in new.map(|(txn, _)| *txn).collect::<Vec<TxnId>>() {
            let Some(intent) = self.intents.get_mut(&txn) else {
                unreachable!("an announcement removes no intent")
            };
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

    /// Takes an intent's writes and returns them with the timestamp at which they must run, and
    /// whether they were announced. The intent remains and is marked as applied, so that logging
    /// its outcome does not apply the writes again.
    pub(super) fn take_writes(&mut self, txn: TxnId) -> Option<(Writes, Millis, bool)> {
        let intent = self.intents.get_mut(&txn)?;
        let left = match &intent.writes {
            Writes::Part(bytes) if !enabled(Rule::IntentsAreAppliedOnce) => {
                Writes::Part(bytes.clone())
            }
            _ => Writes::Applied,
        };
        Some((std::mem::replace(&mut intent.writes, left), intent.since, intent.is_announced))
    }

    /// Stores the keyspace events of an applied intent until its outcome is logged.
    pub(super) fn hold_notifications(&mut self, txn: TxnId, mut events: Vec<KeyEvent>) {
        if let Some(intent) = self.intents.get_mut(&txn) {
            intent.notifications.append(&mut events);
        }
    }

    /// Stores the receipt of an applied intent until its outcome is logged.
    pub(super) fn hold_receipt(&mut self, txn: TxnId, receipt: Vec<u8>) {
        if let Some(intent) = self.intents.get_mut(&txn) {
            intent.receipt = receipt;
        }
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

    pub(crate) fn restore_intent<M: StateMachine>(
        &mut self,
        content: &[u8],
    ) -> Result<(), Damaged> {
        let (txn, intent): (TxnId, Intent) = pages::read_value(content)?;
        let known = match &intent.writes {
            Writes::Part(bytes) => {
                let mut layout = Layout::default();
                let ops = EncodedOps::read(bytes, 0).and_then(|runs| runs.decode(&mut layout).ok());
                ops.is_some_and(|ops| M::knows_all(ops.heads(0, ops.len())))
            }
            Writes::Applied => true,
        };
        if !known || self.intents.contains_key(&txn) {
            return Err(Damaged(format!("invalid or duplicate intent of {txn}")));
        }
        self.add_intent(txn, intent);
        Ok(())
    }

    pub(crate) fn restore_outcome(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let (txn, outcome): (TxnId, Outcome) = pages::read_value(content)?;
        if self.outcomes.contains(txn) {
            return Err(Damaged(format!("duplicate outcome of {txn}")));
        }
        self.outcomes.insert(txn, &outcome);
        Ok(())
    }

    pub(crate) fn restore_finished(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let (node, ends): (NodeId, CoordinatorHistory) = pages::read_value(content)?;
        match self.finished.by_coordinator.insert(CoordinatorId::of(node, ends.below), ends) {
            None => Ok(()),
            Some(_) => Err(Damaged(format!("duplicate finished transactions of node {node}"))),
        }
    }
}
