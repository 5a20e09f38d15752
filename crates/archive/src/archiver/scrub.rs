//! The search for objects that the store has lost or damaged since they were written.
//!
//! Three loops share the work, because the objects differ in how soon their loss must be noticed:
//!
//! | Loop | Objects | Budget |
//! | --- | --- | --- |
//! | Listing | Those that the newest moment needs, by name only | At the start, and then every hour |
//! | Recent | The same, with their contents | 4 requests and 1 MiB a second |
//! | Older | All other retained objects | 2 requests and 512 KiB a second |
//!
//! A loss is [recorded](crate::damage) in the next manifest. The partitions that need the object
//! start again from new snapshots.

use super::Archiver;
use crate::archive::segment_name;
use crate::damage::LostObject;
use crate::error::Result;
use crate::manifest::{Chain, Damage, Manifest};
use quorate_base::ids::Millis;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;

/// The interval between two listings, which take a request for each snapshot.
const LISTING_INTERVAL: Duration = Duration::from_secs(3600);

/// The pause after each read of a recent object, and of an older one. An object of more than
/// `PAUSE_BYTES` takes correspondingly more pauses.
const RECENT_PAUSE: Duration = Duration::from_millis(250);
const OLDER_PAUSE: Duration = Duration::from_millis(500);
const PAUSE_BYTES: u64 = 256 << 10;

/// The pause between two passes, which limits the requests for a small archive.
const PASS_PAUSE: Duration = Duration::from_secs(20);

