//! Chooses the follower that a leader of three voters does not need for its quorum.
//!
//! An entry commits once the leader and one follower have synced it. The other follower is *spare*:
//! it must get the entry too, but no client waits for it. The leader normally marks appends of
//! uncommitted entries to that follower ([`Envelope::is_spare`](super::Envelope)). The caller may
//! delay them briefly, so that the follower syncs once for several entries. Moraru and others (SOSP
//! 2013) describe the related "thrifty" replication.
//!
//! The follower that is behind is spare, so a stalled follower cannot keep commits slow. For
//! example, node 1 leads, node 3 is spare, and node 2 stalls. Node 3 acknowledges the next entry
//! first despite the delay, so node 2 becomes spare. A tie changes nothing, so the roles persist
//! while the group is idle.
//!
//! When the leader fails, the spare follower may lack the last entries, and then cannot be elected.
//! Its pre-vote then makes the other follower campaign at once instead of waiting for its own
//! timeout. Larger groups have no spare followers, because several replicas would campaign together
//! and split the vote.

use super::log::Log;
use super::{Members, ReplicaId};
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft};

/// A leader's comparison of the three replicas' speeds, in its current term.
#[derive(Default)]
pub(super) struct Speeds {
    spare: Option<ReplicaId>,
    /// An entry that a follower has acknowledged before the leader has synced it: its index, and
    /// the monotonic time of that acknowledgement in ms.
    overtaken: Option<(u64, u64)>,
    /// Whether the leader's last sync ended in a later millisecond than the first acknowledgement.
    is_disk_slow: bool,
}

impl Speeds {
    /// Updates the speeds after an acknowledgement from `follower`.
    pub(super) fn compare_followers(
        &mut self,
        raft: &Raft<Log>,
        members: &Members,
        follower: ReplicaId,
        mono: u64,
    ) {
        let Some([a, b]) = other_voters(raft, members) else { return *self = Speeds::default() };
        let other = if follower == a { b } else { a };
        let [index, others] =
            [follower, other].map(|id| raft.prs().get(id.0).map_or(0, |one| one.matched));
        if index <= others {
            return;
        }
        self.spare = Some(other);
        if index > raft.raft_log.persisted {
            self.overtaken.get_or_insert((index, mono));
        } else if self.overtaken.is_none() {
            self.is_disk_slow = false;
        }
    }

    /// Updates the speed of the leader's disk, if a follower has overtaken it.
    #[inline]
    pub(super) fn compare_own_disk(&mut self, raft: &Raft<Log>, mono: u64) {
        if let Some((index, since)) = self.overtaken {
            let is_synced = raft.raft_log.persisted >= index;
            self.is_disk_slow = mono > since || self.is_disk_slow && !is_synced;
            self.overtaken.take_if(|_| is_synced);
        }
    }

    /// Returns whether `message` is an append of new entries that can commit without its receiver.
    ///
    /// Returns false for a follower that is catching up, which a delay would set back further. Also
    /// returns false while the leader's disk is slow, because the two followers are then the
    /// fastest quorum.
    pub(super) fn is_spare(&self, raft: &Raft<Log>, message: &Message) -> bool {
        let (progress, log) = (raft.prs(), &raft.raft_log);
        self.spare == Some(ReplicaId(message.to))
            && message.entries.first().is_some_and(|entry| entry.index > log.committed)
            && !self.is_disk_slow
            && progress.get(message.to).is_some_and(|one| one.state == ProgressState::Replicate)
    }
}

/// Returns whether `message` is a pre-vote of a replica with a shorter log, in a group of three
/// that has lost its leader. Only this replica can then win an election.
pub(super) fn is_only_candidate(
    raft: &Raft<Log>,
    members: &Members,
    election_ticks: usize,
    message: &Message,
) -> bool {
    message.msg_type == MessageType::MsgRequestPreVote
        && (raft.leader_id == 0 || raft.election_elapsed >= election_ticks)
        && !raft.raft_log.is_up_to_date(message.index, message.log_term)
        && other_voters(raft, members)
            .is_some_and(|others| others.contains(&ReplicaId(message.from)))
}

/// Returns the other two voters, if this replica is one of exactly three.
fn other_voters(raft: &Raft<Log>, members: &Members) -> Option<[ReplicaId; 2]> {
    match members.voters[..] {
        _ if members.is_joint() => None,
        [own, a, b] | [a, own, b] | [a, b, own] if own.0 == raft.id => Some([a, b]),
        _ => None,
    }
}
