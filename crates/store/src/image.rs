//! The backup image format: the *items* (keys with their values) of one partition as a byte stream.
//!
//! ```text
//! | "QRBK" | version | watermark, if eventual | index definitions | items, pages | .. | end |    blocks, as in `pages`
//! ```
//!
//! Large values continue in *pages*. The *watermark* records which writes an eventually consistent
//! replica has seen. Unlike a Raft snapshot, an image has no transaction state. A restore inserts
//! the items with ordinary writes, into whichever partitions own them in the target cluster.

pub mod merged;

use super::eventual::progress::ImageWatermark;
use super::key::KeyHasher;
use super::pages::{
    BLOCK_BYTES, BLOCK_BYTES_MAX, BlockKind, PagedItem, PagesReader, checksum, read_value,
};
use quorate_base::error::Damaged;
use quorate_base::ids::{TABLES, TableIndex};
use serde_bytes::ByteBuf;

const MAGIC: [u8; 4] = *b"QRBK";
const VERSION: u8 = 1;

/// The size in bytes of the magic number and version that precede the first block.
pub const IMAGE_PREFIX_BYTES: usize = 5;
/// The size of a block header in bytes.
pub const IMAGE_BLOCK_BYTES: usize = BLOCK_BYTES;

/// Appends the magic number and version that start an image.
pub(super) fn put_image_prefix(out: &mut Vec<u8>) {
    out.extend_from_slice(&MAGIC);
    out.push(VERSION);
}

/// A decoder that reads a backup image block by block. Its errors describe the defect in the image.
#[derive(Debug)]
pub struct ImageReader {
    pages: PagesReader,
    items: u64,
    ended: bool,
    /// The watermark, if the image is from a replica of eventual tables and the watermark block has
    /// been read.
    pub watermark: Option<ImageWatermark>,
    /// The definitions of the search indexes of each table that has any.
    definitions: Vec<(TableIndex, ByteBuf)>,
}

impl ImageReader {
    /// Creates a reader for an image whose prefix has already been consumed.
    pub fn after_prefix() -> ImageReader {
        let pages = PagesReader::new(KeyHasher::unseeded());
        ImageReader { pages, items: 0, ended: false, watermark: None, definitions: Vec::new() }
    }

    /// Creates a reader from an image's prefix.
    ///
    /// # Errors
    /// Fails if the magic number is wrong or the version is unknown.
    pub fn read(prefix: [u8; IMAGE_PREFIX_BYTES]) -> Result<ImageReader, Damaged> {
        match prefix.split_first_chunk() {
            Some((&MAGIC, [VERSION])) => Ok(ImageReader::after_prefix()),
            Some((&MAGIC, [version])) => Err(Damaged(format!(
                "unsupported backup file version {version}, expected {VERSION}"
            ))),
            _ => Err("not a backup file".into()),
        }
    }

    /// Returns the content length in bytes from a block header.
    ///
    /// # Errors
    /// Fails if the length exceeds the maximum block size.
    pub fn content_bytes(head: [u8; IMAGE_BLOCK_BYTES]) -> Result<usize, Damaged> {
        let [_, length @ .., _, _, _, _] = head;
        match u32::from_le_bytes(length) as usize {
            length if length > BLOCK_BYTES_MAX => Err("block exceeds the maximum length".into()),
            length => Ok(length),
        }
    }

    /// Decodes one block and passes its items to `put`.
    ///
    /// # Errors
    /// Fails if the block is corrupt or out of place. No items are passed on from a block with a
    /// wrong checksum.
    pub fn take(
        &mut self,
        head: [u8; IMAGE_BLOCK_BYTES],
        content: &[u8],
        put: &mut dyn FnMut(PagedItem<'_>),
    ) -> Result<(), Damaged> {
        let [kind, _, _, _, _, sum @ ..] = head;
        if checksum(kind, content) != u32::from_le_bytes(sum) {
            return Err("block checksum mismatch".into());
        }
        match BlockKind::read(kind) {
            _ if self.ended => Err("block after the end marker".into()),
            Some(kind @ (BlockKind::Items | BlockKind::Page)) => {
                let count = |item: PagedItem<'_>| {
                    self.items += 1;
                    put(item);
                    Ok(())
                };
                match kind {
                    BlockKind::Items => self.pages.items(content, count)?,
                    _ => self.pages.page(content, count)?,
                }
                self.pages
                    .take_unreadable()
                    .first()
                    .map_or(Ok(()), |key| Err(Damaged(key.to_string())))
            }
            Some(BlockKind::Watermark) => {
                self.watermark = Some(read_value(content)?);
                Ok(())
            }
            Some(BlockKind::Definitions) if self.definitions.len() < TABLES => {
                self.definitions.push(read_value(content)?);
                Ok(())
            }
            Some(BlockKind::End) => {
                let items: u64 = read_value(content)?;
                if items != self.items || !self.pages.is_whole() {
                    return Err(Damaged(format!("found {} items, expected {items}", self.items)));
                }
                self.ended = true;
                Ok(())
            }
            _ => Err(Damaged(format!("unexpected block kind {kind} in a backup file"))),
        }
    }

