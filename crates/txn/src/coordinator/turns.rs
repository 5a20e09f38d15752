//! Transactions that write-lock a whole partition, such as `FLUSHDB`, take turns at their Coordinator.
//!
//! Locks are granted by age. If 1,000 clients requested the whole partition at once, a later `GET` would therefore
//! wait for 1,000 commits, and time out. These transactions can only run one at a time anyway. So they wait here
//! without a lock, and get their age when their turn begins. The `GET` then waits for about one per Coordinator.

use super::{Phase, Transactions, TxnEffect};
use crate::protocol::{LockKey, TxnPart};
use quorate_base::ids::{Now, PartitionId};
use quorate_batch::machine::{StateMachine, covers_partition};
use quorate_store::tables::Access;
use std::collections::BTreeSet;

/// The longest turn, in ms. If a transaction is stuck or runs a long script, the next one must reach the partition to
/// get the right error, such as `BUSY`.
const TURN_MAX_MS: u64 = 1_000;

/// The turns of one Coordinator. The turn of a finished transaction stays here until a begun turn ends.
#[derive(Debug, Default)]
pub(super) struct WholeLockTurns {
    /// The turns that have begun, each with its latest end on the monotonic clock.
    begun: Vec<(WholeLockTurn, u64)>,
    /// The other turns, in the order of their arrival. None overtakes an earlier one that shares a partition.
    queued: Vec<WholeLockTurn>,
}

#[derive(Debug)]
struct WholeLockTurn {
    sequence: u64,
    partitions: BTreeSet<PartitionId>,
}

fn writes_whole<M: StateMachine>(part: &TxnPart) -> bool {
    part.locks.iter().any(|lock| lock.key == LockKey::Whole && lock.access == Access::Write)
        || part
            .batch
            .iter()
            .any(|op| covers_partition::<M>(&op) && M::access(op.head.code) == Access::Write)
}

impl<M: StateMachine> Transactions<M> {
    /// Returns whether a transaction may request its locks. Otherwise it is [queued](Phase::Queued).
    ///
    /// Only a pause makes it wait again. After a wound it keeps its age, so it cannot starve.
    pub(super) fn take_turn(&mut self, sequence: u64, now: Now) -> bool {
        let txn = self.active.txn(sequence);
        let parts = txn.request.parts.iter().filter(|(_, part)| writes_whole::<M>(part));
        let mut partitions = parts.map(|(id, _)| *id).peekable();
        if partitions.peek().is_none()
            || txn.has_requested_turn && !matches!(txn.phase, Phase::Pausing { .. })
        {
            return true;
        }
        let turn = WholeLockTurn { sequence, partitions: partitions.collect() };
        let must_wait = (self.current_turns(now).chain(&self.turns.queued))
            .any(|other| !other.partitions.is_disjoint(&turn.partitions));
        let txn = self.active.txn_mut(sequence);
        txn.has_requested_turn = true;
        if must_wait {
            txn.phase = Phase::Queued;
            self.turns.queued.push(turn);
        } else {
            self.turns.begun.push((turn, now.mono + TURN_MAX_MS));
        }
        !must_wait
    }

    /// Starts the queued transactions whose turn has come, if another turn has ended.
    pub(super) fn pass_turns(&mut self, now: Now, effects: &mut Vec<TxnEffect>) {
        if self.current_turns(now).count() == self.turns.begun.len() {
            return;
        }
        let WholeLockTurns { mut begun, queued } = std::mem::take(&mut self.turns);
        begun.retain(|(turn, end)| now.mono < *end && self.is_running(turn));
        let mut taken =
            BTreeSet::from_iter(begun.iter().flat_map(|(turn, _)| &turn.partitions).copied());
        self.turns.begun = begun;
        for turn in queued {
            if self.active.get(turn.sequence).is_none() {
                continue;
            }
            if !taken.is_disjoint(&turn.partitions) {
                taken.extend(&turn.partitions);
                self.turns.queued.push(turn);
                continue;
            }
            self.clock += 1;
            self.active.txn_mut(turn.sequence).age.time = self.clock;
            self.attempt(turn.sequence, now, effects);
            if self.is_running(&turn) {
                taken.extend(&turn.partitions);
                self.turns.begun.push((turn, now.mono + TURN_MAX_MS));
            }
        }
    }

    fn current_turns(&self, now: Now) -> impl Iterator<Item = &WholeLockTurn> {
        let begun = self.turns.begun.iter().filter(move |(_, end)| now.mono < *end);
        begun.map(|(turn, _)| turn).filter(|turn| self.is_running(turn))
    }

    /// Returns whether the turn's transaction holds or awaits locks.
    fn is_running(&self, turn: &WholeLockTurn) -> bool {
        let txn = self.active.get(turn.sequence);
        txn.is_some_and(|txn| !matches!(txn.phase, Phase::Pausing { .. } | Phase::Queued))
    }
}
