//! Hand-written tests of an eventually consistent table, with replication messages that are lost or
//! arrive minutes late.
//!
//! The whole-cluster simulator cannot delay a message for that long, because its links time out.
//! [`EventualWorld::release`] delivers the delayed requests, and repeats the delivered ones.

use quorate_base::class::Conflict;
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, PartitionId, TABLES, TableIndex};
use quorate_base::schema::VirtualPartition;
use quorate_batch::{Batch, OpCode, OpHead, Replies};
use quorate_cluster::topology::Topology;
use quorate_commands::Redis;
use quorate_commands::eventual::messages::{self, RemoteRecord};
use quorate_partition::bucket::replication::anti_entropy::{RepairId, RepairRequest};
use quorate_partition::bucket::{Bucket, Executed, Outbox};
use quorate_store::eventual::context::Dot;
use quorate_store::eventual::progress::ReplicationReply;
use quorate_store::tables::{KeyHasher, KeyRef, Tables};
use std::collections::{BTreeSet, VecDeque};

const REPLICAS: usize = 3;
/// The virtual partition id that clients use, which any replica can serve.
const SHARED: PartitionId = PartitionId(REPLICAS as u32);

const GET: OpCode = OpCode(450);
const SET: OpCode = OpCode(16);
const DELETE: OpCode = OpCode(40);

const KEY: &str = "key";

struct SimReplica {
    bucket: Bucket<Redis>,
    incarnation: u64,
}

impl SimReplica {
    fn new(id: usize, incarnation: u64) -> SimReplica {
        let topology = Topology::of_leaders((1..=REPLICAS as u16).map(NodeId));
        let (node, own) = (NodeId(id as u16 + 1), PartitionId(id as u32));
        let mut bucket =
            Bucket::new(node, Incarnation(incarnation), topology, &[], hasher(), 0, 1_000);
        let all: Vec<PartitionId> = (0..REPLICAS as u32).map(PartitionId).collect();
        let mut conflicts = [None; TABLES];
        conflicts[0] = Some(Conflict::Siblings);
        let shared = VirtualPartition { id: PartitionId(REPLICAS as u32), copies: all, conflicts };
        bucket.eventual.set_partitions(vec![shared]);
        bucket.place(quorate_partition::Partition::new(
            own,
            node,
            Incarnation(incarnation),
            hasher(),
        ));
        SimReplica { bucket, incarnation }
    }

    fn tables(&self) -> &Tables {
        self.bucket.partitions().next().expect("a copy").replica().tables()
    }

    fn record(&self) -> Vec<u8> {
        self.tables().keyspace.content(key_ref()).to_vec()
    }
}

/// The step of the protocol that waits for the reply to a request.
#[derive(Clone, Copy)]
enum Waiter {
    Message(u64),
    Leaves(RepairId),
    Keys(RepairId, u64),
}

/// A request from replica `from` to replica `to`.
#[derive(Clone)]
struct Packet {
    from: usize,
    /// The requester's incarnation. A reply to an earlier incarnation is dropped.
    incarnation: u64,
    to: usize,
    waiter: Waiter,
    batch: Batch,
}

struct EventualWorld {
    now: u64,
    replicas: Vec<SimReplica>,
    wire: VecDeque<Packet>,
    /// The requests that [`EventualWorld::release`] delivers.
    late: Vec<Packet>,
    /// Links that lose all packets.
    cut: BTreeSet<(usize, usize)>,
    /// Links that hold all new requests until [`EventualWorld::release`].
    stalled: BTreeSet<(usize, usize)>,
}

fn hasher() -> KeyHasher {
    KeyHasher::new(7)
}

fn key_ref() -> KeyRef<'static> {
    let name = KEY.as_bytes();
    KeyRef { table: TableIndex::default(), hash: hasher().hash(name), name }
}

fn id(at: usize) -> PartitionId {
    PartitionId(at as u32)
}

impl EventualWorld {
    fn new() -> EventualWorld {
        let replicas = (0..REPLICAS).map(|at| SimReplica::new(at, 1)).collect();
        let (wire, late, cut, stalled) = Default::default();
        EventualWorld { now: 1_000_000, replicas, wire, late, cut, stalled }
    }

    fn clock(&self) -> Now {
        Now { wall: Millis(self.now), mono: self.now }
    }

    fn execute(&mut self, at: usize, batch: Batch) -> Replies {
        let now = self.clock();
        let bucket = &mut self.replicas[at].bucket;
        let executed = bucket.execute(batch, Replies::default(), now, &mut Outbox::default());
        let Executed::Done(_, replies) = executed else { panic!("nothing holds a lock") };
        replies
    }

