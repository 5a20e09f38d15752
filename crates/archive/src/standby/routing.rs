//! Divides *changes*, the primary cluster's writes, among a standby cluster's partitions.
//!
//! Most changes have one key. But `SMOVE a b m` is a single change if the primary has both keys in
//! one partition, and the standby may have them in two.
//!
//! Such keys are *gathered*: the node that replays the changes fetches copies of them, and runs
//! their changes on the copies. If `m` moves, it sends `SREM a m` to one partition and `SADD b m`
//! to the other. For a command that cannot be divided like this, such as `SUNIONSTORE`, it sends
//! the final value.
//!
//! The copies stay current without locks, because nothing else writes to a standby.

use crate::error::{ArchiveError, Result};
use quorate_base::ids::{PartitionId, TableIndex, TableSet};
use quorate_base::schema::{Schema, Stage};
use quorate_base::slots::{SlotRange, slot_of};
use quorate_batch::{Batch, Op};
use quorate_commands::standby::{self, RangeAction, RangeChange, has_dynamic_keys, visit_keys};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{ClientAccess, KeyHasher, Tables};
use std::collections::{BTreeMap, BTreeSet};

/// The operations or changes for each partition.
pub(super) type PartitionBatches = BTreeMap<PartitionId, Batch>;

/// The standby's strong partitions.
pub(super) struct PartitionLayout {
    /// The partitions of each table, in order of slot. An eventual table has none.
    tables: Vec<Vec<(SlotRange, PartitionId)>>,
    /// The partitions that have a log.
    pub logged: BTreeSet<PartitionId>,
}

impl PartitionLayout {
    pub(super) fn of(schema: &Schema) -> PartitionLayout {
        let mut layout = PartitionLayout {
            tables: TableIndex::all().map(|_| Vec::new()).collect(),
            logged: BTreeSet::new(),
        };
        for (id, extent) in schema.extents().filter(|(_, extent)| extent.stage == Stage::Serving) {
            let Some(class) = schema.class_of(id).filter(|class| !class.is_eventual()) else {
                continue;
            };
            for table in schema.tables_of(schema.range_of(id)).iter() {
                layout.tables[table.index()].push((extent.slots, id));
                layout.logged.extend(class.of_keys().is_logged().then_some(id));
            }
        }
        layout.tables.iter_mut().for_each(|partitions| partitions.sort_unstable());
        layout
    }

    /// Returns a table's partitions. The follower's own keys in the catalog table go with table 0.
    pub(super) fn partitions(&self, table: TableIndex) -> &[(SlotRange, PartitionId)] {
        self.tables.get(table.index()).unwrap_or(&self.tables[0])
    }

    pub(super) fn partition(&self, table: TableIndex, key: &[u8]) -> Option<PartitionId> {
        let all = self.partitions(table);
        let slot = if all.len() > 1 { slot_of(key).0 } else { 0 };
        Some(all.get(all.partition_point(|(slots, _)| slots.last < slot))?.1)
    }

    /// Returns the partition that has all keys of a change, if there is one.
    fn home(&self, change: &Op<'_>) -> Option<PartitionId> {
        let (mut home, mut is_divided) =
            (None, self.partitions(change.head.table).len() > 1 && has_dynamic_keys(change));
        visit_keys(change, &mut |table, key| {
            let id = self.partition(table, key);
            is_divided |= *home.get_or_insert(id) != id;
        });
        home?.filter(|_| !is_divided)
    }

    /// Adds a change to the batches of its partitions, unless it names keys of several.
    fn route(&self, change: &Op<'_>, parts: &mut PartitionBatches) {
        let Some(range) = RangeChange::read(change) else {
            return self
                .home(change)
                .into_iter()
                .for_each(|id| parts.entry(id).or_default().push_op(change));
        };
        let partitions = range
            .tables
            .iter()
            .flat_map(|table| self.partitions(*table))
            .filter(|(slots, _)| slots.intersection(range.slots).is_some());
        BTreeSet::from_iter(partitions)
            .into_iter()
            .for_each(|(_, id)| parts.entry(*id).or_default().push_op(change));
    }
}

/// The keys whose changes run on copies. Each name is gathered from all of these tables, because
/// `SWAPDB` may move its value.
#[derive(Default)]
pub(super) struct GatheredKeys {
    names: BTreeSet<Vec<u8>>,
    tables: TableSet,
}

impl GatheredKeys {
    /// Finds the keys of the changes that span partitions.
    pub(super) fn find(changes: &Batch, layout: &PartitionLayout) -> Result<GatheredKeys> {
        let (mut gathered, mut names) = (GatheredKeys::default(), Vec::new());
        for change in changes.iter().filter(|change| layout.home(change).is_none()) {
            visit_keys(&change, &mut |_, key| names.push(key.to_vec()));
            if let Some([one, other]) = swapped_tables(&change)
                .filter(|[one, other]| layout.partitions(*one) != layout.partitions(*other))
            {
                return Err(ArchiveError::Usage(format!(
                    "the primary has swapped tables {one} and {other}, which are apart here: \
                     start a new standby with the primary's tables"
                )));
            }
        }
        if !names.is_empty() {
            gathered.add(names, changes);
        }
        Ok(gathered)
    }

