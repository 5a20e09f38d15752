//! Decides when a worker thread's subscription table is complete enough to publish.
//!
//! `SUBSCRIBE` waits only for the nodes that are connected and responsive. A thread can therefore
//! miss a confirmed subscription. Publishing pauses in these two cases, but not after a broken
//! link:
//!
//! - It has stalled. For example, node 2 is paused for a second, and node 1 confirms a subscription
//!   without it. When node 2 resumes, it may read a client's `PUBLISH` before node 1's subscription
//!   update.
//! - Its node has just started. Node 2 serves as soon as it has reached node 1, which can be before
//!   it has a link to node 3, or even knows that node 4 has joined.
//!
//! In both cases the thread runs a *catch-up*, and delays publishing until the catch-up ends or
//! times out. It sends a probe to every peer, including a peer whose link comes up during the
//! catch-up. Each thread of the peer replies on its own connection, behind the updates that it has
//! sent there. One reply for the whole node could overtake them. A reply also has the revision of
//! the peer's cluster map, from which node 2 learns that its own list of members is out of date.
//!
//! Catch-ups are numbered. A message waits only for the stalls that preceded it, so a thread that
//! stalls all the time still publishes.

use quorate_base::ids::NodeId;
use quorate_base::rules::{Rule, enabled};
use quorate_store::events::KeyEvent;
use std::collections::{BTreeMap, VecDeque};

/// A thread that has not run for this many ms may have missed subscription updates. This is shorter
/// than the time for which senders wait for its acknowledgement.
const STALL_MS: u64 = 200;

/// How long a node that has started serving waits for its remaining links, in ms. A peer that takes
/// longer is probably down.
const LINK_WAIT_MS: u64 = 500;

/// The longest duration of a catch-up, in ms.
const CATCH_UP_MS_MAX: u64 = 3_000;

/// The most bytes of keyspace events that wait for a catch-up.
const HELD_BYTES_MAX: usize = 4 << 20;

/// One worker thread's catch-ups. All times are monotonic, in ms.
#[derive(Debug)]
pub struct CatchUps {
    /// The time of the last call of [`CatchUps::advance`].
    awake_at: u64,
    /// The number of the catch-up that covers all stalls so far, and of the last one that has
    /// ended.
    required: u64,
    completed: u64,
    /// The number and the deadline of the running catch-up.
    running: Option<(u64, u64)>,
    /// The end of the wait for links after the start.
    links_until: u64,
    /// The newest revision of the cluster map that a peer has reported.
    map_revision: u64,
    /// The linked nodes. This node is included: its reply passes through the thread's mailbox,
    /// behind the updates of its other threads.
    peers: BTreeMap<NodeId, LinkedNode>,
}

#[derive(Debug)]
struct LinkedNode {
    workers: u16,
    /// The number of threads whose full sync has not arrived yet.
    unsynced: u16,
    /// The number of threads that have not replied to the running catch-up's probe.
    unanswered: u16,
    is_suspected: bool,
}

impl LinkedNode {
    fn expect_replies(&mut self) {
        self.unanswered = if enabled(Rule::EveryThreadAnswersAProbe) { self.workers } else { 1 };
    }
}

impl CatchUps {
    /// Returns the state of a thread of the node `own` that starts at `now`.
    pub fn new(own: NodeId, now: u64) -> CatchUps {
        let mailbox = LinkedNode { workers: 1, unsynced: 0, unanswered: 0, is_suspected: false };
        CatchUps {
            awake_at: now,
            required: 0,
            completed: 0,
            running: None,
            links_until: now,
            map_revision: 0,
            peers: BTreeMap::from([(own, mailbox)]),
        }
    }

    /// Records that the node has started serving.
    pub fn on_serving(&mut self, now: u64) {
        if enabled(Rule::NewNodesAwaitSubscriptions) {
            self.required += 1;
            self.links_until = now + LINK_WAIT_MS;
        }
    }

    /// Records a new link to a node, each of whose `workers` threads sends a full sync. Returns the
    /// number of the running catch-up's probe, which the caller must send to that node.
    #[must_use]
    pub fn on_link_up(&mut self, node: NodeId, workers: u16) -> Option<u64> {
        let peer = LinkedNode { workers, unsynced: workers, unanswered: 0, is_suspected: false };
        self.peers.insert(node, peer);
        let (number, _) = self.running?;
        self.peers.entry(node).and_modify(LinkedNode::expect_replies);
        Some(number)
    }

