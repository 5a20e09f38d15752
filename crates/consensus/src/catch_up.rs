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

use super::congestion::{FETCHED_APPENDS_MAX, empty_append, is_congested, keep_term_start};
use super::log::{Log, read_entry};
use super::{Fetch, ReplicaId};
use bytes::Bytes;
use quorate_base::error::Damaged;
use raft::{ProgressState, Raft};
use std::collections::BTreeMap;

/// The maximum number of entries per fetch. Each entry costs a disk read, which delays writes.
const FETCH_ENTRIES_MAX: u64 = 1024;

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
    /// After a heartbeat response, a congested follower gets an empty append, because all appends
    /// in flight may have been lost. The fetch of one entry supplies the previous entry's term.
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
        let is_congested = is_congested(progress, log);
        if low > log.base() || if is_congested { !after_heartbeat } else { progress.is_paused() } {
            return;
        }
        if low <= log.floor() {
            raft.mut_store().give_snapshots(true);
            raft.send_append(to.0);
            raft.mut_store().give_snapshots(false);
            return;
        }
        let latest = self.latest.get(&to);
        if latest.is_some_and(|latest| !latest.is_answered) {
            return;
        }
        // The follower catches up only if it receives entries faster than the leader evicts them.
        let compacted_bytes = log.compacted_bytes();
        let compacted_since = latest.map_or(0, |latest| compacted_bytes - latest.compacted_bytes);
        let more = (2 * compacted_since).min(window_bytes / FETCHED_APPENDS_MAX as u64);
        let bytes_max = raft.max_msg_size.max(more);
        // When probing, one entry is enough to check whether the logs match.
        let is_probe = is_congested || progress.state == ProgressState::Probe;
        let count = if is_probe { 1 } else { FETCH_ENTRIES_MAX };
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

/// Sends the fetched entries, unless the follower's next index has changed. A congested follower
/// gets the append without its entries.
fn send_fetched(
    raft: &mut Raft<Log>,
    fetch: Fetch,
    entries: &[(u64, Bytes)],
) -> Result<(), Damaged> {
    let mut append = empty_append(raft, fetch.to.0, fetch.low - 1, 0);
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

    let progress = raft.prs().get(fetch.to.0);
    if progress.is_some_and(|one| one.next_idx == fetch.low && is_congested(one, raft.store())) {
        keep_term_start(&mut append);
        raft.msgs.push(append);
    } else if let Some(progress) = raft.mut_prs().get_mut(fetch.to.0)
        && progress.next_idx == fetch.low
        && !progress.is_paused()
    {
        progress.update_state(append.index + append.entries.len() as u64);
        raft.msgs.push(append);
    }
    Ok(())
}
