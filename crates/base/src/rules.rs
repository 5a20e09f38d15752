//! Named rules that keep a cluster correct, and the switch that lets a test break one of them.
//!
//! Each rule prevents a failure that a simpler design would have. For every rule, a simulator test
//! breaks it and must find a violation, which shows that the tests cover the rule.
//!
//! The switch exists only in builds with debug assertions. In a release build, [`enabled`] is the
//! constant `true`, and the compiler removes the faulty branch.

/// Declares [`Rule`] and [`Rule::ALL`] from one list of variants.
macro_rules! rules {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// A rule that a test can disable, to show that the simulator detects the resulting
        /// failure.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $($(#[$doc])+ $name,)+
        }

        impl Rule {
            /// Every rule.
            pub const ALL: [Rule; [$(Rule::$name),+].len()] = [$(Rule::$name),+];
        }
    };
}

rules! {
    // The commit protocol and replication.

    /// A request for a locked key waits. No request bypasses a lock.
    LocksAreAuthoritative,
    /// A wound is sent to the lock owner's Coordinator. A lock is never revoked directly.
    WoundThroughCoordinator,
    /// An older request wounds the younger lock owners that block it.
    OlderWounds,
    /// A Coordinator ignores wounds while its decision is in flight.
    DecisionIgnoresWounds,
    /// Unlogged locks are released when their Coordinator fails.
    UnloggedLocksGoWithCoordinator,
    /// A prepare that follows a lock request carries the term of the grant, and is rejected if the
    /// grant no longer exists.
    PrepareCarriesGrant,
    /// Keys that a writing transaction only read stay locked until its decision.
    ReadKeysArePrepared,
    /// A read-only transaction replies only after every partition has confirmed its locks.
    ReadsAreConfirmed,
    /// A read waits for the intents on its keys.
    ReadsWaitOnIntents,
    /// A voter's first log record for an attempt is its vote. A later refusal cannot revoke a
    /// prepare.
    FirstRecordIsFinal,
    /// A polled voter that lacks the prepare logs its refusal before sending it.
    RefusalIsLoggedBeforeSent,
    /// An unlogged refusal may come only from the node that received the prepare and dropped it.
    /// The response to a retry proves nothing about the original prepare.
    RefusalsAnswerThePrepare,
    /// Once a Coordinator has sent prepares to the voters, a wound aborts the transaction only
    /// after a voter has refused.
    AllPreparedIsCommitted,
    /// Voters receive their prepares only after all other participants have prepared.
    VotersPrepareLast,
    /// A transaction's outcome is logged before any later write to its keys.
    OutcomeBeforeNextWrite,
    /// An intent that is applied ahead of the log gives up its writes, in snapshots too, so they
    /// are applied only once.
    IntentsAreAppliedOnce,
    /// A voter retains a commit until the transaction's primary has logged it.
    VotersRemember,
    /// A leader that tallies the votes itself commits only when all votes have arrived.
    CommitNeedsAllVotes,
    /// The low watermark with which a participant confirms commits stays below all of its intents.
    WatermarksStopAtIntents,
    /// An attempt below its Coordinator's low watermark, whose state has been discarded, cannot
    /// prepare.
    WatermarkClosesAttempts,
    /// A commit decision is valid only while the primary holds its own live intent.
    CommitNeedsIntent,
    /// The first decision in the log is final.
    FirstDecisionIsFinal,
    /// The primary retains a commit until every participant has logged it.
    OutcomesAreRemembered,
    /// A leader resends a retained commit until the commit is confirmed.
    PrimaryDrives,
    /// A participant with an old intent queries the primary for the outcome.
    OldIntentsQueryPrimary,
    /// A participant with old unlogged locks queries their Coordinator.
    OldLocksQueryCoordinator,
    /// An unreplicated participant retains an attempt's outcome after the Coordinator has discarded
    /// it, because other participants may still query it.
    CommitsAreRemembered,
    /// A participant reports an outcome as unknown only once it can no longer receive that outcome.
    UndecidedIsLast,
    /// When a participant is lost, the participants that did not know the outcome are queried
    /// again.
    NodeLossRestartsQueries,
    /// Prepares from finished attempts and from older incarnations are rejected.
    LatePreparesAreRefused,
    /// A lock grant returns values only after all earlier proposals on its keys have been applied.
    GrantsWaitForProposed,
    /// A leader serves reads from its applied state only while it holds a lease.
    ReadsNeedLease,
    /// A new leader serves requests only after applying an entry from its own term.
    LeadersApplyFirst,
    /// Timestamps advance with real time, however far they are ahead of the leader's wall clock.
    ClockRateIsBounded,
    /// When the wall clock is ahead, timestamps catch up by at most a fraction of the elapsed real
    /// time.
    TimestampJumpsAreBounded,
    /// The age of an intent is measured on the current leader's clock, and only since it became
    /// leader.
    IntentsAgeHere,
    /// The leader of a key's partition decides whether the key has expired. A Coordinator never
    /// uses its own clock for this.
    LeadersDecideExpiry,
    /// An executed operation always returns its reply and is never retried.
    ExecutedGetsReply,
    /// A node's incarnation increases at every restart, regardless of its wall clock.
    IncarnationsIncrease,
    /// After an operation is rejected, later operations in the same batch and partition are not
    /// executed.
    RejectionsKeepOrder,
    /// A new leader that cannot determine the current time continues from the clock readings that
    /// other replicas report.
    NewLeadersUseClockReports,
    /// Outcomes and status queries are relayed through a third node when two nodes cannot reach
    /// each other.
    OutcomesAreRelayed,
    /// A command waits for the same client's earlier commands that overlap with it.
    PipelinesKeepOrder,
    /// A replica of an eventual table that has lost its data writes under a new writer id.
    LostReplicasGetNewIds,
    /// A copy of an eventual table removes a tombstone only when its watermark covers the
    /// tombstone.
    TombstonesWaitForTheWatermark,
    /// A copy of an eventual table drops a write below its watermark unless it holds that write.
    MergesRespectTheWatermark,
    /// A flushed copy of an eventual table rejects the messages that were created before the flush.
    FlushesChangeTheAddress,
    /// A copy of an eventual table rejects the messages of retired writers.
    RetiredWritersAreRejected,
    /// Replicas of eventual tables run anti-entropy to find their differences.
    AntiEntropyRuns,
    /// A value that has expired by the clock of one replica of an eventual table is not deleted on
    /// the other replicas.
    ExpiryIsNoDeletion,
    /// A partition grants a transaction additional locks only if the transaction still holds its
    /// earlier locks there.
    ExtensionsNeedTheirLocks,
    /// A follower serves a read of locked keys only after applying the log as far as the leader had
    /// when it locked them.
    FollowerReadsWaitForTheLog,
    /// A follower read includes the commits that the leader has applied ahead of the log, and the
    /// follower applies them too.
    FollowerReadsCarryCommits,

    // Execution ahead of the commit.

    /// A reply that depends on an uncommitted write waits for its commit, even if it changes
    /// nothing.
    RepliesWaitForEarlierWrites,
    /// A command on a whole table, such as `DBSIZE`, waits for the uncommitted writes of all keys.
    ScansWaitForEarlierWrites,
    /// The catalog replies only from committed state, or a node could act on a lost revision.
    CatalogWaitsForEarlierWrites,
    /// A script that has read an uncommitted write waits for its commit.
    ScriptsWaitForEarlierWrites,
    /// Keyspace events are sent only after their write is committed.
    EventsWaitForTheCommit,
    /// A replica applies every logged write, even if an intent or a hold seems to forbid it.
    FollowersDoNotDecide,
    /// A part of a transaction that names no key still takes a lock, so that a write of the whole
    /// partition waits for its intent.
    KeylessPartsTakeALock,
    /// An operation that reads keys which it does not name, such as `SORT` with a pattern, is
    /// ordered like an operation on its whole partition.
    UnnamedKeysAreLocked,
    /// If the lock manager tracks a lock, a transaction must queue for it, even if it is free.
    TrackedLocksAreQueued,
    /// The replica that proposed an entry sends its keyspace events, even if it no longer leads.
    ProposersSendEvents,
    /// The keyspace events of a transaction across partitions wait until its outcome is logged.
    EventsWaitForTheMarker,
    /// A leader's snapshot leaves out its uncommitted writes.
    SnapshotsAreCommitted,
/// A seal fails once its split or merge has been cancelled.
CancelledSealsFail,
/// A sealed partition rejects all requests for keys.
SealedPartitionsReject,
/// A node keeps a sealed partition's keys on disk until its replicas of the children have
/// snapshots.
ParentsOutliveChildSnapshots,
/// A new partition starts at the latest time of its parents.
ChildrenInheritClocks,
/// A sealed partition is deleted only after all participants have confirmed its commits.
SealedPartitionsKeepOutcomes,
    /// A leader undoes its uncommitted writes when it steps down.
    DeposedLeadersUndo,
    /// A leader undoes the writes of an entry that raft has not accepted.
    RejectedEntriesAreUndone,
    /// A leader undoes the writes of a script that it abandons, for example at a key of another
    /// partition.
    AbandonedScriptsAreUndone,
    /// A long script locks each key that it uses, even if it only reads the key or finds it absent.
    LongScriptsLockTheirKeys,
    /// A request for a whole partition, such as a flush or a seal, waits for the long scripts.
    PartitionLocksWaitForLongScripts,
    /// While such a request waits for a long script, the partition's other keys stay available.
    PartitionLocksWaitApart,
    /// The keys of a long script neither expire nor are evicted.
    LongScriptsKeepTheirKeys,
    /// A long script runs again if one of its keys has expired before it locked the last one.
    LongScriptsSeeOneMoment,
    /// A script's effects are applied at the script's timestamp, not at that of their entry.
    EffectsKeepTheirTimestamp,
    /// The rollback of an entry aborts the long scripts, which may have read its writes.
    RollbacksAbortLongScripts,
    /// A long script commits only in the term in which it has locked its keys.
    LongScriptsEndWithTheirTerm,
    /// A long script aborts the younger ones whose locks it needs.
    OlderScriptsWound,
    /// A long script whose writes are being applied is not wounded.
    CommittingScriptsKeepTheirLocks,
    /// A read of a whole table waits while a long script's writes are being applied.
    TableReadsWaitForStagedWrites,
    /// A new leader locks the keys of a long script's remaining writes.
    NewLeadersLockStagedKeys,
    /// A deposed leader withdraws the locks of a committing script from the lock manager.
    DeposedLeadersReleaseScripts,
    /// A table read that has had to wait does not also wait for the scripts that are still running.
    TableReadsPassScriptsLater,
    /// A batch stops at an operation that waits for long scripts, outside the lock manager's queue.
    BatchesStopBehindScripts,
    /// A snapshot contains the writes of a long script that are logged but not applied.
    SnapshotsKeepStagedWrites,
    /// A restore and a standby apply the remaining writes of a long script that has committed.
    ArchiveFinishesStagedWrites,
    /// A pipelined pop that need not wait leaves a key to the clients that are blocked on it.
    PopRunsRespectQueues,

    // The archive.
    /// The archive stores new snapshots when its log would be slow to replay.
    SlowArchivesGetSnapshots,
    /// A cut is not restorable while it needs a split or merged partition whose last entries are
    /// missing.
    CutsExcludeFormerPartitions,
    /// A split or merged partition is not deleted while it has entries that wait for the archive.
    ParentsAwaitTheArchive,
    /// A cluster accepts only a location that has the archive which it remembers.
    ArchivesAreRemembered,
    /// An object counts as stored only once it has been read back from the archive's location.
    WritesAreReadBack,
    /// A demoted cluster's partitions reject writes, even from a node that does not know of the
    /// demotion yet.
    ClosedPartitionsReject,
    /// A standby applies a batch only on top of the checkpoint from which it was computed.
    ReplaysNeedTheirCheckpoint,

    // Links.

    /// A link is closed and redialled if one of its data connections stays silent.
    StalledConnectionsAreClosed,
    /// A node keeps dialling a peer that it has lost, however many dials fail.
    LostLinksAreRedialled,
    /// After a partial write to a socket, a connection continues with the first unsent byte.
    PartialWritesAreContinued,
    /// A connection resumes writing when its full socket has room again.
    FullSocketsAreRetried,
    /// Followers wait for their leader's lease to expire, unless its process has certainly exited.
    /// A lost link does not prove that.
    LostLinksKeepLeases,
    /// The end of the silent connection lets the followers elect a leader without a timeout.
    ExitsAreNoticedAtOnce,
    /// A stopping node starts no write while the Sentinels redirect its clients.
    RedirectionsPauseWrites,
    /// A push message waits until all pages of a long reply have been written.
    PushesWaitForPages,
    /// A node sends its current subscriptions to a node that reconnects.
    SubscriptionsAreResent,
    /// After a stall, a node starts no request until its peers have answered.
    StalledNodesAwaitTheirPeers,
    /// A hung worker thread counts as a stall of its node.
    HungWorkersCountAsStalls,
    /// A node that was given up during a stall starts no request of an earlier connection.
    AbsencesCloseConnections,
    /// A connection from the accept backlog gets the period in which the backlog was last empty.
    BacklogsKeepTheirPeriod,
    /// A node that was cut off and given up refuses the requests that have waited on it.
    CutOffNodesRefuseWaitingRequests,
    /// A transaction from before an absence sends no prepare after it.
    OldPreparesAreWithdrawn,
    /// A node that has just started serving holds pub/sub commands until its peers' subscriptions
    /// arrive.
    NewNodesAwaitSubscriptions,
    /// A catch-up waits for each thread of a peer, because one thread's reply can overtake
    /// another's updates.
    EveryThreadAnswersAProbe,
    /// A thread that may have missed subscriptions holds keyspace events until it has fetched them.
    EventsWaitForTheCatchUp,
    /// A node that is cut off stops trusting its copy of the users, which may lack a revocation.
    UnconfirmedUsersAreDistrusted,

    // Requests.

    /// A reply completes the forwarded request that has its id, which need not be the oldest one.
    RepliesMatchRequestIds,
    /// A request from an earlier epoch of its link is not executed, because its sender may have
    /// replied `-UNKNOWN` already.
    RevokedRequestsAreRejected,
    /// A forwarded request is not executed after its serving lease has ended.
    ExpiredRequestsAreRejected,
    /// A write that was sent over a lost link gets a reply once its outcome is final.
    LostRequestsAreAnswered,
    /// A write that was sent over a lost link is retried only if its partition has no receipt for it.
    LostWritesAreNotResent,
    /// A leader logs a receipt with the writes of another node's batch.
    ForwardedWritesHaveReceipts,
    /// A write that has waited for a lock gets a receipt of its own.
    LockWaitersHaveReceipts,
    /// A long script's receipt is in the entry that commits the script.
    LongScriptsHaveReceipts,
    /// A receipt includes the batch's earlier reads, which could otherwise see its writes.
    ReceiptsIncludeReads,
    /// A leader answers a query for a receipt only after it has committed a later entry.
    ReceiptQueriesWaitForTheLog,
    /// The absence of a receipt proves nothing in a table whose writes may skip the log.
    OnlyLoggedTablesHaveReceipts,
    /// The absence of a receipt proves nothing if it may have expired.
    ExpiredReceiptsProveNothing,
    /// A leader logs the replies to a proxy's writes.
    ProxiedWritesHaveReceipts,
    /// A proxy's write gets a receipt even if it changes nothing, unless it is alone in its window.
    ProxiedNoOpsHaveReceipts,
    /// A participant logs its replies with the prepare of a proxy's transaction.
    ProxiedTransactionsHaveReceipts,
    /// The receipt of a proxy's script is logged in the table in which it was called.
    ProxyReceiptsStayInTheirTable,
    /// A proxy fences the unanswered writes of a client that has disconnected.
    WritesOfClosedClientsAreFenced,
    /// A leader rejects the requests of a window that its proxy has given up.
    FencedWindowsAreRejected,
    /// A write that has waited for a lock is checked against the fence again.
    LockWaitersCheckTheFence,
    /// A fence is not confirmed while a transaction of its session is undecided.
    FencesWaitForIntents,
    /// The children of a split or merge inherit the proxies' fences and receipts.
    ChildrenInheritFences,
    /// An expired fence raises a floor, below which all of the user's epochs are rejected.
    ExpiredFencesRaiseTheFloor,
    /// A proxy's receipts and fences belong to the user that has logged in.
    ProxyReceiptsBelongToTheirUser,
    /// A proxy sends no write while a read of the same key is unanswered.
    WindowsEndBeforeConflictingWrites,
    /// A node ends a proxy's window before a write that follows a script without a receipt.
    NodesCutWindows,
    /// A repeated `MULTI` publishes only if an earlier execution would certainly have left a receipt.
    StepsNeedCertainReceipts,
    /// A proxy sends a flush, a swap of tables or a change of the catalog in a window of its own.
    AdministrativeWritesAreAlone,
    /// A proxy does not repeat a refused write after a later one that may have changed the same key.
    OvertakenWritesAreRefused,
    /// A change of the catalog that a lost node has stored is acknowledged only once it is in force.
    RecoveredChangesAreRolledOut,
    /// A proxy does not repeat a message or an administrative command that may have run.
    EffectsWithoutReceiptsAreNotRepeated,
    /// A proxy's `WATCH` fails after a change of node.
    LostWatchesAbort,
    /// Only the cluster that was sent a window can prove that its requests have not run.
    OnlyTheSameClusterGivesProof,
    /// A node's rejection of a repeated request does not claim that the request never ran.
    RejectionsRespectDoubt,
    /// A node starts no request of a window after its lease.
    WindowsHaveLeases,
    /// A proxy continues only after the lease of a window that it could not fence.
    ProxiesOutwaitLeases,
    /// A leader that has lost a link hands over to a replica that has not.
    LeadersAvoidBrokenLinks,
    /// A snapshot contains the receipts.
    SnapshotsKeepReceipts,
    /// An origin does not release the receipts of a request that it may still query.
    ReleasesSpareOpenRequests,
    /// A leader rejects the writes of an origin that has too many unreleased receipts.
    ReceiptsAreBounded,
    /// A Coordinator releases receipts one by one while a slow transaction holds up its watermark.
    ReleasesOvertakeSlowTransactions,
    /// A commit is logged with the replies that its Coordinator may lack.
    CommitsHaveReceipts,
    /// A deposed leader redirects the operations whose entries its successor has replaced.
    ReplacedOperationsAreRetried,
    /// A write with an unknown outcome gets `-UNKNOWN`, never an error that promises it had no
    /// effect.
    LostWritesAreReportedUnknown,
    /// A lost link's requests are declared final only after all of its Peers have disconnected. A
    /// Peer would otherwise miss the event, and never answer its requests.
    FinalFollowsDisconnect,
    /// A command waits only a limited time for its partition to have a leader.
    LeaderWaitsTimeOut,
    /// A request that waits for a lock runs when the lock is granted.
    GrantsResumeRequests,
    /// A Coordinator's low watermark finishes only its own transactions, not those of the node's
    /// other workers.
    WatermarksArePerCoordinator,

    // Compatibility with Redis.

    /// A `CLIENT PAUSE` on any node stops the removal of keys by expiry and eviction.
    PausesStopRemovals,
    /// A memory limit in which no key fits rejects even the first write.
    TinyLimitsRejectAllWrites,
    /// A partition that mirrors another server rejects a write whose result Redis does not define.
    MirrorsRejectUndefinedWrites,

    // Blocking commands.

    /// A blocking pop takes an element from a key only if all of its earlier keys are empty.
    PopsCheckEarlierKeys,
    /// A blocking command returns nil only if it has seen its keys empty, even if other clients are
    /// ahead of it.
    TimeoutsNeedEmptyKeys,
    /// A leader's wake-up reaches a client that is blocked on another node.
    WakeUpsCrossNodes,
    /// A blocked client joins the queue of its key's new leader.
    BlockedClientsFollowLeaders,
    /// A new leader grants no turn on a key until every node has confirmed that its clients have
    /// rejoined the key's queue.
    NewLeadersCallTheRoll,
    /// A blocked client loses its turn only after its node has confirmed that it does not use it.
    TurnsOutlastDelays,
    /// During a leadership transfer, which rejects all pops, no client leaves a queue.
    TransfersFreezeQueues,
    /// A client of several keys keeps its other turns while it waits for a key's new leader.
    HandoversAreNoStalls,

    // Elections.

    /// Of two replicas whose pre-votes cross, one abandons its campaign.
    CrossedPreVotesHaveOneWinner,

    /// A `CLUSTER TRANSFER` replaces the earlier ones for its partition on all nodes.
    LatestTransferWins,
    /// Each replica of a sealed partition measures the delay before the deletion, so that changes
    /// of leader do not restart it.
    DeletionsOutlastLeaders,

    // Idle partitions.

    /// A quiescent follower wakes when its leader's node is suspected.
    SuspicionWakesFollowers,
    /// A quiescent group wakes when the availability of a node that it depends on changes.
    NodeChangesWakeGroups,
    /// A request restarts the timers of a dormant partition.
    RequestsWakePartitions,

    // Storage.

    /// A log that is slow to replay causes a snapshot, however small it is.
    SlowLogsCauseSnapshots,
    /// A follower that has missed such a log gets the snapshot instead.
    SlowLogsAreWithheld,
    /// The followers do not all apply a slow entry at the same time.
    SlowEntriesAreAppliedInTurns,
    /// A Bucket interrupts a queue or pipeline of slow commands, to log and answer the first ones.
    TurnsAreBounded,
    /// Catalog reads and `SCRIPT KILL` do not wait behind the rest of that queue.
    ControlBatchesSkipTheQueue,
    /// The WAL writer syncs the records of a durable class.
    LogIsSynced,
    /// The WAL writer acknowledges the records of a durable class only after their sync has
    /// succeeded.
    AcknowledgementsFollowSync,
    /// The log accepts nothing after a failed sync, because the kernel may have dropped the data.
    SyncErrorsStopTheLog,
    /// Recovery rewrites the end of the log, which may exist only in the page cache after a failed
    /// sync.
    RecoveryRewritesUnsyncedData,
    /// A write to the log is acknowledged only when all earlier writes that overlap it are synced too.
    OverlappingWritesFinishInOrder,
    /// A new log segment is used only after its name is durable.
    SegmentNamesAreSynced,
    /// A snapshot replaces log entries only after its contents are durable.
    SnapshotsAreSynced,
    /// A snapshot replaces log entries only after its name is durable.
    SnapshotNamesAreSynced,
    /// A new identity file replaces the old one only after its contents are durable.
    IdentityIsSynced,
    /// A new private file, such as that of the users, replaces the old one only after its contents
    /// are durable.
    PrivateFilesAreSynced,
    /// A node that has lost its disk uses new replica ids, because its old replicas have forgotten
    /// their votes and entries.
    LostDisksGetNewReplicaIds,
    /// A stream's counters stop at the largest value that replies and `DUMP` payloads can hold.
    StreamCountersSaturate,

    // The comparison of replicas.

    /// A digest includes the keys that are locked at its position, however busy they are.
    DigestsCoverLockedKeys,
    /// A replica that may be a copy of another one does not count towards outvoting a third.
    CopiesOutvoteNobody,
    /// A digest waits for the outcomes of the intents, because a leader applies a committed intent
    /// before its outcome is logged.
    DigestsAwaitIntents,
    /// A replica that has led since the last match is never rebuilt without an operator's decision.
    LeadersAreNotOutvoted,
    /// A replica whose version is rejected hands over if it wins an election, and serves nothing.
    RejectedReplicasServeNothing,
    /// A leader keeps its leadership while the replicas differ, unless it stops or fails.
    DivergedLeadersStay,
    /// A group switches its voters only after enough of them have stored a new entry.
    NewVotersRespondFirst,

    // Search.

    /// A table reports every change and removal of an item to its hook.
    ChangesReachTheHook,
    /// A table reports every new item to its hook.
    InsertionsReachTheHook,
    /// A query first indexes the keys that have changed.
    SearchesIndexMarkedKeys,
    /// A query waits until a new index has found all existing keys.
    SearchesWaitForBackfills,
    /// A query ignores keys and hash fields that have expired but are still stored.
    SearchesHideExpiredKeys,
    /// A query evaluates a segment again if it has grown since an earlier slice.
    SlicesSeeNewDocuments,
    /// A query evaluates a segment again if too many of its best matches have died since an earlier slice.
    SlicesReplaceDeadHits,
    /// A split passes on the keys that have changed but are not indexed again yet.
    SplitsKeepMarks,
    /// After a merge, an index scans the keys that had no index in their old partition.
    MergesBackfillUnindexedKeys,
    /// A query over several partitions takes its result under locks on all of them.
    SearchesLockAllPartitions,
    /// A query in a script or a transaction sees the earlier writes of that program.
    SearchesSeeTheirProgram,
    /// A query never loses the results of its slices to a younger query.
    OlderQueriesRunFirst,
    /// A query that has ended frees its place in each partition.
    EndedQueriesAreForgotten,
    /// A user's right to read an index's keys is checked before a query runs, not only before its rows are returned.
    SearchesAreAuthorisedFirst,
    /// A leader admits a write together with an estimate of the memory that indexing it will take.
    WritesAreChargedForIndexes,
    /// A change of an index's definition that would fail does not lock its table.
    FailingDefinitionsTakeNoLocks,
}

