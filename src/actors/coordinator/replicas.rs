//! The identities of this node's replicas, and whether other nodes may rely on their logs.
//!
//! A replica needs a new generation when it may have lost acknowledged writes:
//!
//! - The data directory is new but the cluster is not, so everything is lost.
//! - The machine crashed, so writes that were acknowledged before a sync may be lost
//!   ([`UnverifiedReplicas`]).
//!
//! The new generation is made durable before the replica sends any message under it. Peers receive
//! the generations on every connection, and each partition's leader then changes the membership.

use crate::actors::messages::bucket;
use crate::actors::messages::link::UpdateHello;
use crate::actors::messages::peer::SendPacket;
use crate::actors::router::Router;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_cluster::barrier::Hello;
use quorate_cluster::unverified::{ReplicaDecision, UnverifiedReplicas};
use quorate_commands::Redis;
use quorate_consensus::GroupConfig;
use quorate_partition::Partition;
use quorate_wire::Packet;
use std::collections::{BTreeMap, BTreeSet};

/// A local replica that has a log.
#[derive(Clone, Debug)]
pub struct LoggedReplica {
    /// The partition.
    pub id: PartitionId,
    /// The index of the Bucket that holds the replica.
    pub bucket: usize,
    /// The replica's generation, which increases whenever the replica rejoins its group under a new
    /// identity after losing state.
    pub generation: u32,
    /// The number in the latest writer id, if the replica holds eventual tables. All nodes record it
    /// like a generation, so that a successor on an empty disk chooses a higher one.
    pub writer: Option<u32>,
    /// The other nodes with a replica.
    pub others: Vec<NodeId>,
    /// Whether the replica may have lost acknowledged writes.
    pub may_have_lost_writes: bool,
}

impl LoggedReplica {
    /// Returns the highest number under which the replica has voted or written.
    fn latest(&self) -> u32 {
        self.generation.max(self.writer.unwrap_or(0))
    }
}

/// Constructors for a new generation of a replica.
pub struct ReplicaFactory {
    /// Creates an empty replica. Returns `None` if the node has to stop.
    pub empty: Box<dyn Fn(PartitionId, u32) -> Option<Partition<Redis>> + Send>,
    /// Creates the raft setup of a replica that keeps its data.
    pub setup: Box<dyn Fn(PartitionId, u32) -> GroupConfig + Send>,
}

/// This node's replicas that have a log: their generations, and which of them are unverified
/// because they may lack acknowledged writes.
pub struct Replicas {
    logged: BTreeMap<PartitionId, LoggedReplica>,
    unverified: BTreeSet<PartitionId>,
    suspects: UnverifiedReplicas,
    factory: ReplicaFactory,
}

/// The decisions on replicas that may have lost acknowledged writes.
#[derive(Debug, Default)]
pub struct SuspectDecisions {
    /// The replicas that rejoin under a new generation.
    pub replaced: Vec<PartitionId>,
    /// The replicas that keep their generation.
    pub trusted: Vec<PartitionId>,
}

impl Replicas {
    /// Creates the set from the recovered replicas. The replicas in `unverified` are unverified:
    /// they may lack acknowledged writes.
    pub fn new(
        logged: Vec<LoggedReplica>,
        unverified: BTreeSet<PartitionId>,
        factory: ReplicaFactory,
    ) -> Replicas {
        let suspects = logged.iter().filter(|logged| logged.may_have_lost_writes);
        let suspects =
            UnverifiedReplicas::new(suspects.map(|logged| (logged.id, logged.others.clone())));
        let logged = logged.into_iter().map(|logged| (logged.id, logged)).collect();
        Replicas { logged, unverified, suspects, factory }
    }

    /// Replaces all replicas with empty ones of `generation`, after the loss of the data directory.
    pub fn reset(&mut self, generation: u32, router: &Router) {
        let mut all: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for logged in self.logged.values_mut() {
            logged.generation = generation;
            let empty = (self.factory.empty)(logged.id, generation);
            all.entry(logged.bucket).or_default().extend(empty);
        }
        let shared = self.logged.values().filter(|logged| !logged.others.is_empty());
        self.unverified = shared.map(|logged| logged.id).collect();
        for (bucket, partitions) in all {
            router.buckets[bucket].do_send(bucket::Rejoin(partitions));
        }
        self.broadcast_generations(router);
    }

    /// Returns whether generation `seen`, which a peer has observed for this node, is newer than
    /// all local replicas. If so, the data directory is out of date.
    pub fn is_older_than(&self, seen: u32) -> bool {
        let latest = self.logged.values().map(LoggedReplica::latest).max();
        latest.is_some_and(|latest| latest < seen)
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
            let Some(logged) = self.logged.get_mut(&id) else { continue };
            logged.generation = generation;
            let setup = (self.factory.setup)(id, generation);
            all.entry(logged.bucket).or_default().push((id, Some(setup)));
        }
        for id in trusted {
            let Some(logged) = self.logged.get(id) else { continue };
            all.entry(logged.bucket).or_default().push((*id, None));
        }
        for (bucket, resolved) in all {
            router.buckets[bucket].do_send(bucket::ResolveReplicas(resolved));
        }
        self.broadcast_generations(router);
    }

    /// Marks local replicas as verified because they have become voters, and notifies the peers.
    pub fn mark_verified(&mut self, partitions: &[PartitionId], router: &Router) {
        partitions.iter().for_each(|id| {
            self.unverified.remove(id);
        });
        self.update_hello(router);
        router.broadcast(&Packet::Verified(partitions.to_vec()));
    }

    /// Updates the handshake message of all links: the cluster is formed, and these replicas are
    /// unverified.
    pub fn update_hello(&self, router: &Router) {
        let unverified: Vec<PartitionId> = self.unverified.iter().copied().collect();
        router.links.values().for_each(|link| link.do_send(UpdateHello(unverified.clone())));
    }

    /// Handles a new link to a node: records which of its replicas are unverified, and sends it the
    /// generations of this node's replaced replicas.
    pub fn on_node_up(&mut self, hello: &Hello, router: &Router) {
        self.suspects.on_connected(hello.node, hello.formed.then_some(hello.unverified.as_slice()));
        self.send_generations(hello.node, router);
    }

    /// Records that another node's replicas of these partitions are now verified.
    pub fn verified(&mut self, node: NodeId, partitions: &[PartitionId]) {
        self.suspects.on_verified(node, partitions);
    }

    /// Records that a node is unreachable, for the decisions on this node's unverified replicas.
    pub fn on_node_down(&mut self, node: NodeId) {
        self.suspects.on_disconnected(node);
    }

    /// Sends a node the generations of the replaced replicas in the partitions that it shares with
    /// this node, and the numbers of this node's writer ids.
    fn send_generations(&self, node: NodeId, router: &Router) {
        let replaced: Vec<_> = self
            .logged
            .values()
            .filter(|logged| logged.writer.is_some() || logged.others.contains(&node))
            .map(|logged| (logged.id, logged.latest()))
            .filter(|(_, generation)| *generation > 1)
            .collect();
        if let Some(link) = router.links.get(&node).filter(|_| !replaced.is_empty()) {
            link.do_send(SendPacket(Packet::Replicas(replaced)));
        }
    }

    fn broadcast_generations(&self, router: &Router) {
        router.links.keys().for_each(|node| self.send_generations(*node, router));
    }
}
