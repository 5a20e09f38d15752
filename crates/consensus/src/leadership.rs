//! Leadership: campaigning, transferring leadership, and stepping down after a disk stall or the
//! loss of a quorum.

use super::leading::Leading;
use super::rules::{GroupRule, enabled};
use super::{Group, ReplicaId};
use quorate_base::ids::NodeId;
use quorate_base::rules::Rule;
use raft::eraftpb::Message;
use raft::{ProgressState, StateRole};
use std::cmp::Reverse;

impl Group {
    /// Starts an election without waiting for the election timeout. Used for the designated first
    /// leader of a new group, for a group's only voter, and after the leader's death (see
    /// [`Group::leader_is_dead`]).
    ///
    /// Does nothing in any of these cases:
    ///
    /// - This replica is already the leader, or a candidate waiting for votes.
    /// - This replica is not a voter.
    /// - Its follower lease is active.
    /// - It has yielded to a rival in this election, less than an election timeout ago.
    /// - It is installing a snapshot, or it is the only voter and its log is not fully persisted.
    /// - Its disk is stalled: a write has been pending for an election timeout.
    pub fn campaign(&mut self) {
        if matches!(self.raw.raft.state, StateRole::Leader | StateRole::Candidate)
            || !self.raw.raft.promotable()
            || self.is_suspended
            || self.yields_until.is_some_and(|until| self.now.mono < until)
            || !self.may_campaign()
        {
            return;
        }
        if let Err(e) = self.raw.campaign() {
            ::log::debug!(target: "raft", "replica {} cannot campaign: {e}", self.id);
        }
        self.after_raft_call();
    }

