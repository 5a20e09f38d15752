//! One worker thread's subscription table: its local subscribers, and the subscriber counts of all
//! other threads in the cluster.

use super::batch::worker_bit;
use super::patterns::{Patterns, literal_prefix};
use super::updates::{SubscriberCount, SubscriptionUpdate};
use super::{MessageRule, TopicKind, WorkerId};
use crate::subscribers::{NameHasher, RemoteCount, Subscribers};
use foldhash::SharedSeed;
use hashbrown::HashMap;
use quorate_base::ids::NodeId;
use quorate_base::rules::enabled;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// The approximate maximum size of the topics in one subscription update, in bytes.
const UPDATE_BYTES: usize = 64 << 10;

/// The subscribers of every topic. `L` is the handle of a local subscriber, which is stored by
/// client id.
#[derive(Debug)]
pub struct SubscriptionTable<L> {
    own: WorkerId,
    channels: Topics<L>,
    shards: Topics<L>,
    /// The clients that use client-side caching.
    trackers: Topics<L>,
    patterns: Patterns<L>,
    /// The number of subscribed topics in the cluster that can receive keyspace events. While it is
    /// 0, those events need not be published.
    keyspace_topics: usize,
    /// The topics whose local subscriber count has changed since the last update was sent.
    changed: BTreeSet<(TopicKind, Box<[u8]>)>,
    /// The number of each remote thread's latest full sync. Counts from earlier syncs are removed
    /// when it ends.
    rounds: BTreeMap<WorkerId, u32>,
    /// The nodes that are currently unreachable. Their subscribers stay in the table, but published
    /// messages skip them.
    cut: BTreeSet<NodeId>,
}

type Topics<L> = HashMap<Box<[u8]>, Subscribers<L>, NameHasher>;

/// The recipients of a published message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recipients {
    /// The number of receiving clients, including clients of other threads and nodes.
    pub clients: u64,
    /// The destination nodes, each with a bitmask of worker threads as in
    /// [`super::PublishedMessage::workers`].
    pub nodes: SmallVec<(NodeId, u64), 2>,
    /// The number of nodes that have subscribers but are unreachable.
    pub missed: u32,
}

/// Returns whether this topic can receive keyspace events.
fn is_keyspace_topic(kind: TopicKind, name: &[u8]) -> bool {
    const BEGINNING: &[u8] = b"__key";
    match kind {
        TopicKind::Channel => name.starts_with(BEGINNING),
        TopicKind::Pattern => {
            let begins = literal_prefix(name);
            begins.starts_with(BEGINNING) || BEGINNING.starts_with(begins)
        }
        TopicKind::Shard | TopicKind::Change => false,
    }
}

impl<L> SubscriptionTable<L> {
    /// Creates the table of a worker thread. `seed` seeds the hash tables and must be unknown to
    /// clients.
    pub fn new(own: WorkerId, seed: u64) -> SubscriptionTable<L> {
        let hasher = NameHasher::with_seed(seed, SharedSeed::global_fixed());
        SubscriptionTable {
            own,
            channels: Topics::with_hasher(hasher.clone()),
            shards: Topics::with_hasher(hasher.clone()),
            trackers: Topics::with_hasher(hasher.clone()),
            patterns: Patterns::new(hasher),
            keyspace_topics: 0,
            changed: BTreeSet::new(),
            rounds: BTreeMap::new(),
            cut: BTreeSet::new(),
        }
    }

    fn topics(&self, kind: TopicKind) -> &Topics<L> {
        match kind {
            TopicKind::Shard => &self.shards,
            TopicKind::Change => &self.trackers,
            TopicKind::Channel | TopicKind::Pattern => &self.channels,
        }
    }

    fn change(&mut self, kind: TopicKind, name: &[u8], change: impl FnOnce(&mut Subscribers<L>)) {
        let may_be = is_keyspace_topic(kind, name);
        let was_there = may_be && self.has(kind, name);
        self.change_subscribers(kind, name, change);
        if may_be {
            let is_there = self.has(kind, name);
            self.keyspace_topics =
                self.keyspace_topics + usize::from(is_there) - usize::from(was_there);
        }
    }

    fn has(&self, kind: TopicKind, name: &[u8]) -> bool {
        match kind {
            TopicKind::Pattern => self.patterns.get(name).is_some(),
            kind => self.topics(kind).contains_key(name),
        }
    }

    fn change_subscribers(
        &mut self,
        kind: TopicKind,
        name: &[u8],
        change: impl FnOnce(&mut Subscribers<L>),
    ) {
        let topics = match kind {
            TopicKind::Pattern => return self.patterns.change(name, change),
            TopicKind::Channel => &mut self.channels,
            TopicKind::Shard => &mut self.shards,
            TopicKind::Change => &mut self.trackers,
        };
        let subscribers = topics.entry(name.into()).or_default();
        change(subscribers);
        if subscribers.is_empty() {
            topics.remove(name);
        }
    }

