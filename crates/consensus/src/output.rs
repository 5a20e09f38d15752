//! The work that a group hands to its caller.

use super::{LeadershipState, Members, ReadIndexTicket, ReplicaId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The size of the encoded hard state (term, vote and checkpoint), in bytes.
pub(crate) const STATE_BYTES: usize = 24;

/// A snapshot's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The index of the last entry that the snapshot includes.
    pub index: u64,
    /// The term of the entry at `index`.
    pub term: u64,
    /// The configuration as of `index`.
    pub members: Members,
}

impl SnapshotMeta {
    /// Encodes the metadata, so that callers can store it as opaque bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(&self.index.to_le_bytes());
        bytes.extend_from_slice(&self.term.to_le_bytes());
        self.members.write(&mut bytes);
        bytes
    }

    /// Decodes the output of [`SnapshotMeta::to_bytes`]. Returns `None` if the bytes are malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<SnapshotMeta> {
        let (index, rest) = bytes.split_first_chunk::<8>()?;
        let (term, rest) = rest.split_first_chunk::<8>()?;
        let members = Members::read(rest)?;
        let (index, term) = (u64::from_le_bytes(*index), u64::from_le_bytes(*term));
        Some(SnapshotMeta { index, term, members })
    }
}

/// A message for another replica, which passes the bytes to [`Group::step`](super::Group::step).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The receiver.
    pub to: ReplicaId,
    /// The encoded message.
    pub bytes: Bytes,
    /// Whether this is an append that no commit is expected to wait for. The caller may delay it by
    /// a few milliseconds, but no later message to the receiver may overtake it.
    pub is_spare: bool,
}

/// A batch of writes to make durable and then report to
/// [`Group::persisted`](super::Group::persisted). Batches must be written in order. Several batches
/// may share one sync.
#[derive(Clone, Debug, Default)]
pub struct Persist {
    /// The batch's sequence number. Numbers increase, with gaps.
    pub number: u64,
    /// A snapshot that replaces the replica's entire state; the log restarts after it. Its data has
    /// already arrived. Install it before any write that follows.
    pub snapshot: Option<IncomingSnapshot>,
    /// The encoded term, vote and checkpoint of the commit index, if any of them changed.
    pub state: Option<[u8; STATE_BYTES]>,
    /// Whether the term or vote changed. If not, losing `state` only makes recovery use more
    /// memory.
    pub changes_vote: bool,
    /// The entries to append. An entry whose index is already in the log replaces the existing
    /// entry and all later ones.
    pub entries: LoggedEntries,
}

pub(crate) type LoggedEntries = smallvec::SmallVec<LoggedEntry, 1>;

/// An entry to write to disk. Its payload is `head` followed by `data`.
#[derive(Clone, Debug)]
pub struct LoggedEntry {
    /// The log index.
    pub index: u64,
    /// The header that recovery needs to rebuild the entry.
    pub head: EntryHeader,
    /// The proposed data.
    pub data: Bytes,
}

/// A request to read entries from disk for a lagging follower. The caller must call
/// [`Group::fetched`](super::Group::fetched) exactly once per request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fetch {
    /// The lagging follower that needs the entries.
    pub to: ReplicaId,
    /// The term of the requesting leader.
    pub term: u64,
    /// The index of the first entry.
    pub low: u64,
    /// The end of the index range, exclusive.
    pub high: u64,
    /// The size limit in bytes. Reading stops after the entry that reaches the limit.
    pub bytes_max: u64,
}

/// A snapshot that replaces a replica's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncomingSnapshot {
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
    /// The identifier under which the leader offered the snapshot.
    pub token: Bytes,
}

/// A snapshot to stream to a follower.
#[derive(Clone, Debug)]
pub struct OutgoingSnapshot {
    /// The follower that receives the snapshot.
    pub to: ReplicaId,
    /// The index of the offered snapshot.
    pub index: u64,
    /// The identifier under which the snapshot was offered.
    pub token: Bytes,
    /// The message to step on the follower once the snapshot data has arrived. If the transfer
    /// fails, call [`Group::report_snapshot`](super::Group::report_snapshot) so that the group
    /// retries.
    pub message: Bytes,
}

/// A committed entry to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The log index.
    pub index: u64,
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The proposed data. Empty for raft's internal entries, which only advance the applied index.
    pub data: Bytes,
}

/// The work that the caller must carry out. The caller clears and reuses this value to avoid
/// allocations.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages to send now, in order for each receiver.
    pub messages: Vec<Envelope>,
    /// Writes to make durable.
    pub persist: Vec<Persist>,
    /// Entry ranges to read from disk.
    pub fetches: Vec<Fetch>,
    /// Entries to apply, in order.
    pub committed: Vec<Committed>,
    /// The latest confirmed ReadIndex ticket. Reads with this ticket or an earlier one may be
    /// served.
    pub confirmed: Option<ReadIndexTicket>,
    /// The new leadership state, if it changed. A change invalidates all earlier ReadIndex tickets.
    pub changed: Option<LeadershipState>,
    /// The new configuration, if it changed.
    pub members: Option<Members>,
    /// Snapshots to stream.
    pub snapshots: Vec<OutgoingSnapshot>,
    /// Replicas that need a snapshot, because none is offered or the offered one is too old.
    pub wants_snapshot: Vec<ReplicaId>,
    /// The memory of the encoded messages.
    pub(crate) arena: super::Arena,
}

impl Output {
    /// Clears the output but keeps its allocations.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.persist.clear();
        self.fetches.clear();
        self.committed.clear();
        self.confirmed = None;
        self.changed = None;
        self.members = None;
        self.snapshots.clear();
        self.wants_snapshot.clear();
    }

    /// Returns whether there is no work to do.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.persist.is_empty()
            && self.fetches.is_empty()
            && self.committed.is_empty()
            && self.confirmed.is_none()
            && self.changed.is_none()
            && self.members.is_none()
            && self.snapshots.is_empty()
            && self.wants_snapshot.is_empty()
    }
}

/// The size of an [`EntryHeader`]: the kind (1 byte), the term (8) and the previous entry's term
/// (8).
pub(crate) const HEADER_BYTES: usize = 17;

/// An entry's on-disk header.
pub type EntryHeader = [u8; HEADER_BYTES];
