//! This node's replicas: which ones it must hold, their generations, and whether other nodes may
//! rely on their logs.
//!
//! A replica's raft id consists of its node and a number, its *generation*. The generation changes
//! when the replica is recreated, and usually when it may have lost acknowledged writes in a
//! machine crash ([`UnverifiedReplicas`]). It is persisted before the replica sends any message.
//!
//! Suppose node 3 acknowledges entry 50 under `durability: interval`, and loses power before the
//! sync. Under its old id, it could elect a leader that lacks entry 50. Instead it announces a new
//! generation to its peers, and the leader replaces the old member of the group with the new one.

use crate::actors::messages::link::UpdateHello;
use crate::actors::messages::{bucket, snapshot_store};
use crate::actors::router::Router;
use crate::actors::wal_writer as disk;
use futures::future::try_join_all;
use quorate_base::ids::{AnnouncedReplica, NodeId, PartitionId, ReplicaId};
use quorate_cluster::barrier::Hello;
use quorate_cluster::holdings::{Holding, ReplicaStep, next_step};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::placement::Placement;
use quorate_cluster::unverified::{ReplicaDecision, UnverifiedReplicas};
use quorate_consensus::{Group, GroupConfig};
use quorate_wal::directory::HeldReplica;
use quorate_wire::Packet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval at which a Bucket is asked again to release a replica that still has clients.
const RELEASE_RETRY: Duration = Duration::from_millis(5);

/// A local replica that has a log.
#[derive(Clone, Debug)]
pub struct LoggedReplica {
    /// The partition.
    pub id: PartitionId,
    /// The replica's assignment and initial voters.
    pub held: HeldReplica,
    /// The replica's generation, which increases whenever the replica rejoins its group under a new
    /// identity after losing state.
    pub generation: u32,
    /// The number in the latest writer id, if the replica holds eventual tables. All nodes record
    /// it like a generation, so that a successor on an empty disk chooses a higher one.
    pub writer: u32,
    /// Whether the replica may have lost acknowledged writes.
    pub may_have_lost_writes: bool,
}

impl LoggedReplica {
    /// Returns the group's first voters, if this replica is one of them and gets its keys from a
    /// split or merge.
    pub fn awaited_founders(&self, map: &ClusterMap) -> Option<Vec<ReplicaId>> {
        (map.origin_of(self.id).is_some() && !self.held.founders.is_empty())
            .then(|| self.held.founders.clone())
    }

    /// Returns the replica as it starts without any state. The child of a split or merge knows no
    /// voters then, so that it neither leads nor applies entries without its keys.
    pub fn starting_empty(&self, map: &ClusterMap) -> LoggedReplica {
        let mut replica = self.clone();
        replica.held.founders.retain(|_| map.origin_of(self.id).is_none());
        replica
    }

    /// Returns the announcements of the replica's generation, unless it is a founding replica, and
    /// of a later writer id.
    fn announcements(&self) -> impl Iterator<Item = AnnouncedReplica> + use<> {
        let announce =
            |since, generation| AnnouncedReplica { partition: self.id, since, generation };
        let replica = announce(self.held.since, self.generation);
        let writer = announce(AnnouncedReplica::WRITER, self.writer);
        let replica = Some(replica).filter(|one| one.since > 0 || one.generation > 1);
        replica.into_iter().chain(Some(writer).filter(|one| one.generation > self.generation))
    }
}

/// The constructors of replicas.
pub trait ReplicaFactory: Send {
    /// Returns the raft setup of a replica.
    fn setup(&self, replica: &LoggedReplica, map: &ClusterMap) -> GroupConfig;
    /// Creates the raft group of a new replica. Returns `None` if the node has to stop.
    fn group(&self, replica: &LoggedReplica, map: &ClusterMap) -> Option<Group>;
}

/// This node's replicas.
pub struct Replicas {
    node: NodeId,
    logged: BTreeMap<PartitionId, LoggedReplica>,
    /// The replicas without a log, each with the revision that assigned it.
    in_memory: BTreeMap<PartitionId, u64>,
    /// The replicas that must be deleted even if the placement assigns their partitions to this
    /// node.
    obsolete: BTreeSet<PartitionId>,
    /// The highest generation that the data directory has used, or `None` if the node has no log.
    latest: Option<u32>,
    /// The partitions whose replica may lack acknowledged writes.
    unverified: BTreeSet<PartitionId>,
    suspects: UnverifiedReplicas,
    factory: Box<dyn ReplicaFactory>,
}

/// The decisions on replicas that may have lost acknowledged writes.
#[derive(Debug, Default)]
pub struct SuspectDecisions {
    /// The replicas that rejoin under a new generation.
    pub replaced: Vec<PartitionId>,
    /// The replicas that keep their generation.
    pub trusted: Vec<PartitionId>,
}

/// The differences between the node's replicas and the placement.
#[derive(Debug, Default)]
pub struct ReplicaChanges {
    /// The partitions of which no data may remain, including those in `created`.
    deleted: Vec<PartitionId>,
    /// The in-memory partitions that keep their keys, and lose or gain a log.
    closed: Vec<PartitionId>,
    opened: Vec<PartitionId>,
    /// The new logs, including those of `opened`.
    created: Vec<disk::NewReplica>,
    /// The new replicas without a log.
    in_memory: Vec<PartitionId>,
}

