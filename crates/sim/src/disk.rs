//! Simulated disks, with unsynced writes and slow syncs.
//!
//! A sync covers all writes made before it began, as in the real write-ahead log. In random runs,
//! the writers learn of its completion by a message, which can be delayed like any other.

use super::network::{Actor, Message};
use super::world::{DATA, World};
use bytes::Bytes;
use quorate_base::ids::PartitionId;
use quorate_consensus::{Persist, Recovered};
use quorate_testkit::disk::RecordDisk;
use quorate_testkit::rng::SeededRng;
use std::collections::BTreeMap;

/// The maximum duration of a disk hang, in ms. It exceeds every election timeout.
const HANG_MS: u64 = 2_500;

/// A write to a node's disk: the Bucket's index, the partition and the data.
pub(super) type Write = (usize, PartitionId, Persist);

/// A data node's disk.
#[derive(Debug, Default)]
pub(super) struct Disk {
    pub(super) log: RecordDisk<Write>,
    /// The sync in progress: its completion time, and the length of the log when it began.
    syncing: Option<(u64, usize)>,
}

impl Disk {
    /// Returns the contents of a partition's log.
    pub(super) fn recover(&self, id: PartitionId) -> Recovered {
        let (mut state, mut entries) = (None, BTreeMap::new());
        for (.., persist) in self.log.records.iter().filter(|(_, of, _)| *of == id) {
            state = persist.state.or(state);
            for entry in &persist.entries {
                entries.split_off(&entry.index);
                entries.insert(entry.index, [&entry.head[..], &entry.data].concat().into());
            }
        }
        let state = state.map(|state| Bytes::copy_from_slice(&state));
        Recovered { state, entries: entries.into_iter().collect(), ..Recovered::default() }
    }

    pub(super) fn is_quiescent(&self) -> bool {
        self.log.unsynced() == 0
    }

    /// Returns whether there are unsynced writes and no sync is in progress.
    pub(super) fn wants_sync(&self) -> bool {
        self.syncing.is_none() && self.log.unsynced() > 0
    }

    /// Starts a sync that completes at time `until`.
    pub(super) fn begin_sync(&mut self, until: u64) {
        self.syncing = Some((until, self.log.records.len()));
    }

    /// Completes the current sync if it is due. Returns the Bucket, the partition and the number of
    /// each write that became durable.
    fn end_sync(&mut self, now: u64) -> Vec<(usize, PartitionId, u64)> {
        let Some((_, end)) = self.syncing.take_if(|(until, _)| *until <= now) else {
            return Vec::new();
        };
        let synced = self.log.sync_to(end).iter();
        synced.map(|(bucket, id, persist)| (*bucket, *id, persist.number)).collect()
    }

    /// Simulates a crash that the first `survivors` unsynced writes survive.
    pub(super) fn crash(&mut self, survivors: usize) {
        self.syncing = None;
        self.log.crash(survivors);
    }
}

/// Returns a random sync duration in ms: usually zero, and rarely a long hang.
pub(super) fn sync_ms(rng: &mut SeededRng) -> u64 {
    match rng.below(300) {
        0 => rng.range(0..HANG_MS),
        1..30 => rng.range(0..60),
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
            for (bucket, id, number) in synced {
                numbers.entry(bucket).or_default().push((id, number));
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
            synced.iter().for_each(|(_, id, number)| bucket.persisted(*id, *number));
        });
    }
}
