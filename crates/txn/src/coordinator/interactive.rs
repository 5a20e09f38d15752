//! Interactive transactions: the client reads the locked keys and then chooses the next step. Lua
//! scripts run this way.
//!
//! ```text
//!  Lock ─ all Granted ─▶ client ─▶ Extend ─ all Granted ─▶ client ─ .. ─▶ Commit ─▶ Prepare or Confirm
//! ```
//!
//! The transaction holds its locks while it acquires more, all with the same age, so wound-wait
//! prevents deadlock. An aborted attempt restarts with all keys requested so far. The client
//! detects the restart by the new attempt id.

use super::timestamp::Round;
use super::{Phase, Transactions, Txn, TxnEffect};
use crate::protocol::{Lock, LockKey, Mode, Prepared, ToPartition, TxnPart};
use quorate_base::ids::{Millis, Now, PartitionId, TxnId};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_store::key_state::KeyState;
use std::collections::BTreeMap;

/// One partition's response to the latest lock request of an interactive transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedRead {
    /// The partition that granted the locks.
    pub partition: PartitionId,
    /// Whether the whole partition is locked.
    pub is_whole: bool,
    /// The timestamp at which the keys were read.
    pub timestamp: Millis,
    /// The time at which the Coordinator received the grant, on its monotonic clock.
    pub received_at: u64,
    /// False if a key from an earlier read may have expired since, so that all keys must be read
    /// again.
    pub is_consistent: bool,
    /// Whether the partition has a hold, so that nothing expires.
    pub is_held: bool,
    /// Snapshots of the keys.
    pub snapshots: Vec<KeyState>,
    /// The replies to the operations in the request.
    pub replies: Replies,
}

/// The client's next step in an interactive transaction, after it has received the locked keys.
#[derive(Debug)]
pub enum NextStep {
    /// Lock and read these keys too. A part may contain operations only if its whole partition is
    /// already locked.
    Extend(BTreeMap<PartitionId, TxnPart>),
    /// Read all locked keys again, at the current time.
    Refresh,
    /// Commit these operations on locked keys. The map is empty for a read-only transaction.
    Commit(BTreeMap<PartitionId, Batch>),
    /// The script is running long: reject other requests for its keys instead of queueing them.
    Busy,
    /// Abort for this reason, without any effect.
    Abort(Refusal),
}

impl Txn {
    /// Returns whether the transaction holds all requested locks and is waiting for its client.
    pub(super) fn is_waiting_for_client(&self) -> bool {
        matches!(&self.phase, Phase::Locking { waiting, .. } if waiting.is_empty())
    }

    /// Sends the grants of a complete round to the client.
    pub(super) fn send_reads(&mut self, is_consistent: bool, effects: &mut Vec<TxnEffect>) {
        let Phase::Locking { grants, .. } = &mut self.phase else { return };
        let shown = self.request.parts.iter().zip(grants.values_mut());
        let shown = shown.map(|((partition, part), grant)| LockedRead {
            partition: *partition,
            is_whole: is_whole(part),
            timestamp: grant.timestamp,
            received_at: grant.received,
            is_consistent,
            is_held: grant.expiries.is_held,
            snapshots: std::mem::take(&mut grant.snapshots),
            replies: std::mem::take(&mut grant.replies),
        });
        effects.push(TxnEffect::KeysLocked(self.client, self.id, shown.collect()));
    }
}

fn is_whole(part: &TxnPart) -> bool {
    part.locks.iter().any(|lock_request| lock_request.key == LockKey::Whole)
}

impl<M: StateMachine> Transactions<M> {
    /// Performs the client's next step. A step for an attempt that is no longer current is ignored.
    pub fn step(&mut self, id: TxnId, step: NextStep, now: Now, effects: &mut Vec<TxnEffect>) {
        let waited = self.timeout_clock.advance(now.mono);
        let Some(txn) = self.current(id).filter(|txn| txn.is_waiting_for_client()) else { return };
        // Each step starts a new wait.
        (txn.deadline, txn.leaderless_since) = (waited.saturating_add(txn.wait_ms), None);
        match step {
            NextStep::Extend(more) => self.extend(id, more, now, effects),
            NextStep::Refresh => {
                (txn.answers, txn.gathered) = Default::default();
                txn.round = Round::new(now);
                let all = txn.request.parts.iter().cloned().collect();
                self.request_reads(id, all, effects);
            }
            NextStep::Commit(writes) => self.commit_writes(id, writes, effects),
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
        let Some(txn) = self.current(id) else { return };
        txn.round = Round::new(now);
        txn.round.is_extension = true;
        for (partition, part) in &more {
            let parts = &mut txn.request.parts;
            let at = parts.partition_point(|(other, _)| other < partition);
            if parts.get(at).is_none_or(|(other, _)| other != partition) {
                parts.insert(at, (*partition, TxnPart::default()));
            }
            parts[at].1.locks.extend_from_slice(&part.locks);
        }
        let Some(work) = self.active.get(&id.sequence).map(|txn| &txn.request) else { return };
        if let Some(refusal) = self.fail_fast_reason(work) {
            return self.refuse(id.sequence, refusal, effects);
        }
        let is_out_of_reach =
            self.first_unreachable(work, true).or_else(|| self.first_suspected(work)).is_some();
        // Key locks cannot be upgraded to a partition lock, so restart and take all locks again.
        if is_out_of_reach || more.values().any(is_whole) {
            self.abort(id.sequence, effects);
            return self.attempt(id.sequence, now, effects);
        }
        self.request_reads(id, more, effects);
    }

    fn request_reads(
        &mut self,
        id: TxnId,
        parts: BTreeMap<PartitionId, TxnPart>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let done_below = self.done_below();
        let Some(txn) = self.current(id) else { return };
        let Phase::Locking { waiting, grants } = &mut txn.phase else { return };
        for (partition, part) in parts {
            let mode = Mode::Interactive { allows_follower_reads: true };
            let lock = Box::new(Lock {
                txn: id,
                age: txn.age,
                mode,
                part,
                done_below,
                pinned: None,
                allowance: 0,
            });
            let message = match grants.get(&partition) {
                Some(grant) => ToPartition::Extend(lock, grant.term),
                None => ToPartition::Lock(lock),
            };
            waiting.push(partition);
            effects.push(TxnEffect::Partition(partition, message));
        }
    }

    fn commit_writes(
        &mut self,
        id: TxnId,
        mut writes: BTreeMap<PartitionId, Batch>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.current(id) else { return };
        let Phase::Locking { grants, .. } = &mut txn.phase else { return };
        let grants = std::mem::take(grants);
        if writes.is_empty() {
            return self.confirm(id, grants, Some(Replies::default()), effects);
        }
        let work = grants.iter().map(|(partition, grant)| {
            let part = TxnPart::from(writes.remove(partition).unwrap_or_default());
            (*partition, Some((grant.term, grant.timestamp)), Prepared::Part(part))
        });
        self.prepare_granted(id, work.collect(), Replies::default(), effects);
    }
}
