//! A seeded simulation of an eventual table. Clients write to all replicas, tables are flushed,
//! links break, replicas lose their memory, and clocks are hours apart.
//!
//! Every request and reply can arrive arbitrarily late, twice or never. The checker follows the
//! dots that each replica holds, and knows nothing of watermarks or addresses. It requires:
//!
//! 1. A value that has disappeared from a replica never returns there. A flushed value returns
//!    nowhere.
//! 2. A value disappears only if a client has replaced, deleted or flushed it.
//! 3. After the faults end, all replicas hold the same values and no tombstones, and then log
//!    nothing more.

use quorate_base::class::Conflict;
use quorate_base::ids::{
    Age, Incarnation, Millis, NodeId, Now, PartitionId, TABLES, TableIndex, TxnId,
};
use quorate_base::schema::VirtualPartition;
use quorate_batch::{Batch, OpCode, OpHead, Replies};
use quorate_cluster::topology::Topology;
use quorate_commands::Redis;
use quorate_commands::eventual::messages::{self, RemoteRecord};
use quorate_partition::bucket::anti_entropy::{RepairId, RepairRequest};
use quorate_partition::bucket::{Bucket, Executed, Outbox};
use quorate_store::eventual::context::Dot;
use quorate_store::eventual::progress::ReplicationReply;
use quorate_store::eventual::record::{Record, SiblingRule};
use quorate_store::tables::{KeyHasher, KeyRef, Tables};
use quorate_testkit::rng::SeededRng;
use quorate_txn::protocol::{Decide, Decision, Prepare, Prepared, ToPartition, TxnPart};
use std::collections::BTreeSet;

const REPLICAS: usize = 3;
const KEYS: usize = 4;
const CLIENTS: usize = 3;
/// The virtual partition id that clients use, which any replica can serve.
const SHARED: PartitionId = PartitionId(REPLICAS as u16);

const GET: OpCode = OpCode(450);
const SET: OpCode = OpCode(451);
const DELETE: OpCode = OpCode(452);
const PLAIN_SET: OpCode = OpCode(16);
const PLAIN_DELETE: OpCode = OpCode(40);
const SETEX: OpCode = OpCode(17);
const FLUSHALL: OpCode = OpCode(81);

/// The delivery time of a packet that is held until all other traffic has ended.
const HELD: u64 = u64::MAX;

/// One hour in ms. Clocks are up to two hours ahead.
const HOUR: u64 = 3_600_000;
const BEGINNING: u64 = 1_000_000;

/// The expiry time of writes with a TTL. A clock that is two hours ahead has passed it from the
/// start. The other clocks do not reach it during a schedule.
const EXPIRES_AT: u64 = BEGINNING + HOUR + HOUR * 9 / 10;

/// A set of writes, each identified by its key and its dot.
type Writes = BTreeSet<(usize, Dot)>;

struct SimReplica {
    bucket: Bucket<Redis>,
    incarnation: u64,
    /// The offset of the replica's wall clock from real time, in ms.
    ahead: u64,
    /// The flush that the replica has prepared but not committed. The replica executes nothing
    /// meanwhile.
    prepared: Option<TxnId>,
    /// The writes that the replica held at the last check.
    held: Writes,
    /// The writes that have disappeared from this replica or were replaced on it, and so must never
    /// appear on it again.
    forbidden: Writes,
}

impl SimReplica {
    fn new(id: usize, incarnation: u64, ahead: u64, rule: SiblingRule) -> SimReplica {
        let topology = Topology::of_leaders((1..=REPLICAS as u16).map(NodeId));
        let (node, own) = (NodeId(id as u16 + 1), PartitionId(id as u16));
        let mut bucket =
            Bucket::new(node, Incarnation(incarnation), topology, &[], hasher(), 0, 1_000);
        let all: Vec<PartitionId> = (0..REPLICAS as u16).map(PartitionId).collect();
        let mut conflicts = [None; TABLES];
        conflicts[0] = Some(match rule {
            SiblingRule::All => Conflict::Siblings,
            SiblingRule::Greatest => Conflict::Order,
            SiblingRule::Latest => Conflict::LastWrite,
            SiblingRule::Merged => Conflict::Merge,
        });
        let shared = VirtualPartition { id: PartitionId(REPLICAS as u16), copies: all, conflicts };
        bucket.set_eventual(vec![shared]);
        bucket.place(quorate_partition::Partition::new(
            own,
            node,
            Incarnation(incarnation),
            hasher(),
        ));
        SimReplica {
            bucket,
            incarnation,
            ahead,
            prepared: None,
            held: Writes::new(),
            forbidden: Writes::new(),
        }
    }

