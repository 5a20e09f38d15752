//! A simulated cluster: the cores of five nodes, connected as the actors connect them.

use super::clients::Request;
use super::clocks;
use super::disk::Disk;
use super::faults::MachinePause;
use super::network::{Actor, Message};
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId, Term, TxnId};
use quorate_base::rules::{Rule, enabled, use_small_limits};
use quorate_batch::{Batch, Replies};
use quorate_cluster::placement::Placement;
use quorate_cluster::topology::Topology;
use quorate_consensus::{Group, GroupConfig, ReplicaId};
use quorate_partition::bucket::{Bucket, Executed, Outbox, Parked};
use quorate_partition::replica::Replica;
use quorate_partition::{Partition, PartitionEffect};
use quorate_testkit::clock::{Clock, MS};
use quorate_testkit::lists::{Lists, hasher};
use quorate_testkit::rng::SeededRng;
use quorate_txn::coordinator::{self, ClientId, DurabilityLevel, Persistence, Transactions};
use quorate_txn::lock_queue::{self, LockQueue};
use quorate_txn::protocol::{Decide, Decision, ToCoordinator, ToPartition};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The number of data nodes. Nodes 0 to 2 hold the partitions. Nodes 3 and 4 only coordinate, so
/// their crashes lose no data.
pub(super) const DATA: usize = 3;
pub(super) const NODES: usize = 5;
pub(super) const PARTITIONS: usize = 6;
pub(super) const KEYS: usize = 8;

pub(super) fn node_id(node: usize) -> NodeId {
    NodeId(node as u16 + 1)
}

/// Places each partition on one data node or, if it is replicated, on all of them.
fn placement(kind: WorldKind) -> Placement {
    let copies = |id: usize| if kind.is_replicated(PartitionId(id as u32)) { DATA } else { 1 };
    let nodes = |id: usize| (0..copies(id)).map(move |copy| node_id((id + copy) % DATA));
    Placement::new((0..PARTITIONS).map(|id| nodes(id).collect()).collect())
}

pub(super) fn partition_of(key: usize) -> PartitionId {
    PartitionId((key % PARTITIONS) as u32)
}

/// The replication scheme of a world, and the nodes that may crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorldKind {
    /// Unreplicated partitions. Only nodes without partitions crash.
    Single,
    /// Unreplicated partitions, whose data is lost when their node crashes.
    Lossy,
    /// A replica on every data node. Any node may crash.
    Replicated,
    /// Even partitions are replicated. Odd partitions have one replica, which is lost when its node
    /// crashes.
    Mixed,
}

impl WorldKind {
    /// Returns whether any partition is replicated.
    pub(super) fn replicates(self) -> bool {
        matches!(self, WorldKind::Replicated | WorldKind::Mixed)
    }

    /// Returns whether a partition is replicated.
    pub(super) fn is_replicated(self, id: PartitionId) -> bool {
        match self {
            WorldKind::Single | WorldKind::Lossy => false,
            WorldKind::Replicated => true,
            WorldKind::Mixed => id.index().is_multiple_of(2),
        }
    }
}

