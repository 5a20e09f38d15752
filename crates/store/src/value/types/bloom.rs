//! Scalable Bloom filters (Almeida et al., 2007), with the same bits as in Redis.
//!
//! A filter is a chain of *layers*, each a plain Bloom filter with a capacity and an error rate. An item is
//! added to the last layer. When that is full, a larger layer with half its error rate follows, so the rates
//! add up to less than the requested one:
//!
//! ```text
//! BF.RESERVE f 0.01 20      layer      0      1       2
//!                           capacity   20     40      80
//!                           error      0.005  0.0025  0.00125
//! ```
//!
//! An item sets the bits `(a + i * b) mod bits` of its layer, where `a` and `b` are two hashes of the item. The
//! hashes and the sizes follow Redis, so a filter can move between the two servers.
//!
//! The bytes of all layers form one sequence, which is stored in copy-on-write blocks. An absent block is all
//! zeros.

use super::Large;
use crate::key::KeyHasher;
use crate::memory::class;
use crate::murmur::{FACTOR, murmur};
use crate::relocation::{Relocate, Walk};
use crate::shared::{OWNERS_BYTES, SharedSlice};
use crate::shared_map::SharedMap;
use crate::value::descriptor::{
    DataType, ElementSink, ModuleCodec, ModuleError, ModuleReader, ModuleWriter, Paging, RdbFormat,
    TypeInfo,
};
use crate::value::{Value, ValueBuf};
use crate::varint::{put_bytes, put_varint, take_bytes, take_varint};
use quorate_base::error::Damaged;
use quorate_base::meter;
use std::ops::Range;

/// The largest total size of a filter's bits, in bytes.
pub const FILTER_BYTES_MAX: usize = 512 << 20;

/// The most layers. An error rate cannot be halved much more often.
const LAYERS_MAX: usize = 1024;

/// The most hashes of a layer, which the smallest error rate needs.
const HASHES_MAX: u32 = 1075;

/// The size of a block in bytes, chosen to fill an allocation.
const BLOCK_BYTES: usize = 1024 - OWNERS_BYTES;

/// The memory that a block needs besides its bytes: its owner count, and its row in the map.
const BLOCK_OVERHEAD: usize = 40;

/// Redis's flags for a filter. Its size is not rounded to a power of two, it uses 64-bit hashes, and it may not grow.
const UNROUNDED: u32 = 1;
const WIDE_HASHES: u32 = 4;
const FIXED: u32 = 8;

/// Redis's values of ln(2) and its square. More digits would sometimes give a layer another size.
#[expect(clippy::approx_constant)]
const LN_2: f64 = 0.693147180559945;
const LN_2_SQUARED: f64 = 0.480453013918201;

/// A Bloom filter.
#[derive(Clone, Default)]
pub struct BloomFilter {
    layers: Vec<BloomLayer>,
    flags: u32,
    expansion: u32,
    /// The total size of the layers in bytes.
    size: usize,
    blocks: SharedMap<u32, SharedSlice<u8>>,
}

/// One layer of a filter.
#[derive(Clone, Copy, Debug)]
pub struct BloomLayer {
    /// The number of items for which the layer has its error rate.
    pub capacity: u64,
    /// The number of items added.
    pub items: u64,
    /// The probability of a false positive when the layer is full.
    pub error: f64,
    /// The number of bits that an item sets.
    pub hashes: u32,
    /// The size in bytes.
    pub bytes: usize,
    bits_per_item: f64,
    /// If not 0, only the first `2^power` bits are used. Old versions of Redis made such layers.
    power: u8,
}

/// The reason why a filter cannot take another item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterFull {
    /// The filter was created with `NONSCALING`.
    Fixed,
    /// Another layer would exceed [`FILTER_BYTES_MAX`], or its error rate would be 0.
    TooLarge,
    /// The request may not use the memory for another layer.
    Exhausted,
}

/// The two hashes of an item.
#[derive(Clone, Copy)]
pub struct ItemHash(u64, u64);

impl ItemHash {
    /// Hashes an item.
    pub fn of(item: &[u8]) -> ItemHash {
        let first = murmur(item, FACTOR);
        ItemHash(first, murmur(item, first))
    }
}

