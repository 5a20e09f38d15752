//! Quiescence: an idle group stops its timers and sends no heartbeats.
//!
//! After an election timeout without work, the leader sends one last heartbeat that invites the
//! followers to quiesce too. From then on the caller's failure detector, which costs the same for
//! any number of groups, replaces the group's heartbeats. CockroachDB and TiKV use the same
//! technique.
//!
//! A replica wakes on these events:
//!
//! - **Leader:** a proposal, a ReadIndex request, a transfer, any message except a heartbeat
//!   response, or a change in the availability of a member's node.
//! - **Follower:** any message except another follower's pre-vote for the next term, or a change in
//!   the availability of the leader's node.
//!
//! For example, node 1 leads, and node 3 misses the invitation. Node 3 starts a pre-vote after its
//! election timeout. Node 2 stays quiescent and does not grant it, so the healthy leader is not
//! deposed. The pre-vote wakes node 1, whose heartbeats end the campaign.
//!
//! Safety does not depend on this module. The leader's read lease expires by the clock even without
//! ticks, and reads then need a quorum. A replica that fails to wake can only delay progress.

use super::{Group, ReplicaId, wire};
use crate::timers::Activity;
use bytes::Bytes;
use quorate_base::ids::{NodeId, Now};
use quorate_base::rules::{Rule, enabled};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

impl Group {
    /// Returns whether the replica's timers are stopped, so that [`Group::tick`] does nothing.
    pub fn is_quiescent(&self) -> bool {
        self.activity == Activity::Quiescent
    }

    /// Stops the timers if the group is idle. Returns whether there is new output. Call this after
    /// [`Group::tick`].
    ///
    /// `is_available` returns whether another node is connected and responsive. The caller must
    /// report every later change with [`Group::node_changed`] or [`Group::node_suspected`].
    pub fn quiesce_if_idle(&mut self, is_available: impl Fn(NodeId) -> bool) -> bool {
        match self.activity {
            Activity::Invited if self.leader().is_some_and(|id| is_available(id.node())) => {
                self.activity = Activity::Quiescent;
                false
            }
            Activity::Awake(since)
                if self.ticks.count().wrapping_sub(since) > self.election_ticks
                    && self.is_idle_leader()
                    && self.followers_are_current(&is_available) =>
            {
                self.invite_followers(&is_available);
                self.activity = Activity::Quiescent;
                true
            }
            _ => false,
        }
    }

    /// Reports that `node` has connected, disconnected, or begun to respond again. Wakes the
    /// replica if it leads a member on that node, or follows a leader on that node.
    pub fn node_changed(&mut self, node: NodeId, now: Now) {
        let is_affected = match self.raw.raft.state {
            StateRole::Leader => !self.members().of_node(node).is_empty(),
            _ => self.leader().is_some_and(|leader| leader.node() == node),
        };
        if is_affected && enabled(Rule::NodeChangesWakeGroups) {
            self.advance_clock(now);
            self.wake();
        }
    }

    /// Reports that `node` has been unresponsive for at least `silent_ms`. Works like
    /// [`Group::node_changed`], and a quiescent follower continues as if its leader's last
    /// heartbeat had arrived that long ago. An idle group thus tolerates the same pauses as a busy
    /// one.
    pub fn node_suspected(&mut self, node: NodeId, silent_ms: u64, now: Now) {
        let was_quiescent = self.is_quiescent();
        self.node_changed(node, now);
        if was_quiescent && !self.is_quiescent() && self.raw.raft.state == StateRole::Follower {
            self.follower_lease.renew(self.now.mono.saturating_sub(silent_ms));
            self.raw.raft.election_elapsed = (silent_ms / self.ticks.interval_ms()) as usize;
        }
    }

    /// Restarts the timers, and the wait for the next quiescence.
    #[inline]
    pub(super) fn wake(&mut self) {
        self.activity = Activity::Awake(self.ticks.count());
    }

    /// Wakes the replica for an incoming message, unless the message is normal in a quiescent
    /// group.
    pub(super) fn wake_for(&mut self, message: &Message) {
        let raft = &self.raw.raft;
        let is_ignored = match message.msg_type {
            MessageType::MsgHeartbeatResponse => true,
            // The sender cannot reach the leader, but this replica can. Waking would make it
            // campaign too, and depose a healthy leader. The raft crate rejects the pre-vote,
            // because the election timer stands still.
            MessageType::MsgRequestPreVote => {
                raft.state == StateRole::Follower
                    && message.from != raft.leader_id
                    && message.term <= raft.term + 1
            }
            _ => false,
        };
        if !is_ignored {
            self.wake();
        }
    }

    /// Accepts an invitation, unless this replica's log has changed since the leader sent it.
    pub(super) fn accept_invitation(&mut self, from: ReplicaId, term: u64) {
        let is_current = self.leader() == Some(from) && self.term() == term;
        if is_current && self.commit_index() == self.last_index() && self.writes.is_empty() {
            self.activity = Activity::Invited;
        }
    }

    /// Returns whether this replica leads, has applied its whole log, and waits for nothing.
    fn is_idle_leader(&self) -> bool {
        self.is_serving()
            && self.applied_index() == self.last_index()
            && self.writes.is_empty()
            && self
                .leading
                .as_ref()
                .is_some_and(|own| own.lease.is_idle() && !own.holds_back_commit())
            && !self.is_transferring()
            && self.configurations.is_stable()
    }

    /// Returns whether the available members form a quorum, have the whole log, and have recently
    /// responded. The response shows that a restarted follower knows its leader again.
    fn followers_are_current(&self, is_available: impl Fn(NodeId) -> bool) -> bool {
        let mut available = self.progress();
        available.retain(|one| one.id == self.id || is_available(one.id.node()));
        let members = self.members();
        let voters = available.iter().filter(|one| members.votes(one.id)).count();
        voters > members.voters.len() / 2
            && available.iter().all(|one| one.is_active && one.matched == self.last_index())
    }

    fn invite_followers(&mut self, is_available: impl Fn(NodeId) -> bool) {
        let raft = &mut self.raw.raft;
        let queued = raft.msgs.len();
        raft.ping();
        for heartbeat in &mut raft.msgs[queued..] {
            heartbeat.context = Bytes::from_static(wire::QUIESCE);
        }
        // No quorum check will run, so the flags would otherwise report a lost follower as active.
        for (id, progress) in raft.mut_prs().iter_mut() {
            progress.recent_active &= *id == self.id.0 || is_available(ReplicaId(*id).node());
        }
        raft.election_elapsed = 0;
    }
}
