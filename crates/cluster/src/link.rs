//! The state of the link to one peer: connected, suspected or lost.
//!
//! A link starts with two connections (*streams*), one dialled by each node. An inbound connection
//! is unverified until the handshake proves that it comes from the peer. Packets on an unverified
//! connection never affect an established link.
//!
//! ```text
//!   this node                                      the peer
//!   dials the configured address ─ Hello(nonce a) ─▶ holds the connection
//!                                ◀─ Hello ────────── replies
//!   holds the connection         ◀─ Hello(nonce b) ─ dials the configured address
//!                                ── Hello ─────────▶
//!   echoes b on its outbound stream ─ VerifyNonce(b) ▶ recognises b: stream a is verified
//!   recognises a: b is verified  ◀─ VerifyNonce(a) ── echoes a on its outbound stream
//! ```
//!
//! A nonce is random and is sent only to the configured address, so only the process listening
//! there can echo it. Suppose that a stray process dials node 1 and claims to be node 2. Node 1
//! echoes the nonce to the real node 2, which does not recognise it, so node 1 drops the stray
//! connection.
//!
//! This is not authentication: an attacker that can listen at a node's address, or read its
//! traffic, can impersonate the node.
//!
//! The echo is the first packet after the hellos, so traffic on an established link never delays
//! the peer's verification.
//!
//! Nodes with different [cluster ids](crate::cluster_id) exchange hellos, which report the ids, and
//! then close the connection.
//!
//! **Dialling.** The node dials the peer at startup and whenever the outbound stream closes. An
//! attempt times out after [`DIAL_MS_MAX`]. The backoff doubles after each failure, from
//! [`BACKOFF_MS_MIN`] to [`BACKOFF_MS_MAX`], and a successful dial resets it. There is no jitter,
//! because a node has only one dialler per peer and attempts are cheap. A valid inbound hello ends
//! the current wait.
//!
//! **Connections.** The stream that the node with the smaller id dialled is the *snapshot
//! connection*. The other stream is the *control connection*, which carries pings and pongs. A
//! thread that runs no commands serves both. Either can stall alone, in either direction, so each
//! ping is accompanied by a keepalive on the snapshot connection.
//!
//! Once the link is up, the node with the smaller id also dials one *data connection* per worker
//! thread of the node that has more. Each starts with the nonce of the receiver's dial
//! ([`Link::is_own_nonce`]), and has a [`StallDetector`] at both ends. All connections of a link
//! are closed together.
//!
//! That node dials the *silent connection* too. It outlives the link, and only reports the exit of
//! the peer's process ([`Link::on_exit`]).
//!
//! **An established link** has a failure detector (`detector`), which decides when the peer is
//! suspected or lost, and a serving lease (`lease`), which limits the time in which the peer's
//! requests may be executed. A closed connection also makes the peer lost. Timeouts count *run
//! time*, which excludes pauses of this process (`run_time`).

mod detector;
mod lease;
mod log_limiter;
mod run_time;
mod stall;
mod validation;

use crate::barrier::Hello;
use crate::cluster_id::DialProbe;
use detector::FailureDetector;
use lease::ServingLease;
use quorate_base::ids::{ClusterIdState, Incarnation, LastSeen, NodeId};
use quorate_base::rules::{Rule, enabled};
use run_time::RunTime;
use std::collections::VecDeque;
use validation::{HelloCheck, validate};

pub use log_limiter::LogRateLimiter;
pub use stall::{InputState, StallDetector};

/// The interval at which [`Link::tick`] must be called, in ms.
pub const TICK_MS: u64 = 25;

/// The upper limit on the time without a pong before a node is suspected, in ms. It applies
/// regardless of the election timeout.
pub(crate) const SUSPECT_MS_MAX: u64 = 2_000;

/// The number of pings per suspicion timeout.
const PINGS: u64 = 4;

/// The backoff after the first failed dial, in ms.
pub(crate) const BACKOFF_MS_MIN: u64 = 20;

/// The maximum backoff between two dials, in ms.
pub(crate) const BACKOFF_MS_MAX: u64 = 1_000;

/// How long a dial waits for the peer's handshake, in ms.
pub(crate) const DIAL_MS_MAX: u64 = 2_000;

/// The maximum number of incoming streams that await verification. The oldest is closed first.
pub(crate) const PENDING_MAX: usize = 4;

/// How long an incoming stream waits for verification, and a single stream for the link's second
/// stream, in ms.
pub(crate) const PENDING_TIMEOUT_MS: u64 = 4_000;

/// The maximum number of data connections of a link, which equals the limit on worker threads.
const DATA_CONNECTIONS_MAX: u16 = 256;

/// Returns the interval between two pings, and between two keepalives, for an election timeout.
/// Both are in ms.
pub fn ping_interval_ms(election_ms: u64) -> u64 {
    suspicion_timeout_ms(election_ms) / PINGS
}

/// Returns the shortest silence after which a node can be suspected, for an election timeout. Both
/// are in ms. The node may have been healthy for a ping interval after its last pong.
pub fn suspected_silence_ms(election_ms: u64) -> u64 {
    suspicion_timeout_ms(election_ms) - ping_interval_ms(election_ms)
}

