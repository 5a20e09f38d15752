//! A proxy's side of one client: its requests, its state, and its way from node to node.
//!
//! ```text
//!                     the node is lost, fails a request, or no longer leads
//!       ┌─────────────┬───────────────┬───────────────┬────────────┬───────────┐
//!       ▼             │               │               │            │           │
//!   Detached ──▶ Restoring ──▶ Recovering ──▶ Requeueing ──▶    Idle ◀──▶ Running
//!                the state     if a write     an open MULTI               a window
//!                              is in doubt
//! ```
//!
//! The caller moves bytes between the sockets and a [`Relay`], and then calls [`Relay::advance`].
//!
//! Some requests cannot be fenced, such as `PUBLISH`, and a fence can fail. A window therefore also has a
//! *lease*: the node starts its requests only before the lease ends. Unless a fence has succeeded, the
//! client continues only after that.
//!
//! A client waits for the directory's `wait_ms`. Its next window is then *final*: the node returns its
//! errors instead of failing the window. If no node can be reached even for that, the relay itself
//! replies with errors, and disconnects the client.

use crate::directory::{NodeAddress, NodeDirectory, NodeFitness, NodeWish};
use crate::link::IN_DOUBT;
use crate::protocol::{
    DoubtfulWindow, FrameKind, FramePiece, FrameReader, OpenQueue, ProxyStatus, SILENCE_MS,
    StateChanges, ToNode, ToProxy, WINDOW_REQUESTS_MAX, WindowHeader, WindowId, WindowKind,
    WindowOutcome, WindowProgress,
};
use crate::requests::{RETAINED_BYTES, Requests, WINDOW_BYTES, WindowPlan};
use quorate_base::ids::{ClusterId, Millis, TableIndex};
use quorate_base::rules::{Rule, enabled, limit};
use quorate_commands::client::WrittenTables;
use quorate_commands::reply::Reply;
use quorate_pubsub::TopicKind;
use quorate_resp::encode_request;
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;

/// The size in bytes of incomplete replies above which they are passed on anyway. A failover before
/// their end then disconnects the client.
const PENDING_BYTES_MAX: usize = 16 << 20;

/// The size in bytes of the client's unread output at which the node's output is no longer read.
const UNREAD_BYTES_MAX: usize = 1 << 20;

/// The delay in ms before a client's second attempt in a row. It doubles up to the maximum.
const RETRY_MS: u64 = 10;
const RETRY_MAX_MS: u64 = 250;

/// The time in ms after the wait within which a final window must be sent.
const FINAL_MS: u64 = 5_000;

/// The time in ms for which a blocking command may still succeed after its client's last byte.
const HALF_CLOSE_MS: u64 = 250;

/// The time in ms for which a client stays on the node that it has reached after a failure.
const STAY_MS: u64 = 2_000;

/// The time in ms within which the proxy reads a closed connection's last bytes, once its client does.
const BACKLOG_MS: u64 = 5_000;

/// The length in ms of the lease of a window that can be fenced. It matters only if the fence fails.
const LONG_LEASE_MS: u64 = 5_000;

/// The most times that a timeout doubles.
const DOUBLINGS_MAX: u32 = 5;

const UNREACHABLE: &[u8] =
    b"-CLUSTERDOWN the proxy reaches no node: the command was not executed\r\n";
const NOT_RESTORED: &[u8] =
    b"-ERR a node was lost, and the next one has rejected this connection's login or \
    settings: the command was not executed\r\n";

/// The action that follows [`Relay::advance`].
#[derive(Debug, PartialEq, Eq)]
pub enum RelayStep {
    /// Wait for input, or for [`Relay::deadline`].
    Wait,
    /// Close the connection to the node, if there is one, and connect to this node. Its first bytes
    /// are in [`Relay::to_node`].
    Connect(NodeAddress),
    /// Close the connection to the node.
    Disconnect,
    /// Write the rest of [`Relay::to_client`], and close both connections.
    Close,
}

