//! The FIFO queues of clients that are blocked on keys, as in `BLPOP` or `XREAD BLOCK`.
//!
//! A leader keeps the queues for its partition. A [`Waiter`] identifies a client. Its *want* is a
//! byte string that describes the awaited data and is opaque to this module. Clients with the same
//! key and want share a queue.
//!
//! After a key changes ([`Waiters::touch`]), [`Waiters::serve`] checks how many elements are
//! available and notifies the next client. That client claims its turn ([`Waiters::take`]) in the
//! same request that pops. If more elements are available than have been claimed, the following
//! client is notified immediately. Elements are thus normally handed out in queue order, without
//! waking every client. If the same data satisfies everyone ([`ALL`], as for stream readers), all
//! clients are notified.
//!
//! ```text
//!  wait ──▶ waiting ── serve ──▶ notified ── take ──▶ claiming ── leave ──▶
//!              ▲                    │ 1 s timeout        │ 10 s timeout
//!              └──── wait again ────┴────────────────────┴─▶ dropped
//! ```
//!
//! The leader assigns each client a *place*, which is its position in the queue order. A client
//! keeps its place when it finds nothing and waits again, and when it registers with a new leader.
//! A notified client that does not respond is dropped after a timeout, so it cannot stall the
//! queue. If it is still alive, it registers again.
//!
//! A client that joins the queue of a non-empty key without getting the turn is *behind*
//! ([`Waiters::note_behind`]). In `BLPOP a b`, it must not pop from `b` while `a` has elements, so
//! it is also notified if the clients ahead of it empty the key.
//!
//! A notified client may be unable to use its turn, because another of its keys is unavailable. It
//! then yields ([`Waiters::yield_turn`]). After several yields in a row, the queue notifies more
//! clients at once, doubling their number in each round. A client behind N such clients thus waits
//! for about log2(N) rounds, but may be served out of order.
//!
//! This state exists only in the leader's memory. Neither the log nor snapshots depend on it.

use quorate_base::ids::{Millis, NodeId, TableIndex};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The time in milliseconds for a notified client to claim its turn. It is much longer than a round
/// trip between nodes.
pub(crate) const NOTIFY_TIMEOUT_MS: u64 = 1_000;

/// The time in milliseconds for a client to finish its turn. It is longer, because the pop may wait
/// for a lock.
pub(crate) const CLAIM_TIMEOUT_MS: u64 = 10_000;
const _: () = assert!(NOTIFY_TIMEOUT_MS < CLAIM_TIMEOUT_MS);

/// The maximum number of consecutive yielded turns for which a queue still notifies one client at a
/// time. Each further yield adds one client to those notified at once.
const ORDERED_YIELDS_MAX: usize = 2;

/// The grace period in milliseconds during which a new leader sends no notifications, so that the
/// previous leader's clients can re-register at their places. It is long compared with network
/// latency and short compared with an election.
pub(crate) const GRACE_PERIOD_MS: u64 = 200;

/// The element count that `serve` treats as enough for every client in a queue, as for stream
/// readers. All of them are then notified at once.
pub const ALL: usize = usize::MAX;

/// The estimated memory per waiter in bytes, including its share of the map's nodes.
const WAITER_BYTES: usize = 64;

/// The identity of a client that is blocked on a key, which the leader uses to address
/// notifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Waiter {
    /// The node that the client is connected to.
    pub node: NodeId,
    /// The worker thread on that node.
    pub worker: u16,
    /// The client's id on that node.
    pub client: u64,
    /// The number that distinguishes this blocking command from the client's other ones.
    pub call: u32,
    /// The index of the key among the command's keys, below 32,768. Notifications use the top bit:
    /// see [`Waiter::is_drained`].
    pub key: u16,
}

/// The bit of [`Waiter::key`] that marks a notification as "the key is empty".
const DRAINED: u16 = 1 << 15;

