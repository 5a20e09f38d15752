//! Lets the followers apply a slow entry in two turns, so that a quorum always responds.
//!
//! A follower answers nothing while it applies an entry. If a write has taken the leader 2 s, and both
//! followers learn of its commit together, the leader loses its lease and commits nothing for 2 s more. The
//! leader therefore *holds back* the commit index from just enough followers to keep a quorum:
//!
//! ```text
//! leader       | runs entry 7 | serves with follower 2 | serves with follower 3 |
//! follower 2                  | stores 7, 8, 9 ...     | applies 7              |
//! follower 3                  | applies 7              | catches up             |
//! ```
//!
//! A follower sends its responses only after it has applied the entries that they report as committed. Such a
//! response therefore ends the first turn. Only one entry is treated this way at a time, so a stream of
//! slow writes cannot leave a follower far behind.

use super::{Members, ReplicaId};
use crate::log::{Log, entry_size};
use crate::rules::{GroupRule, enabled};
use raft::Raft;
use raft::eraftpb::Message;
use std::cmp::Reverse;

/// The time in ms from which an entry is slow.
pub(crate) const SLOW_MS: u64 = 50;

/// The first turn lasts at most this multiple of the leader's time, plus [`TURN_SLACK_MS`]. The other followers
/// may have failed.
const TURN_FACTOR: u64 = 4;
const TURN_SLACK_MS: u64 = 1_000;

/// An entry that the followers will take long to apply.
pub(crate) struct SlowEntry {
    index: u64,
    /// The time that the leader has taken, in ms.
    took_ms: u64,
    /// The first turn, once the entry is committed.
    turn: Option<FirstTurn>,
}

struct FirstTurn {
    /// The followers that do not learn of the commit yet.
    held: Vec<ReplicaId>,
    /// The monotonic time in ms at which the turn ends at the latest.
    deadline: u64,
    /// The size of the later entries that the held followers must keep in memory.
    bytes: u64,
}

impl SlowEntry {
    /// Returns the state for the entry at `index`, whose writes have taken `took_ms`.
    pub(crate) fn new(index: u64, took_ms: u64) -> SlowEntry {
        SlowEntry { index, took_ms, turn: None }
    }

    /// Returns whether some followers are waiting to learn of the commit.
    pub(crate) fn is_held_back(&self) -> bool {
        self.turn.is_some()
    }

    /// Lowers the commit index in an append or a heartbeat, if its receiver must not apply the entry yet. Returns
    /// false once the first turn is over. The held followers may get `bytes_max` of later entries until then.
    #[cold]
    pub(crate) fn hold_back(
        &mut self,
        message: &mut Message,
        raft: &Raft<Log>,
        members: &Members,
        now_ms: u64,
        bytes_max: u64,
    ) -> bool {
        if raft.raft_log.committed < self.index {
            return true;
        }
        let followers = || members.voters.iter().copied().filter(|id| id.0 != raft.id);
        let progress = |id: ReplicaId| raft.prs().get(id.0);
        let needed = members.voters.len() / 2;
        let turn = self.turn.get_or_insert_with(|| {
            let mut held = Vec::from_iter(followers());
            held.sort_by_key(|id| Reverse(progress(*id).map(|one| one.matched)));
            held.truncate(needed);
            FirstTurn {
                held,
                deadline: now_ms + TURN_FACTOR * self.took_ms + TURN_SLACK_MS,
                bytes: 0,
            }
        });
        let is_held = turn.held.contains(&ReplicaId(message.to));
        turn.bytes += message.entries.iter().filter(|_| is_held).map(entry_size).sum::<u64>();
        let has_applied =
            |id: &ReplicaId| progress(*id).is_some_and(|one| one.committed_index >= self.index);
        let others = followers().count().saturating_sub(needed);
        // A replica that stores a membership change must know that the previous one is committed. It could
        // otherwise campaign two configurations behind, with a quorum that the current one does not meet.
        let changes_members =
            raft.pending_conf_index >= self.index && enabled(GroupRule::MemberChangesRevealCommits);
        let is_over = followers().filter(has_applied).count() >= needed.min(others)
            || changes_members
            || now_ms >= turn.deadline
            || turn.bytes > bytes_max;
        if is_held && !is_over {
            message.commit = message.commit.min(self.index - 1);
        }
        !is_over
    }
}