/// The totals of a proxy's clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct RelayCounts {
    /// The requests that were answered.
    pub requests: u64,
    /// The connections to nodes that were lost or have failed.
    pub failovers: u64,
    /// The writes whose answers came from receipts.
    pub recovered: u64,
    /// The clients that were disconnected because no node could continue.
    pub abandoned: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayStage {
    Detached,
    Restoring,
    Recovering,
    Requeueing,
    Idle,
    Running,
    Closed,
}

/// A window that has been sent, and is not answered in full.
#[derive(Clone, Copy, Debug)]
struct SentWindow {
    /// The window's identity, without the answered requests.
    id: WindowId,
    /// The number at which the window began.
    start: u64,
    plan: WindowPlan,
    cluster: Option<ClusterId>,
    /// The time by which the window's lease has certainly ended, if it has one.
    lease_end: Option<u64>,
}

/// The state of a connection as of the last progress.
#[derive(Debug, Default)]
struct SavedState {
    login: ByteBuf,
    settings: Vec<ByteBuf>,
    topics: BTreeSet<(TopicKind, ByteBuf)>,
    /// The memory of `topics` in bytes.
    topic_bytes: usize,
    queue: Option<OpenQueue>,
    is_watching: bool,
    is_listening: bool,
    is_bound: bool,
    written: WrittenTables,
}

/// One client of a proxy.
#[derive(Debug)]
pub struct Relay {
    /// The bytes that must be written to the client. The caller removes the written ones.
    pub to_client: Vec<u8>,
    /// The same for the node.
    pub to_node: Vec<u8>,
    client: String,
    nonce: u64,
    epoch: u64,
    requests: Requests,
    /// The number of the first unanswered request.
    next: u64,
    state: SavedState,
    stage: RelayStage,
    /// The number after the last request of the window that restores the state.
    setup_end: u64,
    /// The current or last node, and its latest status.
    node: Option<NodeAddress>,
    status: ProxyStatus,
    status_at: u64,
    /// The time before which the client does not move to the leader, which may just have rejected it.
    stays_until: u64,
    /// The time before which a closed connection counts as the result of the client's slow reading.
    is_slow_until: u64,
    /// Whether the connection to `node` has ended, and the caller has yet to close it.
    must_disconnect: bool,
    frames: FrameReader,
    /// The replies since the last progress, and the push messages behind them.
    pending: Vec<u8>,
    has_replies: bool,
    /// Whether the client has been sent the start of `pending`.
    is_torn: bool,
    sent: Option<SentWindow>,
    /// The most requests of the next window. It shrinks after a cut, which wastes the rest of a window.
    window_max: usize,
    /// The outcome of earlier windows, for the requests that are still unanswered.
    recovered: Option<Box<WindowOutcome>>,
    has_lost_watch: bool,
    /// The time at which the first unanswered request was first sent.
    first_sent_at: Option<u64>,
    last_input: u64,
    /// The time of the first failure since the last success, and the number of failures.
    failing: Option<(u64, u32)>,
    /// The number of attempts at the current window that have timed out.
    timeouts: u32,
    retry_at: u64,
    /// The time before which no window is sent, because a lost node could still start the last one.
    resumes_at: u64,
    /// The time at which the client closed its sending half.
    input_ended_at: Option<u64>,
    /// Whether the client is gone, and the relay only has to fence its last window.
    is_orphan: bool,
}

impl Relay {
    /// Creates the state of a client at the address `client`. `nonce` must be random.
    pub fn new(client: String, nonce: u64) -> Relay {
        Relay {
            to_client: Vec::new(),
            to_node: Vec::new(),
            client,
            nonce,
            epoch: 0,
            requests: Requests::new(),
            next: 1,
            state: SavedState::default(),
            stage: RelayStage::Detached,
            setup_end: 0,
            node: None,
            status: ProxyStatus::default(),
            status_at: 0,
            stays_until: 0,
            is_slow_until: 0,
            must_disconnect: false,
            frames: FrameReader::default(),
            pending: Vec::new(),
            has_replies: false,
            is_torn: false,
            sent: None,
            window_max: WINDOW_REQUESTS_MAX,
            recovered: None,
            has_lost_watch: false,
            first_sent_at: None,
            last_input: 0,
            failing: None,
            timeouts: 0,
            retry_at: 0,
            resumes_at: 0,
            input_ended_at: None,
            is_orphan: false,
        }
    }

