//! A block: normally up to a few hundred hash fields or set members in one allocation.
//!
//! ```text
//! 0       8       16      24      32                                              end
//! | tags  | names | values| tags  | ..  |          free          | .. | second | first |
//! |________________________________|                              bodies, from the end
//!   headers, in groups of eight            a body: | name | value | expiry |
//! ```
//!
//! - An element's **header** consists of a tag (the low byte of its hash) and one length byte per
//!   *part*: the name and, in a hash, the value. Headers are stored column by column in groups of
//!   eight. A search compares eight tags or sums eight lengths at once, in a 64-bit word.
//!
//! - **Bodies** are stored backwards from the end of the block, in header order. Their offsets are
//!   computed from the lengths instead of being stored.
//!
//! - A name or value longer than [`INLINE_MAX`] bytes is stored **out of line** in its own
//!   allocation, and takes no space in the body. Out-of-line parts are also kept in header order,
//!   so the n-th out-of-line length byte refers to the n-th part.
//!
//! - An **expiry** time adds eight bytes to the body. The length column for expiry times exists
//!   only while some element in the block has one.
//!
//! Clones share the block's allocation until one of them modifies it. Out-of-line parts remain
//! shared even then.

use crate::key::KeyHasher;
use crate::memory::class;
use crate::relocation::{Relocate, Walk};
use quorate_base::ids::Millis;
use std::sync::Arc;

/// The number of element headers in a group. One column of a group fills a `u64`, so its eight
/// bytes are processed at once.
const LANES: usize = 8;
/// The maximum length in bytes of a name or value that is stored inline in a body.
pub(super) const INLINE_MAX: usize = 254;
/// The length byte that marks an out-of-line part.
const OUT_OF_LINE: u8 = u8::MAX;
/// The size of an expiry time in bytes.
const EXPIRY: usize = size_of::<u64>();
/// The sentinel expiry time that means "never expires".
pub(super) const NEVER: Millis = Millis(u64::MAX);
/// The size in bytes of the two reference counts in an [`Arc`] allocation.
const ARC_BYTES: usize = 2 * size_of::<usize>();

/// Returns the allocation size of an `Arc` with `len` bytes of content.
fn arc_bytes(len: usize) -> usize {
    class((ARC_BYTES + len).next_multiple_of(align_of::<usize>()))
}

/// A name or a value.
#[derive(Clone, Copy)]
pub(super) struct BlockPart<'a> {
    pub(super) bytes: &'a [u8],
    /// The existing allocation, if the part is already stored out of line in a block. Moving the
    /// element to another block reuses it instead of copying the bytes.
    shared: Option<&'a Arc<[u8]>>,
}

impl<'a> BlockPart<'a> {
    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> BlockPart<'a> {
        BlockPart { bytes, shared: None }
    }

    /// Returns the part's length byte for the header.
    #[inline]
    fn length_byte(self) -> u8 {
        if self.bytes.len() <= INLINE_MAX { self.bytes.len() as u8 } else { OUT_OF_LINE }
    }

    /// Returns the bytes to store in the body, which are empty for an out-of-line part.
    #[inline]
    fn inline(self) -> &'a [u8] {
        if self.bytes.len() <= INLINE_MAX { self.bytes } else { &[] }
    }

    fn to_shared(self) -> Arc<[u8]> {
        self.shared.map_or_else(|| Arc::from(self.bytes), Arc::clone)
    }
}

/// An element of a block: a hash field or a set member.
#[derive(Clone, Copy)]
pub(super) struct StoredField<'a> {
    pub(super) name: BlockPart<'a>,
    /// The field's value. Empty for a set member.
    pub(super) value: BlockPart<'a>,
    pub(super) expires: Option<Millis>,
}

impl<'a> StoredField<'a> {
    #[inline]
    pub(super) fn new(name: &'a [u8], value: &'a [u8], expires: Option<Millis>) -> StoredField<'a> {
        // The maximum timestamp is reserved for `NEVER`.
        let expires = expires.map(|expires| expires.min(Millis(NEVER.0 - 1)));
        StoredField { name: BlockPart::new(name), value: BlockPart::new(value), expires }
    }

    #[inline]
    fn length_bytes(self) -> [u8; 3] {
        let expiry = if self.expires.is_some() { EXPIRY as u8 } else { 0 };
        [self.name.length_byte(), self.value.length_byte(), expiry]
    }

    /// Returns the element's out-of-line parts, name first.
    fn out_of_line(self) -> impl Iterator<Item = BlockPart<'a>> {
        [self.name, self.value].into_iter().filter(|part| part.length_byte() == OUT_OF_LINE)
    }

    /// Returns the size of the element's body in bytes.
    #[inline]
    fn body(self) -> usize {
        let expiry = if self.expires.is_some() { EXPIRY } else { 0 };
        self.name.inline().len() + self.value.inline().len() + expiry
    }
}

