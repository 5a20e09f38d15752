//! The Coordinator's state machine, which runs transactions across partitions without doing I/O.
//! There are three modes:
//!
//! ```text
//!  Read         Lock ─ all Granted ─▶ Confirm ─ locks still held ─▶ reply
//!  Write        Prepare ─ all Voted ─▶ reply, and announce the commit if necessary
//!  Interactive  Lock ─ all Granted ─▶ compute the writes on this node ─▶ Prepare, as Write
//! ```
//!
//! Timeouts use this node's monotonic clock. Key expiry uses the clock of each partition's leader,
//! which sends a timestamp when it grants locks. [`timestamp`] combines these timestamps into one,
//! unless the clocks differ too much. A write that involves a TTL and several partitions therefore
//! takes its locks before it prepares.
//!
//! An attempt aborts if an older transaction needs its locks (a *wound*), a participant votes
//! against it, or a lock is lost. The next attempt keeps the same age, so the transaction
//! eventually becomes the oldest and cannot be wounded.
//!
//! An attempt normally commits once its participants have logged their prepares ([`voting`]).
//! If the replies can still prevent the commit, or no participant can vote,
//! one participant, the *primary*, is asked to log a decision. After sending the last
//! prepares or that request, respectively, the Coordinator can no longer abort on its own. If it
//! cannot learn the outcome, the client receives an "outcome unknown" error.
//!
//! Small writes that arrive together can share one group commit ([`group_commit`]). Writes of whole
//! partitions take [`turns`].

mod active;
mod durability;
mod group_commit;
mod interactive;
mod liveness;
mod routes;
mod steps;
mod timestamp;
mod turns;
mod voting;
mod withdrawal;

pub use self::group_commit::ClientTxn;
pub use self::steps::{Evaluate, LockedRead, NextStep};
pub use self::timestamp::SKEW_MAX_MS;

use self::active::ActiveTxns;
pub use self::durability::{DurabilityLevel, Persistence};
use self::routes::PartitionRoutes;
use self::steps::PartitionWrites;
use crate::protocol::{
    Decide, Decision, Lock, Mode, Participants, Prepare, ReadKind, ToCoordinator, ToPartition,
    TxnPart, TxnRequest, TxnResult, TxnStatus,
};
use crate::timeout_clock::TimeoutClock;
use group_commit::GroupCommit;
use quorate_base::ids::{
    Age, CoordinatorId, Incarnation, Millis, NodeId, Now, PartitionId, Term, TxnId,
};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::{StateMachine, TxnCost};
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::WaitLimits;
use quorate_cluster::topology::Topology;
use quorate_store::key_state::KeyState;
use quorate_store::tables::Expiries;
use quorate_store::value::ValueBuf;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::marker::PhantomData;
use timestamp::{ClockOffset, LockRound};
use turns::WholeLockTurns;
use voting::{PollReason, VoteState};

/// The number of failed attempts after which a transaction is rejected. Wounds do not count.
const FAILURES_MAX: u32 = 16;

/// The delay before retrying an attempt that found a partition without a reachable, responsive
/// leader, in ms.
const PAUSE_MS: u64 = 20;

/// The interval at which a decision request is resent, in case the primary's leader changed, in ms.
const REDECIDE_AFTER_MS: u64 = 300;

/// How long the Coordinator polls for votes or a decision before it reports an unknown outcome, in
/// ms.
pub const DECIDE_MAX_MS: u64 = 6_000;

/// The time in which all non-voting participants must prepare, in ms. A slower write is retried
/// with one timestamp, because a key could expire between two of its parts.
pub const PREPARING_MAX_MS: u64 = 3_000;

/// The maximum number of keys in a command that the Coordinator evaluates. The evaluation blocks
/// a worker thread for about 100 ms at this limit.
pub const GATHERED_KEYS_MAX: usize = 32_768;

/// The maximum number of voters that exchange votes directly. The message count grows
/// quadratically.
const DIRECT_VOTERS_MAX: usize = 4;

/// The number of recent commits retained for participants whose primary died before notifying them.
const COMMITS_REMEMBERED: usize = 1 << 16;

/// An id that the caller gives to a request to the Coordinator, so that it can route the reply to
/// the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u64);

/// An action that the Coordinator's caller must perform.
#[derive(Debug, PartialEq, Eq)]
pub enum TxnEffect {
    /// Send a message to a partition.
    Partition(PartitionId, ToPartition),
    /// Return the result of a request to its client.
    Reply(ClientId, TxnResult),
    /// Send the results of an interactive transaction's latest lock round to its client, which
    /// responds with a `NextStep`.
    KeysLocked(ClientId, TxnId, Vec<LockedRead>),
}

/// The Coordinator's counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnCounts {
    /// Committed transactions, including read-only ones.
    pub commits: u64,
    /// Committed transactions that were members of a group commit.
    pub group_committed: u64,
    /// Aborted attempts.
    pub aborts: u64,
    /// Attempts aborted because of a wound.
    pub wounds: u64,
}

