//! A leader's locks: the transactions that hold them, and the requests that wait for them.
//!
//! An uncontended lock is taken here without a message. A request that conflicts is queued at the
//! node's lock manager, which orders the waiters and resolves deadlocks. This module reports every
//! release of a contended lock to that manager. The locks of long scripts are in [`scripts`].

mod scripts;

pub(crate) use self::scripts::{ScriptPhase, script_id};

use self::scripts::LongScripts;
use crate::effect::PartitionEffect;
use quorate_base::ids::{Age, Millis, NodeId, PartitionId, TableIndex, TableSet, Term, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine, covers_partition};
use quorate_batch::refusal::Refusal;
use quorate_store::tables::Access;
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::lock_table::{LockTable, Released};
use quorate_txn::maps::TxnMap;
use quorate_txn::protocol::{
    Acquire, Lock, LockKey, LockRequest, Prepare, Ticket, ToLocks, ToPartition,
};
use std::collections::{BTreeMap, BTreeSet};

/// The locks of one partition in one term.
#[derive(Debug)]
pub(crate) struct Locks {
    partition: PartitionId,
    table: LockTable,
    held: TxnMap<LockOwner>,
    queued: BTreeMap<Ticket, QueuedRequest>,
    /// The lock manager ticket of each waiting transaction.
    tickets: BTreeMap<TxnId, Ticket>,
    /// Transactions with a long-running script. Requests for their keys are rejected instead of
    /// queued.
    busy: BTreeSet<TxnId>,
    scripts: LongScripts,
    /// The queued requests for the whole partition that a long script blocks, with their ages. The
    /// lock manager does not know them yet, because all other keys would queue behind them.
    behind_scripts: BTreeMap<Ticket, Age>,
    /// Whether a transaction has been sent away for the same reason, and will ask again.
    expects_whole: bool,
    /// Whether the last tick found an intent that had been in doubt for longer than its client's
    /// timeout. If so, blocked requests for the whole partition are rejected instead of queued.
    pub(crate) is_stuck: bool,
}

/// A transaction that holds locks in this partition.
#[derive(Debug)]
pub(crate) struct LockOwner {
    pub(crate) lock_requests: Vec<LockRequest>,
    /// The term that granted the locks, while they are unlogged. `None` once an intent has been
    /// proposed for them.
    pub(crate) unlogged: Option<Term>,
    /// The monotonic time in ms at which the unlogged locks were granted, or their Coordinator was
    /// last queried.
    pub(crate) since: u64,
    /// The timestamp at which the transaction read the whole partition. Its later grants reuse this
    /// timestamp.
    pub(crate) scan_timestamp: Option<Millis>,
    /// Whether the locks belong to an intent that existed when this replica became leader.
    pub(crate) is_inherited: bool,
}

impl LockOwner {
    pub(crate) fn new(lock_requests: Vec<LockRequest>, unlogged: Option<Term>, since: u64) -> Self {
        LockOwner { lock_requests, unlogged, since, scan_timestamp: None, is_inherited: false }
    }
}

/// A request that is waiting for locks on contended keys.
#[derive(Debug)]
pub(crate) enum WaitingRequest {
    /// A single operation. The Bucket stores the operation itself.
    Op,
    Lock(Box<Lock>),
    Extend(Box<Lock>),
    /// A prepare and the monotonic time in ms at which it began to wait.
    Prepare(Box<Prepare>, u64),
    /// A long script, which asks again in each of its turns whether it has the locks.
    Script(TxnId),
}

/// A request that is queued at the lock manager.
#[derive(Debug)]
struct QueuedRequest {
    lock_requests: Vec<LockRequest>,
    waiting: WaitingRequest,
}

impl WaitingRequest {
    fn may_hold_other_partitions(&self) -> bool {
        match self {
            WaitingRequest::Op | WaitingRequest::Script(_) => false,
            WaitingRequest::Lock(_) | WaitingRequest::Extend(_) => true,
            WaitingRequest::Prepare(prepare, _) => prepare.participants.len() > 1,
        }
    }

