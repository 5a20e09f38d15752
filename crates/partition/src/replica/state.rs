//! Operations on a replica's entire state: writing a snapshot, restoring one, and comparing
//! replicas.

use super::finished::CoordinatorHistory;
use super::{Intent, Outcome, Replica};
use quorate_base::error::Damaged;
use quorate_base::ids::{CoordinatorId, Millis, PartitionId, STORED_TABLES, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use quorate_batch::machine::StateMachine;
use quorate_cluster::comparison::Comparison;
use quorate_store::pages::{self, BlockKind, put_value};
use quorate_store::tables::{Access, CopyPurpose, Expires, Keyspace};
use serde::{Deserialize, Serialize};

/// The first bytes of a snapshot, which its format version follows.
pub(crate) const MAGIC: [u8; 4] = *b"QRSN";
pub(crate) const VERSION: u8 = 1;

/// The first block of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    /// The partition that the snapshot belongs to.
    pub partition: PartitionId,
    /// The timestamp of the latest mutation in the snapshot.
    pub timestamp: Millis,
    /// The number of items in each table, by range of slots.
    pub layouts: [Vec<(SlotRange, u64)>; STORED_TABLES],
    /// See [`Keyspace::is_flat`].
    pub is_flat: bool,
    /// Whether a split or merge had removed the keys.
    pub is_keyless: bool,
    /// See [`Replica::comparison`].
    pub comparison: Box<Comparison>,
}

impl SnapshotHead {
    /// Returns the number of items in each table.
    pub(crate) fn items(&self) -> [u64; STORED_TABLES] {
        self.layouts
            .each_ref()
            .map(|layout| layout.iter().map(|(_, items)| *items).fold(0, u64::saturating_add))
    }
}

impl<M: StateMachine> Replica<M> {
    /// Starts a snapshot of the committed state and appends the start of its stream to `out`. Any
    /// snapshot in progress is abandoned.
    pub fn begin_snapshot(&mut self, out: &mut Vec<u8>) {
        let mut layouts = [const { Vec::new() }; STORED_TABLES];
        let mut begin = |keyspace: &mut Keyspace| {
            for table in TableIndex::stored() {
                layouts[table.index()] = keyspace.snapshot_layout(table);
            }
            keyspace.begin_copy(CopyPurpose::Snapshot);
        };
        match enabled(Rule::SnapshotsAreCommitted) {
            true => self.engine.tables.as_committed(begin),
            false => begin(&mut self.engine.tables.keyspace),
        }
        out.extend_from_slice(&MAGIC);
        out.push(VERSION);
        let head = SnapshotHead {
            partition: self.id,
            timestamp: self.timestamp,
            layouts,
            is_flat: self.engine.tables.keyspace.is_flat,
            is_keyless: self.is_keyless,
            comparison: self.comparison.clone(),
        };
        put_value(out, BlockKind::Head, &head);
        self.txns.intents().iter().for_each(|intent| put_value(out, BlockKind::Intent, &intent));
        self.txns
            .outcomes
            .by_commit()
            .iter()
            .for_each(|outcome| put_value(out, BlockKind::Outcome, &outcome));
        self.txns
            .finished
            .by_coordinator
            .iter()
            .for_each(|(id, ends)| put_value(out, BlockKind::FinishedTxns, &(id.node, ends)));
        if enabled(Rule::SnapshotsKeepReceipts) {
            self.receipts.put_blocks(out);
            self.proxied.put_blocks(out);
        }
        if let Some(copy) = self.engine.tables.eventual() {
            pages::put_value(out, pages::BlockKind::Watermark, &copy.progress);
        }
        self.snapshot = Some(head.items().iter().sum());
        if enabled(Rule::SnapshotsKeepStagedWrites) {
            self.snapshot_staged = self.staged.clone();
        }
    }

    /// Appends about `budget` more bytes of the snapshot to `out`. Returns false once the stream is
    /// complete. The replica may be modified between calls.
    pub fn snapshot_step(&mut self, out: &mut Vec<u8>, budget: usize) -> bool {
        let Some(items) = self.snapshot else { return false };
        if self.engine.tables.keyspace.copy_some(CopyPurpose::Snapshot, out, budget) {
            return true;
        }
        if let Some(chunk) = self.snapshot_staged.chunks.pop_front() {
            let block = (self.snapshot_staged.is_committed, serde_bytes::Bytes::new(&chunk));
            put_value(out, BlockKind::Staged, &block);
            return true;
        }
        pages::put_end(out, items);
        self.snapshot = None;
        false
    }

    /// Abandons the snapshot in progress, if any.
    pub(crate) fn abandon_snapshot(&mut self) {
        self.engine.tables.keyspace.abandon_copy(CopyPurpose::Snapshot);
        self.snapshot = None;
        self.snapshot_staged.chunks.clear();
    }

    /// Returns whether a snapshot is in progress.
    #[cfg(test)]
    pub(crate) fn is_in_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Abandons the backup in progress, if any.
    pub(crate) fn abandon_backup(&mut self) {
        self.engine.tables.backups.abandon(&mut self.engine.tables.keyspace);
    }

    pub(crate) fn restore_head(&mut self, head: &SnapshotHead) {
        (self.timestamp, self.comparison) = (head.timestamp, head.comparison.clone());
        self.loaded_in_round = Some(self.comparison.rounds());
        (self.engine.tables.keyspace.is_flat, self.is_keyless) = (head.is_flat, head.is_keyless);
        for table in TableIndex::stored().filter(|_| self.engine.journal.is_none()) {
            self.engine.tables.keyspace.reserve(table, &head.layouts[table.index()]);
        }
    }

