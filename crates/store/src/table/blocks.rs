//! Taking a hash table of keys apart by Redis Cluster slot, and assembling one.
//!
//! A *block* is a range of slots that is stored as a unit: either one *segment* (a small hash
//! table), or all segments of one crowded slot. A partition split or merge passes whole blocks on,
//! and rehashes only the segments that span a new boundary. A table has at most 16,384 blocks,
//! however many keys it holds.

use super::directory::Directory;
use super::segment::Segment;
use super::{NESTED, Nested, PREFIX_BITS, SLOT_BITS, Table, Totals, slot_bits};
use crate::key::{slot_in, with_slot};
use quorate_base::slots::{SLOTS, SlotRange};

/// The number of items that a preallocated segment of a nested directory is meant for. It is 80% of
/// the limit of 1024 cells, so few segments split while the table fills.
const SEGMENT_ITEMS: usize = 650;

/// The number of items that a segment holds before it splits.
const SEGMENT_ITEMS_MAX: usize = 819;

/// The items in an aligned range of slots, whose size is a power of two.
pub(crate) struct SlotBlock {
    pub(crate) slots: SlotRange,
    content: BlockContent,
}

enum BlockContent {
    Segment(Segment, Totals),
    /// The segments of a nested directory, in order of hash.
    Nested(Vec<(Segment, Totals)>),
}

impl SlotBlock {
    /// Creates an empty block with room for about `items` items.
    fn with_capacity(slots: SlotRange, items: usize, is_nested: bool) -> SlotBlock {
        let content = if is_nested {
            let depth = items.div_ceil(SEGMENT_ITEMS).next_power_of_two().ilog2().min(PREFIX_BITS);
            // Segments fill unevenly. An extra eighth covers more than four standard deviations.
            let room = (items >> depth) + (items >> depth) / 8;
            let segment = |_| (Segment::for_items(room, depth as u8), Totals::default());
            BlockContent::Nested((0..1 << depth).map(segment).collect())
        } else {
            let segment = Segment::for_items(items.min(SEGMENT_ITEMS_MAX), depth_of(slots) as u8);
            BlockContent::Segment(segment, Totals::default())
        };
        SlotBlock { slots, content }
    }
}

/// Returns the number of leading bits that the slots of a block share.
fn depth_of(slots: SlotRange) -> u32 {
    SLOT_BITS - slots.count().ilog2()
}

impl Table {
    /// Creates a table from blocks in order of slot. The slots between them are empty.
    pub(crate) fn from_blocks(blocks: impl IntoIterator<Item = SlotBlock>) -> Table {
        let mut table = Table {
            slots: Directory::new(0),
            nested: Vec::new(),
            nested_bytes: 0,
            is_flat: false,
            segments: Vec::new(),
            totals: Vec::new(),
            total: Totals::default(),
            cells: 0,
            len: 0,
            copies: Vec::new(),
            epochs: 0,
            hook: None,
            hook_memory: Default::default(),
            is_observed: false,
        };
        let mut next = 0;
        for block in blocks {
            table.fill(next, block.slots.first);
            next = block.slots.last + 1;
            table.push_block(block);
        }
        table.fill(next, SLOTS);
        table
    }

    /// Creates an empty table for about `items` items that ignores slots, and orders its segments
    /// by hash alone. Eventual tables never split, and their Merkle trees list keys by hash prefix.
    pub(crate) fn flat(items: usize) -> Table {
        Table {
            is_flat: true,
            ..Table::from_blocks([SlotBlock::with_capacity(SlotRange::ALL, items, true)])
        }
    }

    /// Creates an empty table with room for the items of a [`Table::layout`]. The layout comes from
    /// a file, so blocks that no table can have are ignored.
    pub(crate) fn with_layout(layout: &[(SlotRange, u64)]) -> Table {
        let mut next = 0;
        Table::from_blocks(layout.iter().filter_map(|&(slots, items)| {
            let count = SlotRange::join([slots])?.count();
            (count.is_power_of_two() && slots.first.is_multiple_of(count) && slots.first >= next)
                .then(|| {
                    next = slots.last + 1;
                    SlotBlock::with_capacity(
                        slots,
                        items as usize,
                        count == 1 && items as usize > SEGMENT_ITEMS_MAX,
                    )
                })
        }))
    }

    /// Returns the number of items in each block that has any.
    pub(crate) fn layout(&self) -> Vec<(SlotRange, u64)> {
        let items = |slots: SlotRange| {
            self.segments_of(slots.first).map(|at| self.segments[at].len() as u64).sum()
        };
        self.blocks().map(|slots| (slots, items(slots))).filter(|(_, items)| *items > 0).collect()
    }

