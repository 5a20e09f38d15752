//! The manifest, which describes the archive as of one *segment*, a stored batch of log entries.
//! This module decides which states are restorable and which snapshots are due, and does no I/O.
//!
//! Each partition has a *chain*: a base, usually a snapshot, and the unbroken log after it. A
//! partition that a split or merge has created needs no snapshot at first, because its parents'
//! chains are its base:
//!
//! ```text
//! partition 0    snapshot at 90 ── entries 91..130, then a split ──┬─▶ partition 1    entries 1..7
//!                                                                  └─▶ partition 2    entries 1..4
//! ```

use crate::landmarks::{Landmark, LandmarkFinder};
use crate::source::Scope;
use quorate_base::ids::{Millis, PartitionId, TableIndex, TableSet};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use quorate_partition::tail::{LogEnd, LogRun};
use quorate_txn::protocol::Decision;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The time in ms between a write and the next cut from which that period counts as a gap.
pub const GAP_MS: u64 = 10_000;

/// A restore replays at most about this many bytes of log, or twice the size of the snapshots if
/// that is more.
const REPLAY_BYTES: u64 = 1 << 30;

/// The replay time in ms at which new snapshots are due. Large snapshots raise this limit to 1 ms per
/// [`LOADED_BYTES_PER_MS`], because loading them takes longer than a short replay.
const REPLAY_MS: u64 = 8_000;
const LOADED_BYTES_PER_MS: u64 = 250_000;

/// The contents of an object in the directory `log`.
#[derive(Debug)]
pub struct Segment {
    /// The state after the entries.
    pub manifest: Manifest,
    /// The entries since the previous segment. Those of one partition are in order.
    pub runs: Vec<(PartitionId, LogRun)>,
}

/// A place in the archive's log, in four units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The number of the segment.
    pub sequence: u64,
    /// The time in ms for which archivers have run. Retention uses it, so that a wrong date deletes
    /// nothing.
    pub uptime: u64,
    /// The bytes of all entries so far.
    pub volume: u64,
    /// The estimated time in ms to replay all entries so far.
    #[serde(default)]
    pub replay_ms: u64,
}

/// The state of the archive after one segment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The cluster's name.
    pub cluster: String,
    /// The seed of the key hashes in the entries.
    pub hash_seed: u64,
    /// The only cluster that may store the next cut.
    pub writer: ArchiveWriter,
    /// This segment's place.
    pub mark: Mark,
    /// The segment and the time of the newest restorable cut.
    pub newest: Option<(u64, Millis)>,
    /// The first segment since the archiver's clock last went back. The times of cuts increase from
    /// there on.
    pub era: u64,
    /// The time of that segment's cut.
    pub era_began: Millis,
    /// The latest time of any cut before that segment.
    pub earlier_eras_until: Millis,
    /// The writer's [token](crate::source::Source::renew_token), or 0.
    pub token: u64,
    /// The segment of the oldest cut that is retained.
    pub oldest: u64,
    /// The partitions.
    pub chains: Chains,
    /// The source of the users, functions and settings.
    pub catalog: Catalog,
    /// The storage class of each strong table at the newest cut.
    pub classes: BTreeMap<TableIndex, usize>,
    /// The [count](crate::source::Source::table_moves) at that cut.
    pub table_moves: u64,
    /// The latest change of these classes.
    pub table_move: Option<TableMove>,
    /// The segment at which the oldest unused snapshot was begun. Retention must spare it and the
    /// log after it.
    pub uploading_since: Option<u64>,
    /// The landmarks and the gap that this segment's cut has completed.
    pub events: Events,
    /// The latest earlier segment with events. These links let a reader list them without reading
    /// every segment.
    pub earlier_events: Option<u64>,
    /// The number of landmarks so far.
    pub landmarks: u64,
    /// The number of gaps and of damaged periods so far, without planned switchovers.
    pub gaps: u64,
    /// The retained periods that cannot be restored because objects are lost, oldest first.
    pub damage: Vec<Damage>,
    /// The landmarks that await their cut.
    pub finder: LandmarkFinder,
    /// The writes that no restorable cut includes yet.
    pub backlog: Backlog,
}