/// Returns the nodes of a partition's other voters.
fn other_voters(placement: &Placement, id: PartitionId, own: NodeId) -> Vec<NodeId> {
    placement.replicas(id).iter().copied().filter(|node| *node != own).collect()
}

impl Replicas {
    /// Creates the set from the recovered replicas of `node`.
    pub fn new(
        node: NodeId,
        (logged, in_memory): (Vec<LoggedReplica>, BTreeMap<PartitionId, u64>),
        latest: Option<u32>,
        unverified: BTreeSet<PartitionId>,
        placement: &Placement,
        factory: Box<dyn ReplicaFactory>,
    ) -> Replicas {
        let suspects = logged.iter().filter(|logged| logged.may_have_lost_writes);
        let suspects = suspects.map(|logged| (logged.id, other_voters(placement, logged.id, node)));
        let suspects = UnverifiedReplicas::new(suspects);
        let logged = logged.into_iter().map(|logged| (logged.id, logged)).collect();
        Replicas {
            node,
            logged,
            in_memory,
            obsolete: BTreeSet::new(),
            latest,
            unverified,
            suspects,
            factory,
        }
    }

    /// Makes all replicas obsolete, because the node has a new data directory in a formed cluster.
    /// Their successors have the given generation.
    pub fn reset(&mut self, generation: u32) {
        self.obsolete = std::mem::take(&mut self.logged).into_keys().collect();
        self.latest = Some(generation);
    }

    /// Makes one replica obsolete. Its successor is empty, and has a new generation.
    pub fn discard(&mut self, id: PartitionId) {
        self.obsolete.insert(id);
    }

    /// Returns the replicas to delete and to create, or `None` if the node matches the placement.
    /// The deleted replicas are forgotten at once. `is_current` means that `map` includes all
    /// revisions from before this process.
    pub fn take_changes(&mut self, map: &ClusterMap, is_current: bool) -> Option<ReplicaChanges> {
        let (node, mut changes, mut has_changes) = (self.node, ReplicaChanges::default(), false);
        let held = self.logged.keys().chain(&self.obsolete).copied();
        for id in BTreeSet::from_iter(map.placement.partitions().chain(held)) {
            let log = self.logged.get(&id).map(|one| Holding::Logged(one.held.since));
            let holding = log.or(self.in_memory.get(&id).map(|since| Holding::InMemory(*since)));
            let step = match next_step(map, id, node, holding, is_current) {
                _ if self.obsolete.remove(&id) => ReplicaStep::Delete,
                Some(step) => step,
                None => continue,
            };
            has_changes = true;
            let founders =
                map.placement.assignment(id).map_or(Vec::new(), |one| one.founders.clone());
            self.logged.remove(&id);
            self.in_memory.remove(&id);
            self.unverified.remove(&id);
            match step {
                ReplicaStep::Delete => changes.deleted.push(id),
                ReplicaStep::CreateLogged { since, is_alone } => {
                    changes.deleted.push(id);
                    changes.created.push(disk::NewReplica { id, since, is_alone, founders });
                }
                ReplicaStep::OpenLog(since) => {
                    changes.opened.push(id);
                    changes.created.push(disk::NewReplica { id, since, is_alone: true, founders });
                }
                ReplicaStep::CreateInMemory(since) => {
                    self.in_memory.insert(id, since);
                    changes.in_memory.push(id);
                }
                ReplicaStep::CloseLog(since) => {
                    self.in_memory.insert(id, since);
                    changes.closed.push(id);
                }
            }
        }
        let logged = &self.logged;
        let others = |id| logged.contains_key(&id).then(|| other_voters(&map.placement, id, node));
        self.suspects.set_others(others);
        has_changes.then_some(changes)
    }

    /// Passes new logs, which the data directory has recorded, to their Buckets, and announces
    /// them.
    pub fn place(
        &mut self,
        created: Vec<(PartitionId, HeldReplica, u32)>,
        map: &ClusterMap,
        router: &Router,
    ) {
        let mut announced = Vec::new();
        for (id, held, generation) in created {
            self.unverified.extend(held.founders.is_empty().then_some(id));
            self.latest = self.latest.max(Some(generation));
            let replica =
                LoggedReplica { id, held, generation, writer: 0, may_have_lost_writes: false };
            let founders = replica.awaited_founders(map);
            if let Some(group) = self.factory.group(&replica.starting_empty(map), map) {
                router.buckets[router.bucket_of(id)].do_send(bucket::PlaceReplica {
                    id,
                    group: Some(Box::new(group)),
                    founders,
                });
            }
            announced.extend(replica.announcements());
            self.logged.insert(id, replica);
        }
        if !announced.is_empty() {
            router.broadcast(&Packet::Replicas(announced));
        }
    }

    /// Returns whether generation `seen`, which a peer has observed for this node, is newer than
    /// any in the data directory. If so, the directory is out of date.
    pub fn is_older_than(&self, seen: u32) -> bool {
        self.latest.is_some_and(|latest| latest < seen)
    }

