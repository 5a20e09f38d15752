//! Client-side caching (`CLIENT TRACKING`): the keys that a worker thread's clients have cached,
//! and their invalidation.
//!
//! While any client in the cluster has tracking enabled, partition leaders publish changed keys as
//! [`TopicKind::Change`] messages. An unreachable node may change keys without notice, so all
//! cached keys are invalidated when a node stops responding or disconnects.
//!
//! A client in broadcast mode receives one message per prefix for the keys of one command. With the
//! prefix `u:`, `MSET u:1 x u:2 y` should yield one message, even if two leaders report one key
//! each. A [`Gatherer`] therefore holds a transaction's keys until all have arrived, within limits
//! on time and size.

use super::clients::Clients;
use super::clients::output::OutputBuffer;
use super::clock::WorkerClock;
use super::pubsub::PubSub;
use crate::actors::messages::bucket::Invalidate;
use crate::actors::router::Router;
use quorate_base::ids::{Incarnation, NodeId, TxnId};
use quorate_commands::reply::Reply;
use quorate_commands::settings::Settings;
use quorate_pubsub::{
    BroadcastKeys, Gatherer, MessageCounts, TopicKind, TrackedKeys, TrackingMode,
};
use quorate_store::events::{KeyEvent, TxnStage};
use quorate_store::varint::{put_varint, take_varint};
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use tokio::sync::oneshot;

/// The channel on which a RESP2 client receives redirected invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The maximum number of keys evicted per tick after `tracking-table-max-keys` was lowered.
const EVICTED_KEYS_MAX: usize = 16 << 10;

/// A worker thread's client tracking: its state, and the parts of the thread that it sends through.
#[derive(Clone, Copy, Debug)]
pub struct Tracking<'a> {
    pub(super) trackers: &'a Trackers,
    pub(super) pubsub: &'a PubSub,
    pub(super) registry: &'a Clients,
    pub(super) clock: &'a WorkerClock,
    pub(super) router: &'a Router,
}

/// A worker thread's tracking clients and tracked keys.
#[derive(Debug)]
pub(super) struct Trackers {
    clients: RefCell<BTreeMap<u64, Tracker>>,
    /// The number of clients in broadcast mode.
    broadcast: Cell<usize>,
    keys: RefCell<TrackedKeys>,
    gatherer: RefCell<Gatherer>,
    /// The nodes whose key changes may not reach this thread.
    unreachable: RefCell<BTreeSet<NodeId>>,
    /// The maximum number of tracked keys, or 0 for no limit. Beyond it, a key is evicted and
    /// invalidated for its clients.
    keys_max: Cell<usize>,
}

#[derive(Debug)]
struct Tracker {
    output: Rc<OutputBuffer>,
    mode: TrackingMode,
    /// Whether the client's whole cache was invalidated and it has read nothing since, so that
    /// another full invalidation can be skipped.
    is_cache_empty: Cell<bool>,
    /// Whether the target of the client's redirect has disconnected.
    is_broken: Rc<Cell<bool>>,
    /// The keys that the client is currently writing, in `NOLOOP` mode.
    writes: RefCell<BTreeMap<Box<[u8]>, OwnWrites>>,
}

impl Tracker {
    /// Returns whether a `NOLOOP` client is currently writing `key`. If so, counts the change
    /// instead of invalidating the key.
    fn writes_now(&self, key: &[u8]) -> bool {
        let mut writes = self.writes.borrow_mut();
        writes.get_mut(key).map(|writes| writes.changes += 1).is_some()
    }
}

/// The number of changes to a key during a `NOLOOP` client's write, and how many of them were
/// certainly the client's own. If the two are equal, the client needs no invalidation.
#[derive(Clone, Copy, Debug, Default)]
struct OwnWrites {
    changes: u32,
    own: u32,
}

impl Trackers {
    pub(super) fn new(seed: u64, peers: impl Iterator<Item = NodeId>) -> Trackers {
        Trackers {
            clients: RefCell::default(),
            broadcast: Cell::default(),
            keys: RefCell::new(TrackedKeys::new(seed)),
            gatherer: RefCell::default(),
            unreachable: RefCell::new(peers.collect()),
            keys_max: Cell::default(),
        }
    }
}