/// A change of storage class between two restorable cuts. The moved tables were empty at that
/// instant.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TableMove {
    /// The segment of the cut before the change, or `after` if there is none.
    pub before: u64,
    /// The segment of the cut after it.
    pub after: u64,
    /// The tables that have moved, or have joined or left the archive.
    pub tables: TableSet,
}

impl TableMove {
    /// Returns whether a chain's log includes the change. A standby cannot start from such a chain.
    fn is_in(self, chain: &Chain) -> bool {
        chain.end.eventual.is_none()
            && chain.since.is_some_and(|since| since.sequence <= self.after)
    }
}

/// The cluster that writes an archive. Only a promotion replaces it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ArchiveWriter {
    /// The cluster's id, or 0 in a manual backup.
    pub id: u64,
    /// The first segment with this writer's partitions. No chain continues from an earlier one.
    pub timeline: u64,
    /// The time at which it took over, or 0 for the first writer.
    pub promoted_at: Millis,
    /// The clusters that have been replaced, by id. They must stop accepting writes.
    pub former: BTreeMap<u64, Replacement>,
    /// The epoch of the writer's demotion, if it had stopped accepting writes before this cut.
    pub final_epoch: Option<u32>,
    /// Whether the writer began with all acknowledged writes.
    pub is_lossless: bool,
}

/// The end of a cluster's time as the writer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Replacement {
    /// The segment with which another cluster has taken over.
    pub sequence: u64,
    /// The segment and the time of the replaced cluster's final cut, if the other one has begun
    /// with it. Otherwise the replaced cluster must keep its data.
    pub final_cut: Option<(u64, Millis)>,
    /// The epoch of its demotion, if its last segment was a final cut.
    pub final_epoch: Option<u32>,
}

/// The period since the archive was last up to date.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Backlog {
    /// The last time at which the newest cut was still the cluster's state.
    pub(crate) confirmed: Millis,
    first_write: Option<Millis>,
    has_lost_entries: bool,
}

/// A period that had writes and no restorable cut.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Gap {
    /// The start.
    pub from: Millis,
    /// The time of the next cut.
    pub to: Millis,
    /// Whether part of the log is missing, and with it any landmarks.
    pub has_lost_entries: bool,
    /// Whether a planned switchover has caused it. The new primary was uploading its snapshots.
    pub is_switchover: bool,
}

impl Backlog {
    /// Returns the gap that a cut at the time `to` ends, if there is one.
    fn gap(self, to: Millis, is_switchover: bool) -> Option<Gap> {
        let Backlog { confirmed, first_write, has_lost_entries } = self;
        // An archiver that has just taken over does not know that the cluster was idle. The first
        // write shows that.
        let from = if has_lost_entries || first_write? > to {
            confirmed
        } else {
            confirmed.max(first_write?)
        };
        (has_lost_entries || to.0.saturating_sub(from.0) > GAP_MS).then_some(Gap {
            from,
            to,
            has_lost_entries,
            is_switchover,
        })
    }
}

/// A period whose cuts need a lost object. [`crate::damage`] maintains them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// The name of the first object that was found to be lost.
    pub object: String,
    /// The first segment that may need the object.
    pub(crate) first: u64,
    /// The time of the last restorable cut before the period, if there is one.
    pub from: Option<Millis>,
    /// The segment and the time of the first restorable cut after the period, once there is one.
    pub end: Option<(u64, Millis)>,
}

/// The notable changes between two cuts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Events {
    /// The landmarks, each with its number.
    pub landmarks: Vec<(u64, Landmark)>,
    /// The chains from which the landmarks are restored. The cut's own may start with later
    /// snapshots.
    pub chains: Chains,
    /// The gap that the cut has ended.
    pub gap: Option<Gap>,
}

/// The place where an archive keeps the state that belongs to no table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum Catalog {
    /// The cluster keeps that state only in memory.
    #[default]
    None,
    /// It is in this partition, with the cluster map.
    Partition(PartitionId),
    /// A manual backup has requested it with commands, within the rights of its user.
    Copied(Metadata),
}

