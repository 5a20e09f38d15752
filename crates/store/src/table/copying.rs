//! Point-in-time copies of a table while writes continue.
//!
//! A copy advances through the table's *segments* (small hash tables), a few per step. A write to a
//! segment that has not been copied yet first copies the old item, so the copy reflects the moment
//! at which it began. This *copy before write* resembles a fork, but needs no pause to copy page
//! tables and copies only what changes. When no copy is in progress, it costs each write one
//! comparison. If memory runs out, a copy may drop its saved items and fail.
//!
//! - **Epoch bits** track which segments have been copied. The table's bit flips when a copy
//!   begins, and a segment's bit flips when it is copied. The halves of a split keep its bit.
//!
//! - **Marks** are per-item bits for the items that a write has inserted or already copied. They
//!   are skipped when the rest of the segment is copied. Copying the whole segment at its first
//!   write would be simpler, but 20,000 random writes would then copy most of a table of 12 million
//!   keys into memory at once.
//!
//! - Each [`CopyPurpose`] has its own epoch bit and mark, so a backup and a snapshot never wait for
//!   each other.
//!
//! - **Large items** (over 2 KiB) are not copied with their segment, which limits how far a step
//!   exceeds its budget. Their keys are recorded, and each is copied in a later step or just before
//!   it changes. A string longer than a 256 KiB page is copied page by page, and a write to it
//!   first copies the remainder. A large collection is cloned, which shares its memory, and the
//!   clone is serialised later.
//!
//! - An item's last-access time is read when the item is copied, not when the copy begins. This is
//!   harmless, because that time may differ between replicas anyway.

use super::{SPLIT_AHEAD, Table, prefetch};
use crate::digest::PartialDigest;
use crate::item::ItemRef;
use crate::pages::{ItemsWriter, PAGE_BYTES, put_page};
use crate::value::Large;
use crate::value::Value;
use quorate_base::ids::TableIndex;
use quorate_base::slots::{SlotRange, slot_of};
use std::collections::{BTreeSet, VecDeque};

/// The size in bytes above which an item is copied separately from its segment.
const LARGE_BYTES: usize = 2048;

const _: () = assert!(LARGE_BYTES < PAGE_BYTES, "paged items are copied separately");

/// The purpose of a copy. Copies with different purposes are independent, and each has its own
/// point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPurpose {
    /// A snapshot, which replaces a prefix of the log.
    Snapshot,
    /// A backup, which is exported from the cluster.
    Backup,
    /// A digest for comparison with other replicas.
    Verification,
}

impl CopyPurpose {
    /// Returns this purpose's bit in the epochs and the marks.
    fn bit(self) -> u8 {
        match self {
            CopyPurpose::Snapshot => 1,
            CopyPurpose::Backup => 2,
            CopyPurpose::Verification => 4,
        }
    }
}

/// The state of a copy in progress.
pub(super) struct TableCopy {
    purpose: CopyPurpose,
    /// The table's index when the copy began, which is written into every block. Tables may be
    /// swapped afterwards.
    label: TableIndex,
    /// The index of the next segment to copy. All earlier segments have been copied.
    next: usize,
    /// Data that writes forced to be copied early. It is emitted before any further segment.
    ahead: VecDeque<EarlyCopy>,
    ahead_bytes: usize,
    /// The keys of large items that still need copying, although their segments have been copied.
    large: BTreeSet<Vec<u8>>,
    /// The value that is being copied page by page, and the position of its next page.
    open: Option<(PagedValue, u64)>,
    /// Whether the old values were dropped for lack of memory. The copy then never completes, and
    /// must be abandoned.
    is_lost: bool,
    /// The items that were copied since the last step, if the purpose is verification.
    digest: Option<PartialDigest>,
}

/// Data that was copied early because of a write.
enum EarlyCopy {
    /// Encoded blocks.
    Blocks(Vec<u8>),
    /// A clone of a large collection that must still be paged out. Its item header is in the
    /// preceding blocks.
    Pages(Large),
}

/// A value that is being written as pages.
enum PagedValue {
    /// The string stored under this key.
    String(Vec<u8>),
    /// A point-in-time clone of a large collection.
    Large(Large),
}

