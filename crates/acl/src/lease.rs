//! Leases on each node's copy of the ACL users, and the rule for acknowledging a change.
//!
//! The *catalog*, the cluster's metadata table, orders all changes and numbers them as *revisions*.
//! A node does not query it for each command. Instead, nodes compare revisions twice a second, and
//! the node with the newer revision sends its users. Responses from a majority, or one from the
//! catalog if it is replicated, *confirm* a node's copy for [`LEASE`] from the time of the request
//! (Gray and Cheriton, 1989).
//!
//! A change is acknowledged once all nodes enforce it and have persisted it. If some nodes do not
//! respond, a majority is enough, after a wait that outlasts every existing lease. Any later lease
//! involves a node that has the change.
//!
//! A node that starts with no stored users may have lost them. It does not count towards a majority
//! until it has read a replicated catalog, or has caught up with enough nodes to intersect every
//! majority.
//!
//! Majorities count only *voters*, the members that have finished joining. The voters change one at
//! a time, and a response counts only if its sender knows of no newer set of voters. The majorities
//! for a change and for a later lease therefore overlap.

use super::users::{Revision, UsersText};
use quorate_base::ids::{Millis, NodeId, Now};
use quorate_base::lease::LeaseTerm;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The interval between revision exchanges. This is also how long clients wait for a round that
/// gets no responses.
pub const ROUND_MS: u64 = 500;

/// The time for which a response confirms that a node's copy of the users is current, counted from
/// when the request was sent.
pub const LEASE: LeaseTerm = LeaseTerm { ms: 2_000 };

/// The gossip message that nodes exchange about the users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersGossip {
    /// The latest revision that the sender has.
    pub known: Revision,
    /// The latest revision that the sender has persisted and that all its worker threads enforce.
    pub durable: Revision,
    /// The sender's wall and monotonic clock readings, if it requests a response. The response
    /// echoes them, so that the lease counts from the time of the request.
    pub request: Option<(u64, u64)>,
    /// The clock readings of the request to which this message responds.
    pub response: Option<(u64, u64)>,
    /// The serialised users, included if the recipient reported an older revision.
    pub text: Option<UsersText>,
    /// The revision of the cluster map in which the sender's voters last changed.
    pub voters_revision: u64,
}

/// The lease deadlines that a node passes to its worker threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseDeadlines {
    /// The time until which the node's copy is known to contain every acknowledged change.
    pub confirmed_until: Now,
    /// The time until which clients should not wait for confirmation, because a recent round has
    /// already tried to get it.
    pub tried_until: Now,
}

/// The degree to which a copy of the users can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The copy contains every acknowledged change.
    Confirmed,
    /// The node has just started or was paused. Clients wait for its next round.
    Unknown,
    /// The node cannot reach a majority. It continues with its current copy, for operations that
    /// need no majority.
    CutOff,
}

impl LeaseDeadlines {
    /// Returns the freshness of the copy at time `now`.
    #[inline]
    pub fn at(&self, now: Now) -> Freshness {
        match (now.may_be_past(self.confirmed_until), now.may_be_past(self.tried_until)) {
            (false, _) => Freshness::Confirmed,
            (true, false) => Freshness::CutOff,
            (true, true) => Freshness::Unknown,
        }
    }
}

/// A node's lease state, derived from the responses of other nodes and of the catalog.
#[derive(Debug)]
pub struct UsersLease {
    /// For each other node: its durable revision, and the send time of the latest request that it
    /// responded to.
    others: BTreeMap<NodeId, (Revision, Option<Now>)>,
    /// The other nodes that are still joining, and so count for no majority.
    joining: BTreeSet<NodeId>,
    /// Whether this node is still joining.
    is_joining: bool,
    voters_revision: u64,
    /// The latest revision that this node enforces and has persisted.
    durable_revision: Revision,
    /// The send time of the last catalog request that renewed the lease.
    catalog: Option<Now>,
    /// The nodes that this node has caught up with. `Some` only while this node may have lost a
    /// change, because it started with no stored users. Meanwhile it does not count towards a
    /// majority.
    recovering: Option<BTreeSet<NodeId>>,
    has_read_catalog: bool,
    /// The start times of the previous round and the current round.
    rounds: [Option<Now>; 2],
}

/// The progress of a change to the users that is propagating to all nodes.
/// `UsersLease::is_complete` uses it to decide when to acknowledge the change.
#[derive(Clone, Copy, Debug)]
pub struct Rollout {
    revision: Revision,
    /// The monotonic time at which a majority was first known to have the change. The wait for
    /// older leases to expire counts from here.
    majority_since: Option<u64>,
}

impl Rollout {
    /// Starts tracking a revision that the catalog has committed.
    pub fn new(revision: Revision) -> Rollout {
        Rollout { revision, majority_since: None }
    }
}

impl UsersLease {
    /// Creates the lease state for a node that found revision `durable_revision` on its disk.
    pub fn new(others: impl Iterator<Item = NodeId>, durable_revision: Revision) -> UsersLease {
        let others: BTreeMap<_, _> = others.map(|node| (node, Default::default())).collect();
        let recovering = (durable_revision.number == 0 && !others.is_empty()).then(BTreeSet::new);
        UsersLease {
            others,
            joining: BTreeSet::new(),
            is_joining: false,
            voters_revision: 0,
            durable_revision,
            catalog: None,
            recovering,
            has_read_catalog: false,
            rounds: [None; 2],
        }
    }