/// The state of the transactions that one worker thread coordinates.
#[derive(Debug)]
pub struct Transactions<M> {
    routes: PartitionRoutes,
    incarnation: Incarnation,
    evaluator: Box<dyn Evaluate>,
    /// The Lamport clock, which gives each new transaction its age for wound-wait.
    clock: u64,
    next: u64,
    active: ActiveTxns,
    /// The most recent commits by a decision, oldest first. Used to answer
    /// [`ToCoordinator::QueryStatus`].
    committed: VecDeque<TxnId>,
    direct_voters_max: usize,
    group_commit: GroupCommit,
    turns: WholeLockTurns,
    wait_ms: u64,
    timeout_clock: TimeoutClock,
    /// The clock of waits for a leader. Unlike `timeout_clock`, it keeps running while a node is
    /// busy.
    failover_clock: TimeoutClock,
    counts: TxnCounts,
    machine: PhantomData<M>,
}

#[derive(Debug)]
struct Txn {
    id: TxnId,
    age: Age,
    client: ClientId,
    request: TxnRequest,
    /// The member transactions if this is a group commit, otherwise empty.
    members: Vec<ClientTxn>,
    primary: PartitionId,
    /// Whether the replies can still prevent the commit. If so, there are no voters and the
    /// transaction commits by a decision.
    may_abort: bool,
    /// Whether the result depends on the timestamp even if no key expires between the grants, as
    /// when a TTL is set or read. Such a write takes its locks before it prepares, to fix one
    /// timestamp.
    uses_clock: bool,
    round: LockRound,
    /// The limit of each wait for locks or a leader, in ms.
    wait_ms: u64,
    /// The limit of each wait for a leader, in ms. It is at most `wait_ms`.
    leader_wait_ms: u64,
    /// The time on the failover clock at which the current wait first lacked a leader.
    leaderless_since: Option<u64>,
    failures: u32,
    /// Whether the client has left during an attempt that could no longer be aborted. No further attempt may
    /// follow, because it could pop an element that nobody receives.
    is_cancelled: bool,
    /// Whether the transaction has requested a [turn](turns).
    has_requested_turn: bool,
    /// The size of the replies and values that this attempt has received.
    received: TxnCost,
    /// The start time, on the monotonic clock.
    begun: u64,
    /// The time on the timeout clock at which the transaction is rejected or, if it is voting, its
    /// voters are polled.
    deadline: u64,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// Waiting between two attempts, for a partition to get a leader or to finish slow work.
    Pausing {
        until: u64,
        leaderless: PartitionId,
    },
    /// Waiting for a [turn](turns), without locks.
    Queued,
    Locking {
        waiting: Awaiting,
        grants: Grants,
    },
    Confirming {
        waiting: Awaiting,
        held: bool,
        replies: Vec<Replies>,
    },
    /// The non-voting participants are preparing. The attempt can still be aborted.
    Preparing {
        waiting: Awaiting,
        replies: PartReplies,
        /// The prepares to send to the voters afterwards.
        later: VoterPrepares,
    },
    /// The voters are preparing.
    Voting(VoteState),
    /// Waiting for the primary's decision. `since` is the time of the first request, and `sent_ms`
    /// of the latest.
    Deciding {
        replies: Vec<Replies>,
        since: u64,
        sent_ms: u64,
    },
}

impl Phase {
    /// Returns the missing and the received grants of an attempt that must be taking its locks.
    #[track_caller]
    fn lock_round(&mut self) -> (&mut Awaiting, &mut Grants) {
        let Phase::Locking { waiting, grants } = self else {
            unreachable!("an attempt uses its grants only until it prepares or confirms")
        };
        (waiting, grants)
    }
}

/// The partitions that have not responded yet.
type Awaiting = Participants;

/// The replies of each participant, in order of arrival.
type PartReplies = SmallVec<(PartitionId, Replies), 3>;

type VoterPrepares = SmallVec<(PartitionId, Box<Prepare>), 3>;

fn in_order(replies: &mut PartReplies) -> Vec<Replies> {
    replies.sort_unstable_by_key(|(partition, _)| *partition);
    replies.drain(..).map(|(_, replies)| replies).collect()
}

/// Removes a partition that has responded from `waiting`. Returns false if it was not in the list.
fn received(waiting: &mut Awaiting, partition: PartitionId) -> bool {
    let place = waiting.iter().position(|id| *id == partition);
    place.map(|place| waiting.swap_remove(place)).is_some()
}

#[derive(Debug)]
struct Grant {
    term: Term,
    /// The timestamp of the key snapshots, on the leader's clock.
    timestamp: Millis,
    /// The time at which the grant arrived, on the monotonic clock.
    received: u64,
    offset: ClockOffset,
    expiries: Expiries,
    replies: Replies,
    snapshots: Vec<KeyState>,
}

/// The latest grant of each participant.
type Grants = BTreeMap<PartitionId, Grant>;

