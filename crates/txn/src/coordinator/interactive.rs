//! Interactive transactions: the client looks at what the locked keys hold, and then says what follows.
//!
//! ```text
//!  Lock ─ all Granted ─▶ Shown ─▶ Extend ─ all Granted ─▶ Shown ─ .. ─▶ Commit ─▶ Prepare, or Confirm
//! ```
//!
//! Locks are kept while more are taken, at the same age, so wound-wait keeps it free of deadlocks. An attempt
//! that is aborted begins again with all keys that it had; its client sees that by the id.

use super::timestamp::Round;
use super::{Phase, Transactions, Txn, TxnEffect};
use crate::protocol::{Granule, Lock, Mode, Prepared, Share, ToPartition};
use quorate_base::ids::{Millis, Now, PartitionId, TxnId};
use quorate_batch::machine::Machine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_store::key_state::KeyState;
use std::collections::BTreeMap;

/// What a partition shows of the keys that were asked for last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Showing {
    /// The partition.
    pub partition: PartitionId,
    /// Whether all of it is locked.
    pub is_whole: bool,
    /// What time it is for the keys.
    pub stamp: Millis,
    /// When the Coordinator heard so, by its monotonic clock.
    pub heard: u64,
    /// False if a key that was shown earlier may have expired since.
    pub is_consistent: bool,
    /// What they hold.
    pub images: Vec<KeyState>,
    /// The replies to the operations of the extension.
    pub replies: Replies,
}

/// What the client of an interactive transaction says once it was shown something.
#[derive(Debug)]
pub enum NextStep {
    /// Lock and show these too. Operations need the whole of their partition locked already.
    Extend(BTreeMap<PartitionId, Share>),
    /// Show all that is locked again, as of now.
    Refresh,
    /// Commit these operations on locked keys; there may be none.
    Commit(BTreeMap<PartitionId, Batch>),
    /// It takes long: others are to be refused the keys, not to wait for them.
    Busy,
    /// End without any effect, for this reason.
    Abort(Refusal),
}

impl Txn {
    /// Whether it holds all that it has asked for, and waits for its client.
    pub(super) fn is_shown(&self) -> bool {
        matches!(&self.phase, Phase::Locking { waiting, .. } if waiting.is_empty())
    }

    /// Sends the grants of a complete round to the client.
    pub(super) fn show(&mut self, is_consistent: bool, effects: &mut Vec<TxnEffect>) {
        let Phase::Locking { grants, .. } = &mut self.phase else { return };
        let shown = self.work.shares.iter().zip(grants.values_mut());
        let shown = shown.map(|((partition, share), grant)| Showing {
            partition: *partition,
            is_whole: is_whole(share),
            stamp: grant.stamp,
            heard: grant.heard,
            is_consistent,
            images: std::mem::take(&mut grant.images),
            replies: std::mem::take(&mut grant.replies),
        });
        effects.push(TxnEffect::Shown(self.client, self.id, shown.collect()));
    }
}

fn is_whole(share: &Share) -> bool {
    share.claims.iter().any(|claim| claim.granule == Granule::Whole)
}

impl<M: Machine> Transactions<M> {
    /// Goes on with an interactive transaction. A step of an attempt that is over is ignored.
    pub fn step(&mut self, id: TxnId, step: NextStep, now: Now, effects: &mut Vec<TxnEffect>) {
        let (waited, commit_wait_ms) = (self.patience.look(now.mono), self.wait_ms);
        let Some(txn) = self.current(id).filter(|txn| txn.is_shown()) else { return };
        // Each step starts a new wait. A commit never fails fast, because it waits for disks.
        let wait_ms = if let NextStep::Commit(_) = step { commit_wait_ms } else { txn.wait_ms };
        (txn.until, txn.leaderless_since) = (waited.saturating_add(wait_ms), None);
        match step {
            NextStep::Extend(more) => self.extend(id, more, now, effects),
            NextStep::Refresh => {
                (txn.answers, txn.gathered) = Default::default();
                txn.round = Round::new(now);
                let all = txn.work.shares.iter().cloned().collect();
                self.ask_to_show(id, all, effects);
            }
            NextStep::Commit(writes) => self.commit_writes(id, writes, effects),
            NextStep::Busy => effects.extend(txn.work.shares.iter().map(|(partition, _)| {
                TxnEffect::Partition(*partition, ToPartition::Busy { txn: id })
            })),
            NextStep::Abort(refusal) => self.refuse(id.sequence, refusal, effects),
        }
    }

    fn extend(
        &mut self,
        id: TxnId,
        more: BTreeMap<PartitionId, Share>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let Some(txn) = self.current(id) else { return };
        txn.round = Round::new(now);
        txn.round.is_extension = true;
        for (partition, share) in &more {
            let shares = &mut txn.work.shares;
            let at = shares.partition_point(|(other, _)| other < partition);
            if shares.get(at).is_none_or(|(other, _)| other != partition) {
                shares.insert(at, (*partition, Share::default()));
            }
            shares[at].1.claims.extend_from_slice(&share.claims);
        }
        let Some(work) = self.active.get(&id.sequence).map(|txn| &txn.work) else { return };
        if let Some(refusal) = self.hopeless(work) {
            return self.refuse(id.sequence, refusal, effects);
        }
        let is_out_of_reach = self.lacking(work, true).or_else(|| self.silent(work)).is_some();
        // Locks on keys do not become one on the whole partition: all are taken anew.
        if is_out_of_reach || more.values().any(is_whole) {
            self.abort(id.sequence, effects);
            return self.attempt(id.sequence, now, effects);
        }
        self.ask_to_show(id, more, effects);
    }

    fn ask_to_show(
        &mut self,
        id: TxnId,
        shares: BTreeMap<PartitionId, Share>,
        effects: &mut Vec<TxnEffect>,
    ) {
        let done_below = self.done_below();
        let Some(txn) = self.current(id) else { return };
        let Phase::Locking { waiting, grants } = &mut txn.phase else { return };
        for (partition, share) in shares {
            let mode = Mode::Interactive { may_refer: true };
            let lock =
                Box::new(Lock { txn: id, age: txn.age, mode, share, done_below, pinned: None });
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
            let share = Share::from(writes.remove(partition).unwrap_or_default());
            (*partition, Some((grant.term, grant.stamp)), Prepared::Share(share))
        });
        self.prepare_granted(id, work.collect(), Replies::default(), effects);
    }
}
