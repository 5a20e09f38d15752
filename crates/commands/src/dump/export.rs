//! Converts a point-in-time backup of the cluster into an RDB file.
//!
//! `CLUSTER BACKUP` fixes one moment, and each partition then serves its *image*, a snapshot of
//! that moment, in chunks. An [`Export`] decides which chunk to read next, and turns the chunks
//! into the file. Its driver only performs each [`ExportStep`]. `admin export` drives it over a
//! client connection, and `SYNC` inside a node.
//!
//! - Images are read one after another, and reading does not advance while output waits for the
//!   driver. The export therefore holds a few chunks and one whole value, because a value's length
//!   precedes its elements in the file.
//!
//! - Each replica of an eventually consistent partition has its own image. These images are read
//!   consecutively and merged, so the export holds one such partition in memory at a time.
//!
//! - A partition drops an image that is not read for 30 s. The export therefore *refreshes* the
//!   unfinished images regularly, by reading their next chunk without advancing.

use super::file::RdbWriter;
use super::target::RdbTarget;
use crate::argv::ArgvBuf;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_store::eventual::progress::ImageWatermark;
use quorate_store::eventual::record::SiblingRule;
use quorate_store::image::ImageStream;
use quorate_store::image::merged::MergedReplicas;
use quorate_store::value::Encoding;
use std::collections::VecDeque;
use std::fmt;

pub use super::file::Loss;

#[cfg(test)]
mod tests;

/// The size in bytes at which output is passed to the driver, and the maximum size of one write.
const WRITE_BYTES: usize = 256 << 10;

/// The interval between refreshes of the unfinished images, in ms.
const REFRESH_MS: u64 = 10_000;

/// One partition's image, as listed in the reply to `CLUSTER BACKUP`.
#[derive(Clone, Debug)]
pub struct ImageHandle {
    /// The partition's number.
    pub partition: u32,
    /// The token that identifies the image.
    pub token: Vec<u8>,
    /// The number of keys in the image.
    pub keys: u64,
    /// The partition's time when the image began. Keys that had expired by then are omitted. A wall
    /// clock would not do: if it is ahead, live keys would be omitted.
    pub now_ms: u64,
}

impl ImageHandle {
    /// Returns the request for the chunk at `position`.
    pub fn request(&self, position: u64) -> ArgvBuf {
        let (partition, position) = (self.partition.to_string(), position.to_string());
        [&b"CLUSTER"[..], b"IMAGE", partition.as_bytes(), &self.token, position.as_bytes()]
            .into_iter()
            .collect()
    }
}

/// The input of an export.
#[derive(Clone, Debug)]
pub struct ExportSource {
    /// The images, which all come from one `CLUSTER BACKUP`.
    pub images: Vec<ImageHandle>,
    /// The reply to `FUNCTION DUMP`, or empty.
    pub libraries: Vec<u8>,
    /// The creation time for the file's metadata.
    pub created: Millis,
}

/// The driver's next action.
#[derive(Debug)]
pub enum ExportStep {
    /// Send this request, and pass the chunk in its reply to the next [`Export::step`].
    Read(ArgvBuf),
    /// Append these bytes to the file.
    Write(Vec<u8>),
    /// The file is complete.
    Done,
}

/// The state of one export.
#[derive(Debug)]
pub struct Export {
    writer: RdbWriter,
    /// The unfinished images. The first is being read.
    images: VecDeque<UnreadImage>,
    /// The decoder of the first image.
    stream: ImageStream,
    /// The replicas of an eventual partition that have been read, and the last one's watermark.
    replicas: MergedReplicas,
    merging: Option<ImageWatermark>,
    /// The index in `images` of the image whose chunk was requested, and the reason.
    awaited: Option<(usize, ReadPurpose)>,
    /// The number of images, from the first, that the current refresh has not read yet.
    stale: usize,
    /// The time of the last refresh, in monotonic ms.
    refreshed: Option<u64>,
    /// Whether a refresh has revealed the `group` of every image.
    knows_groups: bool,
    /// The output that has been taken from `writer`, and how much of it has been passed on.
    output: Vec<u8>,
    written: usize,
    is_finished: bool,
    keys_read: u64,
    held_bytes: usize,
}

#[derive(Debug)]
struct UnreadImage {
    handle: ImageHandle,
    position: u64,
    /// The eventual partition of which the image is a replica, if known.
    group: Option<PartitionId>,
}

#[derive(Clone, Copy, Debug)]
enum ReadPurpose {
    Convert,
    Refresh,
}

impl Export {
    /// Starts an export.
    pub fn new(source: ExportSource, target: RdbTarget) -> Export {
        let unread = |handle| UnreadImage { handle, position: 0, group: None };
        Export {
            writer: RdbWriter::new(target, source.created, &source.libraries),
            images: source.images.into_iter().map(unread).collect(),
            stream: ImageStream::default(),
            replicas: MergedReplicas::default(),
            merging: None,
            awaited: None,
            stale: 0,
            refreshed: None,
            knows_groups: false,
            output: Vec::new(),
            written: 0,
            is_finished: false,
            keys_read: 0,
            held_bytes: 0,
        }
    }