    /// Returns the memory of the buffers in bytes.
    pub fn memory(&self) -> usize {
        let output = self.to_client.capacity() + self.to_node.capacity() + self.pending.capacity();
        self.requests.memory() + self.state.topic_bytes + output
    }

    /// Returns whether the client's socket should be read.
    ///
    /// A client may write its whole pipeline before it reads a reply, and a blocked one may disconnect.
    /// Otherwise one further window is enough.
    pub fn wants_requests(&self) -> bool {
        let is_blocked = self.sent.is_some_and(|sent| sent.plan.is_blocking);
        let unanswered = self.requests.bytes(self.next..self.requests.end()).len();
        self.input_ended_at.is_none()
            && (unanswered < 2 * WINDOW_BYTES || !self.to_client.is_empty() || is_blocked)
    }

    /// Returns whether the node's socket should be read.
    pub fn wants_replies(&self) -> bool {
        self.to_client.len() < UNREAD_BYTES_MAX
    }

    /// Returns the time by which [`Relay::advance`] must be called again, if there is one.
    pub fn deadline(&self, now: u64) -> Option<u64> {
        match self.stage {
            RelayStage::Detached if self.needs_node() => Some(self.retry_at.max(now + RETRY_MS)),
            RelayStage::Detached | RelayStage::Closed => None,
            RelayStage::Idle if self.has_requests() => Some(self.resumes_at.max(now + 1)),
            RelayStage::Idle if !self.state.is_listening => None,
            _ => Some(now + HALF_CLOSE_MS),
        }
    }

    /// Adds bytes from the client. None mean the end of its input.
    pub fn on_client_input(&mut self, bytes: &[u8], now: u64) {
        match bytes {
            [] => self.input_ended_at = Some(now),
            _ => self.requests.push(bytes),
        }
    }

    /// Adds bytes from the node.
    pub fn on_node_input(
        &mut self,
        mut bytes: &[u8],
        directory: &mut NodeDirectory,
        counts: &mut RelayCounts,
        now: u64,
    ) {
        self.last_input = now;
        while !matches!(self.stage, RelayStage::Detached | RelayStage::Closed) {
            match self.frames.next(&mut bytes) {
                Ok(None) => return,
                Ok(Some(FramePiece::Data(kind, data))) => self.on_data(kind, data),
                Ok(Some(FramePiece::Control(message))) => {
                    self.on_message(message, directory, counts, now)
                }
                // The node may be at its limit of connections.
                Err(_) => self.fail_over(counts, now),
            }
        }
    }

    /// Records that the connection to the node has broken, or could not be made. The cause may concern
    /// only this client, so the directory is not changed.
    pub fn on_node_lost(&mut self, counts: &mut RelayCounts, now: u64) {
        if matches!(self.stage, RelayStage::Detached | RelayStage::Closed) {
            return;
        }
        // The node disconnects a subscriber that falls behind. Resubscribing would hide its loss.
        if self.state.is_listening && now < self.is_slow_until {
            return self.stage = RelayStage::Closed;
        }
        self.fail_over(counts, now);
    }

    /// Discounts the time in which the proxy itself did not run, and so could not read.
    pub fn on_pause(&mut self, now: u64) {
        self.last_input = now;
    }

    /// Replies with an error, and disconnects the client, because the proxy lacks the memory for it.
    pub fn on_exhausted(&mut self) {
        (self.requests, self.pending, self.to_node) = (Requests::new(), Vec::new(), Vec::new());
        // The error must not pass for the reply to a request that has run.
        if self.sent.is_none() && self.recovered.is_none() && self.to_client.is_empty() {
            self.to_client = b"-OOM the proxy's buffers are full: send smaller requests, or raise --max-memory\r\n".into();
        } else {
            self.to_client = Vec::new();
        }
        (self.next, self.stage) = (1, RelayStage::Closed);
    }

    /// Returns a relay without a client that fences the last window, if its writes may still run. The
    /// application may have timed out, and a late write would overwrite its newer ones.
    pub fn orphan(&mut self) -> Option<Relay> {
        let sent = self.sent.filter(|sent| sent.plan.writes);
        let SavedState { login, settings, .. } = std::mem::take(&mut self.state);
        Some(Relay {
            sent: Some(sent.filter(|_| enabled(Rule::WritesOfClosedClientsAreFenced))?),
            state: SavedState { login, settings, ..SavedState::default() },
            is_orphan: true,
            ..Relay::new(self.client.clone(), self.nonce)
        })
    }

