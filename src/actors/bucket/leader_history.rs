//! The leader changes that a Bucket has observed. They are summarised in the log and listed in
//! `/status`.

use quorate_base::ids::{Millis, NodeId, PartitionId, Term};
use quorate_commands::stats;
use quorate_console::status_page::LeaderChange;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of recent leader changes that each Bucket retains for `/status`.
const CHANGES_MAX: usize = 32;

/// The most recent leader changes, and the changes not yet logged.
#[derive(Debug, Default)]
pub(crate) struct LeaderHistory {
    led: BTreeSet<PartitionId>,
    won: BTreeSet<PartitionId>,
    lost: BTreeMap<NodeId, BTreeSet<PartitionId>>,
    latest: VecDeque<LeaderChange>,
}

impl LeaderHistory {
    /// Records that `leader` now leads the partition. `own` is this node.
    pub(crate) fn record(
        &mut self,
        own: NodeId,
        id: PartitionId,
        leader: NodeId,
        term: Term,
        now: Millis,
    ) {
        if leader == own && self.led.insert(id) {
            self.won.insert(id);
        } else if leader != own && self.led.remove(&id) && !self.won.remove(&id) {
            self.lost.entry(leader).or_default().insert(id);
        }
        let (partition, leader, term) = (id.0, leader.0, term.0);
        self.latest.push_back(LeaderChange { at_ms: now.0, partition, leader, term });
        if self.latest.len() > CHANGES_MAX {
            self.latest.pop_front();
        }
    }

    /// Discards the state of a deleted replica.
    pub(crate) fn forget(&mut self, id: PartitionId) {
        self.led.remove(&id);
    }

    /// Logs the leaderships won and lost since the last call.
    pub(crate) fn log_changes(&mut self) {
        if !self.won.is_empty() {
            let won = std::mem::take(&mut self.won);
            log::info!(target: "raft", "became leader of {}: {}", stats::format_partition_count(won.len()), runs(&won));
        }
        for (leader, lost) in std::mem::take(&mut self.lost) {
            let which = runs(&lost);
            let count = stats::format_partition_count(lost.len());
            log::info!(target: "raft", "node {leader} took over leadership of {count}: {which}");
        }
    }

    /// Returns the most recent changes, oldest first.
    pub(crate) fn latest(&self) -> impl Iterator<Item = LeaderChange> + '_ {
        self.latest.iter().copied()
    }
}

fn runs(set: &BTreeSet<PartitionId>) -> String {
    stats::runs(set.iter().map(|id| id.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(list: &[u32]) -> BTreeSet<PartitionId> {
        list.iter().map(|id| PartitionId(*id)).collect()
    }

    #[test]
    fn consecutive_ids_are_formatted_as_ranges() {
        assert_eq!(runs(&ids(&[0, 1, 2, 3, 7, 9, 10])), "0-3, 7, 9-10");
        assert_eq!(runs(&ids(&[])), "");
    }

    #[test]
    fn leadership_won_and_lost_between_logs_is_omitted() {
        let mut moves = LeaderHistory::default();
        let own = NodeId(1);
        let mut note = |id, leader, term| {
            moves.record(own, PartitionId(id), NodeId(leader), Term(term), Millis(5));
        };
        note(4, 1, 2);
        note(4, 3, 3);
        note(5, 2, 3);
        assert!(moves.won.is_empty() && moves.lost.is_empty());
        moves.record(own, PartitionId(4), own, Term(4), Millis(6));
        moves.log_changes();
        moves.record(own, PartitionId(4), NodeId(2), Term(5), Millis(7));
        assert_eq!(moves.lost[&NodeId(2)], ids(&[4]));
        assert_eq!(moves.latest().count(), 5);
    }
}
