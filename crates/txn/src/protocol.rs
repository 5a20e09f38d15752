//! The messages of the commit protocol, exchanged by Coordinators, partitions and lock managers.
//!
//! Actors, the network and the simulator all use the same types. A message between nodes may be
//! delayed or lost, and a message relayed by a third node may arrive twice. A message about a
//! transaction therefore identifies its attempt (one try) by [`TxnId`], and a late message cannot
//! change an outcome that is already logged. [`quorate_base::rules`] lists the protocol's rules.

use quorate_base::ids::{Age, Incarnation, Millis, PartitionId, TableIndex, Term, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, Expiries};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The maximum size of the replies in a vote that may be relayed, in bytes. Every relaying node
/// receives a copy.
const RELAYED_BYTES_MAX: usize = 1 << 20;

/// A list of participants of a transaction. Up to eight are stored inline.
pub type Participants = SmallVec<PartitionId, 8>;

/// A lock that a transaction needs: a key and an access mode.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRequest {
    /// The key or partition to lock.
    pub key: LockKey,
    /// Whether the lock is for reading or for writing.
    pub access: Access,
}

/// The unit of locking: one key, or a whole partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKey {
    /// Every key of every table of the partition.
    Whole,
    /// One key of one table.
    Key(
        #[serde(deserialize_with = "TableIndex::deserialize_stored")] TableIndex,
        #[serde(with = "serde_bytes")] Vec<u8>,
    ),
}

/// The part of a transaction that runs on one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnPart {
    /// Operations whose keys are all in this partition.
    pub batch: Batch,
    /// Locks to take in addition to the keys of the operations. In [`Mode::Interactive`], all keys
    /// are listed here, including the watched ones.
    pub locks: Vec<LockRequest>,
    /// Keys under `WATCH`. The transaction runs only if they still have these versions.
    pub watched: Vec<Watched>,
}

/// A watched key and its version at the time of `WATCH`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// The table that contains the watched key.
    pub table: TableIndex,
    /// The name of the watched key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The key's version at the time of `WATCH`. See [`quorate_store::watches`].
    pub version: u64,
}

/// The way in which a transaction is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Read-only: locks the keys, reads them, and confirms that the locks were held. Logs nothing.
    Read,
    /// Each partition evaluates its own operations when it prepares.
    Write,
    /// For writes that depend on keys of other partitions. The Coordinator locks and reads the
    /// keys, its node computes the writes and the replies, and the writes are then prepared.
    Interactive(ReadKind),
}

/// The data that an interactive transaction reads under its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadKind {
    /// The replies to the part's operations, which are small queries. `LMOVE` thus transfers one
    /// element instead of two lists.
    Replies,
    /// Snapshots of the keys, which the leader sends. They count fully towards the size limits,
    /// because a command such as `RENAME` logs them again.
    Copies,
    /// Both, for a Lua script. A replica on the Coordinator's node may serve the snapshots, and
    /// shares the blocks of large collections instead of copying them.
    Shared,
}

/// A transaction as a Session submits it to the Coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnRequest {
    /// The execution mode.
    pub mode: Mode,
    /// The part of each participant, sorted by partition, without duplicates.
    pub parts: Vec<(PartitionId, TxnPart)>,
    /// The operations that the Coordinator itself evaluates with [`ReadKind::Replies`] or
    /// [`ReadKind::Copies`]. Otherwise empty.
    pub coordinator_ops: Batch,
    /// Whether no operation takes effect if any of them fails, as for the pieces of one command.
    pub is_all_or_nothing: bool,
    /// The limit in bytes on each part's replies in [`Mode::Read`], or 0 for none. Above it, the
    /// result is [`TxnResult::Deferred`].
    pub allowance: u32,
}

/// The result of a transaction, as returned to its Session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnResult {
    /// The transaction committed, or its reads completed. Holds the replies of each part, in the
    /// order of [`TxnRequest::parts`]. If the Coordinator evaluated the operations, there is a
    /// single entry.
    Done(Vec<Replies>),
    /// The transaction was not executed because a watched key changed.
    Changed,
    /// The replies of a read exceeded its allowance, and were dropped. Holds the request, which may
    /// be submitted again, and the total size of its replies in bytes.
    Deferred(Box<TxnRequest>, u32),
    /// The transaction was definitely not executed.
    Refused(Refusal),
    /// The outcome is unknown: a participant was lost while its vote, its replies or the decision
    /// was in flight.
    Unknown(Refusal),
}

