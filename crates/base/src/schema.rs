//! The schema: the *class* (consistency and durability settings) of each table, and the partitions
//! of each class.
//!
//! The partitions are grouped into *ranges*, each of which covers all slots. A strongly consistent
//! class has one range per *placement*, a group of tables that share partitions. In an eventually
//! consistent class, a placement has one range per replica, and a *virtual* range. Requests use the
//! virtual partition ids, which any replica can serve. For example:
//!
//! | Range | Partition ids | Content |
//! | --- | --- | --- |
//! | 0 | 37, 38 | A strong class, whose partition 0 has split |
//! | 1, 2 | 1-24 | The two replicas of an eventual class with 12 partitions |
//! | 3 | 25-36 | The virtual ids of that class |
//! | 4 | 39 | A placement that was added later |
//!
//! Ranges are only appended. A class that loses its last table stays empty, until another table
//! needs such a class.

mod partitions;

pub use self::partitions::{Extent, FIXED_PARTITIONS, PARTITIONS_MAX, SplitPolicy, Stage};
#[cfg(test)]
mod tests;

use crate::class::{Class, Conflict, EVENTUAL_REPLICAS_MAX, REPLICAS, TableMode};
use crate::eviction::EvictionPolicy;
use crate::ids::{PartitionId, TABLES, TableIndex, TableSet};
use crate::size::Size;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum number of ranges.
const RANGES_MAX: usize = 256;

/// The maximum length of a table's name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// The tables of a cluster, and the partitions that store them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    /// The fixed number of partitions for the tables without a named placement, if the operator has
    /// set one.
    pub partitions: Option<u16>,
    ranges: Vec<IdRange>,
    /// The number of partitions with which each range was created.
    first_counts: Vec<u16>,
    extents: BTreeMap<PartitionId, Extent>,
    /// The lowest id that has never been used.
    next_id: u32,
    /// For each table, the index of its class's first range, and its options.
    tables: Vec<(usize, TableOptions)>,
    /// The eviction policy of the strong tables that have none of their own.
    pub eviction: EvictionPolicy,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum IdRange {
    Stored(Class),
    Virtual {
        /// The range of the first replica.
        class: usize,
        /// The tables that the class can store, by index. Replaying a log depends on their conflict
        /// rules, so these never change.
        conflicts: BTreeMap<u8, Conflict>,
    },
}

/// The settings of a table apart from its class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableOptions {
    /// The table's name in the HTTP API.
    pub name: Option<String>,
    /// The rule for concurrent writes to an eventual table.
    pub conflict: Conflict,
    /// The default read quorum of an eventual table.
    pub read: u8,
    /// The default write quorum of an eventual table.
    pub write: u8,
    /// The table's own eviction policy. A leader that had another policy than the other nodes would
    /// delete keys from all replicas, so this is not a setting of each node.
    pub eviction: Option<EvictionPolicy>,
    /// The memory budget on each node, or 0 bytes for none.
    pub memory: Size,
    /// The name of the table's placement. Tables of one class share partitions if their names are
    /// equal.
    pub placement: Option<String>,
    /// The fixed number of partitions of the named placement, if the operator has set one.
    pub partitions: Option<u16>,
}

impl Default for TableOptions {
    fn default() -> TableOptions {
        let (conflict, memory) = (Conflict::Siblings, Size::Bytes(0));
        TableOptions {
            name: None,
            conflict,
            read: 1,
            write: 1,
            eviction: None,
            memory,
            placement: None,
            partitions: None,
        }
    }
}

/// A virtual partition of eventual tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualPartition {
    /// The id that requests use.
    pub id: PartitionId,
    /// The partitions that store its replicas.
    pub copies: Vec<PartitionId>,
    /// The conflict rule of each table that it can store.
    pub conflicts: [Option<Conflict>; TABLES],
}