    fn txn(&self) -> Option<TxnId> {
        match self {
            WaitingRequest::Op => None,
            WaitingRequest::Lock(lock) | WaitingRequest::Extend(lock) => Some(lock.txn),
            WaitingRequest::Prepare(prepare, _) => Some(prepare.txn),
            WaitingRequest::Script(txn) => Some(*txn),
        }
    }
}

impl Locks {
    pub(crate) fn new(partition: PartitionId) -> Locks {
        Locks {
            partition,
            table: LockTable::default(),
            held: TxnMap::default(),
            queued: BTreeMap::new(),
            tickets: BTreeMap::new(),
            busy: BTreeSet::new(),
            scripts: LongScripts::default(),
            behind_scripts: BTreeMap::new(),
            expects_whole: false,
            is_stuck: false,
        }
    }

    /// Returns whether nothing holds or waits for a lock.
    pub(crate) fn is_idle(&self) -> bool {
        self.table.is_empty()
            && self.held.is_empty()
            && self.queued.is_empty()
            && self.tickets.is_empty()
            && self.scripts.is_empty()
    }

    /// Returns the holders and waiters by key.
    pub(crate) fn table(&self) -> &LockTable {
        &self.table
    }

    /// Returns the transactions that hold locks.
    pub(crate) fn held(&self) -> &TxnMap<LockOwner> {
        &self.held
    }

    /// Returns whether a transaction holds a lock that covers any key of these tables.
    pub(crate) fn holds_any_of(&self, tables: TableSet) -> bool {
        let mut locks = self.held.iter().flat_map(|(_, owner)| &owner.lock_requests);
        !self.scripts.is_empty()
            || locks.any(|lock| match lock.key {
                LockKey::Key(table, _) => tables.contains(table),
                LockKey::Whole => lock.access == Access::Write,
            })
    }

    pub(crate) fn owner_mut(&mut self, txn: TxnId) -> Option<&mut LockOwner> {
        self.held.get_mut(&txn)
    }

    /// Returns the term that granted a transaction's locks, if they are unlogged.
    pub(crate) fn unlogged_in(&self, txn: TxnId) -> Option<Term> {
        self.held.get(&txn)?.unlogged
    }

    /// Returns whether a transaction holds its locks for an intent that is logged or proposed.
    pub(crate) fn has_intent(&self, txn: TxnId) -> bool {
        self.held.get(&txn).is_some_and(|held| held.unlogged.is_none())
    }

    /// Returns a transaction's queued request.
    pub(crate) fn waiting(&self, txn: TxnId) -> Option<&WaitingRequest> {
        Some(&self.queued.get(self.tickets.get(&txn)?)?.waiting)
    }

    /// Returns whether a transaction holds or waits for locks.
    pub(crate) fn contains(&self, txn: TxnId) -> bool {
        self.held.contains_key(&txn) || self.tickets.contains_key(&txn)
    }

    /// Returns whether a key has a holder or a waiter.
    #[inline]
    pub(crate) fn is_locked(&self, table: TableIndex, key: &[u8]) -> bool {
        !self.table.is_empty() && self.blocks_key(table, key, Access::Write)
    }

    /// Returns whether a key must be neither expired nor evicted, because it is locked.
    pub(crate) fn protects(&self, table: TableIndex, key: &[u8]) -> bool {
        match enabled(Rule::LongScriptsKeepTheirKeys) {
            true => self.is_locked(table, key),
            false => self.table.blocks(table, key, Access::Write),
        }
    }

    fn blocks_key(&self, table: TableIndex, key: &[u8], access: Access) -> bool {
        self.table.blocks(table, key, access)
            || self.scripts.blocking(table, key, access).next().is_some()
    }

    /// Returns whether a single operation conflicts with a holder or a waiter.
    #[inline(always)]
    pub(crate) fn blocks<M: StateMachine>(&self, op: &Op<'_>) -> bool {
        !self.table.is_empty() && self.blocks_keys_of::<M>(op)
    }

