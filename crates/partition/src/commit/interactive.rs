//! A participant's side of an interactive transaction: acquiring further locks and reading the
//! locked keys.
//!
//! Large values need not cross the network if the Coordinator's node has a replica. The leader
//! delegates the grant to that replica as a *follower read*, together with its applied index. The
//! keys are locked, so every replica that has reached that index has the same values. If the locks
//! are lost meanwhile, the transaction can neither prepare nor confirm.

use crate::{Partition, PartitionEffect, WaitingRequest};
use quorate_base::ids::{Millis, Now, Term, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::StateMachine;
use quorate_txn::lock_requests::locks_for_part;
use quorate_txn::protocol::{
    FollowerRead, Lock, LockKey, LockRequest, Mode, Ticket, ToCoordinator, ToPartition,
};

/// The total value size in bytes up to which the leader sends the values itself. That is cheaper
/// than waiting for a follower.
const SENT_BYTES_MAX: usize = if cfg!(test) || quorate_base::TESTING { 8 } else { 2 << 10 };

/// The time in ms that a follower waits to catch up before it requests that the leader send the
/// values.
const FOLLOWER_READ_TIMEOUT_MS: u64 = 200;

impl<M: StateMachine> Partition<M> {
    /// Handles a request for more locks from a transaction whose existing locks were granted in
    /// `term`.
    pub(super) fn on_extend(
        &mut self,
        (lock, term): (Box<Lock>, Term),
        ticket: Ticket,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        let txn = lock.txn;
        if self.tickets.contains_key(&txn) {
            return;
        }
        if self.held.get(&txn).is_none_or(|held| held.unlogged != Some(term)) {
            return match enabled(Rule::ExtensionsNeedTheirLocks) {
                true => self.refuse(txn, effects),
                false => self.on_lock(lock, ticket, now, effects),
            };
        }
        let mut lock_requests = locks_for_part::<M>(&lock.part);
        let has_all = self.locks.holds(&LockKey::Whole, txn);
        lock_requests.retain(|lock_request| !has_all && !self.locks.holds(&lock_request.key, txn));
        if self.conflict(txn, &lock_requests) {
            let age = lock.age;
            return self.queue(
                ticket,
                age,
                Some(txn),
                lock_requests,
                WaitingRequest::Extend(lock),
                effects,
            );
        }
        self.hold_more(&lock, &lock_requests);
        self.lock(lock, now, effects);
    }

    /// Continues a request for more locks after the lock manager has granted it.
    pub(crate) fn extended(
        &mut self,
        lock: Box<Lock>,
        lock_requests: &[LockRequest],
        now: Now,
        effects: &mut Vec<PartitionEffect>,
    ) {
        self.tickets.remove(&lock.txn);
        self.hold_more(&lock, lock_requests);
        let uncontended = self.locks.remove_waiter(lock_requests);
        self.report_uncontended(uncontended, effects);
        self.lock(lock, now, effects);
    }

    fn hold_more(&mut self, lock: &Lock, lock_requests: &[LockRequest]) {
        let Some(held) = self.held.get_mut(&lock.txn) else { return };
        lock_requests
            .iter()
            .for_each(|lock_request| self.locks.hold(lock_request, lock.txn, lock.age));
        held.lock_requests.extend_from_slice(lock_requests);
    }

    /// Returns the timestamp of a grant. The timestamp is frozen once a transaction locks the whole
    /// partition, so a key that it has listed cannot expire before it reads the value.
    pub(super) fn grant_timestamp(&mut self, lock: &Lock, now: Now) -> Millis {
        let timestamp = self.timestamp_for(lock.pinned, now);
        let Some(held) = self.held.get_mut(&lock.txn) else { return timestamp };
        if lock.part.locks.iter().any(|lock_request| lock_request.key == LockKey::Whole) {
            held.scan_timestamp = Some(timestamp);
        }
        held.scan_timestamp.unwrap_or(timestamp)
    }

    /// Returns the index that the replica on the Coordinator's node must apply to serve this grant,
    /// or `None` if the leader should serve it.
    pub(super) fn follower_read_index(&mut self, lock: &Lock) -> Option<u64> {
        let may_refer =
            lock.mode == Mode::Interactive { allows_follower_reads: true } && !self.is_leader_only;
        if !may_refer || lock.txn.node == self.node || !lock.part.batch.is_empty() {
            return None;
        }
        let tables = self.replica.tables();
        let bytes = lock.part.locks.iter().map(|lock_request| match &lock_request.key {
            LockKey::Key(table, key) => tables.value_bytes(*table, tables.hasher().hash(key), key),
            LockKey::Whole => 0,
        });
        let is_large = bytes.sum::<usize>() > SENT_BYTES_MAX;
        let group = self.pipeline.as_mut()?.group_mut();
        (is_large && group.send_commit_index(lock.txn.node)).then(|| group.applied_index())
    }

    /// Builds the message that delegates a grant to the replica on the Coordinator's node.
    pub(super) fn delegate_read(
        &self,
        lock: Lock,
        index: u64,
        timestamp: Millis,
    ) -> PartitionEffect {
        let node = lock.txn.node;
        let intents = self.replica.intents().iter().filter(|(_, intent)| intent.is_applied());
        let committed = intents.map(|(txn, _)| *txn).collect();
        let follower_read =
            FollowerRead { lock, index, committed, term: self.term, time: self.clock, timestamp };
        PartitionEffect::Replica(node, self.id, ToPartition::FollowerRead(Box::new(follower_read)))
    }

    /// Serves the delegated grants for which this replica has caught up, and returns timed-out ones
    /// to the leader.
    pub(crate) fn serve_follower_reads(&mut self, now: Now, effects: &mut Vec<PartitionEffect>) {
        let applied = self.pipeline.as_ref().map_or(0, |pipeline| pipeline.group().applied_index());
        for (follower_read, since) in std::mem::take(&mut self.follower_reads) {
            let FollowerRead { index, term, time, timestamp, .. } = follower_read;
            if applied >= index || !enabled(Rule::FollowerReadsWaitForTheLog) {
                if enabled(Rule::FollowerReadsCarryCommits) {
                    follower_read.committed.iter().for_each(|txn| self.replica.apply_early(*txn));
                }
                let Lock { txn, mode, part, .. } = follower_read.lock;
                let images = self.replica.key_snapshots(&part.locks, timestamp);
                let (partition, replies) = (self.id, Replies::default());
                let expiries = self.replica.expiries(&part.locks, mode, timestamp);
                let granted = ToCoordinator::Granted {
                    txn,
                    partition,
                    term,
                    time,
                    timestamp,
                    expiries,
                    replies,
                    images,
                };
                effects.push(PartitionEffect::Coordinator(txn.node, granted));
            } else if now.mono >= since.saturating_add(FOLLOWER_READ_TIMEOUT_MS) {
                let lock = Lock {
                    mode: Mode::Interactive { allows_follower_reads: false },
                    ..follower_read.lock
                };
                let again = ToPartition::Extend(Box::new(lock), term);
                effects.push(PartitionEffect::Partition(self.id, again));
            } else {
                self.follower_reads.push((follower_read, since));
            }
        }
    }

    /// Marks a transaction's script as long-running. Requests for its keys then fail instead of
    /// waiting.
    pub(super) fn on_busy(&mut self, txn: TxnId) {
        if self.held.contains_key(&txn) {
            self.busy.insert(txn);
        }
    }
}