pub(crate) fn suspicion_timeout_ms(election_ms: u64) -> u64 {
    election_ms.clamp(PINGS * TICK_MS, SUSPECT_MS_MAX)
}

/// The node-local id of a stream.
pub type StreamId = u64;

/// The number of a sender's past suspicions on one link. A request carries the epoch in which it
/// was sent, and its sender can abandon it only before the next epoch begins.
pub type Epoch = u64;

/// A message that manages the link itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkMessage {
    /// Echoes the nonce of an incoming dial. If the nonce is the receiver's own, that verifies the
    /// sender.
    VerifyNonce(u64),
    /// The response to [`LinkMessage::VerifyNonce`]: the nonce, and whether it belongs to the
    /// responding node.
    NonceVerified(u64, bool),
    /// A liveness probe.
    Ping {
        /// The sequence number of the ping.
        number: u64,
        /// The number of the last pong that the sender received, or 0. The receiver renews its
        /// serving lease from the time at which it sent that pong.
        seen: u64,
        /// The sender's epoch. The receiver must not execute any request of an earlier one.
        epoch: Epoch,
    },
    /// The response to the ping with this number.
    Pong(u64),
    /// A thread of the sender is running a long command. Repeated until the command finishes.
    Busy,
    /// Traffic for the snapshot connection, sent with each ping, so that a stall of that connection
    /// alone is detected.
    Keepalive,
}

/// An action that the link's caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEffect {
    /// Dial the peer's configured address. [`Link::dial`] returns the handshake to send.
    Dial,
    /// Call [`Link::tick`] after this many ms, in addition to the regular ticks. The next dial is
    /// due then.
    Retry(u64),
    /// Cancel the current dial, which has timed out.
    CancelDial,
    /// Send a message on a stream.
    Send(StreamId, LinkMessage),
    /// Close a stream.
    Close(StreamId),
    /// The link is up: both streams may carry packets from now on.
    Up(Hello),
    /// The peer does not respond: route requests elsewhere.
    Suspect,
    /// The suspected peer is responding again. Later requests must carry this epoch.
    Trust(Epoch),
    /// The peer is busy: keep waiting for it.
    Busy,
    /// The peer may have abandoned its requests from before this epoch. None of them may be
    /// executed, whether it is waiting here or arrives later.
    Revoke(Epoch),
    /// The link is lost for the given reason, and its streams are closed.
    Down(String),
    /// Unanswered requests that were sent over lost links can no longer be executed by the peer.
    /// They may have been executed already, so the caller fails them with an unknown outcome.
    Final,
    /// An incarnation of the peer is known to have exited.
    Ended {
        /// The incarnation that exited.
        incarnation: Incarnation,
        /// Whether the silent connection has reported the exit too, which proves that the process is
        /// dead. See `leader_is_dead` in `quorate-consensus`.
        dead: bool,
    },
    /// Persist the peer's latest known incarnation and generation. Emitted before any effect that
    /// depends on them.
    Seen(LastSeen),
    /// The peer has seen an incarnation of this node that the data directory does not know, so the
    /// directory is stale.
    StaleIncarnation(LastSeen),
    /// The peer has reported a new cluster id, or its first dial has failed.
    Probed(DialProbe),
    /// Log this message for the operator.
    Warn(String),
}

/// The response to an incoming handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeResult {
    /// Respond with this handshake, and keep the stream open until it is verified.
    Accept(Hello),
    /// The dialler has a stale incarnation or another cluster id. Respond with this handshake,
    /// which shows it the difference, and close the stream.
    Inform(Hello),
    /// Close the stream without a response.
    Close,
    /// Reject the handshake as incompatible.
    Reject,
}

/// The reason why a dial failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialFailure {
    /// The connection was refused, so the peer's process is not running.
    ConnectionRefused,
    /// The peer's address is unreachable.
    Unreachable(String),
    /// The peer rejected this node's handshake, without giving a reason.
    Refused,
    /// The peer has removed this node from the cluster with this id.
    Removed(ClusterIdState),
    /// The process at this address does not speak the protocol. Holds the address and the error.
    Garbled(String, String),
}

/// The state of this node's outgoing dial.
#[derive(Clone, Copy, Debug)]
enum Dialling {
    /// Dialling has not started, or the stream is established.
    Idle,
    /// The next attempt is due at this time, in ms.
    Due(u64),
    /// An attempt is in progress. `since_ms` is its start, in run time.
    InProgress { nonce: u64, since_ms: u64 },
}

#[derive(Debug)]
struct DialledStream {
    stream: StreamId,
    nonce: u64,
    hello: Hello,
    /// When the stream was established, in ms of run time.
    since_ms: u64,
}

#[derive(Debug)]
struct AcceptedStream {
    stream: StreamId,
    hello: Hello,
    /// The remote address, for log messages.
    from: String,
    /// When the handshake arrived, in ms of run time.
    since_ms: u64,
    /// When this stream's nonce was first echoed to the peer. The peer cannot consider the link up
    /// any earlier, so the first serving lease starts here.
    claimed_ms: Option<u64>,
}

