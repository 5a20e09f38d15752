//! The restorable moments of an archive, and the choice of one.

use crate::archive::{Archive, no_backup};
use crate::error::{ArchiveError, Result};
use crate::landmarks::{EntryPrefix, Landmark};
use crate::manifest::{Catalog, Chain, Chains, Manifest};
use crate::store::SNAPSHOTS;
use quorate_base::ids::{Millis, PartitionId, TableSet};
use quorate_logging::time;
use quorate_partition::tail::LogEnd;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// How much closer to the wanted time, in ms, an older era's cut must be. If two eras cover the
/// time, the newer one has the corrected clock.
const ERA_MARGIN_MS: u64 = 2_000;

/// One state of the cluster, with the recipe for it.
#[derive(Clone, Debug)]
pub struct Moment {
    /// The time of the state.
    pub time: Millis,
    /// The number and the command of the landmark that follows it, if it was chosen that way.
    pub landmark: Option<(u64, String)>,
    /// The tables that can be restored.
    pub tables: TableSet,
    /// The tables that the archive had at that time. A landmark such as `FLUSHDB` may cover only
    /// some of them.
    pub archived: TableSet,
    /// The manifest of the last segment that is needed, with chains that end at the moment.
    pub manifest: Manifest,
    /// The partitions with the keys. The other chains are their ancestors, and the catalog.
    pub(crate) partitions: BTreeSet<PartitionId>,
    /// The part of the next entry that also belongs to the moment, which then has one partition.
    pub(crate) prefix: Option<EntryPrefix>,
}

impl Moment {
    /// Returns the cut of a segment, if it has a restorable one.
    pub fn of_cut(manifest: Manifest) -> Option<Moment> {
        Some(Moment::new(manifest.time()?, manifest.chains.serving(), manifest))
    }

    /// Returns the state just before a landmark of this manifest.
    pub fn before(manifest: &Manifest, number: u64, landmark: &Landmark) -> Moment {
        let mut chains: Chains = manifest.events.chains.clone();
        for (id, &position) in &landmark.positions {
            chains.0.entry(*id).and_modify(|chain| {
                chain.end = LogEnd { position, eventual: chain.end.eventual, ..LogEnd::default() }
            });
        }
        let partitions =
            chains.serving().into_iter().filter(|id| landmark.positions.contains_key(id)).collect();
        let moment =
            Moment::new(landmark.time, partitions, Manifest { chains, ..manifest.clone() });
        Moment {
            landmark: Some((number, landmark.command.clone())),
            prefix: landmark.prefix,
            ..moment
        }
    }

    fn new(time: Millis, partitions: BTreeSet<PartitionId>, manifest: Manifest) -> Moment {
        let tables = manifest.chains.tables_of(&partitions);
        let archived = manifest.chains.0.values().flat_map(|chain| chain.tables.iter()).collect();
        Moment { time, landmark: None, prefix: None, tables, archived, manifest, partitions }
            .restricted_to(tables)
    }

    /// Leaves out the partitions that have none of these tables.
    pub fn restricted_to(mut self, tables: TableSet) -> Moment {
        let Manifest { chains, catalog, .. } = &mut self.manifest;
        self.tables = self.tables.iter().filter(|table| tables.contains(*table)).collect();
        self.partitions
            .retain(|id| self.tables.iter().any(|table| chains.0[id].tables.contains(table)));
        let catalog = match catalog {
            Catalog::Partition(id) => chains.restorable().take(id),
            _ => None,
        };
        chains.retain(self.partitions.iter().copied().chain(catalog).collect());
        self
    }
}

/// An archive as of its newest readable segment. All methods fail if an object that they need is
/// lost.
pub struct History<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) head: Manifest,
    /// The error of a newer segment.
    pub(crate) loss: Option<ArchiveError>,
}

