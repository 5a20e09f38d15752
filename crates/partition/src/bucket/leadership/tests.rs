//! Leadership tests on three Buckets that replicate the same partitions. Messages are delivered
//! instantly, and syncs are instant unless a test slows a disk down.

mod quiescence;

use super::*;
use crate::Partition;
use crate::bucket::failback::{BACKOFF_MS_MIN, STABLE_MS};
use crate::bucket::reach::OUTREACHED_MS;
use crate::bucket::{Bucket, Executed, Outbox};
use crate::clock::HybridClock;
use crate::local::LocalReplica;
use crate::replica::Replica;
use quorate_base::ids::{AnnouncedReplica, Millis, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_batch::{Batch, OpHead, OpResult, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_cluster::topology::Topology;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::blocked::BlockedCall;
use quorate_commands::plan::RoutingContext;
use quorate_commands::{Redis, spec};
use quorate_consensus::{GroupConfig, Recovered};
use quorate_store::tables::KeyHasher;

const PARTITIONS: u32 = 6;

/// The election timeout, in ticks of 50 ms.
const ELECTION_TICKS: usize = 10;

struct Cluster {
    mono: u64,
    /// A node that receives no messages, although it can still send.
    unresponsive: Option<NodeId>,
    buckets: BTreeMap<NodeId, Bucket<Redis>>,
    /// How long a sync takes on each node, in ms. The default is 0.
    sync_ms: BTreeMap<NodeId, u64>,
    /// The syncs in progress: node, start time, partition and persist number.
    syncs: Vec<(NodeId, u64, PartitionId, u64)>,
    /// The number of raft messages sent so far.
    messages: usize,
}

fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=3).map(NodeId)
}

/// Returns each partition's preferred leader: node 1 for partitions 0 and 1, and so on.
fn preferred() -> Vec<NodeId> {
    (0..PARTITIONS).map(|id| NodeId(id as u16 / 2 + 1)).collect()
}

fn bucket(node: NodeId, election_ticks: usize) -> Bucket<Redis> {
    let (incarnation, mono) = (Incarnation(1), 0);
    let hasher = KeyHasher::new(7);
    let mut bucket =
        Bucket::new(node, incarnation, Topology::of_leaders(preferred()), &[], hasher, 0, 1000);
    for id in (0..PARTITIONS).map(PartitionId) {
        let voters = nodes().map(|node| ReplicaId::new(node, 1)).collect();
        let setup = GroupConfig::new(ReplicaId::new(node, 1), voters, u64::from(id.0));
        let setup = GroupConfig { election_ticks, ..setup };
        let group = Group::new(&setup, Recovered::default(), mono).unwrap();
        bucket.place(Partition::replicated(id, node, incarnation, Replica::new(id, hasher), group));
    }
    bucket
}

impl Cluster {
    fn formed() -> Cluster {
        Cluster::with_timeout(ELECTION_TICKS)
    }

    fn with_timeout(election_ticks: usize) -> Cluster {
        let start = |node| (node, bucket(node, election_ticks));
        let mut cluster = Cluster {
            mono: 0,
            unresponsive: None,
            buckets: nodes().map(start).collect(),
            sync_ms: BTreeMap::new(),
            syncs: Vec::new(),
            messages: 0,
        };
        for one in nodes() {
            nodes().filter(|other| *other != one).for_each(|other| cluster.link(one, other));
        }
        let now = Now { wall: Millis(cluster.mono), mono: cluster.mono };
        cluster.buckets.values_mut().for_each(|bucket| bucket.form(now));
        cluster.run(500);
        assert_eq!(cluster.led(), [2, 2, 2]);
        cluster
    }

    fn link(&mut self, one: NodeId, other: NodeId) {
        let Some(incarnation) = self.buckets.get(&other).map(Bucket::incarnation) else { return };
        let now = self.now();
        if let Some(bucket) = self.buckets.get_mut(&one) {
            bucket.node_up(other, incarnation, now, &mut Outbox::default());
        }
    }

    fn now(&self) -> Now {
        Now { wall: Millis(self.mono), mono: self.mono }
    }

