//! The deletion of an archive's expired objects.
//!
//! Each segment of the archived log has a *manifest*, which says what can be restored. To expire
//! everything before segment 500, the archiver first sets [`oldest`](Manifest::oldest) to 500 in
//! its next manifest. At its next cleanup, it deletes the objects that no restore to segment 500 or
//! later needs.
//!
//! The deletion does not wait until that manifest is stored, because a full disk accepts no
//! manifest until something is deleted. A reader therefore
//! [checks](crate::history::History::oldest_time) which of the oldest objects still exist.

use crate::archive::{Archive, DIRECTORY_SEGMENTS, number_of};
use crate::error::Result;
use crate::manifest::{Chain, Manifest};
use crate::store::LOG;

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