#[cfg(debug_assertions)]
pub use switches::{broken, enabled, limit, skip_replay_of, skips_replay, use_small_limits};

#[cfg(not(debug_assertions))]
pub use constants::{broken, enabled, limit, skip_replay_of, skips_replay, use_small_limits};

#[cfg(not(debug_assertions))]
mod constants {
    /// Returns `true`, because a release build cannot break a rule.
    #[inline(always)]
    pub const fn enabled<R: Copy>(_rule: R) -> bool {
        true
    }

    /// Runs `test` with the rule intact. Tests that need a broken rule are ignored in this build.
    pub fn broken<R, T>(_rule: R, test: impl FnOnce() -> T) -> T {
        test()
    }

    /// Returns `shipped`.
    #[inline(always)]
    pub const fn limit(shipped: usize, _small: usize) -> usize {
        shipped
    }

    /// Does nothing, because a release build has only the shipped limits.
    pub fn use_small_limits() {}

    /// Does nothing, because a release build replays every write.
    pub fn skip_replay_of(_word: &'static [u8]) {}

    /// Returns `false`.
    #[inline(always)]
    pub const fn skips_replay(_arguments: &[u8]) -> bool {
        false
    }
}

#[cfg(debug_assertions)]
mod switches {
    use std::any::Any;
    use std::cell::{Cell, RefCell};