    fn tables(&self) -> &Tables {
        self.bucket.partitions().next().expect("a copy").replica().tables()
    }

    fn record(&self, key: usize) -> Vec<u8> {
        self.tables().keyspace.content(key_ref(&name(key))).to_vec()
    }

    fn writes_of(&self, key: usize) -> Writes {
        let record = Record::read_from(&self.record(key)).unwrap_or_default();
        record.siblings().iter().map(|one| (key, one.dot)).collect()
    }
}

/// The step of the protocol that waits for the reply to a request.
#[derive(Clone, Copy)]
enum Waiter {
    None,
    Message(u64),
    Leaves(RepairId),
    Keys(RepairId, u64),
}

#[derive(Clone)]
enum Content {
    Request(Batch),
    /// The replies and the number of operations; `None` reports a broken link.
    Reply(Option<(Replies, usize)>),
}

/// A request from replica `from` to replica `to`, or its reply on the way back.
#[derive(Clone)]
struct Packet {
    from: usize,
    /// The requester's incarnation. A reply to an earlier incarnation is dropped.
    incarnation: u64,
    to: usize,
    waiter: Waiter,
    content: Content,
    due: u64,
}

struct EventualWorld {
    rng: SeededRng,
    now: u64,
    rule: SiblingRule,
    replicas: Vec<SimReplica>,
    wire: Vec<Packet>,
    /// Links that lose all packets.
    cut: BTreeSet<(usize, usize)>,
    /// Links that hold all new requests until [`EventualWorld::release`].
    stalled: BTreeSet<(usize, usize)>,
    /// Whether random faults have stopped: packets are no longer lost, duplicated or delayed,
    /// except on cut or stalled links.
    is_reliable: bool,
    /// The counter that generates unique values and transaction ids.
    sequence: u32,
    /// The number of replication messages sent, used to check that idle replicas send none.
    messages: u64,
    /// Whether some writes have an expiry time.
    has_expiries: bool,
    /// Each client's last read: the key, its causal context, and the writes that the context
    /// covers.
    read: [(usize, String, Writes); CLIENTS],
    /// The writes that any replica has held. `removed` has the writes that clients replaced or
    /// deleted, and `flushed` the flushed ones.
    written: Writes,
    removed: Writes,
    flushed: Writes,
    /// The first violation of rule 1 or 2.
    violation: Option<String>,
}

fn name(key: usize) -> String {
    format!("key:{key}")
}

fn hasher() -> KeyHasher {
    KeyHasher::new(7)
}

fn key_ref(name: &str) -> KeyRef<'_> {
    let name = name.as_bytes();
    KeyRef { table: TableIndex::default(), hash: hasher().hash(name), name }
}

fn id(at: usize) -> PartitionId {
    PartitionId(at as u16)
}

impl EventualWorld {
    fn new(seed: u64) -> EventualWorld {
        let (mut rng, rule) = (SeededRng::new(seed), SiblingRule::All);
        let replicas =
            (0..REPLICAS).map(|at| SimReplica::new(at, 1, HOUR * rng.range(0..3), rule)).collect();
        EventualWorld {
            rng,
            now: BEGINNING,
            rule,
            replicas,
            wire: Vec::new(),
            cut: BTreeSet::new(),
            stalled: BTreeSet::new(),
            is_reliable: false,
            sequence: 0,
            messages: 0,
            has_expiries: false,
            read: Default::default(),
            written: Writes::new(),
            removed: Writes::new(),
            flushed: Writes::new(),
            violation: None,
        }
    }

    /// Returns replicas with equal clocks and a reliable network, for a hand-written schedule.
    fn manual(rule: SiblingRule) -> EventualWorld {
        let replicas = (0..REPLICAS).map(|at| SimReplica::new(at, 1, 0, rule)).collect();
        EventualWorld { is_reliable: true, rule, replicas, ..EventualWorld::new(0) }
    }

