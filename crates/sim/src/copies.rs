//! Copies of an eventual table under a seed: clients that write on all of them, flushes, links that break,
//! copies that lose their memory, and clocks that are hours apart.
//!
//! Every request and reply can arrive arbitrarily late, twice or never. The checker follows the dots that each
//! copy holds, and knows nothing of watermarks or addresses. It requires:
//!
//! 1. A value that has disappeared from a copy never returns there. A flushed value returns nowhere.
//! 2. A value disappears only if a client has replaced, deleted or flushed it.
//! 3. After the faults end, all copies hold the same values and no tombstones, and then log nothing more.

use super::schedule::Rng;
use quorate_base::ids::{
    Age, Incarnation, Millis, NodeId, Now, PartitionId, TABLES, TableIndex, TxnId,
};
use quorate_batch::{Batch, OpCode, OpHead, Replies};
use quorate_cluster::topology::Topology;
use quorate_commands::Redis;
use quorate_commands::eventual::messages::{self, RemoteRecord};
use quorate_partition::bucket::anti_entropy::{RepairId, RepairRequest};
use quorate_partition::bucket::{Bucket, Executed, Outbox};
use quorate_store::eventual::context::Dot;
use quorate_store::eventual::progress::CopyReply;
use quorate_store::eventual::record::{Record, SiblingRule};
use quorate_store::tables::{KeyHasher, KeyRef, Tables};
use quorate_txn::protocol::{Decide, Prepare, Prepared, Share, ToPartition, Verdict};
use std::collections::BTreeSet;

const COPIES: usize = 3;
const KEYS: usize = 4;
const CLIENTS: usize = 3;
/// The number by which clients ask for the partition, whichever copy answers.
const SHARED: PartitionId = PartitionId(COPIES as u16);

const GET: OpCode = OpCode(450);
const SET: OpCode = OpCode(451);
const DELETE: OpCode = OpCode(452);
const PLAIN_SET: OpCode = OpCode(16);
const PLAIN_DELETE: OpCode = OpCode(40);
const SETEX: OpCode = OpCode(17);
const FLUSHALL: OpCode = OpCode(81);

/// The delivery time of a packet that is held until all other traffic has ended.
const HELD: u64 = u64::MAX;

/// An hour in ms: clocks are up to two of them ahead.
const HOUR: u64 = 3_600_000;
const BEGINNING: u64 = 1_000_000;

/// When writes end that are given an end: for a clock that is two hours ahead before they are made, for the others
/// when a schedule is over.
const END: u64 = BEGINNING + HOUR + HOUR * 9 / 10;

/// Writes, each named by its key and its dot.
type Writes = BTreeSet<(usize, Dot)>;

struct Copy {
    bucket: Bucket<Redis>,
    life: u64,
    /// What its wall clock shows beyond the time.
    ahead: u64,
    /// The flush that it has prepared and not committed. It executes nothing meanwhile.
    prepared: Option<TxnId>,
    /// The writes that it held at the last check.
    held: Writes,
    /// The writes that must never appear here again.
    buried: Writes,
}

impl Copy {
    fn new(id: usize, life: u64, ahead: u64, rule: SiblingRule) -> Copy {
        let topology = Topology::of_leaders((1..=COPIES as u16).map(NodeId));
        let (node, own) = (NodeId(id as u16 + 1), PartitionId(id as u16));
        let mut bucket = Bucket::new(node, Incarnation(life), topology, &[own], hasher(), 0, 1_000);
        let all: Vec<PartitionId> = (0..COPIES as u16).map(PartitionId).collect();
        let others = all.iter().copied().filter(|copy| *copy != own).collect();
        let mut rules = [None; TABLES];
        rules[0] = Some(rule);
        bucket.set_eventual(rules, [(own, others)].into(), &[all], &[]);
        Copy { bucket, life, ahead, prepared: None, held: Writes::new(), buried: Writes::new() }
    }

    fn tables(&self) -> &Tables {
        self.bucket.partitions().next().expect("a copy").replica().tables()
    }

    fn record(&self, key: usize) -> Vec<u8> {
        self.tables().content(key_ref(&name(key))).to_vec()
    }

