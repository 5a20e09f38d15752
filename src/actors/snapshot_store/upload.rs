//! A snapshot that the archiver or a client is reading. Its file stays open, so a newer snapshot can
//! replace it meanwhile.

use quorate_archive::source::{ChunkRequest, Response};
use quorate_base::error::Result;
use quorate_base::ids::PartitionId;
use quorate_wal::{Snapshot, SnapshotReader, Snapshots};
use std::ops::RangeBounds;
use std::time::Duration;
use tokio::time::Instant;

/// How long an unread file stays open. A replaced file occupies the disk until then.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The open file, the request that continues it, and the time of the last one.
#[derive(Default)]
pub(super) struct Upload(Option<(SnapshotReader, ChunkRequest, Instant)>);

impl Upload {
    /// Returns the next chunk. A request at offset 0 abandons the previous file, and opens the
    /// partition's newest one whose index is `acceptable`.
    pub(super) fn read(
        &mut self,
        snapshots: &Snapshots,
        id: PartitionId,
        request: ChunkRequest,
        acceptable: impl RangeBounds<u64>,
    ) -> Result<Response> {
        let open = self
            .0
            .take_if(|(reader, next, _)| (reader.snapshot().partition, *next) == (id, request));
        let is_wanted = |one: &Snapshot| one.partition == id && acceptable.contains(&one.index);
        let mut reader = match open {
            Some((reader, ..)) => reader,
            None if request.offset > 0 => return Ok(Response::Nothing),
            None => match snapshots.all()?.into_iter().rfind(is_wanted) {
                Some(latest) => snapshots.read(&latest)?,
                None => return Ok(Response::Pending),
            },
        };
        let (index, chunk) = (reader.snapshot().index, reader.next_chunk()?.unwrap_or_default());
        let next = ChunkRequest { index, offset: request.offset + chunk.len() as u64 };
        self.0 = (!chunk.is_empty()).then(|| (reader, next, Instant::now()));
        Ok(Response::Chunk(index, chunk))
    }

    pub(super) fn reads(&self, snapshot: Snapshot) -> bool {
        self.0.as_ref().is_some_and(|(reader, ..)| reader.snapshot() == snapshot)
    }

    pub(super) fn close_if_idle(&mut self) {
        self.0.take_if(|(.., last)| last.elapsed() > IDLE_MAX);
    }
}