    /// Passes the size of the items to `add`, in parts that each have a slot and a number of bytes.
    /// A block of at most `precision` bytes counts as its first slot, so that its items need not be
    /// read.
    pub(crate) fn bytes_by_slot(
        &self,
        precision: usize,
        rehash: impl Fn(&[u8]) -> u64,
        add: &mut dyn FnMut(u16, usize),
    ) {
        for slots in self.blocks() {
            for at in self.segments_of(slots.first) {
                if slots.count() == 1 || self.totals[at].bytes <= precision {
                    add(slots.first, self.totals[at].bytes);
                } else {
                    self.segments[at].scan(0, usize::MAX, &mut |item| {
                        add(slot_in(rehash(item.key())), item.bytes())
                    });
                }
            }
        }
    }

    /// Returns the blocks that have items, in order. No block extends across one of the `cuts`. Any
    /// copy in progress is abandoned.
    pub(crate) fn into_blocks(
        mut self,
        cuts: impl Iterator<Item = u16>,
        rehash: impl Fn(&[u8]) -> u64,
    ) -> Vec<SlotBlock> {
        self.copies.clear();
        for cut in cuts.filter(|cut| *cut < SLOTS) {
            while self.block_of(cut).first < cut && !self.is_flat {
                self.split(with_slot(0, cut), &rehash);
            }
        }
        let layout = self.layout();
        let mut segments: Vec<_> =
            std::mem::take(&mut self.segments).into_iter().map(Some).collect();
        let block = |(slots, _): (SlotRange, u64)| {
            let mut taken = self
                .segments_of(slots.first)
                .filter_map(|at| Some((segments[at].take()?, self.totals[at])));
            let content = match self.nested(self.entry(slots.first)) {
                Some(_) => BlockContent::Nested(taken.collect()),
                None => {
                    taken.next().map(|(segment, totals)| BlockContent::Segment(segment, totals))?
                }
            };
            Some(SlotBlock { slots, content })
        };
        layout.into_iter().filter_map(block).collect()
    }

    /// Returns the slots of the block that contains a slot.
    pub(super) fn block_of(&self, slot: u16) -> SlotRange {
        let rest = match self.segments.get(self.entry(slot) as usize) {
            Some(segment) => (SLOTS - 1) >> segment.depth,
            None if self.is_flat => SLOTS - 1,
            None => 0,
        };
        SlotRange { first: slot & !rest, last: slot | rest }
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = SlotRange> {
        let next =
            |block: &SlotRange| (block.last + 1 < SLOTS).then(|| self.block_of(block.last + 1));
        std::iter::successors(Some(self.block_of(0)), next)
    }

    /// Returns the segments of the block that contains a slot, in order of hash.
    pub(super) fn segments_of(&self, slot: u16) -> impl Iterator<Item = usize> {
        let (entry, nested) = (self.entry(slot), self.nested(self.entry(slot)));
        let runs = nested.into_iter().flat_map(|nested| nested.directory.entries.chunk_by(u32::eq));
        runs.map(|run| run[0]).chain(nested.is_none().then_some(entry)).map(|at| at as usize)
    }

    /// Covers the slots from `first` up to `end` with as few empty blocks as possible.
    fn fill(&mut self, mut first: u16, end: u16) {
        while first < end {
            let count = 1 << first.trailing_zeros().min((end - first).ilog2());
            self.push_block(SlotBlock::with_capacity(
                SlotRange { first, last: first + count - 1 },
                0,
                false,
            ));
            first += count;
        }
    }

    fn push_block(&mut self, SlotBlock { slots, content }: SlotBlock) {
        let entry = match content {
            BlockContent::Segment(segment, totals) => self.push_segment(segment, totals),
            BlockContent::Nested(segments) => {
                let (mut nested, mut prefix) =
                    (Nested { directory: Directory::new(0), segments: segments.len() }, 0_u32);
                for (segment, totals) in segments {
                    let depth = u32::from(segment.depth);
                    nested.directory.set(prefix, depth, self.push_segment(segment, totals));
                    prefix = (prefix | u32::MAX >> depth).wrapping_add(1);
                }
                self.push_nested(nested)
            }
        };
        self.slots.set(slot_bits(slots.first), depth_of(slots), entry);
    }

    /// Adds a nested directory, and returns its entry for the slot directory.
    pub(super) fn push_nested(&mut self, nested: Nested) -> u32 {
        self.nested_bytes += size_of::<Nested>() + size_of_val(&nested.directory.entries[..]);
        self.nested.push(nested);
        NESTED + self.nested.len() as u32 - 1
    }

    fn push_segment(&mut self, mut segment: Segment, totals: Totals) -> u32 {
        (segment.epochs, segment.marks) = (self.epochs, 0);
        self.cells += segment.capacity();
        self.len += segment.len();
        self.total.add(totals);
        self.segments.push(segment);
        self.totals.push(totals);
        self.segments.len() as u32 - 1
    }
}
