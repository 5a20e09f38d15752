//! The numbering of partitions and their assignment to nodes.
//!
//! Each storage class has its own partitions, and each partition is one consensus group. Partitions
//! are numbered class by class: with `n` partitions per class, class `c` owns IDs `c * n` to
//! `(c + 1) * n - 1`. The `i`-th partition of every class holds the same slots.
//!
//! Within a class, consecutive partitions share a preferred leader. With 12 partitions on three
//! nodes, node 1 leads the first four. Round-robin assignment would be equally balanced, but keys
//! evenly spaced over the slots could then all land on one node. The followers are the next nodes
//! in ID order, wrapping around.

use super::Config;
use super::table::{Class, Durability, Mode, Table};
use quorate_base::ids::{NodeId, PartitionId, TableIndex};

/// The storage classes in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Classes {
    /// The classes, ordered by the first table that uses each.
    list: Vec<Class>,
    /// For each table, the index of its class in `list`.
    of_table: Vec<usize>,
}

impl Classes {
    /// Collects the classes of `tables`, which must be in index order.
    pub(super) fn of(tables: &[Table]) -> Classes {
        let mut list: Vec<Class> = Vec::new();
        let of_table = tables.iter().map(|table| {
            list.iter().position(|class| *class == table.class).unwrap_or_else(|| {
                list.extend(table.class.replica_classes());
                list.len() - table.class.replica_classes().count()
            })
        });
        let of_table = of_table.collect();
        Classes { list, of_table }
    }

    /// Sets the replica count of each movable class, given its index.
    pub(super) fn set_replicas(&mut self, replicas_of_class: impl Fn(usize) -> u8) {
        for (index, class) in self.list.iter_mut().enumerate() {
            if class.is_movable() {
                class.replicas = replicas_of_class(index);
            }
        }
    }

    /// Returns the number of partition ID ranges: one per class, plus one virtual range per
    /// eventual class. See [`Config::first_virtual_partition`].
    pub(super) fn count(&self) -> usize {
        self.list.len() + self.first_replicas().count()
    }

    fn first_replicas(&self) -> impl Iterator<Item = usize> {
        let is_first = |class: &Class| class.mode == Mode::Eventual { copy: 0 };
        (0..self.list.len()).filter(move |place| is_first(&self.list[*place]))
    }
}

impl Config {
    /// Returns the storage classes in use, ordered by the first table that uses each. An eventual
    /// class appears once per replica.
    pub fn classes(&self) -> &[Class] {
        &self.classes.list
    }

    /// Returns the index of a table's class in [`Config::classes`]. For an eventual table, this is
    /// the class of its first replica.
    pub fn class_of_table(&self, table: TableIndex) -> usize {
        self.classes.of_table[table.index()]
    }

    /// Returns the first virtual partition ID of an eventual table, or `None` for a strong table.
    ///
    /// Client requests for an eventual table are addressed to virtual partitions, which any replica
    /// can serve. Their IDs follow those of all real partitions.
    pub fn first_virtual_partition(&self, table: TableIndex) -> Option<u16> {
        let class = self.class_of_table(table);
        let before = self.classes.first_replicas().position(|first| first == class)? as u16;
        Some(self.groups() + before * self.partitions)
    }

    /// Returns the real partitions that replicate each virtual partition, in virtual ID order. See
    /// [`Config::first_virtual_partition`].
    pub fn virtual_partition_replicas(&self) -> Vec<Vec<PartitionId>> {
        let replicas = self.classes.first_replicas().flat_map(|class| {
            let replicas = class..class + usize::from(self.classes.list[class].replicas);
            (0..self.partitions).map(move |partition| {
                let number = |copy: usize| PartitionId(copy as u16 * self.partitions + partition);
                replicas.clone().map(number).collect()
            })
        });
        replicas.collect()
    }

    /// Returns the number of partitions in each storage class.
    pub fn partitions(&self) -> u16 {
        self.partitions
    }

    /// Returns the total number of real partitions across all classes, excluding virtual ones. Each
    /// is one consensus group.
    pub fn groups(&self) -> u16 {
        // This cannot overflow: parsing limits the number of partitions by the number of classes.
        self.classes.list.len() as u16 * self.partitions
    }

    /// Returns the class of a partition, whose ID must be below [`Config::groups`].
    pub fn class_of(&self, partition: PartitionId) -> Class {
        self.classes.list[usize::from(partition.0 / self.partitions)]
    }

    /// Returns the nodes on which a new cluster places a partition before balancing, with the
    /// preferred leader first. A partition of an eventual table is on exactly one node.
    pub fn replicas_of(&self, partition: PartitionId) -> Vec<NodeId> {
        let (nodes, partitions) = (self.nodes.len(), usize::from(self.partitions));
        let (class, place) = (partition.index() / partitions, partition.index() % partitions);
        if let Mode::Eventual { copy } = self.class_of(partition).mode {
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
    /// It is the first partition of the first class that ranks highest by being strong, then having
    /// a log, then replica count. The cluster map records the choice, because replica counts can
    /// change.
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
                class.mode == Mode::Strong,
            )
        };
        (0..self.groups())
            .rev()
            .map(PartitionId)
            .max_by_key(durability_rank)
            .unwrap_or(PartitionId(0))
    }

    /// Returns the partitions that hold the other replicas of the same keys, for a partition of an
    /// eventual table. Empty for a strong partition.
    pub fn peer_partitions(&self, partition: PartitionId) -> Vec<PartitionId> {
        let class = self.class_of(partition);
        let Mode::Eventual { copy } = class.mode else { return Vec::new() };
        let first = partition.0 - u16::from(copy) * self.partitions;
        let replicas = (0..class.replicas).filter(|other| *other != copy);
        replicas.map(|other| PartitionId(first + u16::from(other) * self.partitions)).collect()
    }

    /// Returns a partition's preferred leader, the first node of [`Config::replicas_of`].
    #[cfg(test)]
    pub(crate) fn leader_of(&self, partition: PartitionId) -> NodeId {
        self.replicas_of(partition)[0]
    }
}

#[cfg(test)]
mod tests;