/// The state that exists only while a link is up.
#[derive(Debug)]
struct Established {
    detector: FailureDetector,
    lease: ServingLease,
}

/// The link to one other node.
#[derive(Debug)]
pub struct Link {
    own: Hello,
    /// This node's recent incarnations, oldest first, used to detect that its data directory is a
    /// stale copy. Empty if the directory may be a new one.
    past_incarnations: Vec<Incarnation>,
    other: NodeId,
    suspect_ms: u64,
    dialling: Dialling,
    /// The last result of dialling that was reported.
    probe: DialProbe,
    dialled: Option<DialledStream>,
    /// The verified incoming stream.
    accepted: Option<AcceptedStream>,
    /// The incoming streams that await verification, oldest first.
    pending: VecDeque<AcceptedStream>,
    up: Option<Established>,
    /// The peer's most recently linked incarnation, and whether its exit has been reported.
    incarnation: Option<(Incarnation, bool)>,
    /// Whether the last link's silent connection has reported an exit. Together with a refused
    /// connection, this proves that the peer's process is dead.
    has_exited: bool,
    /// The backoff after the next failed dial, in ms.
    backoff_ms: u64,
    log_limiter: LogRateLimiter,
    run_time: RunTime,
    /// The run time in ms of the last pong on a lost link. Requests sent over lost links become
    /// final no earlier than a suspicion timeout after it, unless the peer has exited. `None` once
    /// they are final.
    lost_link_pong_ms: Option<u64>,
    /// The run time in ms of the last pong before the link went down, or 0 before the first link.
    silent_since_ms: u64,
}

impl Link {
    /// Creates a link to node `other`, initially down. The peer is suspected after `suspect_ms`
    /// without a pong.
    pub fn new(own: Hello, other: NodeId, suspect_ms: u64) -> Link {
        Link {
            own,
            past_incarnations: Vec::new(),
            other,
            suspect_ms: suspicion_timeout_ms(suspect_ms),
            dialling: Dialling::Idle,
            probe: DialProbe::Pending,
            dialled: None,
            accepted: None,
            pending: VecDeque::new(),
            up: None,
            incarnation: None,
            has_exited: false,
            backoff_ms: BACKOFF_MS_MIN,
            log_limiter: LogRateLimiter::default(),
            run_time: RunTime::new(ping_interval_ms(suspect_ms)),
            lost_link_pong_ms: None,
            silent_since_ms: 0,
        }
    }

    /// Sets the recent incarnations that this node's data directory records, oldest first. The link
    /// uses them to detect that the directory is a stale copy.
    #[must_use]
    pub fn with_past_incarnations(self, past: impl IntoIterator<Item = Incarnation>) -> Link {
        Link { past_incarnations: past.into_iter().collect(), ..self }
    }

    /// Records the peer's latest known incarnation and generation, and emits [`LinkEffect::Seen`]
    /// if they changed.
    pub fn record_seen(&mut self, seen: LastSeen, effects: &mut Vec<LinkEffect>) {
        let seen = self.own.seen.merge(seen);
        if std::mem::replace(&mut self.own.seen, seen) != seen {
            effects.push(LinkEffect::Seen(seen));
        }
    }

    /// Sets this node's cluster id, and reconnects with it.
    pub fn set_cluster_id(
        &mut self,
        state: ClusterIdState,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        let earlier = std::mem::replace(&mut self.own.cluster_id, state);
        if earlier.id() == state.id() {
            return;
        }
        if earlier.is_abandoned_by(state) {
            self.own.seen = LastSeen::default();
        }
        effects.extend(self.pending.drain(..).map(|held| LinkEffect::Close(held.stream)));
        self.backoff_ms = BACKOFF_MS_MIN;
        // A dial in progress carries the earlier id, so it cannot lead to a link. It runs to its
        // end, because the peer would log a cancelled one as a failed handshake.
        if !matches!(self.dialling, Dialling::InProgress { .. }) {
            self.dialling = Dialling::Due(0);
        }
        self.go_down("this node is changing its cluster id", now_ms, effects);
        effects.push(LinkEffect::Dial);
    }

    /// Sets a newer incarnation for this node, and reconnects with it.
    pub fn bump_incarnation(
        &mut self,
        incarnation: Incarnation,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        self.own.incarnation = incarnation;
        self.go_down("this node started a new incarnation", now_ms, effects);
    }

    /// Closes the link for good, because the peer has been removed from the cluster. The caller
    /// must ignore further dials, and keep ticking until the link [is final](Link::is_final).
    pub fn close(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        effects.extend(self.pending.drain(..).map(|held| LinkEffect::Close(held.stream)));
        if matches!(
            std::mem::replace(&mut self.dialling, Dialling::Idle),
            Dialling::InProgress { .. }
        ) {
            effects.push(LinkEffect::CancelDial);
        }
        self.go_down("it has been removed from the cluster", now_ms, effects);
    }

