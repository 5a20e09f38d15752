//! Tests for creating, sending and installing the snapshots of a replicated partition.

use super::{FromSnapshotStore, PIECES_MAX, ReceivedSnapshot, ToSnapshotStore};
use crate::Partition;
use crate::bucket::{Bucket, Executed, Outbox};
use crate::replica::Replica;
use crate::snapshot::Restorer;
use bytes::Bytes;
use quorate_base::ids::{
    AnnouncedReplica, Incarnation, Millis, NodeId, Now, PartitionId, TableIndex,
};
use quorate_batch::{Batch, OpCode, OpHead, Replies};
use quorate_cluster::placement::Placement;
use quorate_cluster::topology::Topology;
use quorate_commands::Redis;
use quorate_consensus::{
    Group, GroupConfig, Members, OutgoingSnapshot, Recovered, ReplicaId, SnapshotMeta,
};
use quorate_store::tables::KeyHasher;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const SECOND_GENERATION: AnnouncedReplica =
    AnnouncedReplica { partition: PARTITION, since: 0, generation: 2 };

const SET: OpCode = OpCode(16);
const PARTITION: PartitionId = PartitionId(0);

/// A node with one partition and a disk that completes writes instantly.
struct Node {
    bucket: Bucket<Redis>,
    out: Outbox,
    orders: VecDeque<ToSnapshotStore>,
    covered: Vec<u64>,
    /// The entries on the node's disk. Entries that a snapshot covers are treated as deleted.
    logged: BTreeMap<u64, Bytes>,
    installed: usize,
}

struct Nodes {
    nodes: Vec<Node>,
    hasher: KeyHasher,
    mono: u64,
    /// The indexes of the nodes whose incoming and outgoing messages are dropped.
    cut_off: Vec<usize>,
}

impl Nodes {
    fn new(count: u16) -> Nodes {
        let hasher = KeyHasher::new(7);
        let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let voters: Vec<ReplicaId> = ids.iter().map(|id| ReplicaId::new(*id, 1)).collect();
        let node = |id: &NodeId| {
            let mut setup = GroupConfig::new(ReplicaId::new(*id, 1), voters.clone(), 7);
            setup.retain_bytes = 0;
            let group = Group::new(&setup, Recovered::default(), 0).expect("a new group");
            let incarnation = Incarnation(1);
            let replica = Replica::new(PARTITION, hasher);
            let mut bucket = Bucket::new(
                *id,
                incarnation,
                Arc::new(Topology::new(Arc::new(Placement::new(vec![ids.clone()])))),
                &[],
                hasher,
                0,
                1000,
            );
            bucket.place(Partition::replicated(PARTITION, *id, incarnation, replica, group));
            let (out, orders) = (Outbox::default(), VecDeque::new());
            Node { bucket, out, orders, covered: Vec::new(), logged: BTreeMap::new(), installed: 0 }
        };
        let mut nodes =
            Nodes { nodes: ids.iter().map(node).collect(), hasher, mono: 0, cut_off: Vec::new() };
        let now = nodes.now();
        nodes.nodes[0].bucket.form(now);
        nodes.run_until_idle();
        assert!(nodes.partition(0).is_led_here());
        nodes
    }

    fn now(&self) -> Now {
        Now { wall: Millis(self.mono), mono: self.mono }
    }

    fn partition(&self, node: usize) -> &Partition<Redis> {
        self.nodes[node].bucket.partition(PARTITION).expect("it is placed there")
    }

    fn members(&self, node: usize) -> Members {
        let pipeline = self.partition(node).pipeline().expect("it is replicated");
        pipeline.group().members().clone()
    }

