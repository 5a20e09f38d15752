//! Landmarks: commands such as `FLUSHALL`, before which an operator may want to restore.
//!
//! A restore needs a *cut*: positions in all partitions' logs that belong to one instant. The
//! archiver takes about one per second, so restoring the cut before an accidental flush could lose
//! a second of writes. But a flush locks all of its partitions, so its place in their logs is
//! itself a cut, with every write that was acknowledged before the flush.
//!
//! - For a command in one partition, that place is inside its log entry: just before the command,
//!   or before the transaction or script that contains it.
//! - For a command in several partitions, it is just after each prepare, where the command holds
//!   the lock and has changed nothing. Only a committed attempt counts, because an aborted one may
//!   not have held all locks at once.

use quorate_base::ids::{Millis, PartitionId, TxnId};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::{BatchRef, Layout};
use quorate_commands::Redis;
use quorate_commands::spec::effects::{LOAD, landmarks};
use quorate_partition::record::{Entry, EntryWriter, Section};
use quorate_partition::replica::Replica;
use quorate_partition::tail::LogPosition;
use quorate_txn::protocol::Decision;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most landmarks between two cuts. The first ones are kept, because they precede the most
/// data.
const LANDMARKS_MAX: usize = 64;

/// A load raises the fence many times. Only the first after this many quiet ms is a landmark.
const LOAD_PAUSE_MS: u64 = 60_000;

/// A command that has replaced whole tables.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Landmark {
    /// The command, such as `FLUSHDB 3`.
    pub command: String,
    /// The time at which it was logged.
    pub time: Millis,
    /// The state of its partitions just before it.
    pub positions: BTreeMap<PartitionId, LogPosition>,
    /// If the command ran in one partition, the writes that precede it in its own entry.
    pub(crate) prefix: Option<EntryPrefix>,
    txn: Option<TxnId>,
    is_committed: bool,
}

/// The first part of an entry: its sections before a byte offset, and the first operations of the
/// next section.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct EntryPrefix {
    offset: usize,
    ops: usize,
}

impl EntryPrefix {
    /// Applies this part of an entry. Returns `None` if the entry has no such part.
    pub(crate) fn apply(self, replica: &mut Replica<Redis>, data: &[u8]) -> Option<()> {
        replica.apply_entry(data.get(..self.offset)?, false, &mut Default::default()).ok()?;
        let mut entry = Entry::read(data).ok()?;
        while entry.at() < self.offset {
            entry.next_section().ok()??;
        }
        if let Section::Runs(ops) = entry.next_section().ok()?? {
            let mut writer = EntryWriter::new();
            ops.decode(&mut Layout::default())
                .ok()?
                .iter()
                .take(self.ops)
                .for_each(|op| writer.run(&op));
            replica
                .apply_entry(&writer.take(replica.last_timestamp()), false, &mut Default::default())
                .ok()?;
        }
        Some(())
    }
}

/// The landmarks in the entries since the last cut.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LandmarkFinder {
    open: Vec<Landmark>,
    /// The time of the last [`LOAD`], even if it got no landmark of its own.
    last_load: Option<Millis>,
}

impl LandmarkFinder {
    /// Searches the entry that leads from the position `before` to `after`. Returns `None` if it
    /// has no sections.
    pub(crate) fn scan(
        &mut self,
        id: PartitionId,
        [before, after]: [LogPosition; 2],
        data: &[u8],
        layout: &mut Layout,
    ) -> Option<()> {
        let find = |ops: BatchRef<'_>| landmarks(ops, LANDMARKS_MAX);
        let mut entry = Entry::read(data).ok()?;
        while let (offset, Some(section)) = (entry.at(), entry.next_section().ok()?) {
            let (commands, txn) = match section {
                Section::Runs(ops) => (find(ops.decode(layout).ok()?), None),
                // A script that flushes locks its partition before it stages its writes. The place
                // is a cut even if the script then aborts.
                Section::Stage(chunk) => {
                    (find(EncodedOps::read(chunk, offset)?.decode(layout).ok()?), None)
                }
                Section::Part(part) => {
                    let is_sole = part.head.voters == 1 && part.participants().count() == 1;
                    (find(part.ops.decode(layout).ok()?), (!is_sole).then_some(part.head.txn))
                }
                Section::CommitMarkers(markers) => {
                    markers.iter().for_each(|(txn, decision)| self.decide(txn, decision));
                    continue;
                }
                // A logged abort can lose to an earlier vote.
                Section::Decide(txn, Decision::Commit) => {
                    self.decide(txn, Decision::Commit);
                    continue;
                }
                _ => continue,
            };
            for (command, ops) in commands {
                let position = if txn.is_some() { after } else { before };
                if let Some(known) = self
                    .open
                    .iter_mut()
                    .find(|known| txn.is_some() && known.txn == txn && known.command == command)
                {
                    known.positions.entry(id).or_insert(position);
                } else if self.open.len() < LANDMARKS_MAX {
                    self.open.push(Landmark {
                        command,
                        time: after.timestamp,
                        positions: [(id, position)].into(),
                        prefix: txn.is_none().then_some(EntryPrefix { offset, ops }),
                        txn,
                        is_committed: txn.is_none(),
                    });
                }
            }
        }
        Some(())
    }

    /// Records the outcome of a transaction.
    pub(crate) fn decide(&mut self, txn: TxnId, decision: Decision) {
        self.open.retain_mut(|known| {
            known.is_committed |= known.txn == Some(txn) && decision == Decision::Commit;
            known.is_committed || known.txn != Some(txn)
        });
    }

    /// Returns the committed landmarks, oldest first. At a cut, no other one can still hold its
    /// locks.
    pub(crate) fn take(&mut self) -> Vec<Landmark> {
        self.open.sort_by_key(|landmark| landmark.time);
        let mut is_repeated = |one: &Landmark| {
            one.command == LOAD
                && self
                    .last_load
                    .replace(one.time)
                    .is_some_and(|last| one.time.0.abs_diff(last.0) < LOAD_PAUSE_MS)
        };
        self.open
            .drain(..)
            .filter(|landmark| landmark.is_committed && !is_repeated(landmark))
            .collect()
    }
}
