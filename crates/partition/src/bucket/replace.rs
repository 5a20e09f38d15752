//! Replacement of replicas that have lost acknowledged state.
//!
//! Each node announces the *generation* of its replicas. The leader changes the raft membership one
//! step at a time until the group contains the latest generations. See [`Group::replacement`].
//!
//! [`Group::replacement`]: quorate_consensus::Group::replacement

use crate::proposals::ProposalPipeline;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_consensus::{MemberChange, ReplicaId};

/// Proposes the next membership change towards the latest replica generations, if this node is the
/// leader.
pub(super) fn replace_members(
    id: PartitionId,
    pipeline: &mut ProposalPipeline,
    mut generations: impl Iterator<Item = (NodeId, u32)>,
) {
    if !pipeline.leads() {
        return;
    }
    let group = pipeline.group_mut();
    let next = generations
        .find_map(|(node, generation)| group.replacement(ReplicaId::new(node, generation)));
    let Some(change) = next else { return };
    // Raft allows one change at a time. A rejected change is retried on a later tick.
    if group.change(change).is_none() {
        return;
    }
    match change {
        MemberChange::AddLearner(new) => {
            log::info!(target: "raft", "partition {id}: replica {new} added as a learner");
        }
        MemberChange::Replace { old, new } => {
            log::info!(target: "raft", "partition {id}: replica {new} replaces {old}");
        }
        MemberChange::Promote(_) | MemberChange::Remove(_) => {}
    }
}