    /// Drives all replicas until none has pending work.
    fn run_until_idle(&mut self) {
        let now = self.now();
        loop {
            let mut messages = Vec::new();
            let mut persisted = false;
            for (at, node) in self.nodes.iter_mut().enumerate() {
                node.bucket.flush(now, &mut node.out);
                assert_eq!(node.out.fatal, None);
                node.orders.extend(node.out.snapshot_requests.drain(..).map(|(_, order)| order));
                node.covered.extend(node.out.covered.drain(..).map(|(_, index)| index));
                for (id, persist) in std::mem::take(&mut node.out.persists) {
                    node.installed += usize::from(persist.snapshot.is_some());
                    for entry in &persist.entries {
                        let payload = [&entry.head[..], &entry.data].concat();
                        node.logged.insert(entry.index, payload.into());
                    }
                    node.bucket.persisted(id, persist.number);
                    persisted = true;
                }
                for (id, fetch) in std::mem::take(&mut node.out.fetches) {
                    let is_there = node.covered.last() < Some(&fetch.low);
                    let read = node.logged.range(fetch.low..fetch.high).filter(|_| is_there);
                    let read: Vec<_> = read.map(|(index, entry)| (*index, entry.clone())).collect();
                    node.bucket.fetched(id, fetch, &read, &mut node.out);
                    persisted = true;
                }
                let sent = node.out.raft.drain(..);
                messages.extend(
                    sent.map(|(id, one)| (at, usize::from(one.to.node().0) - 1, id, one.bytes)),
                );
            }
            messages.retain(|(from, to, ..)| {
                ![from, to].iter().any(|node| self.cut_off.contains(node))
            });
            if messages.is_empty() && !persisted {
                return;
            }
            for (_, to, id, bytes) in messages {
                self.nodes[to].bucket.raft(id, &bytes, now).expect("a message of a replica");
            }
        }
    }

    /// Advances time by `ms`, one raft tick at a time.
    fn pass(&mut self, ms: u64) {
        let until = self.mono + ms;
        while self.mono < until {
            self.mono += 25;
            let now = self.now();
            self.nodes.iter_mut().for_each(|node| node.bucket.tick_raft(now));
            self.run_until_idle();
        }
    }

    fn set(&mut self, number: usize, value: &str) {
        self.set_with_options(number, &[value]);
    }

    fn set_with_options(&mut self, number: usize, arguments: &[&str]) {
        let key = format!("key:{number}");
        let mut batch = Batch::new();
        let head = OpHead {
            code: SET,
            partition: PARTITION,
            table: TableIndex::default(),
            resp3: false,
            hash: self.hasher.hash(key.as_bytes()),
        };
        batch.push(head, [key.as_str()].iter().chain(arguments).map(|one| one.as_bytes()));
        let now = self.now();
        let node = &mut self.nodes[0];
        let executed = node.bucket.execute(batch, Replies::default(), now, &mut node.out);
        assert!(matches!(executed, Executed::Parked(_)), "a write waits for its entry");
        self.run_until_idle();
        let completed = std::mem::take(&mut self.nodes[0].out.completed);
        assert_eq!(completed.len(), 1);
        assert_eq!(completed[0].2.get(0), b"+OK\r\n");
    }

    fn deliver_event(&mut self, node: usize, event: FromSnapshotStore<Redis>) {
        let now = self.now();
        let Node { bucket, out, .. } = &mut self.nodes[node];
        bucket.on_snapshot_event(PARTITION, event, now, out);
        self.run_until_idle();
    }

    /// Acts as the snapshot store of a node whose snapshot is due, until the snapshot is durable.
    /// Calls `between` after every chunk. Returns the snapshot's metadata and bytes.
    fn take_snapshot(
        &mut self,
        node: usize,
        mut between: impl FnMut(&mut Nodes),
    ) -> (SnapshotMeta, Vec<u8>) {
        let due = self.nodes[node].orders.pop_front();
        assert!(matches!(due, Some(ToSnapshotStore::Due)), "{due:?}");
        self.nodes[node].orders.retain(|order| !matches!(order, ToSnapshotStore::Awaited(_)));
        self.deliver_event(node, FromSnapshotStore::Begin);
        let Some(ToSnapshotStore::Begin { meta, index, .. }) = self.nodes[node].orders.pop_front()
        else {
            panic!("nothing begins");
        };
        let meta = SnapshotMeta::from_bytes(&meta).expect("snapshot metadata");
        assert_eq!(meta.index, index);
        let mut bytes = Vec::new();
        loop {
            let waiting = self.nodes[node].orders.len();
            assert!(waiting <= PIECES_MAX + 1, "{waiting} pieces wait");
            match self.nodes[node].orders.pop_front() {
                Some(ToSnapshotStore::Piece { bytes: piece, .. }) => {
                    assert!(piece.len() < 1 << 20, "a piece of {} bytes", piece.len());
                    bytes.extend(piece);
                    self.deliver_event(node, FromSnapshotStore::Written);
                }
                Some(ToSnapshotStore::End) => break,
                other => panic!("{other:?}"),
            }
            between(self);
        }
        self.deliver_event(node, FromSnapshotStore::Durable { bytes: bytes.len() as u64 });
        assert_eq!(self.nodes[node].covered.last(), Some(&index));
        (meta, bytes)
    }