impl Waiter {
    /// Returns the index of the key among the command's keys.
    pub fn key_index(&self) -> usize {
        usize::from(self.key & !DRAINED)
    }

    /// Returns whether this notification reports an empty key instead of granting the turn.
    pub fn is_drained(&self) -> bool {
        self.key & DRAINED != 0
    }
}

/// The queue that a client waits in, given by key and want, and the client's place in it.
#[derive(Clone, Copy, Debug)]
pub struct WaitTarget<'a> {
    /// The key's table.
    pub table: TableIndex,
    /// The key's hash.
    pub hash: u64,
    /// The key.
    pub key: &'a [u8],
    /// The awaited data, in an encoding that the command layer defines.
    pub want: &'a [u8],
    /// The client's position in the queue order, where lower places are served first. This or an
    /// earlier leader assigned it. It is 0 if none has been assigned.
    pub place: u64,
}

/// The blocked clients of one partition.
#[derive(Debug, Default)]
pub struct Waiters {
    keys: BTreeMap<(TableIndex, u64), AwaitedKeys>,
    /// The number of waiters. `bytes` is the memory usage of their queues.
    count: usize,
    bytes: usize,
    /// The counter for new places in the queue order. Each call to `wait` raises it, so a new
    /// client is queued behind all earlier ones.
    last: u64,
    /// The keys that the next [`Waiters::serve`] must check.
    dirty: Vec<(TableIndex, u64)>,
    /// The notifications that have not been sent yet.
    notifications: Vec<Waiter>,
    /// The deadlines for notified clients to claim their turn. The next field has the deadlines for
    /// finishing a turn.
    notify_deadlines: VecDeque<Deadline>,
    claim_deadlines: VecDeque<Deadline>,
    /// The nodes that are suspected to have failed. Their clients are skipped.
    suspected_nodes: BTreeSet<NodeId>,
    /// The end of a new leader's grace period.
    grace_until: Option<Millis>,
    /// The keys that changed during the grace period and must be checked after it.
    dirty_during_grace: Vec<(TableIndex, u64)>,
}

/// The timeout for a notified or claiming waiter, which is dropped from its queue when the timeout
/// passes. It applies only if the waiter's state still has the same `until`.
#[derive(Clone, Debug)]
struct Deadline {
    until: Millis,
    at: (TableIndex, u64),
    queue: Arc<[u8]>,
    one: (u64, Waiter),
}

/// The queues for the keys with one hash, indexed by queue name. There can be 100,000 of them if
/// that many clients read one stream from different ids.
#[derive(Debug, Default)]
struct AwaitedKeys {
    queues: BTreeMap<Arc<[u8]>, WaitQueue>,
    dirty: DirtyQueues,
}

/// The queues of one key hash that the next `serve` must check for clients to notify.
#[derive(Debug, Default)]
enum DirtyQueues {
    #[default]
    None,
    /// Only these queues, whose waiters have changed.
    Some(Vec<Arc<[u8]>>),
    /// All queues, because the key has changed.
    All,
}

/// The clients that wait on the same key with the same want.
#[derive(Debug)]
struct WaitQueue {
    /// The length of the key at the start of the queue's name. The want follows it.
    key: usize,
    order: BTreeMap<(u64, Waiter), WaiterState>,
    /// The clients to notify if the key becomes empty before their turn.
    behind: BTreeSet<(u64, Waiter)>,
    /// The number of elements claimed by the clients that have the turn. No further client is
    /// notified unless more are available.
    taken: usize,
    /// The number of turns that clients have yielded in a row, and the time at which this count
    /// resets to zero.
    yields: (usize, Millis),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaiterState {
    Waiting,
    /// The client has been notified, and must claim its turn by this deadline.
    Notified(Millis),
    /// The client may pop at most this many elements, and must leave by this deadline.
    Claiming(u32, Millis),
}

impl WaiterState {
    fn ends(self, until: Millis) -> bool {
        match self {
            WaiterState::Waiting => false,
            WaiterState::Notified(end) | WaiterState::Claiming(_, end) => end == until,
        }
    }
}

impl WaitQueue {
    /// Returns the number of turns that clients have yielded in a row, or 0 if the last yield was
    /// at least `CLAIM_TIMEOUT_MS` ago.
    fn recent_yields(&self, now: Millis) -> usize {
        if now < self.yields.1 { self.yields.0 } else { 0 }
    }

