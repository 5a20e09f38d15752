//! What a client that waits is told, and what there is to know of leaders for all who wait.

use super::Local;
use quorate_base::ids::{NodeId, PartitionId, Term};
use quorate_store::waiters::Waiter;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

/// Wakes the Session of a client that waits.
#[derive(Debug, Default)]
pub struct Alarm {
    /// Counts the client's commands that have waited; what is told of an earlier one comes too late.
    call: Cell<u32>,
    is_set: Cell<bool>,
    news: RefCell<Vec<News>>,
    waker: RefCell<Option<Waker>>,
}

/// What a client that waits is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// Its turn has come at a key.
    Turn(Waiter),
    /// Partitions may have come to other leaders, or leaders may have forgotten it.
    Moved,
    /// It is not to wait any more (`CLIENT UNBLOCK`).
    Unblocked {
        /// It is answered with an error, not as if its time had come.
        by_error: bool,
    },
}

/// Who leads a partition, and since when it is heard: a leader that is not the same any more has
/// forgotten the clients that waited there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Office {
    leader: NodeId,
    term: Term,
    link: u64,
}

/// What an arbiter knows of the leaders at which its clients wait.
#[derive(Debug, Default)]
pub(super) struct Offices {
    /// How many clients wait.
    waiting: Cell<u64>,
    /// How often each other node was linked.
    links: RefCell<BTreeMap<NodeId, u64>>,
    /// The topology's epoch when it was last looked at.
    epoch: Cell<u64>,
    /// The partitions for which the last blocking move, or the last probe, has to be retried.
    failed_destinations: RefCell<BTreeSet<PartitionId>>,
}

impl Offices {
    pub(super) fn waiting(&self) -> u64 {
        self.waiting.get()
    }
}

impl Alarm {
    /// The next of the client's commands waits. Returns its number.
    fn set(&self) -> u32 {
        self.call.set(self.call.get().wrapping_add(1));
        self.news.borrow_mut().clear();
        self.is_set.set(true);
        self.call.get()
    }

    /// It waits no more.
    pub fn unset(&self) {
        self.is_set.set(false);
    }

    /// Whether a command waits.
    pub fn is_set(&self) -> bool {
        self.is_set.get()
    }

    fn ring(&self, news: News) {
        let mut all = self.news.borrow_mut();
        if self.is_set() && !all.contains(&news) {
            all.push(news);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
    }

    /// What was told since this was last asked; if that is nothing, `context` is woken by the next.
    pub fn poll(&self, context: &Context<'_>) -> Poll<Vec<News>> {
        let news = self.news.take();
        if !news.is_empty() {
            return Poll::Ready(news);
        }
        self.waker.replace(Some(context.waker().clone()));
        Poll::Pending
    }
}

impl Local {
    /// The next command of a client waits. Returns the name by which leaders know it.
    pub fn name_waiter(&self, alarm: &Alarm, client: u64) -> Waiter {
        let (node, arbiter) = (self.book.node, self.own as u16);
        Waiter { node, arbiter, client, call: alarm.set(), key: 0 }
    }

    /// A client waits for data, or does no more.
    pub fn count_waiting(&self, waits: bool) {
        let count = self.offices.waiting.get();
        self.offices.waiting.set(if waits { count + 1 } else { count.saturating_sub(1) });
    }

    /// Who leads a partition now.
    pub fn office(&self, partition: PartitionId) -> Office {
        let (leader, term) = (self.book.leader(partition), self.book.topology.term(partition));
        let link = self.offices.links.borrow().get(&leader).copied().unwrap_or(0);
        Office { leader, term, link }
    }

    /// Records whether a blocking move to a partition, or a probe of that partition, has to be retried.
    pub fn record_move(&self, destination: PartitionId, has_failed: bool) {
        let mut failed = self.offices.failed_destinations.borrow_mut();
        if has_failed {
            failed.insert(destination);
        } else {
            failed.remove(&destination);
        }
    }

    /// Returns the last result that [`Local::record_move`] recorded for a partition.
    pub fn has_move_failed(&self, destination: PartitionId) -> bool {
        self.offices.failed_destinations.borrow().contains(&destination)
    }

    /// A leader tells a client that its turn has come.
    pub fn wake(&self, waiter: &Waiter) {
        let clients = self.clients.entries.borrow();
        if let Some(entry) = clients.get(&waiter.client)
            && entry.alarm.call.get() == waiter.call
        {
            entry.alarm.ring(News::Turn(*waiter));
        }
    }

    /// Tells a client to wait no more. Whether it did.
    pub(super) fn unblock(&self, client: u64, by_error: bool) -> bool {
        let clients = self.clients.entries.borrow();
        let waiting = clients.get(&client).filter(|entry| entry.alarm.is_set());
        waiting.iter().for_each(|entry| entry.alarm.ring(News::Unblocked { by_error }));
        waiting.is_some()
    }

    /// A node was linked: it knows of no client here that waits.
    pub fn relinked(&self, node: NodeId) {
        *self.offices.links.borrow_mut().entry(node).or_default() += 1;
        self.tell_moved();
    }

    /// Looks whether partitions have come to other leaders.
    pub(super) fn look_for_leaders(&self) {
        let epoch = self.book.topology.epoch();
        if self.offices.epoch.replace(epoch) != epoch {
            self.tell_moved();
        }
    }

    fn tell_moved(&self) {
        // Those who are still being given their places are to know it too.
        let clients = self.clients.entries.borrow();
        clients.values().for_each(|entry| entry.alarm.ring(News::Moved));
    }
}