    fn writes_of(&self, key: usize) -> Writes {
        let record = Record::read_from(&self.record(key)).unwrap_or_default();
        record.siblings().iter().map(|one| (key, one.dot)).collect()
    }
}

/// The step of the protocol that waits for the reply to a request.
#[derive(Clone, Copy)]
enum Waiter {
    Nobody,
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

/// A request from copy `from` to copy `to`, or its reply on the way back.
#[derive(Clone)]
struct Packet {
    from: usize,
    /// The requester's life: a reply to an earlier life is dropped.
    life: u64,
    to: usize,
    waiter: Waiter,
    content: Content,
    due: u64,
}

struct Copies {
    rng: Rng,
    now: u64,
    rule: SiblingRule,
    copies: Vec<Copy>,
    wire: Vec<Packet>,
    /// Links that lose all packets.
    cut: BTreeSet<(usize, usize)>,
    /// Links that hold all requests until [`Copies::release`].
    stalled: BTreeSet<(usize, usize)>,
    /// Nothing is lost or delayed any more.
    calm: bool,
    /// Counts the values and the transactions.
    sequence: u32,
    /// Counts the messages that change a copy.
    messages: u64,
    /// Writes have an end.
    ends: bool,
    /// What clients have read of a key: the context, and what it stands for.
    read: [(usize, String, Writes); CLIENTS],
    /// The writes that any copy has held, those that clients removed, and those that were flushed.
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

impl Copies {
    fn new(seed: u64) -> Copies {
        let (mut rng, rule) = (Rng(seed), SiblingRule::All);
        let copies =
            (0..COPIES).map(|at| Copy::new(at, 1, HOUR * rng.roll(3) as u64, rule)).collect();
        Copies {
            rng,
            now: BEGINNING,
            rule,
            copies,
            wire: Vec::new(),
            cut: BTreeSet::new(),
            stalled: BTreeSet::new(),
            calm: false,
            sequence: 0,
            messages: 0,
            ends: false,
            read: Default::default(),
            written: Writes::new(),
            removed: Writes::new(),
            flushed: Writes::new(),
            violation: None,
        }
    }

    /// Returns copies with equal clocks and a reliable network, for a scripted schedule.
    fn scripted(rule: SiblingRule) -> Copies {
        let copies = (0..COPIES).map(|at| Copy::new(at, 1, 0, rule)).collect();
        Copies { calm: true, rule, copies, ..Copies::new(0) }
    }

    fn clock(&self, at: usize) -> Now {
        Now { wall: Millis(self.now + self.copies[at].ahead), mono: self.now }
    }

    fn execute(&mut self, at: usize, batch: Batch) -> Replies {
        let now = self.clock(at);
        let bucket = &mut self.copies[at].bucket;
        let executed = bucket.execute(batch, Replies::default(), now, &mut Outbox::default());
        let Executed::Done(_, replies) = executed else { panic!("nothing holds a lock") };
        replies
    }

    /// What a client is answered.
    fn command(&mut self, at: usize, code: OpCode, words: &[&str]) -> String {
        let KeyRef { table, hash, .. } = key_ref(words[0]);
        let mut batch = Batch::new();
        let head = OpHead { code, partition: SHARED, table, resp3: false, hash };
        batch.push(head, words.iter().map(|word| word.as_bytes()));
        String::from_utf8_lossy(self.execute(at, batch).get(0)).into_owned()
    }

    /// The context and the values of a key.
    fn look(&mut self, at: usize, key: usize) -> (String, BTreeSet<u32>) {
        let reply = self.command(at, GET, &[&name(key)]);
        let mut texts =
            reply.split("\r\n").filter(|line| !line.starts_with(['*', '$']) && !line.is_empty());
        let context = texts.next().unwrap_or_default();
        (context.to_owned(), texts.filter_map(|text| text.parse().ok()).collect())
    }

