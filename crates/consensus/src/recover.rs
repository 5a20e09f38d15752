//! Recovery of a replica from disk: its membership, commit index, term, vote and follower lease.

use super::clock_reports::ClockReports;
use super::lease::{FollowerLease, Lease};
use super::log::Log;
use super::rules::{GroupRule, enabled};
use super::timers::Ticks;
use super::{Group, GroupConfig, LeadershipState, Members, Recovered, Role, STATE_BYTES, bridge};
use crate::MemberChange;
use crate::configurations::Configurations;
use crate::pending_writes::PendingWrites;
use crate::timers::Activity;
use crate::window::AppendWindow;
use quorate_base::error::Damaged;
use quorate_base::ids::{Now, ReplicaId};
use raft::RawNode;
use raft::eraftpb::{ConfChangeV2, EntryType, HardState};

impl Group {
    /// Creates a replica from its recovered state. `mono` is the node's monotonic time in ms.
    ///
    /// Fails if the settings are invalid or the recovered state is corrupt. Either needs an
    /// operator.
    pub fn new(setup: &GroupConfig, recovered: Recovered, mono: u64) -> Result<Group, Damaged> {
        Group::recover(setup, recovered, mono, false)
    }

    /// Creates a replica from its recovered state. If `all_committed` is set, as for unsafe
    /// recovery, every entry in the log is treated as committed.
    pub(super) fn recover(
        setup: &GroupConfig,
        recovered: Recovered,
        mono: u64,
        all_committed: bool,
    ) -> Result<Group, Damaged> {
        if setup.election_ticks < 4 || setup.tick_ms == 0 {
            return Err("an election timeout is at least 4 ticks, and a tick 1 ms".into());
        }
        let restarts = !recovered.is_empty();
        let first = Members::of(setup.voters.iter().copied());
        let start = recovered.replayed.as_ref().or(recovered.snapshot.as_ref());
        let (mut log, left_out) = Log::recover(first, start, &recovered.entries)?;
        log.forbid_fetch_up_to(recovered.snapshot.as_ref().map_or(0, |meta| meta.index));
        if let Some(index) = left_out {
            ::log::info!(target: "raft", "replica {}: skipping overwritten entries from index {index}", setup.id);
        }
        let applied = recovered.applied();
        let changes = changes_of_members(&log, applied);
        let committed = if all_committed { log.last() } else { changes.known_committed };
        log.set_state(read_state(&recovered, &log, committed.max(applied), setup.first_term)?);
        log.compact(applied, setup.retain_bytes);
        // If replay stopped short of the checkpoint, the entries in between may be overwritten.
        // Make a checkpoint due at once, so that the first write lowers the one on disk.
        let bytes_since_checkpoint =
            if recovered.checkpoint() > applied { setup.retain_bytes.saturating_add(1) } else { 0 };
        let members = log.members().clone();
        // A single voter with no membership change in its log cannot have had a follower lease.
        let alone = members.is_single_voter() && members.votes(setup.id) && !changes.any;

        let raw = RawNode::new(&setup.config(applied), log, &bridge::logger())
            .map_err(|e| format!("replica {}: {e}", setup.id))?;
        let mut group = Group {
            partition: setup.partition,
            id: setup.id,
            ticks: Ticks::new(setup.tick_ms, mono),
            activity: Activity::Awake(0),
            timeouts: setup.timeouts(),
            follower_lease: FollowerLease::new(setup.follower_lease_ms()),
            leading: None,
            past_lease: Lease::new(setup.lease_ms(), setup.lease_drift_ms()),
            retain_bytes: setup.retain_bytes,
            election_ticks: setup.election_ticks,
            window: AppendWindow::new(setup.window_bytes, setup.appends_max),
            unsynced_bytes_max: setup.unsynced_bytes_max,
            bytes_since_checkpoint,
            emitted_index: applied,
            raft_emitted_index: applied,
            applied,
            deferred_transfer: None,
            yields_until: None,
            now: Now { mono, ..Now::default() },
            writes: PendingWrites::default(),
            configurations: Configurations::new(members),
            term_and_role: (raw.raft.term, raw.raft.state),
            has_diverged: false,
            is_suspended: false,
            has_reached_leader: false,
            clock_reports: ClockReports::default(),
            reported_leadership: LeadershipState {
                role: Role::Follower,
                term: raw.raft.term,
                leader: None,
            },
            raw,
        };
        if restarts && !alone && enabled(GroupRule::RestartRenewsFollowerLease) {
            group.follower_lease.renew(mono);
        }
        group.after_raft_call();
        Ok(group)
    }

