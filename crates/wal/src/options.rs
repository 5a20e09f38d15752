//! The settings with which a log is opened.

use crate::directory::Identity;
use std::path::PathBuf;

/// A log's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The expected owner. A log that belongs to another node is rejected.
    pub owner: Identity,
    /// The size at which a segment is full, in bytes. A single larger batch gets an oversized
    /// segment.
    pub segment_bytes: u64,
    /// The number of bytes preallocated at a time.
    pub step_bytes: u64,
    /// The total size of segments to retain for lagging followers, even without live records. This
    /// counts file lengths rather than written bytes, because restarts leave mostly empty segments.
    pub retain_bytes: u64,
    /// The written size in bytes above which the log is too long, so that snapshots or bulk copying
    /// are used to free its oldest segment. Large snapshots raise the limit
    /// (`SegmentLog::is_long`).
    pub long_bytes: u64,
    /// Whether to use direct I/O where supported. It is faster if every batch is synced, and slower
    /// if many batches share a sync.
    pub direct: bool,
    /// The newest segment known to have been written, as recorded outside the log, or 0. A log that
    /// lacks this segment is rejected.
    pub newest: u32,
    /// The path of the sync marker, if any: the file that records the last sync, so that recovery
    /// can distinguish corruption from a torn tail. It must be outside the log's directory.
    pub synced: Option<PathBuf>,
}

impl Options {
    /// Returns the default settings: 64 MiB segments, of which the last three are retained.
    pub fn new(owner: Identity) -> Options {
        let segment_bytes = 64 << 20;
        let retain_bytes = 3 * segment_bytes;
        let (step_bytes, direct) = (256 << 10, true);
        Options {
            owner,
            segment_bytes,
            step_bytes,
            retain_bytes,
            long_bytes: u64::MAX,
            direct,
            newest: 0,
            synced: None,
        }
    }
}