    /// Abandons this replica's pre-vote if the sender of `pre_vote` has a newer log, or an equal log
    /// and a lower id.
    ///
    /// Without this, two replicas whose pre-votes cross would both become candidates. Each would
    /// vote for itself, and the group would have no leader for another election timeout.
    ///
    /// The replica then waits for an election timeout, because a new campaign would count the
    /// responses that are still in flight. It does not yield again until the term changes or a
    /// leader is back, so that a rival that cannot win does not block the election.
    pub(super) fn yield_to_rival(&mut self, pre_vote: &Message) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::PreCandidate
            && self.yields_until.is_none()
            && pre_vote.term > raft.term
            && (pre_vote.log_term, pre_vote.index, Reverse(pre_vote.from))
                > (raft.raft_log.last_term(), raft.raft_log.last_index(), Reverse(raft.id))
            && enabled(Rule::CrossedPreVotesHaveOneWinner)
        {
            // This also restarts the election timer.
            raft.become_follower(raft.term, 0);
            self.yields_until = Some(self.now.mono.saturating_add(self.election_timeout_ms()));
        }
    }

    /// Reports that the process on `node` is certainly dead. If it hosted this replica's current
    /// leader, releases the follower lease and returns `true`. This replica may then vote or
    /// campaign immediately.
    ///
    /// # Why this is safe
    ///
    /// The follower lease protects reads served under the leader's lease, so an early vote is
    /// harmful only if the leader's process still serves reads. The caller must have both of these
    /// proofs that it does not:
    ///
    /// 1. The kernel of that node closed a direct connection that a live process never closes without
    ///    notice.
    /// 2. Afterwards, nothing was listening on the address that the process listens on for its
    ///    whole lifetime.
    ///
    /// Silence, a reset or a timeout is no proof, and nor is a connection that a proxy has closed.
    /// Neither is a refused connection alone, because a
    /// firewall can refuse on behalf of a live process. Each voter needs its own proof; voters
    /// without one keep their follower leases.
    ///
    /// Earlier leaders need no protection, because the current leader's election shows that their
    /// leases had ended. A restarted process on the node must win an election before it has a
    /// lease.
    pub fn leader_is_dead(&mut self, node: NodeId) -> bool {
        let leader = self.leader().filter(|leader| leader.node() == node && *leader != self.id);
        if leader.is_none() || self.raw.raft.state != StateRole::Follower {
            return false;
        }
        self.wake();
        self.follower_lease.release();
        // The raft crate also rejects votes while it has a recently active leader.
        self.raw.raft.leader_id = 0;
        true
    }

    /// Reports that the process on `node` is alive but unresponsive during a long operation.
    ///
    /// A follower whose leader is on `node` restarts its election timer. A leader marks the
    /// replicas on `node` as active, and restarts its wait for a commit. Waiting longer is always
    /// safe, so no lease depends on this call.
    pub fn node_is_busy(&mut self, node: NodeId) {
        let leader = self.leader();
        let raft = &mut self.raw.raft;
        match raft.state {
            StateRole::Follower if leader.is_some_and(|leader| leader.node() == node) => {
                raft.election_elapsed = 0;
            }
            StateRole::Leader => {
                let of_node = |(id, _): &(&u64, &mut _)| ReplicaId(**id).node() == node;
                for (_, progress) in raft.mut_prs().iter_mut().filter(of_node) {
                    progress.recent_active = true;
                    self.leading.iter_mut().for_each(Leading::restart_commit_wait);
                }
            }
            _ => {}
        }
    }

    /// Reports that the disk is busy with a large write rather than hung. Restarts the stall
    /// timeout of all pending writes, so that a leader does not step down.
    pub fn disk_is_busy(&mut self) {
        self.writes.reset_age(self.ticks.count());
    }

    /// Starts a leadership transfer to the voter `to`, which campaigns once it has the whole log.
    /// Returns whether the transfer started.
    ///
    /// Proposals and the lease are suspended until the transfer completes or an election timeout
    /// passes. Once the request to campaign (`MsgTimeoutNow`) has been sent, the lease stays
    /// disabled for the rest of the term, because a delayed request could elect `to` at any time.
    pub fn transfer(&mut self, to: ReplicaId) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        // Outgoing voters of a joint configuration are excluded, because they are about to leave.
        if to == self.id || !self.configurations.latest().voters.contains(&to) {
            return false;
        }
        // Writes would be suspended while the snapshot is sent.
        if self.raw.raft.prs().get(to.0).is_some_and(|one| one.state == ProgressState::Snapshot) {
            return false;
        }
        if enabled(GroupRule::TransferEndsLease) {
            leading.lease.pause();
        }
        self.wake();
        self.raw.transfer_leader(to.0);
        self.after_raft_call();
        true
    }

    /// Campaigns at the leader's request, once all committed entries are applied.
    ///
    /// The raft crate ignores the request while a membership change is unapplied. The leader does
    /// not repeat the request, and would block its writes for an election timeout. Waiting is safe,
    /// because the network could have delayed the request just as well.
    pub(super) fn accept_transfer(&mut self) {
        let log = &self.raw.raft.raft_log;
        if let Some(request) = self.deferred_transfer.take_if(|_| log.applied >= log.committed)
            && self.log_allows_campaign()
            && !self.is_disk_stalled()
        {
            if let Err(e) = self.raw.step(request) {
                ::log::debug!(target: "raft", "replica {} cannot campaign: {e}", self.id);
            }
            self.after_raft_call();
        }
    }

    /// Steps down because a quorum is not responding. Returns whether this replica was the leader.
    ///
    /// Such a leader can neither confirm reads nor commit writes, yet its heartbeats would keep
    /// renewing the follower leases of the replicas that receive them. The most up-to-date voter is
    /// sent `MsgTimeoutNow`, so that it campaigns immediately.
    ///
    /// Voters ignore their follower leases in that election. This is safe because this replica
    /// drops its leader lease, and so stops serving reads, before the message leaves the node.
    pub fn resign(&mut self) -> bool {
        if self.leading.is_none() {
            return false;
        }
        let others = self.progress().into_iter().filter(|one| one.id != self.id);
        let transferee = others.filter(|one| self.members().votes(one.id));
        let transferee =
            transferee.max_by_key(|one| (!one.awaits_snapshot, one.matched, one.is_active));
        let raft = &mut self.raw.raft;
        if let Some(transferee) = transferee {
            raft.send_timeout_now(transferee.id.0);
        }
        raft.become_follower(raft.term, 0);
        self.after_raft_call();
        true
    }

    /// Returns whether a leadership transfer is in progress.
    pub fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Returns the shortest election timeout, in ms.
    pub fn election_timeout_ms(&self) -> u64 {
        self.election_ticks as u64 * self.ticks.interval_ms()
    }

    /// Returns whether a disk write has been pending for an election timeout. A replica with a
    /// stalled disk does not campaign, and a leader may step down. The time is measured in ticks,
    /// so that a process pause does not count as a stall.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.writes.age(self.ticks.count()) >= self.election_ticks
    }

    /// Gives up leadership if only this replica's disk has stalled: the followers have committed an
    /// entry, and a local write has been pending for an election timeout. Returns whether there may
    /// be new output.
    ///
    /// The leader first transfers leadership to the most up-to-date active voter. If that fails
    /// within another election timeout, the leader steps down and the followers hold an election.
    /// If the followers' disks are equally slow, the leader stays, because a new one would be no
    /// faster.
    pub(super) fn step_down_if_disk_stalled(&mut self) -> bool {
        let log = &self.raw.raft.raft_log;
        let hangs = self.is_disk_stalled() && enabled(GroupRule::StalledLeaderStepsDown);
        let Some(leading) = &mut self.leading else { return false };
        if log.committed <= log.persisted || !hangs {
            leading.has_tried_transfer = false;
            return false;
        }
        if self.raw.raft.lead_transferee.is_some() {
            return false;
        }
        let has_tried = std::mem::replace(&mut leading.has_tried_transfer, true);
        let others = self.progress().into_iter().filter(|one| one.id != self.id && one.is_active);
        let voters = others.filter(|one| self.members().votes(one.id));
        let best = voters.max_by_key(|one| one.matched).map(|one| one.id);
        if !has_tried
            && let Some(to) = best
            && self.transfer(to)
        {
            ::log::warn!(target: "raft", "partition {}: disk stalled, transferring leadership to replica {to}", self.partition);
            return true;
        }
        ::log::warn!(target: "raft", "partition {}: disk stalled, stepping down", self.partition);

        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, 0);
        self.after_raft_call();
        true
    }

    /// Resigns if a commit is overdue, so that the waiting clients get an error. A follower that
    /// cannot store its snapshot still answers heartbeats, and would keep this leader in place
    /// indefinitely. Called once per tick; returns whether it resigned.
    pub(super) fn resign_if_commits_stalled(&mut self) -> bool {
        let (tick_ms, election_ms) = (self.ticks.interval_ms(), self.election_timeout_ms());
        let Some(leading) = &mut self.leading else { return false };
        let Some(waited_ms) = leading.overdue_commit(&self.raw.raft, tick_ms, election_ms) else {
            return false;
        };
        ::log::warn!(target: "raft", "partition {}: no commit for {waited_ms} ms, stepping down: check the other replicas", self.partition);
        self.resign()
    }

    /// Returns whether this replica may campaign on its own initiative: its follower lease has
    /// expired, its log is ready, and its disk is not stalled.
    pub(super) fn may_campaign(&self) -> bool {
        !self.follower_lease.is_active(self.now.mono)
            && self.log_allows_campaign()
            && !self.is_disk_stalled()
    }

    /// Returns whether the log's state allows a campaign. The raft crate panics in two cases:
    ///
    /// - During a snapshot installation, it scans entries that the snapshot replaces.
    /// - A single voter wins immediately, and the crate asserts that the whole log is already
    ///   persisted.
    pub(super) fn log_allows_campaign(&self) -> bool {
        !self.writes.has_snapshot() && (!self.members().is_single_voter() || self.writes.is_empty())
    }
}
