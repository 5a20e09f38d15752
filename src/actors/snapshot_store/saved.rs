//! The files in which diverged replicas save their data, so that a rebuild destroys nothing.
//!
//! Each file is a backup image inside a snapshot file, in the data directory's `diverged`. It is
//! named after its partition and the round of the comparison. The node never loads these files, and
//! keeps the newest [`SAVED_ROUNDS_MAX`] of each partition.

use super::upload::Upload;
use quorate_archive::source::{ChunkRequest, Response};
use quorate_base::error::Result;
use quorate_base::ids::PartitionId;
use quorate_cluster::comparison::SAVED_ROUNDS_MAX;
use quorate_partition::snapshots::SavedPiece;
use quorate_wal::{SnapshotWriter, Snapshots};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The size in bytes of a file's chunks, each of which becomes one reply to `CLUSTER SAVED`.
const CHUNK_BYTES: usize = 256 << 10;

/// How long an unfinished file waits for its next piece. A replica sends none if its round ends.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// The saved files of a node.
#[derive(Default)]
pub(super) struct SavedVersions {
    /// The directory, which is created on first use.
    directory: Option<Snapshots>,
    /// The unfinished file of each partition, with its round and the time of its last piece.
    unfinished: BTreeMap<PartitionId, (u64, SnapshotWriter, Instant)>,
    upload: Upload,
}

impl SavedVersions {
    /// Writes a piece. Returns false if its file has been abandoned.
    ///
    /// # Errors
    /// Fails, and abandons the file, if the disk is full or faulty.
    pub(super) fn write(
        &mut self,
        snapshots: &Snapshots,
        id: PartitionId,
        piece: &SavedPiece,
    ) -> Result<bool> {
        let directory = self.directory(snapshots)?;
        let mut writer = match self.unfinished.remove(&id) {
            Some((round, writer, _)) if round == piece.round && !piece.is_first => writer,
            earlier => {
                earlier.map_or(Ok(()), |(_, writer, _)| writer.abandon())?;
                if !piece.is_first {
                    return Ok(false);
                }
                directory.create(id, piece.round, &[])?
            }
        };
        if let Err(error) = piece.bytes.chunks(CHUNK_BYTES).try_for_each(|one| writer.append(one)) {
            return writer.abandon().and(Err(error));
        }
        if !piece.is_last {
            self.unfinished.insert(id, (piece.round, writer, Instant::now()));
            return Ok(true);
        }
        writer.finish()?;
        let all = directory.all()?;
        let newest_first = all.iter().rev().filter(|one| one.partition == id);
        let others = newest_first.filter(|one| one.index != piece.round);
        others.skip(SAVED_ROUNDS_MAX - 1).try_for_each(|old| directory.remove(old))?;
        Ok(true)
    }

    /// Returns the next chunk of a file. `request.index` is the file's round.
    pub(super) fn read(
        &mut self,
        snapshots: &Snapshots,
        id: PartitionId,
        request: ChunkRequest,
    ) -> Result<Response> {
        let directory = self.directory(snapshots)?;
        self.upload.read(&directory, id, request, request.index..=request.index)
    }

    /// Closes the files that have not been written or read for a while.
    pub(super) fn close_idle(&mut self) -> Result<()> {
        self.upload.close_if_idle();
        let mut idle = self.unfinished.extract_if(.., |_, (.., last)| last.elapsed() > IDLE_MAX);
        idle.try_for_each(|(_, (_, writer, _))| writer.abandon())
    }

    fn directory(&mut self, snapshots: &Snapshots) -> Result<Snapshots> {
        match &self.directory {
            Some(directory) => Ok(directory.clone()),
            None => Ok(self.directory.insert(snapshots.sibling("diverged")?).clone()),
        }
    }
}
