//! Simulated disks, with unsynced writes and slow syncs.
//!
//! A sync covers all writes made before it began, as in the real write-ahead log. Each Bucket is
//! notified by a message, which can be delayed like any other.

use super::network::{Actor, Message};
use super::schedule::Rng;
use super::world::{DATA, World};
use bytes::Bytes;
use quorate_base::ids::PartitionId;
use quorate_consensus::Persist;
use std::collections::{BTreeMap, VecDeque};

/// The maximum duration of a disk hang, in ms. It exceeds every election timeout.
const HANG_MS: usize = 2_500;

/// A write to a node's disk: the Bucket's index, the partition and the data.
pub(super) type Write = (usize, PartitionId, Persist);

/// The durable contents of one partition's log.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    pub(super) state: Option<Bytes>,
    pub(super) entries: BTreeMap<u64, Bytes>,
}

impl Stored {
    fn store(&mut self, persist: &Persist) {
        if let Some(state) = &persist.state {
            self.state = Some(Bytes::copy_from_slice(state));
        }
        for entry in &persist.entries {
            self.entries.split_off(&entry.index);
            let payload = [&entry.head[..], &entry.data].concat();
            self.entries.insert(entry.index, payload.into());
        }
    }
}

/// A data node's disk.
#[derive(Debug, Default)]
pub(super) struct Disk {
    stored: BTreeMap<PartitionId, Stored>,
    /// The sync in progress: its completion time and the writes that it covers.
    syncing: Option<(u64, Vec<Write>)>,
    /// The writes made since the last sync began.
    pub(super) unsynced: VecDeque<Write>,
}

impl Disk {
    /// Returns the durable contents of a partition's log.
    pub(super) fn stored(&self, id: PartitionId) -> Stored {
        self.stored.get(&id).cloned().unwrap_or_default()
    }

    pub(super) fn is_quiescent(&self) -> bool {
        self.syncing.is_none() && self.unsynced.is_empty()
    }

    /// Returns whether there are unsynced writes and no sync is in progress.
    pub(super) fn wants_sync(&self) -> bool {
        self.syncing.is_none() && !self.unsynced.is_empty()
    }

    /// Starts a sync that completes at time `until`.
    pub(super) fn begin_sync(&mut self, until: u64) {
        self.syncing = Some((until, self.unsynced.drain(..).collect()));
    }

    /// Completes the current sync if it is due, and returns the writes that became durable.
    fn end_sync(&mut self, now: u64) -> Vec<Write> {
        let ended = self.syncing.take_if(|(until, _)| *until <= now);
        let synced = ended.map(|(_, writes)| writes).unwrap_or_default();
        synced.iter().for_each(|(_, id, persist)| self.store(*id, persist));
        synced
    }

    fn store(&mut self, id: PartitionId, persist: &Persist) {
        self.stored.entry(id).or_default().store(persist);
    }

    /// Simulates a crash. Only a prefix of the unsynced writes, including those of a sync in
    /// progress, survives. `reached` chooses its length, given the number of these writes.
    pub(super) fn crash(&mut self, reached: impl FnOnce(usize) -> usize) {
        let under_way = self.syncing.take().map(|(_, writes)| writes).unwrap_or_default();
        let unsynced: Vec<Write> = under_way.into_iter().chain(self.unsynced.drain(..)).collect();
        for (_, id, persist) in unsynced.iter().take(reached(unsynced.len())) {
            self.store(*id, persist);
        }
    }
}

/// Returns a random sync duration in ms: usually zero, and rarely a long hang.
pub(super) fn sync_ms(rng: &mut Rng) -> u64 {
    match rng.roll(300) {
        0 => rng.roll(HANG_MS) as u64,
        1..30 => rng.roll(60) as u64,
        _ => 0,
    }
}

impl World {
    /// Completes the syncs that are due, and notifies the Buckets by message.
    pub(super) fn end_syncs(&mut self) {
        for node in 0..DATA {
            if !self.is_running(Some(node)) {
                continue;
            }
            let synced = self.disks[node].end_sync(self.now);
            let mut numbers: BTreeMap<usize, Vec<(PartitionId, u64)>> = BTreeMap::new();
            for (bucket, id, persist) in &synced {
                numbers.entry(*bucket).or_default().push((*id, persist.number));
            }
            for (bucket, numbers) in numbers {
                let to = Actor::Bucket(node, bucket);
                self.send(Actor::Disk(node), to, Message::Persisted(numbers));
            }
        }
    }

    /// Syncs all of a node's writes, and notifies its Buckets immediately.
    pub(super) fn sync_at(&mut self, node: usize) {
        self.disks[node].begin_sync(0);
        let synced = self.disks[node].end_sync(self.now);
        self.with_bucket(node, |bucket, _, _| {
            synced.iter().for_each(|(_, id, persist)| bucket.persisted(*id, persist.number));
        });
    }
}