/// The state that belongs to no table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Metadata {
    /// The payload of `FUNCTION DUMP`, if there are libraries.
    #[serde(with = "serde_bytes")]
    pub functions: Option<Vec<u8>>,
    /// The values that `CONFIG SET` has stored.
    pub settings: BTreeMap<String, String>,
    /// The users as an ACL file, if they are known.
    #[serde(with = "serde_bytes")]
    pub users: Option<Vec<u8>>,
}

/// A stream of bytes that is stored in numbered parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// The directory of the parts.
    pub directory: String,
    /// The number of parts.
    pub parts: u32,
    /// The length of the stream before compression.
    pub bytes: u64,
}

/// The state with which a chain starts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Base {
    /// Entries were lost, and no later snapshot is stored yet.
    Missing,
    /// The keys of these sealed partitions, which have lower ids. A partition without parents
    /// starts empty.
    Parents(Vec<PartitionId>),
    /// A replica's snapshot at this log index.
    Snapshot(Blob, u64),
    /// The [image](quorate_store::image) of a manual backup, with this number of keys. No log
    /// follows.
    Image(Blob, u64),
}

/// The recipe for one partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Chain {
    /// The partition's slots.
    pub slots: SlotRange,
    /// The partition's tables. There are none if only its catalog is archived.
    pub tables: TableSet,
    /// The initial state.
    pub base: Base,
    /// The first segment that may have entries after the base, or `None` if the chain has none.
    pub since: Option<Mark>,
    /// The final state.
    pub end: LogEnd,
}

impl Chain {
    /// Describes an image that was taken at `time`. The images of a backup always belong together,
    /// so each claims all slots.
    pub fn of_image(blob: Blob, keys: u64, tables: TableSet, time: Millis) -> Chain {
        let mut end = LogEnd::default();
        end.position.timestamp = time;
        Chain { slots: SlotRange::ALL, tables, base: Base::Image(blob, keys), since: None, end }
    }

    /// Returns the partitions whose keys are the base.
    pub fn parents(&self) -> &[PartitionId] {
        if let Base::Parents(parents) = &self.base { parents } else { &[] }
    }

    /// Returns the stored base.
    pub fn blob(&self) -> Option<&Blob> {
        match &self.base {
            Base::Snapshot(blob, _) | Base::Image(blob, _) => Some(blob),
            Base::Missing | Base::Parents(_) => None,
        }
    }
}

/// The chains of several partitions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Chains(pub BTreeMap<PartitionId, Chain>);

impl Chains {
    /// Returns the partitions that can be rebuilt.
    pub fn restorable(&self) -> BTreeSet<PartitionId> {
        let mut found = BTreeSet::new();
        for (id, chain) in &self.0 {
            let is_complete = |parent| found.contains(parent) && self.0[parent].end.is_sealed;
            if !matches!(chain.base, Base::Missing) && chain.parents().iter().all(is_complete) {
                found.insert(*id);
            }
        }
        found
    }

    /// Returns the restorable partitions that have not passed their keys on.
    pub fn serving(&self) -> BTreeSet<PartitionId> {
        self.restorable()
            .into_iter()
            .filter(|id| !self.0[id].end.is_sealed && !self.0[id].tables.is_empty())
            .collect()
    }

    /// Returns the tables for which these partitions have every slot. One replica of an eventual
    /// partition suffices.
    pub fn tables_of(&self, partitions: &BTreeSet<PartitionId>) -> TableSet {
        let is_covered = |table: &TableIndex| {
            let chains = partitions
                .iter()
                .filter_map(|id| self.0.get(id))
                .filter(|chain| chain.tables.contains(*table));
            let next = |first: u32, slots: SlotRange| {
                (u32::from(slots.first) == first && slots.first <= slots.last)
                    .then_some(u32::from(slots.last) + 1)
            };
            BTreeSet::from_iter(chains.map(|chain| chain.slots)).into_iter().try_fold(0, next)
                == Some(SlotRange::ALL.count().into())
        };
        TableIndex::all().filter(is_covered).collect()
    }

