//! The in-memory part of a group's log, and the on-disk format of an entry.
//!
//! The in-memory log is contiguous and starts after a *base* entry, whose index and term are kept
//! so that appends can be matched against it. The tail retained for followers is limited by bytes
//! rather than by count, because entry sizes vary widely.
//!
//! On disk, an entry is an [`EntryHeader`] followed by its data. The header includes the previous
//! entry's term, which chains the entries together.
//!
//! The chain lets recovery drop the remains of a diverged log that a snapshot has replaced. For
//! example, a replica has uncommitted entries 8 to 12 of term 2. It installs a snapshot that ends
//! at entry 10 of term 3, and crashes. Entries 11 and 12 are still on disk, and their indexes
//! continue the snapshot. Recovery drops them, because entry 11 names a predecessor of term 2.

use super::output::LoggedEntries;
use super::rules::{GroupRule, enabled};
use super::{IncomingSnapshot, LoggedEntry, Members, SnapshotMeta};
use crate::output::{EntryHeader, HEADER_BYTES};
use bytes::Bytes;
use quorate_base::error::Damaged;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

/// The memory overhead per entry in bytes, counted towards the size limits.
const ENTRY_OVERHEAD: u64 = 48;

/// The number of entries below which the log does not release unused slots.
const SLOTS_MIN: usize = 16;

/// The most vectors that a log keeps for reuse, and the most entries for which each has room.
const BUFFERS_MAX: usize = 2;
const BUFFER_ENTRIES_MAX: usize = 8;

/// The entry kind, stored in the header's first byte. Never renumber the kinds: they are on disk.
const KIND_NORMAL: u8 = 0;
const KIND_MEMBERS: u8 = 1;
/// A membership change forced by an operator. Recovery treats it and all earlier entries as
/// committed.
const KIND_FORCED: u8 = 2;

/// Encodes the header of `entry`. `before` is the previous entry's term.
pub(crate) fn head(entry: &Entry, before: u64) -> EntryHeader {
    let mut head = [0; HEADER_BYTES];
    head[0] = match entry.entry_type {
        EntryType::EntryNormal => KIND_NORMAL,
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => KIND_MEMBERS,
    };
    head[1..9].copy_from_slice(&entry.term.to_le_bytes());
    head[9..17].copy_from_slice(&before.to_le_bytes());
    head
}

impl LoggedEntry {
    /// Returns the entry's data if the leader of `term` proposed it, and it is not a membership
    /// change.
    pub fn proposal_of(&self, term: u64) -> Option<&[u8]> {
        (self.head[0] == KIND_NORMAL && self.head[1..9] == term.to_le_bytes()).then_some(&self.data)
    }
}

/// Encodes the header of a forced membership change.
pub(crate) fn forced_head(entry: &Entry, before: u64) -> EntryHeader {
    let mut head = head(entry, before);
    head[0] = KIND_FORCED;
    head
}

/// Decodes `payload` (header and data). Returns the entry and the previous entry's term.
pub(crate) fn read_entry(index: u64, payload: &Bytes) -> Result<(Entry, u64), Damaged> {
    let number = |at: usize| -> Option<u64> {
        Some(u64::from_le_bytes(payload.get(at..at + 8)?.try_into().ok()?))
    };
    let (Some(kind), Some(term), Some(before)) = (payload.first(), number(1), number(9)) else {
        return Err(Damaged(format!("log entry {index} is too short: {} bytes", payload.len())));
    };
    let entry_type = match *kind {
        KIND_NORMAL => EntryType::EntryNormal,
        KIND_MEMBERS | KIND_FORCED => EntryType::EntryConfChangeV2,
        other => return Err(Damaged(format!("log entry {index} has unknown kind {other}"))),
    };
    let data = payload.slice(HEADER_BYTES..);
    let entry = Entry { entry_type, index, term, data, ..Entry::default() };
    if term == 0 || before > term {
        return Err(Damaged(format!("log entry {index} has term {term} after term {before}")));
    }
    Ok((entry, before))
}

