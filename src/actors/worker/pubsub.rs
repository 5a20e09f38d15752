//! Pub/sub on a worker thread: its subscription table ([`SubscriptionTable`]), and the sending and
//! delivery of messages.
//!
//! A published message is appended at once to the [`OutputBuffer`] of each subscriber on this
//! thread, and to a [`PublishBatch`] for each node with other subscribers. The first message queues
//! a [`FlushPubSub`] for the thread's Bucket actor, which then flushes both kinds of buffer.
//! Messages published in the meantime share that flush.
//!
//! Nodes acknowledge each batch. The unacknowledged bytes per node are bounded: above the limit,
//! this thread's clients wait, unless that node is unresponsive. Batches in flight when a link
//! breaks are counted as lost.

use super::backlog::Chunk;
use super::clients::output::{LARGE_MESSAGE_BYTES, OutputBuffer, Outputs};
use super::setup::WorkerSetup;
use crate::actors::messages::bucket::{BucketAddress, FlushPubSub, PubSubAck};
use crate::actors::messages::peer::SendPacket;
use crate::actors::router::Router;
use bytes::Bytes;
use quorate_base::ids::{NodeId, Now};
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::barrier::Hello;
use quorate_commands::pubsub::{message, message_head};
use quorate_commands::reply::Reply;
use quorate_commands::settings::Settings;
use quorate_pubsub::updates::{SubscriberCount, SubscriptionUpdate, UpdateAcks, UpdateRecipient};
use quorate_pubsub::{
    CatchUps, HeldEvents, MessageCounts, PublishBatch, PublishedMessage, Recipients, SendWindow,
    SubscriptionTable, TopicKind, WorkerId, worker_bit,
};
use quorate_store::events::{EventClasses, KeyEvent};
use quorate_wire::Packet;
use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The payload of a change message that invalidates all keys.
const ALL_KEYS: &[u8] = &[0, 0];

/// The bytes that a message needs besides its channel and payload, unless its pattern is long.
const MESSAGE_FRAME_BYTES: usize = 96;

/// The size in bytes at which a new publish batch is started.
const PUBLISH_BATCH_BYTES: usize = 1 << 20;

/// A worker thread's pub/sub state.
#[derive(Debug)]
pub struct PubSub {
    router: Arc<Router>,
    /// This thread's Bucket.
    bucket: BucketAddress,
    clock: fn() -> Now,
    outputs: Rc<Outputs>,
    own: WorkerId,
    subscriptions: RefCell<SubscriptionTable<Rc<OutputBuffer>>>,
    announcements: RefCell<UpdateAcks>,
    /// The pending batches for each node. This node's entry is for its other threads.
    batches: RefCell<BTreeMap<NodeId, Vec<PublishBatch>>>,
    windows: RefCell<BTreeMap<NodeId, SendWindow>>,
    is_backlogged: Cell<bool>,
    /// The output buffers that have unsent messages.
    pending_outputs: RefCell<Vec<Rc<OutputBuffer>>>,
    flush_scheduled: Cell<bool>,
    /// The Sessions waiting for the acknowledgement of a subscription update or of published
    /// messages.
    waiting: RefCell<Vec<Waker>>,
    catch_ups: RefCell<CatchUps>,
    held_events: RefCell<HeldEvents>,
    counts: Cell<MessageCounts>,
    events: Cell<EventClasses>,
    /// Whether the next subscription update must ask all threads in the cluster to flush their
    /// pending key changes and subscriptions, because a client needs them.
    needs_sync: Cell<bool>,
}

/// Returns a publish batch that invalidates all keys of tracking clients, for a node that has
/// missed key changes.
fn gap() -> PublishBatch {
    let mut gap = PublishBatch::default();
    gap.push(PublishedMessage {
        workers: u64::MAX,
        kind: TopicKind::Change,
        channel: b"",
        payload: ALL_KEYS,
    });
    gap
}

