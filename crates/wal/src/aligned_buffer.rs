//! The block-aligned buffer for the log's next write.
//!
//! Direct I/O requires whole blocks from aligned memory. A batch that starts inside a block is
//! therefore prefixed with that block's earlier bytes, which the buffer retains from the previous
//! write. Its last block is padded with zeros.

use super::disk::BLOCK;

/// The maximum capacity retained between writes, in bytes.
const RETAINED_BYTES_MAX: usize = 4 << 20;

/// A reusable, block-aligned write buffer.
#[derive(Debug, Default)]
pub(super) struct AlignedBuffer {
    bytes: Vec<u8>,
    /// The offset of the first aligned block in `bytes`.
    start: usize,
    /// The offset in `bytes` at which the last batch ends, excluding padding.
    end: usize,
}

impl AlignedBuffer {
    /// Starts a write of up to `additional` bytes at the file offset `offset`, and returns the
    /// buffer to append to. Unless `offset` is block-aligned, the previous write must have ended
    /// there.
    pub(super) fn begin(&mut self, offset: u64, additional: usize) -> &mut Vec<u8> {
        let tail = offset as usize % BLOCK;
        assert!(tail <= self.end - self.start, "writes must be contiguous");
        let before = self.end - tail..self.end;
        let needed = (tail + additional).next_multiple_of(BLOCK);
        if self.bytes.capacity() < needed + BLOCK {
            let mut larger: Vec<u8> = Vec::with_capacity((needed + BLOCK).next_power_of_two());
            // If the alignment cannot be computed, the direct write fails and falls back to the
            // page cache.
            let aligned = larger.as_ptr().align_offset(BLOCK);
            self.start = if aligned < BLOCK { aligned } else { 0 };
            larger.resize(self.start, 0);
            larger.extend_from_slice(&self.bytes[before]);
            self.bytes = larger;
        } else {
            self.bytes.copy_within(before, self.start);
            self.bytes.truncate(self.start + tail);
        }
        &mut self.bytes
    }

    /// Returns the buffer's capacity in bytes.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Frees the buffer if a large batch grew it beyond `RETAINED_BYTES_MAX`, keeping the last
    /// block for the next write.
    pub(super) fn shrink(&mut self) {
        if self.bytes.capacity() > RETAINED_BYTES_MAX {
            // Keep the last block, in which the next batch may start.
            let tail =
                self.bytes[self.end.saturating_sub(BLOCK).max(self.start)..self.end].to_vec();
            (self.start, self.end) = (0, tail.len());
            self.bytes = tail;
        }
    }

    /// Appends at least `zeros` zero bytes, padding to a whole block. Returns the blocks to write
    /// at the aligned file offset.
    pub(super) fn end(&mut self, zeros: usize) -> &[u8] {
        self.end = self.bytes.len();
        let length = (self.end + zeros - self.start).next_multiple_of(BLOCK);
        self.bytes.resize(self.start + length, 0);
        self.blocks()
    }

    /// Returns the result of the last [`AlignedBuffer::end`].
    pub(super) fn blocks(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Returns a buffer that holds a copy of whole blocks.
    pub(super) fn copy_of(blocks: &[u8]) -> AlignedBuffer {
        let mut copy = AlignedBuffer::default();
        copy.begin(0, blocks.len()).extend_from_slice(blocks);
        copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Consecutive writes of any size yield aligned blocks, and the resulting file contains
        /// exactly the written bytes followed by zeros.
        #[test]
        fn aligned_blocks_reproduce_the_written_bytes(sizes in prop::collection::vec(1usize..20_000, 1..30)) {
            let (mut frame, mut file, mut expected) = (AlignedBuffer::default(), Vec::new(), Vec::new());
            for (number, size) in sizes.into_iter().enumerate() {
                let batch = vec![number as u8 + 1; size];
                let offset = expected.len();
                frame.begin(offset as u64, size + 48).extend_from_slice(&batch);
                let blocks = frame.end(48);
                prop_assert_eq!((blocks.as_ptr().addr() % BLOCK, blocks.len() % BLOCK), (0, 0));
                let from = offset / BLOCK * BLOCK;
                prop_assert!(from + blocks.len() < offset + size + 48 + BLOCK, "no extra block");
                file.resize(from, 0);
                file.extend_from_slice(blocks);
                expected.extend_from_slice(&batch);
                let zeros = &file[expected.len()..];
                prop_assert!(zeros.len() >= 48 && zeros.iter().all(|byte| *byte == 0));
            }
            prop_assert!(file.starts_with(&expected));
        }
    }
}