/// A cluster, its clients and the messages in flight.
pub(super) struct World {
    pub(super) rng: SeededRng,
    /// The real time in ms, which no node can observe.
    pub(super) now: u64,
    pub(super) clocks: [Clock; NODES],
    /// A separate random generator for clocks, disk delays, pauses and some request variants, so
    /// that they do not consume numbers from `rng`.
    pub(super) clock_rng: SeededRng,
    pub(super) step: usize,
    pub(super) incarnations: [Incarnation; NODES],
    /// The number of crashes of each node.
    pub(super) crashes: [u32; NODES],
    /// The number of partitions in use.
    pub(super) placed: u32,
    /// The number of Buckets on each data node.
    pub(super) buckets_per_node: usize,
    /// For each node, the index of the Bucket that holds each partition.
    placement: Vec<Vec<Option<usize>>>,
    /// The Buckets of each node. Nodes without partitions have none.
    pub(super) buckets: Vec<Vec<Bucket<Lists>>>,
    pub(super) locks: Vec<LockQueue>,
    pub(super) coordinators: Vec<Transactions<Lists>>,
    pub(super) queues: BTreeMap<(Actor, Actor), VecDeque<Message>>,
    /// The delayed queues, each with the time before which it delivers nothing.
    pub(super) slow: BTreeMap<(Actor, Actor), u64>,
    /// A filter that selects messages to drop even though their link is up. Hand-written schedules
    /// set it.
    pub(super) loses: fn(&Message) -> bool,
    /// The maximum number of voters in a transaction that exchange votes directly. With more, votes
    /// go only to the Coordinator.
    pub(super) direct_voters_max: usize,
    /// The pairs of nodes that cannot reach each other, with the smaller index first.
    pub(super) cut: BTreeSet<(usize, usize)>,
    /// The pairs `(node, other)` in which `node` has not yet detected that `other` is unreachable.
    pub(super) unnoticed: BTreeSet<(usize, usize)>,
    /// The pairs `(node, other)` in which `node` suspects `other`.
    pub(super) suspected: BTreeSet<(usize, usize)>,
    /// The request of each batch that waits in a Bucket.
    pub(super) parked: BTreeMap<(usize, usize, Parked), usize>,
    pub(super) early: BTreeMap<(usize, usize, Parked), Replies>,
    pub(super) requests: Vec<Request>,
    /// A violation found during the run: a reply that is malformed.
    pub(super) violation: Option<String>,
    /// The numbers of disk hangs and machine pauses. A test uses them to check that the schedules
    /// do inject these faults.
    pub(super) counts: [u64; 2],
    /// The machine that is currently paused, if any.
    pub(super) stopped: Option<MachinePause>,
    pub(super) kind: WorldKind,
    /// The disk of each data node.
    pub(super) disks: Vec<Disk>,
    /// Each node's view of the partitions' leaders.
    pub(super) topologies: Vec<Arc<Topology>>,
    /// The nodes that have lost the data of their unreplicated partitions.
    pub(super) lost: BTreeSet<usize>,
}

impl World {
    /// Creates a world with the first `placed` partitions and `buckets_per_node` Buckets per data
    /// node.
    pub(super) fn placed(
        seed: u64,
        kind: WorldKind,
        placed: u32,
        buckets_per_node: usize,
    ) -> World {
        use_small_limits();
        let mut clock_rng = SeededRng::new(seed ^ 0x0063_6c6f_636b);
        let clocks: [Clock; NODES] = std::array::from_fn(|_| clocks::random(&mut clock_rng));
        let mut world = World {
            rng: SeededRng::new(seed),
            now: 1_000,
            clocks,
            clock_rng,
            step: 0,
            incarnations: clocks
                .map(|clock| Incarnation::default().next(clock.at(1_000 * MS).wall)),
            crashes: [0; NODES],
            placed,
            buckets_per_node,
            placement: (0..NODES)
                .map(|node| {
                    let placement = placement(kind);
                    let bucket = |id: PartitionId| {
                        placement.holds(id, node_id(node)).then_some(id.index() % buckets_per_node)
                    };
                    placement.partitions().map(bucket).collect()
                })
                .collect(),
            buckets: Vec::new(),
            locks: Vec::new(),
            coordinators: Vec::new(),
            queues: BTreeMap::new(),
            slow: BTreeMap::new(),
            loses: |_| false,
            direct_voters_max: [1, 4, 2][(seed % 3) as usize],
            cut: BTreeSet::new(),
            unnoticed: BTreeSet::new(),
            suspected: BTreeSet::new(),
            parked: BTreeMap::new(),
            early: BTreeMap::new(),
            requests: Vec::new(),
            violation: None,
            counts: [0; 2],
            stopped: None,
            kind,
            disks: (0..DATA).map(|_| Disk::default()).collect(),
            topologies: (0..NODES)
                .map(|_| Arc::new(Topology::new(Arc::new(placement(kind)))))
                .collect(),
            lost: BTreeSet::new(),
        };
        for node in 0..NODES {
            let buckets = world.start_buckets(node);
            world.buckets.push(buckets);
            world.locks.push(LockQueue::new());
            world.coordinators.push(world.coordinator(node));
        }
        for node in 0..NODES {
            for other in (0..NODES).filter(|other| *other != node) {
                world.node_up(node, other);
            }
        }
        for node in 0..DATA {
            world.with_bucket(node, |bucket, now, _| bucket.form(now));
        }
        world
    }