    /// Checks rules 1 and 2 at a copy that may have changed.
    fn observe(&mut self, at: usize) {
        let copy = &mut self.copies[at];
        let held: Writes = (0..KEYS).flat_map(|key| copy.writes_of(key)).collect();
        copy.buried.extend(copy.held.difference(&held));
        if let Some((key, dot)) =
            copy.held.difference(&held).find(|one| !self.removed.contains(one))
        {
            self.violation.get_or_insert(format!("copy {at} lost write {dot} of key {key}"));
        }
        let is_flushed = |one| copy.prepared.is_none() && self.flushed.contains(one);
        if let Some((key, dot)) =
            held.iter().find(|one| copy.buried.contains(one) || is_flushed(*one))
        {
            self.violation.get_or_insert(format!("write {dot} of key {key} returned at copy {at}"));
        }
        self.written.extend(&held);
        copy.held = held;
    }

    fn client(&mut self) {
        let (client, at, key) =
            (self.rng.roll(CLIENTS), self.rng.roll(COPIES), self.rng.roll(KEYS));
        if self.copies[at].prepared.is_some() {
            return;
        }
        let (read_key, context, read) = self.read[client].clone();
        let (has_read, here) = (read_key == key, self.copies[at].writes_of(key));
        self.sequence += 1;
        let (name, value) = (name(key), self.sequence.to_string());
        let (reply, replaced) = match self.rng.roll(10) {
            0..2 => return self.read[client] = (key, self.look(at, key).0, here),
            2 => return self.quorum_read(at, key),
            3..5 if has_read => (self.command(at, SET, &[&name, &context, &value]), read),
            3..7 if self.ends && self.copies[at].ahead <= HOUR => {
                (self.command(at, PLAIN_SET, &[&name, &value, "PXAT", &END.to_string()]), here)
            }
            3..7 => (self.command(at, PLAIN_SET, &[&name, &value]), here),
            _ if has_read => (self.command(at, DELETE, &[&name, &context]), read),
            _ => (self.command(at, PLAIN_DELETE, &[&name]), here),
        };
        if reply == "+OK\r\n" || reply == ":1\r\n" {
            self.copies[at].buried.extend(&replaced);
            self.removed.extend(replaced);
        }
        self.observe(at);
    }

    /// Reads a key from the next copy. The read repair travels like any other packet.
    fn quorum_read(&mut self, at: usize, key: usize) {
        let (other, name) = ((at + 1) % COPIES, name(key));
        if self.copies[other].prepared.is_some() {
            return;
        }
        let replies = self.execute(other, messages::held(id(other), key_ref(&name)));
        let remote =
            messages::string(replies.part(0)).and_then(RemoteRecord::read).expect("a record");
        let address = self.copies[at].tables().eventual().expect("a copy").address();
        let (held, mut batch) = (self.copies[at].record(key), Batch::new());
        messages::push_read_repairs(
            &mut batch,
            (id(at), address),
            key_ref(&name),
            &held,
            &[remote],
        );
        self.request(at, at, Waiter::Nobody, batch);
    }

    fn request(&mut self, from: usize, to: usize, waiter: Waiter, batch: Batch) {
        let (life, content) = (self.copies[from].life, Content::Request(batch));
        let due = if self.stalled.contains(&(from, to)) { HELD } else { self.due() };
        self.wire.push(Packet { from, life, to, waiter, content, due });
    }

    /// Returns the delivery time for a new packet.
    fn due(&mut self) -> u64 {
        match self.rng.roll(40) {
            0 if !self.calm => HELD,
            1 if !self.calm => self.now + self.rng.roll(600_000) as u64,
            2 | 3 if !self.calm => self.now + self.rng.roll(5_000) as u64,
            _ => self.now,
        }
    }

