//! Reads the primary cluster's archive into a standby cluster, from cut to cut.
//!
//! A *cut* is a consistent state of all the primary's partitions, and not every segment of the log
//! ends at one. The follower applies a segment only once the next cut is stored. If segment 8 has
//! half of a transaction and the cut is in segment 9, it waits for 9. Otherwise the loss of the
//! primary could leave the standby with that half for good.
//!
//! Where the log is *broken*, by missing entries, a lost object or a change of primary, the
//! follower loads the snapshots again.

use super::committer::{AppliedCut, Committer, LocalCluster};
use super::shadows::{
    CatalogCopy, NeededChain, Shadow, Shadows, confine, generations, needed_chains,
};
use crate::archive::{Archive, no_backup};
use crate::error::{ArchiveError, Result};
use crate::manifest::{ArchiveWriter, Base, Catalog, Chain, Manifest, Segment};
use crate::replay::READ_AHEAD;
use crate::role::may_discard_data;
use quorate_base::archive::RoleState;
use quorate_batch::Batch;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_base::ids::{Millis, PartitionId, TableSet};
use quorate_commands::standby::{RangeAction, RangeChange, pieces};
use quorate_logging::time;
use quorate_partition::replica::{ApplyResults, Replica};
use quorate_partition::snapshot::Restorer;
use quorate_partition::tail::LogRun;
use quorate_store::tables::ClientAccess;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The intervals between two requests for the next segment, and the time without one after which
/// the longer interval applies.
const POLL_BUSY: Duration = Duration::from_millis(250);
const POLL_IDLE: Duration = Duration::from_secs(1);
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// The interval between two listings, which show whether the next segment is lost rather than
/// unwritten.
const LIST_INTERVAL: Duration = Duration::from_secs(10);

/// The longest pause after a failed load.
const RELOAD_DELAY_MAX: Duration = Duration::from_secs(60);

/// The lag in ms from which the follower searches for the newest cut that is due, and downloads in
/// parallel.
const BEHIND_MS: u64 = 3_000;

/// The bytes of a snapshot that are decoded at once.
const DECODED_BYTES: usize = 256 << 10;

/// The reader of a standby. Its methods fail if the operator must act, or if another node has
/// become the follower.
pub struct Follower<'a> {
    archive: &'a Archive,
    /// The writer of the standby's partitions.
    pub committer: Committer<'a>,
    /// The standby's cluster id.
    id: u64,
    state: RoleState,
    shadows: Shadows,
    /// The last cut that the shadows have reached, unless they must be loaded.
    cut: Option<AppliedCut>,
    /// The new partitions whose parents are not sealed yet, as they first appeared. A later
    /// manifest may give them a snapshot, and then no longer names the parents.
    waiting: BTreeMap<PartitionId, Chain>,
    /// The entries of these partitions.
    early: Vec<(PartitionId, LogRun)>,
    /// The users and libraries that the standby has stored.
    catalog: Option<CatalogCopy>,
}

