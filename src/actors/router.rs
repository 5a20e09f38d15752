//! The router: maps a partition to the address of the actor that serves it.
//!
//! Each worker thread has a router, which leads to that worker's own Coordinator, LockManager and
//! Peers. Actors on other threads use the first worker's. Callers route by partition id and need
//! not know whether the destination is a Bucket (the owner of local partitions) or a Peer (the
//! connection to another node). Replica placement and current leaders come from the [`Topology`].
//! It changes at run time, as do the cluster map and the [other nodes](remotes).

mod remotes;

use self::remotes::Remotes;
use super::messages::map_store::ChildElected;
use crate::actors::governor::NodeMemory;
use crate::actors::messages::bucket::{
    ApplySubscriptions, BucketAddress, CallRoll, DeliverMessages, NodeBusy, SetMap,
};
use crate::actors::messages::console::ConsoleAddress;
use crate::actors::messages::coordinator::{self, CoordinatorAddress};
use crate::actors::messages::execute::{Execute, Outcome, ReplyTo};
use crate::actors::messages::lock_manager::{self, LockManagerAddress};
use crate::actors::messages::map_store::MapStoreAddress;
use crate::actors::messages::replica_manager::ReplicaManagerAddress;
use crate::actors::messages::snapshot_store::{self, SnapshotStoreAddress};
use crate::actors::messages::users::UserStoreAddress;
use crate::actors::messages::{Accepts, bucket};
use crate::actors::sentinel::{Observed, Sentinel};
use crate::actors::wal_writer::WalWriter;
use crate::net::gate::Gate;
use actix::{Addr, Recipient};
use arc_swap::ArcSwap;
use bytes::Bytes;
use quorate_base::archive::{ArchiveStatus, RoleState};
use quorate_base::error::InvalidMessage;
use quorate_base::ids::{NodeId, PartitionId, Term};
use quorate_base::partition_map::PartitionMap;
use quorate_base::schema::{Schema, Stage, VirtualPartition};
use quorate_batch::{Batch, Replies};
use quorate_cluster::availability::AvailabilityEvent;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::presence::{Period, PresenceEvent};
use quorate_cluster::topology::Topology;
use quorate_config::Config;
use quorate_partition::snapshots::ToSnapshotStore;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_pubsub::worker_bit;
use quorate_store::waiters::{PendingKeys, RollCall};
use quorate_txn::protocol::ToLocks;
use quorate_wire::{Packet, PacketBounds};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::{mpsc, oneshot, watch};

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
    /// The index of this router's worker.
    pub worker: usize,
    /// The index of the Bucket of each partition, whether or not this node has a replica.
    placed: Arc<[AtomicU8]>,
    /// The latest map that the node has persisted, and its configuration under that map.
    map: Arc<ArcSwap<(Arc<ClusterMap>, Arc<Config>)>>,
    remotes: Arc<ArcSwap<Remotes>>,
    /// The virtual partitions of eventual tables.
    shared: Arc<ArcSwap<BTreeMap<PartitionId, SharedPartition>>>,
    /// This worker's Coordinator.
    pub coordinator: CoordinatorAddress,
    /// This worker's lock manager.
    locks: LockManagerAddress,
    /// This node's copy of the cluster map.
    pub map_store: MapStoreAddress,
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
    /// The ReplicaManager.
    pub replicas: ReplicaManagerAddress,
    /// The node's memory counters and alarms.
    pub memory: Arc<NodeMemory>,
    /// The gate that refuses the requests from before an absence of this node.
    pub gate: Arc<Gate>,
    /// The queue of the task that operates the gate.
    presence: mpsc::UnboundedSender<PresenceEvent>,
    /// The state of the archive, while this node writes it.
    pub archive: watch::Sender<ArchiveStatus>,
    /// Whether the watchdog has found the disk of this node's log stalled.
    pub is_disk_stalled: Arc<AtomicBool>,
    /// Whether the watchdog has found a worker in a long computation, such as a slow log entry.
    pub is_computing: Arc<AtomicBool>,
    /// The number of peers that are connected and not suspected. The control thread counts them.
    pub responsive_peers: Arc<AtomicUsize>,
    /// The current `limits.failover_wait` in ms, for the actors that get no settings.
    pub failover_wait_ms: Arc<AtomicU64>,
    /// The number of writing batches whose outcome this node has learned from receipts.
    pub recovered_batches: Arc<AtomicU64>,
    /// The id of the cluster once it has formed, and 0 before.
    pub cluster_id: Arc<AtomicU64>,
    /// The number of times that a partition's route has moved to another leader.
    pub leader_changes: Arc<AtomicU64>,
    /// The Buckets, which are the first destinations. The Peers follow them.
    local: Vec<Recipient<Execute>>,
}

