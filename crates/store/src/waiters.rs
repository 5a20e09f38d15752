//! Clients that wait for something to come into a key, in the order in which they came.
//!
//! A leader keeps them for the keys of its partition. A client is known by its [`Waiter`]; what it
//! waits for is said in bytes that only the commands understand (a *want*), and those who want the
//! same of a key stand in one queue.
//!
//! Once a key has changed ([`Waiters::touch`]), [`Waiters::serve`] asks how many could be served and
//! *tells* the one who is next. That one comes and takes its turn ([`Waiters::take`]) with the same
//! batch that pops, so the next one may be told at once if there is more than those before it take:
//! elements are given in the order of the queue, and an element wakes one client. Where all can be
//! served by the same thing ([`ALL`], those who read a stream), all are told.
//!
//! ```text
//!  wait ──▶ Waits ── serve ──▶ Told ── take ──▶ Takes ── leave ──▶
//!             ▲                 │ [`TOLD_MAX_MS`]  │ [`TAKES_MAX_MS`]
//!             └── wait, again ──┴──────────────────┴─▶ forgotten
//! ```
//!
//! A client that found nothing waits again and keeps its *place*, a number that the leader gave it;
//! so does one that comes to a new leader. One that was told and does not come is forgotten after a
//! while, so the queue never waits for it. If it lives after all, it comes and waits again.
//!
//! A client that joins the queue of a non-empty key without getting the turn is *behind*
//! ([`Waiters::note_behind`]). It cannot move on to its next key yet, so it is also notified if the
//! clients ahead of it empty the key.
//!
//! All of this is a leader's memory: nothing in a log or a snapshot depends on it.

use quorate_base::ids::{Millis, NodeId, TableIndex};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// How long a queue waits for a client that was told: long against the way to another node and back.
pub(crate) const TOLD_MAX_MS: u64 = 1_000;

/// The same for one whose turn has begun. Its operation may wait for a lock.
pub(crate) const TAKES_MAX_MS: u64 = 10_000;
const _: () = assert!(TOLD_MAX_MS < TAKES_MAX_MS);

/// For how long a new leader tells nobody: so long those who waited at the one before it have to come
/// back to their places. Long against the way to any node, short against an election.
pub(crate) const GATHER_MS: u64 = 200;

/// Clients that can wait at a time in a partition, each counted once a key.
pub(crate) const WAITERS_MAX: usize = 1 << 18;

/// So many can be served: as many as there are.
pub const ALL: usize = usize::MAX;

/// Memory of one that waits: its entry, and its part of the map's nodes.
const WAITER_BYTES: usize = 64;

/// A client that waits for a key, as a leader tells it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Waiter {
    /// The node that it is connected to.
    pub node: NodeId,
    /// On which of that node's arbiters.
    pub arbiter: u16,
    /// Which of that node's clients.
    pub client: u64,
    /// Which of the client's commands.
    pub call: u32,
    /// Which of the command's keys, below 32,768. Notifications use the top bit: see
    /// [`Waiter::is_drained`].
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

/// Where it stands: the key, what it wants of it, and its place if it has one.
#[derive(Clone, Copy, Debug)]
pub struct Stand<'a> {
    /// The key's table.
    pub table: TableIndex,
    /// The key's placing hash.
    pub hash: u64,
    /// The key.
    pub key: &'a [u8],
    /// What is wanted, as the commands say it.
    pub want: &'a [u8],
    /// A number that the leader, or one before it, gave; 0 for none.
    pub place: u64,
}

/// The clients that wait in one partition.
#[derive(Debug, Default)]
pub struct Waiters {
    keys: BTreeMap<(TableIndex, u64), AwaitedKeys>,
    /// How many wait, and what they take in bytes.
    count: usize,
    bytes: usize,
    /// The last place that was given.
    last: u64,
    /// Keys that may have come to hold something since [`Waiters::serve`].
    stirred: Vec<(TableIndex, u64)>,
    /// Those who are to be told.
    told: Vec<Waiter>,
    /// Until when those who were told have to come, and those who take their turn to leave.
    told_until: VecDeque<Deadline>,
    takes_until: VecDeque<Deadline>,
    /// Nodes that do not answer: their clients are passed over.
    away: BTreeSet<NodeId>,
    /// Until when those who waited at the leader before this one may still be coming back.
    gathers_until: Option<Millis>,
    /// Keys that may have come to hold something meanwhile.
    stirred_early: Vec<(TableIndex, u64)>,
}

