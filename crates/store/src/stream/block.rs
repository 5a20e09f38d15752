//! A block of up to 100 stream entries, stored consecutively in one byte buffer.
//!
//! ```text
//! | number of names | name | name | ..  entry | entry | ..
//!
//! entry with the shared names  | ms | header | seq | value | .. | last value |
//! entry with its own names     | ms | header | seq | number of fields | name | value | .. |
//!
//! header = 4 * size + 2 (if the entry has its own names) + 1 (if seq is present)
//! ```
//!
//! Numbers are [varints](crate::varint). Every name and value has a length prefix, except the last
//! value, which extends to the end of the entry. `size` is the number of bytes after the header. An
//! entry's id is `ms-seq`. `ms` is stored as a delta from the block's first id, and so is `seq` if
//! the `ms` delta is 0. A stored `seq` of 0 is omitted.
//!
//! The shared names at the front are the first entry's field names, if they fit in 1 KiB. In most
//! streams all entries have the same fields, so the names are stored once per block.
//!
//! A block counts its deleted entries, and remembers its last id even if that entry is deleted.
//! Deleting an entry removes its bytes, but the entry still counts towards [`ENTRIES_MAX`]. Block
//! boundaries are visible to clients through approximate trimming.

use super::{EntryFields, EntryId, StreamEntry};
use crate::memory::class;
use crate::relocation::{Relocate, Walk};
use crate::shared_tree::TreeBlock;
use crate::varint::{put_bytes, put_varint, take_bytes, take_varint, varint_len};
use quorate_base::error::Damaged;

/// The maximum number of entries ever appended to a block, including deleted ones.
pub(super) const ENTRIES_MAX: u16 = 100;
/// The size limit in bytes for a block with more than one entry.
const BYTES_MAX: usize = 4096;
/// The maximum size in bytes of a block's shared names. Larger sets of names are stored in each
/// entry.
const NAMES_MAX: usize = 1024;

/// The size at which a block is full, so that the next entry starts a new block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockSize {
    /// The number of entries, including deleted ones.
    pub entries: usize,
    /// The number of bytes.
    pub bytes: usize,
}

impl BlockSize {
    /// The default size, which is also the largest.
    pub const MAX: BlockSize = BlockSize { entries: ENTRIES_MAX as usize, bytes: BYTES_MAX };

    /// Returns the size for these limits, capped at [`BlockSize::MAX`]. A limit of 0 means the
    /// maximum.
    pub fn new(entries: usize, bytes: usize) -> BlockSize {
        let cap = |limit: usize, max: usize| if limit == 0 { max } else { limit.min(max) };
        BlockSize { entries: cap(entries, Self::MAX.entries), bytes: cap(bytes, Self::MAX.bytes) }
    }
}

/// A block of encoded stream entries.
#[derive(Clone)]
pub(super) struct EntryBlock {
    /// The id of the first entry appended to the block. Like `last`, it is retained if that entry
    /// is deleted.
    first: EntryId,
    last: EntryId,
    bytes: Vec<u8>,
    /// The size in bytes of the shared names at the front of `bytes`.
    names: u16,
    /// The number of entries present. `removed` counts the deleted ones.
    live: u16,
    removed: u16,
}