    /// Executes a client command on a replica and returns the reply.
    fn command(&mut self, at: usize, code: OpCode, words: &[&str]) -> String {
        let KeyRef { table, hash, .. } = key_ref();
        let mut batch = Batch::new();
        let head = OpHead { code, partition: SHARED, table, resp3: false, hash };
        batch.push(head, words.iter().map(|word| word.as_bytes()));
        String::from_utf8_lossy(self.execute(at, batch).get(0)).into_owned()
    }

    /// Returns the key's values on one replica.
    fn values(&mut self, at: usize) -> Vec<u32> {
        let reply = self.command(at, GET, &[KEY]);
        let texts = reply.split("\r\n").filter(|line| !line.starts_with(['*', '$']));
        // The first text is the causal context.
        texts.skip(1).filter_map(|text| text.parse().ok()).collect()
    }

    /// Simulates a quorum read on replica `at`: fetches the key's record from the next replica, and
    /// applies the resulting read repair.
    fn quorum_read(&mut self, at: usize) {
        let other = (at + 1) % REPLICAS;
        let replies = self.execute(other, messages::held(id(other), key_ref()));
        let remote =
            messages::string(replies.result(0)).and_then(RemoteRecord::read).expect("a record");
        let address = self.replicas[at].tables().eventual().expect("a copy").address();
        let (held, mut batch) = (self.replicas[at].record(), Batch::new());
        messages::push_read_repairs(&mut batch, (id(at), address), key_ref(), &held, &[remote]);
        self.execute(at, batch);
    }

    fn request(&mut self, from: usize, to: usize, waiter: Waiter, batch: Batch) {
        let incarnation = self.replicas[from].incarnation;
        let packet = Packet { from, incarnation, to, waiter, batch };
        if !self.cut.contains(&(from, to)) {
            self.late.push(packet.clone());
        }
        if !self.stalled.contains(&(from, to)) {
            self.wire.push_back(packet);
        }
    }

    /// Makes a replica collect garbage, send its writes and drive its anti-entropy rounds.
    fn maintain(&mut self, at: usize) {
        let now = self.clock();
        let bucket = &mut self.replicas[at].bucket;
        let mut all = bucket.eventual.collect_garbage(
            &mut bucket.partitions,
            &bucket.liveness,
            bucket.memory.budget(),
            now,
        );
        all.extend(bucket.eventual.replication_messages(&mut bucket.partitions, now));
        for message in all {
            let (mut batch, to) = (Batch::new(), (message.to, message.envelope));
            messages::push_all(
                &mut batch,
                to,
                &message.records,
                &message.collected,
                message.summary.as_deref(),
            );
            self.request(at, message.to.index(), Waiter::Message(message.number), batch);
        }
        let Bucket { eventual, partitions, memory, .. } = &mut self.replicas[at].bucket;
        for (round, request) in eventual.repair_requests(partitions, memory.budget(), now) {
            let to = round.between.1;
            match request {
                RepairRequest::Leaves(digest) => {
                    self.request(
                        at,
                        to.index(),
                        Waiter::Leaves(round),
                        messages::leaves(to, digest),
                    );
                }
                RepairRequest::Keys(nodes) => nodes.into_iter().for_each(|node| {
                    let batch = messages::keys_below(to, node);
                    self.request(at, to.index(), Waiter::Keys(round, node), batch);
                }),
            }
        }
    }

    /// Executes a request unless its link is cut, and returns the result to the requester.
    fn deliver(&mut self, packet: Packet) {
        let Packet { from, incarnation, to, waiter, batch } = packet;
        let (operations, is_cut) = (batch.len(), self.cut.contains(&(from, to)));
        let replies = (!is_cut).then(|| (self.execute(to, batch), operations));
        if self.replicas[from].incarnation == incarnation {
            self.reply((from, to), waiter, replies.as_ref());
        }
    }

    fn reply(
        &mut self,
        (from, to): (usize, usize),
        waiter: Waiter,
        replies: Option<&(Replies, usize)>,
    ) {
        let now = self.clock();
        let bucket = &mut self.replicas[from].bucket;
        let string = replies.and_then(|(replies, _)| messages::string(replies.result(0)));
        match waiter {
            Waiter::Message(number) => {
                let outcome = replies.map(|(replies, count)| messages::outcome(replies, 0..*count));
                bucket.eventual.on_replication_reply(
                    &bucket.partitions,
                    (id(from), id(to)),
                    number,
                    outcome.unwrap_or(ReplicationReply::Failed),
                    now,
                );
            }
            Waiter::Leaves(round) => {
                bucket.eventual.on_leaves(&bucket.partitions, round, string, now)
            }
            Waiter::Keys(round, node) => {
                bucket.eventual.on_keys(&bucket.partitions, round, node, string, now)
            }
        }
    }