    /// Calls `work` on each of a node's Buckets and executes the resulting effects, as the Bucket
    /// actor does.
    pub(super) fn with_bucket(
        &mut self,
        node: usize,
        mut work: impl FnMut(&mut Bucket<Lists>, Now, &mut Outbox),
    ) {
        for index in 0..self.buckets[node].len() {
            self.with_bucket_at(node, index, &mut work);
        }
    }

    /// Calls `work` on one Bucket and executes the resulting effects.
    pub(super) fn with_bucket_at(
        &mut self,
        node: usize,
        index: usize,
        work: impl FnOnce(&mut Bucket<Lists>, Now, &mut Outbox),
    ) {
        let now = self.now(node);
        let mut out = Outbox::default();
        let Some(bucket) = self.buckets[node].get_mut(index) else { return };
        work(bucket, now, &mut out);
        bucket.flush(now, &mut out);
        self.apply_effects(node, index, out);
    }

    /// Returns the Bucket of a node that receives a partition's messages.
    pub(super) fn home(&self, node: usize, id: PartitionId) -> Actor {
        Actor::Bucket(node, self.placement[node][id.index()].unwrap_or(0))
    }

    /// Returns a node's replica of a partition.
    pub(super) fn partition(&self, node: usize, id: PartitionId) -> Option<&Partition<Lists>> {
        self.buckets[node].iter().find_map(|bucket| bucket.partition(id))
    }

    pub(super) fn start_buckets(&mut self, node: usize) -> Vec<Bucket<Lists>> {
        let count = if node < DATA { self.buckets_per_node } else { 0 };
        (0..count).map(|index| self.start_bucket(node, index)).collect()
    }

    /// Returns the topology with which a process starts.
    pub(super) fn topology(&self) -> Arc<Topology> {
        Arc::new(Topology::new(Arc::new(placement(self.kind))))
    }

    fn start_bucket(&mut self, node: usize, index: usize) -> Bucket<Lists> {
        let incarnation = self.incarnations[node];
        let (placed, places) = (self.placed, self.placement[node].clone());
        let here = |id: &PartitionId| places[id.index()] == Some(index);
        let ids = || (0..placed).map(PartitionId).filter(here);
        let own = ids().filter(|id| !self.kind.is_replicated(*id));
        let own: Vec<PartitionId> = own.collect();
        let tickets = (index as u64) << 48;
        let mut bucket = Bucket::new(
            node_id(node),
            incarnation,
            self.topologies[node].clone(),
            &own,
            hasher(),
            tickets,
            20_000,
        );
        for id in ids().filter(|id| self.kind.is_replicated(*id)).collect::<Vec<_>>() {
            let voters = (0..DATA).map(|node| ReplicaId::new(node_id(node), 1)).collect();
            let seed = self.rng.range(0..1 << 30);
            let setup = GroupConfig::new(ReplicaId::new(node_id(node), 1), voters, seed);
            let recovered = self.disks[node].recover(id);
            let group = Group::new(&setup, recovered, self.now(node).mono).unwrap();
            let replica = Replica::new(id, hasher());
            bucket.place(Partition::replicated(id, node_id(node), incarnation, replica, group));
        }
        bucket
    }

    pub(super) fn coordinator(&self, node: usize) -> Transactions<Lists> {
        let incarnation = self.incarnations[node];
        let mut coordinator = Transactions::new(
            node_id(node),
            incarnation,
            self.topologies[node].view(),
            Box::new(crate::clients::GatheredLists),
            20_000,
        );
        coordinator.limit_direct_voters(self.direct_voters_max);
        let durability = DurabilityLevel { replicas: DATA as u8, survives: Persistence::Power };
        for id in (0..PARTITIONS as u32).map(PartitionId) {
            if self.kind.is_replicated(id) {
                coordinator.set_durability_level(id, durability);
            }
        }
        coordinator
    }

    /// Returns the current time on a node's clocks.
    pub(super) fn now(&self, node: usize) -> Now {
        self.clocks[node].at(self.now * MS)
    }

    /// Returns the node that `node` believes to be a partition's leader, or node 0 if it knows of
    /// none.
    pub(super) fn leader(&self, node: usize, partition: PartitionId) -> usize {
        self.topologies[node].leader(partition).map_or(0, |leader| usize::from(leader.0) - 1)
    }