    fn restore(&self, bytes: &[u8]) -> Replica<Redis> {
        let mut restorer = Restorer::new(PARTITION, self.hasher, bytes.len() as u64);
        restorer.push(bytes).expect("a whole snapshot");
        restorer.finish().expect("a whole snapshot")
    }

    /// Advances time until the leader requests a snapshot transfer, and returns that request.
    fn outgoing(&mut self) -> OutgoingSnapshot {
        for _ in 0..100 {
            if let Some(ToSnapshotStore::Send(outgoing, _)) = self.nodes[0].orders.pop_front() {
                return outgoing;
            }
            self.pass(25);
        }
        panic!("nothing is sent");
    }
}

/// The store's acknowledgements wait behind slow writes. Three chunks for each would take too long.
#[test]
fn overdue_snapshot_keeps_pace_with_slow_writes() {
    thread_local!(static NOW_NS: Cell<u64> = const { Cell::new(0) });
    let mut nodes = Nodes::new(1);
    let value = "x".repeat(100_000);
    (0..200).for_each(|number| nodes.set(number, &value));
    // From now on, each timed write takes a second. A `SET` without options would not be timed.
    nodes.nodes[0].bucket.maintenance.stopwatch =
        Some(|| NOW_NS.replace(NOW_NS.get() + 1_000_000_000));
    let now = nodes.now();
    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.tick(now, out);
    (0..5).for_each(|_| nodes.set_with_options(0, &["slow", "XX"]));
    nodes.deliver_event(0, FromSnapshotStore::Begin);
    nodes.set_with_options(0, &["slow", "XX"]);
    nodes.deliver_event(0, FromSnapshotStore::Written);
    assert!(matches!(nodes.nodes[0].orders.back(), Some(ToSnapshotStore::End)));
}

#[test]
fn membership_change_does_not_trigger_a_snapshot() {
    let mut nodes = Nodes::new(3);
    nodes.set(1, "one");
    // Node 2's new replica is not running yet.
    nodes.cut_off = vec![1];
    nodes.nodes[0].bucket.record_replicas(NodeId(2), &[SECOND_GENERATION]);
    let before = nodes.members(2);
    for _ in 0..5 {
        let now = nodes.now();
        for node in [0, 2] {
            let Node { bucket, out, .. } = &mut nodes.nodes[node];
            bucket.tick(now, out);
        }
        nodes.pass(100);
    }
    assert_ne!(nodes.members(2), before, "the new replica learns");
    for node in [0, 2] {
        let orders = &nodes.nodes[node].orders;
        assert!(orders.is_empty(), "node {}: {orders:?}", node + 1);
    }
}

#[test]
fn snapshot_with_outdated_membership_is_not_offered() {
    let mut nodes = Nodes::new(5);
    nodes.set(0, "before");
    nodes.cut_off = vec![4];
    for number in 0..500 {
        nodes.set(number, "while it was away");
    }
    let now = nodes.now();
    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.snapshot(PARTITION, out);
    nodes.run_until_idle();
    let (before, _) = nodes.take_snapshot(0, |nodes| {
        // Node 3's new replica is not running yet.
        nodes.cut_off = vec![2, 4];
        let Node { bucket, out, .. } = &mut nodes.nodes[0];
        bucket.record_replicas(NodeId(3), &[SECOND_GENERATION]);
        bucket.tick(now, out);
        nodes.run_until_idle();
    });
    assert_ne!(before.members, nodes.members(0));
    // A restart loads the same snapshot, and replays the membership change before it offers it.
    let partition = nodes.nodes[0].bucket.partition_mut(PARTITION).expect("it is placed there");
    partition.recovered_from(before, 1);

    // A follower that needs a snapshot receives a new one.
    nodes.cut_off = vec![2];
    nodes.pass(300);
    let (after, _) = nodes.take_snapshot(0, |_| ());
    assert_eq!(after.members, nodes.members(0));
    let outgoing = nodes.outgoing();
    assert_eq!((outgoing.to, outgoing.index), (ReplicaId::new(NodeId(5), 1), after.index));
}