    /// Updates `taken` when a waiter's state changes from `was` to `is`.
    fn recount(&mut self, was: Option<WaiterState>, is: Option<WaiterState>) {
        if let Some(WaiterState::Claiming(elements, _)) = was {
            self.taken -= elements as usize;
        }
        if let Some(WaiterState::Claiming(elements, _)) = is {
            self.taken += elements as usize;
        }
    }

    fn set(&mut self, at: (u64, Waiter), state: WaiterState) {
        self.behind.remove(&at);
        let was = self.order.insert(at, state);
        self.recount(was, Some(state));
    }

    fn remove(&mut self, at: (u64, Waiter)) -> bool {
        self.behind.remove(&at);
        let was = self.order.remove(&at);
        self.recount(was, None);
        was.is_some()
    }
}

/// Returns the memory usage of a queue in bytes, excluding its waiters.
fn queue_bytes(name: &[u8]) -> usize {
    size_of::<WaitQueue>() + size_of::<Arc<[u8]>>() + name.len()
}

impl WaitTarget<'_> {
    /// Returns the queue's name: the key, the want, and the key's length to separate the two.
    fn queue(&self) -> SmallVec<[u8; 64]> {
        let len = (self.key.len() as u32).to_le_bytes();
        [self.key, self.want, &len].into_iter().flatten().copied().collect()
    }
}

impl Waiters {
    /// Creates the state for a new leader. It sends no notifications for [`GRACE_PERIOD_MS`],
    /// because otherwise the first client to re-register would be served before clients that have
    /// waited longer.
    pub fn of_new_leader(now: Millis) -> Waiters {
        let until = Millis(now.0.saturating_add(GRACE_PERIOD_MS));
        Waiters { grace_until: Some(until), ..Waiters::default() }
    }

    /// Returns whether the grace period is still running. See [`Waiters::of_new_leader`].
    fn in_grace_period(&self, now: Millis) -> bool {
        self.grace_until.is_some_and(|until| now < until)
    }

