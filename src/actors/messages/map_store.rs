//! The messages that the MapStore receives from other actors.

use actix::Message;
use quorate_base::ids::{ClusterId, ClusterIdState, NodeId};
use quorate_cluster::map::edit::MapEdit;
use quorate_cluster::map::{ClusterMap, MapMessage};
use quorate_cluster::presence::Period;
use quorate_wire::{JoinRequest, JoinResponse};
use std::sync::Arc;
use tokio::sync::oneshot;

address! {
    /// The address of the MapStore.
    MapStoreAddress:
    ChildElected, Edit, Formed, JoinRequested, MapReceived, Reachable, Removed, Supports,
}

/// A notification that the node serves in the cluster with this id.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Formed(pub Option<ClusterId>);

/// A notification of whether another node is connected and responds.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Reachable(pub NodeId, pub bool);

/// The newest version that another node supports, according to its handshake.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Supports(pub NodeId, pub u32);

/// A message about the map from another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct MapReceived(pub NodeId, pub MapMessage);

/// A peer's report that this node has been removed from the cluster with this id.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Removed(pub ClusterIdState);

/// An authenticated request to join the cluster, and the channel for its response.
#[derive(Message)]
#[rtype(result = "()")]
pub struct JoinRequested(pub JoinRequest, pub oneshot::Sender<JoinResponse>);

/// A request to change the map.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Edit {
    /// The edits, which apply together or not at all.
    pub edits: Vec<MapEdit>,
    /// Whether to check the edits without storing them.
    pub is_dry_run: bool,
    /// The period in which a client requested the edits. An absence since then cancels them.
    pub period: Period,
    /// The channel for the resulting map.
    pub reply: oneshot::Sender<Result<Arc<ClusterMap>, EditError>>,
}

/// The reason why an [`Edit`] failed.
#[derive(Debug)]
pub enum EditError {
    /// The edit is invalid or unsafe, for this reason.
    Refused(String),
    /// The edit may succeed later. The text is an error reply with its code.
    Unavailable(&'static str),
}

/// A notification that a child of a split or merge has a leader, which proves that its parents have
/// been sealed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ChildElected;
