//! The check of every object that a retained moment needs.

use crate::error::{ArchiveError, Result};
use crate::history::{History, Moment};
use crate::manifest::Chain;
use crate::replay::READ_AHEAD;
use futures::{StreamExt, stream};
use quorate_base::ids::Millis;
use std::collections::BTreeMap;

/// The number of lost objects after which the check gives up.
const LOSSES_MAX: usize = 100_000;

/// The result of checking an archive.
#[derive(Debug, Default)]
pub struct Findings {
    /// The objects that are missing or damaged.
    pub losses: Vec<ArchiveError>,
    /// The newest cut that needs none of them.
    pub last_restorable: Option<Millis>,
}

impl Findings {
    fn keep<T>(&mut self, read: Result<T>) -> Result<Option<T>> {
        match read {
            Err(error) if error.is_loss() && self.losses.len() < LOSSES_MAX => {
                self.losses.push(error);
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

/// Reads all retained objects, and checks their envelopes. `progress` receives the number of
/// segments read, and the total.
///
/// # Errors
/// Fails if the store does.
pub async fn verify(history: &History<'_>, progress: &mut dyn FnMut(u64, u64)) -> Result<Findings> {
    let (History { archive, head, loss }, oldest) = (history, history.oldest().await?);
    let first = oldest
        .chains
        .first_segment()
        .into_iter()
        .chain(oldest.events.chains.first_segment())
        .chain(oldest.uploading_since)
        .fold(head.oldest, u64::min);
    let read = |sequence| async move { (sequence, archive.manifest(sequence).await) };
    let mut manifests = stream::iter(first..=head.mark.sequence).map(read).buffered(READ_AHEAD);
    let (mut findings, mut last_lost, mut is_intact) = (Findings::default(), None, BTreeMap::new());
    while let Some((sequence, manifest)) = manifests.next().await {
        progress(sequence - first, head.mark.sequence - first);
        let Some(manifest) = findings.keep(manifest)? else {
            last_lost = Some(sequence);
            continue;
        };
        let Some(Moment { time, manifest, .. }) =
            Moment::of_cut(manifest).filter(|_| sequence >= head.oldest)
        else {
            continue;
        };
        let mut is_restorable =
            manifest.chains.first_segment().is_none_or(|needed| last_lost < Some(needed));
        // A landmark may start from snapshots that its cut has replaced.
        let chains = manifest.chains.0.values();
        for blob in chains.clone().chain(manifest.events.chains.0.values()).filter_map(Chain::blob)
        {
            if !is_intact.contains_key(&blob.directory) {
                let before = findings.losses.len();
                for part in 0..blob.parts {
                    findings.keep(archive.read(&blob.part(part)).await)?;
                }
                is_intact.insert(blob.directory.clone(), findings.losses.len() == before);
            }
        }
        is_restorable &= chains.filter_map(Chain::blob).all(|blob| is_intact[&blob.directory]);
        findings.last_restorable = is_restorable.then_some(time).or(findings.last_restorable);
    }
    findings.losses.extend(loss.clone());
    Ok(findings)
}
