//! The queue of requests that wait for contended keys: two-phase locking with wound-wait.
//!
//! Each partition stores its locks in a lock table, owned by the *Bucket*: the actor that runs a
//! worker thread's partitions. A request for a free key takes the lock there and sends no message.
//! A request comes here only if a key, or the whole partition, is locked or has waiters.
//!
//! The queue therefore tracks only contended keys, but tracks them exactly. Between a key's first
//! [`Acquire`] and its [`ToLocks::Uncontended`], the Bucket reports every request and release in
//! order, and locks the key only after a grant.
//!
//! ```text
//!  Bucket: conflict ── Acquire ──▶ queue by age ── all keys free ──▶ Grant ──▶ Bucket locks, runs
//!  Bucket: unlock ── Released ──▶ re-examine the key's watchers
//!  waiter older than a holder ──▶ Wound ──▶ the holder's Coordinator aborts and retries
//! ```
//!
//! Transactions lock several partitions in parallel, and so could deadlock: T1 holds `a` and waits
//! for `b`, while T2 holds `b` and waits for `a`. The older one, say T1, therefore *wounds* T2,
//! which aborts and releases `b`. A younger request only waits.
//!
//! A request gets all its locks in one partition at once, and no younger request overtakes it on a
//! conflicting key. Every wait is thus for an older request, or for a wounded one that aborts or is
//! already committing, so no cycle can persist (Rosenkrantz, Stearns and Lewis 1978).
//!
//! **Cost.** A request may need a million locks. It *watches* one unavailable key, and is
//! re-examined only when that key changes. The search for the next unavailable key resumes there
//! and wraps around, like watched literals in SAT solvers (Moskewicz et al. 2001). Acquiring and
//! releasing thus cost a few steps per lock, even if the keys change one at a time.
//!
//! [`LockQueue::work`] stops when its step budget is spent and resumes on the next call. A large
//! request therefore never blocks the worker thread for long.

use crate::protocol::{Acquire, Holder, LockKey, LockRequest, Ticket, ToLocks};
use hashbrown::HashMap;
use quorate_base::ids::{Age, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_store::tables::Access;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// The slot of the lock on the whole partition.
const WHOLE: KeySlot = KeySlot(0);

/// The capacity that an empty inbox retains, in messages.
const INBOX_CAPACITY_MIN: usize = 64;

/// An action that the lock queue's caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockEffect {
    /// The request is granted: its Bucket must lock the keys and run it.
    Grant {
        /// The partition that holds the keys.
        partition: PartitionId,
        /// The id of the granted request.
        ticket: Ticket,
    },
    /// An older request is waiting for this transaction: notify its Coordinator.
    Wound {
        /// The younger transaction that holds the lock.
        txn: TxnId,
    },
}

/// The lock manager's state.
#[derive(Debug, Default)]
pub struct LockQueue {
    /// Unprocessed messages from the Buckets. The first may be partly processed, and then holds
    /// only the remaining items.
    inbox: VecDeque<ToLocks>,
    /// The partition of the last message, in which requests may have become grantable.
    changed: Option<PartitionId>,
    partitions: BTreeMap<PartitionId, Queues>,
}

/// The wait queues of one partition's contended keys.
#[derive(Debug)]
struct Queues {
    /// The slot of each contended key. Never iterated, so hash order cannot affect the output.
    slots: HashMap<LockKey, KeySlot, foldhash::fast::FixedState>,
    /// The state of each key, indexed by [`KeySlot`]. The first element is the whole partition.
    keys: Vec<Contended>,
    /// Unused slots.
    free: Vec<KeySlot>,
    waiting: BTreeMap<Ticket, LockWaiter>,
    /// The waiters, oldest first.
    order: BTreeSet<QueuePlace>,
    /// The waiters that watch the whole partition. Some need only a key, and are blocked by a
    /// partition lock.
    watch_whole: BTreeSet<QueuePlace>,
    /// The transactions that are known to hold locks.
    holding: BTreeMap<TxnId, HeldLocks>,
    /// Grants to transactions that their Bucket may not have received yet. They are retained so
    /// that a cancellation that crosses a grant can release its locks.
    granted: BTreeMap<Ticket, Granted>,
    /// Keys that changed and whose watchers have not been re-examined yet.
    changed: VecDeque<KeySlot>,
}