/// A moment at which a client's state ends, if it is still the same: the state names it too.
#[derive(Clone, Debug)]
struct Deadline {
    until: Millis,
    at: (TableIndex, u64),
    queue: Arc<[u8]>,
    one: (u64, Waiter),
}

/// The queues of the keys with one hash, by their names: there may be a hundred thousand, where as many
/// clients read one stream from different places.
#[derive(Debug, Default)]
struct AwaitedKeys {
    queues: BTreeMap<Arc<[u8]>, WaitQueue>,
    stirred: StirredQueues,
}

/// Which queues are to be looked at.
#[derive(Debug, Default)]
enum StirredQueues {
    #[default]
    None,
    /// Those whose clients have changed.
    Some(Vec<Arc<[u8]>>),
    /// The key has changed.
    All,
}

/// Those who want the same of a key.
#[derive(Debug)]
struct WaitQueue {
    /// So many bytes of its name are the key, and the rest is what is wanted.
    key: usize,
    order: BTreeMap<(u64, Waiter), WaiterState>,
    /// The clients to notify if the key becomes empty before their turn.
    behind: BTreeSet<(u64, Waiter)>,
    /// How many elements are taken by those whose turn it is.
    taken: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaiterState {
    Waits,
    /// Until then.
    Told(Millis),
    /// So many elements at most, until then.
    Takes(u32, Millis),
}

impl WaiterState {
    fn ends(self, until: Millis) -> bool {
        match self {
            WaiterState::Waits => false,
            WaiterState::Told(end) | WaiterState::Takes(_, end) => end == until,
        }
    }
}

impl WaitQueue {
    /// The numbers follow what one of its clients was and is.
    fn recount(&mut self, was: Option<WaiterState>, is: Option<WaiterState>) {
        if let Some(WaiterState::Takes(elements, _)) = was {
            self.taken -= elements as usize;
        }
        if let Some(WaiterState::Takes(elements, _)) = is {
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

/// What a queue takes beside the entries of its clients.
fn queue_bytes(name: &[u8]) -> usize {
    size_of::<WaitQueue>() + size_of::<Arc<[u8]>>() + name.len()
}

impl Stand<'_> {
    /// The name of the queue: the key, what is wanted, and where one ends and the other begins.
    fn queue(&self) -> SmallVec<[u8; 64]> {
        let len = (self.key.len() as u32).to_le_bytes();
        [self.key, self.want, &len].into_iter().flatten().copied().collect()
    }
}

impl Waiters {
    /// Those of a leader that takes office now. It tells nobody for [`GATHER_MS`], or the first to come
    /// back would be served before those who came first.
    pub fn of_new_leader(now: Millis) -> Waiters {
        let until = Millis(now.0.saturating_add(GATHER_MS));
        Waiters { gathers_until: Some(until), ..Waiters::default() }
    }

    /// Whether nobody is told yet: see [`Waiters::of_new_leader`].
    fn is_gathering(&self, now: Millis) -> bool {
        self.gathers_until.is_some_and(|until| now < until)
    }

    /// Whether no client waits.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// How many wait, each counted once a key.
    pub fn len(&self) -> usize {
        self.count
    }

    /// The memory that they take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.count * WAITER_BYTES
    }

    /// A client waits, at its place if it has one. Returns its place; none if too many wait.
    pub fn wait(&mut self, waiter: Waiter, stand: Stand<'_>, now: Millis) -> Option<u64> {
        if self.count >= WAITERS_MAX {
            return None;
        }
        // Places of a later leader are behind those of earlier ones. Its first stamps need not be: they
        // may be behind by what it had not heard of yet.
        let since = self.gathers_until.map_or(now, |until| until.max(now));
        self.last = self.last.saturating_add(1).max(since.0 << 20);
        let place = if stand.place == 0 { self.last } else { stand.place };
        let at = (stand.table, stand.hash);
        let awaited = self.keys.entry(at).or_default();
        let name = stand.queue();
        let known = awaited.queues.get_key_value(&name[..]).map(|(name, _)| name.clone());
        let name = known.unwrap_or_else(|| {
            self.bytes += queue_bytes(&name);
            Arc::from(&name[..])
        });
        let queue = awaited.queues.entry(name.clone()).or_insert_with(|| WaitQueue {
            key: stand.key.len(),
            order: BTreeMap::new(),
            behind: BTreeSet::new(),
            taken: 0,
        });
        let before = queue.order.len();
        queue.set((place, waiter), WaiterState::Waits);
        self.count += queue.order.len() - before;
        self.stir_queue(at, &name);
        Some(place)
    }

    /// Records that a queued client found its key non-empty but did not get the turn.
    pub fn note_behind(&mut self, waiter: Waiter, stand: Stand<'_>) {
        let awaited = self.keys.get_mut(&(stand.table, stand.hash));
        if let Some(queue) = awaited.and_then(|awaited| awaited.queues.get_mut(&stand.queue()[..]))
        {
            queue.behind.insert((stand.place, waiter));
        }
    }

    /// A client that was told takes its turn: right behind this it pops so many elements at most.
    pub fn take(&mut self, waiter: Waiter, stand: Stand<'_>, elements: u32, now: Millis) {
        let at = (stand.table, stand.hash);
        let Some(awaited) = self.keys.get_mut(&at) else { return };
        let Some(name) = awaited.name(&stand) else { return };
        let one = (stand.place, waiter);
        if let Some(queue) = awaited.queues.get_mut(&name)
            && queue.order.contains_key(&one)
        {
            let until = Millis(now.0.saturating_add(TAKES_MAX_MS));
            queue.set(one, WaiterState::Takes(elements, until));
            self.takes_until.push_back(Deadline { until, at, queue: name.clone(), one });
            self.stir_queue(at, &name);
        }
    }

    /// A client waits no more. One that was not told its place yet has none to say, and is searched
    /// for.
    pub fn leave(&mut self, waiter: Waiter, stand: Stand<'_>) {
        let at = (stand.table, stand.hash);
        let Some(awaited) = self.keys.get(&at) else { return };
        let Some(name) = awaited.name(&stand) else { return };
        let place = match stand.place {
            0 => awaited.queues[&name].order.keys().find(|one| one.1 == waiter).map(|one| one.0),
            place => Some(place),
        };
        if let Some(place) = place {
            self.remove(at, &name, (place, waiter));
        }
    }

    /// Removes one from a queue, and the queue with the last one.
    fn remove(&mut self, at: (TableIndex, u64), name: &Arc<[u8]>, one: (u64, Waiter)) {
        let Some(awaited) = self.keys.get_mut(&at) else { return };
        let Some(queue) = awaited.queues.get_mut(name) else { return };
        if !queue.remove(one) {
            return;
        }
        self.count -= 1;
        if !queue.order.is_empty() {
            return self.stir_queue(at, name);
        }
        self.bytes -= queue_bytes(name);
        awaited.queues.remove(name);
        if awaited.queues.is_empty() {
            self.keys.remove(&at);
        }
    }

    /// A key has changed.
    #[inline]
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        if self.count > 0 {
            self.stir((table, hash));
        }
    }

