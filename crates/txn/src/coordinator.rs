//! The Coordinator's side of transactions over several partitions: two-phase locking and a
//! commit in one round, as messages in and effects out.
//!
//! ```text
//!  Read    Lock everywhere ─ all Granted ─▶ Confirm everywhere ─ all held ─▶ reply
//!  Write   Prepare everywhere ─ all Voted ─▶ reply; tell the outcome unless votes are direct ([`voting`])
//!  Gather  Lock everywhere ─ all Granted ─▶ evaluate the script here ─▶ Prepare with the outcome, as Write
//!  Ask     Lock everywhere ─ all Granted ─▶ conclude from the answers ─▶ Prepare what follows, as Write
//! ```
//!
//! How long something has waited is counted by this node's monotonic clock. The leader of its
//! partition says what time it is for a key, and so whether it has expired: its stamp comes with
//! the grant. [`timestamp`] combines the stamps into one. A write that involves a TTL therefore
//! takes its locks before it prepares.
//!
//! A wound, a refused vote or a lost lock aborts the attempt and begins another with the same age:
//! a transaction only grows older against its rivals, so it gets through. Once the voters were
//! asked to prepare, or the primary to decide, the Coordinator can no longer take the attempt back.
//! If it cannot learn what became of it, the client is told that the outcome is unknown.
//!
//! Small writes that arrive together are one transaction ([`bundles`]).

mod bundles;
mod gather;
mod interactive;
mod reach;
mod timestamp;
mod voting;

pub use self::bundles::Arrival;
pub use self::interactive::{NextStep, Showing};
pub use self::timestamp::SKEW_MAX_MS;

use crate::patience::Patience;
use crate::protocol::{
    Decide, Ended, Knowledge, Lock, Mode, Participants, Prepare, Prepared, Share, ToCoordinator,
    ToPartition, Verdict, Work,
};
use bundles::Bundling;
use quorate_base::ids::Term;
use quorate_base::ids::{Age, Incarnation, Millis, NodeId, Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, kept};
use quorate_batch::Replies;
use quorate_batch::machine::{AnswerBytes, Effort, Machine};
use quorate_batch::refusal::Refusal;
use quorate_cluster::slots::Atlas;
use quorate_cluster::topology::Topology;
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Expiries, KeyHasher};
use quorate_store::value::ValueBuf;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::marker::PhantomData;
use timestamp::{ClockOffset, Round};
use voting::{Ballot, Urge};

/// Attempts that may fail for other reasons than a wound before the client is refused.
const FAILURES_MAX: u32 = 16;

/// How soon an attempt is repeated that found a partition without its leader.
const PAUSE_MS: u64 = 20;

/// How long a transaction of [`Transactions::begin_fail_fast`] waits for locks or a leader.
const FAIL_FAST_MS: u64 = 250;

/// How often a decision is asked for again while its primary's leader changes.
const REDECIDE_AFTER_MS: u64 = 300;

/// For how long votes or a decision are asked for before the outcome is called unknown.
pub const DECIDE_MAX_MS: u64 = 6_000;

/// Participants that are not voters must all prepare within this time, or the write is retried with one
/// timestamp. Otherwise a key could expire between two of its shares.
pub const PREPARING_MAX_MS: u64 = 3_000;

/// Keys that a Coordinator evaluates a command on at most: it does so in one turn of the thread that
/// carries the node's links, about a tenth of a second for so many.
pub const GATHERED_KEYS_MAX: usize = 32_768;

/// Up to so many voters tell each other their votes. The messages grow with the square of their number.
const DIRECT_VOTERS_MAX: usize = 4;

/// Commits remembered for participants whose primary died before it could tell them.
const COMMITS_REMEMBERED: usize = 1 << 16;

/// Names a client's request to the Coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u64);

/// What a Coordinator wants done.
#[derive(Debug, PartialEq, Eq)]
pub enum TxnEffect {
    /// Tell a partition.
    Partition(PartitionId, ToPartition),
    /// Tell the client how its request ended.
    Reply(ClientId, Ended),
    /// Show the client of an interactive transaction what this attempt has locked last.
    Shown(ClientId, TxnId, Vec<Showing>),
}

/// What the Coordinator counted since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnCounts {
    /// Transactions committed, read-only ones among them.
    pub commits: u64,
    /// Those of them that were members of a bundle.
    pub bundled: u64,
    /// Attempts aborted.
    pub aborts: u64,
    /// Wounds obeyed.
    pub wounds: u64,
}

