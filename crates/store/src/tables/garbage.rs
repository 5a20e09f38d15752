//! Deleted collections, which are freed in short steps so that a `DEL` never pauses the partition.

use crate::value::Large;
use quorate_base::meter;

/// The minimum size in bytes of a deleted collection that is freed incrementally instead of
/// immediately.
const LAZY_FREE_BYTES_MIN: usize = 64 << 10;

/// The fewest bytes that a step frees.
const STEP_BYTES: usize = 4 << 10;

/// Returns the steps that make up for this thread's allocations since its volume was `before`.
#[inline]
pub(super) fn steps_since(before: usize) -> std::ops::Range<usize> {
    0..meter::volume().wrapping_sub(before) / STEP_BYTES
}

/// The deleted large collections that have not been freed yet.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    queue: Vec<Large>,
    /// The thread's volume when the queue last changed.
    volume: usize,
}

impl Garbage {
    /// Queues a deleted collection, or drops it immediately if it is small.
    #[inline]
    pub(super) fn add(&mut self, large: Option<Box<Large>>) {
        if let Some(large) = large.filter(|large| large.bytes() >= LAZY_FREE_BYTES_MIN) {
            self.push(*large);
        }
    }

    /// Queues a collection after freeing as much as was built since the last one. A thousand
    /// `ZUNIONSTORE`s to the same key in one turn would otherwise leave a thousand copies.
    #[cold]
    fn push(&mut self, large: Large) {
        let _ = steps_since(self.volume).all(|_| self.free_some());
        self.volume = meter::volume();
        self.queue.push(large);
    }

    /// Frees about as many bytes as a collection that is being stored.
    ///
    /// A clone allocates almost nothing, but counts with its full size once it is deleted. A loop of
    /// `COPY a b REPLACE` would otherwise queue gigabytes, and raise the memory and disk alarms.
    pub(super) fn make_room(&mut self, bytes: usize) {
        let _ = (0..bytes / STEP_BYTES).all(|_| self.free_some());
    }

    /// Frees a bounded part of one collection. Returns `false` if the queue is empty.
    pub(super) fn free_some(&mut self) -> bool {
        let Some(large) = self.queue.last_mut() else { return false };
        self.volume = meter::volume();
        if !large.shrink() {
            self.queue.pop();
        }
        true
    }

    /// Frees all collections at once.
    pub(super) fn free_all(&mut self) {
        self.queue.clear();
    }

    /// Returns the memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.queue.iter().map(Large::bytes).sum()
    }
}
