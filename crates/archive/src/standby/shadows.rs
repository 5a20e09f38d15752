//! *Shadows*: a standby's replicas of the primary cluster's Raft partitions, without client keys.
//!
//! A log also contains writes that never took effect, such as the prepare of an aborted
//! transaction. A shadow applies the log with the replicas' own code, and records the *changes*:
//! the writes that a replica would have made. It keeps transaction state and metadata such as
//! users, so it does not grow with the number of keys.
//!
//! Order across partitions matters only after a split or merge, or if an emptied table (a Redis
//! database) moves between them. Suppose that table 3 is flushed in partition 1, moves to partition
//! 5, and gets a key there. Applying the flush last would delete that key. So when a shadow meets a
//! table that is new to it, it *defers* all further changes until the next cut, the point at which
//! all shadows have reached the same instant.

use crate::manifest::{Catalog, Chain, Manifest};
use crate::replay::query;
use quorate_base::ids::{PartitionId, TableSet};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::{SLOTS, SlotRange};
use quorate_batch::{Batch, Op};
use quorate_commands::Redis;
use quorate_commands::catalog::{CatalogQuery, CatalogRecord};
use quorate_commands::standby::{RangeAction, RangeChange, visit_keys};
use quorate_partition::replica::{ApplyResults, Replica};
use quorate_partition::snapshot::Restorer;
use quorate_partition::tail::LogPosition;
use quorate_store::tables::KeyHasher;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;

/// The most slots in a change that visits each of their keys. A large flush can thus be spread over
/// many transactions.
const RANGE_SLOTS: usize = 64;

/// The users and the function libraries, as the catalog stores them.
pub type CatalogCopy = [Vec<u8>; 2];

#[derive(Clone, Copy, Serialize, Deserialize)]
struct ShadowHead {
    slots: SlotRange,
    /// The tables at the last cut, or `None` if only the catalog is wanted.
    tables: Option<TableSet>,
    position: LogPosition,
}

/// One partition's shadow.
pub(super) struct Shadow {
    head: ShadowHead,
    replica: Replica<Redis>,
    deferred: Option<Batch>,
}

impl Shadow {
    /// Wraps a replica that has applied the entry `index`.
    pub(super) fn new(
        mut replica: Replica<Redis>,
        index: u64,
        slots: SlotRange,
        tables: Option<TableSet>,
    ) -> Shadow {
        replica.engine.journal = Some(Box::default());
        Shadow {
            head: ShadowHead {
                slots,
                tables,
                position: LogPosition { index, ..LogPosition::default() },
            },
            replica,
            deferred: None,
        }
    }

    /// Applies the entry between two positions. Returns `None` if it does not continue the shadow's
    /// log.
    pub(super) fn apply(
        &mut self,
        [before, after]: [LogPosition; 2],
        entry: &[u8],
        results: &mut ApplyResults,
    ) -> Option<()> {
        // The segments overlap a snapshot, whose term is unknown.
        if self.head.position.term == 0 && after.index <= self.head.position.index {
            return Some(());
        }
        self.is_at(before).then(|| self.head.position = after)?;
        if entry.is_empty() {
            Some(())
        } else {
            self.replica.apply_entry(entry, false, results).ok()
        }
    }

    fn is_at(&self, position: LogPosition) -> bool {
        let LogPosition { index, term, .. } = self.head.position;
        position.index == index
            && (index == 0
                || position.timestamp == self.replica.last_timestamp()
                    && [0, position.term].contains(&term))
    }

    /// Takes the recorded changes that are not deferred. They include all writes of a long script,
    /// or none.
    pub(super) fn take_changes(&mut self) -> Batch {
        if enabled(Rule::ArchiveFinishesStagedWrites) {
            self.replica.finish_staged();
        }
        let (Some(mut journal), Some(tables)) =
            (self.replica.engine.journal.as_deref_mut().map(std::mem::take), self.head.tables)
        else {
            return Batch::new();
        };
        let first = if self.deferred.is_some() {
            Some(0)
        } else {
            journal.iter().position(|change| !is_within(&change, tables))
        };
        if let Some(first) = first {
            for (at, change) in std::mem::take(&mut journal).iter().enumerate() {
                if at < first { &mut journal } else { self.deferred.get_or_insert_default() }
                    .push_op(&change);
            }
        }
        confine(journal, self.head.slots, tables)
    }
}

