//! Decides which followers a leader needs for its quorum.
//!
//! With three voters, an entry commits once the leader and one follower have synced it. The other follower
//! is *spare*: it must get the entry too, but no client waits for it. The leader marks its appends to spare
//! followers ([`Envelope::is_spare`](super::Envelope)), and the caller may delay them briefly, so that such
//! a follower syncs once for several entries. Moraru and others (SOSP 2013) call this "thrifty" replication.
//!
//! The followers that are furthest ahead form the quorum. If node 2 stalls, node 3 acknowledges the delayed
//! entries first, and the two change roles. A tie changes nothing, so the faster follower keeps its role
//! while the group is idle.

use super::{Group, ReplicaId};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use std::cmp::Reverse;

impl Group {
    /// Sorts the followers by their progress, after `follower` has acknowledged entries.
    pub(super) fn rank(&mut self, follower: ReplicaId) {
        if !self.ranking.contains(&follower) {
            self.ranking.push(follower);
        }
        let progress = self.raw.raft.prs();
        let members = self.members_ahead.back().map_or(&self.members, |(_, members)| members);
        self.ranking.retain(|id| members.voters.contains(id));
        self.ranking.sort_by_key(|id| Reverse(progress.get(id.0).map(|one| one.matched)));
    }

    /// Returns whether `message` is an append of new entries that can commit without its receiver. The appends
    /// to a follower that is catching up never are, because a delay would slow it down.
    pub(super) fn is_spare(&self, message: &Message) -> bool {
        let members = self.latest_members();
        let is_replicating = |id| {
            self.raw.raft.prs().get(id).is_some_and(|one| one.state == ProgressState::Replicate)
        };
        message.msg_type == MessageType::MsgAppend
            && message.entries.first().is_some_and(|entry| entry.index > self.commit_index())
            && !members.is_joint()
            && self.ranking.iter().skip(members.voters.len() / 2).any(|id| id.0 == message.to)
            && is_replicating(message.to)
    }
}