/// The transactions begun on a node.
#[derive(Debug)]
pub struct Transactions<M> {
    node: NodeId,
    life: Incarnation,
    /// Who leads what: a view that hears news in their turn among the other messages.
    topology: Topology,
    /// Where the keys are that a script looks for and does not name; without it they are absent.
    atlas: Option<Atlas>,
    /// How strongly each partition keeps what it is given.
    strengths: Vec<Strength>,
    /// Lives of the nodes that can be reached, this one among them.
    reachable: BTreeMap<NodeId, Incarnation>,
    /// Those of them that do not answer.
    suspected: BTreeSet<NodeId>,
    hasher: KeyHasher,
    /// Lamport's clock.
    clock: u64,
    next: u64,
    active: BTreeMap<u64, Box<Txn>>,
    /// The latest commits by a decision, oldest first, for [`ToCoordinator::Inquire`].
    committed: VecDeque<TxnId>,
    direct_voters_max: usize,
    bundling: Bundling,
    wait_ms: u64,
    patience: Patience,
    /// The clock of waits for a leader. Unlike `patience`, it keeps running while a node is busy.
    failover_clock: Patience,
    counts: TxnCounts,
    machine: PhantomData<M>,
}

/// How strongly a partition keeps what it is given; the strongest is the greatest.
///
/// Copies come before what they survive: where any participant's writes survive power, the steps of
/// the transaction are synced by all that have a log, so what is left to choose a primary by is how
/// many nodes know the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Strength {
    /// How many nodes have it.
    pub copies: u8,
    /// What the copies survive.
    pub survives: Survives,
}

/// What an acknowledged write survives on a node that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Survives {
    /// Nothing: it is in the memory of its process.
    Nothing,
    /// The process: it is in a log.
    Process,
    /// A loss of power: it is on disk.
    Power,
}

impl Strength {
    /// One copy, in memory.
    pub(crate) const WEAKEST: Strength = Strength { copies: 1, survives: Survives::Nothing };

    /// Whether there is a log: when its leader is lost another one will come, if only the same
    /// node's next life.
    pub fn is_logged(self) -> bool {
        self.survives > Survives::Nothing
    }
}

#[derive(Debug)]
struct Txn {
    id: TxnId,
    age: Age,
    client: ClientId,
    work: Work,
    /// Those that it stands for, if it is a bundle.
    members: Vec<Arrival>,
    primary: PartitionId,
    /// Its replies may still forbid the commit, so it has no voters and ends by a decision.
    may_veto: bool,
    /// Its outcome depends on its timestamp even if none of its keys expires between the grants.
    uses_clock: bool,
    round: Round,
    /// The limit of each wait for locks or a leader, in ms.
    wait_ms: u64,
    /// The time on the failover clock at which the current wait first lacked a leader.
    leaderless_since: Option<u64>,
    failures: u32,
    /// What this attempt's participants have answered, and what is gathered of their keys.
    answers: AnswerBytes,
    gathered: Effort,
    /// By the monotonic clock.
    begun: u64,
    /// When patience ends.
    until: u64,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// Between two attempts, until a partition has its leader back.
    Pausing {
        until: u64,
        lacking: PartitionId,
    },
    Locking {
        waiting: Awaiting,
        grants: BTreeMap<PartitionId, Grant>,
    },
    Confirming {
        waiting: Awaiting,
        held: bool,
        replies: Vec<Replies>,
    },
    /// Participants that are no voters prepare. The attempt can still be aborted.
    Preparing {
        waiting: Awaiting,
        replies: ShareReplies,
        /// What the voters are asked then.
        later: VoterPrepares,
    },
    /// The voters prepare.
    Voting(Ballot),
    /// `since` the decision was first asked for, `asked` again last.
    Deciding {
        replies: Vec<Replies>,
        since: u64,
        asked: u64,
    },
}

/// Partitions whose answers are still to come.
type Awaiting = Participants;

/// Replies in the order in which they came.
type ShareReplies = SmallVec<[(PartitionId, Replies); 3]>;

type VoterPrepares = SmallVec<[(PartitionId, Box<Prepare>); 3]>;

fn in_order(replies: &mut ShareReplies) -> Vec<Replies> {
    replies.sort_unstable_by_key(|(partition, _)| *partition);
    replies.drain(..).map(|(_, replies)| replies).collect()
}

