//! A seeded simulation of blocked clients and their leaders' wait queues. Messages are delayed,
//! clients disconnect, non-blocking pops take elements first, and leader changes discard the
//! queues.

use super::*;
use crate::reply::Reply;
use crate::{Redis, spec};
use quorate_base::ids::{Incarnation, Millis, Now, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_cluster::placement::Placement;
use quorate_cluster::slots::SlotMap;
use quorate_cluster::topology::Topology;
use quorate_partition::PartitionEffect;
use quorate_partition::bucket::{Bucket, Executed, Outbox};
use quorate_store::tables::KeyHasher;
use quorate_testkit::rng::SeededRng;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

const PARTITIONS: u16 = 3;
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const CLIENTS: usize = 12;

/// A request from a client to a leader. Each client's requests are delivered in order.
#[derive(Debug)]
enum ClientRequest {
    Join(PartitionId, Batch),
    Pop(PartitionId, Batch),
    Transaction(TxnRequest, ReplyLayout),
    Leave(Batch),
}

/// A reply or notification for a client.
#[derive(Debug)]
enum ClientEvent {
    Joined(PartitionId, Replies),
    Popped(PartitionId, Replies, usize),
    TxnFinished(Vec<u8>),
    Turn(Waiter),
}

#[derive(Default)]
struct Client {
    call: Option<BlockedCall>,
    number: u32,
    outbox: VecDeque<ClientRequest>,
    inbox: VecDeque<ClientEvent>,
    /// The number of outstanding replies.
    awaited: usize,
    /// The reply to its last finished call.
    reply: Option<String>,
}

struct World {
    rng: SeededRng,
    bucket: Bucket<Redis>,
    hasher: KeyHasher,
    slot_map: SlotMap,
    now: Now,
    clients: Vec<Client>,
    pushed: u64,
    popped: BTreeSet<u64>,
}

impl World {
    fn new(seed: u64) -> World {
        let hasher = KeyHasher::new(7);
        let partitions: Vec<PartitionId> = (0..PARTITIONS.into()).map(PartitionId).collect();
        let placement = Placement::new(partitions.iter().map(|_| vec![NodeId(1)]).collect());
        let topology = Arc::new(Topology::new(Arc::new(placement)));
        let incarnation = Incarnation(1);
        let bucket = Bucket::new(NodeId(1), incarnation, topology, &partitions, hasher, 0, 1_000);
        World {
            rng: SeededRng::new(seed),
            bucket,
            hasher,
            slot_map: SlotMap::new(SlotRanges::new(PARTITIONS), |_| 0),
            now: Now { wall: Millis(1_000_000), mono: 0 },
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            pushed: 0,
            popped: BTreeSet::new(),
        }
    }

    fn execute(&mut self, batch: Batch) -> Replies {
        let executed =
            self.bucket.execute(batch, Replies::default(), self.now, &mut Outbox::default());
        let Executed::Done(_, replies) = executed else { panic!("no waiters remain in memory") };
        self.flush();
        replies
    }

    fn flush(&mut self) {
        let mut out = Outbox::default();
        self.bucket.flush(self.now, &mut out);
        for effect in out.effects {
            if let PartitionEffect::Wake(waiter) = effect {
                self.clients[waiter.client as usize].inbox.push_back(ClientEvent::Turn(waiter));
            }
        }
    }

    /// Executes a single-partition command immediately, as an unrelated client would.
    fn execute_command(&mut self, args: &[&str]) -> Vec<u8> {
        let argv: ArgvBuf = args.iter().map(|arg| arg.as_bytes()).collect();
        let spec =
            crate::resolve(argv.argv(), false, &mut Reply::new(&mut Vec::new(), false)).unwrap();
        let routing = routing(&self.slot_map, self.hasher);
        let Plan::One(head) = plan(spec, argv.argv(), &routing) else { panic!("{args:?}") };
        let mut batch = Batch::new();
        batch.push(head, argv.argv().from(1));
        self.execute(batch).get(0).to_vec()
    }

    fn push(&mut self) {
        let key = self.rng.pick(&KEYS);
        self.pushed += 1;
        let element = self.pushed.to_string();
        self.execute_command(&["RPUSH", key, &element]);
    }

    fn take(&mut self, reply: &[u8]) {
        let text = String::from_utf8_lossy(reply).into_owned();
        let element: u64 = text.trim_end().rsplit("\r\n").next().unwrap().parse().unwrap();
        assert!(self.popped.insert(element), "{element} is popped twice");
    }

    fn begin(&mut self, client: usize) {
        let mut args = vec!["BLPOP"];
        let count = self.rng.below(3) + 1;
        (0..count).for_each(|_| args.push(self.rng.pick(&KEYS)));
        args.push("0");
        self.block(client, &args.join(" "));
    }

    fn block(&mut self, client: usize, line: &str) {
        let args: Vec<&str> = line.split(' ').collect();
        let argv: ArgvBuf = args.iter().map(|arg| arg.as_bytes()).collect();
        let spec = spec::lookup(args[0].as_bytes()).unwrap();
        let routing = routing(&self.slot_map, self.hasher);
        let (mut call, _) = BlockedCall::new(spec, argv.argv(), &routing).unwrap();
        let one = &mut self.clients[client];
        one.number += 1;
        one.reply = None;
        let (worker, key) = (0, 0);
        call.set_waiter(Waiter {
            node: NodeId(1),
            worker,
            client: client as u64,
            call: one.number,
            key,
        });
        one.call = Some(call);
        self.advance(client);
    }

    /// Advances a client's call, as a Session does after it receives a message.
    fn advance(&mut self, client: usize) {
        let routing = routing(&self.slot_map, self.hasher);
        let one = &mut self.clients[client];
        let Some(call) = &mut one.call else { return };
        if one.awaited > 0 {
            return;
        }
        if call.is_timed_out() {
            return self.finish(client, b"*-1\r\n");
        }
        if call.is_due() {
            match call.pop(&routing) {
                Pop::One(partition, batch) => {
                    one.awaited = 1;
                    one.outbox.push_back(ClientRequest::Pop(partition, batch));
                }
                Pop::Transaction(work, layout) => {
                    one.awaited = 1;
                    one.outbox.push_back(ClientRequest::Transaction(work, layout));
                }
                Pop::Rejected(error) => panic!("{error}"),
            }
            return;
        }
        for (partition, batch) in call.join_requests() {
            one.awaited += 1;
            one.outbox.push_back(ClientRequest::Join(partition, batch));
        }
    }

    /// Runs a transaction in one step: the guards, and then the other operations unless a guard
    /// failed.
    fn transact(&mut self, work: &TxnRequest, layout: &ReplyLayout) -> Vec<u8> {
        let parts = || work.parts.iter().map(|(_, part)| &part.batch);
        for guard in parts().flat_map(Batch::iter).filter(|op| op.head.code == codes::GUARD) {
            let mut batch = Batch::new();
            batch.push_op(&guard);
            if self.execute(batch).get(0) == NOT_EMPTY {
                return NOT_EMPTY.to_vec();
            }
        }
        let replies: Vec<Replies> = parts().map(|batch| self.execute(batch.clone())).collect();
        let mut reply = Vec::new();
        layout.merge(&replies, &mut Reply::new(&mut reply, false));
        reply
    }

    /// Ends a call, and keeps the strings of its reply.
    fn finish(&mut self, client: usize, reply: &[u8]) {
        let all = text(reply);
        let strings = all.lines().filter(|line| !line.starts_with(['*', '$']));
        self.clients[client].reply = Some(strings.collect::<Vec<_>>().join(" "));
        self.leave(client);
    }

    fn attempted(&mut self, client: usize, reply: &[u8], left: Option<PartitionId>) {
        let one = &mut self.clients[client];
        one.awaited -= 1;
        if !one.call.as_mut().unwrap().on_attempt_reply(reply, left) {
            return self.advance(client);
        }
        if self.pushed > 0 {
            self.take(reply);
        }
        self.finish(client, reply);
    }

    fn run(&mut self, line: &str) {
        let reply = self.execute_command(&line.split(' ').collect::<Vec<_>>());
        assert!(!reply.starts_with(b"-"), "{line}: {}", text(&reply));
    }

    /// Delivers all messages from and to these clients. No time passes.
    fn deliver_all(&mut self, clients: impl IntoIterator<Item = usize> + Clone) {
        for _ in 0..400 {
            for client in clients.clone() {
                self.deliver_request(client);
                self.deliver_event(client);
            }
        }
    }

    fn expire(&mut self, client: usize) {
        self.clients[client].call.as_mut().unwrap().expire();
        self.advance(client);
    }

    /// Returns the strings of a client's reply, "" for nil, or "blocked".
    fn reply(&self, client: usize) -> &str {
        self.clients[client].reply.as_deref().unwrap_or("blocked")
    }

    fn leave(&mut self, client: usize) {
        let one = &mut self.clients[client];
        let Some(mut call) = one.call.take() else { return };
        one.outbox.extend(call.leave().into_iter().map(|(_, batch)| ClientRequest::Leave(batch)));
    }

    /// Delivers a client's next request to the leader.
    fn deliver_request(&mut self, client: usize) {
        let Some(request) = self.clients[client].outbox.pop_front() else { return };
        let event = match request {
            ClientRequest::Join(partition, batch) => {
                ClientEvent::Joined(partition, self.execute(batch))
            }
            ClientRequest::Pop(partition, batch) => {
                let count = batch.len();
                ClientEvent::Popped(partition, self.execute(batch), count)
            }
            ClientRequest::Transaction(work, layout) => {
                ClientEvent::TxnFinished(self.transact(&work, &layout))
            }
            ClientRequest::Leave(batch) => return drop(self.execute(batch)),
        };
        self.clients[client].inbox.push_back(event);
    }

    /// Delivers the next reply or notification to a client.
    fn deliver_event(&mut self, client: usize) {
        let one = &mut self.clients[client];
        let Some(event) = one.inbox.pop_front() else { return };
        let number = one.number;
        match (event, &mut one.call) {
            (ClientEvent::Turn(waiter), Some(call)) if waiter.call == number => call.wake(&waiter),
            (ClientEvent::Turn(_), _) => return,
            (ClientEvent::Joined(partition, replies), call) => {
                one.awaited -= 1;
                if let Some(call) = call {
                    call.on_join_replies(partition, &replies).unwrap();
                }
            }
            (ClientEvent::Popped(partition, replies, count), Some(_)) => {
                let (reply, has_left) = BlockedCall::parse_replies(&replies, count);
                return self.attempted(client, &reply, has_left.then_some(partition));
            }
            (ClientEvent::TxnFinished(reply), _) => return self.attempted(client, &reply, None),
            // A popped element must reach the client, so a Session waits for the attempt even after
            // its timeout.
            (ClientEvent::Popped(..), None) => panic!("a client left while it popped"),
        }
        self.advance(client);
    }

    fn pops(&self, client: usize) -> bool {
        let one = &self.clients[client];
        one.outbox.iter().any(|request| {
            matches!(request, ClientRequest::Pop(..) | ClientRequest::Transaction(..))
        }) || one
            .inbox
            .iter()
            .any(|event| matches!(event, ClientEvent::Popped(..) | ClientEvent::TxnFinished(_)))
    }

    fn step(&mut self) {
        let client = self.rng.below(CLIENTS);
        match self.rng.below(100) {
            0..40 => self.deliver_request(client),
            40..80 => self.deliver_event(client),
            80..88 => self.push(),
            88..94 => {
                let is_free =
                    self.clients[client].call.is_none() && self.clients[client].awaited == 0;
                if is_free {
                    self.begin(client);
                }
            }
            94..96 if !self.pops(client) => self.leave(client),
            96 => {
                let key = self.rng.pick(&KEYS);
                let reply = self.execute_command(&["LPOP", key]);
                if reply != b"$-1\r\n" {
                    self.take(&reply);
                }
            }
            97 => self.advance_clock(40),
            // Simulate a leader change in all partitions, which discards the wait queues.
            98 if self.rng.one_in(5) => {
                self.bucket.bump_incarnation(Incarnation(self.now.mono + 2));
                (0..CLIENTS).for_each(|client| self.lose(client));
            }
            _ => {}
        }
    }

    fn lose(&mut self, client: usize) {
        // The new leader serves the requests in flight. A Session rejoins the queues after their
        // replies.
        while self.clients[client].awaited > 0 {
            self.deliver_request(client);
            self.deliver_event(client);
        }
        if let Some(call) = &mut self.clients[client].call {
            call.on_queues_lost(|_| true);
        }
        self.advance(client);
    }

    fn advance_clock(&mut self, ms: u64) {
        self.now = self.now.plus(ms);
        self.bucket.tick(self.now, &mut Outbox::default());
        self.flush();
    }

    /// Delivers all messages and advances the clock by 10 seconds.
    fn quiesce(&mut self) {
        for _ in 0..20 {
            for _ in 0..20 {
                (0..CLIENTS).for_each(|client| {
                    self.deliver_request(client);
                    self.deliver_event(client);
                });
            }
            self.advance_clock(500);
        }
    }
}

fn routing(slot_map: &SlotMap, hasher: KeyHasher) -> RoutingContext<'_> {
    let table = TableIndex::default();
    RoutingContext { slot_map, hasher, table, resp3: false, key_bytes_max: usize::MAX }
}

