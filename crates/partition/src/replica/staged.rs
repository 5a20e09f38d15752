//! Staged writes: the effects of a long script, which every replica applies in many short steps.
//!
//! A million writes in one entry would stall each replica's thread for seconds. The leader instead
//! logs them in *chunks*, which the replicas only store, and then logs a *step* for each chunk, at
//! which they run it:
//!
//! ```text
//! entry 7   stage chunk 1, stage chunk 2
//! entry 8   SET other 1
//! entry 9   stage chunk 3, step           the script has committed; chunk 1 runs
//! entry 10  INCR other, step              chunk 2 runs
//! entry 11  step                          chunk 3 runs, and the leader unlocks the script's keys
//! ```
//!
//! The first step is the commit point. From then on the tables contain a part of the script, so
//! nobody may read its keys until the last step:
//!
//! - The script's leader keeps the keys locked.
//! - A new leader locks the keys of the remaining chunks, and logs their steps. It discards
//!   uncommitted chunks.
//! - A restore, a standby and a partition that gives up its log call [`Replica::finish_staged`]. The
//!   entries between the steps concern other keys, so running the chunks early gives the same result.
//!
//! The chunks are replicated state, so a snapshot or a digest can be taken between any two steps.

use super::Replica;
use bytes::Bytes;
use quorate_base::error::Damaged;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::Layout;
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::StateMachine;
use std::collections::VecDeque;

/// The unapplied chunks of at most one script, each with [`EncodedOps`].
#[derive(Clone, Debug, Default)]
pub struct StagedWrites {
    pub(super) chunks: VecDeque<Bytes>,
    /// Whether a chunk has been applied, so that the remaining ones must follow.
    pub(super) is_committed: bool,
}

impl StagedWrites {
    /// Returns whether there is no chunk.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns whether the tables contain some of a script's writes, but not all.
    pub fn is_partly_applied(&self) -> bool {
        self.is_committed && !self.is_empty()
    }

    /// Drops all chunks.
    pub(crate) fn discard(&mut self) {
        *self = StagedWrites::default();
    }

    /// Calls `visit` with each key that the chunks use. Returns false if they may use other keys
    /// too, as `FLUSHDB` does.
    pub(crate) fn visit_keys<M: StateMachine>(
        &self,
        mut visit: impl FnMut(TableIndex, &[u8]),
    ) -> bool {
        let (mut layout, mut are_named) = (Layout::default(), true);
        for chunk in &self.chunks {
            let ops = EncodedOps::read(chunk, 0).and_then(|ops| ops.decode(&mut layout).ok());
            let Some(ops) = ops else { unreachable!("a chunk is validated before it is stored") };
            for op in ops.iter() {
                let mut has_keys = false;
                M::keys(&op, &mut |table, key| {
                    has_keys = true;
                    visit(table, key);
                });
                are_named &= has_keys;
            }
        }
        are_named
    }

    /// Stores a chunk that comes from a log entry or a snapshot.
    ///
    /// # Errors
    /// Fails if the chunk is malformed, or has an operation that `M` does not know.
    pub(crate) fn push_checked<M: StateMachine>(&mut self, chunk: &[u8]) -> Result<(), Damaged> {
        let mut layout = Layout::default();
        let ops = EncodedOps::read(chunk, 0).and_then(|ops| ops.decode(&mut layout).ok());
        if !ops.is_some_and(|ops| M::knows_all(ops.heads(0, ops.len()))) {
            return Err("malformed staged writes".into());
        }
        self.chunks.push_back(Bytes::copy_from_slice(chunk));
        Ok(())
    }
}

impl<M: StateMachine> Replica<M> {
    /// Runs the remaining chunks of a committed script at once. The log's later steps then do
    /// nothing.
    ///
    /// A member of a raft group must not call this, because its digests would differ from the other
    /// members' digests.
    pub fn finish_staged(&mut self) {
        while self.staged.is_partly_applied() {
            self.apply_staged(self.timestamp);
        }
    }

    /// Runs the first chunk, if there is one. Its writes carry their own timestamps.
    pub(super) fn apply_staged(&mut self, timestamp: Millis) {
        if let Some(chunk) = self.staged.chunks.pop_front() {
            self.engine.write_encoded(&chunk, timestamp);
        }
        self.staged.is_committed = !self.staged.is_empty();
    }
}
