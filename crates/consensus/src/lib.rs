//! Raft replication for one partition, as a state machine without I/O.
//!
//! Each strongly consistent, replicated partition has its own raft group. The replicas agree on one
//! log, and a committed entry survives the failure of any minority. [`Group`] is one replica. It
//! wraps the `raft` crate, which no other part of the workspace uses, and has no socket, file or
//! clock. The caller passes in events, then calls [`Group::drive`] to collect the resulting work.
//!
//! ```text
//!              step  propose  tick  request_read_index
//!                 \     |      |     /
//!                  v    v      v    v
//!   persisted ---> [      Group      ] <--- applied
//!                           |
//!                         drive
//!          .--------------.-+-----------.--------------.
//!          v              v             v              v
//!       messages       persist      committed      confirmed
//!      (send now)   (append, sync) (apply in     (serve waiting
//!                                     order)         reads)
//! ```
//!
//! # Example: a write to three replicas
//!
//! 1. The leader's caller invokes [`Group::propose`], then [`Group::drive`].
//! 2. The output contains two appends and an entry to persist. The caller sends the appends while
//!    it syncs the entry.
//! 3. Each follower persists the entry. Its group withholds the acknowledgement until
//!    [`Group::persisted`] is called.
//! 4. Once any two replicas have synced the entry, it appears in [`Output::committed`]. The leader
//!    need not be one of the two.
//! 5. The caller applies the entry and calls [`Group::applied`].
//!
//! Every message in the output is safe to send immediately. The group may withhold even a message
//! that needs no disk write until earlier writes finish, because the raft crate's `Ready` batches
//! are persisted in order.
//!
//! # Persistent state
//!
//! The term, the vote and the entries are persisted. The commit index is saved only occasionally
//! (see `replay`), so a restarted replica may not know that an entry is committed.
//!
//! Membership needs extra care, since a configuration takes effect on commit. A replica that forgot
//! two committed changes could form a quorum disjoint from the current one. Recovery therefore
//! treats every membership change except the last as committed. This is safe because a leader
//! proposes a change only after applying the previous one. A no-op change follows each change of
//! voters, so that recovery counts the voter change as committed too
//! ([`Group::finish_member_change`]).
//!
//! # Reads
//!
//! The leader serves reads locally while it has a lease ([`Group::holds_lease`]). Otherwise a read
//! waits for a *ReadIndex request*: a heartbeat round, started after the read arrived, in which a
//! quorum confirms the leader ([`Group::request_read_index`]). See [`lease`].
//!
//! # Lagging followers
//!
//! Entries that were evicted from memory are read from the caller's disk ([`Output::fetches`],
//! [`Group::fetched`]); see [`catch_up`]. If the disk lacks them too, the caller creates a snapshot
//! and offers it ([`Group::offer_snapshot`]). Snapshot data travels outside raft: for each item in
//! [`Output::snapshots`], the caller streams the data and then delivers the accompanying message.
//!
//! # Modules
//!
//! | Modules | Purpose |
//! | --- | --- |
//! | `setup`, `recover`, `replay` | Configuration and startup |
//! | `step`, `wire`, `propose` | Incoming messages and proposals |
//! | `ready`, `output`, `role` | `Ready` handling and its output |
//! | `leading` | The state that only a leader has |
//! | `pending_writes`, `window` | Unsynced writes and flow control |
//! | `spare` | The follower that a quorum does not need |
//! | `slow_entry` | Keeping a quorum responsive while followers apply a slow entry |
//! | `arena` | Shared allocations for small entries and messages |
//! | `leadership`, `timers`, `lease` | Leadership, timers and leases |
//! | `quiescence` | Stopping the timers of an idle group |
//! | `log`, `catch_up` | The in-memory log and reads from disk |
//! | `members`, `configurations` | Membership and its committed changes |
//! | `replace`, `unsafe_recovery` | Recovery from the loss of a replica or a quorum |
//! | `clock_reports` | Clock reports for a new leader |
//! | `rules` | Safety rules that tests can disable |
//! | `bridge` | The raft crate's log output |
//!
//! Pitfalls of the raft crate are documented next to their workarounds.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_macros, reason = "a test may print its findings"))]

