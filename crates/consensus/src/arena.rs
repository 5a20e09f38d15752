//! A source of small [`Bytes`] that share their allocations.
//!
//! A separate `Bytes` costs one allocation for the data, and a second for the reference count. An
//! unpipelined write to three replicas needs three such values: its entry, and an append for each
//! follower. Cutting them from a shared 4 KiB chunk avoids most of these allocations.

use bytes::{Bytes, BytesMut};

/// The size of a shared allocation in bytes.
const CHUNK_BYTES: usize = 4 << 10;

/// The size in bytes above which a value gets its own allocation. At most an eighth of a chunk is
/// thus wasted.
const SHARED_BYTES_MAX: usize = CHUNK_BYTES / 8;

/// An allocator for values that are dropped in about the order of their creation, such as log
/// entries. One value keeps its whole chunk alive.
#[derive(Debug, Default)]
pub struct Arena {
    chunk: BytesMut,
    scratch: Vec<u8>,
}

impl Arena {
    /// Returns the bytes that `write` appends to an empty buffer. They should not exceed
    /// `capacity`.
    #[inline]
    pub fn build(&mut self, capacity: usize, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        if capacity > SHARED_BYTES_MAX {
            let mut own = Vec::with_capacity(capacity);
            write(&mut own);
            return own.into();
        }
        self.scratch.clear();
        write(&mut self.scratch);
        if !self.chunk.try_reclaim(capacity) {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.chunk.extend_from_slice(&self.scratch);
        self.chunk.split().freeze()
    }

    /// Returns a clone that may be kept for long. A value that could be part of a chunk is copied,
    /// so that 40 bytes do not keep 4 KiB alive.
    pub fn detach(value: &Bytes) -> Bytes {
        match value.len() {
            ..=SHARED_BYTES_MAX => Bytes::copy_from_slice(value),
            _ => value.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_keep_their_contents_and_small_ones_are_adjacent() {
        let mut arena = Arena::default();
        let build = |size| arena.build(size, |out| out.resize(size, size as u8));
        let values: Vec<Bytes> = (0..2 * SHARED_BYTES_MAX).map(build).collect();
        assert!(values.iter().enumerate().all(|(size, value)| *value == vec![size as u8; size]));
        assert_eq!(values[10].as_ptr_range().end, values[11].as_ptr());
    }
}