    /// Adds names, and all keys that a chain of changes connects with them.
    fn add(&mut self, mut names: Vec<Vec<u8>>, changes: &Batch) {
        let mut neighbours = BTreeMap::<Vec<u8>, Vec<Vec<u8>>>::new();
        for change in changes.iter() {
            swapped_tables(&change)
                .into_iter()
                .flatten()
                .for_each(|table| self.tables.insert(table));
            let mut previous = None::<Vec<u8>>;
            visit_keys(&change, &mut |table, key| {
                self.tables.insert(table);
                // Such a change may read any gathered key.
                names.extend(has_dynamic_keys(&change).then(|| key.to_vec()));
                if let Some(other) = previous.replace(key.to_vec()) {
                    neighbours.entry(key.to_vec()).or_default().push(other.clone());
                    neighbours.entry(other).or_default().push(key.to_vec());
                }
            });
        }
        while let Some(name) = names.pop() {
            names.extend(neighbours.remove(&name).unwrap_or_default());
            self.names.insert(name);
        }
    }

    fn includes(&self, change: &Op<'_>) -> bool {
        let mut is_included = false;
        if !self.names.is_empty() {
            visit_keys(change, &mut |_, key| is_included |= self.names.contains(key));
        }
        is_included
    }

    /// Returns the keys to fetch.
    pub(super) fn keys(&self) -> impl Iterator<Item = (TableIndex, &[u8])> {
        self.tables.iter().flat_map(|table| self.names.iter().map(move |name| (table, &name[..])))
    }

    /// Returns each partition's changes and the final values that must follow them, given the
    /// `fetched` keys. Returns `None` if `SORT` has needed more keys, which must then be fetched
    /// too.
    pub(super) fn divide(
        &mut self,
        (changes, layout): (&Batch, &PartitionLayout),
        fetched: Vec<KeyState>,
        hasher: KeyHasher,
    ) -> Option<(PartitionBatches, Vec<KeyState>)> {
        let mut copies = KeyCopies {
            layout,
            tables: Tables::new(hasher),
            unsent: BTreeSet::new(),
            parts: PartitionBatches::new(),
        };
        copies.tables.set_client_access(ClientAccess::Loading);
        fetched.into_iter().for_each(|state| copies.tables.install(state));
        copies.tables.observers.take_missed();
        for change in changes.iter() {
            match () {
                () if RangeChange::read(&change).is_some() => copies.forward(&change),
                () if self.includes(&change) => copies.evaluate(&change),
                () => layout.route(&change, &mut copies.parts),
            }
        }
        let missed: Vec<_> = copies
            .tables
            .observers
            .take_missed()
            .into_iter()
            .map(|(_, name)| name)
            .filter(|name| !self.names.contains(name))
            .collect();
        if !missed.is_empty() {
            self.add(missed, changes);
            return None;
        }
        Some((
            copies.parts,
            copies.unsent.iter().map(|(table, key)| copies.tables.key_state(*table, key)).collect(),
        ))
    }
}

/// The copies of the gathered keys, and the changes for the partitions so far.
struct KeyCopies<'a> {
    layout: &'a PartitionLayout,
    tables: Tables,
    /// The keys with changes that their partitions have not received. They get the final values
    /// instead.
    unsent: BTreeSet<(TableIndex, Vec<u8>)>,
    parts: PartitionBatches,
}

impl KeyCopies<'_> {
    /// Applies a change both to the copies and in its partitions.
    fn forward(&mut self, change: &Op<'_>) {
        standby::apply(change, &mut self.tables, &mut Vec::new());
        self.layout.route(change, &mut self.parts);
        if let Some(tables) = swapped_tables(change) {
            let moved: Vec<_> = self
                .unsent
                .iter()
                .flat_map(|(_, key)| tables.map(|table| (table, key.clone())))
                .collect();
            self.unsent.extend(moved);
        }
    }

    fn evaluate(&mut self, change: &Op<'_>) {
        while self.tables.free_some() {}
        let mut is_current = !has_dynamic_keys(change);
        visit_keys(change, &mut |table, key| {
            is_current &= !self.unsent.contains(&(table, key.to_vec()))
        });
        if is_current && self.layout.home(change).is_some() {
            return self.forward(change);
        }
        if is_current {
            standby::expiries(change).iter().for_each(|expiry| self.forward(&expiry));
            if let Some(steps) = standby::steps(change, &mut self.tables) {
                return steps.iter().for_each(|step| self.forward(&step));
            }
        }
        let reads = standby::reads_per_stream(change, self.tables.hasher());
        match &standby::apply_and_list(change, &mut self.tables)[..] {
            [(table, key)] if is_current && standby::is_pop(change) => self
                .layout
                .partition(*table, key)
                .into_iter()
                .for_each(|id| self.parts.entry(id).or_default().push_op(change)),
            [_, ..] if is_current && !reads.is_empty() => {
                reads.iter().for_each(|read| self.layout.route(&read, &mut self.parts))
            }
            written => self.unsent.extend(written.iter().cloned()),
        }
    }
}

fn swapped_tables(change: &Op<'_>) -> Option<[TableIndex; 2]> {
    RangeChange::read(change)
        .filter(|range| range.action == RangeAction::Swap)?
        .tables
        .try_into()
        .ok()
}