    /// Adopts the active version and the digest of a new cluster map. Closes a link to a node that
    /// does not support that version.
    pub fn set_version(
        &mut self,
        version: u32,
        digest: u64,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        (self.own.version, self.own.digest) = (version, digest);
        if self.accepted.as_ref().is_some_and(|guest| guest.hello.newest_version < version) {
            self.go_down("its release is too old for the finalized upgrade", now_ms, effects);
        }
    }

    /// Returns whether the peer can execute none of this node's requests any more.
    pub fn is_final(&self) -> bool {
        !self.is_up() && self.lost_link_pong_ms.is_none()
    }

    /// Returns this node's handshake for modification.
    pub fn own_mut(&mut self) -> &mut Hello {
        &mut self.own
    }

    /// Returns the peer's id.
    pub fn other(&self) -> NodeId {
        self.other
    }

    /// Returns whether the link is up.
    #[inline]
    pub fn is_up(&self) -> bool {
        self.up.is_some()
    }

    /// Returns whether the link is up but the peer does not respond.
    #[inline]
    pub fn is_suspected(&self) -> bool {
        self.up.as_ref().is_some_and(|up| up.detector.is_suspected)
    }

    /// Returns whether the peer has not responded for a suspicion timeout, with or without a link.
    /// A link that is reset and redialled at once does not count.
    pub fn has_given_up(&self, now_ms: u64) -> bool {
        match &self.up {
            Some(up) => up.detector.is_suspected,
            None => self.run_time.at(now_ms) >= self.silent_since_ms + self.suspect_ms,
        }
    }

    /// Returns whether this stream belongs to the link or awaits verification.
    #[inline]
    pub fn has(&self, stream: StreamId) -> bool {
        let dialled = self.dialled.as_ref().map(|one| one.stream);
        let accepted = self.accepted.iter().chain(&self.pending).map(|one| one.stream);
        dialled.into_iter().chain(accepted).any(|one| one == stream)
    }

    /// Returns the stream that this node dialled.
    #[inline]
    pub fn dialled_stream(&self) -> Option<StreamId> {
        self.dialled.as_ref().map(|one| one.stream)
    }

    /// Returns the verified stream that the peer dialled.
    #[inline]
    pub fn accepted_stream(&self) -> Option<StreamId> {
        self.accepted.as_ref().map(|one| one.stream)
    }

    /// Returns whether this stream belongs to an established link.
    pub fn is_linked(&self, stream: StreamId) -> bool {
        self.is_up() && [self.dialled_stream(), self.accepted_stream()].contains(&Some(stream))
    }

    /// Returns whether this node dials the snapshot connection and the data connections. If not, it
    /// dials the control connection.
    pub fn dials_data(&self) -> bool {
        self.own.node < self.other
    }

    /// Returns the stream of the snapshot connection.
    pub fn snapshot_stream(&self) -> Option<StreamId> {
        if self.dials_data() { self.dialled_stream() } else { self.accepted_stream() }
    }

    /// Returns the stream of the control connection.
    pub fn control_stream(&self) -> Option<StreamId> {
        if self.dials_data() { self.accepted_stream() } else { self.dialled_stream() }
    }

    /// Returns the number of data connections: one for each worker thread of the node that has
    /// more. Returns 0 until the peer has answered a dial.
    pub fn data_connections(&self) -> u16 {
        let count = |dialled: &DialledStream| dialled.hello.workers.max(self.own.workers);
        self.dialled.as_ref().map_or(0, count).min(DATA_CONNECTIONS_MAX)
    }

    /// Returns the nonce of the peer's verified dial, with which this node opens data connections.
    pub fn peer_nonce(&self) -> Option<u64> {
        self.accepted.as_ref().map(|accepted| accepted.hello.nonce)
    }

    /// Returns whether this is the nonce of this node's established dial. A data connection that
    /// starts with it comes from the peer, and belongs to the link that contains this dial.
    pub fn is_own_nonce(&self, nonce: u64) -> bool {
        self.dialled.as_ref().is_some_and(|dialled| dialled.nonce == nonce)
    }

    /// Records that a data connection is stalled, so that pongs are ignored. The report must be
    /// repeated every ping interval, because its worker may become too busy to withdraw it.
    pub fn on_stalled(&mut self, now_ms: u64) {
        if let Some(up) = &mut self.up {
            up.detector.on_stalled(self.run_time.at(now_ms));
        }
    }

    /// Records that a stalled data connection delivers again. A pong that has arrived meanwhile now
    /// counts, so that a short pause of the peer does not add up to a suspicion.
    pub fn on_recovered(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        if let Some(up) = &mut self.up {
            up.detector.on_recovered(self.run_time.at(now_ms), effects);
        }
    }

