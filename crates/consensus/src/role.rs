//! A replica's role, as its caller sees it.

use quorate_base::ids::ReplicaId;
use raft::StateRole;
use serde::{Deserialize, Serialize};

/// A replica's raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A replica that follows a leader or waits for one.
    Follower,
    /// A replica that requests votes or pre-votes.
    Candidate,
    /// The leader of the current term.
    Leader,
}

impl From<StateRole> for Role {
    fn from(role: StateRole) -> Role {
        match role {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate | StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }
}

/// A replica's view of the group's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeadershipState {
    /// This replica's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<ReplicaId>,
}