    /// Returns the first segment that any chain needs.
    pub fn first_segment(&self) -> Option<u64> {
        self.0.values().filter_map(|chain| Some(chain.since?.sequence)).min()
    }

    /// Drops all chains except those of the `wanted` partitions and their ancestors.
    pub fn retain(&mut self, mut wanted: BTreeSet<PartitionId>) {
        for (id, chain) in self.0.iter().rev() {
            if wanted.contains(id) {
                wanted.extend(chain.parents());
            }
        }
        self.0.retain(|id, _| wanted.contains(id));
    }

    /// Returns the eventual partitions of which a `reached` replica can be rebuilt.
    fn current_groups(&self, reached: &BTreeSet<PartitionId>) -> BTreeSet<PartitionId> {
        self.restorable()
            .intersection(reached)
            .filter_map(|id| Some(self.0[id].end.eventual?.0))
            .collect()
    }

    fn has_children(&self, id: PartitionId) -> bool {
        self.0.values().any(|chain| chain.parents().contains(&id))
    }

    /// Returns whether a chain starts from this partition's keys, or may yet turn out to. A chain's
    /// parents are unknown until its first entries have been read.
    fn may_have_children(&self, id: PartitionId, scope: &Scope) -> bool {
        let is_unread = |id| self.0.get(id).is_none_or(|chain| chain.end.position.index == 0);
        let mut strong = scope.iter().filter(|(_, one)| one.is_in_cuts || !one.is_serving);
        self.has_children(id)
            || !scope.get(&id).is_some_and(|one| one.is_serving)
                && strong.any(|(other, _)| is_unread(other))
    }
}

/// A snapshot that is being stored, or that waits to become a base.
#[derive(Clone, Debug)]
pub(crate) struct Upload {
    /// The open segment when the snapshot was requested. The snapshot includes all earlier
    /// segments.
    pub(crate) since: Mark,
    /// The snapshot and its log index, once it is stored.
    pub(crate) stored: Option<(Blob, u64)>,
}

impl Manifest {
    /// Returns the first manifest of an archive that the cluster `id` writes.
    pub fn first(cluster: &str, hash_seed: u64, id: u64) -> Manifest {
        let writer = ArchiveWriter { id, ..ArchiveWriter::default() };
        Manifest { cluster: cluster.into(), hash_seed, writer, ..Manifest::default() }
    }

    /// Returns the archive's eventual tables.
    pub fn eventual_tables(&self) -> TableSet {
        let chains = self.chains.0.values().filter(|chain| chain.end.eventual.is_some());
        chains.flat_map(|chain| chain.tables.iter()).collect()
    }

    /// Returns the time of this segment's cut, if it has a restorable one.
    pub fn time(&self) -> Option<Millis> {
        self.newest.filter(|(sequence, _)| *sequence == self.mark.sequence).map(|(_, time)| time)
    }

    /// Turns the manifest of a stored segment into the draft for the next one.
    pub(crate) fn advance(&mut self) {
        let events = std::mem::take(&mut self.events);
        if events.gap.is_some() || !events.landmarks.is_empty() {
            self.earlier_events = Some(self.mark.sequence);
        }
        self.mark.sequence = self.mark.sequence.saturating_add(1);
    }

    /// Turns the newest manifest into the one with which the cluster `id` takes over. A writer that
    /// cancels its own demotion keeps its chains, unless it `is_forced`.
    pub(crate) fn take_over(&mut self, id: u64, is_forced: bool) {
        self.advance();
        let (writer, is_own) = (&self.writer, self.writer.id == id);
        let is_lossless = !is_forced
            && (writer.final_epoch.is_some()
                || is_own && (writer.is_lossless || self.has_cut_of_writer()));
        // A forced promotion may follow one that took over, and then could not catch up.
        if is_own && is_forced && !self.has_cut_of_writer() {
            let timeline = self.writer.timeline;
            let last = self.writer.former.values_mut().filter(|one| one.sequence == timeline);
            last.for_each(|one| one.final_cut = None);
        }
        let final_epoch = self.writer.final_epoch.take();
        self.writer.is_lossless = is_lossless;
        if !is_own || is_forced {
            let final_cut = self.newest.filter(|_| is_lossless);
            let replacement = Replacement { sequence: self.mark.sequence, final_cut, final_epoch };
            self.writer.former.insert(std::mem::replace(&mut self.writer.id, id), replacement);
            self.writer.timeline = self.mark.sequence;
            (self.chains, self.finder, self.token, self.uploading_since) = Default::default();
        }
    }

