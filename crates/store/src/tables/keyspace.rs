//! The stored items (keys with their values and expiries) of one partition.
//!
//! The keyspace has no clock and notifies no clients: its lookups and scans include expired items,
//! and have no side effects. Other crates change its items only through [`Tables`](super::Tables).

use super::garbage::Garbage;
use super::sizes::TableSizes;
use crate::digest::PartialDigest;
use crate::item::{Item, ItemRef};
use crate::key::{KeyHasher, KeyRef};
use crate::relocation::{Relocate, Walk};
use crate::table::TableCursor;
use crate::table::{CellPosition, ChangeHook, CopyPurpose, Lookahead, Table};
use crate::value::Value;
use quorate_base::ids::{Millis, STORED_TABLES, TableIndex};
use quorate_base::slots::SlotRange;
use quorate_base::slots::slot_of;
use std::collections::BTreeMap;

/// The maximum number of items for which a cleared table is freed immediately. A larger table is
/// freed incrementally.
const CLEARED_ITEMS_MAX: usize = 1024;

/// The number of keys with an expiry after which [`Keyspace::average_ttl`] stops sampling.
const SAMPLED_KEYS: u64 = 16;

/// The number of cells in one step of the sample, and the maximum number of steps.
const SAMPLE_STEP_CELLS: usize = 32;
const SAMPLE_STEPS_MAX: usize = 16;

/// The hash tables of one partition. Each is allocated on its first write.
pub struct Keyspace {
    tables: [Option<Box<Table>>; STORED_TABLES],
    pub(super) hasher: KeyHasher,
    /// Cleared tables. They are kept until their running copies finish, and then freed
    /// incrementally.
    retired: Vec<Table>,
    /// The tables whose clearing may still be undone, by the position of their undo record.
    cleared: BTreeMap<u64, Box<Table>>,
    /// Whether snapshots and digests leave out the client tables, because their keys exist only in
    /// the leader's memory.
    pub is_ephemeral: bool,
    /// Whether new tables ignore slots, as eventual tables do.
    pub is_flat: bool,
}

/// Queries.
impl Keyspace {
    /// Returns the number of items in the table, including expired items that have not been removed
    /// yet.
    #[inline]
    pub fn len(&self, table: TableIndex) -> usize {
        self.table(table).map_or(0, Table::len)
    }

    /// Returns the number of items in the table that have an expiry, on the key or on a hash field.
    #[inline]
    pub fn volatile(&self, table: TableIndex) -> usize {
        self.table(table).map_or(0, Table::volatile)
    }

