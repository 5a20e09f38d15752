//! Decides whether a node may start its clients' requests, or has been *absent*: given up by its
//! peers.
//!
//! A stopped process finds old requests in its sockets when it resumes. Suppose that a client sends
//! `SET version 1` to node 1, times out, and sends `SET version 2` to node 2. If node 1 then
//! resumed and forwarded the first write, it would overwrite the second.
//!
//! A node therefore starts requests only under a short lease, which it renews while its threads
//! run. The lease ends before a peer can suspect the node. After such a *stall*, the node sends an
//! *inquiry* to its peers, and its clients wait. Each peer answers with an [`AbsenceReport`].
//!
//! A node that is *cut off* from most nodes keeps running, but requests wait on it for a leader. It
//! sends an inquiry too, when it reaches a peer again.
//!
//! | Cause of the inquiry | Answers | Effect |
//! | --- | --- | --- |
//! | Any | No peer has given the node up. | None |
//! | A stall | A peer has given it up, or a majority of the nodes is silent. | All earlier connections are closed. |
//! | The node was cut off | A peer has given it up. | The waiting requests are refused, and their connections closed. |
//!
//! Each inquiry begins a new [`Period`]. Connections and requests carry the period in which they
//! arrived, and an absence invalidates the earlier periods. A client that connects during the
//! inquiry is thus served even if the node was absent.
//!
//! Strict serialisability does not depend on this module, because a request without a reply may
//! take effect at any time. It protects the clients that treat a timeout as a failure.

use crate::link::suspicion_timeout_ms;
use quorate_base::ids::{Incarnation, NodeId, Now};
use quorate_base::rules::{Rule, enabled};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of inquiries that a node had begun when a connection or a request arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Period(pub u64);

impl Period {
    /// The period of the node's own requests, which are never delayed or refused.
    pub const INTERNAL: Period = Period(u64::MAX);
}

/// A peer's answer to an inquiry. A peer also sends one when it reaches the node again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsenceReport {
    /// The number of the inquiry, or 0 if there was none.
    pub inquiry: u64,
    /// The number of timer ticks at which the sender's process had given the receiver up. Only a
    /// change of this number has a meaning.
    pub absent_ticks: u64,
}

/// An event that concerns a node's presence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PresenceEvent {
    /// The [watchdog](crate::watchdog) has sampled the node's threads.
    Sampled {
        /// Whether a worker thread is hung, so that the peers will give the node up.
        is_hung: bool,
        /// The other members of the cluster.
        peers: Vec<NodeId>,
    },
    /// This node has given a peer up.
    Lost(NodeId),
    /// The link to a peer is up, or the suspected peer responds again.
    Reached(NodeId),
    /// A report has arrived from this incarnation of a peer.
    Reported(NodeId, Incarnation, AbsenceReport),
}

/// The requests that a node may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The end of the lease. From then on, all requests of clients wait.
    pub until: Now,
    /// The current period.
    pub period: Period,
    /// Requests of earlier periods are refused.
    pub requests_from: Period,
    /// Connections of earlier periods are closed, even if they are idle.
    pub connections_from: Period,
    /// Connections of earlier periods may hold input from a stall. New input on any other idle
    /// connection belongs to the current period.
    pub watched_from: Period,
}

/// One node's knowledge of whether its peers have given it up.
#[derive(Debug)]
pub struct Presence {
    suspect_ms: u64,
    /// The time from which the node counts as stalled, unless it is sampled again.
    awake_until: Now,
    is_hung: bool,
    peers: BTreeMap<NodeId, PeerState>,
    inquiry: Option<Inquiry>,
    period: Period,
    requests_from: Period,
    connections_from: Period,
}

#[derive(Debug, Default)]
struct PeerState {
    is_lost: bool,
    /// The incarnation that sent the last report, and that report's `absent_ticks`.
    reported: Option<(Incarnation, u64)>,
}

#[derive(Debug)]
struct Inquiry {
    follows_stall: bool,
    answered: BTreeSet<NodeId>,
    /// The monotonic time in ms at which the inquiry ends, even if a link keeps failing and
    /// recovering.
    deadline_ms: u64,
}