impl EntryBlock {
    /// Creates a block with one entry, preallocating `room` bytes if the entry needs fewer.
    pub(super) fn new<'a>(
        id: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
        room: usize,
    ) -> EntryBlock {
        let names = || fields.clone().map(|(name, _)| name);
        let size: usize = names().map(|name| varint_len(name.len() as u64) + name.len()).sum();
        let size = size + varint_len(names().count() as u64);
        let common = size <= NAMES_MAX;
        let mut bytes = Vec::new();
        if common {
            let values: usize = fields.clone().map(|(_, value)| value.len() + 2).sum();
            bytes.reserve_exact(class(room.max(size + values + 3)));
            put_varint(&mut bytes, names().count() as u64);
            names().for_each(|name| put_bytes(&mut bytes, name));
        } else {
            put_varint(&mut bytes, 0);
        }
        let names = bytes.len() as u16;
        let mut block = EntryBlock { first: id, last: id, bytes, names, live: 0, removed: 0 };
        block.write(id, fields, common);
        block
    }

    /// Appends an entry unless the block has reached the entry limit of `full`, or the entry would
    /// bring it to the byte limit. Returns whether it was appended.
    pub(super) fn append<'a>(
        &mut self,
        id: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
        full: BlockSize,
    ) -> bool {
        let size: usize = fields.clone().map(|(name, value)| name.len() + value.len()).sum();
        let taken = usize::from(self.live + self.removed);
        if taken >= full.entries || self.bytes.len() + size >= full.bytes {
            self.bytes.shrink_to_fit();
            return false;
        }
        let common = self.has_names(fields.clone().map(|(name, _)| name));
        self.write(id, fields, common);
        true
    }

    fn write<'a>(
        &mut self,
        id: EntryId,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
        common: bool,
    ) {
        let (ms, seq) = self.encode_id(id);
        let mut size = if seq == 0 { 0 } else { varint_len(seq) };
        if !common {
            size += varint_len(fields.clone().count() as u64);
        }
        let mut last = 0;
        for (name, value) in fields.clone() {
            if !common {
                size += varint_len(name.len() as u64) + name.len();
            }
            last = varint_len(value.len() as u64);
            size += last + value.len();
        }
        size -= last;
        let head = (size as u64) << 2 | u64::from(!common) << 1 | u64::from(seq != 0);
        self.reserve(varint_len(ms) + varint_len(head) + size);
        let out = &mut self.bytes;
        put_varint(out, ms);
        put_varint(out, head);
        if seq != 0 {
            put_varint(out, seq);
        }
        if !common {
            put_varint(out, fields.clone().count() as u64);
        }
        let mut fields = fields.peekable();
        while let Some((name, value)) = fields.next() {
            if !common {
                put_bytes(out, name);
            }
            if fields.peek().is_some() {
                put_bytes(out, value);
            } else {
                out.extend_from_slice(value);
            }
        }
        self.last = id;
        self.live += 1;
    }

    /// Reserves `more` bytes. Grows by a factor of only 1.5, because there may be millions of
    /// streams with a few entries each.
    fn reserve(&mut self, more: usize) {
        let len = self.bytes.len();
        if self.bytes.capacity() - len < more {
            let room = class((len + more).max(len + len / 2));
            self.bytes.reserve_exact(room - len);
        }
    }

    /// Returns whether `names` equals the block's shared names, in which case an entry can omit its
    /// own.
    fn has_names<'a>(&self, mut names: impl Iterator<Item = &'a [u8]>) -> bool {
        let mut own = &self.bytes[..usize::from(self.names)];
        let number = take_varint(&mut own).unwrap_or(0);
        (0..number).all(|_| take_bytes(&mut own) == names.next())
            && names.next().is_none()
            && number > 0
    }

    /// Returns the `(ms, seq)` encoding of `id` relative to the block's first id.
    #[inline]
    fn encode_id(&self, id: EntryId) -> (u64, u64) {
        let ms = id.ms.wrapping_sub(self.first.ms);
        (ms, if ms == 0 { id.seq.wrapping_sub(self.first.seq) } else { id.seq })
    }

    /// Returns the id of the first entry appended to the block, even if it was deleted.
    #[inline]
    pub(super) fn first_id(&self) -> EntryId {
        self.first
    }

    /// Returns the id of the last entry appended to the block, even if it was deleted.
    #[inline]
    pub(super) fn last_id(&self) -> EntryId {
        self.last
    }

    /// Returns the number of entries, excluding deleted ones.
    #[inline]
    pub(super) fn live(&self) -> usize {
        usize::from(self.live)
    }

    /// Returns the number of bytes in use.
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns an iterator over the entries.
    #[inline]
    pub(super) fn iter(&self) -> BlockEntries<'_> {
        let (names, entries) = self.bytes.split_at(usize::from(self.names));
        BlockEntries { first: self.first, names, entries }
    }

    /// Returns the byte offset of the first entry whose id is at least `id`, and whether its id
    /// equals `id`.
    fn find(&self, id: EntryId) -> (usize, bool) {
        let mut entries = self.iter();
        loop {
            let at = self.bytes.len() - entries.entries.len();
            match entries.next() {
                Some(entry) if entry.id < id => {}
                found => return (at, found.is_some_and(|entry| entry.id == id)),
            }
        }
    }

    /// Returns the entries whose id is at least `id`.
    pub(super) fn from(&self, id: EntryId) -> BlockEntries<'_> {
        let (at, _) =
            if id <= self.first { (usize::from(self.names), false) } else { self.find(id) };
        BlockEntries { entries: &self.bytes[at..], ..self.iter() }
    }

    /// Returns whether the block contains the entry `id`.
    pub(super) fn has(&self, id: EntryId) -> bool {
        id >= self.first && id <= self.last && self.find(id).1
    }

    /// Removes an entry. Returns whether it was present.
    pub(super) fn remove(&mut self, id: EntryId) -> bool {
        let (start, true) = self.find(id) else { return false };
        let mut rest = BlockEntries { entries: &self.bytes[start..], ..self.iter() };
        rest.next();
        let end = self.bytes.len() - rest.entries.len();
        self.cut(start, end, 1);
        true
    }

    /// Removes at most `most` entries from the front, stopping at the first id that is not less
    /// than `before`. Returns the number removed.
    pub(super) fn remove_first(&mut self, most: usize, before: EntryId) -> usize {
        let mut entries = self.iter();
        let (mut end, mut removed) = (usize::from(self.names), 0);
        while removed < most && entries.next().is_some_and(|entry| entry.id < before) {
            end = self.bytes.len() - entries.entries.len();
            removed += 1;
        }
        self.cut(usize::from(self.names), end, removed as u16);
        removed
    }

    fn cut(&mut self, start: usize, end: usize, entries: u16) {
        self.bytes.drain(start..end);
        self.live -= entries;
        self.removed += entries;
        if self.bytes.len() <= self.bytes.capacity() / 2 {
            self.bytes.shrink_to_fit();
        }
    }

    /// Serialises the block's metadata and raw bytes to `out`.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        for number in [self.first.ms, self.first.seq, self.last.ms, self.last.seq] {
            put_varint(out, number);
        }
        for number in [self.names, self.live, self.removed] {
            put_varint(out, u64::from(number));
        }
        put_bytes(out, &self.bytes);
    }

    /// Decodes and consumes a block that [`EntryBlock::put`] wrote. Rejects invalid input.
    pub(super) fn take(bytes: &mut &[u8]) -> Result<EntryBlock, Damaged> {
        let cut = "truncated block";
        let first = EntryId::take(bytes).ok_or(cut)?;
        let last = EntryId::take(bytes).ok_or(cut)?;
        let mut count = || take_varint(bytes).and_then(|number| u16::try_from(number).ok());
        let (names, live, removed) =
            (count().ok_or(cut)?, count().ok_or(cut)?, count().ok_or(cut)?);
        let content = take_bytes(bytes).ok_or(cut)?;
        let mut room = Vec::new();
        room.reserve_exact(class(content.len()));
        room.extend_from_slice(content);
        let block = EntryBlock { first, last, bytes: room, names, live, removed };
        block.verify()?;
        Ok(block)
    }

    /// Validates that appends and removals could have produced this block.
    fn verify(&self) -> Result<(), Damaged> {
        let (mut own, mut entries) = self
            .bytes
            .split_at_checked(usize::from(self.names))
            .ok_or("block is shorter than its field names")?;
        let number = take_varint(&mut own).ok_or("block has no field names")?;
        if !(0..number).all(|_| take_bytes(&mut own).is_some()) || !own.is_empty() {
            return Err("field names have the wrong length".into());
        }
        if usize::from(self.names) > NAMES_MAX {
            return Err("too many field names in a block".into());
        }
        let count = self.live.checked_add(self.removed).ok_or("too many entries in a block")?;
        if self.live == 0 || count > ENTRIES_MAX {
            return Err("invalid entry count in a block".into());
        }
        let mut before = None;
        for _ in 0..self.live {
            let id = check_entry(self.first, number, &mut entries)?;
            if before.is_some_and(|before| id <= before) {
                return Err("entries out of order".into());
            }
            before = Some(id);
        }
        if !entries.is_empty() {
            return Err("trailing bytes after the last entry".into());
        }
        let gone = usize::from(self.removed);
        let whole =
            before == Some(self.last) && self.iter().next().map(|e| e.id) == Some(self.first);
        if before.is_some_and(|before| before > self.last) || (gone == 0 && !whole) {
            return Err("block ids do not match its entries".into());
        }
        Ok(())
    }
}

