//! Whether a cluster's tables can take what those of a backup held.
//!
//! Strings go into any table. What an eventual table kept of a key (all its values, or the pieces that merge)
//! and what only strong tables have go into tables of their kind alone.

use super::Cluster;
use quorate_base::ids::{TABLES, TableIndex};
use quorate_commands::eventual::VALUES_BYTES_MAX;
use quorate_store::pages::PagedItem;
use quorate_store::value::{Encoding, Value};
use serde_json::Value as Json;

/// Kinds of tables, told apart by what they keep of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TableKind {
    Strong,
    /// Several values.
    Eventual,
    /// Pieces of one value.
    Merging,
}

impl TableKind {
    /// As `cluster.yaml` has it.
    fn name(self) -> &'static str {
        match self {
            TableKind::Strong => "strong",
            TableKind::Eventual => "eventual",
            TableKind::Merging => "eventual with conflict: merge",
        }
    }

    /// The only kind that can take this item, if not all can.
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

/// What the tables of a backup have to be, where it matters, with a key of each that says so.
#[derive(Debug, Default)]
pub(super) struct TablesNeeded([Option<(TableKind, Vec<u8>)>; TABLES]);

impl TablesNeeded {
    /// Takes an item of the backup into account.
    pub(super) fn note(&mut self, item: &PagedItem<'_>) {
        let Some(needed) = self.0.get_mut(item.table.index()) else { return };
        if needed.is_none() {
            *needed = TableKind::needed_by(item).map(|kind| (kind, item.key.to_vec()));
        }
    }

    /// Whether the cluster's tables are so.
    ///
    /// # Errors
    /// When one is not: which, and what to do.
    pub(super) fn check(&self, tables: &ClusterTables) -> Result<(), String> {
        for table in TableIndex::all() {
            let (Some((was, key)), Some(is)) = (&self.0[table.index()], tables.kind(table)) else {
                continue;
            };
            if *was != is {
                let (key, was, is) = (super::show_key(key), was.name(), is.name());
                return Err(format!(
                    "table {table} was {was} in the backup (key {key:?}), and is {is} in the cluster: nothing was \
                     changed; restore into a cluster in whose cluster.yaml the table is {was}. If the \
                     table was {is} and only this key differs, delete the key and back up again"
                ));
            }
        }
        Ok(())
    }
}

/// What a cluster's tables are, as far as its nodes tell.
#[derive(Debug)]
pub(super) struct ClusterTables([Option<TableKind>; TABLES]);

impl ClusterTables {
    /// Those of this cluster.
    pub(super) fn of(cluster: &Cluster) -> ClusterTables {
        let mut kinds = [None; TABLES];
        let statuses = cluster.nodes.iter().filter_map(|node| node.status.as_ref());
        for class in statuses.flat_map(|status| status["tables"].as_array()).flatten() {
            let numbers = |name: &str| -> Vec<u64> {
                class[name].as_array().into_iter().flatten().filter_map(Json::as_u64).collect()
            };
            let merging = numbers("merging");
            for table in numbers("tables") {
                let kind = match class["mode"].as_str() {
                    Some("strong") => Some(TableKind::Strong),
                    Some("eventual") if merging.contains(&table) => Some(TableKind::Merging),
                    Some("eventual") => Some(TableKind::Eventual),
                    _ => None,
                };
                if let Some(slot) = kinds.get_mut(table as usize) {
                    *slot = kind;
                }
            }
        }
        ClusterTables(kinds)
    }

    fn kind(&self, table: TableIndex) -> Option<TableKind> {
        *self.0.get(table.index())?
    }

    /// Whether the table is known to be eventual: it takes strings, and not how they were encoded.
    pub(super) fn is_eventual(&self, table: TableIndex) -> bool {
        self.kind(table).is_some_and(|kind| kind != TableKind::Strong)
    }
}