/// Takes a partition's answer; false if it was not waited for.
fn heard(waiting: &mut Awaiting, partition: PartitionId) -> bool {
    let place = waiting.iter().position(|id| *id == partition);
    place.map(|place| waiting.swap_remove(place)).is_some()
}

#[derive(Debug)]
struct Grant {
    term: Term,
    /// The moment of the images, by the partition's leader.
    stamp: Millis,
    /// When it came, by the monotonic clock.
    heard: u64,
    offset: ClockOffset,
    expiries: Expiries,
    replies: Replies,
    images: Vec<KeyState>,
}

/// The term and the timestamp of a grant, if a share is prepared under one.
type PriorGrant = Option<(Term, Millis)>;

fn granted(grants: &BTreeMap<PartitionId, Grant>, partition: PartitionId) -> PriorGrant {
    grants.get(&partition).map(|grant| (grant.term, grant.stamp))
}

impl<M: Machine> Transactions<M> {
    /// No transactions yet. Only this node can be reached.
    pub fn new(
        node: NodeId,
        life: Incarnation,
        topology: Topology,
        hasher: KeyHasher,
        wait_ms: u64,
    ) -> Transactions<M> {
        let strengths = vec![Strength::WEAKEST; topology.placement().len()];
        Transactions {
            node,
            life,
            bundling: Bundling::new(topology.placement()),
            topology,
            atlas: None,
            strengths,
            reachable: BTreeMap::from([(node, life)]),
            suspected: BTreeSet::new(),
            hasher,
            clock: 0,
            next: 1,
            active: BTreeMap::new(),
            committed: VecDeque::new(),
            direct_voters_max: DIRECT_VOTERS_MAX,
            wait_ms,
            patience: Patience::default(),
            failover_clock: Patience::default(),
            counts: TxnCounts::default(),
            machine: PhantomData,
        }
    }

    /// The node goes on in a later life, before it has begun any.
    pub fn relive(&mut self, life: Incarnation) {
        self.life = life;
        self.reachable.insert(self.node, life);
    }

    /// What it counted.
    pub fn counts(&self) -> TxnCounts {
        self.counts
    }

    /// Transactions that have not ended.
    pub fn active(&self) -> usize {
        self.active.values().map(|txn| txn.members.len().max(1)).sum()
    }

    /// Treats transactions with more voters than this as large ones: a simulation has few partitions.
    pub fn limit_direct_voters(&mut self, max: usize) {
        self.direct_voters_max = max;
    }

    /// Says where keys lie.
    pub fn map(&mut self, atlas: Atlas) {
        self.atlas = Some(atlas);
    }

    /// Says how strongly a partition keeps what it is given: [`Strength::WEAKEST`] unless said.
    pub fn keep(&mut self, id: PartitionId, strength: Strength) {
        if let Some(kept) = self.strengths.get_mut(id.index()) {
            *kept = strength;
        }
    }

    /// Begins a transaction; its end is a [`TxnEffect::Reply`] to `client`.
    pub fn begin(&mut self, client: ClientId, work: Work, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.admit(client, work, now, effects) else { return };
        let sequence = txn.id.sequence;
        self.attempt(sequence, now, effects);
    }

    /// As [`Transactions::begin`], but each wait for locks or a leader lasts at most [`FAIL_FAST_MS`].
    ///
    /// This is for a batch of independent script calls. Its client splits the batch after a refusal, so
    /// that the other calls do not wait for the keys of one. Blocking commands also use it, and retry.
    pub fn begin_fail_fast(
        &mut self,
        client: ClientId,
        work: Work,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let waited = self.patience.look(now.mono);
        let Some(txn) = self.admit(client, work, now, effects) else { return };
        txn.wait_ms = txn.wait_ms.min(FAIL_FAST_MS);
        txn.until = waited + txn.wait_ms;
        let sequence = txn.id.sequence;
        self.attempt(sequence, now, effects);
    }

