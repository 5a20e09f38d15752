//! Wake-ups for blocked clients, detection of the leader changes that affect them, and replies to
//! the leaders' [roll calls](RollCall).

use super::clients::Clients;
use super::waker::{BlockedWaker, WakeReason};
use crate::actors::router::Router;
use quorate_base::ids::{NodeId, PartitionId, Slot};
use quorate_cluster::slots::SlotMap;
use quorate_commands::blocked::wait::LeaderTenure;
use quorate_store::tables::slot_in;
use quorate_store::waiters::{PendingKeys, RollCall, Waiter};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// A worker thread's count of blocked clients, and its state for detecting leader changes.
#[derive(Debug)]
pub struct BlockedClients {
    router: Arc<Router>,
    clients: Rc<Clients>,
    /// The index of this worker thread.
    worker: u16,
    /// The number of blocked clients.
    waiting: Cell<u64>,
    /// The number of times that the link to each node has come up. A change shows that the node has
    /// dropped this node's blocked clients from its queues.
    links: RefCell<BTreeMap<NodeId, u64>>,
    /// The nodes that are suspected or disconnected.
    failed: RefCell<BTreeSet<NodeId>>,
    /// The topology epoch at the last check.
    epoch: Cell<u64>,
}

impl BlockedClients {
    pub(super) fn new(router: Arc<Router>, clients: Rc<Clients>, worker: u16) -> BlockedClients {
        let (waiting, links, failed, epoch) = Default::default();
        BlockedClients { router, clients, worker, waiting, links, failed, epoch }
    }

    /// Returns the number of blocked clients.
    pub fn waiting(&self) -> u64 {
        self.waiting.get()
    }

    /// Starts a blocking command, and returns the id under which leaders queue it.
    pub fn new_waiter(&self, waker: &BlockedWaker, client: u64) -> Waiter {
        let (node, worker) = (self.router.node, self.worker);
        Waiter { node, worker, client, call: waker.set(), key: 0 }
    }

    /// Increments or decrements the number of blocked clients.
    pub fn count_waiting(&self, waits: bool) {
        let count = self.waiting.get();
        self.waiting.set(if waits { count + 1 } else { count.saturating_sub(1) });
    }

    /// Returns a partition's current leader, term and link. A blocked client compares it with the
    /// earlier value to detect that it must rejoin the leader's queues.
    pub fn leader_tenure(&self, partition: PartitionId) -> LeaderTenure {
        let (leader, term) = (self.router.leader(partition), self.router.topology.term(partition));
        let link = self.links.borrow().get(&leader).copied().unwrap_or(0);
        LeaderTenure { leader, term, link }
    }

    /// Returns whether the failure detector has given up a partition's leader.
    pub fn has_leader_failed(&self, partition: PartitionId) -> bool {
        self.failed.borrow().contains(&self.router.leader(partition))
    }

    /// Records that a node is suspected or disconnected, or that it responds again.
    pub(super) fn set_failed(&self, node: NodeId, has_failed: bool) {
        match has_failed {
            true => self.failed.borrow_mut().insert(node),
            false => self.failed.borrow_mut().remove(&node),
        };
    }

    /// Returns whether a waiter is a client of this thread.
    pub fn is_own(&self, waiter: &Waiter) -> bool {
        (waiter.node, waiter.worker) == (self.router.node, self.worker)
    }

    /// Delivers a leader's wake-up to a blocked client.
    pub fn wake(&self, waiter: &Waiter) {
        if let Some(entry) = self.clients.get(waiter.client) {
            entry.waker.give_turn(waiter);
        }
    }

    /// Returns the keys for which a leader must wait for this thread's clients.
    pub fn pending_keys(&self, leader: NodeId, call: RollCall, slot_map: &SlotMap) -> PendingKeys {
        self.check_leaders();
        let known = self.router.topology.leader_and_term(call.partition);
        if known.is_some_and(|(node, term)| node != leader && term > call.term) {
            // The clients join the caller's successor instead, so the caller must not serve any.
            return PendingKeys::All;
        }
        // Until this node routes to the child of a split or merge, any key may belong to it.
        let is_routed = !slot_map.is_replaced(call.partition);
        let mut pending = PendingKeys::NONE;
        self.clients.for_each(|entry| {
            entry.waker.visit_pending(call, |key| {
                let slot = Slot(slot_in(key.hash));
                if !is_routed || slot_map.partition_of(key.table, slot) == call.partition {
                    pending.insert((key.table, key.hash));
                }
            });
        });
        pending
    }

    /// Releases a blocked client. Returns whether the client was blocked.
    pub(super) fn unblock(&self, client: u64, by_error: bool) -> bool {
        let waiting = self.clients.get(client).filter(|entry| entry.waker.is_set());
        waiting.iter().for_each(|entry| entry.waker.wake(WakeReason::Unblocked { by_error }));
        waiting.is_some()
    }

    /// Releases all blocked clients, as if their timeouts had expired.
    pub(super) fn unblock_all(&self) {
        self.clients.for_each(|entry| entry.waker.wake(WakeReason::Unblocked { by_error: false }));
    }

    /// Handles a new link to a node. That node has dropped all of this node's blocked clients from
    /// its queues, so they are woken to rejoin.
    pub(super) fn relinked(&self, node: NodeId) {
        *self.links.borrow_mut().entry(node).or_default() += 1;
        self.set_failed(node, false);
        self.notify_leader_change();
    }

    /// Wakes the blocked clients if the topology has changed.
    pub(super) fn check_leaders(&self) {
        let epoch = self.router.topology.epoch();
        if self.epoch.replace(epoch) != epoch {
            self.notify_leader_change();
        }
    }

    /// Lets the blocked clients check whether they are still in the right queues.
    pub(super) fn notify_leader_change(&self) {
        // This includes clients that are still joining the queues.
        self.clients.for_each(|entry| entry.waker.wake(WakeReason::LeaderChanged));
    }
}