/// The position of an element in a block.
#[derive(Clone, Copy, Default)]
pub(super) struct BlockPosition {
    index: usize,
    /// The total size in bytes of the preceding elements' bodies.
    before: usize,
    /// The number of out-of-line parts in the preceding elements.
    out_of_line: usize,
}

/// The out-of-line parts of a block.
#[derive(Clone, Default)]
struct OutOfLineParts {
    parts: Vec<Arc<[u8]>>,
    /// The total allocation size of the parts in bytes.
    bytes: usize,
}

/// A block of elements. `COLUMNS` is the number of parts per element, excluding the expiry time: 1
/// for a set and 2 for a hash.
#[derive(Clone)]
pub(super) struct Block<const COLUMNS: usize> {
    bytes: Arc<[u8]>,
    out_of_line: Option<Arc<OutOfLineParts>>,
    /// The earliest expiry time of any element. The block has an expiry column unless this is
    /// [`NEVER`].
    earliest_expiry: Millis,
    len: u32,
    /// The total size of the bodies in bytes.
    body: u32,
}

impl<const COLUMNS: usize> Block<COLUMNS> {
    /// Creates an empty block with capacity for at least `bytes` bytes of headers and bodies.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Block {
            bytes: zeros(capacity_for(bytes)),
            out_of_line: None,
            earliest_expiry: NEVER,
            len: 0,
            body: 0,
        }
    }

    #[cold]
    fn push_out_of_line(&mut self, element: StoredField<'_>) {
        let out_of_line = Arc::make_mut(self.out_of_line.get_or_insert_default());
        for part in element.out_of_line() {
            out_of_line.parts.push(part.to_shared());
            out_of_line.bytes += arc_bytes(part.bytes.len());
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    /// Returns the earliest expiry time of any element, or `NEVER` if none expires.
    #[inline]
    pub(super) fn earliest_expiry(&self) -> Millis {
        self.earliest_expiry
    }

    /// Returns the number of bytes in use, excluding out-of-line parts.
    #[inline]
    pub(super) fn used(&self) -> usize {
        self.heads(self.len()) + self.body as usize
    }

    /// Returns the number of bytes that would be in use after adding `element`.
    #[inline]
    pub(super) fn used_with(&self, element: StoredField<'_>) -> usize {
        self.heads(self.len() + 1) + self.body as usize + element.body()
    }

    /// Returns the heap usage in bytes, excluding the `Block` struct itself.
    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        let out_of_line = self.out_of_line.as_deref().map_or(0, |out_of_line| {
            arc_bytes(size_of::<OutOfLineParts>())
                + class(out_of_line.parts.capacity() * size_of::<Arc<[u8]>>())
                + out_of_line.bytes
        });
        arc_bytes(self.bytes.len()) + out_of_line
    }

    /// Returns the number of allocations: the block plus its out-of-line parts. Lazy freeing uses
    /// it to bound each step.
    pub(super) fn allocations(&self) -> usize {
        1 + self.out_of_line.as_deref().map_or(0, |out_of_line| out_of_line.parts.len())
    }

    #[inline]
    fn columns(&self) -> usize {
        // Set members never expire, so for sets this is a compile-time constant.
        COLUMNS + usize::from(COLUMNS > 1 && self.earliest_expiry != NEVER)
    }

    /// Returns the size of one header group in bytes.
    #[inline]
    fn stride(&self) -> usize {
        LANES * (1 + self.columns())
    }

    /// Returns the size in bytes of the headers for `len` elements.
    #[inline]
    fn heads(&self, len: usize) -> usize {
        len.div_ceil(LANES) * self.stride()
    }

    /// Returns the header groups. `WIDTH` is the number of columns, including the tag column.
    #[inline(always)]
    fn groups<const WIDTH: usize>(&self) -> &[[[u8; LANES]; WIDTH]] {
        let groups = self.bytes.as_chunks().0.as_chunks().0;
        &groups[..self.len().div_ceil(LANES)]
    }

    /// Returns the position of the element called `name`.
    #[inline]
    pub(super) fn find(&self, hash: u64, name: &[u8]) -> Option<BlockPosition> {
        match self.columns() {
            1 => self.find_among(self.groups::<2>(), hash, name),
            2 => self.find_among(self.groups::<3>(), hash, name),
            _ => self.find_among(self.groups::<4>(), hash, name),
        }
    }

    #[inline(always)]
    fn find_among<const WIDTH: usize>(
        &self,
        groups: &[[[u8; LANES]; WIDTH]],
        hash: u64,
        name: &[u8],
    ) -> Option<BlockPosition> {
        let (tags, lengths) = (splat(hash as u8), splat(BlockPart::new(name).length_byte()));
        for (at, group) in groups.iter().enumerate() {
            let [tag, length] = [group[0], group[1]].map(u64::from_le_bytes);
            let mut alike = zeros_of((tag ^ tags) | (length ^ lengths));
            while alike != 0 {
                let index = at * LANES + alike.trailing_zeros() as usize / 8;
                // The last group may have unused lanes after the last element.
                if index < self.len() {
                    let spot = self.position_among(groups, index);
                    if self.element(spot).name.bytes == name {
                        return Some(spot);
                    }
                }
                alike &= alike - 1;
            }
        }
        None
    }

    /// Returns the position of the element at `index`.
    #[inline]
    fn position(&self, index: usize) -> BlockPosition {
        match self.columns() {
            1 => self.position_among(self.groups::<2>(), index),
            2 => self.position_among(self.groups::<3>(), index),
            _ => self.position_among(self.groups::<4>(), index),
        }
    }

    #[inline(always)]
    fn position_among<const WIDTH: usize>(
        &self,
        groups: &[[[u8; LANES]; WIDTH]],
        index: usize,
    ) -> BlockPosition {
        let mut spot = BlockPosition { index, before: 0, out_of_line: 0 };
        let mut add = |group: &[[u8; LANES]; WIDTH], lanes: u64| {
            let lengths = group[1..].iter().map(|lengths| u64::from_le_bytes(*lengths) & lanes);
            spot.before += sum(lengths.clone());
            if self.out_of_line.is_some() {
                let out_of_line = lengths.map(|lengths| zeros_of(!lengths).count_ones() as usize);
                spot.out_of_line += out_of_line.sum::<usize>();
            }
        };
        groups[..index / LANES].iter().for_each(|group| add(group, u64::MAX));
        if !index.is_multiple_of(LANES) {
            add(&groups[index / LANES], first_lanes(index % LANES));
        }
        spot.before -= spot.out_of_line * usize::from(OUT_OF_LINE);
        spot
    }

    /// Returns the byte offset of the tag of the element at `index`.
    #[inline]
    fn head(&self, index: usize) -> usize {
        index / LANES * self.stride() + index % LANES
    }

    #[inline(always)]
    fn length_bytes(&self, index: usize) -> [u8; 3] {
        let head = self.head(index);
        let mut marks = [0; 3];
        marks[0] = self.bytes[head + LANES];
        if COLUMNS > 1 {
            marks[1] = self.bytes[head + 2 * LANES];
        }
        if self.columns() > COLUMNS {
            marks[2] = self.bytes[head + (1 + COLUMNS) * LANES];
        }
        marks
    }

    /// Returns the element at `spot`.
    #[inline]
    pub(super) fn element(&self, spot: BlockPosition) -> StoredField<'_> {
        self.next(&mut { spot })
    }

    /// Returns the element at `spot` and advances `spot` to the next element.
    #[inline(always)]
    fn next(&self, spot: &mut BlockPosition) -> StoredField<'_> {
        let marks = self.length_bytes(spot.index);
        let [name, value, expiry] = marks.map(inline_len);
        let end = self.bytes.len() - spot.before;
        let (name, rest) = self.bytes[end - name - value - expiry..end].split_at(name);
        let (value, expiry) = rest.split_at(value);
        let mut element = StoredField {
            name: BlockPart::new(name),
            value: BlockPart::new(value),
            expires: expiry.first_chunk().map(|&bytes| Millis(u64::from_le_bytes(bytes))),
        };
        spot.index += 1;
        spot.before += name.len() + rest.len();
        if let Some(out_of_line) = &self.out_of_line {
            for (mark, part) in [(marks[0], &mut element.name), (marks[1], &mut element.value)] {
                if mark == OUT_OF_LINE {
                    let shared = &out_of_line.parts[spot.out_of_line];
                    *part = BlockPart { bytes: shared, shared: Some(shared) };
                    spot.out_of_line += 1;
                }
            }
        }
        element
    }

    /// Returns the element at `index` in insertion order.
    pub(super) fn nth(&self, index: usize) -> StoredField<'_> {
        self.element(self.position(index))
    }

    /// Returns the hashes of all elements in insertion order.
    pub(super) fn hashes(&self, hasher: &KeyHasher) -> Vec<u64> {
        let mut hashes = Vec::with_capacity(self.len());
        hashes.extend(self.iter().map(|element| hasher.digest(element.name.bytes)));
        hashes
    }

    /// Returns all elements in insertion order.
    #[inline]
    pub(super) fn iter(&self) -> impl Iterator<Item = StoredField<'_>> + Clone {
        let mut spot = BlockPosition::default();
        (0..self.len).map(move |_| self.next(&mut spot))
    }

    /// Appends an element, which must not already be present.
    pub(super) fn push(&mut self, hash: u64, element: StoredField<'_>) {
        if element.expires.is_some_and(|expires| expires < self.earliest_expiry) {
            self.set_earliest_expiry(element.expires.unwrap_or(NEVER));
        }
        let needed = self.used_with(element);
        if needed > self.bytes.len() {
            self.resize(capacity_for(needed));
        }
        let (head, stride, columns) = (self.head(self.len()), self.stride(), self.columns());
        let bytes = Arc::make_mut(&mut self.bytes);
        if self.len.is_multiple_of(LANES as u32) {
            bytes[head..head + stride].fill(0);
        }
        bytes[head] = hash as u8;
        let [name, value, expiry] = element.length_bytes();
        bytes[head + LANES] = name;
        if COLUMNS > 1 {
            bytes[head + 2 * LANES] = value;
        }
        if columns > COLUMNS {
            bytes[head + (1 + COLUMNS) * LANES] = expiry;
        }
        let (end, body) = (bytes.len() - self.body as usize, element.body());
        write_body(&mut bytes[end - body..end], element);
        if name == OUT_OF_LINE || value == OUT_OF_LINE {
            self.push_out_of_line(element);
        }
        self.len += 1;
        self.body += body as u32;
    }

    /// Replaces the element at `spot` with one of the same name.
    pub(super) fn replace(&mut self, spot: BlockPosition, hash: u64, element: StoredField<'_>) {
        let old = self.element(spot);
        if old.length_bytes() != element.length_bytes()
            || old.expires != element.expires
            || self.out_of_line.is_some()
        {
            self.remove(spot);
            self.push(hash, element);
            return;
        }
        let (end, body) = (self.bytes.len() - spot.before, element.body());
        write_body(&mut Arc::make_mut(&mut self.bytes)[end - body..end], element);
    }

    /// Removes the element at `spot`.
    pub(super) fn remove(&mut self, spot: BlockPosition) {
        let element = self.element(spot);
        let (body, expires) = (element.body(), element.expires);
        let out_of_line = element.out_of_line().count();
        let (len, stride, columns) = (self.len(), self.stride(), self.columns());
        let end = self.bytes.len() - spot.before;
        let first = self.bytes.len() - self.body as usize;
        let bytes = Arc::make_mut(&mut self.bytes);
        bytes.copy_within(first..end - body, first + body);
        // Shift all following headers down by one lane.
        let groups = len.div_ceil(LANES);
        for column in 0..=columns {
            let mut retained = first_lanes(spot.index % LANES);
            for group in spot.index / LANES..groups {
                let at = group * stride;
                let lanes = word(&bytes[at..], column);
                let next = if group + 1 < groups { bytes[at + stride + column * LANES] } else { 0 };
                let moved = lanes & retained | lanes >> 8 & !retained | u64::from(next) << 56;
                bytes[at + column * LANES..][..LANES].copy_from_slice(&moved.to_le_bytes());
                retained = 0;
            }
        }
        if out_of_line > 0
            && let Some(shared) = &mut self.out_of_line
        {
            let parts = Arc::make_mut(shared);
            for part in parts.parts.drain(spot.out_of_line..spot.out_of_line + out_of_line) {
                parts.bytes -= arc_bytes(part.len());
            }
            if parts.parts.is_empty() {
                self.out_of_line = None;
            }
        }
        self.len -= 1;
        self.body -= body as u32;
        if expires == Some(self.earliest_expiry) {
            let expiries = self.iter().filter_map(|element| element.expires);
            self.set_earliest_expiry(least_of(expiries, self.earliest_expiry));
        }
        if self.used() * 4 < self.bytes.len() * 3 {
            self.resize(capacity_for(self.used()));
        }
    }

    /// Sets the earliest expiry time. Reallocates the block if the expiry column has to be added or
    /// removed.
    fn set_earliest_expiry(&mut self, earliest_expiry: Millis) {
        let (old_stride, old_heads) = (self.stride(), self.heads(self.len()));
        self.earliest_expiry = earliest_expiry;
        let (stride, body) = (self.stride(), self.body as usize);
        if stride == old_stride {
            return;
        }
        // No element expires at this moment, so the bodies stay as they are. The expiry column is the last one of
        // each group, and contains only zeros.
        let (len, kept) = (capacity_for(self.used()), stride.min(old_stride));
        let mut bytes = zeros(len);
        let to = Arc::make_mut(&mut bytes);
        for (to, from) in to.chunks_mut(stride).zip(self.bytes[..old_heads].chunks(old_stride)) {
            to[..kept].copy_from_slice(&from[..kept]);
        }
        to[len - body..].copy_from_slice(&self.bytes[self.bytes.len() - body..]);
        self.bytes = bytes;
    }

    /// Moves the headers and bodies to a new allocation of `len` bytes.
    fn resize(&mut self, len: usize) {
        let (heads, body) = (self.heads(self.len()), self.body as usize);
        let mut bytes = zeros(len);
        let to = Arc::make_mut(&mut bytes);
        to[..heads].copy_from_slice(&self.bytes[..heads]);
        to[len - body..].copy_from_slice(&self.bytes[self.bytes.len() - body..]);
        self.bytes = bytes;
    }
}

