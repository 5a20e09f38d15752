//! Proposals: ordinary entries, and membership changes, which are made one at a time.

use super::rules::{GroupRule, enabled};
use super::{Group, MESSAGE_BYTES_MAX, MemberChange, Position, ReplicaId, members};
use crate::leading::Leading;
use crate::slow_entry::{SLOW_MS, SlowEntry};
use bytes::Bytes;
use protobuf::Message as _;
use quorate_base::ids::NodeId;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType};
use raft::{ProgressState, StateRole};

/// The maximum size of a proposal in bytes, which leaves room for the enclosing message.
pub(crate) const PROPOSAL_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

/// The maximum lag behind the commit index, in entries, at which `send_commit_index` considers a
/// follower to be keeping up.
const KEEPS_UP_ENTRIES: u64 = 32;

impl Group {
    /// Appends `data` as one entry and returns its position.
    ///
    /// Returns `None` if this replica is not a serving leader, is transferring leadership or has
    /// too many uncommitted bytes, or if `data` is empty or too large. A rejected proposal never
    /// takes effect. In particular, a follower does not forward it as raft normally would, because
    /// it could not learn the outcome.
    pub fn propose(&mut self, data: Bytes) -> Option<Position> {
        if data.is_empty() || data.len() > PROPOSAL_BYTES_MAX {
            return None;
        }
        self.append(data)
    }

    /// Appends an empty entry and returns its position, if this replica is a serving leader. The
    /// acknowledgements show how fast each follower writes to its disk.
    pub fn propose_empty(&mut self) -> Option<Position> {
        self.append(Bytes::new())
    }

    /// Reports that the writes in the leader's next entry have taken `took_ms` to run. If that is long, the
    /// followers apply the entry [in turns](crate::slow_entry).
    #[inline]
    pub fn expect_apply_time(&mut self, took_ms: u64) {
        if took_ms >= SLOW_MS
            && let Some(leading) = &mut self.leading
        {
            leading.last_slow = self.raw.raft.raft_log.last_index() + 1;
            leading.slow_entry.get_or_insert(SlowEntry::new(leading.last_slow, took_ms));
        }
    }

    /// Sends the commit index to the replica on `node` now, instead of with the next entry, so that
    /// it can serve a follower read promptly. Sends nothing if the replica already knows the index.
    /// Returns `false` unless this replica leads and the node has exactly one replica, which is
    /// keeping up.
    pub fn send_commit_index(&mut self, node: NodeId) -> bool {
        let raft = &mut self.raw.raft;
        let committed = raft.raft_log.committed;
        let mut replicas = raft.prs().iter().filter(|(id, _)| ReplicaId(**id).node() == node);
        let (Some((&id, known)), None) = (replicas.next(), replicas.next()) else { return false };
        let keeps_up = raft.state == StateRole::Leader
            && known.state == ProgressState::Replicate
            && known.matched + KEEPS_UP_ENTRIES >= committed
            && !self.leading.as_ref().is_some_and(Leading::holds_back_commit);
        let knows = known.committed_index >= committed;
        drop(replicas);
        if keeps_up && !knows {
            raft.send_append(id);
        }
        keeps_up
    }

    /// Proposes a membership change. Returns `None` unless this replica is a serving leader, the
    /// change is valid, and no other change or leadership transfer is pending.
    ///
    /// A leader cannot remove itself; it must transfer leadership first. It can replace itself, but
    /// the group then stays in the joint configuration until one of the new voters leads.
    pub fn change(&mut self, change: MemberChange) -> Option<Position> {
        let itself = change == MemberChange::Remove(self.id);
        if itself || !self.may_change() || !change.is_valid_for(self.members()) {
            return None;
        }
        self.append_change(Bytes::from(ConfChangeV2::from(change).write_to_bytes().ok()?))
    }

    /// Proposes the follow-up to an applied membership change, and returns whether it did. The
    /// current leader does this, because the original proposer may have failed.
    ///
    /// If the configuration is joint, the follow-up leaves it. After that, or after any other
    /// change of voters, the follow-up is a no-op change. Recovery treats every change except the
    /// last as committed, so the no-op makes the voter change effective after a restart.
    pub(super) fn finish_member_change(&mut self) -> bool {
        let is_joint = self.members().is_joint();
        let concludes = is_joint
            || self.configurations.needs_noop() && enabled(GroupRule::NoopFollowsVoterChange);
        // A leader that is being removed leaves this to its successor. It would have to step down
        // on commit, before the new voters learn that they no longer need the old ones.
        if !concludes || !self.may_change() || !self.members().voters.contains(&self.id) {
            return false;
        }
        let change = if is_joint { ConfChangeV2::default() } else { members::noop_change() };
        let data = change.write_to_bytes().map(Bytes::from);
        data.is_ok_and(|data| self.append_change(data).is_some())
    }

    /// Returns whether this replica is a serving leader, and the last membership change is
    /// complete.
    pub fn has_stable_members(&self) -> bool {
        self.may_change() && self.configurations.is_stable()
    }

    /// Returns whether a follower knows that the last membership change is committed. Until then, a
    /// new voter would ignore a transfer of leadership.
    pub fn knows_members(&self, follower: ReplicaId) -> bool {
        let raft = &self.raw.raft;
        raft.prs().get(follower.0).is_some_and(|one| one.committed_index >= raft.pending_conf_index)
    }

    pub(super) fn may_change(&self) -> bool {
        self.is_serving() && !self.raw.raft.has_pending_conf()
    }

    fn append_change(&mut self, data: Bytes) -> Option<Position> {
        self.wake();
        let entry = Entry { entry_type: EntryType::EntryConfChangeV2, data, ..Entry::default() };
        let (msg_type, entries) = (MessageType::MsgPropose, vec![entry].into());
        let appended = self.raw.raft.step(Message {
            msg_type,
            from: self.id.0,
            entries,
            ..Message::default()
        });
        self.after_raft_call();
        appended.ok().map(|()| self.last_position())
    }

    /// Returns whether this replica is a serving leader that is not transferring its leadership.
    pub fn accepts_proposals(&self) -> bool {
        self.is_serving() && !self.is_transferring()
    }

    /// Appends an ordinary entry, if this replica [accepts proposals](Self::accepts_proposals).
    ///
    /// This bypasses the raft crate's `MsgPropose`, which would send the entry at once and allocate
    /// a vector for each follower. The next drive sends the entry from our log, which reuses its
    /// vectors.
    fn append(&mut self, data: Bytes) -> Option<Position> {
        if !self.accepts_proposals() {
            return None;
        }
        self.wake();
        let leading = self.leading.as_mut()?;
        self.window.fit(&mut self.raw.raft, data.len());
        let is_appended = self.raw.raft.append_entry(&mut [Entry { data, ..Entry::default() }]);
        leading.has_unsent_entries |= is_appended;
        is_appended.then(|| self.last_position())
    }

    fn last_position(&self) -> Position {
        Position { term: self.term(), index: self.last_index() }
    }
}
