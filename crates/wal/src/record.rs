//! The encoding of the records that a node's raft groups write to the log.
//!
//! ```text
//! crc 4 | length 4 | kind 1 | group 4 | index 8 | payload
//! ```
//!
//! Sizes are in bytes, and numbers are little-endian. The checksum covers the rest of the record,
//! so that a single entry can be read and verified alone. It does not cover the record's position;
//! the enclosing batch's checksum does.

use quorate_base::ids::PartitionId;

/// The size of a record's header, in bytes.
pub(super) const RECORD_HEADER: usize = 21;

/// The highest valid entry index. No log reaches it, and larger values could overflow index
/// arithmetic.
pub(super) const INDEX_MAX: u64 = u64::MAX >> 1;

/// The maximum capacity that a cleared buffer retains, in bytes.
const RECYCLED_MAX: usize = 4 << 20;

/// A buffer of encoded records. A Bucket sends it to the log actor, which writes it as a batch.
///
/// The buffer is meant to be reused: [`Records::clear`] keeps its allocation.
#[derive(Clone, Debug, Default)]
pub struct Records {
    bytes: Vec<u8>,
    count: u32,
}

/// A record's type, which determines its effect on the group during recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// The entry at `index`. It first removes all of the group's entries at or above `index`.
    Entry = 1,
    /// The entry at `index`, copied from a segment that is about to be dropped. It removes nothing,
    /// because its successors appear earlier in the log.
    Copied = 2,
    /// The term and vote. The latest record wins.
    State = 3,
    /// A marker that a durable snapshot covers all entries up to `index`.
    Covered = 4,
    /// A marker that a snapshot from another node replaced the group's log, which continues after
    /// `index`.
    Reset = 5,
    /// A marker that the node has deleted its replica. It removes all earlier records of the group.
    Dropped = 6,
}

/// A decoded record that borrows its payload from a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) kind: Kind,
    pub(super) group: PartitionId,
    pub(super) index: u64,
    pub(super) payload: &'a [u8],
    /// The record's offset in the batch's body.
    pub(super) at: usize,
}

impl Records {
    /// Adds a raft log entry, whose payload is the concatenation of `payload`. It replaces all of
    /// the group's entries at or above `index`, and must directly follow an existing entry or a
    /// snapshot.
    pub fn entry(&mut self, group: PartitionId, index: u64, payload: &[&[u8]]) {
        self.push(Kind::Entry, group, index, payload);
    }

    /// Adds a group's term and vote as opaque bytes. The latest record wins.
    pub fn state(&mut self, group: PartitionId, payload: &[u8]) {
        self.push(Kind::State, group, 0, &[payload]);
    }

    /// Records that a durable snapshot covers the group's log up to `index`, so that entries up to
    /// it are no longer needed.
    ///
    /// `index` may lie beyond the end of the log, which then continues after it. This happens when
    /// a leader applies and snapshots entries that a quorum has synced before the leader itself.
    pub fn covered(&mut self, group: PartitionId, index: u64) {
        self.push(Kind::Covered, group, index, &[]);
    }

    /// Records that a snapshot from another node was installed. All of the group's entries are
    /// discarded, and its log continues after `index`.
    pub fn reset(&mut self, group: PartitionId, index: u64) {
        self.push(Kind::Reset, group, index, &[]);
    }

    /// Records that the group's replica has been deleted, with its entries, term and vote. A later
    /// replica of the partition starts with an empty log.
    pub fn dropped(&mut self, group: PartitionId) {
        self.push(Kind::Dropped, group, 0, &[]);
    }

    /// Adds a copy of a live record from a segment that is about to be dropped.
    pub(super) fn copy_forward(&mut self, record: &Record<'_>) {
        let kind = match record.kind {
            Kind::Entry | Kind::Copied => Kind::Copied,
            Kind::State => Kind::State,
            // A copied reset must not remove the entries written after the original. Only its
            // covered index still matters.
            Kind::Covered | Kind::Reset => Kind::Covered,
            // Segments are dropped in order, so the records that it removed are already gone.
            Kind::Dropped => return,
        };
        self.push(kind, record.group, record.index, &[record.payload]);
    }

    /// Appends all records of `other`.
    pub fn append(&mut self, other: &Records) {
        self.bytes.extend_from_slice(&other.bytes);
        self.count += other.count;
    }

