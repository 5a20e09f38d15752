//! The hook through which state that is derived from a table's items, such as a search index, learns of changes.
//!
//! Commands, expiry, eviction and the undo log all change items through [`Table`]. The hook
//! belongs to the table, so it also moves with the items when tables are swapped, cleared or split.

use super::{CellPosition, Table, Totals};
use crate::item::ItemRef;
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use std::any::Any;

/// State that is derived from the items of one table.
pub trait ChangeHook: Any + Send {
    /// Records that an item is being inserted, changed or removed. Its new value is not known yet.
    ///
    /// Returns the number of indexes that will grow if the item grows.
    fn on_change(&mut self, item: ItemRef<'_>) -> usize;

    /// Returns whether some changes have not been processed yet.
    fn is_behind(&self) -> bool;

    /// Returns the memory usage in bytes, which counts as part of the table.
    fn bytes(&self) -> usize;

    /// Frees a bounded part of the state, because the table is being freed. Returns false if nothing is left.
    fn free_some(&mut self) -> bool;

    /// Removes and returns the state of the keys in some slots, which move to another partition.
    fn split_off(&mut self, slots: SlotRange) -> Box<dyn ChangeHook>;

    /// Adds the state of keys from another partition. `None` stands for keys whose table had no hook.
    fn absorb(&mut self, other: Option<Box<dyn ChangeHook>>);
}

/// The most growth in bytes that one change is expected to cause in one index. An index leaves out larger documents.
const INDEX_GROWTH_MAX: isize = 2 << 20;

/// The memory of a table's hook, in bytes.
///
/// A hook processes its changes later, when no replica can reject them any more. The leader therefore needs an estimate
/// when it admits a write. For example, 1 KiB more in a key with three indexes is taken to need 3 KiB more in the hook.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HookMemory {
    /// The usage when the hook was set.
    pub measured: usize,
    /// The estimated growth for the unprocessed changes, except the latest one.
    earlier: usize,
    /// The size of all items before the latest change.
    items_before: usize,
    /// The number of indexes over the key of the latest change.
    indexes: usize,
}

impl HookMemory {
    /// Returns the estimated growth for all changes, after which the items have this size. An undone write cancels its
    /// own estimate. A deletion earns no further credit, because an index frees its entries only later.
    #[inline]
    pub(super) fn growth(&self, items: usize) -> usize {
        let latest = items as isize - self.items_before as isize;
        let latest = latest.clamp(-INDEX_GROWTH_MAX, INDEX_GROWTH_MAX) * self.indexes as isize;
        self.earlier.saturating_add_signed(latest)
    }

    /// Completes the estimate for the latest change, and begins that for the next.
    fn begin_change(&mut self, items_before: usize, indexes: usize) {
        let earlier = self.growth(items_before);
        meter::add_volume(earlier.saturating_sub(self.earlier));
        *self = HookMemory { earlier, items_before, indexes, ..*self };
    }
}

impl Table {
    /// Returns the hook, if there is one.
    pub(crate) fn hook(&self) -> Option<&dyn ChangeHook> {
        self.hook.as_deref()
    }

    /// Replaces the hook, and returns the previous one.
    pub(crate) fn replace_hook(
        &mut self,
        hook: Option<Box<dyn ChangeHook>>,
    ) -> Option<Box<dyn ChangeHook>> {
        let measured = hook.as_ref().map_or(0, |hook| hook.bytes());
        // A query takes the hook and sets it again. That must not erase the estimate for a write in the same script.
        let expected = self.hook_memory.measured + self.hook_memory.growth(self.total.bytes);
        let is_behind = hook.as_ref().is_none_or(|hook| hook.is_behind());
        let earlier = if is_behind { expected.saturating_sub(measured) } else { 0 };
        self.hook_memory = HookMemory { measured, earlier, ..HookMemory::default() };
        let previous = std::mem::replace(&mut self.hook, hook);
        self.update_observed();
        previous
    }

    /// Recomputes whether a write must notify anything. Call this after changing the copies or the hook.
    pub(super) fn update_observed(&mut self) {
        self.is_observed = !self.copies.is_empty() || self.hook.is_some();
    }

    /// Notifies the copies and the hook that an item is about to be changed or removed.
    #[cold]
    pub(super) fn report_change(&mut self, place: CellPosition) {
        if !self.copies.is_empty() {
            self.copy_before_write(place.segment as usize, place.cell as usize);
        }
        if enabled(Rule::ChangesReachTheHook) {
            self.call_hook(place, false);
        }
    }

    /// Notifies the copies and the hook of a new item.
    #[cold]
    pub(super) fn report_insertion(&mut self, place: CellPosition) {
        self.exclude_from_copies(place.segment as usize, place.cell as usize);
        if enabled(Rule::InsertionsReachTheHook) {
            self.call_hook(place, true);
        }
    }

    fn call_hook(&mut self, CellPosition { segment, cell }: CellPosition, is_new: bool) {
        let item = self.segments[segment as usize].at(cell as usize).item();
        let Some((hook, item)) = self.hook.as_mut().zip(item) else { return };
        let indexes = hook.on_change(item);
        // A new item has been counted already.
        let items_before = self.total.bytes - if is_new { Totals::of(item).bytes } else { 0 };
        if enabled(Rule::WritesAreChargedForIndexes) {
            self.hook_memory.begin_change(items_before, indexes);
        }
    }
}
