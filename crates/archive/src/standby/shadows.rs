//! The *shadows* of the primary's strong partitions: replicas without the clients' keys.
//!
//! A log also contains writes that never took effect, such as the prepare of an aborted transaction. A shadow applies the log with
//! the replicas' own code, and records the writes that a replica would have made. It keeps only the open transactions and the
//! catalog, so its size does not depend on the data.

use crate::manifest::{Base, Catalog, Chain, Manifest};
use crate::replay::query;
use quorate_base::ids::{PartitionId, TableSet};
use quorate_base::slots::{SLOTS, SlotRange};
use quorate_batch::Batch;
use quorate_commands::Redis;
use quorate_commands::catalog::{CatalogQuery, NO_LIBRARIES};
use quorate_commands::standby::{RangeAction, RangeChange};
use quorate_partition::replica::{ApplyResults, Replica};
use quorate_partition::snapshot::Restorer;
use quorate_partition::tail::LogPosition;
use quorate_store::tables::KeyHasher;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;

/// The most slots in a change that visits each of their keys. A large flush can thus be spread over many transactions.
const RANGE_SLOTS: usize = 64;

/// The users and the function libraries, as the catalog stores them.
pub type CatalogCopy = [Vec<u8>; 2];

#[derive(Clone, Copy, Serialize, Deserialize)]
struct ShadowHead {
    slots: SlotRange,
    /// The tables whose changes are wanted. There are none if only the catalog is.
    tables: TableSet,
    position: LogPosition,
}

/// One partition's shadow.
pub(super) struct Shadow {
    head: ShadowHead,
    replica: Replica<Redis>,
}

impl Shadow {
    /// Wraps a replica that has applied the entry `index`. `chain` is its description at any later time.
    pub(super) fn new(
        mut replica: Replica<Redis>,
        index: u64,
        chain: &Chain,
        tables: TableSet,
    ) -> Shadow {
        replica.journal = Some(Box::default());
        Shadow {
            head: ShadowHead {
                slots: chain.slots,
                tables,
                position: LogPosition { index, ..LogPosition::default() },
            },
            replica,
        }
    }

    /// Applies the entry between two positions. Returns `None` if it does not continue the shadow's log.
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

    /// Takes the recorded changes.
    pub(super) fn take_changes(&mut self) -> Batch {
        let journal = self
            .replica
            .journal
            .as_deref_mut()
            .map(std::mem::take)
            .filter(|_| !self.head.tables.is_empty())
            .unwrap_or_default();
        if journal.iter().all(|change| RangeChange::read(&change).is_none()) {
            return journal;
        }
        let mut changes = Batch::new();
        for change in journal.iter() {
            let Some(mut range) = RangeChange::read(&change) else {
                changes.push_op(&change);
                continue;
            };
            range.tables.retain(|table| self.head.tables.contains(*table));
            let Some(slots) = range.slots.intersection(self.head.slots) else { continue };
            let is_divided = slots != SlotRange::ALL && range.action != RangeAction::Purge;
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
}

/// All shadows.
#[derive(Default)]
pub(super) struct Shadows(pub BTreeMap<PartitionId, Shadow>);

/// The shadows' heads and snapshots.
type SavedShadows = Vec<(PartitionId, ShadowHead, ByteBuf)>;

impl Shadows {
    /// Creates the shadows of new partitions. A child waits until its parents are sealed, because their changes must come first.
    /// Returns whether there were any.
    pub(super) fn add_new(&mut self, manifest: &Manifest, hasher: KeyHasher) -> bool {
        let before = self.0.len();
        for (&id, chain) in &manifest.chains.0 {
            let Base::Parents(parents) = &chain.base else { continue };
            let is_sealed = |parent| {
                self.0.get(parent).is_some_and(|shadow| shadow.replica.tables().seal().is_some())
            };
            if self.0.contains_key(&id)
                || chain.end.eventual.is_some()
                || !parents.iter().all(is_sealed)
            {
                continue;
            }
            let parents = self.0.iter_mut().filter(|(parent, _)| parents.contains(parent));
            let parts = parents
                .flat_map(|(_, parent)| parent.replica.give_up_keys(&[(id, chain.slots)], None))
                .collect();
            self.0.insert(
                id,
                Shadow::new(Replica::inherit(id, hasher, parts), 0, chain, chain.tables),
            );
        }
        self.0.len() > before
    }

    /// Adds the tables that have joined each partition, before a segment's entries are applied.
    pub(super) fn begin_segment(&mut self, manifest: &Manifest) {
        for (shadow, chain) in
            self.with_chains(manifest).filter(|(shadow, _)| !shadow.head.tables.is_empty())
        {
            chain.tables.iter().for_each(|table| shadow.head.tables.insert(table));
        }
    }

    /// Applies the transactions that the primary's leaders had applied before logging their commit, and returns the changes.
    pub(super) fn apply_committed(&mut self, manifest: &Manifest) -> Vec<Batch> {
        self.with_chains(manifest)
            .map(|(shadow, chain)| {
                chain.end.committed.iter().for_each(|txn| shadow.replica.apply_early(*txn));
                shadow.take_changes()
            })
            .collect()
    }

    /// Drops the tables that have left each partition, after a segment's entries are applied.
    pub(super) fn end_segment(&mut self, manifest: &Manifest) {
        self.with_chains(manifest)
            .filter(|(shadow, _)| !shadow.head.tables.is_empty())
            .for_each(|(shadow, chain)| shadow.head.tables = chain.tables);
    }

    /// Drops the deleted partitions at a cut. Returns `None` unless all others have reached it.
    pub(super) fn reach_cut(&mut self, cut: &Manifest) -> Option<()> {
        self.0.retain(|id, _| cut.chains.0.contains_key(id));
        needed_chains(cut).try_for_each(|(id, chain, tables)| {
            let shadow = self.0.get_mut(&id).filter(|shadow| {
                shadow.is_at(chain.end.position)
                    && (tables.is_empty() || shadow.head.tables == tables)
            })?;
            shadow.head.position = chain.end.position;
            Some(())
        })
    }

    /// Returns the number of partitions that are not sealed.
    pub(super) fn serving(&self) -> usize {
        self.0.values().filter(|shadow| shadow.replica.tables().seal().is_none()).count()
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
            [CatalogQuery::Users(0), CatalogQuery::Libraries(NO_LIBRARIES)]
                .map(|read| query(replica, read).unwrap_or_default()),
        )
    }

    /// Encodes the shadows, so that another node can continue.
    pub(super) fn save(&mut self) -> Vec<u8> {
        let saved: SavedShadows = self
            .0
            .iter_mut()
            .map(|(id, Shadow { head, replica })| {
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
            Some((id, Shadow { head, replica: restorer.finish().ok()? }))
        };
        crate::source::decode::<SavedShadows>(bytes)?
            .into_iter()
            .map(restore)
            .collect::<Option<_>>()
            .map(Shadows)
    }
}

/// Returns the strong chains that hold keys or the catalog, each with the tables that it serves.
pub(super) fn needed_chains(
    cut: &Manifest,
) -> impl Iterator<Item = (PartitionId, &Chain, TableSet)> {
    let serving = cut.chains.serving();
    cut.chains.0.iter().filter(|(_, chain)| chain.end.eventual.is_none()).filter_map(
        move |(id, chain)| match serving.contains(id) {
            true => Some((*id, chain, chain.tables)),
            false => matches!(cut.catalog, Catalog::Partition(catalog) if catalog == *id)
                .then_some((*id, chain, TableSet::default())),
        },
    )
}