    /// Sets the initial `voters` of a replica that was created without any. Returns false, and does
    /// nothing, if the replica already has a configuration or a log, as after a snapshot.
    ///
    /// After a split or merge, a new group's log starts from the keys of the old partitions. A
    /// replica that lacks these keys must not apply entry 1, so it starts without voters. It then
    /// waits for a snapshot, or for this call once the keys have arrived locally. It may vote
    /// meanwhile, so this call keeps its term and vote.
    pub fn found(&mut self, voters: &[ReplicaId]) -> bool {
        if !self.configurations.is_unknown() || self.raw.raft.raft_log.last_index() > 0 {
            return false;
        }
        for voter in voters {
            let added =
                self.raw.apply_conf_change(&ConfChangeV2::from(MemberChange::Promote(*voter)));
            assert!(added.is_ok(), "one voter can be added to a configuration that is not joint");
        }
        self.configurations = Configurations::new(Members::of(voters.iter().copied()));
        self.after_raft_call();
        true
    }

    /// Switches to the replica id in `setup`, keeping the log.
    ///
    /// A replica that may have lost the tail of its log must not keep its id, because the leader
    /// still counts the lost entries as acknowledged. The new id has acknowledged nothing. The
    /// surviving entries are still valid, so the leader resumes from the matching prefix as for any
    /// follower. The replica must not have sent a message since the loss.
    ///
    /// Fails without changing anything if the raft crate rejects the state.
    pub fn rename(&mut self, setup: &GroupConfig) -> Result<(), Damaged> {
        assert!(
            self.writes.is_empty() && self.writes.released.is_empty(),
            "a replica is renamed only while no writes or messages are pending"
        );
        // Membership changes that were applied since the recovery are not applied again.
        let log = self.raw.store().with_members(self.members().clone());
        self.raw = RawNode::new(&setup.config(self.applied_index()), log, &bridge::logger())
            .map_err(|e| format!("replica {}: {e}", setup.id))?;
        self.id = setup.id;
        self.timeouts = setup.timeouts();

        self.after_raft_call();
        Ok(())
    }
}

/// A summary of the membership changes in the log after the applied index, from which recovery
/// derives the initial commit index.
struct Changes {
    any: bool,
    /// The index of the second-to-last change, or of the last forced change if that is higher. The
    /// second-to-last change must be committed, or the last could not have been proposed.
    known_committed: u64,
}

fn changes_of_members(log: &Log, applied: u64) -> Changes {
    let changes = log.since(applied + 1).filter(|entry| entry.entry_type != EntryType::EntryNormal);
    let indexes: Vec<u64> = changes.map(|entry| entry.index).collect();
    let known = indexes.iter().rev().nth(1).filter(|_| enabled(GroupRule::MembersAreRecovered));
    let known_committed = known.copied().unwrap_or(0).max(log.forced());
    Changes { any: !indexes.is_empty(), known_committed }
}

/// Encodes the term, the vote and a [`checkpoint`](Recovered::checkpoint) for the disk.
pub(super) fn write_state(state: &HardState, checkpoint: u64) -> [u8; STATE_BYTES] {
    let mut bytes = [0; STATE_BYTES];
    bytes[..8].copy_from_slice(&state.term.to_le_bytes());
    bytes[8..16].copy_from_slice(&state.vote.to_le_bytes());
    bytes[16..].copy_from_slice(&checkpoint.to_le_bytes());
    bytes
}

/// Decodes the output of [`write_state`], with the checkpoint as the commit index.
pub(super) fn decode_state(bytes: &[u8]) -> Option<HardState> {
    let ([term, vote, commit], []) = bytes.as_chunks() else { return None };
    let [term, vote, commit] = [term, vote, commit].map(|number| u64::from_le_bytes(*number));
    Some(HardState { term, vote, commit, ..HardState::default() })
}

/// Decodes the persisted term and vote, and sets the commit index to `commit`. The term is raised
/// to `first_term` and to that of the last entry if necessary.
fn read_state(
    recovered: &Recovered,
    log: &Log,
    commit: u64,
    first_term: u64,
) -> Result<HardState, Damaged> {
    let mut state = match &recovered.state {
        Some(bytes) => decode_state(bytes)
            .ok_or_else(|| format!("invalid hard state of {} bytes", bytes.len()))?,
        None => HardState::default(),
    };
    // Entries can reach the disk before the hard state written with them. In that case no vote in
    // their term was ever sent, because a vote waits for the sync.
    let shown = log.term_at(log.last()).unwrap_or_default().max(first_term);
    if state.term < shown {
        state.term = shown;
        state.vote = 0;
    }
    state.commit = commit;
    Ok(state)
}