impl PubSub {
    pub(super) fn new(
        router: Arc<Router>,
        bucket: BucketAddress,
        worker: u16,
        setup: &WorkerSetup,
        outputs: Rc<Outputs>,
    ) -> PubSub {
        let own = WorkerId { node: router.node, worker };
        let mut announcements = UpdateAcks::default();
        let others = (0..router.buckets.len() as u16).filter(|other| *other != worker);
        others.for_each(|other| announcements.join(UpdateRecipient::Worker(other)));
        PubSub {
            router,
            bucket,
            clock: setup.clock,
            outputs,
            own,
            subscriptions: RefCell::new(SubscriptionTable::new(
                own,
                setup.hasher.digest(b"channels"),
            )),
            announcements: RefCell::new(announcements),
            batches: RefCell::default(),
            windows: RefCell::default(),
            is_backlogged: Cell::default(),
            pending_outputs: RefCell::default(),
            flush_scheduled: Cell::default(),
            waiting: RefCell::default(),
            catch_ups: RefCell::new(CatchUps::new(own.node, (setup.clock)().mono)),
            held_events: RefCell::default(),
            counts: Cell::default(),
            events: Cell::default(),
            needs_sync: Cell::default(),
        }
    }

    pub(super) fn configure(&self, settings: &Settings) {
        self.events.set(settings.events());
    }

    fn count(&self, count: impl FnOnce(&mut MessageCounts)) {
        let mut counts = self.counts.get();
        count(&mut counts);
        self.counts.set(counts);
    }

    /// Wakes the Sessions that wait in [`PubSub::poll_until`].
    pub(super) fn wake_all(&self) {
        self.waiting.take().into_iter().for_each(Waker::wake);
    }

    /// Delivers a message to this thread's subscribers of one topic. A large payload is encoded
    /// into `shared` once, for all of the message's topics.
    fn deliver(
        &self,
        message: &PublishedMessage<'_>,
        pattern: Option<&[u8]>,
        to: &BTreeMap<u64, Rc<OutputBuffer>>,
        shared: &OnceCell<Rc<Chunk>>,
    ) {
        let PublishedMessage { kind, channel, payload, .. } = *message;
        let shared = (payload.len() > LARGE_MESSAGE_BYTES)
            .then(|| shared.get_or_init(|| self.outputs.share(payload)));
        // The RESP2 and RESP3 encodings, each built on first use.
        let mut forms = [Vec::new(), Vec::new()];
        for output in to.values() {
            let resp3 = output.reads_resp3();
            let form = &mut forms[usize::from(resp3)];
            if form.is_empty() {
                let copied = if shared.is_some() { 0 } else { payload.len() };
                form.reserve(MESSAGE_FRAME_BYTES + channel.len() + copied);
                let reply = &mut Reply::new(form, resp3);
                match shared {
                    Some(_) => message_head(kind, pattern, channel, reply),
                    None => self::message(kind, pattern, channel, payload, reply),
                }
            }
            if let Some(payload) = shared {
                output.push_shared(form, payload);
            } else if output.push(form) {
                self.pending_outputs.borrow_mut().push(output.clone());
            }
        }
        self.count(|counts| counts.delivered += to.len() as u64);
    }

    /// Removes the matching batches from a node's send window. Returns the number of messages in
    /// them.
    fn acknowledge(&self, node: NodeId, is_stable: impl Fn(u64) -> bool) -> u32 {
        self.windows.borrow_mut().get_mut(&node).map_or(0, |to| to.remove_batches(is_stable))
    }

    fn update_backpressure(&self) {
        let is_backlogged = self.windows.borrow().values().any(SendWindow::is_full);
        if self.is_backlogged.replace(is_backlogged) && !is_backlogged {
            self.wake_all();
        }
    }

