//! Tables and their consistency and durability guarantees.

use crate::Size;
use quorate_base::class::{Class, Conflict};
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::TableIndex;
use quorate_base::schema::{Schema, TableOptions};

/// The settings of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The table's number, as used in `SELECT`.
    pub index: TableIndex,
    /// The table's optional name.
    pub name: Option<String>,
    /// The table's storage class.
    pub class: Class,
    /// The rule for resolving concurrent writes. Only for eventual tables.
    pub conflict: Conflict,
    /// The number of replicas consulted for a read. Only for eventual tables.
    pub read: u8,
    /// The number of replicas that must store a write, with the class's durability, before it is
    /// acknowledged. Only for eventual tables.
    pub write: u8,
    /// The table's own eviction policy. Without one, it follows the schema's default.
    pub eviction: Option<EvictionPolicy>,
    /// The memory budget for the table's replicas on each node, or 0 bytes for none. A percentage
    /// is relative to the node's `maxmemory`.
    pub memory: Size,
    /// The name of the table's placement, if it does not share the partitions of its storage class.
    pub placement: Option<String>,
    /// The fixed number of partitions of that placement, if any.
    pub partitions: Option<u16>,
}

impl Table {
    /// Returns the settings that a [`Schema`] records.
    pub fn definition(&self) -> (Class, TableOptions) {
        let Table {
            name,
            class,
            conflict,
            read,
            write,
            eviction,
            memory,
            placement,
            partitions,
            ..
        } = self.clone();
        (
            class,
            TableOptions { name, conflict, read, write, eviction, memory, placement, partitions },
        )
    }
}

/// Returns the schema of a new cluster with these tables, which must be in index order.
pub(super) fn schema_of(partitions: Option<u16>, tables: &[Table]) -> Schema {
    Schema::new(partitions, &tables.iter().map(Table::definition).collect::<Vec<_>>())
}
