//! A transaction coordinator's knowledge of the partitions: their leaders, their durability, and
//! whether they can be reached.
//!
//! The routes decide how a transaction runs before any message is sent. For example, if node 3 is
//! down, a write to a partition that it led waits for the next leader. If the partition has no log
//! and existed only in node 3's memory, the write fails at once.

use super::{DurabilityLevel, Persistence};
use crate::coordinator::{GATHERED_KEYS_MAX, Txn};
use crate::protocol::{Mode, ReadKind, TxnRequest};
use quorate_base::ids::{Incarnation, NodeId, PartitionId};
use quorate_base::partition_map::PartitionMap;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_cluster::topology::Topology;
use std::collections::{BTreeMap, BTreeSet};

/// The routes of one Coordinator.
#[derive(Debug)]
pub(super) struct PartitionRoutes {
    /// The Coordinator's own node.
    pub node: NodeId,
    /// A private view of the partitions' leaders. It changes only between messages.
    pub topology: Topology,
    /// The durability level of each partition, which determines the primary and the voters.
    pub durability_levels: PartitionMap<DurabilityLevel>,
    /// The partitions that still exist, but have passed their keys on in a split or merge.
    pub sealed: BTreeSet<PartitionId>,
    /// The incarnations of the reachable nodes, including this one.
    pub reachable: BTreeMap<NodeId, Incarnation>,
    /// The reachable nodes that do not respond to pings.
    pub suspected: BTreeSet<NodeId>,
}

impl PartitionRoutes {
    pub(super) fn durability_level(&self, id: PartitionId) -> DurabilityLevel {
        self.durability_levels.get(id).copied().unwrap_or(DurabilityLevel::WEAKEST)
    }

    pub(super) fn has_log(&self, id: PartitionId) -> bool {
        self.durability_level(id).is_logged()
    }

    /// Chooses the primary among the most durable participants, because others may query the
    /// outcome much later. Prefers a partition led by this node, which saves a message.
    pub(super) fn primary(&self, work: &TxnRequest) -> Option<PartitionId> {
        let ids = || work.parts.iter().map(|(id, _)| *id);
        let strongest = ids().map(|id| self.durability_level(id)).max();
        let fits = |id: &PartitionId| Some(self.durability_level(*id)) == strongest;
        let here = |id: &PartitionId| self.leader(*id) == Some(self.node);
        ids().filter(fits).find(here).or_else(|| ids().find(fits))
    }

    /// Returns whether any participant's writes must survive a power loss. If so, every record of
    /// the transaction must be synced.
    pub(super) fn is_synced<M: StateMachine>(&self, work: &TxnRequest) -> bool {
        let mut ids = work.parts.iter().map(|(id, _)| *id);
        // A standby that lost one part of a batch would never notice it.
        let is_replay = || {
            work.parts
                .iter()
                .flat_map(|(_, part)| part.batch.iter())
                .any(|op| M::replayed_changes(&op).is_some())
        };
        ids.any(|id| self.durability_level(id).survives == Persistence::Power)
            || work.is_all_or_nothing && is_replay()
    }

    pub(super) fn is_replaced(&self, id: PartitionId) -> bool {
        self.durability_levels.get(id).is_none() || self.sealed.contains(&id)
    }

    /// Returns whether a request was planned for other partitions than the current ones.
    pub(super) fn is_outdated(&self, work: &TxnRequest) -> bool {
        work.parts.iter().any(|(id, _)| self.is_replaced(*id))
    }

    pub(super) fn leader(&self, id: PartitionId) -> Option<NodeId> {
        self.topology.leader(id)
    }

    /// Returns the first participant whose leader is unreachable. Considers only partitions with a
    /// log if `replicated` is true, and only partitions without one otherwise.
    pub(super) fn first_unreachable(
        &self,
        work: &TxnRequest,
        replicated: bool,
    ) -> Option<PartitionId> {
        let mut ids = work.parts.iter().map(|(id, _)| *id);
        ids.find(|id| {
            let leader = self.leader(*id);
            self.has_log(*id) == replicated
                && leader.is_some_and(|leader| !self.reachable.contains_key(&leader))
        })
    }

    /// Returns the first participant for whose leader an attempt must wait: the leader is
    /// unreachable and will have a successor, or it is suspected.
    pub(super) fn first_leaderless(&self, work: &TxnRequest) -> Option<PartitionId> {
        let mut ids = work.parts.iter().map(|(id, _)| *id);
        let is_suspected = |leader| self.suspected.contains(&leader);
        self.first_unreachable(work, true)
            .or_else(|| ids.find(|id| self.leader(*id).is_some_and(is_suspected)))
    }

    /// Returns the reason to reject a request without waiting, if any: the Coordinator would have
    /// to fetch too many keys, a partition is closed or replaced, or a partition without a log is
    /// unreachable.
    pub(super) fn fail_fast_reason(&self, work: &TxnRequest) -> Option<Refusal> {
        if self.is_outdated(work) {
            let closed = work.parts.iter().find(|(id, _)| id.is_closed());
            return Some(closed.map_or(Refusal::Replaced, |(id, _)| Refusal::NoLeader(*id)));
        }
        // Watched keys are locked too, but have their own limit.
        let keys = work.parts.iter().map(|(_, part)| (part.locks.len(), part.watched.len()));
        let gathered: usize = keys.map(|(locked, watched)| locked.saturating_sub(watched)).sum();
        if work.mode == Mode::Interactive(ReadKind::Copies) && gathered > GATHERED_KEYS_MAX {
            return Some(Refusal::TooManyKeys(gathered.try_into().unwrap_or(u32::MAX)));
        }
        let first_unreachable = self.first_unreachable(work, false)?;
        self.leader(first_unreachable).map(Refusal::Unreachable)
    }

    /// Returns whether participant `id` is a voter, whose logged prepare is its vote to commit.
    /// There are no voters if the Coordinator must check the replies, for errors or size, before it
    /// commits.
    ///
    /// A voter needs a log and as many replicas as the primary. Resolving the outcome may need
    /// every voter, so one with fewer replicas could fail and leave the primary's keys locked.
    ///
    /// A partition without a log votes only if it is the sole participant and is led by this node,
    /// so that it cannot fail independently of the Coordinator.
    pub(super) fn is_voter(&self, txn: &Txn, primary: PartitionId, id: PartitionId) -> bool {
        let durability = self.durability_level(id);
        match durability.is_logged() {
            _ if txn.may_abort => false,
            true => durability.replicas == self.durability_level(primary).replicas,
            false => txn.request.parts.len() == 1 && self.leader(id) == Some(self.node),
        }
    }
}