    /// Returns whether the current writer has stored the newest cut.
    pub(crate) fn has_cut_of_writer(&self) -> bool {
        self.newest.is_some_and(|(cut, _)| cut >= self.writer.timeline)
    }

    /// Returns the latest move of tables, if a load from this cut's snapshots would replay it.
    pub(crate) fn move_after_snapshots(&self) -> Option<TableMove> {
        let (moved, mut needed) = (self.table_move?, self.chains.clone());
        needed.retain(self.chains.serving());
        needed.0.values().any(|chain| moved.is_in(chain)).then_some(moved)
    }

    /// Returns whether a standby can load every partition of `scope` from this cut alone. The last
    /// cut of a demotion must allow that, because no snapshots follow it.
    pub(crate) fn is_self_contained(&self, scope: &Scope) -> bool {
        let has_base =
            |id| self.chains.0.get(id).is_some_and(|chain| !matches!(chain.base, Base::Missing));
        self.time().is_some()
            && scope.iter().all(|(id, one)| !one.is_serving || has_base(id))
            && self.move_after_snapshots().is_none()
    }

    /// Extends a chain with the entries that follow its end.
    pub(crate) fn append(&mut self, id: PartitionId, run: &LogRun) {
        let (Some(chain), mut layout) = (self.chains.0.get_mut(&id), Default::default()) else {
            return;
        };
        chain.since.get_or_insert(self.mark);
        self.mark.volume = self.mark.volume.saturating_add(run.bytes.len() as u64);
        for (position, data) in run.iter() {
            let before = std::mem::replace(&mut chain.end.position, position);
            if position.timestamp > before.timestamp {
                self.backlog.first_write =
                    self.backlog.first_write.into_iter().chain([position.timestamp]).min();
            }
            self.finder.scan(id, [before, position], data, &mut layout);
        }
    }

    /// Records that a chain has all entries up to `end`.
    pub(crate) fn reach(&mut self, id: PartitionId, end: &LogEnd) {
        let Some(chain) = self.chains.0.get_mut(&id) else { return };
        let ((old_term, before), (term, after)) = (chain.end.replay_ms, end.replay_ms);
        if term == old_term {
            self.mark.replay_ms = self.mark.replay_ms.saturating_add(after.saturating_sub(before));
        }
        chain.end = end.clone();
    }

    /// Moves a chain to `end`, although the entries up to there are lost. The chain then needs a
    /// snapshot.
    pub(crate) fn skip(&mut self, id: PartitionId, end: &LogEnd) {
        let Some(chain) = self.chains.0.get_mut(&id) else { return };
        (chain.base, chain.since, chain.end) = (Base::Missing, None, end.clone());
        self.backlog.has_lost_entries |= end.eventual.is_none();
    }

