//! Replacement of replicas that have lost acknowledged state.
//!
//! Each node announces the *generation* of its replicas. The leader changes the raft membership one
//! step at a time until the group contains the latest generations. See [`Group::replacement`].
//!
//! [`Group::replacement`]: quorate_consensus::Group::replacement

use super::Partition;
use quorate_base::ids::NodeId;
use quorate_batch::machine::StateMachine;
use quorate_consensus::{MemberChange, ReplicaId};

impl<M: StateMachine> Partition<M> {
    /// Proposes the next membership change towards the latest replica generations, if this node is
    /// the leader.
    pub(crate) fn replace_members(&mut self, mut generations: impl Iterator<Item = (NodeId, u32)>) {
        let id = self.id;
        let Some(pipeline) = self.pipeline.as_mut().filter(|pipeline| pipeline.leads()) else {
            return;
        };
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
}