    /// Returns the peer's incarnation, or `None` if the link is down.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.accepted.as_ref().filter(|_| self.is_up()).map(|guest| guest.hello.incarnation)
    }

    /// Returns the end of the serving lease, in ms, or 0 if there is none. Until then, the peer
    /// certainly still waits for its requests, so this node may execute them. The lease does not
    /// cover revoked requests.
    pub fn serves_until(&self) -> u64 {
        self.up.as_ref().map_or(0, |up| up.lease.end_ms())
    }

    /// Starts dialling the peer. Call this once this node can serve the peer's requests.
    pub fn begin(&mut self, effects: &mut Vec<LinkEffect>) {
        self.dial_at_once(effects);
    }

    /// Starts a dial if one is due, and returns the handshake to send. The nonce must be
    /// unpredictable.
    pub fn dial(&mut self, nonce: u64, now_ms: u64) -> Option<Hello> {
        if !matches!(self.dialling, Dialling::Due(due_ms) if due_ms <= now_ms) {
            return None;
        }
        self.dialling = Dialling::InProgress { nonce, since_ms: self.run_time.at(now_ms) };
        Some(Hello { nonce, ..self.own.clone() })
    }

    /// Dials without backoff, unless a dial is in progress or has succeeded.
    fn dial_at_once(&mut self, effects: &mut Vec<LinkEffect>) {
        if self.dialled.is_none() && !matches!(self.dialling, Dialling::InProgress { .. }) {
            self.dialling = Dialling::Due(0);
            effects.push(LinkEffect::Dial);
        }
    }

    /// Schedules a dial after the backoff, unless one is already scheduled or in progress.
    fn retry(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        if !matches!(self.dialling, Dialling::Idle) {
            return;
        }
        if !enabled(Rule::LostLinksAreRedialled) && self.incarnation.is_some() {
            return;
        }
        self.dialling = Dialling::Due(now_ms.saturating_add(self.backoff_ms));
        effects.push(LinkEffect::Retry(self.backoff_ms));
        self.backoff_ms = (self.backoff_ms * 2).min(BACKOFF_MS_MAX);
    }

    /// Starts a dial that is due, or cancels one that has timed out.
    fn tick_dialling(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        let ran_ms = self.run_time.at(now_ms);
        match self.dialling {
            Dialling::Due(due_ms) if due_ms <= now_ms => effects.push(LinkEffect::Dial),
            Dialling::InProgress { since_ms, .. } if ran_ms >= since_ms + DIAL_MS_MAX => {
                effects.push(LinkEffect::CancelDial);
                self.dialling = Dialling::Idle;
                self.report(DialProbe::Failed, effects);
                self.retry(now_ms, effects);
            }
            _ => {}
        }
    }

    /// Emits the result of a dial if it has changed.
    fn report(&mut self, probe: DialProbe, effects: &mut Vec<LinkEffect>) {
        let probe = match (probe, self.probe) {
            (DialProbe::Failed, DialProbe::Answered(last) | DialProbe::Lapsed(last)) => {
                DialProbe::Lapsed(last)
            }
            _ => probe,
        };
        if probe != self.probe {
            self.probe = probe;
            effects.push(LinkEffect::Probed(probe));
        }
    }

    fn warn(&mut self, warning: String, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        effects.extend(self.log_limiter.filter(warning, now_ms).map(LinkEffect::Warn));
    }

    /// Handles the handshake with which the peer's configured address responded to a dial.
    pub fn on_dial_response(
        &mut self,
        stream: StreamId,
        hello: Hello,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        let Dialling::InProgress { nonce, .. } = self.dialling else {
            return effects.push(LinkEffect::Close(stream));
        };
        self.dialling = Dialling::Idle;
        let answered = DialProbe::Answered(hello.cluster_id);
        let (probe, warning) =
            match validate(&self.own, &self.past_incarnations, self.other, &hello) {
                HelloCheck::Incompatible(reason) => {
                    (DialProbe::Failed, Some(format!("refused node {}: {reason}", self.other)))
                }
                HelloCheck::OtherId { warning } => (answered, warning),
                HelloCheck::Member { is_own_stale: true } => {
                    effects.extend([
                        LinkEffect::Close(stream),
                        LinkEffect::StaleIncarnation(hello.seen),
                    ]);
                    return self.retry(now_ms, effects);
                }
                HelloCheck::Member { is_own_stale: false } => {
                    self.report(answered, effects);
                    return self.keep_dialled(stream, nonce, hello, now_ms, effects);
                }
            };
        effects.push(LinkEffect::Close(stream));
        if let Some(warning) = warning {
            self.warn(warning, now_ms, effects);
        }
        self.report(probe, effects);
        self.retry(now_ms, effects);
    }

    /// Keeps a dialled stream with a valid response, and echoes the peer's nonces on it.
    fn keep_dialled(
        &mut self,
        stream: StreamId,
        nonce: u64,
        hello: Hello,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        self.backoff_ms = BACKOFF_MS_MIN;
        for one in self.accepted.iter_mut().chain(&mut self.pending) {
            one.claimed_ms.get_or_insert(now_ms);
            effects.push(LinkEffect::Send(stream, LinkMessage::VerifyNonce(one.hello.nonce)));
        }
        self.dialled =
            Some(DialledStream { stream, nonce, hello, since_ms: self.run_time.at(now_ms) });
        self.come_up(now_ms, effects);
    }

    /// Handles the failure of the current dial.
    pub fn dial_failed(
        &mut self,
        failure: DialFailure,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        let Dialling::InProgress { .. } = self.dialling else { return };
        self.dialling = Dialling::Idle;
        self.report(DialProbe::Failed, effects);
        let other = self.other;
        match failure {
            // The old link's connections were closed before this dial, so they deliver no more.
            DialFailure::ConnectionRefused => {
                if let Some((incarnation, reported @ false)) = &mut self.incarnation {
                    *reported = true;
                    let incarnation = *incarnation;
                    // If the peer has dialled again, it is alive.
                    let dead =
                        self.has_exited && self.accepted.is_none() && self.pending.is_empty();
                    effects.push(LinkEffect::Ended { incarnation, dead });
                    // A firewall can also refuse connections. Pending requests are final at once
                    // only if the process is known to be dead, and otherwise after an
                    // election timeout.
                    if dead {
                        self.finalise_lost_requests(effects);
                    }
                }
            }
            DialFailure::Unreachable(_) => {}
            DialFailure::Garbled(address, reason) => {
                self.warn(
                    format!("closed connection to node {other} at {address}: {reason}"),
                    now_ms,
                    effects,
                );
            }
            DialFailure::Refused | DialFailure::Removed(_) => {
                let warning = format!("node {other} refused this node: see its log for the reason");
                self.warn(warning, now_ms, effects);
            }
        }
        self.retry(now_ms, effects);
    }

    /// Handles an incoming handshake from address `from` that claims to be the peer, and returns
    /// how to respond. The stream is held until it is verified. An established link is not
    /// affected.
    pub fn on_hello(
        &mut self,
        stream: StreamId,
        hello: Hello,
        from: &str,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) -> HandshakeResult {
        // Omit the port, which changes with every retry and would defeat log deduplication.
        let host = from.rsplit_once(':').map_or(from, |(host, _)| host);
        let is_own_stale = match validate(&self.own, &self.past_incarnations, self.other, &hello) {
            HelloCheck::Incompatible(reason) => {
                let warning = format!("refused node {} at {host}: {reason}", self.other);
                self.warn(warning, now_ms, effects);
                return HandshakeResult::Reject;
            }
            HelloCheck::OtherId { warning } => {
                if let Some(warning) = warning {
                    self.warn(warning, now_ms, effects);
                }
                // Check a new id at the peer's configured address. Dialling back for a known one
                // would make the two nodes dial each other without a pause.
                if !matches!(self.probe, DialProbe::Answered(known) if known == hello.cluster_id) {
                    self.backoff_ms = BACKOFF_MS_MIN;
                    self.dial_at_once(effects);
                }
                return HandshakeResult::Inform(self.own.clone());
            }
            HelloCheck::Member { is_own_stale } => is_own_stale,
        };
        if hello.incarnation < self.own.seen.incarnation {
            // The dialler is a leftover process, or has lost its data directory. The response shows
            // it which incarnations it must not reuse.
            let (node, incarnation, seen) =
                (hello.node, hello.incarnation.0, self.own.seen.incarnation.0);
            let reason = format!("stale incarnation of node {node}: {incarnation} < {seen}");
            self.warn(reason, now_ms, effects);
            return HandshakeResult::Inform(self.own.clone());
        }
        if is_own_stale {
            // The handshake is unverified, so check its claim by dialling the peer's configured
            // address.
            self.dial_at_once(effects);
            return HandshakeResult::Close;
        }
        if self.pending.len() >= PENDING_MAX
            && let Some(oldest) = self.pending.pop_front()
        {
            effects.push(LinkEffect::Close(oldest.stream));
        }
        match &self.dialled {
            Some(dialled) => {
                effects
                    .push(LinkEffect::Send(dialled.stream, LinkMessage::VerifyNonce(hello.nonce)));
            }
            None => self.dial_at_once(effects),
        }
        let claimed_ms = self.dialled.as_ref().map(|_| now_ms);
        let (from, since_ms) = (from.to_owned(), self.run_time.at(now_ms));
        self.pending.push_back(AcceptedStream { stream, hello, from, since_ms, claimed_ms });
        HandshakeResult::Accept(self.own.clone())
    }

    /// Handles a link message from one of the streams. Returns false if the message is not valid on
    /// that stream.
    pub fn on_message(
        &mut self,
        stream: StreamId,
        message: LinkMessage,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) -> bool {
        match message {
            LinkMessage::VerifyNonce(nonce) => {
                if self.dialled_stream() == Some(stream) {
                    return false;
                }
                let dialled = self.dialled.as_ref().map(|one| one.nonce);
                let dialling = match self.dialling {
                    Dialling::InProgress { nonce, .. } => Some(nonce),
                    Dialling::Idle | Dialling::Due(_) => None,
                };
                let is_own = [dialled, dialling].contains(&Some(nonce));
                effects.push(LinkEffect::Send(stream, LinkMessage::NonceVerified(nonce, is_own)));
                if is_own {
                    self.accept_pending(stream, now_ms, effects);
                }
            }
            LinkMessage::NonceVerified(nonce, is_own) => {
                if self.dialled_stream() != Some(stream) {
                    return false;
                }
                if !is_own {
                    self.reject_pending(nonce, now_ms, effects);
                }
            }
            LinkMessage::Ping { number, seen, epoch } => {
                let Some(up) = &mut self.up else { return false };
                up.lease.on_epoch(epoch, effects);
                up.lease.on_ping(number, seen, now_ms);
                effects.push(LinkEffect::Send(stream, LinkMessage::Pong(number)));
            }
            LinkMessage::Pong(number) => {
                let Some(up) = &mut self.up else { return false };
                return up.detector.on_pong(number, self.run_time.at(now_ms), effects);
            }
            LinkMessage::Busy => {
                let Some(up) = &mut self.up else { return false };
                up.detector.on_busy(self.other, self.run_time.at(now_ms), effects);
            }
            LinkMessage::Keepalive => return self.is_up(),
        }
        true
    }

    /// Closes the pending stream with this nonce, which the peer does not recognise.
    fn reject_pending(&mut self, nonce: u64, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        let place = self.pending.iter().position(|held| held.hello.nonce == nonce);
        let Some(held) = place.and_then(|place| self.pending.remove(place)) else { return };
        effects.push(LinkEffect::Close(held.stream));
        let reason = "that node did not send this handshake";
        let warning = format!(
            "closed connection from {} claiming to be node {}: {reason}",
            held.from, self.other
        );
        self.warn(warning, now_ms, effects);
    }

    /// Accepts a pending stream as the peer's, because it has echoed a nonce that only the peer
    /// knows.
    fn accept_pending(&mut self, stream: StreamId, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        let place = self.pending.iter().position(|held| held.stream == stream);
        let Some(held) = place.and_then(|place| self.pending.remove(place)) else { return };
        if self.is_up() {
            // The peer dials again only after it has dropped the link.
            self.go_down("the peer reconnected", now_ms, effects);
        } else if let Some(earlier) = self.accepted.take() {
            effects.push(LinkEffect::Close(earlier.stream));
        }
        let met = self.dialled.as_ref().map(|dialled| dialled.hello.incarnation);
        if met.is_some_and(|incarnation| incarnation > held.hello.incarnation) {
            effects.push(LinkEffect::Close(held.stream));
            return;
        }
        self.accepted = Some(held);
        self.come_up(now_ms, effects);
    }

    /// Brings the link up if both streams are established to the same incarnation of the peer.
    fn come_up(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        let (Some(dialled), Some(guest)) = (&self.dialled, &self.accepted) else { return };
        if self.is_up() {
            return;
        }
        let (met, received) = (dialled.hello.incarnation, guest.hello.incarnation);
        if met < received {
            self.drop_dialled(effects);
            return self.dial_at_once(effects);
        }
        if received < met {
            return self.drop_accepted(effects);
        }
        let claimed_ms = guest.claimed_ms;
        // Take `seen` from the dialled stream, which certainly comes from the peer's configured
        // address.
        let seen = dialled.hello.seen;
        let hello = Hello { seen, ..dialled.hello.latest(&guest.hello) };
        self.record_seen(LastSeen { incarnation: hello.incarnation, generation: 0 }, effects);
        if self.incarnation.is_some_and(|(incarnation, _)| incarnation < hello.incarnation) {
            self.finalise_lost_requests(effects);
        }
        self.incarnation = Some((hello.incarnation, false));
        self.has_exited = false;
        self.up = Some(Established {
            detector: FailureDetector::new(self.suspect_ms, now_ms, self.run_time.at(now_ms)),
            lease: ServingLease::new(claimed_ms, self.suspect_ms),
        });
        self.log_limiter.clear_history();
        effects.push(LinkEffect::Up(hello));
    }

    fn drop_dialled(&mut self, effects: &mut Vec<LinkEffect>) {
        effects.extend(self.dialled.take().map(|one| LinkEffect::Close(one.stream)));
    }

    fn drop_accepted(&mut self, effects: &mut Vec<LinkEffect>) {
        effects.extend(self.accepted.take().map(|one| LinkEffect::Close(one.stream)));
    }

    /// Closes a stream that has not become part of a link within [`PENDING_TIMEOUT_MS`]. The peer
    /// may have forgotten it.
    fn drop_unpaired(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        let ran_ms = self.run_time.at(now_ms);
        let is_old = |since_ms: u64| since_ms + PENDING_TIMEOUT_MS <= ran_ms;
        if self.accepted.as_ref().is_some_and(|guest| is_old(guest.since_ms)) {
            self.drop_accepted(effects);
        }
        if self.dialled.as_ref().is_some_and(|dialled| is_old(dialled.since_ms)) {
            self.drop_dialled(effects);
            self.retry(now_ms, effects);
        }
    }

    /// Records that a stream has delivered a packet, which restarts that connection's silence
    /// timeout.
    #[inline]
    pub fn on_packet(&mut self, stream: StreamId, now_ms: u64) {
        let (snapshots, control) = (self.snapshot_stream(), self.control_stream());
        let Some(up) = &mut self.up else { return };
        if snapshots == Some(stream) {
            up.detector.on_snapshot_packet(self.run_time.at(now_ms));
        } else if control == Some(stream) {
            up.detector.on_control_packet(self.run_time.at(now_ms));
        }
    }

    /// Returns the interval between two pings, in ms.
    pub fn ping_interval_ms(&self) -> u64 {
        self.suspect_ms / PINGS
    }

    /// Handles a stream that has closed, or must close because of invalid input. If the stream was
    /// not part of an established link, the peer is not lost, but the reason is still logged.
    pub fn closed(
        &mut self,
        stream: StreamId,
        reason: &str,
        now_ms: u64,
        effects: &mut Vec<LinkEffect>,
    ) {
        if let Some(from) = self.unlinked_address(stream) {
            let warning = format!(
                "closed connection from {from} claiming to be node {}: {reason}",
                self.other
            );
            self.warn(warning, now_ms, effects);
        }
        if let Some(place) = self.pending.iter().position(|held| held.stream == stream) {
            self.pending.remove(place);
            effects.push(LinkEffect::Close(stream));
        } else if !self.has(stream) {
        } else if self.is_up() {
            self.go_down(reason, now_ms, effects);
        } else if self.dialled_stream() == Some(stream) {
            self.drop_dialled(effects);
            self.retry(now_ms, effects);
        } else {
            self.drop_accepted(effects);
        }
    }

    /// Closes an established link because one of its data connections has failed. The arguments are
    /// those of [`Link::closed`].
    pub fn data_closed(&mut self, reason: &str, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        if let Some(stream) = self.control_stream().filter(|_| self.is_up()) {
            self.closed(stream, reason, now_ms, effects);
        }
    }

    /// Handles the report of the last link's silent connection that the peer's process has exited.
    /// The next refused dial declares it dead, even if an earlier one has declared it ended.
    pub fn on_exit(&mut self, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        self.has_exited = true;
        if let Some((_, is_reported)) = &mut self.incarnation {
            *is_reported = false;
        }
        self.data_closed("its process has exited", now_ms, effects);
    }

    /// Returns the remote address of an incoming stream that is not part of an established link.
    fn unlinked_address(&self, stream: StreamId) -> Option<&str> {
        let accepted = self.pending.iter().chain(self.accepted.as_ref().filter(|_| !self.is_up()));
        accepted.into_iter().find(|one| one.stream == stream).map(|one| one.from.as_str())
    }

    fn go_down(&mut self, reason: &str, now_ms: u64, effects: &mut Vec<LinkEffect>) {
        self.drop_dialled(effects);
        self.drop_accepted(effects);
        if let Some(up) = self.up.take() {
            self.lost_link_pong_ms = Some(up.detector.ponged_ms);
            self.silent_since_ms = up.detector.ponged_ms;
            effects.push(LinkEffect::Down(reason.to_owned()));
        }
        self.retry(now_ms, effects);
    }

    /// Reports that requests sent over lost links can no longer be executed.
    fn finalise_lost_requests(&mut self, effects: &mut Vec<LinkEffect>) {
        if self.lost_link_pong_ms.take().is_some() {
            effects.push(LinkEffect::Final);
        }
    }

    /// Advances time: dials, sends pings, and enforces the timeouts.
    ///
    /// Leases use `now_ms`, which includes the time for which the machine was suspended. It may run
    /// ahead, because a lease that ends early is safe. Timeouts use `mono_ms`, which must not run
    /// ahead, or this node could abandon a request that the peer may still execute.
    pub fn tick(&mut self, now_ms: u64, mono_ms: u64, effects: &mut Vec<LinkEffect>) {
        let was_paused = self.run_time.tick(now_ms, mono_ms);
        let ran_ms = self.run_time.at(now_ms);
        self.tick_dialling(now_ms, effects);
        while let Some(held) = self.pending.front()
            && held.since_ms + PENDING_TIMEOUT_MS <= ran_ms
            && let Some(held) = self.pending.pop_front()
        {
            effects.push(LinkEffect::Close(held.stream));
            let reason = "handshake was not confirmed in time";
            let warning = format!(
                "closed connection from {} claiming to be node {}: {reason}",
                held.from, self.other
            );
            self.warn(warning, now_ms, effects);
        }
        let is_final = |since_ms: u64| ran_ms.saturating_sub(since_ms) >= self.suspect_ms;
        if self.lost_link_pong_ms.is_some_and(is_final) {
            self.finalise_lost_requests(effects);
        }
        let Some(up) = &mut self.up else { return self.drop_unpaired(now_ms, effects) };
        if was_paused {
            up.detector.on_paused(ran_ms);
        }
        if let Some(reason) = up.detector.check(ran_ms, effects) {
            return self.go_down(&reason, now_ms, effects);
        }
        if let Some(ping) = up.detector.next_ping(now_ms) {
            let keepalive = |stream| LinkEffect::Send(stream, LinkMessage::Keepalive);
            effects.extend(self.control_stream().map(|stream| LinkEffect::Send(stream, ping)));
            effects.extend(self.snapshot_stream().map(keepalive));
        }
    }
}

#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;