impl Table {
    /// Starts a copy of the table's current contents. No copy with this purpose may be in progress.
    pub(crate) fn begin_copy(&mut self, purpose: CopyPurpose, label: TableIndex) {
        assert!(!self.is_copying(purpose), "a table has at most one active copy per purpose");
        self.epochs ^= purpose.bit();
        self.copies.push(TableCopy {
            purpose,
            label,
            next: 0,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            large: BTreeSet::new(),
            open: None,
            is_lost: false,
            digest: (purpose == CopyPurpose::Verification).then(PartialDigest::default),
        });
        self.update_observed();
    }

    /// Leaves the items outside `slots` out of a copy that has just begun.
    pub(crate) fn restrict_copy(&mut self, purpose: CopyPurpose, slots: SlotRange) {
        let bit = purpose.bit();
        for block in Vec::from_iter(self.blocks()) {
            let shared = block.intersection(slots);
            if shared == Some(block) {
                continue;
            }
            for index in Vec::from_iter(self.segments_of(block.first)) {
                let segment = &mut self.segments[index];
                if shared.is_none() {
                    segment.epochs ^= bit;
                    continue;
                }
                for cell in 0..segment.capacity() {
                    let item = segment.at(cell).item();
                    if item.is_some_and(|item| !slots.contains(slot_of(item.key()).0)) {
                        segment.mark(cell, bit);
                    }
                }
            }
        }
    }

    /// Leaves a key out of a copy that has just begun.
    pub(crate) fn omit_from_copy(&mut self, purpose: CopyPurpose, hash: u64, key: &[u8]) {
        let Some(place) = self.find(hash, key) else { return };
        let segment = &mut self.segments[place.segment as usize];
        if (segment.epochs ^ self.epochs) & purpose.bit() != 0 {
            segment.mark(place.cell as usize, purpose.bit());
        }
    }

    /// Abandons the copy with this purpose, if one is in progress.
    pub(crate) fn abandon_copy(&mut self, purpose: CopyPurpose) {
        if self.take_copy(purpose).is_some() {
            let (bit, epochs) = (purpose.bit(), self.epochs);
            for segment in &mut self.segments {
                segment.epochs = segment.epochs & !bit | epochs & bit;
                segment.marks &= !bit;
            }
        }
    }

    fn take_copy(&mut self, purpose: CopyPurpose) -> Option<TableCopy> {
        let at = self.copies.iter().position(|copying| copying.purpose == purpose)?;
        let copying = self.copies.remove(at);
        self.update_observed();
        Some(copying)
    }

    /// Returns whether a copy with this purpose is in progress.
    pub(crate) fn is_copying(&self, purpose: CopyPurpose) -> bool {
        self.copies.iter().any(|copying| copying.purpose == purpose)
    }

    /// Returns whether the copy with this purpose can no longer complete.
    pub(crate) fn is_copy_lost(&self, purpose: CopyPurpose) -> bool {
        self.copies.iter().any(|copying| copying.purpose == purpose && copying.is_lost)
    }

    /// Returns whether the copy with this purpose holds old values, or the clone of a collection.
    pub(crate) fn copy_holds_values(&self, purpose: CopyPurpose) -> bool {
        let holds = |one: &TableCopy| {
            !one.ahead.is_empty() || matches!(one.open, Some((PagedValue::Large(_), _)))
        };
        self.copies.iter().any(|copying| copying.purpose == purpose && holds(copying))
    }