impl BloomLayer {
    fn new(capacity: u64, error: f64) -> BloomLayer {
        let bits_per_item = -libm::log(error) / LN_2_SQUARED;
        let bits = (capacity as f64 * bits_per_item) as usize;
        let (hashes, bytes) =
            ((LN_2 * bits_per_item).ceil() as u32, bits.clamp(1, usize::MAX / 2).div_ceil(64) * 8);
        BloomLayer { capacity, items: 0, error, hashes, bytes, bits_per_item, power: 0 }
    }

    fn is_valid(&self) -> bool {
        (self.error > 0.0 && self.error < 1.0 && self.bits_per_item.is_finite())
            && (1..=HASHES_MAX).contains(&self.hashes)
            && (1..=FILTER_BYTES_MAX).contains(&self.bytes)
            && u32::from(self.power) <= (8 * self.bytes).ilog2()
            // The sums over all layers must fit in a reply.
            && self.capacity.max(self.items) <= i64::MAX as u64 / LAYERS_MAX as u64
    }

    /// Returns the block, the byte in it and the mask of each bit of an item. The layer starts at byte `start`.
    fn bits_of(
        &self,
        hash: ItemHash,
        start: usize,
    ) -> impl Iterator<Item = (u32, usize, u8)> + use<> {
        let bits = if self.power > 0 { 1 << self.power } else { 8 * self.bytes as u64 };
        (0..u64::from(self.hashes)).map(move |nth| {
            let bit = hash.0.wrapping_add(nth.wrapping_mul(hash.1)) % bits;
            let byte = start + (bit / 8) as usize;
            ((byte / BLOCK_BYTES) as u32, byte % BLOCK_BYTES, 1 << (bit % 8))
        })
    }
}

impl BloomFilter {
    /// Creates a filter for `capacity` items, with an error rate between 0 and 1. Each further layer is
    /// `expansion` times as large as the one before. Without an expansion, the filter never grows.
    ///
    /// # Errors
    /// Fails if the filter would be too large.
    pub fn new(
        capacity: u64,
        error: f64,
        expansion: Option<u32>,
    ) -> Result<BloomFilter, FilterFull> {
        let (flags, error) = if expansion.is_some() { (0, error / 2.0) } else { (FIXED, error) };
        let (flags, expansion) = (flags | UNROUNDED | WIDE_HASHES, expansion.unwrap_or(2));
        let mut filter = BloomFilter { flags, expansion, ..BloomFilter::default() };
        filter.grow(capacity, error)?;
        Ok(filter)
    }

    /// Returns the layers, oldest first.
    pub fn layers(&self) -> &[BloomLayer] {
        &self.layers
    }

    /// Returns the ratio between the capacities of two layers, or `None` if the filter never grows.
    pub fn expansion(&self) -> Option<u32> {
        (self.flags & FIXED == 0).then_some(self.expansion)
    }

    /// Returns the number of items added. An item that seemed to be present already does not count.
    pub fn items(&self) -> u64 {
        self.layers.iter().map(|layer| layer.items).sum()
    }

    /// Returns the total size of the layers in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns whether this many new items need no further layer.
    pub fn has_room_for(&self, items: usize) -> bool {
        let fits = |last: &BloomLayer| last.items.saturating_add(items as u64) <= last.capacity;
        self.expansion().is_none() || self.layers.last().is_some_and(fits)
    }

    /// Returns whether the item may have been added. `false` is certain. Adds the number of bits that it
    /// tests to `probes`.
    pub fn contains(&self, hash: ItemHash, probes: &mut usize) -> bool {
        let mut is_set = |(block, at, mask): (u32, usize, u8)| {
            *probes += 1;
            self.blocks
                .get(&block)
                .and_then(|block| block.get(at))
                .is_some_and(|byte| byte & mask != 0)
        };
        let mut start = self.size;
        self.layers.iter().rev().any(|layer| {
            start -= layer.bytes;
            layer.bits_of(hash, start).all(&mut is_set)
        })
    }

