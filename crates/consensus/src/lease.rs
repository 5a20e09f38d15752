//! Leases, which let a leader serve reads without contacting a quorum.
//!
//! A leader that is cut off may not know that it has been replaced, and would return stale values.
//! It may therefore read locally only while no other leader can be elected.
//!
//! A voter that receives a message from its leader starts a *follower lease*: it votes for no other
//! replica for a fixed period of its monotonic clock. Once a quorum acknowledges a heartbeat, no
//! other leader can be elected within that period, counted from when the heartbeat was *sent*.
//!
//! The *leader lease* is that period minus a margin for clock drift. While it lasts, the leader
//! serves reads from its applied state. Safety assumes that the leader's clock runs at most 10%
//! slower than any voter's.
//!
//! For example, with a period of 400 ms, node 1 sends a heartbeat for a ReadIndex request at
//! 0 ms. Node 2 acknowledges the heartbeat at 5 ms. Node 1 may read until 360 ms, and node 3 cannot
//! get node 2's vote before 405 ms.
//!
//! Hazards and their remedies:
//!
//! - **Restart.** A restarted voter has forgotten its follower lease, so it starts a new one.
//! - **Leadership transfer.** The transferee is elected despite follower leases. The leader drops
//!   its lease first, and takes no new one in that term after sending `MsgTimeoutNow`.
//! - **Membership change.** The voters that confirmed the leader lease may no longer be a quorum,
//!   so the change ends it.
//! - **Late responses.** A ReadIndex request is valid only in the term that sent it.
//! - **System suspend.** The monotonic clock must count suspended time, or the lease would outlast
//!   its period.
//! - **Paused virtual machine.** No guest clock counts the pause, but the wall clock jumps when it
//!   is corrected. A lease is therefore valid only while the two clocks have drifted apart by at
//!   most half the margin since its request. The pause is undetectable until the correction, so the
//!   clock must be corrected before the node receives requests.
//! - **Early release.** A follower lease is released early only if the leader's process is dead. A
//!   dead process serves no reads, and a restarted one has no lease.

use super::rules::{GroupRule, enabled};
use quorate_base::ids::Now;
use std::collections::VecDeque;

/// The minimum time between ReadIndex requests while one is in flight, in ms. Reads that arrive
/// sooner share the next request.
const READ_INDEX_INTERVAL_MS: u64 = 10;

/// A follower lease: the period in which a voter votes for no replica other than its leader.
pub(crate) struct FollowerLease {
    length: u64,
    until: u64,
}

impl FollowerLease {
    /// Creates an expired lease. Each renewal lasts `length` ms.
    pub(crate) fn new(length: u64) -> FollowerLease {
        FollowerLease { length, until: 0 }
    }

    /// Renews the lease from `mono`: the time of a message from the leader, or of a restart that
    /// may have followed one.
    pub(crate) fn renew(&mut self, mono: u64) {
        self.until = self.until.max(mono + self.length);
    }

    /// Ends the lease early. Safe only if the leader's process is dead.
    pub(crate) fn release(&mut self) {
        self.until = 0;
    }

    /// Returns whether the lease forbids voting at `mono`.
    pub(crate) fn is_active(&self, mono: u64) -> bool {
        mono < self.until
    }
}

/// The sequence number of a ReadIndex request. A read that holds this ticket may be served once
/// this request or a later one is confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadIndexTicket(pub u64);

/// A leader's lease, and the ReadIndex requests that renew it.
pub(crate) struct Lease {
    length: u64,
    /// The maximum drift between the wall and monotonic clocks, in ms. More drift invalidates the
    /// lease.
    drift: u64,
    until: u64,
    /// The send time of the request that last renewed the lease. Clock drift is measured from it.
    since: Now,
    /// The ReadIndex requests in flight, with their send times.
    in_flight: VecDeque<(ReadIndexTicket, Now)>,
    last: ReadIndexTicket,
    /// Whether a read is waiting for the request after `last`, which has not been sent yet.
    has_deferred: bool,
    /// Whether leadership was handed over in this term, so that a successor may be elected at any
    /// moment. If so, the lease is not renewed.
    handed_over: bool,
}