    #[cold]
    fn blocks_keys_of<M: StateMachine>(&self, op: &Op<'_>) -> bool {
        let access = M::access(op.head.code);
        if access == Access::Read && !enabled(Rule::ReadsWaitOnIntents)
            || !enabled(Rule::LocksAreAuthoritative)
        {
            return false;
        }
        // An acknowledged write may still be an intent here, so even a read of the whole partition
        // must wait for intents.
        if covers_partition::<M>(op) {
            // A long script writes nothing to the tables before its commit.
            if M::scope(op.head.code) == Scope::PartitionRead
                && access == Access::Read
                && self.held.is_empty()
                && !self.scripts.is_empty()
                && !(self.scripts.is_any_committing()
                    && enabled(Rule::TableReadsWaitForStagedWrites))
            {
                return false;
            }
            return self.table.conflicts(None, &LockRequest { key: LockKey::Whole, access });
        }
        let mut blocked = false;
        M::keys(op, &mut |table, key| blocked |= self.blocks_key(table, key, access));
        blocked
    }

    /// Returns whether a transaction would have to wait for these locks.
    pub(crate) fn conflict(&self, txn: TxnId, lock_requests: &[LockRequest]) -> bool {
        enabled(Rule::LocksAreAuthoritative)
            && lock_requests.iter().any(|lock_request| {
                self.table.conflicts(Some(txn), lock_request)
                    || self.scripts.conflicting(lock_request).any(|script| script != txn)
            })
    }

    /// Returns whether a prepare would have to queue for its locks. A delayed prepare to a voter is
    /// rejected in that case.
    pub(crate) fn would_queue<M: StateMachine>(&self, prepare: &Prepare) -> bool {
        prepare.term.is_none() && self.conflict(prepare.txn, &locks_for_part::<M>(&prepare.part))
    }

    /// Returns an error if a request for these locks should fail instead of waiting. There are two
    /// cases:
    ///
    /// - A long-running script holds one of the locks.
    /// - The request covers the whole partition while an intent is stuck in doubt. Requests for all
    ///   other keys would queue behind it.
    pub(crate) fn fail_fast_reason(&self, lock_requests: &[LockRequest]) -> Option<Refusal> {
        self.fail_fast_reason_for(None, lock_requests)
    }

    /// Like [`Locks::fail_fast_reason`], but ignores the locks of `owner`.
    fn fail_fast_reason_for(
        &self,
        owner: Option<TxnId>,
        lock_requests: &[LockRequest],
    ) -> Option<Refusal> {
        if self
            .busy
            .iter()
            .any(|txn| Some(*txn) != owner && self.is_blocked_by(*txn, lock_requests))
        {
            return Some(Refusal::Busy);
        }
        (self.is_stuck
            && lock_requests.iter().any(|lock_request| lock_request.key == LockKey::Whole))
        .then_some(Refusal::Locked)
    }

    /// Returns whether a transaction or long script holds a lock that conflicts with a request.
    fn is_blocked_by(&self, txn: TxnId, lock_requests: &[LockRequest]) -> bool {
        lock_requests.iter().any(|lock_request| {
            self.table.is_blocked_by(txn, lock_request)
                || self.scripts.conflicting(lock_request).any(|script| script == txn)
        })
    }

    /// Returns the rejection for a message whose lock request should fail instead of waiting.
    pub(crate) fn fail_fast_reply<M: StateMachine>(
        &self,
        message: &ToPartition,
    ) -> Option<PartitionEffect> {
        let (txn, part) = message.part().filter(|_| self.is_stuck || !self.busy.is_empty())?;
        let refusal = self.fail_fast_reason(&locks_for_part::<M>(part))?;
        let is_exempt = match refusal {
            Refusal::Busy => self.busy.contains(&txn),
            _ => self.held.contains_key(&txn),
        };
        (!is_exempt).then(|| PartitionEffect::rejection(txn, refusal))
    }

    /// Marks a transaction's script as long-running. Requests for its keys then fail instead of
    /// waiting.
    pub(crate) fn mark_busy(&mut self, txn: TxnId) {
        if self.held.contains_key(&txn) || self.has_script(txn) {
            self.busy.insert(txn);
        }
    }