    /// Any key of a table may have changed.
    pub(crate) fn touch_all(&mut self, table: TableIndex) {
        let all = self.keys.range((table, 0)..=(table, u64::MAX)).map(|(at, _)| *at);
        all.collect::<Vec<_>>().into_iter().for_each(|at| self.stir(at));
    }

    fn stir(&mut self, at: (TableIndex, u64)) {
        if let Some(awaited) = self.keys.get_mut(&at)
            && let StirredQueues::None = std::mem::replace(&mut awaited.stirred, StirredQueues::All)
        {
            self.stirred.push(at);
        }
    }

    /// The clients of one queue have changed.
    fn stir_queue(&mut self, at: (TableIndex, u64), name: &Arc<[u8]>) {
        let Some(awaited) = self.keys.get_mut(&at) else { return };
        match &mut awaited.stirred {
            StirredQueues::None => {
                awaited.stirred = StirredQueues::Some(vec![name.clone()]);
                self.stirred.push(at);
            }
            StirredQueues::Some(names) if names.last() != Some(name) => names.push(name.clone()),
            StirredQueues::Some(_) | StirredQueues::All => {}
        }
    }

    /// Whether there is anything to do for [`Waiters::serve`] or [`Waiters::take_told`].
    #[inline]
    pub fn is_stirred(&self) -> bool {
        !self.stirred.is_empty() || !self.told.is_empty()
    }

