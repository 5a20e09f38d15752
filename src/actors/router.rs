//! The router: maps a partition to the address of the actor that serves it.
//!
//! Each worker thread has a router, which leads to that worker's own Coordinator, LockManager and
//! Peers. Actors on other threads use the first worker's. Callers route by partition id and need not
//! know whether the destination is a local Bucket or the Peer of another node. The addresses are
//! fixed. Replica placement and current leaders come from the [`Topology`], which changes at run
//! time.

use crate::actors::messages::Accepts;
use crate::actors::messages::bucket;
use crate::actors::messages::bucket::{
    ApplySubscriptions, BucketAddress, DeliverMessages, NodeBusy,
};
use crate::actors::messages::console::ConsoleAddress;
use crate::actors::messages::coordinator::{self, CoordinatorAddress};
use crate::actors::messages::execute::{Execute, Outcome, ReplyTo};
use crate::actors::messages::link::LinkAddress;
use crate::actors::messages::lock_manager::{self, LockManagerAddress};
use crate::actors::messages::peer::{PeerAddress, SendPacket};
use crate::actors::messages::snapshot_store::{self, SnapshotStoreAddress};
use crate::actors::messages::users::UserStoreAddress;
use crate::actors::node_memory::MemoryAlarm;
use crate::actors::sentinel::{Observed, Sentinel};
use crate::actors::wal_writer::WalWriter;
use actix::{Addr, Recipient};
use bytes::Bytes;
use quorate_base::ids::Term;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_batch::{Batch, Replies};
use quorate_cluster::availability::AvailabilityEvent;
use quorate_cluster::topology::Topology;
use quorate_partition::snapshots::ToSnapshotStore;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_pubsub::worker_bit;
use quorate_txn::protocol::ToLocks;
use quorate_wire::{Packet, PacketBounds};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// One worker thread's view of the node's actors, and its routes from partitions to them.
#[derive(Clone, Debug)]
pub struct Router {
    /// The id of this node.
    pub node: NodeId,
    /// The replicas and the leader of each partition.
    pub topology: Arc<Topology>,
    /// This node's Buckets, by worker.
    pub buckets: Vec<BucketAddress>,
    /// The other actors of each worker.
    pub workers: Arc<[WorkerActors]>,
    /// The index of the Bucket that holds each partition, or `None` if this node has no replica.
    pub placed: Vec<Option<usize>>,
    /// The logical partitions of eventual tables. Their ids follow the ids of all raft groups.
    shared: Arc<[SharedPartition]>,
    /// This worker's Peer for each other node.
    pub peers: BTreeMap<NodeId, PeerAddress>,
    /// This worker's Coordinator.
    pub coordinator: CoordinatorAddress,
    /// This worker's lock manager.
    locks: LockManagerAddress,
    /// The link to each other node. It carries the packets that concern the whole node.
    pub links: BTreeMap<NodeId, LinkAddress>,
    /// This node's user store.
    pub users: UserStoreAddress,
    /// This node's WAL writer, if the node has a log.
    pub log: Option<Addr<WalWriter>>,
    /// This node's snapshot store, if the node has a log.
    pub snapshot_store: Option<SnapshotStoreAddress>,
    /// This node's Sentinel actor, if any node has a Sentinel port.
    pub sentinel: Option<Addr<Sentinel>>,
    /// This node's Console.
    pub console: ConsoleAddress,
    /// This node's memory alarm.
    pub memory_alarm: Arc<MemoryAlarm>,
    /// Whether the watchdog has found the disk of this node's log stalled.
    pub is_disk_stalled: Arc<AtomicBool>,
    /// The number of times that a partition's route has moved to another leader.
    pub leader_changes: Arc<AtomicU64>,
    /// The ids of all nodes, sorted.
    nodes: Vec<NodeId>,
    /// The index into `destinations` of each other node's Peer, by node id.
    of_node: Vec<usize>,
    destinations: Vec<Recipient<Execute>>,
}

