//! Listpacks, the format in which Redis 7 serialises small collections and the nodes of lists and
//! streams.
//!
//! ```text
//! | total bytes (4) | entry count (2) | entry | .. | entry | ff |
//! ```
//!
//! An entry consists of a header, the content, and their combined length, which allows backward
//! traversal. The header gives the type:
//!
//! ```text
//! 0iiiiiii                  a 7-bit unsigned integer
//! 10nnnnnn                  a string of n bytes
//! 110iiiii iiiiiiii         a 13-bit signed integer
//! 1110nnnn nnnnnnnn         a string of n bytes
//! f0                        a string with a four-byte length
//! f1 f2 f3 f4               an integer of two, three, four or eight bytes
//! ```
//!
//! For three entry sizes, Redis 8.8 and Valkey 9.1 write a shorter trailing length than earlier
//! versions. A server can crash on the form that it does not write. Writers avoid such entries
//! where they can: see [`is_disputed`].

use quorate_store::packed::{DIGITS_MAX, Element};

const HEADER_BYTES: usize = 6;
const END: u8 = 0xff;
/// The entry count that a listpack stores if it has 65,535 entries or more. The reader must then
/// count the entries.
const UNCOUNTED: usize = u16::MAX as usize;

const STRING_6: u8 = 0x80;
const INTEGER_13: u8 = 0xc0;
const STRING_12: u8 = 0xe0;
const STRING_32: u8 = 0xf0;
const INTEGER_16: u8 = 0xf1;
const INTEGER_24: u8 = 0xf2;
const INTEGER_32: u8 = 0xf3;
const INTEGER_64: u8 = 0xf4;

/// The entry sizes whose trailing length has a leading zero byte up to Redis 8.6 and Valkey 9.0,
/// but not since Redis 8.8 and Valkey 9.1 (redis/redis#15151, valkey-io/valkey#3601).
const DISPUTED_SIZES: [usize; 3] = [0x3fff, 0x1f_ffff, 0xfff_ffff];
/// The size in bytes of the header of a `STRING_32` entry.
const STRING_32_HEADER_BYTES: usize = 5;

/// Returns whether no listpack with a string of `bytes` bytes is valid for all servers.
pub(super) fn is_disputed(bytes: usize) -> bool {
    DISPUTED_SIZES.contains(&(bytes + STRING_32_HEADER_BYTES))
}

/// A listpack builder.
#[derive(Debug)]
pub(super) struct Listpack {
    bytes: Vec<u8>,
    entries: usize,
    has_short_lengths: bool,
}

impl Default for Listpack {
    fn default() -> Listpack {
        Listpack::new(false)
    }
}