/// Encodes changed keys that belong to the transaction `txn`, or to none.
///
/// The first byte is the transaction's stage, or 0 for none. The four fields of its id follow as
/// varints. Each key is then its length plus one, as a varint, followed by its bytes. A zero stands
/// for all keys.
fn encode(txn: Option<(TxnId, TxnStage)>, events: &[KeyEvent]) -> Vec<u8> {
    let mut out = vec![txn.map_or(0, |(_, stage)| stage as u8)];
    if let Some((TxnId { node, incarnation, sequence, attempt }, _)) = txn {
        for field in [node.0.into(), incarnation.0, sequence, attempt.into()] {
            put_varint(&mut out, field);
        }
    }
    for KeyEvent { key, .. } in events.iter().filter(|event| event.changes()) {
        match key {
            Some(key) => {
                put_varint(&mut out, key.len() as u64 + 1);
                out.extend_from_slice(key);
            }
            None => out.push(0),
        }
    }
    out
}

/// Decodes the transaction that precedes the keys, if there is one.
fn take_txn(bytes: &mut &[u8]) -> Option<(TxnId, TxnStage)> {
    let code = *bytes.split_off_first()?;
    let stages = [TxnStage::Prepared, TxnStage::Committed, TxnStage::Aborted];
    let stage = stages.into_iter().find(|stage| *stage as u8 == code)?;
    let txn = TxnId {
        node: NodeId(take_varint(bytes)?.try_into().ok()?),
        incarnation: Incarnation(take_varint(bytes)?),
        sequence: take_varint(bytes)?,
        attempt: take_varint(bytes)?.try_into().ok()?,
    };
    Some((txn, stage))
}

/// Decodes the next changed key. `Some(None)` stands for all keys.
fn take<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    let Some(length) = length.checked_sub(1) else { return Some(None) };
    let (key, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(Some(key))
}