impl<M: StateMachine> Transactions<M> {
    /// Creates a Coordinator without transactions. Initially only this node is reachable.
    pub fn new(
        node: NodeId,
        incarnation: Incarnation,
        topology: Topology,
        evaluator: Box<dyn Evaluate>,
        wait_ms: u64,
    ) -> Transactions<M> {
        let durability_levels =
            topology.placement().partitions().map(|id| (id, DurabilityLevel::WEAKEST)).collect();
        let group_commit = GroupCommit::new(&topology.placement());
        Transactions {
            incarnation,
            group_commit,
            turns: WholeLockTurns::default(),
            evaluator,
            clock: 0,
            next: 1,
            active: ActiveTxns::default(),
            committed: VecDeque::new(),
            direct_voters_max: DIRECT_VOTERS_MAX,
            wait_ms,
            timeout_clock: TimeoutClock::default(),
            failover_clock: TimeoutClock::default(),
            counts: TxnCounts::default(),
            routes: PartitionRoutes {
                node,
                durability_levels,
                sealed: BTreeSet::new(),
                reachable: BTreeMap::from([(node, incarnation)]),
                suspected: BTreeSet::new(),
                topology,
            },
            machine: PhantomData,
        }
    }

    /// Makes this the Coordinator of the given worker thread instead of the first. Must be called
    /// before any transaction begins.
    #[must_use]
    pub fn on_worker(self, worker: u8) -> Transactions<M> {
        let next = CoordinatorId { node: self.routes.node, worker }.sequence_base() + 1;
        Transactions { next, ..self }
    }

    /// Returns whether no transaction is in progress, so that [`Transactions::tick`] has no work.
    pub fn is_idle(&self) -> bool {
        self.active.is_empty()
    }

    /// Sets a newer incarnation for this node. Must be called before any transaction begins.
    pub fn bump_incarnation(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.routes.reachable.insert(self.routes.node, incarnation);
    }

    /// Returns the counters.
    pub fn counts(&self) -> TxnCounts {
        self.counts
    }

    /// Returns the number of unfinished transactions, counting each member of a group commit.
    pub fn active(&self) -> usize {
        self.active.iter().map(|txn| txn.members.len().max(1)).sum()
    }

    /// Sets the maximum number of voters that exchange votes directly. The simulator has few
    /// partitions, and lowers the limit to exercise the path of large transactions.
    pub fn limit_direct_voters(&mut self, max: usize) {
        self.direct_voters_max = max;
    }

    /// Sets a partition's durability level. The default is [`DurabilityLevel::WEAKEST`].
    pub fn set_durability_level(&mut self, id: PartitionId, durability: DurabilityLevel) {
        if let Some(stored) = self.routes.durability_levels.get_mut(id) {
            *stored = durability;
        }
    }

    /// Begins a transaction. The result is emitted as a [`TxnEffect::Reply`] to `client`.
    pub fn begin(
        &mut self,
        client: ClientId,
        work: TxnRequest,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.admit(client, work, now, effects) else { return };
        let sequence = txn.id.sequence;
        self.attempt(sequence, now, effects);
    }

    /// Begins a transaction whose waits are at most as long as `limits`.
    pub fn begin_within(
        &mut self,
        client: ClientId,
        work: TxnRequest,
        limits: WaitLimits,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let waited = self.timeout_clock.advance(now.mono);
        let Some(txn) = self.admit(client, work, now, effects) else { return };
        txn.wait_ms = limits.locks.as_millis().min(txn.wait_ms.into()) as u64;
        txn.leader_wait_ms = limits.leader.as_millis().min(txn.wait_ms.into()) as u64;
        txn.deadline = waited.saturating_add(txn.wait_ms);
        let sequence = txn.id.sequence;
        self.attempt(sequence, now, effects);
    }

    /// Aborts a client's transaction, unless its commit has begun. The client gets a reply either
    /// way.
    pub fn cancel(&mut self, client: ClientId, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.active.iter().find(|txn| txn.client == client) else { return };
        let sequence = txn.id.sequence;
        match txn.phase {
            Phase::Voting(_) | Phase::Deciding { .. } => {
                self.active.txn_mut(sequence).is_cancelled = true
            }
            _ => self.refuse(sequence, Refusal::Locked, effects),
        }
    }