    /// Records that the link to a node has broken.
    pub fn on_link_down(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Returns whether [`CatchUps::on_link_up`] has reported a node. Probing a node earlier would
    /// make it reply twice.
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Sets whether a linked node has stopped responding. No catch-up waits for such a node.
    pub fn suspect(&mut self, node: NodeId, is_suspected: bool) {
        self.peers.entry(node).and_modify(|peer| peer.is_suspected = is_suspected);
    }

    /// Records the end of the full sync from one of a node's threads.
    pub fn on_full_sync(&mut self, node: NodeId) {
        self.peers.entry(node).and_modify(|peer| peer.unsynced = peer.unsynced.saturating_sub(1));
    }

    /// Records one thread's reply to the probe `number`, with the revision of its cluster map.
    pub fn on_reply(&mut self, node: NodeId, number: u64, map_revision: u64) {
        self.map_revision = self.map_revision.max(map_revision);
        if self.running.is_some_and(|(running, _)| running == number) {
            self.peers
                .entry(node)
                .and_modify(|peer| peer.unanswered = peer.unanswered.saturating_sub(1));
        }
    }

    /// Ends and starts catch-ups. Returns the number of a probe that the caller must send to all
    /// linked peers, and to its own mailbox. `map` returns the revision and the other members of
    /// this node's cluster map.
    ///
    /// A gap of more than 200 ms between two calls counts as a stall, so the thread must also call
    /// this on a timer.
    pub fn advance<I: Iterator<Item = NodeId>>(
        &mut self,
        now: u64,
        map: impl FnOnce() -> (u64, I),
    ) -> Option<u64> {
        let gap = now.saturating_sub(std::mem::replace(&mut self.awake_at, now));
        if gap > STALL_MS {
            self.required += 1;
            // The replies may have arrived during the stall, and still be unread.
            self.running.iter_mut().for_each(|(_, deadline)| *deadline += gap);
        }
        if let Some((number, deadline)) = self.running {
            let is_done =
                |peer: &LinkedNode| peer.is_suspected || peer.unsynced == 0 && peer.unanswered == 0;
            let has_all_links = || {
                let (revision, mut members) = map();
                revision >= self.map_revision && members.all(|node| self.peers.contains_key(&node))
            };
            let is_complete =
                self.peers.values().all(is_done) && (now >= self.links_until || has_all_links());
            if !is_complete && now < deadline {
                return None;
            }
            (self.completed, self.running) = (number, None);
            // A full sync that has not arrived by now must not delay every later catch-up.
            self.peers.values_mut().for_each(|peer| peer.unsynced = 0);
        }
        if self.required == self.completed {
            return None;
        }
        self.running = Some((self.required, now + CATCH_UP_MS_MAX));
        self.peers.values_mut().for_each(LinkedNode::expect_replies);
        Some(self.required)
    }

    /// Returns the number of the catch-up that a new message must wait for.
    pub fn required(&self) -> u64 {
        self.required
    }

    /// Returns the number of the last catch-up that has ended.
    pub fn completed(&self) -> u64 {
        self.completed
    }
}

/// The keyspace events that wait for catch-ups, oldest first.
///
/// A `PUBLISH` waits in its client's connection. An event cannot, because its write has already
/// happened.
#[derive(Debug, Default)]
pub struct HeldEvents {
    /// Each event, with the number of its catch-up.
    events: VecDeque<(u64, KeyEvent)>,
    bytes: usize,
}

impl HeldEvents {
    /// Holds an event until the catch-up `number` has ended.
    pub fn push(&mut self, number: u64, event: KeyEvent) {
        self.bytes += held_bytes(&event);
        self.events.push_back((number, event));
    }