/// A message to a partition, from a Coordinator or another partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToPartition {
    /// Locks the keys of a part and evaluates its reads. The response is
    /// [`ToCoordinator::Granted`].
    Lock(Box<Lock>),
    /// Like [`ToPartition::Lock`], for a transaction that already holds locks granted in the given
    /// term. It adds locks, or reads the locked keys again.
    Extend(Box<Lock>, Term),
    /// From the leader to the replica on the Coordinator's node: serve the read for a lock that the
    /// leader has granted.
    FollowerRead(Box<FollowerRead>),
    /// From the Coordinator of a long-running script: reject requests for its keys instead of
    /// queueing them.
    Busy {
        /// The transaction of the script.
        txn: TxnId,
    },
    /// From the Coordinator: it has the replies of a committed transaction, so their receipt may go.
    /// Small receipts normally wait for the watermark of the next prepare instead.
    Received {
        /// The transaction whose replies have arrived.
        txn: TxnId,
    },
    /// Takes any missing locks and logs the intent. The response is [`ToCoordinator::Voted`].
    ///
    /// A prepare is sent once per attempt, to one node. If that node rejects it, the prepare is in
    /// no log and never will be.
    Prepare(#[serde(with = "crate::wire")] Box<Prepare>),
    /// Announces the outcome, or requests that the primary decide it.
    Decide(Decide),
    /// Checks that a transaction's unlogged locks are still held, and releases them in either case.
    /// The response is [`ToCoordinator::Confirmed`].
    Confirm {
        /// The transaction that holds the locks.
        txn: TxnId,
        /// The term in which the locks were granted.
        term: Term,
    },
    /// Requests a missing vote. A voter that has not logged the prepare by now refuses it
    /// permanently, which aborts the attempt.
    Poll {
        /// The transaction whose vote is missing.
        txn: TxnId,
        /// The primary, which receives [`ToPartition::Polled`] in response. `None` means the
        /// Coordinator, which receives a vote or [`ToCoordinator::Decided`].
        requester: Option<PartitionId>,
    },
    /// A voter's response to the primary's [`ToPartition::Poll`].
    Polled {
        /// The transaction that the poll was about.
        txn: TxnId,
        /// The voter that responds.
        from: PartitionId,
        /// The transaction's status in the voter's log.
        status: TxnStatus,
    },
    /// Requests the outcome from the primary. Sent by a participant that has an old intent.
    ///
    /// The primary responds with [`ToPartition::Decide`]. If it has voted but lacks the outcome, it
    /// first polls the other voters. If it has no record of the attempt, it logs an abort. An
    /// in-memory primary that has restarted may have forgotten a commit, so it responds with
    /// [`ToPartition::Lost`] instead.
    Resolve {
        /// The transaction whose outcome is requested.
        txn: TxnId,
        /// The participant that holds the intent and receives the response.
        requester: PartitionId,
        /// The incarnation of the primary's node when the transaction prepared.
        primary_incarnation: Incarnation,
    },
    /// From the primary: it has lost its in-memory state since the prepare, so it cannot know the
    /// outcome.
    Lost {
        /// The transaction whose outcome the primary cannot know.
        txn: TxnId,
    },
    /// A status query to the other participants, from a participant whose primary is lost.
    QueryStatus {
        /// The transaction whose outcome is in doubt.
        txn: TxnId,
        /// The requesting participant.
        requester: PartitionId,
    },
    /// The response to [`ToPartition::QueryStatus`] or [`ToCoordinator::QueryStatus`].
    Status {
        /// The transaction that the query was about.
        txn: TxnId,
        /// The responding partition, or `None` for the Coordinator.
        from: Option<PartitionId>,
        /// The transaction's status at the responder.
        status: TxnStatus,
    },
    /// Reports commits that are in the sender's log, so the sender will never query their outcome.
    /// Sent from a participant to the primary, and from the primary to the other voters.
    Applied {
        /// Low watermarks. Each covers all earlier attempts of the same Coordinator.
        watermarks: Vec<TxnId>,
        /// Commits above the watermarks: the most recent ones, and any that follow a long-running
        /// transaction.
        txns: Vec<TxnId>,
        /// The participant that applied the commits.
        from: PartitionId,
    },
    /// Direct votes, exchanged between leaders: the prepares of these attempts are in the sender's
    /// log.
    Votes {
        /// The attempts that the sender votes to commit.
        txns: Vec<TxnId>,
        /// The voter that has logged the prepares.
        from: PartitionId,
    },
}

