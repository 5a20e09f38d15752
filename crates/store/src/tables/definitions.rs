//! The definitions of the tables' search indexes, which this crate only stores.
//!
//! They are one item of the partition's hidden catalog table, so the log, snapshots and undo cover them. Every
//! partition of a table has the same definitions, and a split or merge passes them on.

use super::{Expires, Tables};
use crate::varint::{put_bytes, take_bytes};
use quorate_base::ids::{TableIndex, TableSet};

/// The catalog key. Its value has the number and the definitions of each table that has any.
pub(super) const DEFINITIONS_KEY: &[u8] = b"indexes";

/// Iterates over the encoded definitions of several tables.
pub(crate) fn each_table(mut bytes: &[u8]) -> impl Iterator<Item = (TableIndex, &[u8])> {
    std::iter::from_fn(move || {
        Some((TableIndex::new(*bytes.split_off_first()?)?, take_bytes(&mut bytes)?))
    })
}

impl Tables {
    /// Returns the definitions of a table's indexes, which are empty if it has none.
    pub fn index_definitions(&self, table: TableIndex) -> &[u8] {
        each_table(self.all_definitions())
            .find(|(own, _)| *own == table)
            .map_or(&[], |(_, bytes)| bytes)
    }

    /// Returns the tables that have definitions, or still have the hook of earlier ones. A sealed partition has none,
    /// because its keys belong to other partitions.
    pub fn indexed_tables(&self) -> TableSet {
        let defined = each_table(self.all_definitions()).map(|(table, _)| table);
        let hooked = TableIndex::all().filter(|table| self.keyspace.hook(*table).is_some());
        defined.chain(hooked).filter(|_| self.restrictions.seal().is_none()).collect()
    }

    /// Replaces the definitions of a table's indexes.
    pub fn set_index_definitions(&mut self, table: TableIndex, definitions: &[u8]) {
        if self.index_definitions(table) == definitions {
            return;
        }
        let all = self.encode_definitions(|own| {
            if own == table { definitions } else { self.index_definitions(own) }
        });
        let hash = self.hasher().hash(DEFINITIONS_KEY);
        if all.is_empty() {
            self.remove(TableIndex::CATALOG, hash, DEFINITIONS_KEY);
        } else {
            self.put(TableIndex::CATALOG, hash, DEFINITIONS_KEY, &all, Expires::Never);
        }
    }

    /// Encodes the definitions that `of` returns for each table.
    pub(super) fn encode_definitions<'d>(&self, of: impl Fn(TableIndex) -> &'d [u8]) -> Vec<u8> {
        let mut all = Vec::new();
        for table in TableIndex::all().filter(|table| !of(*table).is_empty()) {
            all.push(table.into());
            put_bytes(&mut all, of(table));
        }
        all
    }

    fn all_definitions(&self) -> &[u8] {
        self.keyspace.content(self.key(TableIndex::CATALOG, DEFINITIONS_KEY))
    }
}
