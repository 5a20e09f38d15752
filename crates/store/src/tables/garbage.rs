//! Deleted collections, which are freed in short steps so that a `DEL` never pauses the partition.

use crate::large::Large;

/// The minimum size in bytes of a deleted collection that is freed incrementally instead of
/// immediately.
const LAZY_FREE_BYTES_MIN: usize = 64 << 10;

/// The deleted large collections that have not been freed yet.
#[derive(Debug, Default)]
pub(super) struct Garbage(Vec<Large>);

impl Garbage {
    /// Queues a deleted collection, or drops it immediately if it is small.
    #[inline]
    pub(super) fn add(&mut self, large: Option<Box<Large>>) {
        let large = large.filter(|large| large.bytes() >= LAZY_FREE_BYTES_MIN);
        self.0.extend(large.map(|large| *large));
    }

    /// Frees a bounded part of one collection. Returns `false` if the queue is empty.
    pub(super) fn free_some(&mut self) -> bool {
        let Some(large) = self.0.last_mut() else { return false };
        if !large.shrink() {
            self.0.pop();
        }
        true
    }

    /// Frees all collections at once.
    pub(super) fn free_all(&mut self) {
        self.0.clear();
    }

    /// Returns the memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(Large::bytes).sum()
    }
}