impl Lease {
    /// Creates an expired lease. Each renewal lasts `length` ms from its request, provided that the
    /// wall and monotonic clocks drift apart by at most `drift` ms.
    pub(crate) fn new(length: u64, drift: u64) -> Lease {
        Lease {
            length,
            drift,
            until: 0,
            since: Now::default(),
            in_flight: VecDeque::new(),
            last: ReadIndexTicket(0),
            has_deferred: false,
            handed_over: false,
        }
    }

    /// Returns an expired lease for a later term. Its tickets continue this one's numbers, so that
    /// a read from before cannot be mistaken for a new one.
    pub(crate) fn successor(&self) -> Lease {
        Lease { last: self.last, ..Lease::new(self.length, self.drift) }
    }

    /// Ends the lease and discards the requests in flight, so that they cannot renew it. A new
    /// request replaces them, because reads are still waiting.
    pub(crate) fn revoke(&mut self) {
        self.until = 0;
        self.has_deferred |= !self.in_flight.is_empty();
        self.in_flight.clear();
    }

    /// Ends the lease at the start of a leadership transfer. The lease can be renewed if the
    /// transfer is aborted.
    pub(crate) fn pause(&mut self) {
        self.until = 0;
    }

    /// Disables the lease for the rest of the term. Called when `MsgTimeoutNow` is sent, because
    /// that message may arrive and start an election at any later time.
    pub(crate) fn hand_over(&mut self) {
        self.until = 0;
        self.handed_over = true;
    }

    /// Returns the lease's expiry in monotonic ms. Returns 0 if there is no lease, or if the clocks
    /// have drifted too far apart by `now`.
    #[inline]
    pub(crate) fn until(&self, now: Now) -> u64 {
        let counts = now.drift_since(self.since) <= self.drift
            || !enabled(GroupRule::LeaseWatchesBothClocks);
        if counts { self.until } else { 0 }
    }

    /// Returns the ReadIndex ticket for a read that arrives at `now`, and whether to send its
    /// request immediately. If not, the request is deferred until `take_deferred` returns it.
    pub(crate) fn request(&mut self, now: Now) -> (ReadIndexTicket, bool) {
        if self.can_send(now) {
            return (self.start_request(now), true);
        }
        self.has_deferred = true;
        if !enabled(GroupRule::ReadIndexFollowsRead) {
            return (self.last, false);
        }
        (ReadIndexTicket(self.last.0 + 1), false)
    }

    /// Returns the ticket of the deferred request, if that request is due to be sent.
    pub(crate) fn take_deferred(&mut self, now: Now) -> Option<ReadIndexTicket> {
        (self.has_deferred && self.can_send(now)).then(|| self.start_request(now))
    }

    /// Returns whether no ReadIndex request is in flight or deferred.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.has_deferred
    }

    fn can_send(&self, now: Now) -> bool {
        self.in_flight.back().is_none_or(|(_, at)| now.mono >= at.mono + READ_INDEX_INTERVAL_MS)
    }

    fn start_request(&mut self, now: Now) -> ReadIndexTicket {
        self.last.0 += 1;
        self.has_deferred = false;
        self.in_flight.push_back((self.last, now));
        self.last
    }

    /// Records that a quorum has confirmed `ticket`, and renews the lease unless leadership is
    /// being transferred or was handed over. Returns the ticket, or `None` if the request is no
    /// longer in flight.
    pub(crate) fn confirm(
        &mut self,
        ticket: ReadIndexTicket,
        now: Now,
        transferring: bool,
    ) -> Option<ReadIndexTicket> {
        let at = self.in_flight.iter().position(|(requested, _)| *requested == ticket)?;
        let (_, sent_at) = self.in_flight[at];
        self.in_flight.drain(..=at);
        let sent_at = if enabled(GroupRule::LeaseStartsAtRequest) { sent_at } else { now };
        if !self.handed_over && !transferring {
            self.until = self.until.max(sent_at.mono + self.length);
            self.since = sent_at;
        }
        Some(ticket)
    }
}