    /// Reserves capacity for `count` records with `bytes` bytes of payload in total.
    pub fn reserve(&mut self, (count, bytes): (usize, usize)) {
        self.bytes.reserve(count * RECORD_HEADER + bytes);
    }

    /// Returns whether the buffer has no records.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns the encoded size of the records, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Removes all records, keeping up to 4 MiB of the allocation.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(RECYCLED_MAX);
        self.count = 0;
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Splits the records into consecutive chunks, and yields each chunk's bytes and record count.
    /// A chunk ends with the record that brings it to `bytes_max` bytes.
    pub(super) fn chunks(&self, bytes_max: usize) -> impl Iterator<Item = (&[u8], u32)> {
        let mut left = self.bytes.as_slice();
        std::iter::from_fn(move || {
            let (mut length, mut count) = (0, 0);
            while length < bytes_max
                && let Some(payload) = payload_length(&left[length..])
            {
                length += RECORD_HEADER + payload;
                count += 1;
            }
            let (run, rest) = left.split_at(length);
            left = rest;
            (count > 0).then_some((run, count))
        })
    }

    fn push(&mut self, kind: Kind, group: PartitionId, index: u64, payload: &[&[u8]]) {
        let length: usize = payload.iter().map(|part| part.len()).sum();
        assert!(u32::try_from(length).is_ok(), "an entry must be smaller than 4 GiB");
        let start = self.bytes.len();
        self.bytes.reserve(RECORD_HEADER + length);
        self.bytes.extend_from_slice(&[0; 4]);
        self.bytes.extend_from_slice(&(length as u32).to_le_bytes());
        self.bytes.push(kind as u8);
        self.bytes.extend_from_slice(&group.0.to_le_bytes());
        self.bytes.extend_from_slice(&index.to_le_bytes());
        for part in payload {
            self.bytes.extend_from_slice(part);
        }
        let crc = crc32fast::hash(&self.bytes[start + 4..]);
        self.bytes[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        self.count += 1;
    }
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Kind> {
        [Kind::Entry, Kind::Copied, Kind::State, Kind::Covered, Kind::Reset, Kind::Dropped]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// Iterates over the records in a batch's body. At an invalid record, yields its offset as an `Err`
/// and stops.
pub(super) fn records(body: &[u8]) -> impl Iterator<Item = Result<Record<'_>, usize>> {
    split(body, read)
}

/// Like [`records`], but skips the checksums. Use it only for bytes freshly encoded in a
/// [`Records`] buffer, never for bytes read from disk.
pub(super) fn unverified(body: &[u8]) -> impl Iterator<Item = Result<Record<'_>, usize>> {
    split(body, parse)
}

fn split(
    body: &[u8],
    read: impl Fn(&[u8]) -> Option<Record<'_>>,
) -> impl Iterator<Item = Result<Record<'_>, usize>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at >= body.len() {
            return None;
        }
        let found = read(&body[at..]).map(|record| Record { at, ..record });
        let start = at;
        at = found.as_ref().map_or(body.len(), |r| at + RECORD_HEADER + r.payload.len());
        Some(found.ok_or(start))
    })
}

/// Returns the record at the start of `bytes`, if it is complete and its checksum matches.
pub(super) fn read(bytes: &[u8]) -> Option<Record<'_>> {
    let record = parse(bytes)?;
    let crc = u32::from_le_bytes(array(bytes, 0));
    (crc32fast::hash(&bytes[4..RECORD_HEADER + record.payload.len()]) == crc).then_some(record)
}

/// Parses the record at the start of `bytes` without verifying its checksum.
fn parse(bytes: &[u8]) -> Option<Record<'_>> {
    let length = payload_length(bytes)?;
    let end = RECORD_HEADER.checked_add(length)?;
    let record = bytes.get(..end)?;
    let index = u64::from_le_bytes(array(record, 13));
    (index <= INDEX_MAX).then_some(())?;
    Some(Record {
        kind: Kind::from_byte(record[8])?,
        group: PartitionId(u32::from_le_bytes(array(record, 9))),
        index,
        payload: &record[RECORD_HEADER..],
        at: 0,
    })
}

/// Returns the payload length from the record header at the start of `bytes`.
pub(super) fn payload_length(bytes: &[u8]) -> Option<usize> {
    (bytes.len() >= RECORD_HEADER).then(|| u32::from_le_bytes(array(bytes, 4)) as usize)
}

/// Returns the `N` bytes at offset `at`. Panics if they are out of bounds.
pub(super) fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[at..at + N]);
    array
}