    /// Returns the number of partitions that each node leads.
    fn led(&self) -> [usize; 3] {
        [1, 2, 3].map(|node| {
            let bucket = self.buckets.get(&NodeId(node));
            let led = |one: &&Partition<Redis>| one.is_led_here();
            bucket.map_or(0, |bucket| bucket.partitions().filter(led).count())
        })
    }

    fn run(&mut self, ms: u64) {
        let end = self.mono + ms;
        while self.mono < end {
            self.mono += 25;
            let now = self.now();
            for bucket in self.buckets.values_mut() {
                bucket.tick_raft(now);
                if self.mono.is_multiple_of(100) {
                    bucket.tick(now, &mut Outbox::default());
                }
            }
            self.run_until_idle();
        }
    }

    fn run_until_idle(&mut self) {
        let now = self.now();
        loop {
            let mut sent = Vec::new();
            for (&node, bucket) in &mut self.buckets {
                let mut out = Outbox::default();
                bucket.flush(now, &mut out);
                assert_eq!(out.fatal, None);
                let begun = out.persists.iter();
                self.syncs.extend(begun.map(|(id, persist)| (node, now.mono, *id, persist.number)));
                let sync_ms = self.sync_ms.get(&node).copied().unwrap_or(0);
                let done = self.syncs.extract_if(.., |(on, started, ..)| {
                    *on == node && *started + sync_ms <= now.mono
                });
                let mut persisted = 0;
                for (.., id, number) in done {
                    bucket.persisted(id, number);
                    persisted += 1;
                }
                sent.push((out.raft, persisted));
            }
            if sent.iter().all(|(raft, persisted)| raft.is_empty() && *persisted == 0) {
                return;
            }
            for (id, envelope) in sent.into_iter().flat_map(|(raft, _)| raft) {
                let (to, message) = (envelope.to.node(), envelope.bytes);
                self.messages += 1;
                if let Some(bucket) =
                    self.buckets.get_mut(&to).filter(|_| self.unresponsive != Some(to))
                {
                    bucket.raft(id, &message, now).unwrap();
                }
            }
        }
    }

    /// Removes a node. If `evident` is true, the other nodes have proof of its death; otherwise
    /// they only lose the connection.
    fn kill(&mut self, node: NodeId, evident: bool) -> Option<Bucket<Redis>> {
        let dead = self.buckets.remove(&node);
        let now = self.now();
        for bucket in self.buckets.values_mut() {
            bucket.node_down(node, None, now, &mut Outbox::default());
            if evident {
                bucket.leaders.leader_died(&mut bucket.partitions, node, now);
            }
        }
        self.run_until_idle();
        dead
    }

    /// Makes node `one` suspect that node `other` is unresponsive.
    fn suspect(&mut self, one: NodeId, other: NodeId) {
        let now = self.now();
        if let Some(bucket) = self.buckets.get_mut(&one) {
            bucket.node_suspected(other, now, &mut Outbox::default());
        }
    }

    /// Ends node `one`'s suspicion of node `other`.
    fn trust(&mut self, one: NodeId, other: NodeId) {
        let now = self.now();
        self.buckets.get_mut(&one).unwrap().node_trusted(other, now);
    }

    /// Returns the term of each partition, as node 1 knows it.
    fn terms(&self) -> Vec<u64> {
        self.buckets[&NodeId(1)].partitions().map(|one| one.term().0).collect()
    }

    /// Hangs node 3's disk and writes to its partitions, so that it steps down.
    fn hang_disk(&mut self) {
        self.sync_ms.insert(NodeId(3), u64::from(u32::MAX));
        let bucket = self.buckets.get_mut(&NodeId(3)).unwrap();
        for id in [4, 5].map(PartitionId) {
            let pipeline = bucket.partition_mut(id).unwrap().pipeline_mut().unwrap();
            pipeline.group_mut().propose_empty().unwrap();
            bucket.partitions.mark_dirty(id);
        }
        self.run(1_500);
        assert_eq!(self.led()[2], 0);
    }