    /// Takes the next steps, and returns the caller's.
    pub fn advance(
        &mut self,
        directory: &mut NodeDirectory,
        counts: &mut RelayCounts,
        now: u64,
    ) -> RelayStep {
        self.check_time(directory, counts, now);
        if self.stage == RelayStage::Idle {
            self.continue_on_node(directory, now);
        }
        for buffer in [&mut self.to_client, &mut self.to_node, &mut self.pending] {
            if buffer.is_empty() && buffer.capacity() > RETAINED_BYTES && self.sent.is_none() {
                *buffer = Vec::new();
            }
        }
        if self.stage == RelayStage::Closed {
            return RelayStep::Close;
        }
        if self.stage == RelayStage::Detached
            && self.needs_node()
            && now >= self.retry_at
            && let Some(node) = self.choose(directory, now)
        {
            self.restore(node.clone(), now);
            return RelayStep::Connect(node);
        }
        if std::mem::take(&mut self.must_disconnect) {
            RelayStep::Disconnect
        } else {
            RelayStep::Wait
        }
    }

    fn has_requests(&self) -> bool {
        self.next < self.requests.end()
    }

    fn needs_node(&self) -> bool {
        self.has_requests() || self.state.is_listening || self.is_orphan
    }

    fn is_final(&self, directory: &NodeDirectory, now: u64) -> bool {
        directory.has_given_up(now)
            || self.failing.is_some_and(|(since, _)| now >= since + directory.wait_ms)
    }

    /// Returns the time in ms for which a node may be silent, and the length of a lease. The request
    /// itself may be stalling its nodes, so each attempt gets longer than the last.
    fn timeout_ms(&self) -> u64 {
        SILENCE_MS << self.timeouts.min(DOUBLINGS_MAX)
    }

    /// Applies the timeouts, and ends a client whose input has ended.
    fn check_time(&mut self, directory: &NodeDirectory, counts: &mut RelayCounts, now: u64) {
        let is_quiet = matches!(self.stage, RelayStage::Detached | RelayStage::Closed)
            || self.stage == RelayStage::Idle && !self.state.is_listening;
        if !self.wants_replies() {
            self.is_slow_until = now + BACKLOG_MS;
        }
        if is_quiet || !self.wants_replies() {
            self.last_input = now;
        } else if now >= self.last_input + self.timeout_ms() {
            self.timeouts += u32::from(self.stage == RelayStage::Running);
            self.on_node_lost(counts, now);
        }
        if let Some(ended_at) = self.input_ended_at {
            // The client may have timed out, and sent its requests again on another connection.
            let is_blocked = self.sent.is_some_and(|sent| sent.plan.is_blocking);
            if !self.has_requests()
                || self.failing.is_some()
                || is_blocked && now >= ended_at + HALF_CLOSE_MS
            {
                self.stage = RelayStage::Closed;
            }
        }
        if !self.has_requests()
            && let Some(error) = self.requests.error.take()
        {
            Reply::new(&mut self.to_client, false).error_bytes(&error.reply_text());
            self.stage = RelayStage::Closed;
        }
        if self.stage == RelayStage::Detached && !self.needs_node() {
            self.failing = None;
        }
        let is_late =
            self.failing.is_some_and(|(since, _)| now >= since + directory.wait_ms + FINAL_MS);
        let is_hopeless = directory.has_given_up(now) && self.choose(directory, now).is_none();
        let is_leased = self.sent.and_then(|sent| sent.lease_end).is_some_and(|end| now < end);
        if self.stage == RelayStage::Detached
            && self.needs_node()
            && (is_late || is_hopeless)
            && !is_leased
        {
            self.abandon(UNREACHABLE, counts);
        }
    }