/// The slot of a contended key in its partition's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeySlot(u32);

/// A waiter's position in a queue. Older waiters come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePlace {
    age: Age,
    ticket: Ticket,
}

/// A requested lock, with its key resolved to a slot.
#[derive(Clone, Copy, Debug)]
struct WantedLock {
    number: KeySlot,
    access: Access,
}

#[derive(Debug)]
struct LockWaiter {
    place: QueuePlace,
    owner: Option<TxnId>,
    wants: Vec<WantedLock>,
    /// The index of an unavailable lock in `wants`. `watching` is the key that blocks this lock,
    /// and the request is not re-examined until that key changes.
    watched: usize,
    watching: Option<KeySlot>,
}

/// A summary of one transaction's locks in the partition, used to check requests for the whole
/// partition without visiting every key.
#[derive(Debug)]
struct HeldLocks {
    age: Age,
    /// The number of locks held. `write_locks` counts the write locks among them.
    locks: usize,
    write_locks: usize,
    /// The latest granted request, until the Bucket is known to have received the grant.
    ticket: Option<Ticket>,
}

#[derive(Debug)]
struct Granted {
    txn: TxnId,
    /// The granted locks, sorted by slot.
    wants: Vec<WantedLock>,
}

#[derive(Debug, Default)]
struct Contended {
    holders: SmallVec<Holder, 1>,
    /// The waiters, oldest first.
    queue: VecDeque<QueueEntry>,
}

#[derive(Clone, Copy, Debug)]
struct QueueEntry {
    place: QueuePlace,
    access: Access,
    /// Whether the request watches this key, and so is re-examined when the key's holders or
    /// waiters change.
    watching: bool,
}

impl LockQueue {
    /// Creates an empty lock queue.
    pub fn new() -> LockQueue {
        LockQueue::default()
    }

    /// Enqueues a message from a Bucket, to be processed by [`LockQueue::work`].
    pub fn push(&mut self, message: ToLocks) {
        self.inbox.push_back(message);
    }

    /// Processes queued messages until roughly `steps` steps are spent, and decrements `steps`. One
    /// step examines one lock. Returns true if no work remains.
    pub fn work(&mut self, steps: &mut usize, effects: &mut Vec<LockEffect>) -> bool {
        loop {
            if let Some(partition) = self.changed {
                if let Some(queues) = self.partitions.get_mut(&partition) {
                    if !queues.advance(partition, steps, effects) {
                        return false;
                    }
                    if queues.is_idle() {
                        self.partitions.remove(&partition);
                    }
                }
                self.changed = None;
            }
            let Some(message) = self.inbox.front_mut() else { break };
            let partition = message.partition();
            let queues = self.partitions.entry(partition).or_default();
            if *steps == 0 || !queues.process(message, steps, effects) {
                return false;
            }
            self.inbox.pop_front();
            self.changed = Some(partition);
        }
        self.inbox.shrink_to(INBOX_CAPACITY_MIN);
        true
    }

    /// Resends the wounds for the lock that each request watches, because a wound may have been
    /// lost.
    pub fn tick(&self, effects: &mut Vec<LockEffect>) {
        for queues in self.partitions.values() {
            let mut wounded = BTreeSet::new();
            for waiter in queues.waiting.values() {
                if let Some(watched) = waiter.wants.get(waiter.watched) {
                    queues.wound(waiter, *watched, &mut wounded);
                }
            }
            effects.extend(wounded.into_iter().map(|txn| LockEffect::Wound { txn }));
        }
    }

    /// Returns the number of waiting requests.
    pub fn waiting(&self) -> usize {
        self.partitions.values().map(|queues| queues.waiting.len()).sum()
    }