impl<'a> History<'a> {
    /// Finds the newest segment.
    pub async fn read(archive: &'a Archive) -> Result<History<'a>> {
        let last = archive.last_sequence().await?.ok_or_else(no_backup)?;
        match archive.first_readable((0..=last).rev()).await? {
            (Some(head), loss) if head.newest.is_some() => Ok(History { archive, head, loss }),
            (_, loss) => Err(loss.unwrap_or_else(no_backup)),
        }
    }

    /// Returns the newest cut.
    pub async fn newest(&self) -> Result<Moment> {
        self.loss.clone().map_or(Ok(()), Err)?;
        self.cut_of(&self.head).await
    }

    /// Returns the oldest cut that is retained and readable.
    pub async fn oldest(&self) -> Result<Manifest> {
        self.archive.oldest_manifest(self.head.oldest, self.head.mark.sequence).await
    }

    /// Returns the time of the oldest cut whose objects exist. Retention may have deleted more than
    /// the newest manifest says.
    pub async fn oldest_time(&self) -> Result<Millis> {
        let (archive, last) = (self.archive, self.head.mark.sequence);
        let first = archive.oldest_manifest(0, last).await?.mark.sequence;
        let snapshots = archive.store.list(SNAPSHOTS).await?;
        let is_deleted = |manifest: &Manifest| {
            let mut blobs = manifest.chains.0.values().filter_map(Chain::blob);
            manifest.chains.first_segment().is_some_and(|needed| needed < first)
                || blobs.any(|blob| !snapshots.contains(&blob.directory))
        };
        let mut oldest = self.oldest().await?;
        if is_deleted(&oldest) && !is_deleted(&self.head) {
            let deleted = archive.search(oldest, last, is_deleted).await?;
            oldest = archive.oldest_manifest(deleted.mark.sequence + 1, last).await?;
        }
        Ok(time_of(&oldest))
    }

    /// Returns the newest readable manifest.
    pub fn head(&self) -> &Manifest {
        &self.head
    }

    /// Returns the last cut at or before a time. If the clock has gone back, each era may have one,
    /// and the closest is used.
    pub async fn at(&self, time: Millis) -> Result<Moment> {
        let (oldest, mut next, mut best) =
            (self.oldest().await?, Some(self.head.clone()), None::<Manifest>);
        // A lost segment might be the closest cut, unless an earlier era has one at exactly that time.
        let mut loss = self.loss.clone().filter(|_| time > time_of(&self.head));
        while let Some(last) = next {
            let era = last.era.max(oldest.mark.sequence);
            let reach = time.min(last.earlier_eras_until);
            match self.search_era(era, last, time).await {
                Ok(Some(found)) if time_of(&found) == time => return self.cut_of(&found).await,
                Ok(Some(found)) => {
                    let gain = |best| time_of(&found).0.saturating_sub(time_of(best).0);
                    if best.as_ref().is_none_or(|best| gain(best) > ERA_MARGIN_MS) {
                        best = Some(found);
                    }
                }
                Ok(None) => {}
                Err(error) if error.is_loss() => loss = loss.or(Some(error)),
                Err(error) => return Err(error),
            }
            let skipped;
            (next, skipped) =
                self.archive.first_readable((oldest.mark.sequence..era).rev()).await?;
            // The end of the earlier era is lost, so one of its cuts may be as late as `reach`.
            let is_close = |best| reach.0.saturating_sub(time_of(best).0) <= ERA_MARGIN_MS;
            if !best.as_ref().is_some_and(is_close)
                && next.as_ref().is_none_or(|next| time_of(next) < time)
            {
                loss = loss.or(skipped);
            }
        }
        loss.map_or(Ok(()), Err)?;
        let too_early = || {
            ArchiveError::Usage(format!(
                "the oldest restorable time is {}",
                time::format(time_of(&oldest))
            ))
        };
        self.cut_of(&best.ok_or_else(too_early)?).await
    }

    /// Returns the last manifest of an era whose cut is not later than `time`, if there is one.
    async fn search_era(&self, era: u64, last: Manifest, time: Millis) -> Result<Option<Manifest>> {
        let (first, skipped) = self.archive.first_readable(era..=last.mark.sequence).await?;
        let Some(first) = first.filter(|first| time_of(first) <= time) else {
            // The wanted cut may be among the era's first segments, which are lost.
            return skipped.filter(|_| last.era_began <= time).map_or(Ok(None), Err);
        };
        if time_of(&last) <= time {
            return Ok(Some(last));
        }
        // A cut at exactly that time is the result even if the next segment is lost.
        let exact =
            std::cell::RefCell::new(Some(first.clone()).filter(|first| time_of(first) == time));
        let is_early = |manifest: &Manifest| {
            if time_of(manifest) == time {
                exact.replace(Some(manifest.clone()));
            }
            time_of(manifest) <= time
        };
        self.archive
            .search(first, last.mark.sequence, is_early)
            .await
            .or_else(|error| exact.take().ok_or(error))
            .map(Some)
    }

    /// Returns the state just before a landmark, given its number or the name of its command.
    ///
    /// A name is accepted only if it can mean just one landmark. Choosing the latest `FLUSHALL`
    /// would be unsafe: `restore --force` runs one itself, and a gap in the log may hide another.
    pub async fn before(&self, name: &str) -> Result<Moment> {
        let (mut found, mut may_be_hidden, wanted) =
            (Vec::new(), self.loss.is_some(), name.parse::<u64>().ok());
        let loss = self
            .visit_events(|manifest| {
                may_be_hidden |=
                    found.is_empty() && manifest.events.gap.is_some_and(|gap| gap.has_lost_entries);
                for (number, landmark) in &manifest.events.landmarks {
                    if wanted == Some(*number)
                        || landmark
                            .command
                            .split(' ')
                            .next()
                            .is_some_and(|verb| verb.eq_ignore_ascii_case(name))
                    {
                        found.push(Moment::before(manifest, *number, landmark));
                    }
                }
                if found.len() > usize::from(wanted.is_none()) {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })
            .await?;
        match found.pop() {
            Some(moment)
                if wanted.is_some() || found.is_empty() && !may_be_hidden && loss.is_none() =>
            {
                Ok(moment)
            }
            Some(_) => Err(ArchiveError::Usage(format!(
                "'{name}' may mean several landmarks: give the number that `admin history` shows"
            ))),
            None => Err(loss.unwrap_or(ArchiveError::Usage(format!(
                "the archive has no landmark '{name}' in its restorable range: see `admin \
                 history`; a new one appears within seconds"
            )))),
        }
    }

    /// Visits the retained manifests that have events, newest first, until `visit` breaks. Skips
    /// lost ones, and returns the first such loss.
    pub async fn visit_events(
        &self,
        mut visit: impl FnMut(&Manifest) -> ControlFlow<()>,
    ) -> Result<Option<ArchiveError>> {
        let (mut next, mut loss) = (Some(self.head.mark.sequence), None);
        while let Some(sequence) = next {
            let (found, skipped) =
                self.archive.first_readable((self.head.oldest..=sequence).rev()).await?;
            loss = loss.or(skipped);
            next = found
                .filter(|manifest| visit(manifest).is_continue())
                .and_then(|manifest| manifest.earlier_events);
        }
        Ok(loss)
    }

    async fn cut_of(&self, manifest: &Manifest) -> Result<Moment> {
        let (sequence, _) = manifest.newest.ok_or_else(no_backup)?;
        Moment::of_cut(self.archive.manifest(sequence).await?).ok_or_else(no_backup)
    }
}

fn time_of(manifest: &Manifest) -> Millis {
    manifest.newest.map_or(Millis(0), |(_, time)| time)
}