impl ToPartition {
    /// Returns the recipient and the response that any node can send on behalf of the partition
    /// `deleted`, to which this message was addressed.
    ///
    /// A partition is deleted only when it has no intent, and all participants have acknowledged
    /// its commits. If a participant still queries an attempt, that attempt cannot have committed,
    /// so the response is an abort. A repeated commit is simply acknowledged.
    ///
    /// A Coordinator's poll gets no response. Deletion does not wait for Coordinators, so the
    /// attempt may have committed.
    pub fn answer_for_deleted(&self, deleted: PartitionId) -> Option<(PartitionId, ToPartition)> {
        Some(match *self {
            ToPartition::Poll { txn, requester } => {
                (requester?, ToPartition::Polled { txn, from: deleted, status: TxnStatus::Aborted })
            }
            ToPartition::Resolve { txn, requester, .. } => {
                (requester, ToPartition::Decide(Decide::announce(txn, Decision::Abort, deleted)))
            }
            ToPartition::Decide(Decide {
                txn,
                decision: Decision::Commit,
                primary,
                deciding: false,
                ..
            }) => (
                primary,
                ToPartition::Applied { watermarks: Vec::new(), txns: vec![txn], from: deleted },
            ),
            _ => return None,
        })
    }

    /// Returns the transaction and the `TxnPart` of a lock request or a prepare.
    pub fn part(&self) -> Option<(TxnId, &TxnPart)> {
        match self {
            ToPartition::Lock(lock) | ToPartition::Extend(lock, _) => Some((lock.txn, &lock.part)),
            ToPartition::Prepare(prepare) => Some((prepare.txn, &prepare.part)),
            _ => None,
        }
    }

    /// Returns whether the state machine implements all operations in the message. Every replica
    /// must be able to apply a logged operation.
    pub fn is_known<M: StateMachine>(&self) -> bool {
        self.part().is_none_or(|(_, part)| M::knows_all(part.batch.heads()))
    }

    /// Returns whether a third node may relay this message while the direct link is down. A relayed
    /// message arrives after the link is known to be lost, and may arrive twice.
    ///
    /// Outcomes and outcome queries may be relayed if the decision is logged, because the answer is
    /// then the same at any time.
    ///
    /// A decision that exists only in a primary's memory is never relayed. Participants that lose
    /// such a primary resolve the attempt among themselves, and a late commit could contradict
    /// their abort ([`quorate_base::rules::Rule::UndecidedIsLast`]).
    pub fn may_be_relayed(
        &self,
        to: PartitionId,
        is_replicated: impl Fn(PartitionId) -> bool,
    ) -> bool {
        enabled(Rule::OutcomesAreRelayed)
            && match self {
                ToPartition::Decide(decide) => is_replicated(decide.primary),
                // These go to the primary, or to a voter, which has as many replicas as the
                // primary.
                ToPartition::Poll { .. }
                | ToPartition::Polled { .. }
                | ToPartition::Resolve { .. }
                | ToPartition::Votes { .. }
                | ToPartition::Applied { .. } => is_replicated(to),
                ToPartition::Lock(_)
                | ToPartition::Extend(..)
                | ToPartition::FollowerRead(_)
                | ToPartition::Busy { .. }
                | ToPartition::Received { .. }
                | ToPartition::Prepare(_)
                | ToPartition::Confirm { .. }
                | ToPartition::Lost { .. }
                | ToPartition::QueryStatus { .. }
                | ToPartition::Status { .. } => false,
            }
    }
}

