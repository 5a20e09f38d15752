//! The inputs for starting a replica: its settings and the state recovered from disk.

use super::timers::Timeouts;
use super::{Members, ReplicaId, SnapshotMeta};
use bytes::Bytes;
use quorate_base::ids::PartitionId;

/// The reciprocal of the tolerated difference in clock rates: 10 means one part in ten. A leader
/// lease is shorter than a follower lease by that fraction.
const CLOCK_DRIFT_DIVISOR: u64 = 10;

/// A replica's settings.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The partition that the group replicates. It is used only in log messages.
    pub partition: PartitionId,
    /// This replica's id.
    pub id: ReplicaId,
    /// The voters of the group's initial configuration. The list is the same on every replica and
    /// never changes. Later configurations are stored in the log and in snapshots.
    ///
    /// A replica that is added later may leave the list empty. It then starts from a snapshot.
    pub voters: Vec<ReplicaId>,
    /// The lowest term. A group that replaces a lost one must start above that group's terms, which
    /// other nodes remember.
    pub first_term: u64,
    /// The seed for randomised election timeouts.
    pub seed: u64,
    /// The tick interval, in ms.
    pub tick_ms: u64,
    /// The minimum election timeout, in ticks. A follower campaigns after one to two times this
    /// period without a leader. Must be at least 4 and greater than `heartbeat_ticks`.
    pub election_ticks: usize,
    /// The heartbeat interval, in ticks.
    pub heartbeat_ticks: usize,
    /// The maximum size of the entries in one append, in bytes. A single entry may exceed it.
    pub append_bytes_max: u64,
    /// The maximum number of in-flight appends per follower.
    pub appends_max: usize,
    /// The maximum bytes in flight per follower. Reduces the number of in-flight appends when
    /// entries are large.
    pub window_bytes: u64,
    /// The maximum bytes of uncommitted entries on a leader. Further proposals are rejected.
    pub uncommitted_bytes_max: u64,
    /// The maximum bytes of unsynced entries on a follower. Further appends are dropped, and the
    /// leader resends them.
    pub unsynced_bytes_max: u64,
    /// The bytes of applied entries to retain in memory for slow followers. Also the distance
    /// between two checkpoints of the commit index.
    pub retain_bytes: u64,
}

impl GroupConfig {
    /// Returns the default settings, with an election timeout of 0.5 to 1 s.
    pub fn new(id: ReplicaId, voters: Vec<ReplicaId>, seed: u64) -> GroupConfig {
        GroupConfig {
            partition: PartitionId(0),
            id,
            voters,
            first_term: 0,
            seed,
            tick_ms: 50,
            election_ticks: 10,
            heartbeat_ticks: 2,
            append_bytes_max: 256 << 10,
            appends_max: 64,
            window_bytes: 16 << 20,
            uncommitted_bytes_max: 64 << 20,
            unsynced_bytes_max: 32 << 20,
            retain_bytes: 4 << 20,
        }
    }

    /// Returns the duration of a follower lease in ms: the time after a message from the leader
    /// during which a voter votes for no other replica.
    ///
    /// The lease must expire before other replicas may campaign. It is two ticks shorter than the
    /// minimum election timeout, because tick rounding can shorten the timeout by that much.
    pub(crate) fn follower_lease_ms(&self) -> u64 {
        (self.election_ticks as u64).saturating_sub(2) * self.tick_ms
    }

    /// Returns the duration of a leader lease in ms, counted from when its ReadIndex request was
    /// sent.
    pub(crate) fn lease_ms(&self) -> u64 {
        self.follower_lease_ms() - self.follower_lease_ms() / CLOCK_DRIFT_DIVISOR
    }

    /// Returns how far a leader's wall and monotonic clocks may drift apart during a lease, in ms.
    /// This is half the margin between the follower lease and the leader lease, and at least 1 ms
    /// to allow for reading the two clocks.
    pub(crate) fn lease_drift_ms(&self) -> u64 {
        ((self.follower_lease_ms() - self.lease_ms()) / 2).max(1)
    }

    pub(super) fn timeouts(&self) -> Timeouts {
        let first = Members::of(self.voters.iter().copied()).voters;
        // A replica added later gets an arbitrary position. At worst its timeout equals another
        // replica's.
        let place = first.iter().position(|id| *id == self.id).unwrap_or(self.id.0 as usize);
        let seed = self.seed ^ self.id.0.rotate_left(17);
        Timeouts::new(seed, self.election_ticks, place, first.len())
    }

    pub(super) fn config(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.id.0,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: self.append_bytes_max,
            max_inflight_msgs: self.appends_max,
            max_uncommitted_size: self.uncommitted_bytes_max,
            check_quorum: true,
            pre_vote: true,
            // Followers learn the commit index from the next append or heartbeat. This halves the
            // message count, and only the leader replies to clients.
            skip_bcast_commit: true,
            // `LeaseBased` does not check any clock.
            read_only_option: raft::ReadOnlyOption::Safe,
            // With lossy links, batched appends caused diverging logs to be committed.
            batch_append: false,
            ..raft::Config::default()
        }
    }
}

/// The state recovered from a replica's disk. All fields are empty for a new replica.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The encoded hard state: the latest [`Persist::state`](super::Persist::state).
    pub state: Option<Bytes>,
    /// The snapshot from which the state machine was restored.
    pub snapshot: Option<SnapshotMeta>,
    /// The last entry that [`Recovered::replay`] has applied on top of the snapshot, if any.
    pub replayed: Option<SnapshotMeta>,
    /// The index and payload of each entry, in write order. A payload is the header followed by the
    /// data; see `LoggedEntry`.
    pub entries: Vec<(u64, Bytes)>,
}

impl Recovered {
    pub(super) fn is_empty(&self) -> bool {
        self.state.is_none() && self.snapshot.is_none() && self.entries.is_empty()
    }
}