    fn clock(&self, at: usize) -> Now {
        Now { wall: Millis(self.now + self.replicas[at].ahead), mono: self.now }
    }

    fn execute(&mut self, at: usize, batch: Batch) -> Replies {
        let now = self.clock(at);
        let bucket = &mut self.replicas[at].bucket;
        let executed = bucket.execute(batch, Replies::default(), now, &mut Outbox::default());
        let Executed::Done(_, replies) = executed else { panic!("nothing holds a lock") };
        replies
    }

    /// Executes a client command on a replica and returns the reply.
    fn command(&mut self, at: usize, code: OpCode, words: &[&str]) -> String {
        let KeyRef { table, hash, .. } = key_ref(words[0]);
        let mut batch = Batch::new();
        let head = OpHead { code, partition: SHARED, table, resp3: false, hash };
        batch.push(head, words.iter().map(|word| word.as_bytes()));
        String::from_utf8_lossy(self.execute(at, batch).get(0)).into_owned()
    }

    /// Returns the causal context and the values of a key on one replica.
    fn read_key(&mut self, at: usize, key: usize) -> (String, BTreeSet<u32>) {
        let reply = self.command(at, GET, &[&name(key)]);
        let mut texts =
            reply.split("\r\n").filter(|line| !line.starts_with(['*', '$']) && !line.is_empty());
        let context = texts.next().unwrap_or_default();
        (context.to_owned(), texts.filter_map(|text| text.parse().ok()).collect())
    }

    /// Checks rules 1 and 2 on a replica that may have changed.
    fn observe(&mut self, at: usize) {
        let replica = &mut self.replicas[at];
        let held: Writes = (0..KEYS).flat_map(|key| replica.writes_of(key)).collect();
        replica.forbidden.extend(replica.held.difference(&held));
        if let Some((key, dot)) =
            replica.held.difference(&held).find(|one| !self.removed.contains(one))
        {
            self.violation.get_or_insert(format!("replica {at} lost write {dot} of key {key}"));
        }
        let is_flushed = |one| replica.prepared.is_none() && self.flushed.contains(one);
        if let Some((key, dot)) =
            held.iter().find(|one| replica.forbidden.contains(one) || is_flushed(*one))
        {
            self.violation
                .get_or_insert(format!("write {dot} of key {key} was resurrected at replica {at}"));
        }
        self.written.extend(&held);
        replica.held = held;
    }

    fn client(&mut self) {
        let (client, at, key) =
            (self.rng.below(CLIENTS), self.rng.below(REPLICAS), self.rng.below(KEYS));
        if self.replicas[at].prepared.is_some() {
            return;
        }
        let (read_key, context, read) = self.read[client].clone();
        let (has_read, here) = (read_key == key, self.replicas[at].writes_of(key));
        self.sequence += 1;
        let (name, value) = (name(key), self.sequence.to_string());
        let (reply, replaced) = match self.rng.below(10) {
            0..2 => return self.read[client] = (key, self.read_key(at, key).0, here),
            2 => return self.quorum_read(at, key),
            3..5 if has_read => (self.command(at, SET, &[&name, &context, &value]), read),
            3..7 if self.has_expiries && self.replicas[at].ahead <= HOUR => (
                self.command(at, PLAIN_SET, &[&name, &value, "PXAT", &EXPIRES_AT.to_string()]),
                here,
            ),
            3..7 => (self.command(at, PLAIN_SET, &[&name, &value]), here),
            _ if has_read => (self.command(at, DELETE, &[&name, &context]), read),
            _ => (self.command(at, PLAIN_DELETE, &[&name]), here),
        };
        if reply == "+OK\r\n" || reply == ":1\r\n" {
            self.replicas[at].forbidden.extend(&replaced);
            self.removed.extend(replaced);
        }
        self.observe(at);
    }

