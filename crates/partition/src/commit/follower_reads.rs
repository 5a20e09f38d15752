//! Reads of locked keys that a follower serves, for transactions such as scripts. A *grant* is the
//! answer to a lock request, and carries the keys' values.
//!
//! Large values need not cross the network if the node that coordinates the transaction has a
//! replica. Suppose that a script on node 2 locks `a` at the leader, node 1, which has applied
//! entry 40. Node 1 sends that index instead of the value, and node 2 reads its own replica once it
//! has applied entry 40 too. The lock keeps the two values equal. If the lock is lost meanwhile,
//! the transaction cannot commit.
//!
//! The replica must also have applied an entry of the leader's term or later. After a power loss on
//! a majority, it may have reached the index with entries that the leader has lost.

use super::CommitContext;
use crate::effect::PartitionEffect;
use crate::local::LocalReplica;
use quorate_base::ids::{Millis, Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::StateMachine;
use quorate_txn::protocol::{
    FollowerRead, Lock, LockKey, Mode, ReadKind, ToCoordinator, ToPartition,
};

/// The total value size in bytes up to which the leader sends the values itself. That is cheaper
/// than waiting for a follower.
const SENT_BYTES_MAX: usize = if cfg!(test) { 8 } else { 2 << 10 };

/// The time in ms that a follower waits to catch up before it requests that the leader send the
/// values.
const FOLLOWER_READ_TIMEOUT_MS: u64 = 200;

/// The grants that the leader has delegated to this replica, each with its monotonic arrival time
/// in ms.
#[derive(Debug, Default)]
pub(crate) struct FollowerReads(Vec<(FollowerRead, u64)>);

impl FollowerReads {
    pub(crate) fn push(&mut self, follower_read: FollowerRead, mono: u64) {
        self.0.push((follower_read, mono));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Serves the delegated grants for which this replica has caught up, and returns timed-out ones
    /// to the leader.
    pub(crate) fn serve<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        if self.0.is_empty() {
            return;
        }
        let group = local.kind.pipeline().map(|pipeline| pipeline.group());
        let (applied, applied_term) =
            group.map_or((0, 0), |group| (group.applied_index(), group.applied_term()));
        for (follower_read, since) in std::mem::take(&mut self.0) {
            let FollowerRead { index, term, time, timestamp, .. } = follower_read;
            if local.replica.comparison.divergence().is_some() {
                // The values may differ from the leader's.
                effects.push(decline(local.id, follower_read));
            } else if applied >= index && applied_term >= term.0
                || !enabled(Rule::FollowerReadsWaitForTheLog)
            {
                if enabled(Rule::FollowerReadsCarryCommits) {
                    // This replica may have to log these outcomes as the next leader.
                    for txn in follower_read.committed {
                        local.replica.apply_and_reply(txn, true);
                    }
                }
                let Lock { txn, mode, part, .. } = follower_read.lock;
                let images = local.replica.engine.key_snapshots(&part.locks, timestamp);
                let (partition, replies) = (local.id, Replies::default());
                let expiries = local.replica.engine.expiries(&part.locks, mode, timestamp);
                let granted = ToCoordinator::Granted {
                    txn,
                    partition,
                    term,
                    time,
                    timestamp,
                    expiries,
                    replies,
                    dropped: 0,
                    images,
                };
                effects.push(PartitionEffect::Coordinator(txn.node, granted));
            } else if now.mono >= since.saturating_add(FOLLOWER_READ_TIMEOUT_MS) {
                effects.push(decline(local.id, follower_read));
            } else {
                self.0.push((follower_read, since));
            }
        }
    }
}

/// Returns the message that makes the leader serve a delegated grant itself.
pub(crate) fn decline(partition: PartitionId, read: FollowerRead) -> PartitionEffect {
    let lock = Lock { mode: Mode::Interactive(ReadKind::Copies), ..read.lock };
    PartitionEffect::Partition(partition, ToPartition::Extend(Box::new(lock), read.term))
}

/// Returns the index that the replica on the Coordinator's node must apply to serve this grant,
/// or `None` if the leader should serve it.
pub(super) fn delegated_index<M: StateMachine>(
    local: &mut LocalReplica<M>,
    lock: &Lock,
) -> Option<u64> {
    let may_refer =
        lock.mode == Mode::Interactive(ReadKind::Shared) && !local.kind.is_leader_only();
    if !may_refer || lock.txn.node == local.node || !lock.part.batch.is_empty() {
        return None;
    }
    let tables = local.replica.tables();
    let bytes = lock.part.locks.iter().map(|lock_request| match &lock_request.key {
        LockKey::Key(table, key) => tables.keyspace.value_bytes_of(*table, key),
        LockKey::Whole => 0,
    });
    let is_large = bytes.sum::<usize>() > quorate_base::rules::limit(SENT_BYTES_MAX, 8);
    let group = local.kind.pipeline_mut()?.group_mut();
    (is_large && group.send_commit_index(lock.txn.node)).then(|| group.applied_index())
}

/// Delegates a grant to the replica on the Coordinator's node.
pub(super) fn delegate<M: StateMachine>(
    lock: Lock,
    index: u64,
    timestamp: Millis,
    cx: &mut CommitContext<'_, M>,
) {
    let (node, term, time) = (lock.txn.node, cx.local.term, cx.local.lamport);
    let intents = cx.local.replica.txns.intents().iter().filter(|(_, intent)| intent.is_applied());
    let committed = intents.map(|(txn, _)| *txn).collect();
    let read = Box::new(FollowerRead { lock, index, committed, term, time, timestamp });
    cx.effects.push(PartitionEffect::Replica(node, cx.local.id, ToPartition::FollowerRead(read)));
}