    /// Registers a new transaction. If the request is empty or cannot succeed, replies at once and
    /// returns `None`.
    fn admit(
        &mut self,
        client: ClientId,
        request: TxnRequest,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) -> Option<&mut Txn> {
        if let Some(refusal) = self.routes.fail_fast_reason(&request) {
            effects.push(TxnEffect::Reply(client, TxnResult::Refused(refusal)));
            return None;
        }
        let Some(primary) = self.routes.primary(&request) else {
            effects.push(TxnEffect::Reply(client, TxnResult::Done(Vec::new())));
            return None;
        };
        self.group_commit.note_begun(&request);
        self.clock += 1;
        let sequence = self.next;
        self.next += 1;
        let id =
            TxnId { node: self.routes.node, incarnation: self.incarnation, sequence, attempt: 0 };
        let age = Age { time: self.clock, node: self.routes.node, tie: sequence };
        let waited = self.timeout_clock.advance(now.mono);
        let deadline = waited.saturating_add(self.wait_ms);
        let phase = Phase::Pausing { until: 0, leaderless: primary };

        let txn = Txn {
            id,
            age,
            client,
            may_abort: request.is_all_or_nothing,
            uses_clock: timestamp::uses_clock::<M>(&request),
            round: LockRound::default(),
            request,
            members: Vec::new(),
            primary,
            wait_ms: self.wait_ms,
            leader_wait_ms: self.wait_ms,
            leaderless_since: None,
            failures: 0,
            is_cancelled: false,
            has_requested_turn: false,
            received: TxnCost::default(),
            begun: now.mono,
            deadline,
            phase,
        };
        Some(self.active.insert(Box::new(txn)))
    }

    fn pause(&mut self, sequence: u64, leaderless: PartitionId, now: Now) {
        let since = self.failover_clock.advance(now.mono);
        let txn = self.active.txn_mut(sequence);
        txn.leaderless_since.get_or_insert(since);
        txn.phase = Phase::Pausing { until: now.mono + PAUSE_MS, leaderless };
    }

    /// Handles one message from a partition or a lock manager, and appends the resulting actions to
    /// `effects`.
    pub fn handle(&mut self, message: ToCoordinator, now: Now, effects: &mut Vec<TxnEffect>) {
        match message {
            ToCoordinator::Granted {
                txn,
                partition,
                term,
                time,
                timestamp,
                expiries,
                mut replies,
                dropped,
                images: snapshots,
            } => {
                replies.needed = dropped;
                self.clock = self.clock.max(time);
                let (received, offset) = (now.mono, ClockOffset::default());
                let grant =
                    Grant { term, timestamp, received, offset, expiries, replies, snapshots };
                self.on_granted(txn, partition, grant, now, effects);
            }
            ToCoordinator::Voted { txn, partition, time, vote } => {
                self.clock = self.clock.max(time);
                self.on_voted(txn, partition, vote, now, effects);
            }
            ToCoordinator::Changed { txn } => self.on_rejected(txn, TxnResult::Changed, effects),
            ToCoordinator::Rejected { txn, refusal } => {
                self.on_rejected(txn, TxnResult::Refused(refusal), effects);
            }
            ToCoordinator::Decided { txn, decision } => {
                self.on_decided(txn, decision, now, effects)
            }
            ToCoordinator::LargeReplies { txn } => {
                self.retry_with(txn, |txn| txn.may_abort = true, now, effects)
            }
            ToCoordinator::Expiring { txn } => {
                self.retry_with(txn, |txn| txn.uses_clock = true, now, effects)
            }
            ToCoordinator::Saturated { txn } => self.on_saturated(txn, now, effects),
            ToCoordinator::Pending { txn, partition } => self.on_pending(txn, partition),
            ToCoordinator::NotLeader { txn, partition } => match self.active.current(txn) {
                // This is the response to the prepare itself, so it counts as a vote against.
                Some(Txn { phase: Phase::Voting(_), .. }) => {
                    self.on_refused(txn, Some(PollReason::Lost(partition)), now, effects);
                }
                Some(_) => self.on_leader_lost(txn.sequence, partition, now, effects),
                None => {}
            },
            ToCoordinator::Confirmed { txn, partition, held } => {
                self.on_confirmed(txn, partition, held, now, effects);
            }
            ToCoordinator::Wound { txn } => self.on_wound(txn, now, effects),
            ToCoordinator::QueryStatus { txn, requester } => {
                let status = self.status(txn);
                let answer = ToPartition::Status { txn, from: None, status };
                effects.push(TxnEffect::Partition(requester, answer));
            }
        }
        self.pass_turns(now, effects);
    }