    /// Looks at the keys that may have come to hold something and tells those who are next.
    /// `available` says how many elements there are for a want, or [`ALL`].
    pub fn serve(&mut self, now: Millis, mut available: impl FnMut(Stand<'_>) -> usize) {
        if self.is_gathering(now) {
            self.stirred_early.append(&mut self.stirred);
            return;
        }
        let until = Millis(now.0.saturating_add(TOLD_MAX_MS));
        while let Some(at) = self.stirred.pop() {
            let Some(awaited) = self.keys.get_mut(&at) else { continue };
            let AwaitedKeys { queues, stirred } = awaited;
            let mut look = |name: &Arc<[u8]>, queue: &mut WaitQueue| {
                let (key, rest) = name.split_at(queue.key);
                let want = &rest[..rest.len() - size_of::<u32>()];
                let (table, hash) = at;
                let available = available(Stand { table, hash, key, want, place: 0 });
                if available == 0 {
                    let drained =
                        |(_, one): (u64, Waiter)| Waiter { key: one.key | DRAINED, ..one };
                    self.told.extend(std::mem::take(&mut queue.behind).into_iter().map(drained));
                }
                if available != ALL && queue.taken >= available {
                    return;
                }
                // A client never waits for a client with a later place, even if that one already has
                // the turn. Otherwise two clients with several keys could wait for each other.
                for (&one, state) in &mut queue.order {
                    if *state == WaiterState::Waits && !self.away.contains(&one.1.node) {
                        *state = WaiterState::Told(until);
                        queue.behind.remove(&one);
                        self.told.push(one.1);
                        self.told_until.push_back(Deadline { until, at, queue: name.clone(), one });
                    }
                    if available != ALL && matches!(state, WaiterState::Told(_)) {
                        break;
                    }
                }
            };
            match std::mem::take(stirred) {
                StirredQueues::None => {}
                StirredQueues::Some(names) => names.iter().for_each(|name| {
                    if let Some(queue) = queues.get_mut(name) {
                        look(name, queue);
                    }
                }),
                StirredQueues::All => {
                    queues.iter_mut().for_each(|(name, queue)| look(name, queue));
                }
            }
        }
    }

    /// Those who are to be told since this was last asked.
    pub fn take_told(&mut self) -> Vec<Waiter> {
        std::mem::take(&mut self.told)
    }

    /// Whether this one is to be told; if so, it is told by whoever asks.
    pub fn tell(&mut self, waiter: Waiter) -> bool {
        let before = self.told.len();
        self.told.retain(|told| *told != waiter);
        self.told.len() < before
    }

    /// Forgets those who were told and have not come in time. To be called now and then.
    pub fn pass(&mut self, now: Millis) {
        if !self.is_gathering(now) {
            self.gathers_until = None;
            self.stirred.append(&mut self.stirred_early);
        }
        let is_due = |next: &mut Deadline| next.until <= now;
        while let Some(Deadline { until, at, queue, one }) =
            self.told_until.pop_front_if(is_due).or_else(|| self.takes_until.pop_front_if(is_due))
        {
            let known = self.keys.get(&at).and_then(|awaited| awaited.queues.get(&queue));
            let state = known.and_then(|known| known.order.get(&one));
            if state.is_some_and(|state| state.ends(until)) {
                self.remove(at, &queue, one);
            }
        }
    }

    /// A node cannot be reached: its clients come back when it can.
    pub fn forget_node(&mut self, node: NodeId) {
        self.away.remove(&node);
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

    /// A node does not answer, or does so again. Its clients keep their places and are passed over
    /// meanwhile.
    pub fn suspect(&mut self, node: NodeId, suspected: bool) {
        match suspected {
            true => drop(self.away.insert(node)),
            false => drop(self.away.remove(&node)),
        }
        for queue in self.keys.values_mut().flat_map(|awaited| awaited.queues.values_mut()) {
            let told = queue
                .order
                .iter_mut()
                .filter(|(one, state)| one.1.node == node && matches!(state, WaiterState::Told(_)));
            told.for_each(|(_, state)| *state = WaiterState::Waits);
        }
        let all: Vec<_> = self.keys.keys().copied().collect();
        all.into_iter().for_each(|at| self.stir(at));
    }
}

impl AwaitedKeys {
    /// The name of the queue, as it is known here.
    fn name(&self, stand: &Stand<'_>) -> Option<Arc<[u8]>> {
        self.queues.get_key_value(&stand.queue()[..]).map(|(name, _)| name.clone())
    }
}

#[cfg(test)]
mod tests;