fn text(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg).into_owned()
}

#[test]
fn no_duplicate_pops_and_no_client_blocks_on_nonempty_key() {
    for seed in 1..=300 {
        let mut world = World::new(seed);
        (0..2_000).for_each(|_| world.step());
        // No time passes, so a deadlock is not hidden by leaders that revoke turns.
        world.deliver_all(0..CLIENTS);
        for key in KEYS {
            let length = world.execute_command(&["LLEN", key]);
            let waits = |client: &Client| {
                let call = client.call.as_ref();
                call.is_some_and(|call| {
                    let argv = call.argv.argv();
                    (1..argv.len() - 1).any(|at| argv.get(at) == key.as_bytes())
                })
            };
            let waiting = world.clients.iter().filter(|client| waits(client)).count();
            assert!(length == b":0\r\n" || waiting == 0, "seed {seed}: {waiting} wait for {key}");
        }
        // No queue entries remain after all clients have left.
        (0..CLIENTS).for_each(|client| world.leave(client));
        world.quiesce();
        let waiters =
            world.bucket.partitions().map(|one| one.replica().tables().observers.waiters.len());
        assert_eq!(waiters.sum::<usize>(), 0, "seed {seed}");
    }
}

/// A blocking command on the keys `a` and `b`, and the same on `a` alone.
const POPS: [(&str, &str); 5] = [
    ("BLPOP a b 0", "BLPOP a 0"),
    ("BRPOP a b 0", "BRPOP a 0"),
    ("BLMPOP 0 2 a b LEFT", "BLMPOP 0 1 a LEFT"),
    ("BZPOPMIN a b 0", "BZPOPMAX a 0"),
    ("BZMPOP 0 2 a b MIN", "BZMPOP 0 1 a MAX"),
];

