//! The Raft log that an in-memory partition has while it moves to another node.
//!
//! A move copies data through Raft, but an in-memory partition has no group. To move one from node
//! 1 to node 2, node 1 creates a group with itself as the only voter and its keys as the initial
//! state. Node 2 joins, replaces node 1, and discards the log.
//!
//! To clients and transactions, opening and closing the log each look like a change of leader.

use super::{LINGER, Partition, ReadyOutput};
use crate::effect::PartitionEffect;
use crate::local::Kind;
use crate::proposals::ProposalPipeline;
use crate::snapshots::Snapshots;
use quorate_base::ids::{Now, Term};
use quorate_batch::machine::StateMachine;
use quorate_consensus::Group;

impl<M: StateMachine> Partition<M> {
    /// Continues in a new group: after replaying the log, or as the only voter of an in-memory
    /// partition. In the second case, the next ready cycle ends the current term.
    pub(crate) fn open_log(&mut self, group: Group) {
        let is_leader_only = self.local.kind.is_leader_only();
        self.local.kind = Kind::Replicated(Box::new(ProposalPipeline::new(group)));
        self.local.set_kind(is_leader_only);
    }

    /// Takes a step towards continuing without the log, and returns whether the log is gone. A
    /// ready cycle must run between two calls.
    pub(crate) fn close_log(
        &mut self,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> bool {
        let (leads, is_stepping) = (self.is_led_here(), self.replica().staged.is_partly_applied());
        let Some(pipeline) = self.pipeline_mut() else { return true };
        // Only a leader has certainly applied all entries. It needs the log for the remaining steps
        // of a long script.
        pipeline.is_closing |= leads && !is_stepping;
        if leads || !pipeline.is_closing || !pipeline.is_idle() {
            return false;
        }
        let term = Term(pipeline.group().term() + 1);
        (self.local.kind, self.snapshots) = (Kind::InMemory, Snapshots::default());
        self.local.replica.abandon_snapshot();
        // A script may have committed in the last entry.
        self.local.replica.finish_staged();
        self.local.replica.staged.discard();
        self.local.replica.receipts = Default::default();
        self.local.replica.txns.linger(LINGER);
        self.become_leader(term, now, effects, turn);
        true
    }
}
