//! A simulated disk that stores whole records, for testing sans-IO logic without the real WAL.
//!
//! The WAL guarantees that a crash loses only a suffix of the unsynced records. Its own tests check
//! that guarantee on the files of `quorate_wal::faulty`, which also tears writes.

/// A log of records, of which a prefix is durable.
#[derive(Debug)]
pub struct RecordDisk<Record> {
    /// All records, in the order of their writes.
    pub records: Vec<Record>,
    /// The number of leading records that survive any crash.
    pub synced: usize,
}

impl<Record> Default for RecordDisk<Record> {
    fn default() -> Self {
        RecordDisk { records: Vec::new(), synced: 0 }
    }
}

impl<Record> RecordDisk<Record> {
    /// Returns the number of records that a crash may lose.
    pub fn unsynced(&self) -> usize {
        self.records.len() - self.synced
    }

    /// Makes the first `end` records durable, and returns the newly durable records.
    pub fn sync_to(&mut self, end: usize) -> &[Record] {
        let start = self.synced;
        self.synced = end.max(start);
        &self.records[start..self.synced]
    }

    /// Simulates a crash that at most `survivors` of the unsynced records survive.
    pub fn crash(&mut self, survivors: usize) {
        self.records.truncate(self.synced.saturating_add(survivors));
        self.synced = self.records.len();
    }
}
