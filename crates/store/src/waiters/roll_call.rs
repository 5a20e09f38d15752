//! Roll calls: a leader's requests to other nodes to report the blocked clients that it must wait
//! for.
//!
//! A leader cannot tell a slow client from one that has gone, but the client's node can. The node
//! replies with its *pending* keys. A key is pending while one of its clients is about to rejoin the
//! queue, or to use its turn. The leader calls the roll in two cases:
//!
//! - It has just been elected, and its queues are empty. It grants no turn on a key until every
//!   node has replied without that key. All earlier clients are then back at their places.
//! - A client has had the turn for a second. It loses the turn only if the key is not pending.
//!
//! For example, ann on node 1 and then bob on node 2 block on `jobs`, and the leader changes:
//!
//! ```text
//! node 2   bob rejoins; no key is pending    the leader still holds all keys for node 1
//! node 1   `jobs` is pending                 it holds only `jobs`, and calls node 1 again
//! node 1   ann rejoins; no key is pending    ann gets the next element
//! ```
//!
//! No delay can therefore change the order. Only the failure detector ends the wait for a node.

use quorate_base::ids::{Millis, NodeId, PartitionId, TableIndex, Term};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The time in milliseconds after which a call without a reply is sent again.
const RESEND_MS: u64 = 1_000;

/// The most keys that a reply lists. A node with more reports all keys as pending.
const PENDING_KEYS_MAX: usize = 4_096;

/// A leader's request for a node's [`PendingKeys`] in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollCall {
    /// The partition.
    pub partition: PartitionId,
    /// The leader's term, or 0 if it was not elected, as in an in-memory partition.
    pub term: Term,
    /// The number that distinguishes the call from the others of this term.
    pub number: u64,
}

/// The keys for which a node's clients are about to rejoin the queue, or to use their turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PendingKeys {
    /// The keys with these tables and hashes.
    Some(BTreeSet<(TableIndex, u64)>),
    /// Any key.
    All,
}

impl PendingKeys {
    /// No key.
    pub const NONE: PendingKeys = PendingKeys::Some(BTreeSet::new());

    /// Adds the key with this table and hash.
    pub fn insert(&mut self, key: (TableIndex, u64)) {
        if let PendingKeys::Some(keys) = self
            && keys.insert(key)
            && keys.len() > PENDING_KEYS_MAX
        {
            *self = PendingKeys::All;
        }
    }

    /// Adds the keys of another thread.
    pub fn merge(&mut self, other: PendingKeys) {
        match other {
            PendingKeys::Some(keys) => keys.into_iter().for_each(|key| self.insert(key)),
            PendingKeys::All => *self = PendingKeys::All,
        }
    }

    pub(super) fn contains(&self, key: (TableIndex, u64)) -> bool {
        match self {
            PendingKeys::Some(keys) => keys.contains(&key),
            PendingKeys::All => true,
        }
    }
}

/// The nodes from which a leader needs a reply.
#[derive(Debug, Default)]
pub(super) struct Roll {
    term: Term,
    /// The number of the latest call.
    number: u64,
    nodes: BTreeMap<NodeId, CalledNode>,
}

#[derive(Debug)]
struct CalledNode {
    /// The keys whose queues may still lack clients of the node.
    held: PendingKeys,
    /// The number of the call that has no reply yet, and the time at which it was last sent.
    sent: Option<(u64, Millis)>,
}

impl Roll {
    pub(super) fn new(term: Term) -> Roll {
        Roll { term, ..Roll::default() }
    }

    /// Schedules a call of a node, unless one is due already. The `held` keys wait for the reply.
    pub(super) fn call(&mut self, node: NodeId, held: PendingKeys) {
        self.nodes.entry(node).or_insert(CalledNode { held, sent: None });
    }

    /// Returns whether a call to a node has been sent, and has no reply yet.
    pub(super) fn awaits_reply(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|called| called.sent.is_some())
    }

    /// Returns whether a key's queues may lack clients of a node that is not `suspected`.
    pub(super) fn holds(&self, key: (TableIndex, u64), suspected: &BTreeSet<NodeId>) -> bool {
        self.nodes
            .iter()
            .any(|(node, called)| called.held.contains(key) && !suspected.contains(node))
    }

    /// Returns the calls to send now. A repeated call keeps its number, so a reply counts however
    /// long it takes.
    pub(super) fn take_calls(
        &mut self,
        partition: PartitionId,
        suspected: &BTreeSet<NodeId>,
        now: Millis,
    ) -> Vec<(NodeId, RollCall)> {
        let mut calls = Vec::new();
        for (node, called) in self.nodes.iter_mut().filter(|(node, _)| !suspected.contains(node)) {
            let number = match called.sent {
                Some((_, at)) if now.0 < at.0.saturating_add(RESEND_MS) => continue,
                Some((number, _)) => number,
                None => {
                    self.number += 1;
                    self.number
                }
            };
            called.sent = Some((number, now));
            calls.push((*node, RollCall { partition, term: self.term, number }));
        }
        calls
    }

    /// Releases the keys that a node no longer reports as pending. Returns false, and changes
    /// nothing, if the reply is not for the node's latest call.
    pub(super) fn on_reply(&mut self, node: NodeId, call: RollCall, pending: &PendingKeys) -> bool {
        let Some(called) = self.nodes.get_mut(&node).filter(|_| call.term == self.term) else {
            return false;
        };
        if called.sent.take_if(|(number, _)| *number == call.number).is_none() {
            return false;
        }
        match &mut called.held {
            PendingKeys::Some(keys) => keys.retain(|key| pending.contains(*key)),
            PendingKeys::All => called.held = pending.clone(),
        }
        if called.held == PendingKeys::NONE {
            self.nodes.remove(&node);
        }
        true
    }

    /// Ends the wait for a node that is unreachable.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}