impl<'a> Follower<'a> {
    /// Continues from the checkpoint. After a forced demotion, it starts with a load instead.
    pub async fn new(
        archive: &'a Archive,
        committer: Committer<'a>,
        id: u64,
        state: RoleState,
    ) -> Result<Follower<'a>> {
        let mut cut = committer
            .stored
            .cut
            .filter(|_| !state.is_forced || committer.stored.epoch == committer.epoch);
        if cut.is_some_and(|cut| cut.archive != archive.codec.id) {
            return Err(ArchiveError::Usage(
                "the standby's data is from another archive: correct archive.url, or delete the \
                 data with `admin demote --force`"
                    .into(),
            ));
        }
        let shadows = Shadows::restore(&committer.read_shadows().await?, committer.hasher);
        cut = cut.filter(|_| shadows.is_some());
        Ok(Follower {
            archive,
            committer,
            id,
            state,
            shadows: shadows.unwrap_or_default(),
            cut,
            waiting: BTreeMap::new(),
            early: Vec::new(),
            catalog: None,
        })
    }

    /// Applies each cut once it is older than `delay`.
    pub async fn follow(&mut self, delay: Duration) -> Result<Infallible> {
        let (mut next, mut listed, mut found) = (0, None::<Instant>, Instant::now());
        let mut located = Instant::now();
        loop {
            let (now, due) = (self.committer.cluster.wall_clock(), self.due(delay));
            if self.cut.is_none() || listed.is_none_or(|at| at.elapsed() >= LIST_INTERVAL) {
                self.catch_up(due).await?;
                listed = Some(Instant::now());
            }
            let Some(cut) = self.cut else {
                self.report_current(now);
                sleep(POLL_IDLE).await;
                continue;
            };
            next = next.max(cut.sequence + 1);
            let segment = match self.archive.segment(next).await {
                // In an unmounted directory, the next segment is missing for good.
                Err(ArchiveError::Missing(_)) if located.elapsed() >= POLL_IDLE => {
                    self.archive.check_location().await?;
                    located = Instant::now();
                    None
                }
                Err(ArchiveError::Missing(_)) => None,
                segment => Some(segment?),
            };
            match segment.map(|segment| (segment.manifest.time(), segment)) {
                Some((None, _)) => next += 1,
                Some((Some(time), segment)) if time <= due => {
                    self.report_eventual_tables(&segment.manifest);
                    self.advance(segment).await?;
                    found = Instant::now();
                    listed.take_if(|_| time.0.saturating_add(BEHIND_MS) < due.min(now).0);
                    let delayed = time.0.saturating_add(delay.as_millis() as u64);
                    self.report_current(Millis(delayed).min(now));
                }
                Some((Some(time), _)) => {
                    let until =
                        Instant::now() + Duration::from_millis(time.0 - due.0).min(LIST_INTERVAL);
                    while Instant::now() < until {
                        self.report_current(self.committer.cluster.wall_clock());
                        sleep_until(until.min(Instant::now() + POLL_IDLE)).await;
                    }
                }
                None => {
                    self.report_current(now);
                    sleep(if found.elapsed() < IDLE_AFTER { POLL_BUSY } else { POLL_IDLE }).await;
                }
            }
        }
    }

    /// Returns the time of the latest state that a standby with this delay may have.
    pub fn due(&self, delay: Duration) -> Millis {
        match delay.as_millis() as u64 {
            0 => Millis::LATEST,
            delay => Millis(self.committer.cluster.wall_clock().0.saturating_sub(delay)),
        }
    }

    fn report_current(&self, time: Millis) {
        self.committer.report_applied();
        self.committer.cluster.status().send_modify(|status| status.newest = Some(time));
    }

    fn report_eventual_tables(&self, manifest: &Manifest) {
        let tables = manifest.eventual_tables().iter().filter(|_| manifest.writer.id != self.id);
        let tables = tables.map(u8::from).collect();
        self.committer.cluster.status().send_modify(|status| status.eventual_tables = tables);
    }

    /// Applies everything up to the newest cut that is not later than `due`, and returns that cut.
    pub async fn catch_up(&mut self, due: Millis) -> Result<Manifest> {
        let mut manifest = self.archive.head().await?.ok_or_else(no_backup)?;
        let last = manifest.mark.sequence;
        let is_due = |manifest: &Manifest| manifest.newest.is_some_and(|(_, time)| time <= due);
        if self.cut.is_some_and(|applied| applied.sequence > last) {
            return Err(ArchiveError::Usage(
                "the archive has lost segments that the standby has applied: check that \
                 archive.url is not an earlier copy"
                    .into(),
            ));
        }
        let has_own_data = self.committer.stored.cut.is_none() && !self.committer.is_loading();
        let replacement =
            manifest.writer.former.get(&self.id).copied().filter(|_| manifest.writer.id != self.id);
        // A load would then delete the only copy of a demoted primary's last writes.
        if has_own_data
            && manifest.writer.id != self.id
            && !may_discard_data(self.state, self.id, &manifest.writer)
        {
            self.archive.confirm_writer(&manifest.writer).await?;
            return Err(ArchiveError::Replaced);
        }
        let replaced_at =
            replacement.map(|one| one.sequence).or((manifest.writer.id == self.id).then_some(last));
        self.report_eventual_tables(&manifest);
        if !is_due(&manifest) {
            let oldest = self.archive.oldest_manifest(manifest.oldest, last).await?;
            if !is_due(&oldest) {
                return Err(oldest.newest.map_or_else(no_backup, |(_, time)| {
                    ArchiveError::Usage(format!(
                        "the archive begins at {}, which is less than archive.delay ago",
                        time::format(time)
                    ))
                }));
            }
            manifest = self.archive.search(oldest, last, is_due).await?;
        }
        let segment = self.archive.segment(manifest.newest.ok_or_else(no_backup)?.0).await?;
        let cut = segment.manifest.clone();
        // A demoted primary keeps its own data until a cut of its successor is due.
        let is_own = has_own_data
            && !(self.state.is_forced && replacement.is_some())
            && (cut.writer.id == self.id
                || due < Millis::LATEST && Some(cut.mark.sequence) < replaced_at);
        // The primary of an archive that has lost its newest segments uses their numbers again.
        self.cut.take_if(|applied| match applied.sequence.cmp(&cut.mark.sequence) {
            Ordering::Less => false,
            Ordering::Equal => Some(applied.time) != cut.time(),
            Ordering::Greater => Some(applied.time) < cut.time(),
        });
        if !is_own
            && self.committer.stored.access != ClientAccess::Open
            && self.cut.is_none_or(|applied| applied.sequence < cut.mark.sequence)
        {
            self.advance(segment).await?;
        }
        // A node that has restarted with an edited file may have changed the users.
        self.catalog = None;
        self.copy_catalog().await?;
        Ok(cut)
    }

    /// Applies everything up to a segment that has a cut.
    async fn advance(&mut self, segment: Segment) -> Result<()> {
        let goal = segment.manifest.clone();
        self.committer.check_tables(goal.classes.keys().copied().collect()).await?;
        self.check_size(&goal)?;
        if let Some(cut) = self.cut.filter(|cut| cut.timeline == goal.writer.timeline) {
            match self.replay(cut.sequence + 1, segment, true).await {
                Ok(true) => return Ok(()),
                Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                // A load gets past a segment that is lost or does not fit, but only if all
                // snapshots are newer.
                Err(error)
                    if goal.chains.first_segment().is_some_and(|first| {
                        self.cut.is_some_and(|cut| first <= cut.sequence + 1)
                    }) =>
                {
                    return Err(error);
                }
                _ => {}
            }
        }
        // The log also seems broken if the previous follower has committed between this one's reads of the
        // checkpoint and the shadows. A needless load would delay the standby for minutes.
        self.committer.check_current().await?;
        let (base, begun) = (self.base_of(&goal).await?, Instant::now());
        log::info!(target: "archive", "loading the primary's state of {}", time::format(goal.time().unwrap_or_default()));
        // The present state may be the last good copy, so a dry run must first show that the load
        // can succeed.
        for is_dry_run in [true, false].into_iter().skip(self.committer.is_loading().into()) {
            self.committer.is_dry_run = is_dry_run;
            if let Err(error) = self.load(&base, &goal).await {
                // Each attempt downloads the data again.
                self.committer
                    .cluster
                    .status()
                    .send_modify(|status| status.problem = Some(error.to_string()));
                sleep((begun.elapsed() * 4).min(RELOAD_DELAY_MAX)).await;
                return Err(error);
            }
        }
        log::info!(target: "archive", "the standby has loaded, and serves reads");
        Ok(())
    }

    /// Fails if the primary's keys do not fit. The size of a batch does not show that, because
    /// `COPY` is short.
    fn check_size(&self, manifest: &Manifest) -> Result<()> {
        let (size, capacity) = (
            needed_chains(manifest)
                .filter_map(|(_, chain, tables)| tables.map(|_| chain.end.mebibytes))
                .fold(0, u64::saturating_add),
            self.committer.cluster.capacity(),
        );
        if size <= capacity {
            return Ok(());
        }
        Err(ArchiveError::Usage(format!(
            "the primary's log reaches {size} MiB of keys, but only {capacity} MiB fit: give the \
             nodes more memory, or add nodes"
        )))
    }

    /// Commits at a cut. The users come first, so that no key is readable under older rules.
    async fn commit(&mut self, cut: AppliedCut) -> Result<()> {
        self.copy_catalog().await?;
        self.committer.commit_cut(cut, self.shadows.save()).await
    }

    /// Applies the segments from `first` up to `last`. If `is_visible`, clients may see the states
    /// in between. Returns false if the log is broken.
    async fn replay(&mut self, first: u64, last: Segment, is_visible: bool) -> Result<bool> {
        let (archive, goal) = (self.archive, last.manifest.mark.sequence);
        let earlier = stream::iter(first..goal)
            .map(|sequence| archive.segment(sequence))
            .buffered(self.read_ahead(first, &last.manifest).await?);
        let mut segments = earlier.chain(stream::iter([Ok(last)]));
        while let Some(Segment { manifest, runs }) = segments.try_next().await? {
            if !self.apply_segment(&manifest, runs, is_visible).await? {
                return Ok(false);
            }
            let Some(cut) = self.describe(&manifest) else { continue };
            let Some(deferred) = self.shadows.reach_cut(&manifest) else { return Ok(false) };
            // The archive may lack the last entries of a partition that has no table left.
            let (mut flush, moved) =
                (Batch::new(), manifest.table_move.filter(|moved| moved.after == cut.sequence));
            moved.iter().for_each(|moved| {
                RangeChange::new(RangeAction::Clear, moved.tables.iter()).push(&mut flush)
            });
            for changes in [flush].into_iter().chain(deferred) {
                self.committer.add(&changes).await?;
            }
            self.cut = Some(cut);
            if cut.sequence == goal || is_visible && self.committer.is_due() {
                self.commit(cut).await?;
            }
        }
        Ok(true)
    }

    /// Returns how many segments to download at once, so that they take about as much memory as a
    /// batch.
    async fn read_ahead(&self, first: u64, last: &Manifest) -> Result<usize> {
        let count @ 3.. = last.mark.sequence.saturating_sub(first) else { return Ok(2) };
        let bytes =
            last.mark.volume.saturating_sub(self.archive.manifest(first).await?.mark.volume);
        Ok((self.committer.bytes_max / (bytes / count).max(1) as usize).clamp(2, READ_AHEAD))
    }

    async fn apply_segment(
        &mut self,
        manifest: &Manifest,
        runs: Vec<(PartitionId, LogRun)>,
        is_visible: bool,
    ) -> Result<bool> {
        // The log of a lone partition passes only through states that the primary had.
        let is_lone = manifest
            .chains
            .0
            .values()
            .filter(|chain| chain.end.eventual.is_none() && !chain.end.is_sealed)
            .count()
            == 1
            && self.shadows.serving() == 1;

        for (id, _) in
            runs.iter().filter(|(id, run)| run.start.index == 0 && !self.shadows.0.contains_key(id))
        {
            let is_new = |chain: &&Chain| {
                matches!(chain.base, Base::Parents(_)) && chain.end.eventual.is_none()
            };
            self.waiting
                .extend(manifest.chains.0.get(id).filter(is_new).map(|chain| (*id, chain.clone())));
        }
        self.early.extend(runs);
        loop {
            let runs =
                self.early.extract_if(.., |(id, _)| self.shadows.0.contains_key(id)).collect();
            if !self.apply_runs(manifest, runs, is_visible && is_lone).await? {
                return Ok(false);
            }
            let before = self.waiting.len();
            self.waiting
                .retain(|id, chain| !self.shadows.add_new(*id, chain, self.committer.hasher));
            if self.waiting.len() == before {
                break;
            }
        }

        self.waiting.retain(|id, _| manifest.chains.0.contains_key(id));
        self.early.retain(|(id, _)| self.waiting.contains_key(id));
        Ok(self.early.iter().map(|(_, run)| run.bytes.len()).sum::<usize>()
            + self.shadows.deferred_bytes()
            <= 2 * self.committer.bytes_max)
    }

    async fn apply_runs(
        &mut self,
        manifest: &Manifest,
        runs: Vec<(PartitionId, LogRun)>,
        may_commit: bool,
    ) -> Result<bool> {
        self.check_size(manifest)?;
        let mut results = ApplyResults::default();
        for (id, run) in runs {
            let (Some(shadow), mut before) = (self.shadows.0.get_mut(&id), run.start) else {
                continue;
            };
            for (after, entry) in run.iter() {
                if shadow
                    .apply([std::mem::replace(&mut before, after), after], entry, &mut results)
                    .is_none()
                {
                    return Ok(false);
                }
            }
            self.committer.add(&shadow.take_changes()).await?;
            if may_commit && self.shadows.deferred_bytes() == 0 && self.committer.is_due() {
                self.committer.commit_part(ClientAccess::ReadOnly).await?;
            }
        }
        for changes in self.shadows.apply_committed(manifest) {
            self.committer.add(&changes).await?;
        }
        Ok(true)
    }

    fn describe(&self, manifest: &Manifest) -> Option<AppliedCut> {
        let catalog = if let Catalog::Partition(id) = manifest.catalog { Some(id) } else { None };
        Some(AppliedCut {
            time: manifest.time()?,
            archive: self.archive.codec.id,
            timeline: manifest.writer.timeline,
            sequence: manifest.mark.sequence,

            catalog,
        })
    }

    /// Replaces all keys with the state at the cut `goal`, starting from the snapshots of `base`.
    async fn load(&mut self, base: &Manifest, goal: &Manifest) -> Result<()> {
        let (archive, last) = (self.archive, base.mark.sequence);
        (self.shadows, self.cut, self.waiting, self.early) = Default::default();
        self.committer.begin_load().await?;
        for (number, chains) in generations(base).iter().enumerate() {
            self.load_chains(base, chains, number > 0).await?;
        }
        // Deferred changes would mean that a table has moved within these logs.
        let cut = self
            .shadows
            .reach_cut(base)
            .filter(Vec::is_empty)
            .and(self.describe(base))
            .ok_or_else(needs_snapshots)?;
        self.cut = Some(cut);
        if last == goal.mark.sequence {
            self.commit(cut).await?;
        } else if !self.replay(last + 1, archive.segment(goal.mark.sequence).await?, false).await? {
            return Err(needs_snapshots());
        }
        Ok(())
    }

    /// Loads one of the [`generations`] of a cut. If it `is_later` than the first, its snapshots
    /// must replace keys.
    async fn load_chains(
        &mut self,
        cut: &Manifest,
        chains: &[NeededChain<'_>],
        is_later: bool,
    ) -> Result<()> {
        let (archive, last) = (self.archive, cut.mark.sequence);
        // Each snapshot is loaded where its log begins, because earlier segments may have lost
        // entries.
        let start = |chain: &Chain| chain.since.map_or(last, |since| since.sequence.min(last));
        let first = chains.iter().map(|(_, chain, _)| start(chain)).min().unwrap_or(last);
        let mut segments = stream::iter(first..=last)
            .map(|sequence| archive.segment(sequence))
            .buffered(self.read_ahead(first, cut).await?);
        while let Some(Segment { manifest, mut runs }) = segments.try_next().await? {
            for &(id, chain, tables) in
                chains.iter().filter(|(_, chain, _)| start(chain) == manifest.mark.sequence)
            {
                self.check_size(&manifest)?;
                if !chain.parents().is_empty() {
                    self.shadows
                        .add_new(id, chain, self.committer.hasher)
                        .then_some(())
                        .ok_or_else(needs_snapshots)?;
                    continue;
                }
                if let Some(tables) = tables.filter(|_| is_later) {
                    let mut clear = Batch::new();
                    RangeChange::new(RangeAction::Clear, tables.iter()).push(&mut clear);
                    self.committer.add(&confine(clear, chain.slots, tables)).await?;
                }
                self.load_snapshot(id, chain, tables).await?;
            }
            runs.retain(|(id, _)| {
                chains.iter().any(|(own, chain, _)| own == id && chain.since.is_some())
            });
            self.apply_runs(&manifest, runs, false)
                .await?
                .then_some(())
                .ok_or_else(needs_snapshots)?;
        }
        Ok(())
    }

    /// Returns the latest cut up to `goal` whose snapshots follow all moves of tables. A recent
    /// move is then replayed like a new one.
    async fn base_of(&self, goal: &Manifest) -> Result<Manifest> {
        let mut base = goal.clone();
        while let Some(moved) = base.move_after_snapshots() {
            let earlier = self
                .archive
                .manifest(moved.before)
                .await?
                .newest
                .filter(|(cut, _)| (goal.writer.timeline..base.mark.sequence).contains(cut));
            base = self.archive.manifest(earlier.ok_or_else(needs_snapshots)?.0).await?;
        }
        Ok(base)
    }

    /// Creates a shadow, and adds the keys of its snapshot unless it serves no `tables`.
    async fn load_snapshot(
        &mut self,
        id: PartitionId,
        chain: &Chain,
        tables: Option<TableSet>,
    ) -> Result<()> {
        let (hasher, now) = (self.committer.hasher, self.committer.cluster.wall_clock());
        let Base::Snapshot(blob, index) = &chain.base else {
            self.shadows
                .0
                .insert(id, Shadow::new(Replica::new(id, hasher), 0, chain.slots, tables));
            return Ok(());
        };
        let (mut restorer, damaged) =
            (Restorer::new(id, hasher, blob.bytes).without_keys(), |problem| {
                ArchiveError::damaged(&blob.directory, problem)
            });
        for number in 0..blob.parts {
            for chunk in self.archive.read(&blob.part(number)).await?.chunks(DECODED_BYTES) {
                restorer.push(chunk).map_err(damaged)?;
                for key in restorer.take_keys().iter().filter(|_| tables.is_some()) {
                    for piece in pieces(key, hasher, now) {
                        self.committer.add(&piece).await?;
                    }
                }
            }
        }
        let (replica, own, mut definitions) =
            (restorer.finish().map_err(damaged)?, tables.unwrap_or_default(), Batch::new());
        own.iter()
            .for_each(|table| RangeChange::define(replica.tables(), table).push(&mut definitions));
        self.committer.add(&confine(definitions, chain.slots, own)).await?;
        self.shadows.0.insert(id, Shadow::new(replica, *index, chain.slots, tables));
        Ok(())
    }

    async fn copy_catalog(&mut self) -> Result<()> {
        let catalog = self.cut.and_then(|cut| self.shadows.catalog(cut.catalog?));
        if let Some(copy) = catalog.as_ref().filter(|_| catalog != self.catalog) {
            self.committer.cluster.copy_catalog(copy).await?;
        }
        self.catalog = catalog;
        Ok(())
    }
}