    /// Publishes a message. Returns the number of subscribers in the cluster. Key changes go only
    /// to other threads.
    pub fn publish(&self, kind: TopicKind, channel: &[u8], payload: &[u8]) -> u64 {
        let mut message = PublishedMessage { workers: 0, kind, channel, payload };
        let (subscriptions, shared) = (self.subscriptions.borrow(), OnceCell::new());
        let reached = subscriptions.publish(kind, channel, |pattern, to| match kind {
            TopicKind::Change => {}
            _ => self.deliver(&message, pattern, to, &shared),
        });
        drop(subscriptions);
        let Recipients { clients, nodes, missed } = reached;
        for (node, arbiters) in nodes {
            message.workers = arbiters;
            let mut batches = self.batches.borrow_mut();
            let batches = batches.entry(node).or_default();
            match batches.last_mut().filter(|last| last.bytes.len() < PUBLISH_BATCH_BYTES) {
                Some(last) => last.push(message),
                None => {
                    let mut batch = PublishBatch::default();
                    batch.push(message);
                    batches.push(batch);
                }
            }
        }
        if kind != TopicKind::Change {
            self.count(|counts| {
                counts.published += 1;
                counts.lost += u64::from(missed);
            });
        }
        if clients > 0 {
            self.schedule_flush();
        }
        clients
    }

    /// Schedules a flush of messages and subscription updates after the current turn.
    fn schedule_flush(&self) {
        if !self.flush_scheduled.replace(true) {
            self.bucket.do_send(FlushPubSub);
        }
    }

    /// Sends the pending subscription updates and messages.
    pub fn flush(&self) {
        self.flush_scheduled.set(false);
        if self.has_announcement() {
            let flushes_invalidations = self.needs_sync.take();
            loop {
                let mut subscriptions = self.subscriptions.borrow_mut();
                let (subscriber_counts, is_last) =
                    (subscriptions.take_changes(), !subscriptions.has_changed());
                drop(subscriptions);
                self.announce(subscriber_counts, flushes_invalidations, is_last);
                if is_last {
                    break;
                }
            }
        }
        self.queue_gap_notices();
        let batches = self.batches.take();
        for (node, batches) in batches {
            batches.into_iter().for_each(|batch| self.send_batch(node, batch));
        }
        // Sending these does not schedule another flush.
        let mut outputs = self.pending_outputs.take();
        outputs.iter().for_each(|output| output.send_messages());
        outputs.clear();
        self.pending_outputs.replace(outputs);
    }

    /// Queues an invalidation of all keys for each node that has missed key changes, once its send
    /// window has space.
    fn queue_gap_notices(&self) {
        let mut windows = self.windows.borrow_mut();
        for (node, to) in windows.iter_mut() {
            if to.take_gap(false) {
                self.batches.borrow_mut().entry(*node).or_default().insert(0, gap());
            }
        }
    }

    /// Answers a node's sync request: sends all pending changes, and an invalidation of all keys if
    /// some were dropped.
    pub fn answer_sync(&self, node: NodeId) {
        self.flush();
        let mut windows = self.windows.borrow_mut();
        let Some(to) = windows.get_mut(&node) else { return };
        if to.take_gap(true) {
            let gap = gap();
            let number = to.send_anyway(gap.bytes.len(), gap.messages);
            drop(windows);
            self.transmit_batch(node, number, gap);
        }
    }

    fn send_batch(&self, node: NodeId, batch: PublishBatch) {
        let mut windows = self.windows.borrow_mut();
        let number = windows.entry(node).or_default().send(batch.bytes.len(), batch.messages);
        drop(windows);
        match number {
            Some(number) => self.transmit_batch(node, number, batch),
            None => self.count(|counts| counts.lost += u64::from(batch.messages)),
        }
    }

