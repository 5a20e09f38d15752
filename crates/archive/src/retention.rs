//! The deletion of an archive's expired objects, and the check that its newest state lacks none.
//!
//! Each segment of the archived log has a *manifest*, which says what can be restored. Deletion
//! takes two steps, so that a crash never leaves a manifest that promises deleted data. To expire
//! everything before segment 500, the archiver first stores a manifest whose
//! [`oldest`](Manifest::oldest) is 500. Only then does it delete the objects that no restore to
//! segment 500 or later needs.

use crate::archive::{Archive, DIRECTORY_SEGMENTS, number_of, segment_name};
use crate::error::Result;
use crate::manifest::{Chain, Chains, Manifest};
use crate::store::LOG;
use quorate_base::ids::PartitionId;

/// Returns the segment of the cut that was the newest at the given uptime.
pub(crate) async fn oldest_needed(
    archive: &Archive,
    oldest: Manifest,
    last: u64,
    uptime: u64,
) -> Result<u64> {
    let found = archive.search(oldest, last, |manifest| manifest.mark.uptime <= uptime).await?;
    Ok(found.newest.map_or(0, |(sequence, _)| sequence))
}

/// Deletes the objects that are not needed for the cut `oldest`, its landmarks or any later moment.
pub(crate) async fn delete_before(archive: &Archive, oldest: &Manifest) -> Result<()> {
    let settled = oldest.uploading_since.unwrap_or(u64::MAX).min(oldest.mark.sequence);
    let is_before = |name: &str, end: u64| number_of(name).is_some_and(|number| number < end);
    let kept = || oldest.chains.0.values().chain(oldest.events.chains.0.values());
    let is_used =
        |directory: &str| kept().filter_map(Chain::blob).any(|blob| blob.directory == directory);
    archive.delete_blobs(|directory| is_before(directory, settled) && !is_used(directory)).await?;

    let first = kept().filter_map(|chain| Some(chain.since?.sequence)).fold(settled, u64::min);
    for directory in archive
        .store
        .list(LOG)
        .await?
        .iter()
        .filter(|directory| is_before(directory, first.div_ceil(DIRECTORY_SEGMENTS)))
    {
        let mut names = archive.store.list(directory).await?;
        names.retain(|name| is_before(name, first));
        archive.store.delete(&names).await?;
    }
    Ok(())
}

/// Returns the chains that need a missing object, each with that object. `last` is the newest
/// stored segment.
pub(crate) async fn broken_chains(
    archive: &Archive,
    chains: &Chains,
    last: u64,
) -> Result<Vec<(PartitionId, String)>> {
    let (mut listed, mut lost) = (Vec::new(), None);
    for sequence in (chains.first_segment().unwrap_or(u64::MAX)..=last).rev() {
        let name = segment_name(sequence);
        if listed.binary_search(&name).is_err() {
            listed = archive.store.list(name.rsplit_once('/').unwrap_or_default().0).await?;
        }
        if listed.binary_search(&name).is_err() {
            lost = Some(sequence);
            break;
        }
    }
    let mut broken = Vec::new();
    for (id, chain) in &chains.0 {
        let mut missing = lost
            .filter(|lost| chain.since.is_some_and(|since| since.sequence <= *lost))
            .map(segment_name);
        if let Some(blob) = chain.blob()
            && archive.store.list(&blob.directory).await?.len() < blob.parts as usize
        {
            missing = Some(blob.directory.clone());
        }
        broken.extend(missing.map(|name| (*id, name)));
    }
    Ok(broken)
}