/// The snapshot to send to followers whose next entries are no longer available.
#[derive(Clone)]
struct Offer {
    meta: SnapshotMeta,
    token: Bytes,
}

/// A group's in-memory log, which is the raft crate's `Storage`.
#[derive(Clone)]
pub(crate) struct Log {
    state: HardState,
    /// The configuration at startup. The raft crate tracks later ones.
    members: Members,
    /// The index and term of the entry before the first one in memory.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    /// The total [`entry_size`] of `entries`, in bytes.
    bytes: u64,
    /// The total size of all entries evicted from memory so far, in bytes. Catch-up uses its growth
    /// to size fetches.
    compacted_bytes: u64,
    /// The index at or below which entries cannot be fetched from disk. A follower that needs them
    /// gets a snapshot instead.
    floor: u64,
    /// Whether to answer the raft crate's snapshot requests. Normally false, because the crate
    /// requests a snapshot as soon as an entry is missing from memory.
    gives_snapshots: bool,
    /// The index of the last membership change that unsafe recovery forced into the on-disk log,
    /// or 0. All entries up to it count as committed.
    forced: u64,
    offer: Option<Offer>,
    /// The replicas that needed a snapshot when no usable one was offered. A `RefCell`, because the
    /// raft crate requests snapshots through a shared reference.
    wanted: RefCell<BTreeSet<u64>>,
    /// Empty vectors for the raft crate's next reads of entries.
    buffers: RefCell<Vec<Vec<Entry>>>,
}

/// Returns the number of bytes that an entry counts towards the size limits.
pub(crate) fn entry_size(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD
}

impl Log {
    /// Creates an empty log.
    pub(crate) fn new(members: Members) -> Log {
        Log {
            state: HardState::default(),
            members,
            base: (0, 0),
            entries: VecDeque::new(),
            bytes: 0,
            compacted_bytes: 0,
            floor: 0,
            gives_snapshots: false,
            forced: 0,
            offer: None,
            wanted: RefCell::default(),
            buffers: RefCell::default(),
        }
    }

    /// Rebuilds the log from `snapshot` and the longest chain of `entries` that continues it. A
    /// later write to an index replaces the earlier entry and all its successors.
    ///
    /// Entries that do not fit the chain are dropped: the snapshot replaced them, or they were
    /// never acknowledged. The second result is the first dropped index, if it lies beyond the
    /// recovered log.
    pub(crate) fn recover(
        members: Members,
        snapshot: Option<&SnapshotMeta>,
        entries: &[(u64, Bytes)],
    ) -> Result<(Log, Option<u64>), Damaged> {
        let mut log = Log::new(members);
        let floor = snapshot.map_or((0, 0), |meta| (meta.index, meta.term));
        if let Some(meta) = snapshot {
            log.members = meta.members.clone();
        }
        log.base = floor;
        let mut first_dropped = None;
        for (index, payload) in entries {
            let (entry, before) = read_entry(*index, payload)?;
            let begins = log.entries.is_empty();
            if begins && *index <= floor.0 {
                // Keep entries from before the snapshot for slow followers, provided that they
                // chain up to it.
                log.base = (*index - 1, before);
            }
            if *index <= log.base.0 || !log.is_followed_by(*index, before) {
                first_dropped = Some(first_dropped.map_or(*index, |first: u64| first.min(*index)));
                continue;
            }
            log.push(entry);
        }
        if log.term_at(floor.0) != Some(floor.1) {
            // The entries do not chain up to the snapshot. Rebuild the log from the snapshot,
            // because the later entries were matched against the wrong chain.
            log.reset(floor.0, floor.1);
            for (index, payload) in entries.iter().filter(|(index, _)| *index > floor.0) {
                let (entry, before) = read_entry(*index, payload)?;
                if log.is_followed_by(*index, before) {
                    log.push(entry);
                }
            }
        }
        let first_dropped = first_dropped.filter(|first| *first > log.last());
        let forced = entries.iter().filter(|(_, payload)| payload.first() == Some(&KIND_FORCED));
        log.forced = forced.map(|(index, _)| *index).max().unwrap_or(0).min(log.last());
        Ok((log, first_dropped))
    }