    /// Returns the next action. `chunk` is the reply to the previous step if that was a read, and
    /// is ignored otherwise. `mono` is the monotonic time in ms.
    ///
    /// # Errors
    /// Fails if an image is corrupt.
    pub fn step(&mut self, chunk: &[u8], mono: u64) -> Result<ExportStep, DamagedImage> {
        if let Some((at, purpose)) = self.awaited.take() {
            match purpose {
                ReadPurpose::Convert => self.convert(chunk),
                ReadPurpose::Refresh => self.images[at].learn_group(chunk),
            }?;
        }
        if self.stale > 0 {
            // The interval starts after a refresh, so that slow refreshes leave time for work.
            self.refreshed = None;
        } else if mono.saturating_sub(*self.refreshed.get_or_insert(mono)) >= REFRESH_MS {
            (self.stale, self.refreshed) = (self.images.len(), None);
        }
        if self.stale > 0 {
            self.stale -= 1;
            return Ok(self.read(self.stale, ReadPurpose::Refresh));
        }
        self.continue_merging();
        if self.output.is_empty() && !self.is_finished {
            if self.images.is_empty() {
                (self.output, self.is_finished) = (self.writer.finish(), true);
            } else if self.writer.buffered() >= WRITE_BYTES {
                self.output = self.writer.take();
            } else {
                return Ok(self.read(0, ReadPurpose::Convert));
            }
        }
        Ok(self.write())
    }

    /// Returns the number of keys read from the images, for comparison with [`ImageHandle::keys`].
    pub fn keys_read(&self) -> u64 {
        self.keys_read
    }

    /// Returns the number of keys in the file so far.
    pub fn keys_written(&self) -> u64 {
        self.writer.keys()
    }

    /// Returns the size in bytes of the chunks that were read for the value or eventual partition
    /// that is being assembled.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the data that the file lacks so far. The driver decides whether that is acceptable.
    /// A loss is listed before the bytes of its key are written.
    pub fn losses(&self) -> impl Iterator<Item = &Loss> {
        self.writer.losses()
    }

    fn read(&mut self, at: usize, purpose: ReadPurpose) -> ExportStep {
        self.awaited = Some((at, purpose));
        let UnreadImage { handle, position, .. } = &self.images[at];
        ExportStep::Read(handle.request(*position))
    }

    fn write(&mut self) -> ExportStep {
        let end = self.output.len().min(self.written + WRITE_BYTES);
        let part = self.output[self.written..end].to_vec();
        self.written = end;
        if end == self.output.len() {
            (self.output, self.written) = (Vec::new(), 0);
        }
        if part.is_empty() { ExportStep::Done } else { ExportStep::Write(part) }
    }

    /// Converts the next chunk of the first image.
    fn convert(&mut self, chunk: &[u8]) -> Result<(), DamagedImage> {
        let partition = self.images[0].handle.partition;
        let damaged = |defect| DamagedImage { partition, defect };
        if chunk.is_empty() {
            return Err(damaged("it is truncated".into()));
        }
        self.images[0].position += chunk.len() as u64;
        self.held_bytes += chunk.len();
        self.writer.set_time(Millis(self.images[0].handle.now_ms));
        self.stream.push(chunk);
        let mut is_valid = true;
        let decoded = self.stream.decode(usize::MAX, &mut |item| {
            self.keys_read += 1;
            if matches!(item.value.encoding(), Encoding::Siblings | Encoding::Pieces) {
                is_valid &= self.replicas.add(item);
            } else {
                // Only the saved data of a diverged replica has items of the catalog.
                if item.table != TableIndex::CATALOG {
                    self.writer.put(item);
                }
                self.held_bytes = 0;
            }
        });
        decoded.map_err(|problem| damaged(problem.0))?;
        if !is_valid {
            return Err(damaged("invalid record".into()));
        }
        if self.stream.is_complete() {
            self.images.pop_front();
            if let Some(mark) = std::mem::take(&mut self.stream).watermark() {
                self.replicas.end_image(&mark.watermark);
                self.merging = Some(mark.clone());
                if !std::mem::replace(&mut self.knows_groups, true) {
                    self.stale = self.images.len();
                }
            }
        }
        Ok(())
    }

    /// After the image of an eventual replica, moves the next replica of the same partition to the
    /// front. If there is none, writes the merged keys.
    fn continue_merging(&mut self) {
        let Some(ImageWatermark { group, rules, .. }) = self.merging.take() else { return };
        if let Some(next) = self.images.iter().position(|image| image.group == Some(group)) {
            return self.images.swap(0, next);
        }
        std::mem::take(&mut self.replicas).for_each(|item| {
            let rule = match item.value.encoding() {
                Encoding::Pieces => Some(SiblingRule::Merged),
                _ => rules.get(item.table.index()).copied().flatten(),
            };
            // Without a rule, a conflict is reported instead of resolved.
            self.writer.put_record(item, rule.unwrap_or(SiblingRule::All));
        });
        self.held_bytes = 0;
    }
}

impl UnreadImage {
    /// Reads the group from a refreshed chunk, if that is the first chunk of the image.
    fn learn_group(&mut self, chunk: &[u8]) -> Result<(), DamagedImage> {
        if self.position == 0 {
            let mut stream = ImageStream::default();
            stream.push(chunk);
            let partition = self.handle.partition;
            stream
                .decode(1, &mut |_| {})
                .map_err(|defect| DamagedImage { partition, defect: defect.0 })?;
            self.group = stream.watermark().map(|mark| mark.group);
        }
        Ok(())
    }
}

/// The error for an image that cannot be decoded.
#[derive(Debug)]
pub struct DamagedImage {
    partition: u32,
    defect: String,
}

impl fmt::Display for DamagedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the image of partition {} is damaged: {}", self.partition, self.defect)
    }
}