    pub(crate) fn restore_chunk(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let (is_committed, chunk): (bool, serde_bytes::ByteBuf) = pages::read_value(content)?;
        self.staged.is_committed = is_committed;
        self.staged.push_checked::<M>(&chunk)
    }

    pub(crate) fn restore_progress(&mut self, content: &[u8]) -> Result<(), Damaged> {
        self.restored_progress = Some(pages::read_value(content)?);
        Ok(())
    }

    /// Starts a digest of the committed items in `slots`, which every replica can repeat at the
    /// same log position. Returns false if an intent may write any key of the partition.
    ///
    /// Some replicas apply a committed intent before its outcome is logged. The digest therefore
    /// takes an intent's keys as they are once it has been applied or aborted.
    pub(crate) fn begin_digest(&mut self, slots: SlotRange) -> bool {
        let mut unwritten = Vec::new();
        let intents = self.txns.intents().iter().filter(|_| enabled(Rule::DigestsAwaitIntents));
        for (txn, intent) in intents {
            let locks = intent.lock_requests.borrow().iter();
            for lock in locks.filter(|lock| lock.access == Access::Write) {
                let Some((table, key)) = lock.key else { return false };
                unwritten.extend((!intent.is_applied()).then_some((*txn, table, key)));
            }
        }
        self.engine.tables.begin_digest(slots, &unwritten);
        true
    }

    /// Returns whether the replica was loaded from a snapshot after the replicas last matched. The
    /// snapshot may have come from another replica, and would then share its faults.
    pub(crate) fn may_be_copy(&self) -> bool {
        self.loaded_in_round.is_some_and(|round| !self.comparison.has_matched_after(round))
    }

    /// Flips a bit of a string in table 0 without logging it. Returns whether the key holds a
    /// string that is not empty.
    pub(crate) fn flip_bit(&mut self, key: &[u8]) -> bool {
        let (tables, table) = (&mut self.engine.tables, TableIndex::default());
        let hash = tables.hasher().hash(key);
        tables.begin(self.timestamp, Access::Read);
        let value = tables.peek(table, hash, key).and_then(|item| item.value().string().ok());
        let Some([first, rest @ ..]) = value else { return false };
        let flipped = [&[first ^ 1], rest].concat();
        tables.begin(self.timestamp, Access::Write);
        tables.put(table, hash, key, &flipped, Expires::Keep);
        true
    }

    /// Returns a hash of the replicated state, in time linear in the number of items.
    ///
    /// Replicas that have applied the same log have equal digests, whether or not they were
    /// restored from a snapshot, provided that none has applied an intent before its outcome was
    /// logged. Last-access times are excluded because they may differ.
    pub fn digest(&self) -> u64 {
        let hasher = self.engine.tables.hasher();
        let mut digest: u64 = 0;
        self.describe(&mut |line| {
            // Addition makes the digest independent of iteration order.
            digest = digest.wrapping_add(hasher.digest(line));
        });
        digest
    }

    /// Calls `show` with one line for each element of the state that must be equal on all replicas.
    fn describe(&self, show: &mut dyn FnMut(&[u8])) {
        show(format!("partition {} stamp {}", self.id, self.timestamp.0).as_bytes());
        for (txn, intent) in self.txns.intents().iter() {
            let Intent {
                age,
                primary,
                participants,
                primary_incarnation,
                lock_requests,
                since,
                writes,
                ..
            } = intent;
            let line = format!(
                "intent {txn} {age} {primary} {participants:?} {primary_incarnation:?} {lock_requests:?} \
                 {since:?} {writes:?} {} {}",
                intent.voters, intent.is_direct
            );
            show(line.as_bytes());
        }
        for (txn, Outcome { unconfirmed, since }) in self.txns.outcomes.by_commit() {
            show(format!("outcome {txn} {unconfirmed:?} {since:?}").as_bytes());
        }
        for (
            CoordinatorId { node, .. },
            CoordinatorHistory { incarnation, below, ended, earlier },
        ) in &self.txns.finished.by_coordinator
        {
            show(format!("ends {node} {incarnation:?} {below} {ended:?} {earlier:?}").as_bytes());
        }
        self.receipts.describe(show);
        self.proxied.describe(show);
        let hasher = self.engine.tables.hasher();
        for (index, chunk) in self.staged.chunks.iter().enumerate() {
            let (is_committed, digest) = (self.staged.is_committed, hasher.digest(chunk));
            show(format!("staged {index} {is_committed} {digest}").as_bytes());
        }
        let mut line = Vec::new();
        for table in TableIndex::stored() {
            self.engine.tables.keyspace.for_each(table, &mut |item| {
                line.clear();
                line.push(table.into());
                line.extend_from_slice(&item.expires().map_or(u64::MAX, |at| at.0).to_le_bytes());
                line.extend_from_slice(&(item.key().len() as u32).to_le_bytes());
                line.extend_from_slice(item.key());
                item.value().describe(hasher, &mut line);
                show(&line);
            });
        }
    }

    /// Returns the state that [`Replica::digest`] covers as sorted lines of text, for debugging and
    /// tests.
    pub fn dump(&self) -> Vec<String> {
        let mut lines = Vec::new();
        self.describe(&mut |line| lines.push(line.escape_ascii().to_string()));
        lines.sort_unstable();
        lines
    }
}
