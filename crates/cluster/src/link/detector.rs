//! The failure detector of an established link: it decides when the peer is suspected or lost.
//!
//! A link has a *control* connection for pings, one for *snapshots*, and *data* connections between
//! worker threads. All but the first carry keepalives. A pong shows that both directions work.
//! Neither suspicion nor loss proves that the peer's process has exited.
//!
//! - After an election timeout (at most 2 s) without a pong, the peer is *suspected*. Requests are
//!   rerouted and the locks of the peer's unprepared transactions are released, but the connections
//!   stay open.
//! - While a data connection is silent for two ping intervals or more, pongs do not count. A hung
//!   worker thread thus leads to suspicion too, although another thread sends the pongs.
//! - If a connection delivers nothing for [`SILENCE_MS`], the peer is *lost*. The link is closed
//!   and redialled.
//!
//! A suspected peer is lost sooner if a data or control connection is silent, while the snapshot
//! connection's keepalives have been on time for [`STEADY_MS`]. For example, a firewall drops one
//! connection between nodes 1 and 2. Node 3 still reaches both, so no failover follows, and only a
//! new connection helps.
//!
//! A worker that runs a long command sends no keepalives. The node's [watchdog](crate::watchdog)
//! sends [`LinkMessage::Busy`] instead, and this node waits, as Redis clients do.

use super::{Epoch, LinkEffect, LinkMessage, PINGS, TICK_MS};
use quorate_base::ids::NodeId;
use quorate_base::rules::{Rule, enabled};

/// A link is closed if one of its connections delivers no packet for this long, in ms. The node is
/// then redialled within 3 s of the stall.
pub(super) const SILENCE_MS: u64 = 2_800;

/// The time without a late keepalive after which the network counts as healthy, in ms. On a lossy
/// or congested network, single connections often stall and recover, so they are not replaced
/// early.
pub(super) const STEADY_MS: u64 = 10_000;

/// A warning is logged when the other node has been busy for this long, in ms.
const BUSY_LOGGED_MS: u64 = 5_000;

/// The liveness of the peer. Times are in ms of [run time](super::run_time), unless stated
/// otherwise.
#[derive(Debug)]
pub(super) struct FailureDetector {
    suspect_ms: u64,
    pub(super) is_suspected: bool,
    /// This node's epoch.
    pub(super) epoch: Epoch,
    /// The number of the last ping, and the `now_ms` at which it was sent.
    pings: u64,
    pinged_ms: u64,
    /// The number of the last pong that has counted.
    seen: u64,
    /// When the suspicion timeout last restarted: at a pong or at a pause of this process.
    pub(super) ponged_ms: u64,
    /// Whether a pause of this process has restarted the timeouts since the last pong.
    timeouts_restarted: bool,
    /// When the control connection and the snapshot connection last delivered a packet.
    control_received_ms: u64,
    snapshots_received_ms: u64,
    /// When a keepalive was last late or a data connection recovered.
    steady_since_ms: u64,
    /// The time until which pongs are ignored because a data connection is stalled.
    stalled_until_ms: u64,
    /// The number of the last pong that was ignored for that reason, unless a later one has
    /// counted.
    ignored_pong: Option<u64>,
    /// The times of the first and the last of the peer's consecutive busy reports.
    busy_ms: Option<(u64, u64)>,
}

impl FailureDetector {
    /// Creates the detector of a link that has just come up. The peer is suspected after
    /// `suspect_ms` without a pong.
    pub(super) fn new(suspect_ms: u64, now_ms: u64, ran_ms: u64) -> FailureDetector {
        FailureDetector {
            suspect_ms,
            is_suspected: false,
            epoch: 0,
            pings: 0,
            pinged_ms: now_ms,
            seen: 0,
            ponged_ms: ran_ms,
            timeouts_restarted: false,
            control_received_ms: ran_ms,
            snapshots_received_ms: ran_ms,
            steady_since_ms: ran_ms,
            stalled_until_ms: 0,
            ignored_pong: None,
            busy_ms: None,
        }
    }

    /// Returns the next ping if it is due.
    pub(super) fn next_ping(&mut self, now_ms: u64) -> Option<LinkMessage> {
        if now_ms.saturating_sub(self.pinged_ms) < self.ping_interval_ms() {
            return None;
        }
        (self.pings, self.pinged_ms) = (self.pings + 1, now_ms);
        Some(LinkMessage::Ping { number: self.pings, seen: self.seen, epoch: self.epoch })
    }

    /// Handles a pong. Returns false if no ping with that number was sent.
    pub(super) fn on_pong(
        &mut self,
        number: u64,
        ran_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) -> bool {
        if number > self.pings {
            return false;
        }
        if ran_ms < self.stalled_until_ms {
            self.ignored_pong = Some(number);
            return true;
        }
        (self.seen, self.ignored_pong) = (self.seen.max(number), None);
        (self.ponged_ms, self.timeouts_restarted) = (ran_ms, false);
        if std::mem::take(&mut self.is_suspected) {
            // The next ping renews the lease, which must not cover any earlier request.
            self.epoch += 1;
            effects.push(LinkEffect::Trust(self.epoch));
        }
        true
    }