    fn learn(&mut self, node: usize, partition: PartitionId, leader: NodeId, term: Term) {
        if !self.topologies[node].learn(partition, leader, term) {
            return;
        }
        let mut effects = Vec::new();
        let now = self.now(node);
        self.coordinators[node].on_leader_changed(partition, leader, term, now, &mut effects);
        self.txn_effects(node, effects);
    }

    /// Executes a Bucket's effects.
    fn apply_effects(&mut self, node: usize, index: usize, out: Outbox) {
        assert!(out.fatal.is_none(), "{:?}", out.fatal);
        self.complete(node, index, out.completed);
        let from = Actor::Bucket(node, index);
        for (partition, envelope) in out.raft {
            let (to, message) = (envelope.to.node(), envelope.bytes);
            let to = self.home(usize::from(to.0) - 1, partition);
            self.send(from, to, Message::Raft(partition, message));
        }
        if node < DATA {
            let writes = out.persists.into_iter().map(|(id, persist)| (index, id, persist));
            self.disks[node].log.records.extend(writes);
        }
        for (partition, leader, term) in out.leaders {
            self.learn(node, partition, leader, term);
            if leader == node_id(node) {
                for other in (0..NODES).filter(|other| *other != node) {
                    let leads = Message::Leads(partition, leader, term);
                    self.send(from, Actor::Router(other), leads);
                }
            }
        }
        for effect in out.effects {
            match effect {
                PartitionEffect::Coordinator(to, message) => {
                    let to = Actor::Coordinator(usize::from(to.0) - 1);
                    self.send(from, to, Message::Coordinator(message));
                }
                PartitionEffect::Partition(id, message) => {
                    let to = self.home(self.leader(node, id), id);
                    self.send(from, to, Message::Partition(id, message));
                }
                PartitionEffect::Replica(to, id, message) => {
                    let to = self.home(usize::from(to.0) - 1, id);
                    self.send(from, to, Message::Partition(id, message));
                }
                PartitionEffect::Locks(message) => {
                    self.send(from, Actor::Locks(node), Message::Locks(message));
                }
                // Simulated clients use no blocking commands.
                PartitionEffect::Wake(_) => {}
            }
        }
    }

    fn lock_effects(&mut self, node: usize, effects: Vec<lock_queue::LockEffect>) {
        let from = Actor::Locks(node);
        for effect in effects {
            match effect {
                lock_queue::LockEffect::Grant { partition, ticket } => {
                    self.send(from, self.home(node, partition), Message::Grant(partition, ticket));
                }
                lock_queue::LockEffect::Wound { txn } if enabled(Rule::WoundThroughCoordinator) => {
                    let to = Actor::Coordinator(usize::from(txn.node.0) - 1);
                    self.send(from, to, Message::Coordinator(ToCoordinator::Wound { txn }));
                }
                lock_queue::LockEffect::Wound { txn } => self.steal_locks(node, txn),
            }
        }
    }

    /// Aborts a wounded transaction's locks without involving its Coordinator. This is deliberately
    /// wrong, and used only by a mutation test.
    fn steal_locks(&mut self, node: usize, txn: TxnId) {
        for id in (0..PARTITIONS).filter(|id| id % DATA == node) {
            let id = PartitionId(id as u32);
            let decision = Decision::Abort;
            let decide = Decide::announce(txn, decision, id);
            let message = Message::Partition(id, ToPartition::Decide(decide));
            self.send(Actor::Locks(node), self.home(node, id), message);
        }
    }

    pub(super) fn txn_effects(&mut self, node: usize, effects: Vec<coordinator::TxnEffect>) {
        let from = Actor::Coordinator(node);
        for effect in effects {
            match effect {
                coordinator::TxnEffect::Partition(id, message) => {
                    let to = self.home(self.leader(node, id), id);
                    self.send(from, to, Message::Partition(id, message));
                }
                coordinator::TxnEffect::KeysLocked(ClientId(request), txn, shown) => {
                    let step = self.requests[request as usize].on_keys_locked(txn, shown);
                    self.send(from, from, Message::Step(txn, step));
                }
                coordinator::TxnEffect::Reply(ClientId(request), ended) => {
                    let request = request as usize;
                    self.send(from, Actor::Client(request), Message::Ended(request, ended));
                }
            }
        }
    }