    /// Repairs all disks, and returns the time until node 3 leads a partition again, in ms.
    fn repair_disks(&mut self) -> u64 {
        self.sync_ms.clear();
        let start = self.mono;
        while self.led()[2] == 0 {
            assert!(self.mono < start + 100_000, "node 3 never leads again");
            self.run(100);
        }
        let waited = self.mono - start;
        self.run(2_000);
        assert_eq!(self.led(), [2, 2, 2]);
        waited
    }

    /// Reconnects a node that was only paused.
    fn resume(&mut self, node: NodeId, bucket: Option<Bucket<Redis>>) {
        self.buckets.extend(bucket.map(|bucket| (node, bucket)));
        for other in nodes().filter(|other| *other != node) {
            self.link(node, other);
            self.link(other, node);
        }
    }
}

#[test]
fn stopping_node_transfers_all_leadership() {
    let mut cluster = Cluster::formed();
    let stops = NodeId(2);
    assert_eq!(cluster.buckets.get_mut(&stops).unwrap().hand_over(), 2);
    cluster.run_until_idle();
    assert_eq!(cluster.buckets.get_mut(&stops).unwrap().hand_over(), 0);
    let led = cluster.led();
    assert_eq!((led[1], led[0] + led[2]), (0, 6));
    cluster.run(FAILBACK_AFTER_MS + 1_000);
    // The node is still the preferred leader and cannot refuse a transfer, but in practice it has
    // exited by then.
    cluster.kill(stops, false);
    cluster.run(3_000);
    assert_eq!(cluster.led().iter().sum::<usize>(), 6);
}

/// A batch can run after Raft has stepped down, and before the partition has noticed. A pop in it is
/// undone, so a change of the queue would let the next client overtake.
#[test]
fn deposed_leader_changes_no_queue() {
    let mut cluster = Cluster::formed();
    let (now, bucket) = (cluster.now(), cluster.buckets.get_mut(&NodeId(1)).unwrap());
    let pipeline = bucket.partition_mut(PartitionId(0)).unwrap().pipeline_mut().unwrap();
    assert!(pipeline.group_mut().resign());

    let slot_map = &SlotMap::new(SlotRanges::new(1), |_| 0);
    let (hasher, table) = (KeyHasher::new(7), TableIndex::default());
    let place = RoutingContext { slot_map, hasher, table, resp3: false, key_bytes_max: 100 };
    let args = ArgvBuf::from_iter(["BLPOP", "jobs", "0"]);
    let spec = spec::find(args.argv()).unwrap();
    let (mut call, _) = BlockedCall::new(spec, args.argv(), &place).unwrap();
    let (_, join) = call.join_requests().remove(0);
    let executed = bucket.execute(join, Replies::default(), now, &mut Outbox::default());
    let Executed::Done(_, replies) = executed else { panic!("the batch has run, and is parked") };
    assert!(matches!(replies.result(0), OpResult::NotLeader));
}

#[test]
fn leadership_is_not_transferred_to_unreachable_nodes() {
    let mut cluster = Cluster::formed();
    let now = cluster.now();
    let one = cluster.buckets.get_mut(&NodeId(1)).unwrap();
    one.node_down(NodeId(2), None, now, &mut Outbox::default());
    one.node_down(NodeId(3), None, now, &mut Outbox::default());
    assert_eq!(one.hand_over(), 0);
    cluster.run_until_idle();
    assert_eq!(cluster.led(), [2, 2, 2]);
}

#[test]
fn dead_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::formed();
    cluster.kill(NodeId(1), true);
    cluster.run(2 * CAMPAIGN_SLOT_MS);
    assert_eq!(cluster.led(), [0, 3, 3], "evenly, without an election timeout");

    let mut cluster = Cluster::formed();
    cluster.kill(NodeId(1), false);
    cluster.run(2 * CAMPAIGN_SLOT_MS);
    assert_eq!(cluster.led(), [0, 2, 2], "silence does not prove a failure");
    cluster.run(2_000);
    assert_eq!(cluster.led().iter().sum::<usize>(), 6);
}

