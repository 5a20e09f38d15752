//! The FIFO queues of clients that are blocked on keys, as in `BLPOP` or `XREAD BLOCK`.
//!
//! A leader keeps the queues for its partition. A [`Waiter`] identifies a client. Its *want* is a
//! byte string that describes the awaited data and is opaque to this module. Clients with the same
//! key and want share a queue.
//!
//! After a key changes ([`Waiters::touch`]), [`Waiters::serve`] notifies the first client of each
//! queue whose data is available. That client has the *turn*. It pops and leaves the queue in one
//! request, and the turn passes on. If the same data satisfies everyone ([`ALL`], as for stream
//! readers), all clients are notified.
//!
//! ```text
//!  wait ──▶ waiting ── serve ──▶ notified ── leave ──▶
//!              ▲                    │ 1 s has passed, and its node reports the turn as unused
//!              └──── wait again ────┴─▶ dropped
//! ```
//!
//! The leader assigns each client a [`Place`] in the queue order. A client keeps its place when it
//! finds nothing and waits again, and when it registers with a new leader. A [roll call](RollCall)
//! shows the leader when all clients have done so, and whether a notified client has gone.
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

mod roll_call;

pub use self::roll_call::{PendingKeys, RollCall};

use self::roll_call::Roll;
use quorate_base::ids::{Millis, NodeId, PartitionId, TableIndex, Term};
use quorate_base::rules::{Rule, enabled};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The time in milliseconds after which the leader asks a notified client's node whether the client
/// still needs its turn.
const TURN_CHECK_MS: u64 = 1_000;

/// The time in milliseconds without a yielded turn after which a series of yields has ended.
const YIELDS_RESET_MS: u64 = 10_000;

/// The maximum number of consecutive yielded turns for which a queue still notifies one client at a
/// time. Each further yield adds one client to those notified at once.
const ORDERED_YIELDS_MAX: usize = 2;

/// The element count that `serve` treats as enough for every client in a queue, as for stream
/// readers. All of them are then notified at once.
pub const ALL: usize = usize::MAX;

/// The estimated memory per waiter in bytes, including its share of the map's nodes.
const WAITER_BYTES: usize = 80;

/// A client's position in the order of a queue. Lower places are served first, and 0 stands for
/// none.
///
/// From the highest bits down, a place has the partition's id (32 bits), the leader's term (40) and
/// a counter (56). A split or merge creates partitions with higher ids, so a new client is behind
/// the clients of all earlier leaders, whatever their clocks showed.
pub type Place = u128;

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
    /// The client's place, which this or an earlier leader has assigned.
    pub place: Place,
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
    /// The partition and the term in the places that this leader assigns.
    first_place: Place,
    /// The keys that the next [`Waiters::serve`] must check.
    dirty: Vec<(TableIndex, u64)>,
    /// The notifications that have not been sent yet.
    notifications: Vec<Waiter>,
    /// The times at which to check the turns of notified clients, in order.
    deadlines: VecDeque<Deadline>,
    /// The turns whose deadline has passed. The reply to the next roll call decides on them.
    overdue: Vec<Deadline>,
    /// The nodes that are suspected to have failed. Their clients are skipped.
    suspected_nodes: BTreeSet<NodeId>,
    roll: Roll,
}

/// The time at which the leader checks a notified waiter. It applies only if the waiter's state
/// still has the same `until`.
#[derive(Clone, Debug)]
struct Deadline {
    until: Millis,
    at: (TableIndex, u64),
    queue: Arc<[u8]>,
    one: (Place, Waiter),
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
    order: BTreeMap<(Place, Waiter), WaiterState>,
    /// The clients to notify if the key becomes empty before their turn.
    behind: BTreeSet<(Place, Waiter)>,
    /// The number of turns that clients have yielded in a row, and the time at which this count
    /// resets to zero.
    yields: (usize, Millis),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaiterState {
    Waiting,
    /// The client has the turn, which the leader checks at this time.
    Notified(Millis),
}

impl WaitQueue {
    /// Returns the number of turns that clients have yielded in a row, or 0 if the last yield was
    /// at least `YIELDS_RESET_MS` ago.
    fn recent_yields(&self, now: Millis) -> usize {
        if now < self.yields.1 { self.yields.0 } else { 0 }
    }

    fn set(&mut self, at: (Place, Waiter), state: WaiterState) {
        self.behind.remove(&at);
        self.order.insert(at, state);
    }

    fn remove(&mut self, at: (Place, Waiter)) -> bool {
        self.behind.remove(&at);
        self.order.remove(&at).is_some()
    }
}

/// Returns the memory usage of a queue in bytes, excluding its waiters.
fn queue_bytes(name: &[u8]) -> usize {
    size_of::<WaitQueue>() + size_of::<Arc<[u8]>>() + name.len()
}

impl WaitTarget<'_> {
    /// Returns the queue's name: the key, the want, and the key's length to separate the two.
    fn queue(&self) -> SmallVec<u8, 64> {
        let len = (self.key.len() as u32).to_le_bytes();
        [self.key, self.want, &len].into_iter().flatten().copied().collect()
    }
}

impl Waiters {
    /// Creates the state for the leader of a partition in `term`.
    pub fn of_new_leader(partition: PartitionId, term: Term) -> Waiters {
        let first_place = Place::from(partition.0) << 96 | Place::from(term.0) << 56;
        Waiters { first_place, roll: Roll::new(term), ..Waiters::default() }
    }