/// Returns the minimum of `all`. No timestamp may be less than `bound`, which lets the search stop
/// early.
pub(super) fn least_of(all: impl Iterator<Item = Millis>, bound: Millis) -> Millis {
    let mut least = NEVER;
    for moment in all {
        least = least.min(moment);
        if least == bound {
            break;
        }
    }
    least
}

/// Returns the number of body bytes used by a part with this length byte.
#[inline]
fn inline_len(mark: u8) -> usize {
    if mark == OUT_OF_LINE { 0 } else { mark.into() }
}

fn write_body(body: &mut [u8], element: StoredField<'_>) {
    let (name, rest) = body.split_at_mut(element.name.inline().len());
    name.copy_from_slice(element.name.inline());
    let (value, expiry) = rest.split_at_mut(element.value.inline().len());
    value.copy_from_slice(element.value.inline());
    if let Some(expires) = element.expires {
        expiry.copy_from_slice(&expires.0.to_le_bytes());
    }
}

/// Rounds `needed` up to a block capacity that exactly fills an allocator size class.
pub(super) const fn capacity_for(needed: usize) -> usize {
    class(ARC_BYTES + needed) - ARC_BYTES
}

fn zeros(len: usize) -> Arc<[u8]> {
    std::iter::repeat_n(0, len).collect()
}