/// The actors that share a worker thread with a Bucket.
#[derive(Clone, Debug)]
pub struct WorkerActors {
    /// The Coordinator of the thread's clients.
    pub coordinator: CoordinatorAddress,
    /// The lock manager of the Bucket's partitions.
    pub locks: LockManagerAddress,
    /// The Peer for each other node.
    pub peers: BTreeMap<NodeId, PeerAddress>,
}

/// A logical partition of eventual tables: one id that any of its replicas can serve.
#[derive(Debug)]
struct SharedPartition {
    /// The nodes that have a replica.
    nodes: Vec<NodeId>,
    /// The index in `nodes` of the replica that receives requests. Starts at this node, if it has a
    /// replica.
    selected: AtomicUsize,
}

impl SharedPartition {
    fn selected(&self) -> NodeId {
        self.nodes[self.selected.load(Ordering::Relaxed) % self.nodes.len()]
    }
}

/// Pending acknowledgements from Buckets.
type Acks = SmallVec<[oneshot::Receiver<()>; 2]>;

/// Waits for all acknowledgements.
async fn await_acks(ack: Acks) {
    for ack in ack {
        // A Bucket that has stopped has no clients to notify.
        let _ = ack.await;
    }
}

impl Router {
    /// Creates the first worker's router. `shared` lists the replicas of each logical partition of
    /// eventual tables.
    #[allow(clippy::too_many_arguments, reason = "one argument per kind of actor address")]
    pub fn new(
        node: NodeId,
        topology: Arc<Topology>,
        shared: Vec<Vec<PartitionId>>,
        buckets: Vec<BucketAddress>,
        mut placed: Vec<Option<usize>>,
        workers: Vec<WorkerActors>,
        links: BTreeMap<NodeId, LinkAddress>,
        users: UserStoreAddress,
        disk: Option<(Addr<WalWriter>, SnapshotStoreAddress)>,
        sentinel: Option<Addr<Sentinel>>,
        console: ConsoleAddress,
    ) -> Arc<Router> {
        let (log, snapshot_store) = disk.unzip();
        let mut nodes: Vec<NodeId> = links.keys().copied().chain([node]).collect();
        nodes.sort_unstable();
        let mut of_node = vec![0; nodes.last().map_or(0, |last| usize::from(last.0)) + 1];
        for (destination, id) in (buckets.len()..).zip(links.keys()) {
            of_node[usize::from(id.0)] = destination;
        }
        let shared: Arc<[SharedPartition]> = shared
            .into_iter()
            .enumerate()
            .map(|(number, replicas)| {
                placed.push(replicas.iter().find_map(|copy| placed[copy.index()]));
                let home = |copy: &PartitionId| topology.placement().preferred(*copy);
                let nodes: Vec<NodeId> = replicas.iter().filter_map(home).collect();
                let own = nodes.iter().position(|home| *home == node);
                // Spread the nodes that have no replica over the different replicas.
                let selected = own.unwrap_or(number + usize::from(node.0));
                SharedPartition { nodes, selected: AtomicUsize::new(selected) }
            })
            .collect();
        let WorkerActors { coordinator, locks, peers } = workers[0].clone();
        let router = Router {
            node,
            topology,
            shared,
            buckets,
            workers: workers.into(),
            placed,
            peers,
            coordinator,
            locks,
            links,
            users,
            log,
            snapshot_store,
            sentinel,
            console,
            memory_alarm: Arc::default(),
            is_disk_stalled: Arc::default(),
            leader_changes: Arc::default(),
            nodes,
            of_node,
            destinations: Vec::new(),
        };
        router.for_worker(0)
    }

    /// Returns the router of a worker thread.
    pub fn for_worker(&self, worker: usize) -> Arc<Router> {
        let WorkerActors { coordinator, locks, peers } = self.workers[worker].clone();
        let buckets = self.buckets.iter().map(|bucket| bucket.recipient());
        let destinations = buckets.chain(peers.values().map(|peer| peer.recipient())).collect();
        Arc::new(Router { coordinator, locks, peers, destinations, ..self.clone() })
    }