    /// Returns the key's item, even if it has expired.
    #[inline(always)]
    pub fn item(&self, table: TableIndex, hash: u64, key: &[u8]) -> Option<ItemRef<'_>> {
        let items = self.table(table)?;
        Some(items.at(items.find(hash, key)?))
    }

    /// Returns an item whose key has this hash, even if it has expired.
    #[inline]
    pub(crate) fn item_by_hash(&self, table: TableIndex, hash: u64) -> Option<ItemRef<'_>> {
        self.table(table)?.find_by_hash(hash, |key| self.hasher.hash(key) == hash)
    }

    /// Returns the size of the key's value in bytes, or 0 if the key is absent. The size of a
    /// collection is approximate.
    #[inline]
    pub fn value_bytes(&self, table: TableIndex, hash: u64, key: &[u8]) -> usize {
        self.item(table, hash, key).map_or(0, |item| item.value().bytes())
    }

    /// Like [`Keyspace::value_bytes`], for a caller that does not have the key's hash.
    #[inline]
    pub fn value_bytes_of(&self, table: TableIndex, key: &[u8]) -> usize {
        self.value_bytes(table, self.hasher.hash(key), key)
    }

    /// Returns the number of elements if the key holds a large collection, and 0 otherwise. It is
    /// used to limit how much data a transaction collects at one node.
    pub fn value_elements(&self, table: TableIndex, hash: u64, key: &[u8]) -> usize {
        match self.item(table, hash, key).map(|item| item.value()) {
            Some(Value::Large(large)) => large.len(),
            _ => 0,
        }
    }

    /// Returns the stored bytes of the key's value even if it has expired, or an empty slice if the
    /// key is absent or holds a large collection. Eventual tables use this to read records,
    /// including tombstones.
    pub fn content(&self, key: KeyRef<'_>) -> &[u8] {
        self.item(key.table, key.hash, key.name).map_or(&[], |item| item.value().content())
    }

    /// Scans like [`Tables::scan`](super::Tables::scan), but includes expired items.
    pub fn scan<'a>(
        &'a self,
        table: TableIndex,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> u64 {
        self.table(table).map_or(0, |items| items.scan(cursor, budget, visit))
    }

    /// Like [`Keyspace::scan`], but each call visits a fair sample of the items.
    pub(crate) fn sweep<'a>(
        &'a self,
        table: TableIndex,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> u64 {
        self.table(table).map_or(0, |items| items.sweep(cursor, budget, visit))
    }

    /// Visits all items of a table, including expired ones, in unspecified order.
    pub fn for_each(&self, table: TableIndex, visit: &mut dyn FnMut(ItemRef<'_>)) {
        self.scan(table, 0, usize::MAX, visit);
    }

    /// Visits all items of a table, including expired ones, whose key hashes start with the
    /// `count`-bit prefix `bits`. Anti-entropy uses this to list the keys below a Merkle tree node.
    pub fn for_each_with_prefix(
        &self,
        table: TableIndex,
        bits: u64,
        count: u32,
        visit: &mut dyn FnMut(ItemRef<'_>),
    ) {
        let Some(items) = self.table(table) else { return };
        items.for_each_with_prefix(bits, count, &mut |item| {
            if self.hasher.hash(item.key()) >> (u64::BITS - count) == bits {
                visit(item);
            }
        });
    }

    /// Returns the keys of the selected items in some slots, including expired ones.
    pub fn keys_in(
        &self,
        table: TableIndex,
        slots: SlotRange,
        is_selected: impl Fn(ItemRef<'_>) -> bool,
    ) -> Vec<Vec<u8>> {
        let (mut keys, mut cursor) = (
            Vec::new(),
            slots.first.checked_sub(1).and_then(TableCursor::after).unwrap_or_default().encode(),
        );
        loop {
            cursor = self.scan(table, cursor, SAMPLE_STEP_CELLS, &mut |item| {
                keys.extend(
                    (is_selected(item) && slots.contains(slot_of(item.key()).0))
                        .then(|| item.key().to_vec()),
                )
            });
            if cursor == 0 || TableCursor::decode(cursor).slot > slots.last {
                return keys;
            }
        }
    }

    /// Estimates the mean time to live in ms of a table's keys that have an expiry. Returns `None`
    /// if the sample has no such key. Keys are stored in hash order, so the first cells of a table
    /// are an unbiased sample.
    pub fn average_ttl(&self, table: TableIndex, now: Millis) -> Option<u64> {
        let items = self.table(table).filter(|items| items.volatile() > 0)?;
        let (mut total, mut keys, mut cursor) = (0_u64, 0, 0);
        for _ in 0..SAMPLE_STEPS_MAX {
            cursor = items.scan(cursor, SAMPLE_STEP_CELLS, &mut |item| {
                if let Some(expires) = item.expires().filter(|expires| *expires > now) {
                    total = total.saturating_add(expires.0 - now.0);
                    keys += 1;
                }
            });
            if cursor == 0 || keys >= SAMPLED_KEYS {
                break;
            }
        }
        total.checked_div(keys)
    }

    /// Returns `count - 1` slots that divide the bytes of the client tables into equal parts, as
    /// far as slots can. A slot that holds several parts appears several times.
    pub fn quantiles(&self, count: usize) -> Vec<u16> {
        let tables = || TableIndex::all().filter_map(|table| self.table(table));
        let (total, mut parts) = (tables().map(Table::item_bytes).sum::<usize>(), Vec::new());
        for table in tables() {
            table.bytes_by_slot(total / count, |key| self.hasher.hash(key), &mut |slot, bytes| {
                parts.push((slot, bytes))
            });
        }
        parts.sort_unstable();
        let (mut slots, mut sum) = (Vec::new(), 0);
        for (slot, bytes) in parts {
            sum += bytes;
            slots.resize(sum.saturating_sub(1) * count / total.max(1), slot);
        }
        slots
    }

    /// Returns the slots from `first` on that hold about `bytes` bytes, and their actual size. The
    /// range has at least one slot, which may be much larger.
    pub fn slots_holding(&self, first: u16, bytes: usize) -> (SlotRange, usize) {
        let mut blocks = Vec::new();
        for table in self.tables.iter().flatten() {
            table.bytes_by_slot(usize::MAX, |_| 0, &mut |slot, size| {
                blocks.extend((slot >= first).then_some((slot, size)))
            });
        }
        blocks.sort_unstable();
        let mut total = 0;
        for (slot, size) in blocks {
            if total >= bytes && slot > first {
                return (SlotRange { first, last: slot - 1 }, total);
            }
            total += size;
        }
        (SlotRange { first, ..SlotRange::ALL }, total)
    }

    /// Returns the table's hook, if it has one.
    pub fn hook(&self, table: TableIndex) -> Option<&dyn ChangeHook> {
        self.table(table)?.hook()
    }

    /// Returns the handle for prefetching a key, or `None` if its table has never held one.
    #[inline(always)]
    pub fn lookahead(&self, table: TableIndex, hash: u64) -> Option<Lookahead<'_>> {
        Some(self.table(table)?.lookahead(hash))
    }

    /// Returns the size of each client table's items, with an estimate for its indexes.
    pub fn sizes(&self) -> TableSizes {
        let size = |at: usize| self.tables[at].as_deref().map_or(0, Table::expected_bytes);
        TableSizes(std::array::from_fn(size))
    }

    /// Returns the size of all items in bytes.
    pub fn item_bytes(&self) -> usize {
        self.tables.iter().flatten().map(|table| table.item_bytes()).sum()
    }

    /// Returns the memory usage in bytes of the tables that have not been cleared.
    pub(super) fn bytes(&self) -> usize {
        self.tables.iter().flatten().map(|table| table.bytes()).sum()
    }

    /// Returns the bytes of the cleared tables, and of the data that copies have buffered.
    pub(super) fn transient_bytes(&self) -> usize {
        let copies = self.all_in_memory().map(Table::all_copied_ahead);
        let cleared = self.cleared.values().map(Box::as_ref).chain(&self.retired);
        cleared.map(Table::bytes).chain(copies).sum()
    }

    #[inline]
    pub(super) fn table(&self, table: TableIndex) -> Option<&Table> {
        self.tables[table.index()].as_deref()
    }

    /// Iterates over all tables in memory, including cleared ones.
    fn all_in_memory(&self) -> impl Iterator<Item = &Table> {
        let tables = self.tables.iter().flatten().chain(self.cleared.values());
        tables.map(Box::as_ref).chain(&self.retired)
    }

    fn all_in_memory_mut(&mut self) -> impl Iterator<Item = &mut Table> {
        let tables = self.tables.iter_mut().flatten().chain(self.cleared.values_mut());
        tables.map(Box::as_mut).chain(&mut self.retired)
    }
}

/// Changes.
impl Keyspace {
    pub(super) fn new(hasher: KeyHasher) -> Keyspace {
        let tables = [const { None }; STORED_TABLES];
        Keyspace {
            tables,
            hasher,
            retired: Vec::new(),
            cleared: BTreeMap::new(),
            is_ephemeral: false,
            is_flat: false,
        }
    }

    /// Preallocates an empty table for the items of a [`Keyspace::snapshot_layout`].
    pub fn reserve(&mut self, table: TableIndex, layout: &[(SlotRange, u64)]) {
        assert!(self.len(table) == 0, "space is reserved before insertion");
        self.tables[table.index()] = layout.first().map(|(_, items)| {
            Box::new(if self.is_flat {
                Table::flat(*items as usize)
            } else {
                Table::with_layout(layout)
            })
        });
    }

    /// Removes and returns the table's hook. The caller must not change the table before it has set the hook again.
    pub fn take_hook(&mut self, table: TableIndex) -> Option<Box<dyn ChangeHook>> {
        self.table_mut(table)?.replace_hook(None)
    }

    /// Sets the table's hook, and counts its present memory usage as that of the table.
    pub fn set_hook(&mut self, table: TableIndex, hook: Box<dyn ChangeHook>) {
        self.tables[table.index()].get_or_insert_default().replace_hook(Some(hook));
    }

    /// Replaces a table, and returns its earlier contents.
    pub(super) fn replace(
        &mut self,
        table: TableIndex,
        items: Option<Table>,
    ) -> Option<Box<Table>> {
        std::mem::replace(&mut self.tables[table.index()], items.map(Box::new))
    }

    #[inline]
    pub(super) fn table_mut(&mut self, table: TableIndex) -> Option<&mut Table> {
        self.tables[table.index()].as_deref_mut()
    }

    /// Returns the table and position of the key, even if it has expired.
    #[inline(always)]
    pub(super) fn find_mut(
        &mut self,
        table: TableIndex,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Table, CellPosition)> {
        let items = self.table_mut(table)?;
        let place = items.find(hash, key)?;
        Some((items, place))
    }

    /// Inserts an item. Its key must be absent.
    #[inline(always)]
    pub(super) fn insert(
        &mut self,
        table: TableIndex,
        hash: u64,
        item: Item,
    ) -> (&mut Table, CellPosition) {
        let create = || Box::new(if self.is_flat { Table::flat(0) } else { Table::new() });
        let items = self.tables[table.index()].get_or_insert_with(create);
        let hasher = self.hasher;
        let place = items.insert(hash, item, |key| hasher.hash(key));
        (items, place)
    }

    /// Removes and returns the key's item, even if it has expired.
    pub(super) fn take(&mut self, key: KeyRef<'_>) -> Option<Item> {
        let (items, place) = self.find_mut(key.table, key.hash, key.name)?;
        Some(items.remove(place))
    }

    pub(super) fn swap(&mut self, one: TableIndex, other: TableIndex) {
        self.tables.swap(one.index(), other.index());
    }

    /// Empties the table.
    pub(super) fn clear(&mut self, table: TableIndex) {
        let cleared = self.tables[table.index()].take();
        self.retire(cleared);
    }

    /// Exchanges the table with the contents that are kept for the undo record at position `at`.
    /// The first exchange empties the table.
    pub(super) fn exchange_cleared(&mut self, table: TableIndex, at: u64) {
        let stored = std::mem::replace(&mut self.tables[table.index()], self.cleared.remove(&at));
        self.cleared.extend(stored.map(|stored| (at, stored)));
    }

    /// Gives up the contents that are kept for the undo record at position `at`.
    pub(super) fn retire_cleared(&mut self, at: u64) {
        let cleared = self.cleared.remove(&at);
        self.retire(cleared);
    }

    /// Frees a cleared table, or retires it if it is too large to free at once or is being copied.
    fn retire(&mut self, cleared: Option<Box<Table>>) {
        let stays = |table: &Table| table.has_active_copy() || table.len() > CLEARED_ITEMS_MAX;
        self.retired.extend(cleared.map(|table| *table).filter(stays));
    }

    /// Frees one segment of a cleared table, and moves its large collections to `garbage`. Returns
    /// `false` if nothing can be freed now.
    pub(super) fn free_some(&mut self, garbage: &mut Garbage) -> bool {
        let Some(at) = self.retired.iter().position(|table| !table.has_active_copy()) else {
            return false;
        };
        if !self.retired[at].shrink(|large| garbage.add(Some(large))) {
            self.retired.swap_remove(at);
        }
        true
    }

    /// Continues a walk that [defragments](crate::relocation) the tables.
    pub fn relocate(&mut self, walk: &mut Walk) {
        walk.is_copying = self.all_in_memory().any(Table::has_active_copy);
        walk.children(&mut self.tables, |table, walk| {
            if let Some(table) = table {
                Table::relocate(table, walk);
            }
        });
    }

    /// Frees all cleared tables at once.
    pub(super) fn free_all(&mut self) {
        self.retired.clear();
    }
}

/// Point-in-time copies: snapshots, backups and digests.
impl Keyspace {
    /// Returns the number of the table's items that a snapshot would contain, by range of slots.
    pub fn snapshot_layout(&self, table: TableIndex) -> Vec<(SlotRange, u64)> {
        let is_included = !self.is_ephemeral || table == TableIndex::CATALOG;
        self.table(table).filter(|_| is_included).map_or(Vec::new(), Table::layout)
    }

    /// Starts a copy of the current contents, abandoning any copy with the same purpose.
    pub fn begin_copy(&mut self, purpose: CopyPurpose) {
        self.abandon_copy(purpose);
        for index in TableIndex::stored() {
            let is_copied = self.is_copied(purpose, index);
            if let Some(table) = self.table_mut(index).filter(|_| is_copied) {
                table.begin_copy(purpose, index);
            }
        }
    }

    /// Returns whether a copy includes a table. A backup stores functions separately, so it skips
    /// the catalog.
    pub(super) fn is_copied(&self, purpose: CopyPurpose, table: TableIndex) -> bool {
        match purpose {
            CopyPurpose::Backup => table != TableIndex::CATALOG,
            _ => table == TableIndex::CATALOG || !self.is_ephemeral,
        }
    }

    /// Appends about `budget` bytes of the copy to `out`, as blocks of [`crate::pages`]. Returns
    /// `false` once the copy is complete.
    ///
    /// The budget is exceeded by at most one table segment or one large item. A copy that was lost
    /// to memory pressure never completes, so check `is_copy_lost`.
    pub fn copy_some(&mut self, purpose: CopyPurpose, out: &mut Vec<u8>, budget: usize) -> bool {
        self.copy_and_digest(purpose, out, budget, &mut PartialDigest::default())
    }

    /// Like [`Keyspace::copy_some`], but a copy for verification also adds its items to `digest`.
    pub(super) fn copy_and_digest(
        &mut self,
        purpose: CopyPurpose,
        out: &mut Vec<u8>,
        budget: usize,
        digest: &mut PartialDigest,
    ) -> bool {
        let hasher = self.hasher;
        let full = out.len().saturating_add(budget.max(1));
        let mut copy =
            |table: &mut Table| table.copy_some(purpose, out, full, digest, |key| hasher.hash(key));
        // A verification is slow, so the old values of a later table must not wait for an earlier one.
        let goes_first = |table: &&mut Table| {
            purpose == CopyPurpose::Verification && table.copy_holds_values(purpose)
        };
        self.all_in_memory_mut().filter(goes_first).any(&mut copy)
            || self.all_in_memory_mut().any(copy)
    }

    /// Starts a copy for verification, of the items in `slots` other than the `omitted` keys.
    pub(super) fn begin_verification(&mut self, slots: SlotRange, omitted: &[(TableIndex, &[u8])]) {
        let (purpose, hasher) = (CopyPurpose::Verification, self.hasher);
        self.begin_copy(purpose);
        for table in self.tables.iter_mut().flatten().filter(|table| table.is_copying(purpose)) {
            table.restrict_copy(purpose, slots);
        }
        for (table, key) in omitted {
            if let Some(table) = self.table_mut(*table) {
                table.omit_from_copy(purpose, hasher.hash(key), key);
            }
        }
    }

    /// Returns whether a copy keeps old values or a cleared table in memory.
    pub(super) fn copy_retains_memory(&self, purpose: CopyPurpose) -> bool {
        self.all_in_memory().any(|table| table.copy_holds_values(purpose))
            || self.retired.iter().any(|table| table.is_copying(purpose))
    }

    /// Abandons the copy with this purpose, if one is in progress.
    pub fn abandon_copy(&mut self, purpose: CopyPurpose) {
        self.all_in_memory_mut().for_each(|table| table.abandon_copy(purpose));
    }

    /// Returns whether a copy has dropped its old values for lack of memory. It makes no more
    /// progress.
    pub fn is_copy_lost(&self, purpose: CopyPurpose) -> bool {
        self.all_in_memory().any(|table| table.is_copy_lost(purpose))
    }

    /// Returns the number of buffered bytes that writes forced the copy to take early and that
    /// no step has emitted yet. A large value means that the copy is falling behind.
    pub fn copy_backlog(&self, purpose: CopyPurpose) -> usize {
        self.all_in_memory().map(|table| table.copied_ahead(purpose)).sum()
    }
}