    /// Resumes paused transactions, resends polls and decision requests, and enforces timeouts.
    /// Must be called periodically.
    pub fn tick(&mut self, now: Now, effects: &mut Vec<TxnEffect>) {
        let waited = self.timeout_clock.advance(now.mono);
        let failover_ms = self.failover_clock.advance(now.mono);
        self.group_commit.tick();
        let sequences: Vec<u64> = self.active.iter().map(|txn| txn.id.sequence).collect();
        for sequence in sequences {
            let txn = self.active.txn_mut(sequence);
            if txn.is_waiting_for_client() {
                // The transaction waits only for its client, which has its own time limit.
                txn.deadline = waited.saturating_add(txn.wait_ms);
            }
            let (id, primary, is_group) = (txn.id, txn.primary, txn.is_group_commit());
            let is_failover_late =
                txn.leaderless_since.is_some_and(|since| failover_ms - since >= txn.leader_wait_ms);
            match &mut txn.phase {
                Phase::Pausing { .. } if is_group => self.split_group(sequence, now, effects),
                Phase::Deciding { since, .. } if *since + DECIDE_MAX_MS <= waited => {
                    let unknown = TxnResult::Unknown(Refusal::Unknown(primary));
                    self.finish(sequence, unknown, effects);
                }
                Phase::Deciding { sent_ms, .. } if *sent_ms + REDECIDE_AFTER_MS <= waited => {
                    *sent_ms = waited;
                    self.request_decision(id, primary, effects);
                }
                Phase::Deciding { .. } => {}
                Phase::Voting(_) => {
                    if is_group && txn.begun + group_commit::SLOW_MS <= now.mono {
                        self.group_commit.is_stalled = true;
                        self.poll_voters(id, PollReason::Late, now, effects);
                    }
                    self.tick_voting(id, waited, effects);
                }
                Phase::Pausing { leaderless, .. } if is_failover_late || txn.deadline <= waited => {
                    let refusal = Refusal::NoLeader(*leaderless);
                    self.refuse(sequence, refusal, effects);
                }
                Phase::Pausing { until, .. } if *until <= now.mono => {
                    self.attempt(sequence, now, effects);
                }
                Phase::Pausing { .. } => {}
                Phase::Locking { .. }
                    if is_group && txn.begun + group_commit::SLOW_MS <= now.mono =>
                {
                    self.group_commit.is_stalled = true;
                    self.fail(id, now, effects);
                }
                Phase::Locking { .. } if txn.round.is_due(now) => {
                    self.repeat_round(id, None, now, effects);
                }
                _ if txn.deadline <= waited => self.refuse(sequence, Refusal::Locked, effects),
                _ => {}
            }
        }
        self.pass_turns(now, effects);
    }

    /// Pauses the timeout clock briefly, because a node has reported that it is busy with a long
    /// command. The failover clock keeps running.
    pub fn node_busy(&mut self, now: Now) {
        self.timeout_clock.on_busy(now.mono);
    }

    fn request_decision(&self, txn: TxnId, primary: PartitionId, effects: &mut Vec<TxnEffect>) {
        let decide = Decide { deciding: true, ..Decide::announce(txn, Decision::Commit, primary) };
        effects.push(TxnEffect::Partition(primary, ToPartition::Decide(decide)));
    }

    /// Returns the low watermark: all transactions with smaller sequence numbers have finished.
    fn done_below(&self) -> u64 {
        self.active.iter().next().map_or(self.next, |txn| txn.id.sequence)
    }

    fn attempt(&mut self, sequence: u64, now: Now, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn(sequence);
        if txn.is_cancelled {
            return self.refuse(sequence, Refusal::Locked, effects);
        }
        let leaderless = self.routes.first_leaderless(&txn.request);
        if txn.is_group_commit() && (txn.id.attempt > 0 || leaderless.is_some()) {
            return self.split_group(sequence, now, effects);
        }
        let has_waited = txn.leaderless_since.is_some() || matches!(txn.phase, Phase::Queued);
        if (txn.id.attempt > 0 || has_waited) && self.routes.is_outdated(&txn.request) {
            return self.refuse(sequence, Refusal::Replaced, effects);
        }
        if let Some(leaderless) = leaderless {
            self.pause(sequence, leaderless, now);
            return;
        }
        if !self.take_turn(sequence, now) {
            return;
        }
        let txn = self.active.txn_mut(sequence);
        txn.id.attempt += 1;
        if txn.request.mode == Mode::Write && !txn.uses_clock {
            (txn.received, txn.round) = (TxnCost::default(), LockRound::new(now));
            return self.prepare(sequence, &Grants::new(), None, effects);
        }
        txn.phase = Phase::Locking { waiting: Awaiting::new(), grants: Grants::new() };
        self.request_locks(sequence, LockRound::new(now), None, effects);
    }

    /// Starts a round of lock requests for `more` keys, or else for all keys of the transaction. A
    /// partition reads the keys again if they are locked already.
    fn request_locks(
        &mut self,
        sequence: u64,
        round: LockRound,
        more: Option<&[(PartitionId, TxnPart)]>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let done_below = self.done_below();
        let txn = self.active.txn_mut(sequence);
        let (waiting, grants) = txn.phase.lock_round();
        txn.round = round;
        txn.round.is_extension = more.is_some();
        if more.is_none() {
            txn.received = TxnCost::default();
        }
        for (partition, part) in more.unwrap_or(&txn.request.parts) {
            let held_in = grants.get(partition).map(|grant| grant.term);
            let lock = Box::new(Lock {
                txn: txn.id,
                age: txn.age,
                mode: txn.request.mode,
                part: part.clone(),
                done_below,
                pinned: round.pinned,
                allowance: if held_in.is_none() { txn.request.allowance } else { 0 },
            });
            let message = match held_in {
                Some(term) => ToPartition::Extend(lock, term),
                None => ToPartition::Lock(lock),
            };
            waiting.push(*partition);
            effects.push(TxnEffect::Partition(*partition, message));
        }
    }