    thread_local! {
        static BROKEN: RefCell<Vec<Box<dyn Any>>> = const { RefCell::new(Vec::new()) };
        static HAS_SMALL_LIMITS: Cell<bool> = const { Cell::new(false) };
        static SKIPPED_WORD: Cell<Option<&'static [u8]>> = const { Cell::new(None) };
    }

    /// A guard that restores a rule on drop, so that a panicking test does not affect the next
    /// test on the thread.
    struct RestoreRules;

    impl Drop for RestoreRules {
        fn drop(&mut self) {
            BROKEN.with_borrow_mut(Vec::pop);
        }
    }

    /// Returns whether the rule is enabled on this thread.
    pub fn enabled<R: PartialEq + 'static>(rule: R) -> bool {
        BROKEN.with_borrow(|all| all.iter().all(|broken| broken.downcast_ref() != Some(&rule)))
    }

    /// Runs `test` with the rule disabled on this thread. Calls can nest, to test a rule whose
    /// absence another rule would hide.
    pub fn broken<R: 'static, T>(rule: R, test: impl FnOnce() -> T) -> T {
        BROKEN.with_borrow_mut(|all| all.push(Box::new(rule)));
        let _restore = RestoreRules;
        test()
    }

    /// Returns the `shipped` value of a size limit, or `small` after [`use_small_limits`].
    pub fn limit(shipped: usize, small: usize) -> usize {
        if HAS_SMALL_LIMITS.get() { small } else { shipped }
    }

    /// Shrinks the limits on this thread, so that a simulation's small values reach code that
    /// otherwise runs only for large ones.
    pub fn use_small_limits() {
        HAS_SMALL_LIMITS.set(true);
    }

    /// Plants a bug on this thread: followers and restarts skip every logged command whose
    /// arguments contain `word`, although its leader has executed it.
    pub fn skip_replay_of(word: &'static [u8]) {
        SKIPPED_WORD.set(Some(word));
    }

    /// Returns whether [`skip_replay_of`] applies to a command with these concatenated arguments.
    pub fn skips_replay(arguments: &[u8]) -> bool {
        SKIPPED_WORD.get().is_some_and(|word| arguments.windows(word.len()).any(|at| at == word))
    }
}