/// Returns one column of a header group as a word, with the first lane in the lowest byte.
#[inline]
fn word(group: &[u8], column: usize) -> u64 {
    group[column * LANES..].first_chunk().map_or(0, |&lanes| u64::from_le_bytes(lanes))
}

/// Returns a mask that selects the bytes of the first `lanes` lanes.
#[inline]
fn first_lanes(lanes: usize) -> u64 {
    if lanes < LANES { (1 << (8 * lanes)) - 1 } else { u64::MAX }
}

#[inline]
fn splat(byte: u8) -> u64 {
    u64::from_ne_bytes([byte; 8])
}

/// Returns a word with the high bit set in each byte that is zero in `word`.
#[inline]
fn zeros_of(word: u64) -> u64 {
    const LOW: u64 = u64::from_ne_bytes([0x7f; 8]);
    !(((word & LOW) + LOW) | word | LOW)
}

/// Returns the sum of all bytes in a few words. It is used to add up eight body lengths at once.
#[inline(always)]
fn sum(words: impl Iterator<Item = u64>) -> usize {
    const EVEN: u64 = 0x00ff_00ff_00ff_00ff;
    let pairs: u64 = words.map(|word| (word & EVEN) + (word >> 8 & EVEN)).sum();
    (pairs.wrapping_mul(0x0001_0001_0001_0001) >> 48) as usize
}

impl<const COLUMNS: usize> Relocate for Block<COLUMNS> {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.bytes, &mut self.out_of_line]);
    }
}

impl Relocate for OutOfLineParts {
    fn relocate(&mut self, walk: &mut Walk) {
        self.parts.relocate(walk);
    }
}
