//! The interface through which a Lua script reads keys, either from one worker thread's partitions
//! or from the keys that a transaction has locked.
//!
//! A script's run can be abandoned at any point. It therefore writes to copies, unless the source
//! can undo its writes.

use crate::refusal::Refusal;
use crate::{Batch, Op, OpHead};
use quorate_base::ids::{Millis, PartitionId, TABLES, TableIndex};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{KeyRef, Tables};
use quorate_store::value::ValueType;
use std::collections::BTreeMap;

/// The difference between a key's uncommitted state and its state in the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// Whether the key exists in the partition.
    pub was_there: bool,
    /// The type of the key's current value, or `None` if the key is now absent.
    pub holds: Option<ValueType>,
    /// Whether a command may have written the key. Otherwise it has only been read.
    pub is_written: bool,
}

/// The difference between a table's uncommitted state and its state in the partitions.
#[derive(Debug, Default)]
pub struct TableChanges {
    /// Whether the transaction has flushed the table. If so, the partitions' keys no longer count,
    /// and `keys` lists all of the table's keys.
    pub is_emptied: bool,
    /// The keys that may have changed.
    pub keys: BTreeMap<Vec<u8>, KeyChange>,
    /// The definitions of the table's search indexes, if the transaction has changed them. A flush removes them all.
    pub definitions: Option<Vec<u8>>,
}

/// A set of keys that no other request can change while a script runs.
pub trait KeySource {
    /// Opens a key and returns the timestamp at which commands on it run. Returns `None` if the
    /// source does not cover the key, which ends the run.
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis>;

    /// Returns a partition's own tables, if the source undoes the changes of an abandoned run.
    /// Commands on opened keys then run on these tables instead of on copies.
    fn tables(&mut self, _: PartitionId) -> Option<&mut Tables> {
        None
    }

    /// Returns a copy of an opened key's value. The copy of a large collection shares its blocks
    /// with the original.
    fn snapshot(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<HeldValue>;

    /// Returns whether the partition of an opened key has a hold, so that nothing expires.
    fn is_held(&self, partition: PartitionId) -> bool;

    /// Runs a read-only operation on one opened key in place. Returns `false` if the caller must
    /// run it on a copy instead.
    fn read(&mut self, _: &Op<'_>, _: KeyRef<'_>, _reply: &mut Vec<u8>) -> bool {
        false
    }

    /// Returns the reason why a table accepts no more data, as far as this is known before the
    /// commit.
    fn memory_refusal(&self, _: TableIndex) -> Option<Refusal> {
        None
    }

    /// Returns whether the run is speculative: it continues past missing keys only to discover the
    /// other keys that it needs.
    fn is_speculative(&self) -> bool {
        false
    }

    /// Returns a partition's timestamp if the source covers the whole partition.
    fn open_whole(&mut self, _: PartitionId) -> Option<Millis> {
        None
    }

    /// Returns a fully covered partition's reply to an operation that reads a whole table, if the
    /// reply is available.
    fn read_table(&mut self, _: &Op<'_>) -> Option<&[u8]> {
        None
    }

    /// Returns the number of keys that a `SCAN` page should visit at least, whatever its `COUNT`.
    fn scan_count_min(&self) -> i64 {
        0
    }

    /// Announces the keys of a `SCAN` page, which the run is likely to open in this order.
    fn expect(&mut self, _: &mut dyn Iterator<Item = (PartitionId, KeyRef<'_>)>) {}

    /// Returns the changes made to a table by earlier commands of the same transaction, for all keys
    /// or only for those in `among`. [`KeySource::read_table`] does not reflect them.
    fn changes(&self, _: TableIndex, _among: Option<&[KeyRef<'_>]>) -> TableChanges {
        TableChanges::default()
    }
}

/// The combined effect of uncommitted `SWAPDB`s: for each table, the one that has its keys in the
/// partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Swaps([TableIndex; TABLES]);

impl Default for Swaps {
    fn default() -> Swaps {
        let mut tables = TableIndex::all();
        Swaps(std::array::from_fn(|_| tables.next().unwrap_or_default()))
    }
}

impl Swaps {
    /// Returns whether every table has its own keys.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.iter().enumerate().all(|(at, table)| table.index() == at)
    }

    /// Adds a swap of two tables.
    pub fn swap(&mut self, one: TableIndex, other: TableIndex) {
        self.0.swap(one.index(), other.index());
    }

    /// Adds swaps that were made after these.
    pub fn extend(&mut self, later: &Swaps) {
        self.0 = later.0.map(|table| self.table(table));
    }

    /// Returns the table that had the keys of `table` before the swaps.
    pub fn table(&self, table: TableIndex) -> TableIndex {
        self.0.get(table.index()).copied().unwrap_or(table)
    }

    /// Returns a key as it was named before the swaps.
    pub fn key<'a>(&self, key: KeyRef<'a>) -> KeyRef<'a> {
        KeyRef { table: self.table(key.table), ..key }
    }
}

/// A source as a program sees it after some `SWAPDB`s. All commands on it run on copies.
pub struct SwappedSource<'a>(pub &'a mut dyn KeySource, pub Swaps);

impl KeySource for SwappedSource<'_> {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        self.0.open(partition, self.1.key(key))
    }

    fn snapshot(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        self.0.snapshot(partition, self.1.key(key))
    }

    fn is_held(&self, partition: PartitionId) -> bool {
        self.0.is_held(partition)
    }

    fn memory_refusal(&self, table: TableIndex) -> Option<Refusal> {
        self.0.memory_refusal(table)
    }

    fn is_speculative(&self) -> bool {
        self.0.is_speculative()
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        self.0.open_whole(partition)
    }

    fn read_table(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        let mut read = Batch::new();
        read.push(OpHead { table: self.1.table(op.head.table), ..op.head }, op.args.iter());
        self.0.read_table(&read.op(0))
    }

    fn scan_count_min(&self) -> i64 {
        self.0.scan_count_min()
    }

    fn expect(&mut self, keys: &mut dyn Iterator<Item = (PartitionId, KeyRef<'_>)>) {
        self.0.expect(&mut keys.map(|(partition, key)| (partition, self.1.key(key))));
    }

    fn changes(&self, table: TableIndex, among: Option<&[KeyRef<'_>]>) -> TableChanges {
        let among = among.map(|keys| Vec::from_iter(keys.iter().map(|key| self.1.key(*key))));
        self.0.changes(self.1.table(table), among.as_deref())
    }
}