    /// Takes a transaction's first locks, which must not conflict.
    pub(crate) fn hold(&mut self, txn: TxnId, age: Age, owner: LockOwner) {
        self.scripts.make_explicit(&owner.lock_requests, &mut self.table);
        for lock_request in &owner.lock_requests {
            self.expects_whole = self.expects_whole && lock_request.key != LockKey::Whole;
            self.table.hold(lock_request, txn, age);
        }
        let replaced = self.held.insert(txn, owner);
        assert!(replaced.is_none(), "a transaction locks a partition once");
    }

    /// Adds locks, which must not conflict, to those that a transaction holds.
    pub(crate) fn hold_more(&mut self, lock: &Lock, lock_requests: &[LockRequest]) {
        let Some(held) = self.held.get_mut(&lock.txn) else {
            unreachable!("the release of a transaction's locks cancels its request for more")
        };
        self.scripts.make_explicit(lock_requests, &mut self.table);
        for lock_request in lock_requests {
            self.table.hold(lock_request, lock.txn, lock.age);
        }
        held.lock_requests.extend_from_slice(lock_requests);
    }

    /// Queues a request at the lock manager, which answers with [`Locks::granted`].
    ///
    /// A transaction that would wait for a long script while it holds other whole partitions is
    /// refused instead. Its Coordinator releases those partitions, and tries again.
    pub(crate) fn queue(
        &mut self,
        ticket: Ticket,
        age: Age,
        lock_requests: Vec<LockRequest>,
        waiting: WaitingRequest,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if let Some(txn) = waiting.txn() {
            if waiting.may_hold_other_partitions()
                && self.is_whole_behind_script(Some(txn), &lock_requests)
            {
                self.expects_whole = true;
                return effects.push(PartitionEffect::refusal(txn, self.partition));
            }
            self.tickets.insert(txn, ticket);
        }
        self.queued.insert(ticket, QueuedRequest { lock_requests, waiting });
        self.submit(ticket, age, effects);
    }

    /// Sends a queued request to the lock manager, unless it must first wait for a long script.
    fn submit(&mut self, ticket: Ticket, age: Age, effects: &mut Vec<PartitionEffect>) {
        let QueuedRequest { lock_requests, waiting } = &self.queued[&ticket];
        let (owner, partition, locks) = (waiting.txn(), self.partition, lock_requests.clone());
        if self.is_whole_behind_script(owner, &locks) {
            self.behind_scripts.insert(ticket, age);
            return;
        }
        self.scripts.make_explicit(&locks, &mut self.table);
        let holders = self.table.add_waiter(&locks);
        let acquire = Acquire { ticket, partition, age, owner, locks, holders };
        effects.push(PartitionEffect::Locks(ToLocks::Acquire(acquire)));
    }

    /// Dequeues a request that the lock manager has granted, or a table read that no longer waits
    /// for long scripts. A transaction then holds its locks;
    /// a single operation takes none and must run at once. Returns `None` if the request has been
    /// cancelled meanwhile.
    pub(crate) fn granted(
        &mut self,
        ticket: Ticket,
        term: Term,
        mono: u64,
        effects: &mut Vec<PartitionEffect>,
    ) -> Option<WaitingRequest> {
        let QueuedRequest { lock_requests, waiting } = self.queued.remove(&ticket)?;
        if self.behind_scripts.remove(&ticket).is_some() {
            assert!(matches!(waiting, WaitingRequest::Op), "only a read passes the long scripts");
            return Some(waiting);
        }
        if let Some(txn) = waiting.txn() {
            self.tickets.remove(&txn);
        }
        let first = match &waiting {
            WaitingRequest::Op => None,
            WaitingRequest::Lock(lock) => Some((lock.txn, lock.age, Some(term))),
            WaitingRequest::Prepare(prepare, _) => Some((prepare.txn, prepare.age, None)),
            WaitingRequest::Extend(lock) => {
                self.hold_more(lock, &lock_requests);
                None
            }
            WaitingRequest::Script(txn) => {
                self.scripts.hold(*txn, &lock_requests, &mut self.table);
                None
            }
        };
        // Take the locks before removing the waiter. A whole-partition request may be waiting on
        // one of these keys, so the key must not be reported as uncontended.
        let lock_requests = match first {
            Some((txn, age, unlogged)) => {
                self.hold(txn, age, LockOwner::new(lock_requests, unlogged, mono));
                self.held.get(&txn).map_or(&[][..], |held| &held.lock_requests)
            }
            None => &lock_requests,
        };
        let uncontended = self.table.remove_waiter(lock_requests);
        self.report_uncontended(uncontended, effects);
        Some(waiting)
    }

