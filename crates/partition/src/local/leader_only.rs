//! Partitions of a cache table with the `failover` option, whose current keys exist only in the
//! leader's memory.
//!
//! Such a partition has an ordinary raft group, which elects the leader and logs transactions. A
//! single write usually skips the log, and every leader starts with empty tables. To a client, a
//! failover looks like the eviction of all the partition's keys.
//!
//! A client never reads a value that a later acknowledged write has replaced:
//!
//! 1. A write skips the log only under the leader lease. Like a local read, it therefore precedes
//!    everything that a later leader does.
//! 2. A new leader clears its tables after it has applied all entries of earlier terms. The tables
//!    may hold logged writes that were overwritten later, or its own keys from an earlier term.
//! 3. A write skips the log only if no uncommitted write and no *intent* (prepared transaction)
//!    concerns its keys. Its reply could reveal the uncommitted write, and an intent needs its keys
//!    unchanged until it commits.
//! 4. An intent from an earlier term was prepared on keys that are gone, so replaying `INCR` would
//!    produce a value that never existed. Its keys are evicted before they are unlocked.
//! 5. Followers serve no reads.

use super::LocalReplica;
use quorate_base::ids::{Now, TableIndex};
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine};
use quorate_store::tables::Access;
use quorate_txn::protocol::{LockKey, LockRequest};

impl<M: StateMachine> LocalReplica<M> {
    /// Returns whether a write on unlocked keys may run without a log entry.
    #[inline(never)]
    pub(super) fn may_skip_log(&mut self, op: &Op<'_>, now: Now) -> bool {
        let mut may_skip = M::scope(op.head.code) == Scope::Keys
            && !M::has_dynamic_keys(op)
            && self.has_lease(now);
        // The catalog table survives a failover, so only writes of client keys may skip the log.
        let mut has_keys = false;
        M::keys(op, &mut |table, key| {
            has_keys = true;
            may_skip =
                may_skip && table != TableIndex::CATALOG && self.is_absent_from_log(table, key);
        });
        may_skip && has_keys
    }

    /// Returns whether no uncommitted write and no intent concerns the key.
    pub(super) fn is_absent_from_log(&mut self, table: TableIndex, key: &[u8]) -> bool {
        let hash = self.replica.tables().hasher().hash(key);
        !self.replica.tables_mut().undo.affects(table, hash)
            && !self.replica.txns.locks_key(table, key)
    }

    /// Removes all keys of the client tables.
    pub(crate) fn discard_keys(&mut self) {
        let timestamp = self.replica.last_timestamp();
        let tables = self.replica.tables_mut();
        tables.keyspace.is_ephemeral = true;
        tables.begin(timestamp, Access::Write);
        tables.clear_all();
    }

    /// Removes the keys that an inherited intent may have written.
    pub(crate) fn discard_inherited_writes(&mut self, lock_requests: &[LockRequest]) {
        let timestamp = self.replica.last_timestamp();
        for lock_request in
            lock_requests.iter().filter(|lock_request| lock_request.access == Access::Write)
        {
            match &lock_request.key {
                LockKey::Key(TableIndex::CATALOG, _) => {}
                LockKey::Key(table, key) => {
                    self.replica.tables_mut().evict(*table, key, false, timestamp)
                }
                LockKey::Whole => self.discard_keys(),
            }
        }
    }
}