impl Presence {
    /// Creates the state of a node that starts to serve at `now`.
    ///
    /// Its ports have been open for `recovery_ms`, while it loaded its data. If that took long
    /// enough for a failover, the connections that wait to be accepted are from an absence.
    pub fn new(election_ms: u64, peers: Vec<NodeId>, recovery_ms: u64, now: Now) -> Presence {
        let mut presence = Presence {
            suspect_ms: suspicion_timeout_ms(election_ms),
            awake_until: now,
            is_hung: false,
            peers: peers.into_iter().map(|peer| (peer, PeerState::default())).collect(),
            inquiry: None,
            period: Period::default(),
            requests_from: Period::default(),
            connections_from: Period::default(),
        };
        presence.renew(now);
        if recovery_ms >= presence.suspect_ms && !presence.peers.is_empty() {
            presence.period.0 += 1;
            presence.record_absence(true);
        }
        presence
    }

    /// Returns the requests that the node may start.
    pub fn standing(&self) -> Standing {
        let until = if self.peers.is_empty() || !enabled(Rule::StalledNodesAwaitTheirPeers) {
            Now::default().plus(u64::MAX)
        } else if self.is_hung || self.inquiry.is_some() {
            Now::default()
        } else {
            self.awake_until
        };
        let Presence { period, requests_from, connections_from, .. } = *self;
        let follows_stall = self.inquiry.as_ref().is_some_and(|inquiry| inquiry.follows_stall);
        let watched_from = if follows_stall { period } else { connections_from };
        Standing { until, period, requests_from, connections_from, watched_from }
    }

    /// Applies an event. Returns the peers to which an inquiry must be sent, with the current
    /// period as its number.
    pub fn apply(&mut self, event: PresenceEvent, now: Now) -> Vec<NodeId> {
        let before = self.period;
        // After a pause, any event can precede the watchdog's sample.
        if !self.is_hung && now.may_be_past(self.awake_until) {
            self.inquire(true, now);
            self.renew(now);
        }
        let mut reached = None;
        match event {
            PresenceEvent::Sampled { is_hung, peers } => self.on_sample(is_hung, &peers, now),
            PresenceEvent::Lost(peer) => self.peers.entry(peer).or_default().is_lost = true,
            PresenceEvent::Reached(peer) => {
                if self.is_cut_off() && self.inquiry.is_none() {
                    self.inquire(false, now);
                }
                self.peers.entry(peer).or_default().is_lost = false;
                // An earlier inquiry may have been lost with its link.
                reached = Some(peer);
            }
            PresenceEvent::Reported(peer, incarnation, report) => {
                self.on_report(peer, incarnation, report);
            }
        }
        self.end_inquiry_if_complete(now);
        match self.inquiry {
            Some(_) if self.period != before => self.peers.keys().copied().collect(),
            Some(_) => Vec::from_iter(reached),
            None => Vec::new(),
        }
    }

    /// Renews the lease for half of the suspicion timeout. The last pong may be a quarter of the
    /// timeout old, so a peer suspects this node after three quarters at the earliest.
    fn renew(&mut self, now: Now) {
        self.awake_until = now.plus(self.suspect_ms / 2);
    }