impl Archiver<'_> {
    pub(super) async fn scrub(&self) -> Result<Infallible> {
        let listing = async {
            loop {
                self.list_needed_objects().await?;
                self.is_listed.set(true);
                sleep(LISTING_INTERVAL).await;
            }
        };
        let recent = async {
            loop {
                sleep(PASS_PAUSE).await;
                self.read_back(self.recent_segments(), RECENT_PAUSE).await?;
            }
        };
        let older = async {
            loop {
                sleep(PASS_PAUSE).await;
                self.read_back(self.older_segments().await?, OLDER_PAUSE).await?;
            }
        };
        tokio::select! {
            biased;
            failed = listing => failed,
            failed = recent => failed,
            failed = older => failed,
        }
    }

    /// Returns the stored segments that the newest moment needs.
    fn recent_segments(&self) -> Range<u64> {
        let (draft, last) = (self.draft.borrow(), self.stored.get());
        let cut = draft.newest.map(|(sequence, _)| sequence);
        draft.chains.first_segment().into_iter().chain(cut).fold(last, u64::min)..last + 1
    }

    async fn older_segments(&self) -> Result<Range<u64>> {
        let (oldest, recent) = (self.draft.borrow().oldest, self.recent_segments());
        let (manifest, _) = self.archive.first_readable(oldest..recent.end).await?;
        let needed = manifest.and_then(|manifest| manifest.chains.first_segment());
        Ok(needed.unwrap_or(oldest).min(oldest)..recent.start)
    }

    async fn list_needed_objects(&self) -> Result<()> {
        let (store, segments) = (&self.archive.store, self.recent_segments());
        let chains = self.draft.borrow().chains.clone();
        let mut listed = Vec::new();
        for sequence in segments.clone().rev() {
            let name = segment_name(sequence);
            if listed.binary_search(&name).is_err() {
                listed = store.list(name.rsplit_once('/').unwrap_or_default().0).await?;
            }
            if listed.binary_search(&name).is_err() {
                self.on_loss(LostObject::Segment(sequence), sequence).await?;
                break;
            }
        }
        for blob in chains.0.values().filter_map(Chain::blob) {
            if store.list(&blob.directory).await?.len() < blob.parts as usize {
                let lost = LostObject::Snapshot(blob.directory.clone());
                self.on_loss(lost, segments.end - 1).await?;
            }
        }
        Ok(())
    }

    /// Reads segments, newest first, and the snapshots that they name.
    async fn read_back(&self, segments: Range<u64>, pause: Duration) -> Result<()> {
        let wait = |bytes: usize| sleep(pause * (bytes as u64).div_ceil(PAUSE_BYTES).max(1) as u32);
        let mut checked = BTreeSet::new();
        for sequence in segments.rev() {
            let segment = self.unless_lost(async || self.archive.segment(sequence).await).await?;
            let runs = segment.iter().flat_map(|segment| &segment.runs);
            let bytes = runs.map(|(_, run)| run.bytes.len()).sum();
            let manifest = segment.map(|segment| segment.manifest);
            if manifest.is_none() {
                self.on_loss(LostObject::Segment(sequence), sequence).await?;
            }
            wait(bytes).await;
            // An expired segment is kept only for its entries.
            let retained = manifest.filter(|_| sequence >= self.draft.borrow().oldest);
            let chains = retained.iter().flat_map(|manifest| manifest.chains.0.values());
            for blob in chains.filter_map(Chain::blob) {
                let parts = if checked.insert(blob.directory.clone()) { blob.parts } else { 0 };
                for name in (0..parts).map(|number| blob.part(number)) {
                    let read = async || Ok(self.archive.read(&name).await?.len());
                    let Some(bytes) = self.unless_lost(read).await? else {
                        self.on_loss(LostObject::Snapshot(blob.directory.clone()), sequence)
                            .await?;
                        break;
                    };
                    wait(bytes).await;
                }
            }
        }
        Ok(())
    }

    /// Returns the result of a read, or `None` if it finds the object lost twice. The mount may
    /// have been missing for a moment.
    async fn unless_lost<T>(&self, read: impl AsyncFn() -> Result<T>) -> Result<Option<T>> {
        for _ in 0..2 {
            match read().await {
                Err(error) if error.is_loss() => self.archive.check_location().await?,
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    /// Handles the loss of an object that the segment `user` needs.
    async fn on_loss(&self, lost: LostObject, user: u64) -> Result<()> {
        self.archive.check_location().await?;
        let found = self.find_period(&lost, user).await?;
        let mut draft = self.draft.borrow_mut();
        let was_needed = draft.break_chains(&lost);
        if let LostObject::Segment(sequence) = lost {
            self.uploads.borrow_mut().retain(|_, upload| upload.since.sequence > sequence);
        }
        let Some(mut damage) = found else { return Ok(()) };
        damage.end.take_if(|_| was_needed);
        if draft.record_damage(damage) || was_needed {
            let effect = match draft.open_damage() {
                Some(_) => "starting again from snapshots",
                None => "`admin history` lists the times that cannot be restored",
            };
            log::warn!(target: "archive", "{} is missing or damaged; {effect}", lost.name());
            self.is_edited.set(true);
            self.publish(&draft, None);
        }
        Ok(())
    }

    /// Returns the period whose cuts need an object, or `None` if all of them have expired.
    async fn find_period(&self, lost: &LostObject, user: u64) -> Result<Option<Damage>> {
        let (first, last) = (lost.first_segment(), self.stored.get());
        let (oldest, known) = {
            let draft = self.draft.borrow();
            (draft.oldest, draft.damage_at(user).cloned())
        };
        // Each pass finds a known loss again. Only the cuts after its period are then in question.
        let start = match &known {
            Some(Damage { end: None, .. }) => return Ok(known),
            Some(Damage { end: Some((end, _)), .. }) => *end,
            None => user,
        };
        let (next, _) = self.archive.first_readable(start.max(oldest)..=last).await?;
        if (known.is_some() || user < oldest)
            && next.as_ref().is_some_and(|next| !lost.is_needed_by(next))
        {
            return Ok(None);
        }
        let end = match self.first_cut_without(lost, next, last).await {
            // With more lost segments, only a new cut is certain to be restorable.
            Err(error) if error.is_loss() => None,
            end => end?,
        };
        let (earlier, _) = self.archive.first_readable((oldest..first).rev()).await?;
        let first = earlier.as_ref().map_or(oldest.min(first), |one| one.mark.sequence + 1);
        let from = earlier.and_then(|earlier| earlier.last_restorable());
        Ok(Some(Damage { object: lost.name(), first, from, end }))
    }

    /// Returns the first cut, from the manifest `next` up to the segment `last`, that does not need
    /// an object.
    async fn first_cut_without(
        &self,
        lost: &LostObject,
        mut next: Option<Manifest>,
        last: u64,
    ) -> Result<Option<(u64, Millis)>> {
        while let Some(manifest) = next {
            let (is_needed, newest) = (lost.is_needed_by(&manifest), manifest.newest);
            if !is_needed && manifest.time().is_some() {
                return Ok(newest);
            }
            let is_alike = |one: &Manifest| match is_needed {
                true => lost.is_needed_by(one),
                false => one.newest == newest,
            };
            let after = self.archive.search(manifest, last, is_alike).await?.mark.sequence + 1;
            (next, _) = self.archive.first_readable(after..=last).await?;
        }
        Ok(None)
    }
}