    /// Returns the first worker's Coordinator, which also runs the startup barrier.
    pub fn first_coordinator(&self) -> &CoordinatorAddress {
        &self.workers[0].coordinator
    }

    /// Returns the Coordinators of all workers.
    pub fn coordinators(&self) -> impl Iterator<Item = &CoordinatorAddress> {
        self.workers.iter().map(|worker| &worker.coordinator)
    }

    /// Returns the Peers that carry published messages and the acknowledgements of subscription
    /// updates: the first worker's. Client tracking needs the invalidations of all workers to arrive
    /// before the acknowledgement that follows them.
    pub fn pubsub_peers(&self) -> &BTreeMap<NodeId, PeerAddress> {
        &self.workers[0].peers
    }

    /// Sends a packet that concerns the whole node to all other nodes.
    pub fn broadcast(&self, packet: &Packet) {
        self.links.values().for_each(|link| link.do_send(SendPacket(packet.clone())));
    }

    /// Validates a packet from another node.
    ///
    /// # Errors
    /// A log message that describes the invalid value.
    #[inline]
    pub fn check(&self, from: NodeId, packet: &Packet) -> Result<(), String> {
        packet.check(&PacketBounds {
            from,
            placement: self.topology.placement(),
            virtual_partitions: self.shared.len(),
            nodes: &self.nodes,
        })
    }

    /// Returns the node to which a partition's requests go: its last known leader or, for a logical
    /// partition of eventual tables, the node of the selected replica.
    #[inline]
    pub fn leader(&self, partition: PartitionId) -> NodeId {
        match self.topology.leader(partition) {
            Some(leader) => leader,
            None => self.shared(partition).map_or(self.node, SharedPartition::selected),
        }
    }

    fn shared(&self, partition: PartitionId) -> Option<&SharedPartition> {
        self.shared.get(partition.index().checked_sub(self.topology.placement().len())?)
    }

    /// Returns whether a partition has several replicas, so that another node can take over after a
    /// failure.
    pub fn is_replicated(&self, partition: PartitionId) -> bool {
        self.topology.placement().is_replicated(partition)
            || self.shared(partition).is_some_and(|shared| shared.nodes.len() > 1)
    }