    /// Makes a transaction of work, unless that ends at once.
    fn admit(
        &mut self,
        client: ClientId,
        work: Work,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) -> Option<&mut Txn> {
        if let Some(refusal) = self.hopeless(&work) {
            effects.push(TxnEffect::Reply(client, Ended::Refused(refusal)));
            return None;
        }
        let Some(primary) = self.primary(&work) else {
            effects.push(TxnEffect::Reply(client, Ended::Done(Vec::new())));
            return None;
        };
        self.bundling.note_begun(&work);
        self.clock += 1;
        let sequence = self.next;
        self.next += 1;
        let id = TxnId { node: self.node, incarnation: self.life, sequence, attempt: 0 };
        let age = Age { time: self.clock, node: self.node, tie: sequence };
        let waited = self.patience.look(now.mono);
        let until = waited.saturating_add(self.wait_ms);
        let phase = Phase::Pausing { until: 0, lacking: primary };
        let (answers, gathered) = (AnswerBytes::default(), Effort::default());
        let txn = Txn {
            id,
            age,
            client,
            may_veto: work.is_one,
            uses_clock: timestamp::uses_clock::<M>(&work),
            round: Round::default(),
            work,
            members: Vec::new(),
            primary,
            wait_ms: self.wait_ms,
            leaderless_since: None,
            failures: 0,
            answers,
            gathered,
            begun: now.mono,
            until,
            phase,
        };
        Some(self.active.entry(sequence).or_insert(Box::new(txn)))
    }

    fn pause(&mut self, sequence: u64, lacking: PartitionId, now: Now) {
        let since = self.failover_clock.look(now.mono);
        if let Some(txn) = self.active.get_mut(&sequence) {
            txn.leaderless_since.get_or_insert(since);
            txn.phase = Phase::Pausing { until: now.mono + PAUSE_MS, lacking };
        }
    }

    /// Takes one message.
    pub fn handle(&mut self, message: ToCoordinator, now: Now, effects: &mut Vec<TxnEffect>) {
        match message {
            ToCoordinator::Granted {
                txn,
                partition,
                term,
                time,
                stamp,
                expiries,
                replies,
                images,
            } => {
                self.clock = self.clock.max(time);
                let (heard, offset) = (now.mono, ClockOffset::default());
                let grant = Grant { term, stamp, heard, offset, expiries, replies, images };
                self.on_granted(txn, partition, grant, now, effects);
            }
            ToCoordinator::Voted { txn, partition, time, vote } => {
                self.clock = self.clock.max(time);
                self.on_voted(txn, partition, vote, now, effects);
            }
            ToCoordinator::Changed { txn } => self.on_obstacle(txn, Ended::Changed, effects),
            ToCoordinator::Full { txn } => {
                self.on_obstacle(txn, Ended::Refused(Refusal::Full), effects);
            }
            ToCoordinator::Stuck { txn } => {
                self.on_obstacle(txn, Ended::Refused(Refusal::Locked), effects);
            }
            ToCoordinator::Busy { txn } => {
                self.on_obstacle(txn, Ended::Refused(Refusal::Busy), effects);
            }
            ToCoordinator::TooMuch { txn } => {
                self.on_obstacle(txn, Ended::Refused(Refusal::TooMuch), effects);
            }
            ToCoordinator::Decided { txn, verdict } => self.on_decided(txn, verdict, now, effects),
            ToCoordinator::Lengthy { txn } => self.on_lengthy(txn, now, effects),
            ToCoordinator::Expiring { txn } => self.retry_with_timestamp(txn, now, effects),
            ToCoordinator::Pending { txn, partition } => self.on_pending(txn, partition),
            ToCoordinator::NotLed { txn, partition } => match self.current(txn) {
                // It answers the prepare itself, so it is as good as a vote against.
                Some(Txn { phase: Phase::Voting(_), .. }) => {
                    self.on_refused(txn, Some(Urge::Lost(partition)), now, effects);
                }
                Some(_) => self.on_leader_lost(txn.sequence, partition, now, effects),
                None => {}
            },
            ToCoordinator::Confirmed { txn, partition, held } => {
                self.on_confirmed(txn, partition, held, now, effects);
            }
            ToCoordinator::Wound { txn } => self.on_wound(txn, now, effects),
            ToCoordinator::Inquire { txn, asker } => {
                let knowledge = self.knowledge(txn);
                let answer = ToPartition::CoordinatorKnows { txn, knowledge };
                effects.push(TxnEffect::Partition(asker, answer));
            }
        }
    }

