//! Batches outgoing two-phase commit messages and wake-ups of blocked clients, by recipient.
//!
//! Sending a message between threads costs more than handling a typical one. Messages that arrive
//! together can also share a log write.

use crate::actors::messages::bucket::{ForPartitions, Wake};
use crate::actors::messages::coordinator::ForCoordinator;
use crate::actors::messages::peer::SendPackets;
use crate::actors::router::Router;
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_partition::PartitionEffect;
use quorate_store::waiters::Waiter;
use quorate_txn::protocol::{ToCoordinator, ToPartition};
use quorate_wire::Packet;
use std::collections::BTreeMap;

/// Outgoing messages, grouped by recipient. Each recipient's messages keep their order.
#[derive(Debug, Default)]
pub struct Dispatch {
    buckets: BTreeMap<usize, Vec<(PartitionId, ToPartition)>>,
    coordinators: BTreeMap<usize, Vec<ToCoordinator>>,
    /// Blocked clients of this node to wake, by worker thread.
    waiters: BTreeMap<usize, Vec<Waiter>>,
    /// Blocked clients of other nodes to wake, by node.
    remote_waiters: BTreeMap<NodeId, Vec<Waiter>>,
    peers: BTreeMap<NodeId, Vec<Packet>>,
    /// The deadline of messages that came from another node: see [`ForPartitions::until`].
    pub until: Option<Now>,
}

impl Dispatch {
    /// Queues a message for a partition's leader, local or remote.
    pub fn to_partition(&mut self, router: &Router, to: PartitionId, message: ToPartition) {
        if router.topology.leader(to).is_none() {
            let answer =
                message.answer_for_deleted(to).filter(|_| router.map().schema.is_deleted(to));
            return answer
                .into_iter()
                .for_each(|(sender, answer)| self.to_partition(router, sender, answer));
        }
        self.to_replica(router, router.leader(to), to, message);
    }

    /// Queues a message for the replica of a partition on `node`.
    pub fn to_replica(
        &mut self,
        router: &Router,
        node: NodeId,
        to: PartitionId,
        message: ToPartition,
    ) {
        match node == router.node {
            true => self.to_partition_here(router, to, message),
            false => self.peers.entry(node).or_default().push(Packet::Partition(to, message, None)),
        }
    }

    /// Queues a message for the local replica of a partition. If this node has no replica, the
    /// message is dropped, not forwarded.
    pub fn to_partition_here(&mut self, router: &Router, to: PartitionId, message: ToPartition) {
        self.buckets.entry(router.bucket_of(to)).or_default().push((to, message));
    }

    /// Queues a message for the Coordinator of its transaction, which is on node `to`.
    pub fn to_coordinator(&mut self, router: &Router, to: NodeId, message: ToCoordinator) {
        match to == router.node {
            true => {
                // The worker of an earlier incarnation may be gone. Any other answers in its place,
                // because no Coordinator knows that incarnation's transactions.
                let worker = usize::from(message.txn().coordinator().worker);
                let worker = if worker < router.buckets.len() { worker } else { 0 };
                self.coordinators.entry(worker).or_default().push(message);
            }
            false => self.peers.entry(to).or_default().push(Packet::Coordinator(message)),
        }
    }

    /// Queues a wake-up for a blocked client, local or remote.
    pub fn to_client(&mut self, router: &Router, waiter: Waiter) {
        match waiter.node == router.node {
            true => self.waiters.entry(usize::from(waiter.worker)).or_default().push(waiter),
            false => self.remote_waiters.entry(waiter.node).or_default().push(waiter),
        }
    }

    /// Sends all queued messages.
    pub fn send(&mut self, router: &Router) {
        while let Some((bucket, messages)) = self.buckets.pop_first() {
            router.buckets[bucket].do_send(ForPartitions { messages, until: self.until });
        }
        while let Some((worker, messages)) = self.coordinators.pop_first() {
            router.workers[worker].coordinator.do_send(ForCoordinator(messages));
        }
        while let Some((worker, waiters)) = self.waiters.pop_first() {
            if let Some(bucket) = router.buckets.get(worker) {
                bucket.do_send(Wake(waiters));
            }
        }
        while let Some((node, waiters)) = self.remote_waiters.pop_first() {
            self.peers.entry(node).or_default().push(Packet::Wake(waiters));
        }
        while let Some((node, packets)) = self.peers.pop_first() {
            if let Some(peer) = router.peer(node) {
                peer.do_send(SendPackets(packets));
            }
        }
    }
}

/// Sends each effect of the partitions to its recipient, and empties `effects`.
pub fn send_effects(router: &Router, effects: &mut Vec<PartitionEffect>) {
    if effects.is_empty() {
        return;
    }
    let mut dispatch = Dispatch::default();
    for effect in effects.drain(..) {
        match effect {
            PartitionEffect::Coordinator(to, message) => {
                dispatch.to_coordinator(router, to, message)
            }
            PartitionEffect::Partition(to, message) => dispatch.to_partition(router, to, message),
            PartitionEffect::Replica(node, to, message) => {
                dispatch.to_replica(router, node, to, message)
            }
            PartitionEffect::Locks(message) => router.send_to_locks(message),
            PartitionEffect::Wake(waiter) => dispatch.to_client(router, waiter),
        }
    }
    dispatch.send(router);
}
