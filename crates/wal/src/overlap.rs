//! Writes that overlap: each is written and synced by another thread, while the log accepts more.
//!
//! A network disk takes about 2 ms for a sync, but serves several at once. With one at a time, a record
//! first waits for the running sync, and then for its own. These rules keep overlapping writes safe:
//!
//! - **No shared block.** A batch normally rewrites the last block of its predecessor. If that one were still in
//!   flight, it could land later, and erase the batch. The batch then starts in a new block, after a *gap*.
//! - **In order.** A batch counts as synced only when all earlier ones are, because recovery stops at the first hole.
//! - **Separate descriptors.** Linux reports a write error once for each open file. Two syncs on one descriptor could
//!   give the error of the first write to the second, and the first would be acknowledged.

use super::aligned_buffer::AlignedBuffer;
use super::disk::File;
use std::io;
use std::sync::{Arc, OnceLock};

/// A batch that has its place in the log, and must be written and synced.
pub struct PendingWrite<F> {
    pub(super) file: Arc<F>,
    pub(super) blocks: AlignedBuffer,
    /// The offset of the first block, and the offset at which the batch ends.
    pub(super) offset: u64,
    pub(super) end: u64,
    pub(super) outcome: OnceLock<io::Result<()>>,
}

impl<F: File> PendingWrite<F> {
    /// Writes and syncs the batch. If another thread has begun to, waits for that thread instead.
    ///
    /// The log reports any error, from [`SegmentLog::finish_writes`](crate::SegmentLog::finish_writes).
    pub fn run(&self) {
        self.outcome.get_or_init(|| {
            self.file.write_at(self.blocks.blocks(), self.offset)?;
            self.file.sync_data()
        });
    }
}

/// A rule of the log's layout. A test breaks each one, and must lose data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LayoutRule {
    /// A batch starts in a new block while its predecessor is in flight.
    WritesInFlightShareNoBlock,
    /// Recovery accepts a batch after a gap only if the gap begins at the previous batch's end.
    GapsAreChecked,
}
