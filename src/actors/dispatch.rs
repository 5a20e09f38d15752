//! Messages of the commit protocol on their way out: what one turn of an actor has to tell leaves
//! as one message to each who is told.
//!
//! A message across arbiters costs more than what most of them ask for, and what arrives together
//! is logged together.

use crate::actors::book::Book;
use crate::actors::bucket::{ForPartitions, Wake};
use crate::actors::coordinator::ForCoordinator;
use crate::actors::peer::ConveyAll;
use quorate_base::ids::{NodeId, Now, PartitionId};
use quorate_store::waiters::Waiter;
use quorate_txn::protocol::{ToCoordinator, ToPartition};
use quorate_wire::Packet;
use std::collections::BTreeMap;

/// Messages by who is told. What one of them is told keeps its order.
#[derive(Debug, Default)]
pub struct Dispatch {
    buckets: BTreeMap<usize, Vec<(PartitionId, ToPartition)>>,
    coordinator: Vec<ToCoordinator>,
    /// Clients of this node, by their arbiter.
    waiters: BTreeMap<usize, Vec<Waiter>>,
    /// And of others.
    waiters_there: BTreeMap<NodeId, Vec<Waiter>>,
    peers: BTreeMap<NodeId, Vec<Packet>>,
    /// Where the messages come from another node: [`ForPartitions::until`].
    pub until: Option<Now>,
}

impl Dispatch {
    /// For a partition, wherever it is led.
    pub fn to_partition(&mut self, book: &Book, to: PartitionId, message: ToPartition) {
        if to.index() >= book.topology.placement().len() {
            return;
        }
        self.to_replica(book, book.leader(to), to, message);
    }

    /// For a node's replica of a partition.
    pub fn to_replica(&mut self, book: &Book, node: NodeId, to: PartitionId, message: ToPartition) {
        match node == book.node {
            true => self.to_partition_here(book, to, message),
            false => self.peers.entry(node).or_default().push(Packet::Partition(to, message, None)),
        }
    }

    /// For this node's replica of a partition: what was sent here goes no further.
    pub fn to_partition_here(&mut self, book: &Book, to: PartitionId, message: ToPartition) {
        if let Some(bucket) = book.placed.get(to.index()).copied().flatten() {
            self.buckets.entry(bucket).or_default().push((to, message));
        }
    }

    /// For a node's Coordinator.
    pub fn to_coordinator(&mut self, book: &Book, to: NodeId, message: ToCoordinator) {
        match to == book.node {
            true => self.coordinator.push(message),
            false => self.peers.entry(to).or_default().push(Packet::Coordinator(message)),
        }
    }

    /// For a client that waits, wherever it is connected.
    pub fn to_client(&mut self, book: &Book, waiter: Waiter) {
        match waiter.node == book.node {
            true => self.waiters.entry(usize::from(waiter.arbiter)).or_default().push(waiter),
            false => self.waiters_there.entry(waiter.node).or_default().push(waiter),
        }
    }

    /// Sends all of it.
    pub fn send(&mut self, book: &Book) {
        while let Some((bucket, messages)) = self.buckets.pop_first() {
            book.buckets[bucket].do_send(ForPartitions { messages, until: self.until });
        }
        if !self.coordinator.is_empty() {
            book.coordinator.do_send(ForCoordinator(std::mem::take(&mut self.coordinator)));
        }
        while let Some((arbiter, waiters)) = self.waiters.pop_first() {
            if let Some(bucket) = book.buckets.get(arbiter) {
                bucket.do_send(Wake(waiters));
            }
        }
        while let Some((node, waiters)) = self.waiters_there.pop_first() {
            self.peers.entry(node).or_default().push(Packet::Wake(waiters));
        }
        while let Some((node, packets)) = self.peers.pop_first() {
            if let Some(peer) = book.peers.get(&node) {
                peer.do_send(ConveyAll(packets));
            }
        }
    }
}