    /// Returns the decisions on unverified replicas that can be made now, if any.
    pub fn decide(&mut self) -> Option<SuspectDecisions> {
        let mut decided = SuspectDecisions::default();
        for (id, decision) in self.suspects.decide() {
            match decision {
                ReplicaDecision::Replace => decided.replaced.push(id),
                ReplicaDecision::Trust => decided.trusted.push(id),
            }
        }
        let any = !decided.replaced.is_empty() || !decided.trusted.is_empty();
        any.then_some(decided)
    }

    /// Applies decisions that have been made durable. `replaced` has the new generations.
    pub fn resolve(
        &mut self,
        replaced: &[(PartitionId, u32)],
        trusted: &[PartitionId],
        router: &Router,
    ) {
        let mut all: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for &(id, generation) in replaced {
            self.latest = self.latest.max(Some(generation));
            let Some(logged) = self.logged.get_mut(&id) else { continue };
            logged.generation = generation;
            let setup = self.factory.setup(logged, &router.map());
            all.entry(router.bucket_of(id)).or_default().push((id, Some(setup)));
        }
        for id in trusted {
            all.entry(router.bucket_of(*id)).or_default().push((*id, None));
        }
        for (bucket, resolved) in all {
            router.buckets[bucket].do_send(bucket::ResolveReplicas(resolved));
        }
        self.announcement().iter().for_each(|packet| router.broadcast(packet));
    }

    /// Marks local replicas as verified because they have become voters, and notifies the peers.
    pub fn mark_verified(&mut self, partitions: &[PartitionId], router: &Router) {
        self.unverified.retain(|id| !partitions.contains(id));
        self.update_hello(router);
        router.broadcast(&Packet::Verified(partitions.to_vec()));
    }

    /// Returns the partitions whose replica may lack acknowledged writes.
    pub fn unverified(&self) -> Vec<PartitionId> {
        self.unverified.iter().copied().collect()
    }

    /// Updates the handshake message of all links: the cluster is formed, and these replicas are
    /// unverified.
    pub fn update_hello(&self, router: &Router) {
        router.links().iter().for_each(|(_, link)| link.do_send(UpdateHello(self.unverified())));
    }

    /// Handles a new link to a node: records which of its replicas are unverified, and announces
    /// this node's replicas to it.
    pub fn on_node_up(&mut self, hello: &Hello, router: &Router) {
        self.suspects.on_connected(hello.node, hello.formed.then_some(hello.unverified.as_slice()));
        self.announcement().into_iter().for_each(|packet| router.send_to_link(hello.node, packet));
    }

    /// Records that another node's replicas of these partitions are now verified.
    pub fn verified(&mut self, node: NodeId, partitions: &[PartitionId]) {
        self.suspects.on_verified(node, partitions);
    }

    /// Records that a node is unreachable, for the decisions on this node's unverified replicas.
    pub fn on_node_down(&mut self, node: NodeId) {
        self.suspects.on_disconnected(node);
    }

    fn announcement(&self) -> Option<Packet> {
        let replicas: Vec<_> =
            self.logged.values().flat_map(LoggedReplica::announcements).collect();
        (!replicas.is_empty()).then_some(Packet::Replicas(replicas))
    }
}

impl ReplicaChanges {
    /// Deletes the old replicas from memory and from the disk, and then records the new ones.
    /// Returns each new replica with its generation, or `None` if the node is stopping. `second` is
    /// the wall clock in Unix seconds.
    ///
    /// The data directory lists the node's replicas. An old replica leaves that list before its
    /// data is deleted, and a new one enters it afterwards. Recovery deletes all unlisted data, so
    /// a crash in between cannot give a new replica its predecessor's log.
    pub async fn carry_out(
        self,
        router: Arc<Router>,
        second: u64,
    ) -> Option<Vec<(PartitionId, HeldReplica, u32)>> {
        let ReplicaChanges { mut deleted, closed, opened, created, in_memory } = self;
        for id in in_memory {
            router.buckets[router.bucket_of(id)].do_send(bucket::PlaceReplica {
                id,
                group: None,
                founders: None,
            });
        }
        if deleted.is_empty() && closed.is_empty() && opened.is_empty() {
            return Some(Vec::new());
        }
        let (log, snapshots) = (router.log.as_ref()?, router.snapshot_store.as_ref()?);
        let release = |bucket: &bucket::BucketAddress| {
            bucket.send(bucket::DropReplicas { deleted: deleted.clone(), closed: closed.clone() })
        };
        while try_join_all(router.buckets.iter().map(release)).await.ok()?.contains(&false) {
            sleep(RELEASE_RETRY).await;
        }
        deleted.extend(closed.into_iter().chain(opened));
        log.send(disk::ReleaseReplicas(deleted.clone(), router.map())).await.ok()?.then_some(())?;
        snapshots.send(snapshot_store::DeleteSnapshots(deleted)).await.ok()?.then_some(())?;
        log.send(disk::AcquireReplicas { node: router.node, replicas: created, second })
            .await
            .ok()?
    }
}
