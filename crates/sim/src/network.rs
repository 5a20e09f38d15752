//! The simulated network: actors, messages, and links that slow down, break and recover.
//!
//! Messages from one actor to another arrive in order, or are lost when the link breaks. There is
//! no order between different pairs of actors. If a sender has lost its link to the receiver or
//! suspects a failure, it also sends some commit messages, such as votes, through every reachable
//! third node. These copies can arrive out of order.

use super::world::{NODES, PARTITIONS, World, node_id};
use bytes::Bytes;
use quorate_base::ids::{Incarnation, NodeId, PartitionId, Term, TxnId};
use quorate_batch::{Batch, Replies};
use quorate_txn::coordinator::{ClientTxn, NextStep};
use quorate_txn::protocol::{Ticket, ToCoordinator, ToLocks, ToPartition, TxnRequest, TxnResult};
use std::collections::{BTreeMap, VecDeque};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Actor {
    /// A Bucket, identified by its node and its index.
    Bucket(usize, usize),
    Locks(usize),
    Coordinator(usize),
    /// A node's router, which receives leader announcements. Announcements and responses travel on
    /// different streams, so either can overtake the other.
    Router(usize),
    Client(usize),
    /// A node's Peer actors, which receive the relayed messages of other nodes.
    Peer(usize),
    Disk(usize),
}

impl Actor {
    pub(super) fn node(self) -> Option<usize> {
        match self {
            Actor::Bucket(node, _)
            | Actor::Peer(node)
            | Actor::Disk(node)
            | Actor::Locks(node)
            | Actor::Coordinator(node)
            | Actor::Router(node) => Some(node),
            Actor::Client(_) => None,
        }
    }
}

#[derive(Debug)]
pub(super) enum Message {
    Raft(PartitionId, Bytes),
    Leads(PartitionId, NodeId, Term),
    Partition(PartitionId, ToPartition),
    Coordinator(ToCoordinator),
    Locks(ToLocks),
    Grant(PartitionId, Ticket),
    Execute(usize, Batch),
    Persisted(Vec<(PartitionId, u64)>),
    Begin(usize, TxnRequest),
    BeginAll(Vec<ClientTxn>),
    Step(TxnId, NextStep),
    Replied(usize, Replies),
    Ended(usize, TxnResult),
    /// A message that a third node forwards to the given actor, because the sender has lost or
    /// suspects the destination.
    Relay(Actor, Box<Message>),
}

pub(super) fn to_clients(
    queues: &BTreeMap<(Actor, Actor), VecDeque<Message>>,
    node: usize,
) -> bool {
    queues.keys().any(|(from, to)| from.node() == Some(node) && to.node().is_none())
}

impl World {
    pub(super) fn send(&mut self, from: Actor, to: Actor, message: Message) {
        if (self.loses)(&message) {
            return;
        }
        if let (Some(one), Some(other)) = (from.node(), to.node()) {
            if self.is_down(one, other) || self.suspected.contains(&(one, other)) {
                self.relay(from, to, &message);
            }
            if self.is_cut(one, other) {
                return;
            }
        }
        self.queues.entry((from, to)).or_default().push_back(message);
    }

    fn is_cut(&self, one: usize, other: usize) -> bool {
        self.cut.contains(&(one.min(other), one.max(other)))
    }

    /// Sends a copy of a message through every reachable third node, if the message may be relayed.
    fn relay(&mut self, from: Actor, to: Actor, message: &Message) {
        let copy = || match message {
            Message::Partition(id, message) => message
                .may_be_relayed(*id, |id| self.kind.is_replicated(id))
                .then(|| Message::Partition(*id, message.clone())),
            Message::Coordinator(message) => {
                message.may_be_relayed().then(|| Message::Coordinator(message.clone()))
            }
            _ => None,
        };
        let passed: Vec<_> = (0..NODES)
            .filter(|third| Some(*third) != to.node() && Some(*third) != from.node())
            .filter(|third| from.node().is_some_and(|node| !self.is_cut(node, *third)))
            .filter_map(|third| Some((third, copy()?)))
            .collect();
        for (third, copy) in passed {
            let copy = Message::Relay(to, Box::new(copy));
            self.queues.entry((from, Actor::Peer(third))).or_default().push_back(copy);
        }
    }