    /// Returns the locks for which a new request must wait, because they are held in a conflicting
    /// mode or have waiters. The result is approximate while messages are queued, and considers
    /// only the first `limit` locks and holders of the request.
    pub fn conflicts<'a>(
        &'a self,
        request: &'a Acquire,
        limit: usize,
    ) -> impl Iterator<Item = &'a LockRequest> {
        let queues = self.partitions.get(&request.partition);
        request.locks.iter().take(limit).filter(move |lock| {
            let known = queues.and_then(|all| all.keys.get(all.slots.get(&lock.key)?.index()));
            let reported = request.holders.iter().take(limit).filter(|(key, _)| *key == lock.key);
            let holders = reported.map(|(_, holder)| holder);
            let holders = holders.chain(known.iter().flat_map(|known| &known.holders));
            let held = holders.filter(|one| Some(one.txn) != request.owner).map(|one| one.access);
            let wanted = known.iter().flat_map(|known| known.queue.back()).map(|one| one.access);
            held.chain(wanted).any(|other| other.max(lock.access) == Access::Write)
        })
    }

    /// Returns whether no key is contended and no message is queued.
    pub fn is_empty(&self) -> bool {
        self.inbox.is_empty() && self.partitions.is_empty()
    }
}

impl Default for Queues {
    fn default() -> Queues {
        Queues {
            slots: HashMap::default(),
            keys: vec![Contended::default()],
            free: Vec::new(),
            waiting: BTreeMap::new(),
            order: BTreeSet::new(),
            watch_whole: BTreeSet::new(),
            holding: BTreeMap::new(),
            granted: BTreeMap::new(),
            changed: VecDeque::new(),
        }
    }
}

