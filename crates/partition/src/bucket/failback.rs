//! Hysteresis for returning a partition to its preferred leader.
//!
//! A node with a slow disk answers heartbeats, and in an idle partition its log is complete. It
//! looks healthy, yet it loses leadership at the first write. Two rules keep leadership away from
//! it:
//!
//! 1. **Probes.** The current leader appends an empty entry at most once a second. The preferred
//!    node passes if it acknowledges the entry within a third of an election timeout after the
//!    entry commits. The limit is relative to the quorum, so equally slow disks all pass.
//! 2. **Backoff.** A *failure* is a loss of leadership, or an unsuccessful transfer, while the
//!    preferred node is reachable. Each failure doubles the time for which all probes must pass.
//!
//! | Failures | Required before the transfer |
//! | --- | --- |
//! | 0 | one passed probe |
//! | 1, 2, 3, ... | 10 s, 20 s, 40 s, ... of passed probes, at most 10 minutes |
//!
//! The count starts at zero whenever the preferred node restarts, or has led for 10 minutes in a
//! row. Every replica counts the failures that it observes, so the backoff survives a change of
//! leader.

use quorate_base::ids::{Incarnation, NodeId};
use quorate_consensus::{Group, Position};

/// The time between two probes, in ms.
const PROBE_INTERVAL_MS: u64 = 1_000;

/// A probe fails if it is unacknowledged for the election timeout divided by this number.
const PROBE_TIMEOUT_DIVISOR: u64 = 3;

/// The backoff after the first failure, in ms.
pub(super) const BACKOFF_MS_MIN: u64 = 10_000;

/// The longest backoff, in ms.
const BACKOFF_MS_MAX: u64 = 600_000;

/// The uninterrupted leadership after which earlier failures are forgotten, in ms.
pub(super) const STABLE_MS: u64 = 600_000;

/// One replica's record of the health and backoff of its partition's preferred leader. It decides
/// when leadership may return to that node. Times are monotonic, in ms.
#[derive(Debug)]
pub(super) struct Failback {
    node: NodeId,
    incarnation: Incarnation,
    /// How long all probes must pass before a transfer.
    backoff_ms: u64,
    /// When the preferred node became leader, or when the transfer to it began.
    leading_since: Option<u64>,
    /// The start of the current run of passed probes.
    healthy_since: Option<u64>,
    probe: Option<DiskProbe>,
    next_probe: u64,
}

/// An empty log entry that tests the speed of the preferred node's disk, and that the node has not
/// acknowledged yet.
#[derive(Debug)]
struct DiskProbe {
    position: Position,
    committed_at: Option<u64>,
    is_late: bool,
}

impl Failback {
    /// Returns an empty record for one incarnation of the preferred node.
    pub(super) fn new(node: NodeId, incarnation: Incarnation) -> Failback {
        Failback {
            node,
            incarnation,
            backoff_ms: 0,
            leading_since: None,
            healthy_since: None,
            probe: None,
            next_probe: 0,
        }
    }

    /// Returns whether this record describes the given incarnation of `node`.
    pub(super) fn describes(&self, node: NodeId, incarnation: Incarnation) -> bool {
        (self.node, self.incarnation) == (node, incarnation)
    }

    /// Records the group's current leader, and counts a failure if the preferred node was replaced.
    pub(super) fn observe_leader(&mut self, group: &Group, is_reachable: bool, now: u64) {
        let Some(leader) = group.leader().filter(|_| !group.is_transferring()) else { return };
        if leader.node() == self.node {
            if now.saturating_sub(*self.leading_since.get_or_insert(now)) >= STABLE_MS {
                self.backoff_ms = 0;
            }
        } else if self.leading_since.take().is_some() && is_reachable {
            self.backoff_ms = (self.backoff_ms * 2).clamp(BACKOFF_MS_MIN, BACKOFF_MS_MAX);
        }
    }

    /// Evaluates the outstanding probe, or appends the next one when it is due. `matched` is the
    /// last index that the preferred node has acknowledged. Returns whether it appended an entry.
    pub(super) fn probe(&mut self, group: &mut Group, matched: u64, now: u64) -> bool {
        // Another leader may have overwritten an entry of an earlier term.
        self.probe.take_if(|probe| probe.position.term != group.term());
        let Some(probe) = &mut self.probe else {
            if now >= self.next_probe {
                self.next_probe = now.saturating_add(PROBE_INTERVAL_MS);
                let probe = |position| DiskProbe { position, committed_at: None, is_late: false };
                self.probe = group.propose_empty().map(probe);
            }
            return self.probe.is_some();
        };
        if matched >= probe.position.index {
            self.healthy_since = (!probe.is_late).then(|| self.healthy_since.unwrap_or(now));
            self.probe = None;
        } else if group.commit_index() >= probe.position.index {
            let waited = now.saturating_sub(*probe.committed_at.get_or_insert(now));
            probe.is_late = waited >= group.election_timeout_ms() / PROBE_TIMEOUT_DIVISOR;
        }
        false
    }

    /// Discards all probe results, because this replica does not lead or the node is unreachable.
    pub(super) fn stop_probing(&mut self) {
        (self.probe, self.healthy_since) = (None, None);
    }

    /// Returns whether the preferred node has been healthy for long enough to lead again.
    pub(super) fn is_due(&self, now: u64) -> bool {
        let is_long_enough = |since: u64| now.saturating_sub(since) >= self.backoff_ms;
        self.probe.is_none() && self.healthy_since.is_some_and(is_long_enough)
    }

    /// Records that a transfer to the preferred node began, so that an unsuccessful transfer counts
    /// as a failure.
    pub(super) fn transfer_began(&mut self, now: u64) {
        self.leading_since = Some(now);
        self.stop_probing();
    }
}