/// Validates and consumes the first encoded entry in `entries`, and returns its id.
fn check_entry(first: EntryId, names: u64, entries: &mut &[u8]) -> Result<EntryId, Damaged> {
    let cut = "truncated entry";
    let ms = take_varint(entries).ok_or(cut)?;
    let head = take_varint(entries).ok_or(cut)?;
    let size = usize::try_from(head >> 2).map_err(|_| cut)?;
    let (mut body, rest) = entries.split_at_checked(size).ok_or(cut)?;
    *entries = rest;
    let seq = match head & 1 {
        0 => 0,
        _ => take_varint(&mut body).filter(|&seq| seq > 0).ok_or("missing number")?,
    };
    let base = if ms == 0 { first.seq } else { 0 };
    let (ms, seq) = (first.ms.checked_add(ms), base.checked_add(seq));
    let id = ms.zip(seq).map(|(ms, seq)| EntryId { ms, seq }).ok_or("entry id out of range")?;
    let common = head & 2 == 0;
    let fields = if common { Some(names) } else { take_varint(&mut body) };
    let fields = fields.filter(|&fields| fields > 0).ok_or("entry has no fields")?;
    for field in 1..=fields {
        let name = common || take_bytes(&mut body).is_some();
        let value = field == fields || take_bytes(&mut body).is_some();
        if !name || !value {
            return Err("entry is shorter than its fields".into());
        }
    }
    Ok(id)
}

