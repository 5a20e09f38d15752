//! Scans of a table. A scan visits the *segments* (small hash tables) in order of slot and hash
//! prefix. Within a segment, it advances by *tag*: the low 16 bits of a key's hash.
//!
//! A cursor names no segment and no partition, so it is valid on every replica, and after a split
//! or merge. An item that exists throughout a scan is visited, however the table changes:
//!
//! 1. A segment is scanned by ranges of tags regardless of its capacity, so resizing skips nothing.
//! 2. If the cursor's segment splits at tag *t*, the scan continues at *t* in the left half and
//!    visits the right half from its start. Some items are visited twice.
//! 3. Another replica, or a merged partition, may have a wider segment. The cursor records the
//!    range of slots or hashes in which it reached *t*, so the rest of that segment is scanned from
//!    tag 0.

use super::segment::SCAN_TAG_BITS;
use super::{PREFIX_BITS, SLOT_BITS, Table};
use crate::cursor::TAG_BITS;
use crate::item::ItemRef;
use quorate_base::slots::SLOTS;

/// The width of an encoded [`TableCursor`] in bits. The caller may use the higher bits.
pub const CURSOR_BITS: u32 = SLOT_BITS + INTERVAL_BITS + SCAN_TAG_BITS;

/// The width of an encoded [`Interval`]: a prefix, a 1 bit that marks its length, and the variant.
const INTERVAL_BITS: u32 = PREFIX_BITS + 2;

/// The number of cells that a random pick scans before it checks for a result.
const PICK_CELLS: usize = 16;

/// A position in a scan. All slots below `slot` are done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableCursor {
    /// The first slot that is not done.
    pub slot: u16,
    interval: Interval,
    /// The items in `interval` with lower tags are done.
    tag: u16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Interval {
    /// The scan has not entered the slot yet.
    #[default]
    Start,
    /// The slots up to this one.
    Slots { last: u16 },
    /// The slot's hashes that share their first `depth` bits with `prefix`. Lower hashes are done.
    Hashes { prefix: u32, depth: u32 },
}

impl TableCursor {
    /// Returns the position after a slot, or `None` after the last slot.
    pub fn after(slot: u16) -> Option<TableCursor> {
        (slot + 1 < SLOTS).then(|| TableCursor { slot: slot + 1, ..TableCursor::default() })
    }

    /// Returns the position at which a cluster's scan continues, if a partition that ends with the
    /// slot `last` has returned this cursor. A table does not know the slots of its partition.
    pub fn within(mut self, last: u16) -> Option<TableCursor> {
        if self == TableCursor::default() || self.slot > last {
            return TableCursor::after(last);
        }
        if let Interval::Slots { last: own } = &mut self.interval {
            *own = last.min(*own);
        }
        Some(self)
    }

    /// Returns the cursor as a number. The start is 0.
    pub fn encode(self) -> u64 {
        let interval = match self.interval {
            Interval::Start => 0,
            Interval::Slots { last } => u32::from(last) << 1 | 1,
            Interval::Hashes { prefix, depth } => {
                (prefix | 1 << (31 - depth)) >> (u32::BITS - INTERVAL_BITS)
            }
        };
        (u64::from(self.slot) << INTERVAL_BITS | u64::from(interval)) << SCAN_TAG_BITS
            | u64::from(self.tag >> (TAG_BITS - SCAN_TAG_BITS))
    }

    /// Decodes any number. One that no scan has returned is an arbitrary position.
    pub fn decode(number: u64) -> TableCursor {
        let slot = (number >> (CURSOR_BITS - SLOT_BITS)) as u16 % SLOTS;
        let interval = match (number >> SCAN_TAG_BITS) as u32 % (1 << INTERVAL_BITS) {
            0 => Interval::Start,
            bits if bits & 1 == 1 => Interval::Slots { last: slot.max((bits >> 1) as u16 % SLOTS) },
            bits => {
                let marked = bits << (u32::BITS - INTERVAL_BITS);
                Interval::Hashes {
                    prefix: marked & (marked - 1),
                    depth: 31 - marked.trailing_zeros(),
                }
            }
        };
        TableCursor { slot, interval, tag: (number as u16) << (TAG_BITS - SCAN_TAG_BITS) }
    }
}

