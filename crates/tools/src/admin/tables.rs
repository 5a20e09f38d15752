//! Checks that a cluster's tables (numbered databases) can store the contents of a backup.
//!
//! Plain strings of up to `VALUES_BYTES_MAX` bytes can be restored into any table. Siblings
//! (concurrent versions of a value) and CRDT state each need their own kind of eventually
//! consistent table. All other values need a strongly consistent table.

use super::Cluster;
use quorate_base::ids::{TABLES, TableIndex};
use quorate_commands::eventual::VALUES_BYTES_MAX;
use quorate_console::status_page::{ClassMode, ClassStatus};
use quorate_store::pages::PagedItem;
use quorate_store::value::{Encoding, Value};

/// The kind of a table, which determines how it stores a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TableKind {
    Strong,
    /// An eventual table that keeps concurrent values as siblings.
    Eventual,
    /// An eventual table that merges concurrent writes as CRDTs.
    Merging,
}

impl TableKind {
    /// Returns the kind in the terms of `cluster.yaml`.
    fn name(self) -> &'static str {
        match self {
            TableKind::Strong => "strong",
            TableKind::Eventual => "eventual",
            TableKind::Merging => "eventual with conflict: merge",
        }
    }

    /// Returns the table kind that `item` requires, or `None` if any kind can store it.
    fn needed_by(item: &PagedItem<'_>) -> Option<TableKind> {
        match item.value {
            Value::Encoded(Encoding::Siblings, _) => Some(TableKind::Eventual),
            Value::Encoded(Encoding::Pieces, _) => Some(TableKind::Merging),
            Value::Encoded(encoding, content)
                if encoding.is_string() && content.len() <= VALUES_BYTES_MAX =>
            {
                None
            }
            _ => Some(TableKind::Strong),
        }
    }
}

/// The kind that a backup requires of each table, if any, with an example key for the error
/// message.
#[derive(Debug, Default)]
pub(super) struct TablesNeeded([Option<(TableKind, Vec<u8>)>; TABLES]);

impl TablesNeeded {
    /// Records the table kind that `item` requires, unless an earlier item has already set a
    /// requirement for its table.
    pub(super) fn note(&mut self, item: &PagedItem<'_>) {
        let Some(needed) = self.0.get_mut(item.table.index()) else { return };
        if needed.is_none() {
            *needed = TableKind::needed_by(item).map(|kind| (kind, item.key.to_vec()));
        }
    }

    /// Checks that the cluster's tables have the required kinds.
    ///
    /// # Errors
    /// Names the first incompatible table and the remedy.
    pub(super) fn check(&self, tables: &ClusterTables) -> Result<(), String> {
        for table in TableIndex::all() {
            let (Some((was, key)), Some(is)) = (&self.0[table.index()], tables.kind(table)) else {
                continue;
            };
            if *was != is {
                let (key, was, is) = (super::show_key(key), was.name(), is.name());
                return Err(format!(
                    "table {table} was {was} in the backup (key {key:?}), and is {is} in the \
                     cluster: nothing was changed; restore into a cluster where the table is \
                     {was} (if only this key differs, delete it and back up again)"
                ));
            }
        }
        Ok(())
    }
}

/// The kind of each table in a cluster, or `None` if no node has reported it.
#[derive(Debug)]
pub(super) struct ClusterTables {
    kinds: [Option<TableKind>; TABLES],
    /// The first table of each table's storage class.
    classes: [Option<u64>; TABLES],
}

impl ClusterTables {
    /// Reads the table kinds from the status of the cluster's nodes.
    pub(super) fn of(cluster: &Cluster) -> ClusterTables {
        let (mut kinds, mut classes) = ([None; TABLES], [None; TABLES]);
        for class in cluster.statuses().flat_map(|status| &status.tables) {
            for &table in &class.tables {
                let kind = match class.mode {
                    ClassMode::Strong => TableKind::Strong,
                    ClassMode::Eventual if class.crdt_tables.contains(&table) => TableKind::Merging,
                    ClassMode::Eventual => TableKind::Eventual,
                };
                if let Some(slot) = kinds.get_mut(usize::from(table)) {
                    *slot = Some(kind);
                    classes[usize::from(table)] = Some(class.tables[0].into());
                }
            }
        }
        ClusterTables { kinds, classes }
    }

    fn kind(&self, table: TableIndex) -> Option<TableKind> {
        *self.kinds.get(table.index())?
    }

    /// Returns the first table of the storage class of `table`, if that is known to be strong.
    pub(super) fn strong_class(&self, table: TableIndex) -> Option<u64> {
        self.classes[table.index()].filter(|_| self.kind(table) == Some(TableKind::Strong))
    }

    /// Returns whether `table` is known to be eventual. Such a table accepts strings, but not in
    /// their internal encoding.
    pub(super) fn is_eventual(&self, table: TableIndex) -> bool {
        self.kind(table).is_some_and(|kind| kind != TableKind::Strong)
    }
}

/// Returns the storage classes of strong tables, as `/status` describes them.
pub(crate) fn strong_classes(cluster: &Cluster) -> impl Iterator<Item = &ClassStatus> {
    let classes = cluster.statuses().take(1).flat_map(|status| &status.tables);
    classes.filter(|class| class.mode == ClassMode::Strong)
}

/// Returns one table of each strong storage class. A hold covers a whole class.
pub(in crate::admin) fn first_tables(cluster: &Cluster) -> impl Iterator<Item = u64> {
    strong_classes(cluster).filter_map(|class| class.tables.first().copied().map(u64::from))
}