fn needs_snapshots() -> ArchiveError {
    ArchiveError::Unavailable(
        "waiting for the primary's next snapshots: if it is lost, use `admin restore` on a new \
         cluster, or `admin promote --force` for this standby's older state"
            .into(),
    )
}

/// Makes the cluster `id` the archive's writer, if it already is or if the present writer
/// `may_be_replaced`. Returns the writer afterwards.
///
/// This cluster and the old writer both try to create the next segment, and the store accepts only
/// one. If this cluster wins, the old writer can store nothing further. If this cluster loses, it
/// tries again with the following segment.
///
/// `forced_at` is the time of a forced promotion, which may be long before this call.
///
/// # Errors
/// Fails if the location has lost the archive, or if the cluster's role has changed.
pub async fn take_over(
    archive: &Archive,
    cluster: &dyn LocalCluster,
    (id, forced_at): (u64, Option<Millis>),
    may_be_replaced: impl Fn(&ArchiveWriter) -> bool,
) -> Result<ArchiveWriter> {
    loop {
        let mut manifest = archive.head().await?.ok_or_else(no_backup)?;
        if manifest.writer.id != id && !may_be_replaced(&manifest.writer) {
            archive.confirm_writer(&manifest.writer).await?;
            return Ok(manifest.writer);
        }
        // The cluster may have been promoted and demoted while this node was paused.
        cluster.confirm_role().await?;
        manifest.take_over(id, forced_at.is_some());
        manifest.writer.promoted_at = forced_at.unwrap_or_else(|| cluster.wall_clock());
        match archive.create_checked(&archive.seal_segment(&manifest, Default::default())?).await {
            Err(ArchiveError::Exists(_)) => {}
            created => return created.map(|()| manifest.writer),
        }
    }
}