    /// Starts preparing all parts. `grants` is empty unless the attempt took its locks beforehand.
    /// For an interactive transaction, `computed` holds the writes and the client's replies.
    ///
    /// The primary is chosen again, because an interactive transaction may have locked keys in
    /// further partitions since it began.
    fn prepare(
        &mut self,
        sequence: u64,
        grants: &Grants,
        computed: Option<(PartitionWrites, Replies)>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let (mut writes, replies) = computed.unzip();
        let txn = self.active.txn(sequence);
        let primary = self.routes.primary(&txn.request).unwrap_or(txn.primary);
        let primary_incarnation = match self.routes.has_log(primary) {
            true => Incarnation::REPLICATED,
            false => {
                let home = self.routes.leader(primary);
                home.and_then(|home| self.routes.reachable.get(&home)).copied().unwrap_or_default()
            }
        };
        let votes = |id: &PartitionId| self.routes.is_voter(txn, primary, *id);
        let (mut participants, waiting): (Participants, Awaiting) =
            txn.request.parts.iter().map(|(id, _)| *id).partition(votes);
        let voters = participants.len() as u16;
        // With direct votes, a failing leader can lose the replies. In a group commit, that would
        // affect every member.
        let is_direct = !txn.is_group_commit()
            && waiting.is_empty()
            && (2..=self.direct_voters_max).contains(&participants.len());
        participants.extend(&waiting);
        let (synced, done_below) = (self.routes.is_synced::<M>(&txn.request), self.done_below());
        let commands = &txn.request.coordinator_ops;
        let is_move = !commands.is_empty() && !commands.heads().any(|head| M::grows(head.code));
        let mut later = VoterPrepares::new();
        for (id, part) in &txn.request.parts {
            let part = match &mut writes {
                Some(writes) => writes.remove(id).unwrap_or_default().into(),
                None => part.clone(),
            };
            let (id, grant) = (*id, grants.get(id));
            let prepare = Box::new(Prepare {
                txn: txn.id,
                age: txn.age,
                primary,
                primary_incarnation,
                participants: participants.clone(),
                voters,
                checked: grant.map(|grant| grant.timestamp),
                synced,
                term: grant.filter(|_| replies.is_some()).map(|grant| grant.term),
                part,
                done_below,
                is_direct,
                is_move,
            });
            match votes(&id) || voters > 0 && !enabled(Rule::VotersPrepareLast) {
                true => later.push((id, prepare)),
                false => effects.push(TxnEffect::Partition(id, ToPartition::Prepare(prepare))),
            }
        }
        let txn = self.active.txn_mut(sequence);
        let replies = replies.map(|replies| (primary, replies)).into_iter().collect();
        txn.primary = primary;
        txn.phase = match later.len() == participants.len() {
            true => Phase::Voting(VoteState::open(later, replies, effects)),
            false => Phase::Preparing { waiting, replies, later },
        };
    }

    fn on_granted(
        &mut self,
        id: TxnId,
        partition: PartitionId,
        grant: Grant,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.active.current(id) else { return };
        let Phase::Locking { waiting, grants } = &mut txn.phase else { return };
        if !received(waiting, partition) {
            return;
        }
        // A Lua script shares the blocks of local collections instead of copying them, so they do
        // not count.
        let shares_blocks = txn.request.mode == Mode::Interactive(ReadKind::Shared);
        let values = grant.snapshots.iter().filter_map(|image| Some(&image.held.as_ref()?.value));
        let copied =
            values.filter(|value| !shares_blocks || matches!(value, ValueBuf::Encoded(..)));
        if let Err(refusal) =
            txn.received.keep(&grant.replies, copied.map(ValueBuf::bytes), txn.request.allowance)
        {
            return self.on_rejected(id, TxnResult::Refused(refusal), effects);
        }
        txn.round.record(grants, partition, grant);
        if !waiting.is_empty() {
            return;
        }
        let parts = || grants.values().map(|grant| &grant.replies);
        if parts().any(|part| part.needed > 0) {
            let sizes = parts().map(|part| part.needed.max(part.bytes.len() as u32));
            let needed = sizes.fold(0, u32::saturating_add);
            let deferred = TxnResult::Deferred(Box::new(txn.request.clone()), needed);
            // This releases the locks like an abort, but is no sign of contention or failure.
            txn.broadcast_decision(Decision::Abort, effects);
            self.finish(id.sequence, deferred, effects);
        } else if !self.needs_round(id, now, effects) {
            self.on_all_granted(id, now, effects);
        }
    }

    fn on_all_granted(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn_mut(id.sequence);
        let (_, grants) = txn.phase.lock_round();
        let is_consistent = txn.round.unify(grants, now);
        match txn.request.mode {
            Mode::Read => self.confirm(id, None, effects),
            Mode::Write => {
                let grants = std::mem::take(grants);
                self.prepare(id.sequence, &grants, None, effects);
            }
            Mode::Interactive(fetch) => self.on_read(id, fetch, is_consistent, now, effects),
        }
    }

