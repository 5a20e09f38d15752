//! The format of a segment, one file of the write-ahead log: a header, then batches of records.
//!
//! ```text
//! 0     header: magic, crc, format, number, end of the previous segment, node, cluster
//! 4096  batch: magic | crc | count | length | offset | gap | segment | synced | oldest | records
//!       batch ...
//!       zeros: the current end
//! ```
//!
//! A batch is appended by one write, and is recovered entirely or not at all. Its checksum covers
//! its contents, segment number and offset, so stale data in a recycled file never passes as a
//! valid batch.
//!
//! A batch follows its predecessor directly, or after a `gap` up to the [next free block](next_free_block).
//!
//! The `synced` field records how far the segment was synced when the batch was written. `recovery`
//! uses it to distinguish corruption from an unfinished write. `oldest` is the number of the oldest
//! segment that is still needed.

use super::disk::BLOCK;
use super::overlap::LayoutRule;
use super::record::array;
use quorate_base::ids::NodeId;
use quorate_base::rules::enabled;
use std::path::{Path, PathBuf};

/// The offset of a segment's first batch. The header has its own block, which later writes never
/// touch.
pub(super) const FIRST_BATCH: u64 = 4096;

/// The size of a batch's header, in bytes.
pub(super) const BATCH_HEADER: usize = 48;

/// The number of zero bytes written after each batch. They overwrite any stale data where the next
/// header would be.
pub(super) const END: usize = BATCH_HEADER;

/// The maximum size of a batch, in bytes. Offsets within a segment must fit in a `u32`.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 30;

/// The target size of a batch, in bytes. A batch exceeds it by at most one record, which bounds the
/// write buffer's memory.
pub(super) const BATCH_BYTES_TARGET: usize = 16 << 20;

/// The format version of all files in `log/`.
const FORMAT: u32 = 1;

const SEGMENT_MAGIC: [u8; 8] = *b"QUORLOG\n";
const BATCH_MAGIC: [u8; 4] = *b"\xb5Qb\x1e";

/// The contents of a segment's first block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) number: u32,
    /// The offset at which the previous, fully synced segment ends, or 0 in a log's first segment.
    pub(super) previous_end: u64,
    pub(super) node: NodeId,
    pub(super) cluster: String,
}

/// The reason that a header could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BadHeader {
    /// The header is missing or corrupt.
    Damaged(&'static str),
    /// The header has an unknown format version, so a newer release wrote it.
    Format(u32),
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let cluster = self.cluster.as_bytes();
        assert!(cluster.len() <= 256, "the cluster name fits in the header");
        let mut block = Vec::with_capacity(FIRST_BATCH as usize);
        block.extend_from_slice(&SEGMENT_MAGIC);
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&FORMAT.to_le_bytes());
        block.extend_from_slice(&u64::from(self.number).to_le_bytes());
        block.extend_from_slice(&self.previous_end.to_le_bytes());
        block.extend_from_slice(&self.node.0.to_le_bytes());
        block.extend_from_slice(&(cluster.len() as u16).to_le_bytes());
        block.extend_from_slice(cluster);
        block.resize(FIRST_BATCH as usize, 0);
        let crc = crc32fast::hash(&block[12..]);
        block[8..12].copy_from_slice(&crc.to_le_bytes());
        block
    }

    pub(super) fn decode(block: &[u8]) -> Result<Header, BadHeader> {
        use BadHeader::Damaged;
        if block.len() < FIRST_BATCH as usize {
            return Err(Damaged("truncated header"));
        }
        let block = &block[..FIRST_BATCH as usize];
        if block[..8] != SEGMENT_MAGIC {
            return Err(Damaged("not a log segment (bad magic number)"));
        }
        // Verify the checksum first, so that a flipped bit is not mistaken for a newer format.
        if crc32fast::hash(&block[12..]) != u32::from_le_bytes(array(block, 8)) {
            return Err(Damaged("header checksum mismatch"));
        }
        let format = u32::from_le_bytes(array(block, 12));
        if format != FORMAT {
            return Err(BadHeader::Format(format));
        }
        let length = usize::from(u16::from_le_bytes(array(block, 34)));
        let cluster = block.get(36..36 + length).and_then(|name| std::str::from_utf8(name).ok());
        let number = u32::try_from(u64::from_le_bytes(array(block, 16)));
        let (Some(cluster), Ok(number)) = (cluster, number) else {
            return Err(Damaged("invalid header"));
        };
        Ok(Header {
            number,
            previous_end: u64::from_le_bytes(array(block, 24)),
            node: NodeId(u16::from_le_bytes(array(block, 32))),
            cluster: cluster.to_owned(),
        })
    }
}