/// Runs a scenario for each of [`POPS`], with `b` in another partition than `a` and in the same
/// one. The scenario gets both commands and a function that adds an element to `a` or `b`.
fn for_each_pop(scenario: impl Fn(&mut World, &str, &str, &dyn Fn(&mut World, &str, &str))) {
    for (both, first) in POPS {
        for b in ["b", "{a}b"] {
            let mut world = World::new(1);
            let routing = routing(&world.slot_map, world.hasher);
            assert_eq!(routing.partition_of(b"a") == routing.partition_of(b.as_bytes()), b != "b");
            let add = |world: &mut World, key: &str, element: &str| {
                let key = if key == "b" { b } else { key };
                match both.starts_with("BZ") {
                    true => world.run(&format!("ZADD {key} 1 {element}")),
                    false => world.run(&format!("RPUSH {key} {element}")),
                }
            };
            scenario(&mut world, &both.replace(" b ", &format!(" {b} ")), first, &add);
        }
    }
}

#[track_caller]
fn assert_got(world: &World, client: usize, element: &str) {
    let reply = world.reply(client);
    assert!(reply.split(' ').any(|arg| arg == element), "client {client} got {reply:?}");
}

#[test]
fn a_client_that_is_behind_neither_skips_the_key_nor_times_out() {
    for_each_pop(|world, both, first, add| {
        [("a", "high"), ("a", "higher"), ("a", "highest"), ("b", "low")]
            .into_iter()
            .for_each(|(key, element)| add(world, key, element));
        world.block(0, first);
        world.deliver_request(0);
        world.block(1, both);
        world.block(2, first);
        world.deliver_all([1, 2]);
        (1..3).for_each(|client| world.expire(client));
        world.deliver_all([1, 2]);
        assert_eq!([world.reply(1), world.reply(2)], ["blocked"; 2]);
        world.deliver_all(0..3);
        assert!((0..3).all(|client| world.reply(client).starts_with("a high")));
    });
}