mod arena;
mod bridge;
mod catch_up;
mod clock_reports;
mod configurations;
mod congestion;
mod leadership;
mod leading;
mod lease;
mod log;
mod members;
mod output;
mod pending_writes;
mod propose;
mod quiescence;
mod ready;
mod recover;
mod replace;
mod replay;
mod role;
mod rules;
mod setup;
mod slow_entry;
mod spare;
mod step;
mod timers;
mod unsafe_recovery;
mod window;
mod wire;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use self::arena::Arena;
pub use self::clock_reports::ReportedTime;
pub use self::lease::ReadIndexTicket;
pub use self::members::{MemberChange, Members};
pub(crate) use self::output::STATE_BYTES;
pub use self::output::{
    Committed, Envelope, Fetch, IncomingSnapshot, LoggedEntry, OutgoingSnapshot, Output, Persist,
    SnapshotMeta,
};
pub use self::rules::GroupRule;
pub use self::setup::{GroupConfig, Recovered};
pub use self::unsafe_recovery::{UnsafeRecovery, plan_unsafe_recovery};
pub use self::wire::is_heartbeat;
pub use crate::output::EntryHeader;
pub use quorate_base::ids::ReplicaId;

use self::clock_reports::ClockReports;
use self::lease::{FollowerLease, Lease};
use self::log::Log;
pub use self::role::{LeadershipState, Role};
use self::rules::enabled;
use self::timers::{Ticks, Timeouts};
use crate::configurations::Configurations;
use crate::leading::Leading;
use crate::pending_writes::PendingWrites;
use crate::timers::Activity;
use crate::window::AppendWindow;
use bytes::Bytes;
use quorate_base::error::Damaged;
use quorate_base::ids::{Millis, Now, PartitionId};
use raft::eraftpb::Message;
use raft::{RawNode, SnapshotStatus, StateRole};
use serde::{Deserialize, Serialize};

/// The maximum size of an incoming message, in bytes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// The factor by which a follower retains more entry bytes in memory than a leader. A follower may
/// become leader next, and does not know which entries the other followers lack. A leader uses the
/// larger limit too while a follower lags.
const FOLLOWER_RETAIN_FACTOR: u64 = 4;

/// The position of a proposal in the log. The proposal was committed only if the entry applied at
/// `index` has this `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The log index, starting at 1.
    pub index: u64,
}

/// A replica's replication progress, as tracked by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The replica whose progress this is.
    pub id: ReplicaId,
    /// The index of the last entry that the replica is known to have.
    pub matched: u64,
    /// Whether the replica responded within the last election timeout.
    pub is_active: bool,
    /// Whether a snapshot is in flight to the replica.
    pub awaits_snapshot: bool,
    /// Whether the replica may still have to apply an entry that has taken the leader long. As a new leader, it would
    /// serve nothing until then.
    pub has_slow_entries: bool,
}

/// One replica of a partition's raft group.
pub struct Group {
    partition: PartitionId,
    id: ReplicaId,
    raw: RawNode<Log>,
    ticks: Ticks,
    activity: Activity,
    timeouts: Timeouts,
    follower_lease: FollowerLease,
    leading: Option<Leading>,
    /// The lease of the last term as leader. The next lease continues its ticket numbers.
    past_lease: Lease,
    retain_bytes: u64,
    election_ticks: usize,
    window: AppendWindow,
    /// The size of the unsynced entries in bytes above which a follower drops appends.
    unsynced_bytes_max: u64,
    /// The size of the entries committed since the last checkpoint ([`replay`]), in bytes.
    bytes_since_checkpoint: u64,
    /// The index of the last entry emitted for the caller to apply.
    emitted_index: u64,
    /// The index of the last committed entry emitted by the raft crate. It can trail
    /// `emitted_index`, because the crate waits for the local sync.
    raft_emitted_index: u64,
    /// The index of the last applied entry. The raft crate is notified only up to
    /// `raft_emitted_index`.
    applied: u64,
    /// A leader's `MsgTimeoutNow` that waits for committed entries to be applied.
    deferred_transfer: Option<Message>,
    /// The monotonic time in ms at which this replica may campaign again, if it has yielded to a
    /// rival in this term and has received nothing from a leader since.
    yields_until: Option<u64>,
    /// The latest time passed in by the caller.
    now: Now,
    writes: PendingWrites,
    configurations: Configurations,
    /// The term and role to which `leading` and the election timeout belong.
    term_and_role: (u64, StateRole),
    /// Whether the group has lost an entry that is committed here. See [`Group::has_diverged`].
    has_diverged: bool,
    /// See [`Group::suspend_for_snapshot`].
    is_suspended: bool,
    /// Whether this replica has reached a leader's commit index since it started.
    has_reached_leader: bool,
    /// The voters' readings of the group's clock.
    clock_reports: ClockReports,
    /// The leadership state last reported in the output, kept so that only changes are reported.
    reported_leadership: LeadershipState,
}