#[test]
fn leadership_returns_to_the_preferred_node() {
    let mut cluster = Cluster::formed();
    let paused = cluster.kill(NodeId(3), false);
    cluster.run(3_000);
    assert_eq!(cluster.led().iter().sum::<usize>(), 6);
    cluster.resume(NodeId(3), paused);
    cluster.run(500);
    assert_eq!(cluster.led()[2], 0);
    cluster.run(FAILBACK_AFTER_MS - 1_000);
    assert_eq!(cluster.led()[2], 0, "not until it has been connected for a while");
    cluster.run(2_500);
    assert_eq!(cluster.led(), [2, 2, 2]);
}

#[test]
fn leadership_does_not_return_to_a_replica_that_must_apply_slow_entries() {
    for (took_ms, returned) in [(10, 2), (500, 0)] {
        let mut cluster = Cluster::formed();
        let paused = cluster.kill(NodeId(3), false);
        cluster.run(3_000);
        cluster.resume(NodeId(3), paused);
        for _ in 0..2 * FAILBACK_AFTER_MS / 100 {
            // Each tick of the balancer finds an entry in flight.
            cluster.run(75);
            for (_, bucket) in cluster.buckets.range_mut(..NodeId(3)) {
                for id in [4, 5].map(PartitionId) {
                    let pipeline = bucket.partition_mut(id).unwrap().pipeline_mut().unwrap();
                    pipeline.group_mut().expect_apply_time(took_ms);
                    pipeline.group_mut().propose_empty();
                    bucket.partitions.mark_dirty(id);
                }
            }
            cluster.run(25);
        }
        assert_eq!(cluster.led()[2], returned, "{took_ms} ms");
        cluster.run(2_500);
        assert_eq!(cluster.led()[2], 2);
    }
}

#[test]
fn optional_transfer_is_cancelled_if_the_open_entry_is_slow() {
    for (took_ms, led) in [(10, [1, 2, 3]), (500, [2, 2, 2])] {
        let (mut cluster, id) = (Cluster::formed(), PartitionId(0));
        let (now, bucket) = (cluster.now(), cluster.buckets.get_mut(&NodeId(1)).unwrap());
        let code =
            spec::find(ArgvBuf::from_iter(["INCR", "n"]).argv()).unwrap().data().unwrap().code;
        let head = OpHead { hash: KeyHasher::new(7).hash(b"n"), ..OpHead::without_keys(code, id) };
        let mut batch = Batch::new();
        batch.push(head, [b"n".as_slice()]);
        let executed = bucket.execute(batch, Replies::default(), now, &mut Outbox::default());
        assert!(matches!(executed, Executed::Parked(_)));

        let pipeline = bucket.partition_mut(id).unwrap().pipeline_mut().unwrap();
        assert!(pipeline.has_open_entry());
        assert!(pipeline.transfer_unless_slow(ReplicaId::new(NodeId(3), 1)));
        pipeline.group_mut().expect_apply_time(took_ms);
        cluster.run(500);
        assert_eq!(cluster.led(), led, "{took_ms} ms");
    }
}

#[test]
fn operator_preference_persists() {
    let mut cluster = Cluster::formed();
    let (id, chosen) = (PartitionId(0), NodeId(3));
    let begun: Vec<bool> =
        cluster.buckets.values_mut().map(|bucket| bucket.prefer(id, chosen)).collect();
    assert_eq!(begun, [true, false, false], "the leader transfers leadership");
    cluster.run_until_idle();
    assert_eq!(cluster.led(), [1, 2, 3]);
    cluster.run(FAILBACK_AFTER_MS + 2_000);
    assert_eq!(cluster.led(), [1, 2, 3]);
    assert!(!cluster.buckets.get_mut(&NodeId(1)).unwrap().prefer(PartitionId(99), chosen));
}

#[test]
fn conflicting_preferences_do_not_cause_leader_flapping() {
    let mut cluster = Cluster::formed();
    cluster.run(FAILBACK_AFTER_MS + 1_000);
    // The other nodes still follow the placement.
    assert!(cluster.buckets.get_mut(&NodeId(1)).unwrap().prefer(PartitionId(0), NodeId(2)));
    let (mut before, mut changes) = (cluster.led(), 0);
    for _ in 0..1_000 {
        cluster.run(10);
        let led = cluster.led();
        changes += usize::from(std::mem::replace(&mut before, led) != led);
    }
    // Leadership may go back once and then return.
    assert!(changes <= 4, "{changes} changes");
    assert_eq!(cluster.led(), [1, 3, 2]);
}