    /// Removes the oldest event if its catch-up is not after `completed`, or if more than 4 MiB are
    /// held. In the second case the event reaches only the subscribers that are known so far.
    pub fn pop_due(&mut self, completed: u64) -> Option<KeyEvent> {
        let is_full = self.bytes > HELD_BYTES_MAX;
        let (_, event) = self.events.pop_front_if(|(number, _)| is_full || *number <= completed)?;
        self.bytes -= held_bytes(&event);
        if self.events.is_empty() {
            self.events.shrink_to_fit();
        }
        Some(event)
    }
}

fn held_bytes(event: &KeyEvent) -> usize {
    size_of::<(u64, KeyEvent)>() + event.key.as_ref().map_or(0, |key| key.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::TableIndex;
    use quorate_store::events::EventCode;

    const OWN: NodeId = NodeId(2);
    const PEER: NodeId = NodeId(1);

    /// Returns a thread whose peer has two threads, and has sent its subscriptions.
    fn linked() -> CatchUps {
        let mut catch_ups = CatchUps::new(OWN, 0);
        assert_eq!(catch_ups.on_link_up(PEER, 2), None);
        (0..2).for_each(|_| catch_ups.on_full_sync(PEER));
        catch_ups
    }

    /// Advances with a map of revision 1, and returns the probe and the last completed catch-up.
    fn advance(catch_ups: &mut CatchUps, now: u64, members: &[NodeId]) -> (Option<u64>, u64) {
        (catch_ups.advance(now, || (1, members.iter().copied())), catch_ups.completed())
    }

    fn reply_all(catch_ups: &mut CatchUps, number: u64, map_revision: u64) {
        [OWN, PEER, PEER]
            .into_iter()
            .for_each(|node| catch_ups.on_reply(node, number, map_revision));
    }

    #[test]
    fn stalled_thread_waits_for_every_thread_of_its_peer() {
        let mut catch_ups = linked();
        assert_eq!(advance(&mut catch_ups, 200, &[PEER]), (None, 0));
        assert_eq!(advance(&mut catch_ups, 401, &[PEER]), (Some(1), 0));
        for node in [OWN, PEER, PEER] {
            assert_eq!(advance(&mut catch_ups, 402, &[PEER]), (None, 0));
            catch_ups.on_reply(node, 1, 1);
        }
        assert_eq!(advance(&mut catch_ups, 403, &[PEER]), (None, 1));
    }

    #[test]
    fn stall_during_a_catch_up_needs_another_but_does_not_restart_it() {
        let mut catch_ups = linked();
        assert_eq!(advance(&mut catch_ups, 300, &[PEER]), (Some(1), 0));
        assert_eq!(advance(&mut catch_ups, 9_000, &[PEER]), (None, 0));
        reply_all(&mut catch_ups, 1, 1);
        assert_eq!(advance(&mut catch_ups, 9_001, &[PEER]), (Some(2), 1));
        reply_all(&mut catch_ups, 1, 1);
        assert_eq!(advance(&mut catch_ups, 9_002, &[PEER]), (None, 1));
    }

    #[test]
    fn new_node_waits_half_a_second_for_a_link_or_a_newer_map() {
        for (members, map_revision) in [(&[PEER, NodeId(3)][..], 1), (&[PEER], 2)] {
            let mut catch_ups = linked();
            catch_ups.on_serving(0);
            assert_eq!(advance(&mut catch_ups, 0, members), (Some(1), 0));
            reply_all(&mut catch_ups, 1, map_revision);
            assert!((1..5).all(|step| advance(&mut catch_ups, step * 100, members) == (None, 0)));
            assert_eq!(advance(&mut catch_ups, 500, members), (None, 1));
        }
    }

    /// The node's map lists only `PEER`. Only the reply to a probe shows that another node has
    /// joined.
    #[test]
    fn node_that_serves_before_its_first_link_probes_that_link() {
        let mut catch_ups = CatchUps::new(OWN, 0);
        catch_ups.on_serving(0);
        assert_eq!(advance(&mut catch_ups, 0, &[PEER]), (Some(1), 0));
        catch_ups.on_reply(OWN, 1, 0);
        assert_eq!(catch_ups.on_link_up(PEER, 2), Some(1));
        (0..2).for_each(|_| catch_ups.on_full_sync(PEER));
        assert_eq!(advance(&mut catch_ups, 10, &[PEER]), (None, 0));
        (0..2).for_each(|_| catch_ups.on_reply(PEER, 1, 2));
        assert_eq!(advance(&mut catch_ups, 20, &[PEER]), (None, 0));
        assert_eq!(catch_ups.advance(30, || (2, [PEER].into_iter())), None);
        assert_eq!(catch_ups.completed(), 1);
    }

    #[test]
    fn held_events_leave_in_order_after_their_catch_up_or_above_the_limit() {
        let (mut held, table) = (HeldEvents::default(), TableIndex::default());
        for (number, letter) in [1, 1, 1, 2, 2].into_iter().zip(b'a'..) {
            let key = Some(vec![letter; 1 << 20].into());
            held.push(
                number,
                KeyEvent { table, key, event: EventCode(1), repeats: false, txn: None },
            );
        }
        let mut due = |completed| {
            let events = std::iter::from_fn(|| held.pop_due(completed));
            events.map(|event| char::from(event.key.unwrap()[0])).collect::<String>()
        };
        assert_eq!([due(0), due(0), due(1), due(2)], ["ab", "", "c", "de"]);
    }

    #[test]
    fn new_node_waits_three_seconds_for_the_full_sync_of_a_linked_peer() {
        let mut catch_ups = CatchUps::new(OWN, 0);
        assert_eq!(catch_ups.on_link_up(PEER, 2), None);
        catch_ups.on_serving(0);
        assert_eq!(advance(&mut catch_ups, 0, &[PEER]), (Some(1), 0));
        reply_all(&mut catch_ups, 1, 1);
        assert!((1..30).all(|step| advance(&mut catch_ups, step * 100, &[PEER]) == (None, 0)));
        assert_eq!(advance(&mut catch_ups, 3_000, &[PEER]), (None, 1));
    }
}
