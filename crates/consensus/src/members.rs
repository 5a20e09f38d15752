//! Group membership: configurations of voters and learners, and the changes between them.

use quorate_base::error::InvalidMessage;
use quorate_base::ids::{NodeId, ReplicaId};
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use serde::{Deserialize, Serialize};

/// A group's configuration. The lists are sorted, and no replica is both a voter and a learner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The replicas that count towards election and commit quorums.
    pub voters: Vec<ReplicaId>,
    /// The replicas that receive the log but do not vote.
    pub learners: Vec<ReplicaId>,
    /// The previous voters during a joint configuration, in which a quorum needs a majority of both
    /// lists. Empty otherwise.
    pub outgoing: Vec<ReplicaId>,
}

impl Members {
    /// Creates a configuration with the given voters and no learners.
    pub fn of(voters: impl IntoIterator<Item = ReplicaId>) -> Members {
        let mut voters: Vec<ReplicaId> = voters.into_iter().collect();
        voters.sort_unstable();
        voters.dedup();
        Members { voters, learners: Vec::new(), outgoing: Vec::new() }
    }

    /// Returns whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether a single replica is a quorum.
    pub fn is_single_voter(&self) -> bool {
        self.voters.len() == 1 && !self.is_joint()
    }

    /// Returns whether both configurations have the same voters and outgoing voters.
    pub(super) fn has_same_voters(&self, other: &Members) -> bool {
        (&self.voters, &self.outgoing) == (&other.voters, &other.outgoing)
    }

    /// Returns all members, ordered by id.
    pub fn all(&self) -> Vec<ReplicaId> {
        let mut all = [&self.voters[..], &self.learners, &self.outgoing].concat();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns whether the replica is a voter, an outgoing voter or a learner.
    pub fn contains(&self, id: ReplicaId) -> bool {
        self.votes(id) || self.learners.contains(&id)
    }

    /// Returns the members on `node`, newest last. There are several while the node's replica is
    /// being replaced.
    pub fn of_node(&self, node: NodeId) -> Vec<ReplicaId> {
        let mut all = self.all();
        all.retain(|id| id.node() == node);
        all
    }

    /// Returns whether the replica is a voter or an outgoing voter.
    pub fn votes(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Encodes the configuration as length-prefixed lists of ids. The outgoing list is written only
    /// for a joint configuration.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let lists = [&self.voters, &self.learners, &self.outgoing];
        for list in &lists[..if self.is_joint() { 3 } else { 2 }] {
            out.extend_from_slice(&(list.len() as u32).to_le_bytes());
            list.iter().for_each(|id| out.extend_from_slice(&id.0.to_le_bytes()));
        }
    }

    /// Decodes the output of [`Members::write`]. Returns `None` if the bytes are malformed or have
    /// trailing data.
    pub(super) fn read(bytes: &[u8]) -> Option<Members> {
        let (voters, rest) = read_list(bytes)?;
        let (learners, rest) = read_list(rest)?;
        let outgoing = match rest.is_empty() {
            true => Vec::new(),
            false => {
                let (outgoing, rest) = read_list(rest)?;
                (rest.is_empty() && !outgoing.is_empty()).then_some(outgoing)?
            }
        };
        Some(Members { voters, learners, outgoing })
    }
}

fn read_list(bytes: &[u8]) -> Option<(Vec<ReplicaId>, &[u8])> {
    let (count, mut rest) = bytes.split_first_chunk::<4>()?;
    let mut list = Vec::new();
    for _ in 0..u32::from_le_bytes(*count) {
        let (id, after) = rest.split_first_chunk::<8>()?;
        list.push(ReplicaId(u64::from_le_bytes(*id)));
        rest = after;
    }
    Some((list, rest))
}

impl From<&Members> for ConfState {
    fn from(members: &Members) -> ConfState {
        let ids = |list: &[ReplicaId]| list.iter().map(|id| id.0).collect::<Vec<u64>>();
        let mut state = ConfState::from((ids(&members.voters), ids(&members.learners)));
        state.voters_outgoing = ids(&members.outgoing);
        state
    }
}

impl TryFrom<&ConfState> for Members {
    type Error = InvalidMessage;