/// The reason why a table that has keys cannot take its new settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaConflict {
    /// The table's partitions cannot take the new mode, conflict rule or durability.
    NeedsOtherClass(TableIndex),
    /// Both tables have keys in the same partitions, and would get different settings.
    SharesClass(TableIndex, TableIndex),
}

/// Returns whether two tables belong in the same partitions.
fn can_share(one: &(Class, TableOptions), other: &(Class, TableOptions)) -> bool {
    (one.0, &one.1.placement) == (other.0, &other.1.placement)
}

impl Schema {
    /// Returns a number that changes when any table moves to another storage class.
    pub fn layout(&self) -> u64 {
        let ranges = self.tables.iter().map(|(range, _)| *range as u64);
        ranges.fold(1, |hash: u64, range| (hash ^ range).wrapping_mul(0x100_0000_01b3))
    }

    /// Creates the schema of a new cluster from the definitions of all tables. Tables with equal
    /// classes and placements share their partitions. The virtual ranges come last.
    pub fn new(partitions: Option<u16>, tables: &[(Class, TableOptions)]) -> Schema {
        let mut schema = Schema { partitions, ..Schema::default() };
        for table in tables {
            let mut earlier = schema.tables.iter().zip(tables);
            let shared = earlier.find(|(_, other)| can_share(table, other)).map(|((at, _), _)| *at);
            let index = shared.unwrap_or_else(|| schema.append(table.0));
            schema.tables.push((index, table.1.clone()));
        }
        schema.append_virtual_ranges();
        schema.create_partitions();
        schema
    }

    /// Returns the schema with new definitions of all tables. Table 0 and the `occupied` tables
    /// keep their partitions. Any other table moves to the class that fits it, which may be new.
    ///
    /// # Errors
    /// When a table must keep its partitions, and they cannot take its settings.
    pub fn changed(
        &self,
        tables: &[(Class, TableOptions)],
        occupied: TableSet,
    ) -> Result<Schema, SchemaConflict> {
        let is_fixed = |table: TableIndex| table.index() == 0 || occupied.contains(table);
        let is_same =
            |table: TableIndex| can_share(&self.definition(table), &tables[table.index()]);
        let mut order: Vec<TableIndex> = TableIndex::all().collect();
        order.sort_by_key(|table| (!is_fixed(*table), !is_same(*table)));
        // The first table that has chosen each class. It determines the class's settings.
        let (mut next, mut owners) = (self.clone(), BTreeMap::<usize, TableIndex>::new());
        for table in order {
            let ((class, options), current) = (&tables[table.index()], self.class_of_table(table));
            let fits = |index: usize| {
                let conflicts = self.virtual_range(index).map(|(_, conflicts)| conflicts);
                next.class(index).is_some_and(|old| old.can_become(*class))
                    && conflicts.is_none_or(|all| all.get(&table.into()) == Some(&options.conflict))
            };
            let rival = |index| {
                owners
                    .get(&index)
                    .filter(|one| !can_share(&tables[one.index()], &tables[table.index()]))
            };
            let index = match (is_fixed(table), fits(current), rival(current)) {
                (_, true, None) => current,
                (true, false, _) => return Err(SchemaConflict::NeedsOtherClass(table)),
                (true, true, Some(owner)) => {
                    return Err(SchemaConflict::SharesClass(*owner, table));
                }
                (false, ..) => {
                    let usable =
                        (0..next.ranges.len()).filter(|at| fits(*at) && rival(*at).is_none());
                    let best = usable.min_by_key(|at| !owners.contains_key(at));
                    best.unwrap_or_else(|| next.append(*class))
                }
            };
            owners.entry(index).or_insert(table);
            let replicas = next.ranges[index..].iter_mut().zip(class.replica_classes());
            replicas.for_each(|(range, class)| *range = IdRange::Stored(class));
            next.tables[table.index()] = (index, options.clone());
        }
        next.append_virtual_ranges();
        next.create_partitions();
        Ok(next)
    }

