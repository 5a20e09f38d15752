//! The messages that the SnapshotStore receives from other actors.

use actix::Message;
use quorate_archive::source::{ChunkRequest, Response};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_partition::snapshots::ToSnapshotStore;
use quorate_wire::Transfer;
use std::path::PathBuf;

address! {
    /// The address of the SnapshotStore.
    SnapshotStoreAddress:
    DeleteSnapshots, FreeReplicas, ReadChunk, ReadSaved, SegmentsCollected, SnapshotRequest, TransferReceived,
}

/// The result of a garbage collection of the WAL's oldest segment.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SegmentsCollected {
    /// A segment file that is no longer needed and must be deleted.
    pub obsolete: Option<PathBuf>,
    /// Whether the log exceeds its target size, which makes snapshots urgent.
    pub is_long: bool,
}

/// A local partition's request to the snapshot store: to schedule a snapshot, write its pieces, or
/// send it to a follower.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SnapshotRequest(pub PartitionId, pub ToSnapshotStore);

/// A transfer message from another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct TransferReceived(pub NodeId, pub Transfer);

/// Stops all work on the snapshots of these partitions, and deletes them. Returns false if that
/// failed and the node must stop.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct DeleteSnapshots(pub Vec<PartitionId>);

/// Deleted replicas, whose memory the store frees so that no worker thread pauses.
#[derive(Message)]
#[rtype(result = "()")]
pub struct FreeReplicas(pub Box<dyn Send>);

/// The archiver's request for the next chunk of a partition's snapshot.
#[derive(Message)]
#[rtype(result = "Response")]
pub struct ReadChunk(pub PartitionId, pub ChunkRequest);

/// A client's request for the next chunk of the data that a diverged replica has saved.
#[derive(Message)]
#[rtype(result = "quorate_base::error::Result<Response>")]
pub struct ReadSaved(pub PartitionId, pub ChunkRequest);
