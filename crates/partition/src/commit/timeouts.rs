//! Timeouts and retries for unresolved intents, unconfirmed commits, and locks whose Coordinator is
//! unresponsive.

use super::{CommitContext, Leader};
use crate::liveness::Liveness;
use crate::locks::LockOwner;
use quorate_base::ids::{Millis, Now, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_txn::coordinator::DECIDE_MAX_MS;
use quorate_txn::protocol::{Decision, ToCoordinator, ToPartition};
use std::collections::BTreeMap;

/// The time in ms that an intent waits for its outcome before querying the primary, while its
/// Coordinator appears healthy. Long enough for a busy queue, but short enough for an interactive
/// user.
pub const RESOLVE_AFTER_MS: u64 = 3_000;

/// The time in ms that an intent from an earlier leader waits before querying the primary. It is
/// shorter than the retry interval because the Coordinator may have sent the outcome to the earlier
/// leader.
const RESOLVE_INHERITED_AFTER_MS: u64 = 200;

/// The retry interval in ms for unanswered outcome queries and unconfirmed decisions.
const REPEAT_AFTER_MS: u64 = 300;
const _: () = assert!(RESOLVE_INHERITED_AFTER_MS < REPEAT_AFTER_MS);

/// A leader's timers for the messages that it repeats.
#[derive(Debug, Default)]
pub(super) struct RetryTimers {
    /// The timers of the intents that existed at the last tick.
    intents: BTreeMap<TxnId, IntentTimer>,
    /// The monotonic time in ms at which unconfirmed commits are next resent. Most are confirmed in
    /// time, so they share one timer.
    commits: u64,
}

/// The timers of an unresolved intent, in ms of this leader's monotonic clock. An earlier leader's
/// timestamps cannot be used to measure the intent's age.
#[derive(Clone, Copy, Debug)]
struct IntentTimer {
    /// The time at which this leader first saw the intent.
    since: u64,
    /// The earliest time for the next outcome query or repeated vote.
    next: u64,
}

impl RetryTimers {
    pub(super) fn is_empty(&self) -> bool {
        self.intents.is_empty()
    }

    /// Returns the timer of an intent that was logged at `timestamp`. The first message about it is
    /// due `first` ms after this leader saw it.
    fn of(&mut self, txn: TxnId, timestamp: Millis, first: u64, now: Now) -> &mut IntentTimer {
        let since = match enabled(Rule::IntentsAgeHere) {
            true => now.mono,
            false => (now.mono + timestamp.0).saturating_sub(now.wall.0),
        };
        self.intents.entry(txn).or_insert(IntentTimer { since, next: since.saturating_add(first) })
    }
}

impl Leader {
    /// Resolves old intents, queries old unlogged locks, and resends direct votes and unconfirmed
    /// commits. `timestamp` is the partition's current time.
    pub(crate) fn tick<M: StateMachine>(
        &mut self,
        timestamp: Millis,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        self.exchange.discard_strays(&self.locks);
        let intents = cx.local.replica.txns.intents();
        self.timers.intents.retain(|txn, _| intents.contains_key(txn));
        self.locks.is_stuck = false;
        if self.locks.held().is_empty() && cx.local.replica.txns.outcomes().is_empty() {
            return;
        }
        self.query_stale_locks(cx);
        self.resend_commits(timestamp, cx);
        self.resolve_intents(liveness, cx);
    }

    fn resolve_intents<M: StateMachine>(
        &mut self,
        liveness: &Liveness,
        cx: &mut CommitContext<'_, M>,
    ) {
        let (id, now) = (cx.local.id, cx.now);
        let mut query = Vec::new();
        for (&txn, intent) in cx.local.replica.txns.intents().iter() {
            // An intent without locks has finished, and its marker is about to be logged.
            let Some(held) = self.locks.held().get(&txn) else { continue };
            let (timeout, first) = match held.is_inherited {
                true => (RESOLVE_INHERITED_AFTER_MS, RESOLVE_INHERITED_AFTER_MS),
                false => (RESOLVE_AFTER_MS, REPEAT_AFTER_MS),
            };
            let timer = self.timers.of(txn, intent.since, first, now);
            let age = now.mono.saturating_sub(timer.since);
            self.locks.is_stuck |= age >= DECIDE_MAX_MS;
            let is_old = age >= timeout || self.polls.contains_key(&txn);
            let coordinator_lost =
                liveness.is_unavailable(txn.node) || liveness.has_exited(txn.node, txn.incarnation);
            let resolves = (is_old || coordinator_lost) && enabled(Rule::OldIntentsQueryPrimary);
            if now.mono < timer.next || !resolves && !intent.is_direct {
                continue;
            }
            timer.next = now.mono.saturating_add(REPEAT_AFTER_MS);
            match resolves {
                true => query.push((txn, intent.primary, intent.primary_incarnation)),
                false => self.cast_vote(txn, false, cx.local),
            }
        }
        self.send_votes(cx);
        for (txn, primary, primary_incarnation) in query {
            if primary == id && self.is_in_doubt(txn, cx.local) {
                self.poll(txn, cx);
            } else if primary == id {
                self.propose_decision(txn, Decision::Abort, cx);
            } else if self.status_queries.is_primary_lost(
                txn,
                primary,
                primary_incarnation,
                liveness,
            ) {
                self.status_queries.ask(txn, liveness, cx);
                if let Some(decision) = self.status_queries.conclude(txn, liveness, cx.local) {
                    self.propose_decision(txn, decision, cx);
                }
            } else {
                cx.send(primary, ToPartition::Resolve { txn, requester: id, primary_incarnation });
            }
        }
    }

    /// Resends commits that have been unconfirmed for the retry interval.
    fn resend_commits<M: StateMachine>(
        &mut self,
        timestamp: Millis,
        cx: &mut CommitContext<'_, M>,
    ) {
        if cx.now.mono < self.timers.commits || !enabled(Rule::PrimaryDrives) {
            return;
        }
        let is_late = |since: Millis| since.0.saturating_add(REPEAT_AFTER_MS) <= timestamp.0;
        let unconfirmed = cx.local.replica.txns.outcomes().unconfirmed();
        let late: Vec<_> = unconfirmed.filter(|(.., since)| is_late(*since)).collect();
        for (txn, participant, _) in late {
            self.timers.commits = cx.now.mono.saturating_add(REPEAT_AFTER_MS);
            cx.send_decision(txn, Decision::Commit, participant);
        }
    }

    /// Queries the Coordinator about unlogged locks that have been held for a long time. A delayed
    /// lock request may reach a new leader after the attempt's outcome was sent to the previous
    /// leader.
    fn query_stale_locks<M: StateMachine>(&mut self, cx: &mut CommitContext<'_, M>) {
        let is_forgotten = |held: &LockOwner| {
            let old = cx.now.mono >= held.since.saturating_add(RESOLVE_AFTER_MS);
            held.unlogged.is_some() && old && enabled(Rule::OldLocksQueryCoordinator)
        };
        let forgotten = self.locks.held().iter().filter(|(_, held)| is_forgotten(held));
        for txn in forgotten.map(|(txn, _)| *txn).collect::<Vec<_>>() {
            if let Some(held) = self.locks.owner_mut(txn) {
                held.since = cx.now.mono;
            }
            let query = ToCoordinator::QueryStatus { txn, requester: cx.local.id };
            cx.reply(txn, query);
        }
    }
}
