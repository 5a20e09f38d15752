//! The address book: who serves what, as addresses.
//!
//! Made once when a node starts and handed to all of its actors. A request finds its way by the
//! partition alone; whether that leads to a Bucket of this node or to the Peer of another one,
//! who asks does not know. Who holds and who leads a partition is the [`Topology`]'s to know: the one
//! thing in the book that changes.

use crate::actors::archive::{self, Archive};
use crate::actors::bucket::{Bucket, Execute, Learn, Mailed, NodeBusy};
use crate::actors::coordinator::{self, Coordinator};
use crate::actors::dispatch::Dispatch;
use crate::actors::lock_manager::{self, LockManager};
use crate::actors::peer::Peer;
use crate::actors::users::UserStore;
use actix::{Addr, Recipient};
use bytes::Bytes;
use quorate_base::ids::Term;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_cluster::topology::Topology;
use quorate_partition::PartitionEffect;
use quorate_partition::snapshots::ToArchive;
use quorate_pubsub::announcements::Announcement;
use quorate_pubsub::arbiter_bit;
use quorate_txn::protocol::ToLocks;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// An address book.
#[derive(Debug)]
pub struct Book {
    /// The node whose book it is.
    pub node: NodeId,
    /// Who holds and who leads each partition.
    pub topology: Arc<Topology>,
    /// This node's Buckets.
    pub buckets: Vec<Addr<Bucket>>,
    /// Which of them holds a partition, for those that this node holds.
    pub placed: Vec<Option<usize>>,
    /// Behind the partitions of all groups: those that are asked for under one number for all copies.
    shared: Vec<Shared>,
    /// The other nodes.
    pub peers: BTreeMap<NodeId, Addr<Peer>>,
    /// This node's Coordinator.
    pub coordinator: Addr<Coordinator>,
    /// This node's lock manager.
    pub locks: Addr<LockManager>,
    /// This node's copy of the users.
    pub users: Addr<UserStore>,
    /// This node's snapshots, if it keeps any.
    pub archive: Option<Addr<Archive>>,
    /// The destination of each other node, by its id.
    of_node: Vec<usize>,
    destinations: Vec<Recipient<Execute>>,
}

/// A partition of eventual tables, whichever copy answers for it.
#[derive(Debug)]
struct Shared {
    /// The nodes that have a copy.
    nodes: Vec<NodeId>,
    /// The place among them of the one that is asked: this node, if it has a copy.
    asked: AtomicUsize,
}

impl Shared {
    fn asked(&self) -> NodeId {
        self.nodes[self.asked.load(Ordering::Relaxed) % self.nodes.len()]
    }
}

/// Buckets that are to say that they have heard something.
type Told = SmallVec<[oneshot::Receiver<()>; 2]>;

/// Waits for all of them.
async fn all_of(told: Told) {
    for told in told {
        // A Bucket that is gone has no clients.
        let _ = told.await;
    }
}

impl Book {
    /// Puts the book together. `shared`: the copies of each partition that any of them answers for.
    #[allow(clippy::too_many_arguments, reason = "one for each kind of address in it")]
    pub fn new(
        node: NodeId,
        topology: Arc<Topology>,
        shared: Vec<Vec<PartitionId>>,
        buckets: Vec<Addr<Bucket>>,
        mut placed: Vec<Option<usize>>,
        peers: BTreeMap<NodeId, Addr<Peer>>,
        coordinator: Addr<Coordinator>,
        locks: Addr<LockManager>,
        users: Addr<UserStore>,
        archive: Option<Addr<Archive>>,
    ) -> Arc<Book> {
        let mut destinations: Vec<Recipient<Execute>> =
            buckets.iter().map(|bucket| bucket.clone().recipient()).collect();
        let last = peers.keys().max().map_or(0, |node| usize::from(node.0));
        let mut of_node = vec![0; last.max(usize::from(node.0)) + 1];
        for (id, peer) in &peers {
            of_node[usize::from(id.0)] = destinations.len();
            destinations.push(peer.clone().recipient());
        }
        let shared: Vec<Shared> = shared
            .into_iter()
            .enumerate()
            .map(|(number, copies)| {
                placed.push(copies.iter().find_map(|copy| placed[copy.index()]));
                let home = |copy: &PartitionId| topology.placement().preferred(*copy);
                let nodes: Vec<NodeId> = copies.iter().filter_map(home).collect();
                let own = nodes.iter().position(|home| *home == node);
                // Nodes without a copy ask different ones.
                let asked = own.unwrap_or(number + usize::from(node.0));
                Shared { nodes, asked: AtomicUsize::new(asked) }
            })
            .collect();
        Arc::new(Book {
            node,
            topology,
            shared,
            buckets,
            placed,
            peers,
            coordinator,
            locks,
            users,
            archive,
            of_node,
            destinations,
        })
    }

    /// Who leads a partition, as far as is known here, or answers for it.
    #[inline]
    pub fn leader(&self, partition: PartitionId) -> NodeId {
        match self.topology.leader(partition) {
            Some(leader) => leader,
            None => self.shared(partition).map_or(self.node, Shared::asked),
        }
    }

    /// How many partitions of eventual tables there are that any copy answers for: their numbers follow those
    /// of all others.
    pub fn shared_count(&self) -> usize {
        self.shared.len()
    }

    fn shared(&self, partition: PartitionId) -> Option<&Shared> {
        self.shared.get(partition.index().checked_sub(self.topology.placement().len())?)
    }

