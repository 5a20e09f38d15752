//! Decides whether a worker thread's subscription table may lack a confirmed subscription.
//!
//! `SUBSCRIBE` waits only for the nodes that are linked and responsive. A thread can therefore miss a
//! subscription in two ways, and must catch up before it publishes:
//!
//! - It has stalled. For example, node 2 is paused for a second, and node 1 confirms a subscription
//!   without it. When node 2 resumes, it may read a client's `PUBLISH` before node 1's update.
//! - Its node has just started. Node 2 serves as soon as it has reached node 1, which can be before the
//!   full sync from node 3 arrives.

use quorate_base::ids::NodeId;
use quorate_base::rules::{Rule, enabled};
use std::collections::BTreeMap;

/// A thread that has not run for this many ms may have missed subscription updates. This is shorter than
/// the time for which senders wait for its acknowledgement.
const STALL_MS: u64 = 200;

/// How long a node that has started serving waits for the subscriptions of its peers, in ms. A peer that
/// takes longer is probably down.
const STARTUP_WAIT_MS: u64 = 500;

/// The reason why a subscription table may be out of date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Staleness {
    /// A peer's first full sync is missing. Commands wait for it, for at most `left_ms`.
    Starting {
        /// The rest of the wait.
        left_ms: u64,
    },
    /// The thread has stalled. It must exchange an update with all peers, and then call
    /// [`Freshness::on_caught_up`].
    Stalled {
        /// The end of the latest stall.
        until: u64,
    },
}

/// One worker thread's knowledge of the updates that it may have missed. All times are monotonic, in ms.
#[derive(Debug)]
pub struct Freshness {
    /// The time of the last check.
    awake_at: u64,
    /// The end of the latest stall, if the thread has not caught up since.
    stalled_until: Option<u64>,
    /// For each node that has been linked, the number of its threads whose full sync has not arrived.
    unsynced: BTreeMap<NodeId, u16>,
    /// The peers at the time when the node started serving, until they are synced or the wait ends.
    awaited: Vec<NodeId>,
    awaited_until: u64,
}

impl Freshness {
    /// Returns the state of a thread that starts at `now`.
    pub fn new(now: u64) -> Freshness {
        Freshness {
            awake_at: now,
            stalled_until: None,
            unsynced: BTreeMap::new(),
            awaited: Vec::new(),
            awaited_until: now,
        }
    }

    /// Records that the node has started serving. It may not be linked to all of its `peers` yet.
    pub fn on_serving(&mut self, peers: impl Iterator<Item = NodeId>, now: u64) {
        if enabled(Rule::NewNodesAwaitSubscriptions) {
            (self.awaited, self.awaited_until) = (peers.collect(), now + STARTUP_WAIT_MS);
        }
    }

    /// Records a new link to a node, each of whose `workers` threads sends a full sync.
    pub fn on_link_up(&mut self, node: NodeId, workers: u16) {
        self.unsynced.insert(node, workers);
    }

    /// Records the end of the full sync from one of a node's threads.
    pub fn on_full_sync(&mut self, node: NodeId) {
        self.unsynced.entry(node).and_modify(|left| *left = left.saturating_sub(1));
    }

    /// Records that the thread has received the updates that it missed during the stall that ended at
    /// `until`. A later stall needs another exchange.
    pub fn on_caught_up(&mut self, until: u64) {
        self.stalled_until.take_if(|latest| *latest == until);
    }

    /// Returns why the table may be out of date, or `None` if it is current. A gap of more than 200 ms
    /// between two calls counts as a stall, so the thread must also call this on a timer.
    pub fn check(&mut self, now: u64) -> Option<Staleness> {
        if now.saturating_sub(self.awake_at) > STALL_MS {
            self.stalled_until = Some(now);
        }
        self.awake_at = now;
        let left_ms = self.awaited_until.saturating_sub(now);
        self.awaited.retain(|node| left_ms > 0 && self.unsynced.get(node) != Some(&0));
        match self.awaited.is_empty() {
            true => self.stalled_until.map(|until| Staleness::Stalled { until }),
            false => Some(Staleness::Starting { left_ms }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_node_waits_for_every_thread_of_every_peer() {
        let mut freshness = Freshness::new(0);
        freshness.on_link_up(NodeId(1), 1);
        freshness.on_full_sync(NodeId(1));
        freshness.on_serving([NodeId(1), NodeId(3)].into_iter(), 0);
        assert_eq!(freshness.check(10), Some(Staleness::Starting { left_ms: 490 }));
        freshness.on_link_up(NodeId(3), 2);
        freshness.on_full_sync(NodeId(3));
        assert_eq!(freshness.check(20), Some(Staleness::Starting { left_ms: 480 }));
        freshness.on_full_sync(NodeId(3));
        assert_eq!(freshness.check(30), None);
    }

    #[test]
    fn new_node_gives_up_on_a_peer_that_is_down() {
        let mut freshness = Freshness::new(0);
        freshness.on_serving([NodeId(3)].into_iter(), 0);
        assert!((1..5).all(|step| freshness.check(step * 100).is_some()));
        assert_eq!(freshness.check(500), None);
    }

    #[test]
    fn stall_lasts_until_the_thread_has_caught_up() {
        let mut freshness = Freshness::new(0);
        assert_eq!(freshness.check(200), None);
        assert_eq!(freshness.check(401), Some(Staleness::Stalled { until: 401 }));
        // The thread stalls again while it waits for its peers.
        assert_eq!(freshness.check(700), Some(Staleness::Stalled { until: 700 }));
        freshness.on_caught_up(401);
        assert_eq!(freshness.check(701), Some(Staleness::Stalled { until: 700 }));
        freshness.on_caught_up(700);
        assert_eq!(freshness.check(702), None);
    }
}