    /// Appends the stored ranges of a class, and returns the index of the first.
    fn append(&mut self, class: Class) -> usize {
        let index = self.ranges.len();
        self.ranges.extend(class.replica_classes().map(IdRange::Stored));
        index
    }

    fn append_virtual_ranges(&mut self) {
        let lacks_range = |(index, class): &(usize, Class)| {
            class.mode == TableMode::Eventual { copy: 0 } && self.virtual_range(*index).is_none()
        };
        for (class, _) in self.classes().filter(lacks_range).collect::<Vec<_>>() {
            let tables = self.tables_of(class).iter();
            let conflicts = tables.map(|one| (one.into(), self.options(one).conflict)).collect();
            self.ranges.push(IdRange::Virtual { class, conflicts });
        }
    }

    /// Returns the index and the conflict rules of an eventual class's virtual range.
    fn virtual_range(&self, of: usize) -> Option<(usize, &BTreeMap<u8, Conflict>)> {
        self.ranges.iter().enumerate().find_map(|(index, range)| match range {
            IdRange::Virtual { class, conflicts } if *class == of => Some((index, conflicts)),
            _ => None,
        })
    }

    /// Returns whether the schema is consistent. Check any schema from another process with this.
    pub fn is_valid(&self) -> bool {
        let is_valid_range = |(index, range): (usize, &IdRange)| match range {
            IdRange::Virtual { class, .. } => {
                self.class(*class).is_some_and(|one| one.mode == TableMode::Eventual { copy: 0 })
                    && self.virtual_range(*class).is_some_and(|(first, _)| first == index)
            }
            IdRange::Stored(class @ Class { mode: TableMode::Eventual { copy }, .. }) => {
                let is_complete = |first: usize| {
                    let mut replicas = (first..).zip(class.replica_classes());
                    replicas.all(|(at, one)| self.class(at) == Some(one))
                        && self.virtual_range(first).is_some()
                };
                *copy < class.replicas
                    && class.replicas <= EVENTUAL_REPLICAS_MAX
                    && index.checked_sub(usize::from(*copy)).is_some_and(is_complete)
            }
            IdRange::Stored(class) => REPLICAS.contains(&class.replicas) && class.check().is_ok(),
        };
        let is_valid_table = |(table, (index, options)): (u8, &(usize, TableOptions))| {
            let Some(class) = self.class(*index) else { return false };
            let rule = self.virtual_range(*index).and_then(|(_, conflicts)| conflicts.get(&table));
            let quorums = [options.read, options.write];
            let is_name = |name: &String| {
                (1..=NAME_BYTES_MAX).contains(&name.len())
                    && name.bytes().all(|byte| byte.is_ascii_graphic())
                    && self.tables.iter().filter(|(_, other)| other.name == options.name).count()
                        == 1
            };
            options.name.as_ref().is_none_or(is_name)
                && options.placement.as_ref().is_none_or(|name| name.len() <= NAME_BYTES_MAX)
                && !matches!(options.memory, Size::Percent(0 | 101..))
                && (!class.is_eventual()
                    || rule == Some(&options.conflict)
                        && quorums.iter().all(|quorum| (1..=class.replicas).contains(quorum)))
        };
        self.has_room()
            && self.tables.len() == TABLES
            && self.ranges.iter().enumerate().all(is_valid_range)
            && (0..).zip(&self.tables).all(is_valid_table)
            && self.has_valid_partitions()
    }

    /// Returns whether the ranges and their partitions are within the limits.
    pub fn has_room(&self) -> bool {
        self.ranges.len() <= RANGES_MAX && self.first_counts.len() == self.ranges.len()
    }