impl Queues {
    /// Processes a message within the step budget. Returns true if the message is finished.
    fn process(
        &mut self,
        message: &mut ToLocks,
        steps: &mut usize,
        effects: &mut Vec<LockEffect>,
    ) -> bool {
        match message {
            ToLocks::Acquire(acquire) => self.acquire(acquire, steps, effects),
            ToLocks::Cancel { ticket, .. } => {
                *steps = steps.saturating_sub(self.cancel(*ticket));
                true
            }
            ToLocks::Released { lock_keys, txn, .. } => {
                drain_within_budget(lock_keys, steps, |lock_key| {
                    if let Some(number) = self.slots.get(&lock_key) {
                        self.release(*number, *txn);
                    }
                })
            }
            ToLocks::Uncontended { lock_keys, .. } => {
                drain_within_budget(lock_keys, steps, |lock_key| self.forget(&lock_key))
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.slots.is_empty() && self.waiting.is_empty()
    }

    fn acquire(
        &mut self,
        acquire: &mut Acquire,
        steps: &mut usize,
        effects: &mut Vec<LockEffect>,
    ) -> bool {
        let Acquire { ticket, age, owner, locks, holders, .. } = acquire;
        let place = QueuePlace { age: *age, ticket: *ticket };
        let is_drained = drain_within_budget(holders, steps, |(lock_key, holder)| {
            let number = self.slot_for(lock_key);
            self.hold(number, holder);
        });
        if !is_drained {
            return false;
        }
        let mut entering = self.waiting.remove(ticket).unwrap_or_else(|| LockWaiter {
            place,
            owner: *owner,
            wants: Vec::with_capacity(locks.len()),
            watched: 0,
            watching: None,
        });
        let mut wounded = BTreeSet::new();
        let entered = drain_within_budget(locks, steps, |lock_request| {
            let number = self.slot_for(lock_request.key);
            let want = WantedLock { number, access: lock_request.access };
            self.keys[number.index()].enter(place, lock_request.access);
            self.wound(&entering, want, &mut wounded);
            entering.wants.push(want);
        });
        effects.extend(wounded.into_iter().map(|txn| LockEffect::Wound { txn }));
        self.waiting.insert(*ticket, entering);
        if entered {
            let new = self.order.insert(place);
            assert!(new, "a ticket is used once");
            *steps = steps.saturating_sub(self.try_grant(place, acquire.partition, effects));
        }
        entered
    }

    /// Returns the slot of a key, allocating one if the key was not contended.
    fn slot_for(&mut self, lock_key: LockKey) -> KeySlot {
        if lock_key == LockKey::Whole {
            return *self.slots.entry(lock_key).or_insert(WHOLE);
        }
        *self.slots.entry(lock_key).or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| {
                self.keys.push(Contended::default());
                KeySlot(self.keys.len() as u32 - 1)
            })
        })
    }

    /// Records a lock holder, unless it is already recorded.
    fn hold(&mut self, number: KeySlot, holder: Holder) {
        let holders = &mut self.keys[number.index()].holders;
        if holders.iter().any(|known| known.txn == holder.txn) {
            return;
        }
        holders.push(holder);
        let holding = self.holding.entry(holder.txn).or_insert(HeldLocks {
            age: holder.age,
            locks: 0,
            write_locks: 0,
            ticket: None,
        });
        holding.locks += 1;
        holding.write_locks += usize::from(holder.access == Access::Write);
    }

    /// Records that a transaction has released a lock.
    fn release(&mut self, number: KeySlot, txn: TxnId) {
        let Contended { holders, queue } = &mut self.keys[number.index()];
        // The queue learns of a holder only while its key is contended.
        let Some(found) = holders.iter().position(|holder| holder.txn == txn) else { return };
        let holder = holders.remove(found);
        if !queue.is_empty() {
            self.changed.push_back(number);
        }
        self.decrement_holding(number, holder);
    }

    /// Subtracts one lock from its holder's summary.
    fn decrement_holding(&mut self, number: KeySlot, holder: Holder) {
        let Some(holding) = self.holding.get_mut(&holder.txn) else {
            unreachable!("every holder of a lock has a summary")
        };
        holding.locks -= 1;
        let written = holder.access == Access::Write;
        holding.write_locks -= usize::from(written);
        let (none, unwritten) = (holding.locks == 0, written && holding.write_locks == 0);
        // Releasing a granted lock proves that the Bucket received the grant. Releasing a lock from
        // an earlier request of the same transaction does not.
        let is_of = |granted: &Granted| {
            granted.wants.binary_search_by_key(&number.0, |want| want.number.0).is_ok()
        };
        if let Some(ticket) =
            holding.ticket.take_if(|ticket| self.granted.get(ticket).is_none_or(is_of))
        {
            self.granted.remove(&ticket);
        }
        if none {
            self.holding.remove(&holder.txn);
        }
        if none || unwritten {
            self.whole_changed();
        }
    }

    fn whole_changed(&mut self) {
        if !self.watch_whole.is_empty() && self.changed.back() != Some(&WHOLE) {
            self.changed.push_back(WHOLE);
        }
    }

    /// Cancels a request that is waiting or was just granted. Returns the number of steps used.
    fn cancel(&mut self, ticket: Ticket) -> usize {
        if let Some(LockWaiter { wants, .. }) = self.leave(ticket) {
            self.changed.extend(wants.iter().map(|want| want.number));
            return wants.len();
        }
        // The grant and the cancellation crossed, so the Bucket never took the locks.
        let Some(Granted { txn, wants }) = self.granted.remove(&ticket) else { return 1 };
        for want in &wants {
            self.release(want.number, txn);
        }
        wants.len()
    }

    fn forget(&mut self, lock_key: &LockKey) {
        let Some(number) = self.slots.remove(lock_key) else { return };
        let contended = std::mem::take(&mut self.keys[number.index()]);
        assert!(contended.queue.is_empty(), "a key with a waiting request is contended");
        for holder in contended.holders {
            self.decrement_holding(number, holder);
        }
        if number != WHOLE {
            self.free.push(number);
        }
    }

    /// Removes a request from all queues.
    fn leave(&mut self, ticket: Ticket) -> Option<LockWaiter> {
        let waiter = self.waiting.remove(&ticket)?;
        for want in &waiter.wants {
            self.keys[want.number.index()].leave(waiter.place);
        }
        let oldest = self.order.first() == Some(&waiter.place);
        self.order.remove(&waiter.place);
        self.watch_whole.remove(&waiter.place);
        // A request for the whole partition waits for all older requests.
        let whole = waiter.wants.iter().any(|want| want.number == WHOLE);
        if oldest || whole {
            self.whole_changed();
        }
        Some(waiter)
    }

    /// Re-examines the watchers of changed keys, oldest first, and grants the unblocked ones.
    /// Returns false if the step budget ran out.
    fn advance(
        &mut self,
        partition: PartitionId,
        steps: &mut usize,
        effects: &mut Vec<LockEffect>,
    ) -> bool {
        while let Some(number) = self.changed.pop_front() {
            let mut after = None;
            while let Some(next) = self.watcher(number, after) {
                *steps = steps.saturating_sub(self.try_grant(next, partition, effects));
                // A request that still waits to write this key blocks all younger requests for it.
                let stays = self.keys[number.index()].access(next);
                let held_up = match number {
                    WHOLE => stays.is_some(),
                    _ => stays == Some(Access::Write),
                };
                if held_up {
                    break;
                }
                after = Some(next);
            }
            *steps = steps.saturating_sub(1);
            if *steps == 0 && !self.changed.is_empty() {
                return false;
            }
        }
        true
    }

    /// Returns the oldest request behind `after` that watches the key. The search stops at a
    /// waiting writer that watches another key, because that writer blocks all requests behind it.
    fn watcher(&self, number: KeySlot, after: Option<QueuePlace>) -> Option<QueuePlace> {
        if number == WHOLE {
            let from = after.map_or(Bound::Unbounded, Bound::Excluded);
            return self.watch_whole.range((from, Bound::Unbounded)).next().copied();
        }
        let queue = &self.keys[number.index()].queue;
        let from = after.map_or(0, |after| queue.partition_point(|queued| queued.place <= after));
        let mut rest = queue.range(from..);
        let next = rest.find(|queued| queued.watching || queued.access == Access::Write)?;
        next.watching.then_some(next.place)
    }

    /// Re-examines a request: grants it, or makes it watch an unavailable lock. Returns the number
    /// of steps used.
    fn try_grant(
        &mut self,
        place: QueuePlace,
        partition: PartitionId,
        effects: &mut Vec<LockEffect>,
    ) -> usize {
        let Some(waiter) = self.waiting.get(&place.ticket) else {
            unreachable!("a request leaves all queues when it stops waiting")
        };
        let count = waiter.wants.len();
        let round = (0..count).map(|step| (step, (waiter.watched + step) % count));
        let blocker = |(step, at): (usize, usize)| {
            self.blocker(waiter, waiter.wants[at]).map(|number| (step, at, number))
        };
        let Some((step, at, number)) = round.into_iter().find_map(blocker) else {
            self.grant(place.ticket, partition, effects);
            return 2 * count + 1;
        };
        self.watch(place, at, number);
        step + 1
    }

    /// Returns the key that blocks a requested lock, if any. The cause is a conflicting holder or
    /// an older waiter, on the key itself or on the whole partition.
    fn blocker(&self, waiter: &LockWaiter, want: WantedLock) -> Option<KeySlot> {
        let foreign = |txn: TxnId| Some(txn) != waiter.owner;
        let holds = |holder: &Holder| foreign(holder.txn) && conflict(want.access, holder.access);
        let older = |place: QueuePlace| place < waiter.place;
        if want.number == WHOLE {
            let held = self
                .holding
                .iter()
                .any(|(txn, holding)| foreign(*txn) && conflict(want.access, holding.access()));
            return (held || self.order.first().copied().is_some_and(older)).then_some(WHOLE);
        }
        let whole = &self.keys[WHOLE.index()];
        let first = whole.queue.front().map(|queued| queued.place);
        if whole.holders.iter().any(holds) || first.is_some_and(older) {
            return Some(WHOLE);
        }
        let own = &self.keys[want.number.index()];
        let mut before = own.queue.iter().take_while(|queued| older(queued.place));
        let taken = own.holders.iter().any(holds)
            || before.any(|queued| conflict(want.access, queued.access));
        taken.then_some(want.number)
    }

    /// Makes the request watch the key in slot `number`, which blocks its lock at index `at`. The
    /// request is re-examined when that key's holders or waiters change.
    fn watch(&mut self, place: QueuePlace, at: usize, number: KeySlot) {
        let Some(waiter) = self.waiting.get_mut(&place.ticket) else {
            unreachable!("only a waiting request watches a key")
        };
        waiter.watched = at;
        let before = waiter.watching.replace(number);
        if before == Some(number) {
            return;
        }
        for (number, watching) in
            before.map(|before| (before, false)).into_iter().chain([(number, true)])
        {
            match number {
                WHOLE if watching => drop(self.watch_whole.insert(place)),
                WHOLE => drop(self.watch_whole.remove(&place)),
                _ => self.keys[number.index()].watch(place, watching),
            }
        }
    }

    fn grant(&mut self, ticket: Ticket, partition: PartitionId, effects: &mut Vec<LockEffect>) {
        let Some(mut waiter) = self.leave(ticket) else {
            unreachable!("only a waiting request is granted")
        };
        effects.push(LockEffect::Grant { partition, ticket });
        let Some(txn) = waiter.owner else {
            // A single operation holds no lock after it has run, so the waiters behind it may
            // proceed.
            self.changed.extend(waiter.wants.iter().map(|want| want.number));
            return;
        };
        for want in &waiter.wants {
            let holder = Holder { txn, age: waiter.place.age, access: want.access };
            self.hold(want.number, holder);
        }
        if let Some(earlier) =
            self.holding.get_mut(&txn).and_then(|held| held.ticket.replace(ticket))
        {
            self.granted.remove(&earlier);
        }
        waiter.wants.sort_unstable_by_key(|want| want.number.0);
        self.granted.insert(ticket, Granted { txn, wants: waiter.wants });
    }

    /// Adds to `wounded` the younger transactions whose locks conflict with `want`.
    fn wound(&self, waiter: &LockWaiter, want: WantedLock, wounded: &mut BTreeSet<TxnId>) {
        if !enabled(Rule::OlderWounds) {
            return;
        }
        let is_wounded = |txn: TxnId, age: Age, access: Access| {
            let own = Some(txn) == waiter.owner;
            !own && waiter.place.age < age && conflict(want.access, access)
        };
        if want.number == WHOLE {
            let holding = self.holding.iter();
            let all = holding.filter(|(txn, held)| is_wounded(**txn, held.age, held.access()));
            wounded.extend(all.map(|(txn, _)| *txn));
            return;
        }
        let own = &self.keys[want.number.index()].holders;
        for holder in own.iter().chain(&self.keys[WHOLE.index()].holders) {
            if is_wounded(holder.txn, holder.age, holder.access) {
                wounded.insert(holder.txn);
            }
        }
    }
}

