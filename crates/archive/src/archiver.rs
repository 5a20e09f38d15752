//! The archiver, which copies a running cluster into its archive in object storage.
//!
//! Six loops run concurrently, so that the log does not wait for a slow snapshot. They:
//!
//! - store the new log entries as a *segment*, about once a second;
//! - store snapshots;
//! - delete expired objects;
//! - read the stored objects back, to find lost ones;
//! - renew the [token](Source::renew_token) that locks out clusters started from copied disks;
//! - watch for another writer, and for the loss of the location.
//!
//! An object counts as stored once the location has been found to have this archive, and the object
//! has been read back. Only then does the status advance, and do the replicas free their entries.
//!
//! The newest segment records the archiver's progress, so any node can take over. Suppose that node
//! 2 takes over after segment 7 while node 1 still runs. Both try to create segment 8, and the
//! store accepts only one. Either version is correct, because both have only committed entries. The
//! loser must start again from the stored segment.

mod scrub;

use crate::archive::{Archive, PART_BYTES, PackedRuns, segment_name};
use crate::error::{ArchiveError, Result};
use crate::manifest::{Base, Blob, Catalog, Chain, Manifest, Upload};
use crate::pacing::{CutPacer, INTERVAL};
use crate::retention;
use crate::source::{ChunkRequest, Request, Response, Scope, Source};

use futures::future::{join_all, try_join5};
use quorate_base::archive::ArchiveStatus;
use quorate_base::ids::{Millis, PartitionId};
use quorate_partition::tail::LogEnd;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The timeouts for the end of a log, and for entries or a chunk of a snapshot.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a chain waits before it counts entries as lost. A deposed leader briefly reports a log
/// that is too short, and the only follower with the entries may be briefly unreachable.
const BEHIND_MAX: Duration = Duration::from_secs(5);

/// The number of partitions whose entries are requested at once.
const READS_MAX: usize = 8;

/// The longest period that a restore replays after a snapshot, unless the retention is shorter.
const SNAPSHOT_SPAN_MAX: Duration = Duration::from_secs(24 * 3600);

/// The longest interval between two searches for objects to delete.
const CLEANUP_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The interval between two tokens while the cluster has writes.
const TOKEN_INTERVAL: Duration = Duration::from_secs(30);

/// The interval at which an idle primary notices a promotion, or the loss of its archive. A busy one
/// notices both at its next segment.
const WATCH_INTERVAL: Duration = Duration::from_secs(15);

const UPLOADING: &str = "snapshots are being uploaded";

/// The fixed inputs of an archiver.
#[derive(Clone, Debug)]
pub struct ArchiverSetup {
    /// The role's epoch if the cluster has stopped accepting writes. The archiver then stores a
    /// final cut.
    pub demotion: Option<u32>,
    /// The partition with the catalog, if it has a log.
    pub catalog: Option<PartitionId>,
    /// How long each moment stays restorable.
    pub retention: Duration,
    /// The size in bytes at which a segment is stored without waiting for the next cut.
    pub segment_bytes: usize,
}

/// Continues an archive after `head`, its newest manifest, whose writer must be this cluster.
/// Returns the segment and the time of the final cut, once a demoted cluster has stored it.
///
/// The store should [retry](crate::store::RetryingStore) by itself.
///
/// # Errors
/// Fails if the location has lost the archive, or if another archiver has advanced it. The caller
/// should then start again.
pub async fn run(
    archive: &Archive,
    head: Manifest,
    source: &dyn Source,
    setup: &ArchiverSetup,
    status: &watch::Sender<ArchiveStatus>,
) -> Result<Option<(u64, Millis)>> {
    // Another node has finished this demotion. A further segment would revoke its final cut, on
    // which the standby's promotion may already rely.
    if setup.demotion.is_some() && head.writer.final_epoch == setup.demotion {
        return Ok(head.newest);
    }
    let (stored, mut draft) = (head.mark.sequence, head);
    draft.advance();
    draft.writer.final_epoch = None;
    draft.token = source.renew_token(draft.token).await?;
    draft.catalog = setup.catalog.map_or(Catalog::None, Catalog::Partition);
    let archiver = Archiver {
        archive,
        source,
        setup,
        status,
        started: (Instant::now(), draft.mark.uptime),
        stored: Cell::new(stored),
        is_edited: Cell::new(false),
        is_listed: Cell::new(false),
        is_watching: Cell::new(false),
        draft: RefCell::new(draft),
        uploads: RefCell::default(),
    };
    let log = LogWriter {
        archiver: &archiver,
        runs: PackedRuns::default(),
        behind: BTreeMap::new(),
        skipped: BTreeMap::new(),
        scope: Scope::new(),
        reached: BTreeSet::new(),
        pacer: CutPacer::new(Instant::now()),
    };
    let others = try_join5(
        archiver.store_snapshots(),
        archiver.delete_expired(),
        archiver.scrub(),
        archiver.renew_tokens(),
        archiver.watch_for_writers(),
    );
    tokio::select! {
        biased;
        finished = log.run() => finished.map(|()| archiver.draft.borrow().newest),
        Err(error) = others => Err(error),
    }
}