    /// Returns whether the log's entry at `index - 1` has the term `before`, so that an entry at
    /// `index` fits the chain.
    fn is_followed_by(&self, index: u64, before: u64) -> bool {
        let known = self.term_at(index - 1);
        known == Some(before) || (known.is_some() && !enabled(GroupRule::EntriesAreChained))
    }

    /// Sets the term, vote and commit index.
    pub(crate) fn set_state(&mut self, state: HardState) {
        self.state = state;
    }

    /// Returns whether the term or vote in `state` differs from the stored one, and so must be
    /// persisted. The commit index is ignored.
    pub(crate) fn state_differs(&self, state: &HardState) -> bool {
        (self.state.term, self.state.vote) != (state.term, state.vote)
    }

    /// Returns the term, vote and commit index.
    pub(crate) fn state(&self) -> &HardState {
        &self.state
    }

    /// Returns a copy of the log from which the raft crate starts with this configuration.
    pub(crate) fn with_members(&self, members: Members) -> Log {
        Log { members, ..self.clone() }
    }

    /// Returns the configuration at startup.
    pub(crate) fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the index of the last entry, or the base index if the log is empty.
    pub(crate) fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Returns the index before the first entry in memory.
    pub(crate) fn base(&self) -> u64 {
        self.base.0
    }

    /// Returns the index at or below which entries cannot be fetched from disk. A follower that
    /// needs them gets a snapshot instead.
    pub(crate) fn floor(&self) -> u64 {
        self.floor
    }

    /// Records that entries up to `index` can no longer be fetched from disk.
    pub(crate) fn raise_floor(&mut self, index: u64) {
        self.floor = self.floor.max(index);
    }

    /// Forbids fetching entries up to a snapshot's `index`, because the snapshot may have replaced
    /// the entries on disk.
    pub(crate) fn forbid_fetch_up_to(&mut self, index: u64) {
        if enabled(GroupRule::StaleEntriesAreNotFetched) {
            self.raise_floor(index);
        }
    }

    /// Returns the total size of all entries evicted from memory so far, in bytes. Catch-up uses
    /// its growth to size fetches.
    pub(crate) fn compacted_bytes(&self) -> u64 {
        self.compacted_bytes
    }

    /// Returns the index of the last forced membership change, or 0. All entries up to it count as
    /// committed.
    pub(crate) fn forced(&self) -> u64 {
        self.forced
    }

