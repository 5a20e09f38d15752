//! A partition's side of two-phase commit: locking keys, voting, and resolving outcomes.
//!
//! A vote must survive a change of leader, so a prepare is logged as an *intent* before the vote is
//! sent. Locks, vote counts and timers are not logged. They live in a [`Leader`], which exists for
//! one term. If node 1 logs an intent on `a` and crashes, its successor finds the intent and locks
//! `a` again before it serves. Otherwise a client could read the old value after the commit.
//!
//! A `Leader` acts on the rest of the partition through a [`CommitContext`].

mod confirmations;
mod context;
mod exchange;
mod follower_reads;
mod grants;
mod outcomes;
mod polls;
mod status_query;
mod timeouts;
mod votes;

pub(crate) use self::confirmations::Confirmations;
pub(crate) use self::context::CommitContext;
pub(crate) use self::follower_reads::{FollowerReads, decline};
pub use self::timeouts::RESOLVE_AFTER_MS;
pub use self::votes::{PREPARE_LATE_MS, QUEUED_MAX_MS};

use self::exchange::VoteExchange;
use self::status_query::StatusQueries;
use self::timeouts::RetryTimers;
use crate::liveness::Liveness;
use crate::locks::{LockOwner, Locks, ScriptPhase, script_id};
use crate::proposals::Completion;
use crate::replica::{Applied, Mutation};
use quorate_base::ids::{PartitionId, Term, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::receipt::{ReceiptRelease, RequestId};
use quorate_consensus::ReadIndexTicket;
use quorate_txn::protocol::{
    Decide, Decision, Lock, Participants, Prepare, Ticket, ToPartition, TxnStatus,
};
use std::collections::BTreeMap;

/// The state of a partition that exists only on its leader, for one term.
#[derive(Debug)]
pub(crate) struct Leader {
    pub(crate) locks: Locks,
    deferred: Vec<Deferred>,
    exchange: VoteExchange,
    /// For each transaction that this partition polls as primary, the voters that have not replied.
    polls: BTreeMap<TxnId, Participants>,
    status_queries: StatusQueries,
    timers: RetryTimers,
}

/// A request that waits for earlier proposals to be applied, or for confirmation of leadership.
#[derive(Debug)]
enum Deferred {
    /// A `Lock` that holds its locks. It is granted once the given number of proposed mutations is
    /// applied, so that its reads and key snapshots reflect them.
    Grant(Box<Lock>, u64),
    /// A `Prepare` that holds its locks. It continues once the given number of mutations is
    /// applied.
    Prepare(Box<Prepare>, u64),
    /// A check that unlogged locks are still held. Only a confirmed leader may answer it: one that
    /// has a lease, or that a quorum has confirmed after the check arrived.
    Confirm(TxnId, Term, ReadIndexTicket),
}

impl Deferred {
    fn txn(&self) -> TxnId {
        match self {
            Deferred::Grant(lock, _) => lock.txn,
            Deferred::Prepare(prepare, _) => prepare.txn,
            Deferred::Confirm(txn, ..) => *txn,
        }
    }
}

impl Leader {
    /// Creates the leader of a partition that has no intents.
    pub(crate) fn new(id: PartitionId) -> Leader {
        Leader {
            locks: Locks::new(id),
            deferred: Vec::new(),
            exchange: VoteExchange::default(),
            polls: BTreeMap::new(),
            status_queries: StatusQueries::default(),
            timers: RetryTimers::default(),
        }
    }

    /// Creates the leader of a new term. It locks the keys of the logged intents and of a partly
    /// applied script, and resends the intents' direct votes.
    pub(crate) fn inherit<M: StateMachine>(cx: &mut CommitContext<'_, M>) -> Leader {
        let mut leader = Leader::new(cx.local.id);
        // A leader-only partition has just discarded its keys, so the remaining writes go too.
        if cx.local.replica.staged.is_partly_applied() && !cx.local.kind.is_leader_only() {
            let txn = script_id(cx.local.node, cx.local.incarnation, 0);
            leader.locks.inherit_script(txn, &cx.local.replica);
        }
        let intents = cx.local.replica.txns.intents().iter();
        let locked: Vec<_> =
            intents.map(|(txn, one)| (*txn, one.age, one.primary, one.lock_requests())).collect();
        for (txn, age, primary, lock_requests) in locked {
            cx.local.lamport = cx.local.lamport.max(age.time);
            match cx.local.replica.txns.txn_status(txn) {
                // The log of a move was closed before the intent's marker was written.
                Some(TxnStatus::Committed) if !cx.local.kind.has_log() => {
                    leader.on_decide(Decide::announce(txn, Decision::Commit, primary), cx);
                }
                // This replica applied the intent as leader of an earlier term, or was restored
                // from a snapshot of a replica that did.
                Some(TxnStatus::Committed) => cx.queue_marker(txn, Decision::Commit),
                _ => {
                    let owner = LockOwner::new(lock_requests, None, 0);
                    leader.locks.hold(txn, age, LockOwner { is_inherited: true, ..owner });
                    // The previous leader may not have sent its replies to the Coordinator.
                    leader.cast_vote(txn, true, cx.local);
                }
            }
        }
        leader
    }

    /// Ends the term: withdraws everything from the lock manager, and rejects the deferred
    /// requests.
    pub(crate) fn step_down<M: StateMachine>(mut self, cx: &mut CommitContext<'_, M>) {
        let last = if enabled(Rule::DeposedLeadersReleaseScripts) {
            ScriptPhase::Inherited
        } else {
            ScriptPhase::Staging
        };
        self.locks.abort_scripts(last, cx.effects);
        self.locks.cancel_all(cx.effects);
        let holding: Vec<TxnId> = self.locks.held().iter().map(|(txn, _)| *txn).collect();
        for txn in holding {
            self.release(txn, cx);
        }
        self.deferred.iter().for_each(|deferred| cx.refuse(deferred.txn()));
    }

    /// Returns whether no lock, request or recovery is open.
    pub(crate) fn is_idle(&self) -> bool {
        self.locks.is_idle()
            && self.deferred.is_empty()
            && self.exchange.is_empty()
            && self.polls.is_empty()
            && self.status_queries.is_empty()
            && self.timers.is_empty()
    }

    /// Returns whether a request waits for the log or for confirmation of leadership.
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Handles one commit protocol message. `ticket` is consumed if the request has to wait for
    /// locks.
    pub(crate) fn handle<M: StateMachine>(
        &mut self,
        message: ToPartition,
        ticket: Ticket,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        let begins = match &message {
            ToPartition::Lock(lock) => Some(lock.txn),
            ToPartition::Prepare(prepare) => Some(prepare.txn),
            _ => None,
        };
        // Reject requests from a suspected node. Had they arrived before the suspicion, their locks
        // would have been released. A sealed partition only answers for earlier transactions.
        if let Some(txn) =
            begins.filter(|txn| liveness.suspected.contains(&txn.node) || cx.local.is_sealed())
        {
            return cx.refuse(txn);
        }
        match message {
            ToPartition::Lock(lock) => self.on_lock(lock, ticket, cx),
            ToPartition::Extend(lock, term) => self.on_extend(lock, term, ticket, cx),
            // These are for the replica, whether or not it leads.
            ToPartition::FollowerRead(_) => {}
            ToPartition::Busy { txn } => self.locks.mark_busy(txn),
            ToPartition::Received { txn } => {
                let RequestId { origin, number } = txn.into();
                let (numbers, open) = (number..number.saturating_add(1), Default::default());
                if let Some(log) = cx.local.kind.pipeline_mut() {
                    log.log_release(&ReceiptRelease { origin, numbers, open });
                }
            }
            ToPartition::Prepare(prepare) => self.on_prepare(prepare, ticket, cx),
            ToPartition::Decide(decide) => self.on_decide(decide, cx),
            ToPartition::Confirm { txn, term } => self.on_confirm(txn, term, cx),
            ToPartition::Poll { txn, requester } => self.on_poll(txn, requester, cx),
            ToPartition::Polled { txn, from, status } => self.on_polled(txn, from, status, cx),
            ToPartition::Resolve { txn, requester, primary_incarnation } => {
                self.on_resolve(txn, requester, primary_incarnation, cx);
            }
            ToPartition::Lost { txn } => self.status_queries.on_lost(txn, liveness, cx),
            ToPartition::QueryStatus { txn, requester } => {
                self.on_status_query(txn, requester, liveness, cx);
            }
            ToPartition::Status { txn, from, status } => {
                let has_finished = from.is_none() && status != TxnStatus::Undecided;
                if has_finished && self.locks.unlogged_in(txn).is_some() {
                    self.release(txn, cx);
                }
                self.on_status(txn, from, status, liveness, cx);
            }
            ToPartition::Applied { watermarks, txns, from } => {
                self.on_applied(watermarks, txns, from, cx)
            }
            ToPartition::Votes { txns, from } => self.on_votes(&txns, from, cx),
        }
    }

    /// Updates the locks and votes after one of this node's mutations is applied.
    /// [`CommitContext::report`] must follow.
    pub(crate) fn complete<M: StateMachine>(
        &mut self,
        completion: &Completion,
        applied: &Applied,
        cx: &mut CommitContext<'_, M>,
    ) {
        match (completion, applied) {
            (Completion::Vote(txn), Applied::Voted(_)) => self.cast_vote(*txn, false, cx.local),
            (Completion::Vote(txn), Applied::Prepared) => self.cast_vote(*txn, true, cx.local),
            (Completion::Vote(_), Applied::ReplyTooLarge) => {}
            (Completion::Vote(txn), _) => self.release(*txn, cx),
            (
                Completion::Decide(Decide { txn, .. })
                | Completion::SendDecision { txn, .. }
                | Completion::Poll { txn, .. }
                | Completion::SendStatus { txn, .. },
                Applied::Decided(_),
            ) => {
                self.status_queries.remove(*txn);
                self.polls.remove(txn);
                self.release_finished(*txn, cx);
            }
            _ => {}
        }
    }

    /// Ends a ready cycle: sends the direct votes, and resumes the deferred requests that are
    /// ready.
    #[inline]
    pub(crate) fn resume<M: StateMachine>(&mut self, cx: &mut CommitContext<'_, M>) {
        self.send_votes(cx);
        if self.has_deferred() {
            self.run_deferred(cx);
        }
    }

    /// Releases the locks of a request whose mutation could not be proposed, and rejects it.
    pub(crate) fn reject<M: StateMachine>(&mut self, txn: TxnId, cx: &mut CommitContext<'_, M>) {
        self.release(txn, cx);
        cx.refuse(txn);
    }

    /// Rejects a deferred grant that waits for a mutation which could not be proposed. A retry here
    /// would keep failing until another node leads.
    pub(crate) fn reject_deferred<M: StateMachine>(
        &mut self,
        txn: TxnId,
        cx: &mut CommitContext<'_, M>,
    ) {
        let before = self.deferred.len();
        self.deferred.retain(|deferred| deferred.txn() != txn);
        if self.deferred.len() < before {
            self.reject(txn, cx);
        }
    }

    /// Continues a request once all current proposals are applied, or immediately if they already
    /// are.
    fn when_applied<T, M: StateMachine>(
        &mut self,
        defer: fn(T, u64) -> Deferred,
        message: T,
        cx: &mut CommitContext<'_, M>,
    ) {
        let fence = cx.local.kind.pipeline().map_or(0, |pipeline| pipeline.proposed());
        let deferred = defer(message, fence);
        match cx.local.kind.pipeline().is_some_and(|pipeline| !pipeline.has_resolved(fence)) {
            true if enabled(Rule::GrantsWaitForProposed) => self.deferred.push(deferred),
            _ => self.proceed(deferred, cx),
        }
    }

    fn proceed<M: StateMachine>(&mut self, deferred: Deferred, cx: &mut CommitContext<'_, M>) {
        // The transaction may have been aborted while it waited.
        match deferred {
            Deferred::Grant(lock, _) => {
                if self.locks.unlogged_in(lock.txn) == Some(cx.local.term) {
                    self.grant(lock, cx);
                }
            }
            Deferred::Prepare(prepare, _) => {
                if self.locks.held().contains_key(&prepare.txn) {
                    self.log_intent(prepare, cx);
                }
            }
            Deferred::Confirm(txn, term, _) => self.confirm(txn, term, cx),
        }
    }

    fn run_deferred<M: StateMachine>(&mut self, cx: &mut CommitContext<'_, M>) {
        for deferred in std::mem::take(&mut self.deferred) {
            let ready = cx.local.kind.pipeline_mut().is_none_or(|pipeline| match &deferred {
                Deferred::Grant(_, fence) | Deferred::Prepare(_, fence) => {
                    pipeline.has_resolved(*fence)
                }
                Deferred::Confirm(_, _, requested) => pipeline.is_confirmed(*requested),
            });
            match ready {
                true => self.proceed(deferred, cx),
                false => self.deferred.push(deferred),
            }
        }
    }

    /// Proposes a mutation, or applies it immediately in an in-memory partition. `completion` runs
    /// after the mutation is applied.
    fn propose<M: StateMachine>(
        &mut self,
        mutation: Mutation<'_>,
        completion: Completion,
        cx: &mut CommitContext<'_, M>,
    ) {
        if let Some((completion, applied)) = cx.local.propose(mutation, completion, cx.now) {
            self.complete(&completion, &applied, cx);
            cx.report(completion, applied);
        }
    }

    /// Releases a transaction's locks and cancels its queued request, if any.
    fn release<M: StateMachine>(&mut self, txn: TxnId, cx: &mut CommitContext<'_, M>) {
        if cx.local.kind.is_leader_only()
            && let Some(held) = self.locks.held().get(&txn).filter(|held| held.is_inherited)
        {
            cx.local.discard_inherited_writes(&held.lock_requests);
        }
        self.locks.release(txn, cx.effects);
    }
}