/// Limits the changes of whole tables to a partition's own slots and tables.
pub(super) fn confine(journal: Batch, own: SlotRange, tables: TableSet) -> Batch {
    if journal.iter().all(|change| RangeChange::read(&change).is_none()) {
        return journal;
    }
    let mut changes = Batch::new();
    for change in journal.iter() {
        let Some(mut range) = RangeChange::read(&change) else {
            changes.push_op(&change);
            continue;
        };
        range.tables.retain(|table| tables.contains(*table));
        let Some(slots) = range.slots.intersection(own) else { continue };
        let is_divided = slots != SlotRange::ALL && range.action.visits_keys();
        for part in slots.cut(
            (0..SLOTS)
                .step_by(RANGE_SLOTS)
                .filter(|cut| is_divided && *cut > slots.first && *cut <= slots.last),
        ) {
            range.slots = part;
            range.push(&mut changes);
        }
    }
    changes
}

/// Returns whether a change can add keys or indexes only to these tables.
fn is_within(change: &Op<'_>, tables: TableSet) -> bool {
    let mut is_within = RangeChange::read(change).is_none_or(|range| {
        !matches!(range.action, RangeAction::Swap | RangeAction::Define)
            || range.tables.iter().all(|table| tables.contains(*table))
    });
    visit_keys(change, &mut |table, _| is_within &= tables.contains(table));
    is_within
}

/// All shadows.
#[derive(Default)]
pub(super) struct Shadows(pub BTreeMap<PartitionId, Shadow>);

/// The shadows' heads and snapshots.
type SavedShadows = Vec<(PartitionId, ShadowHead, ByteBuf)>;

impl Shadows {
    /// Creates the shadow of a partition whose log begins. Returns false while a parent is not
    /// sealed, because the parents' changes must come first.
    pub(super) fn add_new(&mut self, id: PartitionId, chain: &Chain, hasher: KeyHasher) -> bool {
        let parents = chain.parents();
        let is_sealed = |parent| {
            self.0
                .get(parent)
                .is_some_and(|shadow| shadow.replica.tables().restrictions.seal().is_some())
        };
        if !parents.iter().all(is_sealed) {
            return false;
        }
        let tables =
            parents.first().map_or(Some(TableSet::default()), |parent| self.0[parent].head.tables);
        let deferred =
            parents.iter().any(|parent| self.0[parent].deferred.is_some()).then(Batch::new);
        let parents = self.0.iter_mut().filter(|(parent, _)| parents.contains(parent));
        let parts = parents
            .flat_map(|(_, parent)| parent.replica.give_up_keys(&[(id, chain.slots)], None))
            .collect();
        let shadow = Shadow::new(Replica::inherit(id, hasher, parts), 0, chain.slots, tables);
        self.0.insert(id, Shadow { deferred, ..shadow });
        true
    }

    /// Applies the transactions that the primary's leaders had applied before logging their commit,
    /// and returns the changes.
    pub(super) fn apply_committed(&mut self, manifest: &Manifest) -> Vec<Batch> {
        self.with_chains(manifest)
            .map(|(shadow, chain)| {
                chain.end.committed.iter().for_each(|txn| shadow.replica.apply_early(*txn));
                shadow.take_changes()
            })
            .collect()
    }

    /// Returns the size of the deferred changes in bytes.
    pub(super) fn deferred_bytes(&self) -> usize {
        self.0.values().flat_map(|shadow| &shadow.deferred).map(Batch::encoded_len).sum()
    }

    /// Adopts the partitions and tables of a cut, and returns the deferred changes. Returns `None`
    /// if the shadows have not reached it, or if a table has moved twice since the last one.
    pub(super) fn reach_cut(&mut self, cut: &Manifest) -> Option<Vec<Batch>> {
        let mut changes = Vec::new();
        for (id, shadow) in &mut self.0 {
            let Some(deferred) = shadow.deferred.take() else { continue };
            let tables = cut.chains.0.get(id)?.tables;
            // A catalog's partition may have become a cache.
            if tables.is_empty() {
                continue;
            }
            if !deferred.iter().all(|change| is_within(&change, tables)) {
                return None;
            }
            changes.push(confine(deferred, shadow.head.slots, tables));
        }
        self.0.retain(|id, _| cut.chains.0.contains_key(id));
        for (id, chain, tables) in needed_chains(cut) {
            let shadow = self.0.get_mut(&id).filter(|shadow| {
                shadow.is_at(chain.end.position)
                    && (tables.is_none() || shadow.head.tables.is_some())
            })?;
            (shadow.head.position, shadow.head.tables) = (chain.end.position, tables);
        }
        Some(changes)
    }

