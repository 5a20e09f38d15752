//! Interactive transactions: this node reads the locked keys and then chooses the next step.
//!
//! ```text
//!  Lock ─▶ all Granted ─▶ choose ─▶ Commit ─▶ Prepare, or if read-only, Confirm the locks
//!               ▲            │
//!               └── Extend ──┘
//! ```
//!
//! For a Lua script, the *client* chooses: the code on this node that runs the script. For a
//! command such as `RENAME`, the Coordinator's [`Evaluate`](super::Evaluate) does.
//!
//! The keys may not be known in advance. For example, a script reads `a`, finds the name `b` in it,
//! and extends its locks to `b`. It keeps `a` locked, so that the value stays valid. If an older
//! transaction holds `b` and needs `a`, the younger script's attempt aborts, which prevents a
//! deadlock.
//!
//! The next attempt locks all keys requested so far, here `a` and `b`. The client detects the
//! restart by the new attempt id.

use super::steps::{LockedRead, NextStep};
use super::timestamp::LockRound;
use super::{Phase, Transactions, Txn, TxnEffect};
use crate::protocol::{LockKey, Mode, ReadKind, ToPartition, TxnPart, TxnRequest};
use quorate_base::ids::{Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::{Answered, StateMachine};
use quorate_batch::refusal::Refusal;
use quorate_batch::tag::TagSubject;
use quorate_batch::{Batch, Replies};
use std::collections::BTreeMap;

impl Txn {
    /// Returns whether the transaction holds all requested locks and is waiting for its client.
    pub(super) fn is_waiting_for_client(&self) -> bool {
        matches!(&self.phase, Phase::Locking { waiting, .. } if waiting.is_empty())
    }
}

fn is_whole(part: &TxnPart) -> bool {
    part.locks.iter().any(|lock_request| lock_request.key == LockKey::Whole)
}

/// Derives a command's reply and each partition's operations from the replies to its queries.
fn conclude<M: StateMachine>(request: &TxnRequest, reads: &[LockedRead]) -> NextStep {
    let mut answers = Vec::new();
    for ((_, part), LockedRead { replies, .. }) in request.parts.iter().zip(reads) {
        let count = part.batch.len().min(replies.len());
        let answer = |at| Answered { op: part.batch.op(at), reply: replies.get(at) };
        answers.extend((0..count).map(answer));
    }
    let mut replies = Replies::default();
    let mut follows: BTreeMap<PartitionId, Batch> = BTreeMap::new();
    if let Some(op) = request.coordinator_ops.iter().next() {
        M::conclude(&op, &answers, &mut replies.bytes, &mut |head, args| {
            follows.entry(head.partition).or_default().push(head, args.iter().copied());
        });
    }
    replies.end();
    NextStep::Commit(follows, replies)
}

/// Makes every participant log the replies of a commit, if the request comes from a proxy. Even a
/// commit without writes then needs a prepare.
fn with_receipts(mut step: NextStep, request: &TxnRequest) -> NextStep {
    if let (NextStep::Commit(writes, replies), Some(tag)) =
        (&mut step, &request.coordinator_ops.tag)
    {
        let mut tag = tag.clone();
        if let TagSubject::Part(_, receipt) = &mut tag.subject {
            receipt.replies = Some(replies.clone());
        }
        for (id, _) in &request.parts {
            writes.entry(*id).or_default().tag = Some(tag.clone());
        }
    }
    step
}

impl<M: StateMachine> Transactions<M> {
    /// Performs the client's next step. A step for an attempt that is no longer current is ignored.
    pub fn step(&mut self, id: TxnId, step: NextStep, now: Now, effects: &mut Vec<TxnEffect>) {
        let waited = self.timeout_clock.advance(now.mono);
        let Some(txn) = self.active.current(id).filter(|txn| txn.is_waiting_for_client()) else {
            return;
        };
        // Each step starts a new wait.
        (txn.deadline, txn.leaderless_since) = (waited.saturating_add(txn.wait_ms), None);
        self.perform(id, step, now, effects);
    }

    /// Passes the grants of a complete round to the code that chooses the next step.
    pub(super) fn on_read(
        &mut self,
        id: TxnId,
        kind: ReadKind,
        is_consistent: bool,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let txn = self.active.txn_mut(id.sequence);
        let (_, grants) = txn.phase.lock_round();
        let reads = txn.request.parts.iter().zip(grants.values_mut());
        let reads = reads.map(|((partition, part), grant)| LockedRead {
            partition: *partition,
            is_whole: is_whole(part),
            timestamp: if enabled(Rule::LeadersDecideExpiry) { grant.timestamp } else { now.wall },
            received_at: grant.received,
            is_consistent,
            is_held: grant.expiries.is_held,
            snapshots: std::mem::take(&mut grant.snapshots),
            replies: std::mem::take(&mut grant.replies),
        });
        let reads: Vec<LockedRead> = reads.collect();
        let step = match kind {
            ReadKind::Shared => return effects.push(TxnEffect::KeysLocked(txn.client, id, reads)),
            ReadKind::Replies => conclude::<M>(&txn.request, &reads),
            ReadKind::Copies => self.evaluator.evaluate(&txn.request.coordinator_ops, reads),
        };
        let step = with_receipts(step, &txn.request);
        self.perform(id, step, now, effects);
    }

    fn perform(&mut self, id: TxnId, step: NextStep, now: Now, effects: &mut Vec<TxnEffect>) {
        let txn = self.active.txn_mut(id.sequence);
        let (_, grants) = txn.phase.lock_round();
        match step {
            NextStep::Extend(more) => self.extend(id, more, now, effects),
            NextStep::Refresh => {
                self.request_locks(id.sequence, LockRound::new(now), None, effects)
            }
            NextStep::Commit(writes, replies) if writes.is_empty() => {
                self.confirm(id, Some(replies), effects);
            }
            NextStep::Commit(writes, replies) => {
                // A table may have closed or split since its keys were locked. Its writes are then
                // addressed to a partition that is not a participant, and could not commit.
                let parts = &txn.request.parts;
                let is_foreign =
                    |id: &&_| parts.binary_search_by_key(*id, |(part, _)| *part).is_err();
                if let Some(&other) = writes.keys().find(is_foreign) {
                    let refusal = if other.is_closed() {
                        Refusal::NoLeader(other)
                    } else {
                        Refusal::Replaced
                    };
                    return self.refuse(id.sequence, refusal, effects);
                }
                // With all locks held, the commit waits only for disks, so it does not fail fast.
                txn.deadline = txn.deadline.saturating_add(self.wait_ms - txn.wait_ms);
                let grants = std::mem::take(grants);
                self.prepare(id.sequence, &grants, Some((writes, replies)), effects);
            }
            NextStep::Busy => effects.extend(txn.request.parts.iter().map(|(partition, _)| {
                TxnEffect::Partition(*partition, ToPartition::Busy { txn: id })
            })),
            NextStep::Abort(refusal) => self.refuse(id.sequence, refusal, effects),
        }
    }

    fn extend(
        &mut self,
        id: TxnId,
        more: BTreeMap<PartitionId, TxnPart>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let txn = self.active.txn_mut(id.sequence);
        for (partition, part) in &more {
            let parts = &mut txn.request.parts;
            let at = parts.partition_point(|(other, _)| other < partition);
            if parts.get(at).is_none_or(|(other, _)| other != partition) {
                parts.insert(at, (*partition, TxnPart::default()));
            }
            parts[at].1.locks.extend_from_slice(&part.locks);
        }
        let work = &txn.request;
        if let Some(refusal) = self.routes.fail_fast_reason(work) {
            return self.refuse(id.sequence, refusal, effects);
        }
        // Key locks cannot be upgraded to a partition lock, so restart and take all locks again.
        if more.values().any(is_whole) || self.routes.first_leaderless(work).is_some() {
            self.abort(id.sequence, effects);
            return self.attempt(id.sequence, now, effects);
        }
        // Only a client retains the values of earlier rounds. Otherwise all keys are read again.
        let retains_values = work.mode == Mode::Interactive(ReadKind::Shared);
        let more = retains_values.then(|| Vec::from_iter(more));
        self.request_locks(id.sequence, LockRound::new(now), more.as_deref(), effects);
    }
}
