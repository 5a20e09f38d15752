//! Catch-up for followers whose next entry was evicted from the leader's memory. The leader reads
//! the entry from the on-disk log, and falls back to a snapshot if the entry is gone.
//!
//! The raft crate sees only the in-memory log, and would send a whole snapshot for one evicted
//! entry. We therefore refuse its snapshot requests while the disk may have the entry. Instead, the
//! follower's responses trigger one disk read ([`Fetch`]) at a time, whose result is sent as an
//! ordinary append. The crate tracks that append like its own, and so handles loss and rejection.
//!
//! For example, the leader's memory starts at entry 500, and node 3 needs entry 420. The leader
//! fetches entries 420 to 499 from disk, and the crate continues from entry 500.
//!
//! Only applied entries are evicted, so fetched entries are committed. On-disk entries at or below
//! a snapshot that this replica started from or installed are never fetched, because they may be
//! left over from a diverged log.
//!
//! A new replica that does not know the initial voters needs a snapshot in any case, because the
//! log records only changes to them. It ignores appends that start at entry 1, and sets
//! `request_snapshot` in its responses. The leader then treats entry 1 as gone from both memory and
//! disk, which forces a snapshot.

use super::log::{Log, read_entry};
use super::{Fetch, ReplicaId};
use bytes::Bytes;
use quorate_base::error::Damaged;
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft};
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

impl Fetches {
    /// Issues a fetch or a snapshot for a follower that has responded, if its next entry is not in
    /// memory.
    ///
    /// A heartbeat response permits one append beyond the in-flight limit, because all appends in
    /// flight may have been lost.
    pub(super) fn catch_up(
        &mut self,
        raft: &mut Raft<Log>,
        window_bytes: u64,
        to: ReplicaId,
        after_heartbeat: bool,
    ) {
        let log = raft.store();
        // A removed replica may still respond.
        let Some(progress) = raft.prs().get(to.0) else { return };
        let low = progress.next_idx;
        if low > log.base() || progress.is_paused() {
            return;
        }
        if low <= log.floor() {
            raft.mut_store().give_snapshots(true);
            raft.send_append(to.0);
            raft.mut_store().give_snapshots(false);
            return;
        }
        let latest = self.latest.get(&to);
        let is_full = progress.ins.count() >= FETCHED_APPENDS_MAX && !after_heartbeat;
        if is_full || latest.is_some_and(|latest| !latest.is_answered) {
            return;
        }
        // The follower catches up only if it receives entries faster than the leader evicts them.
        let compacted_bytes = log.compacted_bytes();
        let compacted_since = latest.map_or(0, |latest| compacted_bytes - latest.compacted_bytes);
        let more = (2 * compacted_since).min(window_bytes / FETCHED_APPENDS_MAX as u64);
        let bytes_max = raft.max_msg_size.max(more);
        // When probing, one entry is enough to check whether the logs match.
        let count = if progress.state == ProgressState::Probe { 1 } else { FETCH_ENTRIES_MAX };
        let high = (low + count).min(log.base() + 1);
        self.pending.push(Fetch { to, term: raft.term, low, high, bytes_max });
        self.latest.insert(to, LatestFetch { is_answered: false, compacted_bytes });
    }

    /// Sends the result of a fetch. Returns false if the fetch is from an earlier term.
    pub(super) fn on_fetched(
        &mut self,
        raft: &mut Raft<Log>,
        fetch: Fetch,
        entries: &[(u64, Bytes)],
    ) -> Result<bool, Damaged> {
        let Some(latest) = self.latest.get_mut(&fetch.to).filter(|_| fetch.term == raft.term)
        else {
            return Ok(false);
        };
        latest.is_answered = true;
        match entries.is_empty() {
            true => raft.mut_store().raise_floor(fetch.low),
            false => send_fetched(raft, fetch, entries)?,
        }
        Ok(true)
    }
}

/// Sends the fetched entries, unless the follower's next index has changed or replication to it
/// is paused.
fn send_fetched(
    raft: &mut Raft<Log>,
    fetch: Fetch,
    entries: &[(u64, Bytes)],
) -> Result<(), Damaged> {
    let mut append = Message {
        msg_type: MessageType::MsgAppend,
        to: fetch.to.0,
        from: raft.id,
        term: fetch.term,
        index: fetch.low - 1,
        commit: raft.raft_log.committed,
        ..Message::default()
    };
    for (expected, (index, payload)) in (fetch.low..fetch.high).zip(entries) {
        let (entry, before) = read_entry(*index, payload)?;
        if *index != expected || append.entries.last().is_some_and(|last| last.term != before) {
            return Err(Damaged(format!(
                "entry {index} on disk is not contiguous with the previous entry"
            )));
        }
        if append.entries.is_empty() {
            append.log_term = before;
        }
        append.entries.push(entry);
    }

    if let Some(progress) = raft.mut_prs().get_mut(fetch.to.0)
        && progress.next_idx == fetch.low
        && !progress.is_paused()
    {
        progress.update_state(append.index + append.entries.len() as u64);
        raft.msgs.push(append);
    }
    Ok(())
}