    /// Cancels a request that is queued at the lock manager. It sends no reply: the caller must
    /// notify the requester.
    pub(crate) fn cancel(&mut self, ticket: Ticket, effects: &mut Vec<PartitionEffect>) {
        let Some(queued) = self.queued.remove(&ticket) else { return };
        if self.behind_scripts.remove(&ticket).is_some() {
            return;
        }
        let uncontended = self.table.remove_waiter(&queued.lock_requests);
        effects.push(PartitionEffect::Locks(ToLocks::Cancel { ticket, partition: self.partition }));
        self.report_uncontended(uncontended, effects);
    }

    /// Cancels all queued requests.
    pub(crate) fn cancel_all(&mut self, effects: &mut Vec<PartitionEffect>) {
        while let Some((&ticket, _)) = self.queued.first_key_value() {
            self.cancel(ticket, effects);
        }
    }

    /// Releases a transaction's locks and cancels its queued request, if any.
    pub(crate) fn release(&mut self, txn: TxnId, effects: &mut Vec<PartitionEffect>) {
        self.busy.remove(&txn);
        if let Some(ticket) = self.tickets.remove(&txn) {
            self.cancel(ticket, effects);
        }
        if let Some(held) = self.held.remove(&txn) {
            self.release_keys(held.lock_requests, txn, effects);
        } else if let Some(lock_requests) = self.scripts.remove(txn) {
            self.release_keys(lock_requests, txn, effects);
            for (ticket, age) in std::mem::take(&mut self.behind_scripts) {
                self.submit(ticket, age, effects);
            }
        }
    }

    /// Handles a node that has become unreachable or unresponsive, or has restarted. Releases the
    /// unlogged locks of its transactions, so their confirmations will fail. Queued requests get an
    /// explicit rejection, because the node may come back.
    pub(crate) fn coordinator_lost(&mut self, node: NodeId, effects: &mut Vec<PartitionEffect>) {
        if !enabled(Rule::UnloggedLocksGoWithCoordinator) {
            return;
        }
        let lost = |txn: &TxnId| txn.node == node;
        let held = self.held.iter().filter(|(txn, held)| lost(txn) && held.unlogged.is_some());
        let held: Vec<TxnId> = held.map(|(txn, _)| *txn).collect();
        let waiting: Vec<TxnId> = self.tickets.keys().copied().filter(lost).collect();
        for txn in held {
            self.release(txn, effects);
        }
        for txn in waiting {
            self.release(txn, effects);
            effects.push(PartitionEffect::refusal(txn, self.partition));
        }
    }

    /// Releases locks that are no longer listed in the transaction's [`LockOwner`].
    pub(crate) fn release_keys(
        &mut self,
        lock_requests: Vec<LockRequest>,
        txn: TxnId,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let (mut contended, mut uncontended) = (Vec::new(), Vec::new());
        for LockRequest { key, .. } in lock_requests {
            match self.table.release(&key, txn) {
                Released::Untracked => {}
                Released::Contended => contended.push(key),
                Released::LastOfContended => {
                    contended.push(key.clone());
                    uncontended.push(key);
                }
            }
        }
        if !contended.is_empty() {
            let (partition, lock_keys) = (self.partition, contended);
            effects.push(PartitionEffect::Locks(ToLocks::Released { partition, lock_keys, txn }));
        }
        self.report_uncontended(uncontended, effects);
    }

    fn report_uncontended(&self, uncontended: Vec<LockKey>, effects: &mut Vec<PartitionEffect>) {
        if !uncontended.is_empty() {
            let (partition, lock_keys) = (self.partition, uncontended);
            effects.push(PartitionEffect::Locks(ToLocks::Uncontended { partition, lock_keys }));
        }
    }
}
