//! The assignment of partitions to the nodes of a new cluster.
//!
//! Tables (Redis databases) of one *class* have the same consistency mode, replica count and
//! durability. They share partitions unless their `placement` settings differ.
//!
//! Within a class, consecutive partitions are assigned the same leader. With 12 partitions on three
//! nodes, node 1 leads the first four. Round-robin assignment would be equally balanced, but keys
//! evenly spaced over the slots could then all land on one node. The followers are the next nodes
//! in ID order, wrapping around. Balancing may then adjust this assignment.

use super::{Class, Config, Durability, Table, TableMode};
use quorate_base::ids::{NodeId, PartitionId, TableIndex};
use quorate_base::schema::{Schema, Stage};

impl Config {
    /// Returns the tables and their partitions.
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the storage classes that hold a table or the catalog, in the order of their
    /// partitions. An eventual class appears once per replica.
    pub fn classes(&self) -> Vec<Class> {
        self.used_ranges().filter_map(|range| self.schema.class(range)).collect()
    }

    /// Returns the serving partitions of [`Config::classes`], followed by the catalog's partition
    /// if that has no slots.
    pub fn used_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let catalog = self.catalog.filter(|id| self.schema.is_in(*id, Stage::Sealed));
        self.used_ranges().flat_map(|range| self.schema.ids_of(range)).chain(catalog)
    }

    fn used_ranges(&self) -> impl Iterator<Item = usize> {
        let catalog = self.catalog.map(|catalog| self.schema.range_of(catalog));
        let ranges = self.schema.classes().map(|(range, _)| range);
        ranges.filter(move |range| {
            Some(*range) == catalog || !self.schema.tables_of(*range).is_empty()
        })
    }

    /// Returns the first range of a table's class in the [`Schema`].
    pub fn class_of_table(&self, table: TableIndex) -> usize {
        self.schema.class_of_table(table)
    }

    /// Returns the current number of partitions of table 0.
    pub fn partitions(&self) -> u16 {
        self.schema.ids_of(self.class_of_table(TableIndex::default())).len() as u16
    }

    /// Returns the settings that determine a new cluster's partitions, such as
    /// `auto, table 2 in queues: 1`.
    pub(super) fn partition_settings(&self) -> String {
        let count = |count: Option<u16>| count.map_or("auto".to_owned(), |count| count.to_string());
        let own = |table: &Table| {
            Some(format!(
                ", table {} in {}: {}",
                table.index,
                table.placement.as_ref()?,
                count(table.partitions)
            ))
        };
        count(self.schema.partitions) + &self.tables.iter().filter_map(own).collect::<String>()
    }

    /// Returns the class of a stored partition.
    pub fn class_of(&self, partition: PartitionId) -> Class {
        self.schema.class_of(partition).unwrap_or(Class::IN_MEMORY)
    }

    /// Returns the nodes on which a new cluster places a partition before balancing, with the
    /// preferred leader first. A partition of an eventual table is on exactly one node.
    pub fn replicas_of(&self, partition: PartitionId) -> Vec<NodeId> {
        let (nodes, class) = (self.nodes.len(), self.schema.range_of(partition));
        let (place, partitions) = self.schema.first_position(partition);
        if let TableMode::Eventual { copy } = self.class_of(partition).mode {
            // Each range of partitions starts at a different node, so all nodes hold data even if
            // there are fewer replicas than nodes.
            return vec![self.nodes[(place * nodes / partitions + usize::from(copy)) % nodes].id];
        }
        // If the partitions do not divide evenly, the first few ranges of a class get one extra
        // partition, and the next class starts at the following node.
        let (run, longer) = (partitions / nodes, partitions % nodes);
        let start = class * longer;
        let leader = match place.checked_sub(longer * (run + 1)) {
            None => start + place / (run + 1),
            Some(rest) => start + longer + rest / run,
        };
        let replicas = usize::from(self.class_of(partition).replicas);
        (leader..leader + replicas).map(|node| self.nodes[node % nodes].id).collect()
    }

    /// Returns the partition that stores scripts, functions and users.
    ///
    /// It is the first partition of the first class that ranks highest by not being eventual, then
    /// having a log, then replica count, then being strong. The cluster map records the choice,
    /// because replica counts can change.
    pub fn catalog(&self) -> PartitionId {
        if let Some(catalog) = self.catalog {
            return catalog;
        }
        let durability_rank = |id: &PartitionId| {
            let class = self.class_of(*id);
            (
                !class.is_eventual(),
                class.durability != Durability::None,
                class.replicas,
                class.mode == TableMode::Strong,
            )
        };
        self.schema
            .stored_ids()
            .min_by_key(|id| std::cmp::Reverse(durability_rank(id)))
            .unwrap_or(PartitionId(0))
    }

    /// Returns the partitions that hold the other replicas of the same keys, for a partition of an
    /// eventual table. Empty for a strong partition.
    pub fn peer_partitions(&self, partition: PartitionId) -> Vec<PartitionId> {
        self.schema.copies_of(partition).filter(|copy| *copy != partition).collect()
    }

    /// Returns a partition's preferred leader, the first node of [`Config::replicas_of`].
    #[cfg(test)]
    pub(crate) fn leader_of(&self, partition: PartitionId) -> NodeId {
        self.replicas_of(partition)[0]
    }
}

#[cfg(test)]
mod tests;