#[test]
fn a_new_client_leaves_the_element_to_the_waiter_and_takes_its_next_key() {
    for_each_pop(|world, both, first, add| {
        add(world, "b", "low");
        world.block(0, first);
        world.deliver_all([0]);
        add(world, "a", "high");
        world.block(1, both);
        world.deliver_all([1]);
        world.deliver_all([0, 1]);
        assert_got(world, 0, "high");
        assert_got(world, 1, "low");
    });
}

#[test]
fn a_woken_client_takes_its_first_key_if_that_was_filled_meanwhile() {
    for_each_pop(|world, both, _, add| {
        world.block(0, both);
        world.deliver_all([0]);
        add(world, "b", "low");
        world.deliver_event(0);
        add(world, "a", "high");
        world.deliver_all([0]);
        assert_got(world, 0, "high");
    });
}

#[test]
fn a_woken_client_does_not_overtake_a_waiter_on_its_first_key() {
    for_each_pop(|world, both, first, add| {
        for (client, line) in [first, both, both].into_iter().enumerate() {
            world.block(client, line);
            world.deliver_all([client]);
        }
        add(world, "b", "low");
        add(world, "a", "high");
        world.deliver_all([2, 1]);
        world.deliver_all([2, 1, 0]);
        assert_got(world, 0, "high");
        assert_got(world, 1, "low");
        assert_eq!(world.reply(2), "blocked");
    });
}

