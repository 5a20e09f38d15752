//! Reads a partition's backup file, keeping only one block in memory at a time.

use super::progress::Progress;
use quorate_store::eventual::progress::ImageWatermark;
use quorate_store::image::{IMAGE_BLOCK_BYTES, IMAGE_PREFIX_BYTES, ImageReader};
use quorate_store::pages::PagedItem;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

/// The size of the read buffer, in bytes.
const READ_BYTES: usize = 256 << 10;

/// The size, key count and checksum of a backup file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BackupFileSummary {
    pub(super) bytes: u64,
    pub(super) keys: u64,
    pub(super) crc32: u32,
}

/// A streaming reader for a backup file.
pub(super) struct ImageFile {
    path: PathBuf,
    file: BufReader<File>,
    image: ImageReader,
    /// The number of bytes of the file that are still unread.
    left: u64,
    bytes: u64,
    checksum: crc32fast::Hasher,
    content: Vec<u8>,
}

impl ImageFile {
    /// Opens a backup file and validates its header.
    pub(super) fn open(path: &Path) -> Result<ImageFile, String> {
        let problem = |error: std::io::Error| format!("{}: {error}", path.display());
        let file = File::open(path).map_err(problem)?;
        let bytes = file.metadata().map_err(problem)?.len();
        let mut reader = ImageFile {
            path: path.to_owned(),
            file: BufReader::with_capacity(READ_BYTES, file),
            image: ImageReader::after_prefix(),
            left: bytes,
            bytes,
            checksum: crc32fast::Hasher::new(),
            content: Vec::new(),
        };
        let prefix = reader.read::<IMAGE_PREFIX_BYTES>()?;
        reader.image = ImageReader::read(prefix).map_err(|reason| reader.damaged(&reason))?;
        Ok(reader)
    }

    /// Returns the watermark in the first block of a backup file. Only files of eventual tables
    /// have one. A restore uses it to group and merge the replicas of a partition.
    pub(super) fn watermark(path: &Path) -> Result<Option<ImageWatermark>, String> {
        let mut reader = ImageFile::open(path)?;
        reader.next(&mut |_| {})?;
        Ok(reader.image.watermark)
    }

    fn damaged(&self, reason: &str) -> String {
        format!("{} is damaged: {reason}", self.path.display())
    }

    /// Reads exactly `bytes.len()` bytes and adds them to the checksum.
    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), String> {
        let Some(left) = self.left.checked_sub(bytes.len() as u64) else {
            return Err(self.damaged("unexpected end of file"));
        };
        let read = self.file.read_exact(bytes);
        read.map_err(|error| format!("{}: {error}", self.path.display()))?;
        self.left = left;
        self.checksum.update(bytes);
        Ok(())
    }

    fn read<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads the next block and calls `put` for each of its items. Returns false at the end of the
    /// file.
    pub(super) fn next(&mut self, put: &mut dyn FnMut(PagedItem<'_>)) -> Result<bool, String> {
        if self.left == 0 {
            return Ok(false);
        }
        let head = self.read::<IMAGE_BLOCK_BYTES>()?;
        let length = ImageReader::content_bytes(head).map_err(|reason| self.damaged(&reason))?;
        // Check before allocating, so that a corrupt length cannot exhaust memory.
        if length as u64 > self.left {
            return Err(self.damaged("unexpected end of file"));
        }
        let mut content = std::mem::take(&mut self.content);
        content.resize(length, 0);
        self.fill(&mut content)?;
        let taken = self.image.take(head, &content, put);
        self.content = content;
        taken.map_err(|reason| self.damaged(&reason))?;
        Ok(true)
    }

    /// Returns the file's summary. Call this after the last block has been read.
    pub(super) fn finish(self) -> Result<BackupFileSummary, String> {
        let ImageFile { path, image, bytes, checksum, .. } = self;
        let keys =
            image.finish().map_err(|reason| format!("{} is damaged: {reason}", path.display()))?;
        Ok(BackupFileSummary { bytes, keys, crc32: checksum.finalize() })
    }
}

/// Reads a whole backup file, calls `visit` for each item, and returns the file's summary. Adds the
/// bytes read to `progress`.
pub(super) fn inspect(
    path: &Path,
    progress: &Progress,
    visit: &mut dyn FnMut(PagedItem<'_>),
) -> Result<BackupFileSummary, String> {
    let mut reader = ImageFile::open(path)?;
    let mut left = reader.bytes;
    while reader.next(visit)? {
        progress.advance(left - reader.left);
        left = reader.left;
    }
    reader.finish()
}