    fn transmit_batch(&self, node: NodeId, number: u64, batch: PublishBatch) {
        self.update_backpressure();
        let worker = self.own.worker;
        if node == self.router.node {
            let taken =
                self.router.deliver_messages(Some(worker), batch.workers, batch.bytes.into());
            let bucket = self.bucket.clone();
            actix_rt::spawn(async move {
                taken.await;
                bucket.do_send(PubSubAck::Published(node, number));
            });
        } else if let Some(peer) = self.router.pubsub_peer(node) {
            let PublishBatch { bytes, workers, .. } = batch;
            let bytes = serde_bytes::ByteBuf::from(bytes);
            peer.do_send(SendPacket(Packet::Published { worker, number, workers, bytes }));
        }
    }

    /// Broadcasts this thread's subscriber counts to all other worker threads in the cluster.
    fn announce(
        &self,
        subscriber_counts: Vec<SubscriberCount>,
        flushes_invalidations: bool,
        is_last: bool,
    ) {
        // Only the last part of an update is numbered, so its acknowledgement covers all parts.
        let number = match is_last {
            true => self.announcements.borrow_mut().next_number(),
            false => 0,
        };
        let worker = self.own.worker;
        let update = SubscriptionUpdate {
            worker,
            number,
            begins: false,
            ends: false,
            flushes_invalidations,
            subscriber_counts,
        };
        let updated = self.router.broadcast_subscriptions(self.router.node, update.clone());
        let bucket = self.bucket.clone();
        actix_rt::spawn(async move {
            updated.await;
            // Go through the mailbox, so that messages that the other threads sent earlier are
            // handled first.
            bucket.do_send(PubSubAck::LocalUpdate(number));
        });
        // An update takes the connection of this thread's reads, which must not overtake it.
        for (_, peer) in self.router.peers() {
            peer.do_send(SendPacket(Packet::SubscriptionUpdate(update.clone())));
        }
        // If there are no recipients, the update counts as acknowledged already.
        self.wake_all();
    }

    /// Subscribes a client of this thread to a topic.
    pub fn subscribe(&self, kind: TopicKind, name: &[u8], client: u64, output: &Rc<OutputBuffer>) {
        self.subscriptions.borrow_mut().subscribe(kind, name, client, output.clone());
        self.schedule_flush();
    }

    /// Unsubscribes a client of this thread from a topic.
    pub fn unsubscribe(&self, kind: TopicKind, name: &[u8], client: u64) {
        self.subscriptions.borrow_mut().unsubscribe(kind, name, client);
        self.schedule_flush();
    }

    /// Returns the number of the subscription update, sent or pending, that covers all changes so
    /// far. Callers wait for its acknowledgement before they confirm a command.
    pub fn next_announcement(&self) -> u64 {
        let last = self.announcements.borrow().last();
        last + u64::from(self.has_announcement())
    }

    fn has_announcement(&self) -> bool {
        self.needs_sync.get() || self.subscriptions.borrow().has_changed()
    }

    /// Returns whether the core must produce key events. Keyspace events are produced even without
    /// a known subscriber, because a catch-up may still find one.
    pub fn needs_key_events(&self) -> bool {
        self.events.get().any() || self.subscriptions.borrow().has_trackers()
    }

    /// Advances this thread's *catch-up*: after a start or a stall, the thread waits for the
    /// subscriptions that it may have missed ([`CatchUps`]). Returns the number of the catch-up
    /// that must end before a new message is published, if any.
    ///
    /// The Bucket also calls this on each tick, so that an idle thread does not count as stalled.
    pub fn catch_up(&self) -> Option<u64> {
        let mut catch_ups = self.catch_ups.borrow_mut();
        let before = catch_ups.completed();
        if before == catch_ups.required() && !self.router.has_peers() {
            return None;
        }
        let map = || (self.router.map().revision, self.router.other_nodes());
        if let Some(number) = catch_ups.advance((self.clock)().mono, map) {
            let WorkerId { node, worker } = self.own;
            for (_, peer) in self.router.peers().iter().filter(|(id, _)| catch_ups.is_linked(*id)) {
                peer.do_send(SendPacket(Packet::SubscriptionProbe { worker, number }));
            }
            self.bucket.do_send(PubSubAck::ProbeReply { node, number, map_revision: 0 });
        }
        let (required, completed) = (catch_ups.required(), catch_ups.completed());
        drop(catch_ups);
        if completed > before {
            self.release_events(completed);
            self.wake_all();
        }
        (required > completed).then_some(required)
    }