    fn choose(&mut self, directory: &NodeDirectory, now: u64) -> Option<NodeAddress> {
        let membership = self.status.membership.as_ref().filter(|_| self.status.is_serving);
        let chosen = directory.choose(NodeWish {
            cluster: self.sent.filter(|sent| sent.plan.writes).and_then(|sent| sent.cluster),
            avoid: self.node.as_ref().filter(|_| self.failing.is_some()),
            leader: membership.and_then(|own| Some((own.cluster, own.leader?))),
            accepts_any: self.is_final(directory, now),
            spread: self.nonce,
        });
        if chosen.is_none() && self.stage == RelayStage::Detached && self.needs_node() {
            self.failing.get_or_insert((now, 0));
        }
        chosen.cloned()
    }

    /// Begins a connection with the requests that restore the client's state.
    fn restore(&mut self, node: NodeAddress, now: u64) {
        let SavedState { login, settings, topics, .. } = &self.state;
        let (mut count, mut setup) = (u64::from(!login.is_empty()), login.to_vec());
        // A subscriber cannot change its reply mode, so that is never lost by this order.
        for setting in settings {
            setup.extend_from_slice(setting);
            count += 1;
        }
        for (kind, command) in [
            (TopicKind::Channel, "SUBSCRIBE"),
            (TopicKind::Pattern, "PSUBSCRIBE"),
            (TopicKind::Shard, "SSUBSCRIBE"),
        ] {
            let names = Vec::from_iter(
                topics.iter().filter(|(own, _)| *own == kind).map(|(_, name)| &name[..]),
            );
            for some in names.chunks(1_000) {
                encode_request(&[&[command.as_bytes()], some].concat(), &mut setup);
                count += 1;
            }
        }
        (self.frames, self.must_disconnect, self.last_input) = (FrameReader::default(), false, now);
        (self.node, self.stage) = (Some(node), RelayStage::Restoring);
        self.to_node.clear();
        ToNode::Hello { client: Some(self.client.clone()) }.write(&mut self.to_node);
        let id = WindowId { first: 0, end: count, ..WindowId::default() };
        let (kind, written) = (WindowKind::Setup, self.state.written);
        ToNode::Window(WindowHeader { kind, id, written, ..WindowHeader::default() })
            .write(&mut self.to_node);
        self.to_node.extend_from_slice(&setup);
        self.setup_end = count;
    }

    /// Resolves the doubt about the last window, if there is any.
    fn recover(&mut self, directory: &NodeDirectory) {
        let Some(SentWindow { id, plan, cluster, .. }) = self.sent else { return self.requeue() };
        let own = self.status.membership.as_ref().map(|own| own.cluster);
        // Without a known cluster, the client had not logged in, or was about to.
        let is_same = own.is_some()
            && (cluster.is_none()
                || own == cluster
                || !enabled(Rule::OnlyTheSameClusterGivesProof));
        if plan.writes && is_same {
            let doubt = DoubtfulWindow {
                id,
                changes_table: plan.changes_table,
                changes_catalog: plan.changes_catalog,
                is_blocking: plan.is_blocking,
            };
            ToNode::Recover(doubt).write(&mut self.to_node);
            return self.stage = RelayStage::Recovering;
        }
        if plan.writes
            && cluster.is_some_and(|cluster| {
                own.is_some_and(|own| own != cluster) && directory.reaches(cluster)
            })
        {
            return self.detach();
        }
        let proved = TableIndex::stored().filter(|_| !plan.writes).collect();
        self.on_recovered(
            Box::new(WindowOutcome { end: id.end, proved, ..WindowOutcome::default() }),
            0,
        );
    }

    fn on_recovered(&mut self, mut outcome: Box<WindowOutcome>, floor: u64) {
        if self.is_orphan {
            return self.stage = RelayStage::Closed;
        }
        if let Some(SentWindow { plan, lease_end: Some(end), .. }) = self.sent
            && (plan.has_other_effect || !outcome.is_proved())
            && enabled(Rule::ProxiesOutwaitLeases)
        {
            self.resumes_at = end;
        }
        if let Some(earlier) = self.recovered.take() {
            outcome.end = outcome.end.max(earlier.end);
            outcome.answers.extend(earlier.answers);
            outcome.proved = outcome.proved.intersection(earlier.proved);
        }
        self.requests.refuse_overtaken(self.next, &mut outcome);
        self.epoch = self.epoch.max(floor).saturating_add(1).max(self.status.time.0);
        (self.recovered, self.sent) = (Some(outcome), None);
        self.requeue();
    }