    /// Returns whether every partition of `earlier` can keep its keys under this schema.
    pub fn extends(&self, earlier: &Schema) -> bool {
        let keeps = |pair: (&IdRange, &IdRange)| match pair {
            (IdRange::Stored(old), IdRange::Stored(new)) => old.can_become(*new),
            (old, new) => old == new,
        };
        let stays = |(id, old): (PartitionId, Extent)| {
            self.extent(id).is_none_or(|new| (new.range, new.thread) == (old.range, old.thread))
        };
        earlier.extents().all(stays)
            && self.ranges.len() >= earlier.ranges.len()
            && earlier.ranges.iter().zip(&self.ranges).all(keeps)
    }

    /// Sets the number of replicas of each class that [uses Raft](Class::uses_raft), given its
    /// index.
    pub fn set_replicas(&mut self, replicas_of: impl Fn(usize) -> u8) {
        for (index, range) in self.ranges.iter_mut().enumerate() {
            if let IdRange::Stored(class) = range
                && class.uses_raft()
            {
                class.replicas = replicas_of(index);
            }
        }
    }

    /// Returns the number of ranges, including the virtual ones.
    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the number of ranges up to the last stored one.
    pub fn stored_ranges(&self) -> usize {
        self.classes().last().map_or(0, |(index, _)| index + 1)
    }

    /// Returns the class of a range, or `None` if the range is virtual or does not exist.
    pub fn class(&self, range: usize) -> Option<Class> {
        match self.ranges.get(range)? {
            IdRange::Stored(class) => Some(*class),
            IdRange::Virtual { .. } => None,
        }
    }

    /// Returns the stored ranges with their classes. An eventual class appears once per replica.
    pub fn classes(&self) -> impl Iterator<Item = (usize, Class)> {
        (0..self.ranges.len()).filter_map(|index| Some((index, self.class(index)?)))
    }

    /// Returns the class of a partition, or `None` if the id is virtual or unused.
    pub fn class_of(&self, partition: PartitionId) -> Option<Class> {
        self.class(self.range_of(partition))
    }

    /// Returns the first range of a table's class.
    pub fn class_of_table(&self, table: TableIndex) -> usize {
        self.tables[table.index()].0
    }

    /// Returns the range to which a table's requests are addressed.
    pub fn addressed_range(&self, table: TableIndex) -> usize {
        let class = self.class_of_table(table);
        self.virtual_range(class).map_or(class, |(index, _)| index)
    }

    /// Returns the tables that a range stores.
    pub fn tables_of(&self, range: usize) -> TableSet {
        let first = match self.class(range).map(|class| class.mode) {
            Some(TableMode::Eventual { copy }) => range - usize::from(copy),
            _ => range,
        };
        let tables = TableIndex::all().zip(&self.tables);
        tables.filter(|(_, (class, _))| *class == first).map(|(table, _)| table).collect()
    }

    /// Returns a table's options.
    pub fn options(&self, table: TableIndex) -> &TableOptions {
        &self.tables[table.index()].1
    }

    /// Replaces all eviction policies and memory budgets with the values in `other`.
    pub fn copy_limits(&mut self, other: &Schema) {
        self.eviction = other.eviction;
        for ((_, ours), (_, theirs)) in self.tables.iter_mut().zip(&other.tables) {
            (ours.eviction, ours.memory) = (theirs.eviction, theirs.memory);
        }
    }

    /// Returns a table's class and options.
    pub fn definition(&self, table: TableIndex) -> (Class, TableOptions) {
        let class = self.class(self.class_of_table(table)).unwrap_or(Class::IN_MEMORY);
        (class, self.options(table).clone())
    }

    /// Returns the virtual partitions.
    pub fn virtual_partitions(&self) -> Vec<VirtualPartition> {
        let mut all = Vec::new();
        for (index, range) in self.ranges.iter().enumerate() {
            let IdRange::Virtual { class, conflicts } = range else { continue };
            let conflicts = std::array::from_fn(|table| conflicts.get(&(table as u8)).copied());
            all.extend(self.ids_of(index).zip(self.ids_of(*class)).map(|(id, first)| {
                VirtualPartition { id, copies: self.copies_of(first).collect(), conflicts }
            }));
        }
        all
    }
}