    /// Simulates a quorum read on replica `at`: fetches the key's record from the next replica, and
    /// sends `at` the resulting read repair like any other packet.
    fn quorum_read(&mut self, at: usize, key: usize) {
        let (other, name) = ((at + 1) % REPLICAS, name(key));
        if self.replicas[other].prepared.is_some() {
            return;
        }
        let replies = self.execute(other, messages::held(id(other), key_ref(&name)));
        let remote =
            messages::string(replies.result(0)).and_then(RemoteRecord::read).expect("a record");
        let address = self.replicas[at].tables().eventual().expect("a copy").address();
        let (held, mut batch) = (self.replicas[at].record(key), Batch::new());
        messages::push_read_repairs(
            &mut batch,
            (id(at), address),
            key_ref(&name),
            &held,
            &[remote],
        );
        self.request(at, at, Waiter::None, batch);
    }

    fn request(&mut self, from: usize, to: usize, waiter: Waiter, batch: Batch) {
        let (incarnation, content) = (self.replicas[from].incarnation, Content::Request(batch));
        let due = if self.stalled.contains(&(from, to)) { HELD } else { self.due() };
        self.wire.push(Packet { from, incarnation, to, waiter, content, due });
    }

    /// Returns the delivery time for a new packet: usually now, but sometimes delayed or held while
    /// faults are active.
    fn due(&mut self) -> u64 {
        match self.rng.below(40) {
            0 if !self.is_reliable => HELD,
            1 if !self.is_reliable => self.now + self.rng.range(0..600_000),
            2 | 3 if !self.is_reliable => self.now + self.rng.range(0..5_000),
            _ => self.now,
        }
    }