    /// Starts confirming that every partition held its locks until the last grant. If `result` is
    /// given, it replaces the partitions' replies.
    fn confirm(&mut self, id: TxnId, result: Option<Replies>, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn_mut(id.sequence);
        let (_, grants) = txn.phase.lock_round();
        let waiting: Awaiting = grants.keys().copied().collect();
        for (partition, grant) in &*grants {
            let confirm = ToPartition::Confirm { txn: id, term: grant.term };
            effects.push(TxnEffect::Partition(*partition, confirm));
        }
        let replies = match result {
            Some(result) => vec![result],
            None => std::mem::take(grants).into_values().map(|grant| grant.replies).collect(),
        };
        if enabled(Rule::ReadsAreConfirmed) {
            txn.phase = Phase::Confirming { waiting, held: true, replies };
        } else {
            self.done(id, replies, effects);
        }
    }

    fn on_voted(
        &mut self,
        id: TxnId,
        partition: PartitionId,
        vote: Option<Replies>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let waited = self.timeout_clock.advance(now.mono);
        let Some(txn) = self.active.current(id) else { return };
        let Phase::Preparing { waiting, replies, later } = &mut txn.phase else {
            return match vote {
                Some(replies) => self.count_vote(id, partition, replies, effects),
                None => self.on_refused(id, None, now, effects),
            };
        };
        let Some(vote) = vote else {
            self.fail(id, now, effects);
            return;
        };
        if !received(waiting, partition) {
            return;
        }
        if txn.request.mode == Mode::Write {
            if let Err(refusal) = txn.received.keep(&vote, [], txn.request.allowance) {
                return self.on_rejected(id, TxnResult::Refused(refusal), effects);
            }
            replies.push((partition, vote));
        }
        if !waiting.is_empty() {
            return;
        }
        let is_one_round = txn.request.mode == Mode::Write && !txn.uses_clock;
        let is_late = now.mono > txn.round.sent.saturating_add(PREPARING_MAX_MS);
        if is_one_round && is_late && txn.request.parts.len() > 1 {
            return self.retry_with(id, |txn| txn.uses_clock = true, now, effects);
        }
        if !later.is_empty() {
            let votes = VoteState::open(std::mem::take(later), std::mem::take(replies), effects);
            txn.phase = Phase::Voting(votes);
            return;
        }
        let replies = in_order(replies);
        let has_failed =
            |replies: &Replies| (0..replies.len()).any(|index| M::has_failed(replies.get(index)));
        if txn.request.is_all_or_nothing && replies.iter().any(has_failed) {
            return self.on_rejected(id, TxnResult::Done(replies), effects);
        }
        txn.phase = Phase::Deciding { replies, since: waited, sent_ms: waited };
        let primary = txn.primary;
        self.request_decision(id, primary, effects);
    }

    fn on_decided(
        &mut self,
        id: TxnId,
        decision: Decision,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.active.current(id) else { return };
        let Phase::Deciding { replies, .. } = &mut txn.phase else {
            return match decision {
                Decision::Commit => self.on_committed(id, now, effects),
                Decision::Abort => self.on_refused(id, None, now, effects),
            };
        };
        if decision == Decision::Abort {
            // A participant queried the outcome first, so the primary logged an abort.
            self.fail(id, now, effects);
            return;
        }
        let replies = std::mem::take(replies);
        let primary = txn.primary;
        let others = txn.request.parts.iter().map(|(id, _)| *id).filter(|id| *id != primary);
        for partition in others {
            let decide = Decide::announce(id, decision, primary);
            effects.push(TxnEffect::Partition(partition, ToPartition::Decide(decide)));
        }
        if self.committed.len() >= COMMITS_REMEMBERED {
            self.committed.pop_front();
        }
        self.committed.push_back(id);
        self.done(id, replies, effects);
    }

    fn on_confirmed(
        &mut self,
        id: TxnId,
        partition: PartitionId,
        held_there: bool,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.active.current(id) else { return };
        let Phase::Confirming { waiting, held, replies } = &mut txn.phase else { return };
        if !received(waiting, partition) {
            return;
        }
        *held &= held_there;
        if !waiting.is_empty() {
            return;
        }
        if *held {
            let replies = std::mem::take(replies);
            self.done(id, replies, effects);
        } else {
            self.fail(id, now, effects);
        }
    }

    /// Aborts a transaction that must not be executed, and returns `ended` to its client. This is
    /// safe during voting, because a voter reports such a rejection instead of logging its prepare.
    fn on_rejected(&mut self, id: TxnId, ended: TxnResult, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.active.current(id) else { return };
        if matches!(txn.phase, Phase::Locking { .. } | Phase::Preparing { .. } | Phase::Voting(_)) {
            self.end(id.sequence, ended, effects);
        }
    }

    /// Retries a write on a slower path, which `select` chooses. This is safe during voting,
    /// because the participant that requested the retry has not logged its prepare.
    fn retry_with(
        &mut self,
        id: TxnId,
        select: fn(&mut Txn),
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.active.current(id) else { return };
        if matches!(txn.phase, Phase::Preparing { .. } | Phase::Voting(_)) {
            select(txn);
            self.fail(id, now, effects);
        }
    }