    /// Returns whether any copy is in progress.
    pub(crate) fn has_active_copy(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Returns the number of bytes that were copied early for this purpose and have not been
    /// emitted yet.
    pub(crate) fn copied_ahead(&self, purpose: CopyPurpose) -> usize {
        let copies = self.copies.iter().filter(|copying| copying.purpose == purpose);
        copies.map(|copying| copying.ahead_bytes).sum()
    }

    /// Returns the number of bytes that were copied early and not yet emitted, over all purposes.
    pub(crate) fn all_copied_ahead(&self) -> usize {
        self.copies.iter().map(|copying| copying.ahead_bytes).sum()
    }

    /// Appends item blocks to `out` until it is at least `full` bytes long. Returns `false` once
    /// the copy is complete.
    ///
    /// The output exceeds `full` by at most one page, or one segment without its large items. A
    /// copy that was lost to memory pressure appends nothing and never completes, so check
    /// `is_copy_lost`. A copy for verification also adds its items to `digest`.
    pub(crate) fn copy_some(
        &mut self,
        purpose: CopyPurpose,
        out: &mut Vec<u8>,
        full: usize,
        digest: &mut PartialDigest,
        rehash: impl Fn(&[u8]) -> u64,
    ) -> bool {
        let Some(mut copying) = self.take_copy(purpose) else { return false };
        let mut has_more = true;
        while has_more && out.len() < full && !copying.is_lost {
            if let Some((paging, at)) = copying.open.take() {
                // Finish the paged value first, because the reader supports only one open value per
                // table.
                let next = match &paging {
                    PagedValue::String(key) => self
                        .large_item(key, &rehash)
                        .and_then(|item| put_page(out, copying.label, item.value(), at)),
                    PagedValue::Large(large) => {
                        put_page(out, copying.label, Value::Large(large), at)
                    }
                };
                copying.open = next.map(|next| (paging, next));
            } else if let Some(ahead) = copying.ahead.pop_front() {
                match ahead {
                    EarlyCopy::Blocks(blocks) => {
                        copying.ahead_bytes -= blocks.len();
                        out.extend_from_slice(&blocks);
                    }
                    EarlyCopy::Pages(large) => copying.open = Some((PagedValue::Large(large), 0)),
                }
            } else if let Some(key) = copying.large.pop_first() {
                if let Some(item) = self.large_item(&key, &rehash)
                    && copying.write_item(item, out)
                {
                    let paging = match item.value() {
                        Value::Large(large) => PagedValue::Large(large.clone()),
                        Value::Encoded(..) => PagedValue::String(key),
                    };
                    copying.open = Some((paging, 0));
                }
            } else if copying.next < self.segments.len() {
                let index = copying.next;
                copying.next += 1;
                self.copy_segment(index, &mut copying, out);
            } else {
                has_more = false;
            }
        }
        copying.digest.iter_mut().for_each(|copied| digest.absorb(copied));
        self.copies.extend(has_more.then_some(copying));
        self.update_observed();
        has_more
    }

    /// Looks up a large item that still needs copying.
    fn large_item(&self, key: &[u8], rehash: impl Fn(&[u8]) -> u64) -> Option<ItemRef<'_>> {
        let place = self.find(rehash(key), key);
        assert!(place.is_some(), "a large item is copied before it is removed");
        place.map(|place| self.at(place))
    }

    /// Keeps a new item out of every copy in progress.
    #[cold]
    pub(super) fn exclude_from_copies(&mut self, segment: usize, cell: usize) {
        for copying in &self.copies {
            if self.is_pending(segment, copying) {
                self.segments[segment].mark(cell, copying.purpose.bit());
            }
        }
    }

    /// Returns whether a copy has yet to cover a segment.
    fn is_pending(&self, segment: usize, copying: &TableCopy) -> bool {
        (self.segments[segment].epochs ^ self.epochs) & copying.purpose.bit() != 0
    }