impl TreeBlock for EntryBlock {
    type Key = EntryId;

    #[inline]
    fn first(&self) -> &EntryId {
        &self.first
    }

    #[inline]
    fn len(&self) -> usize {
        self.live()
    }

    #[inline]
    fn bytes(&self) -> usize {
        class(self.bytes.capacity())
    }

    /// Never splits. The log is append-only, so an entry that does not fit starts a new block.
    fn split(&mut self) -> Option<Self> {
        None
    }

    /// Never merges, so that blocks keep their original boundaries.
    fn should_join(&self, _: &Self) -> bool {
        false
    }

    fn join(&mut self, _: &Self) {}
}

/// An iterator over the remaining entries of a block.
#[derive(Clone, Copy)]
pub(super) struct BlockEntries<'a> {
    first: EntryId,
    names: &'a [u8],
    entries: &'a [u8],
}

impl<'a> Iterator for BlockEntries<'a> {
    type Item = StreamEntry<'a>;

    #[inline]
    fn next(&mut self) -> Option<StreamEntry<'a>> {
        let rest = &mut self.entries;
        let ms = take_varint(rest)?;
        let head = take_varint(rest)?;
        let (mut body, rest) = rest.split_at_checked((head >> 2) as usize)?;
        self.entries = rest;
        let seq = if head & 1 == 0 { 0 } else { take_varint(&mut body)? };
        let id = EntryId {
            ms: self.first.ms.wrapping_add(ms),
            seq: if ms == 0 { self.first.seq.wrapping_add(seq) } else { seq },
        };
        let (mut names, common) = (self.names, head & 2 == 0);
        let left = take_varint(if common { &mut names } else { &mut body }).unwrap_or(0);
        Some(StreamEntry { id, fields: EntryFields { names: common.then_some(names), body, left } })
    }
}

impl Relocate for EntryBlock {
    fn relocate(&mut self, walk: &mut Walk) {
        self.bytes.relocate(walk);
    }
}
