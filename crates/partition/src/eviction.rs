//! The removal of keys that the Bucket has chosen to evict.
//!
//! Like an expiry, an eviction is a logged mutation, so all replicas stay identical. A locked key is
//! never evicted.

use crate::Partition;
use crate::proposals::{Completion, ProposalPipeline};
use crate::replica::Mutation;
use quorate_base::ids::{Now, TABLES, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_store::tables::Access;
use std::collections::VecDeque;

/// The evictions that a leader has proposed and not yet applied. Their memory counts as free;
/// otherwise every round would evict for the same excess again.
#[derive(Debug, Default)]
pub(crate) struct ProposedEvictions {
    /// Each eviction's number among the proposed mutations, its table, and its size in bytes.
    queue: VecDeque<(u64, TableIndex, usize)>,
    bytes: [usize; TABLES],
}

impl ProposedEvictions {
    /// Returns the bytes that the unapplied evictions will free in each table.
    #[inline]
    pub(crate) fn unapplied(&mut self, pipeline: Option<&ProposalPipeline>) -> &[usize; TABLES] {
        let is_resolved = |number| pipeline.is_none_or(|pipeline| pipeline.has_resolved(number));
        while let Some((_, table, bytes)) = self.queue.pop_front_if(|first| is_resolved(first.0)) {
            self.bytes[table.index()] -= bytes;
        }
        &self.bytes
    }
}

impl<M: StateMachine> Partition<M> {
    /// Removes a key of `bytes` bytes, or proposes its removal. Returns false if the key is locked.
    /// Call this only on the leader.
    #[inline]
    pub(crate) fn evict(
        &mut self,
        table: TableIndex,
        key: &[u8],
        only_expiring: bool,
        bytes: usize,
        now: Now,
    ) -> bool {
        if !self.locks.is_empty() && self.locks.blocks(table, key, Access::Write) {
            return false;
        }
        let mutation = Mutation::Evict { table, key, only_expiring };
        let skips_log = self.is_leader_only && self.is_absent_from_log(table, key);
        let Some(pipeline) = self.pipeline.as_mut().filter(|_| !skips_log) else {
            let timestamp = self.timestamp(now);
            self.replica.apply(mutation, timestamp, &mut Vec::new());
            return true;
        };
        pipeline.propose(mutation, Completion::Nothing);
        self.evictions.queue.push_back((pipeline.proposed(), table, bytes));
        self.evictions.bytes[table.index()] += bytes;
        if let Some((pending, proposed)) = pipeline.pending() {
            pending.mark_unknown(table, self.replica.tables().hasher().hash(key), proposed);
        }
        true
    }
}