    /// Adds an item. Returns `false` if it seems to be present already. Adds the number of bits that it tests
    /// or sets to `probes`.
    ///
    /// # Errors
    /// Fails, without a change, if the last layer is full and no other can follow.
    pub fn insert(&mut self, hash: ItemHash, probes: &mut usize) -> Result<bool, FilterFull> {
        if self.contains(hash, probes) {
            return Ok(false);
        }
        let last = *self.layers.last().ok_or(FilterFull::Fixed)?;
        if last.items >= last.capacity {
            let expansion = self.expansion().ok_or(FilterFull::Fixed)?;
            let capacity = last.capacity.saturating_mul(expansion.into()).max(1);
            self.grow(capacity, last.error / 2.0)?;
        }
        let Some(layer) = self.layers.last_mut() else { unreachable!("the filter has a layer") };
        layer.items += 1;
        *probes += layer.hashes as usize;
        for (block, at, mask) in layer.bits_of(hash, self.size - layer.bytes) {
            self.edit_block(block, |bytes| bytes[at] |= mask);
        }
        Ok(true)
    }

    /// Returns the bytes that remain of the layer that contains the byte `offset`, or `None` beyond the last.
    pub fn rest_of_layer(&self, offset: usize) -> Option<Range<usize>> {
        let mut ends = self.layers.iter().scan(0, |end, layer| {
            *end += layer.bytes;
            Some(*end)
        });
        ends.find(|end| offset < *end).map(|end| offset..end)
    }

    /// Returns a range of the layers' bytes.
    pub fn read(&self, range: Range<usize>) -> Vec<u8> {
        let mut bytes = vec![0; range.len()];
        for (number, block) in self.blocks.from(&((range.start / BLOCK_BYTES) as u32)) {
            let start = *number as usize * BLOCK_BYTES;
            if start >= range.end {
                break;
            }
            let (from, to) = (start.max(range.start), range.end.min(start + block.len()));
            if from < to {
                bytes[from - range.start..to - range.start]
                    .copy_from_slice(&block[from - start..to - start]);
            }
        }
        bytes
    }

    /// Overwrites the layers' bytes from `offset` on. They must not extend beyond [`BloomFilter::size`].
    pub fn write(&mut self, mut offset: usize, mut bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.size, "the bytes are within the filter");
        while !bytes.is_empty() {
            let (number, at) = ((offset / BLOCK_BYTES) as u32, offset % BLOCK_BYTES);
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - at));
            if part.iter().any(|byte| *byte != 0) || self.blocks.get(&number).is_some() {
                self.edit_block(number, |block| block[at..at + part.len()].copy_from_slice(part));
            }
            (offset, bytes) = (offset + part.len(), rest);
        }
    }

    /// Returns the filter's parameters, in the layout of the first chunk of `BF.SCANDUMP`.
    pub fn header(&self) -> Vec<u8> {
        let mut out = self.items().to_le_bytes().to_vec();
        out.extend(
            [self.layers.len() as u32, self.flags, self.expansion]
                .map(u32::to_le_bytes)
                .as_flattened(),
        );
        for layer in &self.layers {
            let (bytes, error) = (layer.bytes as u64, layer.error.to_bits());
            let words = [bytes, 8 * bytes, layer.items, error, layer.bits_per_item.to_bits()];
            out.extend(words.map(u64::to_le_bytes).as_flattened());
            out.extend(layer.hashes.to_le_bytes());
            out.extend(layer.capacity.to_le_bytes());
            out.push(layer.power);
        }
        out
    }

    /// Creates a filter whose bits are all 0 from a [header](BloomFilter::header). Returns `None` if the header
    /// is invalid, or the filter too large.
    pub fn from_header(mut header: &[u8]) -> Option<BloomFilter> {
        let mut number = |bytes: usize| {
            let field = header.split_off(..bytes)?;
            Some(field.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
        };
        let (items, layers) = (number(8)?, number(4)?);
        let mut filter = BloomFilter::with_flags(number(4)?, number(4)?)?;
        for _ in 0..layers {
            let (bytes, _bits, items) = (number(8)? as usize, number(8)?, number(8)?);
            let (error, bits_per_item) = (f64::from_bits(number(8)?), f64::from_bits(number(8)?));
            let (hashes, capacity, power) = (number(4)? as u32, number(8)?, number(1)? as u8);
            filter
                .push(BloomLayer { capacity, items, error, hashes, bytes, bits_per_item, power })
                .ok()?;
        }
        (header.is_empty() && layers > 0 && items == filter.items()).then_some(filter)
    }

    /// Creates a filter without layers. Returns `None` for flags that change the meaning of the bits.
    fn with_flags(flags: u64, expansion: u64) -> Option<BloomFilter> {
        let (flags, expansion) = (u32::try_from(flags).ok()?, u32::try_from(expansion).ok()?);
        (flags & !(UNROUNDED | FIXED) == WIDE_HASHES).then(|| BloomFilter {
            flags,
            expansion,
            ..BloomFilter::default()
        })
    }

    /// Adds an empty layer. Its blocks are allocated later, but it counts in full from now on.
    fn grow(&mut self, capacity: u64, error: f64) -> Result<(), FilterFull> {
        let layer = BloomLayer::new(capacity, error);
        if layer.bytes <= FILTER_BYTES_MAX && !meter::reserve(layer.bytes) {
            return Err(FilterFull::Exhausted);
        }
        self.push(layer)
    }

    fn push(&mut self, layer: BloomLayer) -> Result<(), FilterFull> {
        if !layer.is_valid()
            || self.size + layer.bytes > FILTER_BYTES_MAX
            || self.layers.len() == LAYERS_MAX
        {
            return Err(FilterFull::TooLarge);
        }
        self.size += layer.bytes;
        self.layers.reserve_exact(1);
        self.layers.push(layer);
        Ok(())
    }

    /// Returns the size of a block in bytes. Only the last block is short, so a small filter needs little memory.
    fn block_len(&self, number: u32) -> usize {
        self.size.saturating_sub(number as usize * BLOCK_BYTES).min(BLOCK_BYTES)
    }

    fn edit_block(&mut self, number: u32, mut change: impl FnMut(&mut [u8])) {
        let len = self.block_len(number);
        let mut fit_and_change = |block: &mut SharedSlice<u8>| {
            if block.len() < len {
                block.resize(len);
            }
            change(block.make_mut());
        };
        if self.blocks.edit(&number, &mut fit_and_change).is_none() {
            let mut block = SharedSlice::filled(len, 0);
            fit_and_change(&mut block);
            self.blocks.insert(number, block);
        }
    }
}