    /// Polls until the catch-up `number` has ended.
    pub fn poll_caught_up(&self, number: u64, context: &Context<'_>) -> Poll<()> {
        self.poll_until(self.catch_ups.borrow().completed() >= number, context)
    }

    /// Records that the node has started serving.
    pub fn on_serving(&self) {
        if self.router.has_peers() {
            self.catch_ups.borrow_mut().on_serving((self.clock)().mono);
            self.catch_up();
        }
    }

    /// Replies to another node's probe, on the connection of this thread's subscription updates.
    pub fn answer_probe(&self, WorkerId { node, worker }: WorkerId, number: u64) {
        let map_revision = self.router.map().revision;
        if let Some(peer) = self.router.peer(node) {
            peer.do_send(SendPacket(Packet::SubscriptionsSent { worker, number, map_revision }));
        }
    }

    /// Records a reply to this thread's probe.
    pub fn on_probe_reply(&self, node: NodeId, number: u64, map_revision: u64) {
        self.catch_ups.borrow_mut().on_reply(node, number, map_revision);
        self.catch_up();
    }

    /// Requests that all worker threads in the cluster flush their pending changes. Returns the
    /// number of the update that carries the request. A thread acknowledges it only after sending
    /// the changes of all previously acknowledged writes.
    pub fn request_sync(&self) -> u64 {
        self.needs_sync.set(true);
        self.schedule_flush();
        self.next_announcement()
    }

    /// Returns whether a sync request is pending, so that keyspace events must be flushed now.
    pub fn is_sync_requested(&self) -> bool {
        self.needs_sync.get()
    }

    /// Pushes a message to a single client of this thread.
    pub(super) fn push_to(&self, output: &Rc<OutputBuffer>, message: &[u8]) {
        if output.push(message) {
            self.pending_outputs.borrow_mut().push(output.clone());
        }
        self.schedule_flush();
    }

    /// Publishes keyspace events, or holds them until this thread has caught up.
    pub fn publish_events(&self, events: &[KeyEvent]) {
        if !self.events.get().any() {
            return;
        }
        let Some(number) = self.catch_up().filter(|_| enabled(Rule::EventsWaitForTheCatchUp))
        else {
            if self.subscriptions.borrow().has_keyspace_subscribers() {
                events.iter().for_each(|event| self.publish_event(event));
            }
            return;
        };
        events.iter().for_each(|event| self.held_events.borrow_mut().push(number, event.clone()));
        self.release_events(0);
    }

    /// Publishes the events that have waited for the catch-ups up to `completed`, or exceed the
    /// limit.
    fn release_events(&self, completed: u64) {
        let mut held = self.held_events.borrow_mut();
        while let Some(event) = held.pop_due(completed) {
            self.publish_event(&event);
        }
    }

    /// Publishes a keyspace event on its `__keyspace@` and `__keyevent@` channels, as far as
    /// `notify-keyspace-events` enables them.
    fn publish_event(&self, key_event: &KeyEvent) {
        let (KeyEvent { table, event, .. }, Some(key)) = (key_event, &key_event.key) else {
            return;
        };
        let ((name, class), classes) = (event.name(), self.events.get());
        if !classes.has(class) {
            return;
        }
        let mut channel = Vec::with_capacity(key.len() + 24);
        let mut publish = |place: &str, about: &[u8], payload: &[u8]| {
            channel.clear();
            channel.extend_from_slice(format!("__{place}@{table}__:").as_bytes());
            channel.extend_from_slice(about);
            if self.subscriptions.borrow().may_reach(&channel) {
                self.publish(TopicKind::Channel, &channel, payload);
            }
        };
        if classes.has(b'K') {
            publish("keyspace", key, name.as_bytes());
        }
        if classes.has(b'E') {
            publish("keyevent", name.as_bytes(), key);
        }
    }