    /// Replaces the cluster's members. Each comes with whether it is a voter, and at least one is.
    pub fn set_members(
        &mut self,
        own: NodeId,
        members: impl Iterator<Item = (NodeId, bool)>,
        voters_revision: u64,
    ) {
        let earlier = std::mem::take(&mut self.others);
        self.joining.clear();
        for (node, is_voter) in members {
            if node == own {
                self.is_joining = !is_voter;
                continue;
            }
            self.others.insert(node, earlier.get(&node).copied().unwrap_or_default());
            self.joining.extend((!is_voter).then_some(node));
        }
        self.voters_revision = voters_revision;
        // Recovery waits for responses from other members, so it could never end without them.
        self.recovering.take_if(|_| self.others.is_empty());
    }

    /// Returns the state of each voter other than this node.
    fn other_voters(&self) -> impl Iterator<Item = &(Revision, Option<Now>)> {
        self.others.iter().filter(|(node, _)| !self.joining.contains(node)).map(|(_, state)| state)
    }

    /// Starts a round of revision exchanges, and returns whether the catalog must be queried too:
    /// if this node has not read it since starting, or if a node did not respond in the previous
    /// round.
    ///
    /// An unresponsive node may have crashed between committing a change and propagating it. So may
    /// this node, before its restart.
    pub fn begin_round(&mut self, now: Now) -> bool {
        self.rounds = [self.rounds[1], Some(now)];
        let mono = |moment: Option<Now>| moment.map(|moment| moment.mono);
        !self.has_read_catalog
            || self
                .others
                .values()
                .any(|(_, requested_at)| mono(*requested_at) < mono(self.rounds[0]))
    }

    /// Builds this node's gossip message, given its latest revision `known`. If `request` is set,
    /// the message requests a response.
    pub fn gossip(&self, known: Revision, request: Option<Now>) -> UsersGossip {
        let request = request.map(|now| (now.wall.0, now.mono));
        let (durable, voters_revision) = (self.durable_revision, self.voters_revision);
        UsersGossip { known, durable, request, response: None, text: None, voters_revision }
    }

    /// Records the sender's durable revision and, if the message is a response, counts it towards
    /// this node's lease. `known` is this node's revision after it has applied any users in the
    /// message.
    pub fn on_gossip(&mut self, from: NodeId, gossip: &UsersGossip, known: Revision, now: Now) {
        let Some((durable, requested_at)) = self.others.get_mut(&from) else { return };
        *durable = gossip.durable;
        if gossip.voters_revision > self.voters_revision {
            return;
        }
        // Ignore a request time in the future: the request was sent before the machine rebooted.
        if let Some((wall, mono)) =
            gossip.response.filter(|(_, mono)| *mono <= now.mono && gossip.known <= known)
        {
            *requested_at = Some(Now { wall: Millis(wall), mono });
        }
        let (enough, is_voter) =
            (self.voters() + 1 - self.majority(), !self.joining.contains(&from));
        self.recovering.take_if(|responders| {
            is_voter
                && gossip.known <= known
                && responders.insert(from)
                && responders.len() >= enough
        });
    }

    /// Returns whether this node counts towards a majority, and may therefore respond to requests.
    pub fn counts_for_quorum(&self) -> bool {
        self.recovering.is_none()
    }

    /// Handles the catalog's response to a request sent at `requested_at`. A replicated catalog's
    /// response renews the lease and ends recovery. An unreplicated catalog may have lost changes,
    /// so its response does neither.
    pub fn on_catalog_response(&mut self, requested_at: Now, is_replicated: bool) {
        self.has_read_catalog = true;
        if is_replicated {
            (self.catalog, self.recovering) = (Some(requested_at), None);
        }
    }

    /// Records that this node enforces `revision` and has persisted it.
    pub fn mark_durable(&mut self, revision: Revision) {
        self.durable_revision = self.durable_revision.max(revision);
    }

    /// Returns the latest revision that this node enforces and has persisted.
    pub fn durable_revision(&self) -> Revision {
        self.durable_revision
    }

    /// Returns the current lease deadlines for the worker threads.
    pub fn deadlines(&self) -> LeaseDeadlines {
        let mut response: Vec<Now> =
            self.other_voters().map(|(_, requested_at)| LEASE.end(*requested_at)).collect();
        let counts = self.counts_for_quorum() && !self.is_joining;
        response.push(Now::default().plus(if counts { u64::MAX } else { 0 }));
        response.sort_unstable_by_key(|until| until.mono);
        let by_majority = response[response.len() - self.majority()];
        let confirmed_until =
            std::cmp::max_by_key(by_majority, LEASE.end(self.catalog), |until| until.mono);
        LeaseDeadlines { confirmed_until, tried_until: LEASE.end(self.rounds[0]) }
    }

    /// Returns whether a change may be acknowledged: all nodes enforce it and have persisted it, or
    /// a majority has done so for long enough that every older lease has expired.
    pub fn is_complete(&self, rollout: &mut Rollout, now: Now) -> bool {
        let has_change = |(durable, _): &(Revision, _)| *durable >= rollout.revision;
        let is_durable = self.durable_revision >= rollout.revision;
        let count = self.other_voters().filter(|state| has_change(state)).count()
            + usize::from(is_durable && !self.is_joining);
        is_durable && self.others.values().all(has_change)
            || count >= self.majority()
                && now.mono
                    >= *rollout.majority_since.get_or_insert(now.mono) + LEASE.expiry_wait_ms()
    }

    fn voters(&self) -> usize {
        self.other_voters().count() + usize::from(!self.is_joining)
    }

    fn majority(&self) -> usize {
        self.voters() / 2 + 1
    }
}