    fn on_sample(&mut self, is_hung: bool, peers: &[NodeId], now: Now) {
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(*peer).or_default();
        }
        let is_hung = is_hung && enabled(Rule::HungWorkersCountAsStalls);
        if std::mem::replace(&mut self.is_hung, is_hung) && !is_hung {
            self.inquire(true, now);
        }
        self.renew(now);
    }

    /// Begins a period with an inquiry. Answers to an earlier inquiry no longer count.
    fn inquire(&mut self, follows_stall: bool, now: Now) {
        self.period.0 += 1;
        let deadline_ms = now.mono.saturating_add(2 * self.suspect_ms);
        self.inquiry = Some(Inquiry { follows_stall, answered: BTreeSet::new(), deadline_ms });
    }

    fn on_report(&mut self, peer: NodeId, incarnation: Incarnation, report: AbsenceReport) {
        let is_cut_off = self.is_cut_off();
        let state = self.peers.entry(peer).or_default();
        let was_given_up = match state.reported {
            // The stall has not ended. The inquiry at its end will find the same change.
            _ if self.is_hung => return,
            Some((known, ticks)) if known == incarnation => report.absent_ticks != ticks,
            // A first report also covers the time before this process started. If it ends a stall
            // or a cut, the two cannot be told apart.
            _ => report.absent_ticks > 0,
        };
        state.reported = Some((incarnation, report.absent_ticks));
        match &mut self.inquiry {
            Some(Inquiry { follows_stall, .. }) if was_given_up => {
                let follows_stall = *follows_stall;
                self.record_absence(follows_stall);
            }
            Some(inquiry) if report.inquiry == self.period.0 => _ = inquiry.answered.insert(peer),
            // The peer has noticed the end of the cut first.
            None if was_given_up && is_cut_off => {
                self.period.0 += 1;
                self.record_absence(false);
            }
            _ => {}
        }
    }

    /// Ends the inquiry once each peer has answered or is lost.
    fn end_inquiry_if_complete(&mut self, now: Now) {
        let Some(inquiry) = self.inquiry.as_ref().filter(|_| !self.is_hung) else { return };
        let silent = || self.peers.iter().filter(|(peer, _)| !inquiry.answered.contains(peer));
        if now.mono < inquiry.deadline_ms && silent().any(|(_, state)| !state.is_lost) {
            return;
        }
        // A silent majority may be serving this node's clients.
        if inquiry.follows_stall && self.is_majority(silent().count()) {
            self.record_absence(true);
        }
        self.inquiry = None;
    }

    /// Invalidates the periods before the current one. A node that has not stalled has kept reading
    /// its idle connections, so these hold no old input.
    fn record_absence(&mut self, has_stalled: bool) {
        self.inquiry = None;
        if has_stalled && enabled(Rule::AbsencesCloseConnections) {
            (self.requests_from, self.connections_from) = (self.period, self.period);
        } else if !has_stalled && enabled(Rule::CutOffNodesRefuseWaitingRequests) {
            self.requests_from = self.period;
        }
    }

    fn is_cut_off(&self) -> bool {
        self.is_majority(self.peers.values().filter(|state| state.is_lost).count())
    }

    fn is_majority(&self, peers: usize) -> bool {
        2 * peers > self.peers.len() + 1
    }
}

#[cfg(test)]
mod tests {
    use super::PresenceEvent::{Lost, Reached, Reported, Sampled};
    use super::*;

    const TWO: NodeId = NodeId(2);
    const THREE: NodeId = NodeId(3);

    /// Node 1, whose peers have each sent a first report with 7 ticks.
    struct Node {
        presence: Presence,
        peers: Vec<NodeId>,
        now: Now,
    }

    impl Node {
        fn of(nodes: u16) -> Node {
            let (peers, now) = (Vec::from_iter((2..=nodes).map(NodeId)), Now::default().plus(1));
            let mut node = Node { presence: Presence::new(600, peers.clone(), 0, now), peers, now };
            node.peers.clone().into_iter().for_each(|peer| node.report(peer, 0, 7));
            node
        }

        fn apply(&mut self, event: PresenceEvent) -> Vec<NodeId> {
            self.presence.apply(event, self.now)
        }

        fn sample_after(&mut self, ms: u64, is_hung: bool) -> Vec<NodeId> {
            self.now = self.now.plus(ms);
            self.apply(Sampled { is_hung, peers: self.peers.clone() })
        }

        fn report(&mut self, peer: NodeId, inquiry: u64, absent_ticks: u64) {
            self.apply(Reported(peer, Incarnation(1), AbsenceReport { inquiry, absent_ticks }));
        }

        /// Returns the first valid periods of requests and of connections, or `None` if requests
        /// wait.
        fn valid_from(&self) -> Option<(u64, u64)> {
            let Standing { until, requests_from, connections_from, .. } = self.presence.standing();
            (!self.now.may_be_past(until)).then_some((requests_from.0, connections_from.0))
        }
    }

    #[test]
    fn lease_ends_before_a_peer_can_suspect_the_node() {
        let mut node = Node::of(3);
        assert_eq!(node.sample_after(299, false), []);
        assert_eq!(node.valid_from(), Some((0, 0)));
        node.now = node.now.plus(crate::link::suspected_silence_ms(600) - 150);
        assert_eq!(node.valid_from(), None);
    }

    #[test]
    fn stall_that_no_peer_has_noticed_closes_nothing() {
        let mut node = Node::of(3);
        assert_eq!(node.sample_after(60_000, false), [TWO, THREE]);
        node.report(TWO, 1, 7);
        assert_eq!(node.valid_from(), None);
        node.report(THREE, 1, 7);
        assert_eq!(node.valid_from(), Some((0, 0)));
    }

    #[test]
    fn one_peer_that_has_given_up_proves_an_absence() {
        let mut node = Node::of(3);
        // The report is handled before the watchdog's overdue sample.
        node.now = node.now.plus(6_000);
        node.report(TWO, 0, 200);
        assert_eq!(node.valid_from(), Some((1, 1)));
        node.report(THREE, 0, 200);
        assert_eq!(node.valid_from(), Some((1, 1)));
    }