    /// Returns whether all reachable threads and nodes have acknowledged a subscription update.
    pub(super) fn is_acknowledged(&self, number: u64) -> bool {
        self.announcements.borrow().is_acknowledged(number)
    }

    /// Polls until all reachable threads and nodes have acknowledged a subscription update.
    pub fn poll_acknowledged(&self, number: u64, context: &Context<'_>) -> Poll<()> {
        self.poll_until(self.is_acknowledged(number), context)
    }

    /// Returns whether a send window is full, so that clients must wait.
    #[inline]
    pub fn is_backlogged(&self) -> bool {
        self.is_backlogged.get()
    }

    /// Polls until no send window is full.
    pub fn poll_window(&self, context: &Context<'_>) -> Poll<()> {
        self.poll_until(!self.is_backlogged(), context)
    }

    /// Returns `Ready` if `is_ready`. Otherwise registers `context` for the next acknowledgement.
    pub(super) fn poll_until(&self, is_ready: bool, context: &Context<'_>) -> Poll<()> {
        if is_ready {
            return Poll::Ready(());
        }
        self.waiting.borrow_mut().push(context.waker().clone());
        Poll::Pending
    }

    /// Records that this node's other threads have acknowledged a subscription update.
    pub fn on_local_ack(&self, number: u64) {
        for other in 0..self.router.buckets.len() as u16 {
            self.announcements.borrow_mut().acknowledge(UpdateRecipient::Worker(other), number);
        }
        self.wake_all();
    }

    /// Records one recipient's acknowledgement of a subscription update.
    pub fn on_update_ack(&self, subscriber: UpdateRecipient, number: u64) {
        self.announcements.borrow_mut().acknowledge(subscriber, number);
        self.wake_all();
    }

    /// Records a node's acknowledgement of a publish batch.
    pub fn on_batch_ack(&self, node: NodeId, number: u64) {
        self.acknowledge(node, |resolved| resolved == number);
        self.update_backpressure();
        if self.windows.borrow().get(&node).is_some_and(SendWindow::can_report_gap) {
            self.schedule_flush();
        }
    }

    /// Delivers messages from another thread to this thread's clients. `is_remote` is true if that
    /// thread is on another node. Key changes are passed to `on_changes`.
    pub fn receive(&self, messages: &Bytes, is_remote: bool, on_changes: impl Fn(&[u8])) {
        let own = worker_bit(self.own.worker);
        let mut rest = &messages[..];
        while let Some(message) = PublishedMessage::take(&mut rest) {
            if message.workers & own == 0 {
                continue;
            }
            if message.kind == TopicKind::Change {
                on_changes(message.payload);
            } else {
                let (subscriptions, shared) = (self.subscriptions.borrow(), OnceCell::new());
                let PublishedMessage { kind, channel, .. } = message;
                let is_remote_event = is_remote
                    && (channel.starts_with(b"__keyspace@") || channel.starts_with(b"__keyevent@"))
                    && kind == TopicKind::Channel;
                subscriptions.deliver(kind, channel, |pattern, to| {
                    // A cluster-mode client subscribes to keyspace events on every node.
                    let mut to = Cow::Borrowed(to);
                    if is_remote_event && to.values().any(|output| output.is_cluster_mode()) {
                        to.to_mut().retain(|_, output| !output.is_cluster_mode());
                    }
                    self.deliver(&message, pattern, &to, &shared);
                });
            }
        }
        self.schedule_flush();
    }

