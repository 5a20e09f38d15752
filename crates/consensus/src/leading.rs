//! The state that only a leader has.
//!
//! It is created when the replica wins an election, and dropped when it steps down. A follower
//! therefore cannot hold a leader's read lease, and a leader of term 6 inherits no pending work
//! from term 4.

use crate::catch_up::Fetches;
use crate::lease::Lease;
use crate::log::{Log, entry_size};
use crate::slow_entry::SlowEntry;
use crate::spare::Speeds;
use raft::Raft;

/// How long a leader waits for its followers to acknowledge an entry, in ms beyond an election
/// timeout. A node waits equally long for its own disk before it exits.
const COMMIT_WAIT_MS_MAX: u64 = 20_000;

/// The slowest replication for which a leader keeps waiting, in bytes per ms: about 2 Mbit/s.
const REPLICATION_RATE_MIN: u64 = 256;

pub(crate) struct Leading {
    pub lease: Lease,
    pub speeds: Speeds,
    pub fetches: Fetches,
    pub slow_entry: Option<SlowEntry>,
    /// The index of this term's latest slow entry, or 0.
    pub last_slow: u64,
    /// Whether the next drive must send newly appended entries to the followers.
    pub has_unsent_entries: bool,
    /// Whether a transfer was attempted for the current disk stall. If it fails, the leader steps
    /// down.
    pub has_tried_transfer: bool,
    /// The commit index that has not advanced, and for how many ms.
    commit_wait: (u64, u64),
}

impl Leading {
    pub(crate) fn new(lease: Lease) -> Leading {
        Leading {
            lease,
            speeds: Speeds::default(),
            fetches: Fetches::default(),
            slow_entry: None,
            last_slow: 0,
            has_unsent_entries: false,
            has_tried_transfer: false,
            commit_wait: (0, 0),
        }
    }

    /// Returns whether some followers are waiting to learn of a slow entry's commit.
    pub(crate) fn holds_back_commit(&self) -> bool {
        self.slow_entry.as_ref().is_some_and(SlowEntry::is_held_back)
    }

    pub(crate) fn restart_commit_wait(&mut self) {
        self.commit_wait.1 = 0;
    }

    /// Adds `tick_ms` to the wait for the commit index to advance. Returns the total wait in ms if
    /// it has reached the limit, which grows with the size of the next entry.
    ///
    /// The wait counts only after the leader's first commit in its term. No client write is waiting
    /// before then, and that commit may need a long snapshot transfer to the only other voter.
    /// Stepping down would restart the transfer in every term.
    pub(crate) fn overdue_commit(
        &mut self,
        raft: &Raft<Log>,
        tick_ms: u64,
        election_ms: u64,
    ) -> Option<u64> {
        let (committed, (index, waited_ms)) = (raft.raft_log.committed, self.commit_wait);
        let is_waiting = committed < raft.raft_log.persisted && raft.commit_to_current_term();
        let waited_ms = if is_waiting && index == committed { waited_ms + tick_ms } else { 0 };
        self.commit_wait = (committed, waited_ms);
        let overdue_ms = waited_ms.checked_sub(COMMIT_WAIT_MS_MAX + election_ms)?;
        let next_bytes = raft.store().since(committed + 1).next().map_or(0, entry_size);
        (overdue_ms >= next_bytes / REPLICATION_RATE_MIN).then_some(waited_ms)
    }
}
