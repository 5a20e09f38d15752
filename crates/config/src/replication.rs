//! Settings for elections and log retention.

use std::time::Duration;

/// The minimum number of heartbeat intervals per election timeout, so that a few late or lost
/// heartbeats do not trigger an election.
pub(crate) const HEARTBEATS_PER_ELECTION: u32 = 4;

/// The election timing and log retention settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replication {
    /// The time without contact from the leader after which a follower starts an election. Default:
    /// 600 ms.
    ///
    /// The leader's lease is derived from it, so it must be the same on all nodes.
    pub election_timeout: Duration,
    /// The interval between heartbeats from an idle leader. Default: 100 ms.
    pub heartbeat: Duration,
    /// The size in bytes of one log segment file, which is allocated incrementally. Default: 64
    /// MiB.
    pub segment: u64,
    /// The number of bytes by which a node's log grows before snapshots are taken and the log is
    /// compacted. The log may always grow to the size of its snapshots. Default: 256 MiB.
    pub snapshot_after: u64,
    /// The number of log bytes kept in memory after every replica has them, so that a briefly
    /// absent replica can catch up from memory. Followers keep four times as much. Default: 16 MiB.
    pub retain: u64,
}

impl Replication {
    /// Shrinks the log sizes that are not configured, for a node with less than 2 GiB of `memory`.
    /// A starting node reads a whole segment into memory.
    pub(crate) fn fitted_to(mut self, memory: u64) -> Replication {
        let (default, mebibytes) = (
            Replication::default(),
            if memory == 0 { 2048 } else { (memory >> 20).clamp(64, 2048) },
        );
        let fit = |bytes: u64| (bytes * mebibytes / 2048) >> 20 << 20;
        // `snapshot_after` must cover the other two sizes.
        let sizes = |of: Replication| (of.segment, of.snapshot_after, of.retain);
        if sizes(self) == sizes(default) {
            (self.segment, self.snapshot_after) = (fit(self.segment), fit(self.snapshot_after));
        }
        if self.retain == default.retain {
            self.retain = fit(self.retain);
        }
        self
    }
}

impl Default for Replication {
    fn default() -> Replication {
        Replication {
            election_timeout: Duration::from_millis(600),
            heartbeat: Duration::from_millis(100),
            segment: 64 << 20,
            snapshot_after: 256 << 20,
            retain: 16 << 20,
        }
    }
}

/// The policy for moving replicas between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moves {
    /// The maximum rate at which a node sends or receives snapshots, in bytes per second.
    pub rate: u64,
    /// The time after which the replicas of an unreachable node are rebuilt on other nodes.
    pub rebuild_after: Duration,
}

impl Default for Moves {
    fn default() -> Moves {
        Moves { rate: 16 << 20, rebuild_after: Duration::from_secs(300) }
    }
}
