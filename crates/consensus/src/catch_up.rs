//! Catch-up for followers whose next entry was evicted from the leader's memory. The leader reads
//! the entry from the on-disk log, and falls back to a snapshot if the entry is gone.
//!
//! The raft crate sees only the in-memory log and would send a snapshot immediately, so its
//! snapshot requests are refused. Instead, each response from the follower triggers a [`Fetch`],
//! whose result is sent as an ordinary append. The crate tracks that append like its own, and so
//! handles loss and rejection.
//!
//! Only applied entries are evicted, so fetched entries are committed. The exception is on-disk
//! entries at or below a snapshot that this replica started from or installed. They may be left
//! over from a diverged log, and are never fetched.
//!
//! The log records only changes to the initial configuration, so a replica that does not know that
//! configuration must start from a snapshot. It ignores the first entry, and sets `request_snapshot`
//! in its responses. The leader then gives up its own first entry.

use super::log::read_entry;
use super::{Fetch, Group, ReplicaId};
use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};
use std::collections::BTreeMap;

/// The maximum number of entries per fetch. Each entry costs a disk read, which delays writes.
const FETCH_ENTRIES_MAX: u64 = 1024;

/// The maximum number of fetched appends in flight per follower. Together they fit in the window.
const FETCHED_APPENDS_MAX: usize = 4;

/// The leader's reads of evicted entries from disk for lagging followers, in the current term.
#[derive(Default)]
pub(super) struct Fetches {
    /// Fetches for the next drive to emit.
    pub(super) pending: Vec<Fetch>,
    latest: BTreeMap<ReplicaId, LatestFetch>,
}

/// The latest fetch for one follower. It limits the follower to one outstanding fetch, and sizes
/// the next one.
struct LatestFetch {
    is_answered: bool,
    /// The log's total of evicted bytes when the fetch was issued. The next fetch is sized by the
    /// growth since then, so that catch-up outpaces eviction.
    compacted_bytes: u64,
}

impl Group {
    /// Returns whether this replica knows no configuration, and so cannot start from the log.
    pub(super) fn needs_snapshot(&self) -> bool {
        self.latest_members().voters.is_empty()
    }

    /// Makes the first entry unavailable, so that an empty follower receives a snapshot.
    pub(super) fn forget_first_entry(&mut self) {
        self.evict_up_to(self.applied_index().min(1), 0);
        self.raw.mut_store().raise_floor(1);
    }

    /// Issues a fetch or a snapshot for a follower that has responded, if its next entry is not in
    /// memory.
    ///
    /// A heartbeat response permits one append beyond the in-flight limit, because all appends in
    /// flight may have been lost.
    pub(super) fn catch_up(&mut self, to: ReplicaId, after_heartbeat: bool) {
        let (raft, log) = (&self.raw.raft, self.raw.store());
        let Some(progress) = raft.prs().get(to.0) else { return };
        let low = progress.next_idx;
        if raft.state != StateRole::Leader || low > log.base() || progress.is_paused() {
            return;
        }
        if low <= log.floor() {
            self.raw.mut_store().give_snapshots(true);
            self.raw.raft.send_append(to.0);
            self.raw.mut_store().give_snapshots(false);
            return;
        }
        let latest = self.fetches.latest.get(&to);
        let is_full = progress.ins.count() >= FETCHED_APPENDS_MAX && !after_heartbeat;
        if is_full || latest.is_some_and(|latest| !latest.is_answered) {
            return;
        }
        // The follower catches up only if it receives entries faster than the leader evicts them.
        let compacted_bytes = log.compacted_bytes();
        let compacted_since = latest.map_or(0, |latest| compacted_bytes - latest.compacted_bytes);
        let more = (2 * compacted_since).min(self.window_bytes / FETCHED_APPENDS_MAX as u64);
        let bytes_max = raft.max_msg_size.max(more);
        // When probing, one entry is enough to check whether the logs match.
        let count = if progress.state == ProgressState::Probe { 1 } else { FETCH_ENTRIES_MAX };
        let high = (low + count).min(log.base() + 1);
        self.fetches.pending.push(Fetch { to, term: raft.term, low, high, bytes_max });
        self.fetches.latest.insert(to, LatestFetch { is_answered: false, compacted_bytes });
    }

    /// Handles the result of a fetch by sending the entries to the follower. `entries` holds the
    /// index and payload of each entry, in order. An empty list means that the first entry is no
    /// longer on disk, so the follower needs a snapshot.
    ///
    /// # Errors
    /// Fails if the entries are not ones that this replica wrote. The node must then stop.
    pub fn fetched(&mut self, fetch: Fetch, entries: &[(u64, Bytes)]) -> Result<(), String> {
        let latest = self.fetches.latest.get_mut(&fetch.to);
        let Some(latest) = latest.filter(|_| fetch.term == self.raw.raft.term) else {
            return Ok(());
        };
        latest.is_answered = true;
        match entries.is_empty() {
            true => self.raw.mut_store().raise_floor(fetch.low),
            false => self.send_fetched(fetch, entries)?,
        }
        self.catch_up(fetch.to, false);
        self.after_raft_call();
        Ok(())
    }

    /// Sends the fetched entries, unless the follower's next index has changed or replication to it
    /// is paused.
    fn send_fetched(&mut self, fetch: Fetch, entries: &[(u64, Bytes)]) -> Result<(), String> {
        let mut append = Message {
            msg_type: MessageType::MsgAppend,
            to: fetch.to.0,
            from: self.id.0,
            term: fetch.term,
            index: fetch.low - 1,
            commit: self.commit_index(),
            ..Message::default()
        };
        for (expected, (index, payload)) in (fetch.low..fetch.high).zip(entries) {
            let (entry, before) = read_entry(*index, payload)?;
            if *index != expected || append.entries.last().is_some_and(|last| last.term != before) {
                return Err(format!(
                    "entry {index} on disk is not contiguous with the previous entry"
                ));
            }
            if append.entries.is_empty() {
                append.log_term = before;
            }
            append.entries.push(entry);
        }
        let raft = &mut self.raw.raft;
        if let Some(progress) = raft.mut_prs().get_mut(fetch.to.0)
            && progress.next_idx == fetch.low
            && !progress.is_paused()
        {
            progress.update_state(append.index + append.entries.len() as u64);
            raft.msgs.push(append);
        }
        Ok(())
    }
}
