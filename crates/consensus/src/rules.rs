//! Safety and liveness rules that the `raft` crate leaves to its caller, with switches for tests.
//!
//! Each rule is disabled in a randomised simulation or a scripted test, and the test must detect a
//! violation. This shows that the tests cover the rule.

#[cfg(test)]
pub(crate) use quorate_base::rules::broken;
pub(crate) use quorate_base::rules::enabled;

/// A safety rule of a raft group. Tests disable one rule at a time to check that the resulting
/// violation is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupRule {
    /// Messages that depend on a disk write are sent only after the sync.
    AcknowledgeAfterSync,
    /// After a message from its leader, a voter votes for no other replica until its follower lease
    /// expires.
    VotersHonourFollowerLease,
    /// A restarted voter starts a follower lease, because it may have had one before the restart.
    RestartRenewsFollowerLease,
    /// A leader lease is counted from when its ReadIndex request was sent, not from the response.
    LeaseStartsAtRequest,
    /// A leader lease is valid only while the wall and monotonic clocks agree on its age.
    LeaseWatchesBothClocks,
    /// A leader that transfers leadership gives up its lease.
    TransferEndsLease,
    /// A ReadIndex request confirms only reads that arrived before it was sent.
    ReadIndexFollowsRead,
    /// A leader serves only after applying an entry of its own term.
    LeadersServeTheirTerm,
    /// Recovery accepts an entry only if its header names the term of the preceding entry.
    EntriesAreChained,
    /// On-disk entries at or below a snapshot that the replica started from or installed are never
    /// sent to followers.
    StaleEntriesAreNotFetched,
    /// Recovery treats every membership change except the last as committed.
    MembersAreRecovered,
    /// A replacement replica is swapped in through a joint configuration, not added as an extra
    /// voter first.
    ReplacedInOneChange,
    /// A no-op change follows each change of voters, so that recovery treats the voter change as
    /// committed.
    NoopFollowsVoterChange,
    /// A leader holds back no commit index from a follower that receives a membership change.
    MemberChangesRevealCommits,
    /// A leader steps down if its disk stalls while the followers' disks make progress.
    StalledLeaderStepsDown,
    /// A heartbeat response from a congested follower triggers an append without entries.
    HeartbeatsRepeatNoEntries,
}