    /// Passes on a busy report, unless the peer is suspected. Warns once if the reports continue.
    pub(super) fn on_busy(&mut self, peer: NodeId, ran_ms: u64, effects: &mut Vec<LinkEffect>) {
        if self.is_suspected {
            return;
        }
        let recent = self.busy_ms.filter(|(_, last_ms)| ran_ms < last_ms + self.suspect_ms / 2);
        let (first_ms, last_ms) = recent.unwrap_or((ran_ms, ran_ms));
        if (last_ms + 1..=ran_ms).contains(&(first_ms + BUSY_LOGGED_MS)) {
            effects.push(LinkEffect::Warn(format!(
                "node {peer} has been running one command for {BUSY_LOGGED_MS} ms: its clients are blocked"
            )));
        }
        self.busy_ms = Some((first_ms, ran_ms));
        effects.push(LinkEffect::Busy);
    }

    pub(super) fn on_control_packet(&mut self, ran_ms: u64) {
        self.control_received_ms = ran_ms;
    }

    pub(super) fn on_snapshot_packet(&mut self, ran_ms: u64) {
        if self.is_keepalive_overdue(ran_ms) {
            self.steady_since_ms = ran_ms;
        }
        self.snapshots_received_ms = ran_ms;
    }

    /// Ignores pongs until the next report of a stalled data connection is due.
    pub(super) fn on_stalled(&mut self, ran_ms: u64) {
        self.stalled_until_ms = ran_ms + self.ping_interval_ms() + 2 * TICK_MS;
    }

    /// Counts pongs again, including one that was ignored.
    pub(super) fn on_recovered(&mut self, ran_ms: u64, effects: &mut Vec<LinkEffect>) {
        (self.stalled_until_ms, self.steady_since_ms) = (0, ran_ms);
        if let Some(number) = self.ignored_pong {
            self.on_pong(number, ran_ms, effects);
        }
    }

    /// Restarts the peer's timeouts after a pause of this process. They restart only once until the
    /// next pong, or a process with repeated pauses would never detect a dead peer.
    pub(super) fn on_paused(&mut self, ran_ms: u64) {
        if !std::mem::replace(&mut self.timeouts_restarted, true) {
            // The snapshot connection gets no fresh interval: every pong clears
            // `timeouts_restarted`, so repeated pauses would hide its stall.
            (self.control_received_ms, self.ponged_ms) = (ran_ms, ran_ms);
        }
    }

    /// Enforces the timeouts. Returns the reason to close the link, if the peer is lost.
    pub(super) fn check(&mut self, ran_ms: u64, effects: &mut Vec<LinkEffect>) -> Option<String> {
        let lost = self.silence(ran_ms).or_else(|| self.lone_stall(ran_ms).map(str::to_owned));
        let is_quiet = ran_ms.saturating_sub(self.ponged_ms) >= self.suspect_ms;
        if lost.is_none() && is_quiet && !std::mem::replace(&mut self.is_suspected, true) {
            effects.push(LinkEffect::Suspect);
        }
        lost
    }

    /// Describes the connections that have been silent for too long, if there are any.
    fn silence(&self, ran_ms: u64) -> Option<String> {
        let is_silent = |received_ms: u64| ran_ms.saturating_sub(received_ms) >= SILENCE_MS;
        let (control, snapshots) = (self.control_received_ms, self.snapshots_received_ms);
        let subject = match (is_silent(control), is_silent(snapshots)) {
            (true, true) => "",
            (true, false) => "the control connection was ",
            (false, true) => "the snapshot connection was ",
            (false, false) => return None,
        };
        Some(format!("{subject}silent for {SILENCE_MS} ms"))
    }

    /// Describes the connection that is stalled although the peer and the network work, if any.
    fn lone_stall(&self, ran_ms: u64) -> Option<&'static str> {
        let is_steady =
            ran_ms >= self.steady_since_ms + STEADY_MS && !self.is_keepalive_overdue(ran_ms);
        // A data connection must stall before pongs are ignored, so suspicion comes one ping
        // interval later. The control connection gets the same extra time.
        let control_due_ms = self.control_received_ms + self.suspect_ms + self.ping_interval_ms();
        if !(self.is_suspected && is_steady) {
            None
        } else if ran_ms < self.stalled_until_ms && enabled(Rule::StalledConnectionsAreClosed) {
            Some("a data connection was silent while another connection worked")
        } else if ran_ms >= control_due_ms {
            Some("the control connection was silent while another connection worked")
        } else {
            None
        }
    }

    /// Returns whether a keepalive is as late as the loss of one packet would make it.
    fn is_keepalive_overdue(&self, ran_ms: u64) -> bool {
        ran_ms > self.snapshots_received_ms + self.ping_interval_ms() * 3 / 2 + TICK_MS
    }

    fn ping_interval_ms(&self) -> u64 {
        self.suspect_ms / PINGS
    }
}
