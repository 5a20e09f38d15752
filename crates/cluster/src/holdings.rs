//! The step by which a node makes its replica of one partition match the *cluster map*, the
//! versioned assignment of replicas to nodes.
//!
//! A node takes such steps until none is left. It may have missed any number of the map's
//! revisions, so each replica records the revision that assigned it
//! ([`Assignment::since`](crate::placement::Assignment::since)).
//!
//! For example, node 2 receives a replica in revision 5. It misses revision 8, which takes the
//! partition away, and sees revision 12, which assigns it again. The Raft group has removed the old
//! replica. As 5 differs from 12, node 2 deletes that replica and creates an empty one.

use crate::map::ClusterMap;
use quorate_base::class::Class;
use quorate_base::ids::{NodeId, PartitionId};

/// A node's replica, with the revision that assigned it or that began its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// The replica has a log.
    Logged(u64),
    /// The replica has no log.
    InMemory(u64),
}

/// A change of a node's replica. The numbers are those of the resulting [`Holding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaStep {
    /// Delete the replica.
    Delete,
    /// Create an empty replica with a log.
    CreateLogged {
        /// The revision that assigned the replica.
        since: u64,
        /// Whether the replica founds a new group, instead of waiting for a snapshot.
        is_alone: bool,
    },
    /// Create an empty replica without a log.
    CreateInMemory(u64),
    /// Give an in-memory replica a log, because it is about to move.
    OpenLog(u64),
    /// Discard the log of an in-memory replica, because its move has ended.
    CloseLog(u64),
}

/// Returns the next step for the replica of partition `id` on `node`, if any. `is_current` is
/// whether the map has every revision that the node may have seen before it lost its disk.
pub fn next_step(
    map: &ClusterMap,
    id: PartitionId,
    node: NodeId,
    holding: Option<Holding>,
    is_current: bool,
) -> Option<ReplicaStep> {
    let assigned = map.placement.assignment(id).and_then(|one| Some((one, one.since(node)?)));
    let Some((assignment, since)) = assigned else { return holding.map(|_| ReplicaStep::Delete) };
    let (is_alone, moving) = (assignment.replicas == [node], assignment.moving.as_ref());
    let is_in_memory = is_alone && !map.schema.class_of(id).is_some_and(Class::is_logged);
    match holding {
        // An in-memory replica opens a log only to move away, so the log's revision is later than
        // the assignment's.
        Some(Holding::Logged(held)) if is_in_memory && held >= since => {
            moving.is_none().then_some(ReplicaStep::CloseLog(since))
        }
        Some(Holding::InMemory(held)) if is_in_memory && held == since => {
            moving.map(|moving| ReplicaStep::OpenLog(moving.id))
        }
        Some(Holding::Logged(held)) if held == since => None,
        Some(_) => Some(ReplicaStep::Delete),
        // A lost sole replica is succeeded by an empty one. That must wait while the old one may
        // continue elsewhere, through a move in progress or in a later revision.
        None if is_alone && (moving.is_some() || !is_current) => None,
        None if is_in_memory => Some(ReplicaStep::CreateInMemory(since)),
        None => Some(ReplicaStep::CreateLogged { since, is_alone }),
    }
}