impl ToCoordinator {
    /// Returns the attempt that the message concerns, which identifies the recipient.
    #[inline]
    pub fn txn(&self) -> TxnId {
        match self {
            ToCoordinator::Granted { txn, .. }
            | ToCoordinator::Voted { txn, .. }
            | ToCoordinator::Changed { txn }
            | ToCoordinator::Rejected { txn, .. }
            | ToCoordinator::LargeReplies { txn }
            | ToCoordinator::Expiring { txn }
            | ToCoordinator::Saturated { txn }
            | ToCoordinator::Pending { txn, .. }
            | ToCoordinator::Decided { txn, .. }
            | ToCoordinator::NotLeader { txn, .. }
            | ToCoordinator::Confirmed { txn, .. }
            | ToCoordinator::Wound { txn }
            | ToCoordinator::QueryStatus { txn, .. } => *txn,
        }
    }

    /// Returns whether a third node may relay this message. Decisions and small votes qualify: the
    /// Coordinator either still waits for them, or has abandoned the attempt and ignores them.
    pub fn may_be_relayed(&self) -> bool {
        enabled(Rule::OutcomesAreRelayed)
            && match self {
                ToCoordinator::Voted { vote, .. } => {
                    vote.as_ref().is_none_or(|replies| replies.bytes.len() <= RELAYED_BYTES_MAX)
                }
                other => matches!(other, ToCoordinator::Decided { .. }),
            }
    }
}

/// The status of a transaction, as known to one participant or Coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnStatus {
    /// The transaction committed.
    Committed,
    /// The transaction will never commit here: it aborted, or it never prepared and is rejected
    /// from now on.
    Aborted,
    /// The transaction is prepared and waits for its outcome.
    Undecided,
}

impl From<Decision> for TxnStatus {
    fn from(decision: Decision) -> TxnStatus {
        match decision {
            Decision::Commit => TxnStatus::Committed,
            Decision::Abort => TxnStatus::Aborted,
        }
    }
}

/// A request to lock the keys of a part without logging anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The transaction that requests the locks.
    pub txn: TxnId,
    /// The transaction's age, which is its priority in wound-wait.
    pub age: Age,
    /// Selects the response. [`Mode::Read`] evaluates the operations, and [`Mode::Write`] locks
    /// only to fix the transaction's timestamp.
    pub mode: Mode,
    /// The part to lock.
    pub part: TxnPart,
    /// The Coordinator's low watermark: all its transactions with smaller sequence numbers have
    /// finished.
    pub done_below: u64,
    /// The transaction's timestamp, if the keys are locked already and must be read again as of it.
    pub pinned: Option<Millis>,
    /// The [`TxnRequest::allowance`].
    pub allowance: u32,
}

/// A follower read: the leader has granted a lock, and another replica reads the keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerRead {
    /// The original lock request.
    pub lock: Lock,
    /// The log index that the replica must have applied before it reads.
    pub index: u64,
    /// Committed intents whose commit markers are not in the log yet. The replica applies them
    /// before it reads.
    pub committed: Vec<TxnId>,
    /// The leader's term. The locks are lost when this term ends.
    pub term: Term,
    /// The partition's Lamport time, which the follower reports to the Coordinator in its grant.
    pub time: u64,
    /// The timestamp at which the keys are read.
    pub timestamp: Millis,
}

/// A request to log one part of a transaction as an intent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The attempt to which the part belongs.
    pub txn: TxnId,
    /// The transaction's age, which is its priority in wound-wait.
    pub age: Age,
    /// The participant that resolves the outcome if the Coordinator fails. It commits if every
    /// voter has logged its prepare, and aborts otherwise. If there are no voters, it makes and
    /// logs the decision itself.
    pub primary: PartitionId,
    /// The incarnation of the primary's node, as known to the Coordinator. A primary without a log
    /// cannot report the outcomes of an earlier incarnation.
    pub primary_incarnation: Incarnation,
    /// All participants, including the primary. The voters come first.
    pub participants: Participants,
    /// The number of *voters*. The attempt is committed once every voter has logged its prepare. If
    /// there are no voters, the attempt commits by a decision at the primary.
    pub voters: u16,
    /// The timestamp at which the part runs, or `None` to use the timestamp of its log entry. The
    /// Coordinator sets it after a [`Lock`], and the locks must still be held. Otherwise the leader
    /// sets it when it checks watched keys.
    pub checked: Option<Millis>,
    /// Whether some participant promises that writes survive a power loss. If so, every participant
    /// with a log must sync the prepare and the outcome before they count, regardless of its own
    /// durability level.
    pub synced: bool,
    /// The term that granted the locks, if the Coordinator has computed the client's replies under
    /// them. The vote then carries no replies.
    pub term: Option<Term>,
    /// The operations to prepare.
    pub part: TxnPart,
    /// The Coordinator's low watermark: all its transactions with smaller sequence numbers have
    /// finished.
    pub done_below: u64,
    /// Whether all participants are voters and their leaders exchange [`ToPartition::Votes`]
    /// directly. Replies that depend on the keys are then sent to the Coordinator when the part is
    /// applied.
    pub is_direct: bool,
    /// Whether the Coordinator computed the writes from commands that add no data, such as an
    /// `LMOVE` between partitions. A table accepts such writes even if it is full.
    pub is_move: bool,
}

