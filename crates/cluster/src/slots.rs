//! The routes from each table's [slots](quorate_base::slots) to partitions.

use arc_swap::ArcSwap;
use quorate_base::ids::{PartitionId, STORED_TABLES, Slot, TableIndex, TableSet};
use quorate_base::schema::{Schema, Stage};
use quorate_base::slots::{SLOTS, SlotRange, SlotRanges, slot_of};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32};

/// The map from each table's slots to partitions.
///
/// Clones share their state, so one [`SlotMap::assign`] updates all actors of a worker thread. Each
/// thread has its own [copy](SlotMap::detach), which only that thread assigns. The routes therefore
/// change between two messages, and never while an actor handles one.
///
/// A table is [closed](PartitionId::is_closed) before it moves to another storage class, so no
/// request sees both its old and its new partitions. A table can close between two messages, so
/// code that routes a key a second time must check for the closed id again.
#[derive(Clone, Debug)]
pub struct SlotMap(Arc<SharedRoutes>);

/// The fields are atomic only so that a core can be built on one thread and run on another.
#[derive(Debug, Default)]
struct SharedRoutes {
    routes: ArcSwap<Routes>,
    /// For each table, its first id and the number of its partitions, if these divide the slots
    /// evenly and have consecutive ids. Routing then takes a multiplication. Otherwise the number
    /// is 0.
    even: [(AtomicU32, AtomicU32); STORED_TABLES],
    eventual_replicas: [AtomicU8; STORED_TABLES],
}

#[derive(Debug, Default)]
struct Routes {
    version: u32,
    /// The catalog's element, which places checkpoints, equals the element of table 0.
    tables: Vec<TableRoute>,
    serving: BTreeSet<PartitionId>,
    /// The partitions of all stages that have replicas.
    stored: BTreeSet<PartitionId>,
}

#[derive(Clone, Debug)]
struct TableRoute {
    /// The partitions that requests name. They are virtual for an eventual table.
    addressed: Partitions,
    /// The partitions that store the table: one element, or one for each replica of an eventual
    /// table.
    stored: Vec<Partitions>,
    eventual_replicas: u8,
}

impl SlotMap {
    /// Creates a map of strong tables, in which each storage class has its own set of partitions.
    /// `class_of` returns a table's class.
    pub fn new(slot_ranges: SlotRanges, class_of: impl Fn(TableIndex) -> usize) -> SlotMap {
        let route = |table| {
            let first = class_of(table) as u32 * u32::from(slot_ranges.partitions());
            let addressed =
                Partitions((first..).map(PartitionId).zip(slot_ranges.iter()).collect());
            TableRoute { stored: vec![addressed.clone()], addressed, eventual_replicas: 0 }
        };
        let tables: Vec<TableRoute> = placed_like().map(route).collect();
        let serving: BTreeSet<_> = tables.iter().flat_map(|table| table.addressed.iter()).collect();
        let map = SlotMap(Arc::default());
        map.store(Arc::new(Routes {
            tables,
            stored: serving.clone(),
            serving,
            version: crate::version::NEWEST,
        }));
        map
    }

    /// Returns a map with the same routes, which changes independently of this one.
    pub fn detach(&self) -> SlotMap {
        let SharedRoutes { routes, even, eventual_replicas } = &*self.0;
        SlotMap(Arc::new(SharedRoutes {
            routes: routes.load_full().into(),
            even: even
                .each_ref()
                .map(|(first, count)| (first.load(Relaxed).into(), count.load(Relaxed).into())),
            eventual_replicas: eventual_replicas.each_ref().map(|count| count.load(Relaxed).into()),
        }))
    }

    /// Routes all tables as `schema` defines them, except the `closed` ones. `version` is the cluster's active one.
    pub fn assign(&self, schema: &Schema, closed: TableSet, version: u32) {
        let mut ranges = BTreeMap::new();
        let mut partitions =
            |range| ranges.entry(range).or_insert_with(|| Partitions::of(schema, range)).clone();
        let route = |table| {
            let (class, first) = (schema.definition(table).0, schema.class_of_table(table));
            TableRoute {
                addressed: match closed.contains(table) {
                    true => Partitions([(PartitionId::CLOSED, SlotRange::ALL)].into()),
                    false => partitions(schema.addressed_range(table)),
                },
                stored: (first..first + class.replica_classes().count())
                    .map(&mut partitions)
                    .collect(),
                eventual_replicas: if class.is_eventual() { class.replicas } else { 0 },
            }
        };
        let serving =
            schema.extents().filter(|(_, one)| one.stage == Stage::Serving).map(|(id, _)| id);
        self.store(Arc::new(Routes {
            tables: placed_like().map(route).collect(),
            serving: serving.collect(),
            stored: schema.stored_ids().collect(),
            version,
        }));
    }