    /// Regular upkeep: goes on with what paused, asks again for decisions, gives up what waited too
    /// long.
    pub fn tick(&mut self, now: Now, effects: &mut Vec<TxnEffect>) {
        let waited = self.patience.look(now.mono);
        let failover_ms = self.failover_clock.look(now.mono);
        self.bundling.tick();
        let sequences: Vec<u64> = self.active.keys().copied().collect();
        for sequence in sequences {
            let Some(txn) = self.active.get_mut(&sequence) else { continue };
            if txn.is_shown() {
                // It waits for no other one. Its client has a limit of its own.
                txn.until = waited.saturating_add(txn.wait_ms);
            }
            let (id, primary, is_bundle) = (txn.id, txn.primary, txn.is_bundle());
            let is_failover_late =
                txn.leaderless_since.is_some_and(|since| failover_ms - since >= txn.wait_ms);
            match &mut txn.phase {
                Phase::Pausing { .. } if is_bundle => self.dissolve(sequence, now, effects),
                Phase::Deciding { since, .. } if *since + DECIDE_MAX_MS <= waited => {
                    let unknown = Ended::Unknown(Refusal::Unknown(primary));
                    self.answer(sequence, unknown, effects);
                }
                Phase::Deciding { asked, .. } if *asked + REDECIDE_AFTER_MS <= waited => {
                    *asked = waited;
                    self.ask_decision(id, primary, effects);
                }
                Phase::Deciding { .. } => {}
                Phase::Voting(_) => {
                    if is_bundle && txn.begun + bundles::SLOW_MS <= now.mono {
                        self.bundling.is_held_up = true;
                        self.urge(id, Urge::Late, now, effects);
                    }
                    self.tend_ballot(id, waited, effects);
                }
                Phase::Pausing { lacking, .. } if is_failover_late || txn.until <= waited => {
                    let refusal = Refusal::NoLeader(*lacking);
                    self.refuse(sequence, refusal, effects);
                }
                Phase::Pausing { until, .. } if *until <= now.mono => {
                    self.attempt(sequence, now, effects);
                }
                Phase::Pausing { .. } => {}
                Phase::Locking { .. } if is_bundle && txn.begun + bundles::SLOW_MS <= now.mono => {
                    self.bundling.is_held_up = true;
                    self.fail(id, now, effects);
                }
                Phase::Locking { .. } if txn.round.is_due(now) => {
                    self.repeat_round(id, None, now, effects);
                }
                _ if txn.until <= waited => self.refuse(sequence, Refusal::Locked, effects),
                _ => {}
            }
        }
    }

    /// A node says that it is busy with long work: whatever it holds is waited for.
    pub fn node_busy(&mut self, now: Now) {
        self.patience.busy(now.mono);
    }

    fn ask_decision(&self, txn: TxnId, primary: PartitionId, effects: &mut Vec<TxnEffect>) {
        let decide = Decide { txn, verdict: Verdict::Commit, primary, deciding: true };
        effects.push(TxnEffect::Partition(primary, ToPartition::Decide(decide)));
    }

    fn strength(&self, id: PartitionId) -> Strength {
        self.strengths.get(id.index()).copied().unwrap_or(Strength::WEAKEST)
    }

    fn is_replicated(&self, id: PartitionId) -> bool {
        self.strength(id).is_logged()
    }

    /// Who answers for the outcome: one of the strongest participants, for another one may ask
    /// for it long after. Among those one led here saves a message.
    fn primary(&self, work: &Work) -> Option<PartitionId> {
        let ids = || work.shares.iter().map(|(id, _)| *id);
        let strongest = ids().map(|id| self.strength(id)).max();
        let fits = |id: &PartitionId| Some(self.strength(*id)) == strongest;
        let here = |id: &PartitionId| self.leader(*id) == Some(self.node);
        ids().filter(fits).find(here).or_else(|| ids().find(fits))
    }

    /// Whether any of the work's writes are to survive a loss of power: then all of its steps have
    /// to.
    fn survives_power(&self, work: &Work) -> bool {
        let mut ids = work.shares.iter().map(|(id, _)| *id);
        ids.any(|id| self.strength(id).survives == Survives::Power)
    }

    /// Every transaction with a smaller sequence has ended.
    fn done_below(&self) -> u64 {
        self.active.first_key_value().map_or(self.next, |(sequence, _)| *sequence)
    }

