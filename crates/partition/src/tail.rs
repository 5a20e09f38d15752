//! The committed entries that a replica keeps in memory until they are *archived*: uploaded to an
//! object store as a continuous backup.
//!
//! A snapshot lets the WAL discard entries at any time, so the archiver reads this *tail* instead.
//! Followers keep one too, because they may lead next, and a restart refills it while it replays
//! the WAL. Large entries stay in the buffers in which they arrived, which saves a copy.
//!
//! A tail never delays a write. If the object store is unreachable until the tails reach their
//! memory limit, the longest tail drops its oldest entries, and its archive starts again from a
//! snapshot.

use bytes::Bytes;
use quorate_base::ids::{Millis, PartitionId, TABLES, TxnId};
use quorate_consensus::Arena;
use quorate_store::eventual::record::SiblingRule;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The size limit in bytes of a *run*: consecutive entries that are freed together. A larger entry
/// gets its own run.
const RUN_BYTES: usize = 64 << 10;

/// The estimated memory of an entry besides its data, in bytes: its place in a run, its reference
/// count, and the header of the message that carried it.
const ENTRY_OVERHEAD: usize = 128;

/// A place in a partition's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The index of the last applied entry, or 0 before the first.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The replica's timestamp after that entry. A partition that loses its only disk reuses
    /// indexes and terms, so the timestamp distinguishes the new log from the old one.
    pub timestamp: Millis,
}

/// Consecutive committed entries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LogRun {
    /// The position before the first entry.
    pub start: LogPosition,
    /// For each entry, its term, timestamp and length as three little-endian `u64`, and then its
    /// data.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

impl LogRun {
    /// Appends the entry that leads to `position`.
    pub fn push(&mut self, position: LogPosition, data: &[u8]) {
        let head = [position.term, position.timestamp.0, data.len() as u64].map(u64::to_le_bytes);
        self.bytes.extend_from_slice(head.as_flattened());
        self.bytes.extend_from_slice(data);
    }

    /// Returns each entry with the position after it. Stops at a truncated entry.
    pub fn iter(&self) -> impl Iterator<Item = (LogPosition, &[u8])> {
        let (mut rest, mut index) = (&self.bytes[..], self.start.index);
        std::iter::from_fn(move || {
            let mut number = || Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?));
            let (term, timestamp, length) = (number()?, Millis(number()?), number()?);
            index = index.checked_add(1)?;
            Some((
                LogPosition { index, term, timestamp },
                rest.split_off(..usize::try_from(length).ok()?)?,
            ))
        })
    }
}

/// A replica's committed state, expressed in terms of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The last applied entry.
    pub position: LogPosition,
    /// The committed transactions whose commit markers are not in the log up to `position`.
    pub committed: Vec<TxnId>,
    /// Whether a split or merge has frozen the keys.
    pub is_sealed: bool,
    /// The size of the keys in MiB, by which a standby judges whether they fit.
    pub mebibytes: u64,
    /// For a replica of eventual tables, the id that all replicas of its keys share, and each
    /// table's conflict rule.
    pub eventual: Option<(PartitionId, [Option<SiblingRule>; TABLES])>,
    /// The leader's term, and its estimate of the time in ms to replay all entries that it has applied.
    /// Only the difference between two estimates of one term has a meaning.
    #[serde(default)]
    pub replay_ms: (u64, u64),
}

/// A part of a tail.
#[derive(Debug)]
struct SharedRun {
    /// The position before the first entry.
    start: LogPosition,
    /// Each entry, with the position after it.
    entries: Vec<(LogPosition, Bytes)>,
    bytes: usize,
}

/// The newest committed entries of one replica.
#[derive(Debug, Default)]
pub struct LogTail {
    /// Whether entries are kept. Otherwise only the position advances.
    pub(crate) is_enabled: bool,
    runs: VecDeque<SharedRun>,
    end: LogPosition,
    bytes: usize,
}

impl LogTail {
    /// Returns the position after the last applied entry.
    pub fn end(&self) -> LogPosition {
        self.end
    }