/// Position 0 is the header, and position `n + 1` the block `n`.
impl DataType for BloomFilter {
    const INFO: TypeInfo = TypeInfo {
        name: "MBbloom--",
        category: "@bloom",
        group: "bf",
        large_name: "raw",
        may_be_empty: false,
        has_journal: false,
        length_command: None,
        paging: Paging::Whole(&["BF.INFO"]),
        add_command: "BF.ADD KEY ELEMENT",
        rdb: RdbFormat::Module(ModuleCodec {
            module: "bf",
            // Valkey's filters use another hash function.
            is_in_valkey: false,
            version: 4,
            write: write_rdb,
            read: read_rdb,
            is_equal: |one, other| matches!((one, other), (Value::Large(one), Value::Large(other)) if one == other),
        }),
    };

    fn empty(_: KeyHasher) -> Self {
        BloomFilter::default()
    }

    fn elements(&self) -> usize {
        self.layers.len()
    }

    fn memory(&self) -> usize {
        let blocks = self.size + self.size.div_ceil(BLOCK_BYTES) * BLOCK_OVERHEAD;
        blocks + class(size_of_val(&self.layers[..])) + 2 * BLOCK_OVERHEAD
    }

    fn write_piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        let (start, end) = (out.len(), out.len().saturating_add(budget));
        if at == 0 {
            put_bytes(out, &self.header());
        }
        for (number, block) in self.blocks.from(&(at.saturating_sub(1) as u32)) {
            if out.len() >= end && out.len() > start {
                return Some(u64::from(*number) + 1);
            }
            put_varint(out, (*number).into());
            put_bytes(out, block);
        }
        None
    }

    fn read_piece(&mut self, mut piece: &[u8]) -> Result<(), Damaged> {
        const INVALID: &str = "invalid piece of a Bloom filter";
        if self.layers.is_empty() {
            *self = take_bytes(&mut piece).and_then(BloomFilter::from_header).ok_or(INVALID)?;
        }
        while !piece.is_empty() {
            let number = take_varint(&mut piece)
                .and_then(|number| u32::try_from(number).ok())
                .ok_or(INVALID)?;
            let block = take_bytes(&mut piece)
                .filter(|block| (1..=self.block_len(number)).contains(&block.len()));
            if self.blocks.insert(number, block.ok_or(INVALID)?.into()).is_some() {
                return Err(INVALID.into());
            }
        }
        Ok(())
    }

    fn progress(&self) -> Option<u64> {
        Some(u64::from(!self.layers.is_empty()) + self.blocks.len() as u64)
    }

    fn progress_of(&self, positions: Range<u64>, _: &[u8]) -> u64 {
        let blocks = self.blocks.from(&(positions.start.saturating_sub(1) as u32));
        let blocks = blocks.take_while(|(number, _)| u64::from(*number) + 1 < positions.end);
        u64::from(positions.start == 0) + blocks.count() as u64
    }

    fn free_some(&mut self) -> bool {
        self.blocks.shrink(&mut 4)
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        if at == 0 {
            show(&self.header());
        }
        let mut blocks = self.blocks.from(&(at.saturating_sub(1) as u32));
        for (number, block) in blocks.by_ref().take(16) {
            // Zeros at the end of a block may or may not be stored.
            if let Some(last) = block.iter().rposition(|byte| *byte != 0) {
                show(&[&number.to_le_bytes(), &block[..=last]].concat());
            }
        }
        blocks.next().map(|(number, _)| u64::from(*number) + 1)
    }
}