#[test]
fn nil_needs_all_keys_empty_at_one_moment() {
    let mut world = World::new(1);
    world.run("RPUSH b x");
    world.block(0, "BLPOP a b 1");
    world.expire(0);
    world.deliver_request(0);
    // The client finds `a` empty, and then `b`, but one of them always has an element.
    world.deliver_event(0);
    world.run("RPUSH a y");
    world.run("LPOP b");
    world.deliver_request(0);
    world.clients[0].inbox.retain(|event| !matches!(event, ClientEvent::Turn(_)));
    world.deliver_all([0]);
    assert_eq!(world.reply(0), "a y");

    world.block(0, "BLPOP a b 1");
    world.expire(0);
    world.deliver_all([0]);
    assert_eq!(world.reply(0), "");
}

#[test]
fn an_overdue_client_skips_the_queue() {
    let mut world = World::new(1);
    world.run("RPUSH a x");
    world.block(0, "BLPOP a 0");
    world.deliver_request(0);
    world.block(1, "BLPOP a 1");
    world.deliver_all([1]);
    world.clients[1].call.as_mut().unwrap().skip_queues();
    world.advance(1);
    world.deliver_all([1]);
    assert_eq!(world.reply(1), "a x");
}

#[test]
fn a_woken_stream_reader_gets_the_entries_of_all_its_streams() {
    for line in ["XREAD BLOCK 0 STREAMS b a $ $", "XREADGROUP GROUP g c BLOCK 0 STREAMS b a > >"] {
        let mut world = World::new(1);
        for key in ["a", "b"] {
            world.run(&format!("XADD {key} 1-0 f old"));
            world.run(&format!("XGROUP CREATE {key} g $"));
        }
        world.block(0, line);
        world.deliver_all([0]);
        world.run("XADD a 2-0 f x");
        world.run("XADD b 2-0 f y");
        world.deliver_all([0]);
        assert_eq!(world.reply(0), "b 2-0 f y a 2-0 f x");
    }
}