/// The actors that share a worker thread with a Bucket.
#[derive(Clone, Debug)]
pub struct WorkerActors {
    /// The Coordinator of the thread's clients.
    pub coordinator: CoordinatorAddress,
    /// The lock manager of the Bucket's partitions.
    pub locks: LockManagerAddress,
}

/// A virtual partition of eventual tables: one id that any of its replicas can serve.
#[derive(Debug)]
struct SharedPartition {
    /// The partitions of the replicas.
    copies: Vec<PartitionId>,
    /// The index in `copies` of the replica that receives requests if this node leads none.
    selected: AtomicUsize,
}

impl SharedPartition {
    fn all(schema: &Schema, node: NodeId) -> BTreeMap<PartitionId, SharedPartition> {
        let share = |VirtualPartition { id, copies, .. }| {
            // Spread the nodes that have no replica over the different replicas.
            (id, SharedPartition { copies, selected: (id.index() + usize::from(node.0)).into() })
        };
        schema.virtual_partitions().into_iter().map(share).collect()
    }

    fn leader(&self, topology: &Topology, own: NodeId) -> NodeId {
        let is_here = self.copies.iter().any(|copy| topology.leader(*copy) == Some(own));
        let selected = self.copies[self.selected.load(Ordering::Relaxed) % self.copies.len()];
        topology.leader(selected).filter(|_| !is_here).unwrap_or(own)
    }
}

/// Pending acknowledgements from Buckets.
type Acks = SmallVec<oneshot::Receiver<()>, 2>;

/// Waits for all acknowledgements.
async fn await_acks(ack: Acks) {
    for ack in ack {
        // A Bucket that has stopped has no clients to notify.
        let _ = ack.await;
    }
}

/// The addresses of a node's actors, apart from those that lead to other nodes.
#[derive(Debug)]
pub struct LocalActors {
    /// The Buckets, by worker.
    pub buckets: Vec<BucketAddress>,
    /// The other actors of each worker.
    pub workers: Vec<WorkerActors>,
    /// The UserStore.
    pub users: UserStoreAddress,
    /// The MapStore.
    pub map_store: MapStoreAddress,
    /// The WAL writer and the snapshot store, if the node has a log.
    pub disk: Option<(Addr<WalWriter>, SnapshotStoreAddress)>,
    /// The Sentinel actor, if any node has a Sentinel port.
    pub sentinel: Option<Addr<Sentinel>>,
    /// The Console.
    pub console: ConsoleAddress,
    /// The ReplicaManager.
    pub replicas: ReplicaManagerAddress,
    /// The queue of the task that operates the gate.
    pub presence: mpsc::UnboundedSender<PresenceEvent>,
}

/// Returns the index of the Bucket that holds a partition, if the node has a replica.
pub fn bucket_index(schema: &Schema, partition: PartitionId, buckets: usize) -> usize {
    schema.extent(partition).map_or(0, |extent| usize::from(extent.thread) % buckets)
}

fn place_on_buckets(placed: &[AtomicU8], schema: &Schema, buckets: usize) {
    for (id, _) in schema.extents() {
        placed[id.index()].store(bucket_index(schema, id, buckets) as u8, Ordering::Relaxed);
    }
}

impl Router {
    /// Creates the first worker's router, without other nodes. `config` results from `map`.
    pub fn new(
        node: NodeId,
        topology: Arc<Topology>,
        (map, config): (Arc<ClusterMap>, Arc<Config>),
        memory: Arc<NodeMemory>,
        gate: Arc<Gate>,
        LocalActors {
            buckets,
            workers,
            users,
            map_store,
            disk,
            sentinel,
            console,
            replicas,
            presence,
        }: LocalActors,
    ) -> Arc<Router> {
        let (log, snapshot_store) = disk.unzip();
        let shared = Arc::new(ArcSwap::from_pointee(SharedPartition::all(&map.schema, node)));
        let placed: Arc<[_]> = (0..PartitionId::INDEXES).map(|_| AtomicU8::new(0)).collect();
        place_on_buckets(&placed, &map.schema, buckets.len());
        let WorkerActors { coordinator, locks } = workers[0].clone();
        Arc::new(Router {
            failover_wait_ms: Arc::new((config.limits.failover_wait.as_millis() as u64).into()),
            recovered_batches: Arc::default(),
            cluster_id: Arc::default(),
            node,
            topology,
            shared,
            worker: 0,
            placed,
            map: Arc::new(ArcSwap::from_pointee((map, config))),
            remotes: Arc::default(),
            local: buckets.iter().map(|bucket| bucket.recipient()).collect(),
            buckets,
            workers: workers.into(),
            coordinator,
            locks,
            map_store,
            users,
            log,
            snapshot_store,
            sentinel,
            console,
            replicas,
            memory,
            gate,
            presence,
            is_disk_stalled: Arc::default(),
            is_computing: Arc::default(),
            responsive_peers: Arc::default(),
            archive: watch::Sender::default(),
            leader_changes: Arc::default(),
        })
    }

