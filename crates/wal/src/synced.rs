//! The sync marker: a small file next to the log directory that records the position of the last
//! sync.
//!
//! Without it, corruption in the last synced batch would look like a write torn by a power loss.
//! The marker is therefore updated after every sync.
//!
//! The marker itself is not synced, because that would delay the next write. It survives a process
//! crash, but may be stale after a machine crash. A stale marker detects less corruption, but never
//! causes a false report.

use super::disk::{Disk, File, failed, write_failed};
use super::record::array;
use quorate_base::error::Result;
use std::path::{Path, PathBuf};

const MAGIC: [u8; 8] = *b"QUORSYN\n";
const BYTES: usize = 24;

/// A position up to which the whole log is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedTo {
    pub(super) segment: u32,
    pub(super) end: u64,
}

/// The open sync marker file.
pub(super) struct SyncMarker<F> {
    file: F,
    path: PathBuf,
}

impl SyncedTo {
    fn encode(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.segment.to_le_bytes());
        bytes[12..20].copy_from_slice(&self.end.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..20]);
        bytes[20..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads the position from the marker file at `path`, without creating the file.
    pub(super) fn read<D: Disk>(disk: &D, path: &Path) -> Result<Option<SyncedTo>> {
        let Ok(file) = disk.open(path) else { return Ok(None) };
        Ok(SyncedTo::decode(&file.read_range(0, BYTES as u64).map_err(failed("read", path))?))
    }

    /// Decodes a position. Returns `None` if the bytes are torn or were never written.
    fn decode(bytes: &[u8]) -> Option<SyncedTo> {
        let whole = bytes.len() == BYTES
            && bytes[..8] == MAGIC
            && crc32fast::hash(&bytes[..20]) == u32::from_le_bytes(array(bytes, 20));
        whole.then(|| SyncedTo {
            segment: u32::from_le_bytes(array(bytes, 8)),
            end: u64::from_le_bytes(array(bytes, 12)),
        })
    }
}

impl<F: File> SyncMarker<F> {
    /// Opens or creates the file, and returns it with the position that it records, if any.
    pub(super) fn open<D: Disk<File = F>>(
        disk: &D,
        path: &Path,
    ) -> Result<(SyncMarker<F>, Option<SyncedTo>)> {
        // A file that cannot be opened is treated as missing.
        let file = match disk.open(path) {
            Ok(file) => file,
            Err(_) => disk.create(path).map_err(write_failed(path, BYTES as u64))?,
        };
        let bytes = file.read_range(0, BYTES as u64).map_err(failed("read", path))?;
        Ok((SyncMarker { file, path: path.to_owned() }, SyncedTo::decode(&bytes)))
    }

    /// Writes the synced position to the file, without syncing it.
    pub(super) fn write(&self, to: SyncedTo) -> Result<()> {
        self.file.write_at(&to.encode(), 0).map_err(write_failed(&self.path, BYTES as u64))
    }
}