    /// Sends the commands of an open transaction again.
    fn requeue(&mut self) {
        let (id, requests) = match self.state.queue {
            None => return self.stage = RelayStage::Idle,
            Some(OpenQueue::Since(first)) => {
                (first..self.next, self.requests.bytes(first..self.next))
            }
            // An unknown command aborts the transaction.
            Some(OpenQueue::Aborted) => (0..2, &b"MULTI\r\n(aborted)\r\n"[..]),
        };
        self.setup_end = id.end;
        let id = WindowId { first: id.start, end: id.end, ..WindowId::default() };
        ToNode::Window(WindowHeader { kind: WindowKind::Requeue, id, ..WindowHeader::default() })
            .write(&mut self.to_node);
        self.to_node.extend_from_slice(requests);
        self.stage = RelayStage::Requeueing;
    }

    /// Sends the next window, or leaves the node for a better one.
    fn continue_on_node(&mut self, directory: &NodeDirectory, now: u64) {
        let is_final = self.is_final(directory, now);
        let condition = self.node.as_ref().and_then(|node| directory.condition(node));
        // A change of node would abort a `WATCH`, or lose messages. Such a client waits for its own
        // connection to fail, because the proxy's may have failed for another reason.
        let is_settled = self.state.is_watching || self.state.is_listening;
        if condition != Some(NodeFitness::Serving)
            && (condition != Some(NodeFitness::Down) || !is_settled)
            && (!is_final || directory.is_serving())
            && self.needs_node()
            && !self.state.is_bound
        {
            return self.detach();
        }
        if !self.has_requests() {
            self.failing = None;
            return;
        }
        if self.state.queue.is_none()
            && !is_settled
            && !self.state.is_bound
            && now >= self.stays_until
            && self.failing.is_none()
            && let Some(own) = &self.status.membership
            && own
                .leader
                .is_some_and(|leader| leader != own.node && directory.serves((own.cluster, leader)))
        {
            return self.detach();
        }
        if now >= self.resumes_at {
            self.send_window(is_final, now);
        }
    }

    fn send_window(&mut self, is_final: bool, now: u64) {
        let (mut plan, age) =
            (self.requests.plan(self.next, self.window_max), now - self.status_at);
        let mut lease = match plan.has_other_effect || self.status.lacks_receipts {
            _ if self.state.is_bound || !plan.writes && !plan.has_other_effect => None,
            true => Some(self.timeout_ms()),
            false => Some(self.timeout_ms().max(LONG_LEASE_MS)),
        };
        // The allowance for drift would use up too much of the lease. The node answers an empty window
        // with a new status.
        if lease.take_if(|ms| age > 2 * *ms).is_some() {
            plan = WindowPlan { end: self.next, ..WindowPlan::default() };
        }
        let stamp = Millis(self.status.time.0.saturating_add(age));
        // An expired fence of another client rejects old epochs. Within the reply of an `EXEC`, the rejection of
        // a change to the catalog would reach the client, so such a window takes a current epoch.
        if self.epoch == 0 || plan.changes_catalog {
            self.epoch = self.epoch.max(stamp.0).max(1);
        }
        let Relay { nonce, epoch, next: first, .. } = *self;
        let id = WindowId { nonce, epoch, stamp, first, end: plan.end, layout: self.status.layout };
        let header = WindowHeader {
            kind: WindowKind::Requests,
            id,
            is_final: is_final || self.state.is_bound,
            has_lost_watch: self.has_lost_watch && enabled(Rule::LostWatchesAbort),
            // An eighth allows for the drift between the two clocks.
            lease_end: lease.map(|ms| self.status.mono.saturating_add((age + ms) / 8 * 7)),
            waited_ms: now - *self.first_sent_at.get_or_insert(now),
            recovered: self.recovered.clone(),
            ..WindowHeader::default()
        };
        ToNode::Window(header).write(&mut self.to_node);
        self.to_node.extend_from_slice(self.requests.bytes(first..plan.end));
        let cluster = self.status.membership.as_ref().map(|own| own.cluster);
        self.sent = Some(SentWindow {
            id,
            start: first,
            plan,
            cluster,
            lease_end: lease.map(|ms| now + ms),
        });
        (self.stage, self.last_input) = (RelayStage::Running, now);
    }