impl Listpack {
    /// Starts a listpack. With `has_short_lengths`, disputed entries get the form of Redis 8.8.
    pub(super) fn new(has_short_lengths: bool) -> Listpack {
        Listpack { bytes: vec![0; HEADER_BYTES], entries: 0, has_short_lengths }
    }

    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.entries
    }

    /// Returns the encoded size in bytes, including the terminator.
    pub(super) fn byte_len(&self) -> usize {
        self.bytes.len() + 1
    }

    /// Returns the encoded size in bytes of an entry that holds `integer`.
    pub(super) fn integer_len(integer: i64) -> usize {
        let mut listpack = Listpack::default();
        listpack.push_integer(integer);
        listpack.bytes.len() - HEADER_BYTES
    }

    /// Appends the entries of `other`.
    pub(super) fn append(&mut self, other: &Listpack) {
        self.bytes.extend_from_slice(&other.bytes[HEADER_BYTES..]);
        self.entries += other.entries;
    }

    pub(super) fn push(&mut self, element: Element<'_>) {
        match element.integer() {
            Some(integer) => self.push_integer(integer),
            None => self.push_bytes(element.bytes(&mut [0; DIGITS_MAX])),
        }
    }

    /// Appends a string entry. `bytes` must not parse as an integer, because Redis would store that
    /// as an integer entry.
    fn push_bytes(&mut self, bytes: &[u8]) {
        let start = self.bytes.len();
        match bytes.len() {
            length @ ..0x40 => self.bytes.push(STRING_6 | length as u8),
            length @ ..0x1000 => {
                self.bytes.extend([STRING_12 | (length >> 8) as u8, length as u8]);
            }
            // The length fits in a `u32`, because a string is at most 512 MiB.
            length => {
                self.bytes.push(STRING_32);
                self.bytes.extend((length as u32).to_le_bytes());
            }
        }
        self.bytes.extend_from_slice(bytes);
        self.end_entry(start);
    }

    pub(super) fn push_integer(&mut self, integer: i64) {
        let start = self.bytes.len();
        let bytes = integer.to_le_bytes();
        match integer {
            0..0x80 => self.bytes.push(integer as u8),
            -0x1000..0x1000 => {
                self.bytes.extend([INTEGER_13 | (integer >> 8) as u8 & 0x1f, integer as u8]);
            }
            _ => {
                let (head, width) = match integer {
                    -0x8000..0x8000 => (INTEGER_16, 2),
                    -0x80_0000..0x80_0000 => (INTEGER_24, 3),
                    -0x8000_0000..0x8000_0000 => (INTEGER_32, 4),
                    _ => (INTEGER_64, 8),
                };
                self.bytes.push(head);
                self.bytes.extend_from_slice(&bytes[..width]);
            }
        }
        self.end_entry(start);
    }

    /// Appends the trailing length of the entry that begins at `start`. The length uses seven bits
    /// per byte, most significant first. Every byte except the first has its high bit set.
    fn end_entry(&mut self, start: usize) {
        let length = self.bytes.len() - start;
        let is_shorter = self.has_short_lengths && DISPUTED_SIZES.contains(&length);
        let width = back_width(length) - usize::from(is_shorter);
        for at in (0..width).rev() {
            let more = if at + 1 == width { 0 } else { 0x80 };
            self.bytes.push((length >> (7 * at)) as u8 & 0x7f | more);
        }
        self.entries += 1;
    }

    /// Completes the header and returns the encoded listpack.
    pub(super) fn finish(mut self) -> Vec<u8> {
        self.bytes.push(END);
        let length = self.bytes.len() as u32;
        let entries = self.entries.min(UNCOUNTED) as u16;
        self.bytes[..4].copy_from_slice(&length.to_le_bytes());
        self.bytes[4..HEADER_BYTES].copy_from_slice(&entries.to_le_bytes());
        self.bytes
    }
}

/// Returns the size in bytes of an entry's trailing length. The thresholds match those of Redis
/// 7.0, which from two bytes upwards are one lower than necessary.
fn back_width(length: usize) -> usize {
    match length {
        0..0x80 => 1,
        0x80..0x3fff => 2,
        0x3fff..0x1f_ffff => 3,
        0x1f_ffff..0xfff_ffff => 4,
        _ => 5,
    }
}

/// An entry of a listpack or ziplist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PackedEntry<'a> {
    Bytes(&'a [u8]),
    Integer(i64),
}

impl PackedEntry<'_> {
    pub(super) fn integer(self) -> Option<i64> {
        match self {
            PackedEntry::Integer(integer) => Some(integer),
            PackedEntry::Bytes(bytes) => quorate_store::number::parse_int(bytes),
        }
    }
}

/// A receiver of the entries of a container. It returns `None` to reject the container.
pub(super) type EntryVisitor<'v> = &'v mut dyn FnMut(PackedEntry<'_>) -> Option<()>;

/// Passes each entry of a listpack to `visit`. Returns `None` if the listpack is malformed.
pub(super) fn read_listpack(listpack: &[u8], visit: EntryVisitor<'_>) -> Option<()> {
    let mut entries = ListpackEntries::new(listpack)?;
    while !entries.ended()? {
        visit(entries.entry()?)?;
    }
    Some(())
}

/// Decodes a signed little-endian integer of up to eight bytes.
pub(super) fn little_endian(bytes: &[u8]) -> i64 {
    let highest = bytes.last().map_or(0, |byte| *byte as i8 as i64);
    bytes.iter().rev().skip(1).fold(highest, |integer, byte| integer << 8 | i64::from(*byte))
}

/// A reader of the entries of a listpack whose header has been validated.
#[derive(Clone, Debug)]
pub(super) struct ListpackEntries<'a> {
    /// The unread bytes, excluding the terminator.
    rest: &'a [u8],
    /// The entry count from the header, or `None` if the count was too large to store.
    counted: Option<usize>,
    read: usize,
}