    /// Aborts an attempt whose prepare a saturated leader has returned, and pauses before the next one.
    ///
    /// The timeouts start again, because the client waits behind slow commands, as it would in Redis. That wait
    /// ends, because a leader accepts the prepare of this Coordinator's oldest transaction.
    ///
    /// The seal of a split or merge fails instead, because each of its attempts blocks whole partitions.
    fn on_saturated(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        let phase = self.active.current(id).map(|txn| &txn.phase);
        if !matches!(phase, Some(Phase::Preparing { .. } | Phase::Voting(_))) {
            return;
        }
        let mut parts = self.active.txn(id.sequence).request.parts.iter();
        if parts.any(|(_, part)| part.batch.heads().any(|head| M::seals(head.code))) {
            return self.refuse(id.sequence, Refusal::Locked, effects);
        }
        self.abort(id.sequence, effects);
        let resumed = self.timeout_clock.advance(now.mono) + PAUSE_MS;
        let txn = self.active.txn_mut(id.sequence);
        (txn.deadline, txn.leaderless_since) = (resumed.saturating_add(txn.wait_ms), None);
        txn.phase = Phase::Pausing { until: now.mono + PAUSE_MS, leaderless: txn.primary };
    }

    fn on_wound(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        self.group_commit.note_wound();
        let Some(txn) = self.active.current(id) else { return };
        let wounded = match txn.phase {
            Phase::Voting(_) if enabled(Rule::AllPreparedIsCommitted) => {
                return self.poll_voters(id, PollReason::Wound, now, effects);
            }
            Phase::Locking { .. } | Phase::Preparing { .. } | Phase::Voting(_) => true,
            // The locks are already being released.
            Phase::Confirming { .. } | Phase::Pausing { .. } | Phase::Queued => false,
            Phase::Deciding { .. } => !enabled(Rule::DecisionIgnoresWounds),
        };
        if wounded {
            self.counts.wounds += 1;
            self.abort(id.sequence, effects);
            self.attempt(id.sequence, now, effects);
        }
    }

    fn status(&self, id: TxnId) -> TxnStatus {
        if self.committed.contains(&id) {
            return TxnStatus::Committed;
        }
        match self.active.get(id.sequence) {
            Some(txn) if txn.id == id => TxnStatus::Undecided,
            // This Coordinator will never send a commit for the attempt.
            _ => TxnStatus::Aborted,
        }
    }

    /// Aborts an attempt that failed for a reason other than a wound, and retries up to
    /// [`FAILURES_MAX`] times.
    fn fail(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn_mut(id.sequence);
        txn.failures += 1;
        if txn.failures > FAILURES_MAX {
            self.refuse(id.sequence, Refusal::Contention, effects);
            return;
        }
        self.abort(id.sequence, effects);
        if let Some(refusal) = self.routes.fail_fast_reason(&self.active.txn(id.sequence).request) {
            self.refuse(id.sequence, refusal, effects);
            return;
        }
        self.attempt(id.sequence, now, effects);
    }

    fn refuse(&mut self, sequence: u64, refusal: Refusal, effects: &mut Vec<TxnEffect>) {
        self.end(sequence, TxnResult::Refused(refusal), effects);
    }

    /// Aborts a transaction without retrying. A group commit is instead split up by the next tick,
    /// because only one member may be at fault.
    fn end(&mut self, sequence: u64, ended: TxnResult, effects: &mut Vec<TxnEffect>) {
        self.abort(sequence, effects);
        let txn = self.active.txn_mut(sequence);
        match txn.is_group_commit() {
            true => txn.phase = Phase::Pausing { until: 0, leaderless: txn.primary },
            false => self.finish(sequence, ended, effects),
        }
    }

    fn abort(&mut self, sequence: u64, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn(sequence);
        self.counts.aborts += 1;
        txn.broadcast_decision(Decision::Abort, effects);
    }

    fn done(&mut self, id: TxnId, replies: Vec<Replies>, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn(id.sequence);
        self.counts.commits += txn.members.len().max(1) as u64;
        self.finish(id.sequence, TxnResult::Done(replies), effects);
    }
}

impl Txn {
    fn is_group_commit(&self) -> bool {
        !self.members.is_empty()
    }

    /// Sends the attempt's outcome to all participants.
    fn broadcast_decision(&self, decision: Decision, effects: &mut Vec<TxnEffect>) {
        for (partition, _) in &self.request.parts {
            let decide = Decide::announce(self.id, decision, self.primary);
            effects.push(TxnEffect::Partition(*partition, ToPartition::Decide(decide)));
        }
    }
}

/// Creates a part that consists only of operations.
impl From<quorate_batch::Batch> for TxnPart {
    fn from(batch: quorate_batch::Batch) -> TxnPart {
        TxnPart { batch, ..TxnPart::default() }
    }
}

#[cfg(test)]
mod tests;