#[test]
fn snapshot_is_point_in_time_and_compacts_the_log() {
    let mut nodes = Nodes::new(1);
    for number in 0..6_000 {
        nodes.set(number, &"x".repeat(300));
    }
    let logged = nodes.partition(0).log_since_snapshot();
    assert!(logged > 6_000 * 300, "{logged}");
    nodes.nodes[0].bucket.maintenance.snapshot_after = logged + 1;
    let now = nodes.now();
    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.tick(now, out);
    nodes.run_until_idle();
    assert!(nodes.nodes[0].orders.is_empty(), "it is not due yet");

    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.maintenance.snapshot_after = logged;
    bucket.tick(now, out);
    bucket.tick(now, out);
    nodes.run_until_idle();
    let before = nodes.partition(0).replica().digest();
    let mut next = 0;
    let (meta, bytes) = nodes.take_snapshot(0, |nodes| {
        // Modify keys while the snapshot is being copied.
        for _ in 0..200 {
            nodes.set(next * 7, "changed");
            next += 1;
        }
    });
    assert!(next > 600, "the snapshot took some pieces");
    let restored = nodes.restore(&bytes);
    assert_eq!(restored.digest(), before, "a snapshot is point-in-time");
    let partition = nodes.partition(0);
    assert_ne!(partition.replica().digest(), before);
    let group = partition.pipeline().expect("it is replicated").group();
    let since = group.applied_index() - meta.index;
    assert_eq!(since, next as u64);
    assert!(group.log_bytes() < since * 200, "{} bytes stay in memory", group.log_bytes());
    assert!(partition.log_since_snapshot() < since * 200);
    assert!(nodes.nodes[0].orders.is_empty(), "and no other one is due");
}

#[test]
fn a_snapshot_is_not_due_before_the_log_is_as_long_as_the_last_one() {
    let mut nodes = Nodes::new(1);
    let set =
        |nodes: &mut Nodes, keys| (0..keys).for_each(|key| nodes.set(key, &"x".repeat(3_000)));
    set(&mut nodes, 100);
    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.snapshot(PARTITION, out);
    nodes.run_until_idle();
    nodes.take_snapshot(0, |_| ());
    set(&mut nodes, 90);
    let is_due = |one: &Partition<Redis>, mono| one.snapshots.is_due(&one.local, 1, mono, false);
    assert!(!is_due(nodes.partition(0), nodes.mono));
    set(&mut nodes, 20);
    assert!(is_due(nodes.partition(0), nodes.mono));
}

#[test]
fn lagging_follower_catches_up_from_a_snapshot() {
    let mut nodes = Nodes::new(3);
    nodes.set(0, "before");
    nodes.cut_off = vec![2];
    for number in 0..500 {
        nodes.set(number, "while it was away");
    }
    // No snapshot is offered yet. The leader notices that it needs one when it tries to send the
    // first entries.
    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.snapshot(PARTITION, out);
    nodes.run_until_idle();
    let (meta, bytes) = nodes.take_snapshot(0, |_| ());
    for number in 0..10 {
        nodes.set(number, "after the snapshot");
    }
    nodes.cut_off = Vec::new();
    let outgoing = nodes.outgoing();
    assert_eq!((outgoing.to, outgoing.index), (ReplicaId::new(NodeId(3), 1), meta.index));

    // The first transfer fails and is retried.
    nodes.deliver_event(0, FromSnapshotStore::Sent { to: outgoing.to, arrived: false });
    let outgoing = nodes.outgoing();
    let arrived = |nodes: &Nodes| {
        let (message, replica) = (outgoing.message.clone(), nodes.restore(&bytes));
        let arrived =
            ReceivedSnapshot { meta: meta.clone(), replica, message, bytes: bytes.len() as u64 };
        FromSnapshotStore::ReceivedSnapshot(Box::new(arrived))
    };
    let Node { bucket, out, .. } = &mut nodes.nodes[2];
    bucket.snapshot(PARTITION, out);
    let event = arrived(&nodes);
    nodes.deliver_event(2, event);
    nodes.deliver_event(0, FromSnapshotStore::Sent { to: outgoing.to, arrived: true });
    nodes.pass(500);
    assert_eq!(nodes.nodes[2].installed, 1);
    // The leader's snapshot has fulfilled the follower's earlier request for one of its own.
    nodes.deliver_event(2, FromSnapshotStore::Begin);
    assert!(matches!(nodes.nodes[2].orders.back(), Some(ToSnapshotStore::Abandon)));
    let digests = [0, 1, 2].map(|node| nodes.partition(node).replica().digest());
    assert_eq!(digests, [digests[0]; 3], "the rest came by log");

    // A duplicate snapshot has no effect.
    nodes.set(1, "later");
    let event = arrived(&nodes);
    nodes.deliver_event(2, event);
    nodes.pass(500);
    assert_eq!(nodes.nodes[2].installed, 1);
    let digests = [0, 1, 2].map(|node| nodes.partition(node).replica().digest());
    assert_eq!(digests, [digests[0]; 3]);
}

