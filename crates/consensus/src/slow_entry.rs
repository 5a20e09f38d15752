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

use super::leading::Leading;
use super::log::entry_size;
use super::rules::{GroupRule, enabled};
use super::{FOLLOWER_RETAIN_FACTOR, Group, ReplicaId};
use raft::eraftpb::Message;
use std::cmp::Reverse;

/// The time in ms from which an entry is slow.
const SLOW_MS: u64 = 50;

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
    turn: Option<Turn>,
}

struct Turn {
    /// The followers that do not learn of the commit yet.
    held: Vec<ReplicaId>,
    /// The monotonic time in ms at which the turn ends at the latest.
    deadline: u64,
    /// The size of the later entries that the held followers must keep in memory.
    bytes: u64,
}

impl Leading {
    /// Returns whether some followers are waiting to learn of a slow entry's commit.
    pub(crate) fn holds_back_commit(&self) -> bool {
        self.slow_entry.as_ref().is_some_and(|entry| entry.turn.is_some())
    }
}

impl Group {
    /// Reports that the writes in the leader's next entry have taken `took_ms` to run.
    #[inline]
    pub fn expect_apply_time(&mut self, took_ms: u64) {
        if took_ms >= SLOW_MS {
            let entry = SlowEntry { index: self.last_index() + 1, took_ms, turn: None };
            if let Some(leading) = &mut self.leading {
                leading.slow_entry.get_or_insert(entry);
            }
        }
    }

    /// Lowers the commit index in an append or a heartbeat, if its receiver must not apply a slow entry yet.
    #[cold]
    pub(super) fn hold_back_commit(&mut self, message: &mut Message) {
        let (raft, members) = (&self.raw.raft, self.configurations.latest());
        let Some(leading) = &mut self.leading else { return };
        let Some(entry) = &mut leading.slow_entry else { return };
        if raft.raft_log.committed < entry.index {
            return;
        }
        let followers = || members.voters.iter().copied().filter(|id| *id != self.id);
        let progress = |id: ReplicaId| raft.prs().get(id.0);
        let needed = members.voters.len() / 2;
        let turn = entry.turn.get_or_insert_with(|| {
            let mut held = Vec::from_iter(followers());
            held.sort_by_key(|id| Reverse(progress(*id).map(|one| one.matched)));
            held.truncate(needed);
            let deadline = self.now.mono + TURN_FACTOR * entry.took_ms + TURN_SLACK_MS;
            Turn { held, deadline, bytes: 0 }
        });
        let is_held = turn.held.contains(&ReplicaId(message.to));
        turn.bytes += message.entries.iter().filter(|_| is_held).map(entry_size).sum::<u64>();
        let has_applied =
            |id: &ReplicaId| progress(*id).is_some_and(|one| one.committed_index >= entry.index);
        let others = followers().count().saturating_sub(needed);
        // A replica that stores a membership change must know that the previous one is committed. It could
        // otherwise campaign two configurations behind, with a quorum that the current one does not meet.
        let changes_members = raft.pending_conf_index >= entry.index
            && enabled(GroupRule::MemberChangesRevealCommits);
        if followers().filter(has_applied).count() >= needed.min(others)
            || changes_members
            || self.now.mono >= turn.deadline
            || turn.bytes > self.retain_bytes * FOLLOWER_RETAIN_FACTOR
        {
            leading.slow_entry = None;
        } else if is_held {
            message.commit = message.commit.min(entry.index - 1);
        }
    }
}