/// A batch of records in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Batch<'a> {
    pub(super) segment: u32,
    /// The batch's offset in its segment.
    pub(super) offset: u64,
    /// The number of bytes between the previous batch and this one.
    pub(super) gap: u32,
    /// The number of records.
    pub(super) count: u32,
    /// The offset up to which the segment was synced when the batch was written. Recovery uses it
    /// to distinguish corruption from a torn tail.
    pub(super) synced: u64,
    /// The number of the oldest segment still needed. Live records from earlier segments were
    /// copied into this batch or a previous one.
    pub(super) oldest: u32,
    /// The encoded records.
    pub(super) body: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Returns the batch's size in bytes, including its header.
    pub(super) fn bytes(&self) -> u64 {
        (BATCH_HEADER + self.body.len()) as u64
    }

    /// Appends the encoded batch to `frame`.
    pub(super) fn encode(&self, frame: &mut Vec<u8>) {
        assert!(self.offset + self.bytes() <= u64::from(u32::MAX), "segment offsets fit in a u32");
        let start = frame.len();
        frame.reserve(BATCH_HEADER + self.body.len());
        frame.extend_from_slice(&BATCH_MAGIC);
        frame.extend_from_slice(&[0; 4]);
        frame.extend_from_slice(&self.count.to_le_bytes());
        frame.extend_from_slice(&(self.body.len() as u32).to_le_bytes());
        frame.extend_from_slice(&(self.offset as u32).to_le_bytes());
        frame.extend_from_slice(&self.gap.to_le_bytes());
        frame.extend_from_slice(&u64::from(self.segment).to_le_bytes());
        frame.extend_from_slice(&self.synced.to_le_bytes());
        frame.extend_from_slice(&u64::from(self.oldest).to_le_bytes());
        frame.extend_from_slice(self.body);
        let crc = crc32fast::hash(&frame[start + 8..]);
        frame[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes the batch at `offset` in a segment's bytes. Returns `None` unless it is complete,
    /// has a valid checksum and was written for this segment and offset.
    pub(super) fn decode(bytes: &'a [u8], segment: u32, offset: u64) -> Option<Batch<'a>> {
        let bytes = bytes.get(usize::try_from(offset).ok()?..)?;
        if !has_batch_header(bytes, segment)
            || u64::from(u32::from_le_bytes(array(bytes, 16))) != offset
        {
            return None;
        }
        let end = BATCH_HEADER + claimed_length(bytes);
        let batch = bytes.get(..end)?;
        let crc = u32::from_le_bytes(array(batch, 4));
        (crc32fast::hash(&batch[8..]) == crc).then_some(Batch {
            segment,
            offset,
            gap: u32::from_le_bytes(array(batch, 20)),
            count: u32::from_le_bytes(array(batch, 8)),
            synced: u64::from_le_bytes(array(batch, 32)),
            oldest: u32::try_from(u64::from_le_bytes(array(batch, 40))).ok()?,
            body: &batch[BATCH_HEADER..],
        })
    }

    /// Decodes the successor of the batch that ends at `end`.
    ///
    /// The batch in the next free block need not be that successor: a small batch before it may have been lost.
    pub(super) fn after(bytes: &'a [u8], segment: u32, end: u64) -> Option<Batch<'a>> {
        Batch::decode(bytes, segment, end).or_else(|| {
            Batch::decode(bytes, segment, next_free_block(end)).filter(|batch| {
                end + u64::from(batch.gap) == batch.offset || !enabled(LayoutRule::GapsAreChecked)
            })
        })
    }
}

/// Returns the offset of the first block that the write of a batch ending at `end` does not touch.
pub(super) fn next_free_block(end: u64) -> u64 {
    (end + END as u64).next_multiple_of(BLOCK as u64)
}

/// Scans a segment's bytes for valid batches at any offset from `from` onwards. Recovery uses this
/// to look beyond a damaged batch for proof that it had been synced.
pub(super) fn search(bytes: &[u8], segment: u32, from: u64) -> impl Iterator<Item = Batch<'_>> {
    let mut at = from as usize;
    std::iter::from_fn(move || {
        loop {
            let next = at + memchr::memmem::find(bytes.get(at..)?, &BATCH_MAGIC)?;
            at = next + 1;
            if let Some(batch) = Batch::decode(bytes, segment, next as u64) {
                at = next + batch.bytes() as usize;
                return Some(batch);
            }
        }
    })
}

/// Estimates the length of the torn batch at `offset`, in bytes. Returns 0 if nothing was written
/// there.
pub(super) fn torn_length(bytes: &[u8], segment: u32, offset: u64) -> u64 {
    let bytes = bytes.get(offset as usize..).unwrap_or_default();
    if has_batch_header(bytes, segment) {
        return (bytes.len().min(BATCH_HEADER + claimed_length(bytes))) as u64;
    }
    let end = &bytes[..bytes.len().min(END)];
    end.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

/// Returns whether `bytes` starts with a plausible batch header for `segment`, without verifying
/// the checksum.
fn has_batch_header(bytes: &[u8], segment: u32) -> bool {
    bytes.len() >= BATCH_HEADER
        && bytes[..4] == BATCH_MAGIC
        && u64::from_le_bytes(array(bytes, 24)) == u64::from(segment)
}

fn claimed_length(header: &[u8]) -> usize {
    u32::from_le_bytes(array(header, 12)) as usize
}

/// Returns the path of a segment file.
pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}.log"))
}

/// Parses the segment number from a file name.
pub(super) fn number(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".log")?;
    (digits.len() == 10 && digits.bytes().all(|byte| byte.is_ascii_digit())).then_some(())?;
    digits.parse().ok()
}