#[test]
fn a_snapshot_that_cannot_be_written_is_tried_again_later() {
    let mut nodes = Nodes::new(1);
    for number in 0..5_000 {
        nodes.set(number, &"x".repeat(300));
    }
    let tick = |nodes: &mut Nodes| {
        let now = nodes.now();
        let Node { bucket, out, .. } = &mut nodes.nodes[0];
        bucket.tick(now, out);
        nodes.run_until_idle();
    };
    nodes.nodes[0].bucket.maintenance.snapshot_after = 1;
    tick(&mut nodes);
    assert!(matches!(nodes.nodes[0].orders.pop_front(), Some(ToSnapshotStore::Due)));
    nodes.deliver_event(0, FromSnapshotStore::Begin);
    nodes.deliver_event(0, FromSnapshotStore::Failed);
    nodes.nodes[0].orders.clear();
    tick(&mut nodes);
    assert!(nodes.nodes[0].orders.is_empty(), "not at once");
    nodes.pass(super::RETRY_AFTER_MS);
    tick(&mut nodes);
    let before = nodes.partition(0).replica().digest();
    let (_, bytes) = nodes.take_snapshot(0, |_| ());
    assert_eq!(nodes.restore(&bytes).digest(), before);
}

#[test]
fn mostly_obsolete_log_triggers_a_snapshot() {
    let mut nodes = Nodes::new(1);
    nodes.nodes[0].bucket.maintenance.snapshot_after = u64::MAX;
    let due = |nodes: &mut Nodes| {
        let now = nodes.now();
        let Node { bucket, out, .. } = &mut nodes.nodes[0];
        bucket.tick(now, out);
        nodes.run_until_idle();
        matches!(nodes.nodes[0].orders.front(), Some(ToSnapshotStore::Due))
    };
    let fill = |nodes: &mut Nodes| {
        (0..4_000).for_each(|number| nodes.set(number, &"x".repeat(300)));
    };
    // The whole log is live data.
    fill(&mut nodes);
    nodes.pass(60_000);
    assert!(!due(&mut nodes));
    // After repeated overwrites, most of the log is obsolete.
    (0..4).for_each(|_| fill(&mut nodes));
    assert!(due(&mut nodes));
    nodes.take_snapshot(0, |_| {});
    assert!(nodes.partition(0).log_since_snapshot() < 1_000);

    // The minimum interval between snapshots applies unless memory is scarce.
    (0..5).for_each(|_| fill(&mut nodes));
    assert!(!due(&mut nodes));
    nodes.nodes[0].bucket.leave_room(0);
    assert!(due(&mut nodes));
    nodes.take_snapshot(0, |_| {});
    nodes.nodes[0].bucket.leave_room(usize::MAX);
    (0..5).for_each(|_| fill(&mut nodes));
    assert!(!due(&mut nodes));
    nodes.pass(15_000);
    assert!(due(&mut nodes));
}

#[test]
fn snapshot_starts_again_if_its_old_values_exhaust_the_memory() {
    use quorate_base::meter::{RequestLimits, set_limits};
    let mut nodes = Nodes::new(1);
    let write_all = |nodes: &mut Nodes, byte: &str| {
        (0..100).for_each(|number| nodes.set(number, &byte.repeat(20_000)))
    };
    write_all(&mut nodes, "a");
    nodes.deliver_event(0, FromSnapshotStore::Begin);
    set_limits(RequestLimits { critical: isize::MAX, ..RequestLimits::NONE });
    write_all(&mut nodes, "b");
    set_limits(RequestLimits::NONE);
    assert_eq!(
        nodes.partition(0).replica().tables().keyspace.copy_backlog(super::CopyPurpose::Snapshot),
        0
    );
    nodes.nodes[0].orders.clear();
    nodes.deliver_event(0, FromSnapshotStore::Written);
    assert!(matches!(nodes.nodes[0].orders.pop_front(), Some(ToSnapshotStore::Abandon)));

    let Node { bucket, out, .. } = &mut nodes.nodes[0];
    bucket.snapshot(PARTITION, out);
    nodes.run_until_idle();
    let (_, bytes) = nodes.take_snapshot(0, |_| ());
    assert_eq!(nodes.restore(&bytes).digest(), nodes.partition(0).replica().digest());
}
