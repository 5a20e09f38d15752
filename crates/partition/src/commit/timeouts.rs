//! Timeouts and retries for unresolved intents, unconfirmed commits, and locks whose Coordinator is
//! lost or unresponsive.

use crate::proposals::Completion;
use crate::replica::Mutation;
use crate::{
    IntentTimer, Liveness, LockOwner, Partition, PartitionEffect, REPEAT_AFTER_MS,
    RESOLVE_AFTER_MS, RESOLVE_INHERITED_AFTER_MS,
};
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_store::tables::Access;
use quorate_txn::coordinator::DECIDE_MAX_MS;
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::protocol::{Decision, LockKey, LockRequest, ToCoordinator, ToPartition};

impl<M: StateMachine> Partition<M> {
    /// Logs a node's new incarnation, so that transactions of its earlier incarnations can no
    /// longer prepare.
    pub(crate) fn record_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        if !self.is_led_here() || self.replica.incarnation_of(node) >= Some(incarnation) {
            return;
        }
        let mutation = Mutation::Began(node, incarnation);
        match &mut self.pipeline {
            Some(pipeline) => pipeline.propose(mutation, Completion::Nothing),
            None => {
                let timestamp = self.replica.last_timestamp();
                self.replica.apply(mutation, timestamp, &mut Vec::new());
            }
        }
    }

    /// Handles a node that has become unreachable or unresponsive, or has restarted. Releases the
    /// unlogged locks of its transactions, so their confirmations will fail. Queued requests get an
    /// explicit rejection, because the node may come back.
    pub(crate) fn coordinator_lost(&mut self, node: NodeId, effects: &mut Vec<PartitionEffect>) {
        if !enabled(Rule::UnloggedLocksGoWithCoordinator) {
            return;
        }
        let lost = |txn: &TxnId| txn.node == node;
        let held = self.held.iter().filter(|(txn, held)| lost(txn) && held.unlogged.is_some());
        let held: Vec<TxnId> = held.map(|(txn, _)| *txn).collect();
        let waiting: Vec<TxnId> = self.tickets.keys().copied().filter(lost).collect();
        for txn in held {
            self.release(txn, effects);
        }
        for txn in waiting {
            self.release(txn, effects);
            self.refuse(txn, effects);
        }
    }

    /// Runs periodic maintenance of the commit protocol. Sends buffered confirmations and expires
    /// watches. A leader also resolves old intents, queries old unlogged locks, and resends direct
    /// votes and unconfirmed commits.
    pub fn tick(&mut self, now: Now, liveness: &Liveness, effects: &mut Vec<PartitionEffect>) {
        self.serve_follower_reads(now, effects);
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.prune_pending();
        }
        self.confirm_commits(effects);
        self.discard_stray_votes();
        self.sent_replies.evict(now.mono, |txn| self.replica.is_reported_finished(txn));
        let intents = self.replica.intents();
        self.intent_timers.retain(|txn, _| intents.contains_key(txn));
        self.inherited.retain(|txn| intents.contains_key(txn));
        self.is_stuck = false;
        if !self.is_led_here() {
            self.replica.expire_watches(self.replica.last_timestamp());
            return;
        }
        let timestamp = self.timestamp(now);
        self.replica.expire_watches(timestamp);
        let locks = &self.locks;
        self.replica
            .waiters_mut()
            .tick(timestamp, |table, key| locks.blocks(table, key, Access::Write));
        if self.held.is_empty() && self.replica.outcomes().is_empty() {
            return;
        }
        self.query_stale_locks(now, effects);
        self.resend_commits(now, timestamp, effects);
        let aged = &mut self.intent_timers;
        // Returns an intent's age and whether a message about it is due. The first is due `first`
        // ms after this leader saw the intent, and later ones at the retry interval.
        let mut due = |txn: &TxnId, timestamped: Millis, first: u64| {
            let since = match enabled(Rule::IntentsAgeHere) {
                true => now.mono,
                false => (now.mono + timestamped.0).saturating_sub(now.wall.0),
            };
            let fresh = IntentTimer { since, next: since.saturating_add(first) };
            let IntentTimer { since, next } = *aged.entry(*txn).or_insert(fresh);
            (now.mono.saturating_sub(since), now.mono >= next)
        };
        let (mut query, mut late) = (Vec::new(), Vec::new());
        // An intent without locks has finished, and its marker is about to be logged.
        let open = self.replica.intents().iter().filter(|(txn, _)| self.held.contains_key(txn));
        for (txn, intent) in open {
            let coordinator_lost =
                liveness.is_unavailable(txn.node) || liveness.has_exited(txn.node, txn.incarnation);
            let (timeout, first) = match self.inherited.contains(txn) {
                true => (RESOLVE_INHERITED_AFTER_MS, RESOLVE_INHERITED_AFTER_MS),
                false => (RESOLVE_AFTER_MS, REPEAT_AFTER_MS),
            };
            let (age, due) = due(txn, intent.since, first);
            self.is_stuck |= age >= DECIDE_MAX_MS;
            let old = age >= timeout || self.polls.contains_key(txn);
            if (old || coordinator_lost) && due && enabled(Rule::OldIntentsQueryPrimary) {
                query.push((*txn, intent.primary, intent.primary_incarnation));
            } else if due && intent.is_direct {
                late.push(*txn);
            }
        }
        for txn in late {
            self.schedule_retry(txn, now.mono);
            self.cast_vote(txn, false);
        }
        self.send_votes(effects);
        for (txn, primary, primary_incarnation) in query {
            self.schedule_retry(txn, now.mono);
            if primary == self.id && self.is_in_doubt(txn) {
                self.poll(txn, effects);
            } else if primary == self.id {
                self.propose_decision(txn, Decision::Abort, now, effects);
            } else if liveness.primary_lost_state(primary, primary_incarnation) {
                self.query_status(txn, liveness, effects);
                self.conclude(txn, now, liveness, effects);
            } else {
                let query = ToPartition::Resolve { txn, requester: self.id, primary_incarnation };
                effects.push(PartitionEffect::Partition(primary, query));
            }
        }
    }

    /// Returns an error if a request for these locks should fail instead of waiting. There are two
    /// cases:
    ///
    /// - A long-running script holds one of the locks.
    /// - The request covers the whole partition while an intent is stuck in doubt. Requests for all
    ///   other keys would queue behind it.
    pub(crate) fn fail_fast_reason(&self, lock_requests: &[LockRequest]) -> Option<Refusal> {
        let conflicts = |txn: &TxnId| {
            lock_requests.iter().any(|lock_request| self.locks.is_blocked_by(*txn, lock_request))
        };
        if self.busy.iter().any(conflicts) {
            return Some(Refusal::Busy);
        }
        (self.is_stuck
            && lock_requests.iter().any(|lock_request| lock_request.key == LockKey::Whole))
        .then_some(Refusal::Locked)
    }

    /// Returns the rejection for a message whose lock request should fail instead of waiting.
    pub(crate) fn fail_fast_reply(&self, message: &ToPartition) -> Option<PartitionEffect> {
        let (txn, part) = message.part().filter(|_| self.is_stuck || !self.busy.is_empty())?;
        let answer = match self.fail_fast_reason(&locks_for_part::<M>(part))? {
            Refusal::Busy if !self.busy.contains(&txn) => ToCoordinator::Busy { txn },
            Refusal::Locked if !self.held.contains_key(&txn) => ToCoordinator::Stuck { txn },
            _ => return None,
        };
        Some(PartitionEffect::Coordinator(txn.node, answer))
    }

    /// Resends commits that have been unconfirmed for the retry interval. Most are confirmed in
    /// time, so they share one timer.
    fn resend_commits(&mut self, now: Now, timestamp: Millis, effects: &mut Vec<PartitionEffect>) {
        if now.mono < self.repeat_at || !enabled(Rule::PrimaryDrives) {
            return;
        }
        for (txn, participant, since) in self.replica.outcomes().unconfirmed() {
            if since.0.saturating_add(REPEAT_AFTER_MS) <= timestamp.0 {
                self.repeat_at = now.mono.saturating_add(REPEAT_AFTER_MS);
                self.send_decision(txn, Decision::Commit, participant, effects);
            }
        }
    }

    fn schedule_retry(&mut self, txn: TxnId, mono: u64) {
        if let Some(aged) = self.intent_timers.get_mut(&txn) {
            aged.next = mono.saturating_add(REPEAT_AFTER_MS);
        }
    }

    /// Queries the Coordinator about unlogged locks that have been held for a long time. A delayed
    /// lock request may reach a new leader after the attempt's outcome was sent to the previous
    /// leader.
    fn query_stale_locks(&mut self, now: Now, effects: &mut Vec<PartitionEffect>) {
        let is_forgotten = |held: &LockOwner| {
            let old = now.mono >= held.since.saturating_add(RESOLVE_AFTER_MS);
            held.unlogged.is_some() && old && enabled(Rule::OldLocksQueryCoordinator)
        };
        let forgotten = self.held.iter().filter(|(_, held)| is_forgotten(held));
        for txn in forgotten.map(|(txn, _)| *txn).collect::<Vec<_>>() {
            if let Some(held) = self.held.get_mut(&txn) {
                held.since = now.mono;
            }
            let query = ToCoordinator::QueryStatus { txn, requester: self.id };
            effects.push(PartitionEffect::Coordinator(txn.node, query));
        }
    }
}