    /// Records that the chains end at a cut, which is restorable if they can rebuild all of
    /// `scope`. The chains outside `reached` belong to unreachable replicas of eventual tables, and
    /// may be out of date.
    pub(crate) fn cut(
        &mut self,
        time: Millis,
        (scope, table_moves): (&Scope, u64),
        reached: &BTreeSet<PartitionId>,
        uploads: &mut BTreeMap<PartitionId, Upload>,
    ) {
        for txn in self.chains.0.values().flat_map(|chain| &chain.end.committed) {
            self.finder.decide(*txn, Decision::Commit);
        }
        for landmark in self.finder.take() {
            self.landmarks = self.landmarks.saturating_add(1);
            self.events.landmarks.push((self.landmarks, landmark));
        }
        if !self.events.landmarks.is_empty() {
            self.events.chains = self.chains.clone();
        }
        uploads.retain(|id, upload| !self.rebase(*id, upload, scope));
        // Only at a cut do all children have chains, which keep the deleted parents that they need.
        self.chains.retain(scope.keys().copied().collect());
        let lacks_catalog = matches!(self.catalog, Catalog::Partition(id) if !self.chains.restorable().contains(&id));
        // An unreachable replica must not stand in for a newer one that has lost entries.
        let current = self.chains.current_groups(reached);
        let is_outdated = |chain: &Chain| {
            matches!(chain.base, Base::Missing)
                && chain.end.eventual.is_some_and(|(group, _)| !current.contains(&group))
        };
        // Nor may a parent whose last entries are missing stand in for its children.
        let serving = self.chains.serving();
        let is_former = |id: &&PartitionId| {
            self.chains.0[id].end.eventual.is_none()
                && !scope.get(id).is_some_and(|one| one.is_in_cuts)
        };
        let former: Vec<_> = serving.iter().filter(is_former).collect();
        self.backlog.has_lost_entries |= former.iter().any(|id| !scope.contains_key(id));
        if lacks_catalog
            || !former.is_empty() && enabled(Rule::CutsExcludeFormerPartitions)
            || self.chains.0.values().any(is_outdated)
            || self.chains.tables_of(&serving)
                != scope.values().flat_map(|one| one.tables.iter()).collect()
        {
            return;
        }
        self.note_classes(scope, table_moves);
        let backlog =
            std::mem::replace(&mut self.backlog, Backlog { confirmed: time, ..Backlog::default() });
        match self.newest {
            None => self.oldest = self.mark.sequence,
            Some((_, previous)) => {
                let is_switchover = self.writer.is_lossless && !self.has_cut_of_writer();
                self.events.gap = backlog.gap(time, is_switchover);
                if time <= previous {
                    (self.era, self.era_began) = (self.mark.sequence, time);
                    self.earlier_eras_until = self.earlier_eras_until.max(previous);
                }
            }
        }
        let is_gap = self.events.gap.is_some_and(|gap| !gap.is_switchover);
        self.gaps = self.gaps.saturating_add(is_gap.into());
        self.newest = Some((self.mark.sequence, time));
        self.end_damage();
    }

    fn note_classes(&mut self, scope: &Scope, table_moves: u64) {
        let classes: BTreeMap<_, _> = scope
            .values()
            .filter(|one| one.is_in_cuts)
            .flat_map(|one| one.tables.iter().map(|table| (table, one.class)))
            .collect();
        if let Some((before, _)) = self.newest.filter(|_| {
            self.has_cut_of_writer() && (&classes, table_moves) != (&self.classes, self.table_moves)
        }) {
            let tables = TableIndex::all()
                .filter(|table| classes.get(table) != self.classes.get(table))
                .collect();
            self.table_move = Some(TableMove { before, after: self.mark.sequence, tables });
        } else if !self.has_cut_of_writer() && table_moves > 0 {
            // The logs may include a move from before the first cut. No earlier cut can stand in.
            let after = self.mark.sequence;
            self.table_move = Some(TableMove { before: after, after, tables: TableSet::default() });
        }
        (self.classes, self.table_moves) = (classes, table_moves);
    }

    /// Gives up the unreachable eventual replicas whose log spans more than `span_ms`, if another
    /// replica has their keys. They can take no snapshot, so they would keep retention from
    /// deleting any later segment.
    pub(crate) fn drop_stale_replicas(&mut self, reached: &BTreeSet<PartitionId>, span_ms: u64) {
        let (current, uptime) = (self.chains.current_groups(reached), self.mark.uptime);
        self.chains.0.retain(|id, chain| {
            reached.contains(id)
                || chain.end.eventual.is_none_or(|(group, _)| !current.contains(&group))
                || chain.since.is_none_or(|since| uptime.saturating_sub(since.uptime) <= span_ms)
        });
    }

