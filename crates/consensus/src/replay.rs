//! Replay of the committed part of the on-disk log at startup, in chunks.
//!
//! Raft need not persist the commit index, because the next leader supplies it. Until then,
//! however, a restarted replica could apply nothing. It would hold its whole log in memory, and the
//! log can be as large as the data.
//!
//! So a replica writes a *checkpoint* of its commit index after every
//! [`retain_bytes`](GroupConfig::retain_bytes) of committed entries. With a snapshot at entry 100,
//! a checkpoint at 900 and a log up to 950, startup applies entries 101 to 900 chunk by chunk. Only
//! entries 901 to 950 wait in memory for a leader.
//!
//! A checkpoint covers only entries that precede it in the on-disk log. A crash removes a suffix of
//! that log, so a checkpoint never outlives its entries.

use super::output::{Committed, Output};
use super::recover::decode_state;
use super::{Group, GroupConfig, Recovered};
use crate::recover::write_state;
use bytes::Bytes;
use quorate_base::error::Damaged;
use quorate_base::ids::Now;

impl Recovered {
    /// Returns the index up to which the on-disk entries are known to be committed.
    pub fn checkpoint(&self) -> u64 {
        self.state.as_deref().and_then(decode_state).map_or(0, |state| state.commit)
    }

    /// Raises the checkpoint, because the caller has other proof that this entry is committed.
    pub fn raise_checkpoint(&mut self, index: u64) {
        let state = self.state.as_deref().and_then(decode_state).unwrap_or_default();
        self.state = Some(Bytes::copy_from_slice(&write_state(&state, state.commit.max(index))));
    }

    /// Returns the index of the last entry that the state machine includes, or 0.
    pub fn applied(&self) -> u64 {
        self.replayed.as_ref().or(self.snapshot.as_ref()).map_or(0, |meta| meta.index)
    }

    /// Decodes the on-disk entries that follow [`Recovered::applied`], up to the checkpoint at
    /// most, and counts them as applied. The caller must apply the result to its state machine.
    ///
    /// # Errors
    /// Fails if an entry is corrupt or does not continue the log.
    pub fn replay(
        &mut self,
        setup: &GroupConfig,
        entries: Vec<(u64, Bytes)>,
    ) -> Result<Vec<Committed>, Damaged> {
        let (first, last) = (self.applied() + 1, entries.last().map(|(index, _)| *index));
        assert!(last <= Some(self.checkpoint()), "only committed entries are replayed");
        let snapshot = self.replayed.clone().or_else(|| self.snapshot.clone());
        // A temporary group checks the chain of terms, and follows the membership changes.
        let chunk = Recovered { snapshot, entries, ..Recovered::default() };
        let (mut group, mut out) = (Group::recover(setup, chunk, 0, true)?, Output::default());
        group.drive(Now::default(), &mut out);
        let Some(last) = last.filter(|last| *last >= first && *last == group.last_index()) else {
            let missing = group.last_index() + 1;
            return Err(Damaged(format!("committed entry {missing} is missing from the log")));
        };
        group.applied(last);
        self.replayed = group.snapshot_meta();
        Ok(out.committed)
    }
}