    /// Returns the cluster's active [version](crate::version), which decides the operations that may be sent.
    pub fn version(&self) -> u32 {
        self.0.routes.load().version
    }

    fn store(&self, routes: Arc<Routes>) {
        for (index, TableRoute { addressed, eventual_replicas, .. }) in
            routes.tables.iter().enumerate()
        {
            let (first, count) = (addressed.first().0, addressed.count());
            let even = (first..=u32::MAX).map(PartitionId).zip(SlotRanges::new(count).iter());
            self.0.even[index].0.store(first, Relaxed);
            self.0.even[index]
                .1
                .store(if even.eq(addressed.slots()) { count.into() } else { 0 }, Relaxed);
            self.0.eventual_replicas[index].store(*eventual_replicas, Relaxed);
        }
        self.0.routes.store(routes);
    }

    /// Returns whether the table is eventual, which means that every replica accepts writes.
    #[inline]
    pub fn is_eventual(&self, table: TableIndex) -> bool {
        self.eventual_replicas(table) > 0
    }

    /// Returns the number of replicas of an eventual table, or 0 for a strong table.
    #[inline]
    pub fn eventual_replicas(&self, table: TableIndex) -> u8 {
        self.0.eventual_replicas[table.index()].load(Relaxed)
    }

    /// Returns the partition that holds a table's slot.
    #[inline]
    pub fn partition_of(&self, table: TableIndex, slot: Slot) -> PartitionId {
        let (first, count) = &self.0.even[table.index()];
        match count.load(Relaxed) {
            0 => self.search(table, slot),
            count => {
                PartitionId(first.load(Relaxed) + u32::from(slot.0) * count / u32::from(SLOTS))
            }
        }
    }

    #[cold]
    fn search(&self, table: TableIndex, slot: Slot) -> PartitionId {
        self.0.routes.load().tables[table.index()].addressed.find(slot.0).0
    }

    /// Returns the partition that holds a table's key.
    #[inline]
    pub fn partition_of_key(&self, table: TableIndex, key: &[u8]) -> PartitionId {
        let is_whole = self.0.even[table.index()].1.load(Relaxed) == 1;
        self.partition_of(table, if is_whole { Slot(0) } else { slot_of(key) })
    }

    /// Returns the partitions to which a table's requests are addressed.
    pub fn partitions_of(&self, table: TableIndex) -> Partitions {
        self.0.routes.load().tables[table.index()].addressed.clone()
    }

    /// Returns the partitions that store a table, or its first replica if it is eventual.
    pub fn stored(&self, table: TableIndex) -> Partitions {
        self.0.routes.load().tables[table.index()].stored[0].clone()
    }

    /// Returns whether a partition exists and is not virtual.
    pub fn is_stored(&self, partition: PartitionId) -> bool {
        self.0.routes.load().stored.contains(&partition)
    }

    /// Returns whether a split or merge has replaced a partition that this map has returned
    /// earlier.
    pub fn is_replaced(&self, partition: PartitionId) -> bool {
        !partition.is_closed() && !self.0.routes.load().serving.contains(&partition)
    }

    /// Returns the partitions that store any table outside `skipped`, in order of id.
    ///
    /// If one of these tables is closed for a change of storage class, the result includes
    /// [`PartitionId::CLOSED`], so that the request is rejected. The request would otherwise miss
    /// the table's new partitions, to which other nodes may already write.
    pub fn all_except(&self, skipped: TableSet) -> Vec<PartitionId> {
        let (routes, mut all) = (self.0.routes.load(), BTreeSet::new());
        for table in TableIndex::all().filter(|table| !skipped.contains(*table)) {
            let TableRoute { addressed, stored, .. } = &routes.tables[table.index()];
            if !all.contains(&stored[0].first()) {
                all.extend(stored.iter().flat_map(Partitions::iter));
            }
            all.extend(Some(addressed.first()).filter(|id| id.is_closed()));
        }
        all.into_iter().collect()
    }

    /// Returns whether two tables have the same storage class and placement, and therefore the same
    /// partitions. Closing a table does not change the result.
    pub fn share_partitions(&self, one: TableIndex, other: TableIndex) -> bool {
        self.stored(one).first() == self.stored(other).first()
    }
}

/// Returns, for each stored table, the table whose partitions it uses.
fn placed_like() -> impl Iterator<Item = TableIndex> {
    TableIndex::all().chain([TableIndex::default()])
}

/// Partitions that together cover all slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partitions(Arc<[(PartitionId, SlotRange)]>);