    /// Subscribes a local client to a topic.
    pub fn subscribe(&mut self, kind: TopicKind, name: &[u8], client: u64, subscriber: L) {
        self.change(kind, name, |subscribers| drop(subscribers.local.insert(client, subscriber)));
        self.changed.insert((kind, name.into()));
    }

    /// Unsubscribes a local client from a topic.
    pub fn unsubscribe(&mut self, kind: TopicKind, name: &[u8], client: u64) {
        self.change(kind, name, |subscribers| drop(subscribers.local.remove(&client)));
        self.changed.insert((kind, name.into()));
    }

    /// Returns the recipients of a message in the whole cluster, without sending it. Calls `visit`
    /// with the local subscribers of each matching topic, and with the pattern if the topic is one.
    #[inline]
    pub fn publish(
        &self,
        kind: TopicKind,
        channel: &[u8],
        mut visit: impl FnMut(Option<&[u8]>, &BTreeMap<u64, L>),
    ) -> Recipients {
        let mut reached = Recipients::default();
        let mut missed = SmallVec::<NodeId, 2>::new();
        let mut reach = |pattern: Option<&[u8]>, subscribers: &Subscribers<L>| {
            reached.clients += subscribers.local.len() as u64;
            if !subscribers.local.is_empty() {
                visit(pattern, &subscribers.local);
            }
            for there in &subscribers.remote {
                let (node, bit) = (there.place.node, worker_bit(there.place.worker));
                if self.cut.contains(&node) {
                    if !missed.contains(&node) {
                        missed.push(node);
                    }
                    continue;
                }
                reached.clients += u64::from(there.clients);
                match reached.nodes.iter_mut().find(|(known, _)| *known == node) {
                    Some((_, workers)) => *workers |= bit,
                    None => reached.nodes.push((node, bit)),
                }
            }
        };
        if let Some(subscribers) = self.topics(kind).get(channel) {
            reach(None, subscribers);
        }
        if kind == TopicKind::Channel && self.patterns.len() > 0 {
            self.patterns
                .matching(channel, |pattern, subscribers| reach(Some(pattern), subscribers));
        }
        reached.missed = missed.len() as u32;
        reached
    }

    /// Calls `visit` with the local subscribers of a message from another worker thread.
    pub fn deliver(
        &self,
        kind: TopicKind,
        channel: &[u8],
        mut visit: impl FnMut(Option<&[u8]>, &BTreeMap<u64, L>),
    ) {
        if let Some(subscribers) = self.topics(kind).get(channel) {
            visit(None, &subscribers.local);
        }
        if kind == TopicKind::Channel && self.patterns.len() > 0 {
            self.patterns.matching(channel, |pattern, subscribers| {
                visit(Some(pattern), &subscribers.local);
            });
        }
    }

    /// Returns whether any client in the cluster subscribes to this channel or to any pattern,
    /// matching or not. This is a cheap check to skip publishing.
    #[inline]
    pub fn may_reach(&self, channel: &[u8]) -> bool {
        self.patterns.len() > 0 || self.channels.contains_key(channel)
    }

    /// Returns whether any client in the cluster uses client-side caching.
    #[inline]
    pub fn has_trackers(&self) -> bool {
        !self.trackers.is_empty()
    }

    /// Returns whether the given local client subscribes to this channel.
    pub fn is_subscribed(&self, channel: &[u8], client: u64) -> bool {
        self.channels
            .get(channel)
            .is_some_and(|subscribers| subscribers.local.contains_key(&client))
    }

    /// Returns whether any client in the cluster can receive keyspace events.
    #[inline]
    pub fn has_keyspace_subscribers(&self) -> bool {
        self.keyspace_topics > 0
    }

    /// Returns whether local subscriber counts have changed and must still be sent to the other
    /// worker threads.
    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    fn local_count(&self, kind: TopicKind, name: &[u8]) -> u32 {
        let subscribers = match kind {
            TopicKind::Pattern => self.patterns.get(name),
            kind => self.topics(kind).get(name),
        };
        subscribers.map_or(0, |subscribers| subscribers.local.len() as u32)
    }

    /// Removes and returns the changed subscriber counts, up to the size of one update. More may
    /// remain ([`SubscriptionTable::has_changed`]).
    pub fn take_changes(&mut self) -> Vec<SubscriberCount> {
        let (mut counts, mut bytes) = (Vec::new(), 0);
        while bytes < UPDATE_BYTES
            && let Some((kind, name)) = self.changed.pop_first()
        {
            bytes += name.len() + super::TOPIC_BYTES;
            let clients = self.local_count(kind, &name);
            counts.push(SubscriberCount { kind, name: name.into_vec().into(), clients });
        }
        counts
    }