#[test]
fn group_readers_are_served_in_order_whatever_the_order_of_their_streams() {
    let read = |streams: &str| format!("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS {streams}");
    let mut world = World::new(1);
    ["a", "b"].iter().for_each(|key| world.run(&format!("XGROUP CREATE {key} g $ MKSTREAM")));
    world.block(0, &read("b >"));
    world.deliver_all([0]);
    for id in 1..4 {
        ["a", "b"].iter().for_each(|key| world.run(&format!("XADD {key} {id}-0 f v")));
    }
    world.block(1, &read("a b > >"));
    world.block(2, &read("b a > >"));
    world.deliver_all([1, 2]);
    world.deliver_all(0..3);
    let replies = ["b 1-0 f v", "a 1-0 f v b 2-0 f v", "b 3-0 f v a 2-0 f v"];
    assert_eq!([0, 1, 2].map(|client| world.reply(client)), replies);
}

#[test]
fn invalid_command_does_not_block() {
    let (slot_map, hasher) = (SlotMap::new(SlotRanges::new(1), |_| 0), KeyHasher::new(7));
    let ms = |line: &str| {
        let argv: ArgvBuf = line.split(' ').map(str::as_bytes).collect();
        let spec = spec::lookup(argv.argv().name()).unwrap();
        BlockedCall::new(spec, argv.argv(), &routing(&slot_map, hasher)).map(|(_, ms)| ms)
    };
    for (line, waits) in [
        ("BLPOP a b 0", 0),
        ("BRPOP a 0.0101", 11),
        ("BLMOVE a b left RIGHT 1", 1_000),
        ("BRPOPLPUSH a b 1e1", 10_000),
        ("BLMPOP 0 2 a b LEFT COUNT 3", 0),
        ("BZPOPMAX a 2", 2_000),
        ("BZMPOP 0 1 a MIN", 0),
        ("XREAD COUNT 1 BLOCK 7 STREAMS a b $ 1-1", 7),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS a >", 0),
    ] {
        assert_eq!(ms(line), Some(waits), "{line}");
    }
    for line in [
        "BLPOP a x",
        "BRPOP a -1",
        "BLMOVE a b x LEFT 0",
        "BLMOVE a b LEFT x 0",
        "BLMPOP 0 2 a LEFT",
        "BLMPOP 0 1 a LEFT COUNT 0",
        "BZMPOP 0 1 a LEFT",
        "XREAD STREAMS a $",
        "XREAD BLOCK 0 STREAMS a x",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS a 0",
    ] {
        assert_eq!(ms(line), None, "{line}");
    }
}