    /// Checks that the image is complete, and returns the number of items in it.
    ///
    /// # Errors
    /// Fails if the end block has not been read.
    pub fn finish(self) -> Result<u64, Damaged> {
        if self.ended { Ok(self.items) } else { Err("truncated backup file".into()) }
    }
}

/// A decoder for an image that arrives in chunks of any size.
#[derive(Debug, Default)]
pub struct ImageStream {
    /// `None` until the prefix has arrived.
    reader: Option<ImageReader>,
    /// The bytes that have arrived but are not decoded yet.
    input: Vec<u8>,
}

impl ImageStream {
    /// Appends the next chunk.
    pub fn push(&mut self, chunk: &[u8]) {
        self.input.extend_from_slice(chunk);
    }

    /// Decodes up to `blocks` complete blocks, and passes their items to `put`.
    ///
    /// # Errors
    /// Fails if the image is corrupt.
    pub fn decode(
        &mut self,
        blocks: usize,
        put: &mut dyn FnMut(PagedItem<'_>),
    ) -> Result<(), Damaged> {
        self.consume(blocks, |reader, head, content| reader.take(head, content, put))
    }

    /// Discards the complete blocks, and returns the number of items that start in them. Unlike
    /// [`ImageStream::decode`], it neither checks nor assembles values.
    ///
    /// # Errors
    /// Fails if the prefix or the length of a block is invalid.
    pub fn skim(&mut self) -> Result<u64, Damaged> {
        let mut items = 0;
        self.consume(usize::MAX, |reader, [kind, ..], content| {
            if kind == BlockKind::Items as u8 {
                items += reader.pages.count_items(content);
            }
            Ok(())
        })?;
        Ok(items)
    }

    /// Removes up to `blocks` complete blocks from the input, and passes each to `take`.
    fn consume(
        &mut self,
        blocks: usize,
        mut take: impl FnMut(&mut ImageReader, [u8; IMAGE_BLOCK_BYTES], &[u8]) -> Result<(), Damaged>,
    ) -> Result<(), Damaged> {
        let mut rest = &self.input[..];
        let reader = match (&mut self.reader, rest.split_first_chunk()) {
            (Some(reader), _) => reader,
            (None, None) => return Ok(()),
            (reader @ None, Some((prefix, after))) => {
                rest = after;
                reader.insert(ImageReader::read(*prefix)?)
            }
        };
        for _ in 0..blocks {
            let Some((head, after)) = rest.split_first_chunk() else { break };
            let length = ImageReader::content_bytes(*head)?;
            let Some((content, after)) = after.split_at_checked(length) else { break };
            take(reader, *head, content)?;
            rest = after;
        }
        let decoded = self.input.len() - rest.len();
        self.input.drain(..decoded);
        Ok(())
    }

    /// Returns the watermark, if the image is from a replica of eventual tables and its first block
    /// has been decoded.
    pub fn watermark(&self) -> Option<&ImageWatermark> {
        self.reader.as_ref()?.watermark.as_ref()
    }

    /// Returns the definitions of the search indexes of each table that has any. They precede the items.
    pub fn index_definitions(&self) -> &[(TableIndex, ByteBuf)] {
        self.reader.as_ref().map_or(&[], |reader| &reader.definitions)
    }

    /// Returns whether the end block has been decoded.
    pub fn is_complete(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.ended)
    }
}