    pub(super) fn deliver(&mut self, to: Actor, message: Message) {
        match (to, message) {
            (Actor::Bucket(node, index), message) => self.deliver_to_bucket(node, index, message),
            (Actor::Peer(node), Message::Relay(to, message)) => self.forward(node, to, *message),
            (Actor::Locks(node), Message::Locks(message)) => {
                let mut effects = Vec::new();
                self.locks[node].push(message);
                self.locks[node].work(&mut { usize::MAX }, &mut effects);
                self.lock_effects(node, effects);
            }
            (Actor::Router(node), Message::Leads(partition, leader, term)) => {
                self.learn(node, partition, leader, term);
            }
            (Actor::Coordinator(node), Message::Coordinator(message)) => {
                let mut effects = Vec::new();
                let now = self.now(node);
                self.coordinators[node].handle(message, now, &mut effects);
                self.txn_effects(node, effects);
            }
            (Actor::Coordinator(node), Message::Begin(request, work)) => {
                let mut effects = Vec::new();
                let client = ClientId(request as u64);
                let now = self.now(node);
                self.coordinators[node].begin(client, work, now, &mut effects);
                self.txn_effects(node, effects);
            }
            (Actor::Coordinator(node), Message::BeginAll(arrivals)) => {
                let (mut effects, now) = (Vec::new(), self.now(node));
                self.coordinators[node].begin_all(arrivals, now, &mut effects);
                self.txn_effects(node, effects);
            }
            (Actor::Coordinator(node), Message::Step(txn, step)) => {
                let (mut effects, now) = (Vec::new(), self.now(node));
                self.coordinators[node].step(txn, step, now, &mut effects);
                self.txn_effects(node, effects);
            }
            (Actor::Client(_), Message::Replied(request, replies)) => {
                self.on_replied(request, replies);
            }
            (Actor::Client(_), Message::Ended(request, ended)) => {
                self.on_txn_result(request, ended)
            }
            (to, message) => panic!("{message:?} for {to:?}"),
        }
    }

    fn deliver_to_bucket(&mut self, node: usize, index: usize, message: Message) {
        let mut answered = None;
        let mut parking = None;
        self.with_bucket_at(node, index, |bucket, now, out| match message {
            Message::Partition(id, message) => bucket.handle(id, message, now, out),
            Message::Raft(id, message) => bucket.raft(id, &message, now).unwrap(),
            Message::Grant(id, ticket) => bucket.granted(id, ticket, now, out),
            Message::Persisted(numbers) => {
                numbers.into_iter().for_each(|(id, number)| bucket.persisted(id, number));
            }
            Message::Execute(request, batch) => {
                match bucket.execute(batch, Replies::default(), now, out) {
                    Executed::Done(_, replies) => answered = Some((request, replies)),
                    Executed::Parked(parked) => parking = Some((request, parked)),
                }
            }
            message => panic!("{message:?} for a Bucket"),
        });
        if let Some((request, parked)) = parking {
            match self.early.remove(&(node, index, parked)) {
                Some(replies) => answered = Some((request, replies)),
                None => drop(self.parked.insert((node, index, parked), request)),
            }
        }
        if let Some((request, replies)) = answered {
            self.answer(node, index, request, replies);
        }
    }

    /// Returns a Bucket's replies to the client.
    fn answer(&mut self, node: usize, index: usize, request: usize, replies: Replies) {
        let replied = Message::Replied(request, replies);
        self.send(Actor::Bucket(node, index), Actor::Client(request), replied);
    }

    fn complete(&mut self, node: usize, index: usize, completed: Vec<(Parked, Batch, Replies)>) {
        for (parked, _, replies) in completed {
            match self.parked.remove(&(node, index, parked)) {
                Some(request) => self.answer(node, index, request, replies),
                // The batch completed in the same call that parked it.
                None => drop(self.early.insert((node, index, parked), replies)),
            }
        }
    }

    pub(super) fn tick(&mut self, node: usize) {
        let now = self.now(node);
        self.with_bucket(node, |bucket, now, out| bucket.tick(now, out));
        let mut effects = Vec::new();
        self.locks[node].tick(&mut effects);
        self.lock_effects(node, effects);
        let mut effects = Vec::new();
        self.coordinators[node].tick(now, &mut effects);
        self.txn_effects(node, effects);
    }
}
