//! Wake-ups for blocked clients, and detection of the leader changes that affect them.

use super::WorkerState;
use quorate_base::ids::{NodeId, PartitionId, Term};
use quorate_store::waiters::Waiter;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

/// Wakes the Session of a blocked client.
#[derive(Debug, Default)]
pub struct BlockedWaker {
    /// The sequence number of the client's current blocking command. Wake-ups for earlier commands
    /// are ignored.
    call: Cell<u32>,
    is_set: Cell<bool>,
    reasons: RefCell<Vec<WakeReason>>,
    waker: RefCell<Option<Waker>>,
}

/// The reason why a blocked client is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// The client has reached the front of a key's queue, and data is available.
    Turn(Waiter),
    /// A partition's leader may have changed, or may have dropped the client from its queues.
    LeaderChanged,
    /// The client was released by `CLIENT UNBLOCK`.
    Unblocked {
        /// Whether the client receives an error instead of a timeout reply.
        by_error: bool,
    },
}

/// A partition's leader, its term, and the link to it. If any of these changes, the leader no
/// longer has this node's clients in its queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTenure {
    leader: NodeId,
    term: Term,
    link: u64,
}

/// A worker thread's count of blocked clients, and its state for detecting leader changes.
#[derive(Debug, Default)]
pub(super) struct BlockedClients {
    /// The number of blocked clients.
    waiting: Cell<u64>,
    /// The number of times that the link to each node has come up. A change shows that the node has
    /// dropped this node's blocked clients from its queues.
    links: RefCell<BTreeMap<NodeId, u64>>,
    /// The topology epoch at the last check.
    epoch: Cell<u64>,
}

impl BlockedClients {
    pub(super) fn waiting(&self) -> u64 {
        self.waiting.get()
    }
}

impl BlockedWaker {
    /// Arms the waker for a new blocking command, and returns the command's sequence number.
    fn set(&self) -> u32 {
        self.call.set(self.call.get().wrapping_add(1));
        self.reasons.borrow_mut().clear();
        self.is_set.set(true);
        self.call.get()
    }

    /// Disarms the waker when the command has finished.
    pub fn unset(&self) {
        self.is_set.set(false);
    }

    /// Returns whether a command is blocked.
    pub fn is_set(&self) -> bool {
        self.is_set.get()
    }

    fn wake(&self, reason: WakeReason) {
        let mut all = self.reasons.borrow_mut();
        if self.is_set() && !all.contains(&reason) {
            all.push(reason);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
    }

    /// Takes the pending wake-ups, or registers `context` to be woken by the next one.
    pub fn poll(&self, context: &Context<'_>) -> Poll<Vec<WakeReason>> {
        let reason = self.reasons.take();
        if !reason.is_empty() {
            return Poll::Ready(reason);
        }
        self.waker.replace(Some(context.waker().clone()));
        Poll::Pending
    }
}

impl WorkerState {
    /// Starts a blocking command, and returns the id under which leaders queue it.
    pub fn new_waiter(&self, waker: &BlockedWaker, client: u64) -> Waiter {
        let (node, worker) = (self.router.node, self.own as u16);
        Waiter { node, worker, client, call: waker.set(), key: 0 }
    }

    /// Increments or decrements the number of blocked clients.
    pub fn count_waiting(&self, waits: bool) {
        let count = self.blocked.waiting.get();
        self.blocked.waiting.set(if waits { count + 1 } else { count.saturating_sub(1) });
    }

    /// Returns a partition's current leader, term and link. A blocked client compares it with the
    /// earlier value to detect that it must rejoin the leader's queues.
    pub fn leader_tenure(&self, partition: PartitionId) -> LeaderTenure {
        let (leader, term) = (self.router.leader(partition), self.router.topology.term(partition));
        let link = self.blocked.links.borrow().get(&leader).copied().unwrap_or(0);
        LeaderTenure { leader, term, link }
    }

    /// Delivers a leader's wake-up to a blocked client.
    pub fn wake(&self, waiter: &Waiter) {
        let clients = self.clients.entries.borrow();
        if let Some(entry) = clients.get(&waiter.client)
            && entry.waker.call.get() == waiter.call
        {
            entry.waker.wake(WakeReason::Turn(*waiter));
        }
    }

    /// Releases a blocked client. Returns whether the client was blocked.
    pub(super) fn unblock(&self, client: u64, by_error: bool) -> bool {
        let clients = self.clients.entries.borrow();
        let waiting = clients.get(&client).filter(|entry| entry.waker.is_set());
        waiting.iter().for_each(|entry| entry.waker.wake(WakeReason::Unblocked { by_error }));
        waiting.is_some()
    }

    /// Handles a new link to a node. That node has dropped all of this node's blocked clients from
    /// its queues, so they are woken to rejoin.
    pub fn relinked(&self, node: NodeId) {
        *self.blocked.links.borrow_mut().entry(node).or_default() += 1;
        self.notify_leader_change();
    }

    /// Wakes the blocked clients if the topology has changed.
    pub(super) fn check_leaders(&self) {
        let epoch = self.router.topology.epoch();
        if self.blocked.epoch.replace(epoch) != epoch {
            self.notify_leader_change();
        }
    }

    fn notify_leader_change(&self) {
        // This includes clients that are still joining the queues.
        let clients = self.clients.entries.borrow();
        clients.values().for_each(|entry| entry.waker.wake(WakeReason::LeaderChanged));
    }
}