impl Prepare {
    /// Returns whether the only participant is also a voter. The transaction then commits as soon
    /// as its entry is applied.
    pub fn is_single_partition(&self) -> bool {
        self.voters == 1 && self.participants.len() == 1
    }
}

/// A transaction's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Apply the intents.
    Commit,
    /// Discard the intents.
    Abort,
}

/// An announcement of an outcome, or the Coordinator's request that the primary decide one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decide {
    /// The transaction to commit or abort.
    pub txn: TxnId,
    /// The announced outcome, or the requested one if `deciding` is set.
    pub decision: Decision,
    /// The partition to which the receiver acknowledges a commit: the primary, or a voter that is
    /// resending the commit to the primary.
    pub primary: PartitionId,
    /// Whether the receiver, which is then the primary, must make the decision and respond with
    /// [`ToCoordinator::Decided`].
    pub deciding: bool,
    /// Whether a partition has found the outcome, instead of the Coordinator. The Coordinator may
    /// then lack the receiver's replies, which must be logged with a commit.
    pub is_recovered: bool,
}

impl Decide {
    /// Returns the announcement of an outcome for which the Coordinator needs no replies.
    pub fn announce(txn: TxnId, decision: Decision, primary: PartitionId) -> Decide {
        Decide { txn, decision, primary, deciding: false, is_recovered: false }
    }
}

/// A message to a Coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToCoordinator {
    /// The response to a lock request: the locks are held, and the keys have been read under them.
    Granted {
        /// The transaction that now holds the locks.
        txn: TxnId,
        /// The partition that granted the locks.
        partition: PartitionId,
        /// The leader's term. The locks are lost when this term ends.
        term: Term,
        /// The partition's Lamport time. The Coordinator advances its own clock to it, which keeps
        /// transaction ages comparable across nodes.
        time: u64,
        /// The timestamp of the read. The snapshots omit values that had expired by then.
        timestamp: Millis,
        /// The next expiry among the locked keys as of `timestamp`, and whether any may have
        /// expired already. The Coordinator uses this to choose the transaction's timestamp.
        expiries: Expiries,
        /// The replies of the operations.
        replies: Replies,
        /// The size in bytes of the replies if they were dropped because they exceed the lock's
        /// allowance, and otherwise 0.
        dropped: u32,
        /// Snapshots of the locked keys.
        images: Vec<KeyState>,
    },
    /// A participant's vote on a [`Prepare`].
    Voted {
        /// The transaction that the vote is on.
        txn: TxnId,
        /// The voting participant.
        partition: PartitionId,
        /// The partition's Lamport time. The Coordinator advances its own clock to it, which keeps
        /// transaction ages comparable across nodes.
        time: u64,
        /// The part's replies if it is prepared, or `None` for a vote against.
        vote: Option<Replies>,
    },
    /// A watched key has changed. The transaction must not be executed.
    Changed {
        /// The transaction that watched the key.
        txn: TxnId,
    },
    /// The transaction must not be executed or retried. For example, the partition has no memory
    /// for its writes, or a long-running script holds one of its keys.
    Rejected {
        /// The rejected transaction.
        txn: TxnId,
        /// The error for the client.
        refusal: Refusal,
    },
    /// The part's replies might exceed the size limit, and a voter cannot retract its vote. Nothing
    /// was logged, and the next attempt must commit by a decision.
    LargeReplies {
        /// The attempt that must be retried.
        txn: TxnId,
    },
    /// A key of the part expires soon, so all parts must run at one timestamp. Nothing was logged,
    /// and the next attempt takes its locks before it prepares.
    Expiring {
        /// The attempt that must be retried.
        txn: TxnId,
    },
    /// The polled node cannot vote yet, because its log entry is uncommitted or it is not the
    /// leader. This response to [`ToPartition::Poll`] proves that the prepare is no longer in
    /// flight to that node.
    Pending {
        /// The transaction that the poll was about.
        txn: TxnId,
        /// The voter that cannot respond yet.
        partition: PartitionId,
    },
    /// The final outcome, which may differ from the requested one. Sent by the primary, or by a
    /// polled voter.
    Decided {
        /// The transaction whose outcome is final.
        txn: TxnId,
        /// Whether the transaction committed or aborted.
        decision: Decision,
    },
    /// The partition did not accept the request: the receiving node does not lead it, has lost
    /// contact with the Coordinator, or no longer has the transaction's locks. The Coordinator
    /// retries.
    NotLeader {
        /// The transaction that the request was for.
        txn: TxnId,
        /// The partition that the request was for.
        partition: PartitionId,
    },
    /// The response to [`ToPartition::Confirm`].
    Confirmed {
        /// The transaction that held the locks.
        txn: TxnId,
        /// The responding partition.
        partition: PartitionId,
        /// Whether the locks were held without interruption.
        held: bool,
    },
    /// An older transaction is waiting for this one. Abort and retry, unless the attempt can commit
    /// without waiting for another lock.
    Wound {
        /// The younger transaction that holds the lock.
        txn: TxnId,
    },
    /// A status query from a participant whose primary is lost, or that has held the transaction's
    /// unlogged locks for a long time. The response is [`ToPartition::Status`].
    QueryStatus {
        /// The transaction whose status is requested.
        txn: TxnId,
        /// The requesting participant.
        requester: PartitionId,
    },
    /// The leader has too much slow work to accept the prepare now. Nothing was logged. The Coordinator
    /// retries after a pause, and that wait does not count towards any timeout.
    Saturated {
        /// The attempt that must be retried.
        txn: TxnId,
    },
}

