//! The encoding of a sequence of operations in a log entry or a transaction's prepare.
//!
//! ```text
//! | arguments, 4 | operations, 4 | ends | heads | argument bytes |      numbers are little-endian
//! ```
//!
//! This is the layout of a [`Batch`]: two 4-byte counts, each argument's end offset, and each
//! operation's fixed-size header (*head*). Decoding copies the offsets and heads, and can borrow
//! the argument bytes in place.

use super::{Batch, BatchRef, END_BYTES, HEAD_BYTES, Layout};
use quorate_base::error::Damaged;
use quorate_store::pages::DamagedAt;

/// The size in bytes of the two counts that precede the end offsets.
pub const OPS_HEADER_BYTES: usize = 8;

/// The encoded operations in one section of a log entry.
#[derive(Clone, Copy, Debug)]
pub struct EncodedOps<'a> {
    ends: &'a [u8],
    heads: &'a [u8],
    data: &'a [u8],
    /// The offset of the section in its log entry, used to locate corruption in error reports.
    at: usize,
}

impl<'a> EncodedOps<'a> {
    /// Splits the content of a section into its parts, or returns `None` if it is truncated. `at`
    /// is the section's offset in its entry.
    pub fn read(content: &'a [u8], at: usize) -> Option<EncodedOps<'a>> {
        let (args, rest) = content.split_first_chunk::<4>()?;
        let (ops, rest) = rest.split_first_chunk::<4>()?;
        let ends = (u32::from_le_bytes(*args) as usize).checked_mul(END_BYTES)?;
        let heads = (u32::from_le_bytes(*ops) as usize).checked_mul(HEAD_BYTES)?;
        let (ends, rest) = rest.split_at_checked(ends)?;
        let (heads, data) = rest.split_at_checked(heads)?;
        Some(EncodedOps { ends, heads, data, at })
    }

    /// Decodes the operations, reusing the buffers in `layout`.
    ///
    /// # Errors
    /// Fails if the encoding is corrupt.
    pub fn decode(&self, layout: &'a mut Layout) -> Result<BatchRef<'a>, DamagedAt> {
        let batch = layout.read(self.data, self.ends, self.heads);
        batch.map_err(|problem| DamagedAt::new(self.at, problem))
    }

    /// Decodes the operations into an owned batch.
    ///
    /// # Errors
    /// Returns a short description if the encoding is corrupt.
    pub fn to_batch(&self) -> Result<Batch, Damaged> {
        Batch::read(self.data, self.ends, self.heads)
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.heads.len() / HEAD_BYTES
    }

    /// Returns whether there are no operations.
    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }
}