impl Partitions {
    /// Returns the serving partitions of an existing range of the schema.
    pub fn of(schema: &Schema, range: usize) -> Partitions {
        Partitions(schema.slots_of(range).into())
    }

    /// Returns the number of partitions.
    pub fn count(&self) -> u16 {
        self.0.len() as u16
    }

    /// Returns the partition at index `place` in order of slot, modulo the number of partitions.
    pub fn at(&self, place: u64) -> PartitionId {
        self.0[(place % self.0.len() as u64) as usize].0
    }

    /// Returns the partition of the first slot.
    pub fn first(&self) -> PartitionId {
        self.0[0].0
    }

    /// Returns the partition of the last slot.
    pub fn last(&self) -> PartitionId {
        self.find(SLOTS - 1).0
    }

    /// Returns the partition that contains a slot, with all of its slots.
    pub fn find(&self, slot: u16) -> (PartitionId, SlotRange) {
        self.0[self.0.partition_point(|(_, slots)| slots.first <= slot) - 1]
    }

    /// Returns the partitions with their slots, in order of slot.
    pub fn slots(&self) -> impl Iterator<Item = (PartitionId, SlotRange)> {
        self.0.iter().copied()
    }

    /// Returns the partitions in order of id, which is the order of a transaction's parts.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = PartitionId> + use<> {
        let mut ids: Vec<PartitionId> = self.slots().map(|(id, _)| id).collect();
        ids.sort_unstable();
        ids.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use goldenscript::Context;
    use quorate_base::slots::hashed;
    use std::error::Error;
    use std::fmt::Write as _;

    /// Runs golden tests with these commands:
    ///
    /// - `slot KEY..` prints each key's slot and its hashed part.
    /// - `slot_ranges N [KEY..]` prints the slot ranges of N partitions, or the partitions of the
    ///   keys.
    /// - `slot_map N KEY CLASS..` prints the key's partition in the first tables, which have the
    ///   given classes.
    struct Runner;

    impl goldenscript::Runner for Runner {
        type Command = goldenscript::Command;

        fn run(
            &mut self,
            command: &goldenscript::Command,
            _: &Context,
        ) -> Result<String, Box<dyn Error>> {
            let mut out = String::new();
            let mut args = command.consume_args();
            match command.name.as_str() {
                "slot" => {
                    while let Some(key) = args.next_pos() {
                        let tag = String::from_utf8_lossy(hashed(key.as_bytes()));
                        writeln!(out, "{key:?} hashes {tag:?}: {}", slot_of(key.as_bytes()).0)?;
                    }
                }
                "slot_ranges" => {
                    let slot_ranges =
                        SlotRanges::new(args.next_pos().ok_or("missing count")?.parse()?);
                    let mut keys = false;
                    while let Some(key) = args.next_pos() {
                        keys = true;
                        let partition = slot_ranges.partition_of_key(key.as_bytes());
                        let slot = slot_of(key.as_bytes()).0;
                        writeln!(out, "{key:?} slot {slot} partition {partition}")?;
                    }
                    if !keys {
                        for (partition, slots) in slot_ranges.iter().enumerate() {
                            writeln!(out, "{partition}: {slots}, {}", slots.count())?;
                        }
                    }
                }
                "slot_map" => {
                    let slot_ranges =
                        SlotRanges::new(args.next_pos().ok_or("missing count")?.parse()?);
                    let key = args.next_pos().ok_or("missing key")?.as_bytes();
                    let mut classes: Vec<usize> = Vec::new();
                    while let Some(class) = args.next_pos() {
                        classes.push(class.parse()?);
                    }
                    let of = |table: TableIndex| classes.get(table.index()).copied();
                    let slot_map = SlotMap::new(slot_ranges, |table| of(table).unwrap_or(0));
                    writeln!(out, "{} partitions", slot_map.all_except(TableSet::default()).len())?;
                    for table in TableIndex::all().take(classes.len()) {
                        let (own, held) =
                            (slot_map.partitions_of(table), slot_map.partition_of_key(table, key));
                        assert!(own.iter().any(|id| id == held));
                        let (first, last) = (own.first(), own.last());
                        writeln!(
                            out,
                            "table {table}: {first}-{last}, {key:?} in {held}",
                            key = String::from_utf8_lossy(key)
                        )?;
                    }
                }
                name => return Err(format!("unknown command {name}").into()),
            }
            args.reject_next()?;
            Ok(out)
        }
    }

    #[test]
    fn scripts() {
        for script in ["keys", "slot_ranges", "slot_map"] {
            goldenscript::run(&mut Runner, format!("tests/golden/slots/{script}")).unwrap();
        }
    }
}