    /// Returns whether no client is waiting.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of waiters. A client counts once for each of its keys.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns the estimated memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.count * WAITER_BYTES
    }

    /// Queues a client, at its existing place if it has one. Returns the place, or `None` if the
    /// node has no memory for it.
    pub fn wait(&mut self, waiter: Waiter, target: WaitTarget<'_>, now: Millis) -> Option<u64> {
        if quorate_base::meter::is_critical() {
            return None;
        }
        // New places must come after those of earlier leaders. A new leader's first timestamps may
        // lag behind the previous leader's, so count from the end of the grace period.
        let since = self.grace_until.map_or(now, |until| until.max(now));
        self.last = self.last.saturating_add(1).max(since.0 << 20);
        let place = if target.place == 0 { self.last } else { target.place };
        let at = (target.table, target.hash);
        let awaited = self.keys.entry(at).or_default();
        let name = target.queue();
        let known = awaited.queues.get_key_value(&name[..]).map(|(name, _)| name.clone());
        let name = known.unwrap_or_else(|| {
            self.bytes += queue_bytes(&name);
            Arc::from(&name[..])
        });
        let queue = awaited.queues.entry(name.clone()).or_insert_with(|| WaitQueue {
            key: target.key.len(),
            order: BTreeMap::new(),
            behind: BTreeSet::new(),
            taken: 0,
            yields: (0, Millis(0)),
        });
        let before = queue.order.len();
        queue.set((place, waiter), WaiterState::Waiting);
        self.count += queue.order.len() - before;
        self.mark_queue_dirty(at, &name);
        Some(place)
    }

    /// Records that a queued client found its key non-empty but did not get the turn, so that it is
    /// notified if the key becomes empty first.
    pub fn note_behind(&mut self, waiter: Waiter, target: WaitTarget<'_>) {
        let awaited = self.keys.get_mut(&(target.table, target.hash));
        if let Some(queue) = awaited.and_then(|awaited| awaited.queues.get_mut(&target.queue()[..]))
        {
            queue.behind.insert((target.place, waiter));
        }
    }

    /// Claims the turn for a notified client, which pops at most `elements` elements immediately
    /// afterwards.
    pub fn take(&mut self, waiter: Waiter, target: WaitTarget<'_>, elements: u32, now: Millis) {
        let at = (target.table, target.hash);
        let Some(awaited) = self.keys.get_mut(&at) else { return };
        let Some(name) = awaited.name(&target) else { return };
        let one = (target.place, waiter);
        if let Some(queue) = awaited.queues.get_mut(&name)
            && queue.order.contains_key(&one)
        {
            let until = Millis(now.0.saturating_add(CLAIM_TIMEOUT_MS));
            queue.set(one, WaiterState::Claiming(elements, until));
            self.claim_deadlines.push_back(Deadline { until, at, queue: name.clone(), one });
            self.mark_queue_dirty(at, &name);
        }
    }

    /// Removes a client from its queue. If the client has not received its place yet, the queue is
    /// searched for it.
    pub fn leave(&mut self, waiter: Waiter, target: WaitTarget<'_>) {
        if let Some(queue) = self.queue_of_notified(waiter, target) {
            queue.yields.0 = 0;
        }
        let at = (target.table, target.hash);
        let Some(awaited) = self.keys.get(&at) else { return };
        let Some(name) = awaited.name(&target) else { return };
        let place = match target.place {
            0 => awaited.queues[&name].order.keys().find(|one| one.1 == waiter).map(|one| one.0),
            place => Some(place),
        };
        if let Some(place) = place {
            self.remove(at, &name, (place, waiter));
        }
    }

    /// Removes a client that cannot use a turn, because another of its keys is unavailable. If the
    /// client had the turn, this counts as a yield, and repeated yields make the queue notify more
    /// clients at once.
    pub fn yield_turn(&mut self, waiter: Waiter, target: WaitTarget<'_>, now: Millis) {
        let Some(queue) = self.queue_of_notified(waiter, target) else {
            return self.leave(waiter, target);
        };
        let until = Millis(now.0.saturating_add(CLAIM_TIMEOUT_MS));
        queue.yields = (queue.recent_yields(now) + 1, until);
        // A waiting client does not end the series of yields when it leaves.
        queue.set((target.place, waiter), WaiterState::Waiting);
        self.leave(waiter, target);
    }

    /// Returns the queue for `target` if the client has been notified or has claimed its turn
    /// there, and `None` otherwise.
    fn queue_of_notified(
        &mut self,
        waiter: Waiter,
        target: WaitTarget<'_>,
    ) -> Option<&mut WaitQueue> {
        let awaited = self.keys.get_mut(&(target.table, target.hash))?;
        let queue = awaited.queues.get_mut(&target.queue()[..])?;
        (*queue.order.get(&(target.place, waiter))? != WaiterState::Waiting).then_some(queue)
    }

    /// Removes a waiter, and removes its queue if that becomes empty.
    fn remove(&mut self, at: (TableIndex, u64), name: &Arc<[u8]>, one: (u64, Waiter)) {
        let Some(awaited) = self.keys.get_mut(&at) else { return };
        let Some(queue) = awaited.queues.get_mut(name) else { return };
        if !queue.remove(one) {
            return;
        }
        self.count -= 1;
        if !queue.order.is_empty() {
            return self.mark_queue_dirty(at, name);
        }
        self.bytes -= queue_bytes(name);
        awaited.queues.remove(name);
        if awaited.queues.is_empty() {
            self.keys.remove(&at);
        }
    }

    /// Marks a key as changed, so that its queues are checked.
    #[inline]
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        if self.count > 0 {
            self.mark_dirty((table, hash));
        }
    }

    /// Marks all keys of a table as changed.
    pub(crate) fn touch_all(&mut self, table: TableIndex) {
        let all = self.keys.range((table, 0)..=(table, u64::MAX)).map(|(at, _)| *at);
        all.collect::<Vec<_>>().into_iter().for_each(|at| self.mark_dirty(at));
    }

    fn mark_dirty(&mut self, at: (TableIndex, u64)) {
        if let Some(awaited) = self.keys.get_mut(&at)
            && let DirtyQueues::None = std::mem::replace(&mut awaited.dirty, DirtyQueues::All)
        {
            self.dirty.push(at);
        }
    }

    /// Marks one queue for checking because its waiters have changed.
    fn mark_queue_dirty(&mut self, at: (TableIndex, u64), name: &Arc<[u8]>) {
        let Some(awaited) = self.keys.get_mut(&at) else { return };
        match &mut awaited.dirty {
            DirtyQueues::None => {
                awaited.dirty = DirtyQueues::Some(vec![name.clone()]);
                self.dirty.push(at);
            }
            DirtyQueues::Some(names) if names.last() != Some(name) => names.push(name.clone()),
            DirtyQueues::Some(_) | DirtyQueues::All => {}
        }
    }

    /// Returns whether [`Waiters::serve`] or [`Waiters::take_notifications`] has work to do.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.dirty.is_empty() || !self.notifications.is_empty()
    }

    /// Checks the marked queues and queues notifications for the next clients. `available` returns
    /// the number of elements that satisfy a want, or [`ALL`].
    pub fn serve(&mut self, now: Millis, mut available: impl FnMut(WaitTarget<'_>) -> usize) {
        if self.in_grace_period(now) {
            self.dirty_during_grace.append(&mut self.dirty);
            return;
        }
        let until = Millis(now.0.saturating_add(NOTIFY_TIMEOUT_MS));
        while let Some(at) = self.dirty.pop() {
            let Some(awaited) = self.keys.get_mut(&at) else { continue };
            let AwaitedKeys { queues, dirty } = awaited;
            let mut visit = |name: &Arc<[u8]>, queue: &mut WaitQueue| {
                let (key, rest) = name.split_at(queue.key);
                let want = &rest[..rest.len() - size_of::<u32>()];
                let (table, hash) = at;
                let available = available(WaitTarget { table, hash, key, want, place: 0 });
                if available == 0 {
                    let drained =
                        |(_, one): (u64, Waiter)| Waiter { key: one.key | DRAINED, ..one };
                    self.notifications
                        .extend(std::mem::take(&mut queue.behind).into_iter().map(drained));
                }
                if available != ALL && queue.taken >= available {
                    return;
                }
                let mut turns = queue.recent_yields(now).saturating_sub(ORDERED_YIELDS_MAX) + 1;
                // A client never waits for a client with a later place, even if that one already
                // has the turn. Otherwise two clients with several keys could wait for each other.
                for (&one, state) in &mut queue.order {
                    if *state == WaiterState::Waiting && !self.suspected_nodes.contains(&one.1.node)
                    {
                        *state = WaiterState::Notified(until);
                        queue.behind.remove(&one);
                        self.notifications.push(one.1);
                        self.notify_deadlines.push_back(Deadline {
                            until,
                            at,
                            queue: name.clone(),
                            one,
                        });
                    }
                    if available != ALL && matches!(state, WaiterState::Notified(_)) {
                        turns -= 1;
                    }
                    if turns == 0 {
                        break;
                    }
                }
            };
            match std::mem::take(dirty) {
                DirtyQueues::None => {}
                DirtyQueues::Some(names) => names.iter().for_each(|name| {
                    if let Some(queue) = queues.get_mut(name) {
                        visit(name, queue);
                    }
                }),
                DirtyQueues::All => {
                    queues.iter_mut().for_each(|(name, queue)| visit(name, queue));
                }
            }
        }
    }

    /// Takes the pending notifications.
    pub fn take_notifications(&mut self) -> Vec<Waiter> {
        std::mem::take(&mut self.notifications)
    }

    /// Removes the pending notification for `waiter` and returns whether there was one. If so, the
    /// caller must deliver it.
    pub fn take_notification(&mut self, waiter: Waiter) -> bool {
        let before = self.notifications.len();
        self.notifications.retain(|notified| *notified != waiter);
        self.notifications.len() < before
    }

    /// Ends the grace period when it is due, and drops the clients that missed their deadline. Call
    /// this periodically.
    ///
    /// A notified client keeps its turn while `is_locked` is true for the key, because its own
    /// transaction probably holds the lock. The next client's pop would wait behind that lock, and
    /// would still run if that client disconnected meanwhile.
    pub fn tick(&mut self, now: Millis, is_locked: impl Fn(TableIndex, &[u8]) -> bool) {
        if !self.in_grace_period(now) {
            self.grace_until = None;
            self.dirty.append(&mut self.dirty_during_grace);
        }
        let is_due = |next: &mut Deadline| next.until <= now;
        while let Some(Deadline { until, at, queue, one }) = self
            .notify_deadlines
            .pop_front_if(is_due)
            .or_else(|| self.claim_deadlines.pop_front_if(is_due))
        {
            let known = self.keys.get_mut(&at).and_then(|awaited| awaited.queues.get_mut(&queue));
            let Some(known) = known else { continue };
            match known.order.get(&one).filter(|state| state.ends(until)) {
                Some(WaiterState::Notified(_)) if is_locked(at.0, &queue[..known.key]) => {
                    let until = Millis(now.0.saturating_add(NOTIFY_TIMEOUT_MS));
                    known.set(one, WaiterState::Notified(until));
                    self.notify_deadlines.push_back(Deadline { until, at, queue, one });
                }
                Some(_) => self.remove(at, &queue, one),
                None => {}
            }
        }
    }

    /// Drops the clients of an unreachable node. They register again when the node reconnects.
    pub fn forget_node(&mut self, node: NodeId) {
        self.suspected_nodes.remove(&node);
        if self.count == 0 {
            return;
        }
        let mut gone = Vec::new();
        for (at, awaited) in &self.keys {
            for (name, queue) in &awaited.queues {
                let of_node = queue.order.keys().filter(|one| one.1.node == node);
                gone.extend(of_node.map(|one| (*at, name.clone(), *one)));
            }
        }
        gone.into_iter().for_each(|(at, name, one)| self.remove(at, &name, one));
    }

    /// Marks a node as suspected or responsive again. The clients of a suspected node keep their
    /// places but are skipped.
    pub fn suspect(&mut self, node: NodeId, suspected: bool) {
        match suspected {
            true => drop(self.suspected_nodes.insert(node)),
            false => drop(self.suspected_nodes.remove(&node)),
        }
        for queue in self.keys.values_mut().flat_map(|awaited| awaited.queues.values_mut()) {
            let notified = queue.order.iter_mut().filter(|(one, state)| {
                one.1.node == node && matches!(state, WaiterState::Notified(_))
            });
            notified.for_each(|(_, state)| *state = WaiterState::Waiting);
        }
        let all: Vec<_> = self.keys.keys().copied().collect();
        all.into_iter().for_each(|at| self.mark_dirty(at));
    }
}

impl AwaitedKeys {
    /// Returns the stored name of the queue for `target`, if that queue exists.
    fn name(&self, target: &WaitTarget<'_>) -> Option<Arc<[u8]>> {
        self.queues.get_key_value(&target.queue()[..]).map(|(name, _)| name.clone())
    }
}

#[cfg(test)]
mod tests;