    /// Rejects configurations that our changes never produce: no voters, a duplicate replica, a
    /// voter awaiting demotion, or a joint configuration with auto-leave.
    fn try_from(state: &ConfState) -> Result<Members, InvalidMessage> {
        if !state.learners_next.is_empty() || state.auto_leave {
            return Err("unsupported joint configuration".into());
        }
        let sorted = |list: &[u64]| {
            let mut list: Vec<ReplicaId> = list.iter().map(|id| ReplicaId(*id)).collect();
            list.sort_unstable();
            list
        };
        let members = Members {
            voters: sorted(&state.voters),
            learners: sorted(&state.learners),
            outgoing: sorted(&state.voters_outgoing),
        };
        let is_set = |voters: &[ReplicaId]| {
            let mut all = [voters, &members.learners].concat();
            all.sort_unstable();
            all.iter().all(|id| id.0 != 0) && all.windows(2).all(|two| two[0] != two[1])
        };
        if members.voters.is_empty() || !is_set(&members.voters) || !is_set(&members.outgoing) {
            let Members { voters, learners, outgoing } = members;
            return Err(InvalidMessage(format!(
                "invalid configuration {voters:?}, {learners:?}, {outgoing:?}"
            )));
        }
        Ok(members)
    }
}

/// A membership change.
///
/// Every quorum before the change overlaps every quorum after it, provided that each change is
/// proposed only after the previous one is applied. A change of voters either adds or removes a
/// single voter (Ongaro 2014, 4.1), or uses a joint configuration, which the leader leaves
/// automatically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a replica as a learner.
    AddLearner(ReplicaId),
    /// Promotes a learner that has caught up to voter.
    Promote(ReplicaId),
    /// Removes a replica.
    Remove(ReplicaId),
    /// Promotes learners that have caught up and removes voters, through a joint configuration.
    Switch {
        /// The voters to remove.
        old: Vec<ReplicaId>,
        /// The learners to promote.
        new: Vec<ReplicaId>,
    },
}

impl MemberChange {
    /// Returns whether the change can be applied to `members`. For example, only a learner can be
    /// promoted, and the last voter cannot be removed. No change is valid in a joint configuration.
    pub(super) fn is_valid_for(&self, members: &Members) -> bool {
        // The raft crate would replace the change with an empty entry.
        if members.is_joint() {
            return false;
        }
        match self {
            MemberChange::AddLearner(id) => !members.contains(*id),
            MemberChange::Promote(id) => members.learners.contains(id),
            MemberChange::Remove(id) => {
                members.contains(*id) && members.voters.iter().any(|voter| voter != id)
            }
            MemberChange::Switch { old, new } => {
                old.iter().all(|id| members.voters.contains(id))
                    && new.iter().all(|id| members.learners.contains(id))
                    && (!new.is_empty() || (1..members.voters.len()).contains(&old.len()))
            }
        }
    }
}

impl From<MemberChange> for ConfChangeV2 {
    fn from(change: MemberChange) -> ConfChangeV2 {
        let one = |kind, id: ReplicaId| {
            let mut single = ConfChangeSingle::default();
            single.set_change_type(kind);
            single.node_id = id.0;
            single
        };
        let mut all = ConfChangeV2::default();
        match change {
            MemberChange::AddLearner(id) => {
                all.mut_changes().push(one(ConfChangeType::AddLearnerNode, id));
            }
            MemberChange::Promote(id) => all.mut_changes().push(one(ConfChangeType::AddNode, id)),
            MemberChange::Remove(id) => all.mut_changes().push(one(ConfChangeType::RemoveNode, id)),
            MemberChange::Switch { old, new } => {
                let removed = old.into_iter().map(|id| one(ConfChangeType::RemoveNode, id));
                let added = new.into_iter().map(|id| one(ConfChangeType::AddNode, id));
                removed.chain(added).for_each(|single| all.mut_changes().push(single));
                // With auto-leave, the raft crate leaves a joint configuration only under the
                // leader that entered it.
                all.set_transition(ConfChangeTransition::Explicit);
            }
        }
        all
    }
}

/// Returns whether `change` has a supported form: a [`MemberChange`], a no-op, or the exit from a
/// joint configuration.
pub(super) fn is_known(change: &ConfChangeV2) -> bool {
    match change.get_transition() {
        ConfChangeTransition::Auto => change.changes.len() <= 1,
        ConfChangeTransition::Explicit => !change.changes.is_empty(),
        ConfChangeTransition::Implicit => false,
    }
}

/// Returns a membership change that changes nothing. It follows each change of voters, because
/// recovery treats every change except the last as committed.
pub(super) fn noop_change() -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    // The raft crate treats a change for id 0 as cancelled.
    change.mut_changes().push(ConfChangeSingle::default());
    change
}