    /// Switches a logical partition of eventual tables to its next replica if the selected one is
    /// on the unreachable `node`. Does nothing for other partitions.
    pub fn avoid(&self, node: NodeId, partition: PartitionId) {
        let Some(shared) = self.shared(partition) else { return };
        let selected = shared.selected.load(Ordering::Relaxed);
        if shared.selected() == node {
            // If the exchange fails, another thread has already switched replicas.
            let next = selected.wrapping_add(1);
            let _ = shared.selected.compare_exchange(
                selected,
                next,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            self.topology.bump_epoch();
        }
    }

    /// Returns the number of destinations: local Buckets plus Peers.
    pub fn destinations(&self) -> usize {
        self.destinations.len()
    }

    /// Returns the destination index of every partition, in order of partition id.
    pub fn routes(&self) -> impl Iterator<Item = u16> {
        let all = self.topology.placement().len() + self.shared.len();
        (0..all as u16).map(|id| self.route(PartitionId(id)) as u16)
    }

    /// Returns the index of the destination for a partition's operations: the local Bucket if this
    /// node leads the partition, and otherwise the leader's Peer.
    #[inline]
    pub fn route(&self, partition: PartitionId) -> usize {
        let leader = self.leader(partition);
        match self.placed[partition.index()] {
            Some(bucket) if leader == self.node => bucket,
            _ => self.of_node[usize::from(leader.0)],
        }
    }

    /// Sends a batch to a destination, with an empty buffer for its replies. The mailbox stays
    /// bounded because each Session has at most one batch in flight per destination.
    #[inline]
    pub fn execute(
        &self,
        destination: usize,
        batch: Batch,
        replies: Replies,
    ) -> oneshot::Receiver<Outcome> {
        let (answer, outcome) = oneshot::channel();
        let answer = ReplyTo::Session(answer);
        self.destinations[destination].do_send(Execute { batch, replies, answer });
        outcome
    }

    /// Records a report of a partition's leader, and notifies the Coordinators if the report is new.
    pub fn record_leader(&self, partition: PartitionId, node: NodeId, term: Term) {
        let has_moved = self.topology.leader(partition) != Some(node);
        if self.topology.learn(partition, node, term) {
            self.leader_changes.fetch_add(has_moved.into(), Ordering::Relaxed);
            self.coordinators()
                .for_each(|one| one.do_send(coordinator::LeaderElected(partition, node, term)));
        }
    }

    /// Records another node's report of a partition's leader. This node learns of its own leadership
    /// only from its own replica.
    pub fn record_reported_leader(&self, partition: PartitionId, node: NodeId, term: Term) {
        if node != self.node {
            self.record_leader(partition, node, term);
        }
    }

    /// Sends an event to the Sentinel actor, if there is one.
    pub fn notify_sentinel(&self, event: AvailabilityEvent) {
        if let Some(sentinel) = &self.sentinel {
            sentinel.do_send(Observed(event));
        }
    }

    /// Notifies the Buckets and the Coordinators that a node is busy with long-running work, so that
    /// they extend their timeouts. An actor with a full mailbox is skipped.
    pub fn notify_busy(&self, node: NodeId) {
        // A stalled actor's mailbox must not grow, and its timers are not running.
        self.buckets.iter().for_each(|bucket| drop(bucket.try_send(NodeBusy(node))));
        self.coordinators().for_each(|one| drop(one.try_send(coordinator::NodeBusy)));
    }

    /// Sends a message to this worker's lock manager.
    pub fn send_to_locks(&self, message: ToLocks) {
        self.locks.do_send(lock_manager::ForLocks(message));
    }

    /// Sends a partition's request to this node's snapshot store.
    pub fn send_to_snapshot_store(&self, partition: PartitionId, order: ToSnapshotStore) {
        if let Some(snapshot_store) = &self.snapshot_store {
            snapshot_store.do_send(snapshot_store::SnapshotRequest(partition, order));
        }
    }

    /// Delivers pub/sub messages to the worker threads in the bit mask `workers`
    /// ([`quorate_pubsub::PublishedMessage::workers`]), except the sender `from`. The future
    /// completes when all of these threads have the messages.
    pub fn deliver_messages(
        &self,
        from: Option<u16>,
        workers: u64,
        messages: Bytes,
    ) -> impl Future<Output = ()> + use<> {
        let is_for = |worker: u16| Some(worker) != from && workers & worker_bit(worker) != 0;
        await_acks(self.send_to_buckets(is_for, |delivered| DeliverMessages {
            messages: messages.clone(),
            is_remote: from.is_none(),
            delivered,
        }))
    }

    /// Sends a subscription update to this node's worker threads, except the one that produced it.
    /// The future completes when all have applied the update.
    pub fn broadcast_subscriptions(
        &self,
        node: NodeId,
        update: SubscriptionUpdate,
    ) -> impl Future<Output = ()> + use<> {
        let from = (node == self.node).then_some(update.worker);
        let update = Arc::new(update);
        await_acks(self.send_to_buckets(
            |worker| Some(worker) != from,
            |applied| ApplySubscriptions { node, update: update.clone(), applied },
        ))
    }

    fn send_to_buckets<M>(
        &self,
        is_for: impl Fn(u16) -> bool,
        message: impl Fn(oneshot::Sender<()>) -> M,
    ) -> Acks
    where
        M: actix::Message<Result = ()> + Send + 'static,
        dyn bucket::Mailbox: Accepts<M>,
    {
        let buckets = (0..).zip(&self.buckets).filter(|(worker, _)| is_for(*worker));
        buckets
            .map(|(_, bucket)| {
                let (sender, ack) = oneshot::channel();
                bucket.do_send(message(sender));
                ack
            })
            .collect()
    }
}