    fn on_data(&mut self, kind: FrameKind, data: &[u8]) {
        let is_restoring = matches!(self.stage, RelayStage::Restoring | RelayStage::Requeueing);
        match kind {
            FrameKind::Replies if is_restoring => return,
            FrameKind::MessagesEnd if !self.has_replies => return self.flush(),
            _ => self.has_replies |= kind == FrameKind::Replies,
        }
        self.pending.extend_from_slice(data);
        if self.is_torn || self.pending.len() > limit(PENDING_BYTES_MAX, 64 << 10) {
            self.to_client.append(&mut self.pending);
            self.is_torn = true;
        }
    }

    fn flush(&mut self) {
        match self.to_client.is_empty() {
            true => std::mem::swap(&mut self.to_client, &mut self.pending),
            false => self.to_client.append(&mut self.pending),
        }
        (self.has_replies, self.is_torn) = (false, false);
    }

    fn on_message(
        &mut self,
        message: ToProxy,
        directory: &mut NodeDirectory,
        counts: &mut RelayCounts,
        now: u64,
    ) {
        match (message, self.stage) {
            (ToProxy::Status(status), _) => self.on_status(*status, directory, counts, now),
            (ToProxy::Progress(progress), stage) => match (progress.kind, stage) {
                (WindowKind::Setup, RelayStage::Restoring) if progress.next >= self.setup_end => {
                    self.recover(directory)
                }
                (WindowKind::Requeue, RelayStage::Requeueing)
                    if progress.next >= self.setup_end =>
                {
                    (self.state.queue, self.stage) = (progress.queue, RelayStage::Idle)
                }
                (_, RelayStage::Restoring | RelayStage::Requeueing) => {}
                (WindowKind::Requests, RelayStage::Running) => {
                    self.on_progress(progress, counts, now)
                }
                // The report is about an earlier window. It may complete a monitor's lines.
                _ => self.flush(),
            },
            (ToProxy::Recovered { outcome, is_complete, floor }, RelayStage::Recovering)
                if is_complete || self.is_final(directory, now) =>
            {
                counts.recovered += outcome.answers.len() as u64 * u64::from(!self.is_orphan);
                self.on_recovered(outcome, floor);
            }
            (
                ToProxy::Ended,
                RelayStage::Restoring | RelayStage::Recovering | RelayStage::Requeueing,
            ) => self.abandon(NOT_RESTORED, counts),
            (ToProxy::Ended, _) => {
                self.flush();
                (self.sent, self.stage) = (None, RelayStage::Closed);
            }
            (message @ (ToProxy::Returned | ToProxy::Expired), stage) => {
                let is_expired = message == ToProxy::Expired;
                let sent = self.sent.take_if(|_| stage == RelayStage::Running);
                // A lease that was too short for a slow request is no failure of the node.
                if is_expired && sent.is_some() && self.timeouts < DOUBLINGS_MAX {
                    self.timeouts += 1;
                    return self.detach();
                }
                self.fail_over(counts, now);
            }
            (ToProxy::Failed, RelayStage::Running) => {
                // The node has ended the connection, and starts nothing more.
                self.sent.iter_mut().for_each(|sent| sent.lease_end = None);
                self.fail_over(counts, now);
            }
            (ToProxy::Failed | ToProxy::Recovered { .. }, _) => self.fail_over(counts, now),
        }
    }

    fn on_status(
        &mut self,
        status: ProxyStatus,
        directory: &mut NodeDirectory,
        counts: &mut RelayCounts,
        now: u64,
    ) {
        self.node.iter().for_each(|node| directory.on_status(node, &status, now));
        if let Some(sent) =
            self.sent.as_mut().filter(|_| status.is_waiting && self.stage == RelayStage::Running)
        {
            // Without this, the window of a client that blocks for minutes would be too old for a proof.
            sent.id.stamp = sent.id.stamp.max(status.time);
            self.failing.take_if(|_| status.is_serving);
            self.timeouts = 0;
        }
        let is_useless =
            status.is_cut_off && self.stage != RelayStage::Idle && !self.state.is_bound;
        (self.status, self.status_at) = (status, now);
        if is_useless && !self.is_final(directory, now) {
            self.fail_over(counts, now);
        }
    }