    /// Returns the number of partitions that are not sealed.
    pub(super) fn serving(&self) -> usize {
        self.0
            .values()
            .filter(|shadow| shadow.replica.tables().restrictions.seal().is_none())
            .count()
    }

    fn with_chains<'a>(
        &'a mut self,
        manifest: &'a Manifest,
    ) -> impl Iterator<Item = (&'a mut Shadow, &'a Chain)> {
        self.0.iter_mut().filter_map(|(id, shadow)| Some((shadow, manifest.chains.0.get(id)?)))
    }

    /// Returns the primary's users and libraries.
    pub(super) fn catalog(&mut self, id: PartitionId) -> Option<CatalogCopy> {
        let replica = &mut self.0.get_mut(&id)?.replica;
        Some(
            [
                CatalogQuery::Get(CatalogRecord::Users, 0),
                CatalogQuery::Get(CatalogRecord::Libraries, 0),
            ]
            .map(|read| query(replica, read).unwrap_or_default()),
        )
    }

    /// Encodes the shadows, so that another node can continue.
    pub(super) fn save(&mut self) -> Vec<u8> {
        let saved: SavedShadows = self
            .0
            .iter_mut()
            .map(|(id, Shadow { head, replica, .. })| {
                // Clients load their scripts again after `NOSCRIPT`.
                query(replica, CatalogQuery::Flush);
                while replica.tables_mut().free_some() {}
                let mut bytes = Vec::new();
                replica.begin_snapshot(&mut bytes);
                while replica.snapshot_step(&mut bytes, 1 << 20) {}
                (*id, *head, ByteBuf::from(bytes))
            })
            .collect();
        crate::source::encode(&saved)
    }

    /// Decodes the result of [`Shadows::save`].
    pub(super) fn restore(bytes: &[u8], hasher: KeyHasher) -> Option<Shadows> {
        let restore = |(id, head, bytes): (_, _, ByteBuf)| {
            let mut restorer = Restorer::new(id, hasher, bytes.len() as u64).without_keys();
            restorer.push(&bytes).ok()?;
            Some((id, Shadow { head, replica: restorer.finish().ok()?, deferred: None }))
        };
        crate::source::decode::<SavedShadows>(bytes)?
            .into_iter()
            .map(restore)
            .collect::<Option<_>>()
            .map(Shadows)
    }
}

/// A chain, with the tables whose keys are wanted from it.
pub(super) type NeededChain<'a> = (PartitionId, &'a Chain, Option<TableSet>);

/// Returns the chains from which a cut is loaded, in *generations*. A chain comes after all earlier
/// owners of its keys.
///
/// Suppose that partition 0 has split into 1 and 2, and only 1 has a snapshot yet. The first
/// generation is partition 0, with all of its keys. In the second, 2 continues with its half, and
/// the snapshot of 1 replaces the other half.
pub(super) fn generations(cut: &Manifest) -> Vec<Vec<NeededChain<'_>>> {
    let mut wanted: BTreeMap<_, _> =
        needed_chains(cut).map(|(id, _, tables)| (id, tables.is_some())).collect();
    for (id, chain) in cut.chains.0.iter().rev() {
        if wanted.contains_key(id) {
            wanted.extend(chain.parents().iter().map(|parent| (*parent, true)));
        }
    }
    let mut generations: Vec<Vec<NeededChain<'_>>> = Vec::new();
    for (&id, chain) in &cut.chains.0 {
        let Some(&has_keys) = wanted.get(&id) else { continue };
        let precedes = |(other_id, other, tables): &NeededChain<'_>| {
            let shares_table = tables
                .is_some_and(|tables| tables.iter().any(|table| chain.tables.contains(table)));
            chain.parents().contains(other_id)
                || shares_table && other.slots.intersection(chain.slots).is_some()
        };
        let own =
            generations.iter().rposition(|one| one.iter().any(precedes)).map_or(0, |last| last + 1);
        generations.resize_with(generations.len().max(own + 1), Vec::new);
        generations[own].push((id, chain, has_keys.then_some(chain.tables)));
    }
    generations
}

/// Returns the strong chains that hold keys or the catalog, each with the tables that it serves.
pub(super) fn needed_chains(cut: &Manifest) -> impl Iterator<Item = NeededChain<'_>> {
    let serving = cut.chains.serving();
    cut.chains.0.iter().filter(|(_, chain)| chain.end.eventual.is_none()).filter_map(
        move |(id, chain)| match serving.contains(id) {
            true => Some((*id, chain, Some(chain.tables))),
            false => matches!(cut.catalog, Catalog::Partition(catalog) if catalog == *id)
                .then_some((*id, chain, None)),
        },
    )
}