impl Relocate for BloomFilter {
    fn relocate(&mut self, walk: &mut Walk) {
        self.blocks.relocate(walk);
        walk.move_buffer(&mut self.layers);
    }
}

fn write_rdb(value: Value<'_>, out: &mut dyn ModuleWriter) {
    let Value::Large(Large::Bloom(filter)) = value else {
        unreachable!("the codec belongs to the value's type")
    };
    let head =
        [filter.items(), filter.layers.len() as u64, filter.flags.into(), filter.expansion.into()];
    head.into_iter().for_each(|number| out.unsigned(number));
    let mut start = 0;
    for layer in &filter.layers {
        out.unsigned(layer.capacity);
        out.double(layer.error);
        out.unsigned(layer.hashes.into());
        out.double(layer.bits_per_item);
        out.unsigned(8 * layer.bytes as u64);
        out.unsigned(layer.power.into());
        out.string(&filter.read(start..start + layer.bytes));
        out.unsigned(layer.items);
        start += layer.bytes;
    }
}

fn read_rdb(
    version: u16,
    input: &mut dyn ModuleReader,
    _: KeyHasher,
) -> Result<ValueBuf, ModuleError> {
    if !(2..=4).contains(&version) {
        return Err(ModuleError::Unsupported(format!("in version {version}")));
    }
    let (_items, layers, flags) = (input.unsigned()?, input.unsigned()?, input.unsigned()?);
    let expansion = if version == 4 { input.unsigned()? } else { 2 };
    let mut filter = BloomFilter::with_flags(flags, expansion)
        .ok_or_else(|| ModuleError::Unsupported(format!("with the options {flags:#x}")))?;
    for _ in 0..layers {
        let (capacity, error, hashes) = (input.unsigned()?, input.double()?, input.unsigned()?);
        let (bits_per_item, bits, power) = (input.double()?, input.unsigned()?, input.unsigned()?);
        let (content, items) = (input.string(FILTER_BYTES_MAX - filter.size)?, input.unsigned()?);
        let (hashes, power) = (hashes.try_into().unwrap_or(0), power.try_into().unwrap_or(u8::MAX));
        let (start, bytes) = (filter.size, content.len());
        // Without a power, `bits` is the modulus of the hashes. Another one would give false negatives.
        if power == 0 && bits != 8 * bytes as u64 {
            return Err(ModuleError::Unsupported(format!(
                "with a layer of {bits} bits in {bytes} bytes"
            )));
        }
        let layer = BloomLayer { capacity, items, error, hashes, bytes, bits_per_item, power };
        filter.push(layer).map_err(|_| ModuleError::Malformed)?;
        filter.write(start, &content);
    }
    match layers {
        0 => Err(ModuleError::Malformed),
        _ => Ok(ValueBuf::Large(Box::new(Large::Bloom(filter)))),
    }
}