    /// Runs all replicas for `steps` steps of `ms` milliseconds.
    fn work(&mut self, steps: usize, ms: u64) {
        for _ in 0..steps {
            self.now += ms;
            (0..REPLICAS).for_each(|at| self.maintain(at));
            while let Some(packet) = self.wire.pop_front() {
                self.deliver(packet);
            }
        }
    }

    /// Runs long enough for every timeout, round and collection to finish.
    fn quiesce(&mut self) {
        self.work(2, 61_000);
        self.work(24, 1_000);
    }

    /// Delivers the requests of stalled links, and duplicates of all other requests so far.
    fn release(&mut self) {
        self.stalled.clear();
        std::mem::take(&mut self.late).into_iter().for_each(|packet| self.deliver(packet));
    }
}

/// The only message with a write arrives after its writer was lost and retired. If the receiver
/// accepted it, the write would replace the old value and then be deleted by the writer's final
/// watermark.
pub(super) fn late_write_arrives_from_lost_replica() -> Result<(), String> {
    let mut world = EventualWorld::new();
    world.command(0, SET, &[KEY, "1"]);
    world.quiesce();
    world.stalled.insert((0, 1));
    world.cut.insert((0, 2));
    world.command(0, SET, &[KEY, "2"]);
    world.work(1, 100);
    world.stalled.clear();
    world.cut.clear();
    world.replicas[0] = SimReplica::new(0, 2);
    world.quiesce();
    world.release();
    world.quiesce();
    match (0..REPLICAS).all(|at| world.values(at) == [1]) {
        true => Ok(()),
        false => Err("a late write from a lost replica removed the replicated value".into()),
    }
}

#[test]
fn a_write_that_arrives_after_its_tombstone_was_collected_stays_deleted() {
    let mut world = EventualWorld::new();
    world.quiesce();
    world.stalled.insert((0, 1));
    world.command(0, SET, &[KEY, "1"]);
    world.work(1, 100);
    assert_eq!(world.command(2, DELETE, &[KEY]), ":1\r\n");
    world.quiesce();
    assert!(world.replicas.iter().all(|replica| replica.record().is_empty()));
    world.release();
    assert!((0..REPLICAS).all(|at| world.values(at).is_empty()));
}

/// The read must come before anti-entropy, which a healed link would start at once.
#[test]
fn quorum_read_sees_a_deletion_whose_tombstone_was_collected() {
    let mut world = EventualWorld::new();
    world.command(2, SET, &[KEY, "1"]);
    world.quiesce();
    world.cut.extend([(0, 2), (2, 0), (1, 2), (2, 1)]);
    world.command(1, DELETE, &[KEY]);
    world.quiesce();
    assert_eq!([0, 1].map(|at| world.replicas[at].tables().eventual_len()), [0, 0]);
    assert_eq!(world.values(2), [1]);
    world.quorum_read(2);
    assert!(world.values(2).is_empty());
}

#[test]
fn replication_messages_do_not_grow_with_past_crashes() {
    let mut world = EventualWorld::new();
    world.quiesce();
    let mut largest_message_after = |incarnations: std::ops::Range<u64>| {
        for incarnation in incarnations {
            world.replicas[1] = SimReplica::new(1, incarnation);
            world.quiesce();
        }
        world.late.clear();
        world.command(0, SET, &[KEY, "1"]);
        world.command(0, DELETE, &[KEY]);
        world.quiesce();
        let messages = world.late.iter().filter(|one| matches!(one.waiter, Waiter::Message(_)));
        messages.map(|one| one.batch.bytes()).max().unwrap()
    };
    let (young, old) = (largest_message_after(2..3), largest_message_after(3..50));
    assert!(old < 2 * young, "{young} bytes have become {old}");
    let progress = &world.replicas[0].tables().eventual().unwrap().progress;
    let watermark = progress.watermark();
    let is_final = |writer: &_| watermark.contains(Dot::last_possible(*writer));
    assert_eq!(watermark.writers().filter(is_final).count(), 48, "all but the last are drained");
}

#[test]
fn idle_replicas_send_no_replication_messages() {
    let mut world = EventualWorld::new();
    world.command(0, SET, &[KEY, "1"]);
    world.command(0, DELETE, &[KEY]);
    world.replicas[1] = SimReplica::new(1, 2);
    world.quiesce();
    world.late.clear();
    world.work(4, 1_000);
    assert!(!world.late.iter().any(|packet| matches!(packet.waiter, Waiter::Message(_))));
}
