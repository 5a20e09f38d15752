//! Redis's intset format: sorted integers of equal width. Sizes are in bytes.
//!
//! ```text
//! | width (4) | count (4) | integer | .. | integer |
//! ```

use super::listpack::{EntryVisitor, PackedEntry};
use quorate_store::packed::intset::IntSet;

const HEADER_BYTES: usize = 8;

/// Encodes an intset with the width of the stored set. As in Redis, a set's width never shrinks.
pub(super) fn write_intset(integers: IntSet<'_>) -> Vec<u8> {
    let (width, len) = (integers.width(), integers.len());
    let mut bytes = Vec::with_capacity(HEADER_BYTES + width * len);
    bytes.extend_from_slice(&(width as u32).to_le_bytes());
    bytes.extend_from_slice(&(len as u32).to_le_bytes());
    for integer in integers.iter() {
        bytes.extend_from_slice(&integer.to_le_bytes()[..width]);
    }
    bytes
}

/// Passes each member of an intset to `visit`. Returns `None` if the intset is malformed.
pub(super) fn read_intset(bytes: &[u8], visit: EntryVisitor<'_>) -> Option<()> {
    let (width, rest) = bytes.split_first_chunk()?;
    let (count, integers) = rest.split_first_chunk()?;
    let width = match u32::from_le_bytes(*width) {
        width @ (2 | 4 | 8) => width as usize,
        _ => return None,
    };
    if (u32::from_le_bytes(*count) as usize).checked_mul(width)? != integers.len() {
        return None;
    }
    let mut before = None;
    for integer in integers.chunks_exact(width) {
        let integer = super::listpack::little_endian(integer);
        if before.is_some_and(|before| before >= integer) {
            return None;
        }
        before = Some(integer);
        visit(PackedEntry::Integer(integer))?;
    }
    Some(())
}