    /// Copies an item into the buffer of every copy in progress that still needs it. Called before
    /// a write changes the item.
    #[cold]
    pub(super) fn copy_before_write(&mut self, segment: usize, cell: usize) {
        let mut copies = std::mem::take(&mut self.copies);
        for copying in copies.iter_mut().filter(|copying| !copying.is_lost) {
            // A follower cannot refuse the write, so the copy gives way.
            if quorate_base::meter::is_critical() && copying.holds_much() {
                (copying.ahead, copying.ahead_bytes, copying.open) = Default::default();
                copying.digest = None;
                copying.is_lost = true;
                continue;
            }
            let is_needed = self.is_pending(segment, copying)
                && self.segments[segment].mark(cell, copying.purpose.bit());
            let Some(item) = self.segments[segment].at(cell).item() else { continue };
            // The remaining pages of the open string must precede all other blocks.
            let is_it = |paging: &PagedValue| matches!(paging, PagedValue::String(key) if key == item.key());
            if let Some((_, at)) = copying.open.take_if(|(paging, _)| is_it(paging)) {
                for page in copying.pages(item, at).into_iter().rev() {
                    copying.ahead_bytes += page.bytes();
                    copying.ahead.push_front(page);
                }
            }
            if is_needed || is_large(&item) && copying.large.remove(item.key()) {
                let mut block = Vec::new();
                let pages = copying.write_item(item, &mut block).then(|| copying.pages(item, 0));
                for ahead in
                    [EarlyCopy::Blocks(block)].into_iter().chain(pages.into_iter().flatten())
                {
                    copying.ahead_bytes += ahead.bytes();
                    copying.ahead.push_back(ahead);
                }
            }
        }
        self.copies = copies;
    }

    /// Appends a segment's small items to `out` and records its large items for later, unless this
    /// copy has already covered the segment.
    fn copy_segment(&mut self, index: usize, copying: &mut TableCopy, out: &mut Vec<u8>) {
        if !self.is_pending(index, copying) {
            return;
        }
        let (segment, bit) = (&mut self.segments[index], copying.purpose.bit());
        let mark = segment.marks & bit;
        (segment.epochs, segment.marks) = (segment.epochs ^ bit, segment.marks ^ mark);
        let mut items = ItemsWriter::begin(out, copying.label);
        let cells = segment.cells();
        for (at, cell) in cells.iter().enumerate() {
            if let Some(ahead) = cells.get(at + SPLIT_AHEAD) {
                prefetch(ahead.address());
            }
            let Some(item) = cell.item().filter(|_| !cell.has_mark(mark)) else {
                continue;
            };
            if is_large(&item) {
                copying.large.insert(item.key().to_vec());
            } else {
                copying.digest.iter_mut().for_each(|digest| digest.add(copying.label, &item));
                let paged = items.put(&item);
                debug_assert!(!paged, "a paged item is large");
            }
        }
        items.end();
    }
}

impl TableCopy {
    /// Returns whether dropping the old values could free much memory. Any clone of a collection
    /// counts as much, because the number of blocks that it no longer shares is unknown.
    fn holds_much(&self) -> bool {
        self.ahead_bytes > PAGE_BYTES
            || matches!(self.open, Some((PagedValue::Large(_), _)))
            || self.ahead.iter().any(|ahead| matches!(ahead, EarlyCopy::Pages(_)))
    }

    /// Writes an item in a block of its own. Returns `true` if its pages must follow.
    fn write_item(&mut self, item: ItemRef<'_>, out: &mut Vec<u8>) -> bool {
        self.digest.iter_mut().for_each(|digest| digest.add(self.label, &item));
        let mut items = ItemsWriter::begin(out, self.label);
        let paged = items.put(&item);
        items.end();
        paged
    }

    /// Returns the pages of an item from position `at`, one entry per page. For a large collection,
    /// returns a clone to page out later.
    fn pages(&self, item: ItemRef<'_>, at: u64) -> VecDeque<EarlyCopy> {
        if let Value::Large(large) = item.value() {
            return VecDeque::from([EarlyCopy::Pages(large.clone())]);
        }
        let mut pages = VecDeque::new();
        let mut next = Some(at);
        while let Some(at) = next {
            let mut page = Vec::with_capacity(PAGE_BYTES + 16);
            next = put_page(&mut page, self.label, item.value(), at);
            pages.push_back(EarlyCopy::Blocks(page));
        }
        pages
    }
}

impl EarlyCopy {
    /// Returns the memory in bytes that only the copy holds.
    fn bytes(&self) -> usize {
        match self {
            EarlyCopy::Blocks(blocks) => blocks.len(),
            // Shared blocks are accounted to the original collection.
            EarlyCopy::Pages(_) => 0,
        }
    }
}

fn is_large(item: &ItemRef<'_>) -> bool {
    // A `Large` collection is always paged, regardless of its size.
    item.encoding().is_large() || item.bytes() > LARGE_BYTES
}