/// The id of a request that waits at a lock manager. Unique for the lifetime of a Bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A Bucket's request that the lock manager queue an operation or transaction until its contended
/// keys are free.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acquire {
    /// The id of the request.
    pub ticket: Ticket,
    /// The partition that holds the keys.
    pub partition: PartitionId,
    /// The request's age, which is its priority in wound-wait.
    pub age: Age,
    /// The transaction that will hold the locks. `None` for a single operation, which holds no lock
    /// after it has run.
    pub owner: Option<TxnId>,
    /// The locks needed, without duplicate keys.
    pub locks: Vec<LockRequest>,
    /// Current lock holders that have not been reported to the lock manager yet.
    pub holders: Vec<(LockKey, Holder)>,
}

/// A transaction that holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The transaction that holds the lock.
    pub txn: TxnId,
    /// The holder's age, which is its priority in wound-wait.
    pub age: Age,
    /// Whether the lock is held for reading or for writing.
    pub access: Access,
}

/// A message from a Bucket to its node's lock manager. Messages from one Bucket arrive in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToLocks {
    /// Queues a request until its locks can be granted.
    Acquire(Acquire),
    /// Withdraws a request. If it has just been granted, its locks are released.
    Cancel {
        /// The request to withdraw.
        ticket: Ticket,
        /// The partition in whose queues the request waits.
        partition: PartitionId,
    },
    /// A transaction has released contended locks.
    Released {
        /// The partition that holds the keys.
        partition: PartitionId,
        /// The released keys, without duplicates.
        lock_keys: Vec<LockKey>,
        /// The transaction that held the locks.
        txn: TxnId,
    },
    /// No request waits for these keys any more, so the lock manager can forget them.
    Uncontended {
        /// The partition that holds the keys.
        partition: PartitionId,
        /// The keys, without duplicates.
        lock_keys: Vec<LockKey>,
    },
}

impl ToLocks {
    /// Returns the partition that the message concerns.
    pub fn partition(&self) -> PartitionId {
        match self {
            ToLocks::Acquire(Acquire { partition, .. })
            | ToLocks::Cancel { partition, .. }
            | ToLocks::Released { partition, .. }
            | ToLocks::Uncontended { partition, .. } => *partition,
        }
    }
}