impl Contended {
    fn find(&self, place: QueuePlace) -> Result<usize, usize> {
        self.queue.binary_search_by_key(&place, |queued| queued.place)
    }

    fn enter(&mut self, place: QueuePlace, access: Access) {
        if let Err(at) = self.find(place) {
            self.queue.insert(at, QueueEntry { place, access, watching: false });
        }
    }

    fn leave(&mut self, place: QueuePlace) {
        if let Ok(at) = self.find(place) {
            self.queue.remove(at);
        }
    }

    fn watch(&mut self, place: QueuePlace, watching: bool) {
        if let Ok(at) = self.find(place) {
            self.queue[at].watching = watching;
        }
    }

    /// Returns the access that a request needs to this key, or `None` if it is not waiting here.
    fn access(&self, place: QueuePlace) -> Option<Access> {
        self.find(place).ok().map(|at| self.queue[at].access)
    }
}

impl HeldLocks {
    fn access(&self) -> Access {
        match self.write_locks {
            0 => Access::Read,
            _ => Access::Write,
        }
    }
}

impl KeySlot {
    fn index(self) -> usize {
        self.0 as usize
    }
}

/// Pops and processes items, one per step, until the budget is spent. Returns true if no items
/// remain.
fn drain_within_budget<T>(items: &mut Vec<T>, steps: &mut usize, mut take: impl FnMut(T)) -> bool {
    while *steps > 0 {
        let Some(thing) = items.pop() else { return true };
        *steps -= 1;
        take(thing);
    }
    items.is_empty()
}