    /// Whether a partition has copies, so that another leader will come if one is lost, or another copy
    /// answers.
    pub fn is_replicated(&self, partition: PartitionId) -> bool {
        self.topology.placement().is_replicated(partition)
            || self.shared(partition).is_some_and(|shared| shared.nodes.len() > 1)
    }

    /// A node cannot be reached: another copy is asked for what it answered for.
    pub fn avoid(&self, node: NodeId, partition: PartitionId) {
        let Some(shared) = self.shared(partition) else { return };
        let asked = shared.asked.load(Ordering::Relaxed);
        if shared.asked() == node {
            // Whoever else has found that out has changed it.
            let next = asked.wrapping_add(1);
            let _ =
                shared.asked.compare_exchange(asked, next, Ordering::Relaxed, Ordering::Relaxed);
            self.topology.note_change();
        }
    }

    /// How many destinations operations can have.
    pub fn destinations(&self) -> usize {
        self.destinations.len()
    }

    /// The destinations of all partitions' operations.
    pub fn routes(&self) -> impl Iterator<Item = u16> {
        let all = self.topology.placement().len() + self.shared.len();
        (0..all as u16).map(|id| self.route(PartitionId(id)) as u16)
    }

    /// The destination of a partition's operations, as an index.
    #[inline]
    pub fn route(&self, partition: PartitionId) -> usize {
        let leader = self.leader(partition);
        match self.placed[partition.index()] {
            Some(bucket) if leader == self.node => bucket,
            _ => self.of_node[usize::from(leader.0)],
        }
    }

    /// Sends operations to a destination. The bound of its mailbox is kept by the Sessions: each
    /// has at most one batch at a destination.
    #[inline]
    pub fn execute(&self, destination: usize, execute: Execute) {
        self.destinations[destination].do_send(execute);
    }

    /// A node has said who leads a partition.
    pub fn hear_of_leader(&self, partition: PartitionId, node: NodeId, term: Term) {
        if self.topology.learn(partition, node, term) {
            self.coordinator.do_send(coordinator::Led(partition, node, term));
        }
    }

    /// Tells those who wait for others that a node is busy with long work.
    pub fn tell_busy(&self, node: NodeId) {
        // A stalled actor's mailbox must not grow, and its timers are not running.
        self.buckets.iter().for_each(|bucket| drop(bucket.try_send(NodeBusy(node))));
        drop(self.coordinator.try_send(coordinator::NodeBusy));
    }

    /// Tells this node's lock manager.
    pub fn tell_locks(&self, message: ToLocks) {
        self.locks.do_send(lock_manager::ForLocks(message));
    }

    /// Asks this node's archive on behalf of a partition.
    pub fn tell_archive(&self, partition: PartitionId, order: ToArchive) {
        if let Some(archive) = &self.archive {
            archive.do_send(archive::Ordered(partition, order));
        }
    }

    /// Gives messages to the clients of other arbiters of this node: those that have a bit in `arbiters`
    /// ([`quorate_pubsub::Posted::arbiters`]), but for the arbiter that they come from. Ends once all have
    /// them.
    pub fn mail(
        &self,
        from: Option<u16>,
        arbiters: u64,
        messages: Bytes,
    ) -> impl Future<Output = ()> + use<> {
        let is_for = |arbiter: u16| Some(arbiter) != from && arbiters & arbiter_bit(arbiter) != 0;
        all_of(self.tell_buckets(is_for, |taken| Mailed { messages: messages.clone(), taken }))
    }

    /// Has the other arbiters of this node learn how many subscribe at one of them, or at another node. Ends
    /// once they have.
    pub fn learn(
        &self,
        node: NodeId,
        announcement: Announcement,
    ) -> impl Future<Output = ()> + use<> {
        let from = (node == self.node).then_some(announcement.arbiter);
        let announcement = Arc::new(announcement);
        all_of(self.tell_buckets(
            |arbiter| Some(arbiter) != from,
            |learnt| Learn { node, announcement: announcement.clone(), learnt },
        ))
    }

    fn tell_buckets<M>(
        &self,
        is_for: impl Fn(u16) -> bool,
        message: impl Fn(oneshot::Sender<()>) -> M,
    ) -> Told
    where
        M: actix::Message<Result = ()> + Send + 'static,
        Bucket: actix::Handler<M>,
    {
        let buckets = (0..).zip(&self.buckets).filter(|(arbiter, _)| is_for(*arbiter));
        buckets
            .map(|(_, bucket)| {
                let (tell, told) = oneshot::channel();
                bucket.do_send(message(tell));
                told
            })
            .collect()
    }

    /// Carries out what partitions want done.
    pub fn carry(&self, effects: &mut Vec<PartitionEffect>) {
        if effects.is_empty() {
            return;
        }
        let mut dispatch = Dispatch::default();
        for effect in effects.drain(..) {
            match effect {
                PartitionEffect::Coordinator(to, message) => {
                    dispatch.to_coordinator(self, to, message)
                }
                PartitionEffect::Partition(to, message) => dispatch.to_partition(self, to, message),
                PartitionEffect::Replica(node, to, message) => {
                    dispatch.to_replica(self, node, to, message)
                }
                PartitionEffect::Locks(message) => self.tell_locks(message),
                PartitionEffect::Wake(waiter) => dispatch.to_client(self, waiter),
            }
        }
        dispatch.send(self);
    }
}