    /// Returns the memory of the entries in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the entries after `start`, up to index `last` or until they total `bytes_max` bytes.
    /// Returns `None` if the tail lacks the next entry, or has a different term or timestamp at
    /// `start.index`.
    pub fn read(&self, start: LogPosition, last: u64, bytes_max: usize) -> Option<LogRun> {
        let first =
            self.runs.partition_point(|run| run.start.index <= start.index).checked_sub(1)?;
        let mut entries = self.runs.range(first..).flat_map(|run| &run.entries);
        if self.runs[first].start != start
            && entries.find(|(position, _)| position.index == start.index)?.0 != start
        {
            return None;
        }
        let mut run = LogRun {
            start,
            bytes: Vec::with_capacity(self.bytes.min(bytes_max.saturating_add(RUN_BYTES))),
        };
        for (position, data) in entries.take_while(|(position, _)| position.index <= last) {
            if run.bytes.len() >= bytes_max {
                break;
            }
            run.push(*position, data);
        }
        (!run.bytes.is_empty()).then_some(run)
    }

    /// Drops the runs that have no entry after `index`.
    pub fn trim(&mut self, index: u64) {
        while self.runs.get(1).map_or(self.end, |next| next.start).index <= index
            && self.drop_oldest() > 0
        {}
    }

    /// Records an applied entry.
    #[inline]
    pub(crate) fn push(&mut self, position: LogPosition, data: &Bytes) {
        match self.is_enabled && position.index == self.end.index + 1 {
            true => self.append(position, data),
            false => self.restart_at(position),
        }
    }

    /// Drops all entries, because the replica has skipped to a snapshot.
    #[inline]
    pub(crate) fn restart_at(&mut self, position: LogPosition) {
        if self.bytes > 0 {
            self.trim(u64::MAX);
        }
        self.end = position;
    }

    /// Drops the oldest run, and returns its size in bytes.
    pub(crate) fn drop_oldest(&mut self) -> usize {
        let bytes = self.runs.pop_front().map_or(0, |run| run.bytes);
        self.bytes -= bytes;
        bytes
    }

    fn append(&mut self, position: LogPosition, data: &Bytes) {
        let (bytes, start) =
            (data.len() + ENTRY_OVERHEAD, std::mem::replace(&mut self.end, position));
        let entry = (position, Arena::detach(data));
        match self.runs.back_mut() {
            Some(run) if run.bytes + bytes <= RUN_BYTES => {
                run.entries.push(entry);
                run.bytes += bytes;
            }
            _ => self.runs.push_back(SharedRun { start, entries: vec![entry], bytes }),
        }
        self.bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogPosition {
        LogPosition { index, term: index.min(1), timestamp: Millis(index) }
    }

    #[test]
    fn large_entry_is_shared_and_a_small_one_does_not_pin_its_buffer() {
        let mut tail = LogTail { is_enabled: true, ..LogTail::default() };
        let buffer = Bytes::from(vec![0; 4096]);
        tail.push(at(1), &buffer.slice(..40));
        assert!(buffer.is_unique());
        tail.push(at(2), &buffer);
        assert!(!buffer.is_unique());
    }

    #[test]
    fn read_must_start_at_a_position_of_this_log() {
        let mut tail = LogTail { is_enabled: true, ..LogTail::default() };
        (1..=9).for_each(|index| tail.push(at(index), &vec![0; RUN_BYTES / 3].into()));
        tail.trim(3);
        let read = |start| {
            Some(Vec::from_iter(
                tail.read(start, 6, usize::MAX)?.iter().map(|(position, _)| position),
            ))
        };
        assert_eq!(read(at(3)), Some(vec![at(4), at(5), at(6)]));
        assert_eq!(
            [read(at(1)), read(at(9)), read(LogPosition { timestamp: Millis(99), ..at(3) })],
            [None, None, None]
        );
        tail.trim(9);
        assert_eq!(tail.bytes(), 0);
    }
}