    fn attempt(&mut self, sequence: u64, now: Now, effects: &mut Vec<TxnEffect>) {
        let done_below = self.done_below();
        let Some(txn) = self.active.get(&sequence) else { return };
        let lacking = self.lacking(&txn.work, true).or_else(|| self.silent(&txn.work));
        if txn.is_bundle() && (txn.id.attempt > 0 || lacking.is_some()) {
            return self.dissolve(sequence, now, effects);
        }
        if let Some(lacking) = lacking {
            self.pause(sequence, lacking, now);
            return;
        }
        let Some(txn) = self.active.get_mut(&sequence) else { return };
        txn.id.attempt += 1;
        (txn.answers, txn.gathered) = (AnswerBytes::default(), Effort::default());
        txn.round = Round::new(now);
        if txn.work.mode == Mode::Write && !txn.uses_clock {
            let shares = txn.work.shares.iter();
            let work =
                shares.map(|(id, share)| (*id, None, Prepared::Share(share.clone()))).collect();
            return self.prepare(sequence, work, None, effects);
        }
        let waiting: Awaiting = txn.work.shares.iter().map(|(id, _)| *id).collect();
        for (id, share) in &txn.work.shares {
            let lock = Lock {
                txn: txn.id,
                age: txn.age,
                mode: txn.work.mode,
                share: share.clone(),
                done_below,
                pinned: None,
            };
            effects.push(TxnEffect::Partition(*id, ToPartition::Lock(Box::new(lock))));
        }
        txn.phase = Phase::Locking { waiting, grants: BTreeMap::new() };
    }

    /// Commits what an attempt has come to under its locks. `work` has an element for each of its
    /// shares, with its grant; `replies` is what the client is told.
    fn prepare_granted(
        &mut self,
        id: TxnId,
        work: Vec<(PartitionId, PriorGrant, Prepared)>,
        replies: Replies,
        effects: &mut Vec<TxnEffect>,
    ) {
        self.prepare(id.sequence, work, Some(replies), effects);
    }

    /// Has all shares prepared. Primary and voters follow from the shares as they are now.
    fn prepare(
        &mut self,
        sequence: u64,
        work: Vec<(PartitionId, PriorGrant, Prepared)>,
        replies: Option<Replies>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.active.get(&sequence) else { return };
        let primary = self.primary(&txn.work).unwrap_or(txn.primary);
        let primary_life = match self.is_replicated(primary) {
            true => Incarnation::OUTLIVED,
            false => {
                let home = self.leader(primary);
                home.and_then(|home| self.reachable.get(&home)).copied().unwrap_or_default()
            }
        };
        let votes = |id: &PartitionId| self.votes(txn, primary, *id);
        let (mut participants, waiting): (Participants, Awaiting) =
            txn.work.shares.iter().map(|(id, _)| *id).partition(votes);
        let voters = participants.len() as u16;
        // Replies that die with a leader would be missed by all members of a bundle.
        let is_direct = !txn.is_bundle()
            && waiting.is_empty()
            && (2..=self.direct_voters_max).contains(&participants.len());
        participants.extend_from_slice(&waiting);
        let (synced, done_below) = (self.survives_power(&txn.work), self.done_below());
        let mut later = VoterPrepares::new();
        for (id, granted, work) in work {
            let prepare = Box::new(Prepare {
                txn: txn.id,
                age: txn.age,
                primary,
                primary_life,
                participants: participants.clone(),
                voters,
                checked: granted.map(|(_, stamp)| stamp),
                synced,
                term: granted.filter(|_| replies.is_some()).map(|(term, _)| term),
                work,
                done_below,
                is_direct,
                is_bundle: txn.is_bundle(),
            });
            match votes(&id) || voters > 0 && !kept(Rule::VotersPrepareLast) {
                true => later.push((id, prepare)),
                false => effects.push(TxnEffect::Partition(id, ToPartition::Prepare(prepare))),
            }
        }
        let Some(txn) = self.active.get_mut(&sequence) else { return };
        let replies = replies.map(|replies| (primary, replies)).into_iter().collect();
        txn.primary = primary;
        txn.phase = match later.len() == participants.len() {
            true => Phase::Voting(Ballot::open(later, replies, effects)),
            false => Phase::Preparing { waiting, replies, later },
        };
    }

    /// The transaction, if this attempt of it is the one under way.
    fn current(&mut self, id: TxnId) -> Option<&mut Txn> {
        self.active.get_mut(&id.sequence).map(Box::as_mut).filter(|txn| txn.id == id)
    }