    /// Returns all local subscriber counts for a full sync, split into updates of bounded size.
    /// There is always at least one update.
    pub fn full_sync(&self) -> Vec<Vec<SubscriberCount>> {
        let channels = self.channels.iter().map(|(name, one)| (TopicKind::Channel, &**name, one));
        let shards = self.shards.iter().map(|(name, one)| (TopicKind::Shard, &**name, one));
        let trackers = self.trackers.iter().map(|(name, one)| (TopicKind::Change, &**name, one));
        let patterns = self.patterns.iter().map(|(name, one)| (TopicKind::Pattern, name, one));
        let (mut parts, mut bytes) = (vec![Vec::new()], 0);
        for (kind, name, subscribers) in channels.chain(shards).chain(trackers).chain(patterns) {
            if subscribers.local.is_empty() || !enabled(MessageRule::LinksStartWithFullSync) {
                continue;
            }
            if bytes > UPDATE_BYTES {
                parts.push(Vec::new());
                bytes = 0;
            }
            bytes += name.len() + super::TOPIC_BYTES;
            let (name, clients) = (name.to_vec().into(), subscribers.local.len() as u32);
            if let Some(part) = parts.last_mut() {
                part.push(SubscriberCount { kind, name, clients });
            }
        }
        parts
    }

    /// Applies a subscription update from another worker thread, of this node or another.
    pub fn apply_update(&mut self, node: NodeId, update: &SubscriptionUpdate) {
        let place = WorkerId { node, worker: update.worker };
        if place == self.own {
            return;
        }
        let round = self.rounds.entry(place).or_default();
        if update.begins {
            *round = round.wrapping_add(1);
        }
        let round = *round;
        for SubscriberCount { kind, name, clients } in &update.subscriber_counts {
            self.change(*kind, name, |subscribers| {
                subscribers.set_remote_count(place, round, *clients)
            });
        }
        if update.ends && enabled(MessageRule::FullSyncRemovesOmittedTopics) {
            self.forget(|there| there.place == place && there.round != round);
        }
    }

    /// Removes all subscribers of a node whose process has exited.
    pub fn forget_node(&mut self, node: NodeId) {
        self.rounds.retain(|place, _| place.node != node);
        self.forget(|there| there.place.node == node);
    }

    fn forget(&mut self, is_gone: impl Fn(&RemoteCount) -> bool) {
        let forget =
            |subscribers: &mut Subscribers<L>| subscribers.remote.retain(|there| !is_gone(there));
        for topics in [&mut self.channels, &mut self.shards, &mut self.trackers] {
            topics.retain(|_, subscribers| {
                forget(subscribers);
                !subscribers.is_empty()
            });
        }
        self.patterns.change_all(forget);
        let channels = self.channels.keys().map(|name| (TopicKind::Channel, &**name));
        let patterns = self.patterns.iter().map(|(name, _)| (TopicKind::Pattern, name));
        let about_keys =
            channels.chain(patterns).filter(|(kind, name)| is_keyspace_topic(*kind, name));
        self.keyspace_topics = about_keys.count();
    }

    /// Sets whether a node is unreachable. While it is, `publish` counts the node as missed instead
    /// of listing it as a destination. Its subscriptions are kept.
    pub fn cut(&mut self, node: NodeId, is_cut: bool) {
        match is_cut {
            true => self.cut.insert(node),
            false => self.cut.remove(&node),
        };
    }

    /// Returns the number of clients in the cluster that subscribe to a channel by name.
    pub fn clients_of(&self, kind: TopicKind, channel: &[u8]) -> u64 {
        self.topics(kind).get(channel).map_or(0, Subscribers::clients)
    }

    /// Returns the number of clients of this node that subscribe to a channel by name.
    pub fn node_clients_of(&self, kind: TopicKind, channel: &[u8]) -> u64 {
        self.topics(kind).get(channel).map_or(0, |all| all.clients_on_node(self.own))
    }

    /// Returns the number of patterns that clients of this node subscribe to.
    pub fn node_pattern_count(&self) -> usize {
        self.patterns.iter().filter(|(_, all)| all.clients_on_node(self.own) > 0).count()
    }

    /// Returns the channels that have subscribers by name anywhere in the cluster.
    pub fn channels(&self, kind: TopicKind) -> impl Iterator<Item = &[u8]> {
        self.topics(kind).keys().map(|name| &**name)
    }

    /// Returns the number of channels that have subscribers.
    pub fn channel_count(&self, kind: TopicKind) -> usize {
        self.topics(kind).len()
    }

    /// Returns the number of subscribed patterns in the cluster.
    pub fn pattern_count(&self) -> usize {
        self.patterns.len()
    }

    /// Returns the total matching cost ([`super::pattern_cost`]) of all subscribed patterns in the
    /// cluster, which limits new pattern subscriptions.
    pub fn patterns_cost(&self) -> usize {
        self.patterns.cost()
    }
}