#[test]
fn leadership_is_not_transferred_to_a_replica_that_lost_its_disk() {
    let mut cluster = Cluster::formed();
    let second = |id| AnnouncedReplica { partition: PartitionId(id), since: 0, generation: 2 };
    let generations: Vec<_> = (0..PARTITIONS).map(second).collect();
    let one = cluster.buckets.get_mut(&NodeId(1)).unwrap();
    one.record_replicas(NodeId(2), &generations);
    // The node's old replicas were active a moment ago, and its new ones are not voters yet.
    assert!(!one.prefer(PartitionId(0), NodeId(2)));
    assert_eq!(one.hand_over(), 2);
    cluster.run_until_idle();
    assert_eq!(cluster.led(), [0, 2, 4]);
}

#[test]
fn unresponsive_leader_is_replaced_when_follower_leases_expire() {
    let (one, two, three) = (NodeId(1), NodeId(2), NodeId(3));
    let mut cluster = Cluster::formed();
    // A false suspicion has no effect while the leader's heartbeats still arrive.
    cluster.suspect(two, one);
    cluster.suspect(three, one);
    cluster.run(1_000);
    assert_eq!(cluster.led(), [2, 2, 2]);
    for node in [two, three] {
        cluster.trust(node, one);
    }

    let hangs = cluster.buckets.remove(&one);
    cluster.run(500);
    cluster.suspect(two, one);
    cluster.suspect(three, one);
    cluster.run(2 * CAMPAIGN_SLOT_MS + 50);
    assert_eq!(cluster.led(), [0, 3, 3], "in turns, not at random");
    // The old leader can no longer commit any proposal.
    cluster.resume(one, hangs);
    cluster.run(500);
    assert_eq!(cluster.led(), [0, 3, 3]);
}

#[test]
fn leader_steps_down_when_it_receives_no_messages() {
    let mut cluster = Cluster::formed();
    let one = NodeId(1);
    cluster.unresponsive = Some(one);
    cluster.run(500);
    assert_eq!(cluster.led()[0], 2, "the leader is reachable");
    for other in [NodeId(2), NodeId(3)] {
        cluster.suspect(other, one);
        cluster.suspect(one, other);
    }
    cluster.run(2 * CAMPAIGN_SLOT_MS);
    let led = cluster.led();
    assert_eq!((led[0], led[1] + led[2]), (0, 6), "its followers hold no lease for it");
}

#[test]
fn node_with_a_slow_disk_does_not_regain_leadership() {
    let mut cluster = Cluster::formed();
    cluster.run(FAILBACK_AFTER_MS);
    cluster.hang_disk();
    let terms = cluster.terms();
    cluster.sync_ms.insert(NodeId(3), 400);
    cluster.run(3 * BACKOFF_MS_MIN);
    assert_eq!(cluster.terms(), terms);

    // Healthy periods that are shorter than the backoff do not add up.
    for sync_ms in [0, 400].repeat(4) {
        cluster.sync_ms.insert(NodeId(3), sync_ms);
        cluster.run(BACKOFF_MS_MIN / 2);
    }
    assert_eq!(cluster.terms(), terms);
    cluster.repair_disks();
}

/// A transfer blocks writes for an election timeout if its target does not take over.
#[test]
fn no_transfer_begins_while_the_preferred_disk_hangs() {
    let mut cluster = Cluster::formed();
    cluster.hang_disk();
    for _ in 0..200 {
        cluster.run(100);
        let mut partitions = cluster.buckets.values().flat_map(Bucket::partitions);
        assert!(!partitions.any(|one| one.pipeline().unwrap().group().is_transferring()));
    }
}

#[test]
fn backoff_doubles_with_each_failure_and_resets_after_stable_leadership() {
    let mut cluster = Cluster::formed();
    cluster.run(FAILBACK_AFTER_MS);
    for (stable_ms, factor) in [(0, 1), (0, 2), (0, 4), (STABLE_MS, 1)] {
        cluster.run(stable_ms);
        cluster.hang_disk();
        let (waited, backoff) = (cluster.repair_disks(), factor * BACKOFF_MS_MIN);
        assert!((backoff..backoff + 3_000).contains(&waited), "{waited} ms, not {backoff} ms");
    }
}