    fn on_granted(
        &mut self,
        id: TxnId,
        partition: PartitionId,
        grant: Grant,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.current(id) else { return };
        let Phase::Locking { waiting, grants } = &mut txn.phase else { return };
        if !heard(waiting, partition) {
            return;
        }
        // A script shares the blocks of this node's collections, so those cost nothing.
        let shares_blocks = matches!(txn.work.mode, Mode::Interactive { .. });
        let values = grant.images.iter().filter_map(|image| Some(&image.held.as_ref()?.value));
        let mut copied =
            values.filter(|value| !shares_blocks || matches!(value, ValueBuf::Encoded(..)));
        if txn.answers.join(&grant.replies).is_err()
            || copied.any(|value| txn.gathered.add(value.bytes()).is_err())
        {
            return self.on_obstacle(id, Ended::Refused(Refusal::TooMuch), effects);
        }
        txn.round.record(grants, partition, grant);
        if waiting.is_empty() && !self.needs_round(id, now, effects) {
            self.on_all_granted(id, now, effects);
        }
    }

    fn on_all_granted(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.current(id) else { return };
        let Phase::Locking { grants, .. } = &mut txn.phase else { return };
        let is_consistent = txn.round.unify(grants, now);
        match txn.work.mode {
            Mode::Interactive { .. } => txn.show(is_consistent, effects),
            Mode::Read => {
                let grants = std::mem::take(grants);
                self.confirm(id, grants, None, effects);
            }
            Mode::Write => {
                let shares = txn.work.shares.iter();
                let work = shares
                    .map(|(to, share)| (*to, granted(grants, *to), Prepared::Share(share.clone())))
                    .collect();
                self.prepare(id.sequence, work, None, effects);
            }
            Mode::Gather => {
                let grants = std::mem::take(grants);
                self.evaluate(id, grants, now, effects);
            }
            Mode::Ask => {
                let grants = std::mem::take(grants);
                self.conclude(id, grants, effects);
            }
        }
    }