    fn on_progress(&mut self, progress: WindowProgress, counts: &mut RelayCounts, now: u64) {
        let WindowProgress {
            next,
            cut,
            queue,
            is_watching,
            is_listening,
            is_bound,
            written,
            changes,
            ..
        } = progress;
        let Some(sent) = &mut self.sent else { return };
        let kept = match queue {
            Some(OpenQueue::Since(first)) => first,
            _ => next,
        };
        if !(self.next..=sent.id.end).contains(&next) || !self.requests.has(kept) || kept > next {
            return self.fail_over(counts, now);
        }
        sent.id.first = next;
        let is_cut = cut == Some(sent.start);
        if next == sent.id.end || is_cut {
            let useful = if is_cut { (next - sent.start).max(1) as usize } else { self.window_max };
            self.window_max = (2 * useful).min(WINDOW_REQUESTS_MAX);
            (self.sent, self.stage) = (None, RelayStage::Idle);
        }
        self.flush();
        if next == self.next {
            return;
        }
        counts.requests += next - self.next;
        self.timeouts = 0;
        (self.next, self.failing, self.first_sent_at, self.has_lost_watch) =
            (next, None, None, false);
        self.recovered.take_if(|recovered| recovered.end <= next);
        self.requests.discard_below(kept);
        self.state = SavedState {
            queue,
            is_watching,
            is_listening,
            is_bound,
            written,
            ..std::mem::take(&mut self.state)
        };
        changes.into_iter().for_each(|changes| self.state.apply(*changes));
    }

    /// Leaves a node that has failed the client.
    fn fail_over(&mut self, counts: &mut RelayCounts, now: u64) {
        counts.failovers += 1;
        if self.is_torn || self.state.is_bound {
            counts.abandoned += 1;
            return self.stage = RelayStage::Closed;
        }
        self.detach();
        self.stays_until = now + STAY_MS;
        let (_, failures) = self.failing.get_or_insert((now, 0));
        self.retry_at = now + (RETRY_MS * ((1 << (*failures).min(8)) - 1)).min(RETRY_MAX_MS);
        *failures += 1;
    }

    fn detach(&mut self) {
        self.sent.take_if(|sent| !sent.plan.writes && !sent.plan.has_other_effect);
        self.has_lost_watch |= self.state.is_watching;
        (self.stage, self.must_disconnect, self.has_replies) = (RelayStage::Detached, true, false);
        self.pending.clear();
        self.to_node.clear();
    }

    /// Answers the unanswered requests with `error`, unless they may have run, and ends the client.
    fn abandon(&mut self, error: &[u8], counts: &mut RelayCounts) {
        let doubts = [
            self.sent.map(|sent| sent.id.end),
            self.recovered.as_ref().map(|recovered| recovered.end),
        ];
        let doubt_end = doubts.into_iter().flatten().max().unwrap_or(0);
        for number in self.next..self.requests.end() {
            self.to_client.extend_from_slice(if number < doubt_end { IN_DOUBT } else { error });
        }
        counts.abandoned += u64::from(!self.is_orphan);
        self.stage = RelayStage::Closed;
    }
}

impl SavedState {
    fn apply(&mut self, StateChanges { login, settings, topics, has_no_topics }: StateChanges) {
        const TOPIC_BYTES: usize = 64;
        self.login = login.unwrap_or(std::mem::take(&mut self.login));
        self.settings = settings.unwrap_or(std::mem::take(&mut self.settings));
        for (kind, name, is_joined) in topics {
            let bytes = name.len() + TOPIC_BYTES;
            match is_joined {
                true => self.topic_bytes += bytes * usize::from(self.topics.insert((kind, name))),
                false => self.topic_bytes -= bytes * usize::from(self.topics.remove(&(kind, name))),
            }
        }
        if has_no_topics {
            (self.topics, self.topic_bytes) = (BTreeSet::new(), 0);
        }
    }
}