impl Group {
    /// Advances the timers by at most one tick, however much time has passed. Returns whether there
    /// may be new output.
    pub fn tick(&mut self, now: Now) -> bool {
        self.advance_clock(now);
        let requested = self.send_deferred_read_index();
        if self.is_quiescent() || self.is_suspended || !self.ticks.due(self.now.mono) {
            return requested;
        }
        if self.step_down_if_disk_stalled() || self.resign_if_commits_stalled() {
            return true;
        }
        let raft = &self.raw.raft;
        let election_due = raft.state != StateRole::Leader
            && raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        let heartbeat_due = raft.state == StateRole::Leader
            && raft.heartbeat_elapsed() + 1 >= raft.heartbeat_timeout();
        // Align a new leader's heartbeats with the tick count, so that all groups on a node send
        // theirs together in fewer packets. This delays the heartbeat once, by less than one
        // interval.
        let is_early =
            heartbeat_due && !self.ticks.count().is_multiple_of(raft.heartbeat_timeout());
        if election_due && !self.may_campaign() || is_early {
            return requested;
        }
        let ticked = self.raw.tick();
        self.after_raft_call();
        let concluded = self.finish_member_change();
        requested || ticked || concluded
    }

    /// Evicts applied entries from memory, retaining the newest for slightly lagging replicas.
    /// Evicted entries stay on disk until a snapshot covers them.
    fn evict_applied(&mut self) {
        let retain = match self.raw.raft.state {
            // No other replica can lag, as in an eventual table or a single server.
            StateRole::Leader if self.raw.raft.prs().iter().len() == 1 => 0,
            StateRole::Leader => self.retain_bytes,
            _ => self.retain_bytes * FOLLOWER_RETAIN_FACTOR,
        };
        if self.raw.store().bytes() <= retain {
            return;
        }
        self.evict_up_to(self.applied_index().min(self.min_match_index()), retain);
        self.evict_up_to(self.applied_index(), self.retain_bytes * FOLLOWER_RETAIN_FACTOR);
    }

