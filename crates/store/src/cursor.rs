//! Scan cursors of sorted sets. They give the same guarantees as the cursors of a
//! [table](crate::table).

/// The maximum number of hash bits that the directory uses. This suffices for about three billion
/// items, after which segments grow instead. More bits would make cursors too large for clients
/// that store them as doubles.
pub(crate) const PREFIX_BITS: u32 = 22;
/// The number of hash bits that a cell stores.
pub(crate) const TAG_BITS: u32 = 16;

/// A decoded scan cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The hash prefix that the segment's items share, padded with zeros.
    pub(crate) prefix: u64,
    /// The length of the prefix in bits.
    pub(crate) depth: u32,
    pub(crate) tag: u16,
}

impl Cursor {
    /// Encodes the prefix, a terminating 1 bit that marks its length, and the tag.
    pub(crate) fn encode(self) -> u64 {
        let close = 1 << (PREFIX_BITS - self.depth);
        (self.prefix << 1 | close) << TAG_BITS | u64::from(self.tag)
    }

    pub(crate) fn decode(cursor: u64) -> Cursor {
        let closed = cursor >> TAG_BITS & ((1 << (PREFIX_BITS + 1)) - 1);
        if closed == 0 {
            return Cursor { prefix: 0, depth: 0, tag: 0 };
        }
        let close = closed.trailing_zeros();
        let prefix = (closed ^ (1 << close)) >> 1;
        Cursor { prefix, depth: PREFIX_BITS - close, tag: cursor as u16 }
    }
}
