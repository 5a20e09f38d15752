//! The hook through which state that is derived from a table's items, such as a search index, learns of changes.
//!
//! Commands, expiry, eviction and the undo log all change items through [`Table`]. The hook
//! belongs to the table, so it also moves with the items when tables are swapped, cleared or split.

use super::{CellPosition, Table};
use crate::item::ItemRef;
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use std::any::Any;

/// State that is derived from the items of one table.
pub trait ChangeHook: Any + Send {
    /// Records that a key is being inserted, changed or removed. Its new value is not known yet.
    fn on_change(&mut self, key: &[u8]);

    /// Returns the memory usage in bytes, which counts as part of the table.
    fn bytes(&self) -> usize;

    /// Frees a bounded part of the state, because the table is being freed. Returns false if nothing is left.
    fn free_some(&mut self) -> bool;

    /// Removes and returns the state of the keys in some slots, which move to another partition.
    fn split_off(&mut self, slots: SlotRange) -> Box<dyn ChangeHook>;

    /// Adds the state of keys from another partition. `None` stands for keys whose table had no hook.
    fn absorb(&mut self, other: Option<Box<dyn ChangeHook>>);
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
        self.hook_bytes = hook.as_ref().map_or(0, |hook| hook.bytes());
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
        self.call_hook(place, enabled(Rule::ChangesReachTheHook));
    }

    /// Notifies the copies and the hook of a new item.
    #[cold]
    pub(super) fn report_insertion(&mut self, place: CellPosition) {
        self.exclude_from_copies(place.segment as usize, place.cell as usize);
        self.call_hook(place, enabled(Rule::InsertionsReachTheHook));
    }

    fn call_hook(&mut self, CellPosition { segment, cell }: CellPosition, is_enabled: bool) {
        let item = self.segments[segment as usize].at(cell as usize).item();
        if let Some((hook, key)) = self.hook.as_mut().zip(item.as_ref().map(ItemRef::key))
            && is_enabled
        {
            hook.on_change(key);
        }
    }
}