fn conflict(one: Access, other: Access) -> bool {
    one == Access::Write || other == Access::Write
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::{Incarnation, NodeId, TableIndex};
    use quorate_testkit::golden::Args;
    use std::error::Error;
    use std::fmt::Write;

    /// Runs golden tests against one partition's queues. Transactions are named by age: `t5` has
    /// age 5.
    #[derive(Default)]
    struct LockQueueRunner(LockQueue);

    const PARTITION: PartitionId = PartitionId(0);

    fn txn(age: u64) -> TxnId {
        TxnId { node: NodeId(1), incarnation: Incarnation(1), sequence: age, attempt: 1 }
    }

    fn age(time: u64) -> Age {
        Age { time, node: NodeId(1), tie: time }
    }

    fn lock_request(word: &str) -> Result<LockRequest, Box<dyn Error>> {
        let (access, name) = word.split_once('.').ok_or("a lock request is r.KEY or w.KEY")?;
        let access = if access == "w" { Access::Write } else { Access::Read };
        let key = match name {
            "whole" => LockKey::Whole,
            name => LockKey::Key(TableIndex::default(), name.into()),
        };
        Ok(LockRequest { key, access })
    }

    #[test]
    fn only_held_or_awaited_keys_are_conflicts() {
        let request = |time, words: &[&str], held: &[&str]| {
            let holder = |word: &&str| {
                let LockRequest { key, access } = lock_request(word).unwrap();
                (key, Holder { txn: txn(1), age: age(1), access })
            };
            Acquire {
                ticket: Ticket(time),
                partition: PARTITION,
                age: age(time),
                owner: Some(txn(time)),
                locks: words.iter().map(|word| lock_request(word).unwrap()).collect(),
                holders: held.iter().map(holder).collect(),
            }
        };
        let mut queue = LockQueue::new();
        let first = request(2, &["w.a", "r.b", "w.c"], &["w.a", "r.b"]);
        assert!(queue.conflicts(&first, 8).eq(&first.locks[..1]));
        queue.push(ToLocks::Acquire(first));
        assert!(queue.work(&mut 100, &mut Vec::new()));
        let second = request(3, &["r.a", "r.c", "r.b", "w.d"], &[]);
        assert!(queue.conflicts(&second, 8).eq(&second.locks[..2]));
    }

    impl goldenscript::Runner for LockQueueRunner {
        type Command = goldenscript::Command;

        fn run(
            &mut self,
            command: &goldenscript::Command,
            _: &goldenscript::Context,
        ) -> Result<String, Box<dyn Error>> {
            let mut args = Args::new(command);
            let mut effects = Vec::new();
            match command.name.as_str() {
                // acquire AGE CLAIM... [held=AGE.CLAIM] [single=true]
                "acquire" => {
                    let time: u64 = args.next()?;
                    let single: bool = args.key("single", false)?;
                    let mut holders = Vec::new();
                    if let Some((held, word)) = args.key("held", String::new())?.split_once('.') {
                        let held: u64 = held.parse()?;
                        let LockRequest { key, access } = lock_request(word)?;
                        holders.push((key, Holder { txn: txn(held), age: age(held), access }));
                    }
                    let locks = args
                        .positional()
                        .into_iter()
                        .map(lock_request)
                        .collect::<Result<_, _>>()?;
                    let acquire = Acquire {
                        ticket: Ticket(time),
                        partition: PARTITION,
                        age: age(time),
                        owner: (!single).then(|| txn(time)),
                        locks,
                        holders,
                    };
                    self.0.push(ToLocks::Acquire(acquire));
                }
                "release" => {
                    let txn = txn(args.next()?);
                    for word in args.positional() {
                        let lock_keys = vec![lock_request(word)?.key];
                        let released = ToLocks::Released { partition: PARTITION, lock_keys, txn };
                        self.0.push(released);
                    }
                }
                "cancel" => {
                    let ticket = Ticket(args.next()?);
                    let cancel = ToLocks::Cancel { ticket, partition: PARTITION };
                    self.0.push(cancel);
                }
                "forget" => {
                    for word in args.positional() {
                        let lock_keys = vec![lock_request(word)?.key];
                        self.0.push(ToLocks::Uncontended { partition: PARTITION, lock_keys });
                    }
                }
                "tick" => self.0.tick(&mut effects),
                name => return Err(format!("unknown command {name}").into()),
            }
            args.end()?;
            // Run one step at a time: the result must not depend on where the work is interrupted.
            while !self.0.work(&mut 1, &mut effects) {}
            let mut output = String::new();
            for effect in effects {
                match effect {
                    LockEffect::Grant { ticket, .. } => writeln!(output, "grant {}", ticket.0)?,
                    LockEffect::Wound { txn } => writeln!(output, "wound {}", txn.sequence)?,
                }
            }
            let empty = if self.0.is_empty() { ", nothing contended" } else { "" };
            writeln!(output, "{} waiting{empty}", self.0.waiting())?;
            Ok(output)
        }
    }

    /// All requests need the same 20,000 keys. They wait for one holder, and then for each other.
    #[test]
    fn steps_per_lock_are_bounded() {
        const LOCK_REQUESTS: u32 = 20_000;
        const REQUESTS: u64 = 6;
        const STEPS_PER_REQUEST: usize = 10;
        let key = |number: u32| LockKey::Key(TableIndex::default(), number.to_be_bytes().to_vec());
        let lock_keys: Vec<LockKey> = (0..LOCK_REQUESTS).map(key).collect();
        let write =
            |lock_key: &LockKey| LockRequest { key: lock_key.clone(), access: Access::Write };
        let mut table = LockQueue::new();
        let (mut steps, mut effects) = (usize::MAX, Vec::new());
        let acquire = |time, owner, locks, holders| {
            let (ticket, partition, age) = (Ticket(time), PARTITION, age(time));
            ToLocks::Acquire(Acquire { ticket, partition, age, owner, locks, holders })
        };
        let held = Holder { txn: txn(1), age: age(1), access: Access::Write };
        for time in 2..2 + REQUESTS {
            let holders = lock_keys.iter().filter(|_| time == 2);
            let holders = holders.map(|lock_key| (lock_key.clone(), held)).collect();
            let locks = lock_keys.iter().map(write).collect();
            table.push(acquire(time, Some(txn(time)), locks, holders));
        }
        // Queue a single operation and a request for the whole partition behind them.
        let (single, whole) = (2 + REQUESTS, 3 + REQUESTS);
        table.push(acquire(single, None, vec![write(&lock_keys[0])], Vec::new()));
        table.push(acquire(whole, Some(txn(whole)), vec![write(&LockKey::Whole)], Vec::new()));
        let mut holder = 1;
        // Release one key per message, which is the worst case.
        while holder <= 1 + REQUESTS {
            for lock_key in lock_keys.iter().rev() {
                let (lock_keys, txn) = (vec![lock_key.clone()], txn(holder));
                table.push(ToLocks::Released { partition: PARTITION, lock_keys, txn });
            }
            assert!(table.work(&mut steps, &mut effects));
            holder += 1;
        }
        let granted: Vec<LockEffect> = effects
            .into_iter()
            .filter(|effect| matches!(effect, LockEffect::Grant { .. }))
            .collect();
        let expected = (2..=whole)
            .map(|time| LockEffect::Grant { partition: PARTITION, ticket: Ticket(time) });
        assert_eq!(granted, expected.collect::<Vec<_>>());
        let (used, locks) = (usize::MAX - steps, LOCK_REQUESTS as usize * REQUESTS as usize);
        assert!(used <= STEPS_PER_REQUEST * locks, "{used} steps for {locks} locks");
    }

    #[test]
    fn scripts() {
        for name in [
            "older_wounds_younger",
            "younger_waits",
            "readers_share",
            "groups_hold_nothing",
            "singles_pass_in_order",
            "cancelled",
            "whole_partition",
        ] {
            let path = format!("tests/golden/locks/{name}");
            goldenscript::run(&mut LockQueueRunner::default(), path).unwrap();
        }
    }
}