    /// Returns this replica's role.
    pub fn role(&self) -> Role {
        self.raw.raft.state.into()
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<ReplicaId> {
        Some(ReplicaId(self.raw.raft.leader_id)).filter(|id| id.0 != 0)
    }

    /// Returns this replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the highest index known to be committed.
    pub fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the index of the last log entry.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Returns the term of the last applied entry, or 0 if it is unknown.
    pub fn applied_term(&self) -> u64 {
        self.raw.store().term_at(self.applied).unwrap_or_default()
    }

    /// Returns whether this replica has yet to catch up after its start. Until it has, it may need
    /// a snapshot before it can acknowledge a new entry.
    pub fn is_behind(&self) -> bool {
        !self.has_reached_leader
    }

    /// Returns whether this replica has committed an entry that the group has since replaced.
    /// Applied entries cannot be undone, so the caller must delete the replica and create a new
    /// one.
    pub fn has_diverged(&self) -> bool {
        self.has_diverged
    }

    /// Processes the leader's message for the snapshot at `index`, before the snapshot's data is
    /// loaded. Returns whether the group has accepted the snapshot.
    ///
    /// If so, the caller can discard the old state before it loads the new one. Until
    /// [`Group::resume`], the group ignores messages and ticks, and has no output.
    pub fn suspend_for_snapshot(&mut self, message: &Bytes, index: u64, now: Now) -> bool {
        self.is_suspended = self.role() != Role::Leader
            && self.step(message, now).is_ok()
            && self.raw.snap().is_some_and(|snapshot| snapshot.get_metadata().index == index);
        self.is_suspended
    }

    /// Ends a suspension, and returns whether there was one. The next output then has the snapshot.
    pub fn resume(&mut self) -> bool {
        std::mem::take(&mut self.is_suspended)
    }

    /// Returns the size of the entries in memory, in bytes.
    pub fn log_bytes(&self) -> u64 {
        self.raw.store().bytes()
    }

    /// Returns whether this replica is the leader and has applied an entry of its own term, and
    /// therefore every entry committed in earlier terms. Only such a leader may serve reads, grant
    /// locks and propose.
    pub fn is_serving(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
            && (self.raw.raft.apply_to_current_term() || !enabled(GroupRule::LeadersServeTheirTerm))
    }

    /// Records this replica's reading of the group's clock, as a pair of group time and monotonic
    /// time in ms. A follower reports it to a new leader on request. A leader without a reading
    /// requests one from its followers.
    pub fn set_clock_reading(&mut self, time: Option<(Millis, u64)>) {
        self.clock_reports.set_local(time);
    }

    /// Returns the group's time as reported by the voters since this replica became leader, or
    /// whether replies are still awaited. A new leader without its own reading needs this before it
    /// assigns timestamps.
    pub fn reported_time(&self) -> ReportedTime {
        let members = self.members();
        let others = self.progress().into_iter().map(|one| one.id);
        let others = others.filter(|id| *id != self.id && members.votes(*id));
        self.clock_reports.outcome(others, self.ticks.count(), self.election_ticks)
    }

    /// Returns whether this replica is a serving leader with a valid lease at `now`. If so, reads
    /// that arrived before `now` may be served from the applied state without contacting a quorum.
    pub fn holds_lease(&self, now: Now) -> bool {
        now.mono < self.lease_until(now) && self.is_serving()
    }

    /// Returns the leader lease's expiry in ms of the monotonic clock. Returns 0 if there is no
    /// lease, or if the wall and monotonic clocks have drifted too far apart by `now`.
    pub fn lease_until(&self, now: Now) -> u64 {
        self.leading.as_ref().map_or(0, |leading| leading.lease.until(now))
    }

    /// Starts a ReadIndex request, in which a quorum confirms that this replica is still the
    /// leader. Returns a ticket, or `None` if this replica is not a serving leader.
    ///
    /// Reads that arrived before `now` may be served once [`Output::confirmed`] reaches the ticket.
    /// A confirmed request also renews the lease, counted from when the request was sent, unless
    /// leadership was handed over in this term.
    ///
    /// Frequent calls are cheap: while a request is in flight, calls share the next one, which is
    /// sent at most every 10 ms.
    pub fn request_read_index(&mut self, now: Now) -> Option<ReadIndexTicket> {
        self.advance_clock(now);
        if !self.is_serving() {
            return None;
        }
        self.wake();
        let (ticket, now) = self.leading.as_mut()?.lease.request(self.now);
        if now {
            self.send_read_index(ticket);
        }
        Some(ticket)
    }

    fn send_deferred_read_index(&mut self) -> bool {
        let ticket =
            self.leading.as_mut().and_then(|leading| leading.lease.take_deferred(self.now));
        if let Some(ticket) = ticket {
            self.send_read_index(ticket);
        }
        ticket.is_some()
    }

    fn send_read_index(&mut self, ticket: ReadIndexTicket) {
        self.raw.read_index(ticket.0.to_le_bytes().to_vec());
        self.after_raft_call();
    }

    /// Evicts entries up to `to`, which a durable snapshot of `snapshot_bytes` bytes covers.
    ///
    /// The newest entries stay in memory, up to the configured `retain_bytes`. If no replica is
    /// known to lack them, they are also limited to the snapshot's size, so that a small partition
    /// uses little memory.
    pub fn compact(&mut self, to: u64, snapshot_bytes: u64) {
        let to = to.min(self.applied_index());
        self.evict_up_to(to, self.retain_bytes);
        self.evict_up_to(to.min(self.min_match_index()), self.retain_bytes.min(snapshot_bytes));
    }

    /// Stops sending the entries up to `to`, which a durable snapshot covers. A follower that lacks them
    /// gets the snapshot instead.
    ///
    /// Returns false, and changes nothing, while a follower is catching up with those entries. If its
    /// log were replaced by a newer snapshot each time, it might never finish.
    pub fn withhold_log(&mut self, to: u64) -> bool {
        let raft = &self.raw.raft;
        let is_catching_up = |(_, one): (_, &raft::Progress)| {
            one.matched < to && (one.recent_active || one.state == raft::ProgressState::Snapshot)
        };
        if raft.state == StateRole::Leader && raft.prs().iter().any(is_catching_up) {
            return false;
        }
        self.evict_up_to(to, 0);
        let evicted = to.min(self.raw.store().base());
        self.raw.mut_store().raise_floor(evicted);
        true
    }

    /// Returns the highest index that every replica is known to have, so that eviction can spare
    /// entries that a follower still needs. Returns `u64::MAX` if this replica is not the leader.
    fn min_match_index(&self) -> u64 {
        let leads = self.raw.raft.state == StateRole::Leader;
        let matched = self.raw.raft.prs().iter().map(|(_, progress)| progress.matched);
        if leads { matched.min().unwrap_or(0) } else { u64::MAX }
    }

    /// Evicts the oldest entries up to `to` until at most `retain` bytes remain. Entries beyond the
    /// raft crate's applied index stay, because the crate still reads them.
    fn evict_up_to(&mut self, to: u64, retain: u64) {
        let to = to.min(self.raw.raft.raft_log.applied);
        self.raw.mut_store().compact(to, retain);
    }

    /// Returns the metadata for a snapshot of the currently applied state. Returns `None` before
    /// the first entry is applied, and while a snapshot is being installed.
    pub fn snapshot_meta(&self) -> Option<SnapshotMeta> {
        let index = self.applied_index();
        let term =
            self.raw.store().term_at(index).filter(|term| *term > 0 && !self.is_suspended)?;
        Some(SnapshotMeta { index, term, members: self.configurations.applied().clone() })
    }

    /// Sets the snapshot to send to replicas whose next entries are no longer available. `token` is
    /// the caller's identifier for the snapshot.
    pub fn offer_snapshot(&mut self, meta: SnapshotMeta, token: Bytes) {
        self.raw.mut_store().offer(meta, token);
    }

    /// Withdraws the snapshot from [`Group::offer_snapshot`], so that no new transfer uses it.
    pub fn withdraw_snapshot(&mut self) {
        self.raw.mut_store().withdraw();
    }

    /// Reports the result of a snapshot transfer. `arrived` means that both the data and its
    /// message reached the replica.
    pub fn report_snapshot(&mut self, to: ReplicaId, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to.0, status);
        self.after_raft_call();
    }

