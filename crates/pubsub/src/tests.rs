//! A randomised test of several nodes' subscription tables, connected as in production. Links break
//! at random, and messages on different links arrive in any order.

use super::updates::{SubscriptionUpdate, UpdateAcks, UpdateRecipient};
use super::{
    MessageRule, PublishBatch, PublishedMessage, SubscriptionTable, TopicKind, WorkerId, worker_bit,
};
use quorate_base::ids::NodeId;
use quorate_base::rules::broken;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const NODES: u16 = 3;
const CHANNELS: [&[u8]; 2] = [b"news", b"old"];

/// A message between two nodes, each of which has one worker thread.
enum NodeMessage {
    Announced(SubscriptionUpdate),
    Known(u64),
    Published(Vec<u8>),
}

struct Node {
    subscriptions: SubscriptionTable<()>,
    announcements: UpdateAcks,
    /// The unconfirmed subscriptions: the client, the channel, and the sequence number of the
    /// update.
    waiting: Vec<(u64, &'static [u8], u64)>,
    /// The confirmed subscriptions.
    confirmed: BTreeSet<(u64, &'static [u8])>,
}

struct World {
    seed: u64,
    nodes: Vec<Node>,
    /// The messages in flight from one node to another, or `None` while the link is down.
    links: BTreeMap<(u16, u16), Option<VecDeque<NodeMessage>>>,
    /// The `(sender, receiver)` pairs whose full sync has completed on the current link.
    synced: BTreeSet<(u16, u16)>,
    next: u64,
    /// For each message, the clients that must still receive it.
    expected: BTreeMap<u64, BTreeSet<u64>>,
    received: BTreeSet<(u64, u64)>,
    last: BTreeMap<(u64, u16), u64>,
}

impl World {
    fn new(seed: u64) -> World {
        let node = |id| {
            let own = WorkerId { node: NodeId(id), worker: 0 };
            let announcements = UpdateAcks::default();
            let subscriptions = SubscriptionTable::new(own, 7);
            Node { subscriptions, announcements, waiting: Vec::new(), confirmed: BTreeSet::new() }
        };
        let mut world = World {
            seed,
            nodes: (0..NODES).map(node).collect(),
            links: BTreeMap::new(),
            synced: BTreeSet::new(),
            next: 0,
            expected: BTreeMap::new(),
            received: BTreeSet::new(),
            last: BTreeMap::new(),
        };
        let pairs = (0..NODES).flat_map(|one| (one + 1..NODES).map(move |other| (one, other)));
        pairs.for_each(|(one, other)| world.link(one, other));
        world
    }

    fn random(&mut self, sides: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.seed >> 33) % sides
    }

    fn link(&mut self, one: u16, other: u16) {
        for (from, to) in [(one, other), (other, one)] {
            let node = &mut self.nodes[usize::from(from)];
            node.subscriptions.cut(NodeId(to), false);
            node.announcements.join(UpdateRecipient::Node(NodeId(to)));
            let parts = node.subscriptions.full_sync();
            let last = parts.len() - 1;
            let updates = parts.into_iter().enumerate().map(|(part, subscriber_counts)| {
                let (begins, ends) = (part == 0, part == last);
                let number = if ends { node.announcements.last() } else { 0 };
                let update = SubscriptionUpdate {
                    worker: 0,
                    number,
                    begins,
                    ends,
                    flushes_invalidations: false,
                    subscriber_counts,
                };
                NodeMessage::Announced(update)
            });
            self.links.insert((from, to), Some(updates.collect()));
        }
    }

    fn cut(&mut self, one: u16, other: u16) {
        for (from, to) in [(one, other), (other, one)] {
            self.synced.remove(&(from, to));
            for message in self.links.insert((from, to), None).flatten().into_iter().flatten() {
                if let NodeMessage::Published(bytes) = message {
                    self.mark_lost(&bytes, to);
                }
            }
            let node = &mut self.nodes[usize::from(from)];
            node.announcements.leave(UpdateRecipient::Node(NodeId(to)));
            node.subscriptions.cut(NodeId(to), true);
        }
    }

    /// Stops expecting the delivery of messages that were lost with a link.
    fn mark_lost(&mut self, mut bytes: &[u8], at: u16) {
        while let Some(message) = PublishedMessage::take(&mut bytes) {
            let number = number(message.payload);
            if let Some(expected) = self.expected.get_mut(&number) {
                expected.retain(|client| home(*client) != at);
            }
        }
    }

    fn send(&mut self, from: u16, to: u16, message: NodeMessage) {
        if let Some(Some(link)) = self.links.get_mut(&(from, to)) {
            link.push_back(message);
        }
    }

    fn subscribe(&mut self, at: u16) {
        self.next += 1;
        let client = self.next * u64::from(NODES) + u64::from(at);
        let channel = CHANNELS[self.random(2) as usize];
        let node = &mut self.nodes[usize::from(at)];
        node.subscriptions.subscribe(TopicKind::Channel, channel, client, ());
        self.announce(at);
        let node = &mut self.nodes[usize::from(at)];
        node.waiting.push((client, channel, node.announcements.last()));
        self.confirm(at);
    }

    fn unsubscribe(&mut self, at: u16) {
        let node = &mut self.nodes[usize::from(at)];
        let Some((client, channel)) = node.confirmed.pop_first() else { return };
        node.subscriptions.unsubscribe(TopicKind::Channel, channel, client);
        self.announce(at);
        for expected in self.expected.values_mut() {
            expected.remove(&client);
        }
    }

    fn announce(&mut self, at: u16) {
        let node = &mut self.nodes[usize::from(at)];
        if !node.subscriptions.has_changed() {
            return;
        }
        let subscriber_counts = node.subscriptions.take_changes();
        let number = node.announcements.next_number();
        let (begins, ends, flushes_invalidations) = (false, false, false);
        let update = SubscriptionUpdate {
            worker: 0,
            number,
            begins,
            ends,
            flushes_invalidations,
            subscriber_counts,
        };
        for to in (0..NODES).filter(|to| *to != at) {
            self.send(at, to, NodeMessage::Announced(update.clone()));
        }
    }

    fn confirm(&mut self, at: u16) {
        let node = &mut self.nodes[usize::from(at)];
        let announcements = &node.announcements;
        let acknowledged =
            |(_, _, number): &mut (u64, &[u8], u64)| announcements.is_acknowledged(*number);
        let acknowledged: Vec<_> = node.waiting.extract_if(.., acknowledged).collect();
        node.confirmed
            .extend(acknowledged.into_iter().map(|(client, channel, _)| (client, channel)));
    }

    fn publish(&mut self, at: u16) {
        self.next += 1;
        let (number, channel) = (self.next, CHANNELS[self.random(2) as usize]);
        let linked = |to: u16| to == at || self.synced.contains(&(to, at));
        let reachable = (0..NODES).filter(|to| linked(*to));
        let confirmed = reachable.flat_map(|to| &self.nodes[usize::from(to)].confirmed);
        let expected = confirmed.filter(|(_, of)| *of == channel).map(|(client, _)| *client);
        self.expected.insert(number, expected.collect());
        let payload = [&number.to_le_bytes()[..], &at.to_le_bytes()].concat();
        let mut here = Vec::new();
        let subscriptions = &self.nodes[usize::from(at)].subscriptions;
        let reached =
            subscriptions.publish(TopicKind::Channel, channel, |_, to| here.extend(to.keys()));
        here.into_iter().for_each(|client| self.receive(client, &payload));
        for (to, workers) in reached.nodes {
            assert_eq!(workers, worker_bit(0));
            let mut batch = PublishBatch::default();
            let (kind, payload) = (TopicKind::Channel, &payload[..]);
            batch.push(PublishedMessage { workers, kind, channel, payload });
            self.send(at, to.0, NodeMessage::Published(batch.bytes));
        }
    }

    fn receive(&mut self, client: u64, payload: &[u8]) {
        let number = number(payload);
        let from = u16::from_le_bytes([payload[8], payload[9]]);
        assert!(self.received.insert((client, number)), "{client} has received {number} twice");
        let before = self.last.insert((client, from), number);
        assert!(before < Some(number), "{client} has received {number} behind {before:?}");
        if let Some(expected) = self.expected.get_mut(&number) {
            expected.remove(&client);
        }
    }

    /// Delivers the next message on a link. Returns false if there is none.
    fn deliver_next(&mut self, from: u16, to: u16) -> bool {
        let Some(Some(link)) = self.links.get_mut(&(from, to)) else { return false };
        let Some(packet) = link.pop_front() else { return false };
        let node = &mut self.nodes[usize::from(to)];
        match packet {
            NodeMessage::Announced(update) => {
                node.subscriptions.apply_update(NodeId(from), &update);
                if update.ends {
                    self.synced.insert((from, to));
                }
                self.send(to, from, NodeMessage::Known(update.number));
            }
            NodeMessage::Known(number) => {
                node.announcements.acknowledge(UpdateRecipient::Node(NodeId(from)), number);
                self.confirm(to);
            }
            NodeMessage::Published(bytes) => {
                let mut rest = &bytes[..];
                while let Some(message) = PublishedMessage::take(&mut rest) {
                    let mut here = Vec::new();
                    let subscriptions = &self.nodes[usize::from(to)].subscriptions;
                    subscriptions
                        .deliver(message.kind, message.channel, |_, to| here.extend(to.keys()));
                    here.into_iter().for_each(|client| self.receive(client, message.payload));
                }
            }
        }
        true
    }

    fn step(&mut self) {
        let one = self.random(u64::from(NODES)) as u16;
        let other = (one + 1 + self.random(u64::from(NODES) - 1) as u16) % NODES;
        match self.random(40) {
            0 if matches!(self.links.get(&(one, other)), Some(Some(_))) => self.cut(one, other),
            1..4 if matches!(self.links.get(&(one, other)), Some(None)) => self.link(one, other),
            4..8 => self.subscribe(one),
            8..10 => self.unsubscribe(one),
            10..16 => self.publish(one),
            _ => drop(self.deliver_next(one, other)),
        }
        (0..NODES).for_each(|at| self.confirm(at));
    }

    /// Restores all links and delivers all messages in flight.
    fn quiesce(&mut self) {
        for one in 0..NODES {
            for other in one + 1..NODES {
                if matches!(self.links.get(&(one, other)), Some(None)) {
                    self.link(one, other);
                }
            }
        }
        let pairs: Vec<(u16, u16)> = self.links.keys().copied().collect();
        while pairs.iter().any(|(from, to)| self.deliver_next(*from, *to)) {}
    }

    fn check(&self) {
        let missing: Vec<_> =
            self.expected.iter().filter(|(_, expected)| !expected.is_empty()).collect();
        assert!(missing.is_empty(), "not delivered: {missing:?}");
        for channel in CHANNELS {
            let here = |node: &Node| {
                let own = node.confirmed.iter().filter(|(_, of)| *of == channel).count();
                own + node.waiting.iter().filter(|(_, of, _)| *of == channel).count()
            };
            let all: usize = self.nodes.iter().map(here).sum();
            for node in &self.nodes {
                let known = node.subscriptions.clients_of(TopicKind::Channel, channel);
                assert_eq!(known, all as u64, "subscription tables have converged");
            }
        }
    }
}

fn number(payload: &[u8]) -> u64 {
    payload.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)).unwrap_or_default()
}

fn home(client: u64) -> u16 {
    (client % u64::from(NODES)) as u16
}

fn run(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut world = World::new(seed);
        (0..600).for_each(|_| world.step());
        world.quiesce();
        world.check();
    }
}

#[test]
fn messages_after_confirmation_are_delivered_once_in_order() {
    run(0..200);
}

#[test]
#[cfg_attr(not(feature = "testing"), ignore = "needs --features testing")]
fn every_broken_rule_is_detected() {
    for rule in MessageRule::ALL {
        let run = || broken(rule, || run(0..200));
        assert!(
            std::panic::catch_unwind(run).is_err(),
            "no test detected the disabled rule {rule:?}"
        );
    }
}
