//! A node's durable storage: one write-ahead log shared by all its raft groups, snapshots, and an
//! identity file.
//!
//! **Data that was synced before a power loss survives it, and recovery distinguishes an unfinished
//! write from corruption** (`recovery` describes one blind spot). On corruption the node refuses to
//! start, and reports the file and byte offset. That is safer than serving without acknowledged
//! writes, and a replicated partition can be rebuilt from other nodes.
//!
//! ```text
//! DIR/lock                locked while a process uses the directory
//! DIR/identity            the owner and node state, as readable text
//! DIR/synced              the sync marker: the log position of the last sync
//! DIR/log/0000000007.log  log segments, numbered consecutively
//! DIR/reserve             space reserved for starting on a full disk
//! DIR/snapshots/...       one file per partition snapshot
//! ```
//!
//! # Terms
//!
//! - A *record* is one item written by a group, such as an entry, or a term and vote.
//! - A *batch* is a checksummed sequence of records, which is recovered entirely or not at all.
//! - A *segment* is a preallocated file of batches.
//! - An entry is *covered* once a durable snapshot includes it. A record that recovery still needs
//!   is *live*.
//!
//! # Example
//!
//! Partition 1 appends entry 5 while partition 2 appends entry 9. The caller puts both into
//! [`Records`], then calls [`SegmentLog::write`] and [`SegmentLog::sync`]. Both entries become
//! durable with one write and one sync.
//!
//! If the power fails during that write, [`SegmentLog::open`] finds an incomplete batch with no
//! evidence of a sync. It discards the batch and reports a [`Torn`] tail. If a later batch or the
//! sync marker shows that the batch had been synced, the damage is corruption and opening fails.
//!
//! Later, each partition writes a snapshot and logs [`Records::covered`]. [`SegmentLog::collect`]
//! can then drop the old segment.
//!
//! # Modules
//!
//! | Modules | Purpose |
//! | --- | --- |
//! | `log`, `index` | Appending, reading and garbage collection |
//! | `overlap` | Several writes in flight |
//! | `record`, `segment`, `aligned_buffer` | The on-disk format and block alignment |
//! | `recovery`, `synced` | Replay and corruption detection |
//! | `snapshot` | Snapshot files |
//! | `directory`, `reserve`, `private` | The data directory and its small files |
//! | `disk` | The file system interface |
//!
//! The code is synchronous and runs on the [`Disk`] trait. Nodes use [`disk::RealDisk`]; tests use
//! a seeded in-memory disk that loses, tears and corrupts writes. Record and snapshot payloads are
//! opaque here; `store` and `partition` define them.

#![forbid(unsafe_code)]

mod aligned_buffer;
pub mod directory;
pub mod disk;
#[cfg(any(test, feature = "simulation"))]
pub mod faulty;
mod index;
pub mod log;
pub mod options;
mod overlap;
pub mod private;
mod record;
mod recovery;
pub mod reserve;
mod segment;
pub mod snapshot;
mod synced;
#[cfg(test)]
mod tests;

pub use crate::options::Options;
pub use directory::{Directory, Identity, Inspection};
pub use disk::{Disk, NodeDisk, ReadOnlyDisk, RealDisk};
pub use log::SegmentLog;
pub use overlap::PendingWrite;
pub use record::Records;
pub use recovery::{GroupLog, Recovered, Torn};
pub use snapshot::{
    DiscardedSnapshot, Snapshot, SnapshotReader, SnapshotReceiver, SnapshotWriter, Snapshots,
};
