//! The objects of one archive: their names, and how to find, read and write them.

use crate::codec::{ArchiveKey, Blocks, Codec};
use crate::error::{ArchiveError, Result};
use crate::manifest::{ArchiveWriter, Blob, Manifest, Segment};
use crate::source::encode;
use crate::store::{LOG, OWNER, SNAPSHOTS, Store};
use bytes::Bytes;
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_partition::tail::LogRun;
use rmp_serde::decode::Error as DecodeError;
use std::collections::BTreeSet;

/// The object with which a node checks that the store refuses to overwrite objects.
const PROBE: &str = "probe";

/// The number of segments in one directory. A week has 600,000 segments, yet two listings find the
/// newest.
pub(crate) const DIRECTORY_SEGMENTS: u64 = 1_000;

/// The usual size in bytes of a part of a [`Blob`].
pub const PART_BYTES: usize = 4 << 20;

/// Returns the name of a segment.
pub fn segment_name(sequence: u64) -> String {
    format!("{LOG}/{:07}/{sequence:010}", sequence / DIRECTORY_SEGMENTS)
}

/// Returns the number with which the last component of a name starts. A name with more than the ten
/// digits of a segment is not ours, so adding to a number from the store never overflows.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    let digits = name.rsplit('/').next()?.split('-').next()?;
    digits.parse().ok().filter(|_| digits.len() <= 10)
}

impl Blob {
    /// Names an empty blob that is begun at a segment. `attempt` must differ between the attempts
    /// to store it.
    pub fn new(sequence: u64, partition: PartitionId, attempt: u64) -> Blob {
        Blob {
            directory: format!("{SNAPSHOTS}/{sequence:010}-{partition}-{attempt}"),
            parts: 0,
            bytes: 0,
        }
    }

    /// Returns the name of a part.
    pub fn part(&self, number: u32) -> String {
        format!("{}/{number}", self.directory)
    }
}

/// The compressed entries of a segment that is being written.
#[derive(Debug, Default)]
pub struct PackedRuns {
    blocks: Blocks,
    /// The size of the entries before compression.
    pub(crate) bytes: usize,
    pub(crate) partitions: BTreeSet<PartitionId>,
}

impl PackedRuns {
    pub(crate) fn push(&mut self, id: PartitionId, run: &LogRun) {
        self.blocks.push(&encode(&(id, run.start, run.bytes.len())));
        self.blocks.push(&run.bytes);
        self.bytes += run.bytes.len();
        self.partitions.insert(id);
    }
}

/// Decodes a manifest in MessagePack, and the [`PackedRuns`] that follow it.
fn decode_segment(mut content: &[u8]) -> std::result::Result<Segment, DecodeError> {
    let mut segment = Segment { manifest: rmp_serde::from_read(&mut content)?, runs: Vec::new() };
    while !content.is_empty() {
        let (id, start, length): (_, _, usize) = rmp_serde::from_read(&mut content)?;
        segment.runs.push((
            id,
            LogRun {
                start,
                bytes: content.split_off(..length).ok_or(DecodeError::OutOfRange)?.to_vec(),
            },
        ));
    }
    Ok(segment)
}

/// The contents of a location.
#[derive(Debug, Default)]
pub struct Found {
    /// The id of its archive.
    pub id: Option<u64>,
    /// The cluster that has created the archive, unless the object that records it is lost.
    pub creator: Option<u64>,
    /// The [newest manifest](Archive::head).
    pub head: Option<Manifest>,
    /// Whether the location has more than strays. A node that loses its mount writes one segment to
    /// the empty mount point before it notices.
    pub is_established: bool,
}

/// An open archive or backup. All methods fail if the store does, or if an object is missing or
/// damaged.
pub struct Archive {
    pub(crate) store: Box<dyn Store>,
    pub(crate) codec: Codec,
}

impl Archive {
    /// Opens an existing archive for reading.
    pub async fn open(store: Box<dyn Store>, key: Option<ArchiveKey>) -> Result<Archive> {
        let mut archive = Archive::new(store, Codec { id: 0, key });
        let last = segment_name(archive.last_sequence().await?.ok_or_else(no_backup)?);
        // Every object has the id, so the loss of one small object does not lose the archive.
        if archive.identify(OWNER).await?.is_none() && archive.identify(&last).await?.is_none() {
            archive.read(&last).await?;
        }
        Ok(archive)
    }