    /// Returns the router of a worker thread.
    pub fn for_worker(&self, worker: usize) -> Arc<Router> {
        let WorkerActors { coordinator, locks } = self.workers[worker].clone();
        Arc::new(Router { worker, coordinator, locks, ..self.clone() })
    }

    /// Returns the latest cluster map that the node has persisted.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map.load().0.clone()
    }

    /// Returns the other members of the cluster.
    pub fn other_nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        let others = self.map().members.keys().copied().filter(|node| *node != self.node).collect();
        Vec::into_iter(others)
    }

    /// Returns the number of nodes, including this one.
    pub fn node_count(&self) -> usize {
        1 + self.other_nodes().count()
    }

    /// Returns the node's configuration at startup, with the nodes and replica counts of the map.
    pub fn config(&self) -> Arc<Config> {
        self.map.load().1.clone()
    }

    /// Puts a persisted map into force, and passes it to the actors that keep state derived from
    /// it.
    pub fn set_map(&self, map: &Arc<ClusterMap>, config: Config) {
        let (placement, config) = (Arc::new(map.placement.clone()), Arc::new(config));
        if map.schema.range_count() != self.map().schema.range_count() {
            self.shared.store(Arc::new(SharedPartition::all(&map.schema, self.node)));
        }
        place_on_buckets(&self.placed, &map.schema, self.buckets.len());
        self.map.store(Arc::new((map.clone(), config.clone())));
        self.topology.set_placement(placement.clone());
        let message = SetMap { map: map.clone(), placement, config };
        self.buckets.iter().for_each(|bucket| bucket.do_send(message.clone()));
        self.sentinel.iter().for_each(|sentinel| sentinel.do_send(message.clone()));
        self.users.do_send(message.clone());
        self.console.do_send(message.clone());
        self.coordinators().for_each(|coordinator| coordinator.do_send(message.clone()));
        // This actor connects to new nodes, which the other actors must know by then.
        self.replicas.do_send(message);
    }

    /// Returns the index of the Bucket that holds a partition if this node has a replica.
    #[inline]
    pub fn bucket_of(&self, partition: PartitionId) -> usize {
        self.placed[partition.index()].load(Ordering::Relaxed).into()
    }

    /// Returns whether this node holds or receives a replica of a partition.
    pub fn holds(&self, partition: PartitionId) -> bool {
        let holds = |id| self.topology.placement().holds(id, self.node);
        holds(partition)
            || self
                .shared
                .load()
                .get(&partition)
                .is_some_and(|one| one.copies.iter().copied().any(holds))
    }

    /// Returns the first worker's Coordinator, which also runs the startup barrier.
    pub fn first_coordinator(&self) -> &CoordinatorAddress {
        &self.workers[0].coordinator
    }

    /// Returns the Coordinators of all workers.
    pub fn coordinators(&self) -> impl Iterator<Item = &CoordinatorAddress> {
        self.workers.iter().map(|worker| &worker.coordinator)
    }

    /// Validates a packet from another node.
    ///
    /// # Errors
    /// A log message that describes the invalid value.
    #[inline]
    pub fn check(&self, packet: &Packet) -> Result<(), InvalidMessage> {
        packet.check(&PacketBounds { partitions: PartitionId::CLOSED.0 })
    }

    /// Returns the node to which a partition's requests go: its last known leader or, for a virtual
    /// partition, the leader of the selected replica. For an unknown partition, it is this node.
    #[inline]
    pub fn leader(&self, partition: PartitionId) -> NodeId {
        self.topology.leader(partition).unwrap_or_else(|| {
            let shared = self.shared.load();
            shared.get(&partition).map_or(self.node, |one| one.leader(&self.topology, self.node))
        })
    }

    /// Returns whether a partition has several replicas, so that another node can take over after a
    /// failure.
    pub fn is_replicated(&self, partition: PartitionId) -> bool {
        self.topology.placement().is_replicated(partition)
            || self.shared.load().get(&partition).is_some_and(|shared| shared.copies.len() > 1)
    }

    /// Switches a virtual partition to its next replica if the selected one is on the unreachable
    /// `node`. Does nothing for other partitions.
    pub fn avoid(&self, node: NodeId, partition: PartitionId) {
        let all = self.shared.load();
        let Some(shared) = all.get(&partition) else { return };
        let selected = shared.selected.load(Ordering::Relaxed);
        if shared.leader(&self.topology, self.node) == node {
            // If the exchange fails, another thread has already switched replicas.
            let (next, relaxed) = (selected.wrapping_add(1), Ordering::Relaxed);
            let _ = shared.selected.compare_exchange(selected, next, relaxed, relaxed);
            self.topology.bump_epoch();
        }
    }

    /// Switches all virtual partitions away from `node`, as [`Router::avoid`] does for one.
    pub fn avoid_everywhere(&self, node: NodeId) {
        self.shared.load().keys().for_each(|partition| self.avoid(node, *partition));
    }

    /// Returns the number of destinations: local Buckets plus Peers. It never decreases.
    pub fn destinations(&self) -> usize {
        self.local.len() + self.remotes.load().slots.len()
    }

    /// Returns the destination index of every partition.
    pub fn routes(&self) -> PartitionMap<u16> {
        self.map().schema.extents().map(|(id, _)| (id, self.route(id) as u16)).collect()
    }

    /// Returns the index of the destination for a partition's operations: the local Bucket if this
    /// node leads the partition, and otherwise the leader's Peer. If this node's map lacks the
    /// leader, the local Bucket rejects the operations, and they are retried.
    #[inline]
    pub fn route(&self, partition: PartitionId) -> usize {
        let position = self.remotes.load().positions.get(&self.leader(partition)).copied();
        position.map_or(self.bucket_of(partition), |position| self.local.len() + position)
    }

    /// Returns whether the cluster is a primary or a standby.
    pub fn role(&self) -> RoleState {
        self.map().role
    }

    /// Sends one of the node's own batches to a destination, with an empty buffer for its replies.
    pub fn execute(
        &self,
        destination: usize,
        batch: Batch,
        replies: Replies,
    ) -> oneshot::Receiver<Outcome> {
        self.execute_for(Period::INTERNAL, destination, batch, replies)
    }

    /// Like [`Router::execute`], for the requests that a client has sent in `period`. The mailbox
    /// stays bounded because each Session has at most one batch in flight per destination.
    #[inline]
    pub fn execute_for(
        &self,
        period: Period,
        destination: usize,
        batch: Batch,
        replies: Replies,
    ) -> oneshot::Receiver<Outcome> {
        let (answer, outcome) = oneshot::channel();
        let answer = ReplyTo::Session(answer, period);
        let execute = Execute { batch, replies, answer };
        match destination.checked_sub(self.local.len()) {
            None => self.local[destination].do_send(execute),
            Some(position) => match self.remotes.load().slots.get(position) {
                Some(Some(remote)) => remote.peers[self.worker].do_send(execute),
                _ => self.local[0].do_send(execute),
            },
        }
        outcome
    }

    /// Records a report of a partition's leader, and notifies the Coordinators if the report is
    /// new.
    pub fn record_leader(&self, partition: PartitionId, node: NodeId, term: Term) {
        let has_moved = self.topology.leader(partition) != Some(node);
        if self.topology.learn(partition, node, term) {
            if self.map.load().0.schema.is_in(partition, Stage::Planned) {
                self.map_store.do_send(ChildElected);
            }
            self.leader_changes.fetch_add(has_moved.into(), Ordering::Relaxed);
            self.coordinators()
                .for_each(|one| one.do_send(coordinator::LeaderElected(partition, node, term)));
        }
    }

    /// Records another node's report of a partition's leader. This node learns of its own
    /// leadership only from its own replica.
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

    /// Sends an event to the task that operates the gate.
    pub fn notify_presence(&self, event: PresenceEvent) {
        // The task ends only with the process.
        let _ = self.presence.send(event);
    }

    /// Notifies the Buckets and the Coordinators that a node is busy with long-running work, so
    /// that they extend their timeouts. An actor with a full mailbox is skipped.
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

    /// Passes a leader's roll call to all worker threads, and returns their combined reply.
    pub fn call_roll(
        &self,
        leader: NodeId,
        call: RollCall,
    ) -> impl Future<Output = PendingKeys> + use<> {
        // The call may overtake the leader's announcement, without which no client rejoins.
        self.record_leader(call.partition, leader, call.term);
        let mut replies = Vec::new();
        for bucket in &self.buckets {
            let (reply, keys) = oneshot::channel();
            bucket.do_send(CallRoll { leader, call, reply });
            replies.push(keys);
        }
        async move {
            let mut pending = PendingKeys::NONE;
            for keys in replies {
                // A Bucket that has stopped has no clients.
                pending.merge(keys.await.unwrap_or(PendingKeys::NONE));
            }
            pending
        }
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
