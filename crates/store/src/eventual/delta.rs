//! A buffer of written records that must be sent to the other replicas. The records are stored
//! contiguously, so a write needs no allocation of its own.

use crate::key::KeyRef;
use quorate_base::ids::TableIndex;

/// The maximum size in bytes of a buffered record. For a larger record only the key is buffered,
/// and the record is looked up at send time.
const RECORD_BYTES_MAX: usize = 4 << 10;

/// The total size in bytes of keys and records above which only keys are buffered.
const BYTES_MAX: usize = 1 << 20;

/// A replication delta: the written keys, each with its record at the time of the write.
#[derive(Clone, Debug, Default)]
pub struct ReplicationDelta {
    entries: Vec<DeltaEntry>,
    bytes: Vec<u8>,
    /// The written keys whose records were not buffered because of the size limits. Their records
    /// are looked up at send time.
    pub names: Vec<(TableIndex, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug)]
struct DeltaEntry {
    table: TableIndex,
    hash: u64,
    key_end: usize,
    end: usize,
}

impl ReplicationDelta {
    /// Adds a write. Only the key is stored if the record is too large or the buffer is full.
    pub fn write(&mut self, key: KeyRef<'_>, record: &[u8]) {
        match record.len() > RECORD_BYTES_MAX || self.bytes.len() > BYTES_MAX {
            true => self.names.push((key.table, key.name.to_vec())),
            false => self.push(key, record),
        }
    }

    /// Adds a key and its record, even if this exceeds `RECORD_BYTES_MAX` or `BYTES_MAX`.
    pub fn push(&mut self, key: KeyRef<'_>, record: &[u8]) {
        self.bytes.extend_from_slice(key.name);
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(record);
        let KeyRef { table, hash, .. } = key;
        self.entries.push(DeltaEntry { table, hash, key_end, end: self.bytes.len() });
    }

    /// Iterates over the keys and records in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (KeyRef<'_>, &[u8])> {
        let mut start = 0;
        self.entries.iter().map(move |entry| {
            let (name, record) =
                (&self.bytes[start..entry.key_end], &self.bytes[entry.key_end..entry.end]);
            start = entry.end;
            (KeyRef { table: entry.table, hash: entry.hash, name }, record)
        })
    }

    /// Returns the number of buffered records.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether no write has been added.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.names.is_empty()
    }

    /// Returns the total size in bytes of the buffered records and their keys.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }
}