    /// Prepares to write. [`Archive::claim`] must follow.
    pub fn new(store: Box<dyn Store>, codec: Codec) -> Archive {
        Archive { store, codec }
    }

    /// Prepares to continue an archive, or to create one with the id in `codec`.
    pub async fn resume(store: Box<dyn Store>, codec: Codec) -> Result<(Archive, Found)> {
        let mut archive = Archive::new(store, codec);
        let owner = archive.identify(OWNER).await?;
        let creator = owner.map(|content| content.try_into().map_or(0, u64::from_le_bytes));
        let mut is_identified = creator.is_some();
        if !is_identified && let Some(last) = archive.last_sequence().await? {
            is_identified = archive.identify(&segment_name(last)).await?.is_some();
        }
        let head = archive.unchecked_head().await?;
        let is_established = match (creator, &head) {
            (Some(_), _) => archive.check_location().await.map(|()| true)?,
            (None, Some(head)) => archive.has_history(head).await?,
            (None, None) => false,
        };
        let id = is_identified.then(|| archive.id());
        Ok((archive, Found { id, creator, head, is_established }))
    }

    /// Adopts the id of an object, and returns its content. Returns `None` if the object is lost.
    async fn identify(&mut self, name: &str) -> Result<Option<Vec<u8>>> {
        let opened = self.store.get(name).await.and_then(|object| {
            let codec = Codec { id: Codec::id_of(&object), ..self.codec.clone() };
            let content = codec.open(name, &object)?;
            self.codec = codec;
            Ok(content)
        });
        match opened {
            Err(error) if error.is_loss() => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Returns the newest manifest, which names the cluster that may write. If the newest segments
    /// are damaged, returns the manifest that stands in for them.
    pub async fn head(&self) -> Result<Option<Manifest>> {
        // An empty mount point could show an old stray. These checks detect that, unless the mount
        // returns between them: see `confirm_writer`.
        self.check_location().await?;
        let head = self.unchecked_head().await?;
        self.check_location().await.map(|()| head)
    }

    /// Fails unless another read names the same writer, in the same timeline. Call this before
    /// concluding that another cluster has taken over. A mount can vanish and return between two
    /// checks of the location, and the mount point may have an old stray. After two switchovers,
    /// that stray can even name the present writer, with outdated facts about the former ones.
    pub async fn confirm_writer(&self, seen: &ArchiveWriter) -> Result<()> {
        let writer = self.head().await?.map(|head| (head.writer.id, head.writer.timeline));
        match writer == Some((seen.id, seen.timeline)) {
            true => Ok(()),
            false => Err(ArchiveError::Unavailable("the archive's writer has changed".into())),
        }
    }

    /// Returns whether the oldest retained segment exists, which a stray's never does.
    async fn has_history(&self, Manifest { oldest, mark, .. }: &Manifest) -> Result<bool> {
        Ok(*oldest < mark.sequence && self.first_readable(*oldest..=*oldest).await?.0.is_some())
    }

    async fn unchecked_head(&self) -> Result<Option<Manifest>> {
        let Some(last) = self.last_sequence().await? else { return Ok(None) };
        let (head, loss) = self.first_readable((0..=last).rev()).await?;
        // The segment was just listed, so the mount has gone. To count it as lost would revoke a
        // final cut.
        if let Some(ArchiveError::Missing(name)) = &loss {
            return Err(ArchiveError::Unavailable(format!("{name} has vanished")));
        }
        // An intact segment that this node may not read could name another writer.
        let head = head.filter(|_| !matches!(loss, Some(ArchiveError::Unreadable(..))));
        let mut head = head.ok_or_else(|| loss.unwrap_or_else(no_backup))?;
        head.lose_segments_up_to(last);
        Ok(Some(head))
    }

    /// Returns the id that all of its objects have.
    pub fn id(&self) -> u64 {
        self.codec.id
    }

    /// Marks the location as this archive's, unless it belongs to another cluster or backup.
    /// `creator` is the cluster's id, or 0 for a manual backup.
    pub async fn claim(&self, creator: u64) -> Result<()> {
        self.create_twice(OWNER, &creator.to_le_bytes()).await?;
        match Codec::id_of(&self.store.get(OWNER).await?) == self.codec.id {
            true => self.read(OWNER).await.map(drop),
            false => Err(foreign()),
        }
    }

    /// Claims the location of an archive again, because the mark is missing or damaged.
    pub async fn reclaim(&self, creator: u64, found: &Found) -> Result<()> {
        if let Err(ArchiveError::Damaged(..)) = self.read(OWNER).await {
            self.store.delete(&[OWNER.into()]).await?;
        }
        self.claim(creator).await?;
        // The mount may have gone meanwhile, and the mount point would then pass for the archive.
        if let Some(head) = found.head.as_ref().filter(|_| found.is_established)
            && !self.has_history(head).await?
        {
            self.store.delete(&[OWNER.into()]).await?;
            return Err(moved());
        }
        Ok(())
    }

    /// Fails unless the store refuses to overwrite an object.
    pub(crate) async fn check_conditional_writes(&self) -> Result<()> {
        self.create_twice(PROBE, &[]).await
    }

    /// Creates an object unless it exists. It exists by the second attempt, which must then fail.
    async fn create_twice(&self, name: &str, content: &[u8]) -> Result<()> {
        for _ in 0..2 {
            match self.store.create(name, self.codec.seal(name, content)?).await {
                Err(ArchiveError::Exists(_)) => return Ok(()),
                created => created?,
            }
        }
        Err(ArchiveError::Usage(
            "the store overwrites objects despite If-None-Match: use one that supports \
             conditional writes"
                .into(),
        ))
    }

    /// Fails unless the location still has this archive. A lost mount or an emptied bucket accepts
    /// writes and reports objects as missing, so neither result means anything without this check.
    pub(crate) async fn check_location(&self) -> Result<()> {
        match self.read(OWNER).await {
            Err(error) if error.is_loss() => Err(moved()),
            read => read.map(drop),
        }
    }

    /// Returns whether the location has no objects, of an archive or of anything else.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.store.list("").await?.is_empty())
    }

    /// Gives up a claim under which no segment was stored, and deletes its blobs.
    pub async fn abandon(&self) -> Result<()> {
        self.delete_blobs(|_| true).await?;
        self.store.delete(&[OWNER.into()]).await
    }

    /// Deletes the blobs whose directories are selected.
    pub async fn delete_blobs(&self, is_selected: impl Fn(&str) -> bool) -> Result<()> {
        for directory in
            self.store.list(SNAPSHOTS).await?.iter().filter(|directory| is_selected(directory))
        {
            self.store.delete(&self.store.list(directory).await?).await?;
        }
        Ok(())
    }

    /// Returns the number of the newest segment.
    pub async fn last_sequence(&self) -> Result<Option<u64>> {
        for directory in self
            .store
            .list(LOG)
            .await?
            .iter()
            .rev()
            .filter(|directory| number_of(directory).is_some())
        {
            // An operator may have renamed a damaged segment, for example to `0000000004-damaged`.
            let sequence = |name: &String| number_of(name).filter(|n| segment_name(*n) == *name);
            if let last @ Some(_) =
                self.store.list(directory).await?.iter().filter_map(sequence).max()
            {
                return Ok(last);
            }
        }
        Ok(None)
    }

    /// Returns the first readable manifest in a range, even if all of the oldest objects have been
    /// deleted.
    pub(crate) async fn oldest_manifest(&self, first: u64, last: u64) -> Result<Manifest> {
        let directory = self
            .store
            .list(LOG)
            .await?
            .iter()
            .filter_map(|directory| number_of(directory))
            .min()
            .unwrap_or(0);
        let (oldest, loss) = self
            .first_readable(first.max(directory.saturating_mul(DIRECTORY_SEGMENTS))..=last)
            .await?;
        oldest.ok_or_else(|| loss.unwrap_or_else(no_backup))
    }

    /// Returns the content of an object.
    pub async fn read(&self, name: &str) -> Result<Vec<u8>> {
        self.codec.open(name, &self.store.get(name).await?)
    }

    /// Reads a segment.
    pub async fn segment(&self, sequence: u64) -> Result<Segment> {
        let name = segment_name(sequence);
        let segment = decode_segment(&self.read(&name).await?)
            .map_err(|error| ArchiveError::damaged(&name, error))?;
        let Manifest { mark, newest, oldest, era, earlier_events, .. } = segment.manifest;
        match mark.sequence == sequence
            && oldest.max(era) <= sequence
            && earlier_events < Some(sequence)
            && newest.is_none_or(|(cut, _)| cut <= sequence)
        {
            true => Ok(segment),
            false => Err(ArchiveError::damaged(&name, "it refers to a later segment")),
        }
    }

    /// Reads a segment's manifest.
    pub async fn manifest(&self, sequence: u64) -> Result<Manifest> {
        Ok(self.segment(sequence).await?.manifest)
    }

    /// Returns the last manifest from `low` up to the segment `high` that `is_early`, by binary
    /// search.
    pub(crate) async fn search(
        &self,
        mut low: Manifest,
        mut high: u64,
        is_early: impl Fn(&Manifest) -> bool,
    ) -> Result<Manifest> {
        let mut loss = None;
        while low.mark.sequence < high {
            let middle = high - (high - low.mark.sequence) / 2;
            // A lost segment matters only if it might be the result.
            let (found, skipped) = self.first_readable(middle..=high).await?;
            match found.filter(&is_early) {
                Some(manifest) => low = manifest,
                None => (high, loss) = (middle - 1, skipped),
            }
        }
        loss.map_or(Ok(low), Err)
    }

    /// Returns the first manifest among `sequences` that is not lost, and the first loss.
    pub(crate) async fn first_readable(
        &self,
        sequences: impl Iterator<Item = u64>,
    ) -> Result<(Option<Manifest>, Option<ArchiveError>)> {
        let mut loss = None;
        for sequence in sequences.take(DIRECTORY_SEGMENTS as usize) {
            match self.manifest(sequence).await {
                Err(error) if error.is_loss() => loss = loss.or(Some(error)),
                manifest => return Ok((Some(manifest?), loss)),
            }
        }
        Ok((None, loss))
    }

    /// Returns the name and the object of a segment, for [`Archive::create`].
    pub fn seal_segment(&self, manifest: &Manifest, runs: PackedRuns) -> Result<(String, Bytes)> {
        let name = segment_name(manifest.mark.sequence);
        self.codec.seal_with(&name, &encode(manifest), runs.blocks).map(|object| (name, object))
    }

    /// Adds a part to a blob. Returns its name and its object, for [`Archive::create`].
    pub fn seal_part(&self, blob: &mut Blob, content: &[u8]) -> Result<(String, Bytes)> {
        let name = blob.part(blob.parts);
        (blob.parts, blob.bytes) = (blob.parts + 1, blob.bytes + content.len() as u64);
        self.codec.seal(&name, content).map(|object| (name, object))
    }

    /// Stores a new object. Succeeds if the same bytes are there already, because an earlier reply
    /// may have been lost.
    pub async fn create(&self, (name, object): &(String, Bytes)) -> Result<()> {
        match self.store.create(name, object.clone()).await {
            Err(ArchiveError::Exists(_)) if self.store.get(name).await? == object => Ok(()),
            created => created,
        }
    }

    /// Stores a new object, checks that the location has this archive, and reads the object back.
    ///
    /// The check lies between the two. A mount that is missing for both the write and the read
    /// would otherwise go unnoticed, if it returned just before the check.
    pub async fn create_checked(&self, sealed @ (name, object): &(String, Bytes)) -> Result<()> {
        self.create(sealed).await?;
        if !enabled(Rule::WritesAreReadBack) {
            return Ok(());
        }
        self.check_location().await?;
        match self.store.get(name).await? == object {
            true => Ok(()),
            false => Err(ArchiveError::damaged(name, "the store returns other bytes than it got")),
        }
    }
}

/// Returns the error for a location without a restorable moment.
pub(crate) fn no_backup() -> ArchiveError {
    ArchiveError::Usage(
        "the location has no complete backup: check the path, or wait for the first snapshots"
            .into(),
    )
}

/// Returns the error for an archive that this cluster may not write.
pub(crate) fn foreign() -> ArchiveError {
    ArchiveError::Usage(
        "the archive belongs to another cluster: give this cluster an empty location, or make it \
         a standby with `admin demote --force`"
            .into(),
    )
}

/// Returns the error for a location that lacks the archive which the cluster remembers.
pub(crate) fn moved() -> ArchiveError {
    ArchiveError::Usage(
        "the location lacks this cluster's archive: mount it, or correct archive.url; if it is \
         lost, run `admin new-archive` on the primary, and then `admin demote --force` on each \
         standby"
            .into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_with_an_overlong_number_is_no_segment() {
        assert_eq!(number_of(&segment_name(9_999_999_999)), Some(9_999_999_999));
        assert_eq!(number_of(&segment_name(u64::MAX)), None);
    }
}