    /// Makes a new leader wait until a node's clients have rejoined their queues. Otherwise the
    /// first client to rejoin would be served before clients that have waited longer.
    pub fn await_clients_of(&mut self, node: NodeId) {
        if enabled(Rule::NewLeadersCallTheRoll) {
            self.roll.call(node, PendingKeys::All);
        }
    }

    /// Returns whether no client is waiting.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether a client waits on the key, or may yet rejoin its queue.
    pub fn is_awaited(&self, table: TableIndex, hash: u64) -> bool {
        self.keys.contains_key(&(table, hash))
            || self.roll.holds((table, hash), &self.suspected_nodes)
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
    pub fn wait(&mut self, waiter: Waiter, target: WaitTarget<'_>, now: Millis) -> Option<Place> {
        if quorate_base::meter::is_critical() {
            return None;
        }
        // An in-memory partition has no new term after a restart, so only the time orders its places.
        self.last = self.last.saturating_add(1).max(now.0 << 12);
        let place = match target.place {
            0 => self.first_place.saturating_add(self.last.into()),
            place => place,
        };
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
        let until = Millis(now.0.saturating_add(YIELDS_RESET_MS));
        queue.yields = (queue.recent_yields(now) + 1, until);
        // A waiting client does not end the series of yields when it leaves.
        queue.set((target.place, waiter), WaiterState::Waiting);
        self.leave(waiter, target);
    }

    /// Returns the queue for `target` if the client has the turn there.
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
    fn remove(&mut self, at: (TableIndex, u64), name: &Arc<[u8]>, one: (Place, Waiter)) {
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
        let until = Millis(now.0.saturating_add(TURN_CHECK_MS));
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
                        |(_, one): (Place, Waiter)| Waiter { key: one.key | DRAINED, ..one };
                    self.notifications
                        .extend(std::mem::take(&mut queue.behind).into_iter().map(drained));
                    return;
                }
                if available != ALL && self.roll.holds(at, &self.suspected_nodes) {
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
                        self.deadlines.push_back(Deadline { until, at, queue: name.clone(), one });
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

    /// Schedules a roll call for the node of each client that has had its turn for a second. Call
    /// this periodically, and then [`Waiters::take_roll_calls`].
    pub fn tick(&mut self, now: Millis) {
        while let Some(deadline) = self.deadlines.pop_front_if(|next| next.until <= now) {
            let node = deadline.one.1.node;
            if self.queue_with_turn(&deadline).is_none() {
                continue;
            }
            if !enabled(Rule::TurnsOutlastDelays) {
                self.remove(deadline.at, &deadline.queue, deadline.one);
            } else if self.roll.awaits_reply(node) {
                // That call may have preceded the notification, so its reply proves nothing.
                self.extend_turn(deadline, now);
            } else {
                self.roll.call(node, PendingKeys::NONE);
                self.overdue.push(deadline);
            }
        }
    }

    /// Returns the queue of a deadline's client, if the client still has that turn.
    fn queue_with_turn(&mut self, deadline: &Deadline) -> Option<&mut WaitQueue> {
        let queue = self.keys.get_mut(&deadline.at)?.queues.get_mut(&deadline.queue)?;
        (*queue.order.get(&deadline.one)? == WaiterState::Notified(deadline.until)).then_some(queue)
    }

    fn extend_turn(&mut self, deadline: Deadline, now: Millis) {
        let until = Millis(now.0.saturating_add(TURN_CHECK_MS));
        if let Some(queue) = self.queue_with_turn(&deadline) {
            queue.set(deadline.one, WaiterState::Notified(until));
            self.deadlines.push_back(Deadline { until, ..deadline });
        }
    }

    /// Returns the roll calls that are due, each with its recipient. They must not overtake the
    /// notifications that were taken earlier.
    pub fn take_roll_calls(&mut self, id: PartitionId, now: Millis) -> Vec<(NodeId, RollCall)> {
        self.roll.take_calls(id, &self.suspected_nodes, now)
    }

    /// Handles a node's reply to a roll call. On the keys that are not `pending`, the queues no
    /// longer wait for the node, and its overdue clients lose their turns.
    pub fn on_roll_reply(
        &mut self,
        node: NodeId,
        call: RollCall,
        pending: &PendingKeys,
        now: Millis,
    ) {
        if !self.roll.on_reply(node, call, pending) {
            return;
        }
        let overdue: Vec<_> = self.overdue.extract_if(.., |turn| turn.one.1.node == node).collect();
        for deadline in overdue {
            if pending.contains(deadline.at) {
                self.extend_turn(deadline, now);
            } else if self.queue_with_turn(&deadline).is_some() {
                self.remove(deadline.at, &deadline.queue, deadline.one);
            }
        }
        self.mark_all_dirty();
    }

    fn mark_all_dirty(&mut self) {
        let all: Vec<_> = self.keys.keys().copied().collect();
        all.into_iter().for_each(|at| self.mark_dirty(at));
    }

    /// Drops the clients of an unreachable node. They register again when the node reconnects.
    pub fn forget_node(&mut self, node: NodeId) {
        self.suspected_nodes.remove(&node);
        self.roll.forget(node);
        self.overdue.retain(|turn| turn.one.1.node != node);
        self.mark_all_dirty();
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
        self.mark_all_dirty();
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