    /// Forwards a relayed message, unless this node cannot reach the destination either.
    pub(super) fn forward(&mut self, node: usize, to: Actor, message: Message) {
        if to.node().is_some_and(|other| !self.is_cut(node, other)) {
            self.queues.entry((Actor::Peer(node), to)).or_default().push_back(message);
        }
    }

    pub(super) fn is_slow(&self, pair: (Actor, Actor)) -> bool {
        self.slow.get(&pair).is_some_and(|until| self.now < *until)
    }

    pub(super) fn drop_between(&mut self, one: usize, other: usize) {
        self.queues.retain(|(from, to), _| match (from.node(), to.node()) {
            (Some(from), Some(to)) => {
                (from.min(to), from.max(to)) != (one.min(other), one.max(other))
            }
            _ => true,
        });
    }

    /// Delivers all messages in flight from one node to another.
    pub(super) fn flush_between(&mut self, from: usize, to: usize) {
        let pairs: Vec<(Actor, Actor)> = self.queues.keys().copied().collect();
        for pair in pairs {
            if pair.0.node() != Some(from) || pair.1.node() != Some(to) {
                continue;
            }
            while let Some(message) = self.queues.get_mut(&pair).and_then(VecDeque::pop_front) {
                self.deliver(pair.1, message);
            }
        }
    }

    pub(super) fn cut(&mut self, one: usize, other: usize) {
        if self.cut.insert((one.min(other), one.max(other))) {
            self.drop_between(one, other);
            self.unnoticed.extend([(one, other), (other, one)]);
        }
    }

    /// Makes a node detect that its link to `other` is cut. The two ends detect a cut at different
    /// times.
    pub(super) fn notice(&mut self, node: usize, other: usize) {
        if self.unnoticed.remove(&(node, other)) {
            self.node_down(node, other, None);
        }
    }

    pub(super) fn heal(&mut self, one: usize, other: usize) {
        if self.cut.remove(&(one.min(other), one.max(other))) {
            // Both ends must detect the loss of the old link before a new link comes up.
            self.notice(one, other);
            self.notice(other, one);
            self.node_up(one, other);
            self.node_up(other, one);
        }
    }

    /// Returns whether a node has detected that `other` is unreachable.
    pub(super) fn is_down(&self, node: usize, other: usize) -> bool {
        self.cut.contains(&(node.min(other), node.max(other)))
            && !self.unnoticed.contains(&(node, other))
    }

    /// Makes a node suspect a connected peer, possibly wrongly.
    pub(super) fn suspect(&mut self, node: usize, other: usize) {
        if self.is_down(node, other) || !self.suspected.insert((node, other)) {
            return;
        }
        self.with_bucket(node, |bucket, now, out| {
            bucket.node_suspected(node_id(other), now, out);
        });
        let now = self.now(node);
        let mut effects = Vec::new();
        self.coordinators[node].node_suspected(node_id(other), now, &mut effects);
        self.txn_effects(node, effects);
    }

    pub(super) fn trust(&mut self, node: usize, other: usize) {
        if self.suspected.remove(&(node, other)) {
            self.with_bucket(node, |bucket, now, _| bucket.node_trusted(node_id(other), now));
            self.coordinators[node].node_trusted(node_id(other));
        }
    }

    pub(super) fn node_up(&mut self, node: usize, other: usize) {
        self.suspected.remove(&(node, other));
        let incarnation = self.incarnations[other];
        self.with_bucket(node, |bucket, now, out| {
            bucket.node_up(node_id(other), incarnation, now, out)
        });
        for partition in 0..PARTITIONS {
            let id = PartitionId(partition as u32);
            if self.leader(node, id) == node {
                let term = self.topologies[node].term(id);
                let leads = Message::Leads(id, node_id(node), term);
                let from = self.home(node, id);
                self.send(from, Actor::Router(other), leads);
            }
        }
        let now = self.now(node);
        let mut effects = Vec::new();
        self.coordinators[node].node_up(node_id(other), incarnation, now, &mut effects);
        self.txn_effects(node, effects);
    }

    pub(super) fn node_down(&mut self, node: usize, other: usize, ended: Option<Incarnation>) {
        self.suspected.remove(&(node, other));
        self.with_bucket(node, |bucket, now, out| {
            bucket.node_down(node_id(other), ended, now, out)
        });
        let now = self.now(node);
        let mut effects = Vec::new();
        self.coordinators[node].node_down(node_id(other), now, &mut effects);
        self.txn_effects(node, effects);
    }
}