impl Table {
    /// Visits items from an encoded `cursor` until at least `budget` cells have been examined.
    /// Returns the next cursor. A cursor of 0 marks both the start and the end.
    pub(crate) fn scan<'a>(
        &'a self,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> u64 {
        let (mut next, mut left) = (Some(TableCursor::decode(cursor)), budget.max(1));
        while let Some(cursor) = next.filter(|_| left > 0) {
            let (segment, cursor, after) = self.locate(cursor);
            let (examined, tag) = self.segments[segment].scan(cursor.tag, left, visit);
            next = tag.map(|tag| TableCursor { tag, ..cursor }).or(after);
            // The rest of this segment usually belongs to another partition, which only the caller
            // knows.
            let is_clipped = tag.is_none()
                && matches!(cursor.interval, Interval::Slots { last } if last < self.block_of(last).last);
            left = if is_clipped { 0 } else { left.saturating_sub(examined) };
        }
        next.map_or(0, TableCursor::encode)
    }

    /// Like [`Table::scan`], but in an order that is unrelated to slots, so that each call is a
    /// fair sample. A scan would spend minutes within one large hash tag.
    ///
    /// A sweep visits a narrow stripe of tags in all segments, and then the next stripe. It may
    /// miss an item whose segment splits or shrinks meanwhile.
    pub(crate) fn sweep<'a>(
        &'a self,
        cursor: u64,
        budget: usize,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) -> u64 {
        let stripes = (1 << SCAN_TAG_BITS) / (budget / 4).clamp(2, 16).next_power_of_two();
        let (mut stripe, mut index, mut left) =
            ((cursor >> 32) as usize, cursor as u32, budget.max(1));
        let mask = self.segments.len().next_power_of_two() as u32 - 1;
        while left > 0 && stripe < stripes {
            if let Some(segment) = self.segments.get(index as usize) {
                // A cell of a small segment spans several stripes, and each segment picks another
                // one of them.
                let (span, cells) =
                    (stripes.div_ceil(segment.capacity()), segment.capacity().div_ceil(stripes));
                if (stripe + (index.wrapping_mul(0x9e37_79b9) >> 16) as usize) & (span - 1) == 0 {
                    let (tag, mut items) = (((stripe & !(span - 1)) << TAG_BITS) / stripes, 0);
                    segment.scan(tag as u16, cells, &mut |item| {
                        items += 1;
                        visit(item);
                    });
                    // Once the earlier stripes are emptied and the segment has shrunk, a stripe has
                    // more items than cells.
                    left = left.saturating_sub(cells.max(items + items / 4));
                }
            }
            // Counting with reversed bits separates the segments that one hash tag has created in a
            // row.
            index = (index | !mask).reverse_bits().wrapping_add(1).reverse_bits();
            stripe += usize::from(index == 0);
        }
        if stripe < stripes { (stripe as u64) << 32 | u64::from(index) } else { 0 }
    }

    /// Returns the cursor's segment, the cursor for that segment, and the position after it.
    fn locate(
        &self,
        TableCursor { slot, interval, tag }: TableCursor,
    ) -> (usize, TableCursor, Option<TableCursor>) {
        let (entry, end) = (self.entry(slot), self.block_of(slot).last);
        let Some(nested) = self.nested(entry) else {
            let (last, tag) = if let Interval::Slots { last } = interval {
                (last.min(end), tag)
            } else {
                (end, 0)
            };
            let cursor = TableCursor { slot, interval: Interval::Slots { last }, tag };
            return (entry as usize, cursor, TableCursor::after(last));
        };
        let (prefix, known) = if let Interval::Hashes { prefix, depth } = interval {
            (prefix, depth)
        } else {
            (0, u32::MAX)
        };
        let segment = nested.directory.get(prefix) as usize;
        let depth = u32::from(self.segments[segment].depth);
        let at = |prefix, depth, tag| TableCursor {
            slot,
            interval: Interval::Hashes { prefix, depth },
            tag,
        };
        let rest = u32::MAX >> depth;
        let after = (prefix | rest).checked_add(1).map(|next| at(next, PREFIX_BITS, 0));
        (
            segment,
            at(prefix & !rest, depth, if depth < known { 0 } else { tag }),
            after.or(TableCursor::after(end)),
        )
    }

    /// Visits all items whose hashes start with the `count`-bit prefix `bits`, and possibly others.
    /// Only a [flat](Table::flat) table can skip the other segments.
    pub(crate) fn for_each_with_prefix<'a>(
        &'a self,
        bits: u64,
        count: u32,
        visit: &mut dyn FnMut(ItemRef<'a>),
    ) {
        let Some(nested) = self.nested.first().filter(|_| self.is_flat) else {
            self.scan(0, usize::MAX, visit);
            return;
        };
        let (mut prefix, end) = (bits << (u32::BITS - count), (bits + 1) << (u32::BITS - count));
        while prefix < end {
            let segment = &self.segments[nested.directory.get(prefix as u32) as usize];
            segment.scan(0, usize::MAX, visit);
            prefix = (prefix | u64::from(u32::MAX >> segment.depth)) + 1;
        }
    }

    /// Returns an item that satisfies `wanted`, selected roughly uniformly by the random bits in
    /// `random`. Returns `None` if there is no such item.
    pub(crate) fn pick(
        &self,
        random: u64,
        wanted: impl Fn(ItemRef<'_>) -> bool,
    ) -> Option<ItemRef<'_>> {
        let (count, mut picked) = (self.segments.len(), None);
        let (first, mut tag) = ((random >> 32) as usize % count, Some(random as u16));
        // The first segment comes again at the end, for its lower tags.
        for index in first..=first + count {
            while let Some(from) = tag {
                (_, tag) = self.segments[index % count].scan(from, PICK_CELLS, &mut |item| {
                    picked = picked.or_else(|| wanted(item).then_some(item));
                });
                if picked.is_some() {
                    return picked;
                }
            }
            tag = Some(0);
        }
        None
    }
}