    #[test]
    fn answers_from_before_a_second_stall_do_not_count() {
        let mut node = Node::of(3);
        node.sample_after(400, false);
        node.sample_after(6_000, false);
        [TWO, THREE].into_iter().for_each(|peer| node.report(peer, 1, 7));
        assert_eq!(node.valid_from(), None);
        node.report(TWO, 2, 200);
        assert_eq!(node.valid_from(), Some((2, 2)));
    }

    #[test]
    fn restarted_peer_counts_from_zero() {
        for (absent_ticks, valid_from) in [(0, 0), (7, 1)] {
            let mut node = Node::of(2);
            node.sample_after(6_000, false);
            node.apply(Reported(TWO, Incarnation(2), AbsenceReport { inquiry: 1, absent_ticks }));
            assert_eq!(node.valid_from(), Some((valid_from, valid_from)));
        }
    }

    #[test]
    fn first_report_after_a_stall_can_prove_an_absence() {
        let (peers, now) = (vec![TWO, THREE], Now::default().plus(1));
        let mut node = Node { presence: Presence::new(600, peers.clone(), 0, now), peers, now };
        node.sample_after(6_000, false);
        node.report(TWO, 1, 200);
        assert_eq!(node.valid_from(), Some((1, 1)));
    }

    #[test]
    fn input_is_new_during_the_inquiry_after_a_cut_but_not_after_a_stall() {
        let mut node = Node::of(3);
        for event in [Lost(TWO), Lost(THREE), Reached(TWO)] {
            node.apply(event);
        }
        assert_eq!(node.presence.standing().watched_from, Period(0));
        node.sample_after(6_000, false);
        assert_eq!(node.presence.standing().watched_from, Period(2));
    }

    #[test]
    fn silent_majority_counts_as_an_absence() {
        let mut node = Node::of(3);
        node.apply(Lost(THREE));
        node.sample_after(400, false);
        node.report(TWO, 1, 7);
        assert_eq!(node.valid_from(), Some((0, 0)));
        node.sample_after(400, false);
        assert_eq!(node.apply(Reached(TWO)), [TWO]);
        (0..12).for_each(|_| _ = node.sample_after(100, false));
        assert_eq!(node.valid_from(), Some((2, 2)));
    }

    #[test]
    fn stall_of_a_worker_lasts_until_it_responds() {
        let mut node = Node::of(3);
        assert_eq!(node.sample_after(75, true), []);
        node.report(TWO, 0, 20);
        assert_eq!(node.valid_from(), None);
        assert_eq!(node.sample_after(75, false), [TWO, THREE]);
        node.report(TWO, 1, 20);
        assert_eq!(node.valid_from(), Some((1, 1)));
    }

    #[test]
    fn single_server_never_waits() {
        let mut node = Node::of(1);
        node.now = node.now.plus(60_000);
        assert_eq!(node.valid_from(), Some((0, 0)));
        assert_eq!(node.sample_after(75, true), []);
        assert_eq!(node.valid_from(), Some((0, 0)));
    }

    #[test]
    fn node_that_was_cut_off_keeps_its_idle_connections() {
        for is_report_first in [false, true] {
            let mut node = Node::of(3);
            [TWO, THREE].into_iter().for_each(|peer| _ = node.apply(Lost(peer)));
            assert_eq!(node.valid_from(), Some((0, 0)));
            if !is_report_first {
                assert_eq!(node.apply(Reached(TWO)), [TWO, THREE]);
                assert_eq!(node.valid_from(), None);
            }
            node.report(TWO, 0, 50);
            assert_eq!(node.valid_from(), Some((1, 0)));
        }
    }

    #[test]
    fn one_broken_link_is_no_absence() {
        let mut node = Node::of(3);
        node.apply(Lost(TWO));
        assert_eq!(node.apply(Reached(TWO)), []);
        node.report(TWO, 0, 50);
        assert_eq!(node.valid_from(), Some((0, 0)));
    }

    #[test]
    fn slow_recovery_is_an_absence_unless_the_node_is_alone() {
        for (peers, ms, first) in [(vec![TWO], 599, 0), (vec![TWO], 600, 1), (vec![], 600, 0)] {
            let standing = Presence::new(600, peers, ms, Now::default()).standing();
            assert_eq!(standing.connections_from, Period(first));
        }
    }
}