/// The state that the loops share.
struct Archiver<'a> {
    archive: &'a Archive,
    source: &'a dyn Source,
    setup: &'a ArchiverSetup,
    status: &'a watch::Sender<ArchiveStatus>,
    /// The start of this archiver, and the archive's uptime then.
    started: (Instant, u64),
    /// The manifest of the next segment.
    draft: RefCell<Manifest>,
    /// The number of the last stored segment.
    stored: Cell<u64>,
    /// Whether the draft must be stored even if the cluster is idle.
    is_edited: Cell<bool>,
    /// Whether the objects of earlier archivers have been found to exist. Until then, the status
    /// calls nothing restorable.
    is_listed: Cell<bool>,
    /// Whether a check of the location awaits the store's reply. The status of an idle cluster does
    /// not advance meanwhile.
    is_watching: Cell<bool>,
    uploads: RefCell<BTreeMap<PartitionId, Upload>>,
}

impl Archiver<'_> {
    fn span_ms(&self) -> u64 {
        (self.setup.retention / 2).min(SNAPSHOT_SPAN_MAX).as_millis() as u64
    }

    fn edit(&self, change: impl FnOnce(&mut Manifest)) {
        change(&mut self.draft.borrow_mut());
        self.is_edited.set(true);
    }

    fn report(&self, problem: String) {
        self.status.send_modify(|status| status.problem = Some(problem));
    }

    /// Returns the archive's uptime in ms.
    fn uptime(&self) -> u64 {
        let (started, uptime) = self.started;
        uptime.saturating_add(started.elapsed().as_millis() as u64)
    }

    /// Reports what a stored draft can restore. `confirmed` is a later time at which its newest cut
    /// was still the cluster's state.
    fn publish(&self, draft: &Manifest, confirmed: Option<Millis>) {
        self.status.send_modify(|status| {
            status.gaps = draft.gaps;
            if let Some(damage) = draft.open_damage() {
                status.newest = damage.from;
                status.problem =
                    Some(format!("{} is missing or damaged; {UPLOADING}", damage.object));
            } else if self.is_listed.get() {
                status.newest = confirmed.or(status.newest).or(draft.last_restorable());
            }
        });
    }

    async fn store_snapshots(&self) -> Result<Infallible> {
        let span_ms = self.span_ms();
        loop {
            sleep(INTERVAL / 2).await;
            let mut tried = BTreeSet::new();
            let mut next = || {
                self.draft
                    .borrow()
                    .due_snapshots(span_ms)
                    .into_iter()
                    .find(|id| !self.uploads.borrow().contains_key(id) && tried.insert(*id))
            };
            while let Some(id) = next() {
                let (since, index) = {
                    let draft = self.draft.borrow();
                    (draft.mark, draft.chains.0[&id].end.position.index)
                };
                self.uploads.borrow_mut().insert(id, Upload { since, stored: None });
                let stored = self
                    .store_snapshot(id, index, Blob::new(since.sequence, id, self.source.now().0))
                    .await?;
                // The upload is gone if the chain has lost entries meanwhile.
                let mut uploads = self.uploads.borrow_mut();
                if uploads.remove(&id).is_some() && stored.is_some() {
                    uploads.insert(id, Upload { since, stored });
                }
            }
        }
    }

    /// Copies a snapshot that includes the entry `index` from the leader's disk. Returns `None` if
    /// that node fails.
    async fn store_snapshot(
        &self,
        id: PartitionId,
        index: u64,
        mut blob: Blob,
    ) -> Result<Option<(Blob, u64)>> {
        let Some(&node) = self.source.replicas(id).first() else { return Ok(None) };
        let (mut request, mut part, begun) =
            (ChunkRequest { index, offset: 0 }, Vec::new(), Instant::now());
        while self.uploads.borrow().contains_key(&id) {
            let (index, chunk) =
                match timeout(READ_TIMEOUT, self.source.send(node, id, Request::Snapshot(request)))
                    .await
                {
                    Ok(Some(Response::Chunk(index, chunk))) => (index, chunk),
                    Ok(Some(Response::Pending))
                        if self.source.replicas(id).first() == Some(&node) =>
                    {
                        sleep((begun.elapsed() / 4).clamp(INTERVAL / 100, INTERVAL)).await;
                        continue;
                    }
                    _ => break,
                };
            request = ChunkRequest { index, offset: request.offset + chunk.len() as u64 };
            part.extend_from_slice(&chunk);
            if chunk.is_empty() || part.len() >= PART_BYTES.min(self.setup.segment_bytes) {
                let object = self.archive.seal_part(&mut blob, &std::mem::take(&mut part))?;
                self.archive.create_checked(&object).await?;
            }
            if chunk.is_empty() {
                return Ok(Some((blob, index)));
            }
        }
        Ok(None)
    }

    async fn watch_for_writers(&self) -> Result<Infallible> {
        loop {
            sleep(WATCH_INTERVAL).await;
            self.is_watching.set(true);
            self.archive.check_location().await?;
            if let Ok(Some(last)) = self.archive.last_sequence().await
                && last >= self.draft.borrow().mark.sequence
            {
                return Err(ArchiveError::Exists(segment_name(last)));
            }
            self.is_watching.set(false);
        }
    }

    async fn renew_tokens(&self) -> Result<Infallible> {
        loop {
            // The renewal is a write itself, and must not count as a reason for the next one.
            sleep(2 * INTERVAL).await;
            let volume = self.draft.borrow().mark.volume;
            while self.draft.borrow().mark.volume == volume {
                sleep(TOKEN_INTERVAL).await;
            }
            let previous = self.draft.borrow().token;
            if let Ok(token) = self.source.renew_token(previous).await {
                self.edit(|draft| draft.token = token);
                // The catalog keeps only the last few tokens, and must not forget the one in the
                // newest segment.
                let next = self.draft.borrow().mark.sequence;
                while self.stored.get() < next {
                    sleep(INTERVAL).await;
                }
            }
        }
    }

    async fn delete_expired(&self) -> Result<Infallible> {
        let (mut cleaned, interval) = (None, (self.setup.retention / 8).min(CLEANUP_INTERVAL_MAX));
        loop {
            sleep(interval).await;
            if let Err(error) = self.expire(&mut cleaned).await {
                log::warn!(target: "archive", "cannot delete old objects: {error}");
            }
        }
    }

    /// Lets the replicas of a partition free the entries up to an index.
    fn release(&self, id: PartitionId, index: u64) {
        for node in self.source.replicas(id) {
            drop(self.source.send(node, id, Request::Release(index)));
        }
    }

    /// Deletes the objects before the draft's oldest cut, unless that cut is `cleaned`, and chooses
    /// a later one.
    async fn expire(&self, cleaned: &mut Option<u64>) -> Result<()> {
        let (sequence, last) = (self.draft.borrow().oldest, self.stored.get());
        let uptime = self.uptime().checked_sub(self.setup.retention.as_millis() as u64);
        let has_cut = self.draft.borrow().newest.is_some() && sequence <= last;
        let Some(uptime) = uptime.filter(|_| has_cut) else { return Ok(()) };
        self.archive.check_location().await?;
        let oldest = self.archive.oldest_manifest(sequence, last).await?;
        if *cleaned != Some(sequence) && oldest.mark.sequence == sequence {
            retention::delete_before(self.archive, &oldest).await?;
            *cleaned = Some(sequence);
        }
        let needed = retention::oldest_needed(self.archive, oldest, last, uptime).await?;
        if needed > self.draft.borrow().oldest {
            self.edit(|draft| draft.oldest = needed);
        }
        Ok(())
    }
}