impl<'a> ListpackEntries<'a> {
    pub(super) fn new(listpack: &'a [u8]) -> Option<ListpackEntries<'a>> {
        let (length, rest) = listpack.split_first_chunk()?;
        let (entries, rest) = rest.split_first_chunk()?;
        let (end, rest) = rest.split_last()?;
        let whole = u32::from_le_bytes(*length) as usize == listpack.len() && *end == END;
        let entries = usize::from(u16::from_le_bytes(*entries));
        let counted = (entries != UNCOUNTED).then_some(entries);
        whole.then_some(ListpackEntries { rest, counted, read: 0 })
    }

    /// Reads the next entry. Returns `None` if it is missing or malformed.
    pub(super) fn entry(&mut self) -> Option<PackedEntry<'a>> {
        let (&head, behind) = self.rest.split_first()?;
        let string = |head_bytes: usize, length: usize| {
            let bytes = self.rest.get(head_bytes..)?.get(..length)?;
            Some((PackedEntry::Bytes(bytes), head_bytes + length))
        };
        let integer = |width: usize| {
            let bytes = behind.get(..width)?;
            Some((PackedEntry::Integer(little_endian(bytes)), 1 + width))
        };
        let (entry, length) = match head {
            0..STRING_6 => (PackedEntry::Integer(head.into()), 1),
            STRING_6..INTEGER_13 => string(1, usize::from(head & 0x3f))?,
            INTEGER_13..STRING_12 => {
                let bits = u16::from(head & 0x1f) << 8 | u16::from(*behind.first()?);
                // Sign-extend from 13 bits.
                (PackedEntry::Integer(i64::from((bits << 3) as i16 >> 3)), 2)
            }
            STRING_12..STRING_32 => {
                string(2, usize::from(head & 0xf) << 8 | usize::from(*behind.first()?))?
            }
            STRING_32 => {
                string(STRING_32_HEADER_BYTES, u32::from_le_bytes(*behind.first_chunk()?) as usize)?
            }
            INTEGER_16 => integer(2)?,
            INTEGER_24 => integer(3)?,
            INTEGER_32 => integer(4)?,
            INTEGER_64 => integer(8)?,
            _ => return None,
        };
        // Redis 8.8 and Valkey 9.1 omit the leading zero that `back_width` includes at a threshold.
        let is_shorter = DISPUTED_SIZES.contains(&length) && *self.rest.get(length)? != 0;
        let width = back_width(length) - usize::from(is_shorter);
        let (back, rest) = self.rest[length..].split_at_checked(width)?;
        let marks = back.iter().enumerate().all(|(at, byte)| (byte >> 7 == 1) == (at > 0));
        let stored_len =
            back.iter().fold(0, |stored_len, byte| stored_len << 7 | usize::from(byte & 0x7f));
        if !marks || stored_len != length {
            return None;
        }
        self.rest = rest;
        self.read += 1;
        Some(entry)
    }

    /// Reads the next entry as an integer. Returns `None` if it is not one.
    pub(super) fn integer(&mut self) -> Option<i64> {
        self.entry()?.integer()
    }

    /// Returns whether all entries have been read. At the end, returns `None` if their number
    /// differs from the count in the header.
    pub(super) fn ended(&self) -> Option<bool> {
        let ended = self.rest.is_empty();
        let is_valid = self.counted.is_none_or(|counted| !ended || counted == self.read);
        is_valid.then_some(ended)
    }
}
