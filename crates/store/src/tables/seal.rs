//! The seal that freezes a partition's keys for a split or merge, and their transfer to the new
//! partitions.
//!
//! Each attempt at a split or merge has a number. A hidden, replicated key records the latest
//! attempt that has sealed the partition or was cancelled, so log order decides a race between a
//! seal and its cancellation:
//!
//! ```text
//! cancel 7    attempt 7 is abandoned
//! seal 7      fails, however late it arrives
//! seal 9      succeeds, and is final
//! cancel 9    fails
//! ```

use super::definitions::DEFINITIONS_KEY;
use super::restrictions::{HOLDS_KEY, Restrictions, SEAL_KEY, latest_attempt};
use super::{Access, Expires, Tables};
use crate::table::{ChangeHook, SlotBlock, Table};
use quorate_base::ids::{Millis, TABLES, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::{SlotRange, slot_of};

/// The catalog key of the fence of bulk loads, which every partition has.
pub const FENCE_KEY: &[u8] = b"fence";

/// The keys in a range of slots, on their way from a sealed partition to a new one.
pub struct SlotKeys {
    /// The slots.
    pub slots: SlotRange,
    tables: [Vec<SlotBlock>; TABLES],
    hooks: [Option<Box<dyn ChangeHook>>; TABLES],
    /// The holds, the fence, the definitions of indexes, and the checkpoints of these slots.
    catalog: Vec<(Vec<u8>, Vec<u8>)>,
}

impl std::fmt::Debug for SlotKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SlotKeys").field("slots", &self.slots).finish_non_exhaustive()
    }
}

impl Tables {
    /// Seals the partition. Returns false, and does nothing, if it is sealed or if this attempt or
    /// a later one has been cancelled. The seal of an unsafe recovery `is_forced`, and overrides
    /// cancellations.
    pub fn try_seal(&mut self, attempt: u64, is_forced: bool) -> bool {
        let (latest, timestamp) = latest_attempt(&self.keyspace);
        let is_open = timestamp.is_none()
            && (latest < attempt || is_forced || !enabled(Rule::CancelledSealsFail));
        if is_open {
            self.put_in_catalog(
                SEAL_KEY,
                [attempt, self.now.0].map(u64::to_le_bytes).as_flattened(),
            );
        }
        is_open
    }

    /// Makes all later seals of an attempt fail. Returns false if that attempt has sealed the
    /// partition.
    pub fn cancel_seal(&mut self, attempt: u64) -> bool {
        let (latest, timestamp) = latest_attempt(&self.keyspace);
        if timestamp.is_none() && latest < attempt {
            self.put_in_catalog(SEAL_KEY, &attempt.to_le_bytes());
        }
        timestamp.is_none() || latest != attempt
    }

    /// Removes the keys of a sealed partition, and returns them in these ascending ranges, which
    /// must cover them. All copies in progress are abandoned.
    pub fn take_keys(&mut self, ranges: &[SlotRange]) -> Vec<SlotKeys> {
        self.backups.abandon(&mut self.keyspace);
        self.verifier.abandon(&mut self.keyspace);
        let empty = |&slots| SlotKeys {
            slots,
            tables: Default::default(),
            hooks: Default::default(),
            catalog: Vec::new(),
        };
        let (mut all, hasher) = (Vec::from_iter(ranges.iter().map(empty)), self.hasher());
        for table in TableIndex::all() {
            let Some(mut items) = self.keyspace.replace(table, None) else { continue };
            if let Some(mut hook) = items.replace_hook(None) {
                all.iter_mut()
                    .for_each(|keys| keys.hooks[table.index()] = Some(hook.split_off(keys.slots)));
            }
            let cuts = ranges.iter().flat_map(|slots| [slots.first, slots.last + 1]);
            for block in items.into_blocks(cuts, |key| hasher.hash(key)) {
                let at = ranges.partition_point(|slots| slots.last < block.slots.first);
                if let Some(keys) =
                    all.get_mut(at).filter(|keys| keys.slots.contains(block.slots.first))
                {
                    keys.tables[table.index()].push(block);
                }
            }
        }
        self.keyspace.for_each(TableIndex::CATALOG, &mut |item| {
            let is_checkpoint = item.key().len() <= 5 && item.key().iter().all(u8::is_ascii_digit);
            if is_checkpoint || [HOLDS_KEY, FENCE_KEY, DEFINITIONS_KEY].contains(&item.key()) {
                let slot = slot_of(item.key()).0;
                for keys in
                    all.iter_mut().filter(|keys| !is_checkpoint || keys.slots.contains(slot))
                {
                    keys.catalog.push((item.key().to_vec(), item.value().content().to_vec()));
                }
            }
        });
        all
    }

    /// Fills empty tables with the keys of ranges that do not overlap. The order of the ranges does
    /// not matter.
    pub fn adopt_keys(&mut self, mut all: Vec<SlotKeys>, now: Millis) {
        self.begin(now, Access::Write);
        all.sort_by_key(|keys| keys.slots);
        for table in TableIndex::all() {
            let with_keys = all.iter_mut().filter(|keys| !keys.tables[table.index()].is_empty());
            let mut hooks = Vec::from_iter(with_keys.map(|keys| keys.hooks[table.index()].take()));
            let mut blocks =
                all.iter_mut().flat_map(|keys| keys.tables[table.index()].drain(..)).peekable();
            self.keyspace
                .replace(table, blocks.peek().is_some().then(|| Table::from_blocks(blocks)));
            let first = hooks.extract_if(.., |hook| hook.is_some()).next().flatten();
            if let Some(mut hook) = first {
                hooks.into_iter().for_each(|other| hook.absorb(other));
                self.keyspace.set_hook(table, hook);
            }
        }
        for (key, value) in all.iter().flat_map(|keys| &keys.catalog) {
            self.put_in_catalog(key, value);
        }
    }

    /// Updates the state that is derived from items of the catalog table.
    pub(super) fn reload_catalog(&mut self) {
        self.restrictions = Restrictions::read(&self.keyspace);
        self.expiry.set_held(self.restrictions.suspend_expiry());
    }

    fn put_in_catalog(&mut self, key: &[u8], value: &[u8]) {
        self.put(TableIndex::CATALOG, self.hasher().hash(key), key, value, Expires::Never);
        self.reload_catalog();
    }
}