    /// Applies a subscription update from another thread or node.
    pub fn apply_update(&self, node: NodeId, update: &SubscriptionUpdate) {
        self.subscriptions.borrow_mut().apply_update(node, update);
        if update.ends {
            self.catch_ups.borrow_mut().on_full_sync(node);
            self.catch_up();
        }
    }

    /// Handles a new link to a node, and sends it all of this thread's subscriptions.
    pub(super) fn on_node_up(&self, &Hello { node, incarnation, workers, .. }: &Hello) {
        let probe = self.catch_ups.borrow_mut().on_link_up(node, workers);
        let mut windows = self.windows.borrow_mut();
        let is_reset = windows.entry(node).or_default().on_link_up(incarnation);
        drop(windows);
        let mut subscriptions = self.subscriptions.borrow_mut();
        if is_reset {
            subscriptions.forget_node(node);
        }
        subscriptions.cut(node, false);
        let Some(peer) = self.router.peer(node) else { return };
        let mut announcements = self.announcements.borrow_mut();
        announcements.join(UpdateRecipient::Node(node));
        let parts = subscriptions.full_sync();
        let (last, worker) = (parts.len() - 1, self.own.worker);
        for (part, subscriber_counts) in parts.into_iter().enumerate() {
            let (begins, ends) = (part == 0, part == last);
            // Only the last part is numbered, so its acknowledgement covers all parts.
            let number = if ends { announcements.last() } else { 0 };
            let update = SubscriptionUpdate {
                worker,
                number,
                begins,
                ends,
                flushes_invalidations: false,
                subscriber_counts,
            };
            peer.do_send(SendPacket(Packet::SubscriptionUpdate(update)));
        }
        if let Some(number) = probe {
            peer.do_send(SendPacket(Packet::SubscriptionProbe { worker, number }));
        }
    }

    /// Handles an unreachable node. `has_ended` means that its process appears to have exited, so
    /// its subscriptions are dropped.
    pub(super) fn on_node_down(&self, node: NodeId, has_ended: bool) {
        self.announcements.borrow_mut().leave(UpdateRecipient::Node(node));
        self.catch_ups.borrow_mut().on_link_down(node);
        self.drop_in_flight(node);
        let mut subscriptions = self.subscriptions.borrow_mut();
        subscriptions.cut(node, true);
        if has_ended {
            subscriptions.forget_node(node);
        }
        drop(subscriptions);
        self.wake_all();
    }

    /// Handles a connected node that has stopped responding, or responds again. While it is
    /// suspected, clients do not wait for its acknowledgements.
    pub(super) fn on_node_suspected(&self, node: NodeId, suspected: bool) {
        self.announcements.borrow_mut().suspect(UpdateRecipient::Node(node), suspected);
        self.windows.borrow_mut().entry(node).or_default().suspect(suspected);
        self.catch_ups.borrow_mut().suspect(node, suspected);
        self.update_backpressure();
        self.wake_all();
    }

    /// Counts the messages in flight to a node as lost.
    fn drop_in_flight(&self, node: NodeId) {
        let lost = self.windows.borrow_mut().entry(node).or_default().on_link_down();
        self.count(|counts| counts.lost += u64::from(lost));
        self.update_backpressure();
    }

    /// Returns the pub/sub statistics.
    pub(super) fn counts(&self) -> MessageCounts {
        let subscriptions = self.subscriptions.borrow();
        MessageCounts {
            channels: subscriptions.channel_count(TopicKind::Channel),
            patterns: subscriptions.pattern_count(),
            shards: subscriptions.channel_count(TopicKind::Shard),
            ..self.counts.get()
        }
    }

    /// Calls `read` with this thread's subscription table.
    pub fn with_subscriptions<T>(
        &self,
        read: impl FnOnce(&SubscriptionTable<Rc<OutputBuffer>>) -> T,
    ) -> T {
        read(&self.subscriptions.borrow())
    }
}