impl Tracking<'_> {
    pub(super) fn configure(&self, settings: &Settings) {
        self.trackers.keys_max.set(settings.size("tracking-table-max-keys"));
        self.shrink();
    }

    /// Enables tracking for a client, or changes its mode.
    pub fn track(&self, client: u64, output: &Rc<OutputBuffer>, mode: TrackingMode) {
        output.set_tracking(true);
        let (is_cache_empty, is_broken, writes) = Default::default();
        let tracker = Tracker { output: output.clone(), mode, is_cache_empty, is_broken, writes };
        let is_broadcast = tracker.mode.is_broadcast;
        let before = self.trackers.clients.borrow_mut().insert(client, tracker);
        if before.is_none() {
            self.pubsub.subscribe(TopicKind::Change, b"", client, output);
        }
        let was_broadcast = before.is_some_and(|before| before.mode.is_broadcast);
        let count = self.trackers.broadcast.get() + usize::from(is_broadcast);
        self.trackers.broadcast.set(count - usize::from(was_broadcast));
    }

    /// Disables tracking for a client.
    pub fn untrack(&self, client: u64) {
        let tracker = self.trackers.clients.borrow_mut().remove(&client);
        if let Some(tracker) = tracker {
            tracker.output.set_tracking(false);
            self.trackers.gatherer.borrow_mut().remove_client(client);
            self.pubsub.unsubscribe(TopicKind::Change, b"", client);
            let count = self.trackers.broadcast.get();
            self.trackers.broadcast.set(count - usize::from(tracker.mode.is_broadcast));
        }
    }

    /// Records that a client is about to read, so its cache may no longer be empty and the next
    /// full invalidation must be sent.
    pub fn expect_reads(&self, client: u64) {
        if let Some(tracker) = self.trackers.clients.borrow().get(&client) {
            tracker.is_cache_empty.set(false);
        }
    }

    /// Records that a `NOLOOP` client is about to write a key. Until `finish_writes`, changes to
    /// the key are counted instead of being sent to that client.
    pub fn expect_write(&self, client: u64, key: &[u8]) {
        if let Some(tracker) = self.trackers.clients.borrow().get(&client) {
            tracker.writes.borrow_mut().insert(key.into(), OwnWrites::default());
        }
    }

    /// Records that a reply proves that a `NOLOOP` client itself changed a key, so that this change
    /// causes it no invalidation.
    pub fn confirm_write(&self, client: u64, key: &[u8]) {
        if let Some(tracker) = self.trackers.clients.borrow().get(&client)
            && let Some(writes) = tracker.writes.borrow_mut().get_mut(key)
        {
            writes.own += 1;
        }
    }

    /// Invalidates the keys that other clients may have changed during this client's writes. Call
    /// this after all of the client's own changes have been received.
    pub fn finish_writes(&self, client: u64) {
        let (writes, is_broadcast) = match self.trackers.clients.borrow().get(&client) {
            Some(tracker) => (tracker.writes.take(), tracker.mode.is_broadcast),
            None => return,
        };
        for (key, OwnWrites { changes, own }) in &writes {
            match changes == own {
                true if is_broadcast => {}
                // Keep tracking the key. Redis drops it here, and misses later changes.
                true => self.note_read(client, key),
                false if *changes > 0 => self.invalidate(client, Some(&[key])),
                false => {}
            }
        }
    }

    /// Tracks a key that a client reads and may cache. If the table of tracked keys is full, evicts
    /// another key and invalidates it for its clients.
    pub fn note_read(&self, client: u64, key: &[u8]) {
        // Evicting afterwards could remove the key that the client is about to read.
        if self.trackers.keys.borrow().bytes() > quorate_base::meter::limits().least {
            let keys = self.trackers.keys.borrow().len();
            self.shrink_to(keys.div_ceil(2));
        }
        let max = self.trackers.keys_max.get();
        let forgotten = self.trackers.keys.borrow_mut().track(key, client, max);
        if let Some((key, clients)) = forgotten {
            clients.iter().for_each(|client| self.invalidate_read(*client, &key));
        }
    }

    /// Evicts and invalidates some of the keys in excess of `tracking-table-max-keys`.
    pub(super) fn shrink(&self) {
        self.shrink_to(self.trackers.keys_max.get());
    }

    fn shrink_to(&self, max: usize) {
        let evicted = self.trackers.keys.borrow_mut().shrink(max, EVICTED_KEYS_MAX);
        for (key, clients) in evicted {
            clients.iter().for_each(|client| self.invalidate_read(*client, &key));
        }
    }

    /// Returns `counts` with this thread's tracking statistics filled in.
    pub(super) fn with_counts(&self, counts: MessageCounts) -> MessageCounts {
        let (clients, keys) = (self.trackers.clients.borrow(), self.trackers.keys.borrow());
        let prefixes = clients.values().flat_map(|tracker| &tracker.mode.prefixes);
        MessageCounts {
            tracking: clients.len(),
            tracked: keys.len(),
            tracked_items: keys.items(),
            tracked_prefixes: prefixes.collect::<BTreeSet<_>>().len(),
            ..counts
        }
    }

    /// Publishes changed keys to all threads that have tracking clients.
    pub fn publish_changes(&self, events: &[KeyEvent]) {
        if self.pubsub.with_subscriptions(|all| all.has_trackers()) {
            for events in events.chunk_by(|one, next| one.txn == next.txn) {
                let changes = encode(events[0].txn, events);
                if changes.len() > 1 {
                    self.on_key_changes(&changes);
                    self.pubsub.publish(TopicKind::Change, b"", &changes);
                }
            }
        }
    }

    /// Invalidates changed keys for this thread's clients that may have cached them.
    pub fn on_key_changes(&self, mut changes: &[u8]) {
        let txn = take_txn(&mut changes);
        let (mut is_all, mut broadcast) = (false, BroadcastKeys::new());
        while let Some(key) = take(&mut changes) {
            let Some(key) = key else {
                is_all = true;
                continue;
            };
            let clients: SmallVec<u64, 2> = self.trackers.keys.borrow_mut().take(key);
            for client in clients {
                let is_own = |tracker: &Tracker| tracker.writes_now(key);
                let is_own = self.trackers.clients.borrow().get(&client).is_some_and(is_own);
                match is_own {
                    // Keep tracking the key: other clients may change it before this write
                    // finishes.
                    true => self.note_read(client, key),
                    false => self.invalidate_read(client, key),
                }
            }
            if self.trackers.broadcast.get() > 0 {
                let clients = self.trackers.clients.borrow();
                let matching =
                    clients.iter().filter(|(_, tracker)| tracker.mode.prefix_of(key).is_some());
                for (client, _) in matching.filter(|(_, tracker)| !tracker.writes_now(key)) {
                    broadcast.entry(*client).or_default().insert(key.into());
                }
            }
        }
        if is_all {
            self.invalidate_all();
        }
        let Some(txn) = txn else { return self.send_broadcast(&broadcast) };
        let mut gatherer = self.trackers.gatherer.borrow_mut();
        gatherer.add(txn, broadcast, self.clock.now(), || self.pubsub.request_sync());
        let is_due = gatherer.is_full() || txn.1 == TxnStage::Aborted;
        drop(gatherer);
        if is_due {
            self.finish_gathering();
            self.pubsub.wake_all();
        }
    }

    /// Sends the broadcast clients the keys of each transaction that expects no more keys.
    pub fn finish_gathering(&self) {
        let is_acknowledged = |sync| self.pubsub.is_acknowledged(sync);
        let due = self.trackers.gatherer.borrow_mut().take_due(self.clock.now(), is_acknowledged);
        if !due.is_empty() {
            due.iter().for_each(|keys| self.send_broadcast(keys));
            self.pubsub.wake_all();
        }
    }

    /// Sends each broadcast client its keys, in one message per prefix.
    fn send_broadcast(&self, keys: &BroadcastKeys) {
        let clients = self.trackers.clients.borrow();
        for (client, keys) in keys {
            let Some(Tracker { mode, .. }) = clients.get(client) else { continue };
            // The keys are sorted, so the keys of one prefix are adjacent.
            let keys: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
            for keys in keys.chunk_by(|one, next| mode.prefix_of(one) == mode.prefix_of(next)) {
                self.invalidate(*client, Some(keys));
            }
        }
    }

    /// Waits until these clients have been sent the keys that are being gathered for them now. The
    /// [`Gatherer`] bounds the wait.
    pub async fn await_gathered(&self, clients: &[u64]) {
        let mut pending = self.trackers.gatherer.borrow().pending_for(clients);
        poll_fn(|context| {
            pending.retain(|txn| self.trackers.gatherer.borrow().is_pending(*txn));
            self.pubsub.poll_until(pending.is_empty(), context)
        })
        .await;
    }

    /// Waits for the gathered keys of the clients that redirect to `target` to be forwarded. If
    /// `target` is on this thread, also writes its pending invalidations to its socket. Returns
    /// whether there are any such clients.
    pub async fn flush_redirected(&self, target: u64) -> bool {
        let redirects = |(client, tracker): (&u64, &Tracker)| {
            (tracker.mode.redirect == Some(target)).then_some(*client)
        };
        let sources: Vec<u64> =
            self.trackers.clients.borrow().iter().filter_map(redirects).collect();
        self.await_gathered(&sources).await;
        self.registry.output_of(target).iter().for_each(|output| output.send_messages());
        !sources.is_empty()
    }

    /// Invalidates all keys for all tracking clients.
    pub(super) fn invalidate_all(&self) {
        self.trackers.keys.borrow_mut().clear();
        let clients: Vec<u64> = self.trackers.clients.borrow().keys().copied().collect();
        clients.iter().for_each(|client| self.invalidate(*client, None));
    }

    /// Records whether a node's key changes may fail to reach this thread.
    pub(super) fn set_unreachable(&self, node: NodeId, is_unreachable: bool) {
        let mut unreachable = self.trackers.unreachable.borrow_mut();
        match is_unreachable {
            true => unreachable.insert(node),
            false => unreachable.remove(&node),
        };
    }

    /// Returns whether any node is unreachable or suspected, so that its key changes may not reach
    /// this thread and clients cannot safely cache reads.
    pub fn may_miss_changes(&self) -> bool {
        !self.trackers.unreachable.borrow().is_empty()
    }

    /// Invalidates a key that a client has read, unless the client has switched to broadcast mode
    /// since.
    fn invalidate_read(&self, client: u64, key: &[u8]) {
        let is_broadcast = |tracker: &Tracker| tracker.mode.is_broadcast;
        if !self.trackers.clients.borrow().get(&client).is_some_and(is_broadcast) {
            self.invalidate(client, Some(&[key]));
        }
    }

    /// Sends an invalidation of `keys`, or of all keys, to a client or to the target of its
    /// redirect.
    pub fn invalidate(&self, client: u64, keys: Option<&[&[u8]]>) {
        let clients = self.trackers.clients.borrow();
        let Some(Tracker { output, mode, is_cache_empty, is_broken, .. }) = clients.get(&client)
        else {
            return;
        };
        // A broadcast client may cache keys that were read on other connections, so its cache is
        // never known to be empty.
        let knows = is_cache_empty.replace(keys.is_none()) && !mode.is_broadcast;
        if keys.is_none() && knows {
            return;
        }
        match mode.redirect {
            None if output.reads_resp3() => self.send_invalidation(output, keys),
            // RESP2 has no push messages.
            None => {}
            Some(other) => {
                let is_there = self.redirect_invalidation(other, keys);
                let (output, is_broken) = (output.clone(), is_broken.clone());
                actix_rt::spawn(async move {
                    if !is_there.await && !is_broken.replace(true) {
                        output.notify_redirect_broken(other);
                    }
                });
            }
        }
    }

    /// Sends an invalidation to `target`, a client of any thread of this node. The future returns
    /// whether that client is connected. An empty list of keys sends the client nothing.
    pub fn redirect_invalidation(
        &self,
        target: u64,
        keys: Option<&[&[u8]]>,
    ) -> impl Future<Output = bool> + use<> {
        let keys: Option<Vec<Box<[u8]>>> =
            keys.map(|keys| keys.iter().map(|key| Box::from(*key)).collect());
        let mut pending = Vec::new();
        for bucket in &self.router.buckets {
            let (found, is_found) = oneshot::channel();
            bucket.do_send(Invalidate { client: target, keys: keys.clone(), found });
            pending.push(is_found);
        }
        async move {
            let mut is_there = false;
            for is_found in pending {
                is_there |= is_found.await.unwrap_or(true);
            }
            is_there
        }
    }

    /// Returns whether the target of a client's redirect has disconnected.
    pub fn is_redirect_broken(&self, client: u64) -> bool {
        let clients = self.trackers.clients.borrow();
        clients.get(&client).is_some_and(|tracker| tracker.is_broken.get())
    }

    /// Delivers a redirected invalidation. Returns whether the target client is on this thread.
    pub fn deliver_redirected(&self, target: u64, keys: Option<&[Box<[u8]>]>) -> bool {
        let Some(output) = self.registry.output_of(target) else { return false };
        output.mark_redirect_target();
        let listens = || self.pubsub.with_subscriptions(|all| all.is_subscribed(CHANNEL, target));
        if keys.is_none_or(|keys| !keys.is_empty()) && (output.reads_resp3() || listens()) {
            let keys: Option<Vec<&[u8]>> = keys.map(|keys| keys.iter().map(|key| &**key).collect());
            self.send_invalidation(&output, keys.as_deref());
        }
        true
    }

    fn send_invalidation(&self, output: &Rc<OutputBuffer>, keys: Option<&[&[u8]]>) {
        let mut message = Vec::new();
        let resp3 = output.reads_resp3();
        let mut reply = Reply::new(&mut message, resp3);
        match resp3 {
            true => {
                reply.push(2);
                reply.bulk(b"invalidate");
            }
            false => {
                reply.push(3);
                reply.bulk(b"message");
                reply.bulk(CHANNEL);
            }
        }
        match keys {
            Some(keys) => {
                reply.array(keys.len());
                keys.iter().for_each(|key| reply.bulk(key));
            }
            None => reply.nil(),
        }
        self.pubsub.push_to(output, &message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::TableIndex;
    use quorate_store::events::{CHANGED, MISSED};

    #[test]
    fn changes_are_read_as_they_were_written() {
        let table = TableIndex::default();
        let event = |key: Option<&[u8]>, event, repeats| KeyEvent {
            table,
            key: key.map(Box::from),
            event,
            repeats,
            txn: None,
        };
        let long = vec![b'k'; 300];
        let events = [
            event(Some(b"missed"), MISSED, false),
            event(Some(b""), CHANGED, false),
            event(Some(b""), CHANGED, true),
            event(None, CHANGED, false),
            event(Some(&long), CHANGED, false),
        ];
        let id = TxnId { node: NodeId(2), incarnation: Incarnation(300), sequence: 4, attempt: 5 };
        for txn in [None, Some((id, TxnStage::Committed))] {
            let bytes = encode(txn, &events);
            let mut rest = &bytes[..];
            assert_eq!(take_txn(&mut rest), txn);
            let read: Vec<_> = std::iter::from_fn(|| take(&mut rest)).collect();
            assert_eq!(read, [Some(&b""[..]), None, Some(&long)]);
        }
    }
}