    /// Handles the result of a fetch by sending the entries to the follower. `entries` holds the
    /// index and payload of each entry, in order. An empty list means that the first entry is no
    /// longer on disk, so the follower needs a snapshot.
    ///
    /// # Errors
    /// Fails if the entries are not ones that this replica wrote. The node must then stop.
    pub fn fetched(&mut self, fetch: Fetch, entries: &[(u64, Bytes)]) -> Result<(), Damaged> {
        if let Some(Leading { fetches, .. }) = &mut self.leading
            && fetches.on_fetched(&mut self.raw.raft, fetch, entries)?
        {
            fetches.catch_up(&mut self.raw.raft, self.window.bytes, fetch.to, false);
        }
        Ok(())
    }

    /// Reports that the connection to `to` broke, so messages in flight may be lost.
    pub fn unreachable(&mut self, to: ReplicaId) {
        self.raw.report_unreachable(to.0);
        self.after_raft_call();
    }

    /// Returns the latest committed configuration.
    pub fn members(&self) -> &Members {
        self.configurations.latest()
    }

    /// Returns each member's progress, ordered by id. The list is empty unless this replica is the
    /// leader.
    pub fn progress(&self) -> Vec<Progress> {
        if self.raw.raft.state != StateRole::Leader {
            return Vec::new();
        }
        let last_slow = self.leading.as_ref().map_or(0, |leading| leading.last_slow);
        let progress = |id: ReplicaId| {
            let known = self.raw.raft.prs().get(id.0)?;
            Some(Progress {
                id,
                matched: known.matched,
                is_active: known.recent_active || id == self.id,
                awaits_snapshot: known.state == raft::ProgressState::Snapshot,
                has_slow_entries: known.committed_index < last_slow && id != self.id,
            })
        };
        self.members().all().into_iter().filter_map(progress).collect()
    }

    fn advance_clock(&mut self, now: Now) {
        self.now = Now { wall: now.wall, mono: self.now.mono.max(now.mono) };
    }

    /// Overrides the raft crate's election timeout with ours, and resets per-term state if the term
    /// or role has changed. Must follow every call into the raft crate.
    fn after_raft_call(&mut self) {
        let raft = &mut self.raw.raft;
        let term_and_role = (raft.term, raft.state);
        raft.set_randomized_election_timeout(self.timeouts.at(term_and_role));
        if term_and_role != self.term_and_role {
            self.yields_until.take_if(|_| term_and_role.0 != self.term_and_role.0);
            self.term_and_role = term_and_role;
            self.has_reached_leader |= term_and_role.1 == StateRole::Leader;
            self.wake();
            if let Some(leading) = self.leading.take() {
                self.past_lease = leading.lease;
            }
            self.leading = (term_and_role.1 == StateRole::Leader)
                .then(|| Leading::new(self.past_lease.successor()));
            self.clock_reports.reset(self.ticks.count());
        }
    }
}