/// The ends of some partitions' logs.
type Ends = BTreeMap<PartitionId, LogEnd>;

/// The loop that stores the segments.
struct LogWriter<'a> {
    archiver: &'a Archiver<'a>,
    /// The entries of the next segment.
    runs: PackedRuns,
    /// The partitions that may have lost entries, each with the time of the first sign.
    behind: BTreeMap<PartitionId, Instant>,
    /// The chains that have skipped entries, each with its last index if it was restorable. The
    /// warning waits until the segment is stored, because a deposed archiver also misses the
    /// entries that its successor has released.
    skipped: BTreeMap<PartitionId, Option<u64>>,
    /// The partitions of the last cut, or none if the chains have moved on since.
    scope: Scope,
    /// The partitions that the last cut has reached. One more may make the next cut restorable.
    reached: BTreeSet<PartitionId>,
    pacer: CutPacer,
}

impl LogWriter<'_> {
    /// Returns after the final cut.
    async fn run(mut self) -> Result<()> {
        let Archiver { archive, draft, setup, .. } = self.archiver;
        archive.check_conditional_writes().await?;
        loop {
            let (begun, volume) = (Instant::now(), draft.borrow().mark.volume);
            draft.borrow_mut().mark.uptime = self.archiver.uptime();
            self.round(begun).await?;
            if draft.borrow().writer.final_epoch.is_some() {
                return Ok(());
            }
            // The replicas have limited memory for entries, so a bulk load needs shorter rounds.
            let is_busy = draft.borrow().mark.volume - volume > setup.segment_bytes as u64 / 2;
            let period = if is_busy { INTERVAL / 4 } else { INTERVAL };
            sleep_until(self.pacer.next_round(begun, period)).await;
        }
    }

    /// Stores the new entries, with a cut if one is possible. Sends nothing to the store if nothing
    /// has changed.
    async fn round(&mut self, begun: Instant) -> Result<()> {
        let Archiver { source, draft, uploads, is_edited, .. } = self.archiver;
        let (scope, is_demoting) = (source.scope(), self.archiver.setup.demotion.is_some());
        let (strong, others): (Vec<_>, Vec<_>) = scope.keys().partition(|id| scope[id].is_in_cuts);
        let (mut time, mut ends) = (source.now(), self.poll(&strong).await);
        // The logs of unchanged partitions still end at the last cut, and a lone partition is
        // always at a cut.
        let is_unchanged = scope == self.scope && self.has_reached(&ends);
        let mut is_cut = is_unchanged
            || scope.values().filter(|one| one.is_serving).count() == 1
            || strong.is_empty();
        if !is_cut
            && ends.len() == strong.len()
            && let Some(locked) = self.lock(&strong, begun).await
        {
            (ends, time, is_cut) =
                (strong.iter().copied().zip(locked).collect(), source.now(), true);
        }
        is_cut &= scope == source.scope();
        ends.extend(self.poll(&others).await);
        // Time without a leader does not count towards `BEHIND_MAX`.
        self.behind.retain(|id, _| ends.contains_key(id));

        let has_snapshot = uploads
            .borrow()
            .iter()
            .any(|(id, upload)| upload.stored.is_some() && ends.contains_key(id));

        let has_work = !is_unchanged
            || !self.has_reached(&ends)
            || has_snapshot
            || ends.keys().any(|id| !self.reached.contains(id))
            || is_edited.get()
            || is_demoting;
        if has_work {
            self.scope.clear();
            self.copy_logs(&scope, &mut ends).await?;
        }
        // A sealed partition is deleted once it has freed its entries. It may have missed that
        // request, or have refilled them at a restart.
        for (id, end) in
            ends.iter().filter(|(id, end)| end.is_sealed && !self.runs.partitions.contains(id))
        {
            self.archiver.release(*id, end.position.index);
        }
        let absent = strong.iter().find(|id| ends.get(id).is_none_or(|end| end.is_sealed));
        if let Some(id) = absent {
            self.archiver.report(format!("partition {id} is unavailable"));
        }
        if absent.is_some() || !is_cut {
            return if self.runs.bytes == 0 { Ok(()) } else { self.store_segment().await };
        }
        let mut awaited = None;
        if has_work {
            let reached = ends.into_keys().collect();
            // A demotion waits until two consecutive rounds have reached every replica of an
            // eventual table, because each may have writes that no other has. Only Sessions reject
            // new writes to such a table, so writes in flight need the extra round to arrive.
            let lacks = |id: &&PartitionId| {
                scope[id].is_serving
                    && !(self.reached.contains(id) && BTreeSet::contains(&reached, id))
            };
            awaited = scope.keys().find(lacks).filter(|_| is_demoting).map(|id| {
                format!(
                    "waiting for partition {id} on node {}",
                    source.replicas(*id).first().map_or(0, |node| node.0)
                )
            });
            is_edited.set(false);
            draft.borrow_mut().drop_stale_replicas(&reached, self.archiver.span_ms());
            draft.borrow_mut().cut(
                time,
                (&scope, source.table_moves()),
                &reached,
                &mut uploads.borrow_mut(),
            );
            let is_listed = self.archiver.is_listed.get();
            if is_demoting && !(is_listed && draft.borrow().is_self_contained(&scope)) {
                awaited.get_or_insert(UPLOADING.into());
            }
            draft.borrow_mut().writer.final_epoch =
                self.archiver.setup.demotion.filter(|_| awaited.is_none());
            self.store_segment().await?;
            (self.scope, self.reached) = (scope, reached);
        }
        let (archiver, mut draft) = (self.archiver, draft.borrow_mut());
        if draft.newest.is_none_or(|(sequence, _)| sequence + 1 != draft.mark.sequence) {
            archiver.report(UPLOADING.into());
            archiver.publish(&draft, None);
        } else if archiver.is_listed.get() && (has_work || !archiver.is_watching.get()) {
            draft.backlog.confirmed = time;
            archiver.status.send_modify(|status| status.problem = awaited);
            archiver.publish(&draft, Some(time));
        }
        Ok(())
    }

    fn has_reached(&self, ends: &Ends) -> bool {
        let draft = self.archiver.draft.borrow();
        ends.iter().all(|(id, end)| draft.chains.0.get(id).is_some_and(|chain| chain.end == *end))
    }

    /// Returns the ends that the leaders of these partitions report, without any lock.
    async fn poll(&self, partitions: &[PartitionId]) -> Ends {
        let source = self.archiver.source;
        let poll = async |id: &PartitionId| match timeout(
            POLL_TIMEOUT,
            source.send(
                *source.replicas(*id).first()?,
                *id,
                Request::End { is_demoting: self.archiver.setup.demotion.is_some() },
            ),
        )
        .await
        {
            Ok(Some(Response::End(end))) => Some((*id, end)),
            _ => None,
        };
        join_all(partitions.iter().map(poll)).await.into_iter().flatten().collect()
    }

    /// Returns the ends of these partitions at one instant, unless the last attempt was too recent.
    async fn lock(&mut self, partitions: &[PartitionId], round: Instant) -> Option<Vec<LogEnd>> {
        let begun = Instant::now();
        let ends = self.archiver.source.cut(partitions, self.pacer.allowed_wait(begun)?).await;
        if ends.is_some() {
            self.pacer.succeeded(round, begun.elapsed());
        } else {
            self.pacer.failed(Instant::now());
            self.archiver.report(
                "a long transaction or a slow disk keeps the partitions from being locked together"
                    .into(),
            );
        }
        ends
    }

    /// Extends the chains to `ends`, and removes the ends that could not be reached.
    async fn copy_logs(&mut self, scope: &Scope, ends: &mut Ends) -> Result<()> {
        let Archiver { draft, setup, .. } = self.archiver;
        for (id, one) in scope.iter().filter(|(id, _)| ends.contains_key(id)) {
            let end = LogEnd { eventual: ends[id].eventual, ..LogEnd::default() };
            let new = Chain {
                slots: one.slots,
                tables: one.tables,
                base: Base::Missing,
                since: None,
                end,
            };
            draft.borrow_mut().chains.0.entry(*id).or_insert(new).tables = one.tables;
        }
        let mut open: Vec<_> = ends.keys().copied().collect();
        while !open.is_empty() {
            if self.runs.bytes >= setup.segment_bytes {
                self.store_segment().await?;
            }
            let wave: Vec<_> = open.drain(..READS_MAX.min(open.len())).collect();
            let responses = join_all(wave.iter().map(|id| self.read(*id, &ends[id]))).await;
            for (id, response) in wave.into_iter().zip(responses) {
                match response.and_then(|response| self.accept(id, response, &ends[&id])) {
                    Some(true) => {}
                    Some(false) => open.push(id),
                    None => drop(ends.remove(&id)),
                }
            }
        }
        Ok(())
    }

    /// Requests a chain's next entries from each replica in turn, because a new leader may have
    /// started from a snapshot. Returns `None` if the leader is unreachable, and `Pending` if only
    /// an unreachable follower may have them.
    async fn read(&self, id: PartitionId, end: &LogEnd) -> Option<Response> {
        let (source, start) =
            (self.archiver.source, self.archiver.draft.borrow().chains.0.get(&id)?.end.position);
        let nodes = if start.index < end.position.index { source.replicas(id) } else { Vec::new() };
        let mut failure = Response::Nothing;
        for (nth, node) in nodes.into_iter().enumerate() {
            match timeout(
                READ_TIMEOUT,
                source.send(node, id, Request::Entries(start, end.position.index)),
            )
            .await
            {
                Ok(Some(Response::Entries(parents, run)))
                    if run.start == start && run.iter().next().is_some() =>
                {
                    return Some(Response::Entries(parents, run));
                }
                Ok(None) | Err(_) if nth == 0 => return None,
                Ok(None) | Err(_) => failure = Response::Pending,
                _ => {}
            }
        }
        Some(failure)
    }

    /// Adds a response to a chain. Returns whether the chain has reached `end`, or `None` if it
    /// cannot in this round.
    fn accept(&mut self, id: PartitionId, response: Response, end: &LogEnd) -> Option<bool> {
        let mut draft = self.archiver.draft.borrow_mut();
        let chain = draft.chains.0.get_mut(&id)?;
        let behind_since = self.behind.remove(&id).unwrap_or_else(Instant::now);
        if let Response::Entries(parents, run) = response {
            if run.start.index == 0 {
                chain.base = Base::Parents(parents);
            }
            draft.append(id, &run);
            self.runs.push(id, &run);
            return Some(false);
        }
        if chain.end.position == end.position {
            draft.reach(id, end);
        } else if (chain.end.position.index > end.position.index
            || matches!(response, Response::Pending))
            && behind_since.elapsed() < BEHIND_MAX
        {
            self.behind.insert(id, behind_since);
            return None;
        } else {
            let lost = (!matches!(chain.base, Base::Missing)).then_some(chain.end.position.index);
            self.skipped.entry(id).or_insert(lost);
            draft.skip(id, end);
            self.archiver.uploads.borrow_mut().remove(&id);
        }
        Some(true)
    }

    /// Stores the open segment, and lets the replicas free its entries.
    async fn store_segment(&mut self) -> Result<()> {
        let Archiver { archive, draft, uploads, .. } = self.archiver;
        let uploading_since = uploads.borrow().values().map(|upload| upload.since.sequence).min();
        let manifest = Manifest { uploading_since, ..draft.borrow().clone() };
        let end_of = |id: &PartitionId| Some((*id, manifest.chains.0.get(id)?.end.position.index));
        let stored: BTreeMap<_, _> =
            self.runs.partitions.iter().chain(self.skipped.keys()).filter_map(end_of).collect();
        draft.borrow_mut().advance();
        let segment = archive.seal_segment(&manifest, std::mem::take(&mut self.runs))?;
        archive.create_checked(&segment).await?;
        self.archiver.stored.set(manifest.mark.sequence);
        for (id, index) in std::mem::take(&mut self.skipped) {
            if let Some(index) = index {
                log::warn!(target: "archive", "partition {id}: no replica has the entries after {index}; starting again from a snapshot");
            } else if manifest.newest.is_none() {
                log::warn!(target: "archive", "partition {id}: the archive will begin with a snapshot; earlier states and landmarks cannot be restored");
            }
        }
        stored.into_iter().for_each(|(id, index)| self.archiver.release(id, index));
        Ok(())
    }
}
