//! The nodes' reports, from which the controller decides its next step.

use super::survey::Survey;
use crate::placement::MoveResult;
use quorate_base::ids::{NodeId, PartitionId, TableIndex};
use serde::{Deserialize, Serialize};

/// One node's progress in the splits and merges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepartitionReport {
    /// The partitions that the node leads, whose voters are all up to date, and that run no backup.
    pub steady: Vec<PartitionId>,
    /// The children of which the node has a founding replica without a snapshot.
    pub founding: Vec<PartitionId>,
    /// The partitions of which the node's replica has a snapshot.
    pub saved: Vec<PartitionId>,
    /// The sealed partitions that the node leads, and whose commits all participants
    /// confirmed at least 10 s ago. None has entries that wait for the archive.
    pub finished: Vec<PartitionId>,
}

/// A node's response to a poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollReport {
    /// The revision that the node has persisted and acts on.
    pub revision: u64,
    /// The node's [capacity](super::Member::capacity).
    pub capacity: u64,
    /// The partitions that the node leads.
    pub led: Vec<LeaderReport>,
    /// The moving partitions with one replica that can still elect a leader, because this node has
    /// that replica or knows voters that are a quorum without it.
    pub viable: Vec<PartitionId>,
    /// The node's load, and its progress in a change of the tables.
    pub details: ReportDetails,
}

impl PollReport {
    /// Adds the report of one of the node's worker threads.
    pub fn merge(&mut self, part: PollReport) {
        self.capacity = part.capacity;
        self.led.extend(part.led);
        self.viable.extend(part.viable);
        let (details, part) = (&mut self.details, part.details);
        details.operations.extend(part.operations);
        details.is_drained &= part.is_drained;
        details.empty.extend(part.empty);
        details.evictable.extend(part.evictable);
        details.occupied = details.occupied.or(part.occupied);
        details.repartitions.steady.extend(part.repartitions.steady);
        details.repartitions.founding.extend(part.repartitions.founding);
        details.repartitions.saved.extend(part.repartitions.saved);
        details.repartitions.finished.extend(part.repartitions.finished);
        if let Some(part) = part.survey {
            let survey = details.survey.get_or_insert_default();
            survey.threads.extend(part.threads);
            survey.led.extend(part.led);
            survey.requests.extend(part.requests);
        }
    }

    /// Lowers the capacity to at most the `bytes` that the disk can hold.
    pub fn limit_capacity(&mut self, bytes: u64) {
        let unlimited = if self.capacity == 0 { u64::MAX } else { self.capacity };
        self.capacity = unlimited.min(bytes).max(1);
        self.details.is_disk_bound = bytes < unlimited;
    }
}

/// A node's load, and its progress in a [change of the tables](super::tables).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportDetails {
    /// The cumulative number of operations in each partition that the node leads.
    pub operations: Vec<(PartitionId, u64)>,
    /// Whether the node has finished the requests from before the change, and has synced its log.
    pub is_drained: bool,
    /// The partitions that the node leads, and that have no key of a closed table.
    pub empty: Vec<PartitionId>,
    /// A closed table that has keys.
    pub occupied: Option<TableIndex>,
    /// The bytes that eviction can free in each partition that the node leads.
    pub evictable: Vec<(PartitionId, u64)>,
    /// The members that the node does not reach.
    pub unreachable: Vec<NodeId>,
    /// See [`super::Member::is_disk_bound`].
    pub is_disk_bound: bool,
    /// See [`super::Member::free_disk`].
    pub free_disk: Option<u64>,
    /// The generation of the node's data directory, for [`crate::placement::Assignment::founders`].
    pub generation: u32,
    /// The node's progress in splits and merges.
    pub repartitions: RepartitionReport,
    /// The node's load in detail, if the poll asked for it.
    pub survey: Option<Survey>,
}

/// A leader's report on its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The partition.
    pub partition: PartitionId,
    /// The size of the leader's replica in memory, in bytes.
    pub bytes: u64,
    /// The id of the move in progress and the result of its phase, once that phase is complete.
    pub result: Option<(u64, MoveResult)>,
}