    /// Makes a stored snapshot the base of a chain that has reached it. Returns whether the upload
    /// is finished with.
    fn rebase(&mut self, id: PartitionId, upload: &Upload, scope: &Scope) -> bool {
        // A sealed partition's snapshot may lack the keys that its children still need.
        let has_children = self.chains.may_have_children(id, scope);
        let Some(chain) = self.chains.0.get_mut(&id).filter(|_| !has_children) else { return true };
        // A standby learns a child's parents from the segment with its first entries.
        if !chain.parents().is_empty()
            && chain.since.is_some_and(|since| since.sequence == self.mark.sequence)
        {
            return false;
        }
        let Some((blob, index)) =
            upload.stored.clone().filter(|(_, index)| *index <= chain.end.position.index)
        else {
            return false;
        };
        (chain.base, chain.since) = (
            Base::Snapshot(blob, index),
            (index < chain.end.position.index).then_some(upload.since),
        );
        true
    }

    /// Returns the partitions that need a new snapshot, starting with those that cannot be
    /// restored. No chain's log should span more than `span_ms`, because retention cannot delete a
    /// segment that a chain needs.
    pub(crate) fn due_snapshots(&self, span_ms: u64) -> Vec<PartitionId> {
        let stored = self
            .chains
            .0
            .values()
            .filter_map(Chain::blob)
            .map(|blob| blob.bytes)
            .fold(0, u64::saturating_add);
        let is_long = |since: Mark| {
            self.mark.uptime.saturating_sub(since.uptime) > span_ms
                || self.mark.volume.saturating_sub(since.volume)
                    > stored.saturating_mul(2).max(REPLAY_BYTES)
                || self.mark.replay_ms.saturating_sub(since.replay_ms)
                    > REPLAY_MS.max(stored / LOADED_BYTES_PER_MS)
                    && enabled(Rule::SlowArchivesGetSnapshots)
        };
        let restorable = self.chains.restorable();
        let is_due = |(id, chain): &(&PartitionId, &Chain)| {
            let is_catalog = matches!(self.catalog, Catalog::Partition(catalog) if catalog == **id);
            (!chain.end.is_sealed || is_catalog && !self.chains.has_children(**id))
                && (!restorable.contains(id)
                    || !chain.parents().is_empty()
                    || chain.since.is_some_and(is_long)
                    || self.table_move.is_some_and(|moved| moved.is_in(chain)))
        };
        let mut due: Vec<_> = self.chains.0.iter().filter(is_due).map(|(id, _)| *id).collect();
        due.sort_by_key(|id| {
            (restorable.contains(id), self.chains.0[id].since.map(|since| since.sequence))
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::Archived;

    /// Partition 1 was replaced by 2, and that by 3. The leader of 2 is unreachable at a cut.
    #[test]
    fn sealed_partition_keeps_its_base_until_all_possible_children_have_been_read() {
        let (tables, slots) = (TableIndex::all().collect(), SlotRange::ALL);
        let scope = Scope::from([1, 2, 3].map(|id| {
            let is_serving = id == 3;
            let one = Archived { slots, tables, class: 0, is_in_cuts: is_serving, is_serving };
            (PartitionId(id), one)
        }));
        let chain = |parents: &[PartitionId], is_sealed| {
            let mut end = LogEnd { is_sealed, ..LogEnd::default() };
            end.position.index = 5;
            Chain { slots, tables, base: Base::Parents(parents.to_vec()), since: None, end }
        };
        let is_rebased = |second: Option<Chain>| {
            let mut manifest = Manifest::default();
            manifest.chains.0.insert(PartitionId(1), chain(&[], true));
            manifest.chains.0.extend(second.map(|chain| (PartitionId(2), chain)));
            manifest.chains.0.insert(PartitionId(3), chain(&[PartitionId(2)], false));
            let upload = Upload { since: manifest.mark, stored: Some((Blob::default(), 5)) };
            let mut uploads = BTreeMap::from([(PartitionId(1), upload)]);
            manifest.cut(Millis(1), (&scope, 0), &BTreeSet::new(), &mut uploads);
            manifest.chains.0[&PartitionId(1)].blob().is_some()
        };
        assert!(!is_rebased(None));
        assert!(!is_rebased(Some(chain(&[PartitionId(1)], true))));
        assert!(is_rebased(Some(chain(&[], true))));
    }
}