    /// Asks every partition whether its locks were held while the last one was granted. `result`
    /// replaces the partitions' own replies.
    fn confirm(
        &mut self,
        id: TxnId,
        grants: BTreeMap<PartitionId, Grant>,
        result: Option<Replies>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let waiting: Awaiting = grants.keys().copied().collect();
        let terms: Vec<(PartitionId, Term)> =
            grants.iter().map(|(partition, grant)| (*partition, grant.term)).collect();
        for (partition, term) in terms {
            let confirm = ToPartition::Confirm { txn: id, term };
            effects.push(TxnEffect::Partition(partition, confirm));
        }
        let replies = match result {
            Some(result) => vec![result],
            None => grants.into_values().map(|grant| grant.replies).collect(),
        };
        let Some(txn) = self.current(id) else { return };
        if kept(Rule::ReadsAreConfirmed) {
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
        let waited = self.patience.look(now.mono);
        let Some(txn) = self.current(id) else { return };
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
        if !heard(waiting, partition) {
            return;
        }
        if txn.work.mode == Mode::Write {
            if txn.answers.join(&vote).is_err() {
                return self.on_obstacle(id, Ended::Refused(Refusal::TooMuch), effects);
            }
            replies.push((partition, vote));
        }
        if !waiting.is_empty() {
            return;
        }
        let is_one_round = txn.work.mode == Mode::Write && !txn.uses_clock;
        let is_late = now.mono > txn.round.sent.saturating_add(PREPARING_MAX_MS);
        if is_one_round && is_late && txn.work.shares.len() > 1 {
            return self.retry_with_timestamp(id, now, effects);
        }
        if !later.is_empty() {
            let ballot = Ballot::open(std::mem::take(later), std::mem::take(replies), effects);
            txn.phase = Phase::Voting(ballot);
            return;
        }
        let replies = in_order(replies);
        let has_failed =
            |replies: &Replies| (0..replies.len()).any(|index| M::has_failed(replies.get(index)));
        if txn.work.is_one && replies.iter().any(has_failed) {
            return self.on_obstacle(id, Ended::Done(replies), effects);
        }
        txn.phase = Phase::Deciding { replies, since: waited, asked: waited };
        let primary = txn.primary;
        self.ask_decision(id, primary, effects);
    }

    fn on_decided(&mut self, id: TxnId, verdict: Verdict, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.current(id) else { return };
        let Phase::Deciding { replies, .. } = &mut txn.phase else {
            return match verdict {
                Verdict::Commit => self.on_committed(id, now, effects),
                Verdict::Abort => self.on_refused(id, None, now, effects),
            };
        };
        if verdict == Verdict::Abort {
            // A participant asked first, and the primary logged an abort.
            self.fail(id, now, effects);
            return;
        }
        let replies = std::mem::take(replies);
        let primary = txn.primary;
        let others = txn.work.shares.iter().map(|(id, _)| *id).filter(|id| *id != primary);
        for partition in others {
            let decide = Decide { txn: id, verdict, primary, deciding: false };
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
        let Some(txn) = self.current(id) else { return };
        let Phase::Confirming { waiting, held, replies } = &mut txn.phase else { return };
        if !heard(waiting, partition) {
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

    /// A participant says why the transaction must not be executed. A voter says so in place of
    /// logging its prepare.
    fn on_obstacle(&mut self, id: TxnId, ended: Ended, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.current(id) else { return };
        if matches!(txn.phase, Phase::Locking { .. } | Phase::Preparing { .. } | Phase::Voting(_)) {
            self.end(id.sequence, ended, effects);
        }
    }

    fn on_wound(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        self.bundling.note_wound();
        let Some(txn) = self.current(id) else { return };
        let wounded = match txn.phase {
            Phase::Voting(_) if kept(Rule::AllPreparedIsCommitted) => {
                return self.urge(id, Urge::Wound, now, effects);
            }
            Phase::Locking { .. } | Phase::Preparing { .. } | Phase::Voting(_) => true,
            // Its locks are being given up already.
            Phase::Confirming { .. } | Phase::Pausing { .. } => false,
            Phase::Deciding { .. } => !kept(Rule::DecisionIgnoresWounds),
        };
        if wounded {
            self.counts.wounds += 1;
            self.abort(id.sequence, effects);
            self.attempt(id.sequence, now, effects);
        }
    }

    fn knowledge(&self, id: TxnId) -> Knowledge {
        if self.committed.contains(&id) {
            return Knowledge::Committed;
        }
        match self.active.get(&id.sequence) {
            Some(txn) if txn.id == id => Knowledge::Undecided,
            // No commit of it will be sent any more.
            _ => Knowledge::Aborted,
        }
    }

    /// Ends an attempt that failed through no wound, and begins another, a bounded number of
    /// times.
    fn fail(&mut self, id: TxnId, now: Now, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.current(id) else { return };
        txn.failures += 1;
        if txn.failures > FAILURES_MAX {
            self.refuse(id.sequence, Refusal::Contention, effects);
            return;
        }
        self.abort(id.sequence, effects);
        if let Some(txn) = self.active.get(&id.sequence)
            && let Some(refusal) = self.hopeless(&txn.work)
        {
            self.refuse(id.sequence, refusal, effects);
            return;
        }
        self.attempt(id.sequence, now, effects);
    }

    fn refuse(&mut self, sequence: u64, refusal: Refusal, effects: &mut Vec<TxnEffect>) {
        self.end(sequence, Ended::Refused(refusal), effects);
    }

    /// Aborts a transaction for good. A bundle is dissolved by the next tick: the reason may be one member's.
    fn end(&mut self, sequence: u64, ended: Ended, effects: &mut Vec<TxnEffect>) {
        self.abort(sequence, effects);
        match self.active.get_mut(&sequence).filter(|txn| txn.is_bundle()) {
            Some(bundle) => bundle.phase = Phase::Pausing { until: 0, lacking: bundle.primary },
            None => self.answer(sequence, ended, effects),
        }
    }

    fn abort(&mut self, sequence: u64, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.active.get(&sequence) else { return };
        self.counts.aborts += 1;
        txn.tell(Verdict::Abort, effects);
    }

    fn done(&mut self, id: TxnId, replies: Vec<Replies>, effects: &mut Vec<TxnEffect>) {
        let Some(txn) = self.active.get(&id.sequence) else { return };
        self.counts.commits += txn.members.len().max(1) as u64;
        self.answer(id.sequence, Ended::Done(replies), effects);
    }
}

impl Txn {
    fn is_bundle(&self) -> bool {
        !self.members.is_empty()
    }

    /// Tells all participants how the attempt has ended.
    fn tell(&self, verdict: Verdict, effects: &mut Vec<TxnEffect>) {
        for (partition, _) in &self.work.shares {
            let decide = Decide { txn: self.id, verdict, primary: self.primary, deciding: false };
            effects.push(TxnEffect::Partition(*partition, ToPartition::Decide(decide)));
        }
    }
}

/// A share of operations only.
impl From<quorate_batch::Batch> for Share {
    fn from(batch: quorate_batch::Batch) -> Share {
        Share { batch, ..Share::default() }
    }
}

#[cfg(test)]
mod tests;
