//! Incoming raft messages, filtered by the follower lease and by disk backpressure.

use super::rules::{GroupRule, enabled};
use super::{Group, MESSAGE_BYTES_MAX, ReplicaId, congestion, spare, wire};
use bytes::Bytes;
use quorate_base::error::InvalidMessage;
use quorate_base::ids::Now;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};

impl Group {
    /// Processes a peer's message, received at `now`. Returns an error for an invalid message.
    /// Entries share the message's buffer and are not copied.
    pub fn step(&mut self, message: &Bytes, now: Now) -> Result<(), InvalidMessage> {
        self.advance_clock(now);
        if self.is_suspended {
            return Ok(());
        }
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(InvalidMessage(format!(
                "a message of {} bytes is too long",
                message.len()
            )));
        }
        let receiver = wire::Receiver {
            id: self.id,
            term: self.raw.raft.term,
            last_index: self.raw.raft.raft_log.last_index(),
            leads: self.raw.raft.state == StateRole::Leader,
        };
        let Some(mut message) = wire::read(message, &receiver)? else { return Ok(()) };
        self.reject_second_group(&message)?;
        self.wake_for(&message);
        if message.msg_type == MessageType::MsgAppend
            && message.index == 0
            && self.configurations.is_unknown()
        {
            return Ok(());
        }
        if std::mem::take(&mut message.request_snapshot) != 0 {
            // Without the first entry, the empty follower receives a snapshot.
            self.evict_up_to(self.applied_index().min(1), 0);
            self.raw.mut_store().raise_floor(1);
        }
        if message.msg_type == MessageType::MsgAppend
            && !message.entries.is_empty()
            && self.writes.bytes() > self.unsynced_bytes_max
        {
            // Drop the append. The leader detects the loss, and then sends only as fast as this
            // replica acknowledges.
            return Ok(());
        }
        if message.term >= receiver.term
            && let Some(index) = self.lost_entry(&message)
        {
            // The sender may be a learner here, or unknown, because a diverged replica cannot
            // follow changes of the members.
            self.has_diverged = true;
            return Err(InvalidMessage(format!(
                "the log of replica {} has lost entry {index}, which is committed here",
                ReplicaId(message.from)
            )));
        }
        if message.msg_type == MessageType::MsgRequestPreVote
            && message.from == self.raw.raft.leader_id
            && message.term > receiver.term
        {
            // The leader has stepped down. If this replica kept following it, a busy node would
            // postpone the election indefinitely (`node_is_busy`). The follower lease remains in
            // force.
            self.raw.raft.leader_id = 0;
        }
        match message.msg_type {
            // The follower lease blocks votes, except in an election that the leader started by a
            // transfer.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if self.follower_lease.is_active(self.now.mono)
                    && message.context != CAMPAIGN_TRANSFER =>
            {
                return Ok(());
            }
            MessageType::MsgRequestPreVote => self.yield_to_rival(&message),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                if message.term >= receiver.term
                    && enabled(GroupRule::VotersHonourFollowerLease) =>
            {
                self.follower_lease.renew(self.now.mono);
                self.yields_until = None;
            }
            MessageType::MsgTimeoutNow => {
                self.deferred_transfer = Some(message);
                self.accept_transfer();
                return Ok(());
            }
            _ => {}
        }
        let from = ReplicaId(message.from);
        let (kind, of_term) = (message.msg_type, message.term);
        // Appends and their responses carry clock reports in `context`, and a heartbeat may carry
        // an invitation to quiesce. Any other value belongs to the raft crate.
        let context = match kind {
            MessageType::MsgHeartbeat if message.context == wire::QUIESCE => {
                std::mem::take(&mut message.context)
            }
            MessageType::MsgAppend | MessageType::MsgAppendResponse => {
                std::mem::take(&mut message.context)
            }
            _ => Bytes::new(),
        };
        let leader_commit = match kind {
            MessageType::MsgAppend => Some(message.commit),
            MessageType::MsgHeartbeat => Some(message.index),
            _ => None,
        };
        let is_only_candidate =
            spare::is_only_candidate(&self.raw.raft, self.members(), self.election_ticks, &message);
        let stepped = congestion::step(&mut self.raw, message);
        self.has_reached_leader |= of_term == self.term()
            && leader_commit.is_some_and(|index| index <= self.commit_index());
        self.after_raft_call();
        if let (MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse, Some(leading)) =
            (kind, &mut self.leading)
        {
            let after_heartbeat = kind == MessageType::MsgHeartbeatResponse;
            leading.fetches.catch_up(&mut self.raw.raft, self.window.bytes, from, after_heartbeat);
        }
        // Record clock reports only after the step, because a new term resets them.
        match kind {
            MessageType::MsgHeartbeat if !context.is_empty() => {
                self.accept_invitation(from, of_term)
            }
            MessageType::MsgRequestPreVote if is_only_candidate => self.campaign(),
            MessageType::MsgAppend => self.clock_reports.on_request(from, &context),
            MessageType::MsgAppendResponse if of_term == self.raw.raft.term => {
                let members = self.configurations.latest();
                if let Some(leading) = self.leading.as_mut().filter(|_| members.votes(from)) {
                    self.clock_reports.reported(from, &context);
                    leading.speeds.compare_followers(&self.raw.raft, members, from, self.now.mono);
                }
            }
            _ => {}
        }
        match stepped {
            // `StepPeerNotFound` means a response from a removed replica.
            Ok(()) | Err(raft::Error::StepPeerNotFound) => Ok(()),
            Err(e) => Err(InvalidMessage(format!("message from replica {from}: {e}"))),
        }
    }

    /// Rejects a message from another leader if this replica is the only voter, because its group
    /// cannot have elected that leader.
    ///
    /// For example, unsafe recovery makes node 1 the only voter. Nodes 2 and 3 then return with
    /// their disks, and elect node 2 under the old configuration. Node 2 must not overwrite the
    /// data that the operator chose to keep.
    fn reject_second_group(&self, message: &Message) -> Result<(), InvalidMessage> {
        let is_from_leader = matches!(
            message.msg_type,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        let members = self.members();
        if is_from_leader
            && members.is_single_voter()
            && members.votes(self.id)
            && message.term >= self.term()
        {
            return Err(InvalidMessage(format!(
                "replica {} leads a second group: restart its node with an empty data directory",
                ReplicaId(message.from)
            )));
        }
        Ok(())
    }

    /// Returns the index at which a leader's message conflicts with an entry that is committed
    /// here. The raft crate assumes that committed entries match, and would acknowledge the
    /// message.
    ///
    /// A conflict means that a majority lost their log tails simultaneously, which is possible when
    /// entries are acknowledged before they are synced.
    ///
    /// The conflicting entry may have been evicted from memory. Terms never decrease along a log,
    /// so the term at the commit index still exposes it: if entry 90 of term 5 is committed here,
    /// the leader cannot have entry 70 of term 6.
    ///
    /// The check reads the raft crate's `raft_log`, not our `Log`. Ours is updated only by the next
    /// drive, and may still contain a tail that an earlier append replaced.
    fn lost_entry(&self, message: &Message) -> Option<u64> {
        let first = match message.msg_type {
            MessageType::MsgAppend => (message.index, message.log_term),
            MessageType::MsgSnapshot => {
                let snapshot = message.get_snapshot().get_metadata();
                (snapshot.index, snapshot.term)
            }
            _ => return None,
        };
        let log = &self.raw.raft.raft_log;
        // The raft crate returns term 0 for an entry that it does not have.
        let term_at = |index| log.term(index).ok().filter(|term| *term != 0);
        let conflicts = |&(index, term): &(u64, u64)| match term_at(index) {
            Some(ours) => term != ours,
            None => term_at(log.committed).is_some_and(|latest| term > latest),
        };
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let mut committed =
            std::iter::once(first).chain(entries).take_while(|(index, _)| *index <= log.committed);
        committed.find(conflicts).map(|(index, _)| index)
    }
}