    /// Returns the size of the entries in memory, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the term at `index`, if that entry is in memory or is the base.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        let at = index.checked_sub(self.base.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?).map(|entry| entry.term)
    }

    /// Returns the in-memory entries from `index` onwards.
    pub(crate) fn since(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let at = index.saturating_sub(self.base.0 + 1);
        self.entries.iter().skip(usize::try_from(at).unwrap_or(usize::MAX))
    }

    /// Appends `entries`, and pushes their on-disk form to `logged`.
    pub(crate) fn append(&mut self, entries: Vec<Entry>, logged: &mut LoggedEntries) {
        for entry in entries {
            let before = self.term_at(entry.index - 1);
            assert!(before.is_some(), "entry {} follows {}", entry.index, self.last());
            let head = head(&entry, before.unwrap_or_default());
            logged.push(LoggedEntry { index: entry.index, head, data: entry.data.clone() });
            self.push(entry);
        }
    }

    /// Keeps a vector that [`Storage::entries`] has returned, for a later call.
    #[inline]
    pub(crate) fn recycle(&mut self, mut entries: Vec<Entry>) {
        let buffers = self.buffers.get_mut();
        if (1..=BUFFER_ENTRIES_MAX).contains(&entries.capacity()) && buffers.len() < BUFFERS_MAX {
            entries.clear();
            buffers.push(entries);
        }
    }

    /// Appends `entry`, first truncating any entries at or after its index.
    fn push(&mut self, entry: Entry) {
        while self.last() >= entry.index {
            let Some(gone) = self.entries.pop_back() else {
                unreachable!("a new entry follows the base of the log")
            };
            self.bytes -= entry_size(&gone);
        }
        self.bytes += entry_size(&entry);
        self.entries.push_back(entry);
    }

    /// Discards all entries and the offered snapshot, and restarts the log after a `snapshot`
    /// received from the leader.
    pub(crate) fn restore(&mut self, snapshot: &IncomingSnapshot) {
        self.reset(snapshot.meta.index, snapshot.meta.term);
        self.forbid_fetch_up_to(snapshot.meta.index);
        self.offer = None;
    }

    fn reset(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.bytes = 0;
        self.base = (index, term);
    }

    /// Evicts the oldest entries up to `to` until at most `retain` bytes remain.
    pub(crate) fn compact(&mut self, to: u64, retain: u64) {
        while self.base.0 < to && self.bytes > retain {
            let Some(gone) = self.entries.pop_front() else {
                unreachable!("an empty log has no bytes")
            };
            self.bytes -= entry_size(&gone);
            self.compacted_bytes += entry_size(&gone);
            self.base = (gone.index, gone.term);
        }
        // A burst or a recovery must not leave its slots allocated.
        let slots = 2 * self.entries.len().max(SLOTS_MIN);
        if self.entries.capacity() > 2 * slots {
            self.entries.shrink_to(slots);
        }
    }

    /// Sets the snapshot to send to followers whose next entries are no longer available.
    pub(crate) fn offer(&mut self, meta: SnapshotMeta, token: Bytes) {
        self.offer = Some(Offer { meta, token });
    }

    /// Sets whether the raft crate's snapshot requests are answered with the offered snapshot.
    pub(crate) fn give_snapshots(&mut self, gives: bool) {
        self.gives_snapshots = gives;
    }

    /// Withdraws the offered snapshot.
    pub(crate) fn withdraw(&mut self) {
        self.offer = None;
    }

    /// Returns whether [`Log::take_wanted`] would return any replica.
    pub(crate) fn has_wanted(&self) -> bool {
        !self.wanted.borrow().is_empty()
    }

    /// Returns and clears the replicas that needed a snapshot when no usable one was offered.
    pub(crate) fn take_wanted(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.wanted.get_mut())
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.state.clone(), conf_state: ConfState::from(&self.members) })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let most = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0;
        let fits = |entry: &&Entry| {
            let first = size == 0;
            size += entry_size(entry);
            first || size <= most
        };
        let count = usize::try_from(high - low).unwrap_or(usize::MAX);
        let mut entries = self.buffers.borrow_mut().pop().unwrap_or_default();
        entries.extend(self.since(low).take(count).take_while(fits).cloned());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_at(index).ok_or(raft::Error::Store(if index < self.base.0 {
            StorageError::Compacted
        } else {
            StorageError::Unavailable
        }))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if !self.gives_snapshots {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        // A snapshot below the floor is useless: the log cannot continue from it, so the follower
        // would need another snapshot.
        let usable =
            |offer: &&Offer| offer.meta.index >= request_index && offer.meta.index >= self.floor;
        let Some(offer) = self.offer.as_ref().filter(usable) else {
            self.wanted.borrow_mut().insert(to);
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let mut snapshot = Snapshot { data: offer.token.clone(), ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        metadata.index = offer.meta.index;
        metadata.term = offer.meta.term;
        metadata.set_conf_state(ConfState::from(&offer.meta.members));
        Ok(snapshot)
    }
}
