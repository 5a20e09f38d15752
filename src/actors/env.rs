//! The process environment of a node.

use crate::actors::failpoint::Failpoint;
use crate::actors::wal_writer::Stop;
use crate::metrics::Usage;
use quorate_archive::error::ArchiveError;
use quorate_archive::store::Store;
use quorate_base::ids::{Millis, Now};
use std::path::Path;
use std::path::PathBuf;

/// A function that opens the object store with a URL. It creates a missing directory only if it
/// `may_create`, because a lost mount must not look like a new archive.
pub type OpenStore = fn(url: &str, may_create: bool) -> Result<Box<dyn Store>, ArchiveError>;

/// The process environment of a node: clocks and hooks that tests can replace.
#[derive(Clone, Copy, Debug)]
pub struct NodeEnv {
    /// Reads the wall clock and the monotonic clock.
    pub clock: fn() -> Now,
    /// Reads the clock that measures how long the disk takes, in ns.
    pub stopwatch: fn() -> u64,
    /// Reads the clock that measures how long commands take, in ns. It may advance in ticks of several ms.
    pub coarse_stopwatch: fn() -> u64,
    /// Returns the CPU time of the calling thread in ms, if the platform reports it.
    pub thread_cpu_ms: fn() -> Option<u64>,
    /// Returns the process's CPU and memory usage, if the platform reports it.
    pub usage: fn() -> Option<Usage>,
    /// Returns the free and the total bytes of a directory's file system. Blocks if the disk hangs.
    pub disk_space: fn(&Path) -> Option<(u64, u64)>,
    /// Returns the bytes that the files under a directory occupy, and the size of the unfinished
    /// snapshots among them. Blocks if the disk hangs.
    pub occupied_bytes: fn(&Path) -> (u64, u64),
    /// Returns the directory for large temporary files, given the data directory. `None` is
    /// `TMPDIR`.
    pub scratch_directory: fn(PathBuf) -> Option<PathBuf>,
    /// Opens the archive's store.
    pub open_store: OpenStore,
    /// The wall-clock time at which the node started.
    pub started: Millis,
    /// The id of the process, for `INFO`.
    pub process_id: u32,
    /// Returns the machine's boot id, which changes with each reboot. Recovery uses it to
    /// distinguish a process crash from a machine crash, which may lose unsynced writes.
    pub boot: fn() -> String,
    /// Terminates the process after a fatal error, with the given reason.
    pub stop: Stop,
    /// The newest cluster version that the node supports. The simulator raises it to run the next
    /// release.
    pub newest_version: u32,
    /// The simulator's observer of protocol steps.
    pub failpoint: Failpoint,
}