    /// Makes a replica collect garbage, send its writes and drive its anti-entropy rounds.
    fn maintain(&mut self, at: usize) {
        let now = self.clock(at);
        let bucket = &mut self.replicas[at].bucket;
        let mut all = bucket.collect_garbage(now);
        all.extend(bucket.replication_messages(now));
        for message in all {
            let (mut batch, to) = (Batch::new(), (message.to, message.envelope));
            messages::push_all(
                &mut batch,
                to,
                &message.records,
                &message.collected,
                message.summary.as_deref(),
            );
            self.messages += 1;
            self.request(at, message.to.index(), Waiter::Message(message.number), batch);
        }
        for (round, request) in self.replicas[at].bucket.repair_requests(now) {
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

    /// Delivers or loses one packet that is due. Returns false if there is none.
    fn network(&mut self) -> bool {
        let can_arrive = |packet: &Packet| {
            let is_locked = self.replicas[packet.to].prepared.is_some();
            packet.due <= self.now && !(is_locked && matches!(packet.content, Content::Request(_)))
        };
        let due: Vec<usize> =
            (0..self.wire.len()).filter(|at| can_arrive(&self.wire[*at])).collect();
        if due.is_empty() {
            return false;
        }
        let mut packet = self.wire.swap_remove(self.rng.pick(&due));
        if !self.is_reliable && self.rng.one_in(10) {
            let due = if self.rng.one_in(2) { HELD } else { self.now + self.rng.range(0..100_000) };
            self.wire.push(Packet { due, ..packet.clone() });
        }
        if self.cut.contains(&(packet.from, packet.to)) || !self.is_reliable && self.rng.one_in(16)
        {
            if !self.is_reliable && self.rng.one_in(8) {
                return true;
            }
            packet.content = Content::Reply(None);
        }
        match packet.content {
            Content::Request(batch) => {
                let operations = batch.len();
                let content = Content::Reply(Some((self.execute(packet.to, batch), operations)));
                self.observe(packet.to);
                let due = self.due();
                self.wire.push(Packet { content, due, ..packet });
            }
            Content::Reply(replies)
                if self.replicas[packet.from].incarnation == packet.incarnation =>
            {
                self.reply((packet.from, packet.to), packet.waiter, replies.as_ref());
            }
            Content::Reply(_) => {}
        }
        true
    }

    fn reply(
        &mut self,
        (from, to): (usize, usize),
        waiter: Waiter,
        replies: Option<&(Replies, usize)>,
    ) {
        let now = self.clock(from);
        let bucket = &mut self.replicas[from].bucket;
        let string = replies.and_then(|(replies, _)| messages::string(replies.result(0)));
        match waiter {
            Waiter::None => {}
            Waiter::Message(number) => {
                let outcome = replies.map(|(replies, count)| messages::outcome(replies, 0..*count));
                bucket.on_replication_reply(
                    (id(from), id(to)),
                    number,
                    outcome.unwrap_or(ReplicationReply::Failed),
                    now,
                );
            }
            Waiter::Leaves(round) => bucket.on_leaves(round, string, now),
            Waiter::Keys(round, node) => bucket.on_keys(round, node, string, now),
        }
    }

    /// Runs all replicas for `steps` steps of `ms` milliseconds.
    fn work(&mut self, steps: usize, ms: u64) {
        for _ in 0..steps {
            self.now += ms;
            (0..REPLICAS).for_each(|at| self.maintain(at));
            while self.network() {}
        }
    }

    /// Runs long enough for every timeout, round and collection to finish.
    fn quiesce(&mut self) {
        self.work(2, 61_000);
        self.work(24, 1_000);
    }

    /// Delivers all delayed packets.
    fn release(&mut self) {
        self.stalled.clear();
        self.wire.iter_mut().for_each(|packet| packet.due = 0);
        while self.network() {}
    }

    fn isolate(&mut self, at: usize) {
        let others = (0..REPLICAS).filter(|other| *other != at);
        self.cut.extend(others.flat_map(|other| [(at, other), (other, at)]));
    }

    /// Prepares `FLUSHALL` on all replicas. Each commits it later, at a different time.
    fn prepare_flush(&mut self) {
        self.sequence += 1;
        let (node, sequence) = (NodeId(1), u64::from(self.sequence));
        let txn = TxnId { node, incarnation: Incarnation(1), sequence, attempt: 1 };
        for at in 0..REPLICAS {
            let mut batch = Batch::new();
            batch.push(OpHead::without_keys(FLUSHALL, id(at)), []);
            let prepare = Prepare {
                txn,
                age: Age { time: sequence, node, tie: 0 },
                primary: id((at + 1) % REPLICAS),
                primary_incarnation: Incarnation(1),
                participants: (0..REPLICAS).map(id).collect(),
                voters: 0,
                checked: None,
                synced: false,
                term: None,
                work: Prepared::Part(TxnPart::from(batch)),
                done_below: 0,
                is_direct: false,
                is_group: false,
            };
            self.handle(at, ToPartition::Prepare(Box::new(prepare)));
            self.replicas[at].prepared = Some(txn);
        }
        self.removed.extend(&self.written);
        self.flushed.extend(&self.written);
    }

    fn commit_flush(&mut self, at: usize) {
        let Some(txn) = self.replicas[at].prepared.take() else { return };
        let primary = id((at + 1) % REPLICAS);
        let decide = Decide { txn, decision: Decision::Commit, primary, deciding: false };
        self.handle(at, ToPartition::Decide(decide));
        self.observe(at);
    }

    fn handle(&mut self, at: usize, message: ToPartition) {
        let now = self.clock(at);
        self.replicas[at].bucket.handle(id(at), message, now, &mut Outbox::default());
    }

    /// Restarts a replica without its data and with a new clock offset. Its packets stay in flight.
    fn restart_empty(&mut self, at: usize) {
        let ahead = if self.is_reliable { 0 } else { HOUR * self.rng.range(0..3) };
        self.replicas[at] =
            SimReplica::new(at, self.replicas[at].incarnation + 1, ahead, self.rule);
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..300 {
            self.now += 1 + self.rng.range(0..50);
            let (at, other) = (self.rng.below(REPLICAS), self.rng.below(REPLICAS));
            let is_flushing = self.replicas.iter().any(|replica| replica.prepared.is_some());
            match self.rng.below(24) {
                0..8 => self.client(),
                8..13 => drop(self.network()),
                13..17 => self.maintain(at),
                17 | 18 => self.work(3, 600),
                19 if at != other => {
                    for link in [(at, other), (other, at)] {
                        if !self.cut.remove(&link) {
                            self.cut.insert(link);
                        }
                    }
                }
                20 | 21 => self.commit_flush(at),
                22 if !is_flushing && self.rng.one_in(8) => self.prepare_flush(),
                // Lose no replica if writes expire: the only remaining replica may already have
                // freed an expired value.
                23 if self.rng.one_in(6) && !self.has_expiries => self.restart_empty(at),
                23 => self.now += self.rng.range(0..90_000),
                _ => {}
            }
        }
        (0..REPLICAS).for_each(|at| self.commit_flush(at));
        self.cut.clear();
        self.is_reliable = true;
        self.quiesce();
        self.release();
        self.quiesce();
        self.check()
    }

    fn check(&mut self) -> Result<(), String> {
        self.violation.take().map_or(Ok(()), Err)?;
        for at in 0..REPLICAS {
            let replica = &self.replicas[at];
            if replica.held != self.replicas[0].held {
                return Err(format!(
                    "replica {at} has {:?}, expected {:?}",
                    replica.held, self.replicas[0].held
                ));
            }
            let (left, held) = (
                replica.tables().eventual().map_or(0, |copy| copy.deleted(TableIndex::default())),
                replica.held.len(),
            );
            if left > 0 {
                return Err(format!("replica {at} has not collected {left} tombstones"));
            }
            let shows_all = !self.has_expiries || replica.ahead <= HOUR;
            let shown: usize = (0..KEYS).map(|key| self.read_key(at, key).1.len()).sum();
            if shows_all && shown != held {
                return Err(format!("replica {at} shows {shown} of its {held} values"));
            }
        }
        let before = self.messages;
        self.work(4, 1_000);
        match self.messages - before {
            0 => Ok(()),
            more => Err(format!("idle replicas sent {more} messages")),
        }
    }
}

/// Runs one schedule for each seed.
pub(super) fn run_seeds(seeds: std::ops::Range<u64>) -> Result<(), String> {
    for seed in seeds {
        EventualWorld::new(seed)
            .run()
            .map_err(|violation| format!("eventual, seed {seed}: {violation}"))?;
    }
    Ok(())
}

#[test]
fn replicas_converge_on_unreplaced_values() {
    run_seeds(0..100).unwrap();
}

/// A replica frees values that have expired by its own clock. That must not delete them on other
/// replicas.
#[test]
fn expiry_on_one_replica_does_not_delete_on_others() {
    for seed in 0..40 {
        let mut world = EventualWorld::new(seed);
        world.has_expiries = true;
        world.run().unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

/// A replica learns of a write only from a replica that has already expired the value. The value
/// must still reach it later.
pub(super) fn value_is_relayed_by_replica_that_expired_it() -> Result<(), String> {
    let mut world = EventualWorld::manual(SiblingRule::All);
    // On replica 0, the value expires after five seconds.
    world.replicas[0].ahead = EXPIRES_AT - BEGINNING - 5_000;
    world.cut.extend([(0, 2), (1, 2)]);
    world.command(1, PLAIN_SET, &[&name(0), "5", "PXAT", &EXPIRES_AT.to_string()]);
    world.work(10, 2_000);
    world.cut.remove(&(0, 2));
    world.work(10, 2_000);
    let (message, (context, values)) = (world.read_key(0, 0).0, world.read_key(2, 0));
    if context != message || !values.is_empty() {
        return Err(format!("replica 2 should hold only the value: {values:?}"));
    }
    world.cut.clear();
    world.work(20, 2_000);
    match (1..REPLICAS).all(|at| world.read_key(at, 0).1 == BTreeSet::from([5])) {
        true => Ok(()),
        false => Err("a fast clock removed a value".into()),
    }
}

/// The only message with a write arrives after its writer was lost and retired. If the receiver
/// accepted it, the write would replace the old value and then be deleted by the writer's final
/// watermark.
pub(super) fn late_write_arrives_from_lost_replica() -> Result<(), String> {
    let mut world = EventualWorld::manual(SiblingRule::All);
    world.command(0, PLAIN_SET, &[&name(0), "1"]);
    world.quiesce();
    world.stalled.insert((0, 1));
    world.cut.insert((0, 2));
    world.removed = world.replicas[0].writes_of(0);
    world.command(0, PLAIN_SET, &[&name(0), "2"]);
    world.work(1, 100);
    world.stalled.clear();
    world.cut.clear();
    world.restart_empty(0);
    world.quiesce();
    world.release();
    world.quiesce();
    match world.read_key(2, 0).1 == BTreeSet::from([1]) {
        true => world.check(),
        false => Err("a late write from a lost replica removed the replicated value".into()),
    }
}

#[test]
fn a_write_that_arrives_after_its_tombstone_was_collected_stays_deleted() {
    let mut world = EventualWorld::manual(SiblingRule::All);
    world.quiesce();
    world.stalled.insert((0, 1));
    world.command(0, PLAIN_SET, &[&name(0), "1"]);
    world.work(1, 100);
    assert_eq!(world.command(2, PLAIN_DELETE, &[&name(0)]), ":1\r\n");
    world.quiesce();
    assert!(world.replicas.iter().all(|replica| replica.record(0).is_empty()));
    world.release();
    assert_eq!(world.read_key(1, 0).1, BTreeSet::new());
}

#[test]
fn tombstones_and_expired_keys_are_collected_while_replica_is_down() {
    let mut world = EventualWorld::manual(SiblingRule::All);
    world.command(2, PLAIN_SET, &[&name(0), "1"]);
    world.quiesce();
    world.isolate(2);
    world.command(1, PLAIN_DELETE, &[&name(0)]);
    world.command(0, PLAIN_SET, &[&name(1), "2", "EX", "5"]);
    world.command(2, PLAIN_SET, &[&name(2), "3"]);
    world.quiesce();
    assert_eq!([0, 1].map(|at| world.replicas[at].tables().eventual_len()), [0, 0]);
    // The quorum read sees the deletion, although no tombstone is left.
    assert_eq!(world.read_key(2, 0).1, BTreeSet::from([1]));
    world.quorum_read(2, 0);
    world.release();
    assert_eq!(world.read_key(2, 0).1, BTreeSet::new());
    world.cut.clear();
    world.quiesce();
    for at in 0..REPLICAS {
        assert_eq!([0, 1, 2].map(|key| world.read_key(at, key).1.len()), [0, 0, 1]);
    }
}

#[test]
fn tombstones_are_collected_under_constant_writes() {
    let mut world = EventualWorld::manual(SiblingRule::All);
    world.command(0, PLAIN_SET, &[&name(0), "1"]);
    world.command(0, PLAIN_DELETE, &[&name(0)]);
    for step in 0..150 {
        (0..REPLICAS)
            .for_each(|at| drop(world.command(at, PLAIN_SET, &[&name(at + 1), &step.to_string()])));
        world.work(1, 100);
    }
    assert!(world.replicas.iter().all(|replica| replica.record(0).is_empty()));
}

#[test]
fn expired_crdt_is_retained_for_absent_replica_until_memory_is_low() {
    let limit_memory = |world: &mut EventualWorld, node| {
        let limits = quorate_partition::bucket::memory::MemoryLimits { node, ..Default::default() };
        world.replicas[0].bucket.set_memory_limits(limits);
        world.replicas[0].bucket.measure_memory();
    };
    let mut world = EventualWorld::manual(SiblingRule::Merged);
    world.command(0, SETEX, &[&name(0), "30", "1"]);
    world.work(5, 1_000);
    world.isolate(2);
    world.quiesce();
    assert_eq!(world.replicas[0].tables().eventual_len(), 1);
    limit_memory(&mut world, 1);
    world.work(2, 1_000);
    assert_eq!(world.replicas[0].tables().eventual_len(), 0);
    limit_memory(&mut world, 0);
    world.command(1, SETEX, &[&name(1), "5", "1"]);
    world.cut.clear();
    world.quiesce();
    assert!(world.replicas.iter().all(|replica| replica.tables().eventual_len() == 0));
}

/// A key expires by each replica's own clock. Replicas whose clocks are an hour ahead must not
/// expire it on the others.
#[test]
fn fast_clock_does_not_expire_keys_on_other_replicas() {
    let mut world = EventualWorld::manual(SiblingRule::All);
    (world.replicas[0].ahead, world.replicas[2].ahead) = (HOUR, HOUR);
    assert_eq!(world.command(1, SETEX, &[&name(0), "1000", "5"]), "+OK\r\n");
    world.work(100, 1_000);
    world.isolate(1);
    world.work(100, 1_000);
    world.cut.clear();
    world.work(100, 1_000);
    assert_eq!(world.read_key(1, 0).1, BTreeSet::from([5]));
}