#[test]
fn restart_clears_the_backoff() {
    let mut cluster = Cluster::formed();
    cluster.hang_disk();
    for node in [1, 2].map(NodeId) {
        let now = cluster.now();
        let bucket = cluster.buckets.get_mut(&node).unwrap();
        bucket.node_up(NodeId(3), Incarnation(2), now, &mut Outbox::default());
    }
    assert!(cluster.repair_disks() < FAILBACK_AFTER_MS + 1_000);
}

#[test]
fn equally_slow_disks_do_not_prevent_balancing() {
    let mut cluster = Cluster::formed();
    cluster.hang_disk();
    cluster.sync_ms = nodes().map(|node| (node, 250)).collect();
    cluster.run(FAILBACK_AFTER_MS + 2 * BACKOFF_MS_MIN);
    assert_eq!(cluster.led(), [2, 2, 2]);
}

#[test]
fn restarted_follower_does_not_start_its_clock_from_an_earlier_term() {
    let mut cluster = Cluster::formed();
    let (id, restarted, incarnation) = (PartitionId(0), NodeId(3), Incarnation(2));
    let transfer = |cluster: &mut Cluster, to| {
        cluster.buckets.values_mut().for_each(|bucket| _ = bucket.prefer(id, to));
        cluster.run(200);
        assert!(cluster.buckets.get_mut(&to).unwrap().partition_mut(id).unwrap().is_led_here());
    };
    fn local(cluster: &mut Cluster) -> &mut LocalReplica<Redis> {
        let bucket = cluster.buckets.get_mut(&NodeId(3)).unwrap();
        &mut bucket.partition_mut(PartitionId(0)).unwrap().local
    }
    // Node 2 logs the incarnation of node 1 now, so later terms have no timestamped entry.
    transfer(&mut cluster, NodeId(2));
    let replica = local(&mut cluster);
    (replica.clock, replica.incarnation) = (HybridClock::default(), incarnation);

    // The leader logs the restart, but the follower receives that entry only in the next term.
    cluster.unresponsive = Some(restarted);
    let now = cluster.now();
    for (_, bucket) in cluster.buckets.range_mut(..restarted) {
        bucket.node_up(restarted, incarnation, now, &mut Outbox::default());
    }
    cluster.run(3_000);
    transfer(&mut cluster, NodeId(1));
    cluster.unresponsive = None;
    cluster.run(500);
    assert_eq!(local(&mut cluster).replica.txns.incarnation_of(restarted), Some(incarnation));

    transfer(&mut cluster, restarted);
    let now = cluster.now();
    assert_eq!(local(&mut cluster).timestamp(now), now.wall);
}

#[test]
fn only_a_lasting_difference_in_reach_moves_the_leaders() {
    let mut cluster = Cluster::formed();
    let report = |cluster: &mut Cluster, reached: &[u16]| {
        let leaders = &mut cluster.buckets.get_mut(&NodeId(1)).unwrap().leaders;
        leaders.record_reach(NodeId(3), reached.iter().copied().map(NodeId).collect());
    };
    report(&mut cluster, &[1, 2, 3, 4]);
    cluster.run(OUTREACHED_MS - 200);
    // Node 3 reaches more nodes, but not all of node 1's.
    report(&mut cluster, &[1, 3, 4, 5]);
    cluster.run(2 * OUTREACHED_MS);
    assert_eq!(cluster.led(), [2, 2, 2]);
    report(&mut cluster, &[1, 2, 3, 4]);
    cluster.run(OUTREACHED_MS + 200);
    assert_eq!(cluster.led(), [0, 2, 4]);
}

#[test]
fn transfers_to_a_better_connected_node_back_off() {
    let mut reaches = Reaches::default();
    let attempts = (0..200).filter(|second| reaches.attempt(PartitionId(0), second * 1_000));
    assert_eq!(Vec::from_iter(attempts), [0, 2, 6, 14, 30, 62, 122, 182]);
}