    /// A copy collects garbage, sends its writes and drives its anti-entropy rounds.
    fn tend(&mut self, at: usize) {
        let now = self.clock(at);
        let bucket = &mut self.copies[at].bucket;
        let mut all = bucket.collect_garbage(now);
        all.extend(bucket.tell_copies(now));
        for told in all {
            let (mut batch, to) = (Batch::new(), (told.to, told.envelope));
            messages::push_all(
                &mut batch,
                to,
                &told.records,
                &told.collected,
                told.summary.as_deref(),
            );
            self.messages += 1;
            self.request(at, told.to.index(), Waiter::Message(told.number), batch);
        }
        for (round, request) in self.copies[at].bucket.repair_requests(now) {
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
            let is_locked = self.copies[packet.to].prepared.is_some();
            packet.due <= self.now && !(is_locked && matches!(packet.content, Content::Request(_)))
        };
        let due: Vec<usize> =
            (0..self.wire.len()).filter(|at| can_arrive(&self.wire[*at])).collect();
        if due.is_empty() {
            return false;
        }
        let mut packet = self.wire.swap_remove(due[self.rng.roll(due.len())]);
        if !self.calm && self.rng.one_in(10) {
            let due =
                if self.rng.one_in(2) { HELD } else { self.now + self.rng.roll(100_000) as u64 };
            self.wire.push(Packet { due, ..packet.clone() });
        }
        if self.cut.contains(&(packet.from, packet.to)) || !self.calm && self.rng.one_in(16) {
            if !self.calm && self.rng.one_in(8) {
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
            Content::Reply(replies) if self.copies[packet.from].life == packet.life => {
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
        let bucket = &mut self.copies[from].bucket;
        let string = replies.and_then(|(replies, _)| messages::string(replies.part(0)));
        match waiter {
            Waiter::Nobody => {}
            Waiter::Message(number) => {
                let outcome = replies.map(|(replies, count)| messages::outcome(replies, 0..*count));
                bucket.copy_told(
                    (id(from), id(to)),
                    number,
                    outcome.unwrap_or(CopyReply::Failed),
                    now,
                );
            }
            Waiter::Leaves(round) => bucket.on_leaves(round, string, now),
            Waiter::Keys(round, node) => bucket.on_keys(round, node, string, now),
        }
    }

    /// Lets all copies work for `steps` steps of `ms` milliseconds.
    fn work(&mut self, steps: usize, ms: u64) {
        for _ in 0..steps {
            self.now += ms;
            (0..COPIES).for_each(|at| self.tend(at));
            while self.network() {}
        }
    }

    /// Runs long enough for every timeout, round and collection to finish.
    fn settle(&mut self) {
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
        let others = (0..COPIES).filter(|other| *other != at);
        self.cut.extend(others.flat_map(|other| [(at, other), (other, at)]));
    }

    /// Prepares `FLUSHALL` at all copies. Each of them commits it later, at its own time.
    fn prepare_flush(&mut self) {
        self.sequence += 1;
        let (node, sequence) = (NodeId(1), u64::from(self.sequence));
        let txn = TxnId { node, incarnation: Incarnation(1), sequence, attempt: 1 };
        for at in 0..COPIES {
            let mut batch = Batch::new();
            batch.push(OpHead::without_keys(FLUSHALL, id(at)), []);
            let prepare = Prepare {
                txn,
                age: Age { time: sequence, node, tie: 0 },
                primary: id((at + 1) % COPIES),
                primary_life: Incarnation(1),
                participants: (0..COPIES).map(id).collect(),
                voters: 0,
                checked: None,
                synced: false,
                term: None,
                work: Prepared::Share(Share::from(batch)),
                done_below: 0,
                is_direct: false,
                is_bundle: false,
            };
            self.handle(at, ToPartition::Prepare(Box::new(prepare)));
            self.copies[at].prepared = Some(txn);
        }
        self.removed.extend(&self.written);
        self.flushed.extend(&self.written);
    }

    fn commit_flush(&mut self, at: usize) {
        let Some(txn) = self.copies[at].prepared.take() else { return };
        let primary = id((at + 1) % COPIES);
        let decide = Decide { txn, verdict: Verdict::Commit, primary, deciding: false };
        self.handle(at, ToPartition::Decide(decide));
        self.observe(at);
    }

    fn handle(&mut self, at: usize, message: ToPartition) {
        let now = self.clock(at);
        self.copies[at].bucket.handle(id(at), message, now, &mut Outbox::default());
    }

    /// A copy ends, and comes back with nothing, under a clock of its own. Its packets stay on the wire.
    fn lose(&mut self, at: usize) {
        let ahead = if self.calm { 0 } else { HOUR * self.rng.roll(3) as u64 };
        self.copies[at] = Copy::new(at, self.copies[at].life + 1, ahead, self.rule);
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..300 {
            self.now += 1 + self.rng.roll(50) as u64;
            let (at, other) = (self.rng.roll(COPIES), self.rng.roll(COPIES));
            let is_flushing = self.copies.iter().any(|copy| copy.prepared.is_some());
            match self.rng.roll(24) {
                0..8 => self.client(),
                8..13 => drop(self.network()),
                13..17 => self.tend(at),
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
                // What has ended for the only copy that is left may be gone.
                23 if self.rng.one_in(6) && !self.ends => self.lose(at),
                23 => self.now += self.rng.roll(90_000) as u64,
                _ => {}
            }
        }
        (0..COPIES).for_each(|at| self.commit_flush(at));
        self.cut.clear();
        self.calm = true;
        self.settle();
        self.release();
        self.settle();
        self.check()
    }

    fn check(&mut self) -> Result<(), String> {
        self.violation.take().map_or(Ok(()), Err)?;
        for at in 0..COPIES {
            let copy = &self.copies[at];
            if copy.held != self.copies[0].held {
                return Err(format!(
                    "copy {at} has {:?}, not {:?}",
                    copy.held, self.copies[0].held
                ));
            }
            let (left, held) = (copy.tables().deleted(TableIndex::default()), copy.held.len());
            if left > 0 {
                return Err(format!("copy {at} has not collected {left} tombstones"));
            }
            let shows_all = !self.ends || copy.ahead <= HOUR;
            let shown: usize = (0..KEYS).map(|key| self.look(at, key).1.len()).sum();
            if shows_all && shown != held {
                return Err(format!("copy {at} shows {shown} of its {held} values"));
            }
        }
        let before = self.messages;
        self.work(4, 1_000);
        match self.messages - before {
            0 => Ok(()),
            more => Err(format!("idle copies sent {more} messages")),
        }
    }
}

/// Runs schedules with these seeds.
pub(super) fn hunt(seeds: std::ops::Range<u64>) -> Result<(), String> {
    for seed in seeds {
        Copies::new(seed).run().map_err(|violation| format!("copies, seed {seed}: {violation}"))?;
    }
    Ok(())
}

#[test]
fn copies_come_to_hold_what_nobody_has_replaced() {
    hunt(0..100).unwrap();
}

/// Copies free what has ended by their clocks, which takes nothing from others.
#[test]
fn what_has_ended_for_one_copy_stays_with_the_others() {
    for seed in 0..40 {
        let mut world = Copies::new(seed);
        world.ends = true;
        world.run().unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

/// A copy hears of a value from one that has freed it, and not from the one that has it.
pub(super) fn a_value_comes_from_a_clock_that_is_ahead() -> Result<(), String> {
    let mut world = Copies::scripted(SiblingRule::All);
    // It has ended there after five seconds.
    world.copies[0].ahead = END - BEGINNING - 5_000;
    world.cut.extend([(0, 2), (1, 2)]);
    world.command(1, PLAIN_SET, &[&name(0), "5", "PXAT", &END.to_string()]);
    world.work(10, 2_000);
    world.cut.remove(&(0, 2));
    world.work(10, 2_000);
    let (told, (context, values)) = (world.look(0, 0).0, world.look(2, 0));
    if context != told || !values.is_empty() {
        return Err(format!("copy 2 has not heard of the value alone: {values:?}"));
    }
    world.cut.clear();
    world.work(20, 2_000);
    match (1..COPIES).all(|at| world.look(at, 0).1 == BTreeSet::from([5])) {
        true => Ok(()),
        false => Err("a value was taken by a clock that is ahead".into()),
    }
}

/// The only message with a write arrives after its writer was lost and retired. If the receiver accepted
/// it, the write would replace the old value and then be deleted by the writer's final watermark.
pub(super) fn a_lost_copy_sends_a_late_write() -> Result<(), String> {
    let mut world = Copies::scripted(SiblingRule::All);
    world.command(0, PLAIN_SET, &[&name(0), "1"]);
    world.settle();
    world.stalled.insert((0, 1));
    world.cut.insert((0, 2));
    world.removed = world.copies[0].writes_of(0);
    world.command(0, PLAIN_SET, &[&name(0), "2"]);
    world.work(1, 100);
    world.stalled.clear();
    world.cut.clear();
    world.lose(0);
    world.settle();
    world.release();
    world.settle();
    match world.look(2, 0).1 == BTreeSet::from([1]) {
        true => world.check(),
        false => Err("a late write of a lost copy removed the replicated value".into()),
    }
}

#[test]
fn a_write_that_arrives_after_its_tombstone_was_collected_stays_deleted() {
    let mut world = Copies::scripted(SiblingRule::All);
    world.settle();
    world.stalled.insert((0, 1));
    world.command(0, PLAIN_SET, &[&name(0), "1"]);
    world.work(1, 100);
    assert_eq!(world.command(2, PLAIN_DELETE, &[&name(0)]), ":1\r\n");
    world.settle();
    assert!(world.copies.iter().all(|copy| copy.record(0).is_empty()));
    world.release();
    assert_eq!(world.look(1, 0).1, BTreeSet::new());
}

#[test]
fn tombstones_and_expired_keys_are_collected_while_a_copy_is_away() {
    let mut world = Copies::scripted(SiblingRule::All);
    world.command(2, PLAIN_SET, &[&name(0), "1"]);
    world.settle();
    world.isolate(2);
    world.command(1, PLAIN_DELETE, &[&name(0)]);
    world.command(0, PLAIN_SET, &[&name(1), "2", "EX", "5"]);
    world.command(2, PLAIN_SET, &[&name(2), "3"]);
    world.settle();
    assert_eq!([0, 1].map(|at| world.copies[at].tables().eventual_len()), [0, 0]);
    // The quorum read sees the deletion, although no tombstone is left.
    assert_eq!(world.look(2, 0).1, BTreeSet::from([1]));
    world.quorum_read(2, 0);
    world.release();
    assert_eq!(world.look(2, 0).1, BTreeSet::new());
    world.cut.clear();
    world.settle();
    for at in 0..COPIES {
        assert_eq!([0, 1, 2].map(|key| world.look(at, key).1.len()), [0, 0, 1]);
    }
}

#[test]
fn tombstones_are_collected_under_constant_writes() {
    let mut world = Copies::scripted(SiblingRule::All);
    world.command(0, PLAIN_SET, &[&name(0), "1"]);
    world.command(0, PLAIN_DELETE, &[&name(0)]);
    for step in 0..150 {
        (0..COPIES)
            .for_each(|at| drop(world.command(at, PLAIN_SET, &[&name(at + 1), &step.to_string()])));
        world.work(1, 100);
    }
    assert!(world.copies.iter().all(|copy| copy.record(0).is_empty()));
}

#[test]
fn an_expired_merged_value_waits_for_an_absent_copy_until_memory_is_short() {
    let mut world = Copies::scripted(SiblingRule::Merged);
    world.command(0, SETEX, &[&name(0), "30", "1"]);
    world.work(5, 1_000);
    world.isolate(2);
    world.settle();
    assert_eq!(world.copies[0].tables().eventual_len(), 1);
    world.copies[0].bucket.allow_growth(0);
    world.work(2, 1_000);
    assert_eq!(world.copies[0].tables().eventual_len(), 0);
    world.copies[0].bucket.allow_growth(usize::MAX);
    world.command(1, SETEX, &[&name(1), "5", "1"]);
    world.cut.clear();
    world.settle();
    assert!(world.copies.iter().all(|copy| copy.tables().eventual_len() == 0));
}

/// A key with an expiry is gone when its copies say so, and not when a clock that is hours ahead does.
#[test]
fn a_clock_that_is_ahead_takes_no_keys_from_others() {
    let mut world = Copies::scripted(SiblingRule::All);
    (world.copies[0].ahead, world.copies[2].ahead) = (HOUR, HOUR);
    assert_eq!(world.command(1, SETEX, &[&name(0), "1000", "5"]), "+OK\r\n");
    world.work(100, 1_000);
    world.isolate(1);
    world.work(100, 1_000);
    world.cut.clear();
    world.work(100, 1_000);
    assert_eq!(world.look(1, 0).1, BTreeSet::from([5]));
}
